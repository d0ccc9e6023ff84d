//! Decides when to transfer an address group to a fitter or a preferred ATM
//! (docs/design/addresses.md). The default group is transferred by a switchover, and other groups
//! by a move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::Instant;
use model::ids::NodeId;
use model::state::address_groups::AddressGroup;

use super::rank::{Candidate, PoolOrder, rank};
use crate::damping::Damping;
use crate::preemption;
use crate::preemption::Preemption;

/// Grace period for the owner to detect its own recovery after a fault that affected all ATMs. An
/// ATM checks itself every 500 ms.
const RECOVERY_GRACE: Duration = Duration::from_millis(600);

/// Grace period for an owner that answers again to notice that its peer port is open. Its first
/// replies still report the fault, until it has queried the other ATMs and checked itself.
const PEER_PORT_GRACE: Duration = Duration::from_secs(3);

/// Replaces [`RECOVERY_GRACE`] for an owner that is only degraded. Loss and latency are measured
/// over several seconds, so the ATMs notice a recovery at different times.
const DEGRADED_GRACE: Duration = Duration::from_secs(15);

/// Minimum time from the end of a move to a preemption. Otherwise a brief fault would make two ATMs
/// announce an address within milliseconds, and a neighbour might keep the wrong MAC address.
const HOLD_DOWN: Duration = Duration::from_secs(1);

/// The reason for a move.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Reason {
    #[error("there was no owner")]
    NoOwner,
    #[error("the owner is disabled or shutting down")]
    Leaving,
    #[error("the owner cannot serve clients: {0}")]
    Failed(String),
    #[error("the owner is degraded: {0}")]
    Degraded(String),
    #[error("the tracked check `{0}` fails on the owner")]
    CheckFails(String),
    #[error("it is preferred")]
    Preferred,
}

impl Reason {
    /// Returns true if the owner could go on serving.
    pub(super) const fn is_voluntary(&self) -> bool {
        matches!(self, Self::Degraded(_) | Self::Preferred)
    }
}

/// The active ATM's record of how long the other ATMs have been fit.
#[derive(Debug, Default)]
pub(super) struct Placement {
    /// For each group's name, the record of each ATM that has owned the group.
    records: BTreeMap<String, BTreeMap<NodeId, Record>>,
    /// For each group's name, the end of its [`HOLD_DOWN`].
    held_until: BTreeMap<String, Instant>,
    damping: BTreeMap<String, Damping>,
}

#[derive(Debug, Default)]
struct Record {
    preemption: Preemption,
    /// True while the owner has a fault and no reachable ATM is fitter.
    is_stuck: bool,
    /// The time at which another ATM became fitter than a stuck owner.
    outranked_at: Option<Instant>,
    /// The last time at which the owner's fitness was unknown.
    silent_at: Option<Instant>,
}

impl Placement {
    /// Returns the ATM to which `group` should move, or `None` if it should stay. `owner` is the
    /// current owner, or the target of a pending move. Call this periodically on the active ATM.
    pub(super) fn choose<'a>(
        &mut self,
        group: &AddressGroup,
        owner: Option<NodeId>,
        candidates: &[Candidate<'a>],
        pool: &PoolOrder,
        now: Instant,
    ) -> Option<(Candidate<'a>, Reason)> {
        let found = candidates.iter().find(|it| Some(it.id) == owner);
        let may_move = found.is_none_or(|it| self.observe(group, it, now));
        let best = self.find_better(group, owner, candidates, pool, now);
        best.filter(|(_, why)| may_move || !why.is_voluntary())
    }

    /// Records the owner of `group`, and returns whether a voluntary move is allowed. Call this
    /// periodically on every ATM.
    pub(super) fn observe(
        &mut self,
        group: &AddressGroup,
        owner: &Candidate<'_>,
        now: Instant,
    ) -> bool {
        let damping = self.damping.entry(group.name().to_owned()).or_default();
        damping.observe(
            owner.id,
            owner.fitness.map(|it| it.degradations(group)),
            now,
        );
        damping.allows_move(now)
    }

    fn find_better<'a>(
        &mut self,
        group: &AddressGroup,
        owner: Option<NodeId>,
        candidates: &[Candidate<'a>],
        pool: &PoolOrder,
        now: Instant,
    ) -> Option<(Candidate<'a>, Reason)> {
        let ranked = rank(group, candidates, pool);
        let records = self.records.entry(group.name().to_owned()).or_default();
        let others = records.iter_mut().filter(|(id, _)| Some(**id) != owner);
        others.for_each(|(_, record)| record.restart_delays());
        let Some(owner) = ranked.iter().find(|it| Some(it.id) == owner) else {
            return Some((*ranked.first()?, Reason::NoOwner));
        };
        let record = records.entry(owner.id).or_default();
        if record.has_stale_fault(owner, now) {
            return None;
        }
        let defect = find_defect(owner, group);
        let better = ranked.iter().find(|it| it.outranks(owner, group, true));
        let has_reply = ranked
            .iter()
            .any(|it| it.id != owner.id && it.fitness.is_some());
        let is_stuck = defect.is_some() && better.is_none() && has_reply;
        let was_stuck = std::mem::replace(&mut record.is_stuck, is_stuck);
        if let Some(better) = better {
            if was_stuck {
                record.outranked_at = Some(now);
            }
            let grace = match defect {
                Some(Reason::Leaving) => Duration::ZERO,
                Some(Reason::Degraded(_)) => DEGRADED_GRACE,
                _ => RECOVERY_GRACE,
            };
            let is_due = record.outranked_at.is_none_or(|at| now >= at + grace);
            return is_due.then_some((*better, defect?));
        }
        // Without `Preempt`, only ATMs listed in `prefer=` may take addresses from a healthy owner.
        let mut preferred = preemption::preferred(&pool.for_group(group), owner.name).to_vec();
        preferred.retain(|name| pool.preempt.is_some() || group.prefer.contains(name));
        let is_as_fit =
            |it: &&Candidate<'_>| it.is_fit_for(group) && !owner.outranks(it, group, false);
        let fit = ranked.iter().filter(is_as_fit);
        let fit: Vec<String> = fit.map(|it| it.name.to_owned()).collect();
        let delay = pool.preempt.unwrap_or_default();
        let to = record.preemption.observe(&preferred, &fit, delay, now)?;
        if self
            .held_until
            .get(group.name())
            .is_some_and(|it| now < *it)
        {
            return None;
        }
        Some((*ranked.iter().find(|it| it.name == to)?, Reason::Preferred))
    }

    /// Restarts the [`HOLD_DOWN`] of `group`. Call this for as long as the group is moving.
    pub(super) fn hold_down(&mut self, group: &AddressGroup, now: Instant) {
        self.held_until
            .insert(group.name().to_owned(), now + HOLD_DOWN);
    }

    /// Records that the owner of the group named `group` has been preempted.
    pub(super) fn record_preemption(&mut self, group: &str) {
        self.damping
            .entry(group.to_owned())
            .or_default()
            .record_preemption();
    }

    /// Resets the fitness timers. Call this whenever [`Self::choose`] is not being polled.
    pub(super) fn restart_delays(&mut self) {
        let records = self.records.values_mut().flat_map(BTreeMap::values_mut);
        records.for_each(Record::restart_delays);
    }

    /// Drops the records of groups that are not in `groups`, and of ATMs that are not members.
    pub(super) fn retain(&mut self, groups: &[AddressGroup], is_member: impl Fn(NodeId) -> bool) {
        let names: BTreeSet<&str> = groups.iter().map(AddressGroup::name).collect();
        self.held_until
            .retain(|name, _| names.contains(name.as_str()));
        self.damping.retain(|name, _| names.contains(name.as_str()));
        self.records.retain(|name, records| {
            records.retain(|id, _| is_member(*id));
            names.contains(name.as_str())
        });
    }
}

impl Record {
    /// Records whether `owner` answers. Returns true during its [`PEER_PORT_GRACE`].
    fn has_stale_fault(&mut self, owner: &Candidate<'_>, now: Instant) -> bool {
        let Some(fitness) = owner.fitness else {
            self.silent_at = Some(now);
            return false;
        };
        !owner.is_leaving
            && fitness
                .faults
                .keys()
                .map(|it| it.is_of_peer_port())
                .eq([true])
            && self.silent_at.is_some_and(|at| now < at + PEER_PORT_GRACE)
    }

    fn restart_delays(&mut self) {
        self.preemption.restart_delays();
        self.is_stuck = false;
    }
}

/// Returns why `owner` should give up `group`.
pub(super) fn find_defect(owner: &Candidate<'_>, group: &AddressGroup) -> Option<Reason> {
    if owner.is_leaving {
        return Some(Reason::Leaving);
    }
    let fitness = owner.fitness?;
    let check = group.tracks.iter().find(|it| fitness.check(it).is_down);
    let weighted = fitness.weighted(group).find(|(_, it)| it.is_down);
    match fitness.harms(group).next() {
        Some((kind, why)) if !kind.is_degradation() => Some(Reason::Failed(why.clone())),
        Some((_, why)) if check.is_none() => Some(Reason::Degraded(why.clone())),
        _ => {
            let id = check.or(weighted.map(|(id, _)| id))?;
            Some(Reason::CheckFails(conf::check_name(id).to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::condition::Kind;
    use crate::fitness::{Check, Fitness};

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

    /// Describes the ATMs `a`, `b` and `c`: `+` is fit, `c` fails the check, `n` has no verdict
    /// yet, `f` has a fault, `s` reaches no server, `F` is both `f` and `s`, `l` is leaving, `?` is
    /// silent and `-` has no lease. `x` loses frames and `y` may do so, `d` has a slow disk, `D` is
    /// both `f` and `d`, `m` misses a server of the VIP 10.0.0.100, and `p` cannot be called.
    fn atms(states: &str) -> Vec<Candidate<'static>> {
        let all = (1..).zip(["a", "b", "c"]).zip(states.chars());
        let all = all.filter(|(_, state)| *state != '-');
        let atms = all.map(|((id, name), state)| {
            let faults = [
                ("fFD", Kind::TrackedDown),
                ("sF", Kind::NoServers),
                ("x", Kind::Loss),
                ("p", Kind::PeerPortClosed),
                ("m", Kind::LocalCheckFailure),
                ("dD", Kind::DiskSlow),
            ];
            let faults = faults.into_iter();
            let faults = faults.filter(|(states, _)| states.contains(state));
            let check = Check {
                passes: !"cn".contains(state),
                is_down: state == 'c',
                ..Check::default()
            };
            let fitness = Box::leak(Box::<Fitness>::default());
            fitness.faults = faults.map(|(_, kind)| (kind, String::new())).collect();
            fitness.checks.insert("t".to_owned(), check);
            fitness
                .unproven
                .extend((state == 'y').then_some(Kind::Loss));
            fitness.impaired.insert([10, 0, 0, 100].into());
            Candidate {
                id: NodeId(id),
                name,
                is_leaving: state == 'l',
                matched: Some(id),
                fitness: (state != '?').then_some(fitness),
            }
        });
        atms.collect()
    }

    struct Rig(Placement, AddressGroup, Option<Duration>);

    impl Rig {
        /// Returns the owner after one decision.
        fn step(&mut self, owner: &str, states: &str, second: u64) -> String {
            let Self(placement, group, preempt) = self;
            let pool = PoolOrder {
                atms: names("abc"),
                preempt: *preempt,
            };
            let (atms, now) = (atms(states), Instant::BOOT + Duration::from_secs(second));
            let id = atms.iter().find(|it| it.name == owner).map(|it| it.id);
            let Some((to, why)) = placement.choose(group, id, &atms, &pool, now) else {
                return owner.to_owned();
            };
            if why == Reason::Preferred {
                placement.record_preemption(group.name());
            }
            to.name.to_owned()
        }
    }

    #[test]
    fn the_weights_of_failed_checks_add_up() {
        // Each ATM fails the checks whose weights are listed. `a` is the owner, and comes first.
        for (failed, next) in [
            ([&[][..], &[], &[]], None),
            ([&[20], &[20], &[20]], None),
            ([&[5], &[20], &[4, 3]], None),
            ([&[20, 5], &[20], &[20, 5]], Some("b")),
            ([&[4, 3], &[20], &[5]], Some("c")),
        ] {
            let fitness = failed.map(|failed| {
                let checks = [20, 5, 4, 3].map(|weight| {
                    let is_down = failed.contains(&weight);
                    let check = Check {
                        passes: !is_down,
                        is_down,
                        is_of_pool: true,
                        drops_addresses: false,
                        weight,
                    };
                    (weight.to_string(), check)
                });
                Fitness {
                    checks: checks.into(),
                    ..Fitness::default()
                }
            });
            let mut atms: Vec<Candidate<'_>> = atms("+++");
            for (atm, fitness) in atms.iter_mut().zip(&fitness) {
                atm.fitness = Some(fitness);
            }
            let (group, owner) = (AddressGroup::default(), Some(NodeId(1)));
            let pool = PoolOrder {
                atms: names("abc"),
                preempt: Some(Duration::ZERO),
            };
            let chosen = Placement::default().choose(&group, owner, &atms, &pool, Instant::BOOT);
            assert_eq!(chosen.map(|(to, _)| to.name), next, "{failed:?}");
            // `Preempt` does not bring the addresses back.
            let winner = atms.iter().find(|it| Some(it.name) == next);
            let owner = winner.map(|it| it.id).or(owner);
            let back = Placement::default().choose(&group, owner, &atms, &pool, Instant::BOOT);
            assert!(back.is_none(), "{failed:?}");
        }
    }

    #[test]
    fn a_group_moves_only_to_an_atm_that_is_known_to_be_better() {
        for (prefer, owner, states, next) in [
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
            ("b", "b", "sss", "b"),
            ("b", "b", "FFs", "c"),
            ("b", "b", "sfs", "b"),
            ("b", "b", "+x+", "a"),
            ("b", "b", "xxx", "b"),
            ("b", "b", "yxy", "b"),
            ("b", "b", "+y+", "b"),
            ("b", "b", "mxd", "c"),
            ("b", "b", "xfx", "a"),
            ("b", "b", "fx?", "b"),
            ("b", "b", "fDf", "b"),
            ("b", "a", "+d+", "a"),
            ("b", "a", "ddd", "b"),
        ] {
            let mut rig = Rig(Placement::default(), group(prefer), None);
            assert_eq!(
                rig.step(owner, states, 0),
                next,
                "{prefer} {owner} {states}"
            );
        }
    }

    #[test]
    fn the_default_group_goes_to_the_fittest_atm_and_then_by_the_log_or_by_preempt() {
        for (states, preempt, next) in [
            ("-++", None, "c"),
            ("-+f", None, "b"),
            ("-sF", None, "b"),
            ("-f?", None, "b"),
            ("-++", Some(Duration::ZERO), "b"),
        ] {
            let mut rig = Rig(Placement::default(), AddressGroup::default(), preempt);
            assert_eq!(rig.step("a", states, 0), next, "{states}");
        }
    }

    #[test]
    fn an_owner_has_time_to_recover_from_a_fault_that_all_had() {
        let mut rig = Rig(Placement::default(), group(""), None);
        assert_eq!(rig.step("a", "fff", 0), "a");
        assert_eq!(rig.step("a", "f+f", 5), "a");
        assert_eq!(rig.step("a", "f+f", 6), "b");
        assert_eq!(rig.step("b", "?f?", 7), "b");
        assert_eq!(rig.step("b", "+f?", 7), "a");
    }

    #[test]
    fn a_degraded_owner_has_longer_to_recover_unless_it_fails() {
        for (states, second, next) in [("x+x", 19, "a"), ("x+x", 20, "b"), ("f+x", 6, "b")] {
            let mut rig = Rig(Placement::default(), group(""), None);
            assert_eq!(rig.step("a", "xxx", 0), "a");
            assert_eq!(rig.step("a", "x+x", 5), "a");
            assert_eq!(rig.step("a", states, second), next, "{states} at {second}");
        }
    }

    #[test]
    fn an_owner_that_answers_again_has_time_to_notice_that_its_peer_port_is_open() {
        for (before, states, second, next) in [
            ("?++", "p++", 2, "a"),
            ("?++", "p++", 3, "b"),
            ("?++", "f++", 1, "b"),
            ("+++", "p++", 1, "b"),
        ] {
            let mut rig = Rig(Placement::default(), group(""), None);
            assert_eq!(rig.step("a", before, 0), "a");
            assert_eq!(rig.step("a", states, second), next, "{before} {states}");
        }
    }

    #[test]
    fn a_missing_server_moves_only_the_addresses_that_use_it() {
        for (vip, next) in [(100, "b"), (101, "a")] {
            let mut rig = Rig(Placement::default(), group(""), None);
            rig.1.addresses.insert([10, 0, 0, vip].into());
            assert_eq!(rig.step("a", "m++", 0), next);
        }
    }

    #[test]
    fn a_slow_disk_moves_only_the_addresses_that_wait_for_it() {
        let floating = AddressGroup {
            is_floating: true,
            ..group("")
        };
        for (group, next) in [
            (group(""), "b"),
            (floating, "a"),
            (AddressGroup::default(), "a"),
        ] {
            assert_eq!(
                Rig(Placement::default(), group, None).step("a", "d++", 0),
                next
            );
        }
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
        let (mut owner, mut taken) = ("c".to_owned(), Vec::new());
        for second in 0..60 {
            let states = if owner == "b" { "+c+" } else { "+++" };
            owner = rig.step(&owner, states, second);
            taken.extend((owner == "b").then_some(second));
        }
        assert_eq!(taken, [0, 2, 14, 36]);
    }

    #[test]
    fn a_degradation_that_follows_the_group_moves_it_ever_more_rarely() {
        let mut rig = Rig(Placement::default(), group(""), None);
        let (mut owner, mut moves) = ("a".to_owned(), Vec::new());
        for second in 0..2200 {
            let next = rig.step(&owner, if owner == "a" { "x++" } else { "+x+" }, second);
            moves.extend((next != owner).then_some(second));
            owner = next;
        }
        assert_eq!(moves, [0, 61, 182, 423, 904, 1505, 2106]);
        assert_eq!(rig.step("b", "+f+", 2200), "a", "a failover does not wait");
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
            let found: String = found.map(|it| it.name).collect();
            assert_eq!(found, announcing, "{states}");
        }
    }
}
