//! Turns the server agents' reports into status fields and operator notices.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use model::Instant;
use model::ids::{ConfigNumber, ServerId};
use model::server::Draining;
use model::state::Current;
use proto::admin::v1 as admin;
use proto::server::v1;

use crate::real_server::wire;

/// A report is stale after four missed reporting intervals.
const STALE_AFTER: Duration = Duration::from_secs(20);

/// Time that a server has to apply a new version before the status shows a notice.
const IN_FORCE_WITHIN: Duration = Duration::from_secs(10);

/// The maximum length of a report's error message, in characters. Longer ones are truncated.
const ERROR_MAX: usize = 500;
const COUNTERS_MAX: usize = 32;

/// The configuration version in effect on this ATM, and what is still draining from earlier ones.
#[derive(Clone, Debug, Default)]
pub(super) struct InForce {
    pub(super) version: ConfigNumber,
    pub(super) generation: u64,
    pub(super) since: Instant,
    /// The configuration, taken from the same state as `draining` so that the two are consistent.
    pub(super) current: Option<Current>,
    /// The servers that use tunnel forwarding.
    pub(super) by_tunnel: Arc<BTreeMap<ServerId, IpAddr>>,
    pub(super) draining: Arc<BTreeMap<IpAddr, Draining>>,
    /// ATMs that were removed from the configuration but are still cluster members.
    pub(super) leaving: Arc<[(String, IpAddr)]>,
}

/// The latest report from a server agent.
#[derive(Clone, Debug)]
pub(super) struct AgentReport {
    at: Instant,
    pub(super) report: v1::FollowRequest,
    /// The certificate that the agent presented.
    pub(super) key: Option<trust::Issued>,
}

impl AgentReport {
    pub(super) fn new(report: v1::FollowRequest, key: Option<trust::Issued>, now: Instant) -> Self {
        Self {
            key,
            at: now,
            report: bounded(report),
        }
    }

    /// Returns the error from applying the latest version, or an empty string on success. Returns
    /// `None` while the agent still uses its local configuration file.
    pub(super) fn outcome(&self) -> Option<String> {
        let (version, error) = (self.report.config_version, &self.report.error);
        (version > 0 || !error.is_empty()).then(|| error.clone())
    }

    /// Returns the agent's stage in the rotation of the CA, or `None` if it has no certificate.
    pub(super) fn stage(&self) -> Option<trust::Stage> {
        self.key
            .as_ref()
            .map(|_| trust::Stage(self.report.key_stage))
    }
}

/// Returns the time at which an agent counts as frozen, if it has promised to repeat its report.
pub(super) fn report_due(last: &v1::FollowRequest) -> Option<tokio::time::Instant> {
    const SILENCE_MAX: Duration = Duration::from_secs(4);
    last.repeats
        .then(|| tokio::time::Instant::now() + SILENCE_MAX)
}

pub(super) async fn next_report(
    incoming: &mut tonic::Streaming<v1::FollowRequest>,
    due: Option<tokio::time::Instant>,
) -> Result<Option<v1::FollowRequest>, tonic::Status> {
    match due {
        Some(due) => {
            let report = tokio::time::timeout_at(due, incoming.message()).await;
            report.map_err(|_| tonic::Status::deadline_exceeded("the agent is silent"))?
        }
        None => incoming.message().await,
    }
}

/// Truncates a report to bound its memory use, and drops unneeded or invalid fields.
fn bounded(mut report: v1::FollowRequest) -> v1::FollowRequest {
    let fault = report.client_fault.iter_mut();
    let texts = fault.flat_map(|it| [&mut it.address, &mut it.text]);
    for error in texts.chain([
        &mut report.error,
        &mut report.key_error,
        &mut report.software,
    ]) {
        if let Some((end, _)) = error.char_indices().nth(ERROR_MAX) {
            error.truncate(end);
        }
    }
    report.counters.truncate(COUNTERS_MAX);
    report.counters.shrink_to_fit();
    report.names = None;
    report.sockets = None;
    report.load_1m = report.load_1m.filter(|load| load.is_finite());
    report
}

/// Converts a report for the status API.
pub(super) fn to_status(latest: &AgentReport, now: Instant) -> admin::ServerReport {
    let (age, report) = (now.saturating_since(latest.at), &latest.report);
    admin::ServerReport {
        age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
        stale: age > STALE_AFTER,
        client_fault: report.client_fault.clone().map(|it| admin::ClientFault {
            address: it.address,
            port: it.port,
            text: it.text,
        }),
        ..wire::report_to_status(report)
    }
}

/// Returns a notice if the server has not applied the current configuration version, or has a
/// problem with its certificates. Stale reports are ignored, because the agent may have been
/// stopped on purpose.
pub(super) fn notice(
    name: &str,
    latest: &AgentReport,
    group: &[u8],
    in_force: &InForce,
    now: Instant,
) -> Option<String> {
    let (report, wanted) = (&latest.report, in_force.version.0);
    if now.saturating_since(latest.at) > STALE_AFTER {
        return None;
    }
    if !report.error.is_empty() {
        return Some(format!(
            "server {name} cannot apply version {wanted}: {}",
            report.error
        ));
    }
    if !report.key_error.is_empty() {
        return Some(format!("server {name} reports: {}", report.key_error));
    }
    if now.saturating_since(in_force.since) <= IN_FORCE_WITHIN {
        return None;
    }
    if report.config_version == 0 {
        return Some(format!(
            "server {name} uses its own file instead of the current version {wanted}"
        ));
    }
    if report.group != group {
        return Some(format!(
            "server {name} follows ATMs of another group (version {} there): stop those ATMs",
            report.config_version
        ));
    }
    (report.config_version != wanted).then(|| {
        format!(
            "server {name} is at version {}, but the current version is {wanted}",
            report.config_version
        )
    })
}

#[cfg(test)]
mod tests {
    use prost::bytes::Bytes;

    use super::*;

    const GROUP: &[u8] = b"ours";

    fn at(seconds: u64) -> Instant {
        Instant::from_nanos(seconds * 1_000_000_000)
    }

    fn latest(version: u64, error: &str) -> AgentReport {
        AgentReport {
            key: None,
            at: at(100),
            report: v1::FollowRequest {
                group: GROUP.into(),
                config_version: version,
                error: error.into(),
                load_1m: Some(0.5),
                connections: Some(3),
                ..Default::default()
            },
        }
    }

    #[test]
    fn only_lasting_problems_cause_a_notice() {
        let strange = AgentReport {
            report: v1::FollowRequest {
                group: Bytes::from_static(b"theirs"),
                ..latest(9, "").report
            },
            ..latest(9, "")
        };
        for (latest, since, now, expected) in [
            (latest(5, ""), 90, 101, None),
            // An outdated server causes a notice only after `IN_FORCE_WITHIN`.
            (latest(4, ""), 91, 101, None),
            (
                latest(4, ""),
                90,
                101,
                Some("at version 4, but the current version is 5"),
            ),
            (latest(0, ""), 90, 101, Some("its own file")),
            (
                latest(4, "no room"),
                100,
                101,
                Some("cannot apply version 5: no room"),
            ),
            (strange, 90, 101, Some("another group (version 9 there)")),
            // A stale report causes no notice.
            (latest(4, "no room"), 90, 121, None),
        ] {
            let in_force = InForce {
                version: ConfigNumber(5),
                generation: 0,
                since: at(since),
                current: None,
                by_tunnel: Arc::default(),
                draining: Arc::default(),
                leaving: Arc::from([]),
            };
            let text = notice("serv1", &latest, GROUP, &in_force, at(now));
            match (text, expected) {
                (None, None) => {}
                (Some(text), Some(words)) => assert!(
                    text.starts_with("server serv1 ") && text.contains(words),
                    "{text}"
                ),
                (text, expected) => panic!("{text:?} instead of {expected:?}"),
            }
        }
    }

    #[test]
    fn a_report_is_stale_when_four_were_missed() {
        let status_at = |seconds| to_status(&latest(5, ""), at(seconds));
        assert_eq!((status_at(102).age_ms, status_at(102).stale), (2000, false));
        assert!(!status_at(120).stale);
        assert!(status_at(121).stale);
        assert_eq!(status_at(102).connections, Some(3));
    }

    #[test]
    fn reports_are_cut_to_what_is_kept() {
        let report = v1::FollowRequest {
            error: "ü".repeat(ERROR_MAX + 1),
            load_1m: Some(f64::NAN),
            counters: vec![v1::Counter::default(); COUNTERS_MAX + 1],
            ..Default::default()
        };
        let kept = bounded(report);
        assert_eq!(kept.error, "ü".repeat(ERROR_MAX));
        assert_eq!(kept.counters.len(), COUNTERS_MAX);
        assert_eq!(kept.load_1m, None);
    }
}
