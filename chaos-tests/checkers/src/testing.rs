//! Hand-written histories.

use std::net::Ipv4Addr;
use std::ops::Range;

use super::{Checker, Outcome, check_all};
use crate::history::{ActivePeriod, Event, FaultStart, HARNESS, Kind, Lasting, Lease, Op, Probe};

/// A millisecond, in nanoseconds.
pub const MS: u64 = 1_000_000;
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);

/// A builder for histories.
#[derive(Clone, Default)]
pub struct History {
    events: Vec<Event>,
}

impl History {
    pub fn event(mut self, t_ns: u64, process: u64, kind: Kind, op: Op) -> Self {
        self.events.push(Event {
            t_ns,
            process,
            kind,
            op,
        });
        self
    }

    pub fn fact(self, t_ns: u64, op: Op) -> Self {
        self.event(t_ns, HARNESS, Kind::Info, op)
    }

    pub fn facts(self, ops: impl IntoIterator<Item = (u64, Op)>) -> Self {
        ops.into_iter()
            .fold(self, |history, (t_ns, op)| history.fact(t_ns, op))
    }

    /// Adds a probe every 50 ms throughout the range `ms`.
    pub fn probes(self, name: &str, ms: Range<u64>, is_answered: impl Fn(u64) -> bool) -> Self {
        ms.step_by(50).fold(self, |history, at| {
            let probe = Op::Probe(Probe {
                probe: name.to_owned(),
                latency_ns: 0,
            });
            let kind = if is_answered(at) {
                Kind::Ok
            } else {
                Kind::Fail
            };
            history.event(at * MS, HARNESS, kind, probe)
        })
    }

    /// Adds a fault on atm1 that spans the time range `ms`.
    pub fn fault(self, id: u64, name: &str, ms: Range<u64>) -> Self {
        self.span(id, name, ms, None)
    }

    /// Adds a lasting fault on atm1 that may cause at most ten seconds of outage.
    pub fn lasting(self, id: u64, name: &str, ms: Range<u64>, excused: &[&str]) -> Self {
        let lasting = Lasting {
            bound_ns: 10_000 * MS,
            excused: excused.iter().map(|&probe| probe.to_owned()).collect(),
            ..Lasting::default()
        };
        self.span(id, name, ms, Some(lasting))
    }

    /// Adds a fault on atm1.
    pub fn span(self, id: u64, name: &str, ms: Range<u64>, lasting: Option<Lasting>) -> Self {
        let start = FaultStart {
            id,
            fault: name.to_owned(),
            target: "atm1".to_owned(),
            lasting,
            ..FaultStart::default()
        };
        self.fact(ms.start * MS, Op::FaultStart(Box::new(start)))
            .fact(ms.end * MS, Op::FaultStop { id })
    }

    pub fn build(&self) -> crate::history::History {
        crate::history::History {
            events: self.events.clone(),
        }
    }
}

/// Returns the outcome and the findings of `checker` for `history`.
pub fn judged(checker: Checker, history: &History) -> (Outcome, Vec<String>) {
    let verdicts = check_all(&history.build());
    let verdict = verdicts
        .by_checker(checker)
        .expect("every checker has a verdict")
        .clone();
    let findings = verdict.findings.into_iter().map(|finding| finding.what);
    (verdict.outcome, findings.collect())
}

pub fn period(atm: &str, first_ns: u64, last_ns: u64) -> Op {
    Op::ActivePeriod(Box::new(ActivePeriod {
        vip: VIP,
        atm: atm.to_owned(),
        first_ns,
        last_ns,
        frames: 9,
    }))
}

pub fn lease(atm: &str, epoch: u64, from_ns: u64, until_ns: u64) -> Op {
    Op::Lease(Lease {
        atm: atm.to_owned(),
        epoch,
        from_ns,
        until_ns,
        revoked_ns: None,
    })
}
