//! Faults of one host's clocks: a rate that is wrong, a jump as after a suspend, a wall clock that steps. The machine's own
//! clocks are never touched.
//!
//! The daemons need `faulty_clock` of [`crate::injectors::Injectors`]; without it each fault says so by name.

use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterError;
use crate::injectors::clock_page;

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::state::Nemesis;

/// What happens to the clocks that a daemon sees.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ClockFault {
    /// CLOCK_MONOTONIC and CLOCK_BOOTTIME run too fast or too slow; at the end they run as the machine's, without a jump back.
    Rate {
        /// Millionths faster; below 0 slower. The cluster promises to bear 50,000 either way.
        millionths: i32,
    },
    /// CLOCK_BOOTTIME and the wall clock jump ahead as after a suspend, and stay ahead.
    Suspend {
        /// By so many ms.
        ms: u32,
    },
    /// The wall clock steps, and steps back at the end. Nothing at all must come of it.
    Wall {
        /// By so many ms, either way.
        ms: i64,
    },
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
