//! Builds ARP frames, and elicits traffic from every ATM that considers itself active.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use pnet_packet::arp::{ArpHardwareTypes, ArpOperation, ArpOperations, MutableArpPacket};
use pnet_packet::ethernet::EtherTypes;
use pnet_packet::ip::IpNextHeaderProtocols::Icmpv6;
use pnet_packet::util::ipv6_checksum;

use super::event::Mac;
use super::raw::RawPort;
use crate::lab::{Host, Lab, LabError, twin};
use crate::worker::Worker;

/// The prober's MAC address. No host has it, so replies do not change the client's neighbour table.
pub const PROBER_MAC: Mac = [0x02, 0xff, 0, 0, 0, 1];

/// The last octet of the prober's source address. It is the last one that the lab would assign to a
/// host.
const PROBER_HOST: u8 = 254;

/// The port of the discard service (RFC 863).
const DISCARD_PORT: u16 = 9;

/// Sends ARP requests or neighbour solicitations for a VIP from the client. Stops when dropped.
pub struct Prober {
    _worker: Worker,
}

impl Prober {
    /// Sends a request for `vip` every `interval`.
    pub fn start(lab: &Lab, vip: impl Into<IpAddr>, interval: Duration) -> Result<Self, LabError> {
        let port = RawPort::open(lab.host("client")?.namespace(), "eth0")?;
        let request = match vip.into() {
            IpAddr::V4(vip) => {
                let [a, b, c, _] = vip.octets();
                arp_request(PROBER_MAC, Ipv4Addr::new(a, b, c, PROBER_HOST), vip)
            }
            IpAddr::V6(vip) => solicitation(vip),
        };
        let ask = move |stop: &AtomicBool| {
            while !stop.load(Ordering::Relaxed) {
                // Ignore errors. A full queue drops only this request, and the next one follows
                // soon.
                let _ = port.send(&request);
                thread::sleep(interval);
            }
        };
        let worker = Worker::start("prober", ask).map_err(LabError::io("start a thread"))?;
        Ok(Self { _worker: worker })
    }
}

/// A program on each ATM that binds a floating address as soon as possible. Until dropped, it sends
/// from that address to the client, whether or not its ATM is active.
pub struct Sender {
    _workers: Vec<Worker>,
}

impl Sender {
    /// Sends a datagram from `address` every `interval`.
    pub fn start(lab: &Lab, address: IpAddr, interval: Duration) -> Result<Self, LabError> {
        let client = lab.host("client")?.address();
        let client = match address {
            IpAddr::V4(_) => IpAddr::V4(client),
            IpAddr::V6(_) => IpAddr::V6(twin(client)),
        };
        let start = |atm: Host<'_>| {
            let send = move |stop: &AtomicBool| {
                let mut socket = None;
                while !stop.load(Ordering::Relaxed) {
                    match &socket {
                        None => socket = UdpSocket::bind((address, 0)).ok(),
                        // Sending fails while the address is fenced or gone.
                        Some(socket) => drop(socket.send_to(&[0], (client, DISCARD_PORT))),
                    }
                    thread::sleep(interval);
                }
            };
            Worker::start_inside(atm.namespace(), "sender", send)
        };
        let atms = lab.hosts().into_iter().filter(Host::is_atm);
        Ok(Self {
            _workers: atms.map(start).collect::<Result<_, _>>()?,
        })
    }
}

/// Builds the prober's multicast neighbour solicitation for `target` (RFC 4861 §4.3).
fn solicitation(target: Ipv6Addr) -> Vec<u8> {
    let source = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, PROBER_HOST.into());
    let [.., high, low] = target.segments();
    let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low);
    let mut message = [
        &[135, 0, 0, 0, 0, 0, 0, 0][..],
        &target.octets(),
        &[1, 1],
        &PROBER_MAC,
    ]
    .concat();
    let checksum = ipv6_checksum(&message, 1, &[], &source, &group, Icmpv6);
    message[2..4].copy_from_slice(&checksum.to_be_bytes());
    [
        &[0x33, 0x33][..],
        &group.octets()[12..],
        &PROBER_MAC,
        &EtherTypes::Ipv6.0.to_be_bytes(),
        &[0x60, 0, 0, 0, 0, 32, Icmpv6.0, 255],
        &source.octets(),
        &group.octets(),
        &message,
    ]
    .concat()
}

/// Builds a broadcast ARP request for `target` (RFC 826).
pub fn arp_request(source: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    arp(ArpOperations::Request, source, sender, [0; 6], target)
}

/// Builds gratuitous ARP for `address` from `source`, as a request or a reply (RFC 2002 §4.6).
pub fn gratuitous_arp(source: Mac, address: Ipv4Addr, reply: bool) -> Vec<u8> {
    if reply {
        arp(ArpOperations::Reply, source, address, source, address)
    } else {
        arp(ArpOperations::Request, source, address, [0; 6], address)
    }
}

fn arp(
    operation: ArpOperation,
    source: Mac,
    sender: Ipv4Addr,
    target_mac: Mac,
    target: Ipv4Addr,
) -> Vec<u8> {
    let mut packet = [0; MutableArpPacket::minimum_packet_size()];
    let mut arp = MutableArpPacket::new(&mut packet).expect("the buffer has the minimum size");
    arp.set_hardware_type(ArpHardwareTypes::Ethernet);
    arp.set_protocol_type(EtherTypes::Ipv4);
    arp.set_hw_addr_len(6);
    arp.set_proto_addr_len(4);
    arp.set_operation(operation);
    arp.set_sender_hw_addr(source.into());
    arp.set_sender_proto_addr(sender);
    arp.set_target_hw_addr(target_mac.into());
    arp.set_target_proto_addr(target);
    [
        &[0xff; 6][..],
        &source,
        &EtherTypes::Arp.0.to_be_bytes(),
        &packet,
    ]
    .concat()
}
