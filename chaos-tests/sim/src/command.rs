//! The command line: `sim run`, `sim hunt`.
//!
//! Each seed is played in a process of its own: only the first run of a process depends on nothing but its seed.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

use clap::{Parser, Subcommand};
use model::planted::Bug;
use serde::{Deserialize, Serialize};

use crate::entropy::seeded;
use crate::judge::PANIC;
use crate::run::schedule as schedule_of;
use crate::{Plan, Schedule, Violation, run};

/// The real node library in a simulation; everything comes from a seed.
#[derive(Parser)]
#[command(name = "sim")]
struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// Runs seeds until one breaks a promise. Exit code 1: one did.
    Run {
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How many, one after the other.
        #[arg(long, default_value_t = 1)]
        seeds: u64,
        #[command(flatten)]
        how: How,
        /// Writes the faults of the seed to stdout and ends.
        #[arg(long)]
        print_schedule: bool,
    },
    /// Plants a bug and runs seeds until a checker finds it; prints one line of JSON. Exit code 1: not found.
    Hunt {
        /// Which.
        bug: Bug,
        /// How many seeds at most.
        seeds: u64,
        /// The first one.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How long faults go on, in milliseconds of simulated time.
        #[arg(long, default_value_t = 20_000)]
        ms: u64,
    },
}

/// What is the same of all seeds of a call.
#[derive(clap::Args, Clone)]
struct How {
    /// How long faults go on, in milliseconds of simulated time.
    #[arg(long, default_value_t = 20_000)]
    ms: u64,
    /// Takes the faults from this file instead of the seed (JSON, as `--print-schedule` writes it).
    #[arg(long)]
    schedule: Option<PathBuf>,
    /// Says on stderr what happens.
    #[arg(long)]
    verbose: bool,
    /// Plants a bug first.
    #[arg(long)]
    bug: Option<Bug>,
}

/// What a hunt found.
#[derive(Serialize)]
struct Catch {
    bug: &'static str,
    rung: u8,
    found: bool,
    seed: Option<u64>,
    seeds: u64,
    seconds: f64,
    checker: Option<String>,
    what: Option<String>,
}

/// What is read of the line that a run prints.
#[derive(Deserialize)]
struct Played {
    violations: Vec<Found>,
}

#[derive(Deserialize)]
struct Found {
    checker: String,
    what: String,
}

/// Runs what the command line says.
pub fn main() -> ExitCode {
    let done = match Args::parse().what {
        What::Run {
            seed,
            how,
            print_schedule: true,
            ..
        } => print_schedule(seed, how.ms),
        What::Run {
            seed,
            seeds: 1,
            how,
            ..
        } => play(seed, &how),
        What::Run {
            seed, seeds, how, ..
        } => play_all(seed, seeds, &how),
        What::Hunt {
            bug,
            seeds,
            seed,
            ms,
        } => hunt(bug, seed, seeds, ms),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

fn print_schedule(seed: u64, ms: u64) -> Result<bool, String> {
    let text = serde_json::to_string_pretty(&schedule_of(seed, ms));
    println!("{}", text.map_err(|error| error.to_string())?);
    Ok(true)
}

/// Plays a seed in this process, and prints a line of JSON. Whether every promise held.
fn play(seed: u64, how: &How) -> Result<bool, String> {
    if let Some(bug) = how.bug {
        plant(bug)?;
    }
    let plan = Plan {
        seed,
        faults_ms: how.ms,
        schedule: how.schedule.as_deref().map(read_schedule).transpose()?,
        verbose: how.verbose,
    };
    on_panic(seed);
    let summary = seeded(seed, || run(&plan)).map_err(|error| error.to_string())?;
    println!("{}", line(&summary));
    Ok(summary.violations.is_empty())
}

/// Plays seeds until one breaks a promise. Whether none did.
fn play_all(first: u64, seeds: u64, how: &How) -> Result<bool, String> {
    for seed in first..first.saturating_add(seeds) {
        eprintln!("seed {seed}");
        let ended = again(seed, how)?.status();
        if !ended.map_err(|error| error.to_string())?.success() {
            eprintln!("again: sim run --seed {seed} --ms {} --verbose", how.ms);
            return Ok(false);
        }
    }
    Ok(true)
}

/// Plays seeds with a bug until one breaks a promise, and prints a line of JSON. Whether one did.
fn hunt(bug: Bug, first: u64, seeds: u64, ms: u64) -> Result<bool, String> {
    let begun = Instant::now();
    let mut caught = Catch {
        bug: bug.name(),
        rung: 2,
        found: false,
        seed: None,
        seeds: 0,
        seconds: 0.0,
        checker: None,
        what: None,
    };
    let how = How {
        ms,
        schedule: None,
        verbose: false,
        bug: Some(bug),
    };
    for seed in first..first.saturating_add(seeds) {
        eprintln!("seed {seed}");
        let output = again(seed, &how)?.stderr(Stdio::inherit()).output();
        let output = output.map_err(|error| error.to_string())?.stdout;
        let played: Played = serde_json::from_slice(&output)
            .map_err(|error| format!("seed {seed} was not played to its end: {error}"))?;
        caught.seeds += 1;
        if let Some(found) = played.violations.into_iter().next() {
            caught.found = true;
            caught.seed = Some(seed);
            caught.checker = Some(found.checker);
            caught.what = Some(found.what);
            break;
        }
    }
    caught.seconds = begun.elapsed().as_secs_f64();
    println!("{}", line(&caught));
    Ok(caught.found)
}

/// This program, to play one seed.
fn again(seed: u64, how: &How) -> Result<Command, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut again = Command::new(program);
    again.args([
        "run",
        "--seed",
        &seed.to_string(),
        "--ms",
        &how.ms.to_string(),
    ]);
    if let Some(schedule) = &how.schedule {
        again.arg("--schedule").arg(schedule);
    }
    if how.verbose {
        again.arg("--verbose");
    }
    if let Some(bug) = how.bug {
        again.args(["--bug", bug.name()]);
    }
    Ok(again)
}

#[cfg(feature = "planted")]
fn plant(bug: Bug) -> Result<(), String> {
    model::planted::plant(Some(bug));
    Ok(())
}

#[cfg(not(feature = "planted"))]
fn plant(bug: Bug) -> Result<(), String> {
    Err(format!(
        "this program is without {bug}; make hunters builds examples/sim-planted, which has it"
    ))
}

/// A panic in a host's task is a finding like any other. Tearing the simulation down in the middle of a step would panic
/// again and abort, so the finding is told here, and the process ends.
fn on_panic(seed: u64) {
    std::panic::set_hook(Box::new(move |panic| {
        let place = panic.location().map(ToString::to_string);
        let said = panic.payload_as_str().unwrap_or("no message");
        let violation = Violation {
            checker: PANIC,
            at_ms: 0,
            what: format!("{said} at {}", place.unwrap_or_default()),
        };
        println!(
            "{}",
            serde_json::json!({"seed": seed, "violations": [violation]})
        );
        std::process::exit(1);
    }));
}

fn read_schedule(path: &Path) -> Result<Schedule, String> {
    let text =
        std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
    serde_json::from_str(&text).map_err(|error| format!("{}: {error}", path.display()))
}

fn line(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_else(|error| error.to_string())
}
