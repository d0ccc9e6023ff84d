//! Validates the terms and log positions in messages from other ATMs. openraft trusts its input and
//! either panics on a contradiction or stores it, so one bad message could stop every recipient.
//!
//! Invariant: a message from a correct member is never rejected, however long either side was
//! offline. Each check follows from Raft: terms grow by one, a log has no gaps, its terms never
//! decrease, and every later leader has all committed entries.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicU64};
use std::time::Duration;

use model::command::{BadCommand, Command};
use model::state::State;
use model::state::snapshot::BadSnapshot;
use openraft::async_runtime::WatchReceiver;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::{EntryPayload, RaftMetrics};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;

use super::codec::MalformedMessage;
use super::{Entry, LogId, Membership, Metrics, Raft, SnapshotMeta, TypeConfig, Vote};

/// The maximum number of terms that an ATM can have missed: one election per second for 136 years.
const TERMS_MISSED_MAX: u64 = 1 << 32;

/// The largest plausible node ID. IDs are assigned sequentially.
const NODE_MAX: u64 = 1 << 32;

/// The largest plausible log index. Reaching it takes 146,000 years at a million entries per
/// second.
const INDEX_MAX: u64 = 1 << 62;

/// The maximum number of terms kept from a leader's log. Only the latest can be uncommitted.
const TERMS_KEPT_MAX: usize = 16;

/// The minimum interval between two warnings about implausible messages.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The local term and log positions against which messages are checked.
pub(crate) type Known = RaftMetrics<TypeConfig>;

/// The reason why a message cannot have come from a correct member of this cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Implausible {
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
    /// The term is too far ahead of this ATM's term.
    #[error("term {given} is too far ahead of term {own}")]
    Term { given: u64, own: u64 },
    /// The log index is too large for any real log.
    #[error("{0} has an impossibly large index")]
    Index(At),
    /// The sender's node ID is out of range, or is this ATM's own.
    #[error("invalid sender: node {0}")]
    Sender(u64),
    /// The message names a sender other than the one in the certificate.
    #[error("the sender does not match its certificate")]
    Impostor,
    /// The candidate's log ends at the local commit index, but the membership at that index does
    /// not include the candidate.
    #[error("node {0} is not a member of the group")]
    NotMember(u64),
    /// A candidate sent a message that only a leader may send, or the reverse.
    #[error("node {0} sent a leader message as a candidate, or a vote request as a leader")]
    Elected(u64),
    /// The entries have a gap, or their terms decrease.
    #[error("{after} cannot follow {before}")]
    OutOfOrder { before: At, after: At },
    /// An entry has a later term than its sender.
    #[error("term {term} is inconsistent with {at}")]
    Future { at: At, term: u64 },
    /// The two entries cannot both be in the same log.
    #[error("{at} contradicts {sure}")]
    Contradiction {
        /// The entry that the message refers to.
        at: At,
        /// An entry that is committed, or is known to be in the log of the sender.
        sure: At,
    },
    /// The command cannot be decoded. Once replicated, it would stop every ATM that applies it.
    #[error("{at}: {source}")]
    Command {
        at: At,
        #[source]
        source: BadCommand,
    },
    #[error("this ATM has no vote, and cannot take over the leadership")]
    Learner,
    /// The membership has no voters, so nothing could ever be committed again.
    #[error("the membership has no voters")]
    NoVoters,
    /// The membership contains a node ID that is out of range.
    #[error("node ID {0} is out of range")]
    Node(u64),
    /// The snapshot's state cannot be decoded.
    #[error(transparent)]
    Snapshot(#[from] BadSnapshot),
    /// The response acknowledges an entry or a round that was never sent.
    #[error("the response acknowledges more than was sent")]
    Acknowledged,
}

/// Formats a log position for error messages.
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

/// Checks a vote or pre-vote request.
pub(crate) fn vote(known: &Known, request: &VoteRequest<TypeConfig>) -> Result<(), Implausible> {
    sender(known, &request.vote, false)?;
    let Some(last) = request.last_log_id else {
        return Ok(());
    };
    check_not_future(last, &request.vote)?;
    // A candidate whose log ends at our commit index has the same membership as we do. A longer log
    // may contain membership changes.
    let node = request.vote.leader_id().voted_for;
    let members = [&known.membership_config, &known.committed_membership_config];
    if Some(last) == known.local_committed
        && members
            .iter()
            .all(|members| members.get_node(&node).is_none())
    {
        return Err(Implausible::NotMember(node));
    }
    Ok(())
}

/// Checks a leadership transfer request.
pub(crate) fn transfer(
    known: &Known,
    request: &TransferLeaderRequest<TypeConfig>,
) -> Result<(), Implausible> {
    sender(known, request.from_leader(), true)?;
    // openraft would let a learner campaign. It has just been demoted, and so is unfit to lead.
    let mut voters = known.membership_config.voter_ids();
    if *request.to_node_id() == known.id && !voters.any(|id| id == known.id) {
        return Err(Implausible::Learner);
    }
    match request.last_log_id() {
        Some(last) => check_not_future(*last, request.from_leader()),
        None => Ok(()),
    }
}

/// Checks the metadata of a snapshot.
pub(crate) fn snapshot(known: &Known, vote: &Vote, meta: &SnapshotMeta) -> Result<(), Implausible> {
    sender(known, vote, true)?;
    let last = meta.last_log_id.ok_or(MalformedMessage::Missing("last"))?;
    if last.index() > INDEX_MAX {
        return Err(Implausible::Index(At(last)));
    }
    check_not_future(last, vote)?;
    members(meta.last_membership.membership())?;
    if let Some(members_at) = *meta.last_membership.log_id()
        && (members_at.index() > last.index() || !can_be_in_one_log(members_at, last))
    {
        return Err(Implausible::OutOfOrder {
            before: At(members_at),
            after: At(last),
        });
    }
    contradicts_nothing(last, committed_before(known, vote))
}

/// Checks that a snapshot's current epoch did not begin in a later term than the snapshot's last
/// entry.
pub(crate) fn state(meta: &SnapshotMeta, state: &State) -> Result<(), Implausible> {
    let begun = state
        .leader_epoch()
        .map_or(0, |leader_epoch| leader_epoch.term);
    match meta.last_log_id {
        Some(last) if begun > term(last) => Err(Implausible::Future {
            at: At(last),
            term: begun,
        }),
        _ => Ok(()),
    }
}

/// The entries that the latest leader has sent on any stream. They are tracked because openraft
/// assumes that a leader's log only grows, and would apply an accepted entry even after the same
/// leader had truncated it.
#[derive(Default)]
pub(crate) struct LeaderLog {
    vote: Option<Vote>,
    /// The first and the last entry of each term.
    terms: BTreeMap<u64, [LogId; 2]>,
}

impl LeaderLog {
    fn entries(&self, vote: &Vote) -> Vec<LogId> {
        let terms = self.terms.values().filter(|_| self.vote == Some(*vote));
        terms.flatten().copied().collect()
    }

    fn record(&mut self, request: &AppendEntriesRequest<TypeConfig>) {
        if self.vote.replace(request.vote) != Some(request.vote) {
            self.terms.clear();
        }
        let entries = request.entries.iter().map(RaftEntry::log_id);
        for at in entries.chain(request.prev_log_id) {
            let [first, last] = self.terms.entry(term(at)).or_insert([at; 2]);
            (*first, *last) = (at.min(*first), at.max(*last));
        }
        while self.terms.len() > TERMS_KEPT_MAX {
            self.terms.pop_first();
        }
    }
}

/// Checks the consecutive appends of one stream.
pub(crate) struct Appends {
    known: Metrics,
    leader_log: Arc<Mutex<LeaderLog>>,
    /// The last entry up to which this stream is known to match the local log.
    shown: Option<LogId>,
}

impl Appends {
    /// Creates the checker for a new stream.
    pub(crate) fn to(raft: &Raft, leader_log: Arc<Mutex<LeaderLog>>) -> Self {
        Self {
            known: raft.metrics(),
            leader_log,
            shown: None,
        }
    }

    /// Checks the next append, and caps its commit index at the last entry known to match the local
    /// log (Raft paper, section 5.3). openraft would otherwise remember the higher index and apply
    /// later entries before they are committed.
    pub(crate) fn check(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Implausible> {
        // Decode before borrowing the metrics, because the borrow blocks Raft.
        request.entries.iter().try_for_each(readable)?;
        let known = self.known.borrow_watched();
        let mut leader_log = self.leader_log.lock();
        let sent = leader_log.entries(&request.vote);
        let last = append(&known, &sent, &request)?;
        let is_here = |before: LogId| {
            let committed = known.local_committed.map(|committed| committed.index());
            let here = known.log_id_list.get(before.index());
            [self.shown, here].contains(&Some(before)) || Some(before.index()) <= committed
        };
        self.shown = last.filter(|_| request.prev_log_id.is_none_or(is_here));
        let is_followed = request.vote.leader_id().term >= known.current_term;
        // The metrics may not show the entries of the previous append yet.
        let is_sent = |at: LogId| sent.iter().any(|it| term(*it) == term(at) && at <= *it);
        if is_followed && (self.shown.is_some() || request.prev_log_id.is_some_and(is_sent)) {
            leader_log.record(&request);
        }
        let commit = request.leader_commit.filter(|_| is_followed);
        request.leader_commit = commit.zip(self.shown).and_then(|(commit, shown)| {
            let both = [commit, shown].into_iter();
            both.min_by_key(LogId::index)
        });
        Ok(request)
    }
}

/// Checks an append. Returns its last entry, or its previous log ID if it has no entries. `sent`
/// lists entries from the same leader's earlier appends.
fn append(
    known: &Known,
    sent: &[LogId],
    request: &AppendEntriesRequest<TypeConfig>,
) -> Result<Option<LogId>, Implausible> {
    sender(known, &request.vote, true)?;
    let committed = committed_before(known, &request.vote);
    // A leader never removes its own entries from its log.
    let written = known.log_id_list.last().copied();
    let written = written.filter(|written| term(*written) == request.vote.leader_id().term);
    let sure = || sent.iter().copied().chain(committed).chain(written);
    // If two logs share an entry, they are identical up to that entry (Raft paper, section 5.3).
    let local = |at: LogId| known.log_id_list.get(at.index());
    let common = sure().filter(|at| local(*at) == Some(*at)).max();
    let mut last = None;
    let check_log_id = |at: LogId| {
        check_not_future(at, &request.vote)?;
        contradicts_nothing(at, request.leader_commit)?;
        contradicts_nothing(at, local(at).filter(|local| Some(*local) <= common))?;
        sure().try_for_each(|sure| contradicts_nothing(at, Some(sure)))
    };
    if let Some(commit) = request.leader_commit {
        check_log_id(commit)?;
    }
    if let Some(before) = request.prev_log_id {
        check_log_id(before)?;
        last = Some(before);
    }
    for entry in &request.entries {
        let at = entry.log_id();
        follows(last, at)?;
        check_log_id(at)?;
        last = Some(at);
    }
    Ok(last)
}

/// Checks the vote in the response to a message of term `own`.
pub(crate) fn response(own: u64, vote: &Vote) -> Result<(), Implausible> {
    in_reach(own, vote.leader_id().term)
}

/// Checks that an acknowledgement up to `matching` is consistent with the last entry `sent`.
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

/// Checks that `vote` belongs to another ATM, has a plausible term, and is committed if and only if
/// `leads` is true.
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

fn check_not_future(at: LogId, vote: &Vote) -> Result<(), Implausible> {
    let sender = vote.leader_id().term;
    if term(at) > sender {
        return Err(Implausible::Future {
            at: At(at),
            term: sender,
        });
    }
    Ok(())
}

/// Returns the last committed entry, which must be in the log of the leader that sent `vote`.
/// Returns `None` for a stale leader: its log may lack the entry, and openraft rejects it anyway.
fn committed_before(known: &Known, vote: &Vote) -> Option<LogId> {
    let is_past = vote.leader_id().term < known.current_term;
    known.local_committed.filter(|_| !is_past)
}

/// Checks that `at` can be in the same log as `sure`, an entry that the sender must have.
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
            Err(Implausible::Malformed(MalformedMessage::Missing("prev")))
        };
    };
    if last.index().checked_add(1) != Some(at.index()) || term(at) < term(last) {
        return Err(Implausible::OutOfOrder {
            before: At(last),
            after: At(at),
        });
    }
    Ok(())
}

/// Checks that an entry's payload is valid. A command is decoded again when it is applied: caching
/// it would double the log's memory, and decoding takes a tenth as long as applying.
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

/// Checks that a membership has voters and plausible node IDs. The decoder has already rejected
/// empty voter sets and voters that are not members.
fn members(membership: &Membership) -> Result<(), Implausible> {
    let sets = membership.get_joint_config();
    if sets.is_empty() || sets.iter().any(|voters| voters.is_empty()) {
        return Err(Implausible::NoVoters);
    }
    let mut nodes = membership.nodes().map(|(id, _)| *id);
    match nodes.find(|id| !(1..=NODE_MAX).contains(id)) {
        Some(id) => Err(Implausible::Node(id)),
        None => Ok(()),
    }
}

static REFUSED: AtomicU64 = AtomicU64::new(0);
static LOGGED_AT: Mutex<Option<Instant>> = Mutex::new(None);

/// Returns the number of implausible messages rejected since the process started.
pub(crate) fn refused() -> u64 {
    REFUSED.load(atomic::Ordering::Relaxed)
}

/// Counts an implausible message and logs its sender, at most once a minute.
pub(crate) fn refuse(from: &dyn fmt::Display, why: &dyn fmt::Display) {
    REFUSED.fetch_add(1, atomic::Ordering::Relaxed);
    let mut logged_at = LOGGED_AT.lock();
    if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        warn!(%from, %why, "rejected an implausible Raft message");
        *logged_at = Some(Instant::now());
    }
}
