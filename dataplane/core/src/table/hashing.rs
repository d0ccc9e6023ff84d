//! The hashing state of one virtual service (ADR-0032): its two Maglev tables, whether it schedules
//! by hash, and how long it may have untracked connections.

use std::net::IpAddr;
use std::time::Duration;

use conf::{ForwardingMethod, Ports, Protocol, Scheduler};
use model::ha::ownership::AddressRole;
use model::hashing::{HashRule, HashedServer, Hashing};
use model::ids::{ServerId, VirtualServiceId};
use model::{Instant, PerList, SharedList};

use super::client_servers::ClientServers;
use crate::flow::{Flow, OVER_MAX, REPEAT_WINDOW, ReverseKey, idle_max};
use crate::hashing::ConfigMap;
use crate::limiter::Limiter;
use crate::scheduler::{Lookup, LookupTables, Picker};
use crate::{ForwardingTable, RealServer, VirtualService};

/// A service becomes busy when it empties a token bucket of 20 new connections a second with a
/// burst of 64. It stays busy until the bucket has refilled.
const QUIET_INTERVAL: Duration = Duration::from_millis(50);
const QUIET_BURST: u32 = 64;
/// The minimum time between two reports of untracked ECMP connections.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time for which a hashed server stays watched. An ATM that still avoids it then asks
/// again.
const WATCH_MIN: Duration = Duration::from_secs(30);

/// The agreed server sets of a service, and what the active ATM has observed about them.
#[derive(Debug)]
pub(crate) struct ServiceHashing {
    agreed: Hashing,
    /// This ATM's role for the service's VIP.
    pub(crate) role: AddressRole,
    /// The low bits of the epoch, if the active ATM owns all addresses.
    leader_epoch: Option<u32>,
    /// For an ECMP address, the time at which all ATMs were confirmed to have made their records
    /// for this version of the hash table.
    known_since: Option<Instant>,
    /// The last time that the log reported an untracked ECMP connection in this version.
    postponed: Option<Instant>,
    current: Lookup,
    next: Lookup,
    pub(crate) clients: ClientServers,
    protocol: Protocol,
    /// Set for `auto` without `sticky`, which uses hashing only at times.
    is_auto: bool,
    /// The hashing scheduler that `auto` switches to.
    by_hash: Picker,
    /// Set if `next` has a server that failed while the log was stalled (ADR-0051).
    is_outdated: bool,
    /// The maximum time that a live connection may be idle (ADR-0016).
    longest_silence: Duration,
    activity: Activity,
    pub(crate) hash_commit: HashCommit,
}

/// How one new connection is scheduled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scheduling {
    /// Set if its server comes from the `next` set's table.
    pub(crate) by_hash: bool,
    /// Set if it needs no note, provided that it goes to its hashed server.
    pub(crate) may_skip_note: bool,
}

/// The observations that carry over from one forwarding table to the next.
#[derive(Clone, Debug)]
struct Activity {
    first_packets: Limiter,
    is_busy: bool,
    /// Set once the service has scheduled by hash, or sent an untracked first packet to its hashed
    /// server.
    has_hashed: bool,
    unsynced: Option<Unsynced>,
    last_untracked: Option<Instant>,
    /// The last time that a first packet was sent to its hashed server untracked.
    last_overflow: Option<Instant>,
    /// The last time that this ATM reported an untracked ECMP connection to the log.
    last_report: Option<Instant>,
}

/// The unsynced connections that this ATM must expect.
#[derive(Clone, Copy, Debug)]
struct Unsynced {
    /// The latest time at which another ATM may have forwarded a packet of one.
    since: Instant,
    /// See [`Hashing::are_unsynced_finished`].
    are_finished: bool,
}

impl Unsynced {
    fn marked_in(agreed: &Hashing, now: Instant) -> Option<Self> {
        agreed.has_unsynced.then_some(Self {
            since: now,
            are_finished: agreed.are_unsynced_finished,
        })
    }
}

/// The progress towards making `next` the `current` set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HashCommit {
    /// The connection table is being scanned. Entries below this ID are known not to depend on
    /// `current`.
    Scanning(usize),
    /// No connection depends on `current`. Holds the time of the next `CommitHashTable` request.
    Ready(Instant),
}

impl ServiceHashing {
    /// Compiles the hashing state of `service`. `old` holds that state from the previous table.
    pub(super) fn new(
        service: &VirtualService,
        table: &ForwardingTable,
        old: Option<&Self>,
        tables: &mut LookupTables,
        now: Instant,
    ) -> Self {
        let agreed = service.hashing.clone();
        let (connection_timeout, role) = (table.connection_timeout, table.role(service.vip));
        let is_known = table.roles.spreading.binary_search(&service.id).is_err();
        let same_version = old.filter(|old| old.agreed.version == agreed.version);
        let known_before = same_version.filter(|old| old.role == role);
        let known_before = known_before.and_then(|old| old.known_since);
        let mut lookup = |set: &SharedList<HashedServer>| tables.for_hashed_servers(set);
        let (current, next) = (lookup(&agreed.current), lookup(&agreed.next));
        let mut activity =
            old.map_or_else(|| Activity::new(&agreed, now), |old| old.activity.clone());
        if same_version.is_none() {
            activity.last_report = None;
        }
        // Within its epoch, the active ATM loses no connection. A fork and its merge set the mark
        // only in case the epoch ends, and `begin_epoch` then reads it (ADR-0032).
        let leader_epoch = (role == AddressRole::LEADER).then_some(table.roles.last_epoch);
        let adds_none = |old: &Self| {
            (leader_epoch.is_some() && old.leader_epoch == leader_epoch)
                || (old.agreed.has_unsynced
                    && old.agreed.unsynced_version == agreed.unsynced_version)
        };
        if !agreed.has_unsynced || !old.is_some_and(adds_none) {
            activity.unsynced = Unsynced::marked_in(&agreed, now);
        }
        // Merging a fork keeps `has_unsynced`, but clears `is_hashed`.
        activity.has_hashed |=
            agreed.has_unsynced && !agreed.is_hashed && old.is_some_and(|old| old.agreed.is_hashed);
        // A change to `is_hashed` does not invalidate a `CommitHashTable` that is in flight.
        let is_same = |old: &Hashing| {
            let is_hashed = agreed.is_hashed;
            agreed
                == Hashing {
                    is_hashed,
                    ..old.clone()
                }
        };
        let is_removed = service.ports.is_empty();
        Self {
            role,
            leader_epoch,
            known_since: is_known.then(|| known_before.unwrap_or(now)),
            postponed: same_version.and_then(|old| old.postponed),
            by_hash: Picker::Maglev(next.clone()),
            is_outdated: table.roles.bypasses_log
                && service.share.iter().filter(|it| it.1 > 0).count() < agreed.next.len(),
            current,
            next,
            protocol: service.protocol,
            is_auto: service.scheduler == Scheduler::Auto
                && HashRule::for_set(&agreed.next) == HashRule::AddressAndPort,
            clients: ClientServers::default(),
            longest_silence: if is_removed {
                connection_timeout
            } else if let Some(timeout) = service.idle_timeout {
                timeout
            } else {
                connection_timeout.max(table.longest_silence.unwrap_or(idle_max(service.protocol)))
            },
            activity,
            hash_commit: old
                .filter(|old| is_same(&old.agreed))
                .map_or(HashCommit::Scanning(0), |old| old.hash_commit),
            agreed,
        }
    }

    /// Caches the two lookup tables for reuse by the next forwarding table.
    pub(super) fn keep_tables(&self, tables: &mut LookupTables) {
        tables.keep(&self.current);
        tables.keep(&self.next);
    }

    pub(crate) const fn agreed(&self) -> &Hashing {
        &self.agreed
    }

    /// Returns the rule of the two sets, or `None` while they have different ones.
    pub(crate) fn rule(&self) -> Option<HashRule> {
        Some(HashRule::for_set(&self.agreed.current))
            .filter(|it| *it == HashRule::for_set(&self.agreed.next))
    }

    /// Discards the previous epoch's observations. Its untracked connections count as unsynced.
    pub(crate) fn begin_epoch(&mut self, now: Instant) {
        self.activity = Activity::new(&self.agreed, now);
        self.hash_commit = HashCommit::Scanning(0);
        self.known_since = self.known_since.map(|_| now);
    }

    /// Returns whether this ATM serves the service's VIP as an ECMP address (ADR-0037).
    pub(crate) const fn is_ecmp(&self) -> bool {
        matches!(self.role, AddressRole::Ecmp { .. })
    }

    /// Returns whether this ATM is the service's only forwarder, provided that its lease is valid.
    pub(crate) const fn is_held(&self) -> bool {
        matches!(self.role, AddressRole::Owner { .. })
    }

    /// Returns whether this ATM owns the service's address, alone or among other forwarders.
    pub(crate) const fn is_owned(&self) -> bool {
        self.is_held() || matches!(self.role, AddressRole::Ecmp { is_owner: true, .. })
    }

    /// Returns whether all ATMs are confirmed to have made their records for this version.
    pub(crate) const fn is_confirmed(&self) -> bool {
        self.known_since.is_some()
    }

    /// Notes that the log has reported an ECMP connection that may have no entry at any ATM.
    pub(crate) const fn postpone(&mut self, now: Instant) {
        self.postponed = Some(now);
    }

    /// Returns whether `CommitHashTable` could move an untracked connection that the log does not
    /// know of.
    pub(crate) fn needs_report(&self, now: Instant) -> bool {
        self.agreed.is_remapped() && self.has_untracked(now) && self.postponed.is_none()
    }

    /// Calls `send` to report untracked ECMP connections, unless it has just done so.
    pub(crate) fn report_untracked(&mut self, now: Instant, send: impl FnOnce() -> bool) {
        let last = &mut self.activity.last_report;
        if last.is_none_or(|last| now >= last + REPORT_INTERVAL) && send() {
            *last = Some(now);
        }
    }

    /// For an ECMP service, returns the time by which every live connection in a remapped slot will
    /// have a record. Returns `None` until all ATMs have recorded those that they know.
    pub(crate) fn all_recorded_at(&self) -> Option<Instant> {
        let since = self.known_since?;
        let reported = self
            .postponed
            .map(|it| it.max(since) + self.longest_silence);
        let watched = (!self.agreed.watched.is_empty()).then_some(since + WATCH_MIN);
        self.unknown_until()
            .max(reported)
            .max(watched)
            .or(Some(since))
    }

    /// Counts a first packet, and decides how it is scheduled.
    pub(crate) fn note_first_packet(&mut self, now: Instant) -> Scheduling {
        let uses_hashing = !self.agreed.next.is_empty()
            && (self.activity.count_first_packet(now) || !self.is_auto || self.must_hash(now));
        self.activity.has_hashed |= uses_hashing;
        let rule = HashRule::for_set(&self.agreed.next);
        Scheduling {
            by_hash: uses_hashing && rule == HashRule::AddressAndPort,
            may_skip_note: uses_hashing && !self.needs_mark(),
        }
    }

    /// Returns whether `auto` would schedule the next new connection by hash.
    pub(crate) fn auto_hashes(&self, now: Instant) -> bool {
        self.is_auto
            && !self.agreed.next.is_empty()
            && (self.activity.is_still_busy(now) || self.must_hash(now))
    }

    /// Returns whether first packets go to their hashed servers wherever the two sets agree. The
    /// others must then go by hash too, because taking turns would give an added server only part
    /// of its share.
    fn must_hash(&self, now: Instant) -> bool {
        let may_be_unknown = self.protocol == Protocol::Udp || self.has_hashed();
        self.is_ecmp() || (may_be_unknown && self.expects_unknown(now))
    }

    /// Returns whether the next new connection would go by hash without a note, and `auto` would
    /// not take a turn.
    pub(crate) fn opens_by_hash(&self, now: Instant) -> bool {
        let is_certain = !self.is_auto || self.is_ecmp() || self.activity.is_still_busy(now);
        is_certain && self.has_hashed() && !self.needs_mark() && self.rule().is_some()
    }

    /// Returns whether [`opens_by_hash`](Self::opens_by_hash) may end without a packet.
    pub(crate) fn may_fall_quiet(&self, now: Instant) -> bool {
        self.is_auto && self.activity.is_still_busy(now)
    }

    /// Returns whether a hashed server is in both the `current` and the `next` set, and is not
    /// watched.
    pub(crate) fn is_lasting(&self, server: ServerId) -> bool {
        let Hashing {
            current,
            next,
            watched,
            ..
        } = &self.agreed;
        is_hashable(current, server) && is_hashable(next, server) && !watched.contains(&server)
    }

    /// Returns the lookup tables of the `current` and the `next` set.
    pub(crate) const fn lookups(&self) -> [&Lookup; 2] {
        [&self.current, &self.next]
    }

    /// Notes that a first packet was sent to its hashed server untracked.
    pub(crate) const fn note_overflow(&mut self, now: Instant) {
        self.activity.has_hashed = true;
        self.activity.last_overflow = Some(now);
    }

    /// Returns whether a first packet that may belong to an unknown connection stays at its
    /// `hashed_server`. If the servers have changed, it does so only shortly after a failover or an
    /// overflow.
    pub(crate) fn keeps_on_hashed_server(
        &self,
        flow: Flow,
        hashed_server: ServerId,
        now: Instant,
    ) -> bool {
        let unsynced = self.activity.unsynced;
        let (unsynced, untracked) = match self.protocol {
            // A stray segment is no sign of a handshake.
            Protocol::Tcp => (
                unsynced.filter(|it| !it.are_finished),
                self.activity.last_overflow,
            ),
            // An exchange that a handover has left out may be the start of a flow.
            Protocol::Udp => (unsynced, self.activity.last_untracked),
        };
        let unsynced = unsynced.map(|it| it.since);
        let is_recent = |latest| now < latest + REPEAT_WINDOW;
        self.lasts(flow, hashed_server) || unsynced.max(untracked).is_some_and(is_recent)
    }

    /// Returns whether the log has yet to record that this service opens unrecorded connections.
    pub(crate) fn needs_mark(&self) -> bool {
        self.is_auto
            && self.is_held()
            && self.activity.has_hashed
            && !self.agreed.is_hashed
            && !self.agreed.next.is_empty()
    }

    /// Returns whether the service may have opened unrecorded connections. A service that has
    /// always been quiet has none, so it keeps using round robin after a crash.
    pub(crate) fn has_hashed(&self) -> bool {
        !self.agreed.next.is_empty()
            && (!self.is_auto || self.agreed.is_hashed || self.activity.has_hashed)
    }

    /// Returns the scheduler that overrides the configured one, if any.
    pub(super) fn picker(&mut self, by_hash: bool) -> Option<&mut Picker> {
        (by_hash && !self.is_outdated).then_some(&mut self.by_hash)
    }

    /// Returns a connection's hashed server in the `current` set, if it has one.
    pub(crate) fn current(&self, flow: Flow) -> Option<ServerId> {
        hashed_server(&self.agreed.current, &self.current, flow, |it| {
            self.clients.get(it)
        })
    }

    /// Returns a connection's hashed server in the `next` set, if it has one.
    pub(crate) fn next(&self, flow: Flow) -> Option<ServerId> {
        hashed_server(&self.agreed.next, &self.next, flow, |it| {
            self.clients.get(it)
        })
    }

    /// Returns a connection's hashed server if the `current` and `next` sets agree on it, and it is
    /// not watched.
    pub(crate) fn stable(&self, flow: Flow) -> Option<ServerId> {
        self.current(flow)
            .filter(|hashed_server| self.lasts(flow, *hashed_server))
    }

    /// Returns whether a connection may stay on `hashed_server` without a record.
    pub(crate) fn lasts(&self, flow: Flow, hashed_server: ServerId) -> bool {
        self.next(flow) == Some(hashed_server) && !self.agreed.watched.contains(&hashed_server)
    }

    /// Returns the time by which every unsynced or untracked connection has either been given an
    /// entry or timed out. Returns `None` if there have been no such connections.
    pub(crate) fn unknown_until(&self) -> Option<Instant> {
        let untracked = self.activity.last_untracked;
        let untracked = untracked.map(|last| last + self.longest_silence);
        let Some(unsynced) = self.activity.unsynced else {
            return untracked;
        };
        let silence = match unsynced.are_finished {
            true => self.longest_silence.min(OVER_MAX),
            false => self.longest_silence,
        };
        untracked.max(Some(unsynced.since + silence))
    }

    /// Returns whether every connection without an entry has been closed by its client.
    pub(crate) fn are_unknown_finished(&self, now: Instant) -> bool {
        let untracked = self.activity.last_untracked;
        self.activity.unsynced.is_some_and(|it| it.are_finished)
            && untracked.is_none_or(|last| now >= last + self.longest_silence)
    }

    /// Returns whether a packet without an entry may belong to a live connection.
    pub(crate) fn expects_unknown(&self, now: Instant) -> bool {
        self.unknown_until().is_some_and(|until| now < until)
    }

    /// Returns the hashed server of a flow that has no entry, if the flow may be a live connection.
    pub(crate) fn hashed_server_of_unknown(&self, flow: Flow, now: Instant) -> Option<ServerId> {
        match self.hash_commit {
            _ if self.is_ecmp() => self.current(flow),
            _ if !self.expects_unknown(now) => None,
            HashCommit::Scanning(_) => self.current(flow),
            // A `CommitHashTable` may be in flight, so no new entry may depend on `current`.
            HashCommit::Ready(_) => self.stable(flow),
        }
    }

    /// Notes that a packet was forwarded for a connection that has no entry.
    pub(crate) fn note_untracked(&mut self, now: Instant) {
        self.activity.last_untracked = Some(now);
    }

    /// Returns whether an untracked connection of this epoch may still be alive.
    pub(crate) fn has_untracked(&self, now: Instant) -> bool {
        let last = self.activity.last_untracked;
        last.is_some_and(|last| now < last + self.longest_silence)
    }

    /// Restarts the scan, because a new entry may depend on `current`.
    pub(crate) const fn restart_scan(&mut self) {
        if let HashCommit::Scanning(next) = &mut self.hash_commit {
            *next = 0;
        }
    }
}

fn hashed_server(
    set: &[HashedServer],
    lookup: &Lookup,
    flow: Flow,
    stored: impl FnOnce(IpAddr) -> Option<ServerId>,
) -> Option<ServerId> {
    let server = match set.first()?.rule {
        HashRule::AddressAndPort => lookup.server_of(flow.client(), flow.port()),
        HashRule::Address => lookup.server_of_address(flow.client()),
        HashRule::Client(mask) => stored(mask.apply(flow.client())),
    }?;
    is_hashable(set, server).then_some(server)
}

fn is_hashable(set: &[HashedServer], server: ServerId) -> bool {
    let at = set.binary_search_by_key(&server, |it| it.server);
    at.is_ok_and(|at| set[at].is_hashable)
}

impl Activity {
    fn new(agreed: &Hashing, now: Instant) -> Self {
        Self {
            first_packets: Limiter::new(QUIET_INTERVAL, QUIET_BURST),
            is_busy: false,
            has_hashed: false,
            unsynced: Unsynced::marked_in(agreed, now),
            last_untracked: None,
            last_overflow: None,
            last_report: None,
        }
    }

    fn is_still_busy(&self, now: Instant) -> bool {
        self.is_busy && !self.first_packets.is_full(now)
    }

    /// Counts a first packet, and returns whether the service is busy.
    fn count_first_packet(&mut self, now: Instant) -> bool {
        let is_still_busy = self.is_still_busy(now);
        self.is_busy = !self.first_packets.take(now) || is_still_busy;
        self.is_busy
    }
}

/// The hashed servers whose replies pass through the ATM, keyed by the replies' source address.
#[derive(Debug, Default)]
pub(crate) struct ReplySources(ConfigMap<IpAddr, Vec<ReplySource>>);

#[derive(Debug)]
struct ReplySource {
    service: VirtualServiceId,
    server: ServerId,
    protocol: Protocol,
    vip_ports: Ports,
    /// The server's `port=`, which replaces the service's only port.
    port: Option<u16>,
}

impl ReplySources {
    pub(super) fn new(table: &ForwardingTable) -> Self {
        let servers: ConfigMap<_, _> = table.servers.iter().map(|it| (it.id, it)).collect();
        let (mut sources, mut by_set) =
            (Self::default(), PerList::<_, Vec<&RealServer>>::default());
        for service in &table.services {
            let replying = by_set.get(&service.hashing.current, || {
                let hashing = service.hashing.current.iter().filter(|it| it.is_hashable);
                let hashing = hashing.filter_map(|it| servers.get(&it.server).copied());
                hashing
                    .filter(|it| {
                        it.method == ForwardingMethod::Nat || table.snat_servers.contains(&it.id)
                    })
                    .collect()
            });
            for server in replying.iter() {
                let address = if server.method == ForwardingMethod::Nat {
                    server.address
                } else {
                    service.vip
                };
                sources.0.entry(address).or_default().push(ReplySource {
                    service: service.id,
                    server: server.id,
                    protocol: service.protocol,
                    vip_ports: if server.port.is_some() && !service.ports.is_empty() {
                        service.ports.clone()
                    } else {
                        service.ports.with(&service.former_ports)
                    },
                    port: server.port,
                });
            }
        }
        sources
    }

    /// Returns the connections to which a reply may belong, each with the server that would have
    /// sent it.
    pub(crate) fn candidates(&self, reply: ReverseKey) -> impl Iterator<Item = (Flow, ServerId)> {
        let sources = self.0.get(&reply.server).into_iter().flatten();
        sources.filter_map(move |source| {
            let vip_port = match source.port {
                Some(port) if port == reply.server_port => source.vip_ports.first(),
                Some(_) => return None,
                None => reply.server_port,
            };
            let flow = Flow::new(reply.peer, reply.peer_port, source.service, vip_port);
            let fits = source.protocol == reply.protocol && source.vip_ports.contains(vip_port);
            fits.then_some((flow, source.server))
        })
    }
}
