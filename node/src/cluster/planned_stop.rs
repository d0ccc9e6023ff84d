//! Planned stops (ADR-0059). A stopping ATM waits until the leader has released it, which means
//! that the others keep a quorum. [`failover::members`] plans the change of voters that this may
//! need.
//!
//! Invariant: the leader releases an ATM only from the task that changes the membership, and only
//! after its plan has accounted for the stop. The ATM therefore cannot be promoted to voter during
//! or after its release.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use failover::lease::Term;
use failover::members::MembershipView;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::Instant;
use model::ids::NodeId;
use model::state::Ineligibility;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use proto::peer::v1::HelloResponse;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::cluster::Node;
use crate::cluster::peer::peers::{HELLO_TIMEOUT, PeerClient};
use crate::cluster::raft::voters;

/// The time allowed for one change of the voters. It takes two commits.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(4);

/// The longest wait for the detection of a dead leader. It fits into the unit's `TimeoutStopSec`.
const DETECTION_MAX: Duration = Duration::from_secs(10);

/// The delay between Hello requests while an ATM waits for a change of voters.
pub(crate) const ASK_INTERVAL: Duration = Duration::from_millis(25);

/// Another ATM counts as gone after this many unanswered requests in a row.
const ATTEMPTS_MAX: usize = 2;

/// The ATMs that are known to be shutting down.
#[derive(Debug, Default)]
pub(crate) struct PlannedStops {
    is_own: AtomicBool,
    others: Mutex<Others>,
    news: Notify,
}

#[derive(Debug, Default)]
struct Others {
    /// The announced stops of the other members, with at most one entry per member.
    stops: BTreeMap<NodeId, Stop>,
    /// The term and the start of the latest roll call. Each new stop clears it.
    roll_call: Option<(Term, Instant)>,
}

/// The leader's count of the members that respond. Only answers from after `since` show who is left
/// once the members in `stopping` are gone.
pub(crate) struct RollCall {
    pub(crate) stopping: BTreeSet<NodeId>,
    pub(crate) since: Instant,
}

impl RollCall {
    /// Returns true while a healthy member may not have answered yet.
    pub(crate) fn is_open(&self, now: Instant) -> bool {
        now < self.since + HELLO_TIMEOUT
    }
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
        self.others.lock().stops.contains_key(&member)
    }

    /// Records a member's Hello request. Returns true if the member has been released.
    pub(crate) fn record(&self, member: NodeId, start_count: u64, is_stopping: bool) -> bool {
        let Others { stops, roll_call } = &mut *self.others.lock();
        // Only a higher start count clears a stop, because requests can arrive out of order.
        stops.retain(|id, stop| *id != member || stop.start_count >= start_count);
        if !is_stopping {
            return false;
        }
        self.news.notify_one();
        let stop = stops.entry(member).or_insert_with(|| {
            *roll_call = None;
            Stop {
                start_count,
                is_released: false,
            }
        });
        stop.is_released
    }

    /// Returns the roll call of the leader of `term`. A new stop or a new term restarts it.
    pub(crate) fn roll_call(&self, term: Term, now: Instant) -> RollCall {
        let Others { stops, roll_call } = &mut *self.others.lock();
        roll_call.take_if(|(begun_in, _)| *begun_in != term);
        RollCall {
            stopping: stops.keys().copied().collect(),
            since: roll_call.get_or_insert((term, now)).1,
        }
    }

    /// Releases the ATMs that may stop according to `view`, and forgets former members.
    pub(crate) fn release(&self, view: &MembershipView) {
        self.others.lock().stops.retain(|id, stop| {
            stop.is_released = view.may_stop(*id);
            view.members.contains_key(id)
        });
    }

    /// Waits until an ATM asks to be released.
    pub(crate) async fn asked(&self) {
        self.news.notified().await;
    }
}

/// Announces that this ATM is shutting down. If its only possible successors have just rejoined,
/// waits for one of them to become a voter, because only a voter can take over.
pub(crate) async fn announce(node: &Node) {
    node.local.stops.is_own.store(true, Ordering::Relaxed);
    node.local.monitor.announce_change();
    node.local.peer_table.refresh();
    if is_voter(node, node.id) {
        let promoted = ask_until(node, |reply| is_voter(node, NodeId(reply.node)));
        // On timeout, the subsequent switchover reports that there is no successor.
        let _late = timeout(CHANGE_TIMEOUT, promoted).await;
    }
}

/// Waits until the leader can do without this ATM's vote, or has removed this ATM.
pub(crate) async fn await_release(node: &Node) {
    // After Raft has failed, this ATM is of no use to a quorum.
    if node.raft.metrics().borrow_watched().running_state.is_err() {
        return;
    }
    let released = ask_until(node, |reply| {
        reply.caller_may_stop || (reply.caller_node == 0 && reply.leader == reply.node)
    });
    // If the leader has just died, the election needs this ATM's vote too.
    let limit = node.timing.detection.min(DETECTION_MAX) + CHANGE_TIMEOUT;
    if timeout(limit, released).await.is_err() {
        warn!("could not give up the vote: the other ATMs may be left without a quorum");
    }
}

fn is_voter(node: &Node, id: NodeId) -> bool {
    let metrics = node.raft.server_metrics();
    let sets = voters(&metrics.borrow_watched().membership_config);
    !sets.is_empty() && sets.iter().all(|set| set.contains(&id))
}

/// Asks the ATMs that could serve after this one until a reply satisfies `is_done`, or none of them
/// is left. A silent ATM does not delay the others.
async fn ask_until(node: &Node, is_done: impl Fn(&HelloResponse) -> bool) {
    let (peers, is_done) = (node.peers.now().to_vec(), &is_done);
    let mut askers = FuturesUnordered::new();
    for peer in peers {
        askers.push(async move {
            while let Some(reply) = ask(node, &peer).await {
                if is_done(&reply) {
                    return true;
                }
                sleep(ASK_INTERVAL).await;
            }
            false
        });
    }
    while askers.next().await == Some(false) {}
}

/// Notifies `peer` of the stop. Returns `None` if it is gone, is stopping too, or is a witness.
async fn ask(node: &Node, peer: &PeerClient) -> Option<HelloResponse> {
    let bar = node.read(|state| state.ineligibility(&peer.name));
    for _ in 0..ATTEMPTS_MAX {
        if let Ok(reply) = node.query_peer(peer).await {
            let stays = reply.group == node.group && !reply.is_stopping;
            return (stays && bar != Some(Ineligibility::Witness)).then_some(reply);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_stop_or_term_restarts_the_roll_call() {
        let stops = PlannedStops::default();
        let ms = |ms| Instant::BOOT + Duration::from_millis(ms);
        stops.record(NodeId(2), 7, true);
        assert_eq!(stops.roll_call(1, ms(10)).since, ms(10));
        stops.record(NodeId(2), 7, true);
        assert_eq!(stops.roll_call(1, ms(20)).since, ms(10));
        stops.record(NodeId(3), 4, true);
        assert_eq!(stops.roll_call(1, ms(30)).since, ms(30));
        assert_eq!(stops.roll_call(2, ms(40)).since, ms(40));
    }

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
        stops
            .others
            .lock()
            .stops
            .get_mut(&member)
            .unwrap()
            .is_released = true;
        assert!(stops.record(member, 7, true));
        assert!(!stops.record(member, 8, true));
    }
}
