use dataplane_wire::Malformed;
use dataplane_wire::ipv6::*;

fn packet(next_header: u8, payload: &[u8]) -> Vec<u8> {
    let header = Ipv6Header {
        traffic_class: 0xb8,
        payload_len: u16::try_from(payload.len()).unwrap(),
        next_header,
        hop_limit: 64,
        source: "2001:db8::1".parse().unwrap(),
        destination: "2001:db8::2".parse().unwrap(),
    };
    [&header.bytes()[..], payload].concat()
}

#[test]
fn what_is_written_is_read() {
    let mut bytes = packet(17, &[1, 2, 3]);
    bytes.resize(60, 0xee);
    let packet = Ipv6::parse(&bytes).unwrap();
    assert_eq!(
        (packet.header().len(), packet.payload()),
        (40, &[1, 2, 3][..])
    );
    assert_eq!(
        (
            packet.protocol(),
            packet.traffic_class(),
            packet.hop_limit()
        ),
        (17, 0xb8, 64)
    );
    assert_eq!(packet.source().to_string(), "2001:db8::1");
    assert_eq!(packet.destination().to_string(), "2001:db8::2");
    assert_eq!(packet.fragment(), None);
}

#[test]
fn extension_headers_are_walked() {
    let chain = [
        &[60, 0, 1, 4, 0, 0, 0, 0][..],                      // hop by hop
        &[44, 1, 1, 12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], // destination options, 16 bytes
        &[6, 0, 0, 1, 0xde, 0xad, 0xbe, 0xef],               // first fragment
        &[9; 20],
    ]
    .concat();
    let bytes = packet(HOP_BY_HOP, &chain);
    let packet = Ipv6::parse(&bytes).unwrap();
    assert_eq!((packet.protocol(), packet.payload()), (6, &[9; 20][..]));
    let fragment = packet.fragment().unwrap();
    assert_eq!(
        (fragment.offset, fragment.more, fragment.identification),
        (0, true, 0xdead_beef)
    );
}

#[test]
fn a_later_fragment_has_no_headers_inside() {
    let bytes = packet(FRAGMENT, &[60, 0, 0, 9, 0, 0, 0, 1, 255, 255]);
    let packet = Ipv6::parse(&bytes).unwrap();
    assert_eq!((packet.protocol(), packet.payload()), (60, &[255, 255][..]));
    assert_eq!(packet.fragment().map(|f| f.offset), Some(8));
}

#[test]
fn an_atomic_fragment_is_whole_and_a_source_route_is_seen() {
    let bytes = packet(FRAGMENT, &[17, 0, 0, 0, 0, 0, 0, 1, 1]);
    assert_eq!(Ipv6::parse(&bytes).unwrap().fragment(), None);
    let bytes = packet(ROUTING, &[17, 0, 0, 1, 0, 0, 0, 0, 1]);
    assert!(Ipv6::parse(&bytes).unwrap().is_source_routed());
}

#[test]
fn each_fault_has_its_own_error() {
    let lie = |bytes: &[u8]| Ipv6::parse(bytes).unwrap_err();
    let sound = packet(17, &[1, 2, 3]);
    assert_eq!(lie(&sound[..39]), Malformed::Truncated);
    assert_eq!(lie(&sound[..42]), Malformed::TotalLength);
    assert_eq!(lie(&packet(17, &[])), Malformed::TotalLength);
    let mut version = sound;
    version[0] = 0x45;
    assert_eq!(lie(&version), Malformed::Version);
    assert_eq!(lie(&packet(HOP_BY_HOP, &[6; 7])), Malformed::Truncated);
    assert_eq!(
        lie(&packet(HOP_BY_HOP, &[6, 1, 0, 0, 0, 0, 0, 0])),
        Malformed::Truncated
    );
    let endless = [0, 0, 0, 0, 0, 0, 0, 0].repeat(40);
    assert_eq!(lie(&packet(HOP_BY_HOP, &endless)), Malformed::HeaderLength);
    let twice = [
        &[44, 0, 0, 1, 0, 0, 0, 1][..],
        &[6, 0, 0, 1, 0, 0, 0, 1],
        &[0; 20],
    ]
    .concat();
    assert_eq!(lie(&packet(FRAGMENT, &twice)), Malformed::HeaderLength);
}

#[test]
fn no_bytes_panic() {
    fuzzing::bytes!(|bytes: &[u8]| {
        if let Ok(packet) = Ipv6::parse(bytes) {
            assert!(packet.header().len() >= HEADER_LEN);
            assert_eq!(
                packet.header().len() + packet.payload().len(),
                packet.bytes().len()
            );
            assert!(packet.bytes().len() <= bytes.len());
            let _ = (packet.fragment(), packet.pseudo_header(0), packet.source());
        }
    });
}
