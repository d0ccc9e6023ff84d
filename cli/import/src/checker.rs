//! Translates the health checker of a keepalived `real_server` block.

use crate::service::find_method;
use crate::statement::{
    Statement, inherit, millis, number, parse_name, parse_path, parse_switch, quote_text,
};

pub(crate) const DAY_MS: u128 = 86_400_000;
/// The built-in equivalents of the checks that ldirectord has and keepalived lacks.
const BUILT_IN_CHECKS: [&str; 6] = [
    "connect",
    "ftpAgent",
    "imapAgent",
    "ldapAgent",
    "nntpAgent",
    "popAgent",
];

#[derive(Clone, PartialEq)]
pub(crate) struct HealthCheck {
    pub(crate) agent: CheckKind,
    /// Options for the `Service` line.
    pub(crate) options: Vec<String>,
    pub(crate) every_ms: u128,
    pub(crate) timeout_ms: u128,
    pub(crate) fall: u32,
    /// The delay before a failed check is retried, in the original configuration.
    retry_ms: u128,
}

impl HealthCheck {
    /// Returns the worst-case time from a server's failure to its removal, for the original and the
    /// translated configuration. Assumes that checks fail immediately rather than time out.
    ///
    /// An ATM retries a failed check after a quarter of the interval, or 1 s if that is shorter. It
    /// then doubles the delay on each retry, up to the interval.
    pub(crate) fn detection_ms(&self) -> (u128, u128) {
        let retries = self.fall - 1;
        let first = (self.every_ms / 4).min(1000);
        let delays = (0..retries).map(|retry| (first << retry).min(self.every_ms));
        (
            self.every_ms + u128::from(retries) * self.retry_ms,
            self.every_ms + delays.sum::<u128>(),
        )
    }
}

#[derive(Clone, PartialEq)]
pub(crate) enum CheckKind {
    BuiltIn(&'static str),
    /// An external check program, given as the arguments of a `Check` line.
    Program(String),
    /// The check cannot be translated, so the operator has to write a check program.
    Missing,
}

/// Translates the most specific checker of `real`. `port` is the service's port, or 0 if the
/// service has several.
pub(crate) fn translate(
    service: &Statement,
    real: &Statement,
    port: u16,
    udp: bool,
) -> Option<HealthCheck> {
    let kinds = match udp {
        true => [
            "MISC_CHECK",
            "DNS_CHECK|UDP_CHECK",
            "HTTP_GET|SSL_GET|SMTP_CHECK|TCP_CHECK|AGENT",
            "PING_CHECK",
        ],
        false => [
            "MISC_CHECK",
            "HTTP_GET|SSL_GET|SMTP_CHECK|DNS_CHECK|AGENT",
            "TCP_CHECK",
            "PING_CHECK",
        ],
    };
    let checker = kinds
        .iter()
        .find_map(|kinds| real.list(kinds).into_iter().find(|it| !is_one_way(it)))?;
    let (kind, scopes) = (checker.take(0), [checker, real, service]);
    let mut options = Vec::new();
    let (agent, retries) = match kind {
        "MISC_CHECK" => (translate_program(checker), 0),
        "PING_CHECK" => (CheckKind::BuiltIn("none"), 1),
        "DNS_CHECK" => {
            checker.todo("Changed: dnsAgent asks for `localhost`, and fails if that is refused.");
            (CheckKind::BuiltIn("dnsAgent"), 3)
        }
        "UDP_CHECK" => {
            options = translate_datagram(checker);
            (CheckKind::BuiltIn("connect"), 1)
        }
        _ if udp => {
            checker.todo("Left out: only a program of your own can check a UDP service by TCP.");
            (CheckKind::Missing, 1)
        }
        "TCP_CHECK" => (CheckKind::BuiltIn("connect"), 1),
        // Only the ldirectord.cf parser generates this statement: `AGENT <built-in agent> [tls]`.
        "AGENT" => {
            options = translate_exchange(checker);
            options.extend((checker.take(2) == "tls").then(|| "tls=implicit".to_owned()));
            let agent = BUILT_IN_CHECKS
                .into_iter()
                .find(|name| *name == checker.word(1));
            (agent.map_or(CheckKind::Missing, CheckKind::BuiltIn), 0)
        }
        "SMTP_CHECK" => (CheckKind::BuiltIn("smtpAgent"), 1),
        _ => {
            options = translate_url(scopes);
            (CheckKind::BuiltIn("http"), 1)
        }
    };
    if matches!(agent, CheckKind::BuiltIn(name) if name != "none") {
        checker.get("connect_ip", |word| (word == real.word(1)).then_some(()));
        let own = number(1, 65535)(real.word(2)).unwrap_or(port.into());
        let checked = checker.get("connect_port", number(1, 65535)).unwrap_or(own);
        // By default, a nat server is checked at its `port=`.
        let usual = match find_method(service, real) {
            "nat" => own,
            _ => port.into(),
        };
        if checked != usual {
            options.push(format!("check-port={checked}"));
        }
        match (kind, checked) {
            ("SSL_GET", _) => options.push("tls=implicit".to_owned()),
            ("HTTP_GET", 443) | ("SMTP_CHECK", 465) => options.push("tls=none".to_owned()),
            _ => {}
        }
        options.push("check=server".to_owned());
    }
    let inhibit = inherit(&scopes[1..], "inhibit_on_failure", parse_switch);
    if !udp && inhibit != Some(true) {
        options.push("on-down=reset".to_owned());
    }
    let every_ms = inherit(&scopes, "delay_loop", millis(100, DAY_MS)).unwrap_or(60_000);
    let timeout_ms = match kind {
        "MISC_CHECK" => checker
            .get("misc_timeout", millis(10, DAY_MS))
            .unwrap_or(every_ms),
        _ => inherit(&scopes, "connect_timeout", millis(10, DAY_MS)).unwrap_or(5000),
    };
    let fall = 1 + find_retries(&scopes).unwrap_or(retries);
    let usual_ms = if kind.ends_with("_GET") { 3000 } else { 1000 };
    let retry_ms = inherit(&scopes, "delay_before_retry", millis(0, DAY_MS)).unwrap_or(usual_ms);
    Some(HealthCheck {
        agent,
        options,
        every_ms,
        timeout_ms,
        fall,
        retry_ms,
    })
}

/// Returns the number of retries of the checker that is first in `scopes`.
pub(crate) fn find_retries(scopes: &[&Statement]) -> Option<u32> {
    let checker = scopes.first()?;
    if checker.word(0).ends_with("_GET") {
        return inherit(scopes, "retry|nb_get_retry", number(0, 99));
    }
    for line in checker.enter("nb_get_retry", 2) {
        line.note("Left out: keepalived knows this only in HTTP_GET and SSL_GET.");
    }
    inherit(scopes, "retry", number(0, 99))
}

/// Returns true for a `UDP_CHECK` that sends no payload or requires no reply. The `connect` check
/// needs both a request and a reply.
fn is_one_way(checker: &Statement) -> bool {
    let payload = checker.list("payload").last().copied().and_then(parse_hex);
    checker.word(0) == "UDP_CHECK"
        && (payload.is_none() || checker.list("require_reply").is_empty())
}

fn translate_datagram(checker: &Statement) -> Vec<String> {
    let mut options = Vec::new();
    for (keyword, option) in [("payload", "send"), ("require_reply", "expect")] {
        let Some(line) = checker.find(keyword) else {
            continue;
        };
        line.take(line.words.len() - 1);
        match parse_hex(line) {
            Some(text) => options.push(format!("{option}={text}")),
            None if line.words.len() == 1 => {}
            None => line.todo("Changed: any reply passes, because expect= has no wildcards."),
        }
    }
    options
}

/// Converts the hexadecimal arguments of a line to a `clusterserver.conf` string.
fn parse_hex(line: &Statement) -> Option<String> {
    let digits = line.words[1..].concat().replace(' ', "");
    let byte = |pair: &[u8]| {
        let is_byte = pair.len() == 2 && pair.iter().all(u8::is_ascii_hexdigit);
        u8::from_str_radix(std::str::from_utf8(pair).ok().filter(|_| is_byte)?, 16).ok()
    };
    let bytes: Option<Vec<u8>> = digits.as_bytes().chunks(2).map(byte).collect();
    quote_text(&bytes?)
}

/// Translates a `regex` that matches only a literal string, and returns the string in quotes.
fn translate_regex(owner: &Statement) -> Option<String> {
    let line = owner.find("regex")?;
    let mut characters = line.word(1).bytes();
    let mut text = Vec::new();
    while let Some(character) = characters.next() {
        text.push(match character {
            b'\\' => characters.next().filter(u8::is_ascii_punctuation)?,
            special if b"^$.[|()?*+{".contains(&special) => return None,
            plain => plain,
        });
    }
    if !owner.list("regex_no_match|regex_options").is_empty() {
        return None;
    }
    let text = quote_text(&text)?;
    line.take(1);
    Some(text)
}

/// Translates the request and the expected reply of ldirectord's `simpletcp`.
fn translate_exchange(checker: &Statement) -> Vec<String> {
    let request = checker.get("send", |word| quote_text(word.as_bytes()));
    let send = request.map(|text| format!("send={text}"));
    let expect = translate_regex(checker).map(|text| format!("expect={text}"));
    send.into_iter().chain(expect).collect()
}

fn translate_program(checker: &Statement) -> CheckKind {
    let Some(command) = checker.find("misc_path") else {
        return CheckKind::Missing;
    };
    let Some(path) = parse_path(command.word(1)).filter(|_| command.words.len() == 2) else {
        command.todo("Left out: a Check is an absolute path, without arguments of its own.");
        return CheckKind::Missing;
    };
    command.todo(
        "Changed: a Check gets ADDRESS PORT SOCKTYPE as arguments, and must exit with 0 or 1. It \
         runs as nobody, unless it has user= and `programs` in atmd.toml lists it.",
    );
    match checker.get("user", parse_name) {
        Some(user) => CheckKind::Program(format!("{path} user={user}")),
        None => CheckKind::Program(path),
    }
}

fn translate_url([checker, real, service]: [&Statement; 3]) -> Vec<String> {
    let url = checker.list("url").first().copied().unwrap_or(checker);
    url.take(0);
    let path = url
        .get("path", parse_path)
        .map(|path| format!("agent-path={path}"));
    let host = inherit(&[url, checker, real, service], "virtualhost", parse_name);
    if host.is_some() {
        checker.enter("enable_sni", 1);
    }
    let mut statuses = Vec::new();
    for line in url.list("status_code") {
        let parsed: Option<Vec<_>> = line.words[1..]
            .iter()
            .map(|word| parse_statuses(word))
            .collect();
        match parsed.map(|lists| lists.concat()) {
            Some(more) if statuses.len() + more.len() <= 16 => {
                line.take(line.words.len());
                statuses.extend(more);
            }
            _ => line.todo("Left out: expect= takes up to 16 statuses and classes such as 2xx."),
        }
    }
    if statuses.is_empty() {
        statuses.push("2xx".to_owned());
    }
    let expect = Some(format!("expect={}", statuses.join(",")));
    let host = host.map(|host| format!("server-name={host}"));
    let body = translate_regex(url).map(|text| format!("expect-body={text}"));
    [path, host, expect, body].into_iter().flatten().collect()
}

/// Parses an HTTP status or a range of statuses. For example, `200-301` becomes `2xx`, `300` and
/// `301`.
fn parse_statuses(word: &str) -> Option<Vec<String>> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    let mut next = number(100, 599)(first)?;
    let (last, mut statuses) = (number(next, 599)(last)?, Vec::new());
    while next <= last {
        let (status, step) = match next % 100 {
            0 if next + 99 <= last => (format!("{}xx", next / 100), 100),
            _ => (next.to_string(), 1),
        };
        statuses.push(status);
        next += step;
    }
    Some(statuses)
}
