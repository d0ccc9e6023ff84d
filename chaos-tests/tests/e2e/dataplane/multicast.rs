//! The kernel's membership in the solicited-node multicast groups of IPv6 VIPs.

use std::net::{IpAddr, Ipv6Addr};

use chaos_tests::cluster::eventually;
use dataplane::{GroupError, SolicitedNodes};

use super::{LIMIT, start_lab};
use crate::bare_lab::VIP;

#[test]
fn the_groups_of_ipv6_vips_are_joined_and_left() {
    let Some(lab) = start_lab() else { return };
    let [first, second] = ["2001:db8::aa:100", "2001:db8::bb:200"].map(|it| it.parse().unwrap());
    let is_joined = |group| lab.run("atm1", "ip maddr show dev eth0").contains(group);
    let mut nodes = SolicitedNodes::new("eth0");
    let mut follow = |vips: &[IpAddr]| lab.on("atm1", || nodes.follow(vips).unwrap());
    follow(&[first, second, VIP.into()]);
    // The interface also accepts the groups' MAC addresses (RFC 2464 section 7).
    for group in [
        "ff02::1:ffaa:100",
        "ff02::1:ffbb:200",
        "33:33:ff:aa:01:00",
        "33:33:ff:bb:02:00",
    ] {
        assert!(is_joined(group), "{group}");
    }
    follow(&[second]);
    assert!(!is_joined("ff02::1:ffaa:100"));
    assert!(is_joined("ff02::1:ffbb:200"));

    // A recreated interface has lost its groups.
    lab.run("atm1", "ip link del eth0");
    lab.run("atm1", "ip link add eth0 up type veth");
    assert!(!is_joined("ff02::1:ffbb:200"));
    follow(&[second]);
    assert!(is_joined("ff02::1:ffbb:200"));
    drop(nodes);
    // A process that another test is starting may still hold a copy of the socket.
    eventually("no group", LIMIT, || !is_joined("ff02::1:ffbb:200")).unwrap();
}

#[test]
fn too_many_groups_are_an_error_and_the_first_ones_are_joined() {
    let Some(lab) = start_lab() else { return };
    let vip = |number: u128| Ipv6Addr::from_bits(0x2001_0db8 << 96 | (0xaa_1000 + number)).into();
    let vips: Vec<IpAddr> = (0..4097).map(vip).collect();
    let mut nodes = SolicitedNodes::new("eth0");
    let error = lab.on("atm1", || nodes.follow(&vips).unwrap_err());
    assert!(
        matches!(error, GroupError::TooMany { wanted: 4097 }),
        "{error}"
    );
    let joined = lab.run("atm1", "ip maddr show dev eth0");
    for (number, expected) in [("1000", true), ("1fff", true), ("2000", false)] {
        let group = format!("inet6 ff02::1:ffaa:{number}");
        assert_eq!(joined.contains(&group), expected, "{group}");
    }
}
