//! The verdicts of each virtual service and server, and the later ends of held frames, counted apart. Only frames that were about a service or a server are
//! here; what is missing to the sum of all verdicts was about neither, or about one that the table has dropped.

use std::borrow::Cow;
use std::collections::BTreeSet;

use model::ids::{ServerId, VirtualServiceId};
use rustc_hash::FxHashMap;

use crate::{Event, FlowLabels, ForwardingTable, Verdict};

/// Rows at most, 16 bytes each: 1,000 servers of 8 services, each with 8 ends. A frame beyond is counted with all
/// frames only.
const ROWS_MAX: usize = 65_536;

/// Frames by virtual service, server and verdict.
///
/// A row is made when the first frame of its kind comes, and goes with its service or server; nothing is allocated for the
/// frames after it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceCounters {
    rows: FxHashMap<Row, u64>,
}

/// How many frames about one virtual service and server ended in one verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceCount {
    /// What they were about.
    pub labels: FlowLabels,
    /// Their end.
    pub verdict: Verdict,
    /// They had been held, and this became of them later: sent, or thrown away.
    pub held: bool,
    /// How many, since this service and server are in the table.
    pub frames: u64,
}

impl ServiceCount {
    /// The end's name in telemetry: that of the verdict, or of the counter of held frames that ended so.
    pub fn name(&self) -> Cow<'static, str> {
        match (self.held, self.verdict) {
            (false, verdict) => verdict.name().into(),
            (true, Verdict::Transmit) => Event::HeldReleased.name().into(),
            (true, verdict) => format!("held-{}", verdict.name()).into(),
        }
    }
}

/// Service, server and end in one word, which is hashed faster than its parts.
///
/// Bits 0..8 the verdict's index, and `Verdict::COUNT` more if it is that of a frame that was held; 8..25 the server and 25..42 the service, each one more than its number; 0 is none.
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

    /// The verdict, and whether it is that of a frame that was held.
    fn end(self) -> Option<(Verdict, bool)> {
        let index = usize::try_from(self.0 & ((1 << VERDICT_BITS) - 1)).ok()?;
        let verdict = Verdict::ALL.get(index % Verdict::COUNT)?;
        Some((*verdict, index >= Verdict::COUNT))
    }
}

impl ServiceCounters {
    /// Counts one frame.
    pub(crate) fn count(&mut self, labels: FlowLabels, verdict: Verdict) {
        self.add(labels, verdict, false, 1);
    }

    /// Counts what became of one frame that had been held.
    pub(crate) fn count_held(&mut self, labels: FlowLabels, end: Verdict) {
        self.add(labels, end, true, 1);
    }

    /// Counts so many frames.
    #[inline]
    pub(crate) fn add(&mut self, labels: FlowLabels, verdict: Verdict, held: bool, more: u64) {
        if labels == FlowLabels::default() {
            return;
        }
        let row = Row::new(labels, verdict, held);
        if let Some(frames) = self.rows.get_mut(&row) {
            *frames += more;
        } else if self.rows.len() < ROWS_MAX {
            self.rows.insert(row, more);
        }
    }

    /// Forgets the services and servers that are not in `table`.
    pub(crate) fn retain(&mut self, table: &ForwardingTable) {
        if self.rows.is_empty() {
            return;
        }
        let services: BTreeSet<_> = table.services.iter().map(|service| service.id).collect();
        let servers: BTreeSet<_> = table.servers.iter().map(|server| server.id).collect();
        self.rows.retain(|row, _| {
            let labels = row.labels();
            labels.service.is_none_or(|id| services.contains(&id))
                && labels.server.is_none_or(|id| servers.contains(&id))
        });
    }

    /// Every row, by service, server and end.
    pub(crate) fn rows(&self) -> Vec<ServiceCount> {
        #[expect(clippy::disallowed_methods, reason = "sorted right after")]
        let mut rows: Vec<(Row, u64)> = self
            .rows
            .iter()
            .map(|(row, frames)| (*row, *frames))
            .collect();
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
        assert_eq!(counters.rows[&Row::new(first, Verdict::Transmit, false)], 2);
    }
}
