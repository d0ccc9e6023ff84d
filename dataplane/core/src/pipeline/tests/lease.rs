//! Example-based tests of the lease (P1) and of the frame age limit. The randomized tests are in
//! `properties`.

use super::*;
use crate::FRAME_AGE_MAX;

fn ask(target: Ipv4Addr) -> Vec<u8> {
    who_has(target, ROUTER, Ipv4Addr::new(10, 1, 0, 254))
}

/// Returns frames that require the lease: an ARP request, a ping, and a connection's first and
/// later packets.
fn for_the_vip() -> [Vec<u8>; 4] {
    [
        ask(VIP),
        Packet::icmp(CLIENT, VIP, 8, 0, [0; 4], b"x").frame(ROUTER, ATM),
        tcp(1, UNREPLICATED, SYN, b"").frame(ROUTER, ATM),
        tcp(40000, QUORUM, ACK, b"").frame(ROUTER, ATM),
    ]
}

#[test]
fn a_backup_is_silent() {
    let mut rig = Rig::backup();
    for frame in for_the_vip() {
        assert_eq!(rig.raw(&frame), drop(DropReason::NotActive));
    }
    rig.sleep(Duration::from_secs(100));
    let own_requests = rig.sent();
    assert!(
        !own_requests.is_empty()
            && own_requests
                .iter()
                .all(|frame| arp_of(frame).get_sender_proto_addr() == ATM_ADDRESS)
    );
}

#[test]
fn the_deadline_is_the_first_instant_of_silence() {
    for frame in for_the_vip() {
        let mut rig = Rig::active();
        rig.established(40000);
        let now = rig.now;
        rig.lease(1, now + Duration::from_nanos(1));
        assert!(matches!(
            rig.raw(&frame),
            Verdict::Transmit | Verdict::Replied
        ));
        assert_eq!(rig.sent().len(), 1);
        rig.lease(1, now);
        assert_eq!(rig.raw(&frame), drop(DropReason::LeaseExpired));
        assert_eq!(rig.sent(), Vec::<Vec<u8>>::new());
    }
}

#[cfg(feature = "planted")]
#[test]
fn the_planted_fault_forwards_after_the_deadline() {
    let _planted = model::planted::on_this_thread(model::planted::Bug::LeaseOff);
    for frame in for_the_vip() {
        let mut rig = Rig::active();
        rig.established(40000);
        let now = rig.now;
        rig.lease(1, now);
        rig.forwarder.set_lease(None, now, &mut rig.out);
        assert!(matches!(
            rig.raw(&frame),
            Verdict::Transmit | Verdict::Replied
        ));
        assert_eq!(rig.sent().len(), 1);
    }
}

#[test]
fn what_waited_too_long_is_thrown_away() {
    for frame in for_the_vip() {
        let mut rig = Rig::active();
        rig.established(40000);
        let verdict = rig.frame(
            &frame,
            Offload::default(),
            FRAME_AGE_MAX + Duration::from_nanos(1),
        );
        assert_eq!(verdict, drop(DropReason::Stale));
        assert!(rig.sent().is_empty());
        assert!(matches!(
            rig.frame(&frame, Offload::default(), FRAME_AGE_MAX),
            Verdict::Transmit | Verdict::Replied
        ));
    }
}

#[test]
fn a_held_frame_is_not_released_after_the_deadline() {
    let mut rig = Rig::active();
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    rig.lease(1, rig.now);
    rig.commit_open(key(1, 1), 0);
    assert!(rig.sent().is_empty());
    assert_eq!(rig.counters().held_dropped(DropReason::LeaseExpired), 1);
    assert_eq!(rig.connections_and_pending(), (1, 0));
}

#[test]
fn a_new_epoch_throws_away_what_an_older_one_held() {
    let mut rig = Rig::active();
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    assert_eq!(rig.forwarder.pending(), 1);
    rig.lease(2, at(3_600_000));
    assert_eq!(rig.connections_and_pending(), (0, 0));
    assert_eq!(rig.counters().held_dropped(DropReason::LeaseExpired), 1);
    rig.out.frames.clear();
    rig.commit_open(key(1, 1), 0);
    assert!(rig.sent().is_empty());
    assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
}

#[test]
fn a_lease_of_an_older_epoch_counts_as_none() {
    let mut rig = Rig::active();
    rig.lease(3, at(3_600_000));
    rig.lease(2, at(7_200_000));
    assert_eq!(rig.raw(&ask(VIP)), drop(DropReason::NotActive));
}

#[test]
fn an_inherited_connection_counts_as_open() {
    let mut rig = Rig::connected();
    rig.install(ForwardingTable {
        replicates_phases: true,
        ..table()
    });
    rig.established(2);
    rig.sleep(Duration::from_secs(5));
    let progress = |rig: &Rig, port| {
        rig.forwarder
            .progress(&key(port, 1), rig.now, |_| None)
            .unwrap()
    };
    let five = Duration::from_secs(5);
    let silent = progress(&rig, 1);
    assert_eq!((silent.idle, silent.age), (five, five));
    let live = |rig: &Rig| {
        let loads = rig.forwarder.loads().into_values();
        loads.map(|load| (load.live, load.inherited)).next()
    };
    assert_eq!(live(&rig), Some((2, 0)));

    rig.lease(2, at(3_600_000));
    assert_eq!(live(&rig), Some((2, 2)));
    assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
    assert_eq!(live(&rig), Some((2, 1)));
    let states = [1, 2].map(|port| progress(&rig, port).state);
    assert_eq!(states, ["established", "inherited"]);
}

#[test]
fn without_a_lease_nothing_is_held() {
    let mut rig = Rig::active();
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    rig.revoke_lease();
    assert_eq!(rig.forwarder.pending(), 0);
    assert_eq!(rig.counters().held_dropped(DropReason::NotActive), 1);
}
