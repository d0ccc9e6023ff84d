//! Rewrites a packet's five-tuple. Health checks use this for probes sent to a VIP and their
//! replies.

use std::net::SocketAddr;

use conf::Protocol;
use dataplane_wire::ip::Ip;
use dataplane_wire::{ipv4, tcp, udp};

use super::translate::{Translation, translate};
use crate::FiveTuple;
use crate::frame::Checksum;

/// Rewrites the addresses and ports of the packet at the start of `bytes` to those that `change`
/// returns, and recomputes its transport checksum, which may have been partial.
///
/// Returns the packet's length. Returns `None` and leaves the packet unchanged if `change` returns
/// `None`, or if this is not an unfragmented TCP or UDP packet.
pub fn readdress(
    bytes: &mut [u8],
    change: impl FnOnce(FiveTuple) -> Option<FiveTuple>,
) -> Option<usize> {
    let mut packet = Ip::parse_mut(bytes).ok()?;
    let (protocol, checksum_at) = match packet.protocol() {
        ipv4::TCP => (Protocol::Tcp, tcp::CHECKSUM_AT),
        ipv4::UDP => (Protocol::Udp, udp::CHECKSUM_AT),
        _ => return None,
    };
    let len = u16::try_from(packet.payload().len()).ok()?;
    if packet.is_fragment() || packet.payload().len() < checksum_at + 2 {
        return None;
    }
    let [a, b, c, d] = *packet.payload().first_chunk()?;
    let tuple = FiveTuple {
        protocol,
        source: SocketAddr::new(packet.source(), u16::from_be_bytes([a, b])),
        destination: SocketAddr::new(packet.destination(), u16::from_be_bytes([c, d])),
    };
    let FiveTuple {
        source,
        destination,
        ..
    } = change(tuple)?;
    let to = Translation {
        source: Some((source.ip(), source.port())),
        destination: Some((destination.ip(), destination.port())),
    };
    translate(&mut packet, to, true, Checksum::Complete);
    let pseudo = packet.pseudo_header(len);
    let transport = packet.payload_mut();
    let field = checksum_at..checksum_at + 2;
    transport[field.clone()].fill(0);
    let checksum = match pseudo.bytes(transport).finish() {
        // A UDP checksum of zero means "no checksum" (RFC 768).
        0 if protocol == Protocol::Udp => 0xffff,
        checksum => checksum,
    };
    transport[field].copy_from_slice(&checksum.to_be_bytes());
    Some(packet.len())
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::testing::{Packet, Packet6};

    /// Returns a UDP datagram with an invalid checksum.
    fn datagram(v6: bool) -> Vec<u8> {
        let (v4, six) = (Ipv4Addr::LOCALHOST, Ipv6Addr::LOCALHOST);
        let udp = vec![0x30, 0x39, 0, 53, 0, 12, 0xab, 0xcd, 1, 2, 3, 4];
        let mut bytes = if v6 {
            Packet6::new(six, six, 17, udp).bytes()
        } else {
            Packet::new(v4, v4, 17, udp).bytes()
        };
        // Ethernet padding may follow the packet.
        bytes.extend([0; 9]);
        bytes
    }

    #[test]
    fn readdress_rewrites_the_tuple_and_the_checksum() {
        for (v6, source, destination) in [
            (false, "198.18.0.1:61000", "192.0.2.1:54"),
            (true, "[2001:2::1]:61000", "[2001:db8::1]:54"),
        ] {
            let mut bytes = datagram(v6);
            let (source, destination) = (source.parse().unwrap(), destination.parse().unwrap());
            let len = readdress(&mut bytes, |tuple| {
                assert_eq!((tuple.source.port(), tuple.destination.port()), (12345, 53));
                Some(FiveTuple {
                    source,
                    destination,
                    ..tuple
                })
            });
            assert_eq!(len, Some(bytes.len() - 9));
            let packet = Ip::parse_mut(&mut bytes).unwrap();
            assert_eq!(packet.source(), source.ip());
            assert_eq!(packet.destination(), destination.ip());
            let sum = packet.pseudo_header(12).bytes(packet.payload());
            assert_eq!(sum.folded(), 0xffff, "the sum with its checksum (RFC 1071)");
        }
    }

    #[test]
    fn other_packets_stay_unchanged() {
        let mut bytes = datagram(false);
        assert_eq!(readdress(&mut bytes, |_| None), None);
        assert_eq!(bytes, datagram(false));
        bytes[9] = 1;
        assert_eq!(readdress(&mut bytes, Some), None, "ICMP");
        assert_eq!(readdress(&mut [], Some), None);
    }
}
