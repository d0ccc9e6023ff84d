//! The beacon, with which the active ATM tells other groups which VIPs it serves (ADR-0019).
//!
//! A beacon is a gratuitous ARP reply for the ATM's own address, so it reaches every host that a
//! claim of a VIP would reach. Other hosts take the rest for padding:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | `ATM1` |
//! | 16 | the group's [`Rank`] |
//! | 1 | the number of VIPs, at most [`VIPS_MAX`] |
//! | 16 each | the VIPs; an IPv4 address is mapped to IPv6 (RFC 4291 §2.5.5.2) |
//! | 16 | only from an ATM without an IPv4 address: its IPv6 address |
//!
//! Such an ATM puts 0.0.0.0 into the ARP packet, which claims no address.
//!
//! A [`MemberBeacon`] is for the ATMs of the same group (ADR-0031). It follows an ARP request,
//! because an ATM without a lease may send nothing else:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | `ATM2` |
//! | 16 | the group's [`Rank`] |
//! | 8 | the sender's node ID |
//! | 8 | its epoch |
//! | 4 | the length of its leases, in milliseconds |
//! | 1 | its role |
//! | 1 | 1 if it is ready to serve, and otherwise 0 |
//! | 8 | a timestamp, which has a meaning only for the sender |
//! | 8 | the timestamp of the other ATM's beacon that this one acknowledges, or 0 |
//!
//! The same bytes are the data of the ICMP echo request that a router carries to another ATM
//! (ADR-0060).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU64;

use crate::MacAddr;
use crate::arp::{self, Arp, Operation};
use crate::checksum::Sum;
use crate::ethernet::{self, Ethernet};
use crate::icmp::{self, ECHO_REQUEST, V6_ECHO_REQUEST};
use crate::ip::Ip;
use crate::ipv4::{self, Ipv4Header};
use crate::ipv6::{self, Ipv6Header};

/// The maximum number of VIPs per beacon. A full beacon fits an MTU of 576 bytes.
pub const VIPS_MAX: usize = 32;

const MAGIC: [u8; 4] = *b"ATM1";
const MEMBER_MAGIC: [u8; 4] = *b"ATM2";

/// The length of an echo request with a [`MemberBeacon`], without the IP header.
const ECHO_LEN: u16 = 66;

/// The TTL of a routed beacon. After one router it is one less, which a sender that is further away
/// cannot achieve (RFC 5082 §3).
const TTL: u8 = u8::MAX;

/// The class CS6, for network control (RFC 4594 §3.2), so that a busy router prefers the beacon.
const TOS: u8 = 0xc0;

/// A dummy target address for ARP requests that only carry a beacon (RFC 7600 §4.8).
pub const NOBODY: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);

/// Identifies a cluster. If two clusters serve the same VIP, the one with the lower rank keeps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(pub [u8; 16]);

/// A parsed beacon.
#[derive(Clone, Copy, Debug)]
pub struct Beacon<'a> {
    pub rank: Rank,
    /// The sender's IPv6 address, if it has no IPv4 address.
    pub address6: Option<Ipv6Addr>,
    vips: &'a [[u8; 16]],
}

impl<'a> Beacon<'a> {
    /// Parses the bytes after an ARP packet. Returns `None` unless they form a complete beacon.
    pub fn parse(packet: &'a [u8]) -> Option<Self> {
        let rest = packet.get(arp::PACKET_LEN..)?.strip_prefix(&MAGIC)?;
        let (rank, rest) = rest.split_first_chunk()?;
        let (count, rest) = rest.split_first()?;
        let addresses: &[[u8; 16]] = rest.as_chunks().0;
        let (vips, rest) = addresses.split_at_checked(usize::from(*count))?;
        let (sender, _target) = arp::addresses(packet)?;
        let address6 = rest.first().filter(|_| sender.is_unspecified());
        (vips.len() <= VIPS_MAX).then_some(Self {
            rank: Rank(*rank),
            address6: address6.copied().map(Ipv6Addr::from),
            vips,
        })
    }

    pub fn vips(&self) -> impl Iterator<Item = IpAddr> + use<'a> {
        let vips = self.vips.iter();
        vips.map(|octets| Ipv6Addr::from(*octets).to_canonical())
    }
}

/// Builds the beacon of the ATM at `mac` and `address`, with the first [`VIPS_MAX`] of `vips`.
pub fn frame(mac: MacAddr, address: IpAddr, rank: Rank, vips: &[IpAddr]) -> Vec<u8> {
    let (address, address6) = match address {
        IpAddr::V4(v4) => (v4, None),
        IpAddr::V6(v6) => (Ipv4Addr::UNSPECIFIED, Some(v6.octets())),
    };
    let announcement = Arp {
        operation: Operation::Reply,
        sender_mac: mac,
        sender: address,
        target_mac: MacAddr::BROADCAST,
        target: address,
    };
    let vips = vips.iter().take(VIPS_MAX);
    let mut frame = announcement.frame(MacAddr::BROADCAST).to_vec();
    frame.extend(MAGIC);
    frame.extend(rank.0);
    frame.push(u8::try_from(vips.len()).unwrap_or(u8::MAX));
    frame.extend(vips.flat_map(|vip| match vip {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }));
    frame.extend(address6.into_iter().flatten());
    frame
}

/// A beacon that announces to the rest of the cluster whether an ATM is serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberBeacon {
    pub rank: Rank,
    pub node: u64,
    pub epoch: u64,
    pub lease_ms: u32,
    pub role: u8,
    pub is_ready: bool,
    pub timestamp: u64,
    pub acknowledges: Option<NonZeroU64>,
}

impl MemberBeacon {
    /// Parses the bytes after an ARP packet. Returns `None` unless they form a complete beacon.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        Self::parse_data(packet.get(arp::PACKET_LEN..)?)
    }

    /// Parses an unvalidated IP packet. Returns `None` unless it is an intact echo request with a
    /// beacon, and has passed at most one router.
    #[inline]
    pub fn parse_routed(packet: &[u8]) -> Option<Self> {
        // Most packets are not worth parsing. These bytes are the protocol in each version.
        if packet.get(9) != Some(&ipv4::ICMP) && packet.get(6) != Some(&ipv6::ICMPV6) {
            return None;
        }
        let packet = Ip::parse(packet).ok()?;
        let (protocol, kind, sum) = match &packet {
            Ip::V4(_) => (ipv4::ICMP, ECHO_REQUEST, Sum::default()),
            Ip::V6(v6) => (ipv6::ICMPV6, V6_ECHO_REQUEST, v6.pseudo_header(ECHO_LEN)),
        };
        let echo = packet.payload();
        let is_valid = packet.protocol() == protocol
            && packet.ttl() >= TTL - 1
            && !packet.is_fragment()
            && echo.len() == usize::from(ECHO_LEN)
            && echo.starts_with(&[kind, 0])
            && sum.bytes(echo).finish() == 0;
        Self::parse_data(echo.get(icmp::HEADER_LEN..).filter(|_| is_valid)?)
    }

    fn parse_data(data: &[u8]) -> Option<Self> {
        let rest = data.strip_prefix(&MEMBER_MAGIC)?;
        let (rank, rest) = rest.split_first_chunk()?;
        let (node, rest) = rest.split_first_chunk()?;
        let (epoch, rest) = rest.split_first_chunk()?;
        let (lease_ms, rest) = rest.split_first_chunk()?;
        let (&[role, is_ready], rest) = rest.split_first_chunk()?;
        let (timestamp, rest) = rest.split_first_chunk()?;
        Some(Self {
            rank: Rank(*rank),
            node: u64::from_be_bytes(*node),
            epoch: u64::from_be_bytes(*epoch),
            lease_ms: u32::from_be_bytes(*lease_ms),
            role,
            is_ready: is_ready != 0,
            timestamp: u64::from_be_bytes(*timestamp),
            acknowledges: NonZeroU64::new(u64::from_be_bytes(*rest.first_chunk()?)),
        })
    }

    /// Builds a broadcast ARP request for `target` that carries this beacon.
    pub fn frame(&self, mac: MacAddr, sender: Option<Ipv4Addr>, target: Ipv4Addr) -> Vec<u8> {
        let request = Arp {
            operation: Operation::Request,
            sender_mac: mac,
            sender: sender.unwrap_or(Ipv4Addr::UNSPECIFIED),
            target_mac: MacAddr::ZERO,
            target,
        };
        let mut frame = request.frame(MacAddr::BROADCAST).to_vec();
        self.append_to(&mut frame);
        frame
    }

    /// Builds an echo request with this beacon, which the `router` is to carry to the ATM at `to`.
    /// Returns `None` if the two IP addresses are of different versions.
    pub fn routed_frame(
        &self,
        (mac, from): (MacAddr, IpAddr),
        (router, to): (MacAddr, IpAddr),
    ) -> Option<Vec<u8>> {
        let (ethertype, header, kind, sum) = match (from, to) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                let ip = Ipv4Header {
                    tos: TOS,
                    total_len: 20 + ECHO_LEN,
                    identification: 0,
                    dont_fragment: true,
                    ttl: TTL,
                    protocol: ipv4::ICMP,
                    source,
                    destination,
                };
                let sum = Sum::default();
                (ethernet::IPV4, ip.bytes().to_vec(), ECHO_REQUEST, sum)
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                let ip = Ipv6Header {
                    traffic_class: TOS,
                    payload_len: ECHO_LEN,
                    next_header: ipv6::ICMPV6,
                    hop_limit: TTL,
                    source,
                    destination,
                };
                let sum = ip.pseudo_header();
                (ethernet::IPV6, ip.bytes().to_vec(), V6_ECHO_REQUEST, sum)
            }
            (IpAddr::V4(_) | IpAddr::V6(_), _) => return None,
        };
        // One identifier needs only one entry in a stateful firewall. The sequence number must
        // differ from the last one, or such a firewall may take the request for a duplicate.
        let [.., high, low] = (self.timestamp >> 20).to_be_bytes();
        let mut echo = vec![kind, 0, 0, 0, b'A', b'T', high, low];
        self.append_to(&mut echo);
        let checksum = sum.bytes(&echo).finish();
        echo[2..4].copy_from_slice(&checksum.to_be_bytes());
        let link = Ethernet {
            destination: router,
            source: mac,
            ethertype,
        };
        Some([&link.bytes()[..], &header, &echo].concat())
    }

    fn append_to(&self, frame: &mut Vec<u8>) {
        frame.extend(MEMBER_MAGIC);
        frame.extend(self.rank.0);
        frame.extend(self.node.to_be_bytes());
        frame.extend(self.epoch.to_be_bytes());
        frame.extend(self.lease_ms.to_be_bytes());
        frame.extend([self.role, u8::from(self.is_ready)]);
        frame.extend(self.timestamp.to_be_bytes());
        frame.extend(self.acknowledges.map_or(0, NonZeroU64::get).to_be_bytes());
    }
}
