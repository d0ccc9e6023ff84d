//! Tests of SNAT, by which servers reach the outside from a VIP.

use std::num::NonZeroU16;

use model::connections::Binding;

use super::ifaces::{BACK, active, backup, behind, sent, two_networks};
use super::*;
use crate::testing::{FIN, RST};

const SERVICE: u16 = 60;
const TO: u16 = 25;
const MACHINE: MacAddr = ifaces::SERVER_MAC;
/// An address on a network that only the ATMs use.
const OTHER_ATM: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 2);

fn table() -> ForwardingTable {
    let mut table = two_networks();
    table.applied_index = 2;
    table.snat_servers = vec![ServerId(0)];
    table.atms = vec![OTHER_ATM.into()];
    for (id, protocol) in [(SERVICE, Protocol::Tcp), (SERVICE + 1, Protocol::Udp)] {
        let ports = Ports::from_iter([1024..=5_299, 5_301..=65_535]);
        table.services.push(VirtualService {
            outbound: true,
            replication: Replication::Quorum,
            // SNAT works with any forwarding method.
            offering: vec![ServerId(0)].into(),
            ..virtual_service(id, VIP, protocol, ports, &[])
        });
    }
    table
}

fn with_outbound(mut rig: Rig) -> Rig {
    rig.install(table());
    rig.tick();
    sent(&mut rig);
    rig
}

fn out_of(port: u16, flags: u8, data: &[u8]) -> Packet {
    Packet::tcp((ifaces::SERVER, port), (CLIENT, TO), flags, data)
}

fn key_of(port: u16) -> ConnectionKey {
    ConnectionKey {
        client: CLIENT.into(),
        port: TO,
        service: VirtualServiceId(SERVICE),
        vip_port: port,
    }
}

fn binding(port: u16) -> Binding {
    Binding {
        server: ServerId(0),
        source_port: NonZeroU16::new(port),
    }
}

/// Simulates the router's replies to the ATM's ARP requests on the client network.
fn resolve_router(rig: &mut Rig) {
    let reply = is_at(CLIENT, ROUTER);
    rig.tick();
    assert_eq!(rig.raw(&reply), Verdict::Host);
    sent(rig);
}

fn from_server_side(rig: &mut Rig, packet: &Packet) -> Verdict {
    behind(rig, &packet.frame(MACHINE, ifaces::ATM_BEHIND))
}

/// Sends the SYN of an outbound connection from this port of the server.
fn connect_out(rig: &mut Rig, port: u16) -> Verdict {
    from_server_side(rig, &out_of(port, SYN, b""))
}

#[test]
fn a_server_connects_out_and_gets_replies() {
    let mut rig = with_outbound(active());
    assert_eq!(connect_out(&mut rig, 4000), Verdict::Held);
    assert_eq!(rig.out.opened, [(key_of(4000), binding(4000))]);
    resolve_router(&mut rig);
    rig.record();
    let onward = |packet: Packet, from: MacAddr, to| packet.with(|p| p.ttl -= 1).frame(from, to);
    let call = |flags, data: &[u8]| {
        let packet = Packet::tcp((VIP, 4000), (CLIENT, TO), flags, data);
        (IfaceId::FIRST, onward(packet, ATM, ROUTER))
    };
    assert_eq!(sent(&mut rig), [call(SYN, b"")]);
    for (flags, data) in [(SYN | ACK, &b""[..]), (ACK, b"220 ready"), (FIN | ACK, b"")] {
        let reply = Packet::tcp((CLIENT, TO), (VIP, 4000), flags, data);
        assert_eq!(rig.packet(&reply), Verdict::Transmit);
        let packet = Packet::tcp((CLIENT, TO), (ifaces::SERVER, 4000), flags, data);
        let frame = onward(packet, ifaces::ATM_BEHIND, MACHINE);
        assert_eq!(sent(&mut rig), [(BACK, frame)]);
        assert_eq!(
            from_server_side(&mut rig, &out_of(4000, ACK, b"EHLO")),
            Verdict::Transmit
        );
        assert_eq!(sent(&mut rig), [call(ACK, b"EHLO")]);
    }
    assert_eq!(
        from_server_side(&mut rig, &out_of(4000, FIN | ACK, b"")),
        Verdict::Transmit
    );
    rig.sleep(Duration::from_secs(242));
    assert_eq!(rig.record(), [key_of(4000)]);
    assert_eq!(rig.forwarder.connections(), 0);
}

#[test]
fn no_two_have_one_port_to_the_same_end() {
    let mut rig = with_outbound(active());
    assert_eq!(connect_out(&mut rig, 4000), Verdict::Held);
    rig.record();
    // Occupy the port by committing a connection from another server.
    rig.commit(&[ConnectionChange::Open(key_of(4001), binding(7))]);
    assert_eq!(connect_out(&mut rig, 4001), Verdict::Held);
    let opened = std::mem::take(&mut rig.out.opened);
    let [(key, given)] = opened[..] else {
        panic!("{opened:?}")
    };
    assert_eq!(given, binding(4001));
    assert!(![4000, 4001].contains(&key.vip_port) && key.vip_port >= 1024);
    // A port that belongs to a service is not allocated either.
    assert_eq!(connect_out(&mut rig, 5_300), Verdict::Held);
    assert_ne!(rig.out.opened[0].0.vip_port, 5_300);
}

#[test]
fn a_silent_connection_keeps_the_port_that_another_one_prefers() {
    let mut rig = with_outbound(backup());
    rig.commit(&[ConnectionChange::Open(key_of(4000), binding(7))]);
    rig.lease(1, at(3_600_000));
    rig.sleep(Duration::from_secs(70));
    assert_eq!(connect_out(&mut rig, 4000), Verdict::Held);
    assert_ne!(rig.out.opened[0].0, key_of(4000));
    assert_eq!(rig.record(), []);
}

#[test]
fn a_successor_goes_on_with_it() {
    let mut rig = with_outbound(backup());
    rig.commit(&[ConnectionChange::Open(key_of(4000), binding(4000))]);
    rig.lease(1, at(3_600_000));
    sent(&mut rig);
    let reply = Packet::tcp((CLIENT, TO), (VIP, 4000), ACK, b"250 ok");
    assert_eq!(rig.packet(&reply), Verdict::Transmit);
    sent(&mut rig);
    assert_eq!(
        from_server_side(&mut rig, &out_of(4000, ACK, b"QUIT")),
        Verdict::Transmit
    );
    let sent = sent(&mut rig);
    assert_eq!(
        (sent[0].0, &sent[0].1[26..30]),
        (IfaceId::FIRST, &VIP.octets()[..])
    );
}

#[test]
fn remote_hosts_open_nothing_and_ended_connections_are_reset() {
    let mut rig = with_outbound(active());
    let knock = Packet::tcp((CLIENT, TO), (VIP, 4000), SYN, b"");
    assert_eq!(rig.packet(&knock), Verdict::Drop(DropReason::NoService));
    let refusals = sent(&mut rig);
    assert_eq!(refusals.len(), 1);
    assert_eq!(refusals[0].1[47] & RST, RST);
    let late = out_of(4000, ACK, b"still there?");
    assert_eq!(
        from_server_side(&mut rig, &late),
        Verdict::Drop(DropReason::NoConnection)
    );
    let refusals = sent(&mut rig);
    assert_eq!((refusals.len(), refusals[0].0), (1, BACK));
    assert_eq!(refusals[0].1[47] & RST, RST);
    assert_eq!(rig.out.opened, []);
}

#[test]
fn datagrams_before_the_record_wait_with_the_first() {
    let mut rig = with_outbound(active());
    let ask = |what: &[u8]| Packet::udp((ifaces::SERVER, 4000), (CLIENT, 53), what);
    for request in [b"A", b"B"] {
        assert_eq!(from_server_side(&mut rig, &ask(request)), Verdict::Held);
    }
    resolve_router(&mut rig);
    rig.record();
    let asked = sent(&mut rig);
    assert_eq!(asked.len(), 2);
    assert!(
        asked
            .iter()
            .all(|(iface, frame)| *iface == IfaceId::FIRST && ipv4_of(frame).get_source() == VIP)
    );
}

#[test]
fn snat_cannot_be_used_from_the_client_network() {
    let mut rig = with_outbound(active());
    let call = out_of(4000, SYN, b"");
    assert_eq!(rig.raw(&call.frame(ROUTER, ATM)), Verdict::Host);
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Transmit);
    sent(&mut rig);
    let reset = Packet::tcp((ifaces::SERVER, NAT), (CLIENT, 9), RST, b"");
    assert_eq!(rig.raw(&reset.frame(ROUTER, ATM)), Verdict::Host);
    assert_eq!((rig.out.opened.len(), sent(&mut rig)), (0, vec![]));
}

#[test]
fn an_atm_is_not_outside() {
    let mut rig = with_outbound(active());
    let reply = Packet::tcp((ifaces::SERVER, 25), (OTHER_ATM, 4000), SYN | ACK, b"");
    assert_eq!(from_server_side(&mut rig, &reply), Verdict::Host);
    assert_eq!(sent(&mut rig), []);
}

/// A tunnel server whose default gateway is the ATM sends its replies through it, with the VIP
/// already as their source.
#[test]
fn replies_of_a_tunnel_server_are_routed() {
    let mut rig = with_outbound(active());
    assert_eq!(rig.tcp(9, UNREPLICATED, SYN), Verdict::Transmit);
    sent(&mut rig);
    let reply = Packet::tcp((VIP, UNREPLICATED), (CLIENT, 9), SYN | ACK, b"");
    assert_eq!(from_server_side(&mut rig, &reply), Verdict::Transmit);
    let onward = reply.with(|p| p.ttl -= 1).frame(ATM, ROUTER);
    assert_eq!(sent(&mut rig), [(IfaceId::FIRST, onward)]);
    // This connection is not in the ATM's table.
    let other = Packet::tcp((VIP, UNREPLICATED), (CLIENT, 10), SYN | ACK, b"");
    assert_eq!(from_server_side(&mut rig, &other), Verdict::Host);
}

#[test]
fn the_parts_of_its_first_datagram_leave_together() {
    let mut rig = with_outbound(active());
    let whole = Packet::udp((ifaces::SERVER, 4000), (CLIENT, 53), &[7; 1200]);
    let part = |at: usize, more: u16| {
        whole.clone().with(|p| {
            p.payload = p.payload[at..(at + 800).min(1208)].to_vec();
            p.fragment = more | u16::try_from(at / 8).unwrap();
        })
    };
    let parts = [part(0, 0x2000), part(800, 0)];
    for part in &parts {
        assert_eq!(from_server_side(&mut rig, part), Verdict::Held);
    }
    resolve_router(&mut rig);
    rig.record();
    let sent = sent(&mut rig);
    assert_eq!(sent.len(), 2);
    for ((iface, frame), part) in sent.iter().zip(&parts) {
        assert_eq!(
            (*iface, &frame[26..30]),
            (IfaceId::FIRST, &VIP.octets()[..])
        );
        assert_eq!(frame[20..22], part.fragment.to_be_bytes());
    }
}

#[test]
fn a_late_record_of_another_server_carries_nothing_of_this_one() {
    let mut rig = with_outbound(active());
    assert_eq!(connect_out(&mut rig, 4000), Verdict::Held);
    resolve_router(&mut rig);
    let of_another = Binding {
        server: ServerId(2),
        source_port: NonZeroU16::new(5000),
    };
    rig.commit(&[ConnectionChange::Open(key_of(4000), of_another)]);
    assert_eq!(sent(&mut rig), []);
    rig.out.opened.clear();
    assert_eq!(rig.record(), [key_of(4000)]);
    assert_eq!(sent(&mut rig), []);
    assert_ne!(rig.out.opened[0].1.server, of_another.server);
}

#[test]
fn an_oversized_first_outbound_datagram_gets_an_error() {
    let mut rig = with_outbound(active());
    rig.forwarder.set_link(IfaceId::FIRST, ATM, 1300);
    assert_eq!(connect_out(&mut rig, 4000), Verdict::Held);
    resolve_router(&mut rig);
    rig.out.opened.clear();
    let long = Packet::udp((ifaces::SERVER, 4000), (CLIENT, 53), &[7; 1350]);
    let long = long.with(|p| p.fragment = 0x4000);
    assert_eq!(
        from_server_side(&mut rig, &long),
        Verdict::FragmentationNeeded
    );
    let emitted = sent(&mut rig);
    assert_eq!((emitted.len(), emitted[0].0), (1, BACK));
    assert_eq!(emitted[0].1[40..42], 1300_u16.to_be_bytes());
    assert_eq!(rig.out.opened, []);
}

#[test]
fn a_port_that_is_being_released_waits_for_a_new_record() {
    let mut rig = with_outbound(active());
    let syn = out_of(4000, SYN, b"");
    assert_eq!(from_server_side(&mut rig, &syn), Verdict::Held);
    resolve_router(&mut rig);
    rig.record();
    rig.sleep(Duration::from_secs(18));
    assert_eq!(rig.out.closed, [key_of(4000)]);
    resolve_router(&mut rig);
    assert_eq!(from_server_side(&mut rig, &syn), Verdict::Held);
    rig.commit(&[ConnectionChange::Close(key_of(4000))]);
    assert_eq!(sent(&mut rig), []);
    rig.commit(&[ConnectionChange::Open(key_of(4000), binding(4000))]);
    assert_eq!(sent(&mut rig).len(), 1);
}
