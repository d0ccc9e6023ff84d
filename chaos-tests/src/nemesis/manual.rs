//! Single faults outside a schedule, for tests and for `lab fault`.

use super::fault::Fault;
use super::state::Nemesis;
use super::target::Target;
use crate::cluster::ClusterError;
use crate::lab::{ATMD, Lab, LabError, Signal};

impl Lab {
    /// Injects a process or host fault into `host` and leaves it in place.
    ///
    /// Any process can heal it later, with [`Self::heal_link`], [`Self::resume`] or
    /// [`Fault::RESTART`]. Use a [`Nemesis`] for the other families.
    pub fn inject(&self, fault: Fault, host: &str) -> Result<(), ClusterError> {
        self.require_target(&fault, host)?;
        let target = Target::Host(host.to_owned());
        Nemesis::for_lab(self).inject(target, fault).map(drop)
    }

    /// Fails if `host` is unknown, or if `fault` would signal a daemon that is already dead.
    ///
    /// Schedules tolerate dead daemons, because their faults overlap. In a test, a dead daemon
    /// indicates an unexpected crash.
    pub(crate) fn require_target(&self, fault: &Fault, host: &str) -> Result<(), LabError> {
        self.host(host)?;
        if [Fault::KILL, Fault::STOP, Fault::TERMINATE].contains(fault) {
            self.require_alive(host, ATMD)?;
        }
        Ok(())
    }

    /// Heals every fault that [`Self::inject`] applied to the link of `host`.
    pub fn heal_link(&self, host: &str) -> Result<(), LabError> {
        for name in self.impaired()? {
            if name
                .split_once('_')
                .is_some_and(|(_, target_host)| target_host == host)
            {
                self.unimpair(&name)?;
            }
        }
        self.set_carrier(host, true)
    }

    /// Heals [`Fault::STOP`]: sends SIGCONT to the daemon on `host`.
    pub fn resume(&self, host: &str) -> Result<(), LabError> {
        self.signal(host, ATMD, Signal::CONT)
    }
}
