//! `chaos`: tries to break the cluster's promises, in a lab of network namespaces, and judges what
//! it saw.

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

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Break clusters on purpose, and judge whether they keep their promises.
#[derive(Parser)]
#[command(name = "chaos", version, after_help = EXIT_CODES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "\
Exit codes:
   0  every promise was kept; for `bugs`: every bug was found; for `matrix`: ATM failed in
      exactly the cells that are listed as known failures
   1  not so, or nothing could be judged
   2  wrong usage, or a configuration that no lab can run
  69  this machine cannot build a lab";

#[derive(Subcommand)]
enum Command {
    /// Run real daemons in a lab, break them in every way, and judge what they did.
    Run(run::Args),
    /// Let each fault stay in each cluster shape, beside keepalived, and judge what clients get.
    Matrix(matrix::Args),
    /// Repeat the faults of an earlier run.
    Replay(replay::Args),
    /// Judge an earlier run again.
    Check(check::Args),
    /// Check that the lab detects each planted bug. `make bugs-e2e` builds what this needs.
    Bugs(bugs::Args),
}

fn main() -> ExitCode {
    match Arguments::parse().command {
        Command::Run(args) => run::main(&args),
        Command::Matrix(args) => matrix::main(&args),
        Command::Replay(args) => replay::main(&args),
        Command::Check(args) => check::main(&args),
        Command::Bugs(args) => bugs::main(&args),
    }
}
