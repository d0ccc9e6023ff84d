//! The command line. Doc comments on commands and options are the text of `--help`.

mod changes;
mod deployment;
mod help;

use std::ffi::OsString;
use std::net::IpAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand, ValueEnum, ValueHint};
use clap_complete::Shell;
use dataplane_core::MacAddr;
use dataplane_replay::OwnAddress;
use model::{BadPrefix, Prefix};
use trust::Role;

use crate::commands::connections::ConnectionsArgs;
use crate::commands::drill::DrillArgs;
use crate::commands::parts::PartCommand;
use crate::commands::setup::{InitArgs, JoinArgs, TokenCommand};
use crate::endpoint::Endpoint;
pub(crate) use changes::{NewServer, VersionOptions};
pub(crate) use deployment::{DrainOptions, OwnServerCommand, WaitOptions};
pub(crate) use help::parse;

/// Manage a cluster of ATMs.
#[derive(Debug, Parser)]
#[command(name = "atmctl", version, propagate_version = false, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

const EXIT_CODES: &str = "\
Exit codes, except of `status --check` and `config diff --exit-code`:
   0  done
   1  the cluster refused, the configuration is invalid, or a drill failed
   2  wrong usage, or a file cannot be read
  69  no ATM could be reached, or none could answer
  74  the result could not be written";

/// Options that apply to every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// The ATM to contact, by host or by local socket path; several, separated by commas, are tried
    /// in order
    #[arg(
        long = "endpoint",
        global = true,
        env = "ATMCTL_ENDPOINT",
        value_name = "HOST[:PORT]|PATH",
        default_value = "/run/atmd/admin.sock",
        value_delimiter = ','
    )]
    pub(crate) endpoints: Vec<Endpoint>,

    /// Your key file from `pki issue`; required for ATMs on other hosts
    #[arg(long, global = true, env = "ATMCTL_KEY", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) key: Option<PathBuf>,

    /// Output format
    #[arg(long, short, global = true, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,

    /// Time limit per ATM, at most 3600 [default: 5, or 15 for changes]
    #[arg(long, global = true, value_name = "SECONDS", value_parser = parse_timeout, allow_hyphen_values = true)]
    timeout: Option<Duration>,

    /// When to use colours; auto means only on a terminal
    #[arg(long, global = true, value_enum, default_value_t = Color::Auto)]
    pub(crate) color: Color,
}

impl Global {
    /// Returns the value of `--timeout`, or `default` if the option was not given.
    pub(crate) fn timeout_or(&self, default: Duration) -> Duration {
        self.timeout.unwrap_or(default)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Color {
    Auto,
    Always,
    Never,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Start a new cluster on this host, and print the commands with which other hosts join
    Init(InitArgs),
    /// Add this host to a cluster, as an ATM, a witness or a server
    Join(JoinArgs),
    /// Take this host out of its cluster, and delete its certificate and its data
    Leave {
        /// Do not ask the cluster: for its last ATM, or if it cannot be reached
        #[arg(long)]
        force: bool,
    },
    /// Create, list and revoke the tokens with which hosts join
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show whether all is OK, and the VIPs with their services and servers
    Status(StatusArgs),
    /// Wait until the cluster reaches a state
    Wait {
        /// The state to wait for
        state: WaitCondition,
        /// How long to wait, such as 90s or 15m
        #[arg(long = "for", value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration, allow_hyphen_values = true)]
        time: Duration,
    },
    /// List connections with their servers and states, or follow the connection log
    Connections(ConnectionsArgs),
    /// Switch over to another ATM; balanced connections stay open
    #[command(alias = "failover")]
    Switchover {
        /// The ATM that takes over [default: the most up-to-date one]
        #[arg(long, value_name = "NAME")]
        to: Option<String>,
        /// Do nothing if an ATM has become active since epoch N; makes retries safe
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
        epoch: Option<u64>,
        #[command(flatten)]
        comment: Comment,
    },
    /// Test the failover: silence each ATM in turn as in a crash, and measure what clients get
    Drill(DrillArgs),
    /// List, disable, enable or forget ATMs
    #[command(subcommand)]
    Atm(AtmCommand),
    /// Add, remove, drain, enable, inspect or set up servers
    #[command(subcommand)]
    Server(ServerCommand),
    /// Find, block and unblock clients, and manage sticky clients
    #[command(subcommand)]
    Client(ClientCommand),
    /// Check, show, edit, apply and roll back configurations
    #[command(subcommand)]
    Config(ConfigCommand),
    /// List, show, clear and restore the parts of the configuration that programs own
    #[command(subcommand)]
    Part(PartCommand),
    /// Show the packet counters of the forwarding ATMs
    Counters(CountersArgs),
    /// Show the verdict on each frame, live, until Ctrl-C
    Trace(TraceArgs),
    /// Show a hash of the replicated state; ATMs at the same log index have the same hash
    Digest,
    /// Print a single-use link that opens the web console with your role
    Console {
        /// Print a token for the JSON API instead; it is valid at that ATM for 12 hours
        #[arg(long)]
        token: bool,
    },
    /// Watch the cluster and its traffic in the terminal; press q to quit
    Top,
    /// Write an archive for a bug report, with the status, counters and log of every ATM
    Report {
        /// The file to create; it must not exist
        #[arg(default_value = "atm-report.tar", value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Show the event log: health changes, failovers, scripts and operator actions
    Events(EventsArgs),
    /// Show what an active ATM would do with each frame of a capture
    Explain(ExplainArgs),
    /// Manage certificates for the cluster, its servers and its users
    #[command(subcommand)]
    Pki(PkiCommand),
    /// Print the version of atmctl
    Version,
    /// Print a shell completion script
    Completions {
        /// The shell to generate it for
        #[arg(required_unless_present = "names")]
        shell: Option<Shell>,
        /// Print the names that complete this command line; the scripts use this
        #[arg(long, value_name = "LINE", conflicts_with = "shell")]
        names: Option<String>,
    },
}

#[derive(Debug, Default, Args)]
pub(crate) struct StatusArgs {
    /// Show only this VIP, service or server, in full
    #[arg(value_name = "VIP|SERVICE|SERVER")]
    pub(crate) select: Option<String>,
    /// Fold nothing, however large the cluster is
    #[arg(long, short)]
    pub(crate) all: bool,
    /// Also show the epoch, the lease, log indexes, the settings of services, and the server agents
    #[arg(long, short)]
    pub(crate) verbose: bool,
    /// Show the status again every two seconds, until Ctrl-C
    #[arg(long, short)]
    pub(crate) watch: bool,
    /// Print one line and exit like a monitoring plugin: 0 (OK), 1 (warning), 2 (critical) or 3
    /// (unknown)
    #[arg(long, conflicts_with_all = ["select", "all", "verbose", "watch"])]
    pub(crate) check: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WaitCondition {
    /// An ATM is active
    Active,
    /// Nothing is CRITICAL, and every server in rotation passes its checks
    Serving,
    /// An ATM is active, all ATMs are sound and reach each other, and one could take over
    Whole,
    /// `status --check` reports OK
    Ok,
}

/// The `--comment` option of commands that change the cluster.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Comment {
    /// The reason for the change, which is recorded with it
    #[arg(long = "comment", value_name = "TEXT")]
    text: Option<String>,
}

impl Comment {
    /// Returns the comment, or an empty string if none was given.
    pub(crate) fn text(&self) -> String {
        self.text.clone().unwrap_or_default()
    }
}

/// The longest list that atmctl prints.
pub(crate) const CONNECTIONS_MAX: u64 = 1_000_000;

#[derive(Debug, Args)]
pub(crate) struct ListFilter {
    /// Only entries of this service
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Only entries of this server
    #[arg(long, value_name = "NAME")]
    pub(crate) server: Option<String>,
    /// Only clients with this address, or in this network
    #[arg(long, value_name = "ADDRESS[/PREFIX]")]
    pub(crate) client: Option<Prefix>,
    /// Stop after N entries, at most a million
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = clap::value_parser!(u64).range(1..=CONNECTIONS_MAX))]
    pub(crate) limit: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct CountersArgs {
    /// Only frames of this service
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Only frames of this server
    #[arg(long, value_name = "NAME")]
    pub(crate) server: Option<String>,
    /// Also show counters that are 0
    #[arg(long)]
    pub(crate) all: bool,
    /// Show the rates of changing counters every two seconds, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,
    /// Show the contacted ATM instead of those that forward
    #[arg(long)]
    pub(crate) local: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// The VIP to trace
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) vip: IpAddr,
    /// Only frames from or to this address or network
    #[arg(long, value_name = "ADDRESS[/PREFIX]")]
    pub(crate) client: Option<Prefix>,
    /// Only frames of this service
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Stop after N frames
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
    pub(crate) count: Option<u64>,
    /// Trace the contacted ATM instead of those that forward
    #[arg(long)]
    pub(crate) local: bool,
}

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Keep printing new events until Ctrl-C
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Only events with a higher number
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 0,
        allow_negative_numbers = true
    )]
    pub(crate) after: u64,
    /// Only events of the last TIME, such as 10m, or since a time in UTC, such as
    /// 2026-03-01T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since, allow_hyphen_values = true)]
    pub(crate) since: Option<SystemTime>,
}

/// The servers, or one service of each, whose admin state a command changes.
#[derive(Debug, Args)]
pub(crate) struct ServerSelector {
    /// The names or addresses of the servers
    // With negative numbers, `server weight a -1` gets to the error about the weight.
    #[arg(value_name = "SERVER", required = true, allow_negative_numbers = true)]
    pub(crate) servers: Vec<String>,
    /// Only this service of the server
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    #[command(flatten)]
    pub(crate) comment: Comment,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AdminStateCommand {
    /// Stop new connections, except those of sticky clients
    Drain {
        #[command(flatten)]
        target: ServerSelector,
        #[command(flatten)]
        drain: DrainOptions,
        /// Do not wait for open connections that have been silent for `ConnectionTimeout`
        #[arg(long, requires = "wait")]
        ignore_silent: bool,
        /// Do it even if this is the last server of a service
        #[arg(long)]
        force: bool,
    },
    /// Stop all new connections
    Disable {
        #[command(flatten)]
        target: ServerSelector,
        /// Do it even if this is the last server of a service
        #[arg(long)]
        force: bool,
    },
    /// Undo `drain` and `disable`; the server gets clients once it has passed a new check
    Enable {
        #[command(flatten)]
        target: ServerSelector,
        #[command(flatten)]
        wait: WaitOptions,
    },
    /// Override the server's share of new connections
    Weight {
        #[command(flatten)]
        target: ServerSelector,
        /// 0 to 65535, a part of the service such as 5%, or `default` for the configured weight
        #[arg(value_name = "WEIGHT", value_parser = parse_weight, allow_negative_numbers = true)]
        weight: Weight,
        /// Set weight 0 even if this is the last server of a service
        #[arg(long)]
        force: bool,
    },
}

/// The argument of `server weight`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weight {
    /// Restores the configured weight.
    Default,
    Given(u16),
    Percent(u16),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Drop all packets from these clients to the VIPs
    Block {
        /// An address or a network, such as 203.0.113.0/24
        #[arg(value_name = "ADDRESS[/PREFIX]")]
        clients: Prefix,
        /// Duration of the block, such as 90s, 15m or 1h; at most 30 days, or `forever`
        #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = parse_ban_time, allow_hyphen_values = true)]
        time: Duration,
        /// Name this ban; the clients stay blocked until the last of their bans ends
        #[arg(long, value_name = "NAME")]
        ban: Option<String>,
        /// Allow prefixes shorter than /8, or /16 for IPv6
        #[arg(long)]
        wide: bool,
        #[command(flatten)]
        comment: Comment,
    },
    /// Lift a block
    Unblock {
        /// An address or a network; blocks within it are lifted too
        #[arg(value_name = "ADDRESS[/PREFIX]")]
        clients: Prefix,
        /// Lift only this ban of exactly these clients
        #[arg(long, value_name = "NAME")]
        ban: Option<String>,
        #[command(flatten)]
        comment: Comment,
    },
    /// List blocked clients
    Blocked,
    /// List the clients with the most connections and the most refusals
    Top {
        /// How many of each, at most 1000
        #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
    },
    /// List sticky clients and their servers
    Sticky(ListFilter),
    /// Unbind sticky clients, so that their next connections are scheduled again
    Forget {
        /// An address or a network, such as 203.0.113.0/24
        #[arg(value_name = "ADDRESS[/PREFIX]")]
        clients: Prefix,
        /// Only for this service
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// The configuration file; - is stdin
    #[arg(long, value_name = "FILE")]
    pub(crate) conf: PathBuf,
    /// A pcap or pcapng capture of an Ethernet interface; - is stdin. Repeat with interface names
    /// if the ATM has several
    #[arg(long, value_name = "[INTERFACE=]FILE", required = true, value_hint = ValueHint::FilePath, value_parser = OsStringValueParser::new().map(CaptureFile::from))]
    pub(crate) pcap: Vec<CaptureFile>,
    /// Write the frames that would be sent, as pcap
    #[arg(long, value_name = "FILE")]
    pub(crate) write: Option<PathBuf>,
    /// A file in /etc/hosts format that resolves the names in the configuration
    #[arg(long, value_name = "FILE")]
    pub(crate) hosts: Option<PathBuf>,
    /// The ATM's own address; repeat for each interface and IP version [default for the first
    /// interface: the first AddAtm]
    #[arg(long, value_name = "[INTERFACE=]IP[/PREFIX]", value_parser = parse_own)]
    pub(crate) own: Vec<OwnAddress>,
    /// The MAC address of a host or of the ATM [default: 02:00 and the last four bytes of IP]
    #[arg(long, value_name = "IP=MAC", value_parser = parse_neighbour)]
    pub(crate) neigh: Vec<(IpAddr, MacAddr)>,
    /// The MTU of the ATM's interfaces, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1500, value_parser = clap::value_parser!(u16).range(68..))]
    pub(crate) mtu: u16,
    /// The VLAN that the ATM uses on the captured interfaces [default: untagged]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..=4094))]
    pub(crate) vlan: Option<u16>,
}

/// A `--pcap` argument: a capture file, and optionally the interface it was taken on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CaptureFile {
    pub(crate) interface: Option<String>,
    pub(crate) path: PathBuf,
}

impl From<OsString> for CaptureFile {
    /// Parses `eth0=in.pcap` or a plain path. Interface names cannot contain a slash, so
    /// `./a=b.pcap` is a path.
    fn from(text: OsString) -> Self {
        let mut parts = text.as_bytes().splitn(2, |byte| *byte == b'=');
        let name = parts.next().and_then(|name| str::from_utf8(name).ok());
        let name = name.filter(|name| !name.is_empty() && !name.contains('/'));
        match (name, parts.next()) {
            (Some(name), Some(path)) => Self {
                interface: Some(name.to_owned()),
                path: OsString::from_vec(path.to_vec()).into(),
            },
            _ => Self {
                interface: None,
                path: text.into(),
            },
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum AtmCommand {
    /// List the ATMs, as `status` does
    List,
    /// Declare an ATM's data directory lost, so that it can rejoin with an empty one
    Forget {
        /// The ATM's name in its AddAtm line; stop the ATM first
        name: String,
        /// On the ATM of a pair that serves alone: remove the other ATM without its vote
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        comment: Comment,
    },
    /// Keep an ATM from becoming active; it still votes, and can be restarted at any time
    Disable {
        /// The ATM's name in its AddAtm line
        name: String,
        /// If several ATMs forward, wait at most this long for its traffic to move
        #[arg(long, value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration)]
        wait: Duration,
        /// Do not wait for its traffic to move
        #[arg(long, conflicts_with = "wait")]
        no_wait: bool,
        #[command(flatten)]
        comment: Comment,
    },
    /// Undo `disable`
    Enable {
        /// The ATM's name in its AddAtm line
        name: String,
        #[command(flatten)]
        comment: Comment,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Create the certificate authority of a new cluster
    Init {
        /// The file to create; it must not exist
        #[arg(default_value = "cluster.key", value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Issue a certificate for a server, a part or a user
    Issue {
        /// The owner's name; for a server or a part, the name in its Server or Part line
        name: String,
        /// The owner's role: peer, server, part, viewer, operator or admin
        #[arg(long)]
        role: Role,
        /// Validity in days
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
        /// The cluster's certificate authority
        #[arg(long, value_name = "FILE", default_value = "cluster.key", value_hint = ValueHint::FilePath)]
        authority: PathBuf,
        /// The file to create; it must not exist [default: NAME.key]
        #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        out: Option<PathBuf>,
    },
    /// Replace a certificate with a new one for the same name and role
    Renew {
        /// The key file; it may have expired
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        /// Validity of the new certificate in days
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
        /// The cluster's certificate authority
        #[arg(long, value_name = "FILE", default_value = "cluster.key", value_hint = ValueHint::FilePath)]
        authority: PathBuf,
    },
    /// Replace the certificate authority of the running cluster; run it on an ATM
    Rotate {
        /// Do not wait for hosts that are absent now; those that run atmd need a certificate by
        /// hand
        #[arg(long)]
        skip_absent: bool,
    },
    /// Permanently revoke a certificate
    Revoke {
        /// A copy of the key file, or its serial number as printed by `show`
        #[arg(value_name = "FILE|SERIAL", value_hint = ValueHint::FilePath)]
        revoked: PathBuf,
        #[command(flatten)]
        comment: Comment,
    },
    /// Show the owner, serial number and validity of certificates
    Show {
        /// Key files
        #[arg(required = true, value_hint = ValueHint::FilePath)]
        files: Vec<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// List the servers and their services
    List,
    /// Add a server to the configuration, as a new version
    Add {
        #[command(flatten)]
        server: NewServer,
        #[command(flatten)]
        options: VersionOptions,
    },
    /// Remove servers from the configuration, as a new version; their connections continue
    Remove {
        /// The names or addresses of the servers
        #[arg(value_name = "SERVER", required = true)]
        servers: Vec<String>,
        /// Do it even if no server would be left to take new connections of a service
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: VersionOptions,
    },
    /// Show whether a server gets new connections, and why
    Explain {
        /// The server's name or address
        #[arg(value_name = "SERVER")]
        name: String,
        /// Only this service
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
    },
    /// Print the shell commands that set up a server without atmd
    Setup(ServerSetup),
    /// On a server: drain, enable or remove that server, with its own certificate
    #[command(subcommand, name = "self")]
    Own(OwnServerCommand),
    #[command(flatten)]
    AdminState(AdminStateCommand),
}

#[derive(Debug, Args)]
pub(crate) struct ServerSetup {
    /// Confirm that the commands are printed, not run
    #[arg(long, required = true)]
    pub(crate) print: bool,
    /// The configuration file; - is stdin
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/clusterserver/clusterserver.conf"
    )]
    pub(crate) conf: PathBuf,
    /// A file in /etc/hosts format that resolves the names in the configuration
    #[arg(long, value_name = "FILE")]
    pub(crate) hosts: Option<PathBuf>,
    /// The server's name or address [default: the name of this host]
    #[arg(long, value_name = "SERVER")]
    pub(crate) name: Option<String>,
    /// The same host's `direct` line in the other IP version
    #[arg(long, value_name = "SERVER")]
    pub(crate) second_name: Option<String>,
    /// The interface that faces the ATMs and the clients
    #[arg(long, value_name = "NAME", default_value = "eth0")]
    pub(crate) interface: String,
    /// The MTU of the interface, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1500, value_parser = clap::value_parser!(u32).range(68..=65_536))]
    pub(crate) mtu: u32,
    /// Print the commands that undo the setup
    #[arg(long)]
    pub(crate) undo: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a file without contacting the cluster
    Check {
        /// The configuration file; - is stdin
        file: PathBuf,
    },
    /// Translate the configuration of another load balancer, and print it
    Import {
        /// The format of the files
        #[arg(long, value_name = "PROGRAM")]
        from: Origin,
        /// The files to translate, one for each router; - is stdin
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Print the configuration as it was applied, comments included
    Show {
        /// Print this version [default: the current one]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
        version: Option<u64>,
        /// Append the resolved addresses of host names as comments
        #[arg(long)]
        resolved: bool,
        /// Read this ATM's own replica, which may be stale; works without a quorum
        #[arg(long)]
        local: bool,
    },
    /// Apply a configuration atomically on all ATMs
    Apply {
        /// The configuration file; - is stdin
        file: PathBuf,
        /// Refuse unless this version is the current one
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
        expect_version: Option<u64>,
        /// Do it even if the file undoes a later change
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: VersionOptions,
    },
    /// Edit the configuration with $VISUAL or $EDITOR, and apply it
    Edit(VersionOptions),
    /// Apply an earlier version again
    Rollback {
        /// The version [default: the one before the current one]
        #[arg(value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        number: Option<u64>,
        /// Refuse unless this version is the current one
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
        expect_version: Option<u64>,
        /// Do it even if that undoes a later change, or the version has other ATMs
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: VersionOptions,
    },
    /// Confirm a version that was applied with --confirm-within
    Confirm {
        /// The version [default: the one awaiting confirmation]
        #[arg(value_name = "N")]
        number: Option<u64>,
    },
    /// Print this ATM's versions, admin states and blocks as JSON; works without a quorum
    Export,
    /// List the available versions, with when and by whom each was applied
    History {
        /// Read this ATM's own replica, which may be stale; works without a quorum
        #[arg(long)]
        local: bool,
    },
    /// Show what a version changed, or what a file would change
    Diff {
        /// A version [default: the current one], a file, or a version and what to compare it with
        #[arg(value_name = "[N] [N|FILE]", num_args = 0..=2)]
        what: Vec<String>,
        /// Exit with 1 if there is a difference, with 0 if there is none, and higher on an error
        #[arg(long)]
        exit_code: bool,
        /// Read this ATM's own replica, which may be stale; works without a quorum
        #[arg(long)]
        local: bool,
    },
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    /// No command should take longer than an hour.
    const SECONDS_MAX: f64 = 3600.0;
    let seconds: f64 = text
        .parse()
        .map_err(|_| "not a number of seconds".to_owned())?;
    if seconds > 0.0 && seconds <= SECONDS_MAX {
        Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
    } else {
        Err(format!("must be more than 0 and at most {SECONDS_MAX}"))
    }
}

fn parse_since(text: &str) -> Result<SystemTime, String> {
    if let Ok(age) = humantime::parse_duration(text) {
        let since = SystemTime::now().checked_sub(age);
        return Ok(since.unwrap_or(SystemTime::UNIX_EPOCH));
    }
    let forms = ["", ":00", " 00:00:00"].map(|rest| format!("{text}{rest}"));
    let mut times = forms.iter().map(|form| humantime::parse_rfc3339_weak(form));
    times.find_map(Result::ok).ok_or_else(|| {
        "must be a duration such as 10m, or a time in UTC such as 2026-03-01T12:00:00Z".to_owned()
    })
}

fn parse_weight(text: &str) -> Result<Weight, String> {
    if text == "default" {
        return Ok(Weight::Default);
    }
    let weight = match text.strip_suffix('%').map(str::parse) {
        Some(Ok(percent @ 1..=99)) => Some(Weight::Percent(percent)),
        Some(_) => None,
        None => text.parse().ok().map(Weight::Given),
    };
    let usage = "must be a whole number from 0 to 65535, 1% to 99%, or `default`";
    weight.ok_or_else(|| usage.to_owned())
}

fn parse_own(text: &str) -> Result<OwnAddress, String> {
    let (interface, network) = match text.split_once('=') {
        Some((name, network)) => (Some(name.to_owned()), network),
        None => (None, text),
    };
    let prefix: Prefix = network
        .parse()
        .map_err(|error: BadPrefix| error.to_string())?;
    let address = network.split('/').next().unwrap_or(network);
    Ok(OwnAddress {
        interface,
        address: address
            .parse()
            .map_err(|_| format!("{address} is not an IP address"))?,
        prefix_len: network.contains('/').then_some(prefix.length()),
    })
}

fn parse_neighbour(text: &str) -> Result<(IpAddr, MacAddr), String> {
    let (ip, mac) = text
        .split_once('=')
        .ok_or_else(|| "must be IP=MAC, as in 10.0.0.11=52:54:00:12:34:56".to_owned())?;
    let ip = ip
        .parse()
        .map_err(|_| format!("{ip} is not an IP address"))?;
    let mac = parse_mac(mac)
        .filter(|mac| !mac.is_group() && *mac != MacAddr::ZERO)
        .ok_or_else(|| format!("{mac} is not a unicast MAC address"))?;
    Ok((ip, mac))
}

fn parse_mac(text: &str) -> Option<MacAddr> {
    let mut mac = [0; 6];
    let mut parts = text.split(':');
    for byte in &mut mac {
        let part = parts.next()?;
        // `from_str_radix` would accept a leading plus sign.
        if !matches!(part.len(), 1 | 2) || part.starts_with('+') {
            return None;
        }
        *byte = u8::from_str_radix(part, 16).ok()?;
    }
    parts.next().is_none().then_some(MacAddr(mac))
}

/// An input format of `config import`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Origin {
    /// A keepalived.conf, with the files that it includes
    Keepalived,
    /// An ldirectord.cf
    Ldirectord,
    /// The output of `ipvsadm -Sn`
    Ipvsadm,
}

/// Parses the duration of a ban. `forever` is [`Duration::MAX`].
fn parse_ban_time(text: &str) -> Result<Duration, humantime::DurationError> {
    match text {
        "forever" => Ok(Duration::MAX),
        time => humantime::parse_duration(time),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_definition_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn timeouts_are_positive_and_bounded() {
        for (text, millis) in [("5", 5000), ("0.25", 250), ("3600", 3_600_000)] {
            assert_eq!(
                parse_timeout(text),
                Ok(Duration::from_millis(millis)),
                "{text}"
            );
        }
        for text in ["0", "-1", "3600.5", "1e300", "NaN", "inf", "five", ""] {
            assert!(parse_timeout(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_capture_may_name_its_interface() {
        for (text, interface, path) in [
            ("in.pcap", None, "in.pcap"),
            ("eth0=in.pcap", Some("eth0"), "in.pcap"),
            ("eth0.5=a=b", Some("eth0.5"), "a=b"),
            ("./a=b", None, "./a=b"),
            ("=b", None, "=b"),
            ("-", None, "-"),
        ] {
            let capture = CaptureFile::from(OsString::from(text));
            assert_eq!(capture.interface.as_deref(), interface, "{text}");
            assert_eq!(capture.path, PathBuf::from(path), "{text}");
        }
    }

    #[test]
    fn an_own_address_may_name_its_interface_and_network() {
        for (text, interface, address, prefix_len) in [
            ("10.0.0.1", None, "10.0.0.1", None),
            ("eth1=10.0.0.1/16", Some("eth1"), "10.0.0.1", Some(16)),
            ("2001:db8::1/56", None, "2001:db8::1", Some(56)),
        ] {
            let own = OwnAddress {
                interface: interface.map(str::to_owned),
                address: address.parse().unwrap(),
                prefix_len,
            };
            assert_eq!(parse_own(text), Ok(own), "{text}");
        }
        for text in ["eth1", "10.0.0.1=eth1", "10.0.0.1/33", "eth1=10.0.0.1/"] {
            assert!(parse_own(text).is_err(), "{text}");
        }
    }

    #[test]
    fn neighbours_are_two_addresses() {
        assert_eq!(
            parse_neighbour("2001:db8::b=2:0:A:0:0:0b"),
            Ok((
                "2001:db8::b".parse().unwrap(),
                MacAddr([2, 0, 10, 0, 0, 11])
            ))
        );
        for text in [
            "10.0.0.11",
            "host=02:00:0a:00:00:0b",
            "10.0.0.11=02:00:0a:00:00",
            "10.0.0.11=02:00:0a:00:00:0b:0c",
            "10.0.0.11=02:00:0a:00:00:+b",
            "10.0.0.11=02:00:0a:00:00:00b",
            "10.0.0.11=ff:ff:ff:ff:ff:ff",
            "10.0.0.11=00:00:00:00:00:00",
        ] {
            assert!(parse_neighbour(text).is_err(), "{text}");
        }
    }

    /// Returns the commands that the strings of the Rust files in `directory` quote.
    fn find_advice(directory: &std::path::Path) -> Vec<String> {
        let mut found = Vec::new();
        for path in directory.read_dir().unwrap().map(|it| it.unwrap().path()) {
            if path.is_dir() {
                found.extend(find_advice(&path));
            } else if path.extension().is_some_and(|it| it == "rs") && !path.ends_with("args.rs") {
                let text = std::fs::read_to_string(path).unwrap();
                let code = text
                    .lines()
                    .map(str::trim)
                    .filter(|it| !it.starts_with("//"));
                let code = String::from_iter(code.map(|it| it.trim_end_matches('\\')));
                let quoted = code.split("`atmctl ").skip(1);
                found.extend(quoted.filter_map(|it| Some(it.split_once('`')?.0.to_owned())));
            }
        }
        found
    }

    /// `promises::p13_remedies` runs the commands that the status advises.
    #[test]
    fn messages_name_only_commands_and_options_that_exist() {
        use clap::error::ErrorKind::{InvalidSubcommand, UnknownArgument};
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let sources = ["cli/src", "node/src", "proto/model/src"];
        let mut all = sources.map(|it| find_advice(&root.join(it))).concat();
        assert!(all.len() > 50, "{all:?}");
        all.retain(|command| {
            let parsed = Cli::try_parse_from(["atmctl"].into_iter().chain(command.split(' ')));
            parsed.is_err_and(|it| matches!(it.kind(), InvalidSubcommand | UnknownArgument))
        });
        assert_eq!(all, Vec::<String>::new());
    }

    #[test]
    fn the_manual_names_every_command_and_option() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/man/atmctl.md");
        let manual = std::fs::read_to_string(path).unwrap();
        let mut missing = Vec::new();
        let mut pending = vec![(String::from("atmctl"), Cli::command())];
        while let Some((path, command)) = pending.pop() {
            for argument in command.get_arguments() {
                missing.extend(
                    argument
                        .get_long()
                        .map(|long| format!("--{long}"))
                        .filter(|option| !manual.contains(option.as_str())),
                );
            }
            for sub in command.get_subcommands() {
                let path = format!("{path} {}", sub.get_name());
                if !sub.has_subcommands() && !manual.contains(&format!("`{path}")) {
                    missing.push(path.clone());
                }
                pending.push((path, sub.clone()));
            }
        }
        assert_eq!(missing, Vec::<String>::new());
    }
}
