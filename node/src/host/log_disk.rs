//! Storage for the Raft log: two keyspaces, updated in atomic batches. [`Fjall`] is the real
//! implementation, and no other file uses the fjall crate.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use futures_util::future::BoxFuture;

/// The size of the database's cache and memtables. They can be small because the log is also kept
/// in memory.
const BUFFER_BYTES: u64 = 2 << 20;

/// The key-value store that holds the Raft log.
pub trait LogDisk: Send + Sync {
    /// Reads a value from the `Meta` keyspace.
    fn meta(&self, key: &str) -> io::Result<Option<Vec<u8>>>;

    /// Iterates over the `Log` keyspace in order, starting at `key`.
    fn log_from(&self, key: [u8; 8]) -> Records<'_>;

    /// Applies the changes atomically. If `sync` is true, they are durable on return.
    fn commit(&self, changes: Vec<Change>, sync: bool) -> BoxFuture<'_, io::Result<()>>;
}

/// An iterator over key-value pairs that may yield IO errors.
pub type Records<'d> = Box<dyn Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>> + 'd>;

/// A keyspace of the log store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Space {
    /// Log entries, keyed by big-endian index.
    Log,
    /// The Raft vote and the last purged log ID, keyed by name.
    Meta,
}

/// One operation in a batch.
#[derive(Clone, Debug)]
pub enum Change {
    Put(Space, Vec<u8>, Vec<u8>),
    Remove(Space, Vec<u8>),
}

/// The on-disk log store. A commit blocks the calling thread until the write completes.
pub(super) struct Fjall {
    database: Database,
    log: Keyspace,
    meta: Keyspace,
}

impl Fjall {
    /// Opens or creates the database in a directory.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        remove_half_made(path)?;
        let open = || {
            let database = Database::builder(path).cache_size(BUFFER_BYTES).open()?;
            let options = || KeyspaceCreateOptions::default().max_memtable_size(BUFFER_BYTES);
            let log = database.keyspace("log", options)?;
            let meta = database.keyspace("meta", options)?;
            Ok(Self {
                database,
                log,
                meta,
            })
        };
        open().map_err(io_error)
    }

    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        let durability = if sync {
            PersistMode::SyncData
        } else {
            PersistMode::Buffer
        };
        let mut batch = self.database.batch().durability(Some(durability));
        for change in changes {
            match change {
                Change::Put(space, key, value) => batch.insert(self.space(space), key, value),
                Change::Remove(space, key) => batch.remove(self.space(space), key),
            }
        }
        batch.commit().map_err(io_error)
    }

    fn space(&self, space: Space) -> &Keyspace {
        match space {
            Space::Log => &self.log,
            Space::Meta => &self.meta,
        }
    }
}

impl LogDisk for Fjall {
    fn meta(&self, key: &str) -> io::Result<Option<Vec<u8>>> {
        let value = self.meta.get(key).map_err(io_error)?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn log_from(&self, key: [u8; 8]) -> Records<'_> {
        let records = self.log.range(key..).map(fjall::Guard::into_inner);
        Box::new(records.map(|record| {
            let (key, value) = record.map_err(io_error)?;
            Ok((key.to_vec(), value.to_vec()))
        }))
    }

    fn commit(&self, changes: Vec<Change>, sync: bool) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { self.write(changes, sync) })
    }
}

/// Removes a database whose creation was interrupted, which fjall cannot recover from. Such a
/// database has no `version` file and only zeros in its journal `0.jnl`, so it holds no data.
fn remove_half_made(path: &Path) -> io::Result<()> {
    let mut begin = Vec::new();
    match File::open(path.join("0.jnl")) {
        Ok(journal) => journal.take(4096).read_to_end(&mut begin)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if path.join("version").exists() || begin.iter().any(|byte| *byte != 0) {
        return Ok(());
    }
    fs::remove_dir_all(path)
}

fn io_error(error: fjall::Error) -> io::Error {
    if let fjall::Error::Io(error) = error {
        error
    } else {
        io::Error::other(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOURNAL: &str = "0.jnl";

    fn put(database: &Fjall, index: u64) {
        let key = index.to_be_bytes().to_vec();
        let change = Change::Put(Space::Log, key, vec![7; 40]);
        database.write(vec![change], true).unwrap();
    }

    fn entries(database: &Fjall) -> usize {
        database.log_from([0; 8]).filter(Result::is_ok).count()
    }

    /// A power cut can leave a partial last write followed by zeros. Some cut positions used to
    /// make the database panic.
    #[test]
    fn a_write_torn_anywhere_is_thrown_away() {
        let dir = tempfile::tempdir().unwrap();
        let whole = dir.path().join("whole");
        let database = Fjall::open(&whole).unwrap();
        put(&database, 1);
        let kept = used(&whole).len();
        put(&database, 2);
        drop(database);
        let written = used(&whole);
        assert!(written.len() > kept, "each batch is in the journal");
        // fjall preallocates a large journal. Truncate it to keep the copies small.
        fs::write(whole.join(JOURNAL), &written).unwrap();
        for cut in kept..written.len() {
            let torn = dir.path().join(format!("torn-{cut}"));
            fs::create_dir(&torn).unwrap();
            copy(&whole, &torn);
            let mut bytes = written[..cut].to_vec();
            bytes.resize(written.len() + 1000, 0);
            fs::write(torn.join(JOURNAL), bytes).unwrap();
            let database = Fjall::open(&torn).unwrap();
            assert_eq!(entries(&database), 1, "cut at {cut}");
            put(&database, 3);
        }
    }

    #[test]
    fn one_that_was_half_made_is_made_anew() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        drop(Fjall::open(&path).unwrap());
        fs::remove_file(path.join("version")).unwrap();
        fs::write(path.join(JOURNAL), vec![0; 1000]).unwrap();
        put(&Fjall::open(&path).unwrap(), 1);
        // A database that holds data must never be removed.
        fs::remove_file(path.join("version")).unwrap();
        assert!(Fjall::open(&path).is_err());
        assert!(!used(&path).is_empty());
    }

    /// Returns the journal without its trailing zeros.
    fn used(directory: &Path) -> Vec<u8> {
        let mut bytes = fs::read(directory.join(JOURNAL)).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0);
        bytes.truncate(end.map_or(0, |end| end + 1));
        bytes
    }

    fn copy(from: &Path, to: &Path) {
        for entry in fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            let target = to.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                fs::create_dir(&target).unwrap();
                copy(&entry.path(), &target);
            } else {
                fs::copy(entry.path(), target).unwrap();
            }
        }
    }
}
