//! Lets a new commit index travel with the next entry, which halves the messages of a busy leader.
//!
//! Invariant: only appends without entries are delayed or dropped, as any network may do.

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use tokio::time::timeout;

use super::{Entry, TypeConfig};

const DELAY: Duration = Duration::from_millis(25);

type Append = AppendEntriesRequest<TypeConfig>;

/// Delays the commit index by up to [`DELAY`], unless the follower has yet to learn the commit of
/// an entry that `is_urgent`, or of one from before this stream.
pub(super) fn delay_commits(
    appends: impl Stream<Item = Append> + Send + 'static,
    is_urgent: impl Fn(&Entry) -> bool,
) -> impl Stream<Item = Append> {
    let state = (appends.fuse().boxed(), is_urgent, None);
    stream::unfold(state, |(mut appends, is_urgent, sent)| async move {
        let mut append = appends.next().await?;
        if append.entries.is_empty() && sent.is_some_and(|(urgent, commit)| urgent <= commit) {
            append = timeout(DELAY, appends.next())
                .await
                .ok()
                .flatten()
                .unwrap_or(append);
        }
        let earlier = sent.map_or(append.prev_log_id, |(urgent, _)| urgent);
        let urgent = append
            .entries
            .iter()
            .rfind(|it| is_urgent(it))
            .map(RaftEntry::log_id);
        let sent = Some((urgent.or(earlier), append.leader_commit));
        Some((append, (appends, is_urgent, sent)))
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep_until};

    use super::super::{Vote, codec};
    use super::*;

    /// Sends the entries 1 to 4, 2 ms apart, and commits each 1 ms later. Entry 3 is urgent.
    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_for_the_next_entry_unless_it_is_urgent() {
        let begun = Instant::now();
        let id = |index| codec::log_id_from(proto::peer::v1::LogId { term: 1, index });
        let appends = stream::iter(0..8_u64).then(move |ms| async move {
            sleep_until(begun + Duration::from_millis(ms)).await;
            let committed = Some(id(ms.div_ceil(2)));
            Append {
                vote: Vote::new_committed(1, 1),
                prev_log_id: committed,
                entries: Vec::from_iter((ms % 2 == 0).then(|| Entry::new_blank(id(ms / 2 + 1)))),
                leader_commit: committed,
            }
        });
        let sent = delay_commits(appends.chain(stream::pending()), |it| {
            it.log_id().index() == 3
        });
        let times: Vec<_> = sent
            .take(6)
            .map(|_| begun.elapsed().as_millis())
            .collect()
            .await;
        assert_eq!(times, [0, 2, 4, 5, 6, 32]);
    }
}
