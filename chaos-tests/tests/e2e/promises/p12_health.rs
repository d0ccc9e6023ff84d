//! Health checks and pings take servers out of rotation and back, scripts run once, and admin
//! states persist. An ATM is ignored if it is the only one that sees every server down.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use chaos_tests::cluster::{OPEN_MAX, SETTLE_MAX, Status};
use chaos_tests::lab::{LINES_PORT, read_configuration, ready, skipped, write_program};
use chaos_tests::nemesis::Fault;
use conf::{Agent, OnDown, Program, Scheduler, UserCheck, print};
use proto::admin::v1::Event;

use crate::common::{assert_success, assert_unbroken, ensure, has_notice, lines_of, retry, wait};
use crate::fixture::{Spec, TestCluster, start};

/// Interval between two health checks.
const FREQUENCY: Duration = Duration::from_millis(300);
/// Health checks need a long timeout on a busy machine. Pings get a shorter one, because the tests
/// make them time out on purpose.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

const LINES: &str = "lines";

/// An unexpected failover would rerun scripts and reset the round-robin order.
fn start() -> Option<TestCluster> {
    start_from(Spec::new(3, 3).patient())
}

/// Starts a cluster in which a script checks the service `lines`. serv1 and serv2 offer the
/// service, and serv3 is the fallback.
fn start_from(spec: Spec) -> Option<TestCluster> {
    ready().then_some(())?;
    if fs::metadata("/").unwrap().uid() != 0 {
        skipped("in a user namespace atmd runs no programs: their folders belong to nobody there");
        return None;
    }
    // The programs must be writable only by root, and executable by all users.
    let cluster = spec.replace(" connect", " none").start();
    let dir = cluster.lab().dir();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    let (at, here) = (|name: &str| dir.join(name), dir.display());
    // The check always fails on the ATM whose address is in the file `blind`.
    let sees =
        format!("! {{ [ -e {here}/blind ] && ip -4 -o addr | grep -q \"$(cat {here}/blind)/\"; }}");
    script(&at("check"), &format!("[ ! -e {here}/down-$1 ] && {sees}"));
    script(&at("up"), &format!("echo up $* >> {here}/ran"));
    // Check for `linger` before logging, because a test removes it once it sees the log line.
    let down =
        format!("s=0; [ ! -e {here}/linger ] || s=600; echo down $* >> {here}/ran; sleep $s");
    script(&at("down"), &down);
    let mut config = read_configuration("generated", &cluster.text).unwrap();
    let program = |name, user: &str| Program {
        path: at(name).display().to_string(),
        user: user.to_owned(),
    };
    config.user_checks = vec![UserCheck {
        name: "mine".to_owned(),
        check: program("check", Program::CHECK_USER),
        up: Some(program("up", Program::SCRIPT_USER)),
        down: Some(program("down", Program::SCRIPT_USER)),
    }];
    for service in &mut config.services {
        if service.name == LINES {
            service.agent = Agent::User("mine".to_owned());
            service.fallbacks = vec!["serv3".to_owned()];
            // The tests need round robin, but the default scheduler uses hashing while the log
            // is slow.
            service.scheduler = Scheduler::Wrr;
        } else {
            service.agent = Agent::None;
        }
    }
    for pool in &mut config.server_pools {
        pool.check_server_frequency = FREQUENCY;
        pool.check_server_timeout = PING_TIMEOUT;
        pool.check_port_frequency = FREQUENCY;
        pool.check_port_timeout = CHECK_TIMEOUT;
        for added in &mut pool.servers {
            if added.server == "serv3" {
                added.offers.retain(|offer| offer.service != LINES);
            }
        }
    }
    cluster.put_in_force(&print(&config));
    cluster.until("the first checks", |status| {
        let mut servers = ["serv1", "serv2", "serv3"]
            .iter()
            .flat_map(|it| &status.server(it).unwrap().services);
        servers.all(|it| it.healthy && !it.unchecked)
    });
    Some(cluster)
}

/// Waits until `count` scripts have run, and returns their lines.
fn wait_for_scripts(cluster: &TestCluster, count: usize) -> Vec<String> {
    retry("scripts ran", || {
        let text = fs::read_to_string(cluster.path("ran")).unwrap_or_default();
        let ran = Vec::from_iter(text.lines().map(str::to_owned));
        (ran.len() >= count).then_some(ran).ok_or(text)
    })
}

/// Returns the marker file that makes the check fail for `server`.
fn mark(cluster: &TestCluster, server: u8) -> PathBuf {
    cluster.path(&format!("down-10.1.0.{}", 10 + server))
}

fn events(cluster: &TestCluster) -> Vec<Event> {
    let lines = cluster.admin("events").stdout;
    Vec::from_iter(lines.lines().map(|it| serde_json::from_str(it).unwrap()))
}

/// Opens `count` connections and returns the servers that they reach.
fn servers_of_new(cluster: &TestCluster, count: usize) -> BTreeSet<String> {
    let lines = cluster.lines(count);
    let report = assert_unbroken(lines);
    let reported = report.per_connection.into_iter();
    reported
        .filter_map(|connection| connection.server)
        .collect()
}

/// Makes the check fail for `server`, and waits until its service is down.
fn fail_check(cluster: &TestCluster, server: u8) -> Status {
    fs::write(mark(cluster, server), "").unwrap();
    let name = format!("serv{server}");
    cluster.until(&format!("lines of {name} is down"), |status| {
        !lines_of(status, &name).healthy
    })
}

fn change_services(cluster: &TestCluster, change: impl Fn(&mut conf::Service)) {
    let edit = |text: &str| {
        Spec::file(text)
            .edit(|it| it.services.iter_mut().for_each(change))
            .text
    };
    assert_success(cluster.edit(&cluster.active().0, edit).unwrap());
}

fn script(path: &Path, text: &str) {
    write_program(path, format!("#!/bin/sh\n{text}\n").as_bytes()).unwrap();
}

fn names(list: &[&str]) -> BTreeSet<String> {
    list.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn a_service_that_fails_gets_no_new_connections_and_comes_back() {
    let Some(cluster) = start() else { return };
    let lasting = cluster.lines(6);
    assert_eq!(servers_of_new(&cluster, 6), names(&["serv1", "serv2"]));

    let status = fail_check(&cluster, 1);
    let reason = &lines_of(&status, "serv1").down.as_ref().unwrap().reason;
    assert!(
        reason.contains("exit status 1") && reason.contains("ATMs"),
        "{reason}"
    );
    assert_eq!(servers_of_new(&cluster, 6), names(&["serv2"]));

    fail_check(&cluster, 2);
    assert_eq!(
        servers_of_new(&cluster, 3),
        names(&["serv3"]),
        "the sorry server"
    );

    fs::remove_file(mark(&cluster, 1)).unwrap();
    fs::remove_file(mark(&cluster, 2)).unwrap();
    cluster.until("both are up", |status| {
        lines_of(status, "serv1").healthy && lines_of(status, "serv2").healthy
    });
    assert_eq!(servers_of_new(&cluster, 6), names(&["serv1", "serv2"]));

    // Each change ran its script once, with the arguments of the check.
    let expected: Vec<String> = [
        "down 10.1.0.11",
        "down 10.1.0.12",
        "up 10.1.0.11",
        "up 10.1.0.12",
    ]
    .iter()
    .map(|what| format!("{what} {LINES_PORT} 1"))
    .collect();
    let mut ran = wait_for_scripts(&cluster, 4);
    ran.sort();
    assert_eq!(ran, expected);
    retry("the log knows that they ended", || {
        let events = events(&cluster);
        let ended = events.iter().filter(|event| event.kind == "script-ended");
        ensure(ended.count() == 4, format!("{events:#?}"))
    });
    let events = events(&cluster);
    let down = events.iter().find(|event| event.kind == "service-down");
    let down = down.unwrap();
    assert_eq!(
        (down.server.as_str(), down.service.as_str()),
        ("serv1", LINES)
    );
    let report = lasting.finish(SETTLE_MAX);
    assert!(report.is_unbroken(), "established ones stay: {report:#?}");
}

#[test]
fn a_check_that_others_can_change_is_not_run_and_status_says_what_to_do() {
    let Some(cluster) = start() else { return };
    let check = cluster.path("check");
    let allow = |mode| fs::set_permissions(&check, fs::Permissions::from_mode(mode)).unwrap();
    let way_out = format!("chmod go-w {}", check.display());
    let is_reported = |status: &Status| has_notice(status, &way_out);
    allow(0o777);
    cluster.until("status names the way out", is_reported);
    cluster.until("the check has failed", |status| {
        let down = lines_of(status, "serv1").down.as_ref();
        down.is_some_and(|down| down.reason.contains("cannot be started"))
    });
    allow(0o755);
    cluster.until("the check runs again", |status| {
        !is_reported(status) && lines_of(status, "serv1").healthy
    });
}

#[test]
fn admin_states_take_servers_out_of_rotation_and_survive_a_failover() {
    let Some(cluster) = start() else { return };
    let lasting = cluster.lines(6);
    cluster.admin("server drain serv1 --force");
    let status = cluster.until("serv1 is drained", |status| {
        lines_of(status, "serv1").mode == "draining"
    });
    assert_eq!(
        lines_of(&status, "serv1").connections,
        3,
        "how many are left"
    );
    assert_eq!(servers_of_new(&cluster, 4), names(&["serv2"]));
    let injected = cluster.fail_over(Fault::KILL);
    cluster.wait_for_flow(&lasting);
    assert_eq!(
        servers_of_new(&cluster, 4),
        names(&["serv2"]),
        "after a failover"
    );
    cluster.heal(&injected);
    cluster.admin("server enable serv1 --wait");
    cluster.admin("server weight serv2 0 --service lines");
    assert_eq!(servers_of_new(&cluster, 4), names(&["serv1"]));
    cluster.admin("server weight serv2 default --service lines");
    cluster.admin("server enable serv2 --wait");
    assert_eq!(servers_of_new(&cluster, 6), names(&["serv1", "serv2"]));
    let kinds: Vec<String> = events(&cluster)
        .into_iter()
        .map(|event| event.kind)
        .collect();
    assert_eq!(
        kinds
            .iter()
            .filter(|kind| *kind == "admin-state-set")
            .count(),
        4,
        "{kinds:?}"
    );
    assert!(kinds.iter().any(|kind| kind == "active"), "{kinds:?}");
    assert_unbroken(lasting);
}

#[test]
fn a_blocked_client_stays_out_across_a_failover_until_its_time_is_over() {
    const TIME: Duration = Duration::from_secs(2);
    let Some(cluster) = start_from(Spec::new(3, 3)) else {
        return;
    };
    let lasting = cluster.lines(2);
    // The first client block must outlast any failover. The second is also set before the failover,
    // and must still expire afterwards.
    cluster.admin("client block 10.1.0.200 --for 1h");
    cluster.admin("client block 10.1.0.201 --for 10s");
    let injected = cluster.fail_over(Fault::KILL);
    let (active, _) = cluster.active();
    let dropped = || {
        // The open connections have backed off, and may send nothing more during the block.
        let limit = Duration::from_millis(100);
        let _blocked = cluster.connect(cluster.target(), LINES_PORT, limit);
        cluster.counter(&active, "client-blocked") > 0
    };
    wait("a packet is dropped", dropped);
    let expired = || {
        events(&cluster)
            .iter()
            .any(|event| event.kind == "clients-unblocked")
    };
    wait("the other block expires", expired);
    let began = Instant::now();
    // Only two ATMs are left, so a stall of either on a busy machine costs the quorum.
    let block = ["client", "block", "10.1.0.200", "--for", "2s"];
    cluster.retry_atmctl(&active, &block);
    // After a block of 30 s, TCP retransmits at about 51 s and 102 s (RFC 6298 section 5.5).
    let limit = Duration::from_secs(150);
    cluster.wait_until_all_flow(&lasting, limit).unwrap();
    assert!(began.elapsed() >= TIME, "{:?}", began.elapsed());
    let kinds: Vec<String> = events(&cluster)
        .into_iter()
        .map(|event| event.kind)
        .collect();
    for kind in ["clients-blocked", "clients-unblocked"] {
        assert!(
            kinds.iter().any(|reported| reported == kind),
            "{kind}: {kinds:?}"
        );
    }
    cluster.heal(&injected);
    assert_unbroken(lasting);
}

/// A recovered server gets its sticky clients back only after `atmctl client forget`.
#[test]
fn a_forgotten_sticky_client_is_rescheduled() {
    let Some(cluster) = start() else { return };
    change_services(&cluster, |service| service.sticky = true);
    let first = servers_of_new(&cluster, 3);
    assert_eq!(first.len(), 1);
    let mark = mark(&cluster, if first.contains("serv1") { 1 } else { 2 });
    fs::write(&mark, "").unwrap();
    let healthy = |status: &Status| {
        let mut both = ["serv1", "serv2"].into_iter();
        both.all(|server| lines_of(status, server).healthy)
    };
    cluster.until("its server is down", |status| !healthy(status));
    let second = servers_of_new(&cluster, 3);
    assert!(second.is_disjoint(&first), "{second:?}");
    fs::remove_file(&mark).unwrap();
    cluster.until("its server is up", healthy);
    assert_eq!(servers_of_new(&cluster, 4), second);
    wait("it meets its first server", || {
        cluster.admin("client forget 10.1.0.200");
        servers_of_new(&cluster, 1) == first
    });
}

#[test]
fn on_down_reset_sends_clients_to_a_server_that_works() {
    let Some(cluster) = start() else { return };
    change_services(&cluster, |service| service.on_down = OnDown::Reset);
    let (active, _) = cluster.active();

    let open = || {
        let stream = cluster.connect(cluster.target(), LINES_PORT, OPEN_MAX);
        let stream = stream.unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        stream
    };
    let streams: Vec<TcpStream> = (0..4).map(|_| open()).collect();
    let servers = cluster.wait_for_records(&active, 4);
    let list = |stream: &TcpStream| servers[&stream.local_addr().unwrap().to_string()].clone();
    let servers: BTreeMap<usize, String> = streams.iter().map(list).enumerate().collect();
    assert_eq!(
        servers.values().cloned().collect::<BTreeSet<_>>(),
        names(&["serv1", "serv2"])
    );
    fail_check(&cluster, 1);
    for (mut stream, (_, server)) in streams.into_iter().zip(servers) {
        let output = stream.write_all(b"x").and_then(|()| {
            let mut byte = [0];
            stream.read(&mut byte)
        });
        let reset = output
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionReset);
        assert_eq!(reset, server == "serv1", "{server}: {output:?}");
    }
}

#[test]
fn a_server_that_answers_no_ping_is_down_and_an_atm_alone_is_not_believed() {
    let Some(cluster) = start() else { return };
    // Drop only the server's ping replies. Its services keep working.
    cluster.filter(&["serv2"], "output", "icmp type echo-reply drop");
    let status = cluster.until("serv2 answers no ping", |status| {
        status.server("serv2").unwrap().down.is_some()
    });
    let server = status.server("serv2").unwrap();
    let reason = &server.down.as_ref().unwrap().reason;
    assert!(reason.contains("ping"), "{reason}");
    assert!(!lines_of(&status, "serv2").healthy);
    assert_eq!(servers_of_new(&cluster, 4), names(&["serv1"]));
    cluster.unfilter(&["serv2"]);
    cluster.until("serv2 is up", |status| lines_of(status, "serv2").healthy);

    // One backup can no longer reach the servers. The script does not check a sorry server.
    change_services(&cluster, |it| it.fallbacks.clear());
    let (_, blind) = cluster.active_and_backup();
    let name = cluster.name_of(&blind);
    cluster.filter(&[&blind], "output", "icmp type echo-request drop");
    // Replace the file atomically: an empty file would fail the check on every ATM.
    let new = cluster.path("blind.new");
    fs::write(&new, &name).unwrap();
    fs::rename(new, cluster.path("blind")).unwrap();
    cluster.until("the blind ATM is suspected", |status| {
        let mut atms = status.atms.iter();
        atms.any(|atm| atm.name == name && atm.suspected)
    });
    let (_, status) = cluster.active();
    assert!(
        lines_of(&status, "serv1").healthy && lines_of(&status, "serv2").healthy,
        "{status:#?}"
    );
    assert_eq!(servers_of_new(&cluster, 4), names(&["serv1", "serv2"]));

    // A single ATM would be outvoted anyway. To show that its vote is excluded, fail the check on
    // all three ATMs and inspect the vote count.
    let status = fail_check(&cluster, 1);
    let reason = &lines_of(&status, "serv1").down.as_ref().unwrap().reason;
    assert!(
        reason.contains("exit status 1")
            && reason.ends_with(" ATMs)")
            && !reason.contains(" of 3 ATMs"),
        "{reason}"
    );
}

#[test]
fn a_script_whose_atm_died_is_restarted_with_an_event() {
    let Some(cluster) = start() else { return };
    fs::write(cluster.path("linger"), "").unwrap();
    fs::write(mark(&cluster, 1), "").unwrap();
    assert_eq!(wait_for_scripts(&cluster, 1).len(), 1);
    fs::remove_file(cluster.path("linger")).unwrap();
    let injected = cluster.fail_over(Fault::KILL);
    assert_eq!(wait_for_scripts(&cluster, 2).len(), 2);
    let again = retry("the events say so", || {
        let events = events(&cluster);
        let mut again = events
            .iter()
            .filter(|event| event.kind == "script-restarted");
        match again.next() {
            Some(event) => Ok(event.text.clone()),
            None => Err(format!("{events:#?}")),
        }
    });
    assert!(again.contains("nobody can know"));
    cluster.heal(&injected);
}

#[test]
fn a_server_that_ignores_pings_is_up_while_its_service_answers() {
    let cluster = start!(Spec::healthy(3, 3));
    cluster.filter(&["serv1"], "input", "icmp type echo-request drop");
    // Once this later fault is found, the first would have been found too.
    std::thread::sleep(PING_TIMEOUT);
    cluster.inject(Fault::CUT, "serv2");
    let status = cluster.until("serv2 to be down", |it| {
        it.server("serv2").unwrap().down.is_some()
    });
    assert_eq!(status.server("serv1").unwrap().down, None);
}

#[test]
fn servers_that_have_banned_the_atms_keep_their_clients() {
    let cluster = start!(Spec::healthy(3, 2).only_lines());
    let (_churn, servers) = (cluster.churn(20, 1), ["serv1", "serv2"]);
    cluster.flowing_lines(2);
    let ban = format!("tcp dport {LINES_PORT} ip saddr 10.1.0.1-10.1.0.3 reject with tcp reset");
    cluster.filter(&servers, "input", &ban);
    cluster.wait_for_verdict("atm1", 1, "panic mode");
    cluster.flowing_lines(4);
    cluster.filter(
        &servers,
        "input",
        &format!("tcp dport {LINES_PORT} reject with tcp reset"),
    );
    cluster.wait_for_verdict("atm1", 2, "no server of lines is up");
}
