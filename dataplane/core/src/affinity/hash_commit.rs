//! The owner's background work for hashing (ADR-0032). It requests `CommitHashTable` once no
//! unrecorded connection depends on a service's `current` set.

use std::time::Duration;

use model::Instant;
use model::ha::ownership::AddressRole;
use model::ids::VirtualServiceId;
use model::planted::{self, Bug};

use super::exclusive::Exclusive;
use crate::Sink;
use crate::conntrack::Connections;
use crate::gate::TxPermit;
use crate::table::hashing::{HashCommit, ServiceHashing};
use crate::tracker::context::Context;

/// The interval at which a blocked scan or a request to the log is retried.
const HASH_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The number of entries that a scan examines per call, which takes about 100 µs.
const SCAN_SLICE: usize = 1024;

/// The progress of the background work.
#[derive(Debug)]
pub(super) struct HashCommitter {
    next_hash_commit: Option<Instant>,
}

impl HashCommitter {
    pub(super) const fn new() -> Self {
        Self {
            next_hash_commit: None,
        }
    }

    /// Triggers an immediate check of the services with uncommitted hash tables, after a new table
    /// or epoch.
    pub(super) fn begin(&mut self, cx: &Context<'_>, exclusive: &mut Exclusive, now: Instant) {
        let mut services = cx.routing.table.services().iter();
        let is_uncommitted = services.any(|service| !service.hashing.agreed().is_table_committed());
        self.next_hash_commit = is_uncommitted.then_some(now);
        let mut services = cx.routing.table.services().iter();
        let needs_mark = services.any(|service| service.hashing.needs_mark());
        exclusive.next_marking = needs_mark.then_some(now);
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) is due, assuming that this ATM holds
    /// the lease.
    pub(super) fn poll_timeout(&self, exclusive: &Exclusive) -> Option<Instant> {
        self.next_hash_commit
            .into_iter()
            .chain(exclusive.next_marking)
            .min()
    }

    /// Does a bounded part of the background work that is due.
    pub(super) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        exclusive: &mut Exclusive,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let due = self.poll_timeout(exclusive);
        if cx.gate.lease().is_none() || due.is_none_or(|due| now < due) {
            return;
        }
        let Ok(mut permit) = cx.gate.permit(now, out) else {
            // The lease has expired, but may be renewed.
            let later = now + HASH_COMMIT_INTERVAL / 4;
            self.next_hash_commit = self.next_hash_commit.map(|due| due.max(later));
            exclusive.next_marking = exclusive.next_marking.map(|due| due.max(later));
            return;
        };
        if exclusive.next_marking.take_if(|due| *due <= now).is_some() {
            let services = cx.routing.table.services().iter();
            for service in services.filter(|service| service.hashing.needs_mark()) {
                let _repeated_anyway = permit.mark_hashed(service.id);
                exclusive.next_marking = Some(now + HASH_COMMIT_INTERVAL);
            }
        }
        let connections = &cx.flows.connections;
        if self.next_hash_commit.is_some_and(|due| due <= now) {
            let mut budget = SCAN_SLICE;
            let services = cx.routing.table.services_mut().iter_mut();
            let due = services.filter_map(|service| {
                // The ATMs of an ECMP address can avoid a server only in remapped slots.
                let hashing = &service.hashing;
                if hashing.is_ecmp()
                    && hashing.agreed().is_remapped()
                    && service.avoided(now).next().is_some()
                {
                    return Some(now + HASH_COMMIT_INTERVAL);
                }
                let (id, hashing) = (service.id, &mut service.hashing);
                commit_hash_table(id, hashing, connections, &mut budget, now, &mut permit)
            });
            self.next_hash_commit = due.min();
        }
    }
}

/// Asks the log to watch the hashed servers of ECMP services that this ATM would like to avoid
/// (ADR-0037). Does nothing before `due`, and sets it again if a request may have to be repeated.
pub(super) fn watch_avoided(
    cx: &Context<'_>,
    due: &mut Option<Instant>,
    now: Instant,
    out: &mut impl Sink,
) {
    if due.take_if(|due| *due <= now).is_none() {
        return;
    }
    let services = cx.routing.table.services().iter();
    for service in services.filter(|service| service.hashing.is_ecmp()) {
        for server in service.avoided(now) {
            if service.hashing.is_lasting(server) {
                let permit = cx.gate.permit(now, out);
                let _repeated_anyway = permit.is_ok_and(|mut it| it.watch(service.id, server));
                *due = Some(now + HASH_COMMIT_INTERVAL);
            }
        }
    }
}

/// Takes one step towards committing a service's hash table. Returns when the next step is due, or
/// `None` if the table is committed. Each entry examined decrements `budget`.
fn commit_hash_table<S: Sink>(
    service: VirtualServiceId,
    hashing: &mut ServiceHashing,
    connections: &Connections,
    budget: &mut usize,
    now: Instant,
    permit: &mut TxPermit<'_, S>,
) -> Option<Instant> {
    if hashing.agreed().is_table_committed() {
        return None;
    }
    match hashing.role {
        AddressRole::Owner { .. } => {}
        AddressRole::Ecmp { is_owner: true, .. } => {
            let due = hashing.all_recorded_at()?;
            if now < due && !planted::is(Bug::EcmpHashCommitEarly) {
                return Some(due);
            }
        }
        AddressRole::Ecmp { .. } | AddressRole::None => return None,
    }
    let due = match hashing.hash_commit {
        HashCommit::Ready(due) => due,
        HashCommit::Scanning(_) if hashing.is_ecmp() => now,
        HashCommit::Scanning(_)
            if hashing.expects_unknown(now) && !planted::is(Bug::HashCommitWithoutWait) =>
        {
            return hashing.unknown_until();
        }
        HashCommit::Scanning(from) => match scan(service, hashing, connections, from, budget) {
            Some(next) => {
                hashing.hash_commit = HashCommit::Scanning(next);
                let retry = (*budget > 0).then_some(now + HASH_COMMIT_INTERVAL);
                return retry.or(Some(now));
            }
            None => now,
        },
    };
    if now < due {
        return Some(due);
    }
    let _repeated_anyway = permit.commit_hash_table(service, hashing.agreed().version);
    hashing.hash_commit = HashCommit::Ready(now + HASH_COMMIT_INTERVAL);
    Some(now + HASH_COMMIT_INTERVAL)
}

/// Searches from ID `from` for an unrecorded connection whose hashed server differs in the `next`
/// server set. Returns the ID at which to continue, or `None` if there is no such connection.
///
/// One pass is enough, because a new connection stays unrecorded only if `current` and `next` give
/// it the same hashed server. Adopting a connection restarts the scan.
fn scan(
    service: VirtualServiceId,
    hashing: &ServiceHashing,
    connections: &Connections,
    from: usize,
    budget: &mut usize,
) -> Option<usize> {
    if connections.counts().unrecorded.count(service) == 0
        || hashing.agreed().current == hashing.agreed().next
        || planted::is(Bug::HashCommitBeforeRecords)
    {
        return None;
    }
    let mut ids = connections.slice(from, *budget);
    let len = ids.len();
    let depending = ids.position(|id| {
        let entry = &connections[id];
        entry.is_hashed()
            && entry.flow.service() == service
            && !hashing.lasts(entry.flow, entry.binding.server)
    });
    let passed = depending.unwrap_or(len);
    let is_complete = depending.is_none() && len < *budget;
    *budget -= passed;
    (!is_complete).then_some(from + passed)
}
