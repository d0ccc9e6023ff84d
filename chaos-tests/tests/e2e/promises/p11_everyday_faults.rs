//! Routine faults cause no outage: a lost link, a restarting network manager, an edited file.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{
    Cluster, SETTLE_MAX, ServerService, only_lines, patient_configuration, steady_configuration,
};
use chaos_tests::lab::{Lab, Signal, read_configuration};
use chaos_tests::nemesis::Fault;
use conf::ForwardingMethod;
use serde_json::Value;

use crate::common::{
    active_and_backup, assert_survived, atmctl_json, ensure, exec, exec_line, flowing_lines,
    require_lab, retry, wait_for_flow, wait_for_status,
};

const SOON: Duration = Duration::from_millis(500);

#[test]
fn an_atm_that_cannot_reach_clients_switches_over() {
    require_lab!();
    // Speed up the health checks, which take half a minute by default.
    let text = steady_configuration(3, 3).unwrap();
    let mut config = read_configuration("generated", &text).unwrap();
    for pool in &mut config.server_pools {
        pool.check_server_frequency = SOON;
        pool.check_server_timeout = SOON;
        pool.check_port_frequency = SOON;
        pool.check_port_timeout = SOON;
    }
    let text = conf::print(&config);
    let cluster = Cluster::start_with(Lab::builder().conf(text)).unwrap();
    let lines = flowing_lines(&cluster, 20);
    let (before, _) = cluster.active().unwrap();
    let (name, others) = (cluster.name_of(&before).unwrap(), cluster.others(&before));
    cluster.lab().inject(Fault::CUT_CLIENTS, &before).unwrap();
    wait_for_status(&cluster, "another one is active", &others, |status| {
        let active = status.active.as_ref();
        active.is_some_and(|active| *active != name) && !status.atm(&name).unwrap().fault.is_empty()
    });
    wait_for_flow(&cluster, &lines);

    // An ATM that reaches the servers is trusted, even if the majority does not reach them.
    let (active, _) = cluster.active().unwrap();
    let second = others.iter().find(|other| **other != active).unwrap();
    cluster.lab().inject(Fault::CUT_CLIENTS, second).unwrap();
    wait_for_status(&cluster, "two are not ready", &others, |status| {
        status
            .atms
            .iter()
            .filter(|atm| !atm.fault.is_empty())
            .count()
            == 2
    });
    wait_for_flow(&cluster, &lines);
    for atm in cluster.atms() {
        let log = cluster.log(&atm).unwrap();
        assert!(!log.contains(r#"service="" healthy=false"#), "{log}");
    }

    // If all ATMs are equally faulty, the active one stays active.
    for other in &others {
        cluster.lab().inject(Fault::CUT_CLIENTS, other).unwrap();
    }
    let none_is_ready = || {
        cluster.wait_for("all are not ready", &others, SETTLE_MAX, |status| {
            status.active.is_some() && status.atms.iter().all(|atm| !atm.fault.is_empty())
        })
    };
    let epoch = none_is_ready().unwrap().epoch;
    let until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < until {
        assert_eq!(none_is_ready().unwrap().epoch, epoch);
    }
    cluster.lab().heal_network().unwrap();
    wait_for_status(&cluster, "all are fit", &others, |status| {
        status.atms.iter().all(|atm| atm.fault.is_empty())
    });
    assert_survived(&cluster, lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_does_not_blame_its_interface_for_a_partition_that_has_healed() {
    require_lab!();
    let cluster = Cluster::start().unwrap();
    let (_, backup) = active_and_backup(&cluster);
    // The result depends on when the link heals within a round of probes. The short cuts lose
    // three rounds, but may end while the other ATMs still count as running.
    let short_cuts = (2050..2450).step_by(20);
    for cut_ms in [8000, 9300, 10_600].into_iter().chain(short_cuts) {
        cluster.lab().inject(Fault::CUT, &backup).unwrap();
        thread::sleep(Duration::from_millis(cut_ms));
        cluster.lab().heal_link(&backup).unwrap();
        thread::sleep(Duration::from_secs(4));
        cluster.wait_until_whole(SETTLE_MAX).unwrap();
    }
    let log = cluster.log(&backup).unwrap();
    assert!(!log.contains("receives nothing"), "{log}");
}

/// keepalived's `virtual_routes` often make the VIP the source address for a whole network.
#[test]
fn an_atm_calls_its_peers_from_its_own_address_whatever_the_routes_prefer() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let (_, backup) = active_and_backup(&cluster);
    exec_line(&cluster, &backup, "ip address add 10.1.0.77/32 dev eth0");
    exec_line(
        &cluster,
        &backup,
        "ip route add 10.1.0.0/29 dev eth0 src 10.1.0.77",
    );
    cluster.lab().restart(&backup, "atmd").unwrap();
    wait_for_status(&cluster, "an active ATM", &[&backup], |it| {
        it.active.is_some()
    });
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
}

/// After a switchover, `atmctl` reports connections and scheduling decisions correctly.
#[test]
fn a_successor_counts_no_connection_that_has_ended() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let lines = flowing_lines(&cluster, 20);
    let (active, before) = cluster.active().unwrap();
    let states = |host: &str| {
        let list: Value = atmctl_json(&cluster, host, &["connections"]);
        let all = list["connections"].as_array().unwrap().iter();
        let mut found: Vec<_> = all.map(|one| one["state"].clone()).collect();
        found.dedup();
        found
    };
    assert_eq!(states(&active), ["established"]);
    lines.finish(SETTLE_MAX);
    retry("all have ended", || {
        let live = cluster.status(&active).unwrap().connections;
        ensure(live == 0, format!("{live} live"))
    });
    cluster.switchover(&cluster.others(&active)[0]).unwrap();
    let (successor, after) = cluster.active().unwrap();
    assert!(successor != active && after.epoch > before.epoch);
    assert_eq!(after.connections, 0);
    assert_eq!(states(&active), ["inherited"]);

    let explain = || {
        let response = cluster.atmctl(&active, &["server", "explain", "serv1", "--service=lines"]);
        let response: Value = response.unwrap().json().unwrap();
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
    cluster.atmctl(&active, &disable).unwrap();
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
    let text = conf::print(&config);
    let cluster = Cluster::start_with(Lab::builder().conf(text)).unwrap();
    let lines = flowing_lines(&cluster, 4);
    lines.finish(SETTLE_MAX);
    let vip = cluster.vip();
    for (server, method) in [("serv1", "tunnel"), ("serv2", "direct")] {
        let host = cluster.lab().host(server).unwrap();
        let filter = format!(
            "table inet fw {{ chain in {{ type filter hook input priority 0; ip daddr {vip} drop; }}; }}"
        );
        host.capture_stdout(["nft", &filter]).unwrap();
        let wait_for = |what: &str, holds: &dyn Fn(&ServerService) -> bool| {
            wait_for_status(&cluster, what, &cluster.atms(), |status| {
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
        host.capture_stdout(["nft", "delete table inet fw"])
            .unwrap();
        wait_for("it is up", &|service| service.healthy);
    }
}

#[test]
fn host_settings_are_restored_and_files_are_reloaded() {
    require_lab!();
    // Keep the log from growing: avoid failovers, and remove unused services, whose health verdicts
    // would be logged.
    let text = only_lines(&patient_configuration(3, 3).unwrap()).unwrap();
    let cluster = Cluster::start_with(Lab::builder().conf(text)).unwrap();
    a_server_keeps_its_vip_and_its_tunnel(&cluster);
    a_changed_sysctl_leaves_the_tunnel_in_place(&cluster);
    a_changed_file_is_taken_in_once(&cluster);
    the_log_stands_still_while_an_atm_hears_nothing(&cluster);
}

/// An update runs `sysctl --system` on all servers at once, so the repair must not interrupt them.
fn a_changed_sysctl_leaves_the_tunnel_in_place(cluster: &Cluster) {
    let run = |line| exec_line(cluster, "serv1", line);
    let index = || run("cat /sys/class/net/atmtun0/ifindex");
    let before = index();
    run("sysctl -w net.ipv4.conf.all.rp_filter=2");
    retry("the repair", || {
        let value = run("sysctl -n net.ipv4.conf.all.rp_filter");
        ensure(value.trim() == "0", value)
    });
    assert_eq!(index(), before);
}

fn a_server_keeps_its_vip_and_its_tunnel(cluster: &Cluster) {
    let server = cluster.lab().host("serv1").unwrap();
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
    let lines = cluster.lines(20).unwrap();
    assert_survived(cluster, lines);
}

fn a_changed_file_is_taken_in_once(cluster: &Cluster) {
    let version = || cluster.active().unwrap().1.config_version;
    let edit = |host: &str, from: &str, to: &str| {
        let host = cluster.lab().host(host).unwrap();
        let path = host.dir().join("clusterserver.conf");
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains(from), "{text}");
        fs::write(&path, text.replace(from, to)).unwrap();
        host.signal(Signal::HUP).unwrap();
    };
    let logs = |host: &str, output: &str| cluster.wait_for_log(host, output).unwrap();
    assert_eq!(version(), 1);
    let setting = "ConnectionTimeout ";
    edit("atm1", setting, "ConnectionTimeout 1");
    logs("atm1", "reloaded");
    assert_eq!(version(), 2);
    // This edit is based on the outdated version 1, so every reload is refused.
    for times in 1..=2 {
        edit("atm2", setting, "ConnectionTimeout 2");
        retry("atm2 refuses", || {
            let log = cluster.log("atm2").map_err(|error| error.to_string())?;
            let refused = log.matches("not based on the version in force").count();
            ensure(refused == times, log)
        });
    }
    edit("atm3", setting, "Nonsense ");
    logs("atm3", "not reloaded: the file has errors");
    edit("atm3", "Nonsense ", setting);
    logs("atm3", "not based on the version in force");
    edit("atm3", setting, "Nonsense ");
    wait_for_status(cluster, "a notice", &cluster.atms(), |status| {
        let notices = status.notices.join("\n");
        notices.contains("has errors") && notices.contains("version 2 stays in force")
    });
    assert_eq!(version(), 2);
}

fn the_log_stands_still_while_an_atm_hears_nothing(cluster: &Cluster) {
    const WHILE: Duration = Duration::from_secs(3);
    let (active, deaf) = active_and_backup(cluster);
    cluster.lab().inject(Fault::KILL, &deaf).unwrap();
    let filter =
        "table inet fw { chain in { type filter hook input priority 0; tcp dport 7410 drop; }; }";
    exec(cluster, &deaf, &["nft", filter]);
    cluster.lab().inject(Fault::RESTART, &deaf).unwrap();
    retry("it takes part", || {
        let log = cluster.log(&deaf).map_err(|error| error.to_string())?;
        let starts = log.matches("Raft started").count();
        ensure(starts == 2, log)
    });
    let index = || cluster.status(&active).unwrap().applied_index;
    let before = index();
    thread::sleep(WHILE);
    // The ATM asks to be registered four times a second, which must not grow the log.
    let written = index() - before;
    assert!(written < 8, "{written} entries in {WHILE:?}");
}
