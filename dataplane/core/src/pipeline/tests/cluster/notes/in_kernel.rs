//! Tests the notes that the kernel writes. One kernel plays the owner and its voters.

use model::notes::Item;

use super::*;
use crate::{EchoVoter, kept_notes};

const VOTER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 11);
/// The offsets of the note's tag and of its server in a datagram.
const TAG: usize = 46;
const SERVER: usize = TAG + 40 + 22;

impl Cluster {
    /// Returns a cluster whose owner has opened one connection, or `None` if BPF is unavailable.
    fn echoing(scheduler: &'static str, weights: [u16; 3], voters: usize) -> Option<Self> {
        let mut cluster = KernelOracle::is_there().then(|| Self::unshared(scheduler))?;
        cluster.set_weights(weights);
        cluster.run();
        let atm = &mut cluster.atms[0];
        atm.rig.set_other_atms(one_other_atm(VOTER, false));
        assert_eq!(atm.rig.raw(&is_at(VOTER, OTHER_ATM)), Verdict::Host);
        let voter = EchoVoter {
            addresses: vec![VOTER.into()],
            key: atm.rig.oracle.maps().echo_key(),
        };
        (atm.sender.echoing, atm.rig.oracle.is_off) = (Some(vec![voter; voters]), true);
        atm.request_checkpoint();
        cluster.wait(SECOND);
        cluster.update_kernel();
        cluster.after_commit(0, &segment(60_000, SYN));
        cluster.update_kernel();
        Some(cluster)
    }

    /// Ends a batch of the owner's engine.
    fn update_kernel(&mut self) {
        for _ in 0..2 {
            let rig = &mut self.atms[0].rig;
            (rig.forwarder).replay_reports(rig.oracle.maps(), rig.now, &mut rig.out);
            rig.oracle.is_off = false;
            rig.oracle
                .update(&mut rig.forwarder, IfaceId::FIRST, rig.now);
            rig.oracle.is_off = true;
            self.atms[0].tick();
            self.exchange(0);
        }
    }

    fn run_kernel(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let kernel = self.atms[0].rig.oracle.kernel();
        kernel.test_run(frame, false).unwrap()
    }

    /// Returns the datagram in which the kernel sends a client's SYN to the first voter.
    fn wrapped(&self, port: u16) -> Vec<u8> {
        let datagram = self.run_kernel(&segment(port, SYN).frame(ROUTER, ATM));
        datagram.filter(|it| it[..6] == OTHER_ATM.0).unwrap()
    }

    /// Passes a packet through the kernel and its voters. Returns its server, if it has got one.
    fn by_kernel(&self, packet: &Packet) -> Option<usize> {
        let frames =
            std::iter::successors(Some(packet.frame(ROUTER, ATM)), |it| self.run_kernel(it));
        frames.take(12).find_map(|it| server_of(&it))
    }

    fn kept(&self) -> Vec<Item> {
        kept_notes(self.atms[0].rig.oracle.maps())
    }

    fn events(&self, event: Event) -> u64 {
        self.atms[0].rig.counters().event(event)
    }
}

#[test]
fn the_kernel_and_the_forwarder_take_the_turns_of_one_cycle() {
    let Some(mut cluster) = Cluster::echoing("wrr", [3, 2, 1], 1) else {
        return;
    };
    let mut reference = Cluster::unshared("wrr");
    reference.set_weights([3, 2, 1]);
    reference.run();
    reference.after_commit(0, &segment(60_000, SYN));
    for port in 1..=60 {
        let syn = segment(port, SYN);
        let server = match port % 7 {
            0 => cluster.after_commit(0, &syn),
            _ => cluster.by_kernel(&syn).unwrap(),
        };
        assert_eq!(server, reference.after_commit(0, &syn), "port {port}");
        cluster.update_kernel();
        for flags in [ACK, FIN | ACK] {
            assert_eq!(cluster.by_kernel(&segment(port, flags)), Some(server));
        }
    }
    assert_eq!(cluster.events(Event::ConnectionOffloaded), 52);
}

#[test]
fn the_kernel_counts_the_connections_for_wlc_before_the_forwarder_knows() {
    let Some(mut cluster) = Cluster::echoing("wlc", [1, 2, 1], 1) else {
        return;
    };
    let mut counts = [0, 1, 0];
    let servers =
        Vec::from_iter((1..40).map(|port| cluster.by_kernel(&segment(port, SYN)).unwrap()));
    servers.iter().for_each(|server| counts[*server] += 1);
    assert_eq!(counts, [10, 20, 10]);
    for (port, _) in (1..).zip(&servers).filter(|it| *it.1 == 2) {
        cluster.by_kernel(&segment(port, FIN | ACK));
    }
    for port in 100..130 {
        assert_eq!(cluster.by_kernel(&segment(port, SYN)), Some(2));
        cluster.by_kernel(&segment(port, FIN | ACK));
        if port % 15 == 0 {
            cluster.update_kernel();
        }
    }
}

#[test]
fn a_first_packet_leaves_once_and_only_after_each_voter_has_echoed_it() {
    for voters in 0..=3 {
        let Some(cluster) = Cluster::echoing("wrr", [1, 1, 0], voters) else {
            return;
        };
        let first = Some(segment(7, SYN).frame(ROUTER, ATM));
        let frames = Vec::from_iter(std::iter::successors(first, |it| {
            cluster.run_kernel(it).filter(|_| server_of(it).is_none())
        }));
        assert_eq!(frames.len(), 2 + 2 * voters);
        assert_eq!(
            frames[1 + 2 * voters],
            segment(7, SYN).frame(ATM, SERVER_MACS[1])
        );
        if voters > 0 {
            assert_eq!(cluster.run_kernel(&frames[2 * voters]), None, "a replay");
            let [Item::Page(_, notes)] = &cluster.kept()[..] else {
                panic!("no page");
            };
            assert_eq!(
                Vec::from_iter(notes.iter().map(|it| it.key)),
                vec![cluster.key(7); 1 + voters]
            );
        }
    }
}

#[test]
#[expect(deprecated, reason = "only this hasher is SipHash-2-4 by its contract")]
fn a_note_or_an_echo_with_a_wrong_tag_does_nothing() {
    use std::hash::{Hasher, SipHasher};
    let Some(cluster) = Cluster::echoing("wrr", [1, 1, 0], 1) else {
        return;
    };
    let request = cluster.wrapped(7);
    let [one, other] = cluster.atms[0].rig.oracle.maps().echo_key();
    let mut hasher = SipHasher::new_with_keys(one, other);
    hasher.write(&request[TAG + 8..TAG + 72]);
    assert_eq!(request[TAG..TAG + 8], hasher.finish().to_le_bytes());
    let echo = cluster.run_kernel(&request).unwrap();
    cluster.kept();
    // The last one turns a request into an echo, and back.
    for at in [TAG, TAG + 8, TAG + 32, SERVER, TAG + 67, TAG + 68] {
        for mut forged in [request.clone(), echo.clone()] {
            forged[at] ^= 1;
            assert_eq!(cluster.run_kernel(&forged), None, "byte {at}");
        }
    }
    assert_eq!(cluster.kept(), []);
    assert_eq!(
        cluster.run_kernel(&echo).and_then(|it| server_of(&it)),
        Some(1)
    );
}

#[test]
fn without_an_echo_the_forwarder_sends_the_packet_and_the_kernel_pauses() {
    let Some(mut cluster) = Cluster::echoing("wrr", [1, 1, 0], 1) else {
        return;
    };
    let mut syn = segment(7, SYN);
    syn.set_partial_checksum();
    let request = cluster.run_kernel(&syn.frame(ROUTER, ATM)).unwrap();
    let late = cluster.run_kernel(&request).unwrap();
    cluster.update_kernel();
    assert_eq!(cluster.sent(0), []);
    cluster.pass(Duration::from_millis(5));
    cluster.update_kernel();
    syn.set_tcp_checksum();
    assert!(
        cluster.atms[0]
            .rig
            .sent()
            .contains(&syn.frame(ATM, SERVER_MACS[1]))
    );
    assert_eq!(cluster.events(Event::EchoMissed), 1);
    assert_eq!(cluster.run_kernel(&late), None);
    assert_eq!(cluster.by_kernel(&segment(8, SYN)), None);
    cluster.pass(Duration::from_millis(50));
    cluster.update_kernel();
    assert_eq!(cluster.by_kernel(&segment(8, SYN)), Some(0));
}

#[test]
fn an_echo_after_the_lease_sends_nothing() {
    let Some(cluster) = Cluster::echoing("wrr", [1, 1, 0], 1) else {
        return;
    };
    let echo = cluster.run_kernel(&cluster.wrapped(7)).unwrap();
    cluster.atms[0].rig.oracle.kernel().set_deadline(0);
    assert_eq!(cluster.run_kernel(&echo), None);
}

#[test]
fn no_checkpoint_ends_a_note_that_the_forwarder_has_not_read() {
    let Some(mut cluster) = Cluster::echoing("wrr", [1, 1, 0], 1) else {
        return;
    };
    let mut servers = Vec::new();
    for port in 1..=9 {
        cluster.atms[0].request_checkpoint();
        if port % 2 == 0 {
            cluster.update_kernel();
        }
        servers.push(cluster.by_kernel(&segment(port, SYN)).unwrap());
        for page in cluster.kept() {
            cluster.members[2].notebook.write(page, 0);
        }
        cluster.atms[0].tick();
        cluster.exchange(0);
    }
    cluster.crash(0, 1);
    cluster.run();
    let found = (1..=9).map(|port| cluster.at_once(1, &segment(port, ACK)));
    assert_eq!(Vec::from_iter(found), servers);
}

#[test]
fn reused_ports_get_a_new_note_and_keep_their_server_until_the_table_changes() {
    let Some(mut cluster) = Cluster::echoing("wrr", [1, 1, 0], 1) else {
        return;
    };
    for _ in 0..3 {
        for flags in [SYN, ACK, FIN | ACK] {
            assert_eq!(cluster.by_kernel(&segment(7, flags)), Some(1));
        }
        assert_eq!(cluster.kept().len(), 1);
        cluster.update_kernel();
    }
    cluster.set_weights([1, 1, 1]);
    cluster.run();
    cluster.update_kernel();
    let is_taken = |port: &u16| {
        cluster.after_commit(0, &segment(*port, SYN));
        cluster.update_kernel();
        cluster.by_kernel(&segment(port + 100, SYN)).is_some()
    };
    assert!((10..20).find(is_taken).is_some());
    assert_eq!(cluster.by_kernel(&segment(7, SYN)), None);
}

#[test]
fn the_kernel_serves_a_sticky_client_until_it_is_forgotten() {
    let Some(mut cluster) = Cluster::echoing("wrr sticky", [1, 1, 0], 1) else {
        return;
    };
    assert_eq!(
        [1, 2].map(|it| cluster.by_kernel(&segment(it, SYN))),
        [Some(0); 2]
    );
    let other = Packet::tcp((Ipv4Addr::new(192, 0, 2, 8), 1), (VIP, QUORUM), SYN, b"");
    assert_eq!(cluster.by_kernel(&other), None);
    cluster.update_kernel();
    let unstick = ConnectionChange::Unstick(cluster.state.sticky().iter().next().unwrap().0);
    cluster.log.push(Entry::Changes(vec![unstick]));
    cluster.run();
    cluster.update_kernel();
    assert_eq!(cluster.by_kernel(&segment(3, SYN)), None);
}
