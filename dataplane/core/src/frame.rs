//! A received Ethernet frame and what the sender's stack left undone in it.

use std::time::Duration;

use dataplane_wire::ethernet::Ethernet;
use model::planted::{self, Bug};

use crate::IfaceId;
use crate::neighbour::ifaces::L2Peer;

/// A frame for a VIP that waited longer than this in the socket is thrown away. A running engine takes a frame within
/// a few milliseconds; one that waited 100 ms tells of a stopped process, and its TCP sends it again anyway (at 200 ms
/// at the soonest), perhaps through a successor that must not be contradicted by old packets.
pub const FRAME_AGE_MAX: Duration = Duration::from_millis(100);

/// A frame as a port received it, from the Ethernet header on (a VLAN tag, if any, in place).
#[derive(Debug)]
pub struct Frame<'a> {
    /// The bytes. Up to 64 KiB plus headers when `offload` carries GSO.
    pub bytes: &'a mut [u8],
    /// What the sending stack left to be done (virtio-net header, VIRTIO 1.2 §5.1.6).
    pub offload: Offload,
}

/// Work that a sending stack left to the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offload {
    /// State of the transport checksum.
    pub checksum: Checksum,
    /// Segmentation still to be done.
    pub gso: Gso,
}

/// State of the transport checksum of a received frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Checksum {
    /// As it stands in the frame.
    #[default]
    Complete,
    /// The field holds the pseudo-header sum only: the sum from `start` on must be put at `start + offset` (both from the frame's first byte).
    Partial {
        /// First byte to sum.
        start: u16,
        /// Where the checksum field is, counted from `start`.
        offset: u16,
    },
}

/// Segmentation still to be done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Gso {
    /// One packet.
    #[default]
    None,
    /// TCP: cut the payload into segments of at most this many bytes.
    Tcp {
        /// Payload bytes per segment.
        segment: u16,
    },
    /// UDP: cut the payload into datagrams of at most this many bytes, each with its own header.
    Udp {
        /// Payload bytes per datagram.
        segment: u16,
    },
    /// A kind this program cannot segment (virtio `gso_type`).
    Other(u8),
}

/// What a device has to know to cut a frame into TCP segments (VIRTIO 1.2 §5.1.6.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Uncut {
    /// Where the TCP header begins in the frame. Its checksum holds the pseudo-header's sum.
    pub start: u16,
    /// Payload bytes per segment.
    pub segment: u16,
    /// Whether the packet is IPv6.
    pub is_ipv6: bool,
}

/// What is known of a frame besides its packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameInfo {
    pub(crate) iface: IfaceId,
    pub(crate) link: Ethernet,
    pub(crate) offload: Offload,
    pub(crate) waited: Duration,
}

impl FrameInfo {
    /// Who sent it, or passed it on.
    pub(crate) fn sender(self) -> L2Peer {
        L2Peer {
            mac: self.link.source,
            iface: self.iface,
        }
    }
}

/// Whether a frame that waited this long in the socket is thrown away.
pub(crate) fn is_stale(waited: Duration) -> bool {
    waited > FRAME_AGE_MAX && !planted::is(Bug::StaleFramesAfterPause)
}
