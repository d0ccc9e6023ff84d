//! Prints the result of a run.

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
    match outcome {
        Ok(judgement) => {
            match output {
                Output::Table => print!("{judgement}"),
                Output::Json => println!("{}", judgement.json()),
            }
            if judgement.passed() {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
        Err(error) => {
            eprintln!("error: {}", with_causes(&error));
            ExitCode::FAILURE
        }
    }
}
