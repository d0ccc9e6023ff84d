//! Defines the scenarios, and runs checks on a selection of them.

use chaos_tests::lab::{Lab, LabError};

use crate::common::lacks_decapsulation;
use crate::fixture::{Spec, TestCluster};
use crate::forwarding::scenarios::configuration;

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

use Family::{V4, V6};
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
    pub(crate) fn spec(&self) -> Spec {
        Spec::file(configuration(self)).lab(|lab| match self.path {
            Flat => lab,
            ClientRouter => lab.client_behind_router(None),
            ServerRouter => lab.servers_behind_router(None),
            TwoNetworks => lab.networks(2),
        })
    }

    /// Starts the cluster and its servers' programs, if this machine can run them.
    pub(crate) fn start(&self) -> Option<TestCluster> {
        self.start_as(self.spec(), |_| Ok(()))
    }

    /// Starts a variant of [`Self::spec`], after `prepare` has modified the hosts.
    pub(crate) fn start_as(
        &self,
        spec: Spec,
        prepare: impl FnOnce(&Lab) -> Result<(), LabError>,
    ) -> Option<TestCluster> {
        (spec.can_run() && !(self.has(Tunnel) && lacks_decapsulation())).then_some(())?;
        let mut cluster = spec.http().start_after(|lab| {
            prepare(lab)?;
            super::programs::start_ftp(self, lab);
            Ok(())
        });
        cluster.keep(super::programs::start_udp(self, cluster.lab()));
        Some(cluster)
    }

    /// Returns whether any server uses `method`.
    pub(crate) fn has(&self, method: Method) -> bool {
        self.servers.contains(&method)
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

/// Runs `check` on every scenario that `wanted` selects. There must be at least one.
pub(crate) fn run(wanted: impl Fn(&Scenario) -> bool, check: fn(&TestCluster, &Scenario)) {
    assert!(SCENARIOS.iter().any(&wanted), "no scenario was picked");
    for scenario in SCENARIOS.iter().filter(|scenario| wanted(scenario)) {
        println!("{scenario:?}");
        if let Some(cluster) = scenario.start() {
            check(&cluster, scenario);
        }
    }
}

#[cfg(test)]
mod tests {
    use chaos_tests::lab::{Plan, Router, Surroundings, read_configuration};

    use super::*;
    use crate::forwarding::scenarios::configuration;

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
            assert_eq!(servers, scenario.servers.len(), "{scenario:?}\n{text}");
            let both = usize::from(scenario.vips == Vips::Both);
            assert_eq!(
                plan.virtual_addresses.len(),
                1 + both,
                "{scenario:?}\n{text}"
            );
            let behind = plan.hosts.iter().any(|host| host.name == "srouter");
            assert_eq!(
                behind,
                scenario.path == ServerRouter,
                "{scenario:?}\n{text}"
            );
        }
    }
}
