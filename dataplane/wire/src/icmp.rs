//! ICMP (RFC 792, RFC 1191) and ICMPv6 (RFC 4443).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Deref;

use crate::Malformed;
use crate::checksum::Sum;
use crate::ip::Ip;
use crate::{ipv4, ipv6, word};

/// The size of the header: type, code, checksum, and four bytes that depend on the type.
pub const HEADER_LEN: usize = 8;

pub(crate) const ECHO_REPLY: u8 = 0;
pub(crate) const ECHO_REQUEST: u8 = 8;
const DESTINATION_UNREACHABLE: u8 = 3;
const TIME_EXCEEDED: u8 = 11;
const PARAMETER_PROBLEM: u8 = 12;
const PORT_UNREACHABLE: u8 = 3;
const FRAGMENTATION_NEEDED: u8 = 4;

const V6_DESTINATION_UNREACHABLE: u8 = 1;
const V6_PORT_UNREACHABLE: u8 = 4;
const V6_PACKET_TOO_BIG: u8 = 2;
const V6_TIME_EXCEEDED: u8 = 3;
pub(crate) const V6_ECHO_REQUEST: u8 = 128;
const V6_ECHO_REPLY: u8 = 129;
/// ICMPv6 types below this are errors (RFC 4443 §2.1).
const V6_FIRST_INFORMATIONAL: u8 = 128;

/// The kinds of ICMP and ICMPv6 messages that forwarding distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Icmp {
    EchoRequest,
    /// An error, with the packet that caused it.
    Error(Quote),
    Other,
}

/// The packet quoted in an ICMP error. Only its IP header and the next eight bytes are guaranteed
/// to be present (RFC 792).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quote {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// The transport protocol, or 0 for a later fragment, which has no ports.
    pub protocol: u8,
    pub source_port: u16,
    pub destination_port: u16,
    /// The offset of the quoted transport header in the ICMP message. At least eight bytes follow.
    pub transport_at: usize,
}

/// A router's report that a packet exceeded the MTU of its next link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooBig {
    /// The MTU of that link, in bytes.
    pub mtu: u16,
    pub quote: Quote,
}

/// Common MTU values, used to estimate the path MTU if a router reports none (RFC 1191 §7.1).
const PLATEAUS: [u16; 9] = [32_000, 17_914, 8166, 4352, 2002, 1492, 1006, 508, 296];
/// The Don't Fragment bit in the IPv4 flags and fragment offset field.
const DONT_FRAGMENT: u16 = 0x4000;

impl TooBig {
    /// Parses fragmentation-needed (RFC 1191 §4) or packet-too-big (RFC 4443 §3.2).
    ///
    /// Returns `None` for any other message, for a bad checksum, and if the quoted packet would
    /// have fit or could have been fragmented.
    pub fn parse<B: Deref<Target = [u8]>>(packet: &Ip<B>) -> Option<Self> {
        let Ok(Icmp::Error(quote)) = Icmp::parse(packet) else {
            return None;
        };
        let (header, quoted) = packet.payload().split_first_chunk::<HEADER_LEN>()?;
        let (sum, mtu, len) = match (packet, header[0], header[1]) {
            (Ip::V4(_), DESTINATION_UNREACHABLE, FRAGMENTATION_NEEDED) => {
                let ip = quoted.first_chunk::<{ ipv4::MIN_HEADER_LEN }>()?;
                if word(ip, 6) & DONT_FRAGMENT == 0 {
                    return None;
                }
                let len = usize::from(word(ip, 2));
                (Sum::default(), usize::from(word(header, 6)), len)
            }
            (Ip::V6(_), V6_PACKET_TOO_BIG, _) => {
                let ip = quoted.first_chunk::<{ ipv6::HEADER_LEN }>()?;
                let len = ipv6::HEADER_LEN + usize::from(word(ip, 4));
                let sum = packet.pseudo_header(u16::try_from(packet.payload().len()).ok()?);
                // Ignore an MTU above 65,535, because the ATM never sends a packet that large.
                let mtu = (word(header, 4) == 0).then_some(word(header, 6))?;
                (sum, usize::from(mtu), len)
            }
            _ => return None,
        };
        if sum.bytes(packet.payload()).finish() != 0 || mtu >= len {
            return None;
        }
        let guessed = || PLATEAUS.into_iter().find(|size| usize::from(*size) < len);
        let mtu = match (packet, u16::try_from(mtu).ok()?) {
            // Old IPv4 routers report an MTU of 0 (RFC 1191 §5). IPv6 routers must report the real
            // value (RFC 4443 §3.2).
            (Ip::V4(_), 0) => guessed().unwrap_or(0),
            (_, reported) => reported,
        };
        Some(Self { mtu, quote })
    }
}

/// Returns the protocol number of ICMP or ICMPv6, according to the packet's IP version.
pub const fn protocol<B>(packet: &Ip<B>) -> u8 {
    match packet {
        Ip::V4(_) => ipv4::ICMP,
        Ip::V6(_) => ipv6::ICMPV6,
    }
}

/// Returns whether an unvalidated packet may be ICMP. `source` only selects the IP version.
pub fn may_be(source: IpAddr, packet: &[u8]) -> bool {
    match source {
        IpAddr::V4(_) => packet.get(9) == Some(&ipv4::ICMP),
        IpAddr::V6(_) => ipv6::next_header(packet) == Some(ipv6::ICMPV6),
    }
}

/// Returns the ICMP type of an echo reply for the packet's IP version.
pub const fn echo_reply<B>(packet: &Ip<B>) -> u8 {
    match packet {
        Ip::V4(_) => ECHO_REPLY,
        Ip::V6(_) => V6_ECHO_REPLY,
    }
}

impl Icmp {
    /// Parses the payload of an ICMP or ICMPv6 packet. Fails if the message is truncated, or if the
    /// packet quoted in an error is invalid or too short to include the ports.
    pub fn parse<B: Deref<Target = [u8]>>(packet: &Ip<B>) -> Result<Self, Malformed> {
        let (header, rest) = packet
            .payload()
            .split_first_chunk::<HEADER_LEN>()
            .ok_or(Malformed::Truncated)?;
        Ok(match (packet, header[0], header[1]) {
            (Ip::V4(_), ECHO_REQUEST, 0) | (Ip::V6(_), V6_ECHO_REQUEST, 0) => Self::EchoRequest,
            (Ip::V4(_), DESTINATION_UNREACHABLE | TIME_EXCEEDED | PARAMETER_PROBLEM, _) => {
                Self::Error(Quote::v4(rest)?)
            }
            (Ip::V6(_), 1..V6_FIRST_INFORMATIONAL, _) => Self::Error(Quote::v6(rest)?),
            _ => Self::Other,
        })
    }
}

impl Quote {
    /// Parses a quoted IPv4 packet. Its total length and checksum are not checked, because the
    /// quote is truncated and routers may have modified it.
    fn v4(quote: &[u8]) -> Result<Self, Malformed> {
        let header = quote
            .first_chunk::<{ ipv4::MIN_HEADER_LEN }>()
            .ok_or(Malformed::Truncated)?;
        if header[0] >> 4 != 4 {
            return Err(Malformed::Version);
        }
        let header_len = usize::from(header[0] & 0x0f) * 4;
        if header_len < ipv4::MIN_HEADER_LEN {
            return Err(Malformed::HeaderLength);
        }
        let later_fragment = word(header, 6) & 0x1fff != 0;
        Self::with_ports(
            quote,
            Ipv4Addr::new(header[12], header[13], header[14], header[15]).into(),
            Ipv4Addr::new(header[16], header[17], header[18], header[19]).into(),
            if later_fragment { 0 } else { header[9] },
            header_len,
        )
    }

    fn v6(quote: &[u8]) -> Result<Self, Malformed> {
        let (protocol, header_len) = ipv6::quoted_transport(quote)?;
        let unspecified = Ipv6Addr::UNSPECIFIED;
        Self::with_ports(
            quote,
            ipv6::source(quote).unwrap_or(unspecified).into(),
            ipv6::destination(quote).unwrap_or(unspecified).into(),
            protocol,
            header_len,
        )
    }

    fn with_ports(
        quote: &[u8],
        source: IpAddr,
        destination: IpAddr,
        protocol: u8,
        header_len: usize,
    ) -> Result<Self, Malformed> {
        let ports = quote
            .get(header_len..)
            .and_then(|rest| rest.first_chunk::<8>())
            .ok_or(Malformed::Truncated)?;
        Ok(Self {
            source,
            destination,
            protocol,
            source_port: word(ports, 0),
            destination_port: word(ports, 2),
            transport_at: HEADER_LEN + header_len,
        })
    }
}

/// Builds an ICMP fragmentation-needed header (RFC 1191 §4). Its checksum covers `quote`.
pub fn fragmentation_needed(next_hop_mtu: u16, quote: &[u8]) -> [u8; HEADER_LEN] {
    let [high, low] = next_hop_mtu.to_be_bytes();
    let header = [
        DESTINATION_UNREACHABLE,
        FRAGMENTATION_NEEDED,
        0,
        0,
        0,
        0,
        high,
        low,
    ];
    sealed(header, Sum::default().bytes(quote))
}

/// Builds an ICMPv6 packet-too-big header (RFC 4443 §3.2). Its checksum covers `quote` and the
/// `pseudo_header` of the enclosing packet.
pub fn packet_too_big(mtu: u16, quote: &[u8], pseudo_header: Sum) -> [u8; HEADER_LEN] {
    let [high, low] = mtu.to_be_bytes();
    let header = [V6_PACKET_TOO_BIG, 0, 0, 0, 0, 0, high, low];
    sealed(header, pseudo_header.bytes(quote))
}

/// Builds an ICMP time-exceeded header (RFC 792). Its checksum covers `quote`.
pub fn time_exceeded(quote: &[u8]) -> [u8; HEADER_LEN] {
    let header = [TIME_EXCEEDED, 0, 0, 0, 0, 0, 0, 0];
    sealed(header, Sum::default().bytes(quote))
}

/// Builds an ICMP port-unreachable header (RFC 792). Its checksum covers `quote`.
pub fn port_unreachable(quote: &[u8]) -> [u8; HEADER_LEN] {
    let header = [DESTINATION_UNREACHABLE, PORT_UNREACHABLE, 0, 0, 0, 0, 0, 0];
    sealed(header, Sum::default().bytes(quote))
}

/// Builds an ICMPv6 port-unreachable header (RFC 4443 §3.1). Its checksum covers `quote` and the
/// `pseudo_header` of the enclosing packet.
pub fn port_unreachable6(quote: &[u8], pseudo_header: Sum) -> [u8; HEADER_LEN] {
    let header = [
        V6_DESTINATION_UNREACHABLE,
        V6_PORT_UNREACHABLE,
        0,
        0,
        0,
        0,
        0,
        0,
    ];
    sealed(header, pseudo_header.bytes(quote))
}

/// Builds an ICMPv6 time-exceeded header (RFC 4443 §3.3). Its checksum covers `quote` and the
/// `pseudo_header` of the enclosing packet.
pub fn hop_limit_exceeded(quote: &[u8], pseudo_header: Sum) -> [u8; HEADER_LEN] {
    let header = [V6_TIME_EXCEEDED, 0, 0, 0, 0, 0, 0, 0];
    sealed(header, pseudo_header.bytes(quote))
}

fn sealed(mut header: [u8; HEADER_LEN], rest: Sum) -> [u8; HEADER_LEN] {
    // The header has an even length, so the parts can be summed in any order.
    let checksum = Sum::default().bytes(&header).word(rest.folded()).finish();
    header[2..4].copy_from_slice(&checksum.to_be_bytes());
    header
}
