//! Counts the messages that a healthy cluster sends.

use std::time::Instant;

use crate::common::wait_for_openings;
use crate::fixture::{Spec, start};

/// Two backups ask each other for their status once a second. Idle ones send up to 35 segments a
/// second, and 200 if each entry causes a query.
const SEGMENTS_PER_SECOND_MAX: u64 = 60;

#[test]
fn log_entries_cause_no_traffic_between_backups() {
    let cluster = start!(Spec::new(3, 1).patient().scheduler(conf::Scheduler::Wrr));
    let backups = cluster.others(&cluster.active().0);
    let other = cluster.host(&backups[1]).address();
    let rule = format!("type filter hook output priority 0; ip daddr {other} ip protocol tcp");
    let table = format!("table ip sent {{ chain out {{ {rule} counter; }}; }}");

    let began = Instant::now();
    cluster.exec(&backups[0], &["nft", &table]);
    wait_for_openings(&cluster.churn(25, 1), 100);
    let listed = cluster.exec_line(&backups[0], "nft list table ip sent");
    let mut words = listed.split_whitespace().skip_while(|it| *it != "packets");
    let sent: u64 = words.nth(1).unwrap().parse().unwrap();
    let allowed = SEGMENTS_PER_SECOND_MAX * (began.elapsed().as_secs() + 1);
    assert!(sent <= allowed, "{sent} segments, of {allowed} allowed");
}
