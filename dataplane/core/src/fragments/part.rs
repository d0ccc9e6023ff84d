//! Reads a fragment's position in its datagram, and rejects malicious fragments.

use std::ops::Deref;

use dataplane_wire::ip::Ip;
use dataplane_wire::ipv6;

use super::DatagramKey;

/// Fragment offsets are in units of 8 bytes (RFC 791 §3.1, RFC 8200 §4.5).
const UNIT: usize = 8;
/// The largest datagram that a length field can describe.
const DATAGRAM_LEN_MAX: usize = 65_535;
/// TCP's protocol number (RFC 9293).
const TCP: u8 = 6;
/// The size of TCP's fixed header, which has the ports and the flags (RFC 9293 §3.1).
const TCP_HEADER_LEN: usize = 20;
/// The size of the UDP header (RFC 768), and of the ICMP header (RFC 792).
const HEADER_LEN: usize = 8;

/// The fragmentation fields of an IP packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FragmentInfo {
    /// The protocol number from the IPv4 header or the IPv6 fragment header.
    pub(crate) protocol: u8,
    /// The offset in units of 8 bytes, 0..=8191.
    pub(crate) offset: u16,
    /// The More Fragments flag.
    pub(crate) more: bool,
    /// The number of bytes after the IPv4 header or the IPv6 fragment header.
    pub(crate) len: usize,
    /// The header bytes that count towards the reassembled length: the IPv4 header, or the IPv6
    /// extension headers before the fragment header.
    pub(crate) header_len: usize,
}

/// The position of a packet in its datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FragmentKind {
    /// The whole datagram. This includes an IPv6 atomic fragment, which is independent of other
    /// fragments with the same identification (RFC 6946 §4).
    Whole,
    /// The first fragment, with a complete transport header.
    First,
    Later,
}

/// The reason why a fragment is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadFragment {
    /// The fragment has no data.
    Empty,
    /// More fragments follow, but the length is not a multiple of 8 (RFC 791 §3.2, RFC 8200 §4.5).
    Unaligned,
    /// The fragment extends past 65,535 bytes, as in the "ping of death" (RFC 8200 §4.5).
    TooLong,
    /// The first fragment lacks part of the transport header (RFC 1858 §3, RFC 7112 §5).
    TinyFirst,
    /// The fragment would overwrite the TCP flags (RFC 1858 §4, RFC 3128).
    OverlapsHeader,
}

impl FragmentInfo {
    /// Returns a fragment's datagram key and position, or `None` if the packet is not a fragment.
    pub(crate) fn locate<B: Deref<Target = [u8]>>(packet: &Ip<B>) -> Option<(DatagramKey, Self)> {
        match packet {
            Ip::V4(packet) => packet.is_fragment().then(|| {
                let protocol = packet.protocol();
                let (source, destination) = (packet.source(), packet.destination());
                let part = Self {
                    protocol,
                    offset: packet.fragment_offset() >> 3,
                    more: packet.more_fragments() != 0,
                    len: packet.payload().len(),
                    header_len: packet.header().len(),
                };
                let id = packet.identification();
                (DatagramKey::ipv4(source, destination, id, protocol), part)
            }),
            Ip::V6(packet) => packet.fragment().map(|fragment| {
                /// The fixed header and the fragment header are not part of the reassembled length.
                const NOT_COUNTED: usize = ipv6::HEADER_LEN + 8;
                let part = Self {
                    protocol: packet.protocol(),
                    offset: fragment.offset >> 3,
                    more: fragment.more,
                    len: packet.bytes().len() - fragment.data_at,
                    header_len: fragment.data_at.saturating_sub(NOT_COUNTED),
                };
                let (source, destination) = (packet.source(), packet.destination());
                (
                    DatagramKey::ipv6(source, destination, fragment.identification),
                    part,
                )
            }),
        }
    }

    /// Classifies the fragment, or returns why it must be dropped.
    ///
    /// Forwarding depends on the first 8 bytes of UDP and ICMP, and the first 20 of TCP, so a first
    /// fragment must contain them (RFC 1858 §3.2.1 requires 16). Then only another first fragment
    /// can overwrite the ports, and it gets its own decision.
    ///
    /// A TCP fragment at offset 1 could overwrite the flags, and no legitimate sender makes one
    /// (RFC 3128). In IPv6 it could be disguised as another protocol, but there the receiver
    /// discards datagrams with overlaps.
    pub(crate) const fn place(self) -> Result<FragmentKind, BadFragment> {
        if self.offset == 0 && !self.more {
            return Ok(FragmentKind::Whole);
        }
        if self.len == 0 {
            return Err(BadFragment::Empty);
        }
        if self.more && !self.len.is_multiple_of(UNIT) {
            return Err(BadFragment::Unaligned);
        }
        if self.header_len + self.offset as usize * UNIT + self.len > DATAGRAM_LEN_MAX {
            return Err(BadFragment::TooLong);
        }
        let header_len = if self.protocol == TCP {
            TCP_HEADER_LEN
        } else {
            HEADER_LEN
        };
        match self.offset {
            0 if self.len < header_len => Err(BadFragment::TinyFirst),
            0 => Ok(FragmentKind::First),
            1 if self.protocol == TCP => Err(BadFragment::OverlapsHeader),
            _ => Ok(FragmentKind::Later),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const UDP: u8 = 17;
    const ICMP: u8 = 1;

    fn part(protocol: u8, offset: u16, more: bool, len: usize) -> FragmentInfo {
        FragmentInfo {
            protocol,
            offset,
            more,
            len,
            header_len: 20,
        }
    }

    #[test]
    fn fragments_are_classified() {
        use BadFragment::{Empty, OverlapsHeader, TinyFirst, TooLong, Unaligned};
        use FragmentKind::{First, Later, Whole};
        for (name, part, place) in [
            ("not fragmented", part(TCP, 0, false, 3), Ok(Whole)),
            ("not fragmented, empty", part(UDP, 0, false, 0), Ok(Whole)),
            ("first", part(UDP, 0, true, 1480), Ok(First)),
            (
                "first of UDP, header alone",
                part(UDP, 0, true, 8),
                Ok(First),
            ),
            (
                "first of ICMP, header alone",
                part(ICMP, 0, true, 8),
                Ok(First),
            ),
            (
                "first of TCP, header alone",
                part(TCP, 0, true, 24),
                Ok(First),
            ),
            (
                "first of TCP, ports alone",
                part(TCP, 0, true, 8),
                Err(TinyFirst),
            ),
            (
                "first of TCP, flags but no more",
                part(TCP, 0, true, 16),
                Err(TinyFirst),
            ),
            ("first without data", part(UDP, 0, true, 0), Err(Empty)),
            (
                "first of odd length",
                part(UDP, 0, true, 1479),
                Err(Unaligned),
            ),
            ("middle", part(UDP, 185, true, 1480), Ok(Later)),
            (
                "middle of odd length",
                part(UDP, 185, true, 1),
                Err(Unaligned),
            ),
            ("last of odd length", part(UDP, 185, false, 1), Ok(Later)),
            ("last without data", part(UDP, 185, false, 0), Err(Empty)),
            (
                "over the flags",
                part(TCP, 1, false, 8),
                Err(OverlapsHeader),
            ),
            (
                "over the flags, more",
                part(TCP, 1, true, 16),
                Err(OverlapsHeader),
            ),
            ("after the ports of UDP", part(UDP, 1, false, 8), Ok(Later)),
            ("after the flags", part(TCP, 2, false, 8), Ok(Later)),
            ("to the end", part(UDP, 8189, false, 3), Ok(Later)),
            ("over the end", part(UDP, 8189, false, 4), Err(TooLong)),
            (
                "far over the end",
                part(ICMP, 8191, false, 65_515),
                Err(TooLong),
            ),
        ] {
            assert_eq!(part.place(), place, "{name}");
        }
    }

    proptest! {
        /// An accepted later fragment never overlaps the bytes that determine forwarding.
        #[test]
        fn only_a_first_has_what_decides(
            protocol in prop_oneof![Just(TCP), Just(UDP), Just(ICMP), any::<u8>()],
            offset in 0u16..8192,
            more in any::<bool>(),
            len in 0usize..65_536,
        ) {
            let decides = if protocol == TCP { 14 } else { 4 };
            match part(protocol, offset, more, len).place() {
                Ok(FragmentKind::Later) => prop_assert!(usize::from(offset) * 8 >= decides),
                Ok(FragmentKind::First) => prop_assert!(offset == 0 && more && len >= decides),
                Ok(FragmentKind::Whole) => prop_assert!(offset == 0 && !more),
                Err(_) => prop_assert!(offset > 0 || more),
            }
        }
    }
}
