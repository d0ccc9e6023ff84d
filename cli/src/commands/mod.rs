//! The subcommands. Most call the API and print the response as a table or as JSON.

mod admin_state;
mod atm;
mod check;
mod clients;
mod completion;
mod config;
mod connection_log;
pub(crate) mod connections;
mod console;
mod counters;
mod digest;
pub(crate) mod drill;
mod events;
mod explain;
mod import;
mod local;
mod own_server;
pub(crate) mod parts;
mod pki;
mod report;
mod rotate;
mod server;
pub(crate) mod setup;
mod shares;
mod status;
mod switchover;
mod top;
mod trace;

use proto::admin::v1;

use crate::args::{Cli, CliCommand};
use crate::error::CliError;

pub(crate) async fn run(args: &Cli) -> Result<(), CliError> {
    let global = &args.global;
    match &args.command {
        CliCommand::Init(arguments) => setup::init(global, arguments).await,
        CliCommand::Join(arguments) => setup::join(global, arguments).await,
        CliCommand::Leave { force } => setup::leave(global, *force).await,
        CliCommand::Token(command) => setup::token(global, command).await,
        CliCommand::Status(arguments) if arguments.check => check::run(global).await,
        CliCommand::Status(arguments) => status::run(global, arguments).await,
        CliCommand::Wait { state, time } => check::wait(global, *state, *time).await,
        CliCommand::Connections(arguments) => connections::run(global, arguments).await,
        CliCommand::Switchover { to, epoch, comment } => {
            let request = v1::SwitchoverRequest {
                to: to.clone().unwrap_or_default(),
                epoch: epoch.unwrap_or_default(),
                comment: comment.text(),
            };
            switchover::run(global, &request).await
        }
        CliCommand::Drill(arguments) => drill::run(global, arguments).await,
        CliCommand::Atm(command) => atm::run(global, command).await,
        CliCommand::Server(command) => server::run(global, command).await,
        CliCommand::Client(command) => clients::run(global, command).await,
        CliCommand::Config(command) => config::run(global, command).await,
        CliCommand::Part(command) => parts::run(global, command).await,
        CliCommand::Counters(filter) => counters::run(global, filter).await,
        CliCommand::Trace(arguments) => trace::run(global, arguments).await,
        CliCommand::Console { token } => console::run(global, *token).await,
        CliCommand::Top => top::run(global).await,
        CliCommand::Report { file } => report::run(global, file).await,
        CliCommand::Digest => digest::run(global).await,
        CliCommand::Events(arguments) => events::run(global, arguments).await,
        CliCommand::Explain(arguments) => explain::run(global, arguments),
        CliCommand::Pki(command) => pki::run(global, command).await,
        CliCommand::Version => local::version(global),
        CliCommand::Completions { shell, names } => match shell {
            Some(shell) => completion::script(*shell),
            None => completion::names(names.as_deref().unwrap_or_default()).await,
        },
    }
}
