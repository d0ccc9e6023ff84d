//! Generates many flows of small UDP packets, or SYNs, through a raw socket.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use chaos_tests::observer::RawPort;
use pnet_packet::ip::IpNextHeaderProtocol;
use pnet_packet::ip::IpNextHeaderProtocols::{Tcp, Udp};
use pnet_packet::ipv4::{self, Ipv4Flags, MutableIpv4Packet};
use pnet_packet::tcp::{self, MutableTcpPacket, TcpFlags, TcpOption};
use pnet_packet::udp::{self, MutableUdpPacket};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto, sendto, socket};

use super::cpu::CpuTimes;
use super::sockets::GREET;
use crate::rig::{Rig, Route, new_client};

pub(crate) const FLOWS: u32 = 100_000;

/// The send rates for open flows and for new flows, in packets per second.
const RATE: u32 = 100_000;
const NEW_RATE: u32 = 20_000;

/// A flow counts as established once a packet arrives this long after its first packet.
pub(crate) const EXCHANGE: Duration = Duration::from_millis(2100);
/// The number of flows opened per batch. Flows that are not yet established may fill at most a
/// quarter of the table.
const GROUP: u32 = 150_000;

/// The maximum number of packets sent without a pause.
const BURST: u32 = 200;

/// Established flows on one route, numbered from 0.
pub(crate) struct Flows<'a> {
    rig: &'a Rig,
    route: Route,
    count: u32,
    /// Packets per second. Must be well below what the machine can forward.
    pub(crate) rate: u32,
}

impl<'a> Flows<'a> {
    pub(crate) const fn none(rig: &'a Rig, route: Route) -> Self {
        Self {
            rig,
            route,
            count: 0,
            rate: RATE,
        }
    }

    pub(crate) fn open(rig: &'a Rig, route: Route) -> Self {
        Self::none(rig, route).grow_to(FLOWS)
    }

    pub(crate) fn grow_to(self, count: u32) -> Self {
        for first in (self.count..count).step_by(GROUP as usize) {
            let (send, begun) = (self.sender(first..count.min(first + GROUP)), Instant::now());
            if self.route.next_hop.is_none() {
                send(self.rate * 2 / 3);
                sleep(EXCHANGE.saturating_sub(begun.elapsed()));
            }
            send(self.rate * 2 / 3);
        }
        Self { count, ..self }
    }

    /// Returns the CPU time of the whole machine for each packet that arrives, in µs.
    pub(crate) fn cpu_per_packet(&self) -> f64 {
        // A large prime stride visits every flow, and keeps consecutive flows far apart.
        let flow = |at| u32::try_from(u64::from(at) * 7_368_787 % u64::from(self.count)).unwrap();
        let send = self.sender((0..2 * self.rate).map(flow));
        self.cpu_per_arrival(send, 2 * self.rate)
    }

    /// Like [`Self::cpu_per_packet`], for SYNs of new clients during one second.
    pub(crate) fn cpu_per_syn(&self) -> f64 {
        self.cpu_per_syn_during(1, || ())
    }

    /// Like [`Self::cpu_per_syn`] for longer, and with the time of `clean_up` afterwards.
    pub(crate) fn cpu_per_syn_during(&self, seconds: u32, clean_up: impl Fn()) -> f64 {
        let send = self.warm_syn_sender(self.rate * seconds);
        let work = |rate| {
            send(rate);
            clean_up();
        };
        self.cpu_per_arrival(work, self.rate * seconds)
    }

    /// Like [`Self::cpu_per_packet`], for the first datagrams of new flows during one second. The
    /// flows of the second before make the service busy, and fill the table's share of exchanges.
    pub(crate) fn cpu_per_new_flow(&self) -> f64 {
        let send = self.sender(self.rate..2 * self.rate);
        self.sender(0..self.rate)(self.rate);
        self.cpu_per_arrival(send, self.rate)
    }

    /// Returns a function that sends the client's segments of `count` short connections: a SYN, an
    /// ACK, a FIN and an ACK. It takes the rate in segments per second.
    pub(crate) fn connection_sender(&self, count: u32) -> impl Fn(u32) + use<> {
        let (to, ack) = (self.route.address, TcpFlags::ACK);
        let steps = [
            (TcpFlags::SYN, 0),
            (ack, 1),
            (TcpFlags::FIN | ack, 1),
            (ack, 2),
        ];
        let clients = (0..count).map(|_| new_client());
        let segments = clients.flat_map(|from| steps.map(|step| segment(from, to, step)));
        self.packet_sender(segments.collect())
    }

    /// Returns how many SYNs arrive in a second while one thread sends as fast as it can.
    pub(crate) fn syn_rate(&self) -> f64 {
        let send = self.warm_syn_sender(150_000);
        let (before, begun) = (self.arrived(), Instant::now());
        send(u32::MAX);
        (self.arrived() - before) / begun.elapsed().as_secs_f64()
    }

    /// Like [`Self::syn_sender`], but first sends SYNs for 200 ms to switch the service to hashing.
    fn warm_syn_sender(&self, count: u32) -> impl Fn(u32) + use<> {
        let send = self.syn_sender(count);
        self.syn_sender(self.rate / 5)(self.rate);
        send
    }

    fn cpu_per_arrival(&self, send: impl Fn(u32), sent: u32) -> f64 {
        let before = self.arrived();
        let busy = CpuTimes::during(|| send(self.rate)).total();
        let arrived = self.arrived() - before;
        assert!(
            arrived > f64::from(sent / 100),
            "{arrived} of {sent} packets arrived by {}",
            self.route.name
        );
        busy / arrived
    }

    /// Opens more flows during `work`. The packets go through the client's kernel, so that they
    /// reach the new active ATM after a failover.
    pub(crate) fn open_more_during<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let open = || socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW));
        let raw = self.rig.lab().in_netns("client", open).unwrap().unwrap();
        let to = SocketAddrV4::new(self.route.address, 0);
        thread::scope(|scope| {
            let work = scope.spawn(work);
            let new = (self.count..self.count + 4 * FLOWS).take_while(|_| !work.is_finished());
            for flow in pace(new, NEW_RATE) {
                sendto(&raw, &self.packet(flow), SendFlags::empty(), &to).unwrap();
            }
            work.join().unwrap()
        })
    }

    /// Returns a function that sends one packet of each flow, at a given rate per second.
    pub(crate) fn sender<I: Iterator<Item = u32>>(&self, flows: I) -> impl Fn(u32) + use<I> {
        self.packet_sender(flows.map(|flow| self.packet(flow)).collect())
    }

    /// Returns a function that sends the SYNs of `count` new clients, at a given rate per second.
    pub(crate) fn syn_sender(&self, count: u32) -> impl Fn(u32) + use<> {
        let syn = |_| segment(new_client(), self.route.address, (TcpFlags::SYN, 0));
        self.packet_sender((0..count).map(syn).collect())
    }

    fn packet_sender(&self, packets: Vec<Vec<u8>>) -> impl Fn(u32) + use<> {
        let (lab, active) = (self.rig.lab(), self.rig.active());
        let [from, to] =
            ["client", self.route.next_hop.unwrap_or(&active)].map(|name| lab.host(name).unwrap());
        let frame = |packet: Vec<u8>| frame(from.mac(), to.mac(), &packet);
        let frames: Vec<_> = packets.into_iter().map(frame).collect();
        let port = RawPort::open(from.namespace(), "eth0").unwrap();
        move |rate| pace(frames.iter(), rate).for_each(|frame| drop(port.send(frame)))
    }

    /// Sends one reply of each flow from the server, through the active ATM.
    pub(crate) fn reply_to_all(&self) {
        let (lab, active) = (self.rig.lab(), self.rig.active());
        let [from, to] = [self.route.server, &active].map(|name| lab.host(name).unwrap());
        let port = RawPort::open(from.namespace(), "eth0").unwrap();
        for flow in pace(0..self.count, self.rate * 2 / 3) {
            let reply = datagram((from.address(), 9), (client(flow), 4000));
            drop(port.send(&frame(from.mac(), to.mac(), &reply)));
        }
    }

    fn packet(&self, flow: u32) -> Vec<u8> {
        datagram((client(flow), 4000), (self.route.address, 9))
    }

    /// Returns the number of packets that the route's server has received.
    pub(crate) fn arrived(&self) -> f64 {
        let read = || fs::read_to_string("/proc/thread-self/net/dev").unwrap();
        let table = self.rig.lab().in_netns(self.route.server, read).unwrap();
        let mut counts = table.split_once("eth0:").unwrap().1.split_whitespace();
        counts.nth(1).unwrap().parse().unwrap()
    }
}

/// Builds an IPv4 packet of 47 bytes. The servers drop packets of that length on arrival.
fn datagram(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16)) -> Vec<u8> {
    let mut bytes = vec![0; 47];
    let mut udp = MutableUdpPacket::new(&mut bytes[20..]).unwrap();
    udp.set_source(from.1);
    udp.set_destination(to.1);
    udp.set_length(27);
    udp.set_checksum(udp::ipv4_checksum(&udp.to_immutable(), &from.0, &to.0));
    with_ip_header(bytes, Udp, from.0, to.0)
}

/// Builds a 44-byte segment whose sequence number is `offset` beyond that of the SYN. The servers
/// drop packets of that length.
fn segment(from: SocketAddrV4, to: Ipv4Addr, (flags, offset): (u8, u32)) -> Vec<u8> {
    let mut bytes = vec![0; 44];
    let mut tcp = MutableTcpPacket::new(&mut bytes[20..]).unwrap();
    tcp.set_source(from.port());
    tcp.set_destination(GREET);
    tcp.set_sequence(from.ip().to_bits() + offset);
    tcp.set_data_offset(6);
    tcp.set_flags(flags);
    tcp.set_window(u16::MAX);
    tcp.set_options(&[TcpOption::mss(1460)]);
    tcp.set_checksum(tcp::ipv4_checksum(&tcp.to_immutable(), from.ip(), &to));
    with_ip_header(bytes, Tcp, *from.ip(), to)
}

/// Writes an IP header into the first 20 bytes.
fn with_ip_header(
    mut bytes: Vec<u8>,
    protocol: IpNextHeaderProtocol,
    from: Ipv4Addr,
    to: Ipv4Addr,
) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).unwrap();
    let mut ip = MutableIpv4Packet::new(&mut bytes).unwrap();
    ip.set_version(4);
    ip.set_header_length(5);
    ip.set_total_length(length);
    ip.set_flags(Ipv4Flags::DontFragment);
    ip.set_ttl(64);
    ip.set_next_level_protocol(protocol);
    ip.set_source(from);
    ip.set_destination(to);
    ip.set_checksum(ipv4::checksum(&ip.to_immutable()));
    bytes
}

fn frame(from: [u8; 6], to: [u8; 6], packet: &[u8]) -> Vec<u8> {
    [&to[..], &from, &[0x08, 0x00], packet].concat()
}

const fn client(flow: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 1).to_bits() + flow)
}

/// Yields `rate` items per second, in bursts of at most 1 ms.
pub(crate) fn pace<T>(items: impl Iterator<Item = T>, rate: u32) -> impl Iterator<Item = T> {
    let begun = Instant::now();
    (0..).zip(items).map(move |(count, item)| {
        if count % (rate / 1000).min(BURST) == 0 {
            sleep((Duration::from_secs(1) * count / rate).saturating_sub(begun.elapsed()));
        }
        item
    })
}
