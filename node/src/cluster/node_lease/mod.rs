//! Renews and releases this ATM's node lease, and replies to other ATMs' renewals (ADR-0036).
//! [`model::ha::node_leases`] makes the decisions.
//!
//! Invariant: in a plain cluster, this module sends no messages and proposes no commands.

mod renewals;

use std::sync::Arc;
use std::time::Duration;

use model::ids::Epoch;
use model::lease::Lease;
use model::state::State;
use tracing::warn;

use super::Node;

/// The time that a stopping ATM waits for its lease to be closed, which takes one Raft commit.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Renews this ATM's lease until shutdown.
/// The first renewal waits for `ready`, so that no address moves here before it can be served.
pub(crate) async fn run(node: Arc<Node>, ready: impl Future<Output = ()>) {
    let report = async {
        ready.await;
        renewals::follow_engine(&node, &node.engine).await;
    };
    tokio::select! {
        () = report => {}
        () = renewals::send(&node) => {}
    }
}

impl Node {
    /// Returns the engine's forwarding lease, unless it has expired. This is the active ATM's lease
    /// in a plain cluster, and this ATM's node lease otherwise.
    pub(crate) fn forwarding_lease(&self) -> Option<Lease> {
        let lease = self.lease.cell.read();
        lease.filter(|lease| self.clock.now() < lease.until)
    }

    /// Returns the remaining time of the forwarding lease, or zero if there is none.
    pub(crate) fn forwarding_left(&self) -> Duration {
        let until = self.lease.cell.read().map(|lease| lease.until);
        until.unwrap_or_default().saturating_since(self.clock.now())
    }

    /// Returns true if the engine has a lease, even an expired one that may yet be renewed.
    pub(crate) fn has_lease(&self) -> bool {
        self.lease.cell.read().is_some()
    }

    pub(crate) fn is_forwarding(&self) -> bool {
        self.forwarding_lease().is_some()
    }

    /// Returns the epoch of this process's unrevoked node lease in `state`.
    pub(crate) fn own_lease(&self, state: &State) -> Option<Epoch> {
        self.lease.own_lease(state)
    }

    /// Stops forwarding permanently and waits until the lease is closed, so that a successor need
    /// not wait for it to expire. Does nothing in a plain cluster.
    pub(crate) async fn release_lease(&self) {
        if !self.lease.update(|leases, _| leases.leave()) {
            return;
        }
        self.lease.sent_table.send_modify(|_| {});
        let mut states = self.state_machine.watch();
        let closed = async {
            let is_open = |state: &State, _| state.leases().lease_of(self.id).is_some();
            while self.state_machine.read_replicated(is_open) == Some(true)
                && states.changed().await.is_ok()
            {}
        };
        if tokio::time::timeout(RELEASE_TIMEOUT, closed).await.is_err() {
            warn!("could not return the node lease: the others will wait for it to expire");
        }
    }
}
