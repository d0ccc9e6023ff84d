//! TCP and UDP between real kernels, through the server role's tunnel.

use std::io::{IoSlice, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::skipped;
use dataplane_core::testing::{Packet, Packet6};
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg, setsockopt, sockopt};
use node::real_server::role::{Decapsulation, Method, Plan, ServerRole, TunnelCounters};
use pnet::packet::ip::IpNextHeaderProtocols;
use pnet::packet::ipv4::MutableIpv4Packet;
use pnet::packet::ipv6::MutableIpv6Packet;
use rustix::net::sockopt::{set_ip_tos, set_ipv6_tclass};

use super::encapsulator::{Checksums, Encapsulator, TunnelSender};
use super::hosts::{
    CLIENT, CLIENT6, EXISTING_VIP, Hosts, SERVER, SERVER6, VIP, VIP2, VIP6, client,
};
use super::{plan, start_or_skip, start_with};
use crate::bare_lab;
use crate::common::retry;

/// The outer address, the VIP, and the MSS that fits an MTU of 1500 (docs/design/packets.md).
pub(super) const COMBINATIONS: [(IpAddr, IpAddr, u16); 4] = [
    (SERVER, VIP, 1440),
    (SERVER, VIP6, 1420),
    (SERVER6, VIP, 1420),
    (SERVER6, VIP6, 1400),
];

pub(super) fn with_and_without_bpf() -> impl Iterator<Item = ((IpAddr, IpAddr, u16), bool)> {
    COMBINATIONS
        .into_iter()
        .flat_map(|it| [(it, true), (it, false)])
}

pub(super) fn plan_to(lab: &Hosts, server: IpAddr) -> Plan {
    Plan {
        address: server,
        atms: vec![client(server)],
        ..plan(lab)
    }
}

#[test]
fn a_client_reaches_the_vip_through_each_tunnel_and_the_answer_comes_directly() {
    let Some(lab) = Hosts::start() else { return };
    for (server, vip, mss) in COMBINATIONS {
        // Try single segments as on a wire, and GSO frames as between hosts on one machine.
        for (segments, checksums) in [
            ("1", Checksums::Finished),
            ("16", Checksums::Finished),
            ("16", Checksums::Unfinished),
        ] {
            let what = format!("{vip} in {server}, {segments} segments, {checksums:?}");
            lab.run(
                "client",
                &format!("ip link set out0 gso_max_segs {segments}"),
            );
            lab.on_server(async || {
                let Some(role) = start_or_skip(plan_to(&lab, server)).await else {
                    return;
                };
                if role.decapsulation() == Decapsulation::Kernel
                    && checksums == Checksums::Unfinished
                {
                    skipped("the kernel's tunnel wants finished checksums");
                    return role.undo().await.unwrap();
                }
                tcp(&lab, &role, (server, vip, mss), checksums, &what);
                role.undo().await.unwrap();
            });
        }
    }
}

/// Echoes 400 kB over one connection, and checks the MSS, the packet sizes and the counters.
pub(super) fn tcp(
    lab: &Hosts,
    role: &ServerRole,
    (server, vip, mss): (IpAddr, IpAddr, u16),
    checksums: Checksums,
    what: &str,
) {
    const BYTES: usize = 400_000;
    let listener = bound(|| TcpListener::bind((vip, 8080)));
    let echo = std::thread::spawn(move || {
        let (mut stream, peer) = listener.accept().unwrap();
        let mut received = vec![0; BYTES];
        stream.read_exact(&mut received).unwrap();
        stream.write_all(&received).unwrap();
        peer
    });
    let seen = lab.on("client", || {
        let mut encapsulator = Encapsulator::start(checksums, server);
        let mut stream = connect(vip, SETTLE_MAX).unwrap_or_else(|error| panic!("{what}: {error}"));
        let sent: Vec<u8> = (0..BYTES)
            .map(|i| u8::try_from(i * 7 % 251).unwrap())
            .collect();
        stream.write_all(&sent).unwrap();
        let mut echoed = vec![0; BYTES];
        stream.read_exact(&mut echoed).unwrap();
        assert!(echoed == sent, "the bytes came back changed: {what}");
        encapsulator.stop().unwrap()
    });
    assert_eq!(echo.join().unwrap().ip(), client(vip), "{what}");
    assert!(
        !seen.mss.is_empty() && seen.mss.iter().all(|announced| *announced == mss),
        "{what}: {seen:?}"
    );
    // Without GSO, the captured packets have the sizes that a wire would carry.
    if what.contains(", 1 segments") {
        assert!(
            seen.longest <= 1500,
            "full segments fit the tunnel: {what}: {seen:?}"
        );
        assert!(seen.longest > 1480, "and fill it: {what}: {seen:?}");
    }
    let is_unfinished = checksums == Checksums::Unfinished;
    assert_eq!(seen.unfinished > 0, is_unfinished, "{what}: {seen:?}");
    // Poll, because the last packet may still be in flight, or only one counter may include it yet.
    let delivered = || {
        let counters = role.counters();
        (counters.delivered, counters.delivered_partial_checksum)
    };
    until(
        || delivered() == (seen.tunnelled, seen.unfinished),
        || format!("{what}: {seen:?} {:?}", role.counters()),
    );
}

#[test]
fn datagrams_reach_the_vip_through_each_tunnel() {
    let Some(lab) = Hosts::start() else { return };
    for (server, vip, _) in COMBINATIONS {
        lab.on_server(async || {
            let Some(role) = start_or_skip(plan_to(&lab, server)).await else {
                return;
            };
            let service = bound(|| UdpSocket::bind((vip, 5353)));
            service.set_read_timeout(Some(SETTLE_MAX)).unwrap();
            let echo = std::thread::spawn(move || {
                let mut buffer = [0; 2000];
                let (length, peer) = service.recv_from(&mut buffer).unwrap();
                service.send_to(&buffer[..length], peer).unwrap();
            });
            let request = vec![0x5a_u8; 1200];
            lab.on("client", || {
                let _encapsulator = Encapsulator::start(Checksums::Finished, server);
                let socket = UdpSocket::bind((client(vip), 0)).unwrap();
                socket.set_read_timeout(Some(SETTLE_MAX)).unwrap();
                socket.connect((vip, 5353)).unwrap();
                socket.send(&request).unwrap();
                let mut reply = [0; 2000];
                let length = socket
                    .recv(&mut reply)
                    .unwrap_or_else(|error| panic!("{vip} in {server}: {error}"));
                assert!(reply[..length] == request[..], "{vip} in {server}");
            });
            echo.join().unwrap();
            // A packet is counted after its delivery.
            until(
                || role.counters().delivered == 1,
                || format!("{vip} in {server}: {:?}", role.counters()),
            );
            role.undo().await.unwrap();
        });
    }
}

/// WireGuard replies through the device of the request, and wg-quick sends packets with any other
/// mark than WireGuard's into the VPN.
#[test]
fn a_reply_into_the_tunnel_is_routed_by_the_mark_of_its_sender() {
    let Some(lab) = Hosts::start() else { return };
    lab.server("ip link add vpn up type veth");
    lab.server("ip route add default dev vpn table 51820");
    lab.server("ip rule add not fwmark 51820 table 51820");
    let client = lab.on("client", || UdpSocket::bind((CLIENT, 4000)).unwrap());
    client.set_read_timeout(Some(SETTLE_MAX)).unwrap();
    lab.on_server(async || {
        let Some(role) = start_or_skip(plan(&lab)).await else {
            return;
        };
        reply_into_the_tunnel();
        assert_eq!(client.recv_from(&mut [0]).unwrap().1.ip(), VIP);
        role.undo().await.unwrap();
    });
}

/// Sends a datagram from the VIP to the client's port 4000, as WireGuard does.
pub(super) fn reply_into_the_tunnel() {
    let socket = UdpSocket::bind((VIP, 5353)).unwrap();
    setsockopt(&socket, sockopt::Mark, &51_820).unwrap();
    let info = nix::libc::in_pktinfo {
        ipi_ifindex: if_nametoindex("atmtun0").unwrap().cast_signed(),
        ipi_spec_dst: nix::libc::in_addr {
            s_addr: bare_lab::VIP.to_bits().to_be(),
        },
        ipi_addr: nix::libc::in_addr { s_addr: 0 },
    };
    let to = SockaddrStorage::from(SocketAddr::new(CLIENT, 4000));
    let (reply, info) = (IoSlice::new(b"?"), ControlMessage::Ipv4PacketInfo(&info));
    let (socket, flags) = (socket.as_raw_fd(), MsgFlags::empty());
    sendmsg(socket, &[reply], &[info], flags, Some(&to)).unwrap();
}

/// Builds a datagram from the client's port 4000, whole or as two fragments.
pub(super) fn datagram(vip: IpAddr, port: u16, data: &[u8], in_two: bool) -> Vec<Vec<u8>> {
    // The offset, the More Fragments flag and the bytes of each fragment.
    let parts = |payload: &[u8]| {
        [
            (0, 1, payload[..16].to_vec()),
            (16, 0, payload[16..].to_vec()),
        ]
    };
    match (client(vip), vip) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let whole = Packet::udp((from, 4000), (to, port), data);
            let part = |(offset, more, payload): (u16, u16, _)| {
                let fragment = (more << 13) | (offset / 8);
                Packet {
                    id: port,
                    fragment,
                    payload,
                    ..whole.clone()
                }
                .bytes()
            };
            if in_two {
                parts(&whole.payload).map(part).into()
            } else {
                vec![whole.bytes()]
            }
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let whole = Packet6::udp((from, 4000), (to, port), data);
            let part = |(offset, more, payload): (u16, u16, _)| {
                let extensions = [17 << 8, offset | more, 0, port]
                    .map(u16::to_be_bytes)
                    .concat();
                Packet6 {
                    next: 44,
                    extensions,
                    payload,
                    ..whole.clone()
                }
                .bytes()
            };
            if in_two {
                parts(&whole.payload).map(part).into()
            } else {
                vec![whole.bytes()]
            }
        }
        _ => panic!("a packet has one IP version"),
    }
}

/// Builds the error that a client sends if nothing listens on its port 4000.
fn port_unreachable(vip: IpAddr, port: u16) -> Vec<u8> {
    match (client(vip), vip) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let quote = Packet::udp((to, port), (from, 4000), b"").bytes();
            Packet::icmp(from, to, 3, 3, [0; 4], &quote).bytes()
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let quote = Packet6::udp((to, port), (from, 4000), b"").bytes();
            Packet6::icmp(from, to, 1, 4, [0; 4], &quote).bytes()
        }
        _ => panic!("a packet has one IP version"),
    }
}

#[test]
fn the_tunnel_reaches_only_the_ports_of_services() {
    const DATA: &[u8] = &[7; 40];
    let Some(lab) = Hosts::start() else { return };
    for ((server, vip, _), has_bpf) in with_and_without_bpf() {
        lab.on_server(async || {
            let Some(mut role) = start_with(has_bpf, plan_to(&lab, server)).await else {
                return;
            };
            let what = format!("{vip} in {server}, BPF: {has_bpf}");
            let send = |packets: Vec<Vec<u8>>| {
                lab.on("client", || {
                    let sender = TunnelSender::to(server);
                    packets.iter().for_each(|packet| sender.send(packet));
                });
            };
            // 8080 is the port of a TCP service only.
            let [service, private] = [5353, 8080].map(|port| {
                let socket = bound(|| UdpSocket::bind((vip, port)));
                socket.connect((client(vip), 4000)).unwrap();
                socket.set_read_timeout(Some(SETTLE_MAX)).unwrap();
                socket
            });
            let mut buffer = [0; 100];
            for in_two in [false, true] {
                send(datagram(vip, 8080, &[0; 30], in_two));
                send(datagram(vip, 5353, DATA, in_two));
                assert_eq!(service.recv(&mut buffer).unwrap(), DATA.len(), "{what}");
            }
            send(vec![port_unreachable(vip, 5353)]);
            let error = service.recv(&mut buffer).unwrap_err();
            assert_eq!(
                error.kind(),
                std::io::ErrorKind::ConnectionRefused,
                "{what}"
            );

            // Add the port to a service. The next datagram must be the first one that this port
            // receives.
            let mut more = plan_to(&lab, server);
            more.ports.udp = more.ports.udp.with(&8080.into());
            role.update(more).await.unwrap();
            send(datagram(vip, 8080, DATA, false));
            assert_eq!(private.recv(&mut buffer).unwrap(), DATA.len(), "{what}");
            role.undo().await.unwrap();
        });
    }
}

/// Builds an IP header without a payload, for ICMP or ICMPv6.
fn packet(source: IpAddr, destination: IpAddr) -> Vec<u8> {
    let mut bytes = vec![0; if source.is_ipv4() { 20 } else { 40 }];
    match (source, destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let mut header = MutableIpv4Packet::new(&mut bytes).unwrap();
            header.set_version(4);
            header.set_header_length(5);
            header.set_total_length(20);
            header.set_next_level_protocol(IpNextHeaderProtocols::Icmp);
            header.set_source(source);
            header.set_destination(destination);
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let mut header = MutableIpv6Packet::new(&mut bytes).unwrap();
            header.set_version(6);
            header.set_next_header(IpNextHeaderProtocols::Icmpv6);
            header.set_source(source);
            header.set_destination(destination);
        }
        _ => panic!("a packet has one IP version"),
    }
    bytes
}

#[test]
fn packets_that_do_not_belong_are_counted_by_name_and_not_delivered() {
    let Some(lab) = Hosts::start() else { return };
    for server in [SERVER, SERVER6] {
        lab.on_server(async || {
            let only_v4 = Plan {
                vips: vec![VIP, EXISTING_VIP],
                ..plan_to(&lab, server)
            };
            let Some(mut role) = start_or_skip(only_v4).await else {
                return;
            };
            if role.decapsulation() == Decapsulation::Kernel {
                skipped("the kernel decapsulates, and counts fewer reasons");
                return role.undo().await.unwrap();
            }
            let (to_server4, to_server6) = (packet(CLIENT, SERVER), packet(CLIENT6, SERVER6));
            lab.on("client", || {
                let sender = TunnelSender::to(server);
                sender.send(&to_server4);
                sender.send(&to_server6);
                sender.send_as(0, &to_server4[..19]);
                sender.send_as(1, &to_server6[..39]);
                sender.send_as(0, &[0x60; 40]);
                sender.send_as(1, &[0x45; 40]);
            });
            until_counted(&role, server, |it| {
                [it.inner_destination, it.inner_truncated, it.inner_version] == [2; 3]
            });
            assert_eq!(role.counters().delivered, 0);

            // Packets for VIP2 and VIP6 are accepted only after an update adds those VIPs.
            let to_new_vips = || {
                lab.on("client", || {
                    let sender = TunnelSender::to(server);
                    sender.send(&packet(CLIENT, VIP2));
                    sender.send(&packet(CLIENT6, VIP6));
                });
            };
            to_new_vips();
            until_counted(&role, server, |counters| counters.inner_destination == 4);
            role.update(Plan {
                vips: vec![VIP, VIP2, VIP6, EXISTING_VIP],
                ..plan_to(&lab, server)
            })
            .await
            .unwrap();
            to_new_vips();
            until_counted(&role, server, |counters| counters.delivered == 2);

            // Mark congestion on packets whose inner header does not support ECN.
            lab.on("client", || {
                let sender = TunnelSender::to(server);
                for socket in &sender.sockets {
                    if server.is_ipv4() {
                        set_ip_tos(socket, 0b11).unwrap();
                    } else {
                        set_ipv6_tclass(socket, 0b11).unwrap();
                    }
                }
                sender.send(&packet(CLIENT, VIP2));
                sender.send(&packet(CLIENT6, VIP6));
            });
            until_counted(&role, server, |counters| counters.outer_congestion == 2);
            assert_eq!(role.counters().delivered, 2);
            role.undo().await.unwrap();

            let elsewhere = if server.is_ipv4() { VIP2 } else { VIP6 };
            let foreign_plan = Plan {
                atms: vec![elsewhere],
                ..plan_to(&lab, server)
            };
            let Some(mut role) = start_or_skip(foreign_plan).await else {
                return;
            };
            let mut encapsulator = lab.on("client", || {
                let encapsulator = Encapsulator::start(Checksums::Finished, server);
                assert!(connect(VIP, Duration::from_millis(300)).is_err());
                assert!(connect(VIP6, Duration::from_millis(300)).is_err());
                encapsulator
            });
            until_counted(&role, server, |it| it.outer_source > 1);
            // A SYN that is still queued would be delivered after the update.
            let seen = encapsulator.stop().unwrap();
            until_counted(&role, server, |it| it.outer_source == seen.tunnelled);
            assert_eq!(role.counters().delivered, 0);

            // A new configuration can change the list of ATMs.
            let known = plan_to(&lab, server);
            assert!(role.can_become(&known));
            let direct = Plan {
                method: Method::Direct,
                ..known.clone()
            };
            assert!(!role.can_become(&direct));
            role.update(known).await.unwrap();
            lab.on("client", || {
                TunnelSender::to(server).send(&packet(client(VIP), VIP));
            });
            until_counted(&role, server, |counters| counters.delivered == 1);
            role.undo().await.unwrap();
        });
    }
}

#[test]
fn an_ipv6_vip_that_comes_later_serves_connections() {
    let Some(lab) = Hosts::start() else { return };
    let before = lab.snapshot();
    lab.on_server(async || {
        let only_v4 = Plan {
            vips: vec![VIP],
            ..plan(&lab)
        };
        let Some(mut role) = start_or_skip(only_v4).await else {
            return;
        };
        if role.decapsulation() == Decapsulation::Process {
            role.update(Plan {
                vips: vec![VIP, VIP6],
                ..plan(&lab)
            })
            .await
            .unwrap();
            let combination = (SERVER, VIP6, 1420);
            tcp(&lab, &role, combination, Checksums::Finished, "later");
        }
        role.undo().await.unwrap();
    });
    lab.assert_unchanged(&before, "at the end");
}

/// Retries `bind` until the port is free. A child forked by another test holds a copy of every
/// socket until it calls exec, so a closed socket may briefly keep its port.
pub(super) fn bound<T>(bind: impl Fn() -> std::io::Result<T>) -> T {
    let bind = || bind().map_err(|error| error.to_string());
    retry("a free port", bind)
}

fn connect(vip: IpAddr, patience: Duration) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&SocketAddr::from((vip, 8080)), patience)?;
    stream.set_read_timeout(Some(SETTLE_MAX))?;
    stream.set_write_timeout(Some(SETTLE_MAX))?;
    Ok(stream)
}

pub(super) fn until(holds: impl Fn() -> bool, state: impl Fn() -> String) {
    let check = || holds().then_some(()).ok_or_else(&state);
    retry("a condition", check);
}

pub(super) fn until_counted(
    role: &ServerRole,
    server: IpAddr,
    holds: impl Fn(TunnelCounters) -> bool,
) {
    let state = || format!("{server}: {:?}", role.counters());
    until(|| holds(role.counters()), state);
}
