//! A soak test: a long chaos run in which most daemons never end, so that a leak can show.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use conf::Protocol;

use super::usage::Usage;
use super::{HISTORY_FILE, Interrupt, Judgement, Options, RunError, judge, play};
use crate::cluster::Cluster;
use crate::history::{History, Recorder};
use crate::lab::{LINES_PORT, LabError};
use crate::nemesis::{Fault, Schedule, Target, TargetedFault};
use crate::services::{ECHO_PORT, EchoServer, serve_echo, with_echo};
use crate::workload::{Endpoint, Everyday};

/// The name of the plots in a report directory.
pub const USAGE_PICTURE_FILE: &str = "usage.svg";

/// The name of their samples.
const USAGE_FILE: &str = "usage.json";

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The time between the starts of two faults, and the time for which each lasts.
const FAULT_INTERVAL_MS: usize = 60_000;
const FAULT_MS: u64 = 5_000;

/// Runs for `time` with a fault each minute. Also fails unless the resources of every daemon and
/// the outages stay level.
pub fn soak(
    options: &Options,
    seed: u64,
    time: Duration,
    interrupt: &Interrupt,
) -> Result<Judgement, RunError> {
    let (report, mut usage) = (&options.report, Usage::default());
    let schedule = schedule(seed, options.atms, time);
    let mut failure = None;
    let mut missing = play(
        options,
        &schedule,
        with_echo,
        interrupt,
        |cluster, recorder, stop| {
            let traffic = start_traffic(cluster, seed, recorder);
            let begun = Instant::now();
            while !stop.sleep_until(Instant::now() + SAMPLE_INTERVAL) {
                usage.sample(cluster, begun.elapsed());
            }
            failure = traffic.err();
        },
    )?;
    missing.extend(failure.map(|error| format!("no everyday traffic: {error}")));
    usage.add_outages(&History::read(&report.join(HISTORY_FILE))?);
    missing.extend(usage.growth(time));
    // Serializing numbers, strings and maps with string keys cannot fail.
    let json = serde_json::to_string(&usage).unwrap_or_default();
    for (name, text) in [(USAGE_FILE, json), (USAGE_PICTURE_FILE, usage.draw(time))] {
        let file = report.join(name);
        fs::write(&file, text).map_err(RunError::file("write", &file))?;
    }
    judge(report, missing)
}

fn start_traffic(
    cluster: &Cluster,
    seed: u64,
    recorder: &Recorder,
) -> Result<(Everyday, Vec<EchoServer>), LabError> {
    let services = [
        ("lines", LINES_PORT, Protocol::Tcp),
        ("echo", ECHO_PORT, Protocol::Udp),
    ];
    let services = services.map(|(name, port, protocol)| Endpoint {
        name: name.to_owned(),
        address: SocketAddr::new(cluster.target(), port),
        protocol,
        servers: Vec::new(),
        keeps_connections: true,
    });
    let servers = serve_echo(cluster.lab())?;
    Everyday::add_routes(cluster.lab())?;
    Ok((
        Everyday::start(cluster.lab(), &services, seed, recorder)?,
        servers,
    ))
}

/// Repeats the same faults, so that early and late outages compare. Only the last ATM's process is
/// ever ended.
fn schedule(seed: u64, atms: usize, time: Duration) -> Schedule {
    let last = Target::Atm(u16::try_from(atms).unwrap_or(u16::MAX));
    let faults = [
        (Target::Active, Fault::STOP),
        (Target::Active, Fault::CUT),
        (last, Fault::KILL),
        (Target::Active, Fault::SWITCHOVER),
        (Target::Active, Fault::LINK_DOWN),
    ];
    let mut schedule = Schedule::new(seed, u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let starts = (2 * FAULT_MS..schedule.length_ms).step_by(FAULT_INTERVAL_MS);
    for (from_ms, (target, fault)) in starts.zip(faults.into_iter().cycle()) {
        schedule.add(
            from_ms,
            from_ms + FAULT_MS,
            TargetedFault::new(target, fault),
        );
    }
    schedule
}
