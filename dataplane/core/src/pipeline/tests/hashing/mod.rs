//! Tests of connections that go to their hashed server without waiting for a record (ADR-0032).

mod by_client;
mod commits;
mod failovers;
mod first_packets;
mod handover;
mod in_kernel;
mod stalls;
mod unknown;
mod unsynced;

use model::hashing::{HashedServer, Hashing};

use super::blind::numbered;
use super::*;
use crate::Event;
use crate::scheduler::LookupTables;
use crate::testing::{FIN, RST};

/// The TCP service, at the port `QUORUM`, and the UDP service.
const STREAMS: VirtualServiceId = VirtualServiceId(1);
const DATAGRAMS: VirtualServiceId = VirtualServiceId(50);
/// The sequence number of every client's SYN.
const INITIAL: u32 = u32::MAX;
/// Two server sets. Server 2 is behind NAT.
const ALL: &[u16] = &[0, 1, 2];
const FEWER: &[u16] = &[1, 2];
const TCP_SILENCE: Duration = Duration::from_mins(124);

fn set(servers: &[u16]) -> model::SharedList<HashedServer> {
    let hashed_server = |id: &u16| HashedServer {
        server: ServerId(*id),
        weight: 1,
        is_hashable: true,
        rule: Default::default(),
    };
    servers.iter().map(hashed_server).collect()
}

fn server_sets(current: &[u16], next: &[u16], version: u32) -> Hashing {
    Hashing {
        current: set(current),
        next: set(next),
        version,
        is_hashed: true,
        ..Hashing::default()
    }
}

fn with_unsynced(hashing: Hashing) -> Hashing {
    Hashing {
        has_unsynced: true,
        ..hashing
    }
}

/// Returns a table whose two services have these server sets, and use the servers of the `next`
/// set.
fn table_with(scheduler: Scheduler, hashing: &Hashing) -> ForwardingTable {
    let mut table = table();
    let all: model::SharedList<ServerId> = ALL.iter().copied().map(ServerId).collect();
    let streams = VirtualService {
        scheduler,
        share: hashing.next.iter().map(|it| (it.server, 1)).collect(),
        offering: all.clone(),
        serving: all,
        hashing: hashing.clone(),
        ..table.services[0].clone()
    };
    let datagrams = VirtualService {
        id: DATAGRAMS,
        protocol: Protocol::Udp,
        ports: Ports::from(UDP),
        ..streams.clone()
    };
    table.services = vec![streams, datagrams];
    table.connections_max = 10_000;
    table
}

/// Returns the client ports whose hashed servers in `ALL` and in `FEWER` are these two servers.
fn ports(in_all: u16, in_fewer: u16) -> impl Iterator<Item = u16> {
    let mut tables = LookupTables::default();
    tables.set_addresses((0..).map(ServerId).zip(SERVERS.map(|it| (it.into(), None))));
    let [all, fewer] = [ALL, FEWER].map(|servers| {
        let share: Vec<_> = servers.iter().map(|id| (ServerId(*id), 1)).collect();
        tables.get(&share)
    });
    (1..u16::MAX).filter(move |port| {
        all.server_of(CLIENT.into(), *port) == Some(ServerId(in_all))
            && fewer.server_of(CLIENT.into(), *port) == Some(ServerId(in_fewer))
    })
}

/// Returns the first client port with these hashed servers in `ALL` and in `FEWER`.
fn port(in_all: u16, in_fewer: u16) -> u16 {
    ports(in_all, in_fewer).next().unwrap()
}

/// Builds a client's segment whose sequence number is `offset` beyond that of its SYN.
fn segment(port: u16, flags: u8, offset: u32) -> Packet {
    numbered(
        tcp(port, QUORUM, flags, b""),
        4,
        INITIAL.wrapping_add(offset),
    )
}

fn datagram(port: u16) -> Packet {
    Packet::udp((CLIENT, port), (VIP, UDP), b"query")
}

impl Rig {
    /// Returns an ATM that has just become active with this table.
    fn serving(table: ForwardingTable) -> Self {
        let mut rig = Self::backup();
        rig.install(table);
        rig.take_over(1);
        rig
    }

    /// Returns an active ATM whose services always schedule by hash.
    fn hashing(hashing: &Hashing) -> Self {
        Self::serving(table_with(Scheduler::Maglev, hashing))
    }

    fn take_over(&mut self, epoch: u64) {
        self.lease(epoch, at(u64::MAX / 4_000_000));
    }

    fn change(&mut self, hashing: &Hashing) {
        self.install(table_with(Scheduler::Maglev, hashing));
    }

    /// Like `sleep`, but the servers stay resolved.
    fn wait(&mut self, duration: Duration) {
        self.sleep(duration);
        self.resolve_neighbours();
    }

    /// Advances the clock without running the timers in between.
    fn skip(&mut self, duration: Duration) {
        self.now = self.now + duration;
        self.wait(Duration::ZERO);
    }

    /// Returns the server to which a packet is sent at once, if any.
    fn server_of(&mut self, packet: &Packet) -> Option<u16> {
        self.sent();
        (self.packet(packet) == Verdict::Transmit).then(|| self.last_server().unwrap())
    }

    /// Passes a packet to the forwarder, which must send it at once.
    fn forward(&mut self, packet: &Packet) {
        assert_eq!(self.packet(packet), Verdict::Transmit);
    }

    /// Returns the server that received the most recently sent frame, if any.
    fn last_server(&self) -> Option<u16> {
        let frame = self.out.frames.last()?;
        let mut servers = (0..).zip(SERVER_MACS);
        let found = servers.find(|(_, mac)| frame[..6] == mac.0);
        found.map(|(id, _)| id)
    }

    /// Opens a connection, asserts that its SYN is not held, and returns its server.
    fn connect_hashed(&mut self, port: u16) -> u16 {
        self.sent();
        self.forward(&segment(port, SYN, 0));
        let server = self.last_server().unwrap();
        let next = self.server_of(&segment(port, ACK, 1));
        assert_eq!(next, Some(server), "the ACK follows the SYN");
        server
    }

    fn events(&self, event: Event) -> u64 {
        self.counters().event(event)
    }

    /// Returns the versions in the requests to commit the TCP service's hash table since the last
    /// call.
    fn hash_commits(&mut self) -> Vec<u32> {
        let all = std::mem::take(&mut self.out.hash_commits).into_iter();
        all.filter(|it| it.0 == STREAMS).map(|it| it.1).collect()
    }
}
