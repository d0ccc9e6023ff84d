//! Measures `Forwarder::receive` in nanoseconds per frame, without a port, for each forwarding
//! method and three sizes of the connection table.
//!
//! - hit: a packet of a known connection. Connections are visited in scattered order, so a large
//!   table is not in the cache.
//! - miss: the first packet of a connection, which is scheduled, recorded and sent.
//! - drop: a packet that neither opens a connection nor belongs to one.
//!
//! `cargo bench -p dataplane-core --features testing --bench decide [-- --json FILE] [--way
//! NAME]` prints a table in half a minute. `--way` runs one row alone, which is more exact, because
//! freed memory affects the next row. `-- --instructions` counts instructions instead, and compares
//! them with the baseline (`make test-extra ONLY=instructions`).
#![expect(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a bench measures time, and one that cannot has nothing else to do than to say so and end"
)]

#[path = "decide/instructions.rs"]
mod instructions;

use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::ExitCode;
use std::time::Duration;

use conf::ForwardingMethod::{Direct, Nat, Tunnel};
use conf::{ForwardingMethod, Protocol, Replication};
use dataplane_core::testing::{
    ACK, Packet, Packet6, SYN, arp, neighbour, real_server, virtual_service,
};
use dataplane_core::{
    Forwarder, ForwardingTable, Frame, HashSeed, IfaceId, Interface, Lease, Limits, MacAddr,
    NextHop, Offload, Sink, Verdict, VirtualService,
};
use model::Instant;
use model::connections::{Binding, ConnectionChange, ConnectionKey};
use model::ids::{Epoch, ServerId, VirtualServiceId};

const ATM: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xa]);
const ROUTER: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xc]);
const ATM4: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 10);
const ATM6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0xa);
const VIP4: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
const VIP6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x100);
const PORT: u16 = 80;
const SERVICE: VirtualServiceId = VirtualServiceId(1);
/// The number of servers, which all have the same address family and method.
const SERVERS: u8 = 8;

/// The rows of the table: each client family with each forwarding method.
const SCENARIOS: [Scenario; 8] = [
    scenario("tunnel 4in4", Family::V4, Family::V4, Tunnel),
    scenario("tunnel 4in6", Family::V4, Family::V6, Tunnel),
    scenario("tunnel 6in6", Family::V6, Family::V6, Tunnel),
    scenario("tunnel 6in4", Family::V6, Family::V4, Tunnel),
    scenario("direct 4", Family::V4, Family::V4, Direct),
    scenario("direct 6", Family::V6, Family::V6, Direct),
    scenario("nat 4", Family::V4, Family::V4, Nat),
    scenario("nat 6", Family::V6, Family::V6, Nat),
];
/// The kinds of frames, in the order in which they are measured.
const FRAMES: [&str; 3] = ["hit", "miss", "drop"];
const SIZES: [u32; 3] = [1_000, 100_000, 1_000_000];
/// The number of frames per measurement. A batch stays within the half-open limit, which is a
/// quarter of the smallest table. It also fits in the L2 cache, like the frames of a real port.
const BATCH: u32 = 256;
/// The number of batches is odd, so that the median is one of the samples.
const BATCHES: usize = 401;

#[derive(Clone, Copy)]
enum Family {
    V4,
    V6,
}

struct Scenario {
    name: &'static str,
    /// The address family of the client and the VIP.
    client: Family,
    server: Family,
    method: ForwardingMethod,
}

const fn scenario(
    name: &'static str,
    client: Family,
    server: Family,
    method: ForwardingMethod,
) -> Scenario {
    Scenario {
        name,
        client,
        server,
        method,
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().collect();
    // `cargo test --all-targets` starts benches too, but only `cargo bench` passes `--bench`.
    let has = |option: &str| arguments.iter().any(|argument| argument == option);
    if !has("--bench") {
        return ExitCode::SUCCESS;
    }
    if has("--decide") {
        instructions::decide();
        return ExitCode::SUCCESS;
    }
    if has("--instructions") {
        return instructions::compare(has("--renew"));
    }
    let value_of = |option: &str| {
        let at = arguments.iter().position(|argument| argument == option)?;
        Some(
            arguments
                .get(at + 1)
                .expect("--json takes a file's name, --way a way's"),
        )
    };
    let (json, only) = (value_of("--json"), value_of("--way"));
    assert!(
        only.is_none_or(|only| SCENARIOS.iter().any(|scenario| scenario.name == only)),
        "--way takes one of {:?}",
        SCENARIOS.map(|scenario| scenario.name)
    );
    println!(
        "{:<6}{:<14}{:>12}{:>30}{:>8}",
        "", "", "connections", "ns per frame, median (10..90 %)", "ratio"
    );
    let mut rows = Vec::new();
    let mut first = None;
    for size in SIZES {
        for scenario in SCENARIOS
            .iter()
            .filter(|scenario| only.is_none_or(|only| scenario.name == only))
        {
            for (what, samples) in FRAMES.into_iter().zip(measure(scenario, size)) {
                let [low, median, high] = [0.1, 0.5, 0.9].map(|part| at(&samples, part));
                let ratio = median / *first.get_or_insert(median);
                let shown = format!("{median:.1} ({low:.1}..{high:.1})");
                println!(
                    "{what:<6}{:<14}{size:>12}{shown:>30}{ratio:>8.2}",
                    scenario.name
                );
                rows.push(serde_json::json!({
                    "frame": what, "way": scenario.name, "connections": size, "unit": "ns per frame",
                    "median": median, "p10": low, "p90": high, "ratio": ratio,
                }));
            }
        }
    }
    if let Some(path) = json {
        std::fs::write(path, serde_json::Value::Array(rows).to_string()).unwrap();
    }
    ExitCode::SUCCESS
}

/// Returns the sorted nanoseconds per frame for hits, misses and drops, measured in turn.
fn measure(scenario: &Scenario, size: u32) -> [Vec<f64>; 3] {
    let mut bench = Bench::new(scenario, size, BATCH);
    let mut samples = [const { Vec::new() }; 3];
    for batch in 0..u32::try_from(BATCHES).unwrap() {
        for (samples, sample) in samples.iter_mut().zip(bench.round(batch)) {
            samples.push(sample);
        }
    }
    for samples in &mut samples {
        samples.sort_by(f64::total_cmp);
    }
    samples
}

struct Bench<'a> {
    scenario: &'a Scenario,
    /// The number of established connections.
    size: u32,
    /// The number of frames of each kind per round.
    batch: u32,
    forwarder: Forwarder,
    now: Instant,
    /// The frame buffers are reused, as in a port.
    frames: Vec<Vec<u8>>,
}

impl<'a> Bench<'a> {
    /// Creates an active ATM with `size` established connections.
    fn new(scenario: &'a Scenario, size: u32, batch: u32) -> Self {
        let connections_max = (size + 4 * batch) as usize;
        let interface = Interface {
            mac: ATM,
            address: Some(ATM4),
            prefix_len: 24,
            address6: Some(ATM6),
            link_local: Some(ATM6),
            mtu: 1500,
        };
        let limits = Limits { pending_max: 1 };
        let mut bench = Self {
            scenario,
            size,
            batch,
            forwarder: Forwarder::new(interface, limits, &HashSeed::new(1)),
            now: Instant::BOOT + Duration::from_secs(1000),
            frames: Vec::new(),
        };
        let (now, out) = (bench.now, &mut Null);
        bench
            .forwarder
            .install(table(scenario, connections_max), now);
        bench.forwarder.handle_timeout(now, out);
        for server in 0..SERVERS {
            let _host = bench.receive(&mut server_announcement(scenario.server, server));
        }
        // A backup treats a committed record as an established connection.
        let records: Vec<_> = (0..size)
            .map(|i| {
                let server = ServerId(u16::try_from(i % u32::from(SERVERS)).unwrap());
                ConnectionChange::Open(key(scenario.client, i), Binding::from(server))
            })
            .collect();
        bench.forwarder.commit(&records, now, out);
        assert_eq!(bench.forwarder.connections(), size as usize);
        bench.lead(true);
        while bench.forwarder.poll_timeout().is_some_and(|due| due <= now) {
            bench.forwarder.handle_timeout(now, out);
        }
        // Warm up, because a connection's first packet after a failover does extra work.
        for i in 0..size {
            let first = bench.receive(&mut frame(scenario.client, i, ACK));
            assert_eq!(first, Verdict::Transmit);
        }
        bench
    }

    /// Grants or withdraws the lease. The epoch never changes, so connections keep their state.
    fn lead(&mut self, lead: bool) {
        let lease = lead.then_some(Lease {
            epoch: Epoch(1),
            until: self.now + Duration::from_secs(3600),
        });
        self.forwarder.set_lease(lease, self.now, &mut Null);
    }

    fn receive(&mut self, bytes: &mut [u8]) -> Verdict {
        let frame = Frame {
            bytes,
            offload: Offload::default(),
        };
        self.forwarder
            .receive(IfaceId::FIRST, frame, Duration::ZERO, self.now, &mut Null)
    }

    /// Returns the nanoseconds per frame for one batch each of hits, misses and drops.
    fn round(&mut self, nth: u32) -> [f64; 3] {
        let (size, all) = (self.size, u32::try_from(BATCHES).unwrap() * self.batch);
        let first = nth * self.batch;
        let at = |i| first + i;
        // A step that is coprime to the size visits every connection, each far from the previous
        // one.
        let known = |i| u32::try_from(u64::from(at(i)) * 7_368_787 % u64::from(size)).unwrap();
        let unknown = |i| size + at(i);
        // These clients have never been in the table.
        let new_client = |i| unknown(i) + all;
        let hit = self.batch(known, ACK, Verdict::Transmit);
        let miss = self.batch(unknown, SYN, Verdict::Transmit);
        self.forget(unknown);
        let reason = dataplane_core::DropReason::NoConnection;
        let drop = self.batch(new_client, ACK, Verdict::Drop(reason));
        [hit, miss, drop]
    }

    /// Returns the nanoseconds per frame for a batch with one frame from each connection.
    fn batch(&mut self, connection: impl Fn(u32) -> u32, flags: u8, expected: Verdict) -> f64 {
        let mut frames = std::mem::take(&mut self.frames);
        frames.clear();
        frames.extend((0..self.batch).map(|i| frame(self.scenario.client, connection(i), flags)));
        let start = std::time::Instant::now();
        let as_expected = self.decide_all(&mut frames, expected);
        let elapsed = start.elapsed();
        assert_eq!(
            as_expected, self.batch,
            "{} {expected:?}",
            self.scenario.name
        );
        self.frames = frames;
        elapsed.as_secs_f64() * 1e9 / f64::from(self.batch)
    }

    /// Processes `frames`, and returns how many had the `expected` verdict. This function is never
    /// inlined, so that callgrind can count its instructions.
    #[inline(never)]
    fn decide_all(&mut self, frames: &mut [Vec<u8>], expected: Verdict) -> u32 {
        let mut as_expected = 0;
        for frame in frames {
            as_expected += u32::from(self.receive(frame) == expected);
        }
        as_expected
    }

    /// Removes connections by committing their close records on a backup.
    fn forget(&mut self, connection: impl Fn(u32) -> u32) {
        self.lead(false);
        let ends: Vec<_> = (0..self.batch)
            .map(|i| ConnectionChange::Close(key(self.scenario.client, connection(i))))
            .collect();
        self.forwarder.commit(&ends, self.now, &mut Null);
        self.lead(true);
    }
}

/// A sink that does not copy frames, because that is the port's work.
struct Null;

impl Sink for Null {
    fn transmit(&mut self, _iface: IfaceId, head: &[u8], body: &[u8]) {
        black_box((head, body));
    }

    fn relay(&mut self, _iface: IfaceId, head: &[u8], body: &[u8]) {
        black_box((head, body));
    }

    fn deliver(&mut self, head: &[u8], body: &[u8]) {
        black_box((head, body));
    }

    fn mark_hashed(&mut self, _service: VirtualServiceId) -> bool {
        true
    }

    fn commit_hash_table(&mut self, _service: VirtualServiceId, _version: u32) -> bool {
        true
    }

    fn write(&mut self, _change: ConnectionChange) -> bool {
        true
    }
}

fn table(scenario: &Scenario, connections_max: usize) -> ForwardingTable {
    let vip = match scenario.client {
        Family::V4 => VIP4.into(),
        Family::V6 => VIP6.into(),
    };
    let servers = (0..SERVERS).map(|server| {
        let address = server_address(scenario.server, server);
        real_server(server.into(), address, scenario.method)
    });
    // Put the clients behind a router. On-link clients that never answer ARP requests would look
    // like a flood to the forwarder.
    let router = server_address(scenario.server, 0);
    let share: Vec<_> = (0..SERVERS).map(|id| (id.into(), 1)).collect();
    ForwardingTable {
        applied_index: 1,
        next_hop: NextHop::new(move |_| Some(router.into())),
        vips: vec![vip],
        services: vec![VirtualService {
            replication: Replication::Async,
            ..virtual_service(SERVICE.0, vip, Protocol::Tcp, PORT, &share)
        }],
        servers: servers.collect(),
        connections_max,
        connection_timeout: Duration::from_secs(3600),
        replicates_phases: true,
        send_arp_delay: Duration::from_secs(20),
        ..ForwardingTable::default()
    }
}

fn server_address(family: Family, server: u8) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(10, 1, 0, 1 + server).into(),
        Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 1, server.into()).into(),
    }
}

/// Returns a frame from which the ATM learns a server's MAC address.
fn server_announcement(family: Family, server: u8) -> Vec<u8> {
    let mac = MacAddr([2, 0, 0, 0, 1, server]);
    match server_address(family, server) {
        IpAddr::V4(v4) => arp((mac, ATM), 2, (mac, v4), (ATM, ATM4)),
        IpAddr::V6(v6) => neighbour((mac, ATM), 136, 0x60, (v6, ATM6), v6, Some(mac)),
    }
}

/// Each client has four connections.
fn client(family: Family, connection: u32) -> (IpAddr, u16) {
    let (host, nth) = (connection / 4, u16::try_from(connection % 4).unwrap());
    let [_, a, b, c] = host.to_be_bytes();
    let address = match family {
        Family::V4 => Ipv4Addr::new(100, 64 + a, b, c).into(),
        Family::V6 => {
            let (net, host) = (u16::from(a) << 8 | u16::from(b), u16::from(c));
            Ipv6Addr::new(0x2001, 0xdb8, 0xc, net, 0, 0, 0, host).into()
        }
    };
    let [_, _, high, low] = host.wrapping_mul(0x9e37_79b1).to_be_bytes();
    let port = 0x8000 | (u16::from(high) << 8 | u16::from(low)) & 0x7ffc | nth;
    (address, port)
}

fn key(family: Family, connection: u32) -> ConnectionKey {
    let (client, port) = client(family, connection);
    ConnectionKey {
        client,
        port,
        service: SERVICE,
        vip_port: PORT,
    }
}

fn frame(family: Family, connection: u32, flags: u8) -> Vec<u8> {
    match client(family, connection) {
        (IpAddr::V4(v4), port) => {
            Packet::tcp((v4, port), (VIP4, PORT), flags, b"").frame(ROUTER, ATM)
        }
        (IpAddr::V6(v6), port) => {
            Packet6::tcp((v6, port), (VIP6, PORT), flags, b"").frame(ROUTER, ATM)
        }
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a part of a length lies below it"
)]
fn at(sorted: &[f64], part: f64) -> f64 {
    sorted[((sorted.len() - 1) as f64 * part) as usize]
}
