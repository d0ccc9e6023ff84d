//! The page of results, and the data file from which it is made.
//!
//! The data file is also the store of earlier runs: a run replaces only the parts that it has
//! measured.

use std::collections::BTreeMap;
use std::process::Command;

use clap::ValueEnum;

use super::connections::{
    ADDED_CPU, ATMS_CPU, BY_WRR, CONNECT, HOST_RATE, MACHINE_CPU, ON_ACTIVE, ON_BACKUP,
    ON_OWN_HOST, RATE, RECORDS, SYN_CPU,
};
use super::idle::{PAIR_CPU, PAIR_MEMORY};
use super::ipvs::SYN_RATE;
use super::log::COMMAND_TIME;
use super::queries::QUERY_RATE;
use super::schedulers::LONE_VISIT;
use super::services::SERVICES_RATE;
use super::size::MEMORY;
use super::{IS_DEBUG, Part, UPLOAD};
use crate::report::{SUMMARY_COLUMNS, Samples, Summary, machine, tables};
use crate::rig::{BRIDGE, DIRECT, HAPROXY, IPVS, NAT, NFTABLES, TUNNEL};

const LINE_MAX: usize = 100;

/// The figures that the page shows as tables. The data file has all figures.
const SHOWN: [&str; 9] = [
    RATE,
    QUERY_RATE,
    ADDED_CPU,
    SERVICES_RATE,
    LONE_VISIT,
    COMMAND_TIME,
    PAIR_CPU,
    PAIR_MEMORY,
    MEMORY,
];

/// The results of each part.
#[derive(Default)]
pub(super) struct Page(BTreeMap<Part, Vec<Summary>>);

pub(super) struct Row<'a> {
    pub(super) name: &'a str,
    pub(super) median: f64,
    pub(super) least: f64,
    pub(super) most: f64,
}

impl Page {
    /// Reads a data file. Skips its header, and the rows of parts that no longer exist.
    pub(super) fn parse(data: &str) -> Self {
        let rows = data.lines().filter_map(|line| {
            let (name, row) = line.split_once(',')?;
            Some((Part::from_str(name, false).ok()?, Summary::from_csv(row)?))
        });
        let mut page = Self::default();
        for (part, row) in rows {
            page.0.entry(part).or_default().push(row);
        }
        page
    }

    /// Replaces all results of `part`. `run` says when and where it was measured.
    pub(super) fn replace(&mut self, part: Part, run: &str, samples: &Samples) {
        self.0.insert(part, samples.summarize(run));
    }

    /// Returns the text of the data file.
    pub(super) fn data(&self) -> String {
        let mut data = format!("part,{SUMMARY_COLUMNS}\n");
        for (part, rows) in &self.0 {
            data.extend(rows.iter().map(|row| format!("{part},{}", row.to_csv())));
        }
        data
    }

    /// Returns the summary and the tables of the page.
    pub(super) fn text(&self) -> String {
        let sections = self.sections(|figure| SHOWN.contains(&figure));
        format!("{}\n\n{sections}", self.summary())
    }

    /// Returns a section for each part that has a figure for which `is_shown` holds.
    pub(super) fn sections(&self, is_shown: fn(&str) -> bool) -> String {
        let section = |(part, rows): (&Part, &Vec<Summary>)| {
            let rows = Vec::from_iter(rows.iter().filter(|row| is_shown(&row.figure)).cloned());
            let (value, run) = (part.to_possible_value()?, wrap(&rows.first()?.run, ""));
            let (title, tables) = (value.get_help()?, tables(&rows));
            Some(format!("## `{part}`: {title}\n\n{run}\n\n{tables}"))
        };
        self.0.iter().filter_map(section).collect()
    }

    /// Returns the rows of a figure, or none if it was not measured.
    pub(super) fn rows(&self, part: Part, figure: &str) -> Vec<Row<'_>> {
        let rows = self.0.get(&part).into_iter().flatten();
        let rows = rows.filter(|row| row.figure == figure);
        rows.filter_map(parse_row).collect()
    }

    fn median(&self, (part, figure): (Part, &str), name: &str) -> f64 {
        let mut rows = self.rows(part, figure).into_iter();
        let row = rows.find(|row| row.name == name);
        row.map_or(f64::NAN, |row| row.median)
    }

    /// Returns five sentences, with a question mark for each figure that was not measured.
    fn summary(&self) -> String {
        let ratio = |table, one: &str, other| self.median(table, one) / self.median(table, other);
        let added = |table, name| self.median(table, name) - self.median(table, BRIDGE.name);
        let short = |figure| (Part::Connections, figure);
        let rate = |name| ratio(short(RATE), name, HAPROXY.name);
        let upload = |method| {
            let name = format!("{method}, offload auto");
            ratio((Part::Bulk, UPLOAD), &name, BRIDGE.name)
        };
        let host = |name| ratio((Part::Host, HOST_RATE), name, ON_OWN_HOST.name);
        let syn = |name| added((Part::Syns, SYN_CPU), name);
        let sentences = [
            format!(
                "ATM opens {:.2} times as many connections a second as HAProxy by `direct`, {:.2} \
                 times by `tunnel` and {:.2} times by `nat`, and {:.2} times by `direct` with \
                 `scheduler=wrr`.",
                rate(DIRECT.name),
                rate(TUNNEL.name),
                rate(NAT.name),
                rate(BY_WRR.name),
            ),
            format!(
                "At 1,000 short connections a second by `direct`, a client connects in {:.0} µs, \
                 against {:.0} µs without a router. ATM writes {:.0} records for 100 connections. \
                 Each connection costs the three `atmd` {:.0} µs of CPU time, and the whole \
                 machine {:.0} µs more than without a router.",
                self.median(short(CONNECT), DIRECT.name),
                self.median(short(CONNECT), BRIDGE.name),
                self.median(short(RECORDS), DIRECT.name),
                self.median(short(ATMS_CPU), DIRECT.name),
                added(short(MACHINE_CPU), DIRECT.name),
            ),
            format!(
                "It forwards {:.2} times as many SYNs as IPVS with the same number of \
                 instructions, and by `nat` {:.2} times as many as nftables in the same CPU time.",
                ratio((Part::IpvsSyns, SYN_RATE), TUNNEL.name, IPVS.name),
                syn(NFTABLES.name) / syn(NAT.name),
            ),
            format!(
                "An upload reaches {:.2} of its speed without a router by `direct`, {:.2} by \
                 `tunnel` and {:.2} by `nat`.",
                upload(DIRECT.name),
                upload(TUNNEL.name),
                upload(NAT.name),
            ),
            format!(
                "HAProxy keeps {:.2} of its rate when it shares a host with a backup ATM, and \
                 {:.2} behind a floating address of the active one.",
                host(ON_BACKUP),
                host(ON_ACTIVE),
            ),
        ];
        let item = |sentence: String| wrap(&format!("- {}", sentence.replace("NaN", "?")), "  ");
        sentences.map(item).join("\n")
    }
}

/// Returns a sentence with the time, the commit and the machine of a run that starts now.
pub(super) fn describe_run() -> String {
    const RUN: &str = r#"printf '%s at commit %s' "$(date -u '+%F, %H:%M UTC,')" \
        "$(git describe --always --dirty || echo unknown)""#;
    let run = Command::new("sh").args(["-c", RUN]).output().unwrap();
    let build = match IS_DEBUG {
        true => " **This was a debug build.**",
        false => "",
    };
    format!(
        "Measured on {}, with {}.{build}",
        String::from_utf8_lossy(&run.stdout),
        machine(&["nftables", "haproxy"])
    )
}

fn parse_row(row: &Summary) -> Option<Row<'_>> {
    Some(Row {
        name: &row.name,
        median: row.median.parse().ok()?,
        least: row.least.parse().ok()?,
        most: row.most.parse().ok()?,
    })
}

/// Breaks `text` into lines. All but the first begin with `indent`.
fn wrap(text: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < LINE_MAX => *line += &format!(" {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(figure: &str, rows: &[(&str, f64)]) -> Samples {
        let mut samples = Samples::default();
        for (name, sample) in rows {
            samples.add(figure, name, *sample);
        }
        samples
    }

    #[test]
    fn a_run_replaces_only_the_parts_that_it_has_measured() {
        let mut page = Page::default();
        let rates = [("HAProxy", 900.0), ("HAProxy", 1000.0), ("direct", 1500.0)];
        page.replace(Part::Connections, "Monday.", &samples(RATE, &rates));
        page.replace(Part::Bulk, "Monday.", &samples("Dropped", &[("a", 1.0)]));
        let mut page = Page::parse(&(page.data() + "gone,Former,a,1,1,1,1,1.00,Sunday.\n"));
        let uploads = [("no router", 20.0), ("tunnel, offload auto", 15.0)];
        page.replace(Part::Bulk, "Tuesday.", &samples(UPLOAD, &uploads));

        let (text, data) = (page.text(), page.data());
        assert!(text.contains(&format!("Monday.\n\n### {RATE}\n")), "{text}");
        assert!(!text.contains("Tuesday"), "{text}");
        let upload = format!("bulk,\"{UPLOAD}\",no router,1,20.00,20.00,20.00,1.00,Tuesday.\n");
        assert!(data.contains(&upload), "{data}");
        assert!(
            !data.contains("Dropped") && !data.contains("Sunday"),
            "{data}"
        );
        assert!(text.contains("opens 1.50 times"), "{text}");
        assert!(text.contains("? by `nat`"), "{text}");
        assert!(text.contains("0.75 by `tunnel`"), "{text}");
        assert_eq!(Page::parse(&data).data(), data);
        assert_eq!(Page::parse(&data).text(), text);
    }
}
