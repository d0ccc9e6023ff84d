//! Checks that a graceful stop is no outage while another ATM could serve (ADR-0059).
//!
//! The promise covers stops in a cluster that serves with a quorum, however many ATMs are down. It
//! ends with the next fault of another kind.

use std::collections::BTreeMap;

use super::Cluster;
use crate::checker::{Checker, PLANNED_STOP};
use crate::fault::{Fault, Severity};

/// The longest time without an active ATM. A switchover is quicker, and a failover is slower.
const GAP_MS: u64 = 200;
/// The time after a crash in which a lease may outlast its quorum.
const LEASE_MS: u64 = 400;
/// The time after another fault or a start in which an ATM may be unable to serve.
const AFTERMATH_MS: u64 = 1500;

#[derive(Default)]
pub(super) struct Stops {
    /// Whether an operator has removed an ATM, which may then not vote again.
    pub(super) has_removed_member: bool,
    /// The time until which other faults may explain an outage.
    disturbed_until: u64,
    /// The last time at which an ATM was active, if the promise has applied ever since.
    served_at: Option<u64>,
    /// Whether an ATM has been told to stop while the promise applied.
    has_stopped: bool,
    /// The last time at which each ATM was not running.
    down_at: BTreeMap<usize, u64>,
}

impl Stops {
    pub(super) fn note_fault(&mut self, now_ms: u64, fault: Fault, for_ms: u64) {
        self.has_removed_member |= matches!(fault, Fault::Leaves { .. });
        if matches!(fault, Fault::Stop { .. }) {
            self.has_stopped = true;
        } else if matches!(fault, Fault::Crash { .. } | Fault::Kill { .. }) {
            self.disturbed_until = self.disturbed_until.max(now_ms + LEASE_MS);
        } else if fault.severity() > Severity::Workload {
            self.disturbed_until = self.disturbed_until.max(now_ms + for_ms + AFTERMATH_MS);
        }
    }

    pub(super) fn check(&mut self, cluster: &Cluster, checker: &mut Checker) {
        let (now_ms, atms) = (cluster.now_ms, 0..cluster.atms.len());
        let down = atms.clone().filter(|atm| !cluster.is_running(*atm));
        self.down_at.extend(down.map(|atm| (atm, now_ms)));
        let could_serve = |index: &usize| {
            let (atm, down_at) = (&cluster.atms[*index], self.down_at.get(index));
            down_at.is_none_or(|at| at + AFTERMATH_MS <= now_ms)
                && cluster.shape.witness() != Some(*index)
                && atm.stops_for.is_none()
        };
        let is_disturbed = now_ms < self.disturbed_until
            || self.has_removed_member
            || cluster.atms.iter().any(|atm| atm.is_alone());
        let successor = atms.clone().find(could_serve).filter(|_| !is_disturbed);
        match (successor, self.served_at) {
            (Some(_), _) if cluster.active().is_some() => self.served_at = Some(now_ms),
            (Some(atm), Some(at)) if self.has_stopped && now_ms > at + GAP_MS => {
                let message = format!("no ATM is active since {at} ms, but atm{} runs", atm + 1);
                checker.report(PLANNED_STOP, message);
            }
            (Some(_), Some(_)) => {}
            (None, _) | (_, None) => (self.served_at, self.has_stopped) = (None, false),
        }
    }
}
