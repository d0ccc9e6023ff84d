//! `chaos bugs`: end-to-end mutation tests. Runs daemons with one planted bug under faults, until a
//! checker detects the bug.

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use chaos_tests::lab::program;
use chaos_tests::matrix::SHAPES;
use chaos_tests::run::{self, Faults, Interrupt, Options};
use chaos_tests::trial::{self, Deployment, On, Product, Row, Setup, Shape};
use checkers::Checker;
use model::planted::Bug;

/// Length of the fault phase of one run.
const FAULT_TIME: Duration = Duration::from_secs(30);

/// The bugs that a lasting fault exposes, as (bug, shape, fault, target host, failing check).
const TRIALS: [(Bug, &str, &str, On, Checker); 5] = [
    (
        Bug::FaultKeepsRole,
        "nat",
        "silent-port-2",
        On::Active,
        Checker::Served,
    ),
    (
        Bug::SwitchoverForPeerFault,
        "tunnel",
        "crash",
        On::Backup,
        Checker::Stable,
    ),
    (
        Bug::StatusAlwaysOk,
        "pair",
        "crash",
        On::Active,
        Checker::StatusTrue,
    ),
    (
        Bug::FaultNeverCleared,
        "pair",
        "hanging-script",
        On::Backup,
        Checker::StatusRecovers,
    ),
    (
        Bug::UnreachableIgnored,
        "tunnel",
        "crash",
        On::Backup,
        Checker::SurvivesCrash,
    ),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Test only this bug; may be repeated
    #[arg(long = "bug", value_name = "NAME")]
    bugs: Vec<Bug>,
    /// Maximum number of seeds per bug; each injects faults for 30 seconds
    #[arg(long, value_name = "N", default_value_t = 6)]
    seeds: u64,
    /// Directory for the reports of the runs
    #[arg(long, value_name = "DIR", default_value = "target/chaos/bugs")]
    reports: PathBuf,
}

pub(crate) fn main(args: &Args) -> ExitCode {
    match test_bugs(args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(69)
        }
    }
}

/// Prints one line per bug. Returns whether a checker detected each of them.
fn test_bugs(args: &Args) -> Result<bool, Box<dyn Error>> {
    let interrupt = Interrupt::listen()?;
    let mut bugs = args.bugs.clone();
    if bugs.is_empty() {
        bugs.extend(Bug::ALL.iter().filter(|bug| setting_for(**bug).is_some()));
        bugs.extend(TRIALS.map(|trial| trial.0));
    }
    let mut all_detected = true;
    for bug in bugs {
        match first_violation(args, bug, &interrupt)? {
            Some(violation) => println!("{bug:26} detected by {violation}"),
            None => {
                all_detected = false;
                println!("{bug:26} SURVIVED {} seeds", args.seeds);
            }
        }
    }
    Ok(all_detected)
}

/// Runs seeds with `bug` planted, and describes the first violation.
fn first_violation(
    args: &Args,
    bug: Bug,
    interrupt: &Interrupt,
) -> Result<Option<String>, Box<dyn Error>> {
    let daemon = program("atmd")?.with_file_name("examples/atmd-planted");
    if !daemon.is_file() {
        return Err(format!("{} is missing; run `make bugs`", daemon.display()).into());
    }
    let environment = vec![("ATM_PLANTED".to_owned(), bug.name().to_owned())];
    if let Some(&(_, shape, fault, on, checker)) = TRIALS.iter().find(|trial| trial.0 == bug) {
        let (name, text) = SHAPES
            .iter()
            .find(|it| it.0 == shape)
            .ok_or("no such shape")?;
        // Without a tie-breaker, a crash in a pair is an outage that the status has to report.
        let pool = if bug == Bug::StatusAlwaysOk {
            "\nAtmPool\nTieBreaker none\n"
        } else {
            "\nAtmPool\n"
        };
        let shape = Shape::read(name, &text.replace("\nAtmPool\n", pool))?;
        let setup = Setup {
            daemon: Some((daemon, environment)),
            ..Setup::new(Product::Atm)
        };
        let (dir, options) = (
            args.reports.join(bug.name()),
            trial::Options::for_shape(&shape),
        );
        let row = Row::find(fault, on).ok_or("no such fault")?;
        let deployment = Deployment::start(&shape, &setup, &dir)?;
        let report = trial::run(&deployment, row, &options, &dir, interrupt)?;
        let mut findings = report.failed.iter().zip(&report.findings);
        let found = findings.find(|(check, _)| *check == checker.name());
        return Ok(found.map(|(check, finding)| format!("{name} {row}: {check}: {finding}")));
    }
    let (atms, faults) = setting_for(bug)
        .ok_or_else(|| format!("only the simulator can expose {bug}: run `sim bugs`"))?;
    let faults: Faults = faults.parse()?;
    for seed in 1..=args.seeds {
        let schedule = faults.schedule(seed, atms, false, FAULT_TIME)?;
        let options = Options {
            atms,
            routed: false,
            report: args.reports.join(format!("{bug}-{seed}")),
            daemon: Some((daemon.clone(), environment.clone())),
        };
        let verdicts = run::run(&options, &schedule, interrupt)?.verdicts;
        if interrupt.is_wanted() {
            return Err("interrupted".into());
        }
        if let Some(checker) = verdicts.violated().next() {
            let summary = verdicts
                .by_checker(checker)
                .map_or("", |verdict| &verdict.summary);
            return Ok(Some(format!("seed {seed}: {}: {summary}", checker.name())));
        }
    }
    Ok(None)
}

/// Returns the number of ATMs and the fault families that can expose `bug`. Other faults would only
/// waste time. A pair gets a tie-breaker and a floating address. Returns `None` for [`TRIALS`], and
/// for bugs in node leases and ECMP addresses, whose races only the simulator hits.
const fn setting_for(bug: Bug) -> Option<(usize, &'static str)> {
    Some(match bug {
        Bug::NodeLeaseNoWait
        | Bug::GrantAfterRevoke
        | Bug::MoveWithoutBarrier
        | Bug::KnownAtOnce
        | Bug::WatchedIsHashed
        | Bug::LastRecordWins
        | Bug::AnyUserCloses
        | Bug::ProposalUnfenced
        | Bug::EcmpHashCommitEarly
        | Bug::KnownNotRecorded
        | Bug::ForwardWithoutJoin
        | Bug::FaultKeepsRole
        | Bug::SwitchoverForPeerFault
        | Bug::StatusAlwaysOk
        | Bug::FaultNeverCleared
        | Bug::SilentVoterCounted
        | Bug::UnreachableIgnored => return None,
        Bug::LogNotSynced => (3, "power"),
        Bug::NoTieBreaker
        | Bug::RenewalAfterLapse
        | Bug::RenewalsIgnored
        | Bug::NoAddressProbe
        | Bug::RunningAtmIgnored
        | Bug::RenewalNotRouted
        | Bug::NoYield
        | Bug::LoneVoterIgnored
        | Bug::EpochReused
        | Bug::SoleVoterUnchecked => (2, "host,process"),
        Bug::NoFence | Bug::AddressKept | Bug::ForkWithoutTail | Bug::MergeSkipped => {
            (2, "process")
        }
        Bug::LeaseOff | Bug::NoLeaseWait | Bug::LateStamp | Bug::StaleRead => {
            (3, "network,process")
        }
        Bug::ClaimBeforeApply
        | Bug::ConnectionNotReplicated
        | Bug::ExpiryByLocalClock
        | Bug::SnapshotMissingAnEntry
        | Bug::StaleFramesAfterPause
        | Bug::PromotedTooEarly
        | Bug::NumberReused
        | Bug::WitnessClaims
        | Bug::HalfDoneChange
        | Bug::PromotedBeforeDemotion
        | Bug::GatewayAlone => (3, "process"),
        Bug::HashingIgnoresNext
        | Bug::HashedDespiteRecord
        | Bug::UnknownPacketRefused
        | Bug::HashCommitBeforeRecords
        | Bug::HashCommitWithoutWait
        | Bug::HashCommitAnyVersion
        | Bug::UnsyncedForgotten
        | Bug::HashedServerDropped
        | Bug::HashedBeforeEntry
        | Bug::LongLivedNotRecorded
        | Bug::ShortRecorded
        | Bug::SilenceEndsConnection
        | Bug::EvictionBeforeFull
        | Bug::NoReserve
        | Bug::ForkWithNodeLeases
        | Bug::PartialListBelieved
        | Bug::FloodFillsLog
        | Bug::UnreportedForgotten
        | Bug::LateRecordBinds
        | Bug::EarlyCollection
        | Bug::RestartedVoterCounts
        | Bug::FormerVotersCount
        | Bug::HashedDespiteNote
        | Bug::NoteNotAwaited
        | Bug::MarkIgnored
        | Bug::NotedServerDropped
        | Bug::PhaseNotInherited
        | Bug::OldRecordsCounted
        | Bug::UpdatesNotHandedOver
        | Bug::RevivalNotReplicated
        | Bug::ReuseNotRecorded
        | Bug::OverflowRefused
        | Bug::UntrackedForgotten => (3, "process,operation"),
    })
}
