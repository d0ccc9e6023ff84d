//! Lets the record come first, where a connection cannot have a note.
//!
//! That is so at an address that is about to be shared, and below format level 3: while a cluster
//! of release 0.2.0 is being upgraded, and until every ATM of a new cluster has started once.
//! `table/client_servers.rs` has what such a cluster has stored.

use model::connections::ConnectionChange;

use crate::Sink;
use crate::conntrack::{Connections, SyncEvent, SyncState};
use crate::gate::TxPermit;

/// Requests a connection's record at once. Its commit ends the wait of a pending connection.
pub(super) fn record_first<S: Sink>(
    connections: &mut Connections,
    id: u32,
    permit: &mut TxPermit<'_, S>,
) {
    connections.sync(id, SyncEvent::Noted);
    let ((flow, binding), record) = (connections[id].owner(), connections[id].record);
    // This is called again when the close has been committed.
    if record == SyncState::CloseRequested {
        return;
    }
    match permit.write(ConnectionChange::Open(flow.key(), binding)) {
        true if record == SyncState::Noted => connections.sync(id, SyncEvent::OpenRequested),
        true => {}
        false => connections.record_soon(id),
    }
}
