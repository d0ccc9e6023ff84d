//! Records each change of the status level, of a tracked check and of a BGP session as an event.
//!
//! Invariant: the event log is the only state, so a failover neither repeats nor loses an event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use failover::fitness::Fitness;
use model::health::{ClusterEvent, EventKind, Events};
use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind;
use proto::admin::v1::{Assessment, Problem};
use proto::peer::v1::{BgpSession, TrackedCheck};
use tracing::{info, warn};

use super::Api;
use crate::cluster::Node;
use crate::cluster::peer_table::{QUERY_INTERVAL, read_fitness};
use crate::timing::next_poll;

/// The interval between two assessments. Each costs as much as `atmctl status`.
const INTERVAL: Duration = Duration::from_secs(5);

/// The byte limit for the ATM and check names in an event. The rest of the text is the reason.
const SUBJECT_BYTES_MAX: usize = 160;

type Event = (EventKind, String);

/// Assesses the cluster while this ATM is active. Never returns.
pub(super) async fn record_level(api: Arc<Api>) {
    let (node, mut logged, mut awaited) = (&api.node, Level::Ok, Vec::new());
    loop {
        next_poll(&*node.clock, INTERVAL).await;
        if !node.has_leader_lease() {
            continue;
        }
        let status = api.status().await;
        let Some(assessment) = status.assessment.filter(|_| status.active.is_some()) else {
            continue;
        };
        if awaits_new_checks(&assessment, &mut awaited) {
            continue;
        }
        let (level, summary) = (assessment.level(), assessment.summary.as_str());
        let (status, was_logged) = (name(level), std::mem::replace(&mut logged, level) == level);
        match level == Level::Ok {
            _ if was_logged => {}
            true => info!(status, summary, "the status has changed"),
            false => warn!(status, summary, "the status has changed"),
        }
        let is_due = node.read(|state| !is_recorded(state.events(), level));
        if is_due && can_commit(node) {
            node.record_event(EventKind::Status, format!("{status}: {summary}"));
        }
    }
}

/// Returns true if nothing is wrong but servers that have been unchecked since the last call, as in
/// each step of a deployment. `earlier` keeps the problems between two calls.
fn awaits_new_checks(assessment: &Assessment, earlier: &mut Vec<Problem>) -> bool {
    let earlier = std::mem::replace(earlier, assessment.problems.clone());
    let is_new = |it: &Problem| it.kind() == Kind::ServerUnchecked && !earlier.contains(it);
    assessment.level() == Level::Warning && assessment.problems.iter().all(is_new)
}

/// Returns false if an entry would wait. That would stall the log of an idle cluster (ADR-0051).
fn can_commit(node: &Node) -> bool {
    let can_write = |it: &Fitness| it.faults.keys().all(|kind| !kind.is_of_disk());
    let statuses = node.local.peer_table.statuses();
    let others = statuses.iter().filter(|it| can_write(&read_fitness(it)));
    let own = can_write(&node.local.monitor.conditions().fitness());
    node.serves_alone() || (own && 1 + others.count() > node.state_machine.members().len() / 2)
}

/// Returns true if the latest such event has this level.
fn is_recorded(events: &Events, level: Level) -> bool {
    let latest = events
        .since(0)
        .filter(|it| it.kind == EventKind::Status)
        .last();
    latest.map_or(level == Level::Ok, |it| {
        it.subject_and_detail().0 == name(level)
    })
}

fn name(level: Level) -> &'static str {
    level.as_str_name().trim_start_matches("LEVEL_")
}

/// Follows the tracked checks and BGP sessions of all ATMs while this one is active. Never returns.
pub(super) async fn record_checks(node: Arc<Node>) {
    let mut changes = node.local.monitor.changes();
    let record = async |atm: &str, checks: &[TrackedCheck], session: Option<&BgpSession>| {
        let missing = node.read(|state| {
            let mut missing = check_events(state.events(), atm, checks);
            missing.extend(session.and_then(|it| session_event(state.events(), atm, it)));
            missing
        });
        for (kind, text) in missing {
            node.commit_event(kind, text).await;
        }
    };
    loop {
        if node.has_leader_lease() {
            // Record this ATM's own failure first, because it triggers a switchover.
            let own = &node.local;
            record(&own.name, &own.monitor.tracked(), own.bgp().as_ref()).await;
            for peer in own.peer_table.statuses() {
                record(&peer.name, &peer.tracked, peer.bgp.as_ref()).await;
            }
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = next_poll(&*node.clock, QUERY_INTERVAL) => {}
        }
    }
}

fn check_events(events: &Events, atm: &str, checks: &[TrackedCheck]) -> Vec<Event> {
    // Two long check names may be truncated to the same event subject. The subject counts as down
    // if either check is down.
    let mut failures = BTreeMap::<String, Option<&str>>::new();
    let names = conf::check_names(checks.iter().map(|check| &check.name));
    for (check, name) in checks.iter().zip(names).filter(|(it, _)| it.up.is_some()) {
        let mut subject = format!("{name} on {atm}");
        if subject.len() > SUBJECT_BYTES_MAX {
            subject = format!("on {atm}, {name}");
            subject.truncate(subject.floor_char_boundary(SUBJECT_BYTES_MAX));
        }
        let failure = failures.entry(subject).or_default();
        *failure = failure.or(check.is_down().then_some(check.failure.as_str()));
    }
    let changes = failures.into_iter().filter_map(|(subject, failure)| {
        let down = (EventKind::TrackDown, format!("{subject} fails: "));
        let up = (EventKind::TrackUp, format!("{subject} passes"));
        find_change(events, [down, up], failure)
    });
    changes.collect()
}

fn session_event(events: &Events, atm: &str, session: &BgpSession) -> Option<Event> {
    let failure = Some(session.error.as_str()).filter(|it| !it.is_empty());
    let forms = [EventKind::BgpDown, EventKind::BgpUp].map(|kind| (kind, format!("{atm}: ")));
    let (kind, text) = find_change(events, forms, failure)?;
    let repair = || format!("{text}its BGP session with {} works again", session.peer);
    match failure {
        Some(_) => Some((kind, text)),
        None => session.is_usable().then(|| (kind, repair())),
    }
}

/// Returns `down` with the `failure`, or `up` if there is none, unless the log already says so.
/// Their texts are the prefixes by which earlier events are recognised.
fn find_change(events: &Events, [down, up]: [Event; 2], failure: Option<&str>) -> Option<Event> {
    let is = |it: &ClusterEvent, form: &Event| it.kind == form.0 && it.text.starts_with(&form.1);
    let latest = events
        .since(0)
        .filter(|it| is(it, &down) || is(it, &up))
        .last();
    match (latest.is_some_and(|it| it.kind == down.0), failure) {
        (false, Some(why)) => Some((down.0, down.1 + why)),
        (true, None) => Some(up),
        (true, Some(_)) | (false, None) => None,
    }
}

#[cfg(test)]
mod tests {
    use model::command::{Command, Control};
    use model::state::State;

    use super::*;

    /// Adds the missing events of the ATM `atm` to `state`, and returns their kinds.
    fn record(state: &mut State, atm: &str, name: &str, up: Option<bool>) -> Vec<EventKind> {
        let check = TrackedCheck {
            name: name.to_owned(),
            up,
            failure: "é".repeat(300),
            ..TrackedCheck::default()
        };
        let missing = check_events(state.events(), atm, &[check]);
        for (kind, text) in missing.clone() {
            let at_ms = 1;
            let _noted = state.apply(Command::Control(Control::Note { at_ms, kind, text }));
        }
        missing.into_iter().map(|(kind, _)| kind).collect()
    }

    #[test]
    fn each_change_is_one_event_even_if_its_text_is_truncated() {
        use EventKind::{TrackDown, TrackUp};
        for name in ["process haproxy".to_owned(), "ü".repeat(500)] {
            let mut state = State::default();
            for (atm, up, kind) in [
                ("atm1", Some(true), None),
                ("atm1", Some(false), Some(TrackDown)),
                ("atm1", Some(false), None),
                ("atm2", Some(true), None),
                ("atm2", Some(false), Some(TrackDown)),
                ("atm1", None, None),
                ("atm1", Some(true), Some(TrackUp)),
                ("atm1", Some(true), None),
                ("atm2", Some(false), None),
            ] {
                let recorded = record(&mut state, atm, &name, up);
                assert_eq!(recorded, kind.as_slice(), "{atm} {up:?}");
            }
        }
    }

    #[test]
    fn an_unchecked_server_changes_the_level_only_if_it_stays_so() {
        let mut earlier = Vec::new();
        for (kind, host, awaits) in [
            (Kind::ServerUnchecked, "serv1", true),
            (Kind::ServerUnchecked, "serv2", true),
            (Kind::ServerUnchecked, "serv2", false),
            (Kind::ServerDown, "serv1", false),
        ] {
            let problem = Problem {
                kind: kind.into(),
                text: host.to_owned(),
                ..Problem::default()
            };
            let assessment = Assessment {
                level: Level::Warning.into(),
                problems: vec![problem],
                ..Assessment::default()
            };
            assert_eq!(awaits_new_checks(&assessment, &mut earlier), awaits);
        }
    }

    #[test]
    fn each_outage_of_a_session_gives_two_events() {
        use EventKind::{BgpDown, BgpUp};
        let mut state = State::default();
        for (atm, step, error, expected) in [
            ("atm1", "connecting", "", None),
            ("atm1", "established", "", None),
            ("atm1", "idle", "it is down", Some(BgpDown)),
            ("atm1", "connecting", "it is refused", None),
            ("atm10", "established", "", None),
            ("atm1", "established", "", Some(BgpUp)),
            ("atm1", "established", "", None),
        ] {
            let session = BgpSession {
                state: step.to_owned(),
                error: error.to_owned(),
                ..Default::default()
            };
            let event = session_event(state.events(), atm, &session);
            assert_eq!(event.as_ref().map(|(kind, _)| *kind), expected);
            if let Some((kind, text)) = event {
                let at_ms = 1;
                let _noted = state.apply(Command::Control(Control::Note { at_ms, kind, text }));
            }
        }
    }
}
