//! Hosts that are both ATM and server (ADR-0012). The active ATM's local server gets its share of
//! connections, and a switchover breaks none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, ClusterError, InjectedFault, OPEN_MAX, SETTLE_MAX, eventually, on_every_address,
};
use chaos_tests::lab::{LINES_PORT, Lab, format_mac, ready};
use chaos_tests::lines::Report;
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::Observer;
use chaos_tests::services::{HttpServer, Response, content, digest, get, put};

use crate::common::{
    active_and_backup, assert_survived, assert_unbroken, ensure, exec, lacks_decapsulation,
    lacks_ipv6, retry, wait_for_flow, wait_for_output,
};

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
const HTTP_PORT: u16 = 80;
/// A configured service port without a listener, so the server's kernel sends a reset.
const CLOSED_PORT: u16 = 9;
/// Large enough to fill the TCP window hundreds of times.
const BULK_BYTES: usize = 4 << 20;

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
    text += "EndServers\nServerPool pool\n";
    for server in ["on-atm1", "on-atm2", "on-atm3", "alone"] {
        writeln!(text, " AddServer {server} lines/1 http/1 closed/1").unwrap();
    }
    // Infrequent checks keep the servers in rotation on a busy machine.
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

/// A running cluster with HTTP servers, and a reset counter on the client.
struct Rig {
    _http: Vec<HttpServer>,
    cluster: Cluster,
}

/// Starts the rig. Prints the reason and returns `None` if this machine cannot run it.
fn rig(layout: &Layout) -> Option<Rig> {
    if !ready() || lacks_decapsulation() {
        return None;
    }
    if layout.vips.iter().any(|vip| vip.contains(':')) && lacks_ipv6() {
        return None;
    }
    // The services start before the daemons, or the first health check could mark them down.
    let mut http = Vec::new();
    let cluster = Cluster::start_prepared(Lab::builder().conf(configuration(layout)), |lab| {
        for name in SERVERS {
            let start = || HttpServer::start(on_every_address(HTTP_PORT), name);
            http.push(lab.in_netns(name, start)?.unwrap());
        }
        Ok(())
    });
    let cluster = cluster.unwrap();
    let hosts = cluster.lab().hosts();
    let names: Vec<&str> = hosts
        .iter()
        .filter(|host| host.is_server())
        .map(|host| host.name())
        .collect();
    assert_eq!(names, SERVERS);
    let rig = Rig {
        _http: http,
        cluster,
    };
    rig.watch_resets();
    Some(rig)
}

impl Rig {
    fn targets(&self) -> Vec<IpAddr> {
        self.cluster.lab().virtual_addresses()
    }

    fn on_client(&self, script: &str) -> String {
        exec(&self.cluster, "client", &["sh", "-c", script])
    }

    /// Starts counting the TCP resets that the client receives from a VIP.
    fn watch_resets(&self) {
        let mut rules = String::new();
        for vip in self.targets() {
            let ip = if vip.is_ipv4() { "ip" } else { "ip6" };
            writeln!(rules, "{ip} saddr {vip} tcp flags & rst == rst counter").unwrap();
        }
        self.on_client(&format!(
            "nft 'table inet watch {{\nchain in {{\ntype filter hook prerouting priority raw\n{rules}}}\n}}'"
        ));
    }

    /// Returns the number of resets received from each VIP.
    fn resets(&self) -> BTreeMap<IpAddr, u64> {
        let listed = self.on_client("nft list table inet watch");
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
        assert!(
            resets.keys().copied().eq(sorted(self.targets())),
            "{listed}"
        );
        resets
    }

    fn no_resets(&self, when: &str) {
        let resets = self.resets();
        assert!(
            resets.values().all(|count| *count == 0),
            "a kernel has answered for a virtual address {when}: {resets:?}"
        );
    }

    fn http(&self, target: IpAddr, talk: &impl Fn(&TcpStream) -> Response) -> Response {
        talk(&self.cluster.connect(target, HTTP_PORT, OPEN_MAX).unwrap())
    }

    /// Checks that new connections reach every server through every VIP and get a correct response.
    fn meet_all(&self, talk: impl Fn(&TcpStream) -> Response, right: impl Fn(&Response) -> bool) {
        for target in self.targets() {
            let mut met = BTreeSet::new();
            // Retry, because a slow log makes the service schedule by hash, and one round of
            // connections may then miss a server.
            retry(&format!("every server at {target}"), || {
                for _ in SERVERS {
                    let reply = self.http(target, &talk);
                    assert!(right(&reply), "{} at {target}", reply.server);
                    met.insert(reply.server);
                }
                let is_complete = met == BTreeSet::from(SERVERS.map(str::to_owned));
                ensure(is_complete, format!("{met:?}"))
            });
        }
    }

    fn all_servers_serve(&self) {
        let name = |stream: &TcpStream| get(stream, "/name").unwrap();
        self.meet_all(name, |reply| reply.body == reply.server.as_bytes());
    }

    /// Waits until the server on the faulted host is healthy (`served`) or down.
    fn until_served(&self, injected: &InjectedFault, served: bool) {
        let own = format!("on-{}", injected.before);
        let others = self.cluster.others(&injected.before);
        let what = format!("{own} is served: {served}");
        let waited = self.cluster.wait_for(&what, &others, SERVED_MAX, |status| {
            let service = status.server(&own).unwrap().service("lines").unwrap();
            status.active.is_some() && service.healthy == served
        });
        waited.unwrap();
    }

    /// Checks a bulk upload to, and a bulk download from, every server.
    fn bulk(&self) {
        let up = content(1, BULK_BYTES);
        let expected = digest(&up).into_bytes();
        let send = |stream: &TcpStream| put(stream, &up).unwrap();
        self.meet_all(send, |reply| reply.body == expected);
        let path = format!("/content/2/{BULK_BYTES}");
        let expected = content(2, BULK_BYTES);
        let fetch = |stream: &TcpStream| get(stream, &path).unwrap();
        self.meet_all(fetch, |reply| reply.body == expected);
    }

    fn delivered(&self, host: &str) -> u64 {
        self.cluster.counter(host, "deliver").unwrap()
    }

    /// Checks that no reset was seen, then proves that the counter works by connecting to a closed
    /// port on every VIP.
    fn resets_would_have_been_seen(&self) {
        self.no_resets("until the end");
        for target in self.targets() {
            let refused = self.cluster.connect(target, CLOSED_PORT, OPEN_MAX);
            let refused = refused.unwrap_err();
            let reset = matches!(&refused, ClusterError::Workload { source, .. } if source.kind() == ErrorKind::ConnectionRefused);
            assert!(reset, "{refused}");
        }
        let resets = self.resets();
        assert!(resets.values().all(|count| *count > 0), "{resets:?}");
    }
}

fn sorted(mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    addresses.sort();
    addresses
}

fn on_every_server(report: &Report) {
    let servers: Vec<_> = report.servers.keys().map(String::as_str).collect();
    assert_eq!(servers, SERVERS, "{report:#?}");
}

/// Keeps connections open to every server while each ATM in turn becomes active.
fn roles_swap(layout: &Layout) {
    let Some(rig) = rig(layout) else { return };
    let cluster = &rig.cluster;
    let observer = Observer::start(cluster.lab()).unwrap();
    rig.all_servers_serve();
    let (first, _) = cluster.active().unwrap();
    let lines = cluster.lines(LINES).unwrap();
    on_every_server(&lines.snapshot());
    wait_for_flow(cluster, &lines);
    assert!(
        rig.delivered(&first) > 0,
        "nothing came to the active ATM's own server"
    );

    let mut order = cluster.others(&first);
    order.push(first);
    for next in &order {
        let before = rig.delivered(next);
        cluster.switchover(next).unwrap();
        wait_for_flow(cluster, &lines);
        rig.all_servers_serve();
        let delivered = rig.delivered(next) - before;
        assert!(delivered > 0, "{next} gave nothing to its own server");
    }
    rig.bulk();

    assert_unbroken(lines);
    rig.resets_would_have_been_seen();
    observer.stop().assert_single_owner();

    for host in cluster.atms() {
        for refused in ["send-deliver-failed", "send-deliver-too-long"] {
            assert_eq!(
                cluster.counter(&host, refused).unwrap(),
                0,
                "{host} {refused}"
            );
        }
    }
}

#[test]
fn roles_swap_by_tunnel() {
    roles_swap(&V4);
}

/// For a server on an ATM, both the active ATM and the server role treat `direct` as `tunnel`.
#[test]
#[ignore = "slow: make test-full"]
fn roles_swap_where_the_file_says_direct() {
    roles_swap(&DIRECT);
}

#[test]
#[ignore = "slow: make test-full"]
fn roles_swap_with_both_versions_inside_of_ipv4() {
    roles_swap(&BOTH_IN_V4);
}

#[test]
fn roles_swap_with_both_versions_inside_of_ipv6() {
    roles_swap(&BOTH_IN_V6);
}

/// Connections to the other servers continue at once. Those to the killed daemon's local server
/// stall without a reset, because nothing decapsulates their packets, and resume when the daemon
/// restarts. New connections avoid that server once the other ATMs have marked it down.
#[test]
fn a_killed_atm_keeps_the_connections_of_its_own_server() {
    let Some(rig) = rig(&V4) else { return };
    let cluster = &rig.cluster;
    let observer = Observer::start(cluster.lab()).unwrap();
    let lines = cluster.lines(LINES).unwrap();
    on_every_server(&lines.snapshot());
    wait_for_flow(cluster, &lines);
    // An ATM only notices a lost server agent if that agent has connected before.
    retry("servers that follow every ATM", || {
        for host in SERVERS {
            let log = cluster.log(host).unwrap();
            if log.matches("server agent connected to ATM").count() < cluster.atms().len() {
                return Err(log);
            }
        }
        Ok(())
    });
    let injected = cluster.fail_over(Fault::KILL).unwrap();
    cluster
        .wait_until_flow(&lines, Some(&injected.before), SETTLE_MAX)
        .unwrap();
    if cluster
        .log(&injected.before)
        .unwrap()
        .contains("decapsulation=Process")
    {
        rig.until_served(&injected, false);
        let report = assert_unbroken(cluster.lines(LINES_MISSED).unwrap());
        let mut servers = report.per_connection.iter();
        assert!(
            servers.all(|line| line.server.as_ref() != Some(&injected.before)),
            "{report:#?}"
        );
    }
    cluster.heal(&injected).unwrap();
    rig.until_served(&injected, true);
    cluster
        .wait_until_all_flow(&lines, REPEATED_WITHIN)
        .unwrap();
    rig.all_servers_serve();
    assert_unbroken(lines);
    rig.resets_would_have_been_seen();
    observer.stop().assert_single_owner();
}

/// Normalizes an nftables ruleset: sorts the tables and masks the counter values.
fn without_counts(ruleset: &str) -> String {
    let mut tables: Vec<String> = ruleset
        .split("\ntable ")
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
/// kernel must not reply, neither while the daemon runs nor while it shuts down.
#[test]
fn a_backups_kernel_does_not_answer_stale_arp_frames() {
    let Some(rig) = rig(&V4) else { return };
    let cluster = &rig.cluster;
    let (_, backup) = active_and_backup(cluster);
    let mac = format_mac(cluster.lab().host(&backup).unwrap().mac());
    let vip = cluster.vip();
    let lines = cluster.lines(LINES).unwrap();
    // Reloading a firewall usually starts by flushing the ruleset.
    let on_backup = |argv: &[&str]| exec(cluster, &backup, argv);
    let tables = || on_backup(&["nft", "list", "ruleset"]);
    // Wait until the ruleset is complete. The first health check adds its last item, the probe path
    // address 247.84.0.1.
    let before = wait_for_output("247.84.0.1", || without_counts(&tables()));
    assert!(
        before.contains("atm_guard_eth0") && before.contains("atm_server"),
        "{before}"
    );
    on_backup(&["nft", "flush", "ruleset"]);
    retry("the host firewall is restored", || {
        let now = without_counts(&tables());
        ensure(now == before, now)
    });
    rig.on_client(&format!(
        "ip neigh replace {vip} lladdr {mac} nud permanent dev eth0"
    ));
    wait_for_flow(cluster, &lines);
    rig.all_servers_serve();
    let relays = || cluster.counter(&backup, "relayed").unwrap() > 100;
    eventually("100 relayed packets", SETTLE_MAX, relays).unwrap();
    rig.no_resets("while its daemon ran");

    // Shut the backup down gracefully while the client keeps sending to it.
    cluster.end(&backup).unwrap();
    let log = cluster.log(&backup).unwrap();
    assert!(log.contains("out of the server role"), "{log}");
    rig.no_resets("while its daemon ended");
    rig.on_client(&format!("ip neigh del {vip} dev eth0"));
    cluster
        .wait_until_flow(&lines, Some(&backup), SETTLE_MAX)
        .unwrap();
    cluster.lab().inject(Fault::RESTART, &backup).unwrap();
    assert_survived(cluster, lines);
    rig.resets_would_have_been_seen();
}
