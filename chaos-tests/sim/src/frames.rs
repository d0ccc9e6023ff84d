//! Builds the frames of simulated clients and servers, and classifies the frames that ATMs send.

use std::net::Ipv4Addr;

use dataplane_core::MacAddr;
use dataplane_core::testing::{Packet, RST, arp};

use crate::configuration::{self, PORT, ROUTER_MAC, TIE_BREAKER};
use crate::shape::Method;

pub(crate) use dataplane_core::testing::{ACK, FIN, SYN};

/// IP protocol numbers.
const ICMP: u8 = 1;
const IPIP: u8 = 4;
const TCP: u8 = 6;
const UDP: u8 = 17;

pub(crate) type Endpoint = (Ipv4Addr, u16);

/// A client's TCP segment, or a UDP datagram with the flags and sequence number in its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) client: Endpoint,
    /// The index of the virtual host.
    pub(crate) host: usize,
    pub(crate) flags: u8,
    pub(crate) sequence: u32,
}

/// The kind of a frame that an ATM has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// An ARP request from the ATM's own address, or an ARP probe with no sender address.
    ArpRequest {
        target: Ipv4Addr,
        sender: (MacAddr, Ipv4Addr),
    },
    /// Gratuitous ARP for a VIP or the gateway address.
    ArpClaim { address: Ipv4Addr },
    /// An ARP reply for the ATM's own address, which carries a message to other ATMs.
    Beacon,
    /// An echo request with a beacon, which the tie-breaker is to carry to the address `to`.
    RoutedBeacon { to: Ipv4Addr },
    /// A client's packet, in the form that its server's forwarding method requires.
    Forwarded { server: u8, segment: Segment },
    /// A client's packet that no server would accept.
    Misdirected { to: MacAddr, segment: Segment },
    /// The reply of a `nat` server, translated for the client.
    Reply { client: Endpoint, host: usize },
    /// An RST sent to a client for an unknown connection.
    Reset { client: Endpoint },
    /// A packet that is relayed to another ATM.
    Relayed { atm: usize },
    /// Any other frame. Only the lease holder may send these.
    Other,
}

/// Builds a frame with a client's packet for its VIP, addressed to the MAC address `to`.
pub(crate) fn to_vip(to: MacAddr, segment: Segment, is_udp: bool) -> Vec<u8> {
    let host = segment.host;
    let vip = (configuration::vip(host), configuration::port(host));
    build([to, ROUTER_MAC], [segment.client, vip], segment, is_udp)
}

/// Builds a `nat` server's reply to the first packet of a connection.
pub(crate) fn from_server(to: MacAddr, server: u8, first: Segment, is_udp: bool) -> Vec<u8> {
    let own = (
        configuration::server(server),
        configuration::port(first.host),
    );
    let (macs, flags) = ([to, configuration::server_mac(server)], SYN | ACK);
    build(
        macs,
        [own, first.client],
        Segment { flags, ..first },
        is_udp,
    )
}

/// Builds a frame with 20 bytes of TCP or UDP. The flags are at the same offset in both.
fn build(macs: [MacAddr; 2], [from, to]: [Endpoint; 2], data: Segment, is_udp: bool) -> Vec<u8> {
    let mut segment = vec![0; 20];
    segment[0..2].copy_from_slice(&from.1.to_be_bytes());
    segment[2..4].copy_from_slice(&to.1.to_be_bytes());
    (segment[12], segment[13]) = (5 << 4, data.flags);
    let (protocol, checksum_at) = if is_udp {
        segment[5] = 20;
        segment[8..12].copy_from_slice(&data.sequence.to_be_bytes());
        (UDP, 6)
    } else {
        segment[4..8].copy_from_slice(&data.sequence.to_be_bytes());
        segment[11] = u8::from(data.flags == SYN | ACK);
        (TCP, 16)
    };
    Packet::new(from.0, to.0, protocol, segment)
        .with(|packet| packet.seal(checksum_at))
        .frame(macs[1], macs[0])
}

/// Builds an ARP reply (RFC 826).
pub(crate) fn arp_reply(sender: (MacAddr, Ipv4Addr), target: (MacAddr, Ipv4Addr)) -> Vec<u8> {
    arp((sender.0, target.0), 2, sender, target)
}

/// Builds a broadcast ARP request.
pub(crate) fn arp_request(sender: (MacAddr, Ipv4Addr), target: Ipv4Addr) -> Vec<u8> {
    let mut frame = arp_reply(sender, (MacAddr::BROADCAST, target));
    frame[21] = 1;
    frame
}

/// Returns the frame in which the tie-breaker passes on an IPv4 packet to the MAC address `to`.
pub(crate) fn route(frame: &[u8], to: MacAddr) -> Vec<u8> {
    let mut frame = [&to.0[..], &TIE_BREAKER.0.0, &frame[12..]].concat();
    // The checksum rises as the TTL falls (RFC 1141).
    frame[22] -= 1;
    let (sum, carries) = u16::from_be_bytes([frame[24], frame[25]]).overflowing_add(0x100);
    frame[24..26].copy_from_slice(&(sum + u16::from(carries)).to_be_bytes());
    frame
}

/// Returns true if `frame` is an ARP packet that reaches the host with the MAC address `mac`.
pub(crate) fn is_arp_for(frame: &[u8], mac: MacAddr) -> bool {
    let is_to = |to: MacAddr| frame.starts_with(&to.0);
    frame.get(12..14) == Some(&[8, 6]) && (is_to(mac) || is_to(MacAddr::BROADCAST))
}

pub(crate) fn classify(frame: &[u8]) -> FrameKind {
    let kind = match bytes(frame, 12) {
        Some([8, 6]) => classify_arp(&frame[14..]),
        Some([8, 0]) => bytes(frame, 0).and_then(|to| classify_ip(MacAddr(to), &frame[14..])),
        _ => None,
    };
    kind.unwrap_or(FrameKind::Other)
}

fn classify_arp(arp: &[u8]) -> Option<FrameKind> {
    let (sender, target) = (address(arp, 14)?, address(arp, 24)?);
    if configuration::is_virtual(sender) {
        return (sender == target).then_some(FrameKind::ArpClaim { address: sender });
    }
    let sender = (MacAddr(bytes(arp, 8)?), sender);
    match bytes(arp, 6)? {
        [0, 1] => Some(FrameKind::ArpRequest { target, sender }),
        [0, 2] => Some(FrameKind::Beacon),
        _ => None,
    }
}

fn classify_ip(to: MacAddr, outer: &[u8]) -> Option<FrameKind> {
    if to == TIE_BREAKER.0
        && *outer.get(9)? == ICMP
        && !configuration::is_virtual(address(outer, 12)?)
    {
        let to = address(outer, 16)?;
        return Some(FrameKind::RoutedBeacon { to });
    }
    // The reply to a probe goes to an ATM too.
    if let Some(atm) = configuration::atm_of(to)
        && !(configuration::is_virtual(address(outer, 12)?)
            && address(outer, 16)? == configuration::atm(atm, 0))
    {
        return Some(FrameKind::Relayed { atm });
    }
    let is_tunnelled = *outer.get(9)? == IPIP;
    let ip = outer.get(20 * usize::from(is_tunnelled)..)?;
    let (source, destination, data) = (address(ip, 12)?, address(ip, 16)?, ip.get(20..40)?);
    let sequence_at = match ip[9] {
        TCP => 4,
        UDP => 8,
        _ => return None,
    };
    let (from_port, to_port) = (bytes(data, 0)?, bytes(data, 2)?);
    let (from_port, to_port) = (u16::from_be_bytes(from_port), u16::from_be_bytes(to_port));
    // A probe of a `nat` server has the VIP as its source.
    if configuration::is_virtual(source) && data[13] != SYN {
        let (client, host) = ((destination, to_port), from_port.checked_sub(PORT)?.into());
        let reply = (data[13] == SYN | ACK).then_some(FrameKind::Reply { client, host });
        return reply.or((data[13] == RST).then_some(FrameKind::Reset { client }));
    }
    let segment = Segment {
        client: (source, from_port),
        host: to_port.checked_sub(PORT)?.into(),
        flags: data[13],
        sequence: u32::from_be_bytes(bytes(data, sequence_at)?),
    };
    let (vip, outer_destination) = (configuration::vip(segment.host), address(outer, 16)?);
    let accepts = |server: &u8| {
        let own = configuration::server(*server);
        let wanted = match configuration::server_method(*server) {
            Method::Tunnel => (true, own, vip),
            Method::Nat => (false, own, own),
            Method::Direct | Method::Mixed => (false, vip, vip),
        };
        let found = (is_tunnelled, outer_destination, destination);
        configuration::server_mac(*server) == to && found == wanted
    };
    Some(match (0..configuration::SERVERS).find(accepts) {
        Some(server) => FrameKind::Forwarded { server, segment },
        None => FrameKind::Misdirected { to, segment },
    })
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Option<[u8; N]> {
    packet.get(at..)?.first_chunk().copied()
}

fn address(packet: &[u8], at: usize) -> Option<Ipv4Addr> {
    bytes::<4>(packet, at).map(Ipv4Addr::from)
}
