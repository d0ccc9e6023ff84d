//! Turns each ATM's check results into reports, and all reports into verdicts. Does no IO.
//!
//! - The voters are the ATMs that have reported within [`SILENCE_MAX`] and have fresh results.
//! - A target is up or down if at least half of the voters say so. Otherwise it keeps its state.
//!   The active ATM breaks a tie, because the clients' packets take its path to the servers.
//! - No majority takes out a target that passes the checks of an ATM which owns addresses.
//! - An ATM that reports but has no result for the target yet counts as an abstention.
//! - An ATM that sees every target down, while another sees some up, has probably lost its own link
//!   to the servers. It is marked as suspected and its votes are ignored. This applies even if most
//!   ATMs are suspected, because only the active ATM or a successor has to reach the servers.
//! - A newly active ATM waits for reports from a majority, or for [`GRACE`], so that its own view
//!   alone does not overturn earlier verdicts.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::CheckTarget;
use crate::Instant;
use crate::events::bounded;
use crate::health::AGENT_GONE_REASON;
use crate::ids::NodeId;

/// The interval between an ATM's health reports. An ATM also reports whenever one of its results
/// changes.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// How long a newly active ATM waits for reports from a majority of the ATMs: two report intervals
/// plus a margin.
pub const GRACE: Duration = Duration::from_secs(5);

/// An ATM that has not reported for this long has no vote, however fresh its last results are. This
/// allows for one lost report.
pub const SILENCE_MAX: Duration = Duration::from_secs(5);

/// While nothing is in doubt, a backup makes only one in this many checks of a service.
pub const BACKUP_SLOWDOWN: u32 = 5;

/// The minimum number of targets that an ATM must report as down before it is suspected of having
/// lost its link.
const EVERYTHING_MIN: usize = 2;

/// Applies the rise and fall thresholds to one ATM's consecutive results for one target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streak {
    up: Option<bool>,
    /// The number of consecutive results that contradict `up`.
    against: u32,
}

impl Streak {
    /// Records a result. A new target is up after its first success, or down after `fall` failures.
    pub fn note(&mut self, passed: bool, rise: u32, fall: u32) {
        let needed = match (self.up, passed) {
            (Some(up), _) if up == passed => {
                self.against = 0;
                return;
            }
            (None, true) => 1,
            (_, true) => rise,
            (_, false) => fall,
        };
        self.against += 1;
        if self.against >= needed {
            self.up = Some(passed);
            self.against = 0;
        }
    }

    /// Returns whether the target is up, or `None` if that is not known yet.
    #[must_use]
    pub const fn up(self) -> Option<bool> {
        self.up
    }
}

/// The reason why an ATM reports a target as down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DownReason {
    /// The check failed. The diagnostic text is for display only and is never parsed.
    CheckFailed(String),
    /// The check program could not be started. This result is ignored if another ATM could start
    /// it.
    NotStarted(String),
    /// The server agent has disappeared, and nothing else decapsulates the server's packets.
    AgentGone,
}

impl fmt::Display for DownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CheckFailed(diagnostic) | Self::NotStarted(diagnostic) => diagnostic,
            Self::AgentGone => AGENT_GONE_REASON,
        })
    }
}

/// The result that wins the vote on one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Majority {
    /// The reason given by the first ATM that reports the target down. `None` means up.
    pub down: Option<DownReason>,
    /// The number of ATMs that report this result.
    pub votes: usize,
    /// The number of ATMs whose reports were counted.
    pub voters: usize,
}

impl Majority {
    /// Formats the result for operators, in at most [`TEXT_BYTES_MAX`](super::TEXT_BYTES_MAX)
    /// bytes.
    #[must_use]
    pub fn describe(&self) -> String {
        let (votes, voters) = (self.votes, self.voters);
        bounded(match &self.down {
            None => format!("passes the checks of {votes} of {voters} ATMs"),
            Some(reason) => format!("{reason} ({votes} of {voters} ATMs)"),
        })
    }
}

/// One ATM's result for one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckReport {
    pub target: CheckTarget,
    /// The reason that the target is down, or `None` if it passes its checks.
    pub down: Option<DownReason>,
    /// The time since the last check ended.
    pub age: Duration,
}

#[derive(Clone, Debug)]
struct CheckObservation {
    down: Option<DownReason>,
    /// The time of the last check.
    at: Instant,
}

impl CheckObservation {
    const fn is_up(&self) -> bool {
        self.down.is_none()
    }

    const fn was_started(&self) -> bool {
        !matches!(self.down, Some(DownReason::NotStarted(_)))
    }
}

/// Collects the reports of all ATMs during one epoch.
#[derive(Clone, Debug)]
pub struct Judge {
    /// The active ATM, which breaks ties.
    active: NodeId,
    /// The other ATMs on the clients' path.
    owners: BTreeSet<NodeId>,
    began: Instant,
    /// The time of each ATM's last report.
    reported: BTreeMap<NodeId, Instant>,
    atms: BTreeMap<NodeId, BTreeMap<CheckTarget, CheckObservation>>,
    /// The targets that await a verdict, each with the time before which results do not count.
    pending: BTreeMap<CheckTarget, Instant>,
}

/// The conclusions that [`Judge::judge`] draws from the reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// The targets on which a majority agrees.
    pub verdicts: BTreeMap<CheckTarget, Majority>,
    /// ATMs that see every target down while others see some up.
    pub suspected: BTreeSet<NodeId>,
    /// Targets for which no ATM has a result, although there has been enough time to check them.
    pub unchecked: BTreeSet<CheckTarget>,
}

impl Judge {
    /// Creates a judge for an epoch of the ATM `active` that begins at `now`.
    #[must_use]
    pub const fn new(active: NodeId, now: Instant) -> Self {
        Self {
            active,
            owners: BTreeSet::new(),
            began: now,
            reported: BTreeMap::new(),
            atms: BTreeMap::new(),
            pending: BTreeMap::new(),
        }
    }

    /// Sets the targets that await a verdict. The results that a new one has so far do not count.
    pub fn set_pending(&mut self, pending: &BTreeSet<CheckTarget>, now: Instant) {
        self.pending.retain(|target, _| pending.contains(target));
        for target in pending {
            self.pending.entry(target.clone()).or_insert(now);
        }
    }

    /// Sets the ATMs that own addresses under node leases.
    pub fn set_owners(&mut self, owners: BTreeSet<NodeId>) {
        self.owners = owners;
    }

    /// Replaces all previous reports of `atm`.
    pub fn receive(
        &mut self,
        atm: NodeId,
        reports: impl IntoIterator<Item = CheckReport>,
        now: Instant,
    ) {
        self.reported.insert(atm, now);
        let check = reports.into_iter().map(|report| {
            let CheckReport { target, down, age } = report;
            let at = now.saturating_sub(age);
            (target, CheckObservation { down, at })
        });
        self.atms.insert(atm, check.collect());
    }

    /// Computes verdicts from the current reports. `targets` maps each target to how long its
    /// results stay fresh, and `atms` is the number of ATMs in the cluster.
    ///
    /// A result is accepted for two more [`REPORT_INTERVAL`]s, because reports are periodic and one
    /// may be lost.
    #[must_use]
    pub fn judge(
        &self,
        targets: &BTreeMap<CheckTarget, Duration>,
        atms: usize,
        now: Instant,
    ) -> Judgement {
        if self.atms.len() * 2 <= atms && now < self.began + GRACE {
            return Judgement::default();
        }
        let fresh: BTreeMap<NodeId, BTreeMap<&CheckTarget, &CheckObservation>> = self
            .atms
            .iter()
            .filter(|(atm, _)| self.is_reachable(**atm, now))
            .map(|(atm, reports)| {
                let fresh = reports.iter().filter(|(target, check)| {
                    let may_rest =
                        check.is_up() && *atm != self.active && !self.owners.contains(atm);
                    // A result is fresh for two intervals.
                    let factor = if may_rest {
                        BACKUP_SLOWDOWN.div_ceil(2)
                    } else {
                        1
                    };
                    let is_outdated = self.pending.get(*target).is_some_and(|it| check.at < *it);
                    !is_outdated
                        && targets.get(*target).is_some_and(|fresh_for| {
                            now <= check.at + *fresh_for * factor + 2 * REPORT_INTERVAL
                        })
                });
                (*atm, fresh.collect())
            })
            .collect();
        let suspected = find_suspects(&fresh);
        let reporting = fresh.iter().filter(|(_, reports)| !reports.is_empty());
        let voters = reporting
            .filter(|(atm, _)| !suspected.contains(atm))
            .count();
        let (mut verdicts, mut unchecked) = (BTreeMap::new(), BTreeSet::new());
        for (target, fresh_for) in targets {
            if !fresh.values().any(|reports| reports.contains_key(target)) {
                if now >= self.began + *fresh_for {
                    unchecked.insert(target.clone());
                }
                continue;
            }
            let votes = fresh
                .iter()
                .filter(|(atm, _)| !suspected.contains(atm))
                .filter_map(|(atm, reports)| Some((*atm, *reports.get(target)?)));
            if let Some(majority) = self.count(votes.collect(), voters) {
                verdicts.insert(target.clone(), majority);
            }
        }
        Judgement {
            verdicts,
            suspected,
            unchecked,
        }
    }

    fn is_reachable(&self, atm: NodeId, now: Instant) -> bool {
        let last = self.reported.get(&atm);
        last.is_some_and(|at| now <= *at + SILENCE_MAX)
    }

    /// Counts the votes on one target. `voters` includes the ATMs that abstain.
    fn count(
        &self,
        mut votes: BTreeMap<NodeId, &CheckObservation>,
        mut voters: usize,
    ) -> Option<Majority> {
        // A check program that is missing on one ATM must not take servers out of rotation (P11).
        if votes.values().any(|check| check.was_started()) {
            voters -= votes.values().filter(|check| !check.was_started()).count();
            votes.retain(|_, check| check.was_started());
        } else if votes.len() < voters {
            // Give no verdict yet, because an ATM that has not tried may be able to start the
            // program.
            return None;
        }
        let ups = votes.values().filter(|check| check.is_up()).count();
        let downs = votes.len() - ups;
        let mut on_path = self.owners.iter().chain([&self.active]);
        let is_up = match ups.cmp(&downs) {
            Ordering::Greater => true,
            _ if on_path.any(|atm| votes.get(atm).is_some_and(|it| it.is_up())) => true,
            Ordering::Less => false,
            Ordering::Equal => votes.get(&self.active)?.is_up(),
        };
        let (votes, down) = match is_up {
            true => (ups, None),
            false => (downs, votes.values().find_map(|check| check.down.clone())),
        };
        (ups.max(downs) * 2 >= voters).then_some(Majority {
            down,
            votes,
            voters,
        })
    }
}

/// Finds the ATMs that see every target down while another ATM sees one of those targets up.
/// Targets that are down for all ATMs are not evidence, because a new ATM may have checked only
/// those so far.
fn find_suspects(
    fresh: &BTreeMap<NodeId, BTreeMap<&CheckTarget, &CheckObservation>>,
) -> BTreeSet<NodeId> {
    let reporting = fresh.iter().filter(|(_, reports)| !reports.is_empty());
    let (all_down, some_up): (Vec<_>, Vec<_>) =
        reporting.partition(|(_, reports)| reports.values().all(|check| !check.is_up()));
    if some_up.is_empty() {
        return BTreeSet::new();
    }
    let all_down = all_down.into_iter();
    let is_up = |target: &&CheckTarget| {
        let mut check = some_up
            .iter()
            .filter_map(|(_, reports)| reports.get(target));
        check.any(|check| check.is_up())
    };
    let everything = all_down
        .filter(|(_, reports)| reports.len() >= EVERYTHING_MIN && reports.keys().any(is_up));
    everything.map(|(atm, _)| *atm).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ServerId;

    const FRESH: Duration = Duration::from_secs(10);

    fn target(number: u16) -> CheckTarget {
        CheckTarget::new(ServerId(number), "web")
    }

    /// Builds one ATM's reports from one character per target: `+` up, `-` down, `!` the program
    /// was not started, `.` no result.
    fn reports(text: &str, age: Duration) -> Vec<CheckReport> {
        let numbered = (1..).zip(text.chars()).filter(|(_, sign)| *sign != '.');
        let report = |(number, sign)| CheckReport {
            target: target(number),
            down: match sign {
                '+' => None,
                '!' => Some(DownReason::NotStarted("no such file".to_owned())),
                _ => Some(DownReason::CheckFailed("refused".to_owned())),
            },
            age,
        };
        numbered.map(report).collect()
    }

    fn at(seconds: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(1_000 + seconds)
    }

    /// Returns the verdicts for three targets in the notation of [`reports`], and the suspected
    /// ATMs.
    fn judged(all: &[&str]) -> (String, Vec<u64>) {
        let mut judge = Judge::new(NodeId(1), at(0));
        for (atm, text) in (1..).zip(all) {
            if !text.is_empty() {
                judge.receive(NodeId(atm), reports(text, Duration::ZERO), at(1));
            }
        }
        summarize(&judge, all.len(), at(2))
    }

    fn summarize(judge: &Judge, atms: usize, now: Instant) -> (String, Vec<u64>) {
        let targets = (1..=3).map(|number| (target(number), FRESH)).collect();
        let judgement = judge.judge(&targets, atms, now);
        let sign = |number| match judgement.verdicts.get(&target(number)) {
            None => '.',
            Some(Majority { down: None, .. }) => '+',
            Some(_) => '-',
        };
        let suspected = judgement.suspected.iter().map(|atm| atm.0);
        ((1..=3).map(sign).collect(), suspected.collect())
    }

    #[test]
    fn the_majority_of_those_who_report_decides() {
        for (what, all, verdicts) in [
            ("all agree", &["++-", "++-", "++-"][..], "++-"),
            ("two of three", &["+--", "+--", "+++"], "+--"),
            ("two that are off the path", &["+++", "+--", "++-"], "+++"),
            ("one of three", &["-++", "+++", "+++"], "+++"),
            ("the active ATM breaks a tie", &["+-+", "++-"], "+-+"),
            ("one of two abstains", &["..+", "+-+"], "+-+"),
            ("a tie without the active ATM", &["", "+-+", "++-"], "+.."),
            ("no ATM has the program", &["!++", "!++"], "-++"),
            ("one ATM has it", &["!!+", "!!+", "+-+"], "+-+"),
            ("one has not tried", &["!++", ".++"], ".++"),
            ("one alone", &["+-."], "+-."),
            (
                "one who has not come to it yet",
                &["+-.", "+-.", "..+"],
                "+-.",
            ),
            (
                "one word of three is no majority",
                &["-..", "+++", "+++"],
                "+++",
            ),
            (
                "nor is it where others have none",
                &["-+.", ".+.", ".+."],
                ".+.",
            ),
            ("all in the dark", &["---", "---"], "---"),
            (
                "one that has only come to what nobody reaches",
                &["--.", "--+", "--+"],
                "--+",
            ),
            ("one subject is not everything", &["-..", "+..", ""], "-.."),
        ] {
            assert_eq!(judged(all), (verdicts.into(), vec![]), "{what}");
        }
        for (what, all, verdicts, suspected) in [
            (
                "alone in the dark",
                &["---", "+++", "++-"][..],
                "++.",
                vec![1],
            ),
            ("alone of two", &["---", "+++"], "+++", vec![1]),
            (
                "two in the dark are no majority",
                &["---", "---", "+-+"],
                "+-+",
                vec![1, 2],
            ),
        ] {
            assert_eq!(judged(all), (verdicts.into(), suspected), "{what}");
        }
    }

    #[test]
    fn a_new_active_atm_waits_for_a_majority_or_for_the_grace() {
        let mut judge = Judge::new(NodeId(1), at(0));
        judge.receive(NodeId(1), reports("--+", Duration::ZERO), at(1));
        assert_eq!(summarize(&judge, 3, at(2)).0, "...");
        assert_eq!(summarize(&judge, 3, at(5)).0, "--+", "the grace is over");
        judge.receive(NodeId(2), reports("--+", Duration::ZERO), at(2));
        assert_eq!(summarize(&judge, 3, at(2)).0, "--+");
    }

    #[test]
    fn stale_results_are_ignored() {
        let mut judge = Judge::new(NodeId(1), at(0));
        for (seconds, verdicts) in [(1, "+++"), (8, "--+"), (16, "...")] {
            for (atm, text, age) in [(1, "--+", 0), (2, "+++", 28), (3, "+++", 28)] {
                let age = Duration::from_secs(age + seconds);
                judge.receive(NodeId(atm), reports(text, age), at(seconds));
            }
            assert_eq!(summarize(&judge, 3, at(seconds)).0, verdicts);
        }
    }

    #[test]
    fn a_result_from_before_a_server_was_enabled_does_not_count() {
        let mut judge = Judge::new(NodeId(1), at(0));
        judge.set_pending(&[target(1)].into(), at(2));
        for (age, verdicts) in [(2, ".++"), (0, "+++")] {
            for atm in [1, 2] {
                judge.receive(NodeId(atm), reports("+++", Duration::from_secs(age)), at(3));
            }
            assert_eq!(summarize(&judge, 2, at(3)).0, verdicts);
        }
    }

    #[test]
    fn an_unreachable_atm_has_no_vote() {
        let mut judge = Judge::new(NodeId(1), at(0));
        for atm in [2, 3] {
            judge.receive(NodeId(atm), reports("+++", Duration::ZERO), at(1));
        }
        for (seconds, verdicts) in [(6, "+++"), (7, "-++")] {
            judge.receive(NodeId(1), reports("-++", Duration::ZERO), at(seconds));
            assert_eq!(summarize(&judge, 3, at(seconds)).0, verdicts);
        }
    }

    /// If results expired sooner, the last ATM to report would decide alone, even with a broken
    /// link.
    #[test]
    fn a_result_outlasts_one_lost_report() {
        let fresh_for = Duration::from_millis(300);
        let targets = (1..=2).map(|number| (target(number), fresh_for)).collect();
        let (mut judge, next) = (Judge::new(NodeId(1), at(0)), at(1) + 2 * REPORT_INTERVAL);
        judge.receive(NodeId(1), reports("++", fresh_for / 2), at(1));
        judge.receive(NodeId(2), reports("--", Duration::ZERO), next);
        let judgement = judge.judge(&targets, 2, next);
        assert_eq!(judgement.suspected, BTreeSet::from([NodeId(2)]));
        assert!(
            judgement
                .verdicts
                .values()
                .all(|verdict| verdict.down.is_none())
        );
    }

    #[test]
    fn targets_without_results_are_unchecked() {
        let mut judge = Judge::new(NodeId(1), at(0));
        let targets = (1..=3).map(|number| (target(number), FRESH)).collect();
        for (seconds, unchecked) in [(2, vec![]), (10, vec![target(2)])] {
            for (atm, text) in [(1, "+.."), (2, "+.-")] {
                judge.receive(NodeId(atm), reports(text, Duration::ZERO), at(seconds));
            }
            let judgement = judge.judge(&targets, 2, at(seconds));
            assert_eq!(judgement.unchecked, BTreeSet::from_iter(unchecked));
        }
    }

    #[test]
    fn a_down_verdict_carries_the_reason_and_the_votes() {
        let mut judge = Judge::new(NodeId(1), at(0));
        for atm in [1, 2] {
            judge.receive(NodeId(atm), reports("-+.", Duration::ZERO), at(1));
        }
        let targets = BTreeMap::from([(target(1), FRESH)]);
        let judgement = judge.judge(&targets, 2, at(2));
        let verdict = &judgement.verdicts[&target(1)];
        assert_eq!(
            verdict.down,
            Some(DownReason::CheckFailed("refused".to_owned()))
        );
        assert_eq!(verdict.describe(), "refused (2 of 2 ATMs)");
    }

    #[test]
    fn rise_and_fall_count_in_a_row() {
        for (results, rise, fall, expected) in [
            ("+", 3, 3, Some(true)),
            ("-", 1, 1, Some(false)),
            ("--", 1, 3, None),
            ("---", 1, 3, Some(false)),
            ("+--+--", 1, 3, Some(true)),
            ("+---", 1, 3, Some(false)),
            ("-+-+", 2, 1, Some(false)),
            ("-++", 2, 1, Some(true)),
            ("", 1, 1, None),
        ] {
            let mut streak = Streak::default();
            for result in results.chars() {
                streak.note(result == '+', rise, fall);
            }
            assert_eq!(streak.up(), expected, "{results} rise {rise} fall {fall}");
        }
    }
}
