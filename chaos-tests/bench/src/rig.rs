//! An ATM cluster in a lab, with a route to a server through each router that is compared.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use chaos_tests::cluster::{Cluster, OPEN_MAX, wait_until, with_heartbeats};
use chaos_tests::lab::{ATMD, Lab, PortKind, bridge_port, program};
use trust::Authority;

use crate::Result;
use crate::performance::sockets::{self, Services};

/// A path from the client to a server.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    pub(crate) name: &'static str,
    /// The address that the client connects to.
    pub(crate) address: Ipv4Addr,
    /// The host that receives the client's frames, or `None` for the active ATM.
    pub(crate) next_hop: Option<&'static str>,
    pub(crate) server: &'static str,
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
        next_hop,
        server,
    }
}

pub(crate) const TUNNEL: Route = route("tunnel", 101, None, "serv1");
pub(crate) const DIRECT: Route = route("direct", 102, None, "serv2");
pub(crate) const NAT: Route = route("nat", 103, None, "serv3");
pub(crate) const BRIDGE: Route = route("no router", 12, Some("serv2"), "serv2");
pub(crate) const NFTABLES: Route = route("nftables", 111, Some("peer"), "serv2");
pub(crate) const HAPROXY: Route = route("HAProxy", 112, Some("peer"), "serv2");
pub(crate) const ROUTING: Route = route("routing", 113, Some("router2"), "serv2");
pub(crate) const IPVS: Route = route("IPVS", 114, Some("director"), "serv1");

const CONF: &str = "
NAT
  Subnet 192.168.7.0/24
  Gateway 192.168.7.1
EndNAT
Services
  Service streams tcp:5001-5004 none
  Service echo udp:7 none
  Service discard udp:9 none scheduler=wrr
EndServices
Servers
  Server serv1 10.1.0.11 tunnel
  Server serv2 10.1.0.12 direct
  Server serv3 192.168.7.13 nat
EndServers
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  AddAtm 10.1.0.3
  HeartBeatDelay {heartbeat}ms
  MaxLostHeartbeats {lost}
  NumConnections 1200000
  ConnectionTimeout 15m
EndAtmPool
";

/// `N` stands for the number of a server.
const POOL: &str = "
ServerPool poolN
  AddServer servN streams/1 echo/1 discard/1
  CheckServerFrequency 30
EndServerPool
VirtualHost vipN
  Address 10.1.0.10N
  AddAtmPool ATMs
  AddServerPool poolN
EndVirtualHost
";

const FORWARD: &str = "sysctl -q net.ipv4.ip_forward=1 \
    net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0";

const PEER: &str = "
ip address add 10.1.0.111/24 dev eth0
ip address add 10.1.0.112/24 dev eth0
nft 'table ip bench {
  chain raw { type filter hook prerouting priority -300; ip daddr 10.1.0.112 notrack; }
  chain own { type filter hook output priority -300; notrack; }
  chain in { type nat hook prerouting priority -100; ip daddr 10.1.0.111 dnat to 10.1.0.12; }
  chain out { type nat hook postrouting priority 100; meta l4proto tcp snat to 10.1.0.111; }
}'";

const HAPROXY_CONF: &str = "
global
  maxconn 1000
listen bench
  mode tcp
  timeout connect 5s
  timeout client 30s
  timeout server 30s
  bind 10.1.0.112:5001-5004
  server serv2 10.1.0.12 source 10.1.0.112
";

/// Drops the small packets at the server's interface, whether or not they are encapsulated.
const DISCARD: &str = "nft 'table netdev bench { chain in {
  type filter hook ingress device eth0 priority -600; ip length { 47, 67, 112 } drop
}; }'";

/// Decapsulates in BPF if the kernel has no IPIP. Otherwise the server's atmd would do it in user
/// space, on the CPUs that are being measured.
const DECAPSULATE: &str = "ip link add probe type ipip local 10.1.0.11 && exec ip link delete probe
clang-14 -target bpfel -O2 -idirafter /usr/include/$(gcc -print-multiarch) -c decapsulate.bpf.c
tc qdisc add dev eth0 clsact
tc filter add dev eth0 ingress bpf direct-action object-file decapsulate.bpf.o section classifier";

/// The lines of `atmd.toml` that short heartbeats need.
pub(crate) const REALTIME: &str = "realtime = 20\nlock_memory = true\n";

#[derive(Clone, Copy)]
pub(crate) struct Setup<'a> {
    pub(crate) heartbeat_ms: u64,
    /// `MaxLostHeartbeats`.
    pub(crate) lost: u32,
    /// Further lines of `atmd.toml`.
    pub(crate) toml: &'a str,
    pub(crate) port: PortKind,
    pub(crate) tls: bool,
    /// The program that runs as atmd.
    pub(crate) daemon: &'a str,
    /// Builds every [`Route`] and turns the observer off. If false, the lab is that of the tests.
    pub(crate) routes: bool,
}

impl Setup<'_> {
    pub(crate) const DEFAULT: Self = Self {
        heartbeat_ms: 100,
        lost: 3,
        toml: "",
        port: PortKind::Ring,
        tls: true,
        daemon: ATMD,
        routes: true,
    };
}

pub(crate) struct Rig {
    _services: Option<Services>,
    pub(crate) cluster: Cluster,
}

impl Rig {
    pub(crate) fn with_offload(offload: &str) -> Self {
        Self::start(Setup {
            toml: &format!("offload = \"{offload}\"\n"),
            ..Setup::DEFAULT
        })
    }

    pub(crate) fn start(setup: Setup<'_>) -> Self {
        Self::try_start(setup).unwrap()
    }

    pub(crate) fn try_start(setup: Setup<'_>) -> Result<Self> {
        let mut lab = Lab::builder().settings(setup.toml).port(setup.port);
        if setup.routes {
            let conf = CONF.replace("{heartbeat}", &setup.heartbeat_ms.to_string());
            let pools = ["1", "2", "3"].map(|n| POOL.replace('N', n)).concat();
            lab = lab.conf(conf.replace("{lost}", &setup.lost.to_string()) + &pools);
            lab = lab
                .further_host("peer")
                .further_host("router2")
                .further_host("director");
        } else {
            let heartbeat = Duration::from_millis(setup.heartbeat_ms);
            lab = lab.conf(with_heartbeats(3, 3, heartbeat, setup.lost)?);
        }
        let cluster = Cluster::start_prepared_running(lab, &program(setup.daemon)?, |lab| {
            if setup.routes {
                build_routes(lab, setup.toml.contains("xdp"));
            }
            match setup.tls {
                true => lab.give_keys(&Authority::create().unwrap()),
                false => Ok(()),
            }
        })?;
        let _services = setup.routes.then(|| Services::start(cluster.lab()));
        if setup.routes {
            let notices = cluster.active()?.1.notices;
            assert!(!notices.concat().contains("offload"), "{notices:?}");
            for route in [TUNNEL, DIRECT, NAT, NFTABLES, HAPROXY, ROUTING] {
                let connect = || cluster.connect(route.address.into(), sockets::GREET, OPEN_MAX);
                wait_until(route.name, OPEN_MAX, || {
                    connect().map_err(|it| it.to_string())
                })?;
            }
        }
        Ok(Self { _services, cluster })
    }

    pub(crate) fn lab(&self) -> &Lab {
        self.cluster.lab()
    }

    /// Returns a counter of the active ATM.
    pub(crate) fn counter(&self, name: &str) -> f64 {
        self.cluster.counter(&self.active(), name).unwrap() as f64
    }

    pub(crate) fn active(&self) -> String {
        self.cluster.active().unwrap().0
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.cluster.active().unwrap().1.epoch
    }
}

/// Runs a shell script on a host.
pub(crate) fn run_script(lab: &Lab, host: &str, script: &str) {
    lab.host(host)
        .unwrap()
        .capture_stdout(["sh", "-ec", script])
        .unwrap();
}

fn build_routes(lab: &Lab, has_xdp: bool) {
    let run = |host, script: &str| run_script(lab, host, script);
    let switch = format!("ip netns exec {}", lab.record().switch());
    let on_switch = |command: &str| run("client", &format!("{switch} {command}"));
    // The observer's copies would slow down only the ATMs.
    on_switch("nft delete table netdev mirror");
    on_switch("sysctl -qe net.bridge.bridge-nf-call-iptables=0");
    for atm in ["atm1", "atm2", "atm3"].iter().filter(|_| has_xdp) {
        // A veth accepts frames from XDP only if it polls, which GRO turns on.
        on_switch(&format!("ethtool -K {} gro on", bridge_port(atm)));
    }
    let (router, routed) = (lab.host("router2").unwrap().address(), ROUTING.address);
    run("client", &format!("ip route add {routed} via {router}"));
    run(
        "router2",
        &format!("{FORWARD}; ip route add {routed} via 10.1.0.12"),
    );
    let source = include_str!("decapsulate.bpf.c");
    fs::write(lab.dir().join("decapsulate.bpf.c"), source).unwrap();
    run(
        "serv1",
        &format!("cd '{}'; {DECAPSULATE}", lab.dir().display()),
    );
    for server in ["serv1", "serv2", "serv3"] {
        run(server, DISCARD);
    }
    run("serv2", &format!("ip address add {routed} dev lo"));
    run("peer", &format!("{FORWARD}{PEER}"));
    let (peer, conf) = (lab.host("peer").unwrap(), lab.dir().join("haproxy.cfg"));
    fs::write(&conf, HAPROXY_CONF).unwrap();
    let haproxy = ["haproxy", "-db", "-f", conf.to_str().unwrap()];
    peer.spawn("haproxy", haproxy, &[]).unwrap();
}
