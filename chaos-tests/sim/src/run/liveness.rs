//! The liveness mode: injects one lasting fault, and records what clients and operators get. The
//! checkers of the lab's trials judge that history (P11, P13).
//!
//! A *probe* is a single connection attempt through the router. It is served if a reply arrives in
//! time from a server or, for a floating address, from an ATM's kernel.

use std::fmt;

use checkers::history::{self, Assessment, FaultStart, HARNESS, Lasting, Op};
use clap::ValueEnum;

use super::{MS, Violated, World};
use crate::checker::LIVENESS;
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
/// The time for which a fault stays after its bound, so that the history shows an overrun.
const WINDOW_MS: u64 = 3000;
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
    /// All probes, in the order of their ports.
    all: Vec<Probe>,
    /// The number of probes whose deadline has passed.
    decided: usize,
}

struct Probe {
    host: usize,
    sent_ms: u64,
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
}

impl World<'_> {
    pub(super) fn run_lasting_fault(&mut self, kind: Kind, victim: Victim) -> Result<(), Violated> {
        self.probes.are_enabled = true;
        // A small cluster always has this problem.
        let is_sound =
            |said: &Assessment| said.problems.iter().all(|it| it.0 == "KIND_TOO_FEW_ATMS");
        if !self.await_service(RECOVERY_MS, is_sound)? {
            return Err(self.fail(LIVENESS, "not healthy without any fault".to_owned()));
        }
        // Without a majority or a tie-breaker, the design sacrifices availability to keep P1.
        let shape = &self.cluster.shape;
        let has_successor = candidates(shape) > 1 && (shape.atms > 2 || shape.has_tie_breaker);
        let can_serve = kind != Kind::DeadServers && (kind.is_global() || has_successor);
        self.inject_lasting(kind, victim);
        let id = self.hold(kind, format!("the {victim} ATM"), FAULT_BOUND_MS, can_serve)?;
        self.crash_each()?;
        self.heal();
        self.record(Op::FaultStop { id });
        self.await_service(RECOVERY_MS + WINDOW_MS, is_sound)
            .map(drop)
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

    /// Records the start of a fault, and runs beyond its bound. Returns the fault's number.
    fn hold(
        &mut self,
        kind: Kind,
        target: String,
        bound_ms: u64,
        can_serve: bool,
    ) -> Result<u64, Violated> {
        let (id, hosts) = (self.cluster.now_ms, 0..self.cluster.shape.hosts.len());
        let excused = hosts.filter(|_| !can_serve).map(|it| vip(it).to_string());
        self.record(Op::FaultStart(Box::new(FaultStart {
            id,
            fault: kind.to_string(),
            target,
            lasting: Some(Lasting {
                bound_ns: bound_ms * MS,
                excused: excused.collect(),
                notice_ns: Some(FAULT_BOUND_MS * MS),
                recovery_ns: Some(RECOVERY_MS * MS),
                enforced: Vec::new(),
            }),
            ..FaultStart::default()
        })));
        self.run_until(self.cluster.now_ms + bound_ms + WINDOW_MS + PATIENCE_MS)?;
        Ok(id)
    }

    /// Crashes each ATM in turn, the active one first, for as long as clients are served and the
    /// status promises a takeover. Each restarts before the next crash.
    fn crash_each(&mut self) -> Result<(), Violated> {
        let (first, atms) = (self.cluster.active().unwrap_or(0), self.cluster.atms.len());
        for atm in (first..first + atms).map(|atm| atm % atms) {
            let limit_ms = if atm == first { 0 } else { RECOVERY_MS };
            if !self.await_service(limit_ms, Assessment::promises_takeover)? {
                break;
            } else if self.cluster.atms[atm].starts_at.is_none() {
                self.inject(
                    Fault::Crash { atm },
                    CRASH_BOUND_MS + WINDOW_MS + PATIENCE_MS,
                );
                let id = self.hold(Kind::Crash, format!("atm{}", atm + 1), CRASH_BOUND_MS, true)?;
                self.record(Op::FaultStop { id });
            }
        }
        Ok(())
    }

    /// Runs until, for a whole window, no fault has ended, no probe has failed, and every status
    /// has been good. Returns false if that takes longer than `limit_ms`.
    fn await_service(
        &mut self,
        limit_ms: u64,
        is_good: fn(&Assessment) -> bool,
    ) -> Result<bool, Violated> {
        let end_ms = self.cluster.now_ms + limit_ms;
        while !self.is_steady(is_good) {
            if self.cluster.now_ms >= end_ms {
                return Ok(false);
            }
            self.run_until(self.cluster.now_ms + PROBE_MS)?;
        }
        Ok(true)
    }

    fn is_steady(&self, is_good: fn(&Assessment) -> bool) -> bool {
        let history = self.operators.history.borrow();
        let since_ns = self.cluster.now_ms.saturating_sub(WINDOW_MS) * MS;
        let mut has_status = false;
        for event in history.events.iter().rev() {
            if event.t_ns < since_ns {
                return has_status;
            } else if let Op::Assessment(said) = &event.op {
                if !is_good(said) {
                    break;
                }
                has_status = true;
            } else if event.kind == history::Kind::Fail || matches!(event.op, Op::FaultStop { .. })
            {
                break;
            }
        }
        false
    }

    fn record(&self, fact: Op) {
        self.operators
            .history
            .borrow_mut()
            .fact(self.cluster.now_ms * MS, fact);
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
            let kind = if probe.is_served {
                history::Kind::Ok
            } else {
                history::Kind::Fail
            };
            let sample = Op::Probe(history::Probe {
                probe: vip(probe.host).to_string(),
                latency_ns: PATIENCE_MS * MS,
            });
            let mut history = self.operators.history.borrow_mut();
            history.record(now_ms * MS, HARNESS, kind, sample);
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
            let hops = self.router.next_hops(&self.cluster, host).into_iter();
            self.record(Op::Route {
                address: vip(host).into(),
                hops: hops.map(|atm| format!("atm{}", atm + 1)).collect(),
            });
            self.probes.all.push(Probe {
                host,
                sent_ms: now_ms,
                is_served,
            });
        }
        let atm = usize::try_from(now_ms / STATUS_MS).unwrap_or(0) % self.cluster.atms.len();
        if now_ms.is_multiple_of(STATUS_MS) && !self.cluster.faults.has(Fault::Pause { atm }) {
            self.operators.request(atm, Request::Status);
        }
    }
}
