//! Measures each way of choosing a server, and of getting its note to a majority (ADR-0066).

use std::thread::sleep;
use std::time::{Duration, Instant};

use chaos_tests::injectors::{Class, Effect, Mode, disk_page};

use super::clients::{WARM_UP, fill_table, run_during};
use super::connections::{RATE, add_rates};
use crate::report::Samples;
use crate::rig::{BRIDGE, DIRECT, HAPROXY, NAT, NFTABLES, Rig, Route, Setup, WRR};

pub(super) const LONE_VISIT: &str = "A lone client's whole connection with syncs of 10 ms, µs";

const SLOW_SYNC: Duration = Duration::from_millis(10);

pub(super) fn measure(samples: &mut Samples) {
    measure_rates(samples);
    measure_with_slow_disks(samples);
}

fn measure_rates(samples: &mut Samples) {
    let start = |options, nat| {
        Rig::start(Setup {
            options,
            nat,
            ..Setup::DEFAULT
        })
    };
    let rigs = [
        start(WRR, ""),
        start("scheduler=wlc", ""),
        start("", "source=192.168.7.50"),
        start("sticky mask=24", ""),
        start("scheduler=sh", ""),
        start(WRR, ""),
    ];
    let [wrr, wlc, source, sticky, sh, tcp_only] = &rigs;
    let notes = ["udp dport 7410".to_owned()];
    (tcp_only.lab().drop_frames("notes", "forward", &notes)).unwrap();
    rigs.iter().for_each(fill_table);
    let routes = [
        (wrr, HAPROXY),
        (wrr, DIRECT.named("wrr, direct")),
        (wlc, DIRECT.named("wlc, direct")),
        (wrr, NAT.named("wrr, nat")),
        (wlc, NAT.named("wlc, nat")),
        (source, NAT.named("nat source=")),
        (sticky, DIRECT.named("sticky, direct")),
        (sh, DIRECT.named("sh, direct")),
        (tcp_only, DIRECT.named("wrr, direct, Peer port alone")),
        (wrr, NFTABLES),
        (wrr, BRIDGE),
    ];
    add_rates(samples, RATE, routes);
    rigs.iter().for_each(Rig::assert_no_failover);
}

/// HAProxy's host accepts a connection before its server does, so this times the whole of it.
fn measure_with_slow_disks(samples: &mut Samples) {
    let rig = Rig::start(Setup {
        options: WRR,
        faulty_disk: true,
        ..Setup::DEFAULT
    });
    let slow = Effect {
        delay: SLOW_SYNC,
        ..Effect::new(Class::Sync, Mode::Slow)
    };
    for atm in rig.cluster.atms() {
        disk_page(rig.lab(), &atm).unwrap().set(&slow).unwrap();
    }
    for route in [HAPROXY, DIRECT.named("wrr, direct"), BRIDGE] {
        samples.add(LONE_VISIT, route.name, lone_visit(&rig, route));
    }
    rig.assert_no_failover();
}

fn lone_visit(rig: &Rig, route: Route) -> f64 {
    run_during(rig, route, 1, Duration::ZERO, |visits| {
        sleep(WARM_UP);
        let (before, begun) = (visits.count(), Instant::now());
        sleep(Duration::from_secs(1));
        begun.elapsed().as_secs_f64() * 1e6 / (visits.count() - before) as f64
    })
}
