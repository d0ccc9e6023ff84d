//! Tests of cluster hosts that are clients of the VIPs (ADR-0017).

use super::nat::{SERVER, SERVER_MAC, from_server, onward, rig as nat_rig};
use super::*;

/// A mail server that is connected to itself reports a loop.
#[test]
fn a_server_that_uses_its_own_service_gets_another_server_if_there_is_one() {
    let mut rig = Rig::active();
    let from = |host: Ipv4Addr, port| Packet::tcp((host, port), (VIP, UNREPLICATED), SYN, b"");
    assert_eq!(rig.packet(&from(SERVERS[0], 1)), Verdict::Transmit);
    assert_eq!(rig.forwarder.labels().server, Some(ServerId(0)), "alone");
    for (round, scheduler) in (1..).zip(SCHEDULERS) {
        let mut table = table();
        table.services[2].scheduler = scheduler;
        table.services[2].share = vec![(ServerId(0), 5), (ServerId(1), 1)].into();
        rig.install(table);
        for port in round * 100..round * 100 + 8 {
            for (own, other) in [(0, 1), (1, 0)] {
                assert_eq!(rig.packet(&from(SERVERS[own], port)), Verdict::Transmit);
                let server = rig.forwarder.labels().server;
                assert_eq!(server, Some(ServerId(other)), "{scheduler:?}");
            }
        }
    }
}

/// The engine passes frames for the host's own MAC address to the local stack.
#[test]
fn nat_replies_to_this_host_go_to_its_own_mac_address() {
    let mut rig = nat_rig();
    let syn = Packet::tcp((ATM_ADDRESS, 9), (VIP, NAT), SYN, b"");
    let to_server = Packet::tcp((ATM_ADDRESS, 9), (SERVER, NAT), SYN, b"");
    assert_eq!(rig.raw(&syn.frame(ATM, ATM)), Verdict::Transmit);
    assert_eq!(rig.sent(), [onward(to_server, SERVER_MAC)]);
    // This connection was opened while another ATM was active, and this host has sent nothing on it
    // since.
    let before = ConnectionKey {
        client: ATM_ADDRESS.into(),
        port: 10,
        service: VirtualServiceId(5),
        vip_port: NAT,
    };
    rig.commit_open(before, 2);
    for port in [9, 10] {
        let reply = from_server((ATM_ADDRESS, port), NAT, ACK, b"an answer");
        let expected = Packet::tcp((VIP, NAT), (ATM_ADDRESS, port), ACK, b"an answer");
        assert_eq!(rig.raw(&reply.frame(SERVER_MAC, ATM)), Verdict::Transmit);
        assert_eq!(rig.sent(), [onward(expected, ATM)]);
    }
}
