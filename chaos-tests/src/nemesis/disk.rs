//! Faults of a disk: syncs that are slow, hang, fail or lie; writes that fail or are torn; a disk that is full or read-only.
//!
//! The daemons need [`crate::injectors::Injectors::for_disk_faults`]; without it each fault says so by name.

use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterError;
use crate::injectors::{Class, Disk, Effect, Mode, disk_page};

use crate::lab::ATMD;

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::process::{bring_up, keep_down};
use super::state::Nemesis;

/// What happens to the disk under a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum DiskFault {
    /// Each sync takes longer.
    SlowSync {
        /// By so many ms.
        ms: u32,
        /// And at most so many more, by the seed.
        jitter_ms: u32,
    },
    /// No sync returns; all that wait go on at the end.
    HangSync,
    /// Each sync fails with EIO. The daemon may end, and is started again at the end.
    FailSync,
    /// Each sync succeeds and does nothing: with a power cut, what was promised is lost. No cluster promises to survive it.
    LyingSync,
    /// Each write fails with EIO; as [`Self::FailSync`].
    FailWrite,
    /// One write is done in part and fails with EIO; as [`Self::FailSync`].
    TornWrite {
        /// So many thousandths of it are done.
        keep: u16,
    },
    /// Nothing more can be written but so much; as [`Self::FailSync`].
    Full {
        /// KiB.
        left_kib: u32,
    },
    /// Writing, creating, renaming and removing fail with EROFS; as [`Self::FailSync`].
    ReadOnly,
    /// Whoever reads the daemon's log does not go on.
    StuckLog,
}

impl DiskFault {
    /// What the library between the daemon and its disk is told.
    fn effects(&self, seed: u64) -> Vec<Effect> {
        let ms = |ms: &u32| Duration::from_millis(u64::from(*ms));
        match self {
            Self::SlowSync { ms: by, jitter_ms } => vec![Effect {
                delay: ms(by),
                jitter: ms(jitter_ms),
                seed,
                ..Effect::new(Class::Sync, Mode::Slow)
            }],
            Self::HangSync => vec![Effect::new(Class::Sync, Mode::Hang)],
            Self::StuckLog => vec![Effect::new(Class::Log, Mode::Hang)],
            Self::FailSync => vec![Effect::new(Class::Sync, Mode::Fail)],
            Self::LyingSync => vec![Effect::new(Class::Sync, Mode::Lie)],
            Self::FailWrite => vec![Effect::new(Class::Write, Mode::Fail)],
            Self::TornWrite { keep } => vec![Effect {
                keep: u64::from(*keep),
                times: 1,
                ..Effect::new(Class::Write, Mode::Torn)
            }],
            Self::Full { .. } => Vec::new(),
            Self::ReadOnly => [Class::Write, Class::Change]
                .map(|class| Effect {
                    errno: Errno::ROFS.raw_os_error(),
                    ..Effect::new(class, Mode::Fail)
                })
                .to_vec(),
        }
    }
}

impl Inject for DiskFault {
    fn describe(&self) -> (&'static str, Impact) {
        match self {
            Self::SlowSync { .. } => ("slow-fsync", Impact::Tolerated),
            // One that cannot sync acknowledges nothing.
            Self::HangSync => ("hanging-fsync", Impact::Down),
            Self::FailSync => ("failing-fsync", Impact::Down),
            Self::LyingSync => ("lying-fsync", Impact::Amnesia),
            Self::FailWrite => ("failing-write", Impact::Down),
            Self::TornWrite { .. } => ("torn-write", Impact::Down),
            Self::Full { .. } => ("full-disk", Impact::Down),
            Self::ReadOnly => ("read-only-disk", Impact::Down),
            Self::StuckLog => ("stuck-log", Impact::Tolerated),
        }
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        for host in injection.hosts(0) {
            let (name, id) = (host.clone(), injection.id);
            if !matches!(
                self,
                Self::SlowSync { .. } | Self::HangSync | Self::LyingSync | Self::StuckLog
            ) {
                // The daemon may end by itself. While the disk is bad nobody else starts it: it would only end once more.
                undo.push(move |nemesis| bring_up(nemesis, &name, ATMD, id));
                keep_down(nemesis, host, id);
            }
            if let Self::Full { left_kib } = self {
                fill(nemesis, host, u64::from(*left_kib) << 10, undo)?;
                continue;
            }
            let name = host.clone();
            let bad = || {
                let page = disk_page(nemesis.lab(), host)?;
                let mut effects = self.effects(injection.seed).into_iter();
                Ok(effects.try_for_each(|effect| page.set(&effect))?)
            };
            let good =
                move |nemesis: &Nemesis<'_>| Ok(disk_page(nemesis.lab(), &name)?.clear_all()?);
            nemesis.hold(format!("disk {host}"), id, undo, bad, good)?;
        }
        Ok(())
    }
}

fn fill(nemesis: &Nemesis<'_>, host: &str, left: u64, undo: &mut Undo) -> Result<(), ClusterError> {
    let name = host.to_owned();
    undo.push(move |nemesis| Ok(Disk::at(nemesis.lab(), &name)?.make_room()?));
    Ok(Disk::at(nemesis.lab(), host)?.fill(left)?)
}

impl Draw for DiskFault {
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self> {
        let target = bounds.some_atm(rng);
        let lasts_ms = rng.random_range(500..=5_000);
        let fault = match rng.random_range(0..10_u32) {
            // From what a loaded disk does every day to what gives up the lease.
            0..4 => Self::SlowSync {
                ms: rng.random_range(5..=800),
                jitter_ms: rng.random_range(0..=100),
            },
            4 => Self::HangSync,
            5 => Self::StuckLog,
            6 => Self::FailSync,
            7 => Self::Full {
                left_kib: rng.random_range(0..=64),
            },
            8 => Self::TornWrite {
                keep: rng.random_range(0..=1000),
            },
            9 if rng.random_ratio(50, 100) => Self::ReadOnly,
            9.. => Self::FailWrite,
        };
        (target, fault, lasts_ms)
    }
}
