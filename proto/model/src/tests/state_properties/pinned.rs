//! Example-based tests of source ports and sticky clients.

use std::net::IpAddr;
use std::num::NonZeroU16;

use Refusal::{
    NeedlessSourcePort, NoSourcePort, OtherServer, OtherSourcePort, SourcePortTaken, Unknown,
};

use super::stored::{begin, config};
use crate::command::{Command, Refusal, Response};
use crate::connections::sticky::StickyKey;
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::ids::{Epoch, ServerId, VirtualServiceId};
use crate::level::Level;
use crate::state::State;
use crate::state::snapshot::BadSnapshot;
use crate::violation::Violation;

/// Builds a configuration with one service on TCP port 25 of each VIP. serv1 and serv2 share a
/// full-NAT source address, and serv3 uses a tunnel.
fn text(service: &str, servers: &[&str], vips: &[&str], connections: u32) -> String {
    let lines = [
        ("serv1", "10.1.0.11 nat source=10.1.0.50"),
        ("serv2", "10.1.0.12 nat source=10.1.0.50"),
        ("serv3", "10.1.0.13 tunnel"),
    ];
    let offered = |name: &str| servers.iter().find(|offer| offer.starts_with(name));
    let mut text =
        format!("Services\n  Service smtp tcp:25 connect{service}\nEndServices\nServers\n");
    for (name, line) in lines.iter().filter(|(name, _)| offered(name).is_some()) {
        text += &format!("  Server {name} {line}\n");
    }
    text += "EndServers\nServerPool Pool\n";
    for offer in servers {
        let (name, weight) = offer.split_once('/').expect("<server>/<weight>");
        text += &format!("  AddServer {name} smtp/{weight}\n");
    }
    text += &format!(
        "EndServerPool\nAtmPool ATMs\n  AddAtm 10.1.0.1\n  NumConnections {connections}\nEndAtmPool\n\
         VirtualHost mail.my.org\n"
    );
    for vip in vips {
        text += &format!("  Address {vip}\n");
    }
    text + "  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n"
}

const ALL: [&str; 3] = ["serv1/1", "serv2/1", "serv3/1"];
const SERV3: ServerId = ServerId(3);

/// Returns a state with this configuration applied and an epoch begun.
fn state(text: &str) -> State {
    let mut state = State::default();
    configure(&mut state, text);
    state.apply(begin());
    state
}

fn configure(state: &mut State, text: &str) {
    let response = state.apply(config(text));
    assert!(matches!(response, Response::Applied(_)), "{response:?}");
}

fn key(client: &str, port: u16) -> ConnectionKey {
    ConnectionKey {
        client: client.parse().expect("an address"),
        port,
        service: VirtualServiceId(1),
        vip_port: 25,
    }
}

fn binding(server: u16, source_port: u16) -> Binding {
    Binding {
        server: ServerId(server),
        source_port: NonZeroU16::new(source_port),
    }
}

fn client(address: &str) -> StickyKey {
    StickyKey {
        service: VirtualServiceId(1),
        client: address.parse().expect("an address"),
    }
}

fn apply(
    state: &mut State,
    changes: &[ConnectionChange],
) -> (Vec<ConnectionChange>, Vec<Refusal>, u32) {
    let response = state.apply(Command::connections(Epoch(1), changes.to_vec()));
    let Response::Connections {
        accepted,
        refused,
        not_stuck,
    } = response
    else {
        panic!("{response:?}")
    };
    let refused = refused.into_iter().map(|(_, refusal)| refusal).collect();
    (accepted, refused, not_stuck)
}

fn open(state: &mut State, key: ConnectionKey, binding: Binding) -> Result<(), Refusal> {
    let (_, refused, _) = apply(state, &[ConnectionChange::Open(key, binding)]);
    refused.into_iter().next().map_or(Ok(()), Err)
}

fn close(state: &mut State, key: ConnectionKey) {
    apply(state, &[ConnectionChange::Close(key)]);
}

#[test]
fn a_source_port_belongs_to_one_connection_of_a_server() {
    let vips = ["10.1.0.100", "10.1.0.101"];
    let mut state = state(&text("", &ALL, &vips, 100));
    let other_vip = ConnectionKey {
        service: VirtualServiceId(2),
        ..key("192.0.2.9", 1)
    };
    assert_eq!(open(&mut state, key("192.0.2.1", 1), binding(1, 7)), Ok(()));
    for (key, binding, expected) in [
        // A duplicate record is accepted.
        (key("192.0.2.1", 1), binding(1, 7), Ok(())),
        (key("192.0.2.1", 1), binding(1, 8), Err(OtherSourcePort)),
        (key("192.0.2.1", 1), binding(2, 7), Err(OtherServer)),
        (key("192.0.2.2", 1), binding(1, 7), Err(SourcePortTaken)),
        // The server sees the same five-tuple, whichever VIP the client used.
        (other_vip, binding(1, 7), Err(SourcePortTaken)),
        (key("192.0.2.2", 1), binding(1, 0), Err(NoSourcePort)),
        (key("192.0.2.2", 1), binding(3, 7), Err(NeedlessSourcePort)),
        (key("192.0.2.2", 1), binding(9, 7), Err(Unknown)),
        // Another server can use the same source address and port, because the five-tuple differs.
        (key("192.0.2.2", 1), binding(2, 7), Ok(())),
        (key("192.0.2.3", 1), binding(1, 8), Ok(())),
        (key("192.0.2.4", 1), binding(3, 0), Ok(())),
    ] {
        assert_eq!(
            open(&mut state, key, binding),
            expected,
            "{key:?} {binding:?}"
        );
    }
    assert_eq!(
        (state.connections().len(), state.source_ports().len()),
        (4, 3)
    );
    close(&mut state, key("192.0.2.1", 1));
    assert_eq!(open(&mut state, other_vip, binding(1, 7)), Ok(()));
}

/// Connections keep their source ports after their server is removed from the configuration (P8).
#[test]
fn a_port_is_taken_for_as_long_as_its_connection_lives() {
    let vip = ["10.1.0.100"];
    let mut state = state(&text("", &ALL, &vip, 100));
    assert_eq!(open(&mut state, key("192.0.2.1", 1), binding(1, 7)), Ok(()));
    configure(&mut state, &text("", &["serv2/1"], &["10.1.0.101"], 100));
    assert!(!state.servers()[&ServerId(1)].configured);
    configure(&mut state, &text("", &ALL, &["10.1.0.101"], 100));
    let (moved, _) = state
        .services()
        .iter()
        .find(|(_, entry)| entry.configured)
        .unwrap();
    let newer = ConnectionKey {
        service: *moved,
        ..key("192.0.2.2", 1)
    };
    assert_eq!(open(&mut state, newer, binding(1, 7)), Err(SourcePortTaken));
    let mut restored = State::decode(&state.encode()).unwrap();
    assert_eq!(
        open(&mut restored, newer, binding(1, 7)),
        Err(SourcePortTaken)
    );
    close(&mut restored, key("192.0.2.1", 1));
    assert_eq!(open(&mut restored, newer, binding(1, 7)), Ok(()));
}

#[test]
fn another_source_address_is_another_server() {
    let all = text("", &ALL, &["10.1.0.100"], 100);
    let mut state = state(&all);
    assert_eq!(open(&mut state, key("192.0.2.1", 1), binding(1, 7)), Ok(()));
    configure(
        &mut state,
        &all.replace(
            "10.1.0.11 nat source=10.1.0.50",
            "10.1.0.11 nat source=10.1.0.51",
        ),
    );
    let sources = |name: &str| {
        let servers = state.servers().values().filter(|entry| entry.name == name);
        servers
            .map(|entry| (entry.source, entry.configured))
            .collect::<Vec<_>>()
    };
    let address = |last| Some(IpAddr::from([10, 1, 0, last]));
    assert_eq!(
        sources("serv1"),
        [(address(50), false), (address(51), true)]
    );
    assert_eq!(sources("serv2"), [(address(50), true)]);
    assert_eq!(sources("serv3"), [(None, true)]);
}

#[test]
fn another_port_is_another_server_and_has_its_own_source_ports() {
    let with = |port: u16| {
        let all = text("", &ALL, &["10.1.0.100"], 100);
        all.replace("10.1.0.11 nat", &format!("10.1.0.11 nat port={port}"))
    };
    let mut state = state(&with(2525));
    let old = key("192.0.2.1", 1);
    assert_eq!(open(&mut state, old, binding(1, 7)), Ok(()));
    configure(&mut state, &with(2526));
    let entries = [1, 4].map(|id| &state.servers()[&ServerId(id)]);
    let entries = entries.map(|entry| (entry.port, entry.configured));
    assert_eq!(entries, [(Some(2525), false), (Some(2526), true)]);
    assert_eq!(state.connections().get(&old), Some(binding(1, 7)));
    assert_eq!(open(&mut state, key("192.0.2.1", 2), binding(4, 7)), Ok(()));
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
}

#[test]
fn services_that_lead_to_one_port_share_its_source_ports() {
    let text = text("", &["serv1/1"], &["10.1.0.100"], 100)
        .replace(" nat", " nat port=2525")
        .replace(
            "EndServices",
            "  Service submission tcp:587 connect\nEndServices",
        )
        .replace("smtp/1", "smtp/1 submission/1");
    let mut state = state(&text);
    let first = key("192.0.2.1", 1);
    let second = ConnectionKey {
        service: VirtualServiceId(2),
        vip_port: 587,
        ..first
    };
    assert_eq!(open(&mut state, first, binding(1, 7)), Ok(()));
    assert_eq!(
        open(&mut state, second, binding(1, 7)),
        Err(SourcePortTaken)
    );
    close(&mut state, first);
    assert_eq!(open(&mut state, second, binding(1, 7)), Ok(()));
}

#[test]
fn a_snapshot_that_gives_a_port_out_twice_is_refused() {
    let mut state = state(&text("", &ALL, &["10.1.0.100"], 100));
    assert_eq!(open(&mut state, key("192.0.2.1", 1), binding(1, 7)), Ok(()));
    let with = |binding| {
        let record = ConnectionChange::Open(key("192.0.2.2", 1), binding).encode();
        State::decode(&[state.encode(), record.to_vec()].concat())
    };
    assert_eq!(with(binding(1, 8)).unwrap().source_ports().len(), 2);
    for (binding, violation) in [
        (binding(1, 7), Violation::SourcePortTwice),
        (binding(1, 0), Violation::SourcePorts(ServerId(1))),
    ] {
        match with(binding) {
            Err(BadSnapshot::Inconsistent(found)) => assert_eq!(found, [violation]),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_client_belongs_to_the_server_of_its_latest_connection() {
    let mut state = state(&text(" sticky mask=24", &ALL, &["10.1.0.100"], 100));
    let sticky_entry = |state: &State, address| state.sticky().get(&client(address));
    assert_eq!(open(&mut state, key("192.0.2.1", 1), binding(3, 0)), Ok(()));
    assert_eq!(sticky_entry(&state, "192.0.2.0"), Some(SERV3));
    assert_eq!(
        open(&mut state, key("192.0.2.77", 2), binding(1, 7)),
        Ok(())
    );
    assert_eq!(sticky_entry(&state, "192.0.2.0"), Some(ServerId(1)));
    // Neither a refused connection nor a close changes the sticky entry.
    assert_eq!(
        open(&mut state, key("192.0.2.78", 2), binding(1, 7)),
        Err(SourcePortTaken)
    );
    close(&mut state, key("192.0.2.77", 2));
    assert_eq!(
        (sticky_entry(&state, "192.0.2.0"), state.sticky().len()),
        (Some(ServerId(1)), 1)
    );
    let unstick = ConnectionChange::Unstick(client("192.0.2.0"));
    // `Unstick` is idempotent.
    for _ in 0..2 {
        assert_eq!(apply(&mut state, &[unstick]), (vec![unstick], vec![], 0));
        assert!(state.sticky().is_empty());
    }
}

#[test]
fn a_client_without_room_is_served_and_not_remembered() {
    let mut state = state(&text(" sticky", &ALL, &["10.1.0.100"], 2));
    let opened =
        |last: u8| ConnectionChange::Open(key(&format!("192.0.2.{last}"), 1), SERV3.into());
    let closed = |last: u8| ConnectionChange::Close(key(&format!("192.0.2.{last}"), 1));
    apply(&mut state, &[opened(1), opened(2), closed(1), closed(2)]);
    let unstuck = ConnectionChange::Unstick(client("192.0.2.3"));
    let stuck = ConnectionChange::Stick(client("192.0.2.1"), SERV3);
    assert_eq!(
        apply(&mut state, &[opened(3), opened(1)]),
        (vec![opened(3), unstuck, opened(1), stuck], vec![], 1)
    );
    assert_eq!((state.connections().len(), state.sticky().len()), (2, 2));
    // Lowering the limit evicts no sticky clients.
    configure(&mut state, &text(" sticky", &ALL, &["10.1.0.100"], 1));
    assert_eq!(state.sticky().len(), 2);
}

/// Version 0.1.0 has no shares, and all ATMs must reach the same state (P4).
#[test]
fn from_the_second_level_a_service_leaves_room_for_the_clients_of_another() {
    for (level, expected) in [(Level::FIRST, [64, 0]), (Level::SECOND, [60, 4])] {
        let mut state = state(&text(" sticky", &ALL, &["10.1.0.100", "10.1.0.101"], 64));
        state.roster.level = level;
        let clients = [1, 2].map(VirtualServiceId).map(|service| {
            let client = |last| [192, 0, 2, last].into();
            let keys = (0..100)
                .map(client)
                .map(|client| StickyKey { service, client });
            state.apply(Command::Connections {
                epoch: Epoch(1),
                batch: service.0.into(),
                seen: 0,
                changes: keys.map(|it| ConnectionChange::Stick(it, SERV3)).collect(),
            });
            state.sticky().len_of(service)
        });
        assert_eq!(clients, expected, "level {level}");
    }
}

#[test]
fn clients_are_forgotten_with_what_they_belong_to() {
    let vip = ["10.1.0.100"];
    let masked = |servers: &[&str], vips: &[&str]| text(" sticky mask=24", servers, vips, 100);
    let before = masked(&ALL, &vip);
    for (name, after, left) in [
        ("nothing", before.clone(), 2),
        (
            "persist",
            text(" sticky mask=24 persist=9", &ALL, &vip, 100),
            2,
        ),
        // A server with weight 0 keeps its sticky clients.
        (
            "weight",
            masked(&["serv1/0", "serv2/1", "serv3/0"], &vip),
            2,
        ),
        ("server", masked(&["serv2/1", "serv3/1"], &vip), 1),
        ("mask", text(" sticky mask=25", &ALL, &vip, 100), 0),
        ("sticky", text("", &ALL, &vip, 100), 0),
        ("vip", masked(&ALL, &["10.1.0.101"]), 0),
    ] {
        let mut state = state(&before);
        assert_eq!(open(&mut state, key("192.0.2.1", 1), binding(1, 7)), Ok(()));
        assert_eq!(open(&mut state, key("192.0.3.1", 1), binding(3, 0)), Ok(()));
        close(&mut state, key("192.0.2.1", 1));
        configure(&mut state, &after);
        assert_eq!(state.sticky().len(), left, "{name}");
        assert_eq!(State::decode(&state.encode()).unwrap(), state, "{name}");
        // Only connections keep a removed server in the table; sticky entries do not.
        assert_eq!(state.servers().contains_key(&ServerId(1)), name != "server");
    }
}

/// An in-flight `Open` for a server that was just removed creates no sticky entry.
#[test]
fn nobody_sticks_to_a_server_that_has_left() {
    let vip = ["10.1.0.100"];
    let mut state = state(&text(" sticky", &ALL, &vip, 100));
    assert_eq!(open(&mut state, key("192.0.2.1", 1), binding(1, 7)), Ok(()));
    configure(&mut state, &text(" sticky", &["serv3/1"], &vip, 100));
    assert_eq!(open(&mut state, key("192.0.2.1", 2), binding(3, 0)), Ok(()));
    let late = ConnectionChange::Open(key("192.0.2.1", 3), binding(1, 8));
    let unstuck = ConnectionChange::Unstick(client("192.0.2.1"));
    assert_eq!(apply(&mut state, &[late]), (vec![late, unstuck], vec![], 1));
    assert!(state.sticky().is_empty());
}

#[test]
fn a_snapshot_with_a_client_that_cannot_be_is_refused() {
    let mut state = state(&text(" sticky mask=24", &ALL, &["10.1.0.100"], 100));
    assert_eq!(open(&mut state, key("192.0.2.1", 1), binding(3, 0)), Ok(()));
    let bytes = state.encode();
    let (rest, record) = bytes.split_at(bytes.len() - 28);
    assert_eq!(record[..8], [4, 0, 0, 3, 0, 1, 0, 0]);
    let with = |change: &dyn Fn(&mut [u8])| {
        let mut record = record.to_vec();
        change(&mut record);
        State::decode(&[rest, &record].concat())
    };
    assert_eq!(with(&|_| {}).unwrap(), state);
    let misplaced = |outcome| matches!(outcome, Err(BadSnapshot::Misplaced(1)));
    assert!(misplaced(with(&|record| record[23] = 1)), "not masked");
    assert!(misplaced(with(&|record| record[5] = 2)), "no such service");
    assert!(matches!(
        with(&|record| record[3] = 9),
        Err(BadSnapshot::Inconsistent(found)) if found == [Violation::Sticky(VirtualServiceId(1), ServerId(9))]
    ));
    let twice = State::decode(&[&bytes[..], record].concat());
    assert!(matches!(twice, Err(BadSnapshot::Misplaced(2))));
}
