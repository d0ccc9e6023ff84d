//! Benchmarks ATM against other load balancers, in a lab of network namespaces.
#![expect(
    clippy::unwrap_used,
    reason = "a benchmark that cannot measure has to end"
)]

mod ecmp;
mod failover;
mod performance;
mod report;
mod rig;

use std::process::ExitCode;

use chaos_tests::lab::{Privileges, available};
use clap::Parser;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// EX_UNAVAILABLE of sysexits(3).
const UNAVAILABLE: u8 = 69;

/// Measure ATM beside other load balancers
#[derive(Parser)]
enum Command {
    /// Measure forwarding beside nftables, HAProxy and IPVS (45 minutes)
    Performance(performance::Args),
    /// Measure failover beside keepalived and conntrackd (70 minutes)
    Failover(failover::Args),
    /// Measure lost connections behind ECMP beside nftables, and the life of routes (8 minutes)
    Ecmp(ecmp::Args),
}

fn main() -> ExitCode {
    let command = Command::parse();
    if available() != Ok(Privileges::Root) {
        eprintln!("error: the benchmark needs root");
        return ExitCode::from(UNAVAILABLE);
    }
    let result = match command {
        Command::Performance(args) => performance::run(&args),
        Command::Failover(args) => failover::run(&args),
        Command::Ecmp(args) => ecmp::run(&args),
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
