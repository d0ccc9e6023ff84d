//! Decides which entries this ATM expires, and tracks the users of ECMP records (ADR-0037).
//!
//! Invariant: an entry has a timer only if this ATM must expire it. The timer starts no earlier
//! than the time at which this ATM became responsible.

use model::Instant;
use model::connections::Binding;
use model::connections::ecmp::{EcmpChange, RefSet};
use model::connections::phase::{Phase, Update};
use model::ids::VirtualServiceId;

use super::entry::FlowState;
use super::sequence::Trust;
use super::{Connection, Connections, SyncEvent, SyncState};
use crate::hashing::ConfigMap;

/// The ATM that must expire the entries of one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpiryOwner {
    /// Another ATM, which owns the address.
    Other,
    Local,
    /// This ATM expires entries that have no record, or whose record lists one of `users`. `users`
    /// always contains this ATM's `slot`. If this ATM owns the address, it also contains all slots
    /// without an open lease.
    Ecmp {
        slot: u8,
        users: RefSet,
    },
}

/// The expiry owner of each service under the installed table.
#[derive(Debug, Default)]
pub(crate) struct ExpiryOwners {
    /// `None` if the active ATM owns all addresses.
    pub(crate) by_service: Option<ConfigMap<VirtualServiceId, ExpiryOwner>>,
    /// Set if this ATM serves any ECMP address.
    pub(crate) has_ecmp: bool,
    /// See [`Roles::last_epoch`](crate::Roles::last_epoch).
    pub(crate) last_epoch: u32,
    /// See [`Roles::hashing_version`](crate::Roles::hashing_version).
    pub(crate) hashing_version: u32,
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

    /// Returns this ATM's slot if the service is at an ECMP address.
    pub(crate) fn slot(&self, service: VirtualServiceId) -> Option<u8> {
        match self.of(service) {
            ExpiryOwner::Ecmp { slot, .. } => Some(slot),
            ExpiryOwner::Other | ExpiryOwner::Local => None,
        }
    }

    /// Returns the request that removes this ATM from a record's users, for an ECMP address.
    pub(crate) fn release_request(&self, entry: &Connection) -> Option<EcmpChange> {
        let ExpiryOwner::Ecmp { users, .. } = self.of(entry.flow.service()) else {
            return None;
        };
        Some(EcmpChange::Release {
            users: users.common(entry.users),
            last_epoch: self.last_epoch,
        })
    }

    fn must_expire(&self, entry: &Connection) -> bool {
        match self.of(entry.flow.service()) {
            _ if !entry.record.is_recorded() || entry.record == SyncState::Joining => true,
            ExpiryOwner::Other => false,
            ExpiryOwner::Local => true,
            ExpiryOwner::Ecmp { users, .. } => entry.users.overlaps(users),
        }
    }
}

impl Connections {
    /// Applies a record and its users. This can revoke the right to forward, but never grants it.
    pub(crate) fn apply_ecmp(
        &mut self,
        id: u32,
        (binding, users): (Binding, RefSet),
        now: Instant,
    ) {
        let entry = &self.entries[id];
        let slot = self.timers.owners.slot(entry.flow.service());
        let own = slot.map_or(RefSet::NONE, RefSet::only);
        let is_known = slot.is_some() && entry.record.is_unjoined() && entry.binding == binding;
        let is_same = is_known || (entry.record.is_recorded() && entry.binding == binding);
        let (waits, is_joined) = (entry.waits(), entry.record == SyncState::Joined);
        self.set_binding(id, binding);
        self.entries.get_mut(id).users = users;
        self.apply_update(id, Update::default(), now);
        if waits {
            return self.sync(id, SyncEvent::RecordedWhilePending);
        }
        if is_known {
            self.sync(id, SyncEvent::RecordedAsHashed);
        } else if !(is_joined && is_same && users.overlaps(own)) {
            self.sync(id, SyncEvent::Recorded);
        }
        let entry = self.entries.get_mut(id);
        // Stop trusting the sequence number unless this ATM is the only user. Another ATM may
        // forward the rest of this connection, and a later connection on the same ports.
        let was_trusted =
            users != own && std::mem::replace(&mut entry.trust, Trust::None) != Trust::None;
        let (state, seen) = (entry.state, entry.seen);
        if !is_same || (state == FlowState::Remote) == self.timers.owners.must_expire(&self[id]) {
            self.restart(id, now);
        } else if was_trusted {
            self.set_state(id, state, seen);
        }
    }

    /// Allows a pending connection to be forwarded. `begins` is the initial sequence number. Pass
    /// it only if the record is new and all held packets are first packets.
    pub(crate) fn grant(&mut self, id: u32, begins: Option<u32>, now: Instant) {
        self.sync(id, SyncEvent::Granted);
        let entry = self.entries.get_mut(id);
        entry.trust = Trust::None;
        let own = self
            .timers
            .owners
            .slot(entry.flow.service())
            .map(RefSet::only);
        match begins.filter(|_| Some(entry.users) == own) {
            Some(sequence) => {
                let first = FlowState::first(entry.protocol);
                self.set_initial_sequence(id, sequence);
                self.set_state(id, first, now);
            }
            None => self.set_state(id, FlowState::Established, now),
        }
    }

    /// Abandons a pending connection, but keeps its record for the record's existing users. The
    /// caller must have taken the held packets.
    pub(crate) fn abandon_keeping_record(&mut self, id: u32) {
        if self[id].record.is_recorded() {
            self.sync(id, SyncEvent::Recorded);
            self.restart(id, self.latest);
        } else {
            self.remove(id);
        }
    }

    /// Removes the unrecorded entries of the services that match `is_moved`. None of them may be
    /// pending. Services that match `is_ecmp` keep the connections on their hashed servers.
    pub(crate) fn forget_unrecorded_if(
        &mut self,
        is_moved: impl Fn(VirtualServiceId) -> bool,
        is_ecmp: impl Fn(VirtualServiceId) -> bool,
    ) {
        for id in self.entries.ids() {
            let Connection { flow, record, .. } = self.entries[id];
            if self[id].is_free() || record.is_recorded() || !is_moved(flow.service()) {
                continue;
            }
            if !is_ecmp(flow.service()) || !record.is_local() && record != SyncState::Recording {
                self.remove(id);
            } else if record == SyncState::Recording {
                // The log refuses an open record that follows the change of the role.
                self.sync(id, SyncEvent::OpenRefused);
            }
        }
    }

    /// Restarts an entry's idle timeout if one of its record's users has no open lease. This is
    /// needed after a snapshot, which does not show when that user last forwarded a packet.
    pub(crate) fn restart_for_others(&mut self, id: u32, now: Instant) {
        let entry = &self.entries[id];
        if let ExpiryOwner::Ecmp { slot, users } = self.timers.owners.of(entry.flow.service())
            && entry.users.overlaps(users.without(RefSet::only(slot)))
        {
            self.restart(id, now);
        }
    }

    /// Gives an entry the state of its record, or cancels its timer if other ATMs expire it. The
    /// timeout of an active connection begins at `now`.
    pub(super) fn restart(&mut self, id: u32, now: Instant) {
        // Another connection may have reused these ports without this ATM seeing it.
        self.entries.get_mut(id).trust = Trust::None;
        if self.timers.owners.must_expire(&self[id]) {
            self.restore_phase(id, now);
        } else {
            let is_active = self[id].recorded_phase == Phase::Active;
            self.set_state(
                id,
                FlowState::Remote,
                if is_active { now } else { self[id].seen },
            );
        }
    }
}
