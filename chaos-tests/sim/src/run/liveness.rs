//! The liveness mode: injects one lasting fault, then checks that clients are served (P11) and that
//! the status is accurate (P13).
//!
//! A *probe* is a single connection attempt through the router. It is served if a reply arrives in
//! time from a server or, for a floating address, from an ATM's kernel.

use std::fmt;
use std::ops::Range;

use clap::ValueEnum;
use proto::admin::v1::Assessment;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind as Problem;

use super::{Violated, World};
use crate::checker::{
    LIVENESS, SERVED, STABLE, STATUS_RECOVERS, STATUS_TRUE, SURVIVES_CRASH, Violation,
};
use crate::configuration::{self, vip};
use crate::fault::{Dice, Fault, Kind};
use crate::frames::{Endpoint, SYN, Segment};
use crate::operators::Request;
use crate::shape::Shape;

/// The interval between probes of an address, and the timeout of each probe.
const PROBE_MS: u64 = 100;
const PATIENCE_MS: u64 = 1000;
/// The interval between status requests, which go to each ATM in turn.
const STATUS_MS: u64 = 500;
/// The time after a fault starts within which clients must be served and the status must be
/// accurate. A silent interface takes longest to detect: 6 s.
const FAULT_BOUND_MS: u64 = 8000;
/// Like `FAULT_BOUND_MS`, but for a crash, which heartbeats detect.
const CRASH_BOUND_MS: u64 = 2000;
/// The length of the window in which probes are checked, once the bound has passed.
const WINDOW_MS: u64 = 3000;
/// The number of probes that may fail in a window. This allows for one switchover.
const FAILURES_MAX: usize = 1;
/// The maximum number of times that one fault may move an address: once away from the faulty ATM,
/// and once to the preferred surviving ATM.
const MOVES_MAX: usize = 2;
/// The time after a start or a repair within which the status must be OK.
const RECOVERY_MS: u64 = 10_000;
/// A duration long enough that a fault stays in effect until it is explicitly healed.
const FOR_GOOD_MS: u64 = 1_000_000;
/// The port of the first probe.
const FIRST_PORT: u16 = 20_000;

/// The ATM that has the lasting fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Victim {
    #[default]
    Active,
    Backup,
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl Victim {
    /// Returns true if a fault of `kind` can affect this ATM in `shape`. A global fault is
    /// attributed to the active ATM.
    pub(crate) fn can_have(self, kind: Kind, shape: &Shape) -> bool {
        kind.fits(shape) && (self == Self::Active || !kind.is_global() && candidates(shape) > 1)
    }
}

/// Returns the number of ATMs that are not witnesses.
fn candidates(shape: &Shape) -> usize {
    shape.atms - usize::from(shape.has_witness)
}

#[derive(Default)]
pub(super) struct Probes {
    pub(super) are_enabled: bool,
    /// Liveness violations. Unlike safety violations, they do not end the run.
    pub(super) violations: Vec<Violation>,
    /// All probes, in the order of their ports.
    all: Vec<Probe>,
    /// The number of probes whose deadline has passed.
    decided: usize,
}

struct Probe {
    host: usize,
    sent_ms: u64,
    /// The ATMs that the router could choose from.
    next_hops: Vec<usize>,
    is_served: bool,
}

impl Probes {
    /// Records that a reply has reached a client, unless the probe has timed out.
    pub(super) fn answer(&mut self, (_, port): Endpoint) {
        if let Some(index) = port.checked_sub(FIRST_PORT).map(usize::from)
            && let Some(probe) = self.all.get_mut(index)
        {
            probe.is_served |= index >= self.decided;
        }
    }

    /// Describes the failures of a virtual host's clients in `window`, if there are too many.
    fn describe_failures(&self, host: usize, window: &Range<u64>) -> Option<String> {
        let (failed, all) = (self.failure_times(host, window).len(), WINDOW_MS / PROBE_MS);
        let (address, from_ms) = (vip(host), window.start);
        (failed > FAILURES_MAX)
            .then(|| format!("{failed} of {all} clients of {address} fail from {from_ms} ms on"))
    }

    fn failure_times(&self, host: usize, window: &Range<u64>) -> Vec<u64> {
        let failed = self.probes_of(host).filter(|it| !it.is_served);
        let times = failed.map(|it| it.sent_ms);
        times.filter(|at_ms| window.contains(at_ms)).collect()
    }

    fn probes_of(&self, host: usize) -> impl Iterator<Item = &Probe> {
        self.all.iter().filter(move |probe| probe.host == host)
    }
}

impl World<'_> {
    pub(super) fn run_lasting_fault(&mut self, kind: Kind, victim: Victim) -> Result<(), Violated> {
        self.probes.are_enabled = true;
        if let Err((_, message)) = self.await_recovery()? {
            return Err(self.fail(LIVENESS, format!("without any fault, {message}")));
        }
        let began_ms = self.cluster.now_ms;
        self.inject_lasting(kind, victim);
        let window = self.watch(FAULT_BOUND_MS)?;
        // Without a majority or a tie-breaker, the design sacrifices availability to keep P1.
        let shape = &self.cluster.shape;
        let has_successor = candidates(shape) > 1 && (shape.atms > 2 || shape.has_tie_breaker);
        let can_serve = kind != Kind::DeadServers && (kind.is_global() || has_successor);
        for host in 0..shape.hosts.len() {
            if let Some(message) = self.probes.describe_failures(host, &window) {
                self.check_status_is_true(host, &window);
                if can_serve {
                    self.judge(SERVED, message);
                }
            }
            self.check_moves(host, began_ms);
        }
        self.crash_each_while_ok(&window)?;
        self.heal();
        if let Err((checker, message)) = self.await_recovery()? {
            self.judge(
                checker,
                format!("{RECOVERY_MS} ms after the repair, {message}"),
            );
        }
        Ok(())
    }

    fn inject_lasting(&mut self, kind: Kind, victim: Victim) {
        let active = self.cluster.active().unwrap_or(0);
        let mut dice = Dice {
            atm: (active + usize::from(victim == Victim::Backup)) % candidates(&self.cluster.shape),
            rng: &mut self.rng,
            shape: &self.cluster.shape,
            for_ms: FOR_GOOD_MS,
            stays: true,
        };
        for step in kind.steps(&mut dice) {
            self.inject(step.fault, step.for_ms);
        }
    }

    /// Runs for `bound_ms`, then until one window's probes have completed. Returns the window.
    fn watch(&mut self, bound_ms: u64) -> Result<Range<u64>, Violated> {
        let window = self.cluster.now_ms + bound_ms..self.cluster.now_ms + bound_ms + WINDOW_MS;
        self.run_until(window.end + PATIENCE_MS)?;
        Ok(window)
    }

    /// Crashes each ATM in turn, the active one first, for as long as the status is OK and clients
    /// are served. Each restarts before the next crash.
    fn crash_each_while_ok(&mut self, window: &Range<u64>) -> Result<(), Violated> {
        let hosts = 0..self.cluster.shape.hosts.len();
        if self.ok_times(window).is_empty()
            || hosts
                .clone()
                .any(|it| self.probes.describe_failures(it, window).is_some())
        {
            return Ok(());
        }
        let (first, atms) = (self.cluster.active().unwrap_or(0), self.cluster.atms.len());
        for atm in (first..first + atms).map(|atm| atm % atms) {
            if self.cluster.atms[atm].starts_at.is_some() {
                continue;
            }
            self.inject(
                Fault::Crash { atm },
                CRASH_BOUND_MS + WINDOW_MS + PATIENCE_MS,
            );
            let window = self.watch(CRASH_BOUND_MS)?;
            if let Some(message) = hosts
                .clone()
                .find_map(|it| self.probes.describe_failures(it, &window))
            {
                let message = format!(
                    "the status was OK, but after the crash of atm{}, {message}",
                    atm + 1
                );
                self.judge(SURVIVES_CRASH, message);
                break;
            }
            if self.await_recovery()?.is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Runs until the status has been OK and clients have been served for one second. Gives up
    /// after [`RECOVERY_MS`], and returns the failing check and the reason.
    fn await_recovery(&mut self) -> Result<Result<(), (&'static str, String)>, Violated> {
        let began_ms = self.cluster.now_ms;
        self.run_until(began_ms + 1000)?;
        loop {
            self.run_until(self.cluster.now_ms + PROBE_MS)?;
            let end_ms = self.cluster.now_ms - PROBE_MS;
            let outcome = self.check_recovery(end_ms - 1000..end_ms);
            if outcome.is_ok() || self.cluster.now_ms >= began_ms + RECOVERY_MS {
                return Ok(outcome);
            }
        }
    }

    fn check_recovery(&self, window: Range<u64>) -> Result<(), (&'static str, String)> {
        let all = self.operators.assessments.borrow();
        let recent = Vec::from_iter(all.iter().filter(|(at_ms, _)| *at_ms >= window.start));
        // Ignore `TooFewAtms`, because a small cluster always reports it.
        let has_problem = |it: &Assessment| {
            it.problems
                .iter()
                .any(|it| it.kind() != Problem::TooFewAtms)
        };
        if let Some((_, assessment)) = recent.iter().find(|(_, it)| has_problem(it)) {
            return Err((
                STATUS_RECOVERS,
                format!("the status is: {}", assessment.summary),
            ));
        } else if recent.is_empty() {
            return Err((STATUS_RECOVERS, "no ATM tells the status".to_owned()));
        }
        let mut hosts = 0..self.cluster.shape.hosts.len();
        match hosts.find(|host| !self.probes.failure_times(*host, &window).is_empty()) {
            Some(host) => Err((SERVED, format!("clients of {} fail", vip(host)))),
            None => Ok(()),
        }
    }

    /// Checks that no ATM reported OK between two failed probes of a virtual host.
    fn check_status_is_true(&mut self, host: usize, window: &Range<u64>) {
        if let [first, .., last] = self.probes.failure_times(host, window)[..]
            && let Some(at_ms) = self.ok_times(&(first..last)).first()
        {
            let message = format!(
                "the status is OK at {at_ms} ms, while clients of {} fail",
                vip(host)
            );
            self.judge(STATUS_TRUE, message);
        }
    }

    fn check_moves(&mut self, host: usize, since_ms: u64) {
        let probes = self.probes.probes_of(host);
        let probes = probes.filter(|it| it.sent_ms + PROBE_MS >= since_ms);
        let hops = probes.map(|it| &it.next_hops).filter(|it| !it.is_empty());
        let mut hops = Vec::from_iter(hops);
        hops.dedup();
        if hops.len() > MOVES_MAX + 1 {
            let message = format!(
                "{} moves between the ATMs {hops:?}, counted from 0",
                vip(host)
            );
            self.judge(STABLE, message);
        }
    }

    /// Returns the times in `window` at which an ATM has reported OK.
    fn ok_times(&self, window: &Range<u64>) -> Vec<u64> {
        let all = self.operators.assessments.borrow();
        let ok = all
            .iter()
            .filter(|(at_ms, it)| window.contains(at_ms) && it.level() == Level::Ok);
        ok.map(|(at_ms, _)| *at_ms).collect()
    }

    fn judge(&mut self, checker: &'static str, message: String) {
        self.probes.violations.push(Violation {
            checker,
            at_ms: self.cluster.now_ms,
            message,
        });
    }

    /// In liveness mode, sends the probes and status requests that are due.
    pub(super) fn send_probes(&mut self) {
        let now_ms = self.cluster.now_ms;
        if !self.probes.are_enabled || !now_ms.is_multiple_of(PROBE_MS) {
            return;
        }
        while let Some(probe) = self.probes.all.get(self.probes.decided)
            && probe.sent_ms + PATIENCE_MS <= now_ms
        {
            if !probe.is_served {
                self.outages
                    .note_failure(probe.host, probe.sent_ms, PROBE_MS);
            }
            self.probes.decided += 1;
        }
        for host in 0..self.cluster.shape.hosts.len() {
            let serial = u16::try_from(self.probes.all.len()).unwrap_or(0);
            let client = (configuration::prober(serial), FIRST_PORT + serial);
            let segment = Segment {
                client,
                host,
                flags: SYN,
                sequence: 0,
            };
            let mut is_served = false;
            match self.router.next_hop(&self.cluster, segment) {
                Some(atm) if self.cluster.shape.hosts[host].is_floating => {
                    is_served =
                        self.cluster.uses_address(atm, vip(host)) && self.makes_round_trip(atm);
                }
                Some(atm) => self.send_to(atm, segment),
                None => {}
            }
            let next_hops = self.router.next_hops(&self.cluster, host);
            self.probes.all.push(Probe {
                host,
                sent_ms: now_ms,
                next_hops,
                is_served,
            });
        }
        let atm = usize::try_from(now_ms / STATUS_MS).unwrap_or(0) % self.cluster.atms.len();
        if now_ms.is_multiple_of(STATUS_MS) && !self.cluster.faults.has(Fault::Pause { atm }) {
            self.operators.request(atm, Request::Status);
        }
    }
}
