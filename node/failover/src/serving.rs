//! Determines which addresses this ATM is serving, and why it does not announce the others.
//!
//! The controller computes one [`Serving`] value, which drives the floating addresses, BGP and
//! `Notify`. P1 does not depend on how quickly these react, because the packet path checks the
//! lease itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use model::Instant;
use model::ha::ownership::AddressRole;
use model::ids::Epoch;
use model::state::address_groups::AddressGroup;

use super::controller::Context;

/// The delay before an outranked ATM withdraws its ECMP routes. If all ATMs fail at once, each
/// receives the others' fault reports in this time, so none withdraws.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(100);

/// This ATM's serving status for every address of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Serving {
    /// The epoch of the forwarding lease, if the lease is valid.
    pub lease: Option<Epoch>,
    /// This ATM's fencing token. `None` if the ATM is not active, or if a failed check has made it
    /// drop all addresses.
    pub leader_token: Option<Epoch>,
    /// The generation and last epoch of the state from which this value was derived.
    pub generation: u64,
    pub last_epoch: Epoch,
    /// True while a check of `AtmPool` with `on-fail=drop` is down, or this ATM is in migration
    /// mode.
    pub drops_all: bool,
    /// True while another program has the addresses (ADR-0047).
    pub is_migrating: bool,
    /// The addresses whose own check with `on-fail=drop` is down.
    pub dropped: BTreeSet<IpAddr>,
    /// True while this ATM is the survivor of a pair with node leases. It lacks a lease for a
    /// moment, but no other ATM takes its addresses.
    pub is_survivor: bool,
    /// True while the ATMs hear each other, but commit nothing in time (ADR-0051).
    pub is_log_stalled: bool,
    /// The address groups. Empty if all addresses belong to the leader.
    pub groups: Arc<[AddressGroup]>,
    /// The status of the addresses of `groups`, and of those that are being released.
    addresses: BTreeMap<IpAddr, Status>,
    /// The status of all other addresses.
    rest: Status,
    /// The ECMP addresses for which this ATM is among the fittest.
    attracted: BTreeSet<IpAddr>,
    /// The end of [`WITHDRAWAL_DELAY`], if an ECMP route is about to be withdrawn.
    withdraw_at: Option<Instant>,
}

/// This ATM's serving status for one address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Status {
    /// This ATM alone serves the address, and has this fencing token.
    Owner(Epoch),
    /// This ATM announces the address together with other ATMs (`active=all`).
    Ecmp,
    /// The address belongs to the leader, and this ATM has no valid lease.
    #[default]
    NoLease,
    /// Another ATM owns the address, the address is moving, or this ATM's node lease is invalid.
    NotOwner,
    /// A tracked check with `on-fail=drop` is down, or this ATM is in migration mode.
    Dropped,
    /// This ATM forwards the ECMP address, but is leaving or is less fit than another ATM.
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

    /// Returns true if the address is assigned to this ATM, whether or not it is announced.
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

    /// Returns true if this ATM has a valid lease and still owns every address that it owned in
    /// `earlier`.
    pub fn owns_all_of(&self, earlier: &Self) -> bool {
        let mut owned = earlier.addresses.iter().filter(|it| it.1.token().is_some());
        self.lease.is_some() && owned.all(|(it, _)| self.status(*it).token().is_some())
    }

    /// Marks an address as waiting for its firewall rules before it can be served.
    pub fn await_firewall(&mut self, address: IpAddr) {
        if self.status(address).is_announced() {
            self.addresses.insert(address, Status::AwaitsFirewall);
        }
    }

    /// Returns the serving state that applies after the leases expire.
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

    /// Computes the next serving state. `lease` is the valid forwarding lease.
    pub(super) fn next(&self, cx: &mut Context<'_>, lease: Option<Epoch>) -> Self {
        let (state, fitness) = (cx.state(), cx.seen.fitness);
        let drops =
            |name: &String| fitness.check(name).drops_addresses && fitness.check(name).is_down;
        let (is_migrating, mut checks) = (cx.seen.is_migrating, fitness.checks.iter());
        let drops_all = is_migrating || checks.any(|(name, it)| it.is_of_pool && drops(name));
        let failed = cx.groups.iter().filter(|it| it.tracks.iter().any(drops));
        let dropped: BTreeSet<IpAddr> = failed.flat_map(|it| &it.addresses).copied().collect();
        let mut attracted = self.choose_attracted(cx);
        let withdraw_at = Some(self.withdraw_at.unwrap_or(cx.now + WITHDRAWAL_DELAY))
            .filter(|at| cx.now < *at && !self.attracted.is_subset(&attracted));
        if let Some(at) = withdraw_at {
            attracted.extend(&self.attracted);
            cx.wake_at(at);
        }
        // After a return to a plain cluster, the fencing token must still exceed every token issued
        // under node leases.
        let token = |epoch: Epoch| match state.leader_epoch() {
            Some(it) if it.epoch == epoch && !state.has_node_leases() => state.last_epoch(),
            Some(_) | None => epoch,
        };
        let own = cx.leases.own_lease(state).filter(|own| Some(*own) == lease);
        let status = |address: IpAddr| match (lease, state.leases().address_role(address, own)) {
            (None, _) | (_, AddressRole::None) => Status::NotOwner,
            _ if drops_all || dropped.contains(&address) => Status::Dropped,
            (Some(lease), AddressRole::Owner { since }) => {
                Status::Owner(since.unwrap_or(token(lease)))
            }
            (_, AddressRole::Ecmp { is_owner, .. }) => {
                // The owner must announce the address during a move, because no other ATM is
                // forwarding it.
                let is_moving = state
                    .ownership(address)
                    .is_some_and(|it| it.moving.is_some());
                match attracted.contains(&address) || (is_owner && is_moving) {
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
            is_survivor: false,
            is_log_stalled: cx.was_stalled,
            drops_all,
            is_migrating,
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
            if !group.is_ecmp {
                // When `active=all` is removed, keep announcing the address until it has moved to
                // one owner.
                attracted.extend(group.addresses.intersection(&self.attracted));
            } else if own.announces(group, does_now, &candidates) {
                attracted.extend(&group.addresses);
            }
        }
        attracted
    }
}
