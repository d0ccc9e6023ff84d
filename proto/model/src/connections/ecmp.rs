//! Connection records for ECMP addresses, which several ATMs forward at once (ADR-0037).
//!
//! Invariants: the first record for a key wins. An ATM is removed from a record's users only at its
//! own request, or after its lease has been closed. A record is created only if the proposer had
//! seen the service's current homes.

use conf::Protocol;

use crate::connections::changes::RecordEditor;
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::health::Availability;
use crate::ids::ServerId;
use crate::planted::{self, Bug};

/// A set of node leases, with one bit for each slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RefSet(pub(crate) u8);

impl RefSet {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self(u8::MAX);
    /// The placeholder user of a record created for a non-ECMP address. No lease has this slot.
    pub const EXCLUSIVE: Self = Self(0x80);

    /// Returns the set that has only the lease in `slot`, which is below 7.
    #[must_use]
    pub const fn only(slot: u8) -> Self {
        Self(1 << (slot % 8))
    }

    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    #[must_use]
    pub const fn common(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns true if a lease is in both sets.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// The server that an ATM proposes if the connection has no record yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// Proposes no server, and only joins an existing record.
    Join,
    /// Proposes the home server for a packet that may be spoofed. No record is created once the
    /// table is 75 % full.
    Adopt(ServerId),
    Open(ServerId),
    /// Like `Open`, but also replaces an existing record if this ATM is its only user or the
    /// recorded server is down.
    Replace(ServerId),
}

impl Proposal {
    pub const fn server(self) -> Option<ServerId> {
        match self {
            Self::Join => None,
            Self::Adopt(server) | Self::Open(server) | Self::Replace(server) => Some(server),
        }
    }
}

/// The result of [`EcmpChange::Acquire`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The proposer is a user of the record. It may forward the connection until it sends `Release`.
    Granted,
    /// The proposer must try again, because the homes have changed or other ATMs must leave the
    /// record first.
    Retry,
    /// There is no record to join.
    NoRecord,
    /// The table is full, or the server or the service is unknown.
    Refused,
}

/// A request that concerns a connection record of an ECMP address, or the effect of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EcmpChange {
    /// Asks to become a user of the record. The reply echoes `ticket`.
    Acquire { proposal: Proposal, ticket: u16 },
    /// Removes the proposer from the record's users. The closed leases in `users` are also removed,
    /// unless a lease was opened after `last_epoch`. That field holds the low bits of the latest
    /// epoch that the proposer saw.
    Release { users: RefSet, last_epoch: u32 },
    /// Reports that a connection may be alive without an entry at any ATM, so `Settle` must wait.
    Postpone,
    /// The current contents of the record. This may be proposed only when a fork is merged.
    Record(Binding, RefSet),
    /// The reply to a `Acquire` from the ATM whose lease is in `slot`. Any `Record` precedes this
    /// reply.
    Reply {
        slot: u8,
        ticket: u16,
        outcome: Outcome,
    },
    /// Asks the record's users to leave, because a new connection with the same key needs a
    /// different server.
    Contest,
}

/// The lease that proposed a batch, and the latest version of the homes that its ATM had seen.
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
        let homes = self.homes.services.get(&key.service);
        if homes.is_some_and(|it| is_newer(it.version)) && !planted::is(Bug::ProposalUnfenced) {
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
