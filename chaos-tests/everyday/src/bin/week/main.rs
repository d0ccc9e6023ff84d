//! A week of everyday traffic through the real forwarding core and replicated state (P15).

mod atms;
mod clients;
mod day;
mod network;
mod site;
mod world;

use std::process::ExitCode;

use checkers::Outcome;
use clap::{Parser, ValueEnum, value_parser};
use serde_json::json;

use crate::site::Host;
use crate::world::World;

/// Run a week of everyday traffic in simulated time, and judge what the clients get. Exits with 1
/// if a check fails.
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
    let mut has_failed = false;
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
        has_failed |= verdicts.violated().next().is_some();
    }
    ExitCode::from(u8::from(has_failed))
}
