//! Properties that must hold after any sequence of committed commands.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use crate::command::{Command, Control, Refusal, Response};
use crate::connections::source_ports::ServerTuple;
use crate::connections::sticky::StickyKey;
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::health::HOST;
use crate::ids::{ConfigNumber, Epoch, ServerId, VirtualServiceId};
use crate::state::{State, VERSIONS_MAX};
use conf::{ForwardingMethod, Protocol};
use proptest::prelude::*;

use super::script::{Step, history, shape, step};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    /// Replicas of one log are identical (P4), even if they were restored from snapshots along the
    /// way.
    #[test]
    fn two_replicas_of_one_log_have_the_same_bytes(steps in history(40), restored in any::<[prop::sample::Index; 2]>()) {
        let (mut one, mut other) = (State::default(), State::default());
        let restored = restored.map(|index| index.index(steps.len()));
        for (at, step) in steps.iter().enumerate() {
            let command = step.command(&one);
            if restored.contains(&at) {
                other = State::decode(&other.encode()).unwrap();
            }
            // The second replica gets the command in its stored form.
            let stored = Command::decode(&command.encode(one.level())).unwrap();
            prop_assert_eq!(&stored, &command);
            prop_assert_eq!(one.apply(command), other.apply(stored));
            prop_assert_eq!(one.encode(), other.encode());
        }
        prop_assert_eq!(one.digest(), other.digest());
        prop_assert_eq!(&one, &other);
    }

    /// Checks P6, P7, P8 and epoch fencing after every step of a random history.
    #[test]
    fn every_step_keeps_the_promises(steps in history(60)) {
        let mut state = State::default();
        for step in &steps {
            let before = state.clone();
            let command = step.command(&state);
            let response = state.apply(command.clone());
            prop_assert_eq!(state.violations(), []);
            nothing_changes_when_refused(&before, &state, &response)?;
            traffic_is_left_alone(&before, &state, &command)?;
            tables_are_bounded(&before, &state, &response)?;
            no_port_is_given_out_twice(&state)?;
            clients_stick(&before, &state, &response)?;
            ownerships_only_grow(&before, &state, &command, &response)?;
            numbers_keep_their_meaning(&before, &state)?;
            sets_change_only_when_committed(&before, &state, &command, &response)?;
            marks_last_while_there_are_unsynced_connections(&before, &state, &command, &response)?;
            next_sets_follow_the_shares(&before, &state)?;
            health_is_of_the_server(&before, &state, &command)?;
            versions_only_grow(&before, &state, &response)?;
        }
    }

    /// Every version in the history can be applied again as a new version (P7).
    #[test]
    fn every_kept_version_can_be_restored(shapes in prop::collection::vec(shape(), 1..VERSIONS_MAX + 20)) {
        let mut state = State::default();
        for shape in shapes {
            state.apply(Step::Config { shape, expected: None }.command(&state));
            prop_assert!(state.versions().len() <= VERSIONS_MAX);
        }
        let kept: Vec<_> = state.versions().values().cloned().collect();
        for version in kept {
            let number = state.config_number();
            let again = Control::apply_text(
                version.source.clone(),
                version.hosts.clone(),
                Some(number),
                &version.by,
            );
            let response = state.apply(Command::Control(again.unwrap()));
            prop_assert_eq!(response, Response::Applied(ConfigNumber(number.0 + 1)));
            prop_assert_eq!(&state.versions()[&state.config_number()], &version);
        }
    }

    /// Applying a batch is equivalent to applying its changes one by one.
    #[test]
    fn a_batch_is_its_changes_in_order(steps in history(30), last in step()) {
        let mut state = State::default();
        for step in &steps {
            state.apply(step.command(&state));
        }
        if let Command::Connections { epoch, changes, .. } = last.command(&state) {
            let mut one_by_one = state.clone();
            for change in &changes {
                one_by_one.apply(Command::connections(epoch, vec![*change]));
            }
            state.apply(Command::connections(epoch, changes));
            prop_assert_eq!(state.encode(), one_by_one.encode());
        }
    }
}

/// Checks that a new version does not reassign an ID of the previous one, so in-flight records stay
/// valid.
fn numbers_keep_their_meaning(before: &State, after: &State) -> Checked {
    for (id, entry) in after.servers() {
        let same = before.servers().get(id).is_none_or(|known| {
            (&known.name, known.address, known.method, known.source)
                == (&entry.name, entry.address, entry.method, entry.source)
        });
        prop_assert!(same, "server {} became {:?}", id, entry);
    }
    for (id, entry) in after.services() {
        let same = before.services().get(id).is_none_or(|known| {
            let ports = entry.ports.with(&entry.former_ports);
            (known.vip, known.protocol) == (entry.vip, entry.protocol)
                && known.ports.without(&ports).is_empty()
        });
        prop_assert!(same, "service {} became {:?}", id, entry);
    }
    Ok(())
}

/// Checks that only a matching `CommitHashTable` changes a current set or clears its unsynced
/// connections, and that only an epoch that ends uncleanly adds some (ADR-0032).
fn sets_change_only_when_committed(
    before: &State,
    after: &State,
    command: &Command,
    response: &Response,
) -> Checked {
    let was_open = before.leader_epoch().is_some_and(|it| !it.ended);
    for (id, old) in &before.hashing.services {
        let mut expected = (old.current.clone(), old.has_unsynced);
        match (command, response) {
            (Command::Control(Control::CommitHashTable { services, .. }), Response::Changed(_))
                if services.contains(&(*id, old.version)) =>
            {
                expected = (old.next.clone(), false);
            }
            (Command::Control(Control::EndEpoch { handover, .. }), Response::HandedOver(_)) => {
                expected.1 |= !handover.recorded.contains(id);
            }
            (_, Response::EpochBegun { .. }) => expected.1 |= was_open,
            (_, _) => {}
        }
        let new = after.hashing(*id).cloned().unwrap_or_default();
        prop_assert_eq!((new.current, new.has_unsynced), expected);
        if after.hashing(*id).is_some() {
            let (was, is) = (&before.services()[id], &after.services()[id]);
            let lost = was.former_ports.without(&is.ports.with(&is.former_ports));
            prop_assert!(lost.is_empty(), "service {} lost the ports {}", id, lost);
        }
    }
    Ok(())
}

/// Checks that only `MarkHashed` marks a service as hashed, and that doing so never invalidates a
/// `CommitHashTable`. Only an epoch without unsynced connections may clear the mark (ADR-0032).
fn marks_last_while_there_are_unsynced_connections(
    before: &State,
    after: &State,
    command: &Command,
    response: &Response,
) -> Checked {
    for (id, new) in &after.hashing.services {
        let old = before.hashing(*id).cloned().unwrap_or_default();
        let expected = match (command, response) {
            (Command::Control(Control::MarkHashed { services, .. }), Response::Changed(_)) => {
                prop_assert_eq!(new.version, old.version);
                old.is_hashed || services.contains(id)
            }
            (_, Response::EpochBegun { .. }) => old.is_hashed && new.has_unsynced,
            (_, _) => old.is_hashed,
        };
        prop_assert_eq!(new.is_hashed, expected, "service {}", id);
    }
    Ok(())
}

/// Checks that each `next` set matches the service's `share`, and gets a new version on change.
fn next_sets_follow_the_shares(before: &State, after: &State) -> Checked {
    for (id, entry) in after.services() {
        let hashing = after.hashing(*id).cloned().unwrap_or_default();
        let mut share = after.share(*id);
        share.retain(|(_, weight)| *weight > 0);
        share.sort_unstable();
        let is_hashable = |server: &ServerId| after.servers()[server].source.is_none();
        let has_hashed_server = share.iter().any(|(server, _)| is_hashable(server));
        if !has_hashed_server
            || entry.is_outbound()
            || (mask(after, *id).is_some()
                && (after.level() != crate::level::Level::SECOND
                    || entry.protocol == Protocol::Udp))
        {
            share.clear();
        }
        let next: Vec<_> = hashing
            .next
            .iter()
            .map(|it| (it.server, it.weight))
            .collect();
        prop_assert_eq!(next, share);
        prop_assert!(
            hashing
                .next
                .iter()
                .all(|it| it.is_hashable == is_hashable(&it.server))
        );
        if after.hashing(*id).is_some()
            && before.hashing(*id).is_none_or(|it| it.next != hashing.next)
        {
            prop_assert!(hashing.version > before.hashing.last_version);
        }
    }
    Ok(())
}

/// Checks that a server does not inherit health state from an earlier server with the same ID.
fn health_is_of_the_server(before: &State, after: &State, command: &Command) -> Checked {
    for (id, entry) in after.servers() {
        for service in ["smtp", "imap", "dns"] {
            if after.availability().is_healthy(*id, service) {
                continue;
            }
            let is_meant = |it: &crate::health::HealthVerdict| {
                !it.healthy
                    && it.target.server == *id
                    && [service, HOST].contains(&it.target.service.as_str())
            };
            let judged = matches!(command, Command::Control(Control::Verdicts { verdicts, .. })
                if verdicts.iter().any(is_meant));
            let was = before.servers().get(id).is_some_and(|known| {
                (&known.name, known.address, known.method, known.source)
                    == (&entry.name, entry.address, entry.method, entry.source)
            });
            let failed = [service, HOST].map(|scope| before.health().outage(*id, scope).is_some());
            prop_assert!(
                judged || was && failed.contains(&true),
                "{} of {:?} was never found down",
                service,
                entry
            );
        }
    }
    Ok(())
}

type Checked = Result<(), TestCaseError>;

fn nothing_changes_when_refused(before: &State, after: &State, response: &Response) -> Checked {
    if let Response::Refused(refusal) = response {
        prop_assert_eq!(before.encode(), after.encode(), "{}", refusal);
    }
    Ok(())
}

/// A connection's server and method, its NAT source address and port, and its VIP, protocol and
/// port.
type Route = (
    (ServerId, IpAddr, ForwardingMethod),
    (Option<IpAddr>, Option<NonZeroU16>),
    (IpAddr, Protocol, u16),
);

/// Returns the route of every connection. A route must not change while its connection lives.
fn routes(state: &State) -> BTreeMap<ConnectionKey, Route> {
    let route = |(key, binding): (ConnectionKey, Binding)| {
        let id = binding.server;
        let (server, service) = (&state.servers()[&id], &state.services()[&key.service]);
        assert!(service.had_port(key.vip_port), "{key:?} of {service:?}");
        (
            key,
            (
                (id, server.address, server.method),
                (server.source, binding.source_port),
                (service.vip, service.protocol, key.vip_port),
            ),
        )
    };
    state.connections().iter().map(route).collect()
}

/// Checks that only a connection's own `Close` removes it, and that no command moves it (P8).
fn traffic_is_left_alone(before: &State, after: &State, command: &Command) -> Checked {
    let (old, new) = (routes(before), routes(after));
    match command {
        Command::Control(_) => prop_assert_eq!(old, new),
        Command::Connections { changes, .. } => {
            let closed = |key: &ConnectionKey| changes.contains(&ConnectionChange::Close(*key));
            for (key, route) in &old {
                prop_assert!(
                    new.get(key) == Some(route) || closed(key),
                    "{:?} lost its server",
                    key
                );
            }
        }
    }
    Ok(())
}

/// Checks that a full table refuses new connections, and that lowering the limit evicts none (P6).
fn tables_are_bounded(before: &State, after: &State, response: &Response) -> Checked {
    let len = after.connections().len();
    let limit = after.catalog().connections_max();
    prop_assert!(len <= limit.max(before.connections().len()));
    prop_assert_eq!(after.connections().iter().count(), len);
    let hashing = || {
        let services = after.hashing.services.values();
        let retired = after.hashing.retired.values().flat_map(|it| &it.1);
        services.flat_map(|hashing| &hashing.current).chain(retired)
    };
    if !matches!(response, Response::Applied(_)) {
        // An entry may disappear only if it is unconfigured and `CommitHashTable` removed it from
        // the hash table.
        let (mut servers, mut services) = (before.servers().clone(), before.services().clone());
        let (used_services, used_servers): (BTreeSet<_>, BTreeSet<_>) =
            after.usage().in_use().unzip();
        for (id, old) in &before.hashing.services {
            if after.hashing(*id).is_none() && !used_services.contains(id) {
                services.retain(|known, entry| known != id || entry.configured);
            }
            for hashed_server in old
                .current
                .iter()
                .filter(|it| !used_servers.contains(&it.server))
            {
                servers.retain(|known, entry| *known != hashed_server.server || entry.configured);
            }
        }
        prop_assert_eq!((&servers, &services), (after.servers(), after.services()));
        return Ok(());
    }
    for (id, entry) in after.servers() {
        let is_used = after
            .connections()
            .iter()
            .any(|(_, binding)| binding.server == *id);
        prop_assert!(
            entry.configured
                || is_used
                || hashing().any(|hashed_server| hashed_server.server == *id),
            "server {} is kept for nothing",
            id
        );
    }
    for (id, entry) in after.services() {
        let is_used = after
            .connections()
            .iter()
            .any(|(key, _)| key.service == *id);
        prop_assert!(
            entry.configured || is_used || after.hashing(*id).is_some() || after.has_retired(*id),
            "service {} is kept for nothing",
            id
        );
    }
    Ok(())
}

/// Checks that server-side five-tuples are unique, and that a connection has a source port if and
/// only if it needs one.
fn no_port_is_given_out_twice(state: &State) -> Checked {
    let (mut taken, mut called) = (BTreeSet::new(), BTreeSet::new());
    for (key, binding) in state.connections().iter() {
        let (server, service) = (
            &state.servers()[&binding.server],
            &state.services()[&key.service],
        );
        if service.is_outbound() {
            prop_assert!(binding.source_port.is_some());
            // Outbound connections must also look distinct to the outside host.
            let end = (service.vip, key.vip_port, key.client, key.port);
            let outside = (service.protocol, end);
            prop_assert!(called.insert(outside), "{:?} is given out twice", outside);
            continue;
        }
        prop_assert_eq!(server.source.is_some(), binding.source_port.is_some());
        if let (Some(source), Some(source_port)) = (server.source, binding.source_port) {
            let tuple = ServerTuple {
                source,
                source_port,
                server: server.address,
                protocol: service.protocol,
                port: key.vip_port,
            };
            prop_assert!(taken.insert(tuple), "{:?} is given out twice", tuple);
            prop_assert!(state.source_ports().is_taken(&tuple));
        }
    }
    prop_assert_eq!(taken.len(), state.source_ports().len());
    Ok(())
}

/// Checks that replaying the accepted changes reproduces the sticky table, that a new configuration
/// removes only entries that it invalidates, and that the table stays bounded.
fn clients_stick(before: &State, after: &State, response: &Response) -> Checked {
    let (old, new) = (sticky(before), sticky(after));
    prop_assert!(new.len() <= after.catalog().connections_max().max(old.len()));
    prop_assert_eq!(after.sticky().len(), new.len());
    let mut expected = old;
    if let Response::Connections {
        accepted,
        not_stuck,
        ..
    } = response
    {
        for change in accepted {
            match change {
                ConnectionChange::Stick(client, server) => {
                    expected.insert(*client, *server);
                }
                ConnectionChange::ClientServer(..)
                | ConnectionChange::Settle(..)
                | ConnectionChange::Ecmp(..) => {
                    unreachable!("histories have no merge")
                }
                ConnectionChange::Unstick(client) => {
                    expected.remove(client);
                }
                ConnectionChange::Open(..)
                | ConnectionChange::Close(_)
                | ConnectionChange::Update(..) => {}
            }
        }
        prop_assert!(*not_stuck as usize <= accepted.len());
    } else {
        expected.retain(|client, server| {
            mask(before, client.service) == mask(after, client.service)
                && same_server(before, after, *server)
                && offered(after, client.service).contains(server)
        });
    }
    prop_assert_eq!(expected, new);
    Ok(())
}

fn sticky(state: &State) -> BTreeMap<StickyKey, ServerId> {
    state.sticky().iter().collect()
}

fn same_server(before: &State, after: &State, id: ServerId) -> bool {
    before.servers()[&id].name == after.servers().get(&id).map_or("", |entry| &entry.name)
}

fn offered(state: &State, service: VirtualServiceId) -> Vec<ServerId> {
    let offered = state.catalog().offered(service).into_iter();
    offered.map(|(server, _)| server).collect()
}

/// Returns the `mask=` option of a service, or `None` unless the service is configured and sticky.
fn mask(state: &State, service: VirtualServiceId) -> Option<Option<u8>> {
    let entry = state.services().get(&service)?;
    let services = &state.current()?.config.services;
    let settings = services
        .iter()
        .find(|settings| settings.name == entry.name)?;
    (entry.configured && settings.sticky).then_some(settings.mask)
}

fn ownerships_only_grow(
    before: &State,
    after: &State,
    command: &Command,
    response: &Response,
) -> Checked {
    let epoch = |state: &State| {
        state
            .leader_epoch()
            .map_or(Epoch(0), |leader_epoch| leader_epoch.epoch)
    };
    let (old, new) = (epoch(before), epoch(after));
    let is_open = before
        .leader_epoch()
        .is_some_and(|leader_epoch| !leader_epoch.ended);
    match (command, response) {
        (
            Command::Control(Control::BeginEpoch { .. }),
            Response::EpochBegun {
                epoch,
                longest_older_lease,
            },
        ) => {
            prop_assert_eq!(*epoch, Epoch(old.0 + 1));
            prop_assert_eq!(new, *epoch);
            prop_assert!(
                after
                    .leader_epoch()
                    .is_some_and(|leader_epoch| !leader_epoch.ended)
            );
            // The lease wait is zero only if the previous epoch ended cleanly, or if there was
            // none.
            let owed = before
                .leader_epoch()
                .filter(|_| is_open)
                .map(|leader_epoch| leader_epoch.lease.max(leader_epoch.longest_older_lease));
            prop_assert_eq!(*longest_older_lease, owed.unwrap_or_default());
        }
        (Command::Control(Control::BeginEpoch { term, .. }), _) => {
            let current = before
                .leader_epoch()
                .map_or(0, |leader_epoch| leader_epoch.term);
            prop_assert_eq!(
                response,
                &Response::Refused(Refusal::StaleTerm {
                    given: *term,
                    current
                })
            );
            prop_assert!(*term < current);
        }
        (
            Command::Control(
                Control::EndEpoch { epoch: given, .. }
                | Control::CommitHashTable { epoch: given, .. }
                | Control::MarkHashed { epoch: given, .. },
            )
            | Command::Connections { epoch: given, .. },
            _,
        ) => {
            prop_assert_eq!(new, old);
            let refused = response
                == &Response::Refused(Refusal::StaleEpoch {
                    given: *given,
                    current: old,
                });
            prop_assert_eq!(
                refused,
                *given != old || !is_open,
                "{:?} in epoch {} came to {:?}",
                command,
                old,
                response
            );
        }
        (Command::Control(_), _) => prop_assert_eq!(before.leader_epoch(), after.leader_epoch()),
    }
    Ok(())
}

fn versions_only_grow(before: &State, after: &State, response: &Response) -> Checked {
    prop_assert!(after.versions().len() <= VERSIONS_MAX);
    if let Response::Applied(number) = response {
        prop_assert_eq!(number.0, before.config_number().0 + 1);
        prop_assert_eq!(after.config_number(), *number);
    } else {
        prop_assert_eq!(before.versions(), after.versions());
    }
    Ok(())
}

#[test]
fn the_table_is_full_at_num_connections() {
    let text = super::stored::LARGEST_TABLE;
    let mut state = State::default();
    state.apply(super::stored::config(text));
    state.apply(super::stored::begin());
    let open = |port| {
        let key = ConnectionKey {
            client: [192, 0, 2, 1].into(),
            port,
            service: VirtualServiceId(1),
            vip_port: 25,
        };
        ConnectionChange::Open(key, ServerId(1).into())
    };
    let response = state.apply(Command::connections(Epoch(1), (1..=6).map(open).collect()));
    let Response::Connections {
        accepted, refused, ..
    } = response
    else {
        panic!("{response:?}")
    };
    assert_eq!(accepted, (1..=4).map(open).collect::<Vec<_>>());
    let full = |port| (*open(port).key().unwrap(), Refusal::TableFull);
    assert_eq!(refused, [full(5), full(6)]);
    // Reopening an existing connection succeeds even when the table is full.
    let again = state.apply(Command::connections(Epoch(1), vec![open(2)]));
    assert_eq!(
        again,
        Response::Connections {
            accepted: vec![open(2)],
            refused: vec![],
            not_stuck: 0,
        }
    );
}
