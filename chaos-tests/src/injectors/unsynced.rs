//! Simulates a power cut by rolling back the unsynced writes that `faulty-disk` recorded.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::error::InjectorError;

/// Maximum number of files under a data directory. This also stops symbolic link loops.
const FILES_MAX: usize = 100_000;

/// The portion of a file's unsynced writes that survives a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tail {
    /// All unsynced writes are lost.
    Lost,
    /// All writes survive, but the last is truncated to this many thousandths.
    Torn(u64),
}

/// The undo record of one write.
#[derive(Debug)]
struct Written {
    offset: u64,
    len: u64,
    /// Size of the file before the write.
    size: u64,
    /// The bytes that the write replaced.
    old: Vec<u8>,
}

/// Rolls back the unsynced writes under `data` using the records in `undo`, then deletes the
/// records.
///
/// The writing process must be dead. Returns the number of writes rolled back, fully or partly.
pub fn lose_unsynced(undo: &Path, data: &Path, tail: Tail) -> Result<usize, InjectorError> {
    let mut files = BTreeMap::new();
    find(data, &mut files).map_err(InjectorError::io(format!("read {}", data.display())))?;
    let entries = fs::read_dir(undo);
    let entries = entries.map_err(InjectorError::io(format!("read {}", undo.display())))?;
    let mut taken = 0;
    for entry in entries.flatten() {
        let journal = entry.path();
        let inode = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok());
        let cannot = || InjectorError::io(format!("take back what {} says", journal.display()));
        // Skip files that have been removed.
        if let Some(path) = inode.and_then(|inode: u64| files.get(&inode)) {
            let bytes = fs::read(&journal).map_err(cannot())?;
            let records = parse(&bytes);
            taken += take_back(path, &records, tail).map_err(cannot())?;
        }
        fs::remove_file(&journal).map_err(cannot())?;
    }
    Ok(taken)
}

/// Parses the complete records. A truncated record means that its write never happened.
fn parse(mut bytes: &[u8]) -> Vec<Written> {
    let mut records = Vec::new();
    while let Some((offset, rest)) = take_word(bytes) {
        let next = || {
            let (len, rest) = take_word(rest)?;
            let (size, rest) = take_word(rest)?;
            let (kept, rest) = take_word(rest)?;
            let (old, rest) = rest.split_at_checked(usize::try_from(kept).ok()?)?;
            Some((len, size, old.to_vec(), rest))
        };
        let Some((len, size, old, rest)) = next() else {
            break;
        };
        records.push(Written {
            offset,
            len,
            size,
            old,
        });
        bytes = rest;
    }
    records
}

fn take_word(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (word, rest) = bytes.split_first_chunk::<8>()?;
    Some((u64::from_ne_bytes(*word), rest))
}

fn take_back(path: &Path, records: &[Written], tail: Tail) -> io::Result<usize> {
    let Some(last) = records.last() else {
        return Ok(0);
    };
    let file = OpenOptions::new().write(true).open(path)?;
    match tail {
        Tail::Lost => {
            for record in records.iter().rev() {
                restore(&file, record, 0)?;
            }
            Ok(records.len())
        }
        Tail::Torn(thousandths) => {
            let kept = u128::from(last.len) * u128::from(thousandths.min(1000)) / 1000;
            restore(&file, last, u64::try_from(kept).unwrap_or(last.len))?;
            Ok(1)
        }
    }
}

/// Rolls back a write except for its first `kept` bytes.
fn restore(file: &File, record: &Written, kept: u64) -> io::Result<()> {
    if let Some(old) = usize::try_from(kept)
        .ok()
        .and_then(|kept| record.old.get(kept..))
    {
        file.write_all_at(old, record.offset + kept)?;
    }
    let end = if kept == 0 { 0 } else { record.offset + kept };
    file.set_len(record.size.max(end))
}

fn find(directory: &Path, files: &mut BTreeMap<u64, PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            find(&entry.path(), files)?;
        } else if kind.is_file() {
            if files.len() >= FILES_MAX {
                return Err(io::Error::other("too many files"));
            }
            files.insert(entry.metadata()?.ino(), entry.path());
        }
    }
    Ok(())
}
