//! Bytes on the wire, and nothing of what they mean to us.
//!
//! A packet is checked once, in the constructor of its view; every accessor relies on what the constructor proved
//! and cannot panic. Never imports: the table, the connections, the lease.

pub mod arp;
pub mod checksum;
pub mod ethernet;
pub mod icmp;
pub mod ip;
pub mod ipv4;
pub mod ipv6;
pub mod nd;
pub mod tcp;
pub mod udp;

pub use ethernet::MacAddr;

/// How a frame contradicts itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Malformed {
    /// Shorter than its headers.
    Truncated,
    /// IP version field.
    Version,
    /// IP or TCP header length field.
    HeaderLength,
    /// IP total length field.
    TotalLength,
    /// IP header checksum.
    Checksum,
    /// ARP fields.
    Arp,
    /// A neighbour solicitation or advertisement that RFC 4861 forbids to believe.
    NeighbourDiscovery,
    /// The offload description points outside the frame.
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

/// The big-endian word at `at` of a fixed header; `at + 1 < N` is checked when the call is compiled with constants.
pub const fn word<const N: usize>(bytes: &[u8; N], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}
