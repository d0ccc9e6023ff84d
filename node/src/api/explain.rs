//! Explains why a server does or does not get new connections.
//!
//! The route and the neighbour entry come from each ATM that forwards to the server. Health
//! verdicts come from all ATMs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use conf::Agent;
use dataplane::EngineSnapshot;
use dataplane_core::{MacAddr, Outlier, ServiceCount, Verdict};
use model::health::judge::DownReason;
use model::health::{AGENT_GONE_REASON, CheckTarget, HOST};
use model::ids::ServerId;
use model::state::State;
use proto::admin::v1;
use proto::admin::v1::server_fact::Effect;
use tonic::Status;

use super::fan_out::{Answer, Link};
use super::relay::remote;
use super::{Api, convert, errors};
use crate::forwarding::dataplane::ServerRoute;
use crate::server_state::SECOND_PRIMARY;

/// The interval between the two counter samples from which the frame rate is computed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for fetching facts from another ATM.
const FACTS_TIMEOUT: Duration = Duration::from_secs(3);

/// The topics whose facts may differ between forwarding ATMs.
const LOCAL_TOPICS: [&str; 5] = ["route", "neighbour", "handshakes", "limit", "packets"];

/// Lists every fact that decides whether a server gets new connections.
pub(super) async fn explain_server(
    api: &Api,
    request: v1::ExplainServerRequest,
) -> Result<v1::ExplainServerResponse, Status> {
    let (node, dataplane) = (&api.node, &api.dataplane);
    let (health, servers) = (&api.health, &api.servers);
    let (state, _) = node.state_machine.state();
    let name = convert::server_name(&state, &request.server);
    if name.is_empty() {
        return Err(errors::invalid_field("server", "a server's name is needed"));
    }
    convert::known_server(&state, &name)?;
    convert::known_service(&state, &request.service)?;
    if !request.local && !node.has_leader_lease() {
        return Err(errors::try_again("no ATM is active"));
    }
    let engine = dataplane.engine();
    let gone = |gone: dataplane::Gone| errors::try_again(gone.to_string());
    let before = engine.snapshot().await.map_err(gone)?;
    let mut atms = forwarders_to(&state, &name);
    let own_name = atms.take(node.local.name.as_str());
    atms.retain(|_| !request.local);
    let atms = atms.into_iter().map(str::to_owned).collect();
    let question = v1::ExplainServerRequest {
        local: true,
        ..request.clone()
    };
    let fan_out = &api.forwarders.fan_out;
    let limits = (Link::Kept, FACTS_TIMEOUT);
    let others = fan_out.ask(atms, question, limits, remote!(explain_server));
    let (others, ()) = tokio::join!(others, tokio::time::sleep(SAMPLE_INTERVAL));
    let now = engine.snapshot().await.map_err(gone)?;

    let health = health.details();
    let mut known = convert::servers(&state, &now.loads, &health, node.unix_ms());
    servers.add_reports(&mut known);
    // After a `Server` line changes, the old entry remains for as long as it has connections.
    let all = known.into_iter().zip(state.servers());
    let named = all.filter(|(server, _)| server.name == name);
    let Some((server, (id, entry))) = named.max_by_key(|(_, (_, entry))| entry.configured) else {
        return Err(errors::try_again("the configuration has just changed"));
    };
    let route = dataplane.route_to(entry.address).await;
    let mac = match route {
        ServerRoute::Via(next_hop) => {
            let lookup = engine.read(move |forwarder, _| forwarder.next_hop(next_hop));
            lookup.await.map_err(gone)?
        }
        ServerRoute::Local | ServerRoute::Unreachable => None,
    };

    let latest = health.reasons.get(&CheckTarget::new(*id, HOST));
    let is_gone = latest.is_some_and(|(latest, _)| latest.down == Some(DownReason::AgentGone));
    let config = state.current().map(|it| &it.config);
    let is_pinged =
        config.is_some_and(|all| all.servers.iter().any(|it| it.name == name && !it.noping));
    let whole = server_facts(&server, is_pinged, is_gone, (entry.address, route), mac);
    let whole = with_others(whole, own_name, "", &others);
    let services = server.services.iter();
    let mut names: Vec<&str> = services.map(|service| service.name.as_str()).collect();
    if !request.service.is_empty() {
        names = vec![&request.service];
    }
    let mut response = v1::ExplainServerResponse {
        server: name.clone(),
        atm: node.local.name.clone(),
        facts: whole.clone(),
        conclusions: Vec::new(),
    };
    let (earlier, later) = (before.verdicts.by_service(), now.verdicts.by_service());
    for service in names {
        let frames = describe_frames(&state, (*id, service), &earlier, &later);
        let offer = server.services.iter().find(|offer| offer.name == service);
        let has_check = |it: &conf::Service| {
            it.name == service && it.check_lines().any(|line| *line.agent != Agent::None)
        };
        let is_checked = config.is_some_and(|all| all.services.iter().any(has_check));
        let mut facts = match offer {
            Some(offer) => service_facts(offer, is_checked, &frames),
            None => vec![fact(
                service,
                "weight",
                Effect::Blocks,
                "no AddServer line of a ServerPool that a VirtualHost uses offers it",
            )],
        };
        facts.extend(handshake_facts(&state, (*id, service), &now.outliers));
        facts.extend(limit_facts(&state, (*id, service), &now));
        if let Some(other) = state.availability().held_back_by(*id, service) {
            let text = format!("it gets no new clients of {other}, which shares them");
            facts.push(fact(service, "sticky group", Effect::Blocks, text));
        }
        let facts = with_others(facts, own_name, service, &others);
        let is_chosen = state.availability().rotations().any(|(at, _, rotation)| {
            let mut share = rotation.share.iter();
            state.catalog().offered_as(at) == service
                && share.any(|(server, weight)| server == id && *weight > 0)
        });
        let mut limits = facts.iter().filter(|it| it.topic == "limit").peekable();
        let is_full = limits.peek().is_some() && limits.all(|it| it.effect() == Effect::Limits);
        let all = whole.iter().chain(&facts);
        let conclusion = conclusion(&name, service, is_chosen && !is_full, all);
        response.conclusions.push(conclusion);
        response.facts.extend(facts);
    }
    if response.conclusions.is_empty() {
        let why = "no AddServer line of a ServerPool that a VirtualHost uses has it";
        response
            .conclusions
            .push(format!("{name} gets no new connections: {why}"));
    }
    Ok(response)
}

/// Returns the names of the ATMs that serve a VIP of this server.
fn forwarders_to<'s>(state: &'s State, server: &str) -> BTreeSet<&'s str> {
    let is_named = |id: ServerId| state.servers().get(&id).is_some_and(|it| it.name == server);
    let services = state.services().iter().filter(|(id, _)| {
        let offered = state.catalog().offered(**id).into_iter();
        let offered = offered.map(|(server, _)| server);
        let fallbacks = state.catalog().fallbacks(**id).iter().copied();
        offered.chain(fallbacks).any(is_named)
    });
    let atms = services.flat_map(|(_, entry)| state.leases().forwarders_of(entry.vip));
    atms.collect()
}

/// Replaces ATM-specific facts with those from each forwarding ATM, labelled with its name.
/// `own_name` is set if this ATM also forwards. An empty `service` means the whole server.
fn with_others(
    own: Vec<v1::ServerFact>,
    own_name: Option<&str>,
    service: &str,
    others: &[Answer<v1::ExplainServerResponse>],
) -> Vec<v1::ServerFact> {
    // If no other ATM forwards, the facts need no labels, because the response already names this
    // ATM.
    if others.is_empty() {
        return own;
    }
    let is_local = |fact: &v1::ServerFact| LOCAL_TOPICS.contains(&fact.topic.as_str());
    let (own, mut facts): (Vec<_>, Vec<_>) = own.into_iter().partition(is_local);
    let mut by_atm = Vec::from_iter(own_name.map(|atm| (atm, &own)));
    for (atm, answer) in others {
        match answer {
            Ok(response) => by_atm.push((atm.as_str(), &response.facts)),
            Err(why) if service.is_empty() => {
                let text = format!("{atm} could not be asked: {why}");
                facts.push(fact("", "route", Effect::Limits, text));
            }
            Err(_) => {}
        }
    }
    by_atm.sort_by_key(|(atm, _)| *atm);
    for topic in LOCAL_TOPICS {
        for (atm, known) in &by_atm {
            let known = known.iter();
            let meant = known.filter(|it| it.topic == topic && it.service == service);
            facts.extend(meant.map(|it| v1::ServerFact {
                text: format!("on {atm}, {}", it.text),
                ..it.clone()
            }));
        }
    }
    facts
}

fn fact(service: &str, what: &str, effect: Effect, text: impl Into<String>) -> v1::ServerFact {
    v1::ServerFact {
        service: service.to_owned(),
        topic: what.to_owned(),
        effect: effect.into(),
        text: text.into(),
    }
}

/// Describes a disabled or draining admin state. Returns `None` if the admin state does not
/// restrict new connections.
fn admin_state_fact(service: &str, admin_state: Option<&v1::AdminState>) -> Option<v1::ServerFact> {
    let admin_state = admin_state?;
    let (effect, what) = match admin_state.mode.as_str() {
        "disabled" | "draining-all" => (Effect::Blocks, "no new connections"),
        "draining" => (
            Effect::Blocks,
            "no new connections but those of its sticky clients",
        ),
        _ => return None,
    };
    let text = format!("{what}, set by {}", admin_state.by);
    Some(fact(service, "admin-state", effect, text))
}

fn server_facts(
    server: &v1::ServerStatus,
    is_pinged: bool,
    is_gone: bool,
    (address, route): (IpAddr, ServerRoute),
    mac: Option<MacAddr>,
) -> Vec<v1::ServerFact> {
    // List causes before their effects.
    let mut facts = Vec::new();
    let (effect, text) = match route {
        ServerRoute::Local => (Effect::None, "it is this ATM's own host".to_owned()),
        ServerRoute::Unreachable => (
            Effect::Blocks,
            format!("the kernel of this ATM has no route to {address}"),
        ),
        ServerRoute::Via(next_hop) if next_hop == address => {
            (Effect::None, "it is in the ATM's own network".to_owned())
        }
        ServerRoute::Via(router) => (Effect::None, format!("by the router {router}")),
    };
    facts.push(fact("", "route", effect, text));
    if server.port != 0 {
        let text = format!("NAT sends its connections to port {}", server.port);
        facts.push(fact("", "port", Effect::None, text));
    }
    if let ServerRoute::Via(next_hop) = route {
        let (effect, text) = match mac {
            Some(mac) => (Effect::None, format!("{next_hop} is at {mac}")),
            None => (
                Effect::Blocks,
                format!("no ARP or neighbour discovery reply from {next_hop}"),
            ),
        };
        facts.push(fact("", "neighbour", effect, text));
    }

    let (effect, text) = match &server.report {
        _ if is_gone && server.down.is_some() => (Effect::Blocks, AGENT_GONE_REASON.to_owned()),
        None => (
            Effect::None,
            "none on the server reports; see `atmctl server setup`".to_owned(),
        ),
        Some(report) if report.stale => (
            Effect::Limits,
            format!("silent for {} s", report.age_ms / 1000),
        ),
        Some(report) if !report.error.is_empty() => (Effect::Blocks, report.error.clone()),
        Some(report) if report.from_file => {
            (Effect::Limits, "it does what its own file says".to_owned())
        }
        Some(report) => (
            Effect::None,
            format!("version {} is in force there", report.config_version),
        ),
    };
    facts.push(fact("", "atmd", effect, text));
    let (effect, text) = match &server.down {
        Some(down) if !is_gone => (Effect::Blocks, down.reason.clone()),
        _ if is_pinged => (Effect::None, "not found to be down".to_owned()),
        _ => (Effect::None, "not asked for (`noping`)".to_owned()),
    };
    facts.push(fact("", "ping", effect, text));
    facts.extend(admin_state_fact("", server.admin_state.as_ref()));
    facts
}

fn service_facts(
    offer: &v1::ServerServiceStatus,
    is_checked: bool,
    frames: &str,
) -> Vec<v1::ServerFact> {
    let name = &offer.name;
    let admin_state = admin_state_fact(name, offer.admin_state.as_ref());
    let mut facts: Vec<_> = admin_state.into_iter().collect();
    let (effect, text) = match (offer.weight, offer.fallback) {
        (_, true) => (
            Effect::Limits,
            "`fallback=`: only while no other server is up".to_owned(),
        ),
        (0, _) => (
            Effect::Blocks,
            "0: only clients that belong to it".to_owned(),
        ),
        _ if offer.backup => (
            Effect::Limits,
            "`backup`: only while no regular server can take them".to_owned(),
        ),
        (weight, _) if offer.slow_start_percent > 0 => (
            Effect::Limits,
            format!("{}% of {weight}, in slow start", offer.slow_start_percent),
        ),
        (weight, _) if offer.canary => (Effect::None, format!("{weight}% of the service")),
        (weight, _) => (Effect::None, weight.to_string()),
    };
    facts.push(fact(name, "weight", effect, text));
    let (effect, text) = match &offer.down {
        Some(down) if offer.healthy => (Effect::Limits, down.reason.clone()),
        Some(down) => (Effect::Blocks, down.reason.clone()),
        None if offer.unchecked => (
            Effect::Limits,
            "no result yet: if this lasts, see the notices in `atmctl status`".to_owned(),
        ),
        None if is_checked => (Effect::None, "passed".to_owned()),
        None => (Effect::None, "none (`none` in its Service line)".to_owned()),
    };
    facts.push(fact(name, "check", effect, text));
    facts.extend(role_fact(offer));
    facts.push(fact(name, "packets", Effect::None, frames));
    facts
}

/// Compares the server's connections at each VIP with its `max-connections=`.
fn limit_facts(
    state: &State,
    (server, service): (ServerId, &str),
    now: &EngineSnapshot,
) -> Vec<v1::ServerFact> {
    let facts = state.services().iter().filter_map(|(id, entry)| {
        let group = state.catalog().server_group(*id)?;
        let mut limits = group.limits.iter().filter(|_| group.name == service);
        let (_, limit) = limits.find(|it| it.0 == server)?;
        let live = now.loads.get(&(*id, server)).map_or(0, |it| it.live);
        let effect = match live < *limit {
            true => Effect::None,
            false => Effect::Limits,
        };
        let text = format!("{live} of {limit} connections at {}", entry.vip);
        Some(fact(service, "limit", effect, text))
    });
    facts.collect()
}

/// Describes the VIPs at which the passive checks have found the server failing.
fn handshake_facts(
    state: &State,
    (server, service): (ServerId, &str),
    outliers: &[Outlier],
) -> Vec<v1::ServerFact> {
    let own = outliers.iter().filter(|outlier| outlier.server == server);
    let facts = own.filter_map(|outlier| {
        let entry = state.services().get(&outlier.service)?;
        let (effect, result) = match outlier.is_kept {
            true => (Effect::Blocks, "but it stays in rotation"),
            false => (Effect::Limits, "so it is only tried from time to time"),
        };
        let text = format!("they do not complete at {}, {result}", entry.vip);
        (state.catalog().offered_as(outlier.service) == service)
            .then(|| fact(service, "handshakes", effect, text))
    });
    facts.collect()
}

/// Describes the server's role in a single-writer service, if it has one.
fn role_fact(offer: &v1::ServerServiceStatus) -> Option<v1::ServerFact> {
    let (effect, text) = match offer.role.as_str() {
        "primary" => (Effect::None, "the primary"),
        "standby" => (Effect::Blocks, "a standby"),
        SECOND_PRIMARY => (Effect::Blocks, "a primary, but not the chosen one"),
        _ => return None,
    };
    Some(fact(&offer.name, "role", effect, text))
}

/// Describes the forwarded and dropped frames of one service on one server.
fn describe_frames(
    state: &State,
    (server, service): (ServerId, &str),
    before: &[ServiceCount],
    now: &[ServiceCount],
) -> String {
    let is_meant = |row: &&ServiceCount| {
        let name = row.labels.service.map(|id| state.catalog().offered_as(id));
        row.labels.server == Some(server) && name == Some(service)
    };
    let forwarded = |rows: &[ServiceCount]| -> u64 {
        let rows = rows.iter().filter(is_meant);
        let rows = rows.filter(|row| row.verdict == Verdict::Transmit);
        rows.map(|row| row.frames).sum()
    };
    let all = forwarded(now);
    let last = all.saturating_sub(forwarded(before));
    let mut text = format!("{all} forwarded, {last} of them in the last second");
    let dropped = now.iter().filter(is_meant);
    let dropped = dropped.filter(|row| matches!(row.verdict, Verdict::Drop(_)));
    text.extend(dropped.map(|row| format!(", {} dropped as {}", row.frames, row.name())));
    text
}

/// States whether the server gets new connections and, if not, which facts prevent it.
fn conclusion<'f>(
    server: &str,
    service: &str,
    is_chosen: bool,
    facts: impl Iterator<Item = &'f v1::ServerFact>,
) -> String {
    let facts: Vec<_> = facts.collect();
    let all = |effect| {
        let meant = facts.iter().filter(|fact| fact.effect() == effect);
        let why: Vec<_> = meant
            .map(|fact| format!("{}: {}", fact.topic, fact.text))
            .collect();
        (!why.is_empty()).then(|| why.join("; "))
    };
    match (is_chosen, all(Effect::Blocks), all(Effect::Limits)) {
        (true, None, None) => format!("{server} gets new connections of {service}"),
        (true, None, Some(limit)) => {
            format!("{server} gets new connections of {service}, but see {limit}")
        }
        (true, Some(obstacle), _)
            if facts
                .iter()
                .all(|it| it.effect() != Effect::Blocks || it.topic == "check") =>
        {
            format!("{server} gets new connections of {service} in panic mode, despite {obstacle}")
        }
        (true, Some(obstacle), _) => format!(
            "{server} is chosen for new connections of {service}, and they fail: {obstacle}"
        ),
        (false, Some(reason), _) | (false, None, Some(reason)) => {
            format!("{server} gets no new connections of {service}: {reason}")
        }
        (false, None, None) => {
            format!("{server} gets no new connections of {service}; ask again in some seconds")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(
        status: &v1::ServerStatus,
        route: ServerRoute,
        mac: Option<MacAddr>,
    ) -> Vec<v1::ServerFact> {
        server_facts(status, true, false, ([10, 1, 0, 11].into(), route), mac)
    }

    fn offered(change: impl FnOnce(&mut v1::ServerServiceStatus)) -> Vec<v1::ServerFact> {
        let mut offer = v1::ServerServiceStatus {
            name: "web".to_owned(),
            healthy: true,
            weight: 1,
            ..Default::default()
        };
        change(&mut offer);
        service_facts(&offer, true, "0 forwarded")
    }

    #[test]
    fn an_obstacle_on_one_forwarding_atm_is_named_with_that_atm() {
        let (well, there) = (Default::default(), ServerRoute::Via([10, 1, 0, 11].into()));
        let broken = v1::ExplainServerResponse {
            facts: whole(&well, ServerRoute::Unreachable, None),
            ..Default::default()
        };
        let others = [("atm2".to_owned(), Ok(broken))];
        // This ATM does not forward to the server, so it needs no neighbour entry.
        let facts = with_others(whole(&well, there, None), None, "", &others);
        assert_eq!(
            conclusion("serv1", "web", true, facts.iter()),
            "serv1 is chosen for new connections of web, and they fail: route: on atm2, the \
             kernel of this ATM has no route to 10.1.0.11"
        );
    }

    #[test]
    fn the_conclusion_names_every_obstacle() {
        let (there, mac) = (
            ServerRoute::Via([10, 1, 0, 11].into()),
            Some(MacAddr([2; 6])),
        );
        let well = v1::ServerStatus::default();
        let finding = |reason: &str| {
            Some(v1::CheckFailure {
                reason: reason.to_owned(),
                ..Default::default()
            })
        };
        let disabled = Some(v1::AdminState {
            mode: "disabled".to_owned(),
            by: "atm2: new disk".to_owned(),
            ..Default::default()
        });
        for (facts, is_chosen, expected) in [
            (
                [whole(&well, there, mac), offered(|_| {})],
                true,
                "serv1 gets new connections of web",
            ),
            (
                [whole(&well, there, None), offered(|_| {})],
                true,
                "serv1 is chosen for new connections of web, and they fail: neighbour: no ARP or neighbour discovery reply from 10.1.0.11",
            ),
            (
                [
                    whole(&well, ServerRoute::Unreachable, None),
                    offered(|_| {}),
                ],
                true,
                "serv1 is chosen for new connections of web, and they fail: route: the kernel of this ATM has no route to 10.1.0.11",
            ),
            (
                [
                    whole(&well, there, mac),
                    offered(|offer| {
                        (offer.healthy, offer.down) = (false, finding("refused"));
                        offer.admin_state = disabled;
                    }),
                ],
                false,
                "serv1 gets no new connections of web: admin-state: no new connections, set by atm2: new disk; check: refused",
            ),
            (
                [
                    whole(&well, there, mac),
                    offered(|offer| offer.down = finding("refused")),
                ],
                true,
                "serv1 gets new connections of web, but see check: refused",
            ),
            (
                [
                    whole(&well, there, mac),
                    offered(|offer| offer.fallback = true),
                ],
                false,
                "serv1 gets no new connections of web: weight: `fallback=`: only while no other server is up",
            ),
        ] {
            let found = conclusion("serv1", "web", is_chosen, facts.iter().flatten());
            assert_eq!(found, expected);
        }
    }
}
