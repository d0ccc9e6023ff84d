//! The data directory: whose it is, that only one process uses it, and whether it can be trusted to remember its promises.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use model::level::{Level, UnknownLevel};
use prost::bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A data directory in use by this process; the lock is held until it is dropped.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    identity: Identity,
    lock: File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Otherwise it is given up by the last one that has the file open (flock(2)), which may be a child that was just forked.
        let _closed_in_any_case = self.lock.unlock();
    }
}

/// What `identity.toml` says.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
struct Identity {
    format: u32,
    name: String,
    /// Random, made with the directory: tells it from one that was lost.
    incarnation: String,
    /// How often an ATM has begun to take part with it: an older copy says less.
    #[serde(default)]
    starts: u64,
    /// The group wants this member no more: the next start begins anew.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    left: bool,
    /// There is a group, or was: this ATM waits for it, and never founds another one beside it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    joins_only: bool,
    /// Once this ATM is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member: Option<Member>,
}

/// Membership of a group.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Member {
    /// Number of this ATM in the group; never reused.
    pub(crate) node: u64,
    /// The group's identity, hexadecimal.
    group: String,
    /// The group's format level as this ATM knew it last: a version that does not read it must not touch the log.
    pub(crate) format_level: Level,
}

impl Member {
    /// Membership as `node` of the group of this identity.
    pub(crate) fn new(node: u64, group: &[u8], format_level: Level) -> Self {
        Self {
            node,
            group: group.iter().map(|byte| format!("{byte:02x}")).collect(),
            format_level,
        }
    }

    /// The same, in a group of this format level.
    pub(crate) fn at_level(self, format_level: Level) -> Self {
        Self {
            format_level,
            ..self
        }
    }

    /// The group's identity.
    pub(crate) fn group(&self) -> Bytes {
        let pairs = self.group.as_bytes().chunks(2);
        let byte = |pair: &[u8]| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
        pairs.map(|pair| byte(pair).unwrap_or(0)).collect()
    }
}

const FORMAT: u32 = 1;

impl Identity {
    /// Of a new directory.
    fn new(name: &str, random: impl Fn() -> u64) -> Self {
        Self {
            format: FORMAT,
            name: name.into(),
            incarnation: format!("{:016x}-{:016x}", random(), random()),
            starts: 0,
            left: false,
            joins_only: false,
            member: None,
        }
    }
}

/// What a member had, of which its group knows more by now; only the last one is kept.
const FORMER: &str = "former";

/// Makes room for a new member. Done again from the beginning if it was interrupted.
fn move_away(directory: &Path) -> io::Result<()> {
    let former = directory.join(FORMER);
    let had = ["log", "snapshot"].map(|name| (directory.join(name), former.join(name)));
    if had.iter().any(|(from, _)| from.exists()) {
        match fs::remove_dir_all(&former) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) | Ok(()) => fs::create_dir(&former)?,
        }
    }
    for (from, to) in had {
        match fs::rename(from, to) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) | Ok(()) => {}
        }
    }
    Ok(())
}

/// A data directory that cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    /// The directory or a file in it.
    #[error("data directory: {} cannot be used", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system says.
        #[source]
        source: io::Error,
    },
    /// Another process.
    #[error("data directory {} is in use by another atmd; stop it, or give this one its own data_dir", .0.display())]
    Busy(PathBuf),
    /// Somebody else's.
    #[error("data directory {} belongs to ATM {owner}, not {name}; set data_dir to this ATM's own directory", path.display())]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// Whose it is.
        owner: String,
        /// Who we are.
        name: String,
    },
    /// Written by a newer version.
    #[error("data directory {} cannot be used", path.display())]
    Newer {
        /// The directory.
        path: PathBuf,
        /// Its level.
        #[source]
        source: UnknownLevel,
    },
    /// Not what we wrote.
    #[error("data directory {} is damaged: {what}; move it away, run `atmctl atm forget` and start again", path.display())]
    Damaged {
        /// The directory.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
}

impl DataDir {
    /// Opens the directory of the ATM of this name, making it at the first start with the help of `random` numbers.
    pub(crate) fn open(
        path: &Path,
        name: &str,
        random: impl Fn() -> u64,
    ) -> Result<Self, DataDirError> {
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| DataDirError::Io { path, source }
        };
        fs::create_dir_all(path).map_err(io_error(path))?;
        let lock_path = path.join("lock");
        let lock = File::create(&lock_path).map_err(io_error(&lock_path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(DataDirError::Busy(path.to_owned())),
            Err(TryLockError::Error(source)) => {
                return Err(DataDirError::Io {
                    path: lock_path,
                    source,
                });
            }
        }
        let file = path.join("identity.toml");
        let damaged = |what: String| DataDirError::Damaged {
            path: path.to_owned(),
            what,
        };
        let identity = match fs::read_to_string(&file) {
            Ok(text) => {
                let identity: Identity = toml::from_str(&text)
                    .map_err(|error| damaged(format!("identity.toml: {}", error.message())))?;
                if identity.format != FORMAT {
                    return Err(damaged(format!(
                        "identity.toml has format {}, this version knows {FORMAT}",
                        identity.format
                    )));
                }
                if let Some(member) = &identity.member {
                    member.format_level.check().map_err(|source| {
                        let path = path.to_owned();
                        DataDirError::Newer { path, source }
                    })?;
                }
                if identity.left {
                    move_away(path).map_err(io_error(path))?;
                    let identity = Identity {
                        joins_only: identity.joins_only,
                        ..Identity::new(name, random)
                    };
                    store(path, &identity)?;
                    return Ok(Self {
                        path: path.to_owned(),
                        identity,
                        lock,
                    });
                }
                if identity.name != name {
                    return Err(DataDirError::Foreign {
                        path: path.to_owned(),
                        owner: identity.name,
                        name: name.into(),
                    });
                }
                if identity.member.is_some() && !path.join("log").exists() {
                    return Err(damaged(
                        "its log is gone, and with it the votes this ATM gave".into(),
                    ));
                }
                identity
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if path.join("log").exists() {
                    return Err(damaged("there is a log but no identity.toml".into()));
                }
                let identity = Identity::new(name, random);
                store(path, &identity)?;
                identity
            }
            Err(source) => return Err(DataDirError::Io { path: file, source }),
        };
        Ok(Self {
            path: path.to_owned(),
            identity,
            lock,
        })
    }

    /// Where the log goes.
    pub(crate) fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// The directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The random name it was given when it was made.
    pub(crate) fn incarnation(&self) -> &str {
        &self.identity.incarnation
    }

    /// The number of this start, once it is [noted](Self::note_start).
    pub(crate) fn next_start(&self) -> u64 {
        self.identity.starts + 1
    }

    /// Remembers this start, before the group hears of it.
    pub(crate) fn note_start(&mut self) -> Result<(), DataDirError> {
        self.identity.starts += 1;
        store(&self.path, &self.identity)
    }

    /// The group wants this member no more: the next start begins anew, and keeps what is here in
    /// `former`.
    pub(crate) fn give_up(&mut self) -> Result<(), DataDirError> {
        self.identity.left = true;
        store(&self.path, &self.identity)
    }

    /// Whether this ATM waits for a group that is there, or was.
    pub(crate) fn joins_only(&self) -> bool {
        self.identity.joins_only
    }

    /// There is a group: this ATM never founds another one, unless its directory is moved away.
    pub(crate) fn note_group(&mut self) -> Result<(), DataDirError> {
        if self.identity.joins_only {
            return Ok(());
        }
        self.identity.joins_only = true;
        store(&self.path, &self.identity)
    }

    /// The group it belongs to.
    pub(crate) fn member(&self) -> Option<&Member> {
        self.identity.member.as_ref()
    }

    /// Remembers, before the first vote, which group this ATM belongs to.
    pub(crate) fn set_member(&mut self, member: Member) -> Result<(), DataDirError> {
        self.identity.member = Some(member);
        store(&self.path, &self.identity)
    }
}

/// Whether this is the data directory of an ATM that belongs to a group.
pub(crate) fn is_member(directory: &Path) -> bool {
    let text = fs::read_to_string(directory.join("identity.toml"));
    let identity = text
        .ok()
        .and_then(|text| toml::from_str::<Identity>(&text).ok());
    identity.is_some_and(|identity| identity.member.is_some() && !identity.left)
}

/// The version that was in force last, from the data directory of an ATM, as the command that put
/// it in force: for the timing of the next start and the addresses of the other ATMs. An older one is
/// no harm.
pub(crate) fn last_version(directory: &Path) -> Option<Vec<u8>> {
    fs::read(directory.join("version")).ok()
}

/// Keeps the version in force, see [`last_version`], and its text for people.
pub(crate) fn save_last_version(directory: &Path, stored: &[u8], source: &str) -> io::Result<()> {
    for (name, bytes) in [
        ("version", stored),
        ("clusterserver.conf", source.as_bytes()),
    ] {
        let beside = directory.join(format!("{name}.new"));
        let mut file = File::create(&beside)?;
        file.write_all(bytes)?;
        // After a power cut there is the old one or the new one, and never an empty one.
        file.sync_data()?;
        fs::rename(beside, directory.join(name))?;
    }
    Ok(())
}

fn store(directory: &Path, identity: &Identity) -> Result<(), DataDirError> {
    let path = directory.join("identity.toml");
    let write = || {
        let beside = directory.join("identity.toml.new");
        let text = toml::to_string(identity).map_err(io::Error::other)?;
        let mut file = File::create(&beside)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&beside, &path)?;
        File::open(directory)?.sync_all()
    };
    write().map_err(|source| DataDirError::Io {
        path: path.clone(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, RandomState};

    use super::*;

    fn open(path: &Path, name: &str) -> Result<DataDir, DataDirError> {
        DataDir::open(path, name, || RandomState::new().hash_one(()))
    }

    #[test]
    fn a_directory_remembers_whose_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let (first, _file) = {
            let mut data = open(dir.path(), "atm1").unwrap();
            assert!(matches!(
                open(dir.path(), "atm1"),
                Err(DataDirError::Busy(_))
            ));
            data.set_member(Member::new(2, &[0xab, 0x01], Level::FIRST))
                .unwrap();
            fs::create_dir(data.log()).unwrap();
            // As if in a child.
            let file = data.lock.try_clone().unwrap();
            (data.incarnation().to_owned(), file)
        };
        let data = open(dir.path(), "atm1").unwrap();
        assert_eq!(data.incarnation(), first);
        assert_eq!(
            data.member().map(|member| (member.node, member.group())),
            Some((2, vec![0xab, 0x01].into()))
        );
        drop(data);
        assert!(matches!(
            open(dir.path(), "atm2"),
            Err(DataDirError::Foreign { .. })
        ));
        fs::remove_dir(dir.path().join("log")).unwrap();
        let error = open(dir.path(), "atm1").unwrap_err().to_string();
        assert!(error.contains("votes"), "{error}");
    }

    #[test]
    fn a_member_that_has_left_begins_anew() {
        let dir = tempfile::tempdir().unwrap();
        let mut data = open(dir.path(), "atm1").unwrap();
        data.set_member(Member::new(3, &[1], Level::FIRST)).unwrap();
        data.note_start().unwrap();
        fs::create_dir(data.log()).unwrap();
        fs::write(data.log().join("0"), "entries").unwrap();
        let first = data.incarnation().to_owned();
        data.note_group().unwrap();
        data.give_up().unwrap();
        drop(data);
        let data = open(dir.path(), "atm1").unwrap();
        assert!(data.joins_only(), "it would found a second group");
        assert_ne!(data.incarnation(), first);
        assert_eq!((data.member(), data.next_start()), (None, 1));
        assert!(!data.log().exists() && dir.path().join("former/log/0").exists());
    }

    #[test]
    fn what_a_newer_version_wrote_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let newer = Level(Level::newest().0 + 1);
        let mut data = open(dir.path(), "atm1").unwrap();
        data.set_member(Member::new(1, &[1], newer)).unwrap();
        fs::create_dir(data.log()).unwrap();
        drop(data);
        let error = open(dir.path(), "atm1").unwrap_err();
        let DataDirError::Newer { source, .. } = error else {
            panic!("{error}")
        };
        assert_eq!(source, UnknownLevel(newer));
    }

    #[test]
    fn damage_is_named() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("identity.toml"), "format = ").unwrap();
        assert!(matches!(
            open(dir.path(), "atm1"),
            Err(DataDirError::Damaged { .. })
        ));
        let other = tempfile::tempdir().unwrap();
        fs::create_dir(other.path().join("log")).unwrap();
        assert!(matches!(
            open(other.path(), "atm1"),
            Err(DataDirError::Damaged { .. })
        ));
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(matches!(
            open(file.path(), "atm1"),
            Err(DataDirError::Io { .. })
        ));
    }
}
