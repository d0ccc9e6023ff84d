//! Failover of this product beside keepalived, conntrackd and ucarp: the same lab, the same faults, the
//! same client.
//!
//! Trials are written down as they come, and what is there is not measured again: an interrupted
//! campaign goes on. The page says what was measured, and for whom.

mod chart;
mod contender;
mod ear;
mod echo;
mod page;
mod pair;
mod rig;
mod setup;
mod trial;

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::ValueEnum as _;
use rand::prelude::*;
use rand_pcg::Pcg64;

pub use contender::{CONTENDERS, Contender, Strike};
pub use trial::{Talk, Trial};

use crate::clock::realtime_ns;
use crate::cluster::ClusterError;
use crate::lab::LabError;
use rig::{Rig, unavailable};

/// Results in the directory of a campaign, one JSON object a line.
pub const TRIALS_FILE: &str = "trials.jsonl";

/// How often one trial is tried before it counts as failed.
const ATTEMPTS_MAX: usize = 3;

/// What shall be measured, and where the results go.
#[derive(Clone, Debug, clap::Args)]
pub struct BenchArgs {
    /// Trials of each router under each fault; 0: only tell what is there
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub trials: usize,
    /// Only these routers, separated by commas
    #[arg(long, value_parser = Contender::named, value_delimiter = ',')]
    pub contenders: Vec<&'static Contender>,
    /// Only these faults, separated by commas
    #[arg(long, value_enum, value_delimiter = ',')]
    pub faults: Vec<Strike>,
    /// Directory of the results; trials that are there already are not repeated
    #[arg(long, value_name = "DIR", default_value = "target/bench-failover")]
    pub dir: PathBuf,
    /// Write FAILOVER.md and failover.svg into this directory
    #[arg(long, value_name = "DIR", num_args = 0..=1, default_missing_value = "docs")]
    pub write_docs: Option<PathBuf>,
}

/// What keeps a campaign, or one trial of it, from being measured.
#[derive(Debug, thiserror::Error)]
pub enum PeersError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("{0}")]
    Void(String),
    #[error("cannot {what} {}: {source}", path.display())]
    File {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl From<LabError> for PeersError {
    fn from(error: LabError) -> Self {
        Self::Cluster(error.into())
    }
}

fn file(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PeersError {
    let path = path.to_owned();
    move |source| PeersError::File { what, path, source }
}

/// Measures what is missing, prints the tables, writes the files. Exit code 0 if every wanted trial was
/// measured, 1 if not. Goals that were missed are printed and change nothing.
///
/// Whatever the machine does meanwhile meets everybody alike: round after round each router has its turn, with all
/// faults in one lab, in an order left to chance.
pub fn run(args: &BenchArgs) -> Result<ExitCode, PeersError> {
    let path = args.dir.join(TRIALS_FILE);
    fs::create_dir_all(&args.dir).map_err(file("create", &args.dir))?;
    let mut trials = read(&path)?;
    let mut rng = Pcg64::seed_from_u64(realtime_ns());
    let mut contenders = or_all(&args.contenders, CONTENDERS.iter().collect());
    let mut skipped = String::new();
    contenders.retain(|contender| {
        let reason = unavailable(contender);
        if let Some(reason) = &reason {
            println!("skipped: {}: {reason}", contender.name);
            skipped += &format!("\nNot measured: {} ({reason}).\n", contender.label);
        }
        reason.is_none()
    });
    let mut failed = 0;
    for round in 0..args.trials {
        contenders.shuffle(&mut rng);
        for contender in &contenders {
            let mut strikes = or_all(&args.faults, Strike::value_variants().to_vec());
            strikes.retain(|strike| {
                let same = |trial: &&Trial| {
                    (trial.contender.as_str(), trial.strike) == (contender.name, *strike)
                };
                trials.iter().filter(same).count() <= round
            });
            strikes.shuffle(&mut rng);
            let mut rig = None;
            for strike in strikes {
                match measure(&mut rig, contender, strike, &mut rng) {
                    Some(trial) => {
                        add(&path, &trial)?;
                        trials.push(trial);
                    }
                    None => failed += 1,
                }
            }
        }
    }
    println!("\n{}", page::tables(&trials));
    if let Some(docs) = &args.write_docs {
        let page = page::page(&trials, &machine(&trials), &skipped);
        for (name, text) in [
            ("failover.svg", chart::draw(&trials)),
            ("FAILOVER.md", page),
        ] {
            let path = docs.join(name);
            fs::write(&path, text).map_err(file("write", &path))?;
            println!("written: {}", path.display());
        }
    }
    if failed > 0 {
        println!("{failed} trials could not be measured");
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// One trial in the rig of the one before, if there is one. What goes wrong is said and tried again.
fn measure(
    rig: &mut Option<Rig>,
    contender: &'static Contender,
    strike: Strike,
    rng: &mut Pcg64,
) -> Option<Trial> {
    for void in 0..ATTEMPTS_MAX {
        let delay = Duration::from_micros(rng.random_range(0..contender.beat_ms * 1000));
        let mut victim = None;
        let trial = match rig.take().map_or_else(|| Rig::start(contender), Ok) {
            Ok(ready) => {
                let trial = trial::run(&ready, contender, strike, delay, &mut victim);
                let healed = victim.map_or(Ok(()), |victim| ready.heal(&victim));
                match healed {
                    Ok(()) => *rig = Some(ready),
                    // The next trial has a new one.
                    Err(error) => println!("{}: cannot be mended: {error}", contender.name),
                }
                trial
            }
            Err(error) => Err(error),
        };
        match trial {
            Ok(trial) => {
                let voices = if trial.split_brain_ns > 0 {
                    ", two voices"
                } else {
                    ""
                };
                let outage = trial.outage_ns / 1_000_000;
                println!("{} {strike:?}: outage {outage} ms{voices}", contender.name);
                return Some(Trial { void, ..trial });
            }
            Err(error) => println!("{} {strike:?}: {error}", contender.name),
        }
    }
    None
}

fn or_all<T: Clone>(given: &[T], all: Vec<T>) -> Vec<T> {
    if given.is_empty() {
        all
    } else {
        given.to_vec()
    }
}

/// The trials of earlier runs. A torn last line, left by an interruption, is none.
fn read(path: &Path) -> Result<Vec<Trial>, PeersError> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text.map_err(file("read", path))?,
    };
    let trials = text.lines().map(serde_json::from_str);
    Ok(trials.filter_map(Result::ok).collect())
}

fn add(path: &Path, trial: &Trial) -> Result<(), PeersError> {
    let line = serde_json::to_string(trial).map_err(|error| file("write", path)(error.into()))?;
    let open = OpenOptions::new().create(true).append(true).open(path);
    // A line of its own, whatever an interruption has left before it.
    open.and_then(|mut file| file.write_all(format!("\n{line}").as_bytes()))
        .map_err(file("write", path))
}

/// Kernel, processors and the versions of the other routers, for whoever reads the results later; and how much went wrong.
fn machine(trials: &[Trial]) -> String {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let processors = std::thread::available_parallelism().map_or(0, usize::from);
    let packages: BTreeSet<&str> = CONTENDERS
        .iter()
        .flat_map(Contender::programs)
        .copied()
        .collect();
    // As the package manager knows them; elsewhere than on Debian nobody is asked.
    let asked = Command::new("dpkg-query")
        .args(["-W", "-f", "${Package} ${Version}, "])
        .args(packages)
        .output();
    let versions = asked.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    let void: usize = trials.iter().map(|trial| trial.void).sum();
    format!(
        "Linux {}, {processors} processors. The others: {}. {void} attempts proved nothing and were repeated",
        kernel.trim(),
        versions.unwrap_or_default().trim_end_matches(", ")
    )
}
