//! Summarises trials: in full for the terminal and the data file, and briefly for the page.

use checkers::Distribution;

use super::contender::{CONTENDERS, Contender};
use super::{FAULTS, Trial, select};
use crate::report::{MS, csv_line, table};

const COLUMNS: &str = "router | trials | outage | after healing | split brain: trials | ms at most \
    | alive, client sends | alive, server sends | stall";

/// The columns of the data file: the fault, those of [`COLUMNS`], the steps and the machine.
const CSV_COLUMNS: &str = "fault,router,trials,outage ms: min / median / p99,\
    after healing ms: min / median / p99,split brain: trials,split brain: ms at most,\
    alive: client sends,alive: server sends,stall ms,median ms after the fault,machine";

/// Returns the text of the data file.
pub(super) fn format_data(trials: &[Trial], machine: &str) -> String {
    let mut data = format!("{CSV_COLUMNS}\n");
    for (fault, _) in &FAULTS {
        for contender in &CONTENDERS {
            let trials = select(trials, contender.name, fault);
            if let Some(mut row) = format_row(contender, &trials) {
                row.insert(0, (*fault).to_owned());
                row.extend([
                    format_steps(&trials).unwrap_or_default(),
                    machine.to_owned(),
                ]);
                data += &csv_line(&row);
            }
        }
    }
    data
}

/// Returns the tables of the page: the median outage under each fault, and ATM's goals.
pub(super) fn format_overview(trials: &[Trial]) -> String {
    let row = |contender: &Contender| {
        let mut row = vec![contender.to_string()];
        for (fault, _) in &FAULTS {
            let cell = format_median(&select(trials, contender.name, fault));
            row.push(cell.unwrap_or("-".to_owned()));
        }
        row
    };
    let columns = format!("router | {}", FAULTS.map(|it| it.0).join(" | "));
    let rows: Vec<_> = CONTENDERS.iter().map(row).collect();
    table("### Median outage, ms", &columns, &rows) + &format_goals(trials)
}

/// Formats the median outage, and marks it if a trial had a split brain.
fn format_median(trials: &[&Trial]) -> Option<String> {
    let outages = Distribution::from_samples(trials.iter().map(|it| it.report.outage_ns))?;
    let is_split = trials.iter().any(|it| it.report.split_brain_ns.is_some());
    Some(format_ms(outages.median_ns) + if is_split { " **S**" } else { "" })
}

fn format_goals(trials: &[Trial]) -> String {
    table("### ATM's goals", "goal | measured |", &check_goals(trials))
}

/// Returns one table for each fault, and one for ATM's goals.
pub(super) fn format_all(trials: &[Trial]) -> String {
    let mut text = String::new();
    for (fault, title) in &FAULTS {
        let (mut rows, mut steps) = (Vec::new(), String::new());
        for contender in &CONTENDERS {
            let trials = select(trials, contender.name, fault);
            rows.extend(format_row(contender, &trials));
            let sentence = |it| format!("{contender}, median ms after the fault: {it}.\n\n");
            steps.extend(format_steps(&trials).map(sentence));
        }
        if !rows.is_empty() {
            text += &(table(&format!("### {title}"), COLUMNS, &rows) + &steps);
        }
    }
    let repeats: usize = trials.iter().map(|trial| trial.repeats).sum();
    text += &format!("{repeats} attempts were invalid and were repeated.\n\n");
    text + &format_goals(trials)
}

/// Returns `None` if there are no trials.
fn format_row(contender: &Contender, trials: &[&Trial]) -> Option<Vec<String>> {
    let count = |is: fn(&Trial) -> bool| trials.iter().filter(|trial| is(trial)).count();
    let spread = |value: fn(&Trial) -> Option<u64>| {
        let it = Distribution::from_samples(trials.iter().filter_map(|trial| value(trial)))?;
        Some(
            [it.min_ns, it.median_ns, it.p99_ns]
                .map(format_ms)
                .join(" / "),
        )
    };
    let or_dash = |cell: Option<String>| cell.unwrap_or("-".to_owned());
    let outage = spread(|trial| Some(trial.report.outage_ns))?;
    let split = count(|trial| trial.report.split_brain_ns.is_some());
    let longest = format_ms(
        trials
            .iter()
            .filter_map(|trial| trial.report.split_brain_ns)
            .max()
            .unwrap_or(0),
    );
    let [client, server] = [0, 1].map(|side| {
        let all = trials.iter().map(|trial| trial.report.connections[side]);
        let alive: usize = all.clone().map(|it| it.alive).sum();
        // Round down, so that 100 % means that every connection survived.
        let percent = (alive * 100).checked_div(all.clone().map(|it| it.open).sum());
        let stall = Distribution::from_samples(all.filter_map(|it| Some(it.stall_ms? * MS)));
        (
            or_dash(percent.map(|it| format!("{it} %"))),
            or_dash(stall.map(|it| format_ms(it.median_ns))),
        )
    });
    Some(vec![
        contender.to_string(),
        trials.len().to_string(),
        match count(|trial| trial.report.outage_to_the_end) {
            0 => outage,
            lost => format!("{outage}, {lost} never recovered"),
        },
        or_dash(spread(|trial| Some(trial.report.heal_outage_ns))),
        format!("{split} of {}", trials.len()),
        match count(|trial| trial.report.split_brain_to_the_end) {
            0 => longest,
            all if all == split => "to the end".to_owned(),
            some => format!("{longest}, {some} to the end"),
        },
        client.0,
        server.0,
        format!("{}, {}", client.1, server.1),
    ])
}

fn format_steps(trials: &[&Trial]) -> Option<String> {
    let mut steps = Vec::new();
    for (step, name) in [
        "elected",
        "ownership committed",
        "table",
        "lease",
        "announced",
    ]
    .iter()
    .enumerate()
    {
        let times =
            Distribution::from_samples(trials.iter().filter_map(|it| Some(it.steps_ns?[step])))?;
        steps.push(format!("{name} {}", format_ms(times.median_ns)));
    }
    Some(steps.join(", "))
}

/// Returns a row for each goal that can be evaluated from `trials`.
fn check_goals(trials: &[Trial]) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let mut add = |goal: &str, measured, reached| {
        let verdict = if reached { "reached" } else { "MISSED" };
        rows.push(vec![goal.to_owned(), measured, verdict.to_owned()]);
    };
    let ours = trials
        .iter()
        .filter(|trial| trial.contender.starts_with("atmd-"));
    if let count @ 1.. = ours.clone().count() {
        let split = ours
            .clone()
            .filter(|trial| trial.report.split_brain_ns.is_some())
            .count();
        add(
            "no split brain under any fault",
            format!("in {split} of {count} trials"),
            split == 0,
        );
        let all = ours.flat_map(|trial| trial.report.connections);
        let (open, alive) = all.fold((0, 0), |sum, it| (sum.0 + it.open, sum.1 + it.alive));
        add(
            "all open connections survive",
            format!("{alive} of {open}"),
            alive == open,
        );
    }
    let crash_ns = |contender| {
        let outages = select(trials, contender, "crash")
            .into_iter()
            .map(|it| it.report.outage_ns);
        Some(Distribution::from_samples(outages)?.median_ns)
    };
    if let (Some(ours), Some(theirs)) = (crash_ns("atmd-100ms"), crash_ns("keepalived-100ms")) {
        let most = format_ms(theirs);
        let goal =
            format!("100 ms x 2: median outage after a crash at most keepalived's {most} ms");
        add(&goal, format_ms(ours) + " ms", ours <= theirs);
    }
    if let Some(ours) = crash_ns("atmd-20ms") {
        let goal = "20 ms x 4, real-time: median outage after a crash at most 100 ms";
        add(goal, format_ms(ours) + " ms", ours <= 100 * MS);
    }
    rows
}

fn format_ms(ns: u64) -> String {
    ((ns + MS / 2) / MS).to_string()
}
