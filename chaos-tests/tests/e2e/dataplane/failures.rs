//! Interfaces that fail, change or cannot be used.

use std::sync::atomic::Ordering;
use std::time::Duration;

use chaos_tests::cluster::eventually;
use conf::ForwardingMethod::{Direct, Tunnel};
use dataplane::network::{LinkState, Network};
use dataplane::{Count, EngineExit, Gone, OffloadMode, PortKind, StartError, boottime};
use dataplane_core::IfaceId;
use model::ids::Epoch;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::traffic::{Stream, decapsulate, serve_uploads, upload};
use super::{LIMIT, PORTS, Router, config, set_mtu, start_lab};
use crate::bare_lab::block_on;

#[test]
fn a_link_that_goes_down_and_up_is_used_again_by_both_ports() {
    for port in PORTS {
        let Some(lab) = start_lab() else { return };
        println!("port {port}");
        let router = Router::start_active(&lab, port);
        let _stream = Stream::start(&lab, Duration::from_millis(1));
        let stats = router.handle.stats();
        router.wait_for("a packet", || stats.last_transmit_at().is_some());
        lab.run("atm1", "ip link set eth0 down");
        router.wait_for("a failure", || router.count(Count::PortFailures) > 0);
        // The engine handles control messages even while it has no packet port.
        block_on(router.handle.barrier()).unwrap();
        lab.run("atm1", "ip link set eth0 up");
        router.wait_for("a new port", || router.count(Count::PortReopened) > 0);
        let reopened = boottime();
        router.wait_for("a new packet", || stats.last_transmit_at() > Some(reopened));
        assert_eq!(router.shutdown(), EngineExit::Shutdown);
    }
}

#[test]
fn the_engine_follows_the_mtu_up_and_down() {
    for (port, mtu) in PORTS
        .into_iter()
        .flat_map(|port| [(port, 9000), (port, 1400)])
    {
        let Some(lab) = start_lab() else { return };
        let router = Router::start(&lab, port, Tunnel);
        router.grant(1);
        set_mtu(&lab, mtu);
        let network = lab.on("atm1", Network::read).unwrap();
        let link = LinkState {
            mac: network.link("eth0").unwrap().mac,
            mtu: mtu.into(),
            ..LinkState::default()
        };
        block_on(router.handle.set_link(IfaceId::FIRST, link)).unwrap();
        block_on(router.handle.barrier()).unwrap();
        let tunnel = decapsulate(&lab);
        serve_uploads(&lab);
        assert_eq!(lab.on("client", || upload(1 << 20).unwrap()), 1 << 20);
        assert_eq!(tunnel.longest.load(Ordering::Relaxed), u64::from(mtu));
        assert_eq!(router.count(Count::FrameBeyondMtu), 0);
        let network = lab.on("atm1", Network::read).unwrap();
        let hairpin = network.link("atmvip0");
        assert!(hairpin.is_none_or(|link| link.mtu == u32::from(mtu)));
    }
}

#[test]
fn an_idle_engine_sleeps() {
    let Some(lab) = start_lab() else { return };
    for port in PORTS {
        let router = Router::start(&lab, port, Tunnel);
        let assert_sleeps = |state: &str| {
            let before = router.count(Count::Batches);
            std::thread::sleep(Duration::from_millis(700));
            let batches = router.count(Count::Batches) - before;
            assert!(batches < 100, "{port}: {batches} batches in 700 ms {state}");
        };
        assert_sleeps("as a backup");
        assert!(
            router
                .lease
                .grant(Epoch(1), boottime() + Duration::from_secs(1))
        );
        assert_sleeps("under a lease");
        assert_sleeps("after the lease");
        lab.run("atm1", "ip link set eth0 down");
        assert_sleeps("without a link");
        lab.run("atm1", "ip link set eth0 up");
        assert_eq!(router.shutdown(), EngineExit::Shutdown);
    }
}

#[test]
fn a_recreated_interface_is_used_again_unless_its_address_changed() {
    let Some(lab) = start_lab() else { return };
    let router = Router::start(&lab, PortKind::Ring, Direct);
    // The new interface has a random MAC address.
    let recreate = |address: &str| {
        lab.run("atm1", "ip link del eth0");
        lab.run("atm1", "ip link add eth0 type veth");
        lab.run("atm1", &format!("ip addr add {address} dev eth0"));
        lab.run("atm1", "ip link set eth0 up");
    };
    recreate("10.1.0.1/24");
    router.wait_for("a new port", || router.count(Count::PortReopened) > 0);
    block_on(router.handle.barrier()).unwrap();
    recreate("10.1.0.3/24");
    let ended =
        block_on(async { tokio::time::timeout(LIMIT, router.handle.closed()).await }).unwrap();
    assert!(
        matches!(ended, EngineExit::InterfaceChanged { .. }),
        "{ended:?}"
    );
    assert_eq!(block_on(router.handle.barrier()), Err(Gone));
    assert_eq!(router.shutdown(), ended);
}

/// Duplicate address detection and router advertisements can change IPv6 addresses at any time.
#[test]
fn changing_ipv6_addresses_do_not_stop_the_engine() {
    let Some(lab) = start_lab() else { return };
    let router = Router::start(&lab, PortKind::Ring, Direct);
    for (address, times) in [("fd00:9::2/64", 1), ("2001:db8:9::2/64", 2)] {
        lab.run("atm1", "ip link set eth0 down");
        router.wait_for("a failure", || router.count(Count::PortFailures) == times);
        lab.run("atm1", "ip addr flush dev eth0 scope link");
        lab.run("atm1", &format!("ip addr add {address} dev eth0 nodad"));
        lab.run("atm1", "ip link set eth0 up");
        router.wait_for("a new port", || router.count(Count::PortReopened) == times);
    }
    assert_eq!(router.shutdown(), EngineExit::Shutdown);
}

#[test]
fn the_ipv6_addresses_of_an_interface_are_found_in_its_own_namespace() {
    let Some(lab) = start_lab() else { return };
    for host in ["atm1", "client"] {
        lab.run(host, "ip -6 addr flush dev eth0 scope global");
    }
    let read = |host, preferred| {
        let network = lab.on(host, Network::read).unwrap();
        network.addresses6(network.link("eth0").unwrap(), preferred)
    };
    let has_link_local = || read("atm1", None).link_local.is_some();
    eventually("a link-local address", LIMIT, has_link_local).unwrap();
    assert_eq!(read("atm1", None).address, None);
    let [own, other] = ["fd00:9::2", "fd00:9::3"].map(|text| text.parse().unwrap());
    for address in [own, other] {
        lab.run("atm1", &format!("ip addr add {address}/64 dev eth0 nodad"));
    }
    assert_eq!(read("atm1", None).address, Some(own));
    assert_eq!(read("atm1", Some(other)).address, Some(other));
    assert_eq!(read("client", None).address, None);
}

#[test]
fn errors_name_the_unusable_interface() {
    let Some(lab) = start_lab() else { return };
    let error = |interface| lab.on("atm1", || start_error(interface)).to_string();
    assert_eq!(
        error("eth7"),
        "no interface named eth7 (there are: eth0, lo)"
    );
    let text = error("lo");
    assert!(
        text.starts_with("interface lo has no MAC address"),
        "{text}"
    );
    lab.run("atm1", "ip addr flush dev eth0");
    let text = error("eth0");
    assert!(
        text.starts_with("interface eth0 has no IPv4 address"),
        "{text}"
    );
}

#[test]
fn a_missing_capability_is_reported() {
    let Some(lab) = start_lab() else { return };
    let error = lab.on("atm1", || {
        // This affects only the calling thread.
        let mut sets = capabilities(None).unwrap();
        sets.effective &= !CapabilitySet::NET_RAW;
        set_capabilities(None, sets).unwrap();
        start_error("eth0")
    });
    assert!(matches!(error, StartError::NotPermitted), "{error:?}");
}

fn start_error(interface: &str) -> StartError {
    let config = config(interface, PortKind::Ring, OffloadMode::Auto);
    let error = dataplane::start(config, Default::default()).err();
    error.expect("the engine must not start")
}
