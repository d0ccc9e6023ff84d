//! `atmctl pki rotate`: replaces the certificate authority of a running cluster (ADR-0048).

use std::time::{Duration, Instant};

use model::server::AWAY_MAX;
use proto::admin::v1::{self, LaggingHost, RotateAuthorityRequest, RotateAuthorityResponse};
use tokio::time::sleep;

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
    let absent = wait_for_absent(global, first.lagging).await?;
    if !absent.is_empty() && !skip_absent {
        list("These hosts are absent:", &absent);
        let why = "they would be locked out: start them, or remove them from the configuration; \
                   use --skip-absent for servers without atmd, and for hosts that will get a \
                   certificate by hand";
        return Err(CliError::Refused(why.to_owned()));
    }
    request.without = absent.into_iter().map(|it| it.name).collect();
    request.goal = first.next_goal;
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
            // A skipped host may have come back in time.
            let last = call(global, &RotateAuthorityRequest::default()).await?;
            (request.without).retain(|name| last.lagging.iter().any(|it| it.name == *name));
            if let Err(error) = revoke_tokens(global).await {
                output::log(format_args!(
                    "note: `atmctl token list` may show old tokens: {error}"
                ));
            }
            return report(global, &request.without);
        }
        if since.elapsed() >= global.timeout_or(STEP_TIMEOUT) {
            list("These hosts have not taken the step:", &reply.lagging);
            let why = "the rotation is unfinished, and the cluster works as before: repair or \
                       stop these hosts, and run the command again";
            return Err(CliError::Setup(why.to_owned()));
        }
        if since.elapsed() >= SLOW_AFTER && !std::mem::replace(&mut has_named, true) {
            list("Waiting for:", &reply.lagging);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Gives the absent ones among `hosts` time to reconnect, and returns those that did not.
///
/// A healthy server is absent for some seconds after this ATM has started, and skipping it would
/// lock it out. For that reason, `--timeout` does not shorten the wait.
async fn wait_for_absent(
    global: &Global,
    mut hosts: Vec<LaggingHost>,
) -> Result<Vec<LaggingHost>, CliError> {
    hosts.retain(|host| host.is_absent);
    if !hosts.is_empty() {
        let seconds = AWAY_MAX.as_secs();
        list(&format!("Waiting up to {seconds} s for:"), &hosts);
    }
    let since = Instant::now();
    while !hosts.is_empty() && since.elapsed() < AWAY_MAX {
        sleep(POLL_INTERVAL).await;
        let mut now = call(global, &RotateAuthorityRequest::default())
            .await?
            .lagging;
        now.retain(|host| host.is_absent && hosts.iter().any(|it| it.name == host.name));
        hosts = now;
    }
    Ok(hosts)
}

async fn call(
    global: &Global,
    request: &RotateAuthorityRequest,
) -> Result<RotateAuthorityResponse, CliError> {
    let call = async |mut admin: client::Admin| admin.rotate_authority(request.clone()).await;
    Ok(client::change(global, call).await?.into_inner())
}

/// Removes the join tokens, which ended with the old authority.
async fn revoke_tokens(global: &Global) -> Result<(), CliError> {
    let call = async |mut admin: client::Admin| {
        let listed = admin.list_tokens(v1::ListTokensRequest {}).await?;
        for token in listed.into_inner().tokens {
            let (id, comment) = (token.id, "pki rotate".to_owned());
            admin
                .revoke_token(v1::RevokeTokenRequest { id, comment })
                .await?;
        }
        Ok(())
    };
    client::change(global, call).await
}

fn list(heading: &str, hosts: &[LaggingHost]) {
    let mut text = heading.to_owned();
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
    output::log(format_args!("{text}"));
}

fn report(global: &Global, skipped: &[String]) -> Result<(), CliError> {
    if global.output == Format::Json {
        return output::print_json(&serde_json::json!({ "skipped": skipped }));
    }
    let mut text = "The cluster has a new certificate authority. Back up cluster.key again.\n\
                    Join tokens and the certificates of users and parts no longer work: \
                    create new ones.\n"
        .to_owned();
    if !skipped.is_empty() {
        let names = skipped.join(", ");
        text += &format!("Skipped, and locked out if they run atmd: {names}\n");
    }
    output::print(&text)
}
