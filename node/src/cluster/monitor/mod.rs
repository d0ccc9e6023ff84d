//! Shares this ATM's [`Monitor`] between the detectors and the readers of its conditions, and logs
//! each change (docs/design/health.md).

#[cfg(test)]
mod reference;
pub(crate) mod wire;

use std::net::IpAddr;

pub(crate) use failover::condition::Kind;
use failover::condition::{Conditions, Effect};
use failover::fitness::Fitness;
pub(crate) use failover::monitor::Finding;
use failover::monitor::{Change, Monitor};
use model::Instant;
use parking_lot::Mutex;
use proto::peer::v1::TrackedCheck;
use tokio::sync::watch;
use tracing::{info, warn};

/// The conditions and the tracked checks of this ATM. All detectors report to one instance.
#[derive(Debug)]
pub(crate) struct SharedMonitor {
    /// The monitor, and the fitness of which `changes` has last told.
    state: Mutex<(Monitor, Fitness)>,
    started: tokio::time::Instant,
    tracked: Mutex<Vec<TrackedCheck>>,
    changes: watch::Sender<()>,
}

impl SharedMonitor {
    pub(crate) fn new(atm: &str) -> Self {
        Self {
            state: Mutex::new((Monitor::new(atm.to_owned()), Fitness::default())),
            started: tokio::time::Instant::now(),
            tracked: Mutex::default(),
            changes: watch::Sender::default(),
        }
    }

    /// Returns the current conditions.
    pub(crate) fn conditions(&self) -> Conditions {
        self.update(|_, _| {})
    }

    /// Returns the time on the clock of [`Condition::since`](failover::condition::Condition).
    pub(crate) fn now(&self) -> Instant {
        Instant::BOOT + self.started.elapsed()
    }

    /// Takes a sample of all subjects of `kind`.
    pub(crate) fn observe(&self, kind: Kind, findings: impl IntoIterator<Item = Finding>) {
        let findings = Vec::from_iter(findings);
        self.update(|monitor, now| monitor.observe(kind, findings, now));
    }

    /// Takes a sample of a kind without subjects. `detail` is `None` if the kind is absent.
    pub(crate) fn set(&self, kind: Kind, detail: Option<impl ToString>) {
        self.observe(kind, detail.map(|it| Finding::new("", it)));
    }

    /// Takes a sample of a kind whose message has neither a subject nor a detail.
    pub(crate) fn set_if(&self, kind: Kind, is_present: bool) {
        self.set(kind, is_present.then_some(""));
    }

    /// Takes a sample of one subject, and leaves the others as they are.
    pub(crate) fn set_subject(&self, kind: Kind, subject: &str, detail: Option<impl ToString>) {
        self.update(|monitor, now| match detail {
            Some(detail) => monitor.observe_present(kind, Finding::new(subject, detail), now),
            None => monitor.observe_absent(kind, subject),
        });
    }

    /// Takes a sample of one address, which is also the subject.
    pub(crate) fn set_address(&self, kind: Kind, address: IpAddr, finding: Option<Finding>) {
        let subject = address.to_string();
        self.update(
            |monitor, now| match finding.map(|it| it.with_addresses([address])) {
                Some(it) => monitor.observe_present(kind, Finding { subject, ..it }, now),
                None => monitor.observe_absent(kind, &subject),
            },
        );
    }

    /// Records that access control has refused a caller.
    pub(crate) fn record_refusal(&self, address: IpAddr, why: &str) {
        self.set_subject(Kind::CallerRefused, &address.to_string(), Some(why));
    }

    /// See [`Monitor::set_active`].
    pub(crate) fn set_active(&self, is_active: bool) {
        self.state.lock().0.set_active(is_active);
    }

    /// Publishes the state of the tracked checks. The conditions change first, so a reader that
    /// sees the new state also sees the new conditions.
    pub(crate) fn set_tracked(&self, results: Vec<TrackedCheck>) {
        let first = |is_wanted: fn(&TrackedCheck) -> bool| {
            let mut of_pool = results.iter().filter(|it| it.is_of_pool());
            let found = of_pool.find(|it| is_wanted(it));
            Vec::from_iter(found.map(|it| Finding::new(conf::check_name(&it.name), &it.failure)))
        };
        // In one step, so that the ATM never appears fit when a check's first verdict is down.
        self.update(|monitor, now| {
            monitor.observe(Kind::TrackedDown, first(TrackedCheck::is_fault), now);
            monitor.observe(Kind::TrackedPending, first(|it| it.up.is_none()), now);
        });
        if *self.tracked.lock() != results {
            *self.tracked.lock() = results;
            self.announce_change();
        }
    }

    pub(crate) fn tracked(&self) -> Vec<TrackedCheck> {
        self.tracked.lock().clone()
    }

    /// Subscribes to the changes of this ATM's fitness.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Notifies subscribers of a fitness change that does not come from a condition.
    pub(crate) fn announce_change(&self) {
        self.changes.send_replace(());
    }

    fn update(&self, sample: impl FnOnce(&mut Monitor, Instant)) -> Conditions {
        let mut state = self.state.lock();
        let ((monitor, announced), now) = (&mut *state, self.now());
        sample(monitor, now);
        monitor.advance(now).iter().for_each(log);
        let conditions = monitor.conditions();
        let fitness = conditions.fitness();
        if fitness != *announced {
            *announced = fitness;
            self.announce_change();
        }
        conditions
    }
}

fn log(change: &Change) {
    let (Change::Raised(it) | Change::Cleared(it)) = change;
    let (condition, text) = (it.kind.name(), &it.text);
    let subject = Some(it.subject.as_str()).filter(|it| !it.is_empty());
    match (change, it.kind.effect()) {
        (_, Effect::NotReady) => {}
        (Change::Raised(_), Effect::Fault) => {
            warn!(condition, subject, "this ATM cannot serve clients: {text}");
        }
        (Change::Raised(_), _) => warn!(condition, subject, "{text}"),
        (Change::Cleared(_), _) => info!(condition, subject, "condition cleared"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_without_a_verdict_keeps_the_role_away_but_is_no_failure() {
        let monitor = SharedMonitor::new("atm1");
        for (up, is_fault, is_failure) in [
            (None, true, false),
            (Some(false), true, true),
            (Some(true), false, false),
        ] {
            monitor.set_tracked(vec![TrackedCheck {
                up,
                ..TrackedCheck::default()
            }]);
            let conditions = monitor.conditions();
            assert_eq!(conditions.fault().is_some(), is_fault, "{up:?}");
            assert_eq!(conditions.failure().is_some(), is_failure, "{up:?}");
            assert_eq!(conditions.vote_fault(), None);
        }
    }

    #[test]
    fn only_a_change_of_the_fitness_wakes_the_controller() {
        let monitor = SharedMonitor::new("atm1");
        let mut changes = monitor.changes();
        for (kind, is_present, wakes) in [
            (Kind::Mtu, true, false),
            (Kind::NoServers, true, true),
            (Kind::NoServers, true, false),
            (Kind::NoServers, false, true),
        ] {
            monitor.set_if(kind, is_present);
            assert_eq!(changes.has_changed().unwrap(), wakes, "{kind:?}");
            changes.mark_unchanged();
        }
    }
}
