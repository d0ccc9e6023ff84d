//! Writes notes, and releases the first packets whose notes a majority has (ADR-0066).

use std::collections::VecDeque;

use model::Instant;
use model::connections::ConnectionChange;
use model::connections::sticky::StickyKey;
use model::ids::{Epoch, ServerId};
use model::notes::{Batch, Item, Note, Stamp};

use super::Exclusive;
use super::without_notes::record_first;
use crate::conntrack::{Connections, HOLD_MAX, SyncEvent};
use crate::gate::TxPermit;
use crate::tracker::context::Context;
use crate::{DropReason, Sink};

/// No connection gets a note while the node has yet to take this many.
const UNSENT_MAX: usize = 1 << 16;
/// An empty batch follows this many notes of the kernel, so that each voter reads its ring.
const KERNEL_BATCH: usize = 1024;

/// The notes on their way to the voters.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// The stamp of new notes. Its serial number is that of `batch`.
    pub(super) stamp: Stamp,
    pub(super) batch: Batch,
    /// The notes in `batch`, and the new ones since the last checkpoint began.
    pub(super) unsent: usize,
    pub(super) fresh: usize,
    /// The notes that the kernel has written since the last batch.
    pub(super) by_kernel: usize,
    /// The stamp for the kernel, and the version of the voters, as of the latest checkpoint.
    pub(super) kernel_stamp: Stamp,
    pub(super) voters: u64,
    /// The oldest stamp with which the kernel may have written a note that has no entry yet.
    pub(crate) unread_from: Option<Stamp>,
    /// The entries whose notes no majority has yet, each with the note's serial number and time.
    waiting: VecDeque<(u64, u32, Instant)>,
    /// Set once this ATM is about to stop without a successor.
    pub(crate) is_closed: bool,
}

impl Notes {
    /// Takes the epoch and the generation of the table and the lease. Stamps never fall.
    pub(super) fn follow(&mut self, cx: &Context<'_>) {
        let table = cx.routing.table.stamp.unwrap_or_default();
        let lease = cx.gate.lease().map_or(Epoch(0), |it| it.epoch);
        self.stamp = Stamp {
            epoch: self.stamp.epoch.max(table.epoch).max(lease),
            generation: self.stamp.generation.max(table.generation),
            serial: self.stamp.serial.max(1),
        };
    }

    /// Returns the stamp for the kernel's notes. It has none from a change of the epoch or the
    /// generation until the next checkpoint.
    pub(crate) fn kernel_stamp(&self) -> Option<Stamp> {
        let era = |it: Stamp| (it.epoch, it.generation);
        Some(self.kernel_stamp).filter(|it| it.serial > 0 && era(*it) == era(self.stamp))
    }

    /// Checks that another connection may get a note.
    pub(crate) const fn admit(&self) -> Result<(), DropReason> {
        match (self.is_closed, self.unsent < UNSENT_MAX) {
            (true, _) => Err(DropReason::NotActive),
            (false, false) => Err(DropReason::ReplicatorFull),
            (false, true) => Ok(()),
        }
    }

    pub(super) fn push(&mut self, stamp: Stamp, note: Note) {
        self.unsent += 1;
        match self.batch.items.last_mut() {
            Some(Item::Page(last, notes)) if *last == stamp => notes.push(note),
            _ => self.batch.items.push(Item::Page(stamp, vec![note])),
        }
    }

    pub(crate) fn has_batch(&self) -> bool {
        self.batch != Batch::default() || self.by_kernel >= KERNEL_BATCH
    }

    pub(crate) fn take_batch(&mut self) -> Batch {
        let serial = self.stamp.serial;
        (self.stamp.serial, self.unsent, self.by_kernel) = (serial + 1, 0, 0);
        Batch {
            serial,
            voters: self.voters,
            ..std::mem::take(&mut self.batch)
        }
    }

    pub(super) fn awaits(&self, id: u32) -> bool {
        self.waiting.iter().any(|it| it.1 == id)
    }

    /// Returns the next pending entry whose note is in a batch up to `serial`.
    pub(crate) fn next_confirmed(&mut self, cx: &Context<'_>, serial: u64) -> Option<u32> {
        let connections = &cx.flows.connections;
        let mut confirmed = std::iter::from_fn(|| self.waiting.pop_front_if(|it| it.0 <= serial));
        let found = confirmed.find(|(_, id, since)| {
            connections.waits_since(*id, *since) && connections.noted.contains(*id)
        });
        found.map(|(_, id, _)| id)
    }
}

impl Exclusive {
    /// Tells the voters of a connection's binding. A pending one then waits for a majority.
    pub(super) fn note<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        id: u32,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        match cx
            .routing
            .table
            .takes_notes(cx.flows.connections[id].flow.service())
        {
            true => self.push_note(&mut cx.flows.connections, id, now),
            false => record_first(&mut cx.flows.connections, id, permit),
        }
    }

    pub(super) fn push_note(&mut self, connections: &mut Connections, id: u32, now: Instant) {
        let notes = &mut self.notes;
        connections.sync(id, SyncEvent::Noted);
        connections.noted.insert(id);
        let (flow, binding) = connections[id].owner();
        notes.push(notes.stamp, Note::of_connection(flow.key(), binding));
        notes.fresh += 1;
        let is_overdue = |it: &mut (u64, u32, Instant)| it.2 + HOLD_MAX * 2 < now;
        while notes.waiting.pop_front_if(is_overdue).is_some() {}
        notes.waiting.push_back((notes.stamp.serial, id, now));
    }

    /// Tells the voters and the log of a sticky client's server, unless the log has it.
    pub(super) fn note_client<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (key, server): (StickyKey, ServerId),
        permit: &mut TxPermit<'_, S>,
    ) {
        let connections = &mut cx.flows.connections;
        if connections.sticky().has_record(key, server) {
            return;
        }
        connections.sticky_mut().expect_record(key);
        // If the request is lost, the client's next connection repeats it.
        let _has_note = permit.write(ConnectionChange::Stick(key, server));
        if cx.routing.table.takes_notes(key.service) {
            self.notes
                .push(self.notes.stamp, Note::of_client(key, server));
            connections.noted.has_changed = true;
        }
    }
}
