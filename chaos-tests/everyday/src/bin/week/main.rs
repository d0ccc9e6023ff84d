//! A week of everyday traffic through the real forwarding core and replicated state (P15).

mod atms;
mod clients;
mod day;
mod network;
mod site;
mod world;

use std::process::ExitCode;

use checkers::{KnownFailures, Outcome};
use clap::{Parser, ValueEnum, value_parser};
use serde_json::json;

use crate::site::Host;
use crate::world::World;

const KNOWN_FILE: &str = "chaos-tests/everyday/known-failures.txt";
const KNOWN: &str = include_str!("../../../known-failures.txt");

/// Run a week of everyday traffic in simulated time, and judge what the clients get. Exits with 1
/// unless exactly the known checks fail.
#[derive(Parser)]
#[command(name = "week")]
struct Args {
    /// Determines the clients, and the forwarding method that goes with each scheduler
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of days to simulate
    #[arg(long, default_value_t = 7, value_parser = value_parser!(u16).range(1..=366))]
    days: u16,
    /// Multiplies the traffic and the table. At 25, the table has its default size
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(1..=100))]
    scale: u8,
    /// Format of the results
    #[arg(long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let known = KnownFailures::parse(KNOWN, "PHASE").expect(KNOWN_FILE);
    for host in Host::all() {
        eprintln!(
            "{}: {}, {}",
            host.vip(),
            host.scheduler(),
            host.method(args.seed)
        );
    }
    let mut world = World::new(args.seed, args.scale);
    for day in 1..=args.days {
        eprintln!("seed {}: day {day} of {}", args.seed, args.days);
        world.run_day();
    }
    let mut differences = Vec::new();
    for (phase, entries_max, mut verdicts) in world.finish() {
        let phase = phase.name();
        verdicts
            .0
            .retain(|it| it.outcome != Outcome::NothingToCheck);
        match args.output {
            Format::Text => println!("== {phase}: up to {entries_max} entries\n{verdicts}"),
            Format::Json => {
                let row = json!({"phase": phase, "entries_max": entries_max, "verdicts": verdicts});
                println!("{row}");
            }
        }
        let failed = Vec::from_iter(verdicts.violated().map(|it| it.name().to_owned()));
        differences.extend(known.differences(phase, &failed));
    }
    for difference in &differences {
        eprintln!("{KNOWN_FILE}: {difference}");
    }
    ExitCode::from(u8::from(!differences.is_empty()))
}
