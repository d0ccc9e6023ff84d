//! Counts the messages, writes and records of a healthy cluster.

use std::collections::VecDeque;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::lab::{LINES_PORT, read_configuration};
use conf::Scheduler;

use crate::common::{ensure, retry, wait_for_openings};
use crate::fixture::{Spec, TestCluster, start};

/// Two backups ask each other for their status once a second. Idle ones send up to 35 segments a
/// second, and 200 if each entry causes a query.
const SEGMENTS_PER_SECOND_MAX: u64 = 60;

#[test]
fn log_entries_cause_no_traffic_between_backups() {
    let cluster = start!(Spec::new(3, 1).patient().scheduler(Scheduler::Wrr));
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

#[test]
fn a_choice_that_every_atm_can_derive_needs_no_record() {
    expect_few_records(1, &[(Scheduler::Maglev, false), (Scheduler::Sh, false)]);
}

/// A single ATM records them, because nobody else could keep their notes (ADR-0066).
#[test]
fn the_short_connections_of_a_sticky_client_need_no_record() {
    expect_few_records(3, &[(Scheduler::Wlc, true)]);
}

fn expect_few_records(atms: usize, choices: &[(Scheduler, bool)]) {
    let cluster = start!(Spec::healthy(atms, 2).replace(" tunnel", " direct"));
    let mut config = read_configuration("lab", &cluster.text).unwrap();
    for &(scheduler, sticky) in choices {
        (config.services[0].scheduler, config.services[0].sticky) = (scheduler, sticky);
        cluster.put_in_force(&conf::print(&config));
        retry("100 connections with few records", || {
            let before = cluster.counter_total("replicator-committed");
            visit(&cluster, 100);
            let records = cluster.counter_total("replicator-committed") - before;
            ensure(records < 10, format!("{records} with {scheduler:?}"))
        });
    }
}

/// The limits for three ATMs together: for one log entry, and for a second without any.
const BUDGETS: [(&str, f64, f64); 4] = [
    ("segments", 7.0, 500.0),
    ("wakeups", 22.0, 2000.0),
    ("writes", 24.0, 1000.0),
    ("disk bytes", 13_500.0, 30_000.0),
];

#[test]
fn a_log_entry_stays_within_its_budget() {
    const ENTRIES: u16 = 300;
    let cluster = start!(Spec::healthy(3, 1).patient().scheduler(Scheduler::Wrr));
    let processes = find_processes(&cluster);
    let count = || BUDGETS.map(|(name, ..)| kernel_count(&processes, name));
    retry("a round within the budget", || {
        let (began, before) = (Instant::now(), count());
        visit(&cluster, ENTRIES);
        let (after, seconds) = (count(), began.elapsed().as_secs_f64());
        BUDGETS
            .into_iter()
            .enumerate()
            .try_for_each(|(at, (name, budget, idle))| {
                let each = (after[at] - before[at] - idle * seconds) / f64::from(ENTRIES);
                println!("{each:.1} {name} for an entry, in a round of {seconds:.1} s");
                ensure(each <= budget, format!("{each:.1} {name} for an entry"))
            })
    });
}

/// The limits for a second on each machine of an idle pair.
const IDLE_BUDGETS: [(&str, f64); 3] = [
    ("wakeups", 36.0),
    ("packets", 18.0),
    ("new connections", 0.1),
];

const PAIR: &str = "AtmPool pair\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\nEndAtmPool\n\
                    VirtualHost 10.1.0.100/24\nEndVirtualHost\n";

#[test]
fn an_idle_pair_stays_within_its_budget() {
    let cluster = start!(Spec::file(PAIR).gateway());
    cluster.wait_until_whole();
    assert_idle(&find_processes(&cluster), IDLE_BUDGETS);
}

#[test]
fn an_idle_witness_wakes_no_more_often_than_an_atm_of_a_pair() {
    let text = PAIR.replace("EndAtmPool", " AddAtm 10.1.0.3 witness\nEndAtmPool");
    let cluster = start!(Spec::file(text));
    cluster.wait_until_whole();
    assert_idle(&find_processes(&cluster)[2..], [IDLE_BUDGETS[0]]);
}

fn assert_idle<const N: usize>(processes: &[PathBuf], budgets: [(&str, f64); N]) {
    // A round lasts for one cycle of the takeover check, so that none can miss its requests.
    const ROUND_SECONDS: usize = 13;
    let sample = || {
        thread::sleep(Duration::from_secs(1));
        (
            Instant::now(),
            budgets.map(|(name, _)| kernel_count(processes, name)),
        )
    };
    let mut samples = VecDeque::from_iter((0..ROUND_SECONDS).map(|_| sample()));
    retry("a round within the budget", || {
        let ((began, before), (ended, after)) = (samples.pop_front().unwrap(), sample());
        samples.push_back((ended, after));
        let seconds = (ended - began).as_secs_f64();
        let mut budgets = budgets.into_iter().enumerate();
        budgets.try_for_each(|(at, (name, budget))| {
            let each = (after[at] - before[at]) / seconds / processes.len() as f64;
            println!("{each:.2} {name} a second");
            ensure(each <= budget, format!("{each:.2} {name} a second"))
        })
    });
}

/// Opens and closes connections, one after the other.
fn visit(cluster: &TestCluster, count: u16) {
    let to = (cluster.target(), LINES_PORT).into();
    let connect = || TcpStream::connect_timeout(&to, OPEN_MAX).map_err(|it| it.to_string());
    cluster.inside("client", || {
        (0..count).for_each(|_| drop(retry("a connection", connect)))
    });
}

/// Returns the directory in `/proc` of each ATM's daemon.
fn find_processes(cluster: &TestCluster) -> Vec<PathBuf> {
    let pid = |atm: &String| cluster.process_status(atm, "Pid").unwrap();
    let directory = |pid: String| Path::new("/proc").join(pid.trim());
    cluster.atms().iter().map(pid).map(directory).collect()
}

/// Returns the total of one count for these processes, or for their network namespaces.
fn kernel_count(processes: &[PathBuf], name: &str) -> f64 {
    let field = |path: PathBuf, title: &str, column: usize| -> f64 {
        // A thread may have ended.
        let text = fs::read_to_string(path).unwrap_or_default();
        let line = text.lines().rfind(|it| it.trim_start().starts_with(title));
        line.map_or(0.0, |it| {
            it.split_whitespace().nth(column).unwrap().parse().unwrap()
        })
    };
    let count = |process: &PathBuf| match name {
        "segments" => field(process.join("net/snmp"), "Tcp:", 11),
        "new connections" => field(process.join("net/snmp"), "Tcp:", 5),
        "packets" => field(process.join("net/dev"), "eth0:", 10),
        "writes" => field(process.join("io"), "syscw:", 1),
        "disk bytes" => field(process.join("io"), "write_bytes:", 1),
        "wakeups" => (fs::read_dir(process.join("task")).unwrap().flatten())
            .map(|thread| field(thread.path().join("status"), "voluntary_ctxt_switches:", 1))
            .sum(),
        _ => panic!("the kernel does not count {name}"),
    };
    processes.iter().map(count).sum()
}

#[test]
fn a_pair_gets_its_large_ring_with_its_first_service() {
    let farm = Spec::healthy(1, 1).only_lines().patient().text;
    let mut config = read_configuration("lab", &farm).unwrap();
    (config.services, config.server_pools) = Default::default();
    config.virtual_hosts.clear();
    let cluster = start!(Spec::file(&farm));
    let rings = || cluster.exec_line("atm1", "ss -0ae");
    cluster.put_in_force(&conf::print(&config));
    cluster.inject(chaos_tests::nemesis::Fault::KILL, "atm1");
    cluster.inject(chaos_tests::nemesis::Fault::RESTART, "atm1");
    crate::common::wait_for_output("frm_size:256,", rings);
    cluster.wait_until_whole();

    cluster.put_in_force(&farm);
    crate::common::wait_for_output("frm_size:2048,", rings);
    cluster.assert_survived(cluster.flowing_lines(4));
    assert!(!rings().contains("frm_size:256,"));
}
