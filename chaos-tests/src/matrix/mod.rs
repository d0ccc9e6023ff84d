//! The availability matrix: a [trial] for each shape, fault and product.
//!
//! Every cell gets a lab of its own. Its result is saved when it ends, so an interrupted run
//! continues where it stopped.

mod known;
mod picture;
mod table;

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub use known::{KNOWN_FAILURES, KnownFailures};
pub use picture::draw;
pub use table::{Totals, format_table, format_totals};

use crate::lab::{ATMD, program, with_causes};
use crate::run::{Interrupt, RunError};
use crate::trial::{self, Deployment, On, Product, Report, Row, Setup, Shape, ShapeError};
use crate::worker::lock;

/// The name and the file of each shape, in the order of the matrix.
pub const SHAPES: [(&str, &str); 9] = [
    ("pair", include_str!("../../matrix/pair.conf")),
    ("pair-uplink", include_str!("../../matrix/pair-uplink.conf")),
    (
        "pair-management",
        include_str!("../../matrix/pair-management.conf"),
    ),
    (
        "pair-two-owners",
        include_str!("../../matrix/pair-two-owners.conf"),
    ),
    (
        "two-of-three",
        include_str!("../../matrix/two-of-three.conf"),
    ),
    ("tunnel", include_str!("../../matrix/tunnel.conf")),
    ("nat", include_str!("../../matrix/nat.conf")),
    ("bgp", include_str!("../../matrix/bgp.conf")),
    ("ecmp", include_str!("../../matrix/ecmp.conf")),
];

/// The file of the saved cells, one JSON object on each line.
const CELLS_FILE: &str = "cells.jsonl";

/// Returns the shape called `name`, or `None` if [`SHAPES`] has no such file.
pub fn shape(name: &str) -> Option<Result<Shape, ShapeError>> {
    let (name, text) = SHAPES.iter().find(|(known, _)| *known == name)?;
    Some(Shape::read(name, text))
}

/// A cell that is yet to be measured.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub shape: &'a Shape,
    pub row: Row,
    pub product: Product,
}

impl<'a> Job<'a> {
    /// Returns all cells of `shapes`, row by row.
    pub fn all(shapes: &'a [Shape]) -> Vec<Self> {
        let mut jobs = Vec::new();
        for row in Row::all() {
            for shape in shapes {
                let products = [Product::Atm, Product::Keepalived].into_iter();
                let products = products.filter(|product| row.fits(shape, *product));
                jobs.extend(products.map(|product| Self {
                    shape,
                    row,
                    product,
                }));
            }
        }
        jobs
    }

    fn is(&self, cell: &Cell) -> bool {
        (cell.shape.as_str(), cell.product) == (self.shape.name(), self.product)
            && cell.is_in(self.row)
    }
}

/// The result of one trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cell {
    pub shape: String,
    pub fault: String,
    pub on: On,
    pub product: Product,
    /// Identifies the programs, the shape and the options that were measured.
    pub build: String,
    #[serde(flatten)]
    pub report: Report,
}

impl Cell {
    pub fn new(job: Job<'_>, build: String, report: Report) -> Self {
        Self {
            shape: job.shape.name().to_owned(),
            fault: job.row.kind.name.to_owned(),
            on: job.row.on,
            product: job.product,
            build,
            report,
        }
    }

    fn is_in(&self, row: Row) -> bool {
        (self.fault.as_str(), self.on) == (row.kind.name, row.on)
    }
}

/// Shows the cell in one line, followed by a line for each finding.
impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            shape,
            fault,
            on,
            product,
            report,
            ..
        } = self;
        let (outage, lost) = (table::seconds(report.outage_ns), report.lost_connections());
        let more = if report.outage_to_the_end {
            "at least "
        } else {
            ""
        };
        write!(
            f,
            "{shape} {fault} {on} {product}: outage {more}{outage} s, {lost} connections lost"
        )?;
        if let Some(ns) = report.crash_outage_ns {
            write!(f, ", {} s for a crash on top", table::seconds(ns))?;
        }
        if report.is_excused {
            write!(f, "; {}", table::EXCUSED.1)?;
        }
        if report.standing_warning.is_some() {
            f.write_str("; the status was not OK before the fault")?;
        }
        for (checker, finding) in report.failed.iter().zip(&report.findings) {
            write!(f, "\n    {checker}: {finding}")?;
        }
        Ok(())
    }
}

/// Selects the saved cells that are not measured again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Reuse {
    /// Those of the same programs, shape and options.
    Same,
    /// Also those of other builds.
    Any,
    None,
}

/// The options of a run of the matrix.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory of the saved cells, and of each cell's history and logs.
    pub dir: PathBuf,
    /// The number of labs at a time, at least 1.
    pub jobs: usize,
    pub reuse: Reuse,
    /// The time for which each fault stays, in place of [`trial::Options::hold`].
    pub hold: Option<Duration>,
}

/// The result of a run of the matrix.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The cells that were measured or reused, in the order of the jobs.
    pub cells: Vec<Cell>,
    /// A message for each cell that could not be measured.
    pub errors: Vec<String>,
}

/// Measures `jobs`, unless they are saved. Shows each result on standard error.
pub fn run(
    jobs: &[Job<'_>],
    options: &Options,
    interrupt: &Interrupt,
) -> Result<Outcome, RunError> {
    fs::create_dir_all(&options.dir).map_err(RunError::file("create", &options.dir))?;
    let path = options.dir.join(CELLS_FILE);
    let file = OpenOptions::new().create(true).append(true).open(&path);
    let file = file.map_err(RunError::file("open", &path))?;
    let saved = fs::read_to_string(&path).map_err(RunError::file("read", &path))?;
    // An interruption may have left an incomplete line.
    let saved: Vec<Cell> = saved.lines().flat_map(serde_json::from_str).collect();
    let programs = identify_programs()?;
    let build = |job: &Job<'_>| fingerprint(&(&programs, job.shape, options.hold));

    let (mut outcome, mut missing) = (Outcome::default(), Vec::new());
    for job in jobs {
        let latest = saved.iter().rfind(|cell| job.is(cell));
        match (latest, options.reuse) {
            (Some(cell), Reuse::Any) => outcome.cells.push(cell.clone()),
            (Some(cell), Reuse::Same) if cell.build == build(job) => {
                outcome.cells.push(cell.clone())
            }
            _ => missing.push(*job),
        }
    }
    let (saved, dir) = (outcome.cells.len(), options.dir.display());
    eprintln!(
        "{} cells, of which {saved} are saved; logs and pictures go to {dir}",
        jobs.len()
    );

    let (queue, shared) = (Mutex::new(missing.into_iter()), Mutex::new((outcome, file)));
    let next = || lock(&queue).next().filter(|_| !interrupt.is_wanted());
    let work = || {
        while let Some(job) = next() {
            let report = measure(job, options, interrupt);
            let (outcome, file) = &mut *lock(&shared);
            let cell =
                report.and_then(|report| save(Cell::new(job, build(&job), report), file, &path));
            let number = outcome.cells.len() + outcome.errors.len() + 1;
            match cell {
                Ok(cell) => {
                    eprintln!("[{number}/{}] {cell}", jobs.len());
                    outcome.cells.push(cell);
                }
                Err(RunError::Interrupted) => {}
                Err(error) => {
                    let (shape, why) = (job.shape.name(), with_causes(&error));
                    let error = format!("{shape} {} {}: not measured: {why}", job.row, job.product);
                    eprintln!("[{number}/{}] {error}", jobs.len());
                    outcome.errors.push(error);
                }
            }
        }
    };
    thread::scope(|scope| (0..options.jobs).for_each(|_| drop(scope.spawn(work))));
    if interrupt.is_wanted() {
        return Err(RunError::Interrupted);
    }
    let mut outcome = std::mem::take(&mut lock(&shared).0);
    outcome
        .cells
        .sort_by_key(|cell| jobs.iter().position(|job| job.is(cell)));
    Ok(outcome)
}

fn measure(job: Job<'_>, options: &Options, interrupt: &Interrupt) -> Result<Report, RunError> {
    let name = format!("{}-{}-{}", job.row.kind.name, job.row.on, job.product);
    let dir = options.dir.join(job.shape.name()).join(name);
    let usual = trial::Options::for_shape(job.shape);
    let trial_options = trial::Options {
        hold: options.hold.unwrap_or(usual.hold),
        ..usual
    };
    let deployment = Deployment::start(job.shape, &Setup::new(job.product), &dir)?;
    let report = trial::run(&deployment, job.row, &trial_options, &dir, interrupt)?;
    report
        .is_valid
        .then_some(report)
        .ok_or(RunError::Overloaded)
}

fn save(cell: Cell, file: &mut File, path: &Path) -> Result<Cell, RunError> {
    let line = serde_json::to_string(&cell).map_err(std::io::Error::other);
    // The line feed comes first, in case the last line is incomplete.
    let written = line.and_then(|line| file.write_all(format!("\n{line}").as_bytes()));
    written.map_err(RunError::file("write", path))?;
    Ok(cell)
}

/// Returns the size and the time of modification of `atmd` and of this program.
fn identify_programs() -> Result<Vec<(u64, Duration)>, RunError> {
    let own = std::env::current_exe().map_err(RunError::file("find", "this program"))?;
    let identify = |path: PathBuf| {
        let facts = fs::metadata(&path).and_then(|it| Ok((it.len(), it.modified()?)));
        let (length, time) = facts.map_err(RunError::file("read", path))?;
        Ok((length, time.duration_since(UNIX_EPOCH).unwrap_or_default()))
    };
    [program(ATMD)?, own].into_iter().map(identify).collect()
}

fn fingerprint(inputs: &impl fmt::Debug) -> String {
    let digest = Sha256::digest(format!("{inputs:?}"));
    digest
        .iter()
        .take(8)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn cell(fault: &str, product: Product, failed: &[&str]) -> Cell {
        Cell {
            shape: "pair".to_owned(),
            fault: fault.to_owned(),
            on: On::Active,
            product,
            build: String::new(),
            report: Report {
                outage_ns: 1_240_000_000,
                failed: failed.iter().map(|&name| name.to_owned()).collect(),
                ..Report::default()
            },
        }
    }

    pub(super) fn all_shapes() -> Vec<Shape> {
        SHAPES
            .iter()
            .map(|it| shape(it.0).unwrap().unwrap())
            .collect()
    }

    #[test]
    fn keepalived_runs_beside_every_shape_without_bgp() {
        let shapes = all_shapes();
        let jobs = Job::all(&shapes);
        for shape in &shapes {
            let mut own = jobs.iter().filter(|job| job.shape.name() == shape.name());
            let has_peer = own.any(|job| job.product == Product::Keepalived);
            assert_eq!(has_peer, !shape.is_routed(), "{}", shape.name());
        }
    }

    #[test]
    fn a_saved_cell_is_reused_only_for_the_same_build() {
        if program(ATMD).is_err() {
            return crate::lab::skipped("atmd is not built");
        }
        let (dir, shapes) = (tempfile::tempdir().unwrap(), all_shapes());
        let job = Job::all(&shapes)[0];
        let options = |reuse| Options {
            dir: dir.path().to_owned(),
            // No lab starts, so the outcome has only what was saved.
            jobs: 0,
            reuse,
            hold: None,
        };
        let reused = |reuse| {
            run(&[job], &options(reuse), &Interrupt::default())
                .unwrap()
                .cells
                .len()
        };
        let path = dir.path().join(CELLS_FILE);
        fs::write(&path, "{\"shape\":\"torn").unwrap();
        let mut file = OpenOptions::new().append(true).open(&path).unwrap();
        save(
            Cell::new(job, "older".to_owned(), Report::default()),
            &mut file,
            &path,
        )
        .unwrap();
        assert_eq!(
            [Reuse::Same, Reuse::Any, Reuse::None].map(reused),
            [0, 1, 0]
        );
        let build = fingerprint(&(&identify_programs().unwrap(), job.shape, None::<Duration>));
        save(Cell::new(job, build, Report::default()), &mut file, &path).unwrap();
        assert_eq!(
            [Reuse::Same, Reuse::Any, Reuse::None].map(reused),
            [1, 1, 0]
        );
    }
}
