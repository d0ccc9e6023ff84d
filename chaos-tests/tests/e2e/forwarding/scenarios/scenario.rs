//! Defines the scenarios, and runs checks on a selection of them.

use std::fmt;

use chaos_tests::lab::skipped;

use super::checks::Check;
use super::rig::Rig;

/// A forwarding method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// IP-in-IP encapsulation.
    Tunnel,
    /// Direct server return: only the MAC address changes.
    Direct,
    /// Destination NAT. Replies return through the ATM, because it is the server's gateway.
    Nat,
    /// Destination and source NAT. The server needs no route to the clients.
    NatSource,
}

/// An IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
    /// IPv6 is also used between the ATMs. If the VIPs are IPv6 too, no host has an IPv4 address.
    V6Only,
}

/// The IP versions of a scenario's VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Vips {
    V4,
    V6,
    /// One VIP of each IP version, for the same virtual host.
    Both,
}

/// The topology between clients, cluster and servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    Flat,
    /// A router between the client and the cluster.
    ClientRouter,
    /// A router between the cluster and the servers.
    ServerRouter,
    /// The ATMs have two interfaces and are the servers' only path to the client.
    TwoNetworks,
}

/// One combination of forwarding methods, IP versions and topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scenario {
    /// The forwarding method of each server.
    pub servers: &'static [Method],
    pub vips: Vips,
    pub family: Family,
    pub path: Path,
}

use Family::{V4, V6, V6Only};
use Method::{Direct, Nat, NatSource, Tunnel};
use Path::{ClientRouter, Flat, ServerRouter, TwoNetworks};

/// All scenarios. Single-method pools have two servers, so that scheduling is visible.
pub(crate) const SCENARIOS: &[Scenario] = &[
    row(&[Tunnel, Tunnel], Vips::V4, V4, Flat),
    row(&[Tunnel, Tunnel], Vips::V6, V6, Flat),
    row(&[Tunnel, Tunnel], Vips::V4, V6, Flat),
    row(&[Tunnel, Tunnel], Vips::V6, V4, Flat),
    row(&[Tunnel, Tunnel], Vips::Both, V4, Flat),
    row(&[Direct, Direct], Vips::V4, V4, Flat),
    row(&[Direct, Direct], Vips::V6, V6, Flat),
    row(&[Nat, Nat], Vips::V4, V4, Flat),
    row(&[Nat, Nat], Vips::V6, V6, Flat),
    row(&[NatSource, NatSource], Vips::V4, V4, Flat),
    row(&[NatSource, NatSource], Vips::V6, V6, Flat),
    row(&[Tunnel, Direct], Vips::V4, V4, Flat),
    row(&[Tunnel, Direct, Nat, NatSource], Vips::V4, V4, Flat),
    row(&[Tunnel, Direct, Nat, NatSource], Vips::V6, V6, Flat),
    row(&[Tunnel, Tunnel], Vips::V4, V4, ClientRouter),
    row(&[Tunnel, Tunnel], Vips::V6, V6, ClientRouter),
    row(&[Direct, Direct], Vips::V4, V4, ClientRouter),
    row(&[Direct, Direct], Vips::V6, V6, ClientRouter),
    row(&[Nat, Nat], Vips::V4, V4, ClientRouter),
    row(&[Nat, Nat], Vips::V6, V6, ClientRouter),
    row(&[NatSource, NatSource], Vips::V4, V4, ClientRouter),
    row(&[NatSource, NatSource], Vips::V6, V6, ClientRouter),
    row(&[Tunnel, Tunnel], Vips::V4, V4, ServerRouter),
    row(&[Tunnel, Tunnel], Vips::V6, V6, ServerRouter),
    row(&[NatSource, NatSource], Vips::V4, V4, ServerRouter),
    row(&[NatSource, NatSource], Vips::V6, V6, ServerRouter),
    row(&[Tunnel, Direct, Nat, NatSource], Vips::V4, V4, TwoNetworks),
    row(&[Tunnel, Direct, Nat, NatSource], Vips::V6, V6, TwoNetworks),
];

const fn row(servers: &'static [Method], vips: Vips, family: Family, path: Path) -> Scenario {
    Scenario {
        servers,
        vips,
        family,
        path,
    }
}

impl Scenario {
    /// Returns whether the scenario uses IPv6.
    pub(crate) fn has_ipv6(&self) -> bool {
        self.family != V4 || self.vips != Vips::V4
    }

    /// Returns whether any server uses `method`.
    pub(crate) fn has(&self, method: Method) -> bool {
        self.servers.contains(&method)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut methods: Vec<&str> = self.servers.iter().map(|method| method.words()).collect();
        methods.dedup();
        let vips = match self.vips {
            Vips::V4 => "IPv4",
            Vips::V6 => "IPv6",
            Vips::Both => "IPv4 and IPv6",
        };
        write!(f, "{}, {vips}", methods.join(" and "))?;
        match (self.vips, self.family) {
            (Vips::V4, V4) | (Vips::V6, V6) => {}
            (Vips::V6 | Vips::Both, V4) => write!(f, " to IPv4 servers")?,
            (Vips::V6, V6Only) => write!(f, " only")?,
            (Vips::V4 | Vips::Both, V6 | V6Only) => write!(f, " to IPv6 servers")?,
        }
        match self.path {
            Flat => Ok(()),
            ClientRouter => write!(f, ", client behind a router"),
            ServerRouter => write!(f, ", servers behind a router"),
            TwoNetworks => write!(f, ", servers on a network of their own"),
        }
    }
}

impl Method {
    /// Returns the method's keywords for a `Server` line, without an address.
    pub(super) fn words(self) -> &'static str {
        match self {
            Tunnel => "tunnel",
            Direct => "direct",
            Nat => "nat",
            NatSource => "nat source=",
        }
    }
}

/// Runs `checks` on every scenario that `wanted` selects, and prints each result.
///
/// # Panics
///
/// Panics at the end if any check failed, or if no scenario was selected.
pub(crate) fn run(wanted: impl Fn(&Scenario) -> bool, checks: &[(&str, Check)]) {
    let mut failures = Vec::new();
    let mut picked = 0;
    for scenario in SCENARIOS.iter().filter(|scenario| wanted(scenario)) {
        picked += 1;
        if let Some(lack) = Rig::lacks(scenario) {
            skipped(format_args!("{scenario}: {lack}"));
            continue;
        }
        match Rig::start(scenario) {
            Ok(rig) => {
                for (name, check) in checks {
                    match check(&rig) {
                        Ok(Some(reason)) => {
                            skipped(format_args!("{scenario}: {name}: {reason}"));
                        }
                        Ok(None) => println!("{scenario}: {name}: holds"),
                        Err(error) => {
                            rig.keep_logs();
                            failures.push(format!("{scenario}: {name}: {error}"));
                        }
                    }
                }
            }
            Err(error) => failures.push(format!("{scenario}: {error}")),
        }
    }
    assert!(picked > 0, "no scenario was picked");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[cfg(test)]
mod tests {
    use chaos_tests::lab::{Plan, Router, Surroundings, read_configuration};

    use super::*;
    use crate::forwarding::scenarios::configuration;

    #[test]
    fn no_scenario_is_there_twice_and_each_has_a_name_of_its_own() {
        let mut names: Vec<String> = SCENARIOS.iter().map(ToString::to_string).collect();
        names.sort();
        let all = names.len();
        names.dedup();
        assert_eq!(names.len(), all);
        assert!(
            names.contains(&"tunnel, IPv4 to IPv6 servers".to_owned()),
            "{names:#?}"
        );
    }

    #[test]
    fn every_method_is_tried_with_both_ip_versions_alone() {
        for method in [Tunnel, Direct, Nat, NatSource] {
            for (vips, family) in [(Vips::V4, V4), (Vips::V6, V6)] {
                let alone = |row: &&Scenario| {
                    row.servers == [method, method] && row.vips == vips && row.family == family
                };
                for path in [Flat, ClientRouter] {
                    assert!(
                        SCENARIOS.iter().filter(alone).any(|row| row.path == path),
                        "{method:?} {vips:?} {path:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn every_scenario_is_laid_out_as_it_says() {
        for scenario in SCENARIOS {
            let between = scenario.path == TwoNetworks;
            let around = Surroundings {
                client: true,
                ifaces: 1 + usize::from(between),
                client_router: (!between).then(Router::default),
                server_router: (!between).then(Router::default),
                routed: false,
            };
            let text = configuration(scenario);
            let config = read_configuration("generated", &text).unwrap();
            let plan = Plan::within(&config, &around).unwrap();
            let servers = plan.hosts.iter().filter(|host| host.server).count();
            assert_eq!(servers, scenario.servers.len(), "{scenario}\n{text}");
            let both = usize::from(scenario.vips == Vips::Both);
            assert_eq!(plan.virtual_addresses.len(), 1 + both, "{scenario}\n{text}");
            let behind = plan.hosts.iter().any(|host| host.name == "srouter");
            assert_eq!(behind, scenario.path == ServerRouter, "{scenario}\n{text}");
        }
    }
}
