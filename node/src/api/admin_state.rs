//! Enables, drains or disables a server, or overrides its weight.

use conf::{Protocol, Scheduler};
use model::command::{Command, Control, Response as Outcome};
use model::health::{AdminState, HOST, OverrideKey};
use model::ids::{ServerId, VirtualServiceId};
use model::level::Level;
use model::state::State;
use proto::admin::v1;
use tonic::Status;

use super::commit::{author, await_linearizable, commit_change, refusal_status};
use super::convert::{Loads, accepting, server_name, sum, unambiguous_server};
use super::{Api, errors};
use crate::real_server::plans::Servers;

/// The maximum length of `followed_by`. Each listed server costs one dry run of the change.
const FOLLOWED_BY_MAX: usize = 1000;

/// The latest deadline of a drain: 30 days.
const DEADLINE_MS_MAX: u64 = 30 * 24 * 3_600_000;

/// Commits the admin state, and returns the number of connections that the server still has.
pub(super) async fn set_server_state(
    api: &Api,
    request: v1::SetServerStateRequest,
) -> Result<v1::SetServerStateResponse, Status> {
    let (node, servers) = (&*api.node, &*api.servers);
    let action = action(&request, node.unix_ms())?;
    if matches!(
        action,
        AdminState::DrainUntil { .. } | AdminState::Percent(_)
    ) && node.read(State::level) < Level::THIRD
    {
        return Err(Status::failed_precondition(
            "a deadline or a percentage needs format level 3: first upgrade and start every ATM",
        ));
    }
    let by = author(node, &request.comment)?;
    // Serialize changes, or two concurrent drains could each assume that the other server stays in
    // rotation.
    let _turn = api.admin_state_turn.lock().await;
    // Catch up first unless this ATM is active. Only the active ATM is guaranteed to have applied
    // all changes from earlier leaders.
    if !request.force && !node.has_leader_lease() {
        await_linearizable(node).await?;
    }
    let (mut state, _) = node.state_machine.state();
    let keys_of = |state: &State, server: &str| {
        unambiguous_server(state, server)?;
        let key = OverrideKey {
            server: server_name(state, server),
            service: request.service.clone(),
        };
        let other = other_line(state, servers, &key).filter(|_| !action.is_weight());
        Ok::<_, Status>(Vec::from_iter([key].into_iter().chain(other)))
    };
    let change_of = |key: &OverrideKey| Control::SetAdminState {
        key: key.clone(),
        action,
        by: by.clone(),
        at_ms: node.unix_ms(),
    };
    let keys = keys_of(&state, &request.server)?;
    for key in keys.iter().filter(|_| !request.force) {
        let change = change_of(key).at_revision(request.expected_revision);
        keep_last_server(&state, &key.server, &change)?;
    }
    if keys.len() > 1 || !request.followed_by.is_empty() {
        let before = state.clone();
        for server in std::iter::once(&request.server).chain(&request.followed_by) {
            for key in keys_of(&before, server)? {
                let outcome = state.apply(Command::Control(change_of(&key)));
                if !matches!(outcome, Outcome::Changed(_)) {
                    return Err(refusal_status(outcome));
                }
            }
        }
        if let Some(service) = lost_service(&before, &state).filter(|_| !request.force) {
            return Err(Status::failed_precondition(format!(
                "no server would be left to take new connections of {service}: name fewer \
                 servers, or use --force"
            )));
        }
    }
    drop(state);
    let late =
        "no quorum committed the change in time; it may still be committed: see atmctl status";
    let (mut changed, mut index) = (false, 0);
    for (key, revision) in keys.iter().zip([request.expected_revision, 0]) {
        let (is_new, at) = commit_change(node, change_of(key).at_revision(revision), late).await?;
        (changed, index) = (changed || is_new, at);
    }
    let usage = api.forwarders.usage().await;
    let loads = usage.sum().loads;
    let (connections, idle_connections) = node.read(|state| connections(state, &loads, &keys));
    let mut names = keys.iter().map(|key| key.server.clone());
    Ok(v1::SetServerStateResponse {
        changed,
        silent_atms: usage.silent_atms(),
        connections,
        idle_connections,
        index,
        orphans: node.read(|state| keys.iter().any(|key| may_have_unsynced(state, key))),
        server: names.next().unwrap_or_default(),
        also: names.next().unwrap_or_default(),
    })
}

/// Returns the key for the `Server` line that has the same host and port in the other IP version.
pub(super) fn other_line(
    state: &State,
    servers: &Servers,
    key: &OverrideKey,
) -> Option<OverrideKey> {
    let mut configured = state.servers().values().filter(|it| it.configured);
    let own = configured.clone().find(|it| it.name == key.server)?;
    let address = servers.other_address(own.address)?;
    let other = configured.find(|it| (it.address, it.port) == (address, own.port))?;
    let other = OverrideKey {
        server: other.name.clone(),
        service: key.service.clone(),
    };
    state.catalog().is_configured(&other).then_some(other)
}

/// Fails if `change` would leave a virtual service with no server that accepts connections.
fn keep_last_server(before: &State, server: &str, change: &Control) -> Result<(), Status> {
    let mut after = before.clone();
    // Ignore a refusal in this dry run. It changes nothing, and the real commit reports the reason.
    let _outcome = after.apply(Command::Control(change.clone()));
    lost_service(before, &after).map_or(Ok(()), |service| {
        Err(Status::failed_precondition(format!(
            "{server} is the last server that takes new connections of {service}: enable another \
             one first, or let an operator use --force"
        )))
    })
}

/// Returns the name of a virtual service that accepts new connections in `before` but not in
/// `after`.
fn lost_service(before: &State, after: &State) -> Option<String> {
    let mut services = before.services().iter();
    let (_, service) = services
        .find(|(id, _)| accepting(after, **id).is_empty() && !accepting(before, **id).is_empty())?;
    Some(format!("{} at {}", service.name, service.vip))
}

fn action(request: &v1::SetServerStateRequest, now_ms: u64) -> Result<AdminState, Status> {
    use v1::set_server_state_request::Action;
    let refused = |field, why| Err(errors::invalid_field(field, why));
    if request.server.is_empty() {
        return refused("server", "a name is needed");
    }
    if request.followed_by.len() > FOLLOWED_BY_MAX {
        return refused("followed_by", "at most 1000 servers");
    }
    if request.weight.is_some() && request.action() != Action::Weight {
        return refused("weight", "only with ACTION_WEIGHT");
    }
    if request.percent != 0 && request.action() != Action::Percent {
        return refused("percent", "only with ACTION_PERCENT");
    }
    let drain = |sticky| match request.deadline_ms {
        None => Ok(AdminState::Drain { sticky }),
        Some(ms @ 0..=DEADLINE_MS_MAX) => Ok(AdminState::DrainUntil {
            sticky,
            until_ms: now_ms + ms,
        }),
        Some(_) => refused("deadline_ms", "at most 30 days"),
    };
    match request.action() {
        Action::Drain => drain(true),
        Action::DrainAll => drain(false),
        _ if request.deadline_ms.is_some() => refused("deadline_ms", "only with a drain"),
        Action::Percent => match u16::try_from(request.percent) {
            Ok(percent @ 1..=99) => Ok(AdminState::Percent(percent)),
            Ok(_) | Err(_) => refused("percent", "from 1 to 99"),
        },
        Action::Unspecified => refused("action", "one is needed"),
        Action::Enable => Ok(AdminState::Enable),
        Action::Disable => Ok(AdminState::Disable),
        Action::Weight => match request.weight.map(u16::try_from).transpose() {
            Ok(weight) => Ok(AdminState::Weight(weight)),
            Err(_) => refused("weight", "from 0 to 65535"),
        },
    }
}

/// Counts the live and idle connections of a server, or of one of its services.
fn connections(state: &State, loads: &Loads, keys: &[OverrideKey]) -> (u64, u64) {
    let loads = loads.iter();
    sum(loads.filter(|((service, server), _)| {
        keys.iter()
            .any(|key| is_named(state, key, *service, *server))
    }))
}

/// Returns true if the server, or one of its services, may be the hashed server of an unsynced
/// connection. A TCP service that has only used round robin has no unsynced connections, because it
/// recorded all connections.
fn may_have_unsynced(state: &State, key: &OverrideKey) -> bool {
    state.services().iter().any(|(service, entry)| {
        let is_ecmp = state.ownership(entry.vip).is_some_and(|it| it.is_ecmp);
        let takes_turns = entry.protocol == Protocol::Tcp
            && !is_ecmp
            && state
                .catalog()
                .settings(*service)
                .is_some_and(|it| it.scheduler == Scheduler::Auto && !it.sticky);
        let hashing = state.hashing(*service);
        let hashing = hashing.filter(|it| it.has_live_unsynced() && (it.is_hashed || !takes_turns));
        let mut servers = hashing.into_iter().flat_map(|hashing| &hashing.current);
        servers.any(|hashed_server| {
            hashed_server.is_hashable && is_named(state, key, *service, hashed_server.server)
        })
    })
}

fn is_named(state: &State, key: &OverrideKey, service: VirtualServiceId, server: ServerId) -> bool {
    let known = state.servers().get(&server);
    let is_same = known.is_some_and(|known| known.name == key.server);
    match key.service.as_str() {
        HOST => is_same || state.catalog().lines_of(server).contains(&key.server),
        named => is_same && state.catalog().offered_as(service) == named,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use model::ids::{Epoch, NodeId};

    use super::*;

    const FILE: &str = "\
        Services\n Service web tcp:80 connect\n Service ftp tcp:21 connect fallback=b\nEndServices\n\
        Servers\n Server a 10.0.0.11 tunnel\n Server b 10.0.0.12 tunnel\nEndServers\n\
        ServerPool p\n AddServer a web/1 ftp/1\n AddServer b web/1\nEndServerPool\n\
        AtmPool atms\n AddAtm 10.0.0.1\nEndAtmPool\n\
        VirtualHost 10.0.0.100\n AddAtmPool atms\n AddServerPool p\nEndVirtualHost\n";

    fn change(server: &str, action: AdminState) -> Control {
        Control::SetAdminState {
            key: OverrideKey {
                server: server.to_owned(),
                service: HOST.to_owned(),
            },
            action,
            by: "root".to_owned(),
            at_ms: 1,
        }
    }

    #[test]
    fn only_a_service_that_may_have_gone_by_hash_warns_of_unsynced_connections() {
        for (service, is_marked, warns) in [
            ("tcp:80 none", false, false),
            ("tcp:80 none", true, true),
            ("tcp:80 none scheduler=maglev", false, true),
            ("udp:80 none", false, true),
        ] {
            let text = FILE.replace("tcp:80 connect", service);
            let mut state = State::default();
            let mut apply = |control| drop(state.apply(Command::Control(control)));
            let begin = |term| Control::BeginEpoch {
                node: NodeId(1),
                name: "10.0.0.1".to_owned(),
                term,
                lease: Duration::from_secs(1),
                above: Epoch(0),
            };
            apply(Control::apply_text(text, BTreeMap::new(), None, "root").unwrap());
            apply(begin(1));
            if is_marked {
                let (epoch, services) = (Epoch(1), (0..4).map(VirtualServiceId).collect());
                apply(Control::MarkHashed { epoch, services });
            }
            apply(begin(2));
            let key = OverrideKey {
                server: "a".to_owned(),
                service: "web".to_owned(),
            };
            assert_eq!(may_have_unsynced(&state, &key), warns, "{service}");
        }
    }

    #[test]
    fn no_action_takes_the_last_server_from_a_service() {
        for action in [
            AdminState::Drain { sticky: true },
            AdminState::Drain { sticky: false },
            AdminState::Disable,
            AdminState::Weight(Some(0)),
        ] {
            let mut state = State::default();
            let config = Control::apply_text(FILE, BTreeMap::new(), None, "root").unwrap();
            let _applied = state.apply(Command::Control(config));
            // The other server remains for `web`, and is the fallback server of `ftp`.
            keep_last_server(&state, "a", &change("a", action)).unwrap();
            let _changed = state.apply(Command::Control(change("a", action)));

            let refusal = keep_last_server(&state, "b", &change("b", action)).unwrap_err();
            assert!(refusal.message().starts_with("b is the last server"));
            keep_last_server(&state, "b", &change("b", AdminState::Weight(Some(5)))).unwrap();

            // Repeating a forced change is allowed, because it removes no further server.
            let _changed = state.apply(Command::Control(change("b", action)));
            keep_last_server(&state, "b", &change("b", action)).unwrap();
        }
    }
}
