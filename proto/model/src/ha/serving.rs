//! Says which addresses this ATM serves now, and why any other is not announced.
//!
//! The controller derives one [`Serving`], and the floating addresses, BGP and `Notify` follow it.
//! P1 does not depend on their speed, because the packet path checks the lease itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::controller::Context;
use crate::Instant;
use crate::ha::address_groups::AddressGroup;
use crate::ha::ownership::AddressRole;
use crate::ids::Epoch;

/// The time for which an outranked ATM keeps its ECMP routes. If all ATMs fail at once, each has
/// heard of the others' faults by then, and none withdraws.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(100);

/// This ATM's part in serving every address of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Serving {
    /// The epoch of the forwarding lease, while that is valid.
    pub lease: Option<Epoch>,
    /// The fencing token of the active ATM, while this ATM is active and no check drops everything.
    pub leader_token: Option<Epoch>,
    /// The generation and the last epoch of the state that this value follows.
    pub generation: u64,
    pub last_epoch: Epoch,
    /// True while a check of `AtmPool` with `on-fail=drop` is down.
    pub drops_all: bool,
    /// The addresses whose own check with `on-fail=drop` is down.
    pub dropped: BTreeSet<IpAddr>,
    /// The address groups. Empty if all addresses belong to the leader.
    pub groups: Arc<[AddressGroup]>,
    /// The status of the addresses of `groups`, and of those that are being released.
    addresses: BTreeMap<IpAddr, Status>,
    /// The status of all other addresses.
    rest: Status,
    /// The ECMP addresses for which this ATM is among the fittest.
    attracted: BTreeSet<IpAddr>,
    /// The end of [`WITHDRAWAL_DELAY`], while one of them is about to be withdrawn.
    withdraw_at: Option<Instant>,
}

/// This ATM's part in serving one address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Status {
    /// This ATM alone serves the address, and has this fencing token.
    Owner(Epoch),
    /// This ATM announces the address beside other ATMs (`active=all`).
    Ecmp,
    /// The address belongs to the leader, and this ATM has no valid lease.
    #[default]
    NoLease,
    /// The address belongs to another node lease, is moving, or this ATM's node lease is invalid.
    NotOwner,
    /// A tracked check with `on-fail=drop` is down.
    Dropped,
    /// This ATM forwards the ECMP address, but is leaving or knows of a fitter ATM.
    Outranked,
    /// The address is new, and waits for its firewall rules.
    AwaitsFirewall,
}

impl Status {
    /// Returns the fencing token, if this ATM alone serves the address.
    pub const fn token(self) -> Option<Epoch> {
        if let Self::Owner(token) = self {
            Some(token)
        } else {
            None
        }
    }

    /// Returns true if the address is this ATM's to serve, whether or not it is announced.
    pub const fn has_role(self) -> bool {
        !matches!(self, Self::NoLease | Self::NotOwner)
    }

    /// Returns true if this ATM should attract the address's traffic.
    pub const fn is_announced(self) -> bool {
        matches!(self, Self::Owner(_) | Self::Ecmp)
    }
}

impl Serving {
    /// Returns the status of one of the cluster's addresses.
    pub fn status(&self, address: IpAddr) -> Status {
        self.addresses.get(&address).copied().unwrap_or(self.rest)
    }

    /// Returns the statuses that occur in the default group, which follows the active ATM.
    pub fn default_group(&self) -> Vec<Status> {
        let groups = self.groups.iter().filter(|group| group.is_default());
        let statuses = groups
            .flat_map(|it| &it.addresses)
            .map(|it| self.status(*it));
        statuses.chain(self.leader_status()).collect()
    }

    /// Returns true if this ATM has a valid lease, and every address that it owned in `earlier`.
    pub fn owns_all_of(&self, earlier: &Self) -> bool {
        let mut owned = earlier.addresses.iter().filter(|it| it.1.token().is_some());
        self.lease.is_some() && owned.all(|(it, _)| self.status(*it).token().is_some())
    }

    /// Records that an address is not served before it has its firewall rules.
    pub fn await_firewall(&mut self, address: IpAddr) {
        if self.status(address).is_announced() {
            self.addresses.insert(address, Status::AwaitsFirewall);
        }
    }

    /// Returns this value as it is once the leases have expired.
    #[must_use]
    pub fn expired(&self) -> Self {
        Self {
            lease: None,
            leader_token: None,
            addresses: BTreeMap::new(),
            rest: self
                .leader_status()
                .map_or(Status::NotOwner, |_| Status::NoLease),
            ..self.clone()
        }
    }

    /// Derives the value that follows this one. `lease` is the valid forwarding lease.
    pub(super) fn next(&self, cx: &mut Context<'_>, lease: Option<Epoch>) -> Self {
        let (state, fitness) = (cx.state(), cx.seen.fitness);
        let drops =
            |name: &String| fitness.check(name).drops_addresses && fitness.check(name).is_down;
        let drops_all = fitness
            .checks
            .iter()
            .any(|(name, it)| it.is_of_pool && drops(name));
        let failed = cx.groups.iter().filter(|it| it.tracks.iter().any(drops));
        let dropped: BTreeSet<IpAddr> = failed.flat_map(|it| &it.addresses).copied().collect();
        let mut attracted = self.choose_attracted(cx);
        let withdraw_at = Some(self.withdraw_at.unwrap_or(cx.now + WITHDRAWAL_DELAY))
            .filter(|at| cx.now < *at && !self.attracted.is_subset(&attracted));
        if let Some(at) = withdraw_at {
            attracted.extend(&self.attracted);
            cx.wake_at(at);
        }
        // After the node leases have ended, the token must stay above those that they had.
        let token = |epoch: Epoch| match state.leader_epoch() {
            Some(it) if it.epoch == epoch && !state.has_node_leases() => state.last_epoch(),
            Some(_) | None => epoch,
        };
        let own = cx.leases.own_lease(state).filter(|own| Some(*own) == lease);
        let status = |address: IpAddr| match (lease, state.leases().address_role(address, own)) {
            (None, _) | (_, AddressRole::None) => Status::NotOwner,
            _ if drops_all || dropped.contains(&address) => Status::Dropped,
            (Some(lease), AddressRole::Holder { since }) => {
                Status::Owner(since.unwrap_or(token(lease)))
            }
            (_, AddressRole::Shared { is_holder, .. }) => {
                // During a move, no other ATM forwards.
                let is_moving = state
                    .ownership(address)
                    .is_some_and(|it| it.moving.is_some());
                match attracted.contains(&address) || (is_holder && is_moving) {
                    true => Status::Ecmp,
                    false => Status::Outranked,
                }
            }
        };
        let listed = cx.groups.iter().flat_map(|it| &it.addresses).copied();
        let listed = listed.chain(state.leases().ownerships().map(|(address, _)| address));
        Self {
            lease,
            leader_token: cx.leader_epoch().filter(|_| !drops_all).map(token),
            generation: state.generation(),
            last_epoch: state.last_epoch(),
            groups: Arc::clone(&cx.groups),
            addresses: listed.map(|it| (it, status(it))).collect(),
            rest: match lease {
                _ if state.has_node_leases() || !cx.groups.is_empty() => Status::NotOwner,
                None => Status::NoLease,
                Some(_) if drops_all => Status::Dropped,
                Some(lease) => Status::Owner(token(lease)),
            },
            drops_all,
            dropped,
            attracted,
            withdraw_at,
        }
    }

    /// Returns the status of all addresses, if they belong to the leader.
    fn leader_status(&self) -> Option<Status> {
        (self.rest != Status::NotOwner).then_some(self.rest)
    }

    fn choose_attracted(&self, cx: &Context<'_>) -> BTreeSet<IpAddr> {
        let (candidates, mut attracted) = (cx.forwarders(), BTreeSet::new());
        let Some(own) = candidates
            .iter()
            .find(|it| it.id == cx.settings.me && !it.is_leaving)
        else {
            return attracted;
        };
        for group in cx.groups.iter() {
            let does_now = !group.addresses.is_disjoint(&self.attracted);
            if !group.is_shared {
                // An address that had `active=all` keeps its routes until it has moved.
                attracted.extend(group.addresses.intersection(&self.attracted));
            } else if own.announces(group, does_now, &candidates) {
                attracted.extend(&group.addresses);
            }
        }
        attracted
    }
}
