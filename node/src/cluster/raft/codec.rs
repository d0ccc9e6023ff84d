//! Converts between openraft's types and the protobuf messages of `proto/atm/peer/v1/peer.proto`,
//! which are used on the wire and on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use failover::lease::StandaloneReport;
use failover::suspicion::LogEnd;
use model::ids::Epoch;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::vote::leader_id_std::CommittedLeaderId;
use proto::peer::v1;

use super::{
    Atm, Entry, LogId, Membership, SnapshotMeta, StoredCommand, StoredMembership, TypeConfig, Vote,
};

/// A Raft message that violates the protobuf schema.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MalformedMessage {
    #[error("field `{0}` is missing")]
    Missing(&'static str),
    /// openraft rejects the membership.
    #[error("membership is not valid: {0}")]
    Membership(String),
    /// The bytes are not a protobuf message of the expected type.
    #[error("message cannot be decoded")]
    Decode(#[from] prost::DecodeError),
}

pub(crate) fn log_id_to(id: &LogId) -> v1::LogId {
    v1::LogId {
        term: id.committed_leader_id().term,
        index: id.index(),
    }
}

pub(crate) fn log_id_from(id: v1::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term), id.index)
}

pub(crate) fn log_end_to(end: LogEnd) -> v1::LogId {
    v1::LogId {
        term: end.term,
        index: end.index,
    }
}

/// Converts the last log ID of a message. `None` stands for an empty log.
pub(crate) fn log_end_from(last: Option<v1::LogId>) -> LogEnd {
    last.map_or_else(LogEnd::default, |last| LogEnd {
        term: last.term,
        index: last.index,
    })
}

pub(crate) fn vote_to(vote: &Vote) -> v1::RaftVote {
    let leader = vote.leader_id();
    v1::RaftVote {
        term: leader.term,
        node: leader.voted_for,
        committed: vote.is_committed(),
    }
}

pub(crate) fn vote_from(vote: Option<v1::RaftVote>) -> Result<Vote, MalformedMessage> {
    let vote = vote.ok_or(MalformedMessage::Missing("vote"))?;
    Ok(if vote.committed {
        Vote::new_committed(vote.term, vote.node)
    } else {
        Vote::new(vote.term, vote.node)
    })
}

pub(crate) fn membership_to(membership: &Membership) -> v1::Membership {
    v1::Membership {
        voters: membership
            .get_joint_config()
            .iter()
            .map(|set| v1::NodeSet {
                ids: set.iter().copied().collect(),
            })
            .collect(),
        nodes: membership
            .nodes()
            .map(|(id, atm)| v1::Node {
                id: *id,
                name: atm.name.clone(),
                address: atm.address.clone(),
                incarnation: atm.incarnation.clone(),
            })
            .collect(),
    }
}

pub(crate) fn membership_from(membership: v1::Membership) -> Result<Membership, MalformedMessage> {
    let voters: Vec<BTreeSet<u64>> = membership
        .voters
        .into_iter()
        .map(|set| set.ids.into_iter().collect())
        .collect();
    let nodes: BTreeMap<u64, Atm> = membership
        .nodes
        .into_iter()
        .map(|node| {
            (
                node.id,
                Atm {
                    name: node.name,
                    address: node.address,
                    incarnation: node.incarnation,
                },
            )
        })
        .collect();
    if voters.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(voters, nodes).map_err(|error| MalformedMessage::Membership(error.to_string()))
}

pub(crate) fn entry_to(entry: &Entry) -> v1::Entry {
    let payload = match &entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(command) => Some(v1::entry::Payload::Command(command.0.clone())),
        EntryPayload::Membership(membership) => {
            Some(v1::entry::Payload::Membership(membership_to(membership)))
        }
    };
    v1::Entry {
        id: Some(log_id_to(&entry.log_id())),
        payload,
    }
}

pub(crate) fn entry_from(entry: v1::Entry) -> Result<Entry, MalformedMessage> {
    let id = log_id_from(entry.id.ok_or(MalformedMessage::Missing("entry.id"))?);
    let payload = match entry.payload {
        None => EntryPayload::Blank,
        Some(v1::entry::Payload::Command(bytes)) => EntryPayload::Normal(StoredCommand(bytes)),
        Some(v1::entry::Payload::Membership(membership)) => {
            EntryPayload::Membership(membership_from(membership)?)
        }
    };
    Ok(Entry::new(id, payload))
}

#[derive(Clone, Debug)]
pub(crate) struct Recipient {
    /// The random identifier of the Raft cluster.
    pub(crate) group: prost::bytes::Bytes,
    /// The recipient's node ID.
    pub(crate) target: u64,
}

pub(crate) fn append_to(
    to: &Recipient,
    request: &AppendEntriesRequest<TypeConfig>,
) -> v1::AppendRequest {
    v1::AppendRequest {
        group: to.group.clone(),
        target: to.target,
        vote: Some(vote_to(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id_to),
        entries: request.entries.iter().map(entry_to).collect(),
        commit: request.leader_commit.as_ref().map(log_id_to),
        heartbeat: false,
        age_ns: 0,
        served_term: 0,
    }
}

pub(crate) fn append_from(
    request: v1::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, MalformedMessage> {
    Ok(AppendEntriesRequest {
        vote: vote_from(request.vote)?,
        prev_log_id: request.prev.map(log_id_from),
        entries: request
            .entries
            .into_iter()
            .map(entry_from)
            .collect::<Result<_, _>>()?,
        leader_commit: request.commit.map(log_id_from),
    })
}

/// The response to one append in a stream.
pub(crate) type AppendOutcome = Result<Option<LogId>, AppendError<TypeConfig>>;

pub(crate) fn append_reply_to(
    outcome: &AppendOutcome,
    report: StandaloneReport,
) -> v1::AppendResponse {
    use v1::append_response::Outcome;
    let outcome = match outcome {
        Ok(Some(id)) => Outcome::Matching(log_id_to(id)),
        Ok(None) => Outcome::Empty(true),
        Err(AppendError::Conflict { log_id: id, .. }) => Outcome::Conflict(log_id_to(id)),
        Err(AppendError::HigherVote(vote)) => Outcome::Higher(vote_to(vote)),
    };
    v1::AppendResponse {
        outcome: Some(outcome),
        syncing: false,
        serving_epoch: report.serving.map_or(0, |epoch| epoch.0),
        standalone_epoch: report.begun.0,
        served_term: 0,
    }
}

/// Decodes the sender's report on its use of the tie-breaker.
pub(crate) fn standalone_report_from(reply: &v1::AppendResponse) -> StandaloneReport {
    StandaloneReport {
        serving: (reply.serving_epoch != 0).then_some(Epoch(reply.serving_epoch)),
        begun: Epoch(reply.standalone_epoch),
    }
}

/// Encodes the age of a vote or a round in nanoseconds.
pub(crate) fn age_to(age: Duration) -> u64 {
    u64::try_from(age.as_nanos()).unwrap_or(u64::MAX)
}

pub(crate) fn append_reply_from(
    reply: v1::AppendResponse,
) -> Result<AppendOutcome, MalformedMessage> {
    use v1::append_response::Outcome;
    Ok(
        match reply.outcome.ok_or(MalformedMessage::Missing("outcome"))? {
            Outcome::Matching(id) => Ok(Some(log_id_from(id))),
            Outcome::Empty(_) => Ok(None),
            Outcome::Conflict(id) => Err(AppendError::Conflict {
                log_id: log_id_from(id),
                hint: None,
            }),
            Outcome::Higher(vote) => Err(AppendError::HigherVote(vote_from(Some(vote))?)),
        },
    )
}

pub(crate) fn vote_request_to(
    to: &Recipient,
    request: &VoteRequest<TypeConfig>,
) -> v1::VoteRequest {
    v1::VoteRequest {
        group: to.group.clone(),
        target: to.target,
        vote: Some(vote_to(&request.vote)),
        last: request.last_log_id.as_ref().map(log_id_to),
        transfer_from: request.leadership_transfer_from.as_ref().map(vote_to),
        pre_vote: false,
    }
}

pub(crate) fn vote_request_from(
    request: v1::VoteRequest,
) -> Result<VoteRequest<TypeConfig>, MalformedMessage> {
    let mut out = VoteRequest::new(vote_from(request.vote)?, request.last.map(log_id_from));
    out.leadership_transfer_from = vote_from(request.transfer_from).ok();
    Ok(out)
}

pub(crate) fn vote_reply_to(response: &VoteResponse<TypeConfig>, age_ns: u64) -> v1::VoteResponse {
    v1::VoteResponse {
        vote: Some(vote_to(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(log_id_to),
        age_ns,
    }
}

pub(crate) fn vote_reply_from(
    reply: v1::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, MalformedMessage> {
    Ok(VoteResponse::new(
        vote_from(reply.vote)?,
        reply.last.map(log_id_from),
        reply.granted,
    ))
}

pub(crate) fn meta_to(meta: &SnapshotMeta) -> v1::SnapshotMeta {
    v1::SnapshotMeta {
        last: meta.last_log_id.as_ref().map(log_id_to),
        membership_at: meta.last_membership.log_id().as_ref().map(log_id_to),
        membership: Some(membership_to(meta.last_membership.membership())),
    }
}

pub(crate) fn meta_from(meta: v1::SnapshotMeta) -> Result<SnapshotMeta, MalformedMessage> {
    let membership = membership_from(
        meta.membership
            .ok_or(MalformedMessage::Missing("membership"))?,
    )?;
    Ok(SnapshotMeta {
        last_log_id: meta.last.map(log_id_from),
        last_membership: StoredMembership::new(meta.membership_at.map(log_id_from), membership),
    })
}

pub(crate) fn transfer_to(
    to: &Recipient,
    request: &TransferLeaderRequest<TypeConfig>,
) -> v1::TransferLeaderRequest {
    v1::TransferLeaderRequest {
        group: to.group.clone(),
        target: to.target,
        from: Some(vote_to(request.from_leader())),
        to: *request.to_node_id(),
        last: request.last_log_id().map(log_id_to),
    }
}

pub(crate) fn transfer_from(
    request: v1::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, MalformedMessage> {
    Ok(TransferLeaderRequest::new(
        vote_from(request.from)?,
        request.to,
        request.last.map(log_id_from),
    ))
}
