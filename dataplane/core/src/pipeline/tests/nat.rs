//! Tests of NAT, where servers see the client's address, and of full NAT, where they see the
//! cluster's.

use std::num::NonZeroU16;

use model::connections::Binding;

use super::*;
use crate::Event;
use crate::testing::{FIN, RST};

pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 254);
pub(super) const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 200);
pub(super) const FULL: u16 = 2200;
pub(super) const NAT_UDP: u16 = 53;
pub(super) const SERVER: Ipv4Addr = SERVERS[2];
pub(super) const SERVER_MAC: MacAddr = SERVER_MACS[2];

/// Returns a table with server 2 behind NAT, and the same host as server 3 behind full NAT.
pub(super) fn nat_table() -> ForwardingTable {
    let mut table = table();
    table.applied_index = 2;
    table.vips.extend([IpAddr::from(GATEWAY), SOURCE.into()]);
    table.gateways.push(GATEWAY.into());
    table.services.extend([
        virtual_service(70, VIP, Protocol::Tcp, FULL, &[(3, 1)]),
        virtual_service(71, VIP, Protocol::Udp, NAT_UDP, &[(2, 1)]),
    ]);
    table.servers.push(full_nat_server());
    table
}

fn full_nat_server() -> RealServer {
    RealServer {
        source: Some(SOURCE.into()),
        ..real_server(3, SERVER, ForwardingMethod::Nat)
    }
}

pub(super) fn rig() -> Rig {
    let mut rig = Rig::active();
    rig.install(nat_table());
    for ms in [600, 700, 1100, 1700] {
        rig.now = at(ms);
        rig.tick();
    }
    rig.sent();
    rig
}

pub(super) fn from_server(to: (Ipv4Addr, u16), port: u16, flags: u8, data: &[u8]) -> Packet {
    Packet::tcp((SERVER, port), to, flags, data)
}

/// Returns the frame that should leave the ATM, with its TTL decremented.
pub(super) fn onward(packet: Packet, mac: MacAddr) -> Vec<u8> {
    packet.with(|p| p.ttl -= 1).frame(ATM, mac)
}

#[test]
fn a_connection_by_nat_in_both_directions() {
    let mut rig = rig();
    let to_server = |flags, data: &[u8]| Packet::tcp((CLIENT, 9), (SERVER, NAT), flags, data);
    let to_client = |flags, data: &[u8]| Packet::tcp((VIP, NAT), (CLIENT, 9), flags, data);
    for (flags, data) in [(SYN, &b""[..]), (ACK, b""), (ACK, b"an odd line")] {
        assert_eq!(rig.packet(&tcp(9, NAT, flags, data)), Verdict::Transmit);
        assert_eq!(rig.sent(), [onward(to_server(flags, data), SERVER_MAC)]);
    }
    for (flags, data) in [
        (SYN | ACK, &b""[..]),
        (ACK, b"an odd answer"),
        (RST | ACK, b""),
    ] {
        let acknowledging = |segment| blind::numbered(segment, 8, 0x0102_0305);
        let reply = acknowledging(from_server((CLIENT, 9), NAT, flags, data));
        assert_eq!(rig.raw(&reply.frame(SERVER_MAC, ATM)), Verdict::Transmit);
        // The reply goes to the router that the client's packets came from.
        assert_eq!(
            rig.sent(),
            [onward(acknowledging(to_client(flags, data)), ROUTER)]
        );
        let labels = rig.forwarder.labels();
        assert_eq!(labels.service, Some(VirtualServiceId(5)));
        assert_eq!(labels.server, Some(ServerId(2)));
    }
    rig.sleep(Duration::from_secs(242));
    assert_eq!(rig.forwarder.connections(), 0, "the server's RST ended it");
}

/// The client goes on to the server's own address from the same port, and the host routes that.
#[test]
fn a_closed_connection_leaves_the_replies_of_the_next_one_to_the_host() {
    let mut rig = rig();
    let reply = |rig: &mut Rig, flags, acknowledged| {
        let reply = blind::numbered(from_server((CLIENT, 9), NAT, flags, b""), 8, acknowledged);
        rig.raw(&reply.frame(SERVER_MAC, ATM))
    };
    let (own, other) = (0x0102_0305, 0x7000_0000);
    for flags in [SYN, ACK] {
        assert_eq!(rig.tcp(9, NAT, flags), Verdict::Transmit);
    }
    assert_eq!(reply(&mut rig, SYN | ACK, other), Verdict::Transmit);
    assert_eq!(rig.tcp(9, NAT, FIN | ACK), Verdict::Transmit);
    assert_eq!(reply(&mut rig, SYN | ACK, own), Verdict::Transmit);
    rig.sent();
    for flags in [SYN | ACK, ACK] {
        assert_eq!(reply(&mut rig, flags, other), Verdict::Host);
    }
    assert_eq!((rig.sent().len(), rig.forwarder.connections()), (0, 0));
}

#[test]
fn a_new_table_updates_the_reverse_keys() {
    let mut rig = rig();
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Transmit);
    rig.sent();
    let reply = from_server((CLIENT, 9), NAT, SYN | ACK, b"").frame(SERVER_MAC, ATM);
    let method = |method| {
        let mut table = nat_table();
        let server = table
            .servers
            .iter_mut()
            .find(|server| server.id == ServerId(2));
        server.unwrap().method = method;
        table
    };
    let mut other_weights = nat_table();
    for service in &mut other_weights.services {
        service.share.clear();
    }
    let tables = [
        (other_weights, Verdict::Transmit),
        (method(ForwardingMethod::Direct), Verdict::Host),
        (method(ForwardingMethod::Nat), Verdict::Transmit),
    ];
    for (index, (mut table, verdict)) in (3..).zip(tables) {
        table.applied_index = index;
        rig.install(table);
        assert_eq!(rig.tcp(9, NAT, ACK), Verdict::Transmit);
        assert_eq!(rig.raw(&reply), verdict, "table {index}");
    }
}

#[test]
fn other_packets_of_such_a_server_are_the_hosts() {
    let mut rig = rig();
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Transmit);
    rig.sent();
    let cases = [
        from_server((CLIENT, 10), NAT, ACK, b""),
        from_server((CLIENT, 9), NAT + 1, ACK, b""),
        from_server((ATM_ADDRESS, 9), NAT, ACK, b""),
        Packet::udp((SERVER, NAT), (CLIENT, 9), b""),
        Packet::icmp(SERVER, CLIENT, 8, 0, [0; 4], b"ping"),
        from_server((ATM_ADDRESS, 9), NAT, ACK, b"").with(|p| p.fragment = 100),
    ];
    for packet in cases {
        assert_eq!(
            rig.raw(&packet.frame(SERVER_MAC, ATM)),
            Verdict::Host,
            "{packet:?}"
        );
    }
    let elsewhere = from_server((CLIENT, 9), NAT, ACK, b"").frame(SERVER_MAC, OTHER_ATM);
    assert_eq!(rig.raw(&elsewhere), Verdict::Host);
    assert!(rig.sent().is_empty());
}

#[test]
fn replies_need_the_lease_and_must_be_fresh() {
    let mut rig = rig();
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Transmit);
    rig.sent();
    let reply = from_server((CLIENT, 9), NAT, SYN | ACK, b"").frame(SERVER_MAC, ATM);
    assert_eq!(
        rig.frame(&reply, Offload::default(), Duration::from_millis(101)),
        drop(DropReason::Stale)
    );
    rig.now = at(3_600_000);
    assert_eq!(rig.raw(&reply), drop(DropReason::LeaseExpired));
    rig.revoke_lease();
    assert_eq!(rig.raw(&reply), drop(DropReason::NotActive));
    assert!(rig.sent().is_empty());
}

#[test]
fn full_nat_gives_every_connection_a_port_of_its_own() {
    let mut rig = rig();
    let mut ports = Vec::new();
    for client in [9, 10, 11] {
        let syn = tcp(client, FULL, SYN, b"");
        assert_eq!(rig.packet(&syn), Verdict::Held, "its record comes first");
        let (_, binding) = *rig.out.opened.last().unwrap();
        assert_eq!(binding.server, ServerId(3));
        let port = binding.source_port.unwrap().get();
        rig.commit(&[ConnectionChange::Open(key(client, 70), binding)]);
        let to_server = Packet::tcp((SOURCE, port), (SERVER, FULL), SYN, b"");
        assert_eq!(rig.sent(), [onward(to_server, SERVER_MAC)]);
        ports.push(port);
    }
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), 3);
    for client in [9, 10, 11] {
        let port = rig.out.opened[usize::from(client - 9)]
            .1
            .source_port
            .unwrap();
        let reply = from_server((SOURCE, port.get()), FULL, SYN | ACK, b"");
        assert_eq!(rig.raw(&reply.frame(SERVER_MAC, ATM)), Verdict::Transmit);
        let to_client = Packet::tcp((VIP, FULL), (CLIENT, client), SYN | ACK, b"");
        assert_eq!(rig.sent(), [onward(to_client, ROUTER)]);
    }
    let stray = from_server((SOURCE, 1), FULL, ACK, b"").frame(SERVER_MAC, ATM);
    assert_eq!(rig.raw(&stray), drop(DropReason::NoService));
}

/// Cilium issue 36572.
#[test]
fn a_silent_connection_keeps_its_port_when_the_ports_wrap() {
    let mut rig = rig();
    let first = rig.forwarder.pipeline.affinity.exclusive.nat.next_port;
    assert_eq!(rig.tcp(9, FULL, SYN), Verdict::Held);
    let taken = rig.out.opened[0].1;
    rig.record();
    assert_eq!(rig.tcp(9, FULL, ACK), Verdict::Transmit);
    rig.sleep(70 * SECOND);
    rig.resolve_neighbours();
    rig.forwarder.pipeline.affinity.exclusive.nat.next_port = first;
    assert_eq!(rig.tcp(10, FULL, SYN), Verdict::Held);
    assert_ne!(rig.out.opened[0].1, taken);
    assert_eq!(rig.record(), []);
    assert_eq!(rig.tcp(9, FULL, ACK), Verdict::Transmit);
}

#[test]
fn a_successor_gives_out_no_port_twice() {
    let mut rig = Rig::backup();
    let mut nat = table();
    nat.applied_index = 2;
    nat.services.push(VirtualService {
        replication: Replication::Quorum,
        ..virtual_service(70, VIP, Protocol::Tcp, FULL, &[(3, 1)])
    });
    nat.servers.push(full_nat_server());
    rig.install(nat);
    // The previous active ATM has already allocated the ports that this epoch tries first.
    rig.forwarder.pipeline.affinity.exclusive.nat.seed_ports(1);
    let begin = rig.forwarder.pipeline.affinity.exclusive.nat.next_port;
    let taken =
        |offset: u16| NonZeroU16::new(begin.wrapping_add(offset)).filter(|p| p.get() >= 1024);
    let changes: Vec<_> = (1..=20_u16)
        .filter_map(|offset| {
            let binding = Binding {
                server: ServerId(3),
                source_port: Some(taken(offset)?),
            };
            Some(ConnectionChange::Open(key(5000 + offset, 70), binding))
        })
        .collect();
    rig.commit(&changes);
    rig.lease(1, at(3_600_000));
    assert_eq!(rig.tcp(9, FULL, SYN), Verdict::Held);
    let port = rig.out.opened[0].1.source_port;
    assert!(
        port.is_some() && (1..=20).all(|offset| port != taken(offset)),
        "{port:?}"
    );
}

#[test]
fn the_same_client_and_port_through_another_vip_is_refused_by_name() {
    let mut rig = rig();
    let other: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);
    let mut table = table();
    table.applied_index = 3;
    table.vips.push(other.into());
    let service = virtual_service(80, other, Protocol::Tcp, NAT, &[(2, 1)]);
    table.services.push(service);
    rig.install(table);
    assert_eq!(rig.tcp(9, NAT, SYN), Verdict::Transmit);
    assert_eq!(rig.tcp(9, NAT, ACK), Verdict::Transmit);
    rig.sent();
    let oracle = Packet::tcp((CLIENT, 9), (other, NAT), SYN, b"");
    assert_eq!(rig.packet(&oracle), drop(DropReason::NatCollision));
    let refusal = rig.sent().remove(0);
    assert_eq!(
        (&refusal[..6], refusal[47]),
        (&ROUTER.0[..], RST | ACK),
        "the client is told"
    );
    let sibling = Packet::tcp((CLIENT, 10), (other, NAT), SYN, b"");
    assert_eq!(rig.packet(&sibling), Verdict::Transmit);
    assert_eq!(rig.tcp(9, NAT, FIN | ACK), Verdict::Transmit);
    rig.sleep(Duration::from_secs(1));
    assert_eq!(
        rig.packet(&oracle),
        Verdict::Transmit,
        "the first one is over"
    );
}

#[test]
fn server_traffic_keeps_a_connection_alive() {
    let mut rig = rig();
    let request = Packet::udp((CLIENT, 9), (VIP, NAT_UDP), b"?");
    assert_eq!(rig.packet(&request), Verdict::Transmit);
    let news = Packet::udp((SERVER, NAT_UDP), (CLIENT, 9), b"!").frame(SERVER_MAC, ATM);
    for _ in 0..10 {
        rig.sleep(Duration::from_secs(100));
        assert_eq!(rig.raw(&news), Verdict::Transmit);
    }
}

#[test]
fn early_fragments_of_a_reply_wait_for_the_first() {
    let mut rig = rig();
    let request = Packet::udp((CLIENT, 9), (VIP, NAT_UDP), b"?");
    assert_eq!(rig.packet(&request), Verdict::Transmit);
    rig.sent();
    let whole = Packet::udp((SERVER, NAT_UDP), (CLIENT, 9), &[7; 1000]);
    let part = |range: std::ops::Range<usize>, fragment| {
        let part = whole
            .clone()
            .with(|p| p.payload = whole.payload[range].to_vec());
        part.with(|p| p.fragment = fragment).frame(SERVER_MAC, ATM)
    };
    assert_eq!(rig.raw(&part(800..1008, 100)), Verdict::Held);
    assert!(rig.sent().is_empty());
    assert_eq!(rig.raw(&part(0..800, 0x2000)), Verdict::Transmit);
    let sent = rig.sent();
    let offsets: Vec<_> = sent.iter().map(|frame| frame[21]).collect();
    assert_eq!(offsets, [0, 100]);
    assert!(sent.iter().all(|frame| ipv4_of(frame).get_source() == VIP));
}

#[test]
fn full_nat_leaves_a_row_of_taken_ports_behind() {
    let mut table = nat_table();
    table.connections_max = 10_000;
    let mut rig = Rig::with(table, 10, 10_000);
    rig.lease(1, at(3_600_000));
    rig.tick();
    rig.resolve_neighbours();
    let first = rig.forwarder.pipeline.affinity.exclusive.nat.next_port;
    let taken: Vec<_> = (1..=3000)
        .map(|n| {
            let binding = Binding {
                server: ServerId(3),
                source_port: NonZeroU16::new(first + n),
            };
            ConnectionChange::Open(key(n, 70), binding)
        })
        .collect();
    rig.commit(&taken);
    assert_eq!(rig.tcp(9999, FULL, SYN), Verdict::Held);
}

#[test]
fn the_gateway_and_the_nat_source_are_announced() {
    let mut rig = rig();
    for address in [GATEWAY, SOURCE] {
        let asker = (SERVER_MAC, SERVER);
        let request = who_has(address, SERVER_MAC, SERVER);
        assert_eq!(rig.raw(&request), Verdict::Replied);
        let reply = arp((ATM, SERVER_MAC), 2, (ATM, address), asker);
        assert_eq!(rig.sent(), [reply]);
    }
}

#[test]
fn a_server_can_ping_its_gateway_and_a_vip_with_fragments() {
    let mut rig = rig();
    for address in [GATEWAY, VIP] {
        let ping = Packet::icmp(SERVER, address, 8, 0, [1, 2, 3, 4], &[7; 2000]);
        for fragment in fragments::in_three(&ping) {
            assert_eq!(rig.raw(&fragment.frame(SERVER_MAC, ATM)), Verdict::Replied);
        }
    }
}

#[test]
fn two_recorded_connections_that_a_server_cannot_tell_apart_are_counted() {
    let mut rig = rig();
    let binding = Binding {
        server: ServerId(3),
        source_port: NonZeroU16::new(5000),
    };
    rig.commit(&[
        ConnectionChange::Open(key(9, 70), binding),
        ConnectionChange::Open(key(10, 70), binding),
    ]);
    assert_eq!(rig.counters().event(Event::NatCollision), 1);
}
