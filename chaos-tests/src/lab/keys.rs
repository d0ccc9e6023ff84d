//! Certificates for the hosts of a lab.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use trust::{Authority, Identity, KeyError, Role};

use super::error::LabError;
use super::handle::Lab;
use super::plan::KEY_FILE;

/// The certificates' validity period, longer than any lab's lifetime.
const VALID: Duration = Duration::from_hours(365 * 24);

const HIDDEN_KEY_FILE: &str = "cluster.key.hidden";

impl Lab {
    /// Like [`Self::give_keys`], with a new authority.
    pub fn give_new_keys(&self) -> Result<(), LabError> {
        self.give_keys(&Authority::create().map_err(failed(Path::new(KEY_FILE)))?)
    }

    /// Installs `authority` on each ATM, and a certificate that it has issued on each server.
    /// Existing certificates are replaced.
    pub fn give_keys(&self, authority: &Authority) -> Result<(), LabError> {
        let hosts = self.record().hosts;
        hosts
            .iter()
            .try_for_each(|host| self.give_key(&host.name, authority, VALID))
    }

    /// Like [`Self::give_keys`], but for one host. The caller sets the validity period of a
    /// server's certificate.
    pub fn give_key(
        &self,
        host: &str,
        authority: &Authority,
        valid: Duration,
    ) -> Result<(), LabError> {
        let record = self.record();
        let host = record.host(host)?;
        let Some(written) = &host.written else {
            return Ok(());
        };
        let path = record.host_dir(&host.name).join(KEY_FILE);
        let new = path.with_extension("new");
        if host.atm {
            authority.write(&new).map_err(failed(&new))?;
        } else {
            issue(authority, &new, Role::Server, written, valid)?;
        }
        fs::rename(&new, &path).map_err(LabError::io(format!("make {}", path.display())))
    }

    /// Hides the key file of `host` by renaming it, if the file exists.
    pub fn hide_key(&self, host: &str) -> Result<(), LabError> {
        self.rename_key(host, KEY_FILE, HIDDEN_KEY_FILE)
    }

    /// Undoes [`Self::hide_key`], if the key file is hidden.
    pub fn restore_key(&self, host: &str) -> Result<(), LabError> {
        self.rename_key(host, HIDDEN_KEY_FILE, KEY_FILE)
    }

    /// Returns true if the lab's hosts were given certificates.
    pub fn has_keys(&self) -> bool {
        let hosts = self.hosts();
        hosts.iter().any(|host| host.dir().join(KEY_FILE).exists())
    }

    fn rename_key(&self, host: &str, from: &str, to: &str) -> Result<(), LabError> {
        let [from, to] = [from, to].map(|name| self.record().host_dir(host).join(name));
        if !from.exists() {
            return Ok(());
        }
        fs::rename(&from, to).map_err(LabError::io(format!("move {}", from.display())))
    }

    /// Issues a certificate for a user.
    pub fn key_of(
        &self,
        authority: &Authority,
        role: Role,
        name: &str,
    ) -> Result<PathBuf, LabError> {
        let path = self.dir().join(format!("{name}.key"));
        issue(authority, &path, role, name, VALID)?;
        Ok(path)
    }
}

fn issue(
    authority: &Authority,
    path: &Path,
    role: Role,
    name: &str,
    valid: Duration,
) -> Result<(), LabError> {
    let who = Identity::new(role, name).map_err(KeyError::from);
    let issued = who.and_then(|who| authority.issue_to(path, &who, valid));
    issued.map_err(failed(path))
}

fn failed(path: &Path) -> impl FnOnce(KeyError) -> LabError {
    let what = format!("make {}", path.display());
    move |error| LabError::io(what)(std::io::Error::other(error))
}
