//! Tests the hashing of `sh` and `sticky` services, with two ATMs on the real replicated state.

mod groups;

use std::collections::BTreeMap;
use std::mem::take;
use std::net::Ipv6Addr;

use model::health::{AdminState, OverrideKey};
use model::ids::NodeId;
use model::level::Level;
use model::state::command::{Command, Control};
use model::state::fork::Fork;
use model::state::merge::Merger;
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
}

impl Cluster {
    fn new(options: &str) -> Self {
        Self::at_level(options, Level::SECOND)
    }

    fn at_level(options: &str, level: Level) -> Self {
        let mut cluster = Self {
            state: State::default(),
            atms: [Rig::backup(), Rig::backup()],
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

    /// Commits all requests of the active ATM.
    fn commit(&mut self) {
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
    }

    /// Returns the server that gets a segment at once.
    fn send(&mut self, port: u16, flags: u8) -> Option<u16> {
        self.atms[0].server_of(&segment(port, flags, u32::from(flags != SYN)))
    }

    /// Opens a connection. Returns its server, and whether it has waited for the log.
    fn connect(&mut self, port: u16) -> (u16, bool) {
        let waits = self.send(port, SYN).is_none();
        if waits {
            self.commit();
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
fn from_the_second_level_on_a_known_client_needs_no_log_and_survives_a_crash() {
    for options in [SH, STICKY, "sticky scheduler=wlc"] {
        let mut cluster = Cluster::at_level(options, Level::FIRST);
        let (server, _) = cluster.connect(1);
        assert_eq!(cluster.connect(2), (server, true));
        cluster.register(Level::SECOND);
        assert_eq!(cluster.connect(3), (server, options != SH));
        for port in 4..8 {
            assert_eq!(cluster.connect(port), (server, false));
            cluster.crash();
        }
        assert!((1..8).all(|port| cluster.send(port, ACK) == Some(server)));
    }
}

#[test]
fn a_client_of_long_standing_does_not_wait_at_the_successor() {
    let mut cluster = Cluster::new(STICKY);
    for port in 1..20 {
        assert_eq!(cluster.visit(port), (0, port == 1));
        cluster.pass(40);
    }
    cluster.crash();
    assert_eq!(cluster.visit(20), (0, false));
}

#[test]
fn a_client_that_returns_to_its_hashed_server_waits_for_its_binding() {
    let mut cluster = Cluster::new("sticky scheduler=sh");
    let (server, _) = cluster.connect(1);
    cluster.forget_clients();
    assert_eq!(
        [2, 3].map(|port| cluster.connect(port)),
        [(server, true), (server, false)]
    );
}

/// Returns a cluster whose client has moved to server 1, and has the unrecorded connection of port
/// 2 at server 0.
fn moved() -> Cluster {
    let mut cluster = Cluster::new(STICKY);
    assert_eq!(
        [1, 2].map(|port| cluster.connect(port)),
        [(0, true), (0, false)]
    );
    cluster.forget_clients();
    assert_eq!(cluster.connect(3), (1, true));
    cluster
}

#[test]
fn a_client_that_has_moved_stays_there_and_gets_a_new_hashed_server() {
    let mut cluster = moved();
    cluster.pass(40);
    assert_eq!(
        [4, 5].map(|port| cluster.connect(port)),
        [(1, true), (1, false)]
    );
}

#[test]
fn a_hashed_server_stays_for_a_half_closed_connection() {
    let mut cluster = moved();
    cluster.send(2, FIN | ACK);
    cluster.pass(100);
    cluster.crash();
    assert_eq!(cluster.send(2, ACK), Some(0));
}

#[test]
fn a_hashed_server_stays_for_a_silent_unsynced_connection_but_not_for_ever() {
    let mut cluster = moved();
    cluster.crash();
    cluster.pass(7000);
    assert_eq!(cluster.send(2, ACK), Some(0));
    cluster.pass(600);
    assert!(cluster.state.client_servers().is_empty());
}

#[test]
fn no_connection_relies_on_a_hashed_server_whose_removal_is_in_flight() {
    let mut cluster = Cluster::new("sticky scheduler=sh");
    let (server, _) = cluster.visit(1);
    cluster.forget_clients();
    cluster.stall(31);
    let removals = take(&mut cluster.atms[0].out.clients);
    assert!(matches!(
        removals[..],
        [ConnectionChange::ClientServer(_, None)]
    ));
    assert_eq!(
        [2, 3].map(|port| cluster.connect(port)),
        [(server, true); 2]
    );
}

#[test]
fn a_client_whose_connections_find_the_table_full_does_not_expire() {
    let mut cluster = Cluster::new(STICKY);
    cluster.visit(1);
    cluster.apply(Command::connections(
        Epoch(1),
        vec![ConnectionChange::Close(key(1, 1))],
    ));
    cluster.atms[0]
        .forwarder
        .pipeline
        .flows
        .connections
        .set_limit(0, 1);
    for port in 2..8 {
        assert_eq!(cluster.visit(port), (0, false));
        cluster.pass(40);
    }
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
fn a_merge_brings_the_hashed_servers_of_the_fork() {
    let mut cluster = moved();
    let mut group = cluster.state.clone();
    cluster.pass(40);
    cluster.connect(4);
    let (fork, epoch) = (Fork::new(cluster.state), group.last_epoch());
    assert_ne!(group.client_servers(), fork.state().client_servers());
    let records = Merger::new(fork.state(), &group).records(fork.state(), &group, None);
    group.apply(Command::connections(epoch, records));
    assert_eq!(group.client_servers(), fork.state().client_servers());
}

#[test]
fn the_kernel_serves_a_busy_services_clients_until_they_are_forgotten() {
    for options in [SH, STICKY]
        .into_iter()
        .filter(|_| KernelOracle::is_there())
    {
        let mut cluster = Cluster::new(options);
        let servers = Vec::from_iter((1..80).map(|port| cluster.visit(port).0));
        assert_eq!(
            cluster.atms[0].by_kernel(&segment(80, SYN, 0)),
            Some(servers[0])
        );
        cluster.forget_clients();
        assert_eq!(
            cluster.atms[0].by_kernel(&segment(81, SYN, 0)).is_some(),
            options == SH
        );
    }
}

#[test]
fn the_kernel_masks_ipv6_clients_as_the_forwarder_does() {
    let [vip, client] =
        ["2001:db8::100", "2001:db8:1:2:3:4:5:7"].map(|it| it.parse::<Ipv6Addr>().unwrap());
    for mask in [48, 64, 65, 128]
        .into_iter()
        .filter(|_| KernelOracle::is_there())
    {
        let mut cluster = Cluster::new(STICKY);
        cluster.configure(
            &CONFIG
                .replace("10.1.0.100", &vip.to_string())
                .replace("=24", &format!("={mask}")),
        );
        let syn = |flipped: u128, port| {
            let client = Ipv6Addr::from_bits(client.to_bits() ^ flipped);
            Packet6::tcp((client, port), (vip, QUORUM), SYN, b"").frame(ROUTER, ATM)
        };
        for port in 1..80 {
            let _sent_or_held = cluster.atms[0].raw(&syn(0, port));
            cluster.commit();
        }
        let last_bit = 1 << (128 - mask);
        let is_known = [last_bit - 1, last_bit]
            .map(|it| cluster.atms[0].frame_by_kernel(&syn(it, 99)).is_some());
        assert_eq!(is_known, [true, false], "{mask}");
    }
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
    assert_found(&[
        (
            Bug::HashedBeforeBinding,
            a_client_that_returns_to_its_hashed_server_waits_for_its_binding,
        ),
        (
            Bug::LateRecordBinds,
            a_client_that_has_moved_stays_there_and_gets_a_new_hashed_server,
        ),
        (
            Bug::UsedClientRemoved,
            a_hashed_server_stays_for_a_half_closed_connection,
        ),
        (
            Bug::UnsyncedClientRemoved,
            a_hashed_server_stays_for_a_silent_unsynced_connection_but_not_for_ever,
        ),
        (
            Bug::RemovedClientUsed,
            no_connection_relies_on_a_hashed_server_whose_removal_is_in_flight,
        ),
    ]);
}
