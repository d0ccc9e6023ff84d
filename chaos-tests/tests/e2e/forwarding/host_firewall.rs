//! The host's firewall judges each new balanced connection, and no change of it hurts (ADR-0054).

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use chaos_tests::lab::{LINES_PORT, format_mac};
use chaos_tests::lines::ChurnReport;
use chaos_tests::nemesis::Fault;
use chaos_tests::services::Flow;
use dataplane_bpf::Lasting;
use dataplane_bpf::testing::lacks_bpf;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::scenarios::{Family, Method, Path, Scenario, Vips, http_and_udp_work};
use crate::common::{
    assert_success, assert_unbroken, ensure, retry, tests, wait, wait_for_openings,
};
use crate::fixture::{HTTP_PORT, Spec, TestCluster, start};

const ECHO_PORT: u16 = 7007;
/// The time for which a test waits for a reply that must not come.
const SILENCE: Duration = Duration::from_millis(700);

const fn scenario(servers: &'static [Method], vips: Vips, family: Family) -> Scenario {
    Scenario {
        servers,
        vips,
        family,
        path: Path::Flat,
    }
}

tests! {
    ipv4_connections_are_judged:
        judges(scenario(&[Method::Direct, Method::Nat], Vips::V4, Family::V4), "");
    ipv6_connections_are_judged:
        judges(scenario(&[Method::Direct, Method::Nat], Vips::V6, Family::V6), "");
    connections_are_judged_without_the_fast_path:
        judges(scenario(&[Method::Direct], Vips::V4, Family::V4), "offload = 'off'\n");
}

/// Replaces the firewall of each host with one that denies by default, and has these `rules`. It
/// also has the hurdles of ufw, firewalld, wg-quick and Docker.
fn deny_by_default(cluster: &TestCluster, hosts: &[String], rules: &str) {
    let ruleset = format!(
        "table inet fw {{}}; delete table inet fw; table inet fw {{
           chain early {{ type filter hook prerouting priority mangle
             meta l4proto udp meta mark set ct mark
           }}
           chain reverse {{ type filter hook prerouting priority filter
             meta nfproto ipv6 meta l4proto {{ tcp, udp }} iifname eth0 fib saddr . mark . iif oif missing drop
           }}
           chain published {{ type nat hook prerouting priority dstnat
             iifname eth0 ip daddr 10.1.0.100 tcp dport {HTTP_PORT} dnat ip to 172.17.0.2:8080
           }}
           chain input {{ type filter hook input priority filter; policy drop
             ct state established,related accept
             ct state invalid drop
             iifname {{ lo, atmchk0, atmvip0 }} accept
             meta l4proto {{ icmp, ipv6-icmp }} accept
             meta nfproto ipv4 fib daddr type != local drop
             tcp dport 7410 accept
             {rules}
           }}
         }}"
    );
    for host in hosts {
        cluster.exec(host, &["nft", &ruleset]);
    }
}

fn connect(cluster: &TestCluster, port: u16, limit: Duration) -> io::Result<TcpStream> {
    let to = SocketAddr::new(cluster.fallible().target(), port);
    cluster.inside("client", || TcpStream::connect_timeout(&to, limit))
}

fn is_closed(cluster: &TestCluster, port: u16) -> bool {
    connect(cluster, port, SILENCE).is_err()
}

fn wait_for_screens(cluster: &TestCluster) {
    for atm in cluster.atms() {
        wait("the screen", || {
            cluster
                .exec_line(&atm, "nft list ruleset")
                .contains("untranslated")
        });
    }
}

fn judges(scenario: Scenario, settings: &str) {
    let spec = scenario.spec().lab(|lab| lab.settings(settings));
    let Some(cluster) = (!lacks_bpf())
        .then(|| scenario.start_as(spec, |_| Ok(())))
        .flatten()
    else {
        return;
    };
    let (atms, vip) = (cluster.atms(), cluster.fallible().target());
    let (active, _) = cluster.active();
    let describe = || cluster.shell(&active, "nft list tables; ip rule; ip -6 rule; ss -Hlun");
    http_and_udp_work(&cluster);
    let before = describe();
    assert!(
        !before.contains("atm_") && !before.contains("0x5c"),
        "{before}"
    );

    let (ip, client) = match (vip, cluster.host("client")) {
        (IpAddr::V4(_), client) => ("ip", client.address().to_string()),
        (IpAddr::V6(_), client) => ("ip6", client.address6().to_string()),
    };
    let open = |interface| {
        format!("iifname {interface} {ip} saddr {client} {ip} daddr {vip} ct state new accept")
    };
    deny_by_default(&cluster, &atms, &open("eth0"));
    wait_for_screens(&cluster);
    http_and_udp_work(&cluster);
    let lines = cluster.flowing_lines(4);

    deny_by_default(&cluster, &atms, &open("eth9"));
    let refused = cluster.counter(&active, "receive-firewall");
    assert_eq!(
        connect(&cluster, HTTP_PORT, SILENCE).unwrap_err().kind(),
        ErrorKind::TimedOut
    );
    for length in [100, 4000] {
        let mut flow = cluster
            .inside("client", || Flow::open((vip, ECHO_PORT).into()))
            .unwrap();
        assert!(flow.exchange(length, SILENCE).is_err(), "{length} bytes");
    }
    assert!(cluster.counter(&active, "receive-firewall") >= refused + 3);
    let closed = format!("{}/udp", SocketAddr::new(vip, ECHO_PORT));
    wait("the closed port in the status", || {
        cluster
            .atmctl(&active, &["status"])
            .stdout
            .contains(&closed)
    });

    cluster.wait_for_verdict(&active, 2, "its firewall admits no client");

    deny_by_default(&cluster, &atms, "reject");
    let rejected = connect(&cluster, HTTP_PORT, Duration::from_secs(20)).unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::ConnectionRefused);

    cluster.unfilter(&Vec::from_iter(atms.iter().map(String::as_str)));
    retry("a host as before", || {
        ensure(describe() == before, describe())
    });
    cluster.assert_survived(lines);
}

/// The kernel hashes the SYNs of a busy service by itself. One server is the backup ATM, whose
/// guard sees these frames too, inside the tunnel.
#[test]
fn the_fast_path_opens_only_admitted_connections() {
    let spec = Spec::healthy(2, 2)
        .replace(" tunnel", " direct")
        .replace("10.1.0.12 ", "10.1.0.2 ");
    let spec = spec.scheduler(conf::Scheduler::Maglev);
    let spec = spec.lab(|lab| lab.settings("offload = 'auto'\n"));
    if dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    let cluster = start!(spec);
    if cluster.active().0 != "atm1" {
        cluster.switchover("atm1");
    }
    deny_by_default(
        &cluster,
        &cluster.atms(),
        &format!("tcp dport {LINES_PORT} accept; ip protocol 4 accept"),
    );
    wait_for_screens(&cluster);
    let churn = cluster.fallible().churn(300, 1).unwrap();
    let counts = || {
        cluster
            .fallible()
            .counters("atm1", ["transmit", "offloaded"])
            .unwrap()
    };
    wait("SYNs that the kernel forwards", || {
        let before = counts();
        wait_for_openings(&churn, churn.snapshot().opened + 100);
        let [all, offloaded] = [0, 1].map(|at| counts()[at] - before[at]);
        offloaded * 10 > all * 9
    });
    assert_eq!(cluster.counter_total("receive-firewall"), 0);
    cluster.exec_line("client", "ip address add 10.1.0.201/24 dev eth0");
    cluster.exec(
        "atm1",
        &["nft", "insert rule inet fw input ip saddr 10.1.0.201 drop"],
    );
    let script = format!(
        "curl -sm 1 --interface 10.1.0.201 telnet://{}:{LINES_PORT} -w %{{time_connect}} </dev/null",
        cluster.vip()
    );
    for _ in 0..3 {
        assert_eq!(cluster.run_script("client", &script), "0.000000");
    }
}

/// A resolver's threads send the queries for A and AAAA from one socket.
#[test]
fn the_first_datagrams_of_a_flow_are_admitted_on_two_cpus_at_once() {
    let scenario = scenario(&[Method::Direct], Vips::V4, Family::V4);
    let Some(cluster) = (!lacks_bpf()).then(|| scenario.start()).flatten() else {
        return;
    };
    deny_by_default(&cluster, &cluster.atms(), "ct state new accept");
    wait_for_screens(&cluster);
    http_and_udp_work(&cluster);
    let refused = cluster.counter_total("receive-firewall");
    let open = || Vec::from_iter((0..400).map(|_| UdpSocket::bind("0.0.0.0:0").unwrap()));
    let (sockets, arrivals) = (cluster.inside("client", open), AtomicUsize::new(0));
    let (allowed, to) = (sched_getaffinity(None).unwrap(), (cluster.vip(), ECHO_PORT));
    let cpus = Vec::from_iter(
        (0..CpuSet::MAX_CPU)
            .filter(|it| allowed.is_set(*it))
            .take(2),
    );
    let send = |cpu| {
        let mut only = CpuSet::new();
        only.set(cpu);
        sched_setaffinity(None, &only).unwrap();
        for (round, socket) in (1..).zip(&sockets) {
            arrivals.fetch_add(1, Ordering::SeqCst);
            while arrivals.load(Ordering::SeqCst) < round * cpus.len() {
                std::hint::spin_loop();
            }
            let _counted_below = socket.send_to(b"query", to);
        }
    };
    thread::scope(|scope| cpus.iter().for_each(|cpu| _ = scope.spawn(|| send(*cpu))));
    http_and_udp_work(&cluster);
    assert!(cluster.counter_total("connection-opened") > sockets.len() as u64 / 2);
    assert_eq!(cluster.counter_total("receive-firewall"), refused);
}

#[test]
fn a_backup_with_a_closed_port_is_named_and_not_chosen() {
    if lacks_bpf() {
        return;
    }
    let cluster = start!(Spec::healthy(3, 1));
    let (active, _) = cluster.active();
    let [closed, open] = <[String; 2]>::try_from(cluster.others(&active)).unwrap();
    // One trusts only the other ATMs, and rejects the rest. The other admits a remote network.
    let atms = "ip saddr { 10.1.0.1, 10.1.0.2, 10.1.0.3 } accept; reject";
    deny_by_default(&cluster, std::slice::from_ref(&closed), atms);
    let remote = format!("ip saddr {{ 100.64.0.0/16, 10.1.0.200 }} tcp dport {LINES_PORT} accept");
    deny_by_default(&cluster, std::slice::from_ref(&open), &remote);
    cluster.watch();
    let (name, vip) = (cluster.name_of(&closed), cluster.vip());
    cluster.wait_for_verdict(
        &active,
        1,
        &format!("{name} cannot serve {vip}:{LINES_PORT}/tcp: its firewall"),
    );
    let status = cluster.atmctl(&active, &["status"]).stdout;
    assert!(
        !status.contains(&format!("{} cannot serve", cluster.name_of(&open))),
        "{status}"
    );

    // Its kernel has a route for the VIP, and has rejected packets in its name.
    assert!(cluster.frames_of(&closed)().is_empty());
    cluster.shell("client", "ip neigh flush dev eth0");
    let lines = cluster.flowing_lines(2);
    let entry = cluster.shell("client", &format!("ip neigh show {vip}"));
    assert!(
        entry.contains(&format_mac(cluster.host(&active).mac())),
        "{entry}"
    );
    assert_success(cluster.atmctl(&active, &["switchover"]));
    assert_eq!(cluster.wait_for_successor(&active), open);
    cluster.assert_survived(lines);
}

/// Rules mean for a balanced port what they mean for a program of the host.
#[test]
fn marks_notrack_and_the_state_new_keep_their_meaning() {
    let scenario = scenario(&[Method::Tunnel], Vips::Both, Family::V4);
    let spec = scenario.spec().lab(|lab| lab.settings("offload = 'off'\n"));
    let Some(cluster) = (!lacks_bpf())
        .then(|| scenario.start_as(spec, |_| Ok(())))
        .flatten()
    else {
        return;
    };
    let (active, _) = cluster.active();
    deny_by_default(
        &cluster,
        &cluster.atms(),
        "meta mark 0x8001 accept
        meta mark != 0 drop
        ct state untracked accept
        tcp dport 7000 accept
        udp dport 7007 ct state new accept",
    );
    wait_for_screens(&cluster);
    let vips: [IpAddr; 2] = [
        cluster.vip().into(),
        chaos_tests::lab::twin(cluster.vip()).into(),
    ];
    for (rule, port, is_open) in [
        ("counter", HTTP_PORT, false),
        ("counter", LINES_PORT, true),
        (
            "tcp dport 80 meta mark set meta mark | 0x8001",
            HTTP_PORT,
            true,
        ),
        ("tcp dport 7000 meta mark set 4", LINES_PORT, false),
        ("tcp dport 80 notrack", HTTP_PORT, true),
    ] {
        let chain = format!("chain c {{ type filter hook prerouting priority raw; {rule}; }}");
        cluster.exec(
            &active,
            &[
                "nft",
                &format!("table inet t; delete table inet t; table inet t {{ {chain}; }}"),
            ],
        );
        for to in vips.map(|vip| SocketAddr::new(vip, port)) {
            let limit = if is_open {
                Duration::from_secs(20)
            } else {
                SILENCE
            };
            let opened = cluster.inside("client", || TcpStream::connect_timeout(&to, limit));
            assert_eq!(opened.is_ok(), is_open, "{rule}: {to}");
        }
    }

    let client = cluster.host("client").address();
    let count =
        format!("insert rule inet fw input ip saddr {client} udp dport {ECHO_PORT} counter");
    cluster.exec(&active, &["nft", &count]);
    let mut flow = cluster
        .inside("client", || Flow::open((vips[0], ECHO_PORT).into()))
        .unwrap();
    for _ in 0..12 {
        flow.exchange(100, Duration::from_secs(20)).unwrap();
    }
    let rules = cluster.exec_line(&active, "nft list chain inet fw input");
    assert!(
        rules.contains(&format!(
            "{client} udp dport {ECHO_PORT} counter packets 1 "
        )),
        "{rules}"
    );
}

#[test]
fn one_setting_bypasses_the_firewall() {
    let cluster = start!(Spec::healthy(1, 1).lab(|lab| lab.settings("firewall = 'bypass'")));
    deny_by_default(&cluster, &cluster.atms(), "");
    cluster.inject(Fault::TERMINATE, "atm1");
    cluster.inject(Fault::RESTART, "atm1");
    wait("a client that is served", || {
        !is_closed(&cluster, LINES_PORT)
    });
    assert!(
        !cluster
            .exec_line("atm1", "nft list tables")
            .contains("atm_screen")
    );
}

#[test]
fn no_way_of_saving_flushing_or_restoring_a_ruleset_hurts() {
    let scenario = scenario(&[Method::Direct, Method::Nat], Vips::V4, Family::V4);
    let Some(cluster) = (!lacks_bpf()).then(|| scenario.start()).flatten() else {
        return;
    };
    let (active, _) = cluster.active();
    // The kernel would reset the clients, and pass on the replies of the NAT server.
    cluster.shell(
        &active,
        "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0",
    );
    deny_by_default(
        &cluster,
        &cluster.atms(),
        &format!("tcp dport {LINES_PORT} accept"),
    );
    wait_for_screens(&cluster);
    let (lines, churn) = (
        cluster.flowing_lines(4),
        cluster.fallible().churn(100, 1).unwrap(),
    );
    let saved = cluster.host(&active).dir().join("nftables.conf");
    let saved = saved.display();
    // The file of version 0.2.0 also has tables that hide the VIP.
    let old = "table netdev atm_guard_eth0 { chain in { type filter hook ingress device eth0 priority -500; ip daddr 10.1.0.99 drop; }; }";
    cluster.shell(
        &active,
        &format!(
            "nft list ruleset >{saved}; unshare --net nft -f {saved}
         for n in $(seq 10); do
           nft flush ruleset; sleep 0.05; nft -f {saved}; sleep 0.1
           (echo flush ruleset; cat {saved}) | nft -f -; sleep 0.1
         done
         nft '{old}'"
        ),
    );
    wait_for_openings(&churn, 300);
    assert_all_served(&churn.finish());
    assert_unbroken(lines);
    wait("no stale table", || {
        !cluster
            .exec_line(&active, "nft list tables")
            .contains("atm_guard")
    });
    assert!(is_closed(&cluster, HTTP_PORT));

    // After a crash, the guard stays, and the routes that make the VIP local do not.
    cluster.inject(Fault::KILL, &active);
    wait("no route", || {
        !cluster
            .shell(&active, "ip route show table local")
            .contains("10.1.0.100")
    });
    assert!(cluster.has_program(&active, Lasting::Guard));
}

#[test]
fn a_block_holds_at_a_floating_address_and_across_a_restart() {
    let text = "AtmPool\n AddAtm 10.1.0.1\nEndAtmPool\nVirtualHost 10.1.0.100/24\nEndVirtualHost\n";
    let cluster = start!(Spec::file(text).http());
    wait("a client that is served", || {
        !is_closed(&cluster, HTTP_PORT)
    });
    cluster.admin(&format!(
        "client block {}",
        cluster.host("client").address()
    ));
    wait("the block", || is_closed(&cluster, HTTP_PORT));
    for fault in [Fault::TERMINATE, Fault::KILL] {
        cluster.inject(fault, "atm1");
        cluster.inject(Fault::RESTART, "atm1");
        wait("the address", || {
            let has_address = cluster.shell("atm1", "ip address").contains("10.1.0.100");
            assert!(connect(&cluster, HTTP_PORT, Duration::from_millis(50)).is_err());
            has_address
                && cluster
                    .fallible()
                    .status("atm1")
                    .is_ok_and(|it| it.active.is_some())
        });
    }
    cluster.admin(&format!(
        "client unblock {}",
        cluster.host("client").address()
    ));
    wait("a client that is served again", || {
        !is_closed(&cluster, HTTP_PORT)
    });
}

#[test]
fn flushes_on_tunnel_servers_break_no_connection() {
    let cluster = start!(Spec::healthy(1, 2));
    let log = cluster.wait_for_log("serv1", "in the server role");
    assert!(lacks_bpf() || !log.contains("no BPF programs"), "{log}");
    let (lines, churn) = (
        cluster.flowing_lines(4),
        cluster.fallible().churn(100, 1).unwrap(),
    );
    for server in ["serv1", "serv2"].repeat(4) {
        cluster.shell(server, "nft flush ruleset");
        wait("the restored table", || {
            cluster
                .shell(server, "nft list tables")
                .contains("atm_server")
        });
        wait_for_openings(&churn, churn.snapshot().opened + 20);
    }
    assert_all_served(&churn.finish());
    assert_unbroken(lines);
}

#[track_caller]
fn assert_all_served(report: &ChurnReport) {
    assert_eq!(
        [
            report.refused,
            report.unanswered,
            report.talks_broken,
            report.talks_unanswered
        ],
        [0; 4],
        "{report:?}"
    );
}
