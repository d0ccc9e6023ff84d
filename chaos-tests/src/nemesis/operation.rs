//! Operator actions used as faults: switchovers, configuration changes, and wiped or cloned data
//! directories.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, ClusterError, SETTLE_MAX, Status, wait_until};
use crate::injectors::Disk;
use crate::lab::{ATMD, Condition, Lab, LabError, ROGUE_NAME, Signal, program, with_note};

use super::damage::VOTES_MAX;
use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::process::{take_down, wait_until_back};
use super::rotation::Absence;
use super::target::Target;

/// Maximum number of changes per fault. Kept small because the fault cannot be interrupted.
pub const CHANGES_MAX: u32 = 50;

/// The process name of the cloned `atmd` on the host `rogue`.
pub const CLONE: &str = "clone";

/// An action of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum OperationFault {
    /// Runs `atmctl switchover` on the target, which moves the lease and leadership to another ATM.
    Failover {
        /// The successor. With `None`, the cluster chooses.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<Target>,
    },
    /// Applies a series of configurations through the target. Each differs from the current one
    /// only in a comment.
    ConfigChurn {
        /// Number of changes, at most [`CHANGES_MAX`].
        changes: u32,
        every_ms: u32,
    },
    /// Kills the ATM and empties its data directory. Healing runs `atm forget` on another ATM, and
    /// the wiped ATM then rejoins.
    LostDirectory,
    /// Copies the ATM's files to the host `rogue` and starts `atmd` there, as if its virtual
    /// machine had been cloned. Healing stops the clone.
    Clone,
    /// Takes a server out of rotation through any ATM. The server is not recorded as the fault's
    /// target, because its connections are still required to survive.
    ServerOut {
        /// The number of the server, counted from 1.
        server: u16,
        absence: Absence,
    },
}

impl Inject for OperationFault {
    fn describe(&self) -> (&'static str, Impact) {
        match self {
            Self::Failover { .. } => ("failover", Impact::Tolerated),
            Self::ConfigChurn { .. } => ("config-churn", Impact::Tolerated),
            Self::LostDirectory => ("lost-directory", Impact::Amnesia),
            Self::Clone => ("clone", Impact::Tolerated),
            Self::ServerOut { absence, .. } => (absence.name(), Impact::Tolerated),
        }
    }

    fn partner(&self) -> Option<Target> {
        match self {
            Self::Failover { to } => to.clone(),
            Self::ConfigChurn { .. }
            | Self::LostDirectory
            | Self::Clone
            | Self::ServerOut { .. } => None,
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
            Self::Clone => match injection.hosts(0).first() {
                Some(host) => start_clone(host, injection, undo),
                None => Ok(()),
            },
            Self::ServerOut { server, absence } => absence.begin(*server, injection, undo),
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
            7 if bounds.rogue => {
                let target = bounds.some_atm(rng);
                (target, Self::Clone, rng.random_range(1_000..=6_000))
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
    let mut args = vec!["switchover"];
    if let Some(name) = &to {
        args.extend(["--to", name]);
    }
    let response = cluster.atmctl(active, &args)?;
    if response.code == Some(0) {
        return Ok(());
    }
    Err(ClusterError::Ineffective(format!(
        "failover: {}",
        response.stderr.trim()
    )))
}

/// Sends all changes to one host, which relays them if the lease moves meanwhile.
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
            // A change fails while there is no leader; the next one may succeed.
            Err(error) => last = Some(error),
        }
        thread::sleep(pause);
    }
    match last {
        Some(error) if applied == 0 => Err(error),
        Some(_) | None => Ok(()),
    }
}

/// Changes a comment in the current configuration, using compare-and-set.
fn change_comment(cluster: &Cluster, host: &str, mark: &str) -> Result<(), ClusterError> {
    let edit = || cluster.edit(host, |text| with_note(text, "churn", mark));
    let response = cluster.edits().during(edit)?;
    if response.code == Some(0) {
        return Ok(());
    }
    Err(ClusterError::Ineffective(format!(
        "config apply: {}",
        response.stderr.trim()
    )))
}

fn lose_directory(
    host: &str,
    injection: &Injection<'_>,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let nemesis = injection.nemesis;
    let cluster = nemesis.cluster("lost-directory")?;
    // Wait until all other ATMs can vote, so that only a minority loses its state.
    let all_vote = |status: &Status| status.active.is_some() && status.membership_change.is_empty();
    let settled = cluster.wait_for(
        "a vote for every ATM",
        &cluster.others(host),
        VOTES_MAX,
        all_vote,
    );
    settled.map_err(|why| ClusterError::Ineffective(why.to_string()))?;
    let (written, name) = (cluster.name_of(host)?, host.to_owned());
    let mut start = Undo::default();
    let down = take_down(nemesis, host, ATMD, injection.id, Signal::KILL, &mut start);
    let to_forget = Arc::new(AtomicBool::new(false));
    let lost = Arc::clone(&to_forget);
    undo.push(move |nemesis| {
        // Run `atm forget` first: the daemon refuses to start with a new directory while its old
        // one is still registered.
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
    empty_directory(&data).map_err(ClusterError::io(format!("empty {}", data.display())))
}

fn start_clone(host: &str, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
    let (nemesis, id) = (injection.nemesis, injection.id);
    let lab = nemesis.lab();
    let (original, rogue) = (lab.host(host)?, lab.host(ROGUE_NAME)?);
    undo.push(move |nemesis| {
        let mut holds = nemesis.holds();
        if holds.release(CLONE, id) {
            stop_clone(nemesis.lab())?;
        }
        Ok(())
    });
    if !nemesis.holds().hold(CLONE, id) {
        return Err(ClusterError::Ineffective(
            "there is a clone already".to_owned(),
        ));
    }
    let (from, to) = (original.dir(), rogue.dir().join(CLONE));
    let (data, config) = (Disk::at(lab, host)?.data()?, to.join("atmd.toml"));
    let copy = || {
        fs::create_dir_all(&to)?;
        empty_directory(&to)?;
        copy_tree(&data, &to.join("data"))?;
        for name in ["clusterserver.conf", "cluster.key"] {
            copy_tree(&from.join(name), &to.join(name))?;
        }
        let settings = fs::read_to_string(from.join("atmd.toml"))?
            .replace(&*from.to_string_lossy(), &to.to_string_lossy())
            .replace(
                &format!("{}:", original.address()),
                &format!("{}:", rogue.address()),
            );
        fs::write(&config, settings)
    };
    copy().map_err(ClusterError::io(format!("clone {host}")))?;
    let atmd = program(ATMD)?;
    let (atmd, config) = (atmd.to_string_lossy(), config.to_string_lossy());
    rogue.spawn(CLONE, [atmd.as_ref(), "--config", config.as_ref()], &[])?;
    Ok(())
}

/// Ends the clone with SIGTERM, so that it removes its firewall rules from the host.
fn stop_clone(lab: &Lab) -> Result<(), ClusterError> {
    match lab.signal(ROGUE_NAME, CLONE, Signal::TERM) {
        Ok(()) => {}
        Err(LabError::NotRunning { .. } | LabError::NoProcess { .. }) => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    wait_until("the end of the clone", SETTLE_MAX, || {
        match lab.condition(ROGUE_NAME, CLONE) {
            Ok(Condition::Dead) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// Copies a file or a directory. Skips missing files, because the running daemon may delete them.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let copy = || {
        if !from.is_dir() {
            return fs::copy(from, to).map(drop);
        }
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            copy_tree(&from.join(&name), &to.join(&name))?;
        }
        Ok(())
    };
    match copy() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        copied => copied,
    }
}

/// Deletes a directory's contents durably. Keeps the directory, which may be a mount point.
pub(crate) fn empty_directory(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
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

/// Runs `atm forget` on each other ATM until one succeeds.
fn forget(cluster: &Cluster, host: &str, written: &str) -> Result<(), ClusterError> {
    let mut stderr = String::from("there is no other ATM");
    for other in cluster.others(host) {
        let response = cluster.atmctl(&other, &["atm", "forget", written])?;
        if response.code == Some(0) {
            return Ok(());
        }
        stderr = response.stderr.trim().to_owned();
    }
    Err(ClusterError::Ineffective(format!(
        "atm forget {written}: {stderr}"
    )))
}
