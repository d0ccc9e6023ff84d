//! Reads the kernel's report of a packet that it has forwarded.

use std::net::IpAddr;

use conf::Protocol;
use dataplane_maps::Report;
use dataplane_wire::tcp::{self, Tcp};
use model::ids::{ServerId, VirtualServiceId};

use crate::flow::Flow;
use crate::table::services::ServiceTable;
use crate::transport::Segment;

pub(crate) struct Reported {
    pub(crate) flow: Flow,
    pub(crate) server: ServerId,
    pub(crate) segment: Segment,
    pub(crate) is_reply: bool,
    /// Set if the kernel has inserted the connection's bindings for this packet.
    pub(crate) is_new: bool,
}

impl Reported {
    pub(crate) fn parse(table: &ServiceTable, report: &Report) -> Option<Self> {
        let flow = &report.flow;
        let service = table.service_of(VirtualServiceId(flow.service)).ok()?;
        let client = match service.vip {
            IpAddr::V4(_) => IpAddr::from(*flow.client.first_chunk::<4>()?),
            IpAddr::V6(_) => IpAddr::from(flow.client),
        };
        let (port, vip_port) = (flow.client_port.get(), flow.vip_port.get());
        let segment = match service.protocol {
            Protocol::Udp => Segment::from_udp(port, vip_port),
            Protocol::Tcp => {
                // The report does not include the TCP options.
                let mut header = [0; tcp::MAX_HEADER_LEN];
                header[..tcp::MIN_HEADER_LEN].copy_from_slice(&report.tcp);
                Segment::from_tcp(&Tcp::parse(&header).ok()?, report.len.into())
            }
        };
        Some(Self {
            flow: Flow::new(client, port, service.id, vip_port),
            server: ServerId(flow.server),
            segment,
            is_reply: report.is_reply != 0,
            is_new: report.is_new != 0,
        })
    }
}
