//! The router in front of ATMs that all forward, and the promises of node leases (ADR-0036).
//!
//! - An ATM has a route only while it has a lease.
//! - An address that is not shared has one holder at a time, and no frame comes from an earlier
//!   one.
//! - While the only faults are crashes of a minority, no other ATM loses its lease.

use std::net::IpAddr;

use model::holdings::AddressRole;
use model::ids::Epoch;

use super::{World, mix};
use crate::checker::{FENCING, FLOATING_ADDRESS, LEASES, NO_GAP};
use crate::configuration::{Cluster, FLOATING, SHORT_TIMEOUT_MS, VIP};
use crate::fault::Fault;
use crate::frames::Segment;

/// The time in which an ATM that runs must withdraw its route after its lease has ended.
const WITHDRAWAL_MS: u64 = 50;
/// The time after a start or a fault in which an ATM may not yet grant or hold a lease.
const AFTERMATH_MS: u64 = 2500;
/// The longest time for which the router keeps the route of an ATM, as with BFD at 3 x 100 ms.
const ROUTER_LAG_MS: u64 = 300;

/// The history that the router and the promises depend on. Times are milliseconds of simulated
/// time.
pub(super) struct NodeLeases {
    /// The number of times that the router has changed its hash.
    pub(super) rehashes: u64,
    /// The number of crashes during which another ATM had to keep its lease.
    pub(super) survived_crashes: u64,
    /// The number of times that an ATM began to send for the VIP as its only holder.
    pub(super) holders: u64,
    atms: Vec<AtmHistory>,
    /// The last time at which a fault other than a crash could have cost an ATM its lease.
    disturbed_at: u64,
    /// The newest holding under which a frame was sent for the VIP.
    newest_holding: Option<Epoch>,
    router_lag_ms: u64,
    /// A bit for each server that a fault has added or removed.
    toggled: u8,
}

#[derive(Clone, Default)]
struct AtmHistory {
    /// The last times at which the ATM had a route, had a lease, and was down or stopping.
    routed_at: Option<u64>,
    leased_at: u64,
    down_at: u64,
    /// The last holding of the VIP that the ATM's state has given it.
    holding: Option<Epoch>,
}

impl NodeLeases {
    pub(super) fn new(seed: u64, atms: usize) -> Self {
        Self {
            rehashes: 0,
            survived_crashes: 0,
            holders: 0,
            atms: vec![AtmHistory::default(); atms],
            disturbed_at: 0,
            newest_holding: None,
            router_lag_ms: seed * 37 % ROUTER_LAG_MS,
            toggled: 0,
        }
    }

    pub(super) fn note_fault(&mut self, now_ms: u64, fault: Fault) {
        if !spares_other_leases(fault) {
            self.disturbed_at = now_ms;
        }
    }
}

/// Returns true if `fault` must not interrupt the lease of any ATM that goes on running.
const fn spares_other_leases(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::Crash { .. }
            | Fault::Kill { .. }
            | Fault::CrashActive { .. }
            | Fault::Switchover { .. }
            | Fault::Burst { .. }
            | Fault::Reconnect { .. }
            | Fault::Drain { .. }
            | Fault::DeadServer { .. }
            | Fault::Reconfigure { .. }
            | Fault::Rehash
            | Fault::Spray { .. }
    )
}

impl World<'_> {
    /// Returns the ATM to which the router sends `segment`, if it has a route.
    pub(super) fn next_hop(&self, segment: Segment) -> Option<usize> {
        let leases = &self.node_leases;
        let sprays = self.suffers(|fault| matches!(fault, Fault::Spray { .. }));
        let is_routed = |atm: &usize| {
            let routed_at = leases.atms[*atm].routed_at;
            sprays || routed_at.is_some_and(|at| self.now_ms <= at + leases.router_lag_ms)
        };
        let hops: Vec<usize> = (0..self.atms.len()).filter(is_routed).collect();
        let mut hash = self.plan.seed;
        mix(
            &mut hash,
            if sprays { self.now_ms } else { leases.rehashes },
        );
        mix(&mut hash, segment.client.1.into());
        mix(&mut hash, 0);
        let count = u64::try_from(hops.len()).ok()?;
        hops.get(usize::try_from((hash >> 24).checked_rem(count)?).ok()?)
            .copied()
    }

    pub(super) fn is_forwarding(&self, atm: usize) -> bool {
        let atm = &self.atms[atm];
        let until = atm
            .forwarding
            .map(|lease| atm.machine.clock.true_time(lease.until));
        until > Some(self.now())
    }

    fn address_role(&self, atm: usize, address: impl Into<IpAddr>) -> AddressRole {
        let view = self.atms[atm].machine.atm();
        view.map_or(AddressRole::None, |view| view.address_role(address.into()))
    }

    /// Returns the ATMs that have a lease and may serve `address`.
    fn servers_of(&self, address: impl Into<IpAddr> + Copy) -> Vec<usize> {
        let serves = |atm: &usize| {
            self.is_forwarding(*atm) && self.address_role(*atm, address) != AddressRole::None
        };
        (0..self.atms.len()).filter(serves).collect()
    }

    /// Notes under which holding `atm` sends for the VIP. Call this before its frames are checked.
    pub(super) fn follow_holding(&mut self, atm: usize) {
        if let AddressRole::Holder { since } = self.address_role(atm, VIP) {
            self.node_leases.atms[atm].holding = since;
        }
    }

    /// Checks a frame that `atm` has sent for the VIP.
    pub(super) fn check_sender(&mut self, atm: usize) {
        let leases = &mut self.node_leases;
        let (own, newest) = (leases.atms[atm].holding, leases.newest_holding);
        leases.holders += u64::from(own > newest);
        leases.newest_holding = newest.max(own);
        if own < newest {
            let message = format!(
                "atm{} sends under the holding {own:?}, after {newest:?}",
                atm + 1
            );
            self.checker.report(LEASES, self.now(), message);
        }
    }

    pub(super) fn check_node_leases(&mut self) {
        if self.suffers(|fault| !spares_other_leases(fault)) {
            self.node_leases.disturbed_at = self.now_ms;
        }
        for index in 0..self.atms.len() {
            let atm = &self.atms[index];
            if atm.machine.atm().is_none() || atm.stops_for.is_some() {
                self.node_leases.atms[index].down_at = self.now_ms;
            }
        }
        (0..self.atms.len()).for_each(|atm| self.check_lease_and_route(atm));
        if self.plan.cluster == Cluster::Holders {
            self.check_single_holders();
        }
        self.node_leases.toggled |= self.pool.toggled.get();
        if self.pool.has_short_timeout && self.now_ms.is_multiple_of(100) {
            self.abandon_expired();
        }
    }

    /// Abandons the connections that may expire, even on a fast clock: those that are idle in their
    /// handshake, or on a server that has been removed (ADR-0016).
    fn abandon_expired(&mut self) {
        let oldest_ms = self.now_ms.saturating_sub(SHORT_TIMEOUT_MS * 4 / 5);
        let toggled = self.node_leases.toggled;
        self.connections.abandon(|it, _| {
            let may_expire = it.forwarded_ms == 0 || toggled & (1 << it.server) != 0;
            may_expire && it.opened_ms.max(it.forwarded_ms) < oldest_ms
        });
    }

    fn check_lease_and_route(&mut self, atm: usize) {
        let (now, now_ms, is_forwarding) = (self.now(), self.now_ms, self.is_forwarding(atm));
        let leases = &mut self.node_leases;
        let is_settled = |it: &AtmHistory| it.down_at + AFTERMATH_MS < now_ms;
        let settled = leases.atms.iter().filter(|it| is_settled(it)).count();
        let must_keep = is_settled(&leases.atms[atm])
            && 2 * settled > leases.atms.len()
            && leases.disturbed_at + AFTERMATH_MS < now_ms
            && leases.atms[atm].leased_at + 1 == now_ms;
        let has_crashed = |it: &Self| it.atms.iter().any(|atm| atm.starts_at == Some(now_ms));
        if must_keep && !is_forwarding {
            let message = format!(
                "atm{} lost its node lease without a fault of its own",
                atm + 1
            );
            self.checker.report(NO_GAP, now, message);
        }
        self.node_leases.survived_crashes += u64::from(must_keep && has_crashed(self));
        let history = &mut self.node_leases.atms[atm];
        if is_forwarding {
            history.leased_at = now_ms;
        }
        if self.atms[atm].machine.has_route() {
            history.routed_at = Some(now_ms);
            if history.leased_at + WITHDRAWAL_MS < now_ms {
                let message = format!("atm{} has a route without a lease", atm + 1);
                self.checker.report(FENCING, now, message);
            }
        }
    }

    fn check_single_holders(&mut self) {
        let now = self.now();
        for address in [VIP, FLOATING] {
            if let [one, other, ..] = self.servers_of(address)[..] {
                let message = format!("atm{} and atm{} both hold {address}", one + 1, other + 1);
                self.checker.report(LEASES, now, message);
            }
        }
        let uses_address = |atm: &usize| self.atms[*atm].machine.kernel.uses_address(now);
        let mut users: Vec<usize> = (0..self.atms.len()).filter(uses_address).collect();
        users.extend(self.servers_of(FLOATING));
        if let Some(other) = users.iter().find(|other| **other != users[0]) {
            let (one, other) = (users[0] + 1, other + 1);
            let message = format!("atm{one} uses the floating address, and atm{other} has it, too");
            self.checker.report(FLOATING_ADDRESS, now, message);
        }
    }

    /// Checks that every ATM but a witness has a lease again, and that every address is served.
    pub(super) fn all_forward(&self) -> Result<(), String> {
        for atm in (0..self.atms.len()).filter(|atm| self.pool.witness() != Some(*atm)) {
            let needs_route = self.plan.cluster == Cluster::Ecmp;
            let is_removed = !self.atms[atm]
                .voters()
                .contains(&self.atms[atm].machine.name);
            if !is_removed
                && (!self.is_forwarding(atm) || needs_route && !self.atms[atm].machine.has_route())
            {
                return Err(format!("atm{} has no node lease, or no route", atm + 1));
            }
        }
        let has_floating = |atm: &super::Atm| atm.machine.kernel.uses_address(self.now());
        if self.plan.cluster == Cluster::Holders && !self.atms.iter().any(has_floating) {
            return Err("no ATM has the floating address".into());
        }
        Ok(())
    }
}
