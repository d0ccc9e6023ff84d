//! Parses ldirectord.cf into the equivalent keepalived statements. The defaults are those of
//! ldirectord(8).

use std::cell::Cell;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use crate::service::to_bits;
use crate::statement::Statement;
use crate::{Error, endpoint};

/// The maximum number of servers in a range such as `10.0.0.1->10.0.0.9`.
const RANGE_MAX: u128 = 256;
/// The maximum number of servers in a file. A valid result could not list more.
const SERVERS_MAX: usize = 20_000;

/// The default `service` of each port.
const SERVICES: [(u16, &str); 18] = [
    (21, "ftp"),
    (25, "smtp"),
    (53, "dns"),
    (80, "http"),
    (110, "pop"),
    (119, "nntp"),
    (143, "imap"),
    (389, "ldap"),
    (443, "https"),
    (587, "submission"),
    (993, "imaps"),
    (995, "pops"),
    (1521, "oracle"),
    (1812, "radius"),
    (3128, "http_proxy"),
    (3306, "mysql"),
    (5060, "sip"),
    (5432, "pgsql"),
];

/// A line of the form `key=value`.
struct Setting<'a> {
    place: String,
    text: &'a str,
    key: &'a str,
    value: &'a str,
    is_used: Cell<bool>,
}

impl Setting<'_> {
    fn restate(&self, meaning: &str) -> Statement {
        self.is_used.set(true);
        Statement::restate(&self.place, self.text, meaning)
    }

    /// Restates the line as `keyword`, with the whole `value` as its only argument.
    fn rename(&self, keyword: &str, value: &str) -> Statement {
        let mut statement = self.restate(keyword);
        statement.words.push(value.to_owned());
        statement
    }

    fn parse_endpoint(&self, word: &str) -> Result<(IpAddr, u16), Error> {
        endpoint::parse(word).map_err(|why| Error::at(&self.place, why))
    }
}

/// A `virtual` line, the indented lines below it, and the global lines.
struct Section<'a> {
    head: &'a Setting<'a>,
    own: &'a [Setting<'a>],
    globals: &'a [Setting<'a>],
}

pub(crate) fn parse(file: &Path, text: &str) -> Result<Statement, Error> {
    let (mut globals, mut sections) = (Vec::new(), Vec::<Vec<Setting<'_>>>::new());
    for (index, line) in text.lines().enumerate() {
        let (place, text) = (
            format!("{}:{}", file.display(), index + 1),
            strip_comment(line),
        );
        if text.is_empty() {
            continue;
        }
        let Some((key, value)) = text.split_once('=') else {
            return Err(Error::at(&place, "this line is not KEY=VALUE"));
        };
        let (key, value) = (key.trim().trim_end_matches('6'), value.trim());
        let quoted = value
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        let (value, is_used) = (quoted.unwrap_or(value), Cell::new(false));
        let setting = Setting {
            place,
            text,
            key,
            value,
            is_used,
        };
        if key == "virtual" {
            sections.push(vec![setting]);
        } else if let Some(section) = sections
            .last_mut()
            .filter(|_| line.starts_with([' ', '\t']))
        {
            section.push(setting);
        } else {
            globals.push(setting);
        }
    }
    let mut root = Statement::new(&format!("{}:1", file.display()), Vec::new());
    let mut servers = 0;
    for (head, own) in sections.iter().filter_map(|lines| lines.split_first()) {
        let section = Section {
            head,
            own,
            globals: &globals,
        };
        root.block.push(section.translate(&mut servers)?);
    }
    root.block.extend(list_unused(&globals));
    Ok(root)
}

impl<'a> Section<'a> {
    fn translate(&self, servers: &mut usize) -> Result<Statement, Error> {
        let (mut service, port) = match self.head.value.parse::<u32>() {
            Ok(mark) => (
                self.head.restate(&format!("virtual_server fwmark {mark}")),
                0,
            ),
            Err(_) => {
                let (address, port) = self.head.parse_endpoint(self.head.value)?;
                (
                    self.head
                        .restate(&format!("virtual_server {address} {port}")),
                    port,
                )
            }
        };
        let protocol = match self.value("protocol") {
            None if port == 53 => "udp",
            None | Some("fwm") => "tcp",
            Some(protocol) => protocol,
        };
        service.block.push(self.head.rename("protocol", protocol));
        for (key, keyword, default) in [
            ("scheduler", "lvs_sched", Some("wrr")),
            ("checkinterval", "delay_loop", Some("10")),
            ("checkinterval", "delay_before_retry", Some("10")),
            ("quiescent", "inhibit_on_failure", Some("yes")),
            ("persistent", "persistence_timeout", None),
            ("netmask", "persistence_granularity", None),
            ("ops", "ops", None),
        ] {
            let given = self.find(key).map(|line| line.rename(keyword, line.value));
            service
                .block
                .extend(given.or(default.map(|value| self.head.rename(keyword, value))));
        }
        if let Some(line) = self.find("fallback") {
            let mut words = line.value.split_whitespace();
            let (address, own) = line.parse_endpoint(words.next().unwrap_or_default())?;
            let method = translate_method(words.next().unwrap_or("gate"));
            service
                .block
                .push(line.restate(&format!("sorry_server {address} {own}")));
            service
                .block
                .push(line.rename("sorry_server_lvs_method", method));
        }
        for line in self.own.iter().filter(|line| line.key == "real") {
            let reals = self.translate_real(line, port, protocol == "udp")?;
            *servers += reals.len();
            if *servers > SERVERS_MAX {
                return Err(Error::at(
                    &line.place,
                    "the result would have more than 1 MiB",
                ));
            }
            service.block.extend(reals);
        }
        service.block.extend(list_unused(self.own));
        Ok(service)
    }

    /// Translates `ADDRESS[->ADDRESS][:PORT] METHOD [WEIGHT] ["REQUEST", "RECEIVE"]`.
    fn translate_real(
        &self,
        line: &Setting<'_>,
        port: u16,
        udp: bool,
    ) -> Result<Vec<Statement>, Error> {
        let mut parts = line.value.split('"');
        let words: Vec<&str> = parts
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        let texts: Vec<&str> = parts.step_by(2).collect();
        let [range, method, weight @ ..] = words.as_slice() else {
            return Err(Error::at(
                &line.place,
                "write an address, and gate, ipip or masq",
            ));
        };
        let (first, last) = range.split_once("->").unwrap_or((*range, *range));
        let ((first, _), (last, own)) = (line.parse_endpoint(first)?, line.parse_endpoint(last)?);
        let (first, last) = (to_bits(first).0, to_bits(last).0);
        if last < first || last - first >= RANGE_MAX {
            let why = format!("`{range}` is not a range of 1 to 256 addresses");
            return Err(Error::at(&line.place, why));
        }
        let reals = (first..=last).map(|bits| {
            let address = Ipv6Addr::from_bits(bits).to_canonical();
            let mut real = line.restate(&format!("real_server {address} {own}"));
            real.block
                .push(line.rename("lvs_method", translate_method(method)));
            if !weight.is_empty() {
                real.block.push(line.rename("weight", &weight.join(" ")));
            }
            real.block
                .extend(self.translate_check(line, &texts, port, udp));
            real
        });
        Ok(reals.collect())
    }

    /// Translates the check of a server. `texts` are the server's own request and expected reply.
    fn translate_check(
        &self,
        real: &Setting<'_>,
        texts: &[&str],
        port: u16,
        udp: bool,
    ) -> Option<Statement> {
        let kind = self.value("checktype").unwrap_or("negotiate");
        let usual = SERVICES.iter().find(|(usual, _)| *usual == port);
        let service = self
            .value("service")
            .or(usual.map(|(_, name)| *name))
            .unwrap_or("none");
        let meaning = match (kind, service) {
            ("on", _) | ("negotiate", "none") => return None,
            ("ping", _) => "PING_CHECK",
            ("connect", _) if udp => "PING_CHECK",
            ("connect", _) => "TCP_CHECK",
            ("off" | "external" | "external-perl", _) => "MISC_CHECK",
            (_, "http") => "HTTP_GET",
            (_, "https") => "SSL_GET",
            (_, "smtp" | "submission") => "SMTP_CHECK",
            (_, "dns") => "DNS_CHECK",
            (_, "simpletcp") => "AGENT connect",
            (_, "ftp") => "AGENT ftpAgent",
            (_, "imap") => "AGENT imapAgent",
            (_, "imaps") => "AGENT imapAgent tls",
            (_, "ldap") => "AGENT ldapAgent",
            (_, "nntp") => "AGENT nntpAgent",
            (_, "pop") => "AGENT popAgent",
            (_, "pops") => "AGENT popAgent tls",
            _ => "MISC_CHECK",
        };
        let line = self
            .find("checktype")
            .or(self.find("service"))
            .unwrap_or(self.head);
        let mut check = line.restate(meaning);
        if kind.parse::<u32>().is_ok() {
            check.todo("Changed: every check is now a full request, and none only connects.");
        }
        let timeouts = [self.value("checktimeout"), self.value("negotiatetimeout")];
        let timeout = match kind {
            "connect" | "ping" | "external" | "external-perl" => {
                timeouts[0].or(timeouts[1]).unwrap_or("5")
            }
            _ => timeouts[1].or(timeouts[0]).unwrap_or("30"),
        };
        let keyword = if meaning == "MISC_CHECK" {
            "misc_timeout"
        } else {
            "connect_timeout"
        };
        check.block.push(line.rename(keyword, timeout));
        let failures = self
            .value("failurecount")
            .or(self.value("checkcount"))
            .unwrap_or("1");
        let retries = failures
            .parse::<u32>()
            .map(|count| count.saturating_sub(1).to_string());
        check
            .block
            .push(line.rename("retry", retries.as_deref().unwrap_or(failures)));
        check.block.extend(
            self.find("checkport")
                .map(|port| port.rename("connect_port", port.value)),
        );

        let text = |key: &str, index: usize| {
            let common = self.find(key).map(|line| (line, line.value));
            match texts.get(index) {
                Some(own) => Some((real, *own)),
                None => common,
            }
        };
        if meaning.ends_with("_GET") {
            let mut url = line.restate("url");
            url.block.extend(text("request", 0).map(|(line, path)| {
                let slash = if path.starts_with('/') || path.contains("://") {
                    ""
                } else {
                    "/"
                };
                line.rename("path", &format!("{slash}{path}"))
            }));
            url.block
                .extend(text("receive", 1).map(|(line, reply)| line.rename("regex", reply)));
            url.block.extend(
                self.find("virtualhost")
                    .map(|host| host.rename("virtualhost", host.value)),
            );
            check.block.push(url);
        } else if meaning == "AGENT connect" {
            let request = text("request", 0);
            check.block.extend(
                request.map(|(line, text)| line.rename("send", &text.replace("\\n", "\n"))),
            );
            check
                .block
                .extend(text("receive", 1).map(|(line, reply)| line.rename("regex", reply)));
        } else if matches!(kind, "connect" | "ping") {
            // These checks ignore `request` and `receive`, so only mark them as used.
            self.find("request");
            self.find("receive");
        }
        Some(check)
    }

    /// Returns the section's last line with this key, falling back to the global lines. Marks all
    /// lines with this key as used.
    fn find(&self, key: &str) -> Option<&'a Setting<'a>> {
        let mut last = None;
        for line in self
            .globals
            .iter()
            .chain(self.own)
            .filter(|line| line.key == key)
        {
            line.is_used.set(true);
            last = Some(line);
        }
        last
    }

    fn value(&self, key: &str) -> Option<&'a str> {
        self.find(key).map(|line| line.value)
    }
}

/// Returns a statement for each untranslated line, so that the output's comments report the line.
fn list_unused(lines: &[Setting<'_>]) -> Vec<Statement> {
    let unused = lines.iter().filter(|line| !line.is_used.get());
    unused.map(|line| line.restate(line.key)).collect()
}

fn translate_method(word: &str) -> &str {
    match word {
        "gate" => "DR",
        "ipip" => "TUN",
        "masq" => "NAT",
        other => other,
    }
}

fn strip_comment(line: &str) -> &str {
    let is_comment = |at: &usize| line[..*at].matches('"').count().is_multiple_of(2);
    let start = line
        .match_indices('#')
        .map(|(at, _)| at)
        .take(64)
        .find(is_comment);
    line[..start.unwrap_or(line.len())].trim()
}
