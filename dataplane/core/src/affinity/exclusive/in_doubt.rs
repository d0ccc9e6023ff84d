//! Tracks connection keys that are *in doubt*: the log may contain or later commit a record for the
//! key, but the connection table has no matching entry. This happens if an open record was
//! abandoned, or if an entry was evicted before its close record was committed.
//!
//! A connection with such a key must not go to its hashed server without a record, because the next
//! active ATM would use the old record and choose another server (ADR-0032). The doubt ends when
//! the log commits an open record, which creates an entry. It also ends when the log commits a
//! close record after all open records.
//!
//! The first record of a key wins in the log. A connection that does not wait for its own record
//! must therefore use the server of the abandoned one (ADR-0051).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use model::Instant;
use model::ids::{ServerId, VirtualServiceId};

use crate::Sink;
use crate::conntrack::{Connections, ExpiryOwner, SyncState};
use crate::flow::Flow;
use crate::gate::TxPermit;

/// Once this many keys are in doubt, no records are requested for other keys. Records that are
/// already in flight can still push the count over this limit.
const KEYS_MAX: usize = 1 << 18;
/// The time after which a close record is requested for a key in doubt. It is long enough for
/// several elections.
const PATIENCE: Duration = Duration::from_secs(5);
/// The time between two passes over the keys.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// The number of keys examined per call, which takes about 100 µs.
const SLICE: usize = 256;

/// The keys in doubt.
#[derive(Debug)]
pub(crate) struct InDoubt {
    keys: BTreeMap<Flow, Doubt>,
    /// The keys that were added or removed. `None` unless the kernel has bindings for them.
    pub(crate) changed: Option<Vec<Flow>>,
    last_commit: Instant,
    next_pass: Instant,
    /// The key after which the current pass continues.
    cursor: Bound<Flow>,
}

#[derive(Clone, Copy, Debug)]
struct Doubt {
    /// Set if an open record may be in flight, unless a close record is known to follow it.
    may_open: bool,
    /// Set if a close record has been requested in this epoch, and is not committed yet.
    is_closing: bool,
    abandoned: Abandoned,
    since: Instant,
}

/// The servers in the abandoned open records of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abandoned {
    None,
    One(ServerId),
    Several,
}

impl Abandoned {
    /// Returns whether all the records name `server`.
    pub(super) fn agrees_with(self, server: ServerId) -> bool {
        self == Self::None || self == Self::One(server)
    }
}

impl InDoubt {
    pub(super) fn new() -> Self {
        Self {
            keys: BTreeMap::new(),
            changed: None,
            last_commit: Instant::BOOT,
            next_pass: Instant::BOOT,
            cursor: Bound::Unbounded,
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Flow> {
        self.keys.keys().copied()
    }

    pub(crate) fn contains(&self, flow: Flow) -> bool {
        self.keys.contains_key(&flow)
    }

    /// Returns whether a record may be requested for this key.
    pub(crate) fn has_capacity_for(&self, flow: Flow) -> bool {
        self.keys.len() < KEYS_MAX || self.contains(flow)
    }

    pub(super) fn abandoned(&self, flow: Flow) -> Abandoned {
        self.keys
            .get(&flow)
            .map_or(Abandoned::None, |it| it.abandoned)
    }

    /// Notes that an open record was abandoned, although it may still be committed.
    pub(super) fn note_abandoned(&mut self, flow: Flow, server: ServerId, now: Instant) {
        let doubt = self.insert(flow, now);
        doubt.may_open = true;
        doubt.abandoned = match doubt.abandoned.agrees_with(server) {
            true => Abandoned::One(server),
            false => Abandoned::Several,
        };
    }

    /// Notes that an entry was removed while its close record is in flight.
    pub(super) fn note_evicted(&mut self, flow: Flow, now: Instant) {
        let doubt = self.insert(flow, now);
        (doubt.is_closing, doubt.since) = (true, now);
    }

    /// Applies a committed open record. Returns whether this ATM has requested a later close
    /// record.
    pub(crate) fn apply_open(&mut self, flow: Flow, now: Instant) -> bool {
        self.last_commit = now;
        let Some(doubt) = self.keys.get(&flow).copied() else {
            return false;
        };
        if !doubt.is_closing {
            self.remove(flow);
        }
        doubt.is_closing
    }

    pub(crate) fn apply_close(&mut self, flow: Flow, now: Instant) {
        self.last_commit = now;
        let Some(doubt) = self.keys.get_mut(&flow).filter(|doubt| doubt.is_closing) else {
            return;
        };
        if doubt.may_open {
            (doubt.is_closing, doubt.since) = (false, now);
        } else {
            self.remove(flow);
        }
    }

    /// Abandons the close records in flight for services whose epoch has ended. The keys stay in
    /// doubt.
    pub(crate) fn end_epoch(&mut self, is_over: impl Fn(VirtualServiceId) -> bool) {
        for (flow, doubt) in &mut self.keys {
            doubt.is_closing &= !is_over(flow.service());
        }
    }

    /// Removes the keys of services that have switched to ECMP. The log refuses their old records.
    pub(crate) fn forget(&mut self, is_ecmp: impl Fn(VirtualServiceId) -> bool) {
        let keys = self.keys.keys().copied();
        let shared: Vec<Flow> = keys.filter(|flow| is_ecmp(flow.service())).collect();
        for flow in shared {
            self.remove(flow);
        }
    }

    /// Returns when [`close_some`](Self::close_some) is due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        (!self.keys.is_empty()).then_some(self.next_pass)
    }

    /// Delays the next pass, because no record can be requested right now.
    pub(crate) fn postpone(&mut self, now: Instant) {
        self.next_pass = now + PASS_INTERVAL;
    }

    /// Requests close records for the next slice of keys that have been in doubt too long.
    pub(crate) fn close_some<S: Sink>(
        &mut self,
        connections: &Connections,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        for _ in 0..SLICE {
            let mut rest = self.keys.range_mut((self.cursor, Bound::Unbounded));
            let Some((&flow, doubt)) = rest.next() else {
                self.cursor = Bound::Unbounded;
                return self.postpone(now);
            };
            self.cursor = Bound::Excluded(flow);
            // Do not repeat the request while the log is stalled: the last close record is delayed,
            // not lost.
            let is_in_flight = doubt.is_closing && self.last_commit <= doubt.since;
            let is_ours = connections.owners().of(flow.service()) == ExpiryOwner::Local;
            if !is_ours || is_in_flight || now < doubt.since + PATIENCE {
                continue;
            }
            match connections.get(flow) {
                Some(entry) if entry.record == SyncState::Committed => {
                    self.remove(flow);
                }
                // The key is in use, and its connection must not be closed.
                Some(_) => {}
                None => {
                    if !permit.close(flow.key()) {
                        return self.postpone(now);
                    }
                    (doubt.may_open, doubt.is_closing, doubt.since) = (false, true, now);
                }
            }
        }
    }

    fn remove(&mut self, flow: Flow) {
        if self.keys.remove(&flow).is_some()
            && let Some(changed) = &mut self.changed
        {
            changed.push(flow);
        }
    }

    fn insert(&mut self, flow: Flow, now: Instant) -> &mut Doubt {
        if !self.contains(flow)
            && let Some(changed) = &mut self.changed
        {
            changed.push(flow);
        }
        self.keys.entry(flow).or_insert(Doubt {
            may_open: false,
            is_closing: false,
            abandoned: Abandoned::None,
            since: now,
        })
    }
}
