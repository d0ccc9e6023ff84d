//! Records the signs that a virtual service does or does not serve its clients (ADR-0046).

mod transfers;

use std::net::IpAddr;
use std::time::Duration;

use model::Instant;
use model::ids::ServerId;

use crate::DropReason;
pub use model::server::PROBE_PORT;
use transfers::Transfers;

/// Clients count as failing after this many retransmitted SYNs without a handshake in between.
const RETRANSMISSIONS_MIN: u32 = 3;

/// A series of retransmissions ends after a pause of this length. With the backoff of RFC 6298, a
/// lone client's first three are at most 4 s apart.
const RETRANSMISSION_PAUSE: Duration = Duration::from_secs(10);

/// New connections count as unanswered after this many in a row, if they span [`ATTEMPTS_SPAN`].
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
    /// The series of the clients behind routers, and of those on this ATM's networks. They are kept
    /// apart, because only the former depend on the servers' default routes.
    retransmissions: [Option<Series>; 2],
    /// The TCP connections that were begun since the last handshake.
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

/// A series of events without a long pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Series {
    first: Instant,
    last: Instant,
    count: u32,
}

impl Activity {
    /// Returns the time since which the clients behind routers, or those on this ATM's networks,
    /// have retransmitted their SYNs, if none of them has completed a handshake meanwhile.
    pub fn failing_since(&self, now: Instant) -> Option<Instant> {
        let series = self.retransmissions.iter().flatten();
        let failing = series
            .filter(|it| now < it.last + RETRANSMISSION_PAUSE && it.count >= RETRANSMISSIONS_MIN);
        failing.map(|it| it.first).min()
    }

    /// Returns the time since which new connections keep arriving, if none has completed its
    /// handshake. That shows an outage sooner than retransmissions do, but may be a SYN flood.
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

    pub(crate) fn record_handshake(&mut self, client: IpAddr, is_near: bool, now: Instant) {
        (self.handshake_at, self.attempts) = (Some(now), None);
        if !is_near {
            self.remote_client = Some(client);
        }
        // A remote client proves the whole path, so a failing neighbour has a fault of its own.
        let remote = self.retransmissions[0].filter(|_| is_near);
        self.retransmissions = [remote, None];
    }

    pub(crate) fn record_retransmission(&mut self, is_near: bool, now: Instant) {
        let series = &mut self.retransmissions[usize::from(is_near)];
        Series::extend(series, RETRANSMISSION_PAUSE, now);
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
