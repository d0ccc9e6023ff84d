//! The interface of the crate. [`Forwarder::receive`] classifies each frame, and passes it to the
//! announcer, the pipeline or the host. `control` handles the replicated state and the clock.

mod control;
mod echoes;
mod floating;
mod notes;
mod offload;
pub(crate) mod replacement;
mod switchover;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use dataplane_wire::beacon::MemberBeacon;
use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::{ipv4, ipv6, nd, ping};
use model::Instant;
use model::connections::ConnectionKey;
use model::connections::handover::Handover;
use model::ha::ownership::AddressRole;
use model::ids::{ServerId, VirtualServiceId};

use crate::affinity::handover::Accounts;
use crate::announce::{Announcer, Context};
use crate::conntrack::{Change, Load, Progress};
use crate::flow::{Direction, Flow};
use crate::frame::{FrameInfo, Packet};
use crate::gate::Resolving;
use crate::neighbour::ifaces::Nic;
use crate::offload::Offloader;
use crate::pipeline::Pipeline;
use crate::{
    Activity, Counters, DropReason, FiveTuple, FlowLabels, Frame, Gso, HashSeed, IfaceId,
    Interface, Limits, MacAddr, Outlier, Sink, Verdict, Volume,
};
use floating::HostTraffic;

/// Decides what happens to every frame that one ATM receives.
///
/// One thread owns it. All output goes to the [`Sink`] passed to each call, and it sends on behalf
/// of a VIP only if the lease is valid at that call's `now` (P1).
#[derive(Debug)]
pub struct Forwarder {
    pub(crate) pipeline: Pipeline,
    pub(crate) offloader: Offloader,
    announcer: Announcer,
    host_traffic: HostTraffic,
    /// The direction of the current frame, for the counters.
    direction: Direction,
}

impl Forwarder {
    /// Creates a forwarder with one interface, an empty table and no lease. Until a table is
    /// installed, every frame is left to the host's kernel.
    pub fn new(interface: Interface, limits: Limits, seed: &HashSeed) -> Self {
        Self {
            pipeline: Pipeline::new(interface, &limits, seed),
            offloader: Offloader::default(),
            announcer: Announcer::default(),
            host_traffic: HostTraffic::default(),
            direction: Direction::ToServer,
        }
    }

    /// Adds another interface, up to 256 in all. Call this before any other method.
    pub fn add_iface(&mut self, interface: Interface) {
        self.pipeline.routing.ifaces.add(interface);
    }

    /// Processes one frame from `iface`, counts it and returns its verdict. `waited` is the time
    /// that the frame spent in the socket.
    ///
    /// The frame's bytes may be modified, even if the verdict is a drop.
    pub fn receive(
        &mut self,
        iface: IfaceId,
        mut frame: Frame<'_>,
        waited: Duration,
        now: Instant,
        out: &mut impl Sink,
    ) -> Verdict {
        self.pipeline.labels = FlowLabels::default();
        self.direction = Direction::ToServer;
        let volume = Volume::of_frame(&frame);
        let mtu = self.pipeline.routing.ifaces.get(iface).interface.mtu;
        if volume.bytes > u64::from(mtu) && frame.offload.gso == Gso::None {
            frame.offload.gso = Gso::Merged;
        }
        let mut out = Resolving::new(out);
        let verdict = self.classify(iface, frame, waited, now, &mut out);
        if !out.unresolved.is_empty() {
            self.pipeline.queue_unresolved(out.unresolved);
        }
        self.pipeline
            .counters
            .count(verdict, self.pipeline.labels, (self.direction, volume));
        verdict
    }

    /// Returns the labels of the frame last passed to [`receive`](Self::receive).
    pub const fn labels(&self) -> FlowLabels {
        self.pipeline.labels
    }

    pub const fn counters(&self) -> &Counters {
        &self.pipeline.counters
    }

    /// Returns the number of connections in the table, including pending ones.
    pub fn connections(&self) -> usize {
        self.pipeline.flows.connections.len()
    }

    /// Returns the connection counts by virtual service and server. An ATM that is not active
    /// cannot tell open connections from closed ones, so it counts all of them as idle.
    pub fn loads(&self) -> BTreeMap<(VirtualServiceId, ServerId), Load> {
        let mut loads = self.pipeline.flows.connections.counts().loads.all();
        if self.pipeline.gate.lease().is_none() {
            for load in loads.values_mut() {
                load.idle += std::mem::take(&mut load.live);
                (load.inherited, load.silent) = (0, 0);
            }
        }
        loads
    }

    /// Returns the state and age of a connection, if it exists. For `last_use`, see
    /// [`Sink::last_use`].
    pub fn progress(
        &self,
        key: &ConnectionKey,
        now: Instant,
        last_use: impl Fn(&FiveTuple) -> Option<Instant>,
    ) -> Option<Progress> {
        let connections = &self.pipeline.flows.connections;
        connections.progress(Flow::from_key(key), now, last_use)
    }

    /// Lists the connections in `count` table entries, except ECMP connections that only other ATMs
    /// forward. Start with `from` = 0. A connection that opens between two calls may be missed.
    pub fn list_connections(&self, from: usize, count: usize) -> crate::Listing {
        self.pipeline.flows.connections.list(from, count)
    }

    /// Returns the connection log's lines since the last call.
    pub fn take_log(&mut self) -> crate::LogLines {
        self.pipeline.flows.connections.log.take()
    }

    /// Returns the clients with the most refusals in the last 5 to 10 minutes.
    pub fn refused_clients(&self, now: Instant) -> BTreeMap<IpAddr, crate::Refused> {
        self.pipeline.flows.refusals.recent(now)
    }

    /// Returns the MAC address of a next hop towards servers, if it is resolved.
    pub fn next_hop(&self, address: IpAddr) -> Option<MacAddr> {
        let known = |(_, nic): (IfaceId, &Nic)| {
            let position = nic.neighbours.position(address)?;
            nic.neighbours.mac(position)
        };
        self.pipeline.routing.ifaces.iter().find_map(known)
    }

    /// Returns the number of connections that are waiting for their note or record.
    pub const fn pending(&self) -> usize {
        self.pipeline.flows.connections.counts().pending
    }

    /// Returns the number of connections that went to their hashed server and have no committed
    /// record.
    pub const fn unrecorded(&self) -> usize {
        self.pipeline.flows.connections.counts().unrecorded.len()
    }

    /// Returns [`unrecorded`](Self::unrecorded) for each service that has such connections.
    pub fn unrecorded_by_service(&self) -> BTreeMap<VirtualServiceId, u32> {
        let services = self.pipeline.routing.table.services().iter();
        let unrecorded = &self.pipeline.flows.connections.counts().unrecorded;
        let counts = services.map(|it| (it.id, unrecorded.count(it.id)));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Returns the services whose `auto` scheduler currently works like `maglev`.
    pub fn hashing(&self, now: Instant) -> BTreeSet<VirtualServiceId> {
        let services = self.pipeline.routing.table.services().iter();
        let hashing = services.filter(|service| {
            service.hashing.role != AddressRole::None && service.hashing.auto_hashes(now)
        });
        hashing.map(|service| service.id).collect()
    }

    /// Returns the account of the unrecorded connections from this ATM's latest epoch. The result
    /// is valid only after the ATM has stopped forwarding.
    pub fn handover(&self, now: Instant) -> Handover {
        let services = self.pipeline.routing.table.services().iter();
        let (held, mut accounts) = (
            services.filter(|it| it.hashing.is_held()),
            Accounts::default(),
        );
        accounts.add(held, &self.pipeline.flows.connections, now);
        accounts.into_handover()
    }

    /// Returns the last version of the hash table for which this ATM has recorded the ECMP
    /// connections that it knows.
    pub fn recorded_version(&self) -> Option<u32> {
        self.pipeline.affinity.recorder.confirmed()
    }

    /// Returns the latest handshakes and probes of each service that has had any.
    pub fn activity(&self) -> BTreeMap<VirtualServiceId, Activity> {
        let services = self.pipeline.routing.table.services().iter();
        let used = services.filter(|it| it.activity != Activity::default());
        used.map(|it| (it.id, it.activity.clone())).collect()
    }

    /// Returns the servers whose handshakes fail to complete. The list is empty on a backup.
    pub fn outliers(&self, now: Instant) -> Vec<Outlier> {
        let services = self.pipeline.routing.table.services().iter();
        let outliers = services.flat_map(|service| service.outliers.report(service.id, now));
        outliers.collect()
    }

    /// The kernel filters out TCP and UDP packets whose verdict would be [`Verdict::Host`], so they
    /// never reach this function. To receive packets for more addresses, extend
    /// [`cluster_addresses`](Self::cluster_addresses).
    fn classify(
        &mut self,
        iface: IfaceId,
        frame: Frame<'_>,
        waited: Duration,
        now: Instant,
        out: &mut impl Sink,
    ) -> Verdict {
        let pipeline = &mut self.pipeline;
        let Some((link, packet)) = Ethernet::split(frame.bytes) else {
            return Verdict::Host;
        };
        let frame = FrameInfo {
            iface,
            link,
            offload: frame.offload,
            waited,
        };
        match link.ethertype {
            ethernet::IPV4 => {}
            ethernet::IPV6 if !nd::is_message(packet) => {}
            ethernet::ARP | ethernet::IPV6 => {
                let mut cx = Context {
                    ifaces: &mut pipeline.routing.ifaces,
                    table: &pipeline.routing.table,
                    gate: &pipeline.gate,
                    counters: &mut pipeline.counters,
                };
                let verdict = self.announcer.receive(&mut cx, frame, packet, now, out);
                pipeline.apply_neighbour_changes(now, out);
                return verdict;
            }
            _ => return Verdict::Host,
        }
        let verdict = self.classify_ip(frame, packet, now, out);
        if verdict == Verdict::Drop(DropReason::NotActive) {
            return self.await_switchover(frame, packet, now);
        }
        verdict
    }

    /// Handles an IP packet that is not a message of neighbour discovery.
    #[inline(always)]
    fn classify_ip(
        &mut self,
        frame: FrameInfo,
        packet: &mut [u8],
        now: Instant,
        out: &mut impl Sink,
    ) -> Verdict {
        let (pipeline, FrameInfo { iface, link, .. }) = (&mut self.pipeline, frame);
        let (source, destination) = match link.ethertype {
            ethernet::IPV4 => (
                ipv4::source(packet).map(IpAddr::V4),
                ipv4::destination(packet).map(IpAddr::V4),
            ),
            _ => (
                ipv6::source(packet).map(IpAddr::V6),
                ipv6::destination(packet).map(IpAddr::V6),
            ),
        };
        let for_vip =
            destination.is_some_and(|destination| pipeline.routing.table.is_vip(destination));
        let to_us = link.destination == pipeline.routing.ifaces.mac(iface);
        // This comes first, because the sender may also be a `nat` server.
        if to_us
            && !for_vip
            && let Some(beacon) = MemberBeacon::parse_routed(packet)
        {
            self.announcer.tie_breaker.record_routed(beacon, now);
            return Verdict::Host;
        }
        if to_us
            && pipeline.routing.table.may_be_reverse(source, packet)
            && let Ok(mut packet) = Packet::parse(packet, frame, now)
            && let Some(result) = pipeline.handle_reverse(&mut packet, out)
        {
            self.direction = Direction::ToClient;
            return result.unwrap_or_else(Verdict::Drop);
        }
        if !for_vip || !(to_us || link.destination.is_group()) {
            let (routing, counters) = (&mut pipeline.routing, &mut pipeline.counters);
            if to_us && let Some(atm) = ping::reply_source(packet) {
                routing.ifaces.get_mut(iface).loss.record_ping_reply(atm);
            } else if to_us
                && routing.learn_path_mtu(counters, source, destination, frame, packet, now)
            {
                pipeline.flows.journal(Change::Table);
            }
            return Verdict::Host;
        }
        let (routing, counters) = (&mut pipeline.routing, &mut pipeline.counters);
        let (gate, table) = (&pipeline.gate, &routing.table);
        let role = destination.map_or(Ok(()), |vip| gate.check_role(table, vip, now));
        if let Some(vip) = destination.filter(|vip| table.is_floating(*vip) && role.is_ok())
            && self.host_traffic.includes(table, vip, packet)
        {
            return Verdict::Host;
        }
        if let Some(source) = source.filter(|_| routing.ifaces.get(iface).neighbours.is_flooded()) {
            routing.solicit_sender(counters, source, frame, now, out);
        }
        let decided = match role.and_then(|()| pipeline.gate.permit(now, out)) {
            Ok(mut permit) => pipeline.handle_vip_packet(frame, packet, now, &mut permit),
            Err(fenced) => pipeline.relay_vip_frame(frame, packet, fenced, now, out),
        };
        decided.unwrap_or_else(Verdict::Drop)
    }
}
