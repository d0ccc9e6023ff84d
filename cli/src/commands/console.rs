//! `atmctl console`: prints a sign-in link for the web console, or a token for the JSON API.

use proto::admin::v1;

use crate::args::{Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output::{self, printable};

pub(super) async fn run(global: &Global, token: bool) -> Result<(), CliError> {
    let reply = client::read(global, async |mut admin| {
        admin.open_console(v1::OpenConsoleRequest { token }).await
    });
    let reply = reply.await?.into_inner();
    if global.output == Format::Json {
        return output::print_json(&reply);
    }
    if token {
        output::log(format_args!(
            "The token is valid for 12 hours at {}, or until that atmd restarts.",
            printable(&reply.link)
        ));
        return output::print(&format!("{}\n", printable(&reply.token)));
    }
    output::log(format_args!(
        "The link works once, within five minutes. If the browser warns about the certificate,\n\
         compare its SHA-256 fingerprint with {}.",
        printable(&reply.fingerprint)
    ));
    output::print(&format!("{}\n", printable(&reply.link)))
}
