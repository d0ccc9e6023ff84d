//! Tests of the passive checks.

use super::*;
use crate::Event;

const OPTIONS: [&str; 6] = [
    "scheduler=wrr",
    "scheduler=wlc",
    "scheduler=maglev",
    "scheduler=sh",
    "sticky",
    "replication=none",
];

/// An active ATM with one service, and clients with distinct addresses.
struct Site {
    rig: Rig,
    table: ForwardingTable,
    ids: Vec<ServerId>,
    /// The servers whose replies do not reach the clients.
    broken: Vec<ServerId>,
    clients: u32,
}

impl Site {
    fn new(options: &str, method: &str, count: usize) -> Self {
        let each = |line: &dyn Fn(usize) -> String| (1..=count).map(line).collect::<String>();
        let servers = each(&|n| format!("Server s{n} 10.1.0.{n} {method}\n"));
        let added = each(&|n| format!("AddServer s{n} web/1\n"));
        let config = format!(
            "NAT\nGateway 10.1.0.99\nEndNAT\n\
             Services\nService web tcp:25 none {options}\nEndServices\n\
             Servers\n{servers}EndServers\nServerPool P\n{added}EndServerPool\n\
             AtmPool ATMs\nAddAtm 10.1.0.10\nEndAtmPool\n\
             VirtualHost 10.1.0.100\nAddAtmPool ATMs\nAddServerPool P\nEndVirtualHost\n"
        );
        let table = sticky::compiled(&config, 2).1;
        let ids = table.servers.iter().map(|server| server.id).collect();
        let mut rig = Rig::active();
        rig.install(table.clone());
        Self {
            rig,
            table,
            ids,
            broken: Vec::new(),
            clients: 0,
        }
    }

    fn new_client(&mut self) -> (Ipv4Addr, u16) {
        self.clients += 1;
        (Ipv4Addr::from_bits(0xc612_0000 + self.clients), 1)
    }

    /// Sends a segment, commits its records, and returns its server.
    fn send(&mut self, from: (Ipv4Addr, u16), flags: u8) -> ServerId {
        let verdict = self.rig.packet(&Packet::tcp(from, (VIP, 25), flags, b""));
        assert!(
            matches!(verdict, Verdict::Held | Verdict::Transmit),
            "{verdict:?}"
        );
        let server = self.rig.forwarder.labels().server.unwrap();
        // When a connection moves, the old server's close record precedes the new server's open
        // record.
        let closed = std::mem::take(&mut self.rig.out.closed).into_iter();
        let closed: Vec<_> = closed.map(ConnectionChange::Close).collect();
        self.rig.commit(&closed);
        self.rig.record();
        server
    }

    fn pass(&mut self, time: Duration) {
        self.rig.now = self.rig.now + time;
        self.rig.resolve_neighbours();
    }

    /// Connects a new client, which retransmits its SYN once. Returns the server that received the
    /// first SYN.
    fn connect(&mut self) -> ServerId {
        let client = self.new_client();
        let first = self.send(client, SYN);
        let mut server = first;
        if self.broken.contains(&server) {
            self.pass(SECOND);
            server = self.send(client, SYN);
        }
        self.pass(Duration::from_millis(1));
        if !self.broken.contains(&server) {
            assert_eq!(self.send(client, ACK), server);
        }
        first
    }

    /// Connects 60 clients, and returns how many were first sent to `server`.
    fn count(&mut self, server: ServerId) -> usize {
        (0..60).filter(|_| self.connect() == server).count()
    }

    /// Returns each outlier, and whether it is kept in rotation.
    fn outliers(&self) -> Vec<(ServerId, bool)> {
        let outliers = self.rig.forwarder.outliers(self.rig.now).into_iter();
        outliers.map(|it| (it.server, it.is_kept)).collect()
    }

    /// Breaks the first server, and connects clients until it is ejected.
    fn eject_first(&mut self) -> ServerId {
        self.broken = vec![self.ids[0]];
        for _ in 0..1_000 {
            self.connect();
            if !self.outliers().is_empty() {
                break;
            }
        }
        assert_eq!(self.outliers(), [(self.ids[0], false)]);
        self.ids[0]
    }
}

#[test]
fn a_server_without_a_way_back_is_ejected_and_returns_when_it_works() {
    for method in ["tunnel", "direct", "nat"] {
        for options in OPTIONS {
            let mut site = Site::new(options, method, 2);
            let first = site.eject_first();
            assert_eq!(site.count(first), 0, "{method} {options}");
            site.broken.clear();
            site.pass(10 * SECOND);
            assert!(site.count(first) > 15, "{method} {options}");
            assert_eq!(site.outliers(), []);
        }
    }
}

/// Compare envoyproxy/envoy#18950 and #40697, in which later ejections came late or never.
#[test]
fn a_server_that_still_fails_is_ejected_for_longer_after_one_client() {
    let mut site = Site::new("", "tunnel", 2);
    let first = site.eject_first();
    for seconds in [10, 20, 40, 80, 160, 300, 300, 300] {
        site.pass((seconds - 1) * SECOND);
        assert_eq!(site.count(first), 0, "{seconds}");
        site.pass(SECOND);
        assert_eq!(site.count(first), 1, "{seconds}");
        assert_eq!(site.outliers(), [(first, false)]);
    }
}

/// Real clients reach only the other server, so no handshake proves the flooded one healthy.
#[test]
fn a_flood_that_is_aimed_at_one_server_and_repeats_its_syns_ejects_nothing() {
    for options in [
        "scheduler=sh",
        "scheduler=maglev",
        "sticky",
        "scheduler=wrr",
    ] {
        let mut site = Site::new(options, "tunnel", 2);
        let mut flood = Vec::new();
        for _ in 0..10 {
            for _ in 0..40 {
                let client = site.new_client();
                if site.send(client, SYN) == site.ids[0] {
                    flood.push(client);
                } else {
                    site.send(client, ACK);
                }
            }
            site.pass(SECOND);
            for client in &flood {
                site.send(*client, SYN);
            }
            assert_eq!(site.outliers(), [], "{options}");
        }
        let moved = site.rig.counters().event(Event::ConnectionMoved);
        assert!((1..=4 * 64).contains(&moved), "{options}: {moved}");
        assert!(site.count(site.ids[0]) > 15, "{options}");
    }
}

#[test]
fn a_known_sticky_client_is_moved_only_after_half_a_minute() {
    let mut site = Site::new("sticky", "tunnel", 2);
    let (victim, _) = site.new_client();
    let own = site.send((victim, 1), SYN);
    site.send((victim, 1), ACK);
    let other = site.new_client().0;
    for port in 2..35 {
        assert_ne!(site.send((other, port), SYN), own);
        site.send((other, port), ACK);
        site.send((victim, port), SYN);
        site.pass(SECOND);
        assert_eq!(site.send((victim, port), SYN) == own, port < 34, "{port}");
    }
}

#[test]
fn an_outage_of_all_servers_moves_and_ejects_nothing() {
    let mut site = Site::new("", "tunnel", 2);
    site.broken = site.ids.clone();
    assert_eq!(site.count(site.ids[0]), 30);
    // These clients are still waiting when the outage ends.
    let waiting: Vec<_> = (0..10).map(|_| site.new_client()).collect();
    for client in &waiting {
        site.send(*client, SYN);
    }
    site.pass(SECOND);
    for client in waiting {
        site.send(client, SYN);
        site.send(client, ACK);
    }
    assert_eq!(site.rig.counters().event(Event::ConnectionMoved), 0);
    assert_eq!(site.outliers(), []);
}

#[test]
fn at_most_half_of_the_servers_are_ejected() {
    let mut site = Site::new("", "tunnel", 3);
    site.broken = site.ids[..2].to_vec();
    site.count(site.ids[0]);
    let outliers = site.outliers();
    assert_eq!(outliers.len(), 2);
    assert!(outliers.iter().any(|(_, is_kept)| *is_kept), "{outliers:?}");
}

#[test]
fn an_ejected_server_returns_at_once_if_it_is_the_last() {
    let mut site = Site::new("", "tunnel", 2);
    let first = site.eject_first();
    site.rig.install(site.table.clone());
    assert_eq!(site.count(first), 0, "a new table alone changes nothing");
    site.table.services[0].share.retain(|(id, _)| *id == first);
    site.rig.install(site.table.clone());
    assert_eq!(site.outliers(), [(first, true)]);
    assert_eq!(site.count(first), 60);
}

#[test]
fn an_established_connection_keeps_its_ejected_server() {
    let mut site = Site::new("", "tunnel", 2);
    let client = site.new_client();
    let server = site.send(client, SYN);
    site.send(client, ACK);
    assert_eq!(site.eject_first(), server);
    for flags in [SYN, ACK] {
        assert_eq!(site.send(client, flags), server);
    }
}

#[test]
fn observe_none_turns_it_off() {
    let mut site = Site::new("observe=none", "tunnel", 2);
    site.broken = vec![site.ids[0]];
    assert_eq!(site.count(site.ids[0]), 30);
    assert_eq!(site.outliers(), []);
}
