//! Translates the request and the expected response of an `HTTP_GET` or `SSL_GET` checker.

use conf::HostAddr;

use crate::endpoint;
use crate::statement::{Statement, number, parse_path, quote_text};

/// The most statuses and classes that `expect=` takes.
const STATUSES_MAX: usize = 16;

/// Returns the options for one `url` block. `scopes` are that block, its checker, its server and
/// its service. `port` is the port that is checked.
pub(crate) fn translate_url(scopes: [&Statement; 4], port: u16) -> Vec<String> {
    let [url, checker, ..] = scopes;
    url.take(0);
    let path = url.get("path", parse_path);
    let path = path.map(|path| format!("agent-path={path}"));
    let mut statuses = Vec::new();
    for line in url.list("status_code") {
        let parsed = line.words[1..].iter().map(|word| parse_statuses(word));
        match parsed.collect::<Option<Vec<_>>>().map(|it| it.concat()) {
            Some(more) if statuses.len() + more.len() <= STATUSES_MAX => {
                line.take(line.words.len());
                statuses.extend(more);
            }
            _ => line.todo("Left out: expect= takes up to 16 statuses. Write classes such as 2xx."),
        }
    }
    if statuses.is_empty() {
        statuses.push("2xx".to_owned());
    }
    let expect = Some(format!("expect={}", statuses.join(",")));
    let usual = if checker.word(0) == "SSL_GET" {
        443
    } else {
        80
    };
    let host = translate_host(scopes, (port, usual));
    // ATM sends the name of the `Host` header as SNI.
    checker.enter("enable_sni", 1);
    for line in checker.list("sni_name") {
        if host.as_deref() == Some(line.word(1)) {
            line.take(1);
        }
    }
    let host = host.map(|host| format!("server-name={host}"));
    let body = translate_regex(url).map(|text| format!("expect-body={text}"));
    [path, host, expect, body].into_iter().flatten().collect()
}

/// Returns the name for `server-name=`. keepalived and ldirectord send `virtualhost` as it is, and
/// ATM appends the port unless it is the `usual` one.
fn translate_host(scopes: [&Statement; 4], (port, usual): (u16, u16)) -> Option<String> {
    let lines = Vec::from_iter(scopes.iter().filter_map(|scope| scope.find("virtualhost")));
    lines.iter().for_each(|line| _ = line.take(1));
    let line = lines.first()?;
    let (host, given) = line.word(1).split_once(':').unwrap_or((line.word(1), ""));
    let name = match endpoint::parse_host(host) {
        Some(HostAddr::Name(_)) => Some(host.to_owned()),
        // `localhost` is parsed as an address.
        Some(_) if host.starts_with("localhost") => Some(host.to_owned()),
        Some(_) if host == scopes[2].word(1) => None,
        Some(_) | None => {
            line.todo(
                "Left out: server-name= takes only a host name, so the Host header has the \
                 server's address. Name the site there, if the servers need it.",
            );
            return None;
        }
    };
    let appended = (port != usual).then(|| port.to_string());
    if given != appended.unwrap_or_default() {
        line.todo(
            "Changed: virtualhost was sent as it is, but the check's Host header has the port \
             unless that is 80, or 443 with TLS. nginx and Apache accept both. If a server \
             compares the whole header, as HAProxy and Envoy do, add the new form there.",
        );
    }
    name
}

/// Translates a `regex` that matches only a literal string, and returns the string in quotes.
pub(crate) fn translate_regex(owner: &Statement) -> Option<String> {
    let line = owner.find("regex")?;
    // A search needs no wildcard at its ends.
    let pattern = line.word(1).trim_start_matches(".*");
    let mut characters = pattern.strip_suffix(".*").unwrap_or(pattern).bytes();
    let mut text = Vec::new();
    while let Some(character) = characters.next() {
        text.push(match character {
            b'\\' => characters.next().filter(u8::is_ascii_punctuation)?,
            special if b"^$.[|()?*+{".contains(&special) => return None,
            plain => plain,
        });
    }
    if owner.peek("regex_no_match|regex_options").is_some() {
        return None;
    }
    let quoted = quote_text(&text);
    if quoted.is_some() || text.is_empty() {
        line.take(1);
    }
    quoted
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
