//! Builds outgoing frames: sets the MAC addresses, encapsulates for a tunnel (RFC 2003, RFC 2473,
//! RFC 4213), and segments or fragments packets that are too big.
//!
//! The inner packet stays as the client sent it, except for checksums and segmentation that the
//! sender left to its device.

mod fragment;
mod outer;
mod segment;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::{Deref, DerefMut};

use dataplane_wire::checksum::Sum;
use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::ip::Ip;
use dataplane_wire::tcp::{self, Tcp};
use dataplane_wire::{ipv4, ipv6, udp};

use crate::frame::{Checksum, Gso, Offload, TsoParams};
use crate::gate::TxPermit;
use crate::{DropReason, IfaceId, MacAddr, Malformed, Sink, Verdict};

/// The TTL of the outer header, which is the default of RFC 1700.
const TTL: u8 = 64;
/// The smallest accepted TCP segment size of a GSO frame, in bytes. Linux never uses a smaller one
/// (`TCP_MIN_SND_MSS`), and the minimum limits a frame to 1,364 segments.
const SEGMENT_MIN: usize = 48;
/// The maximum number of datagrams in a UDP GSO frame, whatever their size. This matches the limit
/// for TCP. Linux puts at most 128 into a frame (`UDP_MAX_SEGMENTS`).
const DATAGRAMS_MAX: usize = 1364;
/// The packet size for segments whose original size is unknown. Their sender may have learnt of a
/// narrow link further on, and nearly every path carries IPv6's minimum (RFC 8200 §5).
const MERGED_PACKET_LEN: usize = 1280;
/// The longest headers of a frame: Ethernet, outer IP, and inner IP and TCP with all options.
const HEAD_MAX: usize = ethernet::HEADER_LEN
    + ipv6::HEADER_LEN
    + ipv6::HEADER_LEN
    + ipv6::EXTENSIONS_LEN_MAX
    + tcp::MAX_HEADER_LEN;

/// The maximum size of the Ethernet and outer IP headers in front of an unsplit packet. A buffer of
/// this size is faster to initialise than one of `HEAD_MAX` bytes.
const WHOLE_MAX: usize = ethernet::HEADER_LEN + ipv6::HEADER_LEN;

/// The interface, next hop, tunnel and MTU with which a packet is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Egress {
    pub(crate) iface: IfaceId,
    pub(crate) source: MacAddr,
    /// The destination MAC address, or `None` to deliver to the local stack without an Ethernet
    /// header.
    pub(crate) next_hop: Option<MacAddr>,
    /// The outer header, if the packet is encapsulated.
    pub(crate) tunnel: Option<Tunnel>,
    /// The MTU for the inner packet, in bytes.
    pub(crate) mtu: u16,
    /// The MTU for the outer packet, in bytes. A larger tunnel packet is fragmented.
    pub(crate) outer_mtu: u16,
}

impl Egress {
    /// Returns the verdict for a packet that is sent this way.
    pub(crate) const fn verdict(&self) -> Verdict {
        match self.next_hop {
            Some(_) => Verdict::Transmit,
            None => Verdict::Deliver,
        }
    }

    /// Sends one frame, and fragments it if it exceeds `outer_mtu`.
    fn emit<S: Sink>(
        &self,
        head: &[u8],
        body: &[u8],
        identification: &mut u32,
        permit: &mut TxPermit<'_, S>,
    ) {
        let packet_len = (head.len() + body.len()).saturating_sub(ethernet::HEADER_LEN);
        if packet_len > usize::from(self.outer_mtu)
            && let Some(tunnel) = self.tunnel
        {
            let whole = (head, body);
            outer::send(
                self.iface,
                whole,
                tunnel,
                self.outer_mtu,
                identification,
                permit,
            );
            return;
        }
        match self.next_hop {
            Some(_) => permit.transmit(self.iface, head, body),
            None => permit.deliver(head, body),
        }
    }
}

/// The addresses of a tunnel's outer header.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Tunnel {
    V4 {
        source: Ipv4Addr,
        destination: Ipv4Addr,
    },
    V6 {
        source: Ipv6Addr,
        destination: Ipv6Addr,
    },
}

impl Tunnel {
    /// Returns the size of the outer header in bytes.
    pub(crate) const fn overhead(self) -> u16 {
        match self {
            Self::V4 { .. } => 20,
            Self::V6 { .. } => 40,
        }
    }
}

/// The method of splitting a packet for sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendPlan {
    Whole,
    /// TCP segments or UDP datagrams, with this many payload bytes each.
    Segments(usize),
    Fragments,
}

/// The reason why a packet cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanError {
    /// The packet exceeds the MTU, and its sender forbids fragmentation.
    TooBig,
    Drop(DropReason),
}

impl PlanError {
    /// Returns the drop reason to use when no ICMP error can be sent.
    pub(crate) const fn reason(self) -> DropReason {
        match self {
            Self::TooBig => DropReason::PathTooNarrow,
            Self::Drop(reason) => reason,
        }
    }
}

/// Decides how to split a packet. For a GSO frame, it compares the size of one segment with the
/// MTU.
pub(crate) fn plan<B: Deref<Target = [u8]>>(
    packet: &Ip<B>,
    offload: Offload,
    egress: &Egress,
) -> Result<SendPlan, PlanError> {
    partial_at(packet, offload.checksum)
        .map_err(|malformed| PlanError::Drop(DropReason::Malformed(malformed)))?;
    let mtu = usize::from(egress.mtu);
    let unsupported = PlanError::Drop(DropReason::UnsupportedOffload);
    match offload.gso {
        Gso::None => whole(packet, mtu),
        Gso::Merged => merged(packet, mtu),
        Gso::Other(_) => Err(unsupported),
        Gso::Udp { segment } => datagrams(packet, usize::from(segment), mtu),
        Gso::Tcp { segment } => {
            if packet.protocol() != ipv4::TCP || packet.is_fragment() {
                return Err(unsupported);
            }
            let tcp = Tcp::parse(packet.payload())
                .map_err(|malformed| PlanError::Drop(DropReason::Malformed(malformed)))?;
            let headers = packet.header().len() + tcp.header_len;
            let segment = usize::from(segment);
            if segment < SEGMENT_MIN {
                return Err(unsupported);
            }
            if packet.len() <= headers + segment {
                whole(packet, mtu)
            } else if headers + segment <= mtu {
                Ok(SendPlan::Segments(segment))
            } else if packet.dont_fragment() {
                Err(PlanError::TooBig)
            } else if headers + SEGMENT_MIN <= mtu {
                // DF is clear and the frame is not segmented yet, so use smaller segments instead
                // of fragments.
                Ok(SendPlan::Segments(mtu - headers))
            } else {
                Err(PlanError::Drop(DropReason::PathTooNarrow))
            }
        }
    }
}

fn whole<B: Deref<Target = [u8]>>(packet: &Ip<B>, mtu: usize) -> Result<SendPlan, PlanError> {
    if packet.len() <= mtu {
        return Ok(SendPlan::Whole);
    }
    let narrow = Err(PlanError::Drop(DropReason::PathTooNarrow));
    match packet {
        Ip::V6(_) => Err(PlanError::TooBig),
        Ip::V4(v4) if v4.dont_fragment() => Err(PlanError::TooBig),
        Ip::V4(v4) if fragment::piece(v4, mtu).is_some() => Ok(SendPlan::Fragments),
        Ip::V4(_) => narrow,
    }
}

/// Plans a packet that the card has merged. An ICMP error would not help, because the sender's
/// segments may be small enough already. It is split even if it fits, because the card need not
/// have updated its checksum.
#[cold]
fn merged<B: Deref<Target = [u8]>>(packet: &Ip<B>, mtu: usize) -> Result<SendPlan, PlanError> {
    let is_tcp = packet.protocol() == ipv4::TCP && !packet.is_fragment();
    let tcp = Tcp::parse(packet.payload()).ok().filter(|_| is_tcp);
    // Cards merge only ordinary data.
    let Some(tcp) = tcp.filter(|it| it.flags & (tcp::SYN | tcp::RST) == 0) else {
        return whole(packet, mtu);
    };
    let headers = packet.header().len() + tcp.header_len;
    match mtu.min(MERGED_PACKET_LEN).checked_sub(headers) {
        Some(size @ SEGMENT_MIN..) if packet.len() > headers => Ok(SendPlan::Segments(size)),
        _ => whole(packet, mtu),
    }
}

/// Plans a UDP GSO frame. Its segments are the application's datagrams, so their size is fixed.
fn datagrams<B: Deref<Target = [u8]>>(
    packet: &Ip<B>,
    segment: usize,
    mtu: usize,
) -> Result<SendPlan, PlanError> {
    let unsupported = Err(PlanError::Drop(DropReason::UnsupportedOffload));
    let headers = packet.header().len() + udp::HEADER_LEN;
    let is_too_many = segment == 0 || packet.len() > headers + segment * DATAGRAMS_MAX;
    if packet.protocol() != ipv4::UDP || packet.is_fragment() || is_too_many {
        return unsupported;
    }
    if packet.len() <= headers + segment {
        whole(packet, mtu)
    } else if headers + segment <= mtu {
        Ok(SendPlan::Segments(segment))
    } else if packet.dont_fragment() {
        Err(PlanError::TooBig)
    } else {
        unsupported
    }
}

/// Completes a partial transport checksum in place (VIRTIO 1.2 §5.1.6.2).
pub(crate) fn finish<B: DerefMut<Target = [u8]>>(
    packet: &mut Ip<B>,
    offload: Offload,
) -> Result<(), DropReason> {
    let Some((start, field)) =
        partial_at(packet, offload.checksum).map_err(DropReason::Malformed)?
    else {
        return Ok(());
    };
    let is_udp = packet.protocol() == ipv4::UDP;
    let payload = packet.payload_mut();
    let mut checksum = Sum::default().bytes(&payload[start..]).finish();
    if is_udp && checksum == 0 {
        // A UDP checksum of zero means "no checksum" (RFC 768).
        checksum = 0xffff;
    }
    payload[field..field + 2].copy_from_slice(&checksum.to_be_bytes());
    Ok(())
}

/// Returns the offsets in the IP payload of the first byte to sum and of the checksum field, if the
/// checksum is partial. Guarantees that `start <= field` and that the field is within the payload.
fn partial_at<B: Deref<Target = [u8]>>(
    packet: &Ip<B>,
    checksum: Checksum,
) -> Result<Option<(usize, usize)>, Malformed> {
    let Checksum::Partial { start, offset } = checksum else {
        return Ok(None);
    };
    let before = ethernet::HEADER_LEN + packet.header().len();
    let start = usize::from(start)
        .checked_sub(before)
        .ok_or(Malformed::Offload)?;
    let field = start + usize::from(offset);
    if field + 2 > packet.payload().len() {
        return Err(Malformed::Offload);
    }
    Ok(Some((start, field)))
}

/// Sends a packet according to `plan`. Its checksum must be complete, unless the plan is
/// `Segments`, which computes one per segment.
pub(crate) fn send<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    plan: SendPlan,
    egress: &Egress,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) {
    match plan {
        SendPlan::Whole => {
            let dont_fragment = packet.dont_fragment();
            let len = packet.len();
            let mut head = FrameHead::<WHOLE_MAX>::EMPTY;
            head.begin(egress, packet, len, dont_fragment, identification);
            egress.emit(head.bytes(), packet.bytes(), identification, permit);
        }
        SendPlan::Segments(size) => segment::send(packet, size, egress, identification, permit),
        SendPlan::Fragments => {
            if let Ip::V4(v4) = packet {
                fragment::send(packet, v4, egress, identification, permit);
            }
        }
    }
}

/// Sends a TCP GSO frame with segmentation offload. Returns `false` if that is not possible.
#[inline(never)]
pub(crate) fn send_tso<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    size: usize,
    checksum: Checksum,
    egress: &Egress,
    permit: &mut TxPermit<'_, S>,
) -> bool {
    let (Checksum::Partial { start, .. }, Ok(segment)) = (checksum, u16::try_from(size)) else {
        return false;
    };
    // The virtio header has no GSO type for tunnels, nor for UDP before Linux 6.2. Frames with CWR
    // are also excluded: only the first segment may carry that flag, and some devices get this
    // wrong.
    let flags = packet.payload().get(tcp::FLAGS_AT);
    if egress.tunnel.is_some()
        || packet.protocol() != ipv4::TCP
        || flags.is_none_or(|flags| flags & tcp::CWR != 0)
        || partial_at(packet, checksum) != Ok(Some((0, tcp::CHECKSUM_AT)))
    {
        return false;
    }
    let mut head = FrameHead::<{ ethernet::HEADER_LEN }>::EMPTY;
    head.begin(egress, packet, packet.len(), true, &mut 0);
    let tso = TsoParams {
        start,
        segment,
        is_ipv6: matches!(packet, Ip::V6(_)),
    };
    permit.transmit_tso(egress.iface, head.bytes(), packet.bytes(), tso)
}

/// A buffer for the headers in front of a frame's body.
struct FrameHead<const MAX: usize> {
    bytes: [u8; MAX],
    len: usize,
}

impl<const MAX: usize> FrameHead<MAX> {
    const EMPTY: Self = Self {
        bytes: [0; MAX],
        len: 0,
    };

    /// Writes the Ethernet header and any outer header, for an inner packet of `inner_len` bytes.
    ///
    /// The outer header copies TOS and DF from the inner packet (RFC 2003 §3.1, RFC 2473 §6). DF is
    /// never set for an inner IPv6 packet, because that tunnel's MTU is static (RFC 4213 §3.2.1)
    /// and routers must be allowed to fragment.
    fn begin<B: Deref<Target = [u8]>>(
        &mut self,
        egress: &Egress,
        packet: &Ip<B>,
        inner_len: usize,
        dont_fragment: bool,
        identification: &mut u32,
    ) {
        let ethertype = match (egress.tunnel, packet) {
            (Some(Tunnel::V4 { .. }), _) | (None, Ip::V4(_)) => ethernet::IPV4,
            (Some(Tunnel::V6 { .. }), _) | (None, Ip::V6(_)) => ethernet::IPV6,
        };
        if let (Some(destination), Some(first)) = (
            egress.next_hop,
            self.bytes.first_chunk_mut::<{ ethernet::HEADER_LEN }>(),
        ) {
            let link = Ethernet {
                destination,
                source: egress.source,
                ethertype,
            };
            link.write(first);
            self.len = ethernet::HEADER_LEN;
        }
        // `plan` keeps the inner packet within an MTU that leaves room for the outer header.
        let len = |more: usize| u16::try_from(inner_len + more).unwrap_or(u16::MAX);
        match egress.tunnel {
            None => {}
            Some(Tunnel::V4 {
                source,
                destination,
            }) => {
                let outer = ipv4::Ipv4Header {
                    tos: packet.tos(),
                    total_len: len(ipv4::MIN_HEADER_LEN),
                    identification: ipv4::next_identification(identification),
                    dont_fragment: dont_fragment && matches!(packet, Ip::V4(_)),
                    ttl: TTL,
                    protocol: packet.as_payload(),
                    source,
                    destination,
                };
                self.push(&outer.bytes());
            }
            Some(Tunnel::V6 {
                source,
                destination,
            }) => {
                let outer = ipv6::Ipv6Header {
                    traffic_class: packet.tos(),
                    payload_len: len(0),
                    next_header: packet.as_payload(),
                    hop_limit: TTL,
                    source,
                    destination,
                };
                self.push(&outer.bytes());
            }
        }
    }

    /// Appends `bytes` and returns the appended slice. Bytes that do not fit are truncated, which
    /// would indicate a bug.
    fn push(&mut self, bytes: &[u8]) -> &mut [u8] {
        let end = (self.len + bytes.len()).min(MAX);
        let room = &mut self.bytes[self.len..end];
        room.copy_from_slice(&bytes[..room.len()]);
        self.len = end;
        room
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}
