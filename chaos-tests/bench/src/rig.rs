//! An ATM cluster in a lab, with a route to a server through each router that is compared.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, OPEN_MAX, SETTLE_MAX, eventually, wait_until, with_heartbeats,
};
use chaos_tests::injectors::Injectors;
use chaos_tests::lab::{
    ATMD, CLIENT_ROUTER_NAME, Lab, PortKind, RoutingDaemon, bridge_port, program,
};
use trust::Authority;

use crate::Result;
use crate::performance::clients;
use crate::performance::sockets::Services;

/// A path from the client to a server.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    pub(crate) name: &'static str,
    /// The address that the client connects to.
    pub(crate) address: Ipv4Addr,
    /// The host that receives the client's frames, or `None` for the active ATM.
    pub(crate) next_hop: Option<&'static str>,
    pub(crate) server: &'static str,
    /// Gives each client in turn an address, in place of `address`.
    pub(crate) spread: Option<fn(u32) -> Ipv4Addr>,
    pub(crate) traffic: Traffic,
}

/// What the clients of a [`Route`] do in a loop.
#[derive(Clone, Copy)]
pub(crate) enum Traffic {
    /// Short connections, each from a [`new_client`].
    Connections,
    /// Short connections, each from a [`reused_client`].
    ReusedPorts,
    /// One datagram and its reply, each from a [`new_client`].
    Queries,
}

impl Route {
    /// Returns the same route with another name for its row.
    pub(crate) const fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    pub(crate) const fn with(self, traffic: Traffic) -> Self {
        Self { traffic, ..self }
    }
}

const fn route(
    name: &'static str,
    last: u8,
    next_hop: Option<&'static str>,
    server: &'static str,
) -> Route {
    let address = Ipv4Addr::new(10, 1, 0, last);
    Route {
        name,
        address,
        spread: None,
        traffic: Traffic::Connections,
        next_hop,
        server,
    }
}

pub(crate) const TUNNEL: Route = route("tunnel", 101, None, "serv1");
pub(crate) const DIRECT: Route = route("direct", 102, None, "serv2");
pub(crate) const NAT: Route = route("nat", 103, None, "serv3");
pub(crate) const BRIDGE: Route = route("no router", 12, Some("serv2"), "serv2");
pub(crate) const NFTABLES: Route = route("nftables", 111, Some("peer"), "backend");
pub(crate) const HAPROXY: Route = route("HAProxy", 112, Some("proxy"), "serv2");
pub(crate) const ROUTING: Route = route("routing", 113, Some("router2"), "serv2");
pub(crate) const IPVS: Route = route("IPVS", 114, Some("director"), "serv1");

pub(crate) const ECMP: Route = route("ECMP", 100, Some(CLIENT_ROUTER_NAME), "serv1");
pub(crate) const ECMP_SERVERS: [&str; 4] = ["serv1", "serv2", "serv3", "serv4"];

/// The configuration for a routed lab, in which the ATMs' addresses are 10.1.N.1.
const ECMP_CONF: &str = "
Services
  Service streams tcp:5001-5004 none {options}
  Service discard udp:9 none {options}
EndServices
Servers
  Server serv1 10.1.11.1 tunnel
  Server serv2 10.1.12.1 tunnel
  Server serv3 10.1.13.1 tunnel
  Server serv4 10.1.14.1 tunnel
EndServers
AtmPool ATMs
{atms}
EndAtmPool
ServerPool pool
  AddServer serv1 streams/1 discard/1
  AddServer serv2 streams/1 discard/1
  AddServer serv3 streams/1 discard/1
  AddServer serv4 streams/1 discard/1
  CheckServerFrequency 30
  CheckServerTimeout 10
  CheckPortFrequency 30
EndServerPool
VirtualHost vip announce=bgp active=all
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool pool
EndVirtualHost
";

const CONF: &str = "
NAT
  Subnet 192.168.7.0/24
  Gateway 192.168.7.1
EndNAT
Services
  Service streams tcp:5001-5004 none {options}
  Service echo udp:7 none {options}
  Service queries udp:53 none {options}
  Service discard udp:9 none {options}
EndServices
Servers
  Server serv1 10.1.0.11 tunnel
  Server serv2 10.1.0.12 direct
  Server serv3 192.168.7.13 nat {nat}
EndServers
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  AddAtm 10.1.0.3
  HeartBeatDelay {heartbeat}ms
  MaxLostHeartbeats {lost}
  {pool}
EndAtmPool
";

/// A configuration template in which `N` stands for a server's number.
const POOL: &str = "
ServerPool poolN
  AddServer servN streams/1 echo/1 queries/1 discard/1
  CheckServerFrequency 30
  CheckServerTimeout 10
  CheckPortFrequency 30
EndServerPool
VirtualHost vipN
  Address 10.1.0.10N
  AddAtmPool ATMs
  AddServerPool poolN
EndVirtualHost
";

const FORWARD: &str = "sysctl -q net.ipv4.ip_forward=1 \
    net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0";

/// Sets up NAT with nftables at its cheapest: it translates only the destination, as `nat` does,
/// and verifies no checksums.
const PEER: &str = "
ip address add 10.1.0.111/24 dev eth0
nft 'table ip bench {
  chain in { type nat hook prerouting priority -100; ip daddr 10.1.0.111 dnat to {backend}; }
}'
sysctl -q net.netfilter.nf_conntrack_checksum=0";

const HAPROXY_CONF: &str = "
global
  maxconn 1000
listen bench
  mode tcp
  timeout connect 5s
  timeout client 30s
  timeout server 30s
  option splice-auto
  bind :5001-5004 shards by-thread
  server serv2 10.1.0.12
";

/// Drops the generated datagrams and SYNs at the server's interface, whether or not they are
/// encapsulated.
const DISCARD: &str = "nft 'table netdev bench { chain in {
  type filter hook ingress device eth0 priority -600
  ip protocol . ip length { udp . 47, tcp . 44, 4 . 64, 4 . 67, 4 . 112 } drop
}; }'";

/// Disables TIME_WAIT, so that no measurement inherits sockets from an earlier one. The long FIN
/// timeout keeps FIN_WAIT2 sockets out of the TIME_WAIT table, so that the client's FIN is still
/// acknowledged.
const NO_TIME_WAIT: &str = "sysctl -q net.ipv4.tcp_max_tw_buckets=0 net.ipv4.tcp_fin_timeout=120";

/// The clients' addresses. The host `client` is their router, so they need no neighbour entries.
const CLIENTS: &str = "10.64.0.0/16";

/// Decapsulates in BPF if the kernel has no IPIP. Otherwise the server's atmd would do it in user
/// space, on the CPUs that are being measured.
const DECAPSULATE: &str = "ip link add probe type ipip local 10.1.0.11 && exec ip link delete probe
clang-14 -target bpfel -O2 -idirafter /usr/include/$(gcc -print-multiarch) -c decapsulate.bpf.c
tc qdisc add dev eth0 clsact
tc filter add dev eth0 ingress bpf direct-action object-file decapsulate.bpf.o section classifier";

/// The `atmd.toml` line that forces every packet through user space.
pub(crate) const NO_OFFLOAD: &str = "offload = \"off\"\n";

/// The option that gives every connection of a service a note.
pub(crate) const WRR: &str = "scheduler=wrr";

#[derive(Clone, Copy)]
pub(crate) struct Setup<'a> {
    pub(crate) heartbeat_ms: u64,
    /// `MaxLostHeartbeats`.
    pub(crate) lost: u32,
    /// Extra lines for `atmd.toml`.
    pub(crate) toml: &'a str,
    /// The options of every service.
    pub(crate) options: &'a str,
    /// The options of the `nat` server.
    pub(crate) nat: &'a str,
    /// Extra lines for `AtmPool`.
    pub(crate) pool: &'a str,
    /// Extra blocks for `clusterserver.conf`.
    pub(crate) conf: &'a str,
    pub(crate) port: PortKind,
    pub(crate) tls: bool,
    /// Starts the daemons so that their disks can be slowed down.
    pub(crate) faulty_disk: bool,
    /// Builds every [`Route`] and turns the observer off. If false, uses the standard test lab.
    pub(crate) routes: bool,
}

impl Setup<'_> {
    /// The default settings, with keys.
    pub(crate) const DEFAULT: Self = Self {
        heartbeat_ms: 200,
        lost: 5,
        toml: "",
        options: "",
        nat: "",
        pool: "",
        conf: "",
        port: PortKind::Ring,
        tls: true,
        faulty_disk: false,
        routes: true,
    };

    /// Has capacity for a million connections, and fails over after 300 ms.
    pub(crate) const LARGE: Self = Self {
        heartbeat_ms: 100,
        lost: 3,
        pool: "NumConnections 1200000\n  ConnectionTimeout 15m",
        ..Self::DEFAULT
    };
}

pub(crate) struct Rig {
    _services: Option<Services>,
    pub(crate) cluster: Cluster,
    first_epoch: u64,
}

impl Rig {
    pub(crate) fn with_offload(offload: &str, setup: Setup<'_>) -> Self {
        Self::start(Setup {
            toml: &format!("offload = \"{offload}\"\n"),
            ..setup
        })
    }

    pub(crate) fn start(setup: Setup<'_>) -> Self {
        Self::try_start(setup).unwrap()
    }

    pub(crate) fn try_start(setup: Setup<'_>) -> Result<Self> {
        let mut lab = Lab::builder().settings(setup.toml).port(setup.port);
        if setup.routes {
            let conf = CONF
                .replace("{heartbeat}", &setup.heartbeat_ms.to_string())
                .replace("{lost}", &setup.lost.to_string())
                .replace("{options}", setup.options)
                .replace("{nat}", setup.nat)
                .replace("{pool}", setup.pool);
            let pools = ["1", "2", "3"].map(|n| POOL.replace('N', n)).concat();
            lab = lab.conf(conf + &pools + setup.conf);
            lab = lab
                .further_host("peer")
                .further_host("proxy")
                .further_host("router2")
                .further_host("director")
                .further_host(NFTABLES.server);
        } else {
            let heartbeat = Duration::from_millis(setup.heartbeat_ms);
            lab = lab.conf(with_heartbeats(3, 3, heartbeat, setup.lost)?);
        }
        let injectors = Injectors {
            faulty_disk: setup.faulty_disk,
            ..Injectors::default()
        };
        let cluster = Cluster::start_running(lab, &program(ATMD)?, &[], &injectors, |lab| {
            if setup.routes {
                build_routes(lab, setup.toml.contains("xdp"));
            }
            match setup.tls {
                true => lab.give_keys(&Authority::create().unwrap()),
                false => Ok(()),
            }
        })?
        .unchecked();
        let _services = setup.routes.then(|| Services::start(cluster.lab()));
        let status = cluster.active()?.1;
        let rig = Self {
            _services,
            cluster,
            first_epoch: status.epoch,
        };
        if setup.routes {
            let notices = status.notices;
            assert!(!notices.concat().contains("offload"), "{notices:?}");
            for route in [TUNNEL, DIRECT, NAT, NFTABLES, HAPROXY, ROUTING] {
                rig.wait_for(route)?;
            }
        }
        Ok(rig)
    }

    /// Starts `atms` ATMs that all forward [`ECMP`], with keys and the default settings. `options`
    /// is added to each service.
    pub(crate) fn behind_ecmp(atms: u8, options: &str) -> Result<Self> {
        let lines: Vec<_> = (1..=atms)
            .map(|it| format!("  AddAtm 10.1.{it}.1"))
            .collect();
        let conf = ECMP_CONF
            .replace("{options}", options)
            .replace("{atms}", &lines.join("\n"));
        let lab = Lab::builder().routed(Some(RoutingDaemon::Bird)).conf(conf);
        let cluster = Cluster::start_prepared(lab, |lab| {
            prepare_routed(lab);
            lab.give_keys(&Authority::create().unwrap())
        })?
        .unchecked();
        let rig = Self {
            _services: Some(Services::start(cluster.lab())),
            first_epoch: cluster.active()?.1.epoch,
            cluster,
        };
        let hops = || rig.lab().next_hops(ECMP.address.into()).unwrap().len();
        eventually("a route to each ATM", SETTLE_MAX, || {
            hops() == usize::from(atms)
        })?;
        rig.wait_for(ECMP)?;
        Ok(rig)
    }

    /// Waits until a client can connect by `route`.
    pub(crate) fn wait_for(&self, route: Route) -> Result<()> {
        let visit = || self.lab().in_netns("client", || clients::visit(route));
        wait_until(route.name, OPEN_MAX, || {
            visit().unwrap().map_err(|it| it.to_string())
        })?;
        Ok(())
    }

    pub(crate) fn lab(&self) -> &Lab {
        self.cluster.lab()
    }

    /// Returns a counter of the active ATM.
    pub(crate) fn counter(&self, name: &str) -> f64 {
        self.cluster.counter(&self.active(), name).unwrap() as f64
    }

    /// Returns the sum of a counter over all ATMs.
    pub(crate) fn counter_of_all(&self, name: &str) -> f64 {
        let atms = self.cluster.atms().into_iter();
        atms.map(|atm| self.cluster.counter(&atm, name).unwrap() as f64)
            .sum()
    }

    pub(crate) fn active(&self) -> String {
        self.cluster.active().unwrap().0
    }

    pub(crate) fn failovers(&self) -> u64 {
        self.cluster.active().unwrap().1.epoch - self.first_epoch
    }

    /// Panics if a failover has spoiled the measurements.
    pub(crate) fn assert_no_failover(&self) {
        assert_eq!(self.failovers(), 0, "the load caused a failover");
    }
}

/// Returns an address and port in [`CLIENTS`] that this program has not used yet.
pub(crate) fn new_client() -> SocketAddrV4 {
    static USED: AtomicU32 = AtomicU32::new(0);
    let number = USED.fetch_add(1, Relaxed);
    // The moduli are coprime, so an address and port pair repeats only after four billion calls.
    let address = Ipv4Addr::new(10, 64, 0, 1).to_bits() + number % 65_521;
    let port = u16::try_from(1024 + number % 64_000).unwrap();
    SocketAddrV4::new(address.into(), port)
}

/// Returns the next of 4,096 ports at one address, as a busy proxy would use them.
pub(crate) fn reused_client() -> SocketAddrV4 {
    static USED: AtomicU32 = AtomicU32::new(0);
    let port = u16::try_from(1024 + USED.fetch_add(1, Relaxed) % 4096).unwrap();
    SocketAddrV4::new(Ipv4Addr::new(10, 64, 255, 254), port)
}

/// Starts HAProxy on every address of `host`.
pub(crate) fn start_haproxy(lab: &Lab, host: &str) {
    let host = lab.host(host).unwrap();
    let conf = host.dir().join("haproxy.cfg");
    fs::write(&conf, HAPROXY_CONF).unwrap();
    let haproxy = ["haproxy", "-db", "-f", conf.to_str().unwrap()];
    host.spawn("haproxy", haproxy, &[]).unwrap();
}

/// Runs a shell script on a host.
pub(crate) fn run_script(lab: &Lab, host: &str, script: &str) {
    lab.host(host)
        .unwrap()
        .capture_stdout(["sh", "-ec", script])
        .unwrap();
}

fn prepare_routed(lab: &Lab) {
    let switch = format!("ip netns exec {}", lab.record().switch());
    let observer = "nft 'table netdev mirror; delete table netdev mirror'";
    let unfiltered = "sysctl -qe net.bridge.bridge-nf-call-iptables=0";
    run_script(
        lab,
        "client",
        &format!("{switch} {observer}; {switch} {unfiltered}"),
    );
    run_script(
        lab,
        "client",
        &format!("{NO_TIME_WAIT}\nip route add local {CLIENTS} dev lo"),
    );
    let client = lab.host("client").unwrap().address();
    run_script(
        lab,
        CLIENT_ROUTER_NAME,
        &format!("ip route add {CLIENTS} via {client}"),
    );
    for server in ECMP_SERVERS {
        decapsulate_in_kernel(lab, server);
        run_script(lab, server, &format!("{NO_TIME_WAIT}\n{DISCARD}"));
    }
}

fn decapsulate_in_kernel(lab: &Lab, server: &str) {
    let source = include_str!("decapsulate.bpf.c");
    fs::write(lab.dir().join("decapsulate.bpf.c"), source).unwrap();
    run_script(
        lab,
        server,
        &format!("cd '{}'; {DECAPSULATE}", lab.dir().display()),
    );
}

fn build_routes(lab: &Lab, has_xdp: bool) {
    let run = |host, script: &str| run_script(lab, host, script);
    let switch = format!("ip netns exec {}", lab.record().switch());
    let on_switch = |command: &str| run("client", &format!("{switch} {command}"));
    // Disable the observer's mirroring, which would slow down only the ATMs.
    on_switch("nft delete table netdev mirror");
    on_switch("sysctl -qe net.bridge.bridge-nf-call-iptables=0");
    for atm in ["atm1", "atm2", "atm3"].iter().filter(|_| has_xdp) {
        // A veth accepts frames from XDP only in polling mode, and enabling GRO turns that mode on.
        on_switch(&format!("ethtool -K {} gro on", bridge_port(atm)));
    }
    let [client, peer, backend] =
        ["client", "peer", NFTABLES.server].map(|name| lab.host(name).unwrap().address());
    for host in lab.hosts() {
        let route = match host.name() {
            "client" => format!("ip route add local {CLIENTS} dev lo"),
            // This server's default route goes through the active ATM.
            "serv3" => String::new(),
            "backend" => {
                format!("for to in {CLIENTS} {client}; do ip route add $to via {peer}; done")
            }
            _ => format!("ip route add {CLIENTS} via {client}"),
        };
        run_script(lab, host.name(), &format!("{NO_TIME_WAIT}\n{route}"));
    }
    let (router, routed) = (lab.host("router2").unwrap().address(), ROUTING.address);
    run("client", &format!("ip route add {routed} via {router}"));
    run(
        "router2",
        &format!("{FORWARD}; ip route add {routed} via 10.1.0.12"),
    );
    decapsulate_in_kernel(lab, "serv1");
    for server in ["serv1", "serv2", "serv3", NFTABLES.server] {
        run(server, DISCARD);
    }
    run("serv2", &format!("ip address add {routed} dev lo"));
    let translate = PEER.replace("{backend}", &backend.to_string());
    run("peer", &format!("{FORWARD}{translate}"));
    run("proxy", "ip address add 10.1.0.112/24 dev eth0");
    start_haproxy(lab, "proxy");
}
