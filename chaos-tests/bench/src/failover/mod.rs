//! Compares failover with keepalived and conntrackd, using the matrix's trials at a finer
//! resolution.
//!
//! Each trial is saved when it ends, so an interrupted run continues where it stopped.

mod chart;
mod contender;
mod tables;

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use chaos_tests::clock::{monotonic_ns, realtime_ns};
use chaos_tests::run::Interrupt;
use chaos_tests::trial::{self, Deployment, On, Report, Row};
use clap::builder::PossibleValuesParser;
use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::report::MS;
use crate::{Result, report};
use contender::{CONTENDERS, Contender, Software};

/// The faults to inject into the active router, as (name in the matrix, table title).
static FAULTS: [(&str, &str); 5] = [
    ("crash", "Host crash (silent cut + kill -9)"),
    ("link-down", "Link down"),
    ("kill", "Kill -9 of atmd, or of keepalived's VRRP process"),
    ("stop", "SIGSTOP, then SIGCONT"),
    ("partition", "Partition between the routers, then healed"),
];

#[derive(Debug, Serialize, Deserialize)]
struct Trial {
    contender: String,
    fault: String,
    /// The number of invalid attempts before this one.
    repeats: usize,
    report: Report,
    /// ATM only: time from the fault to election, commit, catch-up, lease and first announcement.
    steps_ns: Option<[u64; 5]>,
}

/// An invalid trial is repeated, up to this many attempts in all.
const ATTEMPTS_MAX: usize = 3;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Trials of each router under each fault; 0 only reports the saved trials
    #[arg(long, value_name = "N", default_value_t = 20)]
    trials: usize,
    /// The routers to measure, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(CONTENDERS.iter().map(|it| it.name)))]
    contenders: Vec<String>,
    /// The faults to inject, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(FAULTS.iter().map(|it| it.0)))]
    faults: Vec<String>,
    /// The directory of trials.jsonl; trials that are saved there are not repeated
    #[arg(long, value_name = "DIR", default_value = "target/bench-failover")]
    dir: PathBuf,
    /// Write failover.svg and results/failover.csv into this directory, and update its FAILOVER.md
    #[arg(long, value_name = "DIR")]
    write: Option<PathBuf>,
}

/// Runs the missing trials, then reports on all trials. Fails if one could not be measured.
///
/// The routers take turns in random order, so background load affects them equally.
pub(crate) fn run(args: &Args) -> Result<()> {
    fs::create_dir_all(&args.dir)?;
    let path = args.dir.join("trials.jsonl");
    let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
    let saved = fs::read_to_string(&path)?;
    // An interruption may have left an incomplete line.
    let mut trials: Vec<Trial> = saved.lines().flat_map(serde_json::from_str).collect();
    let is_wanted = |names: &[String], name| names.is_empty() || names.iter().any(|it| it == name);
    let (mut contenders, mut skipped) = (Vec::new(), String::new());
    for contender in CONTENDERS
        .iter()
        .filter(|it| is_wanted(&args.contenders, it.name))
    {
        match contender
            .setup()
            .product
            .missing_package(&contender.shape())
        {
            Some(program) => skipped += &format!("Not measured: {contender} (no {program}).\n\n"),
            None => contenders.push(contender),
        }
    }
    let mut faults: Vec<_> = FAULTS
        .iter()
        .filter(|it| is_wanted(&args.faults, it.0))
        .collect();
    let (mut rng, mut failed) = (Pcg64::seed_from_u64(realtime_ns()), 0);
    for round in 0..args.trials {
        contenders.shuffle(&mut rng);
        for contender in &contenders {
            faults.shuffle(&mut rng);
            let mut running = None;
            for (name, _) in &faults {
                if select(&trials, contender.name, name).len() > round {
                    continue;
                }
                let Some(trial) = measure(&mut running, contender, name, &args.dir, &mut rng)
                else {
                    failed += 1;
                    continue;
                };
                write!(file, "\n{}", serde_json::to_string(&trial)?)?;
                trials.push(trial);
            }
        }
    }
    print!("\n{skipped}{}", tables::format_all(&trials));
    if let Some(dir) = &args.write {
        let machine = report::machine(&["keepalived", "conntrackd"]);
        let path = dir.join("FAILOVER.md");
        report::write_data(
            &path,
            "failover.csv",
            &tables::format_data(&trials, &machine),
        )?;
        let tables = skipped + &tables::format_overview(&trials);
        let results = format!(
            "Measured on {machine}.\n\n![Outage and split brain, one dot per trial](failover.svg)\n\n{tables}"
        );
        report::write_between(&path, "results", &results)?;
        fs::write(dir.join("failover.svg"), chart::draw(&trials))?;
    }
    match failed {
        0 => Ok(()),
        _ => Err(format!("{failed} trials could not be measured").into()),
    }
}

/// Runs one trial in `dir`. Reuses the `running` ATMs if the previous trial left them healthy. The
/// other products may be left with stale addresses, so they get a new lab each time.
fn measure(
    running: &mut Option<Deployment>,
    contender: &Contender,
    name: &str,
    dir: &Path,
    rng: &mut Pcg64,
) -> Option<Trial> {
    let (row, dir) = (Row::find(name, On::Active)?, dir.join(contender.name));
    let mut attempt = |repeats| -> Result<Trial> {
        let start = || Deployment::start(&contender.shape(), &contender.setup(), &dir);
        let deployment = running.take().map_or_else(start, Ok)?;
        let phase = Duration::from_micros(rng.random_range(0..contender.heartbeat_ms * 1000));
        let options = contender.options(phase);
        let report = trial::run(&deployment, row, &options, &dir, &Interrupt::default())?;
        if !report.is_valid {
            return Err("the machine was too busy".into());
        }
        let is_atm = contender.software == Software::Atm;
        let steps_ns = is_atm.then(|| failover_steps(&deployment, report.fault_at_ns));
        *running = (is_atm && report.has_recovered).then_some(deployment);
        Ok(Trial {
            contender: contender.name.to_owned(),
            fault: name.to_owned(),
            repeats,
            report,
            steps_ns: steps_ns.flatten(),
        })
    };
    for repeats in 0..ATTEMPTS_MAX {
        match attempt(repeats) {
            Ok(trial) => {
                println!(
                    "{} {name}: outage {} ms",
                    contender.name,
                    trial.report.outage_ns / MS
                );
                return Some(trial);
            }
            Err(error) => println!("{} {name}: {error}", contender.name),
        }
    }
    None
}

/// Returns the times from the fault, in CLOCK_MONOTONIC, to the steps of the latest failover.
fn failover_steps(deployment: &Deployment, fault_at_ns: u64) -> Option<[u64; 5]> {
    let (host, _) = deployment.cluster().active().ok()?;
    let it = deployment.cluster().status(&host).ok()?.last_failover?;
    let fault_at = realtime_ns() - monotonic_ns() + fault_at_ns;
    let steps = [
        it.elected_at_ns,
        it.committed_at_ns,
        it.table_at_ns,
        it.claimed_at_ns,
        it.first_arp_at_ns,
    ];
    Some(steps.map(|at| it.unix_ns(at).saturating_sub(fault_at)))
}

fn select<'a>(trials: &'a [Trial], contender: &str, fault: &str) -> Vec<&'a Trial> {
    let is_match = |trial: &&Trial| trial.contender == contender && trial.fault == fault;
    trials.iter().filter(is_match).collect()
}

#[cfg(test)]
mod tests {
    use chaos_tests::lab::{ready, skipped, tool_path};

    use super::*;

    fn run_trial(name: &str, fault: &str) -> Report {
        let contender = CONTENDERS.iter().find(|it| it.name == name).unwrap();
        let dir = std::env::temp_dir().join(format!("atm-bench-{}", std::process::id()));
        let trial = measure(
            &mut None,
            contender,
            fault,
            &dir,
            &mut Pcg64::seed_from_u64(1),
        );
        let _ = fs::remove_dir_all(dir.join(name));
        trial.unwrap().report
    }

    #[test]
    #[ignore = "slow: make test-full"]
    fn a_crash_of_the_active_atm_causes_only_an_outage() {
        if ready() {
            let trial = run_trial("atmd-100ms", "crash");
            assert!(
                trial.has_recovered && trial.outage_ns > 20 * MS,
                "{trial:?}"
            );
            assert_eq!(trial.split_brain_ns, None);
            assert_eq!(trial.connections.map(|it| it.alive), [50, 50]);
        }
    }

    #[test]
    #[ignore = "slow: make test-full"]
    fn a_pause_of_keepalived_causes_a_split_brain_and_a_kill_no_lasting_one() {
        if tool_path("keepalived").is_none() {
            skipped("keepalived is not installed");
        } else if ready() {
            let trial = run_trial("keepalived-100ms", "kill");
            assert!(
                trial.has_recovered && !trial.split_brain_to_the_end,
                "{trial:?}"
            );
            let trial = run_trial("keepalived-100ms", "stop");
            assert!(
                trial.split_brain_ns.is_some() && trial.split_brain_to_the_end,
                "{trial:?}"
            );
        }
    }
}
