//! The traits that each family of faults implements, and the steps that undo a fault.

use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::cluster::ClusterError;
use crate::lab::{Lab, ROGUE_NAME};

use super::schedule::FaultId;
use super::state::Nemesis;
use super::target::{Resolved, Target, minority_of};

/// A fault that can be injected into hosts.
pub trait Inject {
    /// Returns the fault's name, such as `kill` or `slow-fsync`, and its impact on the ATMs. The
    /// generator keeps the total impact within what the cluster promises to survive.
    fn describe(&self) -> (&'static str, Impact);

    /// Returns the fault's second target, such as the other side of a cut. Both targets are
    /// resolved together.
    fn partner(&self) -> Option<Target> {
        None
    }

    /// Injects the fault. Pushes each healing step onto `undo` before making the change, so that
    /// the caller can roll back after an error.
    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError>;
}

/// A family from which random faults can be drawn.
pub trait Draw: Sized {
    /// Draws a fault that fits `bounds`.
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self>;
}

/// A target, a fault, and its duration in ms. The duration is 0 for a one-off action.
pub type Drawn<F> = (Target, F, u64);

/// The properties of the cluster that limit which faults are drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Number of ATMs, at least 1.
    pub atms: usize,
    pub servers: usize,
    /// The lease duration. Random pauses may be shorter or longer than this.
    pub lease_ms: u64,
    /// Whether the lab has the userspace switch, which is required for delay, jitter and
    /// reordering.
    pub switch: bool,
    /// Whether the lab has the host `rogue`.
    pub rogue: bool,
    /// Whether the hosts have certificates.
    pub keys: bool,
    /// Whether each host has a network of its own, behind a router with ECMP.
    pub routed: bool,
}

impl Bounds {
    /// Returns the bounds of `lab`.
    pub fn of(lab: &Lab, lease_ms: u64) -> Self {
        let hosts = lab.hosts();
        Self {
            atms: hosts.iter().filter(|host| host.is_atm()).count(),
            servers: hosts.iter().filter(|host| host.is_server()).count(),
            lease_ms,
            switch: lab.record().switched,
            rogue: hosts.iter().any(|host| host.name() == ROGUE_NAME),
            keys: lab.has_keys(),
            routed: lab.record().central_router().is_some(),
        }
    }

    /// Returns how many ATMs may be down or wiped at once.
    pub fn down_max(&self) -> usize {
        minority_of(self.atms)
    }

    /// Picks the active ATM or a backup.
    pub fn some_atm(&self, rng: &mut Pcg64) -> Target {
        let backups = u64::try_from(self.atms.saturating_sub(1)).unwrap_or(0);
        // Aim half of the faults at the active ATM, because its faults are visible to clients.
        if backups == 0 || rng.random_ratio(50, 100) {
            return Target::Active;
        }
        Target::Backup(u16::try_from(rng.random_range(1..=backups)).unwrap_or(1))
    }

    pub fn some_server(&self, rng: &mut Pcg64) -> Target {
        let servers = u64::try_from(self.servers).unwrap_or(1).max(1);
        Target::Server(u16::try_from(rng.random_range(1..=servers)).unwrap_or(1))
    }
}

/// The effect of a fault on an ATM while it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// The ATM only suffers delays or packet loss. Any number of ATMs may be affected at once.
    Tolerated,
    /// The ATM is down. Only a minority may be down at once, unless a single fault deliberately
    /// takes down more and runs alone.
    Down,
    /// The ATM loses its stored state. This is limited to a minority, and no other ATM may be down
    /// meanwhile.
    Amnesia,
}

/// The context of one injection.
#[derive(Clone, Copy)]
pub struct Injection<'a> {
    pub nemesis: &'a Nemesis<'a>,
    pub id: FaultId,
    /// The name under which the lab records the fault's impairments.
    pub name: &'a str,
    /// Seed for the fault's random choices, derived from the schedule's seed and `id`.
    pub seed: u64,
    /// The hosts of the target, then those of the [`Inject::partner`].
    pub resolved: &'a [Resolved],
}

impl Injection<'_> {
    /// Returns the hosts of the target (0) or of the partner (1).
    pub fn hosts(&self, n: usize) -> &[String] {
        self.resolved.get(n).map_or(&[], |r| &r.hosts[..])
    }
}

type UndoStep = Box<dyn FnMut(&Nemesis<'_>) -> Result<(), ClusterError> + Send>;

/// The steps that heal a fault. They run in reverse order, and a step that has succeeded is not run
/// again.
#[derive(Default)]
pub struct Undo {
    steps: Vec<UndoStep>,
}

impl Undo {
    /// Adds a step. It must be safe to run again after an error.
    pub fn push(
        &mut self,
        step: impl FnMut(&Nemesis<'_>) -> Result<(), ClusterError> + Send + 'static,
    ) {
        self.steps.push(Box::new(step));
    }

    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Runs every step and returns the first error. Failed steps are kept for the next call.
    pub fn run(&mut self, nemesis: &Nemesis<'_>) -> Result<(), ClusterError> {
        let mut failed = Vec::new();
        let mut first = Ok(());
        for mut step in std::mem::take(&mut self.steps).into_iter().rev() {
            if let Err(error) = step(nemesis) {
                failed.push(step);
                first = first.and(Err(error));
            }
        }
        failed.reverse();
        self.steps = failed;
        first
    }
}

impl std::fmt::Debug for Undo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Undo({} steps)", self.steps.len())
    }
}
