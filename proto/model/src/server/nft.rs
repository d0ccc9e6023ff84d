//! Generates a server's nftables tables. One suppresses ARP for the VIPs. The other clamps the
//! advertised TCP MSS, filters tunnel packets, and keeps replies out of the tunnel.
//!
//! Operators save these tables with their own, and load the copy at any time. So no chain needs a
//! device to exist, and a chain or set never keeps its name if its type or priority changes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use conf::Ports;

use super::{
    FILTERED_MARK, Mss, PROBE_PORT, ROUTING_MARK, SERVER_GROUP, ServicePorts, TUNNEL_DEVICE,
    TUNNEL_DEVICE_6IN4, TUNNEL_LOCAL,
};

/// Family and name of the table of a server that uses `tunnel`.
pub const TABLE: &str = "inet atm_server";

/// Family and name of the table that [`arp_ruleset`] creates.
pub const ARP_TABLE: &str = "arp atm_arp";

/// The conntrack zone of the ATMs' probes. Like the routing tables, it is numbered after the
/// Peer port.
pub const PROBE_ZONE: u16 = 7410;

/// The place of the chain `steer`, after all chains of the host's own firewall.
const STEER_HOOK: &str = "input priority 1000000";

/// The parameters of the server's nftables table.
#[derive(Clone, Debug)]
pub struct ServerRules<'a> {
    /// The IPv4 and IPv6 VIPs that this server replies from.
    pub vips: &'a [IpAddr],
    /// Those of `vips` that are no local addresses, because another program translates them.
    pub dnat_vips: &'a [IpAddr],
    /// The ports that tunnel packets may reach, whether atmd or the kernel decapsulates them.
    pub ports: &'a ServicePorts,
    /// The limits to which the advertised MSS is clamped.
    pub mss: Mss,
    /// The filter for tunnel packets, set only if the kernel decapsulates. It enforces the same
    /// checks as user-space decapsulation.
    pub kernel_tunnel: Option<TunnelFilter<'a>>,
    /// Whether BPF programs filter the tunnel (ADR-0058). The table then drops nothing that a newer
    /// configuration could admit, so an old copy does no harm.
    pub has_programs: bool,
}

/// Restricts the senders that the kernel's tunnel devices accept.
#[derive(Clone, Copy, Debug)]
pub struct TunnelFilter<'a> {
    /// The allowed senders, all in the address family of the outer header. An empty list allows any
    /// sender.
    pub atms: &'a [IpAddr],
    /// The tunnel devices that belong to the server role.
    pub devices: Devices,
    /// The address at which the packets arrive.
    pub endpoint: IpAddr,
}

/// The kernel tunnel devices that decapsulate packets on a server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Devices {
    /// An `ipip` device, for IPv4 in IPv4.
    Ipip,
    /// An `ipip` and a `sit` device, for IPv4 and IPv6 in IPv4.
    IpipAndSit,
    /// An `ip6tnl` device, for IPv4 and IPv6 in IPv6.
    Ip6tnl,
}

impl Devices {
    /// Returns the devices needed for a tunnel that ends at `address`. `ipv6` is true if any VIP is
    /// IPv6.
    #[must_use]
    pub fn needed(address: IpAddr, ipv6: bool) -> Self {
        match address {
            IpAddr::V6(_) => Self::Ip6tnl,
            IpAddr::V4(_) if ipv6 => Self::IpipAndSit,
            IpAddr::V4(_) => Self::Ipip,
        }
    }
}

/// Returns an nft script that replaces the table atomically. Its first two lines delete the table
/// without failing if it does not exist.
#[must_use]
pub fn ruleset(rules: &ServerRules<'_>) -> String {
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = rules.vips.iter().partition(|vip| vip.is_ipv4());
    let mut text = format!("table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{\n");
    text += &set("vips", "ipv4_addr", &v4);
    text += &set("vips6", "ipv6_addr", &v6);
    // Clamp the MSS on the server, because the packets that advertise it bypass the ATM: SYN-ACKs,
    // and the SYN of an FTP data connection from the VIP. The chain runs after NAT (priority 100),
    // so that packets from a container with a published port already have the VIP as their source.
    text += "  chain clamp {\n    type filter hook postrouting priority 110; policy accept;\n";
    text += &clamp("ip saddr @vips", rules.mss.v4);
    if let Some(mss) = rules.mss.v6 {
        text += &clamp("ip6 saddr @vips6", mss);
    }
    text += "  }\n";
    if let Some(tunnel) = rules.kernel_tunnel {
        text += &match tunnel.devices {
            Devices::Ip6tnl => set("atms6", "ipv6_addr", tunnel.atms),
            Devices::Ipip | Devices::IpipAndSit => set("atms", "ipv4_addr", tunnel.atms),
        };
        text += &match rules.has_programs {
            true => tunnel_marking(tunnel, &v4, &v6),
            false => tunnel_filter(tunnel, &v4, &v6),
        };
    }
    if !rules.has_programs {
        text += &port_filter(rules.ports);
    }
    text + &reply_router() + &dnat_guard(rules.dnat_vips) + "}\n"
}

/// Returns the chains that admit only the ATMs' packets for a VIP to the kernel's tunnel.
fn tunnel_filter(tunnel: TunnelFilter<'_>, v4: &[IpAddr], v6: &[IpAddr]) -> String {
    let mut text = "  counter inner_destination { }\n  counter outer_source { }\n".to_owned();
    text += &match tunnel.devices {
        Devices::Ip6tnl => sender_filter(tunnel, v4, v6),
        Devices::Ipip | Devices::IpipAndSit => steering(tunnel, v4, v6),
    };
    text += "  chain tunnel {\n    type filter hook prerouting priority raw; policy accept;\n";
    for inside in ["ip daddr != @vips", "ip6 daddr != @vips6"] {
        text += &format!(
            "    iifname {{ \"{TUNNEL_DEVICE}\", \"{TUNNEL_DEVICE_6IN4}\" }} {inside} counter name \
             inner_destination drop\n"
        );
    }
    text + "  }\n"
}

/// Returns the chains that work with the program `atm_steer`. The host's firewall must see the real
/// destination and may overwrite the mark, so they undo the steering before it, and repeat both
/// after it. A bridge may have run the prerouting chains before that program.
fn tunnel_marking(tunnel: TunnelFilter<'_>, v4: &[IpAddr], v6: &[IpAddr]) -> String {
    let chain = |name: &str, hook: &str, rules: &str| {
        format!("  chain {name} {{\n    type filter hook {hook}; policy accept;\n{rules}  }}\n")
    };
    let mark = format!("meta mark set meta mark | {FILTERED_MARK:#x}");
    if tunnel.devices == Devices::Ip6tnl {
        let rule = format!("    ip6 saddr @atms6 meta l4proto {{ 4, 41 }} {mark}\n");
        return chain("steer", STEER_HOOK, &rule);
    }
    let (steered, real) = (format!("ip daddr {TUNNEL_LOCAL}"), tunnel.endpoint);
    let from = if tunnel.atms.is_empty() {
        ""
    } else {
        " ip saddr @atms"
    };
    let mut undo = format!("    {steered} ip frag-off & 0x3fff != 0 ip daddr set {real}\n");
    let mut steer = String::new();
    for (protocol, field, vips) in inner_destinations(v4, v6) {
        let ours = format!("ip protocol {protocol} {field} {vips}{from}");
        undo += &format!("    {steered} {ours} ip daddr set {real}\n");
        steer += &format!("    {ours} {mark} ip daddr set {TUNNEL_LOCAL}\n");
    }
    [
        chain("unsteer", "prerouting priority -1000", &undo),
        chain("unsteer_bridged", "input priority -1000", &undo),
        chain("steer", STEER_HOOK, &steer),
    ]
    .concat()
}

/// Returns the chains for VIPs that a program such as kube-proxy translates (ADR-0043).
///
/// A tunnel packet that it has left alone would be routed back to the ATM, and is dropped. That
/// happens after the program's own filter, which may reject the packet.
///
/// The program would translate or drop this host's own probes, so they are not tracked. One that
/// was sent before these rules existed has left a conntrack entry. That must not apply to a probe
/// that returns through the tunnel, so those have their own zone.
fn dnat_guard(vips: &[IpAddr]) -> String {
    if vips.is_empty() {
        return String::new();
    }
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = vips.iter().partition(|vip| vip.is_ipv4());
    let tunnel = format!("iifname {{ \"{TUNNEL_DEVICE}\", \"{TUNNEL_DEVICE_6IN4}\" }}");
    let (mut forward, mut output, mut prerouting) = (String::new(), String::new(), String::new());
    for (ip, vips) in [("ip", "@dnat_vips"), ("ip6", "@dnat_vips6")] {
        let probe = format!("{ip} daddr {vips} tcp sport {PROBE_PORT}");
        forward += &format!("    {tunnel} {ip} daddr {vips} counter name untranslated drop\n");
        output += &format!("    {probe} notrack\n");
        prerouting += &format!("    {ip} saddr {vips} tcp dport {PROBE_PORT} notrack\n");
        prerouting += &format!("    {tunnel} {probe} ct original zone set {PROBE_ZONE}\n");
    }
    let chain = |name: &str, hook: &str, rules: String| {
        format!("  chain {name} {{\n    type filter hook {hook}; policy accept;\n{rules}  }}\n")
    };
    [
        set("dnat_vips", "ipv4_addr", &v4),
        set("dnat_vips6", "ipv6_addr", &v6),
        "  counter untranslated { }\n".to_owned(),
        chain("not_translated", "forward priority 1000", forward),
        chain("probes_out", "output priority raw", output),
        chain("probes_in", "prerouting priority raw", prerouting),
    ]
    .concat()
}

/// Returns an addition to the [`ruleset`] of a server with translated VIPs. It needs a kernel with
/// `CONFIG_NF_CONNTRACK_TIMEOUT`.
///
/// All probes of one ATM have the same addresses and ports. The conntrack entry of an unanswered
/// one would send the next ones to the same lost pod for two minutes.
#[must_use]
pub fn probe_timeouts() -> String {
    let (mut objects, mut rules) = (String::new(), String::new());
    for ip in ["ip", "ip6"] {
        objects += &format!(
            "  ct timeout probe_{ip} {{\n    protocol tcp\n    l3proto {ip}\n    \
             policy = {{ syn_sent: 1, syn_recv: 3 }}\n  }}\n"
        );
        let version = if ip == "ip" { "ipv4" } else { "ipv6" };
        rules += &format!(
            "    meta nfproto {version} ct state new ct original zone {PROBE_ZONE} \
             ct timeout set \"probe_{ip}\"\n"
        );
    }
    format!(
        "table {TABLE} {{\n{objects}  chain probe_timeouts {{\n    \
         type filter hook prerouting priority mangle; policy accept;\n{rules}  }}\n}}\n"
    )
}

/// Returns an addition to the [`ruleset`] that gives tunnel packets the [`FILTERED_MARK`] while
/// they are routed. A policy rule drops the others, so a missing table closes the tunnel.
#[must_use]
pub fn filtered_mark() -> String {
    let chain = |(name, hook, change): (&str, &str, &str)| {
        format!(
            "  chain {name} {{\n    type filter hook {hook}; policy accept;\n    \
             iifname \"{TUNNEL_DEVICE}\" meta mark set meta mark {change}\n  }}\n"
        )
    };
    let (add, clear) = (
        format!("| {FILTERED_MARK:#x}"),
        format!("& {:#x}", !FILTERED_MARK),
    );
    let chains = [
        ("filtered", "prerouting priority 1000", add.as_str()),
        ("filtered_in", "input priority -1000", &clear),
        ("filtered_on", "forward priority -1000", &clear),
    ];
    format!("table {TABLE} {{\n{}}}\n", chains.map(chain).concat())
}

/// Returns an nft script that replaces the [`ARP_TABLE`] atomically. The table prevents the IPv4
/// `vips` from being used as the ARP sender address in the [`SERVER_GROUP`], regardless of sysctls.
///
/// Dropping ARP requests would keep the server from resolving its router, so the table clears their
/// sender address instead. This turns a request into a probe (RFC 5227 §1.1), which is answered but
/// updates no cache.
#[must_use]
pub fn arp_ruleset(vips: &[IpAddr]) -> String {
    let v4: Vec<IpAddr> = vips.iter().copied().filter(IpAddr::is_ipv4).collect();
    format!(
        "table {ARP_TABLE}\ndelete table {ARP_TABLE}\ntable {ARP_TABLE} {{\n{}  chain out {{\n    \
         type filter hook output priority 0; policy accept;\n    \
         meta oifgroup != {SERVER_GROUP} accept\n    \
         arp saddr ip @vips arp operation request arp saddr ip set 0.0.0.0 accept\n    \
         arp saddr ip @vips drop\n  }}\n}}\n",
        set("vips", "ipv4_addr", &v4)
    )
}

/// Returns the commands that turn `table` from the result of the script `old` into that of `new`.
/// Returns `None` if the scripts differ in more than the elements of named sets.
#[must_use]
pub fn element_changes(table: &str, old: &str, new: &str) -> Option<String> {
    fn elements(line: &str) -> Option<BTreeSet<&str>> {
        let list = line.strip_prefix("    elements = { ")?.strip_suffix(" }")?;
        Some(list.split(", ").collect())
    }
    let (mut commands, mut set) = (String::new(), None);
    for (old, new) in old.lines().zip(new.lines()) {
        if old == new {
            let header = new.strip_prefix("  set ");
            set = header.map_or(set, |it| it.strip_suffix(" {"));
            continue;
        }
        let (set, old, new) = (set?, elements(old)?, elements(new)?);
        for (verb, changed) in [("delete", &old - &new), ("add", &new - &old)] {
            if !changed.is_empty() {
                let changed = Vec::from_iter(changed).join(", ");
                commands += &format!("{verb} element {table} {set} {{ {changed} }}\n");
            }
        }
    }
    (old.lines().count() == new.lines().count()).then_some(commands)
}

/// Returns the chain that steers the ATMs' packets for a VIP to our IPv4 tunnel devices, which
/// listen on [`TUNNEL_LOCAL`]. If bound to the host's real address, the devices would capture
/// packets for any tunnel without a fixed remote end, such as Calico's `tunl0`.
///
/// The chain runs after reassembly, and after the host's own firewall has seen the real address.
fn steering(tunnel: TunnelFilter<'_>, v4: &[IpAddr], v6: &[IpAddr]) -> String {
    let mut text = format!("  chain steer {{\n    type filter hook {STEER_HOOK}; policy accept;\n");
    for (protocol, field, vips) in inner_destinations(v4, v6) {
        let ours = format!("    ip protocol {protocol} {field} {vips}");
        if tunnel.atms.is_empty() {
            text += &format!("{ours} ip daddr set {TUNNEL_LOCAL}\n");
        } else {
            text += &format!("{ours} ip saddr @atms ip daddr set {TUNNEL_LOCAL} accept\n");
            text += &format!("{ours} counter name outer_source\n");
        }
    }
    text + "  }\n"
}

/// Returns the chains that drop IPv6 tunnel packets for a VIP unless they come from an ATM. A first
/// fragment that is too short to show its inner destination is dropped too.
///
/// The inner address is matched in a separate chain, because nft 1.0.6 crashes when it lists a rule
/// with both `meta l4proto 4` and `@th`.
fn sender_filter(tunnel: TunnelFilter<'_>, v4: &[IpAddr], v6: &[IpAddr]) -> String {
    if tunnel.atms.is_empty() {
        return String::new();
    }
    let (mut chains, mut rules) = (String::new(), String::new());
    for (protocol, field, vips) in inner_destinations(v4, v6) {
        chains += &format!(
            "  chain inner{protocol} {{\n    frag frag-off != 0 accept\n    \
             {field} != {vips} accept\n    counter name outer_source drop\n  }}\n"
        );
        rules += &format!("    ip6 saddr != @atms6 meta l4proto {protocol} goto inner{protocol}\n");
    }
    format!(
        "{chains}  chain senders {{\n    \
         type filter hook input priority raw; policy accept;\n{rules}  }}\n"
    )
}

/// For each IP version with VIPs, returns the protocol number, the position of the inner
/// destination address, and the VIPs as a set of integers. nft cannot match inner headers by name.
fn inner_destinations(v4: &[IpAddr], v6: &[IpAddr]) -> Vec<(u8, &'static str, String)> {
    let number = |vip: &IpAddr| match vip {
        IpAddr::V4(vip) => format!("{:#010x}", vip.to_bits()),
        IpAddr::V6(vip) => format!("{:#034x}", vip.to_bits()),
    };
    let versions = [(4, "@th,128,32", v4), (41, "@th,192,128", v6)].into_iter();
    versions
        .filter(|(_, _, vips)| !vips.is_empty())
        .map(|(protocol, field, vips)| {
            let numbers: BTreeSet<String> = vips.iter().map(number).collect();
            let numbers: Vec<String> = numbers.into_iter().collect();
            (protocol, field, format!("{{ {} }}", numbers.join(", ")))
        })
        .collect()
}

/// Returns a chain that drops any tunnel packet that an ATM would not have forwarded. Checking the
/// outer source address is not enough, because it is easy to spoof.
///
/// Non-initial fragments have no ports to check. They are useless without the first fragment, and
/// the kernel does not let them overwrite it (RFC 5722).
fn port_filter(ports: &ServicePorts) -> String {
    let mut text = format!(
        "  counter inner_port {{ }}\n  chain ports {{\n    \
         type filter hook prerouting priority raw + 1; policy accept;\n    \
         iifname != {{ \"{TUNNEL_DEVICE}\", \"{TUNNEL_DEVICE_6IN4}\" }} accept\n"
    );
    for (protocol, ports) in [("tcp", &ports.tcp), ("udp", &ports.udp)] {
        if !ports.is_empty() {
            text += &format!("    {protocol} dport {{ {} }} accept\n", port_list(ports));
        }
    }
    text + "    ip frag-off & 0x1fff != 0 accept\n    frag frag-off != 0 accept\n    \
            icmp type { destination-unreachable, time-exceeded, parameter-problem } accept\n    \
            icmpv6 type < 128 accept\n    counter name inner_port drop\n  }\n"
}

/// Returns the chains that route UDP replies normally instead of into the tunnel device.
///
/// WireGuard and others reply through the device that received the request (IP_PKTINFO), which the
/// kernel honours for IPv4. Changing the packet mark forces a new route lookup without that device.
/// The second chain restores the mark, which routes the reply once more: policy rules such as
/// wg-quick's must see the sender's own mark. `accept` keeps a duplicate of a rule from undoing it.
fn reply_router() -> String {
    let chain = |(name, priority): (&str, i32)| {
        format!(
            "  chain {name} {{\n    type route hook output priority {priority}; policy accept;\n    \
             oifname \"{TUNNEL_DEVICE}\" ip protocol udp ip daddr != 224.0.0.0/3 \
             meta mark set meta mark ^ {ROUTING_MARK:#x} accept\n  }}\n"
        )
    };
    let chains = [("reroute", -1000), ("reroute_again", -999)];
    chains.map(chain).concat()
}

fn port_list(ports: &Ports) -> String {
    ports.to_string().replace(',', ", ")
}

fn clamp(replies: &str, mss: u32) -> String {
    format!(
        "    {replies} tcp flags & syn == syn tcp option maxseg size > {mss} tcp option maxseg size set {mss}\n"
    )
}

fn set(name: &str, kind: &str, addresses: &[IpAddr]) -> String {
    let mut text = format!("  set {name} {{\n    type {kind}\n");
    if !addresses.is_empty() {
        let mut addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        addresses.sort();
        addresses.dedup();
        text += &format!("    elements = {{ {} }}\n", addresses.join(", "));
    }
    text + "  }\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::addresses;

    fn vips() -> Vec<IpAddr> {
        addresses(&["10.1.0.101", "10.1.0.100", "2001:db8::100"])
    }

    fn ports() -> ServicePorts {
        ServicePorts {
            tcp: [20..=21, 30_000..=30_100].into_iter().collect(),
            udp: Ports::default(),
        }
    }

    const BOTH: Mss = Mss {
        v4: 1440,
        v6: Some(1420),
    };

    fn guarded(atms: &[&str], devices: Devices) -> String {
        ruleset(&ServerRules {
            vips: &vips(),
            dnat_vips: &[],
            ports: &ports(),
            mss: BOTH,
            kernel_tunnel: Some(TunnelFilter {
                atms: &addresses(atms),
                devices,
                endpoint: "10.1.0.11".parse().unwrap(),
            }),
            has_programs: false,
        })
    }

    #[test]
    fn only_a_change_of_elements_needs_no_new_table() {
        let old = arp_ruleset(&vips());
        let changes = |new: &str| element_changes("t", &old, new);
        assert_eq!(changes(&old).unwrap(), "");
        assert_eq!(
            changes(&arp_ruleset(&addresses(&["10.1.0.100", "10.1.0.7"]))).unwrap(),
            "delete element t vips { 10.1.0.101 }\nadd element t vips { 10.1.0.7 }\n"
        );
        for new in [arp_ruleset(&[]), old.replace("drop", ""), old.repeat(2)] {
            assert_eq!(changes(&new), None, "{new}");
        }
    }

    #[test]
    fn a_tunnel_server_clamps_what_it_announces_in_both_versions() {
        let text = ruleset(&ServerRules {
            vips: &vips(),
            dnat_vips: &[],
            ports: &ports(),
            mss: BOTH,
            kernel_tunnel: None,
            has_programs: false,
        });
        let (clamps, filter) = text.split_once("  counter inner_port").unwrap();
        assert!(
            filter.contains("tcp dport { 20, 21, 30000-30100 } accept")
                && !filter.contains("udp dport"),
            "{filter}"
        );
        assert_eq!(
            clamps,
            "table inet atm_server\ndelete table inet atm_server\ntable inet atm_server {\n  set vips {\n    type \
             ipv4_addr\n    elements = { 10.1.0.100, 10.1.0.101 }\n  }\n  set vips6 {\n    type ipv6_addr\n    \
             elements = { 2001:db8::100 }\n  }\n  chain clamp {\n    type filter hook postrouting priority 110; policy \
             accept;\n    ip saddr @vips tcp flags & syn == syn tcp option maxseg size > 1440 tcp option \
             maxseg size set 1440\n    ip6 saddr @vips6 tcp flags & syn == syn tcp option maxseg size > 1420 \
             tcp option maxseg size set 1420\n  }\n"
        );
        let only_v4 = ruleset(&ServerRules {
            vips: &vips(),
            dnat_vips: &[],
            ports: &ports(),
            mss: Mss { v4: 1440, v6: None },
            kernel_tunnel: None,
            has_programs: false,
        });
        assert!(!only_v4.contains("ip6 saddr"), "{only_v4}");
    }

    #[test]
    fn the_kernels_tunnel_is_guarded_as_ours_is() {
        for (devices, atm, rule) in [
            (
                Devices::Ipip,
                "10.1.0.1",
                "ip protocol 4 @th,128,32 { 0x0a010064, 0x0a010065 } ip saddr @atms ip daddr set",
            ),
            (
                Devices::IpipAndSit,
                "10.1.0.1",
                "41 @th,192,128 { 0x20010db8000000000000000000000100 } ip saddr @atms ip daddr set",
            ),
            (
                Devices::Ip6tnl,
                "2001:db8::1",
                "ip6 saddr != @atms6 meta l4proto 41 goto inner41",
            ),
        ] {
            let text = guarded(&[atm], devices);
            for rule in [
                rule,
                "    iifname { \"atmtun0\", \"atmtun1\" } ip daddr != @vips counter name inner_destination drop",
                "    iifname { \"atmtun0\", \"atmtun1\" } ip6 daddr != @vips6 counter name inner_destination drop",
            ] {
                assert!(text.contains(rule), "{rule} in {text}");
            }
            let anyone = guarded(&[], devices);
            assert!(!anyone.contains("@atms"), "{anyone}");
        }
    }
}
