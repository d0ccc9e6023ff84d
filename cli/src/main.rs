//! `atmctl`, the command-line client for a cluster of ATMs.
//!
//! Results go to stdout and everything else to stderr. [`error`] defines the exit codes. `atmctl`
//! validates configuration files locally, but leaves all other decisions to the cluster.

mod args;
mod client;
mod commands;
mod endpoint;
mod error;
mod hosts;
mod offline;
mod output;
mod paged;
mod table;

use std::process::ExitCode;

use crate::args::Cli;
use crate::error::CliError;

fn main() -> ExitCode {
    match try_main(&args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

fn try_main(args: &Cli) -> Result<(), CliError> {
    // The worker answers the daemon's keepalive pings while this thread waits for a pager.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(CliError::Runtime)?;
    let outcome = runtime.block_on(commands::run(args));
    // Do not wait for a thread that is stuck in a DNS lookup.
    runtime.shutdown_background();
    outcome
}
