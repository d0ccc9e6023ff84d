//! Says which ATMs should serve each address, in the same terms for every kind of cluster.
//!
//! The assignment is derived from the state, and is not stored. It knows nothing of time: an owner
//! serves only while its lease is valid.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::holdings::AddressRole;
use crate::ids::Epoch;
use crate::state::State;

/// The owners of all addresses. It answers for an address and not for a group, because a new
/// version can regroup addresses before they have moved.
#[derive(Clone, Copy)]
pub struct Assignment<'s>(&'s State);

/// The ATMs that should serve one address. A node lease is named by its epoch, and may be revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The address is new, is moving, or has lost its owner.
    Nobody,
    /// The ATM that has the leader lease.
    Leader,
    /// The ATM with this node lease.
    Node(Epoch),
    /// Every ATM with a node lease. During a move, only the coordinator forwards.
    All { coordinator: Option<Epoch> },
}

impl State {
    /// Returns the owners of the addresses. This copies nothing.
    #[must_use]
    pub const fn assignment(&self) -> Assignment<'_> {
        Assignment(self)
    }
}

impl<'s> Assignment<'s> {
    /// Returns the owner of one of the cluster's addresses.
    #[must_use]
    pub fn owner(self, address: IpAddr) -> Owner {
        match self.0.holding(address) {
            Some(holding) if holding.is_shared => Owner::All {
                coordinator: holding.holder,
            },
            Some(holding) => holding.holder.map_or(Owner::Nobody, Owner::Node),
            None if self.0.has_node_leases() => Owner::Nobody,
            None => Owner::Leader,
        }
    }

    /// Returns the fencing token of an address, which rises whenever its owner changes.
    #[must_use]
    pub fn token(self, address: IpAddr) -> Epoch {
        let holding = self.0.holding(address);
        holding.map_or_else(|| self.0.last_epoch(), |holding| holding.epoch)
    }

    /// Returns the names of the ATMs that may be forwarding. A revoked lease counts until it is
    /// closed, and a leader until its epoch ends or the next one begins.
    #[must_use]
    pub fn forwarders(self) -> BTreeSet<&'s str> {
        let names = self.0.node_leases().map(|lease| lease.name.as_str());
        names.chain(self.owning_leader()).collect()
    }

    /// Returns the names of the ATMs that have a role for an address.
    pub fn forwarders_of(self, address: IpAddr) -> impl Iterator<Item = &'s str> {
        let leases = self.0.node_leases().filter(move |lease| {
            self.0.address_role(address, Some(lease.epoch)) != AddressRole::None
        });
        let names = leases.map(|lease| lease.name.as_str());
        names.chain(self.owning_leader())
    }

    /// Returns the name of the latest leader, if the addresses belong to [`Owner::Leader`] and its
    /// epoch has not ended.
    #[must_use]
    pub fn owning_leader(self) -> Option<&'s str> {
        let leader = self.0.ownership()?;
        (!leader.ended && !self.0.has_node_leases()).then_some(&leader.name)
    }
}
