//! Adds a server to the text of the current version, or removes one.

use std::collections::{BTreeMap, BTreeSet};

use conf::{Document, NewServer};
use proto::admin::v1;
use tonic::Status;

use super::{Api, config, errors};

pub(super) async fn add(
    api: &Api,
    request: v1::AddServerRequest,
) -> Result<v1::AddServerResponse, Status> {
    let word = |field: &str, text: &str| {
        conf::parse_word(text).map_err(|why| errors::invalid_field(field, &why))
    };
    let given = |field: &str, text: &str| (!text.is_empty()).then(|| word(field, text)).transpose();
    let narrow = |field: &str, number: Option<u32>| {
        let narrowed = number.map(u16::try_from).transpose();
        narrowed.map_err(|_| errors::invalid_field(field, "at most 65535"))
    };
    let services = request.services.iter().map(|it| word("services", it));
    let server = NewServer {
        name: word("name", &request.name)?,
        host: given("host", &request.host)?,
        like: given("like", &request.like)?,
        pools: request.pools,
        services: services.collect::<Result<_, _>>()?,
        weight: narrow("weight", request.weight)?,
        method: given("method", &request.method)?,
        port: narrow("port", Some(request.port).filter(|it| *it != 0))?,
    };
    // The hosts of a farm may all be added at once.
    let _turn = api.admission_turn.lock().await;
    let (document, mut change) = edit(api, request.expected_version)?;
    change.source = document.add(&server).map_err(Status::failed_precondition)?;
    change.comment = or_else(request.comment, format!("add server {}", server.name));
    change.dry_run = request.dry_run;
    let result = Some(config::apply_config(api, change).await?);
    Ok(v1::AddServerResponse { result })
}

pub(super) async fn remove(
    api: &Api,
    request: v1::RemoveServerRequest,
) -> Result<v1::RemoveServerResponse, Status> {
    let _turn = api.admission_turn.lock().await;
    let (document, change) = edit(api, request.expected_version)?;
    let found = document.find(&request.server);
    let name = &found.map_err(Status::not_found)?.name;
    let mut change = without(&document, name, change)?;
    let wanted = v1::GetStatusRequest {
        members_max: proto::MEMBERS_MAX,
        select: name.clone(),
        history: false,
    };
    if !request.force
        && let status = api.selected_status(None, &wanted).await?
        && let Some(place) = status.count_leaving(name, &mut BTreeMap::new())
    {
        return Err(Status::failed_precondition(format!(
            "no server would be left to take new connections of {place}: add or enable another \
             one first, or force the removal"
        )));
    }
    change.comment = or_else(request.comment, change.comment);
    change.dry_run = request.dry_run;
    let result = Some(config::apply_config(api, change).await?);
    Ok(v1::RemoveServerResponse { result })
}

/// Returns the current version, and a request without a text that replaces it. `expected` is the
/// version that the caller has seen, or 0.
pub(super) fn edit(api: &Api, expected: u64) -> Result<(Document, v1::ApplyConfigRequest), Status> {
    let (state, _) = api.node.state_machine.state();
    let number = state.config_number();
    if ![0, number.0].contains(&expected) {
        let why = format!("the current version is {number}, not {expected}");
        return Err(Status::aborted(why));
    }
    if state.confirmed_commit().is_some() {
        let why = "the version in force awaits `atmctl config confirm`";
        return Err(Status::failed_precondition(why));
    }
    let version = state.versions().get(&number);
    let document = version.and_then(|it| Document::parse(&it.source, it.hosts.clone()));
    let document = document.ok_or_else(|| Status::internal("the version cannot be edited"))?;
    let change = v1::ApplyConfigRequest {
        expected_version: number.0,
        from_version: number.0,
        ..Default::default()
    };
    Ok((document, change))
}

/// Completes the request of [`edit`] with a text that lacks the server `name`.
pub(super) fn without(
    document: &Document,
    name: &str,
    change: v1::ApplyConfigRequest,
) -> Result<v1::ApplyConfigRequest, Status> {
    let source = document.remove(&BTreeSet::from([name]));
    Ok(v1::ApplyConfigRequest {
        source: source.map_err(Status::failed_precondition)?,
        comment: format!("remove server {name}"),
        ..change
    })
}

fn or_else(given: String, default: String) -> String {
    if given.is_empty() { default } else { given }
}
