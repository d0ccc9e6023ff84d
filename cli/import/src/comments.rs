//! Writes the output file's comments, which list required additions and changed or omitted
//! statements.

use std::collections::{BTreeMap, BTreeSet};

use crate::Source;
use crate::statement::{Remark, Statement, parse_name};

pub(crate) const TODO: &str = "# TODO:";
const COLUMNS: usize = 100;
/// The maximum length of a quoted statement, in characters. This keeps the comment within the
/// 4096-byte line limit of `clusterserver.conf`.
const QUOTE_MAX: usize = 500;

/// Keywords that can be omitted without affecting clients or scripts. They tune VRRP or the old
/// daemon's process and log, or enable something that ATM always does. A trailing `*` is a
/// wildcard.
const NOT_NEEDED: &str = "\
    alpha auth_pass auth_type authentication autoreload check_unicast_src checker_no_swap \
    checker_priority cleanstop debug dynamic_interfaces enable_script_security fork garp_* gna_* \
    higher_prio_send_advert init_fail linkbeat_* logfile lower_prio_no_advert lvs_flush* lvs_id \
    lvs_sync_daemon* max_auto_priority mcast_dst_ip nat_mask native_ipv6 notification_email* \
    omega process_names promote_secondaries router_id script_user skip_check_adv_addr \
    smtp_connect_timeout smtp_helo_name smtp_server supervised unicast_ttl use_pid_dir version \
    virtual_router_id vrrp_check_unicast_src vrrp_garp_* vrrp_gna_* vrrp_higher_prio_send_advert \
    vrrp_ipsets vrrp_iptables vrrp_lower_prio_no_advert vrrp_mcast_group* vrrp_no_swap \
    vrrp_priority vrrp_rt_priority vrrp_skip_check_adv_addr vrrp_version warmup";

/// Reasons for leaving out a statement, keyed by keyword prefixes. The first match wins.
const REASONS: &[(&str, &str)] = &[
    (
        "include",
        "no file matches. Import on the host that has the files.",
    ),
    (
        "smtp_alert emailalert",
        "the Notify program /usr/share/atm/notify/mail reports on all servers or on none.",
    ),
    (
        "notify_up notify_down quorum_ fallbackcommand",
        "a Notify program with events= learns about servers.",
    ),
    (
        "track_ vrrp_track",
        "`Track program` can run a script that checks this.",
    ),
    (
        "use_vmac vmac_ use_ipvlan",
        "there is no virtual MAC address. A failover announces that of the new ATM.",
    ),
    (
        "dont_track_primary",
        "an ATM whose link is down is never active.",
    ),
    ("static_", "set these in the host's network configuration."),
    ("virtual_server_group", "no service uses this group."),
    (
        "digest regex",
        "expect-body= looks for a fixed text. A UserCheck can judge the page in other ways.",
    ),
    (
        "url HTTP_GET SSL_GET TCP_CHECK SMTP_CHECK DNS_CHECK MISC_CHECK",
        "a service has one check.",
    ),
    (
        "login passwd",
        "put the name and password into a file for agent-login=.",
    ),
    ("ops", "per-packet needs UDP, and direct or tunnel."),
];

/// Returns a TODO comment to place above a line that the operator must complete.
pub(crate) fn todo_comment(request: &str) -> String {
    wrap("  ", &format!("{TODO} {request}"))
}

/// Breaks a comment, which begins with `#`, into indented lines.
pub(crate) fn wrap(indent: &str, comment: &str) -> String {
    let (mut text, mut column) = (format!("{indent}#"), indent.len() + 1);
    for word in comment.split_whitespace().skip(1) {
        if column + word.len() >= COLUMNS {
            text.extend(["\n", indent, "#"]);
            column = indent.len() + 1;
        }
        text.extend([" ", word]);
        column += 1 + word.len();
    }
    text + "\n"
}

/// Appends comments that quote every statement with a remark or an untranslated word, grouped by
/// reason. Returns the number of such statements.
pub(crate) fn append_differences(sources: &[Source], text: &mut String) -> usize {
    let mut quotes: BTreeMap<Remark, String> = BTreeMap::new();
    let (mut quoted, mut not_needed) = (BTreeSet::new(), BTreeSet::new());
    let statements = sources.iter().flat_map(|source| &source.root.block);
    let mut pending: Vec<&Statement> = statements.rev().collect();
    while let Some(statement) = pending.pop() {
        let (used, keyword) = (statement.used.get(), statement.word(0));
        let mut remarks = statement.remarks.take();
        if used == 0 && remarks.is_empty() {
            if is_not_needed(keyword) {
                not_needed.insert(keyword);
            } else {
                remarks.insert(Remark::Todo(format!("Left out: {}", find_reason(keyword))));
            }
        } else if used > 0 {
            pending.extend(statement.block.iter().rev());
            if used < statement.words.len() {
                let why = "Left out: the options at the end of the line.";
                remarks.insert(Remark::Todo(why.to_owned()));
            }
        }
        for remark in remarks {
            // Skip duplicates, which occur when routers share a file or a range expands to several
            // servers.
            let quote = quote(statement);
            if quoted.insert((quote.clone(), remark.clone())) {
                quotes.entry(remark).or_default().push_str(&quote);
            }
        }
    }
    for (remark, quotes) in quotes {
        let comment = match remark {
            Remark::Todo(why) => format!("{TODO} {why}"),
            Remark::Note(why) => format!("# {why}"),
        };
        text.extend(["\n", &wrap("", &comment), &quotes]);
    }
    if !not_needed.is_empty() {
        let has_password = not_needed.iter().any(|word| word.starts_with("auth"));
        let keys = if has_password {
            " `atmctl pki` makes keys that protect the cluster."
        } else {
            ""
        };
        let list = Vec::from_iter(not_needed).join(", ");
        text.extend(["\n", &wrap("", &format!("# Not needed: {list}.{keys}"))]);
    }
    let statements: BTreeSet<String> = quoted.into_iter().map(|(quote, _)| quote).collect();
    statements.len()
}

fn is_not_needed(keyword: &str) -> bool {
    parse_name(keyword).is_some()
        && NOT_NEEDED
            .split(' ')
            .any(|known| match known.strip_suffix('*') {
                Some(start) => keyword.starts_with(start),
                None => keyword == known,
            })
}

fn find_reason(keyword: &str) -> &'static str {
    let matches = |starts: &str| starts.split(' ').any(|start| keyword.starts_with(start));
    let found = REASONS.iter().find(|(starts, _)| matches(starts));
    found.map_or(
        "this has no equivalent, or no effect where it stands.",
        |(_, why)| *why,
    )
}

/// Quotes a statement in a comment. Nested blocks and passwords are omitted, because anyone with
/// the viewer role can read the configuration.
fn quote(statement: &Statement) -> String {
    let secret = statement.words.iter().find(|word| {
        matches!(
            word.as_str(),
            "auth_pass" | "password" | "passwd" | "secret"
        )
    });
    let line = format!("{}: {}", statement.place, secret.unwrap_or(&statement.text));
    let line = line
        .chars()
        .take(QUOTE_MAX)
        .collect::<String>()
        .replace(char::is_control, " ");
    let block = if statement.block.is_empty() || statement.used.get() > 0 {
        ""
    } else {
        " { ... }"
    };
    format!("#   {line}{block}\n")
}
