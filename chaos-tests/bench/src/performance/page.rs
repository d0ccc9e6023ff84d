//! The page of results, with one section for each part.
//!
//! The page is also the store of earlier runs: a run replaces only the sections that it has
//! measured, and the summary and the chart read their figures from the sections.

use std::collections::BTreeMap;
use std::process::Command;

use clap::ValueEnum;

use super::connections::{
    ATMS_CPU, BY_WRR, CONNECT, HOST_RATE, MACHINE_CPU, ON_ACTIVE, ON_BACKUP, ON_OWN_HOST, RATE,
    RECORDS, SYN_CPU,
};
use super::ipvs::SYN_RATE;
use super::{IS_DEBUG, Part, UPLOAD};
use crate::report::{Samples, machine};
use crate::rig::{BRIDGE, DIRECT, HAPROXY, IPVS, NAT, NFTABLES, TUNNEL};

const LINE_MAX: usize = 100;

/// The text of each section, after its heading.
#[derive(Default)]
pub(super) struct Page(BTreeMap<Part, String>);

pub(super) struct Row<'a> {
    pub(super) name: &'a str,
    pub(super) median: f64,
    pub(super) least: f64,
    pub(super) most: f64,
}

impl Page {
    /// Reads the sections of a page, except those of parts that no longer exist.
    pub(super) fn parse(text: &str) -> Self {
        let sections = text.split("\n## ").filter_map(|section| {
            let (heading, body) = section.split_once('\n')?;
            let (name, _) = heading.strip_prefix('`')?.split_once('`')?;
            Some((Part::from_str(name, false).ok()?, body.trim().to_owned()))
        });
        Self(sections.collect())
    }

    /// Replaces the whole section of `part`. `run` says when and where it was measured.
    pub(super) fn replace(&mut self, part: Part, run: &str, samples: &Samples) {
        let tables = samples.tables();
        let section = format!("{}\n\n{}", wrap(run, ""), tables.trim_end());
        self.0.insert(part, section);
    }

    pub(super) fn text(&self) -> String {
        include_str!("page.md")
            .replace("{summary}", &self.summary())
            .replace("{sections}", self.sections().trim_end())
    }

    pub(super) fn sections(&self) -> String {
        let section = |(part, body): (&Part, &String)| {
            let value = part.to_possible_value().unwrap();
            format!("## `{part}`: {}\n\n{body}\n\n", value.get_help().unwrap())
        };
        self.0.iter().map(section).collect()
    }

    /// Returns the rows of a table, or none if the page lacks it.
    pub(super) fn rows(&self, part: Part, figure: &str) -> Vec<Row<'_>> {
        let tables = self.0.get(&part).into_iter();
        let mut tables = tables.flat_map(|section| section.split("\n### "));
        let table = tables.find(|table| table.lines().next() == Some(figure));
        let lines = table.into_iter().flat_map(str::lines);
        lines.filter_map(parse_row).collect()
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
                 times by `tunnel` and {:.2} times by `nat`, and {:.2} times if `scheduler=wrr` \
                 makes it record each one first.",
                rate(DIRECT.name),
                rate(TUNNEL.name),
                rate(NAT.name),
                rate(BY_WRR.name),
            ),
            format!(
                "At 1,000 short connections a second by `direct`, it delays a first packet by \
                 {:.0} µs, writes {:.0} records for 100 connections, and each costs the three \
                 `atmd` {:.0} µs of CPU time and the whole machine {:.0} µs more than without a \
                 router.",
                added(short(CONNECT), DIRECT.name),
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

fn parse_row(line: &str) -> Option<Row<'_>> {
    let mut cells = line.split('|').skip(1).map(str::trim);
    let (name, median) = (cells.next()?, cells.next()?.parse().ok()?);
    let (least, most) = cells.next()?.split_once(" to ")?;
    Some(Row {
        name,
        median,
        least: least.parse().ok()?,
        most: most.parse().ok()?,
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
    fn a_run_replaces_only_the_sections_that_it_has_measured() {
        let mut page = Page::default();
        let rates = [("HAProxy", 900.0), ("HAProxy", 1000.0), ("direct", 1500.0)];
        page.replace(Part::Connections, "Monday.", &samples(RATE, &rates));
        page.replace(Part::Bulk, "Monday.", &samples("Dropped", &[("a", 1.0)]));
        let mut page = Page::parse(&(page.text() + "\n## `gone`: A former part\n\nSunday.\n"));
        let uploads = [("no router", 20.0), ("tunnel, offload auto", 15.0)];
        page.replace(Part::Bulk, "Tuesday.", &samples(UPLOAD, &uploads));

        let text = page.text();
        assert!(text.contains(&format!("Monday.\n\n### {RATE}\n")), "{text}");
        assert!(
            text.contains(&format!("Tuesday.\n\n### {UPLOAD}\n")),
            "{text}"
        );
        assert!(
            !text.contains("Dropped") && !text.contains("Sunday"),
            "{text}"
        );
        assert!(text.contains("opens 1.50 times"), "{text}");
        assert!(text.contains("? by `nat`"), "{text}");
        assert!(text.contains("0.75 by `tunnel`"), "{text}");
        assert_eq!(Page::parse(&text).text(), text);
    }
}
