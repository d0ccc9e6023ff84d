//! Tests of how the traffic of a floating address is divided between the services and the host.

use super::*;

/// A floating address without services. `VIP` is also floating, but has services.
const PLAIN: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);
const OTHER_PORT: u16 = 8404;

fn with_floating(mut rig: Rig) -> Rig {
    let mut table = table();
    table.applied_index = 2;
    table.vips.push(PLAIN.into());
    table.floating = table.vips.clone();
    rig.install(table);
    rig
}

fn too_big(from: u16, to: u16) -> Packet {
    let quoted = Packet::tcp((VIP, from), (CLIENT, to), ACK, b"data").bytes();
    Packet::icmp(
        Ipv4Addr::new(198, 51, 100, 9),
        VIP,
        3,
        4,
        [0, 0, 5, 0],
        &quoted,
    )
}

#[test]
fn the_host_gets_everything_that_is_not_for_a_service() {
    let mut rig = with_floating(Rig::connected());
    rig.sent();
    for packet in [
        tcp(1, OTHER_PORT, SYN, b""),
        Packet::udp((CLIENT, 1), (VIP, ASYNC), b"the port of a TCP service"),
        Packet::new(CLIENT, VIP, 50, vec![0, 0, 0, 80, 0, 0, 0, 1]),
        Packet::icmp(CLIENT, VIP, 8, 0, [0; 4], b"ping"),
        too_big(OTHER_PORT, 1),
        Packet::tcp((CLIENT, 1), (PLAIN, ASYNC), SYN, b""),
        Packet::udp((CLIENT, 1), (PLAIN, 53), b"later").with(|p| p.fragment = 3),
    ] {
        assert_eq!(rig.packet(&packet), Verdict::Host, "{:?}", packet.bytes());
    }
    assert_eq!(rig.sent().len(), 0);
    assert_eq!(rig.tcp(2, ASYNC, SYN), Verdict::Transmit);
    assert_eq!(rig.packet(&too_big(QUORUM, 1)), Verdict::Transmit);
}

#[test]
fn later_fragments_go_the_way_of_the_latest_first_one() {
    let mut rig = with_floating(Rig::active());
    let first = |port| {
        tcp(1, port, SYN, &[0; 12]).with(|p| {
            p.payload.truncate(32);
            p.fragment = 0x2000;
        })
    };
    let later = first(0).with(|p| p.fragment = 4);
    for (port, verdict) in [
        (OTHER_PORT, Verdict::Host),
        (UNREPLICATED, Verdict::Transmit),
        (OTHER_PORT, Verdict::Host),
    ] {
        assert_eq!(rig.packet(&first(port)), verdict, "{port}");
        assert_eq!(rig.packet(&later), verdict, "{port}");
    }
}

#[test]
fn the_engine_announces_a_floating_address_and_the_kernel_replies_for_it() {
    let mut rig = with_floating(Rig::active());
    rig.tick();
    let sent = rig.sent();
    assert!(
        sent.iter()
            .any(|frame| arp_of(frame).get_sender_proto_addr() == PLAIN)
    );
    let link = (ROUTER, MacAddr::BROADCAST);
    let asker = (ROUTER, Ipv4Addr::new(10, 1, 0, 254));
    assert_eq!(
        rig.raw(&arp(link, 1, asker, (MacAddr::ZERO, PLAIN))),
        Verdict::Host
    );
    assert_eq!(rig.sent().len(), 0);
    let claim = arp(link, 1, (ROUTER, PLAIN), (MacAddr::ZERO, PLAIN));
    assert_eq!(rig.raw(&claim), drop(DropReason::ForeignClaim));
}

#[test]
fn a_backup_relays_the_hosts_traffic_too() {
    let mut rig = with_floating(Rig::backup());
    let packet = Packet::tcp((CLIENT, 1), (PLAIN, OTHER_PORT), SYN, b"");
    assert_eq!(rig.packet(&packet), drop(DropReason::NotActive));
    let active = Ipv4Addr::new(10, 1, 0, 11);
    let others = one_other_atm(active, true);
    rig.set_other_atms(others);
    rig.tick();
    let reply = is_at(active, OTHER_ATM);
    assert_eq!(rig.raw(&reply), Verdict::Host);
    assert_eq!(rig.packet(&packet), Verdict::Relayed);
}
