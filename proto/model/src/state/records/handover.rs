//! Applies the handover of an ATM that stops forwarding on purpose (ADR-0032).
//!
//! Invariant: a service stays without live unsynced connections only if its last forwarder has
//! listed it, and the state has accepted every record of it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::command::{Refusal, Response};
use crate::connections::ConnectionChange;
use crate::connections::handover::Handover;
use crate::ids::{Epoch, VirtualServiceId};
use crate::state::State;

impl State {
    /// Applies `EndEpoch`. With node leases, the addresses stay with their owners.
    pub(crate) fn end_epoch(
        &mut self,
        epoch: Epoch,
        handover: Handover,
    ) -> Result<Response, Refusal> {
        self.leases.end_epoch(epoch)?;
        let is_plain = self.leases.node_leases().next().is_none();
        let services = self.catalog.services.keys().filter(|_| is_plain);
        Ok(self.take_over(&services.copied().collect(), handover))
    }

    /// Applies `HandOver` to the listed addresses that are still moving away from `lease`.
    pub(crate) fn hand_over(&mut self, lease: Epoch, since: Epoch, handover: Handover) -> Response {
        let listed = handover.recorded.iter().chain(&handover.finished);
        let listed = listed.chain(handover.updates.iter().map(|(key, _)| &key.service));
        let listed = listed.filter_map(|id| Some(self.catalog.services.get(id)?.vip));
        let mut addresses = BTreeSet::<IpAddr>::from_iter(listed);
        addresses.retain(|it| self.leases.accept_handover(*it, lease, since));
        let services = self.catalog.services.iter();
        let services = services.filter(|(_, it)| addresses.contains(&it.vip));
        self.take_over(&services.map(|(id, _)| *id).collect(), handover)
    }

    /// Adds the records of `services`, and the unsynced connections that remain.
    fn take_over(&mut self, services: &BTreeSet<VirtualServiceId>, handover: Handover) -> Response {
        let (mut recorded, mut finished) = (
            BTreeSet::from_iter(handover.recorded),
            BTreeSet::from_iter(handover.finished),
        );
        let (mut editor, mut records) = (self.edit_records(), Vec::new());
        let offered = handover.records.into_iter();
        for (key, binding) in offered.filter(|(key, _)| services.contains(&key.service)) {
            if editor.open(key, binding).is_ok() {
                records.push(ConnectionChange::Open(key, binding));
            } else {
                recorded.remove(&key.service);
                finished.remove(&key.service);
            }
        }
        for (key, update) in handover.updates {
            if services.contains(&key.service) {
                records.extend(editor.update(key, update));
            }
        }
        let hashing = &mut self.hashing;
        finished.retain(|id| {
            hashing
                .services
                .get(id)
                .is_some_and(|it| !it.has_live_unsynced())
        });
        hashing.add_unsynced(|id, _| services.contains(&id) && !recorded.contains(&id));
        for id in finished.intersection(services) {
            if let Some(hashing) = hashing.services.get_mut(id) {
                hashing.are_unsynced_finished = hashing.has_unsynced;
            }
        }
        Response::HandedOver(records)
    }
}
