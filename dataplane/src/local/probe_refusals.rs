//! Translates the "port unreachable" with which a server refuses a UDP health check at a VIP.

use std::net::{IpAddr, SocketAddr};

use conf::Protocol;
use dataplane_core::FiveTuple;
use dataplane_wire::icmp::{self, Icmp};
use dataplane_wire::ip::Ip;
use dataplane_wire::ipv4::{self, Ipv4Header};
use dataplane_wire::ipv6::{self, Ipv6Header};

/// The type and the code of "port unreachable" (RFC 792, RFC 4443 §3.1).
pub(crate) const PORT_UNREACHABLE4: [u8; 2] = [3, 3];
pub(crate) const PORT_UNREACHABLE6: [u8; 2] = [1, 4];

const TTL: u8 = 64;
const UDP_HEADER_LEN: u16 = 8;

/// If `packet` refuses a datagram, returns the ends that a reply to that datagram would have had.
pub(super) fn parse(packet: &[u8]) -> Option<FiveTuple> {
    let packet = Ip::parse(packet).ok()?;
    let kind = match packet.source() {
        IpAddr::V4(_) => PORT_UNREACHABLE4,
        IpAddr::V6(_) => PORT_UNREACHABLE6,
    };
    if packet.protocol() != icmp::protocol(&packet) || !packet.payload().starts_with(&kind) {
        return None;
    }
    let Ok(Icmp::Error(quote)) = Icmp::parse(&packet) else {
        return None;
    };
    (quote.protocol == ipv4::UDP).then_some(FiveTuple {
        protocol: Protocol::Udp,
        source: SocketAddr::new(quote.destination, quote.destination_port),
        destination: SocketAddr::new(quote.source, quote.source_port),
    })
}

/// Builds the refusal that takes the place of a reply with these ends.
pub(super) fn build(reply: FiveTuple) -> Option<Vec<u8>> {
    let (server, check) = (reply.source, reply.destination);
    let udp = [check.port(), server.port(), UDP_HEADER_LEN, 0].map(u16::to_be_bytes);
    let udp = udp.as_flattened();
    let message_len = |quote: &[u8]| u16::try_from(icmp::HEADER_LEN + quote.len()).ok();
    match (server.ip(), check.ip()) {
        (IpAddr::V4(server), IpAddr::V4(check)) => {
            let header = |source, destination, protocol, payload_len: u16| Ipv4Header {
                tos: 0,
                total_len: 20 + payload_len,
                identification: 0,
                dont_fragment: false,
                ttl: TTL,
                protocol,
                source,
                destination,
            };
            let inner = header(check, server, ipv4::UDP, UDP_HEADER_LEN);
            let quote = [&inner.bytes()[..], udp].concat();
            let outer = header(server, check, ipv4::ICMP, message_len(&quote)?);
            Some([&outer.bytes()[..], &icmp::port_unreachable(&quote), &quote].concat())
        }
        (IpAddr::V6(server), IpAddr::V6(check)) => {
            let header = |source, destination, next_header, payload_len| Ipv6Header {
                traffic_class: 0,
                payload_len,
                next_header,
                hop_limit: TTL,
                source,
                destination,
            };
            let inner = header(check, server, ipv4::UDP, UDP_HEADER_LEN);
            let quote = [&inner.bytes()[..], udp].concat();
            let outer = header(server, check, ipv6::ICMPV6, message_len(&quote)?);
            let message = icmp::port_unreachable6(&quote, outer.pseudo_header());
            Some([&outer.bytes()[..], &message, &quote].concat())
        }
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_ends_of_its_check() {
        for (source, destination, type_at) in [
            ("247.84.0.2:514", "247.84.0.1:40000", 20),
            ("[2001:2:0:4154::2]:514", "[fe80::4154]:40000", 40),
        ] {
            let reply = FiveTuple {
                protocol: Protocol::Udp,
                source: source.parse().unwrap(),
                destination: destination.parse().unwrap(),
            };
            let mut packet = build(reply).unwrap();
            assert_eq!(parse(&packet), Some(reply));
            assert_eq!(Ip::parse(&packet).unwrap().source(), reply.source.ip());
            packet[type_at + 1] = 0;
            assert_eq!(parse(&packet), None, "no route");
        }
    }
}
