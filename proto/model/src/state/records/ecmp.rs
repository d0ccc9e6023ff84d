//! Applies changes to the records of ECMP addresses (ADR-0037).
//!
//! Invariants: the first record for a key wins. An ATM is removed from a record's users only at its
//! own request, or after its lease has been closed. A record is created only if the proposer had
//! seen the service's current hash table.

use conf::Protocol;

use crate::connections::ecmp::{EcmpChange, Outcome, Proposal, RefSet};
use crate::connections::{ConnectionChange, ConnectionKey};
use crate::health::Availability;
use crate::ids::ServerId;
use crate::planted::{self, Bug};
use crate::state::records::RecordEditor;

/// The lease that proposed a batch, and the latest version of the hash table that its ATM had seen.
#[derive(Clone, Copy)]
pub(crate) struct Proposer {
    pub(crate) slot: u8,
    pub(crate) seen: u32,
}

impl RecordEditor<'_> {
    /// Applies a request, and appends its effects to `effects`.
    pub(crate) fn change_ecmp(
        &mut self,
        proposer: Proposer,
        key: ConnectionKey,
        change: EcmpChange,
        effects: &mut Vec<ConnectionChange>,
    ) {
        let slot = proposer.slot;
        let shared = |change| ConnectionChange::Ecmp(key, change);
        match change {
            EcmpChange::Acquire { proposal, ticket } => {
                let outcome = self.take(proposer, key, proposal, effects);
                if outcome == Outcome::Granted {
                    effects.push(self.records.record_of(key));
                }
                effects.push(shared(EcmpChange::Reply {
                    slot,
                    ticket,
                    outcome,
                }));
            }
            EcmpChange::Release { users, last_epoch } => {
                let is_current = last_epoch == self.leases.last_epoch_bits();
                let closed = users.without(self.leases.open_slots());
                self.leave(
                    key,
                    RefSet::only(slot).with(if is_current { closed } else { RefSet::NONE }),
                );
                effects.push(self.records.record_of(key));
            }
            EcmpChange::Postpone => effects.push(shared(change)),
            EcmpChange::Record(..) | EcmpChange::Reply { .. } | EcmpChange::Contest => {}
        }
    }

    fn take(
        &mut self,
        proposer: Proposer,
        key: ConnectionKey,
        proposal: Proposal,
        effects: &mut Vec<ConnectionChange>,
    ) -> Outcome {
        let own = RefSet::only(proposer.slot);
        let record = self.records.connections.record(&key);
        if let Some((binding, users)) = record {
            let moves = proposal
                .server()
                .is_some_and(|server| server != binding.server);
            let is_forced = moves && planted::is(Bug::LastRecordWins);
            let replaces = moves
                && matches!(proposal, Proposal::Replace(_))
                && (users == own || self.availability.is_given_up(key, binding.server));
            if !replaces && !is_forced {
                self.records.connections.set_users(&key, users.with(own));
                return Outcome::Granted;
            }
            // The other ATMs must leave the record first. Otherwise a lagging ATM would send the
            // new connection to the old server.
            if users.without(own).overlaps(self.leases.open_slots()) && !is_forced {
                effects.push(ConnectionChange::Ecmp(key, EcmpChange::Contest));
                return Outcome::Retry;
            }
        }
        let is_newer = |version: u32| version.wrapping_sub(proposer.seen).cast_signed() > 0;
        let hashing = self.hashing.services.get(&key.service);
        if hashing.is_some_and(|it| is_newer(it.version)) && !planted::is(Bug::ProposalUnfenced) {
            return Outcome::Retry;
        }
        let Some(server) = proposal.server() else {
            return Outcome::NoRecord;
        };
        let has_room = match proposal {
            _ if record.is_some() => true,
            Proposal::Adopt(_) => self.records.connections.len() * 4 < self.records_max * 3,
            Proposal::Join | Proposal::Open(_) | Proposal::Replace(_) => {
                self.records.connections.len() < self.records_max
            }
        };
        let (records, catalog) = (&mut *self.records, self.catalog);
        if !has_room || records.check_binding(catalog, &key, server.into()).is_err() {
            return Outcome::Refused;
        }
        records.close(catalog, &key);
        records.insert_connection(catalog, key, server.into());
        records.connections.set_users(&key, own);
        Outcome::Granted
    }

    fn leave(&mut self, key: ConnectionKey, leaving: RefSet) {
        let Some((_, users)) = self.records.connections.record(&key) else {
            return;
        };
        let left = users.without(leaving);
        if left == RefSet::NONE || planted::is(Bug::AnyUserCloses) {
            self.records.close(self.catalog, &key);
        } else {
            self.records.connections.set_users(&key, left);
        }
    }
}

impl Availability<'_> {
    /// Returns true if a new connection should not reuse a record that points to `server`.
    fn is_given_up(self, key: ConnectionKey, server: ServerId) -> bool {
        let service = self.catalog.services.get(&key.service);
        match service.map(|it| it.protocol) {
            Some(Protocol::Udp) => self.share(key.service).iter().all(|(id, _)| *id != server),
            Some(Protocol::Tcp) | None => !self.serving(key.service).contains(&server),
        }
    }
}
