//! The fields of a TCP or UDP header that forwarding depends on.

use std::ops::Deref;

use conf::Protocol;
use dataplane_wire::ip::Ip;
use dataplane_wire::ipv4;
use dataplane_wire::tcp::{self, Tcp};
use dataplane_wire::udp::Udp;

use crate::DropReason;

/// The parsed header of a TCP segment or a UDP datagram.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment {
    pub(crate) protocol: Protocol,
    pub(crate) source_port: u16,
    pub(crate) destination_port: u16,
    /// The segment's effect on the state of its connection.
    pub(crate) kind: SegmentKind,
    /// The TCP sequence and acknowledgement numbers, or 0 for UDP.
    pub(crate) sequence: u32,
    pub(crate) acknowledgement: u32,
    /// Set for a SYN and for every UDP datagram, which may open a connection.
    pub(crate) opens: bool,
    /// Set for a SYN-ACK.
    pub(crate) accepts: bool,
}

/// The properties of a packet that drive the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentKind {
    /// A UDP datagram, or a TCP segment without data, which may also follow a FIN.
    Ack,
    /// TCP data, with the sequence number of the byte after it.
    Data(u32),
    Syn,
    /// A FIN, with its sequence number.
    Fin(u32),
    Reset,
}

impl Segment {
    pub(crate) fn resets(&self) -> bool {
        self.kind == SegmentKind::Reset
    }

    pub(crate) const fn closes(&self) -> bool {
        matches!(self.kind, SegmentKind::Fin(_) | SegmentKind::Reset)
    }

    /// Describes a TCP segment of `len` bytes, which include its header.
    #[inline(always)]
    pub(crate) fn from_tcp(tcp: &Tcp, len: usize) -> Self {
        Self {
            protocol: Protocol::Tcp,
            source_port: tcp.source_port,
            destination_port: tcp.destination_port,
            kind: segment_kind(tcp, len),
            sequence: tcp.sequence,
            acknowledgement: tcp.acknowledgement,
            opens: tcp.opens(),
            accepts: tcp.accepts(),
        }
    }

    pub(crate) const fn from_udp(source_port: u16, destination_port: u16) -> Self {
        Self {
            protocol: Protocol::Udp,
            source_port,
            destination_port,
            kind: SegmentKind::Ack,
            sequence: 0,
            acknowledgement: 0,
            opens: true,
            accepts: false,
        }
    }

    /// Parses the transport header. The packet must not be a later fragment.
    // Inlined to avoid store-forwarding stalls; see `pipeline`.
    #[inline(always)]
    pub(crate) fn parse<B: Deref<Target = [u8]>>(packet: &Ip<B>) -> Result<Self, DropReason> {
        match protocol(packet.protocol()).ok_or(DropReason::UnsupportedProtocol)? {
            Protocol::Tcp => {
                let tcp = Tcp::parse(packet.payload()).map_err(DropReason::Malformed)?;
                Ok(Self::from_tcp(&tcp, packet.payload().len()))
            }
            Protocol::Udp => {
                let whole = !packet.is_fragment();
                let udp = Udp::parse(packet.payload(), whole).map_err(DropReason::Malformed)?;
                Ok(Self::from_udp(udp.source_port, udp.destination_port))
            }
        }
    }
}

/// Maps an IP protocol number to TCP or UDP.
pub(crate) fn protocol(number: u8) -> Option<Protocol> {
    match number {
        ipv4::TCP => Some(Protocol::Tcp),
        ipv4::UDP => Some(Protocol::Udp),
        _ => None,
    }
}

/// Classifies a TCP segment for connection tracking. `len` includes the TCP header.
fn segment_kind(tcp: &Tcp, len: usize) -> SegmentKind {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a segment has at most 64 KiB"
    )]
    let end = tcp.sequence.wrapping_add((len - tcp.header_len) as u32);
    if tcp.flags & tcp::RST != 0 {
        SegmentKind::Reset
    } else if tcp.opens() {
        SegmentKind::Syn
    } else if tcp.flags & tcp::FIN != 0 {
        SegmentKind::Fin(end)
    } else if len > tcp.header_len {
        SegmentKind::Data(end)
    } else {
        SegmentKind::Ack
    }
}
