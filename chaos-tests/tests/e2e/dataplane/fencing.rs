//! Tests P1 in the engine: it sends no frame for the VIP without the lease, even when it resumes
//! after a pause.

use std::io::{BufRead, BufReader, Write};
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

/// The maximum delay between the engine's lease check and the capture of the frame.
const CAPTURE_DELAY: Duration = Duration::from_millis(150);
const MILLISECOND: Duration = Duration::from_millis(1);
/// The lease is much shorter than the engine's pause, but longer than the renewal interval.
const LEASE: Duration = Duration::from_millis(400);
/// With the feature `planted`, these tests disable the lease check and must detect the frames sent
/// after expiry.
const PLANTED: bool = cfg!(feature = "planted");

/// Enables the planted bug for the whole process. This invalidates any tests that run in parallel.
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
        // This traffic makes the client send repeated ARP requests for the VIP.
        let stream = Stream::start(&lab, MILLISECOND);
        sleep(200 * MILLISECOND);
        let granted = boottime();
        let mut until = granted + LEASE;
        assert!(router.lease.grant(Epoch(1), until));
        let (mut packets, mut arps) = (Vec::new(), Vec::new());
        router.wait_for(&format!("packets and gratuitous ARPs on {port}"), || {
            until = boottime() + LEASE;
            router.lease.extend(Epoch(1), until);
            packets.extend(forwarded(&at_server));
            arps.extend(claims(&at_client));
            packets.len() > 50 && arps.len() > 2
        });
        sleep(LEASE + 200 * MILLISECOND);
        lab.run("client", "ip neigh flush all");
        sleep(500 * MILLISECOND);
        drop(stream);

        packets.extend(forwarded(&at_server));
        arps.extend(claims(&at_client));
        let early = packets.iter().chain(&arps).any(|at| *at < granted);
        assert!(!early, "{port}: sent before the lease was granted");
        let late = [&packets, &arps].map(|times| count_after(times, until + CAPTURE_DELAY) > 0);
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
            engine.extend_lease();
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
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut engine = Self(child);
        let ready = lines.any(|line| line.unwrap().contains("engine ready"));
        assert!(ready, "the engine exited: {:?}", engine.0.try_wait());
        engine
    }

    /// Sends the child an absolute deadline, so a delay in reading it does not extend the lease.
    fn extend_lease(&self) {
        let mut input = self.0.stdin.as_ref().unwrap();
        writeln!(input, "{}", (boottime() + LEASE).as_nanos()).unwrap();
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
    assert!(router.lease.grant(Epoch(1), boottime() + LEASE));
    println!("\nengine ready");
    // The parent test acts as the quorum. It sends no more lease deadlines once it has paused this
    // process.
    for line in std::io::stdin().lines() {
        let until = Instant::from_nanos(line.unwrap().parse().unwrap());
        router.lease.extend(Epoch(1), until);
    }
}
