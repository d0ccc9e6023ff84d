//! Clock faults: a wrong rate, a jump like that after a suspend, and a step of the wall clock. They
//! affect one daemon, never the machine's own clocks.
//!
//! Injection fails unless the daemons run with `faulty_clock` set in
//! [`crate::injectors::Injectors`].

use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterError;
use crate::injectors::clock_page;

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::state::Nemesis;

/// A fault of the clocks that a daemon reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ClockFault {
    /// Makes CLOCK_MONOTONIC and CLOCK_BOOTTIME run fast or slow. Healing restores the rate without
    /// a jump.
    Rate {
        /// Rate error in parts per million; negative is slow. The cluster tolerates ±50,000.
        millionths: i32,
    },
    /// Moves CLOCK_BOOTTIME and the wall clock forward permanently, as a suspend does.
    Suspend { ms: u32 },
    /// Steps the wall clock forward or back until healed. This must not affect the cluster.
    Wall { ms: i64 },
}

impl Inject for ClockFault {
    fn describe(&self) -> (&'static str, Impact) {
        let name = match self {
            Self::Rate { .. } => "clock-rate",
            Self::Suspend { .. } => "clock-jump",
            Self::Wall { .. } => "wall-clock-step",
        };
        (name, Impact::Tolerated)
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        for host in injection.hosts(0) {
            let page = clock_page(nemesis.lab(), host)?;
            let name = host.clone();
            match *self {
                Self::Rate { millionths } => {
                    let what = format!("clock rate {host}");
                    let wrong = || Ok(page.set_rate(i64::from(millionths))?);
                    let right = move |nemesis: &Nemesis<'_>| {
                        Ok(clock_page(nemesis.lab(), &name)?.set_rate(0)?)
                    };
                    nemesis.hold(what, injection.id, undo, wrong, right)?;
                }
                Self::Suspend { ms } => {
                    page.suspend(Duration::from_millis(u64::from(ms)))?;
                }
                Self::Wall { ms } => {
                    page.step_wall(ms)?;
                    undo.push(move |nemesis| {
                        Ok(clock_page(nemesis.lab(), &name)?.step_wall(ms.saturating_neg())?)
                    });
                }
            }
        }
        Ok(())
    }
}

impl Draw for ClockFault {
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self> {
        let target = bounds.some_atm(rng);
        let (fault, lasts_ms) = match rng.random_range(0..10_u32) {
            0..5 => {
                let size = rng.random_range(1_000..=50_000);
                let millionths = if rng.random_ratio(50, 100) {
                    size
                } else {
                    -size
                };
                (Self::Rate { millionths }, rng.random_range(1_000..=10_000))
            }
            5..7 => {
                let ms = u32::try_from(rng.random_range(1..=bounds.lease_ms * 20)).unwrap_or(1_000);
                (Self::Suspend { ms }, 0)
            }
            7.. => {
                let size = rng.random_range(1..=7_200_000);
                let ms = if rng.random_ratio(50, 100) {
                    size
                } else {
                    -size
                };
                (Self::Wall { ms }, rng.random_range(500..=5_000))
            }
        };
        (target, fault, lasts_ms)
    }
}
