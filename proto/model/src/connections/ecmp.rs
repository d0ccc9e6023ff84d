//! Connection records for ECMP addresses, which several ATMs forward at once (ADR-0037).

use crate::connections::Binding;
use crate::ids::ServerId;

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
    /// Proposes the hashed server for a packet that may be spoofed. No record is created once the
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
    /// The proposer must try again, because the hash table has changed or other ATMs must leave the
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
    /// Reports that a connection may be alive without an entry at any ATM, so `CommitHashTable`
    /// must wait.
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
