//! Ordinary daemons that listen on all addresses, behind `tunnel` and `direct`.

use std::fmt::Write as _;
use std::io::{IoSlice, IoSliceMut, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::thread;

use chaos_tests::cluster::{OPEN_MAX, SETTLE_MAX, on_every_address};
use chaos_tests::lab::{Host, has_ipv6, ready, skipped, tool_path, twin};
use chaos_tests::services::{ask_txt, towards};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};

use crate::common::{lacks_decapsulation, retry};
use crate::fixture::{Spec, TestCluster};

/// The servers, each with a port that no other server offers. The first server is also the ATM.
const SERVERS: [(Ipv4Addr, &str, u16); 3] = [
    (Ipv4Addr::new(10, 1, 0, 1), "tunnel", 5301),
    (Ipv4Addr::new(10, 1, 0, 12), "tunnel", 5302),
    (Ipv4Addr::new(10, 1, 0, 13), "direct", 5303),
];
const VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);

/// A length-prefixed query for the TXT record of `a.test` (RFC 1035 §4.2.2).
const TCP_QUERY: &[u8] = b"\0\x18\0\x01\x01\0\0\x01\0\0\0\0\0\0\x01a\x04test\0\0\x10\0\x01";

/// Returns one function per IP version, which maps an IPv4 address to that version.
fn versions() -> Vec<fn(Ipv4Addr) -> IpAddr> {
    let all: [fn(Ipv4Addr) -> IpAddr; 2] = [IpAddr::V4, |address| twin(address).into()];
    all[..if has_ipv6() { 2 } else { 1 }].to_vec()
}

/// Starts a cluster in which each server offers its port over TCP and UDP. `agent` is the health
/// check for UDP.
fn start(at: fn(Ipv4Addr) -> IpAddr, agent: &str) -> Option<TestCluster> {
    if !ready() || lacks_decapsulation() {
        return None;
    }
    let [mut services, mut servers, mut pool] = [const { String::new() }; 3];
    for (address, method, port) in SERVERS {
        writeln!(services, " Service udp{port} udp:{port} {agent}").unwrap();
        writeln!(services, " Service tcp{port} tcp:{port} none").unwrap();
        writeln!(servers, " Server by{port} {} {method}", at(address)).unwrap();
        writeln!(pool, " AddServer by{port} udp{port}/1 tcp{port}/1").unwrap();
    }
    let text = format!(
        "Services\n{services}EndServices\nServers\n{servers}EndServers\nServerPool pool fall=1\n\
         {pool} CheckServerFrequency 30\n CheckServerTimeout 10\n \
         CheckPortFrequency 2\n CheckPortTimeout 2\nEndServerPool\nAtmPool ATMs\n AddAtm 10.1.0.1\n\
         EndAtmPool\nVirtualHost vip\n Address {}\n AddAtmPool ATMs\n AddServerPool pool\n\
         EndVirtualHost\n",
        at(VIP)
    );
    let cluster = Spec::file(text).start();
    cluster.active();
    Some(cluster)
}

fn server(cluster: &TestCluster, address: Ipv4Addr) -> Host<'_> {
    let mut hosts = cluster.lab().hosts().into_iter();
    hosts.find(|host| host.address() == address).unwrap()
}

/// Opens a UDP socket on all addresses of one IP version, with a long read timeout.
fn listen(host: &Host<'_>, vip: IpAddr, port: u16) -> UdpSocket {
    let any = match vip {
        IpAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)),
        IpAddr::V6(_) => on_every_address(port),
    };
    let socket = host.in_netns(|| UdpSocket::bind(any)).unwrap().unwrap();
    socket.set_read_timeout(Some(SETTLE_MAX)).unwrap();
    socket
}

/// Echoes each datagram from the address and device that received it, as WireGuard does.
fn echo_by_the_same_device(socket: &UdpSocket) -> nix::Result<()> {
    let (fd, flags, mut buffer) = (socket.as_raw_fd(), MsgFlags::empty(), [0; 8192]);
    loop {
        let mut control = nix::cmsg_space!([u8; 64]);
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let request = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut control), flags)?;
        let (length, client, info) = (request.bytes, request.address, request.cmsgs()?.next());
        let info = match &info {
            Some(ControlMessageOwned::Ipv4PacketInfo(info)) => ControlMessage::Ipv4PacketInfo(info),
            Some(ControlMessageOwned::Ipv6PacketInfo(info)) => ControlMessage::Ipv6PacketInfo(info),
            other => panic!("no packet info, but {other:?}"),
        };
        let reply = [IoSlice::new(&buffer[..length])];
        sendmsg(fd, &reply, &[info], flags, client.as_ref())?;
    }
}

#[test]
fn udp_replies_through_the_receiving_device_reach_the_client() {
    for at in versions() {
        let Some(cluster) = start(at, "none") else {
            return;
        };
        let client = cluster.host("client");
        for (address, _, port) in SERVERS {
            let socket = listen(&server(&cluster, address), at(VIP), port);
            match at(VIP) {
                IpAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true).unwrap(),
                IpAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true).unwrap(),
            }
            thread::spawn(move || echo_by_the_same_device(&socket));
            let to = SocketAddr::from((at(VIP), port));
            let socket = client.in_netns(|| towards(to)).unwrap().unwrap();
            socket.set_read_timeout(Some(OPEN_MAX / 10)).unwrap();
            for length in [100, 5000] {
                retry(&format!("{length} bytes from {to}"), || {
                    let sent = socket.send(&vec![7; length]);
                    match sent.and_then(|_| socket.recv(&mut [0; 8192])) {
                        Ok(received) if received == length => Ok(()),
                        other => Err(format!("{other:?}")),
                    }
                });
            }
        }
    }
}

#[test]
fn dnsmasq_with_its_default_settings_serves_udp_and_tcp() {
    let Some(dnsmasq) = tool_path("dnsmasq") else {
        return skipped("dnsmasq is not installed");
    };
    for at in versions() {
        let Some(cluster) = start(at, "none") else {
            return;
        };
        let client = cluster.host("client");
        for (address, _, port) in SERVERS {
            let command = format!(
                "{} --keep-in-foreground --conf-file=/dev/null --pid-file --user=root \
                 --log-facility=- --no-resolv --port={port} --txt-record=a.test,hello",
                dnsmasq.display()
            );
            let host = server(&cluster, address);
            host.spawn("dnsmasq", command.split(' '), &[]).unwrap();
            let to = SocketAddr::from((at(VIP), port));
            let by_udp = client.in_netns(|| ask_txt(to, "a.test", 1, SETTLE_MAX));
            assert_eq!(by_udp.unwrap().unwrap(), "hello", "{to}");
            let by_tcp = || {
                let mut stream = TcpStream::connect_timeout(&to, OPEN_MAX)?;
                stream.set_read_timeout(Some(OPEN_MAX))?;
                stream.write_all(TCP_QUERY)?;
                stream.read_exact(&mut [0; TCP_QUERY.len()])
            };
            retry(&format!("an answer by TCP from {to}"), || {
                let answer = client.in_netns(by_tcp).unwrap();
                answer.map_err(|error| error.to_string())
            });
        }
    }
}

#[test]
fn a_check_finds_a_daemon_that_replies_from_its_own_address() {
    let Some(cluster) = start(IpAddr::V4, "dnsAgent") else {
        return;
    };
    for (address, _, port) in SERVERS {
        let socket = listen(&server(&cluster, address), VIP.into(), port);
        thread::spawn(move || {
            let mut message = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut message) {
                // Setting the QR bit turns a query into an empty answer (RFC 1035 §4.1.1).
                message[2] |= 0x80;
                let _lost = socket.send_to(&message[..length], client);
            }
        });
    }
    for (address, _, port) in SERVERS {
        let expected = format!("replies from {address} instead of {VIP}: make it listen");
        cluster.wait_for_status(&expected, &cluster.atms(), |status| {
            let offers = status.servers.iter().flat_map(|server| &server.services);
            let offers = offers.filter(|it| it.name == format!("udp{port}") && !it.healthy);
            let mut failures = offers.filter_map(|offer| offer.down.as_ref());
            failures.any(|down| down.reason.contains(&expected))
        });
    }
}
