//! A packet of either version, for all that does not care which.

use std::net::IpAddr;
use std::ops::{Deref, DerefMut};

use crate::Malformed;
use crate::checksum::Sum;
use crate::ipv4::{self, Ipv4};
use crate::ipv6::{self, Ipv6};

/// A packet whose lengths were proved by the constructor of its version.
#[derive(Clone, Copy, Debug)]
pub enum Ip<B> {
    V4(Ipv4<B>),
    V6(Ipv6<B>),
}

impl<'a> Ip<&'a mut [u8]> {
    /// Reads the version and proves the rest.
    pub fn parse_mut(bytes: &'a mut [u8]) -> Result<Self, Malformed> {
        match version(bytes)? {
            4 => Ipv4::parse_mut(bytes).map(Self::V4),
            6 => Ipv6::parse_mut(bytes).map(Self::V6),
            _ => Err(Malformed::Version),
        }
    }
}

impl<'a> Ip<&'a [u8]> {
    /// Reads the version and proves the rest.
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
    /// The whole packet.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::V4(packet) => packet.bytes(),
            Self::V6(packet) => packet.bytes(),
        }
    }

    /// Every header before the transport's.
    pub fn header(&self) -> &[u8] {
        match self {
            Self::V4(packet) => packet.header(),
            Self::V6(packet) => packet.header(),
        }
    }

    /// What follows them.
    pub fn payload(&self) -> &[u8] {
        match self {
            Self::V4(packet) => packet.payload(),
            Self::V6(packet) => packet.payload(),
        }
    }

    /// Bytes of the whole packet.
    #[expect(
        clippy::len_without_is_empty,
        reason = "a packet has at least a header"
    )]
    pub fn len(&self) -> usize {
        self.bytes().len()
    }

    /// TOS or traffic class: the same bits (RFC 2474 §3).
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

    /// The transport protocol's number.
    pub fn protocol(&self) -> u8 {
        match self {
            Self::V4(packet) => packet.protocol(),
            Self::V6(packet) => packet.protocol(),
        }
    }

    /// The protocol number of this packet inside another.
    pub const fn as_payload(&self) -> u8 {
        match self {
            Self::V4(_) => ipv4::IPIP,
            Self::V6(_) => ipv6::IPV6,
        }
    }

    /// Whether nobody on the way may cut it: always so of IPv6 (RFC 8200 §4.5).
    pub fn dont_fragment(&self) -> bool {
        match self {
            Self::V4(packet) => packet.dont_fragment(),
            Self::V6(_) => true,
        }
    }

    /// It is a part of a larger packet.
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

    /// The pseudo-header under a transport checksum, for `len` bytes of transport header and payload.
    pub fn pseudo_header(&self, len: u16) -> Sum {
        match self {
            Self::V4(packet) => packet.pseudo_header(len),
            Self::V6(packet) => packet.pseudo_header(len),
        }
    }
}

impl<B: DerefMut<Target = [u8]>> Ip<B> {
    /// What follows the headers, to be changed.
    pub fn payload_mut(&mut self) -> &mut [u8] {
        match self {
            Self::V4(packet) => packet.payload_mut(),
            Self::V6(packet) => packet.payload_mut(),
        }
    }
}
