//! Tests of changes to the servers of an ECMP address.

use std::collections::BTreeSet;

use super::*;

/// Returns the ports that hash to the first server, and to the third one after the change.
fn moving_ports() -> Vec<u16> {
    let mut cluster = Cluster::after_crash("auto");
    cluster.replace_server();
    cluster.ports(0, 2)
}

impl Cluster {
    fn connect(&mut self, atm: usize, port: u16) -> usize {
        let server = self.at_once(atm, &segment(port, SYN));
        assert_eq!(self.at_once(atm, &segment(port, ACK)), server);
        server
    }

    /// Returns the server of a packet, which may have to wait.
    #[track_caller]
    fn server_for(&mut self, atm: usize, packet: &Packet) -> usize {
        self.sent(atm);
        let _checked_by_its_frame = self.receive(atm, packet);
        self.run();
        let sent = self.sent(atm);
        assert_eq!(sent.len(), 1, "the packet is sent");
        sent[0]
    }

    /// Applies the configuration with these weights, and with `NumConnections`.
    fn set_limit(&mut self, weights: [u16; 3], limit: usize) {
        let text = configuration(self.scheduler, weights, true);
        let text = text.replace("EndAtmPool", &format!("NumConnections {limit}\nEndAtmPool"));
        self.control(Control::apply_text(&text, BTreeMap::new(), None, "atm").unwrap());
    }
}

#[test]
fn without_a_crash_the_hash_table_is_committed_at_once() {
    let ports = moving_ports();
    let mut cluster = Cluster::new("auto");
    assert_eq!(cluster.connect(1, ports[0]), 0);
    cluster.wait(MINUTE);
    cluster.replace_server();
    assert!(cluster.is_table_committed());
    assert_eq!(cluster.at_once(1, &segment(ports[0], ACK)), 0);
    assert_eq!(cluster.after_commit(2, &segment(ports[0], ACK)), 0);
    assert_eq!(cluster.at_once(2, &segment(ports[1], SYN)), 2);
    assert_eq!(cluster.at_once(2, &datagram(ports[1])), 2);
}

#[test]
fn a_connection_keeps_its_server_when_its_port_moves_to_another_service() {
    let apply = |cluster: &mut Cluster, text: String| {
        cluster.control(Control::apply_text(&text, BTreeMap::new(), None, "atm").unwrap());
        cluster.wait(SECOND);
    };
    let (text, web) = (
        configuration("maglev", [1, 1, 0], true),
        format!("web tcp:{QUORUM}"),
    );
    for is_ecmp in [true, false] {
        let mut cluster = [Cluster::unshared, Cluster::new][usize::from(is_ecmp)]("maglev");
        apply(&mut cluster, text.replace(&web, &format!("{web},80")));
        let servers = [1, 2, 3, 4].map(|port| (port, cluster.connect(0, port)));
        let split = format!("web tcp:80 connect\nService mail tcp:{QUORUM}");
        let split = text.replace(&format!("{web} connect"), &format!("{split} none"));
        apply(&mut cluster, split.replace("c web/0", "c mail/1 web/0"));
        if !is_ecmp {
            cluster.close(0);
            cluster.give(VIP, 1, false);
            cluster.run();
        }
        for (port, server) in servers {
            assert_eq!(cluster.server_for(1, &segment(port, ACK)), server);
        }
        assert_eq!(cluster.server_for(1, &segment(5, SYN)), 2);
    }
}

#[test]
fn a_sticky_client_keeps_its_server_while_another_port_leaves_the_service() {
    let text = configuration("auto", [1, 1, 1], false);
    let web = format!("web tcp:{QUORUM} connect");
    let both = text.replace(&web, &format!("web tcp:{QUORUM},80 connect sticky"));
    let split = text.replace(&web, &format!("mail tcp:80 none\nService {web} sticky"));
    let mut cluster = Cluster::unshared("auto");
    let (mut servers, mut ports) = (BTreeSet::new(), 1..);
    for text in [both, split.replace("c web/1", "c mail/1 web/1")] {
        cluster.control(Control::apply_text(&text, BTreeMap::new(), None, "atm").unwrap());
        cluster.run();
        for port in ports.by_ref().take(20) {
            servers.insert(cluster.server_for(0, &segment(port, SYN)));
            cluster.wait(SECOND / 5);
        }
    }
    assert_eq!(servers.len(), 1, "{servers:?}");
    assert!(cluster.is_table_committed());
}

#[test]
fn a_known_connection_never_waits_for_its_record() {
    let port = moving_ports()[0];
    let mut cluster = Cluster::new("auto");
    cluster.connect(0, port);
    cluster.at_once(1, &segment(port, ACK));
    cluster.set_weights([0, 1, 1]);
    // The second ATM sees the first one's record before its own request is committed.
    for step in [0, 1, 0, 1, 1, 0] {
        while cluster.apply(step) {
            assert_eq!(cluster.at_once(step, &segment(port, ACK)), 0);
        }
        cluster.propose(step);
    }
    cluster.run();
    assert_eq!(
        cluster.users(port),
        Some(RefSet::only(0).with(RefSet::only(1)))
    );
    assert_eq!(cluster.at_once(1, &segment(port, ACK)), 0);
}

#[test]
fn a_retransmitted_syn_follows_the_first_through_another_atm() {
    let port = moving_ports()[0];
    let mut cluster = Cluster::new("auto");
    assert_eq!(cluster.at_once(0, &segment(port, SYN)), 0);
    cluster.replace_server();
    cluster.wait(SECOND);
    assert_eq!(cluster.after_commit(1, &segment(port, SYN)), 0);
}

#[test]
fn a_held_syn_moves_no_connection_when_its_atm_becomes_the_only_owner() {
    for (delay, holds_ack) in [(SECOND, false), (SECOND, true), (SECOND / 10, false)] {
        let port = moving_ports()[0];
        let mut cluster = Cluster::new("auto");
        let other = one_other_atm(Ipv4Addr::new(10, 1, 0, 2), false);
        cluster.atms[0].rig.set_other_atms(other);
        cluster.set_weights([0, 1, 1]);
        cluster.serve(0);
        assert_eq!(cluster.receive(0, &segment(port, SYN)), Verdict::Held);
        cluster.pass(delay);
        // The second ATM lags behind the log, and hashes a copy.
        assert_eq!(cluster.at_once(1, &segment(port, SYN)), 0);
        if holds_ack {
            assert_eq!(cluster.receive(0, &segment(port, ACK)), Verdict::Held);
        }
        cluster.give(VIP, 0, false);
        cluster.wait(SECOND / 10);
        assert_eq!(cluster.server_for(0, &segment(port, ACK)), 0, "{delay:?}");
    }
}

#[test]
fn unsynced_connections_delay_an_added_server_for_seconds() {
    let mut cluster = Cluster::new("auto");
    cluster.restart(2);
    cluster.set_weights([1, 1, 1]);
    cluster.run();
    let ports = cluster.ports(0, 2);
    cluster.wait(7 * SECOND);
    assert_eq!(cluster.after_commit(1, &segment(ports[0], SYN)), 0);
    assert_eq!(cluster.after_commit(1, &datagram(ports[0])), 0);
    cluster.wait(2 * SECOND);
    assert_eq!(cluster.after_commit(1, &segment(ports[1], SYN)), 2);
    assert_eq!(cluster.after_commit(1, &datagram(ports[1])), 2);
}

#[test]
fn a_second_crash_restarts_the_wait_for_unsynced_connections_but_a_change_does_not() {
    let mut cluster = Cluster::after_crash("auto");
    cluster.wait(100 * MINUTE);
    cluster.restart(1);
    cluster.run();
    cluster.wait(TCP_SILENCE - MINUTE);
    cluster.replace_server();
    assert!(!cluster.is_table_committed());
    cluster.wait(2 * MINUTE);
    assert!(cluster.is_table_committed());
}

#[test]
fn a_connection_that_no_atm_tracks_delays_the_hash_commit() {
    let port = moving_ports()[0];
    let mut cluster = Cluster::new("auto");
    let ecmp = &mut cluster.atms[1].rig.forwarder.pipeline.affinity.ecmp;
    while ecmp.adoptions.take(cluster.now) {}
    assert_eq!(cluster.at_once(1, &segment(port, ACK)), 0);
    cluster.replace_server();
    cluster.wait(100 * MINUTE);
    assert!(!cluster.is_table_committed());
    assert_eq!(cluster.after_commit(2, &segment(port, ACK)), 0);
}

#[test]
fn a_drain_moves_finished_udp_exchanges_but_no_flow() {
    let ports = moving_ports();
    let mut cluster = Cluster::new("auto");
    let drain = Control::SetAdminState {
        key: model::health::OverrideKey {
            server: "a".to_owned(),
            service: model::health::HOST.to_owned(),
        },
        action: model::health::AdminState::Drain { sticky: true },
        by: String::new(),
        at_ms: 0,
    };
    for port in [ports[0]; 6].into_iter().chain([ports[1]]) {
        assert_eq!(cluster.at_once(0, &datagram(port)), 0);
    }
    cluster.wait(3 * SECOND);
    cluster.control(drain);
    cluster.wait(SECOND);
    assert_eq!(cluster.server_for(0, &datagram(ports[0])), 0);
    assert_eq!(cluster.server_for(0, &datagram(ports[1])), 1);
    assert_eq!(cluster.server_for(0, &datagram(ports[2])), 1);
}

#[test]
fn the_records_of_all_atms_fit() {
    let ports = &moving_ports()[..24];
    let mut cluster = Cluster::new("auto");
    cluster.set_limit([1, 1, 0], 10);
    cluster.run();
    for (atm, port) in (0..3).cycle().zip(ports) {
        cluster.connect(atm, *port);
    }
    cluster.set_limit([0, 1, 1], 10);
    cluster.wait(SECOND);
    assert!(cluster.is_table_committed());
    for (atm, port) in (0..3).cycle().zip(ports) {
        assert_eq!(cluster.at_once(atm, &segment(*port, ACK)), 0);
    }
    let new = cluster.ports(2, 2).pop().unwrap();
    cluster.connect(0, new);
    let counters = cluster.atms[0].rig.counters();
    assert_eq!(counters.event(Event::PacketUntracked), 0);
}

#[test]
fn a_change_waits_while_its_records_do_not_fit() {
    let ports = moving_ports();
    let (old, new) = (&ports[..20], ports[20]);
    let mut cluster = Cluster::new("auto");
    for port in old {
        cluster.connect(1, *port);
    }
    cluster.set_limit([0, 1, 1], 4);
    cluster.wait(5 * SECOND);
    let version = cluster.state.hashing_version();
    assert!(!cluster.state.leases().is_hashing_recorded(version));
    for port in old {
        assert_eq!(cluster.at_once(1, &segment(*port, ACK)), 0);
    }
    cluster.set_limit([0, 1, 1], 100);
    cluster.wait(5 * SECOND);
    assert!(cluster.is_table_committed());
    assert_eq!(cluster.at_once(1, &segment(old[19], ACK)), 0);
    assert_eq!(cluster.at_once(1, &segment(new, SYN)), 2);
}

#[test]
fn a_returning_server_has_its_slow_start_even_if_it_is_still_a_hashed_server() {
    for mut cluster in [Cluster::new, Cluster::after_crash].map(|it| it("auto slow-start=30m")) {
        cluster.wait(31 * MINUTE);
        cluster.set_weights([0, 1, 0]);
        cluster.wait(SECOND);
        cluster.set_weights([1, 1, 0]);
        cluster.wait(MINUTE);
        let servers = (1..=100).map(|port| cluster.server_for(1, &segment(port, SYN)));
        let share = servers.filter(|server| *server == 0).count();
        assert!(share < 10, "{share}");
        cluster.wait(TCP_SILENCE);
        assert!(cluster.is_table_committed());
    }
}

#[test]
fn an_atm_ejects_a_server_that_completes_no_handshakes() {
    assert_first_server_is_ejected(Cluster::new("auto"));
}

#[test]
fn a_server_is_ejected_although_the_other_has_just_begun_its_slow_start() {
    let mut cluster = Cluster::new("auto slow-start=1h");
    cluster.wait(61 * MINUTE);
    for weights in [[1, 0, 0], [1, 1, 0]] {
        cluster.set_weights(weights);
        cluster.wait(SECOND);
    }
    assert_first_server_is_ejected(cluster);
}

/// Opens four connections a second for twelve seconds. No reply of the first server arrives.
fn assert_first_server_is_ejected(mut cluster: Cluster) {
    let (mut waiting, mut ports) = (Vec::new(), 1..);
    let mut second = |cluster: &mut Cluster| {
        waiting.extend(ports.by_ref().take(4));
        waiting.retain(|port| {
            let is_lost = cluster.server_for(1, &segment(*port, SYN)) == 0;
            is_lost || cluster.at_once(1, &segment(*port, ACK)) == 0
        });
        cluster.wait(SECOND);
        waiting.len()
    };
    let lost: Vec<usize> = (0..12).map(|_| second(&mut cluster)).collect();
    assert!(lost[1] > 0 && lost[7..] == [0; 5], "{lost:?}");
    assert_eq!(cluster.atms[1].rig.forwarder.outliers(cluster.now).len(), 1);
}
