//! A stall of the log without a failover leaves no trace, and moves no connection (ADR-0032). Two
//! ATMs run on the real replicated state, its fork and its merge.

use std::collections::BTreeMap;
use std::mem::take;

use model::health::{AdminState, OverrideKey};
use model::ids::NodeId;
use model::state::State;
use model::state::command::{Command, Control, Response};
use model::state::fork::Fork;
use model::state::merge::Merger;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::pipeline::tests::sticky::CONFIG;

#[derive(Clone, Copy, Debug)]
enum Step {
    Connect,
    /// Time passes, and the requests of the active ATM are applied.
    Wait(Duration),
    Administer(AdminState),
    Stall,
    /// This many of the three steps of a merge are committed. The active ATM crashes unless that
    /// is all.
    Merge(usize),
    /// The active ATM goes on in a new epoch.
    Reelect,
    Crash,
}

struct Cluster {
    group: State,
    fork: Option<Fork>,
    /// The active ATM and its backup.
    atms: [Rig; 2],
    /// The server of each connection, by client port.
    live: BTreeMap<u16, u16>,
    /// The first port that was opened in the current stall.
    first_volatile: u16,
    next_port: u16,
}

fn deliver(atm: &mut Rig, response: &Response, state: &State) {
    atm.commit(response.records());
    if response.changes_forwarding() {
        install(atm, state);
    }
}

fn install(atm: &mut Rig, state: &State) {
    let next_hop = NextHop::default();
    let host = crate::HostView {
        next_hop,
        ..Default::default()
    };
    atm.install(ForwardingTable::compile(state, 2, &host));
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            group: State::default(),
            fork: None,
            atms: [Rig::backup(), Rig::backup()],
            live: BTreeMap::new(),
            first_volatile: 1,
            next_port: 1,
        };
        let text = CONFIG.replace("sticky persist=60 mask=24", "scheduler=maglev");
        let config = Control::apply_text(&text, BTreeMap::new(), None, "atm").unwrap();
        cluster.commit(Command::Control(config));
        cluster.begin_epoch();
        cluster
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Connect => self.connect(),
            Step::Wait(time) => {
                self.atms.iter_mut().for_each(|it| it.skip(time));
                self.apply_requests();
            }
            Step::Administer(action) => self.propose(Command::Control(Control::SetAdminState {
                key: OverrideKey {
                    server: "one".to_owned(),
                    service: String::new(),
                },
                action,
                by: String::new(),
                at_ms: 0,
            })),
            Step::Stall if self.fork.is_none() => {
                let fork = self.fork.insert(Fork::new(self.group.clone()));
                install(&mut self.atms[0], fork.state());
                self.first_volatile = self.next_port;
            }
            Step::Stall => {}
            Step::Merge(steps) => self.merge(steps),
            Step::Reelect => self.begin_epoch(),
            Step::Crash => self.crash(),
        }
    }

    /// Applies a command to the replicated state, which an ATM with a fork does not use.
    fn commit(&mut self, command: Command) {
        let response = self.group.apply(command);
        for atm in &mut self.atms[usize::from(self.fork.is_some())..] {
            deliver(atm, &response, &self.group);
        }
    }

    fn propose(&mut self, command: Command) {
        let Some(fork) = &mut self.fork else {
            return self.commit(command);
        };
        let response = fork.apply(command, &self.group);
        deliver(&mut self.atms[0], &response, fork.state());
    }

    fn apply_requests(&mut self) {
        let (out, epoch) = (&mut self.atms[0].out, self.group.last_epoch());
        let services = take(&mut out.hash_commits);
        let mut changes = Vec::from_iter(out.closed.drain(..).map(ConnectionChange::Close));
        let opened = out.opened.drain(..);
        changes.extend(opened.map(|(key, binding)| ConnectionChange::Open(key, binding)));
        self.propose(Command::connections(epoch, changes));
        self.propose(Command::Control(Control::CommitHashTable {
            epoch,
            services,
        }));
    }

    fn begin_epoch(&mut self) {
        self.atms[0].out = Capture::default();
        self.commit(Command::Control(Control::BeginEpoch {
            node: NodeId(1),
            name: "atm".to_owned(),
            term: self.group.last_epoch().0 + 1,
            lease: SECOND,
            above: Epoch(0),
        }));
        self.atms[0].take_over(self.group.last_epoch().0);
    }

    fn merge(&mut self, steps: usize) {
        let Some(fork) = self.fork.clone() else {
            return;
        };
        let (merger, epoch) = (
            Merger::new(fork.state(), &self.group),
            self.group.last_epoch(),
        );
        self.commit(merger.first_command(&fork, &self.group, epoch));
        if steps > 1 {
            let records = merger.records(fork.state(), &self.group, None);
            self.commit(Command::connections(epoch, records));
        }
        if steps < 3 {
            return self.crash();
        }
        self.commit(merger.command(&fork, &self.group, epoch));
        self.fork = None;
        install(&mut self.atms[0], &self.group);
    }

    fn crash(&mut self) {
        if self.fork.take().is_some() {
            self.live.retain(|port, _| *port < self.first_volatile);
        }
        self.atms[0] = Rig::backup();
        self.atms[0].now = self.atms[1].now;
        self.atms.swap(0, 1);
        self.begin_epoch();
        self.atms[1].replace(Replacement::from_state(&self.group));
    }

    fn connect(&mut self) {
        let port = self.next_port;
        self.next_port += 1;
        self.atms[0].resolve_neighbours();
        if self.atms[0].server_of(&segment(port, SYN, 0)).is_none() {
            self.apply_requests();
        }
        let server = self.atms[0].server_of(&segment(port, ACK, 1));
        self.live.insert(port, server.unwrap());
    }

    fn assert_servers_kept(&mut self) {
        self.atms[0].resolve_neighbours();
        for (port, server) in &self.live {
            let found = self.atms[0].server_of(&segment(*port, ACK, 1));
            assert_eq!(found, Some(*server), "port {port}");
        }
    }

    /// Gives the active ATM five seconds, and returns whether the hash table is then committed.
    fn settles(&mut self) -> bool {
        (0..5).for_each(|_| self.run(Step::Wait(SECOND)));
        self.group.hashing(STREAMS).unwrap().is_table_committed()
    }
}

fn step_without_failover() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => Just(Step::Connect),
        6 => (0_u64..3000).prop_map(|ms| Step::Wait(Duration::from_millis(ms))),
        2 => select(vec![AdminState::Disable, AdminState::Enable]).prop_map(Step::Administer),
        2 => Just(Step::Stall),
        1 => Just(Step::Merge(3)),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        15 => step_without_failover(),
        1 => select(vec![Step::Merge(1), Step::Merge(2), Step::Reelect, Step::Crash]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn stalls_without_a_failover_leave_no_trace(
        steps in proptest::collection::vec(step_without_failover(), 1..50),
    ) {
        let mut cluster = Cluster::new();
        steps.into_iter().chain([Step::Merge(3)]).for_each(|it| cluster.run(it));
        prop_assert!(cluster.settles());
        cluster.assert_servers_kept();
    }

    /// A crash during a stall may lose only the connections that were opened in it.
    #[test]
    fn no_stall_moves_a_connection(steps in proptest::collection::vec(any_step(), 1..60)) {
        let mut cluster = Cluster::new();
        steps.into_iter().for_each(|it| cluster.run(it));
        cluster.assert_servers_kept();
    }
}

#[test]
fn a_crash_during_the_merge_moves_no_connection_from_before_the_stall() {
    for steps in 1..=3 {
        let mut cluster = Cluster::new();
        (0..10).for_each(|_| cluster.run(Step::Connect));
        cluster.run(Step::Stall);
        cluster.run(Step::Administer(AdminState::Disable));
        assert!(cluster.settles(), "the log has seen nothing");
        let in_fork = cluster.fork.as_ref().unwrap().state().hashing(STREAMS);
        assert!(!in_fork.unwrap().is_remapped());
        cluster.run(Step::Merge(steps));
        cluster.assert_servers_kept();
    }
}

#[test]
fn a_stall_neither_ends_nor_prolongs_the_wait_after_a_crash() {
    let mut cluster = Cluster::new();
    cluster.run(Step::Crash);
    cluster.run(Step::Wait(TCP_SILENCE / 2));
    cluster.run(Step::Stall);
    cluster.run(Step::Merge(3));
    assert!(!cluster.settles());
    cluster.run(Step::Wait(TCP_SILENCE / 2));
    assert!(cluster.settles());
}

#[test]
fn a_new_epoch_during_a_stall_leaves_unsynced_connections() {
    let mut cluster = Cluster::new();
    (0..10).for_each(|_| cluster.run(Step::Connect));
    let disable = Step::Administer(AdminState::Disable);
    for step in [Step::Stall, Step::Reelect, disable, Step::Merge(3)] {
        cluster.run(step);
    }
    assert!(!cluster.settles());
    cluster.assert_servers_kept();
}
