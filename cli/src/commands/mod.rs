//! The commands: each asks, and shows the answer as a table or as JSON.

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
mod order;
mod pki;
mod report;
mod server;
mod status;
mod top;
mod trace;

use proto::admin::v1;

use crate::args::{Args, Command};
use crate::failure::Failure;

/// Runs the command of `args`.
pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let global = &args.global;
    match &args.command {
        Command::Status { check: false } => status::run(global).await,
        Command::Status { check: true } => check::run(global).await,
        Command::Wait { state, time } => check::wait(global, *state, *time).await,
        Command::Connections { filter, local } => connections::run(global, filter, *local).await,
        Command::Failover { to, epoch, why } => {
            let request = v1::FailoverRequest {
                to: to.clone().unwrap_or_default(),
                epoch: epoch.unwrap_or_default(),
                comment: why.comment(),
            };
            failover::run(global, &request).await
        }
        Command::Atm(command) => atm::run(global, command).await,
        Command::Server(command) => server::run(global, command).await,
        Command::Client(command) => clients::run(global, command).await,
        Command::Config(command) => config::run(global, command).await,
        Command::Counters(filter) => counters::run(global, filter).await,
        Command::Trace(arguments) => trace::run(global, arguments).await,
        Command::Console => console::run(global).await,
        Command::Top => top::run(global).await,
        Command::Report { file } => report::run(global, file).await,
        Command::Digest => digest::run(global).await,
        Command::Events(arguments) => events::run(global, arguments).await,
        Command::Explain(arguments) => explain::run(global, arguments),
        Command::Pki(command) => pki::run(global, command).await,
        Command::Version => local::version(global),
        Command::Completions { shell } => local::completions(*shell),
    }
}
