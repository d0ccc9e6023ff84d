//! Notes: an owner's choices that a majority keeps in memory, until the log has them or their
//! connections are over (ADR-0066).

mod collection;
mod notebook;
mod streams;

use std::collections::BTreeSet;

pub use collection::Collection;
pub use notebook::Notebook;
pub use streams::Streams;

use crate::connections::phase::{Phase, Update};
use crate::connections::sticky::StickyKey;
use crate::connections::{BadRecord, Binding, CHANGE_LEN, ConnectionChange, ConnectionKey};
use crate::ids::{Epoch, NodeId, ServerId, VirtualServiceId};

/// Orders all that is ever written about one service, by whichever owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    pub epoch: Epoch,
    /// See [`State::generation`](crate::state::State::generation). A service's ID may pass to
    /// another owner's service within an epoch.
    pub generation: u64,
    pub serial: u64,
}

/// The server of a connection or, without ports, of a sticky client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Note {
    pub key: ConnectionKey,
    pub binding: Binding,
    /// `None` if the connection may have been established or closed since.
    pub update: Option<Update>,
}

/// The size of an encoded note: an open record with the phase plus one, and the idle seconds.
pub const NOTE_LEN: usize = CHANGE_LEN + 2;

impl Note {
    #[must_use]
    pub const fn of_connection(key: ConnectionKey, binding: Binding) -> Self {
        let update = None;
        Self {
            key,
            binding,
            update,
        }
    }

    #[must_use]
    pub fn of_client(client: StickyKey, server: ServerId) -> Self {
        Self::of_connection(crate::connections::portless(client), server.into())
    }

    /// Returns the sticky client, unless the note is a connection's.
    #[must_use]
    pub fn client(&self) -> Option<StickyKey> {
        let client = crate::connections::sticky(self.key);
        (crate::connections::portless(client) == self.key).then_some(client)
    }

    pub fn encode(&self) -> [u8; NOTE_LEN] {
        let mut bytes = [0; NOTE_LEN];
        let (record, idle) = bytes.split_at_mut(CHANGE_LEN);
        record.copy_from_slice(&ConnectionChange::Open(self.key, self.binding).encode());
        if let Some(update) = self.update {
            record[1] = update.phase as u8 + 1;
            idle.copy_from_slice(&update.idle_seconds.to_be_bytes());
        }
        bytes
    }

    pub fn decode(bytes: &[u8; NOTE_LEN]) -> Result<Self, BadRecord> {
        let [record @ .., high, low] = bytes;
        let ConnectionChange::Open(key, binding) = ConnectionChange::decode(record)? else {
            return Err(BadRecord(record[0]));
        };
        let update = record[1].checked_sub(1).map(|phase| {
            let phase = Phase::ALL.get(usize::from(phase));
            Ok(Update {
                phase: *phase.ok_or(BadRecord(record[0]))?,
                idle_seconds: u16::from_be_bytes([*high, *low]),
            })
        });
        Ok(Self {
            update: update.transpose()?,
            ..Self::of_connection(key, binding)
        })
    }
}

/// An item that an owner writes into the members' notebooks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// Notes with one stamp. A key's later note replaces its earlier ones.
    Page(Stamp, Vec<Note>),
    /// Ends a checkpoint: the older notes of these services are void, because the pages with this
    /// stamp repeat all that is still needed.
    Mark(Stamp, Vec<VirtualServiceId>),
}

/// The items that an engine has produced since its last batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// Rises with each batch. The confirmation of a batch includes all earlier ones.
    pub serial: u64,
    /// Set if a checkpoint begins with this batch, under a valid lease.
    pub begins_checkpoint: bool,
    /// The version of the voters that the engine knew when the latest checkpoint began.
    pub voters: u64,
    pub items: Vec<Item>,
    /// A ticket, and the services whose notes the engine needs before it serves them.
    pub wanted: Option<(u64, Vec<VirtualServiceId>)>,
}

/// The voters, and the log index of that membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    pub version: u64,
    /// One set, or two during a change. A quorum is a majority of each.
    pub sets: Vec<BTreeSet<NodeId>>,
}

impl Voters {
    /// Returns whether the members for which `is_in` holds are a majority of each set.
    pub fn is_quorum(&self, is_in: impl Fn(&NodeId) -> bool) -> bool {
        let has_majority =
            |set: &BTreeSet<_>| set.iter().filter(|it| is_in(it)).count() * 2 > set.len();
        !self.sets.is_empty() && self.sets.iter().all(has_majority)
    }
}

#[cfg(test)]
mod tests;
