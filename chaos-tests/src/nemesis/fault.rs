//! Every fault there is, by family.

use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use super::clock::ClockFault;
use super::disk::DiskFault;
use super::host::HostFault;
use super::inject::{Bounds, Draw, Inject};
use super::network::NetworkFault;
use super::operation::OperationFault;
use super::power::PowerFault;
use super::process::ProcessFault;
use super::resource::ResourceFault;
use super::target::Target;

/// A fault with all of its parameters.
///
/// As JSON: `{"target":"active","family":"process","kind":"kill"}`. Numbers are whole, so that a schedule reads back as it was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetedFault {
    pub target: Target,
    #[serde(flatten)]
    pub kind: Fault,
}

/// What happens to those whom a fault strikes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "family", rename_all = "kebab-case")]
pub enum Fault {
    /// Of a daemon: killed, stopped, started again.
    Process(ProcessFault),
    /// Of the network between hosts.
    Network(NetworkFault),
    /// Of whole hosts, and what they know of their neighbours.
    Host(HostFault),
    Operation(OperationFault),
    /// Of a disk: slow, hanging, failing, lying, full, read-only.
    Disk(DiskFault),
    /// Of the power: what was not synced is lost.
    Power(PowerFault),
    /// Of processor and memory: too little of them, or none for a while.
    Resource(ResourceFault),
    /// Of the clocks that a daemon sees.
    Clock(ClockFault),
}

/// A family of faults.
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
    /// [`ProcessFault`].
    Process,
    /// [`NetworkFault`].
    Network,
    /// [`HostFault`].
    Host,
    /// [`OperationFault`].
    Operation,
    /// [`DiskFault`].
    Disk,
    /// [`PowerFault`].
    Power,
    /// [`ResourceFault`].
    Resource,
    /// [`ClockFault`].
    Clock,
}

impl Family {
    /// All of them.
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
    pub const LINK_DOWN: Self = Self::Host(HostFault::LinkDown);
    pub const SWITCHOVER: Self = Self::Operation(OperationFault::Failover { to: None });

    /// Its family, and what makes it happen.
    fn by_family(&self) -> (Family, &dyn Inject) {
        match self {
            Self::Process(fault) => (Family::Process, fault),
            Self::Network(fault) => (Family::Network, fault),
            Self::Host(fault) => (Family::Host, fault),
            Self::Operation(fault) => (Family::Operation, fault),
            Self::Disk(fault) => (Family::Disk, fault),
            Self::Power(fault) => (Family::Power, fault),
            Self::Resource(fault) => (Family::Resource, fault),
            Self::Clock(fault) => (Family::Clock, fault),
        }
    }
}

impl TargetedFault {
    /// `kind` happens to `target`.
    pub fn new(target: Target, kind: Fault) -> Self {
        Self { target, kind }
    }

    /// Its family.
    pub fn family(&self) -> Family {
        self.kind.by_family().0
    }

    /// Its name in tables and pictures.
    pub fn name(&self) -> &'static str {
        self.implementation().describe().0
    }

    /// What makes it happen.
    pub fn implementation(&self) -> &dyn Inject {
        self.kind.by_family().1
    }

    /// Whom it strikes, and who else takes part.
    pub fn targets(&self) -> Vec<Target> {
        let partner = self.implementation().partner();
        [self.target.clone()].into_iter().chain(partner).collect()
    }

    /// A fault of `family` that makes sense within `bounds`, and how many ms it should last.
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
