//! Gray failures: a host keeps running, but something that it depends on partly fails.
//!
//! They matter only if they persist, so [trials](crate::trial) inject them and random schedules do
//! not. They need a lab with bridges.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use super::host::{HostFault, shell};
use super::inject::{Impact, Inject, Injection, Undo};
use crate::cluster::ClusterError;
use crate::injectors::StandIn;
use crate::lab::{GATEWAY_NAME, LINES_PORT, PEER_PORT, format_mac};
use crate::observer::PROBER_MAC;
use crate::worker::Worker;

/// IP protocol number of VRRP (RFC 5798 §5.1.1.4), keepalived's equivalent of the Peer port.
const VRRP: u8 = 112;

/// The nftables match for the first segment of a TCP connection.
const SYN: &str = "tcp flags & (syn | ack) == syn";

/// A partial fault of a host, or of the switch in front of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum GrayFault {
    /// The switch port of one interface drops all frames, as if it were in the wrong VLAN.
    SilentPort {
        /// 0 for `eth0`, and so on.
        interface: usize,
    },
    /// One interface loses its carrier.
    PortDown { interface: usize },
    /// No frame passes between the host and the other ATMs, and the gateway forwards no packet.
    UnroutedPartition,
    /// The host's firewall drops VRRP and all packets to its Peer port. Outgoing calls still work.
    PeerPortClosed,
    /// The host's firewall drops VRRP and new connections to its Peer port, but not open ones.
    StatefulFirewall,
    /// The host's kernel can neither open nor accept a TCP connection, as with a full conntrack
    /// table. A firewall rule simulates this, because the conntrack limit is machine-wide.
    NoNewConnections,
    /// Every switch port of the lab loses one frame in a hundred, in each direction.
    SlightLoss,
    /// The network drops the host's IP-in-IP packets.
    TunnelsDropped,
    /// The switch answers ARP requests for the host's addresses from its cache, as EVPN fabrics do.
    ArpCached,
    /// The switch drops the host's ARP packets above a rate, as dynamic ARP inspection does.
    ArpLimited { per_second: u16 },
    /// The router shuts down its BGP sessions with the host. The link stays up.
    UplinkSessionLost,
    /// Each run of a program on the host hangs. The lab needs [`StandIn::install_all`].
    Hang { program: StandIn },
    /// The service behind the floating addresses refuses its clients, and its tracked check fails.
    ServiceDown,
    /// Traffic to `vip` exceeds the link of whichever target owns it by half.
    FullLink { vip: Ipv4Addr, interface: usize },
}

impl Inject for GrayFault {
    fn describe(&self) -> (&'static str, Impact) {
        let name = match self {
            Self::SilentPort { .. } => "silent-port",
            Self::PortDown { .. } => "port-down",
            Self::UnroutedPartition => "unrouted-partition",
            Self::PeerPortClosed => "peer-port-closed",
            Self::StatefulFirewall => "stateful-firewall",
            Self::NoNewConnections => "no-new-connections",
            Self::SlightLoss => "slight-loss",
            Self::TunnelsDropped => "tunnels-dropped",
            Self::ArpCached => "arp-cached",
            Self::ArpLimited { .. } => "arp-limited",
            Self::UplinkSessionLost => "uplink-session-lost",
            Self::Hang { .. } => "hanging-program",
            Self::ServiceDown => "service-down",
            Self::FullLink { .. } => "full-link",
        };
        (name, Impact::Tolerated)
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let (lab, hosts) = (injection.nemesis.lab(), injection.hosts(0));
        match *self {
            Self::SilentPort { interface } => {
                let mut matches = Vec::new();
                for host in hosts {
                    let port = lab.switch_port(host, interface)?;
                    matches.extend([format!("iifname {port}"), format!("oifname {port}")]);
                }
                drop_in_switch(injection, "forward", &matches, undo)
            }
            Self::PortDown { interface } => hosts.iter().try_for_each(|host| {
                let (name, interface) = (host.clone(), format!("eth{interface}"));
                let healed = interface.clone();
                undo.push(move |nemesis| Ok(nemesis.lab().set_carrier_of(&name, &healed, true)?));
                Ok(lab.set_carrier_of(host, &interface, false)?)
            }),
            Self::UnroutedPartition => {
                let gateway = [GATEWAY_NAME.to_owned()];
                add_firewall_to(injection, &gateway, &["forward"], "drop", undo)?;
                HostFault::PeersCut.begin(injection, undo)
            }
            Self::PeerPortClosed => close_peer_port(injection, "", undo),
            Self::StatefulFirewall => close_peer_port(injection, SYN, undo),
            Self::NoNewConnections => add_firewall(
                injection,
                &["input", "output"],
                &format!("{SYN} drop"),
                undo,
            ),
            Self::SlightLoss => {
                // A frame crosses two links between its sender and its receiver.
                drop_in_switch(
                    injection,
                    "forward",
                    &["numgen random mod 100 < 2".to_owned()],
                    undo,
                )
            }
            Self::TunnelsDropped => drop_from_hosts(injection, "meta l4proto { 4, 41 }", undo),
            Self::ArpLimited { per_second } => {
                // Exempt replies to the observer, which would use up the whole rate limit.
                let prober = format_mac(PROBER_MAC);
                let limit = format!("limit rate over {per_second}/second");
                let frames = format!("ether type arp ether daddr != {prober} {limit}");
                drop_from_hosts(injection, &frames, undo)
            }
            Self::ArpCached => {
                let suppressed = hosts.to_vec();
                undo.push(move |nemesis| Ok(nemesis.lab().set_arp_cache(&suppressed, false)?));
                Ok(lab.set_arp_cache(hosts, true)?)
            }
            Self::UplinkSessionLost => hosts.iter().try_for_each(|host| {
                let name = host.clone();
                undo.push(move |nemesis| Ok(nemesis.lab().set_sessions(&name, true)?));
                Ok(lab.set_sessions(host, false)?)
            }),
            Self::ServiceDown => {
                for host in hosts {
                    let name = host.clone();
                    undo.push(move |it| Ok(StandIn::set_failing(it.lab(), &name, false)?));
                    StandIn::set_failing(lab, host, true)?;
                }
                let refuse = format!("tcp dport {LINES_PORT} reject with tcp reset");
                add_firewall(injection, &["input"], &refuse, undo)
            }
            Self::FullLink { vip, interface } => fill_link(injection, vip, interface, undo),
            Self::Hang { program } => hosts.iter().try_for_each(|host| {
                let name = host.clone();
                undo.push(move |nemesis| Ok(program.set_hanging(nemesis.lab(), &name, false)?));
                Ok(program.set_hanging(lab, host, true)?)
            }),
        }
    }
}

/// Slows the targets' links to 4 Mbit/s, which keeps the fault cheap, and sends 6 Mbit/s to `vip`.
fn fill_link(
    injection: &Injection<'_>,
    vip: Ipv4Addr,
    interface: usize,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    /// The mean gap between frames of 1,442 bytes.
    const GAP: Duration = Duration::from_micros(1923);
    const DISCARD_PORT: u16 = 9;
    let lab = injection.nemesis.lab();
    for host in injection.hosts(0) {
        let port = lab.switch_port(host, interface)?;
        lab.limit_port(&port, Some(4000))?;
        undo.push(move |nemesis| Ok(nemesis.lab().limit_port(&port, None)?));
    }
    let socket = lab.in_netns("client", || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    let socket = socket.map_err(ClusterError::io("open a UDP socket"))?;
    let (mut rng, mut due) = (Pcg64::seed_from_u64(injection.seed), Instant::now());
    let send = move |stop: &AtomicBool| {
        while !stop.load(Ordering::Relaxed) {
            let _may_be_lost = socket.send_to(&[0; 1400], (vip, DISCARD_PORT));
            // Even gaps would always leave a place in the queue for other frames.
            due += GAP.mul_f64(-(1.0 - rng.random::<f64>()).ln());
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
    };
    let sender = Worker::start("full-link", send).map_err(ClusterError::io("start a thread"));
    let mut sender = Some(sender?);
    undo.push(move |_| {
        drop(sender.take());
        Ok(())
    });
    Ok(())
}

/// Makes the switch drop the `frames` that each target sends, with one rule for each interface.
fn drop_from_hosts(
    injection: &Injection<'_>,
    frames: &str,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let mut matches = Vec::new();
    for host in injection.hosts(0) {
        let ports = injection.nemesis.lab().switch_ports(host)?;
        matches.extend(ports.iter().map(|port| format!("iifname {port} {frames}")));
    }
    // A rate limit must count a broadcast once, and not once for each port that it is flooded to.
    drop_in_switch(injection, "prerouting", &matches, undo)
}

fn drop_in_switch(
    injection: &Injection<'_>,
    hook: &str,
    matches: &[String],
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let name = injection.name.to_owned();
    undo.push(move |nemesis| Ok(nemesis.lab().unimpair(&name)?));
    Ok(injection
        .nemesis
        .lab()
        .drop_frames(injection.name, hook, matches)?)
}

/// Makes each target's firewall drop VRRP, and any packets to its Peer port that match `segments`.
fn close_peer_port(
    injection: &Injection<'_>,
    segments: &str,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let rules =
        format!("iif lo accept; tcp dport {PEER_PORT} {segments} drop; meta l4proto {VRRP} drop");
    add_firewall(injection, &["input"], &rules, undo)
}

/// Gives each target an nftables table with `rules` at each of `hooks`.
fn add_firewall(
    injection: &Injection<'_>,
    hooks: &[&str],
    rules: &str,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    add_firewall_to(injection, injection.hosts(0), hooks, rules, undo)
}

fn add_firewall_to(
    injection: &Injection<'_>,
    hosts: &[String],
    hooks: &[&str],
    rules: &str,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let table = format!("table inet site_{}", injection.name);
    let chain = |hook| format!("chain {hook} {{ type filter hook {hook} priority 0; {rules}; }};");
    let chains: String = hooks.iter().map(chain).collect();
    let add = format!("nft '{table} {{ {chains} }}'");
    for host in hosts {
        let (name, delete) = (host.clone(), format!("nft '{table}; delete {table}'"));
        undo.push(move |nemesis| shell(nemesis, &name, &delete));
        shell(injection.nemesis, host, &add)?;
    }
    Ok(())
}
