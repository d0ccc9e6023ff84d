//! Merges appends to reduce the number of messages and disk syncs at high connection rates
//! (ADR-0025).
//!
//! A commit needs only a quorum. A follower that responds too late to be part of it becomes a *lazy
//! follower*: it receives sync records after they are committed, many per append. A new commit
//! index is sent with the next append.
//!
//! Invariant: appends are only delayed and merged, as a slow network could do. Entries are sent in
//! order and at most [`DELAY_MAX`] late.

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use model::command::Command;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout_at};

use super::log_store::command_len;
use super::{Entry, LogId, TypeConfig};

/// The maximum delay before a follower receives committed entries. Entries that arrive at longer
/// intervals than this are sent immediately.
const DELAY_MAX: Duration = Duration::from_millis(25);

/// How long an entry is withheld from a lazy follower while the other followers commit it. If one
/// of those fails, a single entry is delayed by this much, and the lazy follower then replaces it
/// in the quorum.
const COMMIT_WAIT: Duration = Duration::from_millis(5);

/// Buffered entries are sent immediately once their total size reaches this many bytes.
const HELD_BYTES_MAX: usize = 64 * 1024;

type Append = AppendEntriesRequest<TypeConfig>;

/// Delays and merges the appends for one follower.
///
/// `is_lazy` is called when an entry sent to the follower has been committed. It returns true if
/// the follower has not acknowledged that entry yet and is allowed to lag.
pub(super) fn coalesced(
    appends: impl Stream<Item = Append> + Unpin,
    is_lazy: impl Fn(LogId) -> bool,
) -> impl Stream<Item = Append> {
    let state = (appends.fuse(), AppendCoalescer::default(), is_lazy);
    stream::unfold(state, |(mut appends, mut coalescer, is_lazy)| async {
        loop {
            let next = match coalescer.due {
                None => Some(appends.next().await?),
                Some(due) if due <= Instant::now() => None,
                Some(due) => timeout_at(due, appends.next()).await.unwrap_or_default(),
            };
            match next {
                Some(append) => coalescer.hold(append, &is_lazy),
                None => return Some((coalescer.release()?, (appends, coalescer, is_lazy))),
            }
        }
    })
}

#[derive(Default)]
struct AppendCoalescer {
    /// The buffered appends merged into one, and the time at which the first of them arrived.
    held: Option<(Append, Instant)>,
    held_bytes: usize,
    due: Option<Instant>,
    is_lazy: bool,
    /// The last entry that was sent to the follower while still uncommitted.
    racing: Option<LogId>,
    last_entry_at: Option<Instant>,
    /// An urgent entry. Appends are sent without delay until the follower has been told that it is
    /// committed.
    urgent: Option<LogId>,
}

impl AppendCoalescer {
    fn hold(&mut self, mut append: Append, is_lazy: impl Fn(LogId) -> bool) {
        let (now, commit) = (Instant::now(), append.leader_commit);
        if let Some(entry) = self.racing.take_if(|entry| Some(*entry) <= commit) {
            self.is_lazy = is_lazy(entry);
        }
        if let Some(last) = append.entries.last() {
            let is_close = self
                .last_entry_at
                .replace(now)
                .is_some_and(|at| now < at + DELAY_MAX);
            if !is_close || !append.entries.iter().all(has_records) {
                self.urgent = Some(last.log_id());
            }
        }
        self.held_bytes += append.entries.iter().map(command_len).sum::<usize>();
        let (held, since) = match &mut self.held {
            Some((held, since)) => {
                held.leader_commit = commit;
                held.entries.append(&mut append.entries);
                (&*held, *since)
            }
            None => (&self.held.insert((append, now)).0, now),
        };
        let may_wait = self.last_entry_at.is_some()
            && self.urgent.is_none()
            && self.held_bytes < HELD_BYTES_MAX;
        self.due = Some(match uncommitted(held) {
            None if may_wait => since + DELAY_MAX,
            Some(_) if may_wait && self.is_lazy => (since + DELAY_MAX).min(now + COMMIT_WAIT),
            None | Some(_) => now,
        });
    }

    fn release(&mut self) -> Option<Append> {
        let (append, _) = self.held.take()?;
        (self.held_bytes, self.due) = (0, None);
        self.urgent
            .take_if(|entry| Some(*entry) <= append.leader_commit);
        if let Some(entry) = uncommitted(&append) {
            // This follower may now be part of the quorum, in which case another follower becomes
            // lazy.
            (self.racing, self.is_lazy) = (Some(entry), false);
        }
        Some(append)
    }
}

/// Returns the last entry of an append, or `None` if there is no uncommitted entry.
fn uncommitted(append: &Append) -> Option<LogId> {
    let last = append.entries.last().map(RaftEntry::log_id);
    last.filter(|_| last > append.leader_commit)
}

fn has_records(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(stored) if Command::has_records(&stored.0))
}

#[cfg(test)]
mod tests {
    use model::ids::Epoch;
    use model::level::Level;
    use openraft::vote::leader_id_std::CommittedLeaderId;
    use tokio::time::sleep_until;

    use super::super::{StoredCommand, Vote};
    use super::*;

    /// An append that openraft produces in a test.
    #[derive(Clone, Copy)]
    enum Step {
        Records,
        Control,
        /// Commits all entries so far.
        Commit,
    }
    use Step::{Commit, Control, Records};

    /// A sent append: its time in milliseconds, its entry indexes and its commit index.
    type Left = (u128, Vec<u64>, u64);

    fn id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(1), index)
    }

    async fn run(steps: Vec<(u64, Step)>, is_late: bool) -> Vec<Left> {
        let (begun, mut last, mut commit) = (Instant::now(), 0, 0);
        let appends = stream::iter(steps).then(|(ms, step)| {
            let (epoch, changes) = (Epoch(1), Vec::new());
            let records = Command::Connections { epoch, changes }.encode(Level(1));
            let payload = match step {
                Records => Some(EntryPayload::Normal(StoredCommand(records.into()))),
                Control => Some(EntryPayload::Blank),
                Commit => None,
            };
            let prev_log_id = Some(id(last));
            match payload {
                Some(_) => last += 1,
                None => commit = last,
            }
            let append = Append {
                vote: Vote::new_committed(1, 1),
                prev_log_id,
                entries: Vec::from_iter(payload.map(|payload| Entry::new(id(last), payload))),
                leader_commit: Some(id(commit)),
            };
            async move {
                sleep_until(begun + Duration::from_millis(ms)).await;
                append
            }
        });
        let mut sent = 0;
        let left =
            coalesced(Box::pin(appends.chain(stream::pending())), |_| is_late).map(|append| {
                assert_eq!(append.prev_log_id, Some(id(sent)));
                sent += append.entries.len() as u64;
                let entries = append.entries.iter().map(|entry| entry.log_id().index());
                let commit = append.leader_commit.unwrap().index();
                (begun.elapsed().as_millis(), entries.collect(), commit)
            });
        left.take_until(tokio::time::sleep(Duration::from_secs(1)))
            .collect()
            .await
    }

    /// Produces an entry every 2 ms and commits each one 1 ms later.
    fn busy(entries: u64) -> Vec<(u64, Step)> {
        let both = |at| [(2 * at, Records), (2 * at + 1, Commit)];
        (0..entries).flat_map(both).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_lone_entry_and_its_commit_leave_at_once() {
        let steps = vec![(0, Records), (1, Commit), (50, Records), (51, Commit)];
        let left = [
            (0, vec![1], 0),
            (1, vec![], 1),
            (50, vec![2], 1),
            (51, vec![], 2),
        ];
        assert_eq!(run(steps, true).await, left);
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_counts_gets_each_entry_at_once_and_the_commit_with_the_next() {
        let left = [(2, vec![2], 1), (4, vec![3], 2), (30, vec![], 3)];
        assert_eq!(run(busy(3), false).await[2..], left);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lazy_follower_gets_many_entries_in_one_append() {
        let left = [(27, (2..=14).collect(), 14), (53, (15..=20).collect(), 20)];
        assert_eq!(run(busy(20), true).await[2..], left);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lazy_follower_steps_in_when_the_others_do_not_commit() {
        let steps = [busy(3), vec![(6, Records), (12, Records)]].concat();
        let left = [(11, vec![2, 3, 4], 3), (12, vec![5], 3)];
        assert_eq!(run(steps, true).await[2..], left);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_waits_until_any_other_entry_is_known_to_be_committed() {
        let steps = [busy(3), vec![(6, Control), (7, Records), (8, Commit)]].concat();
        let left = [(6, vec![2, 3, 4], 3), (7, vec![5], 3), (8, vec![], 5)];
        assert_eq!(run(steps, true).await[2..], left);
    }
}
