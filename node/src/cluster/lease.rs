//! Connects this process's [`Leases`] to a clock, and to the lease cell that the engine reads.
//!
//! Invariant: only this module writes the cell, and only under the lock on the leases. No other
//! lock is taken while that one is held.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dataplane::{Clock, LeaseCell};
use failover::lease::{LeaseRules, Round, StandaloneReport, Term, Voters};
use failover::leases::{Leases, SentTable};
use failover::node_leases::rules::Renewal;
use model::Instant;
use model::ids::{Epoch, NodeId};
use model::lease::Lease;
use model::state::State;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tracing::trace;

use crate::timing::Timing;

/// The leases of this process, shared by all clones.
#[derive(Clone)]
pub(crate) struct LeaseKeeper {
    leases: Arc<Mutex<Leases>>,
    pub(super) cell: Arc<LeaseCell>,
    pub(super) clock: Arc<dyn Clock>,
    /// The longest gap between two appends from the current leader, in nanoseconds.
    longest_silence: Arc<AtomicU64>,
    /// The last table sent to the engine, or `None` if renewals need not report it.
    pub(super) sent_table: watch::Sender<Option<SentTable>>,
    /// The renewal to send, or `None` if there is no lease to renew or request.
    pub(super) renewal: watch::Sender<Option<Renewal>>,
    /// Wakes the controller when a lease begins or ends, or when a report, a lease age or the reply
    /// to a heartbeat arrives.
    pub(crate) news: Arc<Notify>,
    /// Signals that the engine has stopped before its deadline; see [`Leases::take_cut_short`].
    pub(crate) cut_short: Arc<Notify>,
}

impl LeaseKeeper {
    /// Creates the leases for a new run of the node `me`. The token `start` identifies the run.
    pub(crate) fn new(
        me: NodeId,
        start: String,
        timing: Timing,
        cell: Arc<LeaseCell>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let leases = Leases::new(me, start, timing.lease, timing.detection, clock.now());
        Self {
            leases: Arc::new(Mutex::new(leases)),
            cell,
            clock,
            longest_silence: Arc::default(),
            sent_table: watch::Sender::default(),
            renewal: watch::Sender::default(),
            news: Arc::default(),
            cut_short: Arc::default(),
        }
    }

    /// Runs `change` with the current time, and gives the resulting lease to the engine.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Leases, Instant) -> T) -> T {
        let mut leases = self.leases.lock();
        let before = [leases.leader_lease(), self.cell.read()];
        let result = change(&mut leases, self.clock.now());
        let now = self.clock.now();
        let (forwarding, leader) = (leases.refresh(now), leases.leader_lease());
        self.write_cell(forwarding);
        if leases.take_cut_short() {
            self.cut_short.notify_one();
        }
        match leader.map(|it| (it.epoch.0, it.until.as_nanos())) {
            _ if leader == before[0] => {}
            Some((epoch, until_ns)) => {
                trace!(target: "lease", epoch, now_ns = now.as_nanos(), until_ns, "held");
            }
            None => trace!(target: "lease", now_ns = self.clock.now().as_nanos(), "ended"),
        }
        let valid = |lease: Option<Lease>| lease.filter(|it| now < it.until).map(|it| it.epoch);
        if before.map(valid) != [leader, forwarding].map(valid) {
            self.news.notify_one();
        }
        result
    }

    /// Runs `work` while this ATM is fenced. The next update restores what is left of the lease.
    pub(crate) fn while_fenced<T>(&self, work: impl FnOnce() -> T) -> T {
        let _no_updates = self.leases.lock();
        self.cell.shorten(self.clock.now());
        work()
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Leases) -> T) -> T {
        read(&self.leases.lock())
    }

    /// See [`Leases::set_voters`].
    pub(crate) fn set_voters(&self, term: Term, at: u64, voters: Voters) {
        self.leases
            .lock()
            .set_voters(term, at, voters, self.clock.now());
    }

    /// See [`Leases::voters_reported`].
    pub(crate) fn voters_reported(&self, term: Term, at: u64, voters: Voters) {
        self.leases
            .lock()
            .voters_reported(term, at, voters, self.clock.now());
    }

    /// See [`Leases::log_truncated`].
    pub(crate) fn log_truncated(&self, from: u64) {
        self.leases.lock().log_truncated(from);
    }

    /// Records the arrival of an append with the given `age`. Must be called before Raft processes
    /// the append.
    pub(crate) fn append_received(&self, age: Duration) {
        let now = self.clock.now();
        let mut rules = self.rules();
        if let Some(last) = rules.last_append() {
            let silence = u64::try_from(now.saturating_since(last).as_nanos()).unwrap_or(u64::MAX);
            self.longest_silence.fetch_max(silence, Ordering::Relaxed);
        }
        rules.append_received(age, now);
    }

    /// See [`LeaseRules::served_term`].
    pub(crate) fn served_term(&self) -> Term {
        self.rules().served_term()
    }

    /// Records the `served` term from a message whose vote, of the term `vote`, is plausible. No
    /// leader has served in a later term than that, and believing so would fence this ATM for good.
    pub(crate) fn served_term_heard(&self, served: Term, vote: Term) {
        if served <= vote && served > self.served_term() {
            self.update(|it, now| it.leader.served_term_heard(served, now));
        }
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

    /// Returns true if a heartbeat of `term` may be acknowledged without waiting for the disk. See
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

    /// Starts a round in `term`. Must be called before the round's messages are sent.
    pub(crate) fn start_round(&self, term: Term) -> Round {
        self.rules().start_round(term, self.clock.now())
    }

    /// Records that a follower acknowledged a round, which may extend the lease.
    pub(crate) fn round_acknowledged(&self, round: Round, from: NodeId, report: StandaloneReport) {
        self.update(|it, now| it.leader.response_received(round, from, report, now));
    }

    /// Returns the report to send in an acknowledgement. The append must already be recorded.
    pub(crate) fn standalone_report(&self) -> StandaloneReport {
        self.rules().standalone_report(self.clock.now())
    }

    /// Records that a follower acknowledged an append with no disk sync pending.
    pub(crate) fn round_synced(&self, from: NodeId, sent: Instant) {
        self.leases.lock().round_synced(from, sent);
    }

    /// Returns true if the follower has acknowledged an append sent less than `within` ago, with
    /// its log synced to disk.
    pub(crate) fn has_synced_ack(&self, from: NodeId, within: Duration) -> bool {
        self.read(|it| it.has_synced(from, self.clock.now().saturating_sub(within)))
    }

    /// Returns the epoch of this process's unrevoked node lease in `state`.
    pub(crate) fn own_lease(&self, state: &State) -> Option<Epoch> {
        self.read(|it| it.own_lease(state))
    }

    /// Updates the leases from the state in use. Call this before sending that state's forwarding
    /// table to the engine.
    pub(crate) fn state_changed(&self, state: &State) {
        self.update(|it, _| it.state_changed(state));
    }

    /// Records that all of `state` has been sent to the engine.
    pub(crate) fn table_sent(&self, state: &State) {
        self.sent_table
            .send_replace(self.read(|it| it.sent_table(state)));
    }

    /// Sends the renewal immediately, even if it has not changed.
    pub(crate) fn renew_now(&self) {
        self.renewal.send_if_modified(|renewal| renewal.is_some());
    }

    /// Returns the latest lease that this ATM held while active. It may have expired.
    pub(crate) fn current(&self) -> Option<Lease> {
        self.read(Leases::leader_lease)
    }

    /// Returns true if this ATM leads, and a quorum has acknowledged a round within `lease`.
    pub(crate) fn has_quorum(&self, lease: Duration) -> bool {
        self.has_quorum_at(self.clock.now(), lease)
    }

    pub(crate) fn has_quorum_at(&self, now: Instant, lease: Duration) -> bool {
        let contact = self.rules().quorum_contact(now);
        contact.is_some_and(|sent| now < sent + lease)
    }

    /// Returns the remaining lease time, or zero if there is no lease.
    pub(crate) fn left(&self) -> Duration {
        self.current().map_or(Duration::ZERO, |lease| {
            lease.until.saturating_since(self.clock.now())
        })
    }

    fn write_cell(&self, lease: Option<Lease>) {
        let cell = &self.cell;
        match (cell.read(), lease) {
            (known, lease) if known == lease => {}
            (_, None) => cell.revoke(),
            (Some(known), Some(lease)) if known.epoch == lease.epoch => {
                if !cell.extend(lease.epoch, lease.until) {
                    cell.shorten(lease.until);
                }
            }
            (_, Some(lease)) => {
                cell.grant(lease.epoch, lease.until);
            }
        }
    }

    fn rules(&self) -> MappedMutexGuard<'_, LeaseRules> {
        MutexGuard::map(self.leases.lock(), |it| &mut it.leader)
    }
}
