//! Picks one of a service's servers, taking slow start, ejections and limits into account.

use std::net::IpAddr;
use std::time::Duration;

use conf::{Protocol, Replication};
use model::Instant;
use model::ids::ServerId;

use super::services::CompiledService;
use crate::flow::Flow;
use crate::scheduler::{FULL, Picker};
use crate::transport::SegmentKind;
use crate::{DropReason, VirtualService};

impl CompiledService {
    /// Carries over the service's state from the previous table, if any. `unix_ms` is the time of
    /// day at `now`.
    pub(super) fn resume(
        mut self,
        new: &VirtualService,
        old: Option<&Self>,
        unix_ms: u64,
        now: Instant,
    ) -> Self {
        let mut slow_start = old.map(|old| old.slow_start.clone()).unwrap_or_default();
        slow_start.configure(new.slow_start, |server| self.has_weight(server), now);
        if let Some(old) = old.filter(|old| new.slow_start.is_some() && !old.has_share_of(&self)) {
            let entering = self.weighted().filter(|server| !old.has_weight(*server));
            for server in entering.filter(|server| !new.returned_ms.contains_key(server)) {
                slow_start.begin(server, Duration::ZERO, now);
            }
        }
        for (server, since_ms) in new.returned_ms.iter().filter(|it| self.has_weight(*it.0)) {
            let age = Duration::from_millis(unix_ms.saturating_sub(*since_ms));
            slow_start.begin(*server, age, now);
        }
        self.slow_start = slow_start;
        let observed = old.filter(|_| self.passive_checks);
        let mut outliers = observed.map(|old| old.outliers.clone()).unwrap_or_default();
        outliers.configure(self.weighted_count, |server| self.has_weight(server));
        self.outliers = outliers;
        self
    }

    /// Returns whether passive checks need this kind of segment from a half-open connection.
    pub(crate) fn observes(&self, kind: SegmentKind) -> bool {
        self.outliers.has_failures() || (kind == SegmentKind::Syn && self.passive_checks)
    }

    /// Returns whether a server receives every SYN that hashes to it, including retransmissions.
    pub(crate) fn is_certain_to_take(&self, server: ServerId, now: Instant) -> bool {
        self.takes(server)
            && self.slow_start.percent(server, now) == FULL
            && !self.outliers.may_move_repeat(server)
    }

    /// Returns whether a server with this many live connections is below its `max-connections=`.
    pub(crate) fn has_room(&self, server: ServerId, load: u32) -> bool {
        let first = self.limits.partition_point(|it| it.0 < server);
        let limit = self.limits.get(first).filter(|it| it.0 == server);
        limit.is_none_or(|it| load < it.1)
    }

    /// Returns whether the scheduler alone picks the servers, each with its full weight.
    pub(crate) fn picks_freely(&self) -> bool {
        self.slow_start.is_empty()
            && self.outliers.ejected().next().is_none()
            && self.awaiting_firewall.is_empty()
            && self.limits.is_empty()
    }

    /// Returns whether each new connection waits for a note, and needs no decision but its pick.
    pub(crate) fn opens_with_note(&self) -> bool {
        self.hashing.agreed().next.is_empty()
            && self.hashing.is_held()
            && !self.is_shared
            && (self.protocol, self.replication) == (Protocol::Tcp, Replication::Quorum)
            && self.picks_freely()
    }

    /// Returns the scheduler of the connections that do not go by hash.
    pub(crate) const fn own_picker(&self) -> &Picker {
        &self.picker
    }

    /// Returns the servers that should get less than their share: those in slow start, and the
    /// suspects of the passive checks.
    pub(crate) fn avoided(&self, now: Instant) -> impl Iterator<Item = ServerId> {
        self.slow_start
            .servers(now)
            .chain(self.outliers.suspects(now))
    }

    /// Records a retransmitted SYN. Returns whether the connection should move to another server.
    pub(crate) fn note_repeat(&mut self, flow: Flow, server: ServerId, now: Instant) -> bool {
        if !self.has_weight(server) {
            return false;
        }
        let is_moved = self.outliers.note_repeat(flow, server, now);
        // A server in slow start may get too few clients to show that it works, except by trials.
        if self.slow_start.servers(now).any(|other| other != server) {
            self.outliers.assume_others_work(server, now);
        }
        is_moved
    }

    /// Puts servers back into rotation once their ejection has expired.
    pub(crate) fn end_ejections(&mut self, now: Instant) {
        self.outliers.expire(now, |server| {
            self.slow_start.begin(server, Duration::ZERO, now)
        });
    }

    /// Returns the scheduler of a new connection.
    pub(crate) fn picker(&mut self, by_hash: bool) -> &mut Picker {
        self.hashing.picker(by_hash).unwrap_or(&mut self.picker)
    }

    /// Returns the server for the next probe. The servers that take new connections take turns.
    pub(crate) fn next_probed(&self) -> Option<ServerId> {
        let last = self.activity.probe.and_then(|it| it.server);
        let taking = || self.weighted().filter(|server| self.takes(*server));
        taking()
            .find(|it| Some(*it) > last)
            .or_else(|| taking().next())
    }

    /// Picks a server that is neither suspect nor ejected, if there is one.
    pub(crate) fn pick_for_trial(
        &mut self,
        client: (IpAddr, u16),
        load: impl Fn(ServerId) -> u32,
        now: Instant,
    ) -> Option<ServerId> {
        let suspects = self.outliers.suspects(now);
        self.pick_except(&suspects, (client, false), load, now)
    }

    /// Picks the server for a new connection. `load` returns a server's live connections.
    pub(crate) fn pick(
        &mut self,
        (client, by_hash): ((IpAddr, u16), bool),
        load: impl Fn(ServerId) -> u32,
        now: Instant,
    ) -> Result<ServerId, DropReason> {
        if self.picks_freely() {
            return self.picker(by_hash).pick(client.0, client.1, load);
        }
        self.slow_start.expire(now);
        let ejected: Vec<ServerId> = self.outliers.ejected().collect();
        let is_limited = |(server, _): &(ServerId, u32)| self.has_weight(*server);
        let reason = match self.awaiting_firewall.is_empty() {
            true if self.limits.iter().any(is_limited) => DropReason::ServersFull,
            true => DropReason::NoServer,
            false => DropReason::FirewallPending,
        };
        self.pick_except(&ejected, (client, by_hash), load, now)
            .ok_or(reason)
    }

    /// Picks a server that is not in the sorted list `excluded`, if there is one.
    fn pick_except(
        &mut self,
        excluded: &[ServerId],
        (client, by_hash): ((IpAddr, u16), bool),
        load: impl Fn(ServerId) -> u32,
        now: Instant,
    ) -> Option<ServerId> {
        let draw = self.slow_start.draw();
        let slow_start = &self.slow_start;
        let limited = self.limits.iter().map(|it| it.0);
        let full = Vec::from_iter(limited.filter(|it| !self.has_room(*it, load(*it))));
        let lists = [excluded, &self.awaiting_firewall, &full];
        let is_excluded = |server| lists.iter().any(|it| it.binary_search(&server).is_ok());
        let percent = |server: ServerId| match is_excluded(server) {
            true => 0,
            false => slow_start.percent(server, now),
        };
        // Weights are relative, so scale the highest percentage up to 100. That server is then a
        // candidate for every connection.
        let highest = self.weighted().map(&percent).max().filter(|it| *it > 0)?;
        let relative = |server| {
            let scaled = u16::from(percent(server)) * u16::from(FULL) / u16::from(highest);
            u8::try_from(scaled).unwrap_or(FULL)
        };
        let picker = self.hashing.picker(by_hash).unwrap_or(&mut self.picker);
        picker.pick_reduced(client, draw, load, relative)
    }
}
