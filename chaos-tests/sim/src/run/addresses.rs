//! Checks who serves each address (ADR-0030 and ADR-0036).
//!
//! - An address that is not shared has one holder at a time, and no frame comes from an earlier
//!   one.
//! - A kernel has a floating address exactly while its ATM holds it.
//! - An ATM has a route only while it has a lease.
//! - While the only faults are crashes of a minority, no other ATM loses its node lease.

use model::ha::ownership::AddressRole;
use model::ids::Epoch;
use model::state::State;

use super::{Atm, World};
use crate::checker::{FENCING, FLOATING_ADDRESS, LEASES, NO_GAP};
use crate::configuration::vip;
use crate::fault::Severity;
use crate::shape::{Placement, Shape};

/// The time in which an ATM that runs must withdraw its route after its lease has ended.
const WITHDRAWAL_MS: u64 = 50;
/// The time in which a running ATM must add or remove a floating address.
const FOLLOWING_MS: u64 = 200;
/// The time after a start or a fault in which an ATM may not yet grant or hold a lease, or reach
/// the others.
pub(super) const AFTERMATH_MS: u64 = 2500;

/// The history that the checks depend on. Times are milliseconds of simulated time.
pub(super) struct Addresses {
    /// The number of crashes during which another ATM had to keep its lease.
    pub(super) survived_crashes: u64,
    /// The number of times that an ATM with a node lease began to send as the only holder.
    pub(super) holders: u64,
    /// The number of times that the cluster has got node leases, or has given them up.
    pub(super) mode_changes: u64,
    atms: Vec<AtmHistory>,
    /// Whether the last active ATM's state had node leases.
    has_node_leases: bool,
    /// The last time at which the cluster had no node leases, or was about to end them.
    plain_at: u64,
    /// The newest holding under which a frame was sent for each virtual host.
    newest_holdings: Vec<Option<Epoch>>,
}

#[derive(Clone)]
struct AtmHistory {
    /// The last times at which the ATM had a lease, and was down or stopping.
    leased_at: u64,
    down_at: u64,
    /// The last holding of each virtual host, until the address is shared or the cluster is plain.
    ownerships: Vec<Option<Epoch>>,
    /// The last time at which the kernel matched the role for each address, or did not have to.
    followed_at: Vec<u64>,
}

impl Addresses {
    pub(super) fn new(shape: &Shape) -> Self {
        let history = AtmHistory {
            leased_at: 0,
            down_at: 0,
            ownerships: vec![None; shape.hosts.len()],
            followed_at: vec![0; shape.hosts.len()],
        };
        Self {
            survived_crashes: 0,
            holders: 0,
            mode_changes: 0,
            has_node_leases: shape.needs_node_leases(),
            plain_at: 0,
            newest_holdings: history.ownerships.clone(),
            atms: vec![history; shape.atms],
        }
    }
}

impl World<'_> {
    pub(super) fn is_forwarding(&self, atm: usize) -> bool {
        let Atm {
            forwarding,
            machine,
            ..
        } = &self.atms[atm];
        forwarding.map(|lease| machine.clock.true_time(lease.until)) > Some(self.now())
    }

    /// Returns the ATMs that have a lease and a role for a virtual host.
    pub(super) fn servers_of(&self, host: usize) -> impl Iterator<Item = usize> {
        let has_role = move |atm: &usize| self.atms[*atm].roles[host] != AddressRole::None;
        (0..self.atms.len())
            .filter(has_role)
            .filter(|atm| self.is_forwarding(*atm))
    }

    /// Notes under which holdings `atm` sends. Call this before its frames are checked.
    pub(super) fn follow_holdings(&mut self, atm: usize) {
        let ownerships = self.addresses.atms[atm].ownerships.iter_mut();
        for (ownership, role) in ownerships.zip(&self.atms[atm].roles) {
            match role {
                AddressRole::Holder { since } => *ownership = *since,
                AddressRole::Shared { .. } => *ownership = None,
                AddressRole::None => {}
            }
        }
    }

    /// Checks a frame that `atm` has sent for a virtual host.
    pub(super) fn check_sender(&mut self, atm: usize, host: usize) {
        let history = &mut self.addresses;
        let (own, newest) = (
            history.atms[atm].ownerships[host],
            history.newest_holdings[host],
        );
        history.holders += u64::from(own > newest);
        history.newest_holdings[host] = newest.max(own);
        if own.is_some() && own < newest {
            let message = format!(
                "atm{} sends under the holding {own:?}, after {newest:?}",
                atm + 1
            );
            self.checker.report(LEASES, self.now(), message);
        }
    }

    pub(super) fn check_addresses(&mut self) {
        self.follow_mode();
        for (atm, history) in self.atms.iter().zip(&mut self.addresses.atms) {
            if atm.machine.atm().is_none() || atm.stops_for.is_some() {
                history.down_at = self.now_ms;
            }
        }
        (0..self.atms.len()).for_each(|atm| self.check_lease_and_route(atm));
        for host in 0..self.shape.hosts.len() {
            if !self.promises.may_overlap() {
                self.check_single_holder(host);
            }
            if self.shape.hosts[host].is_floating {
                (0..self.atms.len()).for_each(|atm| self.check_kernel(atm, host));
            }
        }
    }

    fn follow_mode(&mut self) {
        let view = self.active().and_then(|atm| self.atms[atm].machine.atm());
        let mode = |state: &State| (state.has_node_leases(), state.needs_node_leases());
        let history = &mut self.addresses;
        if let Some((has, needs)) = view.and_then(|view| view.state_in_use(mode)) {
            // The first lease comes a moment after the first epoch.
            let has_changed =
                has == needs && std::mem::replace(&mut history.has_node_leases, has) != has;
            history.mode_changes += u64::from(has_changed);
            if !(has && needs) {
                history.plain_at = self.now_ms;
            }
        }
        if !history.has_node_leases {
            history.plain_at = self.now_ms;
        }
    }

    fn check_lease_and_route(&mut self, atm: usize) {
        let (now, now_ms, is_forwarding) = (self.now(), self.now_ms, self.is_forwarding(atm));
        let history = &self.addresses;
        let is_settled = |it: &AtmHistory| it.down_at + AFTERMATH_MS < now_ms;
        let settled = history.atms.iter().filter(|it| is_settled(it)).count();
        let must_keep = is_settled(&history.atms[atm])
            && 2 * settled > history.atms.len()
            && history.plain_at + AFTERMATH_MS < now_ms
            && self.is_free_of(Severity::Host, AFTERMATH_MS)
            && history.atms[atm].leased_at + 1 == now_ms;
        if must_keep && !is_forwarding {
            let message = format!(
                "atm{} lost its node lease without a fault of its own",
                atm + 1
            );
            self.checker.report(NO_GAP, now, message);
        }
        let restarts = self.atms.iter().any(|atm| atm.starts_at == Some(now_ms));
        self.addresses.survived_crashes += u64::from(must_keep && restarts);
        let history = &mut self.addresses.atms[atm];
        if is_forwarding {
            history.leased_at = now_ms;
        } else if history.leased_at + WITHDRAWAL_MS < now_ms
            && !self.atms[atm].machine.routes().is_empty()
        {
            let message = format!("atm{} has a route without a lease", atm + 1);
            self.checker.report(FENCING, now, message);
        }
    }

    fn check_single_holder(&mut self, host: usize) {
        let (now, address) = (self.now(), vip(host));
        let servers = Vec::from_iter(self.servers_of(host));
        let holds = |atm: &usize| matches!(self.atms[*atm].roles[host], AddressRole::Holder { .. });
        if let [one, other, ..] = servers[..]
            && servers.iter().any(holds)
        {
            let message = format!("atm{} and atm{} both serve {address}", one + 1, other + 1);
            self.checker.report(LEASES, now, message);
        }
        let uses = |atm: &usize| self.atms[*atm].machine.kernel.uses_address(address, now);
        if let Some(user) = (0..self.atms.len()).find(uses)
            && let Some(other) =
                (0..self.atms.len()).find(|it| *it != user && (uses(it) || servers.contains(it)))
        {
            let message = format!(
                "atm{} uses {address}, and atm{} has it, too",
                user + 1,
                other + 1
            );
            self.checker.report(FLOATING_ADDRESS, now, message);
        }
    }

    fn check_kernel(&mut self, atm: usize, host: usize) {
        let (now, address) = (self.now(), vip(host));
        let holds = self.servers_of(host).any(|it| it == atm);
        // The address may wait for the firewall, or an ATM whose disk has failed may be exiting.
        let is_exiting = self.atms[atm].role().is_some_and(|role| role.has_stopped);
        let may_lack = holds && (is_exiting || !self.is_free_of(Severity::Gray, FOLLOWING_MS));
        let kernel = &self.atms[atm].machine.kernel;
        if kernel.has_address(address, now) == holds || !self.is_running(atm) || may_lack {
            self.addresses.atms[atm].followed_at[host] = self.now_ms;
        } else if self.now_ms > self.addresses.atms[atm].followed_at[host] + FOLLOWING_MS {
            let state = if holds {
                "holds and lacks"
            } else {
                "does not hold and keeps"
            };
            let message = format!("atm{} {state} {address}", atm + 1);
            self.checker.report(FLOATING_ADDRESS, now, message);
        }
    }

    /// Checks that every address is served, and that with node leases every ATM has one again.
    pub(super) fn all_forward(&self) -> Result<(), String> {
        for (index, host) in self.shape.hosts.iter().enumerate() {
            let address = vip(index);
            let uses = |atm: usize| {
                self.atms[atm]
                    .machine
                    .kernel
                    .uses_address(address, self.now())
            };
            if !self
                .servers_of(index)
                .any(|atm| !host.is_floating || uses(atm))
            {
                return Err(format!("no ATM serves {address}"));
            }
        }
        for (index, atm) in self.atms.iter().enumerate() {
            let hosts = self.shape.hosts.iter().zip(&atm.roles).enumerate();
            let mut shared = hosts.filter(|(_, (host, role))| {
                // The connections of an earlier method may keep an address on one ATM.
                let is_shared = matches!(role, AddressRole::Shared { .. }) || !self.shape.redraws;
                host.placement == Placement::All && is_shared
            });
            let routes = atm.machine.routes();
            if self.shape.needs_node_leases()
                && self.shape.witness() != Some(index)
                && atm.voters().contains(&atm.machine.name)
                && !(self.is_forwarding(index)
                    && shared.all(|(host, _)| routes.contains(&vip(host))))
            {
                return Err(format!("atm{} has no node lease, or no route", index + 1));
            }
        }
        Ok(())
    }
}
