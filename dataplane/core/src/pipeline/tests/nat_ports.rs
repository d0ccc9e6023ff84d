//! Tests of NAT to another port, over both IP versions and protocols, with and without full NAT.

use std::net::SocketAddr;

use model::connections::Binding;

use super::ipv6::{CLIENT6, SERVER6, SERVER6_MAC, VIP6, table6};
use super::nat::{SERVER, SERVER_MAC, SOURCE};
use super::*;

/// The ports of two services. The first has both servers, and the second only the first server.
const WEB: u16 = 8;
const API: u16 = 9;
/// The ports of the two servers, which run on the same host.
const PORTS: [u16; 2] = [8080, 8081];

/// The source and the destination of a packet.
type Ends = [SocketAddr; 2];

#[derive(Clone, Copy, Debug)]
struct Variant {
    protocol: Protocol,
    vip: IpAddr,
    client: IpAddr,
    server: IpAddr,
    server_mac: MacAddr,
    source: Option<IpAddr>,
}

fn variants() -> Vec<Variant> {
    let mut all = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        for is_full in [false, true] {
            all.push(Variant {
                protocol,
                vip: VIP.into(),
                client: CLIENT.into(),
                server: SERVER.into(),
                server_mac: SERVER_MAC,
                source: is_full.then(|| SOURCE.into()),
            });
            all.push(Variant {
                protocol,
                vip: VIP6.into(),
                client: CLIENT6.into(),
                server: SERVER6.into(),
                server_mac: SERVER6_MAC,
                source: is_full.then(|| "2001:db8::90".parse().unwrap()),
            });
        }
    }
    all
}

impl Variant {
    fn table(self) -> ForwardingTable {
        let mut table = table6();
        table.vips.extend(self.source);
        for (id, port) in (20..).zip(PORTS) {
            table.servers.push(RealServer {
                source: self.source,
                port: Some(port),
                ..real_server(id, self.server, ForwardingMethod::Nat)
            });
        }
        for (port, servers) in [(WEB, 20..22), (API, 20..21)] {
            let servers: model::SharedList<_> = servers.map(ServerId).collect();
            let service = VirtualService {
                id: VirtualServiceId(port),
                vip: self.vip,
                protocol: self.protocol,
                ports: port.into(),
                replication: Replication::Quorum,
                share: servers.iter().map(|server| (*server, 1)).collect(),
                offering: servers.clone(),
                serving: servers,
                ..table.services[0].clone()
            };
            table.services.push(service);
        }
        table
    }

    fn rig(self) -> Rig {
        let mut rig = Rig::active6();
        rig.install(self.table());
        rig
    }

    /// Builds a frame without MAC addresses. If `forwarded` is set, the TTL is decremented.
    fn segment(self, ends: Ends, flags: u8, forwarded: bool) -> Vec<u8> {
        let (hops, none) = (u8::from(forwarded), MacAddr::ZERO);
        match ends {
            [SocketAddr::V4(from), SocketAddr::V4(to)] => {
                let [from, to] = [from, to].map(|end| (*end.ip(), end.port()));
                let packet = match self.protocol {
                    Protocol::Tcp => Packet::tcp(from, to, flags, b""),
                    Protocol::Udp => Packet::udp(from, to, b"odd"),
                };
                packet.with(|p| p.ttl -= hops).frame(none, none)
            }
            [SocketAddr::V6(from), SocketAddr::V6(to)] => {
                let [from, to] = [from, to].map(|end| (*end.ip(), end.port()));
                let packet = match self.protocol {
                    Protocol::Tcp => Packet6::tcp(from, to, flags, b""),
                    Protocol::Udp => Packet6::udp(from, to, b"odd"),
                };
                packet.with(|p| p.hops -= hops).frame(none, none)
            }
            mixed => panic!("{mixed:?}"),
        }
    }

    /// Builds a "packet too big" error from `sender` about a packet between `ends`.
    fn error(self, sender: IpAddr, ends: Ends, forwarded: bool) -> Vec<u8> {
        let (hops, none) = (u8::from(forwarded), MacAddr::ZERO);
        let quote = &self.segment(ends, ACK, false)[14..];
        match (sender, ends[0].ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => Packet::icmp(from, to, 3, 4, [0, 0, 5, 0], quote)
                .with(|p| p.ttl -= hops)
                .frame(none, none),
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                Packet6::icmp(from, to, 2, 0, [0, 0, 5, 0], quote)
                    .with(|p| p.hops -= hops)
                    .frame(none, none)
            }
            mixed => panic!("{mixed:?}"),
        }
    }

    /// Returns the source and destination of a client's packet before and after NAT.
    fn ends(self, key: ConnectionKey, binding: Binding) -> (Ends, Ends) {
        let client = SocketAddr::new(self.client, key.port);
        let source = self.source.zip(binding.source_port);
        let source = source.map_or(client, |(source, port)| (source, port.get()).into());
        let port = PORTS[usize::from(binding.server.0 - 20)];
        (
            [client, (self.vip, key.vip_port).into()],
            [source, (self.server, port).into()],
        )
    }

    fn first_frame(self, from: u16, to: u16) -> Vec<u8> {
        let ends = [(self.client, from), (self.vip, to)].map(SocketAddr::from);
        between(ROUTER, ATM, self.segment(ends, SYN, false))
    }

    /// Opens a connection, and checks its first packet.
    fn open(self, rig: &mut Rig, from: u16, to: u16) -> (ConnectionKey, Binding) {
        assert_eq!(rig.raw(&self.first_frame(from, to)), Verdict::Held);
        let (key, binding) = *rig.out.opened.last().unwrap();
        rig.sent();
        rig.record();
        let first = self.segment(self.ends(key, binding).1, SYN, true);
        assert_eq!(rig.sent(), [between(ATM, self.server_mac, first)]);
        (key, binding)
    }

    /// Checks a packet in each direction, and returns the two frames as they were received.
    fn exchange(self, rig: &mut Rig, (key, binding): (ConnectionKey, Binding)) -> [Vec<u8>; 2] {
        let (outside, inside) = self.ends(key, binding);
        let ways = [
            (ROUTER, outside, self.server_mac, inside),
            (self.server_mac, back(inside), ROUTER, back(outside)),
        ];
        ways.map(|(sender, received, next_hop, sent)| {
            let frame = between(sender, ATM, self.segment(received, ACK, false));
            assert_eq!(rig.raw(&frame), Verdict::Transmit, "{self:?}");
            let expected = between(ATM, next_hop, self.segment(sent, ACK, true));
            assert_eq!(rig.sent(), [expected], "{self:?}");
            frame
        })
    }
}

fn back([from, to]: Ends) -> Ends {
    [to, from]
}

fn between(from: MacAddr, to: MacAddr, frame: Vec<u8>) -> Vec<u8> {
    [&to.0[..], &from.0, &frame[12..]].concat()
}

#[test]
fn both_ports_of_a_host_are_served_by_the_core_and_by_the_kernel() {
    for variant in variants() {
        let mut rig = variant.rig();
        // The second client uses the same port number as one of the servers.
        let connections = [1, PORTS[1]].map(|port| variant.open(&mut rig, port, WEB));
        assert_ne!(connections[0].1.server, connections[1].1.server);
        rig.now = rig.now + Duration::from_secs(2);
        for connection in connections {
            for frame in variant.exchange(&mut rig, connection) {
                let is_offloaded = rig.is_offloaded(&frame);
                assert_eq!(is_offloaded, KernelOracle::is_there(), "{variant:?}");
            }
        }
        rig.replace(Replacement::new(Default::default(), []));
        rig.revoke_lease();
        rig.forwarder.pipeline.flows.connections.forget_unrecorded();
        rig.tick();
        assert!(!rig.is_offloaded(&variant.first_frame(1, WEB)));
        assert_eq!(rig.oracle.take_bindings(), 0, "{variant:?}");
    }
}

#[test]
fn a_successor_translates_the_connections_that_it_inherits() {
    for variant in variants() {
        let (key, binding) = variant.open(&mut variant.rig(), 1, WEB);
        let mut successor = variant.rig();
        successor.commit(&[ConnectionChange::Open(key, binding)]);
        variant.exchange(&mut successor, (key, binding));
    }
}

#[test]
fn errors_quote_the_port_that_their_recipient_knows() {
    for variant in variants() {
        let mut rig = variant.rig();
        let (key, binding) = variant.open(&mut rig, 1, WEB);
        let (outside, inside) = variant.ends(key, binding);
        let mac = variant.server_mac;

        let received = variant.error(variant.client, back(outside), false);
        assert_eq!(rig.raw(&between(ROUTER, ATM, received)), Verdict::Transmit);
        let sent = variant.error(variant.client, back(inside), true);
        assert_eq!(rig.sent(), [between(ATM, mac, sent)], "{variant:?}");

        let received = variant.error(variant.server, inside, false);
        assert_eq!(rig.raw(&between(mac, ATM, received)), Verdict::Transmit);
        let sent = variant.error(variant.vip, outside, true);
        assert_eq!(rig.sent(), [between(ATM, ROUTER, sent)], "{variant:?}");
    }
}

#[test]
fn two_services_that_lead_to_one_port_never_share_a_five_tuple() {
    for variant in variants() {
        let mut rig = variant.rig();
        let first = variant.open(&mut rig, 1, API);
        variant.exchange(&mut rig, first);
        // The scheduler picks the same server. On a NAT collision, the other server is used.
        let second = variant.open(&mut rig, 1, WEB);
        assert_eq!(second.1.server == first.1.server, variant.source.is_some());
        variant.exchange(&mut rig, second);
        variant.exchange(&mut rig, first);

        let mut rig = variant.rig();
        let first = variant.open(&mut rig, 1, WEB);
        variant.exchange(&mut rig, first);
        if variant.source.is_none() {
            let verdict = rig.raw(&variant.first_frame(1, API));
            assert_eq!(verdict, drop(DropReason::NatCollision), "{variant:?}");
            rig.sent();
            variant.exchange(&mut rig, first);
        }
    }
}

#[test]
fn only_the_first_fragment_has_a_port_to_translate() {
    let is_plain_udp = |it: &Variant| it.protocol == Protocol::Udp && it.source.is_none();
    let variant = variants().into_iter().find(is_plain_udp).unwrap();
    let mut rig = variant.rig();
    variant.open(&mut rig, 1, API);
    let cut = |from, to| {
        let whole = Packet::udp(from, to, &[7; 1500]);
        [(0..800, 0x2000), (800..1508, 100)].map(|(range, fragment)| {
            let payload = whole.payload[range].to_vec();
            let part = whole.clone();
            part.with(|p| (p.fragment, p.payload) = (fragment, payload))
        })
    };
    let (client, vip, server) = ((CLIENT, 1), (VIP, API), (SERVER, PORTS[0]));
    for (sender, received, next_hop, sent) in [
        (ROUTER, cut(client, vip), SERVER_MAC, cut(client, server)),
        (SERVER_MAC, cut(server, client), ROUTER, cut(vip, client)),
    ] {
        for (received, sent) in received.into_iter().zip(sent) {
            assert_eq!(rig.raw(&received.frame(sender, ATM)), Verdict::Transmit);
            assert_eq!(rig.sent(), [nat::onward(sent, next_hop)]);
        }
    }
}

#[test]
fn a_backup_expects_early_replies_from_the_servers_ports() {
    for variant in variants() {
        let rig = variant.rig();
        let table = &rig.forwarder.pipeline.routing.table;
        let serves = |port| table.serves_port(variant.server, variant.protocol, port);
        assert_eq!([PORTS[0], PORTS[1], WEB].map(serves), [true, true, false]);
    }
}

#[test]
fn a_service_may_name_the_port_of_its_servers() {
    for variant in variants() {
        let mut table = variant.table();
        table
            .servers
            .iter_mut()
            .for_each(|server| server.port = None);
        let service = table.services.last_mut().unwrap();
        service.server_port = Some(PORTS[0]);
        let mut rig = Rig::active6();
        rig.install(table);
        let connection = variant.open(&mut rig, 1, API);
        rig.now = rig.now + Duration::from_secs(2);
        variant.exchange(&mut rig, connection);
    }
}
