//! Tests packets that have no entry, and may belong to an unsynced or an untracked connection.

use super::super::nat::{SERVER, SERVER_MAC, from_server, onward};
use super::*;

fn successor() -> Rig {
    let hashing = with_unsynced(server_sets(ALL, FEWER, 2));
    Rig::serving(table_with(Scheduler::Auto, &hashing))
}

fn reply(rig: &mut Rig, packet: &Packet) -> Verdict {
    rig.sent();
    rig.raw(&packet.frame(SERVER_MAC, ATM))
}

#[test]
fn an_unknown_segment_is_refused_unless_there_may_be_unsynced_connections() {
    let refused = drop(DropReason::NoConnection);
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    assert_eq!(rig.packet(&segment(1, ACK, 1)), refused);
    let mut rig = successor();
    rig.skip(TCP_SILENCE);
    assert_eq!(rig.packet(&segment(1, ACK, 1)), refused);
}

#[test]
fn an_unsynced_connection_is_adopted_on_its_old_hashed_server_and_recorded() {
    let (mut rig, port) = (successor(), port(0, 1));
    rig.skip(TCP_SILENCE - SECOND);
    assert_eq!(rig.server_of(&segment(port, RST, 1)), Some(0));
    assert_eq!(rig.forwarder.connections(), 0);
    assert_eq!(rig.server_of(&segment(port, ACK, 1)), Some(0));
    rig.wait(3 * SECOND);
    assert_eq!(rig.out.opened, [(key(port, 1), ServerId(0).into())]);
    assert_eq!(rig.events(Event::ConnectionAdopted), 1);
}

#[test]
fn nothing_goes_by_hash_for_a_client_outside_the_allowed_ranges() {
    let mut table = table_with(Scheduler::Auto, &with_unsynced(server_sets(ALL, FEWER, 2)));
    for service in &mut table.services {
        service.allow = ["198.51.100.0/24".parse().unwrap()].into_iter().collect();
    }
    let mut rig = Rig::serving(table);
    let reply = Packet::tcp((VIP, QUORUM), (CLIENT, 1), ACK, b"");
    let error = Packet::icmp(CLIENT, VIP, 3, 1, [0; 4], &reply.bytes());
    for packet in [segment(1, SYN, 0), segment(1, ACK, 1), datagram(1), error] {
        assert_eq!(rig.packet(&packet), drop(DropReason::ClientNotAllowed));
    }
}

#[test]
fn forged_segments_get_entries_only_within_the_quota() {
    let mut rig = successor();
    for port in 1..=1100 {
        assert!(rig.server_of(&segment(port, ACK, 1)).is_some());
    }
    assert_eq!(rig.forwarder.connections(), 1000);
    assert_eq!(rig.events(Event::PacketUntracked), 100);
}

#[test]
fn an_unsynced_connection_on_a_server_that_is_down_is_reset() {
    let mut table = table_with(Scheduler::Auto, &with_unsynced(server_sets(ALL, FEWER, 2)));
    table.services[0].reset = vec![ServerId(0)].into();
    let mut rig = Rig::serving(table);
    assert_eq!(rig.packet(&segment(port(0, 1), ACK, 1)), Verdict::Reset);
}

#[test]
fn an_unsynced_connection_of_a_removed_service_goes_on() {
    let mut table = table_with(Scheduler::Auto, &with_unsynced(server_sets(ALL, &[], 2)));
    let service = &mut table.services[0];
    service.former_ports = std::mem::take(&mut service.ports);
    let mut rig = Rig::serving(table);
    assert_eq!(rig.server_of(&segment(port(0, 1), ACK, 1)), Some(0));
    assert_eq!(
        rig.packet(&segment(port(1, 1), SYN, 0)),
        drop(DropReason::NoService)
    );
}

/// A Kubernetes Service that is deleted and applied again has the same VIP and another NodePort.
#[test]
fn a_udp_flow_of_a_removed_service_goes_to_the_new_one_at_its_port() {
    let mut table = table_with(Scheduler::Wrr, &server_sets(ALL, ALL, 1));
    table.services[1].hashing = Hashing::default();
    let mut rig = Rig::serving(table.clone());
    let open = |rig: &mut Rig| {
        assert_eq!(rig.packet(&datagram(1)), Verdict::Held);
        let service = rig.out.opened[0].0.service;
        rig.record();
        rig.forward(&datagram(1));
        service
    };
    assert_eq!(open(&mut rig), DATAGRAMS);
    let new = VirtualService {
        id: VirtualServiceId(99),
        ..table.services[1].clone()
    };
    let old = &mut table.services[1];
    old.former_ports = std::mem::take(&mut old.ports);
    (old.share, old.offering, old.serving) = Default::default();
    table.services.push(new);
    rig.install(table);
    assert_eq!(open(&mut rig), VirtualServiceId(99));
}

#[test]
fn a_datagram_goes_to_its_old_hashed_server_while_that_is_healthy() {
    let mut rig = successor();
    assert_eq!(rig.server_of(&datagram(port(2, 2))), Some(2));
    assert_eq!(rig.packet(&datagram(port(0, 1))), Verdict::Held);
}

#[test]
fn an_icmp_error_reaches_the_server_of_an_unsynced_connection() {
    let quoted = Packet::tcp((VIP, QUORUM), (CLIENT, port(1, 1)), ACK, b"").bytes();
    let too_big = Packet::icmp(CLIENT, VIP, 3, 4, [0, 0, 5, 0], &quoted);
    assert_eq!(successor().server_of(&too_big), Some(1));
}

#[test]
fn a_nat_server_reaches_only_the_clients_that_hash_to_it() {
    let (mut rig, own) = (successor(), port(2, 2));
    let to = |client, port| from_server((client, port), QUORUM, ACK, b"data");
    assert_eq!(reply(&mut rig, &to(CLIENT, port(0, 2))), Verdict::Host);
    for port in 1..20 {
        assert_eq!(reply(&mut rig, &to(ATM_ADDRESS, port)), Verdict::Host);
    }
    let other_port = from_server((CLIENT, own), QUORUM + 1, ACK, b"data");
    assert_eq!(reply(&mut rig, &other_port), Verdict::Host);
    assert_eq!(reply(&mut rig, &to(CLIENT, own)), Verdict::Transmit);
    let translated = Packet::tcp((VIP, QUORUM), (CLIENT, own), ACK, b"data");
    assert_eq!(rig.sent(), [onward(translated, ROUTER)]);
    rig.wait(2 * SECOND);
    assert_eq!(rig.out.opened, [(key(own, 1), ServerId(2).into())]);
}

#[test]
fn a_syn_that_crosses_the_syn_ack_of_an_unsynced_connection_keeps_its_server() {
    let (mut rig, port) = (successor(), port(2, 2));
    let accepting = from_server((CLIENT, port), QUORUM, SYN | ACK, b"");
    let accepting = numbered(accepting, 8, INITIAL.wrapping_add(1));
    assert_eq!(reply(&mut rig, &accepting), Verdict::Transmit);
    assert_eq!(rig.server_of(&segment(port, SYN, 0)), Some(2));
    rig.wait(3 * SECOND);
    assert_eq!(rig.out.opened, [], "the SYN may have been forged");
}

#[test]
fn an_untracked_reply_is_translated_from_the_servers_own_port_and_in_fragments() {
    let mut table = table_with(Scheduler::Auto, &with_unsynced(server_sets(ALL, ALL, 2)));
    table.servers[2].port = Some(8053);
    // The port affects the server's hash, so use a single server to get a known hashed server.
    table.services[1].hashing = with_unsynced(server_sets(&[2], &[2], 2));
    let mut rig = Rig::serving(table);
    let whole = Packet::udp((SERVER, 8053), (CLIENT, 9), &[7; 1000]);
    let part = |range: std::ops::Range<usize>, fragment| {
        whole.clone().with(|packet| {
            packet.payload = whole.payload[range].to_vec();
            packet.fragment = fragment;
        })
    };
    assert_eq!(reply(&mut rig, &part(400..800, 0x2000 | 50)), Verdict::Held);
    assert_eq!(reply(&mut rig, &part(0..400, 0x2000)), Verdict::Transmit);
    let mut sent = rig.sent();
    assert_eq!(reply(&mut rig, &part(800..1008, 100)), Verdict::Transmit);
    sent.extend(rig.sent());
    let sources: Vec<_> = sent.iter().map(|it| ipv4_of(it).get_source()).collect();
    assert_eq!(sources, [VIP; 3]);
    assert_eq!(sent[0][34..36], UDP.to_be_bytes());
    assert_eq!(rig.forwarder.connections(), 0);
}

#[test]
fn a_new_epoch_forgets_unrecorded_connections_and_a_record_overrides_them() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    let (kept, forgotten) = (port(0, 1), port(1, 1));
    rig.connect_hashed(kept);
    rig.connect_hashed(forgotten);
    rig.revoke_lease();
    rig.commit_open(key(kept, 1), 1);
    rig.take_over(3);
    assert_eq!(
        (rig.forwarder.connections(), rig.forwarder.unrecorded()),
        (1, 0)
    );
    assert_eq!(rig.server_of(&segment(kept, ACK, 1)), Some(1));
}
