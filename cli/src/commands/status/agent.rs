//! Renders the status of a host that is only a server.

use proto::admin::v1;
use proto::admin::v1::assessment::Level;

use super::{ABSENT, fields, problems, servers};
use crate::commands::check;
use crate::output::some_of;
use crate::table::Cell;

/// The maximum number of VIPs listed. The JSON output has all of them.
const VIPS_MAX: usize = 8;

pub(super) fn render(
    status: &v1::GetStatusResponse,
    agent: &v1::AgentStatus,
    color: bool,
) -> String {
    let assessment = check::assessment(status);
    let verdict = match assessment.level() {
        Level::Ok => "this server is set up, and connected to all ATMs",
        Level::Warning | Level::Unspecified => "this server needs attention",
        Level::Critical => "this server cannot serve some clients",
    };
    let mut text = problems::headline(assessment.level(), verdict, color);
    for problem in &assessment.problems {
        text += &problems::item(&problem.text, problem.level(), color);
    }
    let list = |names: &[String]| match names {
        [] => Cell::from("none"),
        names => some_of(names, VIPS_MAX).into(),
    };
    let version = match status.config_version {
        0 => "this host's own file".to_owned(),
        version => format!("version {version}"),
    };
    let report = status.servers.first().and_then(|it| it.report.as_ref());
    let connections = report.and_then(|report| report.connections);
    let lines = [
        (
            "Server:",
            crate::output::or_dash(&status.answered_by).into(),
        ),
        ("Configuration:", version.into()),
        ("VIPs:", list(&agent.vips)),
        ("Connected to:", list(&agent.connected_atms)),
        (
            "Connections:",
            connections.map_or_else(|| ABSENT.into(), Cell::from),
        ),
    ];
    text += &format!("\n{}", fields(&lines, color));
    let mut table = servers(status);
    // Only the ATMs count the connections of each service.
    table.hide(&["CONNECTIONS", "IDLE"]);
    if !table.is_empty() {
        text += &format!("\n{}", table.render(color));
    }
    text
}
