//! `chaos run` and `chaos soak`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use chaos_tests::clock::realtime_ns;
use chaos_tests::nemesis::Schedule;
use chaos_tests::run::{
    Faults, Interrupt, Judgement, Options, RunError, USAGE_PICTURE_FILE, run, soak,
};

use super::lasting::{self, Series};
use super::output::{self, Output};
use super::privileges;

/// Options of `chaos run`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// How long to cause faults: 30s, 10m, 8h
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = time)]
    time: Duration,
    /// The random seed for faults and clients [default: a new one]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Names of faults, or whole families (process, network, host, operation, disk, power,
    /// resource, clock), separated by commas; or `mixed`
    #[arg(long, value_name = "FAULTS", default_value = "mixed")]
    faults: Faults,
    /// Test this clusterserver.conf, with stand-ins for its servers. Faults are then injected one
    /// at a time, and each stays in place while clients probe the cluster; `chaos matrix --help`
    /// lists their names
    #[arg(long, value_name = "FILE", conflicts_with_all = ["atms", "routed"])]
    conf: Option<PathBuf>,
    #[command(flatten)]
    setting: Setting,
}

/// Options of `chaos soak`.
#[derive(clap::Args)]
pub(crate) struct SoakArgs {
    /// How long to run: 20m, 8h. Tables and logs take some minutes to fill, and count as growth in
    /// a shorter run
    #[arg(long, value_name = "TIME", default_value = "2h", value_parser = time)]
    time: Duration,
    /// The daemon to test [default: the one beside this program]
    #[arg(long, value_name = "FILE")]
    atmd: Option<PathBuf>,
    #[command(flatten)]
    setting: Setting,
}

/// Options shared by `run`, `soak` and `replay`.
#[derive(clap::Args)]
pub(crate) struct Setting {
    /// Number of ATMs; with two, the lab adds a tie-breaker and injects one fault at a time
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=7))]
    atms: u8,
    /// Let all ATMs forward, behind a router with ECMP and BFD; needs BIRD and three ATMs or more
    #[arg(long)]
    routed: bool,
    /// Directory of the report [default: target/chaos/COMMAND-SEED]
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
    if let Some(file) = &args.conf {
        return run_conf(args, file, seed);
    }
    let atms = usize::from(args.setting.atms);
    match args
        .faults
        .schedule(seed, atms, args.setting.routed, args.time)
    {
        Ok(schedule) => args.setting.run(&schedule, "run"),
        Err(error) => output::wrong_usage(&error),
    }
}

pub(crate) fn main_soak(args: &SoakArgs) -> ExitCode {
    if let Err(code) = privileges::settle() {
        return code;
    }
    let seed = realtime_ns();
    args.setting.judge("soak", seed, |mut options, interrupt| {
        if let Some(atmd) = &args.atmd {
            let atmd = atmd.canonicalize().map_err(RunError::file("find", atmd))?;
            options.daemon = Some((atmd, Vec::new()));
        }
        let plots = options.report.join(USAGE_PICTURE_FILE);
        let seconds = args.time.as_secs();
        eprintln!(
            "a fault each minute for {seconds} s; the plots will be in {}",
            plots.display()
        );
        soak(&options, seed, args.time, interrupt)
    })
}

fn run_conf(args: &Args, file: &Path, seed: u64) -> ExitCode {
    let shape = lasting::read_shape(file);
    let chosen = shape.and_then(|shape| Ok((lasting::select_rows(&shape, &args.faults)?, shape)));
    let (rows, shape) = match chosen {
        Ok(chosen) => chosen,
        Err(error) => return output::wrong_usage(&*error),
    };
    let series = Series {
        shape: &shape,
        rows,
        seed,
        time: args.time,
        report: &args.setting.report("run", seed),
    };
    output::conclude(series.run(args.setting.output))
}

impl Setting {
    fn report(&self, what: &str, seed: u64) -> PathBuf {
        let usual = || PathBuf::from(format!("target/chaos/{what}-{seed}"));
        self.report.clone().unwrap_or_else(usual)
    }

    /// Runs `schedule` and checks the history. `what` is the prefix of the report's name.
    pub(crate) fn run(&self, schedule: &Schedule, what: &str) -> ExitCode {
        self.judge(what, schedule.seed, |options, interrupt| {
            eprintln!(
                "{} faults in {} s; the report will be in {}",
                schedule.faults().len(),
                schedule.length_ms / 1000,
                options.report.display()
            );
            run(&options, schedule, interrupt)
        })
    }

    /// Calls `play` with the options of the run, and prints its result.
    fn judge(
        &self,
        what: &str,
        seed: u64,
        play: impl FnOnce(Options, &Interrupt) -> Result<Judgement, RunError>,
    ) -> ExitCode {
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
        let options = Options {
            atms: usize::from(self.atms),
            routed: self.routed,
            report: self.report(what, seed),
            daemon: None,
        };
        output::end(play(options, &interrupt), self.output)
    }
}

/// Parses a duration such as `30s`, `10m` or `8h`.
pub(crate) fn time(text: &str) -> Result<Duration, String> {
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
