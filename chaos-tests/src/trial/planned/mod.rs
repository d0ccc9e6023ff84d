//! A trial of planned work (P15): an operator changes one host, and no client may notice.
//!
//! 1. Another host may crash first. The trial then waits until clients are served again.
//! 2. The operation runs under probes, open connections and everyday traffic.
//! 3. The crashed host returns, and the status must become OK.
//!
//! Unlike a fault, steps 2 and 3 excuse no failed request. Only a floating address or a route that
//! moves may fail the probes for a moment.

mod operator;
mod plan;
mod steps;

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use checkers::Checker;
use operator::{Operator, STEP_MAX};
pub use plan::{Down, Operation, Plan};
use proto::admin::v1::assessment::Level;
use steps::Steps;

use super::clients::Clients;
use super::judge_trial;
use super::report::Judged;
use super::{Deployment, On, Options, Product, READY_MAX, Report, Seen, Setup, Shape};
use crate::cluster::ClusterError;
use crate::history::Recorder;
use crate::lab::LabError;
use crate::nemesis::{Fault, Undo};
use crate::run::{HISTORY_FILE, Interrupt, RunError};

/// The time for which the clients run before a step, and after it.
const SETTLE: Duration = Duration::from_secs(3);

/// Runs one trial of `plan` in a lab of its own, and writes its history and logs into `dir`. An
/// upgrade begins with the daemon `previous`.
///
/// # Errors
/// If the deployment does not serve to begin with, a command fails, or the trial is interrupted.
pub fn run_planned(
    shape: &Shape,
    plan: Plan,
    previous: Option<&Path>,
    dir: &Path,
    interrupt: &Interrupt,
) -> Result<Report, RunError> {
    let shape = match plan.has_spare(shape) {
        true => &shape.with_further_atm(plan.on == On::Witness)?,
        false => shape,
    };
    let previous = previous.filter(|_| plan.operation == Operation::Upgrade);
    let setup = Setup {
        daemon: previous.map(|it| (it.to_owned(), Vec::new())),
        ..Setup::new(Product::Atm)
    };
    let deployment = &Deployment::start(shape, &setup, dir)?;
    add_blackhole_routes(deployment)?;
    let options = &Options {
        asks_status: false,
        ..Options::for_shape(shape)
    };
    let (host, down) = prepare(deployment, plan, options, interrupt)?;

    fs::create_dir_all(dir).map_err(RunError::file("create", dir))?;
    let recorder = Recorder::create(&dir.join(HISTORY_FILE))?;
    let mut clients = Clients::start(deployment, options, &recorder, interrupt)?;
    let (down, undo) = down.unzip();
    let mut operator = Operator {
        deployment,
        clients: &mut clients,
        host: &host,
        down: down.as_deref(),
        steps: Steps::new(shape, &recorder),
    };
    let seen = play(&mut operator, plan, undo)?;
    let connections = clients.finish();
    recorder.finish()?;
    let (has_recovered, status) = (seen.has_recovered, seen.status.clone());
    let mut report = judge_trial(deployment, dir, Judged::Atm, seen, connections)?;
    // The later steps are no crashes.
    report.outage_ns += report.crash_outage_ns.take().unwrap_or(0);
    if !has_recovered {
        report.failed.push(Checker::StatusRecovers.name().into());
        report.findings.push(status.unwrap_or_default());
    }
    Ok(report)
}

/// Keeps the router from refusing clients between two routes, as operations/networks.md advises.
fn add_blackhole_routes(deployment: &Deployment) -> Result<(), LabError> {
    let lab = deployment.lab();
    let Some(router) = lab.record().central_router().map(|it| it.name.clone()) else {
        return Ok(());
    };
    for vip in deployment.shape().addresses() {
        let command = format!("ip route add blackhole {vip} metric 9999");
        lab.host(&router)?.capture_stdout(command.split(' '))?;
    }
    Ok(())
}

/// Returns the host to work on, and the host that is down with the steps that bring it back.
fn prepare(
    deployment: &Deployment,
    plan: Plan,
    options: &Options,
    interrupt: &Interrupt,
) -> Result<(String, Option<(String, Undo)>), RunError> {
    let (shape, unrecorded) = (deployment.shape(), Recorder::to(io::sink()));
    let mut clients = Clients::start(deployment, options, &unrecorded, interrupt)?;
    clients.require_service(READY_MAX)?;
    let mut host = match (plan.operation, plan.on) {
        (_, On::Server) => Some("serv1".to_owned()),
        (Operation::Join, _) => deployment.cluster().atms().pop(),
        (_, On::Witness) => shape.witness(),
        _ => None,
    };
    if let Some(host) = host.as_ref().filter(|_| plan.operation == Operation::Join) {
        let mut operator = Operator {
            deployment,
            clients: &mut clients,
            host,
            down: None,
            steps: Steps::new(shape, &unrecorded),
        };
        operator.make_new()?;
    }
    let down = match plan.down {
        None => None,
        Some(Down::Atm) => Some(deployment.active()?),
        Some(Down::Witness) => shape.witness(),
        Some(Down::Server) => Some(format!("serv{}", shape.config().servers.len())),
    };
    let crash = |host: &String| deployment.nemesis().inject(host.into(), Fault::CRASH);
    let undo = down.as_ref().map(crash).transpose()?;
    clients.forget();
    clients.require_service(READY_MAX)?;
    if host.is_none() {
        let active = deployment.active()?;
        let mut running = shape.forwarders().into_iter();
        host = running
            .find(|it| Some(it) != down.as_ref() && (*it == active) == (plan.on == On::Active));
    }
    let host = host.ok_or_else(|| ClusterError::Ineffective(format!("no {} ATM", plan.on)))?;
    Ok((host, down.zip(undo.map(|(_, undo)| undo))))
}

fn play(operator: &mut Operator<'_, '_>, plan: Plan, down: Option<Undo>) -> Result<Seen, RunError> {
    let (shape, operation) = (operator.deployment.shape(), plan.operation);
    let owns = plan.on == On::Active || plan.on == On::Backup && shape.failback_delay().is_some();
    let moves = owns && operation != Operation::Apply;
    operator
        .steps
        .begin(&operation.to_string(), operator.host, moves);
    // A drain waits for the open connections, so they begin after it.
    let drains = operator.must_drain(operation)?;
    if drains {
        operator.drain()?;
    }
    operator.clients.connect()?;
    operator.pause(SETTLE)?;
    operator.perform(operation)?;
    if drains {
        operator.set_server("enable", &[])?;
    }
    // Without a majority of those that stay, an ATM leaves only after the other has returned.
    let mut is_leaving = operation == Operation::Leave && !operator.finish_leaving(SETTLE)?;
    operator.pause(SETTLE)?;

    if let (Some(host), Some(mut undo)) = (operator.down, down) {
        operator
            .steps
            .begin("return", host, shape.failback_delay().is_some());
        undo.run(&operator.deployment.nemesis())?;
    }
    is_leaving = is_leaving && !operator.finish_leaving(STEP_MAX)?;
    let is_ok = |it: &Operator<'_, '_>| {
        let level = it.assessment().map(|it| it.level());
        // The ATMs that stay may be too few for a failover.
        let is_reduced = operation == Operation::Leave && plan.on != On::Server;
        level == Some(Level::Ok) || is_reduced && level == Some(Level::Warning)
    };
    let has_recovered = !is_leaving && operator.until(STEP_MAX, is_ok)?;
    operator.pause(SETTLE)?;
    operator.steps.end();
    Ok(Seen {
        standing_warning: None,
        status: operator.assessment().map(|it| it.summary),
        has_recovered,
    })
}
