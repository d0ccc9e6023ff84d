//! Forwards the probes that other ATMs send to a VIP (ADR-0046).
//!
//! Invariant: a probe takes a client's path to the server and back, but has no connection entry, no
//! sync record and no counter of its service, and does not advance the scheduler.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use conf::ForwardingMethod;
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;

use super::emitter::Piece;
use super::{FlowLabels, Pipeline};
use crate::activity::{PROBE_PORT, ProbeArrival};
use crate::flow::{Flow, ReverseKey};
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::limiter::Limiter;
use crate::nat::translate::Translation;
use crate::routing::Path;
use crate::transport::Segment;
use crate::verdict::Outcome;
use crate::{DropReason, Sink, Verdict, nat};

/// The number of probes that are remembered. An ATM sends at most 100 a second, and a reply takes a
/// few milliseconds.
const PROBES_MAX: usize = 256;

/// The time for which a probe's reply and its final RST are forwarded.
const LIFETIME: Duration = Duration::from_secs(2);

/// The lowest source port of a probe after NAT. Clients may be using the ports above it.
const NAT_PORT_MIN: u16 = PROBE_PORT - 7;

/// Limits forged probes to 1,000 a second. Six other ATMs send at most 600.
const LIMIT_INTERVAL: Duration = Duration::from_millis(1);
const LIMIT_BURST: u32 = 100;

/// The latest probes, oldest first.
#[derive(Debug)]
pub(crate) struct Probes {
    latest: VecDeque<Probe>,
    /// The number of probes so far, which rotates the ports after NAT.
    count: u16,
    limit: Limiter,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    flow: Flow,
    server: ServerId,
    /// The source address and port that a server behind NAT sees.
    source: Option<(IpAddr, u16)>,
    /// The five-tuple of the server's reply, if that passes through this ATM.
    reply: Option<ReverseKey>,
    at: Instant,
}

impl Probes {
    pub(super) const fn new() -> Self {
        Self {
            latest: VecDeque::new(),
            count: 0,
            limit: Limiter::new(LIMIT_INTERVAL, LIMIT_BURST),
        }
    }

    /// Returns the source ports for the next probe after NAT, the best first. They rotate, so that
    /// the probes of two ATMs to one server do not collide.
    fn nat_ports(&self) -> impl Iterator<Item = u16> {
        let ports = (NAT_PORT_MIN..=PROBE_PORT).rev();
        let count = ports.len();
        ports
            .cycle()
            .skip(usize::from(self.count) % count)
            .take(count)
    }

    fn insert(&mut self, probe: Probe) {
        if self.latest.len() == PROBES_MAX {
            self.latest.pop_front();
        }
        self.latest.push_back(probe);
        self.count = self.count.wrapping_add(1);
    }

    fn find(&self, now: Instant, is_wanted: impl FnMut(&&Probe) -> bool) -> Option<Probe> {
        let mut live = self
            .latest
            .iter()
            .rev()
            .take_while(|it| now < it.at + LIFETIME);
        live.find(is_wanted).copied()
    }
}

impl Pipeline {
    #[inline(always)]
    pub(super) fn is_probe(&self, flow: Flow) -> bool {
        flow.port() == PROBE_PORT
            && self.routing.is_atm_address(flow.client())
            && !self.routing.table.is_outbound(flow)
    }

    /// Forwards a probe's SYN, its RST or its datagram. Other segments are dropped, so that no
    /// TCP connection can get past `allow=` in this way.
    #[cold]
    pub(super) fn handle_probe<S: Sink>(
        &mut self,
        flow: Flow,
        packet: &mut Packet<'_>,
        segment: &Segment,
        permit: &mut TxPermit<'_, S>,
    ) -> Verdict {
        let now = packet.now;
        self.labels = FlowLabels::default();
        if segment.opens && !self.probes.limit.take(now) {
            return Verdict::Probe;
        }
        if segment.opens {
            let service = self.routing.table.service_of(flow.service());
            let server = service.ok().and_then(|it| it.next_probed());
            let sent = server.ok_or(DropReason::NoServer).and_then(|server| {
                let probe = self.bind_probe(flow, server, now)?;
                self.probes.insert(probe);
                self.send_probe(&probe, packet, permit)
            });
            self.record_probe(flow, server, sent.err(), now);
        } else if segment.resets()
            && let Some(probe) = self.probes.find(now, |it| it.flow == flow)
        {
            // If this fails, the server's half-open connection expires instead.
            let _sent = self.send_probe(&probe, packet, permit);
        }
        Verdict::Probe
    }

    /// Forwards a server's reply to a probe. Returns `None` if the packet is no such reply.
    #[inline]
    pub(super) fn handle_probe_reply<S: Sink>(
        &mut self,
        reply: ReverseKey,
        packet: &mut Packet<'_>,
        out: &mut S,
    ) -> Option<Outcome> {
        if reply.peer_port < NAT_PORT_MIN {
            return None;
        }
        let Probe { flow, server, .. } =
            self.probes.find(packet.now, |it| it.reply == Some(reply))?;
        if !self.routing.came_from_server(server, packet.frame) {
            return None;
        }
        let permit = self.permit_for((flow.service(), server), packet, out);
        self.labels = FlowLabels::default();
        Some(permit.and_then(|mut permit| {
            let vip = self.routing.table.service_of(flow.service())?.vip;
            let path = Path {
                egress: self
                    .routing
                    .egress_to_client((vip, flow.client()), false, packet.now)?,
                translation: Some(Translation {
                    source: Some((vip, flow.vip_port())),
                    destination: Some((flow.client(), flow.port())),
                }),
            };
            let _sent = self.transmit(packet, &path, Piece::WithHeader, &mut permit)?;
            Ok(Verdict::Probe)
        }))
    }

    fn record_probe(
        &mut self,
        flow: Flow,
        server: Option<ServerId>,
        dropped: Option<DropReason>,
        at: Instant,
    ) {
        if let Ok(service) = self.routing.table.service_mut_of(flow.service()) {
            service.activity.probe = Some(ProbeArrival {
                at,
                server,
                dropped,
            });
        }
    }

    /// Chooses the addresses and ports that the server sees. With plain NAT, the source becomes the
    /// VIP, because a server would reply directly to an ATM on its own network.
    fn bind_probe(&self, flow: Flow, server: ServerId, now: Instant) -> Result<Probe, DropReason> {
        let table = &self.routing.table;
        let (known, vip) = (table.server(server)?, table.service_of(flow.service())?.vip);
        let binding = Binding {
            server,
            source_port: NonZeroU16::new(PROBE_PORT),
        };
        let (mut reply, mut source) = (nat::reverse_key(table, flow, binding), None);
        if let Some(reply) = reply
            .as_mut()
            .filter(|_| known.method == ForwardingMethod::Nat)
        {
            let peer = known.source.unwrap_or(vip);
            let mut keys = self.probes.nat_ports().map(|peer_port| ReverseKey {
                peer,
                peer_port,
                ..*reply
            });
            let free = keys.find(|key| self.flows.connections.find_reverse(key).is_none());
            *reply = free.ok_or(DropReason::NatPortsExhausted)?;
            source = Some((peer, reply.peer_port));
        }
        Ok(Probe {
            flow,
            server,
            source,
            reply,
            at: now,
        })
    }

    fn send_probe<S: Sink>(
        &mut self,
        probe: &Probe,
        packet: &mut Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let mut path = self.routing.path(probe.flow, probe.server.into())?;
        if let Some(translation) = &mut path.translation {
            translation.source = probe.source;
        }
        self.transmit(packet, &path, Piece::WithHeader, permit)
    }
}
