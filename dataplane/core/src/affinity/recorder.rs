//! Finds the connections that need a record because the servers have changed: the hashed ones in
//! remapped slots (ADR-0032, ADR-0037), and the noted ones at removed servers or at an address
//! that is to be shared (ADR-0066). Their packets flow meanwhile.
//!
//! Invariant: once this ATM has confirmed a version of an ECMP service, it has joined a record of
//! each connection that it knows in a remapped slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::Instant;
use model::connections::ConnectionChange;
use model::connections::ecmp::{EcmpChange, Outcome, Proposal};
use model::ha::node_leases::is_at_least;
use model::ids::VirtualServiceId;
use model::planted::{self, Bug};

use super::ecmp::records::Waits;
use crate::Sink;
use crate::conntrack::{ECMP_HOLD_MAX, SyncEvent, SyncState};
use crate::flow::Flow;
use crate::table::hashing::ServiceHashing;
use crate::table::services::CompiledService;
use crate::tracker::context::Context;

/// The number of entries examined per call, which takes about 100 µs.
const SLICE: usize = 512;
/// The limit on unanswered ECMP requests. Two log entries hold them, so new connections hardly wait
/// behind them.
const IN_FLIGHT_MAX: usize = 4096;
/// The delay before work is repeated that a client may be waiting for.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The delay before other work is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Scans the connection table in passes, until one finds nothing left to record.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    confirmed: Option<u32>,
    had_ecmp: bool,
    /// Set while an address that is to be shared may have notes. No version counts meanwhile.
    has_notes: bool,
    /// Set from the log's refusal of an ECMP record until the next pass.
    is_refused: bool,
    pass: Option<Pass>,
    due: Option<Instant>,
    /// The unanswered ECMP requests, each with its ticket and the version of its service.
    in_flight: BTreeMap<Flow, (u16, u32)>,
}

#[derive(Debug)]
struct Pass {
    /// The latest version of the hash table when the pass began.
    version: u32,
    /// The ID of the next entry to examine.
    next: usize,
    /// Set if an ECMP connection did not get its record.
    has_failed: bool,
    /// Set if a connection of another address still lacked its record.
    has_unrecorded: bool,
    /// Set if an address that is to be shared may still have had a note.
    has_notes: bool,
    /// The services that had a connection with only a note at a removed server.
    unsettled: BTreeSet<VirtualServiceId>,
}

impl Recorder {
    /// Returns the last version of the hash table for which the ECMP connections have their
    /// records.
    pub(crate) fn confirmed(&self) -> Option<u32> {
        self.confirmed.filter(|_| !self.has_notes)
    }

    /// Returns whether this ATM has made its records for the version of an ECMP service's hash
    /// table.
    pub(super) fn has_confirmed(&self, hashing: &ServiceHashing) -> bool {
        let covers = |version| is_at_least(version, hashing.agreed().version);
        // An ATM that got its lease after the confirmation knew no connection then.
        hashing.is_confirmed() || self.confirmed.is_some_and(covers)
    }

    /// Returns whether the records do not fit. The change then waits, and new connections may go to
    /// their old hashed servers, because another pass will follow.
    pub(super) const fn is_refused(&self) -> bool {
        self.is_refused
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Schedules a pass if one is needed after a new table or a new epoch.
    pub(crate) fn begin(&mut self, cx: &Context<'_>, now: Instant) {
        let table = &cx.routing.table;
        if table.has_ecmp && !self.had_ecmp {
            // The last version may be that of a fork, which means nothing in the cluster.
            self.confirmed = None;
            self.abandon_pass(now);
        }
        self.had_ecmp = table.has_ecmp;
        self.has_notes = table.stamp.is_some() && table.services().iter().any(awaits_sharing);
        if let Some(pass) = &mut self.pass {
            pass.has_notes = true;
        }
        let mut ecmp = table.services().iter().filter(|it| it.hashing.is_ecmp());
        if ecmp.all(|it| self.has_confirmed(&it.hashing)) {
            self.confirmed = Some(table.roles.hashing_version);
        }
        if self.pass.is_none() {
            self.due = self.is_needed(cx).then_some(now);
        }
    }

    /// Starts again, because the replies to the requests in flight may never come.
    pub(crate) fn abandon_pass(&mut self, now: Instant) {
        self.in_flight.clear();
        (self.pass, self.due) = (None, Some(now));
    }

    fn is_needed(&self, cx: &Context<'_>) -> bool {
        let (table, unrecorded) = (&cx.routing.table, &cx.flows.connections.counts().unrecorded);
        let mut held = table.services().iter().filter(|it| it.hashing.is_held());
        let is_moving =
            held.any(|it| unrecorded.count(it.id) > 0 && it.hashing.agreed().is_remapped());
        self.confirmed != Some(table.roles.hashing_version)
            || (cx.gate.lease().is_some()
                && (is_moving || self.has_notes || table.services().iter().any(must_settle)))
    }

    /// Takes the next step of a pass, if one is due.
    pub(super) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        waits: &mut Waits,
        now: Instant,
        out: &mut impl Sink,
    ) {
        if self.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        if cx.gate.is_loading || cx.gate.awaits_notes() {
            self.due = Some(now + RETRY_INTERVAL);
            return;
        }
        // That scan ends the kernel's bindings in remapped slots, which must precede confirming.
        if cx.routing.table.has_ecmp && cx.flows.connections.is_scanning() {
            self.due = Some(now);
            return;
        }
        let mut pass = self.pass.take().unwrap_or_else(|| {
            self.is_refused = false;
            Pass {
                version: cx.routing.table.roles.hashing_version,
                next: 0,
                has_failed: false,
                has_unrecorded: false,
                has_notes: cx.gate.lease().is_none(),
                unsettled: BTreeSet::new(),
            }
        });
        // A pass that waits for replies is due only when they are overdue.
        let entries = &cx.flows.connections;
        let is_scanned = entries.slice(pass.next, 1).is_empty();
        if !self.in_flight.is_empty() && (is_scanned || self.in_flight.len() >= IN_FLIGHT_MAX) {
            return self.abandon_pass(now);
        }
        self.due = self.scan(&mut pass, cx, waits, now, out);
        match self.due {
            Some(_) => self.pass = Some(pass),
            None => self.finish(&pass, cx, now, out),
        }
    }

    /// Requests the records of the next slice of entries. Returns when to continue, or `None` if
    /// the pass is over.
    fn scan(
        &mut self,
        pass: &mut Pass,
        cx: &mut Context<'_>,
        waits: &mut Waits,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<Instant> {
        let (table, connections) = (&cx.routing.table, &mut cx.flows.connections);
        let mut permit = cx.gate.permit(now, out).ok();
        for id in connections.slice(pass.next, SLICE) {
            let entry = &connections[id];
            let (flow, binding) = entry.owner();
            let service = table.service_of(flow.service());
            let is_stranded = |it: &CompiledService| {
                it.has_retired
                    && connections.noted.contains(id)
                    && entry.needs_note()
                    && !it.offers(binding.server)
            };
            let mut opens = service.is_ok_and(is_stranded);
            pass.unsettled.extend(opens.then_some(flow.service()));
            if connections.noted.contains(id) && service.is_ok_and(awaits_sharing) {
                (opens, pass.has_notes) = (true, true);
            }
            let is_sent = match service.map(|it| &it.hashing) {
                Ok(hashing) if hashing.is_ecmp() => {
                    let is_remapped = || {
                        hashing.stable(flow).is_none()
                            && hashing.current(flow) == Some(binding.server)
                    };
                    let needs_record = !entry.is_free()
                        && entry.record.is_unjoined()
                        && (entry.record == SyncState::Joining || is_remapped());
                    if needs_record && self.in_flight.len() >= IN_FLIGHT_MAX {
                        return Some(now + ECMP_HOLD_MAX);
                    }
                    !needs_record || planted::is(Bug::KnownNotRecorded) || {
                        let (proposal, ticket) =
                            (Proposal::Open(binding.server), waits.take_ticket());
                        let change = EcmpChange::Acquire { proposal, ticket };
                        let seen = table.roles.hashing_version;
                        let permit = permit.as_mut();
                        let is_sent = permit.is_some_and(|it| it.share(flow.key(), change, seen));
                        if is_sent {
                            self.in_flight
                                .insert(flow, (ticket, hashing.agreed().version));
                        }
                        is_sent
                    }
                }
                Ok(hashing) if hashing.is_held() && entry.is_hashed() => {
                    let needs_record = !hashing.lasts(flow, binding.server)
                        && !planted::is(Bug::HashCommitBeforeRecords);
                    pass.has_unrecorded |= needs_record;
                    opens |= needs_record;
                    true
                }
                Ok(_) | Err(_) => true,
            };
            if opens {
                connections.record_soon(id);
            }
            if !is_sent {
                return Some(now + RETRY_INTERVAL);
            }
            pass.next += 1;
        }
        if !connections.slice(pass.next, 1).is_empty() {
            let is_full = self.in_flight.len() >= IN_FLIGHT_MAX;
            return Some(if is_full { now + ECMP_HOLD_MAX } else { now });
        }
        (!self.in_flight.is_empty()).then_some(now + ECMP_HOLD_MAX)
    }

    /// Takes the results of a pass, and schedules another one if it is needed.
    fn finish(&mut self, pass: &Pass, cx: &mut Context<'_>, now: Instant, out: &mut impl Sink) {
        let is_reported = report_untracked(cx, now, out);
        self.has_notes &= pass.has_notes;
        let is_newer = |confirmed| is_at_least(pass.version, confirmed);
        if !pass.has_failed && is_reported && self.confirmed.is_none_or(is_newer) {
            self.confirmed = Some(pass.version);
        }
        let version = cx.routing.table.roles.hashing_version;
        let is_urgent = self.confirmed != Some(version) && !self.is_refused;
        let (mut permit, mut is_settling) = (cx.gate.permit(now, out).ok(), false);
        for service in cx
            .routing
            .table
            .services()
            .iter()
            .filter(|it| must_settle(it))
        {
            is_settling = true;
            if let Some(permit) = permit
                .as_mut()
                .filter(|_| !pass.has_failed && !pass.unsettled.contains(&service.id))
            {
                let _repeated_anyway =
                    permit.write(ConnectionChange::Settle(service.id, pass.version));
            }
        }
        let is_unfinished = is_settling
            || pass.has_unrecorded
            || self.has_notes
            || pass.version != version
            || self.is_refused;
        self.due = match is_urgent {
            true => Some(now + RETRY_INTERVAL),
            false => (is_unfinished && self.is_needed(cx)).then_some(now + REPEAT_INTERVAL),
        };
    }

    /// Applies the log's reply, if it is for a request of this pass. A `ticket` of `None` matches
    /// any request for the connection.
    pub(super) fn apply_reply(
        &mut self,
        cx: &mut Context<'_>,
        (flow, ticket): (Flow, Option<u16>),
        outcome: Outcome,
        now: Instant,
    ) {
        let (Some(pass), Some(&(sent, version))) = (&mut self.pass, self.in_flight.get(&flow))
        else {
            return;
        };
        if ticket.is_some_and(|ticket| ticket != sent) {
            return;
        }
        self.in_flight.remove(&flow);
        // In another version, the entry may belong to a later connection.
        let service = cx.service(flow);
        let is_current = service.is_ok_and(|it| it.hashing.agreed().version == version);
        let connections = &mut cx.flows.connections;
        if outcome != Outcome::Granted || !is_current {
            pass.has_failed = true;
            self.is_refused |= outcome == Outcome::Refused;
        } else if let Some(id) = connections.find_current(flow)
            && connections[id].record == SyncState::Joining
        {
            connections.sync(id, SyncEvent::Granted);
        }
        if self.is_refused {
            // Further requests would only fill the log.
            pass.next = usize::MAX / 2;
        }
        let is_scanned = connections.slice(pass.next, 1).is_empty();
        let goes_on = !is_scanned || self.in_flight.is_empty();
        self.due = Some(if goes_on { now } else { now + ECMP_HOLD_MAX });
    }
}

fn awaits_sharing(service: &CompiledService) -> bool {
    service.is_shared && service.hashing.is_held()
}

/// Returns whether the state keeps a service's former servers until this ATM frees them.
fn must_settle(service: &CompiledService) -> bool {
    service.has_retired && service.hashing.is_owned()
}

/// Reports the ECMP services that may have connections without an entry, so that their hash tables
/// are not committed early. Returns true once the log has all of these reports.
fn report_untracked(cx: &mut Context<'_>, now: Instant, out: &mut impl Sink) -> bool {
    let seen = cx.routing.table.roles.hashing_version;
    let (mut permit, mut is_reported) = (cx.gate.permit(now, out).ok(), true);
    for service in cx.routing.table.services_mut() {
        if service.hashing.is_ecmp() && service.hashing.needs_report(now) {
            let key = Flow::new(service.vip, 0, service.id, 0).key();
            let permit = permit.as_mut();
            let send = || permit.is_some_and(|it| it.share(key, EcmpChange::Postpone, seen));
            service.hashing.report_untracked(now, send);
            is_reported = false;
        }
    }
    is_reported
}
