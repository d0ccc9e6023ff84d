//! `atmctl version` and `atmctl completions`, which work without a cluster.

use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::{Cli, Format, Global};
use crate::error::CliError;
use crate::output;

pub(super) fn version(global: &Global) -> Result<(), CliError> {
    let version = env!("CARGO_PKG_VERSION");
    match global.output {
        Format::Table => output::print(&format!("atmctl {version}\n")),
        Format::Json => output::print_json(&serde_json::json!({ "version": version })),
    }
}

pub(super) fn completions(shell: Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "atmctl", &mut script);
    output::print(&String::from_utf8_lossy(&script))
}
