//! Checks P3: a new active ATM sends only after it has applied its BeginEpoch, and so all earlier
//! entries, and has installed them in its forwarding table.
//!
//! Each ownership's timeline is compared with the start of its lease and with the captured active
//! periods. To match a period to an epoch, take the newest epoch that another ATM had claimed by
//! then, and find the sender's next epoch. If an epoch in between is not known to belong to another
//! ATM, the period counts as unproved.

use std::collections::BTreeMap;

use super::CLOCK_TOLERANCE_NS;
use super::leases::leases;
use super::verdict::{Checker, Findings, Verdict, millis};
use crate::history::{ActivePeriod, Event, Op, Ownership};

/// Checks the start of every ownership in `events`.
pub(super) fn check(events: &[Event]) -> Verdict {
    let known = Known::among(events);
    if known.failover.is_empty() {
        return Verdict::nothing(Checker::CatchUpBarrier);
    }
    let mut gate = Gate {
        known: &known,
        findings: Findings::default(),
        proved: 0,
        unproved: 0,
    };
    for ownership in known.failover.values() {
        if ownership.table_index < ownership.index && ownership.claimed_ns.is_some() {
            gate.findings.add(
                format!(
                    "{} claimed epoch {} with a table of index {}, its BeginEpoch is {}",
                    ownership.atm, ownership.epoch, ownership.table_index, ownership.index
                ),
                timeline(ownership),
            );
        }
        // These times come from one clock, so no tolerance applies.
        gate.compare(ownership, "began its lease", ownership.claimed_ns, 0);
    }
    for (&(epoch, atm), &from) in &lease_begins(events) {
        match known.ownership(epoch, atm) {
            Some(ownership) => gate.compare(ownership, "held the lease", Some(from), 0),
            None => gate.unproved += 1,
        }
    }
    for event in events {
        let Op::ActivePeriod(period) = &event.op else {
            continue;
        };
        match known.belongs_to(period) {
            Some(ownership) => gate.compare(
                ownership,
                "was heard",
                Some(period.first_ns),
                CLOCK_TOLERANCE_NS,
            ),
            None => gate.unproved += 1,
        }
    }
    let summary = format!(
        "{} ownerships, {} begins compared, {} without a timeline",
        known.failover.len(),
        gate.proved,
        gate.unproved
    );
    gate.findings.verdict(Checker::CatchUpBarrier, summary)
}

struct Known<'a> {
    /// Timelines, by epoch and ATM.
    failover: BTreeMap<(u64, &'a str), &'a Ownership>,
    owners: BTreeMap<u64, &'a str>,
    /// The time at which each epoch became active.
    claims: Vec<(u64, u64, &'a str)>,
}

struct Gate<'a> {
    known: &'a Known<'a>,
    findings: Findings,
    proved: u64,
    unproved: u64,
}

impl Gate<'_> {
    fn compare(&mut self, ownership: &Ownership, what: &str, at: Option<u64>, tolerance: u64) {
        let Some(at) = at else { return };
        debug_assert!(
            self.known
                .ownership(ownership.epoch, &ownership.atm)
                .is_some()
        );
        self.proved += 1;
        let gates = [
            ("applied its BeginEpoch", ownership.applied_ns),
            ("its table held it", ownership.table_ns),
        ];
        for (gate, open) in gates {
            let early = open.saturating_sub(at);
            if early > tolerance {
                let moments = timeline(ownership)
                    .into_iter()
                    .chain([(at, format!("{} {what}", ownership.atm))]);
                self.findings.add(
                    format!(
                        "{} {what} in epoch {} {} before {gate}",
                        ownership.atm,
                        ownership.epoch,
                        millis(early)
                    ),
                    moments,
                );
            }
        }
    }
}

impl<'a> Known<'a> {
    fn among(events: &'a [Event]) -> Self {
        let mut known = Self {
            failover: BTreeMap::new(),
            owners: BTreeMap::new(),
            claims: Vec::new(),
        };
        for event in events {
            if let Op::Ownership(ownership) = &event.op {
                known.owners.insert(ownership.epoch, &ownership.atm);
                let key = (ownership.epoch, ownership.atm.as_str());
                // A timeline is read repeatedly, and later reads are more complete.
                known.failover.insert(key, ownership);
                let begins = ownership.claimed_ns.into_iter();
                known
                    .claims
                    .extend(begins.map(|at| (at, ownership.epoch, ownership.atm.as_str())));
            } else if let Op::Epoch { epoch, atm, .. } = &event.op {
                known.owners.insert(*epoch, atm);
            }
        }
        let begins = lease_begins(events);
        known
            .claims
            .extend(begins.iter().map(|(&(epoch, atm), &at)| (at, epoch, atm)));
        known
    }

    fn ownership(&self, epoch: u64, atm: &str) -> Option<&'a Ownership> {
        self.failover.get(&(epoch, atm)).copied()
    }

    /// Returns the ownership in which `period` started, or `None` if it cannot be determined.
    fn belongs_to(&self, period: &ActivePeriod) -> Option<&'a Ownership> {
        let others = self
            .claims
            .iter()
            .filter(|(at, _, atm)| *at <= period.first_ns && *atm != period.atm)
            .map(|(_, epoch, _)| *epoch);
        // Epochs start at 1.
        let past = others.max().unwrap_or(0);
        let mut next = past;
        loop {
            next += 1;
            if *self.owners.get(&next)? == period.atm {
                return self.ownership(next, &period.atm);
            }
        }
    }
}

/// Returns when each ATM first held the lease of each epoch.
fn lease_begins(events: &[Event]) -> BTreeMap<(u64, &str), u64> {
    let mut begins: BTreeMap<(u64, &str), u64> = BTreeMap::new();
    for lease in leases(events).filter(|lease| lease.from_ns < lease.end_ns()) {
        let first = begins
            .entry((lease.epoch, &lease.atm))
            .or_insert(lease.from_ns);
        *first = lease.from_ns.min(*first);
    }
    begins
}

fn timeline(ownership: &Ownership) -> Vec<(u64, String)> {
    let Ownership {
        atm,
        epoch,
        index,
        table_index,
        ..
    } = ownership;
    vec![
        (
            ownership.applied_ns,
            format!("{atm} applied BeginEpoch of {epoch} at index {index}"),
        ),
        (
            ownership.table_ns,
            format!("{atm}'s table held index {table_index}"),
        ),
    ]
}

#[cfg(test)]
mod tests {

    use super::super::Outcome;
    use super::*;
    use crate::testing::{self, History, judged};

    const MS: u64 = 1_000_000;

    /// Returns an ownership applied at `applied`, installed in the table 10 ms later, and claimed
    /// 20 ms after `applied`.
    fn ownership(epoch: u64, atm: &str, applied: u64) -> Ownership {
        Ownership {
            atm: atm.to_owned(),
            epoch,
            index: epoch * 10,
            applied_ns: applied * MS,
            table_index: epoch * 10 + 1,
            table_ns: (applied + 10) * MS,
            claimed_ns: Some((applied + 20) * MS),
        }
    }

    fn fact(ownership: Ownership) -> Op {
        Op::Ownership(Box::new(ownership))
    }

    fn period(atm: &str, first: u64) -> Op {
        testing::period(atm, first * MS, (first + 1) * MS)
    }

    fn lease(atm: &str, epoch: u64, from: u64) -> Op {
        testing::lease(atm, epoch, from * MS, (from + 50) * MS)
    }

    fn judge(ops: Vec<Op>) -> (Outcome, Vec<String>) {
        judged(
            Checker::CatchUpBarrier,
            &History::default().facts((1..).zip(ops)),
        )
    }

    #[test]
    fn ownerships_that_wait_at_the_gate_are_accepted() {
        let sound = vec![
            fact(ownership(1, "a", 100)),
            fact(ownership(2, "b", 1000)),
            period("a", 121),
            period("b", 1021),
            period("a", 2121),
            lease("a", 1, 120),
            lease("b", 2, 1020),
            // Epoch 3 has no timeline, so it is not checked.
            Op::Epoch {
                epoch: 3,
                atm: "a".to_owned(),
                index: 30,
                seen_by: "b".to_owned(),
                alone: false,
            },
            lease("a", 3, 2120),
            fact(ownership(4, "b", 3000)),
            period("b", 3021),
            // This epoch began, but its ATM never sent a frame.
            fact(Ownership {
                table_index: 0,
                claimed_ns: None,
                ..ownership(5, "a", 4000)
            }),
        ];
        assert_eq!(judge(sound), (Outcome::Holds, vec![]));
        assert_eq!(judge(vec![period("a", 1)]).0, Outcome::NothingToCheck);
    }

    #[test]
    fn whoever_passes_the_gate_too_early_is_found() {
        let before = fact(ownership(1, "b", 10));
        for (ops, word) in [
            (
                vec![fact(Ownership {
                    claimed_ns: Some(1009 * MS),
                    ..ownership(2, "a", 1000)
                })],
                "a began its lease in epoch 2 1.000 ms before its table",
            ),
            (
                vec![fact(Ownership {
                    table_index: 19,
                    ..ownership(2, "a", 1000)
                })],
                "table of index 19",
            ),
            (
                vec![fact(ownership(2, "a", 1000)), lease("a", 2, 1009)],
                "held the lease in epoch 2 1.000 ms before its table",
            ),
            (
                vec![
                    before.clone(),
                    fact(ownership(2, "a", 1000)),
                    period("b", 31),
                    period("a", 1005),
                ],
                "a was heard in epoch 2 5.000 ms before its table",
            ),
            (
                vec![fact(ownership(1, "a", 1000)), period("a", 1005)],
                "a was heard in epoch 1 5.000 ms before its table",
            ),
        ] {
            let (outcome, found) = judge(ops);
            assert_eq!((outcome, found.len()), (Outcome::Violated, 1), "{found:?}");
            assert!(found[0].contains(word), "{found:?}");
        }
        // Sending before BeginEpoch violates both conditions.
        let early = vec![fact(ownership(1, "a", 1000)), period("a", 900)];
        assert_eq!(judge(early).1.len(), 2);
    }

    #[test]
    fn a_frame_that_may_belong_to_another_epoch_accuses_nobody() {
        // Epoch 2 is unknown, so it may belong to `a`, which would explain the period.
        let ops = vec![
            fact(ownership(1, "b", 10)),
            fact(ownership(3, "a", 1000)),
            period("b", 31),
            period("a", 500),
        ];
        assert_eq!(judge(ops), (Outcome::Holds, vec![]));
    }
}
