//! Reads the kernel's reports of the packets that it has forwarded, and the notes that it keeps.

use std::net::IpAddr;
use std::num::NonZeroU16;

use conf::Protocol;
use dataplane_maps::{self as maps, Maps, Report};
use dataplane_wire::tcp::{self, Tcp};
use model::Instant;
use model::connections::Binding;
use model::ids::{Epoch, ServerId, VirtualServiceId};
use model::notes::{Item, Note, Stamp};

use crate::flow::Flow;
use crate::table::services::ServiceTable;
use crate::transport::Segment;

#[derive(Debug)]
pub(crate) struct Reported {
    pub(crate) flow: Flow,
    pub(crate) server: ServerId,
    pub(crate) segment: Segment,
    pub(crate) is_reply: bool,
    /// Set if the kernel has inserted the connection's bindings for this packet.
    pub(crate) is_new: bool,
    pub(crate) at: Instant,
}

impl Reported {
    pub(crate) fn parse(table: &ServiceTable, report: &Report) -> Option<Self> {
        let flow = &report.flow;
        let service = table.service_of(VirtualServiceId(flow.service)).ok()?;
        let client = client_of(flow, service.vip.is_ipv6());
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
            at: Instant::from_nanos(report.at),
        })
    }
}

/// Takes the notes that a kernel has kept since the last call: its own, and those it has echoed.
pub fn kept_notes(maps: &impl Maps) -> Vec<Item> {
    let mut pages = Vec::new();
    maps.read_notes(|kept| {
        let ([epoch, generation, serial], it) = (kept.stamp, &kept.flow);
        let stamp = Stamp {
            epoch: Epoch(epoch),
            generation,
            serial,
        };
        let (client, service) = (
            client_of(it, kept.is_ipv6 != 0),
            VirtualServiceId(it.service),
        );
        let flow = Flow::new(client, it.client_port.get(), service, it.vip_port.get());
        let note = Note::of_connection(flow.key(), binding(ServerId(it.server), kept.source_port));
        match pages.last_mut() {
            Some(Item::Page(last, notes)) if *last == stamp => notes.push(note),
            _ => pages.push(Item::Page(stamp, vec![note])),
        }
    });
    pages
}

pub(super) fn binding(server: ServerId, source_port: maps::Port) -> Binding {
    Binding {
        server,
        source_port: NonZeroU16::new(source_port.get()),
    }
}

fn client_of(flow: &maps::Flow, is_ipv6: bool) -> IpAddr {
    let [a, b, c, d, ..] = flow.client;
    match is_ipv6 {
        true => flow.client.into(),
        false => [a, b, c, d].into(),
    }
}
