//! The demo's checks and their tables. No I/O.

use std::fmt::Write as _;

use serde::Serialize;

/// Longest cell, in characters. Failed checks are printed in full below the tables.
const CELL_MAX: usize = 48;

/// Either a check (a measurement with a bound) or a duration that is only reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Row {
    #[serde(rename = "act")]
    pub section: String,
    /// The case within the section. Each case is a column.
    pub case: String,
    pub what: String,
    pub measured: String,
    /// Empty for a duration. Durations depend on the machine and its load, so they never fail the
    /// demo.
    pub bound: String,
    pub ok: bool,
}

impl Row {
    fn is_check(&self) -> bool {
        !self.bound.is_empty()
    }
}

/// Formats one table per section, then the failed checks and a summary line.
pub(super) fn tables(rows: &[Row]) -> String {
    let mut text = String::new();
    for rows in rows.chunk_by(|one, next| one.section == next.section) {
        write_table(&mut text, &table(rows));
    }
    for row in rows.iter().filter(|row| !row.ok) {
        let place = [&row.section, &row.case, &row.what].map(String::as_str);
        let place = place.into_iter().filter(|part| !part.is_empty());
        let _ = writeln!(
            text,
            "FAILED: {}: {}; expected: {}",
            place.collect::<Vec<_>>().join(": "),
            row.measured,
            row.bound
        );
    }
    let failed = rows.iter().filter(|row| !row.ok).count();
    let checks = rows.iter().filter(|row| row.is_check()).count();
    text += &match failed {
        // A run without any checks does not count as a success.
        0 if checks > 0 => format!("all {checks} checks held"),
        _ => format!("{failed} of {checks} checks FAILED"),
    };
    text
}

/// Returns the cells of one section, row by row.
fn table(rows: &[Row]) -> Vec<Vec<String>> {
    let cases = distinct(rows.iter().map(|row| row.case.as_str()));
    let section = rows.first().map(|row| row.section.clone());
    let mut lines = vec![section.into_iter().collect::<Vec<_>>()];
    lines[0].extend(cases.iter().map(|case| (*case).to_owned()));
    for what in distinct(rows.iter().map(|row| row.what.as_str())) {
        let of_it: Vec<&Row> = rows.iter().filter(|row| row.what == what).collect();
        let mut line = vec![format!("  {what}")];
        line.extend(cases.iter().map(|case| {
            let row = of_it.iter().find(|row| row.case == *case);
            row.map_or_else(String::new, |row| {
                row.measured.chars().take(CELL_MAX).collect()
            })
        }));
        if of_it.iter().any(|row| row.is_check()) {
            line.push(distinct(of_it.iter().map(|row| row.bound.as_str())).join(" / "));
            let held = of_it.iter().all(|row| row.ok);
            line.push(if held { "ok" } else { "FAILED" }.to_owned());
        }
        lines.push(line);
    }
    lines
}

fn write_table(text: &mut String, lines: &[Vec<String>]) {
    let columns = lines.iter().map(Vec::len).max().unwrap_or_default();
    let cells = |column| lines.iter().filter_map(move |line| line.get(column));
    let widths: Vec<usize> = (0..columns)
        .map(|column| cells(column).map(|cell| cell.chars().count()).max())
        .map(Option::unwrap_or_default)
        .collect();
    for line in lines {
        let cells = line.iter().zip(&widths);
        let padded = cells.map(|(cell, width)| format!("{cell:<width$}"));
        let _ = writeln!(text, "{}", padded.collect::<Vec<_>>().join("  ").trim_end());
    }
}

/// Removes duplicates and keeps the order.
fn distinct<'a>(all: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut found = Vec::new();
    for one in all {
        if !found.contains(&one) {
            found.push(one);
        }
    }
    found
}
