//! Builds the frames of simulated clients and servers, and classifies the frames that ATMs send.

use std::net::Ipv4Addr;

use dataplane_core::MacAddr;

use crate::configuration::{self, FLOATING, GATEWAY, PORT, VIP};

/// TCP flags (RFC 9293 section 3.1).
pub(crate) const FIN: u8 = 0x01;
pub(crate) const SYN: u8 = 0x02;
const RST: u8 = 0x04;
pub(crate) const ACK: u8 = 0x10;

/// A client's address and port.
pub(crate) type Endpoint = (Ipv4Addr, u16);

/// A client's TCP segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) client: Endpoint,
    pub(crate) flags: u8,
    pub(crate) sequence: u32,
}

/// The kind of a frame that an ATM has sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// An ARP request from the ATM's own address, or a probe from no address.
    ArpRequest {
        target: Ipv4Addr,
        sender: (MacAddr, Ipv4Addr),
    },
    /// Gratuitous ARP for the VIP or the gateway address.
    ArpClaim { address: Ipv4Addr },
    /// An ARP reply for the ATM's own address, which carries a message to other ATMs.
    Beacon,
    /// A client's packet, forwarded to a server.
    Forwarded { to: MacAddr, segment: Segment },
    /// The RST that tells a client that its connection is unknown.
    Reset { client: Endpoint },
    /// A client's packet, relayed to another ATM.
    Relayed { to: MacAddr },
    /// Any other frame. Only the lease holder may send these.
    Other,
}

/// Builds a frame with a client's TCP packet for the VIP, addressed to the MAC address `to`.
pub(crate) fn to_vip(to: MacAddr, packet: Segment) -> Vec<u8> {
    let client = packet.client;
    let mut segment = vec![0; 20];
    segment[0..2].copy_from_slice(&client.1.to_be_bytes());
    segment[2..4].copy_from_slice(&PORT.to_be_bytes());
    segment[4..8].copy_from_slice(&packet.sequence.to_be_bytes());
    segment[12] = 5 << 4;
    segment[13] = packet.flags;
    let mut pseudo = [client.0.octets(), VIP.octets()].concat();
    pseudo.extend([0, 6, 0, 20]);
    pseudo.extend(&segment);
    let checksum = !sum(&pseudo);
    segment[16..18].copy_from_slice(&checksum.to_be_bytes());
    let mut header = vec![0x45, 0, 0, 40, 0, 1, 0x40, 0, 61, 6, 0, 0];
    header.extend(client.0.octets());
    header.extend(VIP.octets());
    let checksum = !sum(&header);
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
    let link = [&to.0[..], &[2, 0, 0, 0, 2, 1], &[8, 0]].concat();
    [link, header, segment].concat()
}

/// Builds an ARP reply (RFC 826).
pub(crate) fn arp_reply(sender: (MacAddr, Ipv4Addr), target: (MacAddr, Ipv4Addr)) -> Vec<u8> {
    [
        &target.0.0[..],
        &sender.0.0,
        &[8, 6, 0, 1, 8, 0, 6, 4, 0, 2],
        &sender.0.0,
        &sender.1.octets(),
        &target.0.0,
        &target.1.octets(),
    ]
    .concat()
}

/// Returns the index of the ATM that has this MAC address.
pub(crate) fn atm_of(mac: MacAddr) -> Option<usize> {
    (0..configuration::ATMS_MAX).find(|index| configuration::atm_mac(*index) == mac)
}

/// Returns true if `frame` is an ARP packet that reaches the host with the MAC address `mac`.
pub(crate) fn is_arp_for(frame: &[u8], mac: MacAddr) -> bool {
    let is_to = |to: MacAddr| frame.starts_with(&to.0);
    frame.get(12..14) == Some(&[8, 6]) && (is_to(mac) || is_to(MacAddr::BROADCAST))
}

pub(crate) fn classify(frame: &[u8]) -> FrameKind {
    let ip_at = |at: usize| -> Option<Ipv4Addr> {
        let octets: [u8; 4] = frame.get(at..at + 4)?.try_into().ok()?;
        Some(octets.into())
    };
    let mac_at = |at: usize| -> Option<MacAddr> {
        let octets: [u8; 6] = frame.get(at..at + 6)?.try_into().ok()?;
        Some(MacAddr(octets))
    };
    match frame.get(12..14) {
        Some([8, 6]) => match (frame.get(20..22), mac_at(22), ip_at(28), ip_at(38)) {
            (_, _, Some(address @ (VIP | GATEWAY)), Some(target)) if target == address => {
                FrameKind::ArpClaim { address }
            }
            (_, _, Some(VIP | GATEWAY | FLOATING), _) => FrameKind::Other,
            (Some([0, 2]), ..) => FrameKind::Beacon,
            (Some([0, 1]), Some(mac), Some(sender), Some(target)) => FrameKind::ArpRequest {
                target,
                sender: (mac, sender),
            },
            _ => FrameKind::Other,
        },
        Some([8, 0]) => match (mac_at(0), ip_at(26), ip_at(30), frame.get(34..48)) {
            (Some(to), Some(_), Some(VIP), Some(_)) if atm_of(to).is_some() => {
                FrameKind::Relayed { to }
            }
            (Some(to), Some(client), Some(destination), Some(tcp))
                if frame.get(23) == Some(&6) && configuration::is_served(destination) =>
            {
                let segment = Segment {
                    client: (client, u16::from_be_bytes([tcp[0], tcp[1]])),
                    flags: tcp[13],
                    sequence: u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]),
                };
                FrameKind::Forwarded { to, segment }
            }
            (_, Some(VIP), Some(client), Some(tcp))
                if frame.get(23) == Some(&6) && tcp[13] == RST =>
            {
                let client = (client, u16::from_be_bytes([tcp[2], tcp[3]]));
                FrameKind::Reset { client }
            }
            _ => FrameKind::Other,
        },
        _ => FrameKind::Other,
    }
}

/// Computes the one's complement sum (RFC 1071 section 4.1) of an even number of bytes.
fn sum(bytes: &[u8]) -> u16 {
    let fold = |sum: u32| (sum & 0xffff) + (sum >> 16);
    let total = bytes.chunks_exact(2).fold(0, |total, pair| {
        fold(total + u32::from(u16::from_be_bytes([pair[0], pair[1]])))
    });
    u16::try_from(fold(total)).unwrap_or(u16::MAX)
}
