//! Lists the hashed connections that a successor needs, when this ATM has stopped forwarding on
//! purpose (ADR-0032).
//!
//! Invariant: an account describes this ATM's latest time as the owner of its service, and was made
//! after the last packet of that time.

use std::collections::{BTreeMap, BTreeSet};

use conf::Protocol;
use model::Instant;
use model::command::BATCH_CHANGES_MAX;
use model::connections::handover::Handover;
use model::connections::phase::{Phase, Update};
use model::connections::{Binding, ConnectionKey};
use model::ids::{Epoch, VirtualServiceId};

use crate::conntrack::Connections;
use crate::table::services::CompiledService;

/// The accounts of some services.
#[derive(Debug, Default)]
pub(crate) struct Accounts {
    services: BTreeMap<VirtualServiceId, Account>,
    /// The latest epoch in which this ATM became the owner of one of them.
    pub(crate) since: Epoch,
    updates: Vec<(ConnectionKey, Update)>,
}

#[derive(Debug, Default)]
struct Account {
    is_udp: bool,
    /// The open and half-open connections without a record. More than a batch are not collected.
    records: Vec<(ConnectionKey, Binding)>,
    half_open: usize,
    /// The single UDP exchanges, with the same limit. Any of them may be the start of a flow.
    exchanges: Vec<(Binding, (ConnectionKey, Update))>,
    /// Set if a closed connection or an exchange is in neither list.
    has_finished: bool,
}

impl Accounts {
    /// Adds the accounts of `services`, except those that are flooded, or may have connections
    /// without an entry.
    pub(crate) fn add<'a>(
        &mut self,
        services: impl Iterator<Item = &'a CompiledService>,
        connections: &Connections,
        now: Instant,
    ) {
        let services = Vec::from_iter(services);
        let ids = BTreeSet::from_iter(services.iter().map(|it| it.id));
        let updates = connections.pending_updates(now);
        self.updates
            .extend(updates.filter(|it| ids.contains(&it.0.service)));
        let tracked = services.iter().filter(|it| !it.hashing.has_untracked(now));
        let begin = |service: &CompiledService| Account {
            is_udp: service.protocol == Protocol::Udp,
            ..Account::default()
        };
        let mut added = BTreeMap::from_iter(tracked.map(|it| (it.id, begin(it))));
        let unrecorded = &connections.counts().unrecorded;
        // Nobody serves the address meanwhile, so stop scanning as early as possible.
        let mut left: u32 = added.keys().map(|id| unrecorded.count(*id)).sum();
        let mut ids = connections.ids();
        while left > 0
            && let Some(id) = ids.find(|id| connections[*id].is_hashed())
        {
            let entry = &connections[id];
            let Some(account) = added.get_mut(&entry.flow.service()) else {
                continue;
            };
            left -= 1;
            if entry.is_leaving() {
                continue;
            }
            account.half_open += usize::from(entry.is_half_open());
            if !connections.is_unfinished(id) {
                let is_listed = account.is_udp && account.exchanges.len() <= BATCH_CHANGES_MAX;
                // An exchange needs its update, or the successor would take it for a whole flow.
                match connections.first_update(id, now).filter(|_| is_listed) {
                    Some(update) => account.exchanges.push((entry.binding, update)),
                    None => account.has_finished = true,
                }
            } else if account.records.len() <= BATCH_CHANGES_MAX {
                account.records.push((entry.flow.key(), entry.binding));
                self.updates.extend(connections.first_update(id, now));
            }
        }
        added.retain(|_, it| connections.counts().may_hand_over(it.half_open));
        self.services.append(&mut added);
    }

    pub(crate) fn remove(&mut self, service: VirtualServiceId) {
        self.services.remove(&service);
        self.updates.retain(|(key, _)| key.service != service);
    }

    /// Lists as many services as one log entry holds the records of. The others get unsynced
    /// connections. Single UDP exchanges get only the room that is left.
    pub(crate) fn into_handover(mut self) -> Handover {
        let mut accounts = Vec::from_iter(self.services);
        accounts.sort_by_key(|(_, it)| it.records.len());
        // A missing update keeps a connection for too long, unless it would have made it active.
        self.updates
            .sort_by_key(|(_, it)| (it.phase != Phase::Active, it.phase == Phase::Idle));
        self.updates.truncate(BATCH_CHANGES_MAX);
        let mut handover = Handover {
            updates: self.updates,
            ..Handover::default()
        };
        accounts.retain(|(_, account)| {
            let fits = handover.records.len() + account.records.len() <= BATCH_CHANGES_MAX;
            if fits {
                handover.records.extend(&account.records);
            }
            fits
        });
        accounts.sort_by_key(|(_, it)| it.exchanges.len());
        for (id, account) in accounts {
            let used = handover.records.len().max(handover.updates.len());
            let fits = used + account.exchanges.len() <= BATCH_CHANGES_MAX;
            for (binding, (key, update)) in account.exchanges.into_iter().filter(|_| fits) {
                handover.records.push((key, binding));
                handover.updates.push((key, update));
            }
            match account.has_finished || !fits {
                true => handover.finished.push(id),
                false => handover.recorded.push(id),
            }
        }
        handover
    }
}
