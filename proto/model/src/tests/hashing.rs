//! Example-based tests of the server sets, their unsynced connections and `CommitHashTable`
//! (ADR-0032).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::command::{Command, Control, Refusal, Response};
use crate::connections::{ConnectionChange, ConnectionKey};
use crate::hashing::HashedServer;
use crate::health::{AdminState, HOST};
use crate::ids::{Epoch, ServerId, VirtualServiceId};
use crate::server::draining;
use crate::state::State;
use crate::state::fork::Fork;
use crate::state::merge::Merger;
use crate::state::snapshot::BadSnapshot;
use crate::testing::begin_epoch;
use crate::tests::set_admin_state;
use crate::violation::Violation;

const WEB: VirtualServiceId = VirtualServiceId(1);
const OTHER: VirtualServiceId = VirtualServiceId(2);

/// Returns a configuration with one service on each VIP. `vips` holds their last octets. Server `a`
/// has the address 10.0.1.10, `b` has 10.0.1.11, and so on.
fn text(service: &str, servers: &[&str], vips: &[u8]) -> String {
    let (mut lines, mut added) = (String::new(), String::new());
    for server in servers {
        let (name, method) = server.split_once(' ').unwrap_or((*server, "tunnel"));
        let last = u8::from_str_radix(name, 16).unwrap();
        lines += &format!(" Server {name} 10.0.1.{last} {method}\n");
        added += &format!(" AddServer {name} web/1\n");
    }
    let vips = vips.iter().map(|last| format!(" Address 10.0.0.{last}\n"));
    format!(
        "NAT\n Gateway 10.0.1.1\nEndNAT\nServices\n Service web {service}\nEndServices\n\
         Servers\n{lines}EndServers\nServerPool p\n{added}EndServerPool\n\
         AtmPool atms\n AddAtm 10.0.0.1\nEndAtmPool\n\
         VirtualHost www\n{} AddAtmPool atms\n AddServerPool p\nEndVirtualHost\n",
        vips.collect::<Vec<_>>().concat()
    )
}

fn config(text: String) -> Control {
    Control::apply_text(text, BTreeMap::new(), None, "root").unwrap()
}

/// Returns a configuration without health checks, so that a new server is used immediately.
fn web(servers: &[&str], vips: &[u8]) -> Control {
    let text = text("tcp:80 none", servers, vips);
    config(text.replace(" tunnel\n", " tunnel noping\n"))
}

/// Applies a command after encoding and decoding both the command and the state.
fn apply(state: &mut State, control: Control) -> Response {
    *state = State::decode(&state.encode()).unwrap();
    let stored = Command::Control(control).encode(state.level());
    state.apply(Command::decode(&stored).unwrap())
}

fn begin() -> Control {
    begin_epoch(1, "10.0.0.1", 1, Duration::from_secs(1))
}

fn active(config: Control) -> State {
    let mut state = State::default();
    apply(&mut state, config);
    apply(&mut state, begin());
    state
}

fn epoch(state: &State) -> Epoch {
    state.leader_epoch().unwrap().epoch
}

/// Returns the `CommitHashTable` command that the active ATM would propose in this state.
fn hash_commit(state: &State) -> Control {
    let services = state.hashing.services.iter();
    Control::CommitHashTable {
        epoch: epoch(state),
        services: services
            .map(|(id, hashing)| (*id, hashing.version))
            .collect(),
    }
}

fn commit_hash_table(state: &mut State) -> Response {
    let command = hash_commit(state);
    apply(state, command)
}

fn set(server: &str, action: AdminState) -> Control {
    set_admin_state(server, HOST, action)
}

/// Formats a service's sets as `current>next`. Servers that cannot be hashed servers are in
/// parentheses, and `!` marks unsynced connections.
fn sets(state: &State, service: VirtualServiceId) -> String {
    let Some(hashing) = state.hashing(service) else {
        return String::new();
    };
    let name = |hashed_server: &HashedServer| match &state.servers()[&hashed_server.server].name {
        name if hashed_server.is_hashable => name.clone(),
        name => format!("({name})"),
    };
    let names = |set: &[HashedServer]| set.iter().map(name).collect::<String>();
    let unsynced = if hashing.has_unsynced { "!" } else { "" };
    format!(
        "{}>{}{unsynced}",
        names(&hashing.current),
        names(&hashing.next)
    )
}

#[test]
fn only_a_replicated_service_that_may_go_by_hash_has_a_hash_table() {
    for (service, expected) in [
        ("tcp:80 connect", "ab>ab"),
        ("udp:53 none scheduler=auto", "ab>ab"),
        ("tcp:80 connect scheduler=maglev", "ab>ab"),
        ("tcp:80 connect scheduler=wrr", ""),
        ("tcp:80 connect scheduler=wlc", ""),
        ("tcp:80 connect scheduler=sh", ""),
        ("tcp:80 connect sticky", ""),
        ("tcp:80 connect replication=async", ""),
        ("tcp:80 connect replication=none", ""),
        ("udp:53 none per-packet", ""),
        ("tcp:80 connect expect=master standby=slave", ""),
    ] {
        let state = active(config(text(service, &["a", "b"], &[100])));
        assert_eq!(sets(&state, WEB), expected, "{service}");
        assert_eq!(state.for_forwarding().hashing(WEB), state.hashing(WEB));
    }
}

#[test]
fn the_order_of_the_file_does_not_change_a_set() {
    let mut state = active(web(&["a", "b", "c"], &[100]));
    let before = state.hashing(WEB).cloned();
    apply(&mut state, web(&["c", "a", "b"], &[100]));
    assert_eq!(state.hashing(WEB), before.as_ref());
}

#[test]
fn only_a_hash_commit_of_the_current_epoch_and_version_changes_the_hash_table() {
    let mut state = active(web(&["a", "b", "c"], &[100]));
    apply(&mut state, set("a", AdminState::Drain { sticky: true }));
    let early = hash_commit(&state);
    apply(&mut state, set("b", AdminState::Disable));
    assert_eq!(apply(&mut state, early.clone()), Response::Changed(false));
    assert_eq!(sets(&state, WEB), "abc>c");
    // Restoring a set creates a new version, since connections may have opened in the meantime.
    apply(&mut state, set("b", AdminState::Enable));
    assert_eq!(apply(&mut state, early), Response::Changed(false));

    let late = hash_commit(&state);
    apply(&mut state, begin());
    assert!(matches!(
        apply(&mut state, late),
        Response::Refused(Refusal::StaleEpoch { .. })
    ));
    assert_eq!(sets(&state, WEB), "abc>bc!");
    assert_eq!(commit_hash_table(&mut state), Response::Changed(true));
    assert_eq!(sets(&state, WEB), "bc>bc");
    assert_eq!(commit_hash_table(&mut state), Response::Changed(false));
}

#[test]
fn a_hash_commit_that_was_decided_before_an_epoch_does_not_end_its_unsynced_connections() {
    let mut state = active(web(&["a", "b"], &[100]));
    apply(&mut state, begin());
    let services = vec![(WEB, state.hashing(WEB).unwrap().version)];
    apply(&mut state, begin());
    let epoch = epoch(&state);
    apply(&mut state, Control::CommitHashTable { epoch, services });
    assert_eq!(sets(&state, WEB), "ab>ab!");
}

#[test]
fn finished_unsynced_connections_never_hide_live_ones() {
    let mut state = active(web(&["a"], &[100, 101]));
    let switch_over = |state: &mut State, finished| {
        let epoch = epoch(state);
        apply(state, end(epoch, Vec::new(), finished));
        apply(state, begin());
        let hashing = [WEB, OTHER].map(|id| state.hashing(id).unwrap());
        assert!(hashing.iter().all(|it| it.has_unsynced));
        hashing.map(|it| it.has_live_unsynced())
    };
    assert_eq!(switch_over(&mut state, vec![WEB]), [false, true]);
    assert_eq!(switch_over(&mut state, vec![WEB, OTHER]), [false, true]);
    apply(&mut state, begin());
    assert!(state.hashing(WEB).unwrap().has_live_unsynced());
}

#[test]
fn only_a_switchover_that_has_recorded_everything_leaves_no_unsynced_connections() {
    let mut state = active(web(&["a"], &[100, 101]));
    let switch_over = |state: &mut State, recorded| {
        let epoch = epoch(state);
        apply(state, end(epoch, recorded, Vec::new()));
        apply(state, begin());
        [WEB, OTHER].map(|id| state.hashing(id).unwrap().has_unsynced)
    };
    assert_eq!(switch_over(&mut state, vec![OTHER, WEB]), [false, false]);
    assert_eq!(switch_over(&mut state, vec![OTHER]), [true, false]);
    let older = switch_over(&mut state, vec![OTHER, WEB]);
    assert_eq!(older, [true, false], "older unsynced connections stay");
    apply(&mut state, begin());
    assert_eq!(sets(&state, OTHER), "a>a!");
}

#[test]
fn an_empty_set_is_replaced_at_once() {
    let mut state = active(web(&["a"], &[100]));
    apply(&mut state, set("a", AdminState::Disable));
    assert_eq!(sets(&state, WEB), "a>");
    commit_hash_table(&mut state);
    assert_eq!(state.hashing(WEB), None);
    apply(&mut state, begin());
    apply(&mut state, set("a", AdminState::Enable));
    assert_eq!(sets(&state, WEB), "a>a");
}

#[test]
fn nothing_is_kept_before_the_first_epoch() {
    let mut state = State::default();
    apply(&mut state, web(&["a", "b"], &[100]));
    apply(&mut state, web(&["b"], &[100]));
    assert_eq!(
        (sets(&state, WEB).as_str(), state.servers().len()),
        ("b>b", 1)
    );
}

#[test]
fn a_removed_hashed_server_keeps_its_id_and_its_vip_until_the_table_is_committed() {
    let mut state = active(web(&["a", "b", "c"], &[100]));
    let key = ConnectionKey {
        client: [192, 0, 2, 1].into(),
        port: 1,
        service: WEB,
        vip_port: 80,
    };
    let changes = vec![ConnectionChange::Open(key, ServerId(2).into())];
    let epoch = epoch(&state);
    state.apply(Command::connections(epoch, changes));
    // If `a` were not still a hashed server, the second of these versions would reuse its ID for
    // `e`.
    apply(&mut state, web(&["c", "d"], &[100]));
    apply(&mut state, web(&["c", "d", "e"], &[100]));
    assert_eq!(sets(&state, WEB), "abc>cde");
    let kept = |state: &State| -> Vec<String> {
        let servers = draining(state).into_values();
        servers.flat_map(|it| it.names).collect()
    };
    assert_eq!(kept(&state), ["a", "b"]);
    commit_hash_table(&mut state);
    assert_eq!(kept(&state), ["b"], "it has a record");
    assert!(!state.servers().contains_key(&ServerId(1)));
}

#[test]
fn a_removed_service_stays_until_it_is_committed_and_its_id_gets_other_versions() {
    let mut state = active(web(&["a"], &[100]));
    let first = state.hashing(WEB).unwrap().version;
    apply(&mut state, web(&["a"], &[101]));
    assert_eq!([WEB, OTHER].map(|id| sets(&state, id)), ["a>", "a>a"]);
    let repeated = hash_commit(&state);
    apply(&mut state, repeated.clone());
    assert!(!state.services().contains_key(&WEB));

    apply(&mut state, web(&["a", "b"], &[101, 102]));
    assert!(state.hashing(WEB).unwrap().version > first);
    apply(&mut state, set("b", AdminState::Disable));
    assert_eq!(apply(&mut state, repeated), Response::Changed(false));
    assert_eq!(sets(&state, WEB), "ab>a");
}

#[test]
fn a_removed_port_can_still_be_recorded_two_versions_later() {
    let with = |ports: &str| config(text(&format!("tcp:{ports} none"), &["a"], &[100]));
    let mut state = active(with("80,443"));
    apply(&mut state, with("80"));
    apply(&mut state, with("80,8080"));
    assert!(state.services()[&WEB].had_port(443));
}

#[test]
fn a_revert_finds_the_hashed_servers_as_they_were() {
    let mut state = active(web(&["a", "b"], &[100]));
    let before = state.hashing(WEB).unwrap().current.clone();
    apply(&mut state, web(&["c"], &[101]).awaiting_confirmation(1));
    let in_flight = hash_commit(&state);
    let revert = Control::EndConfirmedCommit {
        version: state.config_number(),
        confirmed_by: None,
        at_ms: 2,
    };
    apply(&mut state, revert);
    assert_eq!(apply(&mut state, in_flight), Response::Changed(false));
    assert_eq!([WEB, OTHER].map(|id| sets(&state, id)), ["ab>ab", "c>"]);
    assert_eq!(state.hashing(WEB).unwrap().next, before);
}

#[test]
fn a_nat_port_is_hashed_for_one_service_at_a_time() {
    let servers = ["a nat", "b nat source=10.0.0.50", "c"];
    let both = |state: &State| [WEB, OTHER].map(|id| sets(state, id));
    let mut state = active(web(&servers, &[100, 101]));
    assert_eq!(both(&state), ["a(b)c>a(b)c", "(a)(b)c>(a)(b)c"]);
    apply(&mut state, web(&servers, &[101]));
    assert_eq!(both(&state), ["a(b)c>", "(a)(b)c>(a)(b)c"]);
    commit_hash_table(&mut state);
    assert_eq!(both(&state), ["", "(a)(b)c>a(b)c"]);
    commit_hash_table(&mut state);
    // The re-added service does not reclaim the NAT server's port, although it has the lower ID.
    apply(&mut state, web(&servers, &[100, 101]));
    assert_eq!(both(&state), ["(a)(b)c>(a)(b)c", "a(b)c>a(b)c"]);

    let full_nat = active(web(&servers[1..2], &[100]));
    assert_eq!(full_nat.hashing(WEB), None);
}

#[test]
fn a_snapshot_with_an_unknown_hashed_server_is_refused() {
    let mut state = active(web(&["a", "b"], &[100]));
    apply(&mut state, web(&["b"], &[100]));
    state.catalog.servers.remove(&ServerId(1));
    match State::decode(&state.encode()) {
        Err(BadSnapshot::Inconsistent(found)) => assert_eq!(found, [Violation::Hashing(WEB)]),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_fork_commits_its_sets_but_keeps_its_unsynced_connections() {
    let mut group = active(web(&["a", "b"], &[100]));
    let mut fork = Fork::new(group.clone());
    let commit_in_fork = |fork: &mut Fork, group: &State| {
        fork.apply(Command::Control(hash_commit(fork.state())), group)
    };
    assert_eq!(commit_in_fork(&mut fork, &group), Response::Changed(false));
    fork.apply(Command::Control(set("a", AdminState::Disable)), &group);
    assert_eq!(commit_in_fork(&mut fork, &group), Response::Changed(true));
    assert_eq!(sets(fork.state(), WEB), "b>b!");

    let in_flight = hash_commit(fork.state());
    let merger = Merger::new(fork.state(), &group);
    group.apply(merger.command(&fork, &group, epoch(&group)));
    assert_eq!(apply(&mut group, in_flight), Response::Changed(false));
    assert_eq!(sets(&group, WEB), "b>b!");
}

#[test]
fn no_connection_depends_on_a_request_that_may_never_be_committed() {
    let mut state = active(web(&["a", "b"], &[100]));
    state.roster.level = crate::level::Level::THIRD;
    let mark = Control::MarkHashed {
        epoch: epoch(&state),
        services: vec![WEB],
    };
    Fork::apply_in_doubt(&mut state, Command::Control(mark));
    assert!(!state.hashing(WEB).unwrap().is_hashed);

    Fork::apply_in_doubt(&mut state, Command::Control(set("a", AdminState::Disable)));
    let commit = Command::Control(hash_commit(&state));
    Fork::apply_in_doubt(&mut state, commit);
    assert_eq!(sets(&state, WEB), "ab>b");
    // The sets agree again, but the cluster may have committed the one without `a`.
    apply(&mut state, set("a", AdminState::Enable));
    assert_eq!(state.hashing(WEB).unwrap().watched, [1, 2].map(ServerId));
}

#[test]
fn a_server_that_was_removed_before_a_fork_leaves_after_the_merge() {
    let mut group = active(web(&["a", "b"], &[100]));
    apply(&mut group, web(&["b"], &[100]));
    let mut fork = Fork::new(group.clone());
    fork.apply(Command::Control(hash_commit(fork.state())), &group);
    let merger = Merger::new(fork.state(), &group);
    group.apply(merger.command(&fork, &group, epoch(&group)));
    commit_hash_table(&mut group);
    assert_eq!(group.servers().len(), 1);
}

#[test]
fn a_merge_brings_back_the_hashed_servers_that_the_group_has_dropped() {
    let mut group = active(web(&["a", "b"], &[100]));
    apply(&mut group, web(&["b"], &[100]));
    let fork = Fork::new(group.clone());
    let merger = Merger::new(fork.state(), &group);
    // The `CommitHashTable` is in the cluster's log, but is applied only after the merge has begun.
    let first = merger.first_command(&fork, &group, epoch(&group));
    commit_hash_table(&mut group);
    assert_eq!(group.servers().len(), 1);
    group.apply(first);
    assert_eq!(group.servers().len(), 2, "the records may need it");
    group.apply(merger.command(&fork, &group, epoch(&group)));
    assert_eq!(sets(&group, WEB), "ab>b!");
}

#[test]
fn a_service_stays_hashed_until_an_epoch_begins_without_unsynced_connections() {
    let mut state = active(web(&["a", "b"], &[100, 101]));
    let is_hashed = |state: &State| [WEB, OTHER].map(|id| state.hashing(id).unwrap().is_hashed);
    let mark = |epoch, service| Control::MarkHashed {
        epoch,
        services: vec![service],
    };
    let first = epoch(&state);
    assert_eq!(apply(&mut state, mark(first, WEB)), Response::Changed(true));
    assert_eq!(
        apply(&mut state, mark(first, WEB)),
        Response::Changed(false)
    );
    apply(&mut state, begin());
    apply(&mut state, mark(first, OTHER));
    commit_hash_table(&mut state);
    assert_eq!(is_hashed(&state), [true, false]);

    let (epoch, recorded) = (epoch(&state), vec![WEB, OTHER]);
    apply(&mut state, end(epoch, recorded, Vec::new()));
    apply(&mut state, begin());
    assert_eq!(is_hashed(&state), [false, false]);
}

fn end(epoch: Epoch, recorded: Vec<VirtualServiceId>, finished: Vec<VirtualServiceId>) -> Control {
    let handover = crate::connections::handover::Handover {
        updates: Vec::new(),
        recorded,
        finished,
        records: Vec::new(),
    };
    Control::EndEpoch { epoch, handover }
}
