//! Finds the servers that fail only this ATM's checks, for example behind a filter between two
//! racks. The cluster keeps them in rotation, so the clients that this ATM sends there are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use model::health::judge::REPORT_INTERVAL;
use model::health::{CheckTarget, HOST};
use model::state::State;
use tokio::time::Instant;

use super::prober::Prober;
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind, wire};

/// The interval between comparisons while this ATM's results differ from the others'.
pub(super) const COMPARE_INTERVAL: Duration = Duration::from_millis(500);

/// The differences between this ATM's results and those of the others.
#[derive(Debug, Default)]
pub(super) struct Dissent {
    /// The time since which each target has been down for this ATM, but up for the cluster.
    targets: BTreeMap<CheckTarget, Instant>,
    /// The time since which there has been a VIP at which no server replies to this ATM.
    silent_since: Option<Instant>,
    /// The time since which the servers have replied at each VIP only to other ATMs.
    vips: BTreeMap<IpAddr, Instant>,
}

impl Dissent {
    pub(super) fn is_empty(&self) -> bool {
        self.targets.is_empty() && self.silent_since.is_none()
    }

    /// Compares this ATM's results with the verdicts, for [`Kind::LocalCheckFailure`].
    /// `fresh_for` has the time for which each target's result stays fresh.
    pub(super) fn publish(
        &mut self,
        node: &Node,
        prober: &Prober,
        fresh_for: &BTreeMap<CheckTarget, Duration>,
    ) {
        // Without a log the verdicts are stale. Losing all servers is a fault of its own.
        let is_compared = node.has_leader() && !node.bypasses_log() && !prober.sees_all_down();
        let (before, now) = (std::mem::take(&mut self.targets), Instant::now());
        let (warning, mut vips): (_, BTreeSet<IpAddr>) = node.read(|state| {
            let mut warning = None;
            let failures = prober.failures().filter(|_| is_compared);
            for (target, reason) in failures.filter(|(it, _)| !state.health().is_down(it)) {
                let since = before.get(target).copied().unwrap_or(now);
                self.targets.insert(target.clone(), since);
                if warning.is_none() && now >= since + patience(fresh_for.get(target)) {
                    let reason = reason.map_or(String::new(), |it| format!(" ({it})"));
                    warning = Some(format!(
                        "{} fails the checks of {}{reason}, but not those of the other ATMs: look \
                         at the routes and filters between the two hosts",
                        describe(state, target),
                        node.local.name
                    ));
                }
            }
            let vips = self
                .targets
                .keys()
                .flat_map(|it| state.catalog().vips_of(it));
            (warning, vips.collect())
        });
        let silent = prober.checks.silent_vips();
        let patience = patience(fresh_for.values().max());
        let silence = self.compare_vips(node, &silent, patience);
        self.silent_since = silent.first().map(|_| self.silent_since.unwrap_or(now));
        let is_lasting = self
            .silent_since
            .is_some_and(|since| now >= since + patience);
        let unexplained = silent.first().filter(|_| is_lasting && silence.is_none());
        let monitor = &node.local.monitor;
        monitor.observe(
            Kind::VipSilent,
            unexplained.map(|vip| Finding::new(vip, "")),
        );
        vips.extend(silent);
        let finding = warning.or(silence).map(|why| Finding::new("", why));
        let finding = finding.or_else(|| (!vips.is_empty()).then(Finding::suspected));
        let finding = finding.map(|it| Finding {
            addresses: vips,
            ..it
        });
        monitor.observe(Kind::LocalCheckFailure, finding);
    }

    /// Returns a warning if one of the `silent` VIPs has worked for another ATM for `patience`. The
    /// checks pass in that case, because they fall back to the servers' own addresses.
    fn compare_vips(
        &mut self,
        node: &Node,
        silent: &BTreeSet<IpAddr>,
        patience: Duration,
    ) -> Option<String> {
        let (statuses, now) = (node.local.peer_table.statuses(), Instant::now());
        let serving = statuses.iter().map(|it| wire::read(it));
        let serving = serving.filter(|it| it.fault().is_none());
        let peers = Vec::from_iter(serving.map(|it| it.fitness().impaired));
        let own = silent
            .iter()
            .filter(|vip| peers.iter().any(|it| !it.contains(vip)));
        let since = |vip: &IpAddr| (*vip, self.vips.get(vip).copied().unwrap_or(now));
        self.vips = own.map(since).collect();
        let (vip, _) = self
            .vips
            .iter()
            .find(|(_, since)| now >= **since + patience)?;
        Some(format!(
            "the servers reply at {vip} to other ATMs, but not to {}: check that its tunnel \
             packets and its checks pass the firewalls",
            node.local.name
        ))
    }
}

/// Returns the time within which the other ATMs see a real failure and report it: about one check.
fn patience(fresh_for: Option<&Duration>) -> Duration {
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
