//! Finds the balanced ports that the host's firewall closes to all clients, by asking the kernel.
//!
//! A rehearsal is a first packet that this host makes up and receives at a real interface. It takes
//! a client's way through the firewall, and then ends. It works without a lease.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io, thread};

use conf::{Prefix, Protocol};
use dataplane_bpf::{Kernel, SCREEN_MARK};
use dataplane_core::MacAddr;
use dataplane_wire::checksum::Sum;
use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::ipv4::Ipv4Header;
use dataplane_wire::ipv6::Ipv6Header;
use rustix::net::{SendFlags, send};

use super::number;
use crate::FirewallSpec;
use crate::network::{Link, Network};
use crate::port::{self, probe_replies};

/// The bytes 8 to 11 of the transport header, and the TCP sequence number.
pub(super) const SIGNATURE: u32 = 0x4154_4d52;

/// The sources that stand for any client. They are routed on the Internet, so that no list of
/// bogons has them, but no client has them (AS112, RFC 7535).
const ANYONE: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(192, 31, 196, 1),
    Ipv6Addr::new(0x2001, 4, 0x112, 0, 0, 0, 0, 1),
);
const SOURCE_PORT: u16 = 49_152;

/// The packets that are sent at once, well below `netdev_max_backlog`, and the time that they get.
const BURST: usize = 200;
const BURST_TIME: Duration = Duration::from_millis(10);

/// The limit on the packets of one call, which then takes about 10 s.
const PACKETS_MAX: usize = 200_000;

/// A balanced port of a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServicePort {
    pub address: SocketAddr,
    pub protocol: Protocol,
}

#[derive(Clone, Debug)]
pub struct Rehearsal {
    kernel: Arc<Kernel>,
    interfaces: Vec<String>,
}

impl ServicePort {
    /// Lists the balanced ports. The two ends of a range stand for all of it.
    pub fn all(spec: &FirewallSpec) -> BTreeSet<Self> {
        let mut all = BTreeSet::new();
        for (vip, ports) in &spec.services {
            for (protocol, ports) in [(Protocol::Tcp, &ports.tcp), (Protocol::Udp, &ports.udp)] {
                let ends = ports
                    .ranges()
                    .flat_map(|range| <[u16; 2]>::from(range.into_inner()));
                all.extend(ends.map(|port| Self {
                    address: (*vip, port).into(),
                    protocol,
                }));
            }
        }
        all
    }
}

impl fmt::Display for ServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            Protocol::Tcp => write!(f, "{}/tcp", self.address),
            Protocol::Udp => write!(f, "{}/udp", self.address),
        }
    }
}

impl Rehearsal {
    pub(super) const fn new(kernel: Arc<Kernel>, interfaces: Vec<String>) -> Self {
        Self { kernel, interfaces }
    }

    /// Returns those of `ports` at which the firewall admits nobody. This blocks, and needs the
    /// screen and its [table](super::SCREEN_TABLE).
    ///
    /// The senders are a remote host, a neighbour of the VIP, and a host of each network that
    /// `named` returns.
    /// The `atms` are no clients, although a firewall may trust them with everything.
    pub fn find_closed(
        &self,
        mut ports: BTreeSet<ServicePort>,
        atms: &[IpAddr],
        named: impl FnOnce() -> Vec<Prefix>,
    ) -> io::Result<BTreeSet<ServicePort>> {
        let network = Network::read()?;
        let host_in = |network: Prefix, vip: IpAddr| {
            let hosts = [1, 2, 5, 6, 9, 0].map(|offset| add(network.address(), offset));
            let is_client = |it: &IpAddr| network.contains(*it) && *it != vip && !atms.contains(it);
            hosts
                .into_iter()
                .find(is_client)
                .filter(|it| it.is_ipv6() == vip.is_ipv6())
        };
        let mut budget = PACKETS_MAX;
        let mut admit = |ports: &mut _, source: &dyn Fn(IpAddr) -> Option<IpAddr>| {
            self.remove_admitted(ports, source, &network, &mut budget)
        };
        admit(&mut ports, &|vip| {
            Some(if vip.is_ipv4() {
                ANYONE.0.into()
            } else {
                ANYONE.1.into()
            })
        })?;
        admit(&mut ports, &|vip| {
            host_in(Prefix::new(vip, if vip.is_ipv4() { 28 } else { 124 }), vip)
        })?;
        if !ports.is_empty() {
            for named in named() {
                admit(&mut ports, &|vip| host_in(named, vip))?;
            }
        }
        Ok(ports)
    }

    /// Sends a packet from `source` of its VIP to each port, at the interface on the VIP's network,
    /// or at all interfaces if there is none.
    fn remove_admitted(
        &self,
        ports: &mut BTreeSet<ServicePort>,
        source: &dyn Fn(IpAddr) -> Option<IpAddr>,
        network: &Network,
        budget: &mut usize,
    ) -> io::Result<()> {
        let links = Vec::from_iter(self.interfaces.iter().filter_map(|name| network.link(name)));
        let is_near = |link: &Link, vip| network.addresses_of(link.index).any(|it| it.is_near(vip));
        for link in &links {
            let attempts = ports.iter().filter_map(|port| {
                let vip = port.address.ip();
                let is_here = is_near(link, vip) || !links.iter().any(|it| is_near(it, vip));
                Some((
                    SocketAddr::new(source(vip).filter(|_| is_here)?, SOURCE_PORT),
                    *port,
                ))
            });
            let attempts = Vec::from_iter(attempts.take(*budget));
            *budget -= attempts.len();
            if attempts.is_empty() {
                continue;
            }
            let socket = probe_replies::open(link.index, &[], 0)?;
            port::set_mark(&socket, SCREEN_MARK)?;
            for burst in attempts.chunks(BURST) {
                for (from, to) in burst {
                    send(
                        &socket,
                        &frame(link.mac.unwrap_or(MacAddr::ZERO), *from, *to),
                        SendFlags::empty(),
                    )?;
                }
                thread::sleep(BURST_TIME);
                for (from, to) in burst {
                    if self
                        .kernel
                        .take_admission(number(to.protocol), *from, to.address)
                    {
                        ports.remove(to);
                    }
                }
            }
        }
        Ok(())
    }
}

fn add(address: IpAddr, offset: u8) -> IpAddr {
    match address {
        IpAddr::V4(v4) => Ipv4Addr::from_bits(v4.to_bits().wrapping_add(offset.into())).into(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits().wrapping_add(offset.into())).into(),
    }
}

/// Builds a SYN or a datagram of 20 bytes. `atm_guard_out` knows it by its source MAC address.
fn frame(
    mac: MacAddr,
    from: SocketAddr,
    ServicePort {
        address: to,
        protocol,
    }: ServicePort,
) -> Vec<u8> {
    const LEN: u16 = 20;
    let mut segment = [0; LEN as usize];
    segment[..2].copy_from_slice(&from.port().to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    segment[8..12].copy_from_slice(&SIGNATURE.to_be_bytes());
    let checksum_at = match protocol {
        Protocol::Tcp => {
            segment.copy_within(8..12, 4);
            // The header's length, the flag SYN and the window (RFC 9293, section 3.1).
            segment[12..16].copy_from_slice(&[0x50, 0x02, 0xff, 0xff]);
            16
        }
        Protocol::Udp => {
            segment[4..6].copy_from_slice(&LEN.to_be_bytes());
            6
        }
    };
    let (ethertype, header, pseudo_header) = match (from.ip(), to.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let header = Ipv4Header {
                tos: 0,
                total_len: 20 + LEN,
                identification: 0,
                dont_fragment: true,
                ttl: 64,
                protocol: number(protocol),
                source,
                destination,
            };
            let sum = Sum::default()
                .bytes(&source.octets())
                .bytes(&destination.octets());
            (
                ethernet::IPV4,
                header.bytes().to_vec(),
                sum.word(LEN).word(number(protocol).into()),
            )
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let header = Ipv6Header {
                traffic_class: 0,
                payload_len: LEN,
                next_header: number(protocol),
                hop_limit: 64,
                source,
                destination,
            };
            (
                ethernet::IPV6,
                header.bytes().to_vec(),
                header.pseudo_header(),
            )
        }
        _ => unreachable!("a source has the IP version of its VIP"),
    };
    // A UDP checksum of zero is written as all ones (RFC 768), which is equivalent for TCP.
    let checksum = Some(pseudo_header.bytes(&segment).finish()).filter(|it| *it != 0);
    segment[checksum_at..][..2].copy_from_slice(&checksum.unwrap_or(u16::MAX).to_be_bytes());
    let link = Ethernet {
        destination: mac,
        source: MacAddr::ZERO,
        ethertype,
    };
    [&link.bytes()[..], &header, &segment].concat()
}
