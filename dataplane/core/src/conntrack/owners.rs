//! Decides which entries this ATM expires, and keeps the users of shared records (ADR-0037).
//!
//! Invariant: an entry has a timer only if this ATM must end it. The timer has run from the time at
//! which this ATM became responsible, or later.

use conf::Protocol;
use model::Instant;
use model::connections::Binding;
use model::connections::ecmp::{RefSet, SharedChange};
use model::ids::VirtualServiceId;

use super::entry::{Flow, FlowState};
use super::sequence::Trust;
use super::{Connection, Connections, ENTRIES_MAX, SyncEvent, SyncState};
use crate::DropReason;
use crate::hashing::ConfigMap;

/// The ATM that must expire the entries of one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpiryOwner {
    /// Another ATM, which has the address.
    Other,
    Local,
    /// This ATM, for those without a record and those with one of `users`: its `slot` and, on the
    /// address's holder, all slots without an open lease.
    Shared {
        slot: u8,
        users: RefSet,
    },
}

/// The expiry owner of each service under the installed table.
#[derive(Debug, Default)]
pub(crate) struct ExpiryOwners {
    /// `None` if the active ATM has all addresses.
    pub(crate) by_service: Option<ConfigMap<VirtualServiceId, ExpiryOwner>>,
    /// See [`Roles::last_epoch`](crate::Roles::last_epoch).
    pub(crate) last_epoch: u32,
    /// See [`Roles::homes_version`](crate::Roles::homes_version).
    pub(crate) homes_version: u32,
}

impl ExpiryOwners {
    #[inline]
    pub(crate) fn of(&self, service: VirtualServiceId) -> ExpiryOwner {
        self.by_service
            .as_ref()
            .map_or(ExpiryOwner::Local, |owners| {
                owners.get(&service).copied().unwrap_or(ExpiryOwner::Other)
            })
    }

    /// Returns this ATM's slot if it shares the service with others.
    pub(crate) fn slot(&self, service: VirtualServiceId) -> Option<u8> {
        match self.of(service) {
            ExpiryOwner::Shared { slot, .. } => Some(slot),
            ExpiryOwner::Other | ExpiryOwner::Local => None,
        }
    }

    /// Returns the request that ends this ATM's part in a record, if its address is shared.
    pub(crate) fn leave_request(&self, entry: &Connection) -> Option<SharedChange> {
        let ExpiryOwner::Shared { users, .. } = self.of(entry.flow.service()) else {
            return None;
        };
        Some(SharedChange::Leave {
            users: users.common(entry.users),
            last_epoch: self.last_epoch,
        })
    }

    fn must_expire(&self, entry: &Connection) -> bool {
        match self.of(entry.flow.service()) {
            _ if !entry.record.is_recorded() => true,
            ExpiryOwner::Other => false,
            ExpiryOwner::Local => true,
            ExpiryOwner::Shared { users, .. } => entry.users.overlaps(users),
        }
    }
}

impl Connections {
    /// Checks that there is room to wait for a shared record. The replicated table enforces
    /// `NumConnections`, so that the entries without a record cannot keep one from being made.
    pub(crate) fn admit_shared(&self) -> Result<(), DropReason> {
        if self.entries.len() >= self.max.saturating_mul(3).min(ENTRIES_MAX) {
            return Err(DropReason::TableFull);
        }
        self.held.admit()
    }

    /// Applies a record with its users. It never gives the right to forward, but may end it.
    pub(crate) fn apply_shared(
        &mut self,
        id: u32,
        (binding, users): (Binding, RefSet),
        now: Instant,
    ) {
        let entry = &self.entries[id];
        let is_same = entry.record.is_recorded() && entry.binding == binding;
        let own = self
            .owners
            .slot(entry.flow.service())
            .map_or(RefSet::NONE, RefSet::only);
        let (waits, is_joined) = (entry.waits(), entry.record == SyncState::Joined);
        self.set_binding(id, binding);
        self.entries[id].users = users;
        if waits {
            return self.sync(id, SyncEvent::RecordedWhilePending);
        }
        if !(is_joined && is_same && users.overlaps(own)) {
            self.sync(id, SyncEvent::Recorded);
        }
        let entry = &mut self.entries[id];
        // Another ATM may see the rest of the connection, and the next one on the same ports.
        let was_trusted =
            users != own && std::mem::replace(&mut entry.trust, Trust::None) != Trust::None;
        let (state, seen) = (entry.state, entry.seen);
        if !is_same || (state == FlowState::Remote) == self.owners.must_expire(&self[id]) {
            self.restart(id, now);
        } else if was_trusted {
            self.set_state(id, state, seen);
        }
    }

    /// Gives a pending connection the right to forward. It `begins` with the given sequence number
    /// if its record is new and only first packets are held.
    pub(crate) fn grant(&mut self, id: u32, begins: Option<u32>, now: Instant) {
        self.sync(id, SyncEvent::Granted);
        let entry = &mut self.entries[id];
        entry.trust = Trust::None;
        let own = self.owners.slot(entry.flow.service()).map(RefSet::only);
        match begins.filter(|_| Some(entry.users) == own) {
            Some(sequence) => {
                let first = FlowState::first(entry.protocol);
                self.set_initial_sequence(id, sequence);
                self.set_state(id, first, now);
            }
            None => self.set_state(id, FlowState::Established, now),
        }
    }

    /// Gives up a pending connection, and leaves its record to the users that it has. The caller
    /// must have taken the held packets.
    pub(crate) fn abandon_keeping_record(&mut self, id: u32) {
        if self[id].record.is_recorded() {
            self.sync(id, SyncEvent::Recorded);
            self.restart(id, self.latest);
        } else {
            self.remove(id);
        }
    }

    /// Adds the entry of a record that another ATM has made. Returns `None` at [`ENTRIES_MAX`].
    pub(crate) fn adopt_shared(
        &mut self,
        flow: Flow,
        protocol: Protocol,
        (binding, users): (Binding, RefSet),
        now: Instant,
    ) -> Option<u32> {
        if self.entries.len() >= ENTRIES_MAX {
            return None;
        }
        let id = self.insert(
            flow,
            protocol,
            binding,
            FlowState::Established,
            SyncState::Committed,
            now,
        );
        self.entries[id].users = users;
        self.restart(id, now);
        Some(id)
    }

    /// Removes the entries without a record for which `is_lost` holds. None may be pending.
    pub(crate) fn forget_unrecorded_if(
        &mut self,
        is_lost: impl Fn(VirtualServiceId, SyncState) -> bool,
    ) {
        for id in self.entries.ids() {
            let entry = &self.entries[id];
            if !entry.record.is_recorded() && is_lost(entry.flow.service(), entry.record) {
                self.remove(id);
            }
        }
    }

    /// Restarts the idle time of a record that has a user without an open lease. A snapshot does
    /// not show when that user last forwarded.
    pub(crate) fn restart_for_others(&mut self, id: u32, now: Instant) {
        let entry = &self.entries[id];
        if let ExpiryOwner::Shared { slot, users } = self.owners.of(entry.flow.service())
            && entry.users.overlaps(users.without(RefSet::only(slot)))
        {
            self.restart(id, now);
        }
    }

    /// Gives an entry its whole idle time from `now` on, or no timer if others expire it.
    pub(super) fn restart(&mut self, id: u32, now: Instant) {
        let must_expire = self.owners.must_expire(&self[id]);
        let entry = &mut self.entries[id];
        // Another connection may have taken these ports while this ATM did not see them.
        entry.trust = Trust::None;
        let state = if must_expire {
            FlowState::Inherited
        } else {
            FlowState::Remote
        };
        self.set_state(id, state, now);
    }
}
