//! `chaos check`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use chaos_tests::run;

use super::output::{self, Output};

/// Options of `chaos check`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The report directory of a run
    report: PathBuf,
    /// Start the picture at this time, in seconds as shown in the findings
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    from: Option<Duration>,
    /// End the picture at this time
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    to: Option<Duration>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

pub(crate) fn main(args: &Args) -> ExitCode {
    output::end(run::check(&args.report, (args.from, args.to)), args.output)
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text
        .parse()
        .map_err(|_| format!("{text:?} is not a number"))?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}
