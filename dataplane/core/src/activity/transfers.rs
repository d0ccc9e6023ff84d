//! Finds the servers whose clients complete their handshakes, but then retransmit their data
//! (ADR-0046). A filter or a small MTU causes that, and no probe shows it.
//!
//! The fast path would hide the retransmissions. So a sample of the connections stays off it, each
//! for its first few segments.

use std::collections::BTreeMap;
use std::time::Duration;

use model::Instant;
use model::ids::ServerId;

use super::Series;
use crate::flow::Flow;
use crate::transport::{Segment, SegmentKind};

/// The least time between two samples of one service, and of one of its servers.
const SERVICE_INTERVAL: Duration = Duration::from_millis(100);
const SERVER_INTERVAL: Duration = Duration::from_secs(1);

/// A sample ends after this time, or after this many segments.
const SAMPLE_TIME: Duration = Duration::from_secs(5);
const SAMPLE_SEGMENTS: u8 = 24;

/// No segment on an Ethernet without jumbo frames carries this many bytes.
const SEGMENT_BYTES: u32 = 1500;

/// A connection has stalled after this many retransmission timeouts without new data.
const TIMEOUTS_MIN: u8 = 3;

/// A retransmission after a shorter pause is a fast one (RFC 5681 §3.2), or follows an ICMP error.
const TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// A server is reported once this many of its samples in a row have stalled. Fewer may have come
/// from clients with bad links.
const STALLS_MIN: u32 = 4;

/// A series of stalls ends after a pause of this length, and is reported for the shorter time.
const STALL_PAUSE: Duration = Duration::from_mins(1);
const REPORT_TIME: Duration = Duration::from_secs(15);

/// A segment with this many bytes may exceed the MTU of a path. No smaller one does in IPv6.
const LARGE_BYTES: u32 = 1200;

/// The samples of one virtual service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Transfers {
    next_at: Instant,
    /// The servers that have had a sample within [`STALL_PAUSE`].
    servers: BTreeMap<ServerId, Sampled>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sampled {
    latest: Sample,
    stalls: Option<Series>,
    /// Set if only large segments have stalled. Small ones that pass then prove nothing.
    is_size_dependent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    flow: Flow,
    begun: Instant,
    segments_left: u8,
    /// The sequence number after the client's data, and the time of its latest segment with data.
    sent: Option<(u32, Instant)>,
    has_large: bool,
    timeouts: u8,
}

impl Transfers {
    /// Returns a server whose connections stall, and the time since which they do.
    pub(super) fn find_stalled(&self, now: Instant) -> Option<(ServerId, Instant)> {
        self.servers.iter().find_map(|(server, it)| {
            let stalls = it.stalls.filter(|it| it.count >= STALLS_MIN)?;
            (now < stalls.last + REPORT_TIME).then_some((*server, stalls.first))
        })
    }

    /// Returns true if a connection that has just completed its handshake becomes a sample.
    #[inline]
    pub(crate) fn select(&mut self, flow: Flow, server: ServerId, now: Instant) -> bool {
        now >= self.next_at && self.begin(flow, server, now)
    }

    #[cold]
    fn begin(&mut self, flow: Flow, server: ServerId, now: Instant) -> bool {
        let latest = Sample {
            flow,
            begun: now,
            segments_left: SAMPLE_SEGMENTS,
            sent: None,
            has_large: false,
            timeouts: 0,
        };
        let (mut stalls, mut is_size_dependent) = (None, false);
        if let Some(before) = self.servers.get(&server) {
            let sample = before.latest;
            if !sample.is_decided(now) {
                return false;
            }
            let has_passed = sample.sent.is_some() && sample.timeouts == 0;
            is_size_dependent = before.is_size_dependent;
            let is_disproved = has_passed && (sample.has_large || !is_size_dependent);
            stalls = before.stalls.filter(|_| !is_disproved);
        }
        self.next_at = now + SERVICE_INTERVAL;
        self.servers
            .retain(|_, it| now < it.latest.begun + STALL_PAUSE);
        let sampled = Sampled {
            latest,
            stalls,
            is_size_dependent,
        };
        self.servers.insert(server, sampled);
        true
    }

    /// Observes a client's segment on a sampled connection. Returns false once the sample is over.
    pub(crate) fn observe(
        &mut self,
        (flow, server): (Flow, ServerId),
        segment: &Segment,
        now: Instant,
    ) -> bool {
        let sampled = self.servers.get_mut(&server);
        let Some(sampled) = sampled.filter(|it| it.latest.flow == flow && it.latest.runs(now))
        else {
            return false;
        };
        let sample = &mut sampled.latest;
        sample.segments_left -= 1;
        let (SegmentKind::Data(end) | SegmentKind::Fin(end)) = segment.kind else {
            return true;
        };
        let bytes = end.wrapping_sub(segment.sequence);
        if bytes == 0 {
            return true;
        }
        // A frame with offloads stands for many segments.
        let further = u8::try_from(bytes / SEGMENT_BYTES).unwrap_or(u8::MAX);
        sample.segments_left = sample.segments_left.saturating_sub(further);
        let is_large = bytes >= LARGE_BYTES;
        sample.has_large |= is_large;
        match sample.sent {
            Some((sent, at)) if sent.wrapping_sub(end) < 1 << 31 => {
                sample.timeouts += u8::from(now >= at + TIMEOUT_MIN);
                sample.sent = Some((sent, now));
            }
            Some(_) | None => (sample.sent, sample.timeouts) = (Some((end, now)), 0),
        }
        if sample.timeouts == TIMEOUTS_MIN {
            Series::extend(&mut sampled.stalls, STALL_PAUSE, now);
            let is_first = sampled.stalls.is_some_and(|it| it.count == 1);
            sampled.is_size_dependent = is_large && (is_first || sampled.is_size_dependent);
        }
        true
    }
}

impl Sample {
    fn runs(&self, now: Instant) -> bool {
        self.segments_left > 0 && self.timeouts < TIMEOUTS_MIN && now < self.begun + SAMPLE_TIME
    }

    /// Returns true if the sample may be replaced: it is over, or its client has been content for
    /// longer than a retransmission timeout.
    fn is_decided(&self, now: Instant) -> bool {
        let last = self.sent.map_or(self.begun, |(_, at)| at);
        let is_content = now >= last + SERVER_INTERVAL * (1 + u32::from(self.timeouts));
        is_content || (!self.runs(now) && now >= self.begun + SERVER_INTERVAL)
    }
}
