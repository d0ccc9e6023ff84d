//! A server never advertises an IPv6 VIP on the network.

use std::net::{IpAddr, UdpSocket};

use chaos_tests::cluster::SETTLE_MAX;

use super::encapsulator::{Checksums, Encapsulator};
use super::hosts::{CLIENT6, Hosts, SERVER, SERVER6, VIP6};
use super::tunnel::until;
use super::{plan, start_or_skip};

/// Makes the client resolve an address, and returns its neighbour entry.
fn asked(lab: &Hosts, address: IpAddr) -> String {
    lab.on("client", || {
        // Nothing listens on this port. The packet only triggers a solicitation.
        let socket = UdpSocket::bind((CLIENT6, 0)).unwrap();
        socket.send_to(b"?", (address, 9)).unwrap();
    });
    neighbour(lab, address)
}

fn neighbour(lab: &Hosts, address: IpAddr) -> String {
    lab.run("client", &format!("ip -6 neigh show {address} dev eth0"))
}

#[test]
fn the_server_answers_no_solicitation_for_a_vip_and_makes_none_with_it() {
    let Some(lab) = Hosts::start() else { return };
    lab.on_server(async || {
        let Some(role) = start_or_skip(plan(&lab)).await else {
            return;
        };
        let standing = lab.server("ip -6 -o addr show dev lo");
        let vip = standing
            .lines()
            .find(|line| line.contains(&format!("{VIP6}/128")))
            .unwrap();
        assert!(
            vip.contains("deprecated") && !vip.contains("tentative"),
            "never a source of this host's own connections: {vip}"
        );

        // To reply, the server must resolve the client. It must not use the VIP as the source of
        // that solicitation.
        let service = UdpSocket::bind((VIP6, 5353)).unwrap();
        let echo = std::thread::spawn(move || {
            let mut buffer = [0; 64];
            let (length, peer) = service.recv_from(&mut buffer).unwrap();
            service.send_to(&buffer[..length], peer).unwrap();
        });
        lab.on("client", || {
            let _encapsulator = Encapsulator::start(Checksums::Finished, SERVER);
            let socket = UdpSocket::bind((CLIENT6, 0)).unwrap();
            socket.connect((VIP6, 5353)).unwrap();
            socket.set_read_timeout(Some(SETTLE_MAX)).unwrap();
            socket.send(b"who").unwrap();
            let mut reply = [0; 64];
            assert_eq!(socket.recv(&mut reply).unwrap(), 3);
        });
        echo.join().unwrap();
        assert_eq!(neighbour(&lab, VIP6), "", "nobody told of the VIP");
        assert!(
            lab.server("ip -6 neigh show dev eth0")
                .contains(&CLIENT6.to_string()),
            "the server did ask for the client"
        );

        // The server must ignore solicitations for the VIP, even with forwarding and proxying on.
        lab.run("client", &format!("ip -6 route del {VIP6}"));
        for forwarding in ["0", "1"] {
            lab.sysctl("serv1", "ipv6/conf/all/forwarding", forwarding);
            lab.sysctl("serv1", "ipv6/conf/eth0/proxy_ndp", forwarding);
            lab.run("client", "ip -6 neigh flush dev eth0");
            until(
                || asked(&lab, SERVER6).contains("lladdr"),
                || "the server answers for itself".to_owned(),
            );
            asked(&lab, VIP6);
            // The entry fails after three unanswered solicitations, one second apart (RFC 4861
            // §10). The kernel may remove a failed entry before the test has seen it.
            until(
                || {
                    let entry = neighbour(&lab, VIP6);
                    if entry.is_empty() {
                        asked(&lab, VIP6);
                    }
                    entry.contains("FAILED")
                },
                || format!("forwarding {forwarding}: {}", neighbour(&lab, VIP6)),
            );
            assert!(!neighbour(&lab, VIP6).contains("lladdr"));
        }
        role.stop().await.unwrap();
    });
}
