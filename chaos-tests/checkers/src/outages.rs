//! Finds the outages in a history's probes, and attributes each to one fault.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::{History, Kind, Lasting, Op};

/// An outage ends when this many consecutive probes are answered. If one probe in six fails, as
/// when one of three ATMs cannot reach one of two servers, the chance of such a streak is 1 in
/// 1,500.
pub const STEADY_PROBES: usize = 40;

/// A probe sent up to this long before a fault may still be in flight when the fault begins.
const FLIGHT_NS: u64 = 500_000_000;

/// An outage that begins within this time after a fault ends is attributed to that fault.
pub(super) const SETTLE_NS: u64 = 5_000_000_000;

/// If two consecutive probes are further apart than this, the client was starved of CPU time.
const STALL_NS_MIN: u64 = 150_000_000;

/// A fault from its start to its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultSpan {
    pub id: u64,
    pub fault: String,
    pub target: String,
    pub from_ns: u64,
    /// End of the fault, or of the history if it was never healed.
    pub to_ns: u64,
    /// Whether the history records the end of the fault.
    pub ended: bool,
    pub lasting: Option<Lasting>,
}

/// A period in which some or all probes of one series failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The name of the series.
    pub probe: String,
    /// Send time of the first failed probe.
    pub from_ns: u64,
    /// Send time of the probe after the last failed one, or of the last failed one if none follows.
    pub to_ns: u64,
    /// The fault blamed for the outage, or `None` if no fault explains it.
    pub fault: Option<u64>,
}

impl Outage {
    pub const fn length_ns(&self) -> u64 {
        self.to_ns.saturating_sub(self.from_ns)
    }

    /// Returns how much of the outage lies between `from_ns` and `to_ns`.
    pub fn length_between(&self, from_ns: u64, to_ns: u64) -> u64 {
        let end = self.to_ns.min(to_ns);
        end.saturating_sub(self.from_ns.max(from_ns))
    }
}

/// A summary of durations, with nearest-rank percentiles.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Distribution {
    pub count: usize,
    pub min_ns: u64,
    pub median_ns: u64,
    pub p99_ns: u64,
    pub max_ns: u64,
}

impl Distribution {
    /// Summarizes `lengths`, in any order. Returns `None` if there are none.
    pub fn from_samples(lengths: impl IntoIterator<Item = u64>) -> Option<Self> {
        let mut lengths: Vec<_> = lengths.into_iter().collect();
        lengths.sort_unstable();
        let rank = |percent: usize| {
            let at = (lengths.len() * percent).div_ceil(100).saturating_sub(1);
            lengths.get(at).copied()
        };
        Some(Self {
            count: lengths.len(),
            min_ns: rank(0)?,
            median_ns: rank(50)?,
            p99_ns: rank(99)?,
            max_ns: rank(100)?,
        })
    }
}

/// Returns the faults of `history`, sorted by start.
pub fn fault_spans(history: &History) -> Vec<FaultSpan> {
    let Some((_, end)) = history.span() else {
        return Vec::new();
    };
    let mut spans: Vec<FaultSpan> = Vec::new();
    for event in &history.events {
        if let Op::FaultStart(fault) = &event.op {
            spans.push(FaultSpan {
                id: fault.id,
                fault: fault.fault.clone(),
                target: fault.target.clone(),
                from_ns: event.t_ns,
                to_ns: end,
                ended: false,
                lasting: fault.lasting.clone(),
            });
        } else if let Op::FaultStop { id } = event.op
            && let Some(span) = spans.iter_mut().rfind(|span| span.id == id && !span.ended)
        {
            span.to_ns = event.t_ns;
            span.ended = true;
        }
    }
    spans.sort_by_key(|span| span.from_ns);
    spans
}

/// The send time of a probe, and whether it was answered.
pub type Sample = (u64, bool);

/// Returns the samples of each series of probes, sorted by send time.
pub fn series(history: &History) -> BTreeMap<&str, Vec<Sample>> {
    let mut all: BTreeMap<&str, Vec<Sample>> = BTreeMap::new();
    for event in &history.events {
        if let Op::Probe(probe) = &event.op {
            let sent = event.t_ns.saturating_sub(probe.latency_ns);
            let samples = all.entry(&probe.probe).or_default();
            samples.push((sent, event.kind == Kind::Ok));
        }
    }
    all.values_mut().for_each(|samples| samples.sort_unstable());
    all
}

/// Returns the total length of the abnormally long gaps between probes, for the worst series. The
/// stand-in servers run in the client's process, so they stalled too.
pub fn client_stall_ns(history: &History) -> u64 {
    let stall = |samples: Vec<Sample>| {
        // Ignore the end of the series. It has gaps, because probes still awaiting a reply were not
        // recorded.
        let end = samples
            .last()
            .map_or(0, |last| last.0.saturating_sub(2 * FLIGHT_NS));
        let pairs = samples.windows(2).filter(|two| two[1].0 < end);
        let gaps = pairs.map(|two| two[1].0 - two[0].0);
        gaps.filter(|gap| *gap > STALL_NS_MIN).sum()
    };
    series(history).into_values().map(stall).max().unwrap_or(0)
}

/// Returns all outages of `history`, by series and then by time.
pub fn outages(history: &History) -> Vec<Outage> {
    let spans = fault_spans(history);
    let ends = spans.iter().filter(|it| it.ended).map(|it| it.to_ns);
    let mut edges: Vec<u64> = spans.iter().map(|span| span.from_ns).chain(ends).collect();
    edges.sort_unstable();
    let mut found = Vec::new();
    for (probe, samples) in series(history) {
        for (from_ns, to_ns) in failing_times(&samples, &edges) {
            // An unexplained outage must not mask an outage caused by the next fault.
            let next = spans
                .iter()
                .find(|it| (from_ns..to_ns).contains(&it.from_ns));
            let fault = cause(to_ns.min(from_ns + FLIGHT_NS), &spans);
            found.push(Outage {
                probe: probe.to_owned(),
                from_ns,
                to_ns,
                fault: fault.or(next.map(|span| span.id)),
            });
        }
    }
    found
}

/// Returns the start and end of each outage in `samples`. `edges` are the times at which faults
/// start or end. Both arguments must be sorted.
///
/// Two failures belong to the same outage unless they are separated by [`STEADY_PROBES`] answers,
/// or by one answer and an edge.
pub fn failing_times(samples: &[Sample], edges: &[u64]) -> Vec<(u64, u64)> {
    let edges_before = |at: u64| edges.partition_point(|edge| *edge <= at);
    let mut found: Vec<(u64, u64)> = Vec::new();
    let mut previous: Option<(usize, u64)> = None;
    for (index, &(sent, _)) in samples.iter().enumerate().filter(|(_, it)| !it.1) {
        let end = samples.get(index + 1).map_or(sent, |next| next.0);
        let continues = previous.is_some_and(|(last, last_sent)| match index - last - 1 {
            0 => true,
            answered => answered < STEADY_PROBES && edges_before(last_sent) == edges_before(sent),
        });
        match found.last_mut().filter(|_| continues) {
            Some(outage) => outage.1 = end,
            None => found.push((sent, end)),
        }
        previous = Some((index, sent));
    }
    found
}

/// Returns the fault that most recently started or ended before `at`, among those that are in
/// effect or have only just ended.
fn cause(at: u64, spans: &[FaultSpan]) -> Option<u64> {
    let latest_edge = |span: &FaultSpan| match span.ended && span.to_ns <= at {
        true => (at - span.to_ns <= SETTLE_NS).then_some(span.to_ns),
        false => (span.from_ns <= at).then_some(span.from_ns),
    };
    let candidates = spans
        .iter()
        .filter_map(|it| Some((latest_edge(it)?, it.id)));
    candidates.max().map(|(_, id)| id)
}

/// Returns each series' downtime caused by `fault` between `from_ns` and `to_ns`.
pub fn charged(
    outages: &[Outage],
    fault: u64,
    (from_ns, to_ns): (u64, u64),
) -> BTreeMap<&str, u64> {
    let mut totals = BTreeMap::new();
    for outage in outages.iter().filter(|it| it.fault == Some(fault)) {
        *totals.entry(outage.probe.as_str()).or_default() += outage.length_between(from_ns, to_ns);
    }
    totals
}

/// Returns the outage lengths by kind of fault, using each fault's worst-affected probe series.
/// Outages without a cause are listed under `no fault`.
pub fn outages_by_fault(history: &History) -> BTreeMap<String, Distribution> {
    let outages = outages(history);
    let mut lengths: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for span in fault_spans(history) {
        let worst = charged(&outages, span.id, (0, u64::MAX))
            .into_values()
            .max();
        let of_kind = lengths.entry(span.fault).or_default();
        of_kind.push(worst.unwrap_or(0));
    }
    let unexplained = outages.iter().filter(|outage| outage.fault.is_none());
    let unexplained = unexplained.map(Outage::length_ns).collect();
    lengths.insert("no fault".to_owned(), unexplained);
    let summarize = |(fault, lengths)| Some((fault, Distribution::from_samples(lengths)?));
    lengths.into_iter().filter_map(summarize).collect()
}

/// Returns the share of each series' probes that was answered, from 0 to 1.
#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
pub fn answered_shares(history: &History) -> BTreeMap<String, f64> {
    let share = |(probe, samples): (&str, Vec<Sample>)| {
        let answered = samples.iter().filter(|sample| sample.1).count();
        (probe.to_owned(), answered as f64 / samples.len() as f64)
    };
    series(history).into_iter().map(share).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{History, MS};

    /// Returns each outage as (start in ms, end in ms, fault).
    fn found(history: &History) -> Vec<(u64, u64, Option<u64>)> {
        let outages = outages(&history.build()).into_iter();
        let in_ms = |it: Outage| (it.from_ns / MS, it.to_ns / MS, it.fault);
        outages.map(in_ms).collect()
    }

    #[test]
    fn an_outage_is_charged_to_the_later_of_two_overlapping_faults_only() {
        let history = History::default()
            .probes("web", 0..9_000, |ms| !(3_000..3_500).contains(&ms))
            .fault(1, "cut", 1_000..8_000)
            .fault(2, "kill", 3_000..4_000);
        assert_eq!(found(&history), [(3_000, 3_500, Some(2))]);
        let by_fault = outages_by_fault(&history.build());
        assert_eq!(by_fault["cut"].max_ns, 0);
        assert_eq!(by_fault["kill"].max_ns, 500 * MS);
    }

    #[test]
    fn a_path_that_fails_some_probes_is_one_outage() {
        let is_answered = |ms: u64| !(1_000..7_000).contains(&ms) || !ms.is_multiple_of(250);
        let history = History::default()
            .probes("web", 0..9_000, is_answered)
            .fault(1, "lossy", 1_000..7_000);
        assert_eq!(found(&history), [(1_000, 6_800, Some(1))]);
        assert!((answered_shares(&history.build())["web"] - 156.0 / 180.0).abs() < 1e-9);
    }

    #[test]
    fn the_outage_of_the_next_fault_is_not_that_of_the_one_before() {
        let is_out = |ms| (1_000..1_200).contains(&ms) || (1_500..2_300).contains(&ms);
        let history = History::default()
            .probes("web", 0..4_000, |ms| !is_out(ms))
            .fault(1, "kill", 1_000..1_300)
            .fault(2, "stop", 1_500..2_000);
        let expected = [(1_000, 1_200, Some(1)), (1_500, 2_300, Some(2))];
        assert_eq!(found(&history), expected);
    }

    #[test]
    fn an_outage_long_after_a_fault_has_no_cause() {
        let history = History::default()
            .probes("web", 0..20_000, |ms| ms != 3_000 && ms != 10_000)
            .fault(1, "kill", 1_000..2_000);
        let expected = [(3_000, 3_050, Some(1)), (10_000, 10_050, None)];
        assert_eq!(found(&history), expected);
        assert_eq!(outages_by_fault(&history.build())["no fault"].count, 1);
    }

    #[test]
    fn an_outage_that_begins_before_a_fault_and_lasts_through_it_is_charged_to_it() {
        for from in [4_950, 2_000] {
            let history = History::default()
                .probes("web", 0..9_000, |ms| !(from..8_000).contains(&ms))
                .fault(1, "stop", 5_000..8_000);
            assert_eq!(found(&history), [(from, 8_000, Some(1))]);
        }
    }

    #[test]
    fn a_client_without_cpu_time_is_told_from_failing_probes() {
        let history = History::default().probes("web", 0..2_000, |ms| ms < 500);
        assert_eq!(client_stall_ns(&history.build()), 0);
        let history = history.probes("web", 2_950..5_000, |_| true);
        assert_eq!(client_stall_ns(&history.build()), 1_000 * MS);
    }

    #[test]
    fn percentiles_are_of_the_nearest_rank() {
        let of = Distribution::from_samples(1..=200).unwrap();
        assert_eq!(
            (of.min_ns, of.median_ns, of.p99_ns, of.max_ns),
            (1, 100, 198, 200)
        );
        let one = Distribution::from_samples([7]).unwrap();
        assert_eq!(
            (one.min_ns, one.median_ns, one.p99_ns, one.max_ns),
            (7, 7, 7, 7)
        );
        assert_eq!(Distribution::from_samples([]), None);
    }
}
