//! Everyday traffic without any fault (P15).

use std::fs;
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use checkers::Checker;

use super::clients::Clients;
use super::{Deployment, Options, Product, READY_MAX};
use crate::clock::monotonic_ns;
use crate::history::{Assessment, Op, Recorder, Tally};
use crate::run::{HISTORY_FILE, Interrupt, Judgement, RunError, judge};
use crate::workload::{Assessments, Everyday};

/// The number of short and half-open connections that an ATM may count beside the silent ones.
const UNDER_WAY_MAX: u64 = 20;

/// Plays everyday traffic for `time`. ATM must also stay OK, and count the connections correctly.
/// Writes the history and its judgement into `dir`.
///
/// # Errors
/// If the deployment does not serve to begin with, or `dir` cannot be written.
pub fn run_without_fault(
    deployment: &Deployment,
    time: Duration,
    dir: &Path,
) -> Result<Judgement, RunError> {
    let (lab, shape) = (deployment.lab(), deployment.shape());
    // The probes end here, so that they are neither counted nor evidence for the status.
    let (options, unrecorded) = (Options::for_shape(shape), Recorder::to(io::sink()));
    Clients::start(deployment, &options, &unrecorded, &Interrupt::default())?
        .require_service(READY_MAX)?;

    fs::create_dir_all(dir).map_err(RunError::file("create", dir))?;
    let recorder = Recorder::create(&dir.join(HISTORY_FILE))?;
    let traffic = Everyday::start(lab, shape.endpoints(), 1, &recorder)?;
    match deployment.product() {
        Product::Atm => watch(deployment, &traffic, time, &recorder)?,
        Product::Keepalived => thread::sleep(time),
    }
    drop(traffic);
    recorder.finish()?;
    judge(dir, Vec::new())
}

/// Compares the status with what the clients do, each second.
fn watch(
    deployment: &Deployment,
    traffic: &Everyday,
    time: Duration,
    recorder: &Recorder,
) -> Result<(), RunError> {
    let history = recorder.clone();
    let on_status = move |said: &Assessment| {
        record(
            &history,
            Checker::StaysOk,
            said.ok,
            format!("{}: {}", said.atm, said.summary),
        );
    };
    let _assessments = Assessments::start(deployment.lab(), recorder, on_status)?;
    let end = Instant::now() + time;
    while Instant::now() < end {
        // The status may be a second old.
        let before = traffic.silent();
        thread::sleep(Duration::from_secs(1));
        let counted = deployment.cluster().active()?.1.connections;
        let open = before.min(traffic.silent());
        let right = open..=traffic.silent() + traffic.vanished() + UNDER_WAY_MAX;
        let what = format!("{open} connections are open and silent; the status counts {counted}");
        record(recorder, Checker::Counts, right.contains(&counted), what);
    }
    Ok(())
}

fn record(recorder: &Recorder, checker: Checker, is_right: bool, what: String) {
    let (mut tally, now) = (Tally::default(), monotonic_ns());
    tally.record(checker, now..now, (!is_right).then_some(what));
    recorder.fact(Op::Traffic(Box::new(tally)));
}
