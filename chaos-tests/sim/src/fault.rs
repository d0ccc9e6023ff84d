//! Faults, and the schedule that says when they begin and end.

mod generator;
mod kind;

use serde::{Deserialize, Serialize};

use crate::configuration::POOL_SERVERS;
use crate::machine::DiskFault;
pub(crate) use kind::{Dice, Kind};

/// A fault. ATMs are numbered from 0, and `atms` is a bitmask of the affected ATMs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Fault {
    /// An ATM crashes and loses its unsynced writes. It restarts when the fault ends.
    Crash { atm: usize },
    /// The active ATM crashes. If there is none, the next ATM to become active crashes.
    CrashActive,
    /// All ATMs crash at once.
    PowerCut,
    /// An ATM's process is killed. Its kernel keeps running.
    Kill { atm: usize },
    /// An ATM's process shuts down gracefully.
    Stop { atm: usize },
    /// An ATM's process cannot send, receive or make kernel requests, as after SIGSTOP. Unlike
    /// after SIGSTOP, its timers still run.
    Pause { atm: usize },
    /// An ATM's packet engine gets no CPU time.
    StalledEngine { atm: usize },
    /// The network drops all messages between two ATMs.
    Cut { a: usize, b: usize },
    /// The network drops all messages between the active ATM and one backup. The `backup` index
    /// starts at 0 and wraps around.
    CutFromActive { backup: usize },
    /// The network drops all messages in one direction between two ATMs.
    OneWay { from: usize, to: usize },
    /// An ATM's Peer port is blocked for all other ATMs. ARP frames pass.
    Isolate { atm: usize },
    /// The other ATMs can reach this one, but not each other.
    Bridge { atm: usize },
    /// The network holds back the messages between two ATMs, then delivers them all at once.
    Hold { a: usize, b: usize },
    /// Messages take up to `max_ms` to arrive.
    Latency { max_ms: u64 },
    /// Each message breaks its link with a probability of `permille` / 1000. A later message may
    /// repair the link.
    Loss { permille: u64 },
    /// Firewalls block new connections between the ATMs, but not established ones.
    NoNewConnections,
    /// A fault on one of an ATM's interfaces. `None` means both.
    Link {
        atm: usize,
        iface: Option<usize>,
        fault: LinkFault,
    },
    /// No frame passes between an ATM and the other ATMs. All reach the tie-breaker, but it does
    /// not route between them. Two ATMs may then serve.
    Split { atm: usize },
    /// Likewise, but the tie-breaker routes, so that only one ATM may serve.
    IsolatedPorts { atm: usize },
    /// A firewall drops the tunnel packets of an ATM.
    NoTunnels { atm: usize },
    /// An ATM's routing daemon loses its session with the router.
    NoUplink { atm: usize },
    /// The tie-breaker does not reply to some ATMs.
    TieBreakerDown { atms: u16 },
    /// The tie-breaker's replies take `delay_ms`.
    SlowTieBreaker { delay_ms: u64 },
    /// The tie-breaker replies to each ATM at most once in `interval_ms`.
    LimitedArp { interval_ms: u64 },
    /// The switch replies to ARP requests for a VIP with the MAC address that last announced it.
    CachedArp,
    /// The switch cuts ARP packets to their standard length, which removes the beacons. The
    /// tie-breaker routes none either.
    ShortArp,
    /// A host that is not an ATM replies to ARP requests for the first VIP.
    ForeignOwner,
    /// The disks of some ATMs are slow, hang or fail.
    Disk { atms: u16, fault: DiskFault },
    /// Each update of an ATM's firewall blocks for `delay_ms`, or until the fault ends.
    SlowFirewall { atm: usize, delay_ms: u64 },
    /// An ATM's tracked checks fail.
    FailingChecks { atm: usize },
    /// An ATM's `Track` and `Notify` programs hang.
    HungPrograms { atm: usize },
    /// The kernel does not reply to an ATM's requests for floating addresses.
    HungNetlink { atm: usize },
    /// Raft leadership moves to an ATM while the old owner keeps its lease.
    Transfer { to: usize },
    /// A follower starts an election while its leader keeps sending heartbeats.
    Election { atm: usize },
    /// An operator requests a switchover.
    Switchover { to: usize },
    /// New configuration versions omit an ATM, which removes it from the cluster.
    Leaves { atm: usize },
    /// An operator changes a virtual host's options to values drawn from `seed`.
    Redraw { seed: u64 },
    /// An operator adds an address to the first virtual host.
    SpareAddress,
    /// An operator removes a server from the configuration, or adds a spare one.
    Reconfigure { server: u8 },
    /// An operator drains a server.
    Drain { server: u8 },
    /// A server stops answering pings, but keeps its connections.
    DeadServer { server: u8 },
    /// Clients open a burst of connections, which stay idle until the fault ends.
    Burst { host: usize, count: u16 },
    /// Some clients close their connections, and connect again from the same ports.
    Reconnect { one_in: usize },
    /// The router redistributes the connections across the ATMs.
    Rehash,
    /// The router sends each packet for a BGP address to a random ATM, even without a route.
    Spray,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LinkFault {
    /// All frames are lost, and the kernel reports loss of carrier.
    NoCarrier,
    /// All frames are lost, but the carrier stays up.
    Silent,
    /// The ATM receives nothing.
    Deaf,
    /// All frames that the ATM sends are lost.
    Mute,
    /// A quarter of the frames are lost in each direction. Retransmissions slow TCP down.
    Lossy,
}

/// A fault's severity. Each promise of uninterrupted service holds up to some severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    /// Only clients, servers or the router change. This must not disrupt any ATM.
    Workload,
    /// An ATM goes down or hands over. No other ATM may lose its node lease.
    Failover,
    /// A host or its network fails outright. A pair must still have an active ATM (ADR-0031).
    Host,
    /// Anything else.
    Gray,
}

impl Fault {
    pub(crate) const fn severity(self) -> Severity {
        match self {
            // If a pool's first server dies, the service may have no server left.
            Self::DeadServer { server } if server % POOL_SERVERS == 0 => Severity::Gray,
            Self::Reconfigure { .. }
            | Self::Drain { .. }
            | Self::DeadServer { .. }
            | Self::Burst { .. }
            | Self::Reconnect { .. }
            | Self::Rehash
            | Self::Spray => Severity::Workload,
            Self::Crash { .. }
            | Self::CrashActive
            | Self::Kill { .. }
            | Self::Switchover { .. } => Severity::Failover,
            Self::PowerCut
            | Self::Stop { .. }
            | Self::Pause { .. }
            | Self::Cut { .. }
            | Self::CutFromActive { .. }
            | Self::OneWay { .. }
            | Self::Isolate { .. }
            | Self::Link {
                iface: None,
                fault: LinkFault::NoCarrier | LinkFault::Silent,
                ..
            }
            | Self::Split { .. }
            | Self::IsolatedPorts { .. }
            | Self::TieBreakerDown { .. }
            | Self::SlowTieBreaker { .. }
            | Self::ForeignOwner => Severity::Host,
            Self::StalledEngine { .. }
            | Self::Bridge { .. }
            | Self::Hold { .. }
            | Self::Latency { .. }
            | Self::Loss { .. }
            | Self::NoNewConnections
            | Self::Link { .. }
            | Self::NoTunnels { .. }
            | Self::NoUplink { .. }
            | Self::LimitedArp { .. }
            | Self::CachedArp
            | Self::ShortArp
            | Self::Disk { .. }
            | Self::SlowFirewall { .. }
            | Self::FailingChecks { .. }
            | Self::HungPrograms { .. }
            | Self::HungNetlink { .. }
            | Self::Transfer { .. }
            | Self::Election { .. }
            | Self::Leaves { .. }
            | Self::Redraw { .. }
            | Self::SpareAddress => Severity::Gray,
        }
    }

    /// Returns a step that begins at time 0, and lasts for `for_ms`.
    pub(crate) const fn lasting(self, for_ms: u64) -> Step {
        Step {
            at_ms: 0,
            for_ms,
            fault: self,
        }
    }
}

/// A fault with its start and its length, in milliseconds of simulated time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) at_ms: u64,
    #[serde(default)]
    pub(crate) for_ms: u64,
    pub(crate) fault: Fault,
}

impl Step {
    const fn after(mut self, delay_ms: u64) -> Self {
        self.at_ms += delay_ms;
        self
    }
}

/// The faults of a run, in the order of injection.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Schedule(pub(crate) Vec<Step>);
