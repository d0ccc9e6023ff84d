//! Tests of an ATM's requests to its tie-breaker, and of the beacons from its peers.

use std::net::Ipv6Addr;

use dataplane_wire::beacon::MemberBeacon;
use model::ha::beacon::{Beacon, Request, Role};
use model::ids::NodeId;

use super::*;
use crate::testing::neighbour;
use crate::{LinkReplies, Rank};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 254);
const PEER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);
const SECOND_VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);
const GATEWAY6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
const OWN6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 10);

const BEACON: Beacon = Beacon {
    node: NodeId(2),
    role: Role::Serves,
    epoch: Epoch(7),
    lease: Duration::from_millis(900),
    is_ready: true,
    sent: Instant::from_nanos(11),
    acknowledges: Some(Instant::from_nanos(13)),
};

fn member(mut rig: Rig, rank: u8, mac: MacAddr) -> Rig {
    rig.forwarder.set_link(IfaceId::FIRST, mac, MTU);
    rig.forwarder.set_rank(Rank([rank; 16]));
    rig
}

fn ask(rig: &mut Rig, tie_breaker: IpAddr, probes_vips: bool) -> Vec<Vec<u8>> {
    let request = Request {
        beacon: BEACON,
        probes_vips,
        announces_vips: false,
        accepts_substitute: false,
        needs_own_frame: false,
        is_routed: false,
    };
    send(rig, tie_breaker, request)
}

fn send(rig: &mut Rig, tie_breaker: IpAddr, request: Request) -> Vec<Vec<u8>> {
    rig.forwarder
        .ask_tie_breaker(tie_breaker.into(), request, rig.now, &mut rig.out);
    std::mem::take(&mut rig.out.frames)
}

fn hear(rig: &mut Rig, frame: &[u8]) -> Option<LinkReplies> {
    let _counted = rig.raw(frame);
    rig.forwarder.take_heard().cloned()
}

#[test]
fn a_receiver_learns_whether_a_beacon_needs_a_frame_of_its_own() {
    let request = Request {
        beacon: BEACON,
        probes_vips: false,
        announces_vips: false,
        accepts_substitute: false,
        needs_own_frame: true,
        is_routed: false,
    };
    let mut sender = member(Rig::backup(), 1, OTHER_ATM);
    let frames = send(&mut sender, GATEWAY.into(), request);
    assert_eq!(frames.len(), 2);
    assert_eq!(arp_of(&frames[1]).get_target_proto_addr(), GATEWAY);
    let mut receiver = member(Rig::backup(), 1, ATM);
    ask(&mut receiver, GATEWAY.into(), false);
    let heard = frames.iter().map(|it| hear(&mut receiver, it).unwrap());
    let heard = Vec::from_iter(heard.map(|it| it.had_own_frame));
    assert_eq!(heard, [Some(true), Some(false)]);
}

#[test]
fn only_the_own_group_reads_a_beacon() {
    let mut sender = member(Rig::backup(), 1, OTHER_ATM);
    let frames = ask(&mut sender, GATEWAY.into(), false);
    let [frame] = &frames[..] else {
        panic!("{frames:?}")
    };
    assert_eq!(arp_of(frame).get_target_proto_addr(), GATEWAY);
    let heard = hear(&mut member(Rig::backup(), 1, ATM), frame).unwrap();
    assert_eq!(heard.beacons[&NodeId(2)].0, BEACON);
    assert_eq!(hear(&mut member(Rig::backup(), 2, ATM), frame), None);
    for len in 0..frame.len() {
        assert_eq!(hear(&mut sender, &frame[..len]), None);
        assert_eq!(
            hear(&mut member(Rig::backup(), 1, ATM), &frame[..len]),
            None
        );
    }
}

#[test]
fn only_a_reply_of_the_tie_breaker_to_this_atm_counts_from_its_arrival() {
    let mut rig = member(Rig::backup(), 1, ATM);
    rig.now = at(5000);
    ask(&mut rig, GATEWAY.into(), false);
    let from = |address, operation, to| {
        arp(
            (ROUTER, to),
            operation,
            (ROUTER, address),
            (to, ATM_ADDRESS),
        )
    };
    for other in [
        from(GATEWAY, 2, MacAddr::BROADCAST),
        from(GATEWAY, 1, ATM),
        from(Ipv4Addr::new(10, 1, 0, 253), 2, ATM),
    ] {
        assert_eq!(hear(&mut rig, &other), None);
    }
    let waited = Duration::from_secs(2);
    let _counted = rig.frame(&from(GATEWAY, 2, ATM), Offload::default(), waited);
    assert_eq!(rig.forwarder.take_heard().unwrap().reply, Some(at(3000)));
}

#[test]
fn an_ipv6_tie_breaker_is_solicited_after_the_beacon() {
    let mut rig = member(Rig::backup(), 1, ATM);
    rig.forwarder
        .set_addresses6(IfaceId::FIRST, None, Some(OWN6));
    let frames = ask(&mut rig, GATEWAY6.into(), false);
    let types: Vec<_> = frames.iter().map(|frame| [frame[12], frame[13]]).collect();
    assert_eq!(types, [[8, 6], [0x86, 0xdd]]);
    let reply = neighbour(
        (ROUTER, ATM),
        136,
        0x60,
        (GATEWAY6, OWN6),
        GATEWAY6,
        Some(ROUTER),
    );
    assert_eq!(hear(&mut rig, &reply).unwrap().reply, Some(rig.now));
}

/// Returns the copies of [`BEACON`] that an ATM with both IP versions sends through the gateway.
fn routed_copies(is_routed: bool, has_replied: bool) -> Vec<Vec<u8>> {
    let global = |last| Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last);
    let mut rig = member(Rig::backup(), 1, ATM);
    rig.forwarder
        .set_addresses6(IfaceId::FIRST, Some(global(1)), Some(OWN6));
    rig.set_other_atms(OtherAtms {
        twins: vec![global(2).into()],
        ..one_other_atm(PEER, false)
    });
    ask(&mut rig, GATEWAY.into(), false);
    if has_replied {
        hear(&mut rig, &is_at(GATEWAY, ROUTER)).unwrap();
    }
    let request = Request {
        beacon: BEACON,
        probes_vips: false,
        announces_vips: false,
        accepts_substitute: false,
        needs_own_frame: false,
        is_routed,
    };
    let sent = send(&mut rig, GATEWAY.into(), request);
    // Replies to the copies would otherwise take the last places in a full queue towards this ATM.
    let is_query_first = rig.out.relayed.is_empty() || rig.out.relayed_after == sent.len();
    assert!(is_query_first, "a copy precedes the query");
    std::mem::take(&mut rig.out.relayed)
}

/// Returns `frame` as it reaches [`OTHER_ATM`] after so many `routers`.
fn forwarded(frame: &[u8], routers: u8) -> Vec<u8> {
    let mut frame = [&OTHER_ATM.0[..], &ROUTER.0, &frame[12..]].concat();
    if frame[12..14] == [8, 0] {
        frame[22] -= routers;
        dataplane_wire::ipv4::seal(&mut frame[14..34]);
    } else {
        frame[21] -= routers;
    }
    frame
}

#[test]
fn a_beacon_goes_through_the_tie_breaker_in_both_ip_versions() {
    assert!(routed_copies(false, true).is_empty() && routed_copies(true, false).is_empty());
    let copies = routed_copies(true, true);
    let types = Vec::from_iter(copies.iter().map(|frame| [frame[12], frame[13]]));
    assert_eq!(types, [[8, 0], [0x86, 0xdd]]);
    assert_eq!(copies[0][30..34], PEER.octets());
    for copy in &copies {
        assert_eq!(copy[..12], [ROUTER.0, ATM.0].concat());
        let mut peer = member(Rig::backup(), 1, OTHER_ATM);
        let heard = hear(&mut peer, &forwarded(copy, 1)).unwrap();
        assert_eq!(heard.beacons[&NodeId(2)].0, BEACON);
        assert!(heard.broadcasts.is_empty(), "a deaf ATM stays deaf");
    }
}

#[test]
fn a_routed_beacon_is_ignored_if_it_is_foreign_damaged_or_from_afar() {
    for copy in routed_copies(true, true) {
        let frame = forwarded(&copy, 1);
        assert_eq!(hear(&mut member(Rig::backup(), 2, OTHER_ATM), &frame), None);
        let mut peer = member(Rig::backup(), 1, OTHER_ATM);
        assert_eq!(hear(&mut peer, &forwarded(&copy, 2)), None);
        for len in 0..frame.len() {
            assert_eq!(hear(&mut peer, &frame[..len]), None);
        }
        let echo_at = frame.len() - 66;
        for at in echo_at..frame.len() {
            let mut damaged = frame.clone();
            damaged[at] ^= 1;
            assert_eq!(hear(&mut peer, &damaged), None, "byte {at}");
        }
        // The peer's kernel echoes the beacon. Another identifier keeps the checksum right.
        let mut reply = frame.clone();
        let kind = if frame[echo_at] == 8 { 0 } else { 129 };
        reply[echo_at + 4] += frame[echo_at];
        reply[echo_at + 4] -= kind;
        reply[echo_at] = kind;
        assert_eq!(hear(&mut peer, &reply), None);
        assert!(hear(&mut peer, &frame).is_some());
    }
}

#[test]
fn a_late_routed_beacon_hides_no_newer_one_but_a_rebooted_sender_is_heard() {
    let copy = &routed_copies(true, true)[0];
    let sent_at = |timestamp| {
        let beacon = MemberBeacon {
            timestamp,
            ..MemberBeacon::parse_routed(&copy[14..]).unwrap()
        };
        let frame = beacon.routed_frame((ROUTER, ATM_ADDRESS.into()), (OTHER_ATM, PEER.into()));
        frame.unwrap()
    };
    let mut peer = member(Rig::backup(), 1, OTHER_ATM);
    for (after_ms, timestamp, is_heard) in [
        (0, 50, true),
        (0, 50, false),
        (0, 49, false),
        (0, 51, true),
        (999, 1, false),
        (1, 2, true),
        (0, 3, true),
    ] {
        peer.now = peer.now + Duration::from_millis(after_ms);
        let heard = hear(&mut peer, &sent_at(timestamp));
        assert_eq!(heard.is_some(), is_heard, "{timestamp}");
    }
}

#[test]
fn the_active_atm_answers_a_probe_and_reports_no_conflict() {
    let mut backup = member(Rig::backup(), 1, OTHER_ATM);
    let mut active = member(Rig::active(), 1, ATM);
    for frame in ask(&mut backup, GATEWAY.into(), true) {
        let _counted = active.raw(&frame);
    }
    assert_eq!(active.forwarder.conflicts(), []);
    let heard = hear(&mut backup, &active.out.frames[0]).unwrap();
    assert_eq!(heard.claim, Some((VIP.into(), ATM, backup.now)));
}

/// Returns a backup that probes for `vips`, and has just had a request from the other ATM.
fn probing(vips: &[Ipv4Addr]) -> Rig {
    let mut rig = member(Rig::backup(), 1, ATM);
    let mut table = table();
    table.applied_index = 2;
    table.vips = vips.iter().copied().map(IpAddr::V4).collect();
    rig.install(table);
    rig.set_other_atms(one_other_atm(PEER, true));
    let _counted = rig.raw(&is_at(PEER, OTHER_ATM));
    let _counted = rig.raw(&who_has(GATEWAY, OTHER_ATM, PEER));
    ask(&mut rig, GATEWAY.into(), true);
    rig
}

fn is_vetoed(rig: &mut Rig, vip: Ipv4Addr, mac: MacAddr) -> bool {
    hear(rig, &is_at(vip, mac)).is_some_and(|heard| heard.claim == Some((vip.into(), mac, rig.now)))
}

#[test]
fn a_reply_for_an_atm_counts_only_while_that_atm_sends_requests() {
    let mut rig = probing(&[VIP, SECOND_VIP]);
    rig.now = rig.now + 3 * SECOND;
    assert!(is_vetoed(&mut rig, VIP, OTHER_ATM));
    rig.now = rig.now + SECOND;
    assert!(!is_vetoed(&mut rig, VIP, OTHER_ATM));
    // A switch may cut the beacon off a request.
    let _counted = rig.raw(&who_has(GATEWAY, OTHER_ATM, PEER));
    assert!(is_vetoed(&mut rig, VIP, OTHER_ATM));
}

#[test]
fn a_foreign_host_prevents_a_takeover_only_if_it_has_every_address() {
    assert!(is_vetoed(&mut probing(&[VIP]), VIP, ROUTER));
    let mut rig = probing(&[VIP, SECOND_VIP]);
    assert!(!is_vetoed(&mut rig, VIP, ROUTER));
    assert!(!is_vetoed(&mut rig, VIP, ROUTER));
    assert!(is_vetoed(&mut rig, SECOND_VIP, ROUTER));
    rig.now = rig.now + SECOND;
    assert!(!is_vetoed(&mut rig, VIP, ROUTER));
}

#[test]
fn neighbours_are_asked_in_turn_only_while_the_tie_breaker_is_silent() {
    const LOCAL: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 1, 0, 201), Ipv4Addr::new(10, 1, 0, 202)];
    let mut rig = member(Rig::backup(), 1, ATM);
    for client in LOCAL {
        let _counted = rig.raw(&who_has(VIP, ROUTER, client));
    }
    rig.out.frames.clear();
    // Returns the last byte of each target, and the substitute that has replied.
    let mut run = |count, accepts_substitute, replying: &[Ipv4Addr]| {
        let request = Request {
            beacon: BEACON,
            probes_vips: false,
            announces_vips: false,
            accepts_substitute,
            needs_own_frame: false,
            is_routed: false,
        };
        let (mut asked, mut substitute) = (Vec::new(), None);
        for _ in 0..count {
            let target =
                arp_of(&send(&mut rig, GATEWAY.into(), request)[0]).get_target_proto_addr();
            asked.push(target.octets()[3]);
            if replying.contains(&target) {
                substitute = hear(&mut rig, &is_at(target, ROUTER)).unwrap().substitute;
            }
        }
        (asked, substitute)
    };
    let all = [GATEWAY, LOCAL[0], LOCAL[1]];
    assert_eq!(run(2, true, &all), (vec![254, 254], None));
    assert_eq!(run(3, false, &LOCAL), (vec![254, 254, 254], None));
    assert_eq!(run(3, true, &[]), (vec![202, 201, 254], None));
    let asked = [&[202][..], &[201; 8], &[254, 201]].concat();
    assert_eq!(run(11, true, &LOCAL[..1]), (asked, Some(LOCAL[0].into())));
    assert_eq!(
        run(10, true, &all),
        ([&[201; 8][..], &[254, 254]].concat(), None)
    );
}

#[test]
fn routed_vips_take_no_place_in_a_probe() {
    let mut backup = member(Rig::backup(), 1, OTHER_ATM);
    let mut table = table();
    table.applied_index = 2;
    table.routed = (1..=100).map(|last| [10, 0, 0, last].into()).collect();
    table.vips = [table.routed.clone(), vec![VIP.into()]].concat();
    backup.install(table);
    let frames = ask(&mut backup, GATEWAY.into(), true);
    let targets: Vec<&[u8]> = frames.iter().map(|frame| &frame[38..42]).collect();
    assert!(targets.contains(&&VIP.octets()[..]), "{targets:?}");
    assert!(
        targets.iter().all(|it| it[..3] != [10, 0, 0]),
        "{targets:?}"
    );
}

#[test]
fn the_announcements_of_eight_addresses_stay_within_the_arp_budget() {
    let vips = Vec::from_iter((100..108).map(|last| Ipv4Addr::new(10, 1, 0, last)));
    let (mut rig, mut times) = (probing(&vips), Vec::new());
    rig.lease(1, at(60_000));
    for ms in 0..15_000 {
        let senders = rig.sent().into_iter();
        let senders = senders.map(|frame| arp_of(&frame).get_sender_proto_addr());
        times.extend(senders.filter(|it| vips.contains(it)).map(|_| ms));
        rig.now = rig.now + Duration::from_millis(1);
        rig.tick();
    }
    assert_eq!(times[vips.len() - 1], 0, "the first is urgent");
    assert!(times.len() >= 5 * vips.len(), "{times:?}");
    let is_spread = |frames: &[i32]| frames[12] - frames[0] >= 1000;
    assert!(times.windows(13).all(is_spread), "{times:?}");
}

#[test]
fn the_takeover_of_three_addresses_stays_within_the_arp_budget() {
    let vips = [VIP, SECOND_VIP, Ipv4Addr::new(10, 1, 0, 102)];
    let mut rig = probing(&vips);
    let (mut times, mut announcements) = (Vec::new(), 0);
    for ms in 1..9000 {
        rig.now = rig.now + Duration::from_millis(1);
        // The schedule of `TieBreakerRules`, with default settings and a crash at 2,005 ms.
        let mut frames = match ms {
            2225 | 2525 | 2825 => ask(&mut rig, GATEWAY.into(), false),
            3000 | 3010 | 3020 => ask(&mut rig, GATEWAY.into(), true),
            3030.. if ms % 300 == 30 => ask(&mut rig, GATEWAY.into(), false),
            _ => Vec::new(),
        };
        if ms == 3031 {
            rig.lease(1, at(60_000));
            assert_eq!(rig.out.frames.len(), vips.len(), "at once");
        }
        rig.tick();
        frames.extend(rig.sent());
        for packet in frames.iter().map(|frame| arp_of(frame)) {
            announcements += usize::from(vips.contains(&packet.get_sender_proto_addr()));
            let target = packet.get_target_proto_addr();
            // The servers do not reply in this test, and are asked again and again.
            if [GATEWAY, ATM_ADDRESS].contains(&target) || vips.contains(&target) {
                times.push(ms);
            }
        }
    }
    let within = |from: &i32| {
        times
            .iter()
            .filter(|it| (*from..from + 1000).contains(it))
            .count()
    };
    assert!(times.iter().map(within).max() <= Some(13), "{times:?}");
    assert!(announcements >= 3 * vips.len(), "{announcements}");
}
