//! Converts the model's types to the messages of `proto/atm/admin/v1/admin.proto`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

use conf::Diagnostic;
use dataplane_core::{Load, ServiceCount};
use model::PerList;
use model::health::{CheckTarget, HOST, Mode, OverrideKey, Role};
use model::ids::{ServerId, VirtualServiceId};
use model::state::{ServerEntry, ServiceEntry, State};
use proto::admin::v1;
use proto::peer::v1 as peer;
use tonic::Status;

use super::spares::Spares;
use crate::health::HealthDetails;
use crate::server_state::SECOND_PRIMARY;
pub(super) use crate::timing::millis;

pub(super) fn warning(found: &Diagnostic) -> v1::Warning {
    v1::Warning {
        code: found.code.as_str().into(),
        line: u32::try_from(found.line).unwrap_or(u32::MAX),
        column: u32::try_from(found.column).unwrap_or(u32::MAX),
        message: found.message.clone(),
        hint: found
            .help
            .clone()
            .or_else(|| found.label.clone())
            .unwrap_or_default(),
    }
}

/// Builds a warning that does not refer to a position in the file.
pub(super) fn general_warning(code: &str, message: String) -> v1::Warning {
    v1::Warning {
        code: code.into(),
        message,
        ..Default::default()
    }
}

/// Converts an address conflict from the Peer service's message type to the Admin service's.
pub(super) fn conflict(reported: peer::Conflict) -> v1::Conflict {
    use peer::conflict::Claimant;
    let claimant = match reported.claimant() {
        Claimant::Unspecified => v1::conflict::Claimant::Unspecified,
        Claimant::Foreign => v1::conflict::Claimant::Foreign,
        Claimant::Atm => v1::conflict::Claimant::Atm,
    };
    v1::Conflict {
        vip: reported.vip,
        mac: reported.mac,
        claimant: claimant.into(),
        atm: reported.atm,
        first_ms_ago: reported.first_ms_ago,
        last_ms_ago: reported.last_ms_ago,
        claims: reported.claims,
        reported_by: reported.reported_by,
    }
}

/// Expands a short host name, such as `atm2` to `atm2.my.org`. Returns `given` unchanged if it is
/// an exact match, ambiguous or unknown.
pub(super) fn expand_name<'n>(given: &str, known: impl Iterator<Item = &'n str>) -> String {
    let is_meant = |name: &&str| {
        let first = name.split_once('.').map(|(first, _)| first);
        first == Some(given) && name.parse::<IpAddr>().is_err()
    };
    let (mut whole, mut exact) = (Vec::new(), false);
    for name in known {
        exact |= name == given;
        whole.extend(Some(name).filter(is_meant));
    }
    whole.dedup();
    match whole.as_slice() {
        [one] if !exact => (*one).to_owned(),
        _ => given.to_owned(),
    }
}

/// Resolves `given` to a server name. Returns it unchanged if it is ambiguous or unknown.
pub(super) fn server_name(state: &State, given: &str) -> String {
    match Vec::from_iter(servers_called(state, given))[..] {
        [one] => one.to_owned(),
        _ => given.to_owned(),
    }
}

/// Returns the names of the servers that match `given`, which may be a name, a short name (see
/// [`expand_name`]), the host name in a `Server` line, or an address with or without its `port=`.
pub(super) fn servers_called<'s>(state: &'s State, given: &str) -> BTreeSet<&'s str> {
    let names = || state.servers().values().map(|entry| entry.name.as_str());
    let name = expand_name(given, names());
    if let Some(known) = names().find(|known| *known == name) {
        return BTreeSet::from([known]);
    }
    let with_port = given.parse::<SocketAddr>().ok();
    let address = (with_port.map(|at| at.ip()))
        .or_else(|| given.parse().ok())
        .or_else(|| state.current()?.hosts.get(given).copied());
    let there = state.servers().values().filter(|entry| {
        Some(entry.address) == address && with_port.is_none_or(|at| entry.port == Some(at.port()))
    });
    // Prefer configured servers. A removed server that still has connections may have the same
    // address.
    let is_reused = there.clone().any(|entry| entry.configured);
    let there = there.filter(|entry| entry.configured || !is_reused);
    there.map(|entry| entry.name.as_str()).collect()
}

/// Fails with `InvalidArgument` if `given` is an address shared by several servers.
pub(super) fn unambiguous_server(state: &State, given: &str) -> Result<(), Status> {
    let names = Vec::from_iter(servers_called(state, given));
    if names.len() < 2 {
        return Ok(());
    }
    let why = format!(
        "{given} has several servers: name one of {}",
        names.join(", ")
    );
    Err(super::errors::invalid_field("server", &why))
}

/// Fails with `NotFound` for an unknown service. The empty name means all services.
pub(super) fn known_service(state: &State, name: &str) -> Result<(), Status> {
    let known = state.services().values().any(|entry| entry.name == name);
    known_or_empty(state, "service", name, known)
}

/// Fails with `NotFound` for an unknown server. The empty name means all servers.
pub(super) fn known_server(state: &State, name: &str) -> Result<(), Status> {
    unambiguous_server(state, name)?;
    let known = state.servers().values().any(|entry| entry.name == name);
    known_or_empty(state, "server", name, known)
}

fn known_or_empty(state: &State, what: &str, name: &str, known: bool) -> Result<(), Status> {
    if known || name.is_empty() {
        return Ok(());
    }
    let version = state.config_number();
    Err(Status::not_found(format!(
        "no {what} named {name} in version {version}"
    )))
}

/// The names of the dataplane's numeric service and server IDs. Each is empty if there is no ID.
pub(super) struct Names {
    pub(super) service: String,
    /// The service's address and port.
    pub(super) vip: String,
    pub(super) server: String,
}

impl Names {
    pub(super) fn new(
        state: &State,
        service: Option<VirtualServiceId>,
        server: Option<ServerId>,
    ) -> Self {
        let entry = service.and_then(|id| state.services().get(&id));
        let vip = entry.map(|it| SocketAddr::new(it.vip, it.ports.first()));
        let known = server.and_then(|id| state.servers().get(&id));
        Self {
            service: name(service, entry.map(|it| &it.name)),
            vip: vip.map(|it| it.to_string()).unwrap_or_default(),
            server: name(server, known.map(|it| &it.name)),
        }
    }
}

/// Returns the name for an ID. Falls back to the numeric ID, because the dataplane may briefly use
/// an ID that has been removed from the replicated state.
fn name(id: Option<impl Display>, known: Option<&String>) -> String {
    let number = || id.map(|id| format!("number {id}"));
    known.cloned().or_else(number).unwrap_or_default()
}

/// Converts the frame count for one combination of virtual service, server and verdict.
pub(super) fn service_counter(state: &State, row: &ServiceCount) -> v1::ServiceCounter {
    let names = Names::new(state, row.labels.service, row.labels.server);
    v1::ServiceCounter {
        service: names.service,
        vip: names.vip,
        server: names.server,
        verdict: row.name().into(),
        value: row.frames,
    }
}

/// Lists the virtual hosts with their services and connection counts. `find_owner` returns the ATM
/// that owns a floating address, if any.
pub(super) fn virtual_hosts(
    state: &State,
    loads: &Loads,
    find_owner: impl Fn(IpAddr) -> Option<String>,
) -> Vec<v1::VirtualHostStatus> {
    let Some(current) = state.current() else {
        return Vec::new();
    };
    let mut by_host: BTreeMap<&String, Vec<v1::VirtualServiceStatus>> = BTreeMap::new();
    let (mut by_share, mut by_rotation) = (PerList::default(), PerList::default());
    let rotations = state.availability().rotations();
    for (id, entry, rotation) in rotations.filter(|(_, entry, _)| entry.configured) {
        let accepting: &Vec<ServerId> = by_share.get(&rotation.share, || accepting(state, id));
        let spares = *by_rotation.get(&rotation.share, || Spares::count(state, id, &rotation));
        let servers_up = rotation.healthy_servers.len();
        let status = virtual_service(state, loads, (id, entry), accepting, servers_up, spares);
        by_host.entry(&entry.virtual_host).or_default().push(status);
    }
    let mut floating: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for it in model::floating::addresses(state) {
        let status = v1::FloatingAddressStatus {
            address: it.address.to_string(),
            prefix_length: it.prefix_len.into(),
            holder: find_owner(it.address).unwrap_or_default(),
            evidence: Vec::new(),
            closed_ports: Vec::new(),
        };
        floating.entry(it.virtual_host).or_default().push(status);
    }
    let host_status = |host: &conf::VirtualHost| {
        let name = host.host.to_string();
        let services = by_host.get(&name).cloned().unwrap_or_default();
        let mut addresses: Vec<String> = services.iter().map(|it| it.vip.clone()).collect();
        let floating = floating.get(&name).cloned().unwrap_or_default();
        addresses.extend(floating.iter().map(|it| it.address.clone()));
        addresses.sort_unstable();
        addresses.dedup();
        let (part, owner) = super::parts::owners(state, &name);
        v1::VirtualHostStatus {
            name,
            part,
            owner,
            addresses,
            services,
            floating,
        }
    };
    current
        .config
        .virtual_hosts
        .iter()
        .map(host_status)
        .collect()
}

/// The dataplane's connection counts, by virtual service and server.
pub(super) type Loads = BTreeMap<(VirtualServiceId, ServerId), Load>;

/// Sums the live and the idle connections of these entries.
pub(super) fn sum<'l, K>(loads: impl IntoIterator<Item = (K, &'l Load)>) -> (u64, u64) {
    loads.into_iter().fold((0, 0), |(live, idle), (_, load)| {
        (live + u64::from(load.live), idle + u64::from(load.idle))
    })
}

fn virtual_service(
    state: &State,
    loads: &Loads,
    (id, entry): (VirtualServiceId, &ServiceEntry),
    accepting: &[ServerId],
    servers_up: usize,
    spares: Spares,
) -> v1::VirtualServiceStatus {
    let settings = state.catalog().settings(id);
    let configured = state.catalog().server_group(id).map_or(0, |group| {
        let is_selected =
            |it: &&(ServerId, u16)| !state.availability().is_unselected(it.0, &group.name);
        let preferred = state
            .catalog()
            .pooled(id)
            .map_or(0, |it| it.preferred.len());
        match (preferred, group.is_selective) {
            (0, true) => group.weights.iter().filter(is_selected).count(),
            (0, false) => group.weights.len(),
            (preferred, _) => preferred,
        }
    });
    let own = loads.range((id, ServerId(0))..=(id, ServerId(u16::MAX)));
    let (connections, idle_connections) = sum(own);
    let only_server = match accepting {
        [only] => state.servers().get(only),
        _ => None,
    };
    let fallbacks = state.catalog().fallbacks(id);
    let fallback = fallbacks.iter().find(|it| accepting.contains(it));
    let fallback = fallback
        .or(fallbacks.first())
        .and_then(|it| state.servers().get(it));
    v1::VirtualServiceStatus {
        servers_accepting: u32::try_from(accepting.len()).unwrap_or(u32::MAX),
        servers_configured: u32::try_from(configured).unwrap_or(u32::MAX),
        homes: hashing(state, id),
        auto_mode: String::new(),
        evidence: None,
        health: None,
        members: Vec::new(),
        offered_as: match state.catalog().offered_as(id) {
            shared if shared != entry.name => shared.to_owned(),
            _ => String::new(),
        },
        only_server: only_server.map_or_else(String::new, |server| server.name.clone()),
        name: entry.name.clone(),
        protocol: entry.protocol.as_str().into(),
        port: entry.ports.first().into(),
        ports: entry.ports.to_string(),
        per_packet: settings.is_some_and(|service| service.per_packet),
        single_writer: settings.is_some_and(conf::Service::is_single_writer),
        connections,
        idle_connections,
        vip: entry.vip.to_string(),
        traffic: None,
        servers_up: u32::try_from(servers_up).unwrap_or(u32::MAX),
        scheduler: settings.map_or("", |it| it.scheduler.as_str()).into(),
        replication: settings.map_or("", |it| it.replication.as_str()).into(),
        fallback: fallback.map_or_else(String::new, |server| server.name.clone()),
        servers_resting: spares.resting,
        backups_waiting: spares.backups_waiting,
        fallbacks_up: spares.fallbacks_up,
        on_down: settings.map_or("", |it| it.on_down.as_str()).into(),
    }
}

fn hashing(state: &State, service: VirtualServiceId) -> Option<v1::HomesStatus> {
    let hashing = state.hashing(service).filter(|it| !it.current.is_empty())?;
    let is_moving = hashing.current != hashing.next;
    let leaving = hashing
        .current
        .iter()
        .take_while(|_| is_moving)
        .filter(|old| {
            let next = hashing
                .next
                .binary_search_by_key(&old.server, |it| it.server);
            old.is_hashable && next.is_err()
        });
    let leaving = leaving.filter_map(|old| state.servers().get(&old.server));
    Some(v1::HomesStatus {
        moving: is_moving,
        orphans: hashing.has_live_unsynced(),
        unconfirmed_ms: 0,
        table_full: false,
        leaving: leaving.map(|server| server.name.clone()).collect(),
    })
}

/// Returns the servers of a virtual service that accept new clients.
pub(super) fn accepting(state: &State, service: VirtualServiceId) -> Vec<ServerId> {
    let share = state.share(service).into_iter();
    let weighted = share.filter(|(_, weight)| *weight > 0);
    weighted.map(|(server, _)| server).collect()
}

/// Lists the servers with their services. A removed server is listed while it has connections.
pub(super) fn servers(
    state: &State,
    loads: &Loads,
    health: &HealthDetails,
    now_ms: u64,
) -> Vec<v1::ServerStatus> {
    let uses = uses_by_server(state, loads);
    let unchecked = health.unchecked.iter().chain(state.pending());
    let unchecked: BTreeSet<(ServerId, &str)> = unchecked
        .map(|target| (target.server, target.service.as_str()))
        .collect();
    let server_status = |(id, entry): (&ServerId, &ServerEntry)| {
        let count = uses.get(id).map_or(0, BTreeMap::len);
        let mut services = Vec::<v1::ServerServiceStatus>::with_capacity(count);
        let mut places: BTreeMap<&str, usize> = BTreeMap::new();
        // The first use of a name describes it, and the others only add their connections.
        let mut own = Vec::from_iter(uses.get(id).into_iter().flatten());
        own.sort_by_key(|(_, usage)| usage.is_removed());
        for (service_id, usage) in own {
            let name = state.catalog().offered_as(*service_id);
            if name.is_empty() {
                continue;
            }
            let (connections, idle_connections) = (usage.load.live.into(), usage.load.idle.into());
            // Like a removed server, an unselected one is listed only while it has connections.
            let is_unselected = state.availability().is_unselected(*id, name);
            if is_unselected && (connections, idle_connections) == (0, 0) {
                continue;
            }
            let checked = if is_unselected { HOST } else { name };
            let place = *places.entry(name).or_insert(services.len());
            if let Some(known) = services.get_mut(place) {
                known.connections += connections;
                known.idle_connections += idle_connections;
                known.inherited_connections += u64::from(usage.load.inherited);
                known.silent_connections += u64::from(usage.load.silent);
                continue;
            }
            let (mode, set_weight) = state.availability().admin_state(*id, name);
            let fallback = usage.is_fallback && usage.weight.is_none();
            let configured = usage.weight.unwrap_or(u16::from(fallback));
            let role = match state.health().role(*id, name) {
                Some(Role::Primary) if state.availability().writer(*service_id) != Some(*id) => {
                    SECOND_PRIMARY
                }
                role => role.map_or("", Role::as_str),
            };
            let lacks_role = role.is_empty()
                && usage.weight.is_some()
                && state.catalog().is_single_writer(name)
                && state.availability().is_healthy(*id, name);
            let ramp = state
                .availability()
                .slow_start_percent(*id, *service_id, now_ms);
            services.push(v1::ServerServiceStatus {
                role: role.into(),
                traffic: None,
                health: None,
                outages: Vec::new(),
                removed: usage.is_removed() || is_unselected,
                checks: check_times(health, *id, name),
                name: name.to_owned(),
                healthy: state.availability().is_healthy(*id, checked),
                weight: set_weight.unwrap_or(configured).into(),
                connections,
                idle_connections,
                inherited_connections: usage.load.inherited.into(),
                silent_connections: usage.load.silent.into(),
                down: finding(state, health, *id, checked),
                admin_state: admin_state(state, &entry.name, name),
                mode: mode.as_str().into(),
                weight_configured: configured.into(),
                fallback,
                backup: usage.is_backup,
                canary: state.availability().is_canary(*id, name),
                slow_start_percent: ramp.filter(|_| mode == Mode::Enabled).map_or(0, u32::from),
                unchecked: lacks_role
                    || unchecked.contains(&(*id, name))
                    || state.pending().contains(&CheckTarget::new(*id, HOST)),
            });
        }
        v1::ServerStatus {
            name: entry.name.clone(),
            address: entry.address.to_string(),
            port: entry.port.map_or(0, u32::from),
            part: super::parts::part_of(&entry.name),
            method: entry.method.as_str().into(),
            services,
            down: finding(state, health, *id, HOST),
            admin_state: admin_state(state, &entry.name, HOST),
            report: None,
            health: None,
            removed: !entry.configured,
        }
    };
    state.servers().iter().map(server_status).collect()
}

fn check_times(health: &HealthDetails, server: ServerId, service: &str) -> Option<v1::CheckTimes> {
    let later = health.checks.range(CheckTarget::new(server, service)..);
    let own = later.take_while(|(it, _)| it.server == server && it.service == service);
    let all = own.map(|(_, counts)| *counts);
    let (took, failed) = all.reduce(|a, b| (a.0.max(b.0), a.1 + b.1))?;
    let last_us = took.as_micros().try_into().unwrap_or(u64::MAX);
    Some(v1::CheckTimes { last_us, failed })
}

/// The relation between one server and one virtual service.
#[derive(Default)]
struct ServerUse {
    /// The configured weight, if the server is in a pool of the service.
    weight: Option<u16>,
    is_backup: bool,
    is_fallback: bool,
    load: Load,
}

impl ServerUse {
    const fn is_removed(&self) -> bool {
        self.weight.is_none() && !self.is_fallback
    }
}

/// Returns the virtual services that each server is configured for or has connections for. If
/// several services share a server group, the configuration is reported only under the first.
fn uses_by_server(
    state: &State,
    loads: &Loads,
) -> BTreeMap<ServerId, BTreeMap<VirtualServiceId, ServerUse>> {
    let mut uses: BTreeMap<_, BTreeMap<_, ServerUse>> = BTreeMap::new();
    for group in state.catalog().server_groups() {
        let Some(&service) = group.services.first() else {
            continue;
        };
        for &(server, weight) in &group.weights {
            let usage = uses.entry(server).or_default().entry(service);
            let usage = usage.or_default();
            (usage.weight, usage.is_backup) = (Some(weight), group.backups.contains(&server));
        }
        for &server in &group.fallbacks {
            let usage = uses.entry(server).or_default().entry(service);
            usage.or_default().is_fallback = true;
        }
    }
    for ((service, server), load) in loads {
        if *load != Load::default() {
            let usage = uses.entry(*server).or_default().entry(*service);
            usage.or_default().load = *load;
        }
    }
    uses
}

fn finding(
    state: &State,
    health: &HealthDetails,
    server: ServerId,
    service: &str,
) -> Option<v1::CheckFailure> {
    let (target, found) = state.health().outage(server, service)?;
    let (reason, changed_ms) = match health.reasons.get(target) {
        Some((latest, changed_ms)) => (latest.describe(), *changed_ms),
        None => (found.reason, 0),
    };
    Some(v1::CheckFailure {
        since_unix_ms: found.since_ms,
        reason,
        changed_unix_ms: changed_ms,
    })
}

/// Returns the admin state that is set for exactly this server and service, without inheritance.
fn admin_state(state: &State, server: &str, service: &str) -> Option<v1::AdminState> {
    let key = OverrideKey {
        server: server.to_owned(),
        service: service.to_owned(),
    };
    let present = state.overrides().get(&key)?;
    Some(v1::AdminState {
        mode: present.mode.map_or("", Mode::as_str).to_owned(),
        weight: present.weight.map(u32::from),
        by: present.by.clone(),
        at_unix_ms: present.at_ms,
        deadline_unix_ms: match present.deadline {
            None => 0,
            Some(model::health::Deadline::At(until_ms)) => until_ms,
            Some(model::health::Deadline::Passed) => present.at_ms,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unambiguous_short_names_are_expanded() {
        let known = [
            "atm1.my.org",
            "atm2.my.org",
            "atm2.other.org",
            "web",
            "web.my.org",
            "10.1.0.1",
        ];
        for (given, meant) in [
            ("atm1", "atm1.my.org"),
            ("atm1.my.org", "atm1.my.org"),
            ("atm2", "atm2"),
            ("web", "web"),
            ("10", "10"),
            ("", ""),
        ] {
            assert_eq!(expand_name(given, known.into_iter()), meant);
        }
    }
}
