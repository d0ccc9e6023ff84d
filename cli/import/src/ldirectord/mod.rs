//! Parses ldirectord.cf into the equivalent keepalived statements. The defaults are those of the
//! program, which its manual does not always give.

mod checks;
mod settings;

use std::collections::BTreeSet;
use std::path::Path;

use conf::HostAddr;

use self::settings::{Scope, Section, Setting};
use crate::Error;
use crate::hosts::{list_range, to_bits};
use crate::statement::Statement;

/// The maximum number of servers in a file. A valid result could not list more.
const SERVERS_MAX: usize = 20_000;

pub(crate) fn parse(file: &Path, text: &str) -> Result<Statement, Error> {
    let (globals, services) = settings::read(file, text)?;
    let globals = Scope::new(&globals);
    let services = services.iter().filter_map(|lines| lines.split_first());
    let sections = services.map(|(head, own)| Section {
        head,
        own: Scope::new(own),
        globals: &globals,
    });
    let sections = Vec::from_iter(sections);
    let mut root = Statement::new(&format!("{}:1", file.display()), Vec::new());
    root.block.extend(translate_mail(&sections));
    let mut servers = 0;
    for section in &sections {
        root.block.push(translate_service(section, &mut servers)?);
    }
    root.block.extend(globals.list_unused());
    Ok(root)
}

fn translate_service(section: &Section<'_>, servers: &mut usize) -> Result<Statement, Error> {
    let head = section.head;
    let (meaning, port) = match head.value.parse::<u32>() {
        Ok(mark) => (format!("fwmark {mark}"), 0),
        Err(_) => {
            let (host, port) = head.parse_endpoint(head.value)?;
            (format!("{host} {port}"), port)
        }
    };
    let mut service = head.restate(&format!("virtual_server {meaning}"));
    let protocol = match section.value("protocol") {
        None if port == 53 => "udp",
        None | Some("fwm") => "tcp",
        Some(protocol) => protocol,
    };
    service.block.push(head.rename("protocol", protocol));
    service.block.extend(translate_options(section));
    let is_off = section.value("checktype") == Some("off");
    if is_off {
        service.todo("With checktype=off, no server was in use. Raise a weight of 0 to use one.");
    }
    let fallback = section.find("fallback");
    let fallback = match head.key {
        "virtual6" => section.find("fallback6"),
        _ => fallback,
    };
    if let Some(line) = fallback.filter(|_| !is_off) {
        let mut words = line.value.split_whitespace();
        let (host, own) = line.parse_endpoint(words.next().unwrap_or_default())?;
        let method = translate_method(words.next().unwrap_or("gate"));
        service.block.extend([
            line.restate(&format!("sorry_server {host} {own}")),
            line.rename("sorry_server_lvs_method", method),
        ]);
    }
    let reals = section.own.lines.iter();
    for line in reals.filter(|line| matches!(line.key, "real" | "real6")) {
        let mut reals = translate_real(section, line, (port, protocol == "udp"))?;
        *servers += reals.len();
        if *servers > SERVERS_MAX {
            return Err(Error::too_large(&line.place));
        }
        for real in reals.iter_mut().filter(|_| is_off) {
            real.block.retain(|it| it.word(0) != "weight");
            real.block.push(line.rename("weight", "0"));
        }
        service.block.extend(reals);
    }
    service.block.extend(section.own.list_unused());
    Ok(service)
}

fn translate_options(section: &Section<'_>) -> Vec<Statement> {
    let restate = |line: Option<&Setting<'_>>, keyword: &str, default: Option<&str>| match line {
        Some(line) => Some(line.rename(keyword, line.value)),
        None => default.map(|value| section.head.rename(keyword, value)),
    };
    let mut statements = Vec::new();
    let mut interval = section.find("checkinterval");
    if let Some(own) = section.own.find("checkinterval")
        && section.value("fork") != Some("yes")
    {
        let mut ignored = own.restate(own.key);
        ignored.ignore("without fork=yes, ldirectord ignored this within a service");
        statements.push(ignored);
        interval = section.globals.find("checkinterval");
    }
    let persistent = section.find("persistent");
    let mask = section.find("netmask").filter(|_| persistent.is_some());
    let options = [
        restate(section.find("scheduler"), "lvs_sched", Some("wrr")),
        restate(interval, "delay_loop", Some("10")),
        restate(interval, "delay_before_retry", Some("10")),
        restate(section.find("quiescent"), "inhibit_on_failure", Some("no")),
        restate(persistent, "persistence_timeout", None),
        restate(mask, "persistence_granularity", None),
        restate(section.find("ops"), "ops", None),
    ];
    statements.extend(options.into_iter().flatten());
    if let Some(line) = section.find("schedflags") {
        statements.extend(line.value.split(',').map(|flag| line.restate(flag)));
    }
    statements
}

/// Translates `HOST[->HOST][:PORT] METHOD [WEIGHT] ["REQUEST", "RECEIVE"] [l:N] [u:N]`.
fn translate_real(
    section: &Section<'_>,
    line: &Setting<'_>,
    (port, udp): (u16, bool),
) -> Result<Vec<Statement>, Error> {
    let parts = Vec::from_iter(line.value.split('"'));
    let texts = Vec::from_iter(parts.iter().copied().skip(1).step_by(2));
    let outside = parts.iter().step_by(2);
    let words = outside.flat_map(|it| it.split_whitespace());
    let words = Vec::from_iter(words.filter(|word| *word != ","));
    let ([range, method, options @ ..], ..=5) = (words.as_slice(), words.len()) else {
        let why = "write a host, then gate, ipip or masq, and perhaps a weight";
        return Err(Error::at(&line.place, why));
    };
    let (first, last) = range.split_once("->").unwrap_or((*range, *range));
    let ((first, _), (last, own)) = (line.parse_endpoint(first)?, line.parse_endpoint(last)?);
    let hosts = match (first, last) {
        (HostAddr::Address(first), HostAddr::Address(last)) => {
            let addresses = list_range(to_bits(first).0, to_bits(last).0);
            addresses.map(|all| all.map(HostAddr::Address).collect())
        }
        (first, last) => (first == last).then(|| vec![first]),
    };
    let Some(hosts) = hosts else {
        let most = conf::VIRTUAL_ADDRESSES_MAX;
        let why = format!("`{range}` is not a range of 1 to {most} addresses");
        return Err(Error::at(&line.place, why));
    };
    let server = checks::Server {
        line,
        texts: &texts,
        has_port: own != 0,
    };
    let reals = hosts.into_iter().map(|host| {
        let mut real = line.restate(&format!("real_server {host} {own}"));
        real.block
            .push(line.rename("lvs_method", translate_method(method)));
        real.block
            .extend(options.iter().map(|word| match word.split_once(':') {
                Some(("l", count)) => line.rename("lthreshold", count),
                Some(("u", count)) => line.rename("uthreshold", count),
                Some(_) | None => line.rename("weight", word),
            }));
        real.block
            .extend(checks::translate(section, &server, (port, udp)));
        real
    });
    Ok(reals.collect())
}

/// Translates the mail alerts of all services into keepalived's global ones.
fn translate_mail(sections: &[Section<'_>]) -> Option<Statement> {
    let last = |key: &str| sections.iter().filter_map(|it| it.find(key)).next_back();
    let alerts = Vec::from_iter(sections.iter().map(|it| it.find("emailalert")));
    let first = alerts.iter().flatten().next()?;
    let lists = BTreeSet::from_iter(alerts.iter().map(|line| line.map(|it| it.value)));
    let recipients = lists.iter().flatten().flat_map(|list| list.split(','));
    let recipients = BTreeSet::from_iter(recipients.map(bare_address));
    let mut list = first.restate("notification_email");
    list.block
        .extend(recipients.iter().map(|it| first.restate(it)));
    if lists.len() > 1 {
        list.todo(
            "Changed: each recipient gets the mails of all services. Filter them by subject.",
        );
    }
    let relay = match last("smtp") {
        Some(line) => line.rename("smtp_server", line.value),
        None => {
            let relay = first.rename("smtp_server", "localhost");
            relay.note("Mail goes to port 25 of each ATM. If nothing listens there, name a relay.");
            relay
        }
    };
    let sender = last("emailalertfrom");
    let sender = sender.map(|it| it.rename("notification_email_from", bare_address(it.value)));
    let mut globals = first.restate("global_defs");
    globals
        .block
        .extend([list, relay].into_iter().chain(sender));
    Some(globals)
}

/// Returns the address of a mailbox such as `"Alerts" <lb@my.org>`.
fn bare_address(mailbox: &str) -> &str {
    let address = mailbox.rsplit('<').next().unwrap_or(mailbox);
    address.trim().trim_end_matches('>')
}

fn translate_method(word: &str) -> &str {
    match word {
        "gate" => "DR",
        "ipip" => "TUN",
        "masq" => "NAT",
        other => other,
    }
}
