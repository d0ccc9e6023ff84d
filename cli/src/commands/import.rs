//! `atmctl config import`: prints another load balancer's configuration as a `clusterserver.conf`.

use std::path::Path;

use crate::args::{Format, Global, Origin};
use crate::error::CliError;
use crate::output;

pub(super) fn run(global: &Global, from: Origin, file: &Path) -> Result<(), CliError> {
    let imported = match from {
        Origin::Keepalived => import::from_keepalived(file),
        Origin::Ipvsadm => import::from_ipvsadm(file),
    };
    let imported = imported.map_err(|error| CliError::Usage(error.to_string()))?;
    if global.output == Format::Json {
        return output::print_json(&serde_json::json!({
            "source": imported.source,
            "todo": imported.todo,
            "differences": imported.differences,
        }));
    }
    output::print(&imported.source)?;
    output::log(format_args!(
        "lines to complete (see TODO): {}; statements changed or left out (see the end): {}",
        imported.todo, imported.differences
    ));
    Ok(())
}
