//! Tests on the real kernel, each in a network namespace of its own.

use std::net::UdpSocket;
use std::num::NonZeroU32;
use std::os::fd::OwnedFd;
use std::process::Command;

use conf::Protocol;
use dataplane_bpf::testing::lacks_bpf;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socket_with};

use super::*;
use crate::network::source_towards;
use crate::offload::tests::{in_a_namespace, use_tc_filters};

const V4: &str = "10.0.0.9";
const V6: &str = "fd00::9";
const SERVICE_PORT: u16 = 53;

/// Runs `test` on a host with the link e0, whose neighbours 10.0.0.2 and fd00::2 are resolved.
fn on_a_host(test: impl FnOnce() + Send) {
    if lacks_bpf() {
        return;
    }
    in_a_namespace(|| {
        shell(
            "ip link add name e0 type veth peer name e1; ip link set e1 up; ip link set e0 up
             ip addr add 10.0.0.1/24 dev e0; ip addr add fd00::1/64 dev e0 nodad
             for to in 10.0.0.2 fd00::2; do ip neigh add $to lladdr 2:0:0:0:0:2 dev e0; done",
        );
        // The kernel reports the carrier a moment later.
        while !Network::read().unwrap().link("e0").unwrap().running {
            thread::sleep(Duration::from_millis(10));
        }
        test();
    });
}

/// Like [`on_a_host`], as on a kernel without tcx.
fn on_a_host_with_tc_filters(test: fn()) {
    on_a_host(|| {
        if use_tc_filters() {
            test();
        }
    });
}

fn on_each_kernel(test: fn()) {
    on_a_host(test);
    on_a_host_with_tc_filters(test);
}

fn e0() -> u32 {
    Network::read().unwrap().link("e0").unwrap().index
}

/// Counts the programs at the egress hooks of e0.
fn fences() -> usize {
    let filters = shell("tc filter show dev e0 egress")
        .matches("handle 0x41540002")
        .count();
    filters
        + dataplane_bpf::tcx::programs(e0(), true)
            .unwrap_or_default()
            .len()
}

fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn start() -> (FloatingKeeper, Arc<Kernel>) {
    let kernel = Arc::new(Kernel::load().unwrap());
    let keeper = FloatingKeeper::with_kernel(&["e0".to_owned()], Some(Arc::clone(&kernel)));
    (keeper, kernel)
}

/// Returns the spec of an active ATM with these `Route` and `Rule` lines.
fn held(lines: &str) -> FloatingSpec {
    let text = format!(
        "AtmPool lb\n AddAtm 10.0.0.1\nEndAtmPool\n\
         VirtualHost both\n Address {V4}/24\n Address {V6}/64\n{lines}\nEndVirtualHost\n"
    );
    let mut state = model::state::State::default();
    let version = model::command::Control::apply_text(&text, BTreeMap::new(), None, "10.0.0.1");
    state.apply(model::command::Command::Control(version.unwrap()));
    let mut server_ports = ServicePorts::default();
    server_ports.add(Protocol::Udp, &SERVICE_PORT.into());
    let addresses = model::floating::addresses(&state).into_iter();
    let addresses = addresses.map(|floating| FloatingAddress {
        address: floating.address,
        prefix_len: floating.prefix_len,
        device: None,
        is_held: true,
        is_elsewhere: false,
        server_ports: server_ports.clone(),
    });
    let host = &state.current().unwrap().config.virtual_hosts[0];
    FloatingSpec {
        addresses: addresses.collect(),
        routes: host.routes.clone(),
        rules: host.rules.clone(),
        standby_routes: Vec::new(),
    }
}

fn put(keeper: &mut FloatingKeeper, spec: &FloatingSpec) {
    assert_eq!(keeper.put(spec).unwrap(), FloatingReport::default());
}

/// Opens a packet socket that captures every frame that passes the fence.
fn tap() -> OwnedFd {
    let every = NonZeroU32::new(u32::from(3_u16.to_be())).map(rustix::net::Protocol::from_raw);
    socket_with(
        AddressFamily::PACKET,
        SocketType::RAW,
        SocketFlags::NONBLOCK,
        every,
    )
    .unwrap()
}

/// Sends a datagram of `len` bytes to the neighbour `host`, and counts the distinct outgoing frames
/// that contain the address `from`.
fn frames(from: &str, port: u16, host: u8, len: usize) -> usize {
    let (address, to) = match ip(from) {
        IpAddr::V4(v4) => (v4.octets().to_vec(), format!("10.0.0.{host}")),
        IpAddr::V6(v6) => (v6.octets().to_vec(), format!("fd00::{host}")),
    };
    let (tap, socket) = (tap(), UdpSocket::bind((ip(from), port)).unwrap());
    // The kernel may or may not report a drop.
    let _ = socket.send_to(&vec![0; len], (ip(&to), 9));
    let (mut seen, mut frame) = (std::collections::BTreeSet::new(), [0; 2048]);
    while let Ok((length, _)) = recv(&tap, &mut frame[..], RecvFlags::empty()) {
        if frame[..length]
            .windows(address.len())
            .any(|it| it == address)
        {
            seen.insert(frame[..length].to_vec());
        }
    }
    seen.len()
}

#[test]
fn after_the_deadline_nothing_leaves_with_the_address_even_without_the_process() {
    on_a_host(|| {
        let (mut keeper, kernel) = start();
        put(&mut keeper, &held(""));
        // Make the addresses permanent, so that they cannot expire on a slow machine.
        shell(&format!(
            "ip addr change {V4}/24 dev e0; ip addr change {V6}/64 dev e0 nodad"
        ));
        kernel.set_deadline(u64::MAX);
        for from in [V4, V6] {
            assert_eq!(frames(from, 0, 2, 2000), 2, "{from}");
            assert_eq!(
                frames(from, 0, 3, 1),
                1,
                "a request for a neighbour from {from}"
            );
        }
        kernel.set_deadline(boottime().as_nanos());
        drop((keeper, kernel));
        for from in [V4, V6] {
            assert_eq!(frames(from, 0, 2, 2000), 0, "{from}");
            assert_eq!(frames(from, SERVICE_PORT, 2, 1), 0, "{from}");
            assert_eq!(
                frames(from, 0, 4, 1),
                0,
                "a request for a neighbour from {from}"
            );
        }
        assert_eq!(frames("10.0.0.1", 0, 2, 1), 1);
    });
}

#[test]
fn a_server_on_a_backup_replies_only_from_its_ports() {
    on_a_host(|| {
        shell(&format!(
            "ip addr add {V4}/32 dev lo; ip addr add {V6}/128 dev lo nodad"
        ));
        let (mut keeper, _kernel) = start();
        let mut spec = held("");
        spec.addresses.iter_mut().for_each(|it| it.is_held = false);
        assert_eq!(keeper.put(&spec).unwrap().absent, [ip(V4), ip(V6)]);
        for from in [V4, V6] {
            assert_eq!(frames(from, SERVICE_PORT, 2, 2000), 2, "{from}");
            assert_eq!(frames(from, SERVICE_PORT + 1, 2, 1), 0, "{from}");
        }
    });
}

#[test]
fn the_next_process_replaces_the_fence_and_removes_what_is_left() {
    on_each_kernel(|| {
        let everything = "ip -br addr show e0 scope global; ip route; ip rule; ip -6 rule
                          ip -6 route show default; ip route show table all type throw
                          tc filter show dev e0 egress";
        shell("ip route add default via 10.0.0.3; ip route add default via fd00::3");
        let before = shell(everything);
        let spec = held(&format!(
            "Route default via 10.0.0.2 src {V4}\nRoute default via fd00::2 src {V6}\n\
             Route blackhole 10.5.0.0/16\nRule from {V4} table 100\nRule from {V6} table 100"
        ));
        put(&mut start().0, &spec);
        for (to, from) in [("192.0.2.1", V4), ("2001:db8::1", V6)] {
            assert_eq!(source_towards(ip(to)).unwrap(), ip(from));
        }
        let (mut keeper, kernel) = start();
        assert_eq!(keeper.withdraw().unwrap(), FloatingReport::default());
        assert_eq!(Network::read().unwrap().floating, []);
        assert_eq!(fences(), 1);
        put(&mut keeper, &spec);
        kernel.set_deadline(u64::MAX);
        assert_eq!((frames(V4, 0, 2, 1), fences()), (1, 1));
        put(&mut keeper, &FloatingSpec::default());
        assert_eq!(fences(), 0);
        assert_eq!(shell(everything), before);
    });
}

#[test]
fn whatever_is_removed_is_restored_and_the_host_keeps_its_source_address() {
    on_each_kernel(|| {
        let (mut keeper, _kernel) = start();
        let spec = held("Route 10.5.0.0/16 via 10.0.0.2 mtu 1400\nRule to 10.6.0.0/16 table 100");
        put(&mut keeper, &spec);
        let everything = "ip -4 -br addr show e0; ip route; ip rule";
        let before = shell(everything);
        for script in [
            "ip addr del 10.0.0.9/24 dev e0",
            "ip route del 10.5.0.0/16; ip rule del table 100",
            "tc qdisc replace dev e0 clsact; tc qdisc del dev e0 clsact",
            // This makes the floating address the primary.
            "ip addr del 10.0.0.1/24 dev e0; ip addr add 10.0.0.1/24 dev e0",
        ] {
            shell(script);
            put(&mut keeper, &spec);
            assert_eq!(
                (shell(everything), fences()),
                (before.clone(), 1),
                "{script}"
            );
            for (to, from) in [("10.0.0.8", "10.0.0.1"), ("fd00::8", "fd00::1")] {
                assert_eq!(source_towards(ip(to)).unwrap(), ip(from), "{script}");
            }
        }
        put(
            &mut keeper,
            &held("Route 10.5.0.0/16 via 10.0.0.2 mtu 1300"),
        );
        assert!(
            shell("ip route show 10.5.0.0/16")
                .trim()
                .ends_with("mtu 1300")
        );
        assert!(!shell("ip rule").contains("10.6.0.0"));
    });
}

/// Cilium's filter has the priority 1, and ends the chain for every packet.
#[test]
fn the_addresses_of_one_network_leave_without_promoting_each_other() {
    on_a_host(|| {
        let (mut keeper, _kernel) = start();
        let lines = (1..=20).map(|it| format!("Address 10.7.0.{it}/16\n"));
        let mut spec = held(&String::from_iter(lines));
        put(&mut keeper, &spec);
        let changes = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::NONBLOCK,
            None,
        )
        .unwrap();
        let group = SocketAddrNetlink::new(0, libc::RTMGRP_IPV4_IFADDR.cast_unsigned());
        rustix::net::bind(&changes, &group).unwrap();
        spec.addresses.iter_mut().for_each(|it| it.is_held = false);
        assert_eq!(keeper.put(&spec).unwrap().failures, [""; 0]);
        let (mut kinds, mut message) = (Vec::new(), [0; 1024]);
        while recv(&changes, &mut message, RecvFlags::empty()).is_ok() {
            kinds.push(u16::from_ne_bytes([message[4], message[5]]));
        }
        assert_eq!(kinds, [libc::RTM_DELADDR; 21]);
    });
}

#[test]
fn the_fence_goes_ahead_of_a_program_that_ends_the_chain() {
    const ACCEPT: &str = "tc qdisc replace dev e0 clsact
        tc filter add dev e0 egress prio 1 bpf bytecode '1,6 0 0 4294967295'";
    on_each_kernel(|| {
        let (mut keeper, kernel) = start();
        for _ in 0..2 {
            shell(ACCEPT);
            put(&mut keeper, &held(""));
            kernel.set_deadline(u64::MAX);
            assert_eq!(frames(V4, 0, 2, 1), 1);
            kernel.set_deadline(0);
            assert_eq!((frames(V4, 0, 2, 1), fences()), (0, 1));
        }
    });
    on_a_host(|| {
        if dataplane_bpf::uses_tc_filters() {
            return;
        }
        let ((mut keeper, kernel), other) = (start(), Kernel::load().unwrap());
        put(&mut keeper, &held(""));
        other.attach_gate(Some(0), "e0").unwrap();
        put(&mut keeper, &held(""));
        let fence = kernel.program_id(dataplane_bpf::Lasting::Fence).unwrap();
        drop((keeper, kernel));
        let found = dataplane_bpf::tcx::programs(e0(), true).unwrap();
        assert_eq!((found.len(), found[0]), (2, fence));
        assert_eq!(crate::detach_programs().unwrap(), ["e0"]);
        assert_eq!(
            dataplane_bpf::tcx::programs(e0(), true).unwrap(),
            found[1..]
        );
    });
}

#[test]
fn a_filter_that_the_fence_cannot_pass_makes_the_host_unfit() {
    on_a_host_with_tc_filters(|| {
        shell(
            "tc qdisc add dev e0 clsact; tc filter add dev e0 egress prio 1 u32 match u32 0 0 classid 1:1",
        );
        let report = start().0.put(&held("")).unwrap();
        assert!(report.blockers[0].contains("priority 1"), "{report:?}");
    });
}

#[test]
fn a_missing_link_blocks_an_owner_and_a_backup_alike_and_is_no_failure() {
    on_a_host(|| {
        let (mut keeper, _kernel) = start();
        let (active, mut standby) = (held("Route 10.5.0.0/16 via 10.0.0.2"), held(""));
        for address in &mut standby.addresses {
            address.is_held = false;
        }
        put(&mut keeper, &active);
        shell("ip link del e0");
        for spec in [&active, &standby] {
            let report = keeper.put(spec).unwrap();
            assert_eq!(report.failures, [""; 0]);
            assert!(
                report.blockers[0].ends_with("e0, which is missing"),
                "{report:?}"
            );
        }
        shell("ip link add name e0 type veth peer name e1");
        assert_eq!(keeper.put(&standby).unwrap().blockers, [""; 0]);
    });
}

#[test]
fn refusals_and_a_missing_fence_are_reported() {
    on_a_host_with_tc_filters(|| {
        shell(&format!(
            "tc qdisc add dev e0 ingress; ip addr add {V4}/24 dev e0"
        ));
        let (mut keeper, _kernel) = start();
        let report = keeper.put(&held("Route 10.5.0.0/16 via 10.7.0.1")).unwrap();
        assert!(report.unfenced.unwrap().contains("`clsact`"));
        assert_eq!(report.absent, [ip(V4)]);
        let ([foreign], [route]) = (&report.blockers[..], &report.failures[..]) else {
            panic!("{:?} {:?}", report.blockers, report.failures);
        };
        assert!(
            foreign.contains("another program has added 10.0.0.9"),
            "{foreign}"
        );
        assert!(route.contains("`10.5.0.0/16 via 10.7.0.1`"), "{route}");
        assert_eq!(keeper.lifetime_s, UNFENCED_LIFETIME_S);
        put(&mut keeper, &FloatingSpec::default());
        assert!(shell("ip addr show e0").contains(V4));
    });
}

#[test]
fn the_address_of_another_atm_is_fenced_under_a_valid_lease() {
    on_a_host(|| {
        let (mut keeper, kernel) = start();
        kernel.set_deadline(u64::MAX);
        let mut spec = held("");
        for moved in [1, 0] {
            for (index, address) in spec.addresses.iter_mut().enumerate() {
                address.is_elsewhere = index == moved;
            }
            // Keep the address in the kernel, to mimic an open IPv6 socket that still sends from
            // it.
            put(&mut keeper, &spec);
            shell(&format!(
                "ip addr change {V4}/24 dev e0; ip addr change {V6}/64 dev e0 nodad"
            ));
            assert_eq!(
                [V4, V6].map(|from| frames(from, 0, 2, 1)),
                [moved, 1 - moved]
            );
        }
    });
}

#[test]
fn a_takeover_check_finds_what_a_takeover_would_fail_at_and_leaves_nothing_behind() {
    on_a_host(|| {
        let active = held(
            "Address 192.0.2.9/24\n Route default via 192.0.2.1 src 192.0.2.9\n\
             Route 10.8.0.0/16 via 10.7.0.1\n Route fd08::/64 via fd00::2",
        );
        let mut standby = active.clone();
        standby.standby_routes = std::mem::take(&mut standby.routes);
        for address in &mut standby.addresses {
            address.is_held = false;
        }
        let check_takeover = |change: &str| {
            shell(change);
            let show = || shell("ip -o address; ip -4 route show table all | grep -v 'table 7418'");
            let (before, (mut keeper, _)) = (show(), start());
            assert_eq!(keeper.put(&standby).unwrap().obstacles, [""; 0]);
            thread::sleep(Duration::from_secs(2));
            let obstacles = keeper.put(&standby).unwrap().obstacles;
            let left = shell("ip -6 route show table all proto 174");
            assert_eq!(
                (show().lines().count(), left),
                (before.lines().count(), String::new())
            );
            (keeper, obstacles)
        };
        let (_, obstacles) = check_takeover("ip route add 10.7.0.1 dev e0");
        assert_eq!(obstacles, [""; 0]);
        let (mut keeper, obstacles) = check_takeover(
            "ip route del 10.7.0.1; echo 1 > /proc/sys/net/ipv6/conf/e0/disable_ipv6",
        );
        assert_eq!(obstacles.len(), 3, "{obstacles:?}");
        assert_eq!(obstacles, keeper.put(&active).unwrap().failures);
    });
}
