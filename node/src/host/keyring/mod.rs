//! Holds this process's TLS certificates and the list of revoked ones. Reloads the keys when the
//! key file changes, or when a self-issued certificate is halfway through its lifetime.
//!
//! Invariant: a host that has had certificates never starts without them, and never forgets a
//! revocation, unless an operator deletes its key state (ADR-0021).

mod rotation;
mod state;
#[cfg(test)]
mod tests;
mod trial;

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use model::access::revoked::REVOKED_MAX;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::info;
use trust::{KeyError, Keys, Role};

use super::{Host, blocking, helper};
use crate::timing::{FILE_POLL, next_poll, poll_interval};
use state::{KeyState, Revocation, Revocations};
use trial::try_keys;

/// The interval between saves of a changed key state, and between checks for revoked connections.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time that a caller waits for the key state to reach the disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of revocations that a host stores: a full list for its current cluster, and
/// as many again for earlier clusters.
const REMEMBERED_MAX: usize = 2 * REVOKED_MAX;

/// The notice that an ATM shows if its cluster runs without certificates.
pub(crate) const NO_KEYS: &str = "without certificates, hosts are identified by IP address only: create them with `atmctl pki init`";

/// The current TLS certificates of this process. Clones share the same certificates. The default
/// has no certificates.
#[derive(Clone, Default)]
pub struct Keyring(Arc<KeyringInner>);

struct KeyringInner {
    path: PathBuf,
    role: Role,
    name: String,
    requires_tls: bool,
    loaded: Mutex<LoadedKeys>,
    renewed: Notify,
    /// The result of the latest attempt to reload the certificates and save the key state.
    error: Mutex<Option<String>>,
    /// A revocation token for each certificate seen, by serial number. Only the CA can issue
    /// certificates, so an attacker cannot grow this map.
    tokens: Mutex<BTreeMap<String, CancellationToken>>,
    revoked: Mutex<Arc<Revocations>>,
    state: KeyState,
    /// The content of `state` on disk. The lock also serializes the writes.
    saved: Arc<tokio::sync::Mutex<Saved>>,
    saved_stage: AtomicU64,
    behind: Notify,
    distrust: Mutex<CancellationToken>,
    /// Held from reading the key file to replacing it.
    rotation_turn: tokio::sync::Mutex<()>,
}

#[derive(Clone, Default)]
struct LoadedKeys {
    keys: Option<Arc<Keys>>,
    /// The inode and ctime of the file that the certificates were read from.
    file: Option<(u64, i64, i64)>,
}

#[derive(Default)]
struct Saved {
    certificates: Option<String>,
    revoked: Arc<Revocations>,
}

/// The reason why a host cannot start with its key file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyringError {
    #[error("{}", .1.in_file(.0))]
    Invalid(PathBuf, KeyError),
    #[error(
        "{} is missing, but this host has had certificates: restore it; to run without them, delete {}",
        key.display(),
        certificates.display()
    )]
    Missing { key: PathBuf, certificates: PathBuf },
    #[error(
        "the certificates in {} would cut this ATM off: {why}; restore the previous file; to replace the authority at once, delete {}",
        key.display(),
        certificates.display()
    )]
    OtherAuthority {
        key: PathBuf,
        why: String,
        certificates: PathBuf,
    },
    #[error("{} cannot be read: {error}; repair or delete it", path.display())]
    State { path: PathBuf, error: io::Error },
}

impl Default for KeyringInner {
    fn default() -> Self {
        Self {
            path: PathBuf::new(),
            role: Role::Peer,
            name: String::new(),
            requires_tls: false,
            loaded: Mutex::default(),
            renewed: Notify::new(),
            error: Mutex::default(),
            tokens: Mutex::default(),
            revoked: Mutex::default(),
            state: KeyState::default(),
            saved: Arc::default(),
            saved_stage: AtomicU64::default(),
            behind: Notify::new(),
            distrust: Mutex::default(),
            rotation_turn: tokio::sync::Mutex::default(),
        }
    }
}

impl Keyring {
    /// Loads the key file, if it exists, and the key state in `state_dir`. If the file holds the
    /// cluster's CA, issues a certificate for `name` and `role`. Writes nothing.
    ///
    /// # Errors
    ///
    /// Fails if a file is invalid, or if the key file is missing although this host has had
    /// certificates.
    pub(crate) fn open(
        path: PathBuf,
        state_dir: &Path,
        role: Role,
        name: String,
    ) -> Result<Self, KeyringError> {
        let state = KeyState::new(state_dir, role);
        let (certificates, revoked) = (state.read_certificates()?, Arc::new(state.read_revoked()?));
        let mut ring = KeyringInner {
            path,
            role,
            name,
            revoked: Mutex::new(Arc::clone(&revoked)),
            state,
            ..KeyringInner::default()
        };
        let loaded = ring.read(certificates.as_deref());
        let loaded = loaded.map_err(|error| KeyringError::Invalid(ring.path.clone(), error))?;
        if loaded.keys.is_none() && certificates.is_some() {
            return Err(KeyringError::Missing {
                key: ring.path,
                certificates: ring.state.certificates,
            });
        }
        ring.requires_tls = loaded.keys.is_some();
        // These certificates were read from the disk, so a restart would find them again.
        ring.saved_stage = loaded.keys.as_ref().map_or(0, |it| it.stage().0).into();
        ring.loaded = Mutex::new(loaded);
        ring.saved = Arc::new(tokio::sync::Mutex::new(Saved {
            certificates,
            revoked,
        }));
        Ok(Self(Arc::new(ring)))
    }

    /// Checks an ATM's certificates at startup. If they are incompatible with the certificates of
    /// its last run, one of the other `atms` must accept them.
    pub(crate) async fn check_authority(&self, atms: &[SocketAddr]) -> Result<(), KeyringError> {
        let last = self.0.saved.lock().await.certificates.clone();
        let (Some(keys), Some(last)) = (self.now(), last) else {
            return Ok(());
        };
        if keys.is_compatible_with(&last) {
            return Ok(());
        }
        let tried = try_keys(&keys, None, false, atms).await;
        tried.map_err(|why| KeyringError::OtherAuthority {
            key: self.0.path.clone(),
            why,
            certificates: self.0.state.certificates.clone(),
        })
    }

    /// Returns the current certificates, or `None` if this process has none.
    pub(crate) fn now(&self) -> Option<Arc<Keys>> {
        self.0.loaded.lock().keys.clone()
    }

    /// Switches to a renewed certificate for the current key. [`keep`](Self::keep) then saves it in
    /// the key state. Returns false if the certificate is not a valid renewal.
    pub(crate) fn extend(&self, certificate: &str) -> bool {
        let mut loaded = self.0.loaded.lock();
        let Some(keys) = loaded.keys.as_ref().and_then(|it| it.renewed(certificate)) else {
            return false;
        };
        self.0.switch(&mut loaded, Arc::new(keys));
        true
    }

    /// Returns the error, if any, from loading the key file or saving the key state.
    pub(crate) fn error(&self) -> Option<String> {
        self.0.error.lock().clone()
    }

    /// Returns a future that completes when the certificates are next replaced.
    pub(crate) fn renewed(&self) -> impl Future<Output = ()> {
        self.0.renewed.notified()
    }

    /// Returns true if peers must use TLS. TLS is required only if this process had certificates at
    /// startup, so that a running cluster can roll out its first certificates one host at a time.
    pub(crate) fn requires_tls(&self) -> bool {
        self.0.requires_tls
    }

    /// Returns a token that is cancelled when the certificate with this serial number is revoked.
    pub(crate) fn revocation(&self, serial: &str) -> CancellationToken {
        let token = self
            .0
            .tokens
            .lock()
            .entry(serial.to_owned())
            .or_default()
            .clone();
        if self.is_revoked(serial) {
            token.cancel();
        }
        token
    }

    pub(crate) fn is_revoked(&self, serial: &str) -> bool {
        self.0.revoked.lock().contains_key(serial)
    }

    /// Returns all revocations known to this host, including those from earlier clusters.
    pub(crate) fn revoked(&self) -> Arc<Revocations> {
        Arc::clone(&self.0.revoked.lock())
    }

    /// Marks a certificate as revoked. [`keep`](Self::keep) then saves the revocation and closes
    /// the certificate's connections. Expired entries are dropped only when the list is full.
    pub(crate) fn revoke(&self, serial: &str, holder: &str, until_ms: u64) {
        let mut revoked = self.0.revoked.lock();
        if revoked.contains_key(serial) {
            return;
        }
        let revoked = Arc::make_mut(&mut revoked);
        if revoked.len() >= REMEMBERED_MAX {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            revoked.retain(|_, old| Duration::from_millis(old.until_ms) > now);
        }
        if revoked.len() < REMEMBERED_MAX {
            let holder = holder.to_owned();
            revoked.insert(serial.to_owned(), Revocation { holder, until_ms });
        }
    }

    /// Writes the current certificates and revocations to the key state, if they have changed.
    ///
    /// # Errors
    ///
    /// Fails if the write fails or takes longer than [`SAVE_TIMEOUT`].
    pub(crate) async fn save(&self) -> io::Result<()> {
        let save = async {
            let mut saved = Arc::clone(&self.0.saved).lock_owned().await;
            let keys = self.now();
            let certificates = keys.as_ref().map(|keys| keys.certificates().to_owned());
            let revoked = self.revoked();
            if certificates == saved.certificates && revoked == saved.revoked {
                return Ok(());
            }
            let ring = Arc::clone(&self.0);
            let write = move || {
                if revoked != saved.revoked {
                    ring.state.write_revoked(&revoked)?;
                    saved.revoked = revoked;
                }
                if let Some(text) = &certificates
                    && certificates != saved.certificates
                {
                    ring.state.write_certificates(text)?;
                }
                saved.certificates = certificates;
                let stage = keys.map_or(0, |keys| keys.stage().0);
                ring.saved_stage.store(stage, Ordering::Relaxed);
                Ok::<_, io::Error>(())
            };
            tokio::task::spawn_blocking(write).await?
        };
        timeout(SAVE_TIMEOUT, save).await?
    }

    /// Polls the key file, keeps the key state up to date and closes revoked connections. Never
    /// returns. New certificates are first tried on the Peer ports that `atms` returns. Calls
    /// `report` whenever the warnings for operators change.
    pub(crate) async fn keep(
        &self,
        host: &dyn Host,
        atms: impl Fn() -> Vec<SocketAddr>,
        report: impl Fn(Vec<String>),
    ) {
        let poll = async {
            let (mut reported, mut reads) = (Vec::new(), poll_interval(&*host.clock(), FILE_POLL));
            let mut of_keys = self.reload(host, &atms()).await.err();
            loop {
                let of_state = self.save().await.err().map(|error| {
                    let (name, directory) = (&self.0.name, self.0.state.directory().display());
                    format!("{name} cannot save its key state in {directory}: {error}")
                });
                *self.0.error.lock() = of_keys.clone().or_else(|| of_state.clone());
                let notice = of_keys.clone().or_else(|| self.notice());
                let notices: Vec<String> = notice.into_iter().chain(of_state).collect();
                if notices != reported {
                    reported.clone_from(&notices);
                    report(notices);
                }
                tokio::select! {
                    biased;
                    _ = reads.tick() => of_keys = self.reload(host, &atms()).await.err(),
                    () = next_poll(&*host.clock(), POLL_INTERVAL) => {}
                }
            }
        };
        // Use a separate loop, so that a slow disk or ATM cannot delay closing connections.
        let close = async {
            loop {
                self.close_revoked();
                next_poll(&*host.clock(), POLL_INTERVAL).await;
            }
        };
        tokio::join!(poll, close);
    }

    fn close_revoked(&self) {
        let revoked = self.revoked();
        for (serial, token) in &*self.0.tokens.lock() {
            if revoked.contains_key(serial) {
                token.cancel();
            }
        }
    }

    /// Reloads the certificates if the file has changed or the certificate is due for renewal.
    /// Keeps the old certificates if the new ones are invalid, or would cut this host off from
    /// `atms`.
    async fn reload(&self, host: &dyn Host, atms: &[SocketAddr]) -> Result<(), String> {
        let ring = &self.0;
        let LoadedKeys { keys: in_use, file } = ring.loaded.lock().clone();
        let in_use = in_use.as_deref();
        let is_due = in_use.is_some_and(|keys| keys.is_renewal_due(SystemTime::now()));
        let last = in_use.map(|keys| keys.certificates().to_owned());
        let reader = Arc::clone(ring);
        let read = move || (is_due || file != reader.file()).then(|| reader.read(last.as_deref()));
        let Some(loaded) = blocking(host, read).await.map_err(|it| it.to_string())? else {
            return Ok(());
        };
        let (name, path) = (&ring.name, ring.path.display());
        let loaded = loaded.map_err(|error| {
            let why = error.in_file(&ring.path);
            format!("{name} cannot load its new certificates: {why}")
        })?;
        let Some(new) = &loaded.keys else {
            return Err(format!(
                "{name} cannot restart without its certificates: restore {path}"
            ));
        };
        let is_compatible = in_use.is_none_or(|keys| new.is_compatible_with(keys.certificates()));
        let tried = if self.is_revoked(&new.own.serial) {
            Err("they are revoked".to_owned())
        } else {
            try_keys(new, in_use, is_compatible, atms).await
        };
        tried
            .map_err(|why| format!("{name} does not use the new certificates in {path}: {why}"))?;
        let mut current = ring.loaded.lock();
        current.file = loaded.file;
        ring.switch(&mut current, Arc::clone(new));
        drop(current);
        info!(file = %path, "this process has new certificates");
        Ok(())
    }

    fn notice(&self) -> Option<String> {
        let name = &self.0.name;
        let Some(keys) = self.now() else {
            return (self.0.role == Role::Peer).then(|| NO_KEYS.to_owned());
        };
        if self.is_revoked(&keys.own.serial) {
            return Some(format!(
                "the certificate of {name} is revoked: issue a new one"
            ));
        }
        if !self.0.requires_tls {
            return Some(format!(
                "{name} still accepts hosts without certificates: restart its atmd"
            ));
        }
        if keys.authority().is_some() && self.0.role == Role::Peer && keys.stage().is_rotating() {
            return Some(format!(
                "{name} trusts two certificate authorities until `atmctl pki rotate` has finished"
            ));
        }
        let warning = keys.own.warning_at(SystemTime::now())?;
        Some(format!("the certificate of {name} {warning}"))
    }
}

impl KeyringInner {
    /// Begins to use `keys`. If they drop a CA, closes the connections that it may have admitted.
    fn switch(&self, loaded: &mut LoadedKeys, keys: Arc<Keys>) {
        if loaded
            .keys
            .as_ref()
            .is_some_and(|old| !keys.trusts_all_of(old))
        {
            std::mem::take(&mut *self.distrust.lock()).cancel();
        }
        loaded.keys = Some(keys);
        self.renewed.notify_waiters();
    }

    fn file(&self) -> Option<(u64, i64, i64)> {
        let mark = |file: Metadata| (file.ino(), file.ctime(), file.ctime_nsec());
        // Fall back to the helper, because the daemon's user may lack access to the file's
        // directory.
        let opened = |_| helper::open_file(&self.path)?.metadata();
        self.path.metadata().or_else(opened).ok().map(mark)
    }

    /// Reads the key file. Prefers the certificate in `last` if it is a renewal of the certificate
    /// in the file.
    fn read(&self, last: Option<&str>) -> Result<LoadedKeys, KeyError> {
        let file = self.file();
        let opened = helper::open_file(&self.path);
        let keys = match Keys::read_opened(opened, &self.path, self.role, &self.name) {
            Err(KeyError::File { source, .. })
                if source.kind() == io::ErrorKind::NotFound && !self.path.is_symlink() =>
            {
                return Ok(LoadedKeys::default());
            }
            keys => keys?,
        };
        let identity = keys.own.identity.as_ref();
        let Some(who) = identity.filter(|who| who.role == self.role) else {
            return Err(KeyError::Kind(if self.role == Role::Peer {
                "not an ATM certificate: copy cluster.key from another ATM, or use `atmctl pki issue --role peer`"
            } else {
                "not a server certificate: create one with `atmctl pki issue --role server`"
            }));
        };
        if self.role == Role::Peer && !who.is_named(&self.name) {
            return Err(KeyError::Kind(
                "the certificate belongs to another ATM: its name must match this host's AddAtm line",
            ));
        }
        let keys = last.and_then(|last| keys.extended(last)).unwrap_or(keys);
        let keys = Some(Arc::new(keys));
        Ok(LoadedKeys { keys, file })
    }
}
