//! Counts the connections, and decides whether there is room for another.

use model::ids::VirtualServiceId;

use super::Connection;
use super::clients::Clients;
use super::doubt::Standing;
use super::entry::FlowState;
use super::hashing::Unrecorded;
use super::loads::LoadTable;
use super::shares::{self, ByService};
use crate::DropReason;

/// The limit on all entries: enough for the largest replicated table, plus the connections that
/// this ATM has admitted but not replicated.
pub(super) const ENTRIES_MAX: usize = 3 * conf::NUM_CONNECTIONS_MAX as usize;

#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) loads: LoadTable,
    pub(super) has_other_loads: bool,
    pub(crate) clients: Clients,
    pub(crate) unrecorded: Unrecorded,
    /// The connections that wait for a note or a record, in all and by service.
    pub(crate) pending: usize,
    pub(super) pending_by_service: ByService<usize>,
    /// The `NumConnections` limit. It applies when this ATM admits a connection, but not when it
    /// adds one from a committed record. It is 0 until there is a configuration.
    pub(super) max: usize,
    /// The number of services that share it.
    pub(super) services: usize,
    /// With an ECMP address, the limit applies to each ATM, and leaves out the remote entries.
    pub(super) has_ecmp: bool,
    all: usize,
    remote: usize,
    pub(super) leaving: usize,
    /// The entries of each service, except the remote ones.
    pub(super) by_service: ByService<usize>,
}

impl Counts {
    /// Follows a change of a connection's state or doubt.
    #[inline]
    pub(super) fn change(&mut self, id: u32, entry: &Connection, before: Standing) {
        let (service, after) = (entry.flow.service(), entry.standing());
        let offer = entry.offer();
        self.loads
            .change(offer, before.apparent(), after.apparent());
        self.has_other_loads = true;
        self.clients.change(id, entry.flow, before, after);
        let count = |count: &mut usize, is_in: fn(FlowState) -> bool| {
            *count = *count + usize::from(is_in(after.state)) - usize::from(is_in(before.state));
        };
        let is_own = |it| !matches!(it, FlowState::Gone | FlowState::Remote);
        let is_pending = |it| it == FlowState::Pending;
        count(&mut self.all, |it| it != FlowState::Gone);
        count(&mut self.remote, |it| it == FlowState::Remote);
        count(&mut self.leaving, |it| it == FlowState::Leaving);
        count(self.by_service.get_mut(service), is_own);
        count(&mut self.pending, is_pending);
        count(self.pending_by_service.get_mut(service), is_pending);
    }

    pub(crate) const fn max(&self) -> usize {
        self.max
    }

    /// Returns false if the service certainly has no entry.
    pub(crate) fn may_have(&self, service: VirtualServiceId) -> bool {
        self.remote > 0 || self.by_service.get(service) > 0
    }

    /// Returns the number of entries that count towards `NumConnections`.
    const fn own(&self) -> usize {
        self.all - if self.has_ecmp { self.remote } else { 0 }
    }

    /// Checks that the table can take a new connection. One that `has_evicted` another takes
    /// nothing from the reserve.
    pub(crate) fn admit(
        &self,
        service: VirtualServiceId,
        has_evicted: bool,
    ) -> Result<(), DropReason> {
        let own = self.by_service.get(service) * usize::from(!has_evicted);
        match self.is_full_for(own) {
            true => Err(DropReason::TableFull),
            false => self.check_below(2),
        }
    }

    /// Checks that a connection can wait for an ECMP record. The replicated table enforces its own
    /// limit, so that local unrecorded entries cannot block new records.
    pub(crate) const fn admit_ecmp(&self) -> Result<(), DropReason> {
        self.check_below(3)
    }

    const fn check_below(&self, times_max: usize) -> Result<(), DropReason> {
        match self.own() < self.max.saturating_mul(times_max) && self.all < ENTRIES_MAX {
            true => Ok(()),
            false => Err(DropReason::TableFull),
        }
    }

    /// Returns whether the table is full for a service that has `own` entries. Tombstones do not
    /// count, because their close records precede the new open record in the log.
    pub(super) fn is_full_for(&self, own: usize) -> bool {
        self.own() - self.leaving >= shares::limit(self.max, own, self.services)
    }

    /// Returns whether the table exceeds a lowered limit. Evictable entries then expire early,
    /// since no new connection is admitted meanwhile.
    pub(super) const fn is_too_full(&self) -> bool {
        self.max > 0 && self.own() - self.leaving > self.max
    }

    /// Returns whether a connection can be adopted. Forged segments must neither evict other
    /// connections nor fill the table.
    pub(crate) const fn has_spare_capacity(&self) -> bool {
        self.own() * 4 < self.max * 3
    }

    /// Returns whether a successor may get the records of this many half-open connections. It could
    /// not evict them, so those of a SYN flood must not fill its table.
    pub(crate) const fn may_hand_over(&self, half_open: usize) -> bool {
        half_open * 64 <= self.max
    }
}
