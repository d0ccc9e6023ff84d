//! The guard keeps the kernel from replying for a VIP, and leaves ARP alone. Its BPF programs and
//! its nftables table must pass the same tests.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use chaos_tests::cluster::SETTLE_MAX;
use conf::{Prefix, Protocol};
use dataplane::{FirewallSpec, Guard, LeaseCell, NatServer, OffloadMode, PortKind, boottime};
use model::ids::Epoch;

use super::traffic::open_channel;
use super::vlan::frame;
use super::{LIMIT, PORT, config, start_lab};
use crate::bare_lab::{ATM, BareLab, CLIENT, SERVER, VIP};
use crate::common::{ensure, retry, tests};

tests! {
    bpf_hides_an_ipv4_vip: with_bpf(the_kernel_does_not_reply_for_an_ipv4_vip);
    bpf_hides_an_ipv6_vip: with_bpf(the_kernel_does_not_reply_for_an_ipv6_vip);
    bpf_hides_nat_replies: with_bpf(the_kernel_does_not_forward_replies_of_nat_servers);
    bpf_blocks_at_floating_addresses: with_bpf(a_floating_address_is_closed_to_blocked_networks);
    bpf_skips_other_devices: with_bpf(frames_for_devices_on_top_of_the_interface_pass);
    nftables_hides_an_ipv4_vip: with_nftables(the_kernel_does_not_reply_for_an_ipv4_vip);
    nftables_hides_an_ipv6_vip: with_nftables(the_kernel_does_not_reply_for_an_ipv6_vip);
    nftables_hides_nat_replies: with_nftables(the_kernel_does_not_forward_replies_of_nat_servers);
    nftables_blocks_at_floating_addresses:
        with_nftables(a_floating_address_is_closed_to_blocked_networks);
}

/// A test, which gets a function that makes `atm1` hide the traffic of a spec.
type Test = fn(&BareLab, &mut dyn FnMut(FirewallSpec));

fn with_bpf(test: Test) {
    let Some(lab) = start_lab().filter(|_| !dataplane_bpf::testing::lacks_bpf()) else {
        return;
    };
    // The engine gets no table, so that only the kernel could reply.
    let (config, lease) = (
        config("eth0", PortKind::Ring, OffloadMode::Off),
        Arc::new(LeaseCell::new()),
    );
    let (engine, _events) = lab
        .on("atm1", || dataplane::start(config, Arc::clone(&lease)))
        .unwrap();
    assert!(lease.grant(Epoch(1), boottime() + 10 * LIMIT));
    let mut guard = Guard::new(&["eth0".into()], &engine);
    test(&lab, &mut |spec| {
        lab.on("atm1", || guard.put(&spec, false)).unwrap();
        assert!(!lab.run("atm1", "nft list tables").contains("atm_"));
    });
}

fn with_nftables(test: Test) {
    let Some(lab) = start_lab() else { return };
    test(&lab, &mut |spec| {
        lab.exec(
            "atm1",
            &["nft", &spec.ruleset(&["eth0".into(), "missing0".into()])],
        );
        // nft 1.0.6 accepts some rules that it cannot print, or load again.
        lab.exec(
            "atm1",
            &[
                "sh",
                "-ec",
                "(echo flush ruleset; nft list ruleset) | nft -f -",
            ],
        );
    });
}

fn the_kernel_does_not_reply_for_an_ipv4_vip(lab: &BareLab, put: &mut dyn FnMut(FirewallSpec)) {
    // The worst case: the ATM's own kernel has the VIP, and a program listens on it.
    lab.run("atm1", &format!("ip addr add {VIP}/32 dev lo"));
    let vip = IpAddr::from(VIP);
    let _listener = lab.on("atm1", || TcpListener::bind((vip, PORT)).unwrap());
    assert!(connects(lab, vip, 20_000), "without the firewall");

    put(hiding(&[vip]));
    assert!(!connects(lab, vip, 700));
    let neighbours = lab.run("client", &format!("ip neigh show {vip}"));
    assert!(neighbours.contains("lladdr"), "ARP must pass: {neighbours}");

    put(hiding(&[vip]));
    assert!(!connects(lab, vip, 300), "after the same update again");
    put(hiding(&[]));
    assert!(connects(lab, vip, 20_000), "with an empty firewall");
}

fn the_kernel_does_not_reply_for_an_ipv6_vip(lab: &BareLab, put: &mut dyn FnMut(FirewallSpec)) {
    let vip: IpAddr = "fd00:9::100".parse().unwrap();
    lab.run("client", "ip addr add fd00:9::1/64 dev eth0 nodad");
    lab.run("atm1", "ip addr add fd00:9::100/64 dev eth0 nodad");
    let _listener = lab.on("atm1", || TcpListener::bind((vip, PORT)).unwrap());
    assert!(connects(lab, vip, 20_000), "without the firewall");

    put(hiding(&[vip]));
    lab.run("client", "ip neigh flush dev eth0");
    assert!(!connects(lab, vip, 700));
    let neighbours = lab.run("client", "ip -6 neigh show fd00:9::100");
    assert!(
        neighbours.contains("lladdr"),
        "solicitations must pass: {neighbours}"
    );
    put(hiding(&[]));
    assert!(connects(lab, vip, 20_000));
}

/// With `ip_forward=1`, the ATM's kernel would pass a reply to the client untranslated.
fn the_kernel_does_not_forward_replies_of_nat_servers(
    lab: &BareLab,
    put: &mut dyn FnMut(FirewallSpec),
) {
    let far = Ipv4Addr::new(10, 77, 0, 1);
    lab.run("client", &format!("ip addr add {far}/32 dev lo"));
    lab.run("atm1", &format!("ip route add {far} via {CLIENT}"));
    lab.run("serv1", &format!("ip route add {far} via {ATM}"));
    lab.sysctl("atm1", "ipv4/ip_forward", "1");
    for device in ["all", "eth0"] {
        lab.sysctl("atm1", &format!("ipv4/conf/{device}/send_redirects"), "0");
    }

    let bind = |host, address: Ipv4Addr, port: u16| {
        lab.on(host, || UdpSocket::bind((address, port)).unwrap())
    };
    let (at_client, at_atm) = (bind("client", far, 9000), bind("atm1", ATM, 9000));
    let [service, other] = [53, 5353].map(|port| bind("serv1", SERVER, port));
    let receive = |socket: &UdpSocket| {
        socket.set_read_timeout(Some(SETTLE_MAX)).unwrap();
        let mut bytes = [0; 16];
        let length = socket.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    };
    service.send_to(b"unfiltered", (far, 9000)).unwrap();
    assert_eq!(receive(&at_client), "unfiltered");

    let server = |address, protocol, port: u16, own| NatServer {
        address,
        protocol,
        ports: port.into(),
        checked_from: Some(own),
    };
    let (server6, atm6) = ("fd00:9::3".parse().unwrap(), "fd00:9::2".parse().unwrap());
    let spec = FirewallSpec {
        vips: vec![VIP.into()],
        nat_servers: vec![
            server(SERVER.into(), Protocol::Udp, 53, ATM.into()),
            server(SERVER.into(), Protocol::Tcp, 80, ATM.into()),
            server(server6, Protocol::Udp, 53, atm6),
            server(server6, Protocol::Tcp, 80, atm6),
        ],
        ..FirewallSpec::default()
    };
    put(spec);
    // If the firewall did not drop this reply, it would be the first datagram to arrive.
    service.send_to(b"reply", (far, 9000)).unwrap();
    other.send_to(b"other port", (far, 9000)).unwrap();
    assert_eq!(receive(&at_client), "other port");
    // Replies to health checks still reach the host.
    service.send_to(b"check", (ATM, 9000)).unwrap();
    assert_eq!(receive(&at_atm), "check");

    // A client may reach the server's own address through the ATM's kernel.
    let through_the_kernel = |action: &str| {
        let route = format!("ip route {action} {SERVER} via {ATM} src {far}");
        lab.run("client", &route);
    };
    through_the_kernel("add");
    at_client.send_to(b"request", (SERVER, 53)).unwrap();
    assert_eq!(receive(&service), "request");
    service.send_to(b"routed", (far, 9000)).unwrap();
    assert_eq!(receive(&at_client), "routed");

    // Both connections use the same port. The second bypasses the kernel, like engine traffic.
    lab.sysctl("client", "ipv4/ip_local_port_range", "40000 40000");
    let connect = |limit_ms| {
        let limit = Duration::from_millis(limit_ms);
        lab.on("client", || {
            TcpStream::connect_timeout(&(SERVER, 80).into(), limit)
        })
    };
    let listen = || lab.on("serv1", || TcpListener::bind((SERVER, 80)).unwrap());
    let listener = listen();
    let mut routed = connect(20_000).unwrap();
    let (mut accepted, _) = listener.accept().unwrap();
    accepted.write_all(b"x").unwrap();
    routed.write_all(b"unread").unwrap();
    routed.read_exact(&mut [0]).unwrap();
    accepted.peek(&mut [0]).unwrap();
    // Closing with unread data resets the connection, which frees the port at once.
    drop(accepted);
    assert!(routed.read(&mut [0]).is_err());
    drop(routed);
    through_the_kernel("del");
    lab.run(
        "client",
        &format!("ip route add {SERVER} dev eth0 src {far}"),
    );
    assert_eq!(connect(700).unwrap_err().kind(), ErrorKind::TimedOut);
}

/// A priority-tagged frame belongs to the interface itself, unlike a VLAN-tagged frame.
fn frames_for_devices_on_top_of_the_interface_pass(
    lab: &BareLab,
    put: &mut dyn FnMut(FirewallSpec),
) {
    put(hiding(&[VIP.into()]));
    let (mut sender, _) = open_channel(lab, "client");
    let mut send = |frame: &[u8]| sender.send_to(frame, None).unwrap().unwrap();
    let count = format!(
        "chain c {{ type filter hook ingress device eth0 priority 0; ip daddr {VIP} counter; }}"
    );
    lab.exec(
        "atm1",
        &["nft", &format!("table netdev passed {{ {count}; }}")],
    );
    for _ in 0..3 {
        send(&frame(Some((0, 5))));
        send(&frame(None));
    }
    let mut for_a_macvlan = frame(None);
    for_a_macvlan[5] ^= 0x80;
    send(&for_a_macvlan);
    send(&frame(Some((9, 0))));
    retry("exactly two frames that pass", || {
        let rules = lab.run("atm1", "nft list table netdev passed");
        ensure(rules.contains("packets 2 "), rules)
    });
}

fn a_floating_address_is_closed_to_blocked_networks(
    lab: &BareLab,
    put: &mut dyn FnMut(FirewallSpec),
) {
    let vips: [IpAddr; 2] = [VIP.into(), "fd00:9::100".parse().unwrap()];
    lab.run("client", "ip addr add fd00:9::1/64 dev eth0 nodad");
    lab.run("atm1", "ip addr add fd00:9::100/64 dev eth0 nodad");
    lab.run("atm1", &format!("ip addr add {VIP}/32 dev eth0"));
    let _listener = lab.on("atm1", || TcpListener::bind(("::", PORT)).unwrap());
    for (blocked, expected) in [
        (&["10.1.0.201/32", "fd00:9::2/128"][..], [true, true]),
        (&["10.1.0.200/32", "10.1.0.128/25"], [false, true]),
        (&["::/0"], [true, false]),
        (&[], [true, true]),
    ] {
        let parse = |text: &&str| {
            let (address, length) = text.split_once('/').unwrap();
            Prefix::new(address.parse().unwrap(), length.parse().unwrap())
        };
        put(FirewallSpec {
            floating: vips.map(|vip| (vip, Default::default())).into(),
            blocked: blocked.iter().map(parse).collect(),
            ..hiding(&vips)
        });
        for (vip, is_served) in vips.into_iter().zip(expected) {
            let limit_ms = if is_served { 20_000 } else { 500 };
            assert_eq!(connects(lab, vip, limit_ms), is_served, "{vip} {blocked:?}");
        }
        assert!(connects(lab, ATM.into(), 20_000), "the host's own address");
    }
}

fn connects(lab: &BareLab, vip: IpAddr, limit_ms: u64) -> bool {
    let limit = Duration::from_millis(limit_ms);
    lab.on("client", || {
        TcpStream::connect_timeout(&(vip, PORT).into(), limit).is_ok()
    })
}

fn hiding(vips: &[IpAddr]) -> FirewallSpec {
    FirewallSpec {
        vips: vips.to_vec(),
        ..FirewallSpec::default()
    }
}
