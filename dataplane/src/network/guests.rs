//! Routes guests' traffic to the VIPs in the same way as the host's own (ADR-0017).
//!
//! A guest is a container, a virtual machine or a VPN client whose packets this host routes. A host
//! without guests gets none of these rules. On an ATM, the hosts of other Ethernets that it routes
//! get the same routes, but keep their source addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::net::IpAddr;
use std::{fs, io};

use model::server::{FILTERED_MARK, ROUTING_MARK, ServicePorts};
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::link::{
    InfoKind, LinkAttribute, LinkInfo, LinkLayerType, LinkMessage,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use super::mixed_rules::UNBALANCED_MARK;
use super::{HairpinRoutes, apply, dump};
use crate::local::probe_path::PROBE_PORTS;

/// The maximum number of guest links. Each costs a policy rule, and the kernel walks
/// the rules for every route lookup. A Kubernetes node has at most 110 pods by default.
const LINKS_MAX: usize = 256;

/// The sysctl for early demultiplexing. It covers IPv6 too.
const EARLY_DEMUX: &str = "/proc/sys/net/ipv4/ip_early_demux";
/// A route in this unused routing table records that we have cleared [`EARLY_DEMUX`]. Like the
/// sysctl, it survives a crash of the daemon but not a reboot.
const EARLY_DEMUX_TABLE: u32 = 7416;

/// The sets of the senders, other than guests, whose connections to a VIP the host masquerades.
const MASQUERADED: &str =
    "  set masqueraded_ip { type ipv4_addr; size 65535; flags dynamic, timeout; timeout 1d; }
  set masqueraded_ip6 { type ipv6_addr; size 65535; flags dynamic, timeout; timeout 1d; }
";

/// The links that lead to guests, and the VIPs that the guests can reach.
#[derive(Debug, Default)]
pub(super) struct Guests {
    /// The names of the links.
    links: BTreeSet<String>,
    /// The other Ethernet links, on which an ATM may be the router of a network.
    routed: BTreeSet<String>,
    /// The VIPs, grouped by the address from which this host connects to them.
    vips: BTreeMap<IpAddr, Vec<IpAddr>>,
    /// Whether a mark selects the IPv4 packets for the engine. A policy rule for a link would make
    /// a strict reverse path filter expect the replies from the engine too, and drop them.
    needs_mark: bool,
}

impl Guests {
    /// Finds guests on all links except `interfaces`. `routes` yields each VIP with this host's
    /// source address for it. Skips VIPs of an IP version that the host does not forward.
    pub(super) fn find(
        kind: HairpinRoutes,
        interfaces: &[String],
        routes: impl Iterator<Item = (IpAddr, IpAddr)>,
    ) -> io::Result<Self> {
        let forwards = ["ipv4", "ipv6"].map(|family| {
            let value = fs::read_to_string(format!("/proc/sys/net/{family}/conf/all/forwarding"));
            value.is_ok_and(|value| value.trim() != "0")
        });
        let mut vips: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (vip, source) in routes.filter(|(vip, _)| forwards[usize::from(vip.is_ipv6())]) {
            vips.entry(source).or_default().push(vip);
        }
        if vips.is_empty() {
            return Ok(Self::default());
        }
        let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
        let [routed, links] = dump(request, |all: &mut [BTreeSet<String>; 2], message| {
            if let RouteNetlinkMessage::NewLink(link) = message
                && let Some((name, is_virtual)) = guest_link(link)
                && !interfaces.contains(&name)
                && (is_virtual || kind == HairpinRoutes::Engine)
                && all[usize::from(is_virtual)].len() < LINKS_MAX
            {
                all[usize::from(is_virtual)].insert(name);
            }
            Ok(())
        })?;
        let needs_mark = kind == HairpinRoutes::Engine
            && interfaces.iter().chain(&routed).any(|it| is_strict(it));
        Ok(Self {
            links,
            routed,
            vips,
            needs_mark,
        })
    }

    /// Returns the links that need a policy rule, or only `None` for one rule that matches the
    /// mark. Rules for links are better, because they still work during a flush of nftables.
    pub(super) fn rule_links(&self, ipv6: bool) -> Vec<Option<String>> {
        if self.needs_mark && !ipv6 {
            return vec![None];
        }
        self.all_links().cloned().map(Some).collect()
    }

    pub(super) fn all_links(&self) -> impl Iterator<Item = &String> {
        self.links.union(&self.routed)
    }

    /// Turns early demultiplexing off while this ATM routes other Ethernets, and restores it
    /// afterwards. It attaches a packet to the socket of a server on this host, and the kernel then
    /// refuses to forward it to the engine.
    pub(super) fn update_early_demux(&self) {
        let mut mark = RouteMessage::default();
        mark.header.address_family = AddressFamily::Inet;
        (mark.header.kind, mark.header.protocol) = (RouteType::Throw, RouteProtocol::Static);
        mark.attributes = vec![RouteAttribute::Table(EARLY_DEMUX_TABLE)];
        let unmark = || apply(RouteNetlinkMessage::DelRoute(mark.clone()), 0);
        // Errors are ignored, because /proc/sys is read-only in a container.
        if self.routed.is_empty() {
            let _unmarked = unmark().and_then(|()| fs::write(EARLY_DEMUX, "1"));
        } else if fs::read_to_string(EARLY_DEMUX).is_ok_and(|it| it.trim() != "0")
            && let Ok(mut file) = fs::File::options().write(true).open(EARLY_DEMUX)
        {
            let new = RouteNetlinkMessage::NewRoute(mark.clone());
            let _failed =
                apply(new, NLM_F_CREATE | NLM_F_REPLACE).and_then(|()| file.write_all(b"0"));
        }
    }

    fn is_empty(&self) -> bool {
        self.links.is_empty() && self.routed.is_empty()
    }

    /// Returns whether any guest can reach a VIP of this IP version.
    pub(super) fn use_version(&self, ipv6: bool) -> bool {
        !self.is_empty() && self.vips.keys().any(|source| source.is_ipv6() == ipv6)
    }

    /// Returns an nftables transaction that replaces the table of `routes`, or `None` if there are
    /// no guests. `mixed` has the balanced ports of floating addresses.
    pub(super) fn ruleset(
        &self,
        routes: HairpinRoutes,
        mixed: &BTreeMap<IpAddr, ServicePorts>,
    ) -> Option<String> {
        if self.is_empty() {
            return None;
        }
        let last_port = PROBE_PORTS.start() - 1;
        let [mut source_nat, mut mark, mut unmark, mut untrack] = [const { String::new() }; 4];
        let mut learn = String::new();
        // A server has its VIPs on `lo`. Without them, a saved copy of its table does nothing.
        let if_current = match routes {
            HairpinRoutes::Engine => "",
            HairpinRoutes::Network => " fib daddr type local",
        };
        for (source, vips) in &self.vips {
            let (ip, bracketed) = match source {
                IpAddr::V4(_) => ("ip", source.to_string()),
                IpAddr::V6(_) => ("ip6", format!("[{source}]")),
            };
            let floating = vips.iter().filter_map(|vip| mixed.get_key_value(vip));
            let vips: Vec<String> = vips.iter().map(IpAddr::to_string).collect();
            let to_vips = format!("{ip} daddr {{ {} }}", vips.join(", "));
            let from_guests = format!("    iifname @guests {to_vips}");
            let translate =
                format!("meta l4proto {{ tcp, udp }} snat {ip} to {bracketed}:1024-{last_port}");
            source_nat += &format!(
                "{from_guests}{if_current} {translate}\n\
                 {from_guests} meta l4proto != {{ tcp, udp }} snat {ip} to {source}\n"
            );
            // The host's own masquerading ignores reserved ports. If it picks one, the packet is
            // dropped, and our rule translates its retransmission and the sender's later ones.
            if routes == HairpinRoutes::Engine {
                let senders = format!("@masqueraded_{ip}");
                source_nat += &format!(
                    "    {ip} saddr {senders} {ip} saddr != {source} {to_vips} {translate}\n"
                );
                learn += &format!(
                    "    meta l4proto {{ tcp, udp }} th sport > {last_port} {ip} saddr {source} \
                     {to_vips} ct state new ct status snat \
                     update {senders} {{ ct original {ip} saddr }} drop\n"
                );
            }
            if self.needs_mark && source.is_ipv4() {
                let from_all = format!("    iifname @routed {to_vips} meta mark set meta mark");
                mark += &format!("{from_all} | {ROUTING_MARK:#x}\n");
                unmark += &format!("{from_all} & {:#x}\n", !ROUTING_MARK);
            }
            for (address, ports) in floating {
                let to_address = format!("    iifname @routed {ip} daddr {address}");
                let set_mark = "meta mark set meta mark";
                mark += &format!("{to_address} {set_mark} | {UNBALANCED_MARK:#x}\n");
                unmark += &format!("{to_address} {set_mark} & {:#x}\n", !UNBALANCED_MARK);
                for (protocol, ports) in [("tcp", &ports.tcp), ("udp", &ports.udp)] {
                    if !ports.is_empty() {
                        let to_ports = format!("{to_address} {protocol} dport {{ {ports} }}");
                        mark += &format!("{to_ports} {set_mark} & {:#x}\n", !FILTERED_MARK);
                    }
                }
            }
            untrack += &format!(
                "    iif != lo {ip} saddr {source} {to_vips} meta l4proto {{ tcp, udp }} \
                 th sport <= {last_port} notrack\n"
            );
        }
        // Run before the host's own masquerading, which might choose a VIP as the source, and would
        // drop connections when a failover changes their outgoing device.
        let mut chains = chain("source", "nat hook postrouting priority 90", &source_nat);
        match routes {
            HairpinRoutes::Engine => {
                chains.insert_str(0, MASQUERADED);
                chains += &chain("translated", "filter hook postrouting priority 110", &learn);
                if !mark.is_empty() {
                    chains += &chain("select", "filter hook prerouting priority 1000", &mark);
                    chains += &chain("routed", "filter hook forward priority -1000", &unmark);
                    chains += &chain("local", "filter hook input priority -1000", &unmark);
                }
            }
            // Exempt returning packets from conntrack, because the ATM may choose this host as the
            // server. If the connection were tracked twice, replies would not be translated back to
            // the guest.
            HairpinRoutes::Network => {
                chains += &chain("returned", "filter hook prerouting priority raw", &untrack);
            }
        }
        let table = routes.nft_table();
        let guests = set("guests", self.links.iter());
        let all = set("routed", self.all_links());
        Some(format!(
            "table {table} {{}}\ndelete table {table}\ntable {table} {{\n{guests}{all}{chains}}}\n"
        ))
    }
}

/// Returns whether an interface has a strict reverse path filter. The larger of two sysctls counts.
fn is_strict(interface: &str) -> bool {
    let values = ["all", interface].map(|name| {
        let value = fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
        value.ok().and_then(|it| it.trim().parse::<i32>().ok())
    });
    values.into_iter().flatten().max() == Some(1)
}

fn set<'a>(name: &str, links: impl Iterator<Item = &'a String>) -> String {
    let links = Vec::from_iter(links.map(|it| format!("\"{it}\""))).join(", ");
    let elements = match links.is_empty() {
        true => String::new(),
        false => format!("    elements = {{ {links} }}\n"),
    };
    format!("  set {name} {{\n    type ifname\n{elements}  }}\n")
}

fn chain(name: &str, kind: &str, rules: &str) -> String {
    format!("  chain {name} {{\n    type {kind}; policy accept;\n{rules}  }}\n")
}

/// Returns a link's name if other hosts may be behind it, and true if they are guests. Skips bridge
/// ports, IP tunnels, our own devices and names that nft cannot quote.
fn guest_link(link: LinkMessage) -> Option<(String, bool)> {
    let is_ethernet = link.header.link_layer_type == LinkLayerType::Ether;
    let (mut name, mut is_virtual, mut is_port) = (None, false, false);
    for attribute in link.attributes {
        if let LinkAttribute::IfName(found) = attribute {
            name = Some(found);
        } else if let LinkAttribute::LinkInfo(infos) = attribute {
            is_virtual = infos.iter().any(|info| {
                matches!(
                    info,
                    LinkInfo::Kind(
                        InfoKind::Bridge | InfoKind::Veth | InfoKind::Tun | InfoKind::Wireguard
                    )
                )
            });
        } else {
            is_port |= matches!(attribute, LinkAttribute::Controller(_));
        }
    }
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_usable = |name: &String| !name.starts_with("atm") && name.bytes().all(is_plain);
    let name = name.filter(|name| (is_virtual || is_ethernet) && !is_port && is_usable(name));
    Some((name?, is_virtual))
}
