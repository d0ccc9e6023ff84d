//! Leader failure detection (docs/design/failover.md). A follower suspects the leader if its
//! heartbeats stop or its host refuses connections. A quorum of suspicions starts an election.
//!
//! `failover::suspicion` makes the decisions. This module connects it to the clock, the network
//! and openraft.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use failover::suspicion::{Candidacy, FailureDetector, LogEnd};
use model::Instant;
use model::ids::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use proto::peer::v1;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tracing::{info, warn};

use super::{Atm, RoleMetrics, Vote, codec, voters};
use crate::cluster::Node;
use crate::cluster::rpc::channels;
use crate::timing::{millis, next_poll};

/// The capacity of the queue of received suspicions. Each of up to six peers resends its suspicion
/// at least every [`RESEND_MAX`].
pub(crate) const SUSPICIONS_MAX: usize = 64;

/// The capacity of the queue of refused-connection events.
const REFUSED_MAX: usize = 16;

/// A suspicion is resent after one heartbeat interval or this time, whichever is shorter.
const RESEND_MAX: Duration = Duration::from_millis(100);

/// The initial delay between attempts to reach a peer. It is short because a dying process takes a
/// moment to close its port, and its last messages may still be in flight.
const RETRY_MIN: Duration = Duration::from_millis(2);
const RETRY_MAX: Duration = Duration::from_millis(500);

/// If a watch connection lasts less than this, reconnection attempts use exponential backoff.
const HELD_MIN: Duration = Duration::from_secs(1);

/// The maximum time that the monitor sleeps when no deadline is pending.
const IDLE: Duration = Duration::from_secs(1);

/// A suspicion received from another voter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspicion {
    pub(crate) from: NodeId,
    /// The term of the suspected leader.
    pub(crate) term: u64,
    pub(crate) candidacy: Candidacy,
}

/// The task that monitors the leader.
pub(crate) struct LeaderMonitor {
    pub(crate) node: Arc<Node>,
    /// Suspicions received from other voters.
    pub(crate) received: mpsc::Receiver<Suspicion>,
}

/// The leader that this ATM follows.
struct FollowedLeader {
    vote: Vote,
    id: NodeId,
    /// The time at which this ATM learned of the leader.
    since: Instant,
    /// The last time that the leader's host refused a connection.
    refused: Option<Instant>,
    /// The last time that this ATM sent its suspicion to the other voters.
    sent_at: Option<Instant>,
}

/// A connection to another member.
struct Peer {
    atm: Atm,
    client: PeerServiceClient<Channel>,
    _watch: AbortOnDropHandle<()>,
}

/// An ATM whose host refused a connection, and the time of the refusal.
type Refused = (NodeId, Instant);

impl LeaderMonitor {
    /// Runs until shutdown.
    pub(crate) async fn run(mut self) {
        let mut metrics = self.node.raft.server_metrics();
        let resend = self.node.timing.heartbeat.min(RESEND_MAX);
        let mut rules = FailureDetector::new(self.node.id, 3 * resend);
        let mut leader: Option<FollowedLeader> = None;
        let mut peers: BTreeMap<u64, Peer> = BTreeMap::new();
        let mut sending = JoinSet::new();
        let (refuse, mut refused) = mpsc::channel(REFUSED_MAX);
        loop {
            self.observe(&metrics, &mut rules, &mut leader);
            self.connect_peers(&metrics, &mut peers, &refuse);
            let wake = match &mut leader {
                Some(leader) => {
                    let wake = self.evaluate(leader, &mut rules, resend);
                    if wake.send_due {
                        self.broadcast(leader, &peers, &mut sending, resend);
                    }
                    if !self.node.store.awaits_syncs() && rules.try_campaign(wake.now) {
                        let suspecting = rules.suspecting(wake.now).into_keys().collect();
                        self.start_election(leader, suspecting).await;
                    }
                    sleep(wake.until.saturating_since(self.node.clock.now()).min(IDLE))
                }
                None => next_poll(&*self.node.clock, IDLE),
            };
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return },
                Some(Suspicion { from, term, candidacy }) = self.received.recv() => {
                    rules.record_suspicion(from, term, candidacy, self.node.clock.now());
                }
                Some((id, at)) = refused.recv() => {
                    if let Some(leader) = leader.as_mut().filter(|leader| leader.id == id) {
                        leader.refused = Some(at);
                    }
                }
                Some(_sent) = sending.join_next() => {}
                () = wake => {}
            }
        }
    }

    /// Updates the current leader and the voters from the Raft metrics.
    fn observe(
        &self,
        metrics: &RoleMetrics,
        rules: &mut FailureDetector,
        leader: &mut Option<FollowedLeader>,
    ) {
        let metrics = metrics.borrow_watched();
        let id = metrics.vote.leader_id().voted_for;
        let follows = metrics.vote.is_committed() && id != self.node.id.0;
        if !follows {
            *leader = None;
        } else if leader.as_ref().is_none_or(|old| old.vote != metrics.vote) {
            self.node.lease.leader_changed();
            *leader = Some(FollowedLeader {
                vote: metrics.vote,
                id: NodeId(id),
                since: self.node.clock.now(),
                refused: None,
                sent_at: None,
            });
        }
        let term = leader.as_ref().map(|leader| leader.vote.leader_id().term);
        rules.follow(term, voters(&metrics.membership_config));
    }

    /// Keeps one watch connection open to each other member.
    fn connect_peers(
        &self,
        metrics: &RoleMetrics,
        peers: &mut BTreeMap<u64, Peer>,
        refuse: &mpsc::Sender<Refused>,
    ) {
        let metrics = metrics.borrow_watched();
        let nodes: BTreeMap<u64, Atm> = metrics
            .membership_config
            .nodes()
            // Filter by name: while this ATM catches up as a new member, the log still lists the
            // old member that it replaces.
            .filter(|(_, atm)| atm.name != self.node.local.name)
            .map(|(id, atm)| {
                let address = self.node.channels.reach(&atm.name, &atm.address);
                let atm = atm.clone();
                (*id, Atm { address, ..atm })
            })
            .collect();
        peers.retain(|id, peer| nodes.get(id) == Some(&peer.atm));
        for (id, atm) in nodes {
            if peers.contains_key(&id) {
                continue;
            }
            // Skip a member whose address is not a valid URI. Bootstrap rejects such addresses.
            let Ok(channel) = self.node.channels.to_peer(&atm.address) else {
                continue;
            };
            let client = channels::peer_client(channel);
            let request = v1::WatchRequest {
                group: self.node.group.clone(),
                target: id,
            };
            let node = Arc::clone(&self.node);
            let watch = watch(client.clone(), request, NodeId(id), refuse.clone(), node);
            let peer = Peer {
                atm,
                client,
                _watch: AbortOnDropHandle::new(tokio::spawn(watch)),
            };
            peers.insert(id, peer);
        }
    }

    /// Decides whether this ATM suspects the leader, whether to send the suspicion now, and when to
    /// check again.
    fn evaluate(
        &self,
        leader: &mut FollowedLeader,
        rules: &mut FailureDetector,
        resend: Duration,
    ) -> Wake {
        let now = self.node.clock.now();
        let (last_contact, refused) = self.last_contact(leader);
        let silence = now.saturating_since(last_contact);
        if !refused && silence < self.node.timing.detection {
            rules.set_own_suspicion(None);
            leader.sent_at = None;
            return Wake {
                now,
                until: last_contact + self.node.timing.detection,
                send_due: false,
            };
        }
        if !rules.suspects_leader() {
            info!(
                leader = self.node.name_of(leader.id),
                refused,
                silent_ms = millis(silence),
                "the leader is suspected"
            );
        }
        rules.set_own_suspicion(Some(self.candidacy()));
        leader
            .sent_at
            .take_if(|at| now.saturating_since(*at) >= resend);
        let send_due = leader.sent_at.is_none();
        Wake {
            now,
            until: *leader.sent_at.get_or_insert(now) + resend,
            send_due,
        }
    }

    /// Returns the time of the last contact with the leader, and whether its host has refused a
    /// connection since.
    fn last_contact(&self, leader: &FollowedLeader) -> (Instant, bool) {
        let appended = self.node.lease.last_append().unwrap_or_default();
        let contact = appended.max(leader.since);
        (contact, leader.refused.is_some_and(|at| at >= contact))
    }

    fn candidacy(&self) -> Candidacy {
        let local = &self.node.local;
        let bar = self.node.read(|state| state.ineligibility(&local.name));
        let conditions = local.monitor.conditions();
        Candidacy {
            log: self.log_end(),
            can_serve: bar.is_none() && conditions.fault().or(conditions.vote_fault()).is_none(),
        }
    }

    fn log_end(&self) -> LogEnd {
        let metrics = self.node.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        codec::log_end_from(metrics.last_log.as_ref().map(codec::log_id_to))
    }

    /// Sends the suspicion to every peer except the leader. Failures are ignored, because it is
    /// resent periodically.
    fn broadcast(
        &self,
        leader: &FollowedLeader,
        peers: &BTreeMap<u64, Peer>,
        sending: &mut JoinSet<()>,
        deadline: Duration,
    ) {
        let Candidacy { log, can_serve } = self.candidacy();
        for (id, peer) in peers.iter().filter(|(id, _)| **id != leader.id.0) {
            let request = v1::SuspectRequest {
                group: self.node.group.clone(),
                target: *id,
                from: self.node.id.0,
                term: leader.vote.leader_id().term,
                last: Some(codec::log_end_to(log)),
                can_serve,
            };
            let mut client = peer.client.clone();
            sending.spawn(async move {
                let _resent_later = tokio::time::timeout(deadline, client.suspect(request)).await;
            });
        }
    }

    /// Starts an election at once. openraft sees it as a leadership transfer, so voters grant it
    /// without waiting for their leader lease to expire. Has no effect if this ATM follows a
    /// different leader by now.
    async fn start_election(&self, leader: &FollowedLeader, suspecting: Vec<NodeId>) {
        let name = self.node.name_of(leader.id);
        let (last_contact, refused) = self.last_contact(leader);
        let by: Vec<String> = suspecting
            .into_iter()
            .map(|id| self.node.name_of(id))
            .collect();
        let by = by.join(" and ");
        let why = if refused {
            format!("the host of {name} refuses connections to its atmd, according to {by}")
        } else {
            let silence = self.node.clock.now().saturating_since(last_contact);
            let silent_ms = silence.as_millis();
            format!("{name} was silent for {silent_ms} ms, according to {by}")
        };
        info!(why, "a quorum suspects the leader; starting an election");
        *self.node.why_elected.lock() = why;
        let request = TransferLeaderRequest::new(leader.vote, self.node.id.0, None);
        match self.node.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(%error, "cannot start an election"),
            Err(error) => warn!(%error, "cannot start an election"),
        }
    }
}

struct Wake {
    now: Instant,
    until: Instant,
    /// True if the suspicion is due to be sent.
    send_due: bool,
}

/// Keeps a `Watch` call open to a peer, and refreshes the peer table whenever the peer reports a
/// change. Reconnects when the call ends, and reports each refused connection.
async fn watch(
    mut client: PeerServiceClient<Channel>,
    request: v1::WatchRequest,
    id: NodeId,
    refused: mpsc::Sender<Refused>,
    node: Arc<Node>,
) {
    let (clock, peer_table) = (&node.clock, &node.local.peer_table);
    let (mut pause, mut flapping) = (RETRY_MIN, RETRY_MIN);
    loop {
        let begun = clock.now();
        match client.watch(request.clone()).await {
            Ok(reply) => {
                pause = RETRY_MIN;
                let mut changes = reply.into_inner();
                while let Ok(Some(_)) = changes.message().await {
                    peer_table.refresh();
                }
                peer_table.refresh();
                if clock.now().saturating_since(begun) >= HELD_MIN {
                    flapping = RETRY_MIN;
                } else {
                    sleep(flapping).await;
                    flapping = (flapping * 2).min(RETRY_MAX);
                }
                continue;
            }
            Err(status) if is_refusal(&status) => {
                if refused.send((id, clock.now())).await.is_err() {
                    return;
                }
            }
            // The peer is unreachable or not ready. The heartbeat timeout covers this case.
            Err(_) => {}
        }
        sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

/// Returns true for `ECONNREFUSED`, which means that the host is up but the process is gone.
fn is_refusal(status: &tonic::Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return error.kind() == io::ErrorKind::ConnectionRefused;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rpc::channels::Channels;
    use crate::host::Linux;

    #[tokio::test]
    async fn a_closed_port_is_a_refusal_and_an_answer_is_none() {
        // Bind without listening, because a closed listener could stay open in a forked child.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let channels = Channels::new(Arc::new(Linux), crate::host::Keyring::default());
        let mut client = channels::peer_client(channels.to_peer(&address).unwrap());
        let request = v1::WatchRequest::default();
        let status = client.watch(request).await.unwrap_err();
        assert!(is_refusal(&status), "{status:?}");
        assert!(!is_refusal(&tonic::Status::unavailable("not yet")));
    }
}
