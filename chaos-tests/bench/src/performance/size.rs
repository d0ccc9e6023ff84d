//! Measures memory and time with a long history, and with many servers, services, floating
//! addresses and connections.

use std::fs;
use std::io::Read as _;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use chaos_tests::cluster::{SETTLE_MAX, wait_until};
use chaos_tests::lab::program;
use chaos_tests::sizes::Growing;

use super::cpu::processes;
use super::flows::Flows;
use super::idle::field;
use crate::report::Samples;
use crate::rig::{Rig, Setup, TUNNEL};

pub(super) const MEMORY: &str = "Resident memory of the active atmd, MB";
pub(super) const SCRAPE_TIME: &str = "Time of `/metrics` with 2,000 services, ms";
pub(super) const MOVE_TIME: &str = "Time from a switchover of 500 floating addresses, ms";
pub(super) const LIST_MEMORY: &str = "Peak memory of `atmctl connections`, MB";

/// Long enough for a snapshot, and for an assessment of the status.
const SETTLE: Duration = Duration::from_secs(6);

const SERVERS: u16 = 1000;

/// Checks each server every 2 s, as ATM does by default.
const HAPROXY_CONF: &str = "global\n maxconn 1000\nlisten web\n mode tcp\n bind :80\n \
    timeout connect 5s\n timeout client 30s\n timeout server 30s\n";

pub(super) fn measure(samples: &mut Samples) {
    measure_versions(samples);
    measure_servers(samples);
    measure_services(samples);
    measure_floating(samples);
    measure_list(samples);
}

fn measure_versions(samples: &mut Samples) {
    let growing = Growing::start(3).unwrap();
    sleep(SETTLE);
    add_memory(samples, "one server", &growing);
    growing.apply_versions(40).unwrap();
    sleep(SETTLE);
    add_memory(samples, "40 versions of 0.9 MB", &growing);
}

fn measure_servers(samples: &mut Samples) {
    let growing = Growing::start(3).unwrap();
    growing.add_checked_servers(SERVERS).unwrap();
    let lab = growing.cluster.lab();
    let host = lab.host("client").unwrap();
    let line = |n| format!(" server s{n} {}:80 check\n", Growing::server(n));
    let (file, lines) = (host.dir().join("haproxy.cfg"), (0..SERVERS).map(line));
    fs::write(&file, HAPROXY_CONF.to_owned() + &lines.collect::<String>()).unwrap();
    let command = ["haproxy", "-db", "-f", file.to_str().unwrap()];
    host.spawn("haproxy", command, &[]).unwrap();
    sleep(3 * SETTLE);
    add_memory(samples, "1,000 checked servers", &growing);
    let resident = megabytes(&processes(lab, "client", "haproxy")[0], "VmRSS");
    samples.add(MEMORY, "HAProxy with those servers", resident);
}

fn measure_services(samples: &mut Samples) {
    let growing = Growing::start(3).unwrap();
    growing.add_services(2000).unwrap();
    sleep(SETTLE);
    add_memory(samples, "2,000 services on 10 servers", &growing);
    let backup = growing.cluster.others(&growing.active).remove(0);
    for (name, host) in [("active", &growing.active), ("backup", &backup)] {
        let mut times = [(); 5].map(|()| {
            sleep(Duration::from_millis(500));
            let begun = Instant::now();
            let (metrics, time) = (growing.scrape(host).unwrap(), begun.elapsed());
            assert_eq!(metrics.matches("\natm_server_up{").count(), 20_001);
            time
        });
        times.sort();
        samples.add(SCRAPE_TIME, name, times[2].as_secs_f64() * 1e3);
    }
    add_memory(samples, "the same after `/metrics`", &growing);
}

fn measure_floating(samples: &mut Samples) {
    let growing = Growing::start(3).unwrap();
    let (cluster, old) = (&growing.cluster, growing.active.as_str());
    let addresses = growing.add_floating(500).unwrap();
    let wait = |host: &str, is_there| {
        let wait = || wait_for_addresses(&addresses, is_there);
        cluster.lab().in_netns(host, wait).unwrap()
    };
    wait(old, true);
    sleep(SETTLE);
    let new = cluster.others(old).remove(0);
    let (name, begun) = (cluster.name_of(&new).unwrap(), Instant::now());
    let ends = thread::scope(|scope| {
        let (left, arrived) = (
            scope.spawn(|| wait(old, false)),
            scope.spawn(|| wait(&new, true)),
        );
        let switched = cluster.atmctl(old, &["switchover", "--to", &name]).unwrap();
        assert_eq!(switched.code, Some(0), "{}", switched.stderr);
        [left, arrived].map(|it| it.join().unwrap())
    });
    let rows = [
        "until the old owner has none",
        "until the new owner has all",
    ];
    for (name, end) in rows.into_iter().zip(ends) {
        samples.add(MOVE_TIME, name, (end - begun).as_secs_f64() * 1e3);
    }
}

/// Waits until this host has all of `addresses`, or none, and returns that time. It tests them with
/// sockets, because a list of the addresses would hold up their changes.
fn wait_for_addresses(addresses: &[Ipv4Addr], is_there: bool) -> Instant {
    let deadline = Instant::now() + SETTLE_MAX;
    for address in addresses {
        while UdpSocket::bind((*address, 0)).is_ok() != is_there {
            assert!(Instant::now() < deadline, "{address} has not moved");
            sleep(Duration::from_millis(5));
        }
    }
    Instant::now()
}

fn measure_list(samples: &mut Samples) {
    let rig = Rig::start(Setup {
        pool: Setup::LARGE.pool,
        ..Setup::DEFAULT
    });
    let flows = Flows::none(&rig, TUNNEL);
    for (name, count) in [("10,600", 10_600), ("106,000", 106_000)] {
        let send = flows.sender(0..count);
        let open = || {
            send(flows.rate / 4);
            let known = rig.counter("engine-connections");
            (known >= count.into())
                .then_some(())
                .ok_or(known.to_string())
        };
        wait_until("all connections", SETTLE_MAX, open).unwrap();
        for format in ["table", "json"] {
            send(flows.rate / 4);
            let (peak, list) = list_connections(&rig, format);
            assert!(list.matches("discard").count() >= count as usize);
            samples.add(LIST_MEMORY, &format!("{name} as {format}"), peak);
        }
    }
}

/// Returns the peak memory of `atmctl connections` in MB, and its output.
fn list_connections(rig: &Rig, format: &str) -> (f64, String) {
    let atmctl = program("atmctl").unwrap();
    let argv = [atmctl.to_str().unwrap(), "--output", format, "connections"].map(str::to_owned);
    let host = rig.lab().host(&rig.active()).unwrap();
    let mut command = host.foreground(&argv).unwrap();
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let (mut stdout, mut list, mut peak) = (child.stdout.take().unwrap(), Vec::new(), 0.0_f64);
    let process = PathBuf::from(format!("/proc/{}", child.id()));
    // The full pipe keeps the process alive until its last batch is printed.
    while (&mut stdout).take(1 << 16).read_to_end(&mut list).unwrap() > 0 {
        peak = peak.max(megabytes(&process, "VmHWM"));
    }
    assert!(child.wait().unwrap().success());
    (peak, String::from_utf8(list).unwrap())
}

fn add_memory(samples: &mut Samples, name: &str, growing: &Growing) {
    for (figure, field) in [
        (MEMORY, "VmRSS"),
        ("Its peak, MB", "VmHWM"),
        ("Its part without files and rings, MB", "RssAnon"),
    ] {
        let bytes = growing.cluster.memory(&growing.active, field).unwrap();
        samples.add(figure, name, bytes as f64 / 1e6);
    }
}

fn megabytes(process: &Path, name: &str) -> f64 {
    field(&process.join("status"), name) * 1024.0 / 1e6
}
