//! Everyday traffic: the clients of an ordinary site, drawn from a seed.
//!
//! This crate only says who comes when. The lab plays the visits with real sockets, and the program
//! `week` with frames in simulated time.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;

/// The network of all source addresses, which is reserved for tests (RFC 2544 appendix C.2.2).
pub const SOURCES: &str = "198.18.0.0/15";
/// The part of [`SOURCES`] in which hosts exist. The other addresses are forged.
pub const CLIENTS: &str = "198.18.0.0/16";

/// Returns whether `source` is outside [`CLIENTS`].
pub const fn is_forged(source: Ipv4Addr) -> bool {
    source.octets()[1] != 18
}

/// The behaviour of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One short request, as with HTTP, from any of many addresses.
    Web,
    /// The same from behind one NAT gateway, which soon reuses its ports.
    BehindNat,
    /// One datagram and its reply, as with DNS, from any of many addresses.
    Lookup,
    /// The same from a resolver, which uses each of its ports again and again.
    Resolver,
    /// A burst of datagrams that nobody repeats.
    Syslog,
    /// A connection that is silent for up to 29 minutes at a time (RFC 2177 §3).
    ImapIdle,
    /// A pooled database connection, silent for up to the two hours of a TCP keepalive.
    Pooled,
    /// A client that connects, and disappears without a FIN or an RST.
    Vanishing,
    /// A port scan, which resets the connection if the port is open.
    Scan,
    /// A SYN from an address that does not exist.
    Forged,
}

impl Kind {
    /// Each kind with its visits an hour, at a load of 1.
    const RATES: [(Self, u32); 10] = [
        (Self::Web, 900),
        (Self::BehindNat, 300),
        (Self::Lookup, 600),
        (Self::Resolver, 600),
        (Self::Syslog, 10),
        (Self::ImapIdle, 100),
        (Self::Pooled, 100),
        (Self::Vanishing, 20),
        (Self::Scan, 50),
        (Self::Forged, 50),
    ];

    pub const fn is_udp(self) -> bool {
        matches!(self, Self::Lookup | Self::Resolver | Self::Syslog)
    }

    /// Returns whether the connection stays open for minutes or hours.
    pub const fn is_long(self) -> bool {
        matches!(self, Self::ImapIdle | Self::Pooled | Self::Vanishing)
    }
}

/// One client's connection or UDP flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Visit {
    pub kind: Kind,
    pub from: SocketAddrV4,
    /// The well-known port of the service. A scan may name a port that no service has.
    pub port: u16,
    /// The number of requests or datagrams.
    pub requests: u32,
    /// The silence between two requests.
    pub silence: Duration,
}

/// An endless series of visits.
#[derive(Clone, Debug)]
pub struct Mix {
    rng: Pcg64,
    scale: u8,
}

impl Mix {
    /// `scale`, at least 1, multiplies all rates, and the number of resolvers and NAT gateways.
    pub fn new(seed: u64, scale: u8) -> Self {
        let rng = Pcg64::seed_from_u64(seed);
        Self { rng, scale }
    }

    /// Draws the time to the next visit, and that visit. `load` multiplies the rate of each kind,
    /// and must not be 0 for all of them.
    pub fn draw(&mut self, load: impl Fn(Kind) -> u32) -> (Duration, Visit) {
        let mut total = 0;
        let ends = Kind::RATES.map(|(kind, rate)| {
            total += rate * load(kind) * u32::from(self.scale);
            total
        });
        let drawn = self.rng.random_range(0..total);
        let (kind, _) = Kind::RATES[ends.partition_point(|end| *end <= drawn)];
        // Independent arrivals have exponentially distributed gaps.
        let factor = -(1.0 - self.rng.random::<f64>()).ln();
        let gap = (Duration::from_hours(1) / total).mul_f64(factor);
        (gap, self.visit(kind))
    }

    fn visit(&mut self, kind: Kind) -> Visit {
        let rng = &mut self.rng;
        let anybody = [18, rng.random_range(8..=255), rng.random_range(1..=254)];
        let host = rng.random_range(1..=self.scale);
        let ([b, c, d], source_ports, port) = match kind {
            Kind::Web => (anybody, 28_000, 80),
            Kind::BehindNat => ([18, 1, host], 200, 80),
            Kind::Lookup => (anybody, 28_000, 53),
            Kind::Resolver => ([18, 2, host], 12_000, 53),
            Kind::Syslog => ([18, 3, host], 28_000, 514),
            Kind::ImapIdle | Kind::Vanishing => (anybody, 28_000, 143),
            Kind::Pooled => ([18, 4, host], 28_000, 5432),
            Kind::Scan => ([18, 5, host], 28_000, rng.random_range(78..=81)),
            Kind::Forged => ([19, anybody[1], anybody[2]], 28_000, 80),
        };
        let (requests, silence_s) = match kind {
            Kind::Web | Kind::BehindNat | Kind::Lookup | Kind::Resolver | Kind::Vanishing => (1, 0),
            Kind::Syslog => (rng.random_range(1..=100), 0),
            Kind::ImapIdle => (rng.random_range(2..=6), rng.random_range(60..=29 * 60)),
            Kind::Pooled => (rng.random_range(2..=3), rng.random_range(60..=7200)),
            Kind::Scan | Kind::Forged => (0, 0),
        };
        let source_port = 32_768 + rng.random_range(0..source_ports);
        Visit {
            kind,
            from: SocketAddrV4::new(Ipv4Addr::new(198, b, c, d), source_port),
            port,
            requests,
            silence: Duration::from_secs(silence_s),
        }
    }
}
