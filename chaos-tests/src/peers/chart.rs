//! The chart: fault by fault, router by router, each trial a dot; outage on the left, two voices on the
//! right. Pure.

use clap::ValueEnum as _;

use super::contender::{CONTENDERS, Contender, Kind, Strike};
use super::trial::Trial;
use crate::checkers::Distribution;
use crate::svg::{Anchor, Svg};

/// Pixels.
const LABELS: f64 = 210.0;
const PANEL: f64 = 460.0;
const GAP: f64 = 30.0;
const ROW: f64 = 19.0;

/// Both axes are logarithmic, from here to there; what is less stands in a column of its own left of it.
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

/// Okabe and Ito's colours, which people tell apart whatever they see; the labels say the same.
fn colour(kind: Kind) -> &'static str {
    match kind {
        Kind::Ours => "#0072B2",
        Kind::Keepalived => "#D55E00",
        Kind::Conntrackd => "#009E73",
        Kind::Ucarp => "#8A4F7D",
    }
}

/// An SVG of all `trials`.
pub(super) fn draw(trials: &[Trial]) -> String {
    let mut svg = Svg::default();
    let title =
        "Failover beside other routers: each trial a dot, a bar and its figure the median in ms";
    svg.text((16.0, 24.0), Anchor::Start, "#000", title);
    for (panel, what) in [
        "Outage: the VIP does not answer; a ring: after the end of the fault",
        "Two voices: two routers speak for the VIP; a ring: to the end",
    ]
    .iter()
    .enumerate()
    {
        svg.text((left_edge(panel), 48.0), Anchor::Start, "#555", what);
    }
    let mut y = 78.0;
    for strike in Strike::value_variants() {
        let of = |contender: &Contender| -> Vec<&Trial> {
            let same = |t: &&Trial| (t.contender.as_str(), t.strike) == (contender.name, *strike);
            trials.iter().filter(same).collect()
        };
        let rows = CONTENDERS
            .iter()
            .map(|contender| (contender, of(contender)));
        let rows: Vec<_> = rows.filter(|(_, own)| !own.is_empty()).collect();
        if rows.is_empty() {
            continue;
        }
        svg.text((16.0, y), Anchor::Start, "#000", strike.label());
        let (top, bottom) = (y + 8.0, y + 8.0 + ROW * rows.len() as f64);
        for panel in 0..2 {
            for (ms, name) in TICKS {
                let at = position(panel, ms);
                svg.line((at, top), (at, bottom), "#ddd", "");
                svg.text((at, bottom + 13.0), Anchor::Middle, "#555", name);
            }
        }
        for (n, (contender, own)) in rows.iter().enumerate() {
            row(&mut svg, top + ROW * (n as f64 + 0.5), contender, own);
        }
        y = bottom + 42.0;
    }
    svg.finish(left_edge(1) + PANEL + 10.0, y)
}

fn row(svg: &mut Svg, middle: f64, contender: &Contender, own: &[&Trial]) {
    let fill = colour(contender.kind);
    svg.text(
        (LABELS - 8.0, middle + 4.0),
        Anchor::End,
        fill,
        contender.label,
    );
    let outages = own.iter().map(|trial| (trial.outage_ns, false));
    let voices = own
        .iter()
        .map(|trial| (trial.split_brain_ns, trial.split_brain_to_the_end));
    for (panel, values) in [outages.collect::<Vec<_>>(), voices.collect()]
        .iter()
        .enumerate()
    {
        for (n, (ns, ring)) in values.iter().enumerate() {
            // Dots of one value stand beside one another, not on one another.
            let y = middle + [0.0, -3.6, 3.6, -1.8, 1.8][n % 5];
            svg.dot(
                (position(panel, ms(*ns)), y),
                fill,
                if *ring { "none" } else { fill },
            );
        }
        if let Some(of) = Distribution::of(values.iter().map(|(ns, _)| *ns)) {
            let (at, median) = (position(panel, ms(of.median_ns)), ms(of.median_ns));
            svg.line((at, middle - 8.0), (at, middle + 8.0), fill, "median");
            let end = (left_edge(panel) + PANEL, middle + 4.0);
            svg.text(end, Anchor::End, fill, &format!("{median:.0}"));
        }
    }
    // Nearly always there is none, and rings on dots would only hide them.
    let relief = own
        .iter()
        .filter_map(|trial| trial.relief_outage_ns)
        .map(ms);
    for ms in relief.filter(|ms| *ms >= LEAST_MS) {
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
    // Room for the figure of the median at the right end.
    let axis = PANEL - NONE - 60.0;
    let share = (ms.min(MOST_MS) / LEAST_MS).ln() / (MOST_MS / LEAST_MS).ln();
    left + NONE + 16.0 + axis * share
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::page::tests::trial;

    #[test]
    fn each_trial_is_a_dot_in_each_panel() {
        let mut trials = vec![
            trial("ours-100ms", Strike::Crash, 250),
            trial("ours-100ms", Strike::Crash, 0),
            trial("ucarp-1s", Strike::Stop, 99_999),
        ];
        trials[2].relief_outage_ns = Some(900_000_000);
        trials[2].split_brain_to_the_end = true;
        let svg = draw(&trials);
        assert_eq!(svg.matches("<circle").count(), 2 * 3 + 1);
        assert_eq!(svg.matches("fill=\"none\"").count(), 2);
        assert!(svg.contains("ucarp, advert 1 s") && !svg.contains("Link down"));
        // The axis is logarithmic and bounded.
        let at = |ms| position(0, ms);
        assert!((at(100.0) - at(10.0) - (at(1000.0) - at(100.0))).abs() < 1e-6);
        assert!(at(0.0) < at(1.0) && at(99_999.0) <= LABELS + PANEL);
    }
}
