//! Causes failovers by injecting a fault into the active ATM.

use std::sync::Mutex;
use std::time::Duration;

use super::error::ClusterError;
use super::running::Cluster;
use super::status::{AtmStatus, FailoverTimeline, Status};
use super::wait::wait_until;
use crate::clock::realtime_ns;
use crate::nemesis::{Fault, Nemesis, Target, Undo};
use crate::worker::lock;

/// Time limit for a failover, or for an ATM to rejoin, on a busy machine. It is generous because
/// TCP's backoff can stall a connection for twice the length of the outage. Other tests measure
/// failover speed.
pub const SETTLE_MAX: Duration = Duration::from_secs(60);

/// Maximum attempts to cause a failover, because a spontaneous one may happen first.
const ATTEMPTS_MAX: usize = 5;

/// A fault that has caused a failover.
#[derive(Debug)]
pub struct InjectedFault {
    /// Time of the injection, in nanoseconds since 1970.
    pub injected_at: u64,
    /// Host of the ATM that was active.
    pub before: String,
    /// The epoch that ended.
    pub epoch: u64,
    /// Host of the new active ATM.
    pub after: String,
    pub status: Status,
    undo: Mutex<Undo>,
}

impl Cluster {
    /// Injects `fault` into the active ATM and waits until another ATM is active.
    ///
    /// If a lack of CPU caused a failover just before the injection, this heals the fault and tries
    /// again on the new active ATM.
    pub fn fail_over(&self, fault: Fault) -> Result<InjectedFault, ClusterError> {
        let mut early = None;
        for _ in 0..ATTEMPTS_MAX {
            let injected = self.fail_over_once(fault.clone())?;
            let timeline = injected.status.last_failover;
            let elected_at =
                timeline.map_or(0, |timeline| timeline.unix_ns(timeline.elected_at_ns));
            if elected_at > injected.injected_at {
                return Ok(injected);
            }
            self.heal(&injected)?;
            early = Some(injected);
        }
        Err(ClusterError::Late {
            what: "a failover that the fault caused".to_owned(),
            limit: SETTLE_MAX,
            last: format!("{early:?}"),
        })
    }

    /// Returns the timeline of the failover that made `host` active. Waits for the VIP
    /// announcement, which comes shortly after the ATM becomes active.
    pub fn failover_times(&self, host: &str) -> Result<FailoverTimeline, ClusterError> {
        wait_until("the first gratuitous ARP", SETTLE_MAX, || {
            let status = self.quick_status(host).map_err(|error| error.to_string())?;
            let timeline = status.last_failover;
            timeline
                .filter(|timeline| timeline.first_arp_at_ns > 0)
                .ok_or_else(|| format!("{timeline:?}"))
        })
    }

    fn fail_over_once(&self, fault: Fault) -> Result<InjectedFault, ClusterError> {
        let (before, status) = self.active()?;
        let epoch = status.epoch;
        let injected_at = realtime_ns();
        self.lab().require_target(&fault, &before)?;
        let (_, undo) = Nemesis::new(self).inject(Target::Host(before.clone()), fault)?;
        let survivors = self.others(&before);
        let name = self.name_of(&before)?;
        let status = self.wait_for("another active ATM", &survivors, SETTLE_MAX, |status| {
            status.epoch > epoch
                && status
                    .last_failover
                    .is_some_and(|timeline| timeline.epoch == status.epoch)
                && status.active.as_ref().is_some_and(|active| *active != name)
        })?;
        let after = self.host_of(status.active.as_deref().unwrap_or_default())?;
        Ok(InjectedFault {
            injected_at,
            before,
            epoch,
            after,
            status,
            undo: Mutex::new(undo),
        })
    }

    /// Switches over to the ATM on `host` and waits until the others have caught up. Retries if
    /// another failover intervenes.
    pub fn switchover(&self, host: &str) -> Result<(), ClusterError> {
        let name = self.name_of(host)?;
        wait_until(&format!("{host} active"), SETTLE_MAX, || {
            let (active, _) = self.active().map_err(|error| error.to_string())?;
            if active == host {
                return Ok(());
            }
            let answer = self.atmctl(&active, &["switchover", "--to", &name]);
            Err(format!("{active} is active and says {answer:?}"))
        })?;
        self.wait_until_whole(SETTLE_MAX).map(drop)
    }

    /// Stops atmd on `host` with SIGTERM and waits for it to exit.
    pub fn end(&self, host: &str) -> Result<(), ClusterError> {
        self.lab().inject(Fault::TERMINATE, host)
    }

    /// Heals the fault without waiting for the cluster to recover.
    pub fn end_fault(&self, injected: &InjectedFault) -> Result<(), ClusterError> {
        lock(&injected.undo).run(&Nemesis::new(self))
    }

    /// Heals the fault and waits until the affected ATM has caught up as a backup. The active ATM
    /// does not change.
    pub fn heal(&self, injected: &InjectedFault) -> Result<Status, ClusterError> {
        self.end_fault(injected)?;
        let name = self.name_of(&injected.before)?;
        let survivors = self.others(&injected.before);
        let is_active = |status: &Status| status.active.is_some();
        let there = self.wait_for("an active ATM", &survivors, SETTLE_MAX, is_active)?;
        // Under load the log keeps growing, so compare with the index when the ATM came back.
        let has_it = |atm: &AtmStatus| atm.reachable && atm.applied_index >= there.applied_index;
        let what = "the struck ATM back as a backup that has caught up";
        self.wait_for(what, &survivors, SETTLE_MAX, |status| {
            is_active(status)
                && status.atms.iter().all(has_it)
                && status.backups().contains(&name.as_str())
        })
    }
}
