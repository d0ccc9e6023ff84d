//! The same program with bugs that it can plant: an example, so that it never stands beside the sound one.

use std::process::ExitCode;

fn main() -> ExitCode {
    sim::command::main()
}
