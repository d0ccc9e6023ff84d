//! Packet ports, through which the engine receives and sends frames.

mod bond;
mod external;
mod interface;
mod offload;
mod outbox;
mod pnet;
pub(crate) mod probe_replies;
mod ring;
mod socket;
#[cfg(test)]
mod tests;
mod vlan;

use std::fmt;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use dataplane_core::{Frame, IfaceId, Interface, MacAddr};

pub use external::Port;
pub use interface::{InterfaceError, check_interface};
pub(crate) use interface::{ResolvedInterface, find};
pub(crate) use outbox::{Outbox, Push, VNET_HDR_LEN};

/// The maximum number of frames per batch. 64 frames of 1514 bytes fit into the L2 cache and take
/// about 200 microseconds to process, so the lease is checked at least that often under full load.
const BATCH_FRAMES_MAX: usize = 64;
/// The number of ports with a large ring. They take 64 MiB together, and each further port 1 MiB.
const LARGE_PORTS_MAX: u8 = 8;
/// The length of an Ethernet header with one VLAN tag.
pub(crate) const ETHERNET_OVERHEAD: usize = 14 + 4;
/// The size of a receive buffer: a 65,535-byte IP packet with its Ethernet header, plus one byte to
/// detect longer frames.
const FRAME_LEN_MAX: usize = 65_535 + ETHERNET_OVERHEAD + 1;

/// The implementation of an engine's packet ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PortKind {
    /// A receive ring shared with the kernel, and `sendmmsg`.
    #[default]
    Ring,
    /// pnet's datalink channel: one system call per frame.
    Pnet,
}

/// The error from parsing an unknown port name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no port is named {0:?}: use ring or pnet")]
pub struct UnknownPort(pub String);

impl FromStr for PortKind {
    type Err = UnknownPort;
    fn from_str(word: &str) -> Result<Self, UnknownPort> {
        match word {
            "ring" => Ok(Self::Ring),
            "pnet" => Ok(Self::Pnet),
            _ => Err(UnknownPort(word.to_owned())),
        }
    }
}

impl fmt::Display for PortKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ring => "ring",
            Self::Pnet => "pnet",
        })
    }
}

/// Counters for frames that were lost or ignored before they reached the core. They are never
/// reset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceiveCounters {
    /// The socket's queue was full, because the engine was too slow or stopped.
    pub kernel_dropped: u64,
    /// The frame exceeded 64 KiB, or the queue for long frames was full.
    pub truncated: u64,
    /// The frame was tagged for another VLAN.
    pub other_vlan: u64,
    /// The frame's service had used up its share of the socket's queue.
    pub shed: u64,
}

impl ReceiveCounters {
    /// Returns the counters with their names in metrics. Names are kebab-case and are never reused.
    pub const fn named(self) -> [(&'static str, u64); 4] {
        [
            ("kernel-dropped", self.kernel_dropped),
            ("truncated", self.truncated),
            ("other-vlan", self.other_vlan),
            ("shed", self.shed),
        ]
    }

    /// Adds two sets of counters field by field.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            kernel_dropped: self.kernel_dropped + other.kernel_dropped,
            truncated: self.truncated + other.truncated,
            other_vlan: self.other_vlan + other.other_vlan,
            shed: self.shed + other.shed,
        }
    }
}

/// The receiving half of a port. For each batch, call `fill` to get the number of frames, then
/// `frame` for each index, and finally `release`.
pub(crate) enum Receiver {
    Ring(ring::RingReceiver),
    Pnet(pnet::PnetReceiver),
    External(external::ExternalReceiver),
}

/// The sending half of a port.
pub(crate) enum Sender {
    Ring(ring::RingSender),
    Pnet(pnet::PnetSender),
    External(external::ExternalSender),
}

/// Returns whether an interface's port gets a large ring. Without services, few frames reach the
/// engine. A router with dozens of VLANs would spend most of its memory on large rings.
pub(crate) const fn is_large(iface: IfaceId, has_services: bool) -> bool {
    has_services && iface.0 < LARGE_PORTS_MAX
}

/// Opens a port on an interface that [`find`] has returned. See [`is_large`].
pub(crate) fn open(
    kind: PortKind,
    found: &ResolvedInterface,
    is_large: bool,
) -> io::Result<(Receiver, Sender)> {
    let Interface { mtu, .. } = found.interface;
    let arp = bond::ArpAddress::new(found)?;
    Ok(match kind {
        PortKind::Ring => {
            let (receiver, sender) = ring::open(found.link.index, mtu, is_large, arp)?;
            (Receiver::Ring(receiver), Sender::Ring(sender))
        }
        PortKind::Pnet => {
            let (receiver, sender) = pnet::open(&found.link, arp)?;
            (Receiver::Pnet(receiver), Sender::Pnet(sender))
        }
    })
}

/// Wraps a port that the caller provides.
pub(crate) fn external(port: &Arc<dyn Port>) -> (Receiver, Sender) {
    let (receiver, sender) = external::open(port);
    (Receiver::External(receiver), Sender::External(sender))
}

/// Sets the mark on packets that a socket sends (`SO_MARK`, socket(7)). Needs CAP_NET_ADMIN.
pub(crate) fn set_mark(socket: &impl AsFd, mark: u32) -> io::Result<()> {
    socket::set_mark(socket, mark)
}

/// Sets a socket's send buffer to the size that packet ports use.
pub(crate) fn enlarge_send_buffer(socket: &impl AsFd) -> io::Result<()> {
    socket::enlarge_send_buffer(socket)
}

impl Receiver {
    /// Receives up to [`BATCH_FRAMES_MAX`] frames without blocking, and returns how many arrived.
    pub(crate) fn fill(&mut self) -> io::Result<usize> {
        match self {
            Self::Ring(port) => Ok(port.fill()),
            Self::Pnet(port) => port.fill(),
            Self::External(port) => Ok(port.fill()),
        }
    }

    /// Returns a frame of this batch and how long it was queued. Returns `None` and counts the
    /// frame if it is truncated or belongs to another VLAN. `ours` is the interface's MAC address.
    pub(crate) fn frame(&mut self, index: usize, ours: MacAddr) -> Option<(Frame<'_>, Duration)> {
        match self {
            Self::Ring(port) => port.frame(index, ours),
            Self::Pnet(port) => port.frame(index, ours),
            Self::External(port) => port.frame(index),
        }
    }

    /// Ends the batch and returns its buffers to the kernel.
    pub(crate) fn release(&mut self) {
        match self {
            Self::Ring(port) => port.release(),
            Self::Pnet(_) | Self::External(_) => {}
        }
    }

    pub(crate) fn counters(&mut self) -> ReceiveCounters {
        match self {
            Self::Ring(port) => port.counters(),
            Self::Pnet(port) => port.counters(),
            Self::External(_) => ReceiveCounters::default(),
        }
    }

    /// Returns whether the port is on a network whose hosts would reply to a probe.
    pub(crate) fn has_neighbours(&self) -> bool {
        match self {
            Self::Ring(_) | Self::Pnet(_) => true,
            Self::External(port) => port.has_neighbours(),
        }
    }

    /// Returns the descriptor to poll for input, or `None` for an external port. If polling reports
    /// an error, fetch it with [`pending_error`].
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Self::Ring(port) => Some(port.fd()),
            Self::Pnet(port) => Some(port.fd()),
            Self::External(_) => None,
        }
    }
}

impl Sender {
    /// Sets the mark on sent frames (`SO_MARK`), or clears it with 0. Needs CAP_NET_ADMIN.
    pub(crate) fn set_mark(&self, mark: u32) -> io::Result<()> {
        let fd = match self {
            Self::Ring(port) => port.fd(),
            Self::Pnet(port) => port.fd(),
            // An external port has no egress gate that would check the mark.
            Self::External(_) => return Ok(()),
        };
        socket::set_mark(&fd, mark)
    }

    /// Sends frames starting at slot `from`, without blocking. Returns how many were sent, which is
    /// at least one.
    pub(crate) fn send(&mut self, outbox: &Outbox, from: usize) -> io::Result<usize> {
        match self {
            Self::Ring(port) => port.send(outbox, from),
            Self::Pnet(port) => port.send(outbox, from),
            Self::External(port) => port.send(outbox, from),
        }
    }
}

/// Applies the kernel's view of a frame's destination, `sll_pkttype` in packet(7). Returns `None`
/// for a frame that this host is sending, which the socket gets only before Linux 4.20.
///
/// A frame for this host is readdressed to `ours`, the only MAC address that the core knows. A bond
/// in mode balance-alb also receives at those of its members, and a bridge at those of its ports.
fn accept(bytes: &mut [u8], packet_type: u8, ours: MacAddr) -> Option<&mut [u8]> {
    if packet_type == libc::PACKET_HOST
        && let Some(destination) = bytes.first_chunk_mut()
        && !MacAddr(*destination).is_group()
    {
        *destination = ours.0;
    }
    (packet_type != libc::PACKET_OUTGOING).then_some(bytes)
}

/// Takes a socket's pending error (`SO_ERROR`), if there is one.
pub(crate) fn pending_error(socket: BorrowedFd<'_>) -> Option<io::Error> {
    match rustix::net::sockopt::socket_error(socket) {
        Ok(Ok(())) => None,
        Ok(Err(errno)) | Err(errno) => Some(errno.into()),
    }
}
