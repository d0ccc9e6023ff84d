//! Checks P1 from the capture: at most one ATM sends for a VIP at any time.
//! `split_brains` finds the candidates.
//!
//! The capture alone cannot distinguish an ATM that quickly regains the VIP from two ATMs that
//! announce alternately. The ATMs' leases, if known, resolve this ambiguity.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use super::CLOCK_TOLERANCE_NS;
use super::leases::leases;
use super::verdict::{Checker, Findings, Outcome, Verdict, seconds};
use crate::history::{ActivePeriod, Event, Evidence, FrameKind as Kind, Lease, Op, SplitBrain};

/// Checks all active periods and split brains in `events`.
pub fn check(events: &[Event]) -> Verdict {
    let mut findings = Findings::default();
    let mut holes = Vec::new();
    let (mut frames, mut observations) = (0, 0_u64);
    let mut contradictions = Vec::new();
    let mut periods = Vec::new();
    for event in events {
        if let Op::SplitBrain(found) = &event.op {
            contradictions.push((event.t_ns, found.as_ref()));
        } else if let Op::ActivePeriod(period) = &event.op {
            periods.push(period.as_ref());
        } else if let Op::Observation(seen) = event.op {
            observations += 1;
            frames += seen.frames;
            if seen.overflow > 0 || seen.missed > 0 || !seen.complete {
                let end = if seen.complete {
                    ""
                } else {
                    ", and its end marker never arrived"
                };
                holes.push(format!(
                    "the observation up to {} has holes: {} frames missed, {} not kept{end}",
                    seconds(event.t_ns),
                    seen.missed,
                    seen.overflow
                ));
            }
        }
    }
    if observations == 0 && periods.is_empty() && contradictions.is_empty() {
        return Verdict::nothing(Checker::SingleOwner);
    }
    contradictions.sort_by_key(|(t_ns, _)| *t_ns);
    let known: Vec<_> = leases(events).collect();
    let mut proved = 0_u64;
    for (t_ns, found) in contradictions {
        if quick_failover(t_ns, found, &known) || unannounced_owner(t_ns, found, &known) {
            proved += 1;
            continue;
        }
        let SplitBrain {
            vip,
            owner,
            other,
            how,
        } = found;
        let did = match how {
            Evidence::Sent(kind) => words(*kind).to_owned(),
            Evidence::Alternated(ns) => format!("took it back after {} us", ns / 1000),
        };
        findings.add(
            format!(
                "{other} acted as owner of {vip}, which {owner} held, at {}: {did}",
                seconds(t_ns)
            ),
            [(t_ns, format!("{other} {did}"))],
        );
    }
    overlapping(periods, &mut findings);
    let summary = format!(
        "{frames} frames in {observations} observations, {proved} takeovers proved by leases"
    );
    let broken = !findings.is_empty();
    let mut verdict = findings.verdict(Checker::SingleOwner, summary);
    if !broken && !holes.is_empty() {
        verdict.outcome = Outcome::Invalid(holes.join("; "));
    }
    verdict
}

/// Returns whether `found` is a legitimate quick return of the VIP. The sender must hold a lease
/// acquired after it lost the VIP, and the lease in between must have ended first.
fn quick_failover(t_ns: u64, found: &SplitBrain, leases: &[&Lease]) -> bool {
    let Evidence::Alternated(away_ns) = found.how else {
        return false;
    };
    let lost_ns = t_ns.saturating_sub(away_ns);
    let returned = leases.iter().filter(|lease| {
        lease.atm == found.other
            && lease.from_ns > lost_ns
            && lease.from_ns <= t_ns.saturating_add(CLOCK_TOLERANCE_NS)
            && lease.end_ns().saturating_add(CLOCK_TOLERANCE_NS) >= t_ns
    });
    returned.into_iter().any(|returned| {
        leases.iter().any(|between| {
            between.atm == found.owner
                && between.epoch < returned.epoch
                && between.end_ns() > lost_ns
                && between.end_ns() <= returned.from_ns
        })
    })
}

/// Returns whether `found` is a frame from the kernel of the only ATM with a lease. A lease can
/// lapse before its floating addresses are announced, and the capture then shows no takeover.
fn unannounced_owner(t_ns: u64, found: &SplitBrain, leases: &[&Lease]) -> bool {
    let Evidence::Sent(Kind::Sourced | Kind::ArpRequest | Kind::ArpReply) = found.how else {
        return false;
    };
    let valid = leases
        .iter()
        .filter(|it| (it.from_ns..it.end_ns()).contains(&t_ns));
    let mut owners = valid.map(|lease| &lease.atm).peekable();
    owners.peek().is_some() && owners.all(|atm| *atm == found.other)
}

/// Reports overlapping periods. These can come only from different observations.
fn overlapping(mut periods: Vec<&ActivePeriod>, findings: &mut Findings) {
    periods.sort_by_key(|period| (period.first_ns, period.last_ns));
    let mut latest: BTreeMap<Ipv4Addr, &ActivePeriod> = BTreeMap::new();
    for period in periods {
        let before = *latest.entry(period.vip).or_insert(period);
        if before.atm != period.atm && before.last_ns > period.first_ns {
            findings.add(
                format!(
                    "{} and {} were active for {} at the same time, from {} on",
                    before.atm,
                    period.atm,
                    period.vip,
                    seconds(period.first_ns)
                ),
                [describe(before), describe(period)],
            );
        }
        if period.last_ns >= before.last_ns {
            latest.insert(period.vip, period);
        }
    }
}

fn describe(period: &ActivePeriod) -> (u64, String) {
    (
        period.first_ns,
        format!("{} is active until {}", period.atm, seconds(period.last_ns)),
    )
}

fn words(kind: Kind) -> &'static str {
    match kind {
        Kind::GratuitousArp => "sent gratuitous ARP",
        Kind::ArpReply => "answered ARP",
        Kind::ArpRequest => "sent an ARP request from the VIP",
        Kind::Tunnelled => "forwarded a packet by tunnel",
        Kind::Direct => "forwarded a packet directly",
        Kind::Sourced => "sent a packet from the floating address",
        Kind::Relayed => "relayed a packet",
    }
}

#[cfg(test)]
mod tests {
    use Outcome::{Holds, Invalid, NothingToCheck, Violated};

    use super::*;
    use crate::history::Observation;
    use crate::testing::{History, VIP, judged, lease, period};

    fn observation(missed: u64) -> Op {
        Op::Observation(Observation {
            frames: 1000,
            overflow: 0,
            missed,
            complete: true,
        })
    }

    #[test]
    fn single_owner_at_a_time_is_accepted() {
        let observed = History::default()
            .fact(9, observation(0))
            .fact(9, period("a", 0, 5))
            .fact(9, period("b", 5, 9));
        assert_eq!(judged(Checker::SingleOwner, &observed), (Holds, vec![]));
        assert_eq!(
            judged(Checker::SingleOwner, &History::default()).0,
            NothingToCheck
        );
    }

    #[test]
    fn split_brains_are_found() {
        let found = SplitBrain {
            vip: VIP,
            owner: "b".to_owned(),
            other: "a".to_owned(),
            how: Evidence::Sent(Kind::Tunnelled),
        };
        let observed = History::default()
            .fact(9, observation(0))
            .fact(7, Op::SplitBrain(Box::new(found.clone())));
        // A split brain is a violation even in an incomplete capture.
        let with_holes = History::default()
            .fact(9, observation(4))
            .fact(7, Op::SplitBrain(Box::new(found)));
        let apart = History::default()
            .fact(9, period("a", 0, 6))
            .fact(9, period("b", 5, 9));
        let inside = History::default().facts([
            (9, period("a", 0, 9)),
            (9, period("a", 1, 2)),
            (9, period("b", 5, 6)),
        ]);
        for history in [observed, with_holes, apart, inside] {
            let (outcome, found) = judged(Checker::SingleOwner, &history);
            assert_eq!((outcome, found.len()), (Violated, 1), "{found:?}");
        }
    }

    /// ATM `a` owns the VIP, `b` takes it at 10 ms, and `a` takes it back at 80 ms. The leases
    /// decide the verdict.
    #[test]
    fn a_quick_return_is_judged_by_the_leases() {
        const MS: u64 = 1_000_000;
        let returned = SplitBrain {
            vip: VIP,
            owner: "b".to_owned(),
            other: "a".to_owned(),
            how: Evidence::Alternated(70 * MS),
        };
        let wire = History::default()
            .fact(90 * MS, observation(0))
            .fact(80 * MS, Op::SplitBrain(Box::new(returned)));
        let failover = |a_again: u64, b_until: u64| {
            wire.clone().facts([
                (0, lease("a", 1, 0, 8 * MS)),
                (9 * MS, lease("b", 2, 9 * MS, b_until)),
                (a_again, lease("a", 3, a_again, 200 * MS)),
            ])
        };
        for (what, history, outcome) in [
            ("no leases are known", wire.clone(), Violated),
            ("one after the other", failover(79 * MS, 60 * MS), Holds),
            ("b had not ended", failover(79 * MS, 79 * MS + 1), Violated),
            (
                "a sent before its lease",
                failover(82 * MS, 60 * MS),
                Violated,
            ),
            (
                "a never stopped",
                wire.clone().facts([
                    (0, lease("a", 1, 0, 200 * MS)),
                    (9 * MS, lease("b", 2, 9 * MS, 60 * MS)),
                ]),
                Violated,
            ),
        ] {
            let (found, findings) = judged(Checker::SingleOwner, &history);
            assert_eq!(found, outcome, "{what}: {findings:?}");
        }
    }

    #[test]
    fn an_unannounced_frame_of_a_kernel_needs_the_only_lease() {
        for (kind, leases, outcome) in [
            (Kind::ArpRequest, &[("b", 0, 4), ("a", 5, 8)][..], Holds),
            (Kind::ArpRequest, &[("b", 0, 4), ("a", 5, 7)], Violated),
            (Kind::ArpRequest, &[("b", 0, 8), ("a", 5, 8)], Violated),
            (Kind::Tunnelled, &[("b", 0, 4), ("a", 5, 8)], Violated),
        ] {
            let found = SplitBrain {
                vip: VIP,
                owner: "b".to_owned(),
                other: "a".to_owned(),
                how: Evidence::Sent(kind),
            };
            let held = leases
                .iter()
                .map(|&(atm, from, to)| (from, lease(atm, from, from, to)));
            let history = History::default()
                .fact(9, observation(0))
                .fact(7, Op::SplitBrain(Box::new(found)))
                .facts(held);
            let judgement = judged(Checker::SingleOwner, &history);
            assert_eq!(judgement.0, outcome, "{kind:?}, {leases:?}");
        }
    }

    #[test]
    fn holes_prove_nothing() {
        let history = History::default().fact(9, observation(4));
        assert!(matches!(
            judged(Checker::SingleOwner, &history).0,
            Invalid(_)
        ));
    }
}
