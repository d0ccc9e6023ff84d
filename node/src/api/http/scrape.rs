//! Holds the samples of one scrape, and encodes them in Prometheus's text format.
//!
//! A `prometheus::Registry` would take about a kilobyte for each series, so only the crate's
//! encoder is used, on a few series at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::TextEncoder;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

/// Ends each label value in the key of a series. UTF-8 never contains this byte.
const END: u8 = 0xff;

/// The number of series that are encoded at once. That many fit in the processor's cache.
const BATCH: usize = 128;

/// The names and values of labels. All samples of a metric must list the same names in one order.
pub(super) type Labels<'a> = &'a [(&'static str, &'a str)];

/// The metrics by name. Those whose names end in `_total` are counters, and the others are gauges.
#[derive(Default)]
pub(super) struct Scrape(BTreeMap<&'static str, Family>);

/// Each counter that adds up servers: its sum at the last scrape, and what it has exported then.
#[derive(Default)]
pub(crate) struct Sums(BTreeMap<Series, (f64, f64)>);

/// A metric's name, and the values of its labels.
type Series = (&'static str, Box<[u8]>);

struct Family {
    /// The label names in alphabetical order, each with its position in [`Labels`].
    labels: Vec<(&'static str, usize)>,
    /// The value of each series, by its label values.
    series: BTreeMap<Box<[u8]>, f64>,
}

impl Scrape {
    /// Adds a sample. If its series has one already, a counter gets the sum and a gauge the latest.
    pub(super) fn add(&mut self, name: &'static str, labels: Labels<'_>, value: impl Into<u64>) {
        self.push(name, labels, value.into() as f64);
    }

    /// Like [`Self::add`], in seconds.
    pub(super) fn add_time(&mut self, name: &'static str, labels: Labels<'_>, time: Duration) {
        self.push(name, labels, time.as_secs_f64());
    }

    pub(super) fn push(&mut self, name: &'static str, labels: Labels<'_>, value: f64) {
        let family = self.0.entry(name).or_insert_with(|| Family::new(labels));
        let mut key = Vec::with_capacity(labels.iter().map(|(_, it)| it.len() + 1).sum());
        for (_, text) in family.labels.iter().filter_map(|(_, at)| labels.get(*at)) {
            key.extend(text.as_bytes());
            key.push(END);
        }
        let known = family.series.entry(key.into()).or_default();
        *known = if is_counter(name) {
            *known + value
        } else {
            value
        };
    }

    /// Drops the gauges with the label `server`, and adds up such counters. A sum must not fall
    /// when a server is removed, because Prometheus would take that for a restart.
    pub(super) fn omit_servers(&mut self, sums: &mut Sums) {
        let before = std::mem::take(&mut sums.0);
        self.0.retain(|name, family| {
            let Some(at) = family.labels.iter().position(|it| it.0 == "server") else {
                return true;
            };
            family.labels.remove(at);
            for (key, value) in std::mem::take(&mut family.series) {
                let mut texts = Vec::from_iter(key.split_inclusive(|byte| *byte == END));
                texts.remove(at);
                *family.series.entry(texts.concat().into()).or_default() += value;
            }
            for (key, sum) in family.series.iter_mut().filter(|_| is_counter(name)) {
                let key = (*name, key.clone());
                let (last, exported) = before.get(&key).copied().unwrap_or_default();
                let exported = exported + (*sum - last).max(0.0);
                sums.0
                    .insert(key, (std::mem::replace(sum, exported), exported));
            }
            is_counter(name)
        });
    }

    /// Returns the text. `help` has a line for each metric, with its name and its description.
    pub(super) fn encode(self, help: &str) -> prometheus::Result<String> {
        let mut text = String::new();
        for (name, family) in self.0 {
            let mut lines = help.lines();
            let help = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            family.encode(name, help.unwrap_or_default(), &mut text)?;
        }
        Ok(text)
    }
}

impl Family {
    fn new(labels: Labels<'_>) -> Self {
        let mut labels = Vec::from_iter(labels.iter().map(|(name, _)| *name).zip(0..));
        labels.sort_unstable();
        let series = BTreeMap::new();
        Self { labels, series }
    }

    fn encode(self, name: &str, help: &str, text: &mut String) -> prometheus::Result<()> {
        let (mut batch, is_counter) = (MetricFamily::default(), is_counter(name));
        batch.set_name(name.to_owned());
        batch.set_help(help.to_owned());
        batch.set_field_type(match is_counter {
            true => MetricType::COUNTER,
            false => MetricType::GAUGE,
        });
        let starts = (0..self.series.len()).step_by(BATCH);
        let series = self.series.into_iter();
        let mut metrics = series.map(|(key, value)| metric(&self.labels, &key, value, is_counter));
        for start in starts {
            batch.set_metric(metrics.by_ref().take(BATCH).collect());
            let encoded = TextEncoder::new().encode_to_string(std::slice::from_ref(&batch))?;
            // The encoder begins each batch with the header, which a metric may have only once.
            let lines = encoded.split_inclusive('\n');
            let header = lines.take_while(|line| start > 0 && line.starts_with('#'));
            text.push_str(&encoded[header.map(str::len).sum()..]);
        }
        Ok(())
    }
}

fn metric(labels: &[(&str, usize)], key: &[u8], value: f64, is_counter: bool) -> Metric {
    let pairs = labels.iter().zip(key.split(|byte| *byte == END));
    let pairs = pairs.map(|((name, _), text)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value(String::from_utf8_lossy(text).into_owned());
        pair
    });
    let mut metric = Metric::from_label(pairs.collect());
    if is_counter {
        let mut counter = Counter::default();
        counter.set_value(value);
        metric.set_counter(counter);
    } else {
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        metric.set_gauge(gauge);
    }
    metric
}

fn is_counter(name: &str) -> bool {
    name.ends_with("_total")
}

#[cfg(test)]
mod tests {
    use prometheus::{CounterVec, GaugeVec, Opts, Registry};

    use super::*;

    #[test]
    fn a_sum_of_servers_does_not_fall_when_one_is_removed() {
        let mut sums = Sums::default();
        for (counts, sum) in [(&[5_u32, 7][..], 12), (&[6], 12), (&[9], 15)] {
            let mut scrape = Scrape::default();
            for (server, count) in ["a", "b"].into_iter().zip(counts) {
                let labels: Labels<'_> = &[("service", "web"), ("server", server)];
                scrape.add("a_total", labels, *count);
                scrape.add("b", labels, *count);
            }
            scrape.omit_servers(&mut sums);
            let text = scrape.encode("").unwrap();
            let samples = Vec::from_iter(text.lines().filter(|it| !it.starts_with('#')));
            assert_eq!(samples, [format!("a_total{{service=\"web\"}} {sum}")]);
        }
    }

    #[test]
    fn a_scrape_has_the_lines_that_a_registry_would_give() {
        let (mut scrape, registry) = (Scrape::default(), Registry::new());
        let names = ["service", "server"];
        let counters = CounterVec::new(Opts::new("a_total", r"All \ of it."), &names).unwrap();
        let gauges = GaugeVec::new(Opts::new("b", "Some."), &names).unwrap();
        let awkward = ["", "a\"b", "a\\b", "a\n# b", "ÿ\0", "a"].map(str::to_owned);
        let servers = (0..BATCH).map(|it| it.to_string()).chain(awkward.clone());
        // Each series gets two samples.
        for (server, value) in servers.clone().chain(servers).zip(0_u32..) {
            // A registry would merge the series `("", "a")` and `("a", "")`.
            for service in &awkward[1..] {
                let labels: Labels<'_> = &[("service", service), ("server", &server)];
                scrape.add("a_total", labels, value);
                scrape.add("b", labels, value);
                let texts = [service, &server];
                counters.with_label_values(&texts).inc_by(value.into());
                gauges.with_label_values(&texts).set(value.into());
            }
        }
        registry.register(Box::new(counters)).unwrap();
        registry.register(Box::new(gauges)).unwrap();
        let expected = TextEncoder::new().encode_to_string(&registry.gather());
        let text = scrape.encode("a_total All \\ of it.\nb Some.\n");
        let [text, expected] = [text, expected].map(|text| {
            let mut lines = Vec::from_iter(text.unwrap().lines().map(str::to_owned));
            let families = lines.split_mut(|line| line.starts_with('#'));
            families.for_each(<[_]>::sort);
            lines
        });
        assert_eq!(text, expected);
    }
}
