//! Applies the commands that change epochs, node leases and the owners of addresses. They also
//! change the hash tables.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::command::{Refusal, Response};
use crate::config::catalog::Catalog;
use crate::ha::node_leases::{LeaseChange, LeaseTable, is_at_least};
use crate::ha::ownership::{Ownership, PendingMove};
use crate::hashing::HashingTable;
use crate::ids::{Epoch, NodeId};
use crate::lease::LeaderEpoch;
use crate::planted::{self, Bug};
use crate::state::{Ineligibility, State};

/// Edits the leases, and marks the services that may have unsynced connections as a result.
pub(crate) struct LeaseEditor<'a> {
    pub(crate) leases: &'a mut LeaseTable,
    pub(crate) hashing: &'a mut HashingTable,
    pub(crate) catalog: &'a Catalog,
    pub(crate) has_notes: bool,
}

impl State {
    /// Returns true if the configuration gives the ATM `name` a node lease.
    pub fn is_lease_expected(&self, name: &str) -> bool {
        self.needs_node_leases() && self.ineligibility(name) != Some(Ineligibility::Witness)
    }

    /// Returns the limit on the number of records. With an ECMP address, each forwarding ATM may
    /// have `NumConnections` connections, and a change of the servers may need a record of each.
    pub fn records_max(&self) -> usize {
        let has_ecmp = self.leases.ownerships.values().any(|it| it.is_ecmp);
        let tables = if has_ecmp { self.leases.open.len() } else { 1 };
        (self.catalog.connections_max() * tables).min(conf::NUM_CONNECTIONS_MAX as usize)
    }

    pub fn has_node_leases(&self) -> bool {
        self.leases.has_node_leases()
    }

    /// Returns the names of the virtual hosts with `active=all`.
    pub fn shared_hosts(&self) -> impl Iterator<Item = String> {
        let hosts = self
            .current()
            .into_iter()
            .flat_map(|it| &it.config.virtual_hosts);
        let shared = hosts.filter(|it| it.active == conf::Active::All);
        shared.map(|it| it.host.to_string())
    }

    /// Returns whether an address with `active=all` may go from its single owner to all ATMs. They
    /// collect no notes, so that owner confirms no version until it has none left (ADR-0066).
    pub fn may_share(&self, address: IpAddr) -> bool {
        let is_settled = |it: &Ownership| it.owner.is_some() && it.moving.is_none();
        let is_recorded = self.leases.is_hashing_recorded(self.hashing.last_version);
        let ownership = self.leases.ownership(address);
        !self.has_notes()
            || ownership.is_some_and(|it| it.is_ecmp || (is_settled(it) && is_recorded))
    }

    pub fn needs_node_leases(&self) -> bool {
        self.current()
            .is_some_and(|it| it.config.needs_node_leases())
    }

    /// Applies a change. Fails unless `epoch` is the current leader epoch.
    pub(crate) fn change_leases(
        &mut self,
        epoch: Epoch,
        change: LeaseChange,
    ) -> Result<Response, Refusal> {
        let owner = self.leases.current_ownership(epoch)?.node;
        let is_changed = match change {
            LeaseChange::Open {
                node,
                start,
                length,
            } => {
                let is_first = !self.has_node_leases();
                self.leases
                    .open_lease(&self.roster, (owner, epoch), node, start, length)?;
                if is_first {
                    // The first node lease reuses the active ATM's epoch, so `epoch` identifies it.
                    let addresses = self.all_addresses();
                    self.edit_leases().own_all(epoch, addresses);
                }
                true
            }
            LeaseChange::Revoke(lease) => {
                let lease = self.leases.open.get_mut(&lease);
                lease.is_some_and(|lease| !std::mem::replace(&mut lease.is_revoked, true))
            }
            LeaseChange::Close(lease) => self.edit_leases().close_lease(lease),
            LeaseChange::Reached { lease, last_epoch } => {
                self.edit_leases().pass_barrier(lease, last_epoch)
            }
            LeaseChange::Release(addresses) => {
                self.edit_leases().move_addresses(addresses, None, false)
            }
            LeaseChange::End { above } => {
                self.has_node_leases() && self.edit_leases().end_leases(above)
            }
        };
        Ok(Response::Changed(is_changed))
    }
}

impl LeaseEditor<'_> {
    /// Records that every ATM with an open lease has made its records for `version` of the hash
    /// table. Fails unless `epoch` is the current leader epoch.
    pub(crate) fn set_hashing_recorded(
        &mut self,
        epoch: Epoch,
        version: u32,
    ) -> Result<Response, Refusal> {
        self.leases.current_ownership(epoch)?;
        let is_new = !self.leases.is_hashing_recorded(version)
            && is_at_least(self.hashing.last_version, version);
        if is_new {
            self.leases.known = version;
        }
        Ok(Response::Changed(is_new))
    }

    fn close_lease(&mut self, lease: Epoch) -> bool {
        if self.leases.open.remove(&lease).is_none() {
            return false;
        }
        if !self.leases.has_node_leases() {
            return self.end_leases(Epoch(0));
        }
        self.drop_owner(lease);
        true
    }

    fn end_leases(&mut self, above: Epoch) -> bool {
        // After a fork, the ownerships of this state do not tell who has served.
        let kept = match above {
            Epoch(0) => self.leases.kept_by_leader(),
            _ => BTreeSet::new(),
        };
        self.leases.open.clear();
        self.leases.ownerships.clear();
        self.leases.last_epoch = self.leases.last_epoch.max(above);
        self.leases.take_epoch();
        let services = &self.catalog.services;
        let is_kept = |id| services.get(&id).is_some_and(|it| kept.contains(&it.vip));
        self.hashing.advance_versions(is_kept);
        self.hashing.add_unsynced(|id, _| !is_kept(id));
        true
    }

    /// Applies a `Move`. Fails unless `epoch` is the current leader epoch and `to` is unrevoked.
    pub(crate) fn begin_move(
        &mut self,
        epoch: Epoch,
        addresses: Vec<IpAddr>,
        to: Epoch,
        is_ecmp: bool,
    ) -> Result<Response, Refusal> {
        self.leases.current_ownership(epoch)?;
        self.leases.usable_lease(to)?;
        let is_changed = self.move_addresses(addresses, Some(to), is_ecmp);
        Ok(Response::Changed(is_changed))
    }

    /// Ends the roles that conflict with the requested ones, and completes any move that need not
    /// wait. Returns false if every address already has the requested target.
    pub(crate) fn move_addresses(
        &mut self,
        mut addresses: Vec<IpAddr>,
        to: Option<Epoch>,
        is_ecmp: bool,
    ) -> bool {
        addresses.retain(|address| {
            let ownership = self.leases.ownership(*address);
            ownership.map_or((None, false), Ownership::target) != (to, is_ecmp)
        });
        if addresses.is_empty() {
            return false;
        }
        let since = self.leases.take_epoch();
        let open: BTreeSet<Epoch> = self.leases.open.keys().copied().collect();
        let (mut unsynced, mut others) = (BTreeSet::new(), BTreeSet::new());
        for address in &addresses {
            let ownership = self.leases.ownerships.entry(*address).or_default();
            let earlier = ownership.moving.take();
            let is_open_to_all = ownership.is_ecmp && earlier.is_none();
            let mut from = earlier.as_ref().and_then(|it| it.from);
            let is_handed_over = earlier.as_ref().is_some_and(|it| it.is_handed_over);
            let mut waits_for = earlier.map(|it| it.waits_for).unwrap_or_default();
            if is_ecmp {
                // The owner keeps forwarding, but the other ATMs must wait for it to switch to ECMP
                // mode.
                if !ownership.is_ecmp {
                    waits_for.extend(ownership.owner);
                    ownership.is_ecmp = true;
                }
            } else if is_open_to_all {
                // The next owner is already forwarding, and stays in ECMP mode until the others
                // stop.
                waits_for.extend(open.iter().filter(|lease| Some(**lease) != to));
                if ownership.owner != to {
                    (ownership.owner, ownership.epoch) = (to, since);
                }
            } else if ownership.owner != to {
                from = from.or(ownership.owner.filter(|_| !ownership.is_ecmp));
                waits_for.extend(ownership.owner.take());
            }
            if planted::is(Bug::MoveWithoutBarrier) {
                waits_for.clear();
            }
            ownership.moving = Some(PendingMove {
                to,
                is_ecmp,
                since,
                waits_for,
                from,
                is_handed_over,
            });
            match is_ecmp || from.is_some() {
                true => others.insert(*address),
                false => unsynced.insert(*address),
            };
        }
        self.note_move(&unsynced, false);
        self.note_move(&others, true);
        self.finish_moves();
        true
    }

    /// Stops waiting for `lease` in the moves that began in or before `last_epoch`. Returns true if
    /// any move was waiting for it.
    pub(crate) fn pass_barrier(&mut self, lease: Epoch, last_epoch: Epoch) -> bool {
        let ownerships = self.leases.ownerships.values_mut();
        let mut is_changed = false;
        for moving in ownerships.filter_map(|ownership| ownership.moving.as_mut()) {
            is_changed |= moving.since <= last_epoch && moving.waits_for.remove(&lease);
        }
        self.finish_moves();
        is_changed
    }

    /// Gives every address to the first lease, whose ATM has served them all until now.
    pub(crate) fn own_all(&mut self, lease: Epoch, addresses: BTreeSet<IpAddr>) {
        self.leases.known = self.hashing.last_version.wrapping_sub(1);
        let ownership = Ownership {
            owner: Some(lease),
            epoch: self.leases.last_epoch(),
            ..Ownership::default()
        };
        let addresses = addresses.into_iter();
        self.leases.ownerships = addresses.map(|it| (it, ownership.clone())).collect();
        self.hashing.advance_versions(|_| true);
    }

    /// Removes a closed lease from all ownership records and moves.
    pub(crate) fn drop_owner(&mut self, lease: Epoch) {
        let mut served = BTreeSet::new();
        for (address, ownership) in &mut self.leases.ownerships {
            if ownership.owner.take_if(|it| *it == lease).is_some() || ownership.is_ecmp {
                served.insert(*address);
            }
            if let Some(moving) = &mut ownership.moving {
                moving.to.take_if(|it| *it == lease);
                moving.waits_for.remove(&lease);
            }
        }
        self.note_move(&served, false);
        self.finish_moves();
    }

    /// Completes the moves that are no longer blocked, and removes addresses that no ATM serves.
    fn finish_moves(&mut self) {
        let next = Epoch(self.leases.last_epoch().0.saturating_add(1));
        let (mut unsynced, mut others) = (BTreeSet::new(), BTreeSet::new());
        self.leases.ownerships.retain(|address, ownership| {
            if let Some(moving) = ownership.moving.take_if(|it| it.waits_for.is_empty()) {
                if ownership.owner != moving.to {
                    (ownership.owner, ownership.epoch) = (moving.to, next);
                }
                ownership.is_ecmp = moving.is_ecmp;
                match moving.is_handed_over || (moving.is_ecmp && moving.from.is_none()) {
                    true => others.insert(*address),
                    false => unsynced.insert(*address),
                };
            }
            ownership.owner.is_some() || ownership.is_ecmp || ownership.moving.is_some()
        });
        if !unsynced.is_empty() || !others.is_empty() {
            self.leases.last_epoch = next;
            self.note_move(&unsynced, false);
            self.note_move(&others, true);
        }
    }

    /// Advances the versions of the services at `addresses`, whose forwarders have changed. They
    /// get unsynced connections unless their connections `are_known`: to an owner that goes on in
    /// ECMP mode, or by its handover.
    fn note_move(&mut self, addresses: &BTreeSet<IpAddr>, are_known: bool) {
        let services = &self.catalog.services;
        let is_affected = |id| {
            let service = services.get(&id);
            service.is_some_and(|service| addresses.contains(&service.vip))
        };
        if self.has_notes && !addresses.is_empty() {
            self.hashing.advance_version();
        }
        match are_known {
            true => self.hashing.advance_versions(is_affected),
            false => self.hashing.add_unsynced(|id, _| is_affected(id)),
        }
    }

    pub(crate) fn begin_epoch(
        &mut self,
        node: NodeId,
        name: String,
        term: u64,
        lease: Duration,
        above: Epoch,
    ) -> Result<Response, Refusal> {
        let longest_older_lease = match &self.leases.leader_epoch {
            None => Duration::ZERO,
            Some(last) if term < last.term => {
                return Err(Refusal::StaleTerm {
                    given: term,
                    current: last.term,
                });
            }
            Some(last) if last.ended => Duration::ZERO,
            Some(last) => last.lease.max(last.longest_older_lease),
        };
        // With node leases, the addresses stay with their owners.
        if !self.leases.has_node_leases() {
            if self.leases.owning_leader().is_some() {
                self.hashing.add_unsynced(|_, _| true);
            }
            for hashing in self.hashing.services.values_mut() {
                hashing.is_hashed &= hashing.has_unsynced;
            }
        }
        let epoch = Epoch(self.leases.last_epoch().max(above).0.saturating_add(1));
        self.leases.leader_epoch = Some(LeaderEpoch {
            epoch,
            node,
            name,
            term,
            lease,
            ended: false,
            longest_older_lease,
        });
        Ok(Response::EpochBegun {
            epoch,
            longest_older_lease,
        })
    }
}
