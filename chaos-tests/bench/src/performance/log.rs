//! Measures what the connection log costs, and the commands that list and count connections.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chaos_tests::cluster::{SETTLE_MAX, wait_until};
use chaos_tests::lab::program;

use super::IS_DEBUG;
use super::clients::{fill_table, run_during};
use super::connections::{RATE, add_rates};
use super::flows::Flows;
use crate::report::Samples;
use crate::rig::{BRIDGE, DIRECT, NAT, Rig, Setup, TUNNEL};

pub(super) const COMMAND_TIME: &str = "Time of `atmctl`, by the number of connections, ms";

const SOURCE: &str = "source=192.168.7.50";

pub(super) fn measure(samples: &mut Samples) {
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(&directory, Permissions::from_mode(0o777)).unwrap();
    let file = directory.path().join("connections.log");
    let logging = Setup {
        toml: &format!("connection_log = '{}'\n", file.display()),
        options: "log=all",
        nat: SOURCE,
        ..Setup::DEFAULT
    };
    measure_rates(samples, logging);
    let lines = fs::read_to_string(&file).unwrap().lines().count();
    samples.add("Lines in the log", "all", lines as f64);
    measure_commands(samples, logging);
}

fn measure_rates(samples: &mut Samples, logging: Setup<'_>) {
    let options = "";
    let rigs = [Setup { options, ..logging }, logging].map(Rig::start);
    rigs.iter().for_each(fill_table);
    let [silent, logged] = &rigs;
    let routes = [
        (silent, DIRECT),
        (logged, DIRECT.named("direct, log=all")),
        (silent, NAT.named("nat source=")),
        (logged, NAT.named("nat source=, log=all")),
        (silent, BRIDGE),
    ];
    add_rates(samples, RATE, routes);
    let opened = logged.counter("connection-opened");
    samples.add("Connections to be logged", "all", opened);
    rigs.iter().for_each(Rig::assert_no_failover);
}

fn measure_commands(samples: &mut Samples, logging: Setup<'_>) {
    let pool = Setup::LARGE.pool;
    let rig = Rig::start(Setup { pool, ..logging });
    let mut flows = Flows::none(&rig, TUNNEL);
    let many = if IS_DEBUG { 2500 } else { 250_000 };
    flows.rate /= 4;
    for count in [100, many] {
        flows = flows.grow_to(count);
        let send = flows.sender(0..count);
        let has_all = || {
            let known = rig.counter("engine-connections");
            let has_all = known >= count.into();
            has_all.then_some(()).ok_or_else(|| {
                send(flows.rate);
                known.to_string()
            })
        };
        wait_until("all connections", SETTLE_MAX, has_all).unwrap();
        let mut add = |name: &str, time: Duration| {
            let name = format!("{count}: {name}");
            samples.add(COMMAND_TIME, &name, time.as_secs_f64() * 1e3);
        };
        for (name, arguments) in [
            ("connections", "connections"),
            ("--translated", "connections --translated 192.168.7.50:9999"),
            ("--state", "connections --state half-open"),
            ("client top", "client top"),
            ("status --all", "status --all"),
        ] {
            let (mut command, begun) = (atmctl(&rig, arguments), Instant::now());
            let done = command.output().unwrap();
            add(name, begun.elapsed());
            assert!(done.status.success(), "{arguments}: {done:?}");
        }
        add("--follow, first line", first_line(&rig));
        for (method, body) in [
            ("AddServer", r#"{"name": "10.1.0.99", "like": "serv2"}"#),
            ("RemoveServer", r#"{"server": "10.1.0.99"}"#),
        ] {
            add(&format!("{method}, by curl"), time_call(&rig, method, body));
        }
    }
}

/// Returns the time until `--follow` prints a line, while 100 connections close each second.
fn first_line(rig: &Rig) -> Duration {
    let mut command = atmctl(rig, "--output json connections --follow");
    run_during(rig, DIRECT, 1, Duration::from_millis(10), |_| {
        let (begun, mut line) = (Instant::now(), String::new());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap());
        lines.read_line(&mut line).unwrap();
        let time = begun.elapsed();
        child.kill().and_then(|()| child.wait()).unwrap();
        assert!(line.contains("outcome"), "{line}");
        time
    })
}

/// Returns the time of a call of the JSON API, with its TLS handshake.
fn time_call(rig: &Rig, method: &str, body: &str) -> Duration {
    let token = atmctl(rig, "console --token").output().unwrap().stdout;
    let token = String::from_utf8(token).unwrap();
    let header = format!("Authorization: Bearer {}", token.trim());
    let host = rig.lab().host(&rig.active()).unwrap();
    let url = format!("https://{}:910/api/v1/{method}", host.address());
    let argv = [
        "curl",
        "-ksS",
        "--fail-with-body",
        "-H",
        &header,
        "--json",
        body,
        &url,
    ];
    let mut command = host.foreground(&argv.map(str::to_owned)).unwrap();
    let begun = Instant::now();
    let done = command.output().unwrap();
    assert!(done.status.success(), "{method}: {done:?}");
    begun.elapsed()
}

fn atmctl(rig: &Rig, arguments: &str) -> Command {
    let atmctl = program("atmctl").unwrap();
    let argv = [atmctl.to_str().unwrap()].into_iter();
    let argv = Vec::from_iter(argv.chain(arguments.split(' ')).map(str::to_owned));
    let host = rig.lab().host(&rig.active()).unwrap();
    host.foreground(&argv).unwrap()
}
