//! Translates the health checkers of a keepalived `real_server` block.

use crate::http_check::{translate_regex, translate_url};
use crate::ports::{FTP_PORT, Listen};
use crate::statement::{
    Statement, inherit, number, parse_name, parse_path, parse_switch, quote_text,
};
use crate::timing::Timing;

/// The built-in checks, each with the port on which it would use TLS unless told otherwise.
const BUILT_IN_CHECKS: [(&str, u16); 11] = [
    ("connect", 0),
    ("dns", 853),
    ("ftp", 990),
    ("http", 443),
    ("imap", 993),
    ("ldap", 636),
    ("mysql", 0),
    ("nntp", 563),
    ("pop3", 995),
    ("postgresql", 0),
    ("smtp", 465),
];
/// keepalived's checkers, from the most specific to the least.
const CHECKERS: [&str; 4] = [
    "MISC_CHECK",
    "HTTP_GET|SSL_GET|SMTP_CHECK|DNS_CHECK|UDP_CHECK|AGENT",
    "TCP_CHECK",
    "PING_CHECK",
];
/// The most checks of one server. Each is compared with the earlier ones.
const PROBES_MAX: usize = 16;
const QUERY_TYPES: [&str; 9] = ["A", "AAAA", "CNAME", "MX", "NS", "PTR", "SOA", "SRV", "TXT"];

/// The checks of a service: that of its `Service` line, and those of `AddCheck` lines.
#[derive(Clone, PartialEq)]
pub(crate) struct HealthCheck {
    pub(crate) agent: CheckKind,
    pub(crate) options: Vec<String>,
    pub(crate) further: Vec<FurtherCheck>,
}

#[derive(Clone, PartialEq)]
pub(crate) struct FurtherCheck {
    /// The protocol and the port, as in `tcp:80`.
    pub(crate) port: String,
    pub(crate) agent: CheckKind,
    pub(crate) options: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CheckKind {
    BuiltIn(&'static str),
    /// An external check program, given as the arguments of a `Check` line.
    Program(String),
    /// The check cannot be translated, so the operator has to write a check program. It has the
    /// name of the old program or protocol.
    Missing(String),
}

/// Where clients reach a server.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub(crate) listen: Listen,
    pub(crate) udp: bool,
    /// The server's `port=`.
    pub(crate) mapped: Option<u16>,
}

/// One request of a checker.
#[derive(PartialEq)]
struct Probe {
    agent: CheckKind,
    udp: bool,
    /// The port, unless a program chooses its own.
    port: Option<u16>,
    options: Vec<String>,
}

/// Translates the checkers of `real`, all of which it has to pass. The most specific one becomes
/// the service's own check, and gives the timing.
pub(crate) fn translate(
    service: &Statement,
    real: &Statement,
    target: Target,
) -> Option<(HealthCheck, Timing)> {
    let (mut probes, mut timing) = (Vec::<Probe>::new(), None);
    for checker in CHECKERS.iter().flat_map(|kinds| real.list(kinds)) {
        let scopes = [checker, real, service];
        let own = Timing::read(scopes);
        for probe in translate_checker(scopes, target) {
            if *timing.get_or_insert(own) != own {
                checker.note("This check has the interval and the timeout of the server's first.");
            }
            if probes.len() == PROBES_MAX {
                checker.todo("Left out in part: too many checks. Combine them in a UserCheck.");
            } else if !probes.iter().any(|earlier| earlier.covers(&probe)) {
                probes.push(probe);
            }
        }
    }
    let mut probes = probes.into_iter();
    let first = probes.next()?;
    let mut options = first.options.clone();
    if let Some(port) = first.port {
        // The operator may still change the protocol of a mark.
        if first.udp != target.udp || matches!(target.listen, Listen::Mark(_)) {
            options.push(format!("check-port={}", first.write_port(port)));
        } else if Some(port) != target.usual_port() {
            options.push(format!("check-port={port}"));
        }
        options.push("check=server".to_owned());
    }
    let inhibit = inherit(&[real, service], "inhibit_on_failure", parse_switch);
    if !target.udp && inhibit != Some(true) {
        options.push("on-down=reset".to_owned());
    }
    let further = probes.map(|mut probe| {
        probe
            .options
            .extend(probe.port.map(|_| "check=server".to_owned()));
        // A program that chooses its own port may get any.
        let port = probe.port.or(target.usual_port()).unwrap_or(1);
        FurtherCheck {
            port: probe.write_port(port),
            agent: probe.agent,
            options: probe.options,
        }
    });
    let check = HealthCheck {
        agent: first.agent,
        options,
        further: further.collect(),
    };
    Some((check, timing?))
}

impl CheckKind {
    fn missing(command: &str) -> Self {
        let program = command.split_whitespace().next().and_then(parse_path);
        let name = program.or_else(|| parse_name(command.split(' ').next()?));
        Self::Missing(name.unwrap_or_else(|| "your check".to_owned()))
    }
}

impl Probe {
    /// Returns true if a server that passes this probe needs no `later` one. A ping is a matter of
    /// the `Server` line.
    fn covers(&self, later: &Self) -> bool {
        let only_connects =
            later.agent == CheckKind::BuiltIn("connect") && later.options.is_empty();
        self == later
            || later.agent == CheckKind::BuiltIn("none")
            || (only_connects && (self.udp, self.port) == (later.udp, later.port))
    }

    fn write_port(&self, port: u16) -> String {
        format!("{}:{port}", if self.udp { "udp" } else { "tcp" })
    }
}

impl Target {
    /// Returns the one port that ATM checks without being told.
    fn usual_port(self) -> Option<u16> {
        match self.listen {
            Listen::One(port) => self.mapped.or(Some(port)),
            Listen::Ftp | Listen::All | Listen::Mark(_) => self.mapped,
        }
    }
}

/// Returns the requests of a checker. `scopes` are the checker, its server and its service.
fn translate_checker(scopes: [&Statement; 3], target: Target) -> Vec<Probe> {
    let [checker, real, service] = scopes;
    let without_port = |agent| {
        vec![Probe {
            agent,
            udp: target.udp,
            port: None,
            options: Vec::new(),
        }]
    };
    let kind = checker.take(0);
    let name = match kind {
        "MISC_CHECK" => return without_port(translate_program(checker)),
        "PING_CHECK" => return without_port(CheckKind::BuiltIn("none")),
        "HTTP_GET" | "SSL_GET" => "http",
        "SMTP_CHECK" => "smtp",
        "DNS_CHECK" => "dns",
        // Only the ldirectord.cf parser generates this statement: `AGENT <built-in check> [tls]`.
        "AGENT" => checker.take(1),
        _ => "connect",
    };
    let Some((name, tls_port)) = BUILT_IN_CHECKS.into_iter().find(|it| it.0 == name) else {
        return without_port(CheckKind::missing(name));
    };
    let Some(port) = find_port(scopes, target) else {
        checker.used.set(0);
        checker.todo("Left out: this check has no port. Give it one, and import again.");
        return Vec::new();
    };
    let udp = checker.get("protocol", |word| Some(word == "udp"));
    let udp = udp.unwrap_or(matches!(kind, "DNS_CHECK" | "UDP_CHECK"));
    let requests = match kind {
        "HTTP_GET" | "SSL_GET" => {
            let urls = checker.list("url").into_iter();
            Vec::from_iter(urls.map(|url| translate_url([url, checker, real, service], port)))
        }
        "DNS_CHECK" => vec![translate_query(checker)],
        "UDP_CHECK" => vec![translate_datagram(checker)],
        "AGENT" => vec![translate_exchange(checker)],
        _ => vec![Vec::new()],
    };
    let tls = match kind == "SSL_GET" || (kind == "AGENT" && checker.take(2) == "tls") {
        true => Some("tls=implicit"),
        false => (port == tls_port && !udp).then_some("tls=none"),
    };
    let probes = requests.into_iter().map(|mut options| {
        options.extend(tls.map(str::to_owned));
        Probe {
            agent: CheckKind::BuiltIn(name),
            udp,
            port: Some(port),
            options,
        }
    });
    probes.collect()
}

/// Returns the port that a checker connects to. It is that of the `real_server` line, even where
/// clients reach another.
fn find_port([checker, real, _]: [&Statement; 3], target: Target) -> Option<u16> {
    for line in checker.enter("connect_ip", 2) {
        if line.word(1) != real.word(1) {
            line.todo(
                "Changed: the check goes to the server's own address. If that does not answer, \
                 write a UserCheck that asks the other one.",
            );
        }
    }
    let parse = |word: &str| u16::try_from(number(1, 65535)(word)?).ok();
    let given = checker.get("connect_port", parse).or(parse(real.word(2)));
    given.or(match target.listen {
        Listen::One(port) => Some(port),
        Listen::Ftp => Some(FTP_PORT),
        Listen::All | Listen::Mark(_) => None,
    })
}

fn translate_query(checker: &Statement) -> Vec<String> {
    let name = checker.get("name", |word| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
        (!word.is_empty() && word.chars().all(is_plain)).then(|| word.to_owned())
    });
    let kind = checker.get("type", |word| {
        QUERY_TYPES
            .into_iter()
            .find(|it| it.eq_ignore_ascii_case(word))
    });
    // Only the ldirectord.cf parser generates this statement.
    let answer = checker.get("answer", |word| quote_text(word.as_bytes()));
    let name = name.unwrap_or_else(|| ".".to_owned());
    if name != "." && answer.is_none() {
        checker.todo(
            "Changed: a server that says that the name does not exist now passes. To prevent \
             that, name a part of the answer in expect=.",
        );
    }
    let mut options = vec![
        format!("query={name}"),
        format!("query-type={}", kind.unwrap_or("SOA")),
    ];
    options.extend(answer.map(|text| format!("expect={text}")));
    options
}

fn translate_datagram(checker: &Statement) -> Vec<String> {
    let read = |keyword: &str| {
        let line = checker.find(keyword)?;
        line.take(line.words.len() - 1);
        let text = parse_hex(line);
        if text.is_none() && line.words.len() > 1 {
            line.todo(
                "Left out: a text has no wildcards, and at most 400 bytes here. Write a fixed part \
                 of it in send= or expect=.",
            );
        }
        text
    };
    let (request, reply) = (read("payload"), read("require_reply"));
    if checker.peek("require_reply").is_none() {
        for line in checker.list("payload") {
            line.note("Left out: an empty datagram shows as well whether the port is open.");
        }
        return Vec::new();
    }
    // keepalived sends arbitrary bytes if there is no payload.
    let send = format!("send={}", request.as_deref().unwrap_or("ping"));
    let expect = reply.map(|text| format!("expect={text}"));
    [send].into_iter().chain(expect).collect()
}

/// Converts the hexadecimal arguments of a line to a `clusterserver.conf` string. The last digit of
/// a word of odd length is a byte by itself.
fn parse_hex(line: &Statement) -> Option<String> {
    let byte = |pair: &[u8]| {
        let mut digits = pair.iter().map(|digit| char::from(*digit).to_digit(16));
        u8::try_from(digits.try_fold(0, |sum, digit| Some(sum * 16 + digit?))?).ok()
    };
    let words = line.words[1..].iter().flat_map(|it| it.split_whitespace());
    let bytes = words.flat_map(|word| word.as_bytes().chunks(2)).map(byte);
    quote_text(&bytes.collect::<Option<Vec<u8>>>()?)
}

/// Translates the request and the expected reply of ldirectord's `simpletcp`.
fn translate_exchange(checker: &Statement) -> Vec<String> {
    let request = checker.get("send", |word| quote_text(word.as_bytes()));
    let send = request.map(|text| format!("send={text}"));
    let expect = translate_regex(checker).map(|text| format!("expect={text}"));
    send.into_iter().chain(expect).collect()
}

fn translate_program(checker: &Statement) -> CheckKind {
    let user = checker.get("user", parse_name);
    let Some(command) = checker.find("misc_path") else {
        // Only the ldirectord.cf parser generates this statement.
        let replaced = checker.find("replaces").map_or("", |line| line.take(1));
        return CheckKind::missing(replaced);
    };
    let Some(path) = parse_path(command.word(1)).filter(|_| command.words.len() == 2) else {
        command.todo(
            "Left out: a Check has no arguments of its own. Put this command into a script, with \
             $1 for the server's address and $2 for its port, and name that in the UserCheck.",
        );
        return CheckKind::missing(command.word(1));
    };
    command.todo(
        "Changed: a Check gets ADDRESS PORT SOCKTYPE as arguments, and must exit with 0 or 1. It \
         runs as nobody, unless it has user= and `programs` in atmd.toml lists it.",
    );
    match user {
        Some(user) => CheckKind::Program(format!("{path} user={user}")),
        None => CheckKind::Program(path),
    }
}
