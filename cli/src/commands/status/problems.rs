//! Renders the verdict and its reasons. Problems that differ only in names and numbers are shown
//! once, so that one cause with a thousand effects does not hide another.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use proto::admin::v1;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind;

use crate::commands::check;
use crate::commands::events::format_time;
use crate::output::{count, some_of};
use crate::table::{Cell, Tone};

/// The maximum number of groups shown per kind of problem or notice topic.
const GROUPS_MAX: usize = 4;

/// A group with more entries than this is folded.
const SPELLED_OUT_MAX: usize = 3;

/// The number of names that a folded group shows.
const NAMES_MAX: usize = 4;

/// One problem or notice.
struct Entry {
    level: Level,
    /// Entries of different classes are never folded together.
    class: (i32, String),
    /// The part of the text that similar entries share.
    shape: String,
    /// The affected host or service. May be empty.
    name: String,
    text: String,
}

/// Renders the verdict, the problems and the notices. With `all`, nothing is folded.
pub(super) fn render(status: &v1::GetStatusResponse, all: bool, color: bool) -> String {
    let assessment = check::assessment(status);
    let mut text = headline(assessment.level(), &assessment.headline, color);
    let servers = status.servers.iter();
    let servers: BTreeMap<&str, _> = servers.map(|it| (it.name.as_str(), it)).collect();
    let problems = assessment.problems.iter().chain(status.problems_of_parts());
    let entries = problems.map(|it| entry(it, servers.get(it.host.as_str()).copied()));
    let known: BTreeSet<&String> = assessment.problems.iter().map(|it| &it.text).collect();
    let notices = status.notices.iter().filter(|it| !known.contains(it));
    let notices = notices.map(|notice| Entry {
        level: Level::Ok,
        class: (0, String::new()),
        shape: shape(notice, &[]),
        name: String::new(),
        text: format!("note: {notice}"),
    });
    let mut entries: Vec<Entry> = entries.chain(notices).collect();
    // A server that is down has one problem for each of its services.
    entries.dedup_by(|one, other| one.text == other.text);
    entries.sort_by_key(|entry| (Reverse(entry.level), entry.class.clone()));
    for class in entries.chunk_by(|one, other| one.class == other.class) {
        let lines = match all {
            true => class.iter().map(|entry| entry.text.clone()).collect(),
            false => fold(class),
        };
        let level = class.first().map_or(Level::Ok, |entry| entry.level);
        text.extend(lines.iter().map(|line| item(line, level, color)));
    }
    text
}

pub(super) fn headline(level: Level, verdict: &str, color: bool) -> String {
    Cell::new(format!("{}: {verdict}", level.word()), check::tone(level)).paint(color) + "\n"
}

pub(super) fn item(text: &str, level: Level, color: bool) -> String {
    let tone = match level {
        Level::Ok => Tone::Plain,
        Level::Warning | Level::Unspecified => Tone::Warning,
        Level::Critical => Tone::Bad,
    };
    format!("  {}\n", Cell::new(text, tone).paint(color))
}

/// Builds the entry for a problem. `server` is set if the affected host is a server.
fn entry(problem: &v1::Problem, server: Option<&v1::ServerStatus>) -> Entry {
    let v1::Problem { host, subject, .. } = problem;
    let service = subject.split('@').next().unwrap_or_default();
    let topic = match problem.kind() == Kind::Notice {
        true => subject.clone(),
        false => String::new(),
    };
    let mut entry = Entry {
        level: problem.level(),
        class: (problem.kind, topic),
        shape: shape(&problem.text, &[host, service]),
        name: if host.is_empty() { subject } else { host }.clone(),
        text: problem.text.clone(),
    };
    let Some(server) = server.filter(|_| problem.kind() == Kind::ServerDown) else {
        return entry;
    };
    let of_service = || server.service(subject)?.down.as_ref();
    if let Some(down) = server.down.as_ref().or_else(of_service) {
        if server.down.is_some() {
            entry.text = format!("{host} is down");
        } else {
            entry.name = format!("{subject} on {host}");
        }
        let reason = down.reason.replace(&server.address, "");
        // Keep status codes such as 404 and 503, because they distinguish different causes.
        let words = reason.split([' ', ',', ':', ';', '"']);
        let codes = words.filter(|word| word.len() == 3 && word.parse::<u16>().is_ok());
        entry.shape = shape(&format!("{}: {reason}", entry.text), &[host, service]);
        entry.shape.extend(codes);
        entry.text += &format!(": {}", down.reason);
        // The date and the time of day, without milliseconds.
        if let Some((time, _)) = format_time(down.since_unix_ms).split_once('.') {
            entry.text += &format!(", since {time}Z");
        }
    }
    entry
}

/// Returns `text` without `names` and without the words that contain a digit.
fn shape(text: &str, names: &[&str]) -> String {
    let words = text.split([' ', ',', ':', ';']);
    let constant =
        |word: &&str| !names.contains(word) && !word.contains(|it: char| it.is_ascii_digit());
    Vec::from_iter(words.filter(constant)).join(" ")
}

/// Returns the lines for the entries of one class, the largest groups first.
fn fold(class: &[Entry]) -> Vec<String> {
    let mut by_shape: BTreeMap<&String, Vec<&Entry>> = BTreeMap::new();
    for entry in class {
        by_shape.entry(&entry.shape).or_default().push(entry);
    }
    let mut groups = Vec::from_iter(by_shape.into_values());
    groups.sort_by_key(|group| Reverse(group.len()));
    let others = groups.split_off(groups.len().min(GROUPS_MAX));
    let mut lines = Vec::new();
    for group in groups {
        match &group[..] {
            [first, rest @ ..] if group.len() > SPELLED_OUT_MAX => {
                lines.push(first.text.clone());
                lines.push(format!(
                    "  and {} more like that{}",
                    rest.len(),
                    names(rest)
                ));
            }
            few => lines.extend(few.iter().map(|entry| entry.text.clone())),
        }
    }
    let others = others.concat();
    if !others.is_empty() {
        let number = count(others.len(), "other");
        lines.push(format!(
            "  and {number}, which --all shows{}",
            names(&others)
        ));
    }
    lines
}

/// Returns a colon followed by the first few names in `entries`, or an empty string if they have no
/// names.
fn names(entries: &[&Entry]) -> String {
    let names = entries.iter().map(|entry| entry.name.as_str());
    let mut names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    // Shorter names first, so that serv2 comes before serv10.
    names.sort_unstable_by_key(|name| (name.len(), *name));
    names.dedup();
    match names.is_empty() {
        true => String::new(),
        false => format!(": {}", some_of(&names, NAMES_MAX)),
    }
}
