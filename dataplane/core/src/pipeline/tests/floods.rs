//! Tests that a flood does not starve other clients of resources.

use super::*;

const CLOSED: u16 = 9;

/// Returns the source addresses for two floods: one from a single address, and one from many.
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

#[test]
fn a_burst_may_wait_for_the_log_but_a_flood_queues_few_records() {
    let mut table = table();
    table.services[1].replication = Replication::Quorum;
    let mut rig = Rig::with(table, 10_000, 100_000);
    rig.resolve_neighbours();
    rig.activate();
    for (first, expected) in [(1, 4096), (10_000, 256), (20_000, 256)] {
        let held =
            (first..first + 5000).filter(|port| rig.tcp(*port, QUORUM, SYN) == Verdict::Held);
        assert_eq!(held.count(), expected);
        assert_eq!(rig.tcp(first, ASYNC, SYN), Verdict::Held, "another service");
        rig.record();
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_flood_fills_log_is_detected() {
    assert_found(&[(
        model::planted::Bug::FloodFillsLog,
        a_burst_may_wait_for_the_log_but_a_flood_queues_few_records,
    )]);
}
