//! Segments a GSO frame in software (VIRTIO 1.2 §5.1.6.2: `GSO_TCPV4`, `GSO_TCPV6`, `GSO_UDP_L4`).

use std::ops::Deref;

use dataplane_wire::ip::Ip;
use dataplane_wire::tcp::{self, Tcp};
use dataplane_wire::{ipv4, udp};

use super::{Egress, FrameHead, HEAD_MAX};
use crate::Sink;
use crate::gate::TxPermit;

/// Sends the payload in segments of `size` bytes. Each repeats the addresses and options, and gets
/// its own length, identification, sequence number and checksum.
pub(super) fn send<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    size: usize,
    egress: &Egress,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) {
    let transport = match packet.protocol() {
        ipv4::UDP => SegmentHeader::Udp,
        _ => match Tcp::parse(packet.payload()) {
            Ok(tcp) => SegmentHeader::Tcp(tcp),
            Err(_malformed) => return,
        },
    };
    let Some((header, payload)) = packet.payload().split_at_checked(transport.header_len()) else {
        return;
    };
    let last = payload.len().div_ceil(size.max(1)).saturating_sub(1);
    for (at, body) in payload.chunks(size.max(1)).enumerate() {
        let inner_len = packet.header().len() + header.len() + body.len();
        let dont_fragment = packet.dont_fragment();
        let mut head = FrameHead::<HEAD_MAX>::EMPTY;
        head.begin(egress, packet, inner_len, dont_fragment, identification);
        let ip = head.push(packet.header());
        set_length(packet, ip, inner_len, at);
        let segment = head.push(header);
        let checksum_at = match transport {
            SegmentHeader::Tcp(tcp) => {
                let before = length(at * size);
                change_tcp(segment, &tcp, u32::from(before), at == 0, at == last);
                tcp::CHECKSUM_AT
            }
            SegmentHeader::Udp => {
                let len = length(segment.len() + body.len());
                segment[udp::LENGTH_AT..udp::LENGTH_AT + 2].copy_from_slice(&len.to_be_bytes());
                udp::CHECKSUM_AT
            }
        };
        segment[checksum_at..checksum_at + 2].fill(0);
        let pseudo_header = packet.pseudo_header(length(segment.len() + body.len()));
        let checksum = match (transport, pseudo_header.bytes(segment).bytes(body).finish()) {
            // A UDP checksum of zero means "no checksum", so send all ones instead (RFC 768).
            (SegmentHeader::Udp, 0) => 0xffff,
            (_, checksum) => checksum,
        };
        segment[checksum_at..checksum_at + 2].copy_from_slice(&checksum.to_be_bytes());
        egress.emit(head.bytes(), body, identification, permit);
    }
}

#[derive(Clone, Copy)]
enum SegmentHeader {
    Tcp(Tcp),
    Udp,
}

impl SegmentHeader {
    fn header_len(self) -> usize {
        match self {
            Self::Tcp(tcp) => tcp.header_len,
            Self::Udp => udp::HEADER_LEN,
        }
    }
}

/// Sets a segment's IP length and, for IPv4, a consecutive identification, as Linux does.
fn set_length<B: Deref<Target = [u8]>>(packet: &Ip<B>, ip: &mut [u8], len: usize, at: usize) {
    match packet {
        Ip::V4(v4) => {
            let identification = v4.identification().wrapping_add(length(at));
            ip[2..4].copy_from_slice(&length(len).to_be_bytes());
            ip[4..6].copy_from_slice(&identification.to_be_bytes());
            ipv4::seal(ip);
        }
        Ip::V6(_) => {
            let payload_len = len - dataplane_wire::ipv6::HEADER_LEN;
            ip[4..6].copy_from_slice(&length(payload_len).to_be_bytes());
        }
    }
}

/// Sets a segment's sequence number and flags. Only the last keeps FIN and PSH, and only the first
/// keeps CWR (RFC 3168 §6.1.2).
fn change_tcp(header: &mut [u8], tcp: &Tcp, before: u32, first: bool, last: bool) {
    let sequence = tcp.sequence.wrapping_add(before);
    let mut flags = tcp.flags;
    if !last {
        flags &= !(tcp::FIN | tcp::PSH);
    }
    if !first {
        flags &= !tcp::CWR;
    }
    header[tcp::SEQUENCE_AT..tcp::SEQUENCE_AT + 4].copy_from_slice(&sequence.to_be_bytes());
    header[tcp::FLAGS_AT] = flags;
}

/// Converts a length within an IP packet to `u16`. Such a length always fits.
fn length(len: usize) -> u16 {
    u16::try_from(len).unwrap_or(u16::MAX)
}
