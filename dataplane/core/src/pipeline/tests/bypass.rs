//! Tests which frames bypass the forwarder in the kernel. In every test, `oracle.rs` checks that
//! the forwarder does not need them.

use super::ipv6::{ATM6, CLIENT6, DIRECT6, VIP6};
use super::*;

const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);
const SSH: u16 = 2222;

impl Rig {
    fn bypasses(&mut self, frame: &[u8]) -> bool {
        let bypasses = self.oracle.bypasses(&self.forwarder, frame, self.now);
        let _compared = self.raw(frame);
        bypasses
    }
}

fn syn(from: Ipv4Addr, to: Ipv4Addr) -> Packet {
    Packet::tcp((from, 1), (to, SSH), SYN, b"")
}

#[test]
fn only_whole_packets_of_the_host_bypass_the_forwarder() {
    if !KernelOracle::is_there() {
        return;
    }
    let mut rig = Rig::active6();
    let udp = || Packet::udp((CLIENT, 1), (ATM_ADDRESS, 53), b"a query!");
    let raw = |to, protocol| Packet::new(CLIENT, to, protocol, vec![0; 32]);
    let routed = Ipv4Addr::new(172, 17, 0, 2);
    let ping = Packet::icmp(CLIENT, ATM_ADDRESS, 8, 0, [0; 4], b"ping");
    let tunnel = syn(CLIENT, VIP).in_tunnel(SERVERS[0], ATM_ADDRESS, 1);
    for (what, packet, bypasses) in [
        ("TCP", syn(CLIENT, ATM_ADDRESS), true),
        ("UDP", udp(), true),
        ("a container", syn(CLIENT, routed), true),
        ("from a direct server", syn(SERVERS[1], ATM_ADDRESS), true),
        ("from a NAT server", syn(SERVERS[2], ATM_ADDRESS), false),
        ("a VIP", syn(CLIENT, VIP), false),
        (
            "a first fragment",
            udp().with(|p| p.fragment = 0x2000),
            false,
        ),
        ("a last fragment", udp().with(|p| p.fragment = 3), false),
        ("IPsec", raw(ATM_ADDRESS, 50), true),
        ("IPsec to a VIP", raw(VIP, 50), false),
        ("VRRP", raw(Ipv4Addr::new(224, 0, 0, 18), 112), true),
        ("ICMP", ping, false),
        ("a tunnel", tunnel, false),
    ] {
        assert_eq!(rig.bypasses(&packet.frame(ROUTER, ATM)), bypasses, "{what}");
    }
    let to = |address| Packet6::tcp((CLIENT6, 1), (address, DIRECT6), SYN, b"");
    assert!(rig.bypasses(&to(ATM6).frame(ROUTER, ATM)));
    assert!(!rig.bypasses(&to(VIP6).frame(ROUTER, ATM)));
    let fragment = Packet6::new(CLIENT6, ATM6, 44, vec![6; 32]);
    assert!(!rig.bypasses(&fragment.frame(ROUTER, ATM)));
}

#[test]
fn a_floating_address_is_bypassed_only_under_the_lease_and_without_services() {
    if !KernelOracle::is_there() {
        return;
    }
    let mut rig = Rig::backup();
    let [plain, mixed] = [FLOATING, VIP].map(|to| syn(CLIENT, to).frame(ROUTER, ATM));
    assert!(rig.bypasses(&plain), "not the cluster's address yet");
    let mut with_floating = table();
    with_floating.vips.push(FLOATING.into());
    with_floating.floating = with_floating.vips.clone();
    rig.install(with_floating);
    assert!(!rig.bypasses(&plain), "a backup relays it");
    rig.lease(1, at(1000));
    assert!(rig.bypasses(&plain));
    assert!(!rig.bypasses(&mixed));
    let ipsec = Packet::new(CLIENT, FLOATING, 50, vec![0; 32]);
    assert!(rig.bypasses(&ipsec.frame(ROUTER, ATM)));
    rig.now = at(1000);
    assert!(!rig.bypasses(&plain), "the lease has expired");
    rig.install(table());
    assert!(rig.bypasses(&plain), "no longer the cluster's address");
}
