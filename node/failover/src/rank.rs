//! Ranks the ATMs for a group of addresses. [`rank`] chooses the successor in a switchover, the
//! replacement for a leader that cannot serve, and the owner of a group with `prefer=` or `Track`.
//!
//! Invariant: P1 does not depend on the ranking. A stale or missing status can put an address on
//! the wrong ATM, but the leases prevent two ATMs from owning it.

use std::cmp::Reverse;
use std::time::Duration;

use model::ids::NodeId;
use model::state::address_groups::AddressGroup;

use super::condition::Kind;
use super::fitness::{Check, Fitness};

/// A current or potential owner of an address group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) id: NodeId,
    pub(super) name: &'a str,
    /// True if the ATM is disabled, being removed or shutting down.
    pub(super) is_leaving: bool,
    /// The index of the last log entry that the ATM is known to have.
    pub(super) matched: Option<u64>,
    /// `None` if the ATM has not replied.
    pub(super) fitness: Option<&'a Fitness>,
}

/// The `AtmPool` settings that affect the ranking.
#[derive(Clone, Debug, Default)]
pub(super) struct PoolOrder {
    /// The names of the ATMs, in the order of `AddAtm`.
    pub(super) atms: Vec<String>,
    /// The `Preempt` delay, if configured.
    pub(super) preempt: Option<Duration>,
}

impl PoolOrder {
    /// Returns the ATMs listed in the group's `prefer=`, followed by the remaining ATMs.
    pub(super) fn for_group(&self, group: &AddressGroup) -> Vec<String> {
        let rest = self.atms.iter().filter(|name| !group.prefer.contains(name));
        group.prefer.iter().chain(rest).cloned().collect()
    }
}

/// Sorts the candidates for `group`, best first. The criteria, in order, are: not leaving, able to
/// serve some addresses, free of faults, passing the group's checks, failing the least weight of
/// checks, and least degraded. The configured order breaks ties.
pub(super) fn rank<'a>(
    group: &AddressGroup,
    candidates: &[Candidate<'a>],
    pool: &PoolOrder,
) -> Vec<Candidate<'a>> {
    let (order, mut ranked) = (pool.for_group(group), candidates.to_vec());
    // The next leader must catch up first, so the ATM with the longest log takes over fastest.
    let goes_by_log = group.is_default() && pool.preempt.is_none();
    ranked.sort_by_key(|it| {
        let ([stays, is_fit, passes], weight, quality) = it.proven(group, |_| false);
        let ([_, serves_some, _], ..) = it.proven(group, Kind::is_partial);
        let fitness = [stays, serves_some, is_fit, passes, it.fitness.is_some()];
        let position = order.iter().position(|name| name == it.name);
        (
            Reverse((fitness, weight, quality, it.matched.filter(|_| goes_by_log))),
            position.unwrap_or(usize::MAX),
        )
    });
    ranked
}

/// Whether an ATM is not leaving, has no fault, and passes a group's checks without a weight. Then
/// come the weight of the other checks that it fails, and whether it is free of each of
/// [`Kind::DEGRADATIONS`]. Greater is better.
type Score = ([bool; 3], Reverse<u32>, [bool; Kind::DEGRADATIONS.len()]);

impl<'a> Candidate<'a> {
    /// Returns true if this ATM is known to be able to serve `group`, even if degraded.
    pub(super) fn is_fit_for(&self, group: &AddressGroup) -> bool {
        self.proven(group, |_| false).0 == [true; 3]
    }

    /// Returns true if this ATM is known to be fitter for `group` than `other`. If `is_serving`,
    /// unknown results count in favour of `other`, so that a new check or a lost reply causes no
    /// move.
    pub(super) fn outranks(&self, other: &Self, group: &AddressGroup, is_serving: bool) -> bool {
        // Ignore partial faults that both ATMs have. For example, dead servers must not keep a
        // floating address on a failed host.
        let is_shared = |kind: Kind| kind.is_partial() && self.lacks(kind) && other.lacks(kind);
        let theirs = match is_serving {
            true => other.presumed(group, is_shared),
            false => other.proven(group, is_shared),
        };
        self.proven(group, is_shared) > theirs
    }

    /// Returns true if this ATM should announce the ECMP `group`: it is not leaving, and none of
    /// the `others` outranks it. `does_now` is true if it is already announcing the group.
    pub(super) fn announces(&self, group: &AddressGroup, does_now: bool, others: &[Self]) -> bool {
        !self.is_leaving && !others.iter().any(|it| it.outranks(self, group, does_now))
    }

    /// Returns the total weight of the checks for `group` that are down.
    pub(super) fn weight_down(&self, group: &AddressGroup) -> u32 {
        self.weigh(group, |it| it.is_down).unwrap_or(0)
    }

    /// Adds up the weights of the failed checks, or returns `None` if the ATM has not replied.
    /// Counting failures keeps an ATM that does not run a new check yet from looking worse.
    fn weigh(&self, group: &AddressGroup, fails: impl Fn(&Check) -> bool) -> Option<u32> {
        let failed = self.fitness?.weighted(group).filter(|(_, it)| fails(it));
        Some(failed.fold(0, |sum, (_, it)| it.weight.saturating_add(sum)))
    }

    /// Returns the checks of `group` that an owner has to pass.
    fn required<'g>(&self, group: &'g AddressGroup) -> impl Iterator<Item = Check> + use<'g, 'a> {
        let fitness = self.fitness;
        let state = move |name: &String| fitness.map(|it| it.check(name)).unwrap_or_default();
        group.tracks.iter().map(state).filter(|it| it.weight == 0)
    }

    fn lacks(&self, kind: Kind) -> bool {
        self.fitness.is_some_and(|it| !it.is_free_of(kind))
    }

    /// Returns the pessimistic score, which counts unknown results as failures.
    fn proven(&self, group: &AddressGroup, is_ignored: impl Fn(Kind) -> bool) -> Score {
        let unmet = self.fitness.into_iter().flat_map(Fitness::lacks);
        let (is_fit, quality) = self.judge(group, unmet, is_ignored);
        let is_fit = is_fit && self.fitness.is_some();
        let passes = self.required(group).all(|it| it.passes);
        let weight = self.weigh(group, |it| !it.passes).unwrap_or(u32::MAX);
        let quality = quality.map(|is_met| is_met && is_fit);
        ([!self.is_leaving, is_fit, passes], Reverse(weight), quality)
    }

    /// Returns the optimistic score, which counts unknown results as successes.
    fn presumed(&self, group: &AddressGroup, is_ignored: impl Fn(Kind) -> bool) -> Score {
        let failures = self.fitness.into_iter().flat_map(|it| it.harms(group));
        let (is_fit, quality) = self.judge(group, failures.map(|(kind, _)| *kind), is_ignored);
        let passes = !self.required(group).any(|it| it.is_down);
        let weight = Reverse(self.weight_down(group));
        ([!self.is_leaving, is_fit, passes], weight, quality)
    }

    /// Returns whether the ATM can serve `group` despite the conditions `unmet`, and which of
    /// [`Kind::DEGRADATIONS`] it is free of.
    fn judge(
        &self,
        group: &AddressGroup,
        unmet: impl Iterator<Item = Kind>,
        is_ignored: impl Fn(Kind) -> bool,
    ) -> (bool, [bool; Kind::DEGRADATIONS.len()]) {
        let affects = |kind: &Kind| self.fitness.is_some_and(|it| it.affects(*kind, group));
        let unmet = Vec::from_iter(unmet.filter(affects));
        (
            unmet
                .iter()
                .all(|it| it.is_degradation() || is_ignored(*it)),
            Kind::DEGRADATIONS.map(|kind| !unmet.contains(&kind)),
        )
    }
}
