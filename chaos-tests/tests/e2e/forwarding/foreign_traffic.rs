//! Traffic that has nothing to do with the cluster works the same with and without `atmd`.

use std::net::{IpAddr, TcpListener, TcpStream};

use chaos_tests::cluster::{OPEN_MAX, on_every_address};
use chaos_tests::lab::{Builder, LINES_PORT, Lab, skipped};
use rustix::net::{Shutdown, shutdown};

use crate::common::{assert_unbroken, require_lab};
use crate::fixture::Spec;

/// One kind of foreign traffic: a connection to the port of a service, but not through the cluster.
struct Traffic {
    name: &'static str,
    /// Each line is a host and a shell command. `BOX` stands for the namespace of the host `box`,
    /// and `INSIDE` for the ATM's address on the servers' network.
    setup: &'static str,
    from: &'static str,
    to: (&'static str, &'static str),
}

/// The traffic to test in a lab with one network and `tunnel` servers.
const BESIDE_TUNNELS: &[Traffic] = &[
    Traffic {
        name: "an address on a server's lo",
        setup: "serv1 ip addr add 10.9.0.11/32 dev lo
            client ip route add 10.9.0.11 dev eth0",
        from: "client",
        to: ("serv1", "10.9.0.11"),
    },
    Traffic {
        name: "a network that the ATM routes",
        setup: "serv2 ip addr add 198.18.0.9/32 dev lo
            atm1 ip route add 198.0.0.0/8 via 10.1.0.12
            client ip route add 198.18.0.9 via 10.1.0.1",
        from: "client",
        to: ("serv2", "198.18.0.9"),
    },
    Traffic {
        name: "another user of the VIP's address, behind a macvlan of the ATM",
        setup: "atm1 ip link add link eth0 name mac9 netns BOX type macvlan mode bridge
            box ip link set eth0 down; sysctl -w net.ipv4.conf.all.arp_ignore=1
            box sysctl -w net.ipv4.conf.all.arp_announce=2; ip addr add 10.1.0.100/32 dev lo
            box ip addr add 10.8.0.1/24 dev mac9; ip link set mac9 up
            peer ip addr add 10.8.0.2/24 dev eth0; ip route add 10.1.0.100 via 10.8.0.1",
        from: "peer",
        to: ("box", "10.1.0.100"),
    },
    Traffic {
        name: "the same, in a VLAN of the ATM",
        setup: "atm1 ip link add link eth0 name eth0.9 netns BOX type vlan id 9
            box ip addr add 10.7.0.1/24 dev eth0.9; ip link set eth0.9 up
            tagged ip link add link eth0 name eth0.9 type vlan id 9; ip link set eth0.9 up
            tagged ip addr add 10.7.0.2/24 dev eth0.9; ip route add 10.1.0.100 via 10.7.0.1",
        from: "tagged",
        to: ("box", "10.1.0.100"),
    },
    Traffic {
        name: "an IPIP tunnel between two servers",
        setup: "serv1 ip link add own type ipip local 10.1.0.11 remote 10.1.0.12
            serv1 ip addr add 10.6.0.1/24 dev own; ip link set own up
            serv2 ip link add own type ipip local 10.1.0.12 remote 10.1.0.11
            serv2 ip addr add 10.6.0.2/24 dev own; ip link set own up",
        from: "serv1",
        to: ("serv2", "10.6.0.2"),
    },
    Traffic {
        name: "an IPIP tunnel without a fixed remote end, from the ATM to a server",
        setup: "atm1 ip link add pods type ipip local 10.1.0.1; ip link set pods up
            atm1 ip addr add 10.5.0.1/32 dev pods
            atm1 ip route add 10.5.0.2 via 10.1.0.11 dev pods onlink
            serv1 ip link add pods type ipip local 10.1.0.11; ip link set pods up
            serv1 ip addr add 10.5.0.2/32 dev pods
            serv1 ip route add 10.5.0.1 via 10.1.0.1 dev pods onlink",
        from: "atm1",
        to: ("serv1", "10.5.0.2"),
    },
];

/// The traffic to test in a lab with `nat` servers on a second network.
const BESIDE_NAT: &[Traffic] = &[Traffic {
    name: "a server's own address, routed by the ATM",
    setup: "client ip route replace 172.16.0.0/24 via 10.1.0.1
        serv1 ip route add 10.1.0.200 via INSIDE",
    from: "client",
    to: ("serv1", "172.16.0.11"),
}];

impl Traffic {
    /// Runs the setup commands. Returns `false` if the kernel lacks a required device type.
    fn set_up(&self, lab: &Lab) -> bool {
        let record = lab.record();
        let inside = record.host("atm1").unwrap().place.others.first();
        let inside = inside.map_or(String::new(), |other| other.1.to_string());
        let setup = self.setup.replace("INSIDE", &inside);
        let setup = setup.replace("BOX", lab.host("box").unwrap().namespace());
        for line in setup.lines() {
            let (host, command) = line.trim().split_once(' ').unwrap();
            let host = lab.host(host).unwrap();
            match host.capture_stdout(["sh", "-ec", command]) {
                Err(error) if error.to_string().contains("Unknown device type") => {
                    skipped(format_args!("this kernel cannot carry {}", self.name));
                    return false;
                }
                done => drop(done.unwrap()),
            }
        }
        true
    }

    fn works(&self, lab: &Lab) -> bool {
        // Binding may fail: a server's port is in use while the cluster runs.
        let listen = || TcpListener::bind(on_every_address(LINES_PORT));
        let listener = lab.in_netns(self.to.0, listen).unwrap();
        let from = lab.host(self.from).unwrap();
        let flush = ["ip", "neigh", "flush", "all"];
        from.capture_stdout(flush).unwrap();
        let to = (self.to.1.parse::<IpAddr>().unwrap(), LINES_PORT).into();
        let connect = || TcpStream::connect_timeout(&to, OPEN_MAX);
        let works = from.in_netns(connect).unwrap().is_ok();
        // A process that another test is starting may hold a copy of the socket. Closing it would
        // then not free the port for the cluster's server.
        if let Ok(listener) = listener {
            shutdown(&listener, Shutdown::Read).unwrap();
        }
        works
    }
}

fn failing(lab: &Lab, mix: &[&Traffic]) -> Vec<&'static str> {
    let failing = mix.iter().filter(|traffic| !traffic.works(lab));
    failing.map(|traffic| traffic.name).collect()
}

#[test]
fn foreign_traffic_works_as_it_did_before_atmd_started() {
    require_lab!();
    for (networks, all) in [(1, BESIDE_TUNNELS), (2, BESIDE_NAT)] {
        let hosts = ["box", "peer", "tagged"].into_iter();
        let spec =
            Spec::on_networks(networks, 1, 2).lab(|lab| hosts.fold(lab, Builder::further_host));
        let mut mix = Vec::new();
        let cluster = spec.start_after(|lab| {
            let router =
                "cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 | tee conf/*/send_redirects";
            lab.host("atm1")?.capture_stdout(["sh", "-ec", router])?;
            mix.extend(all.iter().filter(|traffic| traffic.set_up(lab)));
            assert_eq!(failing(lab, &mix), [""; 0], "without atmd");
            Ok(())
        });
        let lab = cluster.lab();
        let lines = cluster.flowing_lines(10);
        for server in ["serv1", "serv2"] {
            cluster.wait_for_log(server, "in the server role");
        }
        assert_eq!(failing(lab, &mix), [""; 0], "with atmd");
        // The administrator's own tools still work, too.
        for host in ["atm1", "serv1"] {
            let host = lab.host(host).unwrap();
            host.capture_stdout(["nft", "list", "ruleset"]).unwrap();
        }
        assert_unbroken(lines);
    }
}
