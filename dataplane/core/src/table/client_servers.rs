//! The stored servers of one sticky service's clients (ADR-0032).
//!
//! Invariant: no new connection relies on a stored server that is marked for removal.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;

use model::ids::ServerId;
use model::planted::{self, Bug};

/// A copy of the replicated stored servers by masked address, and this ATM's progress in removing
/// some.
#[derive(Debug, Default)]
pub(crate) struct ClientServers {
    servers: BTreeMap<IpAddr, ServerId>,
    /// These stored servers will be removed unless a scan finds a connection that relies on them.
    pub(crate) candidates: BTreeSet<IpAddr>,
    /// The removal of these stored servers may be in flight.
    pub(crate) removing: BTreeSet<IpAddr>,
}

impl ClientServers {
    /// Returns the stored server of the client's existing connections.
    pub(super) fn current(&self, client: IpAddr) -> Option<ServerId> {
        let is_removing = self.removing.contains(&client) && !planted::is(Bug::RemovedClientUsed);
        self.servers.get(&client).copied().filter(|_| !is_removing)
    }

    /// Returns the stored server on which a new connection may rely.
    pub(super) fn next(&self, client: IpAddr) -> Option<ServerId> {
        self.current(client)
            .filter(|_| !self.candidates.contains(&client))
    }

    pub(crate) fn contains(&self, client: IpAddr) -> bool {
        self.servers.contains_key(&client)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }

    /// Returns the first client within the bound, and its stored server.
    pub(crate) fn first_from(&self, from: Bound<IpAddr>) -> Option<(IpAddr, ServerId)> {
        let (client, hashed_server) = self.servers.range((from, Bound::Unbounded)).next()?;
        Some((*client, *hashed_server))
    }

    /// Applies a committed record.
    pub(super) fn set(&mut self, client: IpAddr, hashed_server: Option<ServerId>) {
        if let Some(hashed_server) = hashed_server {
            self.servers.insert(client, hashed_server);
        } else {
            self.servers.remove(&client);
            self.candidates.remove(&client);
            self.removing.remove(&client);
        }
    }

    /// Prepares for the stored servers of a snapshot. Removals may still be in flight.
    pub(crate) fn clear(&mut self) {
        self.servers.clear();
        self.candidates.clear();
    }

    /// Cancels all removals, because another ATM may have relied on these stored servers meanwhile.
    pub(super) fn begin_epoch(&mut self) {
        self.candidates.clear();
        self.removing.clear();
    }
}
