//! Derives the servers' roles in single-writer services from the ATMs' reports
//! (docs/design/health.md).
//!
//! A role is accepted if a majority of the ATMs with a result for the server report it. An ATM is
//! not counted if its check failed or it has stopped reporting. A tie changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use super::judge::{GRACE, SILENCE_MAX};
use super::{CheckTarget, Role};
use crate::Instant;
use crate::ids::{NodeId, ServerId};

/// The role that one ATM found in its latest check of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleReport {
    pub target: CheckTarget,
    pub role: Role,
    /// The time since the check ended.
    pub age: Duration,
}

/// Collects the reports of all ATMs, for one epoch and one configuration version.
#[derive(Clone, Debug)]
pub struct RoleVotes {
    began: Instant,
    /// The latest reports of each ATM, and the time at which they arrived.
    atms: BTreeMap<NodeId, (Instant, Vec<RoleReport>)>,
}

/// The role that each ATM last found for one server, and the time of that check.
type Ballots = BTreeMap<NodeId, (Instant, Role)>;

impl RoleVotes {
    /// Starts a vote at `now`, with no reports yet.
    #[must_use]
    pub const fn new(now: Instant) -> Self {
        let atms = BTreeMap::new();
        Self { began: now, atms }
    }

    /// Replaces all previous reports of `atm`.
    pub fn receive(&mut self, atm: NodeId, reports: Vec<RoleReport>, now: Instant) {
        self.atms.insert(atm, (now, reports));
    }

    /// Returns the roles on which a majority agrees, by server and service. `targets` maps each
    /// target to how long its results stay fresh, and `atms` is the number of ATMs in the cluster.
    #[must_use]
    pub fn count(
        &self,
        targets: &BTreeMap<CheckTarget, Duration>,
        atms: usize,
        now: Instant,
    ) -> Vec<(ServerId, String, Role)> {
        if self.atms.len() * 2 <= atms && now < self.began + GRACE {
            return Vec::new();
        }
        let mut votes: BTreeMap<(ServerId, &str), Ballots> = BTreeMap::new();
        for (atm, (arrived, reports)) in &self.atms {
            if now > *arrived + SILENCE_MAX {
                continue;
            }
            for RoleReport { target, role, age } in reports {
                if targets.get(target).is_none_or(|fresh_for| age > fresh_for) {
                    continue;
                }
                let vote = (arrived.saturating_sub(*age), *role);
                let voters = votes.entry((target.server, target.service.as_str()));
                // If an ATM checks the server at several VIPs, use its most recent result.
                let latest = voters.or_default().entry(*atm).or_insert(vote);
                if vote.0 > latest.0 {
                    *latest = vote;
                }
            }
        }
        let majority = |voters: &Ballots| {
            [Role::Primary, Role::Standby].into_iter().find(|wanted| {
                // Skip results from before this vote began. They may be older than the role that
                // the previous active ATM committed.
                let current = voters.values().filter(|(at, _)| *at >= self.began);
                current.filter(|(_, role)| role == wanted).count() * 2 > voters.len()
            })
        };
        let decided = votes.iter().filter_map(|((server, service), voters)| {
            Some((*server, (*service).to_owned(), majority(voters)?))
        });
        decided.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Role::{Primary, Standby};
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(1_000 + seconds)
    }

    /// Counts the votes at time 20 s. Each vote is a role with its check and report times in
    /// seconds.
    fn count(all: &[(Option<Role>, u64, u64)], began: u64) -> Option<Role> {
        let target = CheckTarget::new(ServerId(1), "db");
        let mut votes = RoleVotes::new(at(began));
        for (atm, (role, checked, reported)) in (1..).zip(all) {
            let report = role.map(|role| RoleReport {
                target: target.clone(),
                role,
                age: Duration::from_secs(reported - checked),
            });
            votes.receive(NodeId(atm), Vec::from_iter(report), at(*reported));
        }
        let targets = BTreeMap::from([(target, Duration::from_secs(10))]);
        votes.count(&targets, 3, at(20)).pop().map(|it| it.2)
    }

    #[test]
    fn most_of_the_atms_with_a_current_result_decide() {
        let (primary, standby) = ((Some(Primary), 19, 20), (Some(Standby), 19, 20));
        let (failed, dead, stale) = (
            (None, 19, 20),
            (Some(Standby), 14, 14),
            (Some(Standby), 9, 20),
        );
        assert_eq!(count(&[primary, standby, standby], 0), Some(Standby));
        assert_eq!(count(&[primary, standby, failed], 0), None);
        assert_eq!(count(&[primary, failed, failed], 0), Some(Primary));
        assert_eq!(count(&[primary, dead, stale], 0), Some(Primary));
    }

    #[test]
    fn a_new_active_atm_waits_for_other_atms_and_for_new_results() {
        let (old, new) = ((Some(Primary), 17, 20), (Some(Primary), 19, 20));
        assert_eq!(count(&[new], 18), None);
        assert_eq!(count(&[new, old, old], 18), None);
        assert_eq!(count(&[new, new, old], 18), Some(Primary));
    }
}
