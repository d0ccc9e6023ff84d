//! Prints the result of a run.

use std::error::Error;
use std::process::ExitCode;

use chaos_tests::lab::with_causes;
use chaos_tests::run::{Judgement, RunError};
use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Json,
}

/// Prints the result. Returns 0 if all checks passed, and 1 if one failed or the run could not be
/// checked.
pub(crate) fn end(outcome: Result<Judgement, RunError>, output: Output) -> ExitCode {
    let print = |judgement: Judgement| {
        match output {
            Output::Table => print!("{judgement}"),
            Output::Json => println!("{}", judgement.json()),
        }
        judgement.passed()
    };
    conclude(outcome.map(print).map_err(Box::from))
}

/// Returns exit code 0 for `Ok(true)` and 1 otherwise. Prints the error, if any.
pub(crate) fn conclude(passed: Result<bool, Box<dyn Error>>) -> ExitCode {
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {}", with_causes(&*error));
            ExitCode::FAILURE
        }
    }
}

/// Prints `error`, and returns the exit code for wrong usage.
pub(crate) fn wrong_usage(error: &dyn Error) -> ExitCode {
    eprintln!("error: {}", with_causes(error));
    ExitCode::from(2)
}
