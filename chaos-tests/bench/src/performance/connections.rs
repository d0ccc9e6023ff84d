//! Measures short connections: their highest rate, their cost, and the SYNs of a flood.

use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::Duration;

use super::IS_DEBUG;
use super::clients::{CLIENTS, Rate, WARM_UP, compare, fill_table, run_during};
use super::cpu::CpuTimes;
use super::flows::Flows;
use crate::report::Samples;
use crate::rig::{
    BRIDGE, DIRECT, HAPROXY, NAT, NFTABLES, NO_OFFLOAD, ROUTING, Rig, Route, Setup, TUNNEL,
    Traffic, WRR, run_script, start_haproxy,
};

pub(super) const RATE: &str = "New connections a second";
pub(super) const ADDED_CPU: &str = "CPU time that the router adds to each, µs";
pub(super) const REUSED_RATE: &str = "New connections a second from 4,096 reused ports";
pub(super) const CONNECT: &str = "At 1,000 a second: time to connect, median, µs";
pub(super) const ATMS_CPU: &str = "At 1,000 a second: CPU time of three atmd for a connection, µs";
pub(super) const MACHINE_CPU: &str =
    "At 1,000 a second: CPU time of the machine for a connection, µs";
pub(super) const RECORDS: &str = "At 1,000 a second: sync records for 100 connections";
pub(super) const SYN_CPU: &str = "CPU time of the machine for a SYN, µs";
pub(super) const HOST_RATE: &str = "New connections a second through HAProxy";

pub(super) const BY_WRR: Route = DIRECT.named("direct, wrr");
pub(super) const ON_OWN_HOST: Route = HAPROXY.named("on a host of its own");
pub(super) const ON_BACKUP: &str = "on a backup ATM";
pub(super) const ON_ACTIVE: &str = "on the active ATM, floating address";

/// A count that exceeds the limit on half-open connections in a table of the default size.
pub(super) const HALF_OPEN_MAX: u32 = 65_000;

pub(super) fn measure(samples: &mut Samples) {
    let start = |toml, options| {
        let rig = Rig::start(Setup {
            toml,
            options,
            ..Setup::DEFAULT
        });
        fill_table(&rig);
        rig
    };
    let (rig, noting, slow) = (start("", ""), start("", WRR), start(NO_OFFLOAD, ""));
    let routes = [
        (&rig, HAPROXY),
        (&rig, DIRECT),
        (&rig, TUNNEL),
        (&rig, NAT),
        (&slow, DIRECT.named("direct, offload off")),
        (&noting, BY_WRR),
        (&rig, NFTABLES),
        (&rig, BRIDGE),
    ];
    add_rates(samples, RATE, routes);
    let routes = [HAPROXY, DIRECT, TUNNEL, NAT].map(|it| (&rig, it.with(Traffic::ReusedPorts)));
    for ((_, route), rate) in routes.iter().zip(compare(routes, 3)) {
        samples.add(REUSED_RATE, route.name, rate.per_second);
    }
    for route in [BRIDGE, DIRECT, TUNNEL, NAT] {
        measure_cost(&rig, route, samples);
    }
    measure_cost(&noting, BY_WRR, samples);
    for rig in [rig, noting, slow] {
        rig.assert_no_failover();
    }
}

/// Compares the routes, of which the last has no router. Adds their rates as the table `figure`,
/// and the CPU time that each router adds. That table begins with nftables, for the ratios.
pub(super) fn add_rates<const N: usize>(
    samples: &mut Samples,
    figure: &str,
    routes: [(&Rig, Route); N],
) {
    let names = routes.iter().map(|(_, route)| route.name);
    let mut rates: Vec<(&str, Rate)> = names.zip(compare(routes, 3)).collect();
    for (name, rate) in &rates {
        samples.add(figure, name, rate.per_second);
        samples.add("Use of the CPUs meanwhile, %", name, rate.busy_percent);
    }
    let (_, unrouted) = rates.pop().unwrap();
    rates.sort_by_key(|(name, _)| *name != NFTABLES.name);
    for (name, rate) in rates {
        samples.add(ADDED_CPU, name, rate.cpu - unrouted.cpu);
    }
}

/// A firewall that denies by default. A packet for ATM passes it as input, and one for nftables'
/// translation as a forwarded packet.
const FIREWALL: &str = "nft 'table inet filter {
  chain rules {
    ct state established,related accept
    ct state invalid drop
    iifname { lo, atmchk0, atmvip0 } accept
    meta l4proto { icmp, ipv6-icmp } accept
    tcp dport { 22, 7410 } accept
    udp dport { 7, 9 } accept
    tcp dport 5001-5004 accept
  }
  chain input { type filter hook input priority filter; policy drop; jump rules; }
  chain forward { type filter hook forward priority filter; policy drop; jump rules; }
}'";

/// Measures what the host's firewall costs, beside nftables with the same rules.
pub(super) fn measure_firewall(samples: &mut Samples) {
    let (open, walled) = (Rig::start(Setup::DEFAULT), Rig::start(Setup::DEFAULT));
    for host in ["atm1", "atm2", "atm3", "peer"] {
        run_script(walled.lab(), host, FIREWALL);
    }
    for rig in [&open, &walled] {
        fill_table(rig);
    }
    run_script(
        walled.lab(),
        &walled.active(),
        "nft list table inet atm_screen",
    );
    let routes = [
        (&open, NFTABLES),
        (&walled, NFTABLES.named("nftables, firewall")),
        (&open, DIRECT),
        (&walled, DIRECT.named("direct, firewall")),
        (&open, NAT),
        (&walled, NAT.named("nat, firewall")),
        (&open, BRIDGE),
    ];
    add_rates(samples, RATE, routes);
    for rig in [open, walled] {
        rig.assert_no_failover();
    }
}

/// Sends the first datagrams of new UDP flows.
pub(super) fn measure_udp_flows(samples: &mut Samples) {
    let rig = Rig::start(Setup::DEFAULT);
    for route in [NFTABLES, DIRECT, TUNNEL, NAT, BRIDGE] {
        let mut flows = Flows::none(&rig, route);
        flows.rate = 50_000;
        let cpu = flows.cpu_per_new_flow();
        samples.add(
            "CPU time of the machine for a new UDP flow, µs",
            route.name,
            cpu,
        );
    }
    rig.assert_no_failover();
}

/// Measures 1,000 connections a second, for two seconds.
fn measure_cost(rig: &Rig, route: Route, samples: &mut Samples) {
    let mut add = |figure: &str, sample| samples.add(figure, route.name, sample);
    run_during(rig, route, CLIENTS, Duration::from_millis(1), |visits| {
        sleep(WARM_UP);
        let count_records = || (rig.counter("replicator-committed"), visits.count());
        let (before, mut times) = (count_records(), Vec::new());
        let cpu = CpuTimes::during(|| {
            let first = visits.count();
            sleep(Duration::from_secs(2));
            times = visits.since(first);
        });
        let (after, count) = (count_records(), times.len());
        let has_kept_up = count > 1800 || IS_DEBUG;
        assert!(has_kept_up, "only {count} connections by {}", route.name);
        times.sort_by(f64::total_cmp);
        add(CONNECT, times[count / 2]);
        add(
            "At 1,000 a second: time to connect, 99th percentile, µs",
            times[count * 99 / 100],
        );
        add(ATMS_CPU, cpu.of_atms(rig) / count as f64);
        add(MACHINE_CPU, cpu.total() / count as f64);
        let (records, connections) = (after.0 - before.0, after.1 - before.1);
        add(RECORDS, 100.0 * records / connections as f64);
    });
}

/// Sends SYNs that no server answers. With nftables, they all fit in the default connection table
/// of 262,144 entries.
pub(super) fn measure_syns(samples: &mut Samples) {
    const RATE: u32 = 50_000;
    let rig = Rig::start(Setup::DEFAULT);
    Flows::none(&rig, DIRECT).syn_sender(HALF_OPEN_MAX)(RATE);
    for route in [NFTABLES, DIRECT, TUNNEL, NAT, ROUTING, BRIDGE] {
        let mut flows = Flows::none(&rig, route);
        flows.rate = RATE;
        samples.add(SYN_CPU, route.name, flows.cpu_per_syn());
        let rate = flows.syn_rate();
        samples.add(
            "SYNs a second that arrive from one sender",
            route.name,
            rate,
        );
    }
    rig.assert_no_failover();
}

/// Measures how much `atmd` slows down a program on its host.
pub(super) fn measure_host(samples: &mut Samples) {
    const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
    let rig = Rig::start(Setup {
        conf: &format!("VirtualHost {FLOATING}/24\nEndVirtualHost\n"),
        ..Setup::DEFAULT
    });
    let active = rig.active();
    let backup = rig.cluster.others(&active).remove(0);
    let start = |name, host: &str, address| {
        start_haproxy(rig.lab(), host);
        let route = Route {
            name,
            address,
            ..HAPROXY
        };
        rig.wait_for(route).unwrap();
        route
    };
    let routes = [
        ON_OWN_HOST,
        start(
            ON_BACKUP,
            &backup,
            rig.lab().host(&backup).unwrap().address(),
        ),
        start(ON_ACTIVE, &active, FLOATING),
    ];
    // A difference of a few percent needs more turns.
    let rates = compare(routes.map(|route| (&rig, route)), 6);
    for (route, rate) in routes.iter().zip(rates) {
        samples.add(HOST_RATE, route.name, rate.per_second);
    }
    rig.assert_no_failover();
}
