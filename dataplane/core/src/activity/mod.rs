//! Records the signs that a virtual service does or does not serve its clients (ADR-0046).

mod transfers;

use std::net::IpAddr;
use std::time::Duration;

use model::Instant;
use model::ids::ServerId;

use crate::DropReason;
pub use model::server::PROBE_PORT;
use transfers::Transfers;

/// The number of served clients that are remembered. Anybody can forge a stranger's SYNs, so only
/// these clients can count as failing.
const KNOWN_MAX: usize = 4;

/// This many known clients must fail, if there are that many. A single one may have been banned.
const FAILING_MIN: usize = 2;

/// The number of ports whose latest handshake is remembered.
const PORTS_MAX: usize = 8;

/// A client counts as failing after this many retransmitted SYNs without a handshake in between.
const RETRANSMISSIONS_MIN: u32 = 3;

/// A series of retransmissions ends after a pause of this length. With the backoff of RFC 6298, a
/// lone client's first three are at most 4 s apart.
const RETRANSMISSION_PAUSE: Duration = Duration::from_secs(10);

/// SYNs count as unanswered after this many in a row, if they span [`ATTEMPTS_SPAN`].
const ATTEMPTS_MIN: u32 = 5;
const ATTEMPTS_SPAN: Duration = Duration::from_millis(1500);

/// A series of attempts ends after a pause of this length. Background scans are less frequent.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(3);

/// The latest handshakes and probes of one virtual service on this ATM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// The time at which a client last completed a TCP handshake.
    pub handshake_at: Option<Instant>,
    /// The latest client behind a router that has completed one.
    pub remote_client: Option<IpAddr>,
    /// The latest probe that has arrived from an ATM.
    pub probe: Option<ProbeArrival>,
    /// The latest handshake at each of the ports that were used last. Port 0 marks a free entry.
    ports: [(u16, Instant); PORTS_MAX],
    /// The latest clients that have completed a handshake, and the index of the oldest.
    known: [Option<Client>; KNOWN_MAX],
    oldest: usize,
    /// The SYNs since the last handshake.
    attempts: Option<Series>,
    pub(crate) transfers: Transfers,
}

/// The outcome of a probe in this ATM's dataplane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeArrival {
    pub at: Instant,
    /// The chosen server, or `None` if none takes new connections.
    pub server: Option<ServerId>,
    /// The reason why the probe was not sent to that server.
    pub dropped: Option<DropReason>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Client {
    address: IpAddr,
    /// True on this ATM's networks. Only the other clients depend on the servers' default routes.
    is_near: bool,
    retransmissions: Option<Series>,
}

/// A series of events without a long pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Series {
    first: Instant,
    last: Instant,
    count: u32,
}

impl Activity {
    /// Returns the time at which a client last completed a TCP handshake at `port`.
    pub fn handshake_at_port(&self, port: u16) -> Option<Instant> {
        self.ports.iter().find(|it| it.0 == port).map(|it| it.1)
    }

    /// Returns the time since which the known clients behind routers, or those on this ATM's
    /// networks, have retransmitted their SYNs, if no such client has completed a handshake since.
    pub fn failing_since(&self, now: Instant) -> Option<Instant> {
        let since = |is_near: bool| {
            let known = self.known.iter().flatten();
            let known = known.filter(move |it| it.is_near == is_near);
            let failing = known
                .clone()
                .filter_map(|it| it.retransmissions)
                .filter(|it| {
                    now < it.last + RETRANSMISSION_PAUSE && it.count >= RETRANSMISSIONS_MIN
                });
            let are_enough = failing.clone().count() >= known.count().min(FAILING_MIN);
            failing.map(|it| it.first).min().filter(|_| are_enough)
        };
        [false, true].into_iter().filter_map(since).min()
    }

    /// Returns the time since which SYNs keep arriving, if none has led to a handshake. That may be
    /// an outage, a scan or a SYN flood.
    pub fn unanswered_since(&self, now: Instant) -> Option<Instant> {
        let Series { first, last, count } = self.attempts?;
        let is_long = count >= ATTEMPTS_MIN && last >= first + ATTEMPTS_SPAN;
        (is_long && now < last + ATTEMPT_PAUSE).then_some(first)
    }

    /// Returns a server whose clients keep retransmitting their data, and the time since which
    /// they do.
    pub fn stalled(&self, now: Instant) -> Option<(ServerId, Instant)> {
        self.transfers.find_stalled(now)
    }

    pub(crate) fn record_attempt(&mut self, now: Instant) {
        Series::extend(&mut self.attempts, ATTEMPT_PAUSE, now);
    }

    pub(crate) fn record_handshake(
        &mut self,
        (address, is_near): (IpAddr, bool),
        port: u16,
        now: Instant,
    ) {
        (self.handshake_at, self.attempts) = (Some(now), None);
        if !is_near {
            self.remote_client = Some(address);
        }
        let own = self.ports.iter().position(|it| it.0 == port);
        let oldest = || (0..PORTS_MAX).min_by_key(|at| self.ports[*at].1);
        self.ports[own.or_else(oldest).unwrap_or(0)] = (port, now);
        let mut is_known = false;
        for client in self.known.iter_mut().flatten() {
            is_known |= client.address == address;
            // A remote client proves the whole path, so a failing neighbour has a fault of its own.
            if client.is_near || !is_near {
                client.retransmissions = None;
            }
        }
        if !is_known {
            self.known[self.oldest] = Some(Client {
                address,
                is_near,
                retransmissions: None,
            });
            self.oldest = (self.oldest + 1) % KNOWN_MAX;
        }
    }

    pub(crate) fn record_retransmission(&mut self, address: IpAddr, now: Instant) {
        self.record_attempt(now);
        let mut known = self.known.iter_mut().flatten();
        if let Some(client) = known.find(|it| it.address == address) {
            Series::extend(&mut client.retransmissions, RETRANSMISSION_PAUSE, now);
        }
    }
}

impl Series {
    /// Adds an event to `series`, or begins a new one if the last event is older than `pause`.
    fn extend(series: &mut Option<Self>, pause: Duration, now: Instant) {
        let before = series.filter(|it| now < it.last + pause);
        *series = Some(Self {
            first: before.map_or(now, |it| it.first),
            last: now,
            count: before.map_or(1, |it| it.count.saturating_add(1)),
        });
    }
}
