//! Black-box tests of the forwarder: frames go in, and verdicts and frames come out.

mod allowed;
mod arp;
mod blind;
mod blocked;
mod bypass;
mod capacity;
mod capture;
mod checker;
mod cluster;
mod connections;
mod counters;
mod counts;
mod fast_path;
mod firewall;
mod floating;
mod floods;
mod foreign_clusters;
mod fragments;
mod fuzz;
mod hashing;
mod icmp;
mod ifaces;
mod invalidation;
mod ipv6;
mod lease;
mod limits;
mod local_delivery;
mod log;
mod nat;
mod nat_ports;
mod oracle;
mod outbound;
mod outliers;
mod own_hosts;
mod owners;
mod packets;
mod path_mtu;
mod phases;
mod probes;
mod properties;
mod records;
mod refusals;
mod relay;
mod resets;
mod reuse;
mod rewriting;
mod routed;
mod routes;
mod slow_start;
mod sticky;
mod switchover;
mod tie_breaker;
mod translation;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use conf::{ForwardingMethod, Ports, Protocol, Replication, Scheduler};
use model::Instant;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ids::{Epoch, ServerId, VirtualServiceId};
use model::notes::Notebook;
use pnet_packet::arp::{ArpOperations, ArpPacket};
use pnet_packet::ipv4::Ipv4Packet;

use crate::testing::{ACK, Packet, Packet6, SYN, arp, confirm_notes, real_server, virtual_service};
use crate::{
    Counters, DropReason, Forwarder, ForwardingTable, Frame, HashSeed, IfaceId, Interface, Lease,
    Limits, MacAddr, NextHop, Offload, OtherAtms, RealServer, Replacement, Verdict, VirtualService,
};
use capture::Capture;
use oracle::KernelOracle;

const ATM: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xa]);
const ROUTER: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xc]);
const OTHER_ATM: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xb]);
const SERVER_MACS: [MacAddr; 3] = [
    MacAddr([2, 0, 0, 0, 1, 1]),
    MacAddr([2, 0, 0, 0, 1, 2]),
    MacAddr([2, 0, 0, 0, 1, 3]),
];

const ATM_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 10);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
const SERVERS: [Ipv4Addr; 3] = [
    Ipv4Addr::new(10, 1, 0, 1),
    Ipv4Addr::new(10, 1, 0, 2),
    Ipv4Addr::new(10, 1, 0, 3),
];

/// The ports of the virtual services, named after each service's distinguishing setting.
const QUORUM: u16 = 25;
const ASYNC: u16 = 80;
const UNREPLICATED: u16 = 143;
const DIRECT: u16 = 110;
const NAT: u16 = 22;
const EMPTY: u16 = 23;
const UDP: u16 = 5300;

const SEED: HashSeed = HashSeed::new(1);
const MTU: u16 = 1500;
const SCHEDULERS: [Scheduler; 4] = [
    Scheduler::Wrr,
    Scheduler::Wlc,
    Scheduler::Maglev,
    Scheduler::Sh,
];
const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);

fn at(ms: u64) -> Instant {
    Instant::BOOT + Duration::from_secs(1000) + Duration::from_millis(ms)
}

fn interface() -> Interface {
    Interface {
        mac: ATM,
        address: Some(ATM_ADDRESS),
        prefix_len: 24,
        address6: None,
        link_local: None,
        mtu: MTU,
    }
}

/// Returns a table with one server per service, so that forwarding is predictable. Most services
/// use server 0 through a tunnel.
fn table() -> ForwardingTable {
    let service = |id, port, replication, share: &[(u16, u16)]| VirtualService {
        replication,
        ..virtual_service(id, VIP, Protocol::Tcp, port, share)
    };
    ForwardingTable {
        applied_index: 1,
        vips: vec![VIP.into()],
        services: vec![
            service(1, QUORUM, Replication::Quorum, &[(0, 1)]),
            service(2, ASYNC, Replication::Async, &[(0, 1)]),
            service(3, UNREPLICATED, Replication::None, &[(0, 1)]),
            service(4, DIRECT, Replication::None, &[(1, 1)]),
            service(5, NAT, Replication::None, &[(2, 1)]),
            service(6, EMPTY, Replication::Quorum, &[(0, 0)]),
        ],
        servers: vec![
            real_server(0, SERVERS[0], ForwardingMethod::Tunnel),
            real_server(1, SERVERS[1], ForwardingMethod::Direct),
            real_server(2, SERVERS[2], ForwardingMethod::Nat),
        ],
        connections_max: 100,
        connection_timeout: TIMEOUT,
        send_arp_delay: Duration::from_secs(20),
        ..ForwardingTable::default()
    }
}

/// Returns the key of a connection from `CLIENT` to one of the test services.
fn key(port: u16, service: u16) -> ConnectionKey {
    let vip_port = match service {
        1..=6 => [QUORUM, ASYNC, UNREPLICATED, DIRECT, NAT, EMPTY][usize::from(service) - 1],
        50 | 53 => UDP,
        70 => nat::FULL,
        unknown => panic!("service {unknown}"),
    };
    ConnectionKey {
        client: CLIENT.into(),
        port,
        service: VirtualServiceId(service),
        vip_port,
    }
}

/// Builds a TCP packet from the client to a port of the VIP.
fn tcp(from: u16, to: u16, flags: u8, data: &[u8]) -> Packet {
    Packet::tcp((CLIENT, from), (VIP, to), flags, data)
}

/// Builds a broadcast ARP request for `target` from the host with `mac` and `address`.
fn who_has(target: Ipv4Addr, mac: MacAddr, address: Ipv4Addr) -> Vec<u8> {
    let link = (mac, MacAddr::BROADCAST);
    arp(link, 1, (mac, address), (MacAddr::ZERO, target))
}

/// Builds an ARP reply to the ATM.
fn is_at(address: Ipv4Addr, mac: MacAddr) -> Vec<u8> {
    arp((mac, ATM), 2, (mac, address), (ATM, ATM_ADDRESS))
}

fn one_other_atm(address: Ipv4Addr, is_active: bool) -> OtherAtms {
    OtherAtms {
        here: vec![address.into()],
        active: is_active.then_some(address.into()),
        ..OtherAtms::default()
    }
}

/// A forwarder with its recorded output and a simulated clock.
struct Rig {
    forwarder: Forwarder,
    out: Capture,
    oracle: KernelOracle,
    now: Instant,
    /// Set if on-link clients are resolved to the router without any ARP frames.
    has_proxy_arp: bool,
}

impl Rig {
    /// Returns a rig with this table, no lease and no resolved neighbours.
    fn with(table: ForwardingTable, pending_max: usize, connections_max: usize) -> Self {
        let table = ForwardingTable {
            connections_max,
            ..table
        };
        let mut rig = Self {
            forwarder: Forwarder::new(interface(), Limits { pending_max }, &SEED),
            out: Capture::default(),
            oracle: KernelOracle::default(),
            now: at(0),
            has_proxy_arp: true,
        };
        rig.install(table);
        rig
    }

    /// Returns a rig without servers, so that only connections set timers.
    fn without_servers(connections_max: usize) -> Self {
        let table = ForwardingTable {
            servers: vec![],
            ..table()
        };
        Self::with(table, 1, connections_max)
    }

    /// Returns a rig with the standard table, all neighbours resolved, and no lease.
    fn backup() -> Self {
        let mut rig = Self::with(table(), 10, 100);
        rig.tick();
        rig.resolve_neighbours();
        rig.refill_arp_budget();
        rig.out.frames.clear();
        rig
    }

    /// Returns a rig that holds the lease of epoch 1 for an hour and has finished announcing.
    fn active() -> Self {
        let mut rig = Self::backup();
        rig.activate();
        rig.out.frames.clear();
        rig
    }

    /// Returns an active ATM with an established connection from client port 1.
    fn connected() -> Self {
        let mut rig = Self::active();
        rig.established(1);
        rig
    }

    fn lease(&mut self, epoch: u64, until: Instant) {
        self.forwarder.set_lease(
            Some(Lease {
                epoch: Epoch(epoch),
                until,
            }),
            self.now,
            &mut self.out,
        );
    }

    /// Grants the lease of epoch 1 for an hour, and lets the announcements pass.
    fn activate(&mut self) {
        self.lease(1, at(3_600_000));
        for ms in [20, 100, 500] {
            self.now = at(ms);
            self.refill_arp_budget();
            self.tick();
        }
        self.refill_arp_budget();
    }

    fn refill_arp_budget(&mut self) {
        for (_, nic) in self.forwarder.pipeline.routing.ifaces.iter_mut() {
            nic.budget = Default::default();
        }
    }

    fn revoke_lease(&mut self) {
        self.forwarder.set_lease(None, self.now, &mut self.out);
    }

    fn install(&mut self, table: ForwardingTable) {
        self.forwarder.install(table, self.now);
    }

    fn set_other_atms(&mut self, others: OtherAtms) {
        self.forwarder
            .set_other_atms(IfaceId::FIRST, others, self.now);
    }

    fn interface(&mut self) -> &mut Interface {
        let ifaces = &mut self.forwarder.pipeline.routing.ifaces;
        &mut ifaces.get_mut(IfaceId::FIRST).interface
    }

    fn tick(&mut self) {
        self.forwarder.handle_timeout(self.now, &mut self.out);
    }

    /// Advances the clock, and runs the forwarder's timers whenever they are due.
    fn sleep(&mut self, duration: Duration) {
        let end = self.now + duration;
        let mut calls = 0;
        while let Some(due) = self.forwarder.poll_timeout().filter(|&due| due <= end) {
            self.now = self.now.max(due);
            self.tick();
            calls += 1;
            assert!(
                calls < 10_000,
                "poll_timeout asks without end for {due:?} at {:?}",
                self.now
            );
        }
        self.now = end;
    }

    /// Sends an ARP reply from every server.
    fn resolve_neighbours(&mut self) {
        for (mac, address) in SERVER_MACS.into_iter().zip(SERVERS) {
            assert_eq!(self.raw(&is_at(address, mac)), Verdict::Host);
        }
    }

    fn frame(&mut self, bytes: &[u8], offload: Offload, waited: Duration) -> Verdict {
        self.frame_by(IfaceId::FIRST, bytes, offload, waited)
    }

    fn frame_by(
        &mut self,
        iface: IfaceId,
        bytes: &[u8],
        offload: Offload,
        waited: Duration,
    ) -> Verdict {
        if self.has_proxy_arp {
            self.introduce_clients(bytes);
        }
        let before = self.oracle.run(&mut self.forwarder, iface, bytes, self.now);
        let sent = self.out.frames.len();
        let bypasses = self.oracle.bypasses(&self.forwarder, bytes, self.now);
        let frame = Frame {
            bytes: &mut bytes.to_vec(),
            offload,
        };
        let verdict = self
            .forwarder
            .receive(iface, frame, waited, self.now, &mut self.out);
        if bypasses {
            let outcome = (verdict, self.out.frames.len());
            assert_eq!(outcome, (Verdict::Host, sent), "{bytes:02x?} is withheld");
        }
        // A BPF test run supports neither offloads nor stale frames.
        if offload == Offload::default() && verdict != drop(DropReason::Stale) {
            let mut after = self.oracle.run(&mut self.forwarder, iface, bytes, self.now);
            // The frame may have changed the state so that the same one would now be forwarded.
            if !self.oracle.reports.is_empty() && verdict != Verdict::Transmit {
                after.clear();
            }
            for of_kernel in before.into_iter().chain(after) {
                assert_eq!(
                    verdict,
                    Verdict::Transmit,
                    "the kernel forwards {bytes:02x?}"
                );
                oracle::compare(bytes, of_kernel, &self.out.frames[sent..]);
            }
        }
        verdict
    }

    /// Resolves `CLIENT` and the sender of an IP packet to the router's MAC address, if they are
    /// on-link. This simulates proxy ARP (RFC 1027), so that only routing tests need ARP frames.
    fn introduce_clients(&mut self, frame: &[u8]) {
        use dataplane_wire::ethernet::{self, Ethernet};
        use dataplane_wire::{ipv4, ipv6};

        let sender = Ethernet::parse(frame).and_then(|(link, packet)| match link.ethertype {
            ethernet::IPV4 => ipv4::source(packet).map(IpAddr::V4),
            ethernet::IPV6 => ipv6::source(packet).map(IpAddr::V6),
            _ => None,
        });
        let routing = &mut self.forwarder.pipeline.routing;
        for client in sender.into_iter().chain([CLIENT.into()]) {
            if routing.table.is_on_link(client, IfaceId::FIRST) {
                let neighbours = &mut routing.ifaces.get_mut(IfaceId::FIRST).neighbours;
                neighbours.add_client(client, ROUTER, self.now);
            }
        }
    }

    fn raw(&mut self, bytes: &[u8]) -> Verdict {
        self.raw_with(bytes, Offload::default())
    }

    fn raw_with(&mut self, bytes: &[u8], offload: Offload) -> Verdict {
        self.frame(bytes, offload, Duration::ZERO)
    }

    fn packet_with(&mut self, packet: &Packet, offload: Offload) -> Verdict {
        self.raw_with(&packet.frame(ROUTER, ATM), offload)
    }

    /// Passes a packet to the forwarder, in a frame from the client's router.
    fn packet(&mut self, packet: &Packet) -> Verdict {
        self.raw(&packet.frame(ROUTER, ATM))
    }

    fn packet6(&mut self, packet: &Packet6) -> Verdict {
        self.raw(&packet.frame(ROUTER, ATM))
    }

    /// Passes the forwarder a segment without data, from the client to a port of the VIP.
    fn tcp(&mut self, from: u16, to: u16, flags: u8) -> Verdict {
        self.packet(&tcp(from, to, flags, b""))
    }

    fn commit_open(&mut self, key: ConnectionKey, server: u16) {
        self.commit(&[ConnectionChange::Open(key, ServerId(server).into())]);
    }

    fn commit(&mut self, changes: &[ConnectionChange]) {
        self.forwarder.commit(changes, self.now, &mut self.out);
    }

    fn replace(&mut self, mut with: Replacement) {
        while !self.forwarder.replace_some(&mut with, self.now) {}
    }

    /// Commits all requested sync records, and returns the connections that were closed.
    fn record(&mut self) -> Vec<ConnectionKey> {
        let opened = std::mem::take(&mut self.out.opened).into_iter();
        let opened: Vec<_> = opened
            .map(|(key, binding)| ConnectionChange::Open(key, binding))
            .collect();
        self.commit(&opened);
        let ended = std::mem::take(&mut self.out.closed);
        let changes: Vec<_> = ended.iter().copied().map(ConnectionChange::Close).collect();
        self.commit(&changes);
        ended
    }

    /// Has a lone voter confirm all notes, and answer each collection.
    fn exchange_notes(&mut self, notebook: &mut Notebook) {
        self.sleep(Duration::ZERO);
        while confirm_notes(&mut self.forwarder, notebook, self.now, &mut self.out) {
            self.sleep(Duration::ZERO);
        }
    }

    /// Opens a connection to the quorum service, and completes its handshake.
    fn established(&mut self, port: u16) {
        assert_eq!(self.tcp(port, QUORUM, SYN), Verdict::Held);
        self.commit_open(key(port, 1), 0);
        assert_eq!(self.tcp(port, QUORUM, ACK), Verdict::Transmit);
        self.out.frames.clear();
        self.out.opened.clear();
    }

    /// Returns the frames sent since the last call.
    fn sent(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.out.frames)
    }

    /// Returns the outer IPv4 destinations of the frames sent since the last call.
    fn sent_to(&mut self) -> Vec<Ipv4Addr> {
        let sent = self.sent().into_iter();
        sent.map(|it| ipv4_of(&it).get_destination()).collect()
    }

    /// Returns the server of each requested open record.
    fn opened_servers(&self) -> Vec<u16> {
        let opened = self.out.opened.iter();
        opened.map(|(_, binding)| binding.server.0).collect()
    }

    fn connections_and_pending(&self) -> (usize, usize) {
        (self.forwarder.connections(), self.forwarder.pending())
    }

    fn counters(&self) -> &Counters {
        self.forwarder.counters()
    }
}

/// Returns the expected tunnel frame to server 0. The outer identification is copied from `like`.
fn tunnelled(packet: &Packet, like: &[u8]) -> Vec<u8> {
    let id = ipv4_of(like).get_identification();
    packet
        .in_tunnel(ATM_ADDRESS, SERVERS[0], id)
        .frame(ATM, SERVER_MACS[0])
}

fn ipv4_of(frame: &[u8]) -> Ipv4Packet<'_> {
    Ipv4Packet::new(&frame[14..]).unwrap()
}

fn arp_of(frame: &[u8]) -> ArpPacket<'_> {
    ArpPacket::new(&frame[14..]).unwrap()
}

fn drop(reason: DropReason) -> Verdict {
    Verdict::Drop(reason)
}

/// Asserts that each test fails with its planted bug.
#[cfg(feature = "planted")]
fn assert_found(cases: &[(model::planted::Bug, fn())]) {
    for &(bug, test) in cases {
        let _planted = model::planted::on_this_thread(bug);
        assert!(std::panic::catch_unwind(test).is_err(), "{bug:?}");
    }
}
