//! A frame as AF_PACKET delivers it: a virtio-net header, then Ethernet.
//!
//! Invariant: both headers are present.

use std::sync::Arc;

use pnet_packet::Packet as _;
use pnet_packet::arp::ArpPacket;
use pnet_packet::ethernet::{EtherTypes, EthernetPacket};
use pnet_packet::ip::IpNextHeaderProtocols::Tcp;
use pnet_packet::ipv4::Ipv4Packet;
use pnet_packet::ipv6::Ipv6Packet;
use pnet_packet::tcp::TcpPacket;

use crate::lab::{Frames, PEER_PORT};

/// The size of `struct virtio_net_hdr` (VIRTIO 1.2 §5.1.6), without the `num_buffers` field.
pub(super) const VNET_HEADER_LEN: usize = 10;

/// A frame. Clones share their bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame(Arc<[u8]>);

impl Frame {
    /// Wraps received bytes, starting with the virtio-net header. Returns `None` if they are too
    /// short.
    pub(super) fn new(received: &[u8]) -> Option<Self> {
        EthernetPacket::new(received.get(VNET_HEADER_LEN..)?).map(|_| Self(received.into()))
    }

    /// Returns the bytes to send, including the virtio-net header.
    pub(super) fn with_header(&self) -> &[u8] {
        &self.0
    }

    fn ethernet(&self) -> EthernetPacket<'_> {
        EthernetPacket::new(&self.0[VNET_HEADER_LEN..]).expect("`new` checked the length")
    }

    pub(super) fn destination(&self) -> [u8; 6] {
        self.ethernet().get_destination().octets()
    }

    pub(super) fn source(&self) -> [u8; 6] {
        self.ethernet().get_source().octets()
    }

    pub(super) fn is_one_of(&self, frames: Frames) -> bool {
        let ethernet = self.ethernet();
        match frames {
            Frames::All => true,
            Frames::Announcements => {
                ethernet.get_ethertype() == EtherTypes::Arp
                    && ArpPacket::new(ethernet.payload()).is_some_and(|arp| {
                        arp.get_sender_proto_addr() == arp.get_target_proto_addr()
                    })
            }
            Frames::LongerThan(bytes) => ethernet.payload().len() > usize::from(bytes),
            Frames::PeerPort => tcp_ports(&ethernet).is_some_and(|it| it.contains(&PEER_PORT)),
        }
    }
}

/// Returns the source and destination port if `ethernet` carries TCP.
fn tcp_ports(ethernet: &EthernetPacket<'_>) -> Option<[u16; 2]> {
    let packet = ethernet.payload();
    let header_len = match ethernet.get_ethertype() {
        EtherTypes::Ipv4 => Ipv4Packet::new(packet)
            .filter(|ip| ip.get_next_level_protocol() == Tcp)
            .map(|ip| usize::from(ip.get_header_length()) * 4),
        EtherTypes::Ipv6 => Ipv6Packet::new(packet)
            .filter(|ip| ip.get_next_header() == Tcp)
            .map(|_| Ipv6Packet::minimum_packet_size()),
        _ => None,
    };
    let tcp = TcpPacket::new(packet.get(header_len?..)?)?;
    Some([tcp.get_source(), tcp.get_destination()])
}
