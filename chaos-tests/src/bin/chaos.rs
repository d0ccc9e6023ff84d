//! `chaos`: injects faults into a cluster in a lab of network namespaces, and checks that its
//! promises hold.

#[path = "chaos/bugs.rs"]
mod bugs;
#[path = "chaos/check.rs"]
mod check;
#[path = "chaos/lasting.rs"]
mod lasting;
#[path = "chaos/matrix.rs"]
mod matrix;
#[path = "chaos/output.rs"]
mod output;
#[path = "chaos/privileges.rs"]
mod privileges;
#[path = "chaos/replay.rs"]
mod replay;
#[path = "chaos/run.rs"]
mod run;
#[path = "chaos/steady.rs"]
mod steady;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Inject faults into clusters, and check that their promises hold.
#[derive(Parser)]
#[command(name = "chaos", version, after_help = EXIT_CODES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "\
Exit codes:
   0  every promise was kept; for `bugs`: every bug was found; for `matrix`: ATM failed in
      exactly the cells that are listed as known failures; for `steady`: nothing moved
   1  not so, or nothing could be judged
   2  wrong usage, or a configuration that no lab can run
  69  this machine cannot build a lab";

#[derive(Subcommand)]
enum Command {
    /// Run real daemons in a lab, inject faults, and check the results.
    Run(run::Args),
    /// Test each lasting fault beside keepalived, or each planned operation, in each cluster shape.
    Matrix(matrix::Args),
    /// Check that no address moves while every CPU is busy and every link loses 1 % of the frames.
    Steady(steady::Args),
    /// Run for hours with a fault each minute, and check that memory, descriptors, disk space and
    /// outages stay level.
    Soak(run::SoakArgs),
    /// Repeat the faults of an earlier run.
    Replay(replay::Args),
    /// Check the results of an earlier run again.
    Check(check::Args),
    /// Check that the lab detects each planted bug. `make bugs LAB=1` builds what this needs.
    Bugs(bugs::Args),
}

fn main() -> ExitCode {
    match Arguments::parse().command {
        Command::Run(args) => run::main(&args),
        Command::Matrix(args) => matrix::main(&args),
        Command::Steady(args) => steady::main(&args),
        Command::Soak(args) => run::main_soak(&args),
        Command::Replay(args) => replay::main(&args),
        Command::Check(args) => check::main(&args),
        Command::Bugs(args) => bugs::main(&args),
    }
}
