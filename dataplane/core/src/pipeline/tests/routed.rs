//! Tests of VIPs that are announced by BGP (ADR-0035).

use super::*;

const ASKER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 254);

fn with_routed(routed: &[Ipv4Addr], rig: &mut Rig) {
    let mut table = table();
    table.applied_index = 2;
    table.routed = routed.iter().copied().map(IpAddr::V4).collect();
    rig.install(table);
}

/// Waits for pending announcements, and counts the ARP packets that claim the VIP.
pub(super) fn claims(rig: &mut Rig) -> usize {
    rig.sleep(Duration::from_millis(600));
    let sent = rig.sent().into_iter();
    sent.filter(|frame| frame[12..14] == [8, 6] && frame[28..32] == VIP.octets())
        .count()
}

/// <https://github.com/kube-vip/kube-vip/issues/1563>
#[test]
fn a_routed_vip_is_forwarded_but_never_claimed_or_defended() {
    let mut rig = Rig::active();
    rig.sent();
    with_routed(&[VIP], &mut rig);
    // Another site may use the same address, so its claim is not a conflict.
    for sender in [ASKER, VIP] {
        let to_all = (ROUTER, MacAddr::BROADCAST);
        let frame = arp(to_all, 1, (ROUTER, sender), (MacAddr::ZERO, VIP));
        assert_eq!(rig.raw(&frame), Verdict::Host, "{sender}");
    }
    assert_eq!(rig.tcp(2, ASYNC, SYN), Verdict::Transmit);
    assert_eq!(claims(&mut rig), 0);
    with_routed(&[], &mut rig);
    assert_ne!(claims(&mut rig), 0, "it is announced by ARP again");
}
