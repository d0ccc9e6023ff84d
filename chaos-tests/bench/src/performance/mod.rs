//! Benchmarks an ATM cluster against kernel routing, nftables, HAProxy and IPVS.

mod chart;
pub(crate) mod clients;
mod connections;
mod conntrack;
mod cpu;
mod flows;
mod idle;
mod ipvs;
mod load;
mod log;
mod page;
mod queries;
mod scale;
mod scaling;
mod schedulers;
mod services;
mod size;
pub(crate) mod sockets;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Instant;
use std::{fmt, fs};

use chaos_tests::lab::tool_path;
use clap::ValueEnum;
use flows::Flows;
use page::Page;
use serde::Serialize;

use crate::Result;
use crate::report::{self, Samples};
use crate::rig::{
    BRIDGE, DIRECT, HAPROXY, NAT, NFTABLES, ROUTING, Rig, Route, Setup, TUNNEL, run_script,
};

/// A debug build only shows that the benchmark works. It cannot keep up with every load.
const IS_DEBUG: bool = cfg!(debug_assertions);

const DATA_FILE: &str = "performance.csv";

const UPLOAD: &str = "Upload, Gbit/s";
/// The speed of one connection depends on the CPUs and the memory that it happens to get, so the
/// routes take turns with several.
const BULK_TURNS: u32 = 5;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The parts to measure [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// Measure the parts from `connections` to `host`
    #[arg(long, conflicts_with = "parts")]
    main: bool,
    /// How often to measure each figure; each round measures all of them
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Write this page, and beside it performance.svg and results/performance.csv
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
    /// Print every sample as JSON instead of the tables
    #[arg(long)]
    json: bool,
    #[arg(long, hide = true)]
    in_guest: bool,
}

/// The parts in the order of the data file. Their descriptions are the headings on the page.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Part {
    /// The rate of short connections, and their cost at 1,000 a second
    Connections,
    /// SYNs beside nftables and routing
    Syns,
    /// SYNs beside IPVS, in the qemu guest
    IpvsSyns,
    /// Throughput and round-trip time of one connection
    Bulk,
    /// HAProxy on an ATM's host
    Host,
    /// The schedulers and `nat source=`, most of which have a majority note each connection
    Schedulers,
    /// The connection log, and the commands that list connections
    Log,
    /// Short connections behind the host's firewall
    Firewall,
    /// UDP queries, as those of DNS
    Queries,
    /// Short connections to 100 services
    Services,
    /// New UDP flows beside nftables
    UdpFlows,
    /// The limit of the forwarding thread
    Thread,
    /// An idle pair beside keepalived
    Idle,
    /// The disk writes of a quiet service (one round)
    Disk,
    /// CPU time per small packet
    Packets,
    /// The cost of a connection and a packet with 1, 3, 5 and 7 ATMs behind ECMP
    Scaling,
    /// Instructions per small packet beside IPVS, in the qemu guest
    Ipvs,
    /// Memory, CPU time and the join of a new ATM with a million connections
    Million,
    /// Changes of a part with 20, 200 and 2,000 VIPs on 100 nodes
    Room,
    /// Memory and time at ten times the usual size
    Size,
}

impl Part {
    /// Returns whether the part runs only once, after the rounds of the others.
    fn runs_once(self) -> bool {
        [Self::IpvsSyns, Self::Disk, Self::Ipvs].contains(&self)
    }

    /// Measures one round. Parts that run in the guest measure all `rounds` in a single boot.
    fn measure(self, rounds: u8, samples: &mut Samples) {
        match self {
            Self::Connections => connections::measure(samples),
            Self::Syns => connections::measure_syns(samples),
            Self::IpvsSyns | Self::Ipvs => ipvs::measure(self, rounds, samples),
            Self::Bulk => measure_bulk(samples),
            Self::Host => connections::measure_host(samples),
            Self::Schedulers => schedulers::measure(samples),
            Self::Log => log::measure(samples),
            Self::Firewall => connections::measure_firewall(samples),
            Self::Queries => queries::measure(samples),
            Self::Services => services::measure(samples),
            Self::UdpFlows => connections::measure_udp_flows(samples),
            Self::Thread => load::measure_thread(samples),
            Self::Idle => idle::measure_pair(samples),
            Self::Disk => idle::measure_disk(samples),
            Self::Packets => measure_packets(samples),
            Self::Scaling => scaling::measure(samples),
            Self::Million => conntrack::measure_million(samples),
            Self::Room => scale::measure(samples),
            Self::Size => size::measure(samples),
        }
    }

    /// Returns `samples` extended by one round, or `None` if the round fails twice.
    fn try_twice(self, rounds: u8, samples: &Samples) -> Option<Samples> {
        let attempt = || {
            let mut samples = samples.clone();
            let result = catch_unwind(AssertUnwindSafe(|| self.measure(rounds, &mut samples)));
            result.ok().map(|()| samples)
        };
        attempt().or_else(|| {
            let mut samples = attempt()?;
            samples.add(
                "Failed attempts in the rounds that were repeated",
                "all",
                1.0,
            );
            Some(samples)
        })
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().unwrap().get_name())
    }
}

/// Measures the parts and reports them. Fails at the end if a round could not be measured.
pub(crate) fn run(args: &Args) -> Result<()> {
    let is_wanted = |part: &Part| match args.main {
        true => *part <= Part::Host,
        false => args.parts.is_empty() || args.parts.contains(part),
    };
    let parts = Part::value_variants().iter().copied().filter(is_wanted);
    let (once, repeated): (Vec<_>, Vec<_>) = parts.partition(|part| part.runs_once());
    let needs_ipvs = once.contains(&Part::Ipvs) || once.contains(&Part::IpvsSyns);
    let tools = ["haproxy", "keepalived", "ethtool", "clang-14"].into_iter();
    for tool in tools.chain(needs_ipvs.then_some("ipvsadm")) {
        tool_path(tool).ok_or(format!("{tool} is missing: run `make bench`"))?;
    }
    if args.in_guest {
        match args.parts[..] {
            [Part::Ipvs] => ipvs::measure_packets_in_guest(args.rounds),
            _ => ipvs::measure_syns_in_guest(args.rounds),
        }
        return Ok(());
    }
    let data = args
        .write
        .as_ref()
        .map(|page| report::data_path(page, DATA_FILE));
    let mut page = match data.filter(|path| path.exists()) {
        Some(path) => Page::parse(&fs::read_to_string(path)?),
        None => Page::default(),
    };
    let (run, mut printed) = (page::describe_run(), Page::default());
    let (mut all, mut failed) = (BTreeMap::<Part, Samples>::new(), Vec::new());
    let rounds = (1..=args.rounds).flat_map(|round| repeated.iter().map(move |it| (round, *it)));
    for (round, part) in rounds.chain(once.iter().map(|part| (1, *part))) {
        let (samples, begun) = (all.entry(part).or_default(), Instant::now());
        let Some(more) = part.try_twice(args.rounds, samples) else {
            failed.push(format!("round {round} of {part}"));
            continue;
        };
        eprintln!("round {round} of {part} took {:.0?}", begun.elapsed());
        page.replace(part, &run, &more);
        printed.replace(part, &run, &more);
        *samples = more;
        // Write the results now, so that they are not lost if the run is interrupted.
        if let Some(path) = &args.write {
            report::write_data(path, DATA_FILE, &page.data())?;
            report::write_between(path, "results", &page.text())?;
            fs::write(path.with_file_name("performance.svg"), chart::draw(&page))?;
        }
    }
    match args.json {
        true => println!("{}", serde_json::to_string(&all)?),
        false => print!("{}", printed.sections(|_| true)),
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(format!("could not measure {}", failed.join(", ")).into()),
    }
}

/// Returns the routes to measure with this `offload` mode, each with its row name. Routers other
/// than ATM are included only if the mode is `auto`.
fn rows(offload: &str, routes: &[Route]) -> Vec<(String, Route)> {
    let row = |route: &Route| match route.next_hop {
        None => Some((format!("{}, offload {offload}", route.name), *route)),
        Some(_) => (offload == "auto").then(|| (route.name.to_owned(), *route)),
    };
    routes.iter().filter_map(row).collect()
}

fn measure_bulk(samples: &mut Samples) {
    for offload in ["auto", "off"] {
        let rig = Rig::with_offload(offload, Setup::DEFAULT);
        let mut add = |figure: &str, routes: &[Route], measure: fn(&Rig, Route) -> f64| {
            let rows = rows(offload, routes);
            let mut sums = vec![0.0; rows.len()];
            for _ in 0..BULK_TURNS {
                for (sum, (_, route)) in sums.iter_mut().zip(&rows) {
                    *sum += measure(&rig, *route);
                }
            }
            for ((name, _), sum) in rows.iter().zip(sums) {
                samples.add(figure, name, sum / f64::from(BULK_TURNS));
            }
        };
        let routes = [BRIDGE, ROUTING, NFTABLES, HAPROXY, TUNNEL, DIRECT, NAT];
        add(UPLOAD, &routes, sockets::upload);
        add("Download, Gbit/s", &routes, sockets::download);
        add(
            "Round trip, µs",
            &[ROUTING, BRIDGE, DIRECT],
            sockets::round_trip,
        );
        if offload == "auto" {
            // A packet socket cannot pass on a tunnel's large frames, so this is the limit of one.
            run_script(rig.lab(), "router2", "ethtool -K eth0 tso off");
            samples.add(
                UPLOAD,
                "routing, segments of 1,500 bytes",
                sockets::upload(&rig, ROUTING),
            );
        }
        rig.assert_no_failover();
    }
}

fn measure_packets(samples: &mut Samples) {
    for offload in ["auto", "off", "xdp"] {
        let rig = Rig::with_offload(offload, Setup::LARGE);
        for (name, route) in rows(offload, &[NFTABLES, ROUTING, BRIDGE, TUNNEL]) {
            let time = Flows::open(&rig, route).cpu_per_packet();
            samples.add("CPU time of a packet, µs", &name, time);
        }
        let (name, failovers) = (format!("offload {offload}"), rig.failovers());
        samples.add("Failovers that the load caused", &name, failovers as f64);
    }
}
