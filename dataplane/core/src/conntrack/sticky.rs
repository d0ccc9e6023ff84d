//! Maps each sticky client to its server. The table holds the replicated assignments and, on the
//! active ATM, those that are not committed yet.
//!
//! Idle times are not replicated, so only the active ATM decides when a client expires.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use model::Instant;
use model::connections::sticky::{StickyKey, StickyRules};
use model::ids::{ServerId, VirtualServiceId};

use crate::flow::Flow;

/// The delay before an unstick record is requested again, long enough for several Raft elections.
const RETRY: Duration = Duration::from_secs(5);

/// The number of clients checked against new rules per slice, which takes about 100 µs.
const SLICE: usize = 128;

#[derive(Debug)]
pub(crate) struct Sticky {
    rules: StickyRules,
    /// Incremented whenever the rules change.
    revision: u32,
    /// For each service and server, the rules revision that last invalidated its assignments.
    /// `None` stands for all servers. Older assignments are ignored until the scan removes them.
    ended: BTreeMap<(VirtualServiceId, Option<ServerId>), u32>,
    /// The client at which the scan resumes.
    next: Option<StickyKey>,
    /// The sticky clients. A B-tree is fast enough, because only a connection's first packet needs
    /// a lookup.
    clients: BTreeMap<StickyKey, StickyClient>,
    /// The time of each client's next expiry check.
    deadlines: BTreeSet<(Instant, StickyKey)>,
    /// The table size at which no more unreplicated clients are added. The replicated state
    /// enforces its own limit on replicated clients.
    max: usize,
    ownership_began: Instant,
    /// The clients whose server is meant for the log, and may not be there yet.
    unrecorded: BTreeSet<StickyKey>,
    /// The clients whose assignments were set or removed. `None` unless the kernel may have rules.
    pub(crate) changed: Option<Vec<StickyKey>>,
}

#[derive(Clone, Copy, Debug)]
struct StickyClient {
    /// The assigned server, or `None` if an operator removed the assignment while the client had
    /// connections. The scheduler then chooses a server for the client's next connection.
    server: Option<ServerId>,
    /// The revision of the rules when the server was assigned.
    revision: u32,
    /// The number of the client's open connections.
    live: u32,
    /// The time at which the client last opened or closed a connection.
    since: Instant,
    /// The server that the replicated state has for the client.
    recorded: Option<ServerId>,
    /// Whether the client has expired and its unstick record has been requested.
    leaving: bool,
    handshake: Handshake,
    deadline: Instant,
}

/// The evidence that a client's address is not forged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handshake {
    Awaited,
    /// The client sent only SYNs while the table was short of capacity. Its assignment expires as
    /// soon as its last connection ends.
    Failed,
    /// The client has completed a handshake, or this ATM did not see its first connection.
    Completed,
}

/// A sticky client whose persistence time has run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExpiredClient {
    pub(crate) key: StickyKey,
    /// Whether the assignment is in the replicated state.
    pub(crate) recorded: bool,
}

impl Sticky {
    pub(super) fn new() -> Self {
        Self {
            rules: StickyRules::default(),
            revision: 0,
            ended: BTreeMap::new(),
            next: None,
            clients: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            max: 0,
            ownership_began: Instant::BOOT,
            unrecorded: BTreeSet::new(),
            changed: None,
        }
    }

    pub(super) const fn set_max(&mut self, max: usize) {
        self.max = max;
    }

    /// Installs new stickiness rules and discards the assignments that they invalidate, as the
    /// replicated state does.
    pub(crate) fn set_rules(&mut self, rules: &StickyRules) {
        if self.rules == *rules {
            return;
        }
        self.revision += 1;
        for (service, before) in self.rules.iter() {
            if let Some(rule) = rules.get(service).filter(|rule| rule.continues(before)) {
                for server in before.servers.difference(&rule.servers) {
                    self.ended.insert((service, Some(*server)), self.revision);
                }
            } else {
                self.ended.insert((service, None), self.revision);
            }
        }
        self.rules = rules.clone();
        self.next = self.clients.keys().next().copied();
    }

    pub(super) const fn is_scanning(&self) -> bool {
        self.next.is_some()
    }

    /// Applies the current rules to the next slice of clients.
    pub(super) fn scan_some(&mut self, now: Instant) {
        let Some(first) = self.next else {
            return self.ended.clear();
        };
        let mut keys = self.clients.range(first..).map(|(key, _)| *key);
        let slice: Vec<_> = keys.by_ref().take(SLICE).collect();
        self.next = keys.next();
        for key in slice {
            self.forget_if_ended(key);
            self.reschedule(key, now);
        }
    }

    fn has_ended(&self, key: StickyKey, client: &StickyClient) -> bool {
        let ends = [None, client.server].map(|server| self.ended.get(&(key.service, server)));
        ends.into_iter().flatten().any(|end| *end > client.revision)
    }

    fn forget_if_ended(&mut self, key: StickyKey) {
        if !self.ended.is_empty()
            && self
                .clients
                .get(&key)
                .is_some_and(|client| self.has_ended(key, client))
        {
            self.forget(key);
        }
    }

    /// Returns the server to which this flow's client is assigned.
    pub(crate) fn server(&self, flow: Flow) -> Option<ServerId> {
        self.server_of(self.key(flow)?)
    }

    /// Returns the key of this flow's client, or `None` if the service is not sticky.
    pub(crate) fn key(&self, flow: Flow) -> Option<StickyKey> {
        self.rules.key(flow.service(), flow.client())
    }

    /// Returns the length of the networks that count as one client, if the service is sticky.
    pub(crate) fn mask(&self, service: VirtualServiceId) -> Option<u8> {
        Some(self.rules.get(service)?.mask.0)
    }

    /// See [`StickyRules::key_to_bind`].
    pub(crate) fn key_to_bind(&self, flow: Flow, server: ServerId) -> Option<StickyKey> {
        self.rules
            .key_to_bind(flow.service(), flow.client(), server)
    }

    pub(crate) fn server_of(&self, key: StickyKey) -> Option<ServerId> {
        self.clients
            .get(&key)
            .filter(|client| !self.has_ended(key, client))?
            .server
    }

    /// Returns whether the other ATMs would send this flow's client to `server` too. This holds
    /// trivially if the connection binds no client.
    pub(crate) fn is_recorded(&self, flow: Flow, server: ServerId) -> bool {
        let key = self.key_to_bind(flow, server);
        key.is_none_or(|key| self.has_record(key, server))
    }

    /// Returns whether both this ATM and the log give a client this server.
    pub(crate) fn has_record(&self, key: StickyKey, server: ServerId) -> bool {
        let client = self.clients.get(&key);
        client.is_some_and(|client| client.recorded == Some(server) && !client.leaving)
            && self.server_of(key) == Some(server)
    }

    /// Increments the client's count of open connections.
    pub(super) fn add_connection(&mut self, flow: Flow, now: Instant) {
        self.count(flow, now, |live| live + 1);
    }

    /// Restarts the client's persistence time for a packet of a connection without an entry.
    pub(crate) fn refresh(&mut self, flow: Flow, now: Instant) {
        self.count(flow, now, |live| live);
    }

    /// Records that one of the client's connections has completed its handshake.
    pub(crate) fn complete_handshake(&mut self, flow: Flow) {
        let key = self.key(flow);
        if let Some(client) = key.and_then(|key| self.clients.get_mut(&key)) {
            client.handshake = Handshake::Completed;
        }
    }

    /// Returns whether this flow's client is sticky and has completed a handshake.
    pub(crate) fn has_completed_handshake(&self, flow: Flow) -> bool {
        let key = self.key(flow);
        let client = key.and_then(|key| self.clients.get(&key));
        client.is_some_and(|client| client.handshake == Handshake::Completed)
    }

    /// Cancels the persistence time of a client that has never completed a handshake.
    pub(super) fn fail_handshake(&mut self, flow: Flow, now: Instant) {
        if let Some(key) = self.key(flow)
            && let Some(client) = self.clients.get_mut(&key)
            && client.handshake != Handshake::Completed
        {
            client.handshake = Handshake::Failed;
            self.schedule(key, now);
        }
    }

    /// Decrements the client's count of open connections.
    pub(super) fn remove_connection(&mut self, flow: Flow, now: Instant) {
        self.count(flow, now, |live| live.saturating_sub(1));
    }

    /// Assigns a client to `server` on this ATM. Set `in_table` if it has an open connection that
    /// is not counted yet, because the client had no entry.
    pub(crate) fn set(&mut self, key: StickyKey, server: ServerId, in_table: bool, now: Instant) {
        self.bind(key, server, false, in_table, now);
    }

    /// Returns whether the rules have this key, and let its client stick to `server`.
    pub(crate) fn allows(&self, key: StickyKey, server: ServerId) -> bool {
        self.rules.key(key.service, key.client) == Some(key)
            && self.rules.allows(key.service, server)
    }

    /// Keeps a client's server until the log has it too.
    pub(crate) fn expect_record(&mut self, key: StickyKey) {
        if self.clients.contains_key(&key) {
            self.unrecorded.insert(key);
        }
    }

    /// Returns the first client after `last` whose record is expected, with its server.
    pub(crate) fn next_unrecorded(
        &self,
        last: Option<StickyKey>,
    ) -> Option<(StickyKey, Option<ServerId>)> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        let key = *self.unrecorded.range((from, Bound::Unbounded)).next()?;
        Some((key, self.server_of(key)))
    }

    /// Gives the clients of the services that this ATM no longer serves their recorded servers.
    pub(crate) fn forget_unrecorded(&mut self, is_over: impl Fn(VirtualServiceId) -> bool) {
        for key in Vec::from_iter(self.unrecorded.extract_if(.., |it| is_over(it.service))) {
            if let Some(client) = self.clients.get_mut(&key) {
                client.server = client.recorded;
            }
        }
    }

    /// Applies a committed stick record. The client's connections stay counted.
    pub(crate) fn stick(&mut self, key: StickyKey, server: ServerId, now: Instant) {
        let own = self
            .server_of(key)
            .filter(|_| self.unrecorded.contains(&key));
        self.bind(key, server, true, false, now);
        match own.filter(|own| *own != server) {
            // The client has moved on since this record was requested.
            Some(own) => self.bind(key, own, false, false, now),
            None => _ = self.unrecorded.remove(&key),
        }
    }

    fn bind(
        &mut self,
        key: StickyKey,
        server: ServerId,
        recorded: bool,
        in_table: bool,
        now: Instant,
    ) {
        self.note_change(key);
        self.forget_if_ended(key);
        if let Some(client) = self.clients.get_mut(&key) {
            client.server = Some(server);
            client.revision = self.revision;
            client.recorded = recorded.then_some(server).or(client.recorded);
            client.since = now;
        } else {
            self.add(key, server, recorded, in_table.into(), now);
        }
    }

    /// Applies a committed unstick record. An expired client keeps its server if it has opened new
    /// connections since the record was requested.
    pub(crate) fn unstick(&mut self, key: StickyKey) {
        self.note_change(key);
        let has_room = self.clients.len() <= self.max;
        match self.clients.get_mut(&key) {
            Some(client) if client.live > 0 && has_room => {
                client.recorded = None;
                if !std::mem::take(&mut client.leaving) {
                    client.server = None;
                }
            }
            Some(_) => self.forget(key),
            None => {}
        }
    }

    /// Removes up to `most` clients. Returns whether the table is empty.
    pub(crate) fn forget_some(&mut self, most: usize) -> bool {
        let keys: Vec<_> = self.clients.keys().take(most).copied().collect();
        keys.into_iter().for_each(|key| self.forget(key));
        self.clients.is_empty()
    }

    /// Adds a client from a snapshot. The caller must count its connections afterwards.
    pub(crate) fn adopt(&mut self, key: StickyKey, server: ServerId, now: Instant) {
        self.forget(key);
        self.add(key, server, true, 0, now);
    }

    fn add(&mut self, key: StickyKey, server: ServerId, recorded: bool, live: u32, now: Instant) {
        if recorded || self.clients.len() < self.max {
            let deadline = now.max(self.ownership_began) + self.persist(key);
            let client = StickyClient {
                server: Some(server),
                revision: self.revision,
                live,
                since: now,
                recorded: recorded.then_some(server),
                leaving: false,
                handshake: if recorded {
                    Handshake::Completed
                } else {
                    Handshake::Awaited
                },
                deadline,
            };
            self.clients.insert(key, client);
            self.deadlines.insert((deadline, key));
        }
    }

    /// Restarts the persistence time of every client.
    pub(crate) const fn begin_ownership(&mut self, now: Instant) {
        self.ownership_began = now;
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Returns the next expired client. Each client examined decrements `budget`.
    ///
    /// The caller should call [`forget`](Self::forget) or [`ask_again`](Self::ask_again), or
    /// request an unstick record. A client that is still there is returned again after [`RETRY`].
    pub(crate) fn next_due(&mut self, now: Instant, budget: &mut usize) -> Option<ExpiredClient> {
        while *budget > 0 {
            let (at, key) = *self.deadlines.first()?;
            if at > now {
                return None;
            }
            *budget -= 1;
            self.forget_if_ended(key);
            let Some(client) = self.clients.get(&key) else {
                self.deadlines.remove(&(at, key));
                continue;
            };
            let end = self.end(key, client);
            let busy = client.live > 0;
            let recorded = client.recorded.is_some();
            let stays = busy || end > now;
            self.set_leaving(key, !stays);
            if stays {
                // A client with open connections cannot expire for at least one full persistence
                // period.
                let persist = self.persist(key);
                self.schedule(key, if busy { now + persist } else { end });
                continue;
            }
            self.schedule(key, now + RETRY);

            return Some(ExpiredClient { key, recorded });
        }
        None
    }

    /// Removes a client from this ATM's table, without replicating the removal.
    pub(crate) fn forget(&mut self, key: StickyKey) {
        if let Some(client) = self.clients.remove(&key) {
            self.unrecorded.remove(&key);
            self.deadlines.remove(&(client.deadline, key));
        }
    }

    /// Postpones a client's next expiry check by `after`, and at least by [`RETRY`].
    pub(crate) fn ask_again(&mut self, key: StickyKey, after: Duration, now: Instant) {
        self.set_leaving(key, false);
        self.schedule(key, now + after.max(RETRY));
    }

    /// Returns the persistence time of the client's service.
    pub(crate) fn persist(&self, key: StickyKey) -> Duration {
        self.rules
            .get(key.service)
            .map_or(RETRY, |rule| rule.persist)
    }

    pub(crate) fn len(&self) -> usize {
        self.clients.len()
    }

    fn set_leaving(&mut self, key: StickyKey, leaving: bool) {
        if let Some(client) = self.clients.get_mut(&key)
            && std::mem::replace(&mut client.leaving, leaving) != leaving
        {
            self.note_change(key);
        }
    }

    fn note_change(&mut self, key: StickyKey) {
        if let Some(changed) = &mut self.changed {
            changed.push(key);
        }
    }

    fn count(&mut self, flow: Flow, now: Instant, change: impl FnOnce(u32) -> u32) {
        if let Some(client) = self.key(flow).and_then(|key| self.clients.get_mut(&key)) {
            client.live = change(client.live);
            client.since = now;
        }
    }

    fn end(&self, key: StickyKey, client: &StickyClient) -> Instant {
        match client.handshake {
            Handshake::Failed => client.since,
            Handshake::Awaited | Handshake::Completed => {
                client.since.max(self.ownership_began) + self.persist(key)
            }
        }
    }

    fn reschedule(&mut self, key: StickyKey, now: Instant) {
        if let Some(client) = self.clients.get(&key) {
            let end = self.end(key, client).max(now);
            self.schedule(key, end);
        }
    }

    fn schedule(&mut self, key: StickyKey, at: Instant) {
        if let Some(client) = self.clients.get_mut(&key)
            && client.deadline != at
        {
            self.deadlines.remove(&(client.deadline, key));
            client.deadline = at;
            self.deadlines.insert((at, key));
        }
    }
}
