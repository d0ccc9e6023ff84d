//! Bugs reported against other load balancers in hash scheduling, port reuse and connection sync.
//! One lab runs all scenarios, first without unsynced connections and then with them (ADR-0032).

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::lab::LINES_PORT;
use chaos_tests::nemesis::{Absence, Fault, OperationFault, Target};
use chaos_tests::services::towards;
use conf::Scheduler;
use rustix::net::{AddressFamily, SocketType, bind, connect, socket, sockopt};

use crate::common::{assert_unbroken, retry, slow_tests, wait};
use crate::fixture::{ECHO_PORT, Spec, TestCluster, start};

/// The size of the connection table.
const PLACES: u32 = 600;

/// For this long, an ATM that takes over unsynced connections sends SYNs to their old hashed
/// servers (ADR-0032).
const REPEAT_WINDOW: Duration = Duration::from_secs(8);

/// The way a client's connection ends.
#[derive(Clone, Copy, Debug)]
enum Close {
    ClientFirst,
    ServerFirst,
    Reset,
}

/// Makes one short connection from `port` (0 for any port), and returns its server.
fn ask(cluster: &TestCluster, port: u16, close: Close) -> String {
    let to = SocketAddr::from((cluster.vip(), LINES_PORT));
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
    let mut stream = cluster.inside("client", open);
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
fn ask_from(cluster: &TestCluster, ports: Range<u16>) -> BTreeSet<String> {
    let closes = [Close::ClientFirst, Close::ServerFirst, Close::Reset];
    let ports = ports.zip(closes.into_iter().cycle());
    ports
        .map(|(port, close)| ask(cluster, port, close))
        .collect()
}

fn is_rehashing(cluster: &TestCluster) -> bool {
    let (_, status) = cluster.active();
    let mut services = status.virtual_hosts[0].services.iter();
    services.any(|service| service.homes.as_ref().unwrap().moving)
}

fn total(cluster: &TestCluster, atms: &[String], counter: &str) -> u64 {
    let count = |atm: &String| cluster.counter(atm, counter);
    atms.iter().map(count).sum()
}

/// IPVS drops the SYN of a reused port, so each such connection takes a second:
/// <https://github.com/cloudnativelabs/kube-router/issues/544>
fn a_reused_port_connects_at_its_first_syn(cluster: &TestCluster, ports: Range<u16>) {
    for (port, close) in ports.zip([Close::ClientFirst, Close::ServerFirst, Close::Reset]) {
        let is_late = |_: &u32| {
            let begun = Instant::now();
            ask(cluster, port, close);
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
fn reused_ports_leave_a_drained_server(cluster: &TestCluster, ports: &Range<u16>) {
    assert!(ask_from(cluster, ports.clone()).contains("serv1"));
    cluster.admin("server drain serv1");
    let (begun, mut rounds) = (Instant::now(), 0);
    let have_left = || {
        rounds += 1;
        !ask_from(cluster, ports.clone()).contains("serv1")
    };
    wait("no reused port on serv1", have_left);
    println!(
        "reused ports left in round {rounds}, after {:?}",
        begun.elapsed()
    );
    cluster.admin("server enable serv1 --wait");
}

/// IPVS hashes each client to one server, and drops its packets if that server has weight 0:
/// <https://github.com/kubernetes/kubernetes/issues/121590>
fn one_client_reaches_all_servers_that_have_a_weight(cluster: &TestCluster, ports: Range<u16>) {
    let middle = ports.start.midpoint(ports.end);
    assert_eq!(ask_from(cluster, ports.start..middle).len(), 3);
    cluster.admin("server weight serv2 0");
    assert_eq!(
        Vec::from_iter(ask_from(cluster, middle..ports.end)),
        ["serv1", "serv3"]
    );
    cluster.admin("server weight serv2 1");
}

/// In Kubernetes, a UDP flow stuck to a removed server, and did not recover when a server
/// returned: <https://github.com/kubernetes/kubernetes/issues/19029>,
/// <https://github.com/kubernetes/kubernetes/issues/48370>
fn udp_sockets_follow_the_servers(cluster: &TestCluster) {
    let to = SocketAddr::from((cluster.vip(), ECHO_PORT));
    let open = || Vec::from_iter((0..40).map(|_| towards(to).unwrap()));
    let sockets = cluster.inside("client", open);
    let servers = || BTreeSet::from_iter(sockets.iter().map(echo));
    let until = |what, holds: fn(&BTreeSet<Option<String>>) -> bool| {
        let poll = || match servers() {
            found if holds(&found) => Ok(()),
            found => Err(format!("{found:?}")),
        };
        retry(what, poll);
    };
    until("all servers", |it| it.len() == 3 && !it.contains(&None));
    let (server, absence) = (3, Absence::Removed);
    let removal = Fault::Operation(OperationFault::ServerOut { server, absence });
    let removal = cluster.begin(removal, Target::AllAtms);
    until("two servers", |it| {
        it.iter()
            .map(Option::as_deref)
            .eq([Some("serv1"), Some("serv2")])
    });
    cluster.admin("server disable serv1 --force");
    cluster.admin("server disable serv2 --force");
    until("no server", |it| it.iter().eq([&None]));
    cluster.admin("server enable serv2");
    until("one server", |it| {
        it.iter().map(Option::as_deref).eq([Some("serv2")])
    });
    cluster.admin("server enable serv1");
    removal.end();
    let is_back = || ask(cluster, 0, Close::ClientFirst) == "serv3";
    wait("a connection to serv3", is_back);
}

/// In Katran, short connections evict an idle connection, which then breaks when the servers
/// change: <https://github.com/facebookincubator/katran/issues/80>
fn idle_connections_outlast_a_table_of_short_ones(cluster: &TestCluster) {
    let idle = cluster.open_idle(20);
    let places = u16::try_from(PLACES).unwrap();
    ask_from(cluster, 20_000..20_000 + 2 * places);
    cluster.admin("server drain serv1");
    assert_unbroken(idle);
    cluster.admin("server enable serv1");
}

/// A connection breaks when a server is added and then another load balancer gets its packets:
/// <https://github.com/facebookincubator/katran/issues/155>
fn connections_survive_a_new_server_and_then_a_switchover(cluster: &TestCluster) {
    cluster.admin("server drain serv3");
    let idle = cluster.open_idle(30);
    cluster.admin("server enable serv3");
    cluster.switch_to_backup();
    assert_unbroken(idle);
}

/// In other load balancers, a successor refuses connections whose SYN it has not seen, and a
/// restarted node preempts before it has synced them:
/// <https://github.com/cloudnativelabs/kube-router/pull/1888>,
/// <https://github.com/acassen/keepalived/issues/1076>
fn young_connections_survive_a_crash_and_a_switchback(cluster: &TestCluster) {
    let (first, _) = cluster.active();
    let idle = cluster.open_idle(100);
    let talking = cluster.open("client", cluster.target(), 20, Duration::from_millis(100));
    let kill = cluster.begin(Fault::KILL, &first);
    cluster.wait_for_flow(&talking);
    let adopted = total(cluster, &cluster.others(&first), "connection-adopted");
    println!("{adopted} connections were adopted");
    kill.end();
    cluster.switchover(&first);
    cluster.assert_survived(talking);
    assert_unbroken(idle);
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
    let networks = if method == " nat" { 2 } else { 1 };
    let spec = Spec::on_networks(networks, 3, 3).only_lines().echo();
    let spec = spec.edit(|config| {
        config.atm_pool.num_connections = PLACES;
        config.atm_pool.connection_timeout = Duration::from_secs(10);
    });
    let cluster = start!(spec.replace(" tunnel", method).scheduler(scheduler));
    // The client's ephemeral ports start at 32768.
    let proxy = 10_000..10_045;
    a_reused_port_connects_at_its_first_syn(&cluster, 11_000..11_003);
    reused_ports_leave_a_drained_server(&cluster, &proxy);
    one_client_reaches_all_servers_that_have_a_weight(&cluster, 12_000..12_120);
    udp_sockets_follow_the_servers(&cluster);
    idle_connections_outlast_a_table_of_short_ones(&cluster);
    assert!(total(&cluster, &cluster.atms(), "connection-at-home") > 0);
    connections_survive_a_new_server_and_then_a_switchover(&cluster);

    ask_from(&cluster, proxy.clone());
    young_connections_survive_a_crash_and_a_switchback(&cluster);
    let (switched_back, is_uncommitted) = (Instant::now(), is_rehashing(&cluster));
    a_reused_port_connects_at_its_first_syn(&cluster, 11_000..11_003);
    reused_ports_leave_a_drained_server(&cluster, &proxy);
    // The old hash table lacks serv3 if it was not committed between its return and the crash.
    if is_uncommitted {
        sleep(REPEAT_WINDOW.saturating_sub(switched_back.elapsed()));
    }
    one_client_reaches_all_servers_that_have_a_weight(&cluster, 13_000..13_120);
    udp_sockets_follow_the_servers(&cluster);
    idle_connections_outlast_a_table_of_short_ones(&cluster);
}

slow_tests! {
    by_tunnel: play(" tunnel", Scheduler::Maglev);
    by_nat: play(" nat", Scheduler::Maglev);
    by_direct_with_the_default_scheduler: play(" direct", Scheduler::Auto);
}

/// The verifier is stricter with the daemon's capabilities than with root's.
#[test]
fn the_daemon_lets_the_kernel_open_connections_by_nat() {
    if !chaos_tests::lab::ready() || dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    let spec = Spec::on_networks(2, 1, 1)
        .only_lines()
        .replace(" tunnel", " nat");
    let cluster = spec.scheduler(Scheduler::Maglev).start();
    wait("a connection that the kernel has opened", || {
        assert_unbroken(cluster.open_idle(2));
        cluster.counter_total("connection-offloaded") > 0
    });
}
