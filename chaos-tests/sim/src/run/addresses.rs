//! Checks who serves each address (ADR-0030 and ADR-0036).
//!
//! - An address that is not shared has one owner at a time, and no frame comes from an earlier one.
//! - A kernel has a floating address exactly while its ATM holds it.
//! - An ATM has a route only while it has a lease.
//! - While the only faults are crashes of a minority, no other ATM loses its node lease.

use model::ha::ownership::AddressRole;
use model::ids::Epoch;
use model::state::State;

use super::Cluster;
use crate::checker::{Checker, FENCING, FLOATING_ADDRESS, LEASES, NO_GAP};
use crate::configuration::vip;
use crate::fault::{Fault, Severity};
use crate::shape::Shape;

/// The time within which a running ATM must withdraw its route after its lease ends.
const WITHDRAWAL_MS: u64 = 50;
/// The time in which a running ATM must add or remove a floating address.
const FOLLOWING_MS: u64 = 200;
/// The grace period after a start or a fault. During it, an ATM may be unable to grant or hold a
/// lease, or to reach its peers.
pub(super) const AFTERMATH_MS: u64 = 2500;

/// The history that the checks depend on. Times are milliseconds of simulated time.
pub(super) struct Addresses {
    /// The number of crashes during which another ATM had to keep its lease.
    pub(super) survived_crashes: u64,
    /// The number of times that an ATM with a node lease began sending as the sole owner.
    pub(super) owners: u64,
    /// The number of times that the cluster turned node leases on or off.
    pub(super) mode_changes: u64,
    atms: Vec<AtmHistory>,
    /// Whether the last active ATM's state had node leases.
    has_node_leases: bool,
    /// The last time at which node leases were off, or about to be turned off.
    plain_at: u64,
    /// For each virtual host, the newest ownership epoch in which a frame was sent.
    newest_ownerships: Vec<Option<Epoch>>,
}

#[derive(Clone)]
struct AtmHistory {
    /// The last time the ATM held a lease, and the last time it was down or stopping.
    leased_at: u64,
    down_at: u64,
    /// The last ownership epoch of each virtual host. Cleared when the address becomes an ECMP
    /// address or the cluster turns node leases off.
    ownerships: Vec<Option<Epoch>>,
    /// For each address, the last time the kernel matched the ATM's role or was allowed to differ.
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
            owners: 0,
            mode_changes: 0,
            has_node_leases: shape.needs_node_leases(),
            plain_at: 0,
            newest_ownerships: history.ownerships.clone(),
            atms: vec![history; shape.atms],
        }
    }

    /// Records the ownership epochs in which `atm` sends. Call this before checking its frames.
    pub(super) fn follow_ownerships(&mut self, cluster: &Cluster, atm: usize) {
        let ownerships = self.atms[atm].ownerships.iter_mut();
        for (ownership, role) in ownerships.zip(&cluster.atms[atm].roles) {
            match role {
                AddressRole::Owner { since } => *ownership = *since,
                AddressRole::Ecmp { .. } => *ownership = None,
                AddressRole::None => {}
            }
        }
    }

    /// Checks a frame that `atm` has sent for a virtual host.
    pub(super) fn check_sender(&mut self, checker: &mut Checker, atm: usize, host: usize) {
        let (own, newest) = (
            self.atms[atm].ownerships[host],
            self.newest_ownerships[host],
        );
        self.owners += u64::from(own > newest);
        self.newest_ownerships[host] = newest.max(own);
        if own.is_some() && own < newest {
            let message = format!(
                "atm{} sends under the holding {own:?}, after {newest:?}",
                atm + 1
            );
            checker.report(LEASES, message);
        }
    }

    pub(super) fn check(&mut self, cluster: &Cluster, checker: &mut Checker, may_overlap: bool) {
        self.follow_mode(cluster);
        for (atm, history) in cluster.atms.iter().zip(&mut self.atms) {
            // An ATM that waits to be admitted is running, but cannot grant a lease.
            let is_member = atm.machine.atm().is_some_and(|it| it.role().is_some());
            if !is_member || atm.stops_for.is_some() {
                history.down_at = cluster.now_ms;
            }
        }
        (0..cluster.atms.len()).for_each(|atm| self.check_lease_and_route(cluster, checker, atm));
        for host in 0..cluster.shape.hosts.len() {
            if !may_overlap {
                check_single_owner(cluster, checker, host);
            }
            if cluster.shape.hosts[host].is_floating {
                (0..cluster.atms.len())
                    .for_each(|atm| self.check_kernel(cluster, checker, atm, host));
            }
        }
    }

    fn follow_mode(&mut self, cluster: &Cluster) {
        let view = cluster.active().and_then(|atm| cluster.view(atm));
        let mode = |state: &State| {
            let needs = state
                .current()
                .is_some_and(|it| it.config.needs_node_leases());
            (state.node_leases().count() > 0, needs)
        };
        if let Some((has, needs)) = view.and_then(|view| view.state_in_use(mode)) {
            // Ignore transitional states: the first node lease is granted just after the first
            // epoch begins.
            let has_changed =
                has == needs && std::mem::replace(&mut self.has_node_leases, has) != has;
            self.mode_changes += u64::from(has_changed);
            if !(has && needs) {
                self.plain_at = cluster.now_ms;
            }
        }
        if !self.has_node_leases {
            self.plain_at = cluster.now_ms;
        }
    }

    fn check_lease_and_route(&mut self, cluster: &Cluster, checker: &mut Checker, atm: usize) {
        let (now_ms, is_forwarding) = (cluster.now_ms, cluster.is_forwarding(atm));
        let is_settled = |it: &AtmHistory| it.down_at + AFTERMATH_MS < now_ms;
        let settled = self.atms.iter().filter(|it| is_settled(it)).count();
        let must_keep = is_settled(&self.atms[atm])
            && 2 * settled > self.atms.len()
            && self.plain_at + AFTERMATH_MS < now_ms
            && cluster.is_free_of(Severity::Host, AFTERMATH_MS)
            && self.atms[atm].leased_at + 1 == now_ms;
        if must_keep && !is_forwarding {
            let message = format!(
                "atm{} lost its node lease without a fault of its own",
                atm + 1
            );
            checker.report(NO_GAP, message);
        }
        let restarts = cluster.atms.iter().any(|atm| atm.starts_at == Some(now_ms));
        self.survived_crashes += u64::from(must_keep && restarts);
        let history = &mut self.atms[atm];
        if is_forwarding {
            history.leased_at = now_ms;
        } else if history.leased_at + WITHDRAWAL_MS < now_ms
            && !cluster.atms[atm].machine.routes().is_empty()
        {
            let message = format!("atm{} has a route without a lease", atm + 1);
            checker.report(FENCING, message);
        }
    }

    fn check_kernel(&mut self, cluster: &Cluster, checker: &mut Checker, atm: usize, host: usize) {
        let (now, address) = (cluster.now(), vip(host));
        let holds = cluster.servers_of(host).any(|it| it == atm);
        // The owner's kernel may lack the address while a firewall update is pending, or while the
        // ATM exits after a disk failure.
        let is_exiting = cluster.atms[atm]
            .role()
            .is_some_and(|role| role.has_stopped);
        let may_lack = holds && (is_exiting || !cluster.is_free_of(Severity::Gray, FOLLOWING_MS));
        // While netlink hangs, only the end of its lifetime removes an address. The check for
        // a single owner still fails if another ATM serves it while this kernel uses it.
        let may_keep = !holds && cluster.faults.has(Fault::HungNetlink { atm });
        let is_excused = !cluster.is_running(atm) || may_lack || may_keep;
        let kernel = &cluster.atms[atm].machine.kernel;
        if kernel.has_address(address, now) == holds || is_excused {
            self.atms[atm].followed_at[host] = cluster.now_ms;
        } else if cluster.now_ms > self.atms[atm].followed_at[host] + FOLLOWING_MS {
            let state = if holds {
                "holds and lacks"
            } else {
                "does not hold and keeps"
            };
            let message = format!("atm{} {state} {address}", atm + 1);
            checker.report(FLOATING_ADDRESS, message);
        }
    }
}

fn check_single_owner(cluster: &Cluster, checker: &mut Checker, host: usize) {
    let address = vip(host);
    let servers = Vec::from_iter(cluster.servers_of(host));
    let holds = |atm: &usize| matches!(cluster.atms[*atm].roles[host], AddressRole::Owner { .. });
    if let [one, other, ..] = servers[..]
        && servers.iter().any(holds)
    {
        let message = format!("atm{} and atm{} both serve {address}", one + 1, other + 1);
        checker.report(LEASES, message);
    }
    let uses = |atm: &usize| cluster.uses_address(*atm, address);
    if let Some(user) = (0..cluster.atms.len()).find(uses)
        && let Some(other) =
            (0..cluster.atms.len()).find(|it| *it != user && (uses(it) || servers.contains(it)))
    {
        let message = format!(
            "atm{} uses {address}, and atm{} has it, too",
            user + 1,
            other + 1
        );
        checker.report(FLOATING_ADDRESS, message);
    }
}
