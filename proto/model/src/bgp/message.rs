//! Encodes and decodes the BGP messages that an announce-only speaker needs (RFC 4271 §4).

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use super::session::SessionConfig;

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_BYTES: usize = 19;
pub(super) const MESSAGE_BYTES_MAX: usize = 4096;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;

const VERSION: u8 = 4;
/// The placeholder for an AS number that does not fit into two bytes (RFC 6793 §9).
const AS_TRANS: u16 = 23456;

/// The optional parameter that holds capabilities (RFC 5492 §4).
const CAPABILITIES: u8 = 2;
/// Marks optional parameters with two-byte length fields (RFC 9072 §2).
const EXTENDED_PARAMETERS: u8 = 255;
/// The capability codes of RFC 4760 §8 and RFC 6793 §3.
const MULTIPROTOCOL: u8 = 1;
const FOUR_OCTET_AS: u8 = 65;
/// The values of the multiprotocol capability: AFI, a reserved byte, and SAFI.
const IPV4_UNICAST: [u8; 4] = [0, 1, 0, 1];
const IPV6_UNICAST: [u8; 4] = [0, 2, 0, 1];

/// The flags and the type of each path attribute (RFC 4271 §4.3, RFC 4760 §3 and §4).
const ORIGIN: [u8; 2] = [0x40, 1];
const AS_PATH: [u8; 2] = [0x40, 2];
const NEXT_HOP: [u8; 2] = [0x40, 3];
const LOCAL_PREF: [u8; 2] = [0x40, 5];
const MP_REACH_NLRI: [u8; 2] = [0x80, 14];
const MP_UNREACH_NLRI: [u8; 2] = [0x80, 15];
const EXTENDED_LENGTH: u8 = 0x10;
const ORIGIN_IGP: u8 = 0;
const AS_SEQUENCE: u8 = 2;
/// The AFI and SAFI of IPv6 unicast, which start each multiprotocol attribute.
const MP_IPV6: [u8; 3] = [0, 2, 1];
const LOCAL_PREF_DEFAULT: u32 = 100;

/// Maximum number of routes per UPDATE. At 17 bytes per IPv6 host route, the routes and the path
/// attributes fit into one message.
const ROUTES_PER_UPDATE_MAX: usize = 200;

/// A message from the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Message {
    Open(Open),
    /// An UPDATE message. For IPv4 and IPv6, holds true if it announces the default route, and
    /// false if it withdraws it. Other routes are not decoded.
    Update([Option<bool>; 2]),
    Notification(Notification),
    Keepalive,
}

/// The parts of the peer's OPEN message that matter here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Open {
    /// `None` if the peer does not support four-byte AS numbers.
    pub(super) asn: Option<u32>,
    pub(super) hold_time_s: u16,
    pub(super) router_id: Ipv4Addr,
    pub(super) has_ipv4: bool,
    pub(super) has_ipv6: bool,
}

/// The error code and subcode of a NOTIFICATION message (RFC 4271 §4.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notification(pub u8, pub u8);

impl Notification {
    pub(super) const NOT_SYNCHRONIZED: Self = Self(1, 1);
    pub(super) const BAD_LENGTH: Self = Self(1, 2);
    pub(super) const BAD_TYPE: Self = Self(1, 3);
    pub(super) const MALFORMED_OPEN: Self = Self(2, 0);
    pub(super) const BAD_VERSION: Self = Self(2, 1);
    pub(super) const BAD_PEER_AS: Self = Self(2, 2);
    pub(super) const BAD_IDENTIFIER: Self = Self(2, 3);
    pub(super) const BAD_PARAMETER: Self = Self(2, 4);
    pub(super) const BAD_HOLD_TIME: Self = Self(2, 6);
    pub(super) const MISSING_CAPABILITY: Self = Self(2, 7);
    pub(super) const HOLD_TIMER_EXPIRED: Self = Self(4, 0);
    pub(super) const UNEXPECTED_MESSAGE: Self = Self(5, 0);
    /// The Cease notification for an administrative shutdown (RFC 4486 §4).
    pub(super) const SHUTDOWN: Self = Self(6, 2);

    /// Returns advice for the operator when the routing daemon sends this error (RFC 4486 §4).
    pub(super) const fn advice(self) -> &'static str {
        match self {
            Self::SHUTDOWN => "start BIRD or FRR, or enable this session there",
            Self(6, 1) => "raise its prefix limit for this session",
            Self(6, 3) => "start BIRD or FRR, or configure this session there again",
            Self(6, 4 | 6) => "it was reset or reconfigured, and atmd connects again",
            Self::HOLD_TIMER_EXPIRED => "atmd was paused, and connects again",
            Self(..) => "see its log, and compare [bgp] in atmd.toml",
        }
    }
}

impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match *self {
            Self::NOT_SYNCHRONIZED => "no BGP message",
            Self::BAD_VERSION => "unsupported version",
            Self::BAD_PEER_AS => "bad peer AS",
            Self::BAD_IDENTIFIER => "bad BGP identifier",
            Self::BAD_HOLD_TIME => "unacceptable hold time",
            Self::MISSING_CAPABILITY => "unsupported capability",
            Self::SHUTDOWN => "administrative shutdown",
            Self(6, 1) => "too many prefixes",
            Self(1, _) => "bad message header",
            Self(2, _) => "bad OPEN message",
            Self(3, _) => "bad UPDATE message",
            Self(4, _) => "hold timer expired",
            Self(5, _) => "unexpected message",
            Self(6, _) => "cease",
            Self(..) => "unknown error",
        };
        write!(f, "{name}, code {}/{}", self.0, self.1)
    }
}

/// Decodes the first message of `bytes`, and returns it with its length, or `None` if it is
/// incomplete. For a malformed message, the error is the notification to send (RFC 4271 §6.1).
pub(super) fn decode(bytes: &[u8]) -> Result<Option<(Message, usize)>, Notification> {
    if bytes.iter().take(MARKER.len()).any(|byte| *byte != 0xff) {
        return Err(Notification::NOT_SYNCHRONIZED);
    }
    let Some(&[.., high, low, kind]) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = usize::from(u16::from_be_bytes([high, low]));
    if !(HEADER_BYTES..=MESSAGE_BYTES_MAX).contains(&length) {
        return Err(Notification::BAD_LENGTH);
    }
    let Some(body) = bytes.get(HEADER_BYTES..length) else {
        return Ok(None);
    };
    let message = match (kind, body) {
        (OPEN, _) => Message::Open(decode_open(body)?),
        (UPDATE, [_, _, _, _, ..]) => Message::Update(decode_update(body).unwrap_or_default()),
        (NOTIFICATION, [code, subcode, ..]) => Message::Notification(Notification(*code, *subcode)),
        (KEEPALIVE, []) => Message::Keepalive,
        (UPDATE | NOTIFICATION | KEEPALIVE, _) => return Err(Notification::BAD_LENGTH),
        _ => return Err(Notification::BAD_TYPE),
    };
    Ok(Some((message, length)))
}

/// Finds the default routes in an UPDATE message (RFC 4271 §4.3, RFC 4760 §3 and §4). Returns
/// `None` if it is malformed. That does not end the session, because no received route is used.
fn decode_update(body: &[u8]) -> Option<[Option<bool>; 2]> {
    let (withdrawn, rest) = split_value(body, 2).ok()?;
    let (mut attributes, announced) = split_value(rest, 2).ok()?;
    let (mut withdrawn6, mut announced6) = (&[][..], &[][..]);
    while let [flags, kind, rest @ ..] = attributes {
        let width = if flags & EXTENDED_LENGTH == 0 { 1 } else { 2 };
        let (value, next) = split_value(rest, width).ok()?;
        match value.strip_prefix(&MP_IPV6) {
            Some(routes) if *kind == MP_UNREACH_NLRI[1] => withdrawn6 = routes,
            // A reserved byte follows the next hop.
            Some(rest) if *kind == MP_REACH_NLRI[1] => {
                announced6 = split_value(rest, 1).ok()?.1.get(1..)?;
            }
            Some(_) | None => {}
        }
        attributes = next;
    }
    let change = |(withdrawn, announced)| match has_default_route(announced) {
        true => Some(true),
        false => has_default_route(withdrawn).then_some(false),
    };
    Some([(withdrawn, announced), (withdrawn6, announced6)].map(change))
}

/// Returns true if a list of prefixes contains one of length zero.
fn has_default_route(mut prefixes: &[u8]) -> bool {
    while let [bits @ 1..=255, rest @ ..] = prefixes {
        prefixes = rest
            .get(usize::from(bits.div_ceil(8))..)
            .unwrap_or_default();
    }
    !prefixes.is_empty()
}

fn decode_open(body: &[u8]) -> Result<Open, Notification> {
    let (&[version, _, _, high, low, a, b, c, d], rest) =
        (body.split_first_chunk::<9>()).ok_or(Notification::BAD_LENGTH)?;
    if version != VERSION {
        return Err(Notification::BAD_VERSION);
    }
    let (width, rest) = match rest {
        [1..=255, EXTENDED_PARAMETERS, extended @ ..] => (2, extended),
        _ => (1, rest),
    };
    let (mut parameters, []) = split_value(rest, width)? else {
        return Err(Notification::MALFORMED_OPEN);
    };
    let (mut asn, mut families) = (None, Vec::new());
    while let [kind, rest @ ..] = parameters {
        let (mut capabilities, next) = split_value(rest, width)?;
        if *kind != CAPABILITIES {
            return Err(Notification::BAD_PARAMETER);
        }
        while let [code, rest @ ..] = capabilities {
            let (value, next) = split_value(rest, 1)?;
            match (*code, <[u8; 4]>::try_from(value)) {
                (MULTIPROTOCOL, Ok(family)) => families.push(family),
                (FOUR_OCTET_AS, Ok(number)) => asn = Some(u32::from_be_bytes(number)),
                // Unknown capabilities are ignored (RFC 5492 §3).
                _ => {}
            }
            capabilities = next;
        }
        parameters = next;
    }
    Ok(Open {
        asn,
        hold_time_s: u16::from_be_bytes([high, low]),
        router_id: Ipv4Addr::new(a, b, c, d),
        // A peer that lists no address family supports only IPv4, as in plain RFC 4271.
        has_ipv4: families.is_empty() || families.contains(&IPV4_UNICAST),
        has_ipv6: families.contains(&IPV6_UNICAST),
    })
}

/// Splits off a length-prefixed value. The prefix is `width` bytes long.
fn split_value(bytes: &[u8], width: usize) -> Result<(&[u8], &[u8]), Notification> {
    let split = bytes.split_at_checked(width).and_then(|(length, rest)| {
        let length = length
            .iter()
            .fold(0_usize, |sum, it| sum * 256 + usize::from(*it));
        rest.split_at_checked(length)
    });
    split.ok_or(Notification::MALFORMED_OPEN)
}

/// Appends an OPEN message. Graceful restart is not offered, because it would make the peer keep a
/// dead ATM's routes.
pub(super) fn open(out: &mut Vec<u8>, config: &SessionConfig) {
    let short_asn = u16::try_from(config.asn).unwrap_or(AS_TRANS);
    let mut body = vec![VERSION];
    body.extend(short_asn.to_be_bytes());
    body.extend(config.hold_time_s.to_be_bytes());
    body.extend(config.router_id.octets());
    // One parameter of 20 bytes, with three capabilities of 6 bytes each.
    body.extend([20, CAPABILITIES, 18]);
    for (code, value) in [
        (MULTIPROTOCOL, IPV4_UNICAST),
        (MULTIPROTOCOL, IPV6_UNICAST),
        (FOUR_OCTET_AS, config.asn.to_be_bytes()),
    ] {
        body.extend([code, 4]);
        body.extend(value);
    }
    frame(out, OPEN, &body);
}

pub(super) fn keepalive(out: &mut Vec<u8>) {
    frame(out, KEEPALIVE, &[]);
}

pub(super) fn notification(out: &mut Vec<u8>, Notification(code, subcode): Notification) {
    frame(out, NOTIFICATION, &[code, subcode]);
}

/// Appends the UPDATE messages that announce host routes to `addresses`.
pub(super) fn announce(out: &mut Vec<u8>, config: &SessionConfig, addresses: &[IpAddr]) {
    let is_internal = config.asn == config.peer_asn;
    let mut path = Vec::new();
    // Within one AS, the path is empty and a preference is required (RFC 4271 §5.1.2, §5.1.5).
    if !is_internal {
        path.extend([AS_SEQUENCE, 1]);
        path.extend(config.asn.to_be_bytes());
    }
    for (is_ipv4, routes) in batches(addresses) {
        let mut attributes = Vec::new();
        // The multiprotocol attribute comes first (RFC 7606 §5.1).
        if !is_ipv4 {
            let hop = config.next_hop6.octets();
            let value = [&MP_IPV6[..], &[16], &hop[..], &[0], &routes[..]].concat();
            attribute(&mut attributes, MP_REACH_NLRI, &value);
        }
        attribute(&mut attributes, ORIGIN, &[ORIGIN_IGP]);
        attribute(&mut attributes, AS_PATH, &path);
        if is_ipv4 {
            attribute(&mut attributes, NEXT_HOP, &config.next_hop.octets());
        }
        if is_internal {
            let preference = LOCAL_PREF_DEFAULT.to_be_bytes();
            attribute(&mut attributes, LOCAL_PREF, &preference);
        }
        update(out, &[], &attributes, if is_ipv4 { &routes } else { &[] });
    }
}

/// Appends the UPDATE messages that withdraw the host routes to `addresses`.
pub(super) fn withdraw(out: &mut Vec<u8>, addresses: &[IpAddr]) {
    for (is_ipv4, routes) in batches(addresses) {
        if is_ipv4 {
            update(out, &routes, &[], &[]);
        } else {
            let (mut attributes, value) = (Vec::new(), [&MP_IPV6[..], &routes[..]].concat());
            attribute(&mut attributes, MP_UNREACH_NLRI, &value);
            update(out, &[], &attributes, &[]);
        }
    }
}

/// Encodes host routes in message-sized batches of one IP version. The flag is true for IPv4.
fn batches(addresses: &[IpAddr]) -> impl Iterator<Item = (bool, Vec<u8>)> {
    let families = addresses.chunk_by(|a, b| a.is_ipv4() == b.is_ipv4());
    let batches = families.flat_map(|family| family.chunks(ROUTES_PER_UPDATE_MAX));
    batches.map(|batch| {
        let mut routes = Vec::new();
        for address in batch {
            match address {
                IpAddr::V4(v4) => routes.extend([32].into_iter().chain(v4.octets())),
                IpAddr::V6(v6) => routes.extend([128].into_iter().chain(v6.octets())),
            }
        }
        (batch.iter().all(IpAddr::is_ipv4), routes)
    })
}

fn update(out: &mut Vec<u8>, withdrawn: &[u8], attributes: &[u8], announced: &[u8]) {
    let mut body = Vec::new();
    for part in [withdrawn, attributes] {
        body.extend(two_bytes(part.len()));
        body.extend(part);
    }
    body.extend(announced);
    frame(out, UPDATE, &body);
}

fn attribute(out: &mut Vec<u8>, [flags, kind]: [u8; 2], value: &[u8]) {
    if let Ok(length) = u8::try_from(value.len()) {
        out.extend([flags, kind, length]);
    } else {
        out.extend([flags | EXTENDED_LENGTH, kind]);
        out.extend(two_bytes(value.len()));
    }
    out.extend(value);
}

fn frame(out: &mut Vec<u8>, kind: u8, body: &[u8]) {
    out.extend(MARKER);
    out.extend(two_bytes(HEADER_BYTES + body.len()));
    out.push(kind);
    out.extend(body);
}

/// Encodes a length, which [`ROUTES_PER_UPDATE_MAX`] keeps below [`MESSAGE_BYTES_MAX`].
fn two_bytes(length: usize) -> [u8; 2] {
    u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes()
}
