//! `chaos steady`: checks that a busy machine and a slightly lossy network cause no failover.

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use chaos_tests::injectors::Busy;
use chaos_tests::lab::with_causes;
use chaos_tests::matrix::{SHAPES, Suite};
use chaos_tests::run::{Interrupt, RunError};
use chaos_tests::trial::{self, Deployment, On, Product, Report, Row, SLIGHT_LOSS, Setup, Shape};
use checkers::Checker;
use clap::builder::PossibleValuesParser;

use super::output::{self, Output};
use super::{matrix, privileges, run};

/// The checks that must pass. The others fail because clients lose their own packets.
const REQUIRED: [Checker; 2] = [Checker::SingleOwner, Checker::Connections];

/// Options of `chaos steady`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only these shapes, separated by commas [default: all, side by side]
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(SHAPES.map(|it| it.0)))]
    shape: Vec<String>,
    /// How long to watch: 30s, 10m, 8h
    #[arg(long, value_parser = run::time, default_value = "20m")]
    time: Duration,
    /// The directory of the logs and pictures
    #[arg(long, value_name = "DIR", default_value = "target/steady")]
    dir: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

pub(crate) fn main(args: &Args) -> ExitCode {
    let shapes = match matrix::built_in_shapes(Suite::Faults, &args.shape) {
        Ok(shapes) => shapes,
        Err(error) => return output::wrong_usage(&*error),
    };
    if let Err(code) = privileges::settle() {
        return code;
    }
    output::conclude(watch_all(args, &shapes))
}

/// Returns whether every shape stayed as it was.
fn watch_all(args: &Args, shapes: &[Shape]) -> Result<bool, Box<dyn Error>> {
    let (interrupt, _busy) = (&Interrupt::listen()?, Busy::start()?);
    let (count, seconds, dir) = (shapes.len(), args.time.as_secs(), args.dir.display());
    eprintln!("watching {count} shapes for {seconds} s; logs and pictures go to {dir}");
    let reports = thread::scope(|scope| {
        let start = |shape| scope.spawn(move || watch(args, shape, interrupt));
        let threads = Vec::from_iter(shapes.iter().map(start));
        for second in 1_u64.. {
            if threads.iter().all(thread::ScopedJoinHandle::is_finished) {
                break;
            } else if second % 60 == 0 {
                eprintln!("{second} s");
            }
            thread::sleep(Duration::from_secs(1));
        }
        let join = |it: thread::ScopedJoinHandle<'_, _>| it.join().expect("a trial has panicked");
        Vec::from_iter(threads.into_iter().map(join))
    });
    let mut has_passed = true;
    for (shape, report) in shapes.iter().map(Shape::name).zip(reports) {
        let report: Report = match report {
            Ok(report) => report,
            Err(error) => {
                eprintln!("error: {shape}: {}", with_causes(&error));
                has_passed = false;
                continue;
            }
        };
        let is_required =
            |name: &&String| *name == "panic" || REQUIRED.iter().any(|it| it.name() == *name);
        let failed = Vec::from_iter(report.failed.iter().filter(is_required).cloned());
        let (moves, lost) = (report.moves, report.lost_connections());
        has_passed &= moves == 0 && failed.is_empty();
        match args.output {
            Output::Table => println!(
                "{shape:16} {moves} moves, {lost} connections lost {}",
                failed.join(" ")
            ),
            Output::Json => println!(
                "{}",
                serde_json::json!({ "shape": shape, "report": report })
            ),
        }
    }
    Ok(has_passed)
}

fn watch(args: &Args, shape: &Shape, interrupt: &Interrupt) -> Result<Report, RunError> {
    let dir = args.dir.join(shape.name());
    let options = trial::Options {
        hold: args.time,
        crashes_on_top: false,
        ..trial::Options::for_shape(shape)
    };
    let row = Row {
        kind: &SLIGHT_LOSS,
        on: On::All,
    };
    let deployment = Deployment::start(shape, &Setup::new(Product::Atm), &dir)?;
    trial::run(&deployment, row, &options, &dir, interrupt)
}
