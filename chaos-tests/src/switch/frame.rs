//! A frame as AF_PACKET hands it over: a virtio-net header, then Ethernet.
//!
//! Invariant: both headers are there.

use std::sync::Arc;

use crate::lab::Frames;

/// `struct virtio_net_hdr` (VIRTIO 1.2 §5.1.6), without the number of buffers.
pub(super) const VNET_HEADER_LEN: usize = 10;

const ETHERNET_LEN: usize = 14;
const ETHERTYPE_AT: usize = 12;
const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
/// Sender and target protocol address of ARP over Ethernet and IPv4 (RFC 826), behind the Ethernet header.
const SENDER_AT: usize = ETHERNET_LEN + 14;
const TARGET_AT: usize = ETHERNET_LEN + 24;

/// A frame. Clones share their bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame(Arc<[u8]>);

impl Frame {
    /// Takes what was received, virtio-net header first. `None`: too short to be a frame.
    pub(super) fn new(received: &[u8]) -> Option<Self> {
        (received.len() >= VNET_HEADER_LEN + ETHERNET_LEN).then(|| Self(received.into()))
    }

    /// What is to be sent: the virtio-net header first.
    pub(super) fn with_header(&self) -> &[u8] {
        &self.0
    }

    /// The Ethernet frame.
    fn ethernet(&self) -> &[u8] {
        self.0.get(VNET_HEADER_LEN..).unwrap_or_default()
    }

    /// Whom it is for.
    pub(super) fn destination(&self) -> [u8; 6] {
        self.ethernet().first_chunk().copied().unwrap_or_default()
    }

    /// Who sent it.
    pub(super) fn source(&self) -> [u8; 6] {
        let source = self.ethernet().get(6..12);
        source.and_then(|s| s.try_into().ok()).unwrap_or_default()
    }

    /// Whether it is one of `frames`.
    pub(super) fn is_one_of(&self, frames: Frames) -> bool {
        match frames {
            Frames::All => true,
            Frames::Announcements => self.is_announcement(),
            Frames::LongerThan(bytes) => self.ethernet().len() - ETHERNET_LEN > usize::from(bytes),
        }
    }

    fn is_announcement(&self) -> bool {
        let bytes = self.ethernet();
        let address = |at: usize| bytes.get(at..at + 4);
        bytes.get(ETHERTYPE_AT..ETHERNET_LEN) == Some(&ETHERTYPE_ARP)
            && address(SENDER_AT).is_some()
            && address(SENDER_AT) == address(TARGET_AT)
    }
}
