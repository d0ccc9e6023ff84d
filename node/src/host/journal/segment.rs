//! One file of the journal. It holds two copies of a [`Mark`], at offsets 0 and 4096, followed by
//! one record per change, starting at offset 8192.
//!
//! A record is a CRC-32 (4 bytes), the length of its payload (4), its kind (1), an argument (8) and
//! the payload. Numbers are big endian. The CRC also covers the segment's number and the record's
//! offset, so a record is invalid at any other position.
//!
//! After each sync comes a [`SYNCED`] record. It shares its page with the next write, so it is
//! cheaper than a mark, but it is lost with the end of the file.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{FallocateFlags, SeekFrom as Whence, fallocate, seek};
use rustix::io::Errno;

use super::damaged;
use crate::host::log_disk::Change;

/// Each mark has its own page, so that one bad sector cannot destroy both a mark and a record.
const MARKS_AT: [u64; 2] = [0, 4096];
pub(super) const RECORDS_AT: u64 = 8192;

const HEAD_BYTES: u64 = 17;

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const TRUNCATE: u8 = 3;
const PURGE: u8 = 4;
const MARK: u8 = 5;
const SEALED_MARK: u8 = 6;

/// Says that all earlier records were synced. It is stored as a truncation of nothing.
const SYNCED: (u8, u64, &[u8]) = (TRUNCATE, u64::MAX, &[]);

/// An open segment.
pub(super) struct Segment {
    file: File,
    number: u64,
    /// The offset of the next record.
    end: u64,
    /// The offset for the next mark. It excludes a [`SYNCED`] record that is not synced itself.
    synced: u64,
    /// The latest mark and its index in [`MARKS_AT`]. The next mark overwrites the other copy.
    mark: Mark,
    slot: usize,
}

/// A header that distinguishes corruption from a torn write. A later mark compares greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Mark {
    /// The records before this offset were synced, and may have been acknowledged.
    synced: u64,
    /// True if a later segment exists.
    is_sealed: bool,
    /// The number of the oldest segment that was still needed when this segment was created.
    first: u64,
}

struct Record {
    kind: u8,
    argument: u64,
    payload: Vec<u8>,
}

impl Segment {
    /// Writes a new segment with `changes` to the empty `file`, and syncs it. The file is extended
    /// to at least `bytes`, so that later syncs need not update its length.
    pub(super) fn create(
        file: File,
        number: u64,
        first: u64,
        changes: &[Change],
        bytes: u64,
    ) -> io::Result<Self> {
        let mut segment = Self {
            file,
            number,
            end: RECORDS_AT,
            synced: RECORDS_AT,
            mark: Mark {
                synced: RECORDS_AT,
                is_sealed: false,
                first,
            },
            slot: 0,
        };
        segment.file.set_len(bytes)?;
        segment.append(changes, false)?;
        segment.synced = segment.end;
        for _ in MARKS_AT {
            segment.write_mark()?;
        }
        segment.file.sync_all()?;
        Ok(segment)
    }

    /// Opens a segment in `directory` and reads its mark. Call [`Self::replay`] next.
    pub(super) fn open(directory: &Path, number: u64) -> io::Result<Self> {
        let path = directory.join(name(number));
        let file = match File::options().read(true).write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing(number)),
            opened => opened?,
        };
        let mut latest = None::<(Mark, usize)>;
        for (slot, offset) in MARKS_AT.into_iter().enumerate() {
            (&file).seek(SeekFrom::Start(offset))?;
            let record = Record::read(&mut (&file).take(MARKS_AT[1]), number, offset)?;
            latest = latest.max(record.and_then(Record::into_mark).map(|mark| (mark, slot)));
        }
        let (mark, slot) =
            latest.ok_or_else(|| damaged(format!("{} has no valid header", name(number))))?;
        Ok(Self {
            file,
            number,
            end: RECORDS_AT,
            synced: RECORDS_AT,
            mark,
            slot,
        })
    }

    /// Passes each change to `apply`, up to the first invalid record. Fails if that record was
    /// synced. Writes nothing.
    pub(super) fn replay(&mut self, mut apply: impl FnMut(Change)) -> io::Result<()> {
        let mut reader = BufReader::new(&self.file);
        reader.seek(SeekFrom::Start(self.end))?;
        while let Some(record) = Record::read(&mut reader, self.number, self.end)? {
            let bytes = HEAD_BYTES + record.payload.len() as u64;
            let Some(change) = record.into_change() else {
                break;
            };
            apply(change);
            self.end += bytes;
        }
        let synced = self.mark.synced.max(self.find_synced()?.unwrap_or(0));
        if self.end < synced {
            return Err(damaged(format!(
                "{} has no valid record at byte {}, but was synced up to byte {synced}",
                name(self.number),
                self.end
            )));
        }
        Ok(())
    }

    /// Prepares a replayed segment for writing: drops a torn write, and makes everything before it
    /// durable. The file is extended to at least `bytes`.
    pub(super) fn resume(&mut self, bytes: u64) -> io::Result<()> {
        // Write the unsynced records again. After a failed sync, Linux keeps their pages in the
        // cache but considers them clean. A torn write is overwritten with zeros, because
        // truncating the file would give its reserved space away.
        let mut unsynced = Vec::new();
        (&self.file).seek(SeekFrom::Start(self.mark.synced))?;
        let mut tail = (&self.file).take(self.end - self.mark.synced);
        tail.read_to_end(&mut unsynced)?;
        let torn = usize::try_from(self.data_end()? - self.end).map_err(io::Error::other)?;
        unsynced.resize(unsynced.len() + torn, 0);
        self.file.write_all_at(&unsynced, self.mark.synced)?;
        self.file.set_len(self.file.metadata()?.len().max(bytes))?;
        self.file.sync_data()?;
        self.synced = self.end;
        self.write_mark()
    }

    /// Appends `changes`, with at most one sync.
    pub(super) fn append(&mut self, changes: &[Change], sync: bool) -> io::Result<()> {
        let mut bytes = Vec::new();
        for change in changes {
            let record = match change {
                Change::Entry(index, entry) => (ENTRY, *index, &entry[..]),
                Change::Vote(vote) => (VOTE, 0, &vote[..]),
                Change::Truncate(from) => (TRUNCATE, *from, &[][..]),
                Change::Purge(upto, id) => (PURGE, *upto, &id[..]),
            };
            let offset = self.end + bytes.len() as u64;
            encode(&mut bytes, self.number, offset, record)?;
        }
        self.file.write_all_at(&bytes, self.end)?;
        self.end += bytes.len() as u64;
        if sync {
            self.file.sync_data()?;
            self.synced = self.end;
            // This must not reach the disk before the records. The next sync makes it durable.
            self.append(&[Change::Truncate(SYNCED.1)], false)?;
        }
        Ok(())
    }

    /// Durably records that a later segment exists, so that the loss of that segment can be
    /// detected.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        self.mark.is_sealed = true;
        self.write_mark()?;
        self.file.sync_data()
    }

    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    /// Returns the offset up to which the records are durable.
    pub(super) const fn synced(&self) -> u64 {
        self.synced
    }

    /// Returns the offset of the next record.
    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    /// Returns the number of the oldest segment that was still needed when this segment was
    /// created.
    pub(super) const fn first(&self) -> u64 {
        self.mark.first
    }

    pub(super) const fn is_sealed(&self) -> bool {
        self.mark.is_sealed
    }

    /// Returns the offset after which the file has only holes, or else the end of the records.
    fn data_end(&self) -> io::Result<u64> {
        let mut end = self.end;
        loop {
            match seek(&self.file, Whence::Data(end)) {
                Ok(data) => end = seek(&self.file, Whence::Hole(data))?,
                Err(Errno::NXIO) => return Ok(end),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the offset of a [`SYNCED`] record that follows the last replayed record.
    fn find_synced(&self) -> io::Result<Option<u64>> {
        let (len, mut rest) = (self.data_end()? - self.end, Vec::new());
        (&self.file).seek(SeekFrom::Start(self.end))?;
        (&self.file).take(len).read_to_end(&mut rest)?;
        let mut record = Vec::new();
        encode(&mut record, self.number, 0, SYNCED)?;
        let (head, mut places) = (&record[4..], (self.end..).zip(rest.windows(record.len())));
        let found = places.find(|(offset, bytes)| {
            bytes[4..] == *head && bytes[..4] == checksum(self.number, *offset, head, &[])
        });
        Ok(found.map(|(offset, _)| offset))
    }

    /// Notes the last sync in the header. The next sync makes that durable.
    pub(super) fn write_mark(&mut self) -> io::Result<()> {
        self.mark.synced = self.synced;
        self.slot = 1 - self.slot;
        let kind = if self.is_sealed() { SEALED_MARK } else { MARK };
        let (mut bytes, offset) = (Vec::new(), MARKS_AT[self.slot]);
        let first = self.mark.first.to_be_bytes();
        encode(
            &mut bytes,
            self.number,
            offset,
            (kind, self.synced, &first[..]),
        )?;
        self.file.write_all_at(&bytes, offset)
    }
}

impl Record {
    /// Reads the record at `offset` of the segment `number`. Returns `None` if it is incomplete or
    /// its checksum is wrong.
    fn read(reader: &mut impl Read, number: u64, offset: u64) -> io::Result<Option<Self>> {
        let mut head = [0; 17];
        match reader.read_exact(&mut head) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        let [c0, c1, c2, c3, rest @ ..] = head;
        let [l0, l1, l2, l3, kind, argument @ ..] = rest;
        let len = u64::from(u32::from_be_bytes([l0, l1, l2, l3]));
        // Do not preallocate, because the length has not been verified yet.
        let mut payload = Vec::new();
        reader.take(len).read_to_end(&mut payload)?;
        let is_valid = payload.len() as u64 == len
            && checksum(number, offset, &rest, &payload) == [c0, c1, c2, c3];
        Ok(is_valid.then_some(Self {
            kind,
            argument: u64::from_be_bytes(argument),
            payload,
        }))
    }

    fn into_change(self) -> Option<Change> {
        match self.kind {
            ENTRY => Some(Change::Entry(self.argument, self.payload)),
            VOTE => Some(Change::Vote(self.payload)),
            TRUNCATE => Some(Change::Truncate(self.argument)),
            PURGE => Some(Change::Purge(self.argument, self.payload)),
            _ => None,
        }
    }

    fn into_mark(self) -> Option<Mark> {
        let first = u64::from_be_bytes(self.payload.try_into().ok()?);
        matches!(self.kind, MARK | SEALED_MARK).then_some(Mark {
            synced: self.argument,
            is_sealed: self.kind == SEALED_MARK,
            first,
        })
    }
}

/// Allocates disk space for a segment of `bytes`, and a quarter more. That reserve takes the
/// records while the disk has no room for the next segment. Fails only if the disk is full, because
/// some file systems cannot allocate in advance.
pub(super) fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes + bytes / 4) {
        Err(full @ (Errno::NOSPC | Errno::DQUOT)) => Err(full.into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Encodes a record for `offset` in segment `number`, and appends it to `bytes`.
fn encode(
    bytes: &mut Vec<u8>,
    number: u64,
    offset: u64,
    (kind, argument, payload): (u8, u64, &[u8]),
) -> io::Result<()> {
    let len = u32::try_from(payload.len()).map_err(io::Error::other)?;
    let mut head = [kind; 13];
    head[..4].copy_from_slice(&len.to_be_bytes());
    head[5..].copy_from_slice(&argument.to_be_bytes());
    bytes.extend_from_slice(&checksum(number, offset, &head, payload));
    bytes.extend_from_slice(&head);
    bytes.extend_from_slice(payload);
    Ok(())
}

fn checksum(number: u64, offset: u64, head: &[u8], payload: &[u8]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&number.to_be_bytes());
    crc.update(&offset.to_be_bytes());
    crc.update(head);
    crc.update(payload);
    crc.finalize().to_be_bytes()
}

pub(super) fn name(number: u64) -> String {
    format!("{number}.jnl")
}

/// Returns the number of the segment with this file name.
pub(super) fn number(name: &str) -> Option<u64> {
    name.strip_suffix(".jnl")?.parse().ok()
}

/// Returns the error for a segment that does not exist.
pub(super) fn missing(number: u64) -> io::Error {
    damaged(format!("{} is missing", name(number)))
}
