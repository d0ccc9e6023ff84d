//! Replaces a file atomically and durably.
//!
//! Invariant: after a crash or a power cut, the file has either its old or its new content.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Creates or replaces the file at `path`, with the permissions `mode` less the umask. A symbolic
/// link at `path` is replaced, and not followed.
///
/// # Errors
/// If the file cannot be written or synced, or another writer of the same file starts meanwhile.
/// The old content then stays, unless only the final sync of the directory failed.
pub fn write(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    write_with(path, mode, |file| file.write_all(bytes))
}

/// Like [`write()`], but `fill` writes the new file, and may change its owner and permissions.
///
/// # Errors
/// As for [`write()`], and if `fill` fails.
pub fn write_with(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let directory = path.parent().filter(|it| !it.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    let mut prefix = path.file_name().unwrap_or_default().to_owned();
    prefix.push(".atm-tmp-");
    // Remove leftover temporary files, or repeated crashes during snapshots would fill the disk.
    for entry in fs::read_dir(directory)?.flatten() {
        if entry.file_name().as_bytes().starts_with(prefix.as_bytes()) {
            drop(fs::remove_file(entry.path()));
        }
    }
    let mut options = File::options();
    options.write(true).create_new(true).mode(mode);
    let mut new = tempfile::Builder::new()
        .prefix(&prefix)
        .make_in(directory, |name| options.open(name))?;
    fill(new.as_file_mut())?;
    new.as_file().sync_all()?;
    // Avoid `persist`, because it bypasses libc, where the tests inject disk faults.
    fs::rename(new.path(), path)?;
    new.disable_cleanup(true);
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_keeps_the_old_content_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        write(&path, 0o600, b"old").unwrap();
        fs::write(path.with_extension("atm-tmp-killed"), "partial").unwrap();
        write_with(&path, 0o600, |_| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn the_later_of_two_concurrent_writers_wins() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        let first = write_with(&path, 0o600, |file| {
            write(&path, 0o600, b"second").unwrap();
            file.write_all(b"first")
        });
        assert!(first.is_err());
        assert_eq!(fs::read(&path).unwrap(), b"second");
    }
}
