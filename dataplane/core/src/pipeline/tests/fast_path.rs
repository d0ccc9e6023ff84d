//! Tests of when flows are offloaded and withdrawn. `oracle.rs` checks the frames that the kernel
//! sends.

use proptest::prelude::*;

use super::ipv6::{CLIENT6, DIRECT6, DNS, FOUR_IN_SIX, SIX_IN_FOUR, SIX_IN_SIX, VIP6};
use super::*;
use crate::Event;
use crate::testing::{FIN, Packet6, RST};

impl Rig {
    /// Returns whether both tc and XDP forward this frame.
    pub(super) fn is_offloaded(&mut self, frame: &[u8]) -> bool {
        let sent = self
            .oracle
            .run(&mut self.forwarder, IfaceId::FIRST, frame, self.now);
        assert_ne!(sent.len(), 1, "tc and XDP differ");
        !sent.is_empty()
    }

    /// Opens a connection, and establishes it with `frame`.
    pub(super) fn offload(&mut self, first: &[u8], frame: &[u8]) {
        let _held_or_sent = self.raw(first);
        self.record();
        assert!(!self.is_offloaded(frame));
        self.now = self.now + Duration::from_secs(2);
        assert_eq!(self.raw(frame), Verdict::Transmit);
        assert!(self.is_offloaded(frame));
    }
}

const VARIANTS: usize = 15;

/// Returns a forwarder with one offloaded connection, and a frame that belongs to that connection.
fn path(number: usize) -> (Rig, Vec<u8>) {
    let four = |port| [SYN, ACK].map(|flags| tcp(1, port, flags, b"some data").frame(ROUTER, ATM));
    let six = |port| {
        [SYN, ACK].map(|flags| {
            Packet6::tcp((CLIENT6, 1), (VIP6, port), flags, b"data").frame(ROUTER, ATM)
        })
    };
    let udp = [0, 1].map(|_| Packet::udp((CLIENT, 1), (VIP, DNS), b"?").frame(ROUTER, ATM));
    let udp6 = [0, 1].map(|_| Packet6::udp((CLIENT6, 1), (VIP6, DNS), b"?").frame(ROUTER, ATM));
    let nat6 = |source: Option<&str>| {
        let (mut rig, mut table) = (Rig::active6(), ipv6::table6());
        let server = table.servers.last_mut().unwrap();
        (server.method, server.source) = (
            ForwardingMethod::Nat,
            source.map(|source| source.parse().unwrap()),
        );
        rig.install(table);
        rig
    };
    let (mut rig, [first, frame]) = match number {
        0 => (nat::rig(), four(NAT)),
        1 => (nat::rig(), four(nat::FULL)),
        2 => (nat::rig(), udp),
        3 => (nat6(None), six(DIRECT6)),
        4 => (nat6(None), udp6),
        5 => (nat6(Some("2001:db8::90")), six(DIRECT6)),
        6 => (nat6(Some("2001:db8::90")), udp6),
        7 => (Rig::active6(), udp),
        8 => (Rig::active6(), udp6),
        9..12 => (
            Rig::active6(),
            four([QUORUM, DIRECT, FOUR_IN_SIX][number - 9]),
        ),
        _ => (
            Rig::active6(),
            six([SIX_IN_SIX, SIX_IN_FOUR, DIRECT6][number - 12]),
        ),
    };
    rig.offload(&first, &frame);
    (rig, frame)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn the_kernel_sends_what_the_core_sends_however_a_frame_is_changed(
        number in 0..VARIANTS,
        changes in prop::collection::vec((0..80_usize, any::<u8>()), 0..3),
        len in prop::option::weighted(0.2, 14..90_usize),
        is_sealed: bool,
    ) {
        if !KernelOracle::is_there() {
            return Ok(());
        }
        let (mut rig, mut frame) = path(number);
        rig.out.damaged = true;
        for (at, byte) in changes {
            let at = at % frame.len();
            frame[at] = byte;
        }
        if is_sealed && frame[12] == 8 {
            dataplane_wire::ipv4::seal(&mut frame[14..34]);
        }
        frame.resize(len.unwrap_or(frame.len()), 0);
        let _compared = rig.raw(&frame);
    }
}

#[test]
fn the_end_of_a_connection_or_of_the_lease_withdraws_both_bindings() {
    type Change = fn(&mut Rig);
    fn send(rig: &mut Rig, flags: u8) {
        assert_eq!(rig.tcp(1, NAT, flags), Verdict::Transmit);
    }
    let changes: [(&str, Change); 6] = [
        ("FIN", |rig| send(rig, FIN | ACK)),
        ("RST", |rig| send(rig, RST)),
        ("the deadline", |rig| rig.lease(1, rig.now)),
        ("another ownership", |rig| rig.lease(2, at(3_600_000))),
        ("no lease", |rig| rig.revoke_lease()),
        ("silence", |rig| {
            rig.sleep(TIMEOUT / 2);
            rig.resolve_neighbours();
            rig.sleep(TIMEOUT * 2 / 3);
        }),
    ];
    for (what, change) in changes.iter().filter(|_| KernelOracle::is_there()) {
        let (mut rig, frame) = path(0);
        let reply = nat::from_server((CLIENT, 1), NAT, ACK, b"!").frame(nat::SERVER_MAC, ATM);
        assert_eq!(rig.raw(&reply), Verdict::Transmit);
        assert!(rig.is_offloaded(&reply));
        change(&mut rig);
        assert!(
            !rig.is_offloaded(&frame) && !rig.is_offloaded(&reply),
            "{what}"
        );
    }
}

#[test]
fn bindings_follow_a_smaller_mtu_and_a_server_that_moves() {
    if !KernelOracle::is_there() {
        return;
    }
    let (mut rig, frame) = path(0);
    let large = tcp(1, NAT, ACK, &[0; 1400]).frame(ROUTER, ATM);
    assert!(rig.is_offloaded(&large));
    rig.forwarder.set_link(IfaceId::FIRST, ATM, 1400);
    assert!(!rig.is_offloaded(&large) && rig.is_offloaded(&frame));

    let new = MacAddr([2; 6]);
    let _host = rig.raw(&is_at(nat::SERVER, new));
    rig.sleep(Duration::from_secs(1));
    let sent = rig
        .oracle
        .run(&mut rig.forwarder, IfaceId::FIRST, &frame, rig.now);
    assert_eq!(sent[0][..6], new.0);
}

#[test]
fn a_connection_lives_and_counts_while_only_the_kernel_sees_it() {
    if !KernelOracle::is_there() {
        return;
    }
    let (mut rig, frame) = path(0);
    for _ in 0..10 {
        rig.out.last_use = Some(rig.now);
        rig.resolve_neighbours();
        rig.sleep(TIMEOUT / 2);
    }
    assert!(rig.is_offloaded(&frame));

    let sent = |rig: &Rig| {
        rig.counters()
            .traffic()
            .into_values()
            .next()
            .unwrap()
            .to_server
    };
    let before = sent(&rig);
    for total in [5, 7, 7] {
        rig.forwarder
            .count_offloaded(|_| [total, 2 * total, 1000 * total]);
    }
    assert_eq!((before.packets, sent(&rig).packets), (2, 2 + 14));
    assert_eq!(sent(&rig).bytes, before.bytes + 7000);
    assert_eq!(rig.counters().event(Event::Offloaded), 7);
    assert_eq!(rig.counters().verdict(Verdict::Transmit), 2 + 7);
    assert_eq!(rig.counters().by_service()[0].frames, 2 + 7);

    rig.lease(2, at(100_000_000));
    for _ in 0..5 {
        rig.sleep(Duration::from_mins(30));
    }
    assert!(!rig.is_offloaded(&frame));
    assert_eq!(
        (rig.forwarder.connections(), rig.oracle.take_bindings()),
        (0, 0)
    );
}

#[test]
fn single_datagrams_do_not_overtake_those_that_come_in_one_frame() {
    if !KernelOracle::is_there() {
        return;
    }
    let (mut rig, single) = path(7);
    let several = Packet::udp((CLIENT, 1), (VIP, DNS), &[7; 300]).frame(ROUTER, ATM);
    let offload = Offload {
        gso: crate::Gso::Udp { segment: 100 },
        ..Offload::default()
    };
    assert_eq!(rig.raw_with(&several, offload), Verdict::Transmit);
    assert_eq!(rig.raw(&single), Verdict::Transmit);
    assert!(!rig.is_offloaded(&single));
}

#[test]
fn no_binding_outlives_its_connection_or_source_port() {
    for number in (0..VARIANTS).filter(|_| KernelOracle::is_there()) {
        let (mut rig, frame) = path(number);
        rig.replace(Replacement::new(Default::default(), []));
        rig.revoke_lease();
        rig.forwarder.pipeline.flows.connections.forget_unrecorded();
        rig.tick();
        assert!(!rig.is_offloaded(&frame));
        assert_eq!(rig.oracle.take_bindings(), 0, "way {number}");
    }
    if KernelOracle::is_there() {
        let (mut rig, frame) = path(1);
        let (_, mut binding) = rig.forwarder.pipeline.flows.connections[0].owner();
        let port = binding.source_port.unwrap();
        let reply = nat::from_server((nat::SOURCE, port.get()), nat::FULL, ACK, b"!");
        let reply = reply.frame(nat::SERVER_MAC, ATM);
        assert_eq!(rig.raw(&reply), Verdict::Transmit);
        assert!(rig.is_offloaded(&reply));
        binding.source_port = port.checked_add(1);
        let moved = [(key(1, 70), binding)].into_iter().collect();
        rig.replace(Replacement::new(moved, []));
        assert!(!rig.is_offloaded(&frame) && !rig.is_offloaded(&reply));
        assert_eq!(
            (rig.forwarder.connections(), rig.oracle.take_bindings()),
            (1, 2)
        );
    }
}
