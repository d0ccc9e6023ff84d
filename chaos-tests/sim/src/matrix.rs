//! Runs each lasting fault in each named shape, and compares the failures with the known ones.

use checkers::KnownFailures;

use crate::fault::Kind;
use crate::processes::in_parallel;
use crate::run::Victim;
use crate::{Options, Result};

/// Values for the features that the named shapes do not pin.
pub(crate) const PINS: &str = "scheduler=auto,pings=yes,busy=no";

const SHAPES: [&str; 6] = ["pair", "two-networks", "two-owners", "nat", "bgp", "ecmp"];

const KINDS: [Kind; 28] = [
    Kind::Crash,
    Kind::Stop,
    Kind::StalledEngine,
    Kind::Partition,
    Kind::IsolatedPorts,
    Kind::OneWay,
    Kind::NoNewConnections,
    Kind::LinkDown,
    Kind::PortDown2,
    Kind::SilentPort,
    Kind::SilentPort2,
    Kind::SendOnly,
    Kind::ReceiveOnly,
    Kind::Lossy,
    Kind::TunnelsDropped,
    Kind::UplinkSessionLost,
    Kind::DeadGateway,
    Kind::ArpLimited,
    Kind::ArpCached,
    Kind::ForeignHost,
    Kind::SlowDisk,
    Kind::HungDisk,
    Kind::FullDisk,
    Kind::ReadOnlyDisk,
    Kind::HangingNft,
    Kind::HangingScript,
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
    let known = KnownFailures::parse(KNOWN, "SHAPE FAULT VICTIM")?;
    let names = Vec::from_iter(cells.iter().map(name));
    if let Some(case) = known.cases().find(|it| !names.contains(it)) {
        return Err(format!("{KNOWN_FILE}: there is no cell {case}").into());
    }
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
        let failed = Vec::from_iter(outcome.violations.iter().map(|it| it.0.clone()));
        let (differences, checks) = (known.differences(&name(&cell), &failed), failed.join(","));
        let outages = outcome.summary["outages"].as_array().into_iter().flatten();
        let longest = outages
            .filter_map(|it| it["for_ms"].as_u64())
            .max()
            .unwrap_or(0);
        let mut lines =
            format!("{shape:12} {kind:18} {victim:6} longest outage {longest:5} ms  {checks}");
        if !differences.is_empty() {
            let findings = outcome.violations.iter().map(|it| &it.1);
            lines.extend(
                differences
                    .iter()
                    .chain(findings)
                    .map(|it| format!("\n  {it}")),
            );
            lines += &format!(
                "\n  to reproduce: sim {} --verbose",
                run.arguments(None).join(" ")
            );
        }
        println!("{}", lines.trim_end());
        Ok((failed.is_empty(), differences.is_empty()))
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

fn name((shape, kind, victim): &Cell) -> String {
    format!("{shape} {kind} {victim}")
}
