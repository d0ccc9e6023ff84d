//! Tests of services that admit only some clients (`allow=`).

use super::ipv6::{CLIENT6, SIX_IN_SIX, VIP6};
use super::*;

const ELSEWHERE: &str = "198.51.100.0/24";

fn allowing(mut table: ForwardingTable, clients: &[&str]) -> ForwardingTable {
    table.applied_index = 10;
    for service in &mut table.services {
        service.allow = clients.iter().map(|text| text.parse().unwrap()).collect();
    }
    table
}

#[test]
fn only_a_client_in_the_ranges_opens_a_connection() {
    let (mut rig, mut table) = (Rig::active(), table());
    table.services[2].protocol = Protocol::Udp;
    table.services[2].ports = UDP.into();
    rig.install(allowing(table, &[ELSEWHERE]));
    rig.sent();
    let data = tcp(2, ASYNC, SYN, &[7; 60]);
    for (what, packet) in [
        ("a SYN", tcp(1, QUORUM, SYN, b"")),
        ("an ACK", tcp(1, QUORUM, ACK, b"")),
        ("a SYN-ACK", tcp(1, QUORUM, SYN | ACK, b"")),
        ("a datagram", Packet::udp((CLIENT, 1), (VIP, UDP), b"x")),
        ("a first fragment", data.with(|p| p.fragment = 0x2000)),
    ] {
        let verdict = rig.packet(&packet);
        assert_eq!(verdict, drop(DropReason::ClientNotAllowed), "{what}");
    }
    assert!(rig.sent().is_empty(), "the client gets no reply");
    assert_eq!(rig.forwarder.connections(), 0);
    let inside = Packet::tcp(([198, 51, 100, 7].into(), 1), (VIP, QUORUM), SYN, b"");
    assert_eq!(rig.packet(&inside), Verdict::Held);
}

#[test]
fn an_open_connection_outlasts_its_range_but_cannot_be_opened_again() {
    let mut rig = Rig::connected();
    rig.install(allowing(table(), &[ELSEWHERE]));
    assert_eq!(rig.packet(&tcp(1, QUORUM, ACK, b"x")), Verdict::Transmit);
    let reused = rig.tcp(1, QUORUM, SYN);
    assert_eq!(reused, drop(DropReason::ClientNotAllowed));
}

#[test]
fn the_ranges_of_one_ip_version_admit_no_client_of_the_other() {
    let mut rig = Rig::active6();
    let clients = format!("{CLIENT6}/64");
    let syn = Packet6::tcp((CLIENT6, 1), (VIP6, SIX_IN_SIX), SYN, b"");
    for (clients, expected) in [
        ("0.0.0.0/0", drop(DropReason::ClientNotAllowed)),
        (&clients, Verdict::Transmit),
    ] {
        rig.install(allowing(ipv6::table6(), &[clients]));
        assert_eq!(rig.packet6(&syn), expected, "{clients}");
    }
}
