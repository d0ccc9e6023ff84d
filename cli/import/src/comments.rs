//! Writes the comments that list what the operator must add, and what was changed or left out.

use std::collections::BTreeMap;

use crate::statement::Statement;

pub(crate) const TODO: &str = "# TODO:";
const COLUMNS: usize = 100;
/// The maximum length of a quoted statement, in characters. This keeps the comment within the
/// 4096-byte line limit of `clusterserver.conf`.
const QUOTE_MAX: usize = 500;

/// Reasons for leaving out a statement, keyed by keyword prefixes. The first match wins.
const REASONS: &[(&str, &str)] = &[
    (
        "@",
        "it applies to some hosts only, and this file is for all. Remove the @ word to import it.",
    ),
    (
        "include",
        "no file matches. Import on the host that has the files.",
    ),
    (
        "state priority preempt nopreempt",
        "the order of AddAtm decides, and an ATM never preempts.",
    ),
    ("interface", "atmd.toml names the interfaces of each ATM."),
    (
        "auth",
        "certificates protect the cluster. See `atmctl pki`.",
    ),
    (
        "notification_email smtp_",
        "a Notify program can send mail.",
    ),
    (
        "notify_up notify_down quorum_",
        "a Notify program with events= learns about servers.",
    ),
    (
        "notify_",
        "one Notify program gets all states, as its third argument.",
    ),
    (
        "track_ vrrp_script vrrp_track",
        "ATMs watch their links. A script can run `atmctl atm disable`.",
    ),
    ("group", "all addresses always move together."),
    ("lvs_sync", "the ATMs always share their connections."),
    (
        "advert_int unicast_ mcast_",
        "the first instance gives the ATMs and their timing.",
    ),
    (
        "virtual_router_id router_id vrrp_ version use_vmac vmac_",
        "ATMs do not speak VRRP.",
    ),
    (
        "virtual_routes virtual_rules static_",
        "set these in the host's network configuration.",
    ),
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
        "delay_before_retry",
        "a failed check is repeated within 1 s, and the delay then doubles.",
    ),
    ("ops", "per-packet needs UDP, and direct or tunnel."),
];

/// Returns the comment that precedes a line which the operator must complete.
pub(crate) fn todo_comment(request: &str) -> String {
    format!("  {TODO} {request}\n")
}

/// Appends comments that quote every statement with a remark or an untranslated word, grouped by
/// reason. Returns the number of such statements.
pub(crate) fn append_differences(root: &Statement, text: &mut String) -> usize {
    let mut quotes: BTreeMap<String, String> = BTreeMap::new();
    let (mut pending, mut count): (Vec<&Statement>, _) = (root.block.iter().rev().collect(), 0);
    while let Some(statement) = pending.pop() {
        let used = statement.used.get();
        let mut reasons: Vec<String> = statement
            .remarks
            .take()
            .into_iter()
            .map(str::to_owned)
            .collect();
        if used == 0 && reasons.is_empty() {
            reasons.push(format!("Left out: {}", find_reason(statement.word(0))));
        } else if used > 0 {
            pending.extend(statement.block.iter().rev());
            if used < statement.words.len() {
                reasons.push("Left out: the options at the end of the line.".to_owned());
            }
        }
        count += usize::from(!reasons.is_empty());
        for reason in reasons {
            quotes
                .entry(reason)
                .or_default()
                .push_str(&quote(statement));
        }
    }
    for (reason, quotes) in quotes {
        let mut column = COLUMNS;
        for word in reason.split(' ') {
            if column + word.len() >= COLUMNS {
                text.push_str("\n#");
                column = 1;
            }
            text.extend([" ", word]);
            column += 1 + word.len();
        }
        text.extend(["\n", quotes.as_str()]);
    }
    count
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
    let secret = statement
        .words
        .iter()
        .find(|word| matches!(word.as_str(), "auth_pass" | "password"));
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
