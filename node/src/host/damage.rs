//! Corrupts the files of a directory in various ways, for tests.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

const SECTOR_BYTES: usize = 512;

/// Returns a temporary directory, in memory if possible, because these tests sync very often.
pub(crate) fn directory() -> TempDir {
    let memory = tempfile::tempdir_in("/dev/shm");
    memory.or_else(|_| tempfile::tempdir()).unwrap()
}

/// A copy of all files in a directory and its subdirectories.
#[derive(PartialEq, Eq)]
pub(crate) struct Files {
    root: PathBuf,
    contents: BTreeMap<PathBuf, Vec<u8>>,
}

impl Files {
    pub(crate) fn read(root: &Path) -> Self {
        let mut contents = BTreeMap::new();
        for entry in fs::read_dir(root).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                contents.extend(Self::read(&path).contents);
            } else {
                contents.insert(path.clone(), fs::read(path).unwrap());
            }
        }
        let root = root.to_owned();
        Self { root, contents }
    }

    /// Applies one corruption at a time and calls `check` with its description. The corruptions are
    /// deleting a file and, at every `step`th offset, flipping a bit, zeroing 512 bytes, zeroing
    /// the rest of the file, and truncating it.
    pub(crate) fn damage_each(&self, step: usize, mut check: impl FnMut(&str)) {
        for (path, good) in &self.contents {
            self.restore();
            fs::remove_file(path).unwrap();
            check(&format!("{} deleted", path.display()));
            for at in (0..good.len()).step_by(step) {
                let zeroed = |end: usize| {
                    let mut bytes = good[..at].to_vec();
                    bytes.resize(end, 0);
                    [&bytes, &good[end..]].concat()
                };
                let mut flipped = good.clone();
                flipped[at] ^= 1 << (at % 8);
                for (what, bad) in [
                    ("a flipped bit", flipped),
                    ("a zeroed sector", zeroed(good.len().min(at + SECTOR_BYTES))),
                    ("zeros to the end", zeroed(good.len())),
                    ("a truncation", good[..at].to_vec()),
                ] {
                    if bad != *good {
                        self.restore();
                        fs::write(path, bad).unwrap();
                        check(&format!("{what} at {at} of {}", path.display()));
                    }
                }
            }
        }
    }

    /// Restores the directory from this copy.
    pub(crate) fn restore(&self) {
        fs::remove_dir_all(&self.root).unwrap();
        for (path, bytes) in &self.contents {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }
}
