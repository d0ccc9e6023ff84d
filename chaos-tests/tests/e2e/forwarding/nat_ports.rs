//! Tests NAT to a different server port. serv1 listens on two ports. serv3 listens on one, and uses
//! full NAT.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};

use chaos_tests::cluster::{SETTLE_MAX, on_every_address};
use chaos_tests::lab::twin;
use chaos_tests::nemesis::Fault;
use chaos_tests::services::{EchoServer, Flow, HttpServer, content, get};

use crate::common::{ensure, lacks_ipv6, require_lab, retry};
use crate::fixture::{Spec, TestCluster};

const WEB: u16 = 80;
const ECHO: u16 = 7;

/// Long enough for three fragments.
const DATAGRAM_BYTES: usize = 4000;

/// The host and port of each server program. The initial configuration omits the last program.
const PROGRAMS: [(&str, u16); 4] = [
    ("serv1", 8080),
    ("serv1", 8081),
    ("serv3", 8080),
    ("serv1", 8082),
];

fn configuration(address: fn(Ipv4Addr) -> IpAddr) -> String {
    let [gateway, first] = [1, 11].map(|host| address(Ipv4Addr::new(192, 168, 7, host)));
    let [second, source, vip] = [12, 90, 100].map(|host| address(Ipv4Addr::new(10, 1, 0, host)));
    format!(
        "NAT\n Gateway {gateway}\nEndNAT\n\
         Services\n Service web tcp:{WEB} connect\n Service echo udp:{ECHO} none\nEndServices\n\
         Servers\n Server app1 {first} nat port=8080\n Server app2 {first} nat port=8081\n\
         Server app3 {second} nat port=8080 source={source}\nEndServers\n\
         ServerPool apps\n AddServer app1 web/1 echo/1\n AddServer app2 web/1 echo/1\n\
         AddServer app3 web/1 echo/1\nEndServerPool\n\
         AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n AddAtm 10.1.0.3\n\
         ConnectionTimeout 120\nEndAtmPool\n\
         VirtualHost {vip}\n AddAtmPool ATMs\n AddServerPool apps\nEndVirtualHost\n"
    )
}

fn name((host, port): (&str, u16)) -> String {
    format!("{host}:{port}")
}

/// Repeats `attempt` until all `programs` have replied. `attempt` returns the responder.
fn reach<T>(
    programs: &[(&str, u16)],
    mut attempt: impl FnMut() -> Result<(String, T), String>,
) -> BTreeMap<String, T> {
    let wanted: BTreeSet<String> = programs.iter().copied().map(name).collect();
    let mut found = BTreeMap::new();
    retry(&format!("replies from {wanted:?}"), || {
        found.extend([attempt()?]);
        let missing = wanted.iter().find(|name| !found.contains_key(*name));
        missing.map_or(Ok(()), |name| Err(format!("none from {name}")))
    });
    found
}

/// Runs `atmctl` on the active ATM, and looks for a row with all of `words` in its tables.
fn find_row(cluster: &TestCluster, command: &str, words: &[&str]) -> Result<(), String> {
    let text = cluster.run_script(&cluster.active().0, &format!("atmctl {command}"));
    let has_words = |row: &str| words.iter().all(|word| row.contains(word));
    ensure(text.lines().any(has_words), text)
}

fn wait_for_row(cluster: &TestCluster, command: &str, words: &[&str]) {
    let what = format!("a row with {words:?}");
    retry(&what, || find_row(cluster, command, words));
}

fn connections_survive_a_new_port_and_a_failover(address: fn(Ipv4Addr) -> IpAddr) {
    let text = configuration(address);
    let (mut web, mut echo) = (Vec::new(), Vec::new());
    let cluster = Spec::file(&text).start_after(|lab| {
        for (host, port) in PROGRAMS {
            let (name, host) = (name((host, port)), lab.host(host)?);
            let own = SocketAddr::new(address(host.address()), port);
            let start = || HttpServer::start(on_every_address(port), &name);
            web.push(host.in_netns(start)?.unwrap());
            echo.push(host.in_netns(|| EchoServer::start(own, &name))?.unwrap());
        }
        Ok(())
    });
    let vip = cluster.target();
    let connect = || {
        let stream = cluster.connect(vip, WEB, SETTLE_MAX);
        stream.map_err(|error| error.to_string())
    };
    let ask = || {
        let response = get(&connect()?, "/").map_err(|error| error.to_string())?;
        Ok((response.server, ()))
    };
    reach(&PROGRAMS[..3], ask);
    let mut flows = reach(&PROGRAMS[..3], || {
        let open = || Flow::open((vip, ECHO).into());
        let mut flow = cluster.inside("client", open).unwrap();
        Ok((flow.exchange(DATAGRAM_BYTES, SETTLE_MAX)?, flow))
    });
    // Open connections until one goes to the port that will change.
    let mut streams: Vec<TcpStream> = Vec::new();
    retry("an open connection to app2", || {
        let stream = connect()?;
        let client = stream.local_addr().unwrap().to_string();
        streams.push(stream);
        find_row(&cluster, "connections", &[&client, "app2:8081"])
    });

    cluster.put_in_force(&text.replace("port=8081", "port=8082"));
    reach(&PROGRAMS[3..], ask);
    wait_for_row(&cluster, "server explain app2", &["port 8082"]);
    cluster.fail_over(Fault::KILL);

    let download = |stream| {
        let response = get(stream, "/content/1/200000").unwrap();
        assert!(response.body == content(1, 200_000));
        response.server
    };
    let servers: Vec<String> = streams.iter().map(download).collect();
    assert_eq!(servers.last(), Some(&name(PROGRAMS[1])));
    // Skip the old port's flow: UDP flows move off a server that is out of rotation.
    for program in [PROGRAMS[0], PROGRAMS[2]] {
        let flow = flows.get_mut(&name(program)).unwrap();
        assert_eq!(flow.exchange(DATAGRAM_BYTES, SETTLE_MAX), Ok(name(program)));
    }

    // Each port of serv1 has a check of its own.
    drop(web.remove(0));
    wait_for_row(&cluster, "status web", &["app1", ":8080", "nat", "down"]);
    wait_for_row(&cluster, "server list", &["app2", ":8082", "web", "up"]);
}

#[test]
fn a_host_serves_on_several_ports() {
    require_lab!();
    connections_survive_a_new_port_and_a_failover(IpAddr::V4);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_host_serves_on_several_ports_over_ipv6() {
    require_lab!(lacks_ipv6());
    connections_survive_a_new_port_and_a_failover(|v4| twin(v4).into());
}
