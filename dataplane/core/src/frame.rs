//! A received Ethernet frame and its checksum and segmentation offload metadata.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use dataplane_wire::ethernet::Ethernet;
use dataplane_wire::ip::Ip;
use model::Instant;
use model::planted::{self, Bug};

use crate::link::L2Peer;
use crate::{DropReason, IfaceId};

/// A frame for a VIP is dropped if it waited longer than this in the socket.
///
/// A running engine reads a frame within milliseconds, so a wait of 100 ms means that the process
/// was paused. TCP retransmits after 200 ms or more, possibly through a new active ATM, and
/// forwarding the old packets could conflict with that ATM's decisions.
pub const FRAME_AGE_MAX: Duration = Duration::from_millis(100);

/// A frame as the port received it, starting at the Ethernet header and including any VLAN tag.
#[derive(Debug)]
pub struct Frame<'a> {
    /// The frame's contents: up to 64 KiB plus headers if `offload` requests GSO.
    pub bytes: &'a mut [u8],
    /// The offload requests from the virtio-net header (VIRTIO 1.2 §5.1.6).
    pub offload: Offload,
}

/// The checksum and segmentation work that a sender's stack left to the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offload {
    pub checksum: Checksum,
    pub gso: Gso,
}

/// The state of a received frame's transport checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Checksum {
    /// The checksum in the frame is final.
    #[default]
    Complete,
    /// The checksum field holds only the sum of the pseudo-header, and must be completed.
    Partial {
        /// The offset in the frame of the first byte to sum.
        start: u16,
        /// The offset of the checksum field from `start`.
        offset: u16,
    },
}

/// Generic segmentation offload: how a large frame must still be split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Gso {
    /// The frame is a single packet.
    #[default]
    None,
    /// Split the payload into TCP segments of at most `segment` bytes.
    Tcp { segment: u16 },
    /// Split the payload into UDP datagrams of at most `segment` bytes.
    Udp { segment: u16 },
    /// The packet exceeds its interface's MTU, but has no segment size. Some cards merge TCP
    /// segments that way (LRO), such as those of Hyper-V.
    Merged,
    /// An unsupported virtio `gso_type`.
    Other(u8),
}

/// A request to the device for TCP segmentation offload (VIRTIO 1.2 §5.1.6.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TsoParams {
    /// The offset of the TCP header in the frame. Its checksum field holds the pseudo-header sum.
    pub start: u16,
    /// The payload size of each segment, in bytes.
    pub segment: u16,
    pub is_ipv6: bool,
}

/// The metadata of a received frame.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FrameInfo {
    pub(crate) iface: IfaceId,
    pub(crate) link: Ethernet,
    pub(crate) offload: Offload,
    pub(crate) waited: Duration,
}

impl FrameInfo {
    /// Returns whether this host sent the frame to itself (ADR-0017).
    #[inline(always)]
    pub(crate) fn is_local(self) -> bool {
        self.link.source == self.link.destination
    }

    /// Returns the frame's previous hop.
    pub(crate) fn sender(self) -> L2Peer {
        L2Peer {
            mac: self.link.source,
            iface: self.iface,
        }
    }
}

/// An IP packet on its way through the forwarder.
pub(crate) struct Packet<'a> {
    ip: Ip<&'a mut [u8]>,
    pub(crate) frame: FrameInfo,
    /// The time at which it is handled.
    pub(crate) now: Instant,
}

impl<'a> Packet<'a> {
    #[inline(always)]
    pub(crate) fn parse(
        bytes: &'a mut [u8],
        frame: FrameInfo,
        now: Instant,
    ) -> Result<Self, DropReason> {
        let ip = Ip::parse_mut(bytes).map_err(DropReason::Malformed)?;
        Ok(Self { ip, frame, now })
    }
}

impl<'a> Deref for Packet<'a> {
    type Target = Ip<&'a mut [u8]>;

    fn deref(&self) -> &Self::Target {
        &self.ip
    }
}

impl DerefMut for Packet<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.ip
    }
}

/// Returns whether a frame waited too long in the socket to be forwarded.
pub(crate) fn is_stale(waited: Duration) -> bool {
    waited > FRAME_AGE_MAX && !planted::is(Bug::StaleFramesAfterPause)
}
