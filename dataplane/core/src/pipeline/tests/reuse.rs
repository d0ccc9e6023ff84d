//! Tests of new connections that reuse an entry whose close record is in flight (P2).

use super::connections::{close, datagram, open, udp_rig};
use super::*;
use crate::Event;
use crate::testing::{FIN, RST};

/// Advances the clock until the forwarder has requested a close record.
fn wait_for_close(rig: &mut Rig) -> ConnectionKey {
    for _ in 0..400 {
        rig.sleep(Duration::from_secs(1));
        if let Some(key) = rig.out.closed.pop() {
            rig.resolve_neighbours();
            rig.sent();
            return key;
        }
    }
    panic!("no close record");
}

/// Returns an active ATM that has requested the close record of the connection from port 1.
fn leaving() -> Rig {
    let mut rig = Rig::connected();
    let fin = tcp(1, QUORUM, FIN | ACK, b"");
    assert_eq!(rig.packet(&fin), Verdict::Transmit);
    assert_eq!(wait_for_close(&mut rig), key(1, 1));
    rig
}

/// Checks that `first` is sent only after both the close record and a new open record are
/// committed.
fn check_held(rig: &mut Rig, first: &Packet, key: ConnectionKey) {
    assert_eq!(rig.packet(first), Verdict::Held);
    rig.commit(&[ConnectionChange::Close(key)]);
    let (opened, binding) = rig.out.opened.pop().unwrap();
    assert_eq!(opened, key);
    assert_eq!((rig.sent().len(), rig.out.opened.len()), (0, 0));
    rig.commit(&[ConnectionChange::Open(key, binding)]);
    assert_eq!(rig.sent().len(), 1);
    assert_eq!(rig.packet(first), Verdict::Transmit, "it is recorded now");
    assert_eq!(rig.counters().event(Event::ConnectionReopened), 1);
}

#[test]
fn a_syn_waits_for_its_own_record_whatever_came_before_it() {
    for before in [None, Some(ACK), Some(FIN | ACK), Some(RST)] {
        let mut rig = leaving();
        if let Some(flags) = before {
            assert_eq!(rig.tcp(1, QUORUM, flags), Verdict::Transmit);
            rig.sent();
        }
        check_held(&mut rig, &tcp(1, QUORUM, SYN, b""), key(1, 1));
        assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
    }
}

#[test]
fn a_syn_waits_while_a_revived_connection_is_recorded_again() {
    let mut rig = leaving();
    assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
    rig.commit(&[close(1)]);
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
}

#[test]
fn a_close_request_ends_with_its_epoch() {
    let mut rig = leaving();
    rig.lease(2, at(3_600_000));
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Transmit);
}

#[test]
fn a_datagram_waits_for_its_own_record() {
    let mut rig = udp_rig(Replication::Quorum);
    assert_eq!(rig.packet(&datagram(1)), Verdict::Held);
    rig.record();
    let key = wait_for_close(&mut rig);
    check_held(&mut rig, &datagram(1), key);
}

#[test]
fn a_source_port_is_not_used_while_the_cluster_may_consider_it_free() {
    let mut rig = nat::rig();
    let syn = tcp(1, nat::FULL, SYN, b"");
    assert_eq!(rig.packet(&syn), Verdict::Held);
    rig.record();
    let key = wait_for_close(&mut rig);
    check_held(&mut rig, &syn, key);
}

#[test]
fn an_async_connection_does_not_wait_and_is_recorded_again() {
    let mut rig = udp_rig(Replication::Async);
    assert_eq!(rig.packet(&datagram(1)), Verdict::Transmit);
    rig.record();
    let key = wait_for_close(&mut rig);
    assert_eq!(rig.packet(&datagram(1)), Verdict::Transmit);
    rig.commit(&[ConnectionChange::Close(key)]);
    assert_eq!(rig.out.opened, [(key, ServerId(0).into())]);
}

#[test]
fn a_revived_connection_outlives_its_close_record_even_if_the_replicator_is_full() {
    for full in [false, true] {
        let mut rig = leaving();
        let data = tcp(1, QUORUM, ACK, b"more");
        assert_eq!(rig.packet(&data), Verdict::Transmit);
        rig.out.full = full;
        rig.commit(&[close(1)]);
        assert_eq!(rig.out.opened.len(), usize::from(!full));
        assert_eq!(rig.packet(&data), Verdict::Transmit);
    }
}

#[test]
fn a_syn_waits_until_its_record_finds_room() {
    let mut rig = leaving();
    rig.out.full = true;
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    rig.commit(&[close(1)]);
    rig.out.full = false;
    rig.sleep(Duration::ZERO);
    assert_eq!(rig.sent().len(), 0);
    rig.record();
    assert_eq!(rig.sent_to(), [SERVERS[0]]);
}

/// Without a local entry, the record would never be closed and would block its port.
#[test]
fn the_entry_stays_for_as_long_as_the_old_record_does() {
    for is_closed in [false, true] {
        let mut rig = leaving();
        assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
        if is_closed {
            rig.commit(&[close(1)]);
        }
        rig.revoke_lease();
        rig.set_other_atms(one_other_atm(SERVERS[2], true));
        assert_eq!(rig.forwarder.connections(), usize::from(!is_closed));
        assert_eq!(rig.forwarder.pending(), 0);
        rig.commit(&[close(1), open(2)]);
        assert_eq!(rig.forwarder.connections(), 1);
    }
}

#[test]
fn a_close_record_is_requested_again_if_both_records_are_lost() {
    let mut rig = leaving();
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    assert_eq!(wait_for_close(&mut rig), key(1, 1));
    assert_eq!(rig.counters().held_dropped(DropReason::HoldExpired), 1);
}

/// The next active ATM still has the old record, and reuses it for a new connection.
#[test]
fn an_evicted_connection_is_back_if_its_epoch_ends_before_its_close() {
    for is_committed in [false, true] {
        let mut rig = Rig::connected();
        let mut moved = table();
        moved.services[0].share = vec![(ServerId(1), 1)].into();
        moved.services[0].serving = vec![ServerId(1)].into();
        rig.install(moved);
        rig.sleep(Duration::from_secs(1));
        assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
        assert_eq!(rig.out.closed, [key(1, 1)]);
        if is_committed {
            rig.commit(&[ConnectionChange::Close(key(1, 1))]);
        }
        rig.revoke_lease();
        rig.lease(3, at(3_600_000));
        let verdict = rig.tcp(1, QUORUM, ACK);
        assert_eq!(verdict == Verdict::Transmit, !is_committed);
    }
}

/// kubernetes/kubernetes#81775: a client that keeps reusing its ports never reached a new server.
#[test]
fn a_reused_port_is_scheduled_anew_after_a_change_unless_its_syn_may_be_old() {
    const FIRST: u32 = 0x0102_0304;
    for (what, weight, pause, sequence, moves) in [
        ("a new connection", 100, 2, 7, true),
        ("no change", 0, 2, 7, false),
        ("a running download", 100, 0, 7, false),
        ("a delayed duplicate", 100, 2, FIRST, false),
    ] {
        let mut rig = Rig::active();
        let with_weight = |rig: &mut Rig, weight| {
            let mut table = table();
            table.services[0].share = [(ServerId(0), 1), (ServerId(1), weight)].to_vec().into();
            rig.install(table);
        };
        with_weight(&mut rig, 0);
        rig.sleep(Duration::from_mins(20));
        rig.resolve_neighbours();
        assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
        rig.record();
        let fin = blind::numbered(tcp(1, QUORUM, FIN | ACK, b""), 4, FIRST + 1);
        assert_eq!(rig.packet(&fin), Verdict::Transmit);
        with_weight(&mut rig, weight);
        rig.sleep(Duration::from_secs(pause));
        let verdict = rig.packet(&blind::numbered(tcp(1, QUORUM, SYN, b""), 4, sequence));
        assert_eq!(verdict == Verdict::Held, moves, "{what}");
    }
}
