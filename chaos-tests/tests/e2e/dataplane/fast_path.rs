//! Tests the kernel's fast path on real interfaces.

use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

use chaos_tests::lab::{skipped, tool_path};
use conf::ForwardingMethod::{self, Direct, Tunnel};
use conf::Ports;
use dataplane::OffloadMode::{self, Auto, Xdp};
use dataplane::PortKind::{self, Pnet, Ring};
use dataplane::{Count, boottime};
use dataplane_core::{Event, Verdict};
use dataplane_maps::{Binding, Key, Maps as _};
use model::ids::Epoch;

use super::traffic::{ATM_MAC, Stream, capture, decapsulate, forwarded, serve_uploads, upload};
use super::{Router, set_mtu, start_lab, table};
use crate::bare_lab::{BareLab, VIP, block_on};

pub(super) const MODES: [(PortKind, OffloadMode); 4] =
    [(Ring, Auto), (Ring, Xdp), (Pnet, Auto), (Pnet, Xdp)];

#[test]
fn an_upload_arrives_with_right_checksums_and_sizes() {
    let methods = MODES.map(|mode| [(mode, Direct, 1500), (mode, Tunnel, 1500)]);
    for (mode, method, mtu) in [methods.as_flattened(), &[(MODES[0], Tunnel, 9000)]].concat() {
        let Some((lab, router)) = start(mode, method, mtu) else {
            return;
        };
        // The server now receives packets as on a real wire: checksummed and within the MTU.
        lab.run("atm1", "ethtool -K eth0 tx off");
        let tunnel = decapsulate(&lab);
        serve_uploads(&lab);
        assert_eq!(lab.on("client", || upload(5 << 20).unwrap()), 5 << 20);
        assert_eq!(tunnel.wrong.load(Ordering::Relaxed), 0);
        assert!(tunnel.longest.load(Ordering::Relaxed) <= u64::from(mtu));
        let sent = router.count(Count::Sent);
        assert!(offloaded(&router) > sent, "{}", router.counters());
        assert_eq!(router.handle.offload_lost(), Some(0));
    }
}

#[test]
fn each_packet_is_forwarded_once_while_bindings_come_and_go() {
    for mode in MODES {
        let Some((lab, router)) = start(mode, Direct, 1500) else {
            return;
        };
        // Use a static ARP entry. An ARP request that is queued for too long would count as a
        // dropped packet.
        let pin = format!("ip neigh replace {VIP} lladdr {ATM_MAC} nud permanent dev eth0");
        lab.run("client", &pin);
        let (at_client, at_server) = (capture(&lab, "client"), capture(&lab, "serv1"));
        let stream = Stream::start(&lab, Duration::from_micros(100));
        for round in 0..100 {
            wait_for_offloading(&router);
            // Every tenth table update replaces the BPF map, and most of the others change the
            // service's ports.
            let mut table = table(Direct);
            table.connections_max = [10, 100_000][round / 10 % 2];
            if matches!(round % 10, 1 | 3 | 5 | 7) {
                let ports = &mut table.services[0].ports;
                *ports = ports.with(&Ports::from(8080));
            }
            block_on(router.handle.install(table)).unwrap();
        }
        drop(stream);
        let (mut sent, mut arrived) = (0, 0);
        router.wait_for("the counts to add up", || {
            let frames = at_client.try_iter();
            sent += frames.filter(|(_, frame)| frame.ends_with(b"data")).count() as u64;
            arrived += forwarded(&at_server).len() as u64;
            let snapshot = router.snapshot();
            let counted = &snapshot.verdicts;
            let drops = Verdict::ALL
                .into_iter()
                .filter(|it| matches!(it, Verdict::Drop(_)));
            let dropped: u64 = drops.map(|verdict| counted.verdict(verdict)).sum();
            // The socket overflows if the engine gets no CPU for a while.
            let dropped = dropped + snapshot.ifaces[0].missed.kernel_dropped;
            println!("{sent} sent, {arrived} arrived, {dropped} dropped");
            sent == arrived + dropped && arrived == counted.verdict(Verdict::Transmit)
        });
        assert!(
            arrived - offloaded(&router) > 20,
            "the engine forwarded some, too"
        );
    }
}

#[test]
fn the_map_of_bindings_follows_the_limit() {
    if dataplane_bpf::testing::lacks_bpf() {
        return;
    }
    let kernel = dataplane_bpf::Kernel::load_with_fast_path().unwrap();
    let maps = kernel.fast_path().unwrap();
    let keys = Vec::from_iter((0..=u8::MAX).map(|protocol| Key {
        protocol,
        ..Key::default()
    }));
    for max in [4, 200, 2] {
        maps.resize(max).unwrap();
        assert!(maps.take_replaced() && !maps.take_replaced());
        let failed = maps.write_bindings(&keys, &[Binding::default(); 256]);
        assert_eq!(failed, Vec::from_iter(max as usize..256));
    }
    assert!(maps.resize(u32::MAX).is_err());
    assert_eq!(maps.bindings_max(), 2);
    // The first key is missing, which ends a batch.
    maps.remove_bindings(&[keys[9], keys[0]]);
    assert_eq!(maps.reset(), 1);
}

#[test]
fn the_kernel_forwards_for_a_stopped_engine_until_the_deadline_and_no_longer() {
    for mode in MODES {
        let Some((lab, router)) = start(mode, Direct, 1500) else {
            return;
        };
        let _stream = Stream::start(&lab, Duration::from_micros(100));
        let until = boottime() + Duration::from_secs(2);
        assert!(router.lease.grant(Epoch(2), until));
        block_on(router.handle.barrier()).unwrap();
        wait_for_offloading(&router);
        // This blocks the engine's thread, which is in the ATM's namespace.
        let counts = router.handle.read(move |_, now| {
            let after = |millis| until + Duration::from_millis(millis);
            [now, after(20), after(500)].map(|at| {
                sleep(at.saturating_since(boottime()));
                frames_sent()
            })
        });
        let [stopped, at_deadline, later] = block_on(counts).unwrap();
        assert!(at_deadline > stopped + 100);
        assert_eq!(later, at_deadline);
    }
}

/// Starts an engine that holds the lease and has a record of the [`Stream`] connection.
pub(super) fn start(
    (port, mode): (PortKind, OffloadMode),
    method: ForwardingMethod,
    mtu: u16,
) -> Option<(BareLab, Router)> {
    let lab = start_lab()?;
    if dataplane_bpf::testing::lacks_fast_path() {
        return None;
    }
    if tool_path("ethtool").is_none() {
        skipped("ethtool is missing");
        return None;
    }
    println!("{port}, {mode:?}, {method:?}, MTU {mtu}");
    set_mtu(&lab, mtu);
    // Keep the ATM's own kernel from sending anything. The file is missing without IPv6.
    let _ = lab.on("atm1", || {
        std::fs::write("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", "1")
    });
    if mode == Xdp {
        // XDP needs complete checksums, and a veth accepts XDP frames only with GRO on.
        lab.run("switch", "ethtool -K p-atm1 tx off gro on");
        lab.run("switch", "ethtool -K p-serv1 tx off");
    }
    let router = lab.on("atm1", || Router::start_here(port, method, mode));
    assert_eq!(router.handle.offload_lack(), None);
    router.commit_stream();
    router.grant(1);
    Some((lab, router))
}

fn offloaded(router: &Router) -> u64 {
    router.snapshot().verdicts.event(Event::Offloaded)
}

fn wait_for_offloading(router: &Router) {
    let before = offloaded(router);
    router.wait_for("an offloaded packet", || offloaded(router) > before);
}

fn frames_sent() -> u64 {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let mut counts = table.split_once(" eth0:").unwrap().1.split_whitespace();
    counts.nth(9).unwrap().parse().unwrap()
}
