//! One lab with every way from its client to a server.

use std::fs;
use std::net::Ipv4Addr;

use chaos_tests::cluster::{Cluster, OPEN_MAX, wait_until};
use chaos_tests::lab::{ATMD, Lab, bridge_port, program};
use trust::Authority;

use crate::sockets::{self, Services};

/// A way to a server.
#[derive(Clone, Copy)]
pub(crate) struct Way {
    pub(crate) name: &'static str,
    /// What the client connects to.
    pub(crate) address: Ipv4Addr,
    /// Which host gets the client's frames; `None`: the active ATM.
    pub(crate) next_hop: Option<&'static str>,
    pub(crate) server: &'static str,
}

const fn way(
    name: &'static str,
    last: u8,
    next_hop: Option<&'static str>,
    server: &'static str,
) -> Way {
    let address = Ipv4Addr::new(10, 1, 0, last);
    Way {
        name,
        address,
        next_hop,
        server,
    }
}

pub(crate) const TUNNEL: Way = way("tunnel", 101, None, "serv1");
pub(crate) const DIRECT: Way = way("direct", 102, None, "serv2");
pub(crate) const NAT: Way = way("nat", 103, None, "serv3");
pub(crate) const BRIDGE: Way = way("no router", 12, Some("serv2"), "serv2");
pub(crate) const NFTABLES: Way = way("nftables", 111, Some("peer"), "serv2");
pub(crate) const HAPROXY: Way = way("HAProxy", 112, Some("peer"), "serv2");
pub(crate) const ROUTING: Way = way("routing", 113, Some("router2"), "serv2");
pub(crate) const IPVS: Way = way("IPVS", 114, Some("director"), "serv1");

const CONF: &str = "
NAT
  Subnet 192.168.7.0/24
  Gateway 192.168.7.1
EndNAT
Services
  Service streams tcp:5001-5004 none
  Service echo udp:7 none
  Service discard udp:9 none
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
  HeartBeatDelay 100ms
  MaxLostHeartbeats 3
  NumConnections 1200000
  ConnectionTimeout 15m
EndAtmPool
";

/// `N` stands for the number of a server.
const POOL: &str = "
ServerPool poolN
  AddServer servN streams/1 echo/1 discard/1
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

/// The small packets end at the server's interface, inside a tunnel or not.
const DISCARD: &str = "nft 'table netdev bench { chain in {
  type filter hook ingress device eth0 priority -600; ip length { 47, 67, 112 } drop
}; }'";

/// The server's atmd would unpack the tunnel in user space, on the processors that are measured.
const UNPACK: &str = "ip link add probe type ipip local 10.1.0.11 && exec ip link delete probe
clang-14 -target bpfel -O2 -idirafter /usr/include/$(gcc -print-multiarch) -c unpack.bpf.c
tc qdisc add dev eth0 clsact
tc filter add dev eth0 ingress bpf direct-action object-file unpack.bpf.o section classifier";

pub(crate) struct Rig {
    _services: Services,
    pub(crate) cluster: Cluster,
}

impl Rig {
    pub(crate) fn start(offload: &str, has_keys: bool) -> Self {
        Self::start_with(&format!("offload = \"{offload}\"\n"), has_keys)
    }

    /// Starts ATMs that have these settings. With `realtime`, they have the fast profile.
    pub(crate) fn start_with(settings: &str, has_keys: bool) -> Self {
        Self::start_running(ATMD, settings, has_keys)
    }

    /// The same, with another program as atmd.
    pub(crate) fn start_running(daemon: &str, settings: &str, has_keys: bool) -> Self {
        let conf = CONF.to_owned() + &["1", "2", "3"].map(|n| POOL.replace('N', n)).concat();
        let conf = match settings.contains("realtime") {
            true => conf
                .replace("100ms", "10ms")
                .replace("Heartbeats 3", "Heartbeats 6"),
            false => conf,
        };
        let lab = Lab::builder()
            .conf(conf)
            .further_host("peer")
            .further_host("router2");
        let lab = lab.further_host("director").settings(settings);
        let cluster = Cluster::start_prepared_running(lab, &program(daemon).unwrap(), |lab| {
            furnish(lab, settings.contains("xdp"));
            match has_keys {
                true => lab.give_keys(&Authority::create().unwrap()),
                false => Ok(()),
            }
        });
        let cluster = cluster.unwrap();
        let notices = cluster.active().unwrap().1.notices;
        assert!(!notices.concat().contains("offload"), "{notices:?}");
        let _services = Services::start(cluster.lab());
        for way in [TUNNEL, DIRECT, NAT, NFTABLES, HAPROXY, ROUTING] {
            let connect = || cluster.connect(way.address.into(), sockets::GREET, OPEN_MAX);
            wait_until(way.name, OPEN_MAX, || {
                connect().map_err(|why| why.to_string())
            })
            .unwrap();
        }
        Self { _services, cluster }
    }

    /// Runs a shell script on a host.
    pub(crate) fn run(&self, host: &str, script: &str) {
        self.cluster
            .lab()
            .host(host)
            .unwrap()
            .said(["sh", "-ec", script])
            .unwrap();
    }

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

fn furnish(lab: &Lab, has_xdp: bool) {
    let run = |host, script: &str| lab.host(host).unwrap().said(["sh", "-ec", script]).unwrap();
    let on_switch = format!("ip netns exec {}", lab.record().switch());
    // The observer's copies would count against the ATMs alone.
    run(
        "client",
        &format!("{on_switch} nft delete table netdev mirror"),
    );
    run(
        "client",
        &format!("{on_switch} sysctl -qe net.bridge.bridge-nf-call-iptables=0"),
    );
    for port in ["atm1", "atm2", "atm3"]
        .map(bridge_port)
        .iter()
        .filter(|_| has_xdp)
    {
        // A veth takes frames from XDP only if it polls.
        run("client", &format!("{on_switch} ethtool -K {port} gro on"));
    }
    let (router, routed) = (lab.host("router2").unwrap().address(), ROUTING.address);
    run("client", &format!("ip route add {routed} via {router}"));
    run(
        "router2",
        &format!("{FORWARD}; ip route add {routed} via 10.1.0.12"),
    );
    fs::write(lab.dir().join("unpack.bpf.c"), include_str!("unpack.bpf.c")).unwrap();
    run("serv1", &format!("cd '{}'; {UNPACK}", lab.dir().display()));
    run("serv1", DISCARD);
    run("serv3", DISCARD);
    run(
        "serv2",
        &format!("{DISCARD}; ip address add {routed} dev lo"),
    );
    run("peer", &format!("{FORWARD}{PEER}"));
    let conf = lab.dir().join("haproxy.cfg");
    fs::write(&conf, HAPROXY_CONF).unwrap();
    let haproxy = ["haproxy", "-db", "-f", conf.to_str().unwrap()];
    lab.host("peer")
        .unwrap()
        .spawn("haproxy", haproxy, &[])
        .unwrap();
}
