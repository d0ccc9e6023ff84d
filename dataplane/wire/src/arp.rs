//! ARP for IPv4 over Ethernet (RFC 826).

use std::net::Ipv4Addr;

use crate::ethernet::{self, Ethernet};
use crate::word;
use crate::{MacAddr, Malformed};

/// The size of an ARP packet for IPv4 over Ethernet.
pub(crate) const PACKET_LEN: usize = 28;
/// The size of an ARP frame without padding.
pub const FRAME_LEN: usize = ethernet::HEADER_LEN + PACKET_LEN;

/// The ARP opcode: `ares_op$REQUEST` or `ares_op$REPLY` in RFC 826.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Request,
    Reply,
}

/// A parsed ARP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arp {
    pub operation: Operation,
    pub sender_mac: MacAddr,
    pub sender: Ipv4Addr,
    pub target_mac: MacAddr,
    pub target: Ipv4Addr,
}

/// Returns the sender and target IP addresses of an unvalidated packet, or `None` if it is too
/// short.
pub fn addresses(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let packet = packet.first_chunk::<PACKET_LEN>()?;
    Some((address(packet, 14), address(packet, 24)))
}

impl Arp {
    /// Parses a packet. Fails unless it is a request or reply for IPv4 over Ethernet, from a
    /// unicast MAC address.
    pub fn parse(packet: &[u8]) -> Result<Self, Malformed> {
        let packet = packet
            .first_chunk::<PACKET_LEN>()
            .ok_or(Malformed::Truncated)?;
        if packet[..6] != [0, 1, 8, 0, 6, 4] {
            return Err(Malformed::Arp);
        }
        let operation = match word(packet, 6) {
            1 => Operation::Request,
            2 => Operation::Reply,
            _ => return Err(Malformed::Arp),
        };
        let sender_mac = mac(packet, 8);
        if sender_mac.is_group() || sender_mac == MacAddr::ZERO {
            return Err(Malformed::Arp);
        }
        Ok(Self {
            operation,
            sender_mac,
            sender: address(packet, 14),
            target_mac: mac(packet, 18),
            target: address(packet, 24),
        })
    }

    /// Encodes the packet as an Ethernet frame from `sender_mac` to `destination`.
    pub fn frame(&self, destination: MacAddr) -> [u8; FRAME_LEN] {
        let mut frame = [0; FRAME_LEN];
        let link = Ethernet {
            destination,
            source: self.sender_mac,
            ethertype: ethernet::ARP,
        };
        frame[..14].copy_from_slice(&link.bytes());
        frame[14..20].copy_from_slice(&[0, 1, 8, 0, 6, 4]);
        frame[21] = match self.operation {
            Operation::Request => 1,
            Operation::Reply => 2,
        };
        frame[22..28].copy_from_slice(&self.sender_mac.0);
        frame[28..32].copy_from_slice(&self.sender.octets());
        frame[32..38].copy_from_slice(&self.target_mac.0);
        frame[38..42].copy_from_slice(&self.target.octets());
        frame
    }
}

const fn address(packet: &[u8; PACKET_LEN], at: usize) -> Ipv4Addr {
    Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3])
}

const fn mac(packet: &[u8; PACKET_LEN], at: usize) -> MacAddr {
    MacAddr([
        packet[at],
        packet[at + 1],
        packet[at + 2],
        packet[at + 3],
        packet[at + 4],
        packet[at + 5],
    ])
}
