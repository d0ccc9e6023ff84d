//! Measures an ATM cluster beside the kernel's routing, nftables, HAProxy and IPVS.

mod api;
mod conntrack;
mod flows;
mod ipvs;
mod load;
pub(crate) mod sockets;

use std::path::PathBuf;

use chaos_tests::clock::realtime_ns;
use chaos_tests::cluster::{OPEN_MAX, eventually};
use chaos_tests::flood::Flood;
use chaos_tests::lab::tool_path;
use chaos_tests::nemesis::Fault;
use clap::ValueEnum;

use crate::Result;
use crate::prober::Prober;
use crate::report::{Samples, page};
use crate::rig::{
    BRIDGE, DIRECT, HAPROXY, NAT, NFTABLES, REALTIME, ROUTING, Rig, Route, Setup, TUNNEL,
};
use flows::Flows;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The parts to measure [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// How often to measure each figure; each round measures all of them
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Also write the page to this file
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
    /// CPU time per small packet
    Packets,
    /// Throughput and round-trip time of one connection
    Bulk,
    /// New connections per second
    Connections,
    /// The outage when the active ATM is killed, idle and under load
    Outage,
    /// The cost of TLS, and of a flood of the Peer port
    Trust,
    /// The outage with 10 ms heartbeats and real-time scheduling
    FastProfile,
    /// The cost of replicating a connection, and the delay of its first packet
    Replication,
    /// Replication at high rates, with generated sync records instead of packets
    Replicator,
    /// Memory, CPU time and the join of a new ATM with a million connections
    Million,
    /// The longest calls into the forwarding core with a million connections
    Calls,
    /// The calls of the Admin service with 1,000 servers and 256 VIPs
    Api,
    /// The ring port beside the pnet port, without offload
    Ports,
    /// Instructions per small packet beside IPVS, in the qemu guest
    Ipvs,
    /// Memory while millions of connections come and go (one round)
    Churn,
    /// Elections during ten minutes of overload (one round)
    Saturation,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    for tool in ["haproxy", "ethtool", "clang-14"] {
        tool_path(tool).ok_or(format!("{tool} is missing: run `make bench`"))?;
    }
    if args.in_guest {
        ipvs::measure_in_guest(args.rounds);
        return Ok(());
    }
    let wants = |part| args.parts.is_empty() || args.parts.contains(&part);
    let mut samples = Samples::default();
    for round in 1..=args.rounds {
        eprintln!("round {round} of {}", args.rounds);
        for offload in ["auto", "off"] {
            if [Part::Packets, Part::Bulk, Part::Connections]
                .into_iter()
                .any(wants)
            {
                measure_forwarding(offload, &wants, &mut samples);
            }
            if wants(Part::Outage) {
                measure_outage_under_load(offload, &mut samples);
            }
        }
        if wants(Part::Packets) {
            measure_forwarding("xdp", &|part| part == Part::Packets, &mut samples);
        }
        for (part, measure) in [
            (Part::FastProfile, measure_fast_profile as fn(&mut Samples)),
            (Part::Replication, conntrack::measure_replication),
            (Part::Replicator, conntrack::measure_replicator),
            (Part::Million, conntrack::measure_million),
            (Part::Calls, conntrack::measure_calls),
            (Part::Api, api::measure),
            (Part::Ports, load::measure_ports),
            (Part::Trust, measure_trust),
        ] {
            if wants(part) {
                measure(&mut samples);
            }
        }
    }
    if wants(Part::Ipvs) {
        ipvs::measure(args.rounds, &mut samples);
    }
    if wants(Part::Churn) {
        conntrack::measure_churn(&mut samples);
    }
    if wants(Part::Saturation) {
        load::measure_saturation(&mut samples);
    }
    let page = page(
        include_str!("page.md"),
        &["nftables", "haproxy"],
        &samples.tables(),
    );
    if let Some(path) = &args.write {
        std::fs::write(path, &page)?;
    }
    let json = serde_json::to_string(&samples)? + "\n";
    print!("{}", if args.json { json } else { page });
    Ok(())
}

/// Measures a cluster with this `offload`. The other routers are measured along with `auto` only.
fn measure_forwarding(offload: &str, wants: &dyn Fn(Part) -> bool, samples: &mut Samples) {
    let rig = Rig::with_offload(offload);
    let epoch = rig.epoch();
    let mut add = |figure: &str, routes: &[Route], measure: &dyn Fn(&Rig, Route) -> f64| {
        for &route in routes {
            let name = match route.next_hop {
                None => format!("{}, offload {offload}", route.name),
                Some(_) if offload == "auto" => route.name.to_owned(),
                Some(_) => continue,
            };
            samples.add(figure, &name, measure(&rig, route));
        }
    };
    if wants(Part::Bulk) {
        let routes = [BRIDGE, NFTABLES, HAPROXY, TUNNEL, DIRECT, NAT];
        add("Upload, Gbit/s", &routes, &sockets::upload);
        add("Download, Gbit/s", &routes, &sockets::download);
        add(
            "Round trip, µs",
            &[ROUTING, BRIDGE, DIRECT],
            &sockets::round_trip,
        );
    }
    for clients in [32, 120, 500]
        .into_iter()
        .filter(|_| wants(Part::Connections))
    {
        let figure = format!("New connections a second, {clients} clients");
        let measure = |rig: &Rig, route| sockets::connection_rate(rig, route, clients);
        add(&figure, &[HAPROXY, BRIDGE, TUNNEL, DIRECT, NAT], &measure);
    }
    if wants(Part::Packets) {
        let measure = |rig: &Rig, route| Flows::open(rig, route).cpu_per_packet();
        add(
            "CPU time of a packet, µs",
            &[NFTABLES, ROUTING, BRIDGE, TUNNEL],
            &measure,
        );
    }
    let (name, failovers) = (format!("offload {offload}"), rig.epoch() - epoch);
    samples.add("Failovers that the load caused", &name, failovers as f64);
}

fn measure_outage_under_load(offload: &str, samples: &mut Samples) {
    const OUTAGE: &str = "Outage after kill -9, ms";
    let (rig, name) = (Rig::with_offload(offload), format!("offload {offload}"));
    samples.add(
        OUTAGE,
        &format!("idle, {name}"),
        outage_ms(&rig, Fault::KILL),
    );
    let flows = Flows::open(&rig, TUNNEL);
    let loaded = flows.open_more_during(|| outage_ms(&rig, Fault::KILL));
    samples.add(OUTAGE, &format!("under load, {name}"), loaded);
    let lost = flows.count_forgotten();
    samples.add("Open connections that this failover lost", &name, lost);
}

fn measure_fast_profile(samples: &mut Samples) {
    const OUTAGE: &str = "Outage with 10 ms heartbeats, 6 lost, real-time, ms";
    let rig = Rig::start(Setup {
        heartbeat_ms: 10,
        lost: 6,
        toml: REALTIME,
        ..Setup::DEFAULT
    });
    for _ in 0..3 {
        samples.add(OUTAGE, "kill -9", outage_ms(&rig, Fault::KILL));
        samples.add(OUTAGE, "silent cut", outage_ms(&rig, Fault::CUT));
    }
}

fn measure_trust(samples: &mut Samples) {
    for (name, tls, floods) in [
        ("without keys", false, false),
        ("TLS", true, false),
        ("TLS, port flooded", true, true),
    ] {
        let rig = Rig::start(Setup {
            tls,
            ..Setup::DEFAULT
        });
        let _flood = floods.then(|| Flood::start(rig.lab(), None).unwrap());
        let mut add = |figure, sample| samples.add(figure, name, sample);
        add(
            "Keys: new connections a second",
            sockets::connection_rate(&rig, DIRECT, 32),
        );
        add("Keys: round trip, µs", sockets::round_trip(&rig, DIRECT));
        for _ in 0..3 {
            add(
                "Keys: outage after kill -9, ms",
                outage_ms(&rig, Fault::KILL),
            );
        }
    }
}

/// Injects `fault` into the active ATM, and heals it after the failover.
fn outage_ms(rig: &Rig, fault: Fault) -> f64 {
    let prober = Prober::start(rig.lab(), DIRECT.address).unwrap();
    let wait_for_replies = || eventually("replies", OPEN_MAX, || prober.is_steady()).unwrap();
    wait_for_replies();
    let start = realtime_ns();
    let injected = rig.cluster.fail_over(fault).unwrap();
    wait_for_replies();
    let outage = prober.longest_outage(start, realtime_ns());
    rig.cluster.heal(&injected).unwrap();
    outage.ns as f64 / 1e6
}
