//! Tracks the segments that the kernel has sent to their homes (ADR-0034). Each has the effect on
//! the connection table that it has in `segment`, but its server is already decided.

use std::net::IpAddr;

use conf::Protocol;
use dataplane_wire::tcp::{self, Tcp};
use model::Instant;
use model::ids::ServerId;

use super::Forwarder;
use crate::conntrack::{Flow, SyncState};
use crate::transport::Segment;
use crate::{Event, Sink};

/// A segment that the kernel has sent to its home, laid out as `struct report` in atm.bpf.c.
pub type Report = [u8; 40];

impl Forwarder {
    /// Updates the connection table for a segment that the kernel has sent by the latest
    /// [`HomeMaps`](super::HomeMaps). This sends no frame, and works without the lease.
    pub fn replay(&mut self, report: &Report, now: Instant, out: &mut impl Sink) {
        let Some((flow, home, segment)) = self.parse_report(report) else {
            return;
        };
        let known = self.flows.connections.find(flow);
        let known = known.filter(|id| !self.remove_reused_home(*id, &segment));
        let id = match known {
            Some(id) => Some(id),
            None if segment.opens => return self.replay_syn(flow, home, &segment, now, out),
            None => self.replay_unknown(flow, home, &segment, now),
        };
        let connections = &mut self.flows.connections;
        // A segment that has overtaken its veto says nothing about the entry's server.
        let Some(id) = id.filter(|id| connections[*id].usable_binding() == Ok(home.into())) else {
            return;
        };
        connections.inherit(id);
        connections.check_sequence(id, segment.kind, segment.sequence, now);
        let service = self.routing.table.service_of(flow.service());
        if service.is_ok_and(|it| it.observes(segment.kind)) && connections[id].is_starting() {
            self.observe_handshake(id, segment.kind, false, now);
        }
        self.touch_by_client(id, &segment, now);
    }

    fn parse_report(&self, report: &Report) -> Option<(Flow, ServerId, Segment)> {
        let [.., a, b, c, d] = *report;
        let (len, template) = (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
        let template = self.published.templates.get(usize::from(template))?;
        let client = match self.routing.table.service_of(template.service).ok()?.vip {
            IpAddr::V4(_) => IpAddr::from(*report.first_chunk::<4>()?),
            IpAddr::V6(_) => IpAddr::from(*report.first_chunk::<16>()?),
        };
        // The report lacks the options.
        let mut header = [0; tcp::MAX_HEADER_LEN];
        header[..tcp::MIN_HEADER_LEN].copy_from_slice(&report[16..36]);
        let segment = Segment::from_tcp(&Tcp::parse(&header).ok()?, len.into());
        let (port, vip_port) = (segment.source_port, segment.destination_port);
        let flow = Flow::new(client, port, template.service, vip_port);
        Some((flow, template.server, segment))
    }

    fn replay_syn(
        &mut self,
        flow: Flow,
        home: ServerId,
        segment: &Segment,
        now: Instant,
        out: &mut impl Sink,
    ) {
        if let Ok(service) = self.routing.table.service_mut_of(flow.service()) {
            let is_log_slow = self.flows.connections.backlog.is_log_slow(now);
            service.homes.note_first_packet(is_log_slow, now);
        }
        if let Ok(mut permit) = self.gate.permit(now, out) {
            self.flows.make_room(&mut self.counters, now, &mut permit);
        }
        let connections = &mut self.flows.connections;
        if connections.admit(false).is_err() {
            return self.note_overflow(flow, now);
        }
        let Ok(id) = connections.open(
            (flow, home.into()),
            Protocol::Tcp,
            SyncState::Home,
            None,
            now,
        ) else {
            return;
        };
        connections.set_initial_sequence(id, segment.sequence);
        self.counters.count_event(Event::ConnectionOpened);
        self.counters.count_event(Event::ConnectionAtHome);
    }

    /// Adopts the connection of a segment without an entry if it may be alive, and returns its ID.
    fn replay_unknown(
        &mut self,
        flow: Flow,
        home: ServerId,
        segment: &Segment,
        now: Instant,
    ) -> Option<u32> {
        let may_complete = self.flows.lost_handshakes.contains(flow, now);
        let may_live =
            !segment.resets() && (may_complete || self.home_of_unknown(flow, now).is_some());
        if may_live && let Some(id) = self.adopt(flow, home, None, now) {
            return Some(id);
        }
        self.note_untracked(flow, may_live, now);
        None
    }
}
