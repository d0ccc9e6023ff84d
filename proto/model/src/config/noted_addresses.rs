//! Notes the addresses of a version's host names in comments, so that its text remains a valid file
//! and can start a host even if a name no longer resolves.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;

const HEADING: &str = "# addresses in version ";
const INDENT: &str = "#   ";

/// Returns `source` with a note of the names and addresses in `hosts`.
#[must_use]
pub fn append(
    source: &str,
    version: u64,
    hosts: impl Iterator<Item = (impl Display, impl Display)>,
) -> String {
    let is_ended = source.is_empty() || source.ends_with('\n');
    let line_end = if is_ended { "" } else { "\n" };
    let lines = String::from_iter(hosts.map(|(name, at)| format!("{INDENT}{name} {at}\n")));
    format!("{source}{line_end}{HEADING}{version}:\n{lines}")
}

/// Returns the addresses in the last note of `source`.
#[must_use]
pub fn read(source: &str) -> BTreeMap<String, IpAddr> {
    let note = source.rsplit_once(HEADING).map_or("", |(_, note)| note);
    let hosts = note.lines().skip(1).map_while(|line| {
        let (name, address) = line.strip_prefix(INDENT)?.split_once(' ')?;
        Some((name.to_owned(), address.parse().ok()?))
    });
    hosts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_note_counts() {
        let first = append("#   c 10.0.0.3", 1, [("a", "10.0.0.1")].into_iter());
        let second = append(&first, 2, [("b", "fd00::2")].into_iter());
        let only = |name: &str, at: &str| BTreeMap::from([(name.to_owned(), at.parse().unwrap())]);
        assert_eq!(read(&first), only("a", "10.0.0.1"));
        assert_eq!(read(&second), only("b", "fd00::2"));
        assert_eq!(read("#\n#   c 10.0.0.3"), BTreeMap::new());
    }
}
