//! A write-ahead journal of the changes that the server role makes to this host.
//!
//! Invariant: every change is on disk in the journal before it is made. The journal may also list
//! changes that were never made.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::sysctl::Setting;
use super::{Method, Plan, ServerRoleError};
use crate::host::lock::{create_private, try_lock};

/// The changes that must be undone to restore the host.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Journal {
    version: u32,
    /// The boot and network namespace in which the changes were made.
    host: Namespace,
    /// Changed sysctls, with their old and new values.
    pub(super) sysctls: Vec<Setting>,
    /// Addresses that the role added to `lo`.
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the tunnel device was created.
    pub(super) tunnel: bool,
    /// Whether the second tunnel device, for IPv6 in IPv4, was created.
    pub(super) tunnel_6in4: bool,
    /// Whether the role had to bring `lo` up.
    pub(super) raised_loopback: bool,
    /// Whether the nftables table was created.
    pub(super) table: bool,
    /// Whether the table that filters ARP was created.
    pub(super) arp_table: bool,
    /// Whether the hairpin routes were installed.
    pub(super) hairpin_routes: bool,
}

/// Identifies one network namespace during one boot.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
struct Namespace {
    boot_id: String,
    network_namespace: u64,
}

/// The journal file and its exclusive lock. The kernel releases the lock once this process and its
/// `nft` children have exited.
#[derive(Debug)]
pub(super) struct JournalFile {
    path: PathBuf,
    lock: File,
}

/// The result of loading a previous run's journal.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum LoadedJournal {
    Nothing,
    /// The journal is from an earlier boot or another namespace, so none of its changes exists.
    Elsewhere,
    Changes(Journal),
}

const VERSION: u32 = 1;
const NAME: &str = "server-role.json";
/// The maximum size of the journal file. A journal with `VIPS_MAX` addresses and 1000 interfaces
/// takes 500 kB.
const BYTES_MAX: u64 = 1 << 20;
/// The number of attempts to take the lock, spread over one second. One `nft` run holds the lock
/// for about 10 ms.
const LOCK_TRIES: u32 = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

impl Journal {
    /// Creates an empty journal for this boot and this thread's network namespace.
    pub(super) fn new(path: &Path) -> Result<Self, ServerRoleError> {
        Ok(Self {
            version: VERSION,
            host: Namespace::this().map_err(at(path))?,
            ..Self::default()
        })
    }

    /// Adds the `missing` VIPs, and the devices, tables and routes that `plan` needs.
    pub(super) fn extend(&mut self, plan: &Plan, missing: &[IpAddr]) {
        self.addresses.extend(missing);
        self.addresses.sort_unstable();
        self.addresses.dedup();
        (self.arp_table, self.hairpin_routes) = (true, true);
        if plan.method == Method::Tunnel {
            (self.tunnel, self.table) = (true, true);
            self.tunnel_6in4 |= plan.address.is_ipv4() && plan.has_ipv6();
        }
    }

    /// Returns the changes that a `direct` or `tunnel` plan needs, and the others.
    pub(super) fn split(&self, plan: &Plan) -> (Self, Self) {
        let (mut needed, mut obsolete) = (self.clone(), Self::default());
        let vips = BTreeSet::from_iter(plan.local_vips());
        (needed.addresses, obsolete.addresses) =
            (self.addresses.iter().copied()).partition(|it| vips.contains(it));
        (needed.sysctls, obsolete.sysctls) =
            (self.sysctls.iter().cloned()).partition(|it| it.is_needed_by(plan));
        if plan.method != Method::Tunnel {
            obsolete.tunnel = std::mem::take(&mut needed.tunnel);
            obsolete.tunnel_6in4 = std::mem::take(&mut needed.tunnel_6in4);
            obsolete.table = std::mem::take(&mut needed.table);
        }
        (needed, obsolete)
    }
}

impl Namespace {
    fn this() -> io::Result<Self> {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?
            .trim_end()
            .to_owned();
        Ok(Self {
            boot_id,
            network_namespace: fs::metadata("/proc/thread-self/ns/net")?.ino(),
        })
    }
}

/// Returns whether `state_dir` contains a journal.
pub(super) fn exists(state_dir: &Path) -> Result<bool, ServerRoleError> {
    let path = state_dir.join(NAME);
    path.try_exists().map_err(at(&path))
}

/// Reads the journal in `state_dir`. That needs no lock, because the file is replaced atomically.
pub(super) fn load(state_dir: &Path) -> Result<LoadedJournal, ServerRoleError> {
    let path = &state_dir.join(NAME);
    let damaged = |reason: String| ServerRoleError::CorruptJournal {
        path: path.clone(),
        reason,
    };
    match fs::metadata(path) {
        Ok(metadata) if metadata.len() > BYTES_MAX => {
            return Err(damaged("it is longer than 1 MiB".to_owned()));
        }
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(LoadedJournal::Nothing),
        Err(error) => return Err(at(path)(error)),
    }
    let journal = parse(&fs::read(path).map_err(at(path))?).map_err(damaged)?;
    Ok(if journal.host == Namespace::this().map_err(at(path))? {
        LoadedJournal::Changes(journal)
    } else {
        LoadedJournal::Elsewhere
    })
}

impl JournalFile {
    /// Locks the journal in `state_dir`, creating the directory if needed. Waits briefly for the
    /// lock, because an `nft` child of a killed process may still hold it.
    pub(super) async fn lock(state_dir: &Path) -> Result<Self, ServerRoleError> {
        let path = state_dir.join("server-role.lock");
        create_private(state_dir).map_err(at(state_dir))?;
        for _ in 0..LOCK_TRIES {
            if let Some(lock) = try_lock(&path).map_err(at(&path))? {
                let path = state_dir.join(NAME);
                return Ok(Self { path, lock });
            }
            tokio::time::sleep(LOCK_PAUSE).await;
        }
        Err(ServerRoleError::Busy(path))
    }

    /// Duplicates the lock for a child process, which keeps holding it even if this process is
    /// killed.
    pub(super) fn share(&self) -> Result<File, ServerRoleError> {
        self.lock.try_clone().map_err(at(&self.path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the journal that a previous run left behind.
    pub(super) fn load(&self) -> Result<LoadedJournal, ServerRoleError> {
        load(self.path.parent().unwrap_or(Path::new(".")))
    }

    /// Replaces the journal atomically and durably.
    pub(super) async fn store(&self, journal: &Journal) -> Result<(), ServerRoleError> {
        let path = self.path.clone();
        let text = serde_json::to_vec_pretty(journal).map_err(|error| at(&path)(error.into()))?;
        self.on_disk(move |path| atomic_file::write(path, 0o644, &text))
            .await
    }

    /// Deletes the journal, after all its changes have been undone.
    pub(super) async fn remove(&self) -> Result<(), ServerRoleError> {
        self.on_disk(|path| match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => File::open(path.with_file_name("."))?.sync_all(),
        })
        .await
    }

    /// Runs `change` on a blocking thread.
    async fn on_disk(
        &self,
        change: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), ServerRoleError> {
        let path = self.path.clone();
        let done = tokio::task::spawn_blocking(move || change(&path));
        done.await
            .map_err(io::Error::other)
            .flatten()
            .map_err(at(&self.path))
    }
}

/// Parses a journal. Rejects interface names that could escape `/proc/sys/net/ipv4/conf`.
fn parse(bytes: &[u8]) -> Result<Journal, String> {
    let journal: Journal = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
    if journal.version != VERSION {
        return Err(format!(
            "it has version {} and this atmd writes {VERSION}",
            journal.version
        ));
    }
    match journal.sysctls.iter().find(|setting| !setting.is_sound()) {
        Some(setting) => Err(format!(
            "{:?} is not the name of an interface",
            setting.interface
        )),
        None => Ok(journal),
    }
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> ServerRoleError {
    let path = path.to_path_buf();
    move |source| ServerRoleError::Journal { path, source }
}

#[cfg(test)]
mod tests {
    use super::super::sysctl::SysctlKey;
    use super::*;
    use proptest::prelude::*;

    fn full() -> Journal {
        let path = Path::new("journal");
        Journal {
            sysctls: vec![
                Setting {
                    interface: "all".to_owned(),
                    key: SysctlKey::ArpIgnore,
                    before: 0,
                    after: 1,
                },
                Setting {
                    interface: "eth0.100".to_owned(),
                    key: SysctlKey::RpFilter,
                    before: 0,
                    after: 1,
                },
            ],
            addresses: ["10.1.0.100", "2001:db8::100"]
                .map(|address| address.parse().unwrap())
                .into(),
            tunnel: true,
            tunnel_6in4: true,
            raised_loopback: true,
            table: true,
            hairpin_routes: true,
            ..Journal::new(path).unwrap()
        }
    }

    #[tokio::test]
    async fn what_is_stored_is_loaded_and_what_is_removed_is_gone() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!exists(directory.path()).unwrap());
        let file = JournalFile::lock(directory.path()).await.unwrap();
        assert_eq!(file.load().unwrap(), LoadedJournal::Nothing);
        file.store(&full()).await.unwrap();
        assert!(exists(directory.path()).unwrap());
        assert_eq!(file.load().unwrap(), LoadedJournal::Changes(full()));
        file.remove().await.unwrap();
        file.remove().await.unwrap();
        assert_eq!(file.load().unwrap(), LoadedJournal::Nothing);
    }

    #[tokio::test]
    async fn another_boot_or_namespace_has_nothing_of_ours() {
        let directory = tempfile::tempdir().unwrap();
        let file = JournalFile::lock(directory.path()).await.unwrap();
        let mut rebooted = full();
        rebooted.host.boot_id = "another".to_owned();
        let mut elsewhere = full();
        elsewhere.host.network_namespace += 1;
        for journal in [rebooted, elsewhere] {
            file.store(&journal).await.unwrap();
            assert_eq!(file.load().unwrap(), LoadedJournal::Elsewhere);
        }
    }

    #[tokio::test]
    async fn two_processes_cannot_hold_one_journal() {
        let directory = tempfile::tempdir().unwrap();
        let held = JournalFile::lock(directory.path()).await.unwrap();
        assert!(matches!(
            JournalFile::lock(directory.path()).await,
            Err(ServerRoleError::Busy(_))
        ));
        drop(held);
        JournalFile::lock(directory.path()).await.unwrap();
    }

    #[tokio::test]
    async fn a_damaged_journal_names_the_file_and_what_is_wrong() {
        let directory = tempfile::tempdir().unwrap();
        let file = JournalFile::lock(directory.path()).await.unwrap();
        let good = serde_json::to_string(&full()).unwrap();
        let cases = [
            ("empty", String::new(), "EOF"),
            ("cut", good[..good.len() / 2].to_owned(), "EOF"),
            (
                "newer",
                good.replace("\"version\":1", "\"version\":2"),
                "version 2",
            ),
            (
                "a field nobody knows",
                good.replace("\"tunnel\"", "\"tunel\""),
                "tunel",
            ),
            (
                "a way out of /proc/sys",
                good.replace("eth0.100", "../../kernel"),
                "not the name of an interface",
            ),
            ("long", " ".repeat(1 << 21), "longer than"),
        ];
        for (name, text, reason) in cases {
            fs::write(file.path(), text).unwrap();
            let error = file.load().unwrap_err();
            assert!(
                matches!(error, ServerRoleError::CorruptJournal { .. }),
                "{name}: {error}"
            );
            let sentence = error.to_string();
            assert!(
                sentence.contains(reason) && sentence.contains("server-role.json"),
                "{name}: {sentence}"
            );
            assert_eq!(error.exit_code(), 78, "{name}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(parse(&bytes).is_err());
        }

        #[test]
        fn no_damage_to_one_byte_panics(at in 0_usize..400, byte in any::<u8>()) {
            let mut text = serde_json::to_vec(&full()).unwrap();
            let at = at % text.len();
            text[at] = byte;
            if let Ok(journal) = parse(&text) {
                prop_assert!(journal.sysctls.iter().all(Setting::is_sound));
            }
        }
    }
}
