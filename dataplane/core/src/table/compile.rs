//! Compiles the replicated state into the forwarding table of one ATM.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use conf::{ForwardingMethod, Ports, Protocol};
use model::Prefix;
use model::ha::ownership::AddressRole;
use model::hashing::Hashing;
use model::health::{CheckTarget, HOST};
use model::ids::{Epoch, ServerId};
use model::level::Level;
use model::notes::Stamp;
use model::state::{ServiceEntry, State};

use crate::{ForwardingTable, IfaceId, NetworkSet, NextHop, RealServer, Roles, VirtualService};

/// All that a table depends on besides the replicated state.
#[derive(Clone, Debug, Default)]
pub struct HostView {
    /// The epoch of this process's node lease.
    pub lease: Option<Epoch>,
    pub next_hop: NextHop,
    /// The host's own addresses.
    pub addresses: Vec<IpAddr>,
    /// The names of the forwarder's interfaces.
    pub interfaces: Vec<String>,
    /// The targets whose checks fail, while the log is stalled and cannot be forked (ADR-0051).
    pub failing: Option<BTreeSet<CheckTarget>>,
    /// The `vip_ifaces` and `routed` of the previous table.
    pub announced: Vec<(IpAddr, IfaceId)>,
    pub routed: Vec<IpAddr>,
    /// See the fields of [`ForwardingTable`].
    pub longest_silence: Option<Duration>,
    pub unix_ms: u64,
}

impl HostView {
    /// Returns the ID of the interface with this name.
    pub fn iface(&self, name: &str) -> Option<IfaceId> {
        IfaceId::all().nth(self.interfaces.iter().position(|it| it == name)?)
    }
}

impl ForwardingTable {
    /// Makes the new connections of this ATM's own addresses avoid the `failing` targets, if
    /// another server is left. The stalled log cannot say so.
    fn bypass_log(&mut self, state: &State, failing: &BTreeSet<CheckTarget>) {
        self.roles.bypasses_log = true;
        for service in &mut self.services {
            let is_own = matches!(self.roles.get(service.vip), AddressRole::Owner { .. });
            let settings = state.catalog().settings(service.id);
            if !is_own || settings.is_none_or(|it| it.waits_for_log) {
                continue;
            }
            let name = state.catalog().offered_as(service.id);
            let of_service = failing.iter().filter(|it| {
                [HOST, name].contains(&it.service.as_str())
                    && it.vip.is_none_or(|vip| vip == service.vip)
            });
            let down = BTreeSet::from_iter(of_service.map(|it| it.server));
            let (mut share, mut serving) = (service.share.to_vec(), service.serving.to_vec());
            share.retain(|it| !down.contains(&it.0));
            serving.retain(|it| !down.contains(it));
            if share.len() < service.share.len() && share.iter().any(|(_, weight)| *weight > 0) {
                (service.share, service.serving) = (share.into(), serving.into());
            }
        }
    }

    /// Builds this ATM's table from the replicated state at Raft index `index`.
    pub fn compile(state: &State, index: u64, host: &HostView) -> Self {
        let (next_hop, lease) = (host.next_hop.clone(), host.lease);
        let Some(current) = state.current() else {
            return Self::default();
        };
        let pool = &current.config.atm_pool;
        let mut silent_vips = BTreeSet::new();
        let mut services = Vec::with_capacity(state.services().len());
        let no_hashing = Hashing::default();
        let hosts = current.config.virtual_hosts.iter();
        let silent_hosts: BTreeSet<String> = hosts
            .filter(|host| host.silent)
            .map(|host| host.host.to_string())
            .collect();
        // A fork shares nothing, and its records are worth less than notes.
        let shared_hosts = BTreeSet::from_iter(state.shared_hosts().filter(|_| !state.is_fork));
        let shared = state
            .services()
            .values()
            .filter(|it| shared_hosts.contains(&it.virtual_host));
        let shared_vips = BTreeSet::from_iter(shared.map(|it| it.vip));
        // A service has the same list on each of its VIPs.
        let mut indexed = BTreeMap::new();
        let mut index_networks = |networks: &[Prefix]| {
            let known = indexed.entry((networks.as_ptr().addr(), networks.len()));
            let new = || NetworkSet::new(networks.to_vec());
            known.or_insert_with(new).clone()
        };
        for (id, entry, rotation) in state.availability().rotations() {
            let silent_host = silent_hosts.contains(&entry.virtual_host);
            if silent_host {
                silent_vips.insert(entry.vip);
            }
            let settings = state.catalog().settings(id);
            // Ignore `settings` for a removed service, because they may belong to another service
            // with the same name.
            let (ports, allow) = match settings {
                _ if !entry.configured => (Ports::default(), index_networks(&[])),
                Some(service) => (entry.ports.clone(), index_networks(&service.allow)),
                None => (entry.ports.clone(), index_networks(&[])),
            };
            let slow_start = settings.and_then(|service| service.slow_start);
            let ramping = rotation.share.iter().take_while(|_| slow_start.is_some());
            let returned_ms = ramping
                .filter_map(|(it, _)| Some((*it, state.availability().returned_ms(*it, id)?)))
                .collect();
            services.push(VirtualService {
                id,
                vip: entry.vip,
                protocol: entry.protocol,
                ports,
                former_ports: entry.removed_ports(),
                server_port: entry.server_port,
                outbound: entry.is_outbound(),
                per_packet: settings.is_some_and(|service| service.per_packet),
                scheduler: settings
                    .map(|service| service.scheduler)
                    .unwrap_or_default(),
                replication: settings
                    .map(|service| service.replication)
                    .unwrap_or_default(),
                needs_quorum: settings.is_some_and(|service| service.waits_for_log),
                is_shared: shared_vips.contains(&entry.vip),
                has_retired: state.has_retired(id),
                silent: silent_host || settings.is_some_and(|service| service.silent),
                max_per_client: settings.and_then(|service| service.max_per_client),
                limits: (state.catalog().server_group(id))
                    .map_or_else(Default::default, |it| it.limits.clone()),
                allow,
                former_allow: index_networks(&entry.former_allow),
                slow_start,
                returned_ms,
                idle_timeout: settings.and_then(|service| service.idle_timeout),
                passive_checks: entry.protocol == Protocol::Tcp
                    && settings.is_some_and(|service| service.passive_checks),
                logs_one_in: settings.and_then(|service| service.logs_one_in),
                share: rotation.share,
                offering: rotation.offering,
                serving: rotation.serving,
                reset: rotation.reset,
                hashing: state.hashing(id).unwrap_or(&no_hashing).clone(),
            });
        }
        let servers = state.servers().iter().map(|(id, entry)| {
            let here = host.addresses.contains(&entry.address);
            RealServer {
                id: *id,
                address: entry.address,
                // Never resolve one of this host's own addresses, because that ARP request would be
                // an ARP announcement (RFC 5227 §1.1).
                next_hop: next_hop.lookup(entry.address).filter(|_| !here),
                here,
                method: state.reached_by(entry.method, entry.address),
                source: entry.source,
                port: entry.port,
            }
        });
        let servers: Vec<RealServer> = servers.collect();
        let mut vips: BTreeSet<IpAddr> = services.iter().map(|service| service.vip).collect();
        vips.extend(servers.iter().filter_map(|server| server.source));
        let outbound = services.iter().filter(|service| service.outbound);
        let retired = state.usage().hashed_servers_in_use();
        let retired = retired.filter(|(id, _)| {
            state
                .services()
                .get(id)
                .is_some_and(ServiceEntry::is_outbound)
        });
        let live = state.connections().counts().keys();
        let has_outbound = outbound.clone().next().is_some();
        let live = live.take_while(|_| has_outbound).filter(|(service, _)| {
            let service = state.services().get(service);
            service.is_some_and(ServiceEntry::is_outbound)
        });
        let snat_servers: BTreeSet<ServerId> = outbound
            .flat_map(|service| service.offering.iter().copied())
            .chain(live.map(|(_, server)| *server))
            .chain(retired.flat_map(|(_, set)| set.iter().map(|it| it.server)))
            .collect();
        let needs_gateway = |server: &RealServer| {
            let by_nat = server.method == ForwardingMethod::Nat && server.source.is_none();
            by_nat || snat_servers.contains(&server.id)
        };
        // Announce each gateway on its servers' interface. The gateway's address may be link-local,
        // which does not identify an interface.
        let gateways: BTreeMap<IpAddr, Option<IfaceId>> = match &current.config.nat {
            Some(nat) => servers
                .iter()
                .filter(|server| needs_gateway(server))
                .filter_map(|server| {
                    let iface = server.next_hop.map(|hop| hop.iface);
                    Some((nat.gateway_of(server.address)?, iface))
                })
                .collect(),
            None => BTreeMap::new(),
        };
        vips.extend(gateways.keys());
        let floats = model::floating::addresses(state);
        let floating: Vec<IpAddr> = floats.iter().map(|it| it.address).collect();
        vips.extend(&floating);
        let mut routed = model::bgp::Addresses::from_state(state);
        // Servers on a source address's network resolve it by ARP instead of using a route.
        let is_on_link = |it: IpAddr| next_hop.lookup(it).is_some_and(|hop| hop.address == it);
        routed.sources.retain(|source| !is_on_link(*source));
        let mut routed: Vec<IpAddr> = routed.all().collect();
        // A removed BGP VIP stays while it has connections, and ARP must not begin to announce it.
        let configured = LazyLock::new(|| model::bgp::configured_vips(state));
        let is_removed = |vip: &&IpAddr| {
            !configured.contains_key(*vip) && services.iter().any(|it| it.vip == **vip)
        };
        routed.extend(host.routed.iter().filter(is_removed));
        // ARP announces no address that a provider moves, nor one on a link such as `lo`.
        let is_unused = |name: &String| host.iface(name).is_none();
        let unannounced = floats
            .iter()
            .filter(|it| it.claim.is_some() || it.device.as_ref().is_some_and(is_unused));
        routed.extend(unannounced.map(|it| it.address));
        // The later of these win. A VIP keeps its interface if its network disappears briefly.
        let mut ifaces = BTreeMap::from_iter(host.announced.iter().copied());
        let hops = vips.iter().filter(|vip| is_on_link(**vip));
        ifaces.extend(hops.filter_map(|vip| Some((*vip, next_hop.lookup(*vip)?.iface))));
        ifaces.extend(gateways.iter().filter_map(|(it, at)| Some((*it, (*at)?))));
        let named = current
            .config
            .virtual_hosts
            .iter()
            .flat_map(|it| &it.devices);
        ifaces.extend(named.filter_map(|(it, name)| Some((*it, host.iface(name)?))));
        let iface_of = |vip: &IpAddr| (*vip, ifaces.get(vip).copied().unwrap_or_default());
        let vip_ifaces = vips.iter().map(iface_of).collect();
        let configured = pool
            .atms
            .iter()
            .filter_map(|atm| current.address(&atm.host));
        let ifaces = state.members().values().flat_map(|member| &member.ifaces);
        let atms: BTreeSet<IpAddr> = configured
            .chain(ifaces.flat_map(|iface| iface.addresses.iter().copied()))
            .chain(host.addresses.iter().copied())
            .collect();
        let leases = state.leases();
        let owned = leases.ownerships().filter(|(it, _)| vips.contains(it));
        let owned = owned.map(|(it, _)| (it, leases.address_role(it, lease)));
        let spreading = services
            .iter()
            .filter(|it| !leases.is_hashing_recorded(it.hashing.version));
        let roles = Roles {
            addresses: owned.collect(),
            default: leases.default_role(),
            open_slots: leases.open_slots(),
            last_epoch: leases.last_epoch_bits(),
            bypasses_log: false,
            hashing_version: state.hashing_version(),
            spreading: spreading.map(|service| service.id).collect(),
        };
        let mut table = Self {
            roles,
            applied_index: index,
            unix_ms: host.unix_ms,
            atms: atms.into_iter().collect(),
            snat_servers: snat_servers.into_iter().collect(),
            vip_ifaces,
            next_hop,
            sticky: state.sticky_rules().clone(),
            vips: vips.into_iter().collect(),
            routed,
            floating,
            silent_vips: silent_vips.into_iter().collect(),
            gateways: gateways.into_keys().collect(),
            blocked: state.blocks().keys().copied().collect(),
            services,
            servers,
            connections_max: pool.num_connections as usize,
            connection_timeout: pool.connection_timeout,
            replicates_phases: state.level() >= Level::SECOND,
            is_fork: state.is_fork,
            stamp: state.has_notes().then(|| Stamp {
                epoch: leases.last_owner_epoch(),
                generation: state.generation(),
                serial: 0,
            }),
            longest_silence: host.longest_silence,
            awaiting_firewall: Default::default(),
            hash_tables: Vec::new(),
            send_arp_delay: pool.send_arp_delay,
        };
        if let Some(failing) = &host.failing {
            table.bypass_log(state, failing);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;
    use std::num::NonZeroU16;

    use model::command::{Command, Control, Response};
    use model::connections::{Binding, ConnectionChange, ConnectionKey};
    use model::ids::NodeId;

    use super::*;
    use crate::Hop;

    const CONFIG: &str = "\
        NetworkMask 255.255.255.0\n\
        Services\n  Service web tcp:80 connect\nEndServices\n\
        Servers\n  Server near 10.0.0.11 tunnel\n  Server far 10.9.0.12 tunnel\n  Server lost 10.8.0.13 tunnel\nEndServers\n\
        ServerPool Pool\n  AddServer near web/1\n  AddServer far web/1\n  AddServer lost web/1\nEndServerPool\n\
        AtmPool ATMs\n  AddAtm 10.0.0.1\nEndAtmPool\n\
        VirtualHost www.my.org\n  Address 10.0.0.100\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n";

    fn state(config: &str) -> State {
        let mut state = State::default();
        let applied = state.apply(Command::Control(
            Control::apply_text(config, BTreeMap::new(), None, "10.0.0.1").unwrap(),
        ));
        assert!(matches!(applied, Response::Applied(_)), "{applied:?}");
        state
    }

    #[test]
    fn a_list_of_clients_is_indexed_once_for_all_vips() {
        let second = "VirtualHost 10.0.0.101\n  AddServerPool Pool\nEndVirtualHost\n";
        let config = CONFIG.replace("connect", "connect allow=192.0.2.0/24") + second;
        let table = ForwardingTable::compile(&state(&config), 7, &Default::default());
        let [first, second] = [0, 1].map(|at| &table.services[at].allow);
        assert!(first.contains([192, 0, 2, 1].into()));
        assert_eq!(first.0.as_ptr(), second.0.as_ptr());
    }

    #[test]
    fn gateways_are_announced_only_if_a_server_needs_them() {
        let nat = "NAT\n  Gateway 10.0.0.99\n  Gateway 2001:db8::99\nEndNAT\n";
        let vips = "  Address 10.0.0.100\n  Address 2001:db8::100\n";
        for (servers, gateways) in [
            ("Server near 10.0.0.11 nat", &["10.0.0.99"][..]),
            ("Server near 2001:db8::11 nat", &["2001:db8::99"]),
            ("Server near 10.0.0.11 nat source=10.0.0.98", &[]),
            ("Server near 10.0.0.11 tunnel", &[]),
        ] {
            let own = if servers.contains(':') {
                "2001:db8::100"
            } else {
                "10.0.0.100"
            };
            let vip = vips.lines().find(|line| line.ends_with(own)).unwrap();
            let config = nat.to_owned()
                + &CONFIG
                    .replace("Server near 10.0.0.11 tunnel", servers)
                    .replace("  Address 10.0.0.100", vip);
            let table = ForwardingTable::compile(&state(&config), 7, &Default::default());
            let expected: Vec<IpAddr> = gateways.iter().map(|g| g.parse().unwrap()).collect();
            assert_eq!(table.gateways, expected, "{servers}");
            for gateway in ["10.0.0.99", "2001:db8::99"].map(|g| g.parse::<IpAddr>().unwrap()) {
                let announced = table.vips.contains(&gateway);
                assert_eq!(
                    announced,
                    expected.contains(&gateway),
                    "{servers} {gateway}"
                );
            }
        }
    }

    #[test]
    fn a_silent_service_is_so_alone_and_a_silent_virtual_host_with_all_it_has() {
        for (line, silent, vip_is_silent) in [
            ("VirtualHost www.my.org", false, false),
            ("Service web tcp:80 connect reject=silent", true, false),
            ("VirtualHost www.my.org reject=silent", true, true),
            ("VirtualHost www.my.org reject=answer", false, false),
        ] {
            let plain = line.split(" reject").next().unwrap();
            let state = state(&CONFIG.replace(plain, line));
            let table = ForwardingTable::compile(&state, 7, &Default::default());
            assert_eq!(table.services[0].silent, silent, "{line}");
            assert_eq!(table.silent_vips == table.vips, vip_is_silent, "{line}");
        }
    }

    #[test]
    fn a_server_on_an_atm_is_reached_by_tunnel_and_has_no_next_hop_on_that_atm() {
        let config = CONFIG
            .replace("near 10.0.0.11 tunnel", "near 10.0.0.1 direct")
            .replace("far 10.9.0.12 tunnel", "far 10.0.0.2 direct")
            .replace("lost 10.8.0.13 tunnel", "lost 10.0.0.13 direct")
            .replace("AddAtm 10.0.0.1", "AddAtm 10.0.0.1\n  AddAtm 10.0.0.2");
        let own = IpAddr::from([10, 0, 0, 1]);
        let host = HostView {
            addresses: vec![own],
            ..Default::default()
        };
        let table = ForwardingTable::compile(&state(&config), 7, &host);
        let egresses: Vec<_> = table
            .servers
            .iter()
            .map(|server| {
                let next_hop = server.next_hop.map(|hop| hop.address);
                (server.here, server.method, next_hop)
            })
            .collect();
        let [other_atm, server] = [[10, 0, 0, 2], [10, 0, 0, 13]].map(IpAddr::from);
        assert_eq!(
            egresses,
            [
                (true, ForwardingMethod::Tunnel, None),
                (false, ForwardingMethod::Tunnel, Some(other_atm)),
                (false, ForwardingMethod::Direct, Some(server)),
            ]
        );
    }

    #[test]
    fn a_server_is_reached_by_the_next_hop_that_it_is_given() {
        let state = state(CONFIG);
        let router = Ipv4Addr::new(10, 0, 0, 254);
        let host = HostView {
            next_hop: NextHop::new(move |to| match to {
                IpAddr::V4(v4) => match v4.octets() {
                    [10, 0, ..] => Some(to.into()),
                    [10, 9, ..] => Some(IpAddr::from(router).into()),
                    _ => None,
                },
                IpAddr::V6(_) => None,
            }),
            ..Default::default()
        };
        let table = ForwardingTable::compile(&state, 7, &host);
        let next_hops: Vec<_> = table
            .servers
            .iter()
            .map(|server| (server.address, server.next_hop.map(|hop| hop.address)))
            .collect();
        let [near, far, lost] = [[10, 0, 0, 11], [10, 9, 0, 12], [10, 8, 0, 13]].map(IpAddr::from);
        let router = IpAddr::from(router);
        assert_eq!(
            next_hops,
            [(near, Some(near)), (far, Some(router)), (lost, None)]
        );
        assert_eq!(table.applied_index, 7);
    }

    /// Every interface has the link-local network, so routing cannot select the interface.
    #[test]
    fn a_link_local_gateway_is_announced_where_its_servers_are() {
        let config = "NAT\n  Gateway fe80::1\nEndNAT\n".to_owned()
            + &CONFIG
                .replace("near 10.0.0.11 tunnel", "near 2001:db8::11 nat")
                .replace("  Address 10.0.0.100", "  Address 2001:db8::100");
        let gateway: IpAddr = "fe80::1".parse().unwrap();
        let next_hop = NextHop::new(move |address| {
            let iface = IfaceId(u8::from(address != gateway));
            Some(Hop { iface, address })
        });
        let host = HostView {
            next_hop,
            ..Default::default()
        };
        let table = ForwardingTable::compile(&state(&config), 7, &host);
        let ifaces: BTreeMap<_, _> = table.vip_ifaces.into_iter().collect();
        assert_eq!(ifaces[&gateway], IfaceId(1));
    }

    #[test]
    fn a_former_snat_server_keeps_the_gateway_while_it_has_connections() {
        let with = CONFIG.to_owned()
            + "NAT\n  Gateway 10.0.0.99\n  Outbound near from 10.0.0.100\nEndNAT\n";
        let mut state = state(&with);
        let leader_epoch = Control::BeginEpoch {
            node: NodeId(1),
            name: "10.0.0.1".into(),
            term: 1,
            lease: Duration::from_secs(1),
            above: Default::default(),
        };
        state.apply(Command::Control(leader_epoch));
        let (service, _) = state
            .services()
            .iter()
            .find(|it| it.1.is_outbound())
            .unwrap();
        let (server, _) = state
            .servers()
            .iter()
            .find(|it| it.1.name == "near")
            .unwrap();
        let (server, key) = (
            *server,
            ConnectionKey {
                client: Ipv4Addr::new(10, 9, 9, 9).into(),
                port: 25,
                service: *service,
                vip_port: 4000,
            },
        );
        let binding = Binding {
            server,
            source_port: NonZeroU16::new(4000),
        };
        let epoch = state.leader_epoch().unwrap().epoch;
        let mut change = |change| {
            let changes = vec![change];
            let applied = state.apply(Command::connections(epoch, changes));
            let without = with.replace("  Outbound near from 10.0.0.100\n", "");
            let config = Control::apply_text(&without, BTreeMap::new(), None, "10.0.0.1");
            state.apply(Command::Control(config.unwrap()));
            let kept = state.for_forwarding();
            let table = ForwardingTable::compile(&kept, 7, &Default::default());
            (applied, table.snat_servers, table.gateways)
        };
        let (applied, snat_servers, gateways) = change(ConnectionChange::Open(key, binding));
        let gateway = IpAddr::from([10, 0, 0, 99]);
        assert_eq!(
            (snat_servers, gateways),
            (vec![server], vec![gateway]),
            "{applied:?}"
        );
        let (applied, snat_servers, gateways) = change(ConnectionChange::Close(key));
        assert_eq!((snat_servers, gateways), (vec![], vec![]), "{applied:?}");
    }
}
