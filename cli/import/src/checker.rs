//! Translates the health checker of a keepalived `real_server` block.

use crate::service::find_method;
use crate::statement::{Statement, inherit, millis, number, parse_name, parse_path, parse_switch};

const DAY_MS: u128 = 86_400_000;

#[derive(Clone, PartialEq)]
pub(crate) struct HealthCheck {
    pub(crate) agent: CheckAgent,
    /// Options for the `Service` line.
    pub(crate) options: Vec<String>,
    pub(crate) every_ms: u128,
    pub(crate) timeout_ms: u128,
    pub(crate) fall: u32,
}

#[derive(Clone, PartialEq)]
pub(crate) enum CheckAgent {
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
            "HTTP_GET|SSL_GET|SMTP_CHECK|TCP_CHECK",
            "PING_CHECK",
        ],
        false => [
            "MISC_CHECK",
            "HTTP_GET|SSL_GET|SMTP_CHECK|DNS_CHECK",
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
        "PING_CHECK" => (CheckAgent::BuiltIn("none"), 1),
        "DNS_CHECK" => {
            checker.remark("Changed: dnsAgent asks for `localhost`, and fails if that is refused.");
            (CheckAgent::BuiltIn("dnsAgent"), 3)
        }
        "UDP_CHECK" => {
            options = translate_datagram(checker);
            (CheckAgent::BuiltIn("connect"), 1)
        }
        _ if udp => {
            checker.remark("Left out: only a program of your own can check a UDP service by TCP.");
            (CheckAgent::Missing, 1)
        }
        "TCP_CHECK" => (CheckAgent::BuiltIn("connect"), 1),
        "SMTP_CHECK" => (CheckAgent::BuiltIn("smtpAgent"), 1),
        _ => {
            options = translate_url(scopes);
            (CheckAgent::BuiltIn("http"), 1)
        }
    };
    if matches!(agent, CheckAgent::BuiltIn(name) if name != "none") {
        checker.get("connect_ip", |word| (word == real.word(1)).then_some(()));
        let own = number(1, 65535)(real.word(2));
        let checked = checker
            .get("connect_port", number(1, 65535))
            .or(own)
            .unwrap_or(port.into());
        // If a NAT server listens on a different port, a TODO comment in the output already asks
        // the operator to move it to the service's port, so `check-port` is not needed.
        let moves = port != 0 && own == Some(checked) && find_method(service, real) == "nat";
        if checked != u32::from(port) && !moves {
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
    let fall = 1 + inherit(&scopes, "retry|nb_get_retry", number(0, 99)).unwrap_or(retries);
    Some(HealthCheck {
        agent,
        options,
        every_ms,
        timeout_ms,
        fall,
    })
}

/// Returns true for a `UDP_CHECK` that lacks a request or needs no reply. `connect` needs both.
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
            None => line.remark("Changed: any reply passes, because expect= has no wildcards."),
        }
    }
    options
}

/// Converts the hexadecimal arguments of a line to a text of `clusterserver.conf`.
fn parse_hex(line: &Statement) -> Option<String> {
    let digits = line.words[1..].concat().replace(' ', "");
    let byte = |pair: &[u8]| {
        let is_byte = pair.len() == 2 && pair.iter().all(u8::is_ascii_hexdigit);
        u8::from_str_radix(std::str::from_utf8(pair).ok().filter(|_| is_byte)?, 16).ok()
    };
    let bytes: Option<Vec<u8>> = digits.as_bytes().chunks(2).map(byte).collect();
    quote(&bytes?)
}

/// Translates a `regex` that only looks for a fixed text.
fn translate_regex(url: &Statement) -> Option<String> {
    let line = url.find("regex")?;
    let mut characters = line.word(1).bytes();
    let mut text = Vec::new();
    while let Some(character) = characters.next() {
        text.push(match character {
            b'\\' => characters.next().filter(u8::is_ascii_punctuation)?,
            special if b"^$.[|()?*+{".contains(&special) => return None,
            plain => plain,
        });
    }
    if !url.list("regex_no_match|regex_options").is_empty() {
        return None;
    }
    let text = quote(&text)?;
    line.take(1);
    Some(format!("expect-body={text}"))
}

/// Writes bytes as a quoted text. Returns `None` if there are none, or too many for one line.
fn quote(bytes: &[u8]) -> Option<String> {
    /// Two texts of this length fit into a line, even if every byte is escaped.
    const BYTES_MAX: usize = 400;
    let escaped = bytes.escape_ascii().to_string().replace("\\'", "'");
    (1..=BYTES_MAX)
        .contains(&bytes.len())
        .then(|| format!("\"{escaped}\""))
}

fn translate_program(checker: &Statement) -> CheckAgent {
    let Some(command) = checker.find("misc_path") else {
        return CheckAgent::Missing;
    };
    let Some(path) = parse_path(command.word(1)).filter(|_| command.words.len() == 2) else {
        command.remark("Left out: a Check is an absolute path, without arguments of its own.");
        return CheckAgent::Missing;
    };
    command.remark(
        "Changed: a Check gets ADDRESS PORT SOCKTYPE as arguments, must exit with 0 or 1, and \
         runs as nobody unless it has user=.",
    );
    match checker.get("user", parse_name) {
        Some(user) => CheckAgent::Program(format!("{path} user={user}")),
        None => CheckAgent::Program(path),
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
            _ => line.remark("Left out: expect= takes up to 16 statuses and classes such as 2xx."),
        }
    }
    if statuses.is_empty() {
        statuses.push("2xx".to_owned());
    }
    let expect = Some(format!("expect={}", statuses.join(",")));
    let host = host.map(|host| format!("server-name={host}"));
    [path, host, expect, translate_regex(url)]
        .into_iter()
        .flatten()
        .collect()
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
