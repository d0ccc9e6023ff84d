//! The list of all faults, grouped by family.

use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use super::clock::ClockFault;
use super::disk::DiskFault;
use super::gray::GrayFault;
use super::host::HostFault;
use super::inject::{Bounds, Draw, Inject};
use super::network::NetworkFault;
use super::operation::OperationFault;
use super::power::PowerFault;
use super::process::ProcessFault;
use super::resource::ResourceFault;
use super::target::Target;

/// A fault and the hosts to inject it into.
///
/// The JSON form is `{"target":"active","family":"process","kind":"kill"}`. All numbers are
/// integers, so a schedule survives a round trip unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetedFault {
    pub target: Target,
    #[serde(flatten)]
    pub kind: Fault,
}

/// A fault with its parameters. The constants are shorthands for the most common ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "family", rename_all = "kebab-case")]
pub enum Fault {
    Process(ProcessFault),
    Network(NetworkFault),
    Host(HostFault),
    Gray(GrayFault),
    Operation(OperationFault),
    Disk(DiskFault),
    Power(PowerFault),
    Resource(ResourceFault),
    Clock(ClockFault),
}

#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Family {
    Process,
    Network,
    Host,
    Operation,
    Disk,
    Power,
    Resource,
    Clock,
}

impl Family {
    pub const ALL: [Self; 8] = [
        Self::Process,
        Self::Network,
        Self::Host,
        Self::Operation,
        Self::Disk,
        Self::Power,
        Self::Resource,
        Self::Clock,
    ];
}

impl Fault {
    pub const KILL: Self = Self::Process(ProcessFault::Kill);
    pub const STOP: Self = Self::Process(ProcessFault::Stop);
    pub const TERMINATE: Self = Self::Process(ProcessFault::Terminate);
    pub const RESTART: Self = Self::Process(ProcessFault::Restart);
    pub const CUT: Self = Self::Host(HostFault::SilentCut);
    pub const CUT_PEERS: Self = Self::Host(HostFault::PeersCut);
    pub const CUT_CLIENTS: Self = Self::Host(HostFault::ClientsCut);
    pub const CUT_GATEWAY: Self = Self::Host(HostFault::GatewayCut);
    pub const BLOCK_PEER_PORT: Self = Self::Host(HostFault::PeerPortBlocked);
    pub const CRASH: Self = Self::Host(HostFault::Crash);
    pub const LINK_DOWN: Self = Self::Host(HostFault::LinkDown);
    pub const HUNG_DISK: Self = Self::Disk(DiskFault::HangSync);
    pub const FULL_DISK: Self = Self::Disk(DiskFault::Full { left_kib: 0 });
    pub const REHASH: Self = Self::Network(NetworkFault::Rehash);
    pub const SWITCHOVER: Self = Self::Operation(OperationFault::Failover { to: None });

    /// Makes each sync take `ms` milliseconds.
    pub const fn slow_disk(ms: u32) -> Self {
        Self::Disk(DiskFault::SlowSync { ms, jitter_ms: 0 })
    }

    fn by_family(&self) -> (Family, &dyn Inject) {
        match self {
            Self::Process(fault) => (Family::Process, fault),
            Self::Network(fault) => (Family::Network, fault),
            Self::Host(fault) => (Family::Host, fault),
            Self::Gray(fault) => (Family::Host, fault),
            Self::Operation(fault) => (Family::Operation, fault),
            Self::Disk(fault) => (Family::Disk, fault),
            Self::Power(fault) => (Family::Power, fault),
            Self::Resource(fault) => (Family::Resource, fault),
            Self::Clock(fault) => (Family::Clock, fault),
        }
    }
}

impl TargetedFault {
    pub fn new(target: Target, kind: Fault) -> Self {
        Self { target, kind }
    }

    pub fn family(&self) -> Family {
        self.kind.by_family().0
    }

    /// Returns the fault's name in reports, such as `kill`.
    pub fn name(&self) -> &'static str {
        self.implementation().describe().0
    }

    pub fn implementation(&self) -> &dyn Inject {
        self.kind.by_family().1
    }

    /// Returns the target, followed by the partner if the fault has one.
    pub fn targets(&self) -> Vec<Target> {
        let partner = self.implementation().partner();
        [self.target.clone()].into_iter().chain(partner).collect()
    }

    /// Draws a random fault of `family` that fits `bounds`, and its duration in ms.
    pub fn draw(family: Family, rng: &mut Pcg64, bounds: &Bounds) -> (Self, u64) {
        fn of<F: Draw>(
            rng: &mut Pcg64,
            bounds: &Bounds,
            what: fn(F) -> Fault,
        ) -> (TargetedFault, u64) {
            let (target, fault, lasts_ms) = F::draw(rng, bounds);
            (TargetedFault::new(target, what(fault)), lasts_ms)
        }
        match family {
            Family::Process => of(rng, bounds, Fault::Process),
            Family::Network => of(rng, bounds, Fault::Network),
            Family::Host => of(rng, bounds, Fault::Host),
            Family::Operation => of(rng, bounds, Fault::Operation),
            Family::Disk => of(rng, bounds, Fault::Disk),
            Family::Power => of(rng, bounds, Fault::Power),
            Family::Resource => of(rng, bounds, Fault::Resource),
            Family::Clock => of(rng, bounds, Fault::Clock),
        }
    }
}

impl std::fmt::Display for TargetedFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())?;
        self.targets()
            .iter()
            .try_for_each(|target| write!(f, " {target}"))
    }
}
