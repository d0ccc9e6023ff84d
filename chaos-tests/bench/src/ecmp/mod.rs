//! Compares ATM with consistent hashing in nftables, both behind ECMP. Measures the connections
//! lost under the same faults, and how long a route outlives its ATM.

mod balancers;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{OPEN_MAX, SETTLE_MAX};
use chaos_tests::lab::{LINES_PORT, Lab, RoutingDaemon, connector};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::{Fault, Nemesis, Target};

use crate::Result;
use crate::report::{self, SUMMARY_COLUMNS, Samples, Summary};
use Change::{AddServer, Crash, DrainServer, Rehash, Return};
use balancers::{Balancers, Kind};

/// The sentence above the table of the routes.
const ROUTES: &str =
    "The time of a route includes that of injecting the fault and asking the router.";

/// The number of connections of each kind, busy and idle.
const CONNECTIONS: usize = 100;
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after each step, so that the busy connections use the new paths.
const STEP_PAUSE: Duration = Duration::from_secs(2);

/// The interval at which the router is polled while timing a route.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Clone, Copy)]
enum Change {
    /// The first balancer loses power.
    Crash,
    /// The crashed balancer starts again.
    Return,
    Rehash,
    DrainServer,
    AddServer,
}

/// Each scenario is a series of steps, and the changes of a step happen at the same time.
const SCENARIOS: [(&str, &[&[Change]]); 5] = [
    (
        "a balancer crashes and returns, and the router rehashes",
        &[&[Crash], &[Return], &[Rehash]],
    ),
    ("a server is drained", &[&[DrainServer]]),
    (
        "a server is drained as a balancer crashes",
        &[&[DrainServer, Crash]],
    ),
    (
        "a server is added, and the router rehashes",
        &[&[AddServer], &[Rehash]],
    ),
    (
        "all of these",
        &[
            &[DrainServer, Crash, Rehash],
            &[AddServer, Return],
            &[Rehash],
        ],
    ),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// How often to measure each figure
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Replace the section "Behind ECMP" of this page, and write results/ecmp.csv beside it
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
    /// Print every sample as JSON instead of the tables
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    RoutingDaemon::Bird.require()?;
    let (mut lost, mut routes) = (Samples::default(), Samples::default());
    for _ in 0..args.rounds {
        for kind in Kind::ALL {
            let balancers = Balancers::start(kind, RoutingDaemon::Bird)?;
            for (name, steps) in SCENARIOS {
                let figure = format!("Lost of {} connections: {name}", 2 * CONNECTIONS);
                lost.add(&figure, kind.name(), count_lost(&balancers, steps)? as f64);
            }
        }
        for daemon in [RoutingDaemon::Bird, RoutingDaemon::Frr] {
            daemon.require()?;
            measure_routes(daemon, &mut routes)?;
        }
    }
    let run = format!("Measured on {}.", report::machine(&["bird2", "frr"]));
    let results = [lost.summarize(&run), routes.summarize(&run)];
    let rows = results.concat();
    match args.json {
        true => println!("{}", serde_json::to_string(&[lost, routes])?),
        false => print!("{}", report::tables(&rows)),
    }
    if let Some(path) = &args.write {
        let lines: String = rows.iter().map(Summary::to_csv).collect();
        report::write_data(path, "ecmp.csv", &format!("{SUMMARY_COLUMNS}\n{lines}"))?;
        let (lost, routes) = (
            format_medians(&run, &results[0]),
            format_medians(ROUTES, &results[1]),
        );
        report::write_between(path, "ECMP", &format!("{}\n\n{routes}", lost.trim_end()))?;
    }
    Ok(())
}

/// Formats a caption, and a table with a row for each figure and a column for each contender.
fn format_medians(caption: &str, rows: &[Summary]) -> String {
    let (mut columns, mut lines) = (Vec::new(), Vec::new());
    for figure in rows.chunk_by(|one, other| one.figure == other.figure) {
        columns = figure.iter().map(|row| row.name.as_str()).collect();
        let mut line = vec![figure[0].figure.clone()];
        line.extend(
            figure
                .iter()
                .map(|row| row.median.trim_end_matches(".00").to_owned()),
        );
        lines.push(line);
    }
    report::table(
        caption,
        &format!("median | {}", columns.join(" | ")),
        &lines,
    )
}

/// Opens busy and idle connections, plays `steps`, and returns how many connections broke.
fn count_lost(balancers: &Balancers, steps: &[&[Change]]) -> Result<usize> {
    balancers.restore()?;
    let clients = [BUSY_INTERVAL, IDLE_INTERVAL].map(|interval| open(balancers.lab(), interval));
    let clients = clients.into_iter().collect::<Result<Vec<_>>>()?;
    for changes in steps {
        thread::scope(|scope| {
            let apply = |change| scope.spawn(move || balancers.apply(change).unwrap());
            changes.iter().copied().map(apply).for_each(drop);
        });
        balancers.wait_for_routes()?;
        thread::sleep(STEP_PAUSE);
    }
    // An idle connection sends data again before it closes.
    let reports = clients.into_iter().map(|client| client.finish(OPEN_MAX));
    Ok(reports.map(|it| it.connections - it.alive).sum())
}

fn open(lab: &Lab, interval: Duration) -> Result<Client> {
    let service = SocketAddr::from((lab.vips()[0], LINES_PORT));
    let connect = connector(lab.host("client")?.namespace(), service, OPEN_MAX);
    let client = Client::open(Options::new(CONNECTIONS, interval), connect)?;
    match client.wait_open(OPEN_MAX) {
        true => Ok(client),
        false => Err(format!("cannot connect: {:?}", client.snapshot().open_failures).into()),
    }
}

/// Measures the time from the start of each fault until the router has no route to that ATM.
fn measure_routes(daemon: RoutingDaemon, samples: &mut Samples) -> Result<()> {
    let balancers = Balancers::start(Kind::Atm, daemon)?;
    let (lab, victim) = (balancers.lab(), balancers::VICTIM);
    let nemesis = Nemesis::for_lab(lab);
    for (name, fault) in [
        ("kill -9", Fault::KILL),
        ("a silent crash, with BFD at 5 x 100 ms", Fault::CUT),
        ("SIGSTOP", Fault::STOP),
    ] {
        balancers.restore()?;
        let time_route = || {
            let begun = Instant::now();
            while lab
                .next_hops(lab.vips()[0].into())
                .unwrap()
                .iter()
                .any(|hop| hop == victim)
            {
                assert!(begun.elapsed() < SETTLE_MAX, "the route stays after {name}");
                thread::sleep(POLL_INTERVAL);
            }
            begun.elapsed()
        };
        let (injected, time) = thread::scope(|scope| {
            let time = scope.spawn(time_route);
            (
                nemesis.inject(Target::Host(victim.to_owned()), fault),
                time.join().unwrap(),
            )
        });
        let figure = format!("Time for which a route outlives {name}, ms");
        samples.add(&figure, daemon.name(), time.as_secs_f64() * 1e3);
        injected?.1.run(&nemesis)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use chaos_tests::lab::{ready, skipped};

    use super::*;

    #[test]
    fn the_medians_have_a_column_for_each_contender() {
        let mut samples = Samples::default();
        samples.add("Lost", "nftables", 40.0);
        samples.add("Lost", "atmd", 0.0);
        let table = "Monday.\n\n| median | nftables | atmd |\n|---|---|---|\n| Lost | 40 | 0 |\n\n";
        assert_eq!(format_medians("Monday.", &samples.summarize("")), table);
    }

    #[test]
    #[ignore = "slow: make test-full"]
    fn only_a_hash_without_a_shared_table_loses_connections() {
        if let Err(missing) = RoutingDaemon::Bird.require() {
            return skipped(missing);
        }
        for kind in Kind::ALL.into_iter().filter(|_| ready()) {
            let balancers = Balancers::start(kind, RoutingDaemon::Bird).unwrap();
            let lost = count_lost(&balancers, SCENARIOS[4].1).unwrap();
            assert_eq!(lost > 0, kind == Kind::Nftables, "{}: {lost}", kind.name());
        }
    }
}
