//! The arguments of the commands that make a new version of the configuration.

use std::time::Duration;

use clap::Args;
use conf::parse_word;

use super::Comment;

/// The options that all these commands share.
#[derive(Debug, Args)]
pub(crate) struct VersionOptions {
    /// Revert unless `atmctl config confirm` follows within this time, such as 60s
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) confirm_within: Option<Duration>,
    /// Report what would happen without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) comment: Comment,
}

#[derive(Debug, Default, Args)]
pub(crate) struct NewServer {
    /// The name of the new server
    #[arg(id = "new", value_name = "NAME", value_parser = parse_word)]
    pub(crate) name: String,
    /// Its address or host name [default: NAME]
    #[arg(value_name = "HOST", value_parser = parse_word)]
    pub(crate) host: Option<String>,
    /// Copy the pools, services, weights, method and options of this server [default: the last
    /// server of the pool]
    #[arg(long, value_name = "SERVER")]
    pub(crate) like: Option<String>,
    /// Add it to this pool; may be repeated [default: the only pool]
    #[arg(long = "pool", value_name = "NAME")]
    pub(crate) pools: Vec<String>,
    /// Offer this service; may be repeated
    #[arg(long = "service", value_name = "NAME[/WEIGHT]", value_parser = parse_word)]
    pub(crate) services: Vec<String>,
    /// The weight of its services, 0 to 65535
    #[arg(long, value_name = "N")]
    pub(crate) weight: Option<u16>,
    /// The forwarding method
    #[arg(long, value_parser = ["direct", "tunnel", "nat"])]
    pub(crate) method: Option<String>,
    /// With nat: the port on which the server listens
    #[arg(long, value_name = "PORT")]
    pub(crate) port: Option<u16>,
}
