//! Disables the lines that keepalived ignores because of where they stand, or of a typing error.
//!
//! Any other word that keepalived knows nowhere is left alone, because a fork or a later version
//! may know it.

use std::mem;
use std::net::IpAddr;

use crate::statement::Statement;

const RETRIES: &str = "alpha delay_before_retry delay_loop retry warmup";
const SERVERS: &str = "connect_timeout inhibit_on_failure lvs_method smtp_alert snmp_name \
                       virtualhost weight";
const CONNECTION: &str = "bind_if bind_port bindto connect_ip connect_port connect_timeout fwmark";
const LOG: &str = "log_all_failures";

/// The keywords that keepalived 2.3 knows in each kind of block, apart from those that open one.
const BLOCKS: [(&str, &[&str]); 6] = [
    (
        "virtual_server",
        &[
            RETRIES,
            SERVERS,
            "flag-1 flag-2 flag-3 ha_suspend hashed hysteresis ip_family lb_algo lb_kind \
             lvs_sched mh-fallback mh-port omega ops persistence_engine persistence_granularity \
             persistence_timeout protocol quorum quorum_down quorum_up sh-fallback sh-port \
             sorry_server sorry_server_inhibit sorry_server_lvs_method",
        ],
    ),
    (
        "real_server",
        &[
            RETRIES,
            SERVERS,
            "lthreshold notify_down notify_up uthreshold",
        ],
    ),
    (
        "HTTP_GET SSL_GET",
        &[
            RETRIES,
            CONNECTION,
            LOG,
            "enable_sni fast_recovery http_protocol nb_get_retry sni_name tls_compliant \
             virtualhost",
        ],
    ),
    (
        "url",
        &[
            "digest path regex regex_max_offset regex_min_offset regex_no_match regex_options \
           regex_stack status_code tls_compliant virtualhost",
        ],
    ),
    (
        "TCP_CHECK PING_CHECK SMTP_CHECK DNS_CHECK UDP_CHECK",
        &[RETRIES, CONNECTION, LOG],
    ),
    ("MISC_CHECK", &[RETRIES, LOG]),
];

/// Edits the tree of a keepalived.conf. Call this before any lookup in it.
pub(crate) fn disable(root: &mut Statement) {
    for outer in &mut root.block {
        match outer.word(0) {
            "virtual_server" => disable_within(outer),
            "global_defs" | "vrrp_instance" => disable_assignments(outer),
            _ => {}
        }
    }
}

fn disable_assignments(outer: &mut Statement) {
    for line in &mut outer.block {
        if line.word(0).contains('=') {
            line.ignore("keepalived needs a space instead of =, and ignored this");
        }
    }
}

fn disable_within(outer: &mut Statement) {
    let Some((_, known)) = BLOCKS.iter().find(|(names, _)| has(names, outer.word(0))) else {
        return;
    };
    if outer.word(0) == "SMTP_CHECK" {
        unwrap_host(outer);
    }
    let has_address = outer.word(1).parse::<IpAddr>().is_ok();
    if outer.word(0).ends_with("_server") && has_address && outer.words.len() > 3 {
        outer.words.truncate(3);
        outer.note("Left out in part: keepalived ignored the words after the port.");
    }
    disable_assignments(outer);
    let is_among = |lists: &[&str], keyword: &str| lists.iter().any(|list| has(list, keyword));
    for line in &mut outer.block {
        let keyword = line.word(0);
        let is_misplaced =
            !is_among(known, keyword) && BLOCKS.iter().any(|(_, other)| is_among(other, keyword));
        if is_misplaced && line.block.is_empty() {
            line.ignore("keepalived does not know this word in this block, and ignored it");
        } else if line.block.is_empty() && is_misspelt(known, keyword) {
            line.ignore("this word is misspelt, so keepalived ignored it");
        } else {
            disable_within(line);
        }
    }
    let lacks = |keyword: &str| !outer.block.iter().any(|it| it.word(0) == keyword);
    match outer.word(0) {
        "url" if lacks("path") => outer.ignore("keepalived ignored a url without a path"),
        "HTTP_GET" | "SSL_GET" if lacks("url") => {
            outer.ignore("keepalived ignored a check without a url that has a path");
        }
        _ => {}
    }
}

/// Moves the lines of the only `host` block, which is an older syntax, into the check itself.
fn unwrap_host(check: &mut Statement) {
    let is_host = |line: &Statement| line.words == ["host"];
    if check.block.iter().filter(|it| is_host(it)).count() == 1 {
        let (hosts, others): (Vec<_>, _) =
            mem::take(&mut check.block).into_iter().partition(is_host);
        check.block = others;
        check
            .block
            .extend(hosts.into_iter().flat_map(|it| it.block));
    }
}

/// Returns true if `word` is one of the `known` keywords with its letters in another order.
fn is_misspelt(known: &[&str], word: &str) -> bool {
    let sort = |word: &str| {
        let mut letters = word.as_bytes().to_vec();
        letters.sort_unstable();
        letters
    };
    let mut keywords = known.iter().flat_map(|list| list.split(' '));
    keywords.any(|it| it.len() == word.len() && it != word && sort(it) == sort(word))
}

fn has(list: &str, keyword: &str) -> bool {
    list.split(' ').any(|known| known == keyword)
}
