//! Neighbour discovery: solicitations and advertisements (RFC 4861 §4.3, §4.4).

use std::net::Ipv6Addr;
use std::ops::Deref;

use crate::checksum::Sum;
use crate::ethernet::{self, Ethernet};
use crate::ipv6::{self, Ipv6, Ipv6Header};
use crate::{MacAddr, Malformed};

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The size of a message without options: type, code, checksum, flags and target.
const MESSAGE_LEN: usize = 24;
/// The option types for the source and target link-layer address (RFC 4861 §4.6.1).
const SOURCE_LINK: u8 = 1;
const TARGET_LINK: u8 = 2;
/// The size of an option that holds a MAC address.
const LINK_OPTION_LEN: usize = 8;
const MESSAGE_AND_OPTION_LEN: u16 = 32;
/// The required hop limit. A lower value means that the message passed through a router and is
/// invalid (RFC 4861 §7.1.1).
const HOP_LIMIT: u8 = 255;
const ROUTER: u8 = 0x80;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The size of the frames that this module builds.
pub const FRAME_LEN: usize =
    ethernet::HEADER_LEN + ipv6::HEADER_LEN + MESSAGE_LEN + LINK_OPTION_LEN;

/// The all-nodes multicast address, ff02::1.
pub const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The type of a neighbour discovery message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Requests the MAC address of `target`.
    Solicitation,
    /// Announces the MAC address of `target`.
    Advertisement,
}

/// A parsed neighbour solicitation or advertisement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    pub kind: Kind,
    /// The IPv6 source, which is unspecified during duplicate address detection (RFC 4862 §5.4).
    pub source: Ipv6Addr,
    pub target: Ipv6Addr,
    /// The link-layer address option: the source's MAC address in a solicitation, or the target's
    /// in an advertisement.
    pub link: Option<MacAddr>,
}

/// Returns whether an unvalidated packet may be a neighbour solicitation or advertisement.
pub fn is_message(packet: &[u8]) -> bool {
    ipv6::next_header(packet) == Some(ipv6::ICMPV6)
        && matches!(
            packet.get(ipv6::HEADER_LEN),
            Some(&(SOLICITATION | ADVERTISEMENT))
        )
}

/// Returns the target address of an unvalidated message.
pub fn target(packet: &[u8]) -> Option<Ipv6Addr> {
    let octets: &[u8; 16] = packet.get(ipv6::HEADER_LEN + 8..)?.first_chunk()?;
    Some(Ipv6Addr::from(*octets))
}

impl Neighbour {
    /// Parses a message, and validates it according to RFC 4861 §7.1.1 and §7.1.2.
    pub fn parse<B: Deref<Target = [u8]>>(packet: &Ipv6<B>) -> Result<Self, Malformed> {
        let bytes = packet.payload();
        let message = bytes
            .first_chunk::<MESSAGE_LEN>()
            .ok_or(Malformed::Truncated)?;
        let len = u16::try_from(bytes.len()).map_err(|_| Malformed::TotalLength)?;
        if packet.pseudo_header(len).bytes(bytes).finish() != 0 {
            return Err(Malformed::Checksum);
        }
        let (kind, wanted) = match message[0] {
            SOLICITATION => (Kind::Solicitation, SOURCE_LINK),
            ADVERTISEMENT => (Kind::Advertisement, TARGET_LINK),
            _ => return Err(Malformed::NeighbourDiscovery),
        };
        let target = target(packet.bytes()).ok_or(Malformed::Truncated)?;
        if message[1] != 0 || packet.hop_limit() != HOP_LIMIT || target.is_multicast() {
            return Err(Malformed::NeighbourDiscovery);
        }
        let mut link = None;
        let mut options = &bytes[MESSAGE_LEN..];
        while let [kind, len, ..] = *options {
            let len = usize::from(len) * 8;
            let Some(option) = options.get(..len).filter(|_| len > 0) else {
                return Err(Malformed::NeighbourDiscovery);
            };
            if let (true, [_, _, a, b, c, d, e, f]) = (kind == wanted, option) {
                let mac = MacAddr([*a, *b, *c, *d, *e, *f]);
                if mac.is_group() || mac == MacAddr::ZERO {
                    return Err(Malformed::NeighbourDiscovery);
                }
                link = Some(mac);
            }
            options = &options[len..];
        }
        if !options.is_empty() {
            return Err(Malformed::NeighbourDiscovery);
        }
        let source = packet.source();
        if source.is_unspecified() && (kind == Kind::Advertisement || link.is_some()) {
            return Err(Malformed::NeighbourDiscovery);
        }
        Ok(Self {
            kind,
            source,
            target,
            link,
        })
    }
}

/// Returns the solicited-node multicast group of `address` (RFC 4291 §2.7.1).
pub const fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., low1, low2] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | (low1 & 0xff), low2)
}

/// Returns the MAC address of a multicast group (RFC 2464 §7).
pub const fn group_mac(group: Ipv6Addr) -> MacAddr {
    let [.., a, b, c, d] = group.octets();
    MacAddr([0x33, 0x33, a, b, c, d])
}

/// Builds a neighbour solicitation for `target` (RFC 4861 §7.2.2). If `to` is given, the message is
/// a unicast probe to that MAC address (§7.3.1).
pub fn solicitation(
    mac: MacAddr,
    source: Ipv6Addr,
    target: Ipv6Addr,
    to: Option<MacAddr>,
) -> [u8; FRAME_LEN] {
    let group = solicited_node(target);
    let (link, destination) = match to {
        Some(to) => (to, target),
        None => (group_mac(group), group),
    };
    frame(
        SOLICITATION,
        0,
        target,
        (SOURCE_LINK, mac),
        (mac, link),
        (source, destination),
    )
}

/// Builds a neighbour advertisement that maps `target` to `mac`, with the override flag (RFC 4861
/// §7.2.4, §7.2.6). It is addressed to `to` if given, and otherwise to all nodes.
///
/// Set `router` if `target` is a gateway, or hosts will stop using it as one (§7.2.5).
pub fn advertisement(
    mac: MacAddr,
    target: Ipv6Addr,
    router: bool,
    to: Option<(MacAddr, Ipv6Addr)>,
) -> [u8; FRAME_LEN] {
    let mut flags = OVERRIDE;
    if to.is_some() {
        flags |= SOLICITED;
    }
    if router {
        flags |= ROUTER;
    }
    let (link, destination) = to.unwrap_or((group_mac(ALL_NODES), ALL_NODES));
    frame(
        ADVERTISEMENT,
        flags,
        target,
        (TARGET_LINK, mac),
        (mac, link),
        (target, destination),
    )
}

fn frame(
    kind: u8,
    flags: u8,
    target: Ipv6Addr,
    option: (u8, MacAddr),
    (from, to): (MacAddr, MacAddr),
    (source, destination): (Ipv6Addr, Ipv6Addr),
) -> [u8; FRAME_LEN] {
    const IP_AT: usize = ethernet::HEADER_LEN;
    const MESSAGE_AT: usize = IP_AT + ipv6::HEADER_LEN;
    const OPTION_AT: usize = MESSAGE_AT + MESSAGE_LEN;
    let header = Ipv6Header {
        traffic_class: 0,
        payload_len: MESSAGE_AND_OPTION_LEN,
        next_header: ipv6::ICMPV6,
        hop_limit: HOP_LIMIT,
        source,
        destination,
    };
    let link = Ethernet {
        destination: to,
        source: from,
        ethertype: ethernet::IPV6,
    };
    let mut frame = [0; FRAME_LEN];
    frame[..IP_AT].copy_from_slice(&link.bytes());
    frame[IP_AT..MESSAGE_AT].copy_from_slice(&header.bytes());
    frame[MESSAGE_AT] = kind;
    frame[MESSAGE_AT + 4] = flags;
    frame[MESSAGE_AT + 8..OPTION_AT].copy_from_slice(&target.octets());
    frame[OPTION_AT] = option.0;
    frame[OPTION_AT + 1] = 1;
    frame[OPTION_AT + 2..].copy_from_slice(&option.1.0);
    let sum: Sum = header.pseudo_header().bytes(&frame[MESSAGE_AT..]);
    frame[MESSAGE_AT + 2..MESSAGE_AT + 4].copy_from_slice(&sum.finish().to_be_bytes());
    frame
}
