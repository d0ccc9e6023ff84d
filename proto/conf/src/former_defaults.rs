//! Keeps the values of versions that were stored up to release 0.2.0.
//!
//! In those, a block that set one of its times got other defaults for the rest. The cluster keeps
//! only the text of an earlier version, so the values are written out before it is used again.

use std::collections::BTreeMap;

use super::findings::Findings;
use super::keywords::{BlockKind, Directive};
use super::parse::{ParsedBlock, parse};

const CHECK_TIMES: &[(Directive, &str)] = &[
    (Directive::CheckServerFrequency, "30"),
    (Directive::CheckServerTimeout, "10"),
    (Directive::CheckPortFrequency, "30"),
    (Directive::CheckPortTimeout, "10"),
];
const HEARTBEATS: &[(Directive, &str)] = &[
    (Directive::HeartBeatDelay, "1"),
    (Directive::MaxLostHeartbeats, "3"),
];

/// Returns `edited` with each value that the version `stored` had only by a former default, unless
/// `edited` sets it. `edited` may be `stored` itself.
#[must_use]
pub fn keep_former_defaults(stored: &str, edited: &str) -> String {
    let [before, after] = [stored, edited].map(|it| parse(it, &mut Findings::default()).blocks);
    let before = BTreeMap::from_iter(before.iter().map(|it| (identify(it), it)));
    let (mut text, mut copied) = (String::new(), 0);
    for block in &after {
        let (times, has_checks) = match block.kind {
            BlockKind::ServerPool | BlockKind::Part => (CHECK_TIMES, true),
            BlockKind::AtmPool => (HEARTBEATS, false),
            BlockKind::Nat
            | BlockKind::UserCheck
            | BlockKind::Services
            | BlockKind::Servers
            | BlockKind::VirtualHost => continue,
        };
        let old = before.get(&identify(block));
        let Some(old) = old.filter(|old| times.iter().any(|(time, _)| sets(old, *time))) else {
            continue;
        };
        let words_end = block.span().end;
        let rest = edited[words_end..].split_inclusive('\n').next();
        let rest = rest.unwrap_or_default();
        text += &edited[copied..words_end];
        if has_checks && !sets_fall(old) && !sets_fall(block) {
            text += " fall=1";
        }
        text += rest;
        copied = words_end + rest.len();
        let line_end = if rest.ends_with("\r\n") { "\r\n" } else { "\n" };
        for (time, value) in times {
            if !sets(old, *time) && !sets(block, *time) {
                text += &format!("  {} {value}{line_end}", time.name());
            }
        }
    }
    text + &edited[copied..]
}

fn identify<'a>(block: &ParsedBlock<'a>) -> (BlockKind, &'a str) {
    // There is only one `AtmPool`, whatever its name is.
    let name = block.arguments.first();
    let name = name.filter(|_| block.kind != BlockKind::AtmPool);
    (block.kind, name.map_or("", |it| it.text))
}

fn sets(block: &ParsedBlock<'_>, directive: Directive) -> bool {
    block.statements.iter().any(|it| it.directive == directive)
}

fn sets_fall(block: &ParsedBlock<'_>) -> bool {
    let mut options = block.arguments.iter().filter_map(|it| it.split('='));
    options.any(|(key, _)| key.text.eq_ignore_ascii_case("fall"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = "ServerPool a # slow\nCheckPortTimeout 5\nEndServerPool\n\
        ServerPool b\nEndServerPool\nAtmPool\nAddAtm 10.0.0.1\nHeartBeatDelay 2\nEndAtmPool\n";

    /// Returns the times and `fall=` of both pools, and `MaxLostHeartbeats`.
    fn values(edited: &str) -> (Vec<[u64; 5]>, u32) {
        let kept = keep_former_defaults(STORED, edited);
        assert_eq!(keep_former_defaults(STORED, &kept), kept);
        let config = crate::check("", &kept).config.unwrap();
        let pools = config.server_pools.iter().map(|it| {
            [
                it.check_server_frequency.as_secs(),
                it.check_server_timeout.as_secs(),
                it.check_port_frequency.as_secs(),
                it.check_port_timeout.as_secs(),
                it.fall.into(),
            ]
        });
        (pools.collect(), config.atm_pool.max_lost_heartbeats)
    }

    #[test]
    fn a_stored_version_keeps_its_values() {
        let expected = (vec![[30, 10, 30, 5, 1], [2; 5]], 3);
        assert_eq!(values(STORED), expected);
        assert_eq!(values(&STORED.replace('\n', "\r\n")), expected);
    }

    #[test]
    fn an_edit_changes_only_what_it_sets() {
        let edited = STORED
            .replace("Pool a", "Pool a FALL=4")
            .replace("Pool b", "Pool b\nCheckPortFrequency 7")
            .replace("HeartBeatDelay 2", "MaxLostHeartbeats 9");
        let expected = (vec![[30, 10, 30, 5, 4], [2, 2, 7, 2, 2]], 9);
        assert_eq!(values(&edited), expected);
    }
}
