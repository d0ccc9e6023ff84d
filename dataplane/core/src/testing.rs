//! Frame builders, table entries and a recording sink for tests.
//!
//! `pnet_packet` lays out the headers and computes the checksums, so the frames share no code
//! with the parser under test.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use conf::{ForwardingMethod, Ports, Protocol, Replication, Scheduler};
use model::Instant;
use model::connections::ecmp::EcmpChange;
use model::connections::phase::Update;
use model::connections::{Binding, ConnectionChange, ConnectionKey};
use model::ids::{NodeId, ServerId, VirtualServiceId};
use model::notes::{Collection, Notebook, Voters};
use pnet_packet::arp::{ArpHardwareTypes, ArpOperation, MutableArpPacket};
use pnet_packet::ethernet::{EtherType, EtherTypes, MutableEthernetPacket};
use pnet_packet::ip::IpNextHeaderProtocol;
use pnet_packet::ipv4::{self, MutableIpv4Packet};
use pnet_packet::ipv6::MutableIpv6Packet;
use pnet_packet::tcp::MutableTcpPacket;
pub use pnet_packet::tcp::TcpFlags::{ACK, CWR, FIN, PSH, RST, SYN};
use pnet_packet::udp::MutableUdpPacket;
use pnet_packet::util;

use crate::{
    Checksum, DatagramKey, Forwarder, IfaceId, MacAddr, NetworkSet, Offload, RealServer, Sink,
    VirtualService,
};

const FITS: &str = "the buffer has room for the header";

/// A sink that records all output.
#[derive(Clone, Debug, Default)]
pub struct Recorder {
    /// The transmitted frames.
    pub frames: Vec<Vec<u8>>,
    /// The interface of each frame in `frames`.
    pub ifaces: Vec<IfaceId>,
    /// The packets delivered to the local stack.
    pub delivered: Vec<Vec<u8>>,
    /// The frames relayed to another ATM.
    pub relayed: Vec<Vec<u8>>,
    /// The length of `frames` when the last frame was relayed.
    pub relayed_after: usize,
    /// The requested open records.
    pub opened: Vec<(ConnectionKey, Binding)>,
    /// The requested close records.
    pub closed: Vec<ConnectionKey>,
    /// The requested updates of phases.
    pub updated: Vec<(ConnectionKey, Update)>,
    /// The requested ECMP record changes, each with the latest version of the hash table.
    pub shared: Vec<(ConnectionKey, EcmpChange, u32)>,
    /// The datagrams that the forwarder asked the other ATMs to look up.
    pub datagrams: Vec<DatagramKey>,
    /// The requested changes to sticky clients.
    pub clients: Vec<ConnectionChange>,
    /// The services whose removed servers may go, each with the version of the hash tables.
    pub settled: Vec<(VirtualServiceId, u32)>,
    /// The requests to commit a service's hash table, with its version.
    pub hash_commits: Vec<(VirtualServiceId, u32)>,
    /// The requests to mark a service as hashed.
    pub marked: Vec<VirtualServiceId>,
    /// The requests to watch a hashed server.
    pub watched: Vec<(VirtualServiceId, ServerId)>,
    /// Set this to simulate a full replicator queue.
    pub full: bool,
}

impl Sink for Recorder {
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        self.frames.push([head, body].concat());
        self.ifaces.push(iface);
    }

    fn deliver(&mut self, head: &[u8], body: &[u8]) {
        self.delivered.push([head, body].concat());
    }

    fn relay(&mut self, _iface: IfaceId, head: &[u8], body: &[u8]) {
        self.relayed.push([head, body].concat());
        self.relayed_after = self.frames.len();
    }

    fn share(&mut self, key: ConnectionKey, change: EcmpChange, seen: u32) -> bool {
        enqueue(&mut self.shared, (key, change, seen), self.full)
    }

    fn find_datagram(&mut self, key: DatagramKey) -> bool {
        enqueue(&mut self.datagrams, key, self.full)
    }

    fn watch(&mut self, service: VirtualServiceId, server: ServerId) -> bool {
        enqueue(&mut self.watched, (service, server), self.full)
    }

    fn mark_hashed(&mut self, service: VirtualServiceId) -> bool {
        enqueue(&mut self.marked, service, self.full)
    }

    fn commit_hash_table(&mut self, service: VirtualServiceId, version: u32) -> bool {
        enqueue(&mut self.hash_commits, (service, version), self.full)
    }

    fn write(&mut self, change: ConnectionChange) -> bool {
        match change {
            ConnectionChange::Open(key, binding) => {
                enqueue(&mut self.opened, (key, binding), self.full)
            }
            ConnectionChange::Close(key) => enqueue(&mut self.closed, key, self.full),
            ConnectionChange::Update(key, update) => {
                enqueue(&mut self.updated, (key, update), self.full)
            }
            ConnectionChange::Settle(service, seen) => {
                enqueue(&mut self.settled, (service, seen), self.full)
            }
            ConnectionChange::Unstick(_)
            | ConnectionChange::Stick(..)
            | ConnectionChange::ClientServer(..)
            | ConnectionChange::Ecmp(..) => enqueue(&mut self.clients, change, self.full),
        }
    }
}

/// Has a lone voter take a forwarder's next batch of notes, confirm it, and answer its collection.
/// Returns false if there is no batch.
pub fn confirm_notes(
    forwarder: &mut Forwarder,
    notebook: &mut Notebook,
    now: Instant,
    out: &mut impl Sink,
) -> bool {
    if !forwarder.has_notes() {
        return false;
    }
    let batch = forwarder.take_notes();
    for item in batch.items {
        notebook.write(item, 0);
    }
    if let Some((ticket, services)) = batch.wanted {
        let services = services.into_iter().collect();
        let answer = notebook.read(&services);
        let mut collection = Collection::new(services, Voters::default());
        collection.add(NodeId(1), answer);
        forwarder.inherit_notes(ticket, collection.finish());
    }
    forwarder.confirm_notes(batch.serial, false, now, out);
    true
}

/// Queues a request unless the queue is `full`, and returns whether it did.
fn enqueue<T>(queue: &mut Vec<T>, request: T, full: bool) -> bool {
    if !full {
        queue.push(request);
    }
    !full
}

/// Returns an unreplicated round-robin service. `share` lists its servers with their weights.
pub fn virtual_service(
    id: u16,
    vip: impl Into<IpAddr>,
    protocol: Protocol,
    ports: impl Into<Ports>,
    share: &[(u16, u16)],
) -> VirtualService {
    let share = share.iter().map(|&(id, weight)| (ServerId(id), weight));
    VirtualService {
        id: VirtualServiceId(id),
        vip: vip.into(),
        protocol,
        ports: ports.into(),
        former_ports: Default::default(),
        former_allow: NetworkSet::default(),
        server_port: None,
        outbound: false,
        per_packet: false,
        hashing: Default::default(),
        scheduler: Scheduler::Wrr,
        replication: Replication::None,
        needs_quorum: false,
        is_shared: false,
        has_retired: false,
        silent: false,
        share: share.clone().collect(),
        reset: vec![].into(),
        max_per_client: None,
        limits: vec![].into(),
        allow: NetworkSet::default(),
        passive_checks: false,
        logs_one_in: None,
        slow_start: None,
        returned_ms: Default::default(),
        idle_timeout: None,
        offering: share.clone().map(|(id, _)| id).collect(),
        serving: share.map(|(id, _)| id).collect(),
    }
}

/// Returns a server on the link of the first interface.
pub fn real_server(id: u16, address: impl Into<IpAddr>, method: ForwardingMethod) -> RealServer {
    let address = address.into();
    RealServer {
        id: ServerId(id),
        address,
        next_hop: Some(address.into()),
        here: false,
        method,
        source: None,
        port: None,
    }
}

/// A builder for an IPv4 packet.
#[derive(Clone, Debug)]
pub struct Packet {
    pub tos: u8,
    pub id: u16,
    /// The flags and the fragment offset as one word. Don't Fragment is 0x4000.
    pub fragment: u16,
    pub ttl: u8,
    pub protocol: u8,
    pub source: Ipv4Addr,
    pub destination: Ipv4Addr,
    /// IP options, a multiple of 4 bytes.
    pub options: Vec<u8>,
    pub payload: Vec<u8>,
}

impl Packet {
    /// Wraps a raw payload in a header with DF set, TTL 61 and identification 0x1234.
    pub fn new(source: Ipv4Addr, destination: Ipv4Addr, protocol: u8, payload: Vec<u8>) -> Self {
        Self {
            tos: 0,
            id: 0x1234,
            fragment: 0x4000,
            ttl: 61,
            protocol,
            source,
            destination,
            options: Vec::new(),
            payload,
        }
    }

    /// Builds a TCP segment with a valid checksum.
    pub fn tcp(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), flags: u8, data: &[u8]) -> Self {
        Self::new(from.0, to.0, 6, tcp(from.1, to.1, flags, data)).with(Self::set_tcp_checksum)
    }

    /// Builds a UDP datagram with a valid checksum.
    pub fn udp(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), data: &[u8]) -> Self {
        Self::new(from.0, to.0, 17, udp(from.1, to.1, data)).with(|packet| packet.seal(6))
    }

    /// Builds an ICMP message with a valid checksum. `rest` is the second word of its header.
    pub fn icmp(
        source: Ipv4Addr,
        destination: Ipv4Addr,
        kind: u8,
        code: u8,
        rest: [u8; 4],
        data: &[u8],
    ) -> Self {
        let mut message = [&[kind, code, 0, 0], &rest[..], data].concat();
        let checksum = util::checksum(&message, 1);
        set_word(&mut message, 2, checksum);
        Self::new(source, destination, 1, message)
    }

    /// Encapsulates this packet the way the ATM must (RFC 2003).
    pub fn in_tunnel(&self, source: Ipv4Addr, destination: Ipv4Addr, id: u16) -> Self {
        let outer = Self::new(source, destination, 4, self.bytes());
        Self {
            tos: self.tos,
            id,
            fragment: self.fragment & 0x4000,
            ttl: 64,
            ..outer
        }
    }

    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    pub fn set_tcp_checksum(&mut self) {
        self.seal(16);
    }

    /// Leaves the TCP checksum for the device to complete, as a local stack does. Returns the
    /// offload metadata.
    pub fn set_partial_checksum(&mut self) -> Offload {
        let pseudo = !self.checksum(&vec![0; self.payload.len()], 0);
        set_word(&mut self.payload, 16, pseudo);
        partial(34 + self.options.len(), 16)
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = [&[0; 20][..], &self.options, &self.payload].concat();
        let (len, [flags, _]) = (length(bytes.len()), self.fragment.to_be_bytes());
        let mut ip = MutableIpv4Packet::new(&mut bytes).expect(FITS);
        ip.set_version(4);
        ip.set_header_length(u8::try_from(5 + self.options.len() / 4).unwrap_or(15));
        ip.set_dscp(self.tos >> 2);
        ip.set_ecn(self.tos & 3);
        ip.set_total_length(len);
        ip.set_identification(self.id);
        ip.set_flags(flags >> 5);
        ip.set_fragment_offset(self.fragment & 0x1fff);
        ip.set_ttl(self.ttl);
        ip.set_next_level_protocol(IpNextHeaderProtocol(self.protocol));
        ip.set_source(self.source);
        ip.set_destination(self.destination);
        ip.set_checksum(ipv4::checksum(&ip.to_immutable()));
        bytes
    }

    pub fn frame(&self, source: MacAddr, destination: MacAddr) -> Vec<u8> {
        ethernet(source, destination, EtherTypes::Ipv4.0, &self.bytes())
    }

    /// Writes the transport checksum at this offset of the payload.
    pub fn seal(&mut self, at: usize) {
        let checksum = self.checksum(&self.payload, at);
        set_word(&mut self.payload, at, checksum);
    }

    /// Returns the transport checksum of `data`, whose checksum field is at offset `at`.
    fn checksum(&self, data: &[u8], at: usize) -> u16 {
        let protocol = IpNextHeaderProtocol(self.protocol);
        util::ipv4_checksum(data, at / 2, &[], &self.source, &self.destination, protocol)
    }
}

/// A builder for an IPv6 packet.
#[derive(Clone, Debug)]
pub struct Packet6 {
    /// The traffic class.
    pub class: u8,
    /// The hop limit.
    pub hops: u8,
    /// The Next Header field of the fixed header.
    pub next: u8,
    pub source: Ipv6Addr,
    pub destination: Ipv6Addr,
    /// Complete extension headers. Checksums are right only if there is at most one.
    pub extensions: Vec<u8>,
    pub payload: Vec<u8>,
}

impl Packet6 {
    /// Wraps a raw payload in a header with hop limit 61.
    pub fn new(source: Ipv6Addr, destination: Ipv6Addr, next: u8, payload: Vec<u8>) -> Self {
        Self {
            class: 0,
            hops: 61,
            next,
            source,
            destination,
            extensions: Vec::new(),
            payload,
        }
    }

    /// Builds a TCP segment with a valid checksum.
    pub fn tcp(from: (Ipv6Addr, u16), to: (Ipv6Addr, u16), flags: u8, data: &[u8]) -> Self {
        Self::new(from.0, to.0, 6, tcp(from.1, to.1, flags, data)).sealed(16)
    }

    /// Builds a UDP datagram with a valid checksum.
    pub fn udp(from: (Ipv6Addr, u16), to: (Ipv6Addr, u16), data: &[u8]) -> Self {
        Self::new(from.0, to.0, 17, udp(from.1, to.1, data)).sealed(6)
    }

    /// Builds an ICMPv6 message with a valid checksum. `rest` is the second word of its header.
    pub fn icmp(
        source: Ipv6Addr,
        destination: Ipv6Addr,
        kind: u8,
        code: u8,
        rest: [u8; 4],
        data: &[u8],
    ) -> Self {
        let message = [&[kind, code, 0, 0], &rest[..], data].concat();
        Self::new(source, destination, 58, message).sealed(2)
    }

    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// Writes the transport checksum at offset `at` of the payload.
    #[must_use]
    pub fn sealed(mut self, at: usize) -> Self {
        let checksum = self.checksum(&self.payload, at);
        set_word(&mut self.payload, at, checksum);
        self
    }

    /// Leaves the checksum at payload offset `at` for the device to complete. Returns the offload
    /// metadata.
    pub fn set_partial_checksum(&mut self, at: u16) -> Offload {
        let pseudo = !self.checksum(&vec![0; self.payload.len()], 0);
        set_word(&mut self.payload, at.into(), pseudo);
        partial(54 + self.extensions.len(), at)
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = [&[0; 40][..], &self.extensions, &self.payload].concat();
        let mut ip = MutableIpv6Packet::new(&mut bytes).expect(FITS);
        ip.set_version(6);
        ip.set_traffic_class(self.class);
        ip.set_payload_length(length(self.extensions.len() + self.payload.len()));
        ip.set_next_header(IpNextHeaderProtocol(self.next));
        ip.set_hop_limit(self.hops);
        ip.set_source(self.source);
        ip.set_destination(self.destination);
        bytes
    }

    pub fn frame(&self, source: MacAddr, destination: MacAddr) -> Vec<u8> {
        ethernet(source, destination, EtherTypes::Ipv6.0, &self.bytes())
    }

    fn checksum(&self, data: &[u8], at: usize) -> u16 {
        let protocol = IpNextHeaderProtocol(*self.extensions.first().unwrap_or(&self.next));
        util::ipv6_checksum(data, at / 2, &[], &self.source, &self.destination, protocol)
    }
}

/// Builds a neighbour solicitation (`kind` 135) or advertisement (136) with an optional link-layer
/// address (RFC 4861 §4.3, §4.4).
pub fn neighbour(
    link: (MacAddr, MacAddr),
    kind: u8,
    flags: u8,
    addresses: (Ipv6Addr, Ipv6Addr),
    target: Ipv6Addr,
    option: Option<MacAddr>,
) -> Vec<u8> {
    let mut data = target.octets().to_vec();
    if let Some(mac) = option {
        data.extend([kind - 134, 1]);
        data.extend(mac.0);
    }
    Packet6::icmp(addresses.0, addresses.1, kind, 0, [flags, 0, 0, 0], &data)
        .with(|packet| packet.hops = 255)
        .frame(link.0, link.1)
}

pub fn ethernet(source: MacAddr, destination: MacAddr, ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let mut bytes = [&[0; 14][..], payload].concat();
    let mut frame = MutableEthernetPacket::new(&mut bytes).expect(FITS);
    frame.set_destination(destination.0.into());
    frame.set_source(source.0.into());
    frame.set_ethertype(EtherType(ethertype));
    bytes
}

/// Builds an ARP request (`operation` 1) or reply (2) (RFC 826).
pub fn arp(
    link: (MacAddr, MacAddr),
    operation: u8,
    sender: (MacAddr, Ipv4Addr),
    target: (MacAddr, Ipv4Addr),
) -> Vec<u8> {
    let mut bytes = [0; 28];
    let mut arp = MutableArpPacket::new(&mut bytes).expect(FITS);
    arp.set_hardware_type(ArpHardwareTypes::Ethernet);
    arp.set_protocol_type(EtherTypes::Ipv4);
    arp.set_hw_addr_len(6);
    arp.set_proto_addr_len(4);
    arp.set_operation(ArpOperation(operation.into()));
    arp.set_sender_hw_addr(sender.0.0.into());
    arp.set_sender_proto_addr(sender.1);
    arp.set_target_hw_addr(target.0.0.into());
    arp.set_target_proto_addr(target.1);
    ethernet(link.0, link.1, EtherTypes::Arp.0, &bytes)
}

fn tcp(from: u16, to: u16, flags: u8, data: &[u8]) -> Vec<u8> {
    let mut bytes = [&[0; 20][..], data].concat();
    let mut tcp = MutableTcpPacket::new(&mut bytes).expect(FITS);
    tcp.set_source(from);
    tcp.set_destination(to);
    tcp.set_sequence(0x0102_0304);
    tcp.set_data_offset(5);
    tcp.set_flags(flags);
    tcp.set_window(0x7210);
    bytes
}

fn udp(from: u16, to: u16, data: &[u8]) -> Vec<u8> {
    let mut bytes = [&[0; 8][..], data].concat();
    let mut udp = MutableUdpPacket::new(&mut bytes).expect(FITS);
    udp.set_source(from);
    udp.set_destination(to);
    udp.set_length(length(8 + data.len()));
    bytes
}

fn partial(start: usize, offset: u16) -> Offload {
    let start = length(start);
    Offload {
        checksum: Checksum::Partial { start, offset },
        ..Offload::default()
    }
}

fn set_word(bytes: &mut [u8], at: usize, word: u16) {
    bytes[at..at + 2].copy_from_slice(&word.to_be_bytes());
}

fn length(len: usize) -> u16 {
    u16::try_from(len).unwrap_or(u16::MAX)
}
