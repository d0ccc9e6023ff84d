//! Restates the check of one of ldirectord's servers as a keepalived checker.

use std::net::IpAddr;

use super::settings::{Section, Setting};
use crate::statement::Statement;

/// Each `service`, with its usual port and its checker. `AGENT` names a built-in check that
/// keepalived lacks.
const SERVICES: [(&str, u16, &str); 20] = [
    ("dns", 53, "DNS_CHECK"),
    ("ftp", 21, "AGENT ftp"),
    ("http", 80, "HTTP_GET"),
    ("http_proxy", 3128, "MISC_CHECK"),
    ("https", 443, "SSL_GET"),
    ("imap", 143, "AGENT imap"),
    ("imaps", 993, "AGENT imap tls"),
    ("ldap", 389, "AGENT ldap"),
    ("ldaps", 636, "AGENT ldap tls"),
    ("mysql", 3306, "AGENT mysql"),
    ("nntp", 119, "AGENT nntp"),
    ("oracle", 1521, "MISC_CHECK"),
    ("pgsql", 5432, "AGENT postgresql"),
    ("pop", 110, "AGENT pop3"),
    ("pops", 995, "AGENT pop3 tls"),
    ("radius", 1812, "MISC_CHECK"),
    ("simpletcp", 0, "AGENT connect"),
    ("sip", 5060, "MISC_CHECK"),
    ("smtp", 25, "SMTP_CHECK"),
    ("submission", 587, "SMTP_CHECK"),
];

/// A `real` line.
pub(super) struct Server<'a> {
    pub(super) line: &'a Setting<'a>,
    /// The server's own request and expected reply.
    pub(super) texts: &'a [&'a str],
    pub(super) has_port: bool,
}

/// A request or an expected reply, and the line that has it.
type Text<'a> = Option<(&'a Setting<'a>, &'a str)>;

/// Returns the checker of a server, or `None` if ldirectord took it to be always up. `port` is the
/// service's port, or 0.
pub(super) fn translate<'a>(
    section: &Section<'a>,
    server: &Server<'a>,
    (port, udp): (u16, bool),
) -> Option<Statement> {
    let kind = section.value("checktype").unwrap_or("negotiate");
    let named = section.value("service");
    let service = SERVICES.into_iter().find(|(name, usual, _)| match named {
        Some(named) => named == *name,
        None => port != 0 && port == *usual,
    });
    let is_mixed = kind.parse::<u32>().is_ok();
    let command = section.find("checkcommand");
    let meaning = match (kind, service) {
        ("on" | "off", _) => return None,
        ("ping", _) => "PING_CHECK",
        ("connect", _) if udp => "PING_CHECK",
        ("connect", _) => "TCP_CHECK",
        ("external" | "external-perl", _) => command.map(|_| "MISC_CHECK")?,
        (_, Some((.., checker))) => checker,
        (_, None) if is_mixed && !udp => "TCP_CHECK",
        (_, None) if named.is_none_or(|name| name == "none") => return None,
        (_, None) => "MISC_CHECK",
    };
    let line = section.find("checktype").or(section.find("service"));
    let line = line.unwrap_or(section.head);
    let mut check = line.restate(meaning);
    let negotiates = !matches!(kind, "connect" | "ping" | "external" | "external-perl");
    if is_mixed && service.is_some() {
        check.note("Every check is a full request, where most only connected.");
    } else if negotiates && !is_mixed && kind != "negotiate" {
        check.todo("Assumed: this unknown checktype is `negotiate`. Correct it if it is not.");
    }
    check.block = translate_timing(section, line, (meaning, negotiates));
    if meaning == "MISC_CHECK" {
        let program = command.filter(|_| !negotiates).map(|it| it.value);
        let replaced = program.or(named).or(service.map(|(name, ..)| name));
        check
            .block
            .extend(replaced.map(|it| line.rename("replaces", it)));
    }
    let usual = service.map(|(_, usual, _)| usual);
    let usual = usual.filter(|usual| *usual != 0 && !server.has_port);
    if !matches!(meaning, "MISC_CHECK" | "PING_CHECK") {
        check.block.extend(match section.find("checkport") {
            Some(port) => Some(port.rename("connect_port", port.value)),
            None => usual.map(|port| line.rename("connect_port", &port.to_string())),
        });
    }
    let [request, receive] = [("request", 0), ("receive", 1)].map(|(key, index)| {
        let own = server.texts.get(index).map(|text| (server.line, *text));
        own.or(section.find(key).map(|line| (line, line.value)))
    });
    let receive = receive.filter(|(_, text)| !text.is_empty());
    match (
        service.filter(|_| negotiates),
        command.filter(|_| kind.starts_with("external")),
    ) {
        (Some(("http" | "https", ..)), _) => {
            check
                .block
                .push(translate_url(section, line, [request, receive]));
        }
        (Some((name, ..)), _) => {
            let lines = translate_request(section, (line, name, udp), [request, receive]);
            check.block.extend(lines);
        }
        (None, Some(command)) => check.block.push(command.lose(
            "Left out: this program takes VIP VPORT ADDRESS PORT. Call it from a script that gets \
             ADDRESS PORT SOCKTYPE, and name that in the UserCheck.",
        )),
        (None, None) => {}
    }
    Some(check)
}

fn translate_timing(
    section: &Section<'_>,
    line: &Setting<'_>,
    (meaning, negotiates): (&str, bool),
) -> Vec<Statement> {
    let (keys, default) = match negotiates {
        true => (["negotiatetimeout", "checktimeout"], "30"),
        false => (["checktimeout", "negotiatetimeout"], "5"),
    };
    // Either timeout of the service comes before both global ones.
    let scopes = [&section.own, section.globals].into_iter();
    let timeout = scopes
        .flat_map(|it| keys.map(|key| it.find(key)))
        .flatten()
        .next();
    let keyword = match meaning {
        "MISC_CHECK" => "misc_timeout",
        _ => "connect_timeout",
    };
    let timeout = match timeout {
        Some(line) => line.rename(keyword, line.value),
        None => line.rename(keyword, default),
    };
    let count = |key: &str| section.value(key).unwrap_or("1").parse::<u32>().ok();
    // `checkcount` repeats a ping within one check, and no other kind of check.
    let attempts = count("checkcount").filter(|_| meaning == "PING_CHECK");
    let failures = count("failurecount").map(|it| it.saturating_mul(attempts.unwrap_or(1)));
    let retries = failures.map(|count| count.saturating_sub(1).to_string());
    let counted = section.find("failurecount").unwrap_or(line);
    let mut lines = vec![
        timeout,
        counted.rename("retry", &retries.unwrap_or_default()),
    ];
    if attempts.is_some_and(|it| it > 1) && count("failurecount") == Some(1) {
        lines.push(line.rename("delay_before_retry", "1"));
    }
    lines
}

/// ldirectord follows redirects and judges the last response. ATM judges the first.
fn translate_url(section: &Section<'_>, line: &Setting<'_>, texts: [Text<'_>; 2]) -> Statement {
    let [request, receive] = texts;
    let (asked, path) = request.unwrap_or((line, "/"));
    let mut url = asked.restate("url");
    let slash = if path.starts_with('/') || path.contains("://") {
        ""
    } else {
        "/"
    };
    url.block
        .push(asked.rename("path", &format!("{slash}{path}")));
    let file = path.split('?').next().and_then(|it| it.rsplit('/').next());
    match receive {
        None => {
            url.block.push(asked.restate("status_code 200-399"));
            url.note(
                "ldirectord followed a redirect. ATM accepts it without asking for its target.",
            );
        }
        // Servers redirect folders and applications, but hardly a page that exists for the check.
        Some(_) if file.is_some_and(is_for_checks) => url.note(
            "ldirectord followed a redirect, but ATM does not. `atmctl status` shows before the \
             switch whether the servers pass.",
        ),
        Some(_) => url.todo(
            "Changed: ldirectord followed a redirect, but ATM looks for the text in the first \
             response. If this path redirects, write its target in agent-path=.",
        ),
    }
    url.block
        .extend(receive.map(|(line, reply)| line.rename("regex", reply)));
    let host = section.find("virtualhost");
    url.block
        .extend(host.map(|it| it.rename("virtualhost", it.value)));
    if let Some(line) = section
        .find("httpmethod")
        .filter(|it| it.value.eq_ignore_ascii_case("head"))
    {
        let mut method = line.restate("");
        method.ignore("the check uses GET, and reads only the headers unless it expects a text");
        url.block.push(method);
    }
    url
}

/// Returns true if the last part of a path is a file's name, or a usual one for a health page.
fn is_for_checks(name: &str) -> bool {
    let usual = ["alive", "health", "live", "ping", "ready"];
    name.contains('.') || usual.iter().any(|start| name.starts_with(start))
}

/// Translates what the check of a `service` other than HTTP sends and expects.
fn translate_request(
    section: &Section<'_>,
    (line, service, udp): (&Setting<'_>, &str, bool),
    [request, receive]: [Text<'_>; 2],
) -> Vec<Statement> {
    // ldirectord stores each request with a leading slash, and removes one for these checks.
    let request = request.map(|(line, text)| (line, text.strip_prefix('/').unwrap_or(text)));
    let request = request.filter(|(_, text)| !text.is_empty());
    let mut lines = Vec::new();
    let mut lose = |text: Text<'_>, why: &str| lines.extend(text.map(|(line, _)| line.lose(why)));
    match service {
        "simpletcp" => {
            lines.extend(request.map(|(line, it)| line.rename("send", &it.replace("\\n", "\n"))));
            lines.extend(receive.map(|(line, reply)| line.rename("regex", reply)));
        }
        "dns" => lines.extend(translate_query(request, receive)),
        "mysql" | "pgsql" => lose(
            request,
            "Left out: the check runs no query. With agent-login=, it tests the login, and \
             database= names the database. To test more, write a UserCheck.",
        ),
        "ftp" => lose(
            receive,
            "Left out: the check fetches no file. To test its contents, write a UserCheck.",
        ),
        "ldap" | "ldaps" => lose(
            request,
            "Left out: the check reads only the root DSE. To test this entry, write a UserCheck.",
        ),
        "http_proxy" | "oracle" | "radius" | "sip" => {
            return vec![line.lose(
                "Left out: no built-in check speaks this protocol. Write a program for the \
                 UserCheck, or use `connect` in its place.",
            )];
        }
        _ => {}
    }
    if matches!(service, "simpletcp" | "dns") {
        lines.push(line.rename("protocol", if udp { "udp" } else { "tcp" }));
    }
    // Without an expected text, the FTP check passed even if its login failed.
    let logs_in = match service {
        "ftp" => receive.is_some(),
        _ => !matches!(
            service,
            "dns" | "nntp" | "simpletcp" | "smtp" | "submission"
        ),
    };
    let login = section
        .find("login")
        .filter(|it| logs_in && !it.value.is_empty());
    lines.extend(login.map(|line| {
        line.lose(
            "Left out: the check does not log in. Put NAME:PASSWORD into a file in \
             /etc/clusterserver/logins, and name that in agent-login=.",
        )
    }));
    lines
}

/// ldirectord asks for the address of a name, or for the name of an address.
fn translate_query(request: Text<'_>, receive: Text<'_>) -> Vec<Statement> {
    let Some((line, asked)) = request else {
        return Vec::new();
    };
    let (name, kind) = match asked.parse() {
        Ok(IpAddr::V4(address)) => {
            let labels = address
                .octets()
                .into_iter()
                .rev()
                .map(|it| format!("{it}."));
            (String::from_iter(labels) + "in-addr.arpa", "PTR")
        }
        Ok(IpAddr::V6(address)) => {
            let digits = (0..32).map(|at| format!("{:x}.", (address.to_bits() >> (4 * at)) & 15));
            (String::from_iter(digits) + "ip6.arpa", "PTR")
        }
        Err(_) => (asked.to_owned(), "A"),
    };
    let mut lines = vec![line.rename("name", &name), line.rename("type", kind)];
    lines.extend(receive.map(|(line, pattern)| {
        // A dot in a whole address or name stands for itself.
        let text = pattern.trim_matches(['^', '$']).replace("\\.", ".");
        let is_whole = match kind {
            "A" => text.parse::<IpAddr>().is_ok(),
            _ => crate::endpoint::parse_host(&text).is_some() && text.contains('.'),
        };
        match is_whole {
            true => line.rename("answer", &text),
            false => {
                line.lose("Left out: expect= takes one whole address or name. Write it there.")
            }
        }
    }));
    lines
}
