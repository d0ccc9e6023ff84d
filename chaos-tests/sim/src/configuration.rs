//! The addresses and the clusterserver.conf of the simulated cluster.
//!
//! Each ATM has two interfaces. Clients, the router and most servers are on the first, in
//! 10.0.0.0/24. The `nat` servers are on the second, in 172.16.0.0/24.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};

use dataplane_core::MacAddr;
use proto::admin::v1;

use crate::shape::{Method, Placement, Scheduler, Shape, VirtualHost};

/// The default gateway of the NAT servers.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 1);
pub(crate) const TIE_BREAKER: (MacAddr, Ipv4Addr) =
    (MacAddr([2, 0, 0, 0, 3, 1]), Ipv4Addr::new(10, 0, 0, 254));
/// The MAC address of the router in front of all clients.
pub(crate) const ROUTER_MAC: MacAddr = MacAddr([2, 0, 0, 0, 2, 1]);
pub(crate) const HEARTBEAT_MS: u64 = 100;
/// The value of `ConnectionTimeout`, and of the longest silence, in runs with `timeout=short`.
pub(crate) const SHORT_TIMEOUT_MS: u64 = 2000;
/// The port of the first virtual host's service. The others use consecutive ports.
pub(crate) const PORT: u16 = 7000;
/// The number of servers in a pool. No fault affects the first, so a service always has a server.
/// The last is not configured until a fault adds it.
pub(crate) const POOL_SERVERS: u8 = 4;
/// The number of servers: one pool each for `direct`, `tunnel` and `nat`.
pub(crate) const SERVERS: u8 = 3 * POOL_SERVERS;
/// The number of client addresses in each of [`client`] and [`prober`].
const CLIENTS: u16 = 8;
/// The index of the address that a fault adds to the first virtual host. No client uses it.
const SPARE_VIP: usize = 9;
pub(crate) const TRACK_PROGRAM: &str = "/etc/clusterserver/programs/ready";
const NOTIFY_PROGRAM: &str = "/etc/clusterserver/programs/role";

/// Returns an ATM's address on an interface.
pub(crate) fn atm(index: usize, iface: usize) -> Ipv4Addr {
    match iface {
        0 => Ipv4Addr::new(10, 0, 0, number(index, 1)),
        _ => Ipv4Addr::new(172, 16, 0, number(index, 240)),
    }
}

/// Returns an ATM's MAC address, which is the same on both interfaces.
pub(crate) fn atm_mac(index: usize) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, number(index, 1)])
}

/// Returns the index of the ATM that has this MAC address.
pub(crate) fn atm_of(mac: MacAddr) -> Option<usize> {
    let [2, 0, 0, 0, 0, number] = mac.0 else {
        return None;
    };
    usize::from(number).checked_sub(1)
}

pub(crate) fn operator(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number(index, 200)).into()
}

/// Returns the address of a virtual host.
pub(crate) fn vip(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, number(host, 100))
}

pub(crate) fn port(host: usize) -> u16 {
    PORT + u16::from(number(host, 0))
}

/// Returns true for an address that only an ATM with a lease may use.
pub(crate) fn is_virtual(address: Ipv4Addr) -> bool {
    address == GATEWAY || (vip(0)..=vip(SPARE_VIP)).contains(&address)
}

/// Returns the address of the client that opens the connection with this serial number.
pub(crate) fn client(serial: u16) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, 0, number((serial % CLIENTS).into(), 1))
}

/// Returns the source address of the probe with this serial number.
pub(crate) fn prober(serial: u16) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, 1, number((serial % CLIENTS).into(), 1))
}

pub(crate) fn is_client(address: Ipv4Addr) -> bool {
    (client(0)..=client(CLIENTS - 1)).contains(&address)
}

pub(crate) fn is_prober(address: Ipv4Addr) -> bool {
    (prober(0)..=prober(CLIENTS - 1)).contains(&address)
}

pub(crate) fn server(index: u8) -> Ipv4Addr {
    match server_iface(index) {
        0 => Ipv4Addr::new(10, 0, 0, 50 + index),
        _ => Ipv4Addr::new(172, 16, 0, 50 + index),
    }
}

pub(crate) fn server_mac(index: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 1, index])
}

pub(crate) const fn server_method(index: u8) -> Method {
    match index / POOL_SERVERS {
        0 => Method::Direct,
        1 => Method::Tunnel,
        _ => Method::Nat,
    }
}

pub(crate) fn server_iface(index: u8) -> usize {
    usize::from(server_method(index) == Method::Nat)
}

/// Returns the servers of a virtual host, including the spare one.
pub(crate) fn servers_of(host: &VirtualHost) -> impl Iterator<Item = u8> + use<> {
    let method = host.method;
    let count = if host.is_floating { 0 } else { POOL_SERVERS };
    (0..count).map(move |slot| match method {
        Method::Direct => slot,
        Method::Tunnel => POOL_SERVERS + slot,
        Method::Nat => 2 * POOL_SERVERS + slot,
        Method::Mixed => slot % 3 * POOL_SERVERS + slot,
    })
}

/// Returns the address at which peers and operators reach an ATM. It is also the ATM's name.
pub(crate) fn peer(shape: &Shape, index: usize) -> IpAddr {
    atm(index, shape.peer_iface).into()
}

/// The configuration that operators apply. The simulation changes it during a run.
#[derive(Clone)]
pub(crate) struct Pool {
    pub(crate) shape: Shape,
    /// The regular servers that were removed, and the spare servers that were added.
    pub(crate) toggled: BTreeSet<u8>,
    pub(crate) has_spare_vip: bool,
    /// The ATM that is omitted, if any.
    pub(crate) out: Option<usize>,
    /// Whether new versions change `prefer=`, so that the addresses keep moving.
    pub(crate) rotates: bool,
}

impl Pool {
    pub(crate) const fn new(shape: Shape) -> Self {
        Self {
            shape,
            toggled: BTreeSet::new(),
            has_spare_vip: false,
            out: None,
            rotates: false,
        }
    }

    /// Returns a clusterserver.conf. Its first line stores `value`, so that the configuration can
    /// be tested as a register.
    pub(crate) fn text(&self, value: u64) -> String {
        let shape = &self.shape;
        let hosts = || shape.hosts.iter().enumerate();
        let balanced = || hosts().filter(|(_, host)| !host.is_floating && !host.is_in_part);
        let mut text = format!("# value {value}\n");
        if shape.has_programs {
            let _ = writeln!(text, "Notify {NOTIFY_PROGRAM}");
        }
        text.push_str("Services\n");
        for (index, host) in balanced() {
            let protocol = if host.is_udp { "udp" } else { "tcp" };
            let sticky = if host.is_sticky { " sticky" } else { "" };
            let (port, scheduler) = (port(index), self.scheduler());
            let options = format!("scheduler={scheduler}{sticky}");
            let _ = writeln!(
                text,
                "  Service lines{index} {protocol}:{port} none {options}"
            );
        }
        text.push_str("EndServices\nServers\n");
        // A version is refused if it removes a `Server` line that the part still relies on. A
        // redraw would then never take effect, although the router already follows it.
        let listed = hosts().filter(|(_, host)| shape.redraws || !host.is_in_part);
        let servers = listed.flat_map(|(_, host)| self.servers(host));
        for index in BTreeSet::from_iter(servers) {
            let (address, method) = (server(index), server_method(index));
            let (method, ping) = (format!("{method:?}").to_lowercase(), self.ping());
            let _ = writeln!(text, "  Server serv{index} {address} {method}{ping}");
        }
        text.push_str("EndServers\n");
        if self.has_gateway() {
            let _ = writeln!(text, "NAT\n  Gateway {GATEWAY}\nEndNAT");
        }
        for (index, host) in balanced() {
            let _ = writeln!(text, "ServerPool Pool{index} fall=1\n{CHECKS}");
            for server in self.servers(host) {
                let _ = writeln!(text, "  AddServer serv{server} lines{index}/1");
            }
            text.push_str("EndServerPool\n");
        }
        self.write_atm_pool(&mut text);
        for (index, host) in hosts() {
            self.write_virtual_host(&mut text, index, host, value);
        }
        text
    }

    /// Returns the request that configures the part, or `None` if the shape has no part.
    pub(crate) fn part(&self) -> Option<v1::ChangePartRequest> {
        let index = self.shape.hosts.iter().position(|host| host.is_in_part)?;
        let servers = self.servers(&self.shape.hosts[index]);
        let servers = servers.map(|index| v1::PartServer {
            name: format!("serv{index}"),
            addresses: vec![server(index).to_string()],
            method: "tunnel".to_owned(),
            ..Default::default()
        });
        let service = v1::PartService {
            name: "lines".to_owned(),
            protocol: "tcp".to_owned(),
            port: port(index).into(),
            pool: "pool".to_owned(),
            scheduler: self.scheduler().replace("auto", ""),
            ..Default::default()
        };
        Some(v1::ChangePartRequest {
            part: "sim".to_owned(),
            replace: true,
            put_virtual_hosts: vec![v1::PartVirtualHost {
                name: "host".to_owned(),
                addresses: vec![vip(index).to_string()],
                services: vec![service],
                ..Default::default()
            }],
            put_pools: vec![v1::PartPool {
                name: "pool".to_owned(),
                servers: servers.collect(),
            }],
            ..Default::default()
        })
    }

    pub(crate) fn has_gateway(&self) -> bool {
        self.shape.redraws || self.shape.hosts.iter().any(|host| host.uses(Method::Nat))
    }

    fn write_atm_pool(&self, text: &mut String) {
        let shape = &self.shape;
        text.push_str("AtmPool ATMs\n");
        for index in (0..shape.atms).filter(|index| self.out != Some(*index)) {
            let is_witness = shape.witness() == Some(index);
            let witness = if is_witness { " witness" } else { "" };
            let _ = writeln!(text, "  AddAtm {}{witness}", peer(shape, index));
        }
        let _ = match shape.has_tie_breaker {
            true => writeln!(text, "  TieBreaker {}", TIE_BREAKER.1),
            false => writeln!(text, "  TieBreaker none"),
        };
        if shape.has_programs {
            let _ = writeln!(text, "  Track program {TRACK_PROGRAM} {TRACK_TIMES}");
        }
        let timeout = match shape.has_short_timeout {
            true => SHORT_TIMEOUT_MS / 1000,
            false => 3600,
        };
        let _ = writeln!(
            text,
            "  HeartBeatDelay {HEARTBEAT_MS}ms\n  MaxLostHeartbeats 3\n  NumConnections 20000\n  \
             ConnectionTimeout {timeout}\nEndAtmPool"
        );
    }

    fn write_virtual_host(&self, text: &mut String, index: usize, host: &VirtualHost, value: u64) {
        let options = match host.placement {
            Placement::Default | Placement::Track => String::new(),
            Placement::Bgp => " announce=bgp".to_owned(),
            Placement::All => " announce=bgp active=all".to_owned(),
            Placement::Prefer => format!(" prefer={}", self.preferred(index, value)),
        };
        let address = vip(index);
        if host.is_in_part {
            let _ = writeln!(
                text,
                "Part sim{options} fall=1\n  Addresses {address}\n  ServerNetwork 10.0.0.32/27{}\n\
                 {CHECKS}\nEndPart",
                self.ping()
            );
            return;
        }
        // The simulated machines list no sockets, and their UDP services have no check.
        let ports = format!(" ports=tcp:{}", port(index));
        let ports = if host.is_floating { &ports } else { "" };
        let _ = writeln!(
            text,
            "VirtualHost host{index}{options}{ports} verify=possible\n  Address {address}"
        );
        if index == 0 && self.has_spare_vip {
            let _ = writeln!(text, "  Address {}", vip(SPARE_VIP));
        }
        if !host.is_floating {
            let _ = writeln!(text, "  AddServerPool Pool{index}");
        }
        if host.placement == Placement::Track {
            let _ = writeln!(
                text,
                "  Track program {TRACK_PROGRAM} args=own {TRACK_TIMES}"
            );
        }
        // Omit `Notify` if faults can change the virtual host's options. If such a change removed
        // the line, the demotion program would never run.
        if self.shape.has_programs && !self.shape.redraws && host.placement != Placement::All {
            let _ = writeln!(text, "  Notify {NOTIFY_PROGRAM}");
        }
        text.push_str("EndVirtualHost\n");
    }

    /// Returns the ATM to name in a virtual host's `prefer=`. If preferences rotate, it changes
    /// with every fourth `value`.
    fn preferred(&self, host: usize, value: u64) -> IpAddr {
        let round = if self.rotates { value / 4 } else { 0 };
        let is_meant = |atm: &usize| ![self.out, self.shape.witness()].contains(&Some(*atm));
        let atms: Vec<usize> = (0..self.shape.atms).filter(is_meant).collect();
        let turn = (usize::try_from(round).unwrap_or(0) + host).checked_rem(atms.len());
        peer(&self.shape, turn.map_or(0, |turn| atms[turn]))
    }

    /// Returns the configured servers of a virtual host.
    fn servers(&self, host: &VirtualHost) -> impl Iterator<Item = u8> {
        let is_spare = |index: u8| index % POOL_SERVERS == POOL_SERVERS - 1;
        servers_of(host).filter(move |index| is_spare(*index) == self.toggled.contains(index))
    }

    const fn scheduler(&self) -> &'static str {
        match self.shape.scheduler {
            Scheduler::Wrr => "wrr",
            Scheduler::Auto => "auto",
            Scheduler::Maglev => "maglev",
        }
    }

    const fn ping(&self) -> &'static str {
        if self.shape.has_pings { "" } else { " noping" }
    }
}

const CHECKS: &str = "  CheckServerFrequency 200ms\n  CheckServerTimeout 100ms\n  \
                      CheckPortFrequency 30\n  CheckPortTimeout 10";
const TRACK_TIMES: &str = "interval=200ms timeout=200ms";

/// Returns the first error that `conf` finds in a clusterserver.conf.
pub(crate) fn check(text: &str) -> Result<(), String> {
    let checked = conf::check("clusterserver.conf", text);
    let diagnostics = match &checked.config {
        Some(config) => config.check_resolved(&BTreeMap::new()),
        None => checked.diagnostics,
    };
    let mut diagnostics = diagnostics.into_iter();
    let error = diagnostics.find(|it| it.severity == conf::Severity::Error);
    error.map_or(Ok(()), |error| Err(error.message))
}

/// Extracts the register value from a clusterserver.conf.
pub(crate) fn value(text: &str) -> Option<u64> {
    text.strip_prefix("# value ")?.lines().next()?.parse().ok()
}

fn number(index: usize, from: u8) -> u8 {
    from.saturating_add(u8::try_from(index).unwrap_or(u8::MAX))
}
