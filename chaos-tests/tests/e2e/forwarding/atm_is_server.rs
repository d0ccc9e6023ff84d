//! Hosts that are both ATM and server (ADR-0017). The active ATM's local server gets its share of
//! connections, and a switchover breaks none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use chaos_tests::cluster::{InjectedFault, OPEN_MAX, SETTLE_MAX};
use chaos_tests::lab::{LINES_PORT, format_mac, ready};
use chaos_tests::lines::Report;
use chaos_tests::nemesis::Fault;

use crate::common::{
    assert_unbroken, ensure, lacks_decapsulation, lines_of, retry, slow_tests, tests, wait,
    wait_for_output,
};
use crate::fixture::{HTTP_PORT, Spec, TestCluster};
use crate::forwarding::scenarios::{all_servers_serve, bulk_down, bulk_up};
use crate::operations::server_agents::until_agent_follows_all;

/// The server hosts: three that are also ATMs, and one that is not.
const SERVERS: [&str; 4] = ["atm1", "atm2", "atm3", "serv4"];
/// Number of long-lived connections: ten per server.
const LINES: usize = 40;
/// The number of connections opened while one server is down: two per remaining server.
const LINES_MISSED: usize = 6;
/// Long enough for an ATM to declare a server agent lost (12 s), plus one health check interval (30
/// s).
const SERVED_MAX: Duration = Duration::from_secs(90);
/// After a 30 s outage, TCP's next retransmission comes at about 51 s (RFC 6298 section 5.5).
const REPEATED_WITHIN: Duration = Duration::from_secs(150);

/// A configured service port without a listener, so the server's kernel sends a reset.
const CLOSED_PORT: u16 = 9;

/// The server addresses, VIPs and forwarding method of a test.
struct Layout {
    server: fn(u8) -> String,
    vips: &'static [&'static str],
    /// Forwarding method of the servers that run on ATMs.
    method: &'static str,
}

const V4: Layout = Layout {
    server: |host| format!("10.1.0.{host}"),
    vips: &["10.1.0.100"],
    method: "tunnel",
};

/// IPv4 and IPv6 VIPs, tunnelled over IPv4.
const BOTH_IN_V4: Layout = Layout {
    vips: &["fd00:10:1::100", "10.1.0.100"],
    ..V4
};

/// IPv4 and IPv6 VIPs, tunnelled over IPv6.
const BOTH_IN_V6: Layout = Layout {
    server: |host| format!("fd00:10:1::{host}"),
    ..BOTH_IN_V4
};

const DIRECT: Layout = Layout {
    method: "direct",
    ..V4
};

fn configuration(layout: &Layout) -> String {
    let mut text = format!(
        "Services\n Service lines tcp:{LINES_PORT} connect\n Service http tcp:{HTTP_PORT} connect\n \
         Service closed tcp:{CLOSED_PORT} none\nEndServices\nServers\n"
    );
    for atm in 1..=3 {
        let (address, method) = ((layout.server)(atm), layout.method);
        writeln!(text, " Server on-atm{atm} {address} {method}").unwrap();
    }
    writeln!(text, " Server alone {} tunnel", (layout.server)(14)).unwrap();
    text += "EndServers\nServerPool pool fall=1\n";
    for server in ["on-atm1", "on-atm2", "on-atm3", "alone"] {
        writeln!(text, " AddServer {server} lines/1 http/1 closed/1").unwrap();
    }
    // Infrequent checks keep the servers in rotation on a busy machine.
    text += " CheckServerFrequency 30\n CheckServerTimeout 10\n CheckPortTimeout 10\n";
    text += " CheckPortFrequency 30\nEndServerPool\nAtmPool ATMs\n";
    for atm in 1..=3 {
        writeln!(text, " AddAtm 10.1.0.{atm}").unwrap();
    }
    // Use slow heartbeats: these hosts are busy, and failover time does not matter here.
    text += " HeartBeatDelay 200ms\n MaxLostHeartbeats 5\nEndAtmPool\nVirtualHost vip\n";
    for vip in layout.vips {
        writeln!(text, " Address {vip}").unwrap();
    }
    text + " AddAtmPool ATMs\n AddServerPool pool\nEndVirtualHost\n"
}

/// Starts a cluster with HTTP servers, and a reset counter on the client.
fn start(layout: &Layout) -> Option<TestCluster> {
    (ready() && !lacks_decapsulation()).then_some(())?;
    let cluster = Spec::file(configuration(layout)).http().try_start()?;
    watch_resets(&cluster);
    Some(cluster)
}

/// Starts counting the TCP resets that the client receives from a VIP.
fn watch_resets(cluster: &TestCluster) {
    let mut rules = String::new();
    for vip in cluster.lab().virtual_addresses() {
        let ip = if vip.is_ipv4() { "ip" } else { "ip6" };
        writeln!(rules, "{ip} saddr {vip} tcp flags & rst == rst counter").unwrap();
    }
    cluster.shell("client", &format!(
            "nft 'table inet watch {{\nchain in {{\ntype filter hook prerouting priority raw\n{rules}}}\n}}'"
        ));
}

/// Returns the number of resets received from each VIP.
fn resets(cluster: &TestCluster) -> BTreeMap<IpAddr, u64> {
    let listed = cluster.shell("client", "nft list table inet watch");
    let after = |line: &str, word| {
        let mut words = line.split_whitespace();
        words.find(|found| *found == word)?;
        words.next().map(str::to_owned)
    };
    let rules = listed.lines().filter_map(|line| {
        let (vip, packets) = (after(line, "saddr")?, after(line, "packets")?);
        Some((vip.parse().unwrap(), packets.parse().unwrap()))
    });
    let resets = rules.collect::<BTreeMap<IpAddr, u64>>();
    let vips = BTreeSet::from_iter(cluster.lab().virtual_addresses());
    assert!(resets.keys().eq(&vips), "{listed}");
    resets
}

fn no_resets(cluster: &TestCluster, when: &str) {
    let resets = resets(cluster);
    assert!(
        resets.values().all(|count| *count == 0),
        "a kernel has answered for a virtual address {when}: {resets:?}"
    );
}

/// Waits until the server on the faulted host is healthy (`served`) or down.
fn until_served(cluster: &TestCluster, injected: &InjectedFault, served: bool) {
    let own = format!("on-{}", injected.before);
    let others = cluster.others(&injected.before);
    let what = format!("{own} is served: {served}");
    cluster
        .wait_for(&what, &others, SERVED_MAX, |status| {
            let service = lines_of(status, &own);
            status.active.is_some() && service.healthy == served
        })
        .unwrap();
}

fn delivered(cluster: &TestCluster, host: &str) -> u64 {
    cluster.counter(host, "deliver")
}

/// Checks that no reset was seen, then proves that the counter works by connecting to a closed
/// port on every VIP.
fn resets_would_have_been_seen(cluster: &TestCluster) {
    no_resets(cluster, "until the end");
    for target in cluster.lab().virtual_addresses() {
        let refused = cluster.connect(target, CLOSED_PORT, OPEN_MAX);
        let refused = refused.unwrap_err();
        assert!(refused.to_string().contains("refused"), "{refused}");
    }
    let resets = resets(cluster);
    assert!(resets.values().all(|count| *count > 0), "{resets:?}");
}

fn on_every_server(report: &Report) {
    let servers: Vec<_> = report.servers.keys().map(String::as_str).collect();
    assert_eq!(servers, SERVERS, "{report:#?}");
}

/// Keeps connections open to every server while each ATM in turn becomes active.
fn roles_swap(layout: &Layout) {
    let Some(cluster) = start(layout) else { return };
    cluster.watch();
    all_servers_serve(&cluster);
    let (first, _) = cluster.active();
    let lines = cluster.lines(LINES);
    on_every_server(&lines.snapshot());
    cluster.wait_for_flow(&lines);
    assert!(
        delivered(&cluster, &first) > 0,
        "nothing came to the active ATM's own server"
    );

    let mut order = cluster.others(&first);
    order.push(first);
    for next in &order {
        let before = delivered(&cluster, next);
        cluster.switchover(next);
        cluster.wait_for_flow(&lines);
        all_servers_serve(&cluster);
        let delivered = delivered(&cluster, next) - before;
        assert!(delivered > 0, "{next} gave nothing to its own server");
    }
    bulk_up(&cluster);
    bulk_down(&cluster);

    assert_unbroken(lines);
    resets_would_have_been_seen(&cluster);

    for host in cluster.atms() {
        for refused in ["send-deliver-failed", "send-deliver-too-long"] {
            assert_eq!(cluster.counter(&host, refused), 0, "{host} {refused}");
        }
    }
}

tests! {
    roles_swap_by_tunnel: roles_swap(&V4);
}

slow_tests! {
    roles_swap_with_both_versions_inside_of_ipv6: roles_swap(&BOTH_IN_V6);
    // For a server on an ATM, both the active ATM and the server role treat `direct` as `tunnel`.
    roles_swap_where_the_file_says_direct: roles_swap(&DIRECT);
    roles_swap_with_both_versions_inside_of_ipv4: roles_swap(&BOTH_IN_V4);
}

/// Connections to the other servers continue at once. Those to the killed daemon's local server
/// stall without a reset, because nothing decapsulates their packets, and resume when the daemon
/// restarts. New connections avoid that server once the other ATMs have marked it down.
#[test]
fn a_killed_atm_keeps_the_connections_of_its_own_server() {
    let Some(cluster) = start(&V4) else { return };
    cluster.watch();
    let lines = cluster.lines(LINES);
    on_every_server(&lines.snapshot());
    cluster.wait_for_flow(&lines);
    for host in SERVERS {
        until_agent_follows_all(&cluster, host);
    }
    let injected = cluster.fail_over(Fault::KILL);
    cluster
        .wait_until_flow(&lines, Some(&injected.before), SETTLE_MAX)
        .unwrap();
    if cluster
        .log(&injected.before)
        .contains("decapsulation=Process")
    {
        until_served(&cluster, &injected, false);
        let report = assert_unbroken(cluster.lines(LINES_MISSED));
        let mut servers = report.per_connection.iter();
        assert!(
            servers.all(|line| line.server.as_ref() != Some(&injected.before)),
            "{report:#?}"
        );
    }
    cluster.heal(&injected);
    until_served(&cluster, &injected, true);
    cluster
        .wait_until_all_flow(&lines, REPEATED_WITHIN)
        .unwrap();
    all_servers_serve(&cluster);
    assert_unbroken(lines);
    resets_would_have_been_seen(&cluster);
}

/// Normalizes an nftables ruleset: sorts the tables and masks the counter values. It leaves out the
/// owned copies, which no flush removes, and which the daemon replaces in a separate transaction.
fn without_counts(ruleset: &str) -> String {
    let mut tables: Vec<String> = ruleset
        .split("\ntable ")
        .filter(|table| !table.contains("flags owner"))
        .map(|table| {
            let words: Vec<&str> = table.split_whitespace().collect();
            words.join(" ")
        })
        .map(|table| {
            let mut words: Vec<&str> = table.trim_start_matches("table ").split(' ').collect();
            for at in 1..words.len() {
                if matches!(words[at - 1], "packets" | "bytes") {
                    words[at] = "n";
                }
            }
            words.join(" ")
        })
        .collect();
    tables.sort();
    tables.join("\n")
}

/// A backup has the VIP on `lo`, and a client with a stale ARP entry sends to it. The backup's
/// kernel must not reply, neither while the daemon runs nor after it has stopped.
#[test]
fn a_backups_kernel_does_not_answer_stale_arp_frames() {
    let Some(cluster) = start(&V4) else { return };
    let (_, backup) = cluster.active_and_backup();
    let mac = format_mac(cluster.host(&backup).mac());
    let vip = cluster.vip();
    let lines = cluster.lines(LINES);
    // Reloading a firewall usually starts by flushing the ruleset.
    let on_backup = |argv: &[&str]| cluster.exec(&backup, argv);
    let tables = || on_backup(&["nft", "list", "ruleset"]);
    let before = wait_for_output("atm_server", || without_counts(&tables()));
    on_backup(&["nft", "flush", "ruleset"]);
    retry("the host firewall is restored", || {
        let now = without_counts(&tables());
        ensure(now == before, now)
    });
    cluster.shell(
        "client",
        &format!("ip neigh replace {vip} lladdr {mac} nud permanent dev eth0"),
    );
    cluster.wait_for_flow(&lines);
    all_servers_serve(&cluster);
    let relays = || cluster.counter(&backup, "relayed") > 100;
    wait("100 relayed packets", relays);
    no_resets(&cluster, "while its daemon ran");

    // Shut the backup down gracefully while the client keeps sending to it.
    cluster.end(&backup);
    let addresses = on_backup(&["ip", "address", "show", "dev", "lo"]);
    assert!(addresses.contains(&format!("{vip}/32")), "{addresses}");
    let unanswered = cluster.connect(vip.into(), CLOSED_PORT, Duration::from_millis(500));
    assert!(unanswered.is_err());
    no_resets(&cluster, "after its daemon ended");
    cluster.shell("client", &format!("ip neigh del {vip} dev eth0"));
    cluster
        .wait_until_flow(&lines, Some(&backup), SETTLE_MAX)
        .unwrap();
    cluster.inject(Fault::RESTART, &backup);
    cluster.assert_survived(lines);
    resets_would_have_been_seen(&cluster);
}
