//! The canonical encoding of the state. Snapshots use it, and ATMs compare its digest (P4).
//!
//! The layout is: the format level (one byte), the length of the head (8 bytes, big endian), the
//! head (an `atm/store/v1` message), one record per connection, one per phase other than `Active`,
//! one per sticky client, and one per client's stored server. Derived data is not stored.

use prost::Message;
use sha2::{Digest, Sha256};

use crate::config::catalog::Catalog;
use crate::connections::ecmp::RefSet;
use crate::connections::phase::Phase;
use crate::connections::{BadRecord, CHANGE_LEN, SnapshotRecord};
use crate::level::{Level, UnknownLevel};
use crate::planted::{self, Bug};
use crate::state::State;
use crate::state::records::Records;
use crate::state::stored::MalformedRecord;
use crate::violation::Violation;

#[derive(Debug, thiserror::Error)]
pub enum BadSnapshot {
    /// The data is truncated, or is not a snapshot.
    #[error("snapshot of {0} bytes is cut short")]
    Truncated(usize),
    /// The snapshot was written by a newer version of atmd.
    #[error("the snapshot cannot be read: {0}")]
    Level(#[from] UnknownLevel),
    /// The protobuf message at the start of the snapshot is malformed.
    #[error("the snapshot cannot be read: {0}")]
    Head(#[from] MalformedRecord),
    /// A connection or sticky client record is malformed.
    #[error(transparent)]
    Record(#[from] BadRecord),
    /// The decoded state violates an invariant.
    #[error("the snapshot is inconsistent: {0:?}")]
    Inconsistent(Vec<Violation>),
    /// The record at this index is a duplicate, or a sticky entry that does not match its service's
    /// mask.
    #[error("record {0} does not belong in the snapshot")]
    Misplaced(usize),
}

impl State {
    /// Returns the canonical encoding of the state.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.clone()
            .encode_to(&mut |part| bytes.extend_from_slice(part));
        bytes
    }

    /// Streams the canonical encoding to `write` in pieces, without buffering all of it.
    pub fn encode_to(self, write: &mut dyn FnMut(&[u8])) {
        let head_len: usize = self.head_parts().map(|it| it.encoded_len()).sum();
        write(&[self.roster.level.0]);
        write(&(head_len as u64).to_be_bytes());
        self.head_parts().for_each(|it| write(&it.encode_to_vec()));
        let left_out = usize::from(planted::is(Bug::SnapshotMissingAnEntry));
        let carried = self.records.connections.len().saturating_sub(left_out);
        let mut phases = Vec::new();
        for (key, record) in self.records.connections.into_records().take(carried) {
            write(&SnapshotRecord::Connection(key, record.binding, record.users).encode());
            phases.extend((record.phase != Phase::Active).then_some((key, record.phase)));
        }
        for (key, phase) in phases {
            write(&SnapshotRecord::Phase(key, phase).encode());
        }
        for (key, server) in self.records.sticky.iter() {
            write(&SnapshotRecord::Sticky(key, server).encode());
        }
        for (key, hashed_server) in self.records.client_servers.iter() {
            write(&SnapshotRecord::ClientServer(key, hashed_server).encode());
        }
    }

    /// Decodes a snapshot that was written by [`encode`](Self::encode), and checks its invariants.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadSnapshot> {
        let truncated = || BadSnapshot::Truncated(bytes.len());
        let (level, rest) = bytes.split_first().ok_or_else(truncated)?;
        let level = Level(*level).check()?;
        let (len, rest) = rest.split_first_chunk::<8>().ok_or_else(truncated)?;
        let len = usize::try_from(u64::from_be_bytes(*len)).map_err(|_| truncated())?;
        let (head, records) = rest.split_at_checked(len).ok_or_else(truncated)?;
        let mut state = Self::from_head(head)?;
        if state.level() != level {
            return Err(MalformedRecord::Field("format_level").into());
        }
        let (records, odd) = records.as_chunks::<CHANGE_LEN>();
        let records = records.iter().map(SnapshotRecord::decode);
        state.records.load_records(&state.catalog, records)?;
        if !odd.is_empty() {
            return Err(truncated());
        }
        let violations = state.violations();
        if violations.is_empty() {
            Ok(state)
        } else {
            Err(BadSnapshot::Inconsistent(violations))
        }
    }

    /// Returns the SHA-256 digest of the canonical encoding. Equal digests mean equal states.
    pub fn digest(&self) -> [u8; 32] {
        let mut digest = Sha256::new();
        self.clone().encode_to(&mut |part| digest.update(part));
        digest.finalize().into()
    }
}

impl Records {
    fn load_records(
        &mut self,
        catalog: &Catalog,
        entries: impl Iterator<Item = Result<SnapshotRecord, BadRecord>>,
    ) -> Result<(), BadSnapshot> {
        for (position, entry) in entries.enumerate() {
            match entry? {
                SnapshotRecord::Connection(key, binding, users)
                    if self.connections.get(&key).is_none() && users != RefSet::NONE =>
                {
                    self.insert_connection(catalog, key, binding);
                    self.connections.set_users(&key, users);
                }
                SnapshotRecord::Sticky(key, server)
                    if self.sticky.get(&key).is_none()
                        && catalog.sticky_rules.key(key.service, key.client) == Some(key) =>
                {
                    self.sticky.set(key, server);
                }
                SnapshotRecord::Phase(key, phase)
                    if self.connections.get(&key).is_some()
                        && self.connections.phase(&key) == Phase::Active
                        && phase != Phase::Active =>
                {
                    self.connections.set_phase(&key, phase);
                }
                SnapshotRecord::ClientServer(key, hashed_server)
                    if self.client_servers.get(&key).is_none() =>
                {
                    self.client_servers.set(key, hashed_server);
                }
                SnapshotRecord::ClientServer(..)
                | SnapshotRecord::Connection(..)
                | SnapshotRecord::Phase(..)
                | SnapshotRecord::Sticky(..) => {
                    return Err(BadSnapshot::Misplaced(position));
                }
            }
        }
        Ok(())
    }
}
