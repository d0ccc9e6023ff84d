//! The parsed statement tree, which tracks the words that the translator has used.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::Error;

/// The maximum length of a quoted statement, in characters. This keeps the comment within the
/// 4096-byte line limit of `clusterserver.conf`.
pub(crate) const QUOTE_MAX: usize = 500;

/// A keyword with its arguments and its block.
///
/// Invariant: only the parsers change `block`, and they look nothing up in it.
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
    /// The positions of each keyword in `block`. Every server looks up the settings of its service.
    index: OnceCell<BTreeMap<String, Vec<usize>>>,
    /// True once the lines that this one overrides have their remark.
    is_found: Cell<bool>,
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
            // A range repeats its line for each server, and a comment quotes no more than this.
            text: original.chars().take(QUOTE_MAX).collect(),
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

    /// Hides the statement from all lookups, because the old program did not act on it.
    pub(crate) fn ignore(&mut self, why: &str) {
        self.words.clear();
        self.note(format!("Left out: {why}."));
    }

    /// Returns the child statements that start with one of the `|`-separated `keywords`.
    pub(crate) fn list(&self, keywords: &str) -> Vec<&Self> {
        let mut positions = Vec::from_iter(self.locate(keywords).flatten());
        positions.sort_unstable();
        positions.into_iter().map(|at| &self.block[*at]).collect()
    }

    fn last(&self, keywords: &str) -> Option<&Self> {
        let last = self.locate(keywords).filter_map(|it| it.last()).max();
        last.map(|at| &self.block[*at])
    }

    fn locate(&self, keywords: &str) -> impl Iterator<Item = &Vec<usize>> {
        let index = self.index.get_or_init(|| {
            let mut index: BTreeMap<String, Vec<usize>> = BTreeMap::new();
            for (at, inner) in self.block.iter().enumerate() {
                index.entry(inner.word(0).to_owned()).or_default().push(at);
            }
            index
        });
        keywords.split('|').filter_map(|keyword| index.get(keyword))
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
        let last = self.last(keywords)?;
        if !last.is_found.replace(true) {
            for earlier in self.list(keywords).into_iter().rev().skip(1) {
                earlier.note("Left out: a later line replaces it.");
            }
        }
        Some(last)
    }

    /// Returns the first argument of the last matching child statement, without marking it as used.
    pub(crate) fn peek(&self, keywords: &str) -> Option<&str> {
        self.last(keywords).map(|found| found.word(1))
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
            found.todo(
                "Left out: this value is not possible here, so the default applies. Correct it, \
                 and import again.",
            );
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
