//! Tests of an ATM with two interfaces: one for clients and the VIP, and one for the servers.

use super::*;
use crate::testing::{FIN, RST};
use crate::{FRAME_AGE_MAX, Hop};

/// The interface on the servers' private network.
pub(super) const BACK: IfaceId = IfaceId(1);
pub(super) const ATM_BEHIND: MacAddr = MacAddr([2, 0, 0, 0, 7, 0xa]);
const OTHER_ATM_BEHIND: MacAddr = MacAddr([2, 0, 0, 0, 7, 0xb]);
pub(super) const SERVER_MAC: MacAddr = MacAddr([2, 0, 0, 0, 7, 1]);
const ATM_ADDRESS_BEHIND: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 10);
const OTHER_ATM_ADDRESS_BEHIND: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 11);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 254);
pub(super) const SERVER: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 1);
const NARROW: u16 = 1400;

fn on_iface(address: IpAddr) -> Hop {
    let is_behind = matches!(address, IpAddr::V4(v4) if v4.octets()[0] == 172);
    let iface = if is_behind { BACK } else { IfaceId::FIRST };
    Hop { iface, address }
}

/// Returns a table with all servers on the private network, each with a different method.
pub(super) fn two_networks() -> ForwardingTable {
    let mut table = table();
    table.next_hop = NextHop::new(|address| Some(on_iface(address)));
    table.vips.push(GATEWAY.into());
    table.vip_ifaces = vec![(VIP.into(), IfaceId::FIRST), (GATEWAY.into(), BACK)];
    table.gateways = vec![GATEWAY.into()];
    for server in &mut table.servers {
        server.address = SERVER.into();
        server.next_hop = Some(on_iface(SERVER.into()));
    }
    table
}

/// Returns a backup that has resolved the server's MAC address.
pub(super) fn backup() -> Rig {
    let mut rig = Rig::with(ForwardingTable::default(), 10, 100);
    rig.forwarder.add_iface(Interface {
        mac: ATM_BEHIND,
        address: Some(ATM_ADDRESS_BEHIND),
        mtu: NARROW,
        ..interface()
    });
    rig.install(two_networks());
    rig.tick();
    let requests: Vec<_> = sent(&mut rig);
    let request = who_has(SERVER, ATM_BEHIND, ATM_ADDRESS_BEHIND);
    assert_eq!(requests, [(BACK, request)], "asked where it is");
    let ours = (ATM_BEHIND, ATM_ADDRESS_BEHIND);
    let reply = arp((SERVER_MAC, ATM_BEHIND), 2, (SERVER_MAC, SERVER), ours);
    assert_eq!(behind(&mut rig, &reply), Verdict::Host);
    rig
}

pub(super) fn active() -> Rig {
    let mut rig = backup();
    rig.activate();
    sent(&mut rig);
    rig
}

/// Returns the frames sent since the last call, with their interfaces.
pub(super) fn sent(rig: &mut Rig) -> Vec<(IfaceId, Vec<u8>)> {
    let ifaces = std::mem::take(&mut rig.out.ifaces);
    ifaces.into_iter().zip(rig.sent()).collect()
}

/// Passes a frame to the forwarder on the private interface.
pub(super) fn behind(rig: &mut Rig, frame: &[u8]) -> Verdict {
    rig.frame_by(BACK, frame, Offload::default(), Duration::ZERO)
}

#[test]
fn each_address_is_announced_on_its_own_network_alone() {
    let mut rig = backup();
    rig.lease(1, at(3_600_000));
    let claims = |mac, address, target| arp((mac, MacAddr::BROADCAST), 1, (mac, address), target);
    let sent = sent(&mut rig);
    for (iface, mac, address) in [(IfaceId::FIRST, ATM, VIP), (BACK, ATM_BEHIND, GATEWAY)] {
        let claim = claims(mac, address, (MacAddr::ZERO, address));
        let ifaces = sent.iter().filter(|(_, frame)| *frame == claim);
        assert_eq!(ifaces.map(|(iface, _)| *iface).collect::<Vec<_>>(), [iface]);
    }
    // An address is neither announced nor defended on the other interface.
    for (iface, other) in [(IfaceId::FIRST, GATEWAY), (BACK, VIP)] {
        let request = who_has(other, ROUTER, CLIENT);
        let claim = claims(ROUTER, other, (MacAddr::ZERO, other));
        for frame in [request, claim] {
            let verdict = rig.frame_by(iface, &frame, Offload::default(), Duration::ZERO);
            assert_eq!(verdict, Verdict::Host);
        }
    }
    assert_eq!(rig.sent(), [[0; 0]; 0]);
    assert_eq!(rig.forwarder.conflicts(), []);
}

#[test]
fn nat_between_two_networks() {
    let mut rig = active();
    for (flags, data) in [(SYN, &b""[..]), (ACK, b"question"), (FIN | ACK, b"")] {
        assert_eq!(rig.packet(&tcp(9, NAT, flags, data)), Verdict::Transmit);
        let packet = Packet::tcp((CLIENT, 9), (SERVER, NAT), flags, data);
        let frame = packet.with(|p| p.ttl -= 1).frame(ATM_BEHIND, SERVER_MAC);
        assert_eq!(sent(&mut rig), [(BACK, frame)]);
    }
    for (flags, data) in [(SYN | ACK, &b""[..]), (ACK, b"answer"), (RST, b"")] {
        let acknowledging = |segment| blind::numbered(segment, 8, 0x0102_0305);
        let reply = acknowledging(Packet::tcp((SERVER, NAT), (CLIENT, 9), flags, data));
        let verdict = behind(&mut rig, &reply.frame(SERVER_MAC, ATM_BEHIND));
        assert_eq!(verdict, Verdict::Transmit);
        let packet = acknowledging(Packet::tcp((VIP, NAT), (CLIENT, 9), flags, data));
        let frame = packet.with(|p| p.ttl -= 1).frame(ATM, ROUTER);
        assert_eq!(sent(&mut rig), [(IfaceId::FIRST, frame)]);
    }
}

#[test]
fn a_tunnel_begins_at_the_address_on_the_servers_network() {
    let mut rig = active();
    assert_eq!(rig.tcp(9, UNREPLICATED, SYN), Verdict::Transmit);
    let sent = sent(&mut rig);
    let [(iface, frame)] = &sent[..] else {
        panic!("{sent:?}")
    };
    assert_eq!(
        (*iface, &frame[26..30]),
        (BACK, &ATM_ADDRESS_BEHIND.octets()[..])
    );
}

#[test]
fn each_interface_reports_the_mtu_of_the_other() {
    let mut rig = active();
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Transmit);
    sent(&mut rig);
    let long = tcp(9, NAT, ACK, &[0; 1440]);
    assert_eq!(rig.packet(&long), Verdict::FragmentationNeeded);
    let emitted = sent(&mut rig);
    assert_eq!(emitted.len(), 1);
    let (iface, frame) = &emitted[0];
    assert_eq!((*iface, &frame[..6]), (IfaceId::FIRST, &ROUTER.0[..]));
    assert_eq!(frame[40..42], NARROW.to_be_bytes());
    // The interface with the smaller MTU never sends a packet that fits only the larger.
    let reply = Packet::tcp((SERVER, NAT), (CLIENT, 9), ACK, &[0; 1360]);
    let verdict = behind(&mut rig, &reply.frame(SERVER_MAC, ATM_BEHIND));
    assert_eq!(verdict, Verdict::Transmit);
}

#[test]
fn server_addresses_cannot_be_spoofed_from_the_client_network() {
    let mut rig = active();
    // Spoofed sources: hosts of the private network, and the client network's broadcast address.
    for source in [
        SERVER,
        Ipv4Addr::new(172, 16, 0, 13),
        Ipv4Addr::new(10, 1, 0, 255),
    ] {
        let request = Packet::tcp((source, 9), (VIP, NAT), SYN, b"");
        assert_eq!(rig.packet(&request), Verdict::Drop(DropReason::Martian));
    }
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Transmit);
    sent(&mut rig);
    // An ICMP error about a client's packet must come from the server's interface.
    let asked = Packet::tcp((CLIENT, 9), (SERVER, NAT), ACK, b"data");
    let error = Packet::icmp(SERVER, CLIENT, 3, 4, [0, 0, 5, 0], &asked.bytes()[..28]);
    assert_eq!(rig.packet(&error), Verdict::Host);
    let emitted = behind(&mut rig, &error.frame(SERVER_MAC, ATM_BEHIND));
    assert_eq!(emitted, Verdict::Transmit);
    sent(&mut rig);
    // The servers' gateway address does not respond to clients.
    for packet in [
        Packet::tcp((CLIENT, 9), (GATEWAY, 80), SYN, b""),
        Packet::icmp(CLIENT, GATEWAY, 8, 0, [0, 1, 0, 1], b"ping"),
    ] {
        assert!(matches!(rig.packet(&packet), Verdict::Drop(_)));
    }
    assert_eq!(sent(&mut rig), []);
}

#[test]
fn stale_arp_frames_are_relayed_on_their_own_interface() {
    let mut rig = backup();
    for (iface, other) in [
        (IfaceId::FIRST, Ipv4Addr::new(10, 1, 0, 11)),
        (BACK, OTHER_ATM_ADDRESS_BEHIND),
    ] {
        let others = one_other_atm(other, true);
        rig.forwarder.set_other_atms(iface, others, rig.now);
    }
    let other = (OTHER_ATM_BEHIND, OTHER_ATM_ADDRESS_BEHIND);
    let ours = (ATM_BEHIND, ATM_ADDRESS_BEHIND);
    let introduced = arp((OTHER_ATM_BEHIND, ATM_BEHIND), 2, other, ours);
    assert_eq!(behind(&mut rig, &introduced), Verdict::Host);
    // A server with a stale ARP entry for the gateway connects to the VIP.
    let late = Packet::tcp((SERVER, 9), (VIP, NAT), SYN, b"");
    let frame = late.frame(SERVER_MAC, ATM_BEHIND);
    assert_eq!(behind(&mut rig, &frame), Verdict::Relayed);
    assert_eq!(rig.out.relayed, [late.frame(ATM_BEHIND, OTHER_ATM_BEHIND)]);
    // The active ATM's MAC address on the other network is not known yet.
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Drop(DropReason::NotActive));
    let old = FRAME_AGE_MAX + Duration::from_millis(1);
    let stale = rig.frame_by(BACK, &frame, Offload::default(), old);
    assert_eq!(stale, Verdict::Drop(DropReason::Stale));
}

/// cilium#23403: with two uplinks, ECMP sent a neighbour's connections through the other one.
#[test]
fn a_bgp_address_accepts_a_neighbour_on_any_interface() {
    let mut rig = active();
    let mut table = two_networks();
    (table.applied_index, table.routed) = (2, vec![VIP.into()]);
    rig.install(table);
    let syn = |last| Packet::tcp((Ipv4Addr::new(172, 16, 0, last), 9), (VIP, NAT), SYN, b"");
    assert_eq!(rig.packet(&syn(13)), Verdict::Transmit);
    assert_eq!(rig.packet(&syn(255)), Verdict::Drop(DropReason::Martian));
}

#[test]
fn a_connection_from_the_private_network_cannot_be_reached_from_outside() {
    let mut rig = active();
    let inside = Ipv4Addr::new(172, 16, 0, 13);
    let segment = |flags| Packet::tcp((inside, 9), (VIP, NAT), flags, &[7; 60]);
    let syn = segment(SYN).frame(ROUTER, ATM_BEHIND);
    assert_eq!(behind(&mut rig, &syn), Verdict::Transmit);
    for packet in [
        segment(ACK),
        segment(RST),
        segment(ACK).with(|p| p.fragment = 10),
    ] {
        assert_eq!(rig.packet(&packet), Verdict::Drop(DropReason::Martian));
    }
}
