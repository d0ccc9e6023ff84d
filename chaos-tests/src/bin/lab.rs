//! The `lab` command: runs a cluster in network namespaces and injects faults.

use std::env;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, ExitStatus};

use chaos_tests::cluster::ClusterError;
use chaos_tests::demo::{self, DemoArgs, MailServers};
use chaos_tests::lab::{
    self, Lab, LabError, PortKind, Privileges, RECORD_FILE, Record, RoutingDaemon, available,
    enter_user_namespace, join_user_namespace, left_out, program, with_causes,
};
use chaos_tests::nemesis::{Fault, HostFault};
use clap::{Args, Parser, Subcommand, ValueEnum};

/// EX_UNAVAILABLE of sysexits(3).
const EXIT_UNAVAILABLE: u8 = 69;

fn main() -> ExitCode {
    let command = Arguments::parse().command;
    match settle_privileges(&command).and_then(|()| run(command)) {
        Ok(code) => code,
        Err(error) => fail(&error),
    }
}

/// Run a cluster on one machine, with a network namespace for each host.
///
/// Runs as root or in a user namespace. `lab up` prints commands to try. Each host logs to
/// HOST/atmd.log in the lab's directory.
#[derive(Parser)]
#[command(name = "lab", version)]
struct Arguments {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Run the demo: a mail cluster and 100 connections, while servers and ATMs fail.
    Demo(DemoArgs),
    /// Build the hosts and start atmd on them. The lab stays until `lab down`.
    Up(Up),
    /// Run a command on a host and return its exit code.
    Exec {
        #[command(flatten)]
        at: At,
        /// atm1…, serv1…, client.
        host: String,
        /// The command and its arguments.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Inject a fault into a host, or heal it.
    Fault {
        #[command(flatten)]
        at: At,
        #[arg(value_enum)]
        fault: FaultVerb,
        /// atm1…, serv1…, client.
        host: String,
    },
    /// Show hosts, links and processes.
    Status {
        #[command(flatten)]
        at: At,
        #[arg(long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Tear the lab down.
    Down {
        #[command(flatten)]
        at: At,
        /// Tear down every lab whose owner has died.
        #[arg(long, conflicts_with = "dir")]
        all_stale: bool,
    },
}

#[derive(Args)]
struct Up {
    #[command(flatten)]
    at: At,
    /// The clusterserver.conf to run; names in it become hosts of the lab.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["atms", "servers"])]
    conf: Option<PathBuf>,
    /// Set up the tutorial of this name.
    #[arg(long, value_enum, conflicts_with_all = ["conf", "atms", "servers", "no_daemons", "client_router"])]
    scenario: Option<Scenario>,
    /// With --scenario: each ATM is also a server.
    #[arg(long, requires = "scenario")]
    combined: bool,
    /// Number of ATMs, 1 to 7.
    #[arg(long, value_name = "N", default_value_t = 3)]
    atms: usize,
    /// Number of servers, 1 to 64.
    #[arg(long, value_name = "N", default_value_t = 3)]
    servers: usize,
    /// Networks per ATM: 2 gives NAT servers their own network, and 3 also gives the ATMs one.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        conflicts_with = "scenario"
    )]
    networks: usize,
    /// How atmd reads and writes frames.
    #[arg(long, value_enum, default_value_t = PortKind::Ring)]
    port: PortKind,
    /// Put a router with this MTU, 1280 to 1500, between the client and the cluster.
    #[arg(long, value_name = "MTU")]
    client_router: Option<u16>,
    /// Put a router with this MTU in front of the servers that --conf places in another network.
    #[arg(long, value_name = "MTU", requires = "conf")]
    server_router: Option<u16>,
    /// Add the host `gateway` as the ATMs' default gateway and tie-breaker. `--atms 2` implies it.
    #[arg(long, conflicts_with = "scenario")]
    gateway: bool,
    /// Give each host a network of its own, behind a router with ECMP and BFD. The ATMs announce
    /// the VIPs by BGP, through this routing daemon.
    #[arg(
        long,
        value_enum,
        value_name = "DAEMON",
        num_args = 0..=1,
        default_missing_value = "bird",
        conflicts_with_all = ["scenario", "networks", "client_router", "server_router", "gateway"]
    )]
    routed: Option<RoutingDaemon>,
    /// Build the hosts without starting atmd.
    #[arg(long)]
    no_daemons: bool,
}

#[derive(Args)]
struct At {
    /// Directory of the lab: its record, files and logs.
    #[arg(long, value_name = "DIR", default_value = "lab-run")]
    dir: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// The clustered mail server, with postfix and dovecot.
    Mail,
}

/// The words that `lab fault` accepts.
#[derive(Clone, Copy, ValueEnum)]
enum FaultVerb {
    /// Kill the host's atmd with SIGKILL.
    Kill,
    /// Pause atmd with SIGSTOP.
    Stop,
    /// Resume atmd with SIGCONT.
    Cont,
    /// Start atmd again with its original arguments. Kills it first if it is running.
    Restart,
    /// Drop all frames to and from the host. The carrier stays up.
    Cut,
    /// Drop all frames between this ATM and the other ATMs.
    CutPeers,
    /// Drop all frames between this ATM and the servers and clients.
    CutClients,
    /// Drop all frames between this ATM and the host `gateway`.
    CutGateway,
    /// Drop the TCP traffic between this ATM and the other ATMs on the Peer port.
    BlockPeerPort,
    /// Drop all frames from the host.
    Mute,
    /// Drop all frames to the host.
    Deaf,
    /// Drop a third of the frames to and from the host.
    Lossy,
    /// Take the carrier of the host's link down.
    LinkDown,
    /// Silently drop packets over 576 bytes to and from the host.
    SmallMtu,
    /// Drop the host's gratuitous ARP. Its ARP replies pass.
    NoAnnouncements,
    /// Undo all faults of the host's link.
    Heal,
}

impl FaultVerb {
    fn apply(self, lab: &Lab, host: &str) -> Result<(), ClusterError> {
        let fault = match self {
            Self::Kill => Fault::KILL,
            Self::Stop => Fault::STOP,
            Self::Restart => Fault::RESTART,
            Self::Cut => Fault::CUT,
            Self::CutPeers => Fault::CUT_PEERS,
            Self::CutClients => Fault::CUT_CLIENTS,
            Self::CutGateway => Fault::CUT_GATEWAY,
            Self::BlockPeerPort => Fault::BLOCK_PEER_PORT,
            Self::LinkDown => Fault::LINK_DOWN,
            Self::Mute => Fault::Host(HostFault::Mute),
            Self::Deaf => Fault::Host(HostFault::Deaf),
            Self::Lossy => Fault::Host(HostFault::Lossy),
            Self::SmallMtu => Fault::Host(HostFault::SmallMtu { bytes: 576 }),
            Self::NoAnnouncements => Fault::Host(HostFault::NoAnnouncements),
            Self::Cont => return Ok(lab.resume(host)?),
            Self::Heal => return Ok(lab.heal_link(host)?),
        };
        lab.inject(fault, host)
    }
}

/// Re-executes this process in the lab's user namespace if it is not root.
fn settle_privileges(command: &Action) -> Result<(), LabError> {
    if available()? != Privileges::NeedsUserNamespace {
        return Ok(());
    }
    let args: Vec<OsString> = env::args_os().skip(1).collect();
    let at = match command {
        Action::Up(_) | Action::Demo(_) => None,
        Action::Down {
            all_stale: true, ..
        } => return Ok(()),
        Action::Exec { at, .. }
        | Action::Fault { at, .. }
        | Action::Status { at, .. }
        | Action::Down { at, .. } => Some(at),
    };
    let error = match at {
        None => {
            eprintln!(
                "lab: not root, so in a user namespace; left out: {}",
                left_out().join("; ")
            );
            enter_user_namespace(&args)
        }
        Some(at) => {
            let record = Record::read(&at.dir.join(RECORD_FILE))?;
            match record.anchor.filter(|a| a.is_alive()) {
                Some(anchor) => join_user_namespace(anchor.pid, &args),
                None => return Err(LabError::NoLab { dir: record.dir }),
            }
        }
    };
    Err(LabError::Io {
        what: "enter a user namespace".to_owned(),
        source: error,
    })
}

fn run(command: Action) -> Result<ExitCode, LabError> {
    match command {
        Action::Demo(args) => demo::run(&args).or_else(failure),
        Action::Up(up) => self::up(up),
        Action::Exec { at, host, command } => exec(&at.dir, &host, &command),
        Action::Fault { at, fault, host } => fault
            .apply(&Lab::open(&at.dir)?, &host)
            .map(|()| ExitCode::SUCCESS)
            .or_else(failure),
        Action::Status { at, output } => status(&Lab::open(&at.dir)?, output),
        Action::Down {
            all_stale: true, ..
        } => {
            for prefix in lab::end_stale_labs() {
                println!("ended {prefix}");
            }
            Ok(ExitCode::SUCCESS)
        }
        Action::Down {
            at,
            all_stale: false,
        } => {
            Lab::open(&at.dir)?.down();
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn up(up: Up) -> Result<ExitCode, LabError> {
    if let Some(Scenario::Mail) = up.scenario {
        return mail_up(&up).or_else(failure);
    }
    let mut builder = Lab::builder()
        .client()
        .atms(up.atms)
        .servers(up.servers)
        .networks(up.networks)
        .port(up.port)
        .dir(&up.at.dir)
        .persistent();
    if let Some(file) = up.conf {
        let text = std::fs::read_to_string(&file).map_err(|source| LabError::Io {
            what: format!("read {}", file.display()),
            source,
        })?;
        builder = builder.conf_named(file.display().to_string(), text);
    }
    if let Some(mtu) = up.client_router {
        builder = builder.client_behind_router(Some(mtu));
    }
    if let Some(mtu) = up.server_router {
        builder = builder.servers_behind_router(Some(mtu));
    }
    if up.routed.is_some() {
        builder = builder.routed(up.routed);
    } else if up.gateway || up.atms == 2 {
        builder = builder.gateway();
    }
    if up.no_daemons {
        builder = builder.without_daemons();
    }
    let lab = builder.start()?;
    status(&lab, Output::Table)?;
    let dir = said_dir(&up.at);
    println!("\nnext:");
    if !up.no_daemons {
        println!("  lab exec{dir} atm1 -- atmctl status");
        println!("  lab fault{dir} kill atm1");
    }
    if up.routed.is_some() {
        println!("  lab exec{dir} router -- ip route show proto bird");
        println!("  lab exec{dir} router -- birdc -s /run/atmd/bird.ctl show protocols");
    }
    println!("  lab exec{dir} client -- ip addr");
    println!("  lab status{dir}\n  lab down{dir}");
    Ok(ExitCode::SUCCESS)
}

/// Starts the mail cluster as a persistent lab.
fn mail_up(up: &Up) -> Result<ExitCode, ClusterError> {
    if let Some(reason) = demo::mail_lacks() {
        eprintln!("error: {reason}");
        return Ok(ExitCode::from(EXIT_UNAVAILABLE));
    }
    let builder = demo::builder(up.combined).port(up.port).dir(&up.at.dir);
    let lab = builder.persistent().start()?;
    if let Err(error) = MailServers::start(&lab, up.combined) {
        // A half-built scenario would block the next attempt.
        lab.down();
        return Err(error);
    }
    status(&lab, Output::Table)?;
    let (dir, server) = (said_dir(&up.at), if up.combined { "atm2" } else { "serv2" });
    println!("\nnext:");
    println!("  lab exec{dir} client -- swaks --server mail.my.org --to somebody@mail.my.org");
    println!(
        "  lab exec{dir} client -- curl -u somebody:secret 'imap://mail.my.org/INBOX;MAILINDEX=1'"
    );
    println!("  lab exec{dir} {server} -- postqueue -p");
    println!("  lab exec{dir} {server} -- doveadm who");
    println!("  lab fault{dir} kill atm1");
    println!("  lab status{dir}\n  lab down{dir}");
    Ok(ExitCode::SUCCESS)
}

/// Propagates a lab error, and prints any other error.
fn failure(error: ClusterError) -> Result<ExitCode, LabError> {
    if let ClusterError::Lab { source } = error {
        return Err(source);
    }
    eprintln!("error: {}", with_causes(&error));
    Ok(ExitCode::FAILURE)
}

/// Returns the `--dir` option for suggested commands, or an empty string for the default directory.
fn said_dir(at: &At) -> String {
    if at.dir == Path::new("lab-run") {
        String::new()
    } else {
        format!(" --dir {}", at.dir.display())
    }
}

fn exec(dir: &Path, host: &str, argv: &[String]) -> Result<ExitCode, LabError> {
    let lab = Lab::open(dir)?;
    let mut inside = argv.to_vec();
    if let Ok(ours) = program(&argv[0]) {
        // Find this project's programs even though they are not installed.
        inside[0] = ours.to_string_lossy().into_owned();
    }
    let mut command: Command = lab.host(host)?.foreground(&inside)?;
    let status: ExitStatus = command.status().map_err(|source| LabError::Io {
        what: format!("run {}", argv[0]),
        source,
    })?;
    // Report death by a signal as a shell does.
    let code = status
        .code()
        .or_else(|| status.signal().map(|s| 128 + s))
        .unwrap_or(1);
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

fn status(lab: &Lab, output: Output) -> Result<ExitCode, LabError> {
    let status = lab.status()?;
    let text = match output {
        Output::Json => serde_json::to_string_pretty(&status).map_err(|e| LabError::Io {
            what: "write the status".to_owned(),
            source: e.into(),
        })?,
        Output::Table => status.to_string(),
    };
    // Ignore a closed pipe, as with `| head`.
    let _ = writeln!(io::stdout(), "{}", text.trim_end());
    Ok(ExitCode::SUCCESS)
}

fn fail(error: &LabError) -> ExitCode {
    if let LabError::Unavailable(reason) = error {
        eprintln!("skipped: no namespaces: {reason}");
    } else {
        eprintln!("error: {}", with_causes(error));
    }
    ExitCode::from(error.exit_code())
}
