//! One simulation run. The cluster forms, suffers its faults, and then has to recover.

mod addresses;
mod cluster;
mod ethernet;
mod handshakes;
mod liveness;
mod migration;
mod nemesis;
mod notify;
mod observe;
mod outages;
mod promises;
mod router;
mod stops;
mod tables;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use addresses::Addresses;
use cluster::{Cluster, InjectedFaults};
use dataplane_core::Interface;
use ethernet::Ethernet;
use liveness::Probes;
pub(crate) use liveness::Victim;
use model::ha::ownership::AddressRole;
use model::lease::Lease;
use nemesis::Nemesis;
use node::RaftRole;
use notify::Promotions;
use outages::{Outage, Outages};
use promises::Promises;
use rand::prelude::*;
use rand_pcg::Pcg64;
use router::Router;
use serde::Serialize;
use stops::Stops;
use tables::Tables;
use turmoil::Sim;

use crate::checker::{ABORTED, Checker, LIVENESS, Violation};
use crate::configuration::{self, Pool, SHORT_TIMEOUT_MS};
use crate::connections::Connections;
use crate::fault::{Kind, Schedule};
use crate::machine::{Clock, Machine};
use crate::operators::{self, Operators, Request};
use crate::shape::{Draws, Pins, Placement, Shape};

/// A millisecond, in the nanoseconds of a history.
const MS: u64 = 1_000_000;
/// The time allowed for the cluster to form before the first fault.
const FORMING_MS: u64 = 3_000;
/// The time at which the clients start and the part is configured.
const CLIENTS_MS: u64 = 1_000;
/// The minimum and maximum time that a run continues after all faults are healed. The cluster must
/// recover within the maximum.
const HEALING_MS: (u64, u64) = (1_000, 12_000);
/// The delay before an ATM that exited is restarted, as a service manager would do.
const RESTART_MS: u64 = 500;
/// The longest message latency of a healthy network.
const LATENCY_MS: u64 = 4;
/// The interval between new connections in a busy run and in a quiet run.
const CONNECT_MS: (u64, u64) = (40, 900);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pins: Pins,
    /// The values of all features, whether pinned or drawn.
    features: Pins,
    shape: Shape,
    pub(crate) faults: Faults,
    /// Whether to log faults, leases and restarts to stderr.
    pub(crate) verbose: bool,
}

/// The modes of the simulator.
#[derive(Clone, Debug)]
pub(crate) enum Faults {
    /// Many faults come and go, and all are healed after `for_ms`.
    Passing { schedule: Schedule, for_ms: u64 },
    /// One fault persists, and clients must still be served.
    Lasting(Kind, Victim),
    /// The cluster starts beside keepalived.
    Migration,
}

impl Plan {
    /// Picks random values for the unpinned features. Unless `lasting` is set, also generates a
    /// fault schedule of length `for_ms`. Fails if the pins are invalid, or if the lasting fault
    /// cannot occur in the shape.
    pub(crate) fn draw(
        seed: u64,
        pins: Pins,
        for_ms: u64,
        lasting: Option<(Kind, Victim)>,
    ) -> Result<Self, String> {
        let mut draws = Draws::new(seed, &pins);
        let shape = Shape::draw(&mut draws)?;
        let faults = match lasting {
            Some((kind, victim)) if victim.can_have(kind, &shape) => Faults::Lasting(kind, victim),
            Some((kind, victim)) => {
                return Err(format!(
                    "{kind} cannot stay on the {victim} ATM of this shape"
                ));
            }
            None if draws.pinned_or("keepalived", "no") == "yes" => Faults::Migration,
            None => {
                let schedule = Schedule::draw(&mut draws, &shape, FORMING_MS..FORMING_MS + for_ms)?;
                Faults::Passing { schedule, for_ms }
            }
        };
        let features = draws.finish()?;
        Ok(Self {
            seed,
            pins,
            features,
            shape,
            faults,
            verbose: false,
        })
    }
}

/// The result of a run. The same plan always gives the same summary.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Summary {
    seed: u64,
    /// The values of all features, in the syntax of `--shape`.
    shape: String,
    /// The number of injected faults.
    faults: usize,
    /// The number of epochs in which an ATM held a lease.
    ownerships: u64,
    /// The time for which an ATM served alone, in milliseconds.
    alone_ms: u64,
    /// The time for which two ATMs served, in milliseconds.
    overlap_ms: u64,
    /// The periods in which an address was not served, after the cluster had formed.
    outages: Vec<Outage>,
    /// The number of acknowledged connections.
    connections: usize,
    /// The number of connections that were unrecorded when their SYN reached the server.
    #[serde(rename = "at_home")]
    hashed: u64,
    /// The number of connections without a record, summed over all takeovers.
    #[serde(rename = "orphans")]
    unsynced: u64,
    /// The number of times that the agreed server set of the hash table has changed.
    #[serde(rename = "settles")]
    hash_commits: u64,
    /// The number of times that a service's wait for unsynced connections ended after a crash.
    #[serde(rename = "settles_after_crashes")]
    hash_commits_after_crashes: u64,
    /// The number of times that an ATM kept its node lease through the crash of another.
    survived_crashes: u64,
    /// The number of times that an ATM with a node lease began sending as an address's sole owner.
    #[serde(rename = "holders")]
    owners: u64,
    /// The number of times that the cluster turned node leases on or off.
    mode_changes: u64,
    /// The number of `Notify` runs for `MASTER`.
    promotions: u64,
    /// The number of operator calls that succeeded.
    operations: usize,
    /// The highest applied log index.
    applied: u64,
    /// A hash of all observed events in order, for comparing runs.
    fingerprint: u64,
    pub(crate) violations: Vec<Violation>,
}

pub(crate) fn run(plan: &Plan) -> io::Result<Summary> {
    let directory = tempfile::Builder::new()
        .prefix("sim")
        .tempdir_in("/dev/shm")?;
    let mut world = World::new(plan, directory.path())?;
    let _stopped_early = match &plan.faults {
        Faults::Passing { schedule, for_ms } => world
            .form()
            .and_then(|()| world.run_schedule(schedule, FORMING_MS + for_ms)),
        Faults::Lasting(kind, victim) => world
            .form()
            .and_then(|()| world.run_lasting_fault(*kind, *victim)),
        Faults::Migration => world.migrate(),
    };
    Ok(world.summary())
}

/// The run stopped at a violation. The checker holds the details.
struct Violated;

struct Atm {
    address: IpAddr,
    machine: Arc<Machine>,
    /// The ATM's exit result. Cleared once the simulation has handled it.
    ended: Rc<RefCell<Option<Result<(), String>>>>,
    /// How long the ATM stays down after its current shutdown completes, in milliseconds.
    stops_for: Option<u64>,
    /// The time of the pending restart, in milliseconds.
    starts_at: Option<u64>,
    /// Whether the whole machine is down, so that not even its kernel replies.
    is_off: bool,
    /// The lease for the active role, and the lease under which the engine forwards.
    lease: Option<Lease>,
    forwarding: Option<Lease>,
    /// The ATM's role for each virtual host. Valid only while it holds a lease.
    roles: Vec<AddressRole>,
    /// The log index of the last state digest.
    digested: u64,
}

impl Atm {
    /// Creates the machine of an ATM, and starts it.
    fn start(
        sim: &mut Sim<'_>,
        pool: &Pool,
        index: usize,
        directory: &Path,
        rng: &mut Pcg64,
    ) -> io::Result<Self> {
        let (shape, address) = (&pool.shape, configuration::peer(&pool.shape, index));
        let interfaces = [0, 1].map(|iface| Interface {
            mac: configuration::atm_mac(index),
            address: Some(configuration::atm(index, iface)),
            prefix_len: 24,
            address6: None,
            link_local: None,
            mtu: 1500,
        });
        let clock = Clock {
            ppm: rng.random_range(-50_000..=50_000),
            offset: rng.random_range(1..=1_000_000_u64) * 1_000_000,
        };
        let machine = Arc::new(Machine::new(
            address.to_string(),
            &pool.text(0),
            directory.join(format!("atm{}", index + 1)),
            interfaces,
            clock,
            shape
                .has_short_timeout
                .then_some(Duration::from_millis(SHORT_TIMEOUT_MS)),
            rng.next_u64(),
        )?);
        let ended = Rc::new(RefCell::new(None));
        let (life, end) = (Arc::clone(&machine), Rc::clone(&ended));
        sim.host(address, move || {
            let (life, end) = (Arc::clone(&life), Rc::clone(&end));
            async move {
                let outcome = life.run().await;
                *end.borrow_mut() = Some(outcome);
                Ok(())
            }
        });
        Ok(Self {
            address,
            machine,
            ended,
            stops_for: None,
            starts_at: None,
            is_off: false,
            lease: None,
            forwarding: None,
            roles: vec![AddressRole::None; shape.hosts.len()],
            digested: 0,
        })
    }

    fn role(&self) -> Option<RaftRole> {
        self.machine.atm()?.role()
    }

    fn is_alone(&self) -> bool {
        self.machine.atm().is_some_and(|view| view.is_alone())
    }

    /// Returns the names of the voters, according to this ATM.
    fn voters(&self) -> Vec<String> {
        let members = self.machine.atm().map(|view| view.members());
        let voters = members.into_iter().flatten().filter(|member| member.votes);
        voters.map(|member| member.name).collect()
    }
}

struct World<'a> {
    plan: &'a Plan,
    cluster: Cluster,
    sim: Sim<'a>,
    rng: Pcg64,
    operators: Rc<Operators>,
    nemesis: Nemesis,
    ethernet: Ethernet,
    router: Router,
    connections: Connections,
    /// The clients of the liveness mode.
    probes: Probes,
    handshakes: handshakes::Handshakes,
    checker: Checker,
    promises: Promises,
    addresses: Addresses,
    promotions: Promotions,
    stops: Stops,
    tables: Tables,
    outages: Outages,
    /// The servers that a fault may have taken out of rotation at some time.
    changed_servers: BTreeSet<u8>,
    fingerprint: u64,
}

impl<'a> World<'a> {
    fn new(plan: &'a Plan, directory: &Path) -> io::Result<Self> {
        let (shape, mut rng) = (&plan.shape, Pcg64::seed_from_u64(plan.seed));
        let mut sim = turmoil::Builder::new()
            .rng_seed(rng.next_u64())
            .simulation_duration(Duration::from_secs(1_000_000))
            .tick_duration(Duration::from_millis(1))
            .min_message_latency(Duration::from_millis(0))
            .max_message_latency(Duration::from_millis(LATENCY_MS))
            .tcp_capacity(65_536)
            .epoch(std::time::UNIX_EPOCH + Duration::from_secs(1_700_000_000))
            .enable_random_order()
            .build();
        let is_lasting = !matches!(plan.faults, Faults::Passing { .. });
        let mut pool = Pool::new(shape.clone());
        pool.rotates = !is_lasting;
        let atms =
            (0..shape.atms).map(|index| Atm::start(&mut sim, &pool, index, directory, &mut rng));
        let atms = atms.collect::<io::Result<Vec<_>>>()?;
        let operators = Rc::new(Operators::new(pool));
        let (shared, seed) = (Rc::clone(&operators), rng.next_u64());
        let pause_ms = if shape.is_busy { 400 } else { 3000 };
        sim.host(configuration::operator(0), move || {
            let shared = Rc::clone(&shared);
            async move {
                for index in 0..if is_lasting { 0 } else { 3 } {
                    let operator =
                        operators::run_operator(Rc::clone(&shared), index, seed, pause_ms);
                    tokio::task::spawn_local(operator);
                }
                shared.serve_requests().await;
                Ok(())
            }
        });
        Ok(Self {
            plan,
            cluster: Cluster {
                shape: shape.clone(),
                atms,
                faults: InjectedFaults::default(),
                has_had_bad_disk: false,
                now_ms: 0,
            },
            sim,
            operators,
            nemesis: Nemesis::default(),
            ethernet: Ethernet::default(),
            router: Router::new(&mut rng),
            rng,
            connections: Connections::default(),
            probes: Probes::default(),
            handshakes: handshakes::Handshakes::default(),
            checker: Checker::default(),
            promises: Promises::new(shape.atms),
            addresses: Addresses::new(shape),
            promotions: Promotions::default(),
            stops: Stops::default(),
            tables: Tables::default(),
            outages: Outages::default(),
            changed_servers: BTreeSet::new(),
            fingerprint: 0xcbf2_9ce4_8422_2325,
        })
    }

    fn form(&mut self) -> Result<(), Violated> {
        self.run_until(CLIENTS_MS)?;
        self.request(Request::ChangePart);
        self.run_until(FORMING_MS)?;
        match self.cluster.active() {
            Some(_) => Ok(()),
            None => Err(self.fail(LIVENESS, "the cluster did not form".into())),
        }
    }

    fn run_schedule(&mut self, schedule: &Schedule, healed_ms: u64) -> Result<(), Violated> {
        for step in schedule.0.iter().take_while(|step| step.at_ms < healed_ms) {
            self.run_until(step.at_ms)?;
            self.inject(step.fault, step.for_ms);
        }
        self.run_until(healed_ms)?;
        self.heal();
        let answered = self.operators.history.borrow().events.len();
        self.run_until(healed_ms + HEALING_MS.0)?;
        while let Err(message) = self.recovered(healed_ms, answered) {
            if self.cluster.now_ms >= healed_ms + HEALING_MS.1 {
                return Err(self.fail(LIVENESS, message));
            }
            self.run_until(self.cluster.now_ms + 100)?;
        }
        Ok(())
    }

    /// Simulates and checks each millisecond up to `end_ms`.
    fn run_until(&mut self, end_ms: u64) -> Result<(), Violated> {
        while self.cluster.now_ms < end_ms {
            self.follow_faults();
            self.send_client_packets();
            crate::entropy::set_time(self.sim.elapsed());
            if let Err(error) = self.sim.step() {
                return Err(self.fail(ABORTED, error.to_string()));
            }
            self.cluster.now_ms += 1;
            self.checker.now_ms = self.cluster.now_ms;
            self.observe();
            self.router.follow_routes(&self.cluster);
            self.measure_outages();
            if !self.checker.violations.is_empty() {
                return Err(Violated);
            }
        }
        Ok(())
    }

    fn fail(&mut self, checker: &'static str, message: String) -> Violated {
        self.checker.report(checker, message);
        Violated
    }

    fn request(&self, request: Request) {
        self.operators
            .request(self.cluster.active().unwrap_or(0), request);
    }

    /// Opens connections to each service in turn, and sends the packets that are due.
    fn send_client_packets(&mut self) {
        // The simulated keepalived serves nobody.
        if matches!(self.plan.faults, Faults::Migration) {
            return;
        }
        let interval_ms = if self.cluster.shape.is_busy {
            CONNECT_MS.0
        } else {
            CONNECT_MS.1
        };
        if self.cluster.now_ms > CLIENTS_MS && self.cluster.now_ms.is_multiple_of(interval_ms) {
            let host = self.cluster.shape.balanced().choose(&mut self.rng).copied();
            host.inspect(|host| self.connect(*host, 0));
        }
        for segment in self.connections.due_packets(self.cluster.now_ms) {
            self.send(segment);
        }
        self.send_probes();
        self.send_handshakes();
        self.ask_for_vip();
    }

    fn connect(&mut self, host: usize, idle_ms: u64) {
        let is_ecmp = self.cluster.shape.hosts[host].placement == Placement::All;
        self.connections
            .open(host, is_ecmp, self.cluster.now_ms, idle_ms);
    }

    fn summary(mut self) -> Summary {
        let history = self.operators.history.take();
        for event in &history.events {
            mix(&mut self.fingerprint, event.t_ns);
        }
        for verdict in checkers::check_all(&history).0 {
            if let Some(finding) = verdict.findings.into_iter().next() {
                self.checker.violations.push(Violation {
                    checker: verdict.checker.name(),
                    at_ms: finding.moments.last().map_or(0, |it| it.t_ns / MS),
                    message: finding.what,
                });
            }
        }
        let calls = history.events.iter().filter(|it| it.op.is_invoked());
        let applied = self.cluster.atms.iter().filter_map(Atm::role);
        Summary {
            seed: self.plan.seed,
            shape: self.plan.features.to_string(),
            faults: self.cluster.faults.count,
            outages: self.outages.all,
            ownerships: self.checker.ownerships,
            alone_ms: self.promises.alone_ms,
            overlap_ms: self.promises.overlap_ms,
            connections: self.connections.acknowledged().count(),
            hashed: self.tables.hashed,
            unsynced: self.tables.unsynced,
            hash_commits: self.tables.hash_commits,
            hash_commits_after_crashes: self.tables.hash_commits_after_crashes,
            survived_crashes: self.addresses.survived_crashes,
            owners: self.addresses.owners,
            mode_changes: self.addresses.mode_changes,
            promotions: self.promotions.count,
            operations: calls
                .filter(|it| it.kind == checkers::history::Kind::Ok)
                .count(),
            applied: applied.map(|role| role.applied).max().unwrap_or(0),
            fingerprint: self.fingerprint,
            violations: self.checker.violations,
        }
    }
}

/// Adds `number` to an FNV-1a hash.
fn mix(fingerprint: &mut u64, number: u64) {
    for byte in number.to_be_bytes() {
        *fingerprint = (*fingerprint ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
}
