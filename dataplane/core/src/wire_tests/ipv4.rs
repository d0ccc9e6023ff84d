use std::net::Ipv4Addr;

use dataplane_wire::Malformed;
use dataplane_wire::ipv4::*;

fn packet() -> Vec<u8> {
    let header = Ipv4Header {
        tos: 0,
        total_len: 24,
        identification: 7,
        dont_fragment: true,
        ttl: 64,
        protocol: TCP,
        source: Ipv4Addr::new(192, 0, 2, 1),
        destination: Ipv4Addr::new(192, 0, 2, 2),
    };
    let mut bytes = header.bytes().to_vec();
    bytes.extend([1, 2, 3, 4]);
    bytes
}

#[test]
fn what_is_written_is_read() {
    let bytes = packet();
    let packet = Ipv4::parse(&bytes).unwrap();
    assert_eq!(
        (packet.header().len(), packet.payload()),
        (20, &[1, 2, 3, 4][..])
    );
    assert_eq!((packet.protocol(), packet.identification()), (TCP, 7));
    assert!(packet.dont_fragment() && !packet.is_fragment());
    assert_eq!(packet.source(), Ipv4Addr::new(192, 0, 2, 1));
    assert_eq!(packet.destination(), Ipv4Addr::new(192, 0, 2, 2));
}

#[test]
fn padding_after_the_packet_is_not_part_of_it() {
    let mut bytes = packet();
    bytes.resize(46, 0xee);
    assert_eq!(Ipv4::parse(&bytes).unwrap().bytes().len(), 24);
}

#[test]
fn each_fault_has_its_own_error() {
    let lie = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = packet();
        change(&mut bytes);
        Ipv4::parse(&bytes).unwrap_err()
    };
    assert_eq!(lie(&|bytes| bytes.truncate(19)), Malformed::Truncated);
    assert_eq!(lie(&|bytes| bytes[0] = 0x65), Malformed::Version);
    assert_eq!(lie(&|bytes| bytes[0] = 0x44), Malformed::HeaderLength);
    assert_eq!(lie(&|bytes| bytes[0] = 0x4f), Malformed::TotalLength);
    assert_eq!(lie(&|bytes| bytes[3] = 19), Malformed::TotalLength);
    assert_eq!(lie(&|bytes| bytes[3] = 25), Malformed::TotalLength);
    assert_eq!(lie(&|bytes| bytes[10] ^= 1), Malformed::Checksum);
}

#[test]
fn no_bytes_panic() {
    fuzzing::bytes!(|bytes: &[u8]| {
        if let Ok(packet) = Ipv4::parse(bytes) {
            assert!(packet.header().len() >= MIN_HEADER_LEN);
            assert_eq!(
                packet.header().len() + packet.payload().len(),
                packet.bytes().len()
            );
            assert!(packet.bytes().len() <= bytes.len());
            let _ = (packet.tos(), packet.is_fragment(), packet.pseudo_header(0));
        }
    });
}
