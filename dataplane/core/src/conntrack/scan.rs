//! Updates every connection after a failover or a table change. A million connections take about 30
//! ms, so the scan runs in slices between packets.
//!
//! Invariant: state from an earlier epoch never affects a decision. When a packet or a sync record
//! arrives, its connection is moved into the current epoch ("inherited") immediately. A connection
//! that is not yet inherited cannot expire or be evicted.

use std::ops::Range;

use model::Instant;
use model::connections::ecmp::RefSet;
use model::ids::VirtualServiceId;

use super::entry::FlowState;
use super::id_set::IdSet;
use super::wheel::ExpiryQueue;
use super::{Connections, Entries, ExpiryOwner, SyncEvent};
use crate::flow::Flow;
use crate::hashing::ConfigMap;

/// The number of entries visited in one scan step, which takes about 100 µs.
const SLICE: u32 = 1024;
/// The number of entries per step in a scan that removes connections. Such a scan is slower,
/// because it must also remove their bindings.
const FORGET_SLICE: u32 = 128;

/// The progress of the current scan.
#[derive(Debug)]
pub(super) struct TableScan {
    left: Range<u32>,
    ownership_began: Instant,
    /// Restricts the scan to entries of these services and users. If `None`, all entries are
    /// inherited. [`RefSet::ALL`] means that this ATM's role for the service has changed.
    only: Option<ConfigMap<VirtualServiceId, RefSet>>,
    /// Set if the scan removes unreplicated connections.
    forgets: bool,
}

impl TableScan {
    pub(super) const OVER: Self = Self {
        left: 0..0,
        ownership_began: Instant::BOOT,
        only: None,
        forgets: false,
    };

    pub(super) fn is_running(&self) -> bool {
        !self.left.is_empty()
    }

    /// Starts a scan that inherits all entries.
    fn mark_stale(&mut self, entries: &mut Entries, now: Instant) {
        (self.left, self.ownership_began) = (entries.ids(), now);
        entries.stale = IdSet::filled(self.left.len());
    }
}

impl Connections {
    /// Starts a new epoch, in which every connection has the phase of its record. The caller must
    /// have removed all pending connections. Noted ones are left only if this ATM has served without
    /// a break, and they stay as they are, because their notes override their records.
    pub(crate) fn begin_ownership(&mut self, now: Instant) {
        if std::mem::take(&mut self.scan.forgets) {
            // This ATM became active again before it finished removing its unreplicated
            // connections. Finish now, because those connections were lost while another ATM was
            // active.
            for id in self.scan.left.clone() {
                self.forget_if_unrecorded(id);
            }
        }
        // Unrecorded connections count as unsynced, because another ATM may have been active since.
        // No open record of an earlier epoch can follow, so its tombstone goes too.
        for id in self.entries.ids() {
            if self.counts.unrecorded.len() + self.counts.leaving == 0 {
                break;
            }
            let is_needless = !self[id].record.is_recorded() && !self.noted.contains(id);
            if self[id].is_hashed() || (self[id].is_leaving() && is_needless) {
                self.remove(id);
            }
        }
        self.sticky.begin_ownership(now);
        self.latest = now;
        self.timers.start(now);
        self.scan.only = None;
        self.scan.mark_stale(&mut self.entries, now);
        for id in Vec::from_iter(self.noted.ids()) {
            self.entries.stale.remove(id);
        }
    }

    /// Restarts the timeouts of entries whose expiry owner has changed. `changed` selects them by
    /// service and user. Other entries are unaffected.
    pub(crate) fn inherit_some(&mut self, changed: &[(VirtualServiceId, RefSet)], now: Instant) {
        if self.entries.stale.is_used() && self.scan.only.is_none() {
            // Finish the running epoch scan first, so that entries created in this epoch are not
            // inherited.
            for id in self.scan.left.clone() {
                self.inherit(id);
            }
        }
        let only = self.scan.only.get_or_insert_default();
        for (service, users) in changed {
            let known = only.entry(*service).or_default();
            *known = known.with(*users);
        }
        self.latest = now;
        self.scan.mark_stale(&mut self.entries, now);
    }

    /// Starts removing unreplicated connections, which are lost now that another ATM is active.
    pub(crate) fn forget_unrecorded(&mut self) {
        self.scan.forgets = true;
        self.begin_scan();
    }

    /// Removes a connection that is neither committed nor pending. Returns whether it was removed.
    #[cold]
    fn forget_if_unrecorded(&mut self, id: u32) -> bool {
        self.writer.cancel(id);
        let entry = &self.entries[id];
        let goes = !entry.record.is_recorded() && !entry.waits();
        if goes {
            self.remove(id);
        }
        goes
    }

    /// Finds a connection. If a scan is running, first updates the entry as the scan would.
    #[inline(always)]
    pub(crate) fn find_current(&mut self, flow: Flow) -> Option<u32> {
        let id = self.find(flow)?;
        if self.scan.forgets && self.forget_if_unrecorded(id) {
            return None;
        }
        self.inherit(id);
        Some(id)
    }

    /// Starts a scan from the first entry, even if one is running.
    pub(crate) fn begin_scan(&mut self) {
        self.scan.left = self.entries.ids();
    }

    pub(crate) fn is_scanning(&self) -> bool {
        self.scan.is_running()
    }

    /// Starts a scan if this ATM has silent connections, unless one is running.
    pub(crate) fn scan_silent(&mut self) {
        if self.timers.active
            && self.timers.wheel.len(ExpiryQueue::Silent) > 0
            && !self.scan.is_running()
        {
            self.begin_scan();
        }
    }

    /// Scans the next slice, and returns the ids of its connections.
    pub(crate) fn scan_some(&mut self) -> Vec<u32> {
        self.counts.clients.scan_some(&self.entries);
        self.sticky.scan_some(self.latest);
        let left = &mut self.scan.left;
        let len = if self.scan.forgets {
            FORGET_SLICE
        } else {
            SLICE
        };
        let slice = left.start..left.end.min(left.start.saturating_add(len));
        left.start = slice.end;
        if self.scan.forgets {
            for id in slice.clone() {
                self.forget_if_unrecorded(id);
            }
        }
        let ids: Vec<_> = slice
            .filter(|id| self.entries[*id].state != FlowState::Gone)
            .collect();
        for &id in &ids {
            self.inherit(id);
            let entry = &self.entries[id];
            if self.writer.has_missed(id, entry) {
                self.schedule_write(id);
            }
            let entry = &self.entries[id];
            if self.timers.active
                && entry.queue().is_some()
                && self.timers.wheel.is_queued(id) != self.timers.queue_of(entry).is_some()
            {
                self.set_state(id, entry.state, entry.seen);
            }
        }
        if !self.scan.is_running() {
            (self.scan, self.entries.stale) = (TableScan::OVER, IdSet::default());
            self.writer
                .sort_inherited(SLICE, &self.entries, &mut self.timers);
        }
        ids
    }

    /// Moves a connection into the current epoch, if it still belongs to an earlier one.
    #[inline(always)]
    pub(crate) fn inherit(&mut self, id: u32) {
        if self.entries.stale.is_used() {
            self.inherit_if_stale(id);
        }
    }

    #[cold]
    fn inherit_if_stale(&mut self, id: u32) {
        if !self.entries.stale.contains(id) {
            return;
        }
        self.entries.stale.remove(id);
        let entry = &self.entries[id];
        let only = self.scan.only.as_ref();
        let users = only.map(|only| only.get(&entry.flow.service()).copied().unwrap_or_default());
        if entry.state == FlowState::Gone
            || entry.waits()
            || users.is_some_and(|users| !users.overlaps(entry.users))
        {
            return;
        }
        let is_others = self.timers.owners.of(entry.flow.service()) == ExpiryOwner::Other;
        match users {
            // Its close must not be repeated when the address comes back.
            Some(RefSet::ALL) if is_others => self.sync(id, SyncEvent::NewEpoch),
            None => self.sync(id, SyncEvent::NewEpoch),
            Some(RefSet::ALL) => self.sync(id, SyncEvent::NewRole),
            Some(_) => {}
        }
        self.restart(id, self.scan.ownership_began);
    }
}
