//! The per-ATM leases in the replicated state (ADR-0036). `failover::node_leases` decides how long
//! each is valid, and when the active ATM opens, revokes and closes them.
//!
//! Invariant: each member has at most one open lease, and a lease belongs to one run of atmd.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::connections::ecmp::RefSet;
use crate::ha::ownership::Ownership;
use crate::ha::roster::Roster;
use crate::ids::{Epoch, NodeId};
use crate::lease::LeaderEpoch;
use crate::response::Refusal;
use crate::violation::Violation;

/// Time allowed for an ATM to apply a state change before it loses its lease. Moves and new
/// connections wait for that ATM in the meantime.
pub const LAG_MAX: Duration = Duration::from_secs(3);

/// Maximum number of open leases. A connection's record has one bit for each.
pub const SLOTS: u8 = 7;

/// One ATM's permission to forward, as long as a majority renews it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeLease {
    pub node: NodeId,
    /// The ATM's name in `AtmPool`.
    pub name: String,
    pub epoch: Epoch,
    /// A number below [`SLOTS`] that no other open lease has.
    pub slot: u8,
    /// The time for which the lease is valid after a renewal was sent.
    pub length: Duration,
    /// True once the voters stop renewing the lease. It may remain valid until it is closed.
    pub is_revoked: bool,
    /// The start token of the atmd process that holds the lease; see `MemberEntry`.
    pub start: String,
    /// The number of the last batch of connection changes that was accepted.
    pub last_batch: u64,
}

/// A change that the active ATM makes to the node leases. Each lease is identified by its epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// Opens a lease for a member's registered process. The first lease must be the active ATM's,
    /// and owns all addresses.
    Open {
        node: NodeId,
        start: String,
        length: Duration,
    },
    /// Tells the voters to stop renewing a lease.
    Revoke(Epoch),
    /// Records that a lease can never be valid again.
    Close(Epoch),
    /// Records that the engine and kernel of the lease's ATM have caught up to `last_epoch`. Moves
    /// that began in or before that epoch stop waiting for this lease.
    Reached { lease: Epoch, last_epoch: Epoch },
    /// Releases addresses that were removed from the cluster.
    Release(Vec<IpAddr>),
    /// Closes all node leases, so that the active ATM owns all addresses. The other ATMs' leases
    /// must already have ended.
    End {
        /// An epoch that a fork has used. The cluster's last epoch is raised above it.
        above: Epoch,
    },
}

/// The leader epoch, the node leases, and the owner of each address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseTable {
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    pub(crate) open: BTreeMap<Epoch, NodeLease>,
    pub(crate) ownerships: BTreeMap<IpAddr, Ownership>,
    /// The last epoch assigned to a node lease or address owner. The leader epoch may be higher.
    pub(crate) last_epoch: Epoch,
    /// The last leader epoch that was also used for a node lease.
    pub(crate) last_reused_epoch: Epoch,
    /// The version of the hash table for which every ATM with an open lease has made its records.
    pub(crate) known: u32,
}

impl LeaseTable {
    /// Returns the latest version of the hash table that every ATM with a node lease has.
    pub const fn known_version(&self) -> u32 {
        self.known
    }

    /// Returns true if any node lease is open. Otherwise the active ATM owns all addresses.
    pub(crate) fn has_node_leases(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the open leases, oldest first. Revoked ones are included.
    pub fn node_leases(&self) -> impl Iterator<Item = &NodeLease> {
        self.open.values()
    }

    /// Returns the open lease with this epoch.
    pub fn node_lease(&self, epoch: Epoch) -> Option<&NodeLease> {
        self.open.get(&epoch)
    }

    /// Returns a member's open lease, which may be revoked or belong to an earlier run.
    pub fn lease_of(&self, node: NodeId) -> Option<&NodeLease> {
        self.node_leases().find(|lease| lease.node == node)
    }

    /// Returns the highest epoch assigned to any leader, node lease or address owner. In a plain
    /// cluster, this is the fencing token of all addresses.
    pub fn last_epoch(&self) -> Epoch {
        let owned = self
            .leader_epoch
            .as_ref()
            .map(|leader_epoch| leader_epoch.epoch);
        self.last_epoch.max(owned.unwrap_or_default())
    }

    /// Returns the last epoch of a node lease or an address owner. Unlike a leader epoch, it cannot
    /// rise while an earlier leader's lease is still valid.
    pub const fn last_owner_epoch(&self) -> Epoch {
        self.last_epoch
    }

    /// Returns true if every ATM that may forward has made its records for this version of the hash
    /// table, or for a later one.
    pub fn is_hashing_recorded(&self, version: u32) -> bool {
        !self.has_node_leases() || is_at_least(self.known, version)
    }

    /// Accepts a proposer's next batch of connection changes. In a plain cluster, `epoch` must be
    /// the current leader epoch. Otherwise it must identify an unrevoked lease, and `batch` must
    /// exceed that lease's last batch number.
    pub(crate) fn take_batch(&mut self, epoch: Epoch, batch: u64) -> Result<(), Refusal> {
        if !self.has_node_leases() {
            return self.current_ownership(epoch).map(drop);
        }
        if batch <= self.usable_lease(epoch)?.last_batch {
            return Err(Refusal::StaleBatch(batch));
        }
        if let Some(lease) = self.open.get_mut(&epoch) {
            lease.last_batch = batch;
        }
        Ok(())
    }

    /// Returns the open lease with this epoch, unless it is revoked.
    pub(crate) fn usable_lease(&self, epoch: Epoch) -> Result<&NodeLease, Refusal> {
        let lease = self.node_lease(epoch).filter(|lease| !lease.is_revoked);
        lease.ok_or(Refusal::NoLease(epoch))
    }

    /// Returns an epoch that is higher than all earlier ones.
    pub(crate) fn take_epoch(&mut self) -> Epoch {
        self.last_epoch = Epoch(self.last_epoch().0.saturating_add(1));
        self.last_epoch
    }

    pub(crate) fn open_lease(
        &mut self,
        roster: &Roster,
        (owner, owned): (NodeId, Epoch),
        node: NodeId,
        start: String,
        length: Duration,
    ) -> Result<(), Refusal> {
        let is_first = !self.has_node_leases();
        let member = roster.members.get(&node).filter(|it| it.start == start);
        let name = member.map(|member| member.name.clone());
        let slot = (0..SLOTS).find(|slot| self.node_leases().all(|it| it.slot != *slot));
        let (Some(name), Some(slot)) = (name, slot) else {
            return Err(Refusal::LeaseNotOpened(node));
        };
        if self.lease_of(node).is_some() || (is_first && node != owner) {
            return Err(Refusal::LeaseNotOpened(node));
        }
        // Reuse the leader epoch, so that the active ATM's engine stays in the same epoch when node
        // leases are turned on or off.
        let epoch = if node == owner && (is_first || owned > self.last_reused_epoch) {
            self.last_reused_epoch = owned;
            owned
        } else {
            self.take_epoch()
        };
        let lease = NodeLease {
            node,
            name,
            epoch,
            slot,
            length,
            is_revoked: false,
            start,
            last_batch: 0,
        };
        self.open.insert(epoch, lease);
        Ok(())
    }

    /// Returns the addresses that the active ATM alone serves in its leader epoch. Its engine stays
    /// in that epoch when the node leases end, and so still knows their connections.
    pub(crate) fn kept_by_leader(&self) -> BTreeSet<IpAddr> {
        let leader = self.leader_epoch.as_ref().filter(|it| !it.ended);
        let Some(lease) = leader.and_then(|it| self.usable_lease(it.epoch).ok()) else {
            return BTreeSet::new();
        };
        let kept = self
            .ownerships()
            .filter(|(_, it)| it.owner == Some(lease.epoch) && !it.is_ecmp && it.moving.is_none());
        kept.map(|(address, _)| address).collect()
    }

    /// Returns the slots of the open node leases.
    pub fn open_slots(&self) -> RefSet {
        let slots = self.node_leases().map(|lease| RefSet::only(lease.slot));
        slots.fold(RefSet::NONE, RefSet::with)
    }

    /// Returns the `last_epoch` value for `EcmpChange::Release`. The value changes whenever a lease
    /// is opened.
    #[expect(clippy::cast_possible_truncation, reason = "it is only compared")]
    pub fn last_epoch_bits(&self) -> u32 {
        self.last_epoch().0 as u32
    }

    pub(crate) fn check_leases(&self, found: &mut Vec<Violation>) {
        let (mut nodes, mut slots) = (BTreeSet::new(), BTreeSet::new());
        for lease in self.node_leases() {
            let is_unique = nodes.insert(lease.node) && slots.insert(lease.slot);
            if !is_unique || lease.slot >= SLOTS || lease.epoch > self.last_epoch() {
                found.push(Violation::NodeLease(lease.epoch));
            }
        }
        let is_open = |lease: &Epoch| self.node_lease(*lease).is_some();
        for (address, ownership) in self.ownerships() {
            let is_valid = self.has_node_leases()
                && ownership.owner.iter().all(is_open)
                && ownership.epoch <= self.last_epoch()
                && ownership.moving.as_ref().is_none_or(|moving| {
                    !moving.waits_for.is_empty()
                        && moving.waits_for.iter().chain(&moving.to).all(is_open)
                        && (ownership.is_ecmp || ownership.owner.is_none())
                });
            if !is_valid {
                found.push(Violation::Ownership(address));
            }
        }
    }
}

/// Returns true if `version` is `other` or later. Versions wrap around (RFC 1982, section 3.2).
#[must_use]
pub const fn is_at_least(version: u32, other: u32) -> bool {
    version.wrapping_sub(other) < 1 << 31
}
