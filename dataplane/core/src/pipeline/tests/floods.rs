//! Tests that a flood does not use up what other clients need.

use super::*;
use crate::{Hop, OtherAtms};

const CLOSED: u16 = 9;

/// Returns the sources of two floods: one address, and many.
fn floods() -> [Vec<Ipv4Addr>; 2] {
    let many = (0..3_000).map(|host| Ipv4Addr::from_bits(0xc612_0000 + host));
    [vec![[198, 51, 100, 7].into(); 3_000], many.collect()]
}

#[test]
fn a_client_learns_the_mtu_during_a_flood() {
    for sources in floods().into_iter().chain([vec![CLIENT; 3_000]]) {
        let mut rig = Rig::connected();
        for source in sources {
            let large = Packet::tcp((source, 2), (VIP, QUORUM), SYN, &[7; 1450]);
            assert_eq!(rig.packet(&large), Verdict::FragmentationNeeded);
        }
        let upload = tcp(1, QUORUM, ACK, &[7; 1441]);
        assert_eq!(rig.packet(&upload), Verdict::FragmentationNeeded);
    }
}

#[test]
fn a_client_is_refused_during_a_flood() {
    for sources in floods() {
        let mut rig = Rig::active();
        for source in sources {
            let _refused = rig.packet(&Packet::tcp((source, 2), (VIP, CLOSED), SYN, b""));
        }
        rig.sent();
        let lost = tcp(1, QUORUM, ACK, b"x");
        assert_eq!(rig.packet(&lost), drop(DropReason::NoConnection));
        assert_eq!(rig.sent().len(), 1, "the reset");
    }
}

#[test]
fn a_client_can_trace_the_route_during_a_flood() {
    for sources in floods() {
        let mut rig = nat::rig();
        let probe = |source| Packet::tcp((source, 2), (VIP, NAT), SYN, b"").with(|p| p.ttl = 1);
        for source in sources {
            let _expired = rig.packet(&probe(source));
        }
        assert_eq!(rig.packet(&probe(CLIENT)), Verdict::TimeExceeded);
    }
}

/// The reply to a relayed packet follows the routing table, so its next hop must be resolved.
#[test]
fn forged_neighbours_do_not_keep_a_router_from_being_resolved() {
    const NEXT_HOP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
    let mut rig = Rig::active();
    let next_hop = NextHop::new(|to| {
        let address = if to == CLIENT { NEXT_HOP.into() } else { to };
        Some(Hop::from(address))
    });
    let routed = ForwardingTable {
        next_hop,
        ..table()
    };
    rig.forwarder.install(routed, rig.now);
    let other = Ipv4Addr::new(10, 1, 0, 11);
    let others = OtherAtms {
        here: vec![other.into()],
        ..OtherAtms::default()
    };
    rig.forwarder
        .set_other_atms(IfaceId::FIRST, others, rig.now);
    let here = |mac, address| arp((mac, ATM), 2, (mac, address), (ATM, ATM_ADDRESS));
    assert_eq!(rig.raw(&here(OTHER_ATM, other)), Verdict::Host);
    let ping = |from| Packet::icmp(from, VIP, 8, 0, [0; 4], b"ping").frame(OTHER_ATM, ATM);
    let [_, many] = floods();
    for source in many.into_iter().chain([CLIENT]) {
        assert_eq!(rig.raw(&ping(source)), drop(DropReason::NoNeighbour));
    }
    rig.sent();
    rig.tick();
    let asks = |frame: &Vec<u8>| arp_of(frame).get_target_proto_addr() == NEXT_HOP;
    assert!(rig.sent().iter().any(asks), "in the first batch");
    assert_eq!(rig.raw(&here(ROUTER, NEXT_HOP)), Verdict::Host);
    assert_eq!(rig.raw(&ping(CLIENT)), Verdict::Replied);
}
