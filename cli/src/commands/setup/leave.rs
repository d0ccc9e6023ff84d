//! `atmctl leave`: undoes `init` or `join` on this host.
//!
//! The key is deleted last, so a command that was interrupted can be repeated.

use proto::admin::v1::GetDigestRequest;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::host::Host;
use super::{POLL_INTERVAL, WAIT_MAX, daemon, progress};
use crate::args::{Format, Global};
use crate::client;
use crate::commands::{config, status};
use crate::error::CliError;
use crate::output::{self, printable};

pub(crate) async fn run(global: &Global, force: bool) -> Result<(), CliError> {
    let host = Host::open()?;
    if host.sign_of_setup().is_none() {
        let why = "this host belongs to no cluster, and nothing was changed";
        return Err(CliError::Setup(why.to_owned()));
    }
    host.check_directories()?;
    let (local, was_member) = (host.local_options(global), host.is_member());
    let agent = status::fetch_any(&local).await.ok();
    let server = agent
        .filter(|it| it.agent.is_some())
        .map(|it| it.answered_by);
    if was_member && !force {
        leave_group(&local, &host).await.map_err(|error| {
            CliError::Setup(format!(
                "{error}; this host is still set up, and --force deletes its certificate and data anyway"
            ))
        })?;
    }
    daemon::stop_for_good()?;
    daemon::run_once("--clean-up")?;
    host.forget_cluster()?;
    if global.output == Format::Json {
        return output::print_json(&json!({ "atm_removed": was_member && !force }));
    }
    let mut text = "This host has left the cluster.\n".to_owned();
    if let Some(name) = server.as_deref().map(printable) {
        text += &format!("On an ATM, run: atmctl server remove {name}\n");
    } else if was_member && force {
        text += "If other ATMs remain, remove this one's AddAtm line with `atmctl config edit`.\n";
    }
    output::print(&text)
}

/// Removes this ATM from the configuration, and waits until the group has let it go.
async fn leave_group(local: &Global, host: &Host) -> Result<(), CliError> {
    // The status would name the active ATM, because a backup relays that call.
    let digest = async |mut admin: client::Admin| admin.get_digest(GetDigestRequest {}).await;
    let name = client::read(local, digest).await?.into_inner().atm;
    config::remove_atm(local, &name).await?;
    progress(format_args!("Removed {name} from the configuration"));
    let time = local.timeout_or(WAIT_MAX);
    let deadline = Instant::now() + time;
    while host.is_member() {
        if Instant::now() > deadline {
            let why = format!("{name} is still a member: see `atmctl status`");
            return Err(CliError::NotYet { time, why });
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
