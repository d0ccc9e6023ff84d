//! Connects the rules for the active ATM's lease to a clock and to a lease cell. The data plane's
//! cell follows that one (`node_lease/keeper.rs`).
//!
//! Invariant: only this module writes the cell, and only while it holds the lock on the rules. The
//! age sent with a granted vote therefore covers every extension that the data plane has seen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dataplane::{Clock, LeaseCell};
use model::Instant;
use model::ids::{Epoch, NodeId};
use model::lease::{Lease, LeaseRules, LoneReport, Round, Term, Voters};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tracing::trace;

use super::node_lease::NodeLeaseKeeper;

/// The lease state of this process, shared by all clones.
#[derive(Clone)]
pub(crate) struct LeaseKeeper {
    rules: Arc<Mutex<LeaseRules>>,
    cell: Arc<LeaseCell>,
    node_leases: NodeLeaseKeeper,
    clock: Arc<dyn Clock>,
    /// The longest gap between two appends from the current leader, in nanoseconds.
    longest_silence: Arc<AtomicU64>,
    /// The log index of the entry that defines the voters. Written only under the `rules` lock.
    voters_at: Arc<AtomicU64>,
    /// For each follower, the send time of the last append that it acknowledged with its log synced
    /// to disk.
    synced: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
}

impl LeaseKeeper {
    /// Creates the lease state for a process that starts now.
    pub(crate) fn new(
        me: NodeId,
        cell: Arc<LeaseCell>,
        node_leases: NodeLeaseKeeper,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let rules = LeaseRules::new(me, Voters::new(), clock.now());
        Self {
            rules: Arc::new(Mutex::new(rules)),
            cell,
            node_leases,
            clock,
            longest_silence: Arc::default(),
            voters_at: Arc::default(),
            synced: Arc::default(),
        }
    }

    /// Sets the voters from the membership entry at index `at`. Ignores an older entry and an empty
    /// voter list.
    pub(crate) fn set_voters(&self, at: u64, voters: Voters) {
        let mut rules = self.rules();
        let known = self.voters_at.load(Ordering::Relaxed);
        if at >= known && !voters.is_empty() {
            self.voters_at.store(at, Ordering::Relaxed);
            self.node_leases.set_voters(at, &voters);
            rules.set_voters(voters);
        }
    }

    /// Records that the log was truncated at index `from`. If that removed the latest membership
    /// entry, the next call of `set_voters` is accepted whatever its index.
    pub(crate) fn log_truncated(&self, from: u64) {
        let _rules = self.rules();
        self.node_leases.log_truncated(from);
        if self.voters_at.load(Ordering::Relaxed) >= from {
            self.voters_at.store(0, Ordering::Relaxed);
        }
    }

    /// Records the arrival of an append of this age. Must be called before Raft sees the append.
    pub(crate) fn append_received(&self, age: Duration) {
        let now = self.clock.now();
        let mut rules = self.rules();
        if let Some(last) = rules.last_append() {
            let silence = u64::try_from(now.saturating_since(last).as_nanos()).unwrap_or(u64::MAX);
            self.longest_silence.fetch_max(silence, Ordering::Relaxed);
        }
        rules.append_received(age, now);
    }

    /// Resets the longest heartbeat gap when this ATM starts to follow a new leader.
    pub(crate) fn leader_changed(&self) {
        self.longest_silence.store(0, Ordering::Relaxed);
    }

    /// Returns the longest gap between the arrivals of two appends from the current leader.
    pub(crate) fn longest_silence(&self) -> Duration {
        Duration::from_nanos(self.longest_silence.load(Ordering::Relaxed))
    }

    /// Records a granted vote, and returns the lease age to include in the vote response. Must be
    /// called before the response is sent.
    pub(crate) fn vote_granted(&self, term: Term) -> Duration {
        let mut rules = self.rules();
        rules.vote_granted(term, self.clock.now())
    }

    /// Returns true if a heartbeat of `term` may be acknowledged without the disk. See
    /// [`LeaseRules::may_acknowledge`].
    pub(crate) fn may_acknowledge(&self, term: Term, stored: Term) -> bool {
        self.rules().may_acknowledge(term, stored)
    }

    /// Records that this process is requesting votes for `term`.
    pub(crate) fn campaign_started(&self, term: Term) {
        self.rules().campaign_started(term);
    }

    /// Records that this process has just received a vote from `from`.
    pub(crate) fn grant_received(&self, term: Term, from: NodeId, age: Duration) {
        self.rules()
            .grant_received(term, from, age, self.clock.now());
    }

    /// Returns the arrival time of the last append from any leader.
    pub(crate) fn last_append(&self) -> Option<Instant> {
        self.rules().last_append()
    }

    /// Returns the time since the last append, or `None` if none has ever arrived.
    pub(crate) fn silence(&self) -> Option<Duration> {
        let last_append_at = self.last_append()?;
        Some(self.clock.now().saturating_since(last_append_at))
    }

    /// Starts a round of `term`. Must be called before its bytes are sent.
    pub(crate) fn start_round(&self, term: Term) -> Round {
        self.rules().start_round(term, self.clock.now())
    }

    /// Records that a follower acknowledged a round, which may extend the lease.
    pub(crate) fn round_acknowledged(&self, round: Round, from: NodeId, report: LoneReport) {
        self.update(|rules, now| rules.response_received(round, from, report, now));
    }

    /// Runs `change` on the rules with the current time, and gives the resulting lease to the data
    /// plane.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut LeaseRules, Instant) -> T) -> T {
        let mut rules = self.rules();
        let result = change(&mut rules, self.clock.now());
        if rules.take_revocation() {
            self.revoke();
        }
        self.publish(&mut rules);
        result
    }

    /// Returns the report for an acknowledgement, whose append must already be recorded.
    pub(crate) fn lone_report(&self) -> LoneReport {
        self.rules().lone_report(self.clock.now())
    }

    /// Returns the member that serves alone. See [`LeaseRules::lone_member`].
    pub(crate) fn lone_member(&self, within: Duration) -> Option<NodeId> {
        self.rules().lone_member(within, self.clock.now())
    }

    /// Returns the highest epoch that an ATM may have used without the group.
    pub(crate) fn used_epoch(&self) -> Epoch {
        self.rules().used_epoch()
    }

    /// Returns true if a Raft quorum has acknowledged a round that was sent less than `within` ago.
    pub(crate) fn has_quorum(&self, within: Duration) -> bool {
        let now = self.clock.now();
        let contact = self.rules().quorum_contact(now);
        contact.is_some_and(|sent| now < sent + within)
    }

    /// Records that a follower acknowledged an append with no disk sync pending.
    pub(crate) fn round_synced(&self, from: NodeId, sent: Instant) {
        let mut synced = self.synced.lock();
        let last = synced.entry(from).or_insert(sent);
        *last = sent.max(*last);
    }

    /// Returns true if the follower has acknowledged an append sent less than `within` ago, with
    /// its log synced to disk.
    pub(crate) fn has_synced_ack(&self, from: NodeId, within: Duration) -> bool {
        let synced = self.synced.lock();
        synced
            .get(&from)
            .is_some_and(|sent| self.clock.now().saturating_since(*sent) < within)
    }

    /// Records that this process leads `term` and wants to become active.
    pub(crate) fn elected(&self, term: Term) {
        self.rules().elected(term, self.clock.now());
    }

    /// Returns the time by which all earlier leases have expired. See [`LeaseRules::wait_until`].
    pub(crate) fn wait_until(&self, term: Term, longest: Duration) -> Option<Instant> {
        self.rules().wait_until(term, longest)
    }

    /// Starts ownership of `epoch`. From now on, acknowledged rounds extend its lease.
    pub(crate) fn ownership_begun(&self, term: Term, epoch: Epoch, length: Duration) {
        let mut rules = self.rules();
        rules.ownership_begun(term, epoch, length);
        self.publish(&mut rules);
    }

    /// Revokes the lease at once, and stops extending it. That fences the data plane, unless it has
    /// a node lease.
    pub(crate) fn ownership_ended(&self) {
        let mut rules = self.rules();
        rules.ownership_ended(self.clock.now());
        self.revoke();
    }

    fn revoke(&self) {
        self.cell.revoke();
        self.node_leases.active_lease_changed();
        trace!(target: "lease", now_ns = self.clock.now().as_nanos(), "ended");
    }

    /// Records the loss of leadership. The remaining lease stays valid, because the next leader
    /// waits for it to expire.
    pub(crate) fn deposed(&self) {
        self.rules().deposed();
    }

    /// Extends the lease of a single-member group, which gets no acknowledgements. Has no effect in
    /// a larger group.
    pub(crate) fn refresh(&self) {
        let mut rules = self.rules();
        self.publish(&mut rules);
    }

    /// Subscribes to the beginnings and revocations of the lease.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.cell.changes()
    }

    /// Returns this ATM's latest lease as the active one, which may have expired.
    pub(crate) fn current(&self) -> Option<Lease> {
        self.cell.read()
    }

    /// Returns the remaining lease time, or zero if there is no lease.
    pub(crate) fn left(&self) -> Duration {
        self.current().map_or(Duration::ZERO, |lease| {
            lease.until.saturating_since(self.clock.now())
        })
    }

    fn publish(&self, rules: &mut LeaseRules) {
        let Some(lease) = rules.lease(self.clock.now()) else {
            return;
        };
        // `extend` fails if the cell holds another epoch or a deadline that is at least as late.
        // `grant` also rejects the second case, so the deadline never moves backwards.
        let later =
            self.cell.extend(lease.epoch, lease.until) || self.cell.grant(lease.epoch, lease.until);
        if later {
            let (now_ns, until_ns) = (self.clock.now().as_nanos(), lease.until.as_nanos());
            trace!(target: "lease", epoch = lease.epoch.0, now_ns, until_ns, "held");
            if !self.node_leases.active_lease_changed() {
                rules.epoch_spent(lease.epoch);
            }
        }
    }

    fn rules(&self) -> MutexGuard<'_, LeaseRules> {
        self.rules.lock()
    }
}
