//! The forwarder's part in the notes that the kernel writes (ADR-0066).

use std::time::Duration;

use dataplane_maps::{Maps, Noting};
use dataplane_wire::ethernet;
use dataplane_wire::ip::Ip;
use model::Instant;

use super::Forwarder;
use crate::affinity::exclusive::KernelNote;
use crate::offload::{Reported, Waiting};
use crate::{Checksum, Event, Frame, IfaceId, Offload, Sink};

/// The offset of the checksum in a TCP header.
const CHECKSUM_AT: u16 = 16;

impl Forwarder {
    /// Gives the kernel the present voters and stamp. A checkpoint waits for this.
    pub(super) fn update_echoes(&mut self, maps: &impl Maps, now: Instant, out: &mut impl Sink) {
        let (notes, echoes) = (
            &self.pipeline.affinity.exclusive.notes,
            &self.offloader.echoes,
        );
        let stamp = notes
            .kernel_stamp()
            .filter(|_| self.pipeline.gate.lease().is_some());
        let wanted = stamp.and_then(|it| Some((echoes.routes(&self.pipeline.routing)?, it)));
        if wanted != echoes.written {
            // Only one word of the stamp can change while the kernel reads it.
            let goes_on =
                (wanted.as_ref().zip(echoes.written.as_ref())).is_some_and(|(new, old)| {
                    (&new.0, new.1.epoch, new.1.generation)
                        == (&old.0, old.1.epoch, old.1.generation)
                });
            if !goes_on && echoes.written.is_some() {
                maps.set_noting(None);
                self.withdraw(maps, now, out);
            }
            if let Some((voters, stamp)) = &wanted {
                maps.set_voters(voters);
                maps.set_stamp([stamp.epoch.0, stamp.generation, stamp.serial]);
                self.replay_reports(maps, now, out);
            }
            self.offloader.echoes.written = wanted;
        }
        let (notes, echoes) = (
            &mut self.pipeline.affinity.exclusive.notes,
            &self.offloader.echoes,
        );
        notes.unread_from = echoes.unread_from();
        let has_room = self
            .pipeline
            .flows
            .connections
            .counts()
            .has_spare_capacity();
        echoes.switch(has_room && notes.admit().is_ok(), maps, now);
    }

    /// Tracks a first packet that the kernel has noted, as soon as it is known who sends it.
    pub(super) fn await_echo(
        &mut self,
        report: Reported,
        noting: &Noting,
        maps: &impl Maps,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let written = self.offloader.echoes.written.as_ref();
        let mut waiting = Waiting {
            report,
            noting: *noting,
            stamp: written.map(|it| it.1).unwrap_or_default(),
            since: now,
        };
        if !maps.is_waiting(noting.ticket) {
            return self.settle(&waiting, maps, now, out);
        }
        // An update may remove its bindings while it has no entry.
        waiting.report.is_new = false;
        (self.offloader.echoes.waiting).insert(waiting.report.flow, waiting);
    }

    /// Ends the wait of the first packets that match `is_over`.
    pub(super) fn settle_echoes(
        &mut self,
        is_over: impl Fn(&Waiting) -> bool,
        maps: &impl Maps,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let waiting = &mut self.offloader.echoes.waiting;
        for (_, over) in Vec::from_iter(waiting.extract_if(.., |_, it| is_over(it))) {
            self.settle(&over, maps, now, out);
        }
    }

    pub(super) fn settle(
        &mut self,
        it: &Waiting,
        maps: &impl Maps,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let (echoes, ticket) = (&mut self.offloader.echoes, it.noting.ticket);
        let is_sent = !(maps.is_waiting(ticket) && maps.cancel(ticket));
        if is_sent || it.is_overdue(now) {
            echoes.observe(is_sent, now);
        }
        if !is_sent {
            echoes.missed.push(it.noting);
            if it.is_overdue(now) {
                self.pipeline.counters.count_event(Event::EchoMissed);
            }
        }
        let note = KernelNote {
            flow: it.report.flow,
            binding: it.binding(),
            segment: &it.report.segment,
            is_new: it.report.is_new,
            is_sent,
        };
        self.pipeline.replay_noted(&note, now, out);
    }

    /// Handles the first packets that the kernel has not sent, as if they had just arrived.
    pub(super) fn receive_missed(&mut self, now: Instant, out: &mut impl Sink) {
        for mut missed in std::mem::take(&mut self.offloader.echoes.missed) {
            let bytes = &mut missed.frame[..missed.len.into()];
            let offload = Offload {
                checksum: partial_checksum(bytes).unwrap_or_default(),
                ..Offload::default()
            };
            let frame = Frame { bytes, offload };
            let _counted = self.receive(IfaceId(missed.iface), frame, Duration::ZERO, now, out);
        }
    }
}

/// Recognises a TCP checksum that its sender has left to a device, which a copy does not show.
fn partial_checksum(frame: &[u8]) -> Option<Checksum> {
    let packet = Ip::parse(frame.get(ethernet::HEADER_LEN..)?).ok()?;
    let segment = packet.payload();
    let sum = packet
        .pseudo_header(segment.len().try_into().ok()?)
        .folded();
    let field = segment.get(CHECKSUM_AT.into()..)?.first_chunk()?;
    let start = (ethernet::HEADER_LEN + packet.header().len())
        .try_into()
        .ok()?;
    let offset = CHECKSUM_AT;
    (u16::from_be_bytes(*field) == sum).then_some(Checksum::Partial { start, offset })
}
