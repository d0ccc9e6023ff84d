//! Draws a failover as text, with one bar per phase. No I/O.

use std::fmt::Write as _;

use super::failover::Failover;

/// Width of the bars, chosen so that a whole line fits in 100 columns.
const BAR_COLUMNS: usize = 44;

/// Draws `failover` on a scale from the fault to the last milestone.
pub(super) fn draw(failover: &Failover) -> String {
    let Failover {
        cause,
        from,
        to,
        milestones,
    } = failover;
    let end = milestones.iter().map(|m| m.at_ms).fold(0.0, f64::max);
    let label = milestones.iter().map(|m| m.name.len()).max().unwrap_or(0);
    let mut text = format!(
        "{from} fails ({cause}), {to} takes over: milliseconds after that, seen on the wire or by {to}\n"
    );
    let mut before = 0.0_f64;
    for milestone in milestones {
        let begin = column(before, end);
        let stop = column(milestone.at_ms, end);
        // A phase that ended before the previous one is drawn with zero length.
        let bar = if stop > begin {
            format!("{}{}", " ".repeat(begin), "#".repeat(stop - begin))
        } else {
            format!("{}|", " ".repeat(stop.min(BAR_COLUMNS - 1)))
        };
        let (name, seen_by) = (milestone.name, milestone.seen_by);
        let _ = writeln!(
            text,
            "  {name:<label$}  {bar:<BAR_COLUMNS$} {:>7.1}  {seen_by}",
            milestone.at_ms
        );
        before = before.max(milestone.at_ms);
    }
    text
}

/// Maps `at` in `0..=end` to a column.
fn column(at: f64, end: f64) -> usize {
    if end <= 0.0 {
        return 0;
    }
    // Iterate over the columns to avoid a lossy cast from `f64`. There are only a few.
    (0..BAR_COLUMNS)
        .take_while(|column| {
            let reached = f64::from(u32::try_from(*column).unwrap_or(u32::MAX)) + 0.5;
            reached * end <= at * f64::from(u32::try_from(BAR_COLUMNS).unwrap_or(u32::MAX))
        })
        .count()
}
