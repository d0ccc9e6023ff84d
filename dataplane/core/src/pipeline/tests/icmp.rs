//! Tests of ICMP messages sent to a VIP.

use super::fragments::in_three;
use super::*;
use crate::Malformed;

/// Builds a router's ICMP error about a packet from the VIP to the client.
fn error(kind: u8, quoted: &Packet, keep: usize) -> Packet {
    let mut quote = quoted.bytes();
    quote.truncate(keep);
    Packet::icmp(
        Ipv4Addr::new(198, 51, 100, 9),
        VIP,
        kind,
        4,
        [0, 0, 5, 0],
        &quote,
    )
}

fn reply(from: u16, to: u16) -> Packet {
    Packet::tcp((VIP, from), (CLIENT, to), ACK, b"some data of the server")
}

#[test]
fn an_echo_reply_repeats_the_request() {
    let mut rig = Rig::active();
    let ask =
        Packet::icmp(CLIENT, VIP, 8, 0, [1, 2, 3, 4], b"an odd number").with(|p| p.tos = 0x28);
    let mut frame = ask.frame(ROUTER, ATM);
    frame.resize(60, 0xee);
    assert_eq!(rig.raw(&frame), Verdict::Replied);
    let sent = rig.sent();
    let id = ipv4_of(&sent[0]).get_identification();
    let reply = Packet::icmp(VIP, CLIENT, 0, 0, [1, 2, 3, 4], b"an odd number")
        .with(|p| (p.tos, p.id, p.fragment, p.ttl) = (0x28, id, 0, 64));
    assert_eq!(sent, [reply.frame(ATM, ROUTER)]);
}

#[test]
fn a_fragmented_echo_request_gets_a_fragmented_reply() {
    let (mut rig, data) = (Rig::active(), [7; 2000]);
    let ask = in_three(&Packet::icmp(CLIENT, VIP, 8, 0, [1, 2, 3, 4], &data).with(|p| p.id = 9));
    let reply = Packet::icmp(VIP, CLIENT, 0, 0, [1, 2, 3, 4], &data);
    for (ask, reply) in ask.iter().zip(in_three(&reply)) {
        assert_eq!(rig.packet(ask), Verdict::Replied);
        let reply = reply.with(|p| (p.id, p.ttl) = (9, 64));
        assert_eq!(rig.sent(), [reply.frame(ATM, ROUTER)]);
    }
    // Two clusters would otherwise send a forged fragment back and forth.
    assert_eq!(rig.packet(&ask[0]), Verdict::Replied);
    assert_eq!(rig.packet(&ask[1]), Verdict::Replied);
    assert_eq!(rig.packet(&ask[1]), drop(DropReason::Fragment));
    for other in in_three(&Packet::icmp(CLIENT, VIP, 0, 0, [0; 4], &data).with(|p| p.id = 10)) {
        assert_eq!(rig.packet(&other), drop(DropReason::Fragment));
    }
}

#[test]
fn an_echo_reply_does_not_hide_corruption() {
    let mut rig = Rig::active();
    rig.out.damaged = true;
    let ask = Packet::icmp(CLIENT, VIP, 8, 0, [0; 4], b"data").with(|p| p.payload[9] ^= 0x10);
    assert_eq!(rig.packet(&ask), Verdict::Replied);
    assert_eq!(checker::check(&rig.sent()[0]), Err("transport checksum"));
}

#[test]
fn errors_follow_the_connection_they_quote() {
    for keep in [28, 43] {
        for kind in [3, 11, 12] {
            let mut rig = Rig::active();
            rig.established(40000);
            let packet = error(kind, &reply(QUORUM, 40000), keep);
            assert_eq!(
                rig.packet(&packet),
                Verdict::Transmit,
                "type {kind}, {keep} bytes"
            );
            let sent = rig.sent();
            assert_eq!(sent, [tunnelled(&packet, &sent[0])]);
        }
    }
}

#[test]
fn icmp_as_a_table() {
    let udp = Packet::new(VIP, CLIENT, 17, vec![0; 8]);
    let elsewhere = reply(QUORUM, 40000).with(|p| p.source = SERVERS[0]);
    let later = reply(QUORUM, 40000).with(|p| p.fragment = 5);
    let malformed = |reason| drop(DropReason::Malformed(reason));
    let unsupported = drop(DropReason::UnsupportedIcmp);
    let (no_service, no_connection) = (drop(DropReason::NoService), drop(DropReason::NoConnection));
    let truncated = malformed(Malformed::Truncated);
    let (known, sctp) = (reply(QUORUM, 40000), udp.clone().with(|p| p.protocol = 132));
    let echo = |kind, code| Packet::icmp(CLIENT, VIP, kind, code, [0; 4], b"");
    let about = |quoted: &Packet| error(3, quoted, 28);
    let cases = [
        ("redirect", error(5, &known, 28), unsupported),
        ("echo reply", echo(0, 0), unsupported),
        ("echo request with a code", echo(8, 1), unsupported),
        ("about UDP that nobody serves", about(&udp), no_service),
        ("about SCTP", about(&sctp), unsupported),
        ("about another's packet", about(&elsewhere), unsupported),
        ("about a later fragment", about(&later), unsupported),
        (
            "about no connection",
            about(&reply(QUORUM, 40001)),
            no_connection,
        ),
        ("about no service", about(&reply(9, 40000)), no_service),
        ("quote without ports", error(3, &known, 27), truncated),
        (
            "quote of another version",
            about(&known).with(|p| p.payload[8] = 0x65),
            malformed(Malformed::Version),
        ),
        (
            "quote with a short header",
            about(&known).with(|p| p.payload[8] = 0x44),
            malformed(Malformed::HeaderLength),
        ),
        (
            "too short",
            Packet::new(CLIENT, VIP, 1, vec![8, 0, 0, 0, 0, 0, 0]),
            truncated,
        ),
    ];
    for (name, packet, verdict) in cases {
        let mut rig = Rig::active();
        rig.established(40000);
        assert_eq!(rig.packet(&packet), verdict, "{name}");
        assert!(rig.sent().is_empty(), "{name}");
    }
}

#[test]
fn fragmentation_needed_quotes_what_fits_and_names_the_mtu() {
    for (service, mtu) in [(QUORUM, 1480_u16), (DIRECT, 1500)] {
        let mut rig = Rig::connected();
        assert_eq!(rig.tcp(1, DIRECT, SYN), Verdict::Transmit);
        rig.out.frames.clear();
        let fits = tcp(1, service, ACK, &vec![7; usize::from(mtu) - 40]);
        assert_eq!(rig.packet(&fits), Verdict::Transmit);
        rig.out.frames.clear();
        let big = tcp(1, service, ACK, &vec![7; usize::from(mtu) - 39]);
        assert_eq!(
            rig.one_segment(&big.frame(ROUTER, ATM)),
            Verdict::FragmentationNeeded
        );
        let sent = rig.sent();
        let id = ipv4_of(&sent[0]).get_identification();
        let [high, low] = mtu.to_be_bytes();
        let reply = Packet::icmp(VIP, CLIENT, 3, 4, [0, 0, high, low], &big.bytes()[..548])
            .with(|p| (p.tos, p.id, p.fragment, p.ttl) = (0xc0, id, 0, 64));
        assert_eq!(sent, [reply.frame(ATM, ROUTER)]);
    }
}

#[test]
fn a_first_packet_that_is_too_big_opens_nothing() {
    let mut rig = Rig::active();
    assert_eq!(
        rig.packet(&tcp(1, QUORUM, SYN, &[7; 1450])),
        Verdict::FragmentationNeeded
    );
    assert_eq!((rig.out.opened.len(), rig.forwarder.connections()), (0, 0));
}

#[test]
fn no_error_is_sent_about_an_error() {
    let mut rig = Rig::active();
    rig.established(40000);
    let big = Packet::icmp(
        CLIENT,
        VIP,
        3,
        1,
        [0; 4],
        &[&reply(QUORUM, 40000).bytes()[..], &[0; 1460]].concat(),
    );
    assert_eq!(rig.packet(&big), drop(DropReason::PathTooNarrow));
    assert!(rig.sent().is_empty());
}
