//! Bugs reported against other load balancers in hash scheduling, port reuse and connection sync.
//! One lab runs all scenarios, first without orphans and then with them (ADR-0032).

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{
    Cluster, OPEN_MAX, SETTLE_MAX, eventually, only_lines, steady_configuration_on, with_scheduler,
};
use chaos_tests::lab::{LINES_PORT, Lab, read_configuration};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::{Absence, Fault, Nemesis, OperationFault, Target};
use chaos_tests::services::{EchoServer, towards};
use conf::Scheduler;
use rustix::net::{AddressFamily, SocketType, bind, connect, socket, sockopt};

use crate::common::{
    assert_survived, assert_unbroken, require_lab, retry, slow_tests, wait_for_flow,
};

const ECHO_PORT: u16 = 7007;
const SERVERS: [&str; 3] = ["serv1", "serv2", "serv3"];
/// The size of the connection table.
const PLACES: u32 = 600;
/// The interval between the lines of an idle connection. Longer than any scenario.
const IDLE: Duration = Duration::from_secs(60);
/// For this long, an ATM that takes over orphans sends SYNs to their old homes (ADR-0032).
const REPEAT_WINDOW: Duration = Duration::from_secs(8);

/// The way a client's connection ends.
#[derive(Clone, Copy, Debug)]
enum Close {
    ClientFirst,
    ServerFirst,
    Reset,
}

struct Rig {
    _echoes: Vec<EchoServer>,
    cluster: Cluster,
}

impl Rig {
    fn start(method: &str, scheduler: Scheduler) -> Self {
        let networks = if method == " nat" { 2 } else { 1 };
        let text = only_lines(&steady_configuration_on(networks, 3, 3).unwrap()).unwrap();
        let echo = format!("Service echo udp:{ECHO_PORT} none\nEndServices");
        let text = text.replace("EndServices", &echo);
        let text = text.replace(" lines/", " echo/1 lines/");
        let mut config = read_configuration("generated", &text.replace(" tunnel", method)).unwrap();
        config.atm_pool.num_connections = PLACES;
        config.atm_pool.connection_timeout = Duration::from_secs(10);
        let text = with_scheduler(&conf::print(&config), scheduler).unwrap();
        let cluster = Cluster::start_with(Lab::builder().conf(text).networks(networks)).unwrap();
        let address = match networks {
            1 => cluster.vip(),
            _ => Ipv4Addr::UNSPECIFIED,
        };
        let echoes = SERVERS.map(|name| {
            let start = || EchoServer::start((address, ECHO_PORT).into(), name);
            cluster.lab().in_netns(name, start).unwrap().unwrap()
        });
        Self {
            _echoes: echoes.into(),
            cluster,
        }
    }

    /// Runs `atmctl server` with these arguments.
    fn server(&self, words: &str) {
        let args: Vec<_> = ["server"].into_iter().chain(words.split(' ')).collect();
        let run = || {
            let (active, _) = self.cluster.active().unwrap();
            match self.cluster.atmctl(&active, &args) {
                Ok(output) if output.code == Some(0) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        };
        retry(words, run);
    }

    /// Makes one short connection from `port` (0 for any port), and returns its server.
    fn ask(&self, port: u16, close: Close) -> String {
        let to = SocketAddr::from((self.cluster.vip(), LINES_PORT));
        let open = || -> io::Result<TcpStream> {
            let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
            sockopt::set_socket_reuseaddr(&socket, true)?;
            sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(OPEN_MAX))?;
            bind(&socket, &SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))?;
            connect(&socket, &to)?;
            Ok(socket.into())
        };
        let open = || match open() {
            // The previous connection from this port still waits for its last ACK.
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Err(error.to_string()),
            opened => Ok(opened.unwrap()),
        };
        let open = || retry("a free port", open);
        let mut stream = self.cluster.lab().in_netns("client", open).unwrap();
        stream.set_read_timeout(Some(OPEN_MAX)).unwrap();
        stream.write_all(b"HELLO short 60000\n").unwrap();
        let mut welcome = String::new();
        BufReader::new(&stream).read_line(&mut welcome).unwrap();
        match close {
            Close::ClientFirst => stream.shutdown(Shutdown::Write).unwrap(),
            Close::ServerFirst => stream.write_all(b"no line of the protocol\n").unwrap(),
            Close::Reset => sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap(),
        }
        if !matches!(close, Close::Reset) {
            stream.read_to_end(&mut Vec::new()).unwrap();
        }
        welcome.trim().strip_prefix("WELCOME ").unwrap().to_owned()
    }

    /// Makes one short connection from each port, and returns their servers.
    fn ask_from(&self, ports: Range<u16>) -> BTreeSet<String> {
        let closes = [Close::ClientFirst, Close::ServerFirst, Close::Reset];
        let ports = ports.zip(closes.into_iter().cycle());
        ports.map(|(port, close)| self.ask(port, close)).collect()
    }

    fn open(&self, count: usize, interval: Duration) -> Client {
        let connector = self.cluster.connector().unwrap();
        let client = Client::open(Options::new(count, interval), connector).unwrap();
        assert!(client.wait_open(OPEN_MAX), "{:#?}", client.snapshot());
        client
    }

    fn has_moving_homes(&self) -> bool {
        let (_, status) = self.cluster.active().unwrap();
        let mut services = status.virtual_hosts[0].services.iter();
        services.any(|service| service.homes.as_ref().unwrap().moving)
    }

    fn total(&self, atms: &[String], counter: &str) -> u64 {
        let count = |atm: &String| self.cluster.counter(atm, counter).unwrap();
        atms.iter().map(count).sum()
    }

    /// IPVS drops the SYN of a reused port, so each such connection takes a second:
    /// <https://github.com/cloudnativelabs/kube-router/issues/544>
    fn a_reused_port_connects_at_its_first_syn(&self, ports: Range<u16>) {
        for (port, close) in ports.zip([Close::ClientFirst, Close::ServerFirst, Close::Reset]) {
            let is_late = |_: &u32| {
                let begun = Instant::now();
                self.ask(port, close);
                begun.elapsed() >= Duration::from_secs(1)
            };
            // A pause of the machine can also cause a SYN retransmission.
            let late = (0..20).filter(is_late).count();
            println!("{close:?}: {late} of 20 connections took a second");
            assert!(late < 10);
        }
    }

    /// If IPVS does not drop the SYN of a reused port, it keeps sending that port to a drained
    /// server: <https://github.com/kubernetes/kubernetes/issues/81775>
    fn reused_ports_leave_a_drained_server(&self, ports: &Range<u16>) {
        assert!(self.ask_from(ports.clone()).contains("serv1"));
        self.server("drain serv1");
        let (begun, mut rounds) = (Instant::now(), 0);
        let have_left = || {
            rounds += 1;
            !self.ask_from(ports.clone()).contains("serv1")
        };
        eventually("no reused port on serv1", SETTLE_MAX, have_left).unwrap();
        println!(
            "reused ports left in round {rounds}, after {:?}",
            begun.elapsed()
        );
        self.server("enable serv1");
    }

    /// IPVS hashes each client to one server, and drops its packets if that server has weight 0:
    /// <https://github.com/kubernetes/kubernetes/issues/121590>
    fn one_client_reaches_all_servers_that_have_a_weight(&self, ports: Range<u16>) {
        let middle = ports.start.midpoint(ports.end);
        assert_eq!(self.ask_from(ports.start..middle).len(), 3);
        self.server("weight serv2 0");
        assert_eq!(
            Vec::from_iter(self.ask_from(middle..ports.end)),
            ["serv1", "serv3"]
        );
        self.server("weight serv2 1");
    }

    /// In Kubernetes, a UDP flow stuck to a removed server, and did not recover when a server
    /// returned: <https://github.com/kubernetes/kubernetes/issues/19029>,
    /// <https://github.com/kubernetes/kubernetes/issues/48370>
    fn udp_sockets_follow_the_servers(&self) {
        let to = SocketAddr::from((self.cluster.vip(), ECHO_PORT));
        let open = || Vec::from_iter((0..40).map(|_| towards(to).unwrap()));
        let sockets = self.cluster.lab().in_netns("client", open).unwrap();
        let servers = || BTreeSet::from_iter(sockets.iter().map(echo));
        let until = |what, holds: fn(&BTreeSet<Option<String>>) -> bool| {
            let poll = || match servers() {
                found if holds(&found) => Ok(()),
                found => Err(format!("{found:?}")),
            };
            retry(what, poll);
        };
        until("all servers", |it| it.len() == 3 && !it.contains(&None));
        let (nemesis, server, absence) = (Nemesis::new(&self.cluster), 3, Absence::Removed);
        let removal = Fault::Operation(OperationFault::ServerOut { server, absence });
        let (_, mut removal) = nemesis.inject(Target::AllAtms, removal).unwrap();
        until("two servers", |it| {
            it.iter()
                .map(Option::as_deref)
                .eq([Some("serv1"), Some("serv2")])
        });
        self.server("disable serv1 --force");
        self.server("disable serv2 --force");
        until("no server", |it| it.iter().eq([&None]));
        self.server("enable serv2");
        until("one server", |it| {
            it.iter().map(Option::as_deref).eq([Some("serv2")])
        });
        self.server("enable serv1");
        removal.run(&nemesis).unwrap();
        let is_back = || self.ask(0, Close::ClientFirst) == "serv3";
        eventually("a connection to serv3", SETTLE_MAX, is_back).unwrap();
    }

    /// In Katran, short connections evict an idle connection, which then breaks when the servers
    /// change: <https://github.com/facebookincubator/katran/issues/80>
    fn idle_connections_outlast_a_table_of_short_ones(&self) {
        let idle = self.open(20, IDLE);
        let places = u16::try_from(PLACES).unwrap();
        self.ask_from(20_000..20_000 + 2 * places);
        self.server("drain serv1");
        assert_unbroken(idle);
        self.server("enable serv1");
    }

    /// A connection breaks when a server is added and then another load balancer gets its packets:
    /// <https://github.com/facebookincubator/katran/issues/155>
    fn connections_survive_a_new_server_and_then_a_switchover(&self) {
        self.server("drain serv3");
        let idle = self.open(30, IDLE);
        self.server("enable serv3");
        let (active, _) = self.cluster.active().unwrap();
        self.cluster
            .switchover(&self.cluster.others(&active)[0])
            .unwrap();
        assert_unbroken(idle);
    }

    /// In other load balancers, a successor refuses connections whose SYN it has not seen, and a
    /// restarted node preempts before it has synced them:
    /// <https://github.com/cloudnativelabs/kube-router/pull/1888>,
    /// <https://github.com/acassen/keepalived/issues/1076>
    fn young_connections_survive_a_crash_and_a_switchback(&self) {
        let (first, _) = self.cluster.active().unwrap();
        let idle = self.open(100, IDLE);
        let talking = self.open(20, Duration::from_millis(100));
        let nemesis = Nemesis::new(&self.cluster);
        let (_, mut kill) = nemesis
            .inject(Target::Host(first.clone()), Fault::KILL)
            .unwrap();
        wait_for_flow(&self.cluster, &talking);
        let adopted = self.total(&self.cluster.others(&first), "connection-adopted");
        println!("{adopted} connections were adopted");
        kill.run(&nemesis).unwrap();
        self.cluster.switchover(&first).unwrap();
        assert_survived(&self.cluster, talking);
        assert_unbroken(idle);
    }
}

/// Sends a datagram, and returns the name of the server that echoes it within 100 ms, if any.
fn echo(socket: &UdpSocket) -> Option<String> {
    let mut buffer = [0; 64];
    socket
        .set_read_timeout(Some(Duration::from_millis(100)))
        .unwrap();
    socket.send(b"?").ok()?;
    let length = socket.recv(&mut buffer).ok()?;
    let reply = String::from_utf8_lossy(&buffer[..length]);
    reply.strip_suffix(" ?").map(str::to_owned)
}

fn play(method: &str, scheduler: Scheduler) {
    require_lab!();
    let rig = Rig::start(method, scheduler);
    // The client's ephemeral ports start at 32768.
    let proxy = 10_000..10_045;
    rig.a_reused_port_connects_at_its_first_syn(11_000..11_003);
    rig.reused_ports_leave_a_drained_server(&proxy);
    rig.one_client_reaches_all_servers_that_have_a_weight(12_000..12_120);
    rig.udp_sockets_follow_the_servers();
    rig.idle_connections_outlast_a_table_of_short_ones();
    assert!(rig.total(&rig.cluster.atms(), "connection-at-home") > 0);
    rig.connections_survive_a_new_server_and_then_a_switchover();

    rig.ask_from(proxy.clone());
    rig.young_connections_survive_a_crash_and_a_switchback();
    let (switched_back, is_unsettled) = (Instant::now(), rig.has_moving_homes());
    rig.a_reused_port_connects_at_its_first_syn(11_000..11_003);
    rig.reused_ports_leave_a_drained_server(&proxy);
    // The old homes lack serv3 if they did not settle between its return and the crash.
    if is_unsettled {
        sleep(REPEAT_WINDOW.saturating_sub(switched_back.elapsed()));
    }
    rig.one_client_reaches_all_servers_that_have_a_weight(13_000..13_120);
    rig.udp_sockets_follow_the_servers();
    rig.idle_connections_outlast_a_table_of_short_ones();
}

slow_tests! {
    by_tunnel: play(" tunnel", Scheduler::Maglev);
    by_nat: play(" nat", Scheduler::Maglev);
    by_direct_with_the_default_scheduler: play(" direct", Scheduler::Auto);
}
