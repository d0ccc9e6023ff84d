//! Measures failover beside keepalived, conntrackd and ucarp, with the same faults and client.
//!
//! Each trial is saved when it ends, so an interrupted run continues where it stopped.

mod chart;
mod contender;
mod pair;
mod proxies;
mod tables;
mod trial;

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use chaos_tests::clock::realtime_ns;
use chaos_tests::nemesis::Fault;
use clap::builder::PossibleValuesParser;
use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::prober::MS;
use crate::{Result, ecmp, report};
use contender::{CONTENDERS, Contender, Routers};
use trial::Trial;

/// The faults of the active router: name on the command line, title of the table, and the fault.
static FAULTS: [(&str, &str, Fault); 7] = [
    ("crash", "Host crash (silent cut + kill -9)", Fault::CRASH),
    ("link-down", "Link down", Fault::LINK_DOWN),
    ("kill", "Kill -9 of the router's processes", Fault::KILL),
    ("stop", "SIGSTOP, then SIGCONT", Fault::STOP),
    (
        "partition",
        "Partition between the routers, then healed",
        Fault::CUT_PEERS,
    ),
    (
        "blocked",
        "A firewall drops VRRP or the Peer port, then healed",
        Fault::BLOCK_PEER_PORT,
    ),
    (
        "gateway",
        "The gateway does not answer, then healed",
        Fault::CUT_GATEWAY,
    ),
];

/// An invalid trial is repeated, up to this many attempts in all.
const ATTEMPTS_MAX: usize = 3;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Trials of each router under each fault; 0 only reports the saved trials
    #[arg(long, value_name = "N", default_value_t = 20)]
    trials: usize,
    /// The routers to measure, separated by commas [default: all]
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(CONTENDERS.iter().map(|it| it.name)))]
    contenders: Vec<String>,
    /// The faults to inject, separated by commas [default: all]
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(FAULTS.iter().map(|it| it.0)))]
    faults: Vec<String>,
    /// The directory of trials.jsonl; trials that are saved there are not repeated
    #[arg(long, value_name = "DIR", default_value = "target/bench-failover")]
    dir: PathBuf,
    /// Write FAILOVER.md and failover.svg into this directory
    #[arg(long, value_name = "DIR")]
    write: Option<PathBuf>,
}

/// Runs the missing trials and reports all. Fails if a trial could not be measured.
///
/// The routers take turns in random order, so background load affects all of them alike.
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
        match contender.missing_program() {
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
            let mut routers = None;
            for (name, _, fault) in &faults {
                if !contender.suffers(fault) || select(&trials, contender.name, name).len() > round
                {
                    continue;
                }
                let Some(trial) = measure(&mut routers, contender, name, fault, &mut rng) else {
                    failed += 1;
                    continue;
                };
                write!(file, "\n{}", serde_json::to_string(&trial)?)?;
                trials.push(trial);
            }
        }
    }
    let tables = skipped + &tables::format_all(&trials);
    print!("\n{tables}");
    if let Some(dir) = &args.write {
        let packages = ["keepalived", "conntrackd", "ucarp", "haproxy"];
        let page = report::page(include_str!("page.md"), &packages, &tables);
        let path = dir.join("FAILOVER.md");
        let before = fs::read_to_string(&path).unwrap_or_default();
        fs::write(path, page.replace("{ecmp}", ecmp::section_of(&before)))?;
        fs::write(dir.join("failover.svg"), chart::draw(&trials))?;
    }
    match failed {
        0 => Ok(()),
        _ => Err(format!("{failed} trials could not be measured").into()),
    }
}

/// Runs one trial. Reuses `routers` if the previous trial left them healthy.
fn measure(
    routers: &mut Option<Routers>,
    contender: &'static Contender,
    name: &str,
    fault: &Fault,
    rng: &mut Pcg64,
) -> Option<Trial> {
    let mut attempt = |repeats| -> Result<Trial> {
        let running = routers.take().map_or_else(|| contender.start(), Ok)?;
        let delay = Duration::from_micros(rng.random_range(0..contender.heartbeat_ms * 1000));
        let (trial, victim) = trial::run(&running, contender, (name, fault), delay)?;
        match running.restore(&victim) {
            Ok(()) => *routers = Some(running),
            Err(error) => println!("{}: starting a new lab: {error}", contender.name),
        }
        Ok(Trial { repeats, ..trial })
    };
    for repeats in 0..ATTEMPTS_MAX {
        match attempt(repeats) {
            Ok(trial) => {
                println!(
                    "{} {name}: outage {} ms",
                    contender.name,
                    trial.outage_ns / MS
                );
                return Some(trial);
            }
            Err(error) => println!("{} {name}: {error}", contender.name),
        }
    }
    None
}

fn select<'a>(trials: &'a [Trial], contender: &str, fault: &str) -> Vec<&'a Trial> {
    let is_match = |trial: &&Trial| trial.contender == contender && trial.fault == fault;
    trials.iter().filter(is_match).collect()
}

#[cfg(test)]
mod tests {
    use chaos_tests::lab::{ready, skipped, tool_path};

    use super::*;

    fn run_trial(name: &str, fault: &Fault) -> Trial {
        let contender = CONTENDERS.iter().find(|it| it.name == name).unwrap();
        measure(
            &mut None,
            contender,
            "",
            fault,
            &mut Pcg64::seed_from_u64(1),
        )
        .unwrap()
    }

    #[test]
    #[ignore = "slow: make test-full"]
    fn a_crash_of_the_active_atm_causes_only_an_outage() {
        if ready() {
            let trial = run_trial("atmd-100ms", &Fault::CRASH);
            assert!(trial.recovered && trial.outage_ns > 20 * MS, "{trial:?}");
            assert_eq!(trial.split_brain_ns, 0);
            assert_eq!(trial.connections.unwrap().map(|it| it.alive), [50, 50]);
        }
    }

    #[test]
    #[ignore = "slow: make test-full"]
    fn killing_keepalived_causes_a_split_brain() {
        if tool_path("keepalived").is_none() {
            skipped("keepalived is not installed");
        } else if ready() {
            let trial = run_trial("keepalived-100ms", &Fault::KILL);
            assert!(
                trial.split_brain_ns > 0 && trial.split_brain_to_the_end,
                "{trial:?}"
            );
        }
    }
}
