//! `sim`: see [`sim`].

use std::process::ExitCode;

fn main() -> ExitCode {
    sim::command::main()
}
