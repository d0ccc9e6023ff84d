//! Captures the ATMs' frames for the whole run, while a prober makes every active ATM reply.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::clock::{monotonic_ns, realtime_ns};
use crate::history::{Observation, Op, Recorder, facts};
use crate::lab::{Lab, LabError, twin_of};
use crate::observer::{Detector, Event, Kind, Mac, Observer, Prober};

/// The maximum time by which frames from different CPUs can arrive out of order.
const DISORDER_NS: u64 = 50_000_000;

pub(crate) struct WireMonitor {
    observer: Observer,
    _probers: Vec<Prober>,
    /// The addresses that several ATMs may send for.
    ignored: Vec<IpAddr>,
    is_routed: bool,
    buffer: ReorderBuffer,
    names: BTreeMap<Mac, String>,
}

/// Holds recent frames back until no earlier frame can still arrive.
#[derive(Default)]
struct ReorderBuffer {
    detector: Detector,
    waiting: Vec<Event>,
    frames: u64,
}

impl WireMonitor {
    /// Monitors `addresses`, which must have one owner each. On a shared Ethernet, also probes each
    /// address every `interval`.
    pub(crate) fn start(
        lab: &Lab,
        addresses: &[IpAddr],
        interval: Duration,
    ) -> Result<Self, LabError> {
        let observer = Observer::start(lab)?;
        let is_routed = lab.record().central_router().is_some();
        let asked = addresses.iter().filter(|_| !is_routed);
        let probers = asked.map(|address| Prober::start(lab, *address, interval));
        let mut ignored = lab.virtual_addresses();
        ignored.retain(|address| !addresses.contains(address));
        let atms = lab.hosts().into_iter().filter(|host| host.is_atm());
        Ok(Self {
            observer,
            _probers: probers.collect::<Result<_, _>>()?,
            ignored,
            is_routed,
            buffer: ReorderBuffer::default(),
            names: atms
                .map(|host| (host.mac(), host.name().to_owned()))
                .collect(),
        })
    }

    /// Processes the captured frames, which keeps memory bounded. Call this about once a second.
    pub(crate) fn follow(&mut self) {
        let events = select(self.observer.take(), &self.ignored, self.is_routed);
        self.buffer.take(events, DISORDER_NS);
    }

    /// Stops the capture and records its results.
    pub(crate) fn finish(self, recorder: &Recorder) {
        let (mut buffer, rest) = (self.buffer, self.observer.stop());
        buffer.take(select(rest.events, &self.ignored, self.is_routed), 0);
        recorder.fact(Op::Observation(Observation {
            frames: buffer.frames,
            overflow: rest.overflow,
            missed: rest.missed,
            complete: rest.complete,
        }));
        let offset_ns = i128::from(realtime_ns()) - i128::from(monotonic_ns());
        for (t_ns, fact) in facts(buffer.detector, offset_ns, &self.names) {
            recorder.fact_at(t_ns, fact);
        }
    }
}

/// Removes the events for `ignored` addresses. A routed address is not announced on the link, so
/// each of its packets is treated as an announcement. A split brain then shows up as two
/// alternating owners.
fn select(mut events: Vec<Event>, ignored: &[IpAddr], is_routed: bool) -> Vec<Event> {
    let is_ignored = |event: &Event| {
        ignored.iter().any(|address| match *address {
            IpAddr::V4(address) => address == event.vip,
            IpAddr::V6(address) => twin_of(address) == Some(event.vip),
        })
    };
    events.retain(|event| !is_ignored(event));
    for event in &mut events {
        if is_routed && event.kind != Kind::Relayed {
            event.kind = Kind::GratuitousArp;
        }
    }
    events
}

impl ReorderBuffer {
    /// Passes frames to the detector, but holds back those from the last `disorder_ns`.
    fn take(&mut self, events: Vec<Event>, disorder_ns: u64) {
        self.frames += events.len() as u64;
        self.waiting.extend(events);
        self.waiting.sort_by_key(|event| event.at);
        let last = self.waiting.last().map_or(0, |last| last.at);
        let settled = last.saturating_sub(disorder_ns);
        let end = self.waiting.partition_point(|event| event.at <= settled);
        for event in self.waiting.drain(..end) {
            self.detector.observe(&event);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn frames_that_come_late_are_judged_in_the_order_of_their_times() {
        let event = |ms: u64, atm: u8, kind| Event {
            at: ms * 1_000_000,
            source: [2, 0, 0, 0, 0, atm],
            vip: Ipv4Addr::new(10, 1, 0, 100),
            kind,
            flow: None,
        };
        let mut buffer = ReorderBuffer::default();
        let failover = event(1000, 2, Kind::GratuitousArp);
        buffer.take(vec![event(0, 1, Kind::Tunnelled), failover], DISORDER_NS);
        // The old ATM's last frame arrives late.
        let late = event(990, 1, Kind::Tunnelled);
        buffer.take(vec![late, event(2000, 2, Kind::Tunnelled)], DISORDER_NS);
        buffer.take(Vec::new(), 0);
        let (periods, contradictions) = buffer.detector.end();
        assert_eq!((periods.len(), contradictions.len()), (2, 0), "{periods:?}");
        assert_eq!(
            (periods[0].frames, periods[1].frames, buffer.frames),
            (2, 2, 4)
        );
    }
}
