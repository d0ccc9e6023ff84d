//! Tests changes to parts, and configuration changes that affect parts in use.

mod servers;

use ForwardingMethod::{Direct, Nat, Tunnel};
use Response::{Applied, PartChanged, PartUnchanged, Refused};

use super::*;
use crate::command::{Command, Control};
use crate::ids::ConfigNumber;
use crate::response::Response;
use crate::state::State;
use crate::state::fork::Fork;

const FILE: &str = "\
AtmPool\nAddAtm 10.1.0.1\nEndAtmPool
VirtualHost 10.1.0.100\nEndVirtualHost
Part other\nAddresses 10.1.0.160/28\nServerNetwork 10.2.0.0/24\nEndPart
Part web
Addresses 10.1.0.128/28\nAddresses fd00::80-fd00::8f
ServerNetwork 10.1.0.0/24 source=10.1.0.250\nServerNetwork fd00::/64 source=fd00::fa
ServerNetwork 10.3.0.0/24
NumServices 2\nNumServers 3\nCheckPortFrequency 17
EndPart
";

/// Applies a command after encoding and decoding both the command and the state.
fn apply(state: &mut State, control: Control) -> Response {
    let restored = State::decode(&state.encode()).unwrap();
    assert_eq!(restored.current(), state.current());
    *state = restored;
    state.apply(Command::decode(&Command::Control(control).encode(state.level())).unwrap())
}

fn change(state: &mut State, change: PartChange) -> Response {
    apply(state, Control::ChangePart(Box::new(change)))
}

/// Gives `text` the values that it had when the stored form was recorded.
fn version(text: &str) -> Control {
    let written_out = conf::keep_former_defaults(text, text);
    let mut control = Control::apply_text(written_out, [].into(), None, "test").unwrap();
    if let Control::ApplyConfig { version, .. } = &mut control {
        text.clone_into(&mut version.source);
    }
    control
}

fn nothing() -> PartChange {
    PartChange {
        part: "web".to_owned(),
        ..PartChange::default()
    }
}

fn only(set: impl FnOnce(&mut PartChange)) -> PartChange {
    let mut change = nothing();
    set(&mut change);
    change
}

fn addresses(list: &str) -> Vec<IpAddr> {
    list.split(',').map(|it| it.parse().unwrap()).collect()
}

fn put_host(name: &str, vips: &str) -> PartChange {
    let service = PartService {
        name: "http".to_owned(),
        protocol: Protocol::Tcp,
        port: 80,
        pool: "nodes".to_owned(),
        server_port: Some(30080),
        scheduler: Scheduler::Wrr,
        persist: Some(Duration::from_secs(9)),
        allow: vec!["192.0.2.0/24".parse().unwrap()],
        check: Some(PartCheck {
            port: Some(10256),
            http_path: Some("/healthz".to_owned()),
            is_selective: true,
        }),
        preferred: Vec::new(),
        resets_on_down: true,
    };
    let host = PartHost {
        addresses: addresses(vips),
        owner: "default/shop".to_owned(),
        services: vec![service],
    };
    PartChange {
        put_hosts: [(name.to_owned(), Arc::new(host))].into(),
        ..nothing()
    }
}

/// Puts the virtual host `shop`, with these preferred servers.
fn put_preferring(servers: &str) -> PartChange {
    let mut change = put_host("shop", "10.1.0.128");
    let host = Arc::make_mut(change.put_hosts.get_mut("shop").unwrap());
    host.services[0].preferred = servers.split_terminator(',').map(str::to_owned).collect();
    change
}

fn put_server(name: &str, own: &str, method: ForwardingMethod) -> PartChange {
    let server = PartServer {
        addresses: addresses(own),
        method,
        weight: 2,
        is_drained: name == "drained",
    };
    let pool = PartPool::from([(name.to_owned(), server)]);
    PartChange {
        put_servers: [("nodes".to_owned(), Arc::new(pool))].into(),
        ..nothing()
    }
}

/// Returns a state whose part `web` has one virtual host and one server, at version 2.
fn in_use() -> State {
    let mut state = State::default();
    apply(&mut state, version(FILE));
    change(&mut state, put_server("a", "10.1.0.11,fd00::11", Nat));
    let added = change(&mut state, put_host("shop", "10.1.0.128,fd00::80"));
    assert_eq!(added, PartChanged(2));
    state
}

/// Returns a change with every field set and a state with a part, for the storage format tests.
pub(crate) fn stored_examples() -> (Control, State) {
    let put_servers = put_server("drained", "10.1.0.12", Tunnel).put_servers;
    let change = PartChange {
        expected: Some(2),
        replaces: true,
        delete_hosts: vec!["old".to_owned()],
        delete_pools: vec!["spare".to_owned()],
        delete_servers: vec![("nodes".to_owned(), "a".to_owned())],
        put_pools: put_servers.clone(),
        put_servers,
        dnat_on_servers: Some(true),
        by: "web (part)".to_owned(),
        at_ms: 9,
        ..put_preferring("a,b")
    };
    (Control::ChangePart(Box::new(change)), in_use())
}

/// Asserts that a command changes nothing and is refused with a message containing `text`.
#[track_caller]
fn assert_refused(state: &mut State, control: Control, text: &str) {
    let before = state.encode();
    let Refused(refusal) = apply(state, control) else {
        panic!("not refused: {text}");
    };
    assert!(refusal.to_string().contains(text), "{refusal}");
    assert_eq!(state.encode(), before);
}

#[test]
fn the_objects_of_a_part_serve_clients_and_are_no_version() {
    let mut state = in_use();
    let (events, generation) = (state.events().last(), state.generation());
    change(&mut state, put_server("drained", "10.1.0.12", Tunnel));
    assert!(state.generation() > generation);
    assert_eq!((state.versions().len(), state.events().last()), (1, events));
    let offered: Vec<String> = (state.services().iter())
        .flat_map(|(id, service)| {
            assert_eq!(state.catalog().settings(*id).unwrap().allow.len(), 1);
            let servers = state.catalog().offered(*id).into_iter();
            let servers = servers.map(|(id, weight)| (state.servers()[&id].address, weight));
            servers.map(move |(server, weight)| format!("{} {server}/{weight}", service.vip))
        })
        .collect();
    let expected = [
        "10.1.0.128 10.1.0.11/2",
        "10.1.0.128 10.1.0.12/0",
        "fd00::80 fd00::11/2",
        "fd00::80 10.1.0.12/0",
    ];
    assert_eq!(offered, expected);
    let targets = state.catalog().targets();
    let mut checks = targets.values();
    assert!(checks.any(|check| check.frequency == Duration::from_secs(17)));
}

/// Tries every sequence of three changes, and compares the result with a restored snapshot, which
/// is compiled from scratch (P4).
#[test]
fn a_change_compiles_only_its_own_services_and_agrees_with_a_snapshot() {
    let mut edit = put_host("a", "10.1.0.129");
    Arc::make_mut(edit.put_hosts.get_mut("a").unwrap()).services[0].port = 81;
    let delete_hosts = vec!["a".to_owned(), "z".to_owned()];
    let changes = [
        put_host("a", "10.1.0.129"),
        edit,
        PartChange {
            delete_hosts,
            ..put_host("z", "10.1.0.129")
        },
        PartChange {
            part: "other".to_owned(),
            put_pools: [("nodes".to_owned(), Arc::default())].into(),
            ..put_host("shop", "10.1.0.160")
        },
    ];
    let shop = |state: &State| {
        let mut hosts = state.current().unwrap().config.virtual_hosts.iter();
        let shop = hosts.find(|it| it.host.to_string() == "web/shop");
        Arc::clone(&shop.unwrap().services)
    };
    let first = in_use();
    for sequence in 0..64 {
        let mut state = first.clone();
        for at in [sequence % 4, sequence / 4 % 4, sequence / 16] {
            state.apply(Command::Control(Control::ChangePart(
                changes[at].clone().into(),
            )));
            let restored = State::decode(&state.encode()).unwrap();
            assert_eq!(restored.current(), state.current());
            assert!(Arc::ptr_eq(&shop(&first), &shop(&state)));
        }
        assert!(state.generation() > first.generation());
    }
}

#[test]
fn a_part_cannot_reach_beyond_its_block() {
    let mut state = in_use();
    let mut three = put_host("x", "10.1.0.129");
    three
        .put_hosts
        .extend(put_host("y", "10.1.0.130").put_hosts);
    for (change, text) in [
        (put_host("x", "10.1.0.100"), "outside the part's Addresses"),
        (put_host("x", "10.1.0.160"), "outside the part's Addresses"),
        (put_host("x", "10.1.0.128"), "both have 10.1.0.128"),
        (put_host("../x", "10.1.0.129"), "cannot name"),
        (three, "NumServices is 2"),
        (put_server("x", "10.2.0.11", Tunnel), "in no ServerNetwork"),
        (
            put_server("x", "10.1.0.12,fd01::1", Tunnel),
            "in no ServerNetwork",
        ),
        (put_server("x", "10.1.0.100", Tunnel), "reserved"),
        (put_server("x", "10.1.0.160", Tunnel), "reserved"),
        (put_server("x", "10.1.0.250", Tunnel), "reserved"),
        (put_server("x", "10.1.0.11", Tunnel), "so has server a"),
        (put_server("x", "10.1.0.1", Tunnel), "is an ATM"),
        (put_server("x", "10.3.0.1", Nat), "no source="),
        (
            only(|it| it.delete_pools = vec!["nodes".to_owned()]),
            "would not have",
        ),
        (only(|it| it.expected = Some(1)), "version 2, not 1"),
        (PartChange::default(), "no part"),
    ] {
        assert_refused(&mut state, Control::ChangePart(Box::new(change)), text);
    }
}

#[test]
fn a_part_cannot_change_the_method_of_the_operators_server() {
    let mut state = in_use();
    let line = "Servers\nServer own 10.1.0.12 direct\nEndServers\n";
    apply(&mut state, version(&(FILE.to_owned() + line)));
    let put = |method| Control::ChangePart(Box::new(put_server("x", "10.1.0.12", method)));
    let by_tunnel = put(Tunnel);
    assert_refused(&mut state, by_tunnel, "another forwarding method");
    for method in [Direct, Nat] {
        let response = apply(&mut state, put(method));
        assert!(matches!(response, PartChanged(_)), "{response:?}");
    }
}

#[test]
fn a_request_cannot_drop_the_line_that_gives_a_server_its_vips() {
    let mut state = in_use();
    let without = state.current().unwrap().clone();
    let without = Resolved {
        config: &without.file,
        hosts: &without.hosts,
    };
    let line = "Servers\nServer own 10.1.0.12 direct\nEndServers\n";
    apply(&mut state, version(&(FILE.to_owned() + line)));
    for (method, is_refused) in [(Direct, true), (Nat, false)] {
        change(&mut state, put_server("x", "10.1.0.12", method));
        assert_eq!(
            state.catalog().validate_part_checks(without).is_err(),
            is_refused
        );
    }
}

#[test]
fn virtual_hosts_share_a_vip_on_different_ports() {
    let mut state = in_use();
    let mut dns = put_host("dns", "10.1.0.128");
    Arc::make_mut(dns.put_hosts.get_mut("dns").unwrap()).services[0].protocol = Protocol::Udp;
    assert_eq!(change(&mut state, dns), PartChanged(3));
    let mut services = state.services().iter();
    assert!(services.all(|(id, _)| state.availability().share(*id).len() == 1));
    assert_eq!(state.services().len(), 3);
}

#[test]
fn a_repeated_change_keeps_the_version() {
    let mut state = in_use();
    let repeated = change(&mut state, put_host("shop", "10.1.0.128,fd00::80"));
    assert_eq!(repeated, PartUnchanged(2));
}

#[test]
fn a_version_cannot_take_away_what_a_part_uses() {
    let mut state = in_use();
    let without = FILE.replace("Part web", "Part renamed");
    for (text, why) in [
        (
            FILE.replace("10.1.0.128/28", "10.1.0.136/29"),
            "virtual host shop has 10.1.0.128",
        ),
        (
            FILE.replace("10.1.0.0/24", "10.1.0.64/26"),
            "server a has 10.1.0.11",
        ),
        (
            FILE.replace("Host 10.1.0.100", "Host 10.1.0.11"),
            "reserved",
        ),
        (
            FILE.replace("Part web", "Part web announce=bgp active=all"),
            "active=all",
        ),
        (without.clone(), "in part web, there is no Part block"),
    ] {
        assert_refused(&mut state, version(&text), why);
    }
    let smaller = version(&FILE.replace("10.1.0.128/28", "10.1.0.128/30"));
    assert_eq!(apply(&mut state, smaller), Applied(ConfigNumber(2)));
    assert_eq!(state.services().len(), 2);

    change(&mut state, only(|it| it.replaces = true));
    assert_eq!(
        apply(&mut state, version(&without)),
        Applied(ConfigNumber(3))
    );
    apply(&mut state, version(FILE));
    let first = change(&mut state, put_server("a", "10.1.0.11", Tunnel));
    assert_eq!(first, PartChanged(4), "no version is repeated");
}

#[test]
fn a_change_leaves_a_confirmed_commit_able_to_revert() {
    let mut state = in_use();
    let wider = version(&FILE.replace("10.1.0.128/28", "10.1.0.128/27"));
    apply(&mut state, wider.awaiting_confirmation(1000));
    let granted = Control::ChangePart(Box::new(put_host("new", "10.1.0.150")));
    assert_refused(&mut state, granted, "not confirmed yet");
    let added = change(&mut state, put_host("new", "10.1.0.129"));
    assert_eq!(added, PartChanged(3));
    let revert = Control::EndConfirmedCommit {
        version: ConfigNumber(2),
        confirmed_by: None,
        at_ms: 1000,
    };
    assert_eq!(apply(&mut state, revert), Applied(ConfigNumber(3)));
    assert_eq!(state.services().len(), 3);
}

#[test]
fn only_the_group_changes_a_part() {
    let command = Command::Control(Control::ChangePart(Box::new(nothing())));
    assert!(!Fork::accepts(&command));
}
