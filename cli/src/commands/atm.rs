//! `atmctl atm`: lists, disables, enables and forgets ATMs.

use proto::admin::v1;

use super::status;
use crate::args::{AtmCommand, Comment, Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output;

pub(super) async fn run(global: &Global, command: &AtmCommand) -> Result<(), CliError> {
    let (name, comment) = match command {
        AtmCommand::List => return status::list_atms(global).await,
        AtmCommand::Disable { name, comment } => {
            return set_state(global, name, false, comment).await;
        }
        AtmCommand::Enable { name, comment } => {
            return set_state(global, name, true, comment).await;
        }
        AtmCommand::Forget { name, comment } => (name, comment),
    };
    let reply = client::change(global, async |mut admin| {
        let request = v1::ForgetAtmRequest {
            expected_revision: 0,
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
) -> Result<(), CliError> {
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
        Format::Json => output::print_json(&done),
        Format::Table => {
            let name = output::printable(&done.name);
            let what = match enabled {
                true => "may become active",
                false => "will not become active; if it is active now, it switches over",
            };
            let before = if done.unchanged { " (unchanged)" } else { "" };
            output::print(&format!("{name} {what}{before}\n"))
        }
    }
}
