//! The tree of statements, which remembers what the translation has used.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::Error;

/// A keyword with its arguments and its block.
#[derive(Default)]
pub(crate) struct Statement {
    /// `FILE:LINE`.
    pub(crate) place: String,
    /// How a comment quotes it.
    pub(crate) text: String,
    pub(crate) words: Vec<String>,
    pub(crate) block: Vec<Statement>,
    /// How many of the first words are accounted for.
    pub(crate) used: Cell<usize>,
    pub(crate) remarks: RefCell<BTreeSet<&'static str>>,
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

    /// Returns a word, or an empty one, without using it.
    pub(crate) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns a word, and marks all up to it as used.
    pub(crate) fn take(&self, index: usize) -> &str {
        self.used.set(self.used.get().max(index + 1));
        self.word(index)
    }

    /// Has a comment say how the result differs from this statement.
    pub(crate) fn remark(&self, why: &'static str) {
        self.remarks.borrow_mut().insert(why);
    }

    /// Lists the statements of the block that have one of the keywords, which `|` separates.
    pub(crate) fn list(&self, keywords: &str) -> Vec<&Self> {
        let matches = |inner: &&Self| keywords.split('|').any(|word| word == inner.word(0));
        self.block.iter().filter(matches).collect()
    }

    /// Like `list`, and marks the first `words` words of each as used.
    pub(crate) fn enter(&self, keywords: &str, words: usize) -> Vec<&Self> {
        let found = self.list(keywords);
        for inner in &found {
            inner.take(words - 1);
        }
        found
    }

    /// Finds the last such statement, which is the one that counts.
    pub(crate) fn find(&self, keywords: &str) -> Option<&Self> {
        let mut all = self.list(keywords);
        let last = all.pop();
        for earlier in all {
            earlier.remark("Left out: a later line replaces it.");
        }
        last
    }

    /// Uses the argument of a statement in the block, if `parse` accepts it.
    pub(crate) fn get<T>(&self, keywords: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        let found = self.find(keywords)?;
        let value = parse(found.word(1));
        found.take(1);
        if value.is_none() {
            found.remark("Left out: this value is not possible here.");
        }
        value
    }

    pub(crate) fn parse_address(&self, word: &str) -> Result<IpAddr, Error> {
        word.parse()
            .map_err(|_| Error::at(&self.place, format!("`{word}` is not an IP address")))
    }

    /// Uses a port. A missing one is 0.
    pub(crate) fn take_port(&self, index: usize) -> Result<u16, Error> {
        let word = self.take(index);
        let port = if word.is_empty() { Ok(0) } else { word.parse() };
        port.map_err(|_| Error::at(&self.place, format!("`{word}` is not a port number")))
    }
}

/// Uses a setting of the innermost scope that has it. The first scope is the innermost.
pub(crate) fn inherit<T>(
    scopes: &[&Statement],
    keywords: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Option<T> {
    scopes
        .iter()
        .fold(None, |inner, scope| inner.or(scope.get(keywords, &parse)))
}

/// Returns a parser of whole numbers within bounds.
pub(crate) fn number(min: u32, max: u32) -> impl Fn(&str) -> Option<u32> {
    move |word| {
        word.parse()
            .ok()
            .filter(|number| (min..=max).contains(number))
    }
}

/// Returns a parser of seconds. Its result and its bounds are milliseconds.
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

/// Accepts an absolute path that stays one word in `clusterserver.conf`.
pub(crate) fn parse_path(word: &str) -> Option<String> {
    let plain = word.chars().all(|c| c.is_ascii_graphic() && c != '#');
    (plain && word.starts_with('/') && !word.contains("${")).then(|| word.to_owned())
}
