//! Builds the TCP resets (RFC 9293 §3.10.7.1) and challenges that are sent to clients from a VIP.
//!
//! The ATM does not track sequence numbers. The reset takes them from the segment that triggers it,
//! so they are exactly what the client expects (RFC 5961 §3.2).

use std::net::IpAddr;
use std::ops::Deref;

use dataplane_wire::ip::Ip;
use dataplane_wire::tcp::{self, Tcp};
use dataplane_wire::{ipv4, ipv6};

use crate::flow::Flow;
use crate::gate::TxPermit;
use crate::icmp::reply::{ReplyHead, ReplyHeader, TTL};
use crate::link::L2Hop;
use crate::{Malformed, Sink};

/// Replies to a TCP segment with a reset. The caller must not pass a segment that is itself a
/// reset.
pub(crate) fn reset<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    hop: L2Hop,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) -> Result<(), Malformed> {
    let segment = Tcp::parse(packet.payload())?;
    let counts = |flag: u8| u32::from(segment.flags & flag != 0);
    let data = u32::try_from(packet.payload().len() - segment.header_len).unwrap_or(0);
    let after = segment
        .sequence
        .wrapping_add(data)
        .wrapping_add(counts(tcp::SYN) + counts(tcp::FIN));
    let ports = (segment.destination_port, segment.source_port);
    let header = if segment.flags & tcp::ACK != 0 {
        reply_header(ports, segment.acknowledgement, 0, tcp::RST)
    } else {
        reply_header(ports, 0, after, tcp::RST | tcp::ACK)
    };
    send(packet, header, hop, identification, permit);
    Ok(())
}

/// Replies to a SYN with a bare ACK of `number`.
pub(crate) fn challenge<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    number: u32,
    hop: L2Hop,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) -> Result<(), Malformed> {
    let syn = Tcp::parse(packet.payload())?;
    let ports = (syn.destination_port, syn.source_port);
    ask(packet, ports, number, hop, identification, permit);
    Ok(())
}

/// Sends the sender of `packet` a bare ACK of `number`, with this source and destination port.
pub(crate) fn ask<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    ports: (u16, u16),
    number: u32,
    hop: L2Hop,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) {
    let header = reply_header(ports, 0, number, tcp::ACK);
    send(packet, header, hop, identification, permit);
}

/// The length of a segment without options and data, over IPv6.
pub(crate) const BARE_LEN_MAX: usize = ipv6::HEADER_LEN + tcp::MIN_HEADER_LEN;

/// Builds the RST that the client of `flow` would send. `ends` are the client and the VIP.
pub(crate) fn bare_reset(
    buffer: &mut [u8; BARE_LEN_MAX],
    ends: (IpAddr, IpAddr),
    flow: Flow,
    sequence: u32,
) -> Option<Ip<&mut [u8]>> {
    let len = u16::try_from(tcp::MIN_HEADER_LEN).ok()?;
    let header_len = match ends {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let header = ipv4::Ipv4Header {
                tos: 0,
                total_len: u16::try_from(ipv4::MIN_HEADER_LEN).ok()? + len,
                identification: 0,
                dont_fragment: true,
                ttl: TTL,
                protocol: ipv4::TCP,
                source,
                destination,
            };
            buffer[..ipv4::MIN_HEADER_LEN].copy_from_slice(&header.bytes());
            ipv4::MIN_HEADER_LEN
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let header = ipv6::Ipv6Header {
                traffic_class: 0,
                payload_len: len,
                next_header: ipv4::TCP,
                hop_limit: TTL,
                source,
                destination,
            };
            buffer[..ipv6::HEADER_LEN].copy_from_slice(&header.bytes());
            ipv6::HEADER_LEN
        }
        (IpAddr::V4(_) | IpAddr::V6(_), _) => return None,
    };
    let mut packet = Ip::parse_mut(&mut buffer[..header_len + tcp::MIN_HEADER_LEN]).ok()?;
    let header = reply_header((flow.port(), flow.vip_port()), sequence, 0, tcp::RST);
    let header = with_checksum(&packet, header);
    packet.payload_mut().copy_from_slice(&header);
    Some(packet)
}

/// Completes the header of a bare segment between the addresses of `packet`. The pseudo-header has
/// the same sum in both directions (RFC 9293 §3.1).
fn with_checksum<B: Deref<Target = [u8]>>(
    packet: &Ip<B>,
    mut header: [u8; tcp::MIN_HEADER_LEN],
) -> [u8; tcp::MIN_HEADER_LEN] {
    let len = u16::try_from(tcp::MIN_HEADER_LEN).unwrap_or(u16::MAX);
    let checksum = packet.pseudo_header(len).bytes(&header).finish();
    header[tcp::CHECKSUM_AT..tcp::CHECKSUM_AT + 2].copy_from_slice(&checksum.to_be_bytes());
    header
}

fn send<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    header: [u8; tcp::MIN_HEADER_LEN],
    hop: L2Hop,
    identification: &mut u32,
    permit: &mut TxPermit<'_, S>,
) {
    let fields = ReplyHeader {
        source: packet.destination(),
        protocol: ipv4::TCP,
        payload_len: tcp::MIN_HEADER_LEN,
        tos: 0,
        // Linux sets DF on its resets too.
        dont_fragment: true,
    };
    let mut head = ReplyHead::back(packet, fields, hop, identification);
    head.push(&with_checksum(packet, header));
    permit.transmit(hop.iface, head.bytes(), &[]);
}

/// Returns the TCP header of a reply, without its checksum.
fn reply_header(
    (source_port, destination_port): (u16, u16),
    sequence: u32,
    acknowledgement: u32,
    flags: u8,
) -> [u8; tcp::MIN_HEADER_LEN] {
    const ACKNOWLEDGEMENT_AT: usize = 8;
    let mut header = [0; tcp::MIN_HEADER_LEN];
    header[0..2].copy_from_slice(&source_port.to_be_bytes());
    header[2..4].copy_from_slice(&destination_port.to_be_bytes());
    header[tcp::SEQUENCE_AT..tcp::SEQUENCE_AT + 4].copy_from_slice(&sequence.to_be_bytes());
    header[ACKNOWLEDGEMENT_AT..ACKNOWLEDGEMENT_AT + 4]
        .copy_from_slice(&acknowledgement.to_be_bytes());
    // Set the data offset to five 32-bit words, because the header has no options.
    header[12] = 5 << 4;
    header[tcp::FLAGS_AT] = flags;
    header
}
