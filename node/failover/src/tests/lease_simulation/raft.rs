//! A minimal Raft with terms, durable votes, leader completeness and joint consensus.
//!
//! It is deliberately weaker than the real one. A voter grants any higher term at once, as in a
//! leadership transfer, so only the lease rules protect an old leader's lease. Every append carries
//! the whole log, so the leader never has to search for a matching prefix.

use std::collections::BTreeSet;
use std::rc::Rc;

use model::command::{Command, Control, Response};
use model::ids::NodeId;
use model::state::State;

use crate::lease::{Term, Voters};

pub(crate) const PROCESSES_MAX: usize = 5;

/// A bit set of process indexes.
pub(crate) type Set = u8;

/// The voters. `old` and `new` differ during a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) old: Set,
    pub(crate) new: Set,
}

impl Members {
    pub(crate) const fn fixed(set: Set) -> Self {
        Self { old: set, new: set }
    }

    /// Returns true if a majority of `old` can miss a majority of `new`. Otherwise, openraft
    /// changes the voters with a single entry.
    pub(crate) fn needs_joint_consensus(self) -> bool {
        (0..1 << PROCESSES_MAX).any(|set| is_majority(set, self.old) && is_majority(!set, self.new))
    }

    pub(crate) const fn is_joint(self) -> bool {
        self.old != self.new
    }

    pub(crate) const fn contains(self, process: usize) -> bool {
        (self.old | self.new) & (1 << process) != 0
    }

    const fn has_quorum(self, set: Set) -> bool {
        is_majority(set, self.old) && is_majority(set, self.new)
    }

    pub(crate) fn voters(self) -> Voters {
        let ids = |set: Set| -> BTreeSet<NodeId> {
            (0..PROCESSES_MAX)
                .filter(|process| set & (1 << process) != 0)
                .map(node_id)
                .collect()
        };
        if self.is_joint() {
            vec![ids(self.old), ids(self.new)]
        } else {
            vec![ids(self.new)]
        }
    }
}

const fn is_majority(set: Set, voters: Set) -> bool {
    (set & voters).count_ones() * 2 > voters.count_ones()
}

pub(crate) const fn node_id(process: usize) -> NodeId {
    NodeId(process as u64 + 1)
}

pub(crate) fn process_of(id: NodeId) -> usize {
    usize::try_from(id.0 - 1).unwrap()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) term: Term,
    pub(crate) payload: Payload,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Payload {
    Blank,
    Command(Rc<Command>),
    Members(Members),
}

impl From<Control> for Payload {
    fn from(control: Control) -> Self {
        Self::Command(Rc::new(Command::Control(control)))
    }
}

impl Entry {
    pub(crate) fn apply_to(&self, state: &mut State) -> Response {
        match &self.payload {
            Payload::Command(command) => state.apply(Command::clone(command)),
            Payload::Blank | Payload::Members(_) => Response::None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct VoteRequest {
    pub(crate) term: Term,
    last_term: Term,
    len: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Append {
    pub(crate) term: Term,
    pub(crate) log: Rc<Vec<Entry>>,
    commit: usize,
}

#[derive(Clone, Debug)]
enum Role {
    Follower,
    Candidate { granted: Set },
    Leader { matched: [usize; PROCESSES_MAX] },
}

pub(crate) struct Raft {
    me: usize,
    // Durable state.
    pub(crate) term: Term,
    voted: Option<usize>,
    /// Indexes count from 1, so the length is the last index.
    pub(crate) log: Rc<Vec<Entry>>,
    /// The first membership and those in the log, each with its index.
    pub(crate) memberships: Vec<(usize, Members)>,
    // Volatile state.
    role: Role,
    pub(crate) commit: usize,
}

impl Raft {
    pub(crate) fn new(me: usize, members: Members) -> Self {
        Self {
            me,
            term: 0,
            voted: None,
            log: Rc::default(),
            memberships: vec![(0, members)],
            role: Role::Follower,
            commit: 0,
        }
    }

    /// Returns the last membership. It takes effect when appended, before it is committed.
    pub(crate) fn members(&self) -> Members {
        self.members_at(self.log.len())
    }

    pub(crate) fn members_at(&self, index: usize) -> Members {
        self.memberships.iter().rfind(|it| it.0 <= index).unwrap().1
    }

    /// Returns true if the last membership is committed, and gives this process no vote.
    pub(crate) fn is_learner(&self) -> bool {
        let (at, members) = self.memberships.last().unwrap();
        *at <= self.commit && !members.contains(self.me)
    }

    /// Returns the last index that `process` has acknowledged to this leader.
    pub(crate) fn matched(&self, process: usize) -> Option<usize> {
        match self.role {
            Role::Leader { matched } => Some(matched[process]),
            Role::Follower | Role::Candidate { .. } => None,
        }
    }

    /// Returns the current term if this process is the leader.
    pub(crate) fn leads(&self) -> Option<Term> {
        matches!(self.role, Role::Leader { .. }).then_some(self.term)
    }

    /// Starts an election, or returns `None` if this process is not a voter. A process whose
    /// removal is uncommitted may still campaign (Raft thesis §4.2.2).
    pub(crate) fn campaign(&mut self) -> Option<VoteRequest> {
        if self.is_learner() {
            return None;
        }
        self.term += 1;
        self.voted = Some(self.me);
        self.role = Role::Candidate { granted: 0 };
        let request = VoteRequest {
            term: self.term,
            last_term: self.last_term(),
            len: self.log.len(),
        };
        self.granted(self.term, self.me);
        Some(request)
    }

    /// Handles a vote request, and returns whether the vote is granted.
    pub(crate) fn vote(&mut self, from: usize, request: VoteRequest) -> bool {
        self.observe_term(request.term);
        let up_to_date = (request.last_term, request.len) >= (self.last_term(), self.log.len());
        if request.term < self.term || !up_to_date || self.voted.is_some_and(|to| to != from) {
            return false;
        }
        self.voted = Some(from);
        true
    }

    /// Records a granted vote, and becomes leader on reaching a quorum.
    pub(crate) fn granted(&mut self, term: Term, from: usize) {
        if term != self.term {
            return;
        }
        let members = self.members();
        if let Role::Candidate { granted } = &mut self.role {
            *granted |= 1 << from;
            if members.has_quorum(*granted) {
                self.role = Role::Leader {
                    matched: [0; PROCESSES_MAX],
                };
                self.propose(Payload::Blank);
            }
        }
    }

    pub(crate) fn round(&self) -> Append {
        Append {
            term: self.term,
            log: Rc::clone(&self.log),
            commit: self.commit,
        }
    }

    /// Handles an append. Returns the length of the matching log prefix, or `None` if the leader is
    /// stale.
    pub(crate) fn append(&mut self, append: &Append) -> Option<usize> {
        if append.term < self.term {
            return None;
        }
        self.observe_term(append.term);
        self.role = Role::Follower;
        let matched = append.log.len();
        let same = matched == 0
            || self.log.get(matched - 1).map(|entry| entry.term)
                == Some(append.log[matched - 1].term);
        if !same {
            self.log = Rc::clone(&append.log);
            self.find_members();
        }
        self.commit = self.commit.max(append.commit.min(matched));
        Some(matched)
    }

    pub(crate) fn acknowledged(&mut self, term: Term, from: usize, len: usize) {
        if term != self.term {
            return;
        }
        if let Role::Leader { matched } = &mut self.role {
            matched[from] = matched[from].max(len);
            self.advance();
        }
    }

    /// Appends an entry and returns its index, or `None` if this process is not the leader.
    pub(crate) fn propose(&mut self, payload: Payload) -> Option<usize> {
        let term = self.leads()?;
        Rc::make_mut(&mut self.log).push(Entry { term, payload });
        self.find_members();
        self.advance();
        Some(self.log.len())
    }

    /// Returns whether the whole log is committed and ends with an entry of the current term.
    pub(crate) fn is_settled(&self) -> bool {
        self.commit == self.log.len() && self.last_term() == self.term
    }

    pub(crate) fn step_down(&mut self) {
        self.role = Role::Follower;
    }

    fn advance(&mut self) {
        let Role::Leader { matched } = &self.role else {
            return;
        };
        // Entries of older terms are committed only along with one of this term (Raft §5.4.2).
        for len in (self.commit + 1..=self.log.len()).rev() {
            if self.log[len - 1].term != self.term {
                break;
            }
            let holds = |process: &usize| *process == self.me || matched[*process] >= len;
            let set = (0..PROCESSES_MAX)
                .filter(holds)
                .fold(0, |set, process| set | 1 << process);
            if self.members().has_quorum(set) {
                self.commit = len;
                break;
            }
        }
    }

    pub(crate) fn observe_term(&mut self, term: Term) {
        if term > self.term {
            self.term = term;
            self.voted = None;
            self.role = Role::Follower;
        }
    }

    fn last_term(&self) -> Term {
        self.log.last().map_or(0, |entry| entry.term)
    }

    fn find_members(&mut self) {
        self.memberships.truncate(1);
        for (at, entry) in (1..).zip(self.log.iter()) {
            if let Payload::Members(members) = entry.payload {
                self.memberships.push((at, members));
            }
        }
    }
}
