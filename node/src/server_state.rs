//! Decides the state of each server, for the status of an ATM and for that of a server agent.

use std::collections::BTreeMap;

use model::health::{Mode, Role};
use proto::admin::v1::health::{Severity, State};
use proto::admin::v1::{
    AdminState, GetStatusResponse, Health, Member, ServerServiceStatus, ServerStatus,
};

/// The role of a server that claims to be a primary but is not the writer.
pub(crate) const SECOND_PRIMARY: &str = "second-primary";

/// Adds the states of servers and their services. Without an active ATM to ask, the verdicts of the
/// checks may be arbitrarily old, so they are not `known`.
pub(crate) fn add_server_states(servers: &mut [ServerStatus], known: bool) {
    for it in servers {
        let if_known = |health| Some(if known { health } else { Health::default() });
        let offers = Vec::from_iter(it.services.iter().map(|own| offer(it, own, None)));
        it.health = if_known(server(it, &offers));
        for (own, health) in it.services.iter_mut().zip(offers) {
            own.health = if_known(health);
        }
    }
}

/// Adds the states of the members that `status` lists.
pub(crate) fn add_member_states(status: &mut GetStatusResponse) {
    // A removed server may have the name of a configured one.
    let (removed, configured) = status
        .servers
        .iter()
        .partition::<Vec<_>, _>(|it| it.removed);
    let servers = removed.into_iter().chain(configured);
    let servers = BTreeMap::from_iter(servers.map(|it| (&it.name, it)));
    let hosts = status.virtual_hosts.iter_mut();
    for service in hosts.flat_map(|host| &mut host.services) {
        let name = match service.offered_as.is_empty() {
            true => &service.name,
            false => &service.offered_as,
        };
        for member in &mut service.members {
            let server = servers.get(&member.server).filter(|_| !member.removed);
            let found = server.and_then(|it| Some((*it, it.service(name)?)));
            member.health = Some(match found {
                _ if status.active.is_none() => Health::default(),
                Some((server, own)) => offer(server, own, Some(member)),
                None => removed_server(),
            });
        }
    }
}

/// Judges one service of a server, at all VIPs or at that of `member`.
fn offer(server: &ServerStatus, own: &ServerServiceStatus, member: Option<&Member>) -> Health {
    let failure = server.down.as_ref().or(own.down.as_ref());
    let failure = failure.map_or("", |it| &it.reason);
    let is_up = member.map_or(own.healthy, |it| it.up || (own.fallback && own.healthy));
    if own.removed && member.is_none() {
        return removed_server();
    }
    if !is_up {
        return health(State::Down, Severity::Failed, failure);
    }
    if member.is_none() && own.down.is_some() {
        return health(State::Partly, Severity::Failed, failure);
    }
    let mut orders = own.admin_state.iter().chain(&server.admin_state);
    if let Some(found) = out_of_rotation(&own.mode, orders.find(|it| !it.mode.is_empty())) {
        return found;
    }
    let (state, severity) = match own.role.as_str() {
        _ if own.unchecked => (State::Unchecked, Severity::Limited),
        SECOND_PRIMARY => (State::SecondPrimary, Severity::Limited),
        role if role == Role::Primary.as_str() => (State::Primary, Severity::Good),
        role if role == Role::Standby.as_str() => (State::Standby, Severity::Spare),
        _ if own.fallback => (State::Fallback, Severity::Spare),
        _ if own.backup => (State::Backup, Severity::Spare),
        _ if member.map_or(own.weight, |it| it.weight) == 0 => {
            return health(State::Up, Severity::Limited, "it has weight 0");
        }
        _ => (State::Up, Severity::Good),
    };
    let reason = match own.slow_start_percent {
        0 if own.canary => format!("canary: it gets {}% of the new connections", own.weight),
        0 => String::new(),
        percent => format!("slow start: it has {percent}% of its weight"),
    };
    health(state, severity, &reason)
}

/// Judges a server by its worst service.
fn server(server: &ServerStatus, offers: &[Health]) -> Health {
    let all = server.services.iter().zip(offers);
    let kept = Vec::from_iter(all.filter(|(own, _)| !own.removed));
    if server.removed || (kept.is_empty() && !offers.is_empty()) {
        return removed_server();
    }
    if let Some(down) = &server.down {
        return health(State::Down, Severity::Failed, &down.reason);
    }
    let worst = kept.iter().map(|(_, it)| *it).rev();
    let Some(worst) = worst.max_by_key(|it| it.severity()) else {
        let order = server.admin_state.as_ref();
        let ordered = order.and_then(|it| out_of_rotation(&it.mode, order));
        return ordered.unwrap_or_else(|| health(State::Unused, Severity::Spare, ""));
    };
    if kept.iter().all(|(_, it)| *it == worst) && worst.severity() != Severity::Failed {
        return worst.clone();
    }
    let same = kept.iter().filter(|(_, it)| it.severity == worst.severity);
    let state = match worst.state() == State::Down && same.clone().count() < kept.len() {
        true => State::Partly,
        false => worst.state(),
    };
    let explained = same.filter(|(_, it)| !it.reason.is_empty());
    let reasons = Vec::from_iter(explained.map(|(own, it)| format!("{}: {}", own.name, it.reason)));
    health(state, worst.severity(), &reasons.join("; "))
}

/// Returns the state for an effective `mode` that keeps new clients away.
fn out_of_rotation(mode: &str, order: Option<&AdminState>) -> Option<Health> {
    let modes = [
        (Mode::Draining { sticky: true }, State::Draining),
        (Mode::Draining { sticky: false }, State::Draining),
        (Mode::Disabled, State::Disabled),
    ];
    let (_, state) = modes.into_iter().find(|it| it.0.as_str() == mode)?;
    let reason = order.map_or_else(String::new, |it| format!("by {}", it.by));
    Some(health(state, Severity::Limited, &reason))
}

fn removed_server() -> Health {
    let reason = "it only keeps its connections";
    health(State::Removed, Severity::Limited, reason)
}

pub(crate) fn health(state: State, severity: Severity, reason: &str) -> Health {
    Health {
        state: state.into(),
        severity: severity.into(),
        reason: reason.to_owned(),
    }
}
