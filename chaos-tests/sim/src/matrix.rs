//! Runs each lasting fault in each named shape, and compares the failures with the known ones.

use std::collections::BTreeSet;

use clap::ValueEnum;

use crate::fault::Kind;
use crate::processes::in_parallel;
use crate::run::Victim;
use crate::{Options, Result};

/// Values for the features that the named shapes do not pin.
pub(crate) const PINS: &str = "scheduler=auto,pings=yes,busy=no";

const SHAPES: [&str; 6] = ["pair", "two-networks", "two-owners", "nat", "bgp", "ecmp"];

const KINDS: [Kind; 27] = [
    Kind::Crash,
    Kind::Pause,
    Kind::StalledEngine,
    Kind::Isolate,
    Kind::OneWay,
    Kind::NoNewConnections,
    Kind::NoCarrier,
    Kind::NoCarrierInside,
    Kind::SilentOutside,
    Kind::SilentInside,
    Kind::Deaf,
    Kind::Mute,
    Kind::Lossy,
    Kind::NoTunnels,
    Kind::NoUplink,
    Kind::DeadGateway,
    Kind::LimitedArp,
    Kind::CachedArp,
    Kind::ForeignOwner,
    Kind::SlowDisk,
    Kind::HungDisk,
    Kind::FullDisk,
    Kind::BrokenDisk,
    Kind::HungFirewall,
    Kind::HungPrograms,
    Kind::HungNetlink,
    Kind::DeadServers,
];

const KNOWN_FILE: &str = "chaos-tests/sim/known-failures.txt";
const KNOWN: &str = include_str!("../known-failures.txt");

/// One run of the matrix.
type Cell = (&'static str, Kind, Victim);

/// Runs the cells for `shapes` and `kinds`; an empty list means all. Returns whether the failures
/// exactly match the known ones.
pub(crate) fn run(shapes: &[String], kinds: &[Kind], jobs: usize) -> Result<bool> {
    let mut cells = cells();
    let known = parse_known(KNOWN, &cells)?;
    cells.retain(|(shape, kind, _)| {
        (shapes.is_empty() || shapes.iter().any(|it| it == shape))
            && (kinds.is_empty() || kinds.contains(kind))
    });
    if cells.is_empty() {
        return Err(format!(
            "the matrix has no such cell; its shapes are {}",
            SHAPES.join(", ")
        )
        .into());
    }
    let outcomes = in_parallel(jobs, cells.into_iter(), |cell| {
        let (run, (shape, kind, victim)) = (options(cell), cell);
        let outcome = run.run_process(None)?;
        let failed = BTreeSet::from_iter(outcome.violations.iter().map(|it| it.0.as_str()));
        let expected = BTreeSet::from_iter(known.iter().filter(|it| it.0 == cell).map(|it| it.1));
        let checks = Vec::from_iter(failed.iter().copied()).join(",");
        let outages = outcome.summary["outages"].as_array().into_iter().flatten();
        let longest = outages
            .filter_map(|it| it["for_ms"].as_u64())
            .max()
            .unwrap_or(0);
        let mut lines =
            format!("{shape:12} {kind:18} {victim:6} longest outage {longest:5} ms  {checks}");
        for (check, message) in outcome
            .violations
            .iter()
            .filter(|it| !expected.contains(&*it.0))
        {
            lines += &format!("\n  NEW FAILURE {check}: {message}");
        }
        for check in expected.difference(&failed) {
            lines += &format!("\n  NOW PASSES {check}: remove it from {KNOWN_FILE}");
        }
        if failed != expected {
            lines += &format!(
                "\n  to reproduce: sim {} --verbose",
                run.arguments(None).join(" ")
            );
        }
        println!("{}", lines.trim_end());
        Ok((failed.is_empty(), failed == expected))
    })?;
    let (all, passed) = (outcomes.len(), outcomes.iter().filter(|it| it.0).count());
    let unexpected = outcomes.iter().filter(|it| !it.1).count();
    println!("{passed} of {all} cells pass; {unexpected} differ from {KNOWN_FILE}");
    Ok(unexpected == 0)
}

fn cells() -> Vec<Cell> {
    let cells = SHAPES
        .into_iter()
        .flat_map(|shape| KINDS.map(|kind| (shape, kind)));
    let cells = cells
        .flat_map(|(shape, kind)| [Victim::Active, Victim::Backup].map(|it| (shape, kind, it)));
    cells.filter(|cell| options(*cell).plan().is_ok()).collect()
}

fn options((shape, kind, victim): Cell) -> Options {
    Options {
        seed: 1,
        shape: format!("{shape},{PINS}"),
        stays: Some(kind),
        on: victim,
        ..Options::default()
    }
}

/// Parses the list of known failures into pairs of cell and failing check.
fn parse_known<'a>(text: &'a str, cells: &[Cell]) -> Result<Vec<(Cell, &'a str)>> {
    let mut known = Vec::new();
    let lines = (1..).zip(text.lines());
    for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        let wrong = |what: &str| format!("{KNOWN_FILE}:{number}: {what}");
        let [kind, victim, checks, shapes] = Vec::from_iter(line.split_whitespace())[..] else {
            return Err(wrong("expected FAULT VICTIM CHECKS SHAPES").into());
        };
        let (kind, victim) = (Kind::from_str(kind, false), Victim::from_str(victim, false));
        let (kind, victim) = (
            kind.map_err(|it| wrong(&it))?,
            victim.map_err(|it| wrong(&it))?,
        );
        for shape in shapes.split(',') {
            let cell = cells.iter().find(|cell| **cell == (shape, kind, victim));
            let cell = cell.ok_or_else(|| wrong(&format!("{shape} has no such cell")))?;
            known.extend(checks.split(',').map(|check| (*cell, check)));
        }
    }
    Ok(known)
}
