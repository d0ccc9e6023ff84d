//! The state of the nemesis: its lab, its cluster if any, and the resources that active faults
//! hold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, ClusterError};
use crate::lab::Lab;
use crate::worker::lock;

use super::fault::{Fault, TargetedFault};
use super::inject::{Injection, Undo};
use super::schedule::FaultId;
use super::target::{Resolved, Roster, Target};

/// How long to search for the active ATM. This exceeds a failover with the fast configuration.
const ACTIVE_WAIT: Duration = Duration::from_secs(5);

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Injects faults into a lab, and tracks those that overlap.
pub struct Nemesis<'a> {
    lab: &'a Lab,
    cluster: Option<&'a Cluster>,
    holds: Mutex<Holds>,
}

/// The faults that keep each resource broken. A resource is healed when its last fault ends.
#[derive(Debug, Default)]
pub struct Holds(BTreeMap<String, BTreeSet<FaultId>>);

impl Holds {
    /// Records that the fault `by` holds the resource `what`, such as `down atm1`. Returns whether
    /// no other fault holds it.
    pub fn hold(&mut self, what: &str, by: FaultId) -> bool {
        let holders = self.0.entry(what.to_owned()).or_default();
        holders.insert(by);
        holders.len() == 1
    }

    /// Releases the resource `what` if the fault `by` holds it. Returns whether no fault holds it
    /// any more.
    pub fn release(&mut self, what: &str, by: FaultId) -> bool {
        let Some(holders) = self.0.get_mut(what) else {
            return true;
        };
        holders.remove(&by);
        if holders.is_empty() {
            self.0.remove(what);
        }
        !self.0.contains_key(what)
    }
}

impl<'a> Nemesis<'a> {
    /// Creates a nemesis for a running cluster.
    pub fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster: Some(cluster),
            ..Self::for_lab(cluster.lab())
        }
    }

    /// Creates a nemesis without a cluster. It cannot resolve targets that depend on the active
    /// ATM.
    pub fn for_lab(lab: &'a Lab) -> Self {
        Self {
            lab,
            cluster: None,
            holds: Mutex::default(),
        }
    }

    pub fn lab(&self) -> &'a Lab {
        self.lab
    }

    /// Returns the cluster, or an error stating that `what` needs one.
    pub fn cluster(&self, what: &'static str) -> Result<&'a Cluster, ClusterError> {
        self.cluster.ok_or(ClusterError::NeedsCluster(what))
    }

    /// Locks the table of resources that faults hold. Keep the lock while breaking or healing a
    /// resource that another fault may also hold.
    pub fn holds(&self) -> MutexGuard<'_, Holds> {
        lock(&self.holds)
    }

    /// Calls `begin` to break the resource `what`, and `end` when the last fault releases it.
    pub(super) fn hold(
        &self,
        what: String,
        id: FaultId,
        undo: &mut Undo,
        begin: impl FnOnce() -> Result<(), ClusterError>,
        mut end: impl FnMut(&Nemesis<'_>) -> Result<(), ClusterError> + Send + 'static,
    ) -> Result<(), ClusterError> {
        let held = what.clone();
        undo.push(move |nemesis| {
            let mut holds = nemesis.holds();
            if holds.release(&held, id) {
                end(nemesis)?;
            }
            Ok(())
        });
        let mut holds = self.holds();
        holds.hold(&what, id);
        begin()
    }

    /// Resolves `targets` to hosts. May block for seconds while no ATM is active.
    pub fn resolve(&self, targets: &[Target]) -> Result<Vec<Resolved>, ClusterError> {
        let mut roster = self.roster();
        if targets.iter().any(Target::needs_active) {
            roster.active = self.active();
        }
        Ok(roster.resolve(targets)?)
    }

    /// Injects `fault` into `target` now. Returns the affected hosts and the steps that heal it.
    ///
    /// After an error, the parts of the fault that were applied have been undone.
    pub fn inject(
        &self,
        target: Target,
        fault: Fault,
    ) -> Result<(Vec<String>, Undo), ClusterError> {
        // Ids are unique within the process, so faults from two `Nemesis` values in one lab never
        // share a name.
        static NEXT_ID: AtomicU32 = AtomicU32::new(1);
        let id = FaultId(NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let name = match (&target, &fault) {
            (Target::Host(host), Fault::Host(fault)) => fault.impairment_name(host),
            _ => None,
        };
        let fault = TargetedFault::new(target, fault);
        let resolved = self.resolve(&fault.targets())?;
        let injection = Injection {
            nemesis: self,
            id,
            name: &name.unwrap_or_else(|| id.to_string()),
            seed: u64::from(id.0),
            resolved: &resolved,
        };
        let mut undo = Undo::default();
        if let Err(error) = fault.implementation().begin(&injection, &mut undo) {
            undo.run(self)?;
            return Err(error);
        }
        Ok((injection.hosts(0).to_vec(), undo))
    }

    /// Returns the lab's hosts by role, without looking for the active ATM.
    pub fn roster(&self) -> Roster {
        let hosts = self.lab.hosts();
        let named = |filter: &dyn Fn(&crate::lab::Host<'_>) -> bool| {
            let chosen = hosts.iter().filter(|host| filter(host));
            chosen.map(|host| host.name().to_owned()).collect()
        };
        Roster {
            atms: named(&|host| host.is_atm()),
            servers: named(&|host| host.is_server()),
            hosts: named(&|_| true),
            active: None,
        }
    }

    /// Returns the host of the active ATM. Polls all ATMs for up to five seconds.
    pub fn active(&self) -> Option<String> {
        let cluster = self.cluster?;
        let give_up = Instant::now() + ACTIVE_WAIT;
        loop {
            if let Some(active) = find_active(cluster) {
                return Some(active);
            }
            if Instant::now() >= give_up {
                return None;
            }
            thread::sleep(RETRY_PAUSE);
        }
    }
}

/// Returns the first ATM that reports holding the lease itself. Other ATMs' views may be stale.
fn find_active(cluster: &Cluster) -> Option<String> {
    let (answers, heard) = mpsc::channel();
    thread::scope(|scope| {
        for host in cluster.atms() {
            let answers = answers.clone();
            scope.spawn(move || {
                let Ok(status) = cluster.quick_status(&host) else {
                    return;
                };
                let itself = status.active.as_ref() == Some(&status.answered_by);
                // A backup relays the request, so use the ATM that answered rather than the one
                // that was queried.
                if itself
                    && status.lease_left_ms > 0
                    && let Ok(host) = cluster.host_of(&status.answered_by)
                {
                    let _ = answers.send((status.epoch, host));
                }
            });
        }
        drop(answers);
        // Take the first response. A stopped ATM times out only after two seconds.
        heard.recv().ok().map(|(_, host)| host)
    })
}
