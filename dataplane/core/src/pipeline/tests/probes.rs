//! Tests of the probes that other ATMs send, and of the record of handshakes.

use super::nat::{FULL, SERVER, SERVER_MAC, SOURCE, nat_table, onward};
use super::*;
use crate::testing::RST;
use crate::{Activity, Event, PROBE_PORT};

const BACKUP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 11);

/// Returns an active ATM whose service at port `QUORUM` has two servers and excludes the backup.
fn rig() -> Rig {
    let (mut rig, mut table) = (nat::rig(), nat_table());
    table.applied_index += 1;
    table.atms.push(BACKUP.into());
    table.services[0] = VirtualService {
        allow: ["192.0.2.0/24".parse().unwrap()].into_iter().collect(),
        ..virtual_service(1, VIP, Protocol::Tcp, QUORUM, &[(0, 1), (1, 1)])
    };
    rig.install(table);
    rig.sent();
    rig
}

fn probe(port: u16, flags: u8) -> Packet {
    Packet::tcp((BACKUP, PROBE_PORT), (VIP, port), flags, b"")
}

fn activity(rig: &Rig, service: u16) -> Activity {
    let all = rig.forwarder.activity();
    all.get(&VirtualServiceId(service))
        .cloned()
        .unwrap_or_default()
}

#[test]
fn probes_visit_the_servers_in_turn_and_leave_no_connection() {
    let mut rig = rig();
    for server in [0, 1, 0] {
        for (flags, frames) in [(SYN, 1), (ACK, 0), (RST, 1)] {
            assert_eq!(rig.packet(&probe(QUORUM, flags)), Verdict::Probe);
            let receivers = Vec::from_iter(rig.sent().iter().map(|frame| frame[..6].to_vec()));
            assert_eq!(receivers, vec![SERVER_MACS[server].0.to_vec(); frames]);
        }
    }
    assert_eq!(rig.forwarder.connections(), 0);
    assert_eq!(rig.forwarder.counters().event(Event::ConnectionOpened), 0);
    assert!(rig.forwarder.counters().traffic().is_empty());
    assert_eq!(activity(&rig, 1).handshake_at, None);
}

#[test]
fn only_an_atm_can_send_a_probe() {
    let stranger = Packet::tcp((SERVERS[0], PROBE_PORT), (VIP, QUORUM), SYN, b"");
    assert_eq!(rig().packet(&stranger), drop(DropReason::ClientNotAllowed));
}

#[test]
fn a_nat_server_replies_to_a_probe_through_the_atm() {
    for (port, source) in [(NAT, VIP), (FULL, SOURCE)] {
        let mut rig = rig();
        assert_eq!(rig.packet(&probe(port, SYN)), Verdict::Probe);
        let request = Packet::tcp((source, PROBE_PORT), (SERVER, port), SYN, b"");
        assert_eq!(rig.sent(), [onward(request, SERVER_MAC)]);
        let reply = nat::from_server((source, PROBE_PORT), port, SYN | ACK, b"");
        assert_eq!(rig.packet(&reply), Verdict::Probe);
        let translated = Packet::tcp((VIP, port), (BACKUP, PROBE_PORT), SYN | ACK, b"");
        assert_eq!(rig.sent(), [onward(translated, ROUTER)]);
    }
}

#[test]
fn two_probes_to_a_nat_server_get_different_ports() {
    let mut rig = rig();
    for port in [PROBE_PORT, PROBE_PORT - 1] {
        assert_eq!(rig.packet(&probe(NAT, SYN)), Verdict::Probe);
        let request = Packet::tcp((VIP, port), (SERVER, NAT), SYN, b"");
        assert_eq!(rig.sent(), [onward(request, SERVER_MAC)]);
    }
}

#[test]
fn a_flood_of_forged_probes_is_limited() {
    let mut rig = rig();
    for _ in 0..1000 {
        assert_eq!(rig.packet(&probe(QUORUM, SYN)), Verdict::Probe);
    }
    assert_eq!(rig.sent().len(), 100);
}

#[test]
fn the_drop_of_a_probe_is_on_record() {
    let mut rig = rig();
    assert_eq!(rig.packet(&probe(EMPTY, SYN)), Verdict::Probe);
    let arrival = activity(&rig, 6).probe.unwrap();
    assert_eq!(arrival.dropped, Some(DropReason::NoServer));
}

#[test]
fn only_clients_that_were_served_before_count_as_failing() {
    // Each digit is a client. It completes a handshake, or after the slash retransmits its SYN.
    for (clients, is_failing) in [
        ("/1", false),
        ("1/23", false),
        ("1/1", true),
        ("12/1", false),
        ("123/13", true),
        ("123456/12", false),
    ] {
        let (served, failing) = clients.split_once('/').unwrap();
        let address = |digit| IpAddr::from([192, 0, 2, digit]);
        let (mut activity, now) = (Activity::default(), Instant::BOOT + SECOND);
        for client in served.bytes() {
            activity.record_handshake((address(client), false), 80, now);
        }
        for client in failing.repeat(3).bytes() {
            activity.record_retransmission(address(client), now);
        }
        assert_eq!(
            activity.failing_since(now).is_some(),
            is_failing,
            "{clients}"
        );
        assert_eq!(activity.handshake_at_port(443), None);
    }
}

#[test]
fn clients_fail_if_they_retransmit_and_none_completes_a_handshake() {
    let mut rig = rig();
    transfer(&mut rig, 8, 0, 0);
    let begun = rig.now;
    for (seconds, is_failing) in [(0, false), (1, false), (3, false), (7, true)] {
        rig.now = begun + SECOND * seconds;
        assert_eq!(rig.packet(&tcp(9, DIRECT, SYN, b"")), Verdict::Transmit);
        let since = activity(&rig, 4).failing_since(rig.now);
        assert_eq!(since, is_failing.then_some(begun + SECOND));
    }
    assert_eq!(activity(&rig, 4).failing_since(rig.now + SECOND * 10), None);
    let neighbour = |flags| Packet::tcp((SERVERS[0], 9), (VIP, DIRECT), flags, b"");
    for packet in [
        neighbour(SYN),
        blind::numbered(neighbour(ACK), 4, 0x0102_0305),
    ] {
        assert_eq!(rig.packet(&packet), Verdict::Transmit);
    }
    assert_eq!(activity(&rig, 4).handshake_at, Some(rig.now));
    assert!(activity(&rig, 4).failing_since(rig.now).is_some());
    let last = blind::numbered(tcp(9, DIRECT, ACK, b""), 4, 0x0102_0305);
    assert_eq!(rig.packet(&last), Verdict::Transmit);
    assert_eq!(activity(&rig, 4).handshake_at, Some(rig.now));
    assert_eq!(activity(&rig, 4).failing_since(rig.now), None);
}

#[test]
fn new_connections_are_unanswered_while_they_keep_coming_without_a_handshake() {
    let mut rig = rig();
    let begun = rig.now;
    for port in 0..5 {
        assert_eq!(activity(&rig, 4).unanswered_since(rig.now), None);
        rig.now = begun + SECOND * u32::from(port);
        assert_eq!(
            rig.packet(&tcp(9 + port, DIRECT, SYN, b"")),
            Verdict::Transmit
        );
    }
    assert_eq!(activity(&rig, 4).unanswered_since(rig.now), Some(begun));
    assert_eq!(
        activity(&rig, 4).unanswered_since(rig.now + SECOND * 3),
        None
    );
    let last = blind::numbered(tcp(13, DIRECT, ACK, b""), 4, 0x0102_0305);
    assert_eq!(rig.packet(&last), Verdict::Transmit);
    assert_eq!(activity(&rig, 4).unanswered_since(rig.now), None);
}

/// Opens a connection, whose client sends `bytes` bytes and retransmits them `timeouts` times.
fn transfer(rig: &mut Rig, port: u16, bytes: usize, timeouts: u32) {
    let data = vec![0; bytes];
    let segment = |data| blind::numbered(tcp(port, DIRECT, ACK, data), 4, 0x0102_0305);
    for packet in [tcp(port, DIRECT, SYN, b""), segment(b""), segment(&data)] {
        assert_eq!(rig.packet(&packet), Verdict::Transmit);
    }
    for timeout in 0..timeouts {
        rig.now = rig.now + Duration::from_millis(200 << timeout);
        assert_eq!(rig.packet(&segment(&data)), Verdict::Transmit);
    }
    rig.now = rig.now + SECOND;
}

#[test]
fn a_server_is_reported_while_all_its_clients_retransmit_their_data() {
    // A capital letter is a client with a large segment. An `s` stalls, an `l` loses one segment,
    // a `p` passes, and an `i` sends nothing.
    for (clients, is_stalled) in [
        ("ssss", true),
        ("sss", false),
        ("llll", false),
        ("sspss", false),
        ("ssliiss", true),
        ("SpSpSpS", true),
        ("SSPSS", false),
        ("sssspp", false),
        ("ssssiiiiiiiiiiiiiii", false),
    ] {
        let mut rig = rig();
        rig.forwarder.sample_transfers();
        for (port, client) in (9..).zip(clients.chars()) {
            let bytes = if client.is_uppercase() { 1400 } else { 80 };
            match client.to_ascii_lowercase() {
                's' => transfer(&mut rig, port, bytes, 3),
                'l' => transfer(&mut rig, port, bytes, 1),
                'p' => transfer(&mut rig, port, bytes, 0),
                _ => transfer(&mut rig, port, 0, 0),
            }
        }
        let found = activity(&rig, 4).stalled(rig.now);
        assert_eq!(found.is_some(), is_stalled, "{clients}");
    }
}

#[test]
fn a_sampled_connection_takes_the_fast_path_after_its_first_segments() {
    let mut rig = rig();
    rig.forwarder.sample_transfers();
    transfer(&mut rig, 9, 80, 0);
    let frame = blind::numbered(tcp(9, DIRECT, ACK, b""), 4, 0x0102_0355).frame(ROUTER, ATM);
    let in_user_space = (0..100).position(|_| {
        assert_eq!(rig.raw(&frame), Verdict::Transmit);
        rig.is_offloaded(&frame)
    });
    assert_eq!(in_user_space, Some(22));
}
