//! Whether what another ATM says of terms and of the log can be true. openraft takes its word: it
//! panics on a contradiction, or stores it, and one message would end every ATM that gets it.
//!
//! Invariant: nothing is refused that an ATM of the same group sends, however long either was away.
//! Each check follows from Raft. Terms grow by one. A log has no gaps, and its terms never fall.
//! What is committed is in the log of every later leader.

use std::cmp::Ordering;
use std::fmt;
use std::sync::atomic::{self, AtomicU64};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use model::command::{BadCommand, Command};
use model::snapshot::BadSnapshot;
use model::state::State;
use openraft::async_runtime::WatchReceiver;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::{EntryPayload, RaftMetrics};
use tokio::time::Instant;
use tracing::warn;

use super::codec::Malformed;
use super::{Entry, LogId, Membership, Metrics, Raft, SnapshotMeta, TypeConfig, Vote};

/// Terms that an ATM can have missed: one a second for 136 years.
const TERMS_MISSED_MAX: u64 = 1 << 32;

/// Numbers of members are given one after the other.
const NODE_MAX: u64 = 1 << 32;

/// With a million entries a second, a log gets there in 146,000 years.
const INDEX_MAX: u64 = 1 << 62;

/// What makes no sense is told in the log no more often than this.
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// What this ATM knows of terms and of the log.
pub(crate) type Known = RaftMetrics<TypeConfig>;

/// What no ATM of this group can have said.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Implausible {
    /// It is not what its contract says.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// A group does not get there.
    #[error("term {given} is out of reach from term {own}")]
    Term {
        /// The message's.
        given: u64,
        /// This ATM's.
        own: u64,
    },
    /// A group does not get there.
    #[error("{0} is out of reach")]
    Index(At),
    /// This ATM sends itself nothing, and numbers of members are small.
    #[error("node {0} cannot have sent it")]
    Sender(u64),
    /// Each ATM speaks for itself.
    #[error("it speaks for another ATM than its certificate names")]
    Impostor,
    /// It has everything that is committed here, and is no member by that.
    #[error("node {0} is no member of the group")]
    Stranger(u64),
    /// A candidate sends what only a leader may, or the other way round.
    #[error("node {0} cannot say this before its election, or ask for votes after it")]
    Elected(u64),
    /// A log has no gaps, and its terms never fall.
    #[error("{after} cannot follow {before}")]
    AdminState {
        /// The earlier one.
        before: At,
        /// The later one.
        after: At,
    },
    /// Nobody has entries of the future.
    #[error("its sender is in term {term} and has {at}")]
    Future {
        /// The entry.
        at: At,
        /// The sender's term.
        term: u64,
    },
    /// No log can have both.
    #[error("{at} contradicts {sure}")]
    Contradiction {
        /// What the message says.
        at: At,
        /// What is committed, or written by the same leader.
        sure: At,
    },
    /// It would be in the log of every ATM, and stop each that applies it.
    #[error("{at}: {source}")]
    Command {
        /// The entry.
        at: At,
        /// What is wrong with its command.
        #[source]
        source: BadCommand,
    },
    /// Nobody could ever commit anything again.
    #[error("it leaves the group without voters")]
    NoVoters,
    /// Numbers of members are small.
    #[error("no member has the number {0}")]
    Node(u64),
    /// Its bytes.
    #[error(transparent)]
    Snapshot(#[from] BadSnapshot),
    /// An acknowledgement of what was never sent.
    #[error("it acknowledges more than it was sent")]
    Acknowledged,
}

/// A position in the log, for people.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct At(LogId);

impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entry {} of term {}", self.0.index(), term(self.0))
    }
}

fn term(id: LogId) -> u64 {
    id.committed_leader_id().term
}

/// Checks a request for a vote, or a question how it would go.
pub(crate) fn vote(known: &Known, request: &VoteRequest<TypeConfig>) -> Result<(), Implausible> {
    sender(known, &request.vote, false)?;
    let Some(last) = request.last_log_id else {
        return Ok(());
    };
    of_the_past(last, &request.vote)?;
    // One whose log ends there has the same members in it. A longer log may have others.
    let node = request.vote.leader_id().voted_for;
    let members = [&known.membership_config, &known.committed_membership_config];
    if Some(last) == known.local_committed
        && members
            .iter()
            .all(|members| members.get_node(&node).is_none())
    {
        return Err(Implausible::Stranger(node));
    }
    Ok(())
}

/// Checks a leader's wish to pass its leadership on.
pub(crate) fn transfer(
    known: &Known,
    request: &TransferLeaderRequest<TypeConfig>,
) -> Result<(), Implausible> {
    sender(known, request.from_leader(), true)?;
    match request.last_log_id() {
        Some(last) => of_the_past(*last, request.from_leader()),
        None => Ok(()),
    }
}

/// Checks the description of a snapshot.
pub(crate) fn snapshot(known: &Known, vote: &Vote, meta: &SnapshotMeta) -> Result<(), Implausible> {
    sender(known, vote, true)?;
    let last = meta.last_log_id.ok_or(Malformed::Missing("last"))?;
    if last.index() > INDEX_MAX {
        return Err(Implausible::Index(At(last)));
    }
    of_the_past(last, vote)?;
    members(meta.last_membership.membership())?;
    if let Some(members_at) = *meta.last_membership.log_id()
        && (members_at.index() > last.index() || !can_be_in_one_log(members_at, last))
    {
        return Err(Implausible::AdminState {
            before: At(members_at),
            after: At(last),
        });
    }
    contradicts_nothing(last, committed_before(known, vote))
}

/// Checks what a snapshot says of ownerships: each was begun by an entry of its term, or of a later one.
pub(super) fn state(meta: &SnapshotMeta, state: &State) -> Result<(), Implausible> {
    let begun = state.ownership().map_or(0, |ownership| ownership.term);
    match meta.last_log_id {
        Some(last) if begun > term(last) => Err(Implausible::Future {
            at: At(last),
            term: begun,
        }),
        _ => Ok(()),
    }
}

/// Checks the appends of one stream, which follow one another.
pub(crate) struct Appends {
    known: Metrics,
    /// Up to here the stream has gone on from what this ATM has.
    shown: Option<LogId>,
}

impl Appends {
    /// Of a stream that begins.
    pub(crate) fn to(raft: &Raft) -> Self {
        Self {
            known: raft.metrics(),
            shown: None,
        }
    }

    /// Checks the next one. What it says is committed is cut to what it shows to be in this log
    /// (section 5.3 of the Raft paper): openraft would remember the rest, and apply later entries
    /// before they are committed.
    pub(crate) fn check(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Implausible> {
        // Before the borrow, for which consensus waits.
        request.entries.iter().try_for_each(readable)?;
        let known = self.known.borrow_watched();
        let last = append(&known, &request)?;
        let is_here = |before: LogId| {
            let committed = known.local_committed.map(|committed| committed.index());
            let here = known.log_id_list.get(before.index());
            [self.shown, here].contains(&Some(before)) || Some(before.index()) <= committed
        };
        self.shown = last.filter(|_| request.prev_log_id.is_none_or(is_here));
        let is_followed = request.vote.leader_id().term >= known.current_term;
        let commit = request.leader_commit.filter(|_| is_followed);
        request.leader_commit = commit.zip(self.shown).and_then(|(commit, shown)| {
            let both = [commit, shown].into_iter();
            both.min_by_key(LogId::index)
        });
        Ok(request)
    }
}

/// Checks an append, and returns the last entry that it is about.
fn append(
    known: &Known,
    request: &AppendEntriesRequest<TypeConfig>,
) -> Result<Option<LogId>, Implausible> {
    sender(known, &request.vote, true)?;
    let committed = committed_before(known, &request.vote);
    // What a leader has written stays in its log.
    let written = known.log_id_list.last().copied();
    let written = written.filter(|written| term(*written) == request.vote.leader_id().term);
    let mut last = None;
    let about = |at: LogId| {
        of_the_past(at, &request.vote)?;
        contradicts_nothing(at, request.leader_commit)?;
        contradicts_nothing(at, committed)?;
        contradicts_nothing(at, written)
    };
    if let Some(commit) = request.leader_commit {
        about(commit)?;
    }
    if let Some(before) = request.prev_log_id {
        about(before)?;
        last = Some(before);
    }
    for entry in &request.entries {
        let at = entry.log_id();
        follows(last, at)?;
        about(at)?;
        last = Some(at);
    }
    Ok(last)
}

/// Checks the vote in an answer to a message of term `own`.
pub(crate) fn answer(own: u64, vote: &Vote) -> Result<(), Implausible> {
    in_reach(own, vote.leader_id().term)
}

/// Checks an acknowledgement of everything up to `matching`, where `sent` was the last.
pub(crate) fn acknowledgement(
    sent: Option<LogId>,
    matching: Option<LogId>,
) -> Result<(), Implausible> {
    let is_sent = |matching: LogId| {
        sent.is_some_and(|sent| {
            matching.index() <= sent.index() && can_be_in_one_log(matching, sent)
        })
    };
    if matching.is_none_or(is_sent) {
        Ok(())
    } else {
        Err(Implausible::Acknowledged)
    }
}

/// Whether this is the vote of another ATM that `leads`, or that asks for votes.
fn sender(known: &Known, vote: &Vote, leads: bool) -> Result<(), Implausible> {
    let node = vote.leader_id().voted_for;
    if node == known.id || !(1..=NODE_MAX).contains(&node) {
        return Err(Implausible::Sender(node));
    }
    if vote.is_committed() != leads {
        return Err(Implausible::Elected(node));
    }
    in_reach(known.current_term, vote.leader_id().term)
}

fn in_reach(own: u64, given: u64) -> Result<(), Implausible> {
    if given > own.saturating_add(TERMS_MISSED_MAX) {
        return Err(Implausible::Term { given, own });
    }
    Ok(())
}

fn of_the_past(at: LogId, vote: &Vote) -> Result<(), Implausible> {
    let sender = vote.leader_id().term;
    if term(at) > sender {
        return Err(Implausible::Future {
            at: At(at),
            term: sender,
        });
    }
    Ok(())
}

/// What the log of whoever leads by `vote` has for certain. A leader of the past may lack it, and
/// openraft tells it that there is another one.
fn committed_before(known: &Known, vote: &Vote) -> Option<LogId> {
    let is_past = vote.leader_id().term < known.current_term;
    known.local_committed.filter(|_| !is_past)
}

/// `sure` is in the log of whoever says that `at` is in it.
fn contradicts_nothing(at: LogId, sure: Option<LogId>) -> Result<(), Implausible> {
    match sure {
        Some(sure) if !can_be_in_one_log(at, sure) => Err(Implausible::Contradiction {
            at: At(at),
            sure: At(sure),
        }),
        _ => Ok(()),
    }
}

fn can_be_in_one_log(one: LogId, other: LogId) -> bool {
    match one.index().cmp(&other.index()) {
        Ordering::Less => term(one) <= term(other),
        Ordering::Equal => one == other,
        Ordering::Greater => term(one) >= term(other),
    }
}

fn follows(last: Option<LogId>, at: LogId) -> Result<(), Implausible> {
    let Some(last) = last else {
        return if at.index() == 0 {
            Ok(())
        } else {
            Err(Implausible::Malformed(Malformed::Missing("prev")))
        };
    };
    if last.index().checked_add(1) != Some(at.index()) || term(at) < term(last) {
        return Err(Implausible::AdminState {
            before: At(last),
            after: At(at),
        });
    }
    Ok(())
}

/// A command is decoded here and again when it is applied. To keep what was decoded would double the
/// memory of the log; decoding takes a tenth of the time that applying takes.
fn readable(entry: &Entry) -> Result<(), Implausible> {
    let at = At(entry.log_id());
    match &entry.payload {
        EntryPayload::Blank => Ok(()),
        EntryPayload::Normal(stored) => Command::decode(&stored.0)
            .map(drop)
            .map_err(|source| Implausible::Command { at, source }),
        EntryPayload::Membership(membership) => members(membership),
    }
}

/// That every voter is a member, and that there are no empty sets, is checked where it is decoded.
fn members(membership: &Membership) -> Result<(), Implausible> {
    if membership.get_joint_config().is_empty() {
        return Err(Implausible::NoVoters);
    }
    let mut nodes = membership.nodes().map(|(id, _)| *id);
    match nodes.find(|id| !(1..=NODE_MAX).contains(id)) {
        Some(id) => Err(Implausible::Node(id)),
        None => Ok(()),
    }
}

static REFUSED: AtomicU64 = AtomicU64::new(0);
static TOLD: Mutex<Option<Instant>> = Mutex::new(None);

/// Messages of other ATMs that this process has refused since its start, as they made no sense.
pub(crate) fn refused() -> u64 {
    REFUSED.load(atomic::Ordering::Relaxed)
}

/// Counts a message that made no sense, and says in the log who sent it.
pub(crate) fn refuse(from: &dyn fmt::Display, why: &dyn fmt::Display) {
    REFUSED.fetch_add(1, atomic::Ordering::Relaxed);
    let mut told = TOLD.lock().unwrap_or_else(PoisonError::into_inner);
    if told.is_none_or(|at| at.elapsed() >= TOLD_EVERY) {
        warn!(%from, %why, "a message that no ATM of this group sends is refused");
        *told = Some(Instant::now());
    }
}
