//! Tests the segments that the kernel sends to their hashed servers, and their replay (ADR-0034).

use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, Ordering};

use model::Prefix;

use super::*;

/// The servers whose replies bypass the ATM.
const DSR: &[u16] = &[0, 1];
/// The first of the client ports that are used to make the service busy.
const BURST: u16 = 60_000;

/// Returns an ATM whose TCP service is busy, or `None` if BPF is unavailable.
fn busy(table: ForwardingTable) -> Option<Rig> {
    let mut rig = KernelOracle::is_there().then(|| Rig::serving(table))?;
    rig.burst();
    Some(rig)
}

fn committed(servers: &[u16]) -> ForwardingTable {
    table_with(Scheduler::Maglev, &server_sets(servers, servers, 1))
}

impl Rig {
    fn burst(&mut self) {
        // Use different ports in each epoch, because earlier connections may still have sync
        // records.
        let epoch = self.forwarder.pipeline.gate.lease().unwrap().epoch.0;
        for port in (BURST + 200 * u16::try_from(epoch).unwrap()..).take(70) {
            let _sent_or_held = self.packet(&segment(port, SYN, 0));
        }
    }

    /// Runs a frame through the fast path only, and replays its report. Returns the server that
    /// received it.
    pub(super) fn frame_by_kernel(&mut self, frame: &[u8]) -> Option<u16> {
        let (forwarder, now) = (&mut self.forwarder, self.now);
        let sent = self.oracle.run(forwarder, IfaceId::FIRST, frame, now);
        let report = *self.oracle.reports.first()?;
        assert_eq!(self.oracle.reports, [report; 2], "tc and XDP agree");
        self.out.frames.clear();
        self.forwarder.replay(&report, now, &mut self.out);
        assert!(self.out.frames.is_empty());
        self.out.frames = sent;
        self.last_server()
    }

    pub(super) fn by_kernel(&mut self, packet: &Packet) -> Option<u16> {
        self.frame_by_kernel(&packet.frame(ROUTER, ATM))
    }

    fn state(&self, port: u16) -> Option<&'static str> {
        let progress = self.forwarder.progress(&key(port, 1), self.now, |_| None);
        progress.map(|it| it.state)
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
    assert!(replayed.oracle.rules.is_empty());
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
fn only_slots_on_which_both_sets_agree_and_that_need_no_nat_have_a_template() {
    let Some(mut rig) = busy(committed(ALL)) else {
        return;
    };
    assert_eq!(rig.by_kernel(&segment(port(0, 1), SYN, 0)), Some(0));
    assert_eq!(rig.by_kernel(&segment(port(2, 2), SYN, 0)), None);
    rig.change(&server_sets(FEWER, ALL, 2));
    assert_eq!(rig.by_kernel(&segment(port(0, 1), SYN, 0)), None);
    assert_eq!(rig.by_kernel(&segment(port(1, 2), SYN, 0)), None);
    assert_eq!(rig.by_kernel(&segment(port(1, 1), SYN, 0)), Some(1));
}

#[test]
fn a_vip_that_is_announced_by_bgp_has_templates_too() {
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
fn a_key_in_doubt_is_punted() {
    let Some(mut rig) = busy(table_with(Scheduler::Maglev, &server_sets(FEWER, ALL, 1))) else {
        return;
    };
    rig.record();
    let syn = segment(port(0, 1), SYN, 0);
    assert_eq!(rig.packet(&syn), Verdict::Held);
    rig.forwarder.refuse(key(port(0, 1), 1), rig.now);
    rig.out.opened.clear();
    rig.change(&server_sets(ALL, ALL, 1));
    assert_eq!((rig.state(port(0, 1)), rig.by_kernel(&syn)), (None, None));
    rig.wait(7 * SECOND);
    assert!(rig.record().contains(&key(port(0, 1), 1)));
    rig.revoke_lease();
    rig.take_over(2);
    rig.burst();
    assert_eq!(rig.by_kernel(&syn), Some(0));
}

#[test]
fn a_connection_that_lasts_is_recorded_and_then_gets_a_flow_entry() {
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
    assert_eq!(rig.oracle.rules.len(), 1);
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
    rig.install(marked);
    rig.forward(&segment(1, SYN, 0));
    // The kernel's reports are enough to keep the service marked as busy.
    for port in 2..200 {
        rig.wait(Duration::from_millis(40));
        assert!(rig.by_kernel(&segment(port, SYN, 0)).is_some());
    }
    rig.wait(4 * SECOND);
    assert_eq!(rig.by_kernel(&segment(200, SYN, 0)), None);
    assert_eq!(rig.packet(&segment(200, SYN, 0)), Verdict::Held);
    assert_eq!(rig.forwarder.next_review(), None);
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
    let changes: [fn(&mut VirtualService); 4] = [
        |it| it.allow = ["198.51.100.0/24".parse().unwrap()].into_iter().collect(),
        |it| it.silent = true,
        |it| it.max_per_client = Some(1000),
        |it| (it.share, it.reset) = (vec![].into(), vec![ServerId(0), ServerId(1)].into()),
    ];
    for change in changes {
        rig.install(committed(DSR));
        rig.forward(&segment(BURST + 100, SYN, 0));
        rig.forward(&segment(BURST + 100, RST, 1));
        assert!(rig.by_kernel(&from(CLIENT)).is_some());
        let mut table = committed(DSR);
        change(&mut table.services[0]);
        rig.install(table);
        assert_eq!(rig.by_kernel(&from(CLIENT)), None);
    }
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
    rig.install(table.clone());
    rig.burst();
    let mut is_taken = |table: &ForwardingTable, client: [u8; 4]| {
        rig.install(table.clone());
        let syn = Packet::tcp((client.into(), 7), (VIP, QUORUM), SYN, b"");
        let (frame, now) = (syn.frame(ROUTER, ATM), rig.now);
        let forwarder = &mut rig.forwarder;
        !rig.oracle
            .run(forwarder, IfaceId::FIRST, &frame, now)
            .is_empty()
    };
    assert!(
        !is_taken(&table, [10, 1, 0, 77]),
        "the networks are unknown"
    );
    let networks = [
        ("10.1.0.0/24", IfaceId::FIRST),
        ("172.0.0.0/8", ifaces::BACK),
    ];
    let networks = networks.map(|(text, iface)| (text.parse().unwrap(), iface));
    table.next_hop = table.next_hop.with_on_link(networks);
    assert!(is_taken(&table, [10, 1, 0, 77]));
    assert!(!is_taken(&table, [172, 16, 0, 77]));
    table.blocked = vec!["10.0.0.0/8".parse().unwrap()];
    assert!(!is_taken(&table, [10, 1, 0, 77]));
}

#[test]
fn a_stray_leaves_no_trace_but_an_unsynced_connection_is_adopted() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    assert!(rig.by_kernel(&segment(7, ACK, 1)).is_some());
    assert_eq!(rig.state(7), None);
    let service = rig
        .forwarder
        .pipeline
        .routing
        .table
        .service_of(STREAMS)
        .unwrap();
    assert_eq!(service.hashing.unknown_until(), None);

    let mut table = table_with(Scheduler::Maglev, &with_unsynced(server_sets(DSR, DSR, 2)));
    table.roles.last_epoch += 1;
    rig.install(table);
    assert!(rig.by_kernel(&segment(7, ACK, 1)).is_some());
    assert_eq!(rig.state(7), Some("established"));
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
    assert!(rig.by_kernel(&segment(700, ACK, 1)).is_some());
    let service = rig
        .forwarder
        .pipeline
        .routing
        .table
        .service_of(STREAMS)
        .unwrap();
    assert_eq!(
        (rig.state(700), service.hashing.unknown_until()),
        (None, None)
    );
    assert!(rig.by_kernel(&segment(1, ACK, 1)).is_some());
    let service = rig
        .forwarder
        .pipeline
        .routing
        .table
        .service_of(STREAMS)
        .unwrap();
    assert!(rig.state(1).is_some() || service.hashing.has_untracked(rig.now));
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
    assert!(rig.by_kernel(&segment(7, ACK, 1)).is_some());
    assert_eq!(rig.state(7), Some("established"));
}

#[test]
fn an_old_flow_entry_does_not_hide_the_next_handshake() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    rig.connect_hashed(7);
    assert_eq!(rig.oracle.rules.len(), 1);
    let kernel = rig.oracle.kernel();
    for (flags, offset, reports) in [(ACK, 1, 0), (RST, 1, 2), (SYN, 99, 2), (ACK, 100, 2)] {
        let frame = segment(7, flags, offset).frame(ROUTER, ATM);
        kernel.test_run(&frame).unwrap();
        assert_eq!(kernel.read_reports(|_| ()), reports, "{flags}");
    }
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
    let syn = segment(port(0, 1), SYN, 0);
    for _ in 0..3 {
        assert_eq!(rig.by_kernel(&syn), Some(0));
        rig.wait(Duration::from_millis(600));
    }
    assert_eq!(rig.by_kernel(&syn), None);
    assert_eq!(rig.by_kernel(&segment(port(1, 1), SYN, 0)), Some(1));
}

#[test]
fn a_new_table_gets_new_maps_at_once_but_at_most_ten_times_a_second() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    rig.wait(SECOND);
    for is_due in [true, false] {
        assert!(rig.by_kernel(&segment(7, SYN, 0)).is_some());
        rig.install(committed(DSR));
        assert_eq!(rig.forwarder.next_review().unwrap() <= rig.now, is_due);
    }
}

#[test]
fn with_a_full_ring_connections_still_open_and_are_adopted_later() {
    let Some(mut rig) = busy(committed(DSR)) else {
        return;
    };
    let kernel = rig.oracle.kernel();
    let is_sent = |port, flags| {
        kernel
            .test_run(&segment(port, flags, 0).frame(ROUTER, ATM))
            .unwrap()
            .iter()
            .all(Option::is_some)
    };
    // The second round wraps around the end of the ring.
    for _ in 0..2 {
        assert!((0..11_000).all(|_| is_sent(7, SYN)));
        assert_eq!(
            [SYN, ACK, FIN | ACK].map(|flags| is_sent(8, flags)),
            [true, true, false]
        );
        let mut first = None;
        let read = kernel.read_reports(|it| assert_eq!(*first.get_or_insert(*it), *it));
        assert_eq!(read, 21_845);
    }
    rig.forwarder
        .note_unreported(kernel.take_unreported(), rig.now);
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
    let maps = rig.forwarder.build_hashing_maps(rig.now).unwrap();
    let (kernel, frame) = (rig.oracle.kernel(), segment(7, SYN, 0).frame(ROUTER, ATM));
    let is_done = AtomicBool::new(false);
    let (sent, read, late) = std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            let rounds = (0..1_000_000).take_while(|_| !is_done.load(Ordering::Relaxed));
            let sent = rounds.flat_map(|_| kernel.test_run(&frame).unwrap());
            sent.flatten().count()
        });
        let (mut read, mut late) = (0, 0);
        // On a busy machine, the sender may miss many rounds.
        for round in 0..200_000 {
            if round >= 200 && read > 0 {
                break;
            }
            kernel
                .publish_hashing_maps(&maps.services, &maps.slots, &maps.templates, &maps.sources)
                .unwrap();
            std::thread::sleep(Duration::from_micros(50));
            kernel.withdraw_hashing_maps();
            read += kernel.read_reports(|_| ());
            std::thread::sleep(Duration::from_micros(50));
            late += kernel.read_reports(|_| ());
        }
        is_done.store(true, Ordering::Relaxed);
        (sender.join().unwrap(), read, late)
    });
    assert!(read > 0);
    assert_eq!((sent, late), (read, 0));
}
