//! Repeats the notes that are still needed, and then declares all older ones void (ADR-0066). That
//! bounds the voters' memory, refills one that has restarted, and frees the tombstones.

use std::time::Duration;

use model::Instant;
use model::connections::sticky::StickyKey;
use model::ids::VirtualServiceId;
use model::notes::{Item, Note, Stamp};

use super::notes::Notes;
use crate::conntrack::Connections;
use crate::tracker::context::Context;

/// The shortest time between two checkpoints that nothing urges.
const INTERVAL: Duration = Duration::from_secs(1);
/// The further time for each note in the last one, which limits a quiet service to 300 kB/s.
const PAUSE_EACH: Duration = Duration::from_micros(100);
/// A checkpoint is due when 1/`PART` of the table has got new notes. A successor takes those
/// connections for open, so they must not fill its table.
const PART: usize = 8;
/// The polling interval while the lease has expired, and may be renewed.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The notes that one call lists or sweeps, in about 100 µs.
const SLICE: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    step: Step,
    /// The services for which this ATM knows every note in effect, sorted.
    pub(super) scope: Vec<VirtualServiceId>,
    /// Those that have left the table since the last checkpoint, whose notes nobody else voids.
    removed: Vec<VirtualServiceId>,
    /// Set if a voter or a service needs a checkpoint, whatever has changed.
    pub(crate) is_urgent: bool,
    /// The version of the voters for which the kernel will write its notes.
    pub(crate) voters: u64,
    next: Instant,
    /// None begins before this time, because the lease had expired.
    retry_at: Instant,
    /// The number of checkpoints that have begun, and that of the latest confirmed one.
    pub(super) begun: u64,
    pub(super) confirmed: u64,
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    Idle,
    Listing(Listing),
    /// The mark is in the batch with this serial number.
    Sent(u64),
    /// The omitted entries from this ID on still count as noted.
    Sweeping(u32),
}

#[derive(Debug)]
struct Listing {
    stamp: Stamp,
    services: Vec<VirtualServiceId>,
    client: Option<StickyKey>,
    entry: u32,
    len: u32,
}

impl Checkpoints {
    pub(super) fn set_scope(&mut self, cx: &Context<'_>, scope: Vec<VirtualServiceId>) {
        if scope != self.scope {
            let is_removed = |id: &VirtualServiceId| cx.routing.table.service_of(*id).is_err();
            let old = std::mem::replace(&mut self.scope, scope);
            self.removed.extend(old.into_iter().filter(is_removed));
            self.is_urgent = true;
        }
    }

    pub(super) fn poll_timeout(&self, notes: &Notes, connections: &Connections) -> Option<Instant> {
        let has_scope = !self.scope.is_empty() || !self.removed.is_empty();
        // A stream that begins with this batch must not get the mark of an earlier checkpoint.
        let may_begin = has_scope
            && !notes
                .batch
                .items
                .iter()
                .any(|it| matches!(it, Item::Mark(..)));
        let is_crowded = notes.fresh >= (connections.counts().max() / PART).max(PART);
        match self.step {
            Step::Listing(Listing { stamp, .. }) => {
                let knows_all = notes.unread_from.is_none_or(|it| it > stamp);
                (knows_all && notes.unsent < 8 * SLICE).then_some(Instant::BOOT)
            }
            Step::Sweeping(_) => Some(Instant::BOOT),
            Step::Idle | Step::Sent(_) if self.is_urgent => may_begin.then_some(self.retry_at),
            Step::Idle if is_crowded => may_begin.then_some(self.retry_at),
            Step::Idle if connections.noted.has_changed => {
                may_begin.then_some(self.next.max(self.retry_at))
            }
            Step::Idle | Step::Sent(_) => None,
        }
    }

    /// Takes the next step, if one is due.
    pub(super) fn handle_timeout(&mut self, notes: &mut Notes, cx: &mut Context<'_>, now: Instant) {
        let connections = &mut cx.flows.connections;
        if self
            .poll_timeout(notes, connections)
            .is_none_or(|due| now < due)
        {
            return;
        }
        match &mut self.step {
            Step::Listing(listing) => {
                if listing.list(notes, connections, SLICE, now) {
                    self.next = now + INTERVAL + PAUSE_EACH * listing.len;
                    self.step = Step::Sent(notes.stamp.serial);
                }
            }
            Step::Sweeping(from) => {
                let last =
                    (0..SLICE).try_fold(*from, |from, _| Some(connections.sweep_note(from)? + 1));
                self.step = last.map_or(Step::Idle, Step::Sweeping);
            }
            // Only the lease shows that no later owner has notes that a restarted voter has lost.
            Step::Idle | Step::Sent(_) if cx.gate.check_lease(now).is_err() => {
                self.retry_at = now + RETRY_INTERVAL;
            }
            Step::Idle | Step::Sent(_) => {
                connections.noted.trust_records();
                let mut listing = self.begin(notes, connections);
                let removed = self.removed.drain(..);
                listing
                    .services
                    .extend(removed.filter(|id| cx.routing.table.service_of(*id).is_err()));
                listing.services.sort_unstable();
                (self.step, self.is_urgent) = (Step::Listing(listing), false);
                (notes.batch.begins_checkpoint, notes.voters) = (true, self.voters);
                self.begun += 1;
            }
        }
    }

    /// Notes that a majority has the batches up to `serial`.
    pub(crate) fn confirm(&mut self, serial: u64) {
        if matches!(self.step, Step::Sent(sent) if sent <= serial) {
            (self.step, self.confirmed) = (Step::Sweeping(0), self.begun);
        }
    }

    /// Prevents the next [`Self::finish`]. After a lapse of the lease, its mark could void the
    /// notes of a successor that serves alone with a lower epoch.
    pub(crate) fn skip_last(&mut self) {
        self.scope.clear();
    }

    /// Writes a whole checkpoint after the last packet of some services, so that their successor
    /// knows which connections have closed. Nothing depends on its arrival.
    pub(super) fn finish(
        &mut self,
        notes: &mut Notes,
        connections: &mut Connections,
        now: Instant,
    ) {
        let is_listing = matches!(std::mem::take(&mut self.step), Step::Listing(_));
        let has_notes = connections.noted.has_changed || connections.noted.first_from(0).is_some();
        if !self.scope.is_empty() && (is_listing || has_notes) {
            let mut listing = self.begin(notes, connections);
            listing.list(notes, connections, usize::MAX, now);
        }
        self.is_urgent = true;
    }

    /// Gives the listed notes a stamp between the earlier notes and the later ones. The serial
    /// number after it is the kernel's.
    fn begin(&self, notes: &mut Notes, connections: &mut Connections) -> Listing {
        connections.noted.begin_checkpoint();
        notes.stamp.serial += 1;
        let stamp = notes.stamp;
        notes.stamp.serial += 1;
        notes.kernel_stamp = notes.stamp;
        (notes.stamp.serial, notes.fresh) = (stamp.serial + 2, 0);
        Listing {
            stamp,
            services: self.scope.clone(),
            client: None,
            entry: 0,
            len: 0,
        }
    }
}

impl Listing {
    /// Lists up to `most` further notes. Returns true once the mark has followed the last.
    fn list(
        &mut self,
        notes: &mut Notes,
        connections: &mut Connections,
        most: usize,
        now: Instant,
    ) -> bool {
        for _ in 0..most {
            // Clients come first, so that a successor counts their connections.
            let client = connections.sticky().next_unrecorded(self.client);
            let note = if let Some((key, server)) = client {
                self.client = Some(key);
                server.map(|server| Note::of_client(key, server))
            } else if let Some(id) = connections.noted.first_from(self.entry) {
                self.entry = id + 1;
                connections.list_note(id, most == usize::MAX, now)
            } else {
                let services = std::mem::take(&mut self.services);
                notes.batch.items.push(Item::Mark(self.stamp, services));
                return true;
            };
            let is_known = |it: &Note| self.services.binary_search(&it.key.service).is_ok();
            if let Some(note) = note.filter(is_known) {
                notes.push(self.stamp, note);
                self.len += 1;
            }
        }
        false
    }
}
