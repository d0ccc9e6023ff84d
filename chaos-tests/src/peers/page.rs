//! What a campaign tells people: the tables on the terminal, and `docs/FAILOVER.md` with the same ones.

use std::fmt::Write as _;

use clap::ValueEnum as _;

use super::contender::{CONTENDERS, Contender, Strike};
use super::trial::{Talk, Trial};
use crate::checkers::Distribution;

/// The page, with room for the machine, the tables and what was left out.
const PAGE: &str = include_str!("page.md");

/// keepalived's median outage after a crash at an advertisement every 100 ms where it was first
/// measured, in ms: what counts if a campaign leaves keepalived out.
const KEEPALIVED_CRASH_MS: u64 = 285;

/// What the fast profile promises for the median outage after a crash, in ms.
const FAST_CRASH_MS_MAX: u64 = 100;

const HEAD: [&str; 9] = [
    "router",
    "trials",
    "outage",
    "after its end",
    "two voices: trials",
    "ms at most",
    "alive, client talks",
    "alive, server talks",
    "stall",
];

/// The whole page: `machine` and `skipped` are sentences.
pub(super) fn page(trials: &[Trial], machine: &str, skipped: &str) -> String {
    PAGE.replace("{machine}", machine)
        .replace("{tables}", tables(trials).trim_end())
        .replace("{skipped}", skipped)
}

/// A table for each fault, and one of this product's goals.
pub(super) fn tables(trials: &[Trial]) -> String {
    let mut text = String::new();
    for strike in Strike::value_variants() {
        let mut rows = vec![HEAD.map(str::to_owned).to_vec()];
        let mut steps = String::new();
        for contender in &CONTENDERS {
            let cell = cell(trials, contender, *strike);
            rows.extend(row(contender, &cell));
            steps += &said_steps(contender, &cell).unwrap_or_default();
        }
        if rows.len() > 1 {
            let _ = writeln!(text, "### {}\n\n{}{steps}", strike.label(), table(&rows));
        }
    }
    let head = ["goal", "measured", ""].map(str::to_owned);
    let goals = goals(trials).into_iter().map(|(goal, measured, reached)| {
        let reached = match reached {
            Some(true) => "reached",
            Some(false) => "MISSED",
            None => "-",
        };
        vec![goal, measured, reached.to_owned()]
    });
    let goals: Vec<_> = [head.to_vec()].into_iter().chain(goals).collect();
    text + "## Goals of this product\n\n" + &table(&goals)
}

fn cell<'a>(trials: &'a [Trial], contender: &Contender, strike: Strike) -> Vec<&'a Trial> {
    let is_here =
        |trial: &&Trial| (trial.contender.as_str(), trial.strike) == (contender.name, strike);
    trials.iter().filter(is_here).collect()
}

/// `None` without trials.
fn row(contender: &Contender, cell: &[&Trial]) -> Option<Vec<String>> {
    let count = |is: fn(&Trial) -> bool| cell.iter().filter(|trial| is(trial)).count();
    let spread = |of: fn(&Trial) -> Option<u64>| {
        let of = Distribution::of(cell.iter().filter_map(|trial| of(trial)));
        of.map(|of| [of.min_ns, of.median_ns, of.p99_ns].map(ms).join(" / "))
    };
    let mut outage = spread(|trial| Some(trial.outage_ns))?;
    let lost = count(|trial| !trial.restored);
    if lost > 0 {
        let _ = write!(outage, ", {lost} never back");
    }
    let loud = count(|trial| trial.split_brain_ns > 0);
    let lasting = count(|trial| trial.split_brain_to_the_end);
    let longest = cell.iter().map(|trial| trial.split_brain_ns).max();
    let longest = ms(longest.unwrap_or(0));
    let [client, server] = [0, 1].map(|side| {
        let talks: Vec<Talk> = cell
            .iter()
            .filter_map(|trial| Some(trial.talks?[side]))
            .collect();
        let alive: usize = talks.iter().map(|talk| talk.alive).sum();
        let open: usize = talks.iter().map(|talk| talk.open).sum();
        let stall = Distribution::of(talks.iter().filter_map(|talk| talk.stall_ms));
        // Rounded down: 100 means all of them.
        let percent = (alive * 100).checked_div(open);
        (
            percent.map_or("-".to_owned(), |percent| format!("{percent} %")),
            stall.map_or("-".to_owned(), |stall| stall.median_ns.to_string()),
        )
    });
    Some(vec![
        contender.label.to_owned(),
        cell.len().to_string(),
        outage,
        spread(|trial| trial.relief_outage_ns).unwrap_or("-".to_owned()),
        format!("{loud} of {}", cell.len()),
        match lasting {
            0 => longest,
            all if all == loud => "to the end".to_owned(),
            some => format!("{longest}, {some} to the end"),
        },
        client.0,
        server.0,
        format!("{}, {}", client.1, server.1),
    ])
}

/// Where the time of this product's failover goes.
fn said_steps(contender: &Contender, cell: &[&Trial]) -> Option<String> {
    let median = |step: usize| {
        let steps = cell.iter().filter_map(|trial| Some(trial.steps_ns?[step]));
        Some(ms(Distribution::of(steps)?.median_ns))
    };
    Some(format!(
        "\n{}, steps at the median, ms after the fault: elected {}, ownership committed {}, table {}, lease {}, announced {}.\n",
        contender.label,
        median(0)?,
        median(1)?,
        median(2)?,
        median(3)?,
        median(4)?
    ))
}

/// Goal, what was measured, and whether it was reached.
fn goals(trials: &[Trial]) -> [(String, String, Option<bool>); 4] {
    let ours = trials
        .iter()
        .filter(|trial| trial.contender.starts_with("ours-"));
    let count = ours.clone().count();
    let loud = ours
        .clone()
        .filter(|trial| trial.split_brain_ns > 0)
        .count();
    let talks = ours.filter_map(|trial| trial.talks).flatten();
    let (open, alive) = talks.fold((0, 0), |(o, a), talk| (o + talk.open, a + talk.alive));
    let crash = |name: &str| {
        let crashes = trials
            .iter()
            .filter(|trial| (trial.contender.as_str(), trial.strike) == (name, Strike::Crash));
        let of = Distribution::of(crashes.map(|trial| trial.outage_ns));
        of.map(|of| of.median_ns / 1_000_000)
    };
    let bar = crash("keepalived-100ms").unwrap_or(KEEPALIVED_CRASH_MS);
    let within = |name, most| {
        let median = crash(name);
        let measured = median.map_or("-".to_owned(), |ms| format!("{ms} ms"));
        (measured, median.map(|ms| ms <= most))
    };
    let (same, fast) = (
        within("ours-100ms", bar),
        within("ours-fast", FAST_CRASH_MS_MAX),
    );
    [
        (
            "two voices in no trial of any fault".to_owned(),
            format!("in {loud} of {count} trials"),
            (count > 0).then_some(loud == 0),
        ),
        (
            "all open connections live on".to_owned(),
            format!("{alive} of {open}"),
            (open > 0).then_some(alive == open),
        ),
        (
            format!(
                "heartbeat 100 ms: median outage after a crash at most keepalived's at the same interval ({bar} ms)"
            ),
            same.0,
            same.1,
        ),
        (
            format!("fast profile: median outage after a crash at most {FAST_CRASH_MS_MAX} ms"),
            fast.0,
            fast.1,
        ),
    ]
}

/// Whole milliseconds.
fn ms(ns: u64) -> String {
    ((ns + 500_000) / 1_000_000).to_string()
}

/// `rows` as a table of Markdown, the first one its head; aligned, so that it can be read as it is.
fn table(rows: &[Vec<String>]) -> String {
    let mut text = String::new();
    let columns = rows.first().map_or(0, Vec::len);
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    for (at, row) in rows.iter().enumerate() {
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(text, "| {cell:<width$} ");
        }
        text += "|\n";
        if at == 0 {
            let rules = widths
                .iter()
                .map(|width| format!("|{}", "-".repeat(width + 2)));
            text.extend(rules);
            text += "|\n";
        }
    }
    text
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::peers) fn trial(contender: &str, strike: Strike, outage_ms: u64) -> Trial {
        Trial {
            contender: contender.to_owned(),
            strike,
            void: 0,
            outage_ns: outage_ms * 1_000_000,
            relief_outage_ns: None,
            restored: true,
            split_brain_ns: 0,
            split_brain_to_the_end: false,
            talks: None,
            steps_ns: None,
        }
    }

    #[test]
    fn every_cell_is_a_row_and_every_goal_is_judged() {
        let mut trials = vec![
            trial("ours-100ms", Strike::Crash, 255),
            trial("keepalived-100ms", Strike::Crash, 290),
            trial("ucarp-1s", Strike::Kill, 0),
        ];
        let talk = |alive| Talk {
            open: 500,
            alive,
            stall_ms: Some(300),
        };
        trials[0].talks = Some([talk(500), talk(499)]);
        trials[2].split_brain_ns = 7_000_000;
        let page = page(&trials, "here", "");
        for part in [
            "### Host crash",
            "255 / 255 / 255",
            "100 %",
            "99 %",
            "0 of 1",
            "1 of 1",
            "999 of 1000",
            "at the same interval (290 ms) | 255 ms",
        ] {
            assert!(page.contains(part), "{part} in {page}");
        }
        assert!(!page.contains("### Link down") && !page.contains('{'));
        let reached = |trials: &[Trial]| goals(trials).map(|(.., reached)| reached);
        assert_eq!(
            reached(&trials),
            [Some(true), Some(false), Some(true), None]
        );
        trials.remove(1);
        trials.push(trial("ours-fast", Strike::Crash, 99));
        trials[0].outage_ns = 286_000_000;
        trials[0].split_brain_ns = 1;
        assert_eq!(
            reached(&trials),
            [Some(false), Some(false), Some(false), Some(true)]
        );
    }
}
