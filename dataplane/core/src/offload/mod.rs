//! Decides which flows are offloaded to the BPF fast path, and which frames bypass the forwarder.

pub(crate) mod fast_path;
pub(crate) mod hashing_maps;
pub(crate) mod invalidation;
pub(crate) mod punts;

use std::net::{IpAddr, SocketAddr};

use dataplane_wire::ip::Ip;

use crate::flow::Direction;
use crate::frame::FrameInfo;
use crate::neighbour::UNRESOLVED;
use crate::routing::Path;
use crate::tracker::context::Context;
use crate::transport::Segment;
use crate::{FiveTuple, FlowLabels, Gso};
use fast_path::FlowSpec;

/// The addresses whose TCP and UDP packets the forwarder must receive. Other TCP and UDP packets
/// may bypass the forwarder, because it would only leave them to the host (ADR-0033).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterAddresses {
    /// The forwarder always needs packets to these VIPs. If another ATM owns the VIP, they may have
    /// to be relayed.
    pub balanced: Vec<IpAddr>,
    /// The floating addresses without services. The forwarder needs packets to them only while it
    /// has no valid lease.
    pub floating: Vec<IpAddr>,
    /// The forwarder always needs packets from these addresses. The list may have duplicates.
    pub behind_nat: Vec<IpAddr>,
}

/// Offloads this flow to the BPF fast path if it is eligible. Call before rewriting `packet`.
#[cold]
pub(crate) fn offload_flow(
    cx: &mut Context<'_>,
    (id, direction): (u32, Direction),
    frame: FrameInfo,
    packet: &Ip<&mut [u8]>,
    path: &Path,
) -> Option<()> {
    let entry = &cx.flows.connections[id];
    let is_sampled = entry.is_sampled && direction == Direction::ToServer;
    let is_eligible = entry.is_established() && entry.may_offload() && !is_sampled;
    let (flow, binding) = is_eligible.then(|| entry.owner())?;
    let service = cx.service(flow).ok()?;
    // Do not offload if the port has moved to another service, because a new connection to that
    // service may have the same five-tuple.
    let owner = cx
        .routing
        .table
        .find_service(service.vip, service.protocol, flow.vip_port());
    let owner = owner.and_then(|at| cx.routing.table.service(at)).ok()?;
    let next_hop = path.egress.next_hop.filter(|mac| *mac != UNRESOLVED)?;
    let is_own =
        cx.routing.ifaces.is_own_mac(next_hop) || cx.routing.ifaces.is_own_mac(frame.link.source);
    if owner.id != service.id || service.outbound || is_own {
        return None;
    }
    let is_on_link = direction == Direction::ToClient
        && cx
            .routing
            .table
            .is_on_link(flow.client(), path.egress.iface);
    let segment = Segment::parse(packet).ok()?;
    let flow_spec = FlowSpec {
        epoch: cx.gate.lease()?.epoch,
        labels: FlowLabels {
            service: Some(service.id),
            server: Some(binding.server),
        },
        tuple: FiveTuple {
            protocol: segment.protocol,
            source: SocketAddr::new(packet.source(), segment.source_port),
            destination: SocketAddr::new(packet.destination(), segment.destination_port),
        },
        iface: frame.iface,
        ours: frame.link.destination,
        is_on_link,
        no_offload: packet.is_fragment() || matches!(frame.offload.gso, Gso::Udp { .. }),
        egress: path.egress,
        translation: path.translation,
    };
    cx.flows
        .connections
        .fast_path
        .add(id, (flow, binding), direction, &flow_spec)
}
