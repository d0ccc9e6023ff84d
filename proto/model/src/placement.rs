//! Chooses the ATM that holds each address group, and those that announce a shared one (ADR-0040).
//!
//! Invariant: these rules only express a wish. P1 rests on the leases and on the barrier of a move,
//! so a stale or missing report can misplace an address, but never duplicate it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use crate::Instant;
use crate::address_groups::AddressGroup;
use crate::ids::Epoch;
use crate::preemption::{self, Preemption};

/// An ATM with an open lease that has not been revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub name: String,
    /// The epoch of its node lease.
    pub lease: Epoch,
    pub is_active: bool,
    /// True if it is disabled or shutting down.
    pub is_leaving: bool,
    /// `None` if it has not replied.
    pub report: Option<Report>,
}

/// An ATM's own view of its fitness. An ATM or a check may be neither fit nor failed: it has just
/// started, or has just begun to fail.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub is_fit: bool,
    /// The reason why it cannot serve clients.
    pub failure: Option<String>,
    /// The names of the tracked checks that are up and have just passed.
    pub passing: BTreeSet<String>,
    /// The names of the tracked checks that are down.
    pub failing: BTreeSet<String>,
}

/// The reason for a move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    NoHolder,
    FollowsActive,
    Leaving,
    Failed(String),
    CheckFails(String),
    Preferred,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoHolder => f.write_str("there was no holder"),
            Self::FollowsActive => f.write_str("it is the active ATM"),
            Self::Leaving => f.write_str("the holder is disabled or shutting down"),
            Self::Failed(why) => write!(f, "the holder cannot serve clients: {why}"),
            Self::CheckFails(check) => write!(f, "the tracked check `{check}` fails on the holder"),
            Self::Preferred => f.write_str("it is preferred"),
        }
    }
}

/// The settings of `AtmPool` that placement follows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolOrder {
    /// The names of the ATMs, in the order of `AddAtm`.
    pub atms: Vec<String>,
    /// The delay of `Preempt`, if that is set.
    pub preempt: Option<Duration>,
}

/// The active ATM's memory of how long the preferred ATMs have been fit.
#[derive(Debug, Default)]
pub struct Placement {
    /// For each group's name, the record of each ATM that has held the group.
    preemptions: BTreeMap<String, BTreeMap<String, Preemption>>,
}

/// Whether an ATM stays, has no fault, and passes a group's checks. Greater is better.
type Rank = [bool; 3];

impl Candidate {
    /// Returns the rank that is certain. It applies to an ATM that would take addresses.
    fn proven(&self, group: &AddressGroup) -> Rank {
        let report = self.report.as_ref();
        let is_fit = report.is_some_and(|it| it.is_fit);
        let passes = report.is_some_and(|it| group.tracks.is_subset(&it.passing));
        [!self.is_leaving, is_fit, passes]
    }

    /// Returns the rank that has not been disproved. It applies to an ATM that has the addresses,
    /// so that a new check or a lost reply moves nothing.
    fn presumed(&self, group: &AddressGroup) -> Rank {
        let report = self.report.as_ref();
        let is_fit = report.is_none_or(|it| it.failure.is_none());
        let passes = report.is_none_or(|it| group.tracks.is_disjoint(&it.failing));
        [!self.is_leaving, is_fit, passes]
    }

    /// Returns true if this ATM is known to be able to serve `group`.
    #[must_use]
    pub fn is_fit_for(&self, group: &AddressGroup) -> bool {
        self.proven(group) == [true; 3]
    }

    /// Returns why this ATM should give up `group`.
    fn defect(&self, group: &AddressGroup) -> Option<Reason> {
        if self.is_leaving {
            return Some(Reason::Leaving);
        }
        let report = self.report.as_ref()?;
        let check = group.tracks.intersection(&report.failing).next();
        let check = check.cloned().map(Reason::CheckFails);
        report.failure.clone().map(Reason::Failed).or(check)
    }

    /// Returns true if this ATM should announce the shared `group`: unless it is leaving, or one of
    /// the `others` is known to serve it better. `does_now` is true if it announces already.
    #[must_use]
    pub fn announces(&self, group: &AddressGroup, does_now: bool, others: &[Self]) -> bool {
        let own = match does_now {
            true => self.presumed(group),
            false => self.proven(group),
        };
        !self.is_leaving && others.iter().all(|other| other.proven(group) <= own)
    }
}

impl Placement {
    /// Returns the ATM to which `group` should move, or `None` if it should stay. `holder` is the
    /// lease that holds the group or is about to. Call this periodically on the active ATM.
    pub fn choose<'a>(
        &mut self,
        group: &AddressGroup,
        holder: Option<Epoch>,
        candidates: &'a [Candidate],
        pool: &PoolOrder,
        now: Instant,
    ) -> Option<(&'a Candidate, Reason)> {
        let holder = candidates.iter().find(|it| Some(it.lease) == holder);
        if group.is_default() || group.is_shared {
            let active = candidates.iter().find(|it| it.is_active)?;
            // Any holder can keep house for a shared address, and a move would add orphans.
            let stays =
                holder.is_some_and(|it| it.is_active || (group.is_shared && !it.is_leaving));
            return (!stays).then_some((active, Reason::FollowsActive));
        }
        let rest = pool.atms.iter().filter(|name| !group.prefer.contains(name));
        let order: Vec<String> = group.prefer.iter().chain(rest).cloned().collect();
        let named = |name: &String| candidates.iter().find(|it| it.name == *name);
        // `max_by_key` returns the last ATM among equals.
        let listed = order.iter().rev().filter_map(named);
        let best = listed.max_by_key(|it| it.proven(group))?;
        let records = self.preemptions.entry(group.name().to_owned()).or_default();
        records.retain(|name, _| pool.atms.contains(name));
        for (name, record) in records.iter_mut() {
            if holder.is_none_or(|holder| holder.name != *name) {
                record.restart_delays();
            }
        }
        let Some(holder) = holder else {
            return Some((best, Reason::NoHolder));
        };
        if best.proven(group) > holder.presumed(group) {
            return Some((best, holder.defect(group)?));
        }
        // Without `Preempt`, only the ATMs of `prefer=` take addresses from a working holder.
        let mut preferred = preemption::preferred(&order, &holder.name).to_vec();
        preferred.retain(|name| pool.preempt.is_some() || group.prefer.contains(name));
        let fit = candidates.iter().filter(|it| it.is_fit_for(group));
        let fit: Vec<String> = fit.map(|it| it.name.clone()).collect();
        let record = records.entry(holder.name.clone()).or_default();
        let to = record.observe(&preferred, &fit, pool.preempt.unwrap_or_default(), now)?;
        Some((named(&to)?, Reason::Preferred))
    }

    /// Records that `to` has preempted `from` as the holder of `group`.
    pub fn record_preemption(&mut self, group: &AddressGroup, from: &str, to: &str, now: Instant) {
        let records = self.preemptions.get_mut(group.name());
        if let Some(record) = records.and_then(|records| records.get_mut(from)) {
            record.record_switchover(to.to_owned(), now);
        }
    }

    /// Forgets all but `groups`.
    pub fn retain(&mut self, groups: &[AddressGroup]) {
        let names: BTreeSet<&str> = groups.iter().map(AddressGroup::name).collect();
        self.preemptions
            .retain(|name, _| names.contains(name.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    fn group(prefer: &str) -> AddressGroup {
        AddressGroup {
            virtual_hosts: names("v"),
            prefer: names(prefer),
            tracks: names("t").into_iter().collect(),
            ..AddressGroup::default()
        }
    }

    /// Describes the ATMs `a`, `b` and `c`, of which `a` is active: `+` is fit, `c` fails the check,
    /// `n` has no verdict yet, `f` has a fault, `l` is leaving, `?` is silent and `-` has no lease.
    fn atms(states: &str) -> Vec<Candidate> {
        let check = |is_in: bool| names("t").into_iter().filter(|_| is_in).collect();
        let all = (1..).zip(names("abc")).zip(states.chars());
        let all = all.filter(|(_, state)| *state != '-');
        let atms = all.map(|((lease, name), state)| Candidate {
            name,
            lease: Epoch(lease),
            is_active: lease == 1,
            is_leaving: state == 'l',
            report: (state != '?').then(|| Report {
                is_fit: state != 'f',
                failure: (state == 'f').then(String::new),
                passing: check(!"cn".contains(state)),
                failing: check(state == 'c'),
            }),
        });
        atms.collect()
    }

    struct Rig(Placement, AddressGroup, Option<Duration>);

    impl Rig {
        /// Returns the holder after one decision.
        fn step(&mut self, holder: &str, states: &str, second: u64) -> String {
            let Self(placement, group, preempt) = self;
            let pool = PoolOrder {
                atms: names("abc"),
                preempt: *preempt,
            };
            let (atms, now) = (atms(states), Instant::BOOT + Duration::from_secs(second));
            let lease = atms.iter().find(|it| it.name == holder).map(|it| it.lease);
            let Some((to, why)) = placement.choose(group, lease, &atms, &pool, now) else {
                return holder.to_owned();
            };
            if why == Reason::Preferred {
                placement.record_preemption(group, holder, &to.name, now);
            }
            to.name.clone()
        }
    }

    #[test]
    fn a_group_moves_only_to_an_atm_that_is_known_to_be_better() {
        for (prefer, holder, states, next) in [
            ("cb", "a", "+++", "c"),
            ("cb", "a", "++n", "b"),
            ("cb", "c", "++-", "b"),
            ("cb", "c", "+c-", "a"),
            ("cb", "c", "cc-", "b"),
            ("c", "b", "++c", "b"),
            ("", "b", "+++", "b"),
            ("", "b", "+c+", "a"),
            ("", "b", "+n+", "b"),
            ("", "b", "+?+", "b"),
            ("", "b", "nc?", "b"),
            ("", "b", "ccf", "b"),
            ("", "b", "cf?", "a"),
            ("b", "b", "fl?", "a"),
            ("b", "b", "ll-", "b"),
        ] {
            let mut rig = Rig(Placement::default(), group(prefer), None);
            assert_eq!(
                rig.step(holder, states, 0),
                next,
                "{prefer} {holder} {states}"
            );
        }
    }

    #[test]
    fn the_default_group_follows_the_active_atm_and_a_shared_one_keeps_its_holder() {
        let mut rig = Rig(Placement::default(), AddressGroup::default(), None);
        assert_eq!(rig.step("b", "f++", 0), "a");
        rig.1.is_shared = true;
        assert_eq!(rig.step("b", "+f+", 0), "b");
        assert_eq!(rig.step("b", "+l+", 0), "a");
    }

    #[test]
    fn preempt_delays_the_return_but_not_a_failover() {
        let mut rig = Rig(
            Placement::default(),
            group(""),
            Some(Duration::from_secs(5)),
        );
        assert_eq!(rig.step("a", "c++", 0), "b");
        assert_eq!(rig.step("b", "+++", 1), "b");
        assert_eq!(rig.step("b", "+++", 5), "b");
        assert_eq!(rig.step("b", "+++", 6), "a");
    }

    #[test]
    fn an_atm_whose_check_fails_whenever_it_holds_the_group_waits_longer_each_time() {
        let mut rig = Rig(Placement::default(), group("bc"), None);
        let (mut holder, mut taken) = ("c".to_owned(), Vec::new());
        for second in 0..60 {
            let states = if holder == "b" { "+c+" } else { "+++" };
            holder = rig.step(&holder, states, second);
            taken.extend((holder == "b").then_some(second));
        }
        assert_eq!(taken, [0, 2, 14, 36]);
    }

    #[test]
    fn a_shared_group_is_announced_by_the_best_atms() {
        for (states, does_now, announcing) in [
            ("+++", false, "abc"),
            ("+cf", true, "a"),
            ("+ln", true, "ac"),
            ("+ln", false, "a"),
            ("ffl", true, "ab"),
            ("c--", false, "a"),
        ] {
            let atms = atms(states);
            let found = atms
                .iter()
                .filter(|it| it.announces(&group(""), does_now, &atms));
            let found: String = found.map(|it| it.name.as_str()).collect();
            assert_eq!(found, announcing, "{states}");
        }
    }
}
