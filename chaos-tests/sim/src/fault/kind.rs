//! The kinds of fault, transient or lasting, that a run can use. A kind may combine several faults.

use std::fmt;
use std::ops::RangeInclusive;

use clap::ValueEnum;
use rand::prelude::*;
use rand_pcg::Pcg64;

use super::{Fault, LinkFault, Step};
use crate::configuration;
use crate::machine::DiskFault;
use crate::shape::{Method, Placement, Shape};

/// A kind of fault. One that the lab's matrix has as well goes by the same name there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Kind {
    Crash,
    CrashActive,
    /// The active ATM crashes just after a burst of connections. Its successor then crashes too.
    CrashTwice,
    /// All ATMs but one crash.
    CrashOthers,
    /// All ATMs but one crash, and the survivor restarts.
    RestartAlone,
    PowerCut,
    /// After a power cut, one machine starts long before the others.
    StartAlone,
    Kill,
    Terminate,
    /// An ATM restarts after a planned stop, and the only voter is unreachable.
    TerminateAndSilence,
    Stop,
    StalledEngine,
    Cut,
    CutFromActive,
    OneWay,
    Partition,
    /// An ATM falls silent while its Peer port is blocked.
    PartitionAndSilence,
    Bridge,
    Hold,
    Latency,
    Loss,
    NoNewConnections,
    /// Both interfaces lose their carrier.
    LinkDown,
    PortDown,
    #[value(name = "port-down-2")]
    PortDown2,
    /// Both interfaces drop all frames, but their carrier stays up.
    Silent,
    SilentPort,
    #[value(name = "silent-port-2")]
    SilentPort2,
    SendOnly,
    ReceiveOnly,
    Lossy,
    Split,
    IsolatedPorts,
    TunnelsDropped,
    UplinkSessionLost,
    /// The tie-breaker stops replying to some or all ATMs.
    DeadGateway,
    SlowGateway,
    ArpLimited,
    ArpCached,
    /// The beacons and the Peer port fail at once, so that only the probe prevents a split brain.
    ShortArp,
    ForeignHost,
    SlowDisk,
    HungDisk,
    FullDisk,
    ReadOnlyDisk,
    /// An address is added while firewall updates are slow.
    SlowFirewall,
    HangingNft,
    FailingChecks,
    HangingScript,
    HungNetlink,
    Transfer,
    Election,
    Switchover,
    Leaves,
    Redraw,
    /// No server replies to pings.
    DeadServers,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// The parameters of the faults of one kind.
pub(crate) struct Dice<'a> {
    pub(crate) rng: &'a mut Pcg64,
    pub(crate) shape: &'a Shape,
    /// The ATM that has the fault.
    pub(crate) atm: usize,
    pub(crate) for_ms: u64,
    /// Whether the fault is lasting. If so, it is injected alone and at full strength.
    pub(crate) stays: bool,
}

impl Kind {
    /// Returns true if this kind can happen in `shape`.
    pub(crate) fn fits(self, shape: &Shape) -> bool {
        use Kind::*;
        let hosts = || shape.hosts.iter();
        let of_peers = [
            CrashOthers,
            RestartAlone,
            StartAlone,
            TerminateAndSilence,
            Cut,
            CutFromActive,
            OneWay,
            Partition,
            PartitionAndSilence,
            Hold,
            NoNewConnections,
            Split,
            IsolatedPorts,
            Transfer,
            Election,
            Switchover,
        ];
        let uses_inside = shape.peer_iface == 1 || hosts().any(|it| it.uses(Method::Nat));
        let has_checks = shape.has_programs || hosts().any(|it| it.placement == Placement::Track);
        let is_probed = shape.has_tie_breaker && !shape.redraws && !shape.hosts[0].is_routed();
        let needs: [(&[Self], bool); 12] = [
            (&of_peers, shape.atms > 1),
            (&[Bridge], shape.atms > 2),
            // The checkers do not model tie-breaker guarantees during membership changes.
            (&[Leaves], shape.atms > 2 && !shape.has_tie_breaker),
            (&[PortDown2, SilentPort2], uses_inside),
            (
                &[DeadGateway, SlowGateway, ArpLimited, IsolatedPorts],
                shape.has_tie_breaker,
            ),
            (&[ArpCached, ShortArp, ForeignHost], is_probed),
            (&[TunnelsDropped], hosts().any(|it| it.uses(Method::Tunnel))),
            (&[UplinkSessionLost], hosts().any(|it| it.is_routed())),
            (&[FailingChecks, HangingScript], has_checks),
            (&[HungNetlink], hosts().any(|it| it.is_floating)),
            (&[Redraw], shape.redraws),
            (
                &[DeadServers],
                shape.has_pings && !shape.balanced().is_empty(),
            ),
        ];
        needs
            .iter()
            .all(|(kinds, has)| *has || !kinds.contains(&self))
    }

    /// Returns true if the fault is not specific to one ATM.
    pub(crate) const fn is_global(self) -> bool {
        use Kind::*;
        matches!(
            self,
            NoNewConnections | DeadGateway | ArpLimited | ArpCached | ForeignHost | DeadServers
        )
    }

    /// Returns the faults of this kind, which begin at time 0 or soon after.
    pub(crate) fn steps(self, dice: &mut Dice<'_>) -> Vec<Step> {
        let (atm, atms, for_ms) = (dice.atm, dice.shape.atms, dice.for_ms);
        let other = (atm + dice.rng.random_range(1..atms.max(2))) % atms;
        let others = (0..atms).filter(|other| *other != atm);
        let crashes = others.map(|atm| Fault::Crash { atm }.lasting(for_ms));
        let link = |iface, fault| Fault::Link { atm, iface, fault };
        let disk = |fault| Fault::Disk {
            atms: 1 << atm,
            fault,
        };
        let fault = match self {
            Self::Crash => Fault::Crash { atm },
            Self::CrashActive => Fault::CrashActive,
            Self::CrashTwice => return dice.crash_twice(),
            Self::CrashOthers => return crashes.collect(),
            Self::RestartAlone => {
                let restart = Fault::Kill { atm }.lasting(1).after(for_ms / 4);
                return crashes.chain([restart]).collect();
            }
            Self::PowerCut => return vec![Fault::PowerCut.lasting(for_ms.min(500))],
            Self::StartAlone => return crashes.chain([Fault::Crash { atm }.lasting(20)]).collect(),
            Self::Kill => Fault::Kill { atm },
            Self::Terminate => Fault::Stop { atm },
            Self::TerminateAndSilence => {
                let (down_ms, second) = (for_ms / 4, silence(other, 2));
                let second = second.lasting(for_ms - down_ms).after(down_ms);
                return vec![Fault::Stop { atm }.lasting(down_ms), second];
            }
            Self::Stop => Fault::Pause { atm },
            Self::StalledEngine => Fault::StalledEngine { atm },
            Self::Cut => Fault::Cut { a: atm, b: other },
            Self::CutFromActive => Fault::CutFromActive { backup: atm },
            Self::OneWay => Fault::OneWay {
                from: atm,
                to: other,
            },
            Self::Partition => Fault::Isolate { atm },
            Self::PartitionAndSilence => {
                let second = silence(atm, dice.rng.random_range(0..4));
                let second = second.lasting(dice.amount(1..=(for_ms / 2).clamp(1, 700)));
                let first = Fault::Isolate { atm }.lasting(for_ms);
                return vec![first, second.after(for_ms / 2)];
            }
            Self::Bridge => Fault::Bridge { atm },
            Self::Hold => Fault::Hold { a: atm, b: other },
            Self::Latency => Fault::Latency {
                max_ms: dice.amount(10..=250),
            },
            Self::Loss => Fault::Loss {
                permille: dice.amount(1..=30),
            },
            Self::NoNewConnections => Fault::NoNewConnections,
            Self::LinkDown => link(None, LinkFault::NoCarrier),
            Self::PortDown => link(Some(0), LinkFault::NoCarrier),
            Self::PortDown2 => link(Some(1), LinkFault::NoCarrier),
            Self::Silent => link(None, LinkFault::Silent),
            Self::SilentPort => link(Some(0), LinkFault::Silent),
            Self::SilentPort2 => link(Some(1), LinkFault::Silent),
            Self::SendOnly => link(Some(0), LinkFault::Deaf),
            Self::ReceiveOnly => link(Some(0), LinkFault::Mute),
            Self::Lossy => link(Some(0), LinkFault::Lossy),
            Self::Split => Fault::Split { atm },
            Self::IsolatedPorts => Fault::IsolatedPorts { atm },
            Self::TunnelsDropped => Fault::NoTunnels { atm },
            Self::UplinkSessionLost => Fault::NoUplink { atm },
            Self::DeadGateway => Fault::TieBreakerDown { atms: dice.atms() },
            // ADR-0031 assumes that a reply takes less than half a heartbeat.
            Self::SlowGateway => Fault::SlowTieBreaker {
                delay_ms: dice.amount(2..=40),
            },
            Self::ArpLimited => Fault::LimitedArp {
                interval_ms: dice.amount(60..=200),
            },
            Self::ArpCached => Fault::CachedArp,
            Self::ShortArp => {
                let faults = [Fault::ShortArp, Fault::Isolate { atm }];
                return faults.map(|fault| fault.lasting(for_ms)).into();
            }
            Self::ForeignHost => Fault::ForeignOwner,
            Self::SlowDisk => disk(DiskFault::Slow(dice.amount(20..=900))),
            Self::HungDisk if dice.stays || dice.rng.random() => disk(DiskFault::Hung),
            Self::HungDisk => Fault::Disk {
                atms: dice.atms(),
                fault: DiskFault::Hung,
            },
            Self::FullDisk => disk(DiskFault::Full),
            Self::ReadOnlyDisk => disk(DiskFault::Error),
            Self::SlowFirewall | Self::HangingNft => {
                let is_slow = self == Self::SlowFirewall;
                let delay_ms = if is_slow {
                    dice.amount(20..=900)
                } else {
                    for_ms
                };
                let faults = [Fault::SlowFirewall { atm, delay_ms }, Fault::SpareAddress];
                return faults.map(|fault| fault.lasting(for_ms)).into();
            }
            Self::FailingChecks => Fault::FailingChecks { atm },
            Self::HangingScript => Fault::HungPrograms { atm },
            Self::HungNetlink => Fault::HungNetlink { atm },
            Self::Transfer => Fault::Transfer { to: atm },
            Self::Election => Fault::Election { atm },
            Self::Switchover => Fault::Switchover { to: atm },
            Self::Leaves => Fault::Leaves { atm },
            Self::Redraw => Fault::Redraw {
                seed: dice.rng.next_u32().into(),
            },
            Self::DeadServers => {
                let servers = dice.shape.hosts.iter().flat_map(configuration::servers_of);
                let dead = |server| Fault::DeadServer { server }.lasting(for_ms);
                return servers.map(dead).collect();
            }
        };
        let is_instant = [
            Self::Transfer,
            Self::Election,
            Self::Switchover,
            Self::Redraw,
        ];
        let mut steps = vec![fault.lasting(if is_instant.contains(&self) {
            0
        } else {
            for_ms
        })];
        if !dice.stays && atms > 1 && dice.rng.random() {
            for step in dice.companions(fault, other) {
                steps.push(step.after(dice.rng.random_range(0..3)));
            }
        }
        steps
    }
}

impl Dice<'_> {
    fn amount(&mut self, range: RangeInclusive<u64>) -> u64 {
        match self.stays {
            true => *range.end(),
            false => self.rng.random_range(range),
        }
    }

    /// Returns a bitmask of random ATMs, or of all ATMs for a lasting fault.
    fn atms(&mut self) -> u16 {
        let all = (1 << self.shape.atms) - 1;
        u16::try_from(self.amount(1..=all)).unwrap_or(u16::MAX)
    }

    fn crash_twice(&mut self) -> Vec<Step> {
        let mut steps = Vec::from_iter(self.burst());
        let mut at_ms = self.rng.random_range(2..900);
        for _ in 0..2 {
            let crash = Fault::CrashActive.lasting(self.rng.random_range(1..1000));
            steps.push(crash.after(at_ms));
            at_ms += self.rng.random_range(100..1500);
        }
        steps
    }

    /// Returns faults to inject right after `fault` to make it more dangerous.
    fn companions(&mut self, fault: Fault, other: usize) -> Vec<Step> {
        let (atm, atms, for_ms) = (self.atm, self.shape.atms, self.for_ms);
        let mut steps = Vec::new();
        if let Fault::Transfer { .. } | Fault::Election { .. } = fault {
            // The old leader may miss the election. The winner then has to rely on the other voters
            // for the age of the old lease.
            let (from, to) = (atm, other);
            steps.push(Fault::OneWay { from, to }.lasting(for_ms));
        }
        if let Fault::Election { .. } = fault {
            // While a voter syncs its vote, it still acknowledges the old leader's heartbeats.
            let (atms, fault) = (!(1 << atm | 1 << other), DiskFault::Slow(300));
            steps.push(Fault::Disk { atms, fault }.lasting(25));
        } else if let Fault::Disk {
            fault: DiskFault::Hung,
            ..
        } = fault
        {
            // Start an election whose votes block on the disk while the voters still acknowledge
            // the old leader's heartbeats.
            let atm = self.rng.random_range(0..atms);
            steps.push(Fault::Election { atm }.lasting(0));
        } else if let Fault::StalledEngine { .. } = fault {
            // The lease expires while the engine is stalled in the middle of a batch.
            steps.push(Fault::Isolate { atm }.lasting(for_ms));
        } else if fault == Fault::ForeignOwner {
            steps = Kind::CrashOthers.steps(self);
        }
        steps
    }
}

/// Returns a fault that silences an ATM without terminating it. `way`, from 0 to 3, selects the
/// fault.
const fn silence(atm: usize, way: u8) -> Fault {
    let (iface, fault) = match way {
        ..=1 => return Fault::Pause { atm },
        2 => (None, LinkFault::Silent),
        3.. => (None, LinkFault::NoCarrier),
    };
    Fault::Link { atm, iface, fault }
}
