//! The lock files of the data directory, and the permissions that keep other users out of it.
//!
//! Invariant: only a user who can write to a lock file can prevent `atmd` from locking it. flock(2)
//! also works on a read-only descriptor, so a file that others can read is replaced.

use std::fs::{self, DirEntry, File, Permissions, TryLockError};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

/// The permission bits of all users but the owner.
const OTHERS: u32 = 0o077;

/// The subdirectories that a data directory can have.
const SUBDIRECTORIES: [&str; 3] = ["log", "former", "lost+found"];

/// Creates a data directory if it is missing, and denies other users access to it.
///
/// A directory with unknown subdirectories or sockets keeps its mode, because a mistaken `data_dir
/// = "/var/lib"` must not lock out the host's other programs.
pub(crate) fn create_private(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let mode = directory.metadata()?.mode();
    let is_ours = |entry: io::Result<DirEntry>| {
        entry.is_ok_and(|entry| {
            let name = entry.file_name();
            entry.path().is_file() || SUBDIRECTORIES.iter().any(|ours| name == *ours)
        })
    };
    if mode & OTHERS == 0 || !fs::read_dir(directory)?.all(is_ours) {
        return Ok(());
    }
    match fs::set_permissions(directory, Permissions::from_mode(mode & !OTHERS)) {
        // Not an error: the directory belongs to another user, who has chosen to share it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        other => other,
    }
}

/// Locks the file at `path`, which is created if it is missing. Returns `None` if another `atmd`
/// holds the lock.
pub(crate) fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let is_exposed = || path.metadata().is_ok_and(|it| it.mode() & OTHERS != 0);
    if is_exposed() {
        // Replace the file, because chmod does not revoke open descriptors. Locking the new file
        // keeps two processes from replacing the old one at once.
        let beside = path.with_added_extension("new");
        let Some(new) = open_locked(&beside)? else {
            return Ok(None);
        };
        if is_exposed() {
            if is_in_use(path) {
                return Ok(None);
            }
            fs::rename(beside, path)?;
            return Ok(Some(new));
        }
    }
    open_locked(path)
}

/// Returns true if the file at `path` is locked and a process may have it open for writing.
pub(crate) fn is_in_use(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| {
        matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && may_have_writer(file)
    })
}

fn open_locked(path: &Path) -> io::Result<Option<File>> {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(0o600);
    let file = options.open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns false if no process has `file` open for writing. Tests this by taking a read lease
/// (fcntl(2)), which fails if there is a writer. Closing `file` releases the lease.
#[expect(unsafe_code, reason = "F_SETLEASE has no safe wrapper")]
fn may_have_writer(file: File) -> bool {
    // SAFETY: the descriptor is open, and the call takes no pointer.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) != 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().mode() & 0o777
    }

    fn expose(path: &Path) {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    #[test]
    fn a_reader_cannot_hold_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        // Another test may fork, and its child would briefly hold a writable descriptor.
        let regular = rustix::fs::FileType::RegularFile;
        rustix::fs::mknodat(rustix::fs::CWD, &path, regular, 0o600.into(), 0).unwrap();
        expose(&path);
        let reader = File::open(&path).unwrap();
        reader.lock().unwrap();
        assert!(!is_in_use(&path));
        let _held = try_lock(&path).unwrap().unwrap();
        assert_eq!(mode(&path), 0o600);
        assert!(try_lock(&path).unwrap().is_none());
    }

    #[test]
    fn an_exposed_lock_still_excludes_a_second_daemon() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let _held = try_lock(&path).unwrap().unwrap();
        assert_eq!(mode(&path), 0o600);
        expose(&path);
        assert!(try_lock(&path).unwrap().is_none());
    }

    #[test]
    fn a_directory_is_closed_unless_others_use_it() {
        let top = tempfile::tempdir().unwrap();
        let data = top.path().join("data");
        create_private(&data).unwrap();
        assert_eq!(mode(&data), 0o700);
        fs::create_dir(data.join("log")).unwrap();
        for (directory, expected) in [(&*data, 0o700), (top.path(), 0o755)] {
            expose(directory);
            create_private(directory).unwrap();
            assert_eq!(mode(directory), expected);
        }
    }
}
