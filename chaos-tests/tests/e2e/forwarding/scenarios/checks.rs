//! The checks that every forwarding scenario must pass.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use chaos_tests::cluster::{OPEN_MAX, SETTLE_MAX};
use chaos_tests::lab::{CLIENT_ROUTER_NAME, Host, LINES_PORT, SERVER_ROUTER_NAME, skipped};
use chaos_tests::nemesis::Fault;
use chaos_tests::services::{Flow, Response, ask_txt, content, digest, get, put};

use super::configuration::Ports;
use super::programs::{DNS_ADDRESSES, DNS_NAME, dnsmasq};
use super::quic::Sessions;
use super::scenario::{Family, Method, Path};
use super::{Scenario, ftp, life};
use crate::common::{assert_unbroken, ensure, retry};
use crate::fixture::TestCluster;

/// Size of a bulk transfer. It spans many TCP windows, but takes less than a second.
const BULK_BYTES: usize = 4 << 20;

/// Time limit for a UDP reply on a busy machine.
const SESSION_MAX: Duration = Duration::from_secs(10);

/// The number of rounds over all servers. With equal weights, each round reaches every server.
const ROUNDS: usize = 2;

/// Datagram sizes. The small one needs no fragmentation, and the large one needs at least three
/// fragments.
const SMALL_BYTES: usize = 512;
const LARGE_BYTES: usize = 4000;

/// Every link carries IPv6 packets of this size (RFC 8200 section 5).
const IPV6_MTU_MIN: u16 = 1280;

/// Connections and flows that stay open during a failover.
const LINES: usize = 40;
const FLOWS: usize = 20;

/// The number of DNS lookups in a check.
const LOOKUPS: usize = 100;

/// Maximum attempts for a step that can fail if an ATM pauses.
const ATTEMPTS_MAX: usize = 5;

/// Runs every check that needs neither a router nor a failover.
pub(crate) fn serves_every_client(cluster: &TestCluster, scenario: &Scenario) {
    let end_silence = life::fall_silent(cluster);
    http_and_udp_work(cluster);
    conversation(cluster);
    dns(cluster);
    ftp::check(cluster, scenario);
    life::first_flight(cluster);
    life::refusal(cluster);
    end_silence();
}

/// Checks requests, bulk transfers both ways, and datagrams with and without fragments.
pub(crate) fn http_and_udp_work(cluster: &TestCluster) {
    all_servers_serve(cluster);
    bulk_up(cluster);
    bulk_down(cluster);
    flows(cluster, SMALL_BYTES);
    flows(cluster, LARGE_BYTES);
}

/// Runs a step that sends each datagram only once. An ATM deliberately drops packets that have been
/// queued for 100 ms, so a failure is ignored if the counters show such drops during the step.
pub(super) fn without_a_pause<E: std::fmt::Debug>(
    cluster: &TestCluster,
    step: impl Fn() -> Result<(), E>,
) {
    let dropped = || cluster.dropped_after_pauses().unwrap();
    for attempt in 1.. {
        let (before, result) = (dropped(), step());
        if result.is_ok() || attempt == ATTEMPTS_MAX || dropped() == before {
            return result.unwrap();
        }
    }
}

/// Checks that every server answers on every VIP.
pub(crate) fn all_servers_serve(cluster: &TestCluster) {
    meet_all(cluster, Ports::HTTP, ROUNDS, |target| {
        let reply = get(&connect(cluster, target), "/name").unwrap();
        assert_eq!(reply.body, reply.server.as_bytes());
        [reply.server]
    });
}

/// Checks that an upload arrives intact.
pub(crate) fn bulk_up(cluster: &TestCluster) {
    let content = content(1, BULK_BYTES);
    let expected = digest(&content).into_bytes();
    bulk(cluster, &expected, |stream| put(stream, &content));
}

/// Checks that a download arrives intact.
pub(crate) fn bulk_down(cluster: &TestCluster) {
    let path = format!("/content/2/{BULK_BYTES}");
    let expected = content(2, BULK_BYTES);
    bulk(cluster, &expected, |stream| get(stream, &path));
}

fn bulk(cluster: &TestCluster, expected: &[u8], send: impl Fn(&TcpStream) -> io::Result<Response>) {
    meet_all(cluster, Ports::HTTP, 1, |target| {
        let reply = send(&connect(cluster, target)).unwrap();
        assert!(reply.body == expected, "changed by {}", reply.server);
        [reply.server]
    });
}

/// Checks that numbered lines arrive once and in order both ways, on every VIP and server.
fn conversation(cluster: &TestCluster) {
    meet_all(cluster, LINES_PORT, 0, |target| {
        let lines = cluster.lines_to(target.ip(), ROUNDS * servers(cluster));
        cluster.wait_for_flow(&lines);
        assert_unbroken(lines).servers.into_keys()
    });
}

/// Checks that each UDP flow stays on one server, and that flows spread over all servers.
fn flows(cluster: &TestCluster, length: usize) {
    let mut flows = Vec::new();
    meet_all(cluster, Ports::ECHO, ROUNDS, |target| {
        let mut flow = cluster.inside("client", || Flow::open(target)).unwrap();
        let servers = [(); 3].map(|()| flow.exchange(length, SESSION_MAX).unwrap());
        // Keep the socket open, so that the next flow gets a different port.
        flows.push(flow);
        servers
    });
}

/// Calls `ask` with `port` of each VIP: `rounds` times for each server, and until every server has
/// replied. `ask` returns the names of the servers that replied.
///
/// No fixed number of calls is enough: a slow log or a failover switches a service to hashing
/// (ADR-0032), and a passive check may eject a server that was paused.
fn meet_all<Names: IntoIterator<Item = String>>(
    cluster: &TestCluster,
    port: u16,
    rounds: usize,
    mut ask: impl FnMut(SocketAddr) -> Names,
) {
    let servers = servers(cluster);
    for target in targets(cluster, port) {
        let mut met = BTreeSet::from_iter((1..rounds * servers).flat_map(|_| ask(target)));
        retry(&format!("every server at {target}"), || {
            met.extend(ask(target));
            ensure(met.len() == servers, format!("{met:?}"))
        });
    }
}

/// A script that queries SERVER for NAME a total of COUNT times, and prints how many lookups
/// returned both addresses. It uses the C library, which sends both queries back to back from one
/// port.
///
/// Arguments: SERVER, a file to write, COUNT, NAME, ADDRESS, ADDRESS.
const LOOKUPS_SH: &str = r#"
set -eu
printf 'nameserver %s\noptions attempts:1\n' "$1" > "$2"
mount --bind "$2" /etc/resolv.conf
for _ in $(seq "$3"); do
    found=$(getent ahosts "$4" || :)
    case $found in *"$5"*"$6"* | *"$6"*"$5"*) echo found ;; esac
done | wc -l
"#;

/// Checks that every server answers DNS queries through the VIP, and that no reply is lost.
fn dns(cluster: &TestCluster) {
    if dnsmasq().is_none() {
        return skipped("dnsmasq is not installed; `.ci/install dnsmasq-base` installs it");
    }
    let mut id = 0;
    meet_all(cluster, Ports::DNS, ROUNDS, |target| {
        id += 1;
        let ask = || ask_txt(target, DNS_NAME, id, SESSION_MAX).unwrap();
        [cluster.inside("client", ask)]
    });
    for target in targets(cluster, Ports::DNS) {
        without_a_pause(cluster, || look_up(cluster, target.ip()));
    }
}

/// Checks that no lookup loses a reply. The error includes the ATM's counters.
fn look_up(cluster: &TestCluster, server: IpAddr) -> Result<(), String> {
    let file = cluster.path("resolv.conf").display().to_string();
    let (server, count) = (server.to_string(), LOOKUPS.to_string());
    let [v4, v6] = DNS_ADDRESSES;
    let argv = [
        "unshare", "-m", "sh", "-c", LOOKUPS_SH, "sh", &server, &file, &count, DNS_NAME, v4, v6,
    ];
    let found = cluster.exec("client", &argv);
    let counters = cluster.admin("counters").stdout;
    ensure(found.trim() == count, format!("{found} found; {counters}"))
}

/// Checks that bulk data crosses a router with a smaller MTU both ways, and that the client learns
/// the path MTU.
pub(crate) fn content_passes_path_mtu(cluster: &TestCluster, scenario: &Scenario) {
    let (router, beyond_the_atm) = match scenario.path == Path::ClientRouter {
        true => (CLIENT_ROUTER_NAME, 0),
        false => (SERVER_ROUTER_NAME, overhead(scenario)),
    };
    for mtu in [1400, 1280] {
        cluster.lab().set_path_mtu(router, Some(mtu)).unwrap();
        for transfer in [bulk_down, bulk_up] {
            forget_path_mtus(cluster);
            transfer(cluster);
        }
        for target in cluster.lab().virtual_addresses() {
            let route = cluster.exec_line("client", &format!("ip route get {target}"));
            let expected = match target {
                IpAddr::V4(_) => mtu - beyond_the_atm,
                // An IPv6 path MTU has a minimum (RFC 8200 section 5); below it, the tunnel
                // fragments.
                IpAddr::V6(_) => (mtu - beyond_the_atm).max(IPV6_MTU_MIN),
            };
            assert!(route.contains(&format!("mtu {expected}")), "{route}");
        }
    }
}

/// Flushes every host's cached path MTUs. A cached MTU lowers the advertised MSS, so the peer would
/// never need path MTU discovery.
fn forget_path_mtus(cluster: &TestCluster) {
    for host in cluster.lab().hosts() {
        cluster.run_script(host.name(), "ip route flush cache; ip -6 route flush cache");
    }
}

/// Returns the tunnel overhead in bytes: an IPv4 header without options (RFC 791 section 3.1) or an
/// IPv6 header (RFC 8200 section 3).
fn overhead(scenario: &Scenario) -> u16 {
    match (scenario.has(Method::Tunnel), scenario.family) {
        (false, _) => 0,
        (true, Family::V4) => 20,
        (true, Family::V6 | Family::V6Only) => 40,
    }
}

/// Checks that TCP connections, UDP flows and QUIC connections keep their servers when `fault`
/// causes a failover.
pub(crate) fn none_lost(cluster: &TestCluster, fault: Fault) {
    let lines = cluster.lines(LINES);
    let open = |target| cluster.inside("client", || Flow::open(target)).unwrap();
    let mut flows =
        Vec::from_iter(targets(cluster, Ports::ECHO).flat_map(|it| [it; FLOWS].map(open)));
    let mut sessions = Sessions::open(cluster);
    let mut exchange = || {
        for flow in &mut flows {
            flow.exchange(SMALL_BYTES, SETTLE_MAX).unwrap();
        }
        sessions.exchange();
    };
    exchange();
    let injected = cluster.fail_over(fault);
    exchange();
    cluster.wait_for_flow(&lines);
    all_servers_serve(cluster);
    cluster.heal(&injected);
    assert_unbroken(lines);
}

fn servers(cluster: &TestCluster) -> usize {
    let hosts = cluster.lab().hosts();
    hosts.into_iter().filter(Host::is_server).count()
}

fn connect(cluster: &TestCluster, to: SocketAddr) -> TcpStream {
    cluster.connect(to.ip(), to.port(), OPEN_MAX).unwrap()
}

/// Returns `port` of each VIP.
pub(super) fn targets(cluster: &TestCluster, port: u16) -> impl Iterator<Item = SocketAddr> {
    let vips = cluster.lab().virtual_addresses().into_iter();
    vips.map(move |vip| SocketAddr::new(vip, port))
}
