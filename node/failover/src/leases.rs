//! The two leases of one process. A quorum or the tie-breaker renews the *leader lease*. A *node
//! lease* also lets a follower forward. The engine's *forwarding lease* is derived from both.
//!
//! Invariant: after each change, the caller keeps its lock until it has passed the result of
//! [`Leases::refresh`] to the engine. The age sent with a vote therefore accounts for every lease
//! extension that the engine has seen.

use std::collections::BTreeMap;
use std::time::Duration;

use model::Instant;
use model::ids::{Epoch, NodeId};
use model::lease::Lease;
use model::state::State;

use crate::lease::{LeaseRules, Term, Voters};
use crate::node_leases::rules::{ForwardingRules, Grantor, Progress, Renewal, Reply};
use crate::node_leases::supervisor::Supervisor;

/// Maximum number of membership entries to keep. Each voter change takes two entries, and the next
/// change begins only after the new voter has applied the log.
const MEMBERSHIPS_MAX: usize = 64;

/// The lease state of one atmd process.
#[derive(Debug)]
pub struct Leases {
    me: NodeId,
    /// The token that identifies this run of atmd.
    start: String,
    length: Duration,
    /// The rules of the leader lease, to which Raft's transport reports appends and votes.
    pub leader: LeaseRules,
    pub(crate) forwarding: ForwardingRules,
    pub(crate) grantor: Grantor,
    pub(crate) supervisor: Supervisor,
    /// The latest leader lease, or `None` if it was revoked. `leader_epoch` is the highest epoch of
    /// any leader lease so far.
    leader_lease: Option<Lease>,
    leader_epoch: Epoch,
    /// The deadline of the forwarding lease, if the lease was valid at the last refresh.
    valid_until: Option<Instant>,
    /// The log index of the entry that defines the voters.
    voters_at: u64,
    /// The voters of each membership entry that may still be unapplied, by log index.
    memberships: BTreeMap<u64, Voters>,
    /// For each follower, the send time of the last append that it acknowledged with a synced log.
    synced: BTreeMap<NodeId, Instant>,
    /// False if the configuration needs no node leases, in which case a revocation is not a
    /// failure.
    is_needed: bool,
    lapses: u64,
    is_cut_short: bool,
}

/// A forwarding table sent to the engine in a cluster that has or needs node leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentTable {
    pub progress: Progress,
    /// This process's node lease in the forwarding table.
    pub lease: Option<Epoch>,
}

impl Leases {
    /// Creates the lease state for member `me`, whose process starts at `now` with the token
    /// `start`. `length` is the lease duration. An ATM's lease is revoked if the ATM is silent for
    /// `detection`.
    pub fn new(
        me: NodeId,
        start: String,
        length: Duration,
        detection: Duration,
        now: Instant,
    ) -> Self {
        Self {
            me,
            length,
            leader: LeaseRules::new(me, Voters::new(), now),
            forwarding: ForwardingRules::new(me, start.clone()),
            grantor: Grantor::new(now),
            supervisor: Supervisor::new(me, detection, now),
            start,
            leader_lease: None,
            leader_epoch: Epoch(0),
            valid_until: None,
            voters_at: 0,
            memberships: BTreeMap::new(),
            synced: BTreeMap::new(),
            is_needed: false,
            lapses: 0,
            is_cut_short: false,
        }
    }

    /// Updates both leases, and returns the forwarding lease, which may have expired. For a sole
    /// voter, the call itself extends the lease.
    pub fn refresh(&mut self, now: Instant) -> Option<Lease> {
        if self.leader.take_revocation() {
            self.leader_lease = None;
        }
        if self.leader.take_superseded() {
            // The clock that kept the leader lease valid also measures the grants.
            self.forwarding.discard_grants(now);
            self.is_cut_short = true;
        }
        // A revoked epoch never resumes, and a deadline never moves back.
        let held = self.leader_lease;
        let later = self.leader.lease(now).filter(|next| {
            next.epoch > self.leader_epoch
                || held.is_some_and(|it| it.epoch == next.epoch && it.until < next.until)
        });
        let forwarding = &mut self.forwarding;
        if let Some(next) = later {
            (self.leader_lease, self.leader_epoch) = (later, next.epoch);
            let is_plain = !forwarding.has_node_leases() && !forwarding.is_leaving();
            if is_plain && next.epoch <= forwarding.released() {
                self.leader.epoch_spent(next.epoch);
            }
        }
        let lease = forwarding.lease(self.leader_lease, now);
        let until = lease.map(|lease| lease.until).filter(|until| now < *until);
        let before = std::mem::replace(&mut self.valid_until, until);
        let is_wanted = forwarding.has_node_leases() && !forwarding.is_leaving();
        let is_taken = until.is_none() && self.is_needed;
        if is_wanted && before.is_some_and(|before| before <= now || is_taken) {
            self.lapses += 1;
            self.is_cut_short |= before > Some(now);
        }
        lease
    }

    /// Returns whether the cluster has ended a lease before its deadline since the last call. This
    /// ATM may then have claimed addresses that others own (ADR-0057).
    pub const fn take_cut_short(&mut self) -> bool {
        std::mem::replace(&mut self.is_cut_short, false)
    }

    /// Returns the latest leader lease, which may have expired, or `None` if it was revoked.
    pub const fn leader_lease(&self) -> Option<Lease> {
        self.leader_lease
    }

    /// Revokes the leader lease. That fences the engine, unless it has a node lease.
    pub fn end_leader_lease(&mut self, now: Instant) {
        self.leader.ownership_ended(now);
        self.leader_lease = None;
    }

    /// Updates the voters to match the membership entry of `term` at log index `at`, unless a later
    /// entry is known. Call this before the entry is sent or acknowledged.
    pub fn set_voters(&mut self, term: Term, at: u64, voters: Voters, now: Instant) {
        self.voters_reported(term, at, voters, now);
        self.voters_at = self.voters_at.max(at);
    }

    /// Like [`Self::set_voters`], for the membership that Raft reports. That covers a start, a
    /// snapshot and a truncation. A late report may name a truncated entry, so the next report or
    /// entry replaces it even if that has a lower index.
    pub fn voters_reported(&mut self, term: Term, at: u64, voters: Voters, now: Instant) {
        if at < self.voters_at || voters.is_empty() {
            return;
        }
        self.supervisor.set_voters(&voters, now);
        self.memberships.split_off(&at);
        self.memberships.insert(at, voters.clone());
        if self.memberships.len() > MEMBERSHIPS_MAX {
            self.memberships.pop_first();
        }
        self.leader.set_voters(term, voters);
    }

    /// Discards the membership entries from index `from` onwards. If these include the latest
    /// entry, the next call to [`Self::set_voters`] takes effect regardless of its index.
    pub fn log_truncated(&mut self, from: u64) {
        self.memberships.split_off(&from);
        if self.voters_at >= from {
            self.voters_at = 0;
        }
    }

    /// Records that `from` has acknowledged the append sent at `sent`, with no disk sync pending.
    pub fn round_synced(&mut self, from: NodeId, sent: Instant) {
        let last = self.synced.entry(from).or_default();
        *last = sent.max(*last);
    }

    /// Returns true if `from` has acknowledged an append sent after `since`, with its log synced.
    pub fn has_synced(&self, from: NodeId, since: Instant) -> bool {
        self.synced.get(&from).is_some_and(|sent| *sent > since)
    }

    /// Returns true if `from` has acknowledged a heartbeat sent after `since`, and had by then been
    /// waiting for its disk for `least`.
    pub(crate) fn is_syncing(&self, from: NodeId, since: Instant, least: Duration) -> bool {
        let heard = self.leader.last_acknowledged(from);
        heard.is_some_and(|at| at > since && !self.has_synced(from, at.saturating_sub(least)))
    }

    /// Returns the epoch of this process's unrevoked node lease in `state`.
    pub fn own_lease(&self, state: &State) -> Option<Epoch> {
        self.forwarding.own_lease(state)
    }

    /// Updates the leases from `state`. Call this before sending that state's table to the engine.
    pub fn state_changed(&mut self, state: &State) {
        self.is_needed = state.needs_node_leases();
        self.forwarding.state_changed(state);
    }

    /// Describes the forwarding table of `state`, or returns `None` if node leases are not in use.
    pub fn sent_table(&self, state: &State) -> Option<SentTable> {
        (state.has_node_leases() || state.needs_node_leases()).then(|| SentTable {
            progress: Progress::from_state(state),
            lease: self.own_lease(state),
        })
    }

    /// Returns the highest epoch in which this process has permanently stopped forwarding.
    pub const fn released(&self) -> Epoch {
        self.forwarding.released()
    }

    /// Records that the engine has installed `table` and stopped sending in epochs up to
    /// `released`. Returns the renewal to send from now on. The caller sets its `recorded` field,
    /// and its `applied` field when sending.
    pub fn table_installed(&mut self, table: SentTable, released: Epoch) -> Renewal {
        self.forwarding.table_installed(table.lease);
        Renewal {
            node: self.me,
            start: self.start.clone(),
            lease: self.forwarding.renewable(),
            length: self.length,
            progress: table.progress,
            recorded: None,
            applied: 0,
            released,
            is_leaving: self.forwarding.is_leaving(),
        }
    }

    /// Replies to a renewal based on the replicated `state` at index `applied`. `voters` holds that
    /// state's voters, or `None` while forked. The returned flag is true if the renewal contains
    /// new information.
    pub fn reply(
        &mut self,
        renewal: Renewal,
        (state, applied): (&State, u64),
        voters: Option<Voters>,
        now: Instant,
    ) -> (Reply, bool) {
        self.memberships.retain(|at, _| *at > applied);
        let registered = state.members().get(&self.me);
        let has_caught_up = registered.is_some_and(|member| member.start == self.start);
        let voters = voters.filter(|_| has_caught_up).map(|mut voters| {
            voters.extend(self.memberships.values().flatten().cloned());
            voters
        });
        let voters = voters.unwrap_or_default();
        let mut reply = self.grantor.reply(state, &renewal, voters, now);
        // A lone ATM has ended the node leases only in its fork.
        let has_all_alone = self.leader.standalone_report(now).serving.is_some()
            && !self.forwarding.has_node_leases();
        reply.is_closed = renewal.lease.is_some_and(|lease| {
            let is_missing = state.leases().node_lease(lease).is_none();
            has_all_alone || (is_missing && applied >= renewal.applied)
        });
        (reply, self.supervisor.renewal_received(renewal, now))
    }

    /// Records the reply of `from` to the renewal of `lease` that was sent at `sent`.
    pub fn reply_received(
        &mut self,
        (lease, sent): (Option<Epoch>, Instant),
        from: NodeId,
        reply: Reply,
        now: Instant,
    ) {
        if let Some(lease) = lease {
            if reply.is_closed && self.forwarding.renewable() == Some(lease) {
                self.forwarding.discard_grants(now);
            }
            self.forwarding
                .reply_received(lease, sent, from, reply.voters);
        }
        self.supervisor.ages_received(from, &reply.ages, now);
    }

    /// Releases the node lease permanently. Does nothing and returns false if the cluster has no
    /// node leases.
    pub fn leave(&mut self) -> bool {
        if self.forwarding.has_node_leases() {
            self.forwarding.leave();
        }
        self.forwarding.is_leaving()
    }

    /// Returns the number of times that this ATM has lost a node lease unintentionally.
    pub const fn lapses(&self) -> u64 {
        self.lapses
    }

    /// Returns true if the state in use has or needs node leases.
    pub(super) const fn uses_node_leases(&self) -> bool {
        self.is_needed || self.forwarding.has_node_leases()
    }

    /// Returns true once all node leases that this ATM granted to other ATMs have expired.
    pub(crate) fn have_grants_expired(&self, state: &State, now: Instant) -> bool {
        now >= self.grantor.expiry(self.me, state)
    }
}

#[cfg(test)]
mod tests {
    use model::testing::ms;

    use super::*;

    #[test]
    fn a_late_report_of_a_truncated_membership_does_not_last() {
        let (length, now) = (Duration::from_millis(100), ms(1000));
        let with = |third| vec![[1, 2, third].map(NodeId).into()];
        for replace in [Leases::set_voters, Leases::voters_reported] {
            let mut leases = Leases::new(NodeId(1), String::new(), length, length, now);
            leases.set_voters(1, 110, with(3), now);
            leases.log_truncated(100);
            leases.voters_reported(1, 110, with(3), now);
            replace(&mut leases, 2, 103, with(4), now);
            assert_eq!(leases.memberships, BTreeMap::from([(103, with(4))]));

            let rules = &mut leases.leader;
            rules.elected(3, now);
            rules.ownership_begun(3, Epoch(1), length);
            let round = rules.start_round(3, now);
            rules.round_acknowledged(round, NodeId(3));
            assert_eq!(rules.lease(now), None);
            rules.round_acknowledged(round, NodeId(4));
            assert!(rules.lease(now).is_some());
        }
    }
}
