//! Host faults: broken links, crashes, a rogue host, and stale neighbour entries.

use std::io;
use std::net::Ipv4Addr;
use std::process::Output;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterError;
use crate::injectors::HOLDER;
use crate::lab::{Frames, GATEWAY_NAME, Impairment, LabError, PPM, ROGUE_NAME, Signal, format_mac};
use crate::observer::{RawPort, gratuitous_arp};
use crate::worker::Worker;

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::network::impair;
use super::process::take_down;
use super::state::Nemesis;
use super::target::Target;

/// A fault of a whole host or its link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum HostFault {
    /// Takes the carrier of the host's link down.
    LinkDown,
    /// Drops all frames to and from the host. The carrier stays up.
    SilentCut,
    /// Cuts an ATM off from clients and servers. The other ATMs still reach it.
    ClientsCut,
    /// Cuts an ATM off from the other ATMs. Clients and servers still reach it.
    PeersCut,
    /// Drops the Peer traffic between an ATM and the other ATMs, as a firewall would. ARP passes.
    PeerPortBlocked,
    /// Cuts an ATM off from the host `gateway`, its tie-breaker.
    GatewayCut,
    /// Drops every frame that the host sends.
    Mute,
    /// Drops every frame that is sent to the host.
    Deaf,
    /// Drops a third of the frames to and from the host.
    Lossy,
    /// Drops the host's gratuitous ARP. Its ARP replies pass.
    NoAnnouncements,
    /// Removes a server's VIPs and sets its tunnel down, as a network manager might. The server
    /// must restore them itself.
    VipsTaken,
    /// Cuts the host off and kills all its processes. Healing restarts them.
    Crash,
    /// Silently drops packets longer than `bytes` to and from the host.
    SmallMtu {
        /// At least 576, which every IPv4 host must accept (RFC 791 §3.1).
        bytes: u16,
    },
    /// Makes the host announce every VIP and discard the traffic that it receives. Intended for the
    /// host `rogue`.
    Rogue {
        announce_every_ms: u32,
        /// Whether the host also answers ARP requests for the VIPs.
        answers: bool,
        /// If set, the host claims only this VIP.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        only: Option<Ipv4Addr>,
    },
    /// Points the hosts' neighbour entries for the VIPs at another host's MAC address.
    StaleNeighbour {
        /// The host whose MAC address is used; the first one if there are several.
        at: Target,
        /// Whether the entry is permanent, so that gratuitous ARP cannot correct it.
        stuck: bool,
    },
}

impl HostFault {
    /// Returns the name under which `lab status` shows this fault on `host`. A second injection
    /// with the same name replaces the first. [`Lab::heal_link`](crate::lab::Lab::heal_link) also
    /// finds the fault by this name.
    pub(super) fn impairment_name(&self, host: &str) -> Option<String> {
        let label = match self {
            Self::SilentCut | Self::Crash => "cut",
            Self::PeersCut => "peers",
            Self::PeerPortBlocked => "port",
            Self::GatewayCut => "gateway",
            Self::ClientsCut => "clients",
            Self::Mute => "mute",
            Self::Deaf => "deaf",
            Self::Lossy => "lossy",
            Self::SmallMtu { .. } => "mtu",
            Self::NoAnnouncements => "silent",
            Self::LinkDown | Self::VipsTaken | Self::Rogue { .. } | Self::StaleNeighbour { .. } => {
                return None;
            }
        };
        Some(format!("{label}_{host}"))
    }
}

impl Inject for HostFault {
    fn describe(&self) -> (&'static str, Impact) {
        match self {
            Self::LinkDown => ("link-down", Impact::Tolerated),
            Self::SilentCut => ("silent-cut", Impact::Tolerated),
            Self::ClientsCut => ("clients-cut", Impact::Tolerated),
            Self::PeersCut => ("peers-cut", Impact::Tolerated),
            Self::PeerPortBlocked => ("peer-port-blocked", Impact::Tolerated),
            Self::GatewayCut => ("gateway-cut", Impact::Tolerated),
            Self::Mute => ("mute", Impact::Tolerated),
            Self::Deaf => ("deaf", Impact::Tolerated),
            Self::Lossy => ("lossy", Impact::Tolerated),
            Self::NoAnnouncements => ("no-announcements", Impact::Tolerated),
            Self::VipsTaken => ("vips-taken", Impact::Tolerated),
            Self::Crash => ("crash", Impact::Down),
            Self::SmallMtu { .. } => ("small-mtu", Impact::Tolerated),
            Self::Rogue { .. } => ("rogue", Impact::Tolerated),
            Self::StaleNeighbour { .. } => ("stale-neighbour", Impact::Tolerated),
        }
    }

    fn partner(&self) -> Option<Target> {
        if let Self::StaleNeighbour { at, .. } = self {
            Some(at.clone())
        } else {
            None
        }
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        let hosts = injection.hosts(0);
        match self {
            Self::LinkDown => hosts.iter().try_for_each(|host| {
                let (what, name) = (format!("link {host}"), host.clone());
                let down = || Ok(nemesis.lab().set_carrier(host, false)?);
                let up = move |nemesis: &Nemesis<'_>| Ok(nemesis.lab().set_carrier(&name, true)?);
                nemesis.hold(what, injection.id, undo, down, up)
            }),
            Self::SilentCut => isolate(injection, undo, both_ways),
            Self::PeersCut | Self::ClientsCut => {
                let atms = nemesis.roster().atms;
                if let Some(host) = hosts.iter().find(|host| !atms.contains(host)) {
                    return Err(LabError::NotAnAtm(host.clone()).into());
                }
                // In a routed lab, the ATMs reach each other through the router.
                let record = nemesis.lab().record();
                let router = record.central_router().map(|router| &router.name);
                isolate(injection, undo, |mut cut| {
                    cut.to.retain(|host| Some(host) != router);
                    cut.to
                        .retain(|host| atms.contains(host) == (*self == Self::PeersCut));
                    both_ways(cut)
                })
            }
            Self::PeerPortBlocked => {
                let (atms, frames) = (nemesis.roster().atms, Frames::PeerPort);
                isolate(injection, undo, |mut cut| {
                    cut.to.retain(|host| atms.contains(host));
                    both_ways(Impairment { frames, ..cut })
                })
            }
            Self::GatewayCut => {
                let to = [GATEWAY_NAME.to_owned()];
                isolate(injection, undo, |cut| {
                    both_ways(Impairment::cut(&cut.from, &to))
                })
            }
            Self::Mute => isolate(injection, undo, |cut| vec![cut]),
            Self::Deaf => isolate(injection, undo, |cut| vec![cut.reversed()]),
            Self::Lossy => isolate(injection, undo, |mut cut| {
                cut.effect.drop_ppm = PPM / 3;
                both_ways(cut)
            }),
            Self::NoAnnouncements => {
                let frames = Frames::Announcements;
                isolate(injection, undo, |cut| vec![Impairment { frames, ..cut }])
            }
            Self::VipsTaken => hosts.iter().try_for_each(|host| {
                let take =
                    "ip addr flush dev lo scope global; ip link set atmtun0 down 2>/dev/null; true";
                shell(nemesis, host, take)
            }),
            Self::Crash => {
                isolate(injection, undo, both_ways)?;
                hosts
                    .iter()
                    .try_for_each(|host| crash(host, injection, undo))
            }
            Self::SmallMtu { bytes } => {
                let frames = Frames::LongerThan(*bytes);
                isolate(injection, undo, |cut| {
                    both_ways(Impairment { frames, ..cut })
                })
            }
            Self::Rogue {
                announce_every_ms,
                answers,
                only,
            } => {
                let vips = only.map_or_else(|| nemesis.lab().vips(), |vip| vec![vip]);
                let every = Duration::from_millis(u64::from((*announce_every_ms).max(1)));
                // Healing undoes these steps in reverse order. The rogue must stop replying before
                // the hosts flush their ARP entries, because they immediately send a new ARP
                // request.
                hosts.iter().try_for_each(|host| {
                    announce_vips(nemesis, host, &vips, every, undo)?;
                    if *answers {
                        answer_for_vips(nemesis, host, &vips, undo)?;
                    }
                    Ok(())
                })
            }
            Self::StaleNeighbour { stuck, .. } => {
                let Some(at) = injection.hosts(1).first() else {
                    return Ok(());
                };
                let mac = format_mac(nemesis.lab().host(at)?.mac());
                hosts
                    .iter()
                    .filter(|host| *host != at)
                    .try_for_each(|host| poison_neighbours(nemesis, host, &mac, *stuck, undo))
            }
        }
    }
}

impl Draw for HostFault {
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self> {
        let (atm, server) = (bounds.some_atm(rng), bounds.some_server(rng));
        let either = if rng.random_ratio(70, 100) {
            atm.clone()
        } else {
            server
        };
        let lasts_ms = rng.random_range(bounds.lease_ms..=6_000);
        let (target, fault) = match rng.random_range(0..12_u32) {
            9 | 10 => (atm, Self::ClientsCut),
            11 => return (bounds.some_server(rng), Self::VipsTaken, 0),
            0 | 1 => (either, Self::LinkDown),
            2 => (either, Self::SilentCut),
            3 | 4 => (either, Self::Crash),
            5 => {
                let bytes = rng.random_range(576..=1_480);
                (either, Self::SmallMtu { bytes })
            }
            6.. if bounds.routed => (atm, Self::Crash),
            6 if bounds.rogue => {
                let fault = Self::Rogue {
                    announce_every_ms: rng.random_range(50..=1_000),
                    answers: rng.random_ratio(50, 100),
                    only: None,
                };
                (Target::Host(ROGUE_NAME.to_owned()), fault)
            }
            6.. => {
                let stuck = false;
                (Target::NonAtms, Self::StaleNeighbour { at: atm, stuck })
            }
        };
        (target, fault, lasts_ms)
    }
}

/// Impairs the traffic of each target host. `shape` receives an impairment that drops everything
/// from that host to all others, and returns the impairments to apply.
fn isolate(
    injection: &Injection<'_>,
    undo: &mut Undo,
    shape: impl Fn(Impairment) -> Vec<Impairment>,
) -> Result<(), ClusterError> {
    let all = injection.nemesis.roster().hosts;
    let impairments = injection.hosts(0).iter().flat_map(|host| {
        let others: Vec<String> = all.iter().filter(|other| *other != host).cloned().collect();
        shape(Impairment::cut(std::slice::from_ref(host), &others))
    });
    impair(injection, impairments.collect(), undo)
}

fn both_ways(one_way: Impairment) -> Vec<Impairment> {
    vec![one_way.reversed(), one_way]
}

/// Kills every process that the lab runs on `host`.
fn crash(host: &str, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
    let nemesis = injection.nemesis;
    let record = nemesis.lab().record();
    // The disk outlives a crash, so spare the process that keeps it mounted.
    let processes = record
        .processes
        .iter()
        .filter(|p| p.host == host && p.name != HOLDER);
    processes
        .map(|process| &process.name)
        .try_for_each(|name| take_down(nemesis, host, name, injection.id, Signal::KILL, undo))
}

/// Assigns `vips` to `host`, which then answers ARP for them and discards their traffic.
fn answer_for_vips(
    nemesis: &Nemesis<'_>,
    host: &str,
    vips: &[Ipv4Addr],
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let name = host.to_owned();
    undo.push(move |nemesis| {
        // Remove the addresses before the filter, or the host could send resets in between.
        let mut script = String::new();
        for vip in nemesis.lab().vips() {
            script += &format!("ip addr del {vip}/32 dev eth0 2>/dev/null\n");
        }
        script += "nft 'table ip swallow; delete table ip swallow'\n";
        shell(nemesis, &name, &script)
    });
    let mut script = String::from("set -e\n");
    for vip in vips {
        // The rogue must only drop traffic. Its resets would break other hosts' connections.
        script += &format!(
            "nft 'table ip swallow {{ chain out {{ type filter hook output priority 0; ip saddr {vip} drop; }}; }}'\n\
             ip addr replace {vip}/32 dev eth0\n"
        );
    }
    shell(nemesis, host, &script)
}

/// Interval at which the announcer checks its stop flag.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Starts a thread that sends `frames` periodically.
fn announcer(port: RawPort, frames: Vec<Vec<u8>>, every: Duration) -> io::Result<Worker> {
    Worker::start("rogue", move |stop| {
        let mut due = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            if Instant::now() >= due {
                for frame in &frames {
                    // Sending fails while the link is down. Treat that as a lost frame.
                    let _ = port.send(frame);
                }
                due += every;
            }
            thread::sleep(POLL_INTERVAL.min(every));
        }
    })
}

/// Announces `vips` from `host`. Healing flushes the resulting neighbour entries.
fn announce_vips(
    nemesis: &Nemesis<'_>,
    host: &str,
    vips: &[Ipv4Addr],
    every: Duration,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let lab = nemesis.lab();
    let host = lab.host(host)?;
    let port = RawPort::open(host.namespace(), "eth0")?;
    let claim = |vip: Ipv4Addr| [false, true].map(|reply| gratuitous_arp(host.mac(), vip, reply));
    let frames = vips.iter().copied().flat_map(claim).collect();
    let announcer = announcer(port, frames, every);
    let mut announcer = Some(announcer.map_err(ClusterError::io("start a thread"))?);
    undo.push(move |nemesis| {
        drop(announcer.take());
        let everybody = nemesis.roster().hosts;
        everybody
            .iter()
            .try_for_each(|host| forget_vips(nemesis, host))
    });
    Ok(())
}

/// Points the neighbour entries of `host` for the VIPs at `mac`.
fn poison_neighbours(
    nemesis: &Nemesis<'_>,
    host: &str,
    mac: &str,
    stuck: bool,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let name = host.to_owned();
    undo.push(move |nemesis| forget_vips(nemesis, &name));
    let state = if stuck { "permanent" } else { "reachable" };
    let mut script = String::from("set -e\n");
    for vip in nemesis.lab().vips() {
        script += &format!("ip neigh replace {vip} lladdr {mac} dev eth0 nud {state}\n");
    }
    shell(nemesis, host, &script)
}

/// Deletes the neighbour entries of `host` for the VIPs.
fn forget_vips(nemesis: &Nemesis<'_>, host: &str) -> Result<(), ClusterError> {
    let mut script = String::new();
    for vip in nemesis.lab().vips() {
        // A missing entry is fine.
        script += &format!("ip neigh del {vip} dev eth0 2>/dev/null\n");
    }
    script += "true\n";
    shell(nemesis, host, &script)
}

/// Runs a short shell script on `host`.
pub(super) fn shell(nemesis: &Nemesis<'_>, host: &str, script: &str) -> Result<(), ClusterError> {
    const LIMIT: Duration = Duration::from_secs(20);
    let inside = nemesis.lab().host(host)?;
    let Output { status, stderr, .. } = inside.exec_within(LIMIT, ["sh", "-c", script])?;
    if status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&stderr).trim().to_owned();
    Err(ClusterError::Ineffective(format!(
        "a command on {host} failed ({status}): {stderr}"
    )))
}
