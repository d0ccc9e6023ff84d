use dataplane_wire::Malformed;
use dataplane_wire::udp::*;

#[test]
fn ports_and_lengths() {
    let datagram = [0x9c, 0x40, 0, 53, 0, 9, 0, 0, 1];
    let ports = Udp {
        source_port: 40000,
        destination_port: 53,
    };
    assert_eq!(Udp::parse(&datagram, true), Ok(ports));
    assert_eq!(Udp::parse(&datagram[..7], true), Err(Malformed::Truncated));
    assert_eq!(
        Udp::parse(&datagram[..8], true),
        Err(Malformed::TotalLength)
    );
    assert_eq!(Udp::parse(&datagram[..8], false), Ok(ports));
    let mut short = datagram;
    short[5] = 7;
    assert_eq!(Udp::parse(&short, true), Err(Malformed::TotalLength));
}
