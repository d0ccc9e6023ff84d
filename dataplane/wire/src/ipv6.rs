//! IPv6 packets (RFC 8200).

use std::net::Ipv6Addr;
use std::ops::{Deref, DerefMut};

use crate::Malformed;
use crate::checksum::Sum;
use crate::word;

/// The size of the fixed header (RFC 8200 §3).
pub const HEADER_LEN: usize = 40;
/// The limit on the total size of extension headers, enough for sixteen of the usual 8 bytes.
/// Longer chains only serve to hide the ports, and a middlebox may reject them (RFC 7045 §2.1).
pub const EXTENSIONS_LEN_MAX: usize = 128;
/// The minimum MTU of any IPv6 link (RFC 8200 §5).
pub const MTU_MIN: u16 = 1280;

/// Next Header values, as assigned by IANA.
pub const HOP_BY_HOP: u8 = 0;
pub const ROUTING: u8 = 43;
pub const FRAGMENT: u8 = 44;
const DESTINATION: u8 = 60;
pub const ICMPV6: u8 = 58;
/// The Next Header value of an encapsulated IPv6 packet (RFC 2473 §3, RFC 4213 §3.5).
pub const IPV6: u8 = 41;

/// The size of a fragment header (RFC 8200 §4.5).
pub const FRAGMENT_LEN: usize = 8;
/// The More Fragments bit in the fragment header's offset and flags field (RFC 8200 §4.5).
const MORE_FRAGMENTS: u16 = 1;
const OFFSET_MASK: u16 = 0xfff8;

/// A parsed fragment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// The offset of the data in its datagram, in bytes.
    pub offset: u16,
    /// The offset in this packet of the first byte after the fragment header.
    pub data_at: usize,
    pub more: bool,
    pub identification: u32,
}

/// A packet with valid lengths.
///
/// Invariant: `40 <= header_len <= bytes.len()`, and `bytes` ends at the payload length, without
/// the frame's padding. `header_len` includes the extension headers up to the transport header or,
/// in a later fragment, up to the data.
#[derive(Clone, Copy, Debug)]
pub struct Ipv6<B> {
    bytes: B,
    headers: Headers,
}

/// The result of walking the extension headers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Headers {
    pub(crate) header_len: usize,
    pub(crate) protocol: u8,
    pub(crate) fragment: Option<Fragment>,
    source_routed: bool,
}

/// Returns the destination of an unvalidated packet, or `None` if it is shorter than a header.
pub fn destination(packet: &[u8]) -> Option<Ipv6Addr> {
    address(packet, 24)
}

/// Returns the source of an unvalidated packet, or `None` if it is shorter than a header.
pub fn source(packet: &[u8]) -> Option<Ipv6Addr> {
    address(packet, 8)
}

/// Returns the Next Header field of an unvalidated packet's fixed header.
pub fn next_header(packet: &[u8]) -> Option<u8> {
    packet.first_chunk::<HEADER_LEN>().map(|header| header[6])
}

fn address(packet: &[u8], at: usize) -> Option<Ipv6Addr> {
    let header = packet.first_chunk::<HEADER_LEN>()?;
    let octets: &[u8; 16] = header.get(at..)?.first_chunk()?;
    Some(Ipv6Addr::from(*octets))
}

impl<'a> Ipv6<&'a mut [u8]> {
    /// Like [`Ipv6::parse`], for a packet that will be modified.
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
    /// Validates the version, the payload length and the chain of extension headers.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let (headers, total_len) = headers(bytes)?;
        Ok(Self {
            bytes: &bytes[..total_len],
            headers,
        })
    }
}

/// Returns the parsed headers and the length of the whole packet.
#[inline]
fn headers(bytes: &[u8]) -> Result<(Headers, usize), Malformed> {
    let fixed = bytes
        .first_chunk::<HEADER_LEN>()
        .ok_or(Malformed::Truncated)?;
    if fixed[0] >> 4 != 6 {
        return Err(Malformed::Version);
    }
    // A payload length of zero means a jumbogram (RFC 2675) or an empty packet. Neither is
    // supported.
    let total_len = HEADER_LEN + usize::from(word(fixed, 4));
    if total_len == HEADER_LEN || total_len > bytes.len() {
        return Err(Malformed::TotalLength);
    }
    Ok((walk(fixed, &bytes[..total_len])?, total_len))
}

/// Builds a fragment header. `offset` is in bytes, and must be a multiple of eight.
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

/// Parses the extension headers that follow the fixed header `fixed`. `bytes` starts at the fixed
/// header. Fails if the chain is truncated, too long, or has two fragment headers.
pub(crate) fn walk(fixed: &[u8; HEADER_LEN], bytes: &[u8]) -> Result<Headers, Malformed> {
    let mut found = Headers {
        header_len: HEADER_LEN,
        protocol: fixed[6],
        fragment: None,
        source_routed: false,
    };
    loop {
        // In a later fragment, only data follows the fragment header.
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

/// Returns the transport protocol and the offset of its header, for a truncated packet such as the
/// quote in an ICMP error. The protocol is 0 for a later fragment.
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

    /// Returns the whole packet, excluding any Ethernet padding.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the fixed header and the extension headers.
    pub fn header(&self) -> &[u8] {
        &self.bytes[..self.headers.header_len]
    }

    /// Returns the bytes after the extension headers.
    pub fn payload(&self) -> &[u8] {
        &self.bytes[self.headers.header_len..]
    }

    /// Returns the traffic class (RFC 8200 §7).
    pub fn traffic_class(&self) -> u8 {
        let fixed = self.fixed();
        fixed[0] << 4 | fixed[1] >> 4
    }

    /// Returns the transport protocol. For a later fragment, this is the Next Header field of its
    /// fragment header.
    pub const fn protocol(&self) -> u8 {
        self.headers.protocol
    }

    /// Returns the fragment header, unless there is none or the fragment is atomic (RFC 6946).
    pub fn fragment(&self) -> Option<Fragment> {
        self.headers
            .fragment
            .filter(|fragment| fragment.offset != 0 || fragment.more)
    }

    /// Returns whether a routing header has segments left. Source routing is deprecated (RFC 5095).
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

    /// Returns the sum of the pseudo-header for a transport header and payload of `len` bytes (RFC
    /// 8200 §8.1).
    pub fn pseudo_header(&self, len: u16) -> Sum {
        Sum::default()
            .bytes(&self.fixed()[8..40])
            .word(len)
            .word(u16::from(self.headers.protocol))
    }
}

impl<B: DerefMut<Target = [u8]>> Ipv6<B> {
    pub fn payload_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.headers.header_len..]
    }

    /// Returns the whole packet. The caller must not change any length field.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

/// The fields for building a fixed header.
#[derive(Clone, Copy, Debug)]
pub struct Ipv6Header {
    pub traffic_class: u8,
    pub payload_len: u16,
    pub next_header: u8,
    pub hop_limit: u8,
    pub source: Ipv6Addr,
    pub destination: Ipv6Addr,
}

impl Ipv6Header {
    /// Encodes the header with a flow label of zero, which means "unlabelled" (RFC 6437 §2).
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

    /// Returns the sum of the pseudo-header, assuming no extension headers (RFC 8200 §8.1).
    pub fn pseudo_header(self) -> Sum {
        Sum::default()
            .bytes(&self.source.octets())
            .bytes(&self.destination.octets())
            .word(self.payload_len)
            .word(u16::from(self.next_header))
    }
}
