//! The move from another program to ATM, and the way back.

use std::fs;
use std::iter::repeat_with;
use std::thread::sleep;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{SETTLE_MAX, wait_for_text};
use chaos_tests::lab::{ATMD, Signal, write_program};
use chaos_tests::nemesis::Fault;

use crate::common::{ensure, retry};
use crate::fixture::{Spec, TestCluster};

const ADDRESS: &str = "10.1.0.100";
const BALANCED: &str = "10.1.0.101";

/// A pair with a floating address, and a balanced one whose server is behind NAT.
const PAIR: &str = "\
Services
  Service web tcp:80 none
EndServices
Servers
  Server serv1 10.1.0.11 nat source=10.1.0.102 noping
EndServers
ServerPool farm
  AddServer serv1 web
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
EndAtmPool
VirtualHost 10.1.0.100/24
  Route 10.9.0.0/16 via 10.1.0.77 table 100
  Rule to 10.9.0.0/16 table 100
EndVirtualHost
VirtualHost fd00:10:1::100/64
EndVirtualHost
VirtualHost 10.1.0.101 verify=none
  AddServerPool farm
EndVirtualHost
";

/// Long enough for the cluster to take addresses that it wrongly thinks are free.
const QUIET: Duration = Duration::from_secs(2);

fn start_lab() -> Option<TestCluster> {
    Spec::file(PAIR).gateway().daemon(None).try_start()
}

fn start_atmd(cluster: &TestCluster, host: &str) {
    let (lab, command) = (cluster.lab(), cluster.atmd_command(host));
    lab.host(host).unwrap().spawn(ATMD, command, &[]).unwrap();
}

/// Returns all network settings of a host that atmd may change.
fn describe_network(cluster: &TestCluster, host: &str) -> String {
    let script = "ip -o -4 address; ip -o link; ip route show table all | grep -v :; ip rule; \
                  ip -6 rule; nft list ruleset; tc qdisc; grep -r . /proc/sys/net/ipv4/conf";
    cluster.exec(host, &["sh", "-c", script])
}

#[test]
fn the_host_is_as_before_after_a_stop_and_after_a_kill_with_a_clean_up() {
    let Some(cluster) = start_lab() else { return };
    let before = ["atm1", "atm2"].map(|host| {
        cluster.exec_line(host, "sysctl net.ipv4.conf.eth0.promote_secondaries=0");
        (host, describe_network(&cluster, host))
    });
    start_atmd(&cluster, "atm1");
    start_atmd(&cluster, "atm2");
    cluster.wait_until_whole();
    cluster.switchover("atm1");
    let clean_up = cluster.atmd_command("atm2").join(" ") + " --clean-up 2>&1";
    let refusal = cluster.run_script("atm2", &clean_up);
    assert!(refusal.contains("atmd is running"), "{refusal}");

    for ((host, before), fault) in before.into_iter().zip([Fault::TERMINATE, Fault::KILL]) {
        retry("the floating address and the hairpin route", || {
            let now = describe_network(&cluster, host);
            let has_route = now.contains(&format!("{BALANCED} dev atmvip0"));
            ensure(has_route && now.contains(&format!("inet {ADDRESS}/")), now)
        });
        let is_killed = fault == Fault::KILL;
        cluster.inject(fault, host);
        if is_killed {
            retry("the clean-up", || {
                let output = cluster.run_script(host, &clean_up);
                let removed = ["BPF filters removed from eth0", "atm_guard removed"];
                ensure(removed.iter().any(|it| output.contains(it)), output)
            });
        }
        retry("the earlier settings", || {
            let now = describe_network(&cluster, host);
            let new = now.lines().filter(|line| !before.contains(line));
            ensure(now == before, Vec::from_iter(new).join("\n"))
        });
    }
}

/// Starts the pair with a `Notify` program that writes each host's states into the file `calls`.
fn start_beside_another_program(cluster: &TestCluster, owner: &str) {
    let script = cluster.lab().dir().join("notify");
    let text = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\necho $3 >> calls\n";
    write_program(&script, text.as_bytes()).unwrap();
    for host in ["atm1", "atm2"] {
        let file = cluster.file(host, "clusterserver.conf");
        fs::write(file, format!("Notify {}\n{PAIR}", script.display())).unwrap();
        start_atmd(cluster, host);
    }
    expect_migration_mode(cluster, owner);
}

fn has_address(cluster: &TestCluster, host: &str) -> bool {
    cluster
        .exec_line(host, "ip -o address")
        .contains(&format!("inet {ADDRESS}/"))
}

/// Checks that the cluster waits for the ATM `owner`, and leaves both hosts as they were.
#[track_caller]
fn expect_migration_mode(cluster: &TestCluster, owner: &str) {
    let notice = format!("another program on {} has", cluster.name_of(owner));
    cluster.wait_for_verdict(owner, 1, &notice);
    sleep(QUIET);
    for host in ["atm1", "atm2"] {
        let settings = describe_network(cluster, host);
        assert_eq!(has_address(cluster, host), host == owner, "{settings}");
        assert!(!settings.contains("goto"), "{settings}");
        assert!(!settings.contains("lookup 100"), "{settings}");
    }
    assert!(!cluster.lab().dir().join("calls").exists());
}

#[track_caller]
fn expect_takeover(cluster: &TestCluster) {
    let calls = cluster.lab().dir().join("calls");
    wait_for_text(&calls, "MASTER", SETTLE_MAX).unwrap();
    wait_for_text(&calls, "BACKUP", SETTLE_MAX).unwrap();
    assert!(has_address(cluster, "atm1") != has_address(cluster, "atm2"));
    assert_eq!(fs::read_to_string(calls).unwrap().lines().count(), 2);
}

#[test]
fn the_cluster_stands_by_until_another_program_gives_up_its_addresses() {
    let Some(cluster) = start_lab() else { return };
    let change = |verb: &str| {
        for address in [BALANCED, ADDRESS] {
            let command = format!("ip address {verb} {address}/24 dev eth0");
            cluster.exec_line("atm1", &command);
        }
    };
    change("add");
    start_beside_another_program(&cluster, "atm1");

    // Neither a change of the active ATM nor a restart of both ends the wait.
    cluster.switchover("atm2");
    expect_migration_mode(&cluster, "atm1");
    for fault in [Fault::TERMINATE, Fault::RESTART] {
        for host in ["atm1", "atm2"] {
            cluster.inject(fault.clone(), host);
        }
    }
    expect_migration_mode(&cluster, "atm1");

    change("delete");
    expect_takeover(&cluster);
    cluster.wait_until_whole();
    for host in ["atm1", "atm2"] {
        retry("the firewall", || {
            let rules = cluster.exec_line(host, "nft list ruleset");
            let has_guard = cluster.has_program(host, dataplane_bpf::Lasting::Guard);
            ensure(has_guard || rules.contains(BALANCED), rules)
        });
    }
}

/// A new active ATM needs 120 ms to probe the addresses, because only one of them is in use.
#[test]
fn the_first_status_of_an_active_atm_says_that_it_stands_by() {
    let Some(cluster) = start_lab() else { return };
    let add = format!("ip address add {ADDRESS}/24 dev eth0");
    cluster.exec_line("serv1", &add);
    let found = cluster.atmd_command("atm1").join(" ") + " --found";
    cluster.exec_line("atm1", &found);
    start_atmd(&cluster, "atm1");
    // `retry` would pause for longer than the probe takes.
    let deadline = Instant::now() + SETTLE_MAX;
    let first = repeat_with(|| cluster.fallible().status("atm1"))
        .take_while(|_| Instant::now() < deadline)
        .flatten()
        .find(|status| status.active.is_some());
    let problems = first.unwrap().assessment.unwrap().problems;
    assert!(
        problems.iter().any(|it| it.subject == "standby"),
        "{problems:?}"
    );
}

/// The operator stops keepalived on its MASTER first, so its BACKUP takes over.
#[test]
#[ignore = "slow: make test-full"]
fn the_cluster_does_not_race_a_failover_of_keepalived() {
    let Some(cluster) = start_lab() else { return };
    for (host, priority) in [("atm2", 150), ("atm1", 100)] {
        let file = |name| cluster.file(host, name).display().to_string();
        let text = format!(
            "vrrp_instance main {{\ninterface eth0\nvirtual_router_id 7\npriority {priority}\n\
             virtual_ipaddress {{\n{ADDRESS}/24\n}}\n}}\n"
        );
        let [conf, parent, child] = ["keepalived.conf", "parent.pid", "vrrp.pid"].map(file);
        fs::write(&conf, text).unwrap();
        let command = [
            "keepalived",
            "-nlP",
            "-f",
            &conf,
            "-p",
            &parent,
            "-r",
            &child,
        ];
        let host = cluster.host(host);
        host.spawn("keepalived", command, &[]).unwrap();
    }
    retry("keepalived's MASTER", || {
        ensure(has_address(&cluster, "atm2"), String::new())
    });
    start_beside_another_program(&cluster, "atm2");
    // Without a carrier, keepalived has no address, but has not stopped either.
    let links = ["atm2", "atm1"].map(|host| cluster.begin(Fault::LINK_DOWN, host));
    sleep(3 * QUIET);
    links.into_iter().for_each(|it| it.end());
    retry("keepalived's MASTER", || {
        ensure(has_address(&cluster, "atm2"), String::new())
    });
    expect_migration_mode(&cluster, "atm2");
    let stop = |host| cluster.lab().signal(host, "keepalived", Signal::TERM);
    stop("atm2").unwrap();
    expect_migration_mode(&cluster, "atm1");
    stop("atm1").unwrap();
    expect_takeover(&cluster);
}
