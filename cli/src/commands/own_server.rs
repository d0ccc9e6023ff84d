//! `atmctl server self`: drains, enables or removes the server on which it runs.

use proto::admin::v1::change_own_server_request::Action;
use proto::admin::v1::{ChangeOwnServerRequest, ChangeOwnServerResponse};

use super::admin_state::{STAYS_DRAINED, STAYS_ENABLED, describe_drain, poll};
use crate::args::{Format, Global, OwnServerCommand};
use crate::client;
use crate::error::CliError;
use crate::output::{self, printable};

pub(super) async fn run(global: &Global, command: &OwnServerCommand) -> Result<(), CliError> {
    let mut request = ChangeOwnServerRequest::default();
    let (action, comment, time, what) = match command {
        OwnServerCommand::Drain {
            service,
            drain,
            comment,
        } => {
            request.service = service.clone().unwrap_or_default();
            request.deadline_ms = drain.deadline_ms();
            let action = if drain.all {
                Action::DrainAll
            } else {
                Action::Drain
            };
            (
                action,
                comment,
                drain.wait.time(drain.deadline),
                describe_drain(*drain),
            )
        }
        OwnServerCommand::Enable {
            service,
            wait,
            comment,
        } => {
            request.service = service.clone().unwrap_or_default();
            let what = "gets new connections again, if it is healthy".to_owned();
            (Action::Enable, comment, wait.time(None), what)
        }
        OwnServerCommand::Remove { comment } => {
            let what = "is removed; `atmctl leave` undoes the rest of its setup".to_owned();
            (Action::Remove, comment, None, what)
        }
    };
    let question = ChangeOwnServerRequest {
        service: request.service.clone(),
        ..Default::default()
    };
    (request.action, request.comment) = (action.into(), comment.text());
    let done = call(global, &request).await?;
    let server = printable(&done.server);
    match global.output {
        Format::Json => output::print_json(&done)?,
        Format::Table => output::print(&format!("{server} {what}\n"))?,
    }
    let Some(time) = time else {
        return Ok(());
    };
    let reasons = async || match call(global, &question).await {
        Ok(now) if action == Action::Enable => Ok(now.until_serving),
        Ok(now) => Ok(now.until_drained),
        // Keep waiting through a failover.
        Err(error) => Ok(vec![error.to_string()]),
    };
    let (then, state) = match action == Action::Enable {
        true => (STAYS_ENABLED, "serving"),
        false => (STAYS_DRAINED, "drained"),
    };
    poll(time, then, reasons).await?;
    match global.output {
        Format::Json => Ok(()),
        Format::Table => output::print(&format!("{state}: {server}\n")),
    }
}

async fn call(
    global: &Global,
    request: &ChangeOwnServerRequest,
) -> Result<ChangeOwnServerResponse, CliError> {
    let reply = client::change(global, async |mut admin| {
        Ok(admin.change_own_server(request.clone()).await?.into_inner())
    });
    reply.await
}
