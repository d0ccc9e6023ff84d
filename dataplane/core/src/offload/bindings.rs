//! Derives the kernel's bindings from the connection table.
//!
//! The kernel reports the packets of an ordinary client's hashed or noted connection. It leaves all
//! others to the forwarder, until that has sent a packet of a steady connection.

use std::net::SocketAddr;
use std::num::NonZeroU16;

use conf::Protocol;
use dataplane_maps::{self as maps, Binding, Key, Maps, Mode};
use dataplane_wire::ipv4;
use model::ids::ServerId;

use super::rules::ordinary_ingress;
use crate::conntrack::{Connection, Half};
use crate::flow::{Direction, Flow};
use crate::tracker::context::Context;
use crate::tracker::may_bypass;
use crate::{FiveTuple, IfaceId};

/// A connection and its server, whose packets in one direction the kernel is to forward.
type Offloaded = (Flow, ServerId, Direction);

/// The changes to the map of bindings, for one system call of each kind.
#[derive(Default)]
pub(super) struct Writes {
    halves: Vec<Half>,
    keys: Vec<Key>,
    bindings: Vec<Binding>,
    removed: Vec<Key>,
    /// The scope of the rules in effect.
    scope: u16,
    /// Set if a key is unknown, because no table has had its service.
    pub(super) lacks_service: bool,
}

impl Writes {
    pub(super) fn new(scope: u32) -> Self {
        let [low, high, ..] = scope.to_le_bytes();
        Self {
            scope: u16::from_le_bytes([low, high]),
            ..Self::default()
        }
    }

    /// Makes a binding agree with the connection table.
    pub(super) fn rewrite(&mut self, cx: &Context<'_>, half: Half) -> Option<Offloaded> {
        let connections = &cx.flows.connections;
        let Some(tuple) = connections.journal.five_tuple(half) else {
            self.lacks_service = true;
            return None;
        };
        let (id, direction) = match half {
            Half::Requests(flow) => (connections.find(flow), Direction::ToServer),
            Half::Replies(key) => (connections.find_reverse(&key), Direction::ToClient),
        };
        let entry = id.map(|id| &connections[id]);
        if let Some(entry) = entry
            && let Some(iface) = reported_ingress(cx, entry, direction)
        {
            let mode = if entry.is_hashed() {
                Mode::Report
            } else {
                Mode::Noted
            };
            let mut reported = binding(entry, direction, iface, mode);
            reported.scope = self.scope.wrapping_sub((!entry.is_starting()).into());
            self.push(half, &tuple, reported);
            return Some((entry.flow, entry.binding.server, direction));
        }
        let is_taken = matches!(half, Half::Requests(flow) if is_taken(cx, flow, &tuple));
        match entry.is_some() || is_taken {
            true => self.push(half, &tuple, Binding::default()),
            false => self.removed.push((&tuple).into()),
        }
        None
    }

    /// Leaves one direction of a connection to the kernel, if its packets need no decision.
    pub(super) fn offer(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        direction: Direction,
        iface: IfaceId,
    ) -> Option<Offloaded> {
        let connections = &cx.flows.connections;
        let id = connections.find(flow)?;
        let entry = &connections[id];
        let offloaded = (flow, entry.binding.server, direction);
        // A quiet binding must not replace one that reports. The kernel may just have reported the
        // SYN of another connection, whose handshake it would then hide.
        if reported_ingress(cx, entry, direction).is_some() {
            return Some(offloaded);
        }
        let is_own = cx.routing.ifaces.find_by_address(flow.client()).is_some();
        let is_fit = entry.is_steady(direction) && entry.suits_kernel() && !is_own;
        (is_fit && may_bypass(&cx.routing.table, entry)).then_some(())?;
        let half = connections.halves(id).nth(direction as usize)?;
        let tuple = connections.journal.five_tuple(half)?;
        self.push(half, &tuple, binding(entry, direction, iface, Mode::Quiet));
        cx.flows.connections.set_quiet(id);
        Some(offloaded)
    }

    /// Returns the bindings for which the kernel has no room.
    pub(super) fn apply(self, maps: &impl Maps) -> Vec<Half> {
        maps.remove_bindings(&self.removed);
        let failed = maps.write_bindings(&self.keys, &self.bindings);
        failed.into_iter().map(|at| self.halves[at]).collect()
    }

    fn push(&mut self, half: Half, tuple: &FiveTuple, binding: Binding) {
        let key = tuple.into();
        self.halves.push(half);
        self.bindings.push(binding.sealed(&key));
        self.keys.push(key);
    }
}

/// Returns whether a key without an entry must still not open a connection in the kernel.
/// Another service that has had the port may have a connection with its five-tuple.
fn is_taken(cx: &Context<'_>, flow: Flow, tuple: &FiveTuple) -> bool {
    let (table, to) = (&cx.routing.table, tuple.destination);
    let owner = table.find_service(to.ip(), tuple.protocol, to.port());
    let owner = owner.map(|it| it.id);
    let mut others = table
        .former_services(to.ip(), tuple.protocol, to.port())
        .chain(owner);
    others.any(|service| {
        let other = Flow::new(flow.client(), flow.port(), service, flow.vip_port());
        other != flow && cx.flows.connections.find(other).is_some()
    })
}

/// Returns the interface on which the kernel forwards and reports a connection's packets, if it
/// does.
fn reported_ingress(cx: &Context<'_>, entry: &Connection, direction: Direction) -> Option<IfaceId> {
    let table = &cx.routing.table;
    let is_reported = match entry.is_hashed() {
        true => !entry.is_leaving(),
        // A tombstone keeps its bindings, which saves a write for each short connection.
        false => {
            entry.record.is_reported()
                && !entry.waits()
                && !entry.is_void()
                && table.takes_notes(entry.flow.service())
                && table.protocol_of(entry.flow) == Protocol::Tcp
                && !cx.service(entry.flow).is_ok_and(|it| it.hashing.is_ecmp())
        }
    };
    (is_reported && entry.suits_kernel() && may_bypass(table, entry)).then_some(())?;
    let iface = ordinary_ingress(cx.routing, entry.flow)?;
    match direction {
        Direction::ToServer => Some(iface),
        Direction::ToClient => Some(table.server(entry.binding.server).ok()?.iface),
    }
}

fn binding(entry: &Connection, direction: Direction, iface: IfaceId, mode: Mode) -> Binding {
    let (flow, to) = entry.owner();
    Binding {
        flow: maps::Flow {
            client: maps::address(flow.client()),
            client_port: flow.port().into(),
            vip_port: flow.vip_port().into(),
            service: flow.service().0,
            server: to.server.0,
        },
        source_port: to.source_port.map_or(0, NonZeroU16::get).into(),
        mode,
        is_reply: direction == Direction::ToClient,
        iface: iface.0,
        ..Binding::default()
    }
}

pub(super) const fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => ipv4::TCP,
        Protocol::Udp => ipv4::UDP,
    }
}

impl From<&FiveTuple> for Key {
    fn from(tuple: &FiveTuple) -> Self {
        let ends: [SocketAddr; 2] = [tuple.source, tuple.destination];
        Self {
            addresses: ends.map(|end| maps::address(end.ip())),
            ports: ends.map(|end| end.port().into()),
            protocol: protocol_number(tuple.protocol),
            is_ipv6: tuple.source.is_ipv6().into(),
            zero: [0; 2],
        }
    }
}
