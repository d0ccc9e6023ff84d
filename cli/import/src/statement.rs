//! The parsed statement tree, which tracks the words that the translator has used.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::Error;

/// A keyword with its arguments and its block.
#[derive(Default)]
pub(crate) struct Statement {
    /// The statement's location in the input, as `FILE:LINE`.
    pub(crate) place: String,
    /// The original text, for quoting in comments.
    pub(crate) text: String,
    pub(crate) words: Vec<String>,
    pub(crate) block: Vec<Statement>,
    /// The number of leading words that have been translated.
    pub(crate) used: Cell<usize>,
    pub(crate) remarks: RefCell<BTreeSet<Remark>>,
}

/// A comment on a statement, which appears at the end of the output.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Remark {
    /// The behaviour changes, or may change, so the operator has to decide.
    Todo(String),
    /// The behaviour stays the same, but the operator may not expect the translation.
    Note(String),
}

impl Statement {
    pub(crate) fn new(place: &str, words: Vec<String>) -> Self {
        Self {
            place: place.to_owned(),
            text: words.join(" "),
            words,
            ..Self::default()
        }
    }

    /// Creates a keepalived statement from `meaning`, the translation of the `original` text in
    /// another format.
    pub(crate) fn restate(place: &str, original: &str, meaning: &str) -> Self {
        let words = meaning.split_whitespace().map(str::to_owned).collect();
        Self {
            text: original.to_owned(),
            ..Self::new(place, words)
        }
    }

    /// Returns the word at `index`, or an empty string, without marking it as used.
    pub(crate) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns the word at `index`, and marks it and all earlier words as used.
    pub(crate) fn take(&self, index: usize) -> &str {
        self.used.set(self.used.get().max(index + 1));
        self.word(index)
    }

    /// Marks the whole statement as used, with its block.
    pub(crate) fn take_all(&self) {
        self.take(self.words.len());
        self.block.iter().for_each(Self::take_all);
    }

    /// Records that the translation changes, or may change, what this statement did.
    pub(crate) fn todo(&self, why: impl Into<String>) {
        self.remarks.borrow_mut().insert(Remark::Todo(why.into()));
    }

    /// Records a remark on this statement that involves no change in behaviour.
    pub(crate) fn note(&self, why: impl Into<String>) {
        self.remarks.borrow_mut().insert(Remark::Note(why.into()));
    }

    /// Returns the child statements that start with one of the `|`-separated `keywords`.
    pub(crate) fn list(&self, keywords: &str) -> Vec<&Self> {
        let matches = |inner: &&Self| keywords.split('|').any(|word| word == inner.word(0));
        self.block.iter().filter(matches).collect()
    }

    /// Returns the child statements that start with one of the `keywords`, and marks the first
    /// `words` words of each as used.
    pub(crate) fn enter(&self, keywords: &str, words: usize) -> Vec<&Self> {
        let found = self.list(keywords);
        for inner in &found {
            inner.take(words - 1);
        }
        found
    }

    /// Returns the last matching child statement, which overrides earlier ones, as in keepalived.
    pub(crate) fn find(&self, keywords: &str) -> Option<&Self> {
        let mut all = self.list(keywords);
        let last = all.pop();
        for earlier in all {
            earlier.note("Left out: a later line replaces it.");
        }
        last
    }

    /// Returns the first argument of the last matching child statement, without marking it as used.
    pub(crate) fn peek(&self, keywords: &str) -> Option<&str> {
        self.list(keywords).pop().map(|found| found.word(1))
    }

    /// Returns the lines in the blocks of the matching child statements, and marks the keywords of
    /// those blocks as used.
    pub(crate) fn entries(&self, keywords: &str) -> Vec<&Self> {
        let lists = self.enter(keywords, 1).into_iter();
        lists.flat_map(|list| &list.block).collect()
    }

    /// Returns true if both statements have the same words and the same blocks.
    pub(crate) fn equals(&self, other: &Self) -> bool {
        let mut pairs = self.block.iter().zip(&other.block);
        self.words == other.words
            && self.block.len() == other.block.len()
            && pairs.all(|(one, other)| one.equals(other))
    }

    /// Parses the argument of a child statement and marks it as used. Adds a remark if `parse`
    /// rejects it.
    pub(crate) fn get<T>(&self, keywords: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        let found = self.find(keywords)?;
        let value = parse(found.word(1));
        found.take(1);
        if value.is_none() {
            found.todo("Left out: this value is not possible here.");
        }
        value
    }

    pub(crate) fn parse_address(&self, word: &str) -> Result<IpAddr, Error> {
        word.parse()
            .map_err(|_| Error::at(&self.place, format!("`{word}` is not an IP address")))
    }

    /// Parses the word at `index` as a port and marks it as used. Returns 0 if the word is missing.
    pub(crate) fn take_port(&self, index: usize) -> Result<u16, Error> {
        let word = self.take(index);
        let port = if word.is_empty() { Ok(0) } else { word.parse() };
        port.map_err(|_| Error::at(&self.place, format!("`{word}` is not a port number")))
    }
}

/// Returns a setting from the innermost scope that defines it. `scopes` starts with the innermost.
pub(crate) fn inherit<T>(
    scopes: &[&Statement],
    keywords: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Option<T> {
    scopes
        .iter()
        .fold(None, |inner, scope| inner.or(scope.get(keywords, &parse)))
}

/// Returns a parser that accepts integers from `min` to `max`, inclusive.
pub(crate) fn number(min: u32, max: u32) -> impl Fn(&str) -> Option<u32> {
    move |word| {
        word.parse()
            .ok()
            .filter(|number| (min..=max).contains(number))
    }
}

/// Returns a parser that converts seconds to milliseconds. The bounds are in milliseconds.
pub(crate) fn millis(min: u128, max: u128) -> impl Fn(&str) -> Option<u128> {
    move |word| {
        let time = Duration::try_from_secs_f64(word.parse().ok()?).ok()?;
        Some(time.as_millis()).filter(|time| (min..=max).contains(time))
    }
}

pub(crate) fn format_millis(millis: u128) -> String {
    match millis % 1000 {
        0 => format!("{}s", millis / 1000),
        _ => format!("{millis}ms"),
    }
}

/// Formats bytes as a quoted string. Returns `None` if `bytes` is empty or too long for one line.
pub(crate) fn quote_text(bytes: &[u8]) -> Option<String> {
    /// Two texts of this length fit into a line, even if every byte is escaped.
    const BYTES_MAX: usize = 400;
    let escaped = bytes.escape_ascii().to_string().replace("\\'", "'");
    (1..=BYTES_MAX)
        .contains(&bytes.len())
        .then(|| format!("\"{escaped}\""))
}

pub(crate) fn parse_switch(word: &str) -> Option<bool> {
    match word {
        "" | "on" | "true" | "yes" => Some(true),
        "off" | "false" | "no" => Some(false),
        _ => None,
    }
}

pub(crate) fn parse_name(word: &str) -> Option<String> {
    let plain = word
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    (plain && (1..=64).contains(&word.len())).then(|| word.to_owned())
}

/// Accepts an absolute path that can be written as a single word in `clusterserver.conf`.
pub(crate) fn parse_path(word: &str) -> Option<String> {
    let plain = word.chars().all(|c| c.is_ascii_graphic() && c != '#');
    (plain && word.starts_with('/') && !word.contains("${")).then(|| word.to_owned())
}
