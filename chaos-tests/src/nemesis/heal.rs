//! Heals all faults of a lab.

use crate::injectors;
use crate::lab::{ATMD, Condition, Lab, LabError, Signal};

use super::state::Nemesis;

/// The result of [`heal_all`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Healed {
    /// Hosts whose daemon had exited unexpectedly and was restarted.
    pub restarted: Vec<String>,
    /// Errors of the steps that failed.
    pub failed: Vec<String>,
}

/// Removes all network, disk and clock faults, brings all links up, restores key files, and resumes
/// or restarts every daemon.
///
/// This is idempotent and needs no record of the faults, so it also works after an interrupted run.
pub fn heal_all(nemesis: &Nemesis<'_>) -> Healed {
    let lab = nemesis.lab();
    let mut healed = Healed::default();
    if let Err(error) = lab.heal_network() {
        healed.failed.push(error.to_string());
    }
    for host in lab.hosts() {
        // Heal the disk first, or the restarted daemon would exit again.
        if let Err(error) = injectors::heal(lab, host.name()) {
            healed.failed.push(error.to_string());
        }
        if let Err(error) = lab.restore_key(host.name()) {
            healed.failed.push(error.to_string());
        }
        match revive(lab, host.name()) {
            Ok(true) => healed.restarted.push(host.name().to_owned()),
            Ok(false) => {}
            Err(error) => healed.failed.push(error.to_string()),
        }
    }
    healed
}

/// Returns whether the daemon had to be started.
fn revive(lab: &Lab, host: &str) -> Result<bool, LabError> {
    match lab.condition(host, ATMD) {
        Ok(Condition::Running) => Ok(false),
        Ok(Condition::Stopped) => lab.signal(host, ATMD, Signal::CONT).map(|()| false),
        Ok(Condition::Dead) => lab.restart(host, ATMD).map(|_| true),
        // This host never ran a daemon.
        Err(LabError::NoProcess { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
