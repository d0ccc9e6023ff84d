//! `atmctl switchover`: switches over to another ATM.

use proto::admin::v1;

use crate::args::{Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output;

pub(super) async fn run(global: &Global, request: &v1::SwitchoverRequest) -> Result<(), CliError> {
    let reply = client::change(global, async |mut admin| {
        Ok(admin.switchover(request.clone()).await?.into_inner())
    });
    let done = reply.await?;
    match global.output {
        Format::Json => output::print_json(&done),
        Format::Table => {
            let (from, to) = (output::printable(&done.from), output::printable(&done.to));
            if from == to {
                return output::print(&format!("{to} is already active\n"));
            }
            output::print(&format!(
                "{from} switched over to {to} in {} ms\n",
                done.elapsed_ms
            ))
        }
    }
}
