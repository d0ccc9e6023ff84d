//! One simulation run, with its event loop, its unreliable network and its scheduling delays.

use std::collections::BTreeMap;

use rand::prelude::*;
use rand_pcg::Pcg64;

use super::chaos::Fault;
use super::checker::{Atms, Checker, Violation};
use super::clock::{MS, TrueTime};
use super::fault::Planted;
use super::pick;
use super::process::{Host, Process};
use super::raft::{Members, PROCESSES_MAX, Set};

/// The cluster must recover within this time after the last fault. It allows for a switchover to
/// time out first.
const HEALED_WITHIN: TrueTime = 8_000 * MS;
/// A lease counts as proof of recovery only this long after the last fault, when old messages have
/// drained.
const HEALED_AFTER: TrueTime = 200 * MS;
/// More events than this at one time are a livelock.
const SIMULTANEOUS_MAX: u32 = 10_000;

/// The initial cluster of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    One,
    /// Two voters with a tie-breaker.
    Pair,
    /// A pair in which either ATM may lose its vote, as in a planned stop.
    ChangingPair,
    Three,
    /// Two ATMs and a witness.
    Witnessed,
    Five,
    /// Five processes with changing membership, of which three vote at first.
    Changing,
}

/// The timing of the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Several faults per lease duration from the start, with [`Fault::Jitter`] throughout.
    Rapid,
    /// Faults start once the cluster is up. They overlap, but leave time for moves and merges.
    Moderate,
    /// Each fault is injected after the cluster has recovered, and must not interrupt another ATM's
    /// lease.
    OneAtATime,
    /// One fault stays in a whole cluster, which must serve as that fault expects.
    Lasting,
}

/// The parameters of a run. The seed determines which entries are picked from each list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) groups: &'static [Group],
    /// True if the first configuration needs node leases.
    pub(crate) has_node_leases: bool,
    pub(crate) pace: Pace,
    pub(crate) faults: &'static [&'static [Fault]],
}

/// Counts of notable events, by name.
pub(crate) type Stats = BTreeMap<&'static str, u64>;

/// The process that handles an event. Delivery waits while the process is paused.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub(crate) process: usize,
    /// Restricts timers and responses to the process with this start count. `None` for requests.
    pub(crate) starts: Option<u64>,
}

impl From<usize> for Target {
    fn from(process: usize) -> Self {
        let starts = None;
        Self { process, starts }
    }
}

/// The handler of an event.
pub(crate) trait Work: FnOnce(&mut World) + 'static {}
impl<T: FnOnce(&mut World) + 'static> Work for T {}

type Event = (Option<Target>, Box<dyn Work>);

pub(crate) struct World {
    pub(crate) now: TrueTime,
    pub(crate) rng: Pcg64,
    pub(crate) scenario: Scenario,
    pub(crate) group: Group,
    pub(crate) planted: Planted,
    pub(crate) hosts: Vec<Host>,
    /// The latest process on each host, which may be dead.
    pub(crate) processes: Vec<Process>,
    pub(crate) net: Network,
    pub(crate) jitter_until: TrueTime,
    /// The active ATM loses frames during this time.
    pub(crate) overloaded: std::ops::Range<TrueTime>,
    /// The end of the fault phase.
    pub(crate) heal_at: TrueTime,
    pub(crate) checker: Checker,
    pub(crate) verbose: bool,
    /// The events, by their time and then by their number.
    queue: BTreeMap<(TrueTime, u64), Event>,
    pushed: u64,
}

impl World {
    pub(crate) fn new(seed: u64, scenario: Scenario, planted: Planted) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed);
        let group = pick(&mut rng, scenario.groups);
        let (count, voters) = match group {
            Group::One => (1, 0b1),
            Group::Pair | Group::ChangingPair => (2, 0b11),
            Group::Three | Group::Witnessed => (3, 0b111),
            Group::Five => (5, 0b1_1111),
            Group::Changing => (5, 0b111),
        };
        let is_rapid = scenario.pace == Pace::Rapid;
        // In a pair, delay the first fault, because an ATM cannot take over within a second of
        // starting.
        let (first_fault, length) = match (is_rapid, count) {
            (true, _) => (0, rng.random_range(300..1_200) * MS),
            (false, 2) => (1_000 * MS, 5_000 * MS),
            (false, _) => (350 * MS, 2_200 * MS),
        };
        let (heal_at, members) = (first_fault + length, Members::fixed(voters));
        let hosts: Vec<_> = (0..count)
            .map(|me| Host::new(me, members, &mut rng))
            .collect();
        let start = |host| Process::new(host, count, planted, 0);
        let mut world = Self {
            now: 0,
            net: Network {
                atms: count,
                answers_probes: rng.random(),
                ..Network::default()
            },
            rng,
            scenario,
            group,
            planted,
            processes: hosts.iter().map(start).collect(),
            hosts,
            jitter_until: if is_rapid { heal_at } else { 0 },
            heal_at,
            overloaded: 0..0,
            checker: Checker::default(),
            verbose: false,
            queue: BTreeMap::new(),
            pushed: 0,
        };

        world.hosts[count - 1].is_witness = group == Group::Witnessed;
        (0..count).for_each(|me| world.start_tasks(me));
        world.schedule(first_fault, None, Self::chaos);
        world
    }

    /// Runs the fault phase, and continues until the cluster has recovered.
    pub(crate) fn run(mut self) -> Result<Stats, Violation> {
        let mut simultaneous = 0;
        while self.now < self.heal_at + HEALED_WITHIN {
            let ((at, number), (target, work)) = self.queue.pop_first().unwrap();
            simultaneous = if at == self.now { simultaneous + 1 } else { 0 };
            if simultaneous > SIMULTANEOUS_MAX {
                return Err(Violation::Livelock);
            }
            self.now = at;
            let Some(Target { process, starts }) = target else {
                work(&mut self);
                continue;
            };
            let host = &self.hosts[process];
            if !host.is_up || starts.is_some_and(|it| it != host.starts) {
                continue;
            } else if at < host.paused_until {
                self.queue
                    .insert((host.paused_until, number), (target, work));
                continue;
            }
            if self.scenario.pace == Pace::OneAtATime {
                let atms = Atms::new(&self.hosts, &self.processes, self.now);
                self.checker.check_continuity(atms)?;
            }
            work(&mut self);
            self.follow_raft(process);
            self.drive(process);
            let atms = Atms::new(&self.hosts, &self.processes, self.now);
            self.checker.check(atms)?;
            if at >= self.heal_at + HEALED_AFTER && self.checker.is_whole(atms) {
                return Ok(self.checker.stats);
            }
        }
        Err(Violation::NotRecovered)
    }

    pub(crate) fn is_healed(&self) -> bool {
        self.now >= self.heal_at
    }

    /// Schedules `work`. Without a target, it happens outside of any process.
    pub(crate) fn schedule(&mut self, at: TrueTime, target: Option<Target>, work: impl Work) {
        self.pushed += 1;
        let key = (at.max(self.now), self.pushed);
        self.queue.insert(key, (target, Box::new(work)));
    }

    /// Runs `work` in process `me` at time `at`, unless the process has exited or restarted by
    /// then.
    pub(crate) fn run_at(&mut self, at: TrueTime, me: usize, work: impl Work) {
        self.schedule(at, Some(self.hosts[me].run()), work);
    }

    /// Runs `work` next, or occasionally after a delay.
    pub(crate) fn spawn(&mut self, me: usize, work: impl Work) {
        match self.jitters(30) {
            true => self.defer(me, work),
            false => self.run_at(self.now, me, work),
        }
    }

    /// Runs `work` after a random delay that simulates task scheduling or queueing.
    pub(crate) fn defer(&mut self, me: usize, work: impl Work) {
        let at = self.after_delay(&[MS, 3 * MS, 30 * MS, 120 * MS]);
        self.run_at(at, me, work);
    }

    /// Sends a message, which `receive` handles. It may be lost, duplicated or late.
    pub(crate) fn send(&mut self, from: usize, to: impl Into<Target>, receive: impl Work + Clone) {
        let to = to.into();
        if !self.net.is_connected(from, to.process, self.now) || self.jitters(8) {
            return;
        }
        for receive in std::iter::repeat_n(receive, 1 + usize::from(self.jitters(4))) {
            let at = self.after_delay(&[2 * MS, MS / 2, MS / 2, MS, 5 * MS, 20 * MS, 60 * MS]);
            self.schedule(at, Some(to), receive);
        }
    }

    /// Returns true with the given probability during [`Fault::Jitter`], and false otherwise.
    pub(crate) fn jitters(&mut self, percent: u32) -> bool {
        self.now < self.jitter_until && self.rng.random_ratio(percent, 100)
    }

    /// Returns the current time plus a random delay of up to `limits[0]`. During jitter, the limit
    /// is picked at random from `limits`.
    pub(crate) fn after_delay(&mut self, limits: &[TrueTime]) -> TrueTime {
        let choices = if self.jitters(100) { limits.len() } else { 1 };
        let limit = pick(&mut self.rng, &limits[..choices]);
        self.now + self.rng.random_range(0..limit)
    }

    pub(crate) fn trace(&self, me: usize, what: impl std::fmt::Debug) {
        if self.verbose {
            let (ms, text) = (self.now as f64 / MS as f64, format!("{what:?}"));
            println!("{ms:>9.3} ms  ATM {}: {text:.200}", me + 1);
        }
    }
}

/// The links among the ATMs, and to their tie-breaker.
#[derive(Default)]
pub(crate) struct Network {
    atms: usize,
    /// No message gets through the Peer port before `cut_until[from][to]`.
    pub(crate) cut_until: [[TrueTime; PROCESSES_MAX]; PROCESSES_MAX],
    pub(crate) unplugged_until: [TrueTime; PROCESSES_MAX],
    /// An unplugged ATM still reaches a neighbour before this time.
    pub(crate) has_neighbour_until: [TrueTime; PROCESSES_MAX],
    /// An ATM's frames are lost before this time, but it still receives.
    pub(crate) muted_until: [TrueTime; PROCESSES_MAX],
    /// The tie-breaker does not answer an ATM before this time.
    pub(crate) unanswered_until: [TrueTime; PROCESSES_MAX],
    /// False if no ATM answers a probe for its VIPs, as with `announce=bgp`.
    pub(crate) answers_probes: bool,
}

impl Network {
    pub(crate) fn is_pair(&self) -> bool {
        self.atms == 2
    }

    pub(crate) fn others(&self, me: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.atms).filter(move |it| *it != me)
    }

    pub(crate) fn is_connected(&self, from: usize, to: usize, now: TrueTime) -> bool {
        let unplugged = self.silent_until(from).max(self.unplugged_until[to]);
        from == to || now >= self.cut_until[from][to].max(unplugged)
    }

    /// Returns the time before which no frame leaves the ATM `me`.
    pub(crate) fn silent_until(&self, me: usize) -> TrueTime {
        self.unplugged_until[me].max(self.muted_until[me])
    }

    pub(crate) fn cut(&mut self, one: usize, other: usize, until: TrueTime) {
        (self.cut_until[one][other], self.cut_until[other][one]) = (until, until);
    }

    /// Partitions `half` from the other processes, and restores all other links.
    pub(crate) fn split(&mut self, half: Set, until: TrueTime) {
        for (from, row) in self.cut_until.iter_mut().enumerate() {
            for (to, cut) in row.iter_mut().enumerate() {
                let is_across = (half >> from) & 1 != (half >> to) & 1;
                *cut = if is_across { until } else { 0 };
            }
        }
    }
}
