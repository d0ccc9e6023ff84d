//! Builds ICMP echo replies and errors, and the Ethernet and IP headers of any reply.

use std::net::IpAddr;
use std::ops::{Deref, DerefMut, Range};

use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::ip::Ip;
use dataplane_wire::{checksum, icmp, ipv4, ipv6, tcp};

use crate::Sink;
use crate::fragments::DatagramKey;
use crate::fragments::part::FragmentInfo;
use crate::gate::TxPermit;
use crate::link::L2Hop;

/// The TTL of packets that the ATM originates (RFC 1700; RFC 8200 sets no default).
pub(super) const TTL: u8 = 64;
/// The maximum size of an ICMP error, which every IPv4 host accepts (RFC 1812 §4.3.2.3).
const ERROR_LEN_MAX: usize = 576;
/// The precedence "internetwork control" (RFC 1812 §4.3.2.5), or CS6 (RFC 2474 §4.2.2.2).
const ERROR_TOS: u8 = 0xc0;
/// The longest headers of a reply, which are those of a TCP reset over IPv6.
const HEAD_LEN_MAX: usize = ethernet::HEADER_LEN + ipv6::HEADER_LEN + tcp::MIN_HEADER_LEN;

/// Replies to an echo request (RFC 792, RFC 4443 §4.2).
pub(crate) fn echo<B: DerefMut<Target = [u8]>, S: Sink>(
    packet: &mut Ip<B>,
    hop: L2Hop,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) {
    set_echo_reply(packet);
    let head = ReplyHead::back(packet, echo_header(packet), hop, identification);
    permit.transmit(hop.iface, head.bytes(), packet.payload());
}

/// Replies to one fragment of an echo request. The reply keeps the request's identification.
pub(crate) fn echo_fragment<B: DerefMut<Target = [u8]>, S: Sink>(
    packet: &mut Ip<B>,
    (key, part): (DatagramKey, FragmentInfo),
    hop: L2Hop,
    permit: &mut TxPermit<'_, S>,
) {
    /// The identification, the flags and the fragment offset in an IPv4 header (RFC 791 §3.1).
    const FRAGMENT_FIELDS: Range<usize> = 4..8;
    if part.offset == 0 {
        set_echo_reply(packet);
    }
    let mut fields = echo_header(packet);
    if key.source.is_ipv6() {
        fields.protocol = ipv6::FRAGMENT;
        fields.payload_len += ipv6::FRAGMENT_LEN;
    }
    let mut head = ReplyHead::back(packet, fields, hop, &mut 0);
    if key.source.is_ipv6() {
        let (offset, id) = (part.offset * 8, key.identification);
        head.push(&ipv6::fragment_header(ipv6::ICMPV6, offset, part.more, id));
    } else {
        let header = &mut head.bytes[ethernet::HEADER_LEN..head.len];
        header[FRAGMENT_FIELDS].copy_from_slice(&packet.header()[FRAGMENT_FIELDS]);
        ipv4::seal(header);
    }
    permit.transmit(hop.iface, head.bytes(), packet.payload());
}

/// Turns the ICMP header of an echo request into that of its reply.
///
/// The checksum is updated incrementally, so a corrupted request yields a corrupted reply. Swapping
/// the addresses does not affect it.
fn set_echo_reply<B: DerefMut<Target = [u8]>>(packet: &mut Ip<B>) {
    let reply = icmp::echo_reply(packet);
    if let Some(header) = packet
        .payload_mut()
        .first_chunk_mut::<{ icmp::HEADER_LEN }>()
    {
        let [kind, code, c0, c1, ..] = *header;
        let old = u16::from_be_bytes([kind, code]);
        let new = u16::from_be_bytes([reply, code]);
        let sum = checksum::update(u16::from_be_bytes([c0, c1]), old, new);
        header[0] = reply;
        header[2..4].copy_from_slice(&sum.to_be_bytes());
    }
}

fn echo_header<B: Deref<Target = [u8]>>(packet: &Ip<B>) -> ReplyHeader {
    ReplyHeader {
        source: packet.destination(),
        protocol: icmp::protocol(packet),
        payload_len: packet.payload().len(),
        tos: packet.tos(),
        dont_fragment: false,
    }
}

/// The ICMP errors that the ATM originates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IcmpError {
    /// The packet exceeds `mtu` and must not be fragmented (RFC 1191 §4, RFC 4443 §3.2).
    TooBig { mtu: u16 },
    /// The TTL or hop limit ran out (RFC 792, RFC 4443 §3.3).
    TimeExceeded,
    /// No service listens on the port (RFC 792, RFC 4443 §3.1).
    PortUnreachable,
}

/// Sends an ICMP error about `packet` to its sender. `source` must be a VIP or a gateway.
pub(crate) fn error<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    problem: IcmpError,
    source: IpAddr,
    hop: L2Hop,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) {
    let (len_max, ip_len) = match packet {
        Ip::V4(_) => (ERROR_LEN_MAX, ipv4::MIN_HEADER_LEN),
        Ip::V6(_) => (usize::from(ipv6::MTU_MIN), ipv6::HEADER_LEN),
    };
    let room = len_max - ip_len - icmp::HEADER_LEN;
    let quote = packet.bytes().get(..room).unwrap_or(packet.bytes());
    let len = icmp::HEADER_LEN + quote.len();
    let fields = ReplyHeader {
        source,
        protocol: icmp::protocol(packet),
        payload_len: len,
        tos: ERROR_TOS,
        dont_fragment: false,
    };
    let mut head = ReplyHead::back(packet, fields, hop, identification);
    let message = match (packet, problem) {
        (Ip::V4(_), IcmpError::TooBig { mtu }) => icmp::fragmentation_needed(mtu, quote),
        (Ip::V4(_), IcmpError::TimeExceeded) => icmp::time_exceeded(quote),
        (Ip::V4(_), IcmpError::PortUnreachable) => icmp::port_unreachable(quote),
        (Ip::V6(v6), problem) => {
            let pseudo_header = header6(v6, fields).pseudo_header();
            match problem {
                IcmpError::TooBig { mtu } => icmp::packet_too_big(mtu, quote, pseudo_header),
                IcmpError::TimeExceeded => icmp::hop_limit_exceeded(quote, pseudo_header),
                IcmpError::PortUnreachable => icmp::port_unreachable6(quote, pseudo_header),
            }
        }
    };
    head.push(&message);
    permit.transmit(hop.iface, head.bytes(), quote);
}

/// The fields of a reply's IP header. Its destination is the sender of the original packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyHeader {
    /// The reply's source address. If it differs in address family from the original packet, that
    /// packet's destination is used instead.
    pub(crate) source: IpAddr,
    pub(crate) protocol: u8,
    pub(crate) payload_len: usize,
    pub(crate) tos: u8,
    /// The IPv4 Don't Fragment flag. Ignored for IPv6.
    pub(crate) dont_fragment: bool,
}

/// A buffer for the Ethernet, IP and transport headers of a reply.
pub(crate) struct ReplyHead {
    bytes: [u8; HEAD_LEN_MAX],
    len: usize,
}

impl ReplyHead {
    /// Builds the Ethernet and IP headers of a reply to `packet`.
    pub(crate) fn back<B: Deref<Target = [u8]>>(
        packet: &Ip<B>,
        fields: ReplyHeader,
        hop: L2Hop,
        identification: &mut u32,
    ) -> Self {
        let mut head = Self {
            bytes: [0; HEAD_LEN_MAX],
            len: 0,
        };
        let link = |ethertype| {
            Ethernet {
                destination: hop.to,
                source: hop.ours,
                ethertype,
            }
            .bytes()
        };
        match packet {
            Ip::V4(packet) => {
                let total_len = ipv4::MIN_HEADER_LEN + fields.payload_len;
                let ip = ipv4::Ipv4Header {
                    tos: fields.tos,
                    total_len: u16::try_from(total_len).unwrap_or(u16::MAX),
                    identification: ipv4::next_identification(identification),
                    dont_fragment: fields.dont_fragment,
                    ttl: TTL,
                    protocol: fields.protocol,
                    source: match fields.source {
                        IpAddr::V4(v4) => v4,
                        IpAddr::V6(_) => packet.destination(),
                    },
                    destination: packet.source(),
                };
                head.push(&link(ethernet::IPV4));
                head.push(&ip.bytes());
            }
            Ip::V6(packet) => {
                head.push(&link(ethernet::IPV6));
                head.push(&header6(packet, fields).bytes());
            }
        }
        head
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

fn header6<B: Deref<Target = [u8]>>(
    packet: &ipv6::Ipv6<B>,
    fields: ReplyHeader,
) -> ipv6::Ipv6Header {
    ipv6::Ipv6Header {
        traffic_class: fields.tos,
        payload_len: u16::try_from(fields.payload_len).unwrap_or(u16::MAX),
        next_header: fields.protocol,
        hop_limit: TTL,
        source: match fields.source {
            IpAddr::V6(v6) => v6,
            IpAddr::V4(_) => packet.destination(),
        },
        destination: packet.source(),
    }
}
