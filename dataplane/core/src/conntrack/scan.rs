//! A new ownership or a new table concerns every connection. A million of them take some 30 ms, so
//! they are reviewed in slices, with packets in between.
//!
//! Invariant: what an earlier ownership knew of a connection decides nothing. A packet or a record has
//! its connection inherited at once, and one that is not inherited yet neither ends nor gives way.

use std::ops::Range;

use model::Instant;

use super::entry::{Flow, FlowState, SyncState};
use super::wheel::ExpiryQueue;
use super::{Connections, Offers};

/// Entries in one slice: about 100 µs.
const SLICE: u32 = 1024;
/// The same where each may be removed, with its rules in the kernel.
const FORGET_SLICE: u32 = 128;

/// How far the review is.
#[derive(Debug)]
pub(super) struct TableScan {
    left: Range<u32>,
    /// One bit for each entry that this ownership has yet to inherit. Empty when the review is over.
    stale: Vec<u64>,
    ownership_began: Instant,
    /// The connections that no other ATM knows of are to go.
    forgets: bool,
}

impl TableScan {
    pub(super) const OVER: Self = Self {
        left: 0..0,
        stale: Vec::new(),
        ownership_began: Instant::BOOT,
        forgets: false,
    };

    pub(super) fn is_running(&self) -> bool {
        !self.left.is_empty()
    }

    pub(super) const fn is_inheriting(&self) -> bool {
        !self.stale.is_empty()
    }

    pub(super) fn is_stale(&self, id: u32) -> bool {
        self.stale
            .get(id as usize / 64)
            .is_some_and(|bits| bits >> (id % 64) & 1 == 1)
    }

    /// Notes that the state of an entry is of this ownership.
    pub(super) fn refresh(&mut self, id: u32) {
        if let Some(bits) = self.stale.get_mut(id as usize / 64) {
            *bits &= !(1 << (id % 64));
        }
    }
}

impl Connections {
    /// A new epoch: every connection has its full guarantee again, whatever was known of it, and
    /// counts when it speaks. The caller took out those that waited.
    pub(crate) fn begin_ownership(&mut self, now: Instant) {
        if std::mem::take(&mut self.scan.forgets) {
            // The other ownership was shorter than the review, and what it ended must not come back.
            for id in self.scan.left.clone() {
                self.forget_if_unrecorded(id);
            }
        }
        self.sticky.begin_ownership(now);
        self.active = true;
        self.latest = now;
        self.next_sweep = now;
        self.wheel.skip_to(now);
        self.scan.stale = vec![u64::MAX; self.entries.len().div_ceil(64)];
        self.scan.ownership_began = now;
        self.begin_scan();
    }

    /// Another ATM is active: what it was not told of ends there.
    pub(crate) fn forget_unrecorded(&mut self) {
        self.scan.forgets = true;
        self.begin_scan();
    }

    /// Returns whether it is gone.
    #[cold]
    fn forget_if_unrecorded(&mut self, id: u32) -> bool {
        let entry = &self.entries[id as usize];
        let goes = entry.record != SyncState::Committed && !entry.waits();
        if goes {
            self.remove(id);
        }
        goes
    }

    /// Finds the connection of a record, as it will be when the review is over.
    #[inline(always)]
    pub(crate) fn find_current(&mut self, flow: Flow) -> Option<u32> {
        let id = self.find(flow)?;
        if self.scan.forgets && self.forget_if_unrecorded(id) {
            return None;
        }
        self.inherit(id);
        Some(id)
    }

    /// Takes which servers offer which services.
    pub(crate) fn set_offers(&mut self, offers: Offers) {
        if self.offers != offers {
            self.offers = offers;
            self.begin_scan();
        }
    }

    /// Begins with the first entry, also if a review is under way.
    pub(crate) fn begin_scan(&mut self) {
        self.scan.left = 0..u32::try_from(self.entries.len()).unwrap_or(u32::MAX);
    }

    /// Reviews the next slice, and returns its connections.
    pub(crate) fn scan_some(&mut self) -> Vec<u32> {
        self.clients.scan_some(&self.entries);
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
            .filter(|id| self.entries[*id as usize].state != FlowState::Gone)
            .collect();
        for &id in &ids {
            self.inherit(id);
            let entry = &self.entries[id as usize];
            let queue = entry
                .state
                .queue(entry.protocol)
                .filter(|queue| *queue != ExpiryQueue::Leaving);
            if self.active
                && queue.is_some()
                && self.wheel.is_queued(id) != self.offers.contains(&entry.offer())
            {
                self.set_state(id, entry.state, entry.seen);
            }
        }
        if !self.scan.is_running() {
            self.scan = TableScan::OVER;
        }
        ids
    }

    /// Takes a connection over into this ownership, unless that has happened.
    #[inline(always)]
    pub(crate) fn inherit(&mut self, id: u32) {
        if self.scan.is_inheriting() {
            self.inherit_if_stale(id);
        }
    }

    #[cold]
    fn inherit_if_stale(&mut self, id: u32) {
        if self.scan.is_stale(id) {
            self.entries[id as usize].client_hop = None;
            self.set_state(id, FlowState::Inherited, self.scan.ownership_began);
        }
    }
}
