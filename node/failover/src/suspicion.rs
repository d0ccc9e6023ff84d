//! The failure detector. It decides when a quorum suspects that the leader has failed, and which
//! voter then starts an election (docs/design/failover.md).
//!
//! A voter suspects a leader whose heartbeats have stopped, or whose host refuses connections. A
//! voter campaigns only if it is part of a quorum that suspects the leader of the same term. Within
//! that quorum only the best [`Candidacy`] campaigns, which avoids split votes.
//!
//! Safety does not depend on this module: Raft and the lease are correct no matter which voter
//! campaigns, or when. The detector only speeds up failovers and avoids unnecessary ones.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use model::Instant;
use model::ids::NodeId;

use crate::lease::{Term, Voters};

/// Minimum interval between the elections that one voter starts because it suspects the leader.
/// This limits the disruption from a flapping leader. Raft's own election timeout is not affected.
pub const CAMPAIGN_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The position of the last entry in a voter's log. A more up-to-date log compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    pub term: Term,
    pub index: u64,
}

/// How suitable a voter is as the next leader. A better candidacy compares greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidacy {
    /// Compared first, because a voter rejects a candidate whose log is behind its own.
    pub log: LogEnd,
    /// False if the voter would have to transfer leadership, as a witness does.
    pub can_serve: bool,
}

/// One voter's record of which voters suspect the current leader.
#[derive(Clone, Debug)]
pub struct FailureDetector {
    me: NodeId,
    /// How long a peer's suspicion stays valid. Peers resend it for as long as they suspect the
    /// leader.
    validity: Duration,
    voters: Voters,
    /// The term of the leader that this voter follows.
    followed: Option<Term>,
    own: Option<Candidacy>,
    others: BTreeMap<NodeId, PeerSuspicion>,
    last_campaign: Option<Instant>,
}

/// The latest suspicion received from another voter.
#[derive(Clone, Copy, Debug)]
struct PeerSuspicion {
    term: Term,
    candidacy: Candidacy,
    at: Instant,
}

impl FailureDetector {
    /// Creates a detector that follows no leader yet. A peer's suspicion expires after `validity`.
    pub fn new(me: NodeId, validity: Duration) -> Self {
        Self {
            me,
            validity,
            voters: Voters::new(),
            followed: None,
            own: None,
            others: BTreeMap::new(),
            last_campaign: None,
        }
    }

    /// Sets the term of the current leader, if there is one, and the voters. A change of leader
    /// clears this voter's own suspicion.
    pub fn follow(&mut self, leader: Option<Term>, voters: Voters) {
        if self.followed != leader {
            self.followed = leader;
            self.own = None;
        }
        self.others
            .retain(|id, _| voters.iter().any(|set| set.contains(id)));
        self.voters = voters;
    }

    /// Sets this voter's own suspicion. Pass its candidacy if it suspects the leader, or
    /// `None` if it does not.
    pub fn set_own_suspicion(&mut self, candidacy: Option<Candidacy>) {
        self.own = candidacy;
    }

    pub fn suspects_leader(&self) -> bool {
        self.own.is_some()
    }

    /// Records that voter `from` suspects the leader of `term`. Keeps one entry per voter, and
    /// ignores non-voters.
    pub fn record_suspicion(
        &mut self,
        from: NodeId,
        term: Term,
        candidacy: Candidacy,
        now: Instant,
    ) {
        if from != self.me && self.is_voter(from) {
            self.others.insert(
                from,
                PeerSuspicion {
                    term,
                    candidacy,
                    at: now,
                },
            );
        }
    }

    /// Returns true if this voter should start an election now. Returns true at most once per
    /// [`CAMPAIGN_INTERVAL_MIN`].
    pub fn try_campaign(&mut self, now: Instant) -> bool {
        let due = self
            .last_campaign
            .is_none_or(|at| now.saturating_since(at) >= CAMPAIGN_INTERVAL_MIN);
        let campaigns = due && self.candidate(now) == Some(self.me);
        if campaigns {
            self.last_campaign = Some(now);
        }
        campaigns
    }

    /// Returns the voters that are known to suspect the current leader, and their candidacies.
    pub fn suspecting(&self, now: Instant) -> BTreeMap<NodeId, Candidacy> {
        let is_current = |suspicion: &PeerSuspicion| {
            Some(suspicion.term) == self.followed
                && now.saturating_since(suspicion.at) < self.validity
        };
        let others = self
            .others
            .iter()
            .filter(|(_, suspicion)| is_current(suspicion));
        let own = self.own.map(|candidacy| (self.me, candidacy));
        others
            .map(|(id, suspicion)| (*id, suspicion.candidacy))
            .chain(own)
            .collect()
    }

    /// Returns the voter that should campaign: the suspecting voter with the best candidacy, with
    /// the lowest ID breaking ties. Returns `None` unless a quorum that includes this voter
    /// suspects the leader.
    fn candidate(&self, now: Instant) -> Option<NodeId> {
        self.followed.and(self.own)?;
        let suspecting = self.suspecting(now);
        let quorum = self.is_voter(self.me)
            && self.voters.iter().all(|set| {
                set.iter().filter(|id| suspecting.contains_key(id)).count() > set.len() / 2
            });
        let best = suspecting
            .into_iter()
            .max_by_key(|(id, candidacy)| (*candidacy, Reverse(*id)));
        best.filter(|_| quorum).map(|(id, _)| id)
    }

    fn is_voter(&self, id: NodeId) -> bool {
        self.voters.iter().any(|set| set.contains(&id))
    }
}

/// The longest time that a voter leaves an election undisturbed, and that a candidate waits for a
/// vote. It bounds the disk sync that an election can contain.
pub const ELECTION_WAIT_MAX: Duration = Duration::from_secs(5);

/// Exponential backoff for the elections that Raft's timeout starts.
///
/// An election contains a disk sync on each voter. With a fixed timeout, slow disks let each
/// election be cancelled by the next one.
#[derive(Clone, Copy, Debug, Default)]
pub struct ElectionBackoff {
    last_vote: Option<Instant>,
    /// The number of votes since this voter last had a leader.
    undecided: u32,
    syncs_until: Instant,
}

impl ElectionBackoff {
    /// Records that a vote has reached the disk: for an elected leader, or for a candidate.
    pub fn record_vote(&mut self, is_for_leader: bool, now: Instant) {
        self.last_vote = Some(now);
        self.undecided = match is_for_leader {
            true => 0,
            false => self.undecided.saturating_add(1),
        };
    }

    /// Records that a slow disk `took` this long for that vote. The other voters' disks are
    /// probably as slow, and the election needs up to three more syncs.
    pub fn record_slow_sync(&mut self, took: Duration, now: Instant) {
        self.syncs_until = now + 3 * took.min(ELECTION_WAIT_MAX);
    }

    /// Returns true while slow disks explain the silence of the other voters.
    pub fn awaits_syncs(&self, now: Instant) -> bool {
        now < self.syncs_until
    }

    /// Returns true if the latest election has had its time. The first gets `timeout`, and each
    /// further one twice as much, up to [`ELECTION_WAIT_MAX`].
    pub fn has_elapsed(&self, timeout: Duration, now: Instant) -> bool {
        let factor = 2_u32.saturating_pow(self.undecided.saturating_sub(1));
        let wait = timeout.saturating_mul(factor).min(ELECTION_WAIT_MAX);
        self.last_vote.is_none_or(|at| now >= at + wait) && !self.awaits_syncs(now)
    }

    /// Returns how long the winner waits for its claim to be committed, which needs the same disks.
    /// The first attempt gets `timeout`, and later ones twice the time since the election.
    pub fn claim_timeout(&self, timeout: Duration, now: Instant) -> Duration {
        let elapsed = now.saturating_since(self.last_vote.unwrap_or(now));
        (2 * elapsed).min(ELECTION_WAIT_MAX).max(timeout)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use model::testing::ms;

    use super::*;

    const VALIDITY: Duration = Duration::from_millis(40);

    fn log(index: u64) -> Candidacy {
        Candidacy {
            log: LogEnd { term: 3, index },
            can_serve: true,
        }
    }

    fn voters(n: u64) -> Voters {
        vec![(1..=n).map(NodeId).collect::<BTreeSet<_>>()]
    }

    /// Returns the detector of voter `me` out of `n` voters, following the leader of term 7.
    fn voter(me: u64, n: u64) -> FailureDetector {
        let mut rules = FailureDetector::new(NodeId(me), VALIDITY);
        rules.follow(Some(7), voters(n));
        rules
    }

    #[test]
    fn elections_back_off_until_there_is_a_leader() {
        let (mut backoff, timeout) = (ElectionBackoff::default(), Duration::from_millis(400));
        assert!(backoff.has_elapsed(timeout, ms(0)));
        let waits = [400, 800, 1600, 3200].into_iter().chain([5000; 40]);
        for (is_for_leader, wait) in waits.map(|it| (false, it)).chain([(true, 400)]) {
            backoff.record_vote(is_for_leader, ms(0));
            assert!(!backoff.has_elapsed(timeout, ms(wait - 1)));
            assert!(backoff.has_elapsed(timeout, ms(wait)));
        }
    }

    #[test]
    fn one_suspicion_is_not_enough() {
        let mut rules = voter(2, 3);
        rules.set_own_suspicion(Some(log(5)));
        assert!(!rules.try_campaign(ms(0)), "alone");
        rules.record_suspicion(NodeId(3), 7, log(5), ms(1));
        assert!(rules.try_campaign(ms(1)), "with another");
    }

    #[test]
    fn a_voter_campaigns_only_if_it_suspects_the_leader_itself() {
        let mut rules = voter(2, 5);
        for other in [3, 4, 5] {
            rules.record_suspicion(NodeId(other), 7, log(5), ms(0));
        }
        assert!(!rules.try_campaign(ms(0)), "this voter hears the leader");
    }

    #[test]
    fn the_longest_log_campaigns_and_the_lowest_id_breaks_ties() {
        for (own, others, who) in [(5, 5, 2), (5, 6, 3), (6, 5, 2)] {
            let (mut two, mut three) = (voter(2, 3), voter(3, 3));
            two.set_own_suspicion(Some(log(own)));
            three.set_own_suspicion(Some(log(others)));
            two.record_suspicion(NodeId(3), 7, log(others), ms(0));
            three.record_suspicion(NodeId(2), 7, log(own), ms(0));
            let stand = (two.try_campaign(ms(0)), three.try_campaign(ms(0)));
            assert_eq!(stand, (who == 2, who == 3), "{own} {others}");
        }
        assert!(
            LogEnd { term: 4, index: 1 } > log(9).log,
            "a later term is longer"
        );
    }

    #[test]
    fn a_witness_campaigns_only_with_the_longer_log() {
        for (index, who) in [(4, 3), (5, 3), (6, 2)] {
            let witness = Candidacy {
                can_serve: false,
                ..log(index)
            };
            let (mut two, mut three) = (voter(2, 3), voter(3, 3));
            two.set_own_suspicion(Some(witness));
            three.set_own_suspicion(Some(log(5)));
            two.record_suspicion(NodeId(3), 7, log(5), ms(0));
            three.record_suspicion(NodeId(2), 7, witness, ms(0));
            let stand = (two.try_campaign(ms(0)), three.try_campaign(ms(0)));
            assert_eq!(stand, (who == 2, who == 3), "{index}");
        }
    }

    #[test]
    fn expired_suspicions_and_those_of_other_terms_are_ignored() {
        let mut rules = voter(2, 3);
        rules.set_own_suspicion(Some(log(5)));
        rules.record_suspicion(NodeId(3), 6, log(5), ms(0));
        assert!(!rules.try_campaign(ms(0)), "of the leader before");
        rules.record_suspicion(NodeId(3), 7, log(5), ms(0));
        assert!(!rules.try_campaign(ms(40)), "expired");
        rules.record_suspicion(NodeId(3), 7, log(5), ms(40));
        rules.follow(Some(8), voters(3));
        assert!(!rules.try_campaign(ms(41)), "a new leader is not suspected");
        rules.follow(None, voters(3));
        rules.set_own_suspicion(Some(log(5)));
        assert!(!rules.try_campaign(ms(42)), "there is no leader to suspect");
    }

    #[test]
    fn a_voter_that_hears_the_leader_again_does_not_campaign() {
        let mut rules = voter(2, 3);
        rules.set_own_suspicion(Some(log(5)));
        rules.set_own_suspicion(None);
        rules.record_suspicion(NodeId(3), 7, log(5), ms(0));
        assert!(!rules.try_campaign(ms(0)));
    }

    #[test]
    fn a_leader_that_is_suspected_again_and_again_costs_one_election_in_the_pause() {
        let mut rules = voter(2, 3);
        let mut elections = 0;
        for at in 0..5_000 {
            rules.follow(Some(7 + at), voters(3));
            rules.set_own_suspicion(Some(log(5)));
            rules.record_suspicion(NodeId(3), 7 + at, log(5), ms(at));
            elections += u32::from(rules.try_campaign(ms(at)));
        }
        assert_eq!(elections, 5);
    }

    #[test]
    fn a_quorum_needs_both_voter_sets_and_ignores_non_voters() {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let mut rules = FailureDetector::new(NodeId(2), VALIDITY);
        rules.follow(Some(7), vec![set(&[1, 2, 3]), set(&[1, 4, 5])]);
        rules.set_own_suspicion(Some(log(5)));
        rules.record_suspicion(NodeId(3), 7, log(5), ms(0));
        rules.record_suspicion(NodeId(9), 7, log(5), ms(0));
        assert!(!rules.try_campaign(ms(0)), "nobody of the second set");
        rules.record_suspicion(NodeId(4), 7, log(4), ms(0));
        rules.record_suspicion(NodeId(5), 7, log(4), ms(0));
        assert!(rules.try_campaign(ms(0)));

        let mut outsider = FailureDetector::new(NodeId(9), VALIDITY);
        outsider.follow(Some(7), voters(3));
        outsider.set_own_suspicion(Some(log(9)));
        outsider.record_suspicion(NodeId(2), 7, log(5), ms(0));
        outsider.record_suspicion(NodeId(3), 7, log(5), ms(0));
        assert!(!outsider.try_campaign(ms(0)), "no voter");
    }

    /// When the leader of three ATMs dies, only one backup campaigns, even if their messages are
    /// delayed.
    #[test]
    fn at_most_one_of_two_campaigns() {
        for (own, others) in (0..8).flat_map(|a| (0..8).map(move |b| (a, b))) {
            let (mut two, mut three) = (voter(2, 3), voter(3, 3));
            two.set_own_suspicion(Some(log(own)));
            three.set_own_suspicion(Some(log(others)));
            let mut stood = 0;
            for at in 0..8 {
                two.record_suspicion(NodeId(3), 7, log(others), ms(at));
                stood += u32::from(two.try_campaign(ms(at)));
                three.record_suspicion(NodeId(2), 7, log(own), ms(at));
                stood += u32::from(three.try_campaign(ms(at)));
            }
            assert_eq!(stood, 1, "{own} {others}");
        }
    }

    #[test]
    fn the_first_election_on_slow_disks_gets_three_syncs() {
        let (mut backoff, timeout) = (ElectionBackoff::default(), Duration::from_millis(300));
        backoff.record_vote(false, ms(0));
        backoff.record_slow_sync(Duration::from_secs(1), ms(0));
        assert!(!backoff.has_elapsed(timeout, ms(2999)));
        assert!(backoff.has_elapsed(timeout, ms(3000)));
    }
}
