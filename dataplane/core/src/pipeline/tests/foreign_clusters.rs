//! Tests of two clusters that serve the same VIPs, and of hosts that impersonate such a cluster.

use std::net::Ipv6Addr;

use dataplane_wire::beacon;

use super::ipv6::VIP6;
use super::relay::claim;
use super::*;
use crate::Rank;
use crate::testing::neighbour;

const OTHER_VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);
const OTHER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 20);

/// Returns an active ATM that has finished announcing, in a cluster with the given `rank`.
fn group(rank: u8, mac: MacAddr, vips: &[IpAddr]) -> Rig {
    let mut rig = Rig::active();
    let table = ForwardingTable {
        vips: vips.to_vec(),
        ..table()
    };
    rig.forwarder.set_link(IfaceId::FIRST, mac, MTU);
    rig.install(table);
    rig.forwarder.set_rank(Rank([rank; 16]));
    rig.sleep(SECOND);
    rig.out.frames.clear();
    rig
}

/// Advances the clock by `seconds`, delivering each ATM's frames to the others.
fn connect(rigs: &mut [&mut Rig], seconds: u32) {
    for _ in 0..seconds * 10 {
        for from in 0..rigs.len() {
            rigs[from].sleep(SECOND / 10);
            for frame in std::mem::take(&mut rigs[from].out.frames) {
                for to in (0..rigs.len()).filter(|to| *to != from) {
                    let _counted = rigs[to].raw(&frame);
                }
            }
        }
    }
}

pub(super) fn answers(rig: &mut Rig, vip: IpAddr) -> bool {
    let request = match vip {
        IpAddr::V4(vip) => who_has(vip, ROUTER, Ipv4Addr::new(10, 1, 0, 254)),
        IpAddr::V6(vip) => {
            let link = (ROUTER, MacAddr([0x33, 0x33, 0xff, 0, 1, 0]));
            let router = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
            neighbour(link, 135, 0, (router, vip), vip, Some(ROUTER))
        }
    };
    let sent = rig.out.frames.len();
    let verdict = rig.raw(&request);
    // The reply is unicast, so the other ATMs do not receive it.
    rig.out.frames.truncate(sent);
    verdict == Verdict::Replied
}

/// Returns true if the recorded frames claim `VIP`.
pub(super) fn has_claimed(rig: &Rig) -> bool {
    let mut frames = rig.out.frames.iter();
    frames.any(|frame| frame[12..14] == [8, 6] && frame[28..32] == VIP.octets())
}

fn beacon_of(rank: u8) -> Vec<u8> {
    beacon::frame(
        OTHER_ATM,
        OTHER_ADDRESS.into(),
        Rank([rank; 16]),
        &[VIP.into()],
    )
}

#[test]
fn the_younger_group_yields_the_shared_vips_while_it_hears_the_older() {
    let shared = [VIP.into(), VIP6.into()];
    // The VIPs that both clusters serve are in the second of two beacons.
    let own = (0..40).map(|host| IpAddr::from([10, 1, 1, host]));
    let mut old = group(1, OTHER_ATM, &own.chain(shared).collect::<Vec<_>>());
    let mut young = group(2, ATM, &[VIP.into(), OTHER_VIP.into(), VIP6.into()]);
    connect(&mut [&mut old, &mut young], 4);
    for _ in 0..60 {
        for vip in shared {
            assert!(answers(&mut old, vip) && !answers(&mut young, vip), "{vip}");
        }
        assert!(answers(&mut young, OTHER_VIP.into()));
        connect(&mut [&mut old, &mut young], 1);
    }
    for (rig, is_yielded) in [(&old, false), (&young, true)] {
        let foreign_clusters = rig.forwarder.foreign_clusters().into_iter();
        let foreign_clusters: Vec<_> = foreign_clusters.map(|it| (it.vip, it.is_yielded)).collect();
        assert_eq!(foreign_clusters, shared.map(|vip| (vip, is_yielded)));
    }

    young.forwarder.links_changed(young.now);
    young.sleep(SECOND * 5);
    assert!(!has_claimed(&young));
    young.sleep(SECOND * 6);
    assert!(
        has_claimed(&young),
        "clients still have the other MAC address"
    );
    assert!(answers(&mut young, VIP.into()));
    assert_eq!(young.forwarder.foreign_clusters(), []);
}

#[test]
fn the_oldest_of_three_groups_keeps_the_vip() {
    let mut rigs = [2, 1, 3].map(|rank| group(rank, MacAddr([2, 0, 0, 0, 7, rank]), &[VIP.into()]));
    for _ in 0..10 {
        connect(&mut rigs.each_mut(), 4);
        let answering = rigs.each_mut().map(|rig| answers(rig, VIP.into()));
        assert_eq!(answering, [false, true, false]);
    }
}

#[test]
fn only_a_lower_rank_that_also_claims_the_vip_makes_a_group_yield() {
    let whole = beacon_of(1);
    let mut cases = vec![
        ("both", vec![beacon_of(1), claim(OTHER_ATM)], false),
        ("no claim", vec![beacon_of(1)], true),
        ("no beacon", vec![claim(OTHER_ATM)], true),
        (
            "another host's claim",
            vec![beacon_of(1), claim(ROUTER)],
            true,
        ),
        ("the same group", vec![beacon_of(2), claim(OTHER_ATM)], true),
        (
            "a younger group",
            vec![beacon_of(3), claim(OTHER_ATM)],
            true,
        ),
    ];
    let cut = |len| {
        (
            "cut short",
            vec![whole[..len].to_vec(), claim(OTHER_ATM)],
            true,
        )
    };
    cases.extend((0..whole.len()).map(cut));
    for (what, frames, expected) in cases {
        let mut rig = group(2, ATM, &[VIP.into()]);
        for frame in frames {
            let _counted = rig.raw(&frame);
        }
        assert_eq!(answers(&mut rig, VIP.into()), expected, "{what}");
    }
}

#[test]
fn an_atm_without_ipv4_names_itself_in_beacons_and_sends_no_arp_request() {
    let own = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x20);
    let interface = Interface {
        mac: OTHER_ATM,
        address: None,
        address6: Some(own),
        ..interface()
    };
    let mut old = Rig::with(ForwardingTable::default(), 1, 1);
    old.forwarder = Forwarder::new(interface, Limits { pending_max: 1 }, &SEED);
    let table = ForwardingTable {
        vips: vec![VIP6.into()],
        ..table()
    };
    old.install(table);
    old.forwarder.set_rank(Rank([1; 16]));
    old.lease(1, at(3_600_000));
    old.sleep(SECOND);
    // The servers have IPv4 addresses, but this ATM must not resolve them: an ARP request from
    // 0.0.0.0 would be an ARP probe.
    let is_request = |frame: &Vec<u8>| frame[12..14] == [8, 6] && frame[20..22] == [0, 1];
    assert!(!old.out.frames.iter().any(is_request));

    let mut young = group(2, ATM, &[VIP6.into()]);
    connect(&mut [&mut old, &mut young], 4);
    assert!(!answers(&mut young, VIP6.into()));
    assert_eq!(young.forwarder.foreign_clusters()[0].address, own);
}

#[test]
fn beacons_alone_do_not_prolong_a_yield() {
    let mut rig = group(2, ATM, &[VIP.into()]);
    assert_eq!(rig.raw(&beacon_of(1)), Verdict::Host);
    assert_eq!(rig.raw(&claim(OTHER_ATM)), drop(DropReason::ForeignClaim));
    for _ in 0..10 {
        assert!(!answers(&mut rig, VIP.into()));
        assert_eq!(rig.raw(&beacon_of(1)), Verdict::Host);
        rig.sleep(SECOND);
    }
    assert!(answers(&mut rig, VIP.into()));
}

#[test]
fn a_flood_of_beacons_gets_one_announcement_a_second() {
    let mut rig = group(2, ATM, &[VIP.into()]);
    for _ in 0..1000 {
        assert_eq!(rig.raw(&beacon_of(3)), Verdict::Host);
    }
    assert_eq!(rig.out.frames.len(), 2, "a request and a reply");
}

#[test]
fn a_backup_sends_nothing_and_keeps_yielding_after_a_failover() {
    let mut rig = Rig::backup();
    rig.forwarder.set_rank(Rank([2; 16]));
    for frame in [beacon_of(3), beacon_of(1), claim(OTHER_ATM)] {
        assert_eq!(rig.raw(&frame), Verdict::Host);
    }
    rig.sleep(SECOND * 3);
    assert!(rig.out.frames.is_empty());
    rig.lease(1, rig.now + SECOND);
    rig.sleep(SECOND * 5);
    assert!(!has_claimed(&rig));
    assert_eq!(rig.out.frames.len(), 1, "one beacon before the lease ends");
}

#[test]
fn a_withheld_vip_is_neither_answered_for_nor_announced() {
    let vips = [VIP.into(), VIP6.into()];
    let mut rig = group(1, MacAddr([2, 0, 0, 0, 0, 0x77]), &vips);
    for is_withheld in [true, false] {
        rig.forwarder
            .set_withheld(is_withheld, Default::default(), rig.now);
        rig.sleep(SECOND);
        assert_eq!(has_claimed(&rig), !is_withheld);
        assert_eq!(vips.map(|vip| answers(&mut rig, vip)), [!is_withheld; 2]);
    }
}

#[test]
fn no_beacons_panic_or_silence_a_vip_for_good() {
    let member = beacon::MemberBeacon {
        rank: Rank([2; 16]),
        node: 2,
        epoch: 7,
        lease_ms: 900,
        role: 0,
        is_ready: true,
        timestamp: 11,
        acknowledges: None,
    };
    let member = member.frame(OTHER_ATM, Some(OTHER_ADDRESS), beacon::NOBODY);
    let frames = [beacon_of(1), beacon_of(3), claim(OTHER_ATM), member];
    fuzzing::bytes!(inputs: 200, len_max: 1024, |bytes: &[u8]| {
        let mut rig = group(2, ATM, &[VIP.into(), VIP6.into()]);
        // A step selects a frame and a pause, and overwrites the frame from some offset on.
        for step in bytes.split(|byte| *byte == 0xfe).take(32) {
            let [kind, at, patch @ ..] = step else { continue };
            let mut frame = frames[usize::from(kind % 4)].clone();
            let at = usize::from(*at).min(frame.len());
            frame.splice(at..(at + patch.len()).min(frame.len()), patch.iter().copied());
            frame.truncate(if kind & 4 == 0 { usize::MAX } else { at + patch.len() });
            let _counted = rig.raw(&frame);
            let beacons = rig.forwarder.take_heard().map(|it| it.beacons.len());
            assert!(beacons.unwrap_or(0) <= 16, "forged senders are not bounded");
            rig.sleep(SECOND / 10 * u32::from(kind >> 4));
        }
        connect(&mut [&mut rig], 10);
        assert!(answers(&mut rig, VIP.into()));
    });
}
