//! Tests of which connections a new table takes from the kernel.

use proptest::collection::vec;
use proptest::prelude::*;

use super::nat::{NAT_UDP, nat_table};
use super::*;
use crate::testing::FIN;

const OTHER_CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 8);

/// A test case: its name, a change to [`nat_table`], and the [`flows`] that the kernel must then
/// leave to the forwarder. The others follow the change in the kernel.
type Change = (&'static str, fn(&mut ForwardingTable), &'static [usize]);

const CHANGES: [Change; 18] = [
    ("nothing", |_| {}, &[]),
    (
        "a weight",
        |it| service(it, 1).share = vec![(ServerId(0), 7)].into(),
        &[],
    ),
    (
        "a scheduler",
        |it| service(it, 1).scheduler = Scheduler::Wlc,
        &[],
    ),
    (
        "a TCP server is down",
        |it| service(it, 1).share.clear(),
        &[],
    ),
    (
        "it is reset",
        |it| service(it, 1).reset = vec![ServerId(0)].into(),
        &[0],
    ),
    (
        "a UDP server is down",
        |it| service(it, 71).share.clear(),
        &[5],
    ),
    ("per packet", |it| service(it, 71).per_packet = true, &[5]),
    ("a port", |it| service(it, 2).ports = Ports::from(81), &[1]),
    (
        "no service",
        |it| it.services.retain(|it| it.id.0 != 4),
        &[2],
    ),
    (
        "a method",
        |it| it.servers[0].method = ForwardingMethod::Direct,
        &[],
    ),
    (
        "a server's port",
        |it| it.servers[2].port = Some(8022),
        &[4],
    ),
    (
        "a next hop",
        |it| it.servers[1].next_hop = it.servers[0].next_hop,
        &[],
    ),
    ("a new VIP", |it| it.vips.push([10, 1, 0, 101].into()), &[]),
    (
        "a client is a VIP",
        |it| it.vips.push(OTHER_CLIENT.into()),
        &[2],
    ),
    (
        "a stranger is blocked",
        |it| block(it, "198.51.100.0/24"),
        &[],
    ),
    ("a client is blocked", |it| block(it, "192.0.2.8"), &[2]),
    (
        "the ID of a service without connections is reused",
        |it| service(it, 70).protocol = Protocol::Udp,
        &[],
    ),
    ("routes", |it| it.next_hop = NextHop::new(|_| None), &[4]),
];

fn service(table: &mut ForwardingTable, id: u16) -> &mut VirtualService {
    let mut services = table.services.iter_mut();
    services.find(|service| service.id.0 == id).unwrap()
}

fn block(table: &mut ForwardingTable, network: &str) {
    table.blocked.push(network.parse().unwrap());
}

/// Returns a forwarder with six quiet bindings, and a frame for each.
fn flows() -> (Rig, Vec<Vec<u8>>) {
    let mut rig = nat::rig();
    let mut frames = Vec::new();
    for (client, port) in [
        (CLIENT, QUORUM),
        (CLIENT, ASYNC),
        (OTHER_CLIENT, DIRECT),
        (CLIENT, NAT),
    ] {
        let [first, frame] = [SYN, ACK]
            .map(|flags| Packet::tcp((client, 1), (VIP, port), flags, b"data").frame(ROUTER, ATM));
        rig.offload(&first, &frame);
        frames.push(frame);
    }
    let reply = nat::from_server((CLIENT, 1), NAT, ACK, b"!").frame(nat::SERVER_MAC, ATM);
    assert_eq!(rig.raw(&reply), Verdict::Transmit);
    let datagram = Packet::udp((CLIENT, 1), (VIP, NAT_UDP), b"?").frame(ROUTER, ATM);
    rig.offload(&datagram, &datagram);
    frames.extend([reply, datagram]);
    (rig, frames)
}

fn not_offloaded(rig: &mut Rig, frames: &[Vec<u8>]) -> Vec<usize> {
    let all = 0..frames.len();
    all.filter(|at| !rig.is_offloaded(&frames[*at])).collect()
}

#[test]
fn a_change_invalidates_exactly_the_flows_that_it_concerns() {
    for (what, change, concerned) in CHANGES.iter().filter(|_| KernelOracle::is_there()) {
        let (mut rig, frames) = flows();
        let mut table = nat_table();
        change(&mut table);
        rig.install(table);
        assert_eq!(not_offloaded(&mut rig, &frames), *concerned, "{what}");
        for at in (0..frames.len()).filter(|at| !concerned.contains(at)) {
            assert_eq!(rig.raw(&frames[at]), Verdict::Transmit, "{what}");
        }

        rig.install(nat_table());
        rig.resolve_neighbours();
        for frame in &frames {
            assert_eq!(rig.raw(frame), Verdict::Transmit, "after {what}");
        }
        assert_eq!(not_offloaded(&mut rig, &frames), [0; 0], "after {what}");
        assert_eq!(rig.tcp(1, QUORUM, FIN | ACK), Verdict::Transmit);
        assert_eq!(not_offloaded(&mut rig, &frames), [0], "FIN after {what}");
    }
}

#[test]
fn replies_to_a_client_that_was_a_server_resolve_it_again() {
    if !KernelOracle::is_there() {
        return;
    }
    let mut rig = nat::rig();
    rig.has_proxy_arp = false;
    let (client, mac) = ((SERVERS[1], 1), SERVER_MACS[1]);
    let [first, frame] =
        [SYN, ACK].map(|flags| Packet::tcp(client, (VIP, NAT), flags, b"data").frame(mac, ATM));
    rig.offload(&first, &frame);
    let reply = nat::from_server(client, NAT, ACK, b"!").frame(nat::SERVER_MAC, ATM);
    assert_eq!(rig.raw(&reply), Verdict::Transmit);
    for (removed, is_offloaded) in [(0, true), (1, false)] {
        let mut table = nat_table();
        table.servers.retain(|server| server.id.0 > removed);
        rig.install(table);
        assert_eq!(rig.is_offloaded(&reply), is_offloaded, "server {removed}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn no_series_of_tables_leaves_a_binding_that_differs_from_the_core(
        steps in vec((vec(0..CHANGES.len(), 0..4), vec(0..6_usize, 0..8)), 1..8),
    ) {
        if !KernelOracle::is_there() {
            return Ok(());
        }
        let (mut rig, frames) = flows();
        for (changes, sent) in steps {
            let mut table = nat_table();
            changes.into_iter().for_each(|at| CHANGES[at].1(&mut table));
            rig.install(table);
            rig.resolve_neighbours();
            for at in sent {
                let _compared = rig.raw(&frames[at]);
            }
        }
    }
}
