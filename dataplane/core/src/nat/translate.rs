//! Rewrites addresses and ports (RFC 3022), and updates the checksums incrementally.
//!
//! Translation never changes the length of a packet.

use std::net::IpAddr;

use dataplane_wire::checksum::Sum;
use dataplane_wire::icmp::Quote;
use dataplane_wire::ip::Ip;
use dataplane_wire::{icmp, ipv4, tcp, udp};

use crate::frame::Checksum;

/// The new source and destination of a packet. `None` leaves that side unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Translation {
    pub(crate) source: Option<(IpAddr, u16)>,
    pub(crate) destination: Option<(IpAddr, u16)>,
}

impl Translation {
    /// Swaps source and destination. This is needed for the packet quoted in an ICMP error, which
    /// travelled in the opposite direction.
    pub(crate) const fn reversed(self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
        }
    }

    /// Keeps only the rewrite of the destination.
    pub(crate) const fn without_source(self) -> Self {
        Self {
            source: None,
            destination: self.destination,
        }
    }
}

/// Translates a packet. `ports` is `false` for a later fragment, which has no transport header.
/// `checksum` indicates whether the transport checksum is complete or partial.
pub(crate) fn translate(
    packet: &mut Ip<&mut [u8]>,
    to: Translation,
    ports: bool,
    checksum: Checksum,
) {
    let change = set_addresses(packet, to);
    if ports {
        let protocol = packet.protocol();
        set_ports(packet.payload_mut(), protocol, to, change, checksum);
    }
}

/// Translates an ICMP error: its own addresses by `outer`, and the quoted packet by `inner`. The
/// checksums are updated incrementally.
pub(crate) fn translate_error(
    packet: &mut Ip<&mut [u8]>,
    quote: &Quote,
    outer: Translation,
    inner: Translation,
) {
    let pseudo = set_addresses(packet, outer);
    let is_v6 = matches!(packet, Ip::V6(_));
    let message = packet.payload_mut();
    let Some(quoted) = message.get_mut(icmp::HEADER_LEN..) else {
        return;
    };
    let transport_at = quote.transport_at - icmp::HEADER_LEN;
    let before = Sum::default().bytes(even(quoted));
    let Some((header, transport)) = quoted.split_at_mut_checked(transport_at) else {
        return;
    };
    let change = if is_v6 {
        addresses(header, 8, 16, inner)
    } else {
        let change = addresses(header, 12, 4, inner);
        adjust(header, 10, change, false, false);
        change
    };
    set_ports(transport, quote.protocol, inner, change, Checksum::Complete);
    let after = Sum::default().bytes(even(quoted));
    let mut delta = Sum::default().word(!before.folded()).word(after.folded());
    if is_v6 {
        // The ICMPv6 checksum covers the pseudo-header (RFC 4443 §2.3); the ICMPv4 checksum does
        // not.
        delta = delta.word(pseudo.folded());
    }
    adjust(message, 2, delta, false, false);
}

/// Decrements the TTL or hop limit (RFC 1812 §5.3.1, RFC 8200 §3). Returns `false`, and changes
/// nothing, if it would reach zero.
pub(crate) fn decrement_ttl(packet: &mut Ip<&mut [u8]>) -> bool {
    if packet.ttl() <= 1 {
        return false;
    }
    match packet {
        Ip::V4(v4) => {
            let bytes = v4.bytes_mut();
            let old = u16::from_be_bytes([bytes[8], bytes[9]]);
            bytes[8] -= 1;
            let new = u16::from_be_bytes([bytes[8], bytes[9]]);
            adjust(bytes, 10, Sum::default().word(!old).word(new), false, false);
        }
        Ip::V6(v6) => v6.bytes_mut()[7] -= 1,
    }
    true
}

/// Lowers the MSS option of a SYN to `max` (RFC 9293 §3.7.1). With NAT, both directions pass
/// through the ATM, so both endpoints learn the limit. A missing or smaller MSS is left unchanged.
pub(crate) fn clamp_mss(packet: &mut Ip<&mut [u8]>, max: u16, checksum: Checksum) {
    const KIND: u8 = 2;
    const LEN: usize = 4;
    const END: u8 = 0;
    const NO_OPERATION: u8 = 1;
    let flags = packet.payload().get(tcp::FLAGS_AT);
    if packet.protocol() != ipv4::TCP || flags.is_none_or(|flags| flags & tcp::SYN == 0) {
        return;
    }
    let segment = packet.payload_mut();
    let Ok(parsed) = tcp::Tcp::parse(segment) else {
        return;
    };
    let mut at = tcp::MIN_HEADER_LEN;
    while at < parsed.header_len {
        let len = match segment[at] {
            END => return,
            NO_OPERATION => 1,
            _ => match segment.get(at + 1) {
                Some(&len) if len >= 2 => usize::from(len),
                _ => return,
            },
        };
        if at + len > parsed.header_len {
            return;
        }
        if segment[at] == KIND && len == LEN {
            let value = u16::from_be_bytes([segment[at + 2], segment[at + 3]]);
            if value > max {
                let words = at & !1..(at + LEN).next_multiple_of(2);
                let before = Sum::default().bytes(&segment[words.clone()]);
                segment[at + 2..at + LEN].copy_from_slice(&max.to_be_bytes());
                let after = Sum::default().bytes(&segment[words]);
                if checksum == Checksum::Complete {
                    let delta = Sum::default().word(!before.folded()).word(after.folded());
                    adjust(segment, tcp::CHECKSUM_AT, delta, false, false);
                }
            }
            return;
        }
        at += len;
    }
}

/// Rewrites the IP addresses, and returns the delta to apply to any checksum that covers them.
fn set_addresses(packet: &mut Ip<&mut [u8]>, to: Translation) -> Sum {
    match packet {
        Ip::V4(v4) => {
            let bytes = v4.bytes_mut();
            let change = addresses(bytes, 12, 4, to);
            adjust(bytes, 10, change, false, false);
            change
        }
        Ip::V6(v6) => addresses(v6.bytes_mut(), 8, 16, to),
    }
}

/// Rewrites the source address at offset `at` and the destination after it, each `len` bytes long.
/// Addresses of the wrong family are ignored, but cannot occur in a valid configuration.
fn addresses(bytes: &mut [u8], at: usize, len: usize, to: Translation) -> Sum {
    let mut change = Sum::default();
    for (at, end) in [(at, to.source), (at + len, to.destination)] {
        match end.map(|(address, _)| address) {
            Some(IpAddr::V4(v4)) if len == 4 => change = write(bytes, at, v4.octets(), change),
            Some(IpAddr::V6(v6)) if len == 16 => change = write(bytes, at, v6.octets(), change),
            Some(_) | None => {}
        }
    }
    change
}

/// Rewrites the ports and updates the transport checksum. `addresses` is the checksum delta from
/// rewriting the IP addresses. `transport` must hold at least the first 8 bytes of the header.
fn set_ports(
    transport: &mut [u8],
    protocol: u8,
    to: Translation,
    addresses: Sum,
    checksum: Checksum,
) {
    let at = match protocol {
        ipv4::TCP => tcp::CHECKSUM_AT,
        ipv4::UDP => udp::CHECKSUM_AT,
        _ => return,
    };
    let mut change = addresses;
    for (at, end) in [(0, to.source), (2, to.destination)] {
        if let Some((_, port)) = end {
            change = write(transport, at, port.to_be_bytes(), change);
        }
    }
    let is_udp = protocol == ipv4::UDP;
    match checksum {
        // A zero UDP checksum means "no checksum", and stays zero (RFC 768).
        Checksum::Complete if is_udp && transport.get(at..at + 2) == Some(&[0, 0]) => {}
        Checksum::Complete => adjust(transport, at, change, false, is_udp),
        // A partial checksum covers only the pseudo-header.
        Checksum::Partial { .. } => adjust(transport, at, addresses, true, false),
    }
}

/// Writes `new` at the even offset `at`, and adds `~m + m'` to `change` (RFC 1624 §3).
fn write<const LEN: usize>(bytes: &mut [u8], at: usize, new: [u8; LEN], change: Sum) -> Sum {
    let place = bytes.get_mut(at..).and_then(<[u8]>::first_chunk_mut);
    let Some(place) = place else {
        return change;
    };
    let old = std::mem::replace(place, new);
    change.without(&old).bytes(&new)
}

/// Applies `change` to the checksum at offset `at`, unless the packet ends before that field: `HC'
/// = ~(~HC + change)` (RFC 1624 §3, eqn. 3). Set `sum` if the field holds an uncomplemented sum.
fn adjust(bytes: &mut [u8], at: usize, change: Sum, sum: bool, is_udp: bool) {
    let Some(field) = bytes.get_mut(at..at + 2) else {
        return;
    };
    let old = u16::from_be_bytes([field[0], field[1]]);
    let new = if sum {
        change.word(old).folded()
    } else {
        match change.word(!old).finish() {
            0 if is_udp => 0xffff,
            checksum => checksum,
        }
    };
    field.copy_from_slice(&new.to_be_bytes());
}

/// Truncates `bytes` to an even length. Translation never changes a trailing odd byte.
fn even(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len() & !1]
}
