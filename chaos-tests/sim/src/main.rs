//! Deterministic simulation of a cluster.
//!
//! The real `node` library (Raft, gRPC, log store, lease, replication, API) runs in one thread on a
//! simulated network, disk and clock. One seed determines the cluster, its workload and its faults.

mod bugs;
mod checker;
mod client;
mod configuration;
mod connections;
mod entropy;
mod fault;
mod frames;
mod machine;
mod matrix;
mod operators;
mod processes;
mod run;
mod shape;

use std::error::Error;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Parser;
use model::planted::Bug;
use serde_json::json;

use crate::checker::{PANIC, Violation};
use crate::fault::{Kind, Schedule};
use crate::run::{Faults, Plan, Victim};

/// Run a cluster on a simulated network, disk and clock.
#[derive(Parser)]
#[command(name = "sim")]
struct Args {
    /// Number of seeds that run at the same time [default: the number of CPUs]
    #[arg(long, global = true)]
    jobs: Option<NonZeroUsize>,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Run seeds until one violates a promise. Exits with 1 if one does.
    Run {
        /// Number of consecutive seeds to run
        #[arg(long, default_value_t = 1)]
        seeds: u64,
        /// Run the remaining seeds after one has failed
        #[arg(long)]
        keep_going: bool,
        #[command(flatten)]
        options: Options,
        /// Plant this bug
        #[arg(long)]
        bug: Option<Bug>,
        /// Print the seed's fault schedule as JSON and exit
        #[arg(long, conflicts_with = "stays")]
        print_schedule: bool,
    },
    /// Test each lasting fault in each named shape. Exits with 1 unless the failures match the
    /// known ones.
    Matrix {
        /// Run only this shape; may be repeated
        #[arg(long = "shape", value_name = "NAME")]
        shapes: Vec<String>,
        /// Run only this fault; may be repeated
        #[arg(long = "stays", value_name = "FAULT", hide_possible_values = true)]
        kinds: Vec<Kind>,
    },
    /// Plant each bug and run seeds until a checker detects it. Exits with 1 if a bug survives.
    Bugs {
        /// Test only this bug; may be repeated
        #[arg(long = "bug", value_name = "NAME")]
        bugs: Vec<Bug>,
        /// Maximum number of seeds per bug
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        #[command(flatten)]
        options: Options,
    },
}

#[derive(Clone, Default, clap::Args)]
struct Options {
    /// First seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Pin features, as in `pair,method=nat,udp=yes`. The seed draws the others, and the summary
    /// lists all. The named shapes are simple, pair, two-networks, two-owners, tunnel, nat,
    /// holders, bgp and ecmp
    #[arg(
        long,
        value_name = "PINS",
        default_value = "",
        hide_default_value = true
    )]
    shape: String,
    /// Length of the fault phase, in milliseconds of simulated time
    #[arg(long, default_value_t = 20_000)]
    ms: u64,
    /// Liveness mode: inject only this fault, leave it in place, and check that clients are served
    #[arg(long, value_name = "FAULT")]
    stays: Option<Kind>,
    /// The ATM into which `--stays` injects its fault
    #[arg(long, default_value_t, requires = "stays")]
    on: Victim,
    /// Read the faults from this file, in the format of `--print-schedule`
    #[arg(long, conflicts_with = "stays")]
    schedule: Option<PathBuf>,
    /// Print faults, leases, restarts and the ATMs' logs to stderr. RUST_LOG selects the logs
    #[arg(long)]
    verbose: bool,
}

impl Options {
    fn plan(&self) -> Result<Plan> {
        let lasting = self.stays.map(|kind| (kind, self.on));
        let mut plan = Plan::draw(self.seed, self.shape.parse()?, self.ms, lasting)?;
        if let (Some(path), Faults::Passing { schedule, .. }) = (&self.schedule, &mut plan.faults) {
            *schedule = read_schedule(path)?;
        }
        plan.verbose = self.verbose;
        Ok(plan)
    }
}

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

fn main() -> ExitCode {
    let Args { jobs, command } = Args::parse();
    let jobs = jobs.or(std::thread::available_parallelism().ok());
    let jobs = jobs.map_or(1, NonZeroUsize::get);
    let passed = match command {
        Command::Run {
            options,
            print_schedule: true,
            ..
        } => print_schedule(&options),
        Command::Run {
            seeds: 1,
            options,
            bug,
            ..
        } => run_seed(&options, bug),
        Command::Run {
            seeds,
            keep_going,
            options,
            bug,
            ..
        } => run_seeds(&options, seeds, bug, keep_going, jobs),
        Command::Matrix { shapes, kinds } => matrix::run(&shapes, &kinds, jobs),
        Command::Bugs {
            bugs,
            seeds,
            options,
        } => bugs::test(&options, seeds, bugs, jobs),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

fn print_schedule(options: &Options) -> Result<bool> {
    if let Faults::Passing { schedule, .. } = options.plan()?.faults {
        println!("{}", serde_json::to_string_pretty(&schedule)?);
    }
    Ok(true)
}

/// Runs one seed in this process and prints its summary as JSON. Returns whether it passed.
fn run_seed(options: &Options, bug: Option<Bug>) -> Result<bool> {
    bug.map(plant).transpose()?;
    let plan = options.plan()?;
    if plan.verbose {
        let filter = std::env::var("RUST_LOG");
        tracing_subscriber::fmt()
            .with_env_filter(filter.as_deref().unwrap_or("info,openraft=error"))
            .without_time()
            .with_ansi(false)
            .with_writer(std::io::stderr)
            .init();
    }
    report_panics(plan.seed);
    let summary = entropy::seeded(plan.seed, || run::run(&plan))?;
    println!("{}", serde_json::to_string(&summary)?);
    Ok(summary.violations.is_empty())
}

/// Runs seeds and prints their summaries as they end. Returns whether all passed.
fn run_seeds(
    options: &Options,
    seeds: u64,
    bug: Option<Bug>,
    keeps_going: bool,
    jobs: usize,
) -> Result<bool> {
    let has_failed = AtomicBool::new(false);
    let seeds = options.seed..options.seed.saturating_add(seeds);
    let seeds = seeds.take_while(|_| keeps_going || !has_failed.load(Ordering::Relaxed));
    processes::in_parallel(jobs, seeds, |seed| {
        let run = Options {
            seed,
            ..options.clone()
        };
        let outcome = run.run_process(bug)?;
        println!("{}", outcome.summary);
        if !outcome.violations.is_empty() {
            has_failed.store(true, Ordering::Relaxed);
            eprintln!(
                "to reproduce: sim {} --verbose",
                run.arguments(bug).join(" ")
            );
        }
        Ok(())
    })?;
    Ok(!has_failed.into_inner())
}

#[cfg(feature = "planted")]
fn plant(bug: Bug) -> Result<()> {
    model::planted::plant(Some(bug));
    Ok(())
}

#[cfg(not(feature = "planted"))]
fn plant(bug: Bug) -> Result<()> {
    Err(format!("cannot plant {bug}: this build lacks the planted bugs; run `make bugs`").into())
}

/// Reports a panic as a violation and exits at once. Unwinding in the middle of a simulation step
/// would panic again and abort.
fn report_panics(seed: u64) {
    std::panic::set_hook(Box::new(move |panic| {
        let location = panic.location().map(ToString::to_string);
        let message = panic.payload_as_str().unwrap_or("no message");
        let violation = Violation {
            checker: PANIC,
            at_ms: 0,
            message: format!("{message} at {}", location.unwrap_or_default()),
        };
        println!("{}", json!({"seed": seed, "violations": [violation]}));
        std::process::exit(1);
    }));
}

fn read_schedule(path: &Path) -> Result<Schedule> {
    let with_path = |error: &dyn Error| format!("{}: {error}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| with_path(&error))?;
    Ok(serde_json::from_str(&text).map_err(|error| with_path(&error))?)
}
