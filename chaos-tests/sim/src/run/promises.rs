//! Checks the promises for ATMs with a tie-breaker (ADR-0031).
//!
//! These promises have conditions, and this module states them exactly:
//! - Two ATMs serve only if beacons are lost both on the link and through the tie-breaker, or if a
//!   sole voter whose tie-breaker has failed is cut off. One stops within a heartbeat of hearing
//!   the other.
//! - A connection is lost only if a single ATM could know it, and that ATM's process has ended or
//!   another has served since. In a larger cluster, an ATM that goes alone may also lack some.
//! - Reads are linearizable unless an ATM is alone. Its version may be old, or not committed.
//! - An ATM that goes alone exceeds each epoch that it had, applied, or could hear while it ran.
//! - A fault of the backup never interrupts the active ATM of a pair.
//! - A voter that runs and reaches the tie-breaker is enough for service, unless another host
//!   answers for the cluster's only address. Then no ATM goes alone.
//!
//! The last two do not hold under [gray](Severity::Gray) faults. The liveness mode judges those.

use std::collections::BTreeSet;

use model::ids::{Epoch, VirtualServiceId};
use model::notes::Item;
use model::state::State;

use super::tables::{key, record};
use super::{Atm, Cluster, World};
use crate::checker::{Checker, Held, NO_GAP, TAKEOVER};
use crate::configuration::{self, HEARTBEAT_MS};
use crate::fault::{Fault, LinkFault, Severity};
use crate::shape::Method;

/// The time after a fault ends during which the affected ATM may still lose its lease.
const AFTERMATH_MS: u64 = 1500;
/// The further time for which it may report that its link loses frames.
const LOSS_REPORTED_MS: u64 = 5000;
/// The time in which a requested switchover may happen.
const SWITCHOVER_MS: u64 = 7000;
/// The time after the last fault, repair or start within which an ATM must serve.
const TAKEOVER_MS: u64 = 2000;
/// The time limit for detecting another ATM: one heartbeat on a slow clock, plus latency.
const HEARING_MS: u64 = HEARTBEAT_MS + 15;
/// The time within which a backup must learn the epoch of a reachable ATM.
const LEARNING_MS: u64 = 3 * HEARTBEAT_MS;
/// The maximum time between an ATM's probe for the VIPs and the start of its lease.
const PROBING_MS: u64 = 3 * HEARTBEAT_MS;

/// The history needed to decide which promises apply. Times are simulated milliseconds.
pub(super) struct Promises {
    pub(super) alone_ms: u64,
    pub(super) overlap_ms: u64,
    atms: Vec<AtmHistory>,
    /// The time of the last fault, repair or start.
    changed_at: u64,
    /// The last time at which no other host answered for the VIP.
    unowned_at: u64,
    /// The remaining time for which two ATMs may both serve once they can reach each other.
    overlap_left: u64,
}

#[derive(Clone, Default)]
struct AtmHistory {
    /// The time since which the ATM has held a lease without interruption.
    active_since: Option<u64>,
    /// Set from the end of its process until a checkpoint has refilled its notebook.
    has_forgotten: bool,
    /// The services with notes that this checkpoint has left out, because they had no owner.
    unfilled: BTreeSet<VirtualServiceId>,
    /// The time until which a local fault may stop the ATM from serving.
    disturbed_until: u64,
    /// Whether the tie-breaker has failed and the ATM may not have detected its recovery yet.
    doubts_tie_breaker: bool,
    /// The newest epoch that the ATM has held or applied.
    stored: Epoch,
    /// The newest epoch that this process has had time to learn from another ATM.
    heard: Epoch,
    /// The epoch of a reachable lease holder, and the time since which it has been reachable.
    hearing: Option<(Epoch, u64)>,
}

impl Promises {
    pub(super) fn new(atms: usize) -> Self {
        Self {
            alone_ms: 0,
            overlap_ms: 0,
            atms: vec![AtmHistory::default(); atms],
            changed_at: 0,
            unowned_at: 0,
            overlap_left: 0,
        }
    }

    pub(super) fn note_fault(&mut self, now_ms: u64, fault: Fault) {
        self.note_change(now_ms);
        if matches!(fault, Fault::Switchover { .. }) {
            for atm in &mut self.atms {
                atm.disturbed_until = atm.disturbed_until.max(now_ms + SWITCHOVER_MS);
            }
        }
    }

    pub(super) const fn note_change(&mut self, now_ms: u64) {
        self.changed_at = now_ms;
    }

    /// A process may start in the millisecond in which the last one exited, and never be seen down.
    pub(super) fn note_start(&mut self, now_ms: u64, atm: usize) {
        self.note_change(now_ms);
        self.atms[atm].has_forgotten = true;
    }

    pub(super) const fn may_overlap(&self) -> bool {
        self.overlap_left > 0
    }

    fn follow_split(&mut self, cluster: &Cluster, held: &[Held]) {
        for atm in 0..cluster.atms.len() {
            let has_failed = cluster.faults.has_link(atm, cluster.shape.peer_iface)
                && !cluster.faults.reaches_tie_breaker(atm);
            let history = &mut self.atms[atm];
            let is_settled = cluster.now_ms >= history.disturbed_until;
            history.doubts_tie_breaker = has_failed || (history.doubts_tie_breaker && !is_settled);
        }
        let is_unchecked = |&Held { atm, .. }: &Held| {
            self.atms[atm].doubts_tie_breaker
                && (!cluster.faults.has_link(atm, cluster.shape.peer_iface)
                    || cluster.faults.is_stalled(atm))
                && cluster.atms[atm].voters().len() < 2
        };
        // A stalled engine misses beacons. In a pair this is harmless, because Raft's append
        // acknowledgements serve the same purpose.
        let loses_beacons = |fault| {
            matches!(
                fault,
                Fault::Split { .. }
                    | Fault::Link {
                        fault: LinkFault::Lossy,
                        ..
                    }
            ) || !cluster.is_pair() && matches!(fault, Fault::StalledEngine { .. })
        };
        let is_unrouted = |fault| {
            matches!(fault, Fault::IsolatedPorts { atm }
                if (0..cluster.atms.len()).any(|other| !cluster.faults.routes(atm, other)))
        };
        let is_split = cluster.faults.any(loses_beacons)
            || cluster.faults.any(is_unrouted)
            || held.iter().any(is_unchecked);
        let are_deaf = match held {
            [a, b, ..] => {
                !(cluster.faults.are_connected(a.atm, b.atm) || cluster.faults.routes(a.atm, b.atm))
                    || cluster.faults.is_stalled(a.atm)
                    || cluster.faults.is_stalled(b.atm)
            }
            [] | [_] => false,
        };
        self.overlap_ms += u64::from(held.len() > 1);
        self.overlap_left = match is_split || (are_deaf && self.may_overlap()) {
            true => HEARING_MS,
            false => self.overlap_left.saturating_sub(1),
        };
    }

    /// Updates the newest epoch that each ATM must have seen, and sets `newest_known` for lease
    /// holders that may have missed one. Only a connected pair is sure to see every epoch.
    fn follow_epochs(&mut self, cluster: &Cluster, held: &mut [Held]) {
        for atm in 0..cluster.atms.len() {
            let view = cluster.view(atm);
            let epoch =
                |state: &State, _| state.leader_epoch().map(|leader_epoch| leader_epoch.epoch);
            let applied = view.as_ref().and_then(|view| view.state(epoch)).flatten();
            let is_heard = |lease: &&Held| {
                let are_running = cluster.is_running(atm) && cluster.is_running(lease.atm);
                lease.atm != atm && are_running && cluster.faults.are_connected(atm, lease.atm)
            };
            let audible = held.iter().find(is_heard).map(|lease| lease.epoch);
            let knows_all =
                cluster.is_pair() && !cluster.has_no_backup(atm) && !cluster.atms[atm].is_alone();
            let (history, now_ms) = (&mut self.atms[atm], cluster.now_ms);
            let going_on = history.hearing.filter(|(epoch, _)| Some(*epoch) == audible);
            history.hearing = going_on.or(audible.map(|epoch| (epoch, now_ms)));
            if view.is_none() {
                history.heard = Epoch::default();
            } else if let Some((epoch, since)) = history.hearing
                && now_ms >= since + LEARNING_MS
            {
                history.heard = history.heard.max(epoch);
            }
            match held.iter_mut().find(|lease| lease.atm == atm) {
                Some(lease) => {
                    lease.newest_known = (!knows_all).then_some(history.stored.max(history.heard));
                    history.stored = history.stored.max(lease.epoch);
                }
                // An ATM applies its own epoch before it holds the lease.
                None => {
                    let before = applied.map(|epoch| Epoch(epoch.0.saturating_sub(1)));
                    history.stored = history.stored.max(before.unwrap_or_default());
                }
            }
        }
    }

    /// Checks that no ATM starts serving alone while another host answers for the VIP.
    fn check_abstention(&self, cluster: &Cluster, checker: &mut Checker, held: &[Held]) {
        for lease in held {
            if self.atms[lease.atm].active_since.is_none()
                && cluster.atms[lease.atm].is_alone()
                && cluster.now_ms > self.unowned_at + PROBING_MS
            {
                let message = format!("{lease}, although another host answers for the VIP");
                checker.report(TAKEOVER, message);
            }
        }
    }

    /// Checks that some ATM serves, once the faults have been the same for a while.
    fn check_takeover(&mut self, cluster: &Cluster, checker: &mut Checker, held: &[Held]) {
        self.unowned_at = cluster.now_ms;
        let can_serve = |index: &usize| {
            let atm = &cluster.atms[*index];
            let is_fit = cluster.is_running(*index) && cluster.faults.reaches_tie_breaker(*index);
            let is_meant = cluster.shape.witness() != Some(*index) && atm.stops_for.is_none();
            is_fit && is_meant && atm.voters().contains(&atm.machine.name)
        };
        if held.is_empty()
            && cluster.faults.count > 0
            && cluster.is_free_of(Severity::Gray, TAKEOVER_MS)
            && cluster.now_ms >= self.changed_at + TAKEOVER_MS
            && let Some(atm) = (0..cluster.atms.len()).find(can_serve)
        {
            let message = format!("no ATM is active, although atm{} could be", atm + 1);
            checker.report(TAKEOVER, message);
        }
    }
}

impl World<'_> {
    /// Checks the valid leases and everything that depends on them.
    pub(super) fn check_hosts(&mut self, held: &mut [Held]) {
        let is_alone = self.cluster.atms.iter().any(Atm::is_alone);
        self.operators.may_be_stale.set(is_alone);
        if self.cluster.shape.has_tie_breaker {
            self.promises.follow_split(&self.cluster, held);
            self.promises.follow_epochs(&self.cluster, held);
            let (cluster, checker) = (&self.cluster, &mut self.checker);
            let has_one_address = matches!(&cluster.shape.hosts[..], [it] if !it.uses(Method::Nat));
            match cluster.faults.has(Fault::ForeignOwner) && has_one_address {
                true => self.promises.check_abstention(cluster, checker, held),
                false => self.promises.check_takeover(cluster, checker, held),
            }
        }
        self.follow_connections(held);
        let may_overlap = self.promises.may_overlap();
        self.checker.check_leases(held, may_overlap);
        for atm in 0..self.cluster.atms.len() {
            let is_active = held.iter().any(|lease| lease.atm == atm);
            self.check_gap(atm, is_active);
        }
    }

    /// Follows which notes an ATM lacks after a restart.
    fn follow_notebook(&mut self, atm: usize) {
        let history = &mut self.promises.atms[atm];
        let Some(view) = self.cluster.view(atm) else {
            history.has_forgotten = true;
            return;
        };
        if !history.has_forgotten && history.unfilled.is_empty() {
            return;
        }
        for (item, _) in view.notes() {
            let Item::Mark(_, marked) = item else {
                continue;
            };
            if std::mem::take(&mut history.has_forgotten) {
                let views = (0..self.cluster.atms.len()).filter_map(|it| self.cluster.view(it));
                let notes = views.flat_map(|it| it.notes()).flat_map(|it| match it.0 {
                    Item::Page(_, notes) => notes,
                    Item::Mark(..) => Vec::new(),
                });
                history.unfilled = notes.map(|it| it.key.service).collect();
            }
            history.unfilled.retain(|it| !marked.contains(it));
        }
    }

    /// Abandons the connections that may be lost, and notes those that have been replicated.
    fn follow_connections(&mut self, held: &[Held]) {
        for atm in 0..self.cluster.atms.len() {
            self.follow_notebook(atm);
            let Some(view) = self.cluster.view(atm) else {
                self.connections.abandon(|_, only_at| only_at == Some(atm));
                continue;
            };
            if !held.iter().any(|lease| lease.atm == atm) {
                // After an ATM has yielded, its node lease can resume before any ATM is active.
                if held.is_empty() && self.cluster.is_forwarding(atm) {
                    self.connections
                        .abandon(|_, only_at| only_at.is_some_and(|it| it != atm));
                }
                continue;
            }
            self.promises.alone_ms += u64::from(view.is_alone());
            let begins = self.promises.atms[atm].active_since.is_none();
            let may_lag = begins || self.promises.may_overlap();
            if may_lag {
                let is_other = |only_at: usize| only_at != atm;
                self.connections
                    .abandon(|_, only_at| only_at.is_some_and(is_other));
            }
            // An ATM that takes over alone asks nobody, although a partition may just have ended.
            let histories = &self.promises.atms;
            let is_out = |other: usize, service: Option<VirtualServiceId>| {
                histories[other].has_forgotten
                    || service.is_some_and(|it| histories[other].unfilled.contains(&it))
                    || (begins && view.is_alone() && other != atm)
                    || !self.cluster.is_running(other)
                    || !self.cluster.faults.are_connected(atm, other)
            };
            // P2 covers the loss of a minority, and beyond that only what the disks have.
            let voters = self.cluster.atms[atm].voters().len();
            let lacks_notes = |service| {
                let out = (0..histories.len()).filter(|it| is_out(*it, service));
                out.count() * 2 > voters
            };
            let has_third_vote = self.cluster.shape.has_tie_breaker && !self.cluster.is_pair();
            let may_collect = may_lag || self.cluster.shape.needs_node_leases();
            let lacks_all = (may_collect && lacks_notes(None))
                || (may_lag && view.is_alone() && has_third_vote);
            let unfilled = histories.iter().flat_map(|it| &it.unfilled);
            let lacking =
                Vec::from_iter(unfilled.filter(|it| may_collect && lacks_notes(Some(**it))));
            if lacks_all || !lacking.is_empty() {
                view.state_in_use(|state| {
                    self.connections.abandon(|it, _| {
                        // A record may belong to the previous connection, or to an earlier SYN.
                        let may_lack =
                            it.reuses_port || it.has_retried || record(state, it).is_none();
                        may_lack
                            && (lacks_all
                                || key(state, it).is_some_and(|it| lacking.contains(&&it.service)))
                            && self.tables.route(state, it)
                                != Some(configuration::server(it.server).into())
                    });
                });
            }
            if !self.cluster.has_no_backup(atm) && !view.is_alone() && !self.promises.may_overlap()
            {
                self.connections.share(atm);
            }
        }
    }

    /// Checks that an undisturbed ATM of a pair keeps its lease, and serves every packet.
    fn check_gap(&mut self, atm: usize, is_active: bool) {
        let now_ms = self.cluster.now_ms;
        let is_disturbed = !self.cluster.is_running(atm)
            || !self.cluster.faults.reaches_tie_breaker(atm)
            || self.cluster.atms[atm].stops_for.is_some()
            || self.promises.may_overlap()
            || !self.cluster.is_free_of(Severity::Gray, SWITCHOVER_MS);
        let is_pair = self.cluster.is_pair();
        let is_plain = !self.cluster.shape.redraws && !self.cluster.shape.needs_node_leases();
        // Exclude routed addresses, because their route may appear after the lease has started.
        let serves_all = is_plain && !self.cluster.shape.hosts.iter().any(|host| host.is_routed());
        let history = &mut self.promises.atms[atm];
        if is_disturbed {
            history.disturbed_until = history.disturbed_until.max(now_ms + AFTERMATH_MS);
        }
        let has_been_disturbed = now_ms < history.disturbed_until + LOSS_REPORTED_MS;
        let was_since = history.active_since;
        history.active_since = is_active.then_some(was_since.unwrap_or(now_ms));
        let Some(since) = was_since.map(|since| since.max(history.disturbed_until)) else {
            return;
        };
        if !is_pair || now_ms < since {
            return;
        }
        // Short silences look like a lossy link for some seconds, and such an ATM yields (rule 6).
        let is_lossy = || self.cluster.view(atm).is_some_and(|it| it.reports_loss());
        if !is_active && has_been_disturbed && is_lossy() {
            return;
        }
        if !is_active {
            let message = format!("atm{} lost its lease without a fault of its own", atm + 1);
            self.checker.report(NO_GAP, message);
        } else if serves_all
            && now_ms.is_multiple_of(50)
            && let Some(message) = self.connections.unserved(since, now_ms)
        {
            self.checker.report(NO_GAP, message);
        }
    }
}
