//! `atmctl server drain|enable|disable|weight`: orders about servers, which the configuration does not have.

use proto::admin::v1;
use proto::admin::v1::set_server_state_request::Action;

use crate::args::{AdminState, Format, Global, Ordered, Weight};
use crate::client;
use crate::failure::Failure;
use crate::output::{self, printable};

pub(super) async fn run(global: &Global, order: &AdminState) -> Result<(), Failure> {
    let (whom, action, weight) = match order {
        AdminState::Drain { whom, all: false } => (whom, Action::Drain, None),
        AdminState::Drain { whom, all: true } => (whom, Action::DrainAll, None),
        AdminState::Disable { whom } => (whom, Action::Disable, None),
        AdminState::Enable { whom } => (whom, Action::Enable, None),
        AdminState::Weight { whom, weight } => (whom, Action::Weight, weight.given()),
    };
    let Ordered { name, service, why } = whom;
    let reply = client::change(global, async |mut admin| {
        let request = v1::SetServerStateRequest {
            expected_revision: 0,
            server: name.clone(),
            service: service.clone().unwrap_or_default(),
            action: action.into(),
            weight: weight.map(u32::from),
            comment: why.comment(),
        };
        Ok(admin.set_server_state(request).await?.into_inner())
    });
    let done = reply.await?;
    match global.output {
        Format::Json => output::print_json(&done),
        Format::Table => output::print(&sentence(whom, &done, order)),
    }
}

fn sentence(whom: &Ordered, done: &v1::SetServerStateResponse, order: &AdminState) -> String {
    let whom = match &whom.service {
        Some(service) => format!("{} of {}", printable(service), printable(&whom.name)),
        None => printable(&whom.name).into_owned(),
    };
    let what = match order {
        AdminState::Drain { all: false, .. } => {
            "gets no new connections except those of its sticky clients".to_owned()
        }
        AdminState::Drain { all: true, .. } | AdminState::Disable { .. } => {
            "gets no new connections".to_owned()
        }
        AdminState::Enable { .. } => "gets new connections again, if it is healthy".to_owned(),
        AdminState::Weight {
            weight: Weight::Default,
            ..
        } => "has the weight of the configuration".to_owned(),
        AdminState::Weight {
            weight: Weight::Given(weight),
            ..
        } => format!("has weight {weight}"),
    };
    let before = if done.changed { "" } else { ", as before" };
    let idle = match done.idle_connections {
        0 => String::new(),
        idle => format!(", and {idle} idle"),
    };
    format!(
        "{whom} {what}{before}; {} connections left{idle}\n",
        done.connections
    )
}
