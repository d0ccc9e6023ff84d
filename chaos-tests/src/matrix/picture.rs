//! Draws the matrix as SVG. Each cell's tooltip shows its findings.

use checkers::Checker;

use super::Cell;
use super::table::{EXCUSED, Grid, MARKS, OUT, label, seconds};
use crate::svg::{Anchor, Svg};
use crate::trial::Report;

/// Sizes in pixels.
const LABELS: f64 = 190.0;
const COLUMN: f64 = 66.0;
const GAP: f64 = 8.0;
const ROW: f64 = 18.0;
const TOP: f64 = 44.0;

/// Tints of Okabe and Ito's palette, which is safe for colour-blind readers.
const PASSED: (&str, &str) = (
    "#CDEBDF",
    "all checks pass; the number is the outage in seconds",
);
const OUTAGE: (&str, &str) = ("#F0A070", "clients failed for longer than the bound");
const SPLIT_BRAIN: (&str, &str) = ("#E0AECB", "served, but with a split brain");
const OTHER: (&str, &str) = ("#F7EE8E", "served, but another check failed");

/// Returns the picture of `cells`.
pub fn draw(cells: &[Cell]) -> String {
    let grid = Grid::new(cells);
    let mut svg = Svg::default();
    let top_of = |rows: usize| TOP + ROW * f64::from(u32::try_from(rows).unwrap_or(u32::MAX));
    for (at, row) in grid.rows.iter().enumerate() {
        let y = top_of(at) + 13.0;
        svg.text((LABELS - 60.0, y), Anchor::End, "#000", row.0);
        svg.text(
            (LABELS - 52.0, y),
            Anchor::Start,
            "#555",
            &row.1.to_string(),
        );
    }
    let mut x = LABELS;
    for (shape, products) in &grid.shapes {
        let left = x;
        for &product in products {
            let middle = x + COLUMN / 2.0;
            svg.text(
                (middle, TOP - 8.0),
                Anchor::Middle,
                "#555",
                &product.to_string(),
            );
            for (at, &row) in grid.rows.iter().enumerate() {
                let Some(cell) = grid.get(row, shape, product) else {
                    continue;
                };
                let (report, y) = (&cell.report, top_of(at));
                svg.rect(
                    (x, y),
                    (COLUMN - 1.0, ROW - 1.0),
                    colour(report),
                    &tooltip(cell),
                );
                svg.text((middle, y + 13.0), Anchor::Middle, "#000", &label(report));
            }
            x += COLUMN;
        }
        svg.text(
            ((left + x) / 2.0, TOP - 26.0),
            Anchor::Middle,
            "#000",
            shape,
        );
        x += GAP;
    }
    let legend = grid.rows.len() + 1;
    for (at, (fill, meaning)) in [PASSED, OUTAGE, SPLIT_BRAIN, OTHER].into_iter().enumerate() {
        let y = top_of(legend + at);
        svg.rect((LABELS, y), (COLUMN - 1.0, ROW - 1.0), fill, "");
        let sample = if fill == OUTAGE.0 { OUT } else { "" };
        svg.text(
            (LABELS + COLUMN / 2.0, y + 13.0),
            Anchor::Middle,
            "#000",
            sample,
        );
        svg.text(
            (LABELS + COLUMN + GAP, y + 13.0),
            Anchor::Start,
            "#000",
            meaning,
        );
    }
    let marks = MARKS.map(|(_, mark, meaning)| (mark.to_string(), meaning));
    let marks = marks.into_iter().chain([(EXCUSED.0.to_owned(), EXCUSED.1)]);
    for (at, (mark, meaning)) in marks.enumerate() {
        let x = LABELS + if at < 6 { 440.0 } else { 760.0 };
        let y = top_of(legend + at % 6) + 13.0;
        svg.text((x, y), Anchor::Middle, "#000", &mark);
        svg.text((x + 14.0, y), Anchor::Start, "#000", meaning);
    }
    svg.finish(x.max(LABELS + 980.0), top_of(legend + 7))
}

fn colour(report: &Report) -> &'static str {
    if report.failed.is_empty() {
        PASSED.0
    } else if report.has_failed(Checker::Served) {
        OUTAGE.0
    } else if report.has_failed(Checker::SingleOwner) {
        SPLIT_BRAIN.0
    } else {
        OTHER.0
    }
}

fn tooltip(cell: &Cell) -> String {
    let report = &cell.report;
    let open: usize = report.connections.iter().map(|it| it.open).sum();
    let (outage, lost) = (seconds(report.outage_ns), report.lost_connections());
    let mut lines = vec![format!(
        "outage {outage} s, {lost} of {open} connections lost"
    )];
    lines.extend(report.findings.iter().cloned());
    lines.join("\n")
}
