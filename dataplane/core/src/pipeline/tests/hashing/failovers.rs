//! A property test of P2: two ATMs alternate as the active one while commits are delayed and the
//! servers change. Once its SYN is forwarded, a connection must never reach another server.

use std::collections::{BTreeMap, VecDeque};

use model::connections::Binding;
use proptest::prelude::*;

use super::*;

const SETS: [&[u16]; 3] = [ALL, FEWER, &[0]];

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The client on this port sends its SYN, or another segment if the SYN has been forwarded.
    Send(u16),
    /// The log commits up to this many requests.
    Commit(usize),
    /// The oldest request in flight is lost.
    Lose,
    Wait(Duration),
    Change(usize),
    Crash,
    Switchover,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (1_u16..16).prop_map(Step::Send),
        6 => (1_usize..12).prop_map(Step::Commit),
        1 => Just(Step::Lose),
        6 => (0_u64..3000).prop_map(|ms| Step::Wait(Duration::from_millis(ms))),
        1 => Just(Step::Wait(Duration::from_mins(70))),
        2 => (0..SETS.len()).prop_map(Step::Change),
        1 => Just(Step::Crash),
        2 => Just(Step::Switchover),
    ]
}

#[derive(Clone, Copy, Debug)]
enum Request {
    Change(ConnectionChange),
    CommitHashTable(u32),
}

struct Cluster {
    /// The active ATM and the backup.
    atms: [Rig; 2],
    scheduler: Scheduler,
    connections_max: usize,
    epoch: u64,
    hashing: Hashing,
    records: BTreeMap<u16, Binding>,
    in_flight: VecDeque<Request>,
    /// The server of each live connection, and the time of its last packet.
    live: BTreeMap<u16, (u16, Instant)>,
}

impl Cluster {
    fn new(scheduler: Scheduler, connections_max: usize) -> Self {
        let mut cluster = Self {
            atms: [Rig::backup(), Rig::backup()],
            scheduler,
            connections_max,
            epoch: 1,
            hashing: server_sets(ALL, ALL, 1),
            records: BTreeMap::new(),
            in_flight: VecDeque::new(),
            live: BTreeMap::new(),
        };
        cluster.install();
        cluster.atms[0].take_over(1);
        cluster
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Send(port) => self.send(port),
            Step::Commit(count) => (0..count).for_each(|_| self.commit()),
            Step::Lose => _ = self.in_flight.pop_front(),
            Step::Wait(duration) => self.atms.iter_mut().for_each(|atm| atm.skip(duration)),
            Step::Change(at) => {
                self.hashing.next = set(SETS[at]);
                self.hashing.version += 1;
                self.install();
            }
            Step::Crash => self.fail_over(false),
            Step::Switchover => self.fail_over(true),
        }
        self.collect();
    }

    fn send(&mut self, port: u16) {
        let (active, known) = (&mut self.atms[0], self.live.get(&port).copied());
        let now = active.now;
        match known {
            // With a small table, an idle connection may be evicted.
            Some((_, last)) if self.connections_max < 16 && now >= last + TIMEOUT => {}
            Some((_, last)) if now >= last + TCP_SILENCE => {}
            Some((server, _)) => {
                assert_eq!(
                    active.server_of(&segment(port, ACK, 1)),
                    Some(server),
                    "{port}"
                );
                self.live.insert(port, (server, now));
            }
            None => {
                if let Some(server) = active.server_of(&segment(port, SYN, 0)) {
                    self.accept(port, server);
                }
            }
        }
    }

    /// Completes the handshake of a connection whose SYN has reached `server`.
    fn accept(&mut self, port: u16, server: u16) {
        self.live.insert(port, (server, self.atms[0].now));
        self.send(port);
    }

    /// Moves the active ATM's requests into the log's queue.
    fn collect(&mut self) {
        let active = &mut self.atms[0];
        let closed = active.out.closed.drain(..).map(ConnectionChange::Close);
        self.in_flight.extend(closed.map(Request::Change));
        for (key, binding) in active.out.opened.drain(..) {
            let change = ConnectionChange::Open(key, binding);
            self.in_flight.push_back(Request::Change(change));
        }
        let hash_commits = active.hash_commits().into_iter();
        self.in_flight
            .extend(hash_commits.map(Request::CommitHashTable));
    }

    fn commit(&mut self) {
        let change = match self.in_flight.pop_front() {
            Some(Request::Change(change)) => change,
            Some(Request::CommitHashTable(version)) if version == self.hashing.version => {
                self.hashing.current.clone_from(&self.hashing.next);
                self.hashing.has_unsynced = false;
                return self.install();
            }
            Some(Request::CommitHashTable(_)) | None => return,
        };
        let mut opened = None;
        if let ConnectionChange::Open(key, binding) = change {
            if *self.records.entry(key.port).or_insert(binding) != binding {
                let active = &mut self.atms[0];
                return active.forwarder.refuse(key, active.now);
            }
            opened = Some(key.port);
        } else if let ConnectionChange::Close(key) = change {
            self.records.remove(&key.port);
        }
        for atm in &mut self.atms {
            atm.sent();
            atm.commit(&[change]);
        }
        if let Some((port, server)) = opened.zip(self.atms[0].last_server()) {
            self.accept(port, server);
        }
        self.collect();
    }

    fn fail_over(&mut self, is_planned: bool) {
        let old = &mut self.atms[0];
        old.revoke_lease();
        let handover = old.forwarder.handover(old.now);
        if !is_planned || !handover.recorded.contains(&STREAMS) {
            let is_finished = is_planned && handover.finished.contains(&STREAMS);
            self.hashing.are_unsynced_finished = is_finished && !self.hashing.has_live_unsynced();
            self.hashing.has_unsynced = true;
            self.hashing.version += 1;
            self.hashing.unsynced_version = self.hashing.version;
        }
        self.in_flight.clear();
        for (key, binding) in handover.records.into_iter().filter(|_| is_planned) {
            let record = Request::Change(ConnectionChange::Open(key, binding));
            self.in_flight.push_back(record);
            self.commit();
        }
        self.in_flight.clear();
        self.atms.swap(0, 1);
        self.install();
        self.epoch += 1;
        self.atms[0].take_over(self.epoch);
    }

    fn install(&mut self) {
        let mut table = table_with(self.scheduler, &self.hashing);
        table.services.truncate(1);
        table.connections_max = self.connections_max;
        for atm in &mut self.atms {
            atm.install(table.clone());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn no_connection_changes_its_server(
        scheduler in prop_oneof![Just(Scheduler::Auto), Just(Scheduler::Maglev)],
        connections_max in prop_oneof![Just(4_usize), Just(1000)],
        steps in proptest::collection::vec(step(), 1..120),
    ) {
        let mut cluster = Cluster::new(scheduler, connections_max);
        for step in steps.into_iter().chain([Step::Crash]).chain((1..16).map(Step::Send)) {
            cluster.run(step);
        }
    }
}
