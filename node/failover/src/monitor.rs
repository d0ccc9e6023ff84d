//! Turns the samples of an ATM's detectors into its conditions (docs/design/health.md).
//!
//! A detector only measures. The rules for raising, clearing and hiding a condition are in the
//! table of [`Kind`], and only this module applies them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use model::Instant;
use model::planted::{self, Bug};

use crate::condition::{Condition, Conditions, Fall, Kind, Status};

/// The maximum number of conditions of one kind. An attacker can be refused at any number of
/// addresses.
pub const SUBJECTS_MAX: usize = 16;

/// One occurrence of a kind in a detector's sample.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finding {
    /// See [`Condition::subject`].
    pub subject: String,
    /// The text for `{detail}` in the kind's message.
    pub detail: String,
    pub status: Status,
    /// See [`Condition::addresses`].
    pub addresses: BTreeSet<IpAddr>,
    /// The time for which it must last, so that the other ATMs can see it too. Until then a
    /// degradation is suspected, and any other kind is absent.
    pub grace: Duration,
}

impl Finding {
    pub fn new(subject: impl ToString, detail: impl ToString) -> Self {
        Self {
            subject: subject.to_string(),
            detail: detail.to_string(),
            ..Self::default()
        }
    }

    /// Returns a finding of a degradation that is not confirmed yet.
    pub fn suspected() -> Self {
        Self {
            status: Status::Suspected,
            ..Self::default()
        }
    }

    #[must_use]
    pub fn with_addresses(self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let addresses = addresses.into_iter().collect();
        Self { addresses, ..self }
    }

    #[must_use]
    pub fn with_grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }
}

/// A change that operators should see in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The condition is new, or a notice has a new message.
    Raised(Condition),
    Cleared(Condition),
}

/// The conditions of one ATM, and the counts of the samples that will change them.
#[derive(Debug)]
pub struct Monitor {
    atm: String,
    is_active: bool,
    entries: BTreeMap<(Kind, String), Entry>,
}

#[derive(Debug)]
struct Entry {
    /// The condition according to the latest sample that showed it.
    condition: Condition,
    seen_at: Instant,
    has_risen: bool,
    /// The number of samples in a row that have contradicted `has_risen`.
    streak: u32,
    /// The condition as in the last [`Change::Raised`].
    announced: Option<Condition>,
}

impl Monitor {
    /// Creates the monitor of the ATM with the name `atm`.
    pub const fn new(atm: String) -> Self {
        Self {
            atm,
            is_active: false,
            entries: BTreeMap::new(),
        }
    }

    /// Records whether this ATM is the active one. That matters for the kinds that may hit all.
    pub const fn set_active(&mut self, is_active: bool) {
        self.is_active = is_active;
    }

    /// Takes a sample of all subjects of `kind`. Those without a finding are absent.
    pub fn observe(&mut self, kind: Kind, mut findings: Vec<Finding>, now: Instant) {
        findings.truncate(SUBJECTS_MAX);
        let is_absent = |subject: &&String| findings.iter().all(|it| it.subject != **subject);
        for subject in Vec::from_iter(self.subjects(kind).filter(is_absent).cloned()) {
            self.observe_absent(kind, &subject);
        }
        for finding in findings {
            self.observe_present(kind, finding, now);
        }
    }

    /// Takes a sample of one subject that shows `kind`.
    pub fn observe_present(&mut self, kind: Kind, finding: Finding, now: Instant) {
        let (rule, key) = (kind.rule(), (kind, finding.subject.clone()));
        if !self.entries.contains_key(&key) && self.subjects(kind).count() >= SUBJECTS_MAX {
            return;
        }
        let before = self.entries.remove(&key);
        let (has_risen, streak) = before
            .as_ref()
            .map_or((false, 0), |it| (it.has_risen, it.streak));
        let rise = rule.rise * (1 + u32::from(rule.may_hit_all && self.is_active));
        let since = before.as_ref().map_or(now, |it| it.condition.since);
        let has_lasted = now >= since + finding.grace;
        let has_risen = has_risen || (streak + 1 >= rise && (has_lasted || kind.is_degradation()));
        let condition = Condition {
            kind,
            text: rule.render(&self.atm, &finding.subject, &finding.detail),
            subject: finding.subject,
            status: match has_lasted || !kind.is_degradation() {
                true => finding.status,
                false => Status::Suspected,
            },
            since,
            addresses: finding.addresses,
        };
        let entry = Entry {
            condition,
            seen_at: now,
            has_risen,
            streak: if has_risen { 0 } else { streak + 1 },
            announced: before.and_then(|it| it.announced),
        };
        self.entries.insert(key, entry);
    }

    /// Takes a sample of one subject that does not show `kind`.
    pub fn observe_absent(&mut self, kind: Kind, subject: &str) {
        use Kind::{AddressLost, LinkSilent, NoCarrier, TrackedDown};
        if planted::is(Bug::FaultNeverCleared)
            && matches!(kind, NoCarrier | AddressLost | LinkSilent | TrackedDown)
        {
            return;
        }
        let rule = kind.rule();
        let fall = match rule.fall {
            Fall::After(_) => 1,
            Fall::Samples(_) if rule.may_hit_all && self.is_active => 1,
            Fall::Samples(fall) => fall,
        };
        if let Some(entry) = self.entries.get_mut(&(kind, subject.to_owned())) {
            entry.streak += 1;
            if !entry.has_risen || entry.streak >= fall {
                (entry.has_risen, entry.streak) = (false, 0);
            }
        }
    }

    /// Ends the conditions that have expired, and returns the changes since the last call. Call
    /// this after each group of samples, and before [`Self::conditions`].
    pub fn advance(&mut self, now: Instant) -> Vec<Change> {
        let (risen, mut changes) = (self.risen(), Vec::new());
        self.entries.retain(|(kind, _), entry| {
            let rule = kind.rule();
            let is_event = matches!(rule.fall, Fall::After(_));
            if let Fall::After(time) = rule.fall {
                entry.has_risen &= now < entry.seen_at + time;
            }
            // The message of a fault may quote every failure, and that of an event every packet.
            let is_news = |announced: &Condition| {
                announced.text != entry.condition.text && !is_event && !kind.prevents_takeover()
            };
            if !entry.has_risen || entry.condition.status == Status::Suspected {
                changes.extend(entry.announced.take().map(Change::Cleared));
            } else if entry.announced.as_ref().is_none_or(is_news) && !is_hidden(*kind, &risen) {
                entry.announced = Some(entry.condition.clone());
                changes.push(Change::Raised(entry.condition.clone()));
            }
            entry.has_risen || entry.streak > 0
        });
        changes
    }

    /// Returns the conditions that are raised or suspected. A suppressed degradation counts as
    /// suspected, so that the ATM does not look better for having a second problem.
    pub fn conditions(&self) -> Conditions {
        let risen = self.risen();
        let entries = self.entries.values().filter(|it| it.has_risen);
        let shown = entries.filter_map(|Entry { condition, .. }| {
            let status = match is_hidden(condition.kind, &risen) {
                false => condition.status,
                true if condition.kind.is_degradation() => Status::Suspected,
                true => return None,
            };
            Some(Condition {
                status,
                ..condition.clone()
            })
        });
        shown.collect()
    }

    fn risen(&self) -> BTreeSet<Kind> {
        let risen = self.entries.values().filter(|it| it.has_risen);
        risen.map(|it| it.condition.kind).collect()
    }

    /// Returns the subjects of `kind` that have risen, or are rising.
    fn subjects(&self, kind: Kind) -> impl Iterator<Item = &String> {
        let entries = self.entries.range((kind, String::new())..);
        let entries = entries.take_while(move |((of, _), _)| *of == kind);
        let live = entries.filter(|(_, it)| it.has_risen || it.streak > 0);
        live.map(|((_, subject), _)| subject)
    }
}

fn is_hidden(kind: Kind, risen: &BTreeSet<Kind>) -> bool {
    let mut causes = kind.rule().suppressed_by.iter();
    causes.any(|it| risen.contains(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(seconds)
    }

    fn monitor() -> Monitor {
        Monitor::new("atm1".to_owned())
    }

    /// Takes one sample, and returns the changes as `+` and `-`.
    fn sample(monitor: &mut Monitor, kind: Kind, detail: Option<&str>, now: Instant) -> String {
        let findings = Vec::from_iter(detail.map(|it| Finding::new("", it)));
        monitor.observe(kind, findings, now);
        let changes = monitor.advance(now).into_iter();
        let signs = changes.map(|it| match it {
            Change::Raised(_) => '+',
            Change::Cleared(_) => '-',
        });
        signs.collect()
    }

    #[test]
    fn a_condition_follows_its_samples_by_the_rise_and_fall_of_its_kind() {
        for (kind, is_active, samples, expected) in [
            (Kind::NoCarrier, false, ".x.x", ".x.x"),
            (Kind::EngineStalled, false, "xxxx.xxxxxx.", ".........xx."),
            (Kind::LinkSilent, false, "xxx..x....", "..xxxxxx.."),
            (Kind::LinkSilent, true, "xxxxxx.xx", ".....x..."),
        ] {
            let mut monitor = monitor();
            monitor.set_active(is_active);
            let found = samples.chars().map(|it| {
                sample(&mut monitor, kind, (it == 'x').then_some(""), at(0));
                monitor.conditions().fault().map_or('.', |_| 'x')
            });
            assert_eq!(String::from_iter(found), expected, "{kind:?}");
        }
    }

    #[test]
    fn only_a_degradation_is_suspected_during_its_grace_period() {
        for (kind, expected) in [
            (Kind::LocalCheckFailure, "??.??xx"),
            (Kind::NoServers, ".....xx"),
        ] {
            let mut monitor = monitor();
            let found = "xx.xxxx".chars().zip(0..).map(|(sample, second)| {
                let finding = Finding::default().with_grace(Duration::from_secs(2));
                let findings = Vec::from_iter((sample == 'x').then_some(finding));
                monitor.observe(kind, findings, at(second));
                monitor.advance(at(second));
                match monitor.conditions().all().first().map(|it| it.status) {
                    Some(Status::Suspected) => '?',
                    Some(Status::Raised) => 'x',
                    None => '.',
                }
            });
            assert_eq!(String::from_iter(found), expected, "{kind:?}");
        }
    }

    #[test]
    fn only_a_notice_is_logged_again_when_its_message_changes() {
        for (kind, expected) in [
            (Kind::Keys, ["+", "", "+", "-"]),
            (Kind::BgpDown, ["+", "", "", "-"]),
            (Kind::CallerRefused, ["+", "", "", "-"]),
        ] {
            let mut monitor = monitor();
            let details = [Some("a"), Some("a"), Some("b"), None];
            let found = details.map(|it| sample(&mut monitor, kind, it, at(0)));
            assert_eq!(found, expected, "{kind:?}");
        }
    }

    #[test]
    fn an_event_ends_a_while_after_it_was_last_seen() {
        let mut monitor = monitor();
        let found = [1, 30].map(|time| sample(&mut monitor, Kind::TableFull, Some(""), at(time)));
        assert_eq!(found, ["+", ""]);
        assert_eq!(monitor.advance(at(89)), []);
        assert_eq!(monitor.conditions().all()[0].since, at(1));
        assert!(matches!(monitor.advance(at(90))[..], [Change::Cleared(_)]));
    }

    #[test]
    fn a_suppressed_condition_appears_when_its_cause_has_ended() {
        let mut monitor = monitor();
        sample(&mut monitor, Kind::DiskFailed, Some(""), at(0));
        assert_eq!(sample(&mut monitor, Kind::DiskSlow, Some(""), at(0)), "");
        let fitness = monitor.conditions().fitness();
        assert!(fitness.faults.keys().eq([&Kind::DiskFailed]));
        assert!(!fitness.is_free_of(Kind::DiskSlow));
        assert_eq!(sample(&mut monitor, Kind::DiskFailed, None, at(1)), "-+");
        assert!(monitor.conditions().text_of(Kind::DiskSlow).is_some());
    }

    #[test]
    fn the_subjects_of_a_kind_are_bounded_and_new_ones_replace_absent_ones() {
        let mut monitor = monitor();
        for host in 0..100 {
            monitor.observe_present(Kind::CallerRefused, Finding::new(host, ""), at(0));
        }
        assert_eq!(monitor.advance(at(0)).len(), SUBJECTS_MAX);
        for first in [100, 200] {
            let findings = (first..first + 100).map(|it| Finding::new(it, ""));
            monitor.observe(Kind::CannotCheck, findings.collect(), at(600));
            monitor.advance(at(600));
            let conditions = monitor.conditions();
            assert_eq!(conditions.all().len(), SUBJECTS_MAX);
            assert_eq!(conditions.all()[0].subject, first.to_string());
        }
    }
}
