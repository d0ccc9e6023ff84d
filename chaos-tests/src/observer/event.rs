//! Classifies the frames that an ATM sends as the owner of a VIP. No I/O.

use std::net::Ipv4Addr;

pub use checkers::history::FrameKind as Kind;
use pnet_packet::Packet as _;
use pnet_packet::arp::{ArpHardwareTypes, ArpOperations, ArpPacket};
use pnet_packet::ethernet::{EtherTypes, EthernetPacket};
use pnet_packet::icmpv6::Icmpv6Types;
use pnet_packet::icmpv6::ndp::NeighborAdvertPacket;
use pnet_packet::ip::IpNextHeaderProtocols as Protocols;
use pnet_packet::ipv4::Ipv4Packet;
use pnet_packet::ipv6::Ipv6Packet;

use crate::lab::twin_of;

pub type Mac = [u8; 6];

/// A captured frame that concerns a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// Kernel timestamp of the capture, in nanoseconds since 1970.
    pub at: u64,
    /// Source MAC of the frame.
    pub source: Mac,
    pub vip: Ipv4Addr,
    pub kind: Kind,
    /// The connection of a forwarded packet; `None` for ARP and for transports without ports.
    pub flow: Option<Flow>,
}

/// The connection of a forwarded packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    /// IP protocol number: 6 TCP, 17 UDP.
    pub protocol: u8,
    pub client: Ipv4Addr,
    pub client_port: u16,
    pub service_port: u16,
}

/// The addresses that [`classify`] uses to recognise frames.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    pub vips: Vec<Ipv4Addr>,
    /// The subset of `vips` that are floating. An IPv6 address is represented by its IPv4 twin.
    pub floating: Vec<Ipv4Addr>,
    /// MAC addresses of the ATMs.
    pub atms: Vec<Mac>,
    /// IPv4 addresses of the ATMs, on all of their networks.
    pub addresses: Vec<Ipv4Addr>,
}

/// Bytes of a frame that [`classify`] needs: Ethernet, two IPv4 headers with options, two ports.
pub(crate) const SNAP_BYTES: usize = 14 + 60 + 60 + 4;

/// Returns the event for `frame`, captured at `at`, or `None` if the frame is malformed or concerns
/// no VIP of `scope`.
///
/// Parses with `pnet_packet`, so a bug in the product's parser cannot hide a split brain.
pub fn classify(frame: &[u8], at: u64, scope: &Scope) -> Option<Event> {
    let ethernet = EthernetPacket::new(frame)?;
    let (vip, kind, flow) = match ethernet.get_ethertype() {
        EtherTypes::Arp => arp(ethernet.payload()).map(|(vip, kind)| (vip, kind, None))?,
        EtherTypes::Ipv6 => {
            let sourced = || {
                let source = twin_of(Ipv6Packet::new(ethernet.payload())?.get_source())?;
                let is_floating = scope.floating.contains(&source);
                is_floating.then_some((source, Kind::Sourced))
            };
            let (vip, kind) = advertisement(ethernet.payload()).or_else(sourced)?;
            (vip, kind, None)
        }
        EtherTypes::Ipv4 => {
            let (mut header, mut payload) = ipv4(ethernet.payload())?;
            let mut kind = Kind::Direct;
            if header.get_next_level_protocol() == Protocols::Ipv4 {
                (header, payload) = ipv4(payload)?;
                kind = Kind::Tunnelled;
            } else if scope.atms.contains(&ethernet.get_destination().octets()) {
                kind = Kind::Relayed;
            }
            if scope.addresses.contains(&header.get_source()) {
                kind = Kind::Relayed;
            }
            if scope.floating.contains(&header.get_source()) {
                (header.get_source(), Kind::Sourced, None)
            } else {
                (header.get_destination(), kind, flow(&header, payload))
            }
        }
        _ => return None,
    };
    scope.vips.contains(&vip).then(|| Event {
        at,
        source: ethernet.get_source().octets(),
        vip,
        kind,
        flow,
    })
}

/// Returns the sender and kind of an ARP packet for IPv4 over Ethernet (RFC 826).
fn arp(packet: &[u8]) -> Option<(Ipv4Addr, Kind)> {
    let arp = ArpPacket::new(packet).filter(|arp| {
        arp.get_hardware_type() == ArpHardwareTypes::Ethernet
            && arp.get_protocol_type() == EtherTypes::Ipv4
            && (arp.get_hw_addr_len(), arp.get_proto_addr_len()) == (6, 4)
    })?;
    let sender = arp.get_sender_proto_addr();
    let kind = match (arp.get_target_proto_addr() == sender, arp.get_operation()) {
        (true, ArpOperations::Request | ArpOperations::Reply) => Kind::GratuitousArp,
        (false, ArpOperations::Request) => Kind::ArpRequest,
        (false, ArpOperations::Reply) => Kind::ArpReply,
        _ => return None,
    };
    Some((sender, kind))
}

/// Treats a neighbour advertisement (RFC 4861 §4.4) as ARP for the IPv4 twin of its target.
fn advertisement(packet: &[u8]) -> Option<(Ipv4Addr, Kind)> {
    let ip = Ipv6Packet::new(packet).filter(|ip| ip.get_next_header() == Protocols::Icmpv6)?;
    let advert = NeighborAdvertPacket::new(ip.payload())
        .filter(|advert| advert.get_icmpv6_type() == Icmpv6Types::NeighborAdvert)?;
    let kind = match ip.get_destination().is_multicast() {
        true => Kind::GratuitousArp,
        false => Kind::ArpReply,
    };
    Some((twin_of(advert.get_target_addr())?, kind))
}

/// Splits an IPv4 packet (RFC 791 §3.1) into its header and the captured start of its payload,
/// which is empty for any fragment but the first. Ignores the total length, which GSO may zero.
fn ipv4(bytes: &[u8]) -> Option<(Ipv4Packet<'_>, &[u8])> {
    let header =
        Ipv4Packet::new(bytes).filter(|ip| ip.get_version() == 4 && ip.get_header_length() >= 5)?;
    let payload = bytes.get(usize::from(header.get_header_length()) * 4..);
    let payload = payload.filter(|_| header.get_fragment_offset() == 0);
    Some((header, payload.unwrap_or_default()))
}

fn flow(header: &Ipv4Packet<'_>, payload: &[u8]) -> Option<Flow> {
    let protocol = header.get_next_level_protocol();
    // TCP and UDP both start with the two ports, and the capture may end right after them.
    let [a, b, c, d] = *payload.first_chunk()?;
    matches!(protocol, Protocols::Tcp | Protocols::Udp).then(|| Flow {
        protocol: protocol.0,
        client: header.get_source(),
        client_port: u16::from_be_bytes([a, b]),
        service_port: u16::from_be_bytes([c, d]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observer::probe::{arp_request, gratuitous_arp};
    use Kind::{ArpReply, ArpRequest, Direct, GratuitousArp, Relayed, Sourced, Tunnelled};

    const VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
    const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 80);
    const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 200);
    const ATM: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 1);
    const A: Mac = [2, 0, 10, 1, 0, 1];
    const B: Mac = [2, 0, 10, 1, 0, 2];
    const SERVER: Mac = [2, 0, 10, 1, 0, 11];

    fn scope() -> Scope {
        Scope {
            vips: vec![VIP, FLOATING],
            floating: vec![FLOATING],
            atms: vec![A, B],
            addresses: vec![ATM],
        }
    }

    fn ip(protocol: u8, destination: Ipv4Addr, payload: &[u8]) -> Vec<u8> {
        ip_from(CLIENT, protocol, destination, payload)
    }

    fn ip_from(source: Ipv4Addr, protocol: u8, destination: Ipv4Addr, payload: &[u8]) -> Vec<u8> {
        let mut packet = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0];
        packet.extend(source.octets());
        packet.extend(destination.octets());
        packet.extend(payload);
        packet
    }

    fn ipv6_from(source: Ipv4Addr) -> Vec<u8> {
        let addresses = [source, CLIENT].map(|address| crate::lab::twin(address).octets());
        [&[0x60, 0, 0, 0, 0, 0, 17, 64][..], addresses.as_flattened()].concat()
    }

    fn ethernet(to: Mac, kind: u16, payload: &[u8]) -> Vec<u8> {
        [&to[..], &A, &kind.to_be_bytes(), payload].concat()
    }

    fn to_server(ipv4: &[u8]) -> Vec<u8> {
        ethernet(SERVER, 0x0800, ipv4)
    }

    fn kind(frame: &[u8]) -> Option<Kind> {
        classify(frame, 1, &scope()).map(|e| e.kind)
    }

    #[test]
    fn each_kind_is_told_from_the_others() {
        let ports = [0x9c, 0x40, 0, 25];
        let inner = ip(6, VIP, &ports);
        let other = Ipv4Addr::new(10, 1, 0, 11);
        let mut reply = gratuitous_arp(A, VIP, true);
        reply[38..42].copy_from_slice(&CLIENT.octets());
        let mut request = gratuitous_arp(A, VIP, false);
        request[38..42].copy_from_slice(&CLIENT.octets());
        for (name, frame, expected) in [
            (
                "gratuitous, request form",
                gratuitous_arp(A, VIP, false),
                Some(GratuitousArp),
            ),
            (
                "gratuitous, reply form",
                gratuitous_arp(A, VIP, true),
                Some(GratuitousArp),
            ),
            ("answer", reply, Some(ArpReply)),
            ("question in the VIP's name", request, Some(ArpRequest)),
            ("question about the VIP", arp_request(A, CLIENT, VIP), None),
            (
                "gratuitous for another address",
                gratuitous_arp(A, CLIENT, true),
                None,
            ),
            (
                "tunnelled",
                to_server(&ip(4, other, &inner)),
                Some(Tunnelled),
            ),
            (
                "tunnelled for another address",
                to_server(&ip(4, other, &ip(6, other, &ports))),
                None,
            ),
            ("direct", to_server(&inner), Some(Direct)),
            (
                "relayed to another ATM",
                ethernet(B, 0x0800, &inner),
                Some(Relayed),
            ),
            (
                "an ATM's own question by tunnel",
                to_server(&ip(4, other, &ip_from(ATM, 6, VIP, &ports))),
                Some(Relayed),
            ),
            (
                "an ATM's own question",
                to_server(&ip_from(ATM, 6, VIP, &ports)),
                Some(Relayed),
            ),
            ("other IP", to_server(&ip(6, other, &ports)), None),
            ("IPv6", ethernet(SERVER, 0x86dd, &inner), None),
            (
                "from a floating address",
                to_server(&ip_from(FLOATING, 50, CLIENT, &[])),
                Some(Sourced),
            ),
            (
                "from a floating IPv6 address",
                ethernet(SERVER, 0x86dd, &ipv6_from(FLOATING)),
                Some(Sourced),
            ),
            (
                "the reply of an ATM that is also a server",
                to_server(&ip_from(VIP, 6, CLIENT, &ports)),
                None,
            ),
        ] {
            assert_eq!(kind(&frame), expected, "{name}");
        }
    }

    #[test]
    fn the_flow_is_the_inner_one() {
        let inner = ip(6, VIP, &[0x9c, 0x40, 0, 25]);
        let frame = to_server(&ip(4, Ipv4Addr::new(10, 1, 0, 11), &inner));
        let event = classify(&frame, 7, &scope()).unwrap();
        let flow = Flow {
            protocol: 6,
            client: CLIENT,
            client_port: 40000,
            service_port: 25,
        };
        assert_eq!(
            event,
            Event {
                at: 7,
                source: A,
                vip: VIP,
                kind: Tunnelled,
                flow: Some(flow)
            }
        );
    }

    #[test]
    fn no_prefix_of_a_frame_panics() {
        let inner = ip(6, VIP, &[0x9c, 0x40, 0, 25]);
        let frames = [to_server(&ip(4, VIP, &inner)), gratuitous_arp(A, VIP, true)];
        for frame in frames {
            for length in 0..frame.len() {
                let _ = classify(&frame[..length], 1, &scope());
            }
        }
    }
}
