//! The faults that a trial can leave in place, and the shapes and hosts that each applies to.

use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::deployment::{Deployment, Product};
use super::shape::Shape;
use crate::cluster::ClusterError;
use crate::injectors::StandIn;
use crate::lab::{GATEWAY_NAME, ROGUE_NAME};
use crate::nemesis::{DiskFault, Fault, GrayFault, HostFault, Target};

/// The host that a fault targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum On {
    /// The active ATM.
    Active,
    /// The first backup that is not a witness.
    Backup,
    /// The first witness.
    Witness,
    /// The first server.
    Server,
    /// All ATMs, or the network that they share.
    All,
}

impl fmt::Display for On {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Active => "active",
            Self::Backup => "backup",
            Self::Witness => "witness",
            Self::Server => "server",
            Self::All => "all",
        })
    }
}

/// A named fault in the matrix.
pub struct FaultKind {
    pub name: &'static str,
    /// A description in a few words.
    pub about: &'static str,
    make: fn(&Deployment) -> Fault,
    on: &'static [On],
    /// The host that [`On::All`] targets, or `None` for all ATMs.
    host: Option<&'static str>,
    fits: fn(&Shape) -> bool,
    /// Whether the fault affects something that the competing products do not use.
    is_atm_only: bool,
    /// Whether the fault keeps all of its target's frames from reaching the clients.
    pub(super) isolates: bool,
    /// Whether the fault has an effect only when the host crashes.
    pub(super) is_latent: bool,
    pub(super) sequel: Sequel,
}

/// The event that follows the injection of a fault, and is judged as a part of it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sequel {
    None,
    /// The operator adds a VIP.
    Change,
    /// The active ATM crashes, whatever the status says.
    Crash,
    /// The active ATM's service and its tracked check fail.
    ServiceDown,
    /// The fault moves to whichever ATM is active, as the load that causes it does.
    FollowsOwner,
    /// Traffic overloads whichever ATM is active, so no ATM could serve every client.
    Overload,
}

/// All faults, in the order of the matrix.
pub static FAULTS: &[FaultKind] = &[
    kind("crash", "the host loses power", |_| Fault::CRASH).isolating(),
    kind(
        "kill",
        "SIGKILL: atmd stays dead, keepalived restarts its child",
        |_| Fault::KILL,
    ),
    kind("stop", "the daemon gets SIGSTOP", |_| Fault::STOP),
    kind("link-down", "all links lose their carrier", |_| {
        Fault::LINK_DOWN
    })
    .isolating(),
    kind(
        "port-down",
        "only the port towards the clients loses its carrier",
        |deployment| {
            Fault::Gray(GrayFault::PortDown {
                interface: interface(deployment, 0),
            })
        },
    )
    .only_if(|shape| shape.networks() >= 2)
    .isolating(),
    kind(
        "silent-port",
        "the port towards the clients passes nothing",
        silent_port::<0>,
    )
    .isolating(),
    kind(
        "silent-port-2",
        "the port of the second network passes nothing",
        silent_port::<1>,
    )
    .only_if(|shape| shape.networks() >= 2),
    kind(
        "silent-port-3",
        "the port of the third network passes nothing",
        silent_port::<2>,
    )
    .only_if(|shape| shape.networks() >= 3),
    kind("lossy", "a third of the frames is lost", |_| {
        Fault::Host(HostFault::Lossy)
    }),
    kind("send-only", "the host receives nothing", |_| {
        Fault::Host(HostFault::Deaf)
    }),
    kind("receive-only", "the host's frames are lost", |_| {
        Fault::Host(HostFault::Mute)
    })
    .isolating(),
    kind("partition", "no frame reaches the other ATMs", |_| {
        Fault::CUT_PEERS
    }),
    kind(
        "unrouted-partition",
        "the same, and the gateway does not route",
        |_| Fault::Gray(GrayFault::UnroutedPartition),
    )
    .on(&[On::Active])
    .only_if(Shape::has_gateway),
    kind(
        "peer-port-closed",
        "a firewall drops incoming calls and VRRP",
        |_| Fault::Gray(GrayFault::PeerPortClosed),
    ),
    kind(
        "stateful-firewall",
        "a firewall lets only open calls through, and no VRRP",
        |_| Fault::Gray(GrayFault::StatefulFirewall),
    )
    .on(&[On::Active, On::Backup, On::All]),
    kind(
        "no-new-connections",
        "the host's kernel drops every SYN, as with a full conntrack table",
        |_| Fault::Gray(GrayFault::NoNewConnections),
    ),
    kind(
        "tunnels-dropped",
        "the network drops the host's tunnel packets",
        |_| Fault::Gray(GrayFault::TunnelsDropped),
    )
    .only_if(Shape::has_tunnels)
    .atm_only(),
    disk("busy-disk", "each sync takes 700 ms", slow_disk::<700>).on(&[On::Witness, On::All]),
    disk("slow-disk", "each sync takes 1.5 s", slow_disk::<1500>),
    disk("hung-disk", "no sync returns", hung_disk),
    disk("full-disk", "no byte is free", full_disk),
    disk("read-only-disk", "every write fails", read_only_disk),
    disks_and_crash("slow-disk+crash", slow_disk::<1500>),
    disks_and_crash("hung-disk+crash", hung_disk),
    disks_and_crash("full-disk+crash", full_disk),
    disks_and_crash("read-only-disk+crash", read_only_disk),
    disks_and_check("slow-disk+check", slow_disk::<1500>),
    disks_and_check("hung-disk+check", hung_disk),
    disks_and_check("full-disk+check", full_disk),
    disks_and_check("read-only-disk+check", read_only_disk),
    disk(
        "loaded-disk",
        "syncs take 700 ms on whichever ATM is active",
        slow_disk::<700>,
    )
    .on(&[On::Active])
    .then(Sequel::FollowsOwner)
    .only_if(Shape::is_basic),
    kind(
        "full-link",
        "traffic to a VIP exceeds its owner's link by half",
        full_link,
    )
    .on(&[On::All])
    .then(Sequel::Overload)
    .only_if(Shape::is_basic),
    kind(
        "hanging-nft",
        "nft hangs, and the operator adds a VIP",
        |_| {
            Fault::Gray(GrayFault::Hang {
                program: StandIn::Nft,
            })
        },
    )
    .then(Sequel::Change)
    .atm_only(),
    kind(
        "hanging-script",
        "tracked checks and Notify programs hang",
        |_| {
            Fault::Gray(GrayFault::Hang {
                program: StandIn::Script,
            })
        },
    )
    .only_if(Shape::has_scripts),
    kind(
        "uplink-session-lost",
        "the router shuts down the BGP sessions",
        |_| Fault::Gray(GrayFault::UplinkSessionLost),
    )
    .only_if(Shape::is_routed),
    kind(
        "arp-cached",
        "the switch answers ARP for the host from its cache",
        |_| Fault::Gray(GrayFault::ArpCached),
    )
    .latent()
    .only_if(Shape::uses_arp),
    kind(
        "arp-limited",
        "the switch passes five ARP packets a second",
        |_| Fault::Gray(GrayFault::ArpLimited { per_second: 5 }),
    )
    .on(&[On::All])
    .only_if(Shape::uses_arp),
    kind(
        "dead-switch",
        "the switch of the gateway's own network stops",
        dead_switch,
    )
    .on(&[On::All])
    .only_if(Shape::has_gateway_network),
    kind("dead-gateway", "the default gateway stops", |_| Fault::CUT)
        .on_host(GATEWAY_NAME)
        .only_if(Shape::has_gateway),
    kind(
        "foreign-host",
        "another host takes one of the VIPs",
        foreign_host,
    )
    .on_host(ROGUE_NAME)
    .only_if(Shape::uses_arp),
];

/// A condition that must move no address. It is not in the matrix, which counts any lasting loss of
/// requests as an outage.
pub static SLIGHT_LOSS: FaultKind =
    kind("slight-loss", "every link loses 1 % of the frames", |_| {
        Fault::Gray(GrayFault::SlightLoss)
    });

const fn kind(
    name: &'static str,
    about: &'static str,
    make: fn(&Deployment) -> Fault,
) -> FaultKind {
    FaultKind {
        name,
        about,
        make,
        on: &[On::Active, On::Backup],
        host: None,
        fits: |_| true,
        is_atm_only: false,
        isolates: false,
        is_latent: false,
        sequel: Sequel::None,
    }
}

const fn disk(
    name: &'static str,
    about: &'static str,
    make: fn(&Deployment) -> Fault,
) -> FaultKind {
    let everywhere = &[On::Active, On::Backup, On::Witness, On::All];
    kind(name, about, make).on(everywhere).atm_only()
}

const fn disks_and_crash(name: &'static str, make: fn(&Deployment) -> Fault) -> FaultKind {
    let all = disk(name, "that fault, and the active ATM crashes", make).on(&[On::All]);
    all.then(Sequel::Crash).only_if(Shape::is_basic)
}

const fn disks_and_check(name: &'static str, make: fn(&Deployment) -> Fault) -> FaultKind {
    let all = disk(name, "that fault, and the tracked service dies", make).on(&[On::All]);
    all.then(Sequel::ServiceDown)
        .only_if(Shape::tracks_its_service)
}

impl FaultKind {
    pub(super) fn fault(&self, deployment: &Deployment) -> Fault {
        (self.make)(deployment)
    }

    const fn on(self, on: &'static [On]) -> Self {
        Self { on, ..self }
    }

    const fn on_host(self, host: &'static str) -> Self {
        Self {
            host: Some(host),
            ..self.on(&[On::All])
        }
    }

    const fn only_if(self, fits: fn(&Shape) -> bool) -> Self {
        Self { fits, ..self }
    }

    const fn then(self, sequel: Sequel) -> Self {
        Self { sequel, ..self }
    }

    const fn atm_only(self) -> Self {
        Self {
            is_atm_only: true,
            ..self
        }
    }

    const fn latent(self) -> Self {
        Self {
            is_latent: true,
            ..self
        }
    }

    const fn isolating(self) -> Self {
        Self {
            isolates: true,
            ..self
        }
    }
}

const fn slow_disk<const MS: u32>(_: &Deployment) -> Fault {
    Fault::slow_disk(MS)
}

const fn hung_disk(_: &Deployment) -> Fault {
    Fault::Disk(DiskFault::HangSync)
}

const fn full_disk(_: &Deployment) -> Fault {
    Fault::Disk(DiskFault::Full { left_kib: 0 })
}

const fn read_only_disk(_: &Deployment) -> Fault {
    Fault::Disk(DiskFault::ReadOnly)
}

fn full_link(deployment: &Deployment) -> Fault {
    let vip = deployment.shape().last_arp_address();
    Fault::Gray(GrayFault::FullLink {
        vip: vip.unwrap_or(Ipv4Addr::UNSPECIFIED),
        interface: interface(deployment, 0),
    })
}

fn silent_port<const NETWORK: usize>(deployment: &Deployment) -> Fault {
    Fault::Gray(GrayFault::SilentPort {
        interface: interface(deployment, NETWORK),
    })
}

/// Returns the index of the ATM interface that connects to `network`. Network 0 is the clients'
/// network.
fn interface(deployment: &Deployment, network: usize) -> usize {
    let found = deployment.interfaces().into_iter().nth(network);
    found.map_or(network, |(number, _)| number)
}

fn dead_switch(deployment: &Deployment) -> Fault {
    let segment = deployment.shape().gateway_segment();
    let mut interfaces = deployment.interfaces().into_iter();
    let found = interfaces.find(|(_, on)| Some(*on) == segment);
    Fault::Gray(GrayFault::SilentPort {
        interface: found.map_or(0, |(number, _)| number),
    })
}

/// Returns a fault in which a rogue host announces a VIP once, as at boot, and then answers ARP for
/// it.
fn foreign_host(deployment: &Deployment) -> Fault {
    Fault::Host(HostFault::Rogue {
        announce_every_ms: u32::MAX,
        answers: true,
        only: deployment.shape().last_arp_address(),
    })
}

/// One row of the matrix: a fault and its target host.
#[derive(Clone, Copy)]
pub struct Row {
    pub kind: &'static FaultKind,
    pub on: On,
}

impl Row {
    /// Returns all rows, in the order of the matrix.
    pub fn all() -> impl Iterator<Item = Self> {
        let rows = |kind: &'static FaultKind| kind.on.iter().map(move |&on| Self { kind, on });
        FAULTS.iter().flat_map(rows)
    }

    /// Returns the row for the fault called `name`, or `None` if that fault does not apply to `on`.
    pub fn find(name: &str, on: On) -> Option<Self> {
        Self::all().find(|row| row.kind.name == name && row.on == on)
    }

    /// Returns whether this fault applies to `product` in `shape`.
    pub fn fits(self, shape: &Shape, product: Product) -> bool {
        let is_used = product == Product::Atm || !self.kind.is_atm_only;
        let has_target = match self.on {
            On::Active | On::All => true,
            On::Backup => shape.forwarders().len() > 1,
            On::Witness => shape.witness().is_some(),
            On::Server => !shape.config().servers.is_empty(),
        };
        is_used && has_target && product.has(shape) && (self.kind.fits)(shape)
    }

    /// Returns the names of the services that no ATM could serve during the fault.
    pub(super) fn excused(self, shape: &Shape) -> Vec<String> {
        let is_disputed = self.kind.host == Some(ROGUE_NAME);
        let disputed = shape.last_arp_address().filter(|_| is_disputed);
        let sequel = self.kind.sequel;
        let hits_active =
            self.on == On::Active || matches!(sequel, Sequel::Crash | Sequel::ServiceDown);
        let is_hopeless =
            sequel == Sequel::Overload || hits_active && shape.forwarders().len() == 1;
        let endpoints = shape.endpoints().iter();
        endpoints
            .filter(|it| is_hopeless || disputed.is_some_and(|vip| it.address.ip() == vip))
            .map(|endpoint| endpoint.name.clone())
            .collect()
    }

    pub(super) fn target(self, deployment: &Deployment) -> Result<Target, ClusterError> {
        Ok(match (self.on, self.kind.host) {
            (On::All, None) => Target::AllAtms,
            (On::All, Some(host)) => Target::Host(host.to_owned()),
            (On::Server, _) => Target::Server(1),
            (On::Active, _) => Target::Host(deployment.active()?),
            (On::Backup, _) => Target::Host(deployment.backup()?),
            (On::Witness, _) => Target::Host(deployment.shape().witness().unwrap_or_default()),
        })
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{} {}", self.kind.name, self.on))
    }
}
