//! A view of an IP packet for code that handles both versions alike.

use std::net::IpAddr;
use std::ops::{Deref, DerefMut};

use crate::Malformed;
use crate::checksum::Sum;
use crate::ipv4::{self, Ipv4};
use crate::ipv6::{self, Ipv6};

/// A validated IPv4 or IPv6 packet.
#[derive(Clone, Copy, Debug)]
pub enum Ip<B> {
    V4(Ipv4<B>),
    V6(Ipv6<B>),
}

impl<'a> Ip<&'a mut [u8]> {
    /// Parses and validates an IPv4 or IPv6 packet, and returns a mutable view.
    pub fn parse_mut(bytes: &'a mut [u8]) -> Result<Self, Malformed> {
        match version(bytes)? {
            4 => Ipv4::parse_mut(bytes).map(Self::V4),
            6 => Ipv6::parse_mut(bytes).map(Self::V6),
            _ => Err(Malformed::Version),
        }
    }
}

impl<'a> Ip<&'a [u8]> {
    /// Parses and validates a packet of either version.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Malformed> {
        match version(bytes)? {
            4 => Ipv4::parse(bytes).map(Self::V4),
            6 => Ipv6::parse(bytes).map(Self::V6),
            _ => Err(Malformed::Version),
        }
    }
}

fn version(bytes: &[u8]) -> Result<u8, Malformed> {
    bytes
        .first()
        .map(|first| first >> 4)
        .ok_or(Malformed::Truncated)
}

impl<B: Deref<Target = [u8]>> Ip<B> {
    /// Returns the whole packet, excluding any Ethernet padding.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::V4(packet) => packet.bytes(),
            Self::V6(packet) => packet.bytes(),
        }
    }

    /// Returns the IP header, including options and extension headers.
    pub fn header(&self) -> &[u8] {
        match self {
            Self::V4(packet) => packet.header(),
            Self::V6(packet) => packet.header(),
        }
    }

    /// Returns the bytes after the IP headers.
    pub fn payload(&self) -> &[u8] {
        match self {
            Self::V4(packet) => packet.payload(),
            Self::V6(packet) => packet.payload(),
        }
    }

    /// Returns the length of the whole packet in bytes.
    #[expect(
        clippy::len_without_is_empty,
        reason = "a packet has at least a header"
    )]
    pub fn len(&self) -> usize {
        self.bytes().len()
    }

    /// Returns the IPv4 TOS or the IPv6 traffic class, which have the same layout (RFC 2474 §3).
    pub fn tos(&self) -> u8 {
        match self {
            Self::V4(packet) => packet.tos(),
            Self::V6(packet) => packet.traffic_class(),
        }
    }

    pub fn ttl(&self) -> u8 {
        match self {
            Self::V4(packet) => packet.ttl(),
            Self::V6(packet) => packet.hop_limit(),
        }
    }

    /// Returns the IP protocol number of the payload.
    pub fn protocol(&self) -> u8 {
        match self {
            Self::V4(packet) => packet.protocol(),
            Self::V6(packet) => packet.protocol(),
        }
    }

    /// Returns the protocol number for an outer header that encapsulates this packet.
    pub const fn as_payload(&self) -> u8 {
        match self {
            Self::V4(_) => ipv4::IPIP,
            Self::V6(_) => ipv6::IPV6,
        }
    }

    /// Returns whether routers must not fragment the packet. This is always true for IPv6 (RFC 8200
    /// §4.5).
    pub fn dont_fragment(&self) -> bool {
        match self {
            Self::V4(packet) => packet.dont_fragment(),
            Self::V6(_) => true,
        }
    }

    pub fn is_fragment(&self) -> bool {
        match self {
            Self::V4(packet) => packet.is_fragment(),
            Self::V6(packet) => packet.fragment().is_some(),
        }
    }

    pub fn source(&self) -> IpAddr {
        match self {
            Self::V4(packet) => packet.source().into(),
            Self::V6(packet) => packet.source().into(),
        }
    }

    pub fn destination(&self) -> IpAddr {
        match self {
            Self::V4(packet) => packet.destination().into(),
            Self::V6(packet) => packet.destination().into(),
        }
    }

    /// Returns the sum of the pseudo-header for a transport header and payload of `len` bytes.
    pub fn pseudo_header(&self, len: u16) -> Sum {
        match self {
            Self::V4(packet) => packet.pseudo_header(len),
            Self::V6(packet) => packet.pseudo_header(len),
        }
    }
}

impl<B: DerefMut<Target = [u8]>> Ip<B> {
    pub fn payload_mut(&mut self) -> &mut [u8] {
        match self {
            Self::V4(packet) => packet.payload_mut(),
            Self::V6(packet) => packet.payload_mut(),
        }
    }
}
