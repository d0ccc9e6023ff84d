//! Tests of sticky clients, which keep their server.

use std::collections::BTreeMap;

use model::command::{Command, Control, Response};
use model::connections::sticky::StickyKey;
use model::state::State;

use super::*;
use crate::testing::FIN;

const OTHER_CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 99);
const FAR_CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);

/// The rig's table is a change of the servers. After this time, a reused port keeps its server.
const AFTER_CHANGE_SECONDS: u64 = 1200;

pub(super) const CONFIG: &str = "\
Services
  Service web tcp:25 none sticky persist=60 mask=24
EndServices
Servers
  Server one 10.1.0.1 tunnel
  Server two 10.1.0.2 tunnel
EndServers
ServerPool P
  AddServer one web/1
  AddServer two web/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.10
EndAtmPool
VirtualHost 10.1.0.100
  AddAtmPool ATMs
  AddServerPool P
EndVirtualHost
";

/// Returns a state with this configuration, and its forwarding table.
pub(super) fn compiled(config: &str, index: u64) -> (State, ForwardingTable) {
    let mut state = State::default();
    let applied = state.apply(Command::Control(
        Control::apply_text(config, BTreeMap::new(), None, "atm").unwrap(),
    ));
    assert!(matches!(applied, Response::Applied(_)), "{applied:?}");
    let table = ForwardingTable::compile(&state, index, &Default::default());
    (state, table)
}

fn rig() -> Rig {
    let mut rig = Rig::active();
    rig.install(compiled(CONFIG, 2).1);
    rig
}

/// Opens and commits a connection from this client, and returns its server.
fn open(rig: &mut Rig, client: Ipv4Addr, port: u16) -> ServerId {
    let syn = Packet::tcp((client, port), (VIP, QUORUM), SYN, b"");
    assert_eq!(rig.packet(&syn), Verdict::Held);
    let (key, binding) = *rig.out.opened.last().unwrap();
    rig.commit(&[ConnectionChange::Open(key, binding)]);
    commit_clients(rig);
    let ack = Packet::tcp((client, port), (VIP, QUORUM), ACK, b"");
    assert_eq!(rig.packet(&ack), Verdict::Transmit);
    binding.server
}

fn commit_clients(rig: &mut Rig) {
    let is_stick = |it: &mut _| matches!(it, ConnectionChange::Stick(..));
    let requested = Vec::from_iter(rig.out.clients.extract_if(.., is_stick));
    rig.commit(&requested);
}

fn close(rig: &mut Rig, client: Ipv4Addr, port: u16) {
    rig.commit(&[ConnectionChange::Close(ConnectionKey {
        client: client.into(),
        port,
        service: VirtualServiceId(1),
        vip_port: QUORUM,
    })]);
}

/// Advances the clock while keeping the servers' MAC addresses resolved.
fn pass(rig: &mut Rig, seconds: u64) {
    for _ in 0..seconds {
        rig.sleep(Duration::from_secs(1));
        rig.resolve_neighbours();
    }
}

/// Closes a connection with a FIN, and commits its close record.
fn end(rig: &mut Rig, port: u16) {
    let fin = Packet::tcp((CLIENT, port), (VIP, QUORUM), FIN | ACK, b"");
    assert_eq!(rig.packet(&fin), Verdict::Transmit);
    close(rig, CLIENT, port);
    assert_eq!(rig.forwarder.connections(), 0);
}

fn sticky_clients(rig: &Rig) -> usize {
    rig.forwarder.pipeline.flows.connections.sticky().len()
}

fn network() -> StickyKey {
    StickyKey {
        service: VirtualServiceId(1),
        client: Ipv4Addr::new(192, 0, 2, 0).into(),
    }
}

#[test]
fn a_client_keeps_its_server_and_its_network_counts_as_one() {
    let mut rig = rig();
    let server = open(&mut rig, CLIENT, 1);
    let other = open(&mut rig, FAR_CLIENT, 1);
    assert_ne!(server, other, "by turns");
    for port in 2..8 {
        assert_eq!(open(&mut rig, CLIENT, port), server);
        assert_eq!(open(&mut rig, OTHER_CLIENT, port), server);
    }
}

#[test]
fn a_second_connection_follows_a_pending_first_one() {
    let mut rig = rig();
    for port in 1..4 {
        assert_eq!(
            rig.packet(&Packet::tcp((CLIENT, port), (VIP, QUORUM), SYN, b"")),
            Verdict::Held
        );
    }
    let servers = rig.opened_servers();
    assert_eq!(servers, [servers[0]; 3]);
}

#[test]
fn a_client_is_forgotten_when_its_time_is_over_since_its_last_connection() {
    let mut rig = rig();
    let server = open(&mut rig, CLIENT, 1);
    pass(&mut rig, 20);
    end(&mut rig, 1);
    pass(&mut rig, 50);
    assert!(rig.out.clients.is_empty(), "50 s of 60");
    assert_eq!(open(&mut rig, CLIENT, 2), server);
    end(&mut rig, 2);
    pass(&mut rig, 61);
    assert_eq!(rig.out.clients, [ConnectionChange::Unstick(network())]);
    assert_eq!(sticky_clients(&rig), 1, "until that is recorded");
    rig.commit(&[ConnectionChange::Unstick(network())]);
    assert_eq!(sticky_clients(&rig), 0);
}

#[test]
fn one_with_a_connection_is_never_forgotten() {
    let mut rig = rig();
    open(&mut rig, CLIENT, 1);
    for _ in 0..20 {
        pass(&mut rig, 10);
        let ack = Packet::tcp((CLIENT, 1), (VIP, QUORUM), ACK, b"");
        assert_eq!(rig.packet(&ack), Verdict::Transmit);
    }
    assert!(rig.out.clients.is_empty());
    rig.commit(&[ConnectionChange::Unstick(network())]);
}

#[test]
fn a_client_that_an_operator_unsticks_is_scheduled_again() {
    let mut rig = rig();
    let server = open(&mut rig, CLIENT, 1);
    assert_eq!(open(&mut rig, CLIENT, 2), server, "sticky");
    rig.commit(&[ConnectionChange::Unstick(network())]);
    let other = open(&mut rig, CLIENT, 3);
    assert_ne!(other, server, "by turns, though it has connections");
    assert_eq!(open(&mut rig, CLIENT, 4), other, "and sticky again");
}

#[test]
fn a_backup_learns_from_records_and_a_failover_gives_the_full_time() {
    let mut rig = Rig::backup();
    rig.install(compiled(CONFIG, 2).1);
    let server = ServerId(2);
    rig.commit(&[ConnectionChange::Stick(network(), server)]);
    pass(&mut rig, 300);
    assert_eq!(sticky_clients(&rig), 1, "a backup forgets nothing");
    rig.lease(1, rig.now + Duration::from_secs(3600));
    pass(&mut rig, 50);
    assert!(rig.out.clients.is_empty());
    rig.resolve_neighbours();
    for port in 10..14 {
        assert_eq!(open(&mut rig, OTHER_CLIENT, port), server);
    }
}

#[test]
fn only_a_server_that_is_down_loses_its_clients() {
    let mut rig = rig();
    let server = open(&mut rig, CLIENT, 1);
    let other = ServerId(3 - server.0);
    let weights = |mine: Option<u16>| {
        let (_, mut table) = compiled(CONFIG, 3);
        table.services[0].share = vec![(other, 1)].into();
        table.services[0]
            .share
            .extend(mine.map(|weight| (server, weight)));
        table
    };
    rig.install(weights(Some(0)));
    assert_eq!(open(&mut rig, CLIENT, 2), server, "weight 0");
    rig.install(weights(None));
    assert_eq!(open(&mut rig, CLIENT, 3), other, "down");
    rig.install(weights(Some(1)));
    assert_eq!(
        open(&mut rig, CLIENT, 4),
        other,
        "it belongs there from then on"
    );
}

#[test]
fn another_mask_forgets_the_clients_of_the_service() {
    let mut rig = rig();
    open(&mut rig, CLIENT, 1);
    let same = compiled(CONFIG, 3).1;
    rig.install(same);
    assert_eq!(sticky_clients(&rig), 1);
    let other = CONFIG.replace("mask=24", "mask=32");
    rig.install(compiled(&other, 4).1);
    assert_eq!(sticky_clients(&rig), 0);
}

#[test]
fn new_rules_apply_before_the_scan_is_over() {
    let mut rig = Rig::with(compiled(CONFIG, 2).1, 10, 5000);
    rig.lease(1, at(36_000_000));
    let crowd = (0..2000).map(|at| {
        (
            StickyKey {
                client: Ipv4Addr::from_bits((10 << 24) + (at << 8)).into(),
                ..network()
            },
            ServerId(2),
        )
    });
    rig.replace(Replacement::new(
        Default::default(),
        crowd.chain([(network(), ServerId(2))]),
    ));
    // Remove the clients' server and add it back, which makes it second in the round robin.
    rig.install(compiled(&CONFIG.replace("  AddServer two web/1\n", ""), 3).1);
    rig.install(compiled(CONFIG, 4).1);
    rig.resolve_neighbours();
    assert_eq!(open(&mut rig, CLIENT, 1), ServerId(1));
    assert_eq!(open(&mut rig, FAR_CLIENT, 1), ServerId(2));
    assert!(sticky_clients(&rig) > 1000);
    rig.sleep(Duration::ZERO);
    assert_eq!(sticky_clients(&rig), 2);
    assert_eq!(open(&mut rig, FAR_CLIENT, 2), ServerId(2));
}

#[test]
fn a_snapshot_brings_them_all() {
    let mut rig = rig();
    let far = StickyKey {
        service: VirtualServiceId(1),
        client: Ipv4Addr::new(198, 51, 100, 0).into(),
    };
    open(&mut rig, CLIENT, 1);
    let all = [(far, ServerId(2))];
    rig.replace(Replacement::new(Default::default(), all));
    assert_eq!(sticky_clients(&rig), 1);
    for port in 1..4 {
        assert_eq!(open(&mut rig, FAR_CLIENT, port), ServerId(2));
    }
}

#[test]
fn the_replicated_state_agrees() {
    let (mut state, table) = compiled(CONFIG, 2);
    let mut rig = Rig::active();
    rig.install(table);
    state.apply(Command::Control(Control::BeginEpoch {
        node: model::ids::NodeId(1),
        name: "atm".to_owned(),
        term: 1,
        lease: Duration::from_secs(1),
        above: Default::default(),
    }));
    for port in 1..20 {
        let client = if port % 3 == 0 { FAR_CLIENT } else { CLIENT };
        let syn = Packet::tcp((client, port), (VIP, QUORUM), SYN, b"");
        let _held_or_full = rig.packet(&syn);
        let changes = rig
            .out
            .opened
            .drain(..)
            .map(|(key, binding)| ConnectionChange::Open(key, binding))
            .collect();
        let epoch = Epoch(1);
        let Response::Connections { accepted, .. } =
            state.apply(Command::connections(epoch, changes))
        else {
            panic!("refused");
        };
        rig.commit(&accepted);
    }
    let known: Vec<_> = state.sticky().iter().collect();
    assert_eq!(known.len(), 2);
    assert_eq!(sticky_clients(&rig), 2);
    for (key, server) in known {
        let flow = crate::flow::Flow::new(key.client, 1, key.service, QUORUM);
        assert_eq!(
            rig.forwarder
                .pipeline
                .flows
                .connections
                .sticky()
                .server(flow),
            Some(server)
        );
    }
}

/// Returns a client address in a different network for each `number`.
fn numbered(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, number, 0)
}

#[test]
fn committed_clients_are_kept_whatever_the_limit() {
    let mut rig = Rig::with(compiled(CONFIG, 2).1, 10, 5);
    let client = |number| StickyKey {
        client: numbered(number).into(),
        ..network()
    };
    let all = (0..50).map(move |number| (client(number), ServerId(1)));
    rig.replace(Replacement::new(Default::default(), all));
    assert_eq!(sticky_clients(&rig), 50);
    // The replicated state refuses further clients, so they must not accumulate here either.
    for number in 50..100 {
        let key = ConnectionKey {
            client: numbered(number).into(),
            ..key(1, 1)
        };
        rig.commit(&[
            ConnectionChange::Open(key, ServerId(1).into()),
            ConnectionChange::Unstick(client(number)),
        ]);
    }
    assert_eq!(sticky_clients(&rig), 50);
}

/// Returns a rig whose sticky client has expired, but whose table still has the client's closed
/// connection from port 1.
fn expired_with_a_closed_connection() -> (Rig, ServerId) {
    let mut rig = rig();
    pass(&mut rig, AFTER_CHANGE_SECONDS);
    let server = open(&mut rig, CLIENT, 1);
    let fin = tcp(1, QUORUM, FIN | ACK, b"");
    assert_eq!(rig.packet(&fin), Verdict::Transmit);
    pass(&mut rig, 62);
    (rig, server)
}

#[test]
fn a_client_that_returns_from_its_old_port_sticks_again() {
    for is_in_flight in [true, false] {
        let (mut rig, server) = expired_with_a_closed_connection();
        let unstick = [ConnectionChange::Unstick(network())];
        if !is_in_flight {
            rig.commit(&unstick);
        }
        assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
        assert_eq!(rig.out.opened.last(), Some(&(key(1, 1), server.into())));
        if is_in_flight {
            rig.commit(&unstick);
        }
        rig.commit(&[ConnectionChange::Open(key(1, 1), server.into())]);
        commit_clients(&mut rig);
        assert_eq!(open(&mut rig, CLIENT, 2), server);
    }
}

#[test]
fn a_connection_from_an_old_port_follows_its_client_to_another_server() {
    let (mut rig, before) = expired_with_a_closed_connection();
    rig.commit(&[ConnectionChange::Unstick(network())]);
    let server = open(&mut rig, CLIENT, 2);
    assert_ne!(server, before, "by turns");
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    close(&mut rig, CLIENT, 1);
    assert_eq!(rig.out.opened.last(), Some(&(key(1, 1), server.into())));
    rig.commit(&[ConnectionChange::Open(key(1, 1), server.into())]);
    assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
}

#[test]
fn a_syn_flood_leaves_room_for_sticky_clients() {
    let mut rig = Rig::active();
    let mut table = compiled(CONFIG, 2).1;
    table.connections_max = 100;
    rig.install(table);
    let hashed_server = open(&mut rig, CLIENT, 1);
    close(&mut rig, CLIENT, 1);
    rig.out.opened.clear();
    let forged = (0..400).map(|network| Ipv4Addr::from_bits(0xc612_0001 + (network << 8)));
    // The flood also uses the address of the real client.
    for source in forged.clone().chain([CLIENT]).chain(forged) {
        let syn = Packet::tcp((source, 9), (VIP, QUORUM), SYN, b"");
        let _verdict = rig.packet(&syn);
        rig.record();
        rig.sleep(Duration::from_millis(10));
        let expired = std::mem::take(&mut rig.out.clients);
        assert!(!expired.contains(&ConnectionChange::Unstick(network())));
        rig.commit(&expired);
        assert!(sticky_clients(&rig) < 100);
    }
    assert_eq!(open(&mut rig, CLIENT, 2), hashed_server);
}

#[test]
fn a_client_sticks_again_from_the_port_of_a_large_upload() {
    let mut rig = rig();
    pass(&mut rig, AFTER_CHANGE_SECONDS);
    let server = open(&mut rig, CLIENT, 1);
    let fin = blind::numbered(tcp(1, QUORUM, FIN | ACK, b""), 4, 1 << 30);
    assert_eq!(rig.packet(&fin), Verdict::Transmit);
    rig.commit(&[ConnectionChange::Unstick(network())]);
    rig.out.opened.clear();
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Transmit);
    assert_eq!(
        rig.out.clients,
        [ConnectionChange::Stick(network(), server)]
    );
    assert_eq!(open(&mut rig, CLIENT, 2), server);
}
