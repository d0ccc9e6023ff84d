//! Routine faults cause no outage: a lost link, a restarting network manager, an edited file.

use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{SETTLE_MAX, ServerService, eventually, steady_configuration};
use chaos_tests::lab::{Signal, read_configuration};
use chaos_tests::nemesis::Fault;
use conf::ForwardingMethod;
use serde_json::Value;

use crate::common::{ensure, require_lab, retry};
use crate::fixture::{Spec, TestCluster, start};

const SOON: Duration = Duration::from_millis(500);

/// The fault ends with its cause, unlike a refusal by the kernel, which is held for 30 s.
#[test]
fn a_former_owner_is_fit_as_soon_as_its_missing_interface_is_back() {
    let cluster = start!(Spec::healthy(3, 2).patient().floating());
    cluster.wait_until_whole();
    let (owner, backup) = cluster.active_and_backup();
    cluster.shell(&owner, "ip link set eth0 down; ip link set eth0 name away");
    cluster.wait_for_log(&owner, "belongs on eth0, which is missing");
    cluster.wait_for_status("a successor", &[&backup], |it| it.active.is_some());
    cluster.shell(&owner, "ip link set away name eth0; ip link set eth0 up");
    let name = cluster.name_of(&owner);
    let is_fit = || {
        let status = cluster.status(&backup);
        let atm = status.atm(&name).unwrap();
        atm.reachable && atm.fault.is_empty()
    };
    eventually("a fit ATM", Duration::from_secs(15), is_fit).unwrap();
}

#[test]
fn an_atm_that_cannot_reach_clients_switches_over() {
    // Speed up the health checks, which take half a minute by default.
    let cluster = start!(Spec::new(3, 3).checks_every(SOON));
    let lines = cluster.flowing_lines(20);
    let (before, _) = cluster.active();
    let (name, others) = (cluster.name_of(&before), cluster.others(&before));
    cluster.inject(Fault::CUT_CLIENTS, &before);
    cluster.wait_for_status("another one is active", &others, |status| {
        let active = status.active.as_ref();
        active.is_some_and(|active| *active != name) && !status.atm(&name).unwrap().fault.is_empty()
    });
    cluster.wait_for_flow(&lines);

    // An ATM that reaches the servers is trusted, even if the majority does not reach them.
    let (active, _) = cluster.active();
    let second = others.iter().find(|other| **other != active).unwrap();
    cluster.inject(Fault::CUT_CLIENTS, second);
    cluster.wait_for_status("two are not ready", &others, |status| {
        status
            .atms
            .iter()
            .filter(|atm| !atm.fault.is_empty())
            .count()
            == 2
    });
    cluster.wait_for_flow(&lines);
    for atm in cluster.atms() {
        let log = cluster.log(&atm);
        assert!(!log.contains(r#"service="" healthy=false"#), "{log}");
    }

    // If no ATM reaches the servers, none is to blame, and the active one stays active.
    for other in &others {
        cluster.inject(Fault::CUT_CLIENTS, other);
    }
    let none_is_blamed = || {
        cluster.wait_for("only the servers are down", &others, SETTLE_MAX, |status| {
            status.active.is_some()
                && status.atms.iter().all(|atm| atm.fault.is_empty())
                && status.servers.iter().all(|server| server.down.is_some())
        })
    };
    let epoch = none_is_blamed().unwrap().epoch;
    let until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < until {
        assert_eq!(none_is_blamed().unwrap().epoch, epoch);
    }
    cluster.lab().heal_network().unwrap();
    cluster.wait_for_status("all are fit", &others, |status| {
        status.atms.iter().all(|atm| atm.fault.is_empty())
            && status.servers.iter().all(|server| server.down.is_none())
    });
    cluster.assert_survived(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_does_not_blame_its_interface_for_a_partition_that_has_healed() {
    let cluster = start!(Spec::new(3, 3));
    let (_, backup) = cluster.active_and_backup();
    // The result depends on when the link heals within a round of probes. The short cuts lose
    // three rounds, but may end while the other ATMs still count as running.
    let short_cuts = (2050..2450).step_by(20);
    for cut_ms in [8000, 9300, 10_600].into_iter().chain(short_cuts) {
        cluster.inject(Fault::CUT, &backup);
        thread::sleep(Duration::from_millis(cut_ms));
        cluster.lab().heal_link(&backup).unwrap();
        thread::sleep(Duration::from_secs(4));
        cluster.wait_until_whole();
    }
    let log = cluster.log(&backup);
    assert!(!log.contains("receives nothing"), "{log}");
}

/// keepalived's `virtual_routes` often make the VIP the source address for a whole network.
#[test]
fn an_atm_calls_its_peers_from_its_own_address_whatever_the_routes_prefer() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (_, backup) = cluster.active_and_backup();
    cluster.exec_line(&backup, "ip address add 10.1.0.77/32 dev eth0");
    cluster.exec_line(&backup, "ip route add 10.1.0.0/29 dev eth0 src 10.1.0.77");
    cluster.lab().restart(&backup, "atmd").unwrap();
    cluster.wait_for_status("an active ATM", &[&backup], |it| it.active.is_some());
    cluster.wait_until_whole();
}

/// After a switchover, `atmctl` reports connections and scheduling decisions correctly.
#[test]
fn a_successor_counts_no_connection_that_has_ended() {
    let cluster = start!(Spec::new(3, 3).patient());
    let lines = cluster.flowing_lines(20);
    let (active, before) = cluster.active();
    let states = |host: &str| {
        let list: Value = cluster.atmctl_json(host, &["connections"]);
        let all = list["connections"].as_array().unwrap().iter();
        let mut found: Vec<_> = all.map(|one| one["state"].clone()).collect();
        found.dedup();
        found
    };
    assert_eq!(states(&active), ["established"]);
    lines.finish(SETTLE_MAX);
    retry("all have ended", || {
        let live = cluster.status(&active).connections;
        ensure(live == 0, format!("{live} live"))
    });
    cluster.switchover(&cluster.others(&active)[0]);
    let (successor, after) = cluster.active();
    assert!(successor != active && after.epoch > before.epoch);
    assert_eq!(after.connections, 0);
    assert_eq!(states(&active), ["closing"]);

    let explain = || {
        let response = cluster.atmctl(&active, &["server", "explain", "serv1", "--service=lines"]);
        let response: Value = response.json().unwrap();
        response["conclusions"][0].as_str().unwrap().to_owned()
    };
    assert_eq!(explain(), "serv1 gets new connections of lines");
    let disable = [
        "server",
        "disable",
        "serv1",
        "--force",
        "--comment",
        "new disk",
    ];
    cluster.atmctl(&active, &disable);
    let why = explain();
    assert!(
        why.starts_with("serv1 gets no new connections of lines: admin-state: ")
            && why.ends_with("(new disk)"),
        "{why}"
    );
}

/// A server may respond at its own address while the path through the VIP is broken.
#[test]
fn a_server_that_is_unreachable_through_the_vip_is_down() {
    require_lab!();
    let text = steady_configuration(3, 4).unwrap();
    let mut config = read_configuration("generated", &text).unwrap();
    for pool in &mut config.server_pools {
        pool.check_port_frequency = SOON;
        pool.check_port_timeout = SOON;
    }
    // Use two servers per method. If all servers of a method fail, the ATM assumes that its own
    // forwarding path is broken.
    use ForwardingMethod::{Direct, Tunnel};
    for (server, method) in config
        .servers
        .iter_mut()
        .zip([Tunnel, Direct, Tunnel, Direct])
    {
        server.method = method;
    }
    let cluster = Spec::file(conf::print(&config)).start();
    let lines = cluster.flowing_lines(4);
    lines.finish(SETTLE_MAX);
    let vip = cluster.vip();
    for (server, method) in [("serv1", "tunnel"), ("serv2", "direct")] {
        cluster.filter(&[server], "input", &format!("ip daddr {vip} drop"));
        let wait_for = |what: &str, holds: &dyn Fn(&ServerService) -> bool| {
            cluster.wait_for_status(what, &cluster.atms(), |status| {
                let mut servers = status.servers.iter();
                let found = servers.find(|found| found.name == server);
                let lines = found.and_then(|found| found.service("lines"));
                lines.is_some_and(holds)
            });
        };
        let reason = format!("answers at its own address, not at {vip} by {method}: ");
        wait_for("it is down", &|service| {
            let down = service.down.as_ref();
            down.is_some_and(|down| down.reason.starts_with(&reason))
        });
        cluster.unfilter(&[server]);
        wait_for("it is up", &|service| service.healthy);
    }
}

#[test]
fn host_settings_are_restored_and_files_are_reloaded() {
    // Keep the log from growing: avoid failovers, and remove unused services, whose health verdicts
    // would be logged.
    let cluster = start!(Spec::healthy(3, 3).patient());
    a_server_keeps_its_vip_and_its_tunnel(&cluster);
    a_changed_sysctl_leaves_the_tunnel_in_place(&cluster);
    a_changed_file_is_taken_in_once(&cluster);
    the_log_stands_still_while_an_atm_hears_nothing(&cluster);
}

/// An update runs `sysctl --system` on all servers at once, so the repair must not interrupt them.
fn a_changed_sysctl_leaves_the_tunnel_in_place(cluster: &TestCluster) {
    let run = |line| cluster.exec_line("serv1", line);
    let index = || run("cat /sys/class/net/atmtun0/ifindex");
    let before = index();
    run("sysctl -w net.ipv4.conf.all.rp_filter=2");
    retry("the repair", || {
        let value = run("sysctl -n net.ipv4.conf.all.rp_filter");
        ensure(value.trim() == "0", value)
    });
    assert_eq!(index(), before);
}

fn a_server_keeps_its_vip_and_its_tunnel(cluster: &TestCluster) {
    let server = cluster.host("serv1");
    let vip = format!("{}/32", cluster.vip());
    // The cluster can be ready before the server has set up its host.
    let is_set_up = format!("ip addr show dev lo | grep -F {vip} && ip link show atmtun0");
    retry("the VIP and the tunnel", || {
        let found = server.capture_stdout(["sh", "-c", &is_set_up]);
        found.map_err(|error| error.to_string())
    });
    let strict = "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter";
    for (change, query, expected) in [
        (
            &["ip", "addr", "del", &vip, "dev", "lo"][..],
            "ip addr show dev lo",
            vip.as_str(),
        ),
        (
            &["ip", "link", "set", "atmtun0", "down"],
            "ip link show atmtun0",
            "UP",
        ),
        (
            &["ip", "link", "del", "atmtun0"],
            "ip link show atmtun0",
            "UP",
        ),
        (
            &["sh", "-c", strict],
            "cat /proc/sys/net/ipv4/conf/all/rp_filter",
            "0",
        ),
        (
            &["ip", "link", "set", "eth0", "mtu", "1400"],
            "nft list table inet atm_server",
            "maxseg size set 1340",
        ),
        (
            &["ip", "link", "set", "eth0", "mtu", "1500"],
            "nft list table inet atm_server",
            "maxseg size set 1440",
        ),
    ] {
        server.capture_stdout(change.iter().copied()).unwrap();
        retry(&format!("{expected} after {change:?}"), || {
            let found = server
                .capture_stdout(query.split(' '))
                .map_err(|error| error.to_string())?;
            ensure(found.contains(expected), found)
        });
    }
    let lines = cluster.lines(20);
    cluster.assert_survived(lines);
}

fn a_changed_file_is_taken_in_once(cluster: &TestCluster) {
    let version = || cluster.active().1.config_version;
    let edit = |host: &str, from: &str, to: &str| {
        cluster.edit_file(host, "clusterserver.conf", |text| text.replace(from, to));
        cluster.host(host).signal(Signal::HUP).unwrap();
    };
    let logs = |host: &str, output: &str| cluster.wait_for_log(host, output);
    assert_eq!(version(), 1);
    let setting = "ConnectionTimeout ";
    edit("atm1", setting, "ConnectionTimeout 1");
    logs("atm1", "reloaded");
    assert_eq!(version(), 2);
    // This edit is based on the outdated version 1, so every reload is refused.
    for times in 1..=2 {
        edit("atm2", setting, "ConnectionTimeout 2");
        retry("atm2 refuses", || {
            let log = cluster.log("atm2");
            let refused = log.matches("not based on the version in force").count();
            ensure(refused == times, log)
        });
    }
    edit("atm3", setting, "Nonsense ");
    logs("atm3", "not reloaded: the file has errors");
    edit("atm3", "Nonsense ", setting);
    logs("atm3", "not based on the version in force");
    edit("atm3", setting, "Nonsense ");
    cluster.wait_for_status("a notice", &cluster.atms(), |status| {
        let notices = status.notices.join("\n");
        notices.contains("has errors") && notices.contains("version 2 stays in force")
    });
    assert_eq!(version(), 2);
}

fn the_log_stands_still_while_an_atm_hears_nothing(cluster: &TestCluster) {
    const WHILE: Duration = Duration::from_secs(3);
    let (active, deaf) = cluster.active_and_backup();
    cluster.inject(Fault::KILL, &deaf);
    cluster.filter(&[&deaf], "input", "tcp dport 7410 drop");
    cluster.inject(Fault::RESTART, &deaf);
    retry("it takes part", || {
        let log = cluster.log(&deaf);
        let starts = log.matches("Raft started").count();
        ensure(starts == 2, log)
    });
    let index = || cluster.status(&active).applied_index;
    let before = index();
    thread::sleep(WHILE);
    // The ATM asks to be registered four times a second, which must not grow the log.
    let written = index() - before;
    assert!(written < 8, "{written} entries in {WHILE:?}");
}
