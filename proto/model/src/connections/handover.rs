//! The connections that an ATM passes on when it stops forwarding on purpose (ADR-0032).

use super::phase::Update;
use crate::connections::{Binding, ConnectionKey};
use crate::ids::VirtualServiceId;

/// An ATM's account of its unrecorded connections, made after its last packet. A service that is
/// not listed may have live unsynced connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Handover {
    /// The services whose connections all have a record, in the state or in `records`.
    pub recorded: Vec<VirtualServiceId>,
    /// The services whose other connections are all closed, or single UDP exchanges.
    pub finished: Vec<VirtualServiceId>,
    /// The missing records, at most [`BATCH_CHANGES_MAX`](crate::command::BATCH_CHANGES_MAX).
    pub records: Vec<(ConnectionKey, Binding)>,
    /// The phases that were not committed yet, with the same limit. They follow `records`.
    pub updates: Vec<(ConnectionKey, Update)>,
}
