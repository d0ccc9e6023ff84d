//! `atmctl status --check` and `atmctl wait`: show the cluster's own assessment (ADR-0046) in one
//! line, for monitoring systems and scripts.

use std::time::{Duration, Instant};

use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind;
use proto::admin::v1::{Assessment, GetStatusResponse, Problem};
use serde::Serialize;

use super::status;
use crate::args::{Format, Global, WaitCondition};
use crate::error::CliError;
use crate::output::{self, printable};
use crate::table::Tone;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// After this time, `wait` prints each new reason why it still waits.
const QUIET_FOR: Duration = Duration::from_secs(2);

/// The JSON form of an assessment.
#[derive(Debug, Serialize)]
struct Checked<'a> {
    state: Level,
    why: &'a str,
    problems: &'a [Problem],
}

pub(super) async fn run(global: &Global) -> Result<(), CliError> {
    let assessment = assess(status::fetch_any(global).await);
    show(global, &assessment)?;
    match assessment.level().code() {
        0 => Ok(()),
        code => Err(CliError::Checked(code)),
    }
}

pub(super) async fn wait(
    global: &Global,
    condition: WaitCondition,
    time: Duration,
) -> Result<(), CliError> {
    let (begun, mut shown) = (Instant::now(), String::new());
    let end = begun + time;
    loop {
        let status = status::fetch_any(global).await;
        // A server's own assessment says nothing about the roles of the ATMs.
        if let Ok(status) = &status
            && matches!(condition, WaitCondition::Active | WaitCondition::Whole)
        {
            status::require_atm(status)?;
        }
        let of_parts = status
            .iter()
            .filter(|_| condition == WaitCondition::Serving);
        let of_parts = Vec::from_iter(of_parts.flat_map(|it| it.problems_of_parts()).cloned());
        let assessment = assess(status);
        let mut problems = assessment.problems.iter().chain(&of_parts);
        let why = match problems.find(|problem| prevents(problem, condition)) {
            _ if assessment.level() == Level::Unspecified => assessment.summary,
            // Prefer the summary, because it also names the ATMs that are needed to restore a
            // majority.
            Some(problem) if problem.kind() == Kind::NoActiveAtm => assessment.summary,
            Some(problem) => problem.text.clone(),
            None => return show(global, &assessment),
        };
        if Instant::now() + POLL_INTERVAL > end {
            return Err(CliError::NotYet { time, why });
        }
        if begun.elapsed() >= QUIET_FOR && why != shown && global.output == Format::Table {
            output::log(format_args!("waiting: {}", printable(&why)));
            shown = why;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the assessment in `status`. Its level is unknown if there is none.
pub(super) fn assessment(status: &GetStatusResponse) -> Assessment {
    let missing = || unknown("the response has no assessment: upgrade atmd".to_owned());
    status.assessment.clone().unwrap_or_else(missing)
}

/// Returns the colour in which a verdict is shown.
pub(super) const fn tone(level: Level) -> Tone {
    match level {
        Level::Ok => Tone::Good,
        Level::Warning | Level::Unspecified => Tone::Warning,
        Level::Critical => Tone::Bad,
    }
}

fn assess(status: Result<GetStatusResponse, CliError>) -> Assessment {
    match status {
        Ok(status) => assessment(&status),
        Err(failure) => unknown(failure.to_string()),
    }
}

fn unknown(summary: String) -> Assessment {
    Assessment {
        headline: summary.clone(),
        summary,
        ..Assessment::default()
    }
}

fn show(global: &Global, assessment: &Assessment) -> Result<(), CliError> {
    match global.output {
        Format::Json => output::print_json(&Checked {
            state: assessment.level(),
            why: &assessment.summary,
            problems: &assessment.problems,
        }),
        Format::Table => output::print(&format!("{}\n", printable(&assessment.line()))),
    }
}

/// Returns true if `wait` must keep waiting while this problem exists.
fn prevents(problem: &Problem, condition: WaitCondition) -> bool {
    let kind = problem.kind();
    match condition {
        WaitCondition::Active => kind == Kind::NoActiveAtm,
        WaitCondition::Serving => {
            problem.level() == Level::Critical
                // An ATM that only receives beacons has no information about the servers.
                || matches!(kind, Kind::ServerDown | Kind::ServerUnchecked | Kind::BeaconOnly)
        }
        // A newer atmd may report other problems that make the next restart unsafe.
        WaitCondition::Whole => {
            kind.is_unfit_atm()
                || matches!(
                    kind,
                    Kind::NoActiveAtm
                        | Kind::NoSuccessor
                        | Kind::MembershipChange
                        | Kind::Alone
                        | Kind::OneVoter
                        | Kind::Unspecified
                )
        }
        WaitCondition::Ok => true,
    }
}
