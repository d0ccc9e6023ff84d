//! Replies from NAT servers follow the routes and the neighbour table of the active ATM.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use chaos_tests::cluster::{Cluster, SETTLE_MAX, eventually};
use chaos_tests::lab::Lab;

use crate::common::{active_and_backup, exec, exec_line, lacks_ipv6, require_lab};
use crate::forwarding::scenarios::{Family, Method, Path, SCENARIOS, configuration};

/// A UDP service without a health check.
const PORT: u16 = 53;
/// A UDP flow that lasts longer than this counts as established.
const EXCHANGE_MAX: Duration = Duration::from_secs(2);

/// A flow in which the server sends, and the client has stopped sending.
struct Stream {
    cluster: Cluster,
    client: UdpSocket,
    server: UdpSocket,
    to: SocketAddr,
}

impl Stream {
    fn start(family: Family, path: Path) -> Self {
        let wanted = (&[Method::Nat, Method::Nat][..], family, path);
        let mut rows = SCENARIOS.iter();
        let row = rows.find(|row| (row.servers, row.family, row.path) == wanted);
        let text =
            configuration(row.unwrap()).replace("ConnectionTimeout 1", "ConnectionTimeout 60");
        let mut builder = Lab::builder().conf(text);
        if path == Path::ClientRouter {
            builder = builder.client_behind_router(None);
        }
        let cluster = Cluster::start_with(builder).unwrap();
        let vip = cluster.target();
        let bind = |host, port| {
            let any: IpAddr = match vip {
                IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            let bound = cluster
                .lab()
                .in_netns(host, || UdpSocket::bind((any, port)));
            let socket = bound.unwrap().unwrap();
            let limit = Duration::from_millis(50);
            socket.set_read_timeout(Some(limit)).unwrap();
            socket
        };
        let client = bind("client", 0);
        let servers = [bind("serv1", PORT), bind("serv2", PORT)];
        let mut found = None;
        eventually("a server gets a request", SETTLE_MAX, || {
            client.send_to(b"?", (vip, PORT)).unwrap();
            found = servers.iter().find_map(|server| {
                let (_, from) = server.recv_from(&mut [0; 8]).ok()?;
                Some((server.try_clone().unwrap(), from))
            });
            found.is_some()
        })
        .unwrap();
        let (server, to) = found.unwrap();
        Self {
            cluster,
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
        let (vip, started) = (self.cluster.target(), Instant::now());
        eventually("the flow is established", SETTLE_MAX, || {
            let is_established = started.elapsed() > EXCHANGE_MAX;
            self.client.send_to(b"?", (vip, PORT)).unwrap();
            self.carries(0) && is_established
        })
        .unwrap();
        eventually("a reply arrives", SETTLE_MAX, || self.carries(1)).unwrap();
    }
}

fn follows_a_new_mac_address(family: Family, path: Path, next_hop: &str) {
    require_lab!();
    if family == Family::V6 && lacks_ipv6() {
        return;
    }
    let stream = Stream::start(family, path);
    stream.establish();
    let script = "cd /proc/sys/net; echo 1 >ipv4/conf/eth0/arp_notify; \
        [ ! -d ipv6 ] || echo 1 >ipv6/conf/eth0/ndisc_notify; \
        ip link set eth0 address 02:00:00:00:77:02";
    exec(&stream.cluster, next_hop, &["sh", "-ec", script]);
    // The limit is less than the 30 s after which the ATM would verify the entry anyway.
    let limit = Duration::from_secs(15);
    eventually("the stream goes on", limit, || stream.carries(2)).unwrap();
}

#[test]
fn a_stream_survives_the_failover_of_the_router() {
    follows_a_new_mac_address(Family::V4, Path::ClientRouter, "router");
}

#[test]
fn a_stream_survives_the_failover_of_the_router_over_ipv6() {
    follows_a_new_mac_address(Family::V6, Path::ClientRouter, "router");
}

#[test]
fn a_stream_follows_a_client_on_the_link_to_its_new_mac_address() {
    follows_a_new_mac_address(Family::V4, Path::Flat, "client");
}

#[test]
fn a_backup_without_a_route_to_the_clients_is_reported() {
    require_lab!();
    let Stream { cluster, .. } = Stream::start(Family::V4, Path::ClientRouter);
    let (active, backup) = active_and_backup(&cluster);
    exec_line(&cluster, &backup, "ip route del default");
    let notice = format!(
        "{} has no route to some clients",
        cluster.name_of(&backup).unwrap()
    );
    eventually("status names the backup", SETTLE_MAX, || {
        let _lines = cluster.lines(1).unwrap().finish(SETTLE_MAX);
        let checked = cluster.atmctl(&active, &["status", "--check"]).unwrap();
        checked.code != Some(0) && format!("{checked:?}").contains(&notice)
    })
    .unwrap();
}
