//! Runs all workloads together.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use checkers::STEADY_PROBES;
use rand::prelude::*;
use rand_pcg::Pcg64;

use super::client::{Atm, Task, run_inside, runtime};
use super::connections::Connections;
use super::leases::Leases;
use super::members::{self, Assessments, Digest};
use super::pace::Pace;
use super::probe::{PROBE_TIMEOUT, ProbeOptions, ProbeResult, Probes, Transport};
use super::versions::{self, Shared};
use super::wire::WireMonitor;
use crate::cluster::Cluster;
use crate::history::Recorder;
use crate::lab::{LINES_PORT, LabError, in_namespace};
use crate::worker::{Worker, lock};

/// Timeout of one call. It is longer than a failover, so few calls end with an unknown outcome.
const CALL_MAX: Duration = Duration::from_secs(4);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval between ARP probes. Every ATM that considers itself active replies to them.
const ARP_INTERVAL: Duration = Duration::from_millis(10);

/// Options for the workloads.
#[derive(Clone, Debug)]
pub struct Options {
    /// Seed for the clients' random choices.
    pub seed: u64,
    pub probe_interval: Duration,
    /// Mean time between two operations of a configuration client.
    pub pace: Duration,
    /// Whether the lease times in the ATMs' logs come from this machine's real clock.
    pub leases: bool,
}

impl Options {
    /// Returns the options for a run of length `time`. Probes are sent every 20 ms. Runs that take
    /// hours probe less often, to keep the history below two million events.
    pub fn new(seed: u64, time: Duration) -> Self {
        let hours = u32::try_from(time.as_secs() / 3600).unwrap_or(u32::MAX);
        let factor = 1 + hours.min(24);
        Self {
            seed,
            probe_interval: Duration::from_millis(20) * factor,
            pace: Duration::from_millis(400) * factor.isqrt(),
            leases: true,
        }
    }
}

/// Running totals for the progress line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of configuration reads and changes started.
    pub operations: u64,
    /// Connections that were opened.
    pub connections: u64,
    pub broken: u64,
    /// Number of outages so far.
    pub outages: u64,
    /// Whether an outage is in progress.
    pub outage: bool,
}

/// The running workloads.
pub struct Workloads {
    shared: Shared,
    /// Names, network namespaces and sockets of the ATMs.
    hosts: Vec<(String, String, PathBuf)>,
    clients: Vec<Worker>,
    connections: Connections,
    /// The client addresses of the connections that are open after [`Self::settle`].
    open: BTreeSet<SocketAddr>,
    probes: Option<Probes>,
    assessments: Option<Assessments>,
    outages: Arc<Mutex<Outages>>,
    /// `None` in a routed lab, where all ATMs forward and most connections are never recorded.
    wire: Option<WireMonitor>,
    leases: Leases,
}

impl Workloads {
    /// Starts all workloads. The cluster must serve `lines`, and its ATMs must log their leases.
    pub fn start(
        cluster: &Cluster,
        recorder: &Recorder,
        options: &Options,
    ) -> Result<Self, LabError> {
        let lab = cluster.lab();
        let mut rng = Pcg64::seed_from_u64(options.seed);
        let hosts: Vec<_> = lab
            .hosts()
            .into_iter()
            .filter(|host| host.is_atm())
            .collect();
        let leases = Leases::new(lab, recorder.clone(), options.leases);
        let hosts: Vec<_> = hosts
            .iter()
            .map(|host| {
                let (name, namespace) = (host.name().to_owned(), host.namespace().to_owned());
                (name, namespace, host.admin_socket())
            })
            .collect();
        let is_routed = lab.record().central_router().is_some();
        let wire =
            (!is_routed).then(|| WireMonitor::start(lab, &lab.virtual_addresses(), ARP_INTERVAL));
        let wire = wire.transpose()?;

        let client = lab.host("client")?.namespace().to_owned();
        let vip = lab.vips().first().copied();
        let vip = vip.unwrap_or(Ipv4Addr::UNSPECIFIED);
        let service = SocketAddr::from((vip, LINES_PORT));
        let outages: Arc<Mutex<Outages>> = Arc::default();
        let on_result = {
            let (recorder, process) = (recorder.clone(), recorder.process());
            let outages = Arc::clone(&outages);
            move |result: ProbeResult| {
                lock(&outages).take(&result);
                result.record("connect", process, &recorder);
            }
        };
        let probes = ProbeOptions {
            address: service,
            transport: Transport::Tcp,
            interval: options.probe_interval,
            timeout: PROBE_TIMEOUT,
        };
        let probes = Probes::start(&client, probes, on_result)?;
        let connections = Connections::start(&client, service, recorder.clone(), rng.next_u64())
            .map_err(LabError::io("start the connections"))?;

        let shared = Shared::new(recorder.clone(), cluster.edits().clone());
        let mut clients = Vec::new();
        for (host, namespace, socket) in &hosts {
            let (shared, host, socket) = (shared.clone(), host.clone(), socket.clone());
            let paces = [(); 3].map(|()| Pace::new(rng.next_u64(), options.pace));
            let tasks = move || tasks(&shared, &host, &socket, paces);
            clients.push(run_inside(namespace, tasks)?);
        }
        Ok(Self {
            shared,
            hosts,
            clients,
            connections,
            open: BTreeSet::new(),
            probes: Some(probes),
            assessments: Some(Assessments::start(lab, recorder, |_| ())?),
            outages,
            wire,
            leases,
        })
    }

    /// Processes new frames and log lines. Call this about once a second.
    pub fn follow(&mut self) -> io::Result<()> {
        if let Some(wire) = &mut self.wire {
            wire.follow();
        }
        self.leases.follow()
    }

    pub fn progress(&self) -> Progress {
        let counts = self.connections.counts();
        let outages = lock(&self.outages);
        Progress {
            operations: self.shared.operations.load(Ordering::Relaxed),
            connections: counts.opened.load(Ordering::Relaxed),
            broken: counts.broken.load(Ordering::Relaxed),
            outages: outages.count,
            outage: outages.now,
        }
    }

    /// Opens a burst of connections. Call this just before a fault.
    pub fn before_fault(&self) {
        self.connections.burst();
    }

    /// Stops the workloads that change state. Connections stay open, unless they are idle.
    pub fn settle(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        self.clients.clear();
        self.probes = None;
        self.assessments = None;
        self.open = self.connections.settle();
    }

    /// Waits until all ATMs have the same state, then records each one's version and connections.
    /// Call [`Self::settle`] first.
    pub fn demand(&self, limit: Duration) -> Result<(), String> {
        // A connection on its hashed server is recorded only after a delay (ADR-0032). The checker
        // reports connections that are never recorded.
        let by = Instant::now() + limit / 2;
        while self.expects_records() && !self.are_all_recorded() && Instant::now() < by {
            std::thread::sleep(POLL_INTERVAL);
        }
        let by = Instant::now() + limit;
        loop {
            let missing = match self.same_state() {
                Ok(applied) => match self.read_all(applied) {
                    Ok(()) => return Ok(()),
                    Err(missing) => missing,
                },
                Err(missing) => missing,
            };
            if Instant::now() >= by {
                return Err(missing);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stops all workloads and records their remaining events.
    pub fn finish(mut self) -> io::Result<()> {
        self.settle();
        let recorder = self.shared.recorder.clone();
        drop(self.connections);
        if let Some(wire) = self.wire {
            wire.finish(&recorder);
        }
        self.leases.finish()
    }

    const fn expects_records(&self) -> bool {
        self.wire.is_some()
    }

    fn are_all_recorded(&self) -> bool {
        let tables = self.each(|_, atm| {
            Box::pin(async move {
                let table = atm.connections().await;
                table.map_err(|error| error.why().to_owned())
            })
        });
        tables.is_ok_and(|tables| {
            tables.iter().all(|table| {
                let clients = table.iter().filter_map(|it| it.client.parse().ok());
                self.open.is_subset(&clients.collect())
            })
        })
    }

    fn same_state(&self) -> Result<u64, String> {
        let digests = self.each(|host, atm| {
            Box::pin(async move {
                let digest = members::digest(&host, &atm).await;
                digest.map_err(|error| format!("{host}: {}", error.why()))
            })
        })?;
        for digest in &digests {
            self.shared.recorder.fact(digest.fact());
        }
        let seen = || {
            let seen: Vec<_> = digests
                .iter()
                .map(
                    |Digest {
                         atm,
                         applied,
                         digest,
                     }| {
                        format!("{atm} {applied} {}", digest.get(..8).unwrap_or(digest))
                    },
                )
                .collect();
            seen.join(", ")
        };
        let first = digests.first().ok_or("there are no ATMs")?;
        let same =
            |digest: &Digest| (digest.applied, &digest.digest) == (first.applied, &first.digest);
        if digests.iter().all(same) {
            Ok(first.applied)
        } else {
            Err(format!("the ATMs have different states: {}", seen()))
        }
    }

    fn read_all(&self, applied: u64) -> Result<(), String> {
        let lists = self.expects_records();
        let results = self.each(|host, atm| {
            let shared = self.shared.clone();
            Box::pin(async move {
                let process = shared.recorder.process();
                if versions::read(&shared, &atm, process, true).await.is_none() {
                    return Err(format!("{host} does not report its version"));
                }
                if lists && !members::listing(&shared, &host, &atm, applied).await {
                    return Err(format!("{host} does not list its connections"));
                }
                Ok(())
            })
        });
        results.map(drop)
    }

    /// Calls each ATM from inside its host. Returns all responses, or the first error.
    fn each<T: Send>(
        &self,
        ask: impl Fn(String, Atm) -> Call<T> + Send + Sync,
    ) -> Result<Vec<T>, String> {
        let mut responses = Vec::new();
        for (host, namespace, socket) in &self.hosts {
            let asked = in_namespace(namespace, || {
                let runtime = runtime().map_err(|error| error.to_string())?;
                runtime.block_on(async {
                    let atm = Atm::new(socket, CALL_MAX).map_err(|error| error.to_string())?;
                    ask(host.clone(), atm).await
                })
            });
            responses.push(asked.map_err(|error| error.to_string())??);
        }
        Ok(responses)
    }
}

type Call<T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send>>;

/// Returns the tasks for one ATM's host. Each has its own channel, so a hung call does not block
/// the others.
fn tasks(shared: &Shared, host: &str, socket: &Path, paces: [Pace; 3]) -> Vec<Task> {
    let atm = || Atm::new(socket, CALL_MAX).ok();
    let clients = paces
        .into_iter()
        .filter_map(|pace| Some(versions::client(shared.clone(), atm()?, pace)));
    let digests = atm().map(|atm| members::digests(shared.clone(), host.to_owned(), atm));
    clients.chain(digests).collect()
}

/// A live count of outages for the progress line. The checker counts them independently.
#[derive(Debug, Default)]
struct Outages {
    count: u64,
    now: bool,
    /// The number of the probe that failed last.
    last_failed: Option<u64>,
}

impl Outages {
    fn take(&mut self, result: &ProbeResult) {
        self.now = !result.answered;
        if result.answered {
            return;
        }
        // A probe times out after later ones have been answered, so compare their numbers.
        let previous = self.last_failed.replace(result.number);
        if previous.is_none_or(|it| it.abs_diff(result.number) > STEADY_PROBES as u64) {
            self.count += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_between_later_replies_count_as_one_outage() {
        let mut outages = Outages::default();
        let mut count_after = |results: &[(u64, bool)]| {
            for &(number, answered) in results {
                outages.take(&ProbeResult {
                    number,
                    begun_ns: 0,
                    ended_ns: 0,
                    answered,
                });
            }
            outages.count
        };
        let failover = [(1, false), (10, true), (2, false), (11, true), (3, false)];
        assert_eq!(count_after(&failover), 1);
        assert_eq!(count_after(&[(108, true), (100, false)]), 2);
    }
}
