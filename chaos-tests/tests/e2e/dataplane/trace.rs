//! Tracing the decisions of a running engine.

use std::time::Duration;

use conf::ForwardingMethod;
use dataplane::{Count, PortKind, TRACES_MAX, Trace, TraceError, TraceFilter, Traced};
use dataplane_core::{DropReason, Verdict};
use model::ids::{ServerId, VirtualServiceId};

use super::traffic::Stream;
use super::{Router, start_lab};
use crate::bare_lab::{CLIENT, VIP, block_on};

/// More frames than a trace can queue.
const FRAMES: u64 = 3000;

#[test]
fn a_slow_reader_misses_decisions_but_costs_no_packet() {
    let Some(lab) = start_lab() else { return };
    let router = Router::start_active(&lab, PortKind::Ring);
    // Let the engine resolve the server's MAC address first.
    let warm_up = Stream::start(&lab, Duration::from_millis(1));
    router.wait_for("a packet", || {
        router.handle.stats().last_transmit_at().is_some()
    });
    drop(warm_up);
    wait_until_drained(&router);

    let mut trace = block_on(router.handle.trace(filter())).unwrap();
    let transmitted = || router.snapshot().verdicts.verdict(Verdict::Transmit);
    // On a busy machine, some frames of the flood are queued for too long and are dropped as stale.
    let stale = Verdict::Drop(DropReason::Stale);
    let decided = || transmitted() + router.snapshot().verdicts.verdict(stale);
    let decided_before = decided();
    let (before, sent_before) = (transmitted(), router.count(Count::Sent));
    let stream = Stream::start(&lab, Duration::ZERO);
    router.wait_for("many packets", || transmitted() - before > FRAMES);
    drop(stream);
    wait_until_drained(&router);
    let frames = transmitted() - before;
    let sent = router.count(Count::Sent) - sent_before;
    assert!(sent >= frames, "{sent} of {frames}: {}", router.counters());

    let (mut traced, mut missed) = (0, 0);
    while let Some(item) = next(&mut trace) {
        match item {
            Traced::Missed(more) => missed += more,
            Traced::Decision(decision) if decision.verdict == Verdict::Transmit => {
                assert_eq!(decision.labels.service, Some(VirtualServiceId(1)));
                assert_eq!(decision.labels.server, Some(ServerId(1)));
                assert_eq!(decision.summary().source, Some(CLIENT.into()));
                assert_eq!(decision.length(), 58);
                traced += 1;
            }
            Traced::Decision(decision) => traced += u64::from(decision.verdict == stale),
        }
    }
    assert!(missed > 0, "{traced} traced");
    // Allow some slack, because the decisions that the trace missed may include ARP for the VIP.
    let frames = decided() - decided_before;
    let expected = frames..frames + 100;
    assert!(
        expected.contains(&(traced + missed)),
        "{traced} + {missed} of {frames}"
    );
}

#[test]
fn dropping_a_trace_frees_its_slot_in_an_idle_engine() {
    let Some(lab) = start_lab() else { return };
    let router = Router::start(&lab, PortKind::Ring, ForwardingMethod::Direct);
    let begin = || block_on(router.handle.trace(filter()));
    let traces: Vec<Trace> = (0..TRACES_MAX).map(|_| begin().unwrap()).collect();
    assert_eq!(begin().err(), Some(TraceError::TooMany));
    drop(traces);
    let mut last = begin().unwrap();
    router.shutdown();
    assert!(block_on(last.next()).is_none());
    assert_eq!(begin().err(), Some(TraceError::Gone));
}

/// Waits until the engine's queue is empty. Each counter snapshot is taken in a separate batch, so
/// two equal counts mean that no frames are left.
fn wait_until_drained(router: &Router) {
    let received = || router.snapshot().ifaces[0].received;
    router.wait_for("an empty queue", || {
        let before = received();
        received() == before
    });
}

fn filter() -> TraceFilter {
    TraceFilter {
        vip: VIP.into(),
        client: Some("10.1.0.0/24".parse().unwrap()),
        services: vec![VirtualServiceId(1)],
        only_services: false,
    }
}

/// Returns `None` once the trace has been idle for 300 ms.
fn next(trace: &mut Trace) -> Option<Traced> {
    let pause = Duration::from_millis(300);
    block_on(async { tokio::time::timeout(pause, trace.next()).await }).ok()?
}
