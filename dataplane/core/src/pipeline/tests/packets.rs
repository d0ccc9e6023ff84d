//! Tests of the verdicts for single frames, and of scheduling.

use super::*;
use crate::Malformed;
use crate::testing::{RST, ethernet};

/// Sends `frame` to a fresh ATM, and checks its verdict, the reply and the counters.
#[track_caller]
fn expect(frame: &[u8], verdict: Verdict, replies: usize) {
    let mut rig = Rig::active();
    let mut counted = *rig.counters().verdicts();
    counted[verdict.index()] += 1;
    assert_eq!(rig.raw(frame), verdict);
    assert_eq!(rig.sent().len(), replies);
    assert_eq!(rig.counters().verdicts(), &counted);
}

#[track_caller]
fn expect_drop(packet: &Packet, reason: DropReason, replies: usize) {
    expect(&packet.frame(ROUTER, ATM), drop(reason), replies);
}

fn syn() -> Packet {
    tcp(40000, QUORUM, SYN, b"")
}

fn udp() -> Packet {
    Packet::new(CLIENT, VIP, 17, vec![0x9c, 0x40, 0, 53, 0, 8, 0, 0])
}

#[test]
fn a_first_packet_and_an_early_fragment_are_held() {
    for packet in [syn(), syn().with(|p| p.fragment = 3)] {
        expect(&packet.frame(ROUTER, ATM), Verdict::Held, 0);
    }
}

#[test]
fn frames_that_are_not_for_a_vip_are_left_to_the_host() {
    let frame = syn().frame(ROUTER, ATM);
    let to_server = syn().with(|p| p.destination = SERVERS[0]);
    expect(&to_server.frame(ROUTER, ATM), Verdict::Host, 0);
    expect(&syn().frame(ROUTER, OTHER_ATM), Verdict::Host, 0);
    let ipv6 = ethernet(ROUTER, ATM, 0x86dd, &[0x60; 40]);
    let tagged = ethernet(ROUTER, ATM, 0x8100, &frame[10..]);
    for frame in [&ipv6[..], &tagged, &[], &frame[..13], &frame[..33]] {
        expect(frame, Verdict::Host, 0);
    }
}

#[test]
fn packets_without_a_service_server_or_connection_are_refused() {
    use DropReason::{NoConnection, NoServer, NoService};
    expect_drop(&tcp(1, 9, SYN, b""), NoService, 1);
    expect_drop(&udp(), NoService, 1);
    expect_drop(&tcp(1, EMPTY, SYN, b""), NoServer, 1);
    expect_drop(&tcp(1, QUORUM, ACK, b""), NoConnection, 1);
    expect_drop(&tcp(1, QUORUM, SYN | ACK, b""), NoConnection, 1);
    // A reset never gets a reply (RFC 9293 §3.10.7.1).
    expect_drop(&tcp(1, QUORUM, RST, b""), NoConnection, 0);
}

#[test]
fn invalid_packets_are_dropped_silently() {
    use DropReason::{Fragment, LinkBroadcast, Martian, UnsupportedProtocol};
    let broadcast = syn().frame(ROUTER, MacAddr::BROADCAST);
    expect(&broadcast, drop(LinkBroadcast), 0);
    expect_drop(&udp().with(|p| p.protocol = 132), UnsupportedProtocol, 0);
    // The cases are an unaligned first fragment, a fragment that overlaps the TCP flags, and a
    // fragmented ICMP message that is no echo request.
    let icmp = Packet::icmp(CLIENT, VIP, 3, 0, [0; 4], &[0; 16]);
    expect_drop(&syn().with(|p| p.fragment = 0x2000), Fragment, 0);
    expect_drop(&syn().with(|p| p.fragment = 1), Fragment, 0);
    expect_drop(&icmp.with(|p| p.fragment = 0x2000), Fragment, 0);
    let martians = [[127, 0, 0, 1], [224, 0, 0, 1], [255; 4], [0, 1, 2, 3]];
    for source in martians.into_iter().chain([VIP.octets()]) {
        expect_drop(&syn().with(|p| p.source = source.into()), Martian, 0);
    }
}

#[test]
fn malformed_packets_are_counted_by_their_fault() {
    use Malformed::{Checksum, HeaderLength, TotalLength, Truncated, Version};
    let short = udp().with(|p| p.payload.truncate(7));
    expect_drop(&short, DropReason::Malformed(Truncated), 0);
    let overlong = udp().with(|p| p.payload[5] = 9);
    expect_drop(&overlong, DropReason::Malformed(TotalLength), 0);
    let mut frame = syn().frame(ROUTER, ATM);
    frame[24] ^= 1;
    expect(&frame, drop(DropReason::Malformed(Checksum)), 0);
    for (at, byte, fault) in [
        (14, 0x55, Version),
        (14, 0x44, HeaderLength),
        // The total length ends past the frame, in the IP header, or in the TCP header.
        (17, 41, TotalLength),
        (17, 19, TotalLength),
        (17, 39, Truncated),
        // The TCP data offset is below 20 bytes, or past the packet.
        (46, 0x40, HeaderLength),
        (46, 0x60, HeaderLength),
    ] {
        let mut frame = syn().frame(ROUTER, ATM);
        frame[at] = byte;
        checker::reseal(&mut frame);
        expect(&frame, drop(DropReason::Malformed(fault)), 0);
    }
}

#[test]
fn no_scheduler_moves_a_connection_when_servers_come_and_go() {
    let send = |rig: &mut Rig, port, flags| {
        assert_eq!(rig.tcp(port, ASYNC, flags), Verdict::Transmit);
        rig.forwarder.labels().server
    };
    for scheduler in SCHEDULERS {
        let mut rig = Rig::active();
        let mut table = table();
        table.servers[2].method = ForwardingMethod::Tunnel;
        table.services[1].scheduler = scheduler;
        let shares = [[1, 1, 1], [0, 1, 1], [5, 0, 0], [1, 1, 1]];
        let mut servers = Vec::new();
        for (step, weights) in (0..).zip(shares) {
            let share = (0..).map(ServerId).zip(weights);
            table.services[1].share = share.filter(|&(_, weight)| weight > 0).collect();
            rig.install(table.clone());
            for port in step * 10..step * 10 + 8 {
                servers.push((port, send(&mut rig, port, SYN)));
            }
            for &(port, hashed_server) in &servers {
                assert_eq!(
                    send(&mut rig, port, ACK),
                    hashed_server,
                    "{scheduler:?}, port {port}"
                );
            }
        }
        let on = |server| {
            servers
                .iter()
                .filter(|(_, hashed_server)| *hashed_server == Some(server))
                .count()
        };
        assert!(on(ServerId(0)) >= 8, "{scheduler:?}: {servers:?}");
    }
}

#[test]
fn the_fewest_connections_per_weight_win() {
    let mut rig = Rig::active();
    let mut table = table();
    table.services[1].scheduler = Scheduler::Wlc;
    table.services[1].share = vec![(ServerId(0), 2), (ServerId(1), 1)].into();
    rig.install(table);
    // Commit four connections of this service on the second server, and two connections of another
    // service on the first server.
    for (port, service) in [(1, 2), (2, 2), (3, 2), (4, 2), (5, 3), (6, 3)] {
        let server = ServerId(if service == 2 { 1 } else { 0 });
        let open = ConnectionChange::Open(key(port, service), server.into());
        rig.forwarder.commit(&[open], rig.now, &mut rig.out);
    }
    for port in 11..=21 {
        assert_eq!(rig.tcp(port, ASYNC, SYN), Verdict::Transmit);
    }
    assert_eq!(rig.opened_servers(), [0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0]);
}

#[test]
fn new_connections_are_shared_out_by_weight() {
    let mut rig = Rig::active();
    let mut table = table();
    table.servers[1].method = ForwardingMethod::Tunnel;
    table.services[1].share = vec![(ServerId(0), 2), (ServerId(1), 1)].into();
    rig.install(table);
    for port in 1..=6 {
        assert_eq!(rig.tcp(port, ASYNC, SYN), Verdict::Transmit);
    }
    assert_eq!(rig.opened_servers(), [0, 1, 0, 0, 1, 0]);
}

#[test]
fn an_older_table_is_ignored() {
    let mut rig = Rig::active();
    rig.install(ForwardingTable::default());
    assert_eq!(rig.tcp(1, ASYNC, SYN), Verdict::Transmit);
}

#[test]
fn a_first_packet_that_cannot_go_opens_nothing() {
    let mut rig = Rig::active();
    let big = tcp(1, QUORUM, SYN, &[0; 1461]);
    assert_eq!(rig.packet(&big), Verdict::FragmentationNeeded);
    rig.sleep(Duration::from_secs(60));
    assert_eq!(rig.tcp(1, QUORUM, SYN), drop(DropReason::NoNeighbour));
    assert_eq!((rig.out.opened.len(), rig.forwarder.connections()), (0, 0));
}

#[test]
fn no_mtu_is_too_small_to_be_named() {
    for (mtu, fragment, verdict) in [
        (0, 0, drop(DropReason::PathTooNarrow)),
        (47, 0, drop(DropReason::PathTooNarrow)),
        (48, 0, Verdict::Transmit),
        (0, 0x4000, Verdict::FragmentationNeeded),
    ] {
        let mut rig = Rig::active();
        rig.forwarder.set_link(IfaceId::FIRST, ATM, mtu);
        let packet = tcp(1, UNREPLICATED, SYN, b"").with(|p| p.fragment = fragment);
        assert_eq!(rig.packet(&packet), verdict, "{mtu}");
    }
}
