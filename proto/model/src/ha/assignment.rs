//! Determines which ATMs should serve each address, uniformly for every kind of cluster.
//!
//! The assignment is derived from the state, and is not stored. It ignores lease expiry: an owner
//! serves only while its lease is valid.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::ha::node_leases::LeaseTable;
use crate::ha::ownership::AddressRole;
use crate::ids::Epoch;
use crate::lease::LeaderEpoch;
use crate::response::Refusal;

/// The ATMs that should serve an address. Epochs identify node leases, which may be revoked.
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

impl LeaseTable {
    /// Returns the owner of one of the cluster's addresses. Ownership is per address rather than
    /// per group, because a new configuration can regroup addresses before they have moved.
    #[must_use]
    pub fn owner(&self, address: IpAddr) -> Owner {
        match self.ownership(address) {
            Some(ownership) if ownership.is_ecmp => Owner::All {
                coordinator: ownership.owner,
            },
            Some(ownership) => ownership.owner.map_or(Owner::Nobody, Owner::Node),
            None if self.has_node_leases() => Owner::Nobody,
            None => Owner::Leader,
        }
    }

    /// Returns the names of the ATMs that may be forwarding. An ATM with a revoked lease is
    /// included until the lease is closed. A leader is included until its epoch ends or the next
    /// one begins.
    #[must_use]
    pub fn forwarders(&self) -> BTreeSet<&str> {
        let names = self.node_leases().map(|lease| lease.name.as_str());
        names.chain(self.owning_leader()).collect()
    }

    /// Returns the names of the ATMs that have a role for an address.
    pub fn forwarders_of(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        let leases = self.node_leases().filter(move |lease| {
            self.address_role(address, Some(lease.epoch)) != AddressRole::None
        });
        let names = leases.map(|lease| lease.name.as_str());
        names.chain(self.owning_leader())
    }

    /// Returns the name of the latest leader, if the addresses belong to [`Owner::Leader`] and its
    /// epoch has not ended.
    #[must_use]
    pub fn owning_leader(&self) -> Option<&str> {
        let leader = self.leader_epoch.as_ref()?;
        (!leader.ended && !self.has_node_leases()).then_some(&leader.name)
    }

    pub(crate) fn end_epoch(&mut self, epoch: Epoch) -> Result<(), Refusal> {
        let mut leader_epoch = self.current_ownership(epoch)?.clone();
        leader_epoch.ended = true;
        self.leader_epoch = Some(leader_epoch);
        Ok(())
    }

    pub(crate) fn current_ownership(&self, given: Epoch) -> Result<&LeaderEpoch, Refusal> {
        let last = self.leader_epoch.as_ref();
        let current = last.map_or(Epoch(0), |it| it.epoch);
        last.filter(|it| it.epoch == given && !it.ended)
            .ok_or(Refusal::StaleEpoch { given, current })
    }
}
