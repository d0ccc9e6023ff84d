//! IPv4 packets (RFC 791).

use std::net::Ipv4Addr;
use std::ops::{Deref, DerefMut};

use crate::Malformed;
use crate::checksum::Sum;
use crate::word;

/// The size of a header without options (RFC 791 §3.1).
pub const MIN_HEADER_LEN: usize = 20;
/// The maximum header size in bytes, including options.
pub const MAX_HEADER_LEN: usize = 60;
/// The Don't Fragment bit in the flags and fragment offset field.
const DONT_FRAGMENT: u16 = 0x4000;
/// The More Fragments bit in the flags and fragment offset field.
pub const MORE_FRAGMENTS: u16 = 0x2000;
const OFFSET_MASK: u16 = 0x1fff;

/// IP protocol numbers, as assigned by IANA.
pub const ICMP: u8 = 1;
pub const IPIP: u8 = 4;
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;

/// A packet with valid lengths and a valid header checksum.
///
/// Invariant: `20 <= header_len <= bytes.len()`, and `bytes` ends at the total length, without the
/// frame's padding.
#[derive(Clone, Copy, Debug)]
pub struct Ipv4<B> {
    bytes: B,
    header_len: usize,
}

/// Returns the destination of an unvalidated packet, or `None` if it is shorter than a header.
pub fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let header = packet.first_chunk::<MIN_HEADER_LEN>()?;
    Some(Ipv4Addr::new(
        header[16], header[17], header[18], header[19],
    ))
}

/// Returns the source of an unvalidated packet, or `None` if it is shorter than a header.
pub fn source(packet: &[u8]) -> Option<Ipv4Addr> {
    let header = packet.first_chunk::<MIN_HEADER_LEN>()?;
    Some(Ipv4Addr::new(
        header[12], header[13], header[14], header[15],
    ))
}

impl<'a> Ipv4<&'a mut [u8]> {
    /// Like [`Ipv4::parse`], for a packet that will be modified.
    pub fn parse_mut(bytes: &'a mut [u8]) -> Result<Self, Malformed> {
        let (header_len, total_len) = lengths(bytes)?;
        Ok(Self {
            bytes: &mut bytes[..total_len],
            header_len,
        })
    }
}

impl<'a> Ipv4<&'a [u8]> {
    /// Validates the version, the lengths and the header checksum (RFC 1812 §5.2.2).
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let (header_len, total_len) = lengths(bytes)?;
        Ok(Self {
            bytes: &bytes[..total_len],
            header_len,
        })
    }
}

fn lengths(bytes: &[u8]) -> Result<(usize, usize), Malformed> {
    let header = bytes
        .first_chunk::<MIN_HEADER_LEN>()
        .ok_or(Malformed::Truncated)?;
    if header[0] >> 4 != 4 {
        return Err(Malformed::Version);
    }
    let header_len = usize::from(header[0] & 0x0f) * 4;
    let total_len = usize::from(word(header, 2));
    if header_len < MIN_HEADER_LEN {
        return Err(Malformed::HeaderLength);
    }
    if total_len < header_len || total_len > bytes.len() {
        return Err(Malformed::TotalLength);
    }
    if Sum::default().bytes(&bytes[..header_len]).finish() != 0 {
        return Err(Malformed::Checksum);
    }
    Ok((header_len, total_len))
}

impl<B: Deref<Target = [u8]>> Ipv4<B> {
    fn fixed(&self) -> &[u8; MIN_HEADER_LEN] {
        self.bytes
            .first_chunk()
            .expect("the constructor proved 20 bytes")
    }

    /// Returns the whole packet, excluding any Ethernet padding.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the header, including options.
    pub fn header(&self) -> &[u8] {
        &self.bytes[..self.header_len]
    }

    pub fn payload(&self) -> &[u8] {
        &self.bytes[self.header_len..]
    }

    pub fn tos(&self) -> u8 {
        self.fixed()[1]
    }

    pub fn protocol(&self) -> u8 {
        self.fixed()[9]
    }

    pub fn identification(&self) -> u16 {
        word(self.fixed(), 4)
    }

    pub fn dont_fragment(&self) -> bool {
        word(self.fixed(), 6) & DONT_FRAGMENT != 0
    }

    /// Returns whether the packet has a fragment offset or the More Fragments flag.
    pub fn is_fragment(&self) -> bool {
        word(self.fixed(), 6) & (MORE_FRAGMENTS | OFFSET_MASK) != 0
    }

    /// Returns the offset of the payload in its datagram, in bytes.
    pub fn fragment_offset(&self) -> u16 {
        (word(self.fixed(), 6) & OFFSET_MASK) << 3
    }

    /// Returns [`MORE_FRAGMENTS`] if that flag is set, and otherwise 0.
    pub fn more_fragments(&self) -> u16 {
        word(self.fixed(), 6) & MORE_FRAGMENTS
    }

    pub fn ttl(&self) -> u8 {
        self.fixed()[8]
    }

    pub fn source(&self) -> Ipv4Addr {
        let header = self.fixed();
        Ipv4Addr::new(header[12], header[13], header[14], header[15])
    }

    pub fn destination(&self) -> Ipv4Addr {
        let header = self.fixed();
        Ipv4Addr::new(header[16], header[17], header[18], header[19])
    }

    /// Returns the sum of the pseudo-header for a transport header and payload of `len` bytes (RFC
    /// 9293 §3.1).
    pub fn pseudo_header(&self, len: u16) -> Sum {
        Sum::default()
            .bytes(&self.fixed()[12..20])
            .word(u16::from(self.protocol()))
            .word(len)
    }
}

impl<B: DerefMut<Target = [u8]>> Ipv4<B> {
    pub fn payload_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.header_len..]
    }

    /// Returns the whole packet. The caller must not change any length field.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

/// The fields for building a header without options.
#[derive(Clone, Copy, Debug)]
pub struct Ipv4Header {
    pub tos: u8,
    pub total_len: u16,
    pub identification: u16,
    pub dont_fragment: bool,
    pub ttl: u8,
    pub protocol: u8,
    pub source: Ipv4Addr,
    pub destination: Ipv4Addr,
}

impl Ipv4Header {
    /// Encodes the header, including its checksum.
    pub fn bytes(self) -> [u8; MIN_HEADER_LEN] {
        let mut bytes = [0; MIN_HEADER_LEN];
        bytes[0] = 0x45;
        bytes[1] = self.tos;
        bytes[2..4].copy_from_slice(&self.total_len.to_be_bytes());
        bytes[4..6].copy_from_slice(&self.identification.to_be_bytes());
        let flags = if self.dont_fragment { DONT_FRAGMENT } else { 0 };
        bytes[6..8].copy_from_slice(&flags.to_be_bytes());
        bytes[8] = self.ttl;
        bytes[9] = self.protocol;
        bytes[12..16].copy_from_slice(&self.source.octets());
        bytes[16..20].copy_from_slice(&self.destination.octets());
        seal(&mut bytes);
        bytes
    }
}

/// Increments an identification counter, and returns its low 16 bits for an IPv4 header.
pub fn next_identification(last: &mut u32) -> u16 {
    *last = last.wrapping_add(1);
    let [_, _, high, low] = last.to_be_bytes();
    u16::from_be_bytes([high, low])
}

/// Computes a header's checksum and writes it in place (RFC 791 §3.1). `header` must have at least
/// 20 bytes.
pub fn seal(header: &mut [u8]) {
    header[10..12].fill(0);
    let checksum = Sum::default().bytes(header).finish();
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
}
