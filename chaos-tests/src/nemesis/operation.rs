//! What operators do while everything else goes on: switchovers, changed configurations, members that lose their memory.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use proto::admin::v1::GetConfigResponse;
use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, ClusterError, SETTLE_MAX, Status};
use crate::injectors::Disk;
use crate::lab::{ATMD, Signal, with_note};

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::process::{take_down, wait_until_back};
use super::target::Target;

/// Most changes of one fault: it cannot be stopped while it makes them.
pub const CHANGES_MAX: u32 = 50;

/// What an operator does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum OperationFault {
    /// `atmctl failover`, asked of the target: the lease ends, leadership goes to another ATM.
    Failover {
        /// To whom; left out, the cluster chooses.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<Target>,
    },
    /// Versions of the configuration that differ in a comment only, one after the other, each on top of the one in force; the
    /// target is asked for them.
    ConfigChurn {
        /// How many, at most [`CHANGES_MAX`].
        changes: u32,
        /// Between two of them, in ms.
        every_ms: u32,
    },
    /// The ATM is killed and its data directory removed. At the end the others forget it and it joins anew.
    LostDirectory,
}

impl Inject for OperationFault {
    fn describe(&self) -> (&'static str, Impact) {
        match self {
            Self::Failover { .. } => ("failover", Impact::Tolerated),
            Self::ConfigChurn { .. } => ("config-churn", Impact::Tolerated),
            Self::LostDirectory => ("lost-directory", Impact::Amnesia),
        }
    }

    fn partner(&self) -> Option<Target> {
        match self {
            Self::Failover { to } => to.clone(),
            Self::ConfigChurn { .. } | Self::LostDirectory => None,
        }
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        match self {
            Self::Failover { .. } => failover(nemesis.cluster("failover")?, injection),
            Self::ConfigChurn { changes, every_ms } => {
                let cluster = nemesis.cluster("config-churn")?;
                let pause = Duration::from_millis(u64::from(*every_ms));
                churn(cluster, injection, (*changes).min(CHANGES_MAX), pause)
            }
            Self::LostDirectory => injection
                .hosts(0)
                .iter()
                .try_for_each(|host| lose_directory(host, injection, undo)),
        }
    }
}

impl Draw for OperationFault {
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self> {
        match rng.random_range(0..8_u32) {
            0..3 => (Target::Active, Self::Failover { to: None }, 0),
            3 if bounds.atms > 1 => {
                let to = Some(Target::Backup(1));
                (Target::Active, Self::Failover { to }, 0)
            }
            6 if bounds.down_max() > 0 => {
                let target = bounds.some_atm(rng);
                (target, Self::LostDirectory, rng.random_range(500..=4_000))
            }
            3.. => {
                let fault = Self::ConfigChurn {
                    changes: rng.random_range(1..=10),
                    every_ms: rng.random_range(10..=300),
                };
                (Target::Active, fault, 0)
            }
        }
    }
}

fn failover(cluster: &Cluster, injection: &Injection<'_>) -> Result<(), ClusterError> {
    let Some(active) = injection.hosts(0).first() else {
        return Ok(());
    };
    let to = injection.hosts(1).first().map(|host| cluster.name_of(host));
    let to = to.transpose()?;
    let mut args = vec!["failover"];
    if let Some(name) = &to {
        args.extend(["--to", name]);
    }
    let answer = cluster.atmctl(active, &args)?;
    if answer.code == Some(0) {
        return Ok(());
    }
    Err(ClusterError::Ineffective(format!(
        "failover: {}",
        answer.stderr.trim()
    )))
}

/// Asks the host that was active: wherever the lease goes meanwhile, it relays.
fn churn(
    cluster: &Cluster,
    injection: &Injection<'_>,
    changes: u32,
    pause: Duration,
) -> Result<(), ClusterError> {
    let Some(host) = injection.hosts(0).first() else {
        return Ok(());
    };
    let mut applied = 0;
    let mut last = None;
    for change in 0..changes {
        match change_comment(cluster, host, &format!("{}-{change}", injection.id)) {
            Ok(()) => applied += 1,
            // Between two leaders there is nobody to apply it; the next one may pass.
            Err(error) => last = Some(error),
        }
        thread::sleep(pause);
    }
    match last {
        Some(error) if applied == 0 => Err(error),
        Some(_) | None => Ok(()),
    }
}

/// Applies the version in force with another comment, if it still is in force then.
fn change_comment(cluster: &Cluster, host: &str, mark: &str) -> Result<(), ClusterError> {
    let shown: GetConfigResponse = cluster.atmctl(host, &["config", "show"])?.json()?;
    let text = with_note(&shown.source, "churn", mark);
    let version = shown.version.to_string();
    let answer = cluster.apply(host, &text, &["--expect-version", &version])?;
    if answer.code == Some(0) {
        return Ok(());
    }
    Err(ClusterError::Ineffective(format!(
        "config apply: {}",
        answer.stderr.trim()
    )))
}

fn lose_directory(
    host: &str,
    injection: &Injection<'_>,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let nemesis = injection.nemesis;
    let cluster = nemesis.cluster("lost-directory")?;
    // While another ATM has no vote yet, this directory is not a minority.
    let all_vote = |status: &Status| status.active.is_some() && status.membership_change.is_empty();
    let settled = cluster.wait_for(
        "a vote for every ATM",
        &cluster.others(host),
        SETTLE_MAX,
        all_vote,
    );
    settled.map_err(|why| ClusterError::Ineffective(why.to_string()))?;
    let (written, name) = (cluster.name_of(host)?, host.to_owned());
    let mut start = Undo::default();
    let down = take_down(nemesis, host, ATMD, injection.id, Signal::KILL, &mut start);
    let to_forget = Arc::new(AtomicBool::new(false));
    let lost = Arc::clone(&to_forget);
    undo.push(move |nemesis| {
        // In this order: a daemon that the others still know by its old directory does not start with a new one.
        if lost.load(Ordering::Relaxed) {
            forget(nemesis.cluster("lost-directory")?, &name, &written)?;
            lost.store(false, Ordering::Relaxed);
        }
        start.run(nemesis)?;
        wait_until_back(nemesis, &name)
    });
    down?;
    to_forget.store(true, Ordering::Relaxed);
    let data = Disk::at(nemesis.lab(), host)?.data()?;
    empty(&data).map_err(ClusterError::io(format!("empty {}", data.display())))
}

/// Removes what is in a directory, for good: a power cut does not bring it back. The directory may be where a disk is mounted, and stays.
fn empty(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // The disk's own.
        if entry.file_name() == "lost+found" {
            continue;
        }
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    fs::File::open(directory)?.sync_all()
}

/// Lets the group forget the lost directory, asked of each other ATM until one of them has done it.
fn forget(cluster: &Cluster, host: &str, written: &str) -> Result<(), ClusterError> {
    let mut stderr = String::from("there is no other ATM");
    for other in cluster.others(host) {
        let answer = cluster.atmctl(&other, &["atm", "forget", written])?;
        if answer.code == Some(0) {
            return Ok(());
        }
        stderr = answer.stderr.trim().to_owned();
    }
    Err(ClusterError::Ineffective(format!(
        "atm forget {written}: {stderr}"
    )))
}
