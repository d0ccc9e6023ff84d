//! The latest status of every other ATM (docs/design/failover.md).
//!
//! Each peer is queried once a second, and at once when its `Watch` stream reports a change. While
//! all ATMs reply and are fit, every other round is skipped. An entry can be stale, so a caller
//! that needs a current status uses [`Node::query_peers`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use failover::fitness::Fitness;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use proto::peer::v1;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::cluster::Node;
use crate::cluster::monitor::{Kind, wire};
use crate::cluster::peer::local_node::HelloPurpose;
use crate::cluster::peer::peers::{HelloResults, PeerClient};
use crate::timing::poll_interval;

/// The interval between two queries of a peer that reports no change.
pub(crate) const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest pause between two queries of one peer, however often it reports a change.
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// A peer counts as reachable for this long after a reply, which tolerates one lost reply.
const REACHED_FOR: Duration = Duration::from_millis(2500);

/// The time for which a reply stays in use while this ATM's own link loses frames. TCP backs off on
/// such a link, so replies can be many seconds apart.
const KEPT_UNDER_LOSS: Duration = Duration::from_secs(30);

/// The replies of the other members of this cluster, by name.
#[derive(Debug, Default)]
pub(crate) struct PeerTable {
    entries: watch::Sender<BTreeMap<String, Entry>>,
    is_due: Notify,
    /// The time since which this ATM's own link has shown signs of loss.
    lossy_since: Mutex<Option<Instant>>,
    /// This ATM's applied index at the last two periodic queries, the older one first.
    applied: Mutex<[u64; 2]>,
}

#[derive(Debug)]
pub(crate) struct Entry {
    reply: Arc<v1::HelloResponse>,
    at: Instant,
    /// The time at which the query for `reply` was sent.
    asked: Instant,
    /// The time at which the latest recorded query was sent.
    sent: Instant,
    /// True if a query has failed since this reply.
    is_silent: bool,
    /// True if a round was skipped since this reply.
    is_spared: bool,
}

impl PeerTable {
    /// Returns an index that this ATM had applied at least a second ago. An ATM that has not
    /// reached this index is lagging. Later entries may simply still be in flight.
    pub(crate) fn settled_index(&self) -> u64 {
        self.applied.lock()[0]
    }

    /// Returns the status of each member that has replied to the latest query.
    pub(crate) fn statuses(&self) -> Vec<Arc<v1::HelloResponse>> {
        self.select(Entry::is_current)
    }

    /// Like [`Self::statuses`], but a failed query does not count while this ATM's own link is
    /// lossy. The ATM could otherwise never tell that another is fitter.
    ///
    /// A reply is kept only if it shows no loss, and is from after this ATM's first sign of loss.
    /// Two lossy ATMs therefore never both give way to the other's old status.
    pub(crate) fn last_known(&self) -> Vec<Arc<v1::HelloResponse>> {
        let lossy_since = *self.lossy_since.lock();
        self.select(|entry| {
            let is_kept = lossy_since.is_some_and(|since| entry.asked >= since);
            let is_kept = is_kept && read_fitness(&entry.reply).is_free_of(Kind::Loss);
            entry.is_current() || (is_kept && entry.at.elapsed() < KEPT_UNDER_LOSS)
        })
    }

    /// Records whether this ATM's own link shows signs of loss.
    pub(crate) fn set_lossy(&self, is_lossy: bool) {
        let mut since = self.lossy_since.lock();
        *since = is_lossy.then(|| since.unwrap_or_else(Instant::now));
    }

    fn select(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<Arc<v1::HelloResponse>> {
        let entries = self.entries.borrow();
        let wanted = entries.values().filter(|entry| is_wanted(entry));
        wanted.map(|entry| Arc::clone(&entry.reply)).collect()
    }

    /// Returns the names of the members that have replied within [`REACHED_FOR`], by node ID.
    pub(crate) fn reached(&self) -> BTreeMap<u64, String> {
        let replies = self.select(Entry::is_reached).into_iter();
        replies.map(|it| (it.node, it.name.clone())).collect()
    }

    /// Subscribes to the results of the queries.
    pub(crate) fn changes(&self) -> watch::Receiver<BTreeMap<String, Entry>> {
        self.entries.subscribe()
    }

    /// Triggers an immediate query of all peers, without waiting for the replies.
    pub(crate) fn refresh(&self) {
        self.is_due.notify_one();
    }

    /// Skips a round and returns true, if all `peers` have replied in the last one and are fit.
    fn skip_round(&self, peers: usize) -> bool {
        let is_calm = |it: &Entry| {
            it.is_current() && !it.is_spared && read_fitness(&it.reply) == Fitness::default()
        };
        let mut skips = false;
        self.entries.send_if_modified(|entries| {
            skips = entries.len() == peers && entries.values().all(is_calm);
            entries.values_mut().for_each(|it| it.is_spared |= skips);
            false
        });
        skips
    }

    /// Records the result of a query, unless that of a later query has overtaken it.
    fn record(&self, name: &str, sent: Instant, reply: Option<v1::HelloResponse>) {
        self.entries.send_modify(|entries| {
            entries.retain(|_, entry| entry.at.elapsed() < KEPT_UNDER_LOSS);
            match (entries.get_mut(name), reply) {
                (Some(entry), _) if entry.sent > sent => {}
                (_, Some(reply)) => {
                    let entry = Entry {
                        reply: Arc::new(reply),
                        at: Instant::now(),
                        asked: sent,
                        sent,
                        is_silent: false,
                        is_spared: false,
                    };
                    entries.insert(name.to_owned(), entry);
                }
                (Some(entry), None) => (entry.sent, entry.is_silent) = (sent, true),
                (None, None) => {}
            }
        });
    }
}

impl Node {
    /// Queries all peers now, and returns their replies after recording them in the table.
    pub(crate) async fn query_peers(&self) -> HelloResults {
        let query = |peer: PeerClient| async move {
            let reply = self.query_peer(&peer).await;
            (peer, reply)
        };
        join_all(self.peers.now().iter().cloned().map(query)).await
    }

    /// Queries one peer now. The reply may come from an ATM that is not a member of this cluster.
    pub(crate) async fn query_peer(&self, peer: &PeerClient) -> Result<v1::HelloResponse, Status> {
        let (sent, request) = (
            Instant::now(),
            self.local.hello_request(HelloPurpose::Query),
        );
        let (_, reply) = self.peers.ask_one(peer, &request).await;
        // A failure is not recorded here, because its cause may be the caller's busy thread.
        if let Some(reply) = reply.as_ref().ok().filter(|it| it.group == self.group) {
            self.local
                .peer_table
                .record(&peer.name, sent, Some(reply.clone()));
        }
        reply
    }
}

impl Entry {
    fn is_current(&self) -> bool {
        self.is_reached() && !self.is_silent
    }

    fn is_reached(&self) -> bool {
        self.at.elapsed() < REACHED_FOR + QUERY_INTERVAL * u32::from(self.is_spared)
    }
}

/// Keeps the table up to date. An unresponsive peer does not delay the others. Never returns.
pub(crate) async fn run(node: Arc<Node>) {
    let (node, table) = (&*node, &node.local.peer_table);
    let mut tick = poll_interval(&*node.clock, QUERY_INTERVAL);
    table.refresh();
    let mut queries = FuturesUnordered::new();
    let (mut busy, mut queried) = (BTreeSet::<String>::new(), BTreeSet::new());
    let mut ended = BTreeMap::<String, Instant>::new();
    loop {
        tokio::select! {
            biased;
            Some(name) = queries.next() => {
                busy.remove::<String>(&name);
                ended.retain(|_, at| at.elapsed() < PAUSE_MIN);
                ended.insert(name, Instant::now());
            }
            () = table.is_due.notified() => queried.clear(),
            _ = tick.tick() => {
                // The even seconds are those of the other polls, whose calls share the segments.
                let round = (node.clock.now() + QUERY_INTERVAL / 2).as_nanos() / 1_000_000_000;
                let own = node.local.monitor.conditions().fitness();
                let may_skip = round % 2 == 1 && own.faults.is_empty() && own.unproven.is_empty();
                if !(may_skip && table.skip_round(node.peers.now().len())) {
                    queried.clear();
                }
                let index = node.state_machine.read_at(|_, index| index);
                let mut applied = table.applied.lock();
                *applied = [applied[1], index];
            }
        }
        for peer in node.peers.now().iter() {
            if queried.contains(&peer.name) || !busy.insert(peer.name.clone()) {
                continue;
            }
            queried.insert(peer.name.clone());
            let peer = peer.clone();
            let earliest = ended.get(&peer.name).map(|at| *at + PAUSE_MIN);
            queries.push(async move {
                if let Some(at) = earliest.filter(|at| *at > Instant::now()) {
                    sleep_until(at).await;
                }
                let (sent, reply) = (Instant::now(), node.query_peer(&peer).await);
                if !reply.is_ok_and(|it| it.group == node.group) {
                    table.record(&peer.name, sent, None);
                }
                peer.name
            });
        }
    }
}

/// Reads the fitness in a Hello response, except for the tracked checks.
pub(crate) fn read_fitness(reply: &v1::HelloResponse) -> Fitness {
    wire::read(reply).fitness()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn the_late_result_of_an_earlier_query_is_ignored() {
        let (table, sent) = (PeerTable::default(), Instant::now());
        table.record("atm2", sent + PAUSE_MIN, Some(Default::default()));
        table.record("atm2", sent, None);
        assert_eq!(table.statuses().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lossy_atm_keeps_the_replies_from_after_the_first_sign_of_loss() {
        let table = PeerTable::default();
        table.record("before", Instant::now(), Some(Default::default()));
        sleep(QUERY_INTERVAL).await;
        table.set_lossy(true);
        table.record("after", Instant::now(), Some(Default::default()));
        let conditions = vec![v1::Condition {
            kind: Kind::Loss.name().to_owned(),
            is_suspected: true,
            ..Default::default()
        }];
        table.record(
            "lossy",
            Instant::now(),
            Some(v1::HelloResponse {
                conditions,
                ..Default::default()
            }),
        );
        for (wait, known) in [(REACHED_FOR, 1), (KEPT_UNDER_LOSS, 0)] {
            sleep(wait).await;
            table.record("after", Instant::now(), None);
            assert_eq!(
                (table.statuses().len(), table.last_known().len()),
                (0, known)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_skipped_round_is_no_missed_reply_and_only_a_calm_cluster_skips_one() {
        let table = PeerTable::default();
        table.record("atm2", Instant::now(), Some(Default::default()));
        assert!(!table.skip_round(2), "one has never replied");
        assert!(table.skip_round(1));
        assert!(!table.skip_round(1), "two in a row");
        for reached in [1, 1, 1, 0] {
            sleep(QUERY_INTERVAL).await;
            assert_eq!(table.reached().len(), reached);
        }
        let conditions = vec![v1::Condition {
            kind: Kind::Loss.name().to_owned(),
            is_suspected: true,
            ..Default::default()
        }];
        let lossy = v1::HelloResponse {
            conditions,
            ..Default::default()
        };
        table.record("atm2", Instant::now(), Some(lossy));
        assert!(!table.skip_round(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_loses_its_status_with_one_reply_but_is_reached_until_it_has_missed_two() {
        let table = PeerTable::default();
        for (replies, statuses, reached) in [(true, 1, 1), (false, 0, 1), (false, 0, 0)] {
            table.record("atm2", Instant::now(), replies.then(Default::default));
            sleep(QUERY_INTERVAL).await;
            assert_eq!(
                (table.statuses().len(), table.reached().len()),
                (statuses, reached)
            );
        }
    }
}
