//! Tests of clients that an operator has blocked.

use super::ipv6::{CLIENT6, SIX_IN_SIX, VIP6};
use super::*;

fn blocking(mut table: ForwardingTable, clients: &[&str]) -> ForwardingTable {
    table.applied_index += 1;
    table.blocked = clients.iter().map(|text| text.parse().unwrap()).collect();
    table
}

#[test]
fn every_packet_of_a_blocked_client_is_dropped_until_it_is_let_in() {
    let mut rig = Rig::connected();
    rig.install(blocking(table(), &["192.0.2.0/24"]));
    let blocked = drop(DropReason::ClientBlocked);
    let echo = Packet::new(CLIENT, VIP, 1, vec![8, 0, 0xf7, 0xff, 0, 0, 0, 0]);
    for (what, packet) in [
        ("a known connection", tcp(1, QUORUM, ACK, b"x")),
        ("a new one", tcp(2, QUORUM, SYN, b"")),
        ("a port without a service", tcp(2, 9, SYN, b"")),
        ("an echo request", echo),
    ] {
        assert_eq!(rig.packet(&packet), blocked, "{what}");
    }
    let other = Packet::tcp(([192, 0, 3, 7].into(), 1), (VIP, QUORUM), SYN, b"");
    assert_eq!(rig.packet(&other), Verdict::Held, "another client");
    let mut free = table();
    free.applied_index = 3;
    rig.install(free);
    assert_eq!(rig.packet(&tcp(1, QUORUM, ACK, b"x")), Verdict::Transmit);
}

#[test]
fn in_ipv6_as_well() {
    let mut rig = Rig::active6();
    let clients = format!("{CLIENT6}/64");
    let syn = Packet6::tcp((CLIENT6, 1), (VIP6, SIX_IN_SIX), SYN, b"");
    for (clients, expected) in [
        ("0.0.0.0/0", Verdict::Transmit),
        (&clients, drop(DropReason::ClientBlocked)),
    ] {
        let mut table = blocking(ipv6::table6(), &[clients]);
        table.applied_index = 10;
        rig.install(table);
        assert_eq!(rig.packet6(&syn), expected, "{clients}");
    }
}

#[test]
fn fragments_and_errors_meet_the_same_filter() {
    let mut rig = nat::rig();
    assert_eq!(rig.tcp(1, NAT, SYN), Verdict::Transmit);
    rig.install(blocking(nat::nat_table(), &["192.0.2.0/24"]));
    let error = |from, to, about: Packet| Packet::icmp(from, to, 3, 1, [0; 4], &about.bytes());
    let request = Packet::tcp((CLIENT, 1), (nat::SERVER, NAT), ACK, b"");
    let reply = Packet::tcp((VIP, NAT), (CLIENT, 1), ACK, b"");
    let data = tcp(1, NAT, ACK, &[7; 60]);
    for (what, packet) in [
        (
            "a first fragment",
            data.clone().with(|p| p.fragment = 0x2000),
        ),
        ("a later one", data.with(|p| p.fragment = 10)),
        (
            "an error about it",
            error([192, 0, 3, 1].into(), VIP, reply),
        ),
        (
            "an error for a client",
            error([192, 0, 2, 8].into(), CLIENT, request),
        ),
    ] {
        let verdict = rig.packet(&packet);
        assert_eq!(verdict, drop(DropReason::ClientBlocked), "{what}");
    }
    // The hairpin device presents the host's packets as frames from the ATM to itself.
    let own = tcp(2, NAT, SYN, b"").frame(ATM, ATM);
    assert_eq!(rig.raw(&own), drop(DropReason::ClientBlocked));
}
