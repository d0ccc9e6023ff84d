//! Tests that all packets to clients follow the routing table and the neighbour table.

use std::net::Ipv6Addr;

use super::ipv6::{CLIENT6, DIRECT6, LINK_LOCAL, SERVER6, SERVER6_MAC, VIP6, table6};
use super::nat::{SERVER, SERVER_MAC};
use super::*;
use crate::testing::{Packet6, neighbour};
use crate::{Event, Hop};

const NEXT_HOP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 253);
const NEXT_HOP6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
const NEAR: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 77);
const NEAR6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x77);
/// The next hop's old and new MAC addresses. Client packets come from [`ROUTER`], so routing is
/// always asymmetric.
const OLD: MacAddr = MacAddr([2, 0, 0, 0, 9, 1]);
const NEW: MacAddr = MacAddr([2, 0, 0, 0, 9, 2]);
const CLOSED: u16 = 9;

/// Each kind of client, with its next hop.
const CLIENTS: [(IpAddr, IpAddr); 4] = [
    (IpAddr::V4(CLIENT), IpAddr::V4(NEXT_HOP)),
    (IpAddr::V6(CLIENT6), IpAddr::V6(NEXT_HOP6)),
    (IpAddr::V4(NEAR), IpAddr::V4(NEAR)),
    (IpAddr::V6(NEAR6), IpAddr::V6(NEAR6)),
];

/// Returns a table with the connected networks 10.0.0.0/8 and 2001:db8::/64.
fn routed(has_default_routes: bool) -> ForwardingTable {
    let mut table = table6();
    table.servers.last_mut().unwrap().method = ForwardingMethod::Nat;
    table.connection_timeout = Duration::from_secs(3600);
    let next_hop = NextHop::new(move |to| {
        let (is_near, router) = match to {
            IpAddr::V4(v4) => (v4.octets()[0] == 10, IpAddr::V4(NEXT_HOP)),
            IpAddr::V6(v6) => (v6.segments()[2] == 0, IpAddr::V6(NEXT_HOP6)),
        };
        let router = has_default_routes.then_some(router);
        is_near.then_some(to).or(router).map(Hop::from)
    });
    let routers = [IpAddr::V4(NEXT_HOP), IpAddr::V6(NEXT_HOP6)].map(Hop::from);
    table.next_hop = next_hop.with_routers(routers.into_iter().filter(|_| has_default_routes));
    table
}

/// Returns an active ATM that has not yet resolved any next hop towards clients.
fn rig(has_default_routes: bool) -> Rig {
    let mut rig = Rig::active6();
    rig.has_proxy_arp = false;
    rig.install(routed(has_default_routes));
    rig
}

fn from_client(client: IpAddr, flags: u8) -> Vec<u8> {
    match client {
        IpAddr::V4(v4) => Packet::tcp((v4, 1), (VIP, NAT), flags, b"").frame(ROUTER, ATM),
        IpAddr::V6(v6) => Packet6::tcp((v6, 1), (VIP6, DIRECT6), flags, b"").frame(ROUTER, ATM),
    }
}

fn reply(client: IpAddr) -> Vec<u8> {
    match client {
        IpAddr::V4(v4) => Packet::tcp((SERVER, NAT), (v4, 1), ACK, b"!").frame(SERVER_MAC, ATM),
        IpAddr::V6(v6) => {
            Packet6::tcp((SERVER6, DIRECT6), (v6, 1), ACK, b"!").frame(SERVER6_MAC, ATM)
        }
    }
}

fn ping(client: IpAddr, from: MacAddr) -> Vec<u8> {
    match client {
        IpAddr::V4(v4) => Packet::icmp(v4, VIP, 8, 0, [0; 4], b"ping").frame(from, ATM),
        IpAddr::V6(v6) => Packet6::icmp(v6, VIP6, 128, 0, [0; 4], b"ping").frame(from, ATM),
    }
}

/// Builds a reply to the ATM's request if `is_solicited`, and an announcement otherwise.
fn advertisement(address: IpAddr, mac: MacAddr, is_solicited: bool) -> Vec<u8> {
    let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    match (address, is_solicited) {
        (IpAddr::V4(v4), true) => is_at(v4, mac),
        (IpAddr::V4(v4), false) => arp((mac, MacAddr::BROADCAST), 1, (mac, v4), (mac, v4)),
        (IpAddr::V6(v6), true) => neighbour((mac, ATM), 136, 0x60, (v6, LINK_LOCAL), v6, Some(mac)),
        (IpAddr::V6(v6), false) => {
            let link = (mac, MacAddr([0x33, 0x33, 0, 0, 0, 1]));
            neighbour(link, 136, 0x20, (v6, all_nodes), v6, Some(mac))
        }
    }
}

/// Returns the target of an ARP request or a neighbour solicitation.
fn target(frame: &[u8]) -> Option<IpAddr> {
    if frame[12..14] == [8, 6] {
        return Some(arp_of(frame).get_target_proto_addr().into());
    }
    let is_nd = frame[12] == 0x86 && frame[20] == 58 && (135..=136).contains(&frame[54]);
    is_nd.then(|| <[u8; 16]>::try_from(&frame[62..78]).unwrap().into())
}

fn destination(frame: &[u8]) -> MacAddr {
    MacAddr(frame[..6].try_into().unwrap())
}

impl Rig {
    /// Returns the destinations of the frames sent since the last call, without ARP and ND.
    fn destinations(&mut self) -> Vec<MacAddr> {
        let sent = self.sent();
        let packets = sent.iter().filter(|frame| target(frame).is_none());
        packets.map(|frame| destination(frame)).collect()
    }

    /// Advances the clock while the servers and the host `address` at `mac` answer neighbour
    /// requests. Returns how many requests that host answered.
    fn sleep_beside(&mut self, address: IpAddr, mac: MacAddr, millis: u32) -> usize {
        let hosts = [
            (address, mac),
            (SERVER.into(), SERVER_MAC),
            (SERVER6.into(), SERVER6_MAC),
        ];
        let mut replies = 0;
        for _ in 0..millis / 100 {
            self.sleep(Duration::from_millis(100));
            for frame in self.sent() {
                let to = destination(&frame);
                for (host, mac) in hosts {
                    if target(&frame) == Some(host) && (to == mac || to.is_group()) {
                        assert_eq!(self.raw(&advertisement(host, mac, true)), Verdict::Host);
                        replies += usize::from(host == address);
                    }
                }
            }
        }
        replies
    }

    /// Establishes a connection, and checks that its replies go to [`OLD`].
    fn connect(&mut self, client: IpAddr, next_hop: IpAddr) {
        assert_eq!(self.raw(&advertisement(next_hop, OLD, true)), Verdict::Host);
        for flags in [SYN, ACK] {
            assert_eq!(self.raw(&from_client(client, flags)), Verdict::Transmit);
        }
        self.sent();
        self.assert_reply_goes_to(client, OLD);
    }

    /// Sends a server's reply. The oracle checks that the kernel would send it to the same place.
    fn assert_reply_goes_to(&mut self, client: IpAddr, mac: MacAddr) {
        assert_eq!(self.raw(&reply(client)), Verdict::Transmit, "{client}");
        assert_eq!(self.destinations(), [mac], "{client}");
        assert_eq!(self.is_offloaded(&reply(client)), KernelOracle::is_there());
    }
}

#[test]
fn replies_to_a_silent_client_follow_an_announcement() {
    for (client, next_hop) in CLIENTS {
        let mut rig = rig(true);
        rig.connect(client, next_hop);
        assert_eq!(rig.raw(&advertisement(next_hop, NEW, false)), Verdict::Host);
        rig.sleep_beside(next_hop, NEW, 500);
        rig.assert_reply_goes_to(client, NEW);
    }
}

/// The connection stays on the fast path for longer than an unused neighbour entry is kept.
#[test]
fn a_next_hop_that_moves_without_an_announcement_is_found_again() {
    for (client, next_hop) in CLIENTS.into_iter().filter(|_| KernelOracle::is_there()) {
        let mut rig = rig(true);
        rig.connect(client, next_hop);
        let (mut requests, mut by_forwarder) = (0, 0);
        for _ in 0..40 {
            requests += rig.sleep_beside(next_hop, OLD, 5000);
            if !rig.is_offloaded(&reply(client)) {
                by_forwarder += 1;
                rig.sent();
                rig.assert_reply_goes_to(client, OLD);
            }
        }
        // Each refresh of the entry, one in 30 s, costs one reply its place in the kernel.
        assert!(requests >= 6 && by_forwarder <= 7, "{client}");
        rig.sent();
        rig.assert_reply_goes_to(client, OLD);
        rig.sleep_beside(next_hop, NEW, 35_000);
        assert!(!rig.is_offloaded(&reply(client)), "{client}");
        assert_eq!(rig.raw(&reply(client)), Verdict::Transmit);
        rig.sleep_beside(next_hop, NEW, 100);
        rig.sent();
        rig.assert_reply_goes_to(client, NEW);
    }
}

#[test]
fn neither_a_forged_packet_nor_a_forged_announcement_draws_the_replies() {
    for (client, next_hop) in CLIENTS {
        let mut rig = rig(true);
        rig.connect(client, next_hop);
        let mut forged = from_client(client, ACK);
        forged[6..12].copy_from_slice(&NEW.0);
        assert_eq!(rig.raw(&forged), Verdict::Transmit);
        assert_eq!(rig.raw(&advertisement(next_hop, NEW, false)), Verdict::Host);
        rig.sleep_beside(next_hop, OLD, 1_000);
        rig.assert_reply_goes_to(client, OLD);
    }
}

#[test]
fn replies_go_to_a_spare_router_only_while_the_default_router_is_absent() {
    let (mut rig, mut table) = (rig(true), routed(true));
    let [client, router, spare] = [CLIENT, NEXT_HOP, [10, 1, 0, 252].into()].map(IpAddr::V4);
    let next_hop = table.next_hop.with_routers([router, spare].map(Hop::from));
    table.next_hop = next_hop.with_spares([(router.into(), spare)]);
    rig.install(table);
    rig.connect(client, router);
    rig.sleep_beside(spare, NEW, 1_000);
    rig.assert_reply_goes_to(client, OLD);
    rig.sleep_beside(spare, NEW, 35_000);
    rig.assert_reply_goes_to(client, NEW);
    rig.sleep_beside(router, OLD, 2_000);
    rig.assert_reply_goes_to(client, OLD);
}

#[test]
fn a_changed_route_moves_the_replies() {
    let (mut rig, other) = (rig(true), IpAddr::from([10, 1, 0, 252]));
    rig.connect(CLIENT.into(), NEXT_HOP.into());
    let mut table = routed(true);
    table.next_hop = NextHop::new(move |_| Some(other.into())).with_routers([other.into()]);
    rig.install(table);
    assert_eq!(rig.sleep_beside(other, NEW, 100), 1);
    rig.assert_reply_goes_to(CLIENT.into(), NEW);
}

#[test]
fn the_atms_own_replies_follow_the_routes() {
    let mut rig = rig(true);
    rig.connect(CLIENT.into(), NEXT_HOP.into());
    for (packet, verdict) in [
        (
            Packet::icmp(CLIENT, VIP, 8, 0, [0; 4], b"ping"),
            Verdict::Replied,
        ),
        (tcp(2, CLOSED, SYN, b""), drop(DropReason::NoService)),
        (
            Packet::udp((CLIENT, 2), (VIP, CLOSED), b"?"),
            drop(DropReason::NoService),
        ),
        (
            tcp(2, QUORUM, SYN, &[7; 1450]),
            Verdict::FragmentationNeeded,
        ),
        (
            tcp(2, NAT, SYN, b"").with(|p| p.ttl = 1),
            Verdict::TimeExceeded,
        ),
    ] {
        assert_eq!(rig.packet(&packet), verdict);
        assert_eq!(rig.destinations(), [OLD], "{packet:?}");
    }
}

#[test]
fn a_backup_resolves_the_routers_so_that_a_failover_loses_no_reply() {
    let mut rig = Rig::backup();
    rig.install(routed(true));
    assert_eq!(rig.sleep_beside(NEXT_HOP.into(), OLD, 100), 1);
    rig.commit_open(key(1, 5), 2);
    rig.lease(1, at(3_600_000));
    assert_eq!(rig.raw(&reply(CLIENT.into())), Verdict::Transmit);
    assert_eq!(rig.destinations(), [OLD]);
}

#[test]
fn frames_wait_for_their_next_hop() {
    for (client, next_hop) in CLIENTS {
        let mut rig = rig(true);
        assert_eq!(rig.raw(&from_client(client, SYN)), Verdict::Transmit);
        rig.sent();
        assert_eq!(rig.raw(&reply(client)), Verdict::Transmit);
        assert_eq!(rig.raw(&ping(client, ROUTER)), Verdict::Replied);
        assert_eq!(rig.destinations(), []);
        assert_ne!(rig.sleep_beside(next_hop, OLD, 100), 0);
        assert_eq!(rig.destinations(), [OLD, OLD], "{client}");
    }
}

#[test]
fn waiting_frames_are_bounded_and_need_the_lease_of_their_epoch() {
    type Change = fn(&mut Rig);
    let changes: [(Change, u64); 4] = [
        (|_| {}, 0),
        (|rig| rig.sleep(Duration::from_millis(400)), 1_000),
        (|rig| rig.lease(1, rig.now), 1_000),
        (|rig| rig.lease(2, at(3_600_000)), 1_000),
    ];
    for (client, next_hop) in CLIENTS {
        for (change, discarded_min) in changes {
            let mut rig = rig(true);
            for _ in 0..1_000 {
                assert_eq!(rig.raw(&ping(client, ROUTER)), Verdict::Replied);
            }
            change(&mut rig);
            assert_eq!(rig.raw(&advertisement(next_hop, OLD, true)), Verdict::Host);
            let discarded = rig.counters().event(Event::UnresolvedDiscarded);
            assert!(discarded >= discarded_min.max(600), "{client}: {discarded}");
            assert_eq!(discarded < 1_000, discarded_min == 0);
            assert_eq!(rig.destinations().len() as u64, 1_000 - discarded);
        }
    }
}

#[test]
fn an_unused_client_is_forgotten() {
    let mut rig = rig(true);
    assert_eq!(rig.raw(&ping(NEAR.into(), OLD)), Verdict::Replied);
    rig.sleep_beside(NEAR.into(), OLD, 100_000);
    assert_eq!(rig.sleep_beside(NEAR.into(), OLD, 100_000), 0);
    assert_eq!(rig.raw(&ping(NEAR.into(), OLD)), Verdict::Replied);
    assert_eq!(rig.destinations(), []);
}

/// Returns a different on-link address of the same family for each number.
fn forged(like: IpAddr, number: u16) -> IpAddr {
    match like {
        IpAddr::V4(_) => Ipv4Addr::from_bits(0x0a02_0000 + u32::from(number)).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 2, number).into(),
    }
}

#[test]
fn forged_on_link_sources_lock_nobody_out() {
    for (client, next_hop) in CLIENTS {
        let mut rig = rig(true);
        rig.connect(client, next_hop);
        for number in 0..5_000 {
            let _replied_or_not = rig.raw(&ping(forged(client, number), ROUTER));
        }
        assert_eq!(rig.sent().len(), 10, "requests to the sender of the flood");
        rig.assert_reply_goes_to(client, OLD);

        let new = forged(client, 60_000);
        assert_eq!(rig.raw(&ping(new, NEW)), drop(DropReason::NoNeighbour));
        let sent = rig.sent();
        let requests = sent.iter().map(|frame| (destination(frame), target(frame)));
        assert_eq!(requests.collect::<Vec<_>>(), [(NEW, Some(new))]);
        assert_eq!(rig.raw(&advertisement(new, NEW, true)), Verdict::Host);
        assert_eq!(rig.raw(&ping(new, NEW)), Verdict::Replied);
        assert_eq!(rig.destinations(), [NEW]);

        rig.sleep(Duration::from_secs(1));
        assert!(
            rig.sent().len() < 800,
            "three requests for each pending entry"
        );
        assert_eq!(rig.raw(&ping(forged(client, 0), ROUTER)), Verdict::Replied);
    }
}

#[test]
fn forged_arp_replaces_no_client_that_is_in_use() {
    let (mut rig, client) = (rig(true), IpAddr::from(NEAR));
    rig.connect(client, client);
    for number in 0..10_000 {
        let claim = advertisement(forged(client, number), NEW, true);
        assert_eq!(rig.raw(&claim), Verdict::Host);
    }
    let neighbours = &rig
        .forwarder
        .pipeline
        .routing
        .ifaces
        .get(IfaceId::FIRST)
        .neighbours;
    let kept = (0..10_000).filter(|number| neighbours.has(forged(client, *number)));
    assert_eq!(kept.count(), 4_095);
    rig.assert_reply_goes_to(client, OLD);
}

#[test]
fn without_a_route_nat_replies_are_dropped_and_own_replies_go_back() {
    let (mut rig, client) = (rig(false), IpAddr::from(CLIENT));
    for (service, server) in [(5, 2), (1, 0)] {
        rig.commit_open(key(1, service), server);
        assert_eq!(rig.counters().event(Event::ClientUnroutable), 1, "only NAT");
    }
    assert_eq!(rig.raw(&reply(client)), drop(DropReason::NoRoute));
    assert_eq!(rig.raw(&ping(client, ROUTER)), Verdict::Replied);
    assert_eq!(rig.destinations(), [ROUTER]);
}

/// The client may be a container, or a socket bound to another of the host's addresses.
#[test]
fn replies_to_a_client_on_this_host_stay_here() {
    let (mut rig, client) = (rig(true), IpAddr::from(CLIENT));
    assert_eq!(
        rig.raw(&tcp(1, NAT, SYN, b"").frame(ATM, ATM)),
        Verdict::Transmit
    );
    assert_eq!(rig.raw(&from_client(client, ACK)), Verdict::Transmit);
    rig.sent();
    assert_eq!(rig.raw(&reply(client)), Verdict::Transmit);
    assert_eq!(rig.raw(&ping(client, ATM)), Verdict::Replied);
    assert_eq!(rig.destinations(), [ATM, ATM]);
}

#[test]
fn a_link_local_sender_is_resolved_on_its_link() {
    let mut rig = rig(true);
    let client = IpAddr::from(Ipv6Addr::new(0xfe80, 0, 1, 0, 0, 0, 0, 7));
    assert_eq!(rig.raw(&ping(client, NEW)), Verdict::Replied);
    assert_ne!(rig.sleep_beside(client, NEW, 100), 0);
    assert_eq!(rig.destinations(), [NEW]);
}
