//! `atmctl init`, `atmctl join`, `atmctl leave` and `atmctl token` (ADR-0038).

mod daemon;
mod firewall;
mod host;
mod init;
mod join;
mod leave;
mod token;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueHint};
use model::access::joining::HostRole;
use serde_json::json;

use crate::args::{Comment, Format, Global};
use crate::endpoint::Endpoint;
use crate::error::CliError;
use crate::output;
pub(super) use init::run as init;
pub(super) use join::run as join;
pub(super) use leave::run as leave;
pub(super) use token::run as token;

/// The default `--timeout` of each step that waits for the cluster.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The pause between two questions while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The options of both `init` and `join`.
#[derive(Debug, Args)]
struct HostArgs {
    /// A network interface that faces clients or servers; may be repeated [default: those whose
    /// networks fit]
    #[arg(long = "interface", value_name = "INTERFACE")]
    interfaces: Vec<String>,
    /// This host's name in the configuration [default: found by its addresses]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Only write the files, for a supervisor such as a container runtime to start atmd
    #[arg(long)]
    no_start: bool,
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The cluster's configuration [default: this host's clusterserver.conf, or else one with only
    /// this ATM]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,
    #[command(flatten)]
    host: HostArgs,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Any ATM of the cluster, except a witness
    #[arg(value_name = "HOST[:PORT]")]
    atm: Endpoint,
    /// The token from `atmctl init` or `atmctl token create`, which determines this host's role
    #[arg(long, value_name = "TOKEN", required_unless_present = "token_file")]
    token: Option<String>,
    /// Read the token from this file, or from stdin if it is -, so that `ps` does not show it
    #[arg(long, value_name = "FILE", conflicts_with = "token", value_hint = ValueHint::FilePath)]
    token_file: Option<PathBuf>,
    /// Make this host an ATM, with the CA's key, although it is listed only as a server
    #[arg(long)]
    promote: bool,
    #[command(flatten)]
    host: HostArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token, and print the command with which hosts join
    Create {
        /// The role of the hosts that join: atm, witness or server
        #[arg(long, value_name = "ROLE")]
        role: HostRole,
        /// How long the token is valid, from 1s to 365d
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = humantime::parse_duration, allow_hyphen_values = true)]
        ttl: Duration,
        /// Add servers that the configuration does not list to this pool, like its last server
        #[arg(long, value_name = "NAME")]
        pool: Option<String>,
        #[command(flatten)]
        comment: Comment,
    },
    /// List the valid tokens, without their secrets
    List,
    /// Revoke a token; the hosts that have joined with it keep their certificates
    Revoke {
        /// The token's ID, or the whole token
        id: String,
        #[command(flatten)]
        comment: Comment,
    },
}

/// Prints the result of `init` or `join` with `--no-start`.
fn report_not_started(global: &Global) -> Result<(), CliError> {
    match global.output {
        Format::Json => output::print_json(&json!({ "started": false })),
        Format::Table => output::print("This host is set up, and only atmd must be started.\n"),
    }
}

/// Reports a step on stderr.
fn progress(step: impl fmt::Display) {
    output::log(format_args!("{}", output::printable(&step.to_string())));
}
