//! The traffic that an ATM hides from its host's own kernel, and the nftables table that does so on
//! a host without BPF. [`Guard`](crate::Guard) does it on all others.
//!
//! Packets to the VIPs, and replies of NAT servers to clients, are dropped after the engine has its
//! copy. A host with `ip_forward=1` or with a VIP on `lo` would otherwise send resets, redirects or
//! ICMP errors to clients, or forward replies untranslated.
//!
//! ARP passes, and so do neighbour solicitations, which go to a multicast address (RFC 4291
//! §2.7.1). The table names no device that must exist, so a saved copy of it loads at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{Ports, Prefix, Protocol};
use model::server::ServicePorts;

use crate::local::probe_path::PROBE_PORTS;

/// The family and name of the table.
pub const GUARD_TABLE: &str = "inet atm_guard";

/// The priority of the first of our chains at the prerouting hook, ahead of the reassembly.
const PRIORITY: i32 = -500;

/// The rule that accepts broadcast and multicast packets, which the engine does not translate.
const NOT_UNICAST: &str = "    meta pkttype != host accept\n";

/// The maximum number of tracked connections to NAT servers' own addresses, per IP version.
/// Connections beyond this limit get no replies.
const DIRECT_MAX: u32 = 65_535;

/// The maximum number of port ranges listed with a NAT server's address. Servers with more ranges
/// share a rule if their ports are identical, as in a Kubernetes cluster.
const OWN_RANGES_MAX: usize = 16;

/// The minimum number of consecutive addresses to write as a range.
const RANGE_MIN: usize = 8;

/// The traffic to hide from the kernel. The lists may be unordered and contain duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirewallSpec {
    /// Packets to these addresses are dropped, unless they are in `floating`.
    pub vips: Vec<IpAddr>,
    /// The floating addresses among `vips`, each with its load-balanced ports. Packets to other
    /// ports are dropped only while the address is not assigned to this host (ADR-0030).
    pub floating: BTreeMap<IpAddr, ServicePorts>,
    /// The ports of each VIP at which the host's firewall judges new connections.
    pub services: BTreeMap<IpAddr, ServicePorts>,
    /// Packets from these networks to the floating addresses are dropped.
    pub blocked: Vec<Prefix>,
    /// These servers' replies to clients are dropped, because the forwarder translates them.
    pub nat_servers: Vec<NatServer>,
    /// These servers' outbound connections are dropped, because the forwarder translates them.
    pub outbound: Vec<IpAddr>,
    /// The addresses of this host and of the other ATMs. The `outbound` servers may still reach
    /// them, and health checks come from them.
    pub own: Vec<IpAddr>,
    /// Whether to drop replies to the checks of a [`ProbePath`](crate::ProbePath). The kernel would
    /// reset those connections.
    pub probes: bool,
}

/// A service of a server behind NAT.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NatServer {
    pub address: IpAddr,
    pub protocol: Protocol,
    /// The source ports of the server's replies. Non-initial fragments carry no port and so pass
    /// the firewall, but the client discards them because it does not know their source address.
    pub ports: Ports,
    /// The source address of this host's health checks. Replies to it still reach the kernel.
    pub checked_from: Option<IpAddr>,
}

impl FirewallSpec {
    /// Returns the VIPs that are not floating.
    pub fn balanced_vips(&self) -> Vec<IpAddr> {
        let vips = self.vips.iter().copied();
        vips.filter(|vip| !self.floating.contains_key(vip))
            .collect()
    }

    fn floating_rules(&self, ip: &str) -> String {
        let mut rules = String::new();
        for (address, ports) in self.floating.iter().filter(|(it, _)| has(ip, **it)) {
            for (protocol, ports) in [("tcp", &ports.tcp), ("udp", &ports.udp)] {
                if !ports.is_empty() {
                    rules += &format!(
                        "    {ip} daddr {address} {protocol} dport {{ {ports} }} goto hide\n"
                    );
                }
            }
        }
        let all: Vec<IpAddr> = self.floating.keys().copied().collect();
        // A backup's engine relays these packets, so its kernel must not also route them.
        if let Some(all) = addresses(ip, &all) {
            rules += &format!("    {ip} daddr {all} fib daddr type != local goto hide\n");
            let blocked = self.blocked.iter().filter(|it| has(ip, it.address()));
            if let Some(blocked) = set(blocked, |it| format!("{}/{}", it.address(), it.length())) {
                rules += &format!("    {ip} daddr {all} {ip} saddr {blocked} goto hide\n");
            }
        }
        rules
    }

    /// Returns an nftables transaction that atomically replaces the [`GUARD_TABLE`].
    pub fn ruleset(&self, interfaces: &[String]) -> String {
        let interfaces = set(interfaces.iter(), |it| format!("\"{it}\"")).unwrap_or_default();
        let (guard, nat) = (self.guard_body(&interfaces), self.nat_body(&interfaces));
        let table = GUARD_TABLE;
        format!("table {table} {{}}\ndelete table {table}\ntable {table} {{\n{guard}{nat}}}\n")
    }

    fn guard_body(&self, interfaces: &str) -> String {
        let mut rules = String::new();
        for ip in ["ip", "ip6"] {
            let Some(vips) = addresses(ip, &self.vips) else {
                continue;
            };
            if let Some(balanced) = addresses(ip, &self.balanced_vips()) {
                rules += &format!("    {ip} daddr {balanced} goto hide\n");
            }
            rules += &self.floating_rules(ip);
            if let Some(own) = addresses(ip, &self.own).filter(|_| self.probes) {
                let (first, last) = (PROBE_PORTS.start(), PROBE_PORTS.end());
                rules += &format!(
                    "    {ip} saddr {vips} {ip} daddr {own} meta l4proto {{ tcp, udp }} th dport {first}-{last} goto hide\n"
                );
            }
        }
        if !self.outbound.is_empty() {
            rules += NOT_UNICAST;
        }
        for ip in ["ip", "ip6"] {
            if let Some(servers) = addresses(ip, &self.outbound) {
                let own = self.own.iter().chain(self.floating.keys());
                let elsewhere = addresses(ip, &own.copied().collect::<Vec<_>>())
                    .map_or(String::new(), |own| format!(" {ip} daddr != {own}"));
                rules += &format!(
                    "    {ip} saddr {servers}{elsewhere} meta l4proto {{ tcp, udp }} goto hide\n"
                );
                let icmp = if ip == "ip" { "icmp" } else { "icmpv6" };
                rules += &format!(
                    "    {ip} saddr {servers}{elsewhere} {icmp} type echo-request goto hide\n"
                );
            }
        }
        format!(
            "  chain hide {{\n    counter drop\n  }}\n  chain in {{\n    \
             type filter hook prerouting priority {PRIORITY}; policy accept;\n    \
             iifname != {interfaces} accept\n{rules}  }}\n"
        )
    }

    /// Returns the chains that drop packets from the NAT servers' service ports, except replies to
    /// packets that the kernel itself sent or routed. The engine's frames bypass the postrouting
    /// hook, so the exception never applies to them.
    fn nat_body(&self, interfaces: &str) -> String {
        if self.nat_servers.is_empty() {
            return String::new();
        }
        let (mut tracking, mut replies, mut requests) =
            (String::new(), String::new(), String::new());
        for ip in ["ip", "ip6"] {
            tracking += &direct_connections(ip);
            // Merge the ports of each server, because nft rejects overlapping ranges.
            let mut groups: BTreeMap<_, BTreeMap<IpAddr, Ports>> = BTreeMap::new();
            for server in self.nat_servers.iter().filter(|it| has(ip, it.address)) {
                let alike = groups.entry((server.protocol, server.checked_from));
                let ports = alike.or_default().entry(server.address).or_default();
                ports.add(&server.ports);
            }
            for ((protocol, checked_from), mut servers) in groups {
                let word = match protocol {
                    Protocol::Tcp => "tcp",
                    Protocol::Udp => "udp",
                };
                let [to, from] = ["daddr", "saddr"].map(|end| {
                    checked_from.map_or(String::new(), |own| format!(" {ip} {end} != {own}"))
                });
                let mut alike = BTreeMap::<Ports, Vec<IpAddr>>::new();
                for (server, ports) in
                    servers.extract_if(.., |_, it| it.ranges().count() > OWN_RANGES_MAX)
                {
                    alike.entry(ports).or_default().push(server);
                }
                for (ports, servers) in alike {
                    let servers = addresses(ip, &servers).unwrap_or_default();
                    replies += &format!(
                        "    {ip} saddr {servers} {word} sport {{ {ports} }}{to} goto {ip}_reply\n"
                    );
                    requests += &format!(
                        "    {ip} daddr {servers} {word} dport {{ {ports} }}{from} goto {ip}_request\n"
                    );
                }
                let ends = servers.iter().flat_map(|(from, ports)| {
                    let ranges = ports.ranges();
                    ranges.map(|range| (*from, *range.start(), *range.end()))
                });
                let ends = set(ends, |(from, first, last)| match last - first {
                    0 => format!("{from} . {first}"),
                    _ => format!("{from} . {first}-{last}"),
                });
                let Some(ends) = ends else { continue };
                replies += &format!("    {ip} saddr . {word} sport {ends}{to} goto {ip}_reply\n");
                requests +=
                    &format!("    {ip} daddr . {word} dport {ends}{from} goto {ip}_request\n");
            }
        }
        format!(
            "{tracking}  chain replies {{\n    \
             type filter hook prerouting priority {}; policy accept;\n    \
             iifname != {interfaces} accept\n{replies}  }}\n  chain out {{\n    \
             type filter hook postrouting priority srcnat + 1; policy accept;\n    \
             oifname != {interfaces} accept\n{requests}  }}\n",
            PRIORITY + 1
        )
    }
}

/// Returns the sets and chains that track the kernel's connections to NAT servers. Conntrack is not
/// used, because it would apply to all of the host's traffic.
///
/// A client may reuse its port to connect to the VIP. The resulting SYN-ACK matches no SYN in the
/// `opening` set, and so removes the earlier connection. The timeouts follow RFC 5382 REQ-5 and RFC
/// 4787 REQ-5. A closed connection expires after one minute.
fn direct_connections(ip: &str) -> String {
    let address = if ip == "ip" { "ipv4_addr" } else { "ipv6_addr" };
    let kind = format!(
        "type inet_proto . {address} . inet_service . {address} . inet_service; \
         size {DIRECT_MAX}; flags dynamic, timeout;"
    );
    let request = format!("meta l4proto . {ip} daddr . th dport . {ip} saddr . th sport");
    let reply = format!("meta l4proto . {ip} saddr . th sport . {ip} daddr . th dport");
    format!(
        "  set {ip}_opening {{ {kind} timeout 3s; }}
  set {ip}_direct {{ {kind} timeout 124m; }}
  chain {ip}_request {{
    meta l4proto udp update @{ip}_direct {{ {request} timeout 2m }} accept
    tcp flags & syn != 0 update @{ip}_opening {{ {request} }}
    tcp flags & syn == 0 delete @{ip}_opening {{ {request} }}
    tcp flags & (syn | fin | rst) != 0 update @{ip}_direct {{ {request} timeout 1m }} accept
    tcp flags & psh != 0 update @{ip}_direct {{ {request} }} accept
    add @{ip}_direct {{ {request} }}
  }}
  chain {ip}_reply {{
{NOT_UNICAST}    tcp flags & syn != 0 {reply} @{ip}_opening update @{ip}_direct {{ {reply} }} accept
    tcp flags & syn != 0 delete @{ip}_direct {{ {reply} }}
    tcp flags & syn != 0 counter drop
    {reply} @{ip}_direct accept
    counter drop
  }}
"
    )
}

/// Returns whether `address` belongs to the nft address family given in `ip`.
fn has(ip: &str, address: IpAddr) -> bool {
    address.is_ipv4() == (ip == "ip")
}

/// Formats the addresses of one IP version as a set, if there are any. Long runs become ranges,
/// because nft slows down with each element and a part's VIPs are mostly consecutive.
fn addresses(ip: &str, all: &[IpAddr]) -> Option<String> {
    let all = all.iter().copied().filter(|address| has(ip, *address));
    let all = Vec::from_iter(all.collect::<BTreeSet<IpAddr>>());
    let number = |address: &IpAddr| match address {
        IpAddr::V4(v4) => u128::from(v4.to_bits()),
        IpAddr::V6(v6) => v6.to_bits(),
    };
    let mut elements = Vec::new();
    for run in all.chunk_by(|one, next| number(next) - number(one) == 1) {
        match run {
            [first, .., last] if run.len() >= RANGE_MIN => elements.push((*first, *last)),
            _ => elements.extend(run.iter().map(|address| (*address, *address))),
        }
    }
    set(elements.into_iter(), |(first, last)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    })
}

/// Formats a sorted anonymous set without duplicates. Returns `None` if it would be empty, which is
/// a syntax error in nft.
fn set<T: Ord>(elements: impl Iterator<Item = T>, word: impl Fn(&T) -> String) -> Option<String> {
    let elements: BTreeSet<T> = elements.collect();
    let words: Vec<String> = elements.iter().map(word).collect();
    (!words.is_empty()).then(|| format!("{{ {} }}", words.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(vips: &[&str]) -> FirewallSpec {
        FirewallSpec {
            vips: vips.iter().map(|vip| vip.parse().unwrap()).collect(),
            ..FirewallSpec::default()
        }
    }

    /// Returns the chain's rules without their verdicts.
    fn rules(spec: &FirewallSpec) -> Vec<String> {
        spec.ruleset(&["e0".into()])
            .lines()
            .filter_map(|line| line.trim().strip_suffix(" goto hide"))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn the_ruleset_replaces_itself() {
        let text = spec(&["10.0.0.2", "10.0.0.1", "10.0.0.2"]).ruleset(&["e-0".into()]);
        assert!(
            text.starts_with("table inet atm_guard {}\ndelete table inet atm_guard\n"),
            "{text}"
        );
        assert!(text.contains("iifname != { \"e-0\" } accept"), "{text}");
        assert!(
            text.contains("ip daddr { 10.0.0.1, 10.0.0.2 } goto hide"),
            "{text}"
        );
        assert_eq!(rules(&FirewallSpec::default()), [""; 0]);
    }

    #[test]
    fn consecutive_addresses_become_a_range() {
        let vips = (1..=200)
            .filter(|last| *last != 3)
            .map(|last| IpAddr::from([10, 0, 0, last]));
        let spec = FirewallSpec {
            vips: vips.collect(),
            ..FirewallSpec::default()
        };
        assert_eq!(
            rules(&spec),
            ["ip daddr { 10.0.0.1, 10.0.0.2, 10.0.0.4-10.0.0.200 }"]
        );
    }

    #[test]
    fn each_family_has_a_rule_of_its_own() {
        assert_eq!(
            rules(&spec(&["2001:db8::1", "10.0.0.1", "2001:db8::"])),
            [
                "ip daddr { 10.0.0.1 }",
                "ip6 daddr { 2001:db8::, 2001:db8::1 }"
            ]
        );
        assert_eq!(rules(&spec(&["::1:2"])), ["ip6 daddr { ::1:2 }"]);
        let probing = FirewallSpec {
            probes: true,
            own: vec![[10, 0, 0, 2].into()],
            ..spec(&["10.0.0.1"])
        };
        assert_eq!(
            rules(&probing)[1],
            "ip saddr { 10.0.0.1 } ip daddr { 10.0.0.2 } meta l4proto { tcp, udp } th dport 61000-65534"
        );
    }

    #[test]
    fn only_the_balanced_ports_of_a_floating_address_are_hidden() {
        let mut spec = spec(&["10.0.0.1", "10.0.0.2", "fd00::3"]);
        let mut ports = ServicePorts::default();
        ports.add(Protocol::Tcp, &[53..=53, 80..=90].into_iter().collect());
        spec.floating = [
            (spec.vips[1], ports),
            (spec.vips[2], ServicePorts::default()),
        ]
        .into();
        assert_eq!(
            rules(&spec),
            [
                "ip daddr { 10.0.0.1 }",
                "ip daddr 10.0.0.2 tcp dport { 53,80-90 }",
                "ip daddr { 10.0.0.2 } fib daddr type != local",
                "ip6 daddr { fd00::3 } fib daddr type != local",
            ]
        );
    }

    #[test]
    fn outbound_packets_are_dropped_unless_they_are_for_this_host() {
        let addresses = |all: &[&str]| all.iter().map(|one| one.parse().unwrap()).collect();
        let spec = FirewallSpec {
            outbound: addresses(&["172.16.0.11", "fd00::11"]),
            own: addresses(&["10.0.0.1", "172.16.0.240"]),
            ..FirewallSpec::default()
        };
        assert_eq!(
            rules(&spec),
            [
                "ip saddr { 172.16.0.11 } ip daddr != { 10.0.0.1, 172.16.0.240 } meta l4proto { tcp, udp }",
                "ip saddr { 172.16.0.11 } ip daddr != { 10.0.0.1, 172.16.0.240 } icmp type echo-request",
                "ip6 saddr { fd00::11 } meta l4proto { tcp, udp }",
                "ip6 saddr { fd00::11 } icmpv6 type echo-request",
            ]
        );
    }

    #[test]
    fn replies_of_nat_servers_are_dropped_except_for_health_checks() {
        let mut spec = spec(&["10.0.0.1"]);
        let server = |address: &str, protocol, port: u16, from: Option<&str>| NatServer {
            address: address.parse().unwrap(),
            protocol,
            ports: port.into(),
            checked_from: from.map(|own| own.parse().unwrap()),
        };
        let (near, far) = (Some("10.0.0.2"), Some("10.1.0.2"));
        spec.nat_servers = vec![
            server("10.0.0.9", Protocol::Tcp, 80, near),
            server("10.0.0.10", Protocol::Tcp, 80, near),
            server("10.0.0.9", Protocol::Tcp, 25, near),
            server("10.0.0.9", Protocol::Tcp, 80, near),
            server("10.1.0.9", Protocol::Tcp, 80, far),
            server("10.0.0.9", Protocol::Udp, 53, near),
            server("fd00::9", Protocol::Tcp, 80, None),
        ];
        let text = spec.ruleset(&["e0".into()]);
        let replies = text.lines().filter(|line| line.ends_with("_reply"));
        let replies = replies.filter_map(|line| Some(line.trim().split_once(" goto ")?.0));
        assert_eq!(
            replies.collect::<Vec<_>>(),
            [
                "ip saddr . tcp sport { 10.0.0.9 . 25, 10.0.0.9 . 80, 10.0.0.10 . 80 } ip daddr != 10.0.0.2",
                "ip saddr . tcp sport { 10.1.0.9 . 80 } ip daddr != 10.1.0.2",
                "ip saddr . udp sport { 10.0.0.9 . 53 } ip daddr != 10.0.0.2",
                "ip6 saddr . tcp sport { fd00::9 . 80 }",
            ]
        );
    }

    #[test]
    fn nat_servers_with_the_same_many_ports_share_a_rule() {
        let ports: Ports = (0..1000)
            .map(|at| 30_000 + 2 * at..=30_000 + 2 * at)
            .collect();
        let servers = (1..=100).map(|last| NatServer {
            address: [10, 0, 0, last].into(),
            protocol: Protocol::Tcp,
            ports: ports.clone(),
            checked_from: None,
        });
        let spec = FirewallSpec {
            nat_servers: servers.collect(),
            ..FirewallSpec::default()
        };
        let text = spec.ruleset(&["e0".into()]);
        assert_eq!(text.matches("31998").count(), 2);
        assert!(
            text.contains("10.0.0.100 } tcp sport { 30000,30002,"),
            "{text}"
        );
    }
}
