//! Parses the flags and `key=value` options at the end of a line.

use std::collections::BTreeMap;
use std::ops::Range;

use super::super::bounds::RISE_FALL_MAX;
use super::super::check_values::{self, QUERY_TYPES};
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::findings::suggest;
use super::super::lex::Token;
use super::super::text;
use super::super::types::AgentOptions;
use super::super::values::{self, ValueError};
use super::Reader;

/// The options of one line, as a map from each key to the token of its value.
pub(super) type LineOptions<'a> = BTreeMap<&'static str, Token<'a>>;

impl<'a> Reader {
    /// Parses `words` as options, and reports unknown and duplicate ones. Keys in `known` that end
    /// with `=` take a value.
    pub(super) fn options(
        &mut self,
        what: &str,
        known: &[&'static str],
        words: &[Token<'a>],
    ) -> LineOptions<'a> {
        let mut options = LineOptions::new();
        for word in words {
            let (key, value) = word
                .split('=')
                .map_or((*word, None), |(key, value)| (key, Some(value)));
            let is = |option: &&&'static str| {
                let takes_value = option.ends_with('=');
                takes_value == value.is_some()
                    && option.trim_end_matches('=').eq_ignore_ascii_case(key.text)
            };
            let Some(option) = known.iter().find(is).copied() else {
                self.unknown_option(what, known, *word, key);
                continue;
            };
            if let Some(first) = options.get(option) {
                self.duplicate_option(option, word.span(), first.span());
                continue;
            }
            options.insert(option, value.unwrap_or(*word));
        }
        options
    }

    fn unknown_option(
        &mut self,
        what: &str,
        known: &[&'static str],
        word: Token<'a>,
        key: Token<'a>,
    ) {
        let bare = known.iter().map(|option| option.trim_end_matches('='));
        let suggestion = suggest(key.text, bare)
            .and_then(|bare| {
                known
                    .iter()
                    .find(|option| option.trim_end_matches('=') == bare)
            })
            .copied();
        let message = format!("`{what}` has no option `{}`", word.text);
        let help = crate::keywords::limit_remedy(key.text)
            .unwrap_or_else(|| format!("its options are {}", listed(known.iter().copied())));
        self.findings.push(
            Finding::error(Code::UnknownOption, word.span(), message)
                .help(help)
                .did_you_mean(suggestion),
        );
    }

    pub(super) fn duplicate_option(
        &mut self,
        option: &str,
        again: Range<usize>,
        first: Range<usize>,
    ) {
        self.findings.push(
            Finding::error(
                Code::DuplicateOption,
                again,
                format!("`{option}` is given twice"),
            )
            .label("again here")
            .related(first, "first given here"),
        );
    }

    /// Parses the value of an option. Returns `None` if it is absent or invalid.
    pub(super) fn value<T>(
        &mut self,
        options: &LineOptions<'a>,
        option: &str,
        parse: impl FnOnce(&str) -> Result<T, ValueError>,
    ) -> Option<T> {
        let word = *options.get(option)?;
        self.accept(word, parse(word.text))
    }

    /// Returns true if the line has `reject=silent`.
    pub(super) fn silent(&mut self, options: &LineOptions<'a>) -> bool {
        self.choice("reject=", options, &[("answer", false), ("silent", true)])
    }

    /// Parses `rise=` or `fall=`, and returns `None` if the option is absent or invalid.
    pub(super) fn rise_or_fall(
        &mut self,
        option: &'static str,
        options: &LineOptions<'a>,
    ) -> Option<u32> {
        options.get(option).copied().and_then(|word| {
            self.accept(word, values::number(option, word.text, 1..=RISE_FALL_MAX))
        })
    }

    pub(super) fn choice<T: Copy + Default>(
        &mut self,
        option: &str,
        options: &LineOptions<'a>,
        names: &[(&str, T)],
    ) -> T {
        self.chosen(option, options, names).unwrap_or_default()
    }

    /// Parses an option that takes one of a fixed set of values. Returns `None` if it is absent or
    /// invalid.
    pub(super) fn chosen<T: Copy>(
        &mut self,
        option: &str,
        options: &LineOptions<'a>,
        names: &[(&str, T)],
    ) -> Option<T> {
        let word = options.get(option)?;
        if let Some((_, value)) = names
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(word.text))
        {
            return Some(*value);
        }
        let names = || names.iter().map(|(name, _)| *name);
        let message = format!("`{}` is not a valid value of `{option}`", word.text);
        self.findings.push(
            Finding::error(Code::BadOptionValue, word.span(), message)
                .help(format!("one of {}", listed(names())))
                .did_you_mean(suggest(word.text, names())),
        );
        None
    }

    /// `built_in` is the check's [canonical name](crate::Config::built_in_name).
    pub(super) fn agent_options(
        &mut self,
        built_in: Option<&str>,
        options: &LineOptions<'a>,
    ) -> AgentOptions {
        let at_vip = self.chosen("check=", options, &[("server", false), ("vip", true)]);
        let query_type = self.chosen("query-type=", options, &QUERY_TYPES.map(|it| (it, it)));
        let verify = self.value(options, "verify=", check_values::roots);
        let mut given = |option: &str, check: fn(&str) -> Result<(), ValueError>| {
            let word = *options.get(option)?;
            let checked = check(word.text).map(|()| word.text.to_owned());
            self.accept(word, checked)
        };
        AgentOptions {
            path: given("agent-path=", values::http_path),
            server_name: given("server-name=", values::server_name),
            expect: match built_in {
                Some("connect" | "dnsAgent") => given("expect=", text::validate),
                Some(_) | None => given("expect=", values::statuses),
            },
            expect_body: given("expect-body=", text::validate),
            send: given("send=", text::validate),
            standby: given("standby=", text::validate),
            login: given("agent-login=", values::login),
            at_vip,
            query: match built_in {
                Some("dnsAgent") => given("query=", check_values::dns_name),
                Some(_) | None => given("query=", check_values::grpc_service),
            },
            query_type: query_type.map(str::to_owned),
            database: given("database=", check_values::database),
            verify,
        }
    }
}

pub(super) fn listed<'n>(names: impl Iterator<Item = &'n str>) -> String {
    names
        .map(|name| format!("`{name}`"))
        .collect::<Vec<_>>()
        .join(", ")
}
