//! `atmctl switchover`: switches over to another ATM.

use std::time::Duration;

use proto::admin::v1;
use tokio::time::{Instant, timeout_at};

use crate::args::{Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output;

/// The default time to wait for a provider. One run of a `Claim` program may take half of it.
const CLAIM_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) async fn run(global: &Global, request: &v1::SwitchoverRequest) -> Result<(), CliError> {
    let begun = Instant::now();
    let mut done = call(global, request).await?;
    wait_for_provider(global, begun, &mut done).await?;
    match global.output {
        Format::Json => output::print_json(&done),
        Format::Table => {
            let (from, to) = (output::printable(&done.from), output::printable(&done.to));
            if from == to {
                return output::print(&format!("{to} is already active\n"));
            }
            output::print(&format!(
                "{from} switched over to {to} in {} ms\n",
                done.elapsed_ms
            ))
        }
    }
}

async fn call(
    global: &Global,
    request: &v1::SwitchoverRequest,
) -> Result<v1::SwitchoverResponse, CliError> {
    let reply = client::change(global, async |mut admin| {
        Ok(admin.switchover(request.clone()).await?.into_inner())
    });
    reply.await
}

/// Waits until all addresses with a `Claim` line lead to the new ATM, and adds that time to `done`.
/// The timeout runs from `begun`.
async fn wait_for_provider(
    global: &Global,
    begun: Instant,
    done: &mut v1::SwitchoverResponse,
) -> Result<(), CliError> {
    let time = global.timeout_or(CLAIM_TIMEOUT);
    // With the epoch, this request cannot start another switchover.
    let again = v1::SwitchoverRequest {
        to: done.to.clone(),
        epoch: done.epoch,
        ..Default::default()
    };
    while !done.unrouted.is_empty() {
        let (to, addresses) = (&done.to, done.unrouted.join(", "));
        let why = format!("{to} is active, but the provider has yet to route {addresses} to it");
        output::log(format_args!("{}; waiting", output::printable(&why)));
        let asked = Instant::now();
        done.unrouted = match timeout_at(begun + time, call(global, &again)).await {
            Ok(Ok(reply)) => reply.unrouted,
            // The refusal says that nothing was changed, which holds only for the repeated call.
            Ok(Err(CliError::Refused(_))) => {
                return Err(CliError::Setup(format!(
                    "{to} became active, but lost that role before the provider had routed \
                     {addresses} to it; `atmctl events` has the reason"
                )));
            }
            Ok(Err(error)) if begun.elapsed() < time => return Err(error),
            Ok(Err(_)) | Err(_) => return Err(CliError::NotYet { time, why }),
        };
        done.elapsed_ms += u64::try_from(asked.elapsed().as_millis()).unwrap_or_default();
    }
    Ok(())
}
