//! Tests of the switchover of a service that has connections without a record.

use model::connections::homes::Handover;

use super::*;

impl Rig {
    fn begin_handover(&mut self) {
        self.forwarder.begin_handover(self.now + SECOND, self.now);
        self.wait(Duration::ZERO);
    }

    fn handover(&self) -> Handover {
        self.forwarder.handover(self.now)
    }
}

/// Returns an ATM that has recorded its open connections, but not the closed one from port 3.
fn handed_over() -> Rig {
    let mut rig = Rig::hashing(&homes(ALL, ALL, 1));
    rig.forward(&segment(1, SYN, 0));
    rig.connect_home(2);
    rig.connect_home(3);
    rig.forward(&segment(3, FIN | ACK, 1));
    rig.forward(&datagram(4));
    rig.begin_handover();
    assert_eq!(rig.packet(&segment(5, SYN, 0)), Verdict::Held);
    let recorded = Vec::from_iter(rig.out.opened.iter().map(|(key, _)| key.port));
    assert_eq!(
        (recorded, rig.handover()),
        (vec![1, 2, 5], Handover::default())
    );
    rig.record();
    rig.wait(SECOND / 50);
    rig
}

#[test]
fn only_finished_connections_are_left_without_a_record() {
    let rig = handed_over();
    assert!(rig.forwarder.recording().is_handed_over);
    assert_eq!(rig.handover().finished, [STREAMS, DATAGRAMS]);
}

#[test]
fn a_connection_that_revives_or_opens_unrecorded_is_an_orphan_again() {
    let mut revived = handed_over();
    revived.forward(&numbered(
        tcp(3, QUORUM, ACK, b"more"),
        4,
        INITIAL.wrapping_add(1),
    ));
    assert_eq!(revived.handover(), Handover::default());
    // New connections wait for their records only for the time that the switchover has asked for.
    let mut late = handed_over();
    late.wait(SECOND);
    late.connect_home(6);
    assert_eq!(late.handover(), Handover::default());
}

#[test]
fn finished_orphans_get_through_and_delay_no_server() {
    let homes = Homes {
        are_orphans_finished: true,
        ..with_orphans(homes(FEWER, ALL, 2))
    };
    let (mut rig, mut ports) = (Rig::hashing(&homes), ports(0, 1));
    let (old, new) = (ports.next().unwrap(), ports.next().unwrap());
    assert_eq!(rig.server_of(&segment(old, ACK, 2)), Some(1));
    assert_eq!(rig.packet(&segment(new, SYN, 0)), Verdict::Held);
    rig.record();
    assert_eq!(rig.last_server(), Some(0));
    rig.wait(239 * SECOND);
    rig.record();
    assert_eq!(rig.settles(), []);
    rig.wait(2 * SECOND);
    assert_eq!(rig.settles().first(), Some(&2));
}
