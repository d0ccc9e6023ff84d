//! The availability matrix: a [trial] for each shape, fault and product, and one for each shape and
//! planned operation.
//!
//! Each cell runs in its own lab. Results are saved as each trial ends, so an interrupted run can
//! resume.

mod picture;
mod store;
mod suite;
mod table;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use checkers::KnownFailures;
pub use picture::draw;
pub use suite::{Case, Suite};
pub use table::{Totals, format_table, format_totals};

use crate::lab::with_causes;
use crate::run::{Interrupt, RunError};
use crate::trial::{self, Deployment, On, Product, Report, Setup, Shape, ShapeError};
use crate::worker::lock;
use store::Store;

/// The path of the committed list in the repository, and its text.
pub const KNOWN_FAILURES: (&str, &str) = (
    "chaos-tests/matrix/known-failures.txt",
    include_str!("../../matrix/known-failures.txt"),
);

/// The columns that name a cell in that list.
pub const CELL_COLUMNS: &str = "SHAPE FAULT HOST";

/// The name and the file of each shape, in the order of the matrix.
pub const SHAPES: [(&str, &str); 10] = [
    ("pair", include_str!("../../matrix/pair.conf")),
    (
        "pair-witness",
        include_str!("../../matrix/pair-witness.conf"),
    ),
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

/// Returns the shape called `name`, or `None` if [`SHAPES`] has no such file.
pub fn shape(name: &str) -> Option<Result<Shape, ShapeError>> {
    let (name, text) = SHAPES.iter().find(|(known, _)| *known == name)?;
    Some(Shape::read(name, text))
}

/// A cell that is yet to be measured.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub shape: &'a Shape,
    pub case: Case,
    pub product: Product,
}

impl<'a> Job<'a> {
    /// Returns all cells of `suite` in `shapes`, row by row.
    pub fn all(suite: Suite, shapes: &'a [Shape]) -> Vec<Self> {
        let mut jobs = Vec::new();
        for case in suite.cases() {
            for shape in shapes {
                let products = [Product::Atm, Product::Keepalived].into_iter();
                let products = products.filter(|product| case.fits(shape, *product));
                jobs.extend(products.map(|product| Self {
                    shape,
                    case,
                    product,
                }));
            }
        }
        jobs
    }

    fn is(&self, cell: &Cell) -> bool {
        (cell.shape.as_str(), cell.product) == (self.shape.name(), self.product)
            && cell.row() == (&self.case.name(), self.case.on())
    }

    /// Returns the directory of the cell's history and logs.
    fn dir(&self, base: &Path) -> PathBuf {
        let name = format!("{}-{}-{}", self.case.name(), self.case.on(), self.product);
        base.join(self.shape.name()).join(name)
    }
}

impl fmt::Display for Job<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.shape.name(), self.case, self.product)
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
            fault: job.case.name(),
            on: job.case.on(),
            product: job.product,
            build,
            report,
        }
    }

    /// Returns a sentence for each difference from the `known` failures, which concern only ATM.
    pub fn differences(&self, known: &KnownFailures) -> Vec<String> {
        let name = format!("{} {} {}", self.shape, self.fault, self.on);
        match self.product == Product::Atm {
            true => known.differences(&name, &self.report.failed),
            false => Vec::new(),
        }
    }

    /// Returns the name and the host of the cell's row.
    pub fn row(&self) -> (&str, On) {
        (&self.fault, self.on)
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

/// Selects which saved cells are reused instead of being measured again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Reuse {
    /// Reuse cells measured with the same programs, shape and options.
    Same,
    /// Also reuse cells measured with other builds of the programs.
    Any,
    None,
}

/// The options of a run of the matrix.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory of the saved cells, and of each cell's history and logs.
    pub dir: PathBuf,
    /// The number of concurrent labs, at least 1.
    pub jobs: usize,
    pub reuse: Reuse,
    /// The expected failures of [`SHAPES`], or `None` when testing an operator's own configuration.
    pub known: Option<KnownFailures>,
    /// The duration of each fault. Overrides [`trial::Options::hold`].
    pub hold: Option<Duration>,
    /// The `atmd` of the previous release, with which an upgrade begins.
    pub previous: Option<PathBuf>,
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
///
/// # Errors
/// If the directory cannot be written, another run uses it, or this one is interrupted.
pub fn run(
    jobs: &[Job<'_>],
    options: &Options,
    interrupt: &Interrupt,
) -> Result<Outcome, RunError> {
    let store = Store::open(options)?;
    let (mut outcome, mut missing) = (Outcome::default(), Vec::new());
    for &job in jobs {
        match store.reusable(job) {
            Some(cell) => outcome.cells.push(cell.clone()),
            None => missing.push(job),
        }
    }
    let (count, saved, dir) = (jobs.len(), outcome.cells.len(), options.dir.display());
    eprintln!("cells: {count}, saved: {saved}; logs and pictures go to {dir}");

    let measure = |job| measure(job, options, interrupt).and_then(|it| store.save(job, it));
    schedule(missing, options.jobs, interrupt, measure, |job, cell| {
        let number = outcome.cells.len() + outcome.errors.len() + 1;
        match cell {
            Ok(cell) => {
                eprintln!("[{number}/{count}] {cell}");
                outcome.cells.push(cell);
            }
            Err(RunError::Interrupted) => {}
            Err(error) => {
                let error = format!("{job}: not measured: {}", with_causes(&error));
                eprintln!("[{number}/{count}] {error}");
                outcome.errors.push(error);
            }
        }
    });
    if interrupt.is_wanted() {
        return Err(RunError::Interrupted);
    }
    outcome
        .cells
        .sort_by_key(|cell| jobs.iter().position(|job| job.is(cell)));
    Ok(outcome)
}

/// Measures `jobs` in `labs` concurrent labs, and passes each result to `report`. Jobs that failed
/// because the machine was too busy are retried at the end with half as many labs, down to one.
fn schedule<J: Copy + Send + fmt::Display, T>(
    mut jobs: Vec<J>,
    mut labs: usize,
    interrupt: &Interrupt,
    measure: impl Fn(J) -> Result<T, RunError> + Sync,
    report: impl FnMut(J, Result<T, RunError>) + Send,
) {
    let report = Mutex::new(report);
    while labs > 0 && !jobs.is_empty() {
        let (queue, postponed) = (Mutex::new(jobs.into_iter()), Mutex::new(Vec::new()));
        let next = || lock(&queue).next().filter(|_| !interrupt.is_wanted());
        let work = || {
            while let Some(job) = next() {
                match measure(job) {
                    Err(RunError::Overloaded) if labs > 1 => {
                        eprintln!("{job}: postponed, because the machine was too busy");
                        lock(&postponed).push(job);
                    }
                    result => lock(&report)(job, result),
                }
            }
        };
        thread::scope(|scope| (0..labs).for_each(|_| drop(scope.spawn(work))));
        jobs = std::mem::take(&mut lock(&postponed));
        labs /= 2;
    }
}

fn measure(job: Job<'_>, options: &Options, interrupt: &Interrupt) -> Result<Report, RunError> {
    let dir = job.dir(&options.dir);
    let report = match job.case {
        Case::Fault(row) => {
            let usual = trial::Options::for_shape(job.shape);
            let trial_options = trial::Options {
                hold: options.hold.unwrap_or(usual.hold),
                ..usual
            };
            let deployment = Deployment::start(job.shape, &Setup::new(job.product), &dir)?;
            trial::run(&deployment, row, &trial_options, &dir, interrupt)?
        }
        Case::Planned(plan) => trial::run_planned(
            job.shape,
            plan,
            options.previous.as_deref(),
            &dir,
            interrupt,
        )?,
    };
    let must_be_ok = options.known.is_some() && job.shape.failing_host().is_none();
    match report.standing_warning {
        _ if !report.is_valid => Err(RunError::Overloaded),
        Some(status) if must_be_ok => Err(RunError::NeverOk(status)),
        _ => Ok(report),
    }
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
    fn every_line_of_the_committed_list_is_a_cell_of_the_matrix() {
        let name = |job: &Job<'_>| format!("{} {}", job.shape.name(), job.case);
        let mut cells = Vec::new();
        for suite in [Suite::Faults, Suite::Planned] {
            let read = |(name, text)| Shape::read(name, text).unwrap();
            let shapes = Vec::from_iter(suite.shapes().into_iter().map(read));
            cells.extend(Job::all(suite, &shapes).iter().map(name));
        }
        for listed in KnownFailures::parse(KNOWN_FAILURES.1, CELL_COLUMNS)
            .unwrap()
            .cases()
        {
            assert!(cells.contains(listed), "{listed}");
        }
    }

    #[test]
    fn only_a_failure_of_atm_must_be_listed() {
        for (product, count) in [(Product::Atm, 1), (Product::Keepalived, 0)] {
            let failed = cell("crash", product, &["served"]);
            assert_eq!(failed.differences(&KnownFailures::default()).len(), count);
        }
    }

    #[test]
    fn keepalived_runs_beside_every_shape_without_bgp() {
        let shapes = all_shapes();
        let jobs = Job::all(Suite::Faults, &shapes);
        for shape in &shapes {
            let mut own = jobs.iter().filter(|job| job.shape.name() == shape.name());
            let has_peer = own.any(|job| job.product == Product::Keepalived);
            assert_eq!(has_peer, !shape.is_routed(), "{}", shape.name());
        }
    }

    #[test]
    fn only_a_cell_that_could_not_be_judged_is_tried_again_with_fewer_labs() {
        let (attempts, mut results) = (Mutex::new([0; 3]), Vec::new());
        let measure = |job: usize| {
            let mut attempts = lock(&attempts);
            attempts[job] += 1;
            match (job, attempts[job]) {
                (0, 2) => Ok(()),
                (0 | 1, _) => Err(RunError::Overloaded),
                _ => Err(RunError::NeverOk(String::new())),
            }
        };
        let report = |job, result: Result<(), _>| results.push((job, result.is_ok()));
        schedule(vec![0, 1, 2], 6, &Interrupt::default(), measure, report);
        assert_eq!(results, [(2, false), (0, true), (1, false)]);
        assert_eq!(*lock(&attempts), [2, 3, 1]);
    }
}
