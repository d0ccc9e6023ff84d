//! The command line: every command and option, its default and its bounds.

use std::ffi::OsString;
use std::net::IpAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand, ValueEnum, ValueHint};
use clap_complete::Shell;
use dataplane_core::MacAddr;
use dataplane_replay::Own;
use model::{BadPrefix, Prefix};
use trust::Role;

use crate::endpoint::Endpoint;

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
Exit codes, except of `status --check`:
   0  done
   1  the cluster refused, or the configuration is invalid
   2  wrong usage, or a file cannot be read
  69  no ATM could be reached, or none could answer
  74  the result could not be written";

/// What holds for every command.
#[derive(Debug, Args)]
pub(crate) struct Global {
    /// An ATM, by its host or by the path of its socket on this one; several, separated by commas,
    /// are tried in order
    #[arg(
        long = "endpoint",
        global = true,
        env = "ATMCTL_ENDPOINT",
        value_name = "HOST[:PORT]|PATH",
        default_value = "/run/atmd/admin.sock",
        value_delimiter = ','
    )]
    pub(crate) endpoints: Vec<Endpoint>,

    /// Your key, as `pki issue` made it: for ATMs on other hosts
    #[arg(long, global = true, env = "ATMCTL_KEY", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) key: Option<PathBuf>,

    /// Tables for people, or JSON for programs
    #[arg(long, short, global = true, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,

    /// How long each ATM may take to answer, at most 3600 [default: 5, or 15 for changes]
    #[arg(long, global = true, value_name = "SECONDS", value_parser = parse_timeout, allow_hyphen_values = true)]
    timeout: Option<Duration>,

    /// When to use colours; auto: on a terminal
    #[arg(long, global = true, value_enum, default_value_t = Color::Auto)]
    pub(crate) color: Color,
}

impl Global {
    /// How long one ATM has to answer a command that has `default` unless the operator says otherwise.
    pub(crate) fn timeout_or(&self, default: Duration) -> Duration {
        self.timeout.unwrap_or(default)
    }
}

/// The form of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

/// When to use colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Color {
    Auto,
    Always,
    Never,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Show who is active, and how ATMs, virtual hosts and servers are
    Status {
        /// Print one line, and exit with 0 (OK), 1 (warning), 2 (critical) or 3 (unknown), as
        /// monitoring plugins do
        #[arg(long)]
        check: bool,
    },
    /// Wait until the cluster is in a state
    Wait {
        /// What to wait for
        state: WaitCondition,
        /// For how long, such as 90s or 15m
        #[arg(long = "for", value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration, allow_hyphen_values = true)]
        time: Duration,
    },
    /// List the connections: who is on which server, and how far each connection is
    Connections {
        #[command(flatten)]
        filter: ListFilter,
        /// Ask only this ATM, which may be behind
        #[arg(long)]
        local: bool,
    },
    /// Make another ATM active, without breaking connections
    Failover {
        /// The ATM that takes over [default: the most caught-up one]
        #[arg(long, value_name = "NAME")]
        to: Option<String>,
        /// Do nothing if an ATM has become active since epoch N: to send it again after its answer
        /// was lost
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
        epoch: Option<u64>,
        #[command(flatten)]
        comment: Comment,
    },
    /// Manage a single ATM
    #[command(subcommand)]
    Atm(AtmCommand),
    /// Take servers out of rotation, put them back, or set them up
    #[command(subcommand)]
    Server(ServerCommand),
    /// Keep clients out for a time, and let them in again
    #[command(subcommand)]
    Client(ClientCommand),
    /// Check, show and apply configurations
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Show what became of frames: the counters of the ATM that answers
    Counters(CountersArgs),
    /// Show decisions on single frames, live, until Ctrl-C
    Trace(TraceArgs),
    /// Show the digest of the replicated state; it is the same on all ATMs at the same index
    Digest,
    /// Print a link that opens the console in a browser, once, with your role
    Console,
    /// Watch the cluster and its traffic in the terminal; q ends it
    Top,
    /// Write one archive for a bug report, with the status, counters and log of every ATM
    Report {
        /// Where to write it; it must not exist
        #[arg(default_value = "atm-report.tar", value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Show what happened: servers, services, scripts, and which ATM became active
    Events(EventsArgs),
    /// Show what an active ATM would do with each frame of a capture
    Explain(ExplainArgs),
    /// Make the keys of a cluster, of its servers and of people
    #[command(subcommand)]
    Pki(PkiCommand),
    /// Print the version of atmctl
    Version,
    /// Print the completions for a shell
    #[command(visible_alias = "completion")]
    Completions {
        /// The shell
        shell: Shell,
    },
}

/// A state of the cluster that can be waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WaitCondition {
    /// An ATM is active
    Active,
    /// An ATM is active, and all others have caught up and can serve clients
    Whole,
    /// `status --check` says OK
    Ok,
}

/// An operator's reason.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Comment {
    /// Why, for those who read the events
    #[arg(long = "comment", value_name = "TEXT")]
    text: Option<String>,
}

impl Comment {
    /// The comment; empty: none.
    pub(crate) fn text(&self) -> String {
        self.text.clone().unwrap_or_default()
    }
}

/// What is kept of an answer, some 200 bytes each: more than anybody can use of a list.
pub(crate) const CONNECTIONS_MAX: u64 = 1_000_000;

#[derive(Debug, Args)]
pub(crate) struct ListFilter {
    /// Only those of this service
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Only those of this server
    #[arg(long, value_name = "NAME")]
    pub(crate) server: Option<String>,
    /// Only clients with this address, or in this network
    #[arg(long, value_name = "ADDRESS[/PREFIX]")]
    pub(crate) client: Option<Prefix>,
    /// End the list after N lines, at most a million
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = clap::value_parser!(u64).range(1..=CONNECTIONS_MAX))]
    pub(crate) limit: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct CountersArgs {
    /// Only frames about this service
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Only frames about this server
    #[arg(long, value_name = "NAME")]
    pub(crate) server: Option<String>,
    /// Show counters that are 0, too
    #[arg(long)]
    pub(crate) all: bool,
    /// Show every two seconds what has grown, and how fast, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// The virtual address
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) vip: IpAddr,
    /// Only frames from or to this address or network
    #[arg(long, value_name = "ADDRESS[/PREFIX]")]
    pub(crate) client: Option<Prefix>,
    /// Only frames about this service
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// End after N decisions
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
    pub(crate) count: Option<u64>,
    /// Follow the ATM that you ask, not the leader
    #[arg(long)]
    pub(crate) local: bool,
}

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Continue with new events until Ctrl-C
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Only events with a greater number
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 0,
        allow_negative_numbers = true
    )]
    pub(crate) after: u64,
}

/// Whom an order is about.
#[derive(Debug, Args)]
pub(crate) struct ServerSelector {
    /// The server, as the configuration names it
    #[arg(value_name = "SERVER")]
    pub(crate) name: String,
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
        /// Send sticky clients elsewhere, too
        #[arg(long)]
        all: bool,
    },
    /// Stop all new connections
    Disable {
        #[command(flatten)]
        target: ServerSelector,
    },
    /// End `drain` and `disable`
    Enable {
        #[command(flatten)]
        target: ServerSelector,
    },
    /// Set the share of new connections
    Weight {
        #[command(flatten)]
        target: ServerSelector,
        /// 0 to 65535, or `default` for the weight in the configuration
        #[arg(value_name = "WEIGHT", value_parser = parse_weight, allow_negative_numbers = true)]
        weight: Weight,
    },
}

/// A weight by order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weight {
    /// As the configuration says.
    Default,
    /// This.
    Given(u16),
}

impl Weight {
    pub(crate) fn given(self) -> Option<u16> {
        match self {
            Self::Default => None,
            Self::Given(weight) => Some(weight),
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Drop every packet of these clients to a virtual address
    Block {
        /// An address or a network, such as 203.0.113.0/24
        #[arg(value_name = "ADDRESS[/PREFIX]")]
        clients: Prefix,
        /// For how long, such as 90s, 15m or 1h; at most 30 days
        #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration, allow_hyphen_values = true)]
        time: Duration,
        /// Allow a large part of the Internet: shorter than /8, or /16 for IPv6
        #[arg(long)]
        wide: bool,
        #[command(flatten)]
        comment: Comment,
    },
    /// Let these clients in again
    Unblock {
        /// An address or a network; blocks of parts of it end too
        #[arg(value_name = "ADDRESS[/PREFIX]")]
        clients: Prefix,
        #[command(flatten)]
        comment: Comment,
    },
    /// List who is blocked
    Blocked,
    /// List sticky clients, and the server that each belongs to
    Sticky(ListFilter),
    /// Let sticky clients go to any server with their next connection
    Forget {
        /// An address or a network, such as 203.0.113.0/24
        #[arg(value_name = "ADDRESS[/PREFIX]")]
        clients: Prefix,
        /// Only at this service
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// The configuration file; - is stdin
    #[arg(long, value_name = "FILE")]
    pub(crate) conf: PathBuf,
    /// The capture, pcap or pcapng of an Ethernet interface; - is stdin. Once for each interface of the ATM, with its name
    #[arg(long, value_name = "[INTERFACE=]FILE", required = true, value_hint = ValueHint::FilePath, value_parser = OsStringValueParser::new().map(CaptureFile::from))]
    pub(crate) pcap: Vec<CaptureFile>,
    /// Write the frames that would be sent, as pcap
    #[arg(long, value_name = "FILE")]
    pub(crate) write: Option<PathBuf>,
    /// Addresses of the names in the configuration, in the form of /etc/hosts
    #[arg(long, value_name = "FILE")]
    pub(crate) hosts: Option<PathBuf>,
    /// The ATM's own address; once for each interface and IP version [default on the first one: the first AddAtm]
    #[arg(long, value_name = "[INTERFACE=]IP[/PREFIX]", value_parser = parse_own)]
    pub(crate) own: Vec<Own>,
    /// The Ethernet address of a host, or of the ATM [default: 02:00 and the last four bytes of IP]
    #[arg(long, value_name = "IP=MAC", value_parser = parse_neighbour)]
    pub(crate) neigh: Vec<(IpAddr, MacAddr)>,
    /// The MTU of the ATM's interfaces, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1500, value_parser = clap::value_parser!(u16).range(68..))]
    pub(crate) mtu: u16,
    /// The ATM uses this VLAN of the captured interfaces [default: frames without a tag]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..=4094))]
    pub(crate) vlan: Option<u16>,
}

/// A capture, and the interface of the ATM that it was made on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CaptureFile {
    pub(crate) interface: Option<String>,
    pub(crate) path: PathBuf,
}

impl From<OsString> for CaptureFile {
    /// `eth0=in.pcap`, or a path alone. No interface has a slash in its name, so `./a=b.pcap` is a path.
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
    /// Let an ATM join again whose data directory is lost
    Forget {
        /// The ATM, as its AddAtm line writes it; stop it first
        name: String,
        #[command(flatten)]
        comment: Comment,
    },
    /// Keep an ATM from becoming active: it votes and stores, and can be restarted at any time
    Disable {
        /// The ATM, as its AddAtm line writes it
        name: String,
        #[command(flatten)]
        comment: Comment,
    },
    /// End `disable`
    Enable {
        /// The ATM, as its AddAtm line writes it
        name: String,
        #[command(flatten)]
        comment: Comment,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Make the authority of a new cluster
    Init {
        /// Where to write it; it must not exist
        #[arg(default_value = "cluster.key", value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Make a key for a server or a person
    Issue {
        /// Who it is for; a server as its Server line names it
        name: String,
        /// What its owner may do: peer, server, viewer, operator or admin
        #[arg(long)]
        role: Role,
        /// How long it is valid
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
        /// The authority of the cluster
        #[arg(long, value_name = "FILE", default_value = "cluster.key", value_hint = ValueHint::FilePath)]
        authority: PathBuf,
        /// Where to write it; it must not exist [default: NAME.key]
        #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        out: Option<PathBuf>,
        /// Write NAME.p12 for a browser instead, and print its password
        #[arg(long)]
        p12: bool,
    },
    /// Replace a key with a new one for the same name and role
    Renew {
        /// The key; it may have expired
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        /// How long the new one is valid
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
        /// The authority of the cluster
        #[arg(long, value_name = "FILE", default_value = "cluster.key", value_hint = ValueHint::FilePath)]
        authority: PathBuf,
    },
    /// Make a copy of the authority that also accepts the keys of another one
    Accept {
        /// The other authority
        other: PathBuf,
        /// The authority of the cluster
        #[arg(long, value_name = "FILE", default_value = "cluster.key", value_hint = ValueHint::FilePath)]
        authority: PathBuf,
        /// Where to write the copy; it must not exist
        #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        out: PathBuf,
    },
    /// Make a key useless before its end date, for good
    Revoke {
        /// A copy of the key, or its serial number as `show` prints it
        #[arg(value_name = "FILE|SERIAL", value_hint = ValueHint::FilePath)]
        revoked: PathBuf,
        #[command(flatten)]
        comment: Comment,
    },
    /// Show whose keys these are, and until when they are valid
    Show {
        /// Files with keys
        #[arg(required = true, value_hint = ValueHint::FilePath)]
        files: Vec<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// List the servers, as `status` does
    List,
    /// Show why a server gets new connections, or none
    Explain {
        /// The server, as the configuration names it
        #[arg(value_name = "SERVER")]
        name: String,
        /// Only this service
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
    },
    /// Print the commands that make a host a server without atmd
    Setup(ServerSetup),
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
    /// Addresses of the names in the configuration, in the form of /etc/hosts
    #[arg(long, value_name = "FILE")]
    pub(crate) hosts: Option<PathBuf>,
    /// The server's name or address [default: the name of this host]
    #[arg(long, value_name = "SERVER")]
    pub(crate) name: Option<String>,
    /// The interface towards the ATMs and the clients
    #[arg(long, value_name = "NAME", default_value = "eth0")]
    pub(crate) interface: String,
    /// The MTU of the interface, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1500, value_parser = clap::value_parser!(u32).range(68..=65_536))]
    pub(crate) mtu: u32,
    /// Print the commands that undo the others
    #[arg(long)]
    pub(crate) undo: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Check a file without asking the cluster
    Check {
        /// The configuration file; - is stdin
        file: PathBuf,
    },
    /// Translate the configuration of another load balancer, and print it
    Import {
        /// What the file is
        #[arg(long, value_name = "PROGRAM")]
        from: Origin,
        /// The file to translate; - is stdin
        file: PathBuf,
    },
    /// Print the configuration as it was applied, comments included
    Show {
        /// Print this version [default: the current one]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
        version: Option<u64>,
        /// Add the addresses that host names had, as comments
        #[arg(long)]
        resolved: bool,
        /// Ask only this ATM, which may be behind; works without a majority
        #[arg(long)]
        local: bool,
    },
    /// Put a configuration into force on all ATMs, or on none
    Apply {
        /// The configuration file; - is stdin
        file: PathBuf,
        /// Refuse unless this version is the current one
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), allow_negative_numbers = true)]
        expect_version: Option<u64>,
        /// Revert unless `atmctl config confirm` follows within this time, such as 60s
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        confirm_within: Option<Duration>,
        /// Say what would happen, and change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        comment: Comment,
    },
    /// Keep a version that was applied with --confirm-within
    Confirm {
        /// The version [default: the one that waits]
        #[arg(value_name = "N")]
        number: Option<u64>,
    },
    /// Print all that this ATM has, versions and orders, as JSON; works without a majority
    Export,
    /// List the available versions: when they were applied, and on which ATM
    History {
        /// Ask only this ATM, which may be behind; works without a majority
        #[arg(long)]
        local: bool,
    },
    /// Show what a version changed, or what a file would change
    Diff {
        /// A version [default: the current one], a file, or a version and what to compare it with
        #[arg(value_name = "[N] [N|FILE]", num_args = 0..=2)]
        what: Vec<String>,
        /// Ask only this ATM, which may be behind; works without a majority
        #[arg(long)]
        local: bool,
    },
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    /// An hour: longer than any command can sensibly take.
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

fn parse_weight(text: &str) -> Result<Weight, String> {
    if text == "default" {
        return Ok(Weight::Default);
    }
    let weight = text.parse().map(Weight::Given);
    weight.map_err(|_| "must be a whole number from 0 to 65535, or `default`".to_owned())
}

fn parse_own(text: &str) -> Result<Own, String> {
    let (interface, network) = match text.split_once('=') {
        Some((name, network)) => (Some(name.to_owned()), network),
        None => (None, text),
    };
    let prefix: Prefix = network
        .parse()
        .map_err(|error: BadPrefix| error.to_string())?;
    let address = network.split('/').next().unwrap_or(network);
    Ok(Own {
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
        // `from_str_radix` would take a sign.
        if !matches!(part.len(), 1 | 2) || part.starts_with('+') {
            return None;
        }
        *byte = u8::from_str_radix(part, 16).ok()?;
    }
    parts.next().is_none().then_some(MacAddr(mac))
}

/// What `config import` reads.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Origin {
    /// A keepalived.conf, with the files that it includes
    Keepalived,
    /// The output of `ipvsadm -Sn`
    Ipvsadm,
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
            let own = Own {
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
