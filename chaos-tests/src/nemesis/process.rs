//! Process faults: killing, pausing and restarting daemons.

use std::time::Duration;
use std::{fs, io};

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterError, wait_until};
use crate::lab::{ATMD, Condition, Identity, Lab, LabError, Signal, VRRPD};

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::schedule::FaultId;
use super::state::Nemesis;
use super::target::Target;

/// How long a rolling restart waits for an ATM to catch up.
const BACK_MAX: Duration = Duration::from_secs(20);

/// How long a daemon may take to exit after SIGTERM, including its switchover.
const END_MAX: Duration = Duration::from_secs(15);

/// A fault of the `atmd` process. `Kill` and `Stop` also work on a competing product's daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ProcessFault {
    /// Sends SIGKILL. Healing restarts `atmd`, whereas keepalived restarts its child by itself.
    Kill,
    /// Sends SIGTERM, which lets the daemon switch over first. Healing restarts it.
    Terminate,
    /// Sends SIGSTOP. Healing sends SIGCONT.
    Stop,
    /// Kills all targets, then restarts them at once.
    Restart,
    /// Terminates and restarts the targets in turn, waiting for each to catch up.
    RollingRestart,
    /// Restarts the daemon without its key file; it must refuse to run. Healing restores the file
    /// and restarts the daemon.
    LostKeys,
}

impl Inject for ProcessFault {
    fn describe(&self) -> (&'static str, Impact) {
        match self {
            Self::Kill => ("kill", Impact::Down),
            Self::Terminate => ("terminate", Impact::Down),
            Self::Stop => ("stop", Impact::Tolerated),
            Self::Restart => ("restart", Impact::Down),
            Self::RollingRestart => ("rolling-restart", Impact::Down),
            Self::LostKeys => ("lost-keys", Impact::Down),
        }
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        let (hosts, id) = (injection.hosts(0), injection.id);
        match self {
            Self::Kill => hosts
                .iter()
                .try_for_each(|host| match daemon_of(nemesis.lab(), host) {
                    ATMD => take_down(nemesis, host, ATMD, id, Signal::KILL, undo),
                    _ => Ok(kill_vrrp_child(nemesis.lab(), host)?),
                }),
            Self::Terminate => hosts
                .iter()
                .try_for_each(|host| take_down(nemesis, host, ATMD, id, Signal::TERM, undo)),
            Self::Stop => hosts
                .iter()
                .try_for_each(|host| stop(nemesis, host, id, undo)),
            Self::Restart => {
                for host in hosts {
                    take_down(nemesis, host, ATMD, id, Signal::KILL, undo)?;
                }
                undo.run(nemesis)
            }
            Self::RollingRestart => {
                for host in hosts {
                    take_down(nemesis, host, ATMD, id, Signal::TERM, undo)?;
                    undo.run(nemesis)?;
                    wait_until_back(nemesis, host)?;
                }
                Ok(())
            }
            Self::LostKeys => hosts
                .iter()
                .try_for_each(|host| lose_keys(nemesis, host, id, undo)),
        }
    }
}

impl Draw for ProcessFault {
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self> {
        let target = bounds.some_atm(rng);
        if bounds.keys && rng.random_ratio(20, 100) {
            // Sometimes target all ATMs, because only then could they form a quorum without
            // certificates.
            let all = rng.random_ratio(30, 100);
            let target = if all { Target::AllAtms } else { target };
            return (target, Self::LostKeys, rng.random_range(1_500..=5_000));
        }
        match rng.random_range(0..10_u32) {
            0..3 => (target, Self::Kill, rng.random_range(500..=5_000)),
            3 => (target, Self::Terminate, rng.random_range(500..=5_000)),
            // A pause shorter than the lease must have no effect.
            4..6 => {
                let short = rng.random_range(1..=bounds.lease_ms * 8 / 10);
                (target, Self::Stop, short)
            }
            6..8 => {
                let long = rng.random_range(bounds.lease_ms..=bounds.lease_ms * 20);
                (target, Self::Stop, long)
            }
            8 if rng.random_ratio(50, 100) => (Target::AllAtms, Self::Restart, 0),
            9 if rng.random_ratio(30, 100) => (Target::AllAtms, Self::RollingRestart, 0),
            8.. => (target, Self::Restart, 0),
        }
    }
}

/// Returns the name of the daemon that manages the VIPs on `host`.
fn daemon_of(lab: &Lab, host: &str) -> &'static str {
    lab.record().process(host, VRRPD).map_or(ATMD, |_| VRRPD)
}

/// Signals `atmd` on `host`, or all processes of the competing product that replaces it.
fn signal_daemon(lab: &Lab, host: &str, signal: Signal) -> Result<(), LabError> {
    if daemon_of(lab, host) == ATMD {
        return lab.signal(host, ATMD, signal);
    }
    for process in lab.processes_of(host)? {
        process.signal(signal);
    }
    Ok(())
}

/// Kills the process that speaks VRRP. Its parent restarts it, and Debian's unit adds nothing.
fn kill_vrrp_child(lab: &Lab, host: &str) -> Result<(), LabError> {
    let parent = lab.require_alive(host, VRRPD)?;
    let name = |it: &Identity| fs::read(format!("/proc/{}/comm", it.pid)).ok();
    let mut children = lab.processes_of(host)?;
    children.retain(|it| it.pid != parent.pid && name(it) == name(&parent));
    match children.iter().filter(|it| it.signal(Signal::KILL)).count() {
        0 => Err(
            LabError::io(format!("kill the child of {VRRPD} on {host}"))(
                io::ErrorKind::NotFound.into(),
            ),
        ),
        _ => Ok(()),
    }
}

/// Returns the key that tracks which faults are keeping `process` on `host` down.
fn down(host: &str, process: &str) -> String {
    format!("down {host} {process}")
}

/// Signals `process` on `host` to exit, and pushes its restart onto `undo`. If the process is
/// already dead, only prevents it from being restarted.
pub(super) fn take_down(
    nemesis: &Nemesis<'_>,
    host: &str,
    process: &str,
    id: FaultId,
    signal: Signal,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    let (on, name) = (host.to_owned(), process.to_owned());
    undo.push(move |nemesis| bring_up(nemesis, &on, &name, id));
    let lab = nemesis.lab();
    {
        let mut holds = nemesis.holds();
        holds.hold(&down(host, process), id);
        let sent = match signal {
            // Pause all the product's processes first, so that none can react to another's exit.
            Signal::KILL if process == VRRPD => {
                signal_daemon(lab, host, Signal::STOP).and_then(|()| lab.kill_all(host, process))
            }
            Signal::KILL => lab.kill(host, process),
            gentle => lab.signal(host, process, gentle),
        };
        match sent {
            Ok(()) | Err(LabError::NotRunning { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let gone = || {
        let condition = lab.condition(host, process).map_err(|e| e.to_string())?;
        let gone = condition == Condition::Dead;
        gone.then_some(()).ok_or_else(|| format!("{condition:?}"))
    };
    // A stopped process handles the signal only when it resumes, so do not wait for it.
    if lab.condition(host, process)? == Condition::Running {
        wait_until(&format!("the end of {process} on {host}"), END_MAX, gone)?;
    }
    Ok(())
}

/// Stops other faults from restarting the daemon on `host` until fault `id` calls [`bring_up`].
pub(super) fn keep_down(nemesis: &Nemesis<'_>, host: &str, id: FaultId) {
    nemesis.holds().hold(&down(host, ATMD), id);
}

/// Restarts `process` of `host`, unless it is running or another fault keeps it down.
pub(super) fn bring_up(
    nemesis: &Nemesis<'_>,
    host: &str,
    process: &str,
    id: FaultId,
) -> Result<(), ClusterError> {
    let mut holds = nemesis.holds();
    if !holds.release(&down(host, process), id) {
        return Ok(());
    }
    let lab = nemesis.lab();
    match lab.condition(host, process)? {
        Condition::Running => {}
        // A stopped process may have SIGTERM pending, and would exit as soon as it resumes.
        Condition::Dead | Condition::Stopped => lab.restart(host, process).map(drop)?,
    }
    Ok(())
}

fn lose_keys(
    nemesis: &Nemesis<'_>,
    host: &str,
    id: FaultId,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    take_down(nemesis, host, ATMD, id, Signal::KILL, undo)?;
    let (lab, name) = (nemesis.lab(), host.to_owned());
    let lose = || {
        lab.hide_key(host)?;
        lab.restart(host, ATMD)?;
        Ok(())
    };
    let restore = move |nemesis: &Nemesis<'_>| {
        // Kill a daemon that is still starting, because it may already have failed to find its key
        // file.
        match nemesis.lab().kill(&name, ATMD) {
            Ok(()) | Err(LabError::NotRunning { .. }) => Ok(nemesis.lab().restore_key(&name)?),
            Err(error) => Err(error.into()),
        }
    };
    nemesis.hold(format!("keys {host}"), id, undo, lose, restore)
}

fn stop(
    nemesis: &Nemesis<'_>,
    host: &str,
    id: FaultId,
    undo: &mut Undo,
) -> Result<(), ClusterError> {
    fn signal(nemesis: &Nemesis<'_>, host: &str, signal: Signal) -> Result<(), ClusterError> {
        match signal_daemon(nemesis.lab(), host, signal) {
            // Another fault killed the daemon and will restart it.
            Ok(()) | Err(LabError::NotRunning { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
    let name = host.to_owned();
    let stop = || signal(nemesis, host, Signal::STOP);
    let go_on = move |nemesis: &Nemesis<'_>| signal(nemesis, &name, Signal::CONT);
    nemesis.hold(format!("stopped {host}"), id, undo, stop, go_on)
}

/// Waits until any ATM reports that the ATM on `host` has caught up.
pub(super) fn wait_until_back(nemesis: &Nemesis<'_>, host: &str) -> Result<(), ClusterError> {
    let cluster = nemesis.cluster("rolling-restart")?;
    let name = cluster.name_of(host)?;
    let mut asked = cluster.others(host);
    if asked.is_empty() {
        asked.push(host.to_owned());
    }
    let what = format!("{name} back among the others after its restart");
    cluster.wait_until_caught_up(&what, &asked, BACK_MAX, |atm| atm.name == name)?;
    Ok(())
}
