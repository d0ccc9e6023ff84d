//! Finds the servers that fail only this ATM's checks, for example behind a filter between two
//! racks. The cluster keeps them in rotation, so the clients that this ATM sends there are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use failover::monitor::SUBJECTS_MAX;
use model::health::judge::REPORT_INTERVAL;
use model::health::{CheckTarget, HOST};
use model::state::State;

use super::error::Reason;
use super::prober::Prober;
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::peer::replies::{Source, only_to_others};

/// The interval between comparisons while this ATM's results differ from the others'.
pub(super) const COMPARE_INTERVAL: Duration = Duration::from_millis(500);

/// Compares this ATM's results with the verdicts, and returns true if they differ. `fresh_for` has
/// the time for which each target's result stays fresh.
pub(super) fn compare(
    node: &Node,
    prober: &Prober,
    fresh_for: &BTreeMap<CheckTarget, Duration>,
) -> bool {
    let (name, monitor) = (&node.local.name, &node.local.monitor);
    // Without a log the verdicts are stale. Losing all servers is a fault of its own.
    let is_compared = node.has_leader() && !node.bypasses_log() && !prober.gets_no_reply();
    let (mut findings, mut vips) = (Vec::new(), BTreeSet::new());
    node.read(|state| {
        // The ATMs learn at different times that another server is better at a further port.
        let is_own = |reason: Option<&Reason>| !matches!(reason, Some(Reason::FurtherPort(_)));
        let failures = prober.failures().filter(|it| is_compared && is_own(it.1));
        for (target, reason) in failures.filter(|(it, _)| !state.health().is_down(it)) {
            vips.extend(state.catalog().vips_of(target));
            if findings.len() < SUBJECTS_MAX {
                let what = describe(state, target);
                let reason = reason.map_or(String::new(), |it| format!(" ({it})"));
                let why = format!(
                    "{what} fails the checks of {name}{reason}, but not those of the other ATMs: \
                     look at the routes and filters between the two hosts"
                );
                findings.push(Finding::new(what, why).with_grace(grace(fresh_for.get(target))));
            }
        }
    });

    // The checks pass despite a silent VIP, because they fall back to the servers' own addresses.
    let (silent, longest) = (prober.checks.silent_vips(), grace(fresh_for.values().max()));
    let replying = only_to_others(&node.local.peer_table.statuses());
    let own = (silent.iter()).find(|vip| replying.contains(&Source::Vip(**vip)));
    if let Some(vip) = own {
        let why = format!(
            "the servers reply at {vip} to other ATMs, but not to {name}: check that its tunnel \
             packets and its checks pass the firewalls"
        );
        findings.push(Finding::new(vip, why).with_grace(longest));
    } else if !silent.is_empty() {
        findings.push(Finding::suspected());
    }
    let unexplained = silent.first().filter(|_| own.is_none());
    let unexplained = unexplained.map(|vip| Finding::new(vip, "").with_grace(longest));
    monitor.observe(Kind::VipSilent, unexplained);

    // One list of the addresses is enough, and it may be long.
    findings.dedup_by(|a, b| a.subject == b.subject);
    if let Some(first) = findings.first_mut() {
        first.addresses = &vips | &silent;
    }
    let differs = !findings.is_empty();
    monitor.observe(Kind::LocalCheckFailure, findings);
    differs
}

/// Returns the time within which every ATM sees a real change and reports it: about one check.
pub(super) fn grace(fresh_for: Option<&Duration>) -> Duration {
    REPORT_INTERVAL.max(fresh_for.copied().unwrap_or_default() / 2)
}

/// Names a check target for operators.
pub(super) fn describe(state: &State, target: &CheckTarget) -> String {
    let server = state.servers().get(&target.server);
    let server = server.map_or("a removed server", |it| &it.name);
    match target.service.as_str() {
        HOST => server.to_owned(),
        service => format!("{service} on {server}"),
    }
}
