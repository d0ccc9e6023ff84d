//! The demo: the whole promise on one screen. The tutorial's clustered mail server with postfix and
//! dovecot, used by public clients, and 100 connections with numbered lines, while servers and ATMs
//! fail and an observer listens whether two ATMs ever speak at once.
//!
//! Every line of the tables at the end was measured; the demo succeeds only if every one held.
//! Where the mail daemons cannot be had it says so, and shows the rest.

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
use senders::{SENDERS, Senders};
use traffic::Traffic;

/// Result of the latest run, in the demo's directory.
pub const RESULT_FILE: &str = "demo.json";

/// Exit code of sysexits(3) where this machine cannot run the demo.
const EXIT_UNAVAILABLE: u8 = 69;

/// Exit code of a program that Ctrl-C ended, as a shell reports it.
const EXIT_INTERRUPTED: i32 = 130;

/// How soon Ctrl-C is noticed.
const NOTICE: Duration = Duration::from_millis(50);

/// How long services that greet may take to come into rotation: some checks, on a loaded machine.
const ROTATION_MAX: Duration = Duration::from_secs(30);

/// Mails at least, so that something is proved: ten of each client.
const MAILS_MIN: usize = 200;

/// What a reader has to know of the tables.
const LEGEND: &str = "\
Three ATMs share one virtual address, the VIP. The active ATM forwards connections to the servers.
Each line shows a measurement, its limit, and whether it passed.
";

/// How the demo shall run.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct DemoArgs {
    /// Directory of the result (demo.json) and, when a check fails, of the logs [default: a new one
    /// for temporary files]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Three computers instead of six: each ATM is a server, too
    #[arg(long)]
    pub combined: bool,
    /// Keep the cluster up afterwards, until Ctrl-C, and print a link to its console
    #[arg(long)]
    pub keep: bool,
    /// How atmd reads and writes frames
    #[arg(long, value_enum, default_value_t = PortKind::Ring)]
    pub port: PortKind,
    /// What goes to standard output at the end; progress then goes to standard error with json
    #[arg(long, value_enum, default_value_t = Output::Table)]
    pub output: Output,
}

/// The form of the result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// For people.
    #[default]
    Table,
    /// For programs.
    Json,
}

/// The result of a run. Serialized names are stable: programs read them.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Whether every row held.
    pub ok: bool,
    /// Why there were no mail servers.
    pub mail_left_out: Option<String>,
    /// Every check, in the order of the acts.
    pub rows: Vec<Row>,
    /// Every failover, by phase.
    pub failovers: Vec<Failover>,
    /// The numbered lines of the 100 connections.
    pub lines: Report,
    /// Connections that came and went meanwhile.
    pub churn: ChurnReport,
    /// What became of the mails that were sent all the time.
    pub mails: Option<Mails>,
    /// Frames that spoke for the VIP.
    pub frames_heard: usize,
    /// How long everything took.
    pub elapsed_ms: u64,
}

impl Outcome {
    /// The first failover by phases, and every check; the others' phases are in the JSON.
    pub fn table(&self) -> String {
        let timeline = self.failovers.first().map(timeline::draw);
        let seconds = Duration::from_millis(self.elapsed_ms).as_secs_f64();
        let (timeline, tables) = (timeline.unwrap_or_default(), rows::tables(&self.rows));
        format!("\n{LEGEND}\n{timeline}{tables}, in {seconds:.0} s")
    }
}

/// Runs the demo to its end and tears everything down: 0 if every row held, 1 if one did not, 69
/// where this machine cannot run it, 130 after Ctrl-C.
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
    // A reader that has seen enough is no failure.
    let _ = writeln!(io::stdout(), "{result}");
    screen.line(&format!("result: {}", file.display()));
    if outcome.ok {
        // Nobody needs the logs of a run in which everything held. The next run empties what cannot
        // be removed.
        let _ = fs::remove_dir_all(lab);
        return Ok(ExitCode::SUCCESS);
    }
    let lab = lab.display();
    screen.line(&format!(
        "logs: {lab}/HOST/*.log, {lab}/HOST/disk/upper/var/log"
    ));
    Ok(ExitCode::FAILURE)
}

/// Ctrl-C and SIGTERM end the lab in `dir` and then this process. A second one ends it at once, and
/// the lab's janitor cleans up.
fn tear_down_when_interrupted(dir: PathBuf) -> io::Result<()> {
    let interrupt = Interrupt::listen()?;
    thread::Builder::new().spawn(move || {
        while !interrupt.is_wanted() {
            thread::sleep(NOTICE);
        }
        // The demo prints before it exits. While these are locked it can neither complain about
        // what is torn down nor exit too early.
        let (_output, mut errors) = (io::stdout().lock(), io::stderr().lock());
        if let Ok(lab) = Lab::open(&dir) {
            lab.down();
        }
        let _ = writeln!(errors, "\ninterrupted; everything is torn down");
        std::process::exit(EXIT_INTERRUPTED);
    })?;
    Ok(())
}

/// Brings the cluster up in `dir`, plays every act, tears everything down.
pub fn play(args: &DemoArgs, dir: &Path, screen: &mut Screen) -> Result<Outcome, ClusterError> {
    let begun = Instant::now();
    // What a build has just written would be flushed under the ATMs, and an ATM whose disk stalls
    // hands over.
    rustix::fs::sync();
    screen.step("three ATMs, three servers and a client, each a network namespace");
    let mail_left_out = mail_lacks();
    let builder = builder(args.combined).port(args.port).dir(dir);
    let cluster = Cluster::start_with(builder)?;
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
        // Nobody knows in what state the cluster is now, so the acts after this one are left out.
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
    // Where an ATM that fails is a server as well, that server's connections wait for it
    // (chaos-tests/tests/e2e/forwarding/atm_is_server.rs).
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
