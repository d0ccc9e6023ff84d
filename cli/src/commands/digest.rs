//! `atmctl digest`: prints the SHA-256 of one ATM's replicated state.

use proto::admin::v1;

use crate::args::{Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output::{self, printable};

pub(super) async fn run(global: &Global) -> Result<(), CliError> {
    let reply = client::read(global, async |mut admin| {
        Ok(admin
            .get_digest(v1::GetDigestRequest {})
            .await?
            .into_inner())
    });
    let digest = reply.await?;
    match global.output {
        Format::Json => output::print_json(&digest),
        Format::Table => output::print(&format!(
            "{} index {} sha256 {:x}\n",
            printable(&digest.atm),
            digest.applied_index,
            digest.sha256
        )),
    }
}
