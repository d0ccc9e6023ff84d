//! Checks that `docs/operations/counters.md` documents every counter.

use std::collections::BTreeSet;

use crate::{Count, ReceiveCounters};
use dataplane_core::{Event, Verdict};

const REFERENCE: &str = include_str!("../../docs/operations/counters.md");

#[test]
fn every_counter_is_documented() {
    let cells = REFERENCE.lines().filter_map(|line| line.split('|').nth(1));
    let documented: BTreeSet<&str> = cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .collect();
    // A row such as `malformed-*` covers all counters with that prefix.
    let kinds: Vec<&str> = documented
        .iter()
        .filter_map(|name| name.strip_suffix('*'))
        .collect();
    let verdicts = Verdict::ALL.map(|verdict| verdict.name().to_owned());
    let events = Event::ALL.map(|event| event.name().to_owned());
    let received = ReceiveCounters::default().named();
    let received = received.map(|(name, _)| format!("receive-{name}"));
    let sent = Count::ALL.map(|count| format!("send-{}", count.name()));
    let all = verdicts.iter().chain(&events).chain(&received).chain(&sent);
    let missing: Vec<&String> = all
        .filter(|name| !documented.contains(name.as_str()))
        // Some verdicts occur only for held packets, and are documented with the prefix `held-`.
        .filter(|name| !documented.contains(format!("held-{name}").as_str()))
        .filter(|name| !kinds.iter().any(|kind| name.starts_with(kind)))
        .collect();
    assert!(missing.is_empty(), "not documented: {missing:?}");
}
