//! Merges two edits of one text, line by line, as `diff3 -m` does.

use similar::{Algorithm, DiffOp, capture_diff_slices};

/// The first line of a conflict. The configuration parser rejects it.
pub(super) const CONFLICT: &str = "<<<<<<< your edit\n";

/// Returns `base` with the changes of both `ours` and `theirs`. Lines that both have changed appear
/// in both forms, between conflict markers.
pub(super) fn merge(base: &str, ours: &str, theirs: &str) -> String {
    let [base, ours, theirs] = [base, ours, theirs].map(lines);
    let (in_ours, in_theirs) = (kept(&base, &ours), kept(&base, &theirs));
    let both = in_ours.into_iter().zip(in_theirs).enumerate();
    let anchors = both.filter_map(|(at, (ours, theirs))| Some([at, ours?, theirs?]));
    let (mut merged, mut from) = (String::new(), [0; 3]);
    for to in anchors.chain([[base.len(), ours.len(), theirs.len()]]) {
        let old = base[from[0]..to[0]].concat();
        let (mine, other) = (
            ours[from[1]..to[1]].concat(),
            theirs[from[2]..to[2]].concat(),
        );
        if mine == old || mine == other {
            merged += &other;
        } else if other == old {
            merged += &mine;
        } else {
            merged += &format!("{CONFLICT}{mine}=======\n{other}>>>>>>> the current version\n");
        }
        merged += base.get(to[0]).map_or("", String::as_str);
        from = to.map(|at| at + 1);
    }
    merged
}

/// Splits `text` into lines that each end with a line feed.
fn lines(text: &str) -> Vec<String> {
    let lines = text.split_terminator('\n');
    lines.map(|line| format!("{line}\n")).collect()
}

/// Maps each line of `base` to its index in `edited`, or to `None` if it was changed.
fn kept(base: &[String], edited: &[String]) -> Vec<Option<usize>> {
    let mut places = vec![None; base.len()];
    for step in capture_diff_slices(Algorithm::Patience, base, edited) {
        if let DiffOp::Equal {
            old_index,
            new_index,
            len,
        } = step
        {
            for offset in 0..len {
                places[old_index + offset] = Some(new_index + offset);
            }
        }
    }
    places
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separate_changes_are_both_kept() {
        for (ours, theirs, merged) in [
            ("A\nb\nc\n", "a\nb\nC\n", "A\nb\nC\n"),
            ("b\nc\n", "a\nb\nc\nd", "b\nc\nd\n"),
            ("a\nB\nc\n", "a\nB\nc\n", "a\nB\nc\n"),
        ] {
            assert_eq!(merge("a\nb\nc\n", ours, theirs), merged);
        }
    }

    #[test]
    fn changes_of_one_line_are_a_conflict() {
        assert_eq!(
            merge("a\nb\nc\n", "a\nx\nc\n", "a\nc\n"),
            "a\n<<<<<<< your edit\nx\n=======\n>>>>>>> the current version\nc\n"
        );
    }
}
