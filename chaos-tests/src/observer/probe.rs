//! Builds ARP frames, and sends periodic requests for a VIP so that every ATM that considers itself
//! active replies.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use pnet_packet::arp::{ArpHardwareTypes, ArpOperation, ArpOperations, MutableArpPacket};
use pnet_packet::ethernet::EtherTypes;

use super::event::Mac;
use super::raw::RawPort;
use crate::lab::{Lab, LabError};
use crate::worker::Worker;

/// The prober's MAC address. No host has it, so replies do not change the client's neighbour table.
pub const PROBER_MAC: Mac = [0x02, 0xff, 0, 0, 0, 1];

/// Host part of the prober's source address. The lab assigns it last.
const PROBER_HOST: u8 = 254;

/// Sends ARP requests for a VIP from the client's interface until it is dropped.
pub struct Prober {
    _worker: Worker,
}

impl Prober {
    /// Sends a request for `vip` every `interval`.
    pub fn start(lab: &Lab, vip: Ipv4Addr, interval: Duration) -> Result<Self, LabError> {
        let port = RawPort::open(lab.host("client")?.namespace(), "eth0")?;
        let [a, b, c, _] = vip.octets();
        let request = arp_request(PROBER_MAC, Ipv4Addr::new(a, b, c, PROBER_HOST), vip);
        let ask = move |stop: &AtomicBool| {
            while !stop.load(Ordering::Relaxed) {
                // A full queue loses one request, and the next follows soon.
                let _ = port.send(&request);
                thread::sleep(interval);
            }
        };
        let worker = Worker::start("prober", ask).map_err(LabError::io("start a thread"))?;
        Ok(Self { _worker: worker })
    }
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
