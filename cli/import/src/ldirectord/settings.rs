//! Reads the lines of ldirectord.cf, and looks up the settings of a service.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;

use conf::HostAddr;

use crate::statement::Statement;
use crate::{Error, endpoint, input};

/// The keys that only modify another setting. They are translated wherever they have an effect.
const MODIFIERS: &str = "\
    checkcommand checkcount checkport checktimeout database emailalertfrom failurecount fallback6 \
    httpmethod login negotiatetimeout passwd receive request secret service smtp virtualhost";

/// A line of the form `key=value`.
pub(super) struct Setting<'a> {
    pub(super) place: String,
    text: &'a str,
    pub(super) key: &'a str,
    pub(super) value: &'a str,
    is_used: Cell<bool>,
}

/// The global lines, or those of one service.
pub(super) struct Scope<'a> {
    pub(super) lines: &'a [Setting<'a>],
    /// The last line of each key, which overrides the earlier ones.
    last: BTreeMap<&'a str, &'a Setting<'a>>,
}

/// A `virtual` line, the indented lines below it, and the global lines.
pub(super) struct Section<'a> {
    pub(super) head: &'a Setting<'a>,
    pub(super) own: Scope<'a>,
    pub(super) globals: &'a Scope<'a>,
}

type Lines<'a> = Vec<Setting<'a>>;

/// Returns the global lines, and the lines of each service.
pub(super) fn read<'a>(file: &Path, text: &'a str) -> Result<(Lines<'a>, Vec<Lines<'a>>), Error> {
    let (mut globals, mut services) = (Vec::new(), Vec::<Lines<'a>>::new());
    for (index, line) in text.lines().enumerate() {
        let place = format!("{}:{}", file.display(), index + 1);
        let text = strip_comment(line);
        let old_switch = (text == "supervised").then_some((text, "yes"));
        let pair = text.split_once('=').or(old_switch);
        let is_label = pair.is_some_and(|(key, _)| matches!(key.trim(), "comment" | "servicename"));
        input::check_characters(&place, line, if is_label { "" } else { text })?;
        let (key, value) = match pair {
            Some((key, value)) => (key.trim(), value.trim()),
            None if text.is_empty() => continue,
            None => return Err(Error::at(&place, "this line is not KEY=VALUE")),
        };
        if value.starts_with('\'') {
            let why = "found the quotation mark '; type a straight double quote (\")";
            return Err(Error::at(&place, why));
        }
        let quoted = value.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        let setting = Setting {
            place,
            text,
            key,
            value: quoted.unwrap_or(value),
            is_used: Cell::new(false),
        };
        let is_indented = line.starts_with(char::is_whitespace);
        match (key, services.last_mut().filter(|_| is_indented)) {
            ("virtual" | "virtual6", _) => services.push(vec![setting]),
            (_, Some(service)) => service.push(setting),
            ("real" | "real6", None) => {
                let why = "indent the lines of a service below its `virtual` line";
                return Err(Error::at(&setting.place, why));
            }
            (_, None) => globals.push(setting),
        }
    }
    Ok((globals, services))
}

impl Setting<'_> {
    pub(super) fn restate(&self, meaning: &str) -> Statement {
        self.is_used.set(true);
        Statement::restate(&self.place, self.text, meaning)
    }

    /// Restates the line as `keyword`, with the whole `value` as its only argument.
    pub(super) fn rename(&self, keyword: &str, value: &str) -> Statement {
        let mut statement = self.restate(keyword);
        statement.words.push(value.to_owned());
        statement
    }

    /// Returns a statement that only reports what is lost with this line.
    pub(super) fn lose(&self, why: &str) -> Statement {
        let statement = self.restate("");
        statement.todo(why);
        statement
    }

    pub(super) fn parse_endpoint(&self, word: &str) -> Result<(HostAddr, u16), Error> {
        endpoint::parse(word).map_err(|why| Error::at(&self.place, why))
    }
}

impl<'a> Scope<'a> {
    pub(super) fn new(lines: &'a [Setting<'a>]) -> Self {
        let last = lines.iter().map(|line| (line.key, line)).collect();
        Self { lines, last }
    }

    /// Returns the last line with this key, and marks it as used.
    pub(super) fn find(&self, key: &str) -> Option<&'a Setting<'a>> {
        self.last
            .get(key)
            .copied()
            .inspect(|it| it.is_used.set(true))
    }

    /// Returns a statement for each untranslated line, so that the output's comments report it.
    pub(super) fn list_unused(&self) -> Vec<Statement> {
        let is_modifier = |line: &Setting<'_>| MODIFIERS.split(' ').any(|key| key == line.key);
        let lines = self.lines.iter();
        let unused = lines.filter(|it| !self.last[it.key].is_used.get() && !is_modifier(it));
        // Collect first, because restating marks a line as used.
        let unused = Vec::from_iter(unused).into_iter();
        unused.map(|it| it.rename(it.key, it.value)).collect()
    }
}

impl<'a> Section<'a> {
    /// Returns the service's line with this key, or else the global one. Marks both as used.
    pub(super) fn find(&self, key: &str) -> Option<&'a Setting<'a>> {
        self.own.find(key).or(self.globals.find(key))
    }

    pub(super) fn value(&self, key: &str) -> Option<&'a str> {
        self.find(key).map(|line| line.value)
    }
}

fn strip_comment(line: &str) -> &str {
    let mut is_quoted = false;
    let start = line.find(|character| {
        is_quoted ^= character == '"';
        character == '#' && !is_quoted
    });
    line[..start.unwrap_or(line.len())].trim()
}
