//! The subcommands. Most call the API and print the response as a table or as JSON.

mod admin_state;
mod atm;
mod check;
mod clients;
mod config;
mod connections;
mod console;
mod counters;
mod digest;
mod events;
mod explain;
mod failover;
mod import;
mod local;
mod pki;
mod report;
mod server;
mod shares;
mod status;
mod top;
mod trace;

use proto::admin::v1;

use crate::args::{Cli, CliCommand};
use crate::error::CliError;

pub(crate) async fn run(args: &Cli) -> Result<(), CliError> {
    let global = &args.global;
    match &args.command {
        CliCommand::Status { check: false } => status::run(global).await,
        CliCommand::Status { check: true } => check::run(global).await,
        CliCommand::Wait { state, time } => check::wait(global, *state, *time).await,
        CliCommand::Connections { filter, local } => connections::run(global, filter, *local).await,
        CliCommand::Failover { to, epoch, comment } => {
            let request = v1::FailoverRequest {
                to: to.clone().unwrap_or_default(),
                epoch: epoch.unwrap_or_default(),
                comment: comment.text(),
            };
            failover::run(global, &request).await
        }
        CliCommand::Atm(command) => atm::run(global, command).await,
        CliCommand::Server(command) => server::run(global, command).await,
        CliCommand::Client(command) => clients::run(global, command).await,
        CliCommand::Config(command) => config::run(global, command).await,
        CliCommand::Counters(filter) => counters::run(global, filter).await,
        CliCommand::Trace(arguments) => trace::run(global, arguments).await,
        CliCommand::Console => console::run(global).await,
        CliCommand::Top => top::run(global).await,
        CliCommand::Report { file } => report::run(global, file).await,
        CliCommand::Digest => digest::run(global).await,
        CliCommand::Events(arguments) => events::run(global, arguments).await,
        CliCommand::Explain(arguments) => explain::run(global, arguments),
        CliCommand::Pki(command) => pki::run(global, command).await,
        CliCommand::Version => local::version(global),
        CliCommand::Completions { shell } => local::completions(*shell),
    }
}
