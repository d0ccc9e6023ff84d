//! Decides which flows are offloaded to the BPF fast path, and which frames bypass the forwarder.

pub(crate) mod fast_path;
pub(crate) mod handshakes;
pub(crate) mod home_maps;
pub(crate) mod invalidation;
pub(crate) mod punts;

use std::net::{IpAddr, SocketAddr};

use dataplane_wire::ip::Ip;

use crate::frame::FrameInfo;
use crate::neighbour::UNRESOLVED;
use crate::pipeline::Forwarder;
use crate::routing::Path;
use crate::transport::Segment;
use crate::{FastPath, FiveTuple, Gso};
use fast_path::{Direction, FlowSpec};

/// The addresses whose TCP and UDP packets the forwarder must receive. It leaves all others to the
/// host and learns nothing from them, so they may bypass it (ADR-0033).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterAddresses {
    /// Packets to these VIPs are always needed. Those of other ATMs may have to be relayed.
    pub balanced: Vec<IpAddr>,
    /// Packets to these floating addresses without services are needed unless the lease is valid.
    pub floating: Vec<IpAddr>,
    /// Packets from these addresses are always needed. The list may have duplicates.
    pub behind_nat: Vec<IpAddr>,
}

impl Forwarder {
    /// Returns the addresses of the installed table whose packets must not bypass the forwarder.
    pub fn cluster_addresses(&self) -> ClusterAddresses {
        let table = &self.routing.table;
        let vips = table.vips.iter().copied();
        let (floating, balanced) = vips.partition(|vip| {
            table.is_floating(*vip) && !table.is_mixed(*vip) && table.serves(*vip)
        });
        ClusterAddresses {
            balanced,
            floating,
            behind_nat: table.behind_nat().collect(),
        }
    }

    /// Counts frames that have bypassed the forwarder, as left to the host.
    pub fn count_bypassed(&mut self, frames: u64) {
        self.counters.count_bypassed(frames);
    }

    /// Returns the flow entries for the kernel's fast path.
    pub const fn fast_path(&mut self) -> &mut FastPath {
        &mut self.flows.connections.fast_path
    }

    /// Adds the frames that the kernel has forwarded to the counters. `read` returns the frames,
    /// packets and bytes of the kernel counter with the given index.
    pub fn count_offloaded(&mut self, read: impl Fn(u32) -> [u64; 3]) {
        self.flows
            .connections
            .fast_path
            .count(read, &mut self.counters);
    }

    /// Offloads this flow to the BPF fast path if it is eligible. Call before rewriting `packet`.
    #[cold]
    pub(crate) fn offload_flow(
        &mut self,
        (id, direction): (u32, Direction),
        frame: FrameInfo,
        packet: &Ip<&mut [u8]>,
        path: &Path,
    ) -> Option<()> {
        let entry = &self.flows.connections[id];
        let (flow, binding) =
            (entry.is_established() && entry.may_offload()).then(|| entry.owner())?;
        let service = self.routing.table.service_of(flow.service()).ok()?;
        // If the port has moved to another service, a new connection may have the same five-tuple.
        let owner = self
            .routing
            .table
            .find_service(service.vip, service.protocol, flow.vip_port());
        let owner = owner.and_then(|at| self.routing.table.service(at)).ok()?;
        let next_hop = path.egress.next_hop.filter(|mac| *mac != UNRESOLVED)?;
        let is_own = self.routing.ifaces.is_own_mac(next_hop)
            || self.routing.ifaces.is_own_mac(frame.link.source);
        if owner.id != service.id || service.outbound || is_own {
            return None;
        }
        let is_on_link = direction == Direction::ToClient
            && self
                .routing
                .table
                .is_on_link(flow.client(), path.egress.iface);
        let segment = Segment::parse(packet).ok()?;
        let flow_spec = FlowSpec {
            epoch: self.gate.lease()?.epoch,
            labels: self.labels,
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
        self.fast_path()
            .add(id, (flow, binding), direction, &flow_spec)
    }
}
