//! Tests of connections that come from sync records: on a backup, after a failover, and from a
//! snapshot.

use super::connections::{close, open};
use super::*;
use crate::Event;

#[test]
fn a_backup_follows_the_records_and_closes_nothing() {
    let mut rig = Rig::backup();
    rig.commit(&[open(1), open(2)]);
    rig.sleep(Duration::from_secs(1000));
    assert_eq!((rig.forwarder.connections(), rig.out.closed.len()), (2, 0));
    rig.commit(&[close(2)]);
    assert_eq!(rig.forwarder.connections(), 1);
    rig.resolve_neighbours();
    let until = rig.now + Duration::from_secs(3600);
    rig.lease(1, until);
    assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
    assert_eq!(rig.tcp(2, QUORUM, ACK), drop(DropReason::NoConnection));
}

/// Mutation test for `make bugs`. The simulator cannot detect this bug, because its connections
/// never time out.
#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "left: (0, ")]
fn planted_expiry_by_local_clock_is_detected() {
    let _planted = model::planted::on_this_thread(model::planted::Bug::ExpiryByLocalClock);
    a_backup_follows_the_records_and_closes_nothing();
}

/// A closed connection keeps its record for minutes, and only the active ATM has seen it close.
#[test]
fn a_backup_does_not_count_records_as_live_connections() {
    let mut rig = Rig::backup();
    rig.commit(&[open(1), open(2)]);
    let loads = rig.forwarder.loads().into_values();
    assert!(loads.map(|load| (load.live, load.idle)).eq([(0, 2)]));
}

#[test]
fn a_backup_has_no_timers() {
    let mut rig = Rig::without_servers(10);
    rig.commit(&[open(1)]);
    assert_eq!(rig.forwarder.poll_timeout(), None);
}

#[test]
fn what_others_were_not_told_of_ends_when_another_one_is_active() {
    let mut rig = Rig::connected();
    for service in [ASYNC, UNREPLICATED] {
        assert_eq!(rig.tcp(2, service, SYN), Verdict::Transmit);
    }
    rig.revoke_lease();
    rig.set_other_atms(one_other_atm(SERVERS[2], false));
    assert_eq!(rig.forwarder.connections(), 3, "it may be active again");
    rig.set_other_atms(one_other_atm(SERVERS[2], true));
    assert_eq!((rig.forwarder.connections(), rig.out.closed.len()), (1, 0));
}

#[test]
fn after_a_failover_every_connection_has_its_full_guarantee() {
    let mut rig = Rig::with(table(), 1, 1);
    rig.commit(&[open(1)]);
    rig.sleep(Duration::from_secs(29));
    let until = rig.now + Duration::from_secs(3600);
    rig.lease(1, until);
    let next = tcp(2, QUORUM, SYN, b"");
    rig.sleep(Duration::from_millis(29_900));
    rig.resolve_neighbours();
    let _no_way = rig.packet(&next);
    assert_eq!(rig.out.closed, []);
    rig.sleep(Duration::from_millis(200));
    let _no_way = rig.packet(&next);
    assert_eq!(rig.out.closed, [key(1, 1)], "it gives way");
}

#[test]
fn handshakes_seen_in_an_earlier_ownership_do_not_count_as_half_open() {
    let mut rig = Rig::active();
    for port in 1..=25 {
        assert_eq!(rig.tcp(port, ASYNC, SYN), Verdict::Transmit);
    }
    rig.lease(2, at(3_600_000));
    assert_eq!(rig.tcp(26, ASYNC, SYN), Verdict::Transmit);
    rig.commit_open(key(26, 2), 0);
    assert_eq!(rig.out.closed, [], "they may long be established");
    rig.sleep(Duration::from_secs(18));
    assert_eq!(rig.out.closed, [key(26, 2)]);
}

#[test]
fn a_record_of_a_server_that_no_table_lists_is_a_named_drop() {
    let mut rig = Rig::active();
    rig.commit_open(key(1, 1), 77);
    assert_eq!(rig.tcp(1, QUORUM, ACK), drop(DropReason::UnknownServer));
}

#[test]
fn a_snapshot_replaces_what_came_from_records_and_nothing_else() {
    let mut rig = Rig::active();
    rig.commit(&[open(1), open(2)]);
    assert_eq!(rig.tcp(3, UNREPLICATED, SYN), Verdict::Transmit);
    assert_eq!(rig.tcp(4, QUORUM, SYN), Verdict::Held);
    let all = [2, 5].map(|port| (key(port, 1), ServerId(0).into()));
    rig.replace(Replacement::new(all.into_iter().collect(), []));
    assert_eq!(rig.forwarder.pending(), 0);
    for (port, service, verdict) in [
        (1, QUORUM, drop(DropReason::NoConnection)),
        (2, QUORUM, Verdict::Transmit),
        (3, UNREPLICATED, Verdict::Transmit),
        (4, QUORUM, drop(DropReason::NoConnection)),
        (5, QUORUM, Verdict::Transmit),
    ] {
        assert_eq!(rig.tcp(port, service, ACK), verdict, "port {port}");
    }
}

#[test]
fn a_snapshot_is_right_about_what_it_lists() {
    let mut rig = Rig::active();
    let mut table = table();
    table.servers[1].method = ForwardingMethod::Tunnel;
    rig.install(table);
    rig.commit(&[open(1)]);
    assert_eq!(rig.tcp(2, QUORUM, SYN), Verdict::Held);
    let all = [
        (key(1, 1), ServerId(1).into()),
        (key(2, 1), ServerId(1).into()),
    ];
    rig.replace(Replacement::new(all.into_iter().collect(), []));
    assert_eq!(rig.forwarder.pending(), 0);
    assert_eq!(rig.counters().held_dropped(DropReason::NotActive), 1);
    for port in [1, 2] {
        assert_eq!(rig.tcp(port, QUORUM, ACK), Verdict::Transmit);
    }
    assert_eq!(rig.sent_to(), [SERVERS[1]; 2]);
}

/// `NumConnections` may have been lowered after these connections were committed.
#[test]
fn committed_connections_are_kept_whatever_the_limit() {
    let mut rig = Rig::with(table(), 10, 20);
    rig.resolve_neighbours();
    let all = (1..=20_000).map(|port| (key(port, 1), ServerId(0).into()));
    rig.replace(Replacement::new(all.collect(), []));
    rig.commit(&(20_001..=40_000).map(open).collect::<Vec<_>>());
    assert_eq!(rig.forwarder.connections(), 40_000);
    assert_eq!(rig.counters().event(Event::RecordIgnored), 0);
    rig.lease(1, at(3_600_000));
    rig.sleep(Duration::from_secs(2));
    for port in (1..=40_000).step_by(199) {
        assert_eq!(rig.tcp(port, QUORUM, ACK), Verdict::Transmit);
    }
    let new = tcp(50_000, QUORUM, SYN, b"");
    assert_eq!(rig.packet(&new), drop(DropReason::TableFull));
    assert_eq!(rig.out.closed, []);
}

#[test]
fn the_limit_follows_the_configuration_up_and_down() {
    let mut rig = Rig::with(table(), 10, 4);
    rig.resolve_neighbours();
    rig.lease(1, at(3_600_000));
    let mut next = 1;
    // A sixteenth is kept for the other services.
    for (connections_max, admitted) in [(4, 4), (320, 300), (10, 300), (321, 301)] {
        let table = ForwardingTable {
            connections_max,
            ..table()
        };
        rig.install(table);
        while rig.tcp(next, UNREPLICATED, SYN) == Verdict::Transmit {
            let ack = tcp(next, UNREPLICATED, ACK, b"");
            assert_eq!(rig.packet(&ack), Verdict::Transmit);
            next += 1;
        }
        assert_eq!(next - 1, admitted);
        assert_eq!(rig.forwarder.connections(), usize::from(admitted));
    }
}

#[test]
fn a_table_that_is_inherited_in_slices_loses_nothing_meanwhile() {
    const MANY: u16 = 5000;
    let mut table = table();
    table.replicates_phases = true;
    let mut rig = Rig::with(table, 10, 6000);
    rig.tick();
    rig.resolve_neighbours();
    rig.lease(1, rig.now + TIMEOUT);
    // When the second epoch begins, these half-open connections exceed both their limit and their
    // timeout.
    rig.commit(&(1..=MANY).rev().map(open).collect::<Vec<_>>());
    for flags in [ACK, crate::testing::FIN | ACK] {
        assert_eq!(rig.tcp(1, QUORUM, flags), Verdict::Transmit);
    }
    rig.now = rig.now + Duration::from_secs(20);
    rig.lease(2, rig.now + TIMEOUT);
    let state = |rig: &Rig, port| {
        rig.forwarder
            .progress(&key(port, 1), rig.now, |_| None)
            .unwrap()
            .state
    };
    assert_eq!(
        [state(&rig, MANY), state(&rig, 1)],
        ["inherited", "closing"]
    );

    assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
    assert_eq!(rig.tcp(MANY + 1, QUORUM, SYN), Verdict::Held);
    rig.sleep(Duration::from_millis(1));
    assert_eq!(
        [state(&rig, 1), state(&rig, MANY + 1)],
        ["established", "pending"]
    );
    assert!((2..=MANY).all(|port| state(&rig, port) == "inherited"));
}

#[test]
fn a_backup_takes_a_large_snapshot_in_slices() {
    let mut rig = Rig::with(table(), 10, 6000);
    rig.commit(&(1..=3000).map(open).collect::<Vec<_>>());
    let all = (2001..=5000).map(|port| (key(port, 1), ServerId(0).into()));
    let mut with = Replacement::new(all.collect(), []);
    let mut sizes = vec![rig.forwarder.connections()];
    while !rig.forwarder.replace_some(&mut with, rig.now) {
        sizes.push(rig.forwarder.connections());
    }
    assert!(sizes.windows(2).all(|two| two[0].abs_diff(two[1]) <= 256));
    assert_eq!(sizes.iter().max(), Some(&3000));
    let has = |port| {
        rig.forwarder
            .progress(&key(port, 1), rig.now, |_| None)
            .is_some()
    };
    assert!((1..=5000).filter(|port| has(*port)).eq(2001..=5000));
}

#[test]
fn what_others_were_not_told_of_is_gone_however_soon_this_atm_is_active_again() {
    let mut rig = Rig::with(table(), 10, 6000);
    rig.tick();
    rig.resolve_neighbours();
    rig.lease(1, rig.now + TIMEOUT);
    for port in 1..=1000 {
        assert_eq!(rig.tcp(port, UNREPLICATED, SYN), Verdict::Transmit);
    }
    rig.revoke_lease();
    rig.set_other_atms(one_other_atm(SERVERS[2], true));
    assert!((1..1000).contains(&rig.forwarder.connections()));
    // The other ATM has moved one of the connections to another server.
    let moved = key(1000, 3);
    assert!(rig.forwarder.progress(&moved, rig.now, |_| None).is_some());
    rig.commit_open(moved, 2);
    rig.lease(3, rig.now + TIMEOUT);
    let left: Vec<_> = rig.forwarder.loads().into_keys().collect();
    assert_eq!(left, [(moved.service, ServerId(2))]);
    assert_eq!(rig.forwarder.connections(), 1);
}
