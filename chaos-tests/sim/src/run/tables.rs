//! Checks which server each packet reaches, and which server the active ATM's state selects.
//!
//! A successor goes by a connection's newest note (ADR-0066), its record, or its hashed server
//! (ADR-0032). This must always be the server that received the SYN, because any ATM may have to
//! take over.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use dataplane_core::HashingTable;
use model::connections::ConnectionKey;
use model::connections::sticky::StickyKey;
use model::ha::ownership::AddressRole;
use model::hashing::{HashRule, HashedServer, Hashing};
use model::ids::{NodeId, ServerId, VirtualServiceId};
use model::notes::{Collection, Voters};
use model::state::State;

use super::{Cluster, World};
use crate::checker::{CONNECTIONS, Checker, Held, ROTATION, STICKY};
use crate::configuration::{self, SERVERS};
use crate::connections::Acknowledged;
use crate::fault::Fault;

/// The maximum time by which a running engine's forwarding table may lag behind the state.
const TABLE_LAG_MS: u64 = 100;

/// A server set, including the addresses from which its hash table is built.
type SetKey = Vec<(ServerId, Option<IpAddr>, u16)>;

type Notes = BTreeMap<ConnectionKey, ServerId>;

#[derive(Default)]
pub(super) struct Tables {
    /// The number of connections that had neither a note nor a record when their SYN reached the
    /// server.
    pub(super) hashed: u64,
    /// The number of connections without a record, summed over all takeovers.
    pub(super) unsynced: u64,
    /// The number of times that the agreed server set has changed.
    pub(super) hash_commits: u64,
    /// The number of times that a service's wait for unsynced connections ended after a crash.
    pub(super) hash_commits_after_crashes: u64,
    /// The most recently observed hash table of each virtual host.
    agreed: BTreeMap<usize, Hashing>,
    /// The server of each sticky client's latest connection to a virtual host.
    sticky: BTreeMap<(usize, Ipv4Addr), u8>,
    hashing: BTreeMap<SetKey, HashingTable>,
    /// The last time at which each server may have taken new connections.
    took_ms: BTreeMap<u8, u64>,
    /// The servers that take new connections by the state of any ATM that forwards, sorted.
    taking: Vec<u8>,
}

impl Tables {
    /// Returns the address to which `state` sends the packets of a connection.
    pub(super) fn route(&mut self, state: &State, connection: Acknowledged) -> Option<IpAddr> {
        let address = |id: ServerId| state.servers().get(&id).map(|server| server.address);
        let hashed_server = || {
            let set: &[HashedServer] = hashing(state, connection.host)?.current.as_slice();
            let key = set
                .iter()
                .map(|it| (it.server, address(it.server), it.weight));
            let table = self.hashing.entry(key.collect());
            let table = table.or_insert_with(|| HashingTable::new(state, set));
            let client = connection.client.0.into();
            let server = match HashRule::for_set(set) {
                HashRule::AddressAndPort => table.server(client, connection.client.1),
                HashRule::Address => table.server_of_address(client),
                HashRule::Client(mask) => state.client_servers().get(&StickyKey {
                    service: service(state, connection.host)?,
                    client: mask.apply(client),
                }),
            }?;
            let is_hashable = set.iter().any(|it| it.server == server && it.is_hashable);
            is_hashable.then_some(server)
        };
        address(record(state, connection).or_else(hashed_server)?)
    }

    /// Describes the first of `connections` that `state` would not send to its server. Always
    /// returns `None` with node leases, because another ATM may apply a record before the active
    /// one does.
    fn find_lost(
        &mut self,
        (state, notes): (&State, &Notes),
        connections: impl Iterator<Item = Acknowledged>,
    ) -> Option<String> {
        let mut connections = connections.take_while(|_| state.node_leases().count() == 0);
        connections.find_map(|connection| {
            let Acknowledged { client, server, .. } = connection;
            let (host, opened_ms) = (connection.host, connection.opened_ms);
            let noted = key(state, connection).and_then(|key| notes.get(&key));
            let address = match noted {
                Some(server) => state.servers().get(server).map(|it| it.address),
                None => self.route(state, connection),
            };
            (address != Some(configuration::server(server).into())).then(|| {
                let by = record(state, connection).map_or("hash", |_| "record");
                let by = noted.map_or(by, |_| "note");
                format!(
                    "the {by} of {client:?} is {address:?}, but serv{server} acknowledged the \
                     connection to host {host}, which was opened at {opened_ms} ms"
                )
            })
        })
    }

    /// Counts the changes of a virtual host's hash table.
    fn follow_hashing(&mut self, host: usize, hashing: &Hashing) {
        if let Some(before) = self.agreed.insert(host, hashing.clone()) {
            self.hash_commits += u64::from(before.current != hashing.current);
            self.hash_commits_after_crashes +=
                u64::from(before.has_unsynced && !hashing.has_unsynced);
        }
    }

    /// Checks that the server of each `new` connection was in rotation while its client connected.
    fn check_rotation(&mut self, cluster: &Cluster, checker: &mut Checker, new: &[Acknowledged]) {
        let stalls = |fault| {
            matches!(
                fault,
                Fault::StalledEngine { .. } | Fault::Pause { .. } | Fault::SlowFirewall { .. }
            )
        };
        let mut taking: Vec<IpAddr> = Vec::new();
        let claimants = cluster.atms.iter().filter(|atm| atm.forwarding.is_some());
        for view in claimants.filter_map(|atm| atm.machine.atm()) {
            view.state_in_use(|state| {
                let share = state.services().keys().flat_map(|id| state.share(*id));
                let servers = share.filter(|(_, weight)| *weight > 0);
                let servers = servers.filter_map(|(id, _)| state.servers().get(&id));
                taking.extend(servers.map(|server| server.address));
            });
        }
        // A stalled engine or a slow firewall can make the table arbitrarily old.
        let is_stalled = cluster.faults.any(stalls);
        let takes = |server: &u8| taking.contains(&configuration::server(*server).into());
        self.taking = (0..SERVERS).filter(takes).collect();
        for server in 0..SERVERS {
            if is_stalled || takes(&server) {
                self.took_ms.insert(server, cluster.now_ms);
            }
        }
        // Skip connections that may bypass the scheduler. A reused port keeps its server unless the
        // ATM saw the old connection end. A sticky client may keep a drained server, and a UDP flow
        // may be mistaken for an unsynced connection.
        let is_scheduled = |it: &&Acknowledged| {
            let host = cluster.shape.hosts[it.host];
            !(it.reuses_port || host.is_sticky || host.is_udp || cluster.shape.redraws)
        };
        for connection in new.iter().filter(is_scheduled) {
            let Acknowledged { client, server, .. } = *connection;
            let took_ms = self.took_ms.get(&server).copied().unwrap_or(0);
            if took_ms + TABLE_LAG_MS < connection.opened_ms {
                let message = format!(
                    "{client:?} went to serv{server}, which is out of rotation since {took_ms} ms"
                );
                checker.report(ROTATION, message);
            }
        }
    }
}

impl World<'_> {
    /// Checks the packets that were sent in the last millisecond. Call this after abandoning the
    /// connections that no promise covers.
    pub(super) fn check_packets(&mut self, held: &[Held]) {
        self.abandon_unprotected();
        let new = self.connections.take_new();
        self.tables
            .check_rotation(&self.cluster, &mut self.checker, &new);
        let has_left = |server| self.tables.taking.binary_search(&server).is_err();
        // While two ATMs own the address, each may choose a server for the same connection.
        if let Some(message) = self.connections.take_broken(has_left)
            && !self.promises.may_overlap()
        {
            self.checker.report(CONNECTIONS, message);
        }
        self.check_sticky(&new);
        let ([active], false) = (held, new.is_empty()) else {
            return;
        };
        let Some(view) = self.cluster.view(active.atm) else {
            return;
        };
        let notes = notes(&self.cluster, active.atm);
        let lost = view.state_in_use(|state| {
            let is_hashed =
                |it: &Acknowledged| key(state, *it).is_none_or(|it| !notes.contains_key(&it));
            self.tables.hashed += unrecorded(state, new.iter().copied().filter(is_hashed));
            self.tables.find_lost((state, &notes), new.iter().copied())
        });
        if let Some(message) = lost.flatten() {
            let message = format!("atm{} is active, and {message}", active.atm + 1);
            self.checker.report(CONNECTIONS, message);
        }
    }

    /// Abandons UDP flows whose server may have left the rotation. With a short timeout, also
    /// abandons connections that may have expired, allowing for a fast clock (ADR-0016).
    fn abandon_unprotected(&mut self) {
        let now_ms = self.cluster.now_ms;
        let (shape, changed) = (&self.cluster.shape, &self.changed_servers);
        let oldest_ms = now_ms.saturating_sub(configuration::SHORT_TIMEOUT_MS * 4 / 5);
        let may_expire = shape.has_short_timeout && now_ms.is_multiple_of(100);
        if may_expire || !changed.is_empty() && shape.hosts.iter().any(|host| host.is_udp) {
            self.connections.abandon(|it, _| {
                let may_move = shape.hosts[it.host].is_udp && changed.contains(&it.server);
                may_move || may_expire && it.opened_ms.max(it.forwarded_ms) < oldest_ms
            });
        }
    }

    /// Checks that each `new` connection of a sticky client goes to the client's previous server.
    /// An ATM that serves alone may lack that information.
    fn check_sticky(&mut self, new: &[Acknowledged]) {
        for connection in new {
            let (client, host, server) = (connection.client, connection.host, connection.server);
            if self.cluster.shape.hosts[host].is_sticky
                && !self.cluster.shape.has_tie_breaker
                && self.promises.alone_ms == 0
                && let Some(last) = self.tables.sticky.insert((host, client.0), server)
                && last != server
                && self.changed_servers.is_disjoint(&[last, server].into())
            {
                let message = format!("{client:?} went to serv{server} after serv{last}");
                self.checker.report(STICKY, message);
            }
        }
    }

    /// Checks that the active ATM's state sends every acknowledged connection to its server.
    /// `begins` is set if that ATM has just taken over.
    pub(super) fn check_table(&mut self, active: usize, begins: bool) {
        let Some(view) = self.cluster.view(active) else {
            return;
        };
        let (tables, connections) = (&mut self.tables, &self.connections);
        let notes = notes(&self.cluster, active);
        let lost = view.state_in_use(|state| {
            if begins {
                tables.unsynced += unrecorded(state, connections.acknowledged());
            }
            for host in 0..self.cluster.shape.hosts.len() {
                hashing(state, host).inspect(|hashing| tables.follow_hashing(host, hashing));
            }
            tables.find_lost((state, &notes), connections.acknowledged())
        });
        if let Some(message) = lost.flatten() {
            let message = format!("atm{} is active, and {message}", active + 1);
            self.checker.report(CONNECTIONS, message);
        }
    }

    /// Checks that each connection opened before the faults were healed has since reached its
    /// server. Unless its VIP is an ECMP address, it must also have a record.
    pub(super) fn serves_all(&self, active: usize, healed_ms: u64) -> Result<(), String> {
        let view = self.cluster.view(active).ok_or("no ATM is active")?;
        let all = self.connections.acknowledged();
        for connection in all.filter(|it| it.opened_ms < healed_ms) {
            let client = connection.client;
            if connection.forwarded_ms < healed_ms {
                return Err(format!("no packet reaches the server of {connection:?}"));
            }
            let role = self.cluster.atms[active].roles[connection.host];
            let server = view.state_in_use(|state| record(state, connection));
            if !matches!(role, AddressRole::Ecmp { .. }) && server.flatten().is_none() {
                return Err(format!("the connection of {client:?} gets no record"));
            }
        }
        Ok(())
    }
}

/// Returns the server in each connection's newest note, of all ATMs that run. An ATM that serves
/// alone has only its own notes, and the other one's marks may be of a different fork.
fn notes(cluster: &Cluster, active: usize) -> Notes {
    let mut collection = Collection::new([].into(), Voters::default());
    let is_alone = cluster.atms[active].is_alone() && cluster.shape.has_tie_breaker;
    let asked = (0..cluster.atms.len()).filter(|atm| *atm == active || !is_alone);
    for view in asked.filter_map(|atm| cluster.view(atm)) {
        collection.add(NodeId(0), view.notes());
    }
    let notes = collection.finish().0.into_iter();
    notes.map(|it| (it.key, it.binding.server)).collect()
}

pub(super) fn key(state: &State, connection: Acknowledged) -> Option<ConnectionKey> {
    Some(ConnectionKey {
        client: connection.client.0.into(),
        port: connection.client.1,
        service: service(state, connection.host)?,
        vip_port: configuration::port(connection.host),
    })
}

/// Returns the server stored in a connection's record.
pub(super) fn record(state: &State, connection: Acknowledged) -> Option<ServerId> {
    Some(state.connections().get(&key(state, connection)?)?.server)
}

fn unrecorded(state: &State, connections: impl Iterator<Item = Acknowledged>) -> u64 {
    connections
        .map(|it| u64::from(record(state, it).is_none()))
        .sum()
}

fn hashing(state: &State, host: usize) -> Option<&Hashing> {
    state.hashing(service(state, host)?)
}

fn service(state: &State, host: usize) -> Option<VirtualServiceId> {
    let mut services = state.services().iter();
    services.find_map(|(id, service)| (service.vip == configuration::vip(host)).then_some(*id))
}
