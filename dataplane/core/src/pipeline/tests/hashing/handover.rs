//! Tests of the switchover of a service that has connections without a record.

use model::command::{BATCH_CHANGES_MAX, Control};
use model::connections::handover::Handover;
use model::connections::phase::Phase;
use model::ha::ownership::AddressRole;

use super::*;

/// Opens the connections 1 and 2, which need a record, and the finished ones 3 and 4.
fn open_some(rig: &mut Rig) {
    rig.forward(&segment(1, SYN, 0));
    rig.connect_hashed(2);
    rig.connect_hashed(3);
    rig.forward(&segment(3, FIN | ACK, 1));
    rig.forward(&datagram(4));
}

fn recorded_ports(handover: &Handover) -> Vec<u16> {
    handover.records.iter().map(|(key, _)| key.port).collect()
}

#[test]
fn only_finished_connections_are_left_without_a_record() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    open_some(&mut rig);
    let handover = rig.forwarder.handover(rig.now);
    assert_eq!(recorded_ports(&handover), [1, 2]);
    assert_eq!(handover.finished, [DATAGRAMS, STREAMS]);
    // Further data shows that the FIN was forged.
    let more = tcp(3, QUORUM, ACK, b"more");
    rig.forward(&numbered(more, 4, INITIAL.wrapping_add(1)));
    let handover = rig.forwarder.handover(rig.now);
    assert_eq!(recorded_ports(&handover), [1, 2, 3]);
    assert_eq!(handover.recorded, [STREAMS]);
}

/// Returns the handover after some SYNs, and one datagram of each of some UDP flows.
fn handover_with(handshakes: usize, exchanges: usize) -> Handover {
    let mut table = table_with(Scheduler::Maglev, &server_sets(ALL, ALL, 1));
    table.connections_max = 128 * BATCH_CHANGES_MAX;
    table.replicates_phases = true;
    let mut rig = Rig::serving(table);
    for port in (1..).take(handshakes) {
        rig.forward(&segment(port, SYN, 0));
    }
    for port in (1..).take(exchanges) {
        rig.forward(&datagram(port));
    }
    rig.forwarder.handover(rig.now)
}

#[test]
fn udp_exchanges_are_handed_over_in_the_room_that_connections_leave() {
    let handover = handover_with(BATCH_CHANGES_MAX - 2, 2);
    assert_eq!(handover.recorded, [STREAMS, DATAGRAMS]);
    let records = handover.records.iter().map(|(key, _)| key);
    let records = Vec::from_iter(records.filter(|it| it.service == DATAGRAMS));
    let starting = handover.updates.iter();
    let starting = starting.filter(|it| it.0.service == DATAGRAMS && it.1.phase == Phase::Starting);
    assert_eq!(records.len(), 2);
    assert!(starting.map(|(key, _)| key).eq(records));

    for (handshakes, exchanges) in [(BATCH_CHANGES_MAX - 2, 3), (1, 2 * BATCH_CHANGES_MAX)] {
        let handover = handover_with(handshakes, exchanges);
        assert_eq!(handover.records.len(), handshakes);
        assert_eq!(handover.recorded, [STREAMS]);
        assert_eq!(handover.finished, [DATAGRAMS]);
    }
}

#[test]
fn a_udp_flow_that_a_handover_has_left_out_keeps_its_server_as_after_a_crash() {
    let hashing = Hashing {
        are_unsynced_finished: true,
        ..with_unsynced(server_sets(FEWER, ALL, 2))
    };
    let (mut rig, mut ports) = (Rig::hashing(&hashing), ports(0, 1));
    rig.wait(7 * SECOND);
    assert_eq!(rig.server_of(&datagram(ports.next().unwrap())), Some(1));
    rig.wait(2 * SECOND);
    assert_eq!(rig.packet(&datagram(ports.next().unwrap())), Verdict::Held);
    rig.record();
    assert_eq!(rig.last_server(), Some(0));
}

#[test]
fn a_service_whose_records_do_not_fit_into_one_entry_gets_unsynced_connections() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    let mut table = table_with(Scheduler::Maglev, &server_sets(ALL, ALL, 1));
    table.connections_max = 128 * BATCH_CHANGES_MAX;
    rig.install(table);
    for port in (1..).take(BATCH_CHANGES_MAX) {
        rig.forward(&segment(port, SYN, 0));
    }
    let listed = |rig: &Rig| rig.forwarder.handover(rig.now).recorded;
    assert_eq!(listed(&rig), [DATAGRAMS, STREAMS]);
    rig.forward(&segment(60_000, SYN, 0));
    assert_eq!(listed(&rig), [DATAGRAMS]);
}

#[test]
fn an_address_that_moves_away_is_handed_over_unless_it_has_come_back() {
    let give = |rig: &mut Rig, role| {
        let mut table = table_with(Scheduler::Maglev, &server_sets(ALL, ALL, 1));
        table.roles.default = role;
        rig.install(table);
    };
    let owner = |since| AddressRole::Owner {
        since: Some(Epoch(since)),
    };
    for comes_back in [false, true] {
        let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
        give(&mut rig, owner(7));
        open_some(&mut rig);
        give(&mut rig, AddressRole::None);
        if comes_back {
            give(&mut rig, owner(9));
        } else {
            let Some(Control::HandOver {
                since, handover, ..
            }) = rig.forwarder.take_handover()
            else {
                panic!("no handover");
            };
            assert_eq!((since, recorded_ports(&handover)), (Epoch(7), vec![1, 2]));
        }
        assert_eq!(rig.forwarder.take_handover(), None);
    }
}

/// The last ACK of a close may reach the successor. After a crash, an ACK may be a keepalive.
#[test]
fn the_last_ack_of_a_finished_unsynced_connection_does_not_make_it_count() {
    for (are_unsynced_finished, counted) in [(true, 0), (false, 1)] {
        let mut rig = Rig::hashing(&Hashing {
            are_unsynced_finished,
            ..with_unsynced(server_sets(ALL, ALL, 2))
        });
        for _ in 0..2 {
            assert!(rig.server_of(&segment(1, ACK, 2)).is_some());
            rig.wait(60 * SECOND);
            rig.record();
            let live: u32 = rig.forwarder.loads().values().map(|it| it.live).sum();
            assert_eq!(live, counted);
        }
    }
}

#[test]
fn finished_unsynced_connections_get_through_and_delay_no_server() {
    let hashing = Hashing {
        are_unsynced_finished: true,
        ..with_unsynced(server_sets(FEWER, ALL, 2))
    };
    let (mut rig, mut ports) = (Rig::hashing(&hashing), ports(0, 1));
    let (old, new) = (ports.next().unwrap(), ports.next().unwrap());
    assert_eq!(rig.server_of(&segment(old, ACK, 2)), Some(1));
    assert_eq!(rig.packet(&segment(new, SYN, 0)), Verdict::Held);
    rig.record();
    assert_eq!(rig.last_server(), Some(0));
    rig.wait(239 * SECOND);
    rig.record();
    assert_eq!(rig.hash_commits(), []);
    rig.wait(2 * SECOND);
    assert_eq!(rig.hash_commits().first(), Some(&2));
}
