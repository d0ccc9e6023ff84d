//! `atmctl pki rotate`: replaces the certificate authority of a running cluster (ADR-0048).

use std::time::{Duration, Instant};

use proto::admin::v1::{LaggingHost, RotateAuthorityRequest, RotateAuthorityResponse};
use tokio::time::sleep;
use trust::Stage;

use crate::args::{Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The default time that the hosts get for one step. A server reports every 5 s, and repeats a
/// failed renewal after 10 s.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The time after which a step names the hosts that it waits for.
const SLOW_AFTER: Duration = Duration::from_secs(12);

/// The number of hosts that a message names.
const NAMED_MAX: usize = 10;

const STEPS: [&str; 3] = [
    "Step 1 of 3: all hosts learn to trust the new authority",
    "Step 2 of 3: all hosts get certificates from the new authority",
    "Step 3 of 3: all hosts stop trusting the old authority",
];

pub(super) async fn run(global: &Global, skip_absent: bool) -> Result<(), CliError> {
    let mut request = RotateAuthorityRequest::default();
    let first = call(global, &request).await?;
    let absent = Vec::from_iter(first.lagging.iter().filter(|it| it.is_absent).cloned());
    if !absent.is_empty() && !skip_absent {
        return Err(CliError::Refused(format!(
            "some hosts would be locked out:{}\nStart them, or remove them from the configuration. \
             Use --skip-absent for servers without atmd, and for hosts that will join again.",
            describe(&absent)
        )));
    }
    request.without = absent.into_iter().map(|it| it.name).collect();
    // Finish the last step of an interrupted rotation, and do not begin another.
    let is_ending =
        !Stage(first.stage).is_rotating() && first.lagging.len() > request.without.len();
    request.goal = if is_ending {
        first.stage
    } else {
        first.next_goal
    };
    let (mut stage, mut since, mut has_named) = (None, Instant::now(), false);
    loop {
        let reply = call(global, &request).await?;
        if stage.replace(reply.stage) != Some(reply.stage) {
            (since, has_named) = (Instant::now(), false);
            let left = usize::try_from(request.goal.saturating_sub(reply.stage));
            if let Some(step) = left.ok().and_then(|left| STEPS.iter().rev().nth(left)) {
                output::log(format_args!("{step}"));
            }
        }
        if reply.lagging.is_empty() && reply.stage >= request.goal {
            return report(global, &request.without);
        }
        if since.elapsed() >= global.timeout_or(STEP_TIMEOUT) {
            return Err(CliError::Setup(format!(
                "the rotation is unfinished; it waits for:{}\nThe cluster works as before. Run the \
                 command again to continue.",
                describe(&reply.lagging)
            )));
        }
        if since.elapsed() >= SLOW_AFTER && !std::mem::replace(&mut has_named, true) {
            output::log_verbatim(&format!("Waiting for:{}\n", describe(&reply.lagging)));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn call(
    global: &Global,
    request: &RotateAuthorityRequest,
) -> Result<RotateAuthorityResponse, CliError> {
    let call = async |mut admin: client::Admin| admin.rotate_authority(request.clone()).await;
    Ok(client::change(global, call).await?.into_inner())
}

/// Lists hosts and their reasons, each after a line break.
fn describe(hosts: &[LaggingHost]) -> String {
    let mut text = String::new();
    for host in hosts.iter().take(NAMED_MAX) {
        let why = match host.why.as_str() {
            "" => "it has not taken the step yet: see its log",
            why => why,
        };
        text += &format!("\n  {}: {}", host.name, output::printable(why));
    }
    if hosts.len() > NAMED_MAX {
        text += &format!("\n  and {} more", hosts.len() - NAMED_MAX);
    }
    text
}

fn report(global: &Global, skipped: &[String]) -> Result<(), CliError> {
    if global.output == Format::Json {
        return output::print_json(&serde_json::json!({ "skipped": skipped }));
    }
    let mut text = "The cluster has a new certificate authority. Back up cluster.key again.\n\
                    Join tokens and the keys of users and parts no longer work: create new ones.\n"
        .to_owned();
    if !skipped.is_empty() {
        let names = skipped.join(", ");
        text += &format!("Skipped, and locked out if they run atmd: {names}\n");
    }
    output::print(&text)
}
