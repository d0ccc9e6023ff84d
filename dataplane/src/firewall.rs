//! The guard: keeps the host's own kernel from what the forwarder answers for.
//!
//! nftables rules at netdev ingress drop packets to the VIPs, and what servers behind NAT answer to
//! clients. AF_PACKET, XDP and tc see every frame before them, so the engine loses nothing. Without
//! them a host with ip_forward=1, or with a VIP on lo, would send resets, redirects or
//! host-unreachable to clients, or carry an answer on with the server's own address.
//!
//! ARP is neither IPv4 nor IPv6 and passes. So does a neighbour solicitation for a VIP: it goes to
//! the solicited-node multicast address (RFC 4291 §2.7.1). The unicast probe of a client that
//! doubts its entry (RFC 4861 §7.3.3) goes to the VIP itself and is dropped for the kernel, which
//! has no such address; the engine has seen it.
//!
//! The rules stay when this process dies: a kernel without a forwarder beside it must be just as
//! silent. An orderly end removes them.
//!
//! Pure: who puts the table in place is not this crate's business.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{Ports, Protocol};

use crate::local::probe_path::PROBE_PORTS;

/// What the kernel is kept from. Order and repetitions do not matter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirewallSpec {
    /// Packets to these addresses.
    pub vips: Vec<IpAddr>,
    /// What these send to clients: the forwarder carries it on.
    pub nat_servers: Vec<NatServer>,
    /// What these open to the outside: the forwarder carries that on, too.
    pub outbound: Vec<IpAddr>,
    /// Addresses of this host, with whom they may talk.
    pub own: Vec<IpAddr>,
    /// Answers of the VIPs to checks: they are for a [`ProbePath`](crate::ProbePath), and the
    /// kernel would reset their connections.
    pub probes: bool,
}

/// A service of a server behind NAT.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NatServer {
    /// Where it is.
    pub address: IpAddr,
    /// By which protocol.
    pub protocol: Protocol,
    /// From which ports it answers. (A fragment after the first has no port and passes: a client
    /// that gets it from an address it never spoke to throws it away.)
    pub ports: Ports,
    /// The address from which this host checks it: answers to that one stay the kernel's.
    pub checked_from: Option<IpAddr>,
}

impl FirewallSpec {
    /// The nftables transaction that puts the guard on an interface in place of an earlier one: at
    /// no time is something unguarded that is in both.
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
            // nft refuses ranges that overlap.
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

/// Family and name of the guard's table on an interface. Bytes that an nft identifier cannot have
/// are written in hexadecimal.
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

/// An anonymous set, sorted and without repetitions; `None` without elements, for an empty one is a
/// syntax error to nft.
fn set<T: Ord>(elements: impl Iterator<Item = T>, word: impl Fn(&T) -> String) -> Option<String> {
    let elements: BTreeSet<T> = elements.collect();
    let words: Vec<String> = elements.iter().map(word).collect();
    (!words.is_empty()).then(|| format!("{{ {} }}", words.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guarded(vips: &[&str]) -> FirewallSpec {
        FirewallSpec {
            vips: vips.iter().map(|vip| vip.parse().unwrap()).collect(),
            ..FirewallSpec::default()
        }
    }

    /// The rules of the chain, without counters and verdicts.
    fn rules(guarded: &FirewallSpec) -> Vec<String> {
        guarded
            .ruleset("e0")
            .lines()
            .filter_map(|line| line.trim().strip_suffix(" counter drop"))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn the_ruleset_replaces_itself() {
        let text = guarded(&["10.0.0.2", "10.0.0.1", "10.0.0.2"]).ruleset("e-0");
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
            rules(&guarded(&["2001:db8::1", "10.0.0.1", "2001:db8::"])),
            [
                "ip daddr { 10.0.0.1 }",
                "ip6 daddr { 2001:db8::, 2001:db8::1 }"
            ]
        );
        assert_eq!(rules(&guarded(&["::1:2"])), ["ip6 daddr { ::1:2 }"]);
        let probing = FirewallSpec {
            probes: true,
            ..guarded(&["10.0.0.1"])
        };
        assert_eq!(
            rules(&probing)[1],
            "ip saddr { 10.0.0.1 } meta l4proto { tcp, udp } th dport 61000-65534"
        );
    }

    #[test]
    fn outbound_packets_are_dropped_unless_they_are_for_this_host() {
        let addresses = |all: &[&str]| all.iter().map(|one| one.parse().unwrap()).collect();
        let guarded = FirewallSpec {
            outbound: addresses(&["172.16.0.11", "fd00::11"]),
            own: addresses(&["10.0.0.1", "172.16.0.240"]),
            ..FirewallSpec::default()
        };
        assert_eq!(
            rules(&guarded),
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
        let mut guarded = guarded(&["10.0.0.1"]);
        let server = |address: &str, protocol, port: u16, from: Option<&str>| NatServer {
            address: address.parse().unwrap(),
            protocol,
            ports: port.into(),
            checked_from: from.map(|own| own.parse().unwrap()),
        };
        let (near, far) = (Some("10.0.0.2"), Some("10.1.0.2"));
        guarded.nat_servers = vec![
            server("10.0.0.9", Protocol::Tcp, 80, near),
            server("10.0.0.10", Protocol::Tcp, 80, near),
            server("10.0.0.9", Protocol::Tcp, 25, near),
            server("10.0.0.9", Protocol::Tcp, 80, near),
            server("10.1.0.9", Protocol::Tcp, 80, far),
            server("10.0.0.9", Protocol::Udp, 53, near),
            server("fd00::9", Protocol::Tcp, 80, None),
        ];
        assert_eq!(
            rules(&guarded),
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
