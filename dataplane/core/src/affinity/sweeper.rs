//! Removes the stored servers of sticky clients that have expired or moved (ADR-0032).
//!
//! Invariant: a removal is requested only if no connection relies on the stored server, known or
//! unknown.

use std::net::IpAddr;
use std::ops::Bound;
use std::time::Duration;

use model::Instant;
use model::connections::ConnectionChange;
use model::connections::sticky::{ClientMask, StickyKey};
use model::planted::{self, Bug};

use crate::Sink;
use crate::gate::TxPermit;
use crate::table::hashing::ServiceHashing;
use crate::tracker::context::Context;

/// The time between two sweeps. A client that has moved waits for records until it has a new stored
/// server.
const INTERVAL: Duration = Duration::from_secs(30);
/// The number of clients or connections examined per call, which takes about 100 µs.
const SLICE: usize = 512;
/// The pause after a slice of removals, so that new connections do not queue behind them.
const PAUSE: Duration = Duration::from_millis(25);

#[derive(Debug, Default)]
pub(super) struct Sweeper {
    due: Option<Instant>,
    step: Step,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Finds the candidates, from this index of a service and this client on.
    Mark(usize, Bound<IpAddr>),
    /// Spares the stored servers that unrecorded connections rely on, from this entry on.
    Spare(usize),
    Remove,
}

impl Default for Step {
    fn default() -> Self {
        Self::Mark(0, Bound::Unbounded)
    }
}

impl Sweeper {
    /// Makes sure that a sweep follows.
    pub(super) fn begin(&mut self, now: Instant) {
        self.due.get_or_insert(now + INTERVAL);
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Takes one step. The kernel's reports are replayed between two calls, so the scan finds every
    /// connection that was opened before its client became a candidate.
    pub(super) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        out: &mut impl Sink,
    ) {
        if self.due.is_none_or(|due| now < due) {
            return;
        }
        let next = match (self.step, cx.gate.permit(now, out)) {
            (_, Err(_)) => None,
            (Step::Mark(service, from), _) => mark(cx, service, from, now).map(|it| (it, now)),
            (Step::Spare(from), _) => Some((spare(cx, from), now)),
            (Step::Remove, Ok(mut permit)) => {
                remove(cx, now, &mut permit).then_some((Step::Remove, now + PAUSE))
            }
        };
        let (step, due) = next.unwrap_or((Step::default(), now + INTERVAL));
        let mut services = cx.routing.table.services().iter();
        let has_hashing = services.any(|it| !it.hashing.clients.is_empty());
        (self.step, self.due) = (step, has_hashing.then_some(due));
    }
}

/// Returns the next step, or `None` if there is no candidate.
fn mark(
    cx: &mut Context<'_>,
    mut at: usize,
    mut from: Bound<IpAddr>,
    now: Instant,
) -> Option<Step> {
    let services = cx.routing.table.services_mut();
    for _ in 0..SLICE {
        let Some(service) = services.get_mut(at) else {
            let has_candidates = services
                .iter()
                .any(|it| !it.hashing.clients.candidates.is_empty());
            return has_candidates.then_some(Step::Spare(0));
        };
        let next = service.hashing.clients.first_from(from);
        let Some((client, hashed_server)) = next.filter(|_| may_remove(&service.hashing, now))
        else {
            (at, from) = (at + 1, Bound::Unbounded);
            continue;
        };
        let (service, clients) = (service.id, &mut service.hashing.clients);
        let sticky = cx.flows.connections.sticky();
        let server = sticky.server_of(StickyKey { service, client });
        // An earlier request for the removal may have been lost.
        if server != Some(hashed_server) || clients.removing.contains(&client) {
            clients.candidates.insert(client);
        }
        from = Bound::Excluded(client);
    }
    Some(Step::Mark(at, from))
}

fn spare(cx: &mut Context<'_>, from: usize) -> Step {
    let connections = &cx.flows.connections;
    let ids = connections.slice(from, SLICE);
    if ids.is_empty() || planted::is(Bug::UsedClientRemoved) {
        return Step::Remove;
    }
    for entry in ids
        .map(|id| &connections[id])
        .filter(|it| it.is_unrecorded())
    {
        if let Ok(service) = cx.routing.table.service_mut_of(entry.flow.service())
            && let Some(mask) = client_mask(&service.hashing)
        {
            let client = mask.apply(entry.flow.client());
            service.hashing.clients.candidates.remove(&client);
        }
    }
    Step::Spare(from + SLICE)
}

/// Requests the next slice of removals. Returns whether more may be left.
fn remove<S: Sink>(cx: &mut Context<'_>, now: Instant, permit: &mut TxPermit<'_, S>) -> bool {
    let mut budget = SLICE;
    for service in cx.routing.table.services_mut() {
        let is_allowed = may_remove(&service.hashing, now);
        let (service, clients) = (service.id, &mut service.hashing.clients);
        while budget > 0
            && let Some(client) = clients.candidates.pop_first()
        {
            budget -= 1;
            let removal = ConnectionChange::ClientServer(StickyKey { service, client }, None);
            if is_allowed && permit.change_client(removal) {
                clients.removing.insert(client);
            }
        }
    }
    budget == 0
}

fn may_remove(hashing: &ServiceHashing, now: Instant) -> bool {
    hashing.is_held()
        && client_mask(hashing).is_some()
        && (!hashing.expects_unknown(now) || planted::is(Bug::UnsyncedClientRemoved))
}

fn client_mask(hashing: &ServiceHashing) -> Option<ClientMask> {
    hashing.rule()?.client_mask()
}
