//! Replies from NAT servers follow the routes and the neighbour table of the active ATM.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use chaos_tests::cluster::eventually;

use crate::common::{tests, wait};
use crate::fixture::{Spec, TestCluster, start};
use crate::forwarding::scenarios::{Family, Method, Path, SCENARIOS};

/// A UDP service without a health check.
const PORT: u16 = 53;
/// A UDP flow that lasts longer than this counts as established.
const EXCHANGE_MAX: Duration = Duration::from_secs(2);

/// A flow in which the server sends, and the client has stopped sending.
struct Stream {
    vip: IpAddr,
    client: UdpSocket,
    server: UdpSocket,
    to: SocketAddr,
}

impl Stream {
    fn start(cluster: &TestCluster) -> Self {
        let vip = cluster.target();
        let bind = |host, port| {
            let any: IpAddr = match vip {
                IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            let bound = cluster.inside(host, || UdpSocket::bind((any, port)));
            let socket = bound.unwrap();
            let limit = Duration::from_millis(50);
            socket.set_read_timeout(Some(limit)).unwrap();
            socket
        };
        let client = bind("client", 0);
        let servers = [bind("serv1", PORT), bind("serv2", PORT)];
        let mut found = None;
        wait("a server gets a request", || {
            client.send_to(b"?", (vip, PORT)).unwrap();
            found = servers.iter().find_map(|server| {
                let (_, from) = server.recv_from(&mut [0; 8]).ok()?;
                Some((server.try_clone().unwrap(), from))
            });
            found.is_some()
        });
        let (server, to) = found.unwrap();
        Self {
            vip,
            client,
            server,
            to,
        }
    }

    /// Sends `word` from the server, and returns whether the client has received it.
    fn carries(&self, word: u8) -> bool {
        self.server.send_to(&[word], self.to).unwrap();
        let mut received = [0];
        std::iter::from_fn(|| self.client.recv(&mut received).ok().map(|_| received[0]))
            .any(|received| received == word)
    }

    /// Sends from the client until the flow is established, so that the fast path handles it.
    fn establish(&self) {
        let (vip, started) = (self.vip, Instant::now());
        wait("the flow is established", || {
            let is_established = started.elapsed() > EXCHANGE_MAX;
            self.client.send_to(b"?", (vip, PORT)).unwrap();
            self.carries(0) && is_established
        });
        wait("a reply arrives", || self.carries(1));
    }
}

pub(crate) fn nat_spec(family: Family, path: Path) -> Spec {
    let wanted = (&[Method::Nat, Method::Nat][..], family, path);
    let mut rows = SCENARIOS.iter();
    let row = rows.find(|row| (row.servers, row.family, row.path) == wanted);
    row.unwrap()
        .spec()
        .replace("ConnectionTimeout 1", "ConnectionTimeout 60")
}

fn follows_a_new_mac_address(family: Family, path: Path, next_hop: &str) {
    let cluster = start!(nat_spec(family, path));
    let stream = Stream::start(&cluster);
    stream.establish();
    let script = "cd /proc/sys/net; echo 1 >ipv4/conf/eth0/arp_notify; \
        [ ! -d ipv6 ] || echo 1 >ipv6/conf/eth0/ndisc_notify; \
        ip link set eth0 address 02:00:00:00:77:02";
    cluster.shell(next_hop, script);
    // The limit is less than the 30 s after which the ATM would verify the entry anyway.
    let limit = Duration::from_secs(15);
    eventually("the stream goes on", limit, || stream.carries(2)).unwrap();
}

tests! {
    a_stream_survives_the_failover_of_the_router:
        follows_a_new_mac_address(Family::V4, Path::ClientRouter, "router");
    a_stream_survives_the_failover_of_the_router_over_ipv6:
        follows_a_new_mac_address(Family::V6, Path::ClientRouter, "router");
    a_stream_follows_a_client_on_the_link_to_its_new_mac_address:
        follows_a_new_mac_address(Family::V4, Path::Flat, "client");
}

#[test]
fn a_backup_without_a_route_to_the_clients_is_reported() {
    let cluster = start!(nat_spec(Family::V4, Path::ClientRouter));
    Stream::start(&cluster);
    let (active, backup) = cluster.active_and_backup();
    cluster.exec_line(&backup, "ip route del default");
    let notice = format!("{} has no route to some clients", cluster.name_of(&backup));
    // A backup hears only of the connections that last.
    let _lines = cluster.lines(1);
    wait("status names the backup", || {
        let checked = cluster.atmctl(&active, &["status", "--check"]);
        checked.code != Some(0) && format!("{checked:?}").contains(&notice)
    });
}
