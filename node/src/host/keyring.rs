//! Holds this process's TLS keys. Reloads them when the key file changes, or when a self-issued
//! certificate is halfway through its lifetime.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tracing::info;
use trust::{KeyError, Keys, Role};

use super::helper;

/// The interval between checks of the key file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const NO_KEYS: &str =
    "without keys, hosts are identified by IP address only: create keys with `atmctl pki init`";

/// The current TLS keys of this process. Clones share the same keys.
#[derive(Clone)]
pub struct Keyring(Arc<KeyringInner>);

struct KeyringInner {
    path: PathBuf,
    role: Role,
    name: String,
    requires_tls: bool,
    loaded: Mutex<LoadedKeys>,
    renewed: Notify,
    /// A revocation token for each certificate seen, by serial number. Only the CA can issue
    /// certificates, so an attacker cannot grow this map.
    revocations: Mutex<BTreeMap<String, CancellationToken>>,
}

#[derive(Clone, Default)]
struct LoadedKeys {
    keys: Option<Arc<Keys>>,
    /// The inode and ctime of the file that the keys were read from.
    file: Option<(u64, i64, i64)>,
}

impl Default for Keyring {
    /// Returns a keyring without keys.
    fn default() -> Self {
        Self(Arc::new(KeyringInner {
            path: PathBuf::new(),
            role: Role::Peer,
            name: String::new(),
            requires_tls: false,
            loaded: Mutex::default(),
            renewed: Notify::new(),
            revocations: Mutex::default(),
        }))
    }
}

impl Keyring {
    /// Loads the key file, if it exists. If it holds the cluster's CA, issues a certificate for
    /// `name` and `role`.
    pub(crate) fn open(path: PathBuf, role: Role, name: String) -> Result<Self, KeyError> {
        let mut ring = KeyringInner {
            path,
            role,
            name,
            requires_tls: false,
            loaded: Mutex::default(),
            renewed: Notify::new(),
            revocations: Mutex::default(),
        };
        let loaded = ring.read()?;
        ring.requires_tls = loaded.keys.is_some();
        ring.loaded = Mutex::new(loaded);
        Ok(Self(Arc::new(ring)))
    }

    /// Returns the current keys, or `None` if this process has none.
    pub(crate) fn now(&self) -> Option<Arc<Keys>> {
        self.0.loaded().keys.clone()
    }

    /// Returns a future that completes when the keys are next replaced.
    pub(crate) fn renewed(&self) -> impl Future<Output = ()> {
        self.0.renewed.notified()
    }

    /// Returns true if peers must use TLS. TLS is required only if this process had keys at
    /// startup, so that a running cluster can roll out its first keys one host at a time.
    pub(crate) fn requires_tls(&self) -> bool {
        self.0.requires_tls
    }

    /// Returns a token that is cancelled when the certificate with this serial number is revoked.
    pub(crate) fn revocation(&self, serial: &str) -> CancellationToken {
        self.0
            .revocations()
            .entry(serial.to_owned())
            .or_default()
            .clone()
    }

    /// Marks these certificates as revoked.
    pub(crate) fn revoke<'a>(&self, serials: impl Iterator<Item = &'a String>) {
        for serial in serials {
            self.revocation(serial).cancel();
        }
    }

    /// Polls the key file forever. Calls `report` whenever the warning for operators appears,
    /// changes or clears.
    pub(crate) async fn keep(&self, report: impl Fn(Option<String>)) {
        let mut reported = None;
        loop {
            let notice = self.0.reload().err().or_else(|| self.0.notice());
            if notice != reported {
                reported.clone_from(&notice);
                report(notice);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl KeyringInner {
    /// Reloads the keys if the file has changed or the certificate is due for renewal. Keeps the
    /// old keys on failure.
    fn reload(&self) -> Result<(), String> {
        let LoadedKeys { keys, file } = self.loaded().clone();
        if file == self.file() && !keys.is_some_and(|keys| keys.is_renewal_due(SystemTime::now())) {
            return Ok(());
        }
        let (name, path) = (&self.name, self.path.display());
        let loaded = self.read().map_err(|error| {
            let why = error.in_file(&self.path);
            format!("{name} cannot load its new keys: {why}")
        })?;
        if loaded.keys.is_none() {
            return Err(format!(
                "{name} will have no keys after a restart: restore {path}"
            ));
        }
        *self.loaded() = loaded;
        self.renewed.notify_waiters();
        info!(file = %path, "this process has new keys");
        Ok(())
    }

    fn notice(&self) -> Option<String> {
        let name = &self.name;
        let Some(keys) = self.loaded().keys.clone() else {
            return (self.role == Role::Peer).then(|| NO_KEYS.to_owned());
        };
        if !self.requires_tls {
            return Some(format!(
                "{name} still accepts hosts without keys: restart its atmd"
            ));
        }
        let warning = keys.own.warning_at(SystemTime::now())?;
        Some(format!("the key of {name} {warning}"))
    }

    fn loaded(&self) -> MutexGuard<'_, LoadedKeys> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn revocations(&self) -> MutexGuard<'_, BTreeMap<String, CancellationToken>> {
        self.revocations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn file(&self) -> Option<(u64, i64, i64)> {
        let mark = |file: Metadata| (file.ino(), file.ctime(), file.ctime_nsec());
        // The daemon's user may not be allowed into the file's directory.
        let opened = |_| helper::open_file(&self.path)?.metadata();
        self.path.metadata().or_else(opened).ok().map(mark)
    }

    fn read(&self) -> Result<LoadedKeys, KeyError> {
        let file = self.file();
        let opened = helper::open_file(&self.path);
        match Keys::read_opened(opened, &self.path, self.role, &self.name) {
            Ok(Keys { own, .. })
                if own.identity.as_ref().map(|who| who.role) != Some(self.role) =>
            {
                Err(KeyError::Kind(if self.role == Role::Peer {
                    "not an ATM key: copy cluster.key from another ATM"
                } else {
                    "not a server key: create one with `atmctl pki issue --role server`"
                }))
            }
            Ok(Keys { own, .. })
                if self.role == Role::Peer
                    && own
                        .identity
                        .as_ref()
                        .is_some_and(|who| !who.is_named(&self.name)) =>
            {
                Err(KeyError::Kind(
                    "the key belongs to another ATM: its name must match this host's AddAtm line",
                ))
            }
            Ok(keys) => Ok(LoadedKeys {
                keys: Some(Arc::new(keys)),
                file,
            }),
            Err(KeyError::File { source, .. })
                if source.kind() == io::ErrorKind::NotFound && !self.path.is_symlink() =>
            {
                Ok(LoadedKeys::default())
            }
            Err(error) => Err(error),
        }
    }
}
