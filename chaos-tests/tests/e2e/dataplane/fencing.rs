//! P1 in the engine: without the lease it sends no frame for the VIP, even after being stopped.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use chaos_tests::cluster::eventually;
use conf::ForwardingMethod::Direct;
use dataplane::{OffloadMode, PortKind, boottime};
use model::Instant;
use model::ids::Epoch;
use rustix::process::{Pid, Signal, kill_process};

use super::traffic::{Stream, capture, claims, forwarded};
use super::{LIMIT, PORTS, Router, start_lab};
use crate::bare_lab::block_on;

/// The longest delay of a capturing thread on a busy machine.
const CAPTURE_DELAY: Duration = Duration::from_millis(150);
const MILLISECOND: Duration = Duration::from_millis(1);
/// Much shorter than the stop, but long enough to be renewed on a busy machine.
const LEASE: Duration = Duration::from_millis(400);
/// With the feature `planted`, these tests disable the lease and must notice the late frames.
const PLANTED: bool = cfg!(feature = "planted");

/// Plants the bug in the whole process, which invalidates tests that run in parallel.
fn plant() {
    #[cfg(feature = "planted")]
    model::planted::plant(Some(model::planted::Bug::LeaseOff));
}

#[test]
fn an_expired_lease_fences_both_ports() {
    plant();
    for port in PORTS {
        let Some(lab) = start_lab() else { return };
        let (at_server, at_client) = (capture(&lab, "serv1"), capture(&lab, "client"));
        let router = Router::start(&lab, port, Direct);
        router.commit_stream();
        // The client keeps asking for the VIP's MAC address.
        let stream = Stream::start(&lab, MILLISECOND);
        sleep(200 * MILLISECOND);
        let granted = boottime();
        let until = granted + 500 * MILLISECOND;
        assert!(router.lease.grant(Epoch(1), until));
        sleep(700 * MILLISECOND);
        lab.run("client", "ip neigh flush all");
        sleep(500 * MILLISECOND);
        drop(stream);

        let (packets, claims) = (forwarded(&at_server), claims(&at_client));
        assert!(packets.len() > 50, "{port}: {} packets", packets.len());
        assert!(claims.len() > 2, "{port}: too few gratuitous ARPs");
        let early = packets.iter().chain(&claims).any(|at| *at < granted);
        assert!(!early, "{port}: sent before the lease was granted");
        let late = [&packets, &claims].map(|times| count_after(times, until + CAPTURE_DELAY) > 0);
        assert_eq!(late, [PLANTED; 2], "{port}: late packets and ARP");
        if !PLANTED {
            let last = router.handle.stats().last_transmit_at();
            assert!(last.is_some_and(|last| last < until), "{port}: sent late");
        }
    }
}

#[test]
fn a_relinquished_epoch_stays_fenced_although_its_lease_is_valid() {
    plant();
    let Some(lab) = start_lab() else { return };
    let at_server = capture(&lab, "serv1");
    let router = Router::start_active(&lab, PortKind::Ring);
    let _stream = Stream::start(&lab, MILLISECOND);
    let stats = router.handle.stats();
    router.wait_for("a packet", || stats.first_transmit_of_epoch_at().is_some());
    block_on(router.handle.relinquish()).unwrap();
    let relinquished = boottime();
    assert!(PLANTED || stats.last_transmit_at() <= Some(relinquished));
    sleep(500 * MILLISECOND);
    let late = count_after(&forwarded(&at_server), relinquished + CAPTURE_DELAY);
    assert_eq!(late > 0, PLANTED, "{late} packets after relinquishing");
    router.grant(2);
    router.wait_for("a packet of the next epoch", || {
        PLANTED && stats.epoch() == Some(Epoch(2))
            || stats.first_transmit_of_epoch_at() > Some(relinquished)
    });
}

#[test]
fn after_a_stop_neither_port_forwards_its_backlog() {
    for port in PORTS {
        let Some(lab) = start_lab() else { return };
        let at_server = capture(&lab, "serv1");
        let engine = lab.on("atm1", || EngineProcess::start(port));
        let stream = Stream::start(&lab, MILLISECOND);
        let mut before = 0;
        let forwards = || {
            before += forwarded(&at_server).len();
            before > 100
        };
        eventually("100 packets", LIMIT, forwards).unwrap();
        engine.signal(Signal::STOP);
        // More than a thousand packets queue up in the socket.
        sleep(3 * LEASE);
        let resumed = boottime();
        engine.signal(Signal::CONT);
        sleep(500 * MILLISECOND);
        drop(stream);
        let late = count_after(&forwarded(&at_server), resumed);
        assert_eq!(late > 0, PLANTED, "{port}: {late} packets without a lease");
    }
}

fn count_after(times: &[Instant], limit: Instant) -> usize {
    times.iter().filter(|at| **at > limit).count()
}

/// An engine in a child process, which is killed on drop.
struct EngineProcess(Child);

impl EngineProcess {
    fn start(port: PortKind) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "dataplane::fencing::child_engine"])
            .args(["--ignored", "--nocapture"])
            .env("DATAPLANE_TEST_PORT", port.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut engine = Self(child);
        let ready = lines.any(|line| line.unwrap().contains("engine ready"));
        assert!(ready, "the engine exited: {:?}", engine.0.try_wait());
        engine
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for EngineProcess {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
#[ignore = "not a test: the child process of `EngineProcess`"]
fn child_engine() {
    let Ok(port) = std::env::var("DATAPLANE_TEST_PORT") else {
        return;
    };
    plant();
    let router = Router::start_here(port.parse().unwrap(), Direct, OffloadMode::Off);
    router.commit_stream();
    let mut until = boottime() + LEASE;
    assert!(router.lease.grant(Epoch(1), until));
    println!("\nengine ready");
    // Act like a quorum: extend the lease while it is valid, but never after it has expired.
    let mut now = boottime();
    while now < until {
        until = now + LEASE;
        router.lease.extend(Epoch(1), until);
        sleep(20 * MILLISECOND);
        now = boottime();
    }
    sleep(Duration::from_secs(60));
}
