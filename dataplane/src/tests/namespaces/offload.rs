//! The kernel's fast path between real interfaces.

use std::io::Write as _;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

use crate::{Count, OffloadMode, PortKind, boottime};
use conf::ForwardingMethod::{self, Direct, Tunnel};
use dataplane_core::{Event, Verdict};
use model::ids::Epoch;

use super::decapsulate;
use super::forwarding::{exchange, serve};
use super::lab::{Lab, Router, block_on, eventually, ip, run, table};
use super::stream::{Stream, forwarded, record};

const LIMIT: Duration = Duration::from_secs(20);
const MODES: [OffloadMode; 2] = [OffloadMode::Auto, OffloadMode::Xdp];

/// The links behave like wires here: the server checks finished packets of at most the MTU.
#[test]
fn an_upload_arrives_with_right_checksums_and_sizes() {
    for (mode, method, mtu) in [
        (MODES[0], Direct, 1500),
        (MODES[0], Tunnel, 1500),
        (MODES[0], Tunnel, 9000),
        (MODES[1], Direct, 1500),
        (MODES[1], Tunnel, 1500),
    ] {
        let Some((lab, router)) = start(mode, method, mtu) else {
            return;
        };
        ethtool(&lab, "atm", "e0 tx off");
        let seen = decapsulate::start(&lab);
        serve(&lab);
        assert_eq!(lab.on("client", || exchange(5 << 20).unwrap()), 5 << 20);
        assert_eq!(seen.wrong.load(Ordering::Relaxed), 0);
        assert!(seen.longest.load(Ordering::Relaxed) <= u64::from(mtu));
        assert!(
            offloaded(&router) > router.handle.stats().count(Count::Sent),
            "{}",
            router.account()
        );
        assert_eq!(router.handle.offload_lost(), Some(0));
        block_on(router.handle.shutdown());
    }
}

#[test]
fn each_packet_is_forwarded_once_while_rules_come_and_go() {
    for mode in MODES {
        let Some((lab, router)) = start(mode, Direct, 1500) else {
            return;
        };
        let (at_client, at_server) = (lab.observe("client"), lab.observe("server"));
        let stream = Stream::start(&lab, Duration::from_micros(100));
        for _ in 0..100 {
            let before = offloaded(&router);
            assert!(eventually(LIMIT, || offloaded(&router) > before));
            block_on(router.handle.install(table(Direct))).unwrap();
        }
        drop(stream);
        let (mut sent, mut arrived) = (0, 0);
        let add_up = eventually(LIMIT, || {
            sent += at_client
                .try_iter()
                .filter(|(_, frame)| frame.ends_with(b"data"))
                .count() as u64;
            arrived += forwarded(&at_server.try_iter().collect::<Vec<_>>()).len() as u64;
            let counted = block_on(router.handle.snapshot()).unwrap().verdicts;
            let drops = Verdict::ALL
                .into_iter()
                .filter(|end| matches!(end, Verdict::Drop(_)));
            let dropped: u64 = drops.map(|end| counted.verdict(end)).sum();
            sent == arrived + dropped && arrived == counted.verdict(Verdict::Transmit)
        });
        assert!(
            add_up,
            "{sent} sent, {arrived} arrived: {}",
            router.account()
        );
        assert!(
            arrived - offloaded(&router) > 20,
            "the engine had its share"
        );
        block_on(router.handle.shutdown());
    }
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
        let before = offloaded(&router);
        assert!(eventually(LIMIT, || offloaded(&router) > before));
        // The engine's thread is in the ATM's namespace, and does nothing else meanwhile.
        let counts = router.handle.read(move |_, now| {
            [
                now,
                until + Duration::from_millis(20),
                until + Duration::from_millis(500),
            ]
            .map(|at| {
                sleep(at.saturating_since(boottime()));
                frames_sent()
            })
        });
        let [stopped, at_deadline, later] = block_on(counts).unwrap();
        assert!(at_deadline > stopped + 100, "{mode:?}");
        assert_eq!(later, at_deadline, "{mode:?}");
        block_on(router.handle.shutdown());
    }
}

/// Starts an engine that holds the lease and knows the connection of [`Stream`].
fn start(mode: OffloadMode, method: ForwardingMethod, mtu: u16) -> Option<(Lab, Router)> {
    let lab = Lab::new("the fast path")?;
    let lack = dataplane_bpf::Kernel::load(0, 0)
        .err()
        .map(|why| why.to_string());
    if let Some(why) = lack.or(run("ethtool", &["--version"]).err()) {
        writeln!(std::io::stderr(), "skipped: the fast path: {why}").unwrap();
        return None;
    }
    lab.set_mtu(mtu);
    // So that the ATM's own kernel sends nothing.
    let _no_ipv6 = lab.on("atm", || {
        std::fs::write("/proc/sys/net/ipv6/conf/e0/disable_ipv6", "1")
    });
    if mode == OffloadMode::Xdp {
        // XDP needs finished checksums, and a veth takes its frames only if it polls.
        ethtool(&lab, "hub", "atm tx off gro on");
        ethtool(&lab, "hub", "server tx off");
    }
    let router = lab.on("atm", move || {
        Router::start_with(PortKind::Ring, method, mode)
    });
    assert_eq!(router.handle.offload_lack(), None);
    block_on(router.handle.commit(vec![record()])).unwrap();
    assert!(router.lease.grant(Epoch(1), boottime() + 10 * LIMIT));
    Some((lab, router))
}

fn ethtool(lab: &Lab, host: &str, features: &str) {
    let command = format!("netns exec {} ethtool -K {features}", lab.name(host));
    ip(&command.split(' ').collect::<Vec<_>>());
}

fn offloaded(router: &Router) -> u64 {
    let snapshot = block_on(router.handle.snapshot()).unwrap();
    snapshot.verdicts.event(Event::Offloaded)
}

fn frames_sent() -> u64 {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let mut counts = table.split_once(" e0:").unwrap().1.split_whitespace();
    counts.nth(9).unwrap().parse().unwrap()
}
