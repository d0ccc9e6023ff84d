//! Plans membership changes, one step at a time, until the cluster matches the ATMs in the current
//! configuration.
//!
//! Only the leader plans. Each step depends only on the membership and the configuration, so a new
//! leader resumes where the previous one stopped. A member is an ATM with one particular data
//! directory. A new name or directory makes it a new member, with an ID that was never used before
//! (ADR-0019).
//!
//! Invariants: a member becomes a voter only after it has caught up with the log, and no step
//! produces a voter set without a reachable majority. A voter may stop only once those that stay
//! are a majority (ADR-0059).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use model::ids::NodeId;
use model::planted;
use model::planted::Bug;

/// The name and peer address of an ATM.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerAddr {
    /// The ATM's name in `AtmPool`.
    pub name: String,
    /// The address and port of the ATM's Peer service.
    pub address: String,
}

impl PeerAddr {
    /// Returns true if `self` and `other` refer to the same host. A match of either the name or the
    /// address suffices, since one of them may have changed.
    fn is_same_host(&self, other: &Self) -> bool {
        self.name == other.name || self.address == other.address
    }
}

impl fmt::Display for PeerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.address)
    }
}

/// The leader's view of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub peer_addr: PeerAddr,
    /// Whether the member has responded to the leader recently.
    pub reachable: bool,
    /// Whether the member has the whole log, except for entries in flight.
    pub caught_up: bool,
    /// Whether the member is shutting down, or has shut down and not started since.
    pub is_stopping: bool,
    /// Whether the member has responded since the leader learned of the latest stop. `reachable`
    /// alone is still true just after a crash.
    pub has_answered: bool,
    /// Whether the member serves an address alone, or has yet to confirm that it has released one.
    pub owns_address: bool,
}

impl MemberStatus {
    const fn responds(&self) -> bool {
        self.reachable && self.has_answered
    }

    /// Returns true if the member runs, and will keep running.
    const fn stays(&self) -> bool {
        self.responds() && !self.is_stopping
    }
}

/// The leader's view of the actual and the desired membership.
#[derive(Clone, Debug, Default)]
pub struct MembershipView {
    /// The leader's own ID.
    pub me: NodeId,
    /// The ATMs in the current configuration, in file order.
    pub wanted: Vec<PeerAddr>,
    /// All members, both voters and learners.
    pub members: BTreeMap<NodeId, MemberStatus>,
    /// The voters: one set, or two during a membership change.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// Names of the ATMs that have requested to join with a data directory that belongs to no
    /// member.
    pub waiting: BTreeSet<String>,
    /// The waiting ATMs that abandoned their previous data directory because it was damaged.
    pub damaged: BTreeSet<String>,
    /// Whether the leader is a witness.
    pub is_witness: bool,
    /// Whether it is too early to call a member silent that has not answered.
    pub awaits_answers: bool,
}

/// The next step of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// The membership matches the configuration.
    Idle,
    /// No step is possible yet, for the given human-readable reason.
    Wait(String),
    /// No step is possible until an operator starts an ATM, for the given reason.
    Blocked(String),
    /// Add this waiting ATM as a learner.
    Admit(PeerAddr),
    /// Replace the voters with this set.
    SetVoters(BTreeSet<NodeId>),
    /// Complete an interrupted change of voters by leaving joint consensus.
    Finish,
    /// Remove this learner from the cluster.
    Remove(NodeId),
}

impl MembershipView {
    /// Returns the next step towards the configured membership.
    #[must_use]
    pub fn next_step(&self) -> MembershipStep {
        let voters = match self.voters.as_slice() {
            [voters] => voters,
            [] => return MembershipStep::Idle,
            [_, ..] if planted::is(Bug::HalfDoneChange) => return MembershipStep::Idle,
            [_, ..] => return MembershipStep::Finish,
        };
        if let Some(next) = self.voters_after_stops(voters) {
            return MembershipStep::SetVoters(next);
        }
        let learners = || self.members.iter().filter(|(id, _)| !voters.contains(id));
        let gone = learners().find(|(id, learner)| self.should_remove(**id, learner));
        if let Some((id, _)) = gone {
            return MembershipStep::Remove(*id);
        }
        let vacant = |peer_addr: &&PeerAddr| {
            self.members
                .values()
                .all(|member| member.peer_addr != **peer_addr)
        };
        let vacant: Vec<&PeerAddr> = self.wanted.iter().filter(vacant).collect();
        let admitted = vacant
            .iter()
            .find(|peer_addr| self.waiting.contains(&peer_addr.name));
        if let Some(peer_addr) = admitted {
            return MembershipStep::Admit((*peer_addr).clone());
        }
        // If a voter is no longer configured, replace it with a learner that has caught up.
        let leaving = || {
            let others = voters.iter().filter(|id| **id != self.me);
            let known = others.filter_map(|id| Some((*id, self.members.get(id)?)));
            let mut found: Vec<_> = known
                .filter(|(_, member)| !self.is_wanted(member))
                .collect();
            // Remove unreachable voters first, since the reachable ones may be needed for a
            // majority.
            found.sort_by_key(|(_, member)| member.reachable);
            found.into_iter()
        };
        let learning: Vec<_> = learners()
            .filter(|(_, member)| self.is_wanted(member))
            .collect();
        let ready = learning.iter().find(|(_, member)| {
            member.stays() && (member.caught_up || planted::is(Bug::PromotedTooEarly))
        });
        if let Some((id, member)) = ready {
            let same = leaving().find(|(_, old)| old.peer_addr.is_same_host(&member.peer_addr));
            let out = same.or_else(|| leaving().next()).map(|(id, _)| id);
            let mut next = voters.clone();
            next.insert(**id);
            next.retain(|id| Some(*id) != out);
            return self.set_voters(next);
        }
        let expected: Vec<&PeerAddr> = vacant
            .iter()
            .copied()
            .chain(learning.iter().map(|(_, member)| &member.peer_addr))
            .collect();
        // A host whose name or address has changed cannot rejoin until its old member is removed.
        // Remove one such member at a time, so that the others keep their votes while it rejoins.
        let is_known = |peer_addr: &PeerAddr| {
            let mut members = self.members.values();
            members.any(|member| peer_addr.is_same_host(&member.peer_addr))
        };
        let is_one_away = vacant.iter().any(|peer_addr| !is_known(peer_addr));
        let has_moved = |old: &MemberStatus| {
            !old.reachable
                && !is_one_away
                && vacant
                    .iter()
                    .any(|peer_addr| peer_addr.is_same_host(&old.peer_addr))
        };
        let out = leaving().find(|(_, old)| expected.is_empty() || has_moved(old));
        if let Some((out, _)) = out {
            return self.set_voters(voters.iter().copied().filter(|id| *id != out).collect());
        }
        // A voter with a damaged data directory never returns. Demote it to a learner, so that the
        // member with the new directory can replace it.
        let damaged = self.members.iter().find(|(id, member)| {
            voters.contains(id)
                && !member.reachable
                && self.damaged.contains(&member.peer_addr.name)
        });
        if let Some((out, _)) = damaged {
            return self.set_voters(voters.iter().copied().filter(|id| id != out).collect());
        }

        if let Some((_, member)) = learning.iter().find(|(_, member)| member.stays()) {
            return MembershipStep::Wait(format!(
                "{} is catching up with the log",
                member.peer_addr.name
            ));
        }
        if let Some(peer_addr) = vacant.first() {
            return MembershipStep::Blocked(format!(
                "{peer_addr} has not joined yet: run `atmctl join` there, or start its atmd"
            ));
        }
        if let Some(peer_addr) = expected.first() {
            return MembershipStep::Blocked(format!(
                "{peer_addr} has no vote while it is stopped: start its atmd"
            ));
        }
        let serves = |(id, member): &(&NodeId, &MemberStatus)| {
            !self.is_wanted(member) && (**id == self.me || member.owns_address)
        };
        match self.members.iter().find(serves) {
            Some((_, member)) => MembershipStep::Wait(format!(
                "{} must switch over before it leaves",
                member.peer_addr.name
            )),
            None => MembershipStep::Idle,
        }
    }

    /// Returns true if the member is in the current configuration.
    #[must_use]
    pub fn is_wanted(&self, member: &MemberStatus) -> bool {
        self.wanted.contains(&member.peer_addr)
    }

    /// Returns true if member `id` has announced its shutdown and the others do not need its vote.
    /// [`next_step`](Self::next_step) will then not promote it.
    #[must_use]
    pub fn may_stop(&self, id: NodeId) -> bool {
        let stays = |member: &MemberStatus| {
            member.stays() || (planted::is(Bug::SilentVoterCounted) && !member.is_stopping)
        };
        let is_needed = |voters: &BTreeSet<NodeId>| {
            voters.contains(&id) && self.select(voters, stays).len() <= voters.len() / 2
        };
        let member = self.members.get(&id);
        member.is_some_and(|member| member.is_stopping) && !self.voters.iter().any(is_needed)
    }

    /// If the announced stops would cost the majority, returns the largest subset of `voters` in
    /// which those that stay are one. The stopping voters must still respond to commit that change.
    fn voters_after_stops(&self, voters: &BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
        let staying = self.select(voters, MemberStatus::stays);
        let responding = self.select(voters, MemberStatus::responds);
        let unknown = self.select(voters, |it| !it.responds() && !it.is_stopping);
        let half = voters.len() / 2;
        // A leader that stops or is a witness leaves this to its successor. Without a successor,
        // fewer voters would serve nobody, and only be harder to start again.
        let can_serve = staying.contains(&self.me) && !self.is_witness;
        let is_due = !self.awaits_answers || unknown.is_empty();
        if !(can_serve && is_due && staying.len() <= half && responding.len() > half) {
            return None;
        }
        // Prefer the stopping voters to the silent ones: they have the log, and should return soon.
        let others = responding.difference(&staying);
        let others = others.chain(voters.difference(&responding));
        let kept = staying.iter().chain(others).take(2 * staying.len() - 1);
        Some(kept.copied().collect())
    }

    fn select(
        &self,
        voters: &BTreeSet<NodeId>,
        is_meant: impl Fn(&MemberStatus) -> bool,
    ) -> BTreeSet<NodeId> {
        let ids = voters.iter().copied();
        ids.filter(|id| self.members.get(id).is_some_and(&is_meant))
            .collect()
    }

    /// Returns true if a learner should be removed now.
    ///
    /// A demoted voter stays until it has replicated its own demotion and handed its addresses
    /// over, unless it is unreachable. After its removal, they could move only once its lease has
    /// expired. A configured learner is removed only if it is unreachable and the same ATM is
    /// waiting to join with a new data directory.
    fn should_remove(&self, id: NodeId, learner: &MemberStatus) -> bool {
        if id == self.me {
            return false;
        }
        if self.is_wanted(learner) {
            return !learner.reachable && self.waiting.contains(&learner.peer_addr.name);
        }
        (learner.caught_up && !learner.owns_address) || !learner.reachable
    }

    fn set_voters(&self, next: BTreeSet<NodeId>) -> MembershipStep {
        // A stopping voter may have been released because of the vote that this change takes away.
        let demotes = self.voters.iter().any(|voters| !voters.is_subset(&next));
        let counts = |member: &MemberStatus| member.reachable && !(demotes && member.is_stopping);
        let is_unreachable =
            |id: &&NodeId| **id != self.me && !self.members.get(*id).is_some_and(counts);
        let unreachable: Vec<_> = next.iter().filter(is_unreachable).collect();
        if unreachable.len() * 2 < next.len() {
            return MembershipStep::SetVoters(next);
        }
        let names = unreachable.iter().filter_map(|id| self.members.get(id));
        let names: Vec<&str> = names.map(|member| member.peer_addr.name.as_str()).collect();
        MembershipStep::Blocked(format!(
            "the change would leave no quorum: {} cannot be reached; start its atmd",
            names.join(", ")
        ))
    }
}

/// Describes how the membership differs between two configurations, in one sentence per ATM.
#[must_use]
pub fn describe_changes(before: &[PeerAddr], after: &[PeerAddr]) -> Vec<String> {
    let leave = before.iter().filter(|peer_addr| !after.contains(peer_addr));
    let join = after.iter().filter(|peer_addr| !before.contains(peer_addr));
    let leave = leave.map(|peer_addr| {
        let mut after = after.iter();
        match after.find(|new| new.is_same_host(peer_addr)) {
            Some(new) if new.name == peer_addr.name => {
                format!("{peer_addr} moves to {}", new.address)
            }
            Some(new) => format!("{peer_addr} becomes {new}: it leaves, and joins again"),
            None => format!("{peer_addr} leaves"),
        }
    });
    let is_new = |peer_addr: &&PeerAddr| !before.iter().any(|old| old.is_same_host(peer_addr));
    leave
        .chain(
            join.filter(is_new)
                .map(|peer_addr| format!("{peer_addr} joins")),
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use MembershipStep::{Admit, Blocked, Finish, Idle, Remove, SetVoters, Wait};

    use super::*;

    /// Builds a view from a compact notation. Each member is an ID, then `v` (voter) or `l`
    /// (learner), then `+` (caught up), `~` (catching up) or `-` (unreachable). A trailing `M`
    /// means that its address differs from the configured one, `S` that it is stopping, `Q`
    /// that it has not answered since the latest stop, and `A` that it owns an address.
    fn view(wanted: &[u64], members: &str, waiting: &[u64]) -> MembershipView {
        let peer_addr = |id: u64, host: u64| PeerAddr {
            name: format!("atm{id}"),
            address: format!("10.1.0.{host}:7410"),
        };
        let mut view = MembershipView {
            me: NodeId(1),
            wanted: wanted.iter().map(|id| peer_addr(*id, *id)).collect(),
            waiting: waiting.iter().map(|id| format!("atm{id}")).collect(),
            voters: vec![BTreeSet::new()],
            ..MembershipView::default()
        };
        for text in members.split_whitespace() {
            let signs: Vec<char> = text.chars().collect();
            let id = u64::from(signs[0].to_digit(10).unwrap());
            if signs[1] == 'v' {
                view.voters[0].insert(NodeId(id));
            }
            let host = if signs.contains(&'M') { 30 + id } else { id };
            let member = MemberStatus {
                peer_addr: peer_addr(id, host),
                reachable: signs[2] != '-',
                caught_up: signs[2] == '+',
                is_stopping: signs.contains(&'S'),
                has_answered: signs[2] != '-' && !signs.contains(&'Q'),
                owns_address: signs.contains(&'A'),
            };
            view.members.insert(NodeId(id), member);
        }
        view
    }

    fn votes(ids: &[u64]) -> MembershipStep {
        SetVoters(ids.iter().copied().map(NodeId).collect())
    }

    #[test]
    fn one_step_leads_to_the_next() {
        let step = |wanted: &[u64], members| view(wanted, members, &[]).next_step();
        let third_waits = |members| view(&[1, 2, 3], members, &[3]).next_step();
        let found = step(&[1, 2, 3], "1v+ 2v+ 3v+");
        assert_eq!(found, Idle, "as it should be");
        let found = step(&[1, 2, 3, 4], "1v+ 2v+ 3v+ 4l+");
        assert_eq!(found, votes(&[1, 2, 3, 4]), "it has learned");
        let found = step(&[1, 2, 4], "1v+ 2v+ 3v+ 4l+");
        assert_eq!(found, votes(&[1, 2, 4]), "in place of another");
        let found = step(&[2, 3, 4], "1v+ 2v+ 3v+ 4l+");
        assert_eq!(found, votes(&[1, 2, 3, 4]), "in place of the leader");
        let found = step(&[1, 2], "1v+ 2v+ 3v+");
        assert_eq!(found, votes(&[1, 2]), "one goes");
        let found = step(&[1, 2], "1v+ 2v+ 3l+");
        assert_eq!(found, Remove(NodeId(3)), "it knows");
        let found = step(&[1, 2], "1v+ 2v+ 3l+A");
        let why = "atm3 must switch over before it leaves".to_owned();
        assert_eq!(found, Wait(why), "it still serves");
        let found = step(&[1, 2], "1v+ 2v+ 3l-A");
        assert_eq!(found, Remove(NodeId(3)), "it cannot know");
        let found = step(&[1, 2], "1v+ 2v+ 3v-");
        assert_eq!(found, votes(&[1, 2]), "a dead one goes");
        let found = step(&[1, 2, 3], "1v+ 2v+ 3v-M");
        assert_eq!(found, votes(&[1, 2]), "it has moved");
        let found = step(&[1, 2], "1v+ 2v+ 3v+ 4v- 5v-");
        assert_eq!(found, votes(&[1, 2, 3, 5]), "the dead go first");
        let found = third_waits("1v+ 2v+ 3l-");
        assert_eq!(found, Remove(NodeId(3)), "its directory is lost");
        let found = third_waits("1v+ 2v+ 3v-");
        assert_eq!(found, Idle, "its voter's directory is lost");
        for (what, found) in [
            ("a new one is not there", step(&[1, 2, 3, 4], "1v+ 2v+ 3v+")),
            (
                "it is not there and another goes",
                step(&[1, 2, 4], "1v+ 2v+ 3v+"),
            ),
            ("it learns", step(&[1, 2, 3, 4], "1v+ 2v+ 3v+ 4l~")),
            ("the leader is to go", step(&[2, 3], "1v+ 2v+ 3v+")),
            ("no majority would be left", step(&[1, 2], "1v+ 2v- 3v+")),
            ("it has not yet", step(&[1, 2, 3], "1v+ 2v+ 3v+M")),
            ("one after the other", step(&[1, 2, 3], "1v+ 2v-M")),
            ("from one to three", third_waits("1v+ 2l+")),
        ] {
            assert!(
                matches!(found, Wait(_) | Blocked(_) | Admit(_)),
                "{what}: {found:?}"
            );
        }
    }

    #[test]
    fn a_damaged_voter_is_replaced_only_if_it_is_silent_and_a_majority_remains() {
        let step = |members| {
            let mut view = view(&[1, 2, 3], members, &[3]);
            view.damaged.clone_from(&view.waiting);
            view.next_step()
        };
        assert_eq!(step("1v+ 2v+ 3v-"), votes(&[1, 2]));
        assert_eq!(step("1v+ 2v+ 3l-"), Remove(NodeId(3)));
        assert!(matches!(step("1v+ 2v+"), Admit(_)));
        assert_eq!(step("1v+ 2v+ 3v+"), Idle);
        assert!(matches!(step("1v+ 2v- 3v-"), Blocked(_)));
    }

    #[test]
    fn one_of_two_voters_gives_up_its_vote_until_it_has_started_again() {
        let step = |members| view(&[1, 2], members, &[]).next_step();
        assert_eq!(step("1v+ 2v+S"), votes(&[1]));
        for away in ["1v+ 2l+S", "1v+ 2l-S", "1v+ 2l-"] {
            let why = "atm2 at 10.1.0.2:7410 has no vote while it is stopped: start its atmd";
            assert_eq!(step(away), Blocked(why.to_owned()), "{away}");
        }
        assert_eq!(step("1v+ 2l+"), votes(&[1, 2]));
        // A leader that is shutting down still promotes the learner, because it needs a successor.
        assert_eq!(step("1v+S 2l+"), votes(&[1, 2]));
    }

    /// Returns the view of a cluster that has exactly the configured members.
    fn configured(members: &str) -> MembershipView {
        let count = members.split_whitespace().count() as u64;
        view(&Vec::from_iter(1..=count), members, &[])
    }

    #[test]
    fn a_stop_takes_as_few_votes_as_leave_a_majority() {
        for (members, left) in [
            ("1v+ 2v+S 3v-", &[1][..]),
            ("1v+ 2v+S 3v+Q", &[1]),
            ("1v+ 2v+S 3v-S", &[1]),
            ("1v+ 2v+S 3v+S", &[1]),
            ("1v+ 2v- 3v+ 4v+S", &[1, 3, 4]),
            ("1v+ 2v- 3v+S 4v+S", &[1]),
            ("1v+ 2v- 3v- 4v+ 5v+S", &[1, 4, 5]),
            ("1v+ 2v- 3v+S 4v+S 5v+", &[1, 3, 5]),
        ] {
            assert_eq!(configured(members).next_step(), votes(left), "{members}");
        }
    }

    #[test]
    fn a_stop_changes_nothing_if_that_is_useless_or_impossible() {
        for members in [
            "1v+S 2v+S",
            "1v+S 2v+",
            "1v+ 2v-S",
            "1v+ 2v+S 3v+",
            "1v+ 2v- 3v+",
            "1v+ 2v-S 3v-",
            "1v+ 2v+S 3v- 4v-",
            "1v+ 2v+S 3v- 4v+ 5v+",
        ] {
            assert_eq!(configured(members).next_step(), Idle, "{members}");
        }
        let mut witness = configured("1v+ 2v+S 3v+S");
        witness.is_witness = true;
        assert_eq!(witness.next_step(), Idle);
    }

    #[test]
    fn a_voter_gets_time_to_answer_before_it_loses_its_vote() {
        let early = |members| MembershipView {
            awaits_answers: true,
            ..configured(members)
        };
        let unanswered = early("1v+ 2v+S 3v+Q");
        assert_eq!(unanswered.next_step(), Idle);
        assert!(!unanswered.may_stop(NodeId(2)));
        assert_eq!(early("1v+ 2v+S 3v-S").next_step(), votes(&[1]));
    }

    #[test]
    fn a_voter_does_not_leave_while_a_stop_relies_on_it() {
        let step = view(&[1, 2], "1v+ 2v+S 3v+", &[]).next_step();
        assert!(matches!(step, Blocked(_)), "{step:?}");
    }

    /// Tries every mix of staying, stopping and silent voters beside the leader.
    #[test]
    fn one_step_releases_every_stop_that_a_majority_responds_to() {
        for count in 2..=7_u32 {
            for mix in 0..3_usize.pow(count - 1) {
                let sign = |id: u32| ["+", "+S", "-"][mix / 3_usize.pow(id - 2) % 3];
                let others = (2..=count).map(|id| format!("{id}v{}", sign(id)));
                let members = format!("1v+ {}", Vec::from_iter(others).join(" "));
                let has_majority = members.matches('+').count() > count as usize / 2;
                let mut view = configured(&members);
                if let SetVoters(next) = view.next_step() {
                    assert!(has_majority && members.contains('S'), "{members}");
                    view.voters = vec![next];
                }
                assert!(
                    matches!(view.next_step(), Idle | Wait(_) | Blocked(_)),
                    "{members}"
                );
                let staying = (2..=count).filter(|id| sign(*id) == "+").count() + 1;
                assert_eq!(
                    staying > view.voters[0].len() / 2,
                    has_majority,
                    "{members}"
                );
                for id in (2..=count).filter(|id| sign(*id) == "+S") {
                    assert_eq!(view.may_stop(NodeId(id.into())), has_majority, "{members}");
                }
            }
        }
    }

    #[test]
    fn an_atm_may_stop_only_once_its_vote_is_not_needed() {
        let may_stop = |members| view(&[1, 2], members, &[]).may_stop(NodeId(2));
        assert!(may_stop("1v+ 2l+S"));
        assert!(!may_stop("1v+ 2v+S"));
        // The leader has not seen the shutdown yet, and may be promoting the ATM.
        assert!(!may_stop("1v+ 2l+"));
        let mut joint = view(&[1, 2], "1v+ 2v+S", &[]);
        joint.voters.push(BTreeSet::from([NodeId(1)]));
        assert!(!joint.may_stop(NodeId(2)));
    }

    #[test]
    fn a_change_that_was_left_half_done_comes_first() {
        let mut view = view(&[1, 2], "1v+ 2v+ 3l+", &[]);
        view.voters.push(BTreeSet::from([NodeId(1), NodeId(3)]));
        assert_eq!(view.next_step(), Finish);
    }
}
