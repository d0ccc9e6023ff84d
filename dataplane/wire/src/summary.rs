//! Describes a frame in one line, for `atmctl trace` and `atmctl explain`. The frame may be
//! truncated or damaged.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use crate::ethernet::{self, Ethernet, split_vlan};
use crate::peek::Peek;
use crate::{MacAddr, arp, ipv4, ipv6, nd, tcp, udp, word};

/// A one-line description of a frame, and the fields that it shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub link_destination: Option<MacAddr>,
    /// The packet's source, or the sender of an ARP packet.
    pub source: Option<IpAddr>,
    /// The packet's destination, or the target of an ARP packet.
    pub destination: Option<IpAddr>,
    /// The TCP or UDP source and destination ports.
    pub ports: Option<(u16, u16)>,
    /// The protocol name, such as `arp`, `tcp`, `udp` or `icmp`.
    pub protocol: Option<String>,
    /// The flags of a TCP segment, such as `SYN,ACK`.
    pub flags: Option<String>,
    /// The description, such as `192.0.2.7:40000 > 10.0.0.100:80 tcp [SYN] len 0`.
    pub text: String,
}

impl Summary {
    pub fn from_frame(frame: &[u8]) -> Self {
        let mut summary = Self {
            link_destination: frame.first_chunk().map(|mac| MacAddr(*mac)),
            ..Self::default()
        };
        if summary.ethernet(frame).is_none() {
            let _ = write!(summary.text, "{} bytes", frame.len());
        }
        summary
    }

    fn ethernet(&mut self, frame: &[u8]) -> Option<()> {
        let (Ethernet { mut ethertype, .. }, mut packet) = Ethernet::parse(frame)?;
        while let Some((vlan, inner, rest)) = split_vlan(ethertype, packet) {
            let _ = write!(self.text, "vlan {vlan} ");
            (ethertype, packet) = (inner, rest);
        }
        let described = match ethertype {
            ethernet::IPV4 => Peek::v4(packet).map(|ip| self.ip(&ip, packet)),
            ethernet::IPV6 => Peek::v6_with_extensions(packet).map(|ip| self.ip(&ip, packet)),
            ethernet::ARP => self.arp(packet),
            _ => None,
        };
        if described.is_none() {
            let _ = write!(self.text, "ethertype 0x{ethertype:04x}");
        }
        Some(())
    }

    fn arp(&mut self, packet: &[u8]) -> Option<()> {
        let (sender, target) = arp::addresses(packet)?;
        let header = packet.first_chunk::<14>()?;
        (self.source, self.destination) = (Some(sender.into()), Some(target.into()));
        self.protocol = Some("arp".to_owned());
        let _ = match word(header, 6) {
            1 => write!(self.text, "arp who-has {target} tell {sender}"),
            2 => write!(
                self.text,
                "arp {sender} is-at {}",
                MacAddr(*header.last_chunk()?)
            ),
            operation => write!(self.text, "arp operation {operation}"),
        };
        Some(())
    }

    fn ip(&mut self, ip: &Peek, packet: &[u8]) {
        let (payload, name) = (ip.payload(packet), name(ip.protocol));
        let length = ip.total_len.saturating_sub(ip.header_len);
        (self.source, self.destination) = (Some(ip.source), Some(ip.destination));
        if ip.fragment_offset == 0 && matches!(ip.protocol, ipv4::TCP | ipv4::UDP) {
            self.ports = payload
                .first_chunk::<4>()
                .map(|ports| (word(ports, 0), word(ports, 2)));
        }
        let text = &mut self.text;
        let _ = match self.ports {
            Some((from, to)) => {
                let [from, to] = [(ip.source, from), (ip.destination, to)].map(SocketAddr::from);
                write!(text, "{from} > {to} {name}")
            }
            None => write!(text, "{} > {} {name}", ip.source, ip.destination),
        };
        let _ = match ip.protocol {
            _ if ip.fragment_offset > 0 => Ok(()),
            ipv4::ICMP | ipv6::ICMPV6 => write!(text, " {}", message(ip.protocol, payload)),
            ipv4::TCP => match flags(payload) {
                Some((flags, header_len)) => {
                    let flags = self.flags.insert(flags);
                    write!(text, " [{flags}] len {}", length.saturating_sub(header_len))
                }
                None => write!(text, " cut"),
            },
            ipv4::UDP => write!(text, " len {}", length.saturating_sub(udp::HEADER_LEN)),
            _ => Ok(()),
        };
        if ip.is_fragment() {
            let _ = write!(text, " fragment at {}", ip.fragment_offset);
        }
        self.protocol = Some(name);
    }
}

/// Returns the source and destination of a frame's packet. For ARP and neighbour discovery, the
/// destination is the target address. This is cheap enough to call for every frame.
pub fn ends(frame: &[u8]) -> Option<(IpAddr, IpAddr)> {
    let (Ethernet { mut ethertype, .. }, mut packet) = Ethernet::parse(frame)?;
    // IEEE 802.1ad allows two tags.
    for _ in 0..2 {
        if let Some((_, inner, rest)) = split_vlan(ethertype, packet) {
            (ethertype, packet) = (inner, rest);
        }
    }
    match ethertype {
        ethernet::ARP => arp::addresses(packet).map(|(from, to)| (from.into(), to.into())),
        ethernet::IPV4 => Peek::v4(packet).map(|ip| (ip.source, ip.destination)),
        ethernet::IPV6 if nd::is_message(packet) => {
            Some((ipv6::source(packet)?.into(), nd::target(packet)?.into()))
        }
        ethernet::IPV6 => Peek::v6(packet).map(|ip| (ip.source, ip.destination)),
        _ => None,
    }
}

fn name(protocol: u8) -> String {
    match protocol {
        1 => "icmp".to_owned(),
        4 => "ipip".to_owned(),
        6 => "tcp".to_owned(),
        17 => "udp".to_owned(),
        41 => "ipv6".to_owned(),
        58 => "icmp6".to_owned(),
        other => format!("protocol {other}"),
    }
}

/// Returns the names of a TCP segment's flags, and the length of its header.
fn flags(segment: &[u8]) -> Option<(String, usize)> {
    const NAMES: [&str; 8] = ["FIN", "SYN", "RST", "PSH", "ACK", "URG", "ECE", "CWR"];
    let (offset, flags) = (segment.get(12)?, segment.get(tcp::FLAGS_AT)?);
    let set = (0..8).filter(|bit| flags >> bit & 1 != 0);
    let names: Vec<_> = set.map(|bit: usize| NAMES[bit]).collect();
    Some((names.join(","), usize::from(offset >> 4) * 4))
}

/// Names the type and code of an ICMP or ICMPv6 message.
fn message(protocol: u8, data: &[u8]) -> String {
    let (Some(kind), Some(code)) = (data.first(), data.get(1)) else {
        return "cut".to_owned();
    };
    match (protocol, kind, code) {
        (1, 8, 0) | (58, 128, 0) => "echo-request".to_owned(),
        (1, 0, 0) | (58, 129, 0) => "echo-reply".to_owned(),
        (1, 3, 4) => "fragmentation-needed".to_owned(),
        (1, 3, code) => format!("unreachable code {code}"),
        (1, 11, _) | (58, 3, _) => "time-exceeded".to_owned(),
        (58, 1, code) => format!("unreachable code {code}"),
        (58, 2, _) => "packet-too-big".to_owned(),
        (58, 135, _) => "neighbour-solicitation".to_owned(),
        (58, 136, _) => "neighbour-advertisement".to_owned(),
        _ => format!("type {kind} code {code}"),
    }
}
