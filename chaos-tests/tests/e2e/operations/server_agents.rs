//! Server agents apply and persist the replicated configuration, report their state, and restore
//! their hosts on exit. A server without the daemon works with the output of `atmctl server setup`.

use std::fs;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{
    Applied, Cluster, SETTLE_MAX, ServerReport, Status, patient_configuration, wait_until,
    with_scheduler,
};
use chaos_tests::lab::{ATMD, LINES_PORT, Lab, program, read_configuration, skipped};
use chaos_tests::nemesis::Fault;
use conf::{Scheduler, print};
use model::server::AWAY_MAX;

use crate::common::{
    assert_success, assert_survived, assert_unbroken, ensure, exec, exec_line, flowing_lines,
    require_lab, retry, wait_for_flow, wait_for_status, without_lines,
};

/// The VIP of the second virtual host.
const SECOND: &str = "10.1.0.101";

/// A server gets a new version at once, and retries an unreachable ATM within five seconds.
const FOLLOW_MAX: Duration = SETTLE_MAX;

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

/// Returns [`configuration`] with homes disabled. A server that is a home is retained for hours
/// after a failover (ADR-0032), and a loaded machine can fail over at any time.
fn without_homes() -> String {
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

/// Applies `text` as the configuration and returns the new version.
fn apply(cluster: &Cluster, text: &str) -> u64 {
    let (active, _) = cluster.active().unwrap();
    let applied: Applied = cluster.apply(&active, text, &[]).unwrap().json().unwrap();
    applied.version.unwrap()
}

fn has_vip(cluster: &Cluster, host: &str, vip: &str) -> bool {
    let addresses = exec_line(cluster, host, "ip -o addr show dev lo");
    addresses.contains(&format!(" {vip}/32 "))
}

/// Waits until `vip` is present on `host`, or absent if `stands` is false.
fn until_vip(cluster: &Cluster, host: &str, vip: &str, stands: bool) {
    let what = format!("{vip} on {host}: {stands}");
    let limit = if stands { FOLLOW_MAX } else { GONE_MAX };
    let polled = wait_until(&what, limit, || {
        if has_vip(cluster, host, vip) == stands {
            return Ok(());
        }
        Err(exec_line(cluster, host, "ip -o addr show dev lo"))
    });
    if let Err(error) = polled {
        panic!("{error}\n{}", cluster.log(host).unwrap());
    }
}

/// Waits until the daemon on `host` has started completely. The VIP appears earlier.
fn until_started(cluster: &Cluster, host: &str) {
    cluster
        .wait_for_log(host, "configuration applied on this server")
        .unwrap();
}

/// Waits until the active ATM's report from `host` satisfies `holds`.
fn until_report(
    cluster: &Cluster,
    host: &str,
    what: &str,
    holds: impl Fn(Option<&ServerReport>) -> bool,
) {
    let atms = cluster.atms();
    let waited = cluster.wait_for(what, &atms, FOLLOW_MAX, |status| {
        status.active.is_some() && holds(status.server(host).unwrap().report.as_ref())
    });
    if let Err(error) = waited {
        panic!("{error}\n{}", cluster.log(host).unwrap());
    }
}

fn until_version(cluster: &Cluster, host: &str, version: u64) {
    until_report(cluster, host, "the version in force", |report| {
        report.is_some_and(|report| report.config_version == version)
    });
}

/// Dumps the host state that the server role may change, except links and their counters.
fn snapshot(cluster: &Cluster, host: &str) -> String {
    let settings = "for f in /proc/sys/net/ipv4/conf/*/*; do echo $f $(cat $f 2> /dev/null); done";
    [
        exec_line(cluster, host, "ip -o addr"),
        exec_line(cluster, host, "ip -4 route show table all"),
        exec_line(cluster, host, "ip -6 route show table all"),
        exec_line(cluster, host, "nft list ruleset"),
        exec(cluster, host, &["sh", "-c", settings]),
    ]
    .concat()
}

#[test]
fn an_atm_gains_and_loses_the_server_role_without_an_edit_of_its_file() {
    require_lab!();
    let text = without_homes();
    let builder = Lab::builder().conf(text.clone());
    let cluster = Cluster::start_prepared(builder, Lab::give_new_keys).unwrap();
    let _servers = cluster.serve_lines_on_atms().unwrap();
    let host = &cluster.others(&cluster.active().unwrap().0)[0];
    let (vip, address) = (cluster.vip().to_string(), cluster.name_of(host).unwrap());
    let serve_as = |name: &str| {
        let text = text.replace("10.1.0.13", &address).replace("serv3", name);
        cluster.put_in_force(&text).unwrap();
        until_vip(&cluster, host, &vip, true);
        let serves = |status: &Status| {
            let report = status.server(name).and_then(|it| it.report.as_ref());
            let mut services = status.virtual_hosts[0].services.iter();
            report.is_some_and(|it| it.config_version == status.config_version)
                && services.any(|it| it.name == "lines" && it.servers_accepting == 3)
        };
        cluster.wait_for(name, &[host], FOLLOW_MAX, serves).unwrap();
    };
    serve_as("first");
    // With keys, the agent needs another certificate for a new name.
    serve_as("second");
    cluster.end(host).unwrap();
    assert!(!has_vip(&cluster, host, &vip));
    cluster.lab().restart(host, ATMD).unwrap();
    until_vip(&cluster, host, &vip, true);
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    serve_as("second");
    let lines = cluster.lines(6).unwrap();
    let status = cluster.status(host).unwrap();
    assert!(
        status
            .server("second")
            .unwrap()
            .service("lines")
            .unwrap()
            .connections
            > 0
    );

    cluster.put_in_force(&text).unwrap();
    // The role must keep running after its `Server` line is removed, until its connections end.
    std::thread::sleep(Duration::from_secs(1));
    assert_survived(&cluster, lines);
    until_vip(&cluster, host, &vip, false);
    cluster.wait_for_log(host, "no longer a server").unwrap();
}

#[test]
fn servers_follow_each_version_and_connections_go_on() {
    require_lab!();
    let text = without_homes();
    let cluster = Cluster::start_with(Lab::builder().conf(text.clone())).unwrap();
    let servers = ["serv1", "serv2", "serv3"];
    let first = cluster.vip().to_string();
    for host in servers {
        until_started(&cluster, host);
    }
    let lines = cluster.lines(30).unwrap();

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

    let version = apply(&cluster, &with_second(&text));
    for host in servers {
        until_vip(&cluster, host, SECOND, true);
        until_version(&cluster, host, version);
    }
    let second: IpAddr = SECOND.parse().unwrap();
    drop(cluster.connect(second, LINES_PORT, SETTLE_MAX).unwrap());
    wait_for_flow(&cluster, &lines);

    // Change the method. Open connections keep the old one until they close.
    let direct = text.replace(" tunnel", " direct");
    let version = apply(&cluster, &with_second(&direct));
    let tunnelled = |host: &str| exec_line(&cluster, host, "ip -o link").contains("atmtun0");
    for host in servers {
        until_version(&cluster, host, version);
        assert!(tunnelled(host), "{host} has no tunnel for what is open");
    }
    let newer = flowing_lines(&cluster, 6);
    wait_for_flow(&cluster, &lines);

    // Remove the second VIP, which has no connections left.
    apply(&cluster, &direct);
    for host in servers {
        until_vip(&cluster, host, SECOND, false);
        assert!(has_vip(&cluster, host, &first), "{host}");
    }
    assert_survived(&cluster, lines);
    for host in servers {
        wait_until("the end of the tunnel", GONE_MAX, || {
            if tunnelled(host) {
                return Err(cluster.log(host).unwrap());
            }
            Ok(())
        })
        .unwrap();
        until_vip(&cluster, host, &first, true);
    }
    // The role was restarted without refusing any packet for the VIP.
    assert_survived(&cluster, newer);
}

#[test]
fn a_removed_server_keeps_its_vip_until_its_connections_close() {
    removed_server_keeps_its_vip(without_homes());
}

#[test]
#[ignore = "slow: make test-full"]
fn a_removed_home_keeps_its_vip_until_its_connections_close() {
    removed_server_keeps_its_vip(with_scheduler(&configuration(), Scheduler::Maglev).unwrap());
}

fn removed_server_keeps_its_vip(text: String) {
    require_lab!();
    let cluster = Cluster::start_with(Lab::builder().conf(text.clone())).unwrap();
    let first = cluster.vip().to_string();
    let lines = retry("a connection to serv3", || {
        let lines = cluster.lines(9).unwrap();
        let servers = lines.snapshot().servers;
        let is_there = servers.contains_key("serv3");
        is_there.then_some(lines).ok_or(format!("{servers:?}"))
    });
    let version = apply(&cluster, &without_lines(&text, "serv3"));
    for host in ["serv1", "serv2"] {
        until_version(&cluster, host, version);
    }
    wait_for_flow(&cluster, &lines);
    assert!(has_vip(&cluster, "serv3", &first));
    assert_unbroken(lines);
    until_vip(&cluster, "serv3", &first, false);
}

#[test]
fn a_vip_that_leaves_stays_on_its_servers_until_its_last_connection_ends() {
    require_lab!();
    let text = with_second(&configuration());
    let cluster = Cluster::start_with(Lab::builder().conf(text.clone())).unwrap();
    let servers = ["serv1", "serv2", "serv3"];
    let first = cluster.target().to_string();
    assert_ne!(first, SECOND);
    for host in servers {
        until_started(&cluster, host);
    }
    let lines = cluster.lines(9).unwrap();
    let version = apply(&cluster, &without_first(&text));
    for host in servers {
        until_report(&cluster, host, "the version in force", |report| {
            report.is_some_and(|report| report.config_version == version && report.error.is_empty())
        });
    }
    wait_for_flow(&cluster, &lines);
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
        service.fallback = Some(host.to_owned());
    }
    for pool in &mut config.server_pools {
        pool.servers.retain(|added| added.server != host);
    }
    let cluster = Cluster::start_with(Lab::builder().conf(print(&config))).unwrap();
    until_vip(&cluster, host, &cluster.vip().to_string(), true);
    let (active, _) = cluster.active().unwrap();
    for server in ["serv1", "serv2"] {
        let order = ["server", "disable", server, "--force"];
        assert_success(cluster.atmctl(&active, &order).unwrap());
    }
    let report = assert_unbroken(cluster.lines(1).unwrap());
    assert_eq!(report.per_connection[0].server.as_deref(), Some(host));
    // Check that connecting to an ATM did not change the server's plan. Otherwise the server would
    // be waiting for the next version.
    until_report(&cluster, host, "the version in force", |report| {
        report.is_some_and(|report| report.config_version == 1 && report.error.is_empty())
    });
}

#[test]
fn a_removed_server_releases_its_vips_and_can_be_added_again() {
    require_lab!();
    let text = without_homes();
    let cluster = Cluster::start_with(Lab::builder().conf(text.clone())).unwrap();
    let first = cluster.vip().to_string();
    until_vip(&cluster, "serv3", &first, true);
    apply(&cluster, &without_lines(&text, "serv3"));
    until_vip(&cluster, "serv3", &first, false);
    let removed = "this server is not in the configuration";
    cluster.wait_for_log("serv3", removed).unwrap();
    let version = apply(&cluster, &text);
    until_vip(&cluster, "serv3", &first, true);
    until_version(&cluster, "serv3", version);

    // An agent that shuts down gracefully deregisters, and the host then counts as a server without
    // a daemon.
    cluster.end("serv3").unwrap();
    until_report(&cluster, "serv3", "no report", |report| report.is_none());
    assert!(!has_vip(&cluster, "serv3", &first));
}

#[test]
fn a_killed_server_is_cleaned_and_starts_with_the_last_version_where_no_atm_answers() {
    require_lab!();
    let text = configuration();
    let cluster = Cluster::start_with(Lab::builder().conf(text.clone())).unwrap();
    let (lab, host) = (cluster.lab(), "serv1");
    let first = cluster.vip().to_string();
    until_vip(&cluster, host, &first, true);
    until_started(&cluster, host);
    cluster.end(host).unwrap();
    let clean = snapshot(&cluster, host);
    lab.inject(Fault::RESTART, host).unwrap();
    apply(&cluster, &with_second(&text));
    until_vip(&cluster, host, SECOND, true);

    lab.inject(Fault::KILL, host).unwrap();
    assert!(has_vip(&cluster, host, SECOND), "a kill takes nothing back");
    let atmd = program(ATMD).unwrap();
    let config = lab.host(host).unwrap().dir().join("atmd.toml");
    let clean_up = [
        atmd.to_str().unwrap(),
        "--config",
        config.to_str().unwrap(),
        "--clean-up",
    ];
    let output = exec(&cluster, host, &clean_up);
    assert!(
        output.contains(&format!("VIP {SECOND} taken off lo")),
        "{output}"
    );
    assert_eq!(snapshot(&cluster, host), clean);
    assert_eq!(exec(&cluster, host, &clean_up), "nothing to clean up\n");

    // Remove the file, so the server must use the cached version with two VIPs.
    fs::remove_file(lab.host(host).unwrap().dir().join("clusterserver.conf")).unwrap();
    lab.inject(Fault::CUT, host).unwrap();
    lab.inject(Fault::RESTART, host).unwrap();
    for vip in [first.as_str(), SECOND] {
        until_vip(&cluster, host, vip, true);
    }
    // The server catches up on a version that was committed while it was cut off.
    apply(&cluster, &text);
    assert!(has_vip(&cluster, host, SECOND));
    lab.heal_link(host).unwrap();
    until_vip(&cluster, host, SECOND, false);
    assert!(has_vip(&cluster, host, &first));

    // A restart after a kill also works, and the shutdown that follows leaves nothing behind.
    let started = |log: &str| log.matches("server agent connected to ATM").count();
    // Count after the kill, because the old process may still be reconnecting to some ATMs.
    lab.inject(Fault::KILL, host).unwrap();
    let before = started(&cluster.log(host).unwrap());
    lab.inject(Fault::RESTART, host).unwrap();
    wait_until("a server that follows again", FOLLOW_MAX, || {
        let log = cluster.log(host).unwrap();
        ensure(started(&log) > before, log)
    })
    .unwrap();
    cluster.end(host).unwrap();
    assert_eq!(snapshot(&cluster, host), clean);
}

/// With user-space decapsulation, a host whose `atmd` was killed passes every health check but
/// cannot serve clients.
#[test]
fn a_server_whose_daemon_is_gone_gets_no_new_connections_until_it_is_back() {
    require_lab!();
    let host = "serv1";
    let cluster = Cluster::start_patient().unwrap();
    let lab = cluster.lab();
    until_vip(&cluster, host, &cluster.vip().to_string(), true);
    let log = cluster.wait_for_log(host, "decapsulation=").unwrap();
    if !log.contains("decapsulation=Process") {
        skipped("this kernel decapsulates the tunnel itself");
        return;
    }
    // An ATM only notices a lost server agent if that agent has connected before.
    wait_until("a server that follows every ATM", FOLLOW_MAX, || {
        let log = cluster.log(host).unwrap();
        let follows = log.matches("server agent connected to ATM").count();
        ensure(follows >= cluster.atms().len(), log)
    })
    .unwrap();
    let served = |status: &Status| status.server(host).unwrap().service("lines").cloned();
    let is_up = |up: bool| {
        let atms = cluster.atms();
        let what = format!("{host} is up: {up}");
        cluster.wait_for(&what, &atms, FOLLOW_MAX + SETTLE_MAX, |status| {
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
    let lasting = flowing_lines(&cluster, 9);

    lab.inject(Fault::KILL, host).unwrap();
    let status = is_up(false).unwrap();
    let reason = served(&status).unwrap().down.unwrap().reason;
    assert!(reason.contains("its atmd has disconnected"), "{reason}");
    let report = assert_unbroken(cluster.lines(6).unwrap());
    let servers = report.per_connection.iter();
    assert!(
        servers
            .clone()
            .all(|line| line.server.as_deref() != Some(host)),
        "{report:#?}"
    );

    // The next active ATM has also lost the agent and must keep the server down.
    let injected = cluster.fail_over(Fault::KILL).unwrap();
    let judged = Instant::now() + JUDGED_WITHIN;
    while Instant::now() < judged {
        let status = cluster.status(&injected.after).unwrap();
        assert!(!served(&status).unwrap().healthy, "{status:#?}");
    }
    assert_unbroken(cluster.lines(6).unwrap());
    cluster.heal(&injected).unwrap();

    // The stalled connections to that server resume.
    lab.inject(Fault::RESTART, host).unwrap();
    is_up(true).unwrap();
    cluster
        .wait_until_all_flow(&lasting, REPEATED_WITHIN)
        .unwrap();
    assert_unbroken(lasting);
}

#[test]
#[ignore = "slow: make test-full"]
fn servers_whose_daemons_cannot_reach_the_atms_keep_serving() {
    require_lab!();
    let text = patient_configuration(3, 3).unwrap();
    let mut config = read_configuration("generated", &text).unwrap();
    config.server_pools[0].check_port_frequency = Duration::from_secs(2);
    config.server_pools[0].check_port_timeout = Duration::from_secs(2);
    let cluster = Cluster::start_with(Lab::builder().conf(print(&config))).unwrap();
    let servers = ["serv1", "serv2", "serv3"];
    let rule = "table inet fw { chain out { type filter hook output priority 0; \
                tcp dport 7410 reject with tcp reset; }; }";
    for host in servers {
        wait_until("a server that follows every ATM", FOLLOW_MAX, || {
            let log = cluster.log(host).unwrap();
            let follows = log.matches("server agent connected to ATM").count();
            ensure(follows >= cluster.atms().len(), log)
        })
        .unwrap();
        exec(&cluster, host, &["nft", rule]);
    }
    // Each connection breaks with the agent's next report.
    let judged = Instant::now() + Duration::from_secs(10) + AWAY_MAX + JUDGED_WITHIN;
    while Instant::now() < judged {
        let status = cluster.status("atm1").unwrap();
        for host in servers {
            let offer = status.server(host).unwrap().service("lines").unwrap();
            assert!(offer.healthy, "{offer:#?}");
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    assert_unbroken(cluster.lines(6).unwrap());
}

/// Runs the output of `atmctl server setup` on the only server, which has no daemon, then undoes
/// it.
fn by_printed_commands(method: &str) {
    let text = patient_configuration(1, 1)
        .unwrap()
        .replace(" tunnel", &format!(" {method}"));
    let cluster = Cluster::start_with(Lab::builder().conf(text)).unwrap();
    let host = "serv1";
    until_vip(&cluster, host, &cluster.vip().to_string(), true);
    until_started(&cluster, host);
    cluster.end(host).unwrap();
    let before = snapshot(&cluster, host);

    let dir = cluster.lab().host(host).unwrap().dir();
    let atmctl = program("atmctl").unwrap();
    let conf = dir.join("clusterserver.conf");
    // Hosts of a lab share /run.
    let saved = dir.join("saved.sysctl");
    let printed = |further: &[&str]| {
        let own = [
            atmctl.to_str().unwrap(),
            "server",
            "setup",
            "--print",
            "--name",
            host,
            "--conf",
            conf.to_str().unwrap(),
        ];
        let commands = exec(&cluster, host, &[&own, further].concat());
        let moved = commands.replace("/run/atm-server.sysctl", saved.to_str().unwrap());
        let file = dir.join("commands.sh");
        fs::write(&file, moved).unwrap();
        file
    };
    let run = |further: &[&str]| {
        let file = printed(further);
        exec(&cluster, host, &["sh", "-e", file.to_str().unwrap()])
    };
    // Run it twice: the setup is idempotent and keeps the originally saved values.
    run(&[]);
    run(&[]);
    // A health check may have run while the host had no VIP.
    let is_up = |status: &Status| {
        status
            .server(host)
            .unwrap()
            .service("lines")
            .unwrap()
            .healthy
    };
    wait_for_status(&cluster, "the server in rotation", &cluster.atms(), is_up);
    let lines = cluster.lines(3).unwrap();
    assert_survived(&cluster, lines);
    run(&["--undo"]);
    assert_eq!(snapshot(&cluster, host), before);
    run(&["--undo"]);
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
    let probe = ["-n", "ip", "link", "add", "probe", "type", "ipip"];
    let made = std::process::Command::new("unshare")
        .args(probe)
        .args(["local", "127.0.0.1"])
        .output()
        .unwrap();
    if !made.status.success() {
        let why = String::from_utf8_lossy(&made.stderr);
        skipped(format_args!(
            "this kernel has no ipip devices ({})",
            why.trim()
        ));
        return;
    }
    by_printed_commands("tunnel");
}
