//! Draws the trials as SVG, one dot each: outages on the left, split brains on the right.

use chaos_tests::svg::{Anchor, Svg};
use checkers::Distribution;

use super::contender::{CONTENDERS, Contender, Software};
use super::{FAULTS, Trial, select};
use crate::report::{BLUE, ORANGE};

// Sizes in pixels.
const LABELS: f64 = 240.0;
const PANEL: f64 = 460.0;
const GAP: f64 = 30.0;
const ROW: f64 = 19.0;

// Both axes are logarithmic. Values below the minimum go in a separate column, `NONE` pixels wide.
const LEAST_MS: f64 = 1.0;
const MOST_MS: f64 = 20_000.0;
const NONE: f64 = 34.0;

const TICKS: [(f64, &str); 6] = [
    (0.0, "none"),
    (1.0, "1 ms"),
    (10.0, "10 ms"),
    (100.0, "100 ms"),
    (1000.0, "1 s"),
    (10_000.0, "10 s"),
];

/// Returns a colour from Okabe and Ito's palette, which is safe for colour-blind readers.
fn colour(software: Software) -> &'static str {
    match software {
        Software::Atm => BLUE,
        Software::Keepalived => ORANGE,
        Software::Conntrackd => "#009E73",
    }
}

pub(super) fn draw(trials: &[Trial]) -> String {
    let mut svg = Svg::default();
    let title = "Failover beside other routers: a dot is a trial, and the bar and the number are the median in ms";
    svg.text((16.0, 24.0), Anchor::Start, "#000", title);
    for (panel, what) in [
        "Outage: the VIP does not answer; rings: after healing",
        "Split brain: two routers answer for the VIP; rings: to the end",
    ]
    .iter()
    .enumerate()
    {
        svg.text((left_edge(panel), 48.0), Anchor::Start, "#555", what);
    }
    let mut y = 78.0;
    for (fault, title) in &FAULTS {
        let rows = CONTENDERS
            .iter()
            .map(|it| (it, select(trials, it.name, fault)));
        let rows: Vec<_> = rows.filter(|(_, own)| !own.is_empty()).collect();
        if rows.is_empty() {
            continue;
        }
        svg.text((16.0, y), Anchor::Start, "#000", title);
        let (top, bottom) = (y + 8.0, y + 8.0 + ROW * rows.len() as f64);
        for panel in 0..2 {
            for (ms, name) in TICKS {
                let at = position(panel, ms);
                svg.line((at, top), (at, bottom), "#ddd", "");
                svg.text((at, bottom + 13.0), Anchor::Middle, "#555", name);
            }
        }
        for (n, (contender, own)) in rows.iter().enumerate() {
            draw_row(&mut svg, top + ROW * (n as f64 + 0.5), contender, own);
        }
        y = bottom + 42.0;
    }
    svg.finish(left_edge(1) + PANEL + 10.0, y)
}

fn draw_row(svg: &mut Svg, middle: f64, contender: &Contender, own: &[&Trial]) {
    let fill = colour(contender.software);
    svg.text(
        (LABELS - 8.0, middle + 4.0),
        Anchor::End,
        fill,
        &contender.to_string(),
    );
    let outages = own.iter().map(|trial| (trial.report.outage_ns, false));
    let splits = own.iter().map(|trial| {
        (
            trial.report.split_brain_ns.unwrap_or(0),
            trial.report.split_brain_to_the_end,
        )
    });
    for (panel, values) in [outages.collect::<Vec<_>>(), splits.collect()]
        .iter()
        .enumerate()
    {
        for (n, (ns, ring)) in values.iter().enumerate() {
            // Spread the dots vertically, so that equal values stay visible.
            let y = middle + [0.0, -3.6, 3.6, -1.8, 1.8][n % 5];
            svg.dot(
                (position(panel, ms(*ns)), y),
                fill,
                if *ring { "none" } else { fill },
            );
        }
        if let Some(distribution) = Distribution::from_samples(values.iter().map(|(ns, _)| *ns)) {
            let (at, median) = (
                position(panel, ms(distribution.median_ns)),
                ms(distribution.median_ns),
            );
            svg.line((at, middle - 8.0), (at, middle + 8.0), fill, "median");
            let end = (left_edge(panel) + PANEL, middle + 4.0);
            svg.text(end, Anchor::End, fill, &format!("{median:.0}"));
        }
    }
    // Skip the outages after healing that are zero, as most are. Their rings would hide other dots.
    let healed = own.iter().map(|trial| trial.report.heal_outage_ns).map(ms);
    for ms in healed.filter(|ms| *ms >= LEAST_MS) {
        svg.dot((position(0, ms), middle), fill, "none");
    }
}

fn ms(ns: u64) -> f64 {
    std::time::Duration::from_nanos(ns).as_secs_f64() * 1e3
}

fn left_edge(panel: usize) -> f64 {
    LABELS + (PANEL + GAP) * panel as f64
}

fn position(panel: usize, ms: f64) -> f64 {
    let left = left_edge(panel);
    if ms < LEAST_MS {
        return left + NONE / 2.0;
    }
    // Leave room for the median at the right end.
    let axis = PANEL - NONE - 60.0;
    let share = (ms.min(MOST_MS) / LEAST_MS).ln() / (MOST_MS / LEAST_MS).ln();
    left + NONE + 16.0 + axis * share
}
