//! Derives the servers and virtual services of a configuration version.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use conf::Ports;

use crate::config::entries::{Current, ServerEntry, ServiceEntry};
use crate::config::offers::{pool_offers, service_positions};

pub(crate) fn wanted_servers(current: &Current) -> Vec<ServerEntry> {
    current
        .config
        .servers
        .iter()
        .filter_map(|server| server_entry(current, server))
        .collect()
}

fn server_entry(current: &Current, server: &conf::Server) -> Option<ServerEntry> {
    Some(ServerEntry {
        name: server.name.clone(),
        address: current.address(&server.host)?,
        method: server.method,
        source: server.source,
        port: server.port,
        configured: true,
    })
}

/// The VIP ports that outbound connections may use: the full ephemeral range (RFC 6056 §3.2).
const OUTBOUND_PORTS: RangeInclusive<u16> = 1024..=u16::MAX;

/// Creates one TCP and one UDP service for each `Outbound` address, covering the ports that no
/// other service uses. The remote hosts are treated as the clients of these services.
fn outbound_services(current: &Current, services: &[ServiceEntry]) -> Vec<ServiceEntry> {
    let lines = current.config.nat.iter().flat_map(|nat| &nat.outbound);
    let from: BTreeSet<IpAddr> = lines.map(|line| line.from).collect();
    let each = from.into_iter().flat_map(|vip| {
        let protocols = [conf::Protocol::Tcp, conf::Protocol::Udp].into_iter();
        protocols.map(move |protocol| (vip, protocol))
    });
    each.map(|(vip, protocol)| {
        let here = services.iter();
        let here = here.filter(|known| (known.vip, known.protocol) == (vip, protocol));
        let all = Ports::from_iter([OUTBOUND_PORTS]);
        ServiceEntry {
            vip,
            protocol,
            ports: here.fold(all, |free, known| free.without(&known.ports)),
            former_ports: Ports::default(),
            former_allow: Vec::new(),
            server_port: None,
            name: "outbound".to_owned(),
            virtual_host: String::new(),
            configured: true,
        }
    })
    .collect()
}

pub(crate) fn wanted_services(current: &Current) -> Vec<ServiceEntry> {
    let mut wanted = Vec::new();
    let (pools, positions) = (
        pool_offers(&current.config),
        service_positions(&current.config),
    );
    for host in &current.config.virtual_hosts {
        let vips: Vec<IpAddr> = if host.addresses.is_empty() {
            current.address(&host.host).into_iter().collect()
        } else {
            host.addresses.clone()
        };
        let name = host.host.to_string();
        let offered = host
            .server_pools
            .iter()
            .filter_map(|pool| pools.get(pool.as_str()));
        let offered = offered
            .flat_map(BTreeMap::keys)
            .filter_map(|name| positions.get(name));
        let offered: BTreeSet<usize> = offered.copied().collect();
        let named = offered
            .into_iter()
            .map(|at| (&current.config.services[at], None));
        let pooled = host.services.iter().map(|it| (&it.service, it.server_port));
        for (service, server_port) in named.chain(pooled) {
            wanted.extend(vips.iter().map(|vip| ServiceEntry {
                vip: *vip,
                protocol: service.protocol,
                ports: service.ports.clone(),
                former_ports: Ports::default(),
                former_allow: Vec::new(),
                server_port,
                name: service.name.clone(),
                virtual_host: name.clone(),
                configured: true,
            }));
        }
    }
    let outbound = outbound_services(current, &wanted);
    wanted.extend(outbound);
    wanted
}
