//! Converts health reports to and from their gRPC form.

use std::time::Duration;

use model::health::judge::{CheckReport, DownReason};
use model::health::role_votes::RoleReport;
use model::health::{CheckTarget, Role, TEXT_BYTES_MAX};
use model::ids::{ConfigNumber, NodeId, ServerId};
use prost::bytes::Bytes;
use proto::peer::v1;

use super::scripts::Statuses;
use crate::timing::millis;

/// The health report of one ATM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerReport {
    pub(crate) from: NodeId,
    /// The generation of the configuration that the server IDs refer to.
    pub(crate) version: ConfigNumber,
    pub(crate) reports: Vec<CheckReport>,
    pub(crate) roles: Vec<RoleReport>,
    pub(crate) scripts: Statuses,
}

/// Encodes a health report as a gRPC request addressed to the node `target`.
pub(super) fn to_wire(all: PeerReport, group: Bytes, target: u64) -> v1::ReportHealthRequest {
    let observations = all.reports.into_iter().map(|report| {
        let target = report.target;
        v1::HealthObservation {
            server: target.server.0.into(),
            service: target.service,
            vip: target.vip.map(|vip| vip.to_string()).unwrap_or_default(),
            up: report.down.is_none(),
            age_ms: millis(report.age),
            agent_gone: report.down == Some(DownReason::AgentGone),
            not_started: matches!(report.down, Some(DownReason::NotStarted(_))),
            reason: report
                .down
                .map_or_else(String::new, |reason| reason.to_string()),
        }
    });
    let roles = all
        .roles
        .into_iter()
        .map(|RoleReport { target, role, age }| v1::RoleObservation {
            server: target.server.0.into(),
            service: target.service,
            vip: target.vip.map(|vip| vip.to_string()).unwrap_or_default(),
            primary: role == Role::Primary,
            age_ms: millis(age),
        });
    let scripts = all
        .scripts
        .into_iter()
        .map(|(run, ended)| v1::ScriptStatus { run, ended });
    v1::ReportHealthRequest {
        group,
        target,
        from: all.from.0,
        config_version: all.version.0,
        observations: observations.collect(),
        roles: roles.collect(),
        scripts: scripts.collect(),
        endpoints: Vec::new(),
        is_doubt: false,
    }
}

/// Decodes a report. Truncates text to [`TEXT_BYTES_MAX`], and skips entries with an invalid server
/// id or address.
pub(super) fn from_wire(report: v1::ReportHealthRequest) -> PeerReport {
    let observations = report.observations.into_iter();
    let reports = observations.filter_map(|observation| {
        Some(CheckReport {
            target: target(observation.server, observation.service, &observation.vip)?,
            down: match (observation.up, observation.agent_gone) {
                (true, _) => None,
                (false, true) => Some(DownReason::AgentGone),
                (false, false) if observation.not_started => {
                    Some(DownReason::NotStarted(cut(observation.reason)))
                }
                (false, false) => Some(DownReason::CheckFailed(cut(observation.reason))),
            },
            age: Duration::from_millis(observation.age_ms),
        })
    });
    let roles = report.roles.into_iter().filter_map(|observation| {
        Some(RoleReport {
            target: target(observation.server, observation.service, &observation.vip)?,
            role: match observation.primary {
                true => Role::Primary,
                false => Role::Standby,
            },
            age: Duration::from_millis(observation.age_ms),
        })
    });
    let scripts = report
        .scripts
        .into_iter()
        .map(|it| (it.run, it.ended.map(cut)));
    PeerReport {
        from: NodeId(report.from),
        version: ConfigNumber(report.config_version),
        reports: reports.collect(),
        roles: roles.collect(),
        scripts: scripts.collect(),
    }
}

fn target(server: u32, service: String, vip: &str) -> Option<CheckTarget> {
    Some(CheckTarget {
        server: ServerId(u16::try_from(server).ok()?),
        service,
        vip: match vip {
            "" => None,
            vip => Some(vip.parse().ok()?),
        },
    })
}

pub(super) fn cut(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text.shrink_to_fit();
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sent_arrives() {
        let report = CheckReport {
            target: CheckTarget {
                vip: Some([10, 1, 0, 100].into()),
                ..CheckTarget::new(ServerId(7), "web")
            },
            down: Some(DownReason::CheckFailed("refused".to_owned())),
            age: Duration::from_millis(1_500),
        };
        let with = |down| CheckReport {
            down,
            ..report.clone()
        };
        let reports = vec![
            with(None),
            with(Some(DownReason::AgentGone)),
            with(Some(DownReason::NotStarted("no such file".to_owned()))),
            report.clone(),
        ];
        let scripts = Statuses::from([(3, Some("exit status 0".to_owned()))]);
        let roles = [Role::Primary, Role::Standby].map(|role| RoleReport {
            target: report.target.clone(),
            role,
            age: report.age,
        });
        let sent = PeerReport {
            from: NodeId(2),
            version: ConfigNumber(9),
            reports,
            roles: roles.to_vec(),
            scripts,
        };
        let mut wire = to_wire(sent.clone(), Bytes::new(), 1);
        wire.observations.push(v1::HealthObservation {
            server: 70_000,
            ..Default::default()
        });
        assert_eq!(from_wire(wire), sent);
    }
}
