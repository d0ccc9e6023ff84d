//! Raft's messages to the other ATMs, each with a deadline; and what their answers mean for the lease.
//!
//! Invariant: a round's send time is read before its bytes leave, and a vote's age is recorded before openraft counts the vote.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dataplane::Clock;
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
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use prost::bytes::Bytes;
use proto::peer::v1;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use tonic::Code;
use tonic::transport::Channel;

use super::coalescer::coalesced;
use super::codec::{self, Address};
use super::plausible::{self, Implausible};
use super::unanswered::HeartbeatPause;
use super::{Atm, Image, LogId, Snapshot, StateMachine, TypeConfig, Vote};
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::rpc::channels::{self, Channels};
use crate::host::Host;

/// Bytes of a snapshot per message: a few milliseconds of a gigabit, so that heartbeats on other connections are not delayed.
const SNAPSHOT_CHUNK: usize = 256 * 1024;

/// How long a whole snapshot may take; 24 MB (a million connections) take under a second.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// An acknowledgement of a replicated entry includes the follower's fsync; a disk that takes longer is a fault.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_millis(1000);

/// Retries of an unreachable peer: soon enough that a returning ATM is heard within a heartbeat or two.
const BACKOFF: Duration = Duration::from_millis(50);

/// Makes the connections of one ATM to the others.
#[derive(Clone)]
pub(crate) struct Network {
    me: NodeId,
    group: Bytes,
    lease: LeaseKeeper,
    machine: StateMachine,
    channels: Channels,
    clock: Arc<dyn Clock>,
    pause: HeartbeatPause,
}

impl Network {
    /// Connections of `me`, in the group of this identity.
    pub(crate) fn new(
        me: NodeId,
        group: Bytes,
        lease: LeaseKeeper,
        machine: StateMachine,
        channels: Channels,
        host: &Arc<dyn Host>,
    ) -> Self {
        Self {
            me,
            group,
            lease,
            machine,
            channels,
            clock: host.clock(),
            pause: HeartbeatPause::default(),
        }
    }

    /// What holds back the heartbeats of these connections. It does so only while it runs.
    pub(crate) fn pause(&self) -> HeartbeatPause {
        self.pause.clone()
    }

    /// A method, since a closure that captures the field alone is not `Send`.
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn connect(&self, target: u64, node: &Atm) -> Link {
        Link {
            atm: node.clone(),
            from: self.clone(),
            to: Address {
                group: self.group.clone(),
                target,
            },
            client: None,
            tried: None,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    // openraft asks for heartbeats and snapshots separately, and each gets its own connection: bulk never delays a heartbeat.
    async fn new_client(&mut self, target: u64, node: &Atm) -> Link {
        self.connect(target, node)
    }
}

/// One connection to one ATM.
pub(crate) struct Link {
    from: Network,
    to: Address,
    atm: Atm,
    /// The connection, and where it leads.
    client: Option<(String, PeerServiceClient<Channel>)>,
    /// Where the last connection led that did not work.
    tried: Option<String>,
}

/// Rounds that were sent and not yet answered, in order.
type Sent = Arc<Mutex<VecDeque<Round>>>;

/// One append on its way.
struct Round {
    term: u64,
    at: Instant,
    /// The last entry that it is about.
    last: Option<LogId>,
}

impl Link {
    /// A connection that works is kept. The other ATM may be where it was when it became a member,
    /// or where the version in force has it: before it moves, or after.
    fn client(&mut self) -> Result<PeerServiceClient<Channel>, RPCError<TypeConfig>> {
        if let Some((_, client)) = &self.client {
            return Ok(client.clone());
        }
        let channels = &self.from.channels;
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

    /// One call with its own deadline.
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
                    channels.answers_at(&self.atm.name, address);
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

    /// Refuses an answer that makes no sense, and says whose it is.
    fn refuses(&self, why: &Implausible) -> RPCError<TypeConfig> {
        plausible::refuse(&self.atm, why);
        network(why)
    }

    /// The vote in the answer to a leader's message of `term`, as openraft can take it. A later one for this ATM itself
    /// was asked for by somebody else: openraft would lead by it, without an election or without ever committing again.
    fn held(&self, term: u64, vote: Vote) -> Result<Vote, Implausible> {
        plausible::answer(term, &vote)?;
        let held = vote.leader_id();
        if held.term > term && held.voted_for == self.from.me.0 {
            return Ok(Vote::new(held.term, self.to.target));
        }
        Ok(vote)
    }

    /// The answer to a question about votes in `term`.
    fn voted(
        &self,
        term: u64,
        reply: v1::VoteResponse,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let response = codec::vote_reply_from(reply).map_err(Implausible::from);
        let response = response.and_then(|response| {
            plausible::answer(term, &response.vote)?;
            Ok(response)
        });
        response.map_err(|why| self.refuses(&why))
    }

    async fn ask_for_vote(
        &mut self,
        request: &VoteRequest<TypeConfig>,
        deadline: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let term = request.vote.leader_id().term;
        self.from.lease.campaign_started(term);
        let mut client = self.client()?;
        let reply = self
            .call(
                RPCTypes::Vote,
                deadline,
                client.vote(codec::vote_request_to(&self.to, request)),
            )
            .await?;
        let age = Duration::from_nanos(reply.age_ns);
        let response = self.voted(term, reply)?;
        if response.is_granted_to(&request.vote) {
            self.from
                .lease
                .grant_received(term, NodeId(self.to.target), age);
        }
        Ok(response)
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let input = Box::pin(stream::once(async move { request }));
        let mut replies = self.stream_append(input, option).await?;
        match replies.next().await {
            Some(reply) => Ok(match reply? {
                Ok(matching) => AppendEntriesResponse::PartialSuccess(matching),
                Err(StreamAppendError::Conflict(_)) => AppendEntriesResponse::Conflict,
                Err(StreamAppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote),
            }),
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
            BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        async move {
            // openraft applies its back-off inside the input: polling it before dialling keeps a dead peer cheap.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            let heartbeat = first.entries.is_empty() && input.size_hint() == (0, Some(0));
            if heartbeat && self.from.pause.is_on() {
                return Err(network(&AnyError::error("heartbeats are paused")));
            }
            let sent = Sent::default();
            let (queue, from, to) = (Arc::clone(&sent), self.from.clone(), self.to.clone());
            let is_spare = {
                let (sent, machine) = (Arc::clone(&sent), from.machine.clone());
                let name = self.atm.name.clone();
                move |entry| {
                    is_unanswered(&sent, entry) && machine.read(|state| state.may_lag(&name))
                }
            };
            let outgoing =
                stream::iter([first])
                    .chain(coalesced(input, is_spare))
                    .map(move |request| {
                        let last = request.entries.last().map(RaftEntry::log_id);
                        let round = Round {
                            term: request.vote.leader_id().term,
                            at: from.now(),
                            last: last.or(request.prev_log_id),
                        };
                        queue
                            .lock()
                            .unwrap_or_else(PoisonError::into_inner)
                            .push_back(round);
                        v1::AppendRequest {
                            heartbeat,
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
            Ok(answers(self, replies, sent).boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(&request, option.soft_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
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
        let chunks = stream::iter(snapshot_chunks(&self.to, &vote, &snapshot));
        let send = self.call(
            RPCTypes::InstallSnapshot,
            SNAPSHOT_TIMEOUT,
            client.snapshot(chunks),
        );
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            reply = send => {
                let answer = codec::vote_from(reply?.vote).map_err(Implausible::from);
                let held = answer.and_then(|answer| self.held(vote.leader_id().term, answer));
                let held = held.map_err(|why| self.refuses(&why))?;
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

/// Answers to the rounds of one append stream, in order; each acknowledgement is told to the lease before openraft hears it.
fn answers<'s>(
    link: &'s Link,
    replies: tonic::Streaming<v1::AppendResponse>,
    sent: Sent,
) -> impl Stream<Item = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>> + 's {
    stream::unfold(Some((replies, sent)), move |open| async move {
        let (mut replies, sent) = open?;
        let message = loop {
            match tokio::time::timeout(APPEND_TIMEOUT, replies.message()).await {
                Ok(message) => break message,
                // Silence is a fault only while an answer is due.
                Err(_)
                    if oldest(&sent)
                        .is_none_or(|at| link.from.now().saturating_since(at) < APPEND_TIMEOUT) => {
                }
                Err(_) => {
                    return Some((
                        Err(link.timed_out(RPCTypes::AppendEntries, APPEND_TIMEOUT)),
                        None,
                    ));
                }
            }
        };
        let reply = match message {
            Ok(None) => return None,
            Err(status) => return Some((Err(refused(&status)), None)),
            Ok(Some(reply)) => reply,
        };
        let round = sent
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .pop_front();
        let answered = round.ok_or(Implausible::Acknowledged).and_then(|round| {
            let mut outcome = codec::append_reply_from(reply)?;
            match &mut outcome {
                Ok(matching) => plausible::acknowledgement(round.last, *matching)?,
                Err(StreamAppendError::HigherVote(vote)) => *vote = link.held(round.term, *vote)?,
                Err(StreamAppendError::Conflict(_)) => {}
            }
            Ok((round, outcome))
        });
        let (round, outcome) = match answered {
            Ok(answered) => answered,
            Err(why) => return Some((Err(link.refuses(&why)), None)),
        };
        if !matches!(outcome, Err(StreamAppendError::HigherVote(_))) {
            // A conflict is an acknowledgement too: the follower follows this leader, its log just differs.
            link.from
                .lease
                .round_acknowledged(round.term, NodeId(link.to.target), round.at);
            if !matches!((&outcome, round.last), (Ok(None), Some(_))) {
                link.from
                    .lease
                    .round_synced(NodeId(link.to.target), round.at);
            }
        }
        let next = outcome.is_ok().then_some((replies, sent));
        Some((Ok(outcome), next))
    })
}

fn is_unanswered(sent: &Sent, entry: LogId) -> bool {
    let sent = sent.lock().unwrap_or_else(PoisonError::into_inner);
    sent.iter().any(|round| round.last == Some(entry))
}

fn oldest(sent: &Sent) -> Option<Instant> {
    sent.lock()
        .unwrap_or_else(PoisonError::into_inner)
        .front()
        .map(|round| round.at)
}

fn snapshot_chunks(to: &Address, vote: &Vote, snapshot: &Snapshot) -> Vec<v1::SnapshotRequest> {
    let data = &snapshot.snapshot.bytes;
    let total = data.len();
    // An empty state is one empty chunk: the description travels with the first.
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
        })
        .collect()
}

fn refused(status: &tonic::Status) -> RPCError<TypeConfig> {
    // Whoever is not there, or not ready, is asked again after the back-off.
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
