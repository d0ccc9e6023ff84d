//! Checks that each epoch has one owner and one log index, and that epochs increase with the log
//! index and over time.

use std::collections::{BTreeMap, BTreeSet};

use super::leases::leases;
use super::verdict::{Checker, Findings, Verdict, seconds};
use crate::history::{Event, Op};

#[derive(Clone, Copy)]
struct Known<'a> {
    atm: &'a str,
    index: u64,
    t_ns: u64,
    source: &'a str,
}

pub(super) fn check(events: &[Event]) -> Verdict {
    let mut findings = Findings::default();
    let mut known: BTreeMap<u64, Known<'_>> = BTreeMap::new();
    let mut begun_alone = BTreeSet::new();
    for event in events {
        let (epoch, atm, index, source) = if let Op::Epoch {
            epoch,
            atm,
            index,
            seen_by,
            alone,
        } = &event.op
        {
            begun_alone.extend(alone.then_some(*epoch));
            (*epoch, atm, *index, seen_by)
        } else if let Op::Ownership(ownership) = &event.op {
            (
                ownership.epoch,
                &ownership.atm,
                ownership.index,
                &ownership.atm,
            )
        } else {
            continue;
        };
        let this = Known {
            atm,
            index,
            t_ns: event.t_ns,
            source,
        };
        let first = *known.entry(epoch).or_insert(this);
        if (first.atm, first.index) != (this.atm, this.index) {
            findings.add(
                format!(
                    "epoch {epoch} is two ownerships: of {} at index {} and of {} at index {}",
                    first.atm, first.index, this.atm, this.index
                ),
                [describe_epoch(epoch, &first), describe_epoch(epoch, &this)],
            );
        }
    }
    let held = held_from(events, &begun_alone);
    if known.is_empty() && held.is_empty() {
        return Verdict::nothing(Checker::Epochs);
    }
    let logged = known.iter().filter(|(it, _)| !begun_alone.contains(*it));
    for ((epoch, this), (later, that)) in logged.clone().zip(logged.skip(1)) {
        if this.index >= that.index {
            findings.add(
                format!(
                    "epoch {later} begins at index {}, not behind epoch {epoch} at index {}",
                    that.index, this.index
                ),
                [describe_epoch(*epoch, this), describe_epoch(*later, that)],
            );
        }
    }
    let owner = |epoch: u64| known.get(&epoch).map(|known| known.atm);
    for (&(epoch, atm), &from) in &held {
        if let Some(rightful) = owner(epoch).filter(|rightful| *rightful != atm) {
            findings.add(
                format!("{atm} was active in epoch {epoch}, which is {rightful}'s"),
                [(from, format!("{atm} active in epoch {epoch}"))],
            );
        }
    }
    for ((&(epoch, atm), &from), (&(later, other), &after)) in held.iter().zip(held.iter().skip(1))
    {
        if epoch == later {
            findings.add(
                format!("epoch {epoch} was held by {atm} and by {other}"),
                [
                    (from, format!("{atm} active in epoch {epoch}")),
                    (after, format!("{other} active in epoch {epoch}")),
                ],
            );
        } else if from >= after {
            findings.add(
                format!(
                    "epoch {later} was active at {}, before the earlier epoch {epoch} at {}",
                    seconds(after),
                    seconds(from)
                ),
                [
                    (from, format!("{atm} active in epoch {epoch}")),
                    (after, format!("{other} active in epoch {later}")),
                ],
            );
        }
    }
    let summary = format!(
        "{} epochs, {} of them held",
        known.len().max(held.len()),
        held.len()
    );
    findings.verdict(Checker::Epochs, summary)
}

/// Returns when each ATM reported becoming active in each epoch. An epoch in `begun_alone` counts
/// only with a lease, because its ATM prepares it before it probes, and may then give up.
fn held_from<'a>(
    events: &'a [Event],
    begun_alone: &BTreeSet<u64>,
) -> BTreeMap<(u64, &'a str), u64> {
    let mut held: BTreeMap<(u64, &str), u64> = BTreeMap::new();
    let leases = leases(events)
        .filter(|lease| lease.from_ns < lease.end_ns())
        .map(|lease| (lease.epoch, lease.atm.as_str(), lease.from_ns));
    let claims = events.iter().filter_map(|event| {
        if let Op::Ownership(ownership) = &event.op {
            Some((
                ownership.epoch,
                ownership.atm.as_str(),
                ownership.claimed_ns?,
            ))
        } else {
            None
        }
    });
    let claims = claims.filter(|(epoch, ..)| !begun_alone.contains(epoch));
    for (epoch, atm, from) in leases.chain(claims) {
        let first = held.entry((epoch, atm)).or_insert(from);
        *first = from.min(*first);
    }
    held
}

fn describe_epoch(epoch: u64, known: &Known<'_>) -> (u64, String) {
    let Known {
        atm,
        index,
        t_ns,
        source,
    } = known;
    (
        *t_ns,
        format!("{source} says: epoch {epoch} is {atm}'s, index {index}"),
    )
}

#[cfg(test)]
mod tests {
    use super::super::Outcome;
    use super::*;
    use crate::history::Ownership;
    use crate::testing::{self, History, judged};

    fn epoch(epoch: u64, atm: &str, index: u64, seen_by: &str) -> Op {
        Op::Epoch {
            epoch,
            atm: atm.to_owned(),
            index,
            seen_by: seen_by.to_owned(),
            alone: false,
        }
    }

    fn lease(epoch: u64, atm: &str, from_ns: u64) -> Op {
        testing::lease(atm, epoch, from_ns, from_ns + 1)
    }

    fn ownership(epoch: u64, atm: &str, index: u64, claimed_ns: Option<u64>) -> Op {
        Op::Ownership(Box::new(Ownership {
            atm: atm.to_owned(),
            epoch,
            index,
            applied_ns: 0,
            table_index: index,
            table_ns: 0,
            claimed_ns,
        }))
    }

    fn judge(ops: Vec<Op>) -> (Outcome, Vec<String>) {
        judged(Checker::Epochs, &History::default().facts((1..).zip(ops)))
    }

    #[test]
    fn growing_epochs_are_accepted() {
        let ops = vec![
            epoch(1, "a", 10, "a"),
            epoch(2, "b", 20, "b"),
            // A lagging ATM reports epoch 1 late.
            epoch(1, "a", 10, "c"),
            ownership(3, "a", 30, Some(500)),
            // This epoch began, but its ATM never acquired the lease.
            ownership(4, "b", 40, None),
            ownership(5, "a", 50, Some(700)),
            // An epoch that began without a quorum has no entry of its own.
            Op::Epoch {
                epoch: 6,
                atm: "b".to_owned(),
                index: 50,
                seen_by: "b".to_owned(),
                alone: true,
            },
            ownership(6, "b", 50, Some(600)),
            lease(3, "a", 500),
            lease(3, "a", 550),
            lease(5, "a", 710),
        ];
        assert_eq!(judge(ops), (Outcome::Holds, vec![]));
        assert_eq!(judge(vec![]).0, Outcome::NothingToCheck);
    }

    #[test]
    fn every_kind_of_wrong_epoch_is_found() {
        for (ops, word) in [
            (
                vec![epoch(1, "a", 10, "a"), epoch(1, "b", 10, "b")],
                "two ownerships",
            ),
            (
                vec![epoch(1, "a", 10, "a"), ownership(1, "a", 11, None)],
                "two ownerships",
            ),
            (
                vec![epoch(1, "a", 10, "a"), epoch(2, "b", 10, "a")],
                "not behind epoch 1",
            ),
            (
                vec![epoch(2, "a", 10, "a"), epoch(1, "b", 20, "a")],
                "not behind epoch 1",
            ),
            (
                vec![lease(1, "a", 500), lease(1, "b", 600)],
                "held by a and by b",
            ),
            (
                vec![lease(2, "b", 500), lease(1, "a", 600)],
                "before the earlier epoch 1",
            ),
            (
                vec![epoch(1, "a", 10, "a"), lease(1, "b", 600)],
                "which is a's",
            ),
        ] {
            let (outcome, found) = judge(ops);
            assert_eq!((outcome, found.len()), (Outcome::Violated, 1), "{found:?}");
            assert!(found[0].contains(word), "{found:?}");
        }
    }
}
