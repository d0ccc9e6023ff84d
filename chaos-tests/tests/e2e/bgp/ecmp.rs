//! With `active=all`, a packet reaches its connection's server through any ATM (ADR-0037).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, OPEN_MAX, SETTLE_MAX, eventually, only_lines, steady_configuration, with_scheduler,
};
use chaos_tests::lab::RoutingDaemon::Bird;
use chaos_tests::lab::{
    LINES_PORT, Lab, connector, read_configuration, ready, skipped, twin, with_all_active,
    with_routing,
};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::{Fault, Nemesis, Target};
use chaos_tests::services::{EchoServer, Flow};
use conf::{HostAddr, Scheduler};

use super::wait_for_routes_to;
use crate::common::{
    assert_unbroken, counter_total, ensure, exec, lacks_ipv6, retry, retry_atmctl, slow_tests,
    wait_for_flow,
};

const ATMS: [&str; 3] = ["atm1", "atm2", "atm3"];
const SERVERS: [&str; 3] = ["serv1", "serv2", "serv3"];
const ECHO_PORT: u16 = 7007;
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

struct Rig {
    _echoes: Vec<EchoServer>,
    cluster: Cluster,
    /// Whether the ATMs and servers share an Ethernet segment. If so, the test sets the router's
    /// routes itself.
    is_direct: bool,
}

impl Rig {
    fn start(setup: Setup, scheduler: Scheduler) -> Option<Self> {
        if !ready() || Bird.require().map_err(skipped).is_err() || lacks_ipv6() {
            return None;
        }
        let text = only_lines(&steady_configuration(3, 3).unwrap()).unwrap();
        let echo = format!("Service echo udp:{ECHO_PORT} none\nEndServices");
        let text = text
            .replace("EndServices", &echo)
            .replace(" lines/", " echo/1 lines/");
        let text = with_scheduler(&text, scheduler).unwrap();
        let is_direct = setup != Setup::Tunnel;
        let builder = if is_direct {
            let text = text.replace(" tunnel", " direct");
            let mut config = read_configuration("generated", &text).unwrap();
            if setup == Setup::Direct6 {
                let in_ipv6 = |host: u8| IpAddr::from(twin([10, 1, 0, host].into()));
                for (server, host) in config.servers.iter_mut().zip(11..=13) {
                    server.host = HostAddr::Address(in_ipv6(host));
                }
                config.virtual_hosts[0].host = HostAddr::Address(in_ipv6(100));
                config.virtual_hosts[0].addresses = vec![in_ipv6(100)];
            }
            let announce = |line: &str| match line.starts_with("VirtualHost ") {
                true => format!("{line} announce=bgp\n"),
                false => format!("{line}\n"),
            };
            let text: String = conf::print(&config).lines().map(announce).collect();
            Lab::builder()
                .client_behind_router(None)
                .conf(with_all_active(&text))
        } else {
            let text = with_all_active(&with_routing(&text).unwrap());
            Lab::builder().routed(Some(Bird)).conf(text)
        };
        let cluster = Cluster::start_with(builder).unwrap();
        let mut echoes = Vec::new();
        for (name, vip) in SERVERS.into_iter().flat_map(|name| {
            let vips = cluster.lab().virtual_addresses().into_iter();
            vips.map(move |vip| (name, vip))
        }) {
            let start = || EchoServer::start((vip, ECHO_PORT).into(), name);
            echoes.push(cluster.lab().in_netns(name, start).unwrap().unwrap());
        }
        let rig = Self {
            _echoes: echoes,
            cluster,
            is_direct,
        };
        if is_direct {
            rig.rehash();
        }
        rig.route_to(&ATMS);
        Some(rig)
    }

    fn vips(&self) -> Vec<IpAddr> {
        self.cluster.lab().virtual_addresses()
    }

    fn run(&self, host: &str, command: &str) -> String {
        exec(&self.cluster, host, &["sh", "-ec", command])
    }

    /// Returns a host's address in the family of `vip`.
    fn address(&self, host: &str, vip: IpAddr) -> IpAddr {
        let host = self.cluster.lab().host(host).unwrap();
        match vip {
            IpAddr::V4(_) => host.address().into(),
            IpAddr::V6(_) => host.address6().into(),
        }
    }

    /// Returns once the router spreads the VIPs over exactly these ATMs.
    fn route_to(&self, atms: &[&str]) {
        if !self.is_direct {
            return wait_for_routes_to(&self.cluster, atms);
        }
        for vip in self.vips() {
            for atm in atms {
                // Ping the VIP through each ATM. An ATM replies only once it has a role for that
                // address.
                let via = self.address(atm, vip);
                let ping =
                    format!("ip route replace {vip} via {via} table 7; ping -c1 -W1 {vip} || true");
                let ping = format!(
                    "ip {0} rule add to {vip} iif lo table 7; {ping}; ip {0} rule del table 7",
                    family(vip)
                );
                let replies = || self.run("router", &ping).contains(" 1 received");
                eventually("a reply from the ATM", SETTLE_MAX, replies).unwrap();
            }
            let hops = atms
                .iter()
                .map(|atm| format!(" nexthop via {}", self.address(atm, vip)));
            let hops: String = hops.collect();
            self.run(
                "router",
                &format!("ip {} route replace {vip}{hops}", family(vip)),
            );
        }
    }

    /// Moves about two thirds of the connections to another ATM.
    fn rehash(&self) {
        if !self.is_direct {
            return self.cluster.lab().rehash().unwrap();
        }
        let fields = self.run("router", "sysctl -n net.ipv4.fib_multipath_hash_fields");
        let fields = if fields.trim() == "55" { 0x13 } else { 0x37 };
        for family in ["ipv4", "ipv6"] {
            let prefix = format!("net.{family}.fib_multipath_hash");
            self.run(
                "router",
                &format!("sysctl -w {prefix}_policy=3 {prefix}_fields={fields}"),
            );
        }
    }

    /// Runs `atmctl server` on `host`, with `words` as its arguments.
    fn server(&self, host: &str, words: &str) {
        let args: Vec<_> = ["server"].into_iter().chain(words.split(' ')).collect();
        retry_atmctl(&self.cluster, host, &args);
    }

    fn open(&self, vip: IpAddr, count: usize, interval: Duration) -> Client {
        let client = self.cluster.lab().host("client").unwrap();
        let connect = connector(client.namespace(), (vip, LINES_PORT).into(), OPEN_MAX);
        let client = Client::open(Options::new(count, interval), connect).unwrap();
        assert!(client.wait_open(OPEN_MAX), "{:#?}", client.snapshot());
        client
    }

    /// Waits until new connections to both VIPs reach exactly these servers.
    fn wait_for_servers(&self, servers: &[&str]) {
        for vip in self.vips() {
            let probe = || {
                let report = assert_unbroken(self.open(vip, 20, IDLE));
                let is_done = report.servers.keys().eq(servers);
                ensure(is_done, format!("{:?}", report.servers))
            };
            retry("the servers", probe);
        }
    }

    fn flows(&self, vip: IpAddr, count: usize) -> Vec<Flow> {
        let open = || (0..count).map(|_| Flow::open(SocketAddr::new(vip, ECHO_PORT)).unwrap());
        self.cluster
            .lab()
            .in_netns("client", || open().collect())
            .unwrap()
    }
}

const fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "-4" } else { "-6" }
}

/// Katran misroutes when a server and the load balancers change together (katran#155), and MetalLB
/// resets connections at every rehash (metallb#3).
fn connections_survive(setup: Setup, scheduler: Scheduler) {
    let Some(rig) = Rig::start(setup, scheduler) else {
        return;
    };
    let (mut busy, mut idle) = (Vec::new(), Vec::new());
    let mut go_on = || {
        for vip in rig.vips() {
            busy.push(rig.open(vip, 4, BUSY));
            idle.push(rig.open(vip, 15, IDLE));
        }
        let cluster = &rig.cluster;
        thread::scope(|scope| {
            for client in &busy {
                scope.spawn(move || wait_for_flow(cluster, client));
            }
        });
    };
    rig.wait_for_servers(&SERVERS);
    go_on();
    rig.rehash();
    go_on();
    for atm in ATMS {
        // Keep rehashing, because the router may not have sent a busy connection to this ATM yet.
        let offloaded = || {
            rig.rehash();
            rig.cluster.counter(atm, "offloaded").unwrap() > 0
        };
        eventually("the fast path on every ATM", SETTLE_MAX, offloaded).unwrap();
    }
    let nemesis = Nemesis::new(&rig.cluster);
    for (victim, server) in ATMS.into_iter().zip(SERVERS) {
        let others: Vec<&str> = ATMS.into_iter().filter(|it| *it != victim).collect();
        let staying: Vec<&str> = SERVERS.into_iter().filter(|it| *it != server).collect();
        let target = Target::Host(victim.to_owned());
        let (_, mut kill) = nemesis.inject(target, Fault::KILL).unwrap();
        rig.server(others[0], &format!("weight {server} 0"));
        rig.route_to(&others);
        rig.wait_for_servers(&staying);
        go_on();
        rig.server(others[1], &format!("weight {server} 3"));
        rig.rehash();
        kill.run(&nemesis).unwrap();
        rig.route_to(&ATMS);
        rig.wait_for_servers(&SERVERS);
        go_on();
    }
    rig.rehash();
    for client in busy.into_iter().chain(idle) {
        assert_unbroken(client);
    }
    let joined = counter_total(&rig.cluster, "connection-joined");
    println!("{joined} joins since the last restarts");
    assert!(joined > 0);
}

/// Calico and Cilium lose an ICMP error that arrives at a different node from its flow
/// (calico#13667, cilium#19720). Some routers also route the first fragment differently from the
/// rest (Maglev, section 4.3).
fn errors_and_fragments_arrive_anywhere(scheduler: Scheduler) {
    let Some(rig) = Rig::start(Setup::Tunnel, scheduler) else {
        return;
    };
    rig.wait_for_servers(&SERVERS);
    rig.run(
        "router",
        "nft 'table inet parts { chain pre { type filter hook prerouting priority -150; \
         ip frag-off & 0x1fff != 0 meta mark set 7; frag frag-off != 0 meta mark set 7; }; }'",
    );
    for vip in rig.vips() {
        let mut flows = rig.flows(vip, 20);
        let mut exchange = |length| {
            let servers = flows
                .iter_mut()
                .map(|flow| flow.exchange(length, SETTLE_MAX).unwrap());
            servers.collect::<BTreeSet<_>>()
        };
        assert!(exchange(10).len() > 1);
        // Route all data to the first ATM. Route ICMP errors and non-initial fragments to the
        // second.
        let (ip, client) = (format!("ip {}", family(vip)), rig.address("client", vip));
        let (data, rest) = (rig.address("atm1", vip), rig.address("atm2", vip));
        rig.run(
            "router",
            &format!(
                "{ip} route add {vip} via {data} table 6; {ip} route add {vip} via {rest} table 7
                 {ip} rule add pref 3 to {vip} table 6
                 {ip} rule add pref 2 to {vip} fwmark 7 table 7
                 {ip} rule add pref 1 to {vip} iif lo table 7"
            ),
        );
        let count = |name| rig.cluster.counter("atm2", name).unwrap();
        let released = count("held-released");
        exchange(4000);
        assert!(count("held-released") > released, "atm2 got no fragment");

        let device = rig.run(
            "router",
            &format!("{ip} -o route get {client} | sed 's/.* dev //; s/ .*//'"),
        );
        let device = device.trim();
        rig.run(
            "router",
            &format!("{ip} route add {client} dev {device} mtu lock 1280"),
        );
        for server in exchange(1350) {
            let route = rig.run(&server, &format!("{ip} route get {client} from {vip}"));
            assert!(route.contains("mtu 1280"), "{server}: {route}");
        }
    }
}

slow_tests! {
    tunnel_connections_survive_kills_rehashes_and_server_changes:
        connections_survive(Setup::Tunnel, Scheduler::Auto);
    direct_connections_survive_kills_rehashes_and_server_changes:
        connections_survive(Setup::Direct4, Scheduler::Maglev);
    direct_ipv6_connections_survive_kills_rehashes_and_server_changes:
        connections_survive(Setup::Direct6, Scheduler::Auto);
    connections_without_homes_survive_kills_rehashes_and_server_changes:
        connections_survive(Setup::Tunnel, Scheduler::Wrr);
    errors_and_fragments_find_a_home_through_any_atm:
        errors_and_fragments_arrive_anywhere(Scheduler::Auto);
    errors_and_fragments_find_a_record_through_any_atm:
        errors_and_fragments_arrive_anywhere(Scheduler::Wrr);
}
