//! Tests of `on-down=reset`, which resets both ends of the connections of a failed server.

use pnet_packet::tcp::TcpPacket;

use super::ipv6::{CLIENT6, SIX_IN_SIX, VIP6};
use super::*;
use crate::testing::{FIN, Packet6, RST};

/// Returns `table` with a server down and its connections marked for reset.
fn down(mut table: ForwardingTable, service: usize, server: u16) -> ForwardingTable {
    table.applied_index += 1;
    let service = &mut table.services[service];
    service
        .share
        .retain(|(other, _)| *other != ServerId(server));
    service.serving.retain(|other| *other != ServerId(server));
    service.reset = vec![ServerId(server)].into();
    table
}

/// Returns the sequence number, acknowledgement number and flags of a TCP segment.
fn tcp_fields(segment: &[u8]) -> (u32, u32, u8) {
    let tcp = TcpPacket::new(segment).unwrap();
    (
        tcp.get_sequence(),
        tcp.get_acknowledgement(),
        tcp.get_flags(),
    )
}

/// The sequence number of the client's packets.
const SEQUENCE: u32 = 0x0102_0304;

#[test]
fn a_segment_gets_the_reset_that_its_sender_expects() {
    for (what, flags, data, expected) in [
        ("data", ACK, &b"hello"[..], (0x0a0b_0c0d, 0, RST)),
        ("the end", ACK | FIN, b"", (0x0a0b_0c0d, 0, RST)),
        ("another SYN", SYN, b"", (0, SEQUENCE + 1, RST | ACK)),
        ("without ACK", FIN, b"abc", (0, SEQUENCE + 4, RST | ACK)),
    ] {
        let mut rig = Rig::connected();
        rig.install(down(table(), 0, 0));
        let packet = blind::numbered(tcp(1, QUORUM, flags, data), 8, 0x0a0b_0c0d);
        assert_eq!(rig.packet(&packet), Verdict::Reset, "{what}");
        let sent = rig.sent();
        let [frame, to_server] = sent.as_slice() else {
            panic!("{what}: {sent:?}")
        };
        assert!(checker::is_right(to_server, Offload::default()), "{what}");
        let bare = &to_server[to_server.len() - 20..];
        assert_eq!(tcp_fields(bare), (SEQUENCE, 0, RST), "{what}");
        assert_eq!(tcp_fields(&frame[34..]), expected, "{what}");
        let mut reply = Packet::tcp((VIP, QUORUM), (CLIENT, 1), expected.2, b"").with(|packet| {
            packet.payload[4..8].copy_from_slice(&expected.0.to_be_bytes());
            packet.payload[8..12].copy_from_slice(&expected.1.to_be_bytes());
            packet.payload[14..16].fill(0);
            packet.set_tcp_checksum();
        });
        reply.ttl = 64;
        reply.id = ipv4_of(frame).get_identification();
        assert_eq!(*frame, reply.frame(ATM, ROUTER), "{what}");
    }
}

#[test]
fn in_ipv6_as_well() {
    let mut rig = Rig::active6();
    let syn = Packet6::tcp((CLIENT6, 1), (VIP6, SIX_IN_SIX), SYN, b"");
    assert_eq!(rig.packet6(&syn), Verdict::Transmit);
    rig.out.frames.clear();
    let six = 6;
    let table = down(ipv6::table6(), six, 10);
    rig.install(table);
    let ack = Packet6::tcp((CLIENT6, 1), (VIP6, SIX_IN_SIX), ACK, b"x");
    assert_eq!(rig.packet6(&ack), Verdict::Reset);
    let sent = rig.sent();
    assert_eq!(sent.len(), 2);
    assert!(
        sent.iter()
            .all(|it| checker::is_right(it, Offload::default()))
    );
    assert_eq!(
        tcp_fields(&sent[1][sent[1].len() - 20..]),
        (SEQUENCE, 0, RST)
    );
    assert_eq!(tcp_fields(&sent[0][54..]), (0, 0, RST));
    assert_eq!(sent[0][22..38], VIP6.octets());
}

#[test]
fn the_connection_ends_and_the_next_one_meets_another_server() {
    let mut rig = Rig::connected();
    let mut table = down(table(), 0, 0);
    table.services[0].share = vec![(ServerId(1), 1)].into();
    rig.install(table);
    assert_eq!(rig.packet(&tcp(1, QUORUM, ACK, b"x")), Verdict::Reset);
    assert_eq!(rig.tcp(1, QUORUM, SYN), Verdict::Held);
    assert_eq!(rig.record(), [key(1, 1)], "its record ends");
    assert_eq!(rig.out.opened, [(key(1, 1), ServerId(1).into())]);
}

#[test]
fn a_clients_own_reset_goes_to_the_server_and_others_are_left_alone() {
    let mut rig = Rig::connected();
    assert_eq!(rig.tcp(1, ASYNC, SYN), Verdict::Transmit);
    rig.install(down(table(), 0, 0));
    assert_eq!(rig.tcp(1, QUORUM, RST), Verdict::Transmit);
    assert_eq!(rig.packet(&tcp(1, ASYNC, ACK, b"x")), Verdict::Transmit);
    assert_eq!(rig.tcp(2, QUORUM, SYN), drop(DropReason::NoServer));
}

#[test]
fn an_idle_client_is_asked_for_a_segment_until_it_sends_one() {
    let asked = |rig: &mut Rig, ms| {
        rig.sleep(Duration::from_millis(ms));
        let sent = rig.sent().into_iter();
        let is_question = |it: &Vec<u8>| it.len() == 54 && tcp_fields(&it[34..]) == (0, 0, ACK);
        sent.filter(is_question).count()
    };
    for (answers, later) in [(true, 0), (false, 2)] {
        let mut rig = Rig::connected();
        assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Transmit);
        rig.install(down(table(), 0, 0));
        assert_eq!(asked(&mut rig, 500), 1);
        if answers {
            assert_eq!(rig.tcp(1, QUORUM, ACK), Verdict::Reset);
        }
        assert_eq!(asked(&mut rig, 5000), later);
        let connections = &rig.forwarder.pipeline.flows.connections;
        assert!(
            connections
                .ids()
                .all(|id| !connections[id].counts_for_client())
        );
    }
}

#[test]
fn a_backup_resets_nothing() {
    let mut rig = Rig::backup();
    rig.commit_open(key(1, 1), 0);
    rig.install(down(table(), 0, 0));
    assert_eq!(
        rig.packet(&tcp(1, QUORUM, ACK, b"x")),
        drop(DropReason::NotActive)
    );
}
