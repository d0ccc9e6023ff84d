//! Deterministic simulation of a cluster.
//!
//! The real `node` library (Raft, gRPC, log store, lease, replication, API) runs in one thread on a
//! simulated network, disk and clock. One seed determines the cluster, its workload and its faults.
//!
//! Each seed runs in its own process, because only the first run in a process is reproducible.

mod checker;
mod client;
mod configuration;
mod connections;
mod entropy;
mod fault;
mod frames;
mod machine;
mod operators;
mod run;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

use clap::{Parser, ValueEnum};
use model::planted::Bug;
use serde_json::{Value, json};

use crate::checker::{PANIC, Violation};
use crate::configuration::{Cluster, Scheduler};
use crate::fault::Schedule;
use crate::run::Plan;

/// The bugs that other tests must detect. Simulated connections never time out, are never short and
/// never fill the table. Simulated hosts run no programs, and the fence is part of the kernel that
/// the simulator replaces.
const TESTED_ELSEWHERE: [Bug; 6] = [
    Bug::ExpiryByLocalClock,
    Bug::ShortRecorded,
    Bug::OverflowRefused,
    Bug::UntrackedForgotten,
    Bug::PromotedBeforeDemotion,
    Bug::NoFence,
];

/// Run a cluster on a simulated network, disk and clock.
#[derive(Parser)]
#[command(name = "sim")]
enum Args {
    /// Run seeds until one violates a promise. Exits with 1 if one does.
    Run {
        /// Number of consecutive seeds to run
        #[arg(long, default_value_t = 1)]
        seeds: u64,
        #[command(flatten)]
        options: Options,
        /// Plant this bug, and favour the faults that expose it
        #[arg(long)]
        bug: Option<Bug>,
        /// Repeat the run of `--bug` without planting the bug
        #[arg(long, requires = "bug", conflicts_with = "seeds")]
        control: bool,
        /// Print the seed's fault schedule as JSON and exit
        #[arg(long)]
        print_schedule: bool,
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

#[derive(clap::Args)]
struct Options {
    /// First seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Kind of cluster [default: quorum, or the one that exposes the bug]
    #[arg(long, value_enum)]
    cluster: Option<Cluster>,
    /// Scheduler of the service [default: by the seed, or one that exposes the bug]
    #[arg(long, value_enum)]
    scheduler: Option<Scheduler>,
    /// Length of the fault phase, in milliseconds of simulated time
    #[arg(long, default_value_t = 20_000)]
    ms: u64,
    /// Read the faults from this file, in the format of `--print-schedule`
    #[arg(long)]
    schedule: Option<PathBuf>,
    /// Print faults, leases, restarts and the ATMs' logs to stderr
    #[arg(long)]
    verbose: bool,
}

impl Options {
    fn plan(&self, bug: Option<Bug>) -> Result<Plan> {
        let cluster = self.cluster.or(bug.map(Cluster::exposing));
        Ok(Plan {
            seed: self.seed,
            cluster: cluster.unwrap_or_default(),
            scheduler: self.scheduler.unwrap_or(Scheduler::choose(self.seed, bug)),
            faults_ms: self.ms,
            target: bug,
            schedule: self.schedule.as_deref().map(read_schedule).transpose()?,
            verbose: self.verbose,
        })
    }
}

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let passed = match Args::parse() {
        Args::Run {
            options,
            bug,
            print_schedule: true,
            ..
        } => print_schedule(&options, bug),
        Args::Run {
            seeds: 1,
            control,
            options,
            bug,
            ..
        } => run_seed(&options, bug, control),
        Args::Run {
            seeds,
            options,
            bug,
            ..
        } => run_seeds(&options, seeds, bug),
        Args::Bugs {
            bugs,
            seeds,
            options,
        } => test_bugs(&options, seeds, bugs),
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

fn print_schedule(options: &Options, bug: Option<Bug>) -> Result<bool> {
    let schedule = options.plan(bug)?.schedule();
    println!("{}", serde_json::to_string_pretty(&schedule)?);
    Ok(true)
}

/// Runs one seed in this process and prints its summary as JSON. Returns whether it passed.
fn run_seed(options: &Options, bug: Option<Bug>, control: bool) -> Result<bool> {
    if let Some(bug) = bug.filter(|_| !control) {
        plant(bug)?;
    }
    let plan = options.plan(bug)?;
    if plan.verbose {
        tracing_subscriber::fmt()
            .with_env_filter("info,openraft=error")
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

/// Runs seeds until one fails. Returns whether all passed.
fn run_seeds(options: &Options, seeds: u64, bug: Option<Bug>) -> Result<bool> {
    for seed in options.seed..options.seed.saturating_add(seeds) {
        let mut command = seed_command(options, seed, bug)?;
        if !command.status()?.success() {
            let args: Vec<_> = command
                .get_args()
                .map(|arg| arg.to_string_lossy())
                .collect();
            eprintln!("to reproduce: sim {} --verbose", args.join(" "));
            return Ok(false);
        }
    }
    Ok(true)
}

/// Prints one line per bug. Returns whether a checker detected each of them.
fn test_bugs(options: &Options, seeds: u64, mut bugs: Vec<Bug>) -> Result<bool> {
    if bugs.is_empty() {
        bugs.extend(
            Bug::ALL
                .into_iter()
                .filter(|bug| !TESTED_ELSEWHERE.contains(bug)),
        );
    }
    let mut all_detected = true;
    for bug in bugs {
        let started = Instant::now();
        let outcome = match first_violation(options, seeds, bug)? {
            Some(violation) => format!("detected by {violation}"),
            None => {
                all_detected = false;
                format!("SURVIVED {seeds} seeds")
            }
        };
        println!(
            "{bug:26} {:5.1} s  {outcome}",
            started.elapsed().as_secs_f64()
        );
    }
    Ok(all_detected)
}

/// Runs seeds with `bug` planted, and describes the first violation. Fails if that seed violates a
/// promise without the bug, too.
fn first_violation(options: &Options, seeds: u64, bug: Bug) -> Result<Option<String>> {
    for seed in options.seed..options.seed.saturating_add(seeds) {
        let output = seed_command(options, seed, Some(bug))?
            .stderr(Stdio::inherit())
            .output()?;
        let summary: Value = serde_json::from_slice(&output.stdout)
            .map_err(|_| format!("seed {seed} printed no summary ({})", output.status))?;
        let violation = &summary["violations"][0];
        if let Some(checker) = violation["checker"].as_str() {
            let control = seed_command(options, seed, Some(bug))?
                .arg("--control")
                .output()?;
            if !control.status.success() {
                let ms = options.ms;
                let command = format!("sim run --seed {seed} --ms {ms} --bug {bug} --control");
                return Err(format!("a run fails without any planted bug: {command}").into());
            }
            let message = violation["message"].as_str().unwrap_or_default();
            return Ok(Some(format!("seed {seed}: {checker}: {message}")));
        }
    }
    Ok(None)
}

/// Returns the command that runs one seed in a new process.
fn seed_command(options: &Options, seed: u64, bug: Option<Bug>) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([
        "run",
        "--seed",
        &seed.to_string(),
        "--ms",
        &options.ms.to_string(),
    ]);
    if let Some(cluster) = options.cluster.and_then(|it| it.to_possible_value()) {
        command.args(["--cluster", cluster.get_name()]);
    }
    if let Some(scheduler) = options.scheduler.and_then(|it| it.to_possible_value()) {
        command.args(["--scheduler", scheduler.get_name()]);
    }
    if let Some(schedule) = &options.schedule {
        command.arg("--schedule").arg(schedule);
    }
    if options.verbose {
        command.arg("--verbose");
    }
    if let Some(bug) = bug {
        command.args(["--bug", bug.name()]);
    }
    Ok(command)
}

#[cfg(feature = "planted")]
fn plant(bug: Bug) -> Result<()> {
    model::planted::plant(Some(bug));
    Ok(())
}

#[cfg(not(feature = "planted"))]
fn plant(bug: Bug) -> Result<()> {
    Err(format!("cannot plant {bug}: this build lacks the planted bugs; run `make planted`").into())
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
