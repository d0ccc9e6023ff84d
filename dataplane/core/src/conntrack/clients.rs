//! Counts the live connections of each client, for services with `max-per-client=`.
//!
//! Invariant: the counts match the live entries of the connection table. When a limit is first set,
//! the service's existing connections are counted incrementally, and clients may exceed the limit
//! until that scan is complete.
//!
//! After a client's FIN, the connection may be closed or only half-closed. With `tunnel` and
//! `direct`, the ATM never sees the server's FIN, so it uses the client's later acknowledgements to
//! distinguish the two cases (ADR-0016, "Half-closed connections").

use std::collections::{BTreeMap, BTreeSet, btree_map, btree_set};

use model::Instant;
use model::ids::VirtualServiceId;

use super::doubt::{Doubt, Standing};
use super::entry::FlowState;
use super::inquiry::Inquiry;
use super::{Connections, Entries};
use crate::DropReason;
use crate::flow::Flow;

/// The number of entries counted in one scan step, which takes about 100 µs.
const SLICE: u32 = 256;

/// The connection counts by service and client. Clients without a connection are not stored.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    services: BTreeMap<VirtualServiceId, Counts>,
    /// The entry ID at which the next scan step begins.
    next: Option<u32>,
    /// The counts for services that no longer have a limit. They are freed incrementally.
    unused: Vec<Unused>,
    /// The latest acknowledgement number of each closing connection, by entry ID. It does not fit
    /// in the entry itself.
    acknowledged: BTreeMap<u32, u32>,
}

type Unused = (
    btree_map::IntoIter<Flow, Count>,
    btree_set::IntoIter<(Flow, u32)>,
);

#[derive(Debug, Default)]
struct Counts {
    /// The scan's progress: all connections with an ID below this value have been counted.
    end: u32,
    /// The connection count per client. This is a B-tree, because resizing a hash table would stall
    /// forwarding.
    by_client: BTreeMap<Flow, Count>,
    /// The client and the ID of each connection that [is verifiable](Standing::is_verifiable).
    verifiable: BTreeSet<(Flow, u32)>,
}

/// The connections of one client to one service.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Count {
    live: u32,
    half_closed: u32,
    finishing: u32,
    pub(super) unanswered: u32,
    pub(super) inquiry: Option<Inquiry>,
}

impl Count {
    /// Returns the field that counts such connections, if any does.
    fn field(&mut self, Standing { state, doubt, .. }: Standing) -> Option<&mut u32> {
        if doubt != Doubt::None {
            (doubt == Doubt::Unanswered).then_some(&mut self.unanswered)
        } else if state == FlowState::HalfClosed {
            Some(&mut self.half_closed)
        } else if state == FlowState::Finishing {
            Some(&mut self.finishing)
        } else {
            state.is_live().then_some(&mut self.live)
        }
    }

    /// Returns the number of connections that are known to be in use.
    const fn in_use(self) -> u32 {
        self.live + self.half_closed
    }

    /// Returns how many connections count towards the limit. Recently closed connections count only
    /// if the client is known to keep using half-closed ones.
    pub(super) const fn total(self) -> u32 {
        match self.half_closed {
            0 => self.in_use(),
            _ => self.in_use() + self.finishing,
        }
    }
}

impl Connections {
    /// Checks whether a client's segment shows that a connection goes on after the client's FIN.
    /// Call this after [`touch`](Self::touch), for services whose clients have a `limit`.
    ///
    /// # Errors
    /// `ClientFull` if it does, and the client already has twice its limit in use.
    pub(crate) fn check_half_close(
        &mut self,
        id: u32,
        acknowledgement: u32,
        limit: u32,
        now: Instant,
    ) -> Result<(), DropReason> {
        let entry = &self[id];
        if !entry.state.is_closing() {
            return Ok(());
        }
        let before = self.counts.clients.acknowledged.get(&id);
        let state = match before.map(|before| acknowledgement.wrapping_sub(*before).cast_signed()) {
            None => FlowState::Finishing,
            Some(..=0) => return Ok(()),
            // The server's FIN takes one sequence number (RFC 9293 §3.4).
            Some(1) => FlowState::Closing,
            Some(2..) => FlowState::HalfClosed,
        };
        if state == FlowState::HalfClosed
            && entry.state != state
            && self.counts.clients.count(entry.flow).in_use() >= limit.saturating_mul(2)
        {
            return Err(DropReason::ClientFull);
        }
        self.counts.clients.acknowledged.insert(id, acknowledgement);
        self.set_state(id, state, now);
        Ok(())
    }
}

impl Clients {
    /// Sets the services whose clients are counted.
    pub(super) fn set_services(&mut self, services: impl Iterator<Item = VirtualServiceId>) {
        let mut before = std::mem::take(&mut self.services);
        self.services = services
            .map(|id| (id, before.remove(&id).unwrap_or_default()))
            .collect();
        self.unused.extend(
            before
                .into_values()
                .map(|it| (it.by_client.into_iter(), it.verifiable.into_iter())),
        );
        self.next = self.services.values().map(|counts| counts.end).min();
    }

    pub(super) const fn is_scanning(&self) -> bool {
        self.next.is_some() || !self.unused.is_empty()
    }

    /// Counts the connections in the next slice of the connection table.
    pub(super) fn scan_some(&mut self, entries: &Entries) {
        self.unused.pop_if(|(counts, ids)| {
            counts.nth(SLICE as usize).is_none() && ids.nth(SLICE as usize).is_none()
        });
        let Some(first) = self.next else { return };
        let end = first.saturating_add(SLICE);
        for id in first..end.min(entries.ids().end) {
            let entry = &entries[id];
            if let Some(counts) = self.services.get_mut(&entry.flow.service())
                && id >= counts.end
            {
                counts.change(id, entry.flow, entry.standing().gone(), entry.standing());
            }
        }
        self.next = Some(end).filter(|end| *end < entries.ids().end);
        for counts in self.services.values_mut() {
            counts.end = counts.end.max(self.next.unwrap_or(u32::MAX));
        }
    }

    /// Returns the IDs of the verifiable connections of this flow's client, from `first` on.
    pub(super) fn verifiable(&self, flow: Flow, first: u32) -> impl Iterator<Item = u32> {
        let (counts, client) = (self.services.get(&flow.service()), flow.client_key());
        let ids = counts.map(|it| it.verifiable.range((client, first)..=(client, u32::MAX)));
        ids.into_iter().flatten().map(|(_, id)| *id)
    }

    pub(super) fn set_inquiry(&mut self, flow: Flow, inquiry: Inquiry) {
        if let Some(counts) = self.services.get_mut(&flow.service())
            && let Some(count) = counts.by_client.get_mut(&flow.client_key())
        {
            count.inquiry = Some(inquiry);
        }
    }

    /// Updates the counts for a connection's change of state.
    #[inline]
    pub(super) fn change(&mut self, id: u32, flow: Flow, before: Standing, after: Standing) {
        if before.state.is_closing() && !after.state.is_closing() {
            self.acknowledged.remove(&id);
        }
        if let Some(counts) = self.services.get_mut(&flow.service())
            && id < counts.end
        {
            counts.change(id, flow, before, after);
        }
    }

    pub(super) fn count(&self, flow: Flow) -> Count {
        let counts = self.services.get(&flow.service());
        let count = counts.and_then(|counts| counts.by_client.get(&flow.client_key()));
        count.copied().unwrap_or_default()
    }
}

impl Counts {
    fn change(&mut self, id: u32, flow: Flow, before: Standing, after: Standing) {
        if before == after || (before.is_verifiable() && after.is_verifiable()) {
            return;
        }
        if after.is_verifiable() {
            self.verifiable.insert((flow.client_key(), id));
        } else if before.is_verifiable() {
            self.verifiable.remove(&(flow.client_key(), id));
        }
        let count = self.by_client.entry(flow.client_key()).or_default();
        if let Some(field) = count.field(before) {
            *field = field.saturating_sub(1);
        }
        if let Some(field) = count.field(after) {
            *field += 1;
        }
        if count.in_use() + count.finishing + count.unanswered == 0 {
            self.by_client.remove(&flow.client_key());
        }
    }
}
