//! Sends health checks along the clients' path: to a VIP, through one server, by that server's
//! forwarding method (docs/design/health.md).
//!
//! A check of the server's own address proves nothing about its tunnel, VIP or firewall. So each
//! pair of server and VIP gets an alias address behind a TUN device, which any program can connect
//! to. A thread rewrites those packets to the VIP, sends them to the server, and translates the
//! replies back.
//!
//! Health checks need neither a lease nor a sync record, because their source is this host's own
//! address, so they look like traffic from any other client.
//!
//! A server on this host would reply to that address over `lo`, where the kernel resets the
//! connection. Its checks come from the alias address instead, so the replies enter the TUN device.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use conf::{ForwardingMethod, Protocol};
use dataplane_core::{FiveTuple, MacAddr, readdress};
use dataplane_wire::ethernet::{self, Ethernet, HEADER_LEN as ETHERNET_LEN};
use model::state::IfaceEntry;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, ipproto, recv, send,
    sendto, socket_with, sockopt,
};
use tracing::{debug, warn};

use crate::local::probe_refusals;
use crate::local::tun::Tun;
use crate::network::{self, Network};
use crate::port::{VNET_HDR_LEN, probe_replies};

const DEVICE: &str = "atmchk0";

/// The MTU of the TUN device. Packets of this size fit into a tunnel on any path that carries IPv6
/// (RFC 8200, section 5).
const MTU: u16 = 1280;

/// Each alias network, with its prefix length. Aliases would shadow real hosts, so
/// these networks are arbitrary parts of reserved ranges (RFC 1112 §4, RFC 5180). The usual choice,
/// 198.18.0.0/15, is avoided because private networks often use it.
const NETWORK4: (Ipv4Addr, u8) = (Ipv4Addr::new(247, 84, 0, 0), 15);
const NETWORK6: (Ipv6Addr, u8) = (Ipv6Addr::new(0x2001, 2, 0, 0x4154, 0, 0, 0, 0), 110);

/// The addresses from which this host connects to an alias.
const HOST4: IpAddr = IpAddr::V4(Ipv4Addr::new(247, 84, 0, 1));
const HOST6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x4154));

/// The offset of the first alias in its network.
const FIRST_ALIAS: u32 = 2;

/// The number of alias addresses in the IPv4 network.
const TARGETS_MAX: usize = (1 << 17) - 3;

/// The source ports of checks. See [`network::reserved_ports`].
pub(crate) const PROBE_PORTS: RangeInclusive<u16> = 61_000..=65_534;

/// An idle flow expires after this time.
const FLOW_TIME: Duration = Duration::from_secs(60);

/// A new check may take over the port of a flow that has been idle for this long. This allows 900
/// checks a second to one port of one VIP.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// The interval at which the idle forwarding thread checks whether its `ProbePath` still exists.
const PAUSE: Duration = Duration::from_secs(1);

/// The cache lifetime of neighbours' MAC addresses. After a cache miss, the neighbour table is
/// reread as soon as `NEIGHBOURS_PAUSE` has passed.
const NEIGHBOURS_TIME: Duration = Duration::from_secs(2);
const NEIGHBOURS_PAUSE: Duration = Duration::from_millis(200);

/// Routes health checks to VIPs. The TUN device is removed when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct ProbePath(Arc<Mutex<ProbeTargets>>);

/// The health check targets, each a server and a VIP. A target's index determines its alias
/// address.
#[derive(Debug, Default)]
struct ProbeTargets {
    numbers: HashMap<ProbeTarget, usize>,
    targets: Vec<ProbeTarget>,
    /// The last time that a check found no free source port.
    exhausted_at: Option<Instant>,
    /// The source and time of the latest UDP reply that did not come from the VIP, by alias and
    /// port.
    wrong_sources: HashMap<SocketAddr, (IpAddr, Instant)>,
    /// The index and the MAC address that each interface had when the path was opened.
    links: Vec<(u32, MacAddr)>,
    /// Set when the forwarding thread has stopped.
    ended: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ProbeTarget {
    server: IpAddr,
    vip: IpAddr,
    method: ForwardingMethod,
}

impl ProbePath {
    /// Creates the device and starts the forwarding thread. `ifaces` are the interfaces that lead
    /// to the servers, with this host's addresses on them.
    ///
    /// # Errors
    ///
    /// Fails without CAP_NET_ADMIN, CAP_NET_RAW or /dev/net/tun, or if another process owns the
    /// device.
    pub fn open(ifaces: &[IfaceEntry]) -> io::Result<Self> {
        let found = Network::read()?;
        let ports = ifaces.iter().map(|iface| ProbePort::open(&found, iface));
        let ports = ports.collect::<io::Result<Vec<_>>>()?;
        let mut own = ifaces.iter().flat_map(|iface| &iface.addresses);
        let tun = Tun::create(DEVICE)?;
        network::set_mtu(DEVICE, MTU.into())?;
        network::set_up(DEVICE)?;
        network::add_private_network(DEVICE, (NETWORK4.0.into(), NETWORK4.1), HOST4)?;
        match network::add_private_network(DEVICE, (NETWORK6.0.into(), NETWORK6.1), HOST6) {
            // IPv6 is missing or disabled, and this host does not need it.
            Err(error) if own.all(IpAddr::is_ipv4) => {
                debug!(%error, "health checks through IPv6 VIPs unavailable")
            }
            other => other?,
        }
        let targets = Arc::new(Mutex::new(ProbeTargets {
            links: ports.iter().map(|port| (port.link, port.mac)).collect(),
            ..ProbeTargets::default()
        }));
        let forwarder = ProbeForwarder {
            tun,
            ports,
            flows: ProbeFlows::default(),
            targets: Arc::downgrade(&targets),
        };
        let thread = thread::Builder::new().name("probe-path".to_owned());
        thread.spawn(move || forwarder.run())?;
        Ok(Self(targets))
    }

    /// Returns whether health checks are still being forwarded. Forwarding stops if another program
    /// deletes the TUN device.
    pub fn is_open(&self) -> bool {
        !self.0.lock().ended
    }

    /// Returns whether an interface has been recreated, or has a new MAC address. This blocks.
    pub fn is_stale(&self) -> bool {
        network::links().is_ok_and(|all| {
            let now = all
                .iter()
                .map(|it| (it.index, it.mac.unwrap_or(MacAddr::ZERO)));
            let now = Vec::from_iter(now);
            self.0.lock().links.iter().any(|it| !now.contains(it))
        })
    }

    /// Returns the source of a UDP reply that arrived after `since` from an address other than the
    /// VIP. `alias` is the alias address and port that the check was sent to.
    pub fn wrong_source(&self, alias: SocketAddr, since: Instant) -> Option<IpAddr> {
        let targets = self.0.lock();
        let (source, at) = targets.wrong_sources.get(&alias)?;
        (*at >= since).then_some(*source)
    }

    /// Returns the alias address that reaches `vip` through `server`. The alias has the same
    /// address family as the VIP. Returns `None` if the aliases or the source ports are exhausted.
    pub fn through(&self, server: IpAddr, vip: IpAddr, method: ForwardingMethod) -> Option<IpAddr> {
        let target = ProbeTarget {
            server,
            vip,
            method,
        };
        let mut targets = self.0.lock();
        // Without a free source port, the check would fail and a healthy server would be marked
        // down.
        if targets
            .exhausted_at
            .is_some_and(|at| at.elapsed() < FLOW_TIME)
        {
            return None;
        }
        let next = targets.targets.len();
        let number = match targets.numbers.get(&target) {
            Some(number) => *number,
            None if next == TARGETS_MAX => return None,
            None => {
                targets.targets.push(target);
                targets.numbers.insert(target, next);
                next
            }
        };
        let number = u32::try_from(number).ok()? + FIRST_ALIAS;
        Some(match vip {
            IpAddr::V4(_) => Ipv4Addr::from_bits(NETWORK4.0.to_bits() + number).into(),
            IpAddr::V6(_) => Ipv6Addr::from_bits(NETWORK6.0.to_bits() + u128::from(number)).into(),
        })
    }
}

impl ProbeTargets {
    fn at(&self, address: IpAddr) -> Option<ProbeTarget> {
        let number = match address {
            IpAddr::V4(v4) => v4.to_bits().checked_sub(NETWORK4.0.to_bits())?.into(),
            IpAddr::V6(v6) => v6.to_bits().checked_sub(NETWORK6.0.to_bits())?,
        };
        let number = number.checked_sub(FIRST_ALIAS.into())?;
        self.targets.get(usize::try_from(number).ok()?).copied()
    }
}

/// The state of the forwarding thread.
struct ProbeForwarder {
    tun: Tun,
    ports: Vec<ProbePort>,
    flows: ProbeFlows,
    targets: Weak<Mutex<ProbeTargets>>,
}

/// The sockets and neighbours of one interface.
struct ProbePort {
    /// Receives replies, and sends packets to `direct` servers.
    packets: OwnedFd,
    tunnels: Tunnels,
    own: Vec<IpAddr>,
    mac: MacAddr,
    link: u32,
    neighbours: HashMap<IpAddr, MacAddr>,
    neighbours_read: Option<Instant>,
}

impl ProbeForwarder {
    fn run(mut self) {
        let mut buffer = vec![0; ETHERNET_LEN + usize::from(u16::MAX)].into_boxed_slice();
        let pause = Timespec::try_from(PAUSE).ok();
        while let Some(targets) = self.targets.upgrade() {
            self.flows.expire(Instant::now());
            while self.forward_request(&mut buffer, &targets) {}
            for at in 0..self.ports.len() {
                while self.forward_reply(at, &mut buffer) {}
            }
            drop(targets);
            let packets = self.ports.iter().map(|port| &port.packets);
            let packets = packets.map(|packets| PollFd::new(packets, PollFlags::IN));
            let tun = PollFd::new(&self.tun, PollFlags::IN);
            let mut sources: Vec<_> = std::iter::once(tun).chain(packets).collect();
            let failed = match poll(&mut sources, pause.as_ref()) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {
                    let broken = PollFlags::ERR | PollFlags::HUP | PollFlags::NVAL;
                    // Only the TUN device's errors are fatal. An interface may go down and come
                    // back.
                    sources[0].revents().intersects(broken)
                }
                Err(_) => true,
            };
            if failed && let Some(targets) = self.targets.upgrade() {
                warn!(
                    device = DEVICE,
                    "the TUN device for health checks was deleted"
                );
                targets.lock().ended = true;
                return;
            }
        }
    }

    /// Forwards one health check packet to its server. Returns `false` if no packet was waiting.
    fn forward_request(&mut self, buffer: &mut [u8], targets: &Mutex<ProbeTargets>) -> bool {
        let Ok(length) = self.tun.read(buffer) else {
            return false;
        };
        let Some(packet) = buffer.get_mut(VNET_HDR_LEN..length) else {
            return true;
        };
        // A server on this host sends its refusals to the alias address.
        if self.forward_refusal(packet) {
            return true;
        }
        let mut target = None;
        let length = readdress(packet, |ends| {
            // A packet that does not come from the TUN device's own address is accepted only if it
            // is a reply from the local server.
            if ![HOST4, HOST6].contains(&ends.source.ip()) {
                return self.flows.translate_reply(ends);
            }
            let mut targets = targets.lock();
            let found = *target.insert(targets.at(ends.destination.ip())?);
            // The local server let the kernel choose its reply's source address. A real client
            // would see the server's own address instead of the VIP.
            if let Some(alias) = self.flows.alias_of_stray(ends) {
                let reply = (found.server, Instant::now());
                targets.wrong_sources.insert(alias, reply);
                return None;
            }
            let own = &self.ports.get(port_towards(&self.ports, found.server))?.own;
            let own = match own.contains(&found.server) {
                true => ends.destination.ip(),
                false => *own
                    .iter()
                    .find(|own| own.is_ipv4() == found.vip.is_ipv4())?,
            };
            let vip = SocketAddr::new(found.vip, ends.destination.port());
            let now = Instant::now();
            let Some(port) = self.flows.port(ends, vip, now) else {
                targets.exhausted_at = Some(now);
                return None;
            };
            Some(FiveTuple {
                source: SocketAddr::new(own, port),
                destination: vip,
                ..ends
            })
        });
        if let (None, Some(length)) = (target, length) {
            deliver_reply(&mut self.tun, &mut buffer[..VNET_HDR_LEN + length]);
            return true;
        }
        if let (Some(target), Some(packet)) =
            (target, length.and_then(|length| packet.get(..length)))
            && let at = port_towards(&self.ports, target.server)
            && let Some(Err(error)) = self.ports.get_mut(at).map(|port| port.send(target, packet))
        {
            debug!(%error, server = %target.server, "cannot send a health check packet");
        }
        true
    }

    /// Passes one reply packet back to the health check. Returns `false` if no packet was waiting.
    fn forward_reply(&mut self, at: usize, buffer: &mut [u8]) -> bool {
        let Ok((length, _)) = recv(&self.ports[at].packets, &mut *buffer, RecvFlags::DONTWAIT)
        else {
            return false;
        };
        let Some(packet) = buffer.get_mut(ETHERNET_LEN..length) else {
            return true;
        };
        if self.forward_refusal(packet) {
            return true;
        }
        let length = readdress(packet, |ends| {
            let translated = self.flows.translate_reply(ends);
            if translated.is_none()
                && let Some(alias) = self.flows.alias_of_stray(ends)
                && let Some(targets) = self.targets.upgrade()
            {
                let mut targets = targets.lock();
                let reply = (ends.source.ip(), Instant::now());
                targets.wrong_sources.insert(alias, reply);
            }
            translated
        });
        let Some(length) = length else {
            return true;
        };
        let begin = ETHERNET_LEN - VNET_HDR_LEN;
        deliver_reply(&mut self.tun, &mut buffer[begin..ETHERNET_LEN + length]);
        true
    }

    /// Passes a "port unreachable" back to its health check. Returns `false` for any other packet.
    fn forward_refusal(&mut self, packet: &[u8]) -> bool {
        let reply = probe_refusals::parse(packet).and_then(|it| self.flows.translate_reply(it));
        let Some(refusal) = reply.and_then(probe_refusals::build) else {
            return false;
        };
        let mut frame = [&[0; VNET_HDR_LEN][..], &refusal].concat();
        deliver_reply(&mut self.tun, &mut frame);
        true
    }
}

/// Passes a translated reply to its check. `frame` has headroom for a virtio-net header.
fn deliver_reply(tun: &mut Tun, frame: &mut [u8]) {
    // An all-zero header requests no offloads.
    frame[..VNET_HDR_LEN].fill(0);
    if let Err(error) = tun.write(frame) {
        debug!(%error, "cannot deliver a health check reply");
    }
}

/// Returns the index of the interface through which the kernel reaches a server.
fn port_towards(ports: &[ProbePort], server: IpAddr) -> usize {
    if ports.len() < 2 {
        return 0;
    }
    let from = network::source_towards(server).ok();
    let has = |port: &ProbePort| from.is_some_and(|from| port.own.contains(&from));
    ports.iter().position(has).unwrap_or(0)
}

impl ProbePort {
    fn open(network: &Network, iface: &IfaceEntry) -> io::Result<Self> {
        let link = network
            .link(&iface.interface)
            .ok_or(io::ErrorKind::NotFound)?;
        let own = &iface.addresses;
        Ok(Self {
            packets: probe_replies::open(link.index, own, *PROBE_PORTS.start())?,
            tunnels: Tunnels::open(own)?,
            own: own.clone(),
            mac: link.mac.unwrap_or(MacAddr::ZERO),
            link: link.index,
            neighbours: HashMap::new(),
            neighbours_read: None,
        })
    }

    fn send(&mut self, target: ProbeTarget, packet: &[u8]) -> io::Result<()> {
        if target.method == ForwardingMethod::Tunnel {
            return self.tunnels.send(target, packet);
        }
        let Some(destination) = self.neighbour(target.server) else {
            // Send an empty datagram so that the kernel resolves the server's MAC address. The
            // health check will retransmit its packet.
            let port_of_discard = SocketAddr::new(target.server, 9);
            let any = match target.server {
                IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
                IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            };
            return UdpSocket::bind((any, 0))?
                .send_to(&[], port_of_discard)
                .map(drop);
        };
        let header = Ethernet {
            destination,
            source: self.mac,
            ethertype: if target.vip.is_ipv4() {
                ethernet::IPV4
            } else {
                ethernet::IPV6
            },
        };
        let frame = [&header.bytes()[..], packet].concat();
        send(&self.packets, &frame, SendFlags::DONTWAIT)?;
        Ok(())
    }

    fn neighbour(&mut self, address: IpAddr) -> Option<MacAddr> {
        let known = self.neighbours.get(&address).copied();
        let fresh = match known {
            Some(_) => NEIGHBOURS_TIME,
            None => NEIGHBOURS_PAUSE,
        };
        if self.neighbours_read.is_some_and(|at| at.elapsed() < fresh) {
            return known;
        }
        self.neighbours_read = Some(Instant::now());
        match network::neighbours(self.link) {
            Ok(found) => self.neighbours = found,
            Err(error) => debug!(%error, "cannot read the neighbour table"),
        }
        self.neighbours.get(&address).copied()
    }
}

/// Raw tunnel sockets, indexed first by the outer and then by the inner address family.
struct Tunnels([[Option<OwnedFd>; 2]; 2]);

impl Tunnels {
    /// Binds to the host's own addresses, because servers accept tunnel packets only from ATMs.
    fn open(own: &[IpAddr]) -> io::Result<Self> {
        let mut sockets = [[None, None], [None, None]];
        for address in own {
            let family = match address {
                IpAddr::V4(_) => AddressFamily::INET,
                IpAddr::V6(_) => AddressFamily::INET6,
            };
            for (inner, protocol) in [ipproto::IPIP, ipproto::IPV6].into_iter().enumerate() {
                let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
                let socket = socket_with(family, SocketType::RAW, flags, Some(protocol))?;
                // Minimize the receive buffer, because the socket gets a copy of every incoming
                // tunnel packet and is never read.
                sockopt::set_socket_recv_buffer_size(&socket, 0)?;
                bind(&socket, &SocketAddr::new(*address, 0))?;
                sockets[usize::from(address.is_ipv6())][inner].get_or_insert(socket);
            }
        }
        Ok(Self(sockets))
    }

    fn send(&self, target: ProbeTarget, packet: &[u8]) -> io::Result<()> {
        let [outer, inner] =
            [target.server, target.vip].map(|address| usize::from(address.is_ipv6()));
        let socket = self.0[outer][inner].as_ref();
        let socket = socket.ok_or(io::ErrorKind::AddrNotAvailable)?;
        match target.server {
            IpAddr::V4(v4) => sendto(
                socket,
                packet,
                SendFlags::DONTWAIT,
                &SocketAddrV4::new(v4, 0),
            ),
            IpAddr::V6(v6) => {
                let to = SocketAddrV6::new(v6, 0, 0, 0);
                sendto(socket, packet, SendFlags::DONTWAIT, &to)
            }
        }?;
        Ok(())
    }
}

/// Maps replies to checks. All servers reply from the same VIP, so each check gets its own source
/// port.
#[derive(Default)]
struct ProbeFlows {
    /// The active flows, keyed by protocol, VIP socket address and translated source port.
    flows: HashMap<(Protocol, SocketAddr, u16), ProbeFlow>,
    /// The translated source port of each health check connection, keyed by its untranslated
    /// 5-tuple.
    ports: HashMap<FiveTuple, u16>,
    /// The latest UDP check to use each source port.
    udp_checks: HashMap<u16, FiveTuple>,
    next: u16,
    swept: Option<Instant>,
}

struct ProbeFlow {
    /// The untranslated 5-tuple, as the health check sees it.
    ends: FiveTuple,
    used: Instant,
}

impl ProbeFlows {
    /// Returns the source port for a check's connection, or `None` if all ports are in use.
    fn port(&mut self, ends: FiveTuple, vip: SocketAddr, now: Instant) -> Option<u16> {
        if let Some(port) = self.ports.get(&ends).copied() {
            let flow = self.flows.get_mut(&(ends.protocol, vip, port))?;
            flow.used = now;
            return Some(port);
        }
        for _ in PROBE_PORTS {
            let port = PROBE_PORTS.start() + self.next;
            self.next = (self.next + 1) % (PROBE_PORTS.end() - PROBE_PORTS.start() + 1);
            let key = (ends.protocol, vip, port);
            // Ports are tried round-robin, so this is the least recently assigned port.
            match self.flows.get(&key) {
                Some(flow) if now - flow.used < IDLE_TIME => continue,
                Some(over) => drop(self.ports.remove(&over.ends)),
                None => {}
            }
            self.flows.insert(key, ProbeFlow { ends, used: now });
            self.ports.insert(ends, port);
            if ends.protocol == Protocol::Udp {
                self.udp_checks.insert(port, ends);
            }
            return Some(port);
        }
        None
    }

    /// Finds the health check that a reply belongs to. Returns the check's local socket address and
    /// the alias address that it connected to.
    fn check(&mut self, reply: FiveTuple, now: Instant) -> Option<(SocketAddr, SocketAddr)> {
        let key = (reply.protocol, reply.source, reply.destination.port());
        let flow = self.flows.get_mut(&key)?;
        flow.used = now;
        Some((flow.ends.source, flow.ends.destination))
    }

    /// Translates a reply's 5-tuple to the one that its health check expects.
    fn translate_reply(&mut self, reply: FiveTuple) -> Option<FiveTuple> {
        let (check, at) = self.check(reply, Instant::now())?;
        Some(FiveTuple {
            source: at,
            destination: check,
            ..reply
        })
    }

    /// Matches a reply with the wrong source address (not the VIP) to its UDP check, and returns
    /// that check's alias.
    fn alias_of_stray(&self, reply: FiveTuple) -> Option<SocketAddr> {
        let check = self.udp_checks.get(&reply.destination.port())?;
        let fits = reply.protocol == Protocol::Udp
            && reply.source.port() == check.destination.port()
            && self.ports.contains_key(check);
        fits.then_some(check.destination)
    }

    fn expire(&mut self, now: Instant) {
        if self.swept.is_some_and(|at| now - at < FLOW_TIME / 6) {
            return;
        }
        self.swept = Some(now);
        let ports = &mut self.ports;
        self.flows.retain(|_, flow| {
            let stays = now - flow.used < FLOW_TIME;
            if !stays {
                ports.remove(&flow.ends);
            }
            stays
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(source: &str, destination: &str) -> FiveTuple {
        FiveTuple {
            protocol: Protocol::Tcp,
            source: source.parse().unwrap(),
            destination: destination.parse().unwrap(),
        }
    }

    #[test]
    fn each_target_has_an_address() {
        let path = ProbePath(Arc::default());
        let through = |server: &str, vip: &str| {
            let (server, vip) = (server.parse().unwrap(), vip.parse().unwrap());
            let address = path.through(server, vip, ForwardingMethod::Tunnel).unwrap();
            let target = path.0.lock().at(address).unwrap();
            assert_eq!((target.server, target.vip), (server, vip));
            address.to_string()
        };
        assert_eq!(through("10.0.0.11", "10.0.0.100"), "247.84.0.2");
        assert_eq!(through("10.0.0.12", "10.0.0.100"), "247.84.0.3");
        assert_eq!(through("10.0.0.11", "fd00::100"), "2001:2:0:4154::4");
        assert_eq!(through("10.0.0.11", "10.0.0.100"), "247.84.0.2");
        for nobody in ["247.84.0.1", "247.84.0.9", "10.0.0.11", "fd00::1"] {
            let found = path.0.lock().at(nobody.parse().unwrap());
            assert_eq!(found, None, "{nobody}");
        }
    }

    #[test]
    fn replies_of_one_vip_reach_their_checks() {
        let (mut flows, now) = (ProbeFlows::default(), Instant::now());
        let vip: SocketAddr = "10.0.0.100:80".parse().unwrap();
        // Two servers are checked from the same local port.
        let first = ends("247.84.0.1:40000", "247.84.0.2:80");
        let second = ends("247.84.0.1:40000", "247.84.0.3:80");
        let ports = [first, second, first].map(|ends| flows.port(ends, vip, now).unwrap());
        assert_eq!(ports, [61_000, 61_001, 61_000]);
        for (ends, port) in [(first, 61_000), (second, 61_001)] {
            let reply = FiveTuple {
                protocol: Protocol::Tcp,
                source: vip,
                destination: SocketAddr::new("10.0.0.1".parse().unwrap(), port),
            };
            let check = flows.check(reply, now);
            assert_eq!(check, Some((ends.source, ends.destination)));
        }
        flows.expire(now + FLOW_TIME);
        assert!(flows.flows.is_empty() && flows.ports.is_empty());
    }

    #[test]
    fn ports_run_out_and_come_back() {
        let (mut flows, now) = (ProbeFlows::default(), Instant::now());
        let vip: SocketAddr = "10.0.0.100:80".parse().unwrap();
        let ask = |flows: &mut ProbeFlows, number: u32, now| {
            let address = Ipv4Addr::from_bits(NETWORK4.0.to_bits() + FIRST_ALIAS + number);
            let ends = ends("247.84.0.1:40000", &format!("{address}:80"));
            flows.port(ends, vip, now)
        };
        let room = u32::try_from(PROBE_PORTS.len()).unwrap();
        for number in 0..room {
            assert!(ask(&mut flows, number, now).is_some());
        }
        assert_eq!(ask(&mut flows, room, now), None);
        for number in room..3 * room {
            let now = now + IDLE_TIME * (number / room);
            assert!(ask(&mut flows, number, now).is_some());
        }
        let room = PROBE_PORTS.len();
        assert_eq!((flows.flows.len(), flows.ports.len()), (room, room));
    }
}
