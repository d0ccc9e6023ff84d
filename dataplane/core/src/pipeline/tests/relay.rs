//! Tests of how a backup relays stale-ARP frames, and how every ATM handles claims of a VIP.

use super::*;
use crate::testing::Recorder;
use crate::testing::{Packet6, ethernet, neighbour};
use crate::{Checksum, Claimant, Event, FRAME_AGE_MAX, Gso, IfaceId, OtherAtms};

const ACTIVE: MacAddr = OTHER_ATM;
pub(super) const THIRD: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xd]);
const FOREIGN: MacAddr = MacAddr([2, 0, 0, 0, 9, 9]);
pub(super) const ACTIVE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 11);
pub(super) const THIRD_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 12);
const VIP6: std::net::Ipv6Addr = std::net::Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x100);
const CLIENT6: std::net::Ipv6Addr = std::net::Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 7);

pub(super) fn others(active: Option<Ipv4Addr>) -> OtherAtms {
    OtherAtms {
        owners: Default::default(),
        here: vec![ACTIVE_ADDRESS.into(), THIRD_ADDRESS.into()],
        twins: Vec::new(),
        elsewhere: false,
        active: active.map(IpAddr::from),
    }
}

pub(super) fn learn_mac(rig: &mut Rig, mac: MacAddr, address: Ipv4Addr) {
    let reply = is_at(address, mac);
    assert_eq!(rig.raw(&reply), Verdict::Host);
}

/// Configures the rig with the two other ATMs and their MAC addresses.
pub(super) fn introduced(mut rig: Rig, active: Option<Ipv4Addr>) -> Rig {
    let mut table = table();
    table.applied_index = 2;
    table.vips.push(VIP6.into());
    rig.install(table);
    rig.set_other_atms(others(active));
    rig.tick();
    learn_mac(&mut rig, ACTIVE, ACTIVE_ADDRESS);
    learn_mac(&mut rig, THIRD, THIRD_ADDRESS);
    rig.out.frames.clear();
    rig
}

pub(super) fn backup() -> Rig {
    introduced(Rig::backup(), Some(ACTIVE_ADDRESS))
}

/// Returns `frame` with its MAC addresses replaced.
pub(super) fn between(source: MacAddr, destination: MacAddr, frame: &[u8]) -> Vec<u8> {
    [&destination.0[..], &source.0, &frame[12..]].concat()
}

pub(super) fn claim(mac: MacAddr) -> Vec<u8> {
    who_has(VIP, mac, VIP)
}

#[test]
fn verdicts_for_stale_arp_frames() {
    let syn = tcp(40000, QUORUM, SYN, b"");
    let ack = tcp(40000, QUORUM, ACK, b"some data");
    let ping = Packet::icmp(CLIENT, VIP, 8, 0, [0; 4], b"ping");
    let six = Packet6::icmp(CLIENT6, VIP6, 128, 0, [0; 4], b"ping");
    let fragment = tcp(40000, QUORUM, ACK, &[7; 64]).with(|packet| packet.fragment = 0x2000);
    let silent = drop(DropReason::NotActive);
    let ask = arp(
        (ROUTER, ATM),
        1,
        (ROUTER, Ipv4Addr::new(10, 1, 0, 254)),
        (MacAddr::ZERO, VIP),
    );
    let for_us = |packet: &Packet| packet.frame(ROUTER, ATM);
    let cases = [
        ("a first packet", for_us(&syn), Verdict::Relayed),
        ("a later one", for_us(&ack), Verdict::Relayed),
        ("a ping", for_us(&ping), Verdict::Relayed),
        ("over IPv6", six.frame(ROUTER, ATM), Verdict::Relayed),
        ("a fragment", for_us(&fragment), Verdict::Relayed),
        (
            "its last hop but one",
            tcp(1, QUORUM, ACK, b"")
                .with(|packet| packet.ttl = 1)
                .frame(ROUTER, ATM),
            Verdict::Relayed,
        ),
        (
            "passed on by the active ATM",
            ack.frame(ACTIVE, ATM),
            Verdict::Held,
        ),
        (
            "passed on by a third ATM",
            ack.frame(THIRD, ATM),
            Verdict::Held,
        ),
        (
            "to everybody",
            ack.frame(ROUTER, MacAddr::BROADCAST),
            silent,
        ),
        (
            "to the active ATM",
            ack.frame(ROUTER, ACTIVE),
            Verdict::Host,
        ),
        (
            "to no VIP",
            Packet::tcp((CLIENT, 1), (ATM_ADDRESS, 22), SYN, b"").frame(ROUTER, ATM),
            Verdict::Host,
        ),
        ("a question for the VIP", ask, silent),
        (
            "cut off",
            ethernet(
                ROUTER,
                ATM,
                0x0800,
                &[&[0x65; 16][..], &VIP.octets()].concat(),
            ),
            drop(DropReason::Malformed(crate::Malformed::Truncated)),
        ),
    ];
    for (name, frame, verdict) in cases {
        let mut rig = backup();
        assert_eq!(rig.raw(&frame), verdict, "{name}");
        if verdict == Verdict::Held {
            rig.sleep(SECOND);
            rig.out.frames.retain(|it| it[12..14] != [8, 6]);
        }
        let expected = (verdict == Verdict::Relayed).then(|| between(ATM, ACTIVE, &frame));
        assert_eq!(
            rig.out.relayed,
            expected.into_iter().collect::<Vec<_>>(),
            "{name}"
        );
        assert_eq!(rig.sent(), Vec::<Vec<u8>>::new(), "{name}");
        assert!(rig.out.opened.is_empty(), "{name}");
    }
}

#[test]
fn nothing_is_relayed_without_a_known_active_atm() {
    let frame = tcp(1, QUORUM, ACK, b"").frame(ROUTER, ATM);
    let nobody = introduced(Rig::backup(), None);
    let mut unheard = Rig::backup();
    unheard.set_other_atms(others(Some(ACTIVE_ADDRESS)));
    let mut third_unheard = Rig::backup();
    third_unheard.set_other_atms(others(Some(ACTIVE_ADDRESS)));
    learn_mac(&mut third_unheard, ACTIVE, ACTIVE_ADDRESS);
    let mut ended = backup();
    ended.set_other_atms(others(None));
    // The active ATM stops replying to ARP requests.
    let mut lost = backup();
    lost.sleep(Duration::from_secs(40));
    for (name, mut rig) in [
        ("told of nobody", Rig::backup()),
        ("nobody is active", nobody),
        ("no ATM was heard", unheard),
        ("one was never heard: the frame may be its", third_unheard),
        ("its ownership ended", ended),
        ("its host is lost", lost),
    ] {
        assert_eq!(rig.raw(&frame), drop(DropReason::NotActive), "{name}");
        assert!(rig.out.relayed.is_empty(), "{name}");
    }
}

#[test]
fn only_an_atm_without_the_lease_relays() {
    let mut rig = introduced(Rig::active(), Some(ACTIVE_ADDRESS));
    rig.established(40000);
    let frame = tcp(40000, QUORUM, ACK, b"").frame(ROUTER, ATM);
    assert_eq!(rig.raw(&frame), Verdict::Transmit);
    assert!(rig.out.relayed.is_empty());
    rig.lease(1, rig.now);
    assert_eq!(rig.raw(&frame), Verdict::Relayed);
    rig.revoke_lease();
    assert_eq!(rig.raw(&frame), Verdict::Relayed);
    assert_eq!(rig.out.relayed.len(), 2);
}

#[test]
fn a_frame_that_waited_too_long_is_not_relayed() {
    let mut rig = backup();
    let frame = tcp(1, QUORUM, ACK, b"").frame(ROUTER, ATM);
    let late = FRAME_AGE_MAX + Duration::from_nanos(1);
    let verdict = rig.frame(&frame, Offload::default(), late);
    assert_eq!(verdict, drop(DropReason::Stale));
    assert!(rig.out.relayed.is_empty());
    let verdict = rig.frame(&frame, Offload::default(), FRAME_AGE_MAX);
    assert_eq!(verdict, Verdict::Relayed);
}

#[test]
fn relaying_is_rate_limited() {
    let mut rig = backup();
    let frame = tcp(1, QUORUM, ACK, b"").frame(ROUTER, ATM);
    for _ in 0..1000 {
        assert_eq!(rig.raw(&frame), Verdict::Relayed);
    }
    assert_eq!(rig.raw(&frame), drop(DropReason::RelayLimited));
    rig.now = rig.now + Duration::from_millis(1);
    for _ in 0..100 {
        assert_eq!(rig.raw(&frame), Verdict::Relayed);
    }
    assert_eq!(rig.raw(&frame), drop(DropReason::RelayLimited));
}

/// The backup completes any offloads before relaying, so the active ATM receives separate segments
/// with valid checksums.
#[test]
fn what_the_senders_stack_left_undone_is_done() {
    let mut rig = backup();
    let offload = Offload {
        checksum: Checksum::Complete,
        gso: Gso::Tcp { segment: 1000 },
    };
    let frame = tcp(1, QUORUM, ACK, &[7; 2500]).frame(ROUTER, ATM);
    assert_eq!(rig.raw_with(&frame, offload), Verdict::Relayed);
    let lengths: Vec<_> = rig.out.relayed.iter().map(Vec::len).collect();
    assert_eq!(lengths, [1054, 1054, 554]);
    for frame in &rig.out.relayed {
        assert_eq!(frame[..12], [ACTIVE.0, ATM.0].concat());
        assert_eq!(frame[22], 61, "TTL as it came");
        assert_eq!(checker::check(frame), Ok(()));
    }
}

/// Each of three ATMs believes that another is active. A frame must still be relayed only once.
#[test]
fn disagreeing_atms_make_no_loop() {
    const MACS: [MacAddr; 3] = [ATM, ACTIVE, THIRD];
    const ADDRESSES: [Ipv4Addr; 3] = [ATM_ADDRESS, ACTIVE_ADDRESS, THIRD_ADDRESS];
    for beliefs in 0..8 {
        let mut rigs: Vec<Forwarder> = Vec::new();
        for me in 0..3 {
            let interface = Interface {
                mac: MACS[me],
                address: Some(ADDRESSES[me]),
                ..interface()
            };
            let limits = Limits { pending_max: 1 };
            let mut forwarder = Forwarder::new(interface, limits, &SEED);
            forwarder.install(table(), at(0));
            let others = [(me + 1) % 3, (me + 2) % 3];
            let active = others[beliefs >> me & 1];
            let other_atms = OtherAtms {
                owners: Default::default(),
                here: others.map(|other| ADDRESSES[other].into()).to_vec(),
                twins: Vec::new(),
                elsewhere: false,
                active: Some(ADDRESSES[active].into()),
            };
            forwarder.set_other_atms(IfaceId::FIRST, other_atms, at(0));
            for other in others {
                let mut frame = who_has(ADDRESSES[me], MACS[other], ADDRESSES[other]);
                let mut out = Recorder::default();
                let frame = Frame {
                    bytes: &mut frame,
                    offload: Offload::default(),
                };
                let _host =
                    forwarder.receive(IfaceId::FIRST, frame, Duration::ZERO, at(0), &mut out);
            }
            rigs.push(forwarder);
        }
        for first in MACS {
            let mut frame = tcp(1, QUORUM, ACK, b"").frame(ROUTER, first);
            let mut hops = 0;
            loop {
                let to = MACS
                    .iter()
                    .position(|mac| mac.0 == frame[..6])
                    .unwrap_or_default();
                let mut out = Recorder::default();
                let received = Frame {
                    bytes: &mut frame,
                    offload: Offload::default(),
                };
                let verdict =
                    rigs[to].receive(IfaceId::FIRST, received, Duration::ZERO, at(0), &mut out);
                let Some(relayed) = out.relayed.pop() else {
                    assert_eq!(verdict, Verdict::Held);
                    rigs[to].handle_timeout(at(0) + Duration::from_millis(1), &mut out);
                    assert!(out.relayed.is_empty(), "beliefs {beliefs:03b}");
                    break;
                };
                hops += 1;
                assert!(hops < 2, "beliefs {beliefs:03b}");
                frame = relayed;
            }
            assert_eq!(hops, 1, "beliefs {beliefs:03b}");
        }
    }
}

#[test]
fn claims_as_a_table() {
    let six = |kind, flags, source, target, link| {
        neighbour(
            (FOREIGN, MacAddr([0x33, 0x33, 0, 0, 0, 1])),
            kind,
            flags,
            (source, dataplane_wire::nd::ALL_NODES),
            target,
            link,
        )
    };
    let claims = [
        ("an announcement", claim(FOREIGN), IpAddr::from(VIP), true),
        ("an answer", is_at(VIP, FOREIGN), VIP.into(), true),
        (
            "a question in its name",
            who_has(CLIENT, FOREIGN, VIP),
            VIP.into(),
            true,
        ),
        (
            "a probe",
            who_has(VIP, FOREIGN, Ipv4Addr::UNSPECIFIED),
            VIP.into(),
            false,
        ),
        (
            "an advertisement",
            six(136, 0x20, CLIENT6, VIP6, Some(FOREIGN)),
            VIP6.into(),
            true,
        ),
        (
            "one without an option",
            six(136, 0x20, CLIENT6, VIP6, None),
            VIP6.into(),
            true,
        ),
        (
            "duplicate address detection",
            six(135, 0, std::net::Ipv6Addr::UNSPECIFIED, VIP6, None),
            VIP6.into(),
            false,
        ),
    ];
    for (name, frame, vip, in_use) in claims {
        for active in [false, true] {
            let mut rig = if active {
                introduced(Rig::active(), None)
            } else {
                backup()
            };
            let verdict = rig.raw(&frame);
            match (active, in_use) {
                (true, true) => assert_eq!(verdict, drop(DropReason::ForeignClaim), "{name}"),
                (true, false) => assert_eq!(verdict, Verdict::Replied, "{name}"),
                (false, true) => assert_eq!(verdict, Verdict::Host, "{name}"),
                (false, false) => assert_eq!(verdict, drop(DropReason::NotActive), "{name}"),
            }
            let conflicts: Vec<_> = rig
                .forwarder
                .conflicts()
                .iter()
                .map(|conflict| (conflict.vip, conflict.mac, conflict.claimant))
                .collect();
            assert_eq!(conflicts, [(vip, FOREIGN, Claimant::Foreign)], "{name}");
            assert_eq!(rig.counters().event(Event::ForeignClaim), 1, "{name}");
            if !active {
                assert!(rig.sent().is_empty(), "{name}");
            }
        }
    }
}

#[test]
fn what_atms_announce_is_a_conflict_to_the_active_one_alone() {
    let mut rig = backup();
    assert_eq!(rig.raw(&claim(ACTIVE)), Verdict::Host);
    assert_eq!(rig.raw(&claim(THIRD)), Verdict::Host);
    assert_eq!(rig.forwarder.conflicts(), []);
    let mut rig = introduced(Rig::active(), None);
    assert_eq!(rig.raw(&claim(THIRD)), drop(DropReason::ForeignClaim));
    assert_eq!(
        rig.forwarder.conflicts()[0].claimant,
        Claimant::Atm(THIRD_ADDRESS.into())
    );
}

/// A resumed virtual machine reads its successor's announcements under a lease that looks valid.
#[test]
fn another_atms_claim_is_contested_only_if_the_lease_is_renewed() {
    let six = dataplane_wire::nd::advertisement(ACTIVE, VIP6, false, None).to_vec();
    let announced = |rig: &Rig| {
        let events = [Event::GratuitousArp, Event::UnsolicitedAdvertisement];
        events
            .map(|it| rig.counters().event(it))
            .iter()
            .sum::<u64>()
    };
    for frame in [claim(ACTIVE), six] {
        for is_renewed in [false, true] {
            let mut rig = introduced(Rig::active(), None);
            rig.sleep(7 * SECOND);
            rig.lease(1, rig.now + SECOND);
            let before = announced(&rig);
            assert_eq!(rig.raw(&frame), drop(DropReason::ForeignClaim));
            rig.sleep(SECOND / 2);
            assert_eq!(announced(&rig), before);
            if is_renewed {
                rig.lease(1, rig.now + SECOND);
            }
            rig.sleep(SECOND * 3 / 4);
            assert_eq!(announced(&rig) > before, is_renewed);
        }
    }
}

#[test]
fn a_claim_is_forgotten_once_its_sender_is_known_as_an_atm() {
    let mut rig = Rig::backup();
    rig.set_other_atms(others(Some(ACTIVE_ADDRESS)));
    assert_eq!(rig.raw(&claim(ACTIVE)), Verdict::Host);
    assert_eq!(rig.raw(&claim(FOREIGN)), Verdict::Host);
    let who = |rig: &Rig| -> Vec<_> {
        let all = rig.forwarder.conflicts().iter();
        all.map(|conflict| (conflict.mac, conflict.claimant))
            .collect()
    };
    assert_eq!(
        who(&rig),
        [(ACTIVE, Claimant::Unknown), (FOREIGN, Claimant::Unknown)]
    );
    learn_mac(&mut rig, ACTIVE, ACTIVE_ADDRESS);
    assert_eq!(who(&rig), [(FOREIGN, Claimant::Unknown)]);
}

#[test]
fn an_atm_with_a_new_mac_address_does_not_stay_a_foreign_host() {
    let mut rig = backup();
    assert_eq!(rig.raw(&claim(FOREIGN)), Verdict::Host);
    assert_eq!(rig.forwarder.conflicts()[0].claimant, Claimant::Foreign);
    learn_mac(&mut rig, FOREIGN, ACTIVE_ADDRESS);
    assert_eq!(rig.forwarder.conflicts(), []);
}

#[test]
fn a_removed_atm_may_claim_its_addresses_while_it_hands_them_over() {
    let mut rig = backup();
    let mut remaining = others(None);
    remaining.here.retain(|atm| *atm != ACTIVE_ADDRESS);
    rig.set_other_atms(remaining);
    assert_eq!(rig.raw(&claim(ACTIVE)), Verdict::Host);
    assert_eq!(rig.forwarder.conflicts(), []);
    rig.sleep(Duration::from_secs(11));
    assert_eq!(rig.raw(&claim(ACTIVE)), Verdict::Host);
    assert_eq!(rig.forwarder.conflicts()[0].claimant, Claimant::Foreign);
}

#[test]
fn a_remote_active_atm_is_not_reported_as_a_conflict() {
    let mut rig = Rig::backup();
    let other_atms = OtherAtms {
        elsewhere: true,
        ..OtherAtms::default()
    };
    rig.set_other_atms(other_atms);
    assert_eq!(rig.raw(&claim(ACTIVE)), Verdict::Host);
    assert_eq!(rig.forwarder.conflicts(), []);
}

#[test]
fn a_conflict_is_over_when_it_is_quiet() {
    let mut rig = backup();
    assert_eq!(rig.raw(&claim(FOREIGN)), Verdict::Host);
    rig.sleep(Duration::from_secs(30));
    assert_eq!(rig.raw(&claim(FOREIGN)), Verdict::Host);
    rig.sleep(Duration::from_secs(59));
    let [conflict] = rig.forwarder.conflicts() else {
        panic!("{:?}", rig.forwarder.conflicts());
    };
    assert_eq!((conflict.first, conflict.claims), (at(0), 2));
    rig.sleep(Duration::from_secs(2));
    assert_eq!(rig.forwarder.conflicts(), []);
}

/// Returns a backup that has a connection to server 2, which is behind NAT.
fn backup_of_nat() -> Rig {
    let mut rig = backup();
    rig.commit_open(key(9, 5), 2);
    rig
}

fn reply(data: &[u8]) -> Packet {
    Packet::tcp((SERVERS[2], NAT), (CLIENT, 9), ACK, data)
}

#[test]
fn verdicts_for_replies_of_nat_servers() {
    let silent = drop(DropReason::NotActive);
    let quoted = Packet::tcp((CLIENT, 9), (SERVERS[2], NAT), ACK, b"").bytes();
    let error = |quote: &[u8]| Packet::icmp(SERVERS[2], CLIENT, 3, 3, [0; 4], quote);
    let new_flow = Packet::tcp((CLIENT, 10), (SERVERS[2], NAT), ACK, b"").bytes();
    let server_frame = |packet: &Packet| packet.frame(SERVER_MACS[2], ATM);
    let cases = [
        ("an answer", server_frame(&reply(b"data")), Verdict::Relayed),
        (
            "its last hop but one",
            server_frame(&reply(b"").with(|p| p.ttl = 1)),
            Verdict::Relayed,
        ),
        (
            "an error about one",
            server_frame(&error(&quoted)),
            Verdict::Relayed,
        ),
        (
            "ahead of its record",
            server_frame(&Packet::tcp((SERVERS[2], NAT), (CLIENT, 10), ACK, b"")),
            Verdict::Relayed,
        ),
        (
            "of no service",
            server_frame(&Packet::tcp((SERVERS[2], 4711), (CLIENT, 10), ACK, b"")),
            Verdict::Host,
        ),
        (
            "to a check",
            server_frame(&Packet::tcp((SERVERS[2], NAT), (ATM_ADDRESS, 10), ACK, b"")),
            Verdict::Host,
        ),
        (
            "an error about none",
            server_frame(&error(&new_flow)),
            Verdict::Host,
        ),
        (
            "passed on by the active ATM",
            reply(b"").frame(ACTIVE, ATM),
            Verdict::Held,
        ),
        (
            "passed on by a third ATM",
            reply(b"").frame(THIRD, ATM),
            Verdict::Held,
        ),
        (
            "to another",
            reply(b"").frame(SERVER_MACS[2], ACTIVE),
            Verdict::Host,
        ),
    ];
    for (name, frame, verdict) in cases {
        let mut rig = backup_of_nat();
        assert_eq!(rig.raw(&frame), verdict, "{name}");
        assert!(rig.sent().is_empty(), "{name}");
        let relayed = std::mem::take(&mut rig.out.relayed);
        if verdict == Verdict::Relayed {
            assert_eq!(relayed, [between(ATM, ACTIVE, &frame)], "{name}");
        } else {
            assert!(relayed.is_empty(), "{name}");
        }
    }
    let waited = FRAME_AGE_MAX + Duration::from_millis(1);
    let late = backup_of_nat().frame(&server_frame(&reply(b"")), Offload::default(), waited);
    assert_eq!(late, drop(DropReason::Stale));
    // No ATM is active, or the active one's MAC address is unknown.
    let mut rig = backup_of_nat();
    rig.set_other_atms(others(None));
    assert_eq!(rig.raw(&server_frame(&reply(b""))), silent);
    let mut rig = Rig::backup();
    rig.set_other_atms(others(Some(ACTIVE_ADDRESS)));
    rig.commit_open(key(9, 5), 2);
    assert_eq!(rig.raw(&server_frame(&reply(b""))), silent);
}

#[test]
fn later_fragments_of_a_reply_follow_their_first_to_the_active_atm() {
    let mut rig = backup_of_nat();
    let whole = reply(&[7; 60]);
    let first = whole.clone().with(|p| p.fragment = 0x2000);
    let later = Packet::new(SERVERS[2], CLIENT, 6, vec![7; 40])
        .with(|p| (p.id, p.fragment) = (whole.id, 80 / 8));
    for packet in [first, later] {
        let frame = packet.frame(SERVER_MACS[2], ATM);
        assert_eq!(rig.raw(&frame), Verdict::Relayed);
        let relayed = std::mem::take(&mut rig.out.relayed);
        assert_eq!(relayed, [between(ATM, ACTIVE, &frame)]);
    }
}

#[test]
fn the_active_atm_forwards_a_relayed_reply() {
    let mut rig = introduced(Rig::active(), None);
    rig.resolve_neighbours();
    rig.out.frames.clear();
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Transmit);
    rig.sent();
    assert_eq!(
        rig.raw(&reply(b"data").frame(THIRD, ATM)),
        Verdict::Transmit
    );
    let to_client = Packet::tcp((VIP, NAT), (CLIENT, 9), ACK, b"data").with(|p| p.ttl -= 1);
    assert_eq!(rig.sent(), [to_client.frame(ATM, ROUTER)]);
}

#[test]
fn a_backup_filters_before_it_relays() {
    let mut rig = backup();
    let mut table = table();
    table.applied_index = 3;
    table.blocked = vec!["198.51.100.0/24".parse().unwrap()];
    rig.install(table);
    for (source, reason) in [
        ([198, 51, 100, 7], DropReason::ClientBlocked),
        ([127, 0, 0, 1], DropReason::Martian),
        ([10, 1, 0, 255], DropReason::Martian),
    ] {
        let syn = Packet::tcp((source.into(), 1), (VIP, QUORUM), SYN, b"");
        // Exceed the burst size of the relay rate limit.
        for _ in 0..1_001 {
            assert_eq!(rig.packet(&syn), drop(reason), "{source:?}");
        }
    }
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Relayed);
}
