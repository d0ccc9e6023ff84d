//! `atmctl console`: prints a sign-in link for the web console.

use proto::admin::v1;

use crate::args::{Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output::{self, printable};

pub(super) async fn run(global: &Global) -> Result<(), CliError> {
    let reply = client::read(global, async |mut admin| {
        admin.open_console(v1::OpenConsoleRequest {}).await
    });
    let reply = reply.await?.into_inner();
    if global.output == Format::Json {
        return output::print_json(&reply);
    }
    output::log(format_args!(
        "The link works once, within five minutes. The browser will warn about the certificate.\n\
         Its SHA-256 fingerprint is {}.",
        printable(&reply.fingerprint)
    ));
    output::print(&format!("{}\n", printable(&reply.link)))
}
