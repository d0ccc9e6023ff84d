//! Enables, drains or disables a server, or overrides its weight.

use model::command::{Control, Response as Outcome};
use model::health::{AdminState, HOST, OverrideKey};
use model::state::State;
use proto::admin::v1;
use tonic::Status;

use super::commit::{author, commit, refusal_status};
use super::convert::{Loads, server_name, sum};
use super::errors;
use crate::cluster::Node;
use crate::forwarding::dataplane::Dataplane;

/// Commits the admin state, and returns the number of connections that the server still has.
pub(super) async fn set_server_state(
    node: &Node,
    dataplane: &Dataplane,
    request: v1::SetServerStateRequest,
) -> Result<v1::SetServerStateResponse, Status> {
    let action = action(&request)?;
    let by = author(node, &request.comment)?;
    let key = OverrideKey {
        server: node.read(|state| server_name(state, &request.server)),
        service: request.service,
    };
    let change = Control::SetAdminState {
        key: key.clone(),
        action,
        by,
        at_ms: node.unix_ms(),
    };
    let late =
        "no quorum committed the change in time; it may still be committed: see atmctl status";
    let (outcome, index) =
        commit(node, change.at_revision(request.expected_revision), late).await?;
    let Outcome::Changed(changed) = outcome else {
        return Err(refusal_status(outcome));
    };
    let snapshot = dataplane.engine().snapshot().await;
    let loads = snapshot.map(|snapshot| snapshot.loads).unwrap_or_default();
    let (connections, idle_connections) = node.read(|state| connections(state, &loads, &key));
    Ok(v1::SetServerStateResponse {
        changed,
        connections,
        idle_connections,
        index,
    })
}

fn action(request: &v1::SetServerStateRequest) -> Result<AdminState, Status> {
    use v1::set_server_state_request::Action;
    let refused = |field, why| Err(errors::invalid_field(field, why));
    if request.server.is_empty() {
        return refused("server", "a name is needed");
    }
    if request.weight.is_some() && request.action() != Action::Weight {
        return refused("weight", "only with ACTION_WEIGHT");
    }
    match request.action() {
        Action::Unspecified => refused("action", "one is needed"),
        Action::Enable => Ok(AdminState::Enable),
        Action::Drain => Ok(AdminState::Drain { sticky: true }),
        Action::DrainAll => Ok(AdminState::Drain { sticky: false }),
        Action::Disable => Ok(AdminState::Disable),
        Action::Weight => match request.weight.map(u16::try_from).transpose() {
            Ok(weight) => Ok(AdminState::Weight(weight)),
            Err(_) => refused("weight", "from 0 to 65535"),
        },
    }
}

/// Counts the live and idle connections of a server, or of one of its services.
fn connections(state: &State, loads: &Loads, key: &OverrideKey) -> (u64, u64) {
    sum(loads.iter().filter(|((service, server), _)| {
        let server = state.servers().get(server);
        let service = state.services().get(service);
        server.is_some_and(|known| known.name == key.server)
            && (key.service == HOST || service.is_some_and(|known| known.name == key.service))
    }))
}
