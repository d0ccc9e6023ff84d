//! `chaos run`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use chaos_tests::clock::realtime_ns;
use chaos_tests::nemesis::Schedule;
use chaos_tests::run::{Faults, Interrupt, Options, run};

use super::output::{self, Output};
use super::privileges;

/// Options of `chaos run`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// How long to cause faults: 30s, 10m, 8h
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = time)]
    time: Duration,
    /// The seed of faults and clients [default: a new one]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Names of faults, or whole families (process, network, host, operation, disk, power,
    /// resource, clock), separated by commas; or `mixed`
    #[arg(long, value_name = "FAULTS", default_value = "mixed")]
    faults: Faults,
    #[command(flatten)]
    setting: Setting,
}

/// Options shared by `run` and `replay`.
#[derive(clap::Args)]
pub(crate) struct Setting {
    /// Number of ATMs; two get a tie-breaker, and one fault at a time
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=7))]
    atms: u8,
    /// Let all ATMs forward, behind a router with ECMP and BFD; needs BIRD and three ATMs or more
    #[arg(long)]
    routed: bool,
    /// Directory of the report [default: target/chaos/run-SEED, or replay-SEED]
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

pub(crate) fn main(args: &Args) -> ExitCode {
    if let Err(code) = privileges::settle() {
        return code;
    }
    let seed = args.seed.unwrap_or_else(realtime_ns);
    eprintln!("seed {seed}");
    let atms = usize::from(args.setting.atms);
    match args
        .faults
        .schedule(seed, atms, args.setting.routed, args.time)
    {
        Ok(schedule) => args.setting.run(&schedule, "run"),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

impl Setting {
    /// Runs `schedule` and checks the history. `what` is the prefix of the report's name.
    pub(crate) fn run(&self, schedule: &Schedule, what: &str) -> ExitCode {
        if self.routed && self.atms < 3 {
            eprintln!("error: --routed needs at least three ATMs: a tie-breaker needs an Ethernet");
            return ExitCode::from(2);
        }
        let interrupt = match Interrupt::listen() {
            Ok(interrupt) => interrupt,
            Err(error) => {
                eprintln!("error: cannot listen for Ctrl-C: {error}");
                return ExitCode::FAILURE;
            }
        };
        let usual = || PathBuf::from(format!("target/chaos/{what}-{}", schedule.seed));
        let options = Options {
            atms: usize::from(self.atms),
            routed: self.routed,
            report: self.report.clone().unwrap_or_else(usual),
            daemon: None,
        };
        eprintln!(
            "{} faults in {} s; the report will be in {}",
            schedule.faults().len(),
            schedule.length_ms / 1000,
            options.report.display()
        );
        output::end(run(&options, schedule, &interrupt), self.output)
    }
}

/// Reads `30s`, `10m`, `8h`.
fn time(text: &str) -> Result<Duration, String> {
    /// One week.
    const SECONDS_MAX: u64 = 7 * 24 * 3600;
    let wrong = || format!("{text:?} is not a duration such as 30s, 10m or 8h");
    let unit = text.chars().next_back().ok_or_else(wrong)?;
    let seconds = match unit {
        's' => 1,
        'm' => 60,
        'h' => 3600,
        _ => return Err(wrong()),
    };
    let number = text.strip_suffix(unit).ok_or_else(wrong)?;
    let number: u64 = number.parse().map_err(|_| wrong())?;
    number
        .checked_mul(seconds)
        .filter(|seconds| (1..=SECONDS_MAX).contains(seconds))
        .map(Duration::from_secs)
        .ok_or_else(wrong)
}
