//! Planned stops in a cluster of two voters (ADR-0019). The stopping ATM gives up its vote first,
//! so that the other still has a quorum. [`failover::members`] plans the change.
//!
//! Invariant: the leader releases an ATM only from the task that changes the membership, and only
//! after its plan has accounted for the stop. The ATM therefore cannot be promoted to voter during
//! or after its release.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use failover::lease::Voters;
use failover::members::MembershipView;
use model::ids::NodeId;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use proto::peer::v1;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::cluster::Node;
use crate::cluster::raft::voters;

/// The time allowed for one change of the voters. It takes two commits.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(4);

/// The delay between Hello requests while an ATM waits for a change of voters.
const ASK_INTERVAL: Duration = Duration::from_millis(25);

/// The other ATM counts as gone after this many unanswered requests in a row.
const ATTEMPTS_MAX: usize = 2;

/// The ATMs that are known to be shutting down.
#[derive(Debug, Default)]
pub(crate) struct PlannedStops {
    is_own: AtomicBool,
    /// The announced stops of the other members, with at most one entry per member.
    others: Mutex<BTreeMap<NodeId, Stop>>,
    news: Notify,
}

#[derive(Debug)]
struct Stop {
    /// The start count of the process that is stopping.
    start_count: u64,
    /// True once the ATM may exit without costing the leader its quorum.
    is_released: bool,
}

impl PlannedStops {
    /// Returns true if this ATM is shutting down.
    pub(crate) fn is_own(&self) -> bool {
        self.is_own.load(Ordering::Relaxed)
    }

    /// Returns true if another member has announced its stop, and has not started again since.
    pub(crate) fn contains(&self, member: NodeId) -> bool {
        self.others.lock().contains_key(&member)
    }

    /// Records a member's Hello request. Returns true if the member has been released.
    pub(crate) fn record(&self, member: NodeId, start_count: u64, is_stopping: bool) -> bool {
        let mut others = self.others.lock();
        // Only a higher start count clears a stop, because requests can arrive out of order.
        others.retain(|id, stop| *id != member || stop.start_count >= start_count);
        if !is_stopping {
            return false;
        }
        self.news.notify_one();
        let stop = others.entry(member).or_insert(Stop {
            start_count,
            is_released: false,
        });
        stop.is_released
    }

    /// Releases the ATMs that may stop according to `view`, and forgets former members.
    pub(crate) fn release(&self, view: &MembershipView) {
        self.others.lock().retain(|id, stop| {
            stop.is_released = view.may_stop(*id);
            view.members.contains_key(id)
        });
    }

    /// Waits until an ATM asks to be released.
    pub(crate) async fn asked(&self) {
        self.news.notified().await;
    }
}

/// Announces that this ATM is shutting down. If it is the sole voter and the other ATM has just
/// rejoined, waits for that ATM to become a voter, because only a voter can take over.
pub(crate) async fn announce(node: &Node) {
    node.local.stops.is_own.store(true, Ordering::Relaxed);
    node.local.monitor.announce_change();
    if !has_no_spare_voter(node) {
        return;
    }
    let is_sole_voter = || {
        let sets = voters_in_log(node);
        sets.iter().any(|set| set.iter().eq([&node.id]))
    };
    let promoted = async {
        while ask(node).await.is_some() && is_sole_voter() {
            sleep(ASK_INTERVAL).await;
        }
    };
    // On timeout, the subsequent switchover reports that there is no successor.
    let _late = timeout(CHANGE_TIMEOUT, promoted).await;
}

/// Asks the leader to remove this ATM from the voters, if the leader would otherwise lose its
/// quorum. Returns early if the other ATM is gone or is also shutting down.
pub(crate) async fn give_up_vote(node: &Node) {
    if !has_no_spare_voter(node) {
        return;
    }
    let released = async {
        // If this ATM is still the leader, it has found no successor.
        while !node.raft.is_leader()
            && let Some(may_stop) = ask(node).await
        {
            if may_stop {
                info!("gave up the vote until the next start");
                return;
            }
            sleep(ASK_INTERVAL).await;
        }
    };
    if timeout(CHANGE_TIMEOUT, released).await.is_err() {
        warn!("could not give up the vote: the other ATM is left without a quorum");
    }
}

fn voters_in_log(node: &Node) -> Voters {
    let metrics = node.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    voters(&metrics.membership_config)
}

/// Returns true if the cluster has at most two voters, so losing one would break the quorum.
fn has_no_spare_voter(node: &Node) -> bool {
    voters_in_log(node).iter().any(|set| set.len() <= 2)
}

/// Notifies the other members of the stop. Returns whether this ATM has been released or removed,
/// or `None` if none of them will keep running.
async fn ask(node: &Node) -> Option<bool> {
    for _ in 0..ATTEMPTS_MAX {
        let replies = node.query_peers().await;
        let replies = replies.into_iter().filter_map(|(_, reply)| reply.ok());
        let staying: Vec<v1::HelloResponse> = replies
            .filter(|reply| reply.group == node.group && !reply.is_stopping)
            .collect();
        if !staying.is_empty() {
            let is_removed = staying.iter().all(|reply| reply.caller_node == 0);
            return Some(is_removed || staying.iter().any(|reply| reply.caller_may_stop));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_lasts_until_the_next_start() {
        let (stops, member) = (PlannedStops::default(), NodeId(2));
        assert!(!stops.record(member, 7, true));
        // This request was sent before the stop, but arrives after it.
        stops.record(member, 7, false);
        assert!(stops.contains(member));
        stops.record(member, 8, false);
        assert!(!stops.contains(member));
    }

    #[test]
    fn a_release_holds_for_one_run() {
        let (stops, member) = (PlannedStops::default(), NodeId(2));
        stops.record(member, 7, true);
        stops.others.lock().get_mut(&member).unwrap().is_released = true;
        assert!(stops.record(member, 7, true));
        assert!(!stops.record(member, 8, true));
    }
}
