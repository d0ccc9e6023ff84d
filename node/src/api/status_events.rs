//! Records each change of the status level as an event and a log line.

use std::sync::Arc;
use std::time::Duration;

use failover::fitness::Fitness;
use model::health::{EventKind, Events};
use model::level::Level as FormatLevel;
use proto::admin::v1::assessment::Level;
use tracing::{info, warn};

use super::Api;
use crate::cluster::Node;
use crate::cluster::peer_table::read_fitness;
use crate::timing::next_poll;

/// The interval between two assessments. Each costs as much as `atmctl status`.
const INTERVAL: Duration = Duration::from_secs(5);

/// Assesses the cluster while this ATM is active. Never returns.
pub(super) async fn record(api: Arc<Api>) {
    let (node, mut logged) = (&api.node, Level::Ok);
    loop {
        next_poll(&*node.clock, INTERVAL).await;
        if !node.has_leader_lease() {
            continue;
        }
        let status = api.status().await;
        let Some(assessment) = status.assessment.filter(|_| status.active.is_some()) else {
            continue;
        };
        let (level, summary) = (assessment.level(), assessment.summary.as_str());
        let (status, was_logged) = (name(level), std::mem::replace(&mut logged, level) == level);
        match level == Level::Ok {
            _ if was_logged => {}
            true => info!(status, summary, "the status has changed"),
            false => warn!(status, summary, "the status has changed"),
        }
        let is_due = node.read(|state| {
            state.level() >= FormatLevel::SECOND && !is_recorded(state.events(), level)
        });
        if is_due && can_commit(node) {
            node.record_event(EventKind::Status, format!("{status}: {summary}"));
        }
    }
}

/// Returns false if an entry would wait. That would stall the log of an idle cluster (ADR-0051).
fn can_commit(node: &Node) -> bool {
    let can_write = |it: &Fitness| it.faults.keys().all(|kind| !kind.is_of_disk());
    let statuses = node.local.peer_table.statuses();
    let others = statuses.iter().filter(|it| can_write(&read_fitness(it)));
    let own = can_write(&node.local.monitor.conditions().fitness());
    node.serves_alone() || (own && 1 + others.count() > node.state_machine.members().len() / 2)
}

/// Returns true if the latest such event has this level. The event log is the only state, so a
/// failover neither repeats nor loses an event.
fn is_recorded(events: &Events, level: Level) -> bool {
    let latest = events
        .since(0)
        .filter(|it| it.kind == EventKind::Status)
        .last();
    latest.map_or(level == Level::Ok, |it| it.text.starts_with(name(level)))
}

fn name(level: Level) -> &'static str {
    level.as_str_name().trim_start_matches("LEVEL_")
}
