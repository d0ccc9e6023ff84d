//! A lab's default configuration: the mail cluster of `docs/examples`, for any number of ATMs and
//! servers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use conf::{
    AddAtm, AddServer, Agent, Config, ForwardingMethod, HostAddr, Nat, Offer, Protocol, Server,
    Service, print,
};

use super::configuration::read_configuration;
use super::error::PlanError;

/// Maximum number of ATMs. More voters slow every commit and add little fault tolerance.
pub const ATMS_MAX: usize = 7;

/// Maximum number of servers. Their addresses, .11 to .74, avoid the VIP (.100) and the client
/// (.200).
pub const SERVERS_MAX: usize = 64;

/// Maximum number of networks in a lab: one each for clients, servers and ATMs.
pub const NETWORKS_MAX: usize = 3;

/// Port of the service `lines`, which every server offers; see [`crate::lines`].
pub const LINES_PORT: u16 = 7000;

/// The example configuration, which supplies every setting except the number of hosts.
const EXAMPLE: &str = include_str!("../../../docs/examples/three-atms.conf");

/// Returns a `clusterserver.conf` with `atms` ATMs (10.1.0.1 …), `servers` servers (10.1.0.11 …)
/// and the VIP 10.1.0.100.
///
/// The servers take their service lists from the example's servers in rotation, and all offer
/// `lines`. The last server also offers any remaining services. Health checks only open a
/// connection, because lab hosts have no check programs.
///
/// With two networks, the servers are behind NAT in 172.16.0.0/24. With three, the ATMs' addresses
/// are 10.3.0.1 and so on.
pub fn default_configuration(
    atms: usize,
    servers: usize,
    networks: usize,
) -> Result<String, PlanError> {
    if networks > NETWORKS_MAX {
        return Err(PlanError::Networks(networks));
    }
    if atms == 0 || atms > ATMS_MAX {
        return Err(PlanError::Atms(atms));
    }
    if servers == 0 || servers > SERVERS_MAX {
        return Err(PlanError::Servers(servers));
    }
    let mut config = read_configuration("three-atms.conf", EXAMPLE)?;
    set_services(&mut config);
    set_servers(&mut config, servers);
    if networks > 1 {
        for (n, server) in (11..).zip(&mut config.servers) {
            server.host = HostAddr::Address([172, 16, 0, n].into());
            server.method = ForwardingMethod::Nat;
        }
        config.nat = Some(Nat {
            subnet: None,
            subnet6: None,
            gateway: Some([172, 16, 0, 1].into()),
            gateway6: None,
            outbound: Vec::new(),
        });
    }
    config.atm_pool.atms = (1..)
        .take(atms)
        .map(|n| AddAtm {
            given_name: None,
            host: match networks {
                3.. => HostAddr::Address([10, 3, 0, n].into()),
                _ => address(n),
            },
            witness: false,
        })
        .collect();
    Ok(print(&config))
}

fn set_services(config: &mut Config) {
    config.user_checks.clear();
    for service in &mut config.services {
        service.agent = Agent::Connect;
    }
    config.services.push(Service {
        agent: Agent::Connect,
        ..Service::new("lines", Protocol::Tcp, LINES_PORT.into())
    });
}

fn set_servers(config: &mut Config, servers: usize) {
    let name = |n: u8| format!("serv{n}");
    let numbers = || (1_u8..).take(servers);
    config.servers = numbers()
        .map(|n| Server {
            name: name(n),
            host: address(10 + n),
            method: ForwardingMethod::Tunnel,
            source: None,
            port: None,
            noping: false,
        })
        .collect();
    for pool in &mut config.server_pools {
        let example: Vec<Vec<Offer>> = pool.servers.iter().map(|s| s.offers.clone()).collect();
        pool.servers = numbers()
            .zip(example.iter().cycle())
            .map(|(n, offers)| AddServer {
                server: name(n),
                offers: offers.clone(),
                is_backup: false,
            })
            .collect();
        let offered: BTreeSet<_> = pool
            .servers
            .iter()
            .flat_map(|s| &s.offers)
            .map(|o| o.service.clone())
            .collect();
        let mut missing: Vec<_> = example
            .into_iter()
            .flatten()
            .filter(|o| !offered.contains(&o.service))
            .collect();
        missing.dedup_by(|a, b| a.service == b.service);
        if let Some(last) = pool.servers.last_mut() {
            last.offers.extend(missing);
        }
        for server in &mut pool.servers {
            server.offers.push(Offer {
                service: "lines".to_owned(),
                weight: 1,
                max_connections: None,
            });
        }
    }
}

fn address(host: u8) -> HostAddr {
    HostAddr::Address(Ipv4Addr::new(10, 1, 0, host).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::Plan;

    #[test]
    fn every_number_of_hosts_gives_a_valid_file_that_offers_every_service() {
        for servers in 1..=SERVERS_MAX {
            let atms = 1 + servers % ATMS_MAX;
            let text = default_configuration(atms, servers, 1).unwrap();
            let config = read_configuration("generated", &text).unwrap();
            assert_eq!(
                (config.atm_pool.atms.len(), config.servers.len()),
                (atms, servers)
            );
            let offers: BTreeSet<_> = config.server_pools[0]
                .servers
                .iter()
                .flat_map(|s| &s.offers)
                .map(|o| o.service.as_str())
                .collect();
            assert_eq!(
                offers,
                BTreeSet::from(["smtp", "pop-3", "imap4", "lines"]),
                "{servers} servers"
            );
            let plan = Plan::new(&config, true).unwrap();
            assert_eq!(plan.hosts.len(), atms + servers + 1);
            assert_eq!(plan.vips, [Ipv4Addr::new(10, 1, 0, 100)]);
        }
    }

    #[test]
    fn three_atms_and_three_servers_are_the_example() {
        let example = read_configuration("example", EXAMPLE).unwrap();
        let text = default_configuration(3, 3, 1).unwrap();
        let config = read_configuration("generated", &text).unwrap();
        assert_eq!(config.atm_pool, example.atm_pool);
        assert_eq!(config.servers, example.servers);
        assert_eq!(config.virtual_hosts, example.virtual_hosts);
        for (ours, theirs) in config.server_pools[0]
            .servers
            .iter()
            .zip(&example.server_pools[0].servers)
        {
            assert_eq!(ours.offers[..theirs.offers.len()], theirs.offers);
            assert_eq!(ours.offers.len(), theirs.offers.len() + 1, "and lines");
        }
    }

    #[test]
    fn numbers_out_of_bounds_are_refused() {
        assert_eq!(default_configuration(0, 1, 1), Err(PlanError::Atms(0)));
        assert_eq!(default_configuration(8, 1, 1), Err(PlanError::Atms(8)));
        assert_eq!(default_configuration(1, 0, 1), Err(PlanError::Servers(0)));
        assert_eq!(default_configuration(1, 65, 1), Err(PlanError::Servers(65)));
        assert_eq!(default_configuration(1, 1, 4), Err(PlanError::Networks(4)));
    }
}
