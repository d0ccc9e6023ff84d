use std::net::Ipv4Addr;

use dataplane_wire::arp::*;
use dataplane_wire::{MacAddr, Malformed};

const PACKET: Arp = Arp {
    operation: Operation::Reply,
    sender_mac: MacAddr([2, 0, 0, 0, 0, 1]),
    sender: Ipv4Addr::new(10, 1, 0, 1),
    target_mac: MacAddr([2, 0, 0, 0, 0, 2]),
    target: Ipv4Addr::new(10, 1, 0, 2),
};

#[test]
fn what_is_written_is_read() {
    assert_eq!(
        Arp::parse(&PACKET.frame(MacAddr::BROADCAST)[14..]),
        Ok(PACKET)
    );
}

#[test]
fn a_broadcast_or_zero_sender_is_malformed() {
    for sender_mac in [MacAddr::BROADCAST, MacAddr::ZERO] {
        let frame = Arp {
            sender_mac,
            ..PACKET
        }
        .frame(MacAddr::BROADCAST);
        assert_eq!(Arp::parse(&frame[14..]), Err(Malformed::Arp));
    }
}

#[test]
fn every_bit_of_types_and_lengths_counts() {
    for bit in 0..6 * 8 {
        let mut frame = PACKET.frame(MacAddr::BROADCAST);
        frame[14 + bit / 8] ^= 1 << (bit % 8);
        assert_eq!(Arp::parse(&frame[14..]), Err(Malformed::Arp), "bit {bit}");
    }
}
