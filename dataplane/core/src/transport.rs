//! The fields of a TCP or UDP header that forwarding depends on.

use std::ops::Deref;

use conf::Protocol;
use dataplane_wire::ip::Ip;
use dataplane_wire::ipv4;
use dataplane_wire::tcp::{self, Tcp};
use dataplane_wire::udp::Udp;

use crate::DropReason;
use crate::conntrack::SegmentKind;

/// What the transport header says that matters here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment {
    pub(crate) protocol: Protocol,
    pub(crate) source_port: u16,
    pub(crate) destination_port: u16,
    /// About the life of its connection.
    pub(crate) kind: SegmentKind,
    /// It may be the first packet of one.
    pub(crate) opens: bool,
    /// A SYN-ACK: it accepts a connection that the other side opened.
    pub(crate) accepts: bool,
}

impl Segment {
    /// It ends its connection at once.
    pub(crate) fn resets(&self) -> bool {
        self.kind == SegmentKind::Reset
    }

    /// Reads the transport header of a packet that is no later fragment.
    // `super` says why.
    #[inline(always)]
    pub(crate) fn parse<B: Deref<Target = [u8]>>(packet: &Ip<B>) -> Result<Self, DropReason> {
        match protocol(packet.protocol()).ok_or(DropReason::UnsupportedProtocol)? {
            Protocol::Tcp => {
                let tcp = Tcp::parse(packet.payload()).map_err(DropReason::Malformed)?;
                Ok(Self {
                    protocol: Protocol::Tcp,
                    source_port: tcp.source_port,
                    destination_port: tcp.destination_port,
                    kind: segment_kind(&tcp, packet.payload().len()),
                    opens: tcp.opens(),
                    accepts: tcp.accepts(),
                })
            }
            Protocol::Udp => {
                let whole = !packet.is_fragment();
                let udp = Udp::parse(packet.payload(), whole).map_err(DropReason::Malformed)?;
                Ok(Self {
                    protocol: Protocol::Udp,
                    source_port: udp.source_port,
                    destination_port: udp.destination_port,
                    kind: SegmentKind::Ack,
                    opens: true,
                    accepts: false,
                })
            }
        }
    }
}

/// The protocol of virtual services with this number.
pub(crate) fn protocol(number: u8) -> Option<Protocol> {
    match number {
        ipv4::TCP => Some(Protocol::Tcp),
        ipv4::UDP => Some(Protocol::Udp),
        _ => None,
    }
}

/// What a segment of this length says about the life of a connection that is known.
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
