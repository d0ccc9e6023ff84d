//! IPv6 packets (RFC 8200).

use std::net::Ipv6Addr;
use std::ops::{Deref, DerefMut};

use crate::Malformed;
use crate::checksum::Sum;
use crate::word;

/// The fixed header (RFC 8200 §3).
pub const HEADER_LEN: usize = 40;
/// The longest chain of extension headers that is walked: eight of the usual 8 bytes, and as much again. A longer one serves
/// nobody but who wants to hide the ports (RFC 7045 §2.1 lets a middlebox set such a bound).
pub const EXTENSIONS_LEN_MAX: usize = 128;
/// Every link carries packets of this size (RFC 8200 §5).
pub const MTU_MIN: u16 = 1280;

/// Assigned numbers of next headers (IANA).
pub const HOP_BY_HOP: u8 = 0;
pub const ROUTING: u8 = 43;
pub const FRAGMENT: u8 = 44;
const DESTINATION: u8 = 60;
pub const ICMPV6: u8 = 58;
/// An IPv6 packet inside (RFC 2473 §3, RFC 4213 §3.5).
pub const IPV6: u8 = 41;

/// A fragment header (RFC 8200 §4.5).
pub const FRAGMENT_LEN: usize = 8;
/// More Fragments, in the word of offset and flags (RFC 8200 §4.5).
const MORE_FRAGMENTS: u16 = 1;
const OFFSET_MASK: u16 = 0xfff8;

/// A fragment header's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// In bytes.
    pub offset: u16,
    /// Where in the packet the data after the fragment header begins.
    pub data_at: usize,
    pub more: bool,
    pub identification: u32,
}

/// A packet whose lengths hold.
///
/// Invariant: `40 <= header_len <= bytes.len()`, and `bytes` ends where the payload length says: trailing padding of the
/// frame is cut off. `header_len` counts the extension headers up to the transport header (or, in a later fragment, to the data).
#[derive(Clone, Copy, Debug)]
pub struct Ipv6<B> {
    bytes: B,
    headers: Headers,
}

/// What the walk over the headers found.
#[derive(Clone, Copy, Debug)]
struct Headers {
    header_len: usize,
    protocol: u8,
    fragment: Option<Fragment>,
    source_routed: bool,
}

/// The destination of what may be an IPv6 packet, before anything else of it is believed; `None` when it is too short.
pub fn destination(packet: &[u8]) -> Option<Ipv6Addr> {
    address(packet, 24)
}

/// The source, likewise.
pub fn source(packet: &[u8]) -> Option<Ipv6Addr> {
    address(packet, 8)
}

/// The first next header, likewise.
pub fn next_header(packet: &[u8]) -> Option<u8> {
    packet.first_chunk::<HEADER_LEN>().map(|header| header[6])
}

fn address(packet: &[u8], at: usize) -> Option<Ipv6Addr> {
    let header = packet.first_chunk::<HEADER_LEN>()?;
    let octets: &[u8; 16] = header.get(at..)?.first_chunk()?;
    Some(Ipv6Addr::from(*octets))
}

impl<'a> Ipv6<&'a mut [u8]> {
    /// Proves the invariant.
    #[inline]
    pub fn parse_mut(bytes: &'a mut [u8]) -> Result<Self, Malformed> {
        let (headers, total_len) = headers(bytes)?;
        Ok(Self {
            bytes: &mut bytes[..total_len],
            headers,
        })
    }
}

impl<'a> Ipv6<&'a [u8]> {
    /// Proves the invariant.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let (headers, total_len) = headers(bytes)?;
        Ok(Self {
            bytes: &bytes[..total_len],
            headers,
        })
    }
}

/// The headers, and the length of the whole packet.
#[inline]
fn headers(bytes: &[u8]) -> Result<(Headers, usize), Malformed> {
    let fixed = bytes
        .first_chunk::<HEADER_LEN>()
        .ok_or(Malformed::Truncated)?;
    if fixed[0] >> 4 != 6 {
        return Err(Malformed::Version);
    }
    // A payload length of zero is a jumbogram (RFC 2675) or nothing at all: neither is for us.
    let total_len = HEADER_LEN + usize::from(word(fixed, 4));
    if total_len == HEADER_LEN || total_len > bytes.len() {
        return Err(Malformed::TotalLength);
    }
    Ok((walk(fixed, &bytes[..total_len])?, total_len))
}

/// A fragment header. `offset` is in bytes, and a multiple of eight.
pub fn fragment_header(
    next_header: u8,
    offset: u16,
    more: bool,
    identification: u32,
) -> [u8; FRAGMENT_LEN] {
    let mut bytes = [next_header, 0, 0, 0, 0, 0, 0, 0];
    let place = offset & OFFSET_MASK | u16::from(more);
    bytes[2..4].copy_from_slice(&place.to_be_bytes());
    bytes[4..].copy_from_slice(&identification.to_be_bytes());
    bytes
}

/// Follows the chain of headers of a packet that `fixed` begins, as far as `bytes` go.
fn walk(fixed: &[u8; HEADER_LEN], bytes: &[u8]) -> Result<Headers, Malformed> {
    let mut found = Headers {
        header_len: HEADER_LEN,
        protocol: fixed[6],
        fragment: None,
        source_routed: false,
    };
    loop {
        // What follows the header of a later fragment is the middle of something.
        if found.fragment.is_some_and(|fragment| fragment.offset != 0) {
            return Ok(found);
        }
        let kind = found.protocol;
        if !matches!(kind, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION) {
            return Ok(found);
        }
        let rest = &bytes[found.header_len..];
        let header = rest.first_chunk::<8>().ok_or(Malformed::Truncated)?;
        let len = if kind == FRAGMENT {
            8
        } else {
            8 + usize::from(header[1]) * 8
        };
        if len > rest.len() {
            return Err(Malformed::Truncated);
        }
        found.header_len += len;
        if found.header_len > HEADER_LEN + EXTENSIONS_LEN_MAX {
            return Err(Malformed::HeaderLength);
        }
        match kind {
            FRAGMENT if found.fragment.is_some() => return Err(Malformed::HeaderLength),
            FRAGMENT => {
                let offset = word(header, 2);
                found.fragment = Some(Fragment {
                    offset: offset & OFFSET_MASK,
                    data_at: found.header_len,
                    more: offset & MORE_FRAGMENTS != 0,
                    identification: u32::from_be_bytes([
                        header[4], header[5], header[6], header[7],
                    ]),
                });
            }
            ROUTING => found.source_routed |= header[3] != 0,
            _ => {}
        }
        found.protocol = header[0];
    }
}

/// Transport protocol of a packet of which only the beginning is there, as in the quote of an error, and where its header
/// begins; protocol 0 for a later fragment, which has none.
pub fn quoted_transport(quote: &[u8]) -> Result<(u8, usize), Malformed> {
    let fixed = quote
        .first_chunk::<HEADER_LEN>()
        .ok_or(Malformed::Truncated)?;
    if fixed[0] >> 4 != 6 {
        return Err(Malformed::Version);
    }
    let found = walk(fixed, quote)?;
    let later = found.fragment.is_some_and(|fragment| fragment.offset != 0);
    Ok((if later { 0 } else { found.protocol }, found.header_len))
}

impl<B: Deref<Target = [u8]>> Ipv6<B> {
    fn fixed(&self) -> &[u8; HEADER_LEN] {
        self.bytes
            .first_chunk()
            .expect("the constructor proved 40 bytes")
    }

    /// The whole packet.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The headers before the transport's.
    pub fn header(&self) -> &[u8] {
        &self.bytes[..self.headers.header_len]
    }

    /// What follows them.
    pub fn payload(&self) -> &[u8] {
        &self.bytes[self.headers.header_len..]
    }

    /// The traffic class (RFC 8200 §7).
    pub fn traffic_class(&self) -> u8 {
        let fixed = self.fixed();
        fixed[0] << 4 | fixed[1] >> 4
    }

    /// The transport protocol; in a later fragment that of the whole datagram's first header behind the fragment header.
    pub const fn protocol(&self) -> u8 {
        self.headers.protocol
    }

    /// Its fragment header, if it is part of something larger; an atomic fragment (RFC 6946) is none.
    pub fn fragment(&self) -> Option<Fragment> {
        self.headers
            .fragment
            .filter(|fragment| fragment.offset != 0 || fragment.more)
    }

    /// It is to be sent on by the host that it is addressed to (RFC 5095 says why nobody does).
    pub const fn is_source_routed(&self) -> bool {
        self.headers.source_routed
    }

    pub fn hop_limit(&self) -> u8 {
        self.fixed()[7]
    }

    pub fn source(&self) -> Ipv6Addr {
        source(&self.bytes).expect("the constructor proved 40 bytes")
    }

    pub fn destination(&self) -> Ipv6Addr {
        destination(&self.bytes).expect("the constructor proved 40 bytes")
    }

    /// The pseudo-header under a transport checksum (RFC 8200 §8.1), for `len` bytes of transport header and payload.
    pub fn pseudo_header(&self, len: u16) -> Sum {
        Sum::default()
            .bytes(&self.fixed()[8..40])
            .word(len)
            .word(u16::from(self.headers.protocol))
    }
}

impl<B: DerefMut<Target = [u8]>> Ipv6<B> {
    /// What follows the headers, to be changed. The headers stay as they were proved.
    pub fn payload_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.headers.header_len..]
    }

    /// The whole packet, to be changed by who keeps every length as it is.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

/// The fields of a header that we write ourselves.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    pub traffic_class: u8,
    pub payload_len: u16,
    pub next_header: u8,
    pub hop_limit: u8,
    pub source: Ipv6Addr,
    pub destination: Ipv6Addr,
}

impl Header {
    /// The header's bytes. The flow label is zero: we mark no flows (RFC 6437 §2).
    pub fn bytes(self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[0] = 0x60 | self.traffic_class >> 4;
        bytes[1] = self.traffic_class << 4;
        bytes[4..6].copy_from_slice(&self.payload_len.to_be_bytes());
        bytes[6] = self.next_header;
        bytes[7] = self.hop_limit;
        bytes[8..24].copy_from_slice(&self.source.octets());
        bytes[24..40].copy_from_slice(&self.destination.octets());
        bytes
    }

    /// The pseudo-header of a packet with this header and nothing between it and the transport's (RFC 8200 §8.1).
    pub fn pseudo_header(self) -> Sum {
        Sum::default()
            .bytes(&self.source.octets())
            .bytes(&self.destination.octets())
            .word(self.payload_len)
            .word(u16::from(self.next_header))
    }
}
