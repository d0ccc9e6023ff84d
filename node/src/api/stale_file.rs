//! Finds out whether a new configuration would undo a change that its author has not seen.
//!
//! Texts are compared by their lines, without comments, layout or order. Nothing is parsed, so even
//! the largest file takes only milliseconds.

use std::collections::BTreeMap;

use model::ids::ConfigNumber;
use model::state::State;

/// The number of times that each line occurs.
type Lines = BTreeMap<String, usize>;

/// Returns the latest version that has changed anything, if `source` is exactly as before it in all
/// that it has changed. A file does not say what it is based on, so that may also be intended.
pub(super) fn find_undone(state: &State, source: &str) -> Option<ConfigNumber> {
    let mut versions = state.versions().iter().rev();
    let (mut number, current) = versions.next()?;
    let after = count(&current.source, usize::MAX);
    for (earlier, version) in versions {
        if count(&version.source, usize::MAX) != after {
            return undoes(&version.source, &current.source, source).then_some(*number);
        }
        number = earlier;
    }
    None
}

/// Returns true if `source`, which is an edit of the version `base`, would lose a later change.
pub(super) fn loses_changes(state: &State, base: ConfigNumber, source: &str) -> bool {
    let versions = state.versions();
    let known = versions.get(&base).zip(versions.values().next_back());
    known.is_none_or(|(base, current)| !keeps(&base.source, &current.source, source))
}

fn undoes(before: &str, after: &str, new: &str) -> bool {
    // An edit of a line that was just added keeps its directive and its name.
    let [before_names, after_names, new_names] = [before, after, new].map(|it| count(it, 2));
    keeps(after, before, new) && agrees(&after_names, &before_names, &new_names)
}

/// Returns true if `new` has all that was changed from `before` to `after`.
fn keeps(before: &str, after: &str, new: &str) -> bool {
    let [before, after, new] = [before, after, new].map(|it| count(it, usize::MAX));
    agrees(&before, &after, &new)
}

fn agrees(before: &Lines, after: &Lines, new: &Lines) -> bool {
    let mut lines = before.keys().chain(after.keys());
    lines.all(|it| before.get(it) == after.get(it) || new.get(it) == after.get(it))
}

/// Counts the lines by their first `words`.
fn count(source: &str, words: usize) -> Lines {
    let mut lines = Lines::new();
    for line in source.lines() {
        let all = line.split_whitespace();
        let code = all.take_while(|it| !it.starts_with('#')).take(words);
        let code = Vec::from_iter(code).join(" ");
        if !code.is_empty() {
            *lines.entry(code).or_default() += 1;
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_return_to_the_lines_before_a_change_undoes_it() {
        for (case, before, after, new, is_undone, is_kept) in [
            ("an old file", "S a", "S a;S b", "S a;S c", true, false),
            (
                "a new file",
                "S a",
                "S a;S b",
                " S  b # new;S a;S c",
                false,
                true,
            ),
            ("a line returns", "S a;S b", "S a", "S a 2;S b", true, false),
            ("an old value", "T 1", "T 2", "T 1;S c", true, false),
            ("a third value", "T 1", "T 2", "T 3", false, false),
            (
                "an edit of the new line",
                "S a",
                "S a;S b",
                "S a;S b 2",
                false,
                false,
            ),
            ("a second pool", "S a", "S a;S a", "S a", true, false),
        ] {
            let [before, after, new] = [before, after, new].map(|it| it.replace(';', "\n"));
            let found = (undoes(&before, &after, &new), keeps(&before, &after, &new));
            assert_eq!(found, (is_undone, is_kept), "{case}");
        }
    }
}
