//! Tracks this ATM's role for each address (ADR-0037). Gaining or losing an address is treated like
//! the start or end of a lease, for that address only.

use std::collections::BTreeSet;
use std::net::IpAddr;

use model::Instant;
use model::connections::ecmp::RefSet;
use model::ha::ownership::AddressRole;
use model::ids::VirtualServiceId;

use super::Affinity;
use crate::DropReason;
use crate::conntrack::{ExpiryOwner, ExpiryOwners};
use crate::table::services::ServiceTable;
use crate::tracker::context::Context;

impl Affinity {
    /// Applies the role changes between `old` and the installed table. Returns the addresses that
    /// this ATM has gained.
    pub(crate) fn follow_roles(
        &mut self,
        cx: &mut Context<'_>,
        old: &ServiceTable,
        now: Instant,
    ) -> Vec<IpAddr> {
        let new = &cx.routing.table;
        let before = cx.flows.connections.set_owners(owners(new));
        let (mut changed, mut moved) = (Vec::new(), BTreeSet::new());
        for service in new.services() {
            let Ok(earlier) = old.service_of(service.id) else {
                continue;
            };
            if !is_same_ownership(earlier.hashing.role, service.hashing.role) {
                moved.insert(service.id);
                changed.push((service.id, RefSet::ALL));
            } else if let (
                ExpiryOwner::Ecmp { users: had, .. },
                ExpiryOwner::Ecmp { users: has, .. },
            ) = (
                before.of(service.id),
                cx.flows.connections.owners().of(service.id),
            ) && had != has
            {
                changed.push((service.id, had.without(has).with(has.without(had))));
            }
        }
        let is_moved =
            |vip: &IpAddr| old.is_vip(*vip) && !is_same_ownership(old.role(*vip), new.role(*vip));
        let has_come = |vip: &IpAddr| matches!(new.role(*vip), AddressRole::Owner { .. });
        let come = new.vips.iter().filter(|vip| is_moved(vip) && has_come(vip));
        let come: Vec<IpAddr> = come.copied().collect();
        if !come.is_empty() && cx.gate.check_lease(now).is_ok() {
            cx.flows.connections.sticky_mut().begin_ownership(now);
        }
        if !moved.is_empty() {
            self.account_for(cx, &moved, old, now);
            self.end_roles(cx, &moved, old, now);
        }
        self.exclusive.begin_ownership(cx, |id| moved.contains(&id));
        if !changed.is_empty() {
            cx.flows.connections.inherit_some(&changed, now);
        }
        come
    }

    /// Lists the unrecorded connections of the `moved` services that this ATM has served by itself,
    /// before it forgets them.
    fn account_for(
        &mut self,
        cx: &Context<'_>,
        moved: &BTreeSet<VirtualServiceId>,
        old: &ServiceTable,
        now: Instant,
    ) {
        let mut lost = Vec::new();
        for id in moved {
            self.moved_away.remove(*id);
            if let (Ok(before), Ok(service)) =
                (old.service_of(*id), cx.routing.table.service_of(*id))
                && let AddressRole::Owner { since: Some(since) } = before.hashing.role
                && service.hashing.role == AddressRole::None
                && cx.gate.lease().is_some()
            {
                self.moved_away.since = self.moved_away.since.max(since);
                lost.push(service);
            }
        }
        self.moved_away
            .add(lost.into_iter(), &cx.flows.connections, now);
    }

    /// Discards the state from this ATM's previous role for these services.
    fn end_roles(
        &mut self,
        cx: &mut Context<'_>,
        moved: &BTreeSet<VirtualServiceId>,
        old: &ServiceTable,
        now: Instant,
    ) {
        let is_moved = |service: VirtualServiceId| moved.contains(&service);
        for (_, nic) in cx.routing.ifaces.iter_mut() {
            nic.neighbours.discard_queues();
        }
        cx.expect_switchover(now);
        self.give_up_if(cx, is_moved, DropReason::NotActive);
        self.recorder.abandon_pass(now);
        let shared = cx.ecmp_services();
        let is_ecmp = |service| shared.contains(&service);
        self.exclusive.end_ownership(cx, is_moved, now);
        cx.flows.connections.forget_unrecorded_if(is_moved, is_ecmp);
        let table = &mut cx.routing.table;
        for service in table.services_mut().iter_mut().filter(|it| is_moved(it.id)) {
            // A move to ECMP mode adds no unsynced connections, so this ATM must remember what it
            // did not track.
            let had_untracked = service.hashing.is_ecmp() && service.hashing.has_untracked(now);
            service.hashing.begin_epoch(now);
            service.outliers.clear();
            let old = old.service_of(service.id);
            if old.is_ok_and(|it| it.hashing.is_ecmp() || (it.hashing.is_held() && had_untracked)) {
                service.hashing.note_untracked(now);
            }
        }
    }
}

/// Returns whether `new` continues the role `old` without interruption.
fn is_same_ownership(old: AddressRole, new: AddressRole) -> bool {
    match (old, new) {
        // The active ATM keeps its addresses when node leases begin or end.
        (AddressRole::Owner { since: old }, AddressRole::Owner { since: new }) => {
            old == new || old.is_none() || new.is_none()
        }
        (AddressRole::Ecmp { slot: old, .. }, AddressRole::Ecmp { slot: new, .. }) => old == new,
        (old, new) => old == new,
    }
}

fn owners(table: &ServiceTable) -> ExpiryOwners {
    let roles = &table.roles;
    if roles.has_all() {
        return ExpiryOwners::default();
    }
    let owner = |role| match role {
        AddressRole::None => ExpiryOwner::Other,
        AddressRole::Owner { .. } => ExpiryOwner::Local,
        AddressRole::Ecmp { slot, is_owner } => {
            let closed = if is_owner {
                RefSet::ALL.without(roles.open_slots)
            } else {
                RefSet::NONE
            };
            ExpiryOwner::Ecmp {
                slot,
                users: closed.with(RefSet::only(slot)),
            }
        }
    };
    let services = table.services().iter();
    ExpiryOwners {
        by_service: Some(services.map(|it| (it.id, owner(it.hashing.role))).collect()),
        has_ecmp: table.has_ecmp,
        last_epoch: roles.last_epoch,
        hashing_version: roles.hashing_version,
    }
}
