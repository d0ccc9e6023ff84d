//! The lease, which prevents split brain. It decides how long the active ATM may forward, and how
//! long a new leader must wait for older leases to expire.
//!
//! Each process has one [`LeaseRules`], to which the Raft transport reports appends and votes. The
//! safety argument is in docs/design/failover.md. The `lease_simulation` test checks it under 5 %
//! clock drift, pauses, leadership transfers and restarts.
//!
//! Invariant: a lease of term T is extended only by heartbeat rounds of term T that a quorum
//! acknowledged, and never after this process has granted a vote in a later term. The only
//! exception is the lease from a tie-breaker (`standalone`).

mod standalone;
mod succession;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::ids::{Epoch, NodeId};
use model::lease::Lease;
use model::planted::Bug;
use model::{Instant, planted};
use standalone::Standalone;
pub use standalone::StandaloneReport;
use succession::Succession;

/// A Raft term.
pub type Term = u64;

/// The maximum amount by which any ATM's clock may run fast or slow, in percent. This is the
/// lease's only timing assumption.
pub const CLOCK_RATE_ERROR_PERCENT: u32 = 5;

/// Returns how long to wait on a fast clock to be sure that `lease` has elapsed on a slow clock:
/// `lease * (1 + e) / (1 - e)`, where `e` is the maximum clock rate error.
pub fn lease_wait(lease: Duration) -> Duration {
    // Add a nanosecond, because the division rounds down.
    lease * (100 + CLOCK_RATE_ERROR_PERCENT) / (100 - CLOCK_RATE_ERROR_PERCENT)
        + Duration::from_nanos(1)
}

/// The Raft voters: one set, or two during a membership change (joint consensus). A quorum is a
/// majority of every set.
pub type Voters = Vec<BTreeSet<NodeId>>;

/// One append or heartbeat that a leader sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Round {
    pub term: Term,
    /// A timestamp taken before the first byte was sent.
    pub sent: Instant,
    /// A lower bound on the time since any lease was last supported. The receiver passes it to
    /// [`LeaseRules::append_received`]. Only a round of age zero extends a lease.
    pub age: Duration,
}

/// The lease state of one process. It computes the process's own lease, how long to wait for older
/// leases after an election, and the age reported with each vote (the time since this process last
/// supported a lease).
#[derive(Clone, Debug)]
pub struct LeaseRules {
    me: NodeId,
    voters: Voters,
    /// Arrival time of the latest append from any leader.
    last_append: Option<Instant>,
    /// The latest known time at which this or another process may have helped extend a lease: the
    /// latest of (a) to (d) in docs/design/failover.md. A vote's age counts from this instant.
    last_supported: Instant,
    /// The highest term in which this process has voted, got new voters or heard of a lease. Leases
    /// of lower terms are never extended again.
    fence: Term,
    campaign: Option<Campaign>,
    leading: Option<Leading>,
    standalone: Standalone,
    succession: Succession,
}

/// An election in which this process is a candidate. `grants` holds, for each vote received, the
/// latest time at which the voter may have supported an older lease.
#[derive(Clone, Debug)]
struct Campaign {
    term: Term,
    grants: BTreeMap<NodeId, Instant>,
}

/// State kept while this process is the Raft leader.
#[derive(Clone, Debug)]
struct Leading {
    term: Term,
    since: Instant,
    /// For each follower, the send time of the latest heartbeat round that it acknowledged.
    rounds: BTreeMap<NodeId, Instant>,
    leader_epoch: Option<ActiveEpoch>,
}

#[derive(Clone, Copy, Debug)]
struct ActiveEpoch {
    epoch: Epoch,
    length: Duration,
}

impl LeaseRules {
    /// Creates the state for a process that started at `started` and has not voted or held a lease
    /// since.
    pub fn new(me: NodeId, voters: Voters, started: Instant) -> Self {
        Self {
            me,
            voters,
            last_append: None,
            last_supported: started,
            fence: 0,
            campaign: None,
            leading: None,
            standalone: Standalone::default(),
            succession: Succession::default(),
        }
    }

    /// Updates the voters from a membership entry of `term`. Call this before the entry is sent to
    /// any follower (ADR-0001).
    ///
    /// Leases of older terms are not extended any more. These voters may have acknowledged such a
    /// term as learners, after its successor was elected without them.
    pub fn set_voters(&mut self, term: Term, voters: Voters) {
        self.raise_fence(term);
        self.voters = voters;
    }

    /// Records the arrival of an append from any leader. `age` is that of its [`Round`].
    ///
    /// Call this before passing the append to Raft, so that no acknowledgement can precede the
    /// timestamp.
    pub fn append_received(&mut self, age: Duration, now: Instant) {
        self.last_append = self.last_append.max(Some(now));
        self.support(now.saturating_sub(age));
        // A non-zero age means that the leader is not claiming the VIPs. Another ATM may still hold
        // a cluster lease, though, if a quorum can form without this ATM.
        if age.is_zero() || self.is_quorum(|id| id != self.me) {
            self.standalone.successor_heard = Some(now);
        }
    }

    /// Returns the arrival time of the latest append from any leader.
    pub fn last_append(&self) -> Option<Instant> {
        self.last_append
    }

    /// Records that Raft granted another node a vote in `term`. Call this before sending the
    /// response.
    ///
    /// Stops this process from extending its leases of older terms. Returns the age to send with
    /// the vote: the time since this process last supported any lease.
    pub fn vote_granted(&mut self, term: Term, now: Instant) -> Duration {
        self.raise_fence(term);
        now.saturating_since(self.last_supported)
    }

    /// Returns true if this process may acknowledge a heartbeat of `term` without a disk write. It
    /// may do so unless it has voted in a later term.
    ///
    /// `stored` is the term of the vote on disk, which accounts for votes cast before a restart.
    /// Read it after calling [`Self::append_received`] for the heartbeat.
    pub fn may_acknowledge(&self, term: Term, stored: Term) -> bool {
        term >= self.fence.max(stored)
    }

    /// Records that this process is a candidate in `term`, and has therefore voted for itself.
    pub fn campaign_started(&mut self, term: Term) {
        if self
            .campaign
            .as_ref()
            .is_some_and(|campaign| campaign.term >= term)
        {
            return;
        }
        self.raise_fence(term);
        let own = self.last_supported;
        self.campaign = Some(Campaign {
            term,
            grants: BTreeMap::from([(self.me, own)]),
        });
    }

    /// Records a vote for this process in `term`. `age` is the time since the voter last supported
    /// a lease, and `now` is the arrival time of the response.
    pub fn grant_received(&mut self, term: Term, from: NodeId, age: Duration, now: Instant) {
        self.campaign_started(term);
        if let Some(campaign) = self
            .campaign
            .as_mut()
            .filter(|campaign| campaign.term == term)
        {
            // The voter's clock may drift too, but the margin in `lease_wait` already covers that
            // (ADR-0001).
            let at = now.saturating_sub(age);
            let grant = campaign.grants.entry(from).or_insert(at);
            *grant = (*grant).max(at);
            self.support(at);
        }
    }

    /// Records that this process is the Raft leader of `term` and intends to become active. A
    /// leader that is stepping down must not call this, because its successor would then have to
    /// wait a full lease duration.
    pub fn elected(&mut self, term: Term, now: Instant) {
        if self
            .leading
            .as_ref()
            .is_some_and(|leading| leading.term >= term)
        {
            return;
        }
        self.campaign_started(term);
        self.leading = Some(Leading {
            term,
            since: now,
            rounds: BTreeMap::new(),
            leader_epoch: None,
        });
    }

    /// Starts a round of `term`. Call this before the append is sent.
    ///
    /// Until [`Self::elected`] is called, a round's age is derived from the ages reported with the
    /// votes. Such rounds cannot extend a lease, so they do not delay the next leader.
    pub fn start_round(&self, term: Term, now: Instant) -> Round {
        let claims = self.leading.as_ref().is_some_and(|it| it.term == term)
            || self.standalone.lease.is_some();
        // A leader that has resumed its term after a restart has no votes.
        let has_campaigned = self.campaign.as_ref().is_some_and(|it| it.term == term);
        let supported = self
            .supported_before(term)
            .or(has_campaigned.then_some(self.last_supported));
        let supported = supported.filter(|_| !claims);
        Round {
            term,
            sent: now,
            age: now.saturating_since(supported.unwrap_or(now)),
        }
    }

    /// Records that follower `from` acknowledged `round`.
    pub fn round_acknowledged(&mut self, round: Round, from: NodeId) {
        let Round { term, sent, age } = round;
        if age.is_zero()
            && let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term)
        {
            let latest = leading.rounds.entry(from).or_insert(sent);
            *latest = (*latest).max(sent);
        }
    }

    /// Returns the time by which all leases of older terms will have expired, or `None` if this
    /// process is not the leader of `term`.
    ///
    /// `longest` is the duration of the longest lease that an earlier owner may hold. It is zero if
    /// the previous epoch was ended cleanly, or if there was none.
    ///
    /// If fewer than a quorum of voters reported an age (for example, because the votes were
    /// counted before a restart), the full wait is measured from the election.
    pub fn wait_until(&self, term: Term, longest: Duration) -> Option<Instant> {
        let leading = self
            .leading
            .as_ref()
            .filter(|leading| leading.term == term)?;
        if longest.is_zero() || planted::is(Bug::NoLeaseWait) {
            return Some(leading.since);
        }
        let supported = self.supported_before(term);
        Some(supported.unwrap_or(leading.since) + lease_wait(longest))
    }

    /// Starts the lease of `epoch`. From now on, each heartbeat round of `term` that a quorum
    /// acknowledges extends it to `length` after the round's send time.
    ///
    /// Call this only after the catch-up barrier and the lease wait. A lease from the tie-breaker
    /// continues in the new epoch.
    pub fn ownership_begun(&mut self, term: Term, epoch: Epoch, length: Duration) {
        if let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term) {
            leading.leader_epoch = Some(ActiveEpoch { epoch, length });
        }
    }

    /// Ends the lease at `now`. The end time is kept, because only later messages can show that
    /// another ATM has taken over.
    pub fn ownership_ended(&mut self, now: Instant) {
        if let Some(leading) = self.leading.as_mut() {
            leading.leader_epoch = None;
        }
        self.standalone.lease = None;
        if let Some(held) = &mut self.standalone.held {
            held.until = held.until.min(now);
        }
    }

    /// Records that this process is no longer the Raft leader.
    pub fn deposed(&mut self) {
        self.leading = None;
    }

    /// Returns the current lease, which may already have expired. It ends one lease duration after
    /// the send time of the latest heartbeat round that a quorum acknowledged.
    ///
    /// Returns `None` if this ATM is not active, has voted in a later term, or has no acknowledged
    /// round yet. These rules do not apply while the tie-breaker renews the lease.
    pub fn lease(&mut self, now: Instant) -> Option<Lease> {
        let mut lease = self.standalone_lease_in_latest_epoch();
        if lease.is_some_and(|lease| now < lease.until) {
            self.record_own_term();
        }
        if let Some((granted, sent)) = self.quorum_lease(now) {
            self.support(sent);
            self.record_own_lease(granted.epoch);
            let own = lease.get_or_insert(granted);
            if own.epoch == granted.epoch {
                own.until = own.until.max(granted.until);
            }
        }
        if self.standalone.lease.is_some() {
            self.standalone.lease = lease;
        }
        let both = self.standalone.held.into_iter().chain(lease);
        self.standalone.held = both.max_by_key(|lease| (lease.epoch, lease.until));
        lease
    }

    /// Returns the lease granted by the quorum, and the send time of the round that last extended
    /// it.
    pub(crate) fn quorum_lease(&self, now: Instant) -> Option<(Lease, Instant)> {
        let leading = self
            .leading
            .as_ref()
            .filter(|leading| leading.term >= self.fence)?;
        let ActiveEpoch { epoch, length } = leading.leader_epoch?;
        let sent = self.quorum_sent(leading, now)?;
        let until = sent + length;
        self.may_hold(epoch, length, now)
            .then_some((Lease { epoch, until }, sent))
    }

    /// Returns the send time of the latest heartbeat round that a quorum acknowledged.
    fn quorum_sent(&self, leading: &Leading, now: Instant) -> Option<Instant> {
        if self.standalone.needs_second && self.is_sole_voter() {
            return leading.rounds.values().copied().max();
        }
        self.latest_of_quorum(&leading.rounds, now)
    }

    /// Returns the latest send time up to which a quorum has acknowledged, given each voter's time
    /// in `rounds`. This process's own time is `now`.
    fn latest_of_quorum(
        &self,
        rounds: &BTreeMap<NodeId, Instant>,
        now: Instant,
    ) -> Option<Instant> {
        self.voters
            .iter()
            .map(|set| {
                let mut sent: Vec<Option<Instant>> = set
                    .iter()
                    .map(|id| {
                        if *id == self.me {
                            Some(now)
                        } else {
                            rounds.get(id).copied()
                        }
                    })
                    .collect();
                sent.sort_unstable_by(|a, b| b.cmp(a));
                sent.get(set.len() / 2).copied().flatten()
            })
            .min()
            .flatten()
    }

    /// Returns true if `has` holds for a majority of every voter set. Returns false while the
    /// voters are unknown.
    fn is_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        !self.voters.is_empty()
            && self
                .voters
                .iter()
                .all(|set| set.iter().filter(|id| has(**id)).count() > set.len() / 2)
    }

    /// Returns the latest time at which a lease older than `term` may have been supported, or
    /// `None` unless a quorum has voted for this process in `term`.
    fn supported_before(&self, term: Term) -> Option<Instant> {
        let campaign = self.campaign.as_ref().filter(|it| it.term == term)?;
        let has_won = self.is_quorum(|id| campaign.grants.contains_key(&id));
        campaign.grants.values().copied().max().filter(|_| has_won)
    }

    fn support(&mut self, at: Instant) {
        self.last_supported = self.last_supported.max(at);
    }

    fn raise_fence(&mut self, term: Term) {
        self.fence = self.fence.max(term);
    }
}

#[cfg(test)]
mod tests {
    use model::testing::ms;

    use super::*;

    const LEASE: Duration = Duration::from_millis(100);

    fn round(term: Term, sent_ms: u64) -> Round {
        Round {
            term,
            sent: ms(sent_ms),
            age: Duration::ZERO,
        }
    }

    fn three(me: u64) -> LeaseRules {
        LeaseRules::new(
            NodeId(me),
            vec![BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)])],
            ms(1000),
        )
    }

    /// Returns the rules of node 1, which was elected in term 5 at 2000 ms and began epoch 1.
    fn leader() -> LeaseRules {
        let mut rules = three(1);
        rules.elected(5, ms(2000));
        rules.ownership_begun(5, Epoch(1), LEASE);
        rules
    }

    fn lease_until(until_ms: u64) -> Option<Lease> {
        let (epoch, until) = (Epoch(1), ms(until_ms));
        Some(Lease { epoch, until })
    }

    #[test]
    fn a_lease_counts_from_the_send_time_of_the_youngest_quorum_round() {
        let mut rules = leader();
        assert_eq!(rules.lease(ms(2010)), None);
        rules.round_acknowledged(round(5, 2005), NodeId(2));
        assert_eq!(rules.lease(ms(2010)), lease_until(2105));
        rules.round_acknowledged(round(5, 2001), NodeId(3));
        assert_eq!(rules.lease(ms(2020)), lease_until(2105));
    }

    #[test]
    fn rounds_of_another_term_extend_nothing() {
        let mut rules = leader();
        rules.round_acknowledged(round(6, 2005), NodeId(2));
        assert_eq!(rules.lease(ms(2010)), None);
    }

    #[test]
    fn a_granted_vote_fences_the_lease_of_the_voter() {
        let mut rules = leader();
        rules.round_acknowledged(round(5, 2050), NodeId(2));
        assert!(rules.lease(ms(2051)).is_some());
        // The lease may be valid until 2150, so the vote's age must count from the round sent at
        // 2050.
        assert_eq!(rules.vote_granted(6, ms(2060)), Duration::from_millis(10));
        rules.round_acknowledged(round(5, 2059), NodeId(3));
        assert_eq!(rules.lease(ms(2061)), None);
    }

    #[test]
    fn a_restarted_voter_counts_from_its_start() {
        let mut rules = three(2);
        assert_eq!(rules.vote_granted(6, ms(1003)), Duration::from_millis(3));
    }

    #[test]
    fn the_winner_waits_for_the_latest_of_a_quorum() {
        let mut rules = three(2);
        rules.append_received(Duration::ZERO, ms(1500));
        rules.campaign_started(6);
        // An append from a stale leader has no effect.
        rules.append_received(Duration::ZERO, ms(1900));
        rules.elected(6, ms(1650));
        assert_eq!(
            rules.wait_until(6, LEASE),
            Some(ms(1650) + lease_wait(LEASE)),
            "no quorum of ages"
        );
        rules.grant_received(6, NodeId(3), Duration::ZERO, ms(1600));
        assert_eq!(
            rules.wait_until(6, LEASE),
            Some(ms(1600) + lease_wait(LEASE))
        );
        assert_eq!(rules.wait_until(6, Duration::ZERO), Some(ms(1650)));
        assert_eq!(rules.wait_until(7, LEASE), None);
    }

    #[test]
    fn a_leader_that_only_passes_the_leadership_on_adds_nothing_to_the_wait() {
        let (mut witness, mut backup) = (three(2), three(3));
        backup.append_received(Duration::ZERO, ms(1500));
        witness.campaign_started(6);
        let age = backup.vote_granted(6, ms(1600));
        witness.grant_received(6, NodeId(3), age, ms(1600));
        backup.append_received(witness.start_round(6, ms(1610)).age, ms(1610));
        assert_eq!(backup.last_append(), Some(ms(1610)));
        backup.campaign_started(7);
        let age = witness.vote_granted(7, ms(1620));
        assert_eq!(age, Duration::from_millis(120), "as its voter reported");
        backup.grant_received(7, NodeId(2), age, ms(1620));
        backup.elected(7, ms(1620));
        assert_eq!(
            backup.wait_until(7, LEASE),
            Some(ms(1500) + lease_wait(LEASE))
        );
    }

    #[test]
    fn a_round_from_before_the_claim_extends_nothing() {
        let mut rules = three(1);
        rules.grant_received(5, NodeId(2), Duration::from_millis(200), ms(2000));
        let early = rules.start_round(5, ms(2001));
        rules.elected(5, ms(2001));
        let late = rules.start_round(5, ms(2001));
        rules.ownership_begun(5, Epoch(1), LEASE);
        rules.round_acknowledged(early, NodeId(2));
        assert_eq!(rules.lease(ms(2010)), None);
        rules.round_acknowledged(late, NodeId(2));
        assert!(rules.lease(ms(2010)).is_some());
    }

    #[test]
    fn a_winner_that_does_not_know_the_voters_waits_the_whole_time() {
        let mut rules = LeaseRules::new(NodeId(2), Voters::new(), ms(1000));
        rules.campaign_started(6);
        rules.elected(6, ms(1650));
        assert_eq!(
            rules.wait_until(6, LEASE),
            Some(ms(1650) + lease_wait(LEASE))
        );
        rules.ownership_begun(6, Epoch(1), LEASE);
        assert_eq!(rules.lease(ms(1700)), None);
    }

    #[test]
    fn a_group_of_one_extends_its_own_lease() {
        let mut rules = LeaseRules::new(NodeId(1), vec![BTreeSet::from([NodeId(1)])], ms(1000));
        rules.elected(1, ms(1010));
        rules.ownership_begun(1, Epoch(1), LEASE);
        assert_eq!(rules.lease(ms(1020)), lease_until(1120));
    }

    #[test]
    fn the_voters_of_a_later_term_extend_no_lease() {
        for (term, expected) in [(5, lease_until(3100)), (6, None)] {
            let mut rules = leader();
            rules.round_acknowledged(round(5, 3000), NodeId(4));
            rules.set_voters(term, vec![[1, 2, 4].map(NodeId).into()]);
            assert_eq!(rules.lease(ms(3010)), expected);
        }
    }

    #[test]
    fn a_joint_membership_needs_both_majorities() {
        let sets = vec![
            BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)]),
            BTreeSet::from([NodeId(1), NodeId(4), NodeId(5)]),
        ];
        let mut rules = LeaseRules::new(NodeId(1), sets, ms(0));
        rules.elected(1, ms(10));
        rules.ownership_begun(1, Epoch(1), LEASE);
        rules.round_acknowledged(round(1, 20), NodeId(2));
        assert_eq!(rules.lease(ms(30)), None);
        rules.round_acknowledged(round(1, 25), NodeId(5));
        assert_eq!(rules.lease(ms(30)).map(|lease| lease.until), Some(ms(120)));
    }
}
