//! Implements the `user` setting of atmd.toml: the daemon gives up root before it opens anything
//! (ADR-0028).

use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use nix::unistd::User;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use super::{capabilities, helper, lock};
use crate::settings::Settings;

/// The user that the package creates for the daemon.
const USUAL: &str = "atmd";

/// The lock files of the two roles. A data directory that has been used has at least one of them.
const LOCKS: [&str; 2] = ["lock", "server-role.lock"];

/// The key state directory contains at least one of these files if the host has ever had
/// certificates.
const KEY_STATE: [&str; 3] = ["peer.crt", "server.crt", "peer-revoked.json"];

/// A failure to run as an unprivileged user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UserError {
    #[error(
        "this host has no user {0}: create it with `useradd --system {0}`, or change `user` in \
         atmd.toml"
    )]
    Unknown(String),
    #[error("cannot look up the user {0}")]
    Lookup(String, #[source] io::Error),
    /// The data directory belongs to neither root nor the configured user, or holds files that may
    /// not be atmd's.
    #[error(
        "{path} does not belong to the user {0}: if it is atmd's alone, run `chown -R {0}: {path}`, \
         or else change data_dir in atmd.toml",
        path = .1.display()
    )]
    ForeignDirectory(String, PathBuf),
    #[error("cannot give {path} to the user {0}", path = .1.display())]
    Directory(String, PathBuf, #[source] io::Error),
    #[error("cannot become the user {0}, which takes CAP_SETUID and CAP_SETGID")]
    Change(String, #[source] io::Error),
    #[error("the privileged helper has failed, so atmd must be started again")]
    Helper(#[source] io::Error),
}

impl UserError {
    /// Returns the exit code from sysexits.h.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Unknown(_) | Self::ForeignDirectory(..) => 78,
            Self::Lookup(..) | Self::Directory(..) => 69,
            Self::Change(..) => 77,
            Self::Helper(_) => 71,
        }
    }
}

/// Starts the helper, and executes this program again, as the configured user if there is one. A
/// daemon that keeps its user needs the helper too, because that ends its programs after a crash.
pub(crate) fn drop_root(settings: &Settings) -> Result<(), UserError> {
    if helper::exists() {
        return Ok(());
    }
    let user = configured_user(settings)?;
    if let Some(user) = &user {
        give_directory(&settings.data_dir, user)?;
        // Ignore errors: only a host with certificates needs this directory, and such a host
        // reports failed writes later.
        let _reported_later = give_directory(&settings.key_state_dir(), user);
    }
    let connection = helper::start().map_err(UserError::Helper)?;
    let mut arguments = env::args_os();
    let mut daemon = Command::new("/proc/self/exe");
    daemon
        .arg0(arguments.next().unwrap_or_else(|| "atmd".into()))
        .args(arguments)
        .env(helper::VARIABLE, "1")
        .stdin(connection);
    let Some(user) = user else {
        return Err(UserError::Helper(daemon.exec()));
    };
    let Err(error) = exec_as(daemon, &user, capabilities::for_daemon(settings));
    Err(UserError::Change(user.name, error))
}

/// Returns the user that this process must change to, if any.
pub(crate) fn configured_user(settings: &Settings) -> Result<Option<User>, UserError> {
    if !geteuid().is_root() {
        return Ok(None);
    }
    let name = settings.user.as_deref().unwrap_or(USUAL);
    match User::from_name(name) {
        Ok(None) if settings.user.is_some() => Err(UserError::Unknown(name.to_owned())),
        Ok(user) => Ok(user.filter(|user| !user.uid.is_root())),
        Err(error) => Err(UserError::Lookup(name.to_owned(), error.into())),
    }
}

/// Executes `command` as `user`, with `kept` as its only capabilities and no way to gain others.
fn exec_as(mut command: Command, user: &User, kept: CapabilitySet) -> io::Result<Infallible> {
    let kept = kept & thread::capabilities(None)?.permitted;
    let (uid, gid) = (
        Uid::from_raw(user.uid.as_raw()),
        Gid::from_raw(user.gid.as_raw()),
    );
    thread::set_keep_capabilities(true)?;
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(gid, gid, gid)?;
    thread::set_thread_res_uid(uid, uid, uid)?;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: kept,
    };
    thread::set_capabilities(None, sets)?;
    // Only ambient capabilities survive the exec below and later execs of `nft`.
    for capability in kept {
        thread::configure_capability_in_ambient_set(capability, true)?;
    }
    thread::set_no_new_privs(true)?;
    Err(command.exec())
}

/// Creates the data directory for `user`, or transfers an existing one from root to `user`.
///
/// Root never operates in another user's directory, because that user could plant links in it.
fn give_directory(path: &Path, user: &User) -> Result<(), UserError> {
    let failed = |error| UserError::Directory(user.name.clone(), path.to_owned(), error);
    fs::create_dir_all(path).map_err(failed)?;
    let directory = path.canonicalize().map_err(failed)?;
    let found = directory.metadata().map_err(failed)?;
    if found.uid() == user.uid.as_raw() {
        return Ok(());
    }
    let entries = fs::read_dir(&directory).map_err(failed)?;
    let entries = entries.collect::<io::Result<Vec<_>>>().map_err(failed)?;
    // Require a regular file: /var and /run have a directory or link named `lock`.
    let has_file = |name: &&str| {
        let found = directory.join(name).symlink_metadata();
        found.is_ok_and(|it| it.is_file())
    };
    // A mistaken `data_dir = "/var/lib"` must not change that directory's owner.
    let is_ours = entries.iter().all(|it| it.file_name() == "lost+found")
        || LOCKS.iter().chain(&KEY_STATE).any(has_file);
    let mut links = path.ancestors().flat_map(Path::symlink_metadata);
    let is_redirected = links.any(|link| link.is_symlink() && link.uid() != 0);
    if !is_ours || is_redirected || !is_roots_alone(&found) {
        return Err(UserError::ForeignDirectory(
            user.name.clone(),
            path.to_owned(),
        ));
    }
    if LOCKS.iter().any(|it| lock::is_in_use(&directory.join(it))) {
        return Err(failed(io::Error::other("another atmd is using it")));
    }
    give_tree(&directory, user).map_err(failed)
}

/// Changes the ownership of a tree from the bottom up. The user therefore cannot replace a path
/// before it is visited, and an interrupted run resumes at the next start.
fn give_tree(path: &Path, user: &User) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    if found.is_dir() && is_roots_alone(&found) {
        for entry in fs::read_dir(path)? {
            give_tree(&entry?.path(), user)?;
        }
    }
    lchown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))
}

fn is_roots_alone(found: &fs::Metadata) -> bool {
    found.uid() == 0 && found.mode() & 0o022 == 0
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write as _;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_an_unused_data_directory_of_root_is_given_away() {
        if !geteuid().is_root() {
            let _ = writeln!(io::stderr(), "skipped: only root can give files away");
            return;
        }
        let user = User::from_name("nobody").unwrap().unwrap();
        let top = tempfile::tempdir().unwrap();
        let at = |name: &str| top.path().join(name);
        let is_given = |name: &str| at(name).metadata().unwrap().uid() == user.uid.as_raw();
        give_directory(&at("new"), &user).unwrap();
        assert!(is_given("new"));

        fs::create_dir_all(at("old/log")).unwrap();
        for file in ["old/log/0", "outside"] {
            fs::write(at(file), "").unwrap();
        }
        symlink(top.path(), at("old/link")).unwrap();
        let foreign = give_directory(&at("old"), &user);
        assert!(matches!(foreign, Err(UserError::ForeignDirectory(..))));
        fs::create_dir_all(at("var/lock")).unwrap();
        let foreign = give_directory(&at("var"), &user);
        assert!(matches!(foreign, Err(UserError::ForeignDirectory(..))));
        let lock = File::create(at("old/lock")).unwrap();
        symlink(at("old"), at("planted")).unwrap();
        lchown(at("planted"), Some(user.uid.as_raw()), None).unwrap();
        let redirected = give_directory(&at("planted"), &user);
        assert!(matches!(redirected, Err(UserError::ForeignDirectory(..))));
        lock.lock().unwrap();
        let in_use = give_directory(&at("old"), &user);
        assert!(matches!(in_use, Err(UserError::Directory(..))));
        assert!(!is_given("old/log/0"));

        lock.unlock().unwrap();
        give_directory(&at("old"), &user).unwrap();
        assert_eq!(["old", "old/log/0"].map(is_given), [true; 2]);
        assert_eq!(["old/link", "outside"].map(is_given), [false; 2]);
    }
}
