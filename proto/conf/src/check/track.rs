//! Validates the `TieBreaker`, `Preempt` and `Track` lines.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use super::super::bounds::{
    ARGUMENTS_BYTES_MAX, CHECK_FREQUENCY_MIN, CHECK_MAX, CHECK_TIMEOUT_MIN, PREEMPT_MAX,
    TRACK_WEIGHT_MAX, TRACKS_MAX,
};
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::findings::suggest;
use super::super::keywords::{Directive, TRACK_KINDS, TRACK_OPTIONS};
use super::super::lex::Token;
use super::super::parse::{ParsedBlock, ParsedStatement};
use super::super::text;
use super::super::track::{TieBreaker, Track, TrackedCheck, Url};
use super::super::types::Program;
use super::super::values::{self, ValueError};
use super::options::{LineOptions, listed};
use super::{Reader, Singles};

impl<'a> Reader {
    /// Parses the `TieBreaker` line of a pool of `atms` ATMs, or returns the default.
    pub(super) fn tie_breaker(&mut self, singles: &Singles<'_, 'a>, atms: usize) -> TieBreaker {
        let given = self
            .single_argument(singles, Directive::TieBreaker)
            .and_then(|word| Some((word, self.accept(word, tie_breaker(word.text))?)));
        let Some((word, tie_breaker)) = given else {
            return TieBreaker::default_for(atms);
        };
        if atms == 1 && tie_breaker != TieBreaker::None {
            let message = "`TieBreaker` has no effect with one ATM";
            self.findings.push(
                Finding::warning(Code::OptionWithoutEffect, word.span(), message)
                    .help("a single ATM never loses its majority; remove the line"),
            );
        }
        // The line is easily left behind when a pair gets its third vote.
        if atms > 2 && tie_breaker != TieBreaker::None {
            let message = format!("`TieBreaker` allows a split brain, even with {atms} votes");
            self.findings.push(
                Finding::warning(Code::TieBreakerSplitBrain, word.span(), message)
                    .help("remove the line, unless an ATM must serve without a majority"),
            );
        }
        tie_breaker
    }

    pub(super) fn preempt(&mut self, singles: &Singles<'_, 'a>) -> Option<Duration> {
        let line = singles.get(&Directive::Preempt)?;
        self.count(line, 0, 1);
        match line.arguments.first().filter(|word| word.text != "0") {
            Some(word) => {
                let bounds = Duration::ZERO..=PREEMPT_MAX;
                self.accept(*word, values::duration("Preempt", word.text, bounds))
            }
            None => Some(Duration::ZERO),
        }
    }

    pub(super) fn tracks(&mut self, block: &ParsedBlock<'a>) -> Vec<Track> {
        let mut tracks: Vec<(Track, Range<usize>)> = Vec::new();
        let lines = block.statements.iter();
        for line in lines.filter(|line| line.directive == Directive::Track) {
            let Some(track) = self.track(line) else {
                continue;
            };
            let id = track.id();
            if let Some((_, first)) = tracks.iter().find(|(it, _)| it.id() == id) {
                let message = format!("`{track}` is tracked twice");
                self.findings.push(
                    Finding::error(Code::DuplicateDirective, line.span(), message)
                        .label("again here")
                        .related(first.clone(), "first tracked here")
                        .help("remove one of the two lines"),
                );
            } else if tracks.len() == TRACKS_MAX {
                let message = format!("there are more than {TRACKS_MAX} `Track` lines");
                self.findings.push(
                    Finding::error(Code::TooManyLines, line.span(), message)
                        .label("one too many")
                        .help("combine several checks in one program"),
                );
                break;
            } else {
                tracks.push((track, line.span()));
            }
        }
        tracks.into_iter().map(|(track, _)| track).collect()
    }

    fn track(&mut self, line: &ParsedStatement<'a>) -> Option<Track> {
        self.count(line, 2, usize::MAX);
        let [kind, subject, options @ ..] = &line.arguments[..] else {
            return None;
        };
        let mut kinds = TRACK_KINDS.iter();
        let Some((kind, own)) = kinds.find(|(name, _)| name.eq_ignore_ascii_case(kind.text)) else {
            let names = || TRACK_KINDS.iter().map(|(name, _)| *name);
            let message = format!("`{}` cannot be tracked", kind.text);
            self.findings.push(
                Finding::error(Code::BadOptionValue, kind.span(), message)
                    .help(format!("one of {}", listed(names())))
                    .did_you_mean(suggest(kind.text, names())),
            );
            return None;
        };
        let known = [*own, TRACK_OPTIONS].concat();
        let options = self.options(&format!("Track {kind}"), &known, options);
        let check = self.tracked_check(kind, *subject, &options);
        let interval = self.value(&options, "interval=", |word| {
            values::duration("interval=", word, CHECK_FREQUENCY_MIN..=CHECK_MAX)
        });
        let timeout = self.value(&options, "timeout=", |word| {
            values::duration("timeout=", word, CHECK_TIMEOUT_MIN..=CHECK_MAX)
        });
        let rise = self.rise_or_fall("rise=", &options);
        let fall = self.rise_or_fall("fall=", &options);
        let drops_address = self.choice("on-fail=", &options, &[("keep", false), ("drop", true)]);
        let weight = self.value(&options, "weight=", |word| {
            if drops_address {
                let message = "`weight=` and `on-fail=drop` exclude each other";
                let help = "a check with a weight never takes the addresses from the last ATM; \
                            remove one of the two options";
                return Err(ValueError::new(Code::BadOptionValue, message, help));
            }
            values::number("weight=", word, 1..=TRACK_WEIGHT_MAX)
        });
        let default = Track::new(check?);
        Some(Track {
            interval: interval.unwrap_or(default.interval),
            timeout: timeout.unwrap_or(default.timeout),
            rise: rise.unwrap_or(default.rise),
            fall: fall.unwrap_or(default.fall),
            drops_address,
            weight: weight.unwrap_or(default.weight),
            ..default
        })
    }

    /// Parses the subject of a `Track` line. `kind` is a name from `TRACK_KINDS`.
    fn tracked_check(
        &mut self,
        kind: &str,
        subject: Token<'a>,
        options: &LineOptions<'a>,
    ) -> Option<TrackedCheck> {
        let check = match kind {
            "program" => {
                let user = self.value(options, "user=", values::name);
                let user = user.unwrap_or_else(|| Program::CHECK_USER.to_owned());
                let args = self.value(options, "args=", text::arguments);
                values::path(subject.text).map(|path| TrackedCheck::Program {
                    program: Program { path, user },
                    args: args.unwrap_or_default(),
                })
            }
            "port" => {
                let address = self.value(options, "address=", values::address);
                tcp_port(subject.text).map(|port| TrackedCheck::Port { address, port })
            }
            "url" => {
                let expect = self.value(options, "expect=", |word| {
                    values::statuses(word).map(|()| word.to_owned())
                });
                url(subject.text).map(|url| TrackedCheck::Url { url, expect })
            }
            "link" => values::interface(subject.text).map(TrackedCheck::Link),
            _ => process_name(subject.text).map(TrackedCheck::Process),
        };
        self.accept(subject, check)
    }
}

fn tie_breaker(word: &str) -> Result<TieBreaker, ValueError> {
    if word.eq_ignore_ascii_case("none") {
        return Ok(TieBreaker::None);
    }
    if word.eq_ignore_ascii_case("gateway") {
        return Ok(TieBreaker::Gateway);
    }
    let address = values::address(word).and_then(values::virtual_address);
    address
        .map(TieBreaker::Address)
        .map_err(|error| ValueError {
            help: "write `gateway`, `none`, or the address of a host on the ATMs' network"
                .to_owned(),
            ..error
        })
}

fn process_name(word: &str) -> Result<String, ValueError> {
    /// Maximum length of a file name (NAME_MAX in linux/limits.h).
    const FILE_NAME_BYTES_MAX: usize = 255;
    if word.contains(['/', '=', '"']) || word.len() > FILE_NAME_BYTES_MAX {
        let message = format!("`{word}` is not the name of a process");
        let help = "give the program's name without its directory, as in `Track process haproxy`";
        return Err(ValueError::new(Code::BadName, message, help));
    }
    Ok(word.to_owned())
}

fn tcp_port(word: &str) -> Result<u16, ValueError> {
    match word.split_once(':') {
        Some((protocol, port)) if protocol.eq_ignore_ascii_case("tcp") => values::port(port),
        Some(_) | None => {
            let help =
                "for instance `tcp:80`; for a UDP service, track its process or run a program";
            let message = format!("`{word}` is not of the form `tcp:<port>`");
            Err(ValueError::new(Code::BadPort, message, help))
        }
    }
}

/// Parses `http[s]://<ip>[:<port>][/<path>]` (RFC 9110 §4.2).
fn url(word: &str) -> Result<Url, ValueError> {
    let parse = || {
        let (tls, default_port, rest) = match word.split_once("://")? {
            ("http", rest) => (false, 80, rest),
            ("https", rest) => (true, 443, rest),
            _ => return None,
        };
        let (authority, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !authority.ends_with(']') => (host, values::port(port).ok()?),
            Some(_) | None => (authority, default_port),
        };
        let address = match host.strip_prefix('[') {
            Some(inner) => IpAddr::V6(inner.strip_suffix(']')?.parse().ok()?),
            None if host == "localhost" => Ipv4Addr::LOCALHOST.into(),
            None => IpAddr::V4(host.parse().ok()?),
        };
        let is_valid = path.len() <= ARGUMENTS_BYTES_MAX && values::http_path(path).is_ok();
        is_valid.then_some(Url {
            tls,
            address: SocketAddr::new(values::unicast(address).ok()?, port),
            path: path.to_owned(),
        })
    };
    parse().ok_or_else(|| {
        let help = "`http://` or `https://`, then an IP address or `localhost`, as in `http://127.0.0.1:8404/health`";
        let message = format!("`{word}` is not a URL that can be tracked");
        ValueError::new(Code::BadOptionValue, message, help)
    })
}
