//! A test-only daemon with one planted bug, selected by the environment variable `ATM_PLANTED` (see
//! `model::planted` for the names). The value `next-version` instead simulates the next release,
//! which reads one more format level.
//!
//! This is a Cargo example so that it is never installed. It requires the `planted` feature.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use model::planted::{self, Bug};
use node::{App, Failure, Linux, Settings};

/// The exit code for an invalid command line, the same as clap's.
const USAGE: u8 = 2;

#[derive(Debug, Parser)]
struct Args {
    /// The settings of this host
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let wanted = std::env::var("ATM_PLANTED").unwrap_or_default();
    if wanted == "next-version" {
        planted::become_next_version();
    } else {
        match wanted.parse::<Bug>() {
            Ok(bug) => {
                eprintln!("atmd-planted: with the bug {bug}");
                planted::plant(Some(bug));
            }
            Err(error) => {
                eprintln!("atmd-planted: the environment variable ATM_PLANTED: {error}");
                return ExitCode::from(USAGE);
            }
        }
    }
    ExitCode::from(node::run_process(|| run(&args)))
}

fn run(args: &Args) -> Result<(), Failure> {
    let settings = Settings::load(&args.config)?;
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::runtime)?;
    runtime.block_on(async {
        node::init_telemetry(&settings);
        let stop = node::stop_signals()?;
        App::start(settings, Arc::new(Linux)).await?.run(stop).await
    })
}
