//! Generates the host firewall, which hides the forwarder's traffic from the host's own kernel.
//!
//! nftables rules at the netdev ingress hook drop packets to the VIPs, and replies of NAT servers
//! to clients. AF_PACKET, XDP and tc run before that hook, so the engine still gets every frame.
//! Without the rules, a host with `ip_forward=1` or with a VIP on `lo` would send resets, redirects
//! or ICMP errors to clients, or forward replies untranslated.
//!
//! The rules let ARP through, and also neighbour solicitations, which go to a multicast address
//! (RFC 4291 §2.7.1). A unicast solicitation to a VIP (RFC 4861 §7.3.3) is dropped after the engine
//! has seen it.
//!
//! The rules outlive a crash, because the kernel must not reply in the forwarder's place. An
//! orderly shutdown removes them. The node installs the text that this module generates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{Ports, Protocol};

use crate::local::probe_path::PROBE_PORTS;

/// The traffic to hide from the kernel. The lists may be unordered and contain duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirewallSpec {
    /// Packets to these addresses are dropped.
    pub vips: Vec<IpAddr>,
    /// These servers' replies to clients are dropped, because the forwarder translates them.
    pub nat_servers: Vec<NatServer>,
    /// These servers' outbound connections are dropped, because the forwarder translates them.
    pub outbound: Vec<IpAddr>,
    /// This host's addresses, which the `outbound` servers may still reach.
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
    /// Returns an nftables transaction that atomically replaces the firewall on an interface.
    pub fn ruleset(&self, interface: &str) -> String {
        let has = |ip: &str, address: &IpAddr| address.is_ipv4() == (ip == "ip");
        let mut rules = String::new();
        for ip in ["ip", "ip6"] {
            if let Some(vips) = set(
                self.vips.iter().copied().filter(|vip| has(ip, vip)),
                IpAddr::to_string,
            ) {
                rules += &format!("    {ip} daddr {vips} counter drop\n");
                if self.probes {
                    let (first, last) = (PROBE_PORTS.start(), PROBE_PORTS.end());
                    rules += &format!(
                        "    {ip} saddr {vips} meta l4proto {{ tcp, udp }} th dport {first}-{last} counter drop\n"
                    );
                }
            }
        }
        for ip in ["ip", "ip6"] {
            // Merge the ports of each server, because nft rejects overlapping ranges.
            let mut replies: BTreeMap<_, BTreeMap<IpAddr, Ports>> = BTreeMap::new();
            for server in self.nat_servers.iter().filter(|it| has(ip, &it.address)) {
                let alike = replies.entry((server.protocol, server.checked_from));
                let ports = alike.or_default().entry(server.address).or_default();
                *ports = ports.with(&server.ports);
            }
            for ((protocol, checked_from), servers) in replies {
                let word = match protocol {
                    Protocol::Tcp => "tcp",
                    Protocol::Udp => "udp",
                };
                let sources = servers.iter().flat_map(|(from, ports)| {
                    let ranges = ports.ranges();
                    ranges.map(|range| (*from, *range.start(), *range.end()))
                });
                let sources = set(sources, |(from, first, last)| match last - first {
                    0 => format!("{from} . {first}"),
                    _ => format!("{from} . {first}-{last}"),
                });
                let elsewhere =
                    checked_from.map_or(String::new(), |own| format!(" {ip} daddr != {own}"));
                if let Some(sources) = sources {
                    rules += &format!(
                        "    {ip} saddr . {word} sport {sources}{elsewhere} counter drop\n"
                    );
                }
            }
        }
        for ip in ["ip", "ip6"] {
            let address_set = |all: &[IpAddr]| {
                let all = all.iter().copied().filter(|address| has(ip, address));
                set(all.collect::<Vec<_>>().into_iter(), IpAddr::to_string)
            };
            if let Some(servers) = address_set(&self.outbound) {
                let elsewhere = address_set(&self.own)
                    .map_or(String::new(), |own| format!(" {ip} daddr != {own}"));
                rules += &format!(
                    "    {ip} saddr {servers}{elsewhere} meta l4proto {{ tcp, udp }} counter drop\n"
                );
                let icmp = if ip == "ip" { "icmp" } else { "icmpv6" };
                rules += &format!(
                    "    {ip} saddr {servers}{elsewhere} {icmp} type echo-request counter drop\n"
                );
            }
        }
        let table = firewall_table(interface);
        format!(
            "table {table} {{}}\ndelete table {table}\ntable {table} {{\n  chain in {{\n    \
             type filter hook ingress device \"{interface}\" priority -500; policy accept;\n{rules}  }}\n}}\n"
        )
    }
}

/// Returns the family and name of an interface's firewall table. Bytes that are invalid in an nft
/// identifier are written in hexadecimal.
pub fn firewall_table(interface: &str) -> String {
    let mut name = String::from("netdev atm_guard_");
    for byte in interface.bytes() {
        if byte.is_ascii_alphanumeric() || byte == b'_' {
            name.push(char::from(byte));
        } else {
            name += &format!("_{byte:02x}");
        }
    }
    name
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

    /// Returns the chain's rules without their counters and verdicts.
    fn rules(spec: &FirewallSpec) -> Vec<String> {
        spec.ruleset("e0")
            .lines()
            .filter_map(|line| line.trim().strip_suffix(" counter drop"))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn the_ruleset_replaces_itself() {
        let text = spec(&["10.0.0.2", "10.0.0.1", "10.0.0.2"]).ruleset("e-0");
        assert!(
            text.starts_with(
                "table netdev atm_guard_e_2d0 {}\ndelete table netdev atm_guard_e_2d0\n"
            ),
            "{text}"
        );
        assert!(text.contains("device \"e-0\""), "{text}");
        assert!(
            text.contains("ip daddr { 10.0.0.1, 10.0.0.2 } counter drop"),
            "{text}"
        );
        assert_eq!(rules(&FirewallSpec::default()), [""; 0]);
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
            ..spec(&["10.0.0.1"])
        };
        assert_eq!(
            rules(&probing)[1],
            "ip saddr { 10.0.0.1 } meta l4proto { tcp, udp } th dport 61000-65534"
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
        assert_eq!(
            rules(&spec),
            [
                "ip daddr { 10.0.0.1 }",
                "ip saddr . tcp sport { 10.0.0.9 . 25, 10.0.0.9 . 80, 10.0.0.10 . 80 } ip daddr != 10.0.0.2",
                "ip saddr . tcp sport { 10.1.0.9 . 80 } ip daddr != 10.1.0.2",
                "ip saddr . udp sport { 10.0.0.9 . 53 } ip daddr != 10.0.0.2",
                "ip6 saddr . tcp sport { fd00::9 . 80 }",
            ]
        );
    }
}
