//! The frames on the site's Ethernet, and the servers that answer them.

use std::net::{Ipv4Addr, SocketAddrV4};

use dataplane_core::MacAddr;
use dataplane_core::testing::{self, ACK, FIN, PSH, Packet, RST, SYN};
use pnet_packet::Packet as _;
use pnet_packet::arp::{ArpOperations, ArpPacket};
use pnet_packet::ethernet::{EtherTypes, EthernetPacket};
use pnet_packet::ip::IpNextHeaderProtocols as Protocols;
use pnet_packet::ipv4::Ipv4Packet;
use pnet_packet::tcp::TcpPacket;
use pnet_packet::udp::UdpPacket;

use crate::site::{ROUTER, rank_of};

/// A TCP segment, with one byte of data if it has PSH. Or a UDP datagram, which has no flags and
/// carries `sequence` as its data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment {
    pub(crate) from: SocketAddrV4,
    pub(crate) to: SocketAddrV4,
    pub(crate) flags: u8,
    pub(crate) sequence: u32,
    pub(crate) acknowledged: u32,
}

impl Segment {
    /// Reads a frame that an ATM has sent. Also returns the host that receives it.
    pub(crate) fn parse(frame: &[u8]) -> Option<(Ipv4Addr, Self)> {
        let link =
            EthernetPacket::new(frame).filter(|it| it.get_ethertype() == EtherTypes::Ipv4)?;
        let [_, _, receiver @ ..] = link.get_destination().octets();
        Some((receiver.into(), Self::parse_ip(link.payload())?))
    }

    fn parse_ip(packet: &[u8]) -> Option<Self> {
        let ip = Ipv4Packet::new(packet)?;
        // TCP has its ports in the same place.
        let udp = UdpPacket::new(ip.payload())?;
        let (flags, sequence, acknowledged) = match ip.get_next_level_protocol() {
            Protocols::Ipv4 => return Self::parse_ip(ip.payload()),
            Protocols::Udp => (0, u32::from_be_bytes(*udp.payload().first_chunk()?), 0),
            Protocols::Tcp => {
                let tcp = TcpPacket::new(ip.payload())?;
                (
                    tcp.get_flags(),
                    tcp.get_sequence(),
                    tcp.get_acknowledgement(),
                )
            }
            _ => return None,
        };
        Some(Self {
            from: SocketAddrV4::new(ip.get_source(), udp.get_source()),
            to: SocketAddrV4::new(ip.get_destination(), udp.get_destination()),
            flags,
            sequence,
            acknowledged,
        })
    }

    /// Builds the frame in which a server, or else the router, sends this to `atm`.
    pub(crate) fn frame(&self, atm: Ipv4Addr) -> Vec<u8> {
        let [from, to] = [self.from, self.to].map(|it| (*it.ip(), it.port()));
        let data: &[u8] = if self.flags & PSH == 0 { b"" } else { b"?" };
        let packet = match self.flags {
            0 => Packet::udp(from, to, &self.sequence.to_be_bytes()),
            flags => Packet::tcp(from, to, flags, data).with(|packet| {
                packet.payload[4..8].copy_from_slice(&self.sequence.to_be_bytes());
                packet.payload[8..12].copy_from_slice(&self.acknowledged.to_be_bytes());
                packet.set_tcp_checksum();
            }),
        };
        let sender = rank_of(from.0).map_or(ROUTER, |_| from.0);
        packet.frame(mac(sender), mac(atm))
    }

    /// Returns a segment in the other direction, with the sequence number that this one expects.
    pub(crate) const fn reply(&self, flags: u8) -> Self {
        Self {
            from: self.to,
            to: self.from,
            flags,
            sequence: self.acknowledged,
            acknowledged: self.sequence.wrapping_add(1),
        }
    }

    /// Returns the reply of the server with this rank.
    ///
    /// As with a SYN cookie, its sequence number is derived from the server and its peer. So a
    /// connection is reset if it reaches another server, or comes from another port.
    pub(crate) fn serve(&self, rank: u8) -> Option<Self> {
        let peer = self.from.ip().to_bits() ^ u32::from(self.from.port());
        let cookie = peer << 8 | u32::from(rank);
        let (flags, sequence) = match self.flags {
            0 => (0, self.sequence),
            SYN => (SYN | ACK, cookie),
            flags if flags & (PSH | FIN) == 0 => return None,
            flags if self.acknowledged == cookie + 1 => (flags & !PSH, cookie + 1),
            _ => (RST, self.acknowledged),
        };
        Some(Self {
            sequence,
            ..self.reply(flags)
        })
    }

    /// Returns the rank of the server that has sent this SYN-ACK.
    pub(crate) const fn server(&self) -> u8 {
        self.sequence.to_le_bytes()[0]
    }
}

/// Returns the reply if `frame` is an ARP request for a server or the router.
pub(crate) fn answer_arp(frame: &[u8]) -> Option<Vec<u8>> {
    let link = EthernetPacket::new(frame).filter(|it| it.get_ethertype() == EtherTypes::Arp)?;
    let arp = ArpPacket::new(link.payload())?;
    let (atm, host) = (arp.get_sender_proto_addr(), arp.get_target_proto_addr());
    let exists = host == ROUTER || rank_of(host).is_some();
    (exists && arp.get_operation() == ArpOperations::Request)
        .then(|| testing::arp((mac(host), mac(atm)), 2, (mac(host), host), (mac(atm), atm)))
}

pub(crate) const fn mac(host: Ipv4Addr) -> MacAddr {
    let [a, b, c, d] = host.octets();
    MacAddr([2, 0, a, b, c, d])
}
