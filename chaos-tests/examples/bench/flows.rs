//! Many flows of small UDP packets, as frames made by hand.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use chaos_tests::observer::RawPort;
use dataplane_core::MacAddr;
use dataplane_core::testing::Packet;
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto, sendto, socket};

use crate::rig::{Rig, Way};

pub(crate) const FLOWS: u32 = 100_000;

/// Packets a second.
const RATE: u32 = 100_000;
const NEW_RATE: u32 = 20_000;

/// A flow is established by a packet that comes this long after its first one.
const EXCHANGE: Duration = Duration::from_millis(2100);
/// Flows that are opened together. A quarter of the table may be unestablished.
const GROUP: u32 = 150_000;

/// Packets that are sent without a pause.
const BURST: u32 = 200;

/// Established flows on one way, numbered from 0.
pub(crate) struct Flows<'a> {
    rig: &'a Rig,
    way: Way,
    count: u32,
    /// Packets a second that this machine forwards with ease.
    pub(crate) rate: u32,
}

impl<'a> Flows<'a> {
    pub(crate) const fn none(rig: &'a Rig, way: Way) -> Self {
        Self {
            rig,
            way,
            count: 0,
            rate: RATE,
        }
    }

    pub(crate) fn open(rig: &'a Rig, way: Way) -> Self {
        Self::none(rig, way).grow_to(FLOWS)
    }

    pub(crate) fn grow_to(self, count: u32) -> Self {
        for first in (self.count..count).step_by(GROUP as usize) {
            let (send, begun) = (self.sender(first..count.min(first + GROUP)), Instant::now());
            if self.way.next_hop.is_none() {
                send(self.rate * 2 / 3);
                sleep(EXCHANGE.saturating_sub(begun.elapsed()));
            }
            send(self.rate * 2 / 3);
        }
        Self { count, ..self }
    }

    /// Returns the busy time of the whole machine for each packet that arrives, in µs.
    pub(crate) fn cost(&self) -> f64 {
        // A prime step visits all flows, each far from the last.
        let flow = |at| u32::try_from(u64::from(at) * 7_368_787 % u64::from(self.count)).unwrap();
        let send = self.sender((0..2 * self.rate).map(flow));
        let before = self.arrived();
        let busy = busy_time(|_| true, || send(self.rate));
        let arrived = self.arrived() - before;
        assert!(arrived > f64::from(self.rate), "{arrived} packets arrived");
        busy / arrived
    }

    /// Opens further flows during `work`. The client's kernel finds out which ATM is active.
    pub(crate) fn while_more_come<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let open = || socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW));
        let raw = self
            .rig
            .cluster
            .lab()
            .in_netns("client", open)
            .unwrap()
            .unwrap();
        let to = std::net::SocketAddrV4::new(self.way.address, 0);
        thread::scope(|scope| {
            let work = scope.spawn(work);
            let new = (self.count..self.count + 4 * FLOWS).take_while(|_| !work.is_finished());
            for flow in pace(new, NEW_RATE) {
                sendto(&raw, &self.packet(flow).bytes(), SendFlags::empty(), &to).unwrap();
            }
            work.join().unwrap()
        })
    }

    /// Returns how many of the flows the active ATM takes for new ones.
    pub(crate) fn forgotten(&self) -> f64 {
        let before = self.rig.counter("connection-opened");
        self.sender(0..self.count)(self.rate);
        self.rig.counter("connection-opened") - before
    }

    /// Returns a function that sends one packet of each of these flows, so many a second.
    pub(crate) fn sender<I: Iterator<Item = u32>>(&self, flows: I) -> impl Fn(u32) + use<I> {
        let (lab, active) = (self.rig.cluster.lab(), self.rig.active());
        let [from, to] =
            ["client", self.way.next_hop.unwrap_or(&active)].map(|name| lab.host(name).unwrap());
        let frame = |flow| {
            self.packet(flow)
                .frame(MacAddr(from.mac()), MacAddr(to.mac()))
        };
        let frames: Vec<_> = flows.map(frame).collect();
        let port = RawPort::open(from.namespace(), "eth0").unwrap();
        move |rate| pace(frames.iter(), rate).for_each(|frame| drop(port.send(frame)))
    }

    /// Has the server answer each flow once, through the active ATM.
    pub(crate) fn answer_all(&self) {
        let (lab, active) = (self.rig.cluster.lab(), self.rig.active());
        let [from, to] = [self.way.server, &active].map(|name| lab.host(name).unwrap());
        let port = RawPort::open(from.namespace(), "eth0").unwrap();
        for flow in pace(0..self.count, self.rate * 2 / 3) {
            let answer = Packet::udp((from.address(), 9), (client(flow), 4000), &[0; 19]);
            drop(port.send(&answer.frame(MacAddr(from.mac()), MacAddr(to.mac()))));
        }
    }

    fn packet(&self, flow: u32) -> Packet {
        Packet::udp((client(flow), 4000), (self.way.address, 9), &[0; 19])
    }

    /// Returns how many packets its server has received.
    pub(crate) fn arrived(&self) -> f64 {
        let read = || fs::read_to_string("/proc/thread-self/net/dev").unwrap();
        let table = self
            .rig
            .cluster
            .lab()
            .in_netns(self.way.server, read)
            .unwrap();
        let mut counts = table.split_once("eth0:").unwrap().1.split_whitespace();
        counts.nth(1).unwrap().parse().unwrap()
    }
}

const fn client(flow: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 1).to_bits() + flow)
}

/// Yields so many items a second, in bursts of at most 1 ms.
pub(crate) fn pace<T>(items: impl Iterator<Item = T>, rate: u32) -> impl Iterator<Item = T> {
    let begun = Instant::now();
    (0..).zip(items).map(move |(count, item)| {
        if count % (rate / 1000).min(BURST) == 0 {
            sleep((Duration::from_secs(1) * count / rate).saturating_sub(begun.elapsed()));
        }
        item
    })
}

/// Returns for how many µs the threads ran during `work`, of those whose folder in /proc counts.
pub(crate) fn busy_time(counts: impl Fn(&PathBuf) -> bool, work: impl FnOnce()) -> f64 {
    let before = run_times();
    work();
    let threads = run_times().into_iter().filter(|(thread, _)| counts(thread));
    threads
        .map(|(thread, now)| (now - before.get(&thread).unwrap_or(&0.0)) / 1e3)
        .sum()
}

/// Returns how many nanoseconds each thread of the machine has run, with the interrupts that it
/// served. Unlike the time that is not idle, this leaves out what a hypervisor takes.
fn run_times() -> BTreeMap<PathBuf, f64> {
    let list = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let processes = list("/proc".into()).filter(|entry| !entry.path().is_symlink());
    let threads = processes.flat_map(|process| list(process.path().join("task")));
    let read = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.path(), stat.split(' ').next()?.parse().ok()?))
    };
    threads.filter_map(read).collect()
}
