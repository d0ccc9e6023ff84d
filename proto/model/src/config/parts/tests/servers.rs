//! Tests which servers of a part get connections, and how they get its VIPs (ADR-0043).

use super::*;
use crate::config::names::Names;
use crate::health::{AdminState, CheckTarget, HOST, OverrideKey};
use crate::ids::ServerId;
use crate::level::Level;
use crate::server::{Draining, ServerSpec};

const CHECK: &str = "web/nodes:http:10256/healthz";

/// Returns a state with the servers `a`, `b` and `c`. The host of `a` has the line `own`.
fn with_servers(preferred: &str) -> State {
    let mut state = State::default();
    let line = "Servers\nServer own 10.1.0.11 tunnel\nEndServers\n";
    apply(&mut state, version(&(FILE.to_owned() + line)));
    for (name, number) in [("a", 11), ("b", 12), ("c", 13)] {
        let address = format!("10.1.0.{number}");
        change(&mut state, put_server(name, &address, Tunnel));
    }
    change(&mut state, put_preferring(preferred));
    state
}

fn mark_down(state: &mut State, names: &str, check: &str) {
    for name in names.split_terminator(',') {
        let mut servers = state.servers().iter();
        let found = servers.find(|(_, it)| it.name == format!("web/nodes/{name}"));
        let target = CheckTarget::new(*found.unwrap().0, check);
        state.health.down.insert(target);
    }
}

/// Returns the servers of `shop` that get new connections, and those whose connections are reset.
fn rotation(state: &State) -> [String; 2] {
    let mut rotations = state.availability().rotations();
    let (.., rotation) = rotations
        .find(|it| it.1.virtual_host == "web/shop")
        .unwrap();
    let name = |id: &ServerId| state.servers()[id].name.replace("web/nodes/", "");
    let share = rotation.share.iter().map(|(id, _)| name(id));
    assert!(
        rotation
            .share
            .iter()
            .all(|(id, _)| rotation.serving.contains(id))
    );
    [
        Vec::from_iter(share),
        Vec::from_iter(rotation.reset.iter().map(name)),
    ]
    .map(|it| it.join(","))
}

#[test]
fn connections_go_to_the_best_of_the_preferred_servers() {
    for (preferred, failing, lost, expected) in [
        ("", "", "", "a,b,c"),
        ("", "a,b,c", "", ""),
        ("a,b", "", "", "a,b"),
        ("a,b", "a", "", "b"),
        ("a,b", "a,b", "", "a,b"),
        ("a,b", "a,b,c", "a", "b"),
        ("a,b", "a,b", "a,b", "c"),
        ("a", "b", "a", "c"),
        ("unknown", "", "", "a,b,c"),
    ] {
        let mut state = with_servers(preferred);
        // The other service of the pool must not lend its rotation.
        change(&mut state, only(|it| it.delete_hosts = vec!["shop".into()]));
        change(&mut state, put_host("mail", "10.1.0.129"));
        change(&mut state, put_preferring(preferred));
        mark_down(&mut state, failing, CHECK);
        mark_down(&mut state, lost, HOST);
        assert_eq!(rotation(&state), [expected, lost], "{preferred} {failing}");
    }
}

#[test]
fn a_server_that_is_drained_or_has_weight_0_does_not_keep_its_sticky_clients() {
    for (is_drained, weight) in [(true, 1), (false, 0)] {
        let mut state = with_servers("");
        let mut put = put_server("b", "10.1.0.12", Tunnel);
        let pool = Arc::make_mut(put.put_servers.get_mut("nodes").unwrap());
        let server = pool.get_mut("b").unwrap();
        (server.is_drained, server.weight) = (is_drained, weight);
        change(&mut state, put);
        assert_eq!(rotation(&state)[0], "a,c");
    }
}

#[test]
fn an_operators_weight_does_not_undo_the_drain_by_a_part() {
    let mut state = with_servers("");
    state.roster.level = Level::SECOND;
    let set_weight = |state: &mut State| {
        let (server, service) = ("web/nodes/b".to_owned(), HOST.to_owned());
        let control = Control::SetAdminState {
            key: OverrideKey { server, service },
            action: AdminState::Weight(Some(5)),
            by: String::new(),
            at_ms: 0,
        };
        apply(state, control)
    };
    assert_eq!(set_weight(&mut state), Response::Changed(true));
    let mut put = put_server("b", "10.1.0.12", Tunnel);
    let pool = Arc::make_mut(put.put_servers.get_mut("nodes").unwrap());
    pool.get_mut("b").unwrap().is_drained = true;
    change(&mut state, put);
    assert_eq!(rotation(&state)[0], "a,c");
    assert!(matches!(set_weight(&mut state), Refused(_)));
    assert_eq!(rotation(&state)[0], "a,c");
}

#[test]
fn the_drain_of_a_host_includes_the_parts_servers_there() {
    let mut state = with_servers("a");
    let drain = AdminState::Drain { sticky: false };
    for (action, expected) in [(drain, "b,c"), (AdminState::Enable, "a")] {
        let (server, service) = ("own".to_owned(), HOST.to_owned());
        let control = Control::SetAdminState {
            key: OverrideKey { server, service },
            action,
            by: String::new(),
            at_ms: 0,
        };
        apply(&mut state, control);
        assert_eq!(rotation(&state)[0], expected);
    }
}

#[test]
fn a_translated_vip_is_never_a_local_address_of_a_server() {
    let mut state = with_servers("");
    let vip = addresses("10.1.0.128");
    let draining = Draining {
        vips: vip.iter().copied().collect(),
        ..Draining::default()
    };
    let draining = [("10.1.0.11".parse().unwrap(), draining)].into();
    let dnat_vips = |state: &State| {
        let Current { config, hosts, .. } = state.current().unwrap();
        let spec = ServerSpec::from_config(&Resolved { config, hosts }, "own");
        let spec = ServerSpec::with_draining(spec, config, &Names::default(), &draining);
        spec.unwrap().dnat_vips
    };
    assert!(dnat_vips(&state).is_empty());
    change(&mut state, only(|it| it.dnat_on_servers = Some(true)));
    assert_eq!(dnat_vips(&state), vip);
    let direct = Control::ChangePart(Box::new(put_server("b", "10.1.0.12", Direct)));
    assert_refused(&mut state, direct, "dnat_on_servers rules out");
    change(&mut state, only(|it| it.replaces = true));
    assert_eq!(dnat_vips(&state), vip);
}
