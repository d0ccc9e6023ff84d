//! Measures frames in IP packets and bytes, as `ipvsadm --stats` does.

use dataplane_wire::{ethernet, ipv4};

use crate::flow::Direction;
use crate::{Frame, Gso};

/// The lengths of fixed headers in bytes.
const LINK_HEADER: usize = 14;
const IPV6_HEADER: usize = 40;
const UDP_HEADER: usize = 8;

/// A count of IP packets, and their total length including the IP headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub packets: u64,
    pub bytes: u64,
}

/// The packets forwarded in each direction, measured as received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub to_server: Volume,
    pub from_server: Volume,
}

impl Volume {
    /// Measures the IP packets in `frame`, excluding the link header and padding. The result is
    /// meaningless for a frame that the forwarder refuses as malformed.
    #[inline]
    pub(crate) fn of_frame(frame: &Frame<'_>) -> Self {
        let Some(header) = frame.bytes.first_chunk::<20>() else {
            return Self::default();
        };
        let [.., type_high, type_low, _, _, a, b, c, d] = *header;
        let is_ipv6 = u16::from_be_bytes([type_high, type_low]) == ethernet::IPV6;
        let length = match is_ipv6 {
            true => IPV6_HEADER + usize::from(u16::from_be_bytes([c, d])),
            false => usize::from(u16::from_be_bytes([a, b])),
        };
        match frame.offload.gso {
            Gso::None | Gso::Merged | Gso::Other(_) => Self {
                packets: 1,
                bytes: length as u64,
            },
            Gso::Tcp { segment } | Gso::Udp { segment } => {
                Self::of_segments(&frame.bytes[LINK_HEADER..], is_ipv6, segment)
            }
        }
    }

    /// Measures a GSO packet as if it were already segmented, counting the headers once per
    /// segment. IPv6 extension headers count as payload.
    fn of_segments(packet: &[u8], is_ipv6: bool, segment: u16) -> Self {
        let byte = |at: usize| packet.get(at).copied().unwrap_or(0);
        let (ip, protocol) = match is_ipv6 {
            true => (IPV6_HEADER, byte(6)),
            false => (usize::from(byte(0) & 0x0f) * 4, byte(9)),
        };
        let transport = match protocol {
            ipv4::TCP => usize::from(byte(ip + 12) >> 4) * 4,
            _ => UDP_HEADER,
        };
        let headers = ip + transport;
        let further = packet.len().saturating_sub(headers + 1) / usize::from(segment.max(1));
        Self {
            packets: 1 + further as u64,
            bytes: (packet.len() + further * headers) as u64,
        }
    }
}

impl Traffic {
    #[inline]
    pub(crate) const fn count(&mut self, direction: Direction, more: Volume) {
        let volume = match direction {
            Direction::ToServer => &mut self.to_server,
            Direction::ToClient => &mut self.from_server,
        };
        volume.packets += more.packets;
        volume.bytes += more.bytes;
    }

    pub(crate) const fn include(&mut self, other: Self) {
        self.count(Direction::ToServer, other.to_server);
        self.count(Direction::ToClient, other.from_server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Offload;

    /// Measures a frame that has a 32-byte TCP or 8-byte UDP header, followed by `payload` and
    /// `padding` bytes.
    fn measure(is_ipv6: bool, gso: Gso, payload: u16, padding: usize) -> (u64, u64) {
        let is_udp = matches!(gso, Gso::Udp { .. });
        let (protocol, transport) = if is_udp { (17, 8) } else { (6, 32) };
        let ip: u16 = if is_ipv6 { 40 } else { 20 };
        let mut bytes = vec![0; 14 + usize::from(ip + transport + payload) + padding];
        if is_ipv6 {
            bytes[12..15].copy_from_slice(&[0x86, 0xdd, 0x60]);
            bytes[18..20].copy_from_slice(&(transport + payload).to_be_bytes());
            bytes[20] = protocol;
        } else {
            bytes[12..15].copy_from_slice(&[8, 0, 0x45]);
            bytes[16..18].copy_from_slice(&(ip + transport + payload).to_be_bytes());
            bytes[23] = protocol;
        }
        bytes[14 + usize::from(ip) + 12] = 8 << 4;
        let offload = Offload {
            gso,
            ..Offload::default()
        };
        let volume = Volume::of_frame(&Frame {
            bytes: &mut bytes,
            offload,
        });
        (volume.packets, volume.bytes)
    }

    #[test]
    fn a_packet_counts_without_the_header_and_padding_of_its_link() {
        assert_eq!(measure(false, Gso::None, 0, 6), (1, 52));
        assert_eq!(measure(true, Gso::None, 100, 0), (1, 172));
    }

    #[test]
    fn a_gso_frame_counts_as_its_segments() {
        let tcp = Gso::Tcp { segment: 1000 };
        assert_eq!(measure(false, tcp, 0, 0), (1, 52));
        assert_eq!(measure(false, tcp, 3000, 0), (3, 3 * 1052));
        assert_eq!(measure(false, tcp, 3001, 0), (4, 3 * 1052 + 53));
        assert_eq!(measure(true, tcp, 2000, 0), (2, 2 * 1072));
        let udp = Gso::Udp { segment: 500 };
        assert_eq!(measure(false, udp, 1000, 0), (2, 2 * 528));
    }
}
