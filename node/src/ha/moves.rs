//! Waits for the moves that a shutdown or an operator's command has caused
//! (docs/design/addresses.md).

use std::time::Duration;

use model::ha::assignment::Owner;
use model::state::State;
use model::state::address_groups::AddressGroup;
use openraft::async_runtime::WatchReceiver;
use tracing::warn;

use crate::cluster::Node;
use crate::reconcile::bgp;
use crate::timing::poll_until;

/// The longest wait for a planned move. It covers an election and the lease wait after it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest wait for the records of the newest connections, which take a few commits.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// At shutdown, lets this ATM's addresses and traffic move to other ATMs, and releases its lease.
pub(crate) async fn leave(node: &Node) {
    // After Raft has failed, this ATM would never see its addresses move or its lease close.
    let has_raft = node.raft.metrics().borrow_watched().running_state.is_ok();
    if !has_raft {
        return;
    }
    if node.is_forwarding() && !await_vacated(node, &node.local.name).await {
        warn!("stopping before another ATM has taken over all addresses");
    }
    bgp::drain(node).await;
    if node.read(|state| node.own_lease(state)).is_some() {
        record_notes(node).await;
    }
    node.release_lease().await;
}

/// Records the noted connections just before this ATM stops forwarding. Without a successor, nobody
/// may be left to keep their notes.
pub(crate) async fn record_notes(node: &Node) {
    if node.is_forwarding() && node.engine.record_notes().await.is_ok() {
        let _stops_anyway = node.engine.await_records(RECORD_TIMEOUT).await;
    }
}

/// Waits until the ATM `name` owns no address that another ATM could take over. Returns false after
/// [`MOVE_TIMEOUT`].
pub(crate) async fn await_vacated(node: &Node, name: &str) -> bool {
    await_state(node, |state| {
        let mut others = state.node_leases().filter(|it| it.name != name);
        let has_successor = others.any(|it| {
            !it.is_revoked
                && state.ineligibility(&it.name).is_none()
                && !node.local.stops.contains(it.node)
        });
        let mut addresses = state
            .address_groups()
            .into_iter()
            .flat_map(|it| it.addresses);
        !has_successor || addresses.all(|it| state.owner_of(it).is_some_and(|it| it.name != name))
    })
    .await
}

/// Waits until the ATM `name` owns the default group, for at most [`MOVE_TIMEOUT`].
pub(crate) async fn await_default_group(node: &Node, name: &str) {
    await_state(node, |state| {
        let groups = state.address_groups().into_iter();
        let mut addresses = groups
            .filter(AddressGroup::is_default)
            .flat_map(|it| it.addresses);
        addresses.all(|it| {
            state.leases().owner(it) == Owner::Leader
                || state.owner_of(it).is_some_and(|it| it.name == name)
        })
    })
    .await;
}

async fn await_state(node: &Node, is_done: impl Fn(&State) -> bool) -> bool {
    poll_until(MOVE_TIMEOUT, || node.read(&is_done)).await
}
