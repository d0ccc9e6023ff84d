//! Where the core's output goes.

use model::Instant;
use model::connections::{Binding, ConnectionKey};
use model::sticky::StickyKey;

use crate::{FlowKey, IfaceId, Uncut};

/// Takes what the core emits. Implemented by the engine (packet port and replicator) and by tests (vectors).
pub trait Sink {
    /// Sends one finished frame (checksums complete, no segmentation left) out of an interface, given in two parts that are
    /// sent back to back: headers built by the core, and the payload borrowed from the received frame.
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]);

    /// Sends TCP segments as one frame, and leaves it to the device to cut them and to finish their
    /// checksums. Returns `false` if the port cannot do that; nothing is sent then.
    fn transmit_uncut(
        &mut self,
        _iface: IfaceId,
        _head: &[u8],
        _body: &[u8],
        _uncut: Uncut,
    ) -> bool {
        false
    }

    /// Sends one finished frame, likewise, to another ATM and to nobody else: it speaks for no VIP and needs no
    /// lease.
    fn relay(&mut self, iface: IfaceId, head: &[u8], body: &[u8]);

    /// Gives one finished packet, without an Ethernet header and in two parts likewise, to the host's own stack: a tunnel packet
    /// from the host to itself. It is forwarded like any other: it needs the lease.
    fn deliver(&mut self, head: &[u8], body: &[u8]);

    /// Returns when the kernel last forwarded a packet by a rule of the fast path.
    fn last_use(&self, _key: &FlowKey) -> Option<Instant> {
        None
    }

    /// Asks for a new connection to be replicated. `false`: the replicator has no room, the packet is refused.
    fn open(&mut self, key: ConnectionKey, binding: Binding) -> bool;

    /// Asks for the end of a connection to be replicated. `false`: no room; the core asks again later.
    fn close(&mut self, key: ConnectionKey) -> bool;

    /// Asks for a sticky client to be forgotten everywhere. `false`: no room; the core asks again later.
    fn unstick(&mut self, key: StickyKey) -> bool;
}
