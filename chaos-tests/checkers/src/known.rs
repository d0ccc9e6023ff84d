//! The list of the cells in which ATM is known to fail. No I/O.
//!
//! The list must be exact: a run fails if an unlisted check fails or a listed check passes.

use std::collections::BTreeMap;

use super::Cell;
use crate::trial::Product;

/// The path of the committed list in the repository, and its text.
pub const KNOWN_FAILURES: (&str, &str) = (
    "chaos-tests/matrix/known-failures.txt",
    include_str!("../../matrix/known-failures.txt"),
);

/// The failing checks of each cell, by `SHAPE FAULT HOST`.
#[derive(Clone, Debug, Default)]
pub struct KnownFailures(BTreeMap<String, Vec<String>>);

impl KnownFailures {
    /// Reads lines of the form `SHAPE FAULT HOST CHECK...`. A check that ends in `?` fails only in
    /// some runs. `#` begins a comment. The error names the line.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut cells = BTreeMap::new();
        for (line, number) in text.lines().zip(1..) {
            let words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            let words: Vec<_> = words.map(str::to_owned).collect();
            let is_new = match words.split_at_checked(3) {
                _ if words.is_empty() => continue,
                Some((cell, checks @ [_, ..])) => {
                    cells.insert(cell.join(" "), checks.to_vec()).is_none()
                }
                _ => return Err(format!("line {number}: write SHAPE FAULT HOST CHECK...")),
            };
            if !is_new {
                return Err(format!("line {number}: the cell has a line already"));
            }
        }
        Ok(Self(cells))
    }

    /// Returns a sentence for each difference between the list and ATM's `cells`.
    pub fn differences(&self, cells: &[Cell]) -> Vec<String> {
        let mut differences = Vec::new();
        for cell in cells.iter().filter(|cell| cell.product == Product::Atm) {
            let name = format!("{} {} {}", cell.shape, cell.fault, cell.on);
            let listed = self.0.get(&name).map_or(&[][..], Vec::as_slice);
            let is_listed =
                |check: &&String| listed.iter().any(|it| it.trim_end_matches('?') == *check);
            for check in cell.report.failed.iter().filter(|check| !is_listed(check)) {
                differences.push(format!("{name} {check}: fails, and is not listed"));
            }
            for check in listed.iter().filter(|check| !check.ends_with('?')) {
                if !cell.report.failed.contains(check) {
                    differences.push(format!("{name} {check}: is listed, but passes now"));
                }
            }
        }
        differences
    }
}

#[cfg(test)]
mod tests {
    use super::super::Job;
    use super::super::tests::{all_shapes, cell};
    use super::*;

    #[test]
    fn the_list_must_name_exactly_the_checks_that_fail() {
        let known =
            KnownFailures::parse("# why\npair lossy active served stable? # why\n").unwrap();
        let differences = |fault, failed| known.differences(&[cell(fault, Product::Atm, failed)]);
        assert!(differences("lossy", &["served"]).is_empty());
        assert!(differences("lossy", &["served", "stable"]).is_empty());
        assert_eq!(
            differences("lossy", &[]),
            ["pair lossy active served: is listed, but passes now"]
        );
        assert_eq!(
            differences("lossy", &["served", "single-owner"]),
            ["pair lossy active single-owner: fails, and is not listed"]
        );
        assert_eq!(differences("crash", &["served"]).len(), 1);
        assert!(
            known
                .differences(&[cell("crash", Product::Keepalived, &["served"])])
                .is_empty()
        );
    }

    #[test]
    fn a_bad_line_is_refused_with_its_number() {
        for text in [
            "\npair crash active",
            "pair crash all served\npair crash all stable",
        ] {
            assert!(
                KnownFailures::parse(text)
                    .unwrap_err()
                    .starts_with("line 2")
            );
        }
    }

    #[test]
    fn every_line_of_the_committed_list_is_a_cell_of_the_matrix() {
        let shapes = all_shapes();
        let name = |job: &Job<'_>| format!("{} {}", job.shape.name(), job.row);
        let cells: Vec<_> = Job::all(&shapes).iter().map(name).collect();
        for listed in KnownFailures::parse(KNOWN_FAILURES.1).unwrap().0.keys() {
            assert!(cells.contains(listed), "{listed}");
        }
    }
}
