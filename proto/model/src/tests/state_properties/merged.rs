//! Properties of a fork and its merge (ADR-0031).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;

use super::script::{Step, history, step};
use crate::command::{BATCH_CHANGES_MAX, Command, Control, Response};
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::health::{AdminState, EventKind, HOST, Mode};
use crate::ids::{Epoch, NodeId, ServerId, VirtualServiceId};
use crate::state::State;
use crate::state::fork::Fork;
use crate::state::merge::Merger;
use crate::tests::set_admin_state;

/// A test action. `Open` picks existing servers and services, since random IDs are mostly refused.
#[derive(Clone, Debug)]
enum Action {
    Step(Step),
    Open(u8, u16, [prop::sample::Index; 2]),
    Close(prop::sample::Index),
}

fn actions(most: usize) -> impl Strategy<Value = Vec<Action>> {
    let open = (0..4_u8, 1..4_u16, any::<[prop::sample::Index; 2]>());
    let action = prop_oneof![
        4 => step().prop_map(Action::Step),
        4 => open.prop_map(|(client, port, picks)| Action::Open(client, port, picks)),
        2 => any::<prop::sample::Index>().prop_map(Action::Close),
    ];
    vec(action, 0..most)
}

impl Action {
    fn command(&self, state: &State) -> Command {
        let change = match self {
            Self::Step(step) => return step.command(state),
            Self::Open(client, port, [service, server]) => {
                let services: Vec<_> = state.services().iter().collect();
                let servers: Vec<_> = state.servers().iter().collect();
                let (service, entry) = *service.get(&services);
                let (server, known) = *server.get(&servers);
                let key = ConnectionKey {
                    client: IpAddr::from([192, 0, 2, *client]),
                    port: *port,
                    service: *service,
                    vip_port: entry.ports.first(),
                };
                let needs_port = known.source.is_some() || entry.is_outbound();
                let binding = Binding {
                    server: *server,
                    source_port: NonZeroU16::new(*port).filter(|_| needs_port),
                };
                Some(ConnectionChange::Open(key, binding))
            }
            Self::Close(pick) => {
                let keys: Vec<_> = state.connections().iter().map(|(key, _)| key).collect();
                (!keys.is_empty()).then(|| ConnectionChange::Close(*pick.get(&keys)))
            }
        };
        Command::connections(epoch(state), change.into_iter().collect())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// With the same configuration, a merge makes the cluster's tables equal to the fork's. This
    /// holds however far the tables have diverged, and even if the fork changes during the merge.
    #[test]
    fn a_merge_gives_the_group_the_tables_of_the_fork(
        steps in history(10),
        shared in actions(15),
        in_group in actions(15),
        alone in actions(30),
        meanwhile in actions(10),
    ) {
        let mut group = state_after(&steps, &shared);
        let mut fork = Fork::new(group.clone());
        for action in &in_group {
            let command = action.command(&group);
            // Skip `CommitHashTable`. If the cluster and the fork both drop entries, the merge may
            // confuse removed services that share a port.
            let drops = matches!(command, Command::Control(Control::CommitHashTable { .. }));
            if Fork::accepts(&command) && !drops {
                group.apply(command);
            }
        }
        work_alone(&mut fork, &alone);
        prop_assert!(Merger::new(fork.state(), &group).keeps_ids());
        let len = |fork: &Fork| fork.state().connections().len().max(fork.state().sticky().len());
        let before = len(&fork);
        let refused = merge(&mut fork, &mut group, &meanwhile);
        // Lowering the limit can leave the table over capacity, so connections cannot be reopened.
        prop_assume!(before.max(len(&fork)) <= group.catalog().connections_max());
        prop_assert_eq!(refused, 0);
        let own = fork.state();
        prop_assert_eq!(group.connections(), own.connections());
        prop_assert_eq!(group.source_ports(), own.source_ports());
        prop_assert_eq!(group.sticky(), own.sticky());
        for (id, hashing) in &own.hashing.services {
            prop_assert_eq!(group.hashing(*id).map(|it| &it.current), Some(&hashing.current));
        }
        prop_assert_eq!(&group.health.down, &own.health.down);
        prop_assert_eq!(&group.health.outages, &own.health.outages);
        prop_assert_eq!(group.script_runs(), own.script_runs());
        prop_assert!(group.pending().is_subset(own.pending()));
        prop_assert!(group.events().last() >= own.events().last());
        for (key, entry) in fork.new_overrides() {
            prop_assert_eq!(group.overrides().get(&key), Some(&entry));
        }
    }

    /// Even if each log has configuration versions that the other lacks, the fork's connections
    /// keep their server addresses and source ports, and the cluster keeps its configuration.
    #[test]
    fn connections_survive_a_merge_into_another_configuration(
        steps in history(10),
        shared in actions(10),
        in_tail in actions(10),
        in_group in actions(20),
        alone in actions(30),
        meanwhile in actions(10),
    ) {
        let mut group = state_after(&steps, &shared);
        let mut own = group.clone();
        for (state, actions) in [(&mut own, &in_tail), (&mut group, &in_group)] {
            for action in actions {
                state.apply(action.command(state));
            }
        }
        let mut fork = Fork::new(own);
        work_alone(&mut fork, &alone);
        let versions = group.versions().clone();
        let refused = merge(&mut fork, &mut group, &meanwhile);
        prop_assert_eq!(group.violations(), []);
        prop_assert_eq!(group.versions(), &versions);
        prop_assert_eq!(&State::decode(&group.encode()).unwrap(), &group);
        prop_assert!(described_sets(&group).is_superset(&described_sets(fork.state())));
        for hashing in group.hashing.services.values() {
            prop_assert!(hashing.has_unsynced && hashing.version > fork.state().hashing.last_version);
        }
        if refused == 0 {
            prop_assert_eq!(described(&group), described(fork.state()));
        } else {
            prop_assert!(group.catalog().connections_max() < 100, "only a full table refuses");
            prop_assert!(described(&group).is_subset(&described(fork.state())));
        }
    }
}

const FILE: &str = "\
    Services\n Service web tcp:80 connect sticky\nEndServices\n\
    Servers\n Server a 10.0.0.11 tunnel\n Server b 10.0.0.12 tunnel\nEndServers\n\
    ServerPool p\n AddServer a web/1\n AddServer b web/1\nEndServerPool\n\
    AtmPool atms\n AddAtm 10.0.0.1\n NumConnections 300000\nEndAtmPool\n\
    VirtualHost 10.0.0.100\n AddAtmPool atms\n AddServerPool p\nEndVirtualHost\n";

#[test]
fn a_fork_refuses_what_only_the_group_may_decide() {
    let config = Control::apply_text(FILE, BTreeMap::new(), None, "root").unwrap();
    let disable = Control::SetAtmState {
        name: "10.0.0.1".into(),
        enabled: false,
        by: "root".into(),
        at_ms: 1,
    };
    for control in [config.clone().awaiting_confirmation(1000), config, disable] {
        assert!(!Fork::accepts(&Command::Control(control.clone())));
        assert!(!Fork::accepts(&Command::Control(control.at_revision(3))));
    }
    assert!(Fork::accepts(&order("a", AdminState::Disable)));
}

#[test]
fn the_orders_of_both_sides_survive_and_no_event_is_recorded_twice() {
    let mut group = configured();
    let mut own = group.clone();
    // This log entry never reaches the cluster, and the operator repeats the command on the fork.
    own.apply(order("a", AdminState::Disable));
    let mut fork = Fork::new(own);
    let repeated = fork.apply(order("a", AdminState::Disable), &group);
    assert_eq!(repeated, Response::Changed(false));
    fork.apply(order("a", AdminState::Weight(Some(7))), &group);
    group.apply(order("b", AdminState::Weight(Some(3))));
    merge(&mut fork, &mut group, &[]);
    let health = group.health();
    assert_eq!(health.admin_state("a", "web"), (Mode::Disabled, Some(7)));
    assert_eq!(health.admin_state("b", "web"), (Mode::Enabled, Some(3)));
    let orders = group.events().since(0);
    let orders = orders.filter(|event| event.kind == EventKind::AdminStateSet);
    assert_eq!(orders.count(), 2);
}

#[test]
fn an_event_that_was_in_flight_is_not_recorded_again() {
    let note = Command::Control(Control::Note {
        at_ms: 5,
        kind: EventKind::Active,
        text: "atm1, epoch 1".into(),
    });
    let mut state = configured();
    state.apply(note.clone());
    let mut fork = Fork::new(state.clone());
    fork.apply(note, &state);
    assert_eq!(fork.state().events(), state.events());
}

#[test]
fn saved_orders_are_restored_only_until_the_group_moves_on() {
    let mut group = configured();
    let mut fork = Fork::new(group.clone());
    fork.apply(order("a", AdminState::Disable), &group);
    let saved = fork.saved();

    let mut restarted = Fork::new(group.clone());
    assert!(!restarted.restore(&saved[..saved.len() - 1]) && !restarted.restore(&[]));
    assert!(restarted.restore(&saved));
    assert_eq!(restarted.state(), fork.state());
    merge(&mut restarted, &mut group, &[]);
    assert_eq!(group.health().admin_state("a", "web").0, Mode::Disabled);

    group.apply(order("a", AdminState::Enable));
    assert!(!Fork::new(group).restore(&saved));
}

#[test]
fn an_atm_that_is_enabled_in_a_fork_stays_so_after_a_restart_and_the_merge() {
    const ATM: &str = "10.0.0.2";
    let set = |enabled| {
        Command::Control(Control::SetAtmState {
            name: ATM.into(),
            enabled,
            by: "root".into(),
            at_ms: 1,
        })
    };
    let mut group = configured();
    let pair = FILE.replace(
        " NumConnections",
        &format!(" AddAtm {ATM}\n NumConnections"),
    );
    group.apply(Command::Control(
        Control::apply_text(&pair, BTreeMap::new(), None, "root").unwrap(),
    ));
    assert_eq!(group.apply(set(false)), Response::Noted(true));
    let mut fork = Fork::new(group.clone());
    assert_eq!(fork.apply(set(true), &group), Response::Noted(true));

    let mut restarted = Fork::new(group.clone());
    assert!(restarted.restore(&fork.saved()));
    assert_eq!(restarted.state(), fork.state());
    merge(&mut restarted, &mut group, &[]);
    assert_eq!(group.ineligibility(ATM), None);
}

#[test]
fn a_fork_follows_its_owner_into_the_next_epoch_of_the_group() {
    let mut group = configured();
    let mut fork = Fork::new(group.clone());
    let is_accepted = |fork: &mut Fork, group: &State| {
        let response = fork.apply(open(group, 0..1), group);
        matches!(response, Response::Connections { .. })
    };
    begin_epoch(&mut group, 2);
    assert!(!is_accepted(&mut fork, &group), "another ATM owns it");
    begin_epoch(&mut group, 1);
    assert!(is_accepted(&mut fork, &group));
}

/// The last step of a merge blocks new connections, so its cost must not grow with the table size.
#[test]
fn the_last_step_of_a_large_merge_is_small() {
    let mut group = configured();
    let mut fork = Fork::new(group.clone());
    fork.apply(open(&group, 0..250_000), &group);
    let merger = Merger::new(fork.state(), &group);
    let records = merger.records(fork.state(), &group, None);
    assert_eq!(commit(&mut group, &records), 0);
    let merged = fork.state().clone();
    fork.apply(open(&group, 250_000..250_010), &group);
    let changed = merged
        .connections()
        .changed_keys(fork.state().connections());
    assert_eq!(changed.count(), 10);
    let records = merger.records(fork.state(), &group, Some(&merged));
    assert!(records.len() <= 20, "{}", records.len());
    assert_eq!(commit(&mut group, &records), 0);
    assert!(group.connections() == fork.state().connections());
    assert!(group.sticky() == fork.state().sticky());
}

fn configured() -> State {
    let mut state = State::default();
    let config = Control::apply_text(FILE, BTreeMap::new(), None, "root").unwrap();
    state.apply(Command::Control(config));
    begin_epoch(&mut state, 1);
    state
}

fn order(server: &str, action: AdminState) -> Command {
    Command::Control(set_admin_state(server, HOST, action))
}

/// Opens one connection for each number, with 16 connections per client address.
fn open(state: &State, numbers: std::ops::Range<u32>) -> Command {
    let changes = numbers.map(|number| {
        let key = ConnectionKey {
            client: Ipv4Addr::from(0x0b00_0000 + number / 16).into(),
            port: u16::try_from(number % 16).unwrap(),
            service: VirtualServiceId(1),
            vip_port: 80,
        };
        let server = ServerId(u16::try_from(1 + number % 2).unwrap());
        ConnectionChange::Open(key, server.into())
    });
    Command::connections(epoch(state), changes.collect())
}

fn epoch(state: &State) -> Epoch {
    state.leader_epoch().unwrap().epoch
}

fn begin_epoch(state: &mut State, node: u64) {
    state.apply(Command::Control(Control::BeginEpoch {
        node: NodeId(node),
        name: format!("atm{node}"),
        term: state
            .leader_epoch()
            .map_or(1, |leader_epoch| leader_epoch.term),
        lease: Duration::from_millis(100),
        above: Default::default(),
    }));
}

fn state_after(steps: &[Step], actions: &[Action]) -> State {
    let mut state = State::default();
    for step in steps {
        state.apply(step.command(&state));
    }
    begin_epoch(&mut state, 1);
    for action in actions {
        state.apply(action.command(&state));
    }
    begin_epoch(&mut state, 1);
    state
}

fn work_alone(fork: &mut Fork, actions: &[Action]) {
    let group = State::default();
    for action in actions {
        let command = action.command(fork.state());
        if Fork::accepts(&command) {
            fork.apply(command, &group);
        }
    }
}

/// Merges using the same steps as the daemon. Returns the number of refused connections.
fn merge(fork: &mut Fork, group: &mut State, meanwhile: &[Action]) -> usize {
    begin_epoch(group, 1);
    let merger = Merger::new(fork.state(), group);
    let merge_rest = |fork: &Fork, group: &mut State| {
        let command = merger.command(fork, group, epoch(group));
        let stored = Command::decode(&command.encode(group.level())).unwrap();
        assert_eq!(stored, command);
        assert_eq!(group.apply(stored), Response::Changed(true));
    };
    let first = merger.first_command(fork, group, epoch(group));
    assert_eq!(group.apply(first), Response::Changed(true));
    let records = merger.records(fork.state(), group, None);
    let mut refused = commit(group, &records);
    let merged = fork.state().clone();
    work_alone(fork, meanwhile);
    let records = merger.records(fork.state(), group, Some(&merged));
    refused += commit(group, &records);
    merge_rest(fork, group);
    let once = group.clone();
    merge_rest(fork, group);
    assert!(*group == once, "a repeated merge changes nothing");
    refused
}

fn commit(group: &mut State, records: &[ConnectionChange]) -> usize {
    let batches = records.chunks(BATCH_CHANGES_MAX).map(|batch| {
        let (epoch, changes) = (epoch(group), batch.to_vec());
        let stored = Command::connections(epoch, changes).encode(group.level());
        let response = group.apply(Command::decode(&stored).unwrap());
        let Response::Connections { refused, .. } = response else {
            panic!("{response:?}");
        };
        refused.len()
    });
    batches.sum()
}

/// Describes the current server sets without IDs.
fn described_sets(state: &State) -> BTreeSet<String> {
    let sets = state.hashing.services.iter().map(|(id, hashing)| {
        let servers = hashing.current.iter().map(|hashed_server| {
            let server = &state.servers()[&hashed_server.server];
            (
                &server.name,
                server.address,
                server.method,
                hashed_server.weight,
            )
        });
        let service = &state.services()[id];
        let servers: BTreeSet<_> = servers.collect();
        format!("{} {:?} {servers:?}", service.vip, service.protocol)
    });
    sets.collect()
}

/// Describes the connections without IDs.
fn described(state: &State) -> BTreeSet<String> {
    let connections = state.connections().iter().map(|(key, binding)| {
        let service = &state.services()[&key.service];
        let server = &state.servers()[&binding.server];
        let from = (key.client, key.port, service.protocol, service.vip);
        let to = (&server.name, server.address, server.method, server.source);
        format!("{from:?} {} {to:?} {:?}", key.vip_port, binding.source_port)
    });
    connections.collect()
}
