//! The homes of one sticky service's clients (ADR-0032).
//!
//! Invariant: no new connection relies on a home that is marked for removal.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;

use model::ids::ServerId;
use model::planted::{self, Bug};

/// A copy of the replicated homes by masked address, and this ATM's progress in removing some.
#[derive(Debug, Default)]
pub(crate) struct ClientHomes {
    homes: BTreeMap<IpAddr, ServerId>,
    /// These homes will be removed unless a scan finds a connection that relies on them.
    pub(crate) candidates: BTreeSet<IpAddr>,
    /// The removal of these homes may be in flight.
    pub(crate) removing: BTreeSet<IpAddr>,
}

impl ClientHomes {
    /// Returns the home of the client's existing connections.
    pub(super) fn current(&self, client: IpAddr) -> Option<ServerId> {
        let is_removing = self.removing.contains(&client) && !planted::is(Bug::RemovedHomeUsed);
        self.homes.get(&client).copied().filter(|_| !is_removing)
    }

    /// Returns the home on which a new connection may rely.
    pub(super) fn next(&self, client: IpAddr) -> Option<ServerId> {
        self.current(client)
            .filter(|_| !self.candidates.contains(&client))
    }

    pub(crate) fn contains(&self, client: IpAddr) -> bool {
        self.homes.contains_key(&client)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.homes.is_empty()
    }

    /// Returns the first client within the bound, and its home.
    pub(crate) fn first_from(&self, from: Bound<IpAddr>) -> Option<(IpAddr, ServerId)> {
        let (client, home) = self.homes.range((from, Bound::Unbounded)).next()?;
        Some((*client, *home))
    }

    /// Applies a committed record.
    pub(super) fn set(&mut self, client: IpAddr, home: Option<ServerId>) {
        if let Some(home) = home {
            self.homes.insert(client, home);
        } else {
            self.homes.remove(&client);
            self.candidates.remove(&client);
            self.removing.remove(&client);
        }
    }

    /// Prepares for the homes of a snapshot. Removals may still be in flight.
    pub(crate) fn clear(&mut self) {
        self.homes.clear();
        self.candidates.clear();
    }

    /// Cancels all removals, because another ATM may have relied on these homes meanwhile.
    pub(super) fn begin_epoch(&mut self) {
        self.candidates.clear();
        self.removing.clear();
    }
}
