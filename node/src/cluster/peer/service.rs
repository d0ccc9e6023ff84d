//! The Peer service, which handles requests from the other ATMs.
//!
//! Invariant: an append's arrival time is recorded before Raft sees it, and a granted vote is sent
//! only after this process's leases from older terms are fenced. The safety of the lease depends on
//! both (ADR-0001), and on each response saying whether this ATM serves alone (ADR-0031).
//! Implausible messages never reach Raft (`raft/plausible.rs`).

use std::os::unix::fs::MetadataExt as _;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use failover::suspicion::Candidacy;
use futures_util::{Stream, StreamExt, stream};
use model::ids::NodeId;
use model::planted::{self, Bug};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use prost::Message;
use prost::bytes::Bytes;
use proto::peer::v1;
use proto::peer::v1::peer_service_server;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::Node;
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::peer::arrivals::SnapshotReceiver;
use crate::cluster::peer::datagrams;
use crate::cluster::peer::local_node::LocalNode;
use crate::cluster::raft::codec::{self, MalformedMessage};
use crate::cluster::raft::plausible::{self, Appends, Implausible, Known};
use crate::cluster::raft::{
    APPEND_TIMEOUT, LogStore, Raft, Suspicion, Vote, reset_election_timer, seeded,
};
use crate::cluster::replica::StateMachine;
use crate::cluster::rpc::access::Unauthorized;
use crate::host::workers::block_in_place;
use crate::host::{Caller, ConnectionInfo};

/// How long a heartbeat waits for a disk sync to finish. This must stay below the shortest
/// heartbeat timeout, which is 8 ms.
const SYNC_WAIT: Duration = Duration::from_millis(2);

/// The size limit of a Hello request, in bytes. Part of the request is written to the Raft log.
const HELLO_BYTES_MAX: usize = 64 * 1024;

/// The size limit of a program list, in bytes. The list names each configured program once.
const PROGRAMS_BYTES_MAX: usize = 1024 * 1024;

/// The size limit of a health report, enough for the status and failure reason of 65,535 servers.
const REPORT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The size limit of a renewal, in bytes. Each voter keeps the latest renewal from each ATM.
const RENEWAL_BYTES_MAX: usize = 256;

/// The size limit of a member's proposal, in bytes. A full batch of sync records takes 56 KiB.
const PROPOSAL_BYTES_MAX: usize = 128 * 1024;

/// The Peer gRPC service. It refuses Raft messages until Raft has started.
#[derive(Clone)]
pub(crate) struct PeerService {
    local: Arc<LocalNode>,
    consensus: Arc<OnceLock<Consensus>>,
    snapshots: Arc<SnapshotReceiver>,
    leader_log: Arc<Mutex<plausible::LeaderLog>>,
}

/// The handles that become available when Raft starts.
#[derive(Clone)]
pub(crate) struct Consensus {
    /// This member's node ID.
    pub(crate) me: u64,
    /// Handles the calls that concern node leases.
    pub(crate) node: Weak<Node>,
    /// The random identifier of the Raft cluster.
    pub(crate) group: Bytes,
    pub(crate) raft: Raft,
    pub(crate) lease: LeaseKeeper,
    /// The log, used to check whether a disk sync is in progress.
    pub(crate) store: LogStore,
    /// The replicated state, used to look up current and former members.
    pub(crate) state_machine: StateMachine,
    /// Passes received suspicions to the failure detector.
    pub(crate) suspicions: mpsc::Sender<Suspicion>,
    /// Passes received health reports to the health task.
    pub(crate) reports: mpsc::Sender<v1::ReportHealthRequest>,
}

impl Consensus {
    /// Like [`Self::check_sender`], but also rejects a removed member, which may not know of its
    /// removal and would disrupt the cluster.
    fn check_member(&self, from: &Caller, node: u64) -> Result<(), Status> {
        self.check_sender(from, node)?;
        if self.state_machine.has_left(node) {
            return Err(Status::failed_precondition(format!(
                "node {node} has left the group"
            )));
        }
        Ok(())
    }

    /// Rejects a message if its sender's node ID belongs to an ATM other than the one in the
    /// certificate. Unknown node IDs are accepted, because a lagging ATM may not know every member.
    fn check_sender(&self, from: &Caller, node: u64) -> Result<(), Status> {
        if !matches!(from, Caller::Certified(..)) {
            return Ok(());
        }
        let members = self.state_machine.members();
        members
            .get(&node)
            .map_or(Ok(()), |atm| check_name(from, &atm.name))
    }

    /// Checks that the caller is another member with node ID `sender`, and returns the local node.
    fn node_for(&self, from: &Caller, sender: u64) -> Result<Arc<Node>, Status> {
        self.check_member(from, sender)?;
        if sender == self.me {
            return Err(refuse(from, &Implausible::Impostor));
        }
        let node = self.node.upgrade();
        node.ok_or_else(|| Status::unavailable("this ATM is shutting down"))
    }

    /// Waits until a heartbeat may be acknowledged without going through openraft, which does not
    /// respond during a disk sync. The heartbeat's arrival must already be recorded. ADR-0001
    /// explains why this is safe.
    async fn overtake_sync(&self, leader: Vote) -> v1::AppendResponse {
        loop {
            tokio::time::sleep(SYNC_WAIT).await;
            let is_syncing = !self.store.busy_for().is_zero() || self.state_machine.is_writing();
            if is_syncing && self.may_acknowledge(leader) {
                return v1::AppendResponse {
                    syncing: true,
                    ..codec::append_reply_to(&Ok(None), self.lease.standalone_report())
                };
            }
        }
    }

    /// Returns true unless this ATM has voted in a later term than that of `leader`.
    pub(super) fn may_acknowledge(&self, leader: Vote) -> bool {
        let stored = self.store.stored_term();
        self.lease.may_acknowledge(leader.leader_id().term, stored)
    }

    /// Delays an append while the disk hangs. Otherwise openraft would accumulate an unbounded
    /// number of pending responses. The leader's timeout cancels the wait.
    async fn wait_for_disk(&self, leader: Vote) {
        if self.store.busy_for() >= APPEND_TIMEOUT {
            reset_election_timer(&self.raft, leader).await;
        }
        while self.store.busy_for() >= APPEND_TIMEOUT {
            tokio::time::sleep(SYNC_WAIT).await;
        }
    }

    /// Runs a plausibility check against the current Raft metrics.
    fn check<T>(
        &self,
        from: &Caller,
        check: impl FnOnce(&Known) -> Result<T, Implausible>,
    ) -> Result<T, Status> {
        let metrics = self.raft.metrics();
        let known = metrics.borrow_watched();
        check(&known).map_err(|why| refuse(from, &why))
    }
}

impl PeerService {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            consensus: Arc::default(),
            snapshots: Arc::default(),
            leader_log: Arc::default(),
        }
    }

    /// Starts accepting Raft messages.
    pub(crate) fn start(&self, consensus: Consensus) {
        // `set` cannot fail, because this function is called only once per process.
        let _ = self.consensus.set(consensus);
    }

    fn consensus(&self, group: &[u8], target: u64) -> Result<&Consensus, Status> {
        let consensus = self
            .consensus
            .get()
            .ok_or_else(|| Status::unavailable("this ATM does not take part in consensus yet"))?;
        if consensus.group != group {
            return Err(Status::failed_precondition(
                "this ATM belongs to another group",
            ));
        }
        if consensus.me != target {
            return Err(Status::failed_precondition(format!(
                "this is node {}, not {target}",
                consensus.me
            )));
        }
        Ok(consensus)
    }
}

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl peer_service_server::PeerService for PeerService {
    type AppendStream = ReplyStream<v1::AppendResponse>;
    type WatchStream = ReplyStream<v1::WatchResponse>;
    type WriteNotesStream = ReplyStream<v1::WriteNotesResponse>;
    type ReadNotesStream = ReplyStream<v1::ReadNotesResponse>;

    async fn hello(
        &self,
        request: Request<v1::HelloRequest>,
    ) -> Result<Response<v1::HelloResponse>, Status> {
        check_size(&request, HELLO_BYTES_MAX)?;
        check_name(&caller(&request)?, &request.get_ref().name)?;
        let unauthorized = request.extensions().get::<Unauthorized>().cloned();
        let reply = self.local.hello(request.into_inner(), unauthorized).await?;
        Ok(Response::new(reply))
    }

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let from = caller(&request)?;
        let mut incoming = request.into_inner();
        let Some(first) = incoming.message().await? else {
            return Err(Status::invalid_argument("no append in the stream"));
        };
        let consensus = self.consensus(&first.group, first.target)?;
        let lease = consensus.lease.clone();
        // For mutation tests, `Bug::LateStamp` delays recording an append's arrival until the
        // response is sent.
        let late = planted::is(Bug::LateStamp).then(|| lease.clone());
        let (stamps, reporter) = (late.is_none(), lease.clone());
        let mut appends = Appends::to(&consensus.raft, Arc::clone(&self.leader_log));
        let (group, mut sender) = (consensus.clone(), None);
        let mut take = move |message: v1::AppendRequest| {
            if let Some(vote) = message.vote
                && sender.replace(vote.node) != Some(vote.node)
            {
                group.check_member(&from, vote.node)?;
            }
            let (age, served) = (Duration::from_nanos(message.age_ns), message.served_term);
            let request = codec::append_from(message).map_err(Implausible::from);
            let request = request.and_then(|request| appends.check(request));
            let request = request.map_err(|why| refuse(&from, &why))?;
            if stamps {
                lease.append_received(age);
            }
            lease.served_term_heard(served, request.vote.leader_id().term);
            Ok::<_, Status>(request)
        };
        let is_heartbeat = first.heartbeat;
        let first = take(first)?;
        // Responding before the request stream ends would reset the stream.
        if is_heartbeat && incoming.message().await?.is_some() {
            return Err(Status::invalid_argument(
                "a heartbeat must be the only message in its stream",
            ));
        }
        let leader = first.vote;
        let refusal = Arc::new(OnceLock::new());
        let refused = Arc::clone(&refusal);
        // End the stream at the first error. If a response were skipped, the leader would match the
        // next one to the wrong round.
        let rest = incoming.scan((), move |(), message| {
            let request = message.ok().and_then(|message| match take(message) {
                Ok(request) => Some(request),
                Err(status) => {
                    let _ = refused.set(status);
                    None
                }
            });
            std::future::ready(request)
        });
        let requests = stream::iter([first]).chain(rest);
        let submit = async {
            consensus.wait_for_disk(leader).await;
            // The seed is irrelevant, because the task that forwards requests uses no random
            // numbers.
            seeded(0, async { consensus.raft.stream_append(requests) })
                .await
                .inspect(move |_responded| {
                    if let Some(lease) = &late {
                        lease.append_received(Duration::ZERO);
                    }
                })
                .map(move |outcome| match outcome {
                    Ok(outcome) => Ok(v1::AppendResponse {
                        served_term: reporter.served_term(),
                        ..codec::append_reply_to(&outcome, reporter.standalone_report())
                    }),
                    Err(fatal) => Err(Status::unavailable(format!(
                        "consensus has stopped: {fatal}"
                    ))),
                })
                .boxed()
        };
        if is_heartbeat {
            let reply = tokio::select! {
                biased;
                reply = async { submit.await.next().await } => reply,
                reply = consensus.overtake_sync(leader) => Some(Ok(reply)),
            };
            return Ok(Response::new(stream::iter(reply).boxed()));
        }
        let replies = submit.await;
        // Send the error after the responses to all earlier appends.
        let refusal = stream::once(async move { refusal.get().cloned() })
            .filter_map(|refusal| std::future::ready(refusal.map(Err)));
        Ok(Response::new(Box::pin(replies.chain(refusal))))
    }

    async fn vote(
        &self,
        request: Request<v1::VoteRequest>,
    ) -> Result<Response<v1::VoteResponse>, Status> {
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        let is_pre_vote = request.pre_vote;
        let request = codec::vote_request_from(request).map_err(|why| malformed(&from, why))?;
        let wanted = request.vote;
        consensus.check_member(&from, wanted.leader_id().voted_for)?;
        consensus.check(&from, |known| plausible::vote(known, &request))?;
        let response = if is_pre_vote {
            consensus.raft.pre_vote(request).await
        } else {
            consensus.raft.vote(request).await
        };
        let response = response.map_err(|error| Status::unavailable(error.to_string()))?;
        let age = if !is_pre_vote && response.is_granted_to(&wanted) {
            consensus.lease.vote_granted(wanted.leader_id().term)
        } else {
            Duration::ZERO
        };
        let age_ns = codec::age_to(age);
        Ok(Response::new(codec::vote_reply_to(&response, age_ns)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotRequest>>,
    ) -> Result<Response<v1::SnapshotResponse>, Status> {
        let from = caller(&request)?;
        let mut rest = request.into_inner();
        let Some(mut first) = rest.message().await? else {
            return Err(Status::invalid_argument("an empty snapshot"));
        };
        let consensus = self.consensus(&first.group, first.target)?;
        let vote = codec::vote_from(first.vote).map_err(|why| malformed(&from, why))?;
        consensus.check_member(&from, vote.leader_id().voted_for)?;
        let meta = first.meta.take().ok_or(MalformedMessage::Missing("meta"));
        let meta = meta.and_then(codec::meta_from);
        let meta = meta.map_err(|why| malformed(&from, why))?;
        let respond = |vote: &_| {
            let vote = Some(codec::vote_to(vote));
            Ok(Response::new(v1::SnapshotResponse { vote }))
        };
        let check = |meta: &_| {
            consensus.check(&from, |known| {
                plausible::snapshot(known, &vote, meta)?;
                Ok(known.vote)
            })
        };
        let own = check(&meta)?;
        // Reject a stale leader at once with the current vote, so that it cannot cancel another
        // leader's snapshot transfer.
        if own.leader_id().term > vote.leader_id().term {
            return respond(&own);
        }
        consensus
            .lease
            .append_received(Duration::from_nanos(first.age_ns));
        let (bytes, turn) = self.snapshots.receive(first, rest).await?;
        let read = consensus
            .state_machine
            .decode_snapshot(meta, bytes, turn)
            .await;
        let (snapshot, _turn) = read.map_err(|error| Status::unavailable(error.to_string()))?;
        let snapshot = snapshot.map_err(|why| refuse(&from, &why))?;
        // Check again, because the commit index may have advanced during the transfer.
        check(&snapshot.meta)?;
        let response = consensus.raft.install_full_snapshot(vote, snapshot).await;
        let response = response.map_err(|error| Status::unavailable(error.to_string()))?;
        respond(&response.vote)
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        consensus.check_sender(&from, request.from.map_or(0, |vote| vote.node))?;
        let request = codec::transfer_from(request).map_err(|why| malformed(&from, why))?;
        consensus.check(&from, |known| plausible::transfer(known, &request))?;
        let respond = consensus.raft.handle_transfer_leader(request).await;
        let refusal = match respond {
            Ok(Ok(())) => String::new(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        Ok(Response::new(v1::TransferLeaderResponse { refusal }))
    }

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let node = self
            .consensus(&request.group, request.target)?
            .node
            .upgrade();
        let node = node.ok_or_else(|| Status::unavailable("this ATM is shutting down"))?;
        let mut changes = node.local.monitor.changes();
        changes.mark_changed();
        let changes = stream::unfold(changes, |mut changes| async move {
            changes.changed().await.ok()?;
            Some((Ok(v1::WatchResponse {}), changes))
        });
        Ok(Response::new(Box::pin(changes)))
    }

    async fn suspect(
        &self,
        request: Request<v1::SuspectRequest>,
    ) -> Result<Response<v1::SuspectResponse>, Status> {
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        consensus.check_member(&from, request.from)?;
        let suspicion = Suspicion {
            from: NodeId(request.from),
            term: request.term,
            candidacy: Candidacy {
                log: codec::log_end_from(request.last),
                can_serve: request.can_serve,
            },
        };
        // Dropping the message is safe: the queue is full only under overload, and the caller sends
        // it again.
        consensus
            .suspicions
            .try_send(suspicion)
            .map_err(|_full| Status::resource_exhausted("the suspicion queue is full"))?;
        Ok(Response::new(v1::SuspectResponse {}))
    }

    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewResponse>, Status> {
        check_size(&request, RENEWAL_BYTES_MAX)?;
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        let node = consensus.node_for(&from, request.from)?;
        Ok(Response::new(node.renew(request)))
    }

    async fn announce(
        &self,
        request: Request<v1::AnnounceRequest>,
    ) -> Result<Response<v1::AnnounceResponse>, Status> {
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        let node = consensus.node_for(&from, request.from)?;
        if node.is_forwarding() {
            // Ignore errors, because another task reports a stopped engine.
            let _gone = node.engine.announce().await;
        }
        Ok(Response::new(v1::AnnounceResponse {}))
    }

    async fn propose(
        &self,
        request: Request<v1::ProposeRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        check_size(&request, PROPOSAL_BYTES_MAX)?;
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        let node = consensus.node_for(&from, request.from)?;
        node.commit_for(NodeId(request.from), &request.command)
            .await?;
        Ok(Response::new(v1::ProposeResponse {}))
    }

    async fn write_notes(
        &self,
        request: Request<Streaming<v1::WriteNotesRequest>>,
    ) -> Result<Response<Self::WriteNotesStream>, Status> {
        let from = caller(&request)?;
        let mut rest = request.into_inner();
        let Some(first) = rest.message().await? else {
            return Err(Status::invalid_argument("no request in the stream"));
        };
        let consensus = self.consensus(&first.group, first.target)?;
        let node = Arc::downgrade(&consensus.node_for(&from, first.from)?);
        let responses = stream::iter([Ok(first)]).chain(rest).map(move |request| {
            let node = node.upgrade();
            let node = node.ok_or_else(|| Status::unavailable("this ATM is shutting down"))?;
            node.write_notes(&request?.items)?;
            let echo_key = node.engine.echo_key().into_iter().flatten().collect();
            Ok(v1::WriteNotesResponse { echo_key })
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn read_notes(
        &self,
        request: Request<v1::ReadNotesRequest>,
    ) -> Result<Response<Self::ReadNotesStream>, Status> {
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        let node = consensus.node_for(&from, request.from)?;
        let items = node.read_notes(&request.services)?.into_iter();
        let responses = items.map(|item| Ok(v1::ReadNotesResponse { item: Some(item) }));
        Ok(Response::new(stream::iter(responses).boxed()))
    }

    async fn find_datagrams(
        &self,
        request: Request<v1::FindDatagramsRequest>,
    ) -> Result<Response<v1::FindDatagramsResponse>, Status> {
        check_size(&request, datagrams::REQUEST_BYTES_MAX)?;
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        let node = consensus.node_for(&from, request.from)?;
        let found = datagrams::answer(&node, &request.datagrams).await?;
        Ok(Response::new(v1::FindDatagramsResponse { found }))
    }

    async fn find_programs(
        &self,
        request: Request<v1::FindProgramsRequest>,
    ) -> Result<Response<v1::FindProgramsResponse>, Status> {
        check_size(&request, PROGRAMS_BYTES_MAX)?;
        let missing = block_in_place(|| missing_programs(request.into_inner().paths));
        Ok(Response::new(v1::FindProgramsResponse { missing }))
    }

    async fn report_health(
        &self,
        request: Request<v1::ReportHealthRequest>,
    ) -> Result<Response<v1::ReportHealthResponse>, Status> {
        check_size(&request, REPORT_BYTES_MAX)?;
        let from = caller(&request)?;
        let request = request.into_inner();
        let consensus = self.consensus(&request.group, request.target)?;
        consensus.check_sender(&from, request.from)?;
        // The sender may be a new member that is not in this ATM's replicated state yet.
        let is_known = consensus
            .state_machine
            .members()
            .contains_key(&request.from);
        if !is_known || request.from == consensus.me {
            return Err(Status::failed_precondition(format!(
                "node {} is not a known peer of this ATM",
                request.from
            )));
        }
        // Dropping the report is safe: the queue is full only under overload, and the caller soon
        // resends its full report.
        consensus
            .reports
            .try_send(request)
            .map_err(|_full| Status::resource_exhausted("the health report queue is full"))?;
        Ok(Response::new(v1::ReportHealthResponse {}))
    }
}

/// Returns the paths that are not executable on this host.
pub(crate) fn missing_programs(mut paths: Vec<String>) -> Vec<String> {
    // Tolerate "permission denied": the program may run as a more privileged user than this
    // process.
    let can_run = |path: &String| match std::fs::metadata(path) {
        Ok(file) => file.mode() & 0o111 != 0,
        Err(error) => error.kind() == std::io::ErrorKind::PermissionDenied,
    };
    paths.retain(|path| !can_run(path));
    paths
}

fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    Ok(ConnectionInfo::find(request.extensions())?.caller.clone())
}

/// Rejects a caller whose certificate was not issued to `name`.
fn check_name(from: &Caller, name: &str) -> Result<(), Status> {
    match from {
        Caller::Certified(who, ..) if !who.is_named(name) => {
            Err(refuse(from, &Implausible::Impostor))
        }
        Caller::Certified(..)
        | Caller::Host(_)
        | Caller::Unprivileged(_)
        | Caller::Joining(_)
        | Caller::User(_) => Ok(()),
    }
}

fn check_size(request: &Request<impl Message>, most: usize) -> Result<(), Status> {
    let size = request.get_ref().encoded_len();
    if size > most {
        return Err(Status::resource_exhausted(format!(
            "message of {size} bytes exceeds the limit of {most}"
        )));
    }
    Ok(())
}

fn malformed(from: &Caller, why: MalformedMessage) -> Status {
    refuse(from, &why.into())
}

fn refuse(from: &Caller, why: &Implausible) -> Status {
    plausible::refuse(&from, why);
    Status::invalid_argument(why.to_string())
}
