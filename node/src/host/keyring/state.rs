//! The files that store a host's certificates and revocation list. They contain no secrets.
//!
//! They are outside the data directory, because they must outlive the Raft cluster (ADR-0021).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use trust::Role;

use super::KeyringError;

/// Revoked certificates, keyed by hexadecimal serial number.
pub(crate) type Revocations = BTreeMap<String, Revocation>;

/// The details needed to revoke a certificate again in another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revocation {
    /// A description of the certificate's holder.
    pub(crate) holder: String,
    /// The certificate's expiry time, in Unix milliseconds.
    pub(crate) until_ms: u64,
}

/// The files of one role. A host that is both an ATM and a server has two sets.
#[derive(Default)]
pub(super) struct KeyState {
    pub(super) certificates: PathBuf,
    revoked: PathBuf,
}

impl KeyState {
    pub(super) fn new(directory: &Path, role: Role) -> Self {
        Self {
            certificates: directory.join(format!("{role}.crt")),
            revoked: directory.join(format!("{role}-revoked.json")),
        }
    }

    /// Returns the certificates that this host last used, or `None` if it never had any.
    pub(super) fn read_certificates(&self) -> Result<Option<String>, KeyringError> {
        let bytes = read(&self.certificates)?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    pub(super) fn read_revoked(&self) -> Result<Revocations, KeyringError> {
        let Some(bytes) = read(&self.revoked)? else {
            return Ok(Revocations::new());
        };
        serde_json::from_slice(&bytes).map_err(|error| KeyringError::State {
            path: self.revoked.clone(),
            error: error.into(),
        })
    }

    pub(super) fn write_certificates(&self, text: &str) -> io::Result<()> {
        self.replace(&self.certificates, text.as_bytes())
    }

    pub(super) fn write_revoked(&self, revoked: &Revocations) -> io::Result<()> {
        self.replace(&self.revoked, &serde_json::to_vec_pretty(revoked)?)
    }

    pub(super) fn directory(&self) -> &Path {
        self.certificates.parent().unwrap_or(&self.certificates)
    }

    /// Replaces a file, so that a power cut leaves either the old or the new content.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let directory = self.directory();
        if !directory.exists() {
            fs::create_dir_all(directory)?;
            File::open(directory.join(".."))?.sync_all()?;
        }
        atomic_file::write(path, 0o644, bytes)
    }
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, KeyringError> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        Err(error) => Err(KeyringError::State {
            path: path.to_owned(),
            error,
        }),
    }
}
