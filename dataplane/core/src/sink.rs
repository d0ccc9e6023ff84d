//! The output interface of the forwarder.

use model::Instant;
use model::connections::ecmp::EcmpChange;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ids::{ServerId, VirtualServiceId};

use crate::{DatagramKey, FiveTuple, IfaceId, TsoParams};

/// Receives the forwarder's frames and sync records. The engine implements it with the packet port
/// and the replicator.
pub trait Sink {
    /// Sends one frame with complete checksums on an interface. The frame is `head`, the headers
    /// that the forwarder built, followed by `body`, which is borrowed from the received frame.
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]);

    /// Sends a large TCP frame, and leaves segmentation and checksums to the device. Returns
    /// `false`, and sends nothing, if the port does not support that.
    fn transmit_tso(
        &mut self,
        _iface: IfaceId,
        _head: &[u8],
        _body: &[u8],
        _uncut: TsoParams,
    ) -> bool {
        false
    }

    /// Sends one frame to another ATM. Unlike [`transmit`](Self::transmit), this needs no lease.
    fn relay(&mut self, iface: IfaceId, head: &[u8], body: &[u8]);

    /// Passes a tunnel packet, without an Ethernet header, to this host's own stack. This is
    /// forwarding too, so it needs the lease.
    fn deliver(&mut self, head: &[u8], body: &[u8]);

    /// Returns when the kernel last forwarded a packet with this five-tuple, and made no report.
    fn last_use(&self, _key: &FiveTuple) -> Option<Instant> {
        None
    }

    /// Requests a sync record. Returns `false` if the queue is full. Records reach the log in
    /// order, but may be lost.
    fn write(&mut self, change: ConnectionChange) -> bool;

    /// Requests a change to a connection record at an ECMP address (ADR-0037). `seen` is the latest
    /// version of the hash table in the forwarding table. Returns `false` if the queue is full.
    fn share(&mut self, _key: ConnectionKey, _change: EcmpChange, _seen: u32) -> bool {
        false
    }

    /// Requests that the connections of a hashed server at an ECMP address need a record, so that
    /// this ATM may avoid the server (ADR-0037). Returns `false` if the queue is full.
    fn watch(&mut self, _service: VirtualServiceId, _server: ServerId) -> bool {
        false
    }

    /// Asks the other ATMs which server received the first fragment of a datagram (ADR-0037).
    /// Returns `false` if the queue is full.
    fn find_datagram(&mut self, _key: DatagramKey) -> bool {
        false
    }

    /// Requests that a service's `next` server set become its `current` one, if it still has this
    /// version (ADR-0032). Returns `false` if the queue is full; the forwarder retries later.
    fn commit_hash_table(&mut self, service: VirtualServiceId, version: u32) -> bool;

    /// Requests that a service be marked as one that opens connections without a record (ADR-0032).
    /// Returns `false` if the queue is full; the forwarder retries later.
    fn mark_hashed(&mut self, service: VirtualServiceId) -> bool;
}
