//! `chaos run --conf`: tests an operator's configuration with one lasting fault at a time.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use chaos_tests::matrix::{Case, Cell, Job};
use chaos_tests::run::{Faults, Interrupt, RunError};
use chaos_tests::trial::{self, Deployment, Product, Row, Setup, Shape};
use rand::prelude::*;
use rand_pcg::Pcg64;

use super::output::Output;

/// Reads a configuration, and reports which parts of it the lab omits.
pub(crate) fn read_shape(file: &Path) -> Result<Shape, Box<dyn Error>> {
    let text =
        fs::read_to_string(file).map_err(|why| format!("cannot read {}: {why}", file.display()))?;
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let shape = Shape::read(&name, &text)?;
    shape
        .notes()
        .iter()
        .for_each(|note| eprintln!("note: {note}"));
    Ok(shape)
}

/// Returns the rows of `shape` for the given `faults`, or all rows if no fault is named.
pub(crate) fn select_rows(shape: &Shape, faults: &Faults) -> Result<Vec<Row>, Box<dyn Error>> {
    let mut rows: Vec<_> = Row::all()
        .filter(|row| row.fits(shape, Product::Atm))
        .collect();
    let (mut known, names) = (
        rows.iter().map(|row| row.kind.name).collect::<Vec<_>>(),
        faults.names(),
    );
    known.dedup();
    if let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) {
        let (file, known) = (shape.name(), known.join(", "));
        return Err(format!("{file} has no lasting fault {unknown:?}; choose from {known}").into());
    }
    rows.retain(|row| names.is_empty() || names.iter().any(|name| name == row.kind.name));
    Ok(rows)
}

/// A series of trials.
pub(crate) struct Series<'a> {
    pub(crate) shape: &'a Shape,
    pub(crate) rows: Vec<Row>,
    pub(crate) seed: u64,
    /// No trial begins after this time.
    pub(crate) time: Duration,
    pub(crate) report: &'a Path,
}

impl Series<'_> {
    /// Runs the rows in random order, each once before any is repeated. The cluster is rebuilt only
    /// if it has not recovered. Returns whether every check of every trial passed.
    pub(crate) fn run(self, output: Output) -> Result<bool, Box<dyn Error>> {
        self.create_report()?;
        let (shape, product) = (self.shape, Product::Atm);
        let (interrupt, started) = (Interrupt::listen()?, Instant::now());
        let (mut rng, options) = (
            Pcg64::seed_from_u64(self.seed),
            trial::Options::for_shape(shape),
        );
        let (mut running, mut queue, mut cells) = (None, Vec::new(), Vec::new());
        eprintln!(
            "faults to test: {}; the report will be in {}",
            self.rows.len(),
            self.report.display()
        );
        while started.elapsed() < self.time {
            if queue.is_empty() {
                queue.clone_from(&self.rows);
                queue.shuffle(&mut rng);
            }
            let Some(row) = queue.pop() else { break };
            let number = cells.len() + 1;
            eprintln!(
                "[{} of {} s] {row}: {}",
                started.elapsed().as_secs(),
                self.time.as_secs(),
                row.kind.about
            );
            let deployment = match running.take() {
                Some(deployment) => deployment,
                None => Deployment::start(
                    shape,
                    &Setup::new(product),
                    &self.report.join(format!("{number}-logs")),
                )?,
            };
            let dir = self
                .report
                .join(format!("{number}-{}-{}", row.kind.name, row.on));
            let report = match trial::run(&deployment, row, &options, &dir, &interrupt) {
                Err(RunError::Interrupted) => break,
                Ok(report) if !report.is_valid => return Err(RunError::Overloaded.into()),
                other => other?,
            };
            if let Some(warning) = report
                .standing_warning
                .as_ref()
                .filter(|_| cells.is_empty())
            {
                eprintln!("note: without any fault, the status is: {warning}");
            }
            running = report.has_recovered.then_some(deployment);
            let cell = Cell::new(
                Job {
                    shape,
                    case: Case::Fault(row),
                    product,
                },
                String::new(),
                report,
            );
            if output == Output::Table {
                println!("{cell}");
            }
            cells.push(cell);
        }
        let untested = self.rows.iter().filter(|row| {
            !cells
                .iter()
                .any(|cell| cell.row() == (row.kind.name, row.on))
        });
        let untested: Vec<_> = untested.map(Row::to_string).collect();
        let failed = cells.iter().filter(|cell| !cell.report.failed.is_empty());
        let (failed, trials) = (failed.count(), cells.len());
        let result = match failed {
            0 if interrupt.is_wanted() => "interrupted",
            0 => "passed",
            _ => "FAILED",
        };
        if output == Output::Json {
            let result = result.to_lowercase();
            let json =
                serde_json::json!({ "result": result, "cells": cells, "untested": untested });
            println!("{json:#}");
        } else {
            if !untested.is_empty() {
                println!("not tested: {}", untested.join(", "));
                println!("`chaos matrix --conf` tests every fault");
            }
            let (tested, all) = (self.rows.len() - untested.len(), self.rows.len());
            println!(
                "{result}: {failed} of {trials} trials failed; {tested} of {all} faults tested"
            );
        }
        Ok(failed == 0 && !interrupt.is_wanted())
    }

    /// Creates the report's directory. Fails if it has files, which would mix with the new ones.
    fn create_report(&self) -> Result<(), String> {
        let dir = self.report.display();
        let files = fs::create_dir_all(self.report).and_then(|()| fs::read_dir(self.report));
        let mut files = files.map_err(|why| format!("cannot create {dir}: {why}"))?;
        match files.next() {
            None => Ok(()),
            Some(_) => Err(format!(
                "{dir} is not empty: remove it, or use another --report"
            )),
        }
    }
}
