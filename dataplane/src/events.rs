//! The bounded queues through which the engine requests sync records, and sends its notes.

use dataplane_core::DatagramKey;
use model::connections::ecmp::EcmpChange;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ids::{Epoch, ServerId, VirtualServiceId};
use model::notes::Batch;
use tokio::sync::mpsc;

/// A change that the engine asks the node to replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncEvent {
    /// A sync record, which is valid only in the epoch in which it was requested.
    Record(Epoch, ConnectionChange),
    /// A record change for an ECMP address (ADR-0037). Valid only in the epoch of its lease.
    Ecmp {
        epoch: Epoch,
        key: ConnectionKey,
        change: EcmpChange,
        /// The latest version of the hash table in the forwarding table when the request was made.
        seen: u32,
    },
    /// A datagram to an ECMP address lacks its first fragment, which another ATM may have
    /// forwarded.
    FindDatagram(DatagramKey),
    /// A service's hash table may move to this version of its server set (ADR-0032). Valid only in
    /// the given epoch, because a later epoch may introduce unsynced connections.
    CommitHashTable(Epoch, VirtualServiceId, u32),
    /// A service opens connections without a record, or is about to (ADR-0032).
    MarkHashed(VirtualServiceId),
    /// This ATM would like to avoid a hashed server of an ECMP service (ADR-0037).
    Watch(VirtualServiceId, ServerId),
}

/// The receiving ends of the queues.
#[derive(Debug)]
pub struct SyncEvents {
    pub records: mpsc::Receiver<SyncEvent>,
    pub notes: mpsc::Receiver<Batch>,
}
