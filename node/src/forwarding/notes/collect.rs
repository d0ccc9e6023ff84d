//! Asks the members for the notes of the services that this ATM has gained.
//!
//! Invariant: it asks only after the engine has a lease and a role for them. Their former owner can
//! then forward nothing more, so the voters need no fence of their own.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::ids::{NodeId, VirtualServiceId};
use model::notes::{Collection, Item, Note, Stamp};
use openraft::async_runtime::WatchReceiver;
use proto::peer::v1;
use tokio::time::{Instant, sleep, timeout};

use super::{POLL_INTERVAL, voters_of};
use crate::cluster::Node;
use crate::cluster::peer::notes::from_message;
use crate::cluster::peer::peers::PeerClient;
use crate::cluster::raft::membership;

type Collected = (Vec<Note>, Stamp);

/// Returns the notes in effect, or `None` once the lease is gone. `early` is for mutation tests.
pub(super) async fn run(
    node: &Node,
    services: Vec<VirtualServiceId>,
    early: Option<Collected>,
) -> Option<Collected> {
    match early {
        Some(early) => Some(early),
        None => collect(node, &services, || node.has_lease()).await,
    }
}

/// Collects as soon as this ATM leads. This is the planted bug `EarlyCollection`.
pub(super) async fn at_election(node: &Node) -> Option<Collected> {
    let leads = || node.raft.metrics().borrow_watched().state.is_leader();
    let services = node.read(|state| Vec::from_iter(state.services().keys().copied()));
    collect(node, &services, leads).await
}

async fn collect(
    node: &Node,
    services: &[VirtualServiceId],
    goes_on: impl Fn() -> bool,
) -> Option<Collected> {
    // A voter that must be asked although a majority has answered may well be down.
    let patience = Instant::now() + node.timing.lease / 2;
    'asking: while goes_on() {
        let members = membership(&node.raft);
        let (voters, ids) = (voters_of(&members), || {
            members.nodes().map(|it| NodeId(*it.0))
        });
        let wanted = services.iter().copied().collect();
        let own = node.notebook().read(&wanted);
        let mut collection = Collection::new(wanted, voters.clone());
        collection.add(node.id, own);
        let others = ids().filter(|it| *it != node.id);
        let mut answers = FuturesUnordered::from_iter(others.map(|it| ask(node, it, services)));
        while !(collection.is_complete(ids())
            || (collection.has_quorum() && Instant::now() >= patience)
            || node.lacks_voters())
        {
            if let Ok(Some((member, answer))) = timeout(POLL_INTERVAL, answers.next()).await {
                collection.add(member, answer);
            }
            if !goes_on() || voters_of(&membership(&node.raft)) != voters {
                continue 'asking;
            }
        }
        return Some(collection.finish());
    }
    None
}

/// Asks a member until it has given a whole answer.
async fn ask(
    node: &Node,
    member: NodeId,
    services: &[VirtualServiceId],
) -> (NodeId, Vec<(Item, u64)>) {
    let request = v1::ReadNotesRequest {
        group: node.group.clone(),
        from: node.id.0,
        target: member.0,
        services: services.iter().map(|it| it.0.into()).collect(),
    };
    loop {
        if let Some(answer) = read(node, member, &request).await {
            return (member, answer);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn read(
    node: &Node,
    member: NodeId,
    request: &v1::ReadNotesRequest,
) -> Option<Vec<(Item, u64)>> {
    let (limit, pause) = (node.timing.lease, node.timing.heartbeat / 2);
    let open = |peer: PeerClient| async move { peer.read_notes(request.clone(), limit).await };
    let (name, mut answer) = (node.name_of(member), Vec::new());
    let mut responses = node.peers.call_on_any(&name, pause, open).await.ok()?;
    while let Some(response) = timeout(limit, responses.message()).await.ok()?.ok()? {
        let item = response.item?;
        answer.push((from_message(&item).ok()?, item.voters));
    }
    Some(answer)
}
