//! The move from another program to ATM, and the way back.

use chaos_tests::cluster::{Cluster, SETTLE_MAX};
use chaos_tests::lab::{ATMD, Lab, program, ready};
use chaos_tests::nemesis::Fault;

use crate::common::{ensure, exec, exec_line, host_file, retry, run_script};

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
VirtualHost 10.1.0.101 verify=none
  AddServerPool farm
EndVirtualHost
";

/// Builds the lab, but starts no daemon.
fn start_lab() -> Option<Cluster> {
    let builder = Lab::builder().gateway().conf(PAIR);
    ready().then(|| Cluster::start_without_daemons(builder).unwrap())
}

fn atmd_command(cluster: &Cluster, host: &str) -> [String; 3] {
    let atmd = program(ATMD).unwrap().display().to_string();
    let settings = host_file(cluster.lab(), host, "atmd.toml");
    [atmd, "--config".to_owned(), settings.display().to_string()]
}

fn start_atmd(cluster: &Cluster, host: &str) {
    let (lab, command) = (cluster.lab(), atmd_command(cluster, host));
    lab.host(host).unwrap().spawn(ATMD, command, &[]).unwrap();
}

/// Returns all network settings of a host that atmd may change.
fn describe_network(cluster: &Cluster, host: &str) -> String {
    let script = "ip -o -4 address; ip -o link; ip route show table all | grep -v :; ip rule; \
                  ip -6 rule; nft list ruleset; tc qdisc; grep -r . /proc/sys/net/ipv4/conf";
    exec(cluster, host, &["sh", "-c", script])
}

#[test]
fn the_host_is_as_before_after_a_stop_and_after_a_kill_with_a_clean_up() {
    let Some(cluster) = start_lab() else { return };
    let before = ["atm1", "atm2"].map(|host| {
        exec_line(
            &cluster,
            host,
            "sysctl net.ipv4.conf.eth0.promote_secondaries=0",
        );
        (host, describe_network(&cluster, host))
    });
    start_atmd(&cluster, "atm1");
    start_atmd(&cluster, "atm2");
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    cluster.switchover("atm1").unwrap();
    let clean_up = atmd_command(&cluster, "atm2").join(" ") + " --clean-up 2>&1";
    let refusal = run_script(&cluster, "atm2", &clean_up);
    assert!(refusal.contains("atmd is running"), "{refusal}");

    for ((host, before), fault) in before.into_iter().zip([Fault::TERMINATE, Fault::KILL]) {
        retry("the floating address and the hairpin route", || {
            let now = describe_network(&cluster, host);
            let has_route = now.contains(&format!("{BALANCED} dev atmvip0"));
            ensure(has_route && now.contains(&format!("inet {ADDRESS}/")), now)
        });
        let is_killed = fault == Fault::KILL;
        cluster.lab().inject(fault, host).unwrap();
        if is_killed {
            retry("the clean-up", || {
                let output = run_script(&cluster, host, &clean_up);
                ensure(output.contains("atm_guard_eth0 removed"), output)
            });
        }
        retry("the earlier settings", || {
            let now = describe_network(&cluster, host);
            let new = now.lines().filter(|line| !before.contains(line));
            ensure(now == before, Vec::from_iter(new).join("\n"))
        });
    }
}
