//! A minimal Raft with terms, durable votes, leader completeness and joint consensus.
//!
//! It is deliberately weaker than the real one. A voter grants any higher term at once, as in a
//! leadership transfer, so only the lease rules protect an old leader's lease. Every append carries
//! the whole log, so the leader never has to search for a matching prefix.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::command::{Command, Control};
use crate::ha::lease::{Term, Voters};
use crate::ids::{Epoch, NodeId};
use crate::state::MemberEntry;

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) term: Term,
    pub(crate) payload: Payload,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Payload {
    Begin {
        by: usize,
        lease: Duration,
    },
    End {
        epoch: Epoch,
    },
    Members(Members),
    /// An unrelated command.
    Noise {
        by: usize,
    },
}

impl Entry {
    /// Returns the command for the replicated state, or `None` for a membership entry.
    pub(crate) fn command(&self) -> Option<Command> {
        let control = match self.payload {
            Payload::Begin { by, lease } => Control::BeginEpoch {
                node: node_id(by),
                name: String::new(),
                term: self.term,
                lease,
                above: Default::default(),
            },
            Payload::End { epoch } => Control::EndEpoch {
                epoch,
                recorded: Vec::new(),
            },
            Payload::Noise { by } => Control::Register {
                node: node_id(by),
                member: MemberEntry::default(),
            },
            Payload::Members(_) => return None,
        };
        Some(Command::Control(control))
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
    log: Rc<Vec<Entry>>,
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
    log: Rc<Vec<Entry>>,
    first_members: Members,
    // Volatile state.
    role: Role,
    pub(crate) commit: usize,
    /// The last membership in the log. It takes effect when appended, before it is committed.
    pub(crate) members: Members,
    /// The log index of `members`, or `None` for the initial membership.
    members_at: Option<usize>,
}

impl Raft {
    pub(crate) fn new(me: usize, members: Members) -> Self {
        Self {
            me,
            term: 0,
            voted: None,
            log: Rc::default(),
            first_members: members,
            role: Role::Follower,
            commit: 0,
            members,
            members_at: None,
        }
    }

    /// Discards the volatile state.
    pub(crate) fn restart(&mut self) {
        self.role = Role::Follower;
        self.commit = 0;
    }

    pub(crate) fn entry(&self, index: usize) -> Entry {
        self.log[index]
    }

    /// Returns the current term if this process is the leader.
    pub(crate) fn leads(&self) -> Option<Term> {
        matches!(self.role, Role::Leader { .. }).then_some(self.term)
    }

    /// Starts an election, or returns `None` if this process is not a voter. A process whose
    /// removal is uncommitted may still campaign (Raft thesis §4.2.2).
    pub(crate) fn campaign(&mut self) -> Option<VoteRequest> {
        let settled = self.members_at.is_none_or(|at| at < self.commit);
        if settled && !self.members.contains(self.me) {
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
        if let Role::Candidate { granted } = &mut self.role {
            *granted |= 1 << from;
            if self.members.has_quorum(*granted) {
                self.role = Role::Leader {
                    matched: [0; PROCESSES_MAX],
                };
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
        if let Payload::Members(members) = payload {
            self.members = members;
            self.members_at = Some(self.log.len() - 1);
        }
        self.advance();
        Some(self.log.len() - 1)
    }

    /// Returns whether the whole log is committed and ends with an entry of the current term.
    pub(crate) fn is_settled(&self) -> bool {
        self.commit == self.log.len() && self.last_term() == self.term
    }

    /// Steps down after this process was removed from the voters.
    pub(crate) fn retire(&mut self) {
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
            if self.members.has_quorum(set) {
                self.commit = len;
                break;
            }
        }
    }

    fn observe_term(&mut self, term: Term) {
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
        let found = self
            .log
            .iter()
            .enumerate()
            .rev()
            .find_map(|(at, entry)| match entry.payload {
                Payload::Members(members) => Some((at, members)),
                Payload::Begin { .. } | Payload::End { .. } | Payload::Noise { .. } => None,
            });
        self.members = found.map_or(self.first_members, |(_, members)| members);
        self.members_at = found.map(|(at, _)| at);
    }
}
