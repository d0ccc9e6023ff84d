//! One simulation run. The cluster forms, suffers the scheduled faults, and then has to recover.

mod ethernet;
mod nemesis;
mod node_leases;
mod observe;
mod promises;
mod tables;

use std::cell::RefCell;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dataplane_core::Interface;
use model::lease::Lease;
use model::planted::Bug;
use node::RaftRole;
use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::Serialize;
use turmoil::Sim;

use crate::checker::{ABORTED, Checker, LIVENESS, REGISTER, Violation};
use crate::client::Client;
use crate::configuration::{self, Cluster, Pool, Scheduler};
use crate::connections::Connections;
use crate::fault::{Failures, Fault, Schedule};
use crate::frames::{self, Segment};
use crate::machine::{Clock, Machine, OPERATORS_PORT};
use crate::operators::{self, History, ServerChanges};
use node_leases::NodeLeases;
use promises::Promises;
use tables::Tables;

/// The time that the cluster gets to form before the first fault.
const FORMING_MS: u64 = 3_000;
/// The shortest and the longest time that a run continues after all faults are healed. The cluster
/// must recover within the longer one.
const HEALING_MS: (u64, u64) = (1_000, 12_000);
/// The delay before an ATM that exited is restarted, as a service manager would do.
const RESTART_MS: u64 = 500;
/// The longest message latency of a healthy network.
const LATENCY: Duration = Duration::from_millis(4);
/// The interval between new connections in a busy run and in a quiet run. In a quiet run, nearly
/// all Raft messages are heartbeats.
const CONNECT_MS: (u64, u64) = (40, 900);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) cluster: Cluster,
    pub(crate) scheduler: Scheduler,
    /// The length of the fault phase, in milliseconds of simulated time.
    pub(crate) faults_ms: u64,
    /// The bug that the cluster and the faults are chosen to expose. It need not be planted.
    pub(crate) target: Option<Bug>,
    /// Replaces the faults that the seed would generate.
    pub(crate) schedule: Option<Schedule>,
    /// Whether to log faults, leases and restarts to stderr.
    pub(crate) verbose: bool,
}

impl Plan {
    /// Returns the given faults, or those that the seed generates.
    pub(crate) fn schedule(&self) -> Schedule {
        let (seed, atms) = (self.seed, self.atms(&mut Pcg64::seed_from_u64(self.seed)));
        let until_ms = FORMING_MS + self.faults_ms;
        let drawn = || match self.cluster {
            Cluster::Quorum | Cluster::Ecmp | Cluster::Holders => {
                Schedule::draw(seed, atms, FORMING_MS, until_ms, self.target)
            }
            Cluster::Floating | Cluster::Pair | Cluster::TieBreaker => {
                Schedule::draw_for_hosts(seed, atms, FORMING_MS..until_ms, self.target)
            }
        };
        let with_homes = || {
            let times_ms = FORMING_MS..until_ms;
            let mut schedule = Schedule::draw_for_homes(seed, atms, &times_ms, self.scheduler);
            // Other faults soon leave orphans, and then the homes no longer change.
            if (seed / 6).is_multiple_of(2) && self.target.is_none() {
                schedule.0.extend(drawn().0);
                schedule.0.sort_by_key(|step| step.at_ms);
            }
            schedule
        };
        let with_node_leases = || {
            let need_cuts = [
                Bug::NodeLeaseNoWait,
                Bug::GrantAfterRevoke,
                Bug::ForwardWithoutJoin,
            ];
            let kind = seed / 3 % 3;
            let failures = match self.target {
                Some(bug) if need_cuts.contains(&bug) => Failures::Cuts,
                None if kind == 0 => Failures::Crashes,
                Some(_) | None => Failures::All,
            };
            let times_ms = FORMING_MS..until_ms;
            let mut schedule = Schedule::draw_for_node_leases(seed, atms, &times_ms, failures);
            if kind == 2 && self.target.is_none() {
                schedule.0.extend(drawn().0);
                schedule.0.sort_by_key(|step| step.at_ms);
            }
            schedule
        };
        match &self.schedule {
            Some(schedule) => schedule.clone(),
            None if self.cluster.has_node_leases() => with_node_leases(),
            None if self.scheduler.has_homes() => with_homes(),
            None => drawn(),
        }
    }

    fn has_short_timeout(&self) -> bool {
        let is_wanted = |bug| bug == Bug::AnyUserCloses;
        let is_drawn = self.seed.is_multiple_of(2);
        self.cluster == Cluster::Ecmp && self.target.map_or(is_drawn, is_wanted)
    }

    fn atms(&self, rng: &mut Pcg64) -> usize {
        let atms = if rng.random_ratio(1, 4) { 5 } else { 3 };
        if self.cluster == Cluster::Pair {
            2
        } else {
            atms
        }
    }
}

/// The result of a run. The same plan always gives the same summary.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Summary {
    pub(crate) seed: u64,
    pub(crate) atms: usize,
    pub(crate) has_witness: bool,
    pub(crate) scheduler: Scheduler,
    /// The number of injected faults.
    pub(crate) faults: usize,
    /// The number of epochs in which an ATM held a lease.
    pub(crate) ownerships: u64,
    /// The time for which an ATM served alone, in milliseconds.
    pub(crate) alone_ms: u64,
    /// The time for which two ATMs served, in milliseconds.
    pub(crate) overlap_ms: u64,
    /// The periods in which no ATM held a lease, after the cluster had formed.
    pub(crate) outages: Vec<Outage>,
    /// The number of acknowledged connections.
    pub(crate) connections: usize,
    /// The number of connections that had no record when their server got the SYN.
    pub(crate) at_home: u64,
    /// The number of connections without a record, summed over all takeovers.
    pub(crate) orphans: u64,
    /// The number of times that the agreed server set of the homes has changed.
    pub(crate) settles: u64,
    /// The number of times that an ATM kept its node lease through the crash of another.
    pub(crate) survived_crashes: u64,
    /// The number of holdings under which an ATM with a node lease served the VIP alone.
    pub(crate) holders: u64,
    /// The number of operator calls that succeeded or may have had an effect.
    pub(crate) operations: usize,
    /// The highest applied log index.
    pub(crate) applied: u64,
    /// A hash of all observed events in order, for comparing runs.
    pub(crate) fingerprint: u64,
    pub(crate) violations: Vec<Violation>,
}

/// A period without an active ATM, in milliseconds of simulated time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Outage {
    at_ms: u64,
    for_ms: u64,
}

pub(crate) fn run(plan: &Plan) -> io::Result<Summary> {
    let directory = tempfile::Builder::new()
        .prefix("sim")
        .tempdir_in("/dev/shm")?;
    let mut rng = Pcg64::seed_from_u64(plan.seed);
    let atms = plan.atms(&mut rng);
    // A new voter can only lag far behind in a long log, and only a busy log has an unapplied tail.
    let needs_load = [Some(Bug::PromotedTooEarly), Some(Bug::ForkWithoutTail)];
    let quiet = rng.random_ratio(1, 2) && !needs_load.contains(&plan.target);
    let world = World::new(plan, &mut rng, atms, quiet, directory.path())?;
    Ok(world.run(&plan.schedule()))
}

struct Atm {
    address: IpAddr,
    machine: Arc<Machine>,
    /// The result with which the ATM exited, until the simulation has handled it.
    ended: Rc<RefCell<Option<Result<(), String>>>>,
    /// The time that the ATM stays down after the shutdown that is under way, in milliseconds.
    stops_for: Option<u64>,
    /// The time of the pending restart, in milliseconds.
    starts_at: Option<u64>,
    /// The lease of the active ATM, and the one by which the engine forwards.
    lease: Option<Lease>,
    forwarding: Option<Lease>,
    /// The log index of the last state digest.
    digested: u64,
}

impl Atm {
    fn role(&self) -> Option<RaftRole> {
        self.machine.atm()?.role()
    }

    fn is_alone(&self) -> bool {
        self.machine.atm().is_some_and(|view| view.is_alone())
    }

    /// Returns the names of the voters, as this ATM knows them.
    fn voters(&self) -> Vec<String> {
        let members = self.machine.atm().map(|view| view.members());
        let voters = members.into_iter().flatten().filter(|member| member.votes);
        voters.map(|member| member.name).collect()
    }
}

/// An active fault and the time at which it is healed.
struct PendingHeal {
    at_ms: u64,
    fault: Fault,
}

struct World<'a> {
    plan: &'a Plan,
    sim: Sim<'a>,
    atms: Vec<Atm>,
    pool: Pool,
    checker: Checker,
    promises: Promises,
    node_leases: NodeLeases,
    connections: Connections,
    tables: Tables,
    /// The tie-breaker's replies that are on their way: the time of arrival, the ATM and the frame.
    late_replies: Vec<(u64, usize, Vec<u8>)>,
    history: History,
    pending_heals: Vec<PendingHeal>,
    /// The time that the ATM stays down, for each crash that waits for an active one.
    pending_crashes: Vec<u64>,
    requests: Rc<RefCell<Vec<usize>>>,
    server_changes: ServerChanges,
    faults: usize,
    outages: Vec<Outage>,
    fingerprint: u64,
    connect_ms: u64,
    now_ms: u64,
}

impl<'a> World<'a> {
    fn new(
        plan: &'a Plan,
        rng: &mut Pcg64,
        count: usize,
        quiet: bool,
        directory: &Path,
    ) -> io::Result<Self> {
        let mut sim = turmoil::Builder::new()
            .rng_seed(rng.next_u64())
            .simulation_duration(Duration::from_secs(1_000_000))
            .tick_duration(Duration::from_millis(1))
            .min_message_latency(Duration::from_millis(0))
            .max_message_latency(LATENCY)
            .tcp_capacity(65_536)
            .epoch(std::time::UNIX_EPOCH + Duration::from_secs(1_700_000_000))
            .enable_random_order()
            .build();
        let has_witness = rng.random_ratio(1, 2) || plan.target == Some(Bug::WitnessClaims);
        let pool = Pool {
            cluster: plan.cluster,
            scheduler: plan.scheduler,
            has_short_timeout: plan.has_short_timeout(),
            toggled: Rc::default(),
            atms: count,
            has_witness: has_witness && count > 2,
            out: Rc::default(),
            may_be_stale: Rc::default(),
            is_healed: Rc::default(),
        };
        let mut atms = Vec::new();
        for index in 0..count {
            let address = configuration::atm(index);
            let IpAddr::V4(own) = address else { continue };
            let interfaces = [own, configuration::atm_inside(index)].map(|address| Interface {
                mac: configuration::atm_mac(index),
                address: Some(address),
                prefix_len: 24,
                address6: None,
                link_local: None,
                mtu: 1500,
            });
            let ppm = rng.random_range(-50_000..=50_000);
            let clock = Clock {
                ppm,
                offset: rng.random_range(1..=1_000_000_u64) * 1_000_000,
            };
            let machine = Arc::new(Machine::new(
                address.to_string(),
                &configuration::text(&pool, 0),
                directory.join(format!("atm{}", index + 1)),
                interfaces,
                clock,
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
            atms.push(Atm {
                address,
                machine,
                ended,
                stops_for: None,
                starts_at: None,
                lease: None,
                forwarding: None,
                digested: 0,
            });
        }
        let history = History::default();
        for index in 0..3 {
            let (history, seed, pool) = (Rc::clone(&history), rng.next_u64(), pool.clone());
            sim.host(configuration::operator(index), move || {
                let (history, pool) = (Rc::clone(&history), pool.clone());
                async move {
                    let pause_ms = if quiet { 3000 } else { 400 };
                    operators::run_operator(index, pool, seed, pause_ms, history).await;
                    Ok(())
                }
            });
        }
        // A separate operator requests the switchovers.
        let requests = Rc::new(RefCell::new(Vec::new()));
        let asked = Rc::clone(&requests);
        sim.host(configuration::operator(9), move || {
            let asked = Rc::clone(&asked);
            async move { switchovers(count, asked).await }
        });
        let server_changes = ServerChanges::default();
        if plan.scheduler.has_homes() || plan.cluster.has_node_leases() {
            let (pool, requested) = (pool.clone(), Rc::clone(&server_changes));
            sim.host(configuration::operator(8), move || {
                let (pool, requested) = (pool.clone(), Rc::clone(&requested));
                async move {
                    operators::change_servers(pool, requested).await;
                    Ok(())
                }
            });
        }
        Ok(Self {
            plan,
            sim,
            atms,
            pool,
            checker: Checker::default(),
            promises: Promises::new(count),
            node_leases: NodeLeases::new(plan.seed, count),
            // Behind ECMP, the ACK may reach an ATM that has not heard of the SYN yet.
            connections: Connections::new(plan.cluster == Cluster::Ecmp),
            tables: Tables::default(),
            late_replies: Vec::new(),
            history,
            pending_heals: Vec::new(),
            pending_crashes: Vec::new(),
            requests,
            server_changes,
            faults: 0,
            outages: Vec::new(),
            fingerprint: 0xcbf2_9ce4_8422_2325,
            connect_ms: if quiet { CONNECT_MS.1 } else { CONNECT_MS.0 },
            now_ms: 0,
        })
    }

    fn run(mut self, schedule: &Schedule) -> Summary {
        let healed_at = FORMING_MS + self.plan.faults_ms;
        let mut steps = schedule.0.iter().copied().peekable();
        let mut answered_at_heal = 0;
        while self.checker.violations.is_empty() {
            while let Some(step) = steps.next_if(|step| step.at_ms <= self.now_ms) {
                self.inject(step.fault);
            }
            self.crash_active();
            self.heal_due();
            self.restart_due();
            self.send_client_packets();
            if let Err(error) = self.sim.step() {
                self.checker.report(ABORTED, self.now(), error.to_string());
                break;
            }
            self.now_ms += 1;
            self.observe();
            self.record_outage();
            if self.now_ms == FORMING_MS && self.active().is_none() {
                self.checker
                    .report(LIVENESS, self.now(), "the cluster did not form".into());
            }
            if self.now_ms == healed_at {
                self.heal();
                self.pool.is_healed.set(true);
                answered_at_heal = self.history.borrow().len();
            }
            if self.now_ms >= healed_at + HEALING_MS.0 && self.now_ms.is_multiple_of(100) {
                match self.recovered(answered_at_heal) {
                    Err(message) if self.now_ms >= healed_at + HEALING_MS.1 => {
                        self.checker.report(LIVENESS, self.now(), message);
                    }
                    Err(_) => {}
                    Ok(()) => break,
                }
            }
        }
        if let Err(message) = operators::check_history(&self.history.borrow()) {
            self.checker.report(REGISTER, self.now(), message);
        }
        self.summary()
    }

    fn record_outage(&mut self) {
        if self.now_ms < FORMING_MS || self.active().is_some() {
            return;
        }
        match self.outages.last_mut() {
            Some(last) if last.at_ms + last.for_ms == self.now_ms => last.for_ms += 1,
            Some(_) | None => self.outages.push(Outage {
                at_ms: self.now_ms,
                for_ms: 1,
            }),
        }
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms)
    }

    /// Opens connections and sends the packets that are due.
    fn send_client_packets(&mut self) {
        if self.now_ms > 1000 && self.now_ms.is_multiple_of(self.connect_ms) {
            self.connections.open(self.now_ms, 0);
        }
        for segment in self.connections.due_packets(self.now_ms) {
            self.send(segment);
        }
    }

    /// Sends a client's packet. Without a router, every ATM receives it, as on a hub.
    fn send(&self, segment: Segment) {
        let receivers = match self.plan.cluster {
            Cluster::Ecmp => self.next_hop(segment).map_or(0..0, |atm| atm..atm + 1),
            Cluster::Quorum
            | Cluster::Floating
            | Cluster::Pair
            | Cluster::TieBreaker
            | Cluster::Holders => 0..self.atms.len(),
        };
        for atm in receivers {
            self.deliver(atm, 0, frames::to_vip(configuration::atm_mac(atm), segment));
        }
    }

    fn summary(mut self) -> Summary {
        let history = self.history.borrow().clone();
        for operation in &history {
            mix(
                &mut self.fingerprint,
                u64::try_from(operation.started.as_nanos()).unwrap_or(0),
            );
        }
        let applied = self.atms.iter().filter_map(Atm::role);
        Summary {
            seed: self.plan.seed,
            atms: self.atms.len(),
            has_witness: self.pool.has_witness,
            scheduler: self.plan.scheduler,
            faults: self.faults,
            outages: self.outages,
            ownerships: self.checker.ownerships,
            alone_ms: self.promises.alone_ms,
            overlap_ms: self.promises.overlap_ms,
            connections: self.connections.acknowledged().count(),
            at_home: self.tables.at_home,
            orphans: self.tables.orphans,
            settles: self.tables.settles,
            survived_crashes: self.node_leases.survived_crashes,
            holders: self.node_leases.holders,
            operations: history.len(),
            applied: applied.map(|role| role.applied).max().unwrap_or(0),
            fingerprint: self.fingerprint,
            violations: self.checker.violations,
        }
    }
}

/// Requests the scheduled switchovers, through each ATM in turn.
async fn switchovers(atms: usize, asked: Rc<RefCell<Vec<usize>>>) -> turmoil::Result {
    let mut via = 0;
    loop {
        tokio::time::sleep(Duration::from_millis(10)).await;
        let wanted = asked.borrow_mut().pop();
        let Some(to) = wanted else { continue };
        via = (via + 1) % atms;
        let address = format!("{}:{OPERATORS_PORT}", configuration::atm(via));
        if let Some(mut client) = Client::new(&address, Duration::from_secs(6)) {
            // The outcome does not matter, because the checkers watch the effects.
            let _ = client.switchover(&configuration::atm(to).to_string()).await;
        }
    }
}

/// Adds `number` to an FNV-1a hash.
fn mix(fingerprint: &mut u64, number: u64) {
    for byte in number.to_be_bytes() {
        *fingerprint = (*fingerprint ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
}
