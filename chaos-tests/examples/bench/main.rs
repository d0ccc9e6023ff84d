//! Measures a real cluster beside the kernel's routing, nftables and HAProxy. `make bench` runs it.
#![expect(
    clippy::unwrap_used,
    reason = "a bench that cannot measure can only say so and end"
)]

mod flows;
mod ipvs;
mod load;
mod page;
mod rig;
mod sockets;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

use chaos_tests::flood::Flood;
use chaos_tests::lab::{Privileges, available, tool_path};
use chaos_tests::nemesis::Fault;
use clap::{Parser, ValueEnum};

use flows::Flows;
use page::Samples;
use rig::{BRIDGE, DIRECT, HAPROXY, NAT, NFTABLES, ROUTING, Rig, TUNNEL, Way};

/// Measure forwarding, connections and failovers. Everything together takes 40 minutes.
#[derive(Parser)]
struct Arguments {
    /// What to measure; everything if none is named
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// How often each figure is measured, in turn with all others
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Write the page to this file, too
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
    /// Print every sample as JSON instead of the page
    #[arg(long)]
    json: bool,
    #[arg(long, hide = true)]
    in_guest: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Processor time of a small packet
    Packets,
    /// Throughput and round trip of one connection
    Bulk,
    /// New connections a second
    Connections,
    /// The outage when the active ATM is killed, idle and under load
    Failover,
    /// What TLS and a flood of the Peer port cost
    Trust,
    /// The outage with the fast profile
    FastProfile,
    /// What the record of a connection costs, and how long a first packet waits for it
    Replication,
    /// The same at high rates, with records that no packet has caused
    Replicator,
    /// Memory, packets and a new ATM with a million connections
    Million,
    /// How long the core keeps packets waiting with a million connections
    Calls,
    /// Processor time of a small packet beside IPVS
    Ipvs,
    /// Memory while millions of connections come and go, measured once
    Churn,
    /// Elections during ten minutes of overload, measured once
    Saturation,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let has_tools = ["haproxy", "ethtool", "clang-14"]
        .iter()
        .all(|name| tool_path(name).is_some());
    if !has_tools || !matches!(available(), Ok(Privileges::Root)) {
        eprintln!("the bench needs root, haproxy, ethtool and clang-14: run `make bench` as root");
        return ExitCode::from(69);
    }
    if arguments.in_guest {
        ipvs::measure_in_guest(arguments.rounds);
        return ExitCode::SUCCESS;
    }
    let wants = |part| arguments.parts.is_empty() || arguments.parts.contains(&part);
    let mut samples = Samples::default();
    for round in 1..=arguments.rounds {
        eprintln!("round {round} of {}", arguments.rounds);
        for offload in ["auto", "off"].iter().filter(|_| {
            [Part::Packets, Part::Bulk, Part::Connections, Part::Failover]
                .into_iter()
                .any(wants)
        }) {
            measure(offload, &wants, &mut samples);
        }
        if wants(Part::Packets) {
            measure("xdp", &|part| part == Part::Packets, &mut samples);
        }
        for (part, measure) in [
            (Part::FastProfile, measure_fast_profile as fn(&mut Samples)),
            (Part::Replication, table::replication),
            (Part::Replicator, table::replicator),
            (Part::Million, table::million),
            (Part::Calls, table::calls),
            (Part::Trust, measure_trust),
        ] {
            if wants(part) {
                measure(&mut samples);
            }
        }
    }
    if wants(Part::Ipvs) {
        ipvs::compare(arguments.rounds, &mut samples);
    }
    if wants(Part::Churn) {
        table::churn(&mut samples);
    }
    if wants(Part::Saturation) {
        load::saturation(&mut samples);
    }
    let page = samples.page();
    if let Some(path) = &arguments.write {
        std::fs::write(path, &page).unwrap();
    }
    print!("{}", if arguments.json { samples.json() } else { page });
    ExitCode::SUCCESS
}

/// Measures a cluster with this `offload`. The others are measured beside the default one.
fn measure(offload: &str, wants: &dyn Fn(Part) -> bool, samples: &mut Samples) {
    let rig = Rig::start(offload, true);
    let named = |peers: &[Way], ours: &[Way]| {
        let peers = peers.iter().filter(|_| offload == "auto");
        let peers = peers.map(|way| (way.name.to_owned(), *way));
        let ours = ours
            .iter()
            .map(|way| (format!("{}, offload {offload}", way.name), *way));
        peers.chain(ours).collect::<Vec<_>>()
    };
    let (epoch, name) = (rig.epoch(), format!("offload {offload}"));
    if wants(Part::Bulk) {
        for (name, way) in named(&[BRIDGE, NFTABLES, HAPROXY], &[TUNNEL, DIRECT, NAT]) {
            samples.add("Upload, Gbit/s", &name, sockets::upload(&rig, way));
        }
        for (name, way) in named(&[BRIDGE, NFTABLES, HAPROXY], &[TUNNEL, DIRECT, NAT]) {
            samples.add("Download, Gbit/s", &name, sockets::download(&rig, way));
        }
        for (name, way) in named(&[ROUTING, BRIDGE], &[DIRECT]) {
            samples.add("Round trip, µs", &name, sockets::round_trip(&rig, way));
        }
    }
    if wants(Part::Connections) {
        for (name, way) in named(&[HAPROXY, BRIDGE], &[TUNNEL, DIRECT, NAT]) {
            samples.add(
                "New connections a second, 32 clients",
                &name,
                sockets::rate::<32>(&rig, way),
            );
            samples.add(
                "New connections a second, 120 clients",
                &name,
                sockets::rate::<120>(&rig, way),
            );
            samples.add(
                "New connections a second, 500 clients",
                &name,
                sockets::rate::<500>(&rig, way),
            );
        }
    }
    if wants(Part::Packets) {
        for (name, way) in named(&[NFTABLES, ROUTING, BRIDGE], &[TUNNEL]) {
            samples.add(
                "Processor time of a packet, µs",
                &name,
                Flows::open(&rig, way).cost(),
            );
        }
    }
    samples.add(
        "Failovers that the load caused",
        &name,
        (rig.epoch() - epoch) as f64,
    );
    if wants(Part::Failover) {
        drop(rig);
        measure_failover(&Rig::start(offload, true), &name, samples);
    }
}

fn measure_failover(rig: &Rig, name: &str, samples: &mut Samples) {
    const OUTAGE: &str = "Outage after kill -9, ms";
    samples.add(OUTAGE, &format!("idle, {name}"), outage(rig, Fault::KILL));
    let flows = Flows::open(rig, TUNNEL);
    let loaded = flows.while_more_come(|| outage(rig, Fault::KILL));
    samples.add(OUTAGE, &format!("under load, {name}"), loaded);
    samples.add(
        "Open connections that this failover lost",
        name,
        flows.forgotten(),
    );
}

fn measure_fast_profile(samples: &mut Samples) {
    let rig = Rig::start_with("realtime = 20\nlock_memory = true\n", true);
    for _ in 0..3 {
        for (name, fault) in [("kill -9", Fault::KILL), ("silent cut", Fault::CUT)] {
            samples.add(
                "Outage with the fast profile, ms",
                name,
                outage(&rig, fault),
            );
        }
    }
}

fn measure_trust(samples: &mut Samples) {
    for (name, has_keys, floods) in [
        ("without keys", false, false),
        ("TLS", true, false),
        ("TLS, port flooded", true, true),
    ] {
        let rig = Rig::start("auto", has_keys);
        let _flood = floods.then(|| Flood::start(rig.cluster.lab(), None).unwrap());
        samples.add(
            "Keys: new connections a second",
            name,
            sockets::rate::<32>(&rig, DIRECT),
        );
        samples.add(
            "Keys: round trip, µs",
            name,
            sockets::round_trip(&rig, DIRECT),
        );
        for _ in 0..3 {
            samples.add(
                "Keys: outage after kill -9, ms",
                name,
                outage(&rig, Fault::KILL),
            );
        }
    }
}

/// Strikes the active ATM and brings it back. Returns how long a client got no answer, in ms.
fn outage(rig: &Rig, fault: Fault) -> f64 {
    let (injected, silence) = sockets::longest_silence(rig, || {
        sleep(Duration::from_millis(200));
        rig.cluster.fail_over(fault).unwrap()
    });
    rig.cluster.heal(&injected).unwrap();
    silence.as_secs_f64() * 1e3
}
