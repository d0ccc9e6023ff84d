//! The checks that every forwarding scenario must pass.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use chaos_tests::cluster::{LINES_INTERVAL, OPEN_MAX, SETTLE_MAX, wait_until};
use chaos_tests::lab::{CLIENT_ROUTER_NAME, LINES_PORT, SERVER_ROUTER_NAME, in_namespace};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::Fault;
use chaos_tests::services::{Flow, Response, ask_txt, content, digest, get, put};

use super::configuration::Ports;
use super::programs::{DNS_ADDRESSES, DNS_NAME, dnsmasq};
use super::quic::Sessions;
use super::rig::Rig;
use super::scenario::{Family, Method, Path};

/// A check returns `Ok(None)` if it passes, and `Ok(Some(reason))` if it is skipped.
pub(crate) type Check = fn(&Rig) -> Result<Option<String>, String>;

/// The checks of the ordinary services.
pub(crate) const HTTP: [(&str, Check); 3] = [
    ("HTTP from every server", all_servers_serve),
    ("bulk to the servers", bulk_up),
    ("bulk from the servers", bulk_down),
];
/// Checks that numbered lines arrive once and in order in both directions.
pub(crate) const CONVERSATION: (&str, Check) = ("conversation", conversation);
/// The checks of UDP.
pub(crate) const UDP: [(&str, Check); 2] = [("UDP", udp), ("UDP in fragments", udp_fragments)];
/// Checks that every server answers DNS queries through the VIP.
pub(crate) const DNS: (&str, Check) = ("DNS", dns);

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

/// Runs a step that sends each datagram only once. An ATM deliberately drops packets that have been
/// queued for 100 ms, so a failure is ignored if the counters show such drops during the step.
pub(super) fn without_a_pause(
    rig: &Rig,
    step: impl Fn() -> Result<(), String>,
) -> Result<(), String> {
    let dropped = || rig.cluster().dropped_after_pauses().map_err(text);
    for _ in 1..ATTEMPTS_MAX {
        let before = dropped()?;
        let result = step();
        if result.is_ok() || dropped()? == before {
            return result;
        }
    }
    step()
}

/// Checks that every server answers on every VIP.
fn all_servers_serve(rig: &Rig) -> Result<Option<String>, String> {
    for target in rig.targets() {
        meet_all(rig, target, ROUNDS * servers(rig), || {
            let reply = http(rig, target, |stream| get(stream, "/name"))?;
            if reply.body != reply.server.as_bytes() {
                return Err(format!("{reply:?} is not the name of who answered"));
            }
            Ok([reply.server])
        })?;
    }
    Ok(None)
}

/// Checks that an upload arrives intact.
fn bulk_up(rig: &Rig) -> Result<Option<String>, String> {
    let content = content(1, BULK_BYTES);
    let expected = digest(&content).into_bytes();
    bulk(rig, &expected, |stream| put(stream, &content))
}

/// Checks that a download arrives intact.
fn bulk_down(rig: &Rig) -> Result<Option<String>, String> {
    let path = format!("/content/2/{BULK_BYTES}");
    let expected = content(2, BULK_BYTES);
    bulk(rig, &expected, |stream| get(stream, &path))
}

fn bulk(
    rig: &Rig,
    expected: &[u8],
    transfer: impl Fn(&TcpStream) -> io::Result<Response>,
) -> Result<Option<String>, String> {
    for target in rig.targets() {
        meet_all(rig, target, servers(rig), || {
            let reply = http(rig, target, &transfer)?;
            if reply.body != expected {
                let (came, server) = (reply.body.len(), reply.server);
                return Err(format!(
                    "content changed on its way: {came} bytes of {server}"
                ));
            }
            Ok([reply.server])
        })?;
    }
    Ok(None)
}

/// Checks that numbered lines arrive once and in order both ways, on every VIP and server.
fn conversation(rig: &Rig) -> Result<Option<String>, String> {
    let client = rig.cluster().lab().host("client").map_err(text)?;
    for target in rig.targets_at(LINES_PORT) {
        meet_all(rig, target.ip(), 1, || {
            let namespace = client.namespace().to_owned();
            let connect = move || {
                let connect = || TcpStream::connect_timeout(&target, OPEN_MAX);
                in_namespace(&namespace, connect).map_err(io::Error::other)?
            };
            let options = Options::new(ROUNDS * servers(rig), LINES_INTERVAL);
            let lines = Client::open(options, connect).map_err(text)?;
            // Ignore the result; the report shows whether all connections opened.
            let _ = lines.wait_open(OPEN_MAX);
            rig.cluster()
                .wait_until_all_flow(&lines, SETTLE_MAX)
                .map_err(text)?;
            let report = lines.finish(SETTLE_MAX);
            if !report.is_unbroken() {
                return Err(format!("at {target}: {report:#?}"));
            }
            Ok(report.servers.into_keys())
        })?;
    }
    Ok(None)
}

/// Checks that each UDP flow stays on one server, and that flows spread over all servers.
fn udp(rig: &Rig) -> Result<Option<String>, String> {
    flows(rig, SMALL_BYTES)
}

/// Like [`udp`], with fragmented datagrams.
fn udp_fragments(rig: &Rig) -> Result<Option<String>, String> {
    flows(rig, LARGE_BYTES)
}

fn flows(rig: &Rig, length: usize) -> Result<Option<String>, String> {
    for target in rig.targets_at(Ports::ECHO) {
        let mut flows = Vec::new();
        meet_all(rig, target.ip(), ROUNDS * servers(rig), || {
            let open = || Flow::open(target);
            let mut flow = inside(rig, open)?.map_err(text)?;
            for _ in 0..2 {
                flow.exchange(length, SESSION_MAX)?;
            }
            let server = flow.exchange(length, SESSION_MAX)?;
            // Keep the socket open, so that the next flow gets a different port.
            flows.push(flow);
            Ok([server])
        })?;
    }
    Ok(None)
}

/// Calls `ask` at least `times` times, and until every server has replied. `ask` returns the names
/// of the servers that replied. Any error ends the check.
///
/// No fixed number of calls is enough: a slow log or a failover switches a service to hashing
/// (ADR-0032), and a passive check may eject a server that was paused.
fn meet_all<Names: IntoIterator<Item = String>>(
    rig: &Rig,
    target: IpAddr,
    times: usize,
    mut ask: impl FnMut() -> Result<Names, String>,
) -> Result<(), String> {
    let mut met = BTreeSet::new();
    for _ in 0..times {
        met.extend(ask()?);
    }
    let waited = wait_until("a reply from every server", SETTLE_MAX, || {
        if met.len() < servers(rig) {
            match ask() {
                Ok(names) => met.extend(names),
                Err(error) => return Ok(Err(error)),
            }
        }
        all_met(rig, target, &met).map(Ok)
    });
    waited.map_err(text)?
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
fn dns(rig: &Rig) -> Result<Option<String>, String> {
    if dnsmasq().is_none() {
        return Ok(Some(
            "dnsmasq is not installed; `.ci/install dnsmasq-base` installs it".to_owned(),
        ));
    }
    for target in rig.targets_at(Ports::DNS) {
        let mut id = 0;
        meet_all(rig, target.ip(), ROUNDS * servers(rig), || {
            id += 1;
            inside(rig, || ask_txt(target, DNS_NAME, id, SESSION_MAX))?.map(|name| [name])
        })?;
        without_a_pause(rig, || look_up(rig, target.ip()))?;
    }
    Ok(None)
}

/// Checks that no lookup loses a reply. The error includes the ATM's counters.
fn look_up(rig: &Rig, server: IpAddr) -> Result<(), String> {
    let cluster = rig.cluster();
    let file = cluster
        .lab()
        .dir()
        .join("resolv.conf")
        .display()
        .to_string();
    let (server, count) = (server.to_string(), LOOKUPS.to_string());
    let [v4, v6] = DNS_ADDRESSES;
    let output = cluster.lab().host("client").map_err(text)?.capture_stdout([
        "unshare", "-m", "sh", "-c", LOOKUPS_SH, "sh", &server, &file, &count, DNS_NAME, v4, v6,
    ]);
    let found = output.map_err(text)?;
    if found.trim() == count {
        return Ok(());
    }
    let (active, _) = cluster.active().map_err(text)?;
    let counters = cluster.atmctl(&active, &["counters"]).map_err(text)?;
    Err(format!(
        "at {server}: {found} of {count} lookups found both addresses; {}",
        counters.stdout
    ))
}

/// Checks that bulk data crosses a router with a smaller MTU both ways, and that the client learns
/// the path MTU.
pub(crate) fn content_passes_path_mtu(rig: &Rig) -> Result<Option<String>, String> {
    let lab = rig.cluster().lab();
    let (router, beyond_the_atm) = match rig.scenario().path {
        Path::ClientRouter => (CLIENT_ROUTER_NAME, 0),
        Path::ServerRouter => (SERVER_ROUTER_NAME, overhead(rig)),
        Path::Flat | Path::TwoNetworks => return Err("there is no router".to_owned()),
    };
    for mtu in [1400, 1280] {
        lab.set_path_mtu(router, Some(mtu)).map_err(text)?;
        forget_path_mtus(rig)?;
        bulk_down(rig).map_err(|error| format!("path MTU {mtu}, from the servers: {error}"))?;
        forget_path_mtus(rig)?;
        bulk_up(rig).map_err(|error| format!("path MTU {mtu}, to the servers: {error}"))?;
        for target in rig.targets() {
            let known = known_mtu(rig, target)?;
            let expected = match target {
                IpAddr::V4(_) => mtu - beyond_the_atm,
                // An IPv6 path MTU has a minimum (RFC 8200 section 5); below it, the tunnel
                // fragments.
                IpAddr::V6(_) => (mtu - beyond_the_atm).max(IPV6_MTU_MIN),
            };
            if known != Some(expected) {
                return Err(format!(
                    "path MTU {mtu}: the client's route to {target} shows {known:?}, not {expected}"
                ));
            }
        }
    }
    Ok(None)
}

/// Flushes every host's cached path MTUs. A cached MTU lowers the advertised MSS, so the peer would
/// never need path MTU discovery.
fn forget_path_mtus(rig: &Rig) -> Result<(), String> {
    for host in rig.cluster().lab().hosts() {
        let both = "ip route flush cache; ip -6 route flush cache";
        host.exec(["sh", "-c", both]).map_err(text)?;
    }
    Ok(())
}

/// Returns the tunnel overhead in bytes: an IPv4 header without options (RFC 791 section 3.1) or an
/// IPv6 header (RFC 8200 section 3).
fn overhead(rig: &Rig) -> u16 {
    match (rig.scenario().has(Method::Tunnel), rig.scenario().family) {
        (false, _) => 0,
        (true, Family::V4) => 20,
        (true, Family::V6 | Family::V6Only) => 40,
    }
}

/// Returns the MTU of the client's route to `target`, if it differs from the link MTU.
fn known_mtu(rig: &Rig, target: IpAddr) -> Result<Option<u16>, String> {
    let client = rig.cluster().lab().host("client").map_err(text)?;
    let shown = client
        .exec(["ip", "route", "get", &target.to_string()])
        .map_err(text)?;
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    let mut words = shown.split_whitespace().skip_while(|word| *word != "mtu");
    Ok(words.nth(1).and_then(|mtu| mtu.parse().ok()))
}

/// Checks that TCP connections, UDP flows and QUIC connections keep their servers when `fault`
/// causes a failover.
pub(crate) fn none_lost(rig: &Rig, fault: Fault) -> Result<Option<String>, String> {
    let cluster = rig.cluster();
    let lines = cluster.lines(LINES).map_err(text)?;
    let mut flows = Vec::new();
    for target in rig.targets_at(Ports::ECHO) {
        flows.extend(open_flows(rig, target, FLOWS)?);
    }
    for flow in &mut flows {
        flow.exchange(SMALL_BYTES, SESSION_MAX)?;
    }
    let mut sessions = Sessions::open(rig, SETTLE_MAX)?;
    sessions.exchange(SETTLE_MAX)?;
    let injected = cluster.fail_over(fault).map_err(text)?;
    for flow in &mut flows {
        flow.exchange(SMALL_BYTES, SETTLE_MAX)?;
    }
    sessions.exchange(SETTLE_MAX)?;
    cluster
        .wait_until_all_flow(&lines, SETTLE_MAX)
        .map_err(text)?;
    // New connections must work too.
    all_servers_serve(rig)?;
    cluster.heal(&injected).map_err(text)?;
    let report = lines.finish(SETTLE_MAX);
    if report.is_unbroken() {
        Ok(None)
    } else {
        Err(format!("{report:#?}"))
    }
}

fn servers(rig: &Rig) -> usize {
    rig.scenario().servers.len()
}

fn all_met(rig: &Rig, target: IpAddr, met: &BTreeSet<String>) -> Result<(), String> {
    if met.len() == servers(rig) {
        return Ok(());
    }
    Err(format!(
        "only {met:?} of {} servers were met at {target}",
        servers(rig)
    ))
}

pub(super) fn open(rig: &Rig, target: IpAddr, port: u16) -> Result<TcpStream, String> {
    rig.cluster().connect(target, port, OPEN_MAX).map_err(text)
}

fn http(
    rig: &Rig,
    target: IpAddr,
    talk: impl Fn(&TcpStream) -> io::Result<Response>,
) -> Result<Response, String> {
    talk(&open(rig, target, Ports::HTTP)?).map_err(text)
}

fn open_flows(rig: &Rig, target: SocketAddr, count: usize) -> Result<Vec<Flow>, String> {
    let open = || {
        (0..count)
            .map(|_| Flow::open(target))
            .collect::<Result<_, _>>()
    };
    inside(rig, open)?.map_err(text)
}

pub(super) fn inside<T: Send>(rig: &Rig, work: impl FnOnce() -> T + Send) -> Result<T, String> {
    rig.cluster().lab().in_netns("client", work).map_err(text)
}

pub(super) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
