//! `atmctl drill`: silences each ATM in turn while it is active, and judges the failover as a
//! client. A silenced ATM returns by itself, so this command may be interrupted at any time.

mod clients;
mod targets;

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clap::Args;
use proto::DRILL_SILENCE;
use proto::admin::v1;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::atm_status::Role;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic_types::StatusExt;

use super::{check, status};
use crate::args::{Comment, Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output::{self, count, or_dash, printable, some_of};
use crate::table::{Cell, Column, Table, Tone};
use clients::{Clients, Findings};
use targets::{Target, is_local};

/// The maximum number of targets. Together they get 320 connections a second.
const TARGETS_MAX: usize = 32;

/// The number of addresses that a message names.
const SHOWN_MAX: usize = 4;

/// The time for which the clients go on after the silence, because the return may disturb them too.
const RETURN_TIME: Duration = Duration::from_secs(3);

/// The time limit for the cluster to become OK between two steps.
const RECOVERY_MAX: Duration = Duration::from_mins(2);
/// The time limit for a silenced ATM to become active again after a failed round.
const RESTORE_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct DrillArgs {
    /// How long each ATM stays silent, from 5s to 2m
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_silence)]
    silence: Duration,
    /// Connect to this TCP port; may be repeated [default: one port of each address]
    #[arg(long, value_name = "ADDRESS:PORT")]
    connect: Vec<SocketAddr>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    comment: Comment,
}

/// The results of a drill, and its JSON form.
#[derive(Debug, Default, Serialize)]
struct Report {
    passed: bool,
    rounds: Vec<Round>,
    /// The addresses that have no target, or whose owner has not been silenced.
    untested: BTreeSet<IpAddr>,
}

#[derive(Debug, Serialize)]
struct Round {
    atm: String,
    /// The reason why the ATM was not silenced.
    skipped: Option<String>,
    targets: Vec<Findings>,
}

struct Drill<'a> {
    global: &'a Global,
    arguments: &'a DrillArgs,
    targets: Vec<Target>,
    report: Report,
}

pub(super) async fn run(global: &Global, arguments: &DrillArgs) -> Result<(), CliError> {
    let status = status::fetch(global).await?;
    let assessment = check::assessment(&status);
    if assessment.level() != Level::Ok {
        let why = format!(
            "a drill needs a cluster that is OK; it is {}",
            assessment.line()
        );
        return Err(CliError::Refused(why));
    }
    let mut atms = Vec::from_iter(status.atms.iter().filter(|it| it.role() != Role::Witness));
    atms.sort_by_key(|atm| atm.role() != Role::Active);
    let mut drill = Drill::plan(global, arguments, &status).await?;
    drill.confirm(atms.len())?;
    let outcome = drill.run(&atms).await;
    drill.report.passed = outcome.is_ok();
    match global.output {
        Format::Json => output::print_json(&drill.report)?,
        Format::Table => output::print(&drill.report.render(global.color.on_stdout()))?,
    }
    outcome
}

impl<'a> Drill<'a> {
    /// Chooses the targets. Fails unless all of them reply to this host.
    async fn plan(
        global: &'a Global,
        arguments: &'a DrillArgs,
        status: &v1::GetStatusResponse,
    ) -> Result<Self, CliError> {
        let named = arguments
            .connect
            .iter()
            .map(|it| targets::named(status, *it));
        let (targets, untested) = match arguments.connect.is_empty() {
            true => targets::find(status),
            false => (named.collect(), Vec::new()),
        };
        if !(1..=TARGETS_MAX).contains(&targets.len()) {
            return Err(CliError::Usage(format!(
                "a drill connects to 1 to {TARGETS_MAX} TCP ports, and there are {}: choose some \
                 with --connect",
                targets.len()
            )));
        }
        for target in &targets {
            let connected = target.connect_patiently().await;
            connected.map_err(|error| unreachable(*target, &error))?;
        }
        let connected = targets.iter().map(|it| it.address.ip());
        let untested = untested.into_iter().chain(connected).collect();
        let report = Report {
            untested,
            ..Report::default()
        };
        Ok(Self {
            global,
            arguments,
            targets,
            report,
        })
    }

    fn confirm(&self, atms: usize) -> Result<(), CliError> {
        if self.arguments.yes {
            return Ok(());
        } else if !io::stdin().is_terminal() {
            let why = "a drill interrupts the clients: add --yes to run it without a terminal";
            return Err(CliError::Usage(why.to_owned()));
        }
        let targets = Vec::from_iter(self.targets.iter().map(|it| it.address.to_string()));
        output::log_verbatim(&format!(
            "This silences {} in turn, for {:?} each, and connects to {}.\n\
             Clients are interrupted as in a crash, and Notify programs run.\n\
             Servers may log the empty connections, or ban this host.\nContinue? [y/N] ",
            count(atms, "ATM"),
            self.arguments.silence,
            some_of(&targets, SHOWN_MAX),
        ));
        let mut answer = String::new();
        io::stdin()
            .read_line(&mut answer)
            .map_err(CliError::Runtime)?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(CliError::Drill("the drill was cancelled".to_owned())),
        }
    }

    /// Runs a round for each of `atms`, of which the first is active. Stops at the first failure,
    /// so that real clients do not suffer it again.
    async fn run(&mut self, atms: &[&v1::AtmStatus]) -> Result<(), CliError> {
        for atm in atms {
            let skipped = self.prepare(atm).await?;
            let round = Round {
                atm: atm.name.clone(),
                skipped,
                targets: Vec::new(),
            };
            match round.skipped {
                Some(_) => self.report.rounds.push(round),
                None => self.play(round).await?,
            }
            // Return to the first ATM after each round, or `Preempt` might do so during the next.
            if let Some(first) = atms.first() {
                self.activate(&first.name).await?;
            }
        }
        match self.report.rounds.iter().any(|it| it.skipped.is_none()) {
            true => Ok(()),
            false => Err(CliError::Drill(
                "no ATM could be tested from this host".to_owned(),
            )),
        }
    }

    /// Makes an ATM active for its round. Returns the reason if it cannot have one.
    async fn prepare(&self, atm: &v1::AtmStatus) -> Result<Option<String>, CliError> {
        let remedy = "run the drill on a client";
        if atm
            .address
            .parse()
            .is_ok_and(|it: SocketAddr| is_local(it.ip()))
        {
            return Ok(Some(format!("it is this host; {remedy}")));
        }
        let refusal = self.activate(&atm.name).await?;
        let is_blind = self.targets.iter().all(|it| is_local(it.address.ip()));
        Ok(refusal.or(is_blind.then(|| format!("this host has all addresses itself; {remedy}"))))
    }

    /// Switches over to `atm` unless it is active. Returns the reason if it may not be active.
    async fn activate(&self, atm: &str) -> Result<Option<String>, CliError> {
        if self.await_ok().await?.active.as_deref() == Some(atm) {
            return Ok(None);
        }
        progress(&format!("switching over to {atm}"));
        let refusal = self.switch_over(atm).await?;
        self.await_ok().await.map(|_| refusal)
    }

    /// Makes `atm` active again after a failed round, because its successor may serve nobody. The
    /// cluster need not be OK for that.
    async fn restore(&self, atm: &str) -> Result<(), CliError> {
        progress(&format!("switching back to {atm}"));
        let end = Instant::now() + RESTORE_MAX;
        loop {
            let status = status::fetch(self.global).await;
            let result = match status.is_ok_and(|it| it.active.as_deref() == Some(atm)) {
                true => Ok(None),
                false => self.switch_over(atm).await,
            };
            let result = result.and_then(|it| it.map_or(Ok(()), |why| Err(CliError::Refused(why))));
            if result.is_ok() || Instant::now() > end {
                return result;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the reason if `atm` may not be active.
    async fn switch_over(&self, atm: &str) -> Result<Option<String>, CliError> {
        let request = v1::SwitchoverRequest {
            to: atm.to_owned(),
            comment: "atmctl drill".to_owned(),
            epoch: 0,
        };
        let call = async |mut admin: client::Admin| match admin.switchover(request.clone()).await {
            Err(status) if is_not_eligible(&status) => Ok(Some(status.message().to_owned())),
            result => result.map(|_| None),
        };
        client::change(self.global, call).await
    }

    /// Silences the active ATM, adds the round to the report, and fails if the clients found a
    /// fault.
    async fn play(&mut self, mut round: Round) -> Result<(), CliError> {
        let before = self.await_ok().await?;
        round.targets = self.silence(&round.atm).await?;
        let observed = round.targets.iter().map(|it| it.address.ip());
        for address in observed.filter(|it| targets::depends_on(&before, *it, &round.atm)) {
            self.report.untested.remove(&address);
        }
        let (atm, failure) = (round.atm.clone(), round.failure());
        self.report.rounds.push(round);
        if let Some(mut why) = failure {
            if let Err(error) = self.restore(&atm).await {
                why += &format!("; clients may still fail, because {atm} is not active: {error}");
            }
            return Err(CliError::Drill(why));
        } else if self.await_ok().await?.epoch == before.epoch {
            let why = format!("no other ATM became active, so {atm} did not stop: see its log");
            return Err(CliError::Drill(why));
        }
        Ok(())
    }

    async fn silence(&self, atm: &str) -> Result<Vec<Findings>, CliError> {
        let (silence, mut all) = (self.arguments.silence, Vec::new());
        for target in self.targets.iter().filter(|it| !is_local(it.address.ip())) {
            let clients = Clients::open(*target, silence).await;
            all.push(clients.map_err(|error| unreachable(*target, &error))?);
        }
        let request = v1::StartDrillRequest {
            atm: atm.to_owned(),
            silence_ms: u64::try_from(silence.as_millis()).unwrap_or(u64::MAX),
            comment: self.arguments.comment.text(),
        };
        let call = async |mut admin: client::Admin| admin.start_drill(request.clone()).await;
        let reply = client::change(self.global, call).await?.into_inner();
        progress(&format!("{atm} falls silent for {silence:?}"));
        let returns_at = Instant::now() + Duration::from_millis(reply.starts_in_ms) + silence;
        let observers = all
            .into_iter()
            .map(|it| it.observe(returns_at, returns_at + RETURN_TIME));
        let mut findings = JoinSet::from_iter(observers).join_all().await;
        findings.sort_by_key(|it| it.address);
        Ok(findings)
    }

    /// Waits until the cluster is OK, and returns its status.
    async fn await_ok(&self) -> Result<v1::GetStatusResponse, CliError> {
        let (end, mut shown) = (Instant::now() + RECOVERY_MAX, String::new());
        loop {
            let why = match status::fetch(self.global).await {
                Ok(status) if check::assessment(&status).level() == Level::Ok => return Ok(status),
                Ok(status) => check::assessment(&status).summary,
                Err(error) => error.to_string(),
            };
            if Instant::now() > end {
                return Err(CliError::NotYet {
                    time: RECOVERY_MAX,
                    why,
                });
            } else if why != shown {
                progress(&format!("waiting until the cluster is OK: {why}"));
            }
            shown = why;
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Round {
    fn failure(&self) -> Option<String> {
        let atm = &self.atm;
        if let Some(Findings { address, .. }) = self.targets.iter().find(|it| !it.served) {
            return Some(format!(
                "{address} was not served while {atm} was silent: if `atmctl events` shows a \
                 takeover, check the successor's firewall, and look for static ARP entries; if \
                 not, see the other ATMs' logs, or raise --silence for longer timers"
            ));
        }
        let lost: usize = self
            .targets
            .iter()
            .map(|it| it.connections_lost.len())
            .sum();
        (lost > 0).then(|| format!("the loss of {atm} broke {}", count(lost, "connection")))
    }
}

impl Report {
    fn render(&self, color: bool) -> String {
        let mut table = Table::new([
            Column::Left("SILENT"),
            Column::Left("ADDRESS"),
            Column::Left("SERVED"),
            Column::Left("OUTAGES"),
            Column::Right("KEPT"),
            Column::Right("LOST"),
        ]);
        let mut notes = Vec::new();
        for Round {
            atm,
            skipped,
            targets,
        } in &self.rounds
        {
            notes.extend(
                skipped
                    .as_ref()
                    .map(|why| format!("{atm} was not tested: {why}")),
            );
            for it in targets {
                let (address, lost) = (it.address, &it.connections_lost);
                let tone = |is_good| if is_good { Tone::Good } else { Tone::Bad };
                let seconds = |ms: &u128| format!("{}.{}s", (ms + 50) / 1000, (ms + 50) / 100 % 10);
                let outages = Vec::from_iter(it.outages_ms.iter().map(seconds)).join(",");
                table.push([
                    atm.into(),
                    address.into(),
                    Cell::new(if it.served { "yes" } else { "no" }, tone(it.served)),
                    or_dash(&outages).into(),
                    it.connections_kept.into(),
                    Cell::new(lost.len(), tone(lost.is_empty())),
                ]);
                notes.extend(lost.iter().map(|lost| {
                    format!(
                        "lost with {atm}: {} to {address}: {}",
                        lost.from, lost.error
                    )
                }));
            }
        }
        if !self.untested.is_empty() {
            let addresses = Vec::from_iter(self.untested.iter().map(IpAddr::to_string));
            let addresses = some_of(&addresses, SHOWN_MAX);
            notes.push(format!(
                "not tested, for lack of a port or a silenced owner: {addresses}"
            ));
        }
        let mut text = if table.is_empty() {
            String::new()
        } else {
            table.render(color)
        };
        text.extend(notes.iter().map(|note| format!("{}\n", printable(note))));
        text
    }
}

fn unreachable(target: Target, error: &io::Error) -> CliError {
    CliError::Drill(format!(
        "this host cannot connect to {}: {error}; choose other ports with --connect",
        target.address
    ))
}

fn is_not_eligible(status: &Status) -> bool {
    status
        .get_details_error_info()
        .is_some_and(|info| info.reason == proto::NOT_ELIGIBLE)
}

fn progress(message: &str) {
    output::log(format_args!("{}", printable(message)));
}

fn parse_silence(text: &str) -> Result<Duration, String> {
    let silence = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let (least, most) = DRILL_SILENCE.into_inner();
    match DRILL_SILENCE.contains(&silence) {
        true => Ok(silence),
        false => Err(format!("must be from {least:?} to {most:?}")),
    }
}
