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

/// The interval between checks of the key file.
const LOOK_EVERY: Duration = Duration::from_secs(1);

const NO_KEYS: &str =
    "without keys, addresses say who other hosts are: `atmctl pki init` makes keys";

/// The current TLS keys of this process. Clones share the same keys.
#[derive(Clone)]
pub struct Keyring(Arc<Ring>);

struct Ring {
    path: PathBuf,
    role: Role,
    name: String,
    demands: bool,
    held: Mutex<Held>,
    renewed: Notify,
    /// A revocation token for each certificate seen, by serial number. Only the CA can issue
    /// certificates, so an attacker cannot grow this map.
    shown: Mutex<BTreeMap<String, CancellationToken>>,
}

#[derive(Clone, Default)]
struct Held {
    keys: Option<Arc<Keys>>,
    /// The inode and ctime of the file that the keys were read from.
    file: Option<(u64, i64, i64)>,
}

impl Default for Keyring {
    /// Returns a keyring without keys.
    fn default() -> Self {
        Self(Arc::new(Ring {
            path: PathBuf::new(),
            role: Role::Peer,
            name: String::new(),
            demands: false,
            held: Mutex::default(),
            renewed: Notify::new(),
            shown: Mutex::default(),
        }))
    }
}

impl Keyring {
    /// Loads the key file, if it exists. If it holds the cluster's CA, issues a certificate for
    /// `name` and `role`.
    pub(crate) fn open(path: PathBuf, role: Role, name: String) -> Result<Self, KeyError> {
        let mut ring = Ring {
            path,
            role,
            name,
            demands: false,
            held: Mutex::default(),
            renewed: Notify::new(),
            shown: Mutex::default(),
        };
        let held = ring.read()?;
        ring.demands = held.keys.is_some();
        ring.held = Mutex::new(held);
        Ok(Self(Arc::new(ring)))
    }

    /// Returns the current keys, or `None` if this process has none.
    pub(crate) fn now(&self) -> Option<Arc<Keys>> {
        self.0.held().keys.clone()
    }

    /// Returns a future that completes when the keys are next replaced.
    pub(crate) fn renewed(&self) -> impl Future<Output = ()> {
        self.0.renewed.notified()
    }

    /// Returns true if peers must use TLS, which is so if this process had keys at startup. This
    /// lets a running cluster roll out its first keys one host at a time.
    pub(crate) fn demands(&self) -> bool {
        self.0.demands
    }

    /// Returns a token that is cancelled when the certificate with this serial number is revoked.
    pub(crate) fn revocation(&self, serial: &str) -> CancellationToken {
        self.0.shown().entry(serial.to_owned()).or_default().clone()
    }

    /// Marks these certificates as revoked.
    pub(crate) fn revoke<'a>(&self, serials: impl Iterator<Item = &'a String>) {
        for serial in serials {
            self.revocation(serial).cancel();
        }
    }

    /// Polls the key file forever. Calls `tell` whenever the warning for operators appears, changes
    /// or clears.
    pub(crate) async fn keep(&self, tell: impl Fn(Option<String>)) {
        let mut told = None;
        loop {
            let notice = self.0.reload().err().or_else(|| self.0.notice());
            if notice != told {
                told.clone_from(&notice);
                tell(notice);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

impl Ring {
    /// Reloads the keys if the file has changed or the certificate is due for renewal. Keeps the
    /// old keys on failure.
    fn reload(&self) -> Result<(), String> {
        let Held { keys, file } = self.held().clone();
        if file == self.file() && !keys.is_some_and(|keys| keys.is_due(SystemTime::now())) {
            return Ok(());
        }
        let (name, path) = (&self.name, self.path.display());
        let held = self.read().map_err(|error| {
            let why = error.in_file(&self.path);
            format!("{name} goes on without its new keys: {why}")
        })?;
        if held.keys.is_none() {
            return Err(format!(
                "{name} will have no keys after a restart: restore {path}"
            ));
        }
        *self.held() = held;
        self.renewed.notify_waiters();
        info!(file = %path, "this process has new keys");
        Ok(())
    }

    fn notice(&self) -> Option<String> {
        let name = &self.name;
        let Some(keys) = self.held().keys.clone() else {
            return (self.role == Role::Peer).then(|| NO_KEYS.to_owned());
        };
        if !self.demands {
            return Some(format!(
                "{name} still accepts hosts without keys: restart its atmd"
            ));
        }
        let warning = keys.own.warning_at(SystemTime::now())?;
        Some(format!("the key of {name} {warning}"))
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shown(&self) -> MutexGuard<'_, BTreeMap<String, CancellationToken>> {
        self.shown.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn file(&self) -> Option<(u64, i64, i64)> {
        let mark = |file: Metadata| (file.ino(), file.ctime(), file.ctime_nsec());
        self.path.metadata().ok().map(mark)
    }

    fn read(&self) -> Result<Held, KeyError> {
        let file = self.file();
        match Keys::read(&self.path, self.role, &self.name) {
            Ok(Keys { own, .. })
                if own.identity.as_ref().map(|who| who.role) != Some(self.role) =>
            {
                Err(KeyError::Kind(if self.role == Role::Peer {
                    "it is no ATM's: copy the cluster.key of the other ATMs"
                } else {
                    "it is no server's: make one with `atmctl pki issue --role server`"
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
                    "it is another ATM's: its name has to be that of this host's AddAtm line",
                ))
            }
            Ok(keys) => Ok(Held {
                keys: Some(Arc::new(keys)),
                file,
            }),
            Err(KeyError::File { source, .. })
                if source.kind() == io::ErrorKind::NotFound && !self.path.is_symlink() =>
            {
                Ok(Held::default())
            }
            Err(error) => Err(error),
        }
    }
}
