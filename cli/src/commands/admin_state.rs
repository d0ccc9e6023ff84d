//! `atmctl server drain|enable|disable|weight`: sets a server's admin state.

use proto::admin::v1;
use proto::admin::v1::set_server_state_request::Action;

use crate::args::{AdminStateCommand, Format, Global, ServerSelector, Weight};
use crate::client;
use crate::error::CliError;
use crate::output::{self, printable};

pub(super) async fn run(global: &Global, command: &AdminStateCommand) -> Result<(), CliError> {
    let (target, action, weight, force) = match command {
        AdminStateCommand::Drain { target, all, force } => {
            let action = if *all {
                Action::DrainAll
            } else {
                Action::Drain
            };
            (target, action, None, *force)
        }
        AdminStateCommand::Disable { target, force } => (target, Action::Disable, None, *force),
        AdminStateCommand::Enable { target } => (target, Action::Enable, None, false),
        AdminStateCommand::Weight {
            target,
            weight,
            force,
        } => (target, Action::Weight, weight.given(), *force),
    };
    let ServerSelector {
        name,
        service,
        comment,
    } = target;
    let reply = client::change(global, async |mut admin| {
        let request = v1::SetServerStateRequest {
            expected_revision: 0,
            server: name.clone(),
            service: service.clone().unwrap_or_default(),
            action: action.into(),
            weight: weight.map(u32::from),
            comment: comment.text(),
            followed_by: Vec::new(),
            force,
        };
        Ok(admin.set_server_state(request).await?.into_inner())
    });
    let done = reply.await?;
    match global.output {
        Format::Json => output::print_json(&done),
        Format::Table => output::print(&describe(target, &done, command)),
    }
}

fn describe(
    target: &ServerSelector,
    done: &v1::SetServerStateResponse,
    command: &AdminStateCommand,
) -> String {
    let target = match &target.service {
        Some(service) => format!("{} of {}", printable(service), printable(&target.name)),
        None => printable(&target.name).into_owned(),
    };
    let what = match command {
        AdminStateCommand::Drain { all: false, .. } => {
            "gets no new connections except those of its sticky clients".to_owned()
        }
        AdminStateCommand::Drain { all: true, .. } | AdminStateCommand::Disable { .. } => {
            "gets no new connections".to_owned()
        }
        AdminStateCommand::Enable { .. } => {
            "gets new connections again, if it is healthy".to_owned()
        }
        AdminStateCommand::Weight {
            weight: Weight::Default,
            ..
        } => "has its configured weight again".to_owned(),
        AdminStateCommand::Weight {
            weight: Weight::Given(weight),
            ..
        } => format!("has weight {weight}"),
    };
    let before = if done.changed { "" } else { " (unchanged)" };
    let idle = match done.idle_connections {
        0 => String::new(),
        idle => format!(", and {idle} idle"),
    };
    let orphans = match done.orphans {
        true => {
            "it may also have silent connections from before a failover, which are not counted\n"
        }
        false => "",
    };
    format!(
        "{target} {what}{before}; {} connections left{idle}\n{orphans}",
        done.connections
    )
}
