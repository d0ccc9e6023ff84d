//! Parsers, builders and checksums for Ethernet, ARP, IP, ICMP, TCP and UDP.
//!
//! A packet is validated once, by the constructor of its view. The accessors rely on that, and
//! cannot panic. The crate has no dependencies and no load-balancing logic.

pub mod arp;
pub mod beacon;
pub mod checksum;
pub mod ethernet;
pub mod icmp;
pub mod ip;
pub mod ipv4;
pub mod ipv6;
pub mod nd;
pub mod peek;
pub mod ping;
pub mod summary;
pub mod tcp;
pub mod udp;

pub use ethernet::MacAddr;

/// The reason why a frame is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Malformed {
    /// The frame is shorter than its headers.
    Truncated,
    /// The IP version is wrong.
    Version,
    /// The IP or TCP header length is invalid.
    HeaderLength,
    /// The IP or UDP length does not match the frame.
    TotalLength,
    /// The checksum of the IPv4 header, or of a neighbour discovery message, is wrong.
    Checksum,
    /// An ARP packet has invalid fields.
    Arp,
    /// A neighbour solicitation or advertisement fails the validation of RFC 4861.
    NeighbourDiscovery,
    /// The checksum offload offsets point outside the IP payload.
    Offload,
}

impl Malformed {
    /// Explains the fault to an operator in one short phrase.
    pub const fn why(self) -> &'static str {
        match self {
            Self::Truncated => "shorter than its headers say",
            Self::Version => "the IP version is not that of its Ethernet type",
            Self::HeaderLength => "an impossible header length",
            Self::TotalLength => "an impossible IP length",
            Self::Checksum => "the checksum of the IP header is wrong",
            Self::Arp => "ARP with impossible fields",
            Self::NeighbourDiscovery => "neighbour discovery with impossible fields",
            Self::Offload => "an unfinished checksum or segment points outside the frame",
        }
    }
}

/// Reads the big-endian 16-bit word at offset `at` of a header. Panics unless `at + 1 < N`.
pub const fn word<const N: usize>(bytes: &[u8; N], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}
