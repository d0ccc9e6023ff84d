//! Tests that the active ATM rejects unwanted packets with an RST or with ICMP port unreachable.

use super::*;
use crate::Event;
use crate::testing::{FIN, RST};

const CLOSED: u16 = 9;

#[test]
fn refusals_as_a_table() {
    let udp = Packet::udp((CLIENT, 1), (VIP, CLOSED), b"?");
    let unknown = DropReason::NoConnection;
    let (reset, port_unreachable) = (Some([6, 0]), Some([1, 3]));
    for (what, packet, reason, reply) in [
        (
            "a SYN to a closed port",
            tcp(1, CLOSED, SYN, b""),
            DropReason::NoService,
            reset,
        ),
        (
            "a service without servers",
            tcp(1, EMPTY, SYN, b""),
            DropReason::NoServer,
            reset,
        ),
        (
            "an unknown connection",
            tcp(1, QUORUM, ACK, b"x"),
            unknown,
            reset,
        ),
        (
            "the end of one",
            tcp(1, QUORUM, ACK | FIN, b""),
            unknown,
            reset,
        ),
        ("its RST", tcp(1, QUORUM, RST, b""), unknown, None),
        (
            "a datagram to a closed port",
            udp,
            DropReason::NoService,
            port_unreachable,
        ),
    ] {
        for silent in [false, true] {
            let mut table = table();
            table.applied_index = 2;
            if silent {
                table.silent_vips = vec![VIP.into()];
                table
                    .services
                    .iter_mut()
                    .for_each(|service| service.silent = true);
            }
            let mut rig = Rig::active();
            rig.install(table);
            assert_eq!(rig.packet(&packet), drop(reason), "{what}");
            let expected = reply.filter(|_| !silent);
            let sent = rig.sent();
            // Extract the protocol and, for ICMP, the code. The type is always 3 here.
            let found = sent.iter().map(|frame| match frame[23] {
                1 => [1, frame[35]],
                protocol => [protocol, 0],
            });
            assert_eq!(
                found.collect::<Vec<_>>(),
                expected.as_slice(),
                "{what}, {silent}"
            );
            assert!(sent.iter().all(|frame| frame[..6] == ROUTER.0), "{what}");
            let counted = rig.counters().event(Event::RefusalSent);
            assert_eq!(counted, sent.len() as u64, "{what}");
        }
    }
}

#[test]
fn a_sender_gets_a_thousand_a_second_at_most() {
    let mut rig = Rig::active();
    let mut count_refusals = |packets| {
        for port in 1..=packets {
            let refused = rig.tcp(port, CLOSED, SYN);
            assert_eq!(refused, drop(DropReason::NoService));
        }
        rig.now = rig.now + Duration::from_millis(10);
        rig.sent().len()
    };
    assert_eq!([count_refusals(1_500), count_refusals(100)], [1_000, 10]);
}

/// A relayed frame has the backup's MAC address as its source. The rejection must not be sent to
/// that backup.
#[test]
fn a_relayed_packet_is_rejected_via_the_routing_table() {
    let other = Ipv4Addr::new(10, 1, 0, 11);
    let mut rig = Rig::active();
    rig.set_other_atms(one_other_atm(other, false));
    rig.tick();
    relay::learn_mac(&mut rig, OTHER_ATM, other);
    rig.sent();
    let relayed = tcp(1, CLOSED, SYN, b"").frame(OTHER_ATM, ATM);
    assert_eq!(rig.raw(&relayed), drop(DropReason::NoService));
    let ping = Packet::icmp(CLIENT, VIP, 8, 0, [0; 4], b"ping");
    assert_eq!(rig.raw(&ping.frame(OTHER_ATM, ATM)), Verdict::Replied);
    let sent = rig.sent();
    assert_eq!(sent.len(), 2);
    assert!(sent.iter().all(|frame| frame[..6] == ROUTER.0));
}
