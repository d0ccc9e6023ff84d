//! Disk faults: slow, hanging, failing or lying syncs, failed or torn writes, a full or read-only
//! disk, and damaged files.
//!
//! Except for damaged files, the daemons must run with
//! [`crate::injectors::Injectors::for_disk_faults`], or injection fails.

use std::fs;
use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterError, wait_until};
use crate::injectors::{Class, Disk, Effect, Mode, disk_page};

use crate::lab::{ATMD, Condition, Lab};

use super::damage::Damage;
use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::process::{bring_up, keep_down};
use super::state::Nemesis;

/// A fault of the disk that holds a data directory. If the fault makes the daemon exit, healing
/// restarts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum DiskFault {
    /// Delays each sync by `ms`, plus a random time of up to `jitter_ms`.
    SlowSync { ms: u32, jitter_ms: u32 },
    /// Blocks every sync until the fault is healed.
    HangSync,
    /// Fails each sync with EIO.
    FailSync,
    /// Makes each sync succeed without effect, so a power cut loses acknowledged data. The cluster
    /// does not promise to survive that.
    LyingSync,
    /// Fails each write with EIO.
    FailWrite,
    /// Performs part of one write, then fails it with EIO.
    TornWrite {
        /// The fraction of the write that reaches the disk, in thousandths.
        keep: u16,
    },
    /// Fills the disk until only `left_kib` are free.
    Full { left_kib: u32 },
    /// Fails every write, create, rename and unlink with EROFS.
    ReadOnly,
    /// Blocks the daemon's log output, as a stuck log reader would.
    StuckLog,
    /// Kills the daemon and damages one of its files. Healing restarts it, and it must rejoin by
    /// itself.
    DamagedFile { damage: Damage },
}

impl DiskFault {
    /// Returns the settings for the `faulty-disk` library.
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
            Self::Full { .. } | Self::DamagedFile { .. } => Vec::new(),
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
            // An ATM that cannot sync acknowledges nothing.
            Self::HangSync => ("hanging-fsync", Impact::Down),
            Self::FailSync => ("failing-fsync", Impact::Down),
            Self::LyingSync => ("lying-fsync", Impact::Amnesia),
            Self::FailWrite => ("failing-write", Impact::Down),
            Self::TornWrite { .. } => ("torn-write", Impact::Down),
            Self::Full { .. } => ("full-disk", Impact::Down),
            Self::ReadOnly => ("read-only-disk", Impact::Down),
            Self::StuckLog => ("stuck-log", Impact::Tolerated),
            Self::DamagedFile { .. } => ("damaged-file", Impact::Amnesia),
        }
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        for host in injection.hosts(0) {
            if let Self::DamagedFile { damage } = self {
                damage.begin(host, injection, undo)?;
                continue;
            }
            let (name, id) = (host.clone(), injection.id);
            if !matches!(
                self,
                Self::SlowSync { .. } | Self::HangSync | Self::LyingSync | Self::StuckLog
            ) {
                // The daemon may exit. Other faults must not restart it while the disk is still
                // bad.
                let before = fatal_errors(nemesis.lab(), host)?;
                undo.push(move |nemesis| {
                    if fatal_errors(nemesis.lab(), &name)? > before {
                        await_exit(nemesis.lab(), &name)?;
                    }
                    bring_up(nemesis, &name, ATMD, id)
                });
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

/// Counts the times that the daemon on `host` has decided to exit with an error.
fn fatal_errors(lab: &Lab, host: &str) -> Result<usize, ClusterError> {
    let log = fs::read(lab.host(host)?.log(ATMD)).unwrap_or_default();
    Ok(String::from_utf8_lossy(&log).matches("fatal error").count())
}

/// Waits for a failed daemon to exit. It keeps running while its routes drain.
fn await_exit(lab: &Lab, host: &str) -> Result<(), ClusterError> {
    wait_until("the exit of atmd", Duration::from_secs(15), || {
        match lab.condition(host, ATMD) {
            Ok(Condition::Running) => Err(format!("it still runs on {host}")),
            Ok(Condition::Dead | Condition::Stopped) | Err(_) => Ok(()),
        }
    })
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
        let fault = match rng.random_range(0..13_u32) {
            // The shortest delays resemble a busy disk, and the longest make the lease expire.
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
            9 => Self::FailWrite,
            // The generator drops this fault if no majority would remain.
            10.. => Self::DamagedFile {
                damage: Damage::draw(rng),
            },
        };
        (target, fault, lasts_ms)
    }
}
