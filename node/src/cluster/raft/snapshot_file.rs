//! The snapshot file. A new snapshot is written to a temporary file, synced, and renamed over the
//! old one.
//!
//! Layout: magic (8 bytes), metadata length (4 bytes, big endian), metadata (`SnapshotMeta`), the
//! canonical encoding of the state, and a SHA-256 of all preceding bytes.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use prost::Message;
use prost::bytes::Bytes;
use proto::peer::v1;
use rustix::io::Errno;
use sha2::{Digest, Sha256};

use super::SnapshotMeta;
use super::codec;

/// The name of the file in the data directory.
pub(crate) const NAME: &str = "snapshot";

const MAGIC: &[u8; 8] = b"ATMSNAP1";
const DIGEST_LEN: usize = 32;

/// The errors that can end without a restart.
const PASSING: [Errno; 7] = [
    Errno::MFILE,
    Errno::NFILE,
    Errno::NOMEM,
    Errno::NOSPC,
    Errno::DQUOT,
    Errno::IO,
    Errno::ROFS,
];

/// An error from reading or writing the snapshot file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    /// An I/O operation failed.
    #[error("snapshot {}", path.display())]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file differs from what was written.
    #[error("snapshot {} is damaged ({what}); restart atmd", path.display())]
    Damaged { path: PathBuf, what: String },
    /// The file is intact, but this version cannot decode it.
    #[error("snapshot {} cannot be read ({what}); run the version of atmd that wrote it", path.display())]
    Unreadable { path: PathBuf, what: String },
}

impl SnapshotError {
    /// Returns true if the error is a shortage of resources, or a failure of the disk.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::File { source, .. } if Errno::from_io_error(source).is_some_and(|it| PASSING.contains(&it)))
    }
}

/// Writes a snapshot, which is durable when this returns.
pub(crate) fn write(path: &Path, meta: &SnapshotMeta, state: &[u8]) -> Result<(), SnapshotError> {
    write_parts(path, meta, |write| write(state))
}

/// Writes a snapshot like [`write()`], but takes the state in pieces from a callback.
pub(crate) fn write_parts(
    path: &Path,
    meta: &SnapshotMeta,
    state: impl FnOnce(&mut dyn FnMut(&[u8])),
) -> Result<(), SnapshotError> {
    let file_error = |source| SnapshotError::File {
        path: path.to_owned(),
        source,
    };
    let description = codec::meta_to(meta).encode_to_vec();
    let len = u32::try_from(description.len()).unwrap_or(u32::MAX);
    let mut digest = Sha256::new();
    atomic_file::write_with(path, 0o644, |file| {
        let (mut buffer, mut written) = (io::BufWriter::with_capacity(64 << 10, file), Ok(()));
        let mut write = |part: &[u8]| {
            digest.update(part);
            if written.is_ok() {
                written = buffer.write_all(part);
            }
        };
        write(MAGIC);
        write(&len.to_be_bytes());
        write(&description);
        state(&mut write);
        written?;
        buffer.write_all(&digest.finalize())?;
        buffer.flush()
    })
    .map_err(file_error)
}

/// Reads the snapshot, or returns `None` if the file does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<(SnapshotMeta, Bytes)>, SnapshotError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(SnapshotError::File {
                path: path.to_owned(),
                source,
            });
        }
    };
    let path = path.to_owned();
    match verify(bytes.into()).map(parse) {
        Ok(Ok(snapshot)) => Ok(Some(snapshot)),
        Ok(Err(what)) => Err(SnapshotError::Unreadable { path, what }),
        Err(what) => Err(SnapshotError::Damaged { path, what }),
    }
}

/// Verifies the snapshot in a data directory, and returns the index of its last entry, if any.
pub(crate) fn snapshot_index(directory: &Path) -> Result<Option<u64>, SnapshotError> {
    let snapshot = read(&directory.join(NAME))?;
    Ok(snapshot.and_then(|(meta, _)| meta.last_log_id.map(|id| id.index())))
}

/// Returns the content of the file without its checksum.
fn verify(bytes: Bytes) -> Result<Bytes, String> {
    let body_len = bytes
        .len()
        .checked_sub(DIGEST_LEN)
        .ok_or("it is cut short")?;
    if Sha256::digest(&bytes[..body_len])[..] != bytes[body_len..] {
        return Err("its checksum does not match".into());
    }
    Ok(bytes.slice(..body_len))
}

fn parse(bytes: Bytes) -> Result<(SnapshotMeta, Bytes), String> {
    let rest = bytes
        .strip_prefix(MAGIC)
        .ok_or("not a snapshot, or of another version")?;
    let (len, rest) = rest.split_first_chunk::<4>().ok_or("cut short")?;
    let len = u32::from_be_bytes(*len) as usize;
    let description = rest.get(..len).ok_or("cut short")?;
    let description = v1::SnapshotMeta::decode(description).map_err(|error| error.to_string())?;
    let meta = codec::meta_from(description).map_err(|error| error.to_string())?;
    Ok((meta, bytes.slice(MAGIC.len() + 4 + len..)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::raft::{LogId, Membership, StoredMembership};
    use openraft::vote::leader_id_std::CommittedLeaderId;

    fn meta() -> SnapshotMeta {
        let id = LogId::new(CommittedLeaderId::new(4), 17);
        SnapshotMeta {
            last_log_id: Some(id),
            last_membership: StoredMembership::new(None, Membership::default()),
        }
    }

    #[test]
    fn a_snapshot_survives_and_replaces_the_older_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("snapshot");
        assert!(read(&path).unwrap().is_none());
        write(&path, &meta(), b"old").unwrap();
        write(&path, &meta(), b"state").unwrap();
        let (found, state) = read(&path).unwrap().unwrap();
        assert_eq!(found, meta());
        assert_eq!(&state[..], b"state");
    }

    #[test]
    fn every_flipped_or_missing_byte_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("snapshot");
        write(&path, &meta(), b"state").unwrap();
        let good = fs::read(&path).unwrap();
        for position in 0..good.len() {
            let mut bad = good.clone();
            bad[position] ^= 1;
            assert!(verify(bad.into()).is_err(), "byte {position}");
            assert!(
                verify(good[..position].to_vec().into()).is_err(),
                "cut at {position}"
            );
        }
    }
}
