//! The keys that name a connection, and the timeouts that its protocol prescribes.

use std::hash::{Hash, Hasher};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use conf::Protocol;
use model::connections::ConnectionKey;
use model::ids::{ServerId, VirtualServiceId};

/// The timeout for half-closed or reset connections (RFC 5382 REQ-5).
pub(crate) const OVER_MAX: Duration = Duration::from_mins(4);
/// The time that an unknown handshake or UDP flow has to send its next packet, before its old
/// hashed server stops overruling a change of the servers. It covers three retransmissions of a
/// SYN, after 1, 3 and 7 s (RFC 6298 §2.1, §5.5).
pub(crate) const REPEAT_WINDOW: Duration = Duration::from_secs(8);

/// Returns how long an idle connection is kept, unless `ConnectionTimeout` is longer or its service
/// has a `timeout=`.
pub(crate) const fn idle_max(protocol: Protocol) -> Duration {
    match protocol {
        // RFC 5382 REQ-5 requires 2 h 4 min, so that TCP keepalives arrive in time (RFC 1122
        // §4.2.3.6).
        Protocol::Tcp => Duration::from_mins(124),
        // RFC 4787 REQ-5 recommends five minutes.
        Protocol::Udp => Duration::from_mins(5),
    }
}

/// The key of a connection: client address and port, VIP port and virtual service, packed into
/// three words for fast hashing.
///
/// IPv4 addresses are stored IPv4-mapped (RFC 4291 §2.5.5.2). They cannot collide with IPv6
/// clients, because a service has one VIP and so one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Flow {
    high: u64,
    low: u64,
    /// The VIP port, the client port and the service, in the low 48 bits. Equal-sized words avoid
    /// store-forwarding stalls; see `pipeline`.
    end: u64,
}

impl Flow {
    pub(crate) fn new(client: IpAddr, port: u16, service: VirtualServiceId, vip_port: u16) -> Self {
        let bytes = match client {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        }
        .octets();
        let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = bytes;
        Self {
            high: u64::from_be_bytes([a, b, c, d, e, f, g, h]),
            low: u64::from_be_bytes([i, j, k, l, m, n, o, p]),
            end: u64::from(vip_port) << 32 | u64::from(port) << 16 | u64::from(service.0),
        }
    }

    pub(crate) fn from_key(key: &ConnectionKey) -> Self {
        Self::new(key.client, key.port, key.service, key.vip_port)
    }

    pub(crate) const fn service(self) -> VirtualServiceId {
        let [.., a, b] = self.end.to_be_bytes();
        VirtualServiceId(u16::from_be_bytes([a, b]))
    }

    pub(crate) fn client(self) -> IpAddr {
        let bits = u128::from(self.high) << 64 | u128::from(self.low);
        Ipv6Addr::from_bits(bits).to_canonical()
    }

    pub(crate) const fn port(self) -> u16 {
        let [.., a, b, _, _] = self.end.to_be_bytes();
        u16::from_be_bytes([a, b])
    }

    pub(crate) const fn vip_port(self) -> u16 {
        let [_, _, a, b, ..] = self.end.to_be_bytes();
        u16::from_be_bytes([a, b])
    }

    /// Returns a key that is equal for all connections of this client to this service.
    pub(crate) fn client_key(self) -> Self {
        Self {
            end: self.service().0.into(),
            ..self
        }
    }

    pub(crate) fn key(self) -> ConnectionKey {
        ConnectionKey {
            client: self.client(),
            port: self.port(),
            service: self.service(),
            vip_port: self.vip_port(),
        }
    }
}

/// The five-tuple of the packets that a connection's server sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReverseKey {
    pub(crate) protocol: Protocol,
    pub(crate) server: IpAddr,
    pub(crate) server_port: u16,
    /// The destination of the server's packets: the client or, with full NAT, the source address.
    pub(crate) peer: IpAddr,
    pub(crate) peer_port: u16,
}

impl Hash for ReverseKey {
    /// Hashes whole words, which is faster than the derived implementation.
    fn hash<H: Hasher>(&self, state: &mut H) {
        let bits = |address| match address {
            IpAddr::V4(v4) => v4.to_bits().into(),
            IpAddr::V6(v6) => v6.to_bits(),
        };
        (bits(self.server), bits(self.peer)).hash(state);
        (self.server_port, self.peer_port).hash(state);
    }
}

/// The protocol, addresses and ports of a TCP or UDP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FiveTuple {
    pub protocol: Protocol,
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

/// The virtual service and the server associated with a frame, if known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FlowLabels {
    pub service: Option<VirtualServiceId>,
    /// The server that the frame went to, would have gone to, or came from.
    pub server: Option<ServerId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Direction {
    ToServer,
    ToClient,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_is_its_key() {
        for client in ["192.0.2.255", "2001:db8:1:2:3:4:5:6", "::1"] {
            let key = ConnectionKey {
                client: client.parse().unwrap(),
                port: 65_535,
                service: VirtualServiceId(0x0102),
                vip_port: 0x0304,
            };
            assert_eq!(Flow::from_key(&key).key(), key);
        }
    }
}
