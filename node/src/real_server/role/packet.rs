//! Validates tunnel packets before they reach the server's network stack.
//!
//! Invariant: an accepted inner packet has the IP version that the outer protocol number indicates,
//! is addressed to a VIP, and fits within the datagram. This module uses no sockets or clocks.

use std::net::{IpAddr, Ipv6Addr};

use dataplane_wire::peek::Peek;
use dataplane_wire::{checksum, ipv4, tcp, udp, word};

/// The ECN field of IPv4's type of service and of IPv6's traffic class (RFC 3168 §5).
const ECN_MASK: u8 = 0b11;

/// The inner IP version, as indicated by the outer protocol number: 4 for IPv4 (RFC 2003) or 41 for
/// IPv6 (RFC 4213).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Version {
    V4,
    V6,
}

/// The accepted inner destinations (VIPs) and outer sources (ATMs), each sorted.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Filter {
    vips: Vec<IpAddr>,
    atms: Vec<IpAddr>,
}

/// The outer header of a received datagram.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Outer {
    /// The IPv4 header precedes the inner packet in the buffer.
    V4,
    /// The kernel has stripped the IPv6 headers, and the socket reported these fields.
    V6 { source: Ipv6Addr, traffic_class: u8 },
}

/// The offset and length of the inner packet in the receive buffer, and the fixups that it needs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Inner {
    pub(super) start: usize,
    pub(super) len: usize,
    /// Set if the transport checksum covers only the pseudo-header.
    pub(super) partial: Option<PartialChecksum>,
    /// The inner packet's new ECN codepoint, if decapsulation changes it.
    ecn: Option<u8>,
}

/// A checksum that the sender left for its network card to finish. As in the virtio network header,
/// the checksum covers the bytes from `start` to the end of the packet and is stored at
/// `start + offset`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct PartialChecksum {
    pub(super) start: u16,
    pub(super) offset: u16,
}

/// The reason for dropping a tunnel packet. Each reason has its own counter.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Discard {
    /// The outer IP header is malformed. The kernel should never deliver such a packet.
    OuterMalformed,
    /// The outer source address is not an ATM.
    OuterSource,
    /// The outer header signals congestion, but the inner packet is not ECN-capable (RFC 6040
    /// §4.2).
    OuterCongestion,
    /// The inner packet is shorter than an IP header.
    InnerTruncated,
    /// The inner IP version does not match the outer protocol number.
    InnerVersion,
    /// The inner IPv4 header length is below 20 bytes or exceeds the packet.
    InnerHeaderLength,
    /// The inner length field is smaller than the header or exceeds the packet.
    InnerTotalLength,
    /// The inner destination is not a VIP.
    InnerDestination,
}

impl Filter {
    /// Accepts packets to `vips` from `atms`; an empty `atms` accepts every sender.
    pub(super) fn new(vips: &[IpAddr], atms: &[IpAddr]) -> Self {
        let sorted = |addresses: &[IpAddr]| {
            let mut addresses = addresses.to_vec();
            addresses.sort_unstable();
            addresses.dedup();
            addresses
        };
        Self {
            vips: sorted(vips),
            atms: sorted(atms),
        }
    }

    /// Validates a datagram that carries a packet of `version` (RFC 2003, RFC 4213 §3, RFC 2473).
    /// `bytes` comes from a raw socket, so it includes an outer IPv4 header but not an outer IPv6
    /// header.
    pub(super) fn check(
        &self,
        outer: Outer,
        version: Version,
        bytes: &[u8],
    ) -> Result<Inner, Discard> {
        let (start, end, source, outer_ecn) = match outer {
            Outer::V4 => {
                let outer = parse(Version::V4, bytes).map_err(|_| Discard::OuterMalformed)?;
                (
                    outer.header_len,
                    outer.total_len,
                    outer.source,
                    outer.tos & ECN_MASK,
                )
            }
            Outer::V6 {
                source,
                traffic_class,
            } => (0, bytes.len(), source.into(), traffic_class & ECN_MASK),
        };
        if !self.atms.is_empty() && self.atms.binary_search(&source).is_err() {
            return Err(Discard::OuterSource);
        }
        let packet = &bytes[start..end];
        let inner = parse(version, packet)?;
        if self.vips.binary_search(&inner.destination).is_err() {
            return Err(Discard::InnerDestination);
        }
        let ecn = decapsulated_ecn(inner.tos & ECN_MASK, outer_ecn)?;
        Ok(Inner {
            start,
            len: inner.total_len,
            partial: partial_checksum(&inner, packet),
            ecn: (ecn != inner.tos & ECN_MASK).then_some(ecn),
        })
    }
}

/// Checks the version and the lengths of a packet. The server's kernel checks everything else.
fn parse(version: Version, bytes: &[u8]) -> Result<Peek, Discard> {
    let (header, number) = match version {
        Version::V4 => (Peek::v4(bytes), 4),
        Version::V6 => (Peek::v6(bytes), 6),
    };
    let header = header.ok_or(Discard::InnerTruncated)?;
    if header.version != number {
        Err(Discard::InnerVersion)
    } else if !(ipv4::MIN_HEADER_LEN..=bytes.len()).contains(&header.header_len) {
        Err(Discard::InnerHeaderLength)
    } else if !(header.header_len..=bytes.len()).contains(&header.total_len) {
        Err(Discard::InnerTotalLength)
    } else {
        Ok(header)
    }
}

/// Detects an unfinished checksum, which holds only the sum of the pseudo-header.
///
/// Such checksums occur in packets from the same machine and in packets merged by receive offload,
/// and a raw socket does not flag them. Offloads do not apply to fragments or to packets with IPv6
/// extension headers.
fn partial_checksum(header: &Peek, packet: &[u8]) -> Option<PartialChecksum> {
    let offset = match header.protocol {
        _ if header.is_fragment() => return None,
        ipv4::TCP => tcp::CHECKSUM_AT,
        ipv4::UDP => udp::CHECKSUM_AT,
        _ => return None,
    };
    let segment = header.payload(packet);
    let field = u16::from_be_bytes(*segment.get(offset..)?.first_chunk()?);
    let pseudo = header.pseudo_header(u16::try_from(segment.len()).ok()?);
    let partial = PartialChecksum {
        start: u16::try_from(header.header_len).ok()?,
        offset: u16::try_from(offset).ok()?,
    };
    (field == pseudo.folded() && pseudo.bytes(segment).finish() != 0).then_some(partial)
}

/// Sets the ECN codepoint. The IPv4 header checksum is updated incrementally, so an invalid
/// checksum stays invalid.
fn set_ecn(packet: &mut [u8], ecn: u8) {
    let Some(header) = packet.first_chunk_mut::<{ ipv4::MIN_HEADER_LEN }>() else {
        return;
    };
    if header[0] >> 4 == 6 {
        header[1] = header[1] & !(ECN_MASK << 4) | ecn << 4;
        return;
    }
    let before = word(header, 0);
    header[1] = header[1] & !ECN_MASK | ecn;
    let checksum = checksum::update(word(header, 10), before, word(header, 0));
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
}

impl Inner {
    /// Writes the new ECN codepoint, if any, into the inner packet.
    pub(super) fn finish(&self, packet: &mut [u8]) {
        if let Some(ecn) = self.ecn {
            set_ecn(packet, ecn);
        }
    }
}

/// Returns the inner ECN codepoint after decapsulation (RFC 6040 §4.2, figure 4). A congestion mark
/// is copied to the inner packet, or causes a drop if that packet is not ECN-capable.
fn decapsulated_ecn(inner: u8, outer: u8) -> Result<u8, Discard> {
    const NOT_ECT: u8 = 0b00;
    const ECT1: u8 = 0b01;
    const ECT0: u8 = 0b10;
    const CE: u8 = 0b11;
    match (inner, outer) {
        (NOT_ECT, CE) => Err(Discard::OuterCongestion),
        (NOT_ECT, _) => Ok(NOT_ECT),
        (_, CE) => Ok(CE),
        (ECT0, ECT1) => Ok(ECT1),
        (inner, _) => Ok(inner),
    }
}

#[cfg(test)]
mod tests;
