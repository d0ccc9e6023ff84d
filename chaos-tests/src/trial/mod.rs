//! A trial: one fault stays in a running deployment, and clients judge what they get.
//!
//! 1. Clients probe every service and open connections, until all is well.
//! 2. The fault begins, and stays for longer than its bound.
//! 3. Unless the status says that a takeover would fail, each ATM in turn crashes on top of it.
//! 4. The fault ends, and the deployment has to recover, including any failback.
//!
//! A trial only records a history. The [checkers] judge it. `chaos run --conf`,
//! the [matrix](crate::matrix) and the failover benchmark all consist of trials.

mod calm;
mod clients;
mod deployment;
mod faults;
mod planned;
mod renumber;
mod report;
mod shape;
mod vrrp;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

pub use calm::run_without_fault;
use clients::Clients;
pub use deployment::{Deployment, Product, Setup};
use faults::Sequel;
pub use faults::{FAULTS, FaultKind, On, Row, SLIGHT_LOSS};
pub use planned::{Down, Operation, Plan, run_planned};
use report::Judged;
pub use report::{Report, Survival};
pub use shape::{Shape, ShapeError};

use crate::clock::monotonic_ns;
use crate::history::{FaultStart, History, Lasting, Op, Recorder};
use crate::lines;
use crate::nemesis::{Fault, GrayFault, Nemesis, Target, Undo};
use crate::run::{HISTORY_FILE, Interrupt, RunError, judge, logged};

/// Time limit for a deployment to serve and report OK before the fault, on a busy machine.
const READY_MAX: Duration = Duration::from_secs(90);

/// How long a trial continues after a time limit has expired, so that the history shows the
/// overrun.
const MARGIN: Duration = Duration::from_secs(2);

/// The timing and limits of a trial.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The longest total outage that one fault may cause.
    pub bound: Duration,
    /// The minimum duration of the fault. It is extended while clients still fail.
    pub hold: Duration,
    /// The delay between the deployment becoming healthy and the fault.
    pub delay: Duration,
    /// Whether to also crash ATMs during the fault, while the status promises a takeover.
    pub crashes_on_top: bool,
    /// The interval between two probes of a service, and between two ARP requests for an address.
    pub interval: Duration,
    /// Whether the probes are pings with a 100 ms timeout, instead of service requests.
    pub pings: bool,
    /// The number of connections per TCP service on which the client sends. The server sends on as
    /// many others.
    pub connections: usize,
    /// The seed of the everyday traffic, or `None` to run without it.
    pub everyday_seed: Option<u64>,
    /// Whether every ATM is asked for its status each second.
    pub asks_status: bool,
}

impl Options {
    /// Returns the options that the matrix uses. With default heartbeats, the outage limit is 10 s.
    pub fn for_shape(shape: &Shape) -> Self {
        let bound = Duration::from_secs(7) + 3 * shape.failure_detection();
        Self {
            bound,
            hold: 2 * bound,
            delay: Duration::ZERO,
            crashes_on_top: true,
            interval: Duration::from_millis(50),
            pings: false,
            connections: 3,
            everyday_seed: Some(1),
            asks_status: true,
        }
    }
}

/// Runs one trial of `row`. Writes its history, its judgement and a picture into `dir`.
///
/// # Errors
/// If the deployment does not serve to begin with, the fault cannot be injected or healed, or the
/// trial is interrupted. A broken promise is no error: see [`Report::failed`].
pub fn run(
    deployment: &Deployment,
    row: Row,
    options: &Options,
    dir: &Path,
    interrupt: &Interrupt,
) -> Result<Report, RunError> {
    fs::create_dir_all(dir).map_err(RunError::file("create", dir))?;
    let recorder = Recorder::create(&dir.join(HISTORY_FILE))?;
    let mut clients = Clients::start(deployment, options, &recorder, interrupt)?;
    let standing_warning = clients.require_service(READY_MAX)?;
    clients.connect()?;
    clients.wait(options.delay, |_| false)?;
    let mut trial = Trial {
        deployment,
        options,
        nemesis: deployment.nemesis(),
        lasting: Lasting {
            bound_ns: nanoseconds(options.bound),
            excused: row.excused(deployment.shape()),
            ..Lasting::default()
        },
        recorder: recorder.clone(),
        clients,
        faults: 0,
    };
    let seen = trial.play(row, standing_warning)?;
    let connections = trial.clients.finish();
    recorder.finish()?;
    let judged = match deployment.product() {
        Product::Atm => Judged::Atm,
        Product::Keepalived => Judged::Peer {
            is_isolated: row.kind.isolates,
        },
    };
    judge_trial(deployment, dir, judged, seen, connections)
}

/// Checks the finished history in `dir`, and the daemons' logs.
fn judge_trial(
    deployment: &Deployment,
    dir: &Path,
    judged: Judged,
    seen: Seen,
    connections: Vec<[lines::Report; 2]>,
) -> Result<Report, RunError> {
    let panics = logged(deployment.cluster(), "panicked at", "panicked")?;
    let judgement = judge(dir, panics)?;
    let history = History::read(&dir.join(HISTORY_FILE))?;
    Ok(Report::new(&history, &judgement, judged, seen, connections))
}

/// The observations of a trial that are not in its history.
struct Seen {
    standing_warning: Option<String>,
    /// The status at the end of the fault's hold time.
    status: Option<String>,
    has_recovered: bool,
}

struct Trial<'a> {
    deployment: &'a Deployment,
    options: &'a Options,
    nemesis: Nemesis<'a>,
    lasting: Lasting,
    recorder: Recorder,
    clients: Clients<'a>,
    /// The number of faults so far.
    faults: u64,
}

impl Trial<'_> {
    fn play(&mut self, row: Row, standing_warning: Option<String>) -> Result<Seen, RunError> {
        let fault = row.kind.fault(self.deployment);
        let target = row.target(self.deployment)?;
        let active = self.deployment.active()?;
        let (id, mut undo) = self.begin(row.kind.name, target.clone(), fault)?;
        self.play_sequel(row, active, &mut undo)?;
        let status = self.clients.status();
        if self.options.crashes_on_top && matches!(row.kind.sequel, Sequel::None | Sequel::Change) {
            self.crash_on_top(row, &target)?;
        }
        self.end(id, undo)?;
        let limit = Duration::from_nanos(self.lasting.recovery_ns()) + MARGIN;
        let is_as_before = |view: &clients::View| match standing_warning {
            Some(_) => view.is_served(&[]),
            None => view.is_healthy(),
        };
        let mut has_recovered = self.clients.wait(limit, is_as_before)?;
        if has_recovered && let Some(delay) = self.deployment.shape().failback_delay() {
            self.clients.wait(delay + MARGIN, |_| false)?;
            has_recovered = self.clients.wait(limit, is_as_before)?;
        }
        Ok(Seen {
            standing_warning,
            status,
            has_recovered,
        })
    }

    /// Holds the fault, and adds its sequel. `active` was active before the fault.
    fn play_sequel(
        &mut self,
        row: Row,
        mut active: String,
        undo: &mut Undo,
    ) -> Result<(), RunError> {
        let mut time = self.options.hold;
        match row.kind.sequel {
            Sequel::None => {}
            Sequel::Change => self.deployment.change_configuration()?,
            Sequel::Crash | Sequel::ServiceDown => {
                // Give the ATMs the time to notice the first fault, and to react.
                self.clients
                    .wait(Duration::from_nanos(self.lasting.notice_ns()), |_| false)?;
                let second = match row.kind.sequel == Sequel::Crash {
                    true => Fault::CRASH,
                    false => Fault::Gray(GrayFault::ServiceDown),
                };
                let host = self.deployment.active_now().unwrap_or(active);
                let (_, mut second) = self.nemesis.inject(Target::Host(host), second)?;
                undo.push(move |nemesis| second.run(nemesis));
            }
            // A move takes several seconds to decide, and `stable` allows two.
            Sequel::Overload => time *= 3,
            Sequel::FollowsOwner => {
                let end = Instant::now() + 2 * std::mem::take(&mut time);
                while Instant::now() < end {
                    self.clients.wait(Duration::from_secs(1), |_| false)?;
                    if let Some(next) = self.deployment.active_now().filter(|it| *it != active) {
                        undo.run(&self.nemesis)?;
                        let fault = row.kind.fault(self.deployment);
                        (_, *undo) = self.nemesis.inject(Target::Host(next.clone()), fault)?;
                        active = next;
                    }
                }
            }
        }
        self.hold(time)
    }

    /// Crashes each ATM in turn, as long as the status promises a takeover. The `faulty` ATM
    /// comes last, because losing it is least dangerous and it may fail to restart.
    ///
    /// Competing products report no status. Their master is crashed only if every host can still
    /// serve during the fault.
    fn crash_on_top(&mut self, row: Row, faulty: &Target) -> Result<(), RunError> {
        let (excused, is_atm) = (
            self.lasting.excused.clone(),
            self.deployment.product() == Product::Atm,
        );
        let is_latent = row.on == On::All || row.kind.is_latent;
        let is_ok = |view: &clients::View| {
            view.is_served(&excused) && (view.promises_takeover() || !is_atm && is_latent)
        };
        if !self.clients.wait(Duration::ZERO, is_ok)? {
            return Ok(());
        }
        let mut atms = self.deployment.cluster().atms();
        let active = self.deployment.active()?;
        atms.retain(|atm| is_atm || *atm == active);
        let is_faulty = |atm: &String| matches!(faulty, Target::Host(host) if host == atm);
        atms.sort_by_key(|atm| (is_faulty(atm), *atm != active));
        for atm in atms {
            if !self.clients.wait(self.options.bound, is_ok)? {
                break;
            }
            let (id, undo) = self.begin("crash", Target::Host(atm), Fault::CRASH)?;
            self.hold(self.deployment.shape().failure_detection())?;
            self.end(id, undo)?;
        }
        Ok(())
    }

    /// Waits for `time`, then keeps waiting until clients are served or the outage exceeds its
    /// limit.
    fn hold(&mut self, time: Duration) -> Result<(), RunError> {
        self.clients.wait(time, |_| false)?;
        let (excused, limit) = (&self.lasting.excused, self.options.bound + MARGIN);
        let is_decided = |view: &clients::View| {
            let since = view.failing_since(excused);
            view.is_served(excused) || since.is_some_and(|since| Instant::now() > since + limit)
        };
        self.clients.wait(limit, is_decided).map(drop)
    }

    fn begin(&mut self, name: &str, target: Target, fault: Fault) -> Result<(u64, Undo), RunError> {
        let at = monotonic_ns();
        let (hosts, undo) = self.nemesis.inject(target, fault)?;
        self.clients.forget();
        self.faults += 1;
        let start = FaultStart {
            id: self.faults,
            fault: name.to_owned(),
            target: hosts.join(" "),
            lasting: Some(self.lasting.clone()),
            ..FaultStart::default()
        };
        self.recorder.fact_at(at, Op::FaultStart(Box::new(start)));
        Ok((self.faults, undo))
    }

    fn end(&mut self, id: u64, mut undo: Undo) -> Result<(), RunError> {
        self.recorder.fact(Op::FaultStop { id });
        undo.run(&self.nemesis)?;
        self.clients.forget();
        Ok(())
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
