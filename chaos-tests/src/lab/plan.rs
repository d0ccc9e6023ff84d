//! Derives a lab's hosts, with their names, addresses and roles, from a configuration. No I/O.
//!
//! Invariant: no two hosts share an address, and no host has a VIP. All hosts share one /24, except
//! those behind a router and NAT servers, which use their gateway's subnet. In a routed lab, each
//! host has its own /24.

mod addresses;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use conf::{Config, HostAddr};

use super::error::PlanError;
use super::place::{Network, PATH_MTU_MAX, PATH_MTU_MIN, Place, Route, Segment};
use super::record::PortKind;
pub(crate) use addresses::routed_address;
use addresses::{Addresses, DEFAULT_NETWORK, ipv4};

/// The network's prefix length. One /24 is large enough for the maximum number of hosts.
pub const PREFIX_LENGTH: u8 = 24;

/// TCP port on which ATMs talk to one another.
pub const PEER_PORT: u16 = 7410;

/// Name of the key file in a host's directory.
pub(crate) const KEY_FILE: &str = "cluster.key";

/// The last octets of the addresses of the first ATM, first server, first VIP and client. Used when
/// the configuration has names instead of addresses.
const FIRST_ATM: u8 = 1;
const FIRST_SERVER: u8 = 11;
const FIRST_VIP: u8 = 100;
const CLIENT: u8 = 200;
const ROGUE: u8 = 201;

/// The last octet of the address of the first host outside the cluster.
const FIRST_FURTHER: u8 = 31;

/// The last octet of the dummy default gateway's address. This gateway forwards nothing.
const DEFAULT_GATEWAY: u8 = 252;

/// The network of [`Segment::Uplink`].
const UPLINK: Network = Network([10, 9, 0]);

/// The last octet of the server router's address on the cluster's network.
const SERVER_ROUTER: u8 = 253;
const ROUTER: u8 = 254;

/// The last octet of the first ATM's address in the NAT servers' subnet.
const FIRST_ATM_IN_SUBNET: u8 = 240;

/// Name of the host that clients run in.
pub(crate) const CLIENT_NAME: &str = "client";

/// Name of the host that is not part of the cluster.
pub const ROGUE_NAME: &str = "rogue";

/// Name of the ATMs' default gateway in a lab without routers.
pub const GATEWAY_NAME: &str = "gateway";

/// Name of the router between the clients and the cluster. In a routed lab, it connects all hosts.
pub const CLIENT_ROUTER_NAME: &str = "router";

/// Name of the router between the cluster and the servers.
pub const SERVER_ROUTER_NAME: &str = "srouter";

/// The parts of a lab that the configuration does not describe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Surroundings {
    /// Whether the lab has the host `client`.
    pub client: bool,
    /// A router between the client and the cluster.
    pub client_router: Option<Router>,
    /// A router between the cluster and any servers outside the ATMs' network.
    pub server_router: Option<Router>,
    /// The number of interfaces per ATM, up to 3. They connect to the clients, the NAT servers and
    /// the other ATMs.
    pub ifaces: usize,
    /// Whether each host has a network of its own, with one router between all of them.
    pub routed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Router {
    /// The largest packet that the router forwards, in bytes; see [`Place::path_mtu`].
    pub path_mtu: Option<u16>,
}

/// The layout of a lab for one configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The hosts: ATMs, other servers, the client and the rogue.
    pub hosts: Vec<HostPlan>,
    /// IPv4 addresses of the virtual hosts, in file order.
    pub vips: Vec<Ipv4Addr>,
    /// The `Gateway` address of the NAT block. Like the VIPs, it belongs to the active ATM.
    pub gateway: Option<Ipv4Addr>,
    /// All addresses of the virtual hosts, in file order.
    pub virtual_addresses: Vec<IpAddr>,
    /// The subset of [`Self::virtual_addresses`] that is configured in the active ATM's kernel.
    pub floating: Vec<IpAddr>,
    /// The address of each name in the configuration.
    pub names: BTreeMap<String, Ipv4Addr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPlan {
    /// The host's name in the lab, such as `atm1`, `serv1` or `client`.
    pub name: String,
    /// Address of `eth0`.
    pub address: Ipv4Addr,
    /// Whether the host is listed in the ATM pool.
    pub atm: bool,
    pub server: bool,
    /// The host's name in the configuration; `None` for the client and the rogue.
    pub written: Option<String>,
    /// The host's segment, additional addresses and routes.
    pub place: Place,
}

impl Plan {
    /// Plans a lab for `config` on a single network; see [`Self::within`].
    pub fn new(config: &Config, client: bool) -> Result<Self, PlanError> {
        Self::within(
            config,
            &Surroundings {
                client,
                ..Surroundings::default()
            },
        )
    }

    /// Plans a lab for `config`. The n-th ATM is named `atm<n>`. The n-th server is named
    /// `serv<n>`, unless it is the same host as an ATM or an earlier server.
    ///
    /// A server in the NAT `Gateway`'s network has that gateway as its only route. If there is a
    /// server router, servers outside the ATMs' network are placed behind it. If all ATMs, servers
    /// and VIPs are written as IPv6 addresses, no host gets an IPv4 address.
    pub fn within(config: &Config, surroundings: &Surroundings) -> Result<Self, PlanError> {
        let mut addresses = Addresses::of_literals(config, surroundings)?;
        let mut plan = Self {
            hosts: Vec::new(),
            vips: Vec::new(),
            gateway: addresses.gateway,
            virtual_addresses: Vec::new(),
            floating: Vec::new(),
            names: BTreeMap::new(),
        };

        for virtual_host in &config.virtual_hosts {
            let first = plan.virtual_addresses.len();
            if let (HostAddr::Address(IpAddr::V6(vip)), true) =
                (&virtual_host.host, virtual_host.addresses.is_empty())
            {
                // An IPv6 VIP does not use up an IPv4 address.
                plan.virtual_addresses.push((*vip).into());
            } else if virtual_host.addresses.is_empty() {
                let vip = addresses.resolve(&virtual_host.host, FIRST_VIP, &mut plan.names)?;
                plan.vips.push(vip);
                plan.virtual_addresses.push(vip.into());
            } else {
                plan.vips
                    .extend(virtual_host.addresses.iter().filter_map(ipv4));
                plan.virtual_addresses.extend(&virtual_host.addresses);
                if let (HostAddr::Name(name), Some(vip)) = (
                    &virtual_host.host,
                    virtual_host.addresses.iter().find_map(ipv4),
                ) {
                    plan.names.insert(name.clone(), vip);
                }
            }
            if virtual_host.is_floating {
                plan.floating.extend(&plan.virtual_addresses[first..]);
            }
        }
        for (n, atm) in config.atm_pool.atms.iter().enumerate() {
            let address = addresses.resolve(&atm.host, FIRST_ATM, &mut plan.names)?;
            plan.add(format!("atm{}", n + 1), address, Some(&atm.host), true)?;
        }
        for (n, server) in config.servers.iter().enumerate() {
            let address = addresses.resolve(&server.host, FIRST_SERVER, &mut plan.names)?;
            plan.add(format!("serv{}", n + 1), address, Some(&server.host), false)?;
        }
        if surroundings.client {
            let address = match addresses.clients {
                Some(network) => network.host(CLIENT),
                None => addresses.free_from(CLIENT)?,
            };
            plan.add(CLIENT_NAME.to_owned(), address, None, false)?;
        }
        if surroundings.routed {
            plan.route_all_hosts()?;
        } else {
            plan.add_routers(&addresses, surroundings)?;
            plan.give_places(&addresses, surroundings)?;
        }
        let atms = config.atm_pool.atms.iter().map(|atm| &atm.host);
        let mut written = atms.chain(config.servers.iter().map(|server| &server.host));
        let ipv6_only = plan.vips.is_empty()
            && written.all(|host| matches!(host, HostAddr::Address(IpAddr::V6(_))));
        for host in &mut plan.hosts {
            host.place.ipv6_only = ipv6_only;
        }
        Ok(plan)
    }

    /// Gives each host a segment of its own, and adds a router with an interface on each.
    fn route_all_hosts(&mut self) -> Result<(), PlanError> {
        let mut interfaces = Vec::new();
        for (number, host) in self.hosts.iter_mut().enumerate() {
            let via = Network::containing(host.address).host(ROUTER);
            if via == host.address || interfaces.iter().any(|(_, other)| *other == via) {
                return Err(PlanError::SharedNetwork(host.address));
            }
            host.place.segment = Segment::Routed(number);
            host.place.routes.push(Route { to: None, via });
            interfaces.push((host.place.segment, via));
        }
        let Some((&(segment, address), others)) = interfaces.split_first() else {
            return Ok(());
        };
        self.add(CLIENT_ROUTER_NAME.to_owned(), address, None, false)?;
        if let Some(router) = self.hosts.last_mut() {
            router.place.segment = segment;
            router.place.others = others.to_vec();
            router.place.router = true;
        }
        Ok(())
    }

    /// Adds the routers. On each, `eth0` faces the ATMs and `eth1` faces the other network.
    fn add_routers(
        &mut self,
        addresses: &Addresses,
        surroundings: &Surroundings,
    ) -> Result<(), PlanError> {
        let cluster = addresses.network;
        let client_side = (CLIENT_ROUTER_NAME, surroundings.client_router, ROUTER);
        let server_side = (
            SERVER_ROUTER_NAME,
            surroundings.server_router,
            SERVER_ROUTER,
        );
        let beyond = [
            (client_side, Segment::Clients, addresses.clients),
            (server_side, Segment::Servers, addresses.servers),
        ];
        for ((name, router, host), segment, network) in beyond {
            let (Some(router), Some(network)) = (router, network) else {
                continue;
            };
            if let Some(mtu) = router.path_mtu {
                check_path_mtu(mtu)?;
            }
            self.add(name.to_owned(), cluster.host(host), None, false)?;
            if let Some(added) = self.hosts.last_mut() {
                added.place.others.push((segment, network.host(ROUTER)));
                added.place.router = true;
                added.place.path_mtu = router.path_mtu;
            }
        }
        Ok(())
    }

    /// Assigns each host its segment and routes.
    fn give_places(
        &mut self,
        addresses: &Addresses,
        surroundings: &Surroundings,
    ) -> Result<(), PlanError> {
        let cluster = addresses.network;
        let out = |to, via| Route { to, via };
        let towards_clients = addresses.clients.map(|_| out(None, cluster.host(ROUTER)));
        // If the servers' router is the only router, it is the default gateway.
        let only = addresses.clients.is_none();
        let towards_servers = addresses
            .servers
            .map(|servers| out((!only).then_some(servers), cluster.host(SERVER_ROUTER)));
        for host in &mut self.hosts {
            let network = Network::containing(host.address);
            let place = &mut host.place;
            if place.router {
                let other = match place.others.first() {
                    Some((Segment::Servers, _)) => towards_clients,
                    Some(_) | None => towards_servers,
                };
                place.routes.extend(other);
            } else if addresses.clients == Some(network) {
                place.segment = Segment::Clients;
                place.routes.push(out(None, network.host(ROUTER)));
            } else if addresses.servers == Some(network) {
                place.segment = Segment::Servers;
                place.routes.push(out(None, network.host(ROUTER)));
            } else if let Some(gateway) = addresses.gateway_of(network) {
                if surroundings.ifaces > 1 {
                    place.segment = Segment::Servers;
                }
                place.routes.push(out(None, gateway));
            } else {
                place.routes.extend(towards_clients);
                place.routes.extend(towards_servers);
            }
        }
        // Each ATM gets an address in the NAT servers' subnet.
        if let Some(gateway) = addresses
            .gateway
            .filter(|g| Network::containing(*g) != cluster)
        {
            let atms = self.hosts.iter_mut().filter(|host| host.atm);
            for (n, atm) in (FIRST_ATM_IN_SUBNET..).zip(atms) {
                let foot = Network::containing(gateway).host(n);
                if foot == gateway || addresses.elsewhere.contains(&foot) {
                    return Err(PlanError::SharedAddress {
                        address: foot,
                        first: atm.name.clone(),
                        second: "the subnet of NAT servers".to_owned(),
                    });
                }
                if surroundings.ifaces > 1 {
                    atm.place.others.push((Segment::Servers, foot));
                } else {
                    atm.place.further.push(foot);
                }
            }
        }
        if surroundings.ifaces > 2 {
            let atms = self.hosts.iter_mut().filter(|host| host.atm);
            for (n, atm) in (FIRST_ATM..).zip(atms) {
                // Raft uses eth0, whose address is in AtmPool.
                atm.place.segment = Segment::Peers;
                atm.place
                    .others
                    .insert(0, (Segment::Cluster, cluster.host(n)));
            }
        }
        Ok(())
    }

    pub(crate) fn add_rogue(&mut self) -> Result<(), PlanError> {
        self.add_neighbour(ROGUE_NAME, ROGUE)
    }

    /// Adds the host `gateway` on `segment` as the ATMs' default gateway, unless a router has that
    /// role. For [`Segment::Uplink`], each ATM gets one more interface.
    pub(crate) fn add_gateway(&mut self, segment: Segment) -> Result<(), PlanError> {
        if segment == Segment::Uplink {
            for (n, atm) in (FIRST_ATM..).zip(self.hosts.iter_mut().filter(|host| host.atm)) {
                atm.place.others.push((segment, UPLINK.host(n)));
            }
        }
        let has_default = |atm: &HostPlan| atm.place.routes.iter().any(|it| it.to.is_none());
        let Some(atm) = self.hosts.first().filter(|atm| !has_default(atm)) else {
            return Ok(());
        };
        let mut others = atm.place.others.iter();
        let outside = others.find(|(other, _)| *other == segment);
        let outside = outside.map_or(atm.address, |(_, address)| *address);
        let via = Network::containing(outside).host(DEFAULT_GATEWAY);
        let ipv6_only = atm.place.ipv6_only;
        self.add(GATEWAY_NAME.to_owned(), via, None, false)?;
        if let Some(gateway) = self.hosts.last_mut() {
            gateway.place.segment = segment;
        }
        for host in &mut self.hosts {
            host.place.ipv6_only = ipv6_only;
            if host.atm {
                host.place.routes.push(Route { to: None, via });
            }
        }
        Ok(())
    }

    /// Adds a host called `name` that is not part of the cluster.
    pub(crate) fn add_further(&mut self, name: &str) -> Result<(), PlanError> {
        if self.hosts.iter().any(|host| host.name == name) {
            return Err(PlanError::SharedName(name.to_owned()));
        }
        self.add_neighbour(name, FIRST_FURTHER)
    }

    /// Adds an alias for `host`.
    pub(crate) fn add_name(&mut self, host: &str, name: &str) -> Result<(), PlanError> {
        let known = self.hosts.iter().find(|known| known.name == host);
        let address = known.ok_or_else(|| PlanError::NoHost(host.to_owned()))?;
        self.names.insert(name.to_owned(), address.address);
        Ok(())
    }

    fn add_neighbour(&mut self, name: &str, first: u8) -> Result<(), PlanError> {
        let is_routed = |host: &HostPlan| host.place.router_interface().is_some();
        if self.hosts.iter().any(is_routed) {
            return Err(PlanError::NotRouted("further hosts"));
        }
        let hosts = self.hosts.iter().map(|host| host.address);
        let taken: Vec<Ipv4Addr> = hosts.chain(self.vips.iter().copied()).collect();
        // Reuse the network and routes of the first host, which is an ATM.
        let network = taken
            .first()
            .map_or(DEFAULT_NETWORK, |a| Network::containing(*a));
        let routes = self.hosts.first().map(|host| host.place.routes.clone());
        let ipv6_only = self.hosts.iter().any(|host| host.place.ipv6_only);
        let address = (first..=254)
            .map(|host| network.host(host))
            .find(|address| !taken.contains(address))
            .ok_or(PlanError::NetworkFull)?;
        self.add(name.to_owned(), address, None, false)?;
        if let Some(added) = self.hosts.last_mut() {
            added.place.routes = routes.unwrap_or_default();
            added.place.ipv6_only = ipv6_only;
        }
        Ok(())
    }

    /// Adds a host. If an ATM or server already has this address, marks that host as a server
    /// instead.
    fn add(
        &mut self,
        name: String,
        address: Ipv4Addr,
        host: Option<&HostAddr>,
        atm: bool,
    ) -> Result<(), PlanError> {
        if self.vips.contains(&address) {
            return Err(PlanError::SharedAddress {
                address,
                first: name,
                second: "a virtual host".to_owned(),
            });
        }
        if let Some(same) = self.hosts.iter_mut().find(|h| h.address == address) {
            if !atm && (same.atm || same.server) && host.is_some() {
                same.server = true;
                return Ok(());
            }
            return Err(PlanError::SharedAddress {
                address,
                first: same.name.clone(),
                second: name,
            });
        }
        let written = host.map(ToString::to_string);
        let server = !atm && written.is_some();
        self.hosts.push(HostPlan {
            name,
            address,
            atm,
            server,
            written,
            place: Place::default(),
        });
        Ok(())
    }

    /// Returns the contents of `/etc/hosts`, which all hosts share.
    pub fn hosts_file(&self) -> String {
        let mut text = String::from("127.0.0.1 localhost\n");
        for host in &self.hosts {
            let _ = writeln!(text, "{} {}", host.place.assigned(host.address), host.name);
        }
        for (name, address) in &self.names {
            if !self.hosts.iter().any(|h| h.name == *name) {
                let owner = self.hosts.iter().find(|h| h.address == *address);
                let address = owner.map_or(IpAddr::V4(*address), |h| h.place.assigned(*address));
                let _ = writeln!(text, "{address} {name}");
            }
        }
        text
    }
}

/// Returns a host's `atmd.toml`. `directory` is the host's subdirectory of the lab.
pub fn atmd_toml(
    written: &str,
    address: Ipv4Addr,
    place: &Place,
    directory: &str,
    port: PortKind,
) -> String {
    let forwarding = place.interfaces().filter(|(_, on)| *on != Segment::Peers);
    let forwarding: Vec<String> = forwarding.map(|(name, _)| name).collect();
    // An ATM with an IPv6 address keeps the default and listens on all addresses.
    let listen = match written.parse() {
        Ok(IpAddr::V6(_)) => String::new(),
        Ok(IpAddr::V4(_)) | Err(_) => format!("peer_listen = \"{address}:{PEER_PORT}\"\n"),
    };
    format!(
        "name = {written:?}\n\
         interfaces = {forwarding:?}\n\
         cluster_config = {conf:?}\n\
         data_dir = {data:?}\n\
         port = \"{port}\"\n\
         {listen}\
         key = {key:?}\n",
        conf = format!("{directory}/clusterserver.conf"),
        data = format!("{directory}/data"),
        key = format!("{directory}/{KEY_FILE}"),
    )
}

/// Fails unless `mtu` is a valid path MTU for a lab's router.
pub(crate) fn check_path_mtu(mtu: u16) -> Result<(), PlanError> {
    if (PATH_MTU_MIN..=PATH_MTU_MAX).contains(&mtu) {
        return Ok(());
    }
    Err(PlanError::PathMtu(mtu))
}
