//! From the checks of one ATM to its report, and from the reports of all ATMs to verdicts. Pure;
//! time is an argument.
//!
//! A subject is down when more than half of the ATMs with a fresh report say so, and up when more
//! than half say that; between the two it stays what it was. An ATM that reports, and has not come
//! to this subject yet, is one of them and says neither. While any ATM sees something up, one that
//! sees everything down has lost its own way to the servers: its word does not count, and it is
//! named. They may be the majority: what counts is that the active ATM, or one that can take over,
//! reaches servers. A new active ATM judges when a majority of the ATMs has reported to it, or
//! after [`GRACE`]: what it alone sees is no ground to change what all of them had found.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::{CheckTarget, bounded};
use crate::Instant;
use crate::ids::NodeId;
use crate::server::AGENT_GONE_REASON;

/// An ATM reports this often, and when its word about something has changed.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// How long a new active ATM waits for the reports of a majority: two intervals, and some time.
pub const GRACE: Duration = Duration::from_secs(5);

/// An ATM with fewer subjects cannot see "everything" down.
const EVERYTHING_MIN: usize = 2;

/// Checks of one subject by one ATM, one after the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streak {
    up: Option<bool>,
    /// Results in a row that differ from it.
    against: u32,
}

impl Streak {
    /// Notes a result. A subject that was never seen is up with its first success, and down after `fall` failures.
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

    /// What this ATM says of the subject; `None`: nothing yet.
    #[must_use]
    pub const fn up(self) -> Option<bool> {
        self.up
    }
}

/// The reason why an ATM reports a target as down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DownReason {
    /// The check failed with this diagnostic, which is only shown and never interpreted.
    CheckFailed(String),
    /// The server agent has disappeared, and nothing else decapsulates the server's packets.
    AgentGone,
}

impl fmt::Display for DownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CheckFailed(diagnostic) => diagnostic,
            Self::AgentGone => AGENT_GONE_REASON,
        })
    }
}

/// The result on which a majority of the ATMs agrees for one target.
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

/// What one ATM says of one subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckReport {
    /// What is meant.
    pub target: CheckTarget,
    /// `None` if the target passes its checks.
    pub down: Option<DownReason>,
    /// How long ago the last check of it ended.
    pub age: Duration,
}

#[derive(Clone, Debug)]
struct Observation {
    down: Option<DownReason>,
    /// When it was checked last.
    at: Instant,
    /// When the first check ended that said the same as all that were heard of since.
    since: Instant,
}

impl Observation {
    const fn is_up(&self) -> bool {
        self.down.is_none()
    }
}

/// The reports of all ATMs, in one ownership.
#[derive(Clone, Debug)]
pub struct Judge {
    began: Instant,
    atms: BTreeMap<NodeId, BTreeMap<CheckTarget, Observation>>,
}

/// What the reports come to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// Subjects of which a majority says the same, whether that is `up`, and why.
    pub verdicts: BTreeMap<CheckTarget, Majority>,
    /// ATMs that see everything down while others see some of it up.
    pub suspected: BTreeSet<NodeId>,
    /// Those of them that have certainly lost their own way: each failed to reach what another ATM
    /// reached before and after. The others may only know sooner that every server has gone, or
    /// later that the first has come back.
    pub cut_off: BTreeSet<NodeId>,
    /// Subjects of which no ATM has a word, though each has had the time to check them.
    pub unchecked: BTreeSet<CheckTarget>,
}

impl Judge {
    /// Nothing is known yet; an ownership begins.
    #[must_use]
    pub const fn new(now: Instant) -> Self {
        let atms = BTreeMap::new();
        Self { began: now, atms }
    }

    /// Takes all that an ATM says, instead of what it said before.
    pub fn receive(
        &mut self,
        atm: NodeId,
        reports: impl IntoIterator<Item = CheckReport>,
        now: Instant,
    ) {
        let before = self.atms.remove(&atm).unwrap_or_default();
        let check = reports.into_iter().map(|report| {
            let CheckReport { target, down, age } = report;
            let at = now.saturating_sub(age);
            let same = before
                .get(&target)
                .filter(|before| before.is_up() == down.is_none());
            let since = same.map_or(at, |before| before.since);
            let check = Observation { down, at, since };
            (target, check)
        });
        self.atms.insert(atm, check.collect());
    }

    /// Judges `targets`. Beside each stands how long a check of it is fresh; the last word counts
    /// twice [`REPORT_INTERVAL`] longer, since later checks are not told sooner and a report may be
    /// lost. `atms`: how many there are.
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
        let fresh: BTreeMap<NodeId, BTreeMap<&CheckTarget, &Observation>> = self
            .atms
            .iter()
            .map(|(atm, reports)| {
                let fresh = reports.iter().filter(|(target, check)| {
                    targets
                        .get(*target)
                        .is_some_and(|fresh_for| now <= check.at + *fresh_for + 2 * REPORT_INTERVAL)
                });
                (*atm, fresh.collect())
            })
            .collect();
        let suspected = find_suspects(&fresh);
        let cut_off = suspected.iter().copied();
        let cut_off = cut_off.filter(|atm| is_cut_off(&fresh, *atm)).collect();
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
            let votes: Vec<&Observation> = fresh
                .iter()
                .filter(|(atm, _)| !suspected.contains(atm))
                .filter_map(|(_, reports)| reports.get(target).copied())
                .collect();
            let ups = votes.iter().filter(|check| check.is_up()).count();
            let downs = votes.len() - ups;
            let (votes, down) = if ups * 2 > voters {
                (ups, None)
            } else if downs * 2 > voters {
                (downs, votes.iter().find_map(|check| check.down.clone()))
            } else {
                continue;
            };
            verdicts.insert(
                target.clone(),
                Majority {
                    down,
                    votes,
                    voters,
                },
            );
        }
        Judgement {
            verdicts,
            suspected,
            cut_off,
            unchecked,
        }
    }
}

/// The ATMs that see everything down, while another one sees some of it up. What no ATM reaches proves
/// nothing, and may be all that a new one has had the time to check.
fn find_suspects(
    fresh: &BTreeMap<NodeId, BTreeMap<&CheckTarget, &Observation>>,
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

/// Whether `atm` failed to reach something that another ATM reached before and after.
fn is_cut_off(fresh: &BTreeMap<NodeId, BTreeMap<&CheckTarget, &Observation>>, atm: NodeId) -> bool {
    let failed = |target: &CheckTarget| {
        let check = fresh.get(&atm)?.get(target)?;
        (!check.is_up()).then_some(check.at)
    };
    fresh.values().flatten().any(|(target, check)| {
        check.is_up() && failed(target).is_some_and(|at| check.since < at && at < check.at)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ServerId;

    const FRESH: Duration = Duration::from_secs(10);

    fn target(number: u16) -> CheckTarget {
        CheckTarget::new(ServerId(number), "web")
    }

    /// Reports of one ATM: `+` up, `-` down, `.` nothing, by subject.
    fn reports(text: &str, age: Duration) -> Vec<CheckReport> {
        let numbered = (1..).zip(text.chars()).filter(|(_, sign)| *sign != '.');
        let report = |(number, sign)| CheckReport {
            target: target(number),
            down: (sign != '+').then(|| DownReason::CheckFailed("refused".to_owned())),
            age,
        };
        numbered.map(report).collect()
    }

    fn at(seconds: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(1_000 + seconds)
    }

    /// Verdicts of three subjects, as [`reports`] writes them, and who is suspected.
    fn judged(all: &[&str]) -> (String, Vec<u64>) {
        let mut judge = Judge::new(at(0));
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
        for (what, all, verdicts, suspected) in [
            ("all agree", &["++-", "++-", "++-"][..], "++-", vec![]),
            ("two of three", &["+--", "+--", "+++"], "+--", vec![]),
            ("one of three", &["-++", "+++", "+++"], "+++", vec![]),
            ("a tie changes nothing", &["+-+", "+++"], "+.+", vec![]),
            ("one alone", &["+-."], "+-.", vec![]),
            (
                "one who has not come to it yet",
                &["+-.", "+-.", "..+"],
                "+-.",
                vec![],
            ),
            (
                "one word of three is no majority",
                &["-..", "+++", "+++"],
                "+++",
                vec![],
            ),
            (
                "nor is it where others have none",
                &["-+.", ".+.", ".+."],
                ".+.",
                vec![],
            ),
            ("alone in the dark", &["---", "+++", "++-"], "++.", vec![1]),
            ("alone of two", &["---", "+++"], "+++", vec![1]),
            (
                "two in the dark are no majority",
                &["---", "---", "+-+"],
                "+-+",
                vec![1, 2],
            ),
            ("all in the dark", &["---", "---"], "---", vec![]),
            (
                "one that has only come to what nobody reaches",
                &["--.", "--+", "--+"],
                "--+",
                vec![],
            ),
            (
                "one subject is not everything",
                &["-..", "+..", ""],
                "...",
                vec![],
            ),
        ] {
            let (found, who) = judged(all);
            assert_eq!((found.as_str(), who), (verdicts, suspected), "{what}");
        }
    }

    #[test]
    fn an_atm_is_cut_off_when_others_reached_before_and_after_what_it_did_not() {
        // Each check: when, by which ATM, and what it found.
        for (what, checks, cut_off) in [
            (
                "before and after",
                &[(1, 2, "++"), (2, 1, "--"), (3, 2, "++")][..],
                vec![1],
            ),
            (
                "all servers have gone, and one ATM knows",
                &[(1, 2, "++"), (2, 1, "--")],
                vec![],
            ),
            (
                "all are back, and one does not know",
                &[(1, 1, "--"), (2, 2, "++")],
                vec![],
            ),
            (
                "they were away in between",
                &[(1, 2, "++"), (2, 2, "--"), (3, 1, "--"), (4, 2, "++")],
                vec![],
            ),
            (
                "one of them was",
                &[(1, 2, "++"), (2, 2, "-+"), (3, 1, "--"), (4, 2, "++")],
                vec![1],
            ),
        ] {
            let mut judge = Judge::new(at(0));
            for &(when, atm, found) in checks {
                judge.receive(NodeId(atm), reports(found, Duration::ZERO), at(when));
            }
            let targets = (1..=2).map(|number| (target(number), FRESH)).collect();
            let judgement = judge.judge(&targets, 2, at(5));
            let found: Vec<u64> = judgement.cut_off.iter().map(|atm| atm.0).collect();
            assert_eq!(found, cut_off, "{what}");
        }
    }

    #[test]
    fn a_new_active_atm_waits_for_a_majority_or_for_the_grace() {
        let mut judge = Judge::new(at(0));
        judge.receive(NodeId(1), reports("--+", Duration::ZERO), at(1));
        assert_eq!(summarize(&judge, 3, at(2)).0, "...");
        assert_eq!(summarize(&judge, 3, at(5)).0, "--+", "the grace is over");
        judge.receive(NodeId(2), reports("--+", Duration::ZERO), at(2));
        assert_eq!(summarize(&judge, 3, at(2)).0, "--+");
    }

    #[test]
    fn what_is_old_does_not_count() {
        let mut judge = Judge::new(at(0));
        judge.receive(NodeId(1), reports("--+", Duration::ZERO), at(1));
        judge.receive(NodeId(2), reports("+++", Duration::from_secs(8)), at(1));
        assert_eq!(summarize(&judge, 2, at(2)).0, "..+");
        assert_eq!(
            summarize(&judge, 2, at(8)).0,
            "--+",
            "the second is too old"
        );
        assert_eq!(summarize(&judge, 2, at(16)).0, "...");
    }

    /// Otherwise the ATM that has reported last would decide alone, however blind it is.
    #[test]
    fn a_word_outlasts_a_lost_report_however_often_servers_are_checked() {
        let fresh_for = Duration::from_millis(300);
        let targets = (1..=2).map(|number| (target(number), fresh_for)).collect();
        let (mut judge, next) = (Judge::new(at(0)), at(1) + 2 * REPORT_INTERVAL);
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
    fn what_nobody_has_a_word_about_is_named() {
        let mut judge = Judge::new(at(0));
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
    fn the_reason_of_those_who_say_down_is_told() {
        let mut judge = Judge::new(at(0));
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
