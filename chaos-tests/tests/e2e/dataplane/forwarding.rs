//! A client with its default offloads uploads to a server through the engine.

use std::sync::atomic::Ordering;
use std::time::Duration;

use conf::ForwardingMethod::{self, Direct, Tunnel};
use dataplane::{Count, EngineExit, OffloadMode, PortKind};
use dataplane_core::Verdict;
use model::ids::Epoch;

use super::traffic::{Stream, decapsulate, serve_uploads, upload};
use super::{LIMIT, PORTS, Router, config, set_mtu, start_lab};
use crate::bare_lab::block_on;

const UPLOAD_BYTES: usize = 5 << 20;

#[test]
fn both_ports_forward_directly() {
    for port in PORTS {
        check_upload(port, Direct, 1500);
    }
}

#[test]
fn both_ports_forward_through_a_tunnel() {
    for port in PORTS {
        check_upload(port, Tunnel, 1500);
    }
}

#[test]
fn both_ports_forward_jumbo_frames() {
    for port in PORTS {
        check_upload(port, Tunnel, 9000);
    }
}

#[test]
fn dropping_the_last_handle_stops_a_busy_engine() {
    let Some(lab) = start_lab() else { return };
    let _stream = Stream::start(&lab, Duration::ZERO);
    let config = config("eth0", PortKind::Ring, OffloadMode::Auto);
    let (handle, mut events) = lab.on("atm1", || {
        dataplane::start(config, Default::default()).unwrap()
    });
    drop(handle);
    // The engine closes the event channel when it stops.
    let event = block_on(async { tokio::time::timeout(LIMIT, events.records.recv()).await });
    assert_eq!(event, Ok(None));
}

fn check_upload(port: PortKind, method: ForwardingMethod, mtu: u16) {
    let Some(lab) = start_lab() else { return };
    println!("port {port}");
    set_mtu(&lab, mtu);
    let tunnel = decapsulate(&lab);
    serve_uploads(&lab);
    let router = Router::start(&lab, port, method);
    router.grant(1);

    for length in [5, UPLOAD_BYTES] {
        assert_eq!(lab.on("client", || upload(length).unwrap()), length);
    }

    let full_packets = UPLOAD_BYTES as u64 / u64::from(mtu);
    if method == Tunnel {
        assert!(tunnel.packets.load(Ordering::Relaxed) >= full_packets);
        assert_eq!(tunnel.wrong.load(Ordering::Relaxed), 0);
        assert!(tunnel.longest.load(Ordering::Relaxed) <= u64::from(mtu));
    } else {
        assert_eq!(tunnel.packets.load(Ordering::Relaxed), 0);
        // The engine leaves the segmentation of large frames to the device.
        assert!(router.count(Count::Sent) < full_packets);
    }
    let stats = router.handle.stats();
    assert_eq!(stats.epoch(), Some(Epoch(1)));
    assert!(stats.first_gratuitous_arp_of_epoch_at() <= stats.first_transmit_of_epoch_at());
    assert!(stats.first_transmit_of_epoch_at() < stats.last_transmit_at());
    for count in [
        Count::WithheldAtSend,
        Count::FrameTooLong,
        Count::FrameBeyondMtu,
        Count::SendFailed,
        Count::PortFailures,
    ] {
        assert_eq!(stats.count(count), 0, "{}", count.name());
    }
    let snapshot = router.snapshot();
    assert_eq!(snapshot.ifaces[0].missed.truncated, 0);
    assert!(snapshot.verdicts.verdict(Verdict::Transmit) > 0);
    assert_eq!(router.shutdown(), EngineExit::Shutdown);
}
