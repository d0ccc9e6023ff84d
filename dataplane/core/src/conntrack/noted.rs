//! Tracks the entries of which a voter may have a note (ADR-0066).
//!
//! Invariant: such an entry stays, if only as a tombstone in the state `Leaving`, until a majority
//! has a checkpoint without it. So no connection goes by hash while a successor could find an older
//! note of its key.

use std::collections::BTreeMap;
use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::Binding;
use model::connections::phase::{Phase, Update};
use model::ids::VirtualServiceId;
use model::notes::Note;

use super::id_set::IdSet;
use super::{
    Connection, Connections, Doubt, ENTRIES_MAX, FlowState, Offloading, SyncEvent, SyncState, Trust,
};
use crate::DropReason;
use crate::flow::Flow;
use crate::frame::Packet;

#[derive(Debug, Default)]
pub(crate) struct Noted {
    all: IdSet,
    /// Those that the latest checkpoint leaves out, as far as it has got.
    omitted: IdSet,
    /// Set if a checkpoint would now say something else than the latest one.
    pub(crate) has_changed: bool,
    /// The binding in the log, for each recorded entry that has another one.
    former: BTreeMap<Flow, Binding>,
    /// Set while a record reaches no other ATM, and so must not replace a note that they have.
    is_fork: bool,
    /// Stays set until a checkpoint begins under a lease. Before that, the fork may have been
    /// dropped rather than merged.
    was_fork: bool,
    /// Those that were opened without a majority.
    private: IdSet,
}

impl Noted {
    pub(crate) fn contains(&self, id: u32) -> bool {
        self.all.contains(id)
    }

    pub(crate) fn first_from(&self, from: u32) -> Option<u32> {
        self.all.first_from(from)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u32> {
        std::iter::successors(self.first_from(0), |id| self.first_from(id + 1))
    }

    pub(crate) fn insert(&mut self, id: u32) {
        self.all.insert(id);
        self.omitted.remove(id);
        self.private.remove(id);
        self.has_changed = true;
    }

    pub(crate) fn make_private(&mut self, id: u32) {
        self.private.insert(id);
    }

    pub(crate) const fn is_fork(&self) -> bool {
        self.is_fork
    }

    pub(super) fn set_fork(&mut self, is_fork: bool) {
        if self.is_fork && !is_fork {
            // The next checkpoint gives the other ATMs the private notes as well.
            (self.has_changed, self.private) = (true, IdSet::default());
        }
        self.is_fork = is_fork;
        self.was_fork |= is_fork;
    }

    /// Notes that this ATM has a lease, so that its records are those of its table.
    pub(crate) const fn trust_records(&mut self) {
        self.was_fork = self.is_fork;
    }

    pub(crate) fn begin_checkpoint(&mut self) {
        self.omitted.clone_from(&self.all);
        self.has_changed = false;
    }

    #[inline]
    pub(super) fn touch(&mut self, id: u32) {
        self.has_changed |= self.all.contains(id);
    }

    #[inline]
    pub(super) fn remove(&mut self, id: u32, flow: Flow) {
        self.all.remove(id);
        self.omitted.remove(id);
        if !self.former.is_empty() {
            self.former.remove(&flow);
        }
    }

    /// Says which binding the log has for a key, or with `None` that it has no other one.
    pub(crate) fn set_former(&mut self, flow: Flow, binding: Option<Binding>) {
        match binding {
            Some(binding) => self.former.insert(flow, binding),
            None => self.former.remove(&flow),
        };
    }
}

impl Connection {
    /// Returns whether this is a tombstone that has given up its server and its ports.
    pub(crate) fn is_void(&self) -> bool {
        self.is_leaving() && self.binding.server == Self::NO_SERVER
    }

    /// Returns whether a successor could find this connection only by a note.
    pub(crate) fn needs_note(&self) -> bool {
        let is_revived = || self.is_recorded_as_closed() && self.phase() != Phase::Closed;
        let is_unrecorded = matches!(
            self.record,
            SyncState::Noted | SyncState::Requested | SyncState::CloseRequested
        );
        !self.is_leaving()
            && (is_unrecorded || (self.record == SyncState::Committed && is_revived()))
    }
}

impl Connections {
    /// Returns whether the voters must keep the note that they may have of an entry.
    fn keeps_note(&self, id: u32) -> bool {
        let (entry, noted) = (&self[id], &self.noted);
        entry.needs_note() || (noted.was_fork && !noted.private.contains(id) && !entry.is_leaving())
    }

    /// Returns an entry's note for the running checkpoint, if it needs one. `is_final` is set if no
    /// packet will follow.
    pub(crate) fn list_note(&mut self, id: u32, is_final: bool, now: Instant) -> Option<Note> {
        let entry = Some(&self.entries[id]).filter(|_| self.keeps_note(id))?;
        let is_young = entry.state == FlowState::HalfOpen
            || (entry.state == FlowState::Established && !self.is_old(id, now));
        let is_known = !matches!(entry.state, FlowState::Pending | FlowState::Unconfirmed)
            && (is_final || !is_young);
        let ((key, update), binding) = (entry.update(now), entry.binding);
        self.entries.noted.omitted.remove(id);
        Some(Note {
            key,
            binding,
            update: is_known.then_some(update),
        })
    }

    /// Forgets the next note that a confirmed checkpoint has made void, and removes its tombstone.
    /// Returns its ID, or `None` if none is left from `from` on.
    pub(crate) fn sweep_note(&mut self, from: u32) -> Option<u32> {
        let id = self.noted.omitted.first_from(from)?;
        self.noted.omitted.remove(id);
        if !self.keeps_note(id) {
            self.noted.all.remove(id);
            self.remove_if_needless(id);
        }
        Some(id)
    }

    /// Removes a tombstone of which neither the log nor the voters can have anything.
    pub(crate) fn remove_if_needless(&mut self, id: u32) {
        if self[id].is_leaving() && self.is_unshared(id) {
            self.remove(id);
        }
    }

    /// Returns whether an entry can be removed without a word to the log or the voters.
    pub(crate) fn is_unshared(&self, id: u32) -> bool {
        let record = self[id].record;
        record.is_local() || (record == SyncState::Noted && !self.noted.contains(id))
    }

    /// Takes a tombstone's server and ports away, so that another connection can have them.
    pub(crate) fn make_void(&mut self, id: u32) {
        let (flow, binding) = self[id].owner();
        if self[id].record.is_recorded() {
            self.entries.noted.former.entry(flow).or_insert(binding);
        }
        self.set_binding(id, Connection::NO_SERVER.into());
        self.link(id, None);
    }

    /// Gives a void tombstone to a new connection, which is pending if its first packet is `held`.
    pub(crate) fn reopen_void(
        &mut self,
        id: u32,
        binding: Binding,
        held: Option<&Packet<'_>>,
        now: Instant,
    ) -> Result<(), DropReason> {
        held.map_or(Ok(()), |packet| self.hold(id, packet))?;
        self.sync(id, SyncEvent::Noted);
        self.set_binding(id, binding);
        self.entries.restart_age(id, now);
        let entry = self.entries.get_mut(id);
        (entry.sequence, entry.trust, entry.doubt) = (0, Trust::None, Doubt::None);
        (entry.is_local, entry.is_sampled, entry.offloading) = (false, false, Offloading::No);
        let state = held.map_or(FlowState::first(entry.protocol), |_| FlowState::Pending);
        self.set_state(id, state, now);
        Ok(())
    }

    /// Takes over a connection from its note. Its key must have no entry, a void one, or one with
    /// this binding.
    pub(crate) fn inherit_note(
        &mut self,
        note: &Note,
        protocol: Protocol,
        now: Instant,
    ) -> Option<u32> {
        let flow = Flow::from_key(&note.key);
        let id = match self.find(flow) {
            Some(id) if self[id].is_void() => self
                .reopen_void(id, note.binding, None, now)
                .ok()
                .map(|()| id)?,
            Some(id) => id,
            None if self.entries.len() >= ENTRIES_MAX => return None,
            None => self
                .open((flow, note.binding), protocol, SyncState::Noted, None, now)
                .ok()?,
        };
        let Update { idle_seconds, .. } = note.update.unwrap_or_default();
        self.entries.get_mut(id).seen =
            now.saturating_sub(Duration::from_secs(idle_seconds.into()));
        self.noted.insert(id);
        self.restore(id, note.update.map(|it| it.phase), now);
        Some(id)
    }

    /// Leaves only what the log has of the services that this ATM no longer serves. None of their
    /// entries may be pending. Returns the entries that have got their recorded binding back.
    pub(crate) fn forget_notes(&mut self, is_over: impl Fn(VirtualServiceId) -> bool) -> Vec<u32> {
        let former = self
            .noted
            .former
            .extract_if(.., |flow, _| is_over(flow.service()));
        let mut restored = Vec::new();
        for (flow, binding) in Vec::from_iter(former) {
            if let Some(id) = self.find(flow) {
                self.set_binding(id, binding);
                restored.push(id);
            }
        }
        for id in Vec::from_iter(self.noted.ids()) {
            let Connection { flow, record, .. } = self[id];
            match is_over(flow.service()) {
                true if record.is_recorded() => self.noted.remove(id, flow),
                true => self.remove(id),
                false => {}
            }
        }
        restored
    }
}
