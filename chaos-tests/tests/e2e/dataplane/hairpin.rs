//! Routing of the packets that a cluster host itself sends to a VIP (ADR-0017).

use std::net::IpAddr;

use chaos_tests::cluster::eventually;
use conf::ForwardingMethod;
use dataplane::PortKind;
use dataplane::network::HairpinRoutes;

use super::traffic::{serve_uploads, upload};
use super::{LIMIT, Router, start_lab};
use crate::bare_lab::{BareLab, SERVER, VIP};

const BULK_BYTES: usize = 1 << 20;

#[test]
fn an_active_atm_uses_its_own_engine_and_a_backup_uses_the_network() {
    let Some(lab) = start_lab() else { return };
    serve_uploads(&lab);
    let router = Router::start(&lab, PortKind::Ring, ForwardingMethod::Direct);
    lab.on("atm1", || install(HairpinRoutes::Engine));
    assert!(routes_via(&lab, "atm1", "eth0"));
    let wait_for = |device| eventually(device, LIMIT, || routes_via(&lab, "atm1", device));
    for epoch in [1, 2] {
        router.grant(epoch);
        wait_for("atmvip0").unwrap();
        let uploaded = lab.on("atm1", || upload(BULK_BYTES));
        assert_eq!(uploaded.unwrap(), BULK_BYTES, "{}", router.counters());
        router.lease.revoke();
        wait_for("eth0").unwrap();
    }
}

#[test]
fn rules_are_installed_in_order_and_removed_completely() {
    let Some(lab) = start_lab() else { return };
    lab.run("serv1", "ip addr add fd00:9::3/64 dev eth0 nodad");
    lab.run("serv1", "ip link add atmvip0 up type veth");
    lab.run("serv1", "ip rule add pref 100 from 10.7.0.0/16 lookup 7");
    let rules = || {
        ["ip -d -4 rule", "ip -d -6 rule"].map(|command| {
            let listed = lab.run("serv1", command);
            Vec::from_iter(listed.lines().map(|line| line.trim().to_owned()))
        })
    };
    let remove = |routes: HairpinRoutes| lab.on("serv1", || routes.remove().unwrap());
    let before = rules();
    let rule = |packets: &str, table: u32| {
        format!("0:\tfrom all iif lo {packets}lookup {table} proto kernel")
    };
    let v4 = ["ipproto tcp ", "ipproto udp ", "ipproto icmp "];
    let v6 = [
        "ipproto tcp dport 1-65534 ",
        "ipproto udp dport 1-65534 ",
        "ipproto ipv6-icmp ",
    ];
    let all = |packets: [&str; 3], table| packets.map(|packets| rule(packets, table)).to_vec();
    let expected = [
        [all(v4, 7412), vec![rule("", 7411)], before[0].clone()].concat(),
        [all(v6, 7412), all(v6, 7411), before[1].clone()].concat(),
    ];
    for order in [
        [HairpinRoutes::Engine, HairpinRoutes::Network],
        [HairpinRoutes::Network, HairpinRoutes::Engine],
    ] {
        lab.on("serv1", || order.map(install));
        assert_eq!(rules(), expected, "{order:?}");
        assert_eq!(order.map(remove), [true, true]);
        assert_eq!(rules(), before, "{order:?}");
    }
    assert!(!remove(HairpinRoutes::Engine), "nothing is left to remove");

    // Simulate a crash after each step of installing a rule.
    let steps = ["iif lo lookup 7411", "lookup local"];
    for done in [&steps[..1], &steps] {
        for step in done {
            lab.run("serv1", &format!("ip rule add pref 0 {step}"));
        }
        assert!(remove(HairpinRoutes::Network));
        assert_eq!(rules(), before, "{done:?}");
    }
}

/// The kernel deletes routes together with their link, and the next update restores them.
#[test]
fn a_server_reaches_its_vip_over_the_network_after_a_link_flap() {
    let Some(lab) = start_lab() else { return };
    assert!(routes_via(&lab, "serv1", "lo"));
    for (state, device) in [("up", "eth0"), ("down", "lo"), ("up", "eth0")] {
        lab.run("serv1", &format!("ip link set eth0 {state}"));
        lab.on("serv1", || install(HairpinRoutes::Network));
        assert!(routes_via(&lab, "serv1", device), "{state}");
    }
    // Another program's route must not block ours.
    lab.run(
        "serv1",
        &format!("ip route replace {VIP} dev lo table 7411"),
    );
    lab.on("serv1", || install(HairpinRoutes::Network));
    let route = lab.run("serv1", "ip route show table 7411");
    let expected = format!("{VIP} dev eth0 proto static scope link src {SERVER}");
    assert_eq!(route.trim(), expected);
    lab.on("serv1", || keep(HairpinRoutes::Network, &[]));
    assert!(routes_via(&lab, "serv1", "lo"));
}

/// With BGP unnumbered, IPv4 routes lead to a link-local IPv6 router, and the host's own addresses
/// are usually on `lo`, beside the VIPs.
#[test]
fn routes_through_an_ipv6_router_get_a_source_of_their_own_family() {
    let Some(lab) = start_lab() else { return };
    let change = |changes: &[&str]| {
        for change in changes {
            lab.run("serv1", &format!("ip {change}"));
        }
        lab.on("serv1", || install(HairpinRoutes::Network));
        ["-4", "-6"].map(|family| lab.run("serv1", &format!("ip {family} route show table 7411")))
    };
    let [v4, v6] = change(&[
        "address flush dev eth0 scope global",
        "address add fe80::11/64 dev eth0 nodad",
        "address add 192.0.2.11/32 dev eth0",
        "address add fd00:9::100/128 dev lo nodad",
        "address add fd00:9::200/128 dev lo nodad",
        "-4 route add default via inet6 fe80::1 dev eth0",
        "-6 route add default via fe80::1 dev eth0",
    ]);
    let expected = format!("{VIP} via inet6 fe80::1 dev eth0 proto static src 192.0.2.11");
    assert_eq!(v4.trim(), expected);
    assert!(v6.contains("via fe80::1 dev eth0 proto static src fd00:9::200"));
    let [v4, _] = change(&[
        "address del 192.0.2.11/32 dev eth0",
        "address add 192.0.2.12/32 dev lo",
        "-4 route replace default via inet6 fe80::1 dev eth0",
    ]);
    assert_eq!(v4.trim(), expected.replace(".2.11", ".2.12"));
}

fn install(routes: HairpinRoutes) {
    keep(routes, &[VIP.into(), "fd00:9::100".parse().unwrap()]);
}

fn keep(routes: HairpinRoutes, vips: &[IpAddr]) {
    let (mixed, mut written) = Default::default();
    let interfaces = ["eth0".to_owned()];
    routes
        .keep(&interfaces, vips, &mixed, &mut written)
        .unwrap();
}

/// Returns whether the host's own TCP packets to the VIP leave through `device`.
fn routes_via(lab: &BareLab, host: &str, device: &str) -> bool {
    let route = lab.run(host, &format!("ip route get {VIP} ipproto tcp"));
    route.contains(&format!("dev {device}"))
}
