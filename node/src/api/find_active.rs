//! Gets the status from the active ATM, because no other can tell whether clients are served.
//!
//! That is normally the leader. But an ATM that was paused or cut off names a leader that has been
//! replaced, perhaps itself. So all ATMs are asked before a status says that none is active.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proto::admin::v1::{GetStatusRequest, GetStatusResponse};
use tonic::{Request, Status};

use super::assessment::add_states;
use super::fan_out::Link;
use super::relay::{self, Leadership, READ_TIMEOUT, remote};
use super::usage::COUNTERS_TIMEOUT;
use super::{Api, history};
use crate::server_state::add_member_states;

/// The time that the other ATMs have. The active one may itself wait for an ATM that is down.
const SEARCH_TIMEOUT: Duration = COUNTERS_TIMEOUT.saturating_add(Duration::from_millis(250));

/// Returns the status of the active ATM or, if none is found, that of the leader or of this ATM.
pub(super) async fn status(
    api: &Api,
    request: &Request<GetStatusRequest>,
) -> Result<GetStatusResponse, Status> {
    let (is_relayed, request) = (relay::is_relayed(request), request.get_ref());
    let mut status = find(api, request, is_relayed).await?;
    // During a rolling upgrade from 0.2.0, the active ATM may send no states.
    if status.atms.iter().any(|atm| atm.health.is_none()) {
        add_states(&mut status);
        add_member_states(&mut status);
    }
    if request.history && !is_relayed {
        let events = api.node.read(|state| state.events().clone());
        history::add(&mut status, &events);
    }
    Ok(status)
}

async fn find(
    api: &Api,
    request: &GetStatusRequest,
    is_relayed: bool,
) -> Result<GetStatusResponse, Status> {
    let status = ask_leader(api, request, is_relayed).await?;
    if status.active.is_some() || is_relayed {
        return Ok(status);
    }
    if !api.node.has_leader_lease()
        && let Some(found) = ask_others(api, request).await
    {
        return Ok(found);
    }
    match api.node.has_leader_lease() {
        true => api.selected_status(None, request).await,
        false => Ok(status),
    }
}

/// Returns the leader's status, or this ATM's own if the request cannot be relayed.
async fn ask_leader(
    api: &Api,
    request: &GetStatusRequest,
    is_relayed: bool,
) -> Result<GetStatusResponse, Status> {
    let obstacle = match relay::leadership(&api.node) {
        Leadership::Other(leader) if !is_relayed => {
            let call = leader.relay(request.clone(), READ_TIMEOUT, remote!(get_status));
            match call.await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) => Some(format!(
                    "the leader could not be asked: {}",
                    status.message()
                )),
            }
        }
        Leadership::Unknown => Some("the ATMs have no leader".into()),
        Leadership::Other(_) | Leadership::Mine => None,
    };
    api.selected_status(obstacle, request).await
}

/// Returns the first status in which another ATM says that it is active.
async fn ask_others(api: &Api, request: &GetStatusRequest) -> Option<GetStatusResponse> {
    // The others close their connections to an ATM that is paused for long, so use new ones.
    let (fan_out, limits) = (&api.forwarders.fan_out, (Link::Own, SEARCH_TIMEOUT));
    let members = api.node.state_machine.members().into_values();
    let others = members.filter(|atm| atm.name != api.node.local.name);
    let mut calls = FuturesUnordered::new();
    for atm in others {
        calls.push(fan_out.ask(vec![atm.name], request.clone(), limits, remote!(get_status)));
    }
    while let Some(answers) = calls.next().await {
        let mut statuses = answers.into_iter().filter_map(|(_, it)| it.ok());
        if let Some(found) = statuses.find(|it| it.active.is_some()) {
            return Some(found);
        }
    }
    None
}
