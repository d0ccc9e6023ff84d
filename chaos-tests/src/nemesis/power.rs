//! Power cuts: the daemon dies at once and its disk loses unsynced writes.
//!
//! The daemons must run with [`crate::injectors::Injectors::for_disk_faults`], or injection fails.

use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterError;
use crate::injectors::{Class, Disk, Effect, InjectorError, Mode, Tail, disk_page};
use crate::lab::{ATMD, Condition, LabError, Signal};

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::process::take_down;
use super::state::Nemesis;
use super::target::Target;

/// How long to wait for a write to interrupt before cutting the power anyway.
const WRITE_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum PowerFault {
    /// Cuts the power of all targets at once. Healing restarts them.
    Cut,
    /// Cuts the power during a write, so that only part of it reaches the disk.
    Torn {
        /// The fraction of the write that reaches the disk, in thousandths.
        keep: u16,
    },
}

impl Inject for PowerFault {
    fn describe(&self) -> (&'static str, Impact) {
        // A disk that honours fsync loses no acknowledged data, so this is not `Amnesia`.
        match self {
            Self::Cut => ("power-cut", Impact::Down),
            Self::Torn { .. } => ("torn-power-cut", Impact::Down),
        }
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        let hosts = injection.hosts(0);
        let tail = match self {
            Self::Cut => {
                for host in hosts {
                    match nemesis.lab().signal(host, ATMD, Signal::KILL) {
                        Ok(()) | Err(LabError::NotRunning { .. }) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
                Tail::Lost
            }
            Self::Torn { keep } => {
                tear(nemesis, hosts, u64::from(*keep))?;
                // The library has already torn the write, so keep all of what it wrote.
                Tail::Torn(1000)
            }
        };
        for host in hosts {
            take_down(nemesis, host, ATMD, injection.id, Signal::KILL, undo)?;
        }
        for host in hosts {
            let disk = Disk::at(nemesis.lab(), host)?;
            disk.cut_power(tail)?;
            match disk_page(nemesis.lab(), host) {
                Ok(page) => page.forget_hanging()?,
                Err(InjectorError::NoInjectors { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Kills each daemon during its next write to the journal.
fn tear(nemesis: &Nemesis<'_>, hosts: &[String], keep: u64) -> Result<(), ClusterError> {
    for host in hosts {
        disk_page(nemesis.lab(), host)?.set(&Effect {
            keep,
            times: 1,
            name: ".jnl".to_owned(),
            ..Effect::new(Class::Write, Mode::Kill)
        })?;
    }
    for host in hosts {
        let died = crate::cluster::wait_until("a torn write", WRITE_MAX, || {
            match nemesis.lab().condition(host, ATMD) {
                Ok(Condition::Dead) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        disk_page(nemesis.lab(), host)?.clear(Class::Write)?;
        // A timeout is fine: an idle daemon has no write to tear.
        drop(died);
    }
    Ok(())
}

impl Draw for PowerFault {
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self> {
        let target = match rng.random_range(0..10_u32) {
            0..2 => Target::AllAtms,
            2..4 => Target::ActiveMinority,
            _ => bounds.some_atm(rng),
        };
        let lasts_ms = rng.random_range(100..=4_000);
        let fault = if rng.random_ratio(30, 100) {
            Self::Torn {
                keep: rng.random_range(0..=1000),
            }
        } else {
            Self::Cut
        };
        (target, fault, lasts_ms)
    }
}
