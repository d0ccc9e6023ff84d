//! Keeps the maps of the kernel's fast path in step with the forwarder (ADR-0065). Bindings mirror
//! the connection table. Paths, routes and rules cache the forwarder's decisions.
//!
//! Invariant: the kernel opens connections only while it has a binding for every key that has an
//! entry. Otherwise it would take a packet of such a key for a first one.

mod bindings;
mod cache;
mod echoes;
mod paths;
mod reports;
mod routes;
mod rules;
mod turns;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use dataplane_maps::{Choice, Maps};
use model::Instant;
use model::ids::VirtualServiceId;

use crate::conntrack::{Change, Half};
use crate::flow::Direction;
use crate::table::services::ServiceTable;
use crate::tracker::context::Context;
use bindings::Writes;
pub use echoes::EchoVoter;
pub(crate) use echoes::{Echoes, Waiting};
pub(crate) use paths::Paths;
pub(crate) use reports::Reported;
pub use reports::kept_notes;
use routes::Routes;
use rules::Rules;

/// The interval at which the paths of services with new connections are checked, and at which
/// bindings that did not fit are tried again.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// The entries whose bindings one update writes to an emptied map, in about 300 µs.
const LOAD_SLICE: usize = 512;

/// The addresses whose TCP and UDP packets the forwarder must receive. Other TCP and UDP packets
/// may bypass the forwarder, because it would only leave them to the host (docs/design/packets.md).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterAddresses {
    /// The forwarder always needs packets to these VIPs. If another ATM owns the VIP, they may have
    /// to be relayed.
    pub balanced: Vec<IpAddr>,
    /// The floating addresses without services. The forwarder needs packets to them only while it
    /// has no valid lease.
    pub floating: Vec<IpAddr>,
    /// The forwarder always needs packets from these addresses. The list may have duplicates.
    pub behind_nat: Vec<IpAddr>,
}

/// How the kernel's bindings relate to the connection table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// There are none, as on a backup.
    #[default]
    Empty,
    /// The entries from this position on have none yet.
    Loading(usize),
    Complete,
    /// They are out of date, and being removed.
    Clearing,
}

#[derive(Debug, Default)]
pub(crate) struct Offloader {
    phase: Phase,
    pub(crate) paths: Paths,
    pub(crate) echoes: Echoes,
    routes: Routes,
    rules: Rules,
    /// The bindings that the kernel lacks, and the time at which they are tried.
    unwritten: BTreeSet<Half>,
    next_try: Instant,
    /// Set if an entry has no binding because no table has had its service.
    lacks_service: bool,
    /// The services whose paths the next review checks.
    watched: BTreeSet<VirtualServiceId>,
    next_review: Instant,
    is_reporting: bool,
}

impl Offloader {
    /// Discards all bindings. They are written again if this ATM has a lease.
    pub(crate) fn restart(&mut self, cx: &mut Context<'_>) {
        if self.phase != Phase::Empty {
            self.phase = Phase::Clearing;
        }
        cx.flows.connections.journal.restart(false);
        self.unwritten.clear();
        self.lacks_service = false;
    }

    /// Takes note of the table that has just been installed.
    pub(crate) fn follow_table(&mut self, cx: &mut Context<'_>, old: &ServiceTable) {
        let connections = &mut cx.flows.connections;
        let mut has_other_keys = false;
        for service in cx.routing.table.services() {
            let (id, end) = (service.id, (service.vip, service.protocol));
            has_other_keys |= match connections.journal.set_service(id, end) {
                None => self.lacks_service,
                // A new service gets the lowest free ID, and must not empty the map for that.
                Some(before) if before != end => {
                    connections.counts().may_have(id) || connections.journal.names(id)
                }
                Some(_) => false,
            };
        }
        let journal = &mut connections.journal;
        // A host that is no longer a server's next hop has lost its neighbour entry.
        for hop in old.next_hops() {
            if !cx.routing.ifaces.get(hop.iface).neighbours.has(hop.address) {
                journal.push(Change::Neighbour(hop.address));
            }
        }
        let has_same_routes = cx.routing.table.next_hop.is_same(&old.next_hop);
        journal.push(if has_same_routes {
            Change::Table
        } else {
            Change::Routes
        });
        if has_other_keys {
            self.restart(cx);
        }
    }

    pub(crate) const fn is_reporting(&self) -> bool {
        self.is_reporting
    }

    /// After switching this off, the caller must replay the reports.
    pub(crate) fn set_reporting(&mut self, maps: &impl Maps, is_on: bool) {
        if std::mem::replace(&mut self.is_reporting, is_on) != is_on {
            maps.set_reporting(is_on);
        }
    }

    /// Has a service's paths checked soon, because its new connections may change their rights.
    pub(crate) fn watch(&mut self, service: VirtualServiceId) {
        self.watched.insert(service);
    }

    /// Returns when [`update`](Self::update) has work without a change in the journal.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let is_busy = matches!(self.phase, Phase::Loading(_) | Phase::Clearing)
            || self.rules.cache.has_outdated()
            || self.routes.cache.has_outdated();
        let timers = [
            is_busy.then_some(Instant::BOOT),
            (!self.unwritten.is_empty()).then_some(self.next_try),
            (!self.watched.is_empty()).then_some(self.next_review),
            self.echoes.poll_timeout(),
        ];
        timers.into_iter().flatten().min()
    }

    /// Makes the next update check all paths, whatever the time.
    #[cfg(test)]
    pub(crate) fn review_all(&mut self, table: &ServiceTable) {
        self.watched.extend(table.services().iter().map(|it| it.id));
        self.next_review = Instant::BOOT;
    }

    /// Returns whether the kernel has every binding that it needs to open connections.
    pub(crate) fn is_complete(&self) -> bool {
        self.phase == Phase::Complete && self.unwritten.is_empty()
    }

    /// Returns whether the kernel compares the servers' loads.
    pub(crate) const fn has_loads(&self) -> bool {
        self.rules.turns.has_loads()
    }

    pub(crate) fn write_loads(&self, cx: &Context<'_>, maps: &impl Maps) {
        self.rules.turns.write_loads(0, &cx.flows.connections, maps);
    }

    /// Writes the changes to the kernel. Returns the number of bindings that did not fit.
    pub(crate) fn update(&mut self, cx: &mut Context<'_>, maps: &impl Maps, now: Instant) -> usize {
        let (rules, routes) = (&mut self.rules.cache, &mut self.routes.cache);
        rules.remove_outdated(|key| maps.set_rule(key, None));
        routes.remove_outdated(|key| maps.set_route(key, None));
        let Some(epoch) = self.advance(cx, maps, now) else {
            cx.flows.connections.sticky_mut().changed = None;
            self.watched.clear();
            return 0;
        };
        let mut changes = cx.flows.connections.journal.take();
        if self.next_try <= now {
            let due = std::iter::from_fn(|| self.unwritten.pop_first());
            changes.extend(due.take(LOAD_SLICE).map(Change::Binding));
        }
        self.invalidate(cx, &changes, maps, now);
        let failures = self.write_bindings(cx, &changes, maps, now);
        self.write_rules(cx, &changes, maps, now);
        maps.set_scopes(self.rules.cache.scope(), self.routes.cache.scope());
        maps.enable(Some(epoch));
        failures
    }

    /// Takes the next step towards [`Phase::Complete`]. Returns the epoch of the bindings, if the
    /// kernel may have any.
    fn advance(&mut self, cx: &mut Context<'_>, maps: &impl Maps, now: Instant) -> Option<u64> {
        if self.phase == Phase::Clearing {
            maps.enable(None);
            maps.clear_some_bindings().then_some(())?;
            self.phase = Phase::Empty;
        }
        let lease = cx.gate.lease().filter(|_| !cx.gate.is_loading)?;
        let connections = &mut cx.flows.connections;
        if self.phase == Phase::Empty {
            connections.journal.restart(true);
            connections.journal.push(Change::Routes);
            self.phase = Phase::Loading(0);
        }
        if let Phase::Loading(next) = self.phase {
            self.phase = match connections.bind_some(next, LOAD_SLICE, now) {
                true => Phase::Loading(next + LOAD_SLICE),
                false => Phase::Complete,
            };
        }
        Some(lease.epoch.0)
    }

    /// Removes or corrects what the caches have and the forwarder would no longer do.
    fn invalidate(
        &mut self,
        cx: &mut Context<'_>,
        changes: &[Change],
        maps: &impl Maps,
        now: Instant,
    ) {
        let has_routes = changes.contains(&Change::Routes);
        if has_routes {
            self.routes.cache.flush();
            for (iface, nic) in cx.routing.ifaces.iter() {
                maps.set_mac(iface.0, nic.interface.mac.0);
            }
        }
        if has_routes || changes.contains(&Change::Table) {
            // No packet may be reading a table of slots that is removed.
            self.set_reporting(maps, false);
            self.rules.flush(&cx.routing.table, maps);
            self.paths.refresh(cx, None, maps, now);
        }
        for change in changes {
            if let Change::Neighbour(address) = change {
                self.routes.remove_through(*address, maps);
            }
        }
        let sticky = cx.flows.connections.sticky_mut();
        let clients = sticky.changed.replace(Vec::new());
        for client in clients.into_iter().flatten() {
            self.rules.check_client(cx, client, maps);
        }
    }

    fn write_bindings(
        &mut self,
        cx: &mut Context<'_>,
        changes: &[Change],
        maps: &impl Maps,
        now: Instant,
    ) -> usize {
        let mut writes = Writes::new(self.rules.cache.scope());
        for change in changes {
            let used = match *change {
                Change::Binding(half) => {
                    self.unwritten.remove(&half);
                    writes.rewrite(cx, half)
                }
                Change::Forwarded(flow, direction, iface) => {
                    writes.offer(cx, flow, direction, iface)
                }
                Change::Opened(_) | Change::Neighbour(_) | Change::Table | Change::Routes => None,
            };
            if let Some((flow, server, direction)) = used {
                self.paths
                    .add(cx, (flow.service(), server, direction), maps, now);
                if direction == Direction::ToClient {
                    self.routes.add(cx.routing, flow, maps);
                }
            }
        }
        self.lacks_service |= writes.lacks_service;
        let failed = writes.apply(maps);
        if !failed.is_empty() {
            self.next_try = now + REVIEW_INTERVAL;
        }
        self.unwritten.extend(&failed);
        failed.len()
    }

    fn write_rules(
        &mut self,
        cx: &mut Context<'_>,
        changes: &[Change],
        maps: &impl Maps,
        now: Instant,
    ) {
        // Copying a table of slots takes a third of a millisecond.
        let mut tables_left = 1;
        let opened = changes.iter().filter_map(|change| match change {
            Change::Opened(flow) => Some(*flow),
            Change::Binding(_)
            | Change::Forwarded(..)
            | Change::Neighbour(_)
            | Change::Table
            | Change::Routes => None,
        });
        // A cycle that is made below begins after these picks.
        (opened.clone()).for_each(|flow| self.rules.turns.skip(flow.service(), maps));
        for flow in opened {
            let Ok(service) = cx.service(flow) else {
                continue;
            };
            let (id, share) = (service.id, service.share.clone());
            let is_noted = service.opens_with_note() && self.echoes.written.is_some();
            let is_hashed = cx
                .flows
                .connections
                .get(flow)
                .is_some_and(|it| it.is_hashed());
            if is_noted || is_hashed {
                self.watched.insert(id);
                if self.rules.add(cx, flow, &mut tables_left, maps, now) == Some(Choice::ByTurn) {
                    for direction in [Direction::ToServer, Direction::ToClient] {
                        let all = share.iter().map(|it| (id, it.0, direction));
                        all.for_each(|path| self.paths.add(cx, path, maps, now));
                    }
                }
            }
        }
        if !self.watched.is_empty() && self.next_review <= now {
            self.next_review = now + REVIEW_INTERVAL;
            for service in &self.watched {
                self.paths.refresh(cx, Some(*service), maps, now);
            }
            self.watched.retain(|id| {
                let service = cx.routing.table.service_of(*id);
                service.is_ok_and(|it| it.hashing.may_fall_quiet(now))
            });
        }
    }
}
