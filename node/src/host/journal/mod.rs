//! The write-ahead log that stores the Raft log (ADR-0003). It consists of the segments `0.jnl`,
//! `1.jnl` and so on, and new records go to the last one.
//!
//! Invariant: opening the journal either returns every acknowledged change, or fails with
//! [`io::ErrorKind::InvalidData`] and leaves the files unchanged. Only a write whose sync never
//! returned may be dropped.

mod segment;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;

use super::log_disk::{Change, LogContents, LogDisk};
use segment::Segment;

/// The size at which a new segment is started. Starting one takes two extra syncs, and happens less
/// than once a second in a very busy cluster.
pub(super) const SEGMENT_BYTES: u64 = 8 << 20;

/// Limits the attempts to start a segment, because a failed allocation is slow.
const ATTEMPTS_PER_SEGMENT: u64 = 128;

/// The pause before a write that follows a failed one. Each such attempt reads the whole journal.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);

/// The temporary file name of a new segment, used until it is complete and synced.
const UNFINISHED: &str = "next.new";

/// An open journal. A commit blocks the calling thread until the write completes.
pub(super) struct Journal {
    path: PathBuf,
    directory: File,
    segment_bytes: u64,
    last: Segment,
    /// The size of the last segment at which the next one is started.
    next_at: u64,
    summary: Summary,
    /// True after a failed write, which leaves the state of the files unknown.
    has_failed: bool,
}

/// The information that is needed to delete old segments.
#[derive(Default)]
struct Summary {
    /// The highest index of an entry in each segment, by segment number.
    highest: BTreeMap<u64, Option<u64>>,
    /// The vote and the purge mark, which are copied to each new segment. Holds no log entries.
    repeated: LogContents,
}

impl Journal {
    /// Opens and replays the journal in the directory `path`. A missing journal is created if
    /// `may_create` is true, and is reported as damaged otherwise.
    pub(super) fn open(
        path: &Path,
        may_create: bool,
        segment_bytes: u64,
    ) -> io::Result<(Self, LogContents)> {
        fs::create_dir_all(path)?;
        let directory = File::open(path)?;
        let (mut contents, mut summary) = (LogContents::default(), Summary::default());
        let last = match numbers(path)?.into_iter().max() {
            Some(last) => replay(path, last, segment_bytes, |number, change| {
                summary.note(number, &change);
                contents.apply(change);
            })?,
            None if may_create => {
                let file = File::create(path.join(UNFINISHED))?;
                // A small disk may still have room for the first records.
                let _full = segment::reserve(&file, segment_bytes);
                // Write one initial record, so that the loss of all records is detectable even from
                // the segment's first mark.
                let segment = Segment::create(file, 0, 0, &[Change::Truncate(0)], segment_bytes)?;
                fs::rename(path.join(UNFINISHED), path.join(segment::name(0)))?;
                segment
            }
            None => return Err(damaged("the journal is missing".to_owned())),
        };
        // Always sync the directory, because a killed process may have left a rename unsynced.
        directory.sync_all()?;
        for number in numbers(path)? {
            if number < last.first() {
                fs::remove_file(path.join(segment::name(number)))?;
            }
        }
        let journal = Self {
            path: path.to_owned(),
            directory,
            segment_bytes,
            last,
            next_at: segment_bytes,
            summary,
            has_failed: false,
        };
        Ok((journal, contents))
    }

    /// Opens the journal again as a restart would, which rewrites every page whose sync may have
    /// failed.
    fn recover(&mut self) -> io::Result<()> {
        let (again, _) = Self::open(&self.path, false, self.segment_bytes)?;
        if (again.last.number(), again.last.synced()) < (self.last.number(), self.last.synced()) {
            // The mark makes the next start find the damage too.
            self.last.write_mark()?;
            return Err(damaged(
                "the disk has lost records that were synced".to_owned(),
            ));
        }
        *self = again;
        Ok(())
    }

    fn write(&mut self, changes: &[Change], sync: bool) -> io::Result<()> {
        if self.last.end() >= self.next_at {
            let path = self.path.join(UNFINISHED);
            if let Ok(file) = File::create(&path)
                && segment::reserve(&file, self.segment_bytes).is_ok()
            {
                self.next_at = self.segment_bytes;
                return self.begin_segment(file, changes);
            }
            // Without a file descriptor or disk space, keep appending to the last segment.
            let _absent = fs::remove_file(path);
            self.next_at = self.last.end() + self.segment_bytes / ATTEMPTS_PER_SEGMENT;
        }
        for change in changes {
            self.summary.note(self.last.number(), change);
        }
        self.last.append(changes, sync)
    }

    /// Writes `changes` to `file`, makes it the last segment, and deletes the segments that hold
    /// only purged entries.
    fn begin_segment(&mut self, file: File, changes: &[Change]) -> io::Result<()> {
        let number = self.last.number() + 1;
        let LogContents { vote, purged, .. } = self.summary.repeated.clone();
        let purged = purged.map(|(upto, id)| Change::Purge(upto, id));
        let repeated = vote.map(Change::Vote).into_iter().chain(purged);
        let changes: Vec<Change> = repeated.chain(changes.iter().cloned()).collect();
        for change in &changes {
            self.summary.note(number, change);
        }
        let first = self.summary.first_needed().unwrap_or(number);
        let next = Segment::create(file, number, first, &changes, self.segment_bytes)?;
        let name = self.path.join(segment::name(number));
        fs::rename(self.path.join(UNFINISHED), name)?;
        self.directory.sync_all()?;
        self.last.seal()?;
        let previous = std::mem::replace(&mut self.last, next);
        self.summary.highest = self.summary.highest.split_off(&first);
        (previous.first()..first)
            .try_for_each(|number| fs::remove_file(self.path.join(segment::name(number))))
    }
}

impl LogDisk for Journal {
    fn commit<'a>(
        &'a mut self,
        changes: &'a [Change],
        sync: bool,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            if self.has_failed {
                std::thread::sleep(RETRY_DELAY);
                self.recover()?;
            }
            self.write(changes, sync)
                .inspect_err(|_| self.has_failed = true)
        })
    }

    fn mark(&mut self) -> io::Result<()> {
        self.last
            .write_mark()
            .inspect_err(|_| self.has_failed = true)
    }
}

impl Summary {
    /// Records that the segment `number` holds `change`.
    fn note(&mut self, number: u64, change: &Change) {
        let highest = self.highest.entry(number).or_default();
        match change {
            Change::Entry(index, _) => *highest = Some(*index).max(*highest),
            Change::Vote(_) | Change::Purge(..) => self.repeated.apply(change.clone()),
            Change::Truncate(_) => {}
        }
    }

    /// Returns the number of the oldest segment with an entry that is not purged.
    fn first_needed(&self) -> Option<u64> {
        let purged = self.repeated.purged.as_ref().map(|(upto, _)| *upto);
        let needed = self.highest.iter().find(|(_, highest)| **highest > purged);
        needed.map(|(number, _)| *number)
    }
}

/// Passes the changes of all needed segments to `apply`, each with the number of its segment.
/// Returns the segment `last`, ready for writing.
fn replay(
    path: &Path,
    last: u64,
    segment_bytes: u64,
    mut apply: impl FnMut(u64, Change),
) -> io::Result<Segment> {
    let mut newest = Segment::open(path, last)?;
    if newest.is_sealed() {
        return Err(segment::missing(last.saturating_add(1)));
    }
    let mut unsealed = Vec::new();
    for number in newest.first()..last {
        let mut segment = Segment::open(path, number)?;
        segment.replay(|change| apply(number, change))?;
        if !segment.is_sealed() {
            unsealed.push(segment);
        }
    }
    newest.replay(|change| apply(last, change))?;
    // The replay found no damage, so seal any segments that a crash left unsealed. The next segment
    // must be durable before a segment is sealed.
    for mut segment in unsealed {
        File::open(path)?.sync_all()?;
        segment.resume(0)?;
        segment.seal()?;
    }
    newest.resume(segment_bytes)?;
    Ok(newest)
}

/// Returns the numbers of the segments in a directory.
fn numbers(path: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(path)? {
        numbers.extend(entry?.file_name().to_str().and_then(segment::number));
    }
    Ok(numbers)
}

fn damaged(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
