//! An ATM that serves alone can still be managed, and its changes reach the cluster (ADR-0031).

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{Cluster, SETTLE_MAX, Status, only_lines, pair_configuration};
use chaos_tests::lab::{Lab, heavy_load_lock, read_configuration, ready};
use chaos_tests::nemesis::{Fault, HostFault, Nemesis, Target};
use checkers::Checker;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind;

use crate::common::{
    active_and_backup, assert_success, assert_survived, ensure, exec_line, flowing_lines,
    require_lab, retry, slow_tests, wait_for_status,
};

struct Pair {
    cluster: Cluster,
    text: String,
    active: String,
    backup: String,
}

impl Pair {
    fn start() -> Option<Self> {
        Self::start_with(|text| text)
    }

    fn start_with(edit: impl FnOnce(String) -> String) -> Option<Self> {
        if !ready() {
            return None;
        }
        let text = edit(only_lines(&pair_configuration(3).unwrap()).unwrap());
        let cluster = Cluster::start_with(Lab::builder().gateway().conf(text.clone())).unwrap();
        let (active, _) = cluster.active().unwrap();
        wait_for_level(&cluster, &active, Level::Ok);
        let (active, backup) = active_and_backup(&cluster);
        Some(Self {
            cluster,
            text,
            active,
            backup,
        })
    }

    fn inject(&self, fault: Fault, host: &str) {
        self.cluster.lab().inject(fault, host).unwrap();
    }

    fn wait_for(&self, what: &str, host: &str, holds: impl Fn(&Status) -> bool) -> Status {
        wait_for_status(&self.cluster, what, &[host], holds)
    }

    fn wait_until_alone(&self) -> Status {
        self.wait_for("alone", &self.active, |status| status.alone)
    }

    /// Runs `atmctl` on the initially active ATM, and returns the exit code and stderr.
    fn atmctl(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.cluster.atmctl(&self.active, arguments).unwrap();
        (output.code.unwrap(), output.stderr)
    }

    /// Waits until the backup has caught up, and lets it take over.
    fn switch_to_backup(&self) -> Status {
        let is_merged = |status: &Status| status.active.is_some() && !status.alone;
        self.wait_for("the merge", &self.active, is_merged);
        self.cluster.wait_until_whole(SETTLE_MAX).unwrap();
        self.cluster.switchover(&self.backup).unwrap();
        self.cluster.status(&self.backup).unwrap()
    }
}

fn wait_for_level(cluster: &Cluster, host: &str, level: Level) {
    retry(level.word(), || {
        let status = cluster.status(host).map_err(|error| error.to_string())?;
        let found = status.assessment.unwrap();
        ensure(found.level() == level, found.line())
    });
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
    let Some(pair) = Pair::start() else { return };
    exec_line(
        &pair.cluster,
        "gateway",
        "ip address add 203.0.113.1/24 dev eth0",
    );
    let mut config = read_configuration("generated", &pair.text).unwrap();
    config.atm_pool.tie_breaker = conf::TieBreaker::Address([203, 0, 113, 1].into());
    let uplink = "VirtualHost uplink\n Address 203.0.113.9/24 dev eth0\nEndVirtualHost\n";
    pair.cluster
        .put_in_force(&(conf::print(&config) + uplink))
        .unwrap();
    pair.wait_for("the new tie-breaker", &pair.backup, |status| {
        status
            .tie_breaker
            .as_ref()
            .is_some_and(|it| it.address == "203.0.113.1")
    });
    wait_for_level(&pair.cluster, &pair.active, Level::Ok);
    pair.inject(Fault::KILL, &pair.active);
    pair.wait_for("alone", &pair.backup, |status| status.alone);
}

/// `was_sole_voter` first stops the survivor as planned, so that the lost ATM has the only vote.
fn the_survivor_forgets_the_other_atm(was_sole_voter: bool) {
    let Some(pair) = Pair::start() else { return };
    let (cluster, survivor) = (&pair.cluster, pair.backup.as_str());
    let name = cluster.name_of(&pair.active).unwrap();
    let forget = |force: &[&str]| {
        let arguments = [&["atm", "forget", &name], force].concat();
        cluster.atmctl(survivor, &arguments).unwrap()
    };
    assert_eq!(forget(&["--force"]).code, Some(1), "it is running");
    if was_sole_voter {
        pair.inject(Fault::TERMINATE, survivor);
        pair.wait_for("one voter", &pair.active, |it| {
            has_problem(it, Kind::OneVoter)
        });
    }
    pair.inject(Fault::KILL, &pair.active);
    if was_sole_voter {
        pair.inject(Fault::RESTART, survivor);
    }
    pair.wait_for("alone", survivor, |status| status.alone);
    let lines = flowing_lines(cluster, 6);
    retry("the advice to use force", || {
        let said = forget(&[]).stderr;
        ensure(said.contains("--force"), said)
    });
    assert_success(forget(&["--force"]));
    let changed = format!("{}# changed\n", pair.text);
    assert_success(cluster.apply(survivor, &changed, &[]).unwrap());

    // The old machine returns with its data directory.
    pair.inject(Fault::RESTART, &pair.active);
    wait_for_level(cluster, survivor, Level::Ok);
    cluster.switchover(&pair.active).unwrap();
    assert_eq!(cluster.status(&pair.active).unwrap().config_version, 2);
    assert_survived(cluster, lines);
}

slow_tests! {
    a_lone_atm_forgets_a_crashed_one: the_survivor_forgets_the_other_atm(false);
    a_lone_atm_without_a_vote_forgets_a_crashed_one: the_survivor_forgets_the_other_atm(true);
}

/// The forgotten ATM was only cut off, and may have forgotten the other one, too.
fn a_pair_reunites_after_a_forced_removal(is_mutual: bool) {
    let Some(pair) = Pair::start() else { return };
    // Both ATMs of a partitioned pair serve (ADR-0031).
    pair.cluster.waive(Checker::SingleOwner);
    let (cluster, active) = (&pair.cluster, Target::Host(pair.active.clone()));
    let nemesis = Nemesis::new(cluster);
    let (_, mut undo) = nemesis.inject(active, Fault::CUT_PEERS).unwrap();
    let sides = [(&pair.backup, &pair.active), (&pair.active, &pair.backup)];
    for (host, other) in &sides[..=usize::from(is_mutual)] {
        let name = cluster.name_of(other).unwrap();
        retry("the removal", || {
            let output = cluster
                .atmctl(host, &["atm", "forget", &name, "--force"])
                .unwrap();
            ensure(output.code == Some(0), output.stderr)
        });
    }
    undo.run(&nemesis).unwrap();
    for (host, _) in sides {
        pair.wait_for("one cluster", host, |status| {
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
    let Some(pair) = Pair::start() else { return };
    let (nemesis, backup) = (
        Nemesis::new(&pair.cluster),
        Target::Host(pair.backup.clone()),
    );
    let blocked = Fault::Host(HostFault::PeerPortBlocked);
    let (_, mut undo) = nemesis.inject(backup, blocked).unwrap();
    pair.wait_until_alone();
    let name = pair.cluster.name_of(&pair.backup).unwrap();
    let (code, said) = pair.atmctl(&["atm", "forget", &name, "--force"]);
    assert!(code == 1 && said.contains("ARP frames arrive"), "{said}");
    undo.run(&nemesis).unwrap();
    pair.switch_to_backup();
}

/// With IPVS, a director never learns the connections that were opened while it was down:
/// <https://github.com/acassen/keepalived/issues/1966>
#[test]
fn a_lone_atm_takes_drains_but_no_configuration_and_its_peer_learns_everything() {
    // Use a long lease: if a pause made it expire, changes would fail for the wrong reason.
    let patient = |text: String| text.replace("MaxLostHeartbeats 5", "MaxLostHeartbeats 25");
    let Some(pair) = Pair::start_with(patient) else {
        return;
    };
    let cluster = &pair.cluster;
    let before = cluster.lines(6).unwrap();
    pair.inject(Fault::KILL, &pair.backup);
    let status = pair.wait_until_alone();
    assert!(has_problem(&status, Kind::Alone), "{status:?}");

    assert_eq!(pair.atmctl(&["server", "drain", "serv1"]).0, 0);
    let meanwhile = cluster.lines(6).unwrap();
    assert!(!meanwhile.snapshot().servers.contains_key("serv1"));
    let changed = format!("{}# changed\n", pair.text);
    let refused = cluster.apply(&pair.active, &changed, &[]).unwrap();
    let said = format!("{}{}", refused.stdout, refused.stderr);
    assert!(
        refused.code == Some(1) && said.contains("serves alone"),
        "{said}"
    );
    let peer = cluster.name_of(&pair.backup).unwrap();
    for arguments in [&["switchover"][..], &["atm", "disable", &peer]] {
        let (code, said) = pair.atmctl(arguments);
        assert!(code == 1 && said.contains("serves alone"), "{said}");
    }
    assert_eq!(pair.atmctl(&["config", "show"]).0, 0);
    let (_, status) = pair.atmctl(&["status"]);
    assert!(!status.contains("--recover"), "{status}");

    pair.inject(Fault::RESTART, &pair.backup);
    let status = pair.switch_to_backup();
    assert_eq!(
        (mode(&status, "serv1"), status.config_version),
        ("draining", 1)
    );
    for lines in [before, meanwhile] {
        assert_survived(cluster, lines);
    }
}

#[test]
fn a_disabled_survivor_takes_over_when_it_is_enabled_on_its_own_host() {
    let Some(pair) = Pair::start() else { return };
    let (cluster, name) = (&pair.cluster, pair.cluster.name_of(&pair.backup).unwrap());
    assert_eq!(pair.atmctl(&["atm", "disable", &name]).0, 0);
    let is_disabled = |status: &Status| status.atms.iter().any(|it| !it.disabled_by.is_empty());
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    let lines = cluster.lines(6).unwrap();
    pair.inject(Fault::KILL, &pair.active);
    pair.wait_for("an outage", &pair.backup, |it| {
        it.active.is_none() && is_disabled(it)
    });

    assert_success(
        cluster
            .atmctl(&pair.backup, &["atm", "enable", &name])
            .unwrap(),
    );
    assert!(cluster.status(&pair.backup).unwrap().alone);
    pair.inject(Fault::RESTART, &pair.active);
    wait_for_level(cluster, &pair.active, Level::Ok);
    assert!(!is_disabled(&cluster.status(&pair.active).unwrap()));
    assert_eq!(cluster.active().unwrap().0, pair.backup);
    assert_survived(cluster, lines);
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
    let Some(pair) = Pair::start_with(often) else {
        return;
    };
    pair.inject(Fault::KILL, &pair.backup);
    pair.wait_until_alone();
    assert_eq!(pair.atmctl(&["server", "drain", "serv1"]).0, 0);
    pair.inject(Fault::KILL, &pair.active);
    pair.inject(Fault::RESTART, &pair.active);
    assert_eq!(mode(&pair.wait_until_alone(), "serv1"), "draining");

    pair.inject(Fault::CUT, "serv2");
    let is_down = |status: &Status| !status.server("serv2").unwrap().services[0].healthy;
    pair.wait_for("serv2 down", &pair.active, is_down);

    pair.inject(Fault::RESTART, &pair.backup);
    let status = pair.switch_to_backup();
    assert_eq!(mode(&status, "serv1"), "draining");
    assert!(is_down(&status), "{status:?}");
    let events = pair.cluster.atmctl(&pair.backup, &["events"]).unwrap();
    let drains = events.stdout.matches("drain, sticky clients stay");
    assert_eq!(drains.count(), 1, "{}", events.stdout);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_backup_behind_a_blocked_peer_port_says_that_it_hears_the_beacon() {
    let Some(pair) = Pair::start() else { return };
    let nemesis = Nemesis::new(&pair.cluster);
    let target = Target::Host(pair.backup.clone());
    let (_, mut undo) = nemesis.inject(target, Fault::BLOCK_PEER_PORT).unwrap();
    pair.wait_until_alone();
    let hears = |status: &Status| has_problem(status, Kind::BeaconOnly);
    let status = pair.wait_for("the beacon", &pair.backup, hears);
    let active = pair.cluster.name_of(&pair.active).unwrap();
    assert_eq!(status.heard_active, active);
    assert_eq!(status.assessment.unwrap().level(), Level::Warning);
    undo.run(&nemesis).unwrap();
    wait_for_level(&pair.cluster, &pair.backup, Level::Ok);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_unconfirmed_route_that_cuts_off_the_peer_is_reverted() {
    let Some(pair) = Pair::start() else { return };
    let (cluster, text) = (&pair.cluster, &pair.text);
    let peer = cluster.name_of(&pair.backup).unwrap();
    let text = format!(
        "{text}VirtualHost front floating\n Address 10.1.0.177/24\n Route blackhole {peer}\n\
         EndVirtualHost\n"
    );
    let applied = cluster.apply(&pair.active, &text, &["--confirm-within", "10s"]);
    println!("{}", applied.unwrap().stderr);
    assert_eq!(pair.wait_until_alone().config_version, 2);
    let is_reverted = |status: &Status| status.config_version == 3 && !status.alone;
    pair.wait_for("the revert", &pair.active, is_reverted);
    wait_for_level(cluster, &pair.active, Level::Ok);
}

#[test]
#[ignore = "slow: make test-full"]
fn source_ports_and_sticky_clients_of_the_time_alone_survive() {
    let Some(pair) = Pair::start_with(|text| {
        let text = text.replace(" tunnel", " nat source=10.1.0.50");
        text.replace(" connect", " connect sticky")
    }) else {
        return;
    };
    let cluster = &pair.cluster;
    pair.inject(Fault::KILL, &pair.backup);
    pair.wait_until_alone();
    // Make the client sticky to serv3 while its open connections stay on the other servers.
    let mut open = Vec::new();
    for server in ["serv1", "serv2"] {
        open.push(cluster.lines(3).unwrap());
        assert_eq!(pair.atmctl(&["server", "disable", server]).0, 0);
    }
    let last = cluster.lines(1).unwrap().finish(SETTLE_MAX).servers;
    for server in ["serv1", "serv2"] {
        assert_eq!(pair.atmctl(&["server", "enable", server]).0, 0);
    }

    pair.inject(Fault::RESTART, &pair.backup);
    pair.switch_to_backup();
    let next = cluster.lines(1).unwrap();
    assert_eq!(next.snapshot().servers, last);
    for lines in open {
        assert_survived(cluster, lines);
    }
}

/// The active ATM fails with a configuration version in its log that the backup never received. The
/// backup serves alone under the old version, and must later merge its state into the new one.
#[test]
#[ignore = "slow: make test-full"]
fn connections_survive_a_version_that_the_lone_atm_never_had() {
    let Some(mut pair) = Pair::start() else {
        return;
    };
    // Renaming the server gives it a new ID and frees its old ID.
    let renamed = pair.text.replace("serv1", "renamed");
    pair.inject(Fault::KILL, &pair.backup);
    let _late = pair.cluster.apply(&pair.active, &renamed, &[]);
    if pair.wait_until_alone().config_version == 1 {
        return println!("skipped: the ATM was alone before it got the version");
    }
    pair.inject(Fault::KILL, &pair.active);
    std::mem::swap(&mut pair.active, &mut pair.backup);
    pair.inject(Fault::RESTART, &pair.active);
    assert_eq!(pair.wait_until_alone().config_version, 1);
    let lines = pair.cluster.lines(9).unwrap();
    assert!(lines.snapshot().servers.contains_key("serv1"));

    pair.inject(Fault::RESTART, &pair.backup);
    assert_eq!(pair.switch_to_backup().config_version, 2);
    assert_survived(&pair.cluster, lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_large_table_is_merged_while_new_connections_come() {
    const FLOWS: u64 = 250_000;
    require_lab!();
    let _lock = heavy_load_lock();
    let Some(pair) = Pair::start_with(|text| {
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
    }) else {
        return;
    };
    let cluster = &pair.cluster;
    pair.inject(Fault::KILL, &pair.backup);
    pair.wait_until_alone();
    let known = |status: Status| status.connections + status.idle_connections;
    let (client, began) = (cluster.lab().host("client").unwrap(), Instant::now());
    // Limit the time, because single-datagram flows expire after two minutes. A busy machine may
    // therefore create fewer than `FLOWS`.
    let mut flows = 0;
    while flows < FLOWS && began.elapsed() < Duration::from_secs(45) {
        for _ in 0..4 {
            let socket = client.in_netns(|| UdpSocket::bind("0.0.0.0:0"));
            let socket = socket.unwrap().unwrap();
            for port in 1000..6000 {
                socket.send_to(b"x", (cluster.vip(), port)).unwrap();
                if port % 100 == 0 {
                    thread::sleep(Duration::from_millis(10));
                }
            }
        }
        flows = known(cluster.status(&pair.active).unwrap());
    }
    println!("{flows} flows");

    // The backup fails halfway through the first merge.
    let churn = cluster.churn(100, 5).unwrap();
    let first = cluster.status(&pair.active).unwrap().applied_index;
    pair.inject(Fault::RESTART, &pair.backup);
    pair.wait_for("records", &pair.active, |it| it.applied_index > first + 10);
    pair.inject(Fault::KILL, &pair.backup);
    pair.wait_until_alone();
    cluster.lines(3).unwrap();
    pair.inject(Fault::RESTART, &pair.backup);
    let merged = known(pair.switch_to_backup());
    assert!(merged >= flows, "{merged} of {flows}");
    let churned = churn.finish();
    assert_eq!(churned.talks_ok, churned.opened, "{churned:?}");
    let log = cluster.log(&pair.active).unwrap();
    println!(
        "{:?}",
        log.lines().find(|line| line.contains("merged the changes"))
    );
}
