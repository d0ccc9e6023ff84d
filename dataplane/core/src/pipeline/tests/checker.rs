//! Validates frames with `pnet_packet`, as a second opinion on `dataplane-wire`.

use std::net::IpAddr;

use pnet_packet::ip::IpNextHeaderProtocol;
use pnet_packet::ip::IpNextHeaderProtocols as Protocols;
use pnet_packet::ipv4::{self, Ipv4Flags, Ipv4Packet, MutableIpv4Packet};
use pnet_packet::ipv6::{ExtensionPacket, FragmentPacket, Ipv6Packet};
use pnet_packet::udp::UdpPacket;
use pnet_packet::util;

use crate::{Checksum, Offload};

/// A parsed IP packet.
#[derive(Debug)]
pub(super) struct Packet<'a> {
    pub(super) protocol: IpNextHeaderProtocol,
    /// For a fragment, its offset in bytes and whether more follow.
    pub(super) fragment: Option<(usize, bool)>,
    /// The IPv4 identification, or the one in an IPv6 fragment header.
    pub(super) id: u32,
    /// The length of all IP headers.
    pub(super) header_len: usize,
    pub(super) dont_fragment: bool,
    addresses: (IpAddr, IpAddr),
    pub(super) payload: &'a [u8],
    pub(super) padding: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Parses an IP packet. Checks the IPv4 header checksum, and the lengths, which `pnet_packet`
    /// would silently clamp.
    pub(super) fn read(bytes: &'a [u8]) -> Result<Self, &'static str> {
        let ip = Ipv4Packet::new(bytes).ok_or("truncated IP header")?;
        match ip.get_version() {
            4 => {}
            6 => return Self::v6(bytes),
            _ => return Err("IP version"),
        }
        let header_len = usize::from(ip.get_header_length()) * 4;
        let len = usize::from(ip.get_total_length());
        let payload = bytes.get(header_len..len).filter(|_| header_len >= 20);
        let payload = payload.ok_or("IPv4 lengths")?;
        if util::checksum(&bytes[..header_len], NO_FIELD) != 0 {
            return Err("IPv4 header checksum");
        }
        let more = ip.get_flags() & Ipv4Flags::MoreFragments != 0;
        let fragment = (usize::from(ip.get_fragment_offset()) * 8, more);
        Ok(Self {
            protocol: ip.get_next_level_protocol(),
            fragment: (fragment != (0, false)).then_some(fragment),
            id: ip.get_identification().into(),
            header_len,
            dont_fragment: ip.get_flags() & Ipv4Flags::DontFragment != 0,
            addresses: (ip.get_source().into(), ip.get_destination().into()),
            payload,
            padding: &bytes[len..],
        })
    }

    fn v6(bytes: &'a [u8]) -> Result<Self, &'static str> {
        let ip = Ipv6Packet::new(bytes).ok_or("truncated IP header")?;
        let len = 40 + usize::from(ip.get_payload_length());
        let (packet, padding) = bytes.split_at_checked(len).ok_or("IPv6 length")?;
        let (mut protocol, mut at, mut fragment, mut id) = (ip.get_next_header(), 40, None, 0);
        // Hop-by-hop, routing, fragment and destination options (RFC 8200 §4.1).
        while matches!(protocol.0, 0 | 43 | 44 | 60) && fragment.is_none() {
            let header = packet.get(at..at + 8).ok_or("IPv6 extension header")?;
            let extension = ExtensionPacket::new(header).unwrap();
            if protocol == Protocols::Ipv6Frag {
                let header = FragmentPacket::new(header).unwrap();
                let word = header.get_fragment_offset_with_flags();
                fragment = (word & 0xfff9 != 0).then_some((usize::from(word & !7), word & 1 != 0));
                id = header.get_id();
            } else {
                at += usize::from(extension.get_hdr_ext_len()) * 8;
            }
            (protocol, at) = (extension.get_next_header(), at + 8);
        }
        Ok(Self {
            protocol,
            fragment,
            id,
            header_len: at,
            dont_fragment: true,
            addresses: (ip.get_source().into(), ip.get_destination().into()),
            payload: packet.get(at..).ok_or("IPv6 extension header length")?,
            padding,
        })
    }

    /// Checks the transport checksum, or the inner packet of a tunnel. Fragments always pass.
    fn check_payload(&self) -> Result<(), &'static str> {
        let (payload, v6) = (self.payload, self.addresses.0.is_ipv6());
        let udp_checksum = UdpPacket::new(payload).map(|udp| udp.get_checksum());
        match self.protocol {
            _ if self.fragment.is_some() => return Ok(()),
            Protocols::Ipv4 | Protocols::Ipv6 => return check_packet(payload),
            // The UDP checksum is optional in IPv4 (RFC 768), but not in IPv6 (RFC 8200 §8.1).
            Protocols::Udp if udp_checksum == Some(0) && !v6 => return Ok(()),
            Protocols::Udp if udp_checksum == Some(0) => return Err("UDP without checksum"),
            Protocols::Udp if !self.is_whole_udp() => return Err("UDP length"),
            Protocols::Tcp if payload.len() < 20 => return Err("TCP length"),
            Protocols::Icmp if payload.is_empty() && !v6 => return Err("ICMP length"),
            Protocols::Icmp if !v6 => {}
            Protocols::Icmpv6 if v6 => {}
            Protocols::Tcp | Protocols::Udp => {}
            _ => return Ok(()),
        }
        match self.checksum(payload, NO_FIELD) {
            0 => Ok(()),
            _ => Err("transport checksum"),
        }
    }

    fn is_whole_udp(&self) -> bool {
        let udp = UdpPacket::new(self.payload);
        udp.is_some_and(|udp| usize::from(udp.get_length()) == self.payload.len())
    }

    /// Returns the transport checksum of `data`, skipping the 16-bit word at index `skip`.
    fn checksum(&self, data: &[u8], skip: usize) -> u16 {
        match (self.addresses, self.protocol) {
            (_, Protocols::Icmp) => util::checksum(data, skip),
            ((IpAddr::V4(from), IpAddr::V4(to)), next) => {
                util::ipv4_checksum(data, skip, &[], &from, &to, next)
            }
            ((IpAddr::V6(from), IpAddr::V6(to)), next) => {
                util::ipv6_checksum(data, skip, &[], &from, &to, next)
            }
            _ => unreachable!("both addresses come from one header"),
        }
    }

    /// Returns the offset of the transport checksum in the payload of an unfragmented packet.
    fn checksum_at(&self) -> Option<usize> {
        match (self.protocol, self.payload.len()) {
            _ if self.fragment.is_some() => None,
            (Protocols::Tcp, 20..) => Some(16),
            (Protocols::Udp, 8..) => Some(6),
            (Protocols::Icmp | Protocols::Icmpv6, 8..) => Some(2),
            _ => None,
        }
    }
}

/// Makes `pnet_packet` sum the checksum field too, so that valid data yields zero.
const NO_FIELD: usize = usize::MAX;

/// Checks every length and checksum of a sent frame, and that no bytes follow the packet.
pub(super) fn check(frame: &[u8]) -> Result<(), &'static str> {
    match frame.get(12..14) {
        Some([0x08, 0x00] | [0x86, 0xdd]) => check_packet(&frame[14..]),
        Some([0x08, 0x06]) if frame.len() == 42 => Ok(()),
        _ => Err("Ethernet type"),
    }
}

/// Checks only the outermost IP header, for a frame whose contents arrived corrupted.
pub(super) fn check_outside(frame: &[u8]) -> Result<(), &'static str> {
    match frame.get(12..14) {
        Some([0x08, 0x06]) => Ok(()),
        _ => Packet::read(&frame[14..]).map(|_packet| ()),
    }
}

fn check_packet(bytes: &[u8]) -> Result<(), &'static str> {
    let packet = Packet::read(bytes)?;
    if !packet.padding.is_empty() {
        return Err("bytes after the packet");
    }
    packet.check_payload()
}

/// Returns whether a received frame is valid, allowing for a partial checksum.
pub(super) fn is_right(frame: &[u8], offload: Offload) -> bool {
    let Some([0x08, 0x00] | [0x86, 0xdd]) = frame.get(12..14) else {
        return true;
    };
    let Ok(packet) = Packet::read(&frame[14..]) else {
        return false;
    };
    match offload.checksum {
        Checksum::Complete => packet.check_payload().is_ok(),
        Checksum::Partial { start, offset } => {
            let Some(at) = packet.checksum_at() else {
                return false;
            };
            let pseudo_header = !packet.checksum(&vec![0; packet.payload.len()], 0);
            usize::from(start) == 14 + packet.header_len
                && usize::from(offset) == at
                && packet.payload[at..at + 2] == pseudo_header.to_be_bytes()
                && (packet.protocol != Protocols::Udp || packet.is_whole_udp())
        }
    }
}

/// Repairs the checksums of a modified frame, so that it gets further into the forwarder.
pub(super) fn reseal(frame: &mut [u8]) {
    if frame.get(12..14) == Some(&[8, 0])
        && let Some(mut ip) = MutableIpv4Packet::new(&mut frame[14..])
    {
        ip.set_checksum(ipv4::checksum(&ip.to_immutable()));
    }
    let bytes = frame.get(14..).unwrap_or_default();
    let Ok(packet) = Packet::read(bytes) else {
        return;
    };
    let Some(at) = packet.checksum_at() else {
        return;
    };
    let checksum = match packet.checksum(packet.payload, at / 2) {
        0 if packet.protocol == Protocols::Udp => 0xffff,
        checksum => checksum,
    };
    let at = 14 + packet.header_len + at;
    frame[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
}

/// Tests the checker itself: it must detect a change to any byte, even inside a tunnel.
#[test]
fn every_damage_is_found() {
    use super::*;
    use crate::testing::{Packet, Packet6};
    let to = (VIP, 53);
    for packet in [
        Packet::tcp((CLIENT, 1), to, ACK, b"odd"),
        Packet::udp((CLIENT, 1), to, b"odd"),
        Packet::icmp(CLIENT, VIP, 8, 0, [0; 4], b"odd"),
    ] {
        for packet in [packet.clone(), packet.in_tunnel(ATM_ADDRESS, SERVERS[0], 7)] {
            let sound = packet.frame(ROUTER, ATM);
            assert_eq!(check(&sound), Ok(()));
            for at in 14..sound.len() {
                let mut damaged = sound.clone();
                damaged[at] ^= 0x10;
                assert!(check(&damaged).is_err(), "byte {at} of {packet:?}");
            }
            let mut resealed = packet.frame(ROUTER, ATM);
            resealed[24] ^= 0xff;
            reseal(&mut resealed);
            assert_eq!(resealed, sound);
        }
    }
    let six = Packet6::udp((ipv6::CLIENT6, 1), (ipv6::VIP6, 53), b"odd");
    let sound = six.frame(ROUTER, ATM);
    assert_eq!(check(&sound), Ok(()));
    // Every field but the traffic class, flow label and hop limit is a length or is checksummed.
    for at in (18..20).chain(22..sound.len()) {
        let mut damaged = sound.clone();
        damaged[at] ^= 0x10;
        assert!(check(&damaged).is_err(), "byte {at}");
    }
}
