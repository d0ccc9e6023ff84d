//! Tests when the active ATM requests that the `current` server set be replaced.

use super::*;

#[test]
fn a_change_that_moves_no_connection_is_committed_at_once_and_until_it_shows() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    for port in ports(1, 1).take(1500) {
        rig.connect_hashed(port);
    }
    rig.change(&server_sets(ALL, FEWER, 2));
    rig.wait(Duration::ZERO);
    assert_eq!(rig.hash_commits(), [2]);
    rig.wait(2 * SECOND);
    assert_eq!(rig.hash_commits(), [2, 2]);
    rig.change(&server_sets(FEWER, FEWER, 2));
    rig.wait(2 * SECOND);
    assert_eq!(rig.hash_commits(), []);
}

#[test]
fn a_connection_that_would_move_must_be_committed_first() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    for port in ports(1, 1).take(1500).chain([port(0, 1)]) {
        rig.connect_hashed(port);
    }
    rig.change(&server_sets(ALL, FEWER, 2));
    rig.wait(10 * SECOND);
    assert_eq!(rig.hash_commits(), []);
    rig.record();
    rig.wait(SECOND);
    assert_eq!(rig.hash_commits(), [2]);
}

#[test]
fn a_half_closed_connection_that_would_move_is_recorded_at_once() {
    let (mut rig, port) = (Rig::hashing(&server_sets(ALL, ALL, 1)), port(0, 1));
    rig.connect_hashed(port);
    rig.forward(&segment(port, FIN | ACK, 1));
    rig.change(&server_sets(ALL, FEWER, 2));
    rig.wait(Duration::ZERO);
    assert_eq!((rig.hash_commits(), rig.out.opened.len()), (vec![], 1));
    rig.record();
    rig.wait(SECOND);
    assert_eq!(rig.hash_commits(), [2]);
}

#[test]
fn a_new_version_is_scanned_again() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    rig.connect_hashed(port(1, 1));
    rig.change(&server_sets(ALL, FEWER, 2));
    rig.wait(Duration::ZERO);
    assert_eq!(rig.hash_commits(), [2]);
    rig.change(&server_sets(ALL, &[2], 3));
    rig.wait(5 * SECOND);
    assert_eq!(rig.hash_commits(), []);
}

#[test]
fn unsynced_connections_delay_it_by_the_longest_silence_of_their_protocol() {
    let mut rig = Rig::hashing(&with_unsynced(server_sets(ALL, FEWER, 2)));
    rig.skip(299 * SECOND);
    assert_eq!(rig.out.hash_commits, []);
    rig.wait(SECOND);
    assert_eq!(rig.out.hash_commits, [(DATAGRAMS, 2)]);
    rig.skip(TCP_SILENCE - 301 * SECOND);
    assert_eq!(rig.hash_commits(), []);
    rig.wait(SECOND);
    assert_eq!(rig.hash_commits(), [2]);
}

#[test]
fn steady_udp_traffic_does_not_delay_it_for_ever() {
    let mut rig = Rig::hashing(&with_unsynced(server_sets(FEWER, ALL, 2)));
    for port in ports(0, 1).take(45) {
        let _sent_or_held = rig.packet(&datagram(port));
        rig.record();
        rig.wait(10 * SECOND);
    }
    assert_eq!(rig.out.hash_commits.first(), Some(&(DATAGRAMS, 2)));
}

#[test]
fn an_untracked_packet_delays_it_unless_it_is_a_reset() {
    for (flags, hash_commits) in [(ACK, false), (RST, true)] {
        let mut table = table_with(
            Scheduler::Maglev,
            &with_unsynced(server_sets(ALL, FEWER, 2)),
        );
        table.connections_max = 0;
        let mut rig = Rig::serving(table);
        rig.skip(TCP_SILENCE / 2);
        assert_eq!(rig.server_of(&segment(port(0, 1), flags, 1)), Some(0));
        rig.skip(TCP_SILENCE / 2);
        assert_eq!(!rig.hash_commits().is_empty(), hash_commits);
        rig.skip(TCP_SILENCE / 2);
        assert_eq!(rig.hash_commits(), [2]);
    }
}

#[test]
fn only_an_atm_with_a_valid_lease_records_and_commits_the_hash_table() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    rig.connect_hashed(port(1, 1));
    rig.lease(1, rig.now);
    rig.change(&server_sets(ALL, FEWER, 2));
    rig.wait(5 * SECOND);
    assert!(rig.out.hash_commits.is_empty() && rig.out.opened.is_empty());
    rig.take_over(1);
    rig.wait(2 * SECOND);
    assert_eq!(
        (rig.hash_commits().pop(), rig.out.opened.len()),
        (Some(2), 1)
    );
}
