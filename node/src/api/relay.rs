//! Relays requests that only the leader can handle. A request is relayed at most once.

use std::collections::BTreeSet;
use std::error::Error;
use std::future::Future;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt;

use super::{errors, keys};
use crate::cluster::Node;
use crate::cluster::peer::peers::HelloResults;
use crate::cluster::raft::membership;
use crate::cluster::rpc::access::relayed_key::{self, RELAYED_KEY};
use crate::cluster::rpc::access::{self, RELAYED};
use crate::cluster::rpc::channels;

/// The timeout for a read request that is relayed to the leader.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for committing a change or completing a switchover.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of another ATM's Admin service.
pub(super) type Client = AdminServiceClient<Channel>;

/// Builds the closure that sends a request to this method of a [`Client`].
macro_rules! remote {
    ($method:ident) => {
        |mut client: $crate::api::relay::Client, request| async move {
            client.$method(request).await
        }
    };
}
pub(super) use remote;

/// Returns true if another ATM relayed this request, so that it must be handled locally.
pub(super) fn is_relayed<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(RELAYED)
}

/// A connection to the leader, when that is another ATM.
#[derive(Clone)]
pub(super) struct Leader {
    pub(super) name: String,
    client: Client,
}

/// The current leader, as far as this ATM knows.
pub(super) enum Leadership {
    Mine,
    Other(Leader),
    Unknown,
}

/// Returns the ATM that handles requests. An ATM that serves alone handles them itself.
pub(super) fn leadership(node: &Node) -> Leadership {
    if node.serves_alone() {
        return Leadership::Mine;
    }
    // An ATM that cannot store a new term still names the old leader, which may be itself.
    let is_stuck =
        node.local.monitor.conditions().vote_fault().is_some() && !node.has_leader_lease();
    let statuses = is_stuck.then(|| node.local.peer_table.statuses());
    let reported = statuses
        .iter()
        .flatten()
        .find(|it| it.leader != 0 && it.leader == it.node);
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    let Some(id) = reported.map(|it| it.node).or(metrics.current_leader) else {
        return Leadership::Unknown;
    };
    if id == metrics.id {
        return Leadership::Mine;
    }
    let leader = metrics.membership_config.get_node(&id).and_then(|atm| {
        let address = node.channels.reach(&atm.name, &atm.address);
        Some(Leader {
            name: atm.name.clone(),
            client: channels::admin_client(node.channels.to_admin(&address).ok()?),
        })
    });
    leader.map_or(Leadership::Unknown, Leadership::Other)
}

/// Handles a request locally by calling `here` if this ATM is the leader or the request has already
/// been relayed. Otherwise relays it to the leader by calling `there`.
pub(super) async fn at_leader<M, R, There, Here>(
    node: &Node,
    request: Request<M>,
    there: impl FnOnce(Client, Request<M>) -> There,
    here: impl FnOnce(M) -> Here,
) -> Result<Response<R>, Status>
where
    There: Future<Output = Result<Response<R>, Status>>,
    Here: Future<Output = Result<R, Status>>,
{
    let is_asked = !is_relayed(&request);
    let response = match leadership(node) {
        Leadership::Other(leader) if is_asked => {
            leader
                .relay(request.into_inner(), CHANGE_TIMEOUT, there)
                .await
        }
        Leadership::Unknown => Err(no_leader()),
        Leadership::Other(_) | Leadership::Mine => match keys::confirm_caller(node).await {
            Ok(()) => here(request.into_inner()).await.map(Response::new),
            Err(status) => Err(status),
        },
    };
    match response {
        Err(status) if is_asked => Err(explain_no_quorum(node, status).await),
        response => response,
    }
}

/// Replaces a timeout or connection error with "no quorum" if that is the real cause. openraft
/// keeps reporting a dead node as the leader, and a connection error would mislead the operator.
async fn explain_no_quorum(node: &Node, status: Status) -> Status {
    if !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) {
        return status;
    }
    let Some(why) = no_majority(node, &node.query_peers().await) else {
        return status;
    };
    match status.get_details_retry_info() {
        // Preserve the retry information, which tells the client that nothing was changed.
        Some(_) => errors::try_again(why),
        None => Status::new(status.code(), why),
    }
}

/// Returns the names of the ATMs that have a vote.
pub(super) fn voter_names(node: &Node) -> BTreeSet<String> {
    let members = membership(&node.raft);
    let voters = members.voter_ids();
    let known = voters.filter_map(|id| Some(members.get_node(&id)?.name.clone()));
    known.collect()
}

/// Returns an error message if the voters that have responded do not form a quorum.
pub(super) fn no_majority(node: &Node, responses: &HelloResults) -> Option<String> {
    let voters = voter_names(node);
    let silent = responses.iter().filter(|(_, response)| response.is_err());
    let silent = silent.map(|(other, _)| other.name.as_str());
    let missing: Vec<&str> = silent.filter(|name| voters.contains(*name)).collect();
    let atms = voters.len();
    (!missing.is_empty() && (atms - missing.len()) * 2 <= atms).then(|| {
        let who = match atms {
            1 => "the only ATM with a vote".to_owned(),
            _ => format!("{} of {atms} ATMs", missing.len()),
        };
        // A recovery would stop the only ATM that serves, and a pair does not need one.
        let if_lost = match atms == 2 && node.serves_alone() {
            true => "",
            false => " (if their disks are lost, `atmd --recover` makes a new group)",
        };
        format!(
            "{who} cannot be reached: {}; start their atmd, or repair the network between the \
             ATMs{if_lost}",
            missing.join(", ")
        )
    })
}

impl Leader {
    /// Sends a request to the leader with a deadline.
    pub(super) async fn relay<M, R, F>(
        self,
        message: M,
        deadline: Duration,
        call: impl FnOnce(Client, Request<M>) -> F,
    ) -> Result<Response<R>, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let request = relayed_request(message, deadline);
        match tokio::time::timeout(deadline, call(self.client, request)).await {
            // Only local transport errors have a source. A status sent by the leader has none.
            Ok(Err(broken)) if broken.source().is_some() => Err(Status::unavailable(format!(
                "the connection to {}, which leads, is broken: {}",
                self.name,
                broken.message()
            ))),
            Ok(response) => response,
            Err(_) => Err(Status::deadline_exceeded(format!(
                "the leader, {}, did not answer within {deadline:?}",
                self.name
            ))),
        }
    }
}

/// Builds a request that is marked as relayed and carries the original caller's name and
/// certificate.
pub(super) fn relayed_request<M>(message: M, deadline: Duration) -> Request<M> {
    let mut request = Request::new(message);
    let who = access::who().and_then(|who| MetadataValue::try_from(who).ok());
    let who = who.unwrap_or(MetadataValue::from_static("somebody"));
    request.metadata_mut().insert(RELAYED, who);
    if let Some(key) = access::original_caller().and_then(|it| relayed_key::encode(&it)) {
        // If the certificate cannot be encoded, send an empty value, which the receiver rejects.
        // Omitting the header would make the receiver trust the call.
        let key = MetadataValue::try_from(key).unwrap_or(MetadataValue::from_static(""));
        request.metadata_mut().insert(RELAYED_KEY, key);
    }
    request.set_timeout(deadline);
    request
}

fn no_leader() -> Status {
    errors::try_again("the ATMs have no leader: no majority of them can reach one another")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_relayed_request_carries_the_key_of_its_caller() {
        let key = "operator olga 10.1.0.200 1f3 5 99";
        let caller = relayed_key::decode(key.as_bytes());
        let request = async { relayed_request((), READ_TIMEOUT) };
        let request = access::on_behalf_of("olga", caller, request).await;
        assert_eq!(request.metadata().get(RELAYED_KEY).unwrap(), key);
    }
}
