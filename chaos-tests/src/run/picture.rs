//! Draws a run: its faults, outages, leases and active periods.
//!
//! The time axis uses the same clock as the findings. Labels that do not fit appear as tooltips.

use std::collections::BTreeMap;
use std::time::Duration;

use checkers::{fault_spans, outages};

use crate::history::{History, Op};
use crate::svg::{Anchor, Svg};

/// Sizes in pixels.
const WIDTH: f64 = 1600.0;
const LABELS: f64 = 90.0;
const ROW: f64 = 24.0;
const TOP: f64 = 30.0;

/// Colour-blind-safe colours (Okabe & Ito 2008).
const FAULT: &str = "#E69F00";
const SILENCE: &str = "#D55E00";
const LEASE: &str = "#56B4E9";
const ACTIVE: &str = "#000";

/// A bar. If `thin`, only its bottom edge is drawn.
struct Bar {
    from_ns: u64,
    to_ns: u64,
    label: String,
    colour: &'static str,
    thin: bool,
}

/// Draws what happened between `from_ns` and `to_ns`.
pub(super) fn draw(history: &History, (from_ns, to_ns): (u64, u64)) -> String {
    let seconds = |ns: u64| Duration::from_nanos(ns).as_secs_f64();
    let length = seconds(to_ns.saturating_sub(from_ns)).max(1e-6);
    let at = |ns: u64| {
        let share = (seconds(ns.clamp(from_ns, to_ns)) - seconds(from_ns)) / length;
        LABELS + share * (WIDTH - LABELS - 20.0)
    };
    let rows = rows(history);
    let bottom = TOP + ROW * f64::from(u32::try_from(rows.len()).unwrap_or(u32::MAX));
    let mut svg = Svg::default();
    for tick in ticks(seconds(from_ns), length) {
        let x = at(Duration::from_secs_f64(tick)
            .as_nanos()
            .try_into()
            .unwrap_or(u64::MAX));
        svg.line((x, TOP), (x, bottom), "#ddd", "");
        svg.text(
            (x, TOP - 8.0),
            Anchor::Middle,
            "#555",
            &format!("{tick:.3} s"),
        );
    }
    let mut y = TOP;
    for (name, bars) in &rows {
        svg.text((LABELS - 8.0, y + 16.0), Anchor::End, "#000", name);
        for bar in bars
            .iter()
            .filter(|bar| bar.to_ns >= from_ns && bar.from_ns <= to_ns)
        {
            let (x, width) = (at(bar.from_ns), (at(bar.to_ns) - at(bar.from_ns)).max(1.5));
            let hover = format!(
                "{}: {:.4} s to {:.4} s, {:.1} ms",
                bar.label,
                seconds(bar.from_ns),
                seconds(bar.to_ns),
                seconds(bar.to_ns.saturating_sub(bar.from_ns)) * 1e3
            );
            let (upper, height) = if bar.thin { (18.0, 3.0) } else { (2.0, 15.0) };
            svg.rect((x, y + upper), (width, height), bar.colour, &hover);
            // A character is about 7 pixels wide.
            let letters = u32::try_from(bar.label.len()).unwrap_or(u32::MAX);
            if !bar.thin && f64::from(letters) * 7.0 < width {
                svg.text((x + 3.0, y + 14.0), Anchor::Start, "#000", &bar.label);
            }
        }
        y += ROW;
    }
    for event in &history.events {
        if let Op::SplitBrain(found) = &event.op
            && (from_ns..=to_ns).contains(&event.t_ns)
        {
            let hover = format!("{} sends, {} holds {}", found.other, found.owner, found.vip);
            svg.line(
                (at(event.t_ns), TOP),
                (at(event.t_ns), bottom),
                SILENCE,
                &hover,
            );
        }
    }
    svg.finish(WIDTH, bottom + 10.0)
}

/// Returns the named rows from top to bottom: faults, outages, then the ATMs.
fn rows(history: &History) -> Vec<(String, Vec<Bar>)> {
    let mut faults: Vec<Vec<Bar>> = Vec::new();
    for span in fault_spans(history) {
        let bar = Bar {
            from_ns: span.from_ns,
            to_ns: span.to_ns,
            label: format!("{} {}", span.fault, span.target),
            colour: FAULT,
            thin: false,
        };
        // Faults can overlap, so put each in the first row that is free at its start.
        let free = |row: &&mut Vec<Bar>| row.last().is_none_or(|last| last.to_ns < bar.from_ns);
        match faults.iter_mut().find(free) {
            Some(row) => row.push(bar),
            None => faults.push(vec![bar]),
        }
    }
    let mut probes: BTreeMap<String, Vec<Bar>> = BTreeMap::new();
    for outage in outages(history) {
        probes.entry(outage.probe.clone()).or_default().push(Bar {
            from_ns: outage.from_ns,
            to_ns: outage.to_ns,
            label: format!("{} fails", outage.probe),
            colour: SILENCE,
            thin: false,
        });
    }
    let mut atms: BTreeMap<&str, Vec<Bar>> = BTreeMap::new();
    for event in &history.events {
        let (atm, bar) = if let Op::Lease(lease) = &event.op {
            let bar = Bar {
                from_ns: lease.from_ns,
                to_ns: lease.end_ns(),
                label: format!("epoch {}", lease.epoch),
                colour: LEASE,
                thin: false,
            };
            (&lease.atm, bar)
        } else if let Op::ActivePeriod(period) = &event.op {
            let bar = Bar {
                from_ns: period.first_ns,
                to_ns: period.last_ns,
                label: format!("active for {}, {} frames", period.vip, period.frames),
                colour: ACTIVE,
                thin: true,
            };
            (&period.atm, bar)
        } else {
            continue;
        };
        atms.entry(atm).or_default().push(bar);
    }
    let faults = faults.into_iter().map(|row| ("faults".to_owned(), row));
    let atms = atms.into_iter().map(|(atm, row)| (atm.to_owned(), row));
    let outages = probes.into_values().map(|row| ("outages".to_owned(), row));
    faults.chain(outages).chain(atms).collect()
}

/// Returns about fifteen axis tick positions, at round values.
fn ticks(from: f64, length: f64) -> Vec<f64> {
    let power = 10_f64.powf((length / 15.0).log10().floor());
    let steps = [1.0, 2.0, 5.0, 10.0].map(|factor| factor * power);
    let step = steps
        .into_iter()
        .find(|step| length / step <= 15.0)
        .unwrap_or(length);
    let first = (from / step).ceil();
    (0..16)
        .map(|n| (first + f64::from(n)) * step)
        .filter(|tick| *tick <= from + length)
        .collect()
}
