//! Lets a server drain, enable and remove itself with its own certificate.
//!
//! Invariant: a server cannot undo `disable`, change a weight, or take the last server from a
//! service.

use futures_util::TryStreamExt;
use model::health::{HOST, Mode, OverrideKey};
use model::server::Names;
use model::state::State;
use proto::admin::v1;
use proto::admin::v1::change_own_server_request::Action;
use proto::admin::v1::set_server_state_request::Action as StateAction;
use tonic::Status;
use trust::Role;

use super::{Api, admin_state, config, errors, servers, shared_lists};
use crate::cluster::rpc::access;
use crate::host::Caller;

pub(super) async fn change(
    api: &Api,
    request: v1::ChangeOwnServerRequest,
) -> Result<v1::ChangeOwnServerResponse, Status> {
    let lines = own_lines(api)?;
    let action = match request.action() {
        Action::Unspecified => return report(api, lines, &request.service).await,
        Action::Enable => StateAction::Enable,
        Action::Drain => StateAction::Drain,
        Action::DrainAll => StateAction::DrainAll,
        Action::Remove if request.service.is_empty() => StateAction::DrainAll,
        Action::Remove => return Err(errors::invalid_field("service", "not with ACTION_REMOVE")),
    };
    let name = &lines[0];
    // The servers of a farm may all call at once.
    let turn = api.admission_turn.lock().await;
    // The revision keeps a `disable` from slipping in between this test and the change.
    let (revision, is_disabled) = api.node.read(|state| {
        let mut all = state.overrides().iter();
        let is_disabled = all.any(|(key, it)| {
            lines.contains(&key.server)
                && (request.service.is_empty() || [HOST, &request.service].contains(&&*key.service))
                && it.mode == Some(Mode::Disabled)
        });
        (state.events().last(), is_disabled)
    });
    if is_disabled {
        return Err(Status::failed_precondition(format!(
            "an operator has disabled {name}: run `atmctl server enable {name}` on an ATM"
        )));
    }
    let change = v1::SetServerStateRequest {
        server: name.clone(),
        service: request.service.clone(),
        action: action.into(),
        deadline_ms: request.deadline_ms,
        comment: request.comment.clone(),
        expected_revision: revision,
        ..Default::default()
    };
    admin_state::set_server_state(api, change)
        .await
        .map_err(retry_if_outdated)?;
    if request.action() == Action::Remove {
        remove(api, name).await.map_err(retry_if_outdated)?;
    }
    drop(turn);
    report(api, lines, &request.service).await
}

/// The caller has chosen no revision, so it may simply repeat its call.
fn retry_if_outdated(status: Status) -> Status {
    match status.code() == tonic::Code::Aborted {
        true => errors::try_again("another change came first"),
        false => status,
    }
}

/// Returns the name of the caller's `Server` line, and of its line in the other IP version.
fn own_lines(api: &Api) -> Result<Vec<String>, Status> {
    let who = match access::original_caller() {
        Some(Caller::Certified(who, ..)) if who.role == Role::Server => who,
        Some(_) | None => {
            return Err(Status::failed_precondition(
                "this takes a server's certificate: on an ATM, name the server, as in `atmctl \
                 server drain NAME`",
            ));
        }
    };
    let lines = api.node.read(|state| {
        let version = state.current()?.resolved();
        let line = Names::from_host(Some(who.name()), "", Vec::new()).server(&version)?;
        let (server, service) = (line.name.clone(), HOST.to_owned());
        let key = OverrideKey { server, service };
        let other = admin_state::other_line(state, &api.servers, &key);
        Some([key].into_iter().chain(other).map(|it| it.server).collect())
    });
    let unknown = || format!("the configuration has no server {}", who.name());
    lines.ok_or_else(|| Status::not_found(unknown()))
}

/// Applies the current version without the line `name`. A line in the other IP version only stays
/// drained, because no certificate covers it.
async fn remove(api: &Api, name: &str) -> Result<(), Status> {
    let (document, change) = servers::edit(api, 0)?;
    let request = servers::without(&document, name, change)?;
    // The errors of a configuration quote its lines, which a server may not read.
    let applied = config::apply_config(api, request).await;
    let is_invalid = |status: &Status| status.code() == tonic::Code::InvalidArgument;
    applied.map(drop).map_err(|status| match is_invalid(&status) {
        true => Status::failed_precondition(format!(
            "the configuration is not valid without {name}: try `atmctl server remove {name}` on \
             an ATM"
        )),
        false => status,
    })
}

async fn report(
    api: &Api,
    lines: Vec<String>,
    service: &str,
) -> Result<v1::ChangeOwnServerResponse, Status> {
    let status = api.selected_status(None, &Default::default()).await?;
    let timeout = |state: &State| Some(state.current()?.config.atm_pool.connection_timeout);
    let (idle_after, only) = (
        api.node.read(timeout),
        Some(service).filter(|it| !it.is_empty()),
    );
    let until_drained = status.until_drained(&lines, only, idle_after.unwrap_or_default(), false);
    let mut until_drained = until_drained.unwrap_or_else(|why| vec![why]);
    for server in lines.iter().filter(|it| status.server(it).is_some()) {
        if until_drained.is_empty() && is_still_sending(api, server, service).await? {
            until_drained.push(format!(
                "{server} has closing connections with recent packets"
            ));
        }
    }
    Ok(v1::ChangeOwnServerResponse {
        until_serving: status.until_serving(&lines, only),
        until_drained,
        server: lines.into_iter().next().unwrap_or_default(),
    })
}

async fn is_still_sending(api: &Api, server: &str, service: &str) -> Result<bool, Status> {
    let request = v1::ListConnectionsRequest {
        server: server.to_owned(),
        service: service.to_owned(),
        states: vec!["closing".to_owned()],
        ..Default::default()
    };
    let mut pages = shared_lists::merged(api, request).await?;
    while let Some(page) = pages.try_next().await? {
        if page
            .connections
            .iter()
            .any(v1::Connection::is_still_receiving)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
