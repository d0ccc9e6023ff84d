//! Measures the cost of changing a part with 20, 200 and 2,000 VIPs on 100 nodes (ADR-0041).

use std::thread::sleep;
use std::time::{Duration, Instant};

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::scale::{NODES, Scale};

use crate::report::Samples;

const SIZES: [u16; 3] = [20, 200, 2000];

/// Long enough for two rounds of health checks.
const TIME: Duration = Duration::from_secs(4);

/// The interval between changes, which gives ten per second.
const PACE: Duration = Duration::from_millis(100);
const CHANGES: u16 = 40;

type Add<'a> = &'a mut dyn FnMut(&str, f64);

pub(super) fn measure(samples: &mut Samples) {
    let mut scale = Scale::start().unwrap();
    scale.cluster.waive(checkers::Checker::SingleOwner);
    let epoch = scale.status().unwrap().epoch;
    for vips in SIZES {
        let name = format!("{vips} VIPs");
        let add: Add<'_> = &mut |figure, sample| samples.add(figure, &name, sample);
        scale.grow_to(vips).unwrap();
        scale.wait_for_nodes(NODES).unwrap();
        // If the last VIP works, the servers have received all VIPs.
        drop(scale.cluster.lines_to(Scale::vip(vips - 1), 10).unwrap());
        sleep(TIME / 2);
        measure_changes(&scale, add);
        measure_rate(&scale, add);
        let drained = time(|| scale.drain(2, true).unwrap());
        scale.drain(2, false).unwrap();
        add("Time to drain a node, ms", drained);
        add(
            "Time of a status, ms",
            time(|| drop(scale.status().unwrap())),
        );
        let memory = scale.cluster.memory(&scale.active, "VmRSS").unwrap();
        add("Memory of the active atmd, MB", memory as f64 / 1e6);
        measure_failure(&scale, add);
    }
    assert_eq!(
        scale.status().unwrap().epoch,
        epoch,
        "the changes caused a failover"
    );
}

/// Adds and deletes a VIP ten times a second, while another VIP has open connections.
fn measure_changes(scale: &Scale, add: Add<'_>) {
    let client = scale.cluster.lines_to(Scale::vip(0), 10).unwrap();
    let hosts = [scale.active.as_str(), "serv1"];
    let read_cpu = || hosts.map(|host| scale.cpu_time(host).unwrap().as_secs_f64() * 1e3);
    let read_frames = || {
        let counts = scale
            .cluster
            .counters(&scale.active, ["offloaded", "transmit"]);
        counts.unwrap().map(|it| it as f64)
    };

    let (accepted, cpu, begun) = (scale.accepted().unwrap(), read_cpu(), Instant::now());
    sleep(TIME);
    let idle = rates(cpu, read_cpu(), begun.elapsed());
    let checks = (scale.accepted().unwrap() - accepted) as f64 / begun.elapsed().as_secs_f64();
    add("Service checks a second of each ATM", checks / 3.0);
    add(
        "Without changes: CPU time of the active atmd, ms a second",
        idle[0],
    );

    let (frames, cpu, begun) = (read_frames(), read_cpu(), Instant::now());
    let mut times = Vec::new();
    for step in 0..CHANGES {
        times.push(time(|| _ = scale.add_or_delete(step).unwrap()));
        sleep((PACE * u32::from(step + 1)).saturating_sub(begun.elapsed()));
    }
    let (busy, elapsed) = (rates(cpu, read_cpu(), begun.elapsed()), begun.elapsed());
    let [offloaded, all] = rates(frames, read_frames(), elapsed);
    times.sort_by(f64::total_cmp);
    add("Time of a change, median, ms", times[times.len() / 2]);
    add("Time of a change, longest, ms", times[times.len() - 1]);
    for (at, whose) in ["the active atmd", "a tunnel server's atmd"]
        .iter()
        .enumerate()
    {
        let each = (busy[at] - idle[at]) * elapsed.as_secs_f64() / f64::from(CHANGES);
        add(
            &format!("CPU time of {whose} and its nft for a change, ms"),
            each,
        );
    }
    add(
        "Packets of open connections that stay in the fast path meanwhile, %",
        100.0 * offloaded / all,
    );
    assert!(client.finish(OPEN_MAX).is_unbroken());
}

fn measure_rate(scale: &Scale, add: Add<'_>) {
    let (begun, mut steps) = (Instant::now(), 0);
    while begun.elapsed() < TIME / 2 || steps % 2 == 1 {
        scale.add_or_delete(steps).unwrap();
        steps += 1;
    }
    add(
        "Changes a second, one after the other",
        f64::from(steps) / begun.elapsed().as_secs_f64(),
    );
}

fn measure_failure(scale: &Scale, add: Add<'_>) {
    let before = scale.wait_for_nodes(NODES).unwrap().revision;
    scale.set_last_node(false).unwrap();
    let taken = time(|| drop(scale.wait_for_nodes(NODES - 1).unwrap()));
    add(
        "A node fails: time until no service uses it, with the default checks, ms",
        taken,
    );
    sleep(TIME / 2);
    add(
        "A node fails: verdicts",
        (scale.status().unwrap().revision - before) as f64,
    );
    scale.set_last_node(true).unwrap();
    scale.wait_for_nodes(NODES).unwrap();
}

/// Returns the duration of `work` in milliseconds.
fn time(work: impl FnOnce()) -> f64 {
    let begun = Instant::now();
    work();
    begun.elapsed().as_secs_f64() * 1e3
}

fn rates(before: [f64; 2], after: [f64; 2], time: Duration) -> [f64; 2] {
    [0, 1].map(|at| (after[at] - before[at]) / time.as_secs_f64())
}
