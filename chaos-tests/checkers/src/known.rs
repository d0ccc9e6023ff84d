//! A list of the cases in which ATM is known to fail.
//!
//! The list must be exact: a run fails if an unlisted check fails or a listed check passes.

use std::collections::BTreeMap;

/// The failing checks of each case.
#[derive(Clone, Debug, Default)]
pub struct KnownFailures(BTreeMap<String, Vec<String>>);

impl KnownFailures {
    /// Reads lines that have a word for each of `columns`, such as `SHAPE FAULT HOST`, and then the
    /// checks. A check that ends in `?` fails only in some runs. `#` begins a comment. The error
    /// names the line.
    pub fn parse(text: &str, columns: &str) -> Result<Self, String> {
        let mut cells = BTreeMap::new();
        for (line, number) in text.lines().zip(1..) {
            let words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            let words: Vec<_> = words.map(str::to_owned).collect();
            let is_new = match words.split_at_checked(columns.split(' ').count()) {
                _ if words.is_empty() => continue,
                Some((cell, checks @ [_, ..])) => {
                    cells.insert(cell.join(" "), checks.to_vec()).is_none()
                }
                _ => return Err(format!("line {number}: write {columns} CHECK...")),
            };
            if !is_new {
                return Err(format!("line {number}: the case has a line already"));
            }
        }
        Ok(Self(cells))
    }

    /// Returns the names of the listed cases.
    pub fn cases(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Returns a sentence for each difference between the list and the checks that have `failed` in
    /// the case `name`.
    pub fn differences(&self, name: &str, failed: &[String]) -> Vec<String> {
        let mut differences = Vec::new();
        let listed = self.0.get(name).map_or(&[][..], Vec::as_slice);
        let is_listed =
            |check: &&String| listed.iter().any(|it| it.trim_end_matches('?') == *check);
        for check in failed.iter().filter(|check| !is_listed(check)) {
            differences.push(format!("{name} {check}: fails, and is not listed"));
        }
        for check in listed.iter().filter(|check| !check.ends_with('?')) {
            if !failed.contains(check) {
                differences.push(format!("{name} {check}: is listed, but passes now"));
            }
        }
        differences
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &str = "SHAPE FAULT HOST";

    #[test]
    fn the_list_must_name_exactly_the_checks_that_fail() {
        let known =
            KnownFailures::parse("# why\npair lossy active served stable? # why\n", COLUMNS)
                .unwrap();
        let differences = |fault, failed: &[&str]| {
            let failed = Vec::from_iter(failed.iter().map(ToString::to_string));
            known.differences(&format!("pair {fault} active"), &failed)
        };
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
    }

    #[test]
    fn a_bad_line_is_refused_with_its_number() {
        for text in [
            "\npair crash active",
            "pair crash all served\npair crash all stable",
        ] {
            assert!(
                KnownFailures::parse(text, COLUMNS)
                    .unwrap_err()
                    .starts_with("line 2")
            );
        }
    }
}
