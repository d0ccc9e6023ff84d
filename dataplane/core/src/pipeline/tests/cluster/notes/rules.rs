//! Tests of each rule for notes.

use super::*;

impl Cluster {
    /// Delivers all that the first ATM has for one member.
    fn reach(&mut self, member: usize) {
        while self.deliver(0, member) {}
    }

    /// Opens a connection at the first ATM without the log, and returns its server.
    fn connect_noted(&mut self, port: u16) -> usize {
        assert_eq!(self.receive(0, &segment(port, SYN)), Verdict::Held);
        self.exchange(0);
        self.at_once(0, &segment(port, ACK))
    }

    fn notes(&self) -> usize {
        self.members.iter().map(|it| it.notebook.len()).sum()
    }
}

#[test]
fn a_first_packet_waits_for_a_majority_and_for_no_log() {
    for (atms, voters, needed) in [(2, 2, 1), (2, 3, 1), (3, 3, 1), (3, 5, 2)] {
        let mut cluster = Cluster::of(atms, voters, "wrr");
        assert_eq!(cluster.receive(0, &segment(7, SYN)), Verdict::Held);
        for member in (1..voters).rev().take(needed) {
            assert_eq!(cluster.sent(0), [], "{voters} voters");
            cluster.reach(member);
        }
        assert_eq!(cluster.sent(0).len(), 1, "{voters} voters");
        assert!(cluster.atms[0].proposed.is_empty());
    }
}

#[test]
fn short_connections_never_reach_the_log_and_their_notes_end() {
    let mut cluster = Cluster::unshared("wrr");
    let len = cluster.log.len();
    for port in 1..=100 {
        cluster.connect_noted(port);
        cluster.at_once(0, &segment(port, FIN | ACK));
        cluster.pass(Duration::from_millis(50));
        cluster.run();
    }
    assert!(cluster.notes() >= 300);
    cluster.wait(5 * MINUTE);
    let left = cluster.atms[0].rig.forwarder.connections();
    assert_eq!((cluster.log.len(), cluster.notes(), left), (len, 0, 0));
}

#[test]
fn a_connection_has_its_record_within_3_s_whenever_it_begins() {
    let mut cluster = Cluster::unshared("wrr");
    for port in 1..=100 {
        cluster.connect_noted(port);
        cluster.wait(Duration::from_millis(2990));
        assert!(cluster.users(port).is_some(), "port {port}");
    }
}

#[test]
fn the_record_of_a_connection_that_lasts_replaces_its_notes() {
    let mut cluster = Cluster::unshared("wrr");
    cluster.connect_noted(7);
    cluster.wait(3 * SECOND);
    assert!(cluster.users(7).is_some());
    cluster.wait(2 * SECOND);
    assert_eq!(cluster.notes(), 0);
}

#[test]
fn connections_survive_crashes_while_the_log_takes_no_record() {
    let mut cluster = Cluster::unshared("wrr");
    let servers = [1, 2, 3].map(|port| cluster.connect_noted(port));
    for (old, new) in [(0, 1), (1, 2), (2, 0)] {
        cluster.pass(MINUTE);
        cluster.exchange(old);
        cluster.atms[old].proposed.clear();
        cluster.crash(old, new);
        cluster.run();
        assert!(cluster.state.connections().is_empty());
        let found = [1, 2, 3].map(|port| cluster.at_once(new, &segment(port, ACK)));
        assert_eq!(found, servers);
    }
}

#[test]
fn a_successor_forwards_nothing_until_a_majority_has_what_it_has_collected() {
    let mut cluster = Cluster::unshared("wrr");
    let server = cluster.connect_noted(7);
    cluster.crash(0, 1);
    while cluster.apply(1) {}
    while (0..3).any(|member| cluster.answer(1, member)) {}
    let _kept = cluster.receive(1, &segment(7, ACK));
    assert_eq!(cluster.sent(1), []);
    cluster.exchange(1);
    assert_eq!(cluster.at_once(1, &segment(7, ACK)), server);
}

#[test]
fn a_removed_server_stays_until_its_noted_connections_are_recorded() {
    let mut cluster = Cluster::unshared("wrr");
    assert_eq!([1, 2].map(|port| cluster.connect_noted(port)), [0, 1]);
    cluster.set_weights([REMOVED, 1, REMOVED]);
    assert_eq!(cluster.state.servers().len(), 3);
    cluster.wait(2 * SECOND);
    assert!(cluster.users(1).is_some());
    assert!(!cluster.state.has_retired(cluster.key(1).service));
    assert_eq!(cluster.at_once(0, &segment(1, ACK)), 0);
}

#[test]
fn a_lone_atm_of_a_pair_serves_unless_its_service_wants_a_quorum() {
    for (scheduler, sent) in [("wrr", 1), ("wrr on-stall=wait", 0)] {
        let mut cluster = Cluster::of(2, 2, scheduler);
        cluster.members[1].is_down = true;
        assert_eq!(cluster.receive(0, &segment(7, SYN)), Verdict::Held);
        assert_eq!(cluster.sent(0).len(), sent, "{scheduler}");
    }
}

#[test]
fn the_only_voter_records_a_connection_as_soon_as_it_is_established() {
    let mut cluster = Cluster::of(1, 1, "wrr");
    cluster.atms[0].sender.echoing = Some(Vec::new());
    cluster.atms[0].request_checkpoint();
    cluster.atms[0].rig.oracle.is_off = true;
    cluster.connect_noted(7);
    cluster.pass(Duration::ZERO);
    cluster.run();
    assert!(cluster.users(7).is_some());
}

#[test]
fn an_address_is_shared_only_after_its_owner_has_recorded_the_notes() {
    for crashes in [false, true] {
        let mut cluster = Cluster::unshared("wrr");
        let servers = [1, 2, 3].map(|port| cluster.connect_noted(port));
        cluster.supervise();
        cluster.set_shared(true);
        if crashes {
            cluster.crash(0, 1);
        }
        for atm in 0..3 {
            while cluster.apply(atm) {}
            cluster.supervise();
            assert!(!cluster.state.may_share(VIP.into()));
        }
        cluster.share();
        assert_eq!(cluster.notes(), 0);
        let found = [1, 2, 3].map(|port| cluster.after_commit(2, &segment(port, ACK)));
        assert_eq!(found, servers);
    }
}

/// An address that is about to be shared has its connections recorded at once.
#[test]
fn a_record_releases_no_packet_while_an_older_note_names_another_server() {
    let mut cluster = Cluster::unshared("wrr");
    let first = cluster.connect_noted(7);
    cluster.at_once(0, &segment(7, RST));
    cluster.weights[first] = 0;
    cluster.set_shared(true);
    while cluster.propose(0) || cluster.apply(0) {}
    cluster.pass(SECOND / 2);
    cluster.sent(0);
    assert_eq!(cluster.receive(0, &segment(7, SYN)), Verdict::Held);
    for _ in 0..8 {
        while cluster.propose(0) || cluster.apply(0) {}
        cluster.pass(SECOND / 10);
    }
    let (recorded, _) = cluster.state.connections().record(&cluster.key(7)).unwrap();
    let address = cluster.state.servers()[&recorded.server].address;
    assert_eq!(address, SERVERS[1 - first]);
    assert_eq!(cluster.sent(0), []);
    cluster.reach(1);
    assert_eq!(cluster.sent(0), [1 - first]);
    cluster.crash(0, 2);
    cluster.run();
    assert_eq!(cluster.at_once(2, &segment(7, ACK)), 1 - first);
}

/// Returns a cluster whose owner has a record of port 7 only in a fork, and that port's server.
fn recorded_in_a_fork() -> (Cluster, usize) {
    let mut cluster = Cluster::unshared("wrr");
    let server = cluster.connect_noted(7);
    let mut fork = model::state::fork::Fork::new(cluster.state.clone());
    cluster.atms[0].install(fork.state());
    for _ in 0..10 {
        cluster.pass(SECOND);
        for command in take(&mut cluster.atms[0].proposed) {
            if let Response::Connections { accepted, .. } = fork.apply(command, &cluster.state) {
                cluster.atms[0].rig.commit(&accepted);
            }
        }
        cluster.exchange(0);
    }
    assert_eq!(fork.state().connections().len(), 1);
    (cluster, server)
}

#[test]
fn a_record_in_a_fork_does_not_replace_a_note() {
    let (mut cluster, server) = recorded_in_a_fork();
    cluster.crash(0, 1);
    cluster.run();
    assert_eq!(cluster.at_once(1, &segment(7, ACK)), server);
}

#[test]
fn the_last_checkpoint_after_a_dropped_fork_keeps_the_notes() {
    let (mut cluster, server) = recorded_in_a_fork();
    let (atm, host) = (&mut cluster.atms[0], crate::HostView::default());
    let host = crate::HostView {
        lease: Some(atm.lease),
        ..host
    };
    let table = ForwardingTable::compile(&cluster.state, atm.applied as u64, &host);
    atm.rig.install(table);
    atm.rig.revoke_lease();
    cluster.exchange(0);
    cluster.crash(0, 1);
    cluster.run();
    assert_eq!(cluster.at_once(1, &segment(7, ACK)), server);
}
