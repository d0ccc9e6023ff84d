//! The faults that every promise is tried under, and their end.

use std::sync::Mutex;
use std::time::Duration;

use super::error::ClusterError;
use super::running::Cluster;
use super::status::{AtmStatus, Status};
use super::wait::wait_until;
use crate::clock::realtime_ns;
use crate::nemesis::{Fault, Nemesis, Target, Undo};
use crate::worker::lock;

/// How long a failover, or the return of an ATM, may take on a loaded machine. How long it does take is another test.
pub const SETTLE_MAX: Duration = Duration::from_secs(20);

/// How often a fault is tried that another failover came before.
const ATTEMPTS_MAX: usize = 5;

/// A fault that was applied and has had its effect: another ATM is active.
#[derive(Debug)]
pub struct InjectedFault {
    /// When it was applied, in nanoseconds since 1970.
    pub injected_at: u64,
    /// Host of the ATM that was active.
    pub before: String,
    /// The ownership that ended.
    pub epoch: u64,
    /// Host of the ATM that is active.
    pub after: String,
    pub status: Status,
    undo: Mutex<Undo>,
}

impl Cluster {
    /// Strikes the active ATM and waits until another one is active.
    ///
    /// A failover that came before the fault, for want of processor time, is none of it: then the fault is mended and tried
    /// again on the ATM that is active now.
    pub fn fail_over(&self, fault: Fault) -> Result<InjectedFault, ClusterError> {
        let mut early = None;
        for _ in 0..ATTEMPTS_MAX {
            let injected = self.fail_over_once(fault.clone())?;
            let ownership = injected.status.last_failover;
            let elected_at =
                ownership.map_or(0, |ownership| ownership.unix_ns(ownership.elected_at_ns));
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
                    .is_some_and(|ownership| ownership.epoch == status.epoch)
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

    /// Hands over to the ATM on `host`, and waits until the others have caught up. On a loaded machine another failover may
    /// come in between; then it is asked for again.
    pub fn switchover(&self, host: &str) -> Result<(), ClusterError> {
        let name = self.name_of(host)?;
        wait_until(&format!("{host} active"), SETTLE_MAX, || {
            let (active, _) = self.active().map_err(|error| error.to_string())?;
            if active == host {
                return Ok(());
            }
            let answer = self.atmctl(&active, &["failover", "--to", &name]);
            Err(format!("{active} is active and says {answer:?}"))
        })?;
        self.wait_until_whole(SETTLE_MAX).map(drop)
    }

    /// Ends atmd of `host` in order; it is gone when this returns.
    pub fn end(&self, host: &str) -> Result<(), ClusterError> {
        self.lab().inject(Fault::TERMINATE, host)
    }

    /// Ends the fault, without waiting for anything.
    pub fn end_fault(&self, injected: &InjectedFault) -> Result<(), ClusterError> {
        lock(&injected.undo).run(&Nemesis::new(self))
    }

    /// Ends the fault and waits until the struck ATM is a backup that has caught up: the active one is not preempted.
    pub fn heal(&self, injected: &InjectedFault) -> Result<Status, ClusterError> {
        self.end_fault(injected)?;
        let name = self.name_of(&injected.before)?;
        let survivors = self.others(&injected.before);
        let is_active = |status: &Status| status.active.is_some();
        let there = self.wait_for("an active ATM", &survivors, SETTLE_MAX, is_active)?;
        // With traffic there is always an entry on its way: what counts is what there was when it
        // came back.
        let has_it = |atm: &AtmStatus| atm.reachable && atm.applied_index >= there.applied_index;
        let what = "the struck ATM back as a backup that has caught up";
        self.wait_for(what, &survivors, SETTLE_MAX, |status| {
            is_active(status)
                && status.atms.iter().all(has_it)
                && status.backups().contains(&name.as_str())
        })
    }
}
