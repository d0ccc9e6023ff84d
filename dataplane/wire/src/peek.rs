//! Reads the header of an IP packet that may be truncated or damaged.

use std::net::IpAddr;

use crate::checksum::Sum;
use crate::{ipv4, ipv6, word};

/// The fields of an IP header, unchecked. Use [`Ip`](crate::ip::Ip) to get a valid packet.
#[derive(Clone, Copy, Debug)]
pub struct Peek {
    pub version: u8,
    /// The header's declared length in bytes, which may exceed the length of the input.
    pub header_len: usize,
    /// The packet's declared length in bytes, which may exceed the length of the input.
    pub total_len: usize,
    /// The type of service, or the traffic class.
    pub tos: u8,
    /// The protocol that follows the first `header_len` bytes.
    pub protocol: u8,
    /// The offset of the payload in the original datagram, in bytes.
    pub fragment_offset: u16,
    pub more_fragments: bool,
    pub source: IpAddr,
    pub destination: IpAddr,
}

impl Peek {
    /// Reads an IPv4 header. Returns `None` if `packet` is shorter than 20 bytes.
    pub fn v4(packet: &[u8]) -> Option<Self> {
        let header = packet.first_chunk::<{ ipv4::MIN_HEADER_LEN }>()?;
        Some(Self {
            version: header[0] >> 4,
            header_len: usize::from(header[0] & 0x0f) * 4,
            total_len: word(header, 2).into(),
            tos: header[1],
            protocol: header[9],
            fragment_offset: word(header, 6) << 3,
            more_fragments: word(header, 6) & ipv4::MORE_FRAGMENTS != 0,
            source: ipv4::source(packet)?.into(),
            destination: ipv4::destination(packet)?.into(),
        })
    }

    /// Reads an IPv6 header without its extension headers. Returns `None` if `packet` is shorter
    /// than 40 bytes.
    pub fn v6(packet: &[u8]) -> Option<Self> {
        let header = packet.first_chunk::<{ ipv6::HEADER_LEN }>()?;
        Some(Self {
            version: header[0] >> 4,
            header_len: ipv6::HEADER_LEN,
            total_len: ipv6::HEADER_LEN + usize::from(word(header, 4)),
            tos: header[0] << 4 | header[1] >> 4,
            protocol: header[6],
            fragment_offset: 0,
            more_fragments: false,
            source: ipv6::source(packet)?.into(),
            destination: ipv6::destination(packet)?.into(),
        })
    }

    /// Like [`Self::v6`], but includes the extension headers if they are complete and valid.
    pub fn v6_with_extensions(packet: &[u8]) -> Option<Self> {
        let mut peek = Self::v6(packet)?;
        if let Ok(headers) = ipv6::walk(packet.first_chunk()?, packet) {
            (peek.header_len, peek.protocol) = (headers.header_len, headers.protocol);
            if let Some(fragment) = headers.fragment {
                (peek.fragment_offset, peek.more_fragments) = (fragment.offset, fragment.more);
            }
        }
        Some(peek)
    }

    pub const fn is_fragment(&self) -> bool {
        self.fragment_offset > 0 || self.more_fragments
    }

    /// Returns as much of the payload as `packet` contains.
    pub fn payload<'a>(&self, packet: &'a [u8]) -> &'a [u8] {
        let end = self.total_len.min(packet.len());
        packet.get(self.header_len..end).unwrap_or_default()
    }

    /// Sums the pseudo-header for a payload of `len` bytes (RFC 9293 §3.1, RFC 8200 §8.1).
    pub fn pseudo_header(&self, len: u16) -> Sum {
        let add = |sum: Sum, address| match address {
            IpAddr::V4(address) => sum.bytes(&address.octets()),
            IpAddr::V6(address) => sum.bytes(&address.octets()),
        };
        let sum = Sum::default().word(self.protocol.into()).word(len);
        add(add(sum, self.source), self.destination)
    }
}
