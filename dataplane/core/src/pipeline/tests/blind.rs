//! Tests that spoofed packets cannot shorten a connection's guaranteed lifetime. They have the
//! right addresses and ports, but the wrong sequence numbers (ADR-0016, "Blind packets").

use proptest::prelude::*;
use proptest::sample::select;

use super::nat::{SERVER, SERVER_MAC, nat_table};
use super::*;
use crate::testing::{FIN, RST};

/// The client's initial sequence number, chosen so that later ones wrap around.
const INITIAL: u32 = u32::MAX - 2;
/// A `ConnectionTimeout` that exceeds the lifetimes of half-open and closed connections.
const GUARANTEE: Duration = Duration::from_secs(300);
const ENTRIES: u16 = 8;

/// One connection from client port 1, in a small table.
struct Target {
    rig: Rig,
    /// The port of the VIP, which selects the forwarding method.
    port: u16,
    epoch: u64,
}

impl Target {
    /// Sends the client's SYN.
    fn open(port: u16) -> Self {
        let mut target = Self {
            rig: nat::rig(),
            port,
            epoch: 0,
        };
        target.install(false);
        target.fail_over();
        target.send(SYN, INITIAL, b"");
        target
    }

    /// Installs the table. If the connection's server is `drained`, server 1 takes new connections.
    fn install(&mut self, drained: bool) {
        let mut table = nat_table();
        table.connections_max = ENTRIES.into();
        table.connection_timeout = GUARANTEE;
        let mut services = table.services.iter_mut();
        let service = services.find(|it| it.ports.contains(self.port)).unwrap();
        service.replication = Replication::Quorum;
        service.offering.push(ServerId(1));
        service.serving.push(ServerId(1));
        if drained {
            service.share = vec![(ServerId(1), 1)].into();
        }
        self.rig.install(table);
    }

    fn fail_over(&mut self) {
        self.epoch += 2;
        self.rig.lease(self.epoch, at(u64::MAX / 4_000_000));
    }

    fn sleep(&mut self, duration: Duration) {
        self.rig.sleep(duration);
        self.rig.record();
        self.rig.resolve_neighbours();
    }

    fn segment(&self, flags: u8, sequence: u32, data: &[u8]) -> Packet {
        numbered(tcp(1, self.port, flags, data), 4, sequence)
    }

    /// Sends a segment from the client's address and port. If the kernel has a quiet binding for it,
    /// the forwarder sees nothing but the binding's time of last use.
    fn send(&mut self, flags: u8, sequence: u32, data: &[u8]) {
        let frame = self.segment(flags, sequence, data).frame(ROUTER, ATM);
        let rig = &mut self.rig;
        let by_kernel = rig
            .oracle
            .run(&mut rig.forwarder, IfaceId::FIRST, &frame, rig.now);
        if by_kernel.is_empty() {
            let _verdict = rig.raw(&frame);
            rig.record();
        } else {
            rig.out.last_use = Some(rig.now);
        }
    }

    /// Fills the table with SYNs from other ports, which evict every entry that may be evicted.
    fn flood(&mut self) {
        for port in 100..100 + 2 * ENTRIES {
            let _verdict = self.rig.tcp(port, UNREPLICATED, SYN);
            self.rig.record();
        }
    }

    /// Returns the server of the connection, or `None` if it has no entry.
    fn server(&self) -> Option<ServerId> {
        let service = if self.port == NAT { 5 } else { 1 };
        let connections = &self.rig.forwarder.pipeline.flows.connections;
        let id = connections.find(crate::flow::Flow::from_key(&key(1, service)))?;
        Some(connections[id].binding.server)
    }

    /// Returns whether the entry survives two idle seconds and a flood.
    fn outlasts_a_flood(&mut self) -> bool {
        for port in 200..200 + ENTRIES {
            for flags in [SYN, ACK] {
                let _verdict = self.rig.tcp(port, UNREPLICATED, flags);
            }
        }
        self.sleep(Duration::from_secs(2));
        self.flood();
        self.server().is_some()
    }
}

/// Sets a segment's sequence number (if `at` is 4) or acknowledgement number (if `at` is 8).
pub(super) fn numbered(segment: Packet, at: usize, number: u32) -> Packet {
    segment.with(|packet| {
        packet.payload[at..at + 4].copy_from_slice(&number.to_be_bytes());
        packet.set_tcp_checksum();
    })
}

#[derive(Clone, Debug)]
enum Step {
    /// The client sends a bare ACK or one byte.
    Client(&'static [u8]),
    Forged(u8, u32, &'static [u8]),
    /// A spoofed RST or FIN whose source address is that of the server behind NAT.
    ForgedByServer(u8, u32),
    ForgedIcmp(u8),
    Sleep(u64),
    Flood,
    Failover,
    Drain,
}

fn step() -> impl Strategy<Value = Step> {
    let data = || select(vec![&b""[..], b"x"]);
    let flags = select(vec![SYN, SYN | ACK, ACK, FIN | ACK, FIN, RST, RST | ACK]);
    // An attacker's sequence numbers are often consistent with each other.
    let guess = || prop_oneof![4 => Just(1 << 30), 1 => 1_u32 << 21..INITIAL - (1 << 21)];
    prop_oneof![
        3 => data().prop_map(Step::Client),
        9 => (flags, guess(), data()).prop_map(|(flags, at, data)| Step::Forged(flags, at, data)),
        2 => (select(vec![RST, FIN]), guess()).prop_map(|(flag, at)| Step::ForgedByServer(flag, at)),
        1 => (0_u8..5).prop_map(Step::ForgedIcmp),
        4 => select(vec![1, 5, 20, 250, 299]).prop_map(Step::Sleep),
        2 => Just(Step::Flood),
        1 => Just(Step::Failover),
        1 => Just(Step::Drain),
    ]
}

fn run(port: u16, early: &[(u8, u32)], steps: Vec<Step>) -> Result<(), TestCaseError> {
    let mut target = Target::open(port);
    let server = target.server();
    prop_assert!(server.is_some());
    for (flags, sequence) in early {
        target.send(*flags, *sequence, b"");
    }
    let mut next = INITIAL + 1;
    target.send(ACK, next, b"");
    let mut guaranteed = target.rig.now + GUARANTEE;
    for step in steps {
        match step {
            Step::Client(data) => {
                target.send(ACK, next, data);
                next = next.wrapping_add((!data.is_empty()).into());
                guaranteed = target.rig.now + GUARANTEE;
            }
            Step::Forged(flags, sequence, data) => target.send(flags, sequence, data),
            Step::ForgedByServer(flag, guess) => {
                let close = Packet::tcp((SERVER, port), (CLIENT, 1), flag | ACK, b"");
                let frame = numbered(close, 8, guess).frame(SERVER_MAC, ATM);
                let _verdict = target.rig.raw(&frame);
            }
            Step::ForgedIcmp(code) => {
                let quote = Packet::tcp((VIP, port), (CLIENT, 1), ACK, b"").bytes();
                let error = Packet::icmp(CLIENT, VIP, 3, code, [0, 0, 2, 64], &quote);
                let _verdict = target.rig.packet(&error);
            }
            Step::Sleep(seconds) => {
                // Stop just before the guaranteed lifetime ends.
                let left = guaranteed.saturating_since(target.rig.now);
                let left = left.saturating_sub(Duration::from_millis(1));
                target.sleep(left.min(Duration::from_secs(seconds)));
            }
            Step::Flood => target.flood(),
            Step::Failover => target.fail_over(),
            Step::Drain => target.install(true),
        }
        prop_assert_eq!(target.server(), server);
    }
    prop_assert!(
        guaranteed <= target.rig.now + Duration::from_secs(2) || target.outlasts_a_flood()
    );
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn no_blind_packets_shorten_the_guaranteed_life(
        port in select(vec![QUORUM, NAT]),
        early in proptest::collection::vec((select(vec![SYN, FIN, RST]), Just(1 << 30)), 0..3),
        steps in proptest::collection::vec(step(), 1..30),
    ) {
        run(port, &early, steps)?;
    }
}

#[test]
fn an_attacker_has_one_guess() {
    let mut target = Target::open(QUORUM);
    target.send(ACK, INITIAL + 1, b"");
    for guess in (1..=4096_u32).map(|step| INITIAL.wrapping_add(step.wrapping_shl(20))) {
        target.send(RST, guess, b"");
        target.send(ACK, guess, b"");
    }
    target.send(RST, INITIAL + 1, b"");
    assert!(target.outlasts_a_flood());
}

#[test]
fn a_real_close_frees_the_entry() {
    for flags in [FIN | ACK, RST] {
        let mut target = Target::open(QUORUM);
        target.send(ACK, INITIAL + 1, b"");
        target.send(flags, INITIAL.wrapping_add(1_000_000), b"");
        assert!(!target.outlasts_a_flood(), "{flags}");
    }
    let mut target = Target::open(NAT);
    target.send(ACK, INITIAL + 1, b"");
    let reset = Packet::tcp((SERVER, NAT), (CLIENT, 1), RST | ACK, b"");
    let frame = numbered(reset, 8, INITIAL + 1).frame(SERVER_MAC, ATM);
    assert_eq!(target.rig.raw(&frame), Verdict::Transmit);
    assert!(!target.outlasts_a_flood(), "the server's RST");
}

#[test]
fn a_client_that_answers_the_challenge_leaves_a_drained_server_at_once() {
    for (what, error, pause, server) in [
        ("Linux", 0, 0, 1),
        ("a guess", 1, 0, 0),
        ("a handshake that the server may still have", 0, 1, 0),
        ("one that it has given up", 0, 60, 1),
    ] {
        let mut target = Target::open(QUORUM);
        target.send(ACK, INITIAL + 1, b"");
        target.fail_over();
        target.install(true);
        target.sleep(Duration::from_secs(8));
        let syn = numbered(tcp(1, QUORUM, SYN, b""), 4, 1 << 24);
        target.rig.sent();
        assert_eq!(target.rig.packet(&syn), Verdict::Challenge);
        let [challenge] = target.rig.sent().try_into().unwrap();
        let header = dataplane_wire::tcp::Tcp::parse(&challenge[34..]).unwrap();
        assert_eq!(header.flags, ACK);
        target.send(RST, header.acknowledgement ^ error, b"");
        target.sleep(Duration::from_secs(pause));
        target.send(SYN, 1 << 24, b"");
        assert_eq!(target.server(), Some(ServerId(server)), "{what}");
    }
}

#[test]
fn a_syn_that_may_be_a_retransmission_from_before_the_failover_is_not_challenged() {
    let mut target = Target::open(QUORUM);
    target.fail_over();
    target.install(true);
    target.sleep(Duration::from_secs(7));
    let syn = target.segment(SYN, INITIAL, b"");
    assert_eq!(target.rig.packet(&syn), Verdict::Transmit);
    assert_eq!(target.server(), Some(ServerId(0)));
}

#[test]
fn a_reused_port_leaves_a_dead_server_in_the_first_moment_of_a_takeover() {
    let mut target = Target::open(QUORUM);
    target.fail_over();
    let mut table = nat_table();
    let mut services = table.services.iter_mut();
    let service = services.find(|it| it.ports.contains(QUORUM)).unwrap();
    service.offering.push(ServerId(1));
    service.serving = vec![ServerId(1)].into();
    service.share = vec![(ServerId(1), 1)].into();
    target.rig.install(table);
    target.send(SYN, 1 << 24, b"");
    assert_eq!(target.server(), Some(ServerId(1)));
}

/// The queue of a switchover may hold a copy of a SYN that the former owner has forwarded.
#[test]
fn a_copy_of_a_syn_stays_at_a_removed_server_after_a_takeover() {
    let mut target = Target::open(QUORUM);
    target.send(ACK, INITIAL.wrapping_add(1), b"");
    target.fail_over();
    let mut table = nat_table();
    let mut services = table.services.iter_mut();
    let service = services.find(|it| it.ports.contains(QUORUM)).unwrap();
    (service.offering, service.serving) = (vec![ServerId(1)].into(), vec![ServerId(1)].into());
    service.share = vec![(ServerId(1), 1)].into();
    target.rig.install(table);
    target.send(SYN, INITIAL, b"");
    assert_eq!(target.server(), Some(ServerId(0)));
    // A client that got no reply from there is served by its next SYN (P12).
    target.sleep(Duration::from_secs(1));
    target.send(SYN, INITIAL, b"");
    assert_eq!(target.server(), Some(ServerId(1)));
}

/// A proxy reuses its ports all the time, so its entries never become idle. Its firewall drops the
/// challenges, so it retransmits each SYN.
#[test]
fn a_reused_port_leaves_a_drained_server_after_a_failover() {
    let mut target = Target::open(QUORUM);
    target.fail_over();
    target.install(true);
    let mut servers = Vec::new();
    for initial in (1..=6).map(|connection| connection << 24) {
        target.send(SYN, initial, b"");
        target.send(SYN, initial, b"");
        servers.push(target.server().unwrap().0);
        target.send(ACK, initial + 1, b"");
        target.send(FIN | ACK, initial + 1, b"");
        target.sleep(GUARANTEE / 4);
    }
    assert_eq!(servers, [0, 0, 0, 0, 0, 1]);
}
