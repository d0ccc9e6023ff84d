//! The engine ignores frames of other VLANs, and accepts a tag that only carries a priority.

use conf::ForwardingMethod;
use dataplane::OffloadMode;
use dataplane_core::{DropReason, Verdict};
use pnet::packet::ethernet::{EtherTypes, MutableEthernetPacket};
use pnet::packet::vlan::{ClassOfService, MutableVlanPacket};
use pnet::util::MacAddr;

use super::traffic::{ATM_MAC, capture, forwarded, open_channel, stream_packet};
use super::{PORTS, Router, start_lab};

#[test]
fn both_ports_count_and_ignore_frames_of_another_vlan() {
    // Test with and without the fast path, because it replaces the pnet port's socket filter.
    let modes = PORTS.map(|port| [(port, OffloadMode::Off), (port, OffloadMode::Auto)]);
    for (port, mode) in modes.concat() {
        let Some(lab) = start_lab() else { return };
        let at_server = capture(&lab, "serv1");
        let router = lab.on("atm1", || {
            Router::start_here(port, ForwardingMethod::Direct, mode)
        });
        router.commit_stream();
        router.grant(1);
        let (mut sender, _) = open_channel(&lab, "client");
        // Send a different number of each kind of frame, so that the totals tell the kinds apart.
        for (tag, count) in [(Some((9, 0)), 7), (Some((0, 5)), 20), (None, 30)] {
            for _ in 0..count {
                sender.send_to(&frame(tag), None).unwrap().unwrap();
            }
        }
        let mut arrived = 0;
        router.wait_for(&format!("the frames on {port}, {mode:?}"), || {
            arrived += forwarded(&at_server).len();
            let snapshot = router.snapshot();
            // On a busy machine, accepted frames may wait in the socket so long that they are
            // dropped as stale.
            let stale = snapshot.verdicts.verdict(Verdict::Drop(DropReason::Stale));
            snapshot.ifaces[0].missed.other_vlan == 7 && arrived as u64 + stale == 20 + 30
        });
    }
}

/// Builds a frame from the client to the ATM. The tag is a VLAN identifier and a priority.
pub(super) fn frame(tag: Option<(u16, u8)>) -> Vec<u8> {
    let mut header = vec![0; if tag.is_some() { 18 } else { 14 }];
    let mut ethernet = MutableEthernetPacket::new(&mut header).unwrap();
    ethernet.set_destination(ATM_MAC);
    ethernet.set_source(MacAddr(2, 0, 10, 1, 0, 200));
    ethernet.set_ethertype(tag.map_or(EtherTypes::Ipv4, |_| EtherTypes::Vlan));
    if let Some((identifier, priority)) = tag {
        let mut vlan = MutableVlanPacket::new(&mut header[14..]).unwrap();
        vlan.set_vlan_identifier(identifier);
        vlan.set_priority_code_point(ClassOfService(priority));
        vlan.set_ethertype(EtherTypes::Ipv4);
    }
    [header, stream_packet()].concat()
}
