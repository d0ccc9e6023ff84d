//! A server never advertises a VIP on the network.

use std::net::{IpAddr, UdpSocket};

use chaos_tests::cluster::SETTLE_MAX;
use node::real_server::role::{Method, Plan, start};

use super::encapsulator::{Checksums, Encapsulator};
use super::hosts::{CLIENT, CLIENT6, Hosts, SERVER, SERVER6, VIP, VIP6};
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
fn no_sysctl_makes_the_server_name_a_vip_in_arp() {
    let Some(lab) = Hosts::start() else { return };
    lab.run("client", &format!("ip route del {VIP}"));
    let entry = |address| lab.run("client", &format!("ip neigh show {address} dev eth0"));
    let direct = || Plan {
        method: Method::Direct,
        vips: vec![VIP],
        ..plan(&lab)
    };
    // ARP replies arrive in order. Once the server's own address is resolved, any reply for the VIP
    // would have arrived too.
    let assert_no_reply = || {
        lab.run("client", "ip neigh flush dev eth0");
        lab.on("client", || {
            let socket = UdpSocket::bind((CLIENT, 0)).unwrap();
            socket.send_to(b"?", (VIP, 9)).unwrap();
            socket.send_to(b"?", (SERVER, 9)).unwrap();
        });
        until(|| entry(SERVER).contains("lladdr"), || entry(SERVER));
        assert!(!entry(VIP).contains("lladdr"), "{}", entry(VIP));
    };
    lab.on_server(async || {
        // The test never polls `keep`, so the role does not restore the sysctls changed below.
        let role = start(direct()).await.unwrap();
        lab.sysctl("serv1", "ipv4/conf/all/route_localnet", "1");
        assert_no_reply();
        for key in [
            "all/arp_ignore",
            "eth0/arp_ignore",
            "all/arp_announce",
            "eth0/arp_announce",
        ] {
            lab.sysctl("serv1", &format!("ipv4/conf/{key}"), "0");
        }
        assert_no_reply();

        // Sending from the VIP makes the server resolve the client, which must still work.
        lab.server("ip neigh flush dev eth0");
        let socket = UdpSocket::bind((VIP, 0)).unwrap();
        socket.send_to(b"?", (CLIENT, 9)).unwrap();
        let client = || lab.server(&format!("ip neigh show {CLIENT} dev eth0"));
        until(|| client().contains("lladdr"), client);
        assert!(!entry(VIP).contains("lladdr"), "{}", entry(VIP));
        role.undo().await.unwrap();

        // Without nftables, the sysctls must suppress replies even with `route_localnet`.
        let role = start(direct()).await.unwrap();
        lab.server("nft flush ruleset");
        assert_no_reply();
        role.undo().await.unwrap();
    });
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
        role.undo().await.unwrap();
    });
}
