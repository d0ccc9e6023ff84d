//! Which server each client of a sticky service belongs to, as far as this ATM knows: what the replicated state says, and
//! on the active ATM also what it has just decided.
//!
//! Idle times are local, as they are of connections: only the active ATM says when a client is forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::Instant;
use model::ids::{ServerId, VirtualServiceId};
use model::sticky::{StickyKey, StickyRules};

use super::Flow;

/// After asking for the end to be recorded, wait this long before asking again: several elections.
const RETRY: Duration = Duration::from_secs(5);

/// Clients that are held against new rules at a time: about 100 µs.
const SLICE: usize = 128;

/// The clients.
#[derive(Debug)]
pub(crate) struct Sticky {
    rules: StickyRules,
    /// Counts the changes of the rules.
    revision: u32,
    /// The revision that last ended the ties of a service to one server, or (`None`) to all. Older
    /// clients count as forgotten, until the review has removed them.
    ended: BTreeMap<(VirtualServiceId, Option<ServerId>), u32>,
    /// Where the review goes on.
    next: Option<StickyKey>,
    /// Asked only for first packets, so an ordered map is quick enough.
    clients: BTreeMap<StickyKey, StickyClient>,
    /// When each client is to be looked at: one entry for each.
    deadlines: BTreeSet<(Instant, StickyKey)>,
    /// Bound of `clients`.
    max: usize,
    ownership_began: Instant,
}

#[derive(Clone, Copy, Debug)]
struct StickyClient {
    /// `None`: an operator had it forgotten while it had connections; its next one may go anywhere.
    server: Option<ServerId>,
    /// That of the rules when it got this server.
    revision: u32,
    /// Its entries in the connection table.
    live: u32,
    /// When the last of them came or went.
    since: Instant,
    /// The replicated state has it.
    recorded: bool,
    /// Its time was over, and its end was asked for.
    leaving: bool,
    deadline: Instant,
}

/// A client whose time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExpiredClient {
    pub(crate) key: StickyKey,
    /// Others know of it.
    pub(crate) recorded: bool,
}

impl Sticky {
    pub(super) fn new(max: usize) -> Self {
        Self {
            rules: StickyRules::default(),
            revision: 0,
            ended: BTreeMap::new(),
            next: None,
            clients: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            max,
            ownership_began: Instant::BOOT,
        }
    }

    /// Takes the rules of a new table. Clients that do not belong to their server under them are
    /// forgotten, as the replicated state forgets them.
    pub(crate) fn set_rules(&mut self, rules: &StickyRules) {
        if self.rules == *rules {
            return;
        }
        self.revision += 1;
        for (service, before) in self.rules.iter() {
            if let Some(rule) = rules.get(service).filter(|rule| rule.mask == before.mask) {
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

    /// Brings the next slice of clients in line with the rules.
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

    /// The server that the client of a new connection belongs to.
    pub(crate) fn server(&self, flow: Flow) -> Option<ServerId> {
        let key = self.rules.key(flow.service(), flow.client())?;
        self.clients
            .get(&key)
            .filter(|client| !self.has_ended(key, client))?
            .server
    }

    /// A connection of the client came into the table.
    pub(super) fn add_connection(&mut self, flow: Flow, now: Instant) {
        self.count(flow, now, |live| live + 1);
    }

    /// One went.
    pub(super) fn remove_connection(&mut self, flow: Flow, now: Instant) {
        self.count(flow, now, |live| live.saturating_sub(1));
    }

    /// The client belongs to this server from here on. `in_table`: the connection that says so has an entry.
    pub(crate) fn set(
        &mut self,
        flow: Flow,
        server: ServerId,
        recorded: bool,
        in_table: bool,
        now: Instant,
    ) {
        let Some(key) = self.rules.key(flow.service(), flow.client()) else {
            return;
        };
        self.forget_if_ended(key);
        if let Some(client) = self.clients.get_mut(&key) {
            client.server = Some(server);
            client.revision = self.revision;
            client.recorded |= recorded;
            client.since = now;
        } else {
            self.add(key, server, recorded, in_table.into(), now);
        }
    }

    /// The replicated state has forgotten the client. Was that because its time was over, and it
    /// has new connections here whose records are on their way, it keeps its server.
    pub(crate) fn unstick(&mut self, key: StickyKey) {
        match self.clients.get_mut(&key) {
            Some(client) if client.live > 0 => {
                client.recorded = false;
                if !std::mem::take(&mut client.leaving) {
                    client.server = None;
                }
            }
            Some(_) => self.forget(key),
            None => {}
        }
    }

    /// Forgets at most so many clients. Returns whether none is left.
    pub(crate) fn forget_some(&mut self, most: usize) -> bool {
        let keys: Vec<_> = self.clients.keys().take(most).copied().collect();
        keys.into_iter().for_each(|key| self.forget(key));
        self.clients.is_empty()
    }

    /// Takes a client from a snapshot. The caller counts its connections.
    pub(crate) fn adopt(&mut self, key: StickyKey, server: ServerId, now: Instant) {
        self.forget(key);
        self.add(key, server, true, 0, now);
    }

    fn add(&mut self, key: StickyKey, server: ServerId, recorded: bool, live: u32, now: Instant) {
        if self.clients.len() < self.max {
            let deadline = now.max(self.ownership_began) + self.persist(key);
            let client = StickyClient {
                server: Some(server),
                revision: self.revision,
                live,
                since: now,
                recorded,
                leaving: false,
                deadline,
            };
            self.clients.insert(key, client);
            self.deadlines.insert((deadline, key));
        }
    }

    /// Everybody has the full time again.
    pub(super) const fn begin_ownership(&mut self, now: Instant) {
        self.ownership_began = now;
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// The next client whose time is over, at most `budget` looks (counted down). The caller says what becomes of it, by
    /// [`forget`](Self::forget) or [`ask_again`](Self::ask_again); until then it is not told again.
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
            let recorded = client.recorded;
            if busy || end > now {
                // A client with connections is looked at again when its time would be over had they just ended.
                let persist = self.persist(key);
                self.schedule(key, if busy { now + persist } else { end });
                continue;
            }
            self.schedule(key, now + RETRY);
            if let Some(client) = self.clients.get_mut(&key) {
                client.leaving = true;
            }
            return Some(ExpiredClient { key, recorded });
        }
        None
    }

    /// Nobody needs to be told.
    pub(crate) fn forget(&mut self, key: StickyKey) {
        if let Some(client) = self.clients.remove(&key) {
            self.deadlines.remove(&(client.deadline, key));
        }
    }

    /// Its end was asked for, or cannot be asked for now; it is told again after a while.
    pub(crate) fn ask_again(&mut self, key: StickyKey, after: Duration, now: Instant) {
        self.schedule(key, now + after.max(RETRY));
    }

    /// How long a client of this service keeps its server.
    pub(crate) fn persist(&self, key: StickyKey) -> Duration {
        self.rules
            .get(key.service)
            .map_or(RETRY, |rule| rule.persist)
    }

    /// Clients that are known.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.clients.len()
    }

    fn count(&mut self, flow: Flow, now: Instant, change: impl FnOnce(u32) -> u32) {
        if let Some(client) = self
            .rules
            .key(flow.service(), flow.client())
            .and_then(|key| self.clients.get_mut(&key))
        {
            client.live = change(client.live);
            client.since = now;
        }
    }

    fn end(&self, key: StickyKey, client: &StickyClient) -> Instant {
        client.since.max(self.ownership_began) + self.persist(key)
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
