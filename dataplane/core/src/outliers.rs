//! Passive health checks: finds servers whose client handshakes do not complete, and temporarily
//! ejects them from a service (ADR-0014).
//!
//! Invariant: SYNs alone never eject a server; they only make it suspect. A client that retransmits
//! its SYN to a suspect is sent to another server, and only a handshake that completes there counts
//! as evidence. At most half of a service's servers are ejected.

use std::collections::BTreeMap;
use std::time::Duration;

use model::Instant;
use model::ids::{ServerId, VirtualServiceId};

use crate::flow::Flow;

/// The number of repeated SYNs, with no handshake in between, that make a server suspect.
const REPEATS_MIN: u32 = 3;

/// The initial retransmission timeout (RFC 6298 §2.1). If a SYN is retransmitted this long after
/// another server completed a handshake, an outage of all servers is ruled out.
const RETRANSMISSION: Duration = Duration::from_secs(1);

/// The time a server must be suspect before a known sticky client is sent elsewhere. Moving the
/// client loses its session, and its SYN may be forged.
const STICKY_PATIENCE: Duration = Duration::from_secs(30);

/// The number of successful trials needed to eject a server, and the minimum time that they must
/// span. That time is longer than a burst of packet loss.
const RESCUES_MIN: u32 = 3;
const RESCUES_SPAN: Duration = Duration::from_secs(2);

/// The limit on a service's trials in progress, and their lifetime. Together they bound the sync
/// records that a flood can cause.
const TRIALS_MAX: usize = 64;
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The length of the first ejection. It doubles each time that the server still fails.
const EJECTION_MIN: Duration = Duration::from_secs(10);
const EJECTION_MAX: Duration = Duration::from_mins(5);

/// A server's history is dropped after this long without a failure. This exceeds [`EJECTION_MAX`],
/// so that the backoff carries over to the next ejection.
const MEMORY: Duration = Duration::from_mins(10);

/// A server that fails to complete a service's handshakes while other servers succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outlier {
    pub service: VirtualServiceId,
    pub server: ServerId,
    /// Set if the server stays in rotation because half of the service's servers are already
    /// ejected.
    pub is_kept: bool,
}

/// The passive checks of one virtual service.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outliers {
    /// The servers that have had a repeated SYN since their last handshake.
    servers: BTreeMap<ServerId, Failures>,
    /// The ejected servers, each with the time at which it is tried again.
    ejected: BTreeMap<ServerId, Instant>,
    ejected_max: usize,
    trials: Vec<Trial>,
    /// The time of the latest handshake at any server. It is kept only while `servers` has entries.
    last_handshake: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Failures {
    first: Instant,
    last: Instant,
    repeats: u32,
    /// The time at which another server was first seen to have completed a handshake after `first`.
    others_worked: Option<Instant>,
    first_rescue: Option<Instant>,
    rescues: u32,
    /// Set once there is enough evidence against the server.
    is_outlier: bool,
    /// The length of the next ejection.
    ejection: Duration,
}

/// A connection that has been moved away from a suspect server.
#[derive(Clone, Copy, Debug)]
struct Trial {
    flow: Flow,
    from: ServerId,
    until: Instant,
}

impl Outliers {
    /// Applies a new table. `takes` selects the servers that accept connections, and `count` is
    /// their number. The state of all other servers is dropped, so they start afresh if they
    /// rejoin.
    pub(crate) fn configure(&mut self, count: usize, takes: impl Fn(ServerId) -> bool) {
        self.servers.retain(|server, _| takes(*server));
        self.ejected.retain(|server, _| takes(*server));
        self.ejected_max = count / 2;
        while self.ejected.len() > self.ejected_max {
            self.ejected.pop_last();
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self {
            ejected_max: self.ejected_max,
            ..Self::default()
        };
    }

    /// Returns whether any server has failures, in which case completed handshakes matter.
    pub(crate) fn has_failures(&self) -> bool {
        !self.servers.is_empty()
    }

    pub(crate) fn ejected(&self) -> impl Iterator<Item = ServerId> {
        self.ejected.keys().copied()
    }

    pub(crate) fn is_ejected(&self, server: ServerId) -> bool {
        self.ejected.contains_key(&server)
    }

    /// Returns whether one more retransmitted SYN may be enough to treat this server as suspect.
    pub(crate) fn may_move_repeat(&self, server: ServerId) -> bool {
        let failures = self.servers.get(&server);
        failures.is_some_and(|it| it.repeats >= REPEATS_MIN - 1)
    }

    /// Returns the servers that are suspect or ejected, sorted.
    pub(crate) fn suspects(&self, now: Instant) -> Vec<ServerId> {
        let suspects = self.servers.iter().filter(|(_, it)| it.is_suspect(now));
        suspects.map(|(server, _)| *server).collect()
    }

    /// Returns the outliers, including those that are being tried again.
    pub(crate) fn report(
        &self,
        service: VirtualServiceId,
        now: Instant,
    ) -> impl Iterator<Item = Outlier> {
        let is_full = self.ejected.len() >= self.ejected_max;
        let servers = self.servers.iter();
        let outliers = servers.filter(move |(_, it)| it.is_outlier && !it.is_stale(now));
        outliers.map(move |(server, _)| Outlier {
            service,
            server: *server,
            is_kept: is_full && !self.is_ejected(*server),
        })
    }

    /// Ends expired ejections, and calls `returned` for each affected server.
    pub(crate) fn expire(&mut self, now: Instant, mut returned: impl FnMut(ServerId)) {
        self.ejected.retain(|server, until| {
            if *until <= now {
                returned(*server);
            }
            now < *until
        });
    }

    /// Records that a client retransmitted its SYN to `server`. Returns whether the connection
    /// should be tried on another server.
    pub(crate) fn note_repeat(&mut self, flow: Flow, server: ServerId, now: Instant) -> bool {
        if self.is_ejected(server) {
            return true;
        }
        let failures = self.servers.entry(server).or_insert(Failures::new(now));
        if failures.is_stale(now) {
            *failures = Failures::new(now);
        }
        failures.last = now;
        failures.repeats = failures.repeats.saturating_add(1);
        if self.last_handshake.is_some_and(|at| at > failures.first) {
            failures.others_worked.get_or_insert(now);
        }
        if !failures.is_suspect(now) {
            return false;
        }
        self.trials.retain(|trial| now < trial.until);
        self.trials.len() < TRIALS_MAX && self.trials.iter().all(|trial| trial.flow != flow)
    }

    /// Lets a failing server become suspect although no other has completed a handshake.
    pub(crate) fn assume_others_work(&mut self, server: ServerId, now: Instant) {
        if let Some(failures) = self.servers.get_mut(&server) {
            failures.others_worked.get_or_insert(now);
        }
    }

    /// Returns whether even known sticky clients may be moved away from this suspect server.
    pub(crate) fn releases_sticky_clients(&self, server: ServerId, now: Instant) -> bool {
        self.servers.get(&server).is_some_and(|failures| {
            let since = failures.others_worked;
            failures.is_outlier || since.is_some_and(|at| now >= at + STICKY_PATIENCE)
        })
    }

    /// Records that a connection is moved away from `from`, as [`note_repeat`](Self::note_repeat)
    /// advised.
    pub(crate) fn begin_trial(&mut self, flow: Flow, from: ServerId, now: Instant) {
        if !self.is_ejected(from) {
            let until = now + TRIAL_TIMEOUT;
            self.trials.push(Trial { flow, from, until });
        }
    }

    /// Records a completed handshake. This clears the failures of `server`, and counts against the
    /// server that the connection was moved from.
    pub(crate) fn note_handshake(&mut self, flow: Flow, server: ServerId, now: Instant) {
        self.last_handshake = Some(now);
        self.ejected.remove(&server);
        if self.servers.remove(&server).is_some() {
            self.trials.retain(|trial| trial.from != server);
        }
        let Some(at) = self.trials.iter().position(|trial| trial.flow == flow) else {
            return;
        };
        let Trial { from, until, .. } = self.trials.swap_remove(at);
        let Some(failures) = self.servers.get_mut(&from).filter(|_| now < until) else {
            return;
        };
        failures.rescues = failures.rescues.saturating_add(1);
        let span = now.saturating_since(*failures.first_rescue.get_or_insert(now));
        failures.is_outlier |= failures.rescues >= RESCUES_MIN && span >= RESCUES_SPAN;
        let has_room = self.ejected.len() < self.ejected_max;
        if failures.is_outlier && has_room && !self.ejected.contains_key(&from) {
            self.ejected.insert(from, now + failures.ejection);
            failures.ejection = (failures.ejection * 2).min(EJECTION_MAX);
        }
    }
}

impl Failures {
    const fn new(now: Instant) -> Self {
        Self {
            first: now,
            last: now,
            repeats: 0,
            others_worked: None,
            first_rescue: None,
            rescues: 0,
            is_outlier: false,
            ejection: EJECTION_MIN,
        }
    }

    fn is_stale(&self, now: Instant) -> bool {
        now >= self.last + MEMORY
    }

    fn is_suspect(&self, now: Instant) -> bool {
        let others_work = self
            .others_worked
            .is_some_and(|at| now >= at + RETRANSMISSION);
        self.repeats >= REPEATS_MIN && others_work && !self.is_stale(now)
    }
}
