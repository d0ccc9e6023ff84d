//! Every forwarding method and network layout, with real clients and servers.

mod atm_is_server;
mod daemons;
mod failover;
mod floating;
mod foreign_traffic;
mod hairpin;
mod host_firewall;
mod host_resources;
mod interface_kinds;
mod ipv6_only;
mod ipvs;
mod methods;
mod nat_ports;
mod path_mtu;
mod pnet;
pub(crate) mod replies;
mod routed_nat_servers;
mod routers;
pub(crate) mod scenarios;
mod server_limits;
mod stale_neighbours;
mod two_networks;
mod witness_on_server;
