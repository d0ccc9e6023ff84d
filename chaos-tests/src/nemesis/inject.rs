//! What every fault can do: say whom it strikes and what harm it does, begin, and leave behind how it is undone.

use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::cluster::ClusterError;
use crate::lab::{Lab, ROGUE_NAME};

use super::schedule::FaultId;
use super::state::Nemesis;
use super::target::{Resolved, Target, minority_of};

/// What can be made to happen to hosts.
pub trait Inject {
    /// Its name in tables and pictures, as `kill` or `slow-fsync`: the same for all parameters. And what the ATMs that it
    /// strikes lose while it lasts; generators keep the sum within what the cluster promises to survive.
    fn describe(&self) -> (&'static str, Impact);

    /// Who else takes part in it. They are resolved together with those whom it strikes, right before [`Self::begin`].
    fn partner(&self) -> Option<Target> {
        None
    }

    /// Makes it happen. Before each thing that it breaks it hands `undo` what restores it: after an error what was handed
    /// over until then is run.
    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError>;
}

/// A family that faults can be drawn from.
pub trait Draw: Sized {
    /// A fault that makes sense within `bounds`.
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self>;
}

/// Whom to strike, how, and for how many ms. 0: what it does is done at once.
pub type Drawn<F> = (Target, F, u64);

/// What a generator may assume of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// ATMs, at least 1.
    pub atms: usize,
    pub servers: usize,
    /// Length of a lease in ms: pauses are drawn shorter and longer than this.
    pub lease_ms: u64,
    /// Whether the lab has the userspace switch: without it there is no delay, jitter or reordering.
    pub switch: bool,
    /// Whether the lab has the host `rogue`.
    pub rogue: bool,
}

impl Bounds {
    /// Those of `lab`, whose leases are `lease_ms` long.
    pub fn of(lab: &Lab, lease_ms: u64) -> Self {
        let hosts = lab.hosts();
        Self {
            atms: hosts.iter().filter(|host| host.is_atm()).count(),
            servers: hosts.iter().filter(|host| host.is_server()).count(),
            lease_ms,
            switch: lab.record().switched,
            rogue: hosts.iter().any(|host| host.name() == ROGUE_NAME),
        }
    }

    /// How many ATMs may be without power or memory of the past at one time.
    pub fn down_max(&self) -> usize {
        minority_of(self.atms)
    }

    /// One backup, or the only ATM.
    pub fn some_atm(&self, rng: &mut Pcg64) -> Target {
        let backups = u64::try_from(self.atms.saturating_sub(1)).unwrap_or(0);
        // The active ATM is what clients notice; half of the faults are its.
        if backups == 0 || rng.random_ratio(50, 100) {
            return Target::Active;
        }
        Target::Backup(u16::try_from(rng.random_range(1..=backups)).unwrap_or(1))
    }

    /// One server.
    pub fn some_server(&self, rng: &mut Pcg64) -> Target {
        let servers = u64::try_from(self.servers).unwrap_or(1).max(1);
        Target::Server(u16::try_from(rng.random_range(1..=servers)).unwrap_or(1))
    }
}

/// What a struck ATM loses while a fault lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// Time, packets, or nothing at all: as many ATMs as one likes may suffer it.
    Tolerated,
    /// It does not run: at most a minority at one time; a fault that takes down more by design (all restarted) is alone.
    Down,
    /// What it had stored: at most a minority, and nobody else may be down meanwhile.
    Amnesia,
}

/// Where a fault strikes.
#[derive(Clone, Copy)]
pub struct Injection<'a> {
    pub nemesis: &'a Nemesis<'a>,
    /// The fault's number in its schedule.
    pub id: FaultId,
    /// The name under which the lab records the fault's impairments.
    pub name: &'a str,
    /// The schedule's seed and the number mixed: for what the fault leaves to chance.
    pub seed: u64,
    /// Whom it strikes, and its [`Inject::partner`].
    pub resolved: &'a [Resolved],
}

impl Injection<'_> {
    /// 0: the hosts that it strikes. 1: those that take part.
    pub fn hosts(&self, n: usize) -> &[String] {
        self.resolved.get(n).map_or(&[], |r| &r.hosts[..])
    }
}

type UndoStep = Box<dyn FnMut(&Nemesis<'_>) -> Result<(), ClusterError> + Send>;

/// How a fault is undone: steps that run latest first, each until it succeeds once.
#[derive(Default)]
pub struct Undo {
    steps: Vec<UndoStep>,
}

impl Undo {
    /// Adds a step. It may be run again after an error, and must then do no harm.
    pub fn push(
        &mut self,
        step: impl FnMut(&Nemesis<'_>) -> Result<(), ClusterError> + Send + 'static,
    ) {
        self.steps.push(Box::new(step));
    }

    /// Whether nothing is left to be undone.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Runs every step, also behind one that fails; those that fail stay for another call.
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
