//! Clients that hold on to a server must leave it when it is drained, removed or down. These cases
//! come from public bug reports about IPVS, keepalived and HAProxy.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::lab::LINES_PORT;
use chaos_tests::lines::Client;
use chaos_tests::nemesis::Fault;
use chaos_tests::services::{ECHO_PORT, serve_echo};
use rustix::net::sockopt::set_socket_linger;
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};

use crate::common::{require_lab, wait, wait_for_output};
use crate::fixture::{Spec, TestCluster};

const VIP: [u8; 4] = [10, 1, 0, 100];
const STICKY_VIP: [u8; 4] = [10, 1, 0, 101];
/// The source port of a client that always uses the same one, as NFS does.
const FIXED_PORT: u16 = 700;

/// Returns a file in which the servers have these weights. With `None`, a server is in no pool.
fn configuration(weights: [Option<u16>; 2]) -> String {
    let pool = |services: &[&str]| {
        let lines = (1..).zip(weights).filter_map(|(number, weight)| {
            let offers = services.iter().map(|it| Some(format!("{it}/{}", weight?)));
            let offers = offers.collect::<Option<Vec<_>>>()?.join(" ");
            Some(format!("AddServer serv{number} {offers}\n"))
        });
        String::from_iter(lines)
            + "CheckServerFrequency 30\nCheckServerTimeout 10\n"
            + "CheckPortFrequency 500ms\nCheckPortTimeout 10\nEndServerPool"
    };
    let (plain, sticky) = (pool(&["lines", "echo"]), pool(&["kept"]));
    format!(
        "Services\nService lines tcp:{LINES_PORT} connect\n\
         Service kept tcp:{LINES_PORT} connect sticky persist=3h\n\
         Service echo udp:{ECHO_PORT} connect send=ping expect=ping\nEndServices\n\
         Servers\nServer serv1 10.1.0.11 direct\nServer serv2 10.1.0.12 direct\nEndServers\n\
         ServerPool Plain fall=1\n{plain}\nServerPool Sticky fall=1\n{sticky}\n\
         AtmPool\nAddAtm 10.1.0.1\nAddAtm 10.1.0.2\nAddAtm 10.1.0.3\nEndAtmPool\n\
         VirtualHost 10.1.0.100\nAddServerPool Plain\nEndVirtualHost\n\
         VirtualHost 10.1.0.101\nAddServerPool Sticky\nEndVirtualHost\n"
    )
}

struct Farm {
    cluster: TestCluster,
    /// A UDP flow that never changes its port.
    flow: UdpSocket,
}

impl Farm {
    /// Starts two servers, and ties every kind of client to the first. Returns some open
    /// connections to it as well.
    fn start() -> (Self, Client) {
        let mut cluster = Spec::file(configuration([Some(1), Some(0)])).start();
        cluster.keep(serve_echo(cluster.lab()).unwrap());
        let flow = cluster.inside("client", || UdpSocket::bind("0.0.0.0:0").unwrap());
        flow.connect(SocketAddr::from((VIP, ECHO_PORT))).unwrap();
        flow.set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
        let farm = Self { cluster, flow };
        farm.wait_for_all_at("serv1");
        // keepalived#1757: a weight of 0 in the file became 1.
        farm.assert_new_connections_reach("serv1");
        let open = farm.cluster.lines_to(VIP.into(), 4);
        farm.cluster
            .put_in_force(&configuration([Some(1), Some(1)]));
        (farm, open)
    }

    /// Opens a connection from `port`, or from any if that is 0. Returns the name of its server.
    fn greet(&self, vip: [u8; 4], port: u16) -> io::Result<String> {
        self.cluster.inside("client", || {
            let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
            // A reset frees the port at once.
            set_socket_linger(&socket, Some(Duration::ZERO))?;
            bind(&socket, &SocketAddr::from(([0; 4], port)))?;
            let mut stream = TcpStream::from(socket);
            stream.set_write_timeout(Some(OPEN_MAX))?;
            stream.set_read_timeout(Some(OPEN_MAX))?;
            connect(&stream, &SocketAddr::from((vip, LINES_PORT)))?;
            stream.write_all(b"HELLO a 1000\n")?;
            let mut line = String::new();
            BufReader::new(stream).read_line(&mut line)?;
            Ok(line.trim().replace("WELCOME ", ""))
        })
    }

    #[track_caller]
    fn wait_for_all_at(&self, server: &str) {
        // kubernetes#81775 and #84322: a reused port kept reaching the old server.
        let fixed = || format!("{:?}", self.greet(VIP, FIXED_PORT));
        wait_for_output(server, fixed);
        // kubernetes#71809: so did a sticky client, for three hours.
        wait_for_output(server, || format!("{:?}", self.greet(STICKY_VIP, 0)));
        // keepalived#1781 and #2163: so did a UDP flow, for as long as it kept sending.
        wait("the UDP flow", || {
            let mut reply = [0; 16];
            let received = self
                .flow
                .send(b"?")
                .and_then(|_| self.flow.recv(&mut reply));
            received.is_ok() && reply.starts_with(server.as_bytes())
        });
    }

    #[track_caller]
    fn assert_new_connections_reach(&self, server: &str) {
        for _ in 0..20 {
            assert_eq!(self.greet(VIP, 0).unwrap(), server);
        }
    }

    #[track_caller]
    fn wait_for_health(&self, is_healthy: bool) {
        self.cluster.until("the health of serv1", |status| {
            let mut services = status.servers[0].services.iter();
            services.all(|it| it.healthy == is_healthy)
        });
    }

    fn stop_first_server(&self) {
        let rule = format!("th dport {{ {LINES_PORT}, {ECHO_PORT} }} reject");
        self.cluster.filter(&["serv1"], "input", &rule);
        self.wait_for_health(false);
    }
}

#[test]
fn a_drain_moves_every_client_and_lasts_until_it_is_undone() {
    require_lab!();
    let (farm, open) = Farm::start();
    let cluster = &farm.cluster;
    cluster.admin("server drain serv1 --all");
    farm.wait_for_all_at("serv2");
    cluster.assert_survived(open);
    // ansible#37591: the wait for a drain never ended.
    cluster.admin("server drain serv1 --all --wait --for 50s");
    // rancher#8627: a reload undid the drain.
    cluster.put_in_force(&configuration([Some(9), Some(1)]));
    farm.assert_new_connections_reach("serv2");
    // haproxy#934: a drained server that had restarted stayed down.
    farm.stop_first_server();
    cluster.unfilter(&["serv1"]);
    farm.wait_for_health(true);
    farm.assert_new_connections_reach("serv2");

    // kubernetes#92019: a server that came back while the balancer was stopped kept weight 0.
    let (first, _) = cluster.active();
    let stopped = cluster.fail_over(Fault::KILL);
    cluster.admin("server enable serv1");
    cluster.heal(&stopped);
    cluster.switchover(&first);
    wait_for_output("serv1", || format!("{:?}", farm.greet(VIP, 0)));
}

/// kubernetes#57841: the removal of a server dropped its open connections.
#[test]
fn a_removal_moves_every_client_and_keeps_the_open_connections() {
    require_lab!();
    let (farm, open) = Farm::start();
    farm.cluster.put_in_force(&configuration([None, Some(1)]));
    farm.wait_for_all_at("serv2");
    farm.cluster.assert_survived(open);
}

#[test]
fn a_failure_moves_every_client_and_outlasts_a_reload() {
    require_lab!();
    let (farm, _doomed) = Farm::start();
    farm.stop_first_server();
    farm.wait_for_all_at("serv2");
    // haproxy#918: after a reload, a server that was down got clients until its next check.
    farm.cluster
        .put_in_force(&configuration([Some(9), Some(1)]));
    farm.assert_new_connections_reach("serv2");
}
