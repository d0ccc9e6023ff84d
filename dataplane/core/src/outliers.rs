//! Passive health checks: finds the servers at which the handshakes of clients do not complete, and
//! ejects them from a service for a while (ADR-0014).
//!
//! Invariant: SYNs alone never eject a server. They only make it suspect, and a client that repeats
//! its SYN to a suspect is tried at another server. The evidence is a handshake that then completes
//! there. At most half of a service's servers are ejected.

use std::collections::BTreeMap;
use std::time::Duration;

use model::Instant;
use model::ids::{ServerId, VirtualServiceId};

use crate::conntrack::Flow;

/// The number of repeated SYNs, with no handshake in between, that make a server suspect.
const REPEATS_MIN: u32 = 3;

/// The initial retransmission timeout (RFC 6298 §2.1). A SYN that is repeated this long after
/// another server worked did not fail because of an outage that all servers had.
const RETRANSMISSION: Duration = Duration::from_secs(1);

/// The time for which a server must have been suspect before a known sticky client is tried
/// elsewhere. That costs the client its session, and its SYN may be forged.
const STICKY_PATIENCE: Duration = Duration::from_secs(30);

/// The number of successful trials that eject a server, and the time that they must span. A burst
/// of lost packets is shorter.
const RESCUES_MIN: u32 = 3;
const RESCUES_SPAN: Duration = Duration::from_secs(2);

/// The limit on a service's trials in progress, and their lifetime. Together they bound the sync
/// records that a flood can cause.
const TRIALS_MAX: usize = 64;
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The length of the first ejection. It doubles each time that the server still fails.
const EJECTION_MIN: Duration = Duration::from_secs(10);
const EJECTION_MAX: Duration = Duration::from_mins(5);

/// The time after which a server is forgotten if no client has failed at it. It exceeds
/// [`EJECTION_MAX`], so that the next ejection is not a first one.
const MEMORY: Duration = Duration::from_mins(10);

/// A server at which the handshakes of a service do not complete, while they do at others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outlier {
    pub service: VirtualServiceId,
    pub server: ServerId,
    /// Set if the server stays in rotation, because half of the service's servers are ejected.
    pub is_kept: bool,
}

/// The passive checks of one virtual service.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outliers {
    /// The servers that have had a repeated SYN since their last handshake.
    servers: BTreeMap<ServerId, Failures>,
    /// The ejected servers, each with the time at which it is tried again.
    ejected: BTreeMap<ServerId, Instant>,
    /// The limit on `ejected`.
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
    /// The time by which another server had completed a handshake after `first`.
    others_worked: Option<Instant>,
    first_rescue: Option<Instant>,
    rescues: u32,
    /// Set once there is enough evidence against the server.
    is_outlier: bool,
    /// The length of the next ejection.
    ejection: Duration,
}

/// A connection that has been moved away from a suspect.
#[derive(Clone, Copy, Debug)]
struct Trial {
    flow: Flow,
    from: ServerId,
    until: Instant,
}

impl Outliers {
    /// Follows a new table, in which `count` servers satisfy `takes`. Any other server is
    /// forgotten, so that it starts afresh when it returns.
    pub(crate) fn configure(&mut self, count: usize, takes: impl Fn(ServerId) -> bool) {
        self.servers.retain(|server, _| takes(*server));
        self.ejected.retain(|server, _| takes(*server));
        self.ejected_max = count / 2;
        while self.ejected.len() > self.ejected_max {
            self.ejected.pop_last();
        }
    }

    /// Forgets all observations.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            ejected_max: self.ejected_max,
            ..Self::default()
        };
    }

    /// Returns whether completed handshakes are of interest.
    pub(crate) fn has_failures(&self) -> bool {
        !self.servers.is_empty()
    }

    pub(crate) fn ejected(&self) -> impl Iterator<Item = ServerId> {
        self.ejected.keys().copied()
    }

    pub(crate) fn is_ejected(&self, server: ServerId) -> bool {
        self.ejected.contains_key(&server)
    }

    /// Returns whether the next repeated SYN may find this server suspect.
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

    /// Ends the ejections that are over, and calls `returned` for each.
    pub(crate) fn expire(&mut self, now: Instant, mut returned: impl FnMut(ServerId)) {
        self.ejected.retain(|server, until| {
            if *until <= now {
                returned(*server);
            }
            now < *until
        });
    }

    /// Records that a client repeated its SYN to `server`. Returns whether the connection should be
    /// tried at another server.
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

    /// Returns whether even the known sticky clients of a suspect may be moved.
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

    /// Records a completed handshake. It clears its own server, and counts against the server from
    /// which the connection was moved.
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
