//! The owner of each address, and the moves between owners (ADR-0036).
//!
//! Invariant: an ATM is given a role for an address only after every conflicting role has ended. A
//! role ends when its ATM confirms releasing it, or when that ATM's lease is closed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::config::catalog::Catalog;
use crate::ha::node_leases::LeaseTable;
use crate::ids::{Epoch, VirtualServiceId};
use crate::response::Refusal;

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
    /// True once that lease has handed its connections over. Otherwise the move leaves unsynced
    /// connections.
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
