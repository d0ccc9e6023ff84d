//! Finds the silent connections that their servers no longer have (ADR-0016).
//!
//! Invariant: a list changes only whether a connection counts, so a wrong one breaks nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use model::Instant;
use model::planted::{self, Bug};

use crate::conntrack::{Connection, Connections};
use crate::nat;
use crate::scheduler::hash;
use crate::table::services::ServiceTable;

/// A list says nothing about a connection that had a packet this soon before the list arrived.
const LIST_AGE_MAX: Duration = Duration::from_secs(20);
/// How long a list vouches for a connection. The longest lists come about once a minute.
const LIST_VALIDITY: Duration = Duration::from_secs(90);
/// The time between two scans, and the addition for each entry that keeps them below 1 % of a CPU.
const SCAN_INTERVAL: Duration = Duration::from_secs(4);
const SCAN_PAUSE_EACH: Duration = Duration::from_micros(30);

/// The TCP connections that a server's kernel has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerSockets {
    /// The local addresses and ports for which the list is complete. Port 0 stands for all ports.
    pub endpoints: BTreeSet<SocketAddr>,
    /// The [`fingerprint`](Self::fingerprint) of each connection, sorted.
    pub fingerprints: Vec<u32>,
}

impl ServerSockets {
    /// Hashes a connection as its server sees it. Agents of all versions compute the same hash.
    pub fn fingerprint(local: SocketAddr, peer: SocketAddr) -> u32 {
        let add = |hash, end: SocketAddr| hash::client(hash, end.ip(), Some(end.port()));
        (add(add(0, local), peer) >> 32) as u32
    }
}

/// The latest list of each server, and the time at which it arrived.
#[derive(Debug, Default)]
pub(crate) struct SocketLists {
    by_server: BTreeMap<IpAddr, (Arc<ServerSockets>, Instant)>,
    next_scan: Option<Instant>,
}

impl SocketLists {
    /// Stores a list, and begins a scan of the connections if one is due.
    pub(crate) fn add(
        &mut self,
        server: IpAddr,
        list: Arc<ServerSockets>,
        connections: &mut Connections,
        now: Instant,
    ) {
        self.by_server.insert(server, (list, now));
        if self.next_scan.is_none_or(|due| due <= now) {
            let entries = u32::try_from(connections.len()).unwrap_or(u32::MAX);
            let interval = SCAN_INTERVAL + SCAN_PAUSE_EACH * entries;
            self.by_server
                .retain(|_, (_, at)| now < *at + interval + LIST_AGE_MAX);
            self.next_scan = Some(now + interval);
            connections.scan_silent();
        }
    }

    /// Returns whether its server has recently listed a silent connection.
    pub(crate) fn confirms(&self, table: &ServiceTable, entry: &Connection, now: Instant) -> bool {
        self.look_up(table, entry)
            .is_some_and(|(is_listed, at)| is_listed && now < at + LIST_VALIDITY)
    }

    /// Returns whether its server lists a silent connection, and the time of that list. Returns
    /// `None` if no list covers the connection.
    pub(crate) fn look_up(
        &self,
        table: &ServiceTable,
        entry: &Connection,
    ) -> Option<(bool, Instant)> {
        let (since, (flow, binding)) = (entry.silent_since()?, entry.owner());
        let (list, at) = self
            .by_server
            .get(&table.server(binding.server).ok()?.address)?;
        let service = table
            .service_of(flow.service())
            .ok()
            .filter(|it| !it.outbound)?;
        let (local, peer) = match nat::reverse_key(table, flow, binding) {
            Some(key) => ((key.server, key.server_port), (key.peer, key.peer_port)),
            None => ((service.vip, flow.vip_port()), (flow.client(), flow.port())),
        };
        let is_listed = |port| list.endpoints.contains(&(local.0, port).into());
        let is_covered = since + LIST_AGE_MAX <= *at && (is_listed(local.1) || is_listed(0));
        let fingerprint = ServerSockets::fingerprint(local.into(), peer.into());
        (is_covered || planted::is(Bug::PartialListBelieved))
            .then(|| (list.fingerprints.binary_search(&fingerprint).is_ok(), *at))
    }
}
