//! The twins of the types in maps.bpf.h. A test of `dataplane-bpf` compares them with its object.

use std::net::IpAddr;

use zerocopy::{Immutable, IntoBytes};
use zerocopy_derive as macros;

/// An IPv6 address, or an IPv4 address followed by zeros.
pub type Address = [u8; 16];

/// A port, as a packet has it.
pub type Port = zerocopy::network_endian::U16;

pub fn address(address: IpAddr) -> Address {
    match address {
        IpAddr::V4(v4) => (u128::from(v4.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(v6) => v6.octets(),
    }
}

/// A five-tuple, with the source first.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    macros::IntoBytes,
    macros::FromBytes,
    macros::Immutable,
)]
#[repr(C)]
pub struct Key {
    pub addresses: [Address; 2],
    pub ports: [Port; 2],
    pub protocol: u8,
    pub is_ipv6: u8,
    pub zero: [u8; 2],
}

/// A connection and its server.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    macros::IntoBytes,
    macros::FromBytes,
    macros::Immutable,
)]
#[repr(C)]
pub struct Flow {
    pub client: Address,
    pub client_port: Port,
    pub vip_port: Port,
    pub service: u16,
    pub server: u16,
}

/// What the kernel does with the packets of a [`Binding`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(u8)]
pub enum Mode {
    /// Leaves them to user space.
    #[default]
    Punt,
    /// Forwards and reports them.
    Report,
    /// Forwards them, but leaves a SYN, FIN or RST to user space.
    Quiet,
    /// Like `Report`, but a SYN needs a note.
    Noted,
}

/// One direction of a connection.
#[derive(Clone, Copy, Debug, Default, macros::IntoBytes, macros::Immutable)]
#[repr(C)]
pub struct Binding {
    /// The time of the last packet in [`Mode::Quiet`], or 0. In [`Mode::Noted`], the kernel keeps
    /// here which load it has raised, plus one.
    pub last_use: u64,
    pub seal: u64,
    pub flow: Flow,
    /// The port that the server sees with full NAT, or 0.
    pub source_port: Port,
    pub mode: Mode,
    pub is_reply: bool,
    /// The interface on which the packets must arrive.
    pub iface: u8,
    pub zero: u8,
    /// The scope of the rules under which the connection has got its server.
    pub scope: u16,
}

impl Binding {
    #[must_use]
    pub fn sealed(mut self, key: &Key) -> Self {
        self.seal = seal(key, &self.as_bytes()[std::mem::offset_of!(Self, flow)..]);
        self
    }
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, macros::IntoBytes, macros::Immutable,
)]
#[repr(C)]
pub struct PathKey {
    pub service: u16,
    pub server: u16,
    pub is_reply: u32,
}

/// How a packet leaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(C)]
pub struct Egress {
    /// The destination and the source of the frame.
    pub link: [[u8; 6]; 2],
    pub mtu: u16,
    pub iface: u8,
    pub zero: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(u8)]
pub enum Action {
    #[default]
    Direct,
    Nat,
    Tunnel4,
    Tunnel6,
}

/// What the kernel may use a [`Path`] for. Each right includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(u8)]
pub enum Right {
    /// For bindings in [`Mode::Quiet`].
    #[default]
    Forward,
    /// For bindings in [`Mode::Report`].
    Report,
    /// For first packets.
    Open,
}

/// The way of one service's packets to a server, or back. A reply's egress is its client's route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(C)]
pub struct Path {
    pub seal: u64,
    /// The source and the destination after NAT, or the ends of the tunnel.
    pub addresses: [Address; 2],
    pub egress: Egress,
    pub counter: u16,
    /// The server's port, or 0 if it is the VIP's.
    pub port: Port,
    pub action: Action,
    pub right: Right,
    /// Set if NAT replaces the client's address.
    pub has_source: bool,
    /// Set if the server's packets pass through the ATM.
    pub has_replies: bool,
}

impl Path {
    #[must_use]
    pub fn sealed(mut self, key: &PathKey) -> Self {
        self.seal = seal(key, &self.as_bytes()[size_of::<u64>()..]);
        self
    }
}

/// The clients in one network, of a VIP or of one of its ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(C)]
pub struct Clients {
    /// [`Self::FIXED_BITS`], and the network's prefix length.
    pub prefix_len: u32,
    pub scope: u32,
    pub vip: Address,
    /// The port and the protocol are 0 for a route.
    pub port: Port,
    pub protocol: u8,
    pub is_ipv6: bool,
    pub address: Address,
}

impl Clients {
    /// The bits from `scope` to `is_ipv6`.
    pub const FIXED_BITS: u32 = 192;
}

/// How a [`Rule`] finds the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(u8)]
pub enum Choice {
    #[default]
    ByAddressAndPort,
    ByAddress,
    ByClient,
    /// Takes the next slot of a cycle, or the least of the rule's loads if it has any.
    ByTurn,
}

/// Lets the kernel open the connections of some [`Clients`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(C)]
pub struct Rule {
    pub service: u16,
    /// The server for [`Choice::ByClient`], and otherwise a table of slots.
    pub target: u16,
    pub choice: Choice,
    /// The interface on which the packets must arrive.
    pub iface: u8,
    /// Set if a first packet must wait for its note.
    pub is_noted: bool,
    pub zero: u8,
    /// The length of the cycle.
    pub turns: u16,
    pub first_load: u16,
    pub loads: u16,
    pub unused: u16,
}

/// A packet that the kernel has forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, macros::FromBytes)]
#[repr(C)]
pub struct Report {
    pub flow: Flow,
    /// The TCP header without its options. It means nothing for UDP.
    pub tcp: [u8; 20],
    /// The length of the packet without its IP header.
    pub len: u16,
    pub is_reply: u8,
    /// Set if the kernel has inserted the connection's bindings for this packet.
    pub is_new: u8,
    /// When the packet arrived, in nanoseconds since boot.
    pub at: u64,
}

/// Follows the [`Report`] of a first packet that the kernel has sent to the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, macros::FromBytes)]
#[repr(C)]
pub struct Noting {
    pub ticket: u64,
    /// The port that the server sees with full NAT, or 0.
    pub source_port: Port,
    pub len: u8,
    pub iface: u8,
    pub zero: [u8; 4],
    pub frame: [u8; 128],
}

/// A note in a datagram, and as its voter keeps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, macros::FromBytes)]
#[repr(C)]
pub struct Note {
    /// The SipHash-2-4 of the other fields.
    pub tag: u64,
    pub ticket: u64,
    /// The epoch, the generation and the serial number.
    pub stamp: [u64; 3],
    pub flow: Flow,
    pub source_port: Port,
    pub is_ipv6: u8,
    /// The number of voters that have yet to echo it.
    pub hop: u8,
    pub is_echo: u8,
    pub zero: [u8; 3],
}

/// A member whose kernel must echo each note.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, macros::IntoBytes, macros::Immutable)]
#[repr(C)]
pub struct Voter {
    pub key: [u64; 2],
    /// The IPv4 source and destination of the datagrams.
    pub addresses: [[u8; 4]; 2],
    pub egress: Egress,
}

/// Hashes a key and its value, by which the kernel notices that it has read a value half replaced.
fn seal(key: &(impl IntoBytes + Immutable), value: &[u8]) -> u64 {
    let words = key.as_bytes().as_chunks().0.iter();
    words.chain(value.as_chunks().0).fold(1, |seal: u64, word| {
        (seal.rotate_left(23) ^ u64::from_le_bytes(*word)).wrapping_mul(0x2545_f491)
    })
}
