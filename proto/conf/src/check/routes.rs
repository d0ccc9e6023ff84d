//! Validates `Route` and `Rule` lines. As in ip(8), their keywords may appear in any order.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::findings::suggest;
use super::super::lex::Token;
use super::super::parse::ParsedStatement;
use super::super::prefix::Prefix;
use super::super::routes::{MAIN_TABLE, Route, RouteKind, RouteScope, Rule, TABLE_NAMES};
use super::super::values::{self, ValueError};
use super::Reader;
use super::options::{LineOptions, listed};

/// The keywords that take a value, each paired with its canonical name.
type Words = [(&'static str, &'static str)];

const ROUTE_WORDS: &Words = &[
    ("to", "to"),
    ("via", "via"),
    ("dev", "dev"),
    ("src", "src"),
    ("table", "table"),
    ("metric", "metric"),
    ("scope", "scope"),
    ("mtu", "mtu"),
];
const RULE_WORDS: &Words = &[
    ("from", "from"),
    ("to", "to"),
    ("iif", "iif"),
    ("oif", "oif"),
    ("fwmark", "fwmark"),
    ("table", "table"),
    ("lookup", "table"),
    ("priority", "priority"),
    ("pref", "priority"),
];
/// The map key for a route's kind, which is written without a keyword.
const KIND: &str = "type";
/// The valid MTUs, from the IPv4 minimum (RFC 791) to the largest value that Linux stores in a
/// route.
const MTU_BOUNDS: RangeInclusive<u32> = 68..=65_520;

impl<'a> Reader {
    /// Parses a `Route` line. Returns `None` after reporting an error.
    pub(super) fn route(&mut self, line: &ParsedStatement<'a>) -> Option<Route> {
        let errors = self.findings.errors();
        let words = self.words(line, ROUTE_WORDS, |word| {
            if RouteKind::NAMES.iter().any(|(name, _)| *name == word) {
                Some(KIND)
            } else if word == "onlink" {
                Some("onlink")
            } else {
                let is_address =
                    word.contains(':') || word.starts_with(|c: char| c.is_ascii_digit());
                (is_address || word == "default").then_some("to")
            }
        })?;
        let to = self.network(&words, "to");
        let via = self.value(&words, "via", values::address);
        let source = self.value(&words, "src", values::address);
        let given = [
            ("to", to.map(Prefix::address)),
            ("via", via),
            ("src", source),
        ];
        let all = self.everything(&words, &given);
        let route = Route {
            to: to.unwrap_or(all),
            kind: self.choice(KIND, &words, &RouteKind::NAMES),
            via,
            device: self.value(&words, "dev", values::interface),
            source,
            table: self.value(&words, "table", table).unwrap_or(MAIN_TABLE),
            metric: self.whole_number(&words, "metric", 0..=u32::MAX),
            scope: self.chosen("scope", &words, &RouteScope::NAMES),
            onlink: words.contains_key("onlink"),
            mtu: self.whole_number(&words, "mtu", MTU_BOUNDS),
        };
        if self.findings.errors() > errors {
            return None;
        }
        let Some((code, message, help)) = unusable(&route, words.contains_key("to")) else {
            return Some(route);
        };
        self.findings
            .push(Finding::error(code, line.span(), message).help(help));
        None
    }

    /// Parses a `Rule` line. Returns `None` after reporting an error.
    pub(super) fn rule(&mut self, line: &ParsedStatement<'a>) -> Option<Rule> {
        let errors = self.findings.errors();
        let words = self.words(line, RULE_WORDS, |_| None)?;
        let (from, to) = (self.network(&words, "from"), self.network(&words, "to"));
        let given = [("from", from), ("to", to)].map(|(key, it)| (key, it.map(Prefix::address)));
        let all = self.everything(&words, &given);
        let rule = Rule {
            from: from.unwrap_or(all),
            to: to.unwrap_or(all),
            input_device: self.value(&words, "iif", values::interface),
            output_device: self.value(&words, "oif", values::interface),
            fwmark: self.value(&words, "fwmark", fwmark),
            table: self.value(&words, "table", table).unwrap_or(MAIN_TABLE),
            priority: self.whole_number(&words, "priority", 1..=u32::MAX),
        };
        (self.findings.errors() == errors).then_some(rule)
    }

    /// Collects a line's keywords and values. `bare` returns the key for a value written without a
    /// keyword. Stops at the first error, after which keywords and values are ambiguous.
    fn words(
        &mut self,
        line: &ParsedStatement<'a>,
        known: &Words,
        bare: fn(&str) -> Option<&'static str>,
    ) -> Option<LineOptions<'a>> {
        self.count(line, 1, usize::MAX);
        let usage = format!("write `{}`", line.directive.usage());
        let mut words = BTreeMap::new();
        let mut rest = line.arguments.iter().copied();
        while let Some(word) = rest.next() {
            let named = known.iter().find(|(name, _)| *name == word.text);
            let (key, value) = match (named, bare(word.text)) {
                (Some((_, key)), _) => (*key, rest.next()),
                (None, Some(key)) => (key, Some(word)),
                (None, None) => {
                    let names = || known.iter().map(|(name, _)| *name);
                    let message =
                        format!("`{}` has no word `{}`", line.directive.name(), word.text);
                    self.findings.push(
                        Finding::error(Code::UnknownOption, word.span(), message)
                            .help(format!("its words are {}", listed(names())))
                            .did_you_mean(suggest(word.text, names())),
                    );
                    return None;
                }
            };
            let Some(value) = value else {
                let message = format!("`{}` needs a value", word.text);
                self.findings
                    .push(Finding::error(Code::MissingArgument, word.span(), message).help(usage));
                return None;
            };
            if let Some(first) = words.insert(key, value) {
                self.duplicate_option(key, value.span(), first.span());
                return None;
            }
        }
        (!words.is_empty()).then_some(words)
    }

    fn whole_number(
        &mut self,
        words: &LineOptions<'a>,
        key: &str,
        bounds: RangeInclusive<u32>,
    ) -> Option<u32> {
        self.value(words, key, |word| values::number(key, word, bounds))
    }

    /// Parses a network. Returns `None` if it is absent or invalid, and for `default` and `all`,
    /// whose IP version depends on the rest of the line.
    fn network(&mut self, words: &LineOptions<'a>, key: &str) -> Option<Prefix> {
        let word: Token<'a> = *words.get(key)?;
        if ["default", "all"].contains(&word.text) {
            return None;
        }
        let network = word.text.parse::<Prefix>().map_err(|error| {
            let message = format!("`{}` is not a network: {error}", word.text);
            let help = "a network as in `10.1.0.0/24` or `2001:db8::/64`, or a single address";
            ValueError::new(Code::BadAddress, message, help)
        });
        let network = self.accept(word, network)?;
        let written = word.text.split('/').next().and_then(|it| it.parse().ok());
        if written != Some(network.address()) {
            let message = format!("`{}` is a host of the network `{network}`", word.text);
            self.findings.push(
                Finding::warning(Code::HostBits, word.span(), message)
                    .help(format!("`{network}` is used instead")),
            );
        }
        Some(network)
    }

    /// Returns `0.0.0.0/0` or `::/0` to match the line's IP version, which defaults to IPv4.
    /// Reports an error if the line mixes IP versions.
    fn everything(&mut self, words: &LineOptions<'a>, given: &[(&str, Option<IpAddr>)]) -> Prefix {
        let mut given = given
            .iter()
            .filter_map(|(key, address)| Some((*words.get(*key)?, (*address)?.is_ipv6())));
        let Some((first, is_ipv6)) = given.next() else {
            return Prefix::new(Ipv4Addr::UNSPECIFIED.into(), 0);
        };
        if let Some((other, _)) = given.find(|(_, version)| *version != is_ipv6) {
            let message = format!("`{}` and `{}` differ in IP version", first.text, other.text);
            self.findings.push(
                Finding::error(Code::MixedFamilies, other.span(), message)
                    .help("write one line for IPv4 and one for IPv6"),
            );
        }
        if is_ipv6 {
            Prefix::new(Ipv6Addr::UNSPECIFIED.into(), 0)
        } else {
            Prefix::new(Ipv4Addr::UNSPECIFIED.into(), 0)
        }
    }
}

/// Returns the reason why the kernel would reject `route`, and a suggested fix.
fn unusable(route: &Route, has_destination: bool) -> Option<(Code, &'static str, &'static str)> {
    let has_next_hop = route.via.is_some() || route.device.is_some();
    let is_unicast = route.kind == RouteKind::Unicast;
    let is_link_local = matches!(route.via, Some(IpAddr::V6(via)) if via.is_unicast_link_local());
    let is_near = matches!(route.scope, Some(RouteScope::Link | RouteScope::Host));
    let problems = [
        (
            !has_destination,
            Code::MissingArgument,
            "the route has no destination",
            "begin it with `default`, or with a network such as `10.1.0.0/24`",
        ),
        (
            is_unicast && !has_next_hop,
            Code::MissingArgument,
            "the route has no next hop",
            "add `via <ip>`, `dev <interface>` or both",
        ),
        (
            !is_unicast && has_next_hop,
            Code::ExtraArgument,
            "a route that drops packets has no next hop",
            "remove `via` and `dev`",
        ),
        (
            route.onlink && (route.via.is_none() || route.device.is_none()),
            Code::MissingArgument,
            "`onlink` needs a next hop and its interface",
            "write `via <ip> dev <interface> onlink`",
        ),
        (
            is_link_local && route.device.is_none(),
            Code::MissingArgument,
            "a link-local next hop needs an interface",
            "add `dev <interface>`",
        ),
        (
            is_near && route.via.is_some() && route.to.address().is_ipv4(),
            Code::ExtraArgument,
            "a route through a next hop has the scope `global`",
            "remove `scope` or `via`",
        ),
    ];
    let mut found = problems.into_iter().filter(|(applies, ..)| *applies);
    found
        .next()
        .map(|(_, code, message, help)| (code, message, help))
}

/// Parses a routing table ID. Ignores /etc/iproute2/rt_tables, which may differ between ATMs.
fn table(word: &str) -> Result<u32, ValueError> {
    let named = TABLE_NAMES.iter().find(|(name, _)| *name == word);
    named.map_or_else(
        || {
            values::number("table", word, 1..=u32::MAX).map_err(|error| ValueError {
                help: "`main`, or the table's number, which /etc/iproute2/rt_tables gives"
                    .to_owned(),
                ..error
            })
        },
        |(_, number)| Ok(*number),
    )
}

/// Parses `<mark>[/<mask>]`, each decimal or hexadecimal.
fn fwmark(word: &str) -> Result<(u32, u32), ValueError> {
    let number = |text: &str| {
        let (digits, radix) = text.strip_prefix("0x").map_or((text, 10), |hex| (hex, 16));
        u32::from_str_radix(digits, radix).ok()
    };
    let parsed = match word.split_once('/') {
        Some((mark, mask)) => number(mark).zip(number(mask)),
        None => number(word).map(|mark| (mark, u32::MAX)),
    };
    parsed.ok_or_else(|| {
        let help = "a 32-bit number with an optional mask, as in `7` or `0x10/0xff`";
        ValueError::new(
            Code::BadNumber,
            format!("`{word}` is not a firewall mark"),
            help,
        )
    })
}
