//! The one-line summary of a frame.

use std::net::{IpAddr, Ipv6Addr};

use dataplane_wire::summary::{Summary, ends};

fn ip(ethertype: [u8; 2], packet: &[u8]) -> String {
    Summary::from_frame(&[&[0xaa; 12][..], &ethertype, packet].concat()).text
}

fn v4_packet(protocol: u8, fragment: u16, data: &[u8]) -> Vec<u8> {
    let [total_high, total_low] = u16::try_from(20 + data.len()).unwrap().to_be_bytes();
    let [high, low] = fragment.to_be_bytes();
    let header = [
        0x45, 0, total_high, total_low, 0, 0, high, low, 64, protocol, 0, 0,
    ];
    [&header[..], &[192, 0, 2, 7, 10, 0, 0, 100], data].concat()
}

fn v6_packet(protocol: u8, data: &[u8]) -> Vec<u8> {
    let length = u8::try_from(data.len()).unwrap();
    let mut packet = vec![0x60, 0, 0, 0, 0, length, protocol, 64];
    packet.extend(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7).octets());
    packet.extend(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x100).octets());
    [&packet[..], data].concat()
}

const SEGMENT: [u8; 22] = [
    0x9c, 0x40, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 0x12, 0, 0, 0, 0, 0, 0, 1, 2,
];

#[test]
fn frames_of_every_kind() {
    const IPV4: [u8; 2] = [8, 0];
    const IPV6: [u8; 2] = [0x86, 0xdd];
    let v4 = |protocol, fragment, data: &[u8]| ip(IPV4, &v4_packet(protocol, fragment, data));
    let v6 = |protocol, data: &[u8]| ip(IPV6, &v6_packet(protocol, data));
    let datagram = [0x9c, 0x40, 0, 53, 0, 11, 0, 0, 1, 2, 3];
    let arp = |operation| {
        [
            &[0, 1, 8, 0, 6, 4, 0, operation][..],
            &[2, 0, 0, 0, 0, 1],
            &[10, 0, 0, 1],
            &[0; 6],
            &[10, 0, 0, 100],
        ]
        .concat()
    };
    let fragment = [&[6, 0, 0, 1, 0, 0, 0, 0][..], &SEGMENT].concat();
    let later = [&[6, 0, 0x05, 0xa8, 0, 0, 0, 0][..], &SEGMENT].concat();
    for (text, expected) in [
        (
            v4(6, 0x4000, &SEGMENT),
            "192.0.2.7:40000 > 10.0.0.100:80 tcp [SYN,ACK] len 2",
        ),
        (
            v6(6, &SEGMENT),
            "[2001:db8::7]:40000 > [2001:db8::100]:80 tcp [SYN,ACK] len 2",
        ),
        (
            v4(17, 0, &datagram),
            "192.0.2.7:40000 > 10.0.0.100:53 udp len 3",
        ),
        (
            v4(1, 0, &[8, 0, 0, 0]),
            "192.0.2.7 > 10.0.0.100 icmp echo-request",
        ),
        (
            v6(58, &[2, 0, 0, 0]),
            "2001:db8::7 > 2001:db8::100 icmp6 packet-too-big",
        ),
        (
            v4(6, 0x2000, &SEGMENT),
            "192.0.2.7:40000 > 10.0.0.100:80 tcp [SYN,ACK] len 2 fragment at 0",
        ),
        (
            v4(6, 185, &SEGMENT),
            "192.0.2.7 > 10.0.0.100 tcp fragment at 1480",
        ),
        (
            v6(44, &fragment),
            "[2001:db8::7]:40000 > [2001:db8::100]:80 tcp [SYN,ACK] len 2 fragment at 0",
        ),
        (
            v6(44, &later),
            "2001:db8::7 > 2001:db8::100 tcp fragment at 1448",
        ),
        (v4(4, 0, &[]), "192.0.2.7 > 10.0.0.100 ipip"),
        (v4(132, 0, &[]), "192.0.2.7 > 10.0.0.100 protocol 132"),
        (
            v4(6, 0, &SEGMENT[..8]),
            "192.0.2.7:40000 > 10.0.0.100:80 tcp cut",
        ),
        (ip([8, 6], &arp(1)), "arp who-has 10.0.0.100 tell 10.0.0.1"),
        (ip([8, 6], &arp(2)), "arp 10.0.0.1 is-at 02:00:00:00:00:01"),
        (
            ip([0x81, 0], &[&[0, 5, 8, 6][..], &arp(1)].concat()),
            "vlan 5 arp who-has 10.0.0.100 tell 10.0.0.1",
        ),
        (
            ip(
                IPV4,
                &v4_packet(6, 0, &[&SEGMENT[..], &[0; 1000]].concat())[..54],
            ),
            "192.0.2.7:40000 > 10.0.0.100:80 tcp [SYN,ACK] len 1002",
        ),
        (ip([0x88, 0xcc], &[]), "ethertype 0x88cc"),
        (Summary::from_frame(&[1; 13]).text, "13 bytes"),
    ] {
        assert_eq!(text, expected);
    }
}

#[test]
fn what_the_line_is_made_of_and_between_whom_it_is() {
    let packet = v4_packet(6, 0x4000, &SEGMENT);
    let tagged = [&[0xaa; 12][..], &[0x81, 0, 0, 5, 8, 0], &packet].concat();
    let summary = Summary::from_frame(&tagged);
    let (client, vip) = (IpAddr::from([192, 0, 2, 7]), IpAddr::from([10, 0, 0, 100]));
    assert_eq!(
        (summary.source, summary.destination, summary.ports),
        (Some(client), Some(vip), Some((40000, 80)))
    );
    assert_eq!(summary.protocol.as_deref(), Some("tcp"));
    assert_eq!(summary.flags.as_deref(), Some("SYN,ACK"));
    assert_eq!(ends(&tagged), Some((client, vip)));

    let (client, vip): (Ipv6Addr, Ipv6Addr) = (
        "2001:db8::7".parse().unwrap(),
        "2001:db8::100".parse().unwrap(),
    );
    let frame = |data: &[u8]| {
        let packet = v6_packet(58, data);
        [&[0xaa; 12][..], &[0x86, 0xdd], &packet].concat()
    };
    let between = |ends: (Ipv6Addr, Ipv6Addr)| Some((ends.0.into(), ends.1.into()));
    assert_eq!(ends(&frame(&[128, 0, 0, 0])), between((client, vip)));
    let target: Ipv6Addr = "2001:db8::200".parse().unwrap();
    let asks = [&[135, 0, 0, 0, 0, 0, 0, 0][..], &target.octets()].concat();
    assert_eq!(ends(&frame(&asks)), between((client, target)));
    assert_eq!(ends(&frame(&asks[..20])), None);
    assert_eq!(ends(&[0x81, 0].repeat(20)), None);
}

#[test]
fn no_bytes_make_it_panic() {
    fuzzing::bytes!(|frame: &[u8]| {
        assert!(!Summary::from_frame(frame).text.is_empty());
        let _any = ends(frame);
        for (ethertype, packet) in [([8, 0], 0x45), ([0x86, 0xdd], 0x60), ([8, 6], 0)] {
            let frame = [&[0; 12][..], &ethertype, &[packet], frame].concat();
            assert!(!Summary::from_frame(&frame).text.is_empty());
        }
    });
}
