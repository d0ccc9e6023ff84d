//! Records the signs that a virtual service does or does not serve its clients (ADR-0046).

use std::time::Duration;

use model::Instant;
use model::ids::ServerId;

use crate::DropReason;

/// The source port of an ATM's probes. It is above the ports of health checks, and above the
/// kernel's default `ip_local_port_range`.
pub const PROBE_PORT: u16 = u16::MAX;

/// Clients count as failing after this many retransmitted SYNs without a handshake in between.
const RETRANSMISSIONS_MIN: u32 = 3;

/// A series of retransmissions ends after a pause of this length. With the backoff of RFC 6298, a
/// lone client's first three are at most 4 s apart.
const RETRANSMISSION_PAUSE: Duration = Duration::from_secs(10);

/// The latest handshakes and probes of one virtual service on this ATM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// The time at which a client last completed a TCP handshake.
    pub handshake_at: Option<Instant>,
    /// The latest probe that has arrived from an ATM.
    pub probe: Option<ProbeArrival>,
    retransmissions: Option<Retransmissions>,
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
struct Retransmissions {
    first: Instant,
    last: Instant,
    count: u32,
}

impl Activity {
    /// Returns the time since which clients have retransmitted their SYNs, if none of them has
    /// completed a handshake meanwhile.
    pub fn failing_since(&self, now: Instant) -> Option<Instant> {
        let series = self.current_series(now)?;
        (series.count >= RETRANSMISSIONS_MIN).then_some(series.first)
    }

    pub(crate) const fn record_handshake(&mut self, now: Instant) {
        (self.handshake_at, self.retransmissions) = (Some(now), None);
    }

    pub(crate) fn record_retransmission(&mut self, now: Instant) {
        let before = self.current_series(now);
        self.retransmissions = Some(Retransmissions {
            first: before.map_or(now, |it| it.first),
            last: now,
            count: before.map_or(1, |it| it.count.saturating_add(1)),
        });
    }

    fn current_series(&self, now: Instant) -> Option<Retransmissions> {
        self.retransmissions
            .filter(|it| now < it.last + RETRANSMISSION_PAUSE)
    }
}
