//! Runs the nemesis, and opens connections just before each fault.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use super::live::{Live, UnderWay};
use crate::cluster::Cluster;
use crate::history::{FaultStart, Op, Recorder};
use crate::nemesis::{self, Edge, Nemesis, Report, Schedule, Stop};
use crate::worker::lock;

/// Lead time of those connections. Each takes a millisecond to open, so the fault hits in their
/// midst.
const BEFORE: Duration = Duration::from_millis(4);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `schedule` until it ends or is interrupted. Faults that cannot be healed are added to
/// `live.missing`.
pub(super) fn inject(schedule: &Schedule, cluster: &Cluster, recorder: &Recorder, live: &mut Live) {
    let stop = Stop::new();
    let under_way = live.faults.clone();
    let outcome = thread::scope(|scope| {
        let nemesis = Nemesis::new(cluster);
        let stopped = stop.clone();
        let begun = Instant::now();
        let runner = scope.spawn(move || {
            let on_report = |report: Report| note(&report, recorder, &under_way);
            nemesis::run(schedule, &nemesis, &stopped, &on_report)
        });
        for (_, _, from_ms, _) in schedule.faults() {
            let at = begun + Duration::from_millis(from_ms);
            if live.watch_until(at.checked_sub(BEFORE).unwrap_or(at)) {
                break;
            }
            live.workloads.before_fault();
        }
        while !runner.is_finished() {
            if live.watch_until(Instant::now() + POLL_INTERVAL) {
                stop.stop();
                break;
            }
        }
        runner.join()
    });
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(panic) => std::panic::resume_unwind(panic),
    };
    for (id, why) in outcome.unhealed {
        live.missing
            .push(format!("fault {id} was not undone: {why}"));
    }
    for what in outcome.healed.failed {
        live.missing.push(format!("not healed: {what}"));
    }
    for host in outcome.healed.restarted {
        live.missing
            .push(format!("atmd on {host} had ended by itself; see its log"));
    }
    for (id, why) in outcome.missed {
        recorder.fact(Op::Mark {
            text: format!("fault {id} was not injected: {why}"),
        });
    }
}

/// Records a fault's injection or healing in the history.
fn note(report: &Report, recorder: &Recorder, under_way: &UnderWay) {
    let id = u64::from(report.id.0);
    let mut under_way = lock(under_way);
    match report.edge {
        Edge::Begin if report.error.is_some() => {}
        Edge::Begin => {
            let hosts = report.resolved.iter().flat_map(|resolved| &resolved.hosts);
            let hosts: Vec<&str> = hosts.map(String::as_str).collect();
            let name = report.fault.name();
            let target = hosts.join(" ");
            under_way.insert(id, format!("{name} {target}"));
            let start = FaultStart {
                id,
                fault: name.to_owned(),
                target,
                with: BTreeMap::from([("as".to_owned(), report.fault.to_string())]),
            };
            recorder.fact_at(report.t_ns, Op::FaultStart(Box::new(start)));
        }
        // Skip the healing of a fault that was never injected.
        Edge::End if under_way.remove(&id).is_none() => {}
        Edge::End => recorder.fact_at(report.done_ns, Op::FaultStop { id }),
    }
}
