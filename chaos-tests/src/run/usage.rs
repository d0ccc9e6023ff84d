//! Samples the memory, descriptors and disk space of every daemon, and checks that they stay level.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use checkers::{fault_spans, outages};

use crate::cluster::Cluster;
use crate::history::History;
use crate::svg::{Anchor, Svg};

/// A quantity may grow by this factor, plus its slack, from the second quarter of a run to the
/// last. The first quarter is left for tables and logs to fill.
const GROWTH_MAX: f64 = 1.1;

/// Colour-blind-safe colours (Okabe & Ito 2008).
const COLOURS: [&str; 7] = [
    "#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000",
];

/// The size of a plot and its margins, in pixels.
const PLOT: (f64, f64) = (900.0, 150.0);
const MARGIN: f64 = 50.0;

/// A measured quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "snake_case")]
enum Quantity {
    MemoryMib,
    Descriptors,
    DiskMib,
    OutageMs,
}

impl Quantity {
    /// Returns the title, and the growth that noise alone can explain.
    const fn describe(self) -> (&'static str, f64) {
        match self {
            Self::MemoryMib => ("anonymous memory in MiB", 2.0),
            Self::Descriptors => ("open descriptors", 4.0),
            // Whether the log has one segment or two, of up to 10 MiB each, depends on the moment.
            Self::DiskMib => ("data directory in MiB", 10.0),
            Self::OutageMs => ("outage for each fault in ms", 200.0),
        }
    }
}

/// Samples as `(minutes since the start, value)`, in the order of time.
type Series = Vec<(f64, f64)>;

/// The samples of one run, by quantity and host.
#[derive(Debug, Default, serde::Serialize)]
pub(super) struct Usage(BTreeMap<Quantity, BTreeMap<String, Series>>);

impl Usage {
    /// Samples every daemon that is running.
    pub(super) fn sample(&mut self, cluster: &Cluster, elapsed: Duration) {
        let mib = |bytes: u64| f64::from(u32::try_from(bytes >> 10).unwrap_or(u32::MAX)) / 1024.0;
        for host in cluster.lab().hosts() {
            let name = host.name();
            let pid = cluster.process_status(name, "Pid:").unwrap_or_default();
            let descriptors = fs::read_dir(format!("/proc/{pid}/fd"));
            // The kernel may evict the program's own pages, which would hide a leak in VmRSS.
            let (Some(memory), Ok(descriptors)) = (cluster.memory(name, "RssAnon"), descriptors)
            else {
                continue;
            };
            for (quantity, value) in [
                (Quantity::MemoryMib, mib(memory)),
                (Quantity::Descriptors, descriptors.map(|_| 1.0).sum()),
                (Quantity::DiskMib, mib(disk_bytes(&host.dir().join("data")))),
            ] {
                self.add(quantity, name, elapsed, value);
            }
        }
    }

    /// Adds the total outage after each fault in `history`.
    pub(super) fn add_outages(&mut self, history: &History) {
        let (begin, _) = history.span().unwrap_or_default();
        let outages = outages(history);
        for span in fault_spans(history) {
            let own = outages.iter().filter(|it| it.fault == Some(span.id));
            let length = Duration::from_nanos(own.map(|it| it.length_ns()).sum());
            let elapsed = Duration::from_nanos(span.from_ns.saturating_sub(begin));
            let ms = length.as_secs_f64() * 1e3;
            self.add(Quantity::OutageMs, &span.fault, elapsed, ms);
        }
    }

    fn add(&mut self, quantity: Quantity, name: &str, elapsed: Duration, value: f64) {
        let series = self.0.entry(quantity).or_default();
        let point = (elapsed.as_secs_f64() / 60.0, value);
        series.entry(name.to_owned()).or_default().push(point);
    }

    /// Describes each series that has grown in a run of length `time`.
    pub(super) fn growth(&self, time: Duration) -> Vec<String> {
        let quarter = time.as_secs_f64() / 60.0 / 4.0;
        let mut found = Vec::new();
        for (quantity, all) in &self.0 {
            let (title, slack) = quantity.describe();
            for (name, series) in all {
                let [early, late] = [1.0, 3.0].map(|n| median(series, n * quarter, quarter));
                if let (Some(early), Some(late)) = (early, late)
                    && late > early * GROWTH_MAX + slack
                {
                    found.push(format!(
                        "{title}, {name}: grew from {early:.1} to {late:.1}"
                    ));
                }
            }
        }
        found
    }

    /// Draws one plot for each quantity.
    pub(super) fn draw(&self, time: Duration) -> String {
        let (minutes, (width, height)) = (time.as_secs_f64() / 60.0, PLOT);
        let (mut svg, mut top) = (Svg::default(), MARGIN / 2.0);
        for (quantity, all) in &self.0 {
            let values = all.values().flatten().map(|(_, value)| *value);
            let highest = values.fold(1.0, f64::max) * 1.05;
            let bottom = top + height;
            let place = |&(at, value): &(f64, f64)| {
                let x = MARGIN + width * (at / minutes).min(1.0);
                (x, bottom - height * value / highest)
            };
            svg.text(
                (MARGIN, top - 6.0),
                Anchor::Start,
                "#000",
                quantity.describe().0,
            );
            for share in [0.0, 0.25, 0.5, 0.75, 1.0] {
                let (x, y) = place(&(minutes * share, highest * share));
                svg.line((MARGIN, y), (MARGIN + width, y), "#ddd", "");
                let [value, time] = [highest, minutes].map(|end| format!("{:.0}", end * share));
                svg.text((MARGIN - 6.0, y + 4.0), Anchor::End, "#555", &value);
                svg.text((x, bottom + 16.0), Anchor::Middle, "#555", &(time + " min"));
            }
            let mut label = (MARGIN + width + 24.0, top);
            for ((name, series), colour) in all.iter().zip(COLOURS.iter().cycle()) {
                label.1 += 16.0;
                svg.text(label, Anchor::Start, colour, name);
                for (from, to) in series
                    .iter()
                    .zip(series.iter().skip(1).chain(series.last()))
                {
                    match quantity {
                        Quantity::OutageMs => svg.dot(place(from), colour, colour),
                        Quantity::MemoryMib | Quantity::Descriptors | Quantity::DiskMib => {
                            svg.line(place(from), place(to), colour, "");
                        }
                    }
                }
            }
            top = bottom + MARGIN;
        }
        svg.finish(MARGIN + width + 130.0, top - MARGIN / 2.0)
    }
}

/// Returns the median of the samples in the `length` minutes after `from`.
fn median(series: &Series, from: f64, length: f64) -> Option<f64> {
    let inside = series
        .iter()
        .filter(|(at, _)| (from..from + length).contains(at));
    let mut values: Vec<f64> = inside.map(|(_, value)| *value).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// Returns the space that a file or a directory takes on the disk.
fn disk_bytes(path: &Path) -> u64 {
    let own = path.symlink_metadata().map_or(0, |it| it.blocks() * 512);
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    own + entries.map(|entry| disk_bytes(&entry.path())).sum::<u64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_leak_is_growth_but_a_start_or_a_spike_is_not() {
        let mut usage = Usage::default();
        for minute in 0..120_u32 {
            let (elapsed, at) = (Duration::from_mins(minute.into()), f64::from(minute));
            for (name, value) in [
                ("leak", 50.0 + at / 6.0),
                ("start", 50.0 + at.min(30.0)),
                ("spike", if minute == 110 { 500.0 } else { 50.0 }),
            ] {
                usage.add(Quantity::MemoryMib, name, elapsed, value);
            }
        }
        let found = usage.growth(Duration::from_hours(2));
        assert_eq!(
            found,
            ["anonymous memory in MiB, leak: grew from 57.5 to 67.5"]
        );
    }
}
