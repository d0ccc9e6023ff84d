//! The ATM's host routes clients to a `nat` server's own address, beside the service at the VIP.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::twin;
use dataplane_bpf::testing::lacks_fast_path;

use crate::common::{lacks_ipv6, wait};
use crate::fixture::{Spec, start};

const PORT: u16 = 4000;

#[test]
fn a_client_uses_one_port_for_the_vip_and_then_for_the_server() {
    play(IpAddr::V4);
}

#[test]
fn the_same_works_over_ipv6() {
    if !lacks_ipv6() {
        play(|address| twin(address).into());
    }
}

fn play(address: fn(Ipv4Addr) -> IpAddr) {
    let [gateway, server] = [1, 11].map(|host| address(Ipv4Addr::new(192, 168, 7, host)));
    let [atm, vip] = [1, 100].map(|host| address(Ipv4Addr::new(10, 1, 0, host)));
    let spec = Spec::file(format!(
        "NAT\n Gateway {gateway}\nEndNAT\n\
         Services\n Service stream tcp:{PORT} none scheduler=maglev\n\
         Service query udp:{PORT} none scheduler=maglev\nEndServices\n\
         Servers\n Server app {server} nat\nEndServers\n\
         ServerPool apps\n AddServer app stream/1 query/1\nEndServerPool\n\
         AtmPool ATMs\n AddAtm 10.1.0.1\nEndAtmPool\n\
         VirtualHost {vip}\n AddAtmPool ATMs\n AddServerPool apps\nEndVirtualHost\n"
    ));
    let cluster = start!(spec.lab(|lab| lab.networks(2)).patient());
    let route = "sysctl -w net.ipv4.ip_forward=1; sysctl -ew net.ipv6.conf.all.forwarding=1";
    cluster.shell("atm1", route);
    cluster.shell("client", &format!("ip route add {server} via {atm}"));
    let listener = cluster.inside("serv1", || TcpListener::bind((server, PORT)).unwrap());
    let resolver = cluster.inside("serv1", || UdpSocket::bind((server, PORT)).unwrap());
    resolver.set_read_timeout(Some(SETTLE_MAX)).unwrap();
    let visit = |to: IpAddr| {
        let connect = || TcpStream::connect_timeout(&(to, PORT).into(), SETTLE_MAX);
        let mut stream = cluster.inside("client", connect).unwrap();
        let (mut accepted, client) = listener.accept().unwrap();
        accepted.write_all(b"x").unwrap();
        stream.set_read_timeout(Some(SETTLE_MAX)).unwrap();
        stream.read_exact(&mut [0]).unwrap();
        // The client closes first, so that the server forgets the connection.
        drop(stream);
        assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
        drop(accepted);
        wait("the end at the server", || {
            let sockets = format!("ss -Htn state connected sport {PORT}");
            cluster.exec_line("serv1", &sockets).is_empty()
        });

        let socket = cluster.inside("client", || UdpSocket::bind(client).unwrap());
        socket.connect((to, PORT)).unwrap();
        socket.set_read_timeout(Some(SETTLE_MAX)).unwrap();
        socket.send(b"?").unwrap();
        let (_, sender) = resolver.recv_from(&mut [0]).unwrap();
        resolver.send_to(b"!", sender).unwrap();
        socket.recv(&mut [0]).unwrap();
    };
    // The engine opens the first connections, and the kernel the later ones.
    for port in 40_000..40_006 {
        let only = format!("sysctl -w net.ipv4.ip_local_port_range='{port} {port}'");
        cluster.shell("client", &only);
        visit(vip);
        visit(server);
    }
    if !lacks_fast_path() && std::env::var_os("ATM_OFFLOAD").is_none() {
        assert!(cluster.counter_total("connection-offloaded") >= 2);
    }
}
