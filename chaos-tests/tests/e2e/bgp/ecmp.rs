//! With `active=all`, a packet reaches its connection's server through any ATM (ADR-0037).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::LINES_PORT;
use chaos_tests::lab::RoutingDaemon::Bird;
use chaos_tests::lab::{twin, with_all_active};
use chaos_tests::nemesis::Fault;
use chaos_tests::services::Flow;
use checkers::Checker;
use conf::{HostAddr, Scheduler};
use proto::admin::v1::assessment::Level;

use super::wait_for_routes_to;
use crate::common::{assert_unbroken, ensure, retry, slow_tests, wait, with_host_option};
use crate::fixture::{ECHO_PORT, Spec, TestCluster};

const ATMS: [&str; 3] = ["atm1", "atm2", "atm3"];
const SERVERS: [&str; 3] = ["serv1", "serv2", "serv3"];

const BUSY: Duration = Duration::from_millis(200);
/// The interval between lines on an idle connection. It is longer than a round of faults.
const IDLE: Duration = Duration::from_mins(1);

/// A test's network layout. With `direct`, the servers' addresses must have the same IP version as
/// the VIP.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Tunnel,
    Direct4,
    Direct6,
}

fn start(setup: Setup, scheduler: Scheduler) -> Option<TestCluster> {
    let spec = Spec::healthy(3, 3).echo().scheduler(scheduler);
    let spec = match setup {
        Setup::Tunnel => spec.routed(Bird),
        Setup::Direct4 => direct(spec),
        Setup::Direct6 => direct(spec.edit(use_ipv6)),
    };
    let cluster = spec.map(with_all_active).try_start()?;
    if is_direct(&cluster) {
        // All ATMs forward on one Ethernet, as they should.
        cluster.waive(Checker::SingleOwner);
        rehash(&cluster);
    }
    route_to(&cluster, &ATMS);
    Some(cluster)
}

fn direct(spec: Spec) -> Spec {
    let spec = spec.replace(" tunnel", " direct");
    spec.map(|text| with_host_option(text, "announce=bgp"))
        .lab(|lab| lab.client_behind_router(None))
}

fn use_ipv6(config: &mut conf::Config) {
    let in_ipv6 = |host: u8| IpAddr::from(twin([10, 1, 0, host].into()));
    for (server, host) in config.servers.iter_mut().zip(11..=13) {
        server.host = HostAddr::Address(in_ipv6(host));
    }
    config.virtual_hosts[0].host = HostAddr::Address(in_ipv6(100));
    config.virtual_hosts[0].addresses = vec![in_ipv6(100)];
}

/// Returns whether the ATMs and servers share an Ethernet. The test then sets the routes itself.
fn is_direct(cluster: &TestCluster) -> bool {
    cluster.lab().record().central_router().is_none()
}

/// Returns a host's address in the family of `vip`.
fn address(cluster: &TestCluster, host: &str, vip: IpAddr) -> IpAddr {
    let host = cluster.host(host);
    match vip {
        IpAddr::V4(_) => host.address().into(),
        IpAddr::V6(_) => host.address6().into(),
    }
}

/// Returns once the router spreads the VIPs over exactly these ATMs.
fn route_to(cluster: &TestCluster, atms: &[&str]) {
    if !is_direct(cluster) {
        return wait_for_routes_to(cluster, atms);
    }
    for vip in cluster.lab().virtual_addresses() {
        for atm in atms {
            // Ping the VIP through each ATM. An ATM replies only once it has a role for that
            // address.
            let via = address(cluster, atm, vip);
            let ping =
                format!("ip route replace {vip} via {via} table 7; ping -c1 -W1 {vip} || true");
            let ping = format!(
                "ip {0} rule add to {vip} iif lo table 7; {ping}; ip {0} rule del table 7",
                family(vip)
            );
            let replies = || cluster.shell("router", &ping).contains(" 1 received");
            wait("a reply from the ATM", replies);
        }
        let hops = atms
            .iter()
            .map(|atm| format!(" nexthop via {}", address(cluster, atm, vip)));
        let hops: String = hops.collect();
        cluster.shell(
            "router",
            &format!("ip {} route replace {vip}{hops}", family(vip)),
        );
    }
}

/// Moves about two thirds of the connections to another ATM.
fn rehash(cluster: &TestCluster) {
    if !is_direct(cluster) {
        return cluster.lab().rehash().unwrap();
    }
    let fields = cluster.shell("router", "sysctl -n net.ipv4.fib_multipath_hash_fields");
    let fields = if fields.trim() == "55" { 0x13 } else { 0x37 };
    for family in ["ipv4", "ipv6"] {
        let prefix = format!("net.{family}.fib_multipath_hash");
        cluster.shell(
            "router",
            &format!("sysctl -w {prefix}_policy=3 {prefix}_fields={fields}"),
        );
    }
}

/// Waits until new connections to both VIPs reach exactly these servers.
fn wait_for_servers(cluster: &TestCluster, servers: &[&str]) {
    for vip in cluster.lab().virtual_addresses() {
        let probe = || {
            let report = assert_unbroken(cluster.open("client", vip, 20, IDLE));
            let is_done = report.servers.keys().eq(servers);
            ensure(is_done, format!("{:?}", report.servers))
        };
        retry("the servers", probe);
    }
}

fn flows(cluster: &TestCluster, vip: IpAddr, count: usize) -> Vec<Flow> {
    let open = || (0..count).map(|_| Flow::open(SocketAddr::new(vip, ECHO_PORT)).unwrap());
    cluster.inside("client", || open().collect())
}

const fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "-4" } else { "-6" }
}

/// Katran misroutes when a server and the load balancers change together (katran#155), and MetalLB
/// resets connections at every rehash (metallb#3).
fn connections_survive(setup: Setup, scheduler: Scheduler) {
    let Some(cluster) = start(setup, scheduler) else {
        return;
    };
    let (mut busy, mut idle) = (Vec::new(), Vec::new());
    let mut go_on = || {
        for vip in cluster.lab().virtual_addresses() {
            busy.push(cluster.open("client", vip, 4, BUSY));
            idle.push(cluster.open("client", vip, 15, IDLE));
        }
        let cluster = &cluster;
        thread::scope(|scope| {
            for client in &busy {
                scope.spawn(move || cluster.wait_for_flow(client));
            }
        });
    };
    wait_for_servers(&cluster, &SERVERS);
    go_on();
    rehash(&cluster);
    go_on();
    for atm in ATMS {
        // Keep rehashing, because the router may not have sent a busy connection to this ATM yet.
        let offloaded = || {
            rehash(&cluster);
            cluster.counter(atm, "offloaded") > 0
        };
        wait("the fast path on every ATM", offloaded);
    }
    for (victim, server) in ATMS.into_iter().zip(SERVERS) {
        let others: Vec<&str> = ATMS.into_iter().filter(|it| *it != victim).collect();
        let staying: Vec<&str> = SERVERS.into_iter().filter(|it| *it != server).collect();
        let kill = cluster.begin(Fault::KILL, victim);
        cluster.retry_atmctl(others[0], &["server", "weight", server, "0"]);
        route_to(&cluster, &others);
        wait_for_servers(&cluster, &staying);
        go_on();
        cluster.retry_atmctl(others[1], &["server", "weight", server, "3"]);
        rehash(&cluster);
        kill.end();
        route_to(&cluster, &ATMS);
        wait_for_servers(&cluster, &SERVERS);
        go_on();
    }
    rehash(&cluster);
    for client in busy.into_iter().chain(idle) {
        assert_unbroken(client);
    }
    let joined = cluster.counter_total("connection-joined");
    println!("{joined} joins since the last restarts");
    assert!(joined > 0);
}

/// Calico and Cilium lose an ICMP error that arrives at a different node from its flow
/// (calico#13667, cilium#19720). Some routers also route the first fragment differently from the
/// rest (Maglev, section 4.3).
fn errors_and_fragments_arrive_anywhere(scheduler: Scheduler) {
    let Some(cluster) = start(Setup::Tunnel, scheduler) else {
        return;
    };
    wait_for_servers(&cluster, &SERVERS);
    cluster.shell(
        "router",
        "nft 'table inet parts { chain pre { type filter hook prerouting priority -150; \
         ip frag-off & 0x1fff != 0 meta mark set 7; frag frag-off != 0 meta mark set 7; }; }'",
    );
    for vip in cluster.lab().virtual_addresses() {
        let mut flows = flows(&cluster, vip, 20);
        let mut exchange = |length| {
            let servers = flows
                .iter_mut()
                .map(|flow| flow.exchange(length, SETTLE_MAX).unwrap());
            servers.collect::<BTreeSet<_>>()
        };
        assert!(exchange(10).len() > 1);
        // Route all data to the first ATM. Route ICMP errors and non-initial fragments to the
        // second.
        let (ip, client) = (
            format!("ip {}", family(vip)),
            address(&cluster, "client", vip),
        );
        let (data, rest) = (
            address(&cluster, "atm1", vip),
            address(&cluster, "atm2", vip),
        );
        cluster.shell(
            "router",
            &format!(
                "{ip} route add {vip} via {data} table 6; {ip} route add {vip} via {rest} table 7
                 {ip} rule add pref 3 to {vip} table 6
                 {ip} rule add pref 2 to {vip} fwmark 7 table 7
                 {ip} rule add pref 1 to {vip} iif lo table 7"
            ),
        );
        let count = |name| cluster.counter("atm2", name);
        let released = count("held-released");
        exchange(4000);
        assert!(count("held-released") > released, "atm2 got no fragment");

        let device = cluster.shell(
            "router",
            &format!("{ip} -o route get {client} | sed 's/.* dev //; s/ .*//'"),
        );
        let device = device.trim();
        cluster.shell(
            "router",
            &format!("{ip} route add {client} dev {device} mtu lock 1280"),
        );
        for server in exchange(1350) {
            let route = cluster.shell(&server, &format!("{ip} route get {client} from {vip}"));
            assert!(route.contains("mtu 1280"), "{server}: {route}");
        }
    }
}

/// The router sends a banned client to atm2, and all other clients and all probes to atm1.
fn a_banned_client_raises_no_alarm() {
    let Some(cluster) = start(Setup::Tunnel, Scheduler::Auto) else {
        return;
    };
    // No probe can verify the UDP service.
    cluster.put_in_force(&with_host_option(&cluster.text, "verify=possible"));
    cluster.wait_until_ok("atm1");
    let vip = IpAddr::from(cluster.vip());
    let [client, atm1, atm2] = ["client", "atm1", "atm2"].map(|it| address(&cluster, it, vip));
    cluster.shell(
        "router",
        &format!(
            "ip route add {vip} via {atm1} table 6; ip route add {vip} via {atm2} table 7
             ip rule add pref 2 to {vip} table 6; ip rule add pref 1 from {client} to {vip} table 7"
        ),
    );
    cluster.filter(&SERVERS, "input", &format!("ip saddr {client} drop"));
    let to = SocketAddr::new(vip, LINES_PORT);
    let connect = |host, time| cluster.inside(host, || TcpStream::connect_timeout(&to, time));
    for _ in 0..40 {
        connect("client", Duration::from_millis(300)).unwrap_err();
        connect("router", SETTLE_MAX).unwrap();
        let assessment = cluster.status("atm1").assessment.unwrap();
        assert_eq!(assessment.level(), Level::Ok, "{assessment:?}");
    }
}

slow_tests! {
    unanswered_syns_at_one_atm_change_no_status: a_banned_client_raises_no_alarm();
    tunnel_connections_survive_kills_rehashes_and_server_changes:
        connections_survive(Setup::Tunnel, Scheduler::Auto);
    direct_connections_survive_kills_rehashes_and_server_changes:
        connections_survive(Setup::Direct4, Scheduler::Maglev);
    direct_ipv6_connections_survive_kills_rehashes_and_server_changes:
        connections_survive(Setup::Direct6, Scheduler::Auto);
    connections_without_hashing_survive_kills_rehashes_and_server_changes:
        connections_survive(Setup::Tunnel, Scheduler::Wrr);
    errors_and_fragments_find_a_hashed_server_through_any_atm:
        errors_and_fragments_arrive_anywhere(Scheduler::Auto);
    errors_and_fragments_find_a_record_through_any_atm:
        errors_and_fragments_arrive_anywhere(Scheduler::Wrr);
}
