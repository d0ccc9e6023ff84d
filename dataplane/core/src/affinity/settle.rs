//! The active ATM's background work for homes (ADR-0032). It records the connections that last, and
//! requests `Settle` once no connection without a record depends on a service's `current` set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::Instant;
use model::holdings::AddressRole;
use model::ids::VirtualServiceId;
use model::planted::{self, Bug};

use crate::Sink;
use crate::conntrack::{Connections, SyncEvent};
use crate::gate::TxPermit;
use crate::pipeline::Forwarder;
use crate::table::homes::{ServiceHomes, Settling};

/// The time between two passes over the lasting connections. The records of one pass share a log
/// entry.
const RECORD_INTERVAL: Duration = Duration::from_millis(250);
/// The number of lasting connections examined per call, which takes about 100 µs.
const RECORD_SLICE: usize = 512;
/// The time after which a waiting scan looks again, and a request is repeated.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of entries that a scan examines per call, which takes about 100 µs.
const SCAN_SLICE: usize = 1024;

/// The timers of the background work.
#[derive(Debug)]
pub(crate) struct HomeTimers {
    next_recording: Instant,
    /// The ID at which the current pass over the lasting connections continues.
    record_from: u32,
    next_settling: Option<Instant>,
    next_marking: Option<Instant>,
}

impl HomeTimers {
    pub(crate) const fn new() -> Self {
        Self {
            next_recording: Instant::BOOT,
            record_from: 0,
            next_settling: None,
            next_marking: None,
        }
    }
}

impl Forwarder {
    /// Returns the number of connections that went to their home server and have no committed
    /// record.
    pub const fn unrecorded(&self) -> usize {
        self.flows.connections.unrecorded.len()
    }

    /// Returns [`unrecorded`](Self::unrecorded) for each service that has such connections.
    pub fn unrecorded_by_service(&self) -> BTreeMap<VirtualServiceId, u32> {
        let services = self.routing.table.services().iter();
        let counts = services.map(|it| (it.id, self.flows.connections.unrecorded.count(it.id)));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Returns the services whose scheduler `auto` works like `maglev` at present.
    pub fn hashing(&self, now: Instant) -> BTreeSet<VirtualServiceId> {
        let is_log_slow = self.flows.connections.backlog.is_log_slow(now);
        let services = self.routing.table.services().iter();
        let hashing = services.filter(|service| {
            service.homes.role != AddressRole::None && service.homes.auto_hashes(is_log_slow, now)
        });
        hashing.map(|service| service.id).collect()
    }

    /// Returns the services of which this ATM's latest epoch leaves no connection without a record.
    /// The result holds only once the ATM has stopped forwarding.
    pub fn recorded_services(&self, now: Instant) -> Vec<VirtualServiceId> {
        let services = self.routing.table.services().iter();
        let recorded = services.filter(|service| {
            service.homes.is_held()
                && self.flows.connections.unrecorded.count(service.id) == 0
                && !service.homes.has_untracked(now)
        });
        recorded.map(|service| service.id).collect()
    }

    /// Looks at the unsettled services at once, after a new table or at a new epoch.
    pub(crate) fn begin_settling(&mut self, now: Instant) {
        let mut services = self.routing.table.services().iter();
        let is_unsettled = services.any(|service| !service.homes.agreed().is_settled());
        self.home_timers.next_settling = is_unsettled.then_some(now);
        let mut services = self.routing.table.services().iter();
        let needs_mark = services.any(|service| service.homes.needs_mark());
        self.home_timers.next_marking = needs_mark.then_some(now);
    }

    /// Starts the requests to mark a service as hashed, if its latest first packet calls for that.
    pub(crate) fn begin_marking(&mut self, service: VirtualServiceId, now: Instant) {
        let service = self.routing.table.service_of(service);
        if service.is_ok_and(|service| service.homes.needs_mark()) {
            self.home_timers.next_marking.get_or_insert(now);
        }
    }

    /// Returns when [`tend_homes`](Self::tend_homes) is due.
    pub(crate) fn poll_homes(&self) -> Option<Instant> {
        self.gate.lease()?;
        let timers = &self.home_timers;
        let lasting = self.flows.connections.unrecorded.lasting_from(0);
        [
            lasting.map(|_| timers.next_recording),
            timers.next_settling,
            timers.next_marking,
            self.flows.in_doubt.poll_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Does a bounded part of the background work that is due.
    pub(crate) fn tend_homes(&mut self, now: Instant, out: &mut impl Sink) {
        if self.poll_homes().is_none_or(|due| now < due) {
            return;
        }
        let Ok(mut permit) = self.gate.permit(now, out) else {
            // The lease has expired, but may be renewed.
            let (timers, later) = (&mut self.home_timers, now + RECORD_INTERVAL);
            timers.next_recording = later;
            timers.next_settling = timers.next_settling.map(|due| due.max(later));
            timers.next_marking = timers.next_marking.map(|due| due.max(later));
            return self.flows.in_doubt.postpone(now);
        };
        if self
            .home_timers
            .next_marking
            .take_if(|due| *due <= now)
            .is_some()
        {
            let services = self.routing.table.services().iter();
            for service in services.filter(|service| service.homes.needs_mark()) {
                let _repeated_anyway = permit.mark_hashed(service.id);
                self.home_timers.next_marking = Some(now + SETTLE_INTERVAL);
            }
        }
        if self.home_timers.next_recording <= now && self.record_some(now, &mut permit) {
            self.home_timers.next_recording = now + RECORD_INTERVAL;
            self.home_timers.record_from = 0;
        }
        let connections = &self.flows.connections;
        self.flows
            .in_doubt
            .close_some(connections, now, &mut permit);
        if self.home_timers.next_settling.is_some_and(|due| due <= now) {
            let mut budget = SCAN_SLICE;
            let services = self.routing.table.services_mut().iter_mut();
            let due = services.filter_map(|service| {
                let (id, homes) = (service.id, &mut service.homes);
                settle(id, homes, connections, &mut budget, now, &mut permit)
            });
            self.home_timers.next_settling = due.min();
        }
    }

    /// Requests the records of the next slice of lasting connections. Returns whether the pass is
    /// over.
    fn record_some<S: Sink>(&mut self, now: Instant, permit: &mut TxPermit<'_, S>) -> bool {
        let connections = &mut self.flows.connections;
        for _ in 0..RECORD_SLICE {
            let Some(id) = connections
                .unrecorded
                .lasting_from(self.home_timers.record_from)
            else {
                return true;
            };
            self.home_timers.record_from = id + 1;
            let (flow, binding) = connections[id].owner();
            if (connections.entries.is_old(id, now) || planted::is(Bug::ShortRecorded))
                && !planted::is(Bug::LastingNotRecorded)
                && self.flows.in_doubt.has_room_for(flow)
            {
                if connections.duties.slot(flow.service()).is_some() {
                    connections.sync(id, SyncEvent::KeptAtHome);
                } else if permit.open(flow.key(), binding) {
                    connections.sync(id, SyncEvent::OpenRequested);
                } else {
                    return true;
                }
            }
        }
        false
    }
}

/// Takes the next step towards settling a service. Returns when the one after it is due, or `None`
/// if the service is settled. Each entry examined decrements `budget`.
fn settle<S: Sink>(
    service: VirtualServiceId,
    homes: &mut ServiceHomes,
    connections: &Connections,
    budget: &mut usize,
    now: Instant,
    permit: &mut TxPermit<'_, S>,
) -> Option<Instant> {
    if homes.agreed().is_settled() {
        return None;
    }
    match homes.role {
        AddressRole::Holder { .. } => {}
        AddressRole::Shared {
            is_holder: true, ..
        } => {
            let due = homes.all_recorded_at()?;
            if now < due && !planted::is(Bug::SharedSettleEarly) {
                return Some(due);
            }
        }
        AddressRole::Shared { .. } | AddressRole::None => return None,
    }
    let due = match homes.settling {
        Settling::Ready(due) => due,
        Settling::Scanning(_) if homes.is_shared() => now,
        Settling::Scanning(_)
            if homes.expects_unknown(now) && !planted::is(Bug::SettleWithoutWait) =>
        {
            return homes.unknown_until();
        }
        Settling::Scanning(from) => match scan(service, homes, connections, from, budget) {
            Some(next) => {
                homes.settling = Settling::Scanning(next);
                let is_waiting = *budget > 0;
                return Some(if is_waiting {
                    now + SETTLE_INTERVAL
                } else {
                    now
                });
            }
            None => now,
        },
    };
    if now < due {
        return Some(due);
    }
    let _repeated_anyway = permit.settle(service, homes.agreed().version);
    homes.settling = Settling::Ready(now + SETTLE_INTERVAL);
    Some(now + SETTLE_INTERVAL)
}

/// Looks for an unrecorded connection, from ID `from` on, that `next` would send to another server.
/// Returns the ID at which to continue, or `None` if there is no such connection.
///
/// One pass is enough, because a new connection goes without a record only if both sets agree on
/// its home. An adopted one restarts the scan.
fn scan(
    service: VirtualServiceId,
    homes: &ServiceHomes,
    connections: &Connections,
    from: usize,
    budget: &mut usize,
) -> Option<usize> {
    if connections.unrecorded.count(service) == 0
        || homes.agreed().current == homes.agreed().next
        || planted::is(Bug::SettleBeforeRecords)
    {
        return None;
    }
    let mut ids = connections.entries.slice(from, *budget);
    let len = ids.len();
    let depending = ids.position(|id| {
        let entry = &connections[id];
        entry.is_unrecorded()
            && entry.flow.service() == service
            && homes.next(entry.flow) != Some(entry.binding.server)
    });
    let passed = depending.unwrap_or(len);
    let is_complete = depending.is_none() && len < *budget;
    *budget -= passed;
    (!is_complete).then_some(from + passed)
}
