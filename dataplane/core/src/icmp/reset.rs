//! Builds the TCP resets (RFC 9293 §3.10.7.1) and challenges that are sent to clients from a VIP.
//!
//! The ATM does not track sequence numbers. The reset takes them from the segment that triggers it,
//! so they are exactly what the client expects (RFC 5961 §3.2).

use std::ops::Deref;

use dataplane_wire::ip::Ip;
use dataplane_wire::ipv4;
use dataplane_wire::tcp::{self, Tcp};

use crate::gate::TxPermit;
use crate::icmp::reply::{ReplyHead, ReplyHeader};
use crate::neighbour::ifaces::L2Hop;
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

fn send<B: Deref<Target = [u8]>, S: Sink>(
    packet: &Ip<B>,
    mut header: [u8; tcp::MIN_HEADER_LEN],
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
    // The pseudo-header has the same sum in both directions (RFC 9293 §3.1).
    let len = u16::try_from(tcp::MIN_HEADER_LEN).unwrap_or(u16::MAX);
    let checksum = packet.pseudo_header(len).bytes(&header).finish();
    header[tcp::CHECKSUM_AT..tcp::CHECKSUM_AT + 2].copy_from_slice(&checksum.to_be_bytes());
    head.push(&header);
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
