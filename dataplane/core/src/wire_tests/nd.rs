use std::net::Ipv6Addr;

use dataplane_wire::ipv6::Ipv6;
use dataplane_wire::nd::*;
use dataplane_wire::{MacAddr, Malformed};

const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);

fn address(text: &str) -> Ipv6Addr {
    text.parse().unwrap()
}

fn read(frame: &[u8]) -> Result<Neighbour, Malformed> {
    assert!(is_message(&frame[14..]));
    Neighbour::parse(&Ipv6::parse(&frame[14..]).unwrap())
}

#[test]
fn what_is_written_is_read() {
    let (ours, vip) = (address("fe80::1"), address("2001:db8::1:2:3"));
    let frame = solicitation(MAC, ours, vip, None);
    assert_eq!(frame[..6], [0x33, 0x33, 0xff, 2, 0, 3]);
    let asked = Neighbour {
        kind: Kind::Solicitation,
        source: ours,
        target: vip,
        link: Some(MAC),
    };
    assert_eq!(read(&frame), Ok(asked));
    let to = MacAddr([2, 0, 0, 0, 0, 9]);
    assert_eq!(solicitation(MAC, ours, vip, Some(to))[..6], to.0);
    for (to, router, flags) in [
        (None, false, 0x20),
        (Some((to, ours)), false, 0x60),
        (None, true, 0xa0),
        (Some((to, ours)), true, 0xe0),
    ] {
        let frame = advertisement(MAC, vip, router, to);
        let expected = Neighbour {
            kind: Kind::Advertisement,
            source: vip,
            ..asked
        };
        assert_eq!(read(&frame), Ok(expected));
        assert_eq!(frame[58], flags);
    }
}

#[test]
fn the_example_of_rfc_4291() {
    assert_eq!(
        solicited_node(address("4037::01:800:200e:8c6c")),
        address("ff02::1:ff0e:8c6c")
    );
}

#[test]
fn what_rfc_4861_forbids_is_malformed() {
    let sound = solicitation(MAC, address("fe80::1"), address("2001:db8::1"), None);
    let reseal = |change: &dyn Fn(&mut [u8])| {
        let mut frame = sound;
        change(&mut frame);
        frame[56..58].fill(0);
        let packet = Ipv6::parse(&frame[14..]).unwrap();
        let sum = packet.pseudo_header(32).bytes(packet.payload()).finish();
        frame[56..58].copy_from_slice(&sum.to_be_bytes());
        read(&frame)
    };
    assert!(reseal(&|_| {}).is_ok());
    let bad = Err(Malformed::NeighbourDiscovery);
    assert_eq!(reseal(&|frame| frame[21] = 254), bad, "hop limit");
    assert_eq!(reseal(&|frame| frame[55] = 1), bad, "code");
    assert_eq!(reseal(&|frame| frame[62] = 0xff), bad, "target");
    assert_eq!(reseal(&|frame| frame[79] = 0), bad, "option of no length");
    assert_eq!(reseal(&|frame| frame[79] = 2), bad, "option past the end");
    assert_eq!(reseal(&|frame| frame[80] = 3), bad, "group as address");
    assert_eq!(
        reseal(&|frame| frame[22..38].fill(0)),
        bad,
        "an address from nobody"
    );
    let mut damaged = sound;
    damaged[60] ^= 1;
    assert_eq!(read(&damaged), Err(Malformed::Checksum));
}
