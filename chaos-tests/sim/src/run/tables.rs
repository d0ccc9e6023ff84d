//! Checks where the packets of connections go, and where the active ATM's state would send them.
//!
//! A state sends a connection to the server of its record or, without a record, to its home
//! (ADR-0032). That must be the server that got the SYN, at all times: any ATM may have to take
//! over with that state.

use std::collections::BTreeMap;
use std::net::IpAddr;

use dataplane_core::HomeTable;
use model::connections::ConnectionKey;
use model::homes::HomeServer;
use model::ids::ServerId;
use model::state::State;

use super::{FORMING_MS, World};
use crate::checker::{CONNECTIONS, Held, ROTATION};
use crate::configuration::{self, Cluster, SERVERS};
use crate::connections::Acknowledged;
use crate::fault::Fault;
use crate::frames::Endpoint;

/// The time by which the forwarding table of an engine that runs may lag behind the state.
const TABLE_LAG_MS: u64 = 100;

/// A server set, with the addresses on which its table depends.
type SetKey = Vec<(ServerId, Option<IpAddr>, u16)>;

#[derive(Default)]
pub(super) struct Tables {
    /// The number of connections that had no record when their server got the SYN.
    pub(super) at_home: u64,
    /// The number of connections without a record, summed over all takeovers.
    pub(super) orphans: u64,
    /// The number of times that the agreed server set has changed.
    pub(super) settles: u64,
    current: Vec<HomeServer>,
    homes: BTreeMap<SetKey, HomeTable>,
    /// The last time at which each server may have taken new connections.
    took_ms: BTreeMap<u8, u64>,
}

impl Tables {
    /// Returns a function that gives the address to which `state` sends a client's packets.
    pub(super) fn router<'a>(
        &mut self,
        state: &'a State,
    ) -> impl Fn(Endpoint) -> Option<IpAddr> + use<'a> {
        let address = move |id: ServerId| state.servers().get(&id).map(|server| server.address);
        let set = current_set(state);
        let key = set
            .iter()
            .map(|it| (it.server, address(it.server), it.weight));
        let table = self.homes.entry(key.collect());
        let table = table.or_insert_with(|| HomeTable::new(state, set)).clone();
        move |client: Endpoint| {
            let home = || {
                let server = table.server(client.0.into(), client.1)?;
                let is_home = set.iter().any(|it| it.server == server && it.is_home);
                is_home.then_some(server)
            };
            address(record(state, client).or_else(home)?)
        }
    }

    /// Describes the first of `connections` that `state` would not send to its server.
    fn find_lost(
        &mut self,
        state: &State,
        mut connections: impl Iterator<Item = Acknowledged>,
    ) -> Option<String> {
        let route = self.router(state);
        connections.find_map(|Acknowledged { client, server, .. }| {
            let address = route(client);
            (address != Some(configuration::server(server).into())).then(|| {
                let by = record(state, client).map_or("home", |_| "record");
                format!(
                    "the {by} of {client:?} is {address:?}, but serv{server} acknowledged the \
                     connection"
                )
            })
        })
    }
}

impl World<'_> {
    /// Checks the packets that were sent in the last millisecond. Call this after abandoning the
    /// connections that no promise covers.
    pub(super) fn check_packets(&mut self, held: &[Held]) {
        let (now, new) = (self.now(), self.connections.take_new());
        // Two owners may each choose a server for the same connection.
        if let Some(message) = self.connections.take_broken()
            && !self.promises.may_overlap()
        {
            self.checker.report(CONNECTIONS, now, message);
        }
        self.check_rotation(&new);
        let ([active], false) = (held, new.is_empty()) else {
            return;
        };
        let Some(view) = self.atms[active.atm].machine.atm() else {
            return;
        };
        let lost = view.state_in_use(|state| {
            self.tables.at_home += unrecorded(state, new.iter().copied());
            // With node leases, another ATM may have applied a record before the active one has.
            let checked = new.iter().filter(|_| !self.plan.cluster.has_node_leases());
            self.tables.find_lost(state, checked.copied())
        });
        if let Some(message) = lost.flatten() {
            let message = format!("atm{} is active, and {message}", active.atm + 1);
            self.checker.report(CONNECTIONS, now, message);
        }
    }

    /// Checks that the server of each `new` connection was in rotation while its client connected.
    fn check_rotation(&mut self, new: &[Acknowledged]) {
        let stalls = |fault| matches!(fault, Fault::StalledEngine { .. } | Fault::Pause { .. });
        let mut taking: Vec<IpAddr> = Vec::new();
        let claimants = self.atms.iter().filter(|atm| atm.forwarding.is_some());
        for view in claimants.filter_map(|atm| atm.machine.atm()) {
            view.state_in_use(|state| {
                let share = state.services().keys().flat_map(|id| state.share(*id));
                let servers = share.filter(|(_, weight)| *weight > 0);
                let servers = servers.filter_map(|(id, _)| state.servers().get(&id));
                taking.extend(servers.map(|server| server.address));
            });
        }
        // The table of a stalled engine can be arbitrarily old.
        let is_stalled = self.suffers(stalls);
        for server in 0..SERVERS {
            if is_stalled || taking.contains(&configuration::server(server).into()) {
                self.tables.took_ms.insert(server, self.now_ms);
            }
        }
        // A reused port keeps its server unless the ATM knows that the old connection is over.
        for connection in new.iter().filter(|it| !it.reuses_port) {
            let Acknowledged { client, server, .. } = *connection;
            let took_ms = self.tables.took_ms.get(&server).copied().unwrap_or(0);
            if took_ms + TABLE_LAG_MS < connection.opened_ms {
                let message = format!(
                    "{client:?} went to serv{server}, which is out of rotation since {took_ms} ms"
                );
                self.checker.report(ROTATION, self.now(), message);
            }
        }
    }

    /// Checks that the active ATM's state sends every acknowledged connection to its server.
    /// `begins` is set if that ATM has just taken over.
    pub(super) fn check_table(&mut self, active: usize, begins: bool) {
        let Some(view) = self.atms[active].machine.atm() else {
            return;
        };
        let (tables, connections) = (&mut self.tables, &self.connections);
        let is_checked = !self.plan.cluster.has_node_leases();
        let lost = view.state_in_use(|state| {
            if begins {
                tables.orphans += unrecorded(state, connections.acknowledged());
            }
            let before = std::mem::replace(&mut tables.current, current_set(state).to_vec());
            tables.settles += u64::from(!before.is_empty() && before != tables.current);
            tables.find_lost(state, connections.acknowledged().filter(|_| is_checked))
        });
        if let Some(message) = lost.flatten() {
            let message = format!("atm{} is active, and {message}", active + 1);
            self.checker.report(CONNECTIONS, self.now(), message);
        }
    }

    /// Checks that each connection from before the faults were healed has reached its server since,
    /// and has a record by now, unless its VIP is shared.
    pub(super) fn serves_all(&self, active: usize) -> Result<(), String> {
        let healed_ms = FORMING_MS + self.plan.faults_ms;
        let view = self.atms[active].machine.atm().ok_or("no ATM is active")?;
        let all = self.connections.acknowledged();
        for connection in all.filter(|it| it.opened_ms < healed_ms) {
            let client = connection.client;
            if connection.forwarded_ms < healed_ms {
                return Err(format!("no packet of {client:?} reaches its server"));
            }
            if self.plan.cluster != Cluster::Ecmp
                && view
                    .state_in_use(|state| record(state, client))
                    .flatten()
                    .is_none()
            {
                return Err(format!("the connection of {client:?} gets no record"));
            }
        }
        Ok(())
    }
}

/// Returns the server that the record of a client's connection names.
pub(super) fn record(state: &State, (client, port): Endpoint) -> Option<ServerId> {
    let key = ConnectionKey {
        client: client.into(),
        port,
        service: *state.services().keys().next()?,
        vip_port: configuration::PORT,
    };
    Some(state.connections().get(&key)?.server)
}

fn unrecorded(state: &State, connections: impl Iterator<Item = Acknowledged>) -> u64 {
    let is_unrecorded = |it: Acknowledged| u64::from(record(state, it.client).is_none());
    connections.map(is_unrecorded).sum()
}

fn current_set(state: &State) -> &[HomeServer] {
    let service = state.services().keys().next();
    let homes = service.and_then(|service| state.homes(*service));
    homes.map_or(&[], |homes| homes.current.as_slice())
}
