//! Counts verdicts, and the later outcomes of held frames, by virtual service and server.
//!
//! These counts can add up to less than the totals. They omit frames that matched no service or
//! server, and frames for services and servers that have been removed from the table.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::ids::{ServerId, VirtualServiceId};

use super::traffic::{Traffic, Volume};
use crate::flow::Direction;
use crate::hashing::ConfigMap;
use crate::{Event, FlowLabels, Verdict};

/// The maximum number of 96-byte rows: enough for 1,000 servers with 8 services and 8 verdicts
/// each. Once the limit is reached, frames without a row are counted only in the totals.
const ROWS_MAX: usize = 65_536;

/// Frame counts by virtual service, server and verdict.
///
/// A row is allocated when its first frame is counted, and removed together with its service or
/// server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceCounters {
    rows: ConfigMap<Row, Counts>,
}

/// The frame count and the traffic, stored together so that one lookup serves both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    frames: u64,
    traffic: Traffic,
    /// These are counted in the row of [`Verdict::Transmit`].
    opened: u64,
    retries: u64,
    /// By the client, and by the server.
    resets: [u64; 2],
    /// The timed handshakes, and the sum of their times in microseconds.
    connects: [u64; 2],
}

/// The connections of one virtual service on one server, and their errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionCounts {
    pub opened: u64,
    /// The SYNs that clients have retransmitted, because they got no reply.
    pub retries: u64,
    /// The open connections that the client or the server has ended with an RST.
    pub client_resets: u64,
    pub server_resets: u64,
    /// The handshakes that were timed, and the sum of their times in microseconds.
    pub connects: u64,
    pub connect_us: u64,
    /// The frames that the forwarder has dropped.
    pub dropped: u64,
}

/// The number of frames with one verdict, for one virtual service and server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceCount {
    pub labels: FlowLabels,
    pub verdict: Verdict,
    /// Set if the frames were held first. `verdict` is then their later outcome.
    pub held: bool,
    /// The number of frames since the service and the server were added to the forwarding table.
    pub frames: u64,
}

impl ServiceCount {
    /// Returns the counter's name: the verdict's name, or a `held-` name for frames that were held.
    pub fn name(&self) -> Cow<'static, str> {
        match (self.held, self.verdict) {
            (false, verdict) => verdict.name().into(),
            (true, Verdict::Transmit) => Event::HeldReleased.name().into(),
            (true, verdict) => format!("held-{}", verdict.name()).into(),
        }
    }
}

/// A service, a server and a verdict packed into one word, for fast hashing.
///
/// Bits 0..8 hold the verdict's index, plus `Verdict::COUNT` for a held frame. Bits 8..25 hold the
/// server's id plus one, and bits 25..42 the service's id plus one; 0 means none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Row(u64);

const VERDICT_BITS: u32 = 8;
const NUMBER_BITS: u32 = 17;
const _: () = assert!(2 * Verdict::COUNT <= 1 << VERDICT_BITS);

impl Row {
    fn new(labels: FlowLabels, verdict: Verdict, held: bool) -> Self {
        let number = |number: Option<u16>| number.map_or(0, |number| u64::from(number) + 1);
        let service = number(labels.service.map(|service| service.0));
        let server = number(labels.server.map(|server| server.0));
        let end = verdict.index() + if held { Verdict::COUNT } else { 0 };
        Self((((service << NUMBER_BITS) | server) << VERDICT_BITS) | end as u64)
    }

    fn labels(self) -> FlowLabels {
        let number = |shift: u32| {
            let number = (self.0 >> shift) & ((1 << NUMBER_BITS) - 1);
            number
                .checked_sub(1)
                .and_then(|number| u16::try_from(number).ok())
        };
        FlowLabels {
            service: number(VERDICT_BITS + NUMBER_BITS).map(VirtualServiceId),
            server: number(VERDICT_BITS).map(ServerId),
        }
    }

    /// Returns the verdict, and whether the frame had been held.
    fn end(self) -> Option<(Verdict, bool)> {
        let index = usize::try_from(self.0 & ((1 << VERDICT_BITS) - 1)).ok()?;
        let verdict = Verdict::ALL.get(index % Verdict::COUNT)?;
        Some((*verdict, index >= Verdict::COUNT))
    }
}

impl ServiceCounters {
    /// Counts received frames, and the `packets` that they contain, under this verdict.
    #[inline]
    pub(crate) fn add_received(
        &mut self,
        labels: FlowLabels,
        verdict: Verdict,
        frames: u64,
        (direction, volume): (Direction, Volume),
    ) {
        self.update(labels, verdict, false, |counts| {
            counts.frames += frames;
            counts.traffic.count(direction, volume);
        });
    }

    /// Counts the outcome of a held frame.
    pub(crate) fn count_held(&mut self, labels: FlowLabels, end: Verdict) {
        self.update(labels, end, true, |counts| counts.frames += 1);
    }

    #[inline]
    pub(crate) fn count_opened(&mut self, labels: FlowLabels) {
        self.update(labels, Verdict::Transmit, false, |it| it.opened += 1);
    }

    pub(crate) fn count_retry(&mut self, labels: FlowLabels) {
        self.update(labels, Verdict::Transmit, false, |it| it.retries += 1);
    }

    pub(crate) fn count_reset(&mut self, labels: FlowLabels, direction: Direction) {
        let by = usize::from(direction == Direction::ToClient);
        self.update(labels, Verdict::Transmit, false, |it| it.resets[by] += 1);
    }

    pub(crate) fn count_connect(&mut self, labels: FlowLabels, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or_default();
        self.update(labels, Verdict::Transmit, false, |it| {
            it.connects = [it.connects[0] + 1, it.connects[1] + micros];
        });
    }

    #[inline]
    fn update(
        &mut self,
        labels: FlowLabels,
        verdict: Verdict,
        held: bool,
        change: impl FnOnce(&mut Counts),
    ) {
        if labels == FlowLabels::default() {
            return;
        }
        let row = Row::new(labels, verdict, held);
        if let Some(counts) = self.rows.get_mut(&row) {
            change(counts);
        } else if self.rows.len() < ROWS_MAX {
            change(self.rows.entry(row).or_default());
        }
    }

    /// Sums the traffic of forwarded and held frames, by service and server.
    pub(crate) fn traffic(&self) -> BTreeMap<(VirtualServiceId, ServerId), Traffic> {
        let mut sums = BTreeMap::<_, Traffic>::new();
        #[expect(clippy::disallowed_methods, reason = "a sum has no order")]
        let rows: Vec<_> = self.rows.iter().collect();
        for (row, counts) in rows {
            let FlowLabels { service, server } = row.labels();
            if let Some(path) = service.zip(server)
                && let Some((Verdict::Transmit | Verdict::Deliver | Verdict::Held, _)) = row.end()
            {
                sums.entry(path).or_default().include(counts.traffic);
            }
        }
        sums
    }

    pub(crate) fn connections(&self) -> BTreeMap<(VirtualServiceId, ServerId), ConnectionCounts> {
        let mut sums = BTreeMap::<_, ConnectionCounts>::new();
        #[expect(clippy::disallowed_methods, reason = "a sum has no order")]
        let rows: Vec<_> = self.rows.iter().collect();
        for (row, counts) in rows {
            let FlowLabels { service, server } = row.labels();
            if let Some(path) = service.zip(server) {
                let sum = sums.entry(path).or_default();
                sum.opened += counts.opened;
                sum.retries += counts.retries;
                sum.client_resets += counts.resets[0];
                sum.server_resets += counts.resets[1];
                sum.connects += counts.connects[0];
                sum.connect_us += counts.connects[1];
                if let Some((Verdict::Drop(_), _)) = row.end() {
                    sum.dropped += counts.frames;
                }
            }
        }
        sums
    }

    /// Removes the rows of all other services and servers.
    pub(crate) fn retain(
        &mut self,
        services: impl Iterator<Item = VirtualServiceId>,
        servers: impl Iterator<Item = ServerId>,
    ) {
        if self.rows.is_empty() {
            return;
        }
        let (services, servers) = (BTreeSet::from_iter(services), BTreeSet::from_iter(servers));
        self.rows.retain(|row, _| {
            let labels = row.labels();
            labels.service.is_none_or(|id| services.contains(&id))
                && labels.server.is_none_or(|id| servers.contains(&id))
        });
    }

    /// Returns all rows, sorted by service, server and verdict.
    pub(crate) fn rows(&self) -> Vec<ServiceCount> {
        #[expect(clippy::disallowed_methods, reason = "sorted right after")]
        let mut rows: Vec<(Row, u64)> = self
            .rows
            .iter()
            .map(|(row, counts)| (*row, counts.frames))
            .collect();
        rows.retain(|(_, frames)| *frames > 0);
        rows.sort_unstable();
        let by_service = |(row, frames): (Row, u64)| {
            let (verdict, held) = row.end()?;
            Some(ServiceCount {
                labels: row.labels(),
                verdict,
                held,
                frames,
            })
        };
        rows.into_iter().filter_map(by_service).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DropReason;

    impl ServiceCounters {
        /// Counts one packet of 100 bytes from a client.
        fn count(&mut self, labels: FlowLabels, verdict: Verdict) {
            let (packets, bytes) = (1, 100);
            let packet = (Direction::ToServer, Volume { packets, bytes });
            self.add_received(labels, verdict, 1, packet);
        }
    }

    #[test]
    fn traffic_includes_a_held_packet_once_and_no_dropped_one() {
        let (mut counters, path) = (ServiceCounters::default(), labels(Some(2), Some(1)));
        counters.count(path, Verdict::Held);
        counters.count_held(path, Verdict::Transmit);
        counters.count(path, Verdict::Transmit);
        counters.count(path, Verdict::Drop(DropReason::TableFull));
        let traffic = Vec::from_iter(counters.traffic().into_values());
        let (packets, bytes) = (2, 200);
        let expected = Traffic {
            to_server: Volume { packets, bytes },
            from_server: Volume::default(),
        };
        assert_eq!(traffic, [expected]);
    }

    fn labels(service: Option<u16>, server: Option<u16>) -> FlowLabels {
        FlowLabels {
            service: service.map(VirtualServiceId),
            server: server.map(ServerId),
        }
    }

    #[test]
    fn a_row_is_what_it_was_made_of() {
        let numbers = [None, Some(0), Some(1), Some(u16::MAX)];
        for service in numbers {
            for server in numbers {
                for (verdict, held) in Verdict::ALL.map(|v| [(v, false), (v, true)]).concat() {
                    let row = Row::new(labels(service, server), verdict, held);
                    assert_eq!(row.labels(), labels(service, server));
                    assert_eq!(row.end(), Some((verdict, held)));
                }
            }
        }
    }

    #[test]
    fn rows_are_in_order_and_frames_about_nothing_have_none() {
        let mut counters = ServiceCounters::default();
        let full = Verdict::Drop(DropReason::TableFull);
        counters.count(labels(Some(2), Some(1)), Verdict::Transmit);
        counters.count(labels(Some(1), None), full);
        counters.count(labels(None, None), Verdict::Host);
        counters.count(labels(Some(2), Some(1)), Verdict::Transmit);
        counters.count(labels(Some(2), Some(1)), Verdict::Held);
        counters.count_held(labels(Some(2), Some(1)), Verdict::Transmit);
        counters.count_held(labels(None, None), Verdict::Transmit);
        counters.count_held(labels(Some(1), None), full);
        let all = counters.rows();
        let rows: Vec<_> = all
            .iter()
            .map(|row| (row.labels, row.name(), row.frames))
            .collect();
        assert_eq!(
            rows,
            [
                (labels(Some(1), None), "table-full".into(), 1),
                (labels(Some(1), None), "held-table-full".into(), 1),
                (labels(Some(2), Some(1)), "transmit".into(), 2),
                (labels(Some(2), Some(1)), "held".into(), 1),
                (labels(Some(2), Some(1)), "held-released".into(), 1),
            ]
        );
    }

    #[test]
    fn the_number_of_rows_is_bounded_and_full_stops_no_row_that_is_there() {
        let mut counters = ServiceCounters::default();
        let first = labels(Some(0), Some(0));
        counters.count(first, Verdict::Transmit);
        for service in 0..=u16::MAX {
            counters.count(labels(Some(service), None), Verdict::Transmit);
        }
        counters.count(first, Verdict::Transmit);
        assert_eq!(counters.rows.len(), ROWS_MAX);
        let row = Row::new(first, Verdict::Transmit, false);
        assert_eq!(counters.rows[&row].frames, 2);
    }
}
