//! Tracks this ATM's role for one set of `Notify` lines. Top-level lines follow the active ATM, and
//! a virtual host's lines follow that virtual host's owner.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::{HostAddr, NotifyState};
use failover::serving::Serving;
use model::ids::Epoch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::order;
use super::queues::Queues;
use crate::cluster::Node;
use crate::cluster::monitor::Finding;

/// The maximum wait for the floating addresses to be added before a promotion, or removed before a
/// demotion.
const ADDRESSES_MAX: Duration = Duration::from_secs(2);

/// The time that a takeover without a quorum may need beyond the detection time. It includes a
/// sync.
const TAKEOVER_MARGIN: Duration = Duration::from_secs(2);

/// The time after which a promotion that has not finished is a warning.
const PROMOTION_MAX: Duration = Duration::from_secs(5);

/// The name of a virtual host, or `None` for the top-level `Notify` lines.
pub(super) type ScopeName = Option<String>;

#[derive(Default)]
pub(super) struct Scope {
    pub(super) name: ScopeName,
    /// The addresses of the virtual host, as the configuration names them.
    pub(super) vips: Vec<HostAddr>,
    pub(super) queues: Queues,
    /// The last reported role and its human-readable description.
    pub(super) role: Option<(NotifyState, String)>,
    /// True from a promotion until the end of the demotion.
    pub(super) is_promoted: bool,
    /// The latest epoch in which this process served. Programs get it as their fencing token, so
    /// that a demotion never runs with the successor's token.
    pub(super) own_epoch: Epoch,
    /// The time at which a role change began to wait for the floating addresses.
    addresses_awaited: Option<Instant>,
    /// The time since which this ATM serves without having finished its promotion.
    unpromoted_since: Option<Instant>,
    /// The time at which a promoted ATM lost its lease.
    lapsed_at: Option<Instant>,
    /// The epoch for which this ATM waits, or has waited, for the other ATMs' demotions.
    awaited_epoch: Option<Epoch>,
    demotions: Option<AbortHandle>,
}

/// A snapshot of this ATM's status in a scope.
#[derive(Default)]
struct Standing {
    /// The fencing token, while this ATM serves.
    epoch: Option<Epoch>,
    /// True if the kernel's floating addresses match the role: present only while this ATM serves.
    is_in_kernel: bool,
    /// The failure of one of the scope's own checks.
    fault: Option<String>,
}

impl Scope {
    pub(super) fn new(name: ScopeName) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    pub(super) const fn is_master(&self) -> bool {
        matches!(self.role, Some((NotifyState::Master, _)))
    }

    pub(super) const fn awaits_addresses(&self) -> bool {
        self.addresses_awaited.is_some()
    }

    /// Returns true if no change of role is waiting for a deadline.
    pub(super) const fn is_settled(&self) -> bool {
        !self.awaits_addresses() && self.unpromoted_since.is_none() && self.lapsed_at.is_none()
    }

    /// Returns a warning if the ATM `atm` has served for a while, and is not promoted yet.
    pub(super) fn late_promotion(&self) -> Option<Finding> {
        self.unpromoted_since
            .filter(|since| since.elapsed() >= PROMOTION_MAX)?;
        let role = match &self.name {
            Some(host) => format!("holds {host}"),
            None => "is active".to_owned(),
        };
        let why = match self.is_master() {
            true => "its Notify programs are still running",
            false => "it waits for the Notify programs of another ATM",
        };
        Some(Finding::new(role, why))
    }

    /// Updates `role`, unless the change must be delayed. Any task that waits for other ATMs'
    /// demotions is added to `waits`.
    pub(super) fn follow_role(
        &mut self,
        node: &Arc<Node>,
        is_stopping: bool,
        waits: &mut JoinSet<()>,
    ) {
        let Standing {
            epoch,
            is_in_kernel,
            fault,
        } = self.standing(node);
        self.own_epoch = self.own_epoch.max(epoch.unwrap_or_default());
        let is_change = epoch.is_some() != self.is_master();
        let is_unpromoted = epoch.is_some()
            && self.queues.has_lines()
            && (is_change || self.queues.is_changing_role());
        self.unpromoted_since =
            is_unpromoted.then(|| self.unpromoted_since.unwrap_or_else(Instant::now));
        let has_lapsed = is_change && epoch.is_none();
        self.lapsed_at = has_lapsed.then(|| self.lapsed_at.unwrap_or_else(Instant::now));
        // The survivor of a pair is about to get its own addresses back, so it needs no demotion.
        let takeover_max = node.timing.detection + TAKEOVER_MARGIN;
        if self.lapsed_at.is_some_and(|at| at.elapsed() < takeover_max)
            && node.serving().is_survivor
            && !(is_stopping || fault.is_some() || node.fault().is_some())
        {
            return;
        }
        if is_change || epoch.is_none() {
            self.await_demotions(node, epoch, waits);
        }
        if is_change && !is_in_kernel {
            let since = self.addresses_awaited.get_or_insert_with(Instant::now);
            if since.elapsed() < ADDRESSES_MAX {
                return;
            }
        }
        let is_early = self.demotions.as_ref().is_some_and(|it| !it.is_finished());
        if epoch.is_some() && is_change && (is_stopping || is_early) {
            // A stopping ATM does not wait for the addresses of a role that it will not report.
            self.addresses_awaited.take_if(|_| is_stopping);
            return;
        }
        self.addresses_awaited = None;
        self.role = Some(match (epoch, &self.name, node.fault().or(fault)) {
            (Some(_), None, _) => (NotifyState::Master, "is active".to_owned()),
            (Some(_), Some(host), _) => (NotifyState::Master, format!("holds {host}")),
            (None, _, Some(why)) => (NotifyState::Fault, format!("cannot serve clients: {why}")),
            (None, _, None) => (NotifyState::Backup, "is a backup".to_owned()),
        });
    }

    fn standing(&self, node: &Node) -> Standing {
        let resolve = |vip| node.read(|state| state.current()?.address(vip));
        let vips: Vec<IpAddr> = self.vips.iter().filter_map(resolve).collect();
        let tokens = |serving: &Serving| -> Vec<Option<Epoch>> {
            match self.name {
                Some(_) => vips.iter().map(|it| serving.status(*it).token()).collect(),
                None => serving
                    .default_group()
                    .iter()
                    .map(|it| it.token())
                    .collect(),
            }
        };
        let serving = node.serving();
        let wanted = tokens(&serving);
        let epoch = match self.name {
            Some(_) => wanted.iter().flatten().max().copied(),
            None => serving.leader_token,
        };
        // A new address that this ATM does not serve yet must not cause a demotion.
        let epoch = epoch.filter(|_| self.is_master() || !wanted.contains(&None));
        let reached = tokens(&node.floating.borrow().serving);
        let is_own = |check: &String| {
            let mut groups = serving.groups.iter().filter(|it| it.tracks.contains(check));
            groups.any(|group| vips.iter().any(|vip| group.addresses.contains(vip)))
        };
        let mut checks = node.local.monitor.tracked().into_iter();
        let down = checks.find(|it| it.is_fault() && is_own(&it.name));
        Standing {
            epoch,
            is_in_kernel: reached.iter().all(|it| it.is_some() == epoch.is_some()),
            fault: down.map(|it| {
                let name = conf::check_name(&it.name);
                format!("the tracked check `{name}` fails: {}", it.failure)
            }),
        }
    }

    /// Starts to wait for the other ATMs before a promotion in `epoch`. `None` ends the wait.
    fn await_demotions(&mut self, node: &Arc<Node>, epoch: Option<Epoch>, waits: &mut JoinSet<()>) {
        if std::mem::replace(&mut self.awaited_epoch, epoch) == epoch {
            return;
        }
        if let Some(earlier) = self.demotions.take() {
            earlier.abort();
        }
        let Some(epoch) = epoch.filter(|_| self.queues.has_lines()) else {
            return;
        };
        let before = node.state_machine.predecessor();
        let before = before.filter(|before| before.ended && before.epoch.0 + 1 == epoch.0);
        let mut running: Vec<String> = node.read(|state| {
            let leases = state.node_leases().filter(|lease| !lease.is_revoked);
            leases.map(|lease| lease.name.clone()).collect()
        });
        running.extend(before.map(|before| before.name));
        let (node, name) = (Arc::clone(node), self.name.clone());
        let wait = async move { order::await_demotions(&node, &name, &running).await };
        self.demotions = Some(waits.spawn(wait));
    }
}
