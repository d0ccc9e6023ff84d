//! Sends Raft messages to the other ATMs with deadlines, and reports the responses to the lease.
//!
//! Invariant: a round's send time is read before its bytes are sent, and a vote's age is recorded
//! before openraft counts the vote.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use failover::lease::Round;
use failover::suspicion::ELECTION_WAIT_MAX;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use model::Instant;
use model::ids::NodeId;
use openraft::base::{BoxFuture, BoxStream};
use openraft::entry::RaftEntry;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use parking_lot::Mutex;
use prost::bytes::Bytes;
use proto::peer::v1;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use tonic::Code;
use tonic::transport::Channel;

use super::codec::{self, Recipient};
use super::commit_delay::delay_commits;
use super::plausible::{self, Implausible};
use super::unanswered::HeartbeatPause;
use super::{Atm, LogId, LogStore, Snapshot, TypeConfig, Vote, batch_epoch};
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::replica::SnapshotImage;
use crate::cluster::rpc::channels::{self, Channels};

/// The snapshot bytes per message. A chunk takes a few milliseconds at 1 Gbit/s, so it does not
/// hold up heartbeats on other connections.
const SNAPSHOT_CHUNK: usize = 256 * 1024;

/// The time limit for a whole snapshot. A million connections (24 MB) take less than a second.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for acknowledging an append, including the follower's fsync. A slower disk is
/// considered faulty.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_millis(1000);

/// The retry interval for an unreachable peer. It is short enough to reach a restarted ATM within
/// one or two heartbeats.
const BACKOFF: Duration = Duration::from_millis(50);

/// Creates openraft's connections to the other ATMs.
#[derive(Clone)]
pub(crate) struct PeerNetwork {
    me: NodeId,
    group: Bytes,
    lease: LeaseKeeper,
    store: LogStore,
    channels: Channels,
    pause: HeartbeatPause,
}

impl PeerNetwork {
    pub(crate) fn new(
        me: NodeId,
        group: Bytes,
        lease: LeaseKeeper,
        store: LogStore,
        channels: Channels,
    ) -> Self {
        Self {
            me,
            group,
            lease,
            store,
            channels,
            pause: HeartbeatPause::default(),
        }
    }

    /// Returns the flag that pauses heartbeats. It has an effect only while the
    /// `HeartbeatPause::run` task is running.
    pub(crate) fn pause(&self) -> HeartbeatPause {
        self.pause.clone()
    }

    /// Reads the clock. This is a method because a closure that captures only the field is not
    /// `Send`.
    fn now(&self) -> Instant {
        self.lease.clock.now()
    }

    fn start_round(&self, leader: &Vote) -> Round {
        self.lease.start_round(leader.leader_id().term)
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = PeerConnection;

    // openraft requests separate clients for heartbeats and snapshots. Each gets its own
    // connection, so bulk data never delays a heartbeat.
    async fn new_client(&mut self, target: u64, node: &Atm) -> PeerConnection {
        PeerConnection {
            atm: node.clone(),
            from: self.clone(),
            to: Recipient {
                group: self.group.clone(),
                target,
            },
            client: None,
            tried: None,
        }
    }
}

/// A Raft connection to one other ATM.
pub(crate) struct PeerConnection {
    from: PeerNetwork,
    to: Recipient,
    atm: Atm,
    /// The current address and its client.
    client: Option<(String, PeerServiceClient<Channel>)>,
    /// The address of the last connection that failed.
    tried: Option<String>,
}

/// The appends that await a response, oldest first.
type Sent = Arc<Mutex<VecDeque<Pending>>>;

/// An append that has been sent but not yet acknowledged.
struct Pending {
    round: Round,
    /// The last entry of the append, or its previous log ID if it has no entries.
    last: Option<LogId>,
}

impl PeerConnection {
    /// Returns the current client, or creates one. After a failure it tries the peer's other
    /// address, because an ATM whose address is changing may be at either the old or the new one.
    fn client(&mut self) -> Result<PeerServiceClient<Channel>, RPCError<TypeConfig>> {
        let channels = &self.from.channels;
        if let Some(shared) = channels.shared(&self.atm.name) {
            return Ok(shared);
        } else if let Some((_, client)) = &self.client {
            return Ok(client.clone());
        }
        let tried = self.tried.take();
        let address = tried.and_then(|tried| channels.elsewhere(&self.atm.name, &tried));
        let address = address.unwrap_or_else(|| channels.reach(&self.atm.name, &self.atm.address));
        let channel = channels.to_peer(&address);
        let client = channel.map(channels::peer_client);
        let client = client.map_err(|error| unreachable(&AnyError::new(&error)))?;
        self.client = Some((address, client.clone()));
        Ok(client)
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        RPCError::Timeout(Timeout {
            action,
            id: self.from.me.0,
            target: self.to.target,
            timeout,
        })
    }

    /// Runs one RPC with a timeout, and records whether the peer responded at this address.
    async fn call<T>(
        &mut self,
        action: RPCTypes,
        deadline: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        let channels = &self.from.channels;
        let failure = match tokio::time::timeout(deadline, call).await {
            Ok(Ok(response)) => {
                if let Some((address, _)) = &self.client {
                    channels.record_response(&self.atm.name, address);
                }
                return Ok(response.into_inner());
            }
            Ok(Err(status)) => refused(&status),
            Err(_) => self.timed_out(action, deadline),
        };
        let known = self.client.as_ref().map(|(address, _)| address);
        if known.is_some_and(|known| channels.elsewhere(&self.atm.name, known).is_some()) {
            self.tried = self.client.take().map(|(address, _)| address);
        }
        Err(failure)
    }

    /// Counts and logs an implausible response, and converts it to a network error.
    fn reject(&self, why: &Implausible) -> RPCError<TypeConfig> {
        plausible::refuse(&self.atm, why);
        network(why)
    }

    /// Validates the vote in the response to a message that this ATM sent as leader in `term`.
    ///
    /// If the responder voted for this ATM in a later term, an impostor must have requested that
    /// vote, so it is rewritten as a vote for the responder. Otherwise openraft would adopt the
    /// vote, and would either lead without an election or never commit again.
    fn held(&self, term: u64, vote: Vote) -> Result<Vote, Implausible> {
        plausible::response(term, &vote)?;
        let held = vote.leader_id();
        if held.term > term && held.voted_for == self.from.me.0 {
            return Ok(Vote::new(held.term, self.to.target));
        }
        Ok(vote)
    }

    /// Decodes and validates the response to a vote or pre-vote request for `term`.
    fn voted(
        &self,
        term: u64,
        reply: v1::VoteResponse,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let response = codec::vote_reply_from(reply).map_err(Implausible::from);
        let response = response.and_then(|response| {
            plausible::response(term, &response.vote)?;
            Ok(response)
        });
        response.map_err(|why| self.reject(&why))
    }

    /// Waits for the next response of an append stream. Returns `None` at the end of the stream.
    async fn next_reply(
        &self,
        replies: &mut tonic::Streaming<v1::AppendResponse>,
        sent: &Sent,
    ) -> Result<Option<v1::AppendResponse>, RPCError<TypeConfig>> {
        loop {
            if let Ok(message) = tokio::time::timeout(APPEND_TIMEOUT, replies.message()).await {
                return message.map_err(|status| refused(&status));
            }
            // Ignore the timeout unless the oldest pending append has waited for the full
            // `APPEND_TIMEOUT`.
            let oldest = sent.lock().front().map(|pending| pending.round.sent);
            if oldest.is_some_and(|at| self.from.now().saturating_since(at) >= APPEND_TIMEOUT) {
                return Err(self.timed_out(RPCTypes::AppendEntries, APPEND_TIMEOUT));
            }
        }
    }

    /// Validates the response to the oldest pending append, and reports it to the lease.
    fn record_reply(
        &self,
        reply: v1::AppendResponse,
        sent: &Sent,
    ) -> Result<codec::AppendOutcome, Implausible> {
        let (is_syncing, report) = (reply.syncing, codec::standalone_report_from(&reply));
        let served = reply.served_term;
        let Pending { round, last } = sent.lock().pop_front().ok_or(Implausible::Acknowledged)?;
        let mut outcome = codec::append_reply_from(reply)?;
        match &mut outcome {
            Ok(matching) => plausible::acknowledgement(last, *matching)?,
            Err(AppendError::HigherVote(vote)) => {
                *vote = self.held(round.term, *vote)?;
                self.from
                    .lease
                    .served_term_heard(served, vote.leader_id().term);
            }
            Err(AppendError::Conflict { .. }) => {}
        }
        if !matches!(outcome, Err(AppendError::HigherVote(_))) {
            // A conflict also acknowledges the round: the follower accepts this leader, although
            // its log differs.
            let (lease, follower) = (&self.from.lease, NodeId(self.to.target));
            lease.round_acknowledged(round, follower, report);
            if !is_syncing {
                lease.round_synced(follower, round.sent);
            }
        }
        Ok(outcome)
    }
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = SnapshotImage;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let input = Box::pin(stream::once(async move { request }));
        let mut replies = self.stream_append(input, option).await?;
        match replies.next().await {
            Some(reply) => reply,
            None => Err(unreachable(&AnyError::error(
                "the stream ended without an answer",
            ))),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        async move {
            // openraft applies its backoff inside the input stream. Polling the stream before
            // connecting limits the attempts to reach a dead peer.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            let heartbeat = first.entries.is_empty() && input.size_hint() == (0, Some(0));
            if heartbeat && self.from.pause.is_on() {
                return Err(network(&AnyError::error("heartbeats are paused")));
            }
            let sent = Sent::default();
            let (queue, from, to) = (Arc::clone(&sent), self.from.clone(), self.to.clone());
            let requests = until_stuck(stream::iter([first]).chain(input));
            // No follower waits for the records of an ATM that forwards everything itself.
            let lease = self.from.lease.clone();
            let requests = delay_commits(requests, move |entry| {
                batch_epoch(entry)
                    .zip(lease.current())
                    .is_none_or(|(epoch, own)| epoch != own.epoch)
            });
            let outgoing = requests.map(move |request| {
                let last = request.entries.last().map(RaftEntry::log_id);
                let last = last.or(request.prev_log_id);
                let round = from.start_round(&request.vote);
                queue.lock().push_back(Pending { round, last });
                v1::AppendRequest {
                    heartbeat,
                    age_ns: codec::age_to(round.age),
                    served_term: from.lease.served_term(),
                    ..codec::append_to(&to, &request)
                }
            });
            let mut client = self.client()?;
            let replies = self
                .call(
                    RPCTypes::AppendEntries,
                    APPEND_TIMEOUT,
                    client.append(outgoing),
                )
                .await?;
            let news = heartbeat.then(|| Arc::clone(&self.from.lease.news));
            let notify = move |_: &_| news.iter().for_each(|it| it.notify_one());
            Ok(responses(self, replies, sent).inspect(notify).boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // The voter syncs before it replies. A late vote counts until the next election begins.
        let deadline = option.soft_ttl().max(ELECTION_WAIT_MAX);
        let term = request.vote.leader_id().term;
        self.from.lease.campaign_started(term);
        let mut client = self.client()?;
        let call = client.vote(codec::vote_request_to(&self.to, &request));
        let reply = self.call(RPCTypes::Vote, deadline, call).await?;
        let age = Duration::from_nanos(reply.age_ns);
        let response = self.voted(term, reply)?;
        if response.is_granted_to(&request.vote) {
            let voter = NodeId(self.to.target);
            self.from.lease.grant_received(term, voter, age);
        }
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // openraft's election timeout is fixed, but each election that it starts needs a pre-vote.
        let backoff = self.from.store.election_backoff();
        if !backoff.has_elapsed(option.soft_ttl(), self.from.now()) {
            return Err(network(&AnyError::error("an election is in progress")));
        }
        let mut client = self.client()?;
        let call = client.vote(v1::VoteRequest {
            pre_vote: true,
            ..codec::vote_request_to(&self.to, &request)
        });
        let reply = self.call(RPCTypes::Vote, option.soft_ttl(), call).await?;
        self.voted(request.vote.leader_id().term, reply)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client()?;
        let age = self.from.start_round(&vote).age;
        let chunks = stream::iter(snapshot_chunks(&self.to, &vote, age, &snapshot));
        let send = self.call(
            RPCTypes::InstallSnapshot,
            SNAPSHOT_TIMEOUT,
            client.snapshot(chunks),
        );
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            reply = send => {
                let peer_response = codec::vote_from(reply?.vote).map_err(Implausible::from);
                let held = peer_response.and_then(|it| self.held(vote.leader_id().term, it));
                let held = held.map_err(|why| self.reject(&why))?;
                Ok(SnapshotResponse::new(held))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client()?;
        let call = client.transfer_leader(codec::transfer_to(&self.to, &request));
        let reply = self
            .call(RPCTypes::TransferLeader, option.soft_ttl(), call)
            .await?;
        if reply.refusal.is_empty() {
            Ok(Ok(()))
        } else {
            Err(network(&AnyError::error(reply.refusal)))
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

/// Returns the responses of one append stream, in order. Each acknowledgement reaches the lease
/// before it reaches openraft. The stream ends at the first error.
fn responses<'s>(
    link: &'s PeerConnection,
    replies: tonic::Streaming<v1::AppendResponse>,
    sent: Sent,
) -> impl Stream<Item = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>> + 's {
    stream::try_unfold(Some((replies, sent)), move |open| async move {
        let Some((mut replies, sent)) = open else {
            return Ok::<_, RPCError<TypeConfig>>(None);
        };
        let Some(reply) = link.next_reply(&mut replies, &sent).await? else {
            return Ok(None);
        };
        let outcome = link.record_reply(reply, &sent);
        let outcome = outcome.map_err(|why| link.reject(&why))?;
        let next = outcome.is_ok().then_some((replies, sent));
        Ok(Some((outcome, next)))
    })
}

/// Ends `requests` after one that omits committed entries, because they have been purged.
///
/// After an error, openraft 0.10.0-alpha.37 may resume an obsolete stream. It would repeat that
/// request for ever, because it looks for new work only between streams.
fn until_stuck(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> {
    stream::unfold(Some(requests), |requests| async move {
        let mut requests = requests?;
        let request = requests.next().await?;
        let is_stuck = request.entries.is_empty() && request.leader_commit > request.prev_log_id;
        Some((request, (!is_stuck).then_some(requests)))
    })
}

fn snapshot_chunks(
    to: &Recipient,
    vote: &Vote,
    age: Duration,
    snapshot: &Snapshot,
) -> Vec<v1::SnapshotRequest> {
    let data = &snapshot.snapshot.bytes;
    let total = data.len();
    // An empty state still needs one chunk, because the first chunk carries the metadata.
    (0..total.max(1))
        .step_by(SNAPSHOT_CHUNK)
        .map(|offset| v1::SnapshotRequest {
            group: to.group.clone(),
            target: to.target,
            vote: (offset == 0).then(|| codec::vote_to(vote)),
            meta: (offset == 0).then(|| codec::meta_to(&snapshot.meta)),
            offset: offset as u64,
            data: data.slice(offset..total.min(offset + SNAPSHOT_CHUNK)),
            total: total as u64,
            age_ns: codec::age_to(age),
        })
        .collect()
}

fn refused(status: &tonic::Status) -> RPCError<TypeConfig> {
    // A peer that is down or not ready is retried after the backoff.
    if matches!(
        status.code(),
        Code::Unavailable | Code::FailedPrecondition | Code::Unknown
    ) {
        unreachable(status)
    } else {
        network(status)
    }
}

fn unreachable<E: std::error::Error + 'static>(error: &E) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

fn network<E: std::error::Error + 'static>(error: &E) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_ends_once_it_omits_committed_entries() {
        let id = |index| Some(codec::log_id_from(v1::LogId { term: 1, index }));
        let requests =
            [(5, 4), (5, 5), (5, 9), (5, 9)].map(|(prev, commit)| AppendEntriesRequest {
                vote: Vote::new(1, 1),
                prev_log_id: id(prev),
                leader_commit: id(commit),
                entries: Vec::new(),
            });
        assert_eq!(until_stuck(stream::iter(requests)).count().await, 3);
    }
}
