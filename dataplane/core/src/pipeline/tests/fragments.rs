//! Tests that later fragments follow the first fragment of their datagram.

use super::ipv6::{CLIENT6, VIP6};
use super::*;
use crate::Event;

const LOCAL_UDP: u16 = 5301;

fn rig() -> Rig {
    let mut rig = Rig::active();
    let mut table = table();
    table.applied_index = 2;
    table.vips.push(VIP6.into());
    for (id, vip, port, replication) in [
        (50, IpAddr::from(VIP), UDP, Replication::Quorum),
        (51, VIP.into(), LOCAL_UDP, Replication::None),
        (52, VIP6.into(), LOCAL_UDP, Replication::None),
    ] {
        table.services.push(VirtualService {
            replication,
            ..virtual_service(id, vip, Protocol::Udp, port, &[(0, 1)])
        });
    }
    rig.install(table);
    for ms in [600, 700, 1100, 1700] {
        rig.now = at(ms);
        rig.tick();
    }
    rig.sent();
    rig
}

/// Returns a datagram in three fragments.
fn pieces(port: u16, id: u16) -> Vec<Packet> {
    let data: Vec<u8> = (0..=255).cycle().take(2000).collect();
    in_three(&Packet::udp((CLIENT, 9), (VIP, port), &data).with(|p| p.id = id))
}

/// Cuts a packet with 1,601 to 2,400 bytes of payload into three fragments.
pub(super) fn in_three(whole: &Packet) -> Vec<Packet> {
    let piece = |(chunk, at): (&[u8], u16)| {
        whole.clone().with(|p| {
            p.payload = chunk.to_vec();
            p.fragment = (if at == 2 { 0 } else { 0x2000 }) | (at * 100);
        })
    };
    whole.payload.chunks(800).zip(0..).map(piece).collect()
}

fn arrived(sent: &[Vec<u8>], pieces: &[&Packet]) {
    let expected: Vec<_> = pieces
        .iter()
        .zip(sent)
        .map(|(piece, like)| tunnelled(piece, like))
        .collect();
    assert_eq!(sent, expected);
}

#[test]
fn the_others_follow_the_first() {
    let mut rig = rig();
    let pieces = pieces(LOCAL_UDP, 7);
    for piece in &pieces {
        assert_eq!(rig.packet(piece), Verdict::Transmit);
    }
    arrived(&rig.sent(), &pieces.iter().collect::<Vec<_>>());
    assert_eq!(rig.forwarder.labels().service, Some(VirtualServiceId(51)));
}

#[test]
fn those_that_come_early_wait_for_the_first() {
    let mut rig = rig();
    let pieces = pieces(LOCAL_UDP, 7);
    assert_eq!(rig.packet(&pieces[2]), Verdict::Held);
    assert_eq!(rig.packet(&pieces[1]), Verdict::Held);
    assert!(rig.sent().is_empty());
    assert_eq!(rig.packet(&pieces[0]), Verdict::Transmit);
    arrived(&rig.sent(), &[&pieces[0], &pieces[2], &pieces[1]]);
    assert_eq!(rig.counters().event(Event::HeldReleased), 2);
}

#[test]
fn all_wait_for_the_record_of_the_connection() {
    let mut rig = rig();
    let pieces = pieces(UDP, 7);
    for at in [1, 0, 2] {
        assert_eq!(rig.packet(&pieces[at]), Verdict::Held);
    }
    assert!(rig.sent().is_empty());
    rig.commit_open(key(9, 50), 0);
    arrived(&rig.sent(), &[&pieces[0], &pieces[1], &pieces[2]]);
}

#[test]
fn what_waits_in_vain_is_dropped_by_name() {
    let mut rig = rig();
    let of_none = pieces(LOCAL_UDP, 7);
    assert_eq!(rig.packet(&of_none[1]), Verdict::Held);
    rig.sleep(Duration::from_millis(1100));
    let dropped = |rig: &Rig, reason| rig.counters().held_dropped(reason);
    assert_eq!(dropped(&rig, DropReason::FragmentExpired), 1);

    let refused = pieces(UDP, 8);
    assert_eq!(rig.packet(&refused[0]), Verdict::Held);
    assert_eq!(rig.packet(&refused[1]), Verdict::Held);
    rig.forwarder.refuse(key(9, 50), rig.now);
    assert_eq!(dropped(&rig, DropReason::RecordRefused), 2);

    let unheard = pieces(LOCAL_UDP, 9);
    assert_eq!(rig.packet(&unheard[1]), Verdict::Held);
    rig.revoke_lease();
    assert_eq!(dropped(&rig, DropReason::NotActive), 1);
    assert!(rig.sent().is_empty());
}

#[test]
fn ipv6_fragments_follow_too() {
    let mut rig = rig();
    let data = [5; 1000];
    let whole = Packet6::udp((CLIENT6, 9), (VIP6, LOCAL_UDP), &data);
    let piece = |offset: usize, len: usize, more: u8| {
        let [high, low] = u16::try_from(offset).unwrap().to_be_bytes();
        whole.clone().with(|p| {
            p.next = 44;
            p.extensions = vec![17, 0, high, low | more, 1, 2, 3, 4];
            p.payload = whole.payload[offset..offset + len].to_vec();
        })
    };
    let (first, last) = (piece(0, 800, 1), piece(800, 208, 0));
    assert_eq!(rig.packet6(&last), Verdict::Held);
    assert_eq!(rig.packet6(&first), Verdict::Transmit);
    let sent = rig.sent();
    assert_eq!(sent.len(), 2);
    assert_eq!(sent[0][34..], first.bytes());
    assert_eq!(sent[1][34..], last.bytes());
}
