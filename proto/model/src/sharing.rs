//! The records of addresses that several ATMs forward at once (ADR-0037).
//!
//! Invariants: the first record of a key wins. An ATM's bit is cleared only at its own request, or
//! after its lease has been closed. A record is created only for a proposer that knew the current
//! homes of its service.

use conf::Protocol;

use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::ids::ServerId;
use crate::planted::{self, Bug};
use crate::state::State;

/// A set of node leases, with one bit for each slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Users(pub(crate) u8);

impl Users {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self(u8::MAX);
    /// The user of a record that was made while its address was not shared. No lease has this slot.
    pub const UNSHARED: Self = Self(0x80);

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

/// The server that an ATM asks for, in case a connection has no record yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// None: the ATM only wants to use an existing record.
    Join,
    /// The home of a packet that may be forged. It gets no room in the last quarter of the table.
    Adopt(ServerId),
    Open(ServerId),
    /// As `Open`, and it also replaces a record that only this ATM uses, or whose server is down.
    Replace(ServerId),
}

impl Wish {
    pub const fn server(self) -> Option<ServerId> {
        match self {
            Self::Join => None,
            Self::Adopt(server) | Self::Open(server) | Self::Replace(server) => Some(server),
        }
    }
}

/// The result of [`SharedChange::Take`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The proposer uses the record, and may forward by it until it asks to leave.
    Granted,
    /// The homes have changed, or other ATMs must leave first. The proposer decides again.
    Retry,
    /// There is no record to join.
    NoRecord,
    /// The table is full, or the server or the service is unknown.
    Refused,
}

/// A request for the record of a shared address, or an effect of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedChange {
    /// Asks to become a user. The reply repeats the ticket.
    Take { wish: Wish, ticket: u16 },
    /// Removes the proposer from the users. Those of `users` that are closed leases go as well, if
    /// no lease has been opened since: `last_epoch` has the low bits of the proposer's last epoch.
    Leave { users: Users, last_epoch: u32 },
    /// Says that a packet was dropped for want of a record, so `Settle` must wait.
    Postpone,
    /// The record as it is now. Only the merge of a fork may propose this.
    Record(Binding, Users),
    /// The reply to the `Take` of the lease in `slot`. It follows the `Record`, if there is one.
    Reply {
        slot: u8,
        ticket: u16,
        outcome: Outcome,
    },
    /// Asks the users to leave, because a new connection needs another server.
    Contest,
}

/// The lease that has proposed a batch, and the last version of the homes that it knew.
#[derive(Clone, Copy)]
pub(crate) struct Proposer {
    pub(crate) slot: u8,
    pub(crate) seen: u32,
}

impl State {
    /// Returns the slots of the open node leases.
    pub fn open_slots(&self) -> Users {
        let slots = self.node_leases().map(|lease| Users::only(lease.slot));
        slots.fold(Users::NONE, Users::with)
    }

    /// Returns the value for [`SharedChange::Leave`], which changes whenever a lease is opened.
    #[expect(clippy::cast_possible_truncation, reason = "it is only compared")]
    pub fn last_epoch_bits(&self) -> u32 {
        self.last_epoch().0 as u32
    }

    /// Applies a request, and appends its effects to `effects`.
    pub(crate) fn change_shared(
        &mut self,
        proposer: Proposer,
        key: ConnectionKey,
        change: SharedChange,
        effects: &mut Vec<ConnectionChange>,
    ) {
        let slot = proposer.slot;
        let shared = |change| ConnectionChange::Shared(key, change);
        match change {
            SharedChange::Take { wish, ticket } => {
                let outcome = self.take(proposer, key, wish, effects);
                if outcome == Outcome::Granted {
                    effects.push(self.record_of(key));
                }
                effects.push(shared(SharedChange::Reply {
                    slot,
                    ticket,
                    outcome,
                }));
            }
            SharedChange::Leave { users, last_epoch } => {
                let is_current = last_epoch == self.last_epoch_bits();
                let closed = users.without(self.open_slots());
                self.leave(
                    key,
                    Users::only(slot).with(if is_current { closed } else { Users::NONE }),
                );
                effects.push(self.record_of(key));
            }
            SharedChange::Postpone => effects.push(shared(change)),
            SharedChange::Record(..) | SharedChange::Reply { .. } | SharedChange::Contest => {}
        }
    }

    fn take(
        &mut self,
        proposer: Proposer,
        key: ConnectionKey,
        wish: Wish,
        effects: &mut Vec<ConnectionChange>,
    ) -> Outcome {
        let own = Users::only(proposer.slot);
        let record = self.connections.record(&key);
        if let Some((binding, users)) = record {
            let moves = wish.server().is_some_and(|server| server != binding.server);
            let is_forced = moves && planted::is(Bug::LastRecordWins);
            let replaces = moves
                && matches!(wish, Wish::Replace(_))
                && (users == own || self.is_given_up(key, binding.server));
            if !replaces && !is_forced {
                self.connections.set_users(&key, users.with(own));
                return Outcome::Granted;
            }
            // A user that lags behind would send the new connection to the old server.
            if users.without(own).overlaps(self.open_slots()) && !is_forced {
                effects.push(ConnectionChange::Shared(key, SharedChange::Contest));
                return Outcome::Retry;
            }
        }
        let is_newer = |version: u32| version.wrapping_sub(proposer.seen).cast_signed() > 0;
        let homes = self.homes(key.service);
        if homes.is_some_and(|it| is_newer(it.version)) && !planted::is(Bug::WishUnfenced) {
            return Outcome::Retry;
        }
        let Some(server) = wish.server() else {
            return Outcome::NoRecord;
        };
        let has_room = match wish {
            _ if record.is_some() => true,
            Wish::Adopt(_) => self.connections.len() * 4 < self.connections_max() * 3,
            Wish::Join | Wish::Open(_) | Wish::Replace(_) => {
                self.connections.len() < self.connections_max()
            }
        };
        if !has_room || self.check_binding(&key, server.into()).is_err() {
            return Outcome::Refused;
        }
        self.close(&key);
        self.insert_connection(key, server.into());
        self.connections.set_users(&key, own);
        Outcome::Granted
    }

    /// Returns true if a first packet should not follow a record to this server.
    fn is_given_up(&self, key: ConnectionKey, server: ServerId) -> bool {
        match self.services.get(&key.service).map(|it| it.protocol) {
            Some(Protocol::Udp) => self.share(key.service).iter().all(|(id, _)| *id != server),
            Some(Protocol::Tcp) | None => !self.serving(key.service).contains(&server),
        }
    }

    fn leave(&mut self, key: ConnectionKey, leaving: Users) {
        let Some((_, users)) = self.connections.record(&key) else {
            return;
        };
        let left = users.without(leaving);
        if left == Users::NONE || planted::is(Bug::AnyUserCloses) {
            self.close(&key);
        } else {
            self.connections.set_users(&key, left);
        }
    }

    /// Returns the change that gives an engine the record of `key`, or its absence.
    pub(crate) fn record_of(&self, key: ConnectionKey) -> ConnectionChange {
        match self.connections.record(&key) {
            Some((binding, users)) => {
                ConnectionChange::Shared(key, SharedChange::Record(binding, users))
            }
            None => ConnectionChange::Close(key),
        }
    }
}
