//! Follows this ATM's role for each address (ADR-0037). An address that comes or goes is treated as
//! a lease that begins or ends, and the other addresses are left alone.

use std::collections::BTreeSet;
use std::net::IpAddr;

use model::Instant;
use model::holdings::AddressRole;
use model::ids::VirtualServiceId;
use model::sharing::Users;

use crate::DropReason;
use crate::conntrack::{Duties, Duty, Flow};
use crate::pipeline::Forwarder;
use crate::table::services::ServiceTable;

impl Forwarder {
    /// Announces that the next table belongs to a snapshot. With node leases, this ATM serves no
    /// address until [`replace_some`](Self::replace_some) has loaded the connections.
    pub const fn expect_snapshot(&mut self) {
        self.is_loading = true;
    }

    /// Succeeds if this ATM may send for `address` at `now`, and otherwise returns why not.
    pub(crate) fn check_role(&self, address: IpAddr, now: Instant) -> Result<(), DropReason> {
        let table = &self.routing.table;
        if table.roles.is_some() && (self.is_loading || table.role(address) == AddressRole::None) {
            return Err(DropReason::NotActive);
        }
        self.gate.check_lease(now)
    }

    /// As [`check_role`](Self::check_role), for the VIP of a service.
    #[inline]
    pub(crate) fn check_service(
        &self,
        service: VirtualServiceId,
        now: Instant,
    ) -> Result<(), DropReason> {
        if self.routing.table.roles.is_none() {
            return self.gate.check_lease(now);
        }
        self.check_role(self.routing.table.service_of(service)?.vip, now)
    }

    /// As [`check_role`](Self::check_role), for the address through which a server's packet came:
    /// a source address of full NAT, or else the gateway.
    pub(crate) fn check_way_back(
        &self,
        destination: IpAddr,
        now: Instant,
    ) -> Result<(), DropReason> {
        let table = &self.routing.table;
        let gateway = table
            .gateway_of(destination)
            .filter(|_| !table.is_vip(destination));
        self.check_role(gateway.unwrap_or(destination), now)
    }

    #[inline(always)]
    pub(crate) fn is_shared(&self, flow: Flow) -> bool {
        self.routing.table.has_shared
            && self.flows.connections.duties.slot(flow.service()).is_some()
    }

    /// Applies the differences in the roles between `old` and the installed table.
    pub(crate) fn follow_roles(&mut self, old: &ServiceTable, now: Instant) {
        let new = &self.routing.table;
        if new.roles.is_none() && old.roles.is_none() {
            return;
        }
        let before = std::mem::replace(&mut self.flows.connections.duties, duties(new));
        let (mut changed, mut moved) = (Vec::new(), BTreeSet::new());
        for service in new.services() {
            let Ok(earlier) = old.service_of(service.id) else {
                continue;
            };
            if !is_same_tenure(earlier.homes.role, service.homes.role) {
                moved.insert(service.id);
                changed.push((service.id, Users::ALL));
            } else if let (Duty::Shared { users: had, .. }, Duty::Shared { users: has, .. }) = (
                before.of(service.id),
                self.flows.connections.duties.of(service.id),
            ) && had != has
            {
                changed.push((service.id, had.without(has).with(has.without(had))));
            }
        }
        let is_moved =
            |vip: &IpAddr| old.is_vip(*vip) && !is_same_tenure(old.role(*vip), new.role(*vip));
        let has_come = |vip: &IpAddr| matches!(new.role(*vip), AddressRole::Holder { .. });
        let come = new.vips.iter().filter(|vip| is_moved(vip) && has_come(vip));
        let come: Vec<IpAddr> = come.copied().collect();
        if !come.is_empty() {
            // A lapsed lease resumes in its epoch, so the announcement waits for that.
            self.announcer.add_vips(&come, now);
            if self.gate.check_lease(now).is_ok() {
                self.flows.connections.sticky.begin_ownership(now);
            }
        }
        if !moved.is_empty() {
            self.end_roles(&moved, old, now);
        }
        if !changed.is_empty() {
            self.flows.connections.inherit_some(&changed, now);
        }
    }

    /// Gives up what this ATM did for these services in its old role.
    fn end_roles(&mut self, moved: &BTreeSet<VirtualServiceId>, old: &ServiceTable, now: Instant) {
        let is_moved = |service: VirtualServiceId| moved.contains(&service);
        for (_, nic) in self.routing.ifaces.iter_mut() {
            nic.neighbours.discard_queues();
        }
        self.flows
            .drop_held_if(&mut self.counters, is_moved, DropReason::NotActive);
        let table = &mut self.routing.table;
        let is_shared = |id| table.service_of(id).is_ok_and(|it| it.homes.is_shared());
        // At a shared address, an entry without a record never decides on the server.
        self.flows
            .connections
            .forget_unrecorded_if(|service, record| {
                is_moved(service) && !(is_shared(service) && record.is_local())
            });
        self.flows
            .end_epoch(table, &mut self.counters, is_moved, now);
        self.flows
            .in_doubt
            .forget(|service| is_moved(service) && is_shared(service));
        for service in table.services_mut().iter_mut().filter(|it| is_moved(it.id)) {
            service.homes.begin_epoch(now);
            service.outliers.clear();
            if old
                .service_of(service.id)
                .is_ok_and(|it| it.homes.is_shared())
            {
                service.homes.note_untracked(now);
            }
        }
    }
}

/// Returns whether an ATM has done the same for an address, without a break, in both roles.
pub(crate) fn is_same_tenure(old: AddressRole, new: AddressRole) -> bool {
    match (old, new) {
        // The active ATM keeps its addresses when node leases begin or end.
        (AddressRole::Holder { since: old }, AddressRole::Holder { since: new }) => {
            old == new || old.is_none() || new.is_none()
        }
        (AddressRole::Shared { slot: old, .. }, AddressRole::Shared { slot: new, .. }) => {
            old == new
        }
        (old, new) => old == new,
    }
}

fn duties(table: &ServiceTable) -> Duties {
    let Some(roles) = &table.roles else {
        return Duties::default();
    };
    let duty = |role| match role {
        AddressRole::None => Duty::None,
        AddressRole::Holder { .. } => Duty::All,
        AddressRole::Shared { slot, is_holder } => {
            let closed = if is_holder {
                Users::ALL.without(roles.open_slots)
            } else {
                Users::NONE
            };
            Duty::Shared {
                slot,
                users: closed.with(Users::only(slot)),
            }
        }
    };
    let services = table.services().iter();
    Duties {
        by_service: Some(services.map(|it| (it.id, duty(it.homes.role))).collect()),
        last_epoch: roles.last_epoch,
        homes_version: roles.homes_version,
    }
}
