//! `chaos matrix`.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use chaos_tests::lab::LabError;
use chaos_tests::matrix::{
    self, Case, Cell, Job, KNOWN_FAILURES, KnownFailures, Reuse, Suite, Totals,
};
use chaos_tests::run::Interrupt;
use chaos_tests::trial::{FAULTS, On, Operation, Product, Shape};
use clap::builder::{PossibleValue, PossibleValuesParser};

use super::output::{self, Output};
use super::{lasting, privileges, run};

/// The marker lines that enclose the totals in FAILOVER.md.
const TOTALS: (&str, &str) = ("<!-- totals -->\n", "<!-- end of totals -->");

/// Options of `chaos matrix`. Lists are separated by commas.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The part of the matrix to run
    #[arg(long, default_value = "faults")]
    suite: Suite,
    /// Run only these shapes
    #[arg(long, value_delimiter = ',', value_parser = shape_names())]
    shape: Vec<String>,
    /// Run this clusterserver.conf in place of the shapes, with stand-ins for its servers
    #[arg(long, value_name = "FILE", conflicts_with = "shape")]
    conf: Option<PathBuf>,
    /// Run only these faults
    #[arg(long, value_delimiter = ',', value_parser = fault_names())]
    fault: Vec<String>,
    /// Run only these planned operations
    #[arg(long, value_delimiter = ',', conflicts_with = "fault")]
    operation: Vec<Operation>,
    /// The atmd of the previous release, which the operation `upgrade` needs
    #[arg(long, value_name = "FILE")]
    previous: Option<PathBuf>,
    /// Run only the rows that target these hosts
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    on: Vec<On>,
    /// Run only these products
    #[arg(long, value_delimiter = ',')]
    product: Vec<Product>,
    /// Minimum duration of each fault [default: 20s, with default heartbeats]
    #[arg(long, value_name = "TIME", value_parser = run::time)]
    hold: Option<Duration>,
    /// The number of labs at a time [default: three for each CPU]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: Option<u8>,
    /// Which saved cells to reuse instead of measuring them again
    #[arg(long, value_name = "CELLS", default_value = "same")]
    reuse: Reuse,
    /// The directory of the saved cells, and of their logs and pictures
    #[arg(long, value_name = "DIR", default_value = "target/matrix")]
    dir: PathBuf,
    /// Write matrix.svg into this directory, and the totals into its FAILOVER.md
    #[arg(long, value_name = "DIR")]
    #[arg(conflicts_with_all = ["suite", "shape", "conf", "fault", "operation", "on", "product"])]
    write: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

fn shape_names() -> PossibleValuesParser {
    let shapes = [Suite::Faults, Suite::Planned].map(Suite::shapes).concat();
    PossibleValuesParser::new(BTreeSet::from_iter(shapes.iter().map(|it| it.0)))
}

fn fault_names() -> PossibleValuesParser {
    PossibleValuesParser::new(
        FAULTS
            .iter()
            .map(|it| PossibleValue::new(it.name).help(it.about)),
    )
}

pub(crate) fn main(args: &Args) -> ExitCode {
    let shapes = match &args.conf {
        Some(file) => lasting::read_shape(file).map(|shape| vec![shape]),
        None => built_in_shapes(args.suite, &args.shape),
    };
    let shapes = match shapes {
        Ok(shapes) => shapes,
        Err(error) => return output::wrong_usage(&*error),
    };
    let mut jobs = Job::all(args.suite, &shapes);
    let operation = |job: &Job<'_>| match job.case {
        Case::Fault(_) => None,
        Case::Planned(plan) => Some(plan.operation),
    };
    let operations = Vec::from_iter(args.operation.iter().copied().map(Some));
    jobs.retain(|job| {
        allows(&args.fault, &job.case.name())
            && allows(&operations, &operation(job))
            && allows(&args.on, &job.case.on())
            && allows(&args.product, &job.product)
    });
    let upgrades = jobs
        .iter()
        .any(|it| operation(it) == Some(Operation::Upgrade));
    if upgrades && !args.previous.as_ref().is_some_and(|it| it.is_file()) {
        let why = "an upgrade needs the atmd of the previous release: name it with --previous, or \
                   choose other operations with --operation";
        return output::wrong_usage(&*Box::<dyn Error>::from(why));
    }
    if jobs.is_empty() {
        let why = "no cell of this suite matches all of the options: leave out one of them";
        return output::wrong_usage(&*Box::<dyn Error>::from(why));
    }
    if let Err(code) = privileges::settle() {
        return code;
    }
    output::conclude(measure(args, &jobs))
}

fn allows<T: PartialEq>(selection: &[T], item: &T) -> bool {
    selection.is_empty() || selection.contains(item)
}

/// Returns the shapes of `suite` that have these `names`, or all if there are no names.
pub(crate) fn built_in_shapes(
    suite: Suite,
    names: &[String],
) -> Result<Vec<Shape>, Box<dyn Error>> {
    let all = suite.shapes().into_iter();
    let chosen = all.filter(|it| allows(names, &it.0.to_owned()));
    let shapes = chosen.map(|(name, text)| Shape::read(name, text));
    Ok(shapes.collect::<Result<_, _>>()?)
}

/// Returns whether every cell was measured and ATM's failures exactly match the known ones.
fn measure(args: &Args, jobs: &[Job<'_>]) -> Result<bool, Box<dyn Error>> {
    if let Some(package) = jobs
        .iter()
        .find_map(|job| job.product.missing_package(job.shape))
    {
        return Err(LabError::MissingPackage(package).into());
    }
    let (list, text) = KNOWN_FAILURES;
    let text = if args.conf.is_some() { "" } else { text };
    let known =
        KnownFailures::parse(text, matrix::CELL_COLUMNS).map_err(|why| format!("{list}: {why}"))?;
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    let options = matrix::Options {
        dir: args.dir.clone(),
        jobs: args.jobs.map_or(3 * cpus, usize::from),
        reuse: args.reuse,
        known: args.conf.is_none().then(|| known.clone()),
        hold: args.hold,
        previous: args
            .previous
            .as_ref()
            .map(std::path::absolute)
            .transpose()?,
    };
    let outcome = matrix::run(jobs, &options, &Interrupt::listen()?)?;
    let cells = &outcome.cells;
    let differences = Vec::from_iter(cells.iter().flat_map(|it| it.differences(&known)));
    write(&args.dir.join("matrix.svg"), &matrix::draw(cells))?;
    match args.output {
        Output::Table => print!(
            "{}\n{}",
            matrix::format_table(cells),
            matrix::format_totals(cells)
        ),
        Output::Json => {
            let [atm, atm_beside_keepalived, keepalived] = Totals::all(cells);
            let json = serde_json::json!({
                "cells": cells,
                "totals": {
                    "atm": atm,
                    "atm_beside_keepalived": atm_beside_keepalived,
                    "keepalived": keepalived,
                },
                "differences": differences,
                "errors": outcome.errors,
            });
            println!("{json:#}");
        }
    }
    if !differences.is_empty() && args.conf.is_none() {
        eprintln!(
            "\nerror: these results differ from {list}:\n{}",
            differences.join("\n")
        );
    }
    outcome
        .errors
        .iter()
        .for_each(|error| eprintln!("error: {error}"));
    if let Some(dir) = args.write.as_ref().filter(|_| outcome.errors.is_empty()) {
        write_page(dir, cells)?;
    }
    Ok(differences.is_empty() && outcome.errors.is_empty())
}

fn write_page(dir: &Path, cells: &[Cell]) -> Result<(), String> {
    let path = dir.join("FAILOVER.md");
    let page = fs::read_to_string(&path).map_err(|why| format!("{}: {why}", path.display()))?;
    let parts = page.split_once(TOTALS.0);
    let parts = parts.and_then(|(head, rest)| Some((head, rest.split_once(TOTALS.1)?.1)));
    let (head, tail) =
        parts.ok_or_else(|| format!("{} lacks the lines {TOTALS:?}", path.display()))?;
    write(
        &path,
        &[
            head,
            TOTALS.0,
            &matrix::format_totals(cells),
            TOTALS.1,
            tail,
        ]
        .concat(),
    )?;
    write(&dir.join("matrix.svg"), &matrix::draw(cells))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|why| format!("cannot write {}: {why}", path.display()))
}
