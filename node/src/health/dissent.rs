//! Finds the servers that fail only this ATM's checks, for example behind a filter between two
//! racks. The cluster keeps them in rotation, so the clients that this ATM sends there are lost.

use std::collections::BTreeMap;
use std::time::Duration;

use model::health::judge::REPORT_INTERVAL;
use model::health::{CheckTarget, HOST};
use model::state::State;
use tokio::time::Instant;

use super::prober::Prober;
use crate::cluster::Node;
use crate::cluster::peer::bootstrap::SILENCE;
use crate::cluster::readiness::{Need, Quality};

/// The time since which each target has been down for this ATM, but up for the cluster.
#[derive(Debug, Default)]
pub(super) struct Dissent(BTreeMap<CheckTarget, Instant>);

impl Dissent {
    /// Compares this ATM's results with the verdicts, and publishes [`Need::AllServers`].
    /// `fresh_for` has the time for which each target's result stays fresh.
    pub(super) fn publish(
        &mut self,
        node: &Node,
        prober: &Prober,
        fresh_for: &BTreeMap<CheckTarget, Duration>,
    ) {
        // Without a leader the verdicts are stale. Losing all servers is a fault of its own.
        let has_leader =
            node.has_leader_lease() || node.lease.silence().is_some_and(|it| it < SILENCE);
        let is_compared = has_leader && !prober.sees_all_down();
        let (before, now) = (std::mem::take(&mut self.0), Instant::now());
        let (warning, vips) = node.read(|state| {
            let mut warning = None;
            let failures = prober.failures().filter(|_| is_compared);
            for (target, reason) in failures.filter(|(it, _)| !state.health().is_down(it)) {
                let since = before.get(target).copied().unwrap_or(now);
                self.0.insert(target.clone(), since);
                // The other ATMs see a real failure within one check, and report it at once.
                let patience = fresh_for.get(target).map_or(Duration::ZERO, |it| *it / 2);
                if warning.is_none() && now >= since + patience.max(REPORT_INTERVAL) {
                    let reason = reason.map_or(String::new(), |it| format!(" ({it})"));
                    warning = Some(format!(
                        "{} fails the checks of {}{reason}, but not those of the other ATMs: look \
                         at the routes and filters between the two hosts",
                        describe(state, target),
                        node.local.name
                    ));
                }
            }
            let vips = self.0.keys().flat_map(|it| state.catalog().vips_of(it));
            (warning, vips.collect())
        });
        let quality = match warning {
            Some(why) => Quality::Degraded(why),
            None if self.0.is_empty() => Quality::Good,
            None => Quality::Doubtful,
        };
        let readiness = &node.local.readiness;
        readiness.set_impaired(vips);
        readiness.set_quality(Need::AllServers, "servers", quality);
    }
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
