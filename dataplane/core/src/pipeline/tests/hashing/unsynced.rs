//! Tests that new connections and retransmitted SYNs do not disturb connections without an entry.

use super::super::nat::{SERVER, SERVER_MAC, from_server};
use super::*;

/// A second TCP service, at the same port of another VIP.
const SECOND_SERVICE: VirtualServiceId = VirtualServiceId(2);
const SECOND_VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);

fn marked(is_hashed: bool, hashing: Hashing) -> Hashing {
    Hashing {
        is_hashed,
        ..hashing
    }
}

fn successor(is_hashed: bool) -> ForwardingTable {
    let hashing = marked(is_hashed, with_unsynced(server_sets(ALL, ALL, 2)));
    table_with(Scheduler::Auto, &hashing)
}

/// Sends a SYN, commits its record if it has one, and returns its server.
fn open(rig: &mut Rig, syn: &Packet) -> u16 {
    rig.sent();
    assert!(matches!(rig.packet(syn), Verdict::Held | Verdict::Transmit));
    rig.record();
    rig.last_server().unwrap()
}

fn servers_of(rig: &mut Rig, ports: impl Iterator<Item = u16>) -> Vec<u16> {
    let syns = ports.take(3).map(|port| segment(port, SYN, 0));
    syns.map(|syn| open(rig, &syn)).collect()
}

/// Adds a service that has the same servers and no hash table.
fn with_second_service(mut table: ForwardingTable) -> ForwardingTable {
    table.vips.push(SECOND_VIP.into());
    table.services.push(VirtualService {
        id: SECOND_SERVICE,
        vip: SECOND_VIP.into(),
        hashing: Hashing::default(),
        ..table.services[0].clone()
    });
    table
}

fn second_syn(port: u16) -> Packet {
    Packet::tcp((CLIENT, port), (SECOND_VIP, QUORUM), SYN, b"")
}

#[test]
fn after_a_crash_a_syn_goes_by_hash_unless_the_service_was_always_quiet() {
    let mut quiet = Rig::serving(successor(false));
    assert_eq!(servers_of(&mut quiet, ports(1, 1)), [0, 1, 2]);
    let mut rig = Rig::serving(successor(true));
    assert_eq!(servers_of(&mut rig, ports(1, 1)), [1, 1, 1]);
    rig.skip(TCP_SILENCE);
    assert_eq!(servers_of(&mut rig, ports(2, 2)), [0, 1, 2]);
}

#[test]
fn a_syn_goes_to_its_old_hashed_server_only_if_that_takes_connections() {
    let mut added = Rig::hashing(&with_unsynced(server_sets(FEWER, ALL, 2)));
    assert_eq!(open(&mut added, &segment(port(0, 1), SYN, 0)), 1);
    assert_eq!(added.forwarder.unrecorded(), 0);
    let mut drained = Rig::hashing(&with_unsynced(server_sets(ALL, FEWER, 2)));
    assert_eq!(open(&mut drained, &segment(port(0, 1), SYN, 0)), 1);
}

#[test]
fn an_added_server_gets_its_whole_share_within_seconds_of_a_crash() {
    let first_packets: [fn(u16) -> Packet; 2] = [|port| segment(port, SYN, 0), datagram];
    for first in first_packets {
        let hashing = with_unsynced(server_sets(FEWER, ALL, 2));
        let (mut rig, mut ports) = (
            Rig::serving(table_with(Scheduler::Auto, &hashing)),
            ports(0, 1),
        );
        for (seconds, server) in [(7, 1), (2, 0)] {
            rig.skip(seconds * SECOND);
            for port in ports.by_ref().take(3) {
                assert_eq!(open(&mut rig, &first(port)), server);
            }
        }
    }
}

#[test]
fn a_drain_wins_over_a_udp_flow_that_only_might_exist() {
    let mut table = table_with(Scheduler::Auto, &with_unsynced(server_sets(ALL, FEWER, 2)));
    // A drained server stays in rotation for its sticky clients.
    table.services[1].share = [(0, 0), (1, 1), (2, 1)]
        .map(|(id, weight)| (ServerId(id), weight))
        .into_iter()
        .collect();
    let mut rig = Rig::serving(table);
    assert_eq!(open(&mut rig, &datagram(port(0, 1))), 1);
}

#[test]
fn a_busy_service_waits_until_it_is_marked() {
    let table = |is_hashed| {
        table_with(
            Scheduler::Auto,
            &marked(is_hashed, server_sets(ALL, ALL, 1)),
        )
    };
    let mut rig = Rig::serving(table(false));
    for port in 1..=100 {
        assert_eq!(rig.packet(&segment(port, SYN, 0)), Verdict::Held);
        rig.record();
        rig.wait(Duration::ZERO);
        assert_eq!(rig.out.marked.len(), usize::from(port > 64), "{port}");
    }
    rig.wait(SECOND);
    assert_eq!(rig.out.marked, [STREAMS; 2]);
    rig.install(table(true));
    assert_eq!(rig.packet(&segment(101, SYN, 0)), Verdict::Transmit);
    rig.wait(3 * SECOND);
    assert_eq!(rig.out.marked.len(), 2);
}

#[test]
fn a_mark_that_a_merge_has_lost_is_requested_again() {
    let mut rig = Rig::serving(successor(true));
    rig.install(successor(false));
    rig.wait(Duration::ZERO);
    assert_eq!(rig.out.marked, [STREAMS, DATAGRAMS]);
}

#[test]
fn a_repeated_syn_does_not_move_an_untracked_connection() {
    let mut table = table_with(Scheduler::Auto, &marked(false, server_sets(ALL, ALL, 1)));
    table.connections_max = 3;
    let mut rig = Rig::serving(table.clone());
    for port in ports(0, 1).take(3) {
        open(&mut rig, &segment(port, SYN, 0));
        rig.forward(&segment(port, ACK, 1));
    }
    assert_eq!(servers_of(&mut rig, ports(1, 1)), [1, 1, 1]);
    assert_eq!(rig.events(Event::PacketUntracked), 3);
    rig.wait(Duration::ZERO);
    assert_eq!(rig.out.marked, [STREAMS]);
    table.connections_max = 100;
    rig.install(table);
    assert_eq!(servers_of(&mut rig, ports(1, 1)), [1, 1, 1]);
}

#[test]
fn a_connection_that_displaces_a_recorded_one_waits() {
    let table = table_with(Scheduler::Maglev, &server_sets(&[2], &[2], 1));
    let mut rig = Rig::serving(with_second_service(table));
    assert_eq!(open(&mut rig, &second_syn(7)), 2);
    rig.wait(10 * SECOND);
    assert_eq!(rig.packet(&segment(7, SYN, 0)), Verdict::Held);
    assert_eq!(rig.events(Event::ConnectionDisplaced), 1);
}

#[test]
fn beyond_the_quota_a_segment_for_a_dead_hashed_server_fares_like_a_recorded_one() {
    for reset in [vec![], vec![ServerId(0)]] {
        let mut table = table_with(Scheduler::Auto, &with_unsynced(server_sets(ALL, FEWER, 2)));
        table.services[0].serving.remove(0);
        table.services[0].reset = reset.into();
        let mut rig = Rig::serving(table);
        for port in ports(1, 1).take(1000) {
            rig.forward(&segment(port, ACK, 1));
        }
        let dead: Vec<_> = ports(0, 1).take(2).collect();
        rig.commit_open(key(dead[0], 1), 0);
        let [recorded, stray] = [dead[0], dead[1]].map(|port| {
            rig.sent();
            (rig.packet(&segment(port, ACK, 1)), rig.last_server())
        });
        assert_eq!(stray, recorded);
        assert_eq!(rig.events(Event::ConnectionAdopted), 1000);
    }
}

#[test]
fn an_icmp_error_from_the_side_of_a_nat_hashed_server_reaches_the_client() {
    let mut rig = Rig::serving(successor(true));
    for (port, verdict) in [(port(0, 2), Verdict::Host), (port(2, 2), Verdict::Transmit)] {
        let quoted = Packet::udp((CLIENT, port), (SERVER, UDP), b"query").bytes();
        let unreachable = Packet::icmp(SERVER, CLIENT, 3, 3, [0; 4], &quoted);
        assert_eq!(rig.raw(&unreachable.frame(SERVER_MAC, ATM)), verdict);
    }
    assert_eq!(ipv4_of(rig.sent().last().unwrap()).get_source(), VIP);
}

#[test]
fn a_backup_relays_the_replies_of_hashed_servers_with_their_fragments() {
    let mut table = table_with(Scheduler::Auto, &server_sets(ALL, &[1], 2));
    table.applied_index = 3;
    table.snat_servers = vec![ServerId(1)];
    for service in &mut table.services {
        service.offering = vec![ServerId(1)].into();
    }
    let mut rig = relay::backup();
    rig.install(table);
    let direct = Packet::tcp((VIP, QUORUM), (CLIENT, 9), ACK, b"data");
    assert_eq!(
        rig.raw(&direct.frame(SERVER_MACS[1], ATM)),
        Verdict::Relayed
    );
    let whole = Packet::udp((SERVER, UDP), (CLIENT, 9), &[7; 1000]);
    for (range, fragment) in [(0..400, 0x2000), (400..1008, 50)] {
        let part = whole.clone().with(|packet| {
            packet.payload = whole.payload[range].to_vec();
            packet.fragment = fragment;
        });
        assert_eq!(rig.raw(&part.frame(SERVER_MAC, ATM)), Verdict::Relayed);
    }
}

#[test]
fn a_client_on_the_host_of_an_atm_waits_for_a_nat_server() {
    let other_atm = Ipv4Addr::new(10, 1, 0, 11);
    for (server, waits) in [(1, false), (2, true)] {
        let mut table = table_with(Scheduler::Maglev, &server_sets(&[server], &[server], 1));
        table.atms = vec![other_atm.into()];
        let mut rig = Rig::serving(table);
        for (client, mac) in [(ATM_ADDRESS, ATM), (other_atm, OTHER_ATM), (CLIENT, ATM)] {
            let syn = Packet::tcp((client, 7), (VIP, QUORUM), SYN, b"");
            let verdict = rig.raw(&syn.frame(mac, ATM));
            let expected = if waits {
                Verdict::Held
            } else {
                Verdict::Transmit
            };
            assert_eq!(verdict, expected, "{client}");
        }
    }
}

#[test]
fn a_new_connection_avoids_the_nat_tuple_of_a_possible_unsynced_connection() {
    for is_hashed in [false, true] {
        let mut rig = Rig::serving(with_second_service(successor(is_hashed)));
        let syns = ports(2, 2).take(3).map(second_syn);
        let servers: Vec<_> = syns.map(|syn| open(&mut rig, &syn)).collect();
        assert_eq!(servers.contains(&2), !is_hashed, "{servers:?}");
    }
}

#[test]
fn a_reply_that_fits_two_services_waits_for_the_client() {
    let mut table = with_second_service(successor(true));
    table.services[2].hashing = table.services[0].hashing.clone();
    let (mut rig, port) = (Rig::serving(table), port(2, 2));
    let reply = from_server((CLIENT, port), QUORUM, ACK, b"data").frame(SERVER_MAC, ATM);
    assert_eq!(rig.raw(&reply), Verdict::Host);
    assert_eq!(rig.server_of(&segment(port, ACK, 1)), Some(2));
    assert_eq!(rig.raw(&reply), Verdict::Transmit);
}

#[test]
fn a_snapshot_turns_unrecorded_connections_into_unknown_ones() {
    let mut rig = Rig::hashing(&server_sets(ALL, ALL, 1));
    let server = rig.connect_hashed(7);
    rig.replace(Replacement::new(Default::default(), []));
    assert_eq!(rig.forwarder.connections(), 0);
    assert!(!rig.forwarder.handover(rig.now).recorded.contains(&STREAMS));
    assert_eq!(rig.server_of(&segment(7, ACK, 1)), Some(server));
}
