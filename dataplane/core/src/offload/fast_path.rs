//! The flow entries with which the kernel's BPF program forwards established connections
//! (ADR-0022).
//!
//! An entry tells the kernel to handle a flow the way the forwarder handled one of its packets.
//! Invariant: an entry of the current generation does what the forwarder would do now. A change to
//! one connection withdraws its entries, and a change that may affect many connections starts a new
//! generation: for all entries, or for those of some services and servers (ADR-0033).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU16, NonZeroU32};

use conf::Protocol;
use dataplane_wire::ipv4;
use model::Instant;
use model::connections::Binding;
use model::ids::{Epoch, ServerId, VirtualServiceId};

use crate::conntrack::packed::Interner;
use crate::flow::{Direction, Flow};
use crate::hashing::ConfigMap;
use crate::nat::translate::Translation;
use crate::rewrite::{Egress, Tunnel};
use crate::{Counters, FiveTuple, FlowLabels, IfaceId, MacAddr, Volume};

/// The five-tuple that a flow entry matches, laid out as the key of the BPF map.
pub type FlowKey = [u8; 40];

/// The action for a flow, laid out as the value of the BPF map.
pub type FlowEntry = [u8; 88];

/// The flow entries of one forwarder. None are created until [`enable`](Self::enable) is called.
#[derive(Debug, Default)]
pub struct FastPath {
    enabled: bool,
    generation: u32,
    /// The interned shape ID of each flow entry, indexed by direction and connection ID. Pages are
    /// allocated on first use.
    installed: [Vec<Vec<Option<NonZeroU32>>>; 2],
    shapes: Interner<EntryShape>,
    /// The connections whose next hop is the client itself, by client address. On-link clients come
    /// and go too often to start a new generation each time.
    on_link: BTreeSet<(IpAddr, u32)>,
    /// The updates that the kernel has not received yet, in order.
    changes: Vec<(FlowKey, Option<FlowEntry>)>,
    /// The key of each kernel counter, and its frames, packets and bytes when it was last read.
    counters: Vec<(CounterKey, [u64; 3])>,
    counter_of: ConfigMap<CounterKey, u32>,
    /// For each kernel counter, the offset of its entries' generation from `generation`.
    offsets: Vec<u32>,
    /// The counters whose offset the kernel has not received yet.
    new_offsets: Vec<u32>,
}

/// The number of connections per page of `installed`.
const PAGE: usize = 1024;

/// An entry's five-tuple and generation, without the parts that are specific to its connection.
/// Many connections share one shape, so each entry takes only four bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct EntryShape {
    protocol: Protocol,
    /// The source and destination endpoints. An address of `None` stands for the client.
    tuple: [(Option<IpAddr>, ShapePort); 2],
    counter: u32,
    generation: u32,
}

/// A port in an [`EntryShape`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ShapePort {
    /// A port of the connection, as an index into [`ports`].
    Own(usize),
    /// A server's `port=`, which is the same for all of its connections.
    Fixed(u16),
}

/// The connection data needed to rebuild a flow key from an `EntryShape`. A connection's flow
/// entries must be removed before its binding changes.
pub(crate) type EntryOwner = (Flow, Binding);

fn ports((flow, binding): EntryOwner) -> [u16; 3] {
    let source = binding.source_port.map_or(0, NonZeroU16::get);
    [flow.vip_port(), flow.port(), source]
}

impl EntryShape {
    fn new(tuple: &FiveTuple, owner: EntryOwner, counter: u32, generation: u32) -> Self {
        let end = |end: SocketAddr| {
            let own = ports(owner).iter().position(|port| *port == end.port());
            let port = own.map_or(ShapePort::Fixed(end.port()), ShapePort::Own);
            (Some(end.ip()).filter(|ip| *ip != owner.0.client()), port)
        };
        Self {
            protocol: tuple.protocol,
            tuple: [end(tuple.source), end(tuple.destination)],
            counter,
            generation,
        }
    }

    fn key(&self, owner: EntryOwner) -> FlowKey {
        let [source, destination] = self.tuple.map(|(address, port)| {
            let port = match port {
                ShapePort::Own(at) => ports(owner)[at],
                ShapePort::Fixed(port) => port,
            };
            SocketAddr::new(address.unwrap_or(owner.0.client()), port)
        });
        key(&FiveTuple {
            protocol: self.protocol,
            source,
            destination,
        })
    }
}

/// The low bit of a generation number, which is otherwise always even. It marks a flow that must
/// not be offloaded during that generation.
const NO_OFFLOAD: u32 = 1;

/// Identifies a kernel counter by flow labels, ingress interface, egress interface and direction.
type CounterKey = (FlowLabels, IfaceId, IfaceId, Direction);

/// A description of how the forwarder handled a packet, from which a flow entry is built.
pub(crate) struct FlowSpec {
    pub(crate) epoch: Epoch,
    pub(crate) labels: FlowLabels,
    /// The five-tuple of the received packet. `iface` is the ingress interface, and `ours` is the
    /// frame's destination MAC address.
    pub(crate) tuple: FiveTuple,
    pub(crate) iface: IfaceId,
    pub(crate) ours: MacAddr,
    /// Set if the next hop is the client itself.
    pub(crate) is_on_link: bool,
    /// Set if the kernel cannot forward this packet. The flow then stays in user space, so that
    /// later packets do not overtake it.
    pub(crate) no_offload: bool,
    pub(crate) egress: Egress,
    pub(crate) translation: Option<Translation>,
}

impl FastPath {
    /// The number of kernel counters. One half covers 1,000 servers with 8 services each, in both
    /// directions. The other half covers 8,000 services without a breakdown by server.
    pub const COUNTERS_MAX: u32 = 32_768;

    /// Enables offloading. From then on, the caller must call `take_offsets` and `take_changes`
    /// after each batch of frames.
    pub const fn enable(&mut self) {
        self.enabled = true;
    }

    /// Returns the base generation. The kernel uses a flow entry only if the entry's generation
    /// equals the base generation plus the offset of the entry's counter.
    pub const fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the kernel counters whose offset has changed, each with its new offset.
    pub fn take_offsets(&mut self) -> impl Iterator<Item = (u32, u32)> {
        let offsets = &self.offsets;
        let counters = self.new_offsets.drain(..);
        counters.map(move |counter| (counter, offsets[counter as usize]))
    }

    /// Returns the entries to insert and the keys to remove (`None`), in order.
    pub fn take_changes(&mut self) -> impl Iterator<Item = (FlowKey, Option<FlowEntry>)> {
        self.changes.drain(..)
    }

    /// Returns the ingress interface, egress interface and frame count for each kernel counter, as
    /// of the last time that it was read.
    pub fn between_ifaces(&self) -> impl Iterator<Item = (IfaceId, IfaceId, u64)> {
        let counters = self.counters.iter();
        counters.map(|((_, from, to, _), [frames, ..])| (*from, *to, *frames))
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Invalidates all entries. The next packet of each connection creates its entry again.
    pub const fn invalidate_all(&mut self) {
        self.generation = self.generation.wrapping_add(2);
    }

    /// Invalidates the entries for whose service and server `is_stale` returns true, and all
    /// entries whose counter has no labels. A server of `None` means any server.
    pub(crate) fn invalidate(
        &mut self,
        is_stale: impl Fn(VirtualServiceId, Option<ServerId>) -> bool,
    ) {
        let all = self.counters.iter().zip(&mut self.offsets);
        for (counter, (((labels, ..), _), offset)) in (0..).zip(all) {
            if labels
                .service
                .is_none_or(|service| is_stale(service, labels.server))
            {
                *offset = offset.wrapping_add(2);
                self.new_offsets.push(counter);
            }
        }
    }

    fn generation_of(&self, counter: u32) -> u32 {
        self.generation.wrapping_add(self.offsets[counter as usize])
    }

    fn is_current(&self, shape: &EntryShape) -> bool {
        shape.generation & !NO_OFFLOAD == self.generation_of(shape.counter)
    }

    /// Creates a connection's flow entry for one direction, unless an up-to-date entry exists.
    pub(crate) fn add(
        &mut self,
        id: u32,
        owner: EntryOwner,
        direction: Direction,
        flow_spec: &FlowSpec,
    ) -> Option<()> {
        let counter = self.counter(flow_spec, direction)?;
        let generation = self.generation_of(counter);
        let mark = if flow_spec.no_offload { NO_OFFLOAD } else { 0 };
        let new = EntryShape::new(&flow_spec.tuple, owner, counter, generation | mark);
        let (page, at) = (id as usize / PAGE, id as usize % PAGE);
        let pages = &mut self.installed[direction as usize];
        pages.resize_with(pages.len().max(page + 1), Vec::new);
        pages[page].resize(PAGE, None);
        let installed = pages[page][at];
        if let Some(number) = installed {
            let old = self.shapes.get(number);
            if (old.protocol, old.tuple) != (new.protocol, new.tuple) {
                self.changes.push((old.key(owner), None));
            } else if self.is_current(&old) && old.generation & mark == mark {
                return None;
            }
            self.shapes.release(number);
        }
        self.installed[direction as usize][page][at] = Some(self.shapes.intern(new));
        if flow_spec.is_on_link {
            self.on_link.insert((owner.0.client(), id));
        }
        let entry = (!flow_spec.no_offload).then(|| flow_spec.entry(generation, counter));
        self.changes.push((key(&flow_spec.tuple), entry));
        Some(())
    }

    /// Returns a flow entry of the current generation that belongs to no connection (ADR-0034).
    pub(crate) fn template(&mut self, flow_spec: &FlowSpec) -> Option<FlowEntry> {
        let counter = self.counter(flow_spec, Direction::ToServer)?;
        Some(flow_spec.entry(self.generation_of(counter), counter))
    }

    /// Withdraws a connection's flow entries, so that its packets go to user space again. Entries
    /// from older generations stay in the kernel, to avoid a million system calls at a failover.
    #[cold]
    pub(crate) fn withdraw(&mut self, id: u32, owner: EntryOwner) {
        if self
            .entries(id)
            .any(|installed| self.is_current(&installed))
        {
            self.remove(id, owner);
        }
    }

    /// Returns the connections whose entries hold the MAC address of this on-link client.
    pub(crate) fn on_link(&self, client: IpAddr) -> impl Iterator<Item = u32> {
        let entries = self.on_link.range((client, 0)..=(client, u32::MAX));
        entries.map(|(_, id)| *id)
    }

    /// Removes all entries of a connection.
    pub(crate) fn remove(&mut self, id: u32, owner: EntryOwner) {
        self.on_link.remove(&(owner.0.client(), id));
        let pages = self
            .installed
            .iter_mut()
            .filter_map(|pages| pages.get_mut(id as usize / PAGE));
        for number in pages.filter_map(|page| page.get_mut(id as usize % PAGE)?.take()) {
            self.changes
                .push((self.shapes.get(number).key(owner), None));
            self.shapes.release(number);
        }
    }

    /// Returns when the kernel last forwarded a packet of a connection.
    pub(crate) fn last_use(
        &self,
        id: u32,
        owner: EntryOwner,
        read: impl Fn(&FlowKey) -> Option<Instant>,
    ) -> Option<Instant> {
        self.entries(id)
            .filter_map(|installed| read(&installed.key(owner)))
            .max()
    }

    /// Adds the frames that the kernel has forwarded since the last call to `counters`.
    pub(crate) fn count(&mut self, read: impl Fn(u32) -> [u64; 3], counters: &mut Counters) {
        for (counter, ((labels, _, _, direction), known)) in (0..).zip(&mut self.counters) {
            let now = read(counter);
            let [frames, packets, bytes] = [0, 1, 2].map(|at| now[at].saturating_sub(known[at]));
            // The three values are not read atomically, so one may have increased while the others
            // have not.
            if frames | packets | bytes != 0 {
                *known = [known[0] + frames, known[1] + packets, known[2] + bytes];
                let volume = Volume { packets, bytes };
                counters.count_offloaded(*labels, frames, (*direction, volume));
            }
        }
    }

    fn entries(&self, id: u32) -> impl Iterator<Item = EntryShape> {
        let at = id as usize;
        self.installed
            .iter()
            .filter_map(move |pages| *pages.get(at / PAGE)?.get(at % PAGE)?)
            .map(|number| self.shapes.get(number))
    }

    /// Returns the index of the kernel counter for a flow, allocating one if needed. The second
    /// half is reserved for counts by service alone, and the last 256 for counts without labels.
    fn counter(&mut self, flow_spec: &FlowSpec, direction: Direction) -> Option<u32> {
        let next = u32::try_from(self.counters.len()).ok()?;
        let by_service = FlowLabels {
            server: None,
            ..flow_spec.labels
        };
        for (labels, spared) in [
            (flow_spec.labels, Self::COUNTERS_MAX / 2),
            (by_service, 256),
            (FlowLabels::default(), 0),
        ] {
            let counted = (labels, flow_spec.iface, flow_spec.egress.iface, direction);
            if let Some(counter) = self.counter_of.get(&counted) {
                return Some(*counter);
            }
            if next + spared < Self::COUNTERS_MAX {
                self.counters.push((counted, [0; 3]));
                self.offsets.push(0);
                self.counter_of.insert(counted, next);
                return Some(next);
            }
        }
        None
    }
}

fn split(tuple: &FiveTuple) -> [(IpAddr, u16); 2] {
    [tuple.source, tuple.destination].map(|end| (end.ip(), end.port()))
}

pub(crate) fn key(tuple: &FiveTuple) -> FlowKey {
    let protocol = match tuple.protocol {
        Protocol::Tcp => ipv4::TCP,
        Protocol::Udp => ipv4::UDP,
    };
    join(&[
        &encode(split(tuple)),
        &[protocol, tuple.source.is_ipv6().into()],
    ])
}

impl FlowSpec {
    fn entry(&self, generation: u32, counter: u32) -> FlowEntry {
        let (egress, [from, to]) = (&self.egress, split(&self.tuple));
        let (action, tuple) = match (egress.tunnel, self.translation) {
            (None, None) => (0, [from, to]),
            (None, Some(new)) => (
                1,
                [new.source.unwrap_or(from), new.destination.unwrap_or(to)],
            ),
            (
                Some(Tunnel::V4 {
                    source,
                    destination,
                }),
                _,
            ) => (2, [(source.into(), 0), (destination.into(), 0)]),
            (
                Some(Tunnel::V6 {
                    source,
                    destination,
                }),
                _,
            ) => (3, [(source.into(), 0), (destination.into(), 0)]),
        };
        // The BPF program cannot fragment tunnel packets, so limit it to packets that fit the outer
        // MTU.
        let unbroken = egress
            .outer_mtu
            .saturating_sub(egress.tunnel.map_or(0, Tunnel::overhead));
        let contents: [u8; 72] = join(&[
            &self.epoch.0.to_le_bytes()[..4],
            &generation.to_le_bytes(),
            &counter.to_le_bytes(),
            &egress.mtu.min(unbroken).to_le_bytes(),
            &[self.iface.0, egress.iface.0],
            &self.ours.0,
            &egress.next_hop.unwrap_or_default().0,
            &egress.source.0,
            &[action, 0],
            &encode(tuple),
        ]);
        // Add a checksum so that the BPF program's `is_sealed` can detect a partly written entry.
        let sealed: [u8; 112] = join(&[&key(&self.tuple), &contents]);
        let seal = sealed.as_chunks().0.iter().fold(0_u64, |seal, word| {
            (seal.rotate_left(23) ^ u64::from_le_bytes(*word)).wrapping_mul(0x2545_f491)
        });
        join(&[&[0; 8], &seal.to_le_bytes(), &contents])
    }
}

/// Encodes both addresses, followed by both ports.
fn encode([from, to]: [(IpAddr, u16); 2]) -> [u8; 36] {
    let [source, destination] = [from.0, to.0].map(|address| match address {
        IpAddr::V4(v4) => join(&[&v4.octets()]),
        IpAddr::V6(v6) => v6.octets(),
    });
    join(&[
        &source,
        &destination,
        &from.1.to_be_bytes(),
        &to.1.to_be_bytes(),
    ])
}

/// Concatenates `parts` and pads the result with zeros.
pub(crate) fn join<const LEN: usize>(parts: &[&[u8]]) -> [u8; LEN] {
    let (mut bytes, mut at) = ([0; LEN], 0);
    for part in parts {
        bytes[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    bytes
}
