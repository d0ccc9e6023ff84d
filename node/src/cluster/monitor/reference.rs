//! Checks that docs/conditions.md shows the table of conditions. With RENEW set, writes the page.

use std::fmt::Write as _;
use std::{env, fs};

use failover::condition::{Effect, Fall, Kind, Rule};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/conditions.md");

/// The line of the page after which everything is generated.
const MARK: &str = "<!-- The rest is made by `RENEW=1 cargo test -p atmd --lib reference`. -->\n";

const SECTIONS: [(Effect, &str); 5] = [
    (Effect::Fault, "Faults"),
    (Effect::NotReady, "Not ready"),
    (Effect::Degraded, "Degradations"),
    (Effect::Warning, "Warnings"),
    (Effect::Advice, "Advice"),
];

#[test]
fn the_page_shows_the_table() {
    let page = fs::read_to_string(PAGE).unwrap();
    let (introduction, _) = page.split_once(MARK).unwrap();
    let mut wanted = format!("{introduction}{MARK}");
    for (effect, title) in SECTIONS {
        writeln!(wanted, "\n## {title}\n").unwrap();
        wanted.push_str("| condition | message | meaning and remedy |\n|---|---|---|\n");
        for kind in Kind::ALL.iter().filter(|it| it.effect() == effect) {
            let rule = kind.rule();
            let message = rule.render("ATM", "SUBJECT", "...");
            let (name, help) = (rule.name, describe(&rule));
            writeln!(wanted, "| `{name}` | {message} | {help} |").unwrap();
        }
    }
    if env::var_os("RENEW").is_some() {
        return fs::write(PAGE, wanted).unwrap();
    }
    assert!(page == wanted, "docs/conditions.md is outdated: {MARK}");
}

fn describe(rule: &Rule) -> String {
    let mut text = rule.help.to_owned();
    if let Fall::After(time) = rule.fall {
        write!(text, " It ends {} s after the last case.", time.as_secs()).unwrap();
    }
    let causes = rule.suppressed_by.iter();
    let causes = Vec::from_iter(causes.map(|it| format!("`{}`", it.name())));
    if !causes.is_empty() {
        write!(text, " It is hidden by {}.", causes.join(" and ")).unwrap();
    }
    text
}
