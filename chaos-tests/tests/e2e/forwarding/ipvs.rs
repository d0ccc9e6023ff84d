//! Compares our forwarding with that of the kernel's IPVS, field by field.
//!
//! The captures in `ipvs/` hold frames that were sent to a real IPVS, and its output. `make
//! ipvs-fixtures` records them again. Each test replays one capture through our forwarding core.
//! The two outputs must be equal, except for the differences that this file names.

use std::fs::File;
use std::net::IpAddr;

use dataplane::IfaceId;
use dataplane_replay::{Capture, Captured, Replay, Setup};
use pnet_packet::ip::IpNextHeaderProtocol;
use pnet_packet::ip::IpNextHeaderProtocols::{
    Icmp as ICMP, Icmpv6 as ICMPV6, Ipv4, Ipv6, Ipv6Frag, Tcp as TCP, Udp as UDP,
};
use pnet_packet::ipv4::{self, Ipv4Flags, Ipv4Packet, MutableIpv4Packet};
use pnet_packet::ipv6::{FragmentPacket, Ipv6Packet};
use pnet_packet::{Packet as _, util};

use crate::common::tests;

/// The services of `guest/record_ipvs.py`: VIP, server, forwarding method and port.
const SERVICES: [(&str, &str, &str, u16); 7] = [
    (VIP4, "10.0.0.11", "tunnel", 81),
    (VIP6, "2001:db8::a00:15", "tunnel", 82),
    (VIP4, "2001:db8::a00:16", "tunnel", 83),
    (VIP6, "10.0.0.12", "tunnel", 84),
    (VIP4, "10.0.0.13", "direct", 85),
    (VIP6, "2001:db8::a00:17", "direct", 86),
    (VIP4, "10.0.0.14", "nat", 87),
];
const VIP4: &str = "10.0.0.100";
const VIP6: &str = "2001:db8::a00:64";
const OWN_ADDRESSES: [&str; 2] = ["10.0.0.1", "2001:db8::a00:1"];
const OWN_MAC: [u8; 6] = [2, 0, 10, 0, 0, 1];

/// The EtherType of marker frames. Each marker starts a test step and contains the step's name.
const MARKER: [u8; 2] = [0x88, 0xb5];

/// The steps in which we differ from IPVS: name, outcome with IPVS, our outcome.
const DIFFERENT_OUTCOMES: [(&str, Outcome, Outcome); 4] = [
    // IPVS counts as a hop (RFC 1812 §5.3.1). An ATM does not.
    ("last hop: ttl 1", Outcome::TimeExceeded, Outcome::Forwarded),
    // IPVS passes unknown packets to its host, which has the VIP and refuses them. No host has our
    // VIP, and a reset could break a connection that only another ATM tracks.
    ("unknown connection: ack", Outcome::Reset, Outcome::Dropped),
    ("closed port: syn", Outcome::Reset, Outcome::Dropped),
    (
        "closed port: datagram",
        Outcome::PortUnreachable,
        Outcome::Dropped,
    ),
];

tests! {
    tunnels_match_ipvs: replay(&["tunnel-4in4", "tunnel-6in6", "tunnel-4in6", "tunnel-6in4"]);
    direct_server_return_matches_ipvs: replay(&["direct-v4", "direct-v6"]);
    nat_matches_ipvs: replay(&["nat-v4"]);
}

fn replay(captures: &[&str]) {
    let mut failures = Vec::new();
    for capture in captures {
        let own = OWN_ADDRESSES.map(|address| address.parse::<IpAddr>().unwrap().into());
        let setup = Setup {
            source: configuration(),
            own: own.to_vec(),
            ..Setup::default()
        };
        let (mut atm, mut index) = (Replay::new(setup).unwrap(), 0);
        let steps = read_steps(capture);
        assert!(steps.len() > 20, "{capture} has only {} steps", steps.len());
        for step in steps {
            let mut output = Vec::new();
            for mut frame in step.input.clone() {
                index += 1;
                let length = frame.len().try_into().unwrap();
                let captured = Captured {
                    index,
                    time: (1 << 60) + index * 1_000_000,
                    length,
                };
                let mut emit = |_, frame: &[u8]| {
                    output.push(frame.to_vec());
                    Ok(())
                };
                atm.frame(IfaceId::FIRST, captured, &mut frame, &mut emit)
                    .unwrap();
            }
            output.retain(|frame| !is_neighbour_discovery(frame));
            if let Err(difference) = compare(&step, &output) {
                failures.push(format!("{capture}: {}: {difference}", step.name));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn compare(step: &Step, output: &[Vec<u8>]) -> Result<(), String> {
    let (ipvs, ours) = (receive(&step.output), receive(output));
    if ipvs.is_none() && ours.is_none() {
        return Ok(());
    }
    let sent = receive(&step.input).unwrap();
    if sent.has_valid_checksum() && ours.as_ref().is_some_and(|ours| !ours.has_valid_checksum()) {
        return Err(format!("we damaged the transport checksum: {ours:x?}"));
    }
    let [ipvs_outcome, our_outcome] = [&ipvs, &ours].map(|it| classify(&sent, it.as_ref()));
    if DIFFERENT_OUTCOMES.contains(&(step.name.as_str(), ipvs_outcome, our_outcome)) {
        return Ok(());
    }
    let (Some(mut expected), Some(ours)) = (ipvs, ours) else {
        return Err(format!("IPVS: {ipvs_outcome:?}, ours: {our_outcome:?}"));
    };
    if our_outcome == Outcome::Forwarded {
        accept_forwarding_differences(&mut expected, &ours, &sent);
    } else {
        accept_reply_differences(&mut expected, &ours, &step.input[0][14..]);
    }
    match expected == ours {
        true => Ok(()),
        false => Err(format!("\nexpected {expected:x?}\n     got {ours:x?}")),
    }
}

/// Adjusts a packet that IPVS forwarded, to cancel out the known differences from our output.
fn accept_forwarding_differences(ipvs: &mut Datagram, ours: &Datagram, sent: &Datagram) {
    const ECN: u8 = 0b11;
    const ECT0: u8 = 0b10;
    assert_eq!(ipvs.header.ttl, sent.header.ttl - 1, "IPVS counts one hop");
    if let (Some(outer), Some(our_outer)) = (&mut ipvs.tunnel, &ours.tunnel) {
        // IPVS copies the inner TTL. We use 64, so that a packet with a low TTL still arrives.
        if outer.ttl == ipvs.header.ttl && our_outer.ttl == 64 {
            outer.ttl = 64;
        }
        // IPVS turns a congestion mark into ECT(0) in the outer header (RFC 3168 §9.1.1). We copy
        // the mark (RFC 6040 §4.1). The server sees the mark either way.
        let tos = sent.header.tos;
        if tos & ECN == ECN && outer.tos == tos & !ECN | ECT0 && our_outer.tos == tos {
            outer.tos = tos;
        }
    }
    // An ATM does not count as a hop.
    if ours.header.ttl == sent.header.ttl {
        ipvs.header.ttl = sent.header.ttl;
    }
    // When NAT translates the packet that an ICMP error quotes, IPVS leaves that packet's
    // transport checksum stale. We update it (RFC 5508 §4), which changes the ICMP checksum too.
    if ours.is_icmp_error() && ours.has_valid_checksum() && ours.header.source.is_ipv4() {
        let quote = Ipv4Packet::new(&ours.payload[8..]).unwrap();
        let transport = 8 + usize::from(quote.get_header_length()) * 4;
        let offset = if quote.get_next_level_protocol() == TCP {
            16
        } else {
            6
        };
        ipvs.copy_checksum(ours, 2);
        ipvs.copy_checksum(ours, transport + offset);
    }
}

/// Adjusts a reply that IPVS itself generated, to cancel out the known differences from our output.
fn accept_reply_differences(ipvs: &mut Datagram, ours: &Datagram, sent: &[u8]) {
    // Each sender chooses its own identification (RFC 6864).
    ipvs.header.id = ours.header.id;
    // Linux sets a flow label, and we do not. RFC 6437 §3 allows both.
    if ours.header.flow_label == 0 {
        ipvs.header.flow_label = 0;
    }
    if !ours.is_icmp_error() {
        return;
    }
    // Linux sends ICMPv6 errors with traffic class 0. We use "internetwork control", which both
    // implementations use for IPv4 (RFC 1812 §4.3.2.5).
    if ours.header.source.is_ipv6() && (ipvs.header.tos, ours.header.tos) == (0, 0xc0) {
        ipvs.header.tos = 0xc0;
    }
    // IPVS quotes the packet after it has decremented the TTL. We quote it as it arrived.
    let (quote, our_quote) = (&mut ipvs.payload[8..], &ours.payload[8..]);
    if decrement_ttl(sent).starts_with(quote) && sent.starts_with(our_quote) {
        quote.copy_from_slice(&sent[..quote.len()]);
        ipvs.copy_checksum(ours, 2);
    }
}

fn decrement_ttl(packet: &[u8]) -> Vec<u8> {
    let mut packet = packet.to_vec();
    if packet[0] >> 4 == 6 {
        packet[7] -= 1;
    } else {
        let mut header = MutableIpv4Packet::new(&mut packet).unwrap();
        header.set_ttl(header.get_ttl() - 1);
        header.set_checksum(ipv4::checksum(&header.to_immutable()));
    }
    packet
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Dropped,
    Forwarded,
    Reset,
    PortUnreachable,
    TimeExceeded,
    OtherReply,
}

fn classify(sent: &Datagram, output: Option<&Datagram>) -> Outcome {
    let Some(Datagram {
        header, payload, ..
    }) = output
    else {
        return Outcome::Dropped;
    };
    match (header.protocol, payload[0], payload[1]) {
        _ if header.destination != sent.header.source => Outcome::Forwarded,
        (ICMP, 11, 0) | (ICMPV6, 3, 0) => Outcome::TimeExceeded,
        (ICMP, 3, 3) | (ICMPV6, 1, 4) => Outcome::PortUnreachable,
        (TCP, ..) if payload[13] & pnet_packet::tcp::TcpFlags::RST != 0 => Outcome::Reset,
        _ => Outcome::OtherReply,
    }
}

/// An IP packet as its receiver sees it: reassembled and decapsulated.
#[derive(Debug, PartialEq)]
struct Datagram {
    macs: Vec<u8>,
    tunnel: Option<Header>,
    header: Header,
    payload: Vec<u8>,
}

/// An IPv4 or IPv6 header, without the fields that fragmentation changes.
#[derive(Debug, PartialEq)]
struct Header {
    source: IpAddr,
    destination: IpAddr,
    protocol: IpNextHeaderProtocol,
    tos: u8,
    ttl: u8,
    id: Option<u16>,
    dont_fragment: bool,
    flow_label: u32,
    options: Vec<u8>,
}

/// Returns the one datagram that `frames` carry, if any.
///
/// This hides one known difference. IPVS reassembles fragments and fragments the outer packet. We
/// pass fragments on and fragment the inner packet, so no server has to reassemble a tunnel.
fn receive(frames: &[Vec<u8>]) -> Option<Datagram> {
    let macs = frames.first()?[..12].to_vec();
    assert!(frames.iter().all(|frame| frame.starts_with(&macs)));
    let (mut packets, mut tunnel) = (reassemble(frames.iter().map(|frame| &frame[14..])), None);
    if [Ipv4, Ipv6].contains(&packets[0].0.protocol) {
        let inner = reassemble(packets.iter().map(|(_, payload)| &payload[..]));
        for (outer, _) in std::mem::replace(&mut packets, inner) {
            // Each sender chooses its own identification (RFC 6864).
            let outer = Header { id: None, ..outer };
            assert!(tunnel.is_none_or(|first| first == outer));
            tunnel = Some(outer);
        }
    }
    let [(header, payload)] = <[_; 1]>::try_from(packets).unwrap();
    Some(Datagram {
        macs,
        tunnel,
        header,
        payload,
    })
}

/// Parses IP packets and joins their fragments, which must be complete and in order.
fn reassemble<'a>(packets: impl Iterator<Item = &'a [u8]>) -> Vec<(Header, Vec<u8>)> {
    let (mut whole, mut pending) = (Vec::new(), None);
    for packet in packets {
        let (header, payload, fragment) = parse(packet);
        let (first, id, mut joined) = pending
            .take()
            .unwrap_or_else(|| (parse(packet).0, fragment.id, Vec::new()));
        assert_eq!(
            (&header, fragment.id, fragment.offset),
            (&first, id, joined.len())
        );
        joined.extend(payload);
        if fragment.more {
            pending = Some((first, id, joined));
        } else {
            whole.push((first, joined));
        }
    }
    assert!(pending.is_none(), "the last fragment is missing");
    whole
}

#[derive(Default)]
struct Fragment {
    id: u32,
    /// In bytes.
    offset: usize,
    more: bool,
}

fn parse(bytes: &[u8]) -> (Header, Vec<u8>, Fragment) {
    if bytes[0] >> 4 == 4 {
        let ip = Ipv4Packet::new(bytes).unwrap();
        assert_eq!(ip.get_checksum(), ipv4::checksum(&ip));
        assert!(usize::from(ip.get_total_length()) <= bytes.len());
        let header = Header {
            source: ip.get_source().into(),
            destination: ip.get_destination().into(),
            protocol: ip.get_next_level_protocol(),
            tos: ip.get_dscp() << 2 | ip.get_ecn(),
            ttl: ip.get_ttl(),
            id: Some(ip.get_identification()),
            dont_fragment: ip.get_flags() & Ipv4Flags::DontFragment != 0,
            flow_label: 0,
            options: ip.get_options_raw().to_vec(),
        };
        let fragment = Fragment {
            id: ip.get_identification().into(),
            offset: usize::from(ip.get_fragment_offset()) * 8,
            more: ip.get_flags() & Ipv4Flags::MoreFragments != 0,
        };
        return (header, ip.payload().to_vec(), fragment);
    }
    let ip = Ipv6Packet::new(bytes).unwrap();
    assert_eq!(usize::from(ip.get_payload_length()), ip.payload().len());
    let mut header = Header {
        source: ip.get_source().into(),
        destination: ip.get_destination().into(),
        protocol: ip.get_next_header(),
        tos: ip.get_traffic_class(),
        ttl: ip.get_hop_limit(),
        id: None,
        dont_fragment: false,
        flow_label: ip.get_flow_label(),
        options: Vec::new(),
    };
    if header.protocol != Ipv6Frag {
        return (header, ip.payload().to_vec(), Fragment::default());
    }
    let extension = FragmentPacket::new(ip.payload()).unwrap();
    header.protocol = extension.get_next_header();
    let place = extension.get_fragment_offset_with_flags();
    let fragment = Fragment {
        id: extension.get_id(),
        offset: usize::from(place & !7),
        more: place & 1 != 0,
    };
    (header, ip.payload()[8..].to_vec(), fragment)
}

impl Datagram {
    fn is_icmp_error(&self) -> bool {
        matches!(
            (self.header.protocol, self.payload[0]),
            (ICMP, 3 | 11 | 12) | (ICMPV6, ..128)
        )
    }

    fn has_valid_checksum(&self) -> bool {
        let (protocol, data) = (self.header.protocol, &self.payload[..]);
        let word = match protocol {
            TCP => 8,
            UDP => 3,
            _ => 1,
        };
        let checksum = match (self.header.source, self.header.destination) {
            (IpAddr::V4(from), IpAddr::V4(to)) if protocol != ICMP => {
                util::ipv4_checksum(data, word, &[], &from, &to, protocol)
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                util::ipv6_checksum(data, word, &[], &from, &to, protocol)
            }
            _ => util::checksum(data, word),
        };
        data[word * 2..].starts_with(&checksum.to_be_bytes())
    }

    /// Copies the two payload bytes at `offset` from `other`, if both payloads are that long.
    fn copy_checksum(&mut self, other: &Self, offset: usize) {
        let place = offset..offset + 2;
        if let (Some(to), Some(from)) = (
            self.payload.get_mut(place.clone()),
            other.payload.get(place),
        ) {
            to.copy_from_slice(from);
        }
    }
}

/// Returns whether a frame is ARP, or ICMPv6 for neighbours or multicast listeners.
fn is_neighbour_discovery(frame: &[u8]) -> bool {
    match frame[12..14] {
        [0x86, 0xdd] => matches!((frame[20], frame[54]), (0, 58) | (58, 130..=137)),
        _ => frame[12..14] == [0x08, 0x06],
    }
}

/// Frames that were sent to IPVS together, and the frames that IPVS sent in return.
#[derive(Default)]
struct Step {
    name: String,
    input: Vec<Vec<u8>>,
    output: Vec<Vec<u8>>,
}

fn read_steps(capture: &str) -> Vec<Step> {
    let path = format!(
        "{}/tests/e2e/forwarding/ipvs/{capture}.pcap",
        env!("CARGO_MANIFEST_DIR")
    );
    let mut capture = Capture::new(File::open(path).unwrap()).unwrap();
    let (mut steps, mut frame) = (Vec::<Step>::new(), Vec::new());
    while capture.next(&mut frame).unwrap().is_some() {
        if frame[12..14] == MARKER {
            let name = String::from_utf8(frame[14..].to_vec()).unwrap();
            steps.push(Step {
                name,
                ..Step::default()
            });
        } else if frame.starts_with(&OWN_MAC) {
            steps.last_mut().unwrap().input.push(frame.clone());
        } else {
            steps.last_mut().unwrap().output.push(frame.clone());
        }
    }
    steps
}

fn configuration() -> String {
    let (mut services, mut servers, mut pools) = (String::new(), String::new(), String::new());
    for (name, vip) in [("v4", VIP4), ("v6", VIP6)] {
        pools += &format!("ServerPool pool-{name}\n");
        for (_, server, method, port) in SERVICES.iter().filter(|service| service.0 == vip) {
            services +=
                &format!("Service t{port} tcp:{port} none\nService u{port} udp:{port} none\n");
            servers += &format!("Server s{port} {server} {method}\n");
            pools += &format!("AddServer s{port} t{port}/1 u{port}/1\n");
        }
        pools += &format!(
            "EndServerPool\nVirtualHost {name}\nAddress {vip}\nAddAtmPool ATMs\n\
             AddServerPool pool-{name}\nEndVirtualHost\n"
        );
    }
    format!(
        "NetworkMask 255.255.255.0\n\
         NAT\nSubnet 10.0.0.0 255.255.255.0\nGateway 10.0.0.99\nEndNAT\n\
         Services\n{services}EndServices\nServers\n{servers}EndServers\n\
         AtmPool ATMs\nAddAtm 10.0.0.1\nNumConnections 10000\nEndAtmPool\n{pools}"
    )
}
