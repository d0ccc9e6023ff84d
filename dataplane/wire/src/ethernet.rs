//! Ethernet II framing.

use std::fmt;

/// A 48-bit MAC address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MacAddr(pub [u8; 6]);

impl MacAddr {
    pub const BROADCAST: Self = Self([0xff; 6]);
    pub const ZERO: Self = Self([0; 6]);

    /// Returns whether this is a broadcast or multicast address (IEEE 802-2014 §8.2.2).
    pub const fn is_group(self) -> bool {
        self.0[0] & 1 != 0
    }
}

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

/// The size of the header: two MAC addresses and the EtherType.
pub const HEADER_LEN: usize = 14;
/// The EtherType of IPv4 (RFC 894).
pub const IPV4: u16 = 0x0800;
/// The EtherType of IPv6 (RFC 2464).
pub const IPV6: u16 = 0x86dd;
/// The EtherType of ARP (RFC 826).
pub const ARP: u16 = 0x0806;

/// An Ethernet II header.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ethernet {
    pub destination: MacAddr,
    pub source: MacAddr,
    pub ethertype: u16,
}

impl Ethernet {
    /// Splits a frame into its header and payload. Returns `None` if it is shorter than a header.
    #[inline]
    pub fn split(frame: &mut [u8]) -> Option<(Self, &mut [u8])> {
        let (header, _) = Self::parse(frame)?;
        Some((header, frame.get_mut(HEADER_LEN..)?))
    }

    /// Splits a read-only frame into its header and payload. Returns `None` if it is too short.
    #[inline]
    pub fn parse(frame: &[u8]) -> Option<(Self, &[u8])> {
        let (header, rest) = frame.split_first_chunk::<HEADER_LEN>()?;
        let [d0, d1, d2, d3, d4, d5, s0, s1, s2, s3, s4, s5, t0, t1] = *header;
        let header = Self {
            destination: MacAddr([d0, d1, d2, d3, d4, d5]),
            source: MacAddr([s0, s1, s2, s3, s4, s5]),
            ethertype: u16::from_be_bytes([t0, t1]),
        };
        Some((header, rest))
    }

    #[inline]
    pub fn bytes(self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        self.write(&mut bytes);
        bytes
    }

    #[inline]
    pub fn write(self, bytes: &mut [u8; HEADER_LEN]) {
        bytes[..6].copy_from_slice(&self.destination.0);
        bytes[6..12].copy_from_slice(&self.source.0);
        bytes[12..].copy_from_slice(&self.ethertype.to_be_bytes());
    }
}

/// The EtherType of a VLAN tag (IEEE 802.1Q).
pub const VLAN: u16 = 0x8100;
/// The EtherType of an outer VLAN tag (IEEE 802.1ad).
pub const OUTER_VLAN: u16 = 0x88a8;
/// Selects the VLAN identifier in a tag. Identifier 0 means that the tag only carries a priority.
pub const VLAN_ID_MASK: u16 = 0x0fff;

/// Strips one VLAN tag from a frame's payload, given the frame's EtherType. Returns the VLAN ID,
/// the inner EtherType and the inner payload, or `None` if there is no complete tag.
pub fn split_vlan(ethertype: u16, payload: &[u8]) -> Option<(u16, u16, &[u8])> {
    let (tag, rest) = payload.split_first_chunk::<4>()?;
    let split = (
        crate::word(tag, 0) & VLAN_ID_MASK,
        crate::word(tag, 2),
        rest,
    );
    matches!(ethertype, VLAN | OUTER_VLAN).then_some(split)
}
