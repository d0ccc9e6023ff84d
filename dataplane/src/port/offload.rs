//! Converts between virtio-net headers and the core's description of offloads.

use dataplane_core::{Checksum, Gso, Offload, TsoParams};
use dataplane_wire::tcp;

use super::outbox::VNET_HDR_LEN;

/// The flag for a checksum that is not yet complete (`VIRTIO_NET_HDR_F_NEEDS_CSUM`).
const NEEDS_CSUM: u8 = 1;
/// The GSO type for TCP over IPv4 (`VIRTIO_NET_HDR_GSO_TCPV4`).
const GSO_TCPV4: u8 = 1;
/// The GSO type for TCP over IPv6 (`VIRTIO_NET_HDR_GSO_TCPV6`).
const GSO_TCPV6: u8 = 4;
/// `VIRTIO_NET_HDR_GSO_ECN`, a flag in the type field. We can ignore it, because segments inherit
/// the frame's ECN bits.
const GSO_ECN: u8 = 0x80;
/// The GSO type for UDP segmentation (`VIRTIO_NET_HDR_GSO_UDP_L4`).
const GSO_UDP_L4: u8 = 5;

/// Parses a virtio-net header (VIRTIO 1.2 §5.1.6). AF_PACKET uses host byte order.
pub(super) fn from_vnet_header(header: &[u8; VNET_HDR_LEN]) -> Offload {
    let word = |at: usize| u16::from_ne_bytes([header[at], header[at + 1]]);
    let checksum = if header[0] & NEEDS_CSUM == 0 {
        Checksum::Complete
    } else {
        Checksum::Partial {
            start: word(6),
            offset: word(8),
        }
    };
    let gso = match header[1] & !GSO_ECN {
        0 => Gso::None,
        GSO_TCPV4 | GSO_TCPV6 => Gso::Tcp { segment: word(4) },
        GSO_UDP_L4 => Gso::Udp { segment: word(4) },
        other => Gso::Other(other),
    };
    Offload { checksum, gso }
}

/// Builds the virtio-net header for a frame that the device must segment.
pub(super) fn to_vnet_header(tso: TsoParams) -> [u8; VNET_HDR_LEN] {
    let kind = if tso.is_ipv6 { GSO_TCPV6 } else { GSO_TCPV4 };
    #[expect(clippy::cast_possible_truncation, reason = "they are 20 and 16")]
    let (headers, field) = (
        tso.start + tcp::MIN_HEADER_LEN as u16,
        tcp::CHECKSUM_AT as u16,
    );
    let words = [headers, tso.segment, tso.start, field];
    let [[a, b], [c, d], [e, f], [g, h]] = words.map(u16::to_ne_bytes);
    [NEEDS_CSUM, kind, a, b, c, d, e, f, g, h]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtio_net_headers() {
        let mut header = [0; VNET_HDR_LEN];
        assert_eq!(from_vnet_header(&header), Offload::default());
        header[0] = 1;
        header[1] = 0x81;
        header[4..6].copy_from_slice(&1448_u16.to_ne_bytes());
        header[6..8].copy_from_slice(&34_u16.to_ne_bytes());
        header[8..10].copy_from_slice(&16_u16.to_ne_bytes());
        let partial = Checksum::Partial {
            start: 34,
            offset: 16,
        };
        assert_eq!(
            from_vnet_header(&header),
            Offload {
                checksum: partial,
                gso: Gso::Tcp { segment: 1448 }
            }
        );
        header[1] = 4;
        assert_eq!(from_vnet_header(&header).gso, Gso::Tcp { segment: 1448 });
        header[1] = 5;
        assert_eq!(from_vnet_header(&header).gso, Gso::Udp { segment: 1448 });
        header[1] = 3;
        assert_eq!(from_vnet_header(&header).gso, Gso::Other(3));
        // Bit 1 is DATA_VALID, which means that the device has verified the checksum.
        header[0] = 2;
        assert_eq!(from_vnet_header(&header).checksum, Checksum::Complete);
    }
}
