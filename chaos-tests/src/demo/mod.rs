//! The demo runs the tutorial's mail cluster with real clients, plus 100 connections with numbered
//! lines, while the nemesis injects faults into servers and ATMs. The observer checks for split
//! brain throughout.
//!
//! The demo succeeds only if all checks in the final tables pass. Durations are reported but not
//! checked, so that it also passes on a busy machine. If the mail daemons are unavailable, the demo
//! reports this and runs the remaining sections.

mod atms_fail;
mod checklist;
mod clients;
mod configuration;
mod failover;
mod idle;
mod keep;
mod mail_servers;
mod mails;
mod program;
mod rows;
mod screen;
mod senders;
mod servers_fail;
mod timeline;
mod traffic;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use serde::Serialize;

pub use failover::{Failover, Milestone};
pub use mail_servers::{MailServers, builder, mail_lacks};
pub use mails::Mails;
pub use rows::Row;
pub use screen::Screen;

use crate::cluster::{Cluster, ClusterError};
use crate::lab::{Lab, LabError, PortKind, require_decapsulation};
use crate::lines::{ChurnReport, Report};
use crate::run::Interrupt;
use checklist::Checklist;
use idle::{SESSIONS, Sessions};
use senders::{MAILS_MIN, SENDERS, Senders};
use traffic::Traffic;

/// Result of the latest run, in the demo's directory.
pub const RESULT_FILE: &str = "demo.json";

/// EX_UNAVAILABLE of sysexits(3): this machine cannot run the demo.
const EXIT_UNAVAILABLE: u8 = 69;

/// The exit code that a shell reports for a program interrupted by Ctrl-C.
const EXIT_INTERRUPTED: i32 = 130;

/// Interval for polling the Ctrl-C flag.
const NOTICE: Duration = Duration::from_millis(50);

/// Time limit for running services to pass their health checks.
const ROTATION_MAX: Duration = Duration::from_secs(180);

const LEGEND: &str = "\
The ATMs share one virtual address, the VIP. The active ATM forwards connections to the servers.
A check shows its limit and whether it held. Times depend on the machine, and are only reported.
";

/// Options of `lab demo`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct DemoArgs {
    /// Directory for the result (demo.json) and, if a check fails, the logs [default: a new
    /// temporary directory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Three computers instead of six: each ATM is a server, too
    #[arg(long)]
    pub combined: bool,
    /// Keep the cluster up afterwards, until Ctrl-C, and print a link to its console
    #[arg(long)]
    pub keep: bool,
    /// How atmd reads and writes frames
    #[arg(long, value_enum, default_value_t = PortKind::Pnet)]
    pub port: PortKind,
    /// Format of the result; with json, progress goes to standard error
    #[arg(long, value_enum, default_value_t = Output::Table)]
    pub output: Output,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    #[default]
    Table,
    Json,
}

/// The result of a run. Programs read the JSON form, so keep its names stable.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Whether every check passed.
    pub ok: bool,
    /// The reason why the mail servers were skipped, if they were.
    pub mail_left_out: Option<String>,
    /// Every check, in order.
    pub rows: Vec<Row>,
    /// Every failover, by phase.
    pub failovers: Vec<Failover>,
    /// The results of the 100 connections that carry numbered lines.
    pub lines: Report,
    /// The results of the short connections.
    pub churn: ChurnReport,
    pub mails: Option<Mails>,
    /// Number of frames that the observer captured.
    pub frames_heard: usize,
    pub elapsed_ms: u64,
}

impl Outcome {
    /// Formats the first failover's timeline and all checks. The other timelines are only in the
    /// JSON.
    pub fn table(&self) -> String {
        let timeline = self.failovers.first().map(timeline::draw);
        let seconds = Duration::from_millis(self.elapsed_ms).as_secs_f64();
        let (timeline, tables) = (timeline.unwrap_or_default(), rows::tables(&self.rows));
        format!("\n{LEGEND}\n{timeline}{tables}, in {seconds:.0} s")
    }
}

/// Runs the demo and tears it down. Exits with 0 if all checks pass, 1 if one fails, 69 if this
/// machine cannot run it, and 130 after Ctrl-C.
pub fn run(args: &DemoArgs) -> Result<ExitCode, ClusterError> {
    let mut screen = Screen::new(args.output);
    if let Err(reason) = require_decapsulation() {
        screen.line(&format!("skipped: {reason}"));
        return Ok(ExitCode::from(EXIT_UNAVAILABLE));
    }
    let dir = match &args.dir {
        Some(dir) => dir.clone(),
        None => std::env::temp_dir().join(format!("atm-demo-{}", std::process::id())),
    };
    fs::create_dir_all(&dir).map_err(LabError::io(format!("create {}", dir.display())))?;
    let lab = dir.join("lab");
    tear_down_when_interrupted(lab.clone()).map_err(LabError::io("listen for Ctrl-C"))?;
    let outcome = play(args, &lab, &mut screen)?;
    let file = dir.join(RESULT_FILE);
    let cannot = || LabError::io(format!("write {}", file.display()));
    let json = serde_json::to_string_pretty(&outcome).map_err(|error| cannot()(error.into()))?;
    fs::write(&file, &json).map_err(cannot())?;
    let result = match args.output {
        Output::Json => json,
        Output::Table => outcome.table(),
    };
    // Ignore a closed pipe.
    let _ = writeln!(io::stdout(), "{result}");
    screen.line(&format!("result: {}", file.display()));
    if outcome.ok {
        // Logs are kept only after a failure. The next run clears whatever cannot be removed now.
        let _ = fs::remove_dir_all(lab);
        return Ok(ExitCode::SUCCESS);
    }
    let lab = lab.display();
    screen.line(&format!(
        "logs: {lab}/HOST/*.log, {lab}/HOST/disk/upper/var/log"
    ));
    Ok(ExitCode::FAILURE)
}

/// Makes Ctrl-C and SIGTERM tear down the lab in `dir` and exit. A second signal exits at once and
/// leaves the cleanup to the lab's janitor.
fn tear_down_when_interrupted(dir: PathBuf) -> io::Result<()> {
    let interrupt = Interrupt::listen()?;
    thread::Builder::new().spawn(move || {
        while !interrupt.is_wanted() {
            thread::sleep(NOTICE);
        }
        // The main thread prints before it exits. Holding these locks keeps it from reporting
        // errors about the teardown, and from exiting early.
        let (_output, mut errors) = (io::stdout().lock(), io::stderr().lock());
        if let Ok(lab) = Lab::open(&dir) {
            lab.down();
        }
        let _ = writeln!(errors, "\ninterrupted; everything is torn down");
        std::process::exit(EXIT_INTERRUPTED);
    })?;
    Ok(())
}

/// Starts the cluster in `dir`, runs every section, and tears it down.
pub fn play(args: &DemoArgs, dir: &Path, screen: &mut Screen) -> Result<Outcome, ClusterError> {
    let begun = Instant::now();
    // Flush a recent build's writes now. They could stall an ATM's disk and cause a switchover.
    rustix::fs::sync();
    screen.step(&format!(
        "three ATMs on the {} port, three servers and a client",
        args.port
    ));
    let mail_left_out = mail_lacks();
    let builder = builder(args.combined).port(args.port).dir(dir);
    let cluster = Cluster::start_with(builder)?.unchecked();
    let servers = match &mail_left_out {
        None => Some(MailServers::start(cluster.lab(), args.combined)?),
        Some(reason) => {
            screen.line(&format!("left out: postfix and dovecot: {reason}"));
            None
        }
    };
    let atms = cluster.atms();
    let what = "every service in rotation";
    cluster.wait_for(what, &atms, ROTATION_MAX, |status| {
        let offers = status.servers.iter().flat_map(|server| &server.services);
        let mut served = offers.filter(|offer| servers.is_some() || offer.name == "lines");
        status.active.is_some() && served.all(|offer| offer.healthy)
    })?;
    let (active, _) = cluster.active()?;
    screen.done(true, &format!("{active} is active"));

    let mut checklist = Checklist::new(&cluster, screen)?;
    checklist.outcome.mail_left_out = mail_left_out;
    if let Err(error) = run_sections(&mut checklist, servers.as_ref(), args.combined) {
        // The cluster's state is unknown after an error, so the remaining sections are skipped.
        checklist.failed(&error);
    }
    let mut outcome = checklist.end();
    outcome.ok = !outcome.rows.is_empty() && outcome.rows.iter().all(|row| row.ok);
    outcome.elapsed_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    if args.keep {
        screen.line(&outcome.table());
        keep::offer_console(&cluster, screen)?;
    }
    Ok(outcome)
}

fn run_sections(
    checklist: &mut Checklist<'_>,
    servers: Option<&MailServers<'_>>,
    combined: bool,
) -> Result<(), ClusterError> {
    checklist.begin("while nothing fails", "");
    traffic::time_to_open(checklist)?;
    if let Some(servers) = servers {
        clients::run(checklist, servers)?;
    }
    checklist.done("all servers serve");
    let mail = match servers {
        Some(servers) => {
            let lab = checklist.cluster.lab();
            let senders = Senders::start(lab)?;
            servers_fail::run(checklist, servers, &senders)?;
            Some((senders, Sessions::open(lab)?))
        }
        None => None,
    };
    checklist.begin("long-lived connections", "");
    // Skip this traffic if the ATMs are also servers, because connections to a failed host stall
    // until it recovers. `forwarding::atm_is_server` tests that case.
    let traffic = (!combined).then(|| Traffic::open(checklist)).transpose()?;
    if let Some((_, sessions)) = &mail {
        let servers = sessions.servers()?;
        let spread = servers
            .iter()
            .map(|(name, count)| format!("{name} {count}"));
        let spread = spread.collect::<Vec<_>>().join(", ");
        let bound = format!("{SESSIONS} in all, on both servers");
        checklist.row("idle IMAP sessions", spread, bound, servers.len() == 2);
    }
    checklist.done("all open");
    atms_fail::run(checklist, traffic.as_ref(), mail.as_ref())?;
    checklist.begin("over the whole run", "");
    if let Some(traffic) = traffic {
        traffic.end(checklist);
    }
    if let Some((senders, sessions)) = mail {
        let answered = sessions.finish()?;
        checklist.all_of("idle IMAP sessions that still answer", answered, SESSIONS);
        checklist.progress("counting the mails");
        count(checklist, senders.finish(&servers_fail::KILLED)?);
    }
    checklist.done("checked");
    Ok(())
}

fn count(checklist: &mut Checklist<'_>, mails: Mails) {
    let accepted = mails.accepted;
    checklist.row(
        format!("mails accepted from {SENDERS} clients"),
        format!("{accepted}, {} after another try", mails.tried_again),
        format!(">= {MAILS_MIN}, none given up"),
        accepted >= MAILS_MIN && mails.given_up == 0,
    );
    checklist.row(
        "of these in their mailbox",
        format!("{}", accepted - mails.lost.len()),
        "all",
        mails.lost.is_empty(),
    );
    checklist.row(
        "delivered twice without a reason",
        format!(
            "{}; with one: sent again {}, postfix killed {}",
            mails.twice.len(),
            mails.sent_twice,
            mails.redelivered
        ),
        "0",
        mails.twice.is_empty(),
    );
    checklist.outcome.mails = Some(mails);
}
