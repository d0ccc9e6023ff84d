//! Runs the nemesis, and opens connections just before each fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use super::HEALED_MAX;
use super::live::{Live, UnderWay};
use crate::cluster::Cluster;
use crate::history::{FaultStart, Op, Recorder};
use crate::nemesis::{
    self, Edge, Fault, FaultId, Nemesis, OperationFault, Report, Schedule, Stop, TargetedFault,
};
use crate::worker::lock;

/// The lead time for opening connections before a fault. Each takes a millisecond to open, so the
/// fault hits partway through the burst.
const BEFORE: Duration = Duration::from_millis(4);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `schedule` until it ends or is interrupted. Faults that cannot be healed, and kinds of
/// faults that were never injected, are added to `live.missing`.
pub(super) fn inject(schedule: &Schedule, cluster: &Cluster, recorder: &Recorder, live: &mut Live) {
    let missed = play(schedule, FaultId(0), cluster, recorder, live);
    for (id, fault, lasts_ms) in never_injected(schedule, &missed) {
        if live.watch_until(Instant::now()) {
            return;
        }
        let mut why = missed.get(&id).cloned();
        // Retry the fault on its own, because other faults may have blocked it. For example, a
        // switchover fails without a quorum.
        if !is_of_succession(fault) && cluster.wait_until_whole(HEALED_MAX).is_ok() {
            let mut alone = Schedule::new(schedule.seed, lasts_ms);
            alone.add(0, lasts_ms, fault.clone());
            why = play(&alone, id, cluster, recorder, live)
                .into_values()
                .next();
        }
        let name = fault.name();
        live.missing
            .extend(why.map(|why| format!("{name} was planned but never injected: {why}")));
    }
}

/// For each kind of fault that could never be injected, returns its first occurrence and its
/// duration in ms.
fn never_injected<'a>(
    schedule: &'a Schedule,
    missed: &BTreeMap<FaultId, String>,
) -> Vec<(FaultId, &'a TargetedFault, u64)> {
    let faults = schedule.faults();
    let injected = faults.iter().filter(|(id, ..)| !missed.contains_key(id));
    let mut kinds: BTreeSet<_> = injected.map(|(_, fault, ..)| fault.name()).collect();
    let never = faults
        .into_iter()
        .filter(|(_, fault, ..)| kinds.insert(fault.name()));
    never
        .map(|(id, fault, from, until)| (id, fault, until - from))
        .collect()
}

/// Returns whether a fault is meaningful only in a succession, in which two active ATMs in a row
/// are killed.
const fn is_of_succession(fault: &TargetedFault) -> bool {
    matches!(
        fault.kind,
        Fault::Operation(OperationFault::ServerOut { .. })
    )
}

/// Returns the reason, if any, why the injection in `report` does not count.
fn failure(report: &Report, schedule: &Schedule) -> Option<String> {
    let took_ms = report.done_ns.saturating_sub(report.t_ns) / 1_000_000;
    let is_late =
        |(id, _, from, until): (FaultId, _, u64, u64)| id == report.id && took_ms > until - from;
    let is_late = is_of_succession(&report.fault) && schedule.faults().into_iter().any(is_late);
    let late = is_late.then(|| format!("it took {took_ms} ms, longer than it was to last"));
    report.error.clone().or(late)
}

/// Runs `schedule`, numbering its faults from `first` in the history. Returns the faults that could
/// not be injected, with the reasons.
fn play(
    schedule: &Schedule,
    first: FaultId,
    cluster: &Cluster,
    recorder: &Recorder,
    live: &mut Live,
) -> BTreeMap<FaultId, String> {
    let missed = &Mutex::new(BTreeMap::new());
    let stop = Stop::new();
    let under_way = live.faults.clone();
    let outcome = thread::scope(|scope| {
        let nemesis = Nemesis::new(cluster);
        let stopped = stop.clone();
        let begun = Instant::now();
        let runner = scope.spawn(move || {
            let on_report = |mut report: Report| {
                let why = (report.edge == Edge::Begin).then(|| failure(&report, schedule));
                report.id.0 += first.0;
                lock(missed).extend(why.flatten().map(|why| (report.id, why)));
                note(&report, recorder, &under_way);
            };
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
    let missed = std::mem::take(&mut *lock(missed));
    for (id, why) in &missed {
        recorder.fact(Op::Mark {
            text: format!("fault {id} was not injected: {why}"),
        });
    }
    missed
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
                lasting: None,
            };
            recorder.fact_at(report.t_ns, Op::FaultStart(Box::new(start)));
        }
        // Skip the healing of a fault that was never injected.
        Edge::End if under_way.remove(&id).is_none() => {}
        Edge::End => recorder.fact_at(report.done_ns, Op::FaultStop { id }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::{Absence, Target};

    #[test]
    fn a_kind_counts_as_injected_if_one_of_its_faults_was() {
        let mut schedule = Schedule::new(1, 1000);
        let ids = [Fault::KILL, Fault::STOP, Fault::KILL, Fault::STOP]
            .map(|kind| schedule.add(100, 300, TargetedFault::new(Target::Active, kind)));
        let never = |missed: &[FaultId]| -> Vec<_> {
            let missed = missed.iter().map(|id| (*id, String::new())).collect();
            let never = never_injected(&schedule, &missed).into_iter();
            never
                .map(|(id, fault, ms)| (id, fault.name(), ms))
                .collect()
        };
        assert_eq!(never(&ids[2..]), []);
        assert_eq!(never(&ids[1..]), [(ids[1], "stop", 200)]);
    }

    #[test]
    fn a_server_that_leaves_after_its_succession_does_not_count() {
        let (server, absence) = (1, Absence::Removed);
        let removal = Fault::Operation(OperationFault::ServerOut { server, absence });
        for (kind, took_ms, counts) in [
            (removal.clone(), 200, true),
            (removal, 201, false),
            (Fault::KILL, 201, true),
        ] {
            let mut schedule = Schedule::new(1, 1000);
            let fault = TargetedFault::new(Target::AllAtms, kind);
            let report = Report {
                id: schedule.add(100, 300, fault.clone()),
                edge: Edge::Begin,
                fault,
                planned_ms: 100,
                t_ns: 0,
                done_ns: took_ms * 1_000_000,
                resolved: Vec::new(),
                error: None,
            };
            assert_eq!(failure(&report, &schedule).is_none(), counts, "{report:?}");
        }
    }
}
