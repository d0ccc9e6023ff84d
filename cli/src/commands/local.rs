//! `atmctl version`, which works without a cluster.

use crate::args::{Format, Global};
use crate::error::CliError;
use crate::output;

pub(super) fn version(global: &Global) -> Result<(), CliError> {
    let version = env!("CARGO_PKG_VERSION");
    match global.output {
        Format::Table => output::print(&format!("atmctl {version}\n")),
        Format::Json => output::print_json(&serde_json::json!({ "version": version })),
    }
}
