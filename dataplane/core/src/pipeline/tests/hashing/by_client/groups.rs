//! Tests that a TCP and a UDP service of one sticky group meet at one server (ADR-0064).

use model::state::fork::Fork;
use model::state::merge::Merger;

use super::*;

const GROUP: &str = "sticky persist=60 sticky-group=g";
/// A UDP flow without `timeout=` ends within this time.
const FLOW_SECONDS: u32 = 320;

/// Returns a file with the TCP service `web` and the UDP service `app`.
fn file(web: &str, app: &str) -> String {
    let services = format!("{web}\n  Service app udp:{UDP} none {app}");
    let sorry = "  Server sorry 10.1.0.3 tunnel\nEndServers";
    let text = CONFIG
        .replace(STICKY, &services)
        .replace("EndServers", sorry);
    text.replace("web/1", "web/1 app/1")
}

impl Cluster {
    fn with_group(web: &str, app: &str) -> Self {
        let mut cluster = Self::at_level("", Level::THIRD);
        cluster.configure(&file(web, app));
        cluster.pass(4);
        cluster
    }

    fn administer_app(&mut self, server: &str, action: AdminState) {
        let key = OverrideKey {
            server: server.to_owned(),
            service: "app".to_owned(),
        };
        self.control(Control::SetAdminState {
            key,
            action,
            by: String::new(),
            at_ms: 0,
        });
    }

    /// Returns the server that gets a client's first packet, at once or after its note.
    fn first_server(&mut self, packet: &Packet) -> u16 {
        let at_once = self.atms[0].server_of(packet);
        at_once.unwrap_or_else(|| {
            self.commit();
            self.atms[0].last_server().unwrap()
        })
    }

    fn datagram(&mut self, port: u16) -> u16 {
        self.first_server(&Packet::udp((CLIENT, port), (VIP, UDP), b"hello"))
    }

    fn sticky_clients(&self) -> [usize; 3] {
        let [active, backup] = &self.atms;
        let known = |atm: &Rig| atm.forwarder.pipeline.flows.connections.sticky().len();
        [self.state.sticky().len(), known(active), known(backup)]
    }
}

#[test]
fn both_protocols_of_each_client_meet_also_after_a_crash() {
    let mut cluster = Cluster::with_group(GROUP, GROUP);
    let clients = Vec::from_iter((1..=6).map(|it| Ipv4Addr::new(192, 0, 2, it)));
    let syn = |it: &Ipv4Addr| Packet::tcp((*it, 1), (VIP, QUORUM), SYN, b"");
    let servers = Vec::from_iter(clients.iter().map(|it| cluster.first_server(&syn(it))));
    assert!(servers.contains(&0) && servers.contains(&1));
    for port in 1..4 {
        for (client, server) in clients.iter().zip(&servers).rev() {
            let datagram = Packet::udp((*client, port), (VIP, UDP), b"hello");
            assert_eq!(cluster.first_server(&datagram), *server);
        }
        cluster.crash();
    }
}

#[test]
fn a_datagram_follows_a_syn_that_still_waits_for_its_note() {
    let mut cluster = Cluster::with_group(GROUP, GROUP);
    let other = Ipv4Addr::new(192, 0, 2, 99);
    cluster.first_server(&Packet::tcp((other, 1), (VIP, QUORUM), SYN, b""));
    assert_eq!(cluster.send(1, SYN), None);
    assert_eq!(cluster.datagram(1), 1);
    assert_eq!(cluster.send(1, ACK), Some(1));
}

#[test]
fn a_client_leaves_a_server_that_lacks_one_service_and_does_not_return() {
    let mut cluster = Cluster::with_group(GROUP, GROUP);
    assert_eq!((cluster.connect(1).0, cluster.datagram(1)), (0, 0));
    cluster.administer_app("one", AdminState::Disable);
    assert_eq!((cluster.connect(2).0, cluster.datagram(1)), (1, 1));
    cluster.administer_app("one", AdminState::Enable);
    assert_eq!((cluster.connect(3).0, cluster.datagram(2)), (1, 1));
    assert_eq!(cluster.send(1, ACK), Some(0));
}

#[test]
fn a_sorry_server_of_one_service_does_not_move_the_other() {
    let mut cluster = Cluster::with_group(GROUP, &format!("{GROUP} fallback=sorry"));
    let (server, _) = cluster.connect(1);
    for name in ["one", "two"] {
        cluster.administer_app(name, AdminState::Disable);
    }
    for port in 2..6 {
        assert_eq!(
            (cluster.datagram(port), cluster.connect(port).0),
            (2, server)
        );
    }
}

#[test]
fn a_flow_of_either_service_keeps_the_client() {
    let mut cluster = Cluster::with_group(GROUP, GROUP);
    let (server, _) = cluster.visit(1);
    for _ in 0..20 {
        assert_eq!(cluster.datagram(1), server);
        cluster.pass(20);
    }
    assert_eq!(cluster.visit(2).0, server);
    cluster.pass(FLOW_SECONDS + 130);
    assert_eq!(cluster.sticky_clients(), [0; 3]);
}

#[test]
fn a_client_expires_although_a_service_has_left_with_a_live_flow() {
    let mut cluster = Cluster::with_group(GROUP, GROUP);
    cluster.visit(1);
    cluster.datagram(1);
    cluster.configure(&file(GROUP, ""));
    cluster.pass(FLOW_SECONDS + 130);
    assert_eq!(cluster.sticky_clients(), [0; 3]);
}

#[test]
fn unrecorded_connections_survive_when_their_service_joins_a_group() {
    let mut cluster = Cluster::with_group("sticky persist=60", "");
    let (server, _) = cluster.connect(1);
    assert_eq!(cluster.connect(2).0, server);
    cluster.configure(&file(GROUP, GROUP));
    cluster.crash();
    assert_eq!(
        (cluster.datagram(1), cluster.connect(3).0),
        (server, server)
    );
    assert_eq!(cluster.send(2, ACK), Some(server));
}

#[test]
fn a_merge_brings_the_clients_of_a_group() {
    let mut cluster = Cluster::with_group(GROUP, GROUP);
    cluster.connect(1);
    cluster.commit();
    let mut group = cluster.state.clone();
    cluster.administer_app("one", AdminState::Disable);
    cluster.datagram(1);
    let (fork, epoch) = (Fork::new(cluster.state), group.last_epoch());
    assert_ne!(group.sticky(), fork.state().sticky());
    let records = Merger::new(fork.state(), &group).records(fork.state(), &group, None);
    group.apply(Command::connections(epoch, records));
    assert_eq!(group.sticky(), fork.state().sticky());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn no_connection_moves_and_a_group_stays_together(
        steps in prop::collection::vec((0..13, 0..6_u8), 1..40),
    ) {
        let app_first = CONFIG
            .replacen("Services", &format!("Services\nService app udp:{UDP} none {GROUP}"), 1)
            .replace(STICKY, GROUP)
            .replace("web/1", "web/1 app/1");
        let files = [
            file(GROUP, GROUP),
            app_first,
            file(&format!("{GROUP} mask=24"), &format!("{GROUP} mask=24 scheduler=wlc")),
            file("sticky persist=60", "sticky"),
            file("scheduler=maglev", ""),
            file(SH, "sticky"),
        ];
        let (mut cluster, mut open) = (Cluster::with_group(GROUP, GROUP), Vec::new());
        let mut is_group = true;
        for (port, (step, number)) in (1..).zip(steps) {
            match step {
                0 | 1 => {
                    cluster.configure(&files[usize::from(number)]);
                    is_group = number < 3;
                }
                2 => cluster.administer_app("one", AdminState::Disable),
                3 => cluster.administer_app("one", AdminState::Enable),
                4 => cluster.forget_clients(),
                5 if number < 3 => cluster.crash(),
                5 | 6 => cluster.pass(8 * u32::from(number)),
                7 => cluster.stall(8 * u32::from(number)),
                _ => {
                    let before = (number % 2 == 0).then(|| cluster.datagram(port));
                    let (server, _) = cluster.connect(port);
                    if number == 1 {
                        cluster.crash();
                    }
                    let other = before.unwrap_or_else(|| cluster.datagram(port));
                    prop_assert!(!is_group || other == server, "port {}", port);
                    open.push((port, server));
                }
            }
        }
        cluster.crash();
        for (port, server) in open { prop_assert_eq!(cluster.send(port, ACK), Some(server)); }
    }
}
