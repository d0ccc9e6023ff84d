//! Tests of ARP replies, announcements and neighbour resolution.

use super::*;
use crate::{Event, Malformed};

const ASKER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 254);

fn from_router(operation: u8, destination: MacAddr, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    arp(
        (ROUTER, destination),
        operation,
        (ROUTER, sender),
        (MacAddr::ZERO, target),
    )
}

#[test]
fn arp_as_a_table() {
    let all = MacAddr::BROADCAST;
    let reply = arp((ATM, ROUTER), 2, (ATM, VIP), (ROUTER, ASKER));
    let probe_reply = arp(
        (ATM, ROUTER),
        2,
        (ATM, VIP),
        (ROUTER, Ipv4Addr::UNSPECIFIED),
    );
    let broken = |at: usize| {
        let mut frame = from_router(1, all, ASKER, VIP);
        frame[at] ^= 0x40;
        frame
    };
    let malformed = drop(DropReason::Malformed(Malformed::Arp));
    let check = |name: &str, frame: Vec<u8>, verdict, sent: &[&Vec<u8>]| {
        let mut rig = Rig::active();
        assert_eq!(rig.raw(&frame), verdict, "{name}");
        assert_eq!(Vec::from_iter(&rig.sent()), sent, "{name}");
    };
    let replied = |name, frame, reply| check(name, frame, Verdict::Replied, &[reply]);
    replied("who has the VIP", from_router(1, all, ASKER, VIP), &reply);
    replied("asked of us alone", from_router(1, ATM, ASKER, VIP), &reply);
    let probe = from_router(1, all, Ipv4Addr::UNSPECIFIED, VIP);
    replied("a probe (RFC 5227)", probe, &probe_reply);
    for (name, frame) in [
        ("asked of another", from_router(1, OTHER_ATM, ASKER, VIP)),
        (
            "who has the ATM: its kernel answers",
            from_router(1, all, ASKER, ATM_ADDRESS),
        ),
        ("who has a server", from_router(1, all, ASKER, SERVERS[0])),
        ("our own claim, reflected", who_has(VIP, ATM, VIP)),
        ("cut off", from_router(1, all, ASKER, VIP)[..41].to_vec()),
    ] {
        check(name, frame, Verdict::Host, &[]);
    }
    for (name, frame) in [
        ("a claim of the VIP", from_router(1, all, VIP, VIP)),
        ("a claim in reply form", from_router(2, all, VIP, VIP)),
        (
            "an answer for the VIP",
            from_router(2, ATM, VIP, ATM_ADDRESS),
        ),
    ] {
        check(name, frame, drop(DropReason::ForeignClaim), &[]);
    }
    for (name, frame) in [
        (
            "a group as sender",
            arp((ROUTER, all), 1, (all, ASKER), (MacAddr::ZERO, VIP)),
        ),
        ("hardware type", broken(15)),
        ("protocol type", broken(16)),
        ("address length", broken(18)),
        ("operation", broken(21)),
    ] {
        check(name, frame, malformed, &[]);
    }
}

#[test]
fn a_failover_is_announced_in_a_burst_and_then_regularly() {
    let mut rig = Rig::backup();
    let start = rig.now;
    rig.lease(1, at(3_600_000));
    let request = who_has(VIP, ATM, VIP);
    let reply = arp(
        (ATM, MacAddr::BROADCAST),
        2,
        (ATM, VIP),
        (MacAddr::BROADCAST, VIP),
    );
    assert_eq!(
        rig.sent(),
        [request.clone(), reply.clone()],
        "at once, before any timeout is handled"
    );
    let mut times = vec![];
    for _ in 0..41_000 {
        rig.now = rig.now + Duration::from_millis(1);
        rig.tick();
        let claims: Vec<_> = rig
            .sent()
            .into_iter()
            .filter(|frame| arp_of(frame).get_sender_proto_addr() == VIP)
            .collect();
        for claim in claims {
            assert_eq!(&claim, [&request, &reply][times.len() % 2]);
            times.push(rig.now.saturating_since(start).as_millis());
        }
    }
    // The fourth to the sixth frame wait for the ARP budget.
    let (burst, regular) = times.split_at(6);
    assert_eq!(burst, [20, 110, 220, 330, 730, 730]);
    assert_eq!(regular, [5_230, 5_230, 25_230, 25_230]);
    assert_eq!(rig.counters().event(Event::GratuitousArp), 12);
}

#[test]
fn the_same_epoch_is_not_announced_again_but_a_new_one_is() {
    let mut rig = Rig::active();
    rig.lease(1, at(7_200_000));
    assert!(rig.sent().is_empty());
    rig.lease(2, at(7_200_000));
    assert_eq!(rig.sent().len(), 2);
}

#[test]
fn announcements_that_did_not_leave_are_the_first_thing_the_next_lease_allows() {
    let mut rig = Rig::backup();
    rig.lease(1, at(1000));
    assert_eq!(rig.sent().len(), 2);
    rig.now = at(2000);
    rig.forwarder.announce_again(rig.now);
    rig.lease(1, at(1000));
    assert!(rig.sent().is_empty(), "there is no lease");
    rig.lease(1, at(60_000));
    assert_eq!(rig.sent().len(), 2, "before any frame and any timeout");
    rig.lease(1, at(60_000));
    assert!(rig.sent().is_empty());
}

#[test]
fn an_announcement_that_fell_due_without_the_lease_waits_for_it_and_not_in_a_loop() {
    let mut rig = Rig::active();
    rig.lease(1, at(1000));
    rig.sleep(Duration::from_secs(25));
    assert!(
        rig.sent()
            .iter()
            .all(|frame| arp_of(frame).get_sender_proto_addr() != VIP)
    );
    rig.lease(1, at(60_000));
    rig.sleep(Duration::from_millis(1));
    let claims = rig
        .sent()
        .into_iter()
        .filter(|frame| arp_of(frame).get_sender_proto_addr() == VIP)
        .count();
    assert_eq!(claims, 2);
}

#[test]
fn a_missed_announcement_waits_for_the_next_lease() {
    let mut rig = Rig::active();
    rig.lease(1, at(21_000));
    rig.now = at(22_000);
    rig.resolve_neighbours();
    rig.tick();
    assert!(rig.forwarder.poll_timeout().is_none_or(|due| due > rig.now));
}

#[test]
fn a_new_vip_is_announced_by_the_active_one() {
    let mut rig = Rig::active();
    let mut table = table();
    table.vips.push(Ipv4Addr::new(10, 1, 0, 101).into());
    rig.install(table);
    rig.sleep(Duration::ZERO);
    assert_eq!(rig.sent().len(), 2, "the old VIP is not announced");
    rig.sleep(SECOND);
    assert_eq!(rig.sent().len(), 6, "the rest of the burst");
}

#[test]
fn an_announcement_reaches_the_last_of_many_vips_while_others_come_and_go() {
    let with = |count: u8| {
        let (mut table, vip) = (table(), |host| IpAddr::from([10, 1, 1, host]));
        table.vips.extend((count % 2..200).map(vip));
        table
    };
    let mut rig = Rig::active();
    rig.install(with(0));
    rig.sleep(6 * SECOND);
    rig.sent();
    rig.forwarder.links_changed(rig.now);
    for change in 1..=4 {
        rig.tick();
        rig.install(with(change));
    }
    let is_last = |frame: &Vec<u8>| frame[28..32] == [10, 1, 1, 199];
    assert!(rig.sent().iter().any(is_last));
}

#[test]
fn a_broadcast_claim_is_counted_and_contested_within_a_second() {
    let mut rig = Rig::active();
    let claim = from_router(2, MacAddr::BROADCAST, VIP, VIP);
    for _ in 0..5 {
        assert_eq!(rig.raw(&claim), drop(DropReason::ForeignClaim));
        rig.sleep(Duration::from_millis(100));
    }
    assert_eq!(rig.counters().event(Event::ForeignClaim), 5);
    assert_eq!(rig.sent().len(), 2, "one announcement in its two forms");
    rig.sleep(SECOND);
    assert_eq!(rig.sent().len(), 2, "one more for all the later claims");
    rig.sleep(2 * SECOND);
    assert_eq!(rig.sent().len(), 0);
    let mut backup = Rig::backup();
    assert_eq!(
        backup.raw(&claim),
        Verdict::Host,
        "the active one's announcement"
    );
    assert_eq!(backup.counters().event(Event::ForeignClaim), 0);
}

/// Such claims are the replies to this ATM's own requests for a disputed VIP.
#[test]
fn unicast_claims_are_contested_rarely_and_delay_no_other_defence() {
    let mut rig = Rig::active();
    for _ in 0..3 {
        let _claim = rig.raw(&from_router(2, ATM, VIP, ASKER));
        rig.sleep(SECOND);
    }
    assert_eq!(rig.sent().len(), 2);
    let _claim = rig.raw(&from_router(1, MacAddr::BROADCAST, VIP, ASKER));
    rig.sleep(Duration::from_millis(10));
    assert_eq!(rig.sent().len(), 2);
}

#[test]
fn next_hops_are_resolved_at_once_also_on_a_backup() {
    let limits = Limits { pending_max: 1 };
    let mut rig = Rig {
        oracle: KernelOracle::default(),
        forwarder: Forwarder::new(interface(), limits, &SEED),
        has_proxy_arp: true,
        out: Capture::default(),
        now: at(0),
    };
    let mut table = table();
    let hops: Vec<Ipv4Addr> = (0..150).map(|n| Ipv4Addr::new(10, 1, 1, n)).collect();
    table.servers = (0..)
        .zip(&hops)
        .map(|(id, &address)| real_server(id, address, ForwardingMethod::Tunnel))
        .collect();
    rig.install(table);
    assert_eq!(rig.forwarder.poll_timeout(), Some(rig.now));
    rig.tick();
    assert_eq!(rig.out.frames.len(), 64, "a bounded batch");
    rig.sleep(Duration::from_millis(20));
    let expected: Vec<_> = hops
        .iter()
        .map(|&hop| who_has(hop, ATM, ATM_ADDRESS))
        .collect();
    assert_eq!(rig.sent(), expected);
}

#[test]
fn a_neighbour_is_refreshed_by_unicast_and_given_up_after_three_silent_tries() {
    let mut rig = Rig::active();
    let mut table = table();
    table.applied_index = 2;
    table.servers.truncate(1);
    rig.install(table);
    let ask = |to| {
        arp(
            (ATM, to),
            1,
            (ATM, ATM_ADDRESS),
            (MacAddr::ZERO, SERVERS[0]),
        )
    };
    rig.sleep(Duration::from_secs(30));
    let asked = |rig: &mut Rig| {
        rig.sent()
            .into_iter()
            .filter(|frame| arp_of(frame).get_sender_proto_addr() == ATM_ADDRESS)
            .collect::<Vec<_>>()
    };
    assert_eq!(asked(&mut rig), [ask(SERVER_MACS[0])]);
    rig.sleep(Duration::from_millis(2000));
    assert_eq!(asked(&mut rig), [ask(SERVER_MACS[0]), ask(SERVER_MACS[0])]);
    assert_eq!(
        rig.tcp(1, UNREPLICATED, SYN),
        Verdict::Transmit,
        "kept while it is asked for"
    );
    rig.sleep(Duration::from_millis(1000));
    assert_eq!(rig.counters().event(Event::NeighbourLost), 1);
    assert_eq!(rig.tcp(2, UNREPLICATED, SYN), drop(DropReason::NoNeighbour));
    rig.out.frames.clear();
    rig.sleep(Duration::from_millis(100));
    assert_eq!(
        asked(&mut rig),
        [ask(MacAddr::BROADCAST)],
        "a packet that wants it brings the next try forward"
    );
    let elsewhere = MacAddr([2, 9, 9, 9, 9, 9]);
    assert_eq!(rig.raw(&is_at(SERVERS[0], elsewhere)), Verdict::Host);
    assert_eq!(rig.tcp(2, UNREPLICATED, SYN), Verdict::Transmit);
    assert_eq!(
        rig.sent().last().map(|frame| frame[..6].to_vec()),
        Some(elsewhere.0.to_vec())
    );
}

/// Any host can spoof an ARP packet that gives a server a new MAC address.
#[test]
fn a_neighbour_that_replies_is_not_replaced_by_a_claim() {
    let forger = MacAddr([2, 9, 9, 9, 9, 9]);
    let reply_from = |mac| is_at(SERVERS[0], mac);
    for replies in [true, false] {
        let mut rig = Rig::active();
        let goes_to = |rig: &mut Rig, port| {
            let sent = rig.tcp(port, UNREPLICATED, SYN);
            assert_eq!(sent, Verdict::Transmit);
            let sent = rig.sent();
            sent.last()
                .map(|frame| frame[..6].to_vec())
                .unwrap_or_default()
        };
        assert_eq!(rig.raw(&reply_from(forger)), Verdict::Host);
        assert_eq!(goes_to(&mut rig, 1), SERVER_MACS[0].0);
        rig.sleep(Duration::from_millis(100));
        let asked = rig.sent();
        let asked = asked.iter().all(|frame| frame[..6] == SERVER_MACS[0].0);
        assert!(asked, "the known one is asked");
        if replies {
            assert_eq!(rig.raw(&reply_from(SERVER_MACS[0])), Verdict::Host);
        }
        rig.sleep(Duration::from_millis(400));
        rig.sent();
        let expected = if replies { SERVER_MACS[0] } else { forger };
        assert_eq!(goes_to(&mut rig, 2), expected.0, "it answers: {replies}");
    }
}

#[test]
fn no_arp_request_is_sent_from_an_address_that_is_a_vip() {
    let mut rig = Rig::backup();
    let mut table = table();
    table.vips.push(ATM_ADDRESS.into());
    rig.install(table);
    rig.sleep(Duration::from_secs(100));
    assert!(rig.sent().is_empty());
    assert_eq!(rig.forwarder.poll_timeout(), None);
}
