//! The clients and observers of a trial, and a live view of their results.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};

use checkers::STEADY_PROBES;
use conf::Protocol;

use super::Options;
use super::deployment::{Deployment, Product};
use crate::cluster::ClusterError;
use crate::history::{Assessment, Recorder};
use crate::lab::LabError;
use crate::lines;
use crate::run::{Interrupt, RunError};
use crate::worker::lock;
use crate::workload::{
    Assessments, Everyday, Group, Maker, PING_TIMEOUT, PROBE_TIMEOUT, ProbeOptions, ProbeResult,
    Probes, Routes, Transport, WireMonitor,
};

/// The interval between lines from a connection's sending side, as a multiple of the probe
/// interval.
const PROBES_PER_LINE: u32 = 10;

/// The interval between lines from a connection's receiving side. It is longer than most trials.
const SILENT: Duration = Duration::from_secs(60);

/// An ATM counts as OK after this many consecutive OK reports. They span two seconds.
const OK_REPORTS: u32 = 3;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The interval for reading the router's routes and the observer's frames.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The recent results of all probes and assessments. The trial uses them to decide when to proceed;
/// the checkers ignore them.
#[derive(Debug, Default)]
pub(super) struct View {
    services: BTreeMap<String, ServiceView>,
    /// Each host's status. Empty for a product that reports no status.
    statuses: BTreeMap<String, StatusView>,
}

#[derive(Debug, Default)]
struct ServiceView {
    answers_in_a_row: usize,
    failing_since: Option<Instant>,
}

#[derive(Debug, Default)]
struct StatusView {
    ok_in_a_row: u32,
    /// The number of consecutive reports that did not predict a failed takeover.
    promises_in_a_row: u32,
    /// The number of consecutive reports with the same summary.
    repeats: u64,
    summary: String,
}

impl View {
    /// Returns whether all services not in `excused` answer steadily.
    pub(super) fn is_served(&self, excused: &[String]) -> bool {
        let is_steady = |service: &ServiceView| service.answers_in_a_row >= STEADY_PROBES;
        self.services_but(excused).all(is_steady)
    }

    /// Returns the start of the oldest ongoing outage, ignoring the services in `excused`.
    pub(super) fn failing_since(&self, excused: &[String]) -> Option<Instant> {
        let services = self.services_but(excused);
        services.filter_map(|service| service.failing_since).min()
    }

    /// Returns whether some ATM's status lets an operator expect a takeover to work.
    pub(super) fn promises_takeover(&self) -> bool {
        self.statuses
            .values()
            .any(|it| it.promises_in_a_row >= OK_REPORTS)
    }

    /// Returns whether all services answer and all ATMs report OK.
    pub(super) fn is_healthy(&self) -> bool {
        self.is_served(&[]) && self.statuses.values().all(|it| it.ok_in_a_row > 0)
    }

    fn services_but(&self, excused: &[String]) -> impl Iterator<Item = &ServiceView> {
        let services = self.services.iter();
        services.filter_map(|(name, service)| (!excused.contains(name)).then_some(service))
    }

    fn take_probe(&mut self, name: &str, is_answered: bool) {
        let Some(service) = self.services.get_mut(name) else {
            return;
        };
        if is_answered {
            service.answers_in_a_row += 1;
            let is_steady = service.answers_in_a_row >= STEADY_PROBES;
            service.failing_since.take_if(|_| is_steady);
        } else {
            service.answers_in_a_row = 0;
            service.failing_since.get_or_insert_with(Instant::now);
        }
    }

    fn take_status(&mut self, said: &Assessment) {
        let (is_ok, summary) = (said.ok, &said.summary);
        let status = self.statuses.entry(said.atm.clone()).or_default();
        status.promises_in_a_row = match said.promises_takeover() {
            true => status.promises_in_a_row + 1,
            false => 0,
        };
        status.ok_in_a_row = if is_ok { status.ok_in_a_row + 1 } else { 0 };
        let summary = format!("{}: {summary}", if is_ok { "OK" } else { "not OK" });
        status.repeats = if summary == status.summary {
            status.repeats + 1
        } else {
            0
        };
        status.summary = summary;
    }
}

/// All clients and monitors that observe a deployment during one trial.
pub(super) struct Clients<'a> {
    deployment: &'a Deployment,
    options: &'a Options,
    recorder: Recorder,
    interrupt: &'a Interrupt,
    view: Arc<Mutex<View>>,
    probes: Vec<Probes>,
    assessments: Option<Assessments>,
    wire: WireMonitor,
    routes: Routes,
    everyday: Option<Everyday>,
    /// Two groups of connections per TCP service. The client sends on the first, and the server on
    /// the second.
    connections: Vec<[Group; 2]>,
    started: Instant,
    followed: Instant,
}

impl<'a> Clients<'a> {
    pub(super) fn start(
        deployment: &'a Deployment,
        options: &'a Options,
        recorder: &Recorder,
        interrupt: &'a Interrupt,
    ) -> Result<Self, LabError> {
        let (lab, shape) = (deployment.lab(), deployment.shape());
        let view = Arc::new(Mutex::new(View::default()));
        let mut probes = Vec::new();
        for endpoint in shape.endpoints() {
            let name = endpoint.name.clone();
            lock(&view).services.entry(name.clone()).or_default();
            let (transport, timeout) = match endpoint.protocol {
                _ if options.pings => (Transport::Ping, PING_TIMEOUT),
                Protocol::Tcp => (Transport::Tcp, PROBE_TIMEOUT),
                Protocol::Udp => (Transport::Udp, PROBE_TIMEOUT),
            };
            let series = ProbeOptions {
                address: endpoint.address,
                transport,
                interval: options.interval,
                timeout,
            };
            let (view, recorder, process) =
                (Arc::clone(&view), recorder.clone(), recorder.process());
            let on_result = move |result: ProbeResult| {
                lock(&view).take_probe(&name, result.answered);
                result.record(&name, process, &recorder);
            };
            probes.push(Probes::start(
                lab.host("client")?.namespace(),
                series,
                on_result,
            )?);
        }
        let mut assessments = None;
        if deployment.product() == Product::Atm && options.asks_status {
            let atms = deployment.cluster().atms().into_iter();
            lock(&view).statuses = atms.map(|atm| (atm, StatusView::default())).collect();
            let view = Arc::clone(&view);
            let on_result = move |said: &Assessment| lock(&view).take_status(said);
            assessments = Some(Assessments::start(lab, recorder, on_result)?);
        }
        Ok(Self {
            deployment,
            options,
            recorder: recorder.clone(),
            interrupt,
            view,
            probes,
            assessments,
            wire: WireMonitor::start(lab, &shape.exclusive_addresses(), options.interval)?,
            routes: Routes::default(),
            everyday: None,
            connections: Vec::new(),
            started: Instant::now(),
            followed: Instant::now(),
        })
    }

    /// Waits until the deployment is healthy, or serves clients despite a permanent warning, as a
    /// single ATM does. Returns that warning, if any. Fails after `limit`.
    pub(super) fn require_service(&mut self, limit: Duration) -> Result<Option<String>, RunError> {
        let is_expected = self.deployment.shape().failing_host().is_some();
        let patience = if is_expected {
            OK_REPORTS.into()
        } else {
            self.options.bound.as_secs()
        };
        let is_settled = |view: &View| {
            let has_warning = view.statuses.values().all(|it| it.repeats >= patience);
            view.is_healthy() || view.is_served(&[]) && has_warning
        };
        if self.wait(limit, is_settled)? {
            let is_ok = lock(&self.view)
                .statuses
                .values()
                .all(|it| it.ok_in_a_row > 0);
            return Ok(self.status().filter(|_| !is_ok));
        }
        let status = self.status().unwrap_or_else(|| "no status".to_owned());
        let view = lock(&self.view);
        let failing = view.services.iter();
        let failing = failing.filter(|(_, service)| service.answers_in_a_row < STEADY_PROBES);
        let failing: Vec<_> = failing.map(|(name, _)| name).collect();
        Err(RunError::Cluster(ClusterError::Late {
            what: "service and a steady status, before any fault".to_owned(),
            limit,
            last: format!("failing services {failing:?}; {status}"),
        }))
    }

    /// Opens the connections that stay open throughout the trial, and starts the everyday traffic.
    pub(super) fn connect(&mut self) -> Result<(), ClusterError> {
        let client = self.deployment.lab().host("client")?;
        let endpoints = self.deployment.shape().endpoints().iter();
        let interval = (self.options.interval * PROBES_PER_LINE).max(Duration::from_millis(50));
        for endpoint in endpoints.filter(|endpoint| endpoint.protocol == Protocol::Tcp) {
            // Hide connections to a floating address from the checkers, because they cannot survive
            // the loss of their host.
            let recorder = match endpoint.keeps_connections {
                true => self.recorder.clone(),
                false => Recorder::to(io::sink()),
            };
            let mut maker = Maker::new(client.namespace(), endpoint.address, recorder);
            let mut open = |interval, server_interval| {
                let options = lines::Options {
                    server_interval: Some(server_interval),
                    ..lines::Options::new(self.options.connections, interval)
                };
                let group = maker
                    .open(options)
                    .and_then(|group| match group.wait_open() {
                        true => Ok(group),
                        false => Err(io::ErrorKind::TimedOut.into()),
                    });
                group.map_err(ClusterError::io(format!("connect to {}", endpoint.name)))
            };
            let groups = [open(interval, SILENT)?, open(SILENT, interval)?];
            self.connections.push(groups);
        }
        let (lab, services) = (self.deployment.lab(), self.deployment.shape().endpoints());
        let start = |seed| Everyday::start(lab, services, seed, &self.recorder);
        self.everyday = self.options.everyday_seed.map(start).transpose()?;
        Ok(())
    }

    /// Waits up to `limit` for `holds` to return true, and returns whether it did.
    pub(super) fn wait(
        &mut self,
        limit: Duration,
        holds: impl Fn(&View) -> bool,
    ) -> Result<bool, RunError> {
        let deadline = Instant::now() + limit;
        loop {
            if self.interrupt.is_wanted() {
                return Err(RunError::Interrupted);
            }
            if holds(&lock(&self.view)) {
                return Ok(true);
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            self.follow()?;
            thread::sleep(POLL_INTERVAL.min(deadline.saturating_duration_since(Instant::now())));
        }
    }

    /// Resets the live view, so that only later probes and status reports count.
    pub(super) fn forget(&self) {
        let mut view = lock(&self.view);
        let services = view.services.values_mut();
        services.for_each(|service| *service = ServiceView::default());
        let statuses = view.statuses.values_mut();
        statuses.for_each(|it| (it.ok_in_a_row, it.promises_in_a_row) = (0, 0));
    }

    /// Returns the latest status of all ATMs as one line, or `None` if the product reports no
    /// status.
    pub(super) fn status(&self) -> Option<String> {
        let view = lock(&self.view);
        let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (host, status) in &view.statuses {
            hosts.entry(&status.summary).or_default().push(host);
        }
        let said = |(summary, hosts): (&str, Vec<&str>)| format!("{} {summary}", hosts.join(" "));
        let lines: Vec<_> = hosts.into_iter().map(said).collect();
        (!lines.is_empty()).then(|| lines.join(" | "))
    }

    /// Stops all clients and monitors. Returns the connection reports, grouped like
    /// [`Self::connections`].
    pub(super) fn finish(self) -> Vec<[lines::Report; 2]> {
        drop((self.probes, self.assessments));
        self.wire.finish(&self.recorder);
        // TCP doubles its timeout, so the next retransmission is due within the time already
        // waited.
        let limit = self.started.elapsed().min(2 * self.options.bound) + Duration::from_secs(1);
        thread::scope(|scope| {
            scope.spawn(|| drop(self.everyday));
            let end = |groups: [Group; 2]| groups.map(|it| scope.spawn(move || it.end(limit)));
            let ending: Vec<_> = self.connections.into_iter().map(end).collect();
            let join = |thread: thread::ScopedJoinHandle<'_, lines::Report>| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            ending
                .into_iter()
                .map(|threads| threads.map(join))
                .collect()
        })
    }

    fn follow(&mut self) -> Result<(), LabError> {
        if self.followed.elapsed() < FOLLOW_INTERVAL {
            return Ok(());
        }
        self.followed = Instant::now();
        self.wire.follow();
        let (lab, shape) = (self.deployment.lab(), self.deployment.shape());
        let routed = shape.addresses().into_iter().filter(|_| shape.is_routed());
        self.routes.follow(lab, routed, &self.recorder)
    }
}
