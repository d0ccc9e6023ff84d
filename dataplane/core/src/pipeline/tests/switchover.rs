//! Tests of the packets that arrive while an address is between two owners (ADR-0063).

use super::relay::{ACTIVE_ADDRESS, between, introduced, others};
use super::*;
use crate::Event;

const MS: Duration = Duration::from_millis(1);

/// Returns an ATM that has just stopped forwarding, and knows of no successor.
fn former_owner() -> Rig {
    let mut rig = introduced(Rig::active(), None);
    rig.revoke_lease();
    rig
}

fn syn(port: u16, from: MacAddr) -> Vec<u8> {
    tcp(port, UNREPLICATED, SYN, b"").frame(from, ATM)
}

#[test]
fn the_former_owner_relays_what_arrived_or_awaited_a_record_in_order() {
    let mut rig = introduced(Rig::active(), None);
    let frames = [
        tcp(1, QUORUM, SYN, b"").frame(ROUTER, ATM),
        syn(2, ROUTER),
        tcp(3, QUORUM, ACK, b"data").frame(ROUTER, ATM),
    ];
    assert_eq!(rig.raw(&frames[0]), Verdict::Held);
    rig.revoke_lease();
    for frame in &frames[1..] {
        assert_eq!(rig.raw(frame), Verdict::Held);
        rig.sleep(100 * MS);
    }
    assert!(rig.out.relayed.is_empty());

    rig.set_other_atms(others(Some(ACTIVE_ADDRESS)));
    rig.sleep(2 * MS);
    let expected = frames.map(|it| between(ATM, OTHER_ATM, &it));
    assert_eq!(rig.out.relayed, expected);
    assert_eq!(rig.counters().event(Event::HeldReleased), 3);
    assert_eq!(rig.connections_and_pending(), (0, 0));
}

#[test]
fn the_successor_forwards_what_was_relayed_before_its_lease_began() {
    for is_leaving in [false, true] {
        let mut rig = introduced(Rig::backup(), None);
        if is_leaving {
            rig.set_other_atms(OtherAtms::default());
        }
        assert_eq!(rig.raw(&syn(1, OTHER_ATM)), Verdict::Held, "{is_leaving}");
        rig.sleep(100 * MS);
        assert_eq!(rig.connections_and_pending(), (0, 0));
        rig.activate();
        rig.sleep(2 * MS);
        assert_eq!(rig.connections_and_pending(), (1, 0));
        assert_eq!(rig.counters().event(Event::HeldReleased), 1);
    }
}

#[test]
fn a_packet_that_cannot_be_relayed_holds_up_no_other() {
    let mut rig = former_owner();
    for frame in [syn(1, OTHER_ATM), syn(2, ROUTER)] {
        assert_eq!(rig.raw(&frame), Verdict::Held);
    }
    rig.set_other_atms(others(Some(ACTIVE_ADDRESS)));
    rig.sleep(2 * MS);
    assert_eq!(rig.out.relayed, [between(ATM, OTHER_ATM, &syn(2, ROUTER))]);
}

#[test]
fn a_packet_is_not_sent_late() {
    for is_paused in [false, true] {
        let mut rig = former_owner();
        assert_eq!(rig.raw(&syn(1, ROUTER)), Verdict::Held);
        match is_paused {
            true => rig.now = rig.now + 700 * MS,
            false => rig.sleep(502 * MS),
        }
        assert_eq!(rig.raw(&syn(2, ROUTER)), drop(DropReason::NotActive));
        rig.set_other_atms(others(Some(ACTIVE_ADDRESS)));
        rig.sleep(SECOND);
        assert!(rig.out.relayed.is_empty(), "paused: {is_paused}");
    }
}

#[test]
fn a_flood_is_kept_up_to_a_limit_and_all_that_is_kept_is_relayed() {
    let mut rig = former_owner();
    let verdicts = (1..=10_000).map(|port| rig.raw(&syn(port, ROUTER)));
    assert_eq!(verdicts.filter(|it| *it == Verdict::Held).count(), 8192);
    rig.set_other_atms(others(Some(ACTIVE_ADDRESS)));
    rig.sleep(200 * MS);
    assert_eq!(rig.out.relayed.len(), 8192);
}
