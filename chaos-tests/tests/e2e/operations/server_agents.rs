//! Server agents apply and persist the replicated configuration, report their state, and leave
//! their role in place. A server without the daemon works with the output of `atmctl server setup`.

use std::fs;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{
    SETTLE_MAX, ServerReport, Status, eventually, patient_configuration, wait_until, with_scheduler,
};
use chaos_tests::lab::{ATMD, LINES_PORT, Lab, kernel_has_ipip, read_configuration, skipped};
use chaos_tests::nemesis::Fault;
use conf::{Scheduler, print};
use dataplane_bpf::Lasting;
use dataplane_bpf::testing::lacks_bpf;
use model::server::AWAY_MAX;

use crate::common::{
    assert_success, assert_unbroken, ensure, lines_of, require_lab, retry, wait, without_lines,
};
use crate::fixture::{Spec, TestCluster, start};

/// The VIP of the second virtual host.
const SECOND: &str = "10.1.0.101";

/// Connections from earlier configuration versions are scanned every five seconds. A closed
/// connection is kept for ConnectionTimeout. Each failover restarts that timeout, and a loaded
/// machine may fail over several times.
const GONE_MAX: Duration = Duration::from_secs(180);

/// A new active ATM judges server health after its grace period (5 s) and the next reports (2 s).
const JUDGED_WITHIN: Duration = Duration::from_secs(9);

/// After a 30 s outage, TCP's next retransmission comes at about 51 s (RFC 6298 section 5.5).
const REPEATED_WITHIN: Duration = Duration::from_secs(150);

/// Returns a configuration with three ATMs, three servers and a short ConnectionTimeout.
fn configuration() -> String {
    let text = patient_configuration(3, 3).unwrap();
    let mut config = read_configuration("fast", &text).unwrap();
    config.atm_pool.connection_timeout = Duration::from_secs(5);
    print(&config)
}

/// Returns [`configuration`] with hashing disabled. A hashed server is retained for hours after a
/// failover (ADR-0032), and a loaded machine can fail over at any time.
fn without_hashing() -> String {
    with_scheduler(&configuration(), Scheduler::Wrr).unwrap()
}

/// Adds a second virtual host with the same pools.
fn with_second(text: &str) -> String {
    let first = &text[text.find("VirtualHost ").unwrap()..];
    let block = &first[..first.find("EndVirtualHost").unwrap()];
    let pools: String = block
        .lines()
        .filter(|line| line.contains("AddAtmPool") || line.contains("AddServerPool"))
        .map(|line| format!("{line}\n"))
        .collect();
    format!("{text}\nVirtualHost second.my.org\n  Address {SECOND}\n{pools}EndVirtualHost\n")
}

/// Removes the first virtual host.
fn without_first(text: &str) -> String {
    let (before, first) = text.split_once("VirtualHost ").unwrap();
    let (_, after) = first.split_once("EndVirtualHost\n").unwrap();
    format!("{before}{after}")
}

fn has_vip(cluster: &TestCluster, host: &str, vip: &str) -> bool {
    let addresses = cluster.exec_line(host, "ip -o addr show dev lo");
    addresses.contains(&format!(" {vip}/32 "))
}

/// Waits until `vip` is present on `host`, or absent if `stands` is false.
fn until_vip(cluster: &TestCluster, host: &str, vip: &str, stands: bool) {
    let what = format!("{vip} on {host}: {stands}");
    let limit = if stands { SETTLE_MAX } else { GONE_MAX };
    eventually(&what, limit, || has_vip(cluster, host, vip) == stands).unwrap();
}

/// Waits until the daemon on `host` has started completely. The VIP appears earlier.
fn until_started(cluster: &TestCluster, host: &str) {
    cluster.wait_for_log(host, "configuration applied on this server");
}

/// Waits until the active ATM's report from `host` satisfies `holds`.
fn until_report(
    cluster: &TestCluster,
    host: &str,
    what: &str,
    holds: impl Fn(Option<&ServerReport>) -> bool,
) {
    cluster.until(what, |it| holds(it.server(host).unwrap().report.as_ref()));
}

/// An ATM only notices a lost server agent if that agent has connected before.
pub(crate) fn until_agent_follows_all(cluster: &TestCluster, host: &str) {
    retry("a server that follows every ATM", || {
        let log = cluster.log(host);
        let follows = log.matches("server agent connected to ATM").count();
        ensure(follows >= cluster.atms().len(), log)
    });
}

fn until_version(cluster: &TestCluster, host: &str, version: u64) {
    until_report(cluster, host, "the version in force", |report| {
        report.is_some_and(|report| report.config_version == version)
    });
}

/// Dumps the host state that the server role may change, except links and their counters.
fn snapshot(cluster: &TestCluster, host: &str) -> String {
    let settings = "for f in /proc/sys/net/ipv4/conf/*/*; do echo $f $(cat $f 2> /dev/null); done";
    [
        cluster.exec_line(host, "ip -o addr"),
        cluster.exec_line(host, "ip -4 route show table all"),
        cluster.exec_line(host, "ip -6 route show table all"),
        cluster.exec_line(host, "nft list ruleset"),
        cluster.exec(host, &["sh", "-c", settings]),
    ]
    .concat()
}

fn end_and_clean_up(cluster: &TestCluster, host: &str) {
    cluster.end(host);
    let end = cluster.run_atmd(host, &[], &["--clean-up"]);
    end.is(0, &["taken off lo"]);
}

#[test]
fn a_direct_server_serves_while_its_daemon_is_stopped_and_learns_of_its_removal_later() {
    let text = without_hashing().replace(" tunnel", " direct");
    let cluster = start!(Spec::file(&text));
    let (host, vip) = ("serv1", cluster.vip().to_string());
    until_started(&cluster, host);
    let lines = cluster.flowing_lines(6);
    cluster.end(host);
    let report = assert_unbroken(cluster.lines(6));
    assert!(report.servers.contains_key(host), "{report:#?}");
    cluster.inject(Fault::RESTART, host);
    until_version(&cluster, host, 1);
    cluster.assert_survived(lines);

    cluster.end(host);
    cluster.put_in_force(&without_lines(&text, host));
    cluster.inject(Fault::RESTART, host);
    until_vip(&cluster, host, &vip, false);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_host_that_stops_being_an_atm_stays_a_server_and_loses_the_guard() {
    let text = without_hashing().replace("10.1.0.13", "10.1.0.3");
    let cluster = start!(Spec::file(&text));
    if lacks_bpf() {
        return;
    }
    until_started(&cluster, "atm3");
    assert!(cluster.has_program("atm3", Lasting::Guard));
    let without_atm = without_lines(&text, "AddAtm 10.1.0.3");
    cluster.edit_file("atm3", "clusterserver.conf", |_| without_atm.clone());
    cluster.put_in_force(&without_atm);
    wait("no guard", || !cluster.has_program("atm3", Lasting::Guard));
    assert!(has_vip(&cluster, "atm3", &cluster.vip().to_string()));
}

#[test]
fn an_atm_gains_and_loses_the_server_role_without_an_edit_of_its_file() {
    require_lab!();
    let text = without_hashing();
    let cluster = Spec::file(&text).start_after(Lab::give_new_keys);
    let _servers = cluster.serve_lines_on_atms().unwrap();
    let host = &cluster.others(&cluster.active().0)[0];
    let (vip, address) = (cluster.vip().to_string(), cluster.name_of(host));
    let serve_as = |name: &str| {
        let text = text.replace("10.1.0.13", &address).replace("serv3", name);
        cluster.put_in_force(&text);
        until_vip(&cluster, host, &vip, true);
        let serves = |status: &Status| {
            let report = status.server(name).and_then(|it| it.report.as_ref());
            let mut services = status.virtual_hosts[0].services.iter();
            report.is_some_and(|it| it.config_version == status.config_version)
                && services.any(|it| it.name == "lines" && it.servers_accepting == 3)
        };
        cluster.wait_for(name, &[host], SETTLE_MAX, serves).unwrap();
    };
    serve_as("first");
    // With TLS, the agent needs another certificate for a new name.
    serve_as("second");
    cluster.end(host);
    assert!(has_vip(&cluster, host, &vip));
    cluster.lab().restart(host, ATMD).unwrap();
    until_vip(&cluster, host, &vip, true);
    cluster.wait_until_whole();
    serve_as("second");
    let lines = cluster.lines(6);
    let status = cluster.status(host);
    assert!(lines_of(&status, "second").connections > 0);

    cluster.put_in_force(&text);
    // The role must keep running after its `Server` line is removed, until its connections end.
    std::thread::sleep(Duration::from_secs(1));
    cluster.assert_survived(lines);
    until_vip(&cluster, host, &vip, false);
    cluster.wait_for_log(host, "no longer a server");
}

#[test]
fn servers_follow_each_version_and_connections_go_on() {
    let text = without_hashing();
    let cluster = start!(Spec::file(&text));
    let servers = ["serv1", "serv2", "serv3"];
    let first = cluster.vip().to_string();
    for host in servers {
        until_started(&cluster, host);
    }
    let lines = cluster.lines(30);

    // The servers report version 1, which comes from the initial files.
    for host in servers {
        until_report(
            &cluster,
            host,
            "a report with load and connections",
            |report| {
                report.is_some_and(|report| {
                    report.config_version == 1
                        && report.error.is_empty()
                        && report.load_1m.is_some()
                        && report.connections == Some(10)
                })
            },
        );
    }

    let version = cluster.put_in_force(&with_second(&text));
    for host in servers {
        until_vip(&cluster, host, SECOND, true);
        until_version(&cluster, host, version);
    }
    let second: IpAddr = SECOND.parse().unwrap();
    drop(cluster.connect(second, LINES_PORT, SETTLE_MAX).unwrap());
    cluster.wait_for_flow(&lines);

    // Change the method. Open connections keep the old one until they close.
    let direct = text.replace(" tunnel", " direct");
    let version = cluster.put_in_force(&with_second(&direct));
    let tunnelled = |host: &str| cluster.exec_line(host, "ip -o link").contains("atmtun0");
    for host in servers {
        until_version(&cluster, host, version);
        assert!(tunnelled(host), "{host} has no tunnel for what is open");
    }
    let newer = cluster.flowing_lines(6);
    cluster.wait_for_flow(&lines);

    // Remove the second VIP, which has no connections left.
    cluster.put_in_force(&direct);
    for host in servers {
        until_vip(&cluster, host, SECOND, false);
        assert!(has_vip(&cluster, host, &first), "{host}");
    }
    cluster.assert_survived(lines);
    for host in servers {
        eventually("the end of the tunnel", GONE_MAX, || !tunnelled(host)).unwrap();
        until_vip(&cluster, host, &first, true);
    }
    // The role was restarted without refusing any packet for the VIP.
    cluster.assert_survived(newer);
}

#[test]
fn a_removed_server_keeps_its_vip_until_its_connections_close() {
    removed_server_keeps_its_vip(without_hashing());
}

#[test]
#[ignore = "slow: make test-full"]
fn a_removed_hashed_server_keeps_its_vip_until_its_connections_close() {
    removed_server_keeps_its_vip(with_scheduler(&configuration(), Scheduler::Maglev).unwrap());
}

fn removed_server_keeps_its_vip(text: String) {
    let cluster = start!(Spec::file(&text));
    let first = cluster.vip().to_string();
    let lines = retry("a connection to serv3", || {
        let lines = cluster.lines(9);
        let servers = lines.snapshot().servers;
        let is_there = servers.contains_key("serv3");
        is_there.then_some(lines).ok_or(format!("{servers:?}"))
    });
    let version = cluster.put_in_force(&without_lines(&text, "serv3"));
    for host in ["serv1", "serv2"] {
        until_version(&cluster, host, version);
    }
    cluster.wait_for_flow(&lines);
    assert!(has_vip(&cluster, "serv3", &first));
    assert_unbroken(lines);
    until_vip(&cluster, "serv3", &first, false);
}

#[test]
fn a_vip_that_leaves_stays_on_its_servers_until_its_last_connection_ends() {
    let text = with_second(&configuration());
    let cluster = start!(Spec::file(&text));
    let servers = ["serv1", "serv2", "serv3"];
    let first = cluster.target().to_string();
    assert_ne!(first, SECOND);
    for host in servers {
        until_started(&cluster, host);
    }
    let lines = cluster.lines(9);
    let version = cluster.put_in_force(&without_first(&text));
    for host in servers {
        until_report(&cluster, host, "the version in force", |report| {
            report.is_some_and(|report| report.config_version == version && report.error.is_empty())
        });
    }
    cluster.wait_for_flow(&lines);
    for host in servers {
        assert!(has_vip(&cluster, host, &first), "{host}");
    }
    assert_unbroken(lines);
    for host in servers {
        until_vip(&cluster, host, &first, false);
        assert!(has_vip(&cluster, host, SECOND), "{host}");
    }
}

#[test]
fn a_fallback_that_is_in_no_pool_serves_its_first_client() {
    require_lab!();
    let (host, text) = ("serv3", patient_configuration(3, 3).unwrap());
    let mut config = read_configuration("generated", &text).unwrap();
    for service in config.services.iter_mut().filter(|s| s.name == "lines") {
        service.fallbacks = vec![host.to_owned()];
    }
    for pool in &mut config.server_pools {
        pool.servers.retain(|added| added.server != host);
    }
    let cluster = Spec::file(print(&config)).start();
    until_vip(&cluster, host, &cluster.vip().to_string(), true);
    let (active, _) = cluster.active();
    for server in ["serv1", "serv2"] {
        let order = ["server", "disable", server, "--force"];
        assert_success(cluster.atmctl(&active, &order));
    }
    let report = assert_unbroken(cluster.lines(1));
    assert_eq!(report.per_connection[0].server.as_deref(), Some(host));
    // Check that connecting to an ATM did not change the server's plan. Otherwise the server would
    // be waiting for the next version.
    until_report(&cluster, host, "the version in force", |report| {
        report.is_some_and(|report| report.config_version == 1 && report.error.is_empty())
    });
}

#[test]
fn a_removed_server_releases_its_vips_and_can_be_added_again() {
    let text = without_hashing();
    let cluster = start!(Spec::file(&text));
    let first = cluster.vip().to_string();
    until_vip(&cluster, "serv3", &first, true);
    cluster.put_in_force(&without_lines(&text, "serv3"));
    until_vip(&cluster, "serv3", &first, false);
    let removed = "this server is not in the configuration";
    cluster.wait_for_log("serv3", removed);
    let version = cluster.put_in_force(&text);
    until_vip(&cluster, "serv3", &first, true);
    until_version(&cluster, "serv3", version);

    // An agent that shuts down gracefully deregisters, and the host then counts as a server without
    // a daemon.
    cluster.end("serv3");
    until_report(&cluster, "serv3", "no report", |report| report.is_none());
    assert!(has_vip(&cluster, "serv3", &first));
}

/// The versions of the new cluster count from 1 again, so they are lower than the cached one.
#[test]
fn a_server_follows_a_cluster_that_was_recreated_from_the_same_file() {
    let text = without_hashing();
    let cluster = start!(Spec::file(&text));
    cluster.put_in_force(&with_second(&text));
    until_vip(&cluster, "serv1", SECOND, true);
    for atm in cluster.atms() {
        cluster.inject(Fault::KILL, &atm);
        fs::remove_dir_all(cluster.file(&atm, "data")).unwrap();
    }
    for atm in cluster.atms() {
        cluster.inject(Fault::RESTART, &atm);
    }
    until_vip(&cluster, "serv1", SECOND, false);
    until_version(&cluster, "serv1", 1);
}

#[test]
fn a_killed_server_is_cleaned_and_starts_with_the_last_version_where_no_atm_answers() {
    let text = configuration();
    let cluster = start!(Spec::file(&text));
    let (lab, host) = (cluster.lab(), "serv1");
    let first = cluster.vip().to_string();
    until_vip(&cluster, host, &first, true);
    until_started(&cluster, host);
    end_and_clean_up(&cluster, host);
    let clean = snapshot(&cluster, host);
    lab.inject(Fault::RESTART, host).unwrap();
    cluster.put_in_force(&with_second(&text));
    until_vip(&cluster, host, SECOND, true);

    lab.inject(Fault::KILL, host).unwrap();
    assert!(has_vip(&cluster, host, SECOND), "a kill takes nothing back");
    let clean_up = || cluster.run_atmd(host, &[], &["--clean-up"]);
    clean_up().is(0, &[&format!("VIP {SECOND} taken off lo")]);
    assert_eq!(snapshot(&cluster, host), clean);
    clean_up().is(0, &["nothing to clean up"]);

    // Remove the file, so the server must use the cached version with two VIPs.
    fs::remove_file(lab.host(host).unwrap().dir().join("clusterserver.conf")).unwrap();
    lab.inject(Fault::CUT, host).unwrap();
    lab.inject(Fault::RESTART, host).unwrap();
    for vip in [first.as_str(), SECOND] {
        until_vip(&cluster, host, vip, true);
    }
    // The server catches up on a version that was committed while it was cut off.
    cluster.put_in_force(&text);
    assert!(has_vip(&cluster, host, SECOND));
    lab.heal_link(host).unwrap();
    until_vip(&cluster, host, SECOND, false);
    assert!(has_vip(&cluster, host, &first));

    // A restart after a kill also works, and the clean-up that follows leaves nothing behind.
    let started = |log: &str| log.matches("server agent connected to ATM").count();
    // Count after the kill, because the old process may still be reconnecting to some ATMs.
    lab.inject(Fault::KILL, host).unwrap();
    let before = started(&cluster.log(host));
    lab.inject(Fault::RESTART, host).unwrap();
    wait_until("a server that follows again", SETTLE_MAX, || {
        let log = cluster.log(host);
        ensure(started(&log) > before, log)
    })
    .unwrap();
    end_and_clean_up(&cluster, host);
    assert_eq!(snapshot(&cluster, host), clean);
}

/// With user-space decapsulation, a host whose `atmd` was killed passes every health check but
/// cannot serve clients.
#[test]
fn a_server_whose_daemon_is_gone_gets_no_new_connections_until_it_is_back() {
    lose_daemon(Fault::KILL);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_server_whose_daemon_is_frozen_gets_no_new_connections_until_it_resumes() {
    lose_daemon(Fault::STOP);
}

fn lose_daemon(fault: Fault) {
    let host = "serv1";
    let cluster = start!(Spec::new(3, 3).patient());
    until_vip(&cluster, host, &cluster.vip().to_string(), true);
    let log = cluster.wait_for_log(host, "decapsulation=");
    if !log.contains("decapsulation=Process") {
        skipped("this kernel decapsulates the tunnel itself");
        return;
    }
    until_agent_follows_all(&cluster, host);
    let served = |status: &Status| status.server(host).unwrap().service("lines").cloned();
    let is_up = |up: bool| {
        let atms = cluster.atms();
        let what = format!("{host} is up: {up}");
        cluster.wait_for(&what, &atms, 2 * SETTLE_MAX, |status| {
            // The server's health is committed first, then that of its services.
            let offer = served(status).unwrap();
            // Wait for all three votes: two ATMs can mark the server down before the third has
            // reported.
            let is_judged = offer
                .down
                .is_some_and(|down| down.reason.contains("of 3 ATMs"));
            status.active.is_some() && offer.healthy == up && (up || is_judged)
        })
    };
    let lasting = cluster.flowing_lines(9);

    let lost = cluster.begin(fault, host);
    let status = is_up(false).unwrap();
    let reason = served(&status).unwrap().down.unwrap().reason;
    assert!(reason.contains("its atmd has disconnected"), "{reason}");
    let report = assert_unbroken(cluster.lines(6));
    let servers = report.per_connection.iter();
    assert!(
        servers
            .clone()
            .all(|line| line.server.as_deref() != Some(host)),
        "{report:#?}"
    );

    // The next active ATM has also lost the agent and must keep the server down.
    let injected = cluster.fail_over(Fault::KILL);
    let judged = Instant::now() + JUDGED_WITHIN;
    while Instant::now() < judged {
        let status = cluster.status(&injected.after);
        assert!(!served(&status).unwrap().healthy, "{status:#?}");
    }
    assert_unbroken(cluster.lines(6));
    cluster.heal(&injected);

    // The stalled connections to that server resume.
    lost.end();
    is_up(true).unwrap();
    cluster
        .wait_until_all_flow(&lasting, REPEATED_WITHIN)
        .unwrap();
    assert_unbroken(lasting);
}

#[test]
#[ignore = "slow: make test-full"]
fn servers_whose_daemons_cannot_reach_the_atms_keep_serving() {
    let spec = Spec::new(3, 3).patient();
    let cluster = start!(spec.checks_every(Duration::from_secs(2)));
    let servers = ["serv1", "serv2", "serv3"];

    for host in servers {
        until_agent_follows_all(&cluster, host);
        cluster.filter(&[host], "output", "tcp dport 7410 reject with tcp reset");
    }
    // Each connection breaks with the agent's next report.
    let judged = Instant::now() + Duration::from_secs(10) + AWAY_MAX + JUDGED_WITHIN;
    while Instant::now() < judged {
        let status = cluster.status("atm1");
        for host in servers {
            let offer = lines_of(&status, host);
            assert!(offer.healthy, "{offer:#?}");
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    assert_unbroken(cluster.lines(6));
}

/// Runs the output of `atmctl server setup` on the only server, which has no daemon, then undoes
/// it.
fn by_printed_commands(method: &str) {
    let text = patient_configuration(1, 1)
        .unwrap()
        .replace(" tunnel", &format!(" {method}"));
    let cluster = Spec::file(text).start();
    let host = "serv1";
    until_vip(&cluster, host, &cluster.vip().to_string(), true);
    until_started(&cluster, host);
    end_and_clean_up(&cluster, host);
    let before = snapshot(&cluster, host);

    let run = |options: &str| {
        let print = format!(
            "atmctl server setup --print --name {host} --conf clusterserver.conf {options}"
        );
        let commands = cluster.run_script(host, &print);
        // Hosts of a lab share /run.
        let saved = cluster.file(host, "saved.sysctl").display().to_string();
        assert!(commands.contains("/run/atm-server.sysctl"), "{commands}");
        cluster.shell(host, &commands.replace("/run/atm-server.sysctl", &saved))
    };
    // Run it twice: the setup is idempotent and keeps the originally saved values.
    run("");
    run("");
    // A health check may have run while the host had no VIP.
    let is_up = |status: &Status| lines_of(status, host).healthy;
    cluster.wait_for_status("the server in rotation", &cluster.atms(), is_up);
    let lines = cluster.lines(3);
    cluster.assert_survived(lines);
    run("--undo");
    assert_eq!(snapshot(&cluster, host), before);
    run("--undo");
    assert_eq!(snapshot(&cluster, host), before);
}

#[test]
fn the_printed_commands_make_a_server_without_a_daemon() {
    require_lab!();
    by_printed_commands("direct");
}

#[test]
fn the_printed_commands_open_the_kernels_tunnel() {
    require_lab!();
    if !kernel_has_ipip() {
        return skipped("this kernel has no ipip devices: make test-guest");
    }
    by_printed_commands("tunnel");
}
