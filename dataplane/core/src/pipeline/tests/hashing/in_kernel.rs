//! Tests the connections that the kernel opens, and the replay of their packets (ADR-0065).

use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, Ordering};

use dataplane_maps::Maps as _;
use model::Prefix;

use super::super::nat::{SERVER, SERVER_MAC, from_server, onward};
use super::*;

/// The servers whose replies bypass the ATM.
const DSR: &[u16] = &[0, 1];
const BY_NAT: &[u16] = &[2];
/// The first of the client ports that are used to make the service busy.
const BURST: u16 = 60_000;
const REPORTS_MAX: usize = 16_383;

/// Returns an ATM whose services are busy, or `None` if BPF is unavailable.
fn busy(table: ForwardingTable) -> Option<Rig> {
    let mut rig = KernelOracle::is_there().then(|| Rig::serving(table))?;
    rig.burst();
    Some(rig)
}

fn committed(servers: &[u16]) -> ForwardingTable {
    table_with(Scheduler::Maglev, &server_sets(servers, servers, 1))
}

/// Builds a segment of the NAT server that acknowledges `offset` bytes beyond the client's SYN.
fn reply(port: u16, flags: u8, offset: u32) -> Vec<u8> {
    let segment = from_server((CLIENT, port), QUORUM, flags, b"");
    numbered(segment, 8, INITIAL.wrapping_add(offset)).frame(SERVER_MAC, ATM)
}

fn answer(port: u16) -> Vec<u8> {
    Packet::udp((SERVER, UDP), (CLIENT, port), b"answer").frame(SERVER_MAC, ATM)
}

impl Rig {
    /// Opens connections through the forwarder, which gives the kernel its rules and paths.
    fn burst(&mut self) {
        let opened = u16::try_from(self.events(Event::ConnectionOpened) % 5000).unwrap();
        for port in (BURST + opened..).take(70) {
            let _sent_or_held = self.packet(&segment(port, SYN, 0));
            let _sent_or_held = self.packet(&datagram(port));
        }
    }

    /// Installs a table, and lets the kernel learn of it.
    fn relearn(&mut self, table: ForwardingTable) {
        self.install(table);
        self.burst();
    }

    /// Runs a frame through the fast path only, and replays its report. Returns the frame that the
    /// kernel has sent.
    fn sent_by_kernel(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        let (forwarder, now) = (&mut self.forwarder, self.now);
        let by_both = self.oracle.run(forwarder, IfaceId::FIRST, frame, now).len();
        let sent = self.oracle.kernel().test_run(frame, false).unwrap();
        assert_eq!(by_both, 2 * usize::from(sent.is_some()), "tc and XDP agree");
        self.out.frames.clear();
        forwarder.replay_reports(self.oracle.maps(), now, &mut self.out);
        assert!(self.out.frames.is_empty());
        sent
    }

    /// Like [`Self::sent_by_kernel`], but returns the server that has got the frame.
    pub(super) fn frame_by_kernel(&mut self, frame: &[u8]) -> Option<u16> {
        self.out.frames = Vec::from_iter(self.sent_by_kernel(frame));
        self.last_server()
    }

    pub(super) fn by_kernel(&mut self, packet: &Packet) -> Option<u16> {
        self.frame_by_kernel(&packet.frame(ROUTER, ATM))
    }

    fn state(&self, port: u16) -> Option<&'static str> {
        self.state_of(key(port, 1))
    }

    fn state_of(&self, key: ConnectionKey) -> Option<&'static str> {
        let progress = self.forwarder.progress(&key, self.now, |_| None);
        progress.map(|it| it.state)
    }

    /// Returns the number of bindings in the kernel, which is useless afterwards.
    fn bindings(&mut self) -> usize {
        self.oracle
            .update(&mut self.forwarder, IfaceId::FIRST, self.now);
        self.oracle.take_bindings()
    }
}

#[test]
fn a_replay_has_the_effect_of_its_segment() {
    let (Some(mut replayed), Some(mut forwarded)) = (busy(committed(DSR)), busy(committed(DSR)))
    else {
        return;
    };
    let data = |port| numbered(tcp(port, QUORUM, ACK, b"hello"), 4, 0);
    for port in 1..=12 {
        let all = [
            segment(port, SYN, 0),
            segment(port, ACK, 1 << 30),
            segment(port, ACK, 1),
            data(port),
            segment(port, FIN | ACK, 6),
            data(port),
            segment(port, SYN, 1 << 25),
            segment(port, RST, 1 << 25),
            segment(port, SYN, 1 << 27),
            segment(port, ACK, (1 << 27) + 1),
            segment(port, RST, 0),
        ];
        for packet in all.iter().take(port.into()) {
            assert_eq!(replayed.by_kernel(packet), forwarded.server_of(packet));
            assert_eq!(replayed.state(port), forwarded.state(port));
        }
    }
    for rig in [&mut replayed, &mut forwarded] {
        rig.wait(2 * SECOND);
    }
    assert!(!replayed.out.opened.is_empty());
    assert_eq!(replayed.out.opened, forwarded.out.opened);
    assert_eq!(replayed.forwarder.loads(), forwarded.forwarder.loads());
    for event in [Event::ConnectionHashed, Event::ConnectionClosed] {
        assert_eq!(replayed.events(event), forwarded.events(event));
    }
}

#[test]
fn both_directions_of_nat_are_replayed_as_they_would_be_forwarded() {
    let rigs = (busy(committed(BY_NAT)), busy(committed(BY_NAT)));
    let (Some(mut replayed), Some(mut forwarded)) = rigs else {
        return;
    };
    for port in 1..=14 {
        let request = |flags, offset| segment(port, flags, offset).frame(ROUTER, ATM);
        let query = datagram(port).frame(ROUTER, ATM);
        let all = [
            request(SYN, 0),
            reply(port, SYN | ACK, 1),
            query.clone(),
            answer(port),
            request(ACK, 1),
            reply(port, FIN | ACK, 1),
            request(FIN | ACK, 1),
            reply(port, ACK, 2),
            query.clone(),
            answer(port),
            query,
            request(SYN, 1 << 25),
            reply(port, RST | ACK, (1 << 25) + 1),
            request(SYN, 1 << 26),
        ];
        for frame in all.iter().take(port.into()) {
            forwarded.sent();
            assert_eq!(forwarded.raw(frame), Verdict::Transmit);
            let sent = replayed.sent_by_kernel(frame).unwrap();
            oracle::compare(frame, sent, &forwarded.sent());
            for key in [key(port, 1), key(port, 50)] {
                assert_eq!(replayed.state_of(key), forwarded.state_of(key));
            }
        }
    }
    for rig in [&mut replayed, &mut forwarded] {
        rig.wait(2 * SECOND);
    }
    assert!(!replayed.out.opened.is_empty());
    assert_eq!(replayed.out.opened, forwarded.out.opened);
    assert_eq!(replayed.forwarder.loads(), forwarded.forwarder.loads());
    for mut rig in [replayed, forwarded] {
        assert_eq!(rig.bindings(), 2 * rig.forwarder.connections());
    }
}

#[test]
fn the_kernel_lowers_the_mss_of_nat_or_leaves_the_syn_to_the_forwarder() {
    let Some(mut rig) = busy(committed(BY_NAT)) else {
        return;
    };
    let cases: [(&[u8], u16, bool); 5] = [
        (&[], 8960, true),
        (&[], 1461, true),
        (&[], 1460, true),
        (&[0], 8960, true),
        (&[1], 8960, false),
    ];
    for (port, (before, mss, is_taken)) in (1..).zip(cases) {
        let with_options = |packet| translation::with_mss(packet, before, mss);
        let syn = with_options(tcp(port, QUORUM, SYN, b"")).frame(ROUTER, ATM);
        let syn_ack = with_options(from_server((CLIENT, port), QUORUM, SYN | ACK, b""));
        for frame in [syn, syn_ack.frame(SERVER_MAC, ATM)] {
            assert_eq!(rig.is_offloaded(&frame), is_taken, "{before:?} {mss}");
            // The oracle compares the two.
            assert_eq!(rig.raw(&frame), Verdict::Transmit);
        }
    }
}

#[test]
fn the_kernel_takes_no_reverse_key_that_another_connection_has() {
    let mut table = committed(BY_NAT);
    let other = VirtualService {
        server_port: Some(QUORUM),
        replication: Replication::None,
        ..virtual_service(5, VIP, Protocol::Tcp, NAT, &[(2, 1)])
    };
    table.services.push(other);
    let Some(mut rig) = busy(table) else { return };
    assert_eq!(rig.tcp(7, NAT, SYN), Verdict::Transmit);
    assert_eq!(rig.by_kernel(&segment(7, SYN, 0)), None);
    assert_eq!(rig.by_kernel(&segment(8, SYN, 0)), Some(2));
    assert_eq!(rig.tcp(8, NAT, SYN), drop(DropReason::NatCollision));
}

#[test]
fn a_server_with_source_gets_its_first_packets_from_the_forwarder() {
    let mut table = committed(BY_NAT);
    table.vips.push(nat::SOURCE.into());
    table.servers[2].source = Some(nat::SOURCE.into());
    let Some(mut rig) = busy(table) else { return };
    assert_eq!(rig.by_kernel(&segment(7, SYN, 0)), None);
}

#[test]
fn each_of_a_hundred_services_is_opened_in_the_kernel_after_one_connection() {
    let mut table = committed(BY_NAT);
    let ports = 1000..1100;
    table.services = Vec::from_iter(ports.clone().map(|port| VirtualService {
        id: VirtualServiceId(port),
        ports: Ports::from(port),
        ..table.services[0].clone()
    }));
    let Some(mut rig) = busy(table) else { return };
    for port in ports.clone() {
        assert_eq!(rig.tcp(1, port, SYN), Verdict::Transmit);
    }
    rig.wait(10 * SECOND);
    for port in ports {
        let expected = onward(
            Packet::tcp((CLIENT, 2), (SERVER, port), SYN, b""),
            SERVER_MAC,
        );
        let sent = rig.sent_by_kernel(&tcp(2, port, SYN, b"").frame(ROUTER, ATM));
        assert_eq!(sent, Some(expected));
    }
}

#[test]
fn only_slots_on_which_both_sets_agree_are_opened_in_the_kernel() {
    let Some(mut rig) = busy(committed(ALL)) else {
        return;
    };
    for server in [0, 2] {
        let port = port(server, server.max(1));
        assert_eq!(rig.by_kernel(&segment(port, SYN, 0)), Some(server));
        assert_eq!(rig.by_kernel(&datagram(port)), Some(server));
    }
    rig.relearn(table_with(Scheduler::Maglev, &server_sets(FEWER, ALL, 2)));
    let moved = ports(0, 1).nth(1).unwrap();
    assert_eq!(rig.by_kernel(&segment(moved, SYN, 0)), None);
    assert_eq!(rig.by_kernel(&datagram(moved)), None);
    assert_eq!(rig.by_kernel(&segment(port(1, 2), SYN, 0)), None);
    assert_eq!(rig.by_kernel(&segment(port(1, 1), SYN, 0)), Some(1));
    // An open connection stays in the kernel, and a new one on its ports does not.
    assert_eq!(rig.by_kernel(&segment(port(0, 1), RST, 1)), Some(0));
    assert_eq!(rig.by_kernel(&segment(port(0, 1), SYN, 99)), None);
}

#[test]
fn a_vip_that_is_announced_by_bgp_is_opened_in_the_kernel_too() {
    let mut table = committed(DSR);
    table.routed = vec![VIP.into()];
    let Some(mut rig) = busy(table) else { return };
    assert!(rig.by_kernel(&segment(1, SYN, 0)).is_some());
}

#[test]
fn ipv6_clients_have_the_same_hashed_servers_in_the_kernel() {
    let vip: Ipv6Addr = "2001:db8::100".parse().unwrap();
    let mut table = committed(DSR);
    table.vips.push(vip.into());
    table.services[0].vip = vip.into();
    let Some(mut rig) = KernelOracle::is_there().then(|| Rig::serving(table)) else {
        return;
    };
    let syn =
        |client, port| Packet6::tcp((client, port), (vip, QUORUM), SYN, b"").frame(ROUTER, ATM);
    for port in 1..200 {
        let client = Ipv6Addr::new(0x2001, 0xdb8, port, 1, 2, 3, 4, port);
        // The oracle checks that the kernel chooses the same server as the forwarder.
        assert_eq!(rig.raw(&syn(client, port)), Verdict::Transmit);
    }
    let client = "2001:db8:7::7".parse().unwrap();
    assert!(rig.frame_by_kernel(&syn(client, 7)).is_some());
    let key = ConnectionKey {
        client: client.into(),
        ..key(7, 1)
    };
    assert!(rig.forwarder.progress(&key, rig.now, |_| None).is_some());
    for martian in ["::", "::1", "ff02::1", "::ffff:192.0.2.7", "2001:db8::100"] {
        assert_eq!(rig.frame_by_kernel(&syn(martian.parse().unwrap(), 7)), None);
    }
}

#[test]
fn a_key_with_a_record_is_punted_until_that_is_closed() {
    let Some(mut rig) = busy(committed(ALL)) else {
        return;
    };
    let port = port(0, 1);
    rig.commit_open(key(port, 1), 1);
    for flags in [SYN, ACK, FIN | ACK, RST] {
        assert_eq!(rig.by_kernel(&segment(port, flags, 0)), None);
    }
    rig.revoke_lease();
    rig.take_over(2);
    rig.burst();
    assert_eq!(rig.by_kernel(&segment(port, ACK, 1)), None);
    rig.revoke_lease();
    rig.commit(&[ConnectionChange::Close(key(port, 1))]);
    rig.take_over(3);
    rig.burst();
    assert_eq!(rig.by_kernel(&segment(port, SYN, 0)), Some(0));
}

#[test]
fn a_key_whose_record_may_come_late_is_punted() {
    let Some(mut rig) = busy(table_with(Scheduler::Maglev, &server_sets(FEWER, ALL, 1))) else {
        return;
    };
    rig.record();
    let syn = segment(port(0, 1), SYN, 0);
    assert_eq!(rig.packet(&syn), Verdict::Held);
    rig.wait(2 * SECOND);
    rig.relearn(committed(ALL));
    assert_eq!(rig.by_kernel(&syn), None);
    assert!(rig.record().contains(&key(port(0, 1), 1)));
    rig.burst();
    assert_eq!(rig.by_kernel(&syn), Some(0));
}

#[test]
fn a_connection_that_lasts_is_recorded_and_then_no_longer_reported() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    let hashed_server = rig.by_kernel(&segment(7, SYN, 0)).unwrap();
    assert_eq!(rig.by_kernel(&segment(7, ACK, 1)), Some(hashed_server));
    rig.wait(2 * SECOND);
    assert_eq!(
        rig.out.opened,
        [(key(7, 1), ServerId(hashed_server).into())]
    );
    rig.record();
    assert_eq!(rig.by_kernel(&segment(7, ACK, 1)), None);
    assert_eq!(rig.server_of(&segment(7, ACK, 1)), Some(hashed_server));
    assert_eq!(rig.by_kernel(&segment(7, ACK, 1)), Some(hashed_server));
    assert_eq!(rig.oracle.reports, []);
}

#[test]
fn the_default_takes_turns_again_when_it_is_quiet_and_waits_for_its_mark() {
    let unmarked = Hashing {
        is_hashed: false,
        ..server_sets(DSR, DSR, 1)
    };
    let Some(mut rig) = busy(table_with(Scheduler::Auto, &unmarked)) else {
        return;
    };
    rig.record();
    assert_eq!(rig.by_kernel(&segment(1, SYN, 0)), None);
    let marked = table_with(Scheduler::Auto, &server_sets(DSR, DSR, 1));
    rig.relearn(marked);
    rig.oracle.is_patient = true;
    // The kernel's reports are enough to keep the service marked as busy.
    for port in 2..200 {
        rig.wait(Duration::from_millis(40));
        assert!(rig.by_kernel(&segment(port, SYN, 0)).is_some());
    }
    rig.wait(4 * SECOND);
    assert_eq!(rig.by_kernel(&segment(200, SYN, 0)), None);
    assert_eq!(rig.packet(&segment(200, SYN, 0)), Verdict::Held);
    assert_eq!(rig.forwarder.next_update(), None);
}

#[test]
fn special_sources_and_services_stay_in_user_space() {
    let mut table = committed(DSR);
    table.blocked = vec!["198.51.100.0/24".parse::<Prefix>().unwrap()];
    let Some(mut rig) = busy(table) else {
        return;
    };
    let from = |client: Ipv4Addr| Packet::tcp((client, 7), (VIP, QUORUM), SYN, b"");
    let others = [
        [0, 1, 2, 3],
        [127, 0, 0, 1],
        [240, 0, 0, 1],
        [10, 1, 0, 255],
        [198, 51, 100, 9],
    ];
    let others = others.map(Ipv4Addr::from).into_iter();
    for client in others.chain([VIP, ATM_ADDRESS]).chain(SERVERS) {
        assert_eq!(rig.by_kernel(&from(client)), None, "{client}");
    }
    assert_eq!(rig.frame_by_kernel(&from(CLIENT).frame(ATM, ATM)), None);
    assert_eq!(rig.by_kernel(&segment(7, SYN | ACK, 0)), None);
    let changes: [fn(&mut VirtualService); 3] = [
        |it| it.allow = ["198.51.100.0/24".parse().unwrap()].into_iter().collect(),
        |it| it.max_per_client = Some(1000),
        |it| (it.share, it.reset) = (vec![].into(), vec![ServerId(0), ServerId(1)].into()),
    ];
    for (port, change) in (10..).step_by(2).zip(changes) {
        rig.relearn(committed(DSR));
        assert!(rig.by_kernel(&segment(port, SYN, 0)).is_some());
        let mut table = committed(DSR);
        change(&mut table.services[0]);
        rig.relearn(table);
        for port in [port, port + 1] {
            assert_eq!(rig.by_kernel(&segment(port, SYN, 0)), None);
        }
    }
}

#[test]
fn a_rule_covers_the_neighbours_of_its_client_as_far_as_they_are_allowed() {
    let mut table = committed(DSR);
    table.services[0].allow = ["192.0.2.0/24".parse().unwrap()].into_iter().collect();
    table.blocked = vec!["192.0.2.200".parse().unwrap()];
    let Some(mut rig) = busy(table) else { return };
    let from = |last: u8| Packet::tcp(([192, 0, 2, last].into(), 7), (VIP, QUORUM), SYN, b"");
    for last in 0..=255 {
        assert_eq!(rig.by_kernel(&from(last)).is_some(), last < 128, "{last}");
    }
    for last in 128..=255 {
        assert_eq!(rig.packet(&from(last)) == Verdict::Transmit, last != 200);
    }
    let other_port = |last| from(last).with(|it| it.payload[1] = 8).frame(ROUTER, ATM);
    for last in 128..=255 {
        assert_eq!(rig.is_offloaded(&other_port(last)), last != 200, "{last}");
    }
    let stranger = Packet::tcp(([192, 0, 3, 0].into(), 7), (VIP, QUORUM), SYN, b"");
    assert_eq!(rig.by_kernel(&stranger), None);
}

#[test]
fn a_source_from_the_network_of_another_interface_stays_in_user_space() {
    if !KernelOracle::is_there() {
        return;
    }
    let mut rig = ifaces::active();
    let mut table = ForwardingTable {
        services: committed(DSR).services,
        connections_max: 10_000,
        ..ifaces::two_networks()
    };
    let networks = ["0.0.0.0/0", "172.0.0.0/8"];
    let networks = networks.map(|text| text.parse().unwrap());
    table.next_hop = table.next_hop.with_prefixes(networks.into());
    rig.install(table);
    let syn = |client: [u8; 4]| Packet::tcp((client.into(), 7), (VIP, QUORUM), SYN, b"");
    for (first, second, is_client) in [
        ([173, 0, 0, 77], [173, 9, 9, 9], true),
        ([172, 99, 0, 77], [172, 99, 0, 78], false),
    ] {
        for port in 1..20 {
            let verdict = rig.packet(&Packet::tcp((first.into(), port), (VIP, QUORUM), SYN, b""));
            assert_eq!(verdict == drop(DropReason::Martian), !is_client);
        }
        let frame = syn(second).frame(ROUTER, ATM);
        let sent = rig
            .oracle
            .run(&mut rig.forwarder, IfaceId::FIRST, &frame, rig.now);
        assert_eq!(!sent.is_empty(), is_client);
    }
}

#[test]
fn a_segment_without_a_binding_goes_to_the_forwarder() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    assert_eq!(rig.by_kernel(&segment(7, ACK, 1)), None);
    assert_eq!(
        rig.packet(&segment(7, ACK, 1)),
        drop(DropReason::NoConnection)
    );

    let mut table = table_with(Scheduler::Maglev, &with_unsynced(server_sets(DSR, DSR, 2)));
    table.roles.last_epoch += 1;
    rig.relearn(table);
    let server = rig.server_of(&segment(7, ACK, 1));
    assert_eq!(rig.state(7), Some("established"));
    assert_eq!(rig.by_kernel(&segment(7, ACK, 1)), server);
}

#[test]
fn a_handshake_that_has_lost_its_entry_to_a_flood_is_not_forgotten() {
    let table = ForwardingTable {
        connections_max: 100,
        ..committed(DSR)
    };
    let Some(mut rig) = busy(table) else {
        return;
    };
    for port in 1..400 {
        rig.wait(Duration::from_millis(10));
        assert!(rig.by_kernel(&segment(port, SYN, 0)).is_some());
    }
    assert!(rig.forwarder.connections() <= 100);
    assert_eq!(rig.state(1), None);
    // A stray segment from another client does not count.
    assert_eq!(rig.server_of(&segment(700, ACK, 1)), None);
    assert!(rig.server_of(&segment(1, ACK, 1)).is_some());
    let table = &rig.forwarder.pipeline.routing.table;
    let hashing = &table.service_of(STREAMS).unwrap().hashing;
    assert!(rig.state(1).is_some() || hashing.has_untracked(rig.now));
    assert_eq!(rig.bindings(), rig.forwarder.connections());
}

#[test]
fn a_connection_for_which_the_table_has_no_room_leaves_no_binding() {
    let table = ForwardingTable {
        connections_max: 200,
        ..committed(BY_NAT)
    };
    let Some(mut rig) = busy(table) else { return };
    for port in 1..300 {
        assert_eq!(rig.by_kernel(&segment(port, SYN, 0)), Some(2));
        let has_entry = rig.state(port).is_some();
        assert_eq!(rig.by_kernel(&segment(port, ACK, 1)).is_some(), has_entry);
    }
    assert_eq!(rig.state(299), None);
    assert_eq!(rig.raw(&reply(299, SYN | ACK, 1)), Verdict::Transmit);
    assert_eq!(rig.bindings(), 2 * rig.forwarder.connections());
}

#[test]
fn the_kernel_opens_nothing_while_its_map_lacks_a_key() {
    let Some(mut rig) = busy(committed(ALL)) else {
        return;
    };
    let (recorded, new) = (port(0, 1), port(1, 1));
    rig.commit_open(key(recorded, 50), 1);
    rig.oracle.maps().resize(50).unwrap();
    rig.burst();
    assert_eq!(rig.by_kernel(&datagram(recorded)), None);
    assert_eq!(rig.by_kernel(&datagram(new)), None);
    assert_eq!(rig.server_of(&datagram(recorded)), Some(1));

    // Room returns as the other connections end.
    for _ in 0..30 {
        rig.wait(5 * SECOND);
        rig.forward(&datagram(recorded));
        rig.record();
    }
    rig.forward(&datagram(ports(1, 1).nth(1).unwrap()));
    assert_eq!(rig.by_kernel(&datagram(new)), Some(1));
    assert_eq!(rig.by_kernel(&datagram(recorded)), Some(1));
}

#[test]
fn a_successor_opens_nothing_until_the_kernel_has_all_its_keys() {
    let Some(mut rig) = busy(committed(ALL)) else {
        return;
    };
    rig.revoke_lease();
    let recorded = ports(0, 1).nth(1500).unwrap();
    for port in ports(0, 1).take(1501) {
        rig.commit_open(key(port, 50), 1);
    }
    rig.take_over(2);
    let (kernel, now) = (rig.oracle.kernel(), rig.now);
    kernel.set_epoch(2);
    let mut opened = Vec::new();
    for new in ports(0, 2).take(8) {
        let bytes = &mut datagram(new).frame(ROUTER, ATM);
        let frame = Frame {
            bytes,
            offload: Offload::default(),
        };
        let (forwarder, out) = (&mut rig.forwarder, &mut rig.out);
        let verdict = forwarder.receive(IfaceId::FIRST, frame, Duration::ZERO, now, out);
        assert_eq!(verdict, Verdict::Transmit);
        rig.forwarder
            .update_kernel(rig.oracle.maps(), true, now, &mut rig.out);
        let [old, new] = [recorded, ports(0, 2).nth(100 + opened.len()).unwrap()].map(|port| {
            kernel
                .test_run(&datagram(port).frame(ROUTER, ATM), false)
                .unwrap()
        });
        assert_eq!(old, None);
        opened.push(new.is_some());
    }
    assert_eq!((opened[0], opened[7]), (false, true));
}

#[test]
fn a_handshake_that_completes_after_its_entry_has_expired_is_adopted() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    assert!(rig.by_kernel(&segment(7, SYN, 0)).is_some());
    rig.wait(31 * SECOND);
    rig.burst();
    assert_eq!(rig.state(7), None);
    assert!(rig.server_of(&segment(7, ACK, 1)).is_some());
    assert_eq!(rig.state(7), Some("established"));
}

#[test]
fn an_old_binding_does_not_hide_the_next_handshake() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    rig.connect_hashed(7);
    for (flags, offset) in [(ACK, 1), (RST, 1), (SYN, 99), (ACK, 100)] {
        let frame = segment(7, flags, offset).frame(ROUTER, ATM);
        rig.oracle.kernel().test_run(&frame, false).unwrap();
        assert_eq!(rig.oracle.maps().read_reports(|_, _| ()), 1, "{flags}");
    }
}

#[test]
fn a_connection_that_reuses_the_ports_of_an_expiring_one_keeps_its_bindings() {
    let Some(mut rig) = busy(committed(BY_NAT)) else {
        return;
    };
    for (flags, offset) in [(SYN, 0), (RST, 1)] {
        assert_eq!(rig.by_kernel(&segment(7, flags, offset)), Some(2));
    }
    // The kernel forwards the SYN between the end of the entry and that of its bindings.
    rig.oracle
        .update(&mut rig.forwarder, IfaceId::FIRST, rig.now);
    rig.now = rig.now + 5 * 60 * SECOND;
    rig.tick();
    assert_eq!(rig.state(7), None);
    let syn = segment(7, SYN, 1 << 25).frame(ROUTER, ATM);
    assert!(rig.oracle.kernel().test_run(&syn, false).unwrap().is_some());
    rig.oracle
        .update(&mut rig.forwarder, IfaceId::FIRST, rig.now);
    rig.forwarder
        .replay_reports(rig.oracle.maps(), rig.now, &mut rig.out);
    assert_eq!(rig.by_kernel(&segment(7, ACK, (1 << 25) + 1)), Some(2));
    assert_eq!((rig.state(7), rig.bindings()), (Some("established"), 2));
}

#[test]
fn the_answer_to_a_challenge_counts_although_the_kernel_forwards_it() {
    let Some(mut rig) = busy(committed(ALL)) else {
        return;
    };
    let port = port(0, 1);
    for (flags, offset) in [(SYN, 0), (ACK, 1), (FIN | ACK, 1 << 30)] {
        assert_eq!(rig.by_kernel(&segment(port, flags, offset)), Some(0));
    }
    rig.install(table_with(Scheduler::Maglev, &server_sets(ALL, FEWER, 2)));
    let syn = segment(port, SYN, 1 << 25);
    rig.sent();
    assert_eq!(rig.packet(&syn), Verdict::Challenge);
    let [challenge] = rig.sent().try_into().unwrap();
    let header = dataplane_wire::tcp::Tcp::parse(&challenge[34..]).unwrap();
    let answer = numbered(tcp(port, QUORUM, RST, b""), 4, header.acknowledgement);
    assert_eq!(rig.by_kernel(&answer), Some(0));
    assert_eq!(rig.packet(&syn), Verdict::Held);
}

#[test]
fn a_segment_that_a_reported_reset_has_overtaken_revives_nothing() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    for (flags, offset) in [(SYN, 0), (RST, 1)] {
        assert!(rig.by_kernel(&segment(7, flags, offset)).is_some());
    }
    rig.wait(Duration::from_millis(5));
    let ack = segment(7, ACK, 1).frame(ROUTER, ATM);
    for (waited, state) in [(6, "reset"), (4, "established")] {
        let verdict = rig.frame(&ack, Offload::default(), Duration::from_millis(waited));
        assert_eq!((verdict, rig.state(7)), (Verdict::Transmit, Some(state)));
    }
}

#[test]
fn repeated_syns_bring_their_server_back_to_the_passive_checks() {
    let mut table = committed(ALL);
    table.services[0].passive_checks = true;
    let Some(mut rig) = busy(table) else {
        return;
    };
    rig.oracle.is_patient = true;
    let syn = segment(port(0, 1), SYN, 0);
    for _ in 0..3 {
        assert_eq!(rig.by_kernel(&syn), Some(0));
        rig.wait(Duration::from_millis(600));
    }
    assert_eq!(rig.by_kernel(&syn), None);
    assert_eq!(rig.by_kernel(&segment(port(1, 1), SYN, 0)), Some(1));
}

#[test]
fn with_a_full_ring_connections_still_open_and_are_adopted_later() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    let (kernel, maps) = (rig.oracle.kernel(), rig.oracle.maps());
    let is_sent = |port, flags| {
        let frame = segment(port, flags, 0).frame(ROUTER, ATM);
        kernel.test_run(&frame, false).unwrap().is_some()
    };
    // The second round wraps around the end of the ring.
    for _ in 0..2 {
        assert!((0..REPORTS_MAX).all(|_| is_sent(7, SYN)));
        let sent = [(8, SYN), (8, ACK), (7, FIN | ACK)].map(|(port, flags)| is_sent(port, flags));
        assert_eq!(sent, [true, false, false]);
        let read = maps.read_reports(|it, _| assert_eq!(it.flow.client_port.get(), 7));
        assert_eq!(read, REPORTS_MAX);
    }
    rig.forwarder.replay_reports(maps, rig.now, &mut rig.out);
    assert!(rig.server_of(&segment(8, ACK, 1)).is_some());
    assert_eq!(rig.state(8), Some("established"));
}

#[cfg(feature = "planted")]
#[test]
fn planted_unreported_forgotten_is_detected() {
    if KernelOracle::is_there() {
        assert_found(&[(
            model::planted::Bug::UnreportedForgotten,
            with_a_full_ring_connections_still_open_and_are_adopted_later,
        )]);
    }
}

#[test]
fn no_report_comes_after_a_withdrawal() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    rig.oracle
        .update(&mut rig.forwarder, IfaceId::FIRST, rig.now);
    let (kernel, maps) = (rig.oracle.kernel(), rig.oracle.maps());
    let frame = segment(7, SYN, 0).frame(ROUTER, ATM);
    let is_done = AtomicBool::new(false);
    let (sent, read, late) = std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            let rounds = (0..1_000_000).take_while(|_| !is_done.load(Ordering::Relaxed));
            rounds
                .filter_map(|_| kernel.test_run(&frame, false).unwrap())
                .count()
        });
        let (mut read, mut late) = (0, 0);
        // On a busy machine, the sender may miss many rounds.
        for round in 0..200_000 {
            if round >= 200 && read > 0 {
                break;
            }
            maps.set_reporting(true);
            std::thread::sleep(Duration::from_micros(50));
            maps.set_reporting(false);
            read += maps.read_reports(|_, _| ());
            std::thread::sleep(Duration::from_micros(50));
            late += maps.read_reports(|_, _| ());
        }
        is_done.store(true, Ordering::Relaxed);
        (sender.join().unwrap(), read, late)
    });
    assert!(read > 0);
    assert_eq!((sent, late), (read, 0));
}

#[test]
fn the_kernel_takes_no_ports_at_a_nat_server_that_another_vip_uses() {
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);
    let other = |port| Packet::tcp((CLIENT, port), (OTHER, QUORUM), SYN, b"");
    let mut table = committed(BY_NAT);
    table.vips.push(OTHER.into());
    table.services.push(VirtualService {
        id: VirtualServiceId(7),
        vip: OTHER.into(),
        hashing: Hashing::default(),
        ..table.services[0].clone()
    });
    let Some(mut rig) = busy(table) else {
        return;
    };
    assert_eq!(rig.packet(&other(1)), Verdict::Held);
    assert_eq!(rig.by_kernel(&segment(1, SYN, 0)), None);
    assert_eq!(rig.by_kernel(&segment(2, SYN, 0)), Some(2));

    // The kernel opens one connection before it is told of the other.
    let (forwarder, now) = (&mut rig.forwarder, rig.now);
    rig.oracle.update(forwarder, IfaceId::FIRST, now);
    let frame = Frame {
        bytes: &mut other(3).frame(ROUTER, ATM),
        offload: Offload::default(),
    };
    let verdict = forwarder.receive(IfaceId::FIRST, frame, Duration::ZERO, now, &mut rig.out);
    assert_eq!(verdict, Verdict::Held);
    let early = segment(3, SYN, 0).frame(ROUTER, ATM);
    let sent = rig.oracle.kernel().test_run(&early, false).unwrap();
    assert!(sent.is_some());
    forwarder.replay_reports(rig.oracle.maps(), now, &mut rig.out);
    assert_eq!(rig.state(3), None);
    assert_eq!(rig.by_kernel(&segment(3, SYN, 0)), None);
}
