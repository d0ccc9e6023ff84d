//! Formats the matrix and its totals as text. No I/O.

use std::fmt::Write as _;

use checkers::Checker;
use serde::Serialize;

use super::Cell;
use crate::trial::{On, Product, Report};

/// The symbol shown in a cell for each failed check, and its legend text.
pub(super) const MARKS: [(Checker, char, &str); 11] = [
    (Checker::SingleOwner, 'S', "split brain"),
    (Checker::Connections, 'L', "balanced connections lost"),
    (Checker::OpenKept, 'Q', "everyday connections lost"),
    (
        Checker::NewServed,
        'N',
        "everyday clients failed without a fault",
    ),
    (
        Checker::FloatingKept,
        'H',
        "a floating address failed without a fault",
    ),
    (Checker::Bursts, 'B', "datagrams lost without a fault"),
    (Checker::StatusTrue, '!', "status OK while clients failed"),
    (
        Checker::SurvivesCrash,
        'C',
        "a crash on top was an unannounced outage",
    ),
    (Checker::Stable, 'F', "flapping"),
    (Checker::Recovery, 'R', "not served after the fault"),
    (
        Checker::StatusRecovers,
        'W',
        "status not OK after the fault",
    ),
];

/// The label for an outage that exceeds the time limit.
pub(super) const OUT: &str = "out";

/// The legend for an outage in parentheses.
pub(super) const EXCUSED: (&str, &str) = ("( )", "no ATM could have prevented this outage");

/// The cells of a run, arranged in rows and columns.
pub(super) struct Grid<'a> {
    cells: &'a [Cell],
    /// The name and the host of each row.
    pub(super) rows: Vec<(&'a str, On)>,
    /// Each shape, and the products that have cells in it.
    pub(super) shapes: Vec<(&'a str, Vec<Product>)>,
}

impl<'a> Grid<'a> {
    /// Keeps the rows and the shapes in the order of `cells`.
    pub(super) fn new(cells: &'a [Cell]) -> Self {
        let mut shapes: Vec<(&str, Vec<Product>)> = Vec::new();
        let mut rows = Vec::new();
        for cell in cells {
            if !rows.contains(&cell.row()) {
                rows.push(cell.row());
            }
            match shapes.iter_mut().find(|(shape, _)| *shape == cell.shape) {
                Some((_, products)) if products.contains(&cell.product) => {}
                Some((_, products)) => products.push(cell.product),
                None => shapes.push((&cell.shape, vec![cell.product])),
            }
        }
        shapes
            .iter_mut()
            .for_each(|(_, products)| products.sort_unstable());
        Self {
            cells,
            rows,
            shapes,
        }
    }

    pub(super) fn get(&self, row: (&str, On), shape: &str, product: Product) -> Option<&'a Cell> {
        let is_it =
            |cell: &&Cell| cell.row() == row && cell.shape == shape && cell.product == product;
        self.cells.iter().find(is_it)
    }
}

/// Returns the outage in seconds, or [`OUT`], followed by the [`MARKS`] of the failed checks.
pub(super) fn label(report: &Report) -> String {
    let outage = match report.has_failed(Checker::Served) {
        true => OUT.to_owned(),
        false if report.is_excused => format!("({})", seconds(report.outage_ns)),
        false => seconds(report.outage_ns),
    };
    let marks = MARKS.iter().filter(|mark| report.has_failed(mark.0));
    let marks: String = marks.map(|mark| mark.1).collect();
    format!("{outage} {marks}").trim_end().to_owned()
}

/// Formats a duration in seconds, with one decimal unless it is below 50 ms.
pub(super) fn seconds(ns: u64) -> String {
    match (ns + 50_000_000) / 100_000_000 {
        0 => "0".to_owned(),
        tenths => format!("{}.{}", tenths / 10, tenths % 10),
    }
}

/// Returns the matrix for a terminal, with its legend.
pub fn format_table(cells: &[Cell]) -> String {
    const ROW: usize = 30;
    const CELL: usize = 11;
    let grid = Grid::new(cells);
    let (mut shapes, mut products) = (" ".repeat(ROW), format!("{:ROW$}", "outage in seconds"));
    for (shape, of_shape) in &grid.shapes {
        let _ = write!(shapes, "{shape:<0$} ", CELL * of_shape.len() - 1);
        products.extend(of_shape.iter().map(|product| format!("{product:CELL$}")));
    }
    let mut text = format!("{}\n{}\n", shapes.trim_end(), products.trim_end());
    for &row in &grid.rows {
        let mut line = format!("{:ROW$}", format!("{} {}", row.0, row.1));
        for (shape, products) in &grid.shapes {
            for &product in products {
                let cell = grid.get(row, shape, product);
                let _ = write!(
                    line,
                    "{:CELL$}",
                    cell.map_or("-".to_owned(), |it| label(&it.report))
                );
            }
        }
        let _ = writeln!(text, "{}", line.trim_end());
    }
    let _ = writeln!(text, "\n{OUT}: clients failed for longer than the bound");
    let _ = writeln!(text, "{}: {}", EXCUSED.0, EXCUSED.1);
    text.extend(MARKS.map(|(_, mark, meaning)| format!("{mark}: {meaning}\n")));
    text
}

/// One product's cell counts, by result. A cell may count in several fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Totals {
    pub cells: usize,
    pub passed: usize,
    pub outage: usize,
    pub split_brain: usize,
    pub lost_connections: usize,
    pub wrong_status: usize,
    /// Cells in which this product has an outage, while the other product serves without a split
    /// brain.
    pub outage_where_the_other_serves: usize,
}

impl Totals {
    /// Returns three totals: ATM in all cells, ATM in the cells shared with keepalived, and
    /// keepalived.
    pub fn all(cells: &[Cell]) -> [Self; 3] {
        let mut totals = [Self::default(); 3];
        for cell in cells {
            let other = cells.iter().find(|other| {
                (&other.shape, &other.fault, other.on) == (&cell.shape, &cell.fault, cell.on)
                    && other.product != cell.product
            });
            let is_atm = cell.product == Product::Atm;
            let counts = [is_atm, is_atm && other.is_some(), !is_atm];
            for (total, _) in totals.iter_mut().zip(counts).filter(|(_, counts)| *counts) {
                total.add(&cell.report, other.map(|other| &other.report));
            }
        }
        totals
    }

    fn add(&mut self, report: &Report, other: Option<&Report>) {
        let failed =
            |checkers: &[Checker]| usize::from(checkers.iter().any(|it| report.has_failed(*it)));
        let serves =
            |it: &Report| !it.has_failed(Checker::Served) && !it.has_failed(Checker::SingleOwner);
        self.cells += 1;
        self.passed += usize::from(report.failed.is_empty());
        self.outage += failed(&[Checker::Served]);
        self.split_brain += failed(&[Checker::SingleOwner]);
        self.lost_connections += failed(&[Checker::Connections, Checker::OpenKept]);
        self.wrong_status += failed(&[
            Checker::StatusTrue,
            Checker::SurvivesCrash,
            Checker::StatusRecovers,
        ]);
        if other.is_some_and(serves) {
            self.outage_where_the_other_serves += failed(&[Checker::Served]);
        }
    }
}

/// Returns the totals as a Markdown table.
pub fn format_totals(cells: &[Cell]) -> String {
    let totals = Totals::all(cells);
    let mut text =
        "| cells | ATM | ATM, where keepalived runs | keepalived |\n|---|--:|--:|--:|\n".to_owned();
    let row = |count: fn(&Totals) -> usize| totals.each_ref().map(|it| count(it).to_string());
    let [all, common, _] = row(|it| it.wrong_status);
    for (name, [all, common, peer]) in [
        ("measured", row(|it| it.cells)),
        ("all checks pass", row(|it| it.passed)),
        ("outage beyond the bound", row(|it| it.outage)),
        (
            "of these, the other serves without a split brain",
            row(|it| it.outage_where_the_other_serves),
        ),
        ("split brain", row(|it| it.split_brain)),
        ("balanced connections lost", row(|it| it.lost_connections)),
        ("wrong status", [all, common, "has none".to_owned()]),
    ] {
        let _ = writeln!(text, "| {name} | {all} | {common} | {peer} |");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::tests::cell;
    use super::*;

    #[test]
    fn a_loss_counts_only_where_the_other_product_serves_without_a_split_brain() {
        let cells = [
            cell("crash", Product::Atm, &[]),
            cell("crash", Product::Keepalived, &[]),
            cell("kill", Product::Atm, &["served"]),
            cell("kill", Product::Keepalived, &["single-owner"]),
            cell("lossy", Product::Atm, &["served", "status-true"]),
            cell("lossy", Product::Keepalived, &[]),
            cell("full-disk", Product::Atm, &["served"]),
        ];
        let counts = |it: Totals| (it.cells, it.outage, it.outage_where_the_other_serves);
        assert_eq!(
            Totals::all(&cells).map(counts),
            [(4, 3, 1), (3, 2, 1), (3, 0, 0)]
        );
        let table = format_table(&cells);
        let lines = table.lines().skip(2).take(4);
        let lines: Vec<_> = lines
            .map(|it| it.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        let expected = [
            "crash active 1.2 1.2",
            "kill active out 1.2 S",
            "lossy active out ! 1.2",
            "full-disk active out -",
        ];
        assert_eq!(lines, expected);
    }
}
