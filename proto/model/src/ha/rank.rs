//! Ranks the ATMs for a group of addresses. Every successor is chosen by [`rank`]: in a switchover,
//! by a leader that cannot serve, and for a group with `prefer=` or `Track`.
//!
//! Invariant: P1 does not depend on the ranking. A stale or missing status can misplace an address,
//! but the leases keep it from being duplicated.

use std::cmp::Reverse;
use std::time::Duration;

use super::fitness::{Fitness, Need};
use crate::ha::address_groups::AddressGroup;
use crate::ids::NodeId;

/// An ATM that owns a group, or could.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) id: NodeId,
    pub(super) name: &'a str,
    /// True if it is disabled, being removed or shutting down.
    pub(super) is_leaving: bool,
    /// The index of the last log entry that it is known to have.
    pub(super) matched: Option<u64>,
    /// `None` if it has not replied.
    pub(super) fitness: Option<&'a Fitness>,
}

/// The settings of `AtmPool` that the ranking follows.
#[derive(Clone, Debug, Default)]
pub(super) struct PoolOrder {
    /// The names of the ATMs, in the order of `AddAtm`.
    pub(super) atms: Vec<String>,
    /// The delay of `Preempt`, if that is set.
    pub(super) preempt: Option<Duration>,
}

impl PoolOrder {
    /// Returns the ATMs of the group's `prefer=`, followed by the others.
    pub(super) fn for_group(&self, group: &AddressGroup) -> Vec<String> {
        let rest = self.atms.iter().filter(|name| !group.prefer.contains(name));
        group.prefer.iter().chain(rest).cloned().collect()
    }
}

/// Sorts the candidates for `group`, the best first. The criteria, in order, are that an ATM stays,
/// can serve some addresses, has no fault at all, and passes the group's checks. The configured
/// order decides among equals.
pub(super) fn rank<'a>(
    group: &AddressGroup,
    candidates: &[Candidate<'a>],
    pool: &PoolOrder,
) -> Vec<Candidate<'a>> {
    let (order, mut ranked) = (pool.for_group(group), candidates.to_vec());
    // The next leader needs the whole log, so the longest one makes the shortest switchover.
    let goes_by_log = group.is_default() && pool.preempt.is_none();
    ranked.sort_by_key(|it| {
        let [stays, is_fit, passes] = it.proven(group, |_| false);
        let [_, serves_some, _] = it.proven(group, Need::is_partial);
        let fitness = [stays, serves_some, is_fit, passes, it.fitness.is_some()];
        let position = order.iter().position(|name| name == it.name);
        (
            Reverse((fitness, it.matched.filter(|_| goes_by_log))),
            position.unwrap_or(usize::MAX),
        )
    });
    ranked
}

/// Whether an ATM stays, has no fault, and passes a group's checks. Greater is better.
type Score = [bool; 3];

impl Candidate<'_> {
    /// Returns true if this ATM is known to be able to serve `group`.
    pub(super) fn is_fit_for(&self, group: &AddressGroup) -> bool {
        self.proven(group, |_| false) == [true; 3]
    }

    /// Returns true if this ATM is known to serve `group` better than `other`. If `is_serving`, the
    /// other has the benefit of the doubt, so that a new check or a lost reply moves nothing.
    pub(super) fn outranks(&self, other: &Self, group: &AddressGroup, is_serving: bool) -> bool {
        // For example, dead servers must not keep a floating address on a host that has failed.
        let is_shared = |need: Need| need.is_partial() && self.lacks(need) && other.lacks(need);
        let theirs = match is_serving {
            true => other.presumed(group, is_shared),
            false => other.proven(group, is_shared),
        };
        self.proven(group, is_shared) > theirs
    }

    /// Returns true if this ATM should announce the ECMP `group`: unless it is leaving, or one of
    /// the `others` outranks it. `does_now` is true if it announces already.
    pub(super) fn announces(&self, group: &AddressGroup, does_now: bool, others: &[Self]) -> bool {
        !self.is_leaving && !others.iter().any(|it| it.outranks(self, group, does_now))
    }

    fn lacks(&self, need: Need) -> bool {
        self.fitness
            .is_some_and(|it| it.lacks().any(|it| it == need))
    }

    /// Returns the score that is certain.
    fn proven(&self, group: &AddressGroup, is_ignored: impl Fn(Need) -> bool) -> Score {
        let is_fit = self.fitness.is_some_and(|it| it.lacks().all(is_ignored));
        let passes = |name: &String| self.fitness.is_some_and(|it| it.check(name).passes);
        [!self.is_leaving, is_fit, group.tracks.iter().all(passes)]
    }

    /// Returns the score that has not been disproved.
    fn presumed(&self, group: &AddressGroup, is_ignored: impl Fn(Need) -> bool) -> Score {
        let mut failures = self.fitness.into_iter().flat_map(Fitness::failures);
        let is_fit = failures.all(|(need, _)| is_ignored(*need));
        let is_down = |name: &String| self.fitness.is_some_and(|it| it.check(name).is_down);
        [!self.is_leaving, is_fit, !group.tracks.iter().any(is_down)]
    }
}
