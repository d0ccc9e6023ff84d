//! `atmctl config import`: prints another load balancer's configuration as a `clusterserver.conf`.

use std::path::PathBuf;

use crate::args::{Format, Global, Origin};
use crate::error::CliError;
use crate::output;

pub(super) fn run(global: &Global, from: Origin, files: &[PathBuf]) -> Result<(), CliError> {
    let origin = match from {
        Origin::Keepalived => import::Origin::Keepalived,
        Origin::Ldirectord => import::Origin::Ldirectord,
        Origin::Ipvsadm => import::Origin::Ipvsadm,
    };
    let imported = import::translate(origin, files);
    let imported = imported.map_err(|error| CliError::Usage(error.to_string()))?;
    if global.output == Format::Json {
        return output::print_json(&serde_json::json!({
            "source": imported.source,
            "todo": imported.todo,
            "gaps": imported.gaps,
            "differences": imported.differences,
        }));
    }
    output::print(&imported.source)?;
    output::log(format_args!(
        "TODO comments: {}; lines to complete: {}",
        imported.todo, imported.gaps
    ));
    Ok(())
}
