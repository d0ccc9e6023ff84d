//! Who belongs to the group: the next step from the members there are to the ATMs that the version
//! in force names.
//!
//! Only the leader asks, and whoever leads next goes on: nothing about a change is kept but the
//! change itself. A member is an ATM with one data directory; another name, address or directory
//! makes another member, with a number that nobody had.
//!
//! Invariants: a member votes only once it has the log; and no step leaves voters of which no
//! majority answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::ids::NodeId;
use crate::planted::{self, Bug};

/// An ATM of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerAddr {
    /// Its name in AtmPool.
    pub name: String,
    /// Where its Peer service is.
    pub address: String,
}

impl PeerAddr {
    /// Whether both mean the same host: it has another name now, or another address.
    fn is_same_host(&self, other: &Self) -> bool {
        self.name == other.name || self.address == other.address
    }
}

impl fmt::Display for PeerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.address)
    }
}

/// A member of the group, as its leader knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// What it was let in as.
    pub peer_addr: PeerAddr,
    /// It answers.
    pub reachable: bool,
    /// It has the whole log, but for what is under way.
    pub caught_up: bool,
}

/// What the leader sees.
#[derive(Clone, Debug, Default)]
pub struct MembershipView {
    /// The leader.
    pub me: NodeId,
    /// The ATMs of the version in force, in its order.
    pub wanted: Vec<PeerAddr>,
    /// All members, with a vote or without.
    pub members: BTreeMap<NodeId, MemberStatus>,
    /// Who votes; two sets while that is being changed.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// Names of ATMs that ask to be let in, with data directories that belong to no member.
    pub waiting: BTreeSet<String>,
}

/// What is to be done next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Nothing: the members are as they are wanted.
    Idle,
    /// Nothing can be done before this has changed; for people.
    Wait(String),
    /// Let the ATM in that waits for this seat. It learns, and does not vote yet.
    Admit(PeerAddr),
    /// From now on these vote.
    SetVoters(BTreeSet<NodeId>),
    /// Finish a change of the voters that was left half done.
    Finish,
    /// This member, which does not vote, belongs to the group no more.
    Remove(NodeId),
}

impl MembershipView {
    /// The next step.
    #[must_use]
    pub fn next_step(&self) -> MembershipStep {
        let voters = match self.voters.as_slice() {
            [voters] => voters,
            [] => return MembershipStep::Idle,
            [_, ..] if planted::is(Bug::HalfDoneChange) => return MembershipStep::Idle,
            [_, ..] => return MembershipStep::Finish,
        };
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
        // One that is not wanted any more makes room for one that has just learned, if there is
        // one.
        let leaving = || {
            let others = voters.iter().filter(|id| **id != self.me);
            let known = others.filter_map(|id| Some((*id, self.members.get(id)?)));
            let mut found: Vec<_> = known
                .filter(|(_, member)| !self.is_wanted(member))
                .collect();
            // Those that are not there any more go first: the others may be needed for a majority.
            found.sort_by_key(|(_, member)| member.reachable);
            found.into_iter()
        };
        let learning: Vec<_> = learners()
            .filter(|(_, member)| self.is_wanted(member))
            .collect();
        let ready = learning.iter().find(|(_, member)| {
            member.reachable && (member.caught_up || planted::is(Bug::PromotedTooEarly))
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
        // A host that has moved cannot come before its former self has gone. One after the other:
        // while one is on its way, the next one keeps its vote.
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
        if let Some((_, member)) = learning.iter().find(|(_, member)| member.reachable) {
            return MembershipStep::Wait(format!(
                "{} is catching up with the log",
                member.peer_addr.name
            ));
        }
        if let Some(peer_addr) = expected.first() {
            return MembershipStep::Wait(format!("{peer_addr} has not joined yet: start its atmd"));
        }
        match self.members.get(&self.me) {
            Some(me) if !self.is_wanted(me) => MembershipStep::Wait(format!(
                "{} must switch over before it leaves",
                me.peer_addr.name
            )),
            Some(_) | None => MembershipStep::Idle,
        }
    }

    /// Whether the version in force has this member's ATM.
    #[must_use]
    pub fn is_wanted(&self, member: &MemberStatus) -> bool {
        self.wanted.contains(&member.peer_addr)
    }

    /// A member that has lost its vote learns of it before it goes, if it can. One that never voted
    /// goes at once when its data directory is lost, and another one waits in its place.
    fn should_remove(&self, id: NodeId, learner: &MemberStatus) -> bool {
        if id == self.me {
            return false;
        }
        if self.is_wanted(learner) {
            return !learner.reachable && self.waiting.contains(&learner.peer_addr.name);
        }
        learner.caught_up || !learner.reachable
    }

    fn set_voters(&self, next: BTreeSet<NodeId>) -> MembershipStep {
        let is_unreachable = |id: &&NodeId| {
            let member = self.members.get(*id);
            **id != self.me && !member.is_some_and(|member| member.reachable)
        };
        let unreachable: Vec<_> = next.iter().filter(is_unreachable).collect();
        if unreachable.len() * 2 < next.len() {
            return MembershipStep::SetVoters(next);
        }
        let names = unreachable.iter().filter_map(|id| self.members.get(id));
        let names: Vec<&str> = names.map(|member| member.peer_addr.name.as_str()).collect();
        MembershipStep::Wait(format!(
            "the change would leave no quorum: {} cannot be reached",
            names.join(", ")
        ))
    }
}

/// What another version makes of the members, a sentence for each.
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
    use super::*;

    /// Members as `3v+` (a voter that is heard and has the log), `4l~` (a learner that is heard and
    /// learns), `2v-` (silent). A capital `M` behind marks one whose seat has another address than
    /// the configuration.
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
            };
            view.members.insert(NodeId(id), member);
        }
        view
    }

    fn votes(ids: &[u64]) -> MembershipStep {
        MembershipStep::SetVoters(ids.iter().copied().map(NodeId).collect())
    }

    #[test]
    fn one_step_leads_to_the_next() {
        for (what, wanted, members, waiting, expected) in [
            (
                "as it should be",
                &[1, 2, 3][..],
                "1v+ 2v+ 3v+",
                &[][..],
                Some(MembershipStep::Idle),
            ),
            (
                "a new one is not there",
                &[1, 2, 3, 4],
                "1v+ 2v+ 3v+",
                &[],
                None,
            ),
            (
                "it is not there and another goes",
                &[1, 2, 4],
                "1v+ 2v+ 3v+",
                &[],
                None,
            ),
            ("it learns", &[1, 2, 3, 4], "1v+ 2v+ 3v+ 4l~", &[], None),
            (
                "it has learned",
                &[1, 2, 3, 4],
                "1v+ 2v+ 3v+ 4l+",
                &[],
                Some(votes(&[1, 2, 3, 4])),
            ),
            (
                "in place of another",
                &[1, 2, 4],
                "1v+ 2v+ 3v+ 4l+",
                &[],
                Some(votes(&[1, 2, 4])),
            ),
            (
                "in place of the leader",
                &[2, 3, 4],
                "1v+ 2v+ 3v+ 4l+",
                &[],
                Some(votes(&[1, 2, 3, 4])),
            ),
            ("the leader is to go", &[2, 3], "1v+ 2v+ 3v+", &[], None),
            (
                "one goes",
                &[1, 2],
                "1v+ 2v+ 3v+",
                &[],
                Some(votes(&[1, 2])),
            ),
            (
                "it knows",
                &[1, 2],
                "1v+ 2v+ 3l+",
                &[],
                Some(MembershipStep::Remove(NodeId(3))),
            ),
            (
                "it cannot know",
                &[1, 2],
                "1v+ 2v+ 3l-",
                &[],
                Some(MembershipStep::Remove(NodeId(3))),
            ),
            (
                "a dead one goes",
                &[1, 2],
                "1v+ 2v+ 3v-",
                &[],
                Some(votes(&[1, 2])),
            ),
            (
                "no majority would be left",
                &[1, 2],
                "1v+ 2v- 3v+",
                &[],
                None,
            ),
            (
                "it has moved",
                &[1, 2, 3],
                "1v+ 2v+ 3v-M",
                &[],
                Some(votes(&[1, 2])),
            ),
            ("it has not yet", &[1, 2, 3], "1v+ 2v+ 3v+M", &[], None),
            ("one after the other", &[1, 2, 3], "1v+ 2v-M", &[], None),
            (
                "the dead go first",
                &[1, 2],
                "1v+ 2v+ 3v+ 4v- 5v-",
                &[],
                Some(votes(&[1, 2, 3, 5])),
            ),
            (
                "its directory is lost",
                &[1, 2, 3],
                "1v+ 2v+ 3l-",
                &[3],
                Some(MembershipStep::Remove(NodeId(3))),
            ),
            (
                "its voter's directory is lost",
                &[1, 2, 3],
                "1v+ 2v+ 3v-",
                &[3],
                Some(MembershipStep::Idle),
            ),
            ("from one to three", &[1, 2, 3], "1v+ 2l+", &[3], None),
        ] {
            let found = view(wanted, members, waiting).next_step();
            match (&found, expected) {
                (found, Some(expected)) => assert_eq!(*found, expected, "{what}"),
                (MembershipStep::Wait(_) | MembershipStep::Admit(_), None) => {}
                (found, None) => panic!("{what}: {found:?}"),
            }
        }
    }

    #[test]
    fn a_change_that_was_left_half_done_comes_first() {
        let mut view = view(&[1, 2], "1v+ 2v+ 3l+", &[]);
        view.voters.push(BTreeSet::from([NodeId(1), NodeId(3)]));
        assert_eq!(view.next_step(), MembershipStep::Finish);
    }
}
