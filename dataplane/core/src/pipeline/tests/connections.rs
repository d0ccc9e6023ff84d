//! Tests of the life cycle of a connection.

use super::*;
use crate::testing::{FIN, RST};
use crate::{Checksum, Event, Gso};

pub(super) fn open(port: u16) -> ConnectionChange {
    ConnectionChange::Open(key(port, 1), ServerId(0).into())
}

pub(super) fn close(port: u16) -> ConnectionChange {
    ConnectionChange::Close(key(port, 1))
}

#[test]
fn first_packets_are_held_until_their_record_is_committed() {
    let mut rig = Rig::active();
    let syn = tcp(1, QUORUM, SYN, b"");
    assert_eq!(rig.packet(&syn), Verdict::Held);
    assert_eq!(rig.out.opened, [(key(1, 1), ServerId(0).into())]);
    let data = tcp(1, QUORUM, ACK, b"hello");
    assert_eq!(rig.packet(&data), Verdict::Held, "it waits with the first");
    assert_eq!(rig.connections_and_pending(), (1, 1));
    assert!(rig.sent().is_empty());
    rig.commit(&[open(1)]);
    let sent = rig.sent();
    assert_eq!(
        sent,
        [tunnelled(&syn, &sent[0]), tunnelled(&data, &sent[1])]
    );
    assert_eq!(rig.connections_and_pending(), (1, 0));
    assert_eq!(rig.counters().event(Event::HeldReleased), 2);
    assert_eq!(rig.packet(&data), Verdict::Transmit);
    let sent = rig.sent();
    assert_eq!(sent, [tunnelled(&data, &sent[0])]);
    assert_eq!(rig.out.opened.len(), 1);
}

/// A QUIC client passes several datagrams to its kernel in one GSO frame.
#[test]
fn a_first_flight_in_one_frame_is_cut_when_it_leaves() {
    let mut rig = udp_rig(Replication::Quorum);
    let flight = Packet::udp((CLIENT, 1), (VIP, UDP), &[7; 2400]);
    let offload = Offload {
        checksum: Checksum::Partial {
            start: 34,
            offset: 6,
        },
        gso: Gso::Udp { segment: 1200 },
    };
    let frame = flight.frame(ROUTER, ATM);
    assert_eq!(rig.raw_with(&frame, offload), Verdict::Held);
    rig.commit_open(key(1, 53), 0);
    let lengths: Vec<_> = rig.sent().iter().map(Vec::len).collect();
    // The headers are Ethernet, outer IP, inner IP and UDP.
    assert_eq!(lengths, [14 + 20 + 20 + 8 + 1200; 2]);
}

#[test]
fn datagrams_in_one_frame_may_be_of_any_size_but_not_of_any_number() {
    for (segment, bytes, count) in [
        (40, 160, 4),
        (1, 128, 128),
        (1, 1364, 1364),
        (1, 1365, 0),
        (0, 160, 0),
    ] {
        let mut rig = udp_rig(Replication::None);
        let frame = Packet::udp((CLIENT, 1), (VIP, UDP), &vec![7; bytes]).frame(ROUTER, ATM);
        let offload = Offload {
            gso: Gso::Udp { segment },
            ..Offload::default()
        };
        let expected = match count {
            0 => Verdict::Drop(DropReason::UnsupportedOffload),
            _ => Verdict::Transmit,
        };
        assert_eq!(rig.raw_with(&frame, offload), expected, "{segment}");
        let lengths: Vec<_> = rig.sent().iter().map(Vec::len).collect();
        let length = 14 + 20 + 20 + 8 + usize::from(segment);
        assert_eq!(lengths, vec![length; count]);
    }
}

#[test]
fn async_goes_at_once_and_is_recorded_and_none_is_not() {
    let mut rig = Rig::active();
    assert_eq!(rig.tcp(1, ASYNC, SYN), Verdict::Transmit);
    assert_eq!(rig.tcp(1, UNREPLICATED, SYN), Verdict::Transmit);
    assert_eq!(rig.out.opened, [(key(1, 2), ServerId(0).into())]);
    assert_eq!(rig.sent().len(), 2);
}

#[test]
fn a_backlog_of_notes_is_a_named_refusal_and_leaves_nothing_behind() {
    let (mut rig, mut table) = (Rig::active(), table());
    (table.stamp, table.connections_max) = (Some(Default::default()), 1 << 20);
    rig.install(table);
    for port in 0..=u16::MAX {
        let bytes = &mut tcp(port.max(1), ASYNC, SYN, b"").frame(ROUTER, ATM);
        if port == 0 {
            *bytes = tcp(1, QUORUM, SYN, b"").frame(ROUTER, ATM);
        }
        let (offload, waited) = Default::default();
        let frame = Frame { bytes, offload };
        let _sent = (rig.forwarder).receive(IfaceId::FIRST, frame, waited, rig.now, &mut *rig.out);
    }
    rig.oracle.is_off = true;
    assert_eq!(rig.tcp(2, QUORUM, SYN), drop(DropReason::ReplicatorFull));
    assert_eq!(rig.forwarder.connections(), 1 << 16);
    rig.forwarder.take_notes();
    assert_eq!(rig.tcp(2, QUORUM, SYN), Verdict::Held);
}

#[test]
fn a_record_that_is_lost_or_finds_no_room_is_requested_again() {
    let mut rig = Rig::active();
    for (port, is_full) in [(1, false), (2, true)] {
        rig.out.full = is_full;
        assert_eq!(rig.tcp(port, ASYNC, SYN), Verdict::Transmit);
    }
    rig.out.full = false;
    rig.out.opened.clear();
    rig.sleep(SECOND);
    assert_eq!(rig.record(), []);
    rig.sleep(5 * SECOND);
    assert_eq!(rig.out.opened, [(key(1, 2), ServerId(0).into())]);
}

#[test]
fn each_limit_has_its_name_and_spares_what_is_established() {
    let mut rig = Rig::active();
    rig.established(1000);
    for port in 1..=10 {
        assert_eq!(rig.tcp(port, QUORUM, SYN), Verdict::Held);
    }
    assert_eq!(rig.tcp(11, QUORUM, SYN), drop(DropReason::PendingFull));
    let mut table = table();
    table.connections_max = 12;
    rig.install(table);
    let syn = |port| tcp(port, UNREPLICATED, SYN, b"");
    assert_eq!(rig.packet(&syn(12)), Verdict::Transmit);
    let ack = tcp(12, UNREPLICATED, ACK, b"");
    assert_eq!(rig.packet(&ack), Verdict::Transmit);
    assert_eq!(rig.packet(&syn(13)), drop(DropReason::TableFull));
    assert_eq!(rig.forwarder.connections(), 12);
    assert_eq!(rig.tcp(1000, QUORUM, ACK), Verdict::Transmit);
}

/// Only 25 of the 100 entries may be half-open. A flood evicts only the oldest half-open
/// connections.
#[test]
fn a_flood_leaves_room_for_new_clients() {
    let mut rig = Rig::active();
    rig.established(1000);
    let mut gone = vec![];
    for port in 1..=200 {
        assert_eq!(rig.tcp(port, ASYNC, SYN), Verdict::Transmit);
        gone.extend(rig.record());
        if port % 20 == 0 {
            assert_eq!(rig.tcp(port, ASYNC, ACK), Verdict::Transmit);
        }
    }
    assert_eq!(
        rig.counters().event(Event::ConnectionDisplaced),
        200 - 10 - 24
    );
    assert_eq!(gone.len(), 200 - 10 - 24);
    assert!(gone.iter().all(|key| key.port % 20 != 0));
    assert_eq!(rig.tcp(1000, QUORUM, ACK), Verdict::Transmit);
}

/// Closed connections look idle after a failover, so they may fill only an eighth of the table.
#[test]
fn closed_connections_take_little_room() {
    let mut rig = Rig::active();
    let mut open = |port, flags: &[u8]| {
        for flags in [&[SYN, ACK], flags].concat() {
            assert_eq!(rig.tcp(port, ASYNC, flags), Verdict::Transmit);
        }
        rig.record();
        rig.sleep(Duration::from_millis(100));
        rig.forwarder.connections()
    };
    assert_eq!((1..=30).map(|port| open(port, &[FIN])).max(), Some(13));
    assert_eq!((31..=60).map(|port| open(port, &[])).last(), Some(30 + 12));
}

#[test]
fn a_flood_costs_no_idle_connection() {
    let mut rig = Rig::active();
    for port in 1..=40 {
        for flags in [SYN, ACK] {
            assert_eq!(rig.tcp(port, ASYNC, flags), Verdict::Transmit);
        }
    }
    rig.record();
    rig.sleep(TIMEOUT + Duration::from_secs(1));
    rig.resolve_neighbours();
    for port in 1_000..1_200 {
        assert_eq!(rig.tcp(port, ASYNC, SYN), Verdict::Transmit);
        assert!(rig.record().iter().all(|gone| gone.port >= 1_000));
    }
}

/// Evictable connections fill at most half of the table, and are evicted in this order.
#[test]
fn connections_are_evicted_in_order() {
    let mut rig = Rig::with(table(), 10, 100);
    let mut table = table();
    (table.applied_index, table.connections_max) = (2, 12);
    rig.install(table);
    rig.resolve_neighbours();
    rig.lease(1, at(3_600_000));
    let send_segment = |rig: &mut Rig, port, flags| {
        let packet = tcp(port, ASYNC, flags, b"");
        assert_eq!(rig.packet(&packet), Verdict::Transmit, "{port}");
        rig.commit_open(key(port, 2), 0);
    };
    for port in 1..=4 {
        send_segment(&mut rig, port, SYN);
        send_segment(&mut rig, port, ACK);
        rig.sleep(Duration::from_millis(200));
    }
    // Two connections are idle, one is active, one is closed, and one is half-open.
    rig.sleep(Duration::from_secs(31));
    rig.resolve_neighbours();
    send_segment(&mut rig, 3, ACK);
    send_segment(&mut rig, 4, FIN | ACK);
    send_segment(&mut rig, 5, SYN);
    rig.sleep(Duration::from_secs(4));
    rig.out.closed.clear();
    for port in 10..=16 {
        send_segment(&mut rig, port, SYN);
        send_segment(&mut rig, port, ACK);
    }
    assert_eq!(rig.out.closed, [], "there is room");
    for port in 17..=20 {
        send_segment(&mut rig, port, SYN);
        send_segment(&mut rig, port, ACK);
    }
    let gone: Vec<_> = rig.out.closed.iter().map(|key| key.port).collect();
    assert_eq!(gone, [5, 4, 1, 2]);
    assert_eq!(rig.tcp(21, ASYNC, SYN), drop(DropReason::TableFull));
}

#[test]
fn a_hold_ends_after_a_second_and_a_late_record_is_closed() {
    let mut rig = Rig::active();
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    rig.sleep(Duration::from_millis(990));
    assert_eq!(rig.forwarder.pending(), 1);
    rig.sleep(Duration::from_millis(120));
    assert_eq!(rig.forwarder.pending(), 0);
    assert_eq!(rig.counters().held_dropped(DropReason::HoldExpired), 1);
    assert_eq!(rig.tcp(1, QUORUM, ACK), drop(DropReason::NoConnection));
    assert_eq!(rig.record(), [key(1, 1)]);
    assert_eq!(rig.forwarder.connections(), 0);
}

#[test]
fn a_late_record_of_another_server_is_replaced_before_the_packet_leaves() {
    let mut rig = Rig::active();
    let mut table = table();
    table.servers[1].method = ForwardingMethod::Tunnel;
    rig.install(table);
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    rig.commit_open(key(1, 1), 1);
    rig.out.opened.clear();
    assert_eq!((rig.record(), rig.sent().len()), (vec![key(1, 1)], 0));
    rig.record();
    assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
    assert_eq!(rig.sent_to(), [SERVERS[0]; 2]);
}

#[test]
fn a_refused_record_drops_what_waited_and_leaves_what_did_not() {
    let mut rig = Rig::active();
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    assert_eq!(rig.tcp(1, ASYNC, SYN), Verdict::Transmit);
    rig.forwarder.refuse(key(1, 1), rig.now);
    rig.forwarder.refuse(key(1, 2), rig.now);
    assert_eq!(rig.counters().held_dropped(DropReason::RecordRefused), 1);
    assert_eq!(rig.connections_and_pending(), (1, 0));
    rig.sleep(Duration::from_secs(60));
    assert_eq!(rig.forwarder.connections(), 0);
    assert_eq!(rig.out.closed, []);
}

#[test]
fn the_active_one_closes_and_the_entry_goes_with_the_record() {
    const MINUTE: u64 = 60;
    // Each case has a name, the client's packet after the handshake, and its timeout (RFC 5382).
    let cases = [
        ("idle", None, 124 * MINUTE, Event::ConnectionExpired),
        ("FIN", Some(FIN | ACK), 4 * MINUTE, Event::ConnectionClosed),
        ("RST", Some(RST), 4 * MINUTE, Event::ConnectionClosed),
    ];
    for (name, flags, life, event) in cases {
        let mut rig = Rig::active();
        rig.lease(1, at(u64::MAX / 4_000_000));
        rig.established(1);
        if let Some(flags) = flags {
            let last = tcp(1, QUORUM, flags, b"");
            assert_eq!(rig.packet(&last), Verdict::Transmit, "{name}");
        }
        rig.sleep(Duration::from_secs(life - 1));
        assert_eq!(rig.out.closed, [], "{name}");
        rig.sleep(Duration::from_millis(2_100));
        assert_eq!(rig.out.closed, [key(1, 1)], "{name}");
        assert_eq!(rig.counters().event(event), 1, "{name}");
        assert_eq!(
            rig.forwarder.connections(),
            1,
            "{name}: still there until the record is committed"
        );
        rig.sleep(Duration::from_millis(6_100));
        assert_eq!(
            rig.out.closed.len(),
            2,
            "{name}: asked again, it may have been lost"
        );
        assert_eq!(rig.counters().event(event), 1, "{name}: but counted once");
        rig.commit(&[close(1)]);
        assert_eq!(rig.forwarder.connections(), 0, "{name}");
        assert_eq!(
            rig.tcp(1, QUORUM, ACK),
            drop(DropReason::NoConnection),
            "{name}"
        );
    }
}

#[test]
fn expired_connections_close_in_one_batch() {
    let mut rig = Rig::active();
    for port in 1..=20 {
        assert_eq!(rig.tcp(port, ASYNC, SYN), Verdict::Transmit);
        rig.record();
        rig.sleep(Duration::from_millis(100));
    }
    let mut batches = vec![];
    while rig.out.closed.len() < 20 {
        assert!(rig.now < at(60_000));
        let before = rig.out.closed.len();
        rig.sleep(Duration::from_millis(50));
        if rig.out.closed.len() > before {
            batches.push(rig.out.closed.len() - before);
        }
    }
    assert!(batches.len() <= 3, "{batches:?}");
}

/// The final ACK is lost and the client waits for a greeting, so no packet comes until the SYN-ACK
/// is retransmitted.
#[test]
fn a_handshake_has_time_for_a_second_try() {
    let mut rig = Rig::active();
    for port in 1..=60 {
        for flags in [SYN, ACK, FIN | ACK] {
            assert_eq!(rig.tcp(port, UNREPLICATED, flags), Verdict::Transmit);
        }
    }
    let send_segment = |rig: &mut Rig, port, flags| rig.tcp(port, UNREPLICATED, flags);
    assert_eq!(send_segment(&mut rig, 100, SYN), Verdict::Transmit);
    rig.sleep(Duration::from_secs(3));
    assert_eq!(send_segment(&mut rig, 101, SYN), Verdict::Transmit);
    assert_eq!(send_segment(&mut rig, 100, ACK), Verdict::Transmit);
}

#[test]
fn a_half_open_connection_is_given_up_sooner() {
    let mut rig = Rig::active();
    assert_eq!(rig.tcp(1, ASYNC, SYN), Verdict::Transmit);
    rig.record();
    rig.sleep(Duration::from_millis(15_900));
    assert_eq!(
        rig.tcp(1, ASYNC, SYN),
        Verdict::Transmit,
        "the client is still trying"
    );
    rig.sleep(Duration::from_millis(15_900));
    assert_eq!(rig.out.closed, []);
    rig.sleep(Duration::from_millis(1_200));
    assert_eq!(rig.out.closed, [key(1, 2)]);
}

/// Returns a rig whose table has a UDP service.
pub(super) fn udp_rig(replication: Replication) -> Rig {
    let mut table = table();
    table.applied_index = 2;
    table.services.push(VirtualService {
        id: VirtualServiceId(53),
        vip: VIP.into(),
        protocol: Protocol::Udp,
        ports: UDP.into(),
        replication,
        ..table.services[0].clone()
    });
    let mut rig = Rig::active();
    rig.install(table);
    rig
}

pub(super) fn datagram(port: u16) -> Packet {
    Packet::udp((CLIENT, port), (VIP, UDP), b"?")
}

/// Regression test: 11 DNS lookups a second used to lock out all web clients.
#[test]
fn udp_exchanges_take_a_quarter_of_the_table_at_most() {
    let mut rig = udp_rig(Replication::Async);
    for port in 1..=500 {
        for _ in ["A", "AAAA"] {
            assert_eq!(rig.packet(&datagram(port)), Verdict::Transmit);
        }
        rig.record();
        rig.sleep(Duration::from_millis(20));
    }
    assert_eq!(rig.forwarder.connections(), 25);
    for port in 1..=70 {
        assert_eq!(rig.tcp(port, ASYNC, SYN), Verdict::Transmit);
        assert_eq!(rig.tcp(port, ASYNC, ACK), Verdict::Transmit);
    }
}

#[test]
fn a_udp_exchange_lives_two_minutes_and_an_established_flow_five() {
    for (again_after, life) in [(1, 120), (10, 300)] {
        let mut rig = udp_rig(Replication::Async);
        assert_eq!(rig.packet(&datagram(1)), Verdict::Transmit);
        rig.record();
        rig.sleep(Duration::from_secs(again_after));
        assert_eq!(rig.packet(&datagram(1)), Verdict::Transmit);
        rig.sleep(Duration::from_secs(life - 3));
        assert_eq!(rig.out.closed, [], "{life} s");
        rig.sleep(Duration::from_secs(4));
        assert_eq!(rig.out.closed, [key(1, 53)], "{life} s");
    }
}

#[test]
fn a_udp_client_leaves_a_server_that_is_out_of_rotation() {
    let mut rig = udp_rig(Replication::Async);
    let install = |rig: &mut Rig, index, server| {
        let mut table = table();
        table.applied_index = index;
        table.servers[1].method = ForwardingMethod::Tunnel;
        table.services[0].id = VirtualServiceId(53);
        table.services[0].protocol = Protocol::Udp;
        table.services[0].ports = UDP.into();
        table.services[0].replication = Replication::Async;
        table.services[0].share = vec![(ServerId(server), 1)].into();
        rig.install(table);
    };
    install(&mut rig, 3, 0);
    assert_eq!(rig.packet(&datagram(1)), Verdict::Transmit);
    install(&mut rig, 4, 1);
    assert_eq!(rig.packet(&datagram(1)), Verdict::Transmit);
    assert_eq!(rig.forwarder.labels().server, Some(ServerId(1)));
    let open = |server: u16| ConnectionChange::Open(key(1, 53), ServerId(server).into());
    rig.commit(&[open(0)]);
    assert_eq!(rig.packet(&datagram(1)), Verdict::Transmit);
    assert_eq!(rig.forwarder.labels().server, Some(ServerId(1)));
    assert_eq!(rig.counters().event(Event::ConnectionMoved), 1);
    assert_eq!(rig.out.closed, [key(1, 53)]);
    // The old close record precedes the new open record, and must not close the new connection.
    rig.commit(&[ConnectionChange::Close(key(1, 53)), open(1)]);
    assert_eq!(rig.forwarder.connections(), 1);
    assert_eq!(rig.packet(&datagram(1)), Verdict::Transmit);
}

#[test]
fn datagrams_of_a_per_packet_service_take_turns_and_no_place() {
    let mut rig = udp_rig(Replication::Quorum);
    let mut table = table();
    table.applied_index = 3;
    table.servers[1].method = ForwardingMethod::Tunnel;
    let service = &mut table.services[0];
    (service.protocol, service.per_packet) = (Protocol::Udp, true);
    service.share = vec![(ServerId(0), 1), (ServerId(1), 1)].into();
    rig.install(table);
    let request = Packet::udp((CLIENT, 1), (VIP, QUORUM), &[1; 64]);
    let mut servers = vec![];
    for id in 1..=4 {
        let part = |offset: u16, more: u16, from: usize| {
            request.clone().with(|packet| {
                packet.id = id;
                packet.fragment = more << 13 | offset;
                packet.payload = packet.payload[from..].iter().copied().take(40).collect();
            })
        };
        for part in [part(0, 1, 0), part(5, 0, 40)] {
            assert_eq!(rig.packet(&part), Verdict::Transmit);
            servers.push(rig.forwarder.labels().server.unwrap().0);
        }
    }
    assert_eq!(
        servers,
        [0, 0, 1, 1, 0, 0, 1, 1],
        "parts follow their first"
    );
    assert_eq!((rig.forwarder.connections(), rig.out.opened.len()), (0, 0));
}

#[test]
fn traffic_keeps_a_connection_alive() {
    let mut rig = Rig::connected();
    for _ in 0..20 {
        rig.sleep(Duration::from_secs(29));
        rig.resolve_neighbours();
        assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
    }
    assert_eq!(rig.out.closed, []);
}

#[test]
fn traffic_to_an_unreachable_server_keeps_a_connection_alive() {
    let mut rig = Rig::connected();
    for _ in 0..3 {
        rig.sleep(Duration::from_secs(29));
        let _ = rig.tcp(1, QUORUM, ACK);
    }
    assert_eq!(rig.tcp(1, QUORUM, ACK), drop(DropReason::NoNeighbour));
    assert_eq!(rig.out.closed, []);
}

#[test]
fn a_forged_reset_ends_nothing_while_the_client_goes_on() {
    let mut rig = Rig::connected();
    assert_eq!(rig.tcp(1, QUORUM, RST), Verdict::Transmit);
    rig.sleep(Duration::from_millis(500));
    assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
    rig.sleep(Duration::from_secs(20));
    assert_eq!(rig.out.closed, []);
}

/// Checks which server receives a SYN from a reused port. That depends on the old connection's last
/// packet, and on the old server's weight and health.
#[test]
fn a_new_connection_from_old_ports_is_shared_out_if_its_server_takes_no_more() {
    for (last, weight, serves, server) in [
        (ACK, Some(1), true, 0),
        (ACK, None, true, 0),
        (ACK, None, false, 1),
        (FIN | ACK, Some(1), true, 0),
        (FIN | ACK, Some(0), true, 1),
        (FIN | ACK, None, true, 1),
        (RST, None, true, 1),
    ] {
        let mut rig = Rig::connected();
        assert_eq!(rig.tcp(1, QUORUM, last), Verdict::Transmit);
        let mut table = table();
        table.servers[1].method = ForwardingMethod::Tunnel;
        let service = &mut table.services[0];
        service.share = vec![(ServerId(1), 1)].into();
        let old = weight.map(|weight| (ServerId(0), weight));
        service.share.extend(old);
        service.serving = vec![ServerId(0), ServerId(1)].into();
        if !serves {
            service.serving.remove(0);
        }
        rig.install(table);
        if last == ACK {
            // This SYN may be a delayed duplicate.
            assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Transmit);
            assert_eq!(rig.forwarder.labels().server, Some(ServerId(0)));
        }
        rig.sleep(Duration::from_millis(500));
        let _passed = rig.tcp(1, QUORUM, SYN);
        let found = rig.forwarder.labels().server;
        assert_eq!(found, Some(ServerId(server)), "{last} {weight:?} {serves}");
        assert_eq!(rig.out.closed.len(), usize::from(server));
    }
}

#[test]
fn a_close_is_retried_when_the_replicator_is_full() {
    let mut rig = Rig::connected();
    let fin = tcp(1, QUORUM, FIN | ACK, b"");
    assert_eq!(rig.packet(&fin), Verdict::Transmit);
    rig.out.full = true;
    rig.sleep(Duration::from_secs(250));
    rig.out.full = false;
    assert_eq!(rig.out.closed, []);
    rig.sleep(Duration::from_millis(1_100));
    assert_eq!(rig.out.closed, [key(1, 1)]);
    assert_eq!(rig.counters().event(Event::ConnectionClosed), 1);
}

#[test]
fn a_server_that_leaves_the_configuration_keeps_its_connections() {
    let mut rig = Rig::connected();
    let mut table = table();
    table.applied_index = 2;
    table.services[0].share = vec![].into();
    rig.install(table);
    assert_eq!(rig.packet(&tcp(1, QUORUM, ACK, b"x")), Verdict::Transmit);
    assert_eq!(rig.tcp(2, QUORUM, SYN), drop(DropReason::NoServer));
}

#[test]
fn the_work_of_one_call_is_bounded_and_the_rest_is_not_forgotten() {
    let mut rig = Rig::without_servers(5000);
    rig.commit(&(1..=5000).map(open).collect::<Vec<_>>());
    rig.lease(1, at(36_000_000));
    rig.sleep(Duration::from_secs(60));
    assert_eq!(rig.out.closed, []);
    rig.now = at(8_000_000);
    rig.tick();
    assert_eq!(rig.out.closed.len(), 512);
    assert!(
        rig.forwarder
            .poll_timeout()
            .is_some_and(|due| due <= rig.now)
    );
    rig.sleep(Duration::ZERO);
    assert_eq!(rig.out.closed.len(), 5000);
}

#[test]
fn a_client_has_so_many_connections_at_most() {
    let mut table = table();
    table.applied_index = 2;
    table.services[2].max_per_client = Some(2);
    let mut rig = Rig::active();
    rig.install(table);
    let mut send = |port, flags| rig.tcp(port, UNREPLICATED, flags);
    for port in [1, 2] {
        assert_eq!(send(port, SYN), Verdict::Transmit);
        assert_eq!(send(port, ACK), Verdict::Transmit);
    }
    assert_eq!(send(3, SYN), Verdict::Challenge);
    rig.sleep(SECOND);
    let mut send = |port, flags| rig.tcp(port, UNREPLICATED, flags);
    assert_eq!(send(3, SYN), Verdict::Drop(DropReason::ClientFull));
    assert_eq!(send(2, SYN), Verdict::Transmit, "it has this one");
    assert_eq!(send(1, FIN | ACK), Verdict::Transmit);
    assert_eq!(send(3, SYN), Verdict::Transmit, "one is over");
    assert_eq!(
        send(1, SYN),
        Verdict::Drop(DropReason::ClientFull),
        "a new one, from old ports"
    );
    let other = Packet::tcp(
        (Ipv4Addr::new(192, 0, 2, 77), 1),
        (VIP, UNREPLICATED),
        SYN,
        b"",
    );
    assert_eq!(rig.packet(&other), Verdict::Transmit);
}

/// Returns an active ATM whose clients may have two connections to `UNREPLICATED`.
fn limited_to_two() -> Rig {
    let mut table = table();
    table.applied_index = 2;
    table.services[2].max_per_client = Some(2);
    let mut rig = Rig::active();
    rig.install(table);
    rig.sleep(Duration::ZERO);
    rig
}

/// Sends a segment that acknowledges the server's bytes up to `number`.
fn acknowledge(rig: &mut Rig, port: u16, flags: u8, number: u32) -> Verdict {
    let packet = tcp(port, UNREPLICATED, flags, b"");
    rig.packet(&blind::numbered(packet, 8, number))
}

fn open_and_send_fin(rig: &mut Rig, port: u16) {
    for flags in [SYN, ACK, FIN | ACK] {
        let verdict = acknowledge(rig, port, flags, u32::MAX);
        assert_eq!(verdict, Verdict::Transmit, "port {port}");
    }
}

#[test]
fn half_closed_connections_count_while_the_client_acknowledges_data() {
    let full = Verdict::Drop(DropReason::ClientFull);
    let mut rig = limited_to_two();
    open_and_send_fin(&mut rig, 1);
    open_and_send_fin(&mut rig, 2);
    assert_eq!(acknowledge(&mut rig, 1, ACK, 10), Verdict::Transmit);
    assert_eq!(acknowledge(&mut rig, 3, SYN, 0), full, "2 may go on too");
    for number in 2..12 {
        rig.sleep(Duration::from_millis(500));
        for port in [1, 2] {
            let verdict = acknowledge(&mut rig, port, ACK, number * 10);
            assert_eq!(verdict, Verdict::Transmit);
        }
        assert_eq!(acknowledge(&mut rig, 3, SYN, 0), full);
    }
    // The first connection ends with the server's FIN, and the second goes idle.
    assert_eq!(acknowledge(&mut rig, 1, ACK, 111), Verdict::Transmit);
    assert_eq!(acknowledge(&mut rig, 3, SYN, 0), Verdict::Transmit);
    assert_eq!(acknowledge(&mut rig, 4, SYN, 0), full);
    rig.sleep(Duration::from_millis(1200));
    assert_eq!(acknowledge(&mut rig, 4, SYN, 0), Verdict::Transmit);
}

#[test]
fn closed_connections_do_not_count_whichever_side_closed_first() {
    let mut rig = limited_to_two();
    for port in 1..=20 {
        open_and_send_fin(&mut rig, port);
        if port % 2 == 0 {
            assert_eq!(acknowledge(&mut rig, port, ACK, 0), Verdict::Transmit);
        }
    }
}

#[test]
fn a_burst_of_half_closed_connections_is_cut_to_twice_the_limit() {
    let mut rig = limited_to_two();
    (1..=20).for_each(|port| open_and_send_fin(&mut rig, port));
    for number in [1000, 2000] {
        let mut passes =
            |port: &u16| acknowledge(&mut rig, *port, ACK, number) == Verdict::Transmit;
        let running: Vec<u16> = (1..=20).filter(&mut passes).collect();
        assert_eq!(running, [1, 2, 3, 4]);
    }
}

#[test]
fn connections_that_come_and_go_while_clients_are_counted_count_once() {
    let mut table = table();
    table.connections_max = 5000;
    let mut rig = Rig::with(table.clone(), 10, 5000);
    rig.tick();
    rig.resolve_neighbours();
    rig.lease(1, at(36_000_000));
    let send = |rig: &mut Rig, port, flags| rig.tcp(port, UNREPLICATED, flags);
    for port in 1..=1000 {
        assert_eq!(send(&mut rig, port, SYN), Verdict::Transmit);
    }
    table.services[2].max_per_client = Some(1000);
    rig.install(table);
    // The scan has counted the first connection by now, but not the last.
    for (port, flags) in [(1, FIN | ACK), (1000, FIN | ACK), (1001, SYN)] {
        assert_eq!(send(&mut rig, port, flags), Verdict::Transmit);
    }
    rig.sleep(Duration::ZERO);
    assert_eq!(send(&mut rig, 1002, SYN), Verdict::Transmit);
    assert_eq!(
        send(&mut rig, 1003, SYN),
        Verdict::Drop(DropReason::ClientFull)
    );
}

/// A removed server or VIP has to stay in the table for as long as it has connections.
#[test]
fn a_removed_server_keeps_only_its_open_connections() {
    let mut table = table();
    table.applied_index = 2;
    let mut rig = Rig::active();
    for (port, last) in [(1, ACK), (2, ACK), (3, FIN | ACK)] {
        for flags in [SYN, last] {
            let sent = rig.tcp(port, UNREPLICATED, flags);
            assert_eq!(sent, Verdict::Transmit);
        }
    }
    table.services[2].offering.clear();
    rig.install(table);
    rig.sleep(TIMEOUT / 2);
    assert_eq!(rig.tcp(1, UNREPLICATED, ACK), Verdict::Transmit);
    assert_eq!(rig.forwarder.connections(), 3);
    rig.sleep(TIMEOUT * 2);
    assert_eq!(rig.forwarder.connections(), 2);
    rig.resolve_neighbours();
    for port in [1, 2] {
        assert_eq!(rig.tcp(port, UNREPLICATED, FIN | ACK), Verdict::Transmit);
    }
    rig.sleep(TIMEOUT * 2);
    assert_eq!(rig.forwarder.connections(), 0);
}

#[test]
fn a_lower_limit_evicts_closed_connections_at_once() {
    let mut rig = Rig::active();
    for port in 1..=10 {
        for flags in [SYN, ACK, RST] {
            assert_eq!(rig.tcp(port, UNREPLICATED, flags), Verdict::Transmit);
        }
    }
    let mut lower = table();
    (lower.applied_index, lower.connections_max) = (2, 4);
    rig.install(lower);
    rig.sleep(Duration::from_secs(5));
    assert!(rig.forwarder.connections() <= 4);
    assert_eq!(rig.tcp(11, UNREPLICATED, SYN), Verdict::Transmit);
}
