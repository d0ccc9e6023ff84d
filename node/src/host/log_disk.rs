//! The interface between the Raft log and its storage: a sequence of changes that is replayed at
//! startup. The real implementation is in `journal/`.

use std::collections::BTreeMap;
use std::io;

use futures_util::future::BoxFuture;

/// The storage of the Raft log, open for writing.
pub trait LogDisk: Send + Sync {
    /// Stores the changes in order. If `sync` is true, they are durable on return. If the host
    /// crashes before they are durable, any prefix of the changes may survive.
    ///
    /// After an error, the same call may be repeated at once; the disk paces the attempts. Only
    /// [`io::ErrorKind::InvalidData`] is final: the disk has lost something that was durable.
    fn commit<'a>(&'a mut self, changes: &'a [Change], sync: bool)
    -> BoxFuture<'a, io::Result<()>>;

    /// Makes sure that the loss of the synced changes is noticed, even if the disk destroys the
    /// whole end of the log. That costs another page with the next sync.
    fn mark(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// One change of the Raft log. Entries, votes and log IDs are encoded as in `peer.proto`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stores the entry with this index.
    Entry(u64, Vec<u8>),
    /// Replaces the vote.
    Vote(Vec<u8>),
    /// Removes the entry with this index and all later entries.
    Truncate(u64),
    /// Removes all entries up to and including this index, and stores the log ID of the last one.
    Purge(u64, Vec<u8>),
}

/// The result of a sequence of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogContents {
    pub vote: Option<Vec<u8>>,
    /// The index and the log ID of the last purged entry.
    pub purged: Option<(u64, Vec<u8>)>,
    /// The remaining entries by index.
    pub entries: BTreeMap<u64, Vec<u8>>,
}

impl LogContents {
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Entry(index, entry) => drop(self.entries.insert(index, entry)),
            Change::Vote(vote) => self.vote = Some(vote),
            Change::Truncate(from) => drop(self.entries.split_off(&from)),
            Change::Purge(upto, id) => {
                self.entries = self.entries.split_off(&upto.saturating_add(1));
                self.purged = self.purged.take().max(Some((upto, id)));
            }
        }
    }
}
