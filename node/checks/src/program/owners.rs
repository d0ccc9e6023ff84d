//! Checks that untrusted users cannot replace an external program.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::io::Errno;
use rustix::process::geteuid;

/// The maximum number of symbolic links that the kernel follows in one path (`path_resolution(7)`).
const LINKS_MAX: usize = 40;

/// Checks that only root and this process's user can change the program at an absolute path,
/// following symbolic links. No other user can then swap the program between this check and its
/// execution.
///
/// # Errors
///
/// Fails if the program does not exist or the path is unsafe. The error names the unsafe file or
/// directory and the command that fixes it.
pub(super) fn check(program: &Path) -> io::Result<()> {
    let me = geteuid().as_raw();
    let mut at = PathBuf::new();
    let mut steps = reversed_components(program);
    let mut links = 0;
    while let Some(step) = steps.pop() {
        if step == ".." {
            at.pop();
            continue;
        }
        at.push(step);
        let found = at.symlink_metadata()?;
        let owner = found.uid();
        if owner != 0 && owner != me {
            let path = at.display();
            return Err(refused(format!(
                "{path} belongs to user {owner}, who could change what runs: chown -h root {path}"
            )));
        }
        if found.is_symlink() {
            links += 1;
            if links > LINKS_MAX {
                return Err(Errno::LOOP.into());
            }
            let target = at.read_link()?;
            at.pop();
            steps.extend(reversed_components(&target));
            continue;
        }
        // In a sticky directory such as /tmp, users can add files but cannot replace those of other
        // users.
        let is_sticky = found.is_dir() && found.mode() & 0o1000 != 0;
        if found.mode() & 0o022 != 0 && !is_sticky {
            let path = at.display();
            return Err(refused(format!(
                "others than its owner can change {path}, and so what runs: chmod go-w {path}"
            )));
        }
    }
    Ok(())
}

/// Returns the components of a path in reverse order. For an absolute path the last component is
/// `/`, which resets a `PathBuf` to the root when pushed.
fn reversed_components(path: &Path) -> Vec<OsString> {
    let parts = path.components().rev();
    let parts = parts.filter(|part| *part != Component::CurDir);
    parts.map(|part| part.as_os_str().to_owned()).collect()
}

fn refused(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::io::Write as _;
    use std::os::unix::fs::{PermissionsExt as _, chown, lchown, symlink};

    use super::*;

    /// Creates a directory that contains the program `bin/check`.
    fn folder() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("bin")).unwrap();
        fs::write(folder.path().join("bin/check"), "").unwrap();
        for (name, mode) in [("bin", 0o755), ("bin/check", 0o755)] {
            allow(&folder.path().join(name), mode);
        }
        folder
    }

    fn allow(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    fn complaint(program: &Path) -> String {
        check(program).unwrap_err().to_string()
    }

    #[test]
    fn what_others_can_write_to_is_named_with_the_way_out() {
        let folder = folder();
        let program = folder.path().join("bin/check");
        check(&program).unwrap();
        for name in ["bin", "bin/check"] {
            let path = folder.path().join(name);
            for mode in [0o775, 0o757] {
                allow(&path, mode);
                let way_out = format!(": chmod go-w {}", path.display());
                assert!(complaint(&program).ends_with(&way_out), "{mode:o} {name}");
            }
            allow(&path, 0o755);
        }
        // The sticky bit protects the files in a directory, but has no such effect on a regular
        // file.
        allow(&folder.path().join("bin"), 0o1777);
        check(&program).unwrap();
        allow(&program, 0o1777);
        assert!(complaint(&program).ends_with("bin/check"));
    }

    #[test]
    fn links_are_followed_and_loops_end() {
        let folder = folder();
        let at = |name: &str| folder.path().join(name);
        symlink("bin/../bin/./check", at("relative")).unwrap();
        symlink(at("relative"), at("absolute")).unwrap();
        symlink("loop", at("loop")).unwrap();
        check(&at("absolute")).unwrap();
        allow(&at("bin"), 0o777);
        let way_out = format!("chmod go-w {}", at("bin").display());
        assert!(complaint(&at("absolute")).ends_with(&way_out));
        let looped = check(&at("loop")).unwrap_err();
        assert_eq!(looped.raw_os_error(), Some(Errno::LOOP.raw_os_error()));
    }

    #[test]
    fn what_belongs_to_somebody_else_is_named_with_the_way_out() {
        const SOMEBODY: Option<u32> = Some(4711);
        if !geteuid().is_root() {
            let _ = writeln!(io::stderr(), "skipped: only root can give files away");
            return;
        }
        let folder = folder();
        let program = folder.path().join("bin/check");
        for name in ["bin", "bin/check"] {
            let path = folder.path().join(name);
            chown(&path, SOMEBODY, None).unwrap();
            let expected = format!("{} belongs to user 4711", path.display());
            let message = complaint(&program);
            assert!(message.starts_with(&expected), "{message}");
            assert!(message.ends_with(&format!("chown -h root {}", path.display())));
            chown(&path, Some(0), None).unwrap();
        }
        // Another user could point their symbolic link at any program before the next run.
        let link = folder.path().join("link");
        symlink(&program, &link).unwrap();
        check(&link).unwrap();
        lchown(&link, SOMEBODY, None).unwrap();
        assert!(complaint(&link).contains("link belongs to user 4711"));
    }
}
