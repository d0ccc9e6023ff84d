//! Tests which first packets are held for a sync record, and which connections are recorded later.

use super::*;

fn default_rig() -> Rig {
    Rig::serving(table_with(Scheduler::Auto, &server_sets(ALL, ALL, 1)))
}

/// Sends a SYN and commits its sync record, if any. Returns whether the SYN was held.
fn waits(rig: &mut Rig, port: u16) -> bool {
    let verdict = rig.packet(&segment(port, SYN, 0));
    rig.record();
    verdict == Verdict::Held
}

#[test]
fn short_connections_and_floods_never_reach_the_log() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    for port in 1..=20 {
        rig.connect_hashed(port);
        rig.wait(Duration::from_millis(400));
        assert_eq!(rig.out.opened, [], "a short connection has no record");
        rig.forward(&segment(port, FIN | ACK, 1));
        rig.forward(&segment(port, ACK, 2));
        rig.forward(&segment(100 + port, SYN, 0));
        // These segments' sequence numbers are inconsistent with that of their SYN.
        rig.forward(&segment(100 + port, ACK, 0));
        rig.forward(&segment(100 + port, ACK, 1 << 30));
        assert!(rig.server_of(&datagram(port)).is_some());
    }
    assert_eq!(rig.forwarder.unrecorded(), 60);
    assert_eq!(rig.events(Event::ConnectionHashed), 60);
    rig.wait(Duration::from_secs(245));
    assert_eq!(
        (rig.forwarder.connections(), rig.forwarder.unrecorded()),
        (0, 0)
    );
    assert!(rig.out.opened.is_empty() && rig.out.closed.is_empty());
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "a short connection has no record")]
fn planted_short_recorded_is_detected() {
    let _planted = model::planted::on_this_thread(model::planted::Bug::ShortRecorded);
    short_connections_and_floods_never_reach_the_log();
}

#[test]
fn a_connection_that_lasts_is_recorded_until_that_succeeds() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    let server = rig.connect_hashed(7);
    let record = (key(7, 1), ServerId(server).into());
    rig.wait(SECOND);
    assert_eq!(rig.out.opened, []);
    rig.out.full = true;
    rig.wait(2 * SECOND);
    rig.out.full = false;
    rig.wait(2 * SECOND);
    assert_eq!(std::mem::take(&mut rig.out.opened), [record]);
    assert_eq!(rig.server_of(&segment(7, ACK, 1)), Some(server));
    rig.forwarder.refuse(key(7, 1), rig.now);
    rig.wait(2 * SECOND);
    assert_eq!(rig.out.opened, [record]);
    assert_eq!(rig.forwarder.unrecorded(), 1);
    assert_eq!(rig.forwarder.handover(rig.now).records, [record]);
    rig.record();
    assert_eq!(rig.forwarder.unrecorded(), 0);
    assert_eq!(
        rig.forwarder.handover(rig.now).recorded,
        [STREAMS, DATAGRAMS]
    );
    rig.forward(&segment(7, RST, 1));
    rig.wait(Duration::from_secs(242));
    assert_eq!(rig.record(), [key(7, 1)]);
}

#[test]
fn half_closed_downloads_doubtful_closes_and_long_udp_flows_are_recorded() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    for (port, offset) in [(1, 1), (2, 1 << 30)] {
        rig.connect_hashed(port);
        rig.forward(&segment(port, FIN | ACK, offset));
    }
    rig.forward(&datagram(3));
    rig.wait(3 * SECOND);
    rig.forward(&segment(1, ACK, 2));
    rig.forward(&datagram(3));
    rig.wait(SECOND);
    let mut keys: Vec<_> = rig.out.opened.iter().map(|it| it.0).collect();
    keys.sort_by_key(|it| it.port);
    assert_eq!(keys, [key(1, 1), key(2, 1), key(3, 50)]);
}

#[test]
fn a_first_packet_waits_unless_both_sets_give_it_the_same_hashed_server() {
    let mut changing = server_sets(ALL, FEWER, 2);
    changing.next[1].is_hashable = false;
    let mut rig = Rig::hashing(&changing);
    assert_eq!(rig.connect_hashed(port(1, 1)), 1);
    assert!(waits(&mut rig, port(0, 1)));
    assert_eq!(rig.last_server(), Some(1));
    assert!(waits(&mut rig, port(2, 2)));
}

#[test]
fn the_default_scheduler_goes_by_hash_only_while_it_is_busy() {
    let mut rig = default_rig();
    for port in 0..200 {
        assert!(waits(&mut rig, 1000 + port));
        assert_eq!(rig.last_server(), Some(port % 3));
        rig.wait(Duration::from_millis(50));
    }
    let burst = (1..=100).filter(|port| waits(&mut rig, *port));
    assert_eq!(burst.collect::<Vec<_>>(), Vec::from_iter(1..=64));
    rig.wait(3 * SECOND);
    assert!(!waits(&mut rig, 101));
    rig.wait(SECOND);
    assert!(waits(&mut rig, 102));
}

#[test]
fn a_named_scheduler_waits_however_busy_it_is() {
    for scheduler in [Scheduler::Wrr, Scheduler::Wlc] {
        let mut table = table_with(scheduler, &server_sets(ALL, ALL, 1));
        table.services[0].hashing = server_sets(ALL, &[], 2);
        let mut rig = Rig::serving(table);
        assert!((1..=100).all(|port| waits(&mut rig, port)));
    }
}

/// Returns a rig that schedules by hash and has abandoned a sync record assigning `port` to server
/// 0.
fn abandoned(port: u16) -> Rig {
    let mut rig = default_rig();
    assert_eq!(rig.packet(&segment(port, SYN, 0)), Verdict::Held);
    assert_eq!(rig.out.opened, [(key(port, 1), ServerId(0).into())]);
    rig.out.opened.clear();
    rig.change(&server_sets(ALL, ALL, 1));
    rig.wait(2 * SECOND);
    assert_eq!(rig.forwarder.pending(), 0);
    rig
}

#[test]
fn a_key_whose_record_may_come_late_does_not_go_by_hash() {
    let port = port(1, 1);
    let mut rig = abandoned(port);
    assert_eq!(rig.packet(&segment(port, SYN, 0)), Verdict::Held);
    rig.sent();
    rig.commit_open(key(port, 1), 0);
    rig.commit(&[ConnectionChange::Close(key(port, 1))]);
    assert_eq!(rig.last_server(), None);
    rig.commit_open(key(port, 1), 1);
    assert_eq!(rig.last_server(), Some(1));
}

#[test]
fn an_abandoned_key_goes_by_hash_again_once_it_is_closed() {
    let port = port(1, 1);
    let mut rig = abandoned(port);
    rig.wait(60 * SECOND);
    assert_eq!(rig.out.closed, [], "a close must not overtake its open");
    rig.commit_open(key(port, 1), 0);
    rig.out.opened.clear();
    assert_eq!(rig.record(), [key(port, 1)]);
    assert_eq!(rig.connect_hashed(port), 1);
}

#[test]
fn a_flow_that_leaves_a_recorded_server_waits_even_at_its_second_try() {
    let port = port(1, 1);
    let mut rig = Rig::hashing(&server_sets(FEWER, FEWER, 1));
    rig.commit_open(key(port, 50), 0);
    for _ in 0..2 {
        assert_eq!(rig.packet(&datagram(port)), Verdict::Held);
        rig.wait(2 * SECOND);
    }
}

#[test]
fn a_syn_after_the_close_is_a_new_connection_unless_it_is_a_duplicate() {
    for (offset, waits) in [(0, false), (1 << 24, true)] {
        let port = port(0, 1);
        let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
        rig.connect_hashed(port);
        rig.forward(&segment(port, FIN | ACK, 1));
        let mut table = table_with(Scheduler::Maglev, &server_sets(ALL, FEWER, 2));
        table.services[0].share.push((ServerId(0), 1));
        rig.install(table);
        let verdict = rig.packet(&segment(port, SYN, offset));
        assert_eq!(verdict == Verdict::Held, waits, "{offset}");
    }
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "left: Drop(TableFull)")]
fn planted_overflow_refused_is_detected() {
    let _planted = model::planted::on_this_thread(model::planted::Bug::OverflowRefused);
    with_a_full_table_a_client_is_served_on_its_hashed_server();
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "the ACK follows the SYN")]
fn planted_untracked_forgotten_is_detected() {
    let _planted = model::planted::on_this_thread(model::planted::Bug::UntrackedForgotten);
    with_a_full_table_a_client_is_served_on_its_hashed_server();
}

#[test]
fn with_a_full_table_a_client_is_served_on_its_hashed_server() {
    let mut table = table_with(Scheduler::Maglev, &server_sets(ALL, FEWER, 2));
    table.connections_max = 8;
    let mut rig = Rig::serving(table.clone());
    let mut hashed = ports(1, 1);
    for port in hashed.by_ref().take(8) {
        rig.connect_hashed(port);
    }
    let full = drop(DropReason::TableFull);
    assert_eq!(rig.packet(&segment(port(0, 1), SYN, 0)), full);
    assert_eq!(rig.connect_hashed(hashed.next().unwrap()), 1);
    assert_eq!(rig.events(Event::PacketUntracked), 2);
    assert_eq!(rig.forwarder.connections(), 8);

    rig.wait(2 * SECOND);
    rig.record();
    assert_eq!(rig.forwarder.handover(rig.now).recorded, [DATAGRAMS]);
    table.services[0].max_per_client = Some(100);
    rig.install(table);
    assert_eq!(rig.packet(&segment(hashed.next().unwrap(), SYN, 0)), full);
}

#[test]
fn a_drain_moves_a_finished_udp_exchange_but_not_a_handshake_of_several_datagrams() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    let mut ports = ports(0, 1);
    let (flow, exchange) = (ports.next().unwrap(), ports.next().unwrap());
    for port in [flow; 5].into_iter().chain([exchange; 2]) {
        assert_eq!(rig.server_of(&datagram(port)), Some(0));
    }
    let load = rig.forwarder.loads()[&(DATAGRAMS, ServerId(0))];
    assert_eq!((load.live, load.idle), (1, 1));
    let mut drained = table_with(Scheduler::Maglev, &server_sets(ALL, FEWER, 2));
    let share = [(0, 0), (1, 1), (2, 1)].map(|(id, weight)| (ServerId(id), weight));
    drained.services[1].share = share.into_iter().collect();
    rig.install(drained);
    rig.wait(3 * SECOND);
    rig.record();
    assert_eq!(rig.server_of(&datagram(flow)), Some(0));
    assert_eq!(rig.packet(&datagram(exchange)), Verdict::Held);
    rig.record();
    rig.record();
    assert_eq!(rig.last_server(), Some(1));
}
