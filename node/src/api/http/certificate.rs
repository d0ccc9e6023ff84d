//! Chooses the certificate of the HTTPS port, and keeps it up to date (ADR-0039).
//!
//! Invariant: failing to load or save a certificate raises a notice, but never closes the port. The
//! port falls back to the previous certificate, or to a generated one.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use tokio::task::spawn_blocking;
use tracing::info;
use trust::{Https, KeyError, Keys};

use super::Web;
use crate::cluster::monitor::Kind;
use crate::cluster::rpc::access::Tls;
use crate::host::helper;
use crate::settings::Settings;
use crate::timing::{FILE_POLL, next_poll};

/// The file in `key_state_dir` that holds the generated certificate and its private key.
const FILE: &str = "console.pem";

impl Web {
    /// Installs the port's certificate, and replaces it when necessary. `address` is the address
    /// used in console links.
    pub(super) async fn keep_certificate(&self, address: IpAddr) -> Option<()> {
        let monitor = &self.access.monitor;
        let names = self.names().into_iter();
        let addresses = [address.to_string(), "127.0.0.1".into(), "::1".into()];
        let mut source = CertificateSource::new(&self.settings, names.chain(addresses).collect());
        loop {
            let renewed = self.access.keyring.renewed();
            let keys = self.access.keyring.now();
            let work = spawn_blocking(move || (source.update(keys), source));
            let (update, back) = work.await.ok()?;
            source = back;
            self.sessions.set_tls(source.tls.clone());
            monitor.set(Kind::ConsoleCertificate, update);
            // Save last. The port is already serving by now, so a hung disk only delays the next
            // update.
            if !source.is_saved {
                let work = spawn_blocking(move || (source.save(), source));
                let (saved, back) = work.await.ok()?;
                source = back;
                monitor.set(Kind::ConsoleStateUnsaved, saved.err());
            }
            tokio::select! {
             _ = renewed => {}
             () = next_poll(&*self.host.clock(), FILE_POLL) => {}
            }
        }
    }

    /// Returns this ATM's default host names.
    pub(super) fn names(&self) -> [String; 4] {
        let (name, host) = (self.access.name.clone(), self.host.name());
        [name, host, "localhost".into(), "atm".into()]
    }
}

/// The certificate in use, and the PEM data that it can be built from. All methods block.
struct CertificateSource {
    settings: Settings,
    names: Vec<String>,
    tls: Option<Arc<Tls>>,
    /// The last usable version of the operator's certificate and key.
    own: Option<String>,
    generated: Option<String>,
    is_saved: bool,
}

impl CertificateSource {
    fn new(settings: &Settings, names: Vec<String>) -> Self {
        Self {
            settings: settings.clone(),
            names,
            tls: None,
            own: None,
            generated: None,
            is_saved: true,
        }
    }

    /// Updates `tls`. Returns any warning, worded to follow this ATM's name in a sentence.
    fn update(&mut self, keys: Option<Arc<Keys>>) -> Option<String> {
        let before = self.own.clone();
        let loaded = self.load_own();
        let now = SystemTime::now();
        let is_generated = self.own.is_none() && self.generated.is_some();
        let is_current = self.tls.as_ref().is_some_and(|tls| {
            tls.trusts(keys.as_ref())
                && self.own == before
                && !(is_generated && tls.https.warning_at(now).is_some())
        });
        if !is_current {
            match self.build(keys.as_deref()) {
                Ok(https) => self.tls = Some(Arc::new(Tls { https, keys })),
                Err(error) => return Some(format!("has no certificate for its console: {error}")),
            }
        }
        if let Err(why) = loaded {
            return Some(format!("cannot load its `console_certificate`: {why}"));
        }
        let path = self.settings.console_certificate.as_ref()?.display();
        let warning = self.tls.as_ref()?.https.warning_at(now)?;
        Some(format!("has a console certificate, {path}, that {warning}"))
    }

    fn load_own(&mut self) -> Result<(), String> {
        let Some(certificate) = &self.settings.console_certificate else {
            return Ok(());
        };
        let mut text = String::new();
        for path in [certificate].into_iter().chain(&self.settings.console_key) {
            let bytes = helper::read_file(path);
            let bytes = bytes.map_err(|error| format!("{}: {error}", path.display()))?;
            text.extend([&*String::from_utf8_lossy(&bytes), "\n"]);
        }
        if self.own.as_ref() != Some(&text) {
            Https::from_pem(&text, None).map_err(|error| error.in_file(certificate))?;
            info!(file = %certificate.display(), "loaded the console's certificate");
            self.own = Some(text);
        }
        Ok(())
    }

    fn build(&mut self, keys: Option<&Keys>) -> Result<Https, KeyError> {
        if let Some(text) = &self.own {
            return Https::from_pem(text, keys);
        }
        if let Some(issued) = keys.and_then(Https::from_issued) {
            self.generated = None;
            return issued;
        }
        let saved = || fs::read_to_string(self.settings.key_state_dir().join(FILE)).ok();
        if let Some(text) = self.generated.clone().or_else(saved)
            && let Ok(https) = Https::from_pem(&text, keys)
            && https.is_current(&self.names, keys, SystemTime::now())
        {
            self.generated = Some(text);
            return Ok(https);
        }
        let text = Https::generate(&self.names, keys)?;
        self.is_saved = false;
        Https::from_pem(self.generated.insert(text), keys)
    }

    fn save(&mut self) -> Result<(), String> {
        if let Some(text) = self.generated.as_ref().filter(|_| !self.is_saved) {
            let directory = self.settings.key_state_dir();
            write_private(&directory, text).map_err(|error| {
                let directory = directory.display();
                format!("cannot save its console's certificate in {directory}: {error}")
            })?;
        }
        self.is_saved = true;
        Ok(())
    }
}

fn write_private(directory: &Path, text: &str) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    atomic_file::write(&directory.join(FILE), 0o600, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(settings: &str) -> CertificateSource {
        CertificateSource::new(&toml::from_str(settings).unwrap(), vec!["atm1".into()])
    }

    fn serves(source: &CertificateSource, name: &str) -> bool {
        source.tls.as_ref().unwrap().https.covers(name)
    }

    #[test]
    fn the_generated_certificate_survives_a_restart_and_a_damaged_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let run = || {
            let mut source = start(&format!("key_state_dir = {:?}", directory.path()));
            assert_eq!((source.update(None), source.save()), (None, Ok(())));
            source.tls.unwrap().https.chain.clone()
        };
        let first = run();
        assert_eq!(run(), first);
        fs::write(directory.path().join(FILE), &first).unwrap();
        assert_ne!(run(), first);
    }

    #[test]
    fn a_renewal_takes_effect_once_both_files_match() {
        let directory = tempfile::tempdir().unwrap();
        let [certificate, key] = ["crt", "key"].map(|name| directory.path().join(name));
        let mut source = start(&format!(
            "key_state_dir = {:?}\nconsole_certificate = {certificate:?}\nconsole_key = {key:?}",
            directory.path()
        ));
        assert!(source.update(None).unwrap().contains("No such file"));
        assert!(serves(&source, "atm1"));
        for (before, name) in [("atm1", "old.example"), ("old.example", "new.example")] {
            let text = Https::generate(&[name.into()], None).unwrap();
            let at = text.find("-----BEGIN PRIVATE").unwrap();
            fs::write(&certificate, &text[..at]).unwrap();
            assert!(source.update(None).is_some() && serves(&source, before));
            fs::write(&key, &text[at..]).unwrap();
            assert!(source.update(None).is_none() && serves(&source, name));
        }
    }
}
