//! The owner of each address, and the moves between owners (ADR-0036).
//!
//! Invariant: an ATM is given a role for an address only after every conflicting role has ended. A
//! role ends when its ATM confirms releasing it, or when that ATM's lease is closed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::command::{Refusal, Response};
use crate::config::catalog::Catalog;
use crate::ha::node_leases::{LeaseEditor, LeaseTable};
use crate::ids::{Epoch, VirtualServiceId};
use crate::planted::{self, Bug};

/// The ATMs that serve one address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ownership {
    /// The owner's node lease.
    pub owner: Option<Epoch>,
    /// True if the address is forwarded in ECMP mode.
    pub is_ecmp: bool,
    /// The fencing token for `Notify` programs. It increases whenever the owner changes.
    pub epoch: Epoch,
    /// The move in progress, if any. Until it completes, only the owner in `owner` may forward.
    pub moving: Option<PendingMove>,
}

/// A move that waits for ATMs to give up their earlier roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingMove {
    /// The next owner's node lease, or `None` if the address will have no owner.
    pub to: Option<Epoch>,
    /// True if the address will be an ECMP address.
    pub is_ecmp: bool,
    /// The state's last epoch when the move began.
    pub since: Epoch,
    /// The open leases that have not yet reported reaching `since`. Never empty.
    pub waits_for: BTreeSet<Epoch>,
    /// The lease that has served the address by itself, and so knows all its connections.
    pub from: Option<Epoch>,
    /// True once that lease has handed its connections over. Otherwise the move leaves orphans.
    pub is_handed_over: bool,
}

/// An ATM's role for an address while its forwarding lease is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressRole {
    /// The ATM acts only as a backup.
    None,
    /// The ATM owns the address, like the active ATM of a plain cluster.
    Owner {
        /// [`Ownership::epoch`], or `None` in a plain cluster.
        since: Option<Epoch>,
    },
    /// The ATM forwards in ECMP mode. The owner also does the housekeeping.
    Ecmp {
        /// The slot of this ATM's lease.
        slot: u8,
        is_owner: bool,
    },
}

impl AddressRole {
    /// The role for an address that belongs to whichever ATM has the leader lease.
    pub const LEADER: Self = Self::Owner { since: None };
}

impl Ownership {
    /// Returns the address's owner and ECMP flag after any pending move completes.
    #[must_use]
    pub const fn target(&self) -> (Option<Epoch>, bool) {
        match &self.moving {
            Some(moving) => (moving.to, moving.is_ecmp),
            None => (self.owner, self.is_ecmp),
        }
    }
}

impl LeaseTable {
    /// Returns the ownership record of an address. Without one, the address is not served, except
    /// in a plain cluster.
    pub fn ownership(&self, address: IpAddr) -> Option<&Ownership> {
        self.ownerships.get(&address)
    }

    /// Returns all ownership records, sorted by address.
    pub fn ownerships(&self) -> impl Iterator<Item = (IpAddr, &Ownership)> {
        let ownerships = self.ownerships.iter();
        ownerships.map(|(address, ownership)| (*address, ownership))
    }

    /// Returns the role of the process with the node lease `lease`. In a plain cluster, every
    /// process has the owner role for every address, and the leader lease decides which one serves.
    pub fn address_role(&self, address: IpAddr, lease: Option<Epoch>) -> AddressRole {
        let lease = lease.and_then(|epoch| self.usable_lease(epoch).ok());
        let (Some(lease), Some(ownership)) = (lease, self.ownership(address)) else {
            return self.default_role();
        };
        let is_owner = ownership.owner == Some(lease.epoch);
        if ownership.is_ecmp && (is_owner || ownership.moving.is_none()) {
            let slot = lease.slot;
            AddressRole::Ecmp { slot, is_owner }
        } else if is_owner {
            let since = Some(ownership.epoch);
            AddressRole::Owner { since }
        } else {
            AddressRole::None
        }
    }

    /// Returns every ATM's role for an address that has no [`Ownership`].
    pub fn default_role(&self) -> AddressRole {
        match self.has_node_leases() {
            true => AddressRole::None,
            false => AddressRole::LEADER,
        }
    }

    /// Returns true if a move still expects the connections of `lease`.
    pub fn awaits_handover(&self, lease: Epoch) -> bool {
        let mut moves = self.ownerships.values().flat_map(|it| &it.moving);
        moves.any(|it| it.from == Some(lease) && !it.is_handed_over)
    }

    /// Marks the move of `address` as handed over. Returns false unless it comes from `lease`,
    /// which has become the owner in or before the epoch `since`.
    pub(crate) fn accept_handover(&mut self, address: IpAddr, lease: Epoch, since: Epoch) -> bool {
        let ownership = self.ownerships.get_mut(&address);
        let moving = ownership.filter(|it| it.epoch <= since);
        moving.and_then(|it| it.moving.as_mut()).is_some_and(|it| {
            it.from == Some(lease) && !std::mem::replace(&mut it.is_handed_over, true)
        })
    }

    /// Fails if all addresses belong to the leader, and `epoch` is not the current leader's.
    pub(crate) fn check_writer(&self, epoch: Epoch) -> Result<(), Refusal> {
        if !self.has_node_leases() {
            self.current_ownership(epoch)?;
        }
        Ok(())
    }

    /// Returns a proposer's role for a service. In a plain cluster, `epoch` must be the current
    /// leader epoch. Otherwise it must identify an unrevoked lease with a role for the service.
    pub(crate) fn writer_role(
        &self,
        catalog: &Catalog,
        epoch: Epoch,
        service: VirtualServiceId,
    ) -> Result<AddressRole, Refusal> {
        if !self.has_node_leases() {
            self.current_ownership(epoch)?;
            return Ok(AddressRole::LEADER);
        }
        self.usable_lease(epoch)?;
        let vip = catalog.services.get(&service).ok_or(Refusal::Unknown)?.vip;
        let role = self.address_role(vip, Some(epoch));
        if role == AddressRole::None {
            return Err(Refusal::NotOwner(vip));
        }
        Ok(role)
    }
}

impl LeaseEditor<'_> {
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
        let (mut orphaned, mut others) = (BTreeSet::new(), BTreeSet::new());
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
                false => orphaned.insert(*address),
            };
        }
        self.note_move(&orphaned, false);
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
        self.leases.known = self.homes.last_version.wrapping_sub(1);
        let ownership = Ownership {
            owner: Some(lease),
            epoch: self.leases.last_epoch(),
            ..Ownership::default()
        };
        let addresses = addresses.into_iter();
        self.leases.ownerships = addresses.map(|it| (it, ownership.clone())).collect();
        self.homes.advance_versions(|_| true);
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
        let (mut orphaned, mut others) = (BTreeSet::new(), BTreeSet::new());
        self.leases.ownerships.retain(|address, ownership| {
            if let Some(moving) = ownership.moving.take_if(|it| it.waits_for.is_empty()) {
                if ownership.owner != moving.to {
                    (ownership.owner, ownership.epoch) = (moving.to, next);
                }
                ownership.is_ecmp = moving.is_ecmp;
                match moving.is_handed_over || (moving.is_ecmp && moving.from.is_none()) {
                    true => others.insert(*address),
                    false => orphaned.insert(*address),
                };
            }
            ownership.owner.is_some() || ownership.is_ecmp || ownership.moving.is_some()
        });
        if !orphaned.is_empty() || !others.is_empty() {
            self.leases.last_epoch = next;
            self.note_move(&orphaned, false);
            self.note_move(&others, true);
        }
    }

    /// Advances the versions of the services at `addresses`, whose forwarders have changed. They
    /// get orphans unless their connections `are_known`: to an owner that goes on in ECMP mode, or
    /// by its handover.
    fn note_move(&mut self, addresses: &BTreeSet<IpAddr>, are_known: bool) {
        let services = &self.catalog.services;
        let is_affected = |id| {
            let service = services.get(&id);
            service.is_some_and(|service| addresses.contains(&service.vip))
        };
        match are_known {
            true => self.homes.advance_versions(is_affected),
            false => self.homes.add_orphans(|id, _| is_affected(id)),
        }
    }
}
