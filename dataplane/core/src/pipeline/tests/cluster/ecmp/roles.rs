//! Tests of an ATM that gains or loses addresses while its lease stays valid.

use super::*;

fn to_other_vip(port: u16, flags: u8) -> Packet {
    Packet::tcp((CLIENT, port), (OTHER_VIP, QUORUM), flags, b"")
}

#[test]
fn an_address_moves_with_its_connections_and_leaves_the_others_alone() {
    let mut cluster = Cluster::unshared("wrr");
    let moving = cluster.after_commit(0, &segment(7, SYN));
    let staying = cluster.after_commit(0, &to_other_vip(7, SYN));
    cluster.at_once(0, &segment(7, ACK));
    cluster.at_once(0, &to_other_vip(7, ACK));
    assert_eq!(
        cluster.receive(1, &segment(7, ACK)),
        drop(DropReason::NotActive)
    );
    assert_eq!(cluster.receive(0, &segment(8, SYN)), Verdict::Held);
    assert_eq!(cluster.receive(0, &to_other_vip(8, SYN)), Verdict::Held);

    cluster.give(VIP, 1, false);
    cluster.sent(0);
    cluster.run();
    assert_eq!(
        cluster.sent(0).len(),
        1,
        "only the other VIP's SYN is released"
    );
    assert_eq!(cluster.users(8), None);
    // The oracle fails the test if the kernel still forwards.
    assert_eq!(
        cluster.receive(0, &segment(7, ACK)),
        drop(DropReason::NotActive)
    );
    assert_eq!(cluster.at_once(1, &segment(7, ACK)), moving);
    let rig = &mut cluster.atms[0].rig;
    let frame = to_other_vip(7, ACK).frame(ROUTER, ATM);
    let offloaded = rig
        .oracle
        .run(&mut rig.forwarder, IfaceId::FIRST, &frame, rig.now);
    assert_eq!(offloaded.is_empty(), !KernelOracle::is_there());
    assert_eq!(cluster.at_once(0, &to_other_vip(7, ACK)), staying);
}

#[test]
fn only_the_owner_expires_a_record_and_its_time_starts_with_the_move() {
    let mut cluster = Cluster::unshared("wrr");
    cluster.loses_updates = true;
    cluster.after_commit(0, &segment(7, SYN));
    cluster.at_once(0, &segment(7, ACK));
    cluster.wait(100 * MINUTE);
    cluster.give(VIP, 1, false);
    cluster.run();
    cluster.wait(TCP_SILENCE - MINUTE);
    assert!(cluster.users(7).is_some());
    cluster.wait(2 * MINUTE);
    assert_eq!(cluster.users(7), None);
    let expired = |atm: &Atm| atm.rig.counters().event(Event::ConnectionExpired);
    assert_eq!(
        cluster.atms.iter().map(expired).collect::<Vec<_>>(),
        [0, 1, 0]
    );
}

#[test]
fn connections_survive_sharing_and_its_end() {
    for scheduler in ["wrr", "auto"] {
        let mut cluster = Cluster::unshared(scheduler);
        let before = cluster.after_commit(0, &segment(7, SYN));
        cluster.share();
        assert_eq!(cluster.after_commit(1, &segment(7, ACK)), before);
        assert_eq!(
            cluster.users(7),
            Some(RefSet::EXCLUSIVE.with(RefSet::only(1)))
        );
        let _held_or_sent = cluster.receive(2, &segment(8, SYN));
        cluster.run();
        let during = cluster.sent(2)[0];

        cluster.give(VIP, 1, false);
        cluster.run();
        let role = cluster.atms[1]
            .rig
            .forwarder
            .pipeline
            .routing
            .table
            .role(VIP.into());
        assert!(matches!(role, AddressRole::Owner { .. }), "{role:?}");
        assert_eq!(cluster.at_once(1, &segment(7, ACK)), before);
        assert_eq!(cluster.at_once(1, &segment(8, ACK)), during);
    }
}
