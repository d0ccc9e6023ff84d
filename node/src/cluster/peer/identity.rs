//! The data directory. This module records its owner, locks it against other processes, and sets
//! the files of a former member aside.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use model::ids::{Epoch, NodeId};
use model::level::{Level, UnknownLevel};
use prost::bytes::Bytes;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::host::lock::{create_private, try_lock};

/// An open data directory, locked by this process until it is dropped.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    identity: StoredIdentity,
    lock: File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Unlock explicitly. A freshly forked child may still have the file open, which would keep
        // the lock (flock(2)).
        let _closed_in_any_case = self.lock.unlock();
    }
}

/// The contents of `identity.toml`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
struct StoredIdentity {
    format: u32,
    name: String,
    /// A random ID generated when the directory is created. It distinguishes the directory from an
    /// earlier one that was lost.
    incarnation: String,
    /// How many times this ATM has started as a member. If the cluster has recorded a higher count,
    /// this directory is an outdated copy.
    starts: u64,
    /// True if this member was removed. The next start then creates a new identity.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    left: bool,
    /// True if this ATM has seen a cluster. It then only joins, and never founds a second cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    joins_only: bool,
    /// True from `atmd --found` until this ATM is a member. While set, this ATM founds a cluster
    /// without waiting for the others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    founds_alone: bool,
    /// This ATM's address in its last run, if the host had that address. A host without it may be
    /// a clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    address: Option<IpAddr>,
    /// The damage that caused the previous identity to be discarded. It is kept until this ATM is a
    /// member again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    damage: Option<String>,
    /// The membership, once this ATM has joined a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member: Option<Member>,
}

/// This ATM's membership in a Raft cluster.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Member {
    /// This ATM's node ID. A cluster never reuses an ID.
    pub(crate) node: u64,
    /// The cluster ID in hexadecimal.
    group: String,
    /// The cluster's last known format level. An atmd release that cannot read this level must not
    /// touch the log.
    pub(crate) format_level: Level,
}

impl Member {
    pub(crate) fn new(node: u64, group: &[u8], format_level: Level) -> Self {
        Self {
            node,
            group: group.iter().map(|byte| format!("{byte:02x}")).collect(),
            format_level,
        }
    }

    pub(crate) fn group(&self) -> Bytes {
        let pairs = self.group.as_bytes().chunks(2);
        let byte = |pair: &[u8]| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
        pairs.map(|pair| byte(pair).unwrap_or(0)).collect()
    }
}

const FORMAT: u32 = 1;

impl StoredIdentity {
    /// Creates the identity of a new data directory.
    fn new(name: &str, random: impl Fn() -> u64) -> Self {
        Self {
            format: FORMAT,
            name: name.into(),
            incarnation: format!("{:016x}-{:016x}", random(), random()),
            ..Self::default()
        }
    }

    /// Fails if this identity, which is stored in `directory`, is not that of the ATM `name`.
    fn check_name(&self, directory: &Path, name: &str) -> Result<(), DataDirError> {
        if self.name == name {
            return Ok(());
        }
        Err(DataDirError::Foreign {
            path: directory.to_owned(),
            owner: self.name.clone(),
            name: name.into(),
        })
    }
}

/// The subdirectory to which the log and snapshot are moved after this ATM leaves a cluster. Only
/// the most recent ones are kept.
const FORMER: &str = "former";

/// A copy of a damaged `identity.toml`, until it is moved to [`FORMER`].
const DAMAGED_IDENTITY: &str = "identity.toml.damaged";

/// Moves the log and snapshot to the `former` subdirectory. If interrupted, the move is repeated at
/// the next start.
fn move_away(directory: &Path) -> io::Result<()> {
    let former = directory.join(FORMER);
    let had =
        ["log", "snapshot", DAMAGED_IDENTITY].map(|name| (directory.join(name), former.join(name)));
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

/// The reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    /// An I/O operation on the directory or one of its files failed.
    #[error("data directory: {} cannot be used", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error("data directory {} is in use by another atmd; stop it, or give this one its own data_dir", .0.display())]
    Busy(PathBuf),
    /// The directory belongs to a different ATM.
    #[error("data directory {} belongs to ATM {owner}, not {name}; set data_dir to this ATM's own directory", path.display())]
    Foreign {
        path: PathBuf,
        /// The ATM name stored in the directory.
        owner: String,
        /// This ATM's name.
        name: String,
    },
    /// A newer version of `atmd` wrote the directory.
    #[error("data directory {} cannot be used", path.display())]
    Newer {
        path: PathBuf,
        #[source]
        source: UnknownLevel,
    },
    /// `identity.toml` is intact, but this version cannot decode it.
    #[error("data directory {} cannot be used: {what}; run the version of atmd that wrote it", path.display())]
    Unreadable { path: PathBuf, what: String },
    /// A file is missing, or differs from what was written.
    #[error("data directory {} is damaged: {what}; if no other ATM has the data, move the directory away and start again", path.display())]
    Damaged { path: PathBuf, what: String },
}

impl DataDir {
    /// Opens and locks the data directory of the ATM `name`, creating it if necessary. `random`
    /// generates the ID of a new directory.
    pub(crate) fn open(
        path: &Path,
        name: &str,
        random: impl Fn() -> u64,
    ) -> Result<Self, DataDirError> {
        let lock = lock(path)?;
        let damaged = |what: String| DataDirError::Damaged {
            path: path.to_owned(),
            what,
        };
        let known = load(path)?;
        if let Some(member) = known.as_ref().and_then(|known| known.member.as_ref()) {
            member.format_level.check().map_err(|source| {
                let path = path.to_owned();
                DataDirError::Newer { path, source }
            })?;
        }
        let identity = match known {
            Some(former) if former.left => {
                move_away(path).map_err(|source| io_error(path, source))?;
                let identity = StoredIdentity {
                    joins_only: former.joins_only,
                    damage: former.damage,
                    // Keep the address, so that a clone with a damaged copy cannot replace the
                    // original.
                    address: former.address,
                    ..StoredIdentity::new(name, random)
                };
                store(path, &identity)?;
                identity
            }
            Some(identity) => {
                identity.check_name(path, name)?;
                if identity.member.is_some() && !path.join("log").exists() {
                    return Err(damaged(
                        "its log is gone, and with it the votes this ATM gave".into(),
                    ));
                }
                identity
            }
            None => {
                if path.join("log").exists() || path.join("snapshot").exists() {
                    return Err(damaged("identity.toml is missing".into()));
                }
                let identity = StoredIdentity::new(name, random);
                store(path, &identity)?;
                identity
            }
        };
        Ok(Self {
            path: path.to_owned(),
            identity,
            lock,
        })
    }

    /// Abandons the membership of a damaged directory. `what` describes the damage. The next
    /// [`open`](Self::open) moves the data to `former`, and creates an identity that can join a
    /// cluster but not found one.
    pub(crate) fn give_up_damaged(
        path: &Path,
        name: &str,
        what: String,
        random: impl Fn() -> u64,
    ) -> Result<(), DataDirError> {
        let lock = lock(path)?;
        let known = match load(path) {
            Err(DataDirError::Damaged { .. }) => {
                // Ignore errors, because the copy is only for diagnosis.
                let _copied = fs::copy(path.join("identity.toml"), path.join(DAMAGED_IDENTITY));
                None
            }
            known => known?,
        };
        let is_unused = known.as_ref().is_some_and(|known| known.member.is_none());
        let mut identity = known.unwrap_or_else(|| StoredIdentity::new(name, random));
        if !is_unused {
            (identity.joins_only, identity.damage) = (true, Some(what));
        }
        let path = path.to_owned();
        Self {
            path,
            identity,
            lock,
        }
        .give_up()
    }

    /// Returns the damage that ended this ATM's previous membership, or `None` once it has
    /// rejoined.
    pub(crate) fn damage(&self) -> Option<&str> {
        self.identity.damage.as_deref()
    }

    /// Returns the path of the Raft log.
    pub(crate) fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the random ID that was generated when the directory was created.
    pub(crate) fn incarnation(&self) -> &str {
        &self.identity.incarnation
    }

    /// Returns the start count that [`note_start`](Self::note_start) will store.
    pub(crate) fn next_start(&self) -> u64 {
        self.identity.starts + 1
    }

    /// Increments the stored start count. Must be called before the cluster learns of this start.
    pub(crate) fn note_start(&mut self) -> Result<(), DataDirError> {
        self.identity.starts += 1;
        store(&self.path, &self.identity)
    }

    /// Returns this ATM's address in its last run, if the host had that address.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.identity.address
    }

    /// Stores this ATM's address for the next start.
    pub(crate) fn set_address(&mut self, address: Option<IpAddr>) -> Result<(), DataDirError> {
        if self.identity.address == address {
            return Ok(());
        }
        self.identity.address = address;
        store(&self.path, &self.identity)
    }

    /// Marks this member as removed. The next start moves its data to `former` and creates a new
    /// identity.
    pub(crate) fn give_up(&mut self) -> Result<(), DataDirError> {
        self.identity.left = true;
        store(&self.path, &self.identity)
    }

    /// Returns true if this ATM has seen a cluster and therefore must not found one.
    pub(crate) fn joins_only(&self) -> bool {
        self.identity.joins_only
    }

    /// Records that a cluster exists. This ATM then never founds one, unless its data directory is
    /// moved away.
    pub(crate) fn note_group(&mut self) -> Result<(), DataDirError> {
        if self.identity.joins_only {
            return Ok(());
        }
        self.identity.joins_only = true;
        store(&self.path, &self.identity)
    }

    /// Returns true if this ATM should found a cluster without waiting for the other ATMs.
    pub(crate) fn founds_alone(&self) -> bool {
        self.identity.founds_alone
    }

    /// Lets this ATM found one cluster without the other ATMs.
    pub(crate) fn set_founds_alone(&mut self) -> Result<(), DataDirError> {
        (self.identity.founds_alone, self.identity.joins_only) = (true, false);
        store(&self.path, &self.identity)
    }

    /// Returns this ATM's membership, if it has joined a cluster.
    pub(crate) fn member(&self) -> Option<&Member> {
        self.identity.member.as_ref()
    }

    /// Stores this ATM's membership. Must be called before its first vote.
    pub(crate) fn set_member(&mut self, member: Member) -> Result<(), DataDirError> {
        self.identity.member = Some(member);
        self.identity.founds_alone = false;
        self.identity.damage = None;
        store(&self.path, &self.identity)
    }
}

/// Returns true if `directory` belongs to a current member of a cluster.
pub(crate) fn is_member(directory: &Path) -> bool {
    peek(directory).is_some_and(|identity| identity.member.is_some())
}

/// Returns the name of the member in `directory`, if its last address is known. Takes no lock.
pub(crate) fn member_name(directory: &Path) -> Option<String> {
    let identity = peek(directory)?;
    identity
        .member
        .and(identity.address)
        .and(Some(identity.name))
}

/// Returns the address that the member in `directory` used in its last run. Takes no lock.
pub(crate) fn member_address(directory: &Path) -> Option<IpAddr> {
    peek(directory)
        .filter(|identity| identity.member.is_some())?
        .address
}

/// Fails if `directory` belongs to an ATM other than `name`. Takes no lock.
pub(crate) fn check_owner(directory: &Path, name: &str) -> Result<(), DataDirError> {
    peek(directory).map_or(Ok(()), |identity| identity.check_name(directory, name))
}

/// Reads the identity without the lock. Returns `None` if the next start would not use it.
fn peek(directory: &Path) -> Option<StoredIdentity> {
    load(directory).ok()?.filter(|identity| !identity.left)
}

/// Reads the last applied configuration, encoded as the command that applied it. Startup takes the
/// timing and the peer addresses from it, so an outdated copy is harmless. A damaged one is
/// ignored.
pub(crate) fn last_version(directory: &Path) -> Option<Vec<u8>> {
    let bytes = fs::read(directory.join("version")).ok()?;
    let version = verified(&bytes).map(<[u8]>::to_vec);
    if version.is_none() {
        warn!(
            error = "wrong checksum",
            "the last version in force cannot be read"
        );
    }
    version
}

/// Saves the current configuration for [`last_version`], and its source text for operators.
pub(crate) fn save_last_version(directory: &Path, stored: &[u8], source: &str) -> io::Result<()> {
    save(directory, "version", stored)?;
    let path = directory.join("clusterserver.conf");
    atomic_file::write(&path, 0o644, source.as_bytes())
}

/// The file that stores the highest epoch that this ATM began while serving alone (ADR-0031).
const LONE_EPOCH: &str = "epoch";

/// Reads the highest epoch that this ATM began while serving alone, or 0 if there is none.
pub(crate) fn standalone_epoch(directory: &Path) -> io::Result<Epoch> {
    let bytes = match fs::read(directory.join(LONE_EPOCH)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Epoch(0)),
        read => read?,
    };
    let number = verified(&bytes).and_then(|text| str::from_utf8(text).ok()?.trim().parse().ok());
    number
        .map(Epoch)
        .ok_or_else(|| io::Error::other("wrong checksum"))
}

/// Creates the file for [`standalone_epoch`] unless it exists, so that saving an epoch later needs
/// no free disk space.
pub(crate) fn reserve_standalone_epoch(directory: &Path) -> io::Result<()> {
    if directory.join(LONE_EPOCH).try_exists()? {
        return Ok(());
    }
    save_standalone_epoch(directory, Epoch(0))
}

/// Saves an epoch for [`standalone_epoch`]. It is on the disk when this returns.
pub(crate) fn save_standalone_epoch(directory: &Path, epoch: Epoch) -> io::Result<()> {
    save(directory, LONE_EPOCH, format!("{:020}\n", epoch.0))
}

/// The file that lists the node IDs of the members whose beacons this ATM does not receive
/// (ADR-0031).
const UNHEARD: &str = "unheard";

/// The line of [`UNHEARD`] that says that beacons arrive in the request for the tie-breaker.
const SHARED_FRAMES: &str = "shared-frames";

/// Reads the members whose beacons were missing in the last run, and whether beacons arrived
/// without frames of their own (ADR-0031, rules 12 and 15). A damaged file reads as empty.
pub(crate) fn unheard(directory: &Path) -> (BTreeSet<NodeId>, bool) {
    let bytes = fs::read(directory.join(UNHEARD)).unwrap_or_default();
    let text = String::from_utf8_lossy(verified(&bytes).unwrap_or_default());
    let members = text.lines().flat_map(str::parse).map(NodeId).collect();
    (members, text.lines().any(|it| it == SHARED_FRAMES))
}

/// Saves the values for [`unheard`].
pub(crate) fn save_unheard(
    directory: &Path,
    (members, shares_frames): &(BTreeSet<NodeId>, bool),
) -> io::Result<()> {
    let mut lines = Vec::from_iter(members.iter().map(|id| format!("{}\n", id.0)));
    lines.extend(shares_frames.then(|| format!("{SHARED_FRAMES}\n")));
    save(directory, UNHEARD, lines.concat())
}

/// Replaces the file `name` atomically and durably, with a checksum.
///
/// On a full disk, a file is overwritten in place if it keeps its length and fits in a sector,
/// which is atomic too. A copy-on-write file system may still refuse that.
fn save(directory: &Path, name: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    const SECTOR_BYTES: usize = 512;
    let (path, bytes) = (directory.join(name), with_checksum(content.as_ref()));
    let fits = |old: fs::Metadata| old.len() == bytes.len() as u64 && bytes.len() <= SECTOR_BYTES;
    match atomic_file::write(&path, 0o644, &bytes) {
        Err(full)
            if matches!(full.kind(), StorageFull | QuotaExceeded)
                && path.metadata().is_ok_and(fits) =>
        {
            let mut file = File::options().write(true).open(path)?;
            file.write_all(&bytes)?;
            file.sync_data()
        }
        saved => saved,
    }
}

fn io_error(path: &Path, source: io::Error) -> DataDirError {
    let path = path.to_owned();
    DataDirError::Io { path, source }
}

/// Creates the directory if necessary, and locks it.
fn lock(directory: &Path) -> Result<File, DataDirError> {
    create_private(directory).map_err(|source| io_error(directory, source))?;
    let path = directory.join("lock");
    let lock = try_lock(&path).map_err(|source| io_error(&path, source))?;
    lock.ok_or_else(|| DataDirError::Busy(directory.to_owned()))
}

/// Reads `identity.toml`, or returns `None` if it does not exist.
fn load(directory: &Path) -> Result<Option<StoredIdentity>, DataDirError> {
    let path = directory.join("identity.toml");
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(DataDirError::Io { path, source }),
    };
    let text = verified(&bytes).ok_or_else(|| DataDirError::Damaged {
        path: directory.to_owned(),
        what: "identity.toml: its checksum does not match".to_owned(),
    })?;
    let unreadable = |what| DataDirError::Unreadable {
        path: directory.to_owned(),
        what,
    };
    let identity: StoredIdentity = toml::from_str(&String::from_utf8_lossy(text))
        .map_err(|error| unreadable(format!("identity.toml: {}", error.message())))?;
    if identity.format != FORMAT {
        return Err(unreadable(format!(
            "identity.toml has format {}, this version knows {FORMAT}",
            identity.format
        )));
    }
    Ok(Some(identity))
}

/// Returns `content`, followed by its checksum as a TOML comment of constant length.
fn with_checksum(content: &[u8]) -> Vec<u8> {
    let comment = format!("# Do not edit. CRC-32: {:08x}\n", crc32fast::hash(content));
    [content, comment.as_bytes()].concat()
}

/// Reverses [`with_checksum`]. Returns `None` if the checksum is wrong or missing.
fn verified(bytes: &[u8]) -> Option<&[u8]> {
    let content = &bytes[..bytes.len().checked_sub(with_checksum(&[]).len())?];
    (with_checksum(content) == bytes).then_some(content)
}

fn store(directory: &Path, identity: &StoredIdentity) -> Result<(), DataDirError> {
    let text = toml::to_string(identity).map_err(io::Error::other);
    // Pad the start count to twenty digits, so that a start needs no free disk space.
    let padding = " ".repeat(20 - identity.starts.to_string().len());
    let saved =
        text.and_then(|text| save(directory, "identity.toml", format!("{text}{padding}\n")));
    saved.map_err(|source| io_error(&directory.join("identity.toml"), source))
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, RandomState};

    use DataDirError::{Busy, Damaged, Foreign, Io, Newer, Unreadable};

    use super::*;

    fn open(path: &Path, name: &str) -> Result<DataDir, DataDirError> {
        DataDir::open(path, name, || RandomState::new().hash_one(()))
    }

    #[test]
    fn a_directory_remembers_whose_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let (first, _file) = {
            let mut data = open(dir.path(), "atm1").unwrap();
            assert!(matches!(open(dir.path(), "atm1"), Err(Busy(_))));
            data.set_member(Member::new(2, &[0xab, 0x01], Level::FIRST))
                .unwrap();
            fs::create_dir(data.log()).unwrap();
            // Keep the lock file open, as a forked child would.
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
        assert!(matches!(open(dir.path(), "atm2"), Err(Foreign { .. })));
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
        let address = Some(IpAddr::from([10, 1, 0, 1]));
        data.set_address(address).unwrap();
        data.note_group().unwrap();
        data.give_up().unwrap();
        drop(data);
        let data = open(dir.path(), "atm1").unwrap();
        assert!(data.joins_only(), "it would found a second group");
        assert_eq!(data.address(), address, "a clone would ask to join");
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
        let Newer { source, .. } = error else {
            panic!("{error}")
        };
        assert_eq!(source, UnknownLevel(newer));
        let unknown = with_checksum(b"format = 2\n");
        fs::write(dir.path().join("identity.toml"), unknown).unwrap();
        assert!(matches!(open(dir.path(), "atm1"), Err(Unreadable { .. })));
    }

    #[test]
    fn unheard_members_are_remembered() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(unheard(dir.path()), (BTreeSet::new(), false));
        for members in [
            ([NodeId(2), NodeId(13)].into(), false),
            (BTreeSet::new(), true),
        ] {
            save_unheard(dir.path(), &members).unwrap();
            assert_eq!(unheard(dir.path()), members);
        }
    }

    #[test]
    fn damage_is_named() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("identity.toml"), "format = ").unwrap();
        assert!(matches!(open(dir.path(), "atm1"), Err(Damaged { .. })));
        let other = tempfile::tempdir().unwrap();
        fs::create_dir(other.path().join("log")).unwrap();
        assert!(matches!(open(other.path(), "atm1"), Err(Damaged { .. })));
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(matches!(open(file.path(), "atm1"), Err(Io { .. })));
    }
}
