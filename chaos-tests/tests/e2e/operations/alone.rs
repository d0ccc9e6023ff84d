//! An ATM that serves alone can still be managed, and its changes reach the cluster (ADR-0031).

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{CommandOutput, SETTLE_MAX, Status};
use chaos_tests::lab::{heavy_load_lock, read_configuration};
use chaos_tests::nemesis::Fault;
use checkers::Checker;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind;

use crate::common::{assert_success, ensure, require_lab, retry, slow_tests};
use crate::fixture::{Spec, TestCluster};

fn start() -> (TestCluster, String, String) {
    start_with(|text| text)
}

/// Starts a pair, and returns it with its active ATM and its backup once the status is OK.
fn start_with(edit: impl FnOnce(String) -> String) -> (TestCluster, String, String) {
    let spec = Spec::healthy(2, 3).map(|text| edit(text.to_owned()));
    let cluster = spec.start();
    cluster.wait_until_ok("atm1");
    let (active, backup) = cluster.active_and_backup();
    (cluster, active, backup)
}

#[track_caller]
fn assert_refused(output: &CommandOutput, why: &str) {
    let is_refused = output.code == Some(1) && output.stderr.contains(why);
    assert!(is_refused, "{output:?}");
}

/// Waits until `backup` has caught up, and lets it take over.
fn switch_to(cluster: &TestCluster, backup: &str) -> Status {
    cluster.until("the merge", |status| !status.alone);
    cluster.wait_until_whole();
    cluster.switchover(backup);
    cluster.status(backup)
}

fn has_problem(status: &Status, kind: Kind) -> bool {
    let mut problems = status.assessment.iter().flat_map(|it| &it.problems);
    problems.any(|problem| problem.kind() == kind)
}

fn mode<'a>(status: &'a Status, server: &str) -> &'a str {
    &status.server(server).unwrap().services[0].mode
}

#[test]
#[ignore = "slow: make test-full"]
fn a_backup_needs_no_route_to_a_tie_breaker_beside_a_floating_address() {
    require_lab!();
    let (cluster, active, backup) = start();
    cluster.exec_line("gateway", "ip address add 203.0.113.1/24 dev eth0");
    let mut config = read_configuration("generated", &cluster.text).unwrap();
    config.atm_pool.tie_breaker = conf::TieBreaker::Address([203, 0, 113, 1].into());
    let uplink = "VirtualHost uplink\n Address 203.0.113.9/24 dev eth0\nEndVirtualHost\n";
    cluster.put_in_force(&(conf::print(&config) + uplink));
    cluster.wait_for_status("the new tie-breaker", &[&backup], |status| {
        status
            .tie_breaker
            .as_ref()
            .is_some_and(|it| it.address == "203.0.113.1")
    });
    cluster.wait_until_ok(&active);
    cluster.inject(Fault::KILL, &active);
    cluster.wait_until_alone(&backup);
}

/// `was_sole_voter` first stops the survivor as planned, so that the lost ATM has the only vote.
fn the_survivor_forgets_the_other_atm(was_sole_voter: bool) {
    require_lab!();
    let (cluster, active, backup) = start();
    let survivor = backup.as_str();
    let name = cluster.name_of(&active);
    let forget = |force: &[&str]| {
        let arguments = [&["atm", "forget", &name], force].concat();
        cluster.atmctl(survivor, &arguments)
    };
    assert_eq!(forget(&["--force"]).code, Some(1), "it is running");
    if was_sole_voter {
        cluster.inject(Fault::TERMINATE, survivor);
        cluster.wait_for_status("one voter", &[&active], |it| {
            has_problem(it, Kind::OneVoter)
        });
    }
    cluster.inject(Fault::KILL, &active);
    if was_sole_voter {
        cluster.inject(Fault::RESTART, survivor);
    }
    cluster.wait_until_alone(survivor);
    let lines = cluster.flowing_lines(6);
    retry("the advice to use force", || {
        let said = forget(&[]).stderr;
        ensure(said.contains("--force"), said)
    });
    assert_success(forget(&["--force"]));
    let changed = format!("{}# changed\n", cluster.text);
    assert_success(cluster.apply(survivor, &changed, &[]));

    // The old machine returns with its data directory.
    cluster.inject(Fault::RESTART, &active);
    cluster.wait_until_ok(survivor);
    cluster.switchover(&active);
    assert_eq!(cluster.status(&active).config_version, 2);
    cluster.assert_survived(lines);
}

slow_tests! {
    a_lone_atm_forgets_a_crashed_one: the_survivor_forgets_the_other_atm(false);
    a_lone_atm_without_a_vote_forgets_a_crashed_one: the_survivor_forgets_the_other_atm(true);
}

/// The forgotten ATM was only cut off, and may have forgotten the other one, too.
fn a_pair_reunites_after_a_forced_removal(is_mutual: bool) {
    require_lab!();
    let (cluster, active, backup) = start();
    // This gateway does not route, so both ATMs serve (ADR-0060).
    cluster.waive(Checker::SingleOwner);
    let ongoing = cluster.begin(Fault::CUT_PEERS, &active);
    let sides = [(&backup, &active), (&active, &backup)];
    for (host, other) in &sides[..=usize::from(is_mutual)] {
        let name = cluster.name_of(other);
        retry("the removal", || {
            let output = cluster.atmctl(host, &["atm", "forget", &name, "--force"]);
            ensure(output.code == Some(0), output.stderr)
        });
    }
    ongoing.end();
    for (host, _) in sides {
        cluster.wait_for_status("one cluster", &[host], |status| {
            status.atms.len() == 2 && status.all_caught_up() && status.membership_change.is_empty()
        });
    }
}

slow_tests! {
    a_forgotten_leader_rejoins: a_pair_reunites_after_a_forced_removal(false);
    two_atms_that_forgot_each_other_reunite: a_pair_reunites_after_a_forced_removal(true);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_whose_beacons_arrive_cannot_be_forgotten() {
    require_lab!();
    let (cluster, active, backup) = start();
    let ongoing = cluster.begin(Fault::BLOCK_PEER_PORT, &backup);
    cluster.wait_until_alone(&active);
    let name = cluster.name_of(&backup);
    let output = cluster.atmctl(&active, &["atm", "forget", &name, "--force"]);
    assert_refused(&output, "ARP frames arrive");
    ongoing.end();
    switch_to(&cluster, &backup);
}

/// With IPVS, a director never learns the connections that were opened while it was down:
/// <https://github.com/acassen/keepalived/issues/1966>
#[test]
fn a_lone_atm_takes_drains_but_no_configuration_and_its_peer_learns_everything() {
    // Use a long lease: if a pause made it expire, changes would fail for the wrong reason.
    let patient = |text: String| text.replace("MaxLostHeartbeats 5", "MaxLostHeartbeats 25");
    require_lab!();
    let (cluster, active, backup) = start_with(patient);
    let before = cluster.lines(6);
    cluster.inject(Fault::KILL, &backup);
    let status = cluster.wait_until_alone(&active);
    assert!(has_problem(&status, Kind::Alone), "{status:?}");

    assert_success(cluster.atmctl(&active, &["server", "drain", "serv1"]));
    let meanwhile = cluster.lines(6);
    assert!(!meanwhile.snapshot().servers.contains_key("serv1"));
    let changed = format!("{}# changed\n", cluster.text);
    let refused = cluster.apply(&active, &changed, &[]);
    let said = format!("{}{}", refused.stdout, refused.stderr);
    assert!(
        refused.code == Some(1) && said.contains("serves alone"),
        "{said}"
    );
    let peer = cluster.name_of(&backup);
    for arguments in [&["switchover"][..], &["atm", "disable", &peer]] {
        let output = cluster.atmctl(&active, arguments);
        assert_refused(&output, "serves alone");
    }
    assert_success(cluster.atmctl(&active, &["config", "show"]));
    let status = cluster.atmctl(&active, &["status"]).stderr;
    assert!(!status.contains("--recover"), "{status}");

    cluster.inject(Fault::RESTART, &backup);
    let status = switch_to(&cluster, &backup);
    assert_eq!(
        (mode(&status, "serv1"), status.config_version),
        ("draining", 1)
    );
    for lines in [before, meanwhile] {
        cluster.assert_survived(lines);
    }
}

#[test]
fn a_disabled_survivor_takes_over_when_it_is_enabled_on_its_own_host() {
    require_lab!();
    let (cluster, active, backup) = start();
    let name = cluster.name_of(&backup);
    assert_success(cluster.atmctl(&active, &["atm", "disable", &name]));
    let is_disabled = |status: &Status| status.atms.iter().any(|it| !it.disabled_by.is_empty());
    cluster.wait_until_whole();
    let lines = cluster.lines(6);
    cluster.inject(Fault::KILL, &active);
    cluster.wait_for_status("an outage", &[&backup], |it| {
        it.active.is_none() && is_disabled(it)
    });

    assert_success(cluster.atmctl(&backup, &["atm", "enable", &name]));
    assert!(cluster.status(&backup).alone);
    cluster.inject(Fault::RESTART, &active);
    cluster.wait_until_ok(&active);
    assert!(!is_disabled(&cluster.status(&active)));
    assert_eq!(cluster.active().0, backup);
    cluster.assert_survived(lines);
}

/// Redpanda forgets the maintenance mode of a node that stops:
/// <https://github.com/redpanda-data/redpanda/issues/12548>
#[test]
#[ignore = "slow: make test-full"]
fn a_drain_survives_the_restart_of_a_lone_atm_which_still_checks_its_servers() {
    let often = |text: String| {
        text.replace("Frequency 30", "Frequency 1")
            .replace("Timeout 10", "Timeout 1")
    };
    require_lab!();
    let (cluster, active, backup) = start_with(often);
    cluster.inject(Fault::KILL, &backup);
    cluster.wait_until_alone(&active);
    assert_success(cluster.atmctl(&active, &["server", "drain", "serv1"]));
    cluster.inject(Fault::KILL, &active);
    cluster.inject(Fault::RESTART, &active);
    assert_eq!(
        mode(&cluster.wait_until_alone(&active), "serv1"),
        "draining"
    );

    cluster.inject(Fault::CUT, "serv2");
    let is_down = |status: &Status| !status.server("serv2").unwrap().services[0].healthy;
    cluster.wait_for_status("serv2 down", &[&active], is_down);

    cluster.inject(Fault::RESTART, &backup);
    let status = switch_to(&cluster, &backup);
    assert_eq!(mode(&status, "serv1"), "draining");
    assert!(is_down(&status), "{status:?}");
    let events = cluster.atmctl(&backup, &["events"]);
    let drains = events.stdout.matches("drain, sticky clients stay");
    assert_eq!(drains.count(), 1, "{}", events.stdout);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_backup_behind_a_blocked_peer_port_says_that_it_hears_the_beacon() {
    require_lab!();
    let (cluster, active, backup) = start();
    let ongoing = cluster.begin(Fault::BLOCK_PEER_PORT, &backup);
    cluster.wait_until_alone(&active);
    let hears = |status: &Status| has_problem(status, Kind::BeaconOnly);
    let status = cluster.wait_for_status("the beacon", &[&backup], hears);
    let active = cluster.name_of(&active);
    assert_eq!(status.heard_active, active);
    assert_eq!(status.assessment.unwrap().level(), Level::Warning);
    ongoing.end();
    cluster.wait_until_ok(&backup);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_unconfirmed_route_that_cuts_off_the_peer_is_reverted() {
    require_lab!();
    let (cluster, active, backup) = start();
    let text = &cluster.text;
    let peer = cluster.name_of(&backup);
    let text = format!(
        "{text}VirtualHost front floating\n Address 10.1.0.177/24\n Route blackhole {peer}\n\
         EndVirtualHost\n"
    );
    let applied = cluster.apply(&active, &text, &["--confirm-within", "10s"]);
    println!("{}", applied.stderr);
    assert_eq!(cluster.wait_until_alone(&active).config_version, 2);
    let is_reverted = |status: &Status| status.config_version == 3 && !status.alone;
    cluster.wait_for_status("the revert", &[&active], is_reverted);
    cluster.wait_until_ok(&active);
}

#[test]
#[ignore = "slow: make test-full"]
fn source_ports_and_sticky_clients_of_the_time_alone_survive() {
    require_lab!();
    let (cluster, active, backup) = start_with(|text| {
        let text = text.replace(" tunnel", " nat source=10.1.0.50");
        text.replace(" connect", " connect sticky")
    });
    cluster.inject(Fault::KILL, &backup);
    cluster.wait_until_alone(&active);
    // Make the client sticky to serv3 while its open connections stay on the other servers.
    let mut open = Vec::new();
    for server in ["serv1", "serv2"] {
        open.push(cluster.lines(3));
        assert_success(cluster.atmctl(&active, &["server", "disable", server]));
    }
    let last = cluster.lines(1).finish(SETTLE_MAX).servers;
    for server in ["serv1", "serv2"] {
        assert_success(cluster.atmctl(&active, &["server", "enable", server]));
    }

    cluster.inject(Fault::RESTART, &backup);
    switch_to(&cluster, &backup);
    let next = cluster.lines(1);
    assert_eq!(next.snapshot().servers, last);
    for lines in open {
        cluster.assert_survived(lines);
    }
}

/// The active ATM fails with a configuration version in its log that the backup never received. The
/// backup serves alone under the old version, and must later merge its state into the new one.
#[test]
#[ignore = "slow: make test-full"]
fn connections_survive_a_version_that_the_lone_atm_never_had() {
    require_lab!();
    let (cluster, mut active, mut backup) = start();
    // Renaming the server gives it a new ID and frees its old ID.
    let renamed = cluster.text.replace("serv1", "renamed");
    cluster.inject(Fault::KILL, &backup);
    let _late = cluster.fallible().apply(&active, &renamed, &[]);
    if cluster.wait_until_alone(&active).config_version == 1 {
        return println!("skipped: the ATM was alone before it got the version");
    }
    cluster.inject(Fault::KILL, &active);
    std::mem::swap(&mut active, &mut backup);
    cluster.inject(Fault::RESTART, &active);
    assert_eq!(cluster.wait_until_alone(&active).config_version, 1);
    let lines = cluster.lines(9);
    assert!(lines.snapshot().servers.contains_key("serv1"));

    cluster.inject(Fault::RESTART, &backup);
    assert_eq!(switch_to(&cluster, &backup).config_version, 2);
    cluster.assert_survived(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_large_table_is_merged_while_new_connections_come() {
    const FLOWS: u64 = 250_000;
    require_lab!();
    let _lock = heavy_load_lock();
    let (cluster, active, backup) = start_with(|text| {
        let text = text.replace(
            "EndServices",
            "  Service many udp:1000-5999 none scheduler=wrr\nEndServices",
        );
        let mut config = conf::check("generated", &text.replace("lines/1", "lines/1 many/1"));
        let config = config.config.as_mut().unwrap();
        // Single-datagram flows evict each other once they fill a quarter of the table (ADR-0016).
        config.atm_pool.num_connections = 4 * 300_000;
        config.virtual_hosts[0].verify = conf::Verify::Possible;
        conf::print(config)
    });
    cluster.inject(Fault::KILL, &backup);
    cluster.wait_until_alone(&active);
    let known = |status: Status| status.connections + status.idle_connections;
    let (client, began) = (cluster.host("client"), Instant::now());
    // Limit the time, because the flows expire. A busy machine may create fewer than `FLOWS`.
    let mut flows = 0;
    while flows < FLOWS && began.elapsed() < Duration::from_secs(90) {
        let bind = || client.in_netns(|| UdpSocket::bind("0.0.0.0:0"));
        let sockets = Vec::from_iter((0..5).map(|_| bind().unwrap().unwrap()));
        // Only a flow that outlasts its first exchange gets a record.
        for socket in sockets.iter().chain(&sockets) {
            for port in 1000..6000 {
                socket.send_to(b"x", (cluster.vip(), port)).unwrap();
                if port % 100 == 0 {
                    thread::sleep(Duration::from_millis(10));
                }
            }
        }
        flows = known(cluster.status(&active));
    }
    println!("{flows} flows");

    // The backup fails halfway through the first merge.
    let churn = cluster.churn(100, 5);
    let first = cluster.status(&active).applied_index;
    cluster.inject(Fault::RESTART, &backup);
    cluster.wait_for_status("records", &[&active], |it| it.applied_index > first + 10);
    cluster.inject(Fault::KILL, &backup);
    cluster.wait_until_alone(&active);
    cluster.lines(3);
    cluster.inject(Fault::RESTART, &backup);
    let merged = known(switch_to(&cluster, &backup));
    assert!(merged >= flows, "{merged} of {flows}");
    let churned = churn.finish();
    assert_eq!(churned.talks_ok, churned.opened, "{churned:?}");
    let log = cluster.log(&active);
    println!(
        "{:?}",
        log.lines().find(|line| line.contains("merged the changes"))
    );
}
