//! Blocks and unblocks clients, and forgets sticky clients.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use model::Prefix;
use model::access::bans::{self, BANS_MAX, Bans};
use model::access::blocks::Block;
use model::command::{BATCH_CHANGES_MAX, Command, Control, Response as Outcome};
use model::connections::ConnectionChange;
use model::connections::sticky::StickyKey;
use model::health::EventKind;
use model::ids::VirtualServiceId;
use model::state::State;
use proto::admin::v1;
use tokio::sync::MutexGuard;
use tonic::Status;

use super::commit::{
    author, await_linearizable, check_revision, commit_change, commit_command, refusal_status,
};
use super::{Api, errors};
use crate::cluster::Node;

/// The allowed duration of a ban that is not permanent, in milliseconds.
const BLOCK_MS: RangeInclusive<u64> = 1_000..=30 * 24 * 3_600_000;

/// Adds or replaces one ban of a network, or ends all of them if `for_ms` is 0.
pub(super) async fn block_clients(
    api: &Api,
    request: v1::BlockClientsRequest,
) -> Result<v1::BlockClientsResponse, Status> {
    let (node, clients) = (&api.node, network("clients", &request.clients)?);
    let (name, by) = (ban_name(&request.ban)?, author(node, &request.comment)?);
    let (_turn, known) = read_block(api, clients).await?;
    let at_ms = node.unix_ms();
    let (mut block, mut is_new) = (None, false);
    if let Some(until_ms) = end(&request, clients, at_ms)? {
        let mut bans = known.as_ref().map_or_else(Bans::new, |it| it.bans(at_ms));
        is_new = bans.insert(name, until_ms) != Some(until_ms);
        if bans.len() > BANS_MAX {
            let why = format!("{clients} already has {BANS_MAX} bans");
            return Err(Status::failed_precondition(why));
        }
        block = Block::from_bans(&bans, &by, at_ms);
    }
    let until_unix_ms = block.as_ref().map_or(0, |it| it.until_ms);
    let change = match block {
        Some(block) => Control::Block { clients, block },
        None => Control::Unblock { clients, by, at_ms },
    };
    let change = change.at_revision(request.expected_revision);
    let (changed, index) = commit_change(node, change, LATE).await?;
    Ok(v1::BlockClientsResponse {
        changed: changed || is_new,
        clients: clients.to_string(),
        until_unix_ms,
        index,
    })
}

/// Ends one ban of a network.
pub(super) async fn lift_ban(
    api: &Api,
    request: v1::LiftBanRequest,
) -> Result<v1::LiftBanResponse, Status> {
    let (node, clients) = (&api.node, network("clients", &request.clients)?);
    let (name, by) = (ban_name(&request.ban)?, author(node, &request.comment)?);
    let (_turn, known) = read_block(api, clients).await?;
    let at_ms = node.unix_ms();
    let mut bans = known.as_ref().map_or_else(Bans::new, |it| it.bans(at_ms));
    let (changed, mut index) = (bans.remove(name).is_some(), 0);
    if changed {
        let change = match Block::from_bans(&bans, &by, at_ms) {
            Some(block) => Control::Block { clients, block },
            None => node.read(|state| state.end_of_block(clients, by, at_ms)),
        };
        (_, index) = commit_change(node, change, LATE).await?;
    }
    let until_ms = node.read(|state| {
        let covering = state.blocks().iter().filter(|(it, _)| it.covers(clients));
        covering.map(|(_, block)| block.until_ms).max()
    });
    Ok(v1::LiftBanResponse {
        changed,
        clients: clients.to_string(),
        until_unix_ms: until_ms.filter(|it| *it > at_ms).unwrap_or(0),
        index,
    })
}

/// Returns the latest block of `clients`. No other request changes it while the guard lives.
async fn read_block(
    api: &Api,
    clients: Prefix,
) -> Result<(MutexGuard<'_, ()>, Option<Block>), Status> {
    let turn = api.block_turn.lock().await;
    await_linearizable(&api.node).await?;
    Ok((
        turn,
        api.node.read(|state| state.blocks().get(&clients).cloned()),
    ))
}

fn ban_name(given: &str) -> Result<&str, Status> {
    match given {
        "" => Ok(bans::UNNAMED),
        name if bans::is_valid_name(name) => Ok(name),
        _ => {
            let why = format!(
                "at most {} bytes on one line, without ; [ ]",
                bans::NAME_BYTES_MAX
            );
            Err(errors::invalid_field("ban", &why))
        }
    }
}

/// Removes sticky clients by committing the same sync records that their expiry would produce.
pub(super) async fn forget_clients(
    node: &Node,
    request: v1::ForgetClientsRequest,
) -> Result<v1::ForgetClientsResponse, Status> {
    let clients = network("clients", &request.clients)?;
    check_revision(node, request.expected_revision).await?;
    let (state, _) = node.state_machine.state();
    let epoch = state.leader_epoch().map(|it| it.epoch).unwrap_or_default();
    let known = sticky_clients(&state, clients, &request.service)?;
    for some in known.chunks(BATCH_CHANGES_MAX) {
        let changes = some.iter().copied().map(ConnectionChange::Unstick);
        let command = Command::connections(epoch, changes.collect());
        let (outcome, _) = commit_command(node, &command, LATE).await?;
        if !matches!(outcome, Outcome::Connections { .. }) {
            return Err(refusal_status(outcome));
        }
    }
    if !known.is_empty() {
        let text = format!("{} in {clients}, by {}", known.len(), author(node, "")?);
        let kind = EventKind::ClientsForgotten;
        node.record_event(kind, text);
    }
    Ok(v1::ForgetClientsResponse {
        forgotten: known.len() as u64,
    })
}

/// Finds the sticky entries for the clients in a network. An entry for an enclosing network, which
/// results from `mask=`, also matches.
fn sticky_clients(state: &State, clients: Prefix, service: &str) -> Result<Vec<StickyKey>, Status> {
    let named = |id: &VirtualServiceId| {
        let entry = state.services().get(id);
        service.is_empty() || entry.is_some_and(|entry| entry.name == service)
    };
    if !state.services().keys().any(named) && !service.is_empty() {
        return Err(Status::not_found(format!("no service named {service}")));
    }
    let known = state.sticky().iter().map(|(key, _server)| key);
    let meant = known.filter(|key| {
        let part = state.sticky_rules().key(key.service, clients.address());
        let mut group = state.sticky_rules().group(key.service).iter();
        group.any(named) && (clients.contains(key.client) || part == Some(*key))
    });
    Ok(meant.collect())
}

/// The error message for a commit that timed out.
const LATE: &str =
    "no quorum committed the change in time; it may still be committed: see atmctl status";

/// Parses a network prefix from the request field named `field`.
fn network(field: &str, text: &str) -> Result<Prefix, Status> {
    let network = text.parse();
    network.map_err(|error| errors::invalid_field(field, &format!("{error}")))
}

/// Parses the optional request field `client`.
pub(super) fn client_filter(text: &str) -> Result<Option<Prefix>, Status> {
    let given = (!text.is_empty()).then(|| network("client", text));
    given.transpose()
}

/// Validates a block request. Returns the expiry time in Unix milliseconds, or `None` to unblock.
fn end(
    request: &v1::BlockClientsRequest,
    clients: Prefix,
    now_ms: u64,
) -> Result<Option<u64>, Status> {
    let narrowest_wide = match clients.address() {
        IpAddr::V4(_) => 7,
        IpAddr::V6(_) => 15,
    };
    match request.for_ms {
        0 if request.ban.is_empty() && !request.permanent => Ok(None),
        time if !BLOCK_MS.contains(&time) => {
            Err(errors::invalid_field("for_ms", "from 1 second to 30 days"))
        }
        _ if clients.length() <= narrowest_wide && !request.wide => {
            Err(Status::failed_precondition(format!(
                "{clients} is a large part of the Internet; if you mean it, say so with `--wide`"
            )))
        }
        _ if request.permanent => Ok(Some(bans::FOREVER_MS)),
        time => Ok(Some(now_ms.saturating_add(time))),
    }
}

/// Lists the blocked networks.
pub(super) fn blocked(state: &State, now_ms: u64) -> Vec<v1::BlockedClients> {
    let blocks = state.blocks().iter();
    let blocked = blocks.map(|(clients, block)| v1::BlockedClients {
        clients: clients.to_string(),
        until_unix_ms: block.until_ms,
        by: block.describe(now_ms),
        at_unix_ms: block.at_ms,
    });
    blocked.collect()
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn wide_blocks_need_confirmation() {
        const HOUR: u64 = 3_600_000;
        for (clients, for_ms, wide, expected) in [
            ("203.0.113.0/24", HOUR, false, Ok(Some(HOUR + 5))),
            ("203.0.113.7", 0, false, Ok(None)),
            ("203.0.113.0/2", HOUR, false, Err(Code::FailedPrecondition)),
            ("203.0.113.0/2", HOUR, true, Ok(Some(HOUR + 5))),
            ("0.0.0.0/0", 0, false, Ok(None)),
            ("10.0.0.0/8", HOUR, false, Ok(Some(HOUR + 5))),
            ("::/0", HOUR, false, Err(Code::FailedPrecondition)),
            ("2001::/16", HOUR, false, Ok(Some(HOUR + 5))),
            ("203.0.113.7", 999, false, Err(Code::InvalidArgument)),
            ("203.0.113.7", 721 * HOUR, true, Err(Code::InvalidArgument)),
        ] {
            let request = v1::BlockClientsRequest {
                clients: clients.to_owned(),
                for_ms,
                wide,
                ..Default::default()
            };
            let found = end(&request, network("clients", clients).unwrap(), 5);
            let found = found.map_err(|status| status.code());
            assert_eq!(found, expected, "{clients} {for_ms}");
        }
        assert_eq!(
            network("clients", "everybody").unwrap_err().code(),
            Code::InvalidArgument
        );
    }
}
