//! Undo records for unsynced writes: one file per inode, emptied when the inode is synced.
//!
//! A record is complete before its write happens. After `kill -9`, applying the records in reverse
//! therefore restores the file as last synced. A record is four native words (offset, length
//! written, previous file size, length of the old data), followed by the old data.

use std::sync::{Mutex, PoisonError};

use crate::hooks::sys;

/// Length of a record's header, in words.
const WORDS: usize = 4;

/// Maximum number of bytes saved when a file is truncated. Test logs are far smaller.
const KEPT_MAX: u64 = 128 << 20;

/// Serializes writes and syncs. Never held during the process's own system calls.
static LOCK: Mutex<()> = Mutex::new(());

/// Saves the data that a write of `len` bytes at `offset` will overwrite.
pub(crate) fn keep(directory: i32, file: i32, offset: u64, len: u64) {
    let Some((inode, size)) = sys::inode_and_size(file) else {
        return;
    };
    let existing = size.saturating_sub(offset).min(len).min(KEPT_MAX);
    let mut old = vec![0; usize::try_from(existing).unwrap_or(0)];
    let read = sys::read_at(file, &mut old, offset);
    old.truncate(read);
    record(directory, inode, [offset, len, size], &old);
}

/// Saves the data that truncating the file to `len` bytes will discard.
pub(crate) fn keep_cut(directory: i32, file: i32, len: u64) {
    let Some((_, size)) = sys::inode_and_size(file) else {
        return;
    };
    keep(directory, file, len, size.saturating_sub(len));
}

fn record(directory: i32, inode: u64, words: [u64; 3], old: &[u8]) {
    let mut bytes = Vec::with_capacity(8 * WORDS + old.len());
    for word in words.into_iter().chain([old.len() as u64]) {
        bytes.extend_from_slice(&word.to_ne_bytes());
    }
    bytes.extend_from_slice(old);
    let _held = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(journal) = sys::open_in(directory, inode) {
        let end = sys::inode_and_size(journal).map_or(0, |(_, size)| size);
        sys::write_at(journal, &bytes, end);
        sys::close(journal);
    }
}

/// Returns the file's inode and the length of its undo records when a sync starts. The sync makes
/// the writes recorded up to that length durable.
pub(crate) fn begin_sync(directory: i32, file: i32) -> Option<(u64, u64)> {
    let (inode, _) = sys::inode_and_size(file)?;
    let _held = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let journal = sys::open_in(directory, inode)?;
    let len = sys::inode_and_size(journal).map_or(0, |(_, size)| size);
    sys::close(journal);
    Some((inode, len))
}

/// Deletes the records from before the sync, and keeps later ones.
pub(crate) fn end_sync(directory: i32, (inode, synced): (u64, u64)) {
    let _held = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(journal) = sys::open_in(directory, inode) else {
        return;
    };
    let len = sys::inode_and_size(journal).map_or(0, |(_, size)| size);
    let mut rest = vec![0; usize::try_from(len.saturating_sub(synced)).unwrap_or(0)];
    let read = sys::read_at(journal, &mut rest, synced);
    sys::cut(journal, 0);
    sys::write_at(journal, &rest[..read], 0);
    sys::close(journal);
}
