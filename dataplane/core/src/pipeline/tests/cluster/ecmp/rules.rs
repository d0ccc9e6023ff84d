//! Tests of each rule for ECMP addresses.

use super::*;
use crate::DatagramKey;

/// Returns a cluster with unsynced connections after a change of servers, and a port whose hashed
/// server has moved from the first server to the third.
fn changed() -> (Cluster, u16) {
    let mut cluster = Cluster::after_crash("auto");
    cluster.replace_server();
    let port = cluster.ports(0, 2)[0];
    (cluster, port)
}

fn both(one: u8, other: u8) -> Option<RefSet> {
    Some(RefSet::only(one).with(RefSet::only(other)))
}

#[test]
fn an_unwatched_slot_needs_no_log_at_any_atm() {
    let mut cluster = Cluster::new("auto");
    let len = cluster.log.len();
    for server in 0..2 {
        let port = cluster.ports(server, server)[0];
        assert_eq!(cluster.at_once(0, &segment(port, SYN)), server);
        for atm in [0, 1, 2, 0] {
            assert_eq!(cluster.at_once(atm, &segment(port, ACK)), server);
            assert_eq!(cluster.at_once(atm, &datagram(port)), server);
            cluster.wait(3 * SECOND);
        }
    }
    assert_eq!(cluster.log.len(), len);
    assert_eq!(
        cluster.atms[0].rig.forwarder.unrecorded(),
        0,
        "lasting flows are punted"
    );
}

#[test]
fn a_shared_address_admits_only_the_allowed_clients() {
    let mut cluster = Cluster::new("auto allow=198.51.100.0/24");
    for packet in [segment(1, SYN), segment(1, ACK), datagram(1)] {
        let verdict = cluster.receive(1, &packet);
        assert_eq!(verdict, Verdict::Drop(DropReason::ClientNotAllowed));
    }
}

#[test]
fn removed_services_and_ports_still_admit_only_the_allowed_clients() {
    const RESTRICTED: &str = "auto allow=198.51.100.0/24";
    let open = configuration("auto", [1, 1, 0], true);
    let port = format!("tcp:{QUORUM} ");
    let without_service = open.replace(&port, "tcp:9 ");
    let without_vip = open.replace(&format!("Host {VIP} "), "Host 10.1.0.102 ");
    let two_ports =
        configuration(RESTRICTED, [1, 1, 0], true).replace(&port, &format!("tcp:9,{QUORUM} "));
    for versions in [
        vec![&without_service],
        vec![&without_vip],
        vec![&two_ports, &without_service],
        vec![&two_ports, &without_service, &without_vip],
    ] {
        let mut cluster = Cluster::after_crash(RESTRICTED);
        for &text in &versions {
            cluster.control(Control::apply_text(text, BTreeMap::new(), None, "atm").unwrap());
            cluster.run();
        }
        let refused = Verdict::Drop(DropReason::ClientNotAllowed);
        assert_eq!(
            cluster.receive(1, &segment(1, ACK)),
            refused,
            "{versions:?}"
        );
        let allowed = Packet::tcp(([198, 51, 100, 7].into(), 1), (VIP, QUORUM), ACK, b"");
        let verdict = cluster.receive(1, &allowed);
        assert!(
            matches!(verdict, Verdict::Held | Verdict::Transmit),
            "{verdict:?}"
        );
    }
}

#[test]
fn in_a_watched_slot_old_connections_stay_and_new_ones_move() {
    let (mut cluster, old) = changed();
    let new = cluster.ports(0, 2)[1];
    assert_eq!(cluster.after_commit(0, &segment(old, ACK)), 0);
    assert_eq!(cluster.after_commit(0, &segment(new, SYN)), 2);
    assert_eq!(cluster.at_once(0, &segment(new, ACK)), 2);
    // The second ATM has not applied the record yet, so it proposes the hashed server.
    assert_eq!(cluster.after_commit(1, &segment(new, ACK)), 2);
    assert_eq!(cluster.users(new), both(0, 1));
    cluster.run();
    assert_eq!(cluster.after_commit(2, &segment(old, ACK)), 0);
    assert_eq!(cluster.at_once(2, &segment(old, ACK)), 0);
}

#[test]
fn an_atm_that_lags_as_long_as_its_lease_allows_still_joins() {
    let (mut cluster, port) = changed();
    assert_eq!(cluster.receive(1, &segment(port, ACK)), Verdict::Held);
    cluster.sent(1);
    cluster.pass(model::ha::node_leases::LAG_MAX);
    cluster.serve(1);
    assert_eq!(cluster.sent(1), [0]);
    assert_eq!(cluster.at_once(1, &segment(port, ACK)), 0);
}

#[test]
fn a_record_ends_with_its_last_user() {
    let (mut cluster, port) = changed();
    cluster.after_commit(0, &segment(port, SYN));
    cluster.after_commit(1, &segment(port, ACK));
    cluster.wait(MINUTE);
    assert_eq!(cluster.users(port), Some(RefSet::only(1)));
    assert_eq!(cluster.atms[0].rig.forwarder.loads(), BTreeMap::new());
    assert_eq!(cluster.at_once(1, &segment(port, ACK)), 2);
    cluster.wait(TCP_SILENCE - MINUTE);
    assert_eq!(cluster.users(port), Some(RefSet::only(1)));
    cluster.wait(2 * MINUTE);
    assert_eq!(cluster.users(port), None);
    assert!(
        cluster
            .atms
            .iter()
            .all(|atm| atm.rig.forwarder.connections() == 0)
    );
}

#[test]
fn a_user_that_has_asked_to_leave_must_join_again() {
    let (mut cluster, port) = changed();
    cluster.after_commit(0, &segment(port, SYN));
    cluster.run();
    cluster.pass(20 * SECOND);
    // The second ATM joins the record while the first ATM's request to leave is in flight, so the
    // first is still listed as a user.
    cluster.after_commit(1, &segment(port, ACK));
    while cluster.apply(0) {}
    assert_eq!(cluster.after_commit(0, &segment(port, ACK)), 2);
    assert_eq!(cluster.users(port), both(0, 1));
}

#[test]
fn the_owner_expires_the_records_of_a_closed_lease_with_fresh_times() {
    let mut cluster = Cluster::new("wrr");
    cluster.loses_updates = true;
    cluster.after_commit(2, &segment(7, SYN));
    cluster.at_once(2, &segment(7, ACK));
    cluster.wait(100 * MINUTE);
    cluster.close(2);
    cluster.run();
    cluster.wait(TCP_SILENCE - MINUTE);
    assert_eq!(cluster.users(7), Some(RefSet::only(2)));
    cluster.wait(2 * MINUTE);
    assert_eq!(cluster.users(7), None);
}

#[test]
fn a_snapshot_restarts_the_times_of_closed_leases() {
    let mut cluster = Cluster::new("wrr");
    cluster.after_commit(2, &segment(7, SYN));
    cluster.close(2);
    cluster.wait(100 * MINUTE);
    cluster.restart(2);
    cluster.after_commit(2, &segment(7, ACK));
    cluster.close(2);
    cluster.atms[0].load(&cluster.state, cluster.log.len());
    cluster.wait(TCP_SILENCE - MINUTE);
    assert_eq!(cluster.users(7), Some(RefSet::only(2)));
}

#[test]
fn a_late_leave_spares_a_slot_that_was_used_meanwhile() {
    let mut cluster = Cluster::new("wrr");
    let server = cluster.after_commit(2, &segment(7, SYN));
    cluster.close(2);
    cluster.run();
    cluster.pass(TCP_SILENCE + MINUTE);
    cluster.pass(2 * SECOND);
    assert!(!cluster.atms[0].proposed.is_empty());
    cluster.restart(2);
    assert_eq!(cluster.after_commit(2, &segment(7, ACK)), server);
    cluster.close(2);
    cluster.run();
    assert_eq!(cluster.users(7), Some(RefSet::only(2)));
}

#[test]
fn a_syn_for_another_server_waits_until_every_atm_has_the_version() {
    let (_, port) = changed();
    let mut cluster = Cluster::new("auto");
    cluster.set_weights([0, 1, 1]);
    cluster.serve(0);
    cluster.supervise();
    assert_eq!(cluster.receive(0, &segment(port, SYN)), Verdict::Held);
    cluster.pass(SECOND / 10);
    assert!(!cluster.serve(0), "nothing is proposed");
    cluster.sent(0);
    cluster.run();
    cluster.wait(SECOND / 10);
    assert_eq!(cluster.sent(0), [2]);
}

#[test]
fn a_syn_whose_copy_may_have_gone_by_hash_meanwhile_is_dropped() {
    let (_, port) = changed();
    let mut cluster = Cluster::new("auto");
    cluster.set_weights([0, 1, 1]);
    cluster.serve(0);
    assert_eq!(cluster.receive(0, &segment(port, SYN)), Verdict::Held);
    cluster.pass(SECOND);
    assert_eq!(cluster.at_once(1, &segment(port, SYN)), 0);
    cluster.sent(0);
    cluster.run();
    cluster.wait(SECOND / 10);
    assert!(cluster.sent(0).iter().all(|server| *server == 0));
    let _checked_by_its_frame = cluster.receive(0, &segment(port, ACK));
    cluster.run();
    assert_eq!(cluster.sent(0), [0]);
}

#[test]
fn a_wish_from_an_older_version_is_decided_again() {
    let (mut cluster, port) = changed();
    assert_eq!(cluster.receive(0, &segment(port, SYN)), Verdict::Held);
    cluster.set_weights([1, 1, 0]);
    cluster.sent(0);
    cluster.run();
    assert_eq!((cluster.users(port), cluster.sent(0)), (None, vec![]));
    cluster.wait(SECOND / 10);
    assert_eq!(cluster.sent(0), [0]);
}

#[test]
fn unsynced_connections_delay_the_hash_commit_for_the_longest_silence() {
    let (mut cluster, old) = changed();
    let new = cluster.ports(0, 2)[1];
    cluster.wait(TCP_SILENCE - MINUTE);
    assert!(!cluster.is_table_committed());
    assert_eq!(cluster.after_commit(1, &segment(old, ACK)), 0);
    cluster.wait(2 * MINUTE);
    assert!(cluster.is_table_committed());
    assert_eq!(cluster.after_commit(2, &segment(old, ACK)), 0);
    assert_eq!(cluster.at_once(2, &segment(new, SYN)), 2);
}

#[test]
fn a_drop_at_any_atm_postpones_the_hash_commit() {
    let (mut cluster, port) = changed();
    cluster.wait(100 * MINUTE);
    let quota = &mut cluster.atms[1]
        .rig
        .forwarder
        .pipeline
        .affinity
        .ecmp
        .requests;
    while quota.take(cluster.now) {}
    assert_eq!(
        cluster.receive(1, &segment(port, ACK)),
        drop(DropReason::RecordLimited)
    );
    cluster.run();
    cluster.wait(TCP_SILENCE - MINUTE);
    assert!(!cluster.is_table_committed());
    cluster.wait(2 * MINUTE);
    assert!(cluster.is_table_committed());
}

#[test]
fn without_hashing_only_the_log_refuses_a_segment() {
    let mut cluster = Cluster::new("wrr");
    let server = cluster.after_commit(0, &segment(7, SYN));
    assert_eq!(cluster.after_commit(1, &segment(7, ACK)), server);
    assert_eq!(cluster.receive(1, &segment(8, ACK)), Verdict::Held);
    cluster.serve(1);
    let [reset] = &cluster.atms[1].rig.sent()[..] else {
        panic!("one frame is sent");
    };
    assert_eq!((&reset[..6], reset[47]), (&ROUTER.0[..], RST));
    assert_eq!(cluster.atms[1].rig.forwarder.connections(), 1);
}

#[test]
fn a_record_of_a_dead_server_is_replaced_after_its_users_have_left() {
    let mut cluster = Cluster::new("wrr");
    let dead = cluster.after_commit(0, &segment(7, SYN));
    cluster.at_once(0, &segment(7, ACK));
    cluster.set_health(dead, false);
    cluster.wait(SECOND);
    assert_eq!(cluster.receive(1, &segment(7, SYN)), Verdict::Held);
    cluster.serve(1);
    assert_eq!(
        (cluster.users(7), cluster.sent(1)),
        (Some(RefSet::only(0)), vec![])
    );
    cluster.wait(SECOND / 5);
    assert_eq!(
        (cluster.users(7), cluster.sent(1)),
        (Some(RefSet::only(1)), vec![1 - dead])
    );
}

#[test]
fn a_copy_of_a_syn_at_another_atm_stays_at_a_removed_server() {
    let mut cluster = Cluster::new("wrr");
    let first = cluster.after_commit(0, &segment(7, SYN));
    cluster.at_once(0, &segment(7, ACK));
    let mut weights = [1, 1, 0];
    weights[first] = REMOVED;
    cluster.set_weights(weights);
    cluster.wait(SECOND / 4);
    assert_eq!(cluster.after_commit(1, &segment(7, SYN)), first);
    assert_eq!(cluster.at_once(0, &segment(7, ACK)), first);
}

#[test]
fn a_closed_connection_leaves_a_drained_server_with_its_next_syn() {
    let mut cluster = Cluster::new("wrr");
    let first = cluster.after_commit(0, &segment(7, SYN));
    cluster.at_once(0, &segment(7, ACK));
    cluster.at_once(0, &segment(7, FIN | ACK));
    cluster.set_weights([0, 0, 1]);
    cluster.wait(SECOND);
    assert_eq!(cluster.at_once(0, &segment(7, ACK)), first);
    assert_eq!(cluster.after_commit(0, &segment(7, SYN)), 2);
}

#[test]
fn an_icmp_error_never_waits() {
    let (mut cluster, old) = changed();
    let new = cluster.ports(0, 2)[1];
    cluster.after_commit(0, &segment(new, SYN));
    cluster.run();
    for (port, server) in [(old, 0), (new, 2)] {
        let quoted = Packet::tcp((VIP, QUORUM), (CLIENT, port), ACK, b"data").bytes();
        let router = Ipv4Addr::new(198, 51, 100, 9);
        let error = Packet::icmp(router, VIP, 3, 4, [0, 0, 5, 0], &quoted);
        assert_eq!(cluster.at_once(1, &error), server);
    }
    assert!(cluster.atms[1].proposed.is_empty());
}

#[test]
fn fragments_follow_a_first_one_that_another_atm_has_forwarded() {
    let mut cluster = Cluster::new("auto");
    let whole = Packet::udp((CLIENT, 7), (VIP, UDP), &[1; 24]).with(|it| it.id = 9);
    let part = |range: std::ops::Range<usize>, field| {
        whole
            .clone()
            .with(|it| (it.payload, it.fragment) = (whole.payload[range].to_vec(), field))
    };
    assert_eq!(cluster.receive(1, &part(16..32, 2)), Verdict::Held);
    let server = cluster.at_once(0, &part(0..16, 0x2000));
    assert_eq!(cluster.atms[1].rig.out.datagrams, []);
    cluster.pass(Duration::from_millis(20));
    let key = DatagramKey::ipv4(CLIENT, VIP, 9, 17);
    assert_eq!(take(&mut cluster.atms[1].rig.out.datagrams), [key]);
    let ask = |atm: usize| {
        cluster.atms[atm]
            .rig
            .forwarder
            .server_of_datagram(key, cluster.now)
    };
    let (found, other) = (ask(0).unwrap(), ask(2));
    assert_eq!(other, None);
    cluster.sent(1);
    let rig = &mut cluster.atms[1].rig;
    rig.forwarder
        .send_unmatched(key, found, rig.now, &mut rig.out);
    assert_eq!(cluster.sent(1), [server]);
    cluster.wait(SECOND);
    assert_eq!(cluster.atms[1].rig.out.datagrams, []);
}

#[test]
fn nothing_is_forwarded_between_the_table_and_the_records_of_a_snapshot() {
    let mut cluster = Cluster::new("auto");
    cluster.atms[1].rig.forwarder.expect_snapshot();
    assert_eq!(
        cluster.receive(1, &segment(7, ACK)),
        drop(DropReason::NotActive)
    );
    cluster.atms[1].load(&cluster.state, cluster.log.len());
    cluster.at_once(1, &segment(7, ACK));
}
