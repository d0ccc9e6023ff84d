//! Tests `sh` and `sticky` services, with two ATMs on the real replicated state.

mod groups;

use std::collections::BTreeMap;
use std::mem::take;

use model::health::{AdminState, OverrideKey};
use model::ids::NodeId;
use model::level::Level;
use model::state::command::{Command, Control};
use model::state::{MemberEntry, State};
use proptest::prelude::*;

use super::*;
use crate::pipeline::tests::sticky::CONFIG;

const STICKY: &str = "sticky persist=60 mask=24";
const SH: &str = "scheduler=sh";

struct Cluster {
    state: State,
    /// The active ATM and its backup.
    atms: [Rig; 2],
    notebook: Notebook,
}

impl Cluster {
    fn new(options: &str) -> Self {
        Self::at_level(options, Level::THIRD)
    }

    fn at_level(options: &str, level: Level) -> Self {
        let mut cluster = Self {
            state: State::default(),
            atms: [Rig::backup(), Rig::backup()],
            notebook: Notebook::default(),
        };
        cluster.configure(&CONFIG.replace(STICKY, options));
        cluster.register(level);
        cluster.take_over();
        cluster
    }

    fn register(&mut self, reads: Level) {
        let (node, member) = (
            NodeId(1),
            MemberEntry {
                reads,
                ..MemberEntry::default()
            },
        );
        self.control(Control::Register { node, member });
    }

    fn configure(&mut self, text: &str) {
        self.control(Control::apply_text(text, BTreeMap::new(), None, "atm").unwrap());
    }

    fn administer(&mut self, server: &str, action: AdminState) {
        let key = OverrideKey {
            server: server.to_owned(),
            service: String::new(),
        };
        self.control(Control::SetAdminState {
            key,
            action,
            by: String::new(),
            at_ms: 0,
        });
    }

    fn forget_clients(&mut self) {
        self.commit();
        let all = self
            .state
            .sticky()
            .iter()
            .map(|it| ConnectionChange::Unstick(it.0));
        self.apply(Command::connections(self.state.last_epoch(), all.collect()));
    }

    fn control(&mut self, control: Control) {
        self.apply(Command::Control(control));
    }

    fn apply(&mut self, command: Command) {
        let response = self.state.apply(command);
        for atm in &mut self.atms {
            atm.commit(response.records());
            if response.changes_forwarding() {
                atm.install(ForwardingTable::compile(
                    &self.state,
                    2,
                    &Default::default(),
                ));
            }
        }
    }

    fn confirm(&mut self) {
        self.atms[0].exchange_notes(&mut self.notebook);
    }

    /// Commits all requests of the active ATM.
    fn commit(&mut self) {
        self.confirm();
        let (out, epoch) = (&mut self.atms[0].out, self.state.last_epoch());
        let (mut changes, services) = (take(&mut out.clients), take(&mut out.hash_commits));
        changes.extend(out.closed.drain(..).map(ConnectionChange::Close));
        changes.extend(
            out.opened
                .drain(..)
                .map(|it| ConnectionChange::Open(it.0, it.1)),
        );
        self.apply(Command::connections(epoch, changes));
        self.control(Control::CommitHashTable { epoch, services });
    }

    /// Lets time pass while the log is stuck.
    fn stall(&mut self, seconds: u32) {
        self.atms
            .iter_mut()
            .for_each(|it| it.wait(seconds * SECOND));
        self.confirm();
    }

    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds.div_ceil(4) {
            self.stall(4);
            self.commit();
        }
    }

    /// The active ATM loses its requests, and restarts from a snapshot.
    fn crash(&mut self) {
        self.state = State::decode(&self.state.encode()).unwrap();
        self.atms[0] = Rig::backup();
        self.atms[0].now = self.atms[1].now;
        self.take_over();
        self.atms[1].replace(Replacement::from_state(&self.state));
    }

    fn take_over(&mut self) {
        self.atms.swap(0, 1);
        let term = self.state.last_epoch().0 + 1;
        self.control(Control::BeginEpoch {
            node: NodeId(1),
            name: "atm".to_owned(),
            term,
            lease: SECOND,
            above: Epoch(0),
        });
        self.atms[0].take_over(self.state.last_epoch().0);
        self.confirm();
    }

    /// Returns the server that gets a segment at once.
    fn send(&mut self, port: u16, flags: u8) -> Option<u16> {
        self.atms[0].server_of(&segment(port, flags, u32::from(flags != SYN)))
    }

    /// Opens a connection. Returns its server, and whether it has waited.
    fn connect(&mut self, port: u16) -> (u16, bool) {
        let waits = self.send(port, SYN).is_none();
        match self.state.has_notes() {
            true => self.confirm(),
            false => self.commit(),
        }
        (self.send(port, ACK).unwrap(), waits)
    }

    fn visit(&mut self, port: u16) -> (u16, bool) {
        let result = self.connect(port);
        self.send(port, FIN | ACK);
        result
    }
}

#[test]
fn a_client_needs_no_log_and_survives_a_crash() {
    for options in [SH, STICKY, "sticky scheduler=wlc"] {
        let mut cluster = Cluster::new(options);
        let (server, _) = cluster.connect(1);
        for port in 2..8 {
            assert_eq!(cluster.connect(port), (server, options != SH));
            cluster.crash();
        }
        assert!(cluster.state.connections().is_empty() && cluster.state.sticky().is_empty());
        assert!((1..8).all(|port| cluster.send(port, ACK) == Some(server)));
    }
}

/// Returns a cluster whose client has moved to server 1, and has the unrecorded connection of port
/// 2 at server 0.
fn moved() -> Cluster {
    let mut cluster = Cluster::new(STICKY);
    assert_eq!([1, 2].map(|port| cluster.connect(port).0), [0, 0]);
    cluster.forget_clients();
    assert_eq!(cluster.visit(3).0, 1);
    cluster
}

#[test]
fn a_client_that_has_moved_stays_there_when_its_old_connections_are_recorded() {
    let mut cluster = moved();
    cluster.commit();
    cluster.pass(40);
    cluster.crash();
    assert_eq!(cluster.connect(4).0, 1);
}

#[test]
fn a_half_closed_connection_stays_behind_its_client() {
    let mut cluster = moved();
    cluster.send(2, FIN | ACK);
    cluster.pass(100);
    cluster.crash();
    assert_eq!(cluster.send(2, ACK), Some(0));
}

/// Release 0.2.0 has sent a known client's connections to a stored server, without a record.
#[test]
fn a_stored_server_stays_for_a_silent_unsynced_connection_but_not_for_ever() {
    let mut cluster = Cluster::at_level(STICKY, Level::SECOND);
    let (server, _) = cluster.visit(1);
    let client = cluster.state.sticky().iter().next().unwrap();
    let stored = ConnectionChange::ClientServer(client.0, Some(client.1));
    cluster.apply(Command::connections(Epoch(1), vec![stored]));
    cluster.crash();
    cluster.register(Level::THIRD);
    cluster.pass(7000);
    assert_eq!(cluster.send(2, ACK), Some(server));
    cluster.pass(600);
    assert!(cluster.state.client_servers().is_empty());
    assert_eq!(cluster.send(2, ACK), Some(server));
}

#[test]
fn a_udp_flow_keeps_its_server_in_a_crash_after_its_client_has_moved() {
    let mut cluster = Cluster::new(STICKY);
    cluster.configure(&CONFIG.replace("tcp:25", "udp:25"));
    cluster.pass(4);
    let exchange = |cluster: &mut Cluster, port| {
        let datagram = Packet::udp((CLIENT, port), (VIP, QUORUM), b"");
        let _sent_or_held = cluster.atms[0].server_of(&datagram);
        cluster.commit();
        cluster.atms[0].server_of(&datagram).unwrap()
    };
    assert_eq!([1, 2].map(|port| exchange(&mut cluster, port)), [0, 0]);
    cluster.forget_clients();
    assert_eq!(exchange(&mut cluster, 3), 1);
    cluster.crash();
    assert_eq!([2, 4].map(|port| exchange(&mut cluster, port)), [0, 1]);
}

#[test]
fn a_client_expires_after_it_has_closed_an_inherited_connection() {
    let mut cluster = Cluster::new(STICKY);
    cluster.connect(1);
    cluster.crash();
    cluster.send(1, FIN | ACK);
    cluster.pass(130);
    assert!(cluster.state.sticky().is_empty());
}

#[test]
fn the_kernel_serves_the_clients_of_a_busy_sh_service() {
    let mut cluster = Cluster::new(SH);
    let servers = Vec::from_iter((1..80).map(|port| cluster.visit(port).0));
    let by_kernel = cluster.atms[0].by_kernel(&segment(80, SYN, 0));
    assert_eq!(by_kernel, KernelOracle::is_there().then_some(servers[0]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_connection_changes_its_server(steps in prop::collection::vec((0..12, 0..6_u8), 1..50)) {
        let options =
            [STICKY, "sticky persist=1", SH, "scheduler=maglev", "scheduler=wrr", "sticky mask=8"];
        let (mut cluster, mut open) = (Cluster::new(STICKY), Vec::new());
        for (port, (step, number)) in (1..).zip(steps) {
            match step {
                0 => cluster.configure(&CONFIG.replace(STICKY, options[usize::from(number)])),
                1 => cluster.administer("one", AdminState::Disable),
                2 => cluster.administer("one", AdminState::Enable),
                3 => cluster.forget_clients(),
                4 if number < 2 => cluster.crash(),
                4 | 5 => cluster.pass(8 * u32::from(number)),
                6 => cluster.stall(8 * u32::from(number)),
                _ => open.push((port, cluster.connect(port).0)),
            }
        }
        cluster.crash();
        for (port, server) in open { prop_assert_eq!(cluster.send(port, ACK), Some(server)); }
    }
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_fails_its_test() {
    use model::planted::Bug;
    assert_found(&[(
        Bug::LateRecordBinds,
        a_client_that_has_moved_stays_there_when_its_old_connections_are_recorded,
    )]);
}
