//! Builds the maps with which the kernel sends the segments of busy services to their hashed
//! servers (ADR-0034). `pipeline` tracks those segments.
//!
//! Invariant: a slot has a template only if the forwarder would send a new connection to that
//! server at once, and without a record.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use conf::{ForwardingMethod, Protocol};
use dataplane_wire::tcp::{self, Tcp};
use model::connections::sticky::StickyKey;
use model::hashing::HashRule;
use model::ids::{ServerId, VirtualServiceId};
use model::{Instant, Prefix};

use super::fast_path::{self, FlowSpec};
use super::punts::PUNT_BITS;
use crate::flow::Flow;
use crate::routing::Routing;
use crate::scheduler::{PLACES, hash};
use crate::table::services::{CompiledService, ServiceTable};
use crate::tracker::FlowTracker;
use crate::tracker::context::Context;
use crate::transport::Segment;
use crate::{FiveTuple, FlowEntry, FlowKey, FlowLabels, HashSeed, IfaceId};

/// The interval at which the hashing maps are checked for needed updates.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between rebuilds of the hashing maps, which take up to 2 ms each. It is
/// short enough that the maps still get published when the forwarding table changes ten times a
/// second.
const BUILD_INTERVAL: Duration = Duration::from_millis(25);

const SERVICES_MAX: u32 = 8;
/// The limit on a service's ports. Each port needs a map entry, and so a system call.
const PORTS_MAX: u32 = 64;
const TEMPLATES_MAX: u32 = 4096;
const SOURCES_MAX: u32 = 16_384;
/// The number of words per service in [`HashingMaps::slots`].
const SLOT_WORDS: u32 = PLACES.div_ceil(4);
/// A sticky service uses this many of its words as a cache of its clients. The next word has the
/// secret of their hash. It must match `CLIENTS` in atm.bpf.c.
const CLIENT_WORDS: u32 = 1 << 14;
/// The value in [`HashingMaps::sources`] that matches no interface.
const NOWHERE: u32 = 256;

/// A segment that the kernel has sent to its hashed server, laid out as `struct report` in
/// atm.bpf.c.
pub type Report = [u8; 40];

/// An index into [`HashingMaps::slots`], and a client's word. One without a template removes it.
pub type CachedClient = (usize, u64);

/// The contents of the kernel's hashing maps, laid out as in atm.bpf.c.
#[derive(Debug, Default)]
pub struct HashingMaps {
    /// Maps each VIP and port to its `struct service`.
    pub services: BTreeMap<FlowKey, u32>,
    /// The slots, packed four to a word. Each holds its template's index plus one, or 0 if it has
    /// no template.
    pub slots: Vec<u64>,
    pub templates: Vec<FlowEntry>,
    /// Maps a source network (prefix length and key) to the only interface on which its packets are
    /// treated as ordinary client traffic.
    pub sources: BTreeMap<(u32, [u8; 20]), u32>,
}

impl HashingMaps {
    /// The name of each map in atm.bpf.c, and the number of entries that it needs.
    pub const SIZES: [(&str, u32); 5] = [
        ("atm_services", SERVICES_MAX * PORTS_MAX),
        ("atm_slots", SERVICES_MAX * SLOT_WORDS),
        ("atm_templates", TEMPLATES_MAX),
        ("atm_sources", SOURCES_MAX),
        ("atm_vetoes", PUNT_BITS / 64),
    ];
}

/// The forwarding action for one service's segments that have the same hashed server.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Template {
    service: VirtualServiceId,
    server: ServerId,
    entry: FlowEntry,
}

/// Keeps the kernel's hashing maps up to date, and reads their reports.
#[derive(Debug)]
pub(crate) struct Offloader {
    /// The templates to which reports refer, sorted by service.
    pub(crate) templates: Vec<Template>,
    /// The services in the published maps, in the order of their slots.
    pub(crate) services: Vec<VirtualServiceId>,
    /// Keeps an IPv6 client from choosing an address with the hash of another client.
    secret: u64,
    /// Set if the maps were withdrawn since the last review.
    was_withdrawn: bool,
    next_review: Instant,
    /// The earliest time at which withdrawn maps may be rebuilt. Rebuilds are rate-limited because
    /// they are slow.
    next_build: Instant,
}

impl Offloader {
    pub(crate) fn new(seed: &HashSeed) -> Self {
        Self {
            services: Vec::new(),
            secret: u64::from(seed.sign(&0_u8)) << 32 | u64::from(seed.sign(&1_u8)),
            templates: Vec::new(),
            was_withdrawn: false,
            next_review: Instant::BOOT,
            next_build: Instant::BOOT,
        }
    }

    pub(crate) fn next_review(&self, flows: &FlowTracker) -> Option<Instant> {
        let is_needed = flows.has_sent_by_hash || self.was_withdrawn || !self.templates.is_empty();
        (is_needed && flows.connections.punts.is_enabled()).then_some(self.next_review)
    }

    /// Returns whether the published templates differ from the `wanted` ones.
    pub(crate) fn review(&mut self, wanted: &[Template], now: Instant) -> bool {
        (self.was_withdrawn, self.next_review) = (false, now + REVIEW_INTERVAL);
        wanted != self.templates
    }

    pub(crate) fn forget(&mut self) {
        if !self.templates.is_empty() {
            self.templates.clear();
            self.services.clear();
            (self.was_withdrawn, self.next_review) = (true, self.next_build);
        }
    }

    pub(crate) fn build(
        &mut self,
        routing: &Routing,
        wanted: Vec<Template>,
        now: Instant,
    ) -> Option<HashingMaps> {
        self.next_build = now + BUILD_INTERVAL;
        self.templates = wanted;
        self.services.clear();
        let templates = &self.templates;
        if templates.is_empty() {
            return None;
        }
        let mut maps = HashingMaps {
            sources: special_sources(routing)?,
            ..HashingMaps::default()
        };
        let by_service = templates.chunk_by(|one, other| one.service == other.service);
        for (table, own) in (0..).zip(by_service) {
            let service = routing.table.service_of(own[0].service).ok()?;
            let (first_word, rule) = (u32::from(table) * SLOT_WORDS, service.hashing.rule()?);
            self.services.push(service.id);
            for port in service.ports.ranges().flatten() {
                let key = fast_path::key(&from_anywhere(service.vip, port));
                maps.services
                    .insert(key, encode_service(table, rule, service.vip));
            }
            let highest = own.iter().map(|it| usize::from(it.server.0)).max()?;
            let mut numbers = vec![0; highest + 1];
            for template in own {
                maps.templates.push(template.entry);
                numbers[usize::from(template.server.0)] = maps.templates.len() as u64;
            }
            maps.slots.resize((first_word + SLOT_WORDS) as usize, 0);
            let words = &mut maps.slots[first_word as usize..];
            if rule.client_mask().is_some() {
                words[CLIENT_WORDS as usize] = self.secret;
                continue;
            }
            for (slot, (current, next)) in service.hashing.slots().enumerate() {
                if current == next
                    && let Some(number) = numbers.get(usize::from(current.0))
                {
                    words[slot / 4] |= number << (slot % 4 * 16);
                }
            }
        }
        Some(maps)
    }

    /// Returns a client's place in the kernel's cache, or `None` if its service has no cache.
    pub(crate) fn cached_client(&self, cx: &Context<'_>, key: StickyKey) -> Option<CachedClient> {
        let table = self.services.iter().position(|it| *it == key.service)?;
        let flow = Flow::new(key.client, 0, key.service, 0);
        let hashing = &cx.service(flow).ok()?.hashing;
        hashing.rule()?.client_mask()?;
        let hashed_server = hashing
            .stable(flow)
            .filter(|it| cx.flows.connections.sticky.is_recorded(flow, *it));
        let template = hashed_server.and_then(|hashed_server| {
            self.templates
                .binary_search_by_key(&(key.service, hashed_server), |it| (it.service, it.server))
                .ok()
        });
        let hash = hash::client(self.secret, key.client, None);
        let place = hash % u64::from(CLIENT_WORDS);
        let word = table * SLOT_WORDS as usize + usize::try_from(place).ok()?;
        Some((word, hash - place + template.map_or(0, |it| it as u64 + 1)))
    }

    /// Returns the connection, the hashed server and the header of a reported segment.
    pub(crate) fn parse(
        &self,
        table: &ServiceTable,
        report: &Report,
    ) -> Option<(Flow, ServerId, Segment)> {
        let [.., a, b, c, d] = *report;
        let (len, template) = (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
        let template = self.templates.get(usize::from(template))?;
        let client = match table.service_of(template.service).ok()?.vip {
            IpAddr::V4(_) => IpAddr::from(*report.first_chunk::<4>()?),
            IpAddr::V6(_) => IpAddr::from(*report.first_chunk::<16>()?),
        };
        // The report does not include the TCP options.
        let mut header = [0; tcp::MAX_HEADER_LEN];
        header[..tcp::MIN_HEADER_LEN].copy_from_slice(&report[16..36]);
        let segment = Segment::from_tcp(&Tcp::parse(&header).ok()?, len.into());
        let (port, vip_port) = (segment.source_port, segment.destination_port);
        let flow = Flow::new(client, port, template.service, vip_port);
        Some((flow, template.server, segment))
    }
}

/// Returns the templates that the kernel should have.
pub(crate) fn templates(cx: &mut Context<'_>, now: Instant) -> Vec<Template> {
    if cx.gate.check_lease(now).is_err() {
        return Vec::new();
    }
    let services = cx.routing.table.services().iter();
    let services = services.filter(|service| suits_kernel(cx, service, now));
    let candidates: Vec<(VirtualServiceId, Vec<ServerId>)> = services
        .map(|service| {
            let hashing = service.hashing.lasting_servers();
            let hashing = hashing.filter(|server| service.is_certain_to_take(*server, now));
            (service.id, hashing.collect())
        })
        .collect();
    let (mut templates, mut services) = (Vec::new(), 0);
    for (service, servers) in candidates {
        let before = templates.len();
        let own = servers.into_iter();
        let own = own.filter_map(|server| template(cx, service, server));
        templates.extend(own.take(TEMPLATES_MAX as usize - before));
        services += u32::from(templates.len() > before);
        if services == SERVICES_MAX {
            break;
        }
    }
    templates
}

/// Returns whether the kernel can forward a service's segments without per-connection entries.
fn suits_kernel(cx: &Context<'_>, service: &CompiledService, now: Instant) -> bool {
    let table = &cx.routing.table;
    let mut ports = service.ports.ranges().flatten();
    // If a port has moved between services, a segment may belong to the former service.
    let has_moved = |port| {
        let mut former = table.former_services(service.vip, Protocol::Tcp, port);
        former.next().is_some()
    };
    service.hashing.is_busy_by_hash(now)
        && service.hashing.rule().is_some()
        && cx.gate.check_service(table, service.id, now).is_ok()
        && service.protocol == Protocol::Tcp
        && service.max_per_client.is_none()
        && service.allow.is_empty()
        && !service.silent
        && ports.clone().nth(PORTS_MAX as usize).is_none()
        && !ports.any(has_moved)
}

fn template(cx: &mut Context<'_>, service: VirtualServiceId, server: ServerId) -> Option<Template> {
    let table = &cx.routing.table;
    let (vip, real) = (
        table.service_of(service).ok()?.vip,
        table.server(server).ok()?,
    );
    if real.method == ForwardingMethod::Nat || real.uses_snat {
        return None;
    }
    let iface = table.usual_ingress(vip)?;
    // Without NAT, the path depends on the client's address family but not on its address.
    let flow = Flow::new(vip, 0, service, 0);
    let egress = cx.routing.path(flow, server.into()).ok()?.egress;
    if cx.routing.ifaces.is_own_mac(egress.next_hop?) {
        return None;
    }
    let flow_spec = FlowSpec {
        epoch: cx.gate.lease()?.epoch,
        labels: FlowLabels {
            service: Some(service),
            server: Some(server),
        },
        tuple: from_anywhere(vip, 0),
        iface,
        ours: cx.routing.ifaces.mac(iface),
        is_on_link: false,
        no_offload: false,
        egress,
        translation: None,
    };
    Some(Template {
        service,
        server,
        entry: cx.flows.connections.fast_path.template(&flow_spec)?,
    })
}

/// Returns the networks whose packets the forwarder may treat differently from those of other
/// clients, or `None` if they are unknown or too many.
fn special_sources(routing: &Routing) -> Option<BTreeMap<(u32, [u8; 20]), u32>> {
    let (table, ifaces) = (&routing.table, &routing.ifaces);
    let mut hosts: Vec<IpAddr> = table.special_hosts().collect();
    for (_, nic) in ifaces.iter() {
        let interface = &nic.interface;
        hosts.extend(interface.address6.map(IpAddr::V6));
        if let Some(own) = interface.address {
            let broadcast = Prefix::new(own.into(), interface.prefix_len).last();
            hosts.push(own.into());
            hosts.extend(interface.is_broadcast(broadcast).then_some(broadcast));
        }
    }
    let networks = MARTIANS.iter().copied().chain(table.blocked.networks());
    let networks = networks.chain(hosts.into_iter().map(|host| (host, u8::MAX)));
    let networks = networks.take(SOURCES_MAX as usize + 1);
    let refused: Vec<_> = networks.collect();
    let mut sources = BTreeMap::new();
    if ifaces.is_multihomed() {
        for (network, IfaceId(iface)) in table.next_hop.on_link()? {
            // The longest prefix wins, so a network inside a refused network must be marked as
            // refused too.
            let address = network.address();
            let is_refused = table.is_martian(address) || table.blocked.contains(address);
            let only_on = if is_refused { NOWHERE } else { (*iface).into() };
            sources.insert(source_key((address, network.length())), only_on);
        }
    }
    let is_complete = refused.len() + sources.len() <= SOURCES_MAX as usize;
    sources.extend(refused.into_iter().map(|it| (source_key(it), NOWHERE)));
    is_complete.then_some(sources)
}

/// The networks that `ServiceTable::is_martian` rejects as sources.
const MARTIANS: [(IpAddr, u8); 6] = [
    (IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8),
    (IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 3),
    (IpAddr::V6(Ipv6Addr::UNSPECIFIED), 127),
    (IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
    (IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()), 96),
];

/// Encodes a `struct service`.
fn encode_service(table: u8, rule: HashRule, vip: IpAddr) -> u32 {
    let width: u8 = if vip.is_ipv4() { 32 } else { 128 };
    let (rule, host_bits) = match rule {
        HashRule::AddressAndPort => (0, 0),
        HashRule::Address => (1, 0),
        HashRule::Client(mask) => (2, width.saturating_sub(mask.0)),
    };
    u32::from_ne_bytes([table, rule, host_bits, 0])
}

/// Encodes a `struct network`. The length is capped at the width of the address.
fn source_key((address, length): (IpAddr, u8)) -> (u32, [u8; 20]) {
    let (key, width) = match address {
        IpAddr::V4(v4) => (fast_path::join(&[&[0; 4], &v4.octets()]), 32),
        IpAddr::V6(v6) => (fast_path::join(&[&[1, 0, 0, 0], &v6.octets()]), 128),
    };
    (32 + u32::from(length.min(width)), key)
}

/// Returns the five-tuple of a TCP service, with a source of all zeros.
fn from_anywhere(vip: IpAddr, port: u16) -> FiveTuple {
    let any = match vip {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    FiveTuple {
        protocol: Protocol::Tcp,
        source: SocketAddr::new(any, 0),
        destination: SocketAddr::new(vip, port),
    }
}
