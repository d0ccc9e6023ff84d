//! The forwarding table, indexed for the lookups that each packet needs.

use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::ops::Deref;
use std::time::Duration;

use conf::{ForwardingMethod, Ports, Protocol};
use dataplane_wire::icmp;
use model::connections::sticky::StickyKey;
use model::ha::ownership::AddressRole;
use model::ids::{ServerId, VirtualServiceId};
use model::server::ServicePorts;
use model::{Instant, PerList, Prefix, SharedList};

use crate::activity::Activity;
use crate::flow::{Flow, OVER_MAX};
use crate::hashing::{ConfigMap, ConfigSet};
use crate::neighbour::ifaces::Ifaces;
use crate::outliers::Outliers;
use crate::scheduler::{LookupTables, Picker, SlowStart};
use crate::table::hashing::{ReplySources, ServiceHashing};
use crate::table::lists::ServerLists;
use crate::table::networks::NetworkSet;
use crate::{
    AwaitingFirewall, DropReason, ForwardingTable, Hop, IfaceId, NextHop, RealServer, Roles,
    VirtualService,
};

/// Port ranges up to this length are stored as single ports, which are found faster.
const FEW_PORTS: usize = 4;

/// The installed [`ForwardingTable`] with its indexes and the state of its schedulers.
#[derive(Debug, Default)]
pub(crate) struct ServiceTable {
    pub(crate) applied_index: u64,
    /// Sorted.
    pub(crate) vips: Vec<IpAddr>,
    pub(crate) arp_interval: Duration,
    pub(crate) next_hop: NextHop,
    pub(crate) blocked: NetworkSet,
    /// The VIPs, the servers and the ATMs, sorted.
    pub(crate) own_hosts: Vec<Prefix>,
    pub(crate) reply_sources: ReplySources,
    pub(crate) roles: Roles,
    /// See [`ForwardingTable::stamp`].
    pub(crate) stamp: Option<model::notes::Stamp>,
    /// Set if this ATM serves any ECMP address.
    pub(crate) has_ecmp: bool,
    /// Set if some service has `allow=`.
    pub(crate) restricts_clients: bool,
    vip_ifaces: ConfigMap<AddressKey, IfaceId>,
    /// The VIPs that are announced by BGP alone, sorted.
    routed: Vec<IpAddr>,
    /// The VIPs whose firewall rules are not installed yet, sorted.
    awaiting_firewall: Vec<IpAddr>,
    gateways: Vec<IpAddr>,
    floating: ConfigSet<AddressKey>,
    /// The floating addresses that also have services.
    mixed: ConfigSet<AddressKey>,
    /// The VIPs with `reject=silent`. Usually empty.
    silent_vips: Vec<IpAddr>,
    services_at: IdIndex,
    /// The source addresses of server packets that pass through the ATM.
    behind_nat: ConfigSet<AddressKey>,
    /// The ports on which the NAT servers listen, by address and protocol.
    nat_ports: ConfigMap<ServiceKey, Ports>,
    has_snat_servers: bool,
    /// The addresses of all ATMs.
    atms: ConfigSet<AddressKey>,
    /// The SNAT servers and their outbound services, by server address and protocol.
    outbound: ConfigMap<ServiceKey, (ServerId, VirtualServiceId)>,
    /// The addresses of tunnel servers.
    tunnel_ends: ConfigSet<AddressKey>,
    services: Vec<CompiledService>,
    by_port: ConfigMap<ServiceKey, usize>,
    /// The longer port ranges, each as (first port, last port, service index). They are sorted and
    /// disjoint.
    by_range: Vec<(ServiceKey, ServiceKey, usize)>,
    /// The ports that services had in earlier configuration versions, by VIP and protocol.
    former: ConfigMap<ServiceKey, Vec<(Ports, VirtualServiceId)>>,
    servers: Vec<CompiledServer>,
    servers_at: IdIndex,
}

/// A [`VirtualService`] with its scheduler.
#[derive(Debug)]
pub(crate) struct CompiledService {
    /// Its lists of servers are sorted by ID.
    config: VirtualService,
    /// `share` in configuration order.
    pub(super) listed: SharedList<(ServerId, u16)>,
    /// Until this time, a connection that reuses the ports of a closed one is scheduled anew. A
    /// proxy that keeps reusing its ports would otherwise never reach an added server.
    pub(crate) reschedules_until: Instant,
    /// The number of servers in `share` with a weight above 0.
    pub(super) weighted_count: usize,
    /// The servers whose firewall rules are not installed yet, sorted. Usually empty.
    pub(super) awaiting_firewall: Vec<ServerId>,
    pub(super) picker: Picker,
    pub(crate) hashing: ServiceHashing,
    pub(super) slow_start: SlowStart,
    pub(crate) outliers: Outliers,
    pub(crate) activity: Activity,
}

/// A [`RealServer`] with the index of its next hop in the neighbour table.
#[derive(Debug)]
pub(crate) struct CompiledServer {
    config: RealServer,
    /// The interface of the server's next hop.
    pub(crate) iface: IfaceId,
    /// The next hop's index in the neighbour table of `iface`, or `None` if there is no next hop.
    pub(crate) neighbour: Option<usize>,
    /// Set if the server opens outbound connections through the ATM.
    pub(crate) uses_snat: bool,
}

impl Deref for CompiledService {
    type Target = VirtualService;

    fn deref(&self) -> &VirtualService {
        &self.config
    }
}

impl Deref for CompiledServer {
    type Target = RealServer;

    fn deref(&self) -> &RealServer {
        &self.config
    }
}

impl ServiceTable {
    /// Indexes a table, and installs its next hops in `ifaces`. Schedulers continue from their
    /// state in `previous`.
    pub(crate) fn compile(
        table: ForwardingTable,
        previous: &Self,
        ifaces: &mut Ifaces,
        now: Instant,
    ) -> Self {
        for (iface, nic) in ifaces.iter_mut() {
            let next_hops = table.servers.iter().filter_map(|server| server.next_hop);
            let next_hops = next_hops.chain(table.next_hop.routers().iter().copied());
            let here = next_hops.filter(|next_hop| next_hop.iface == iface);
            nic.neighbours.install(here.map(|hop| hop.address), now);
            let spares = table.next_hop.spares().iter();
            let here = spares.filter(|(router, _)| router.iface == iface);
            nic.neighbours
                .set_spares(here.map(|(router, spare)| (router.address, *spare)));
        }
        let services = compile_services(&table, previous, now);
        let mut by_port = ConfigMap::default();
        let mut by_range = Vec::new();
        let mut former: ConfigMap<ServiceKey, Vec<_>> = ConfigMap::default();
        for (at, service) in table.services.iter().enumerate() {
            let end = |port| ServiceKey::new(service.vip, service.protocol, port);
            // The replicated state never assigns the same port to two services.
            for range in service.ports.ranges() {
                if range.len() <= FEW_PORTS {
                    by_port.extend(range.map(|port| (end(port), at)));
                } else {
                    by_range.push((end(*range.start()), end(*range.end()), at));
                }
            }
            if !service.former_ports.is_empty() {
                let ports = service.former_ports.clone();
                former.entry(end(0)).or_default().push((ports, service.id));
            }
        }
        by_range.sort_unstable();
        let services_at = IdIndex::new(table.services.iter().map(|service| service.id.0));
        let servers_at = IdIndex::new(table.servers.iter().map(|server| server.id.0));
        let by = |method| {
            let servers = table.servers.iter();
            let servers = servers.filter(move |server| server.method == method);
            servers.map(|server| server.address.into()).collect()
        };
        let (mut behind_nat, tunnel_ends): (ConfigSet<AddressKey>, _) =
            (by(ForwardingMethod::Nat), by(ForwardingMethod::Tunnel));
        let outbound = outbound_services(&table, &servers_at);
        let nat_ports = nat_ports(&table, &servers_at);
        let servers = compile_servers(&table, ifaces);
        let with_snat = || servers.iter().filter(|server| server.uses_snat);
        behind_nat.extend(with_snat().map(|server| AddressKey::from(server.address)));
        if with_snat().any(|server| server.method != ForwardingMethod::Nat) {
            // That server's gateway is the ATM, so its replies from a VIP pass through here.
            behind_nat.extend(table.services.iter().map(|it| AddressKey::from(it.vip)));
        }
        let vips = table
            .vips
            .iter()
            .map(|vip| (AddressKey::from(*vip), IfaceId::FIRST));
        let elsewhere = table.vip_ifaces.iter().copied();
        let elsewhere = elsewhere.map(|(vip, iface)| (AddressKey::from(vip), iface));
        let floating: ConfigSet<AddressKey> =
            table.floating.iter().map(|it| (*it).into()).collect();
        let with_services = table.services.iter().map(|it| AddressKey::from(it.vip));
        let hosts = table.services.iter().map(|it| it.vip);
        let hosts = hosts.chain(servers.iter().map(|it| it.address));
        let hosts = hosts.chain(table.vips.iter().chain(&table.atms).copied());
        Self {
            own_hosts: sorted(hosts.map(|it| Prefix::new(it, u8::MAX))),
            reply_sources: ReplySources::new(&table),
            has_ecmp: services.iter().any(|service| service.hashing.is_ecmp()),
            restricts_clients: services
                .iter()
                .any(|it| !it.allow.is_empty() || !it.former_allow.is_empty()),
            mixed: with_services.filter(|vip| floating.contains(vip)).collect(),
            floating,
            applied_index: table.applied_index,
            arp_interval: table.send_arp_delay,
            vip_ifaces: vips.chain(elsewhere).collect(),
            awaiting_firewall: table.awaiting_firewall.vips.into_iter().collect(),
            routed: sorted(table.routed.into_iter()),
            gateways: table.gateways,
            stamp: table.stamp,
            roles: table.roles,
            silent_vips: table.silent_vips,
            vips: sorted(table.vips.into_iter()),
            services,
            by_port,
            by_range,
            former,
            services_at,
            servers_at,
            behind_nat,
            nat_ports,
            has_snat_servers: !table.snat_servers.is_empty(),
            atms: table.atms.into_iter().map(AddressKey::from).collect(),
            outbound,
            tunnel_ends,
            next_hop: table.next_hop,
            blocked: NetworkSet::new(table.blocked),
            servers,
        }
    }

    /// Moves the clients' stored servers here from `previous`. They are too many to be copied.
    pub(crate) fn take_client_servers(&mut self, previous: &mut Self) {
        for service in &mut self.services {
            if service.hashing.agreed().has_client_servers()
                && let Ok(old) = previous.service_mut_of(service.id)
            {
                service.hashing.clients = std::mem::take(&mut old.hashing.clients);
            }
        }
    }

    /// Applies a committed change to a client's stored server.
    pub(crate) fn set_client_server(&mut self, key: StickyKey, hashed_server: Option<ServerId>) {
        if let Ok(service) = self.service_mut_of(key.service) {
            service.hashing.clients.set(key.client, hashed_server);
        }
    }

    /// See [`ForwardingTable::role`].
    pub(crate) fn role(&self, address: IpAddr) -> AddressRole {
        self.roles.get(address)
    }

    /// Returns whether a service's connections get notes, and not their records first.
    pub(crate) fn takes_notes(&self, service: VirtualServiceId) -> bool {
        self.stamp.is_some() && self.service_of(service).is_ok_and(|it| !it.is_shared)
    }

    /// Returns whether this ATM has a role for `address`.
    pub(crate) fn serves(&self, address: IpAddr) -> bool {
        self.role(address) != AddressRole::None
    }

    /// Returns whether this ATM may claim `vip` on the network while its lease is valid.
    pub(crate) fn may_claim(&self, vip: IpAddr) -> bool {
        self.serves(vip) && !self.awaits_firewall(vip)
    }

    /// Replaces the VIPs and servers that await firewall rules. Returns the VIPs to announce.
    pub(crate) fn set_awaiting_firewall(&mut self, mut new: AwaitingFirewall) -> Vec<IpAddr> {
        for service in &mut self.services {
            service.awaiting_firewall = new.servers.remove(&service.id).unwrap_or_default();
        }
        let mut vips = std::mem::replace(&mut self.awaiting_firewall, Vec::from_iter(new.vips));
        vips.retain(|vip| !self.awaits_firewall(*vip) && self.iface_of(*vip).is_some());
        vips
    }

    fn awaits_firewall(&self, vip: IpAddr) -> bool {
        self.awaiting_firewall.binary_search(&vip).is_ok()
    }

    pub(crate) fn is_vip(&self, address: IpAddr) -> bool {
        self.vip_ifaces.contains_key(&address.into())
    }

    /// Returns whether this address is assigned in the active ATM's kernel.
    pub(crate) fn is_floating(&self, address: IpAddr) -> bool {
        !self.floating.is_empty() && self.floating.contains(&address.into())
    }

    /// Returns whether this is a floating address that also has services.
    pub(crate) fn is_mixed(&self, address: IpAddr) -> bool {
        self.mixed.contains(&address.into())
    }

    /// Returns whether hosts may use this VIP as their router. An advertisement without the router
    /// flag would make them drop their default route (RFC 4861 §7.2.5).
    pub(crate) fn may_be_router(&self, vip: IpAddr) -> bool {
        self.is_gateway(vip) || self.is_floating(vip)
    }

    /// Returns whether `address` is a VIP that is announced on `iface`.
    pub(crate) fn is_vip_on(&self, iface: IfaceId, address: IpAddr) -> bool {
        self.iface_of(address) == Some(iface)
    }

    /// Returns whether `source` is invalid as a client address (RFC 1812 §5.3.7, RFC 4291 §2.5,
    /// §2.7). VIPs are invalid too.
    pub(crate) fn is_martian(&self, source: IpAddr) -> bool {
        let never = match source {
            IpAddr::V4(v4) => v4.octets()[0] == 0 || v4.is_loopback() || v4.octets()[0] >= 224,
            IpAddr::V6(v6) => {
                v6.is_unspecified()
                    || v6.is_loopback()
                    || v6.is_multicast()
                    || v6.to_ipv4_mapped().is_some()
            }
        };
        never || self.is_vip(source)
    }

    /// Returns whether a client with this address would be reached on `iface` without a router.
    pub(crate) fn is_on_link(&self, address: IpAddr, iface: IfaceId) -> bool {
        let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let hop = self.next_hop.lookup(address);
        let is_direct = hop.is_some_and(|hop| hop.iface == iface && hop.address == address);
        (is_link_local || is_direct) && !self.is_martian(address)
    }

    /// Returns whether a server opened this connection to the outside.
    pub(crate) fn is_outbound(&self, flow: Flow) -> bool {
        let service = self.service_of(flow.service());
        service.is_ok_and(|service| service.outbound)
    }

    /// Returns a connection's protocol. For a service that is not in this table yet, it assumes
    /// TCP, which has the longer timeouts.
    pub(crate) fn protocol_of(&self, flow: Flow) -> Protocol {
        let service = self.service_of(flow.service());
        service.map_or(Protocol::Tcp, |service| service.protocol)
    }

    /// Returns whether a packet may come from a NAT server, or be an ICMP error from a router on
    /// the way to one.
    pub(crate) fn may_be_reverse(&self, source: Option<IpAddr>, packet: &[u8]) -> bool {
        self.has_nat()
            && source
                .is_some_and(|source| self.is_behind_nat(source) || icmp::may_be(source, packet))
    }

    /// Returns the VIPs that `old` does not announce on the same interface.
    pub(crate) fn newly_announced(&self, old: &Self) -> Vec<IpAddr> {
        let iface = |table: &Self, vip| table.iface_of(vip).filter(|_| !table.awaits_firewall(vip));
        let is_new =
            |vip: &IpAddr| iface(self, *vip).is_some_and(|it| iface(old, *vip) != Some(it));
        self.vips.iter().copied().filter(is_new).collect()
    }

    /// Returns the interface on which a VIP is announced, or `None` if the address is not a VIP or
    /// is announced by BGP.
    pub(crate) fn iface_of(&self, vip: IpAddr) -> Option<IfaceId> {
        let iface = self.usual_ingress(vip);
        iface.filter(|_| !self.is_routed(vip))
    }

    /// Returns whether an address is announced by BGP.
    pub(crate) fn is_routed(&self, address: IpAddr) -> bool {
        self.routed.binary_search(&address).is_ok()
    }

    /// Returns the interface on which a VIP's packets are expected. A VIP that is announced by BGP
    /// uses its `dev`, or the first interface by default.
    pub(crate) fn usual_ingress(&self, vip: IpAddr) -> Option<IfaceId> {
        self.vip_ifaces.get(&vip.into()).copied()
    }

    /// Returns whether this VIP drops packets for unknown ports without a reply.
    pub(crate) fn is_silent(&self, vip: IpAddr) -> bool {
        self.silent_vips.contains(&vip)
    }

    /// Returns whether servers use this address as their gateway. There is at most one gateway per
    /// address family.
    pub(crate) fn is_gateway(&self, vip: IpAddr) -> bool {
        self.gateways.contains(&vip)
    }

    /// Returns the servers' gateway in the same address family as `address`.
    pub(crate) fn gateway_of(&self, address: IpAddr) -> Option<IpAddr> {
        let mut gateways = self.gateways.iter().copied();
        gateways.find(|gateway| gateway.is_ipv4() == address.is_ipv4())
    }

    /// Returns the service at this address and port.
    pub(crate) fn find_service(
        &self,
        vip: IpAddr,
        protocol: Protocol,
        port: u16,
    ) -> Result<&CompiledService, DropReason> {
        let end = ServiceKey::new(vip, protocol, port);
        let found = self.by_port.get(&end).copied();
        self.service(found.or_else(|| self.in_range(end)))
    }

    /// Returns the index of the service that has this port in one of its ranges.
    fn in_range(&self, end: ServiceKey) -> Option<usize> {
        let after = self.by_range.partition_point(|(first, ..)| *first <= end);
        let (_, last, at) = self.by_range.get(after.checked_sub(1)?)?;
        (end <= *last).then_some(*at)
    }

    /// Returns whether any service has lost ports or is no longer configured.
    pub(crate) fn has_former_ports(&self) -> bool {
        !self.former.is_empty()
    }

    /// Returns the services that used this port in an earlier configuration version.
    pub(crate) fn former_services(
        &self,
        vip: IpAddr,
        protocol: Protocol,
        port: u16,
    ) -> impl Iterator<Item = VirtualServiceId> {
        let services = self.former.get(&ServiceKey::new(vip, protocol, 0));
        let services = services.into_iter().flatten();
        services
            .filter(move |(ports, _)| ports.contains(port))
            .map(|(_, id)| *id)
    }

    pub(crate) fn services(&self) -> &[CompiledService] {
        &self.services
    }

    pub(crate) fn services_mut(&mut self) -> &mut [CompiledService] {
        &mut self.services
    }

    /// Discards the results of the passive checks, which only the active ATM can keep up to date.
    pub(crate) fn forget_outliers(&mut self) {
        for service in &mut self.services {
            service.outliers.clear();
        }
    }

    fn service(&self, at: Option<usize>) -> Result<&CompiledService, DropReason> {
        let service = at.and_then(|at| self.services.get(at));
        service.ok_or(DropReason::NoService)
    }

    pub(crate) fn service_mut_of(
        &mut self,
        id: VirtualServiceId,
    ) -> Result<&mut CompiledService, DropReason> {
        let at = self.services_at.position(id.0);
        let service = at.and_then(|at| self.services.get_mut(at));
        service.ok_or(DropReason::NoService)
    }

    pub(crate) fn service_of(&self, id: VirtualServiceId) -> Result<&CompiledService, DropReason> {
        self.service(self.services_at.position(id.0))
    }

    /// Returns whether server packets from this address may pass through the ATM.
    pub(crate) fn is_behind_nat(&self, address: IpAddr) -> bool {
        !self.behind_nat.is_empty() && self.behind_nat.contains(&address.into())
    }

    /// Returns the addresses for which [`is_behind_nat`](Self::is_behind_nat) holds.
    pub(crate) fn behind_nat(&self) -> impl Iterator<Item = IpAddr> {
        let servers = self.servers.iter().map(|server| server.address);
        let all = servers.chain(self.services.iter().map(|service| service.vip));
        all.filter(|address| self.is_behind_nat(*address))
    }

    /// Returns whether this table may refuse a connection that `old` has forwarded, because of its
    /// client or its port.
    pub(crate) fn refuses_others_than(&self, old: &Self) -> bool {
        let differs = |new: &CompiledService| {
            old.service_of(new.id).is_ok_and(|old| {
                let is_remapped = || new.hashing.agreed() != old.hashing.agreed();
                new.ports != old.ports || (new.hashing.is_ecmp() && is_remapped())
            })
        };
        self.vips != old.vips || self.blocked != old.blocked || self.services.iter().any(differs)
    }

    /// Returns whether a NAT server offers a service on this port.
    pub(crate) fn serves_port(&self, server: IpAddr, protocol: Protocol, port: u16) -> bool {
        let ports = self.nat_ports.get(&ServiceKey::new(server, protocol, 0));
        ports.is_some_and(|ports| ports.contains(port))
    }

    pub(crate) fn is_atm(&self, address: IpAddr) -> bool {
        self.atms.contains(&address.into())
    }

    /// Returns the SNAT server with this address, and its outbound service.
    pub(crate) fn outbound_of(
        &self,
        server: IpAddr,
        protocol: Protocol,
    ) -> Option<(ServerId, VirtualServiceId)> {
        if self.outbound.is_empty() {
            return None;
        }
        let end = ServiceKey::new(server, protocol, 0);
        self.outbound.get(&end).copied()
    }

    pub(crate) const fn has_snat_servers(&self) -> bool {
        self.has_snat_servers
    }

    /// Returns whether any server uses NAT or SNAT.
    pub(crate) fn has_nat(&self) -> bool {
        !self.behind_nat.is_empty()
    }

    /// Returns whether every connection has the same reverse key in this table and in `other`. If
    /// not, the whole connection table must be scanned. Most updates change only health and
    /// weights.
    pub(crate) fn has_reverse_keys_of(&self, other: &Self) -> bool {
        if !self.has_nat() && !other.has_nat() {
            return true;
        }
        let server = |it: &CompiledServer| {
            (
                it.id,
                it.address,
                it.method,
                it.source,
                it.port,
                it.uses_snat,
            )
        };
        let service = |it: &CompiledService| (it.id, it.protocol, it.server_port);
        let [ours, theirs] = [self, other].map(|it| it.servers.iter().map(server));
        let has_same_servers = ours.eq(theirs);
        let [ours, theirs] = [self, other].map(|it| it.services.iter().map(service));
        has_same_servers && ours.eq(theirs)
    }

    pub(crate) fn has_tunnels(&self) -> bool {
        !self.tunnel_ends.is_empty()
    }

    pub(crate) fn is_tunnel_end(&self, address: IpAddr) -> bool {
        self.tunnel_ends.contains(&address.into())
    }

    /// Returns the next hop of each server that has one.
    pub(crate) fn next_hops(&self) -> impl Iterator<Item = Hop> {
        self.servers.iter().filter_map(|server| server.next_hop)
    }

    /// Returns the addresses of the servers on other hosts.
    pub(crate) fn remote_servers(&self) -> impl Iterator<Item = IpAddr> {
        let remote = self.servers.iter().filter(|server| !server.here);
        remote.map(|server| server.address)
    }

    pub(crate) fn server(&self, id: ServerId) -> Result<&CompiledServer, DropReason> {
        let at = self.servers_at.position(id.0);
        let server = at.and_then(|at| self.servers.get(at));
        server.ok_or(DropReason::UnknownServer)
    }
}

/// Returns the ports on which the NAT servers listen, by address and protocol.
fn nat_ports(table: &ForwardingTable, servers_at: &IdIndex) -> ConfigMap<ServiceKey, Ports> {
    let mut by_list = PerList::<_, ServicePorts>::default();
    for service in table.services.iter().filter(|service| !service.outbound) {
        let ports = by_list.get(&service.offering, ServicePorts::default);
        match service.server_port {
            Some(port) => ports.add(service.protocol, &port.into()),
            None => ports.add(service.protocol, &service.ports),
        }
    }
    let mut found = ConfigMap::<_, Ports>::default();
    for (offering, ports) in by_list.into_entries() {
        let places = offering.iter().filter_map(|id| servers_at.position(id.0));
        let servers = places.map(|at| &table.servers[at]);
        for server in servers.filter(|server| server.method == ForwardingMethod::Nat) {
            for (protocol, ports) in [(Protocol::Tcp, &ports.tcp), (Protocol::Udp, &ports.udp)] {
                let known = found
                    .entry(ServiceKey::new(server.address, protocol, 0))
                    .or_default();
                match server.port.filter(|_| !ports.is_empty()) {
                    Some(port) => known.add(&port.into()),
                    None => known.add(ports),
                }
            }
        }
    }
    found
}

/// Maps an ID to its index in a list, using an array of up to 65,536 elements. Each packet needs
/// several lookups, and an array is faster than a hash table.
#[derive(Debug, Default, PartialEq, Eq)]
struct IdIndex(Vec<u32>);

impl IdIndex {
    /// Marks an unused id.
    const NONE: u32 = u32::MAX;

    /// Builds the mapping from a list's IDs, which must be distinct.
    fn new(ids: impl Iterator<Item = u16>) -> Self {
        let mut places = Vec::new();
        for (at, id) in (0..).zip(ids) {
            let id = usize::from(id);
            if places.len() <= id {
                places.resize(id + 1, Self::NONE);
            }
            places[id] = at;
        }
        Self(places)
    }

    fn position(&self, id: u16) -> Option<usize> {
        let at = *self.0.get(usize::from(id))?;
        (at != Self::NONE).then_some(at as usize)
    }
}

/// An IP address in a form that is fast to hash. IPv4 and IPv6 addresses never compare equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AddressKey {
    high: u64,
    low: u64,
    is_v4: bool,
}

impl From<IpAddr> for AddressKey {
    fn from(address: IpAddr) -> Self {
        let (is_v4, bits) = match address {
            IpAddr::V4(v4) => (true, v4.to_bits().into()),
            IpAddr::V6(v6) => (false, v6.to_bits()),
        };
        #[expect(clippy::cast_possible_truncation, reason = "it takes the low half")]
        let (high, low) = ((bits >> 64) as u64, bits as u64);
        Self { high, low, is_v4 }
    }
}

impl Hash for AddressKey {
    /// Hashes only the address bits. The address family is left to the equality check.
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.high);
        state.write_u64(self.low);
    }
}

/// An address, with the protocol and the port packed into one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ServiceKey(AddressKey, u32);

impl ServiceKey {
    fn new(address: IpAddr, protocol: Protocol, port: u16) -> Self {
        Self(
            address.into(),
            (protocol as u32) << u16::BITS | u32::from(port),
        )
    }
}

impl CompiledService {
    pub(super) fn has_share_of(&self, other: &Self) -> bool {
        self.share == other.share
    }

    /// Returns whether this server is down and its connections must be reset.
    pub(crate) fn resets(&self, server: ServerId) -> bool {
        self.reset.binary_search(&server).is_ok()
    }

    /// Returns whether this service resets a server that it did not reset as `old`.
    pub(crate) fn resets_more_than(&self, old: Option<&Self>) -> bool {
        let is_new = |server: &ServerId| old.is_none_or(|old| !old.resets(*server));
        self.reset.iter().any(is_new)
    }

    /// Returns whether the server is in rotation, even with weight 0. Sticky clients and UDP flows
    /// stay on such a server.
    pub(crate) fn is_healthy(&self, server: ServerId) -> bool {
        self.weight(server).is_some() && !self.outliers.is_ejected(server)
    }

    /// Returns whether the server takes connections from new clients.
    pub(crate) fn takes(&self, server: ServerId) -> bool {
        self.has_weight(server)
            && !self.outliers.is_ejected(server)
            && self.awaiting_firewall.binary_search(&server).is_err()
    }

    /// Returns whether the server's weight in the table is above 0.
    pub(super) fn has_weight(&self, server: ServerId) -> bool {
        self.weight(server).is_some_and(|weight| weight > 0)
    }

    /// Returns the servers whose weight in the table is above 0.
    pub(super) fn weighted(&self) -> impl Iterator<Item = ServerId> {
        let weighted = self.share.iter().filter(|(_, weight)| *weight > 0);
        weighted.map(|(server, _)| *server)
    }

    /// Returns whether the server is healthy, even if it takes no new connections.
    pub(crate) fn serves(&self, server: ServerId) -> bool {
        self.serving.binary_search(&server).is_ok()
    }

    /// Returns whether the configuration has the server in this service.
    pub(crate) fn offers(&self, server: ServerId) -> bool {
        self.offering.binary_search(&server).is_ok()
    }

    fn weight(&self, server: ServerId) -> Option<u16> {
        let at = self.share.binary_search_by_key(&server, |(id, _)| *id);
        at.ok().map(|at| self.share[at].1)
    }
}

fn sorted<T: Ord>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut all: Vec<_> = all.collect();
    all.sort_unstable();
    all
}

/// Carries over the schedulers' state and the lookup tables of `previous`.
pub(super) fn compile_services(
    table: &ForwardingTable,
    previous: &ServiceTable,
    now: Instant,
) -> Vec<CompiledService> {
    let mut tables =
        LookupTables::from_pickers(previous.services.iter().map(|service| &service.picker));
    for service in &previous.services {
        service.hashing.keep_tables(&mut tables);
    }
    for attached in &table.hash_tables {
        tables.keep(&attached.0);
    }
    let servers = table.servers.iter();
    tables.set_addresses(servers.map(|it| (it.id, (it.address, it.port))));
    let mut lists = ServerLists::new(previous);
    // Lookup tables depend on server addresses, and a snapshot may reassign a server's ID.
    let keeps_addresses = table.servers.iter().all(|new| {
        let old = previous.server(new.id).ok();
        old.is_none_or(|old| (old.address, old.port) == (new.address, new.port))
    });
    let compile = |service: &VirtualService| {
        let listed = lists.shares.intern(&service.share);
        let (share, weighted_count) = lists.sort_share(&listed);
        let old = previous.service_of(service.id).ok();
        let is_same =
            |old: &&CompiledService| old.scheduler == service.scheduler && old.listed == listed;
        let before = old.map(|old| &old.picker);
        let picker = match old.filter(is_same).filter(|_| keeps_addresses) {
            Some(old) => old.picker.clone(),
            None => Picker::new(service.scheduler, &listed, before, &mut tables),
        };
        let awaiting_firewall = table.awaiting_firewall.servers.get(&service.id);
        // By then each entry was reused or has expired, also one from before a failover.
        let reschedules_until = old.map_or(Instant::BOOT, |old| match old.listed == listed {
            true => old.reschedules_until,
            false => now + OVER_MAX + table.connection_timeout,
        });
        let is_silent_snat = service.outbound && table.silent_vips.contains(&service.vip);
        let hashing = old.map(|old| &old.hashing);
        let compiled = CompiledService {
            config: VirtualService {
                share,
                offering: lists.sort(&service.offering),
                serving: lists.sort(&service.serving),
                reset: lists.sort(&service.reset),
                silent: service.silent || is_silent_snat,
                ..service.clone()
            },
            reschedules_until,
            listed,
            weighted_count,
            awaiting_firewall: awaiting_firewall.cloned().unwrap_or_default(),
            picker,
            hashing: ServiceHashing::new(service, table, hashing, &mut tables, now),
            slow_start: SlowStart::default(),
            outliers: Outliers::default(),
            activity: old.map(|old| old.activity.clone()).unwrap_or_default(),
        };
        compiled.resume(service, old, table.unix_ms, now)
    };
    table.services.iter().map(compile).collect()
}

fn compile_servers(table: &ForwardingTable, ifaces: &Ifaces) -> Vec<CompiledServer> {
    let position = |hop: Hop| ifaces.get(hop.iface).neighbours.position(hop.address);
    let with_snat: ConfigSet<ServerId> = table.snat_servers.iter().copied().collect();
    Vec::from_iter(table.servers.iter().map(|server| CompiledServer {
        config: server.clone(),
        iface: server.next_hop.map_or(IfaceId::FIRST, |hop| hop.iface),
        neighbour: server.next_hop.and_then(position),
        uses_snat: with_snat.contains(&server.id),
    }))
}

/// Indexes the `Outbound` services by their servers' addresses.
fn outbound_services(
    table: &ForwardingTable,
    servers_at: &IdIndex,
) -> ConfigMap<ServiceKey, (ServerId, VirtualServiceId)> {
    let mut outbound = ConfigMap::default();
    for service in table.services.iter().filter(|service| service.outbound) {
        for id in &service.offering {
            let server = servers_at
                .position(id.0)
                .and_then(|at| table.servers.get(at));
            let here = server.filter(|it| it.address.is_ipv4() == service.vip.is_ipv4());
            if let Some(RealServer { address, .. }) = here {
                let end = ServiceKey::new(*address, service.protocol, 0);
                outbound.insert(end, (*id, service.id));
            }
        }
    }
    outbound
}
