//! Checks that configuration versions behave as one compare-and-set register: every change and read
//! took effect at one instant between its invocation and its completion (linearizability, Herlihy &
//! Wing 1990).
//!
//! An ordinary register needs a search for a valid order. Here each result includes its version
//! number, which fixes its position, so four rules suffice:
//!
//! 1. A change that expected version n became version n + 1, and no version has two values.
//! 2. A value that is read was written. Its change had begun, was not refused, and is not later
//!    than the version read.
//! 3. No version has the value of a change that a later change had replaced.
//! 4. An operation that begins after another has ended sees at least its version, and a change gets
//!    a later one.
//!
//! The rules are complete. If all hold, sort the operations by version, with each change before its
//! reads and the reads by invocation. Each operation then sees its result (1 to 3), and none
//! precedes one that ended before it began (4), so this is a linearization. If a rule fails there
//! is none, because the version numbers allow no other order.
//!
//! Changes outside the history, such as those of the nemesis, use up version numbers but keep the
//! value. A change with an unknown outcome took effect if its value was read. A refusal implies
//! nothing, because another version may have been current for a moment.

use std::collections::BTreeMap;

use super::verdict::{Checker, Findings, Outcome, Verdict, seconds};
use crate::history::{Op, Operation, Outcome as Done};

/// An operation and its position in the version order.
struct Placed<'a> {
    operation: &'a Operation<'a>,
    version: u64,
    value: u64,
    changes: bool,
    /// `None` if the outcome is unknown.
    ended_ns: Option<u64>,
}

/// Checks the reads and changes in `operations`.
pub(super) fn check(operations: &[Operation<'_>]) -> Verdict {
    let mut changes = BTreeMap::new();
    for operation in operations {
        if let Op::VersionChange { value, .. } = *operation.invoked
            && changes.insert(value, operation).is_some()
        {
            let why = format!("the value {value} was written twice");
            return Verdict::invalid(Checker::Versions, why);
        }
    }
    let placed = placed(operations);
    if placed.is_empty() {
        return Verdict::nothing(Checker::Versions);
    }
    let mut findings = Findings::default();
    places(&placed, &mut findings);
    values(&placed, &changes, &mut findings);
    time(&placed, &mut findings);

    let acknowledged = || {
        placed
            .iter()
            .filter(|one| one.changes && one.ended_ns.is_some())
    };
    let last = acknowledged().filter_map(|change| change.ended_ns).max();
    let is_read = |last| {
        let mut reads = placed.iter().filter(|one| !one.changes);
        reads.any(|read| read.operation.call_ns > last)
    };
    let summary = format!(
        "{} changes acknowledged of {}, {} reads",
        acknowledged().count(),
        changes.len(),
        placed.iter().filter(|one| !one.changes).count()
    );
    let broken = !findings.is_empty();
    let mut verdict = findings.verdict(Checker::Versions, summary);
    if !broken && !last.is_none_or(is_read) {
        let why = "nothing was read after the last change was acknowledged";
        verdict.outcome = Outcome::Invalid(why.to_owned());
    }
    verdict
}

/// Returns the operations with a known version, sorted by invocation. This includes a change with
/// an unknown outcome if its value was read.
fn placed<'a>(operations: &'a [Operation<'a>]) -> Vec<Placed<'a>> {
    let read = |value: u64| {
        operations.iter().any(|operation| match operation.outcome {
            Done::Ok { result, .. } => {
                matches!(result, Op::VersionRead { value: read, .. } if *read == value)
            }
            Done::Fail | Done::Unknown => false,
        })
    };
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "of all operations, these two are on versions"
    )]
    let place = |operation: &'a Operation<'a>| {
        let (result, ended_ns) = match operation.outcome {
            Done::Ok { return_ns, result } => (result, Some(return_ns)),
            Done::Unknown => (operation.invoked, None),
            Done::Fail => return None,
        };
        let (version, value, changes) = match *result {
            Op::VersionRead { version, value } if ended_ns.is_some() => (version, value, false),
            Op::VersionChange { version, value, .. } if ended_ns.is_some() => {
                (version, value, true)
            }
            Op::VersionChange {
                expected: Some(expected),
                value,
                ..
            } if read(value) => (expected + 1, value, true),
            _ => return None,
        };
        Some(Placed {
            operation,
            version,
            value,
            changes,
            ended_ns,
        })
    };
    operations.iter().filter_map(place).collect()
}

/// Checks rule 1 of the module documentation.
fn places(placed: &[Placed<'_>], findings: &mut Findings) {
    let mut first: BTreeMap<u64, &Placed<'_>> = BTreeMap::new();
    for this in placed {
        if let Op::VersionChange {
            expected: Some(expected),
            ..
        } = *this.operation.invoked
            && this.version != expected + 1
        {
            let what = format!(
                "a change of version {expected} became version {}",
                this.version
            );
            findings.add(what, [this.describe()]);
        }
        let other = *first.entry(this.version).or_insert(this);
        if other.value != this.value {
            let what = format!(
                "version {} has two values: {} and {}",
                this.version, other.value, this.value
            );
            findings.add(what, [other.describe(), this.describe()]);
        }
    }
}

/// Checks rules 2 and 3. The initial configuration has the value 0.
fn values(placed: &[Placed<'_>], changes: &BTreeMap<u64, &Operation<'_>>, findings: &mut Findings) {
    let mut by_version: Vec<(&Placed<'_>, u64)> = Vec::new();
    for this in placed {
        let mut made = 0;
        let unexpected = match changes.get(&this.value) {
            None if this.value == 0 => None,
            None => Some("nobody wrote it"),
            Some(change) => {
                if let Op::VersionChange { expected, .. } = *change.invoked {
                    // An unconditional change made the first version that has its value.
                    let same = placed.iter().filter(|it| it.value == this.value);
                    let first = || same.fold(this.version, |first, it| first.min(it.version));
                    made = expected.map_or_else(first, |expected| expected + 1);
                }
                if change.outcome == Done::Fail {
                    Some("its change was refused")
                } else if this.ended_ns.is_some_and(|ended| ended < change.call_ns) {
                    Some("its change began only later")
                } else if made > this.version {
                    Some("its change has a later place")
                } else {
                    None
                }
            }
        };
        match unexpected {
            Some(why) => findings.add(
                format!(
                    "version {} has the value {}, but {why}",
                    this.version, this.value
                ),
                [this.describe()],
            ),
            None => by_version.push((this, made)),
        }
    }
    by_version.sort_by_key(|(this, _)| this.version);
    let mut newest: Option<(&Placed<'_>, u64)> = None;
    for (this, made) in by_version {
        match newest {
            Some((other, newer)) if newer > made && other.version < this.version => {
                let what = format!(
                    "the change to version {newer} is lost: version {} has the value of version {made}",
                    this.version
                );
                findings.add(what, [other.describe(), this.describe()]);
            }
            Some((_, newer)) if newer > made => {}
            Some(_) | None => newest = Some((this, made)),
        }
    }
}

/// Checks rule 4 of the module documentation.
fn time(placed: &[Placed<'_>], findings: &mut Findings) {
    let mut by_end: Vec<_> = placed
        .iter()
        .filter_map(|one| Some((one.ended_ns?, one)))
        .collect();
    by_end.sort_by_key(|(ended, _)| *ended);
    let mut ended = by_end.into_iter().peekable();
    let mut latest: Option<&Placed<'_>> = None;
    for this in placed {
        while let Some((_, one)) = ended.next_if(|(ended, _)| *ended < this.operation.call_ns) {
            if latest.is_none_or(|latest| one.version > latest.version) {
                latest = Some(one);
            }
        }
        let Some(latest) = latest else { continue };
        if this.version < latest.version + u64::from(this.changes) {
            let word = if this.changes { "made" } else { "read" };
            let what = format!(
                "version {} was {word} after version {} had been seen",
                this.version, latest.version
            );
            findings.add(what, [latest.describe(), this.describe()]);
        }
    }
}

impl Placed<'_> {
    /// Describes the operation for a finding.
    fn describe(&self) -> (u64, String) {
        let word = if self.changes { "makes" } else { "reads" };
        let end = self.ended_ns.map_or("its end unknown".to_owned(), |at| {
            format!("until {}", seconds(at))
        });
        let process = self.operation.process;
        let what = format!(
            "process {process} {word} version {} with the value {}, {end}",
            self.version, self.value
        );
        (self.operation.call_ns, what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Kind::{Fail, Info, Invoke, Ok};
    use crate::testing::{History, judged};

    /// Parses a history with one process per operation. `9-10:read3=30` reads version 3 with value
    /// 30 between times 9 and 10. `3-4:from1=10` changes version 1 to value 10. A suffix `!` means
    /// refused, `?` unknown, and `>4` that it became version 4.
    fn history(text: &str) -> History {
        let number = |text: &str| -> u64 { text.parse().unwrap() };
        let add = |history: History, word: &str| {
            let (times, what) = word.split_once(':').unwrap();
            let (begin, end) = times.split_once('-').unwrap();
            let (begin, end) = (number(begin), number(end));
            let (what, value) = what.split_once('=').unwrap();
            let (invoked, kind, done) = if let Some(version) = what.strip_prefix("read") {
                let (version, value) = (number(version), number(value));
                (Op::read(), Ok, Op::VersionRead { version, value })
            } else {
                let expected = number(what.strip_prefix("from").unwrap());
                let (value, version) = value.split_once('>').unwrap_or((value, ""));
                let version = version.parse().unwrap_or(expected + 1);
                let digits = value.trim_end_matches(['!', '?']);
                let (kind, value) = match value.strip_prefix(digits) {
                    Some("!") => (Fail, number(digits)),
                    Some("?") => (Info, number(digits)),
                    _ => (Ok, number(digits)),
                };
                let done = Op::VersionChange {
                    expected: Some(expected),
                    value,
                    version,
                };
                (Op::change(expected, value), kind, done)
            };
            history
                .event(begin, begin, Invoke, invoked)
                .event(end, begin, kind, done)
        };
        text.split_whitespace().fold(History::default(), add)
    }

    /// A history in which version 2 has the value 10. A change to 20 was refused, and a change to
    /// 30 has an unknown outcome.
    const BASE: &str = "1-2:read1=0 3-4:from1=10 5-6:from2=20! 7-8:from2=30?";

    #[test]
    fn what_one_register_does_is_accepted() {
        for (what, more) in [
            ("the unknown change did not happen", "9-10:read2=10"),
            ("it did", "9-10:read3=30"),
            ("it did while somebody read", "9-12:read2=10 10-11:read3=30"),
            ("an operator changed something else", "9-10:read5=10"),
            (
                "a read during a change",
                "9-14:from2=40 10-20:read3=40 15-16:read3=40",
            ),
        ] {
            let history = history(&format!("{BASE} {more}"));
            let found = judged(Checker::Versions, &history);
            assert_eq!(found, (Outcome::Holds, vec![]), "{what}");
        }
        let (outcome, _) = judged(Checker::Versions, &History::default());
        assert_eq!(outcome, Outcome::NothingToCheck);
    }

    #[test]
    fn every_violation_is_found() {
        for (more, word) in [
            ("9-10:from2=40>4", "a change of version 2 became version 4"),
            ("9-12:from2=40 10-11:from2=50", "version 3 has two values"),
            ("9-10:read3=99", "nobody wrote it"),
            ("9-10:read3=20", "its change was refused"),
            (
                "9-10:read3=40 11-12:from2=40",
                "its change began only later",
            ),
            ("9-10:read2=30", "its change has a later place"),
            (
                "9-10:from2=40 11-12:read4=10",
                "the change to version 3 is lost",
            ),
            (
                "9-10:from2=40 11-12:read2=10",
                "version 2 was read after version 3",
            ),
            (
                "9-10:read3=30 11-12:read2=10",
                "version 2 was read after version 3",
            ),
            (
                "9-10:read4=10 11-12:from2=40",
                "version 3 was made after version 4",
            ),
        ] {
            let history = history(&format!("{BASE} {more}"));
            let (outcome, found) = judged(Checker::Versions, &history);
            assert_eq!(outcome, Outcome::Violated, "{more}");
            let mut found = found.iter();
            assert!(found.any(|found| found.contains(word)), "{more}: {found:?}");
        }
    }

    #[test]
    fn a_history_that_proves_nothing_is_said_to() {
        for (what, more) in [
            ("no read after the last change", "9-10:from2=40"),
            ("a value written twice", "9-10:from2=30 11-12:read3=30"),
        ] {
            let history = history(&format!("{BASE} {more}"));
            let (outcome, _) = judged(Checker::Versions, &history);
            assert!(
                matches!(outcome, Outcome::Invalid(_)),
                "{what}: {outcome:?}"
            );
        }
    }
}
