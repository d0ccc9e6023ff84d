//! `atmctl atm`: lists, disables, enables and forgets ATMs.

use std::time::{Duration, Instant};

use proto::admin::v1;

use super::{shares, status};
use crate::args::{AtmCommand, Comment, Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output;

/// The traffic has moved once an ATM has forwarded nothing for this long.
const QUIET: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(global: &Global, command: &AtmCommand) -> Result<(), CliError> {
    let (name, force, comment) = match command {
        AtmCommand::List => return status::list_atms(global).await,
        AtmCommand::Disable {
            name,
            comment,
            no_wait,
            wait,
        } => {
            let done = set_state(global, name, false, comment).await?;
            if done.forwards && !no_wait {
                await_quiet(global, &done.name, *wait).await?;
            }
            return Ok(());
        }
        AtmCommand::Enable { name, comment } => {
            return set_state(global, name, true, comment).await.map(drop);
        }
        AtmCommand::Forget {
            name,
            force,
            comment,
        } => (name, *force, comment),
    };
    let reply = client::change(global, async |mut admin| {
        let request = v1::ForgetAtmRequest {
            expected_revision: 0,
            force,
            name: name.clone(),
            comment: comment.text(),
        };
        Ok(admin.forget_atm(request).await?.into_inner())
    });
    let done = reply.await?;
    match global.output {
        Format::Json => output::print_json(&done),
        Format::Table => {
            let name = output::printable(&done.name);
            output::print(&match done.incarnation.as_str() {
                "" => format!(
                    "no data directory of {name} was known; it may start with an empty one\n"
                ),
                known => format!(
                    "data directory {} of {name} is forgotten; start {name} with an empty one\n",
                    output::printable(known)
                ),
            })
        }
    }
}

async fn set_state(
    global: &Global,
    name: &str,
    enabled: bool,
    comment: &Comment,
) -> Result<v1::SetAtmStateResponse, CliError> {
    let reply = client::change(global, async |mut admin| {
        let request = v1::SetAtmStateRequest {
            expected_revision: 0,
            name: name.to_owned(),
            enabled,
            comment: comment.text(),
        };
        Ok(admin.set_atm_state(request).await?.into_inner())
    });
    let done = reply.await?;
    match global.output {
        Format::Json => output::print_json(&done)?,
        Format::Table => {
            let name = output::printable(&done.name);
            let what = match (enabled, done.forwards) {
                (true, false) => "may become active",
                (true, true) => "may become active, and serves addresses again",
                (false, false) => "will not become active; if it is active now, it switches over",
                (false, true) => "will not become active, and gives up its addresses and routes",
            };
            let before = if done.unchanged { " (unchanged)" } else { "" };
            output::print(&format!("{name} {what}{before}\n"))?;
        }
    }
    Ok(done)
}

/// Waits until a disabled ATM has no address and no route, and has forwarded nothing for [`QUIET`].
async fn await_quiet(global: &Global, name: &str, time: Duration) -> Result<(), CliError> {
    let (start, shown) = (Instant::now(), output::printable(name));
    let (mut quiet_since, mut packets, mut logged) = (start, None, String::new());
    loop {
        let status = status::fetch(global).await;
        let status = status.map_err(|error| error.to_string());
        let why = match status.and_then(|status| forwarded(&status, name)) {
            // An ATM without a lease cannot forward.
            Ok(None) => break,
            Ok(Some((now, rate))) if packets.replace(now).is_some_and(|last| last != now) => {
                quiet_since = Instant::now();
                match rate > 0.0 {
                    true => format!("it still forwards {} packets/s", shares::format_rate(rate)),
                    false => "it still forwards packets".to_owned(),
                }
            }
            Ok(Some(_)) if quiet_since.elapsed() >= QUIET => break,
            Ok(Some(_)) => logged.clone(),
            Err(why) => {
                (quiet_since, packets) = (Instant::now(), None);
                why
            }
        };
        if start.elapsed() >= time + QUIET {
            let why = format!("{name} stays disabled, but {why}");
            return Err(CliError::NotYet { time, why });
        }
        if why != logged {
            let why = output::printable(&why);
            output::log(format_args!("waiting for {shown}: {why}"));
        }
        logged = why;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    output::log(format_args!("{shown} forwards nothing, and can be stopped"));
    Ok(())
}

/// Returns an ATM's forwarded packet count and rate, or `None` if it has no lease. Fails with the
/// reason if it still attracts traffic, or if that is unknown.
fn forwarded(status: &v1::GetStatusResponse, name: &str) -> Result<Option<(u64, f64)>, String> {
    if status.active.is_none() {
        return Err("no ATM is active".to_owned());
    }
    let Some(share) = status.shares.iter().find(|share| share.atm == name) else {
        return Ok(None);
    };
    if !share.error.is_empty() {
        return Err(format!("it does not answer: {}", share.error));
    }
    for it in &status.addresses {
        if !it.shared && it.holder == name {
            return Err(format!("it still holds {}", it.address));
        } else if it.announced_by.iter().any(|atm| atm == name) {
            return Err(format!("it still announces {}", it.address));
        }
    }
    let packets = share.traffic.unwrap_or_default().packets();
    Ok(Some((packets, share.packets_per_second)))
}
