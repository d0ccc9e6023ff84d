//! The ways of each service's packets to its servers and back, for those that bindings use.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use conf::{ForwardingMethod, Protocol};
use dataplane_maps::{self as maps, Action, COUNTERS_MAX, Maps, PATHS_MAX, Path, PathKey, Right};
use model::Instant;
use model::connections::Binding;
use model::ids::{ServerId, VirtualServiceId};

use crate::flow::{Direction, Flow};
use crate::hashing::ConfigMap;
use crate::rewrite::Tunnel;
use crate::tracker::context::Context;
use crate::{Counters, FlowLabels, Volume};

#[derive(Debug, Default)]
pub(crate) struct Paths {
    /// A copy of the kernel's map.
    written: BTreeMap<PathKey, Path>,
    /// What each kernel counter counts, and its frames, packets and bytes when it was last read.
    counters: Vec<((FlowLabels, Direction), [u64; 3])>,
    counter_of: ConfigMap<(FlowLabels, Direction), u16>,
}

impl Paths {
    /// Gives the kernel a path that it lacks.
    pub(super) fn add(
        &mut self,
        cx: &mut Context<'_>,
        (service, server, direction): (VirtualServiceId, ServerId, Direction),
        maps: &impl Maps,
        now: Instant,
    ) {
        let key = PathKey {
            service: service.0,
            server: server.0,
            is_reply: (direction == Direction::ToClient).into(),
        };
        if !self.written.contains_key(&key)
            && self.written.len() < PATHS_MAX as usize
            && let Some(path) = path(cx, key, now)
        {
            let counter = self.counter(service, server, direction);
            let path = Path { counter, ..path }.sealed(&key);
            if maps.set_path(&key, Some(&path)) {
                self.written.insert(key, path);
            }
        }
    }

    /// Corrects or removes the paths that differ from the forwarder's, of one service or of all.
    pub(super) fn refresh(
        &mut self,
        cx: &mut Context<'_>,
        service: Option<VirtualServiceId>,
        maps: &impl Maps,
        now: Instant,
    ) {
        let [first, last] = [(0, 0), (u16::MAX, 1)].map(|(end, is_reply)| PathKey {
            service: service.map_or(end, |it| it.0),
            server: end,
            is_reply,
        });
        let is_gone = |key: &PathKey, old: &mut Path| {
            let counter = old.counter;
            let new = path(cx, *key, now).map(|it| Path { counter, ..it }.sealed(key));
            let is_written = new == Some(*old) || maps.set_path(key, new.as_ref());
            *old = new.unwrap_or(*old);
            new.is_none() || !is_written
        };
        self.written.extract_if(first..=last, is_gone).count();
    }

    /// Adds the frames that the kernel has forwarded since the last call to `counters`.
    pub(crate) fn count(&mut self, read: impl Fn(u16) -> [u64; 3], counters: &mut Counters) {
        for (counter, ((labels, direction), known)) in (0..=u16::MAX).zip(&mut self.counters) {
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

    /// Returns the index of a path's counter, and allocates one if needed. The first half covers
    /// 1,000 servers with 8 services each. The second is for services alone, and the last two are
    /// without labels.
    pub(crate) fn counter(
        &mut self,
        service: VirtualServiceId,
        server: ServerId,
        direction: Direction,
    ) -> u16 {
        let next = u16::try_from(self.counters.len()).unwrap_or(COUNTERS_MAX);
        let choices = [
            (Some(service), Some(server), COUNTERS_MAX / 2),
            (Some(service), None, COUNTERS_MAX - 2),
            (None, None, COUNTERS_MAX),
        ];
        for (service, server, end) in choices {
            let counted = (FlowLabels { service, server }, direction);
            if let Some(counter) = self.counter_of.get(&counted) {
                return *counter;
            }
            if next < end {
                self.counters.push((counted, [0; 3]));
                self.counter_of.insert(counted, next);
                break;
            }
        }
        next
    }
}

/// Returns a path without its counter and seal, or `None` if the forwarder must see its packets.
fn path(cx: &mut Context<'_>, key: PathKey, now: Instant) -> Option<Path> {
    let (table, id) = (&cx.routing.table, ServerId(key.server));
    let service = table.service_of(VirtualServiceId(key.service)).ok()?;
    let (vip, server) = (service.vip, table.server(id).ok()?);
    (table.is_vip(vip) && (table.roles.has_all() || table.serves(vip))).then_some(())?;
    cx.gate.awaited.binary_search(&vip).err()?;
    let by_hash = service.hashing.opens_by_hash(now)
        && service.hashing.is_lasting(id)
        && server.source.is_none();
    let with_note = service.opens_with_note() && !cx.flows.connections.is_flooded(service.id);
    let opens = (by_hash || with_note) && service.is_certain_to_take(id, now);
    let mut path = Path {
        has_replies: server.method == ForwardingMethod::Nat || server.uses_snat,
        // The forwarder checks each packet of a closing connection against the client's limit.
        right: match (service.max_per_client, opens && key.is_reply == 0) {
            (Some(_), _) => Right::Forward,
            (None, false) => Right::Report,
            (None, true) => Right::Open,
        },
        ..Path::default()
    };
    if key.is_reply != 0 {
        (path.action, path.addresses[0]) = (Action::Nat, maps::address(vip));
        let is_reachable = server.neighbour.is_some() || server.source.is_some();
        return (path.has_replies && is_reachable).then_some(path);
    }
    let keeps_server = match service.protocol {
        Protocol::Tcp => !service.resets(id),
        Protocol::Udp => !service.per_packet && service.is_healthy(id),
    };
    keeps_server.then_some(())?;
    // The path depends on the client only by its IP version, and a port of 0 stays the VIP's.
    let any = Flow::new(vip, 0, service.id, 0);
    let binding = Binding {
        server: id,
        source_port: Some(NonZeroU16::MIN),
    };
    let crate::routing::Path {
        egress,
        translation,
    } = cx.routing.path(any, binding).ok()?;
    let next_hop = egress
        .next_hop
        .filter(|it| !cx.routing.ifaces.is_own_mac(*it))?;
    // The kernel cannot fragment tunnel packets, so it takes only those that fit the outer MTU.
    let overhead = egress.tunnel.map_or(0, Tunnel::overhead);
    path.egress = maps::Egress {
        link: [next_hop.0, egress.source.0],
        mtu: egress.mtu.min(egress.outer_mtu.saturating_sub(overhead)),
        iface: egress.iface.0,
        zero: 0,
    };
    let (action, ends) = match (egress.tunnel, translation) {
        (
            Some(Tunnel::V4 {
                source,
                destination,
            }),
            _,
        ) => (Action::Tunnel4, [source.into(), destination.into()]),
        (
            Some(Tunnel::V6 {
                source,
                destination,
            }),
            _,
        ) => (Action::Tunnel6, [source.into(), destination.into()]),
        (None, Some(new)) => {
            let (address, port) = new.destination?;
            (path.port, path.has_source) = (port.into(), new.source.is_some());
            (Action::Nat, [new.source.map_or(vip, |it| it.0), address])
        }
        (None, None) => return Some(path),
    };
    (path.action, path.addresses) = (action, ends.map(maps::address));
    Some(path)
}
