//! Files with keys: PEM text that nobody else may read.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{self, pki_types};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::identity::{BadIdentity, Identity, SCHEME};

/// More than any chain of certificates has.
const BYTES_MAX: u64 = 256 * 1024;

/// Operators are warned this long before a key expires, or for the last third of a shorter life.
const WARNING: Duration = Duration::from_hours(30 * 24);

/// Why keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file itself.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// Others can read it.
    #[error("others can read {file}: chmod 600 {file}", file = .0.display())]
    Open(PathBuf),
    /// It has no such part.
    #[error("it has no {0}")]
    Lacks(&'static str),
    /// Not what it should be.
    #[error("it has no certificate or no unencrypted private key as PEM text")]
    Pem(#[from] pki_types::pem::Error),
    /// A certificate that makes no sense.
    #[error("a certificate in it cannot be read: {0}")]
    Certificate(String),
    /// It does not say whose it is.
    #[error("its certificate is not one of a cluster: {0}")]
    Identity(#[from] BadIdentity),
    /// Keys that cannot be made or do not fit together.
    #[error("{0}")]
    Issue(#[from] rcgen::Error),
    /// The same, for a browser.
    #[error("{0}")]
    Browser(#[from] p12_keystore::error::Error),
    /// The same, for TLS.
    #[error("{0}")]
    Tls(#[from] rustls::Error),
    /// No other host would accept it.
    #[error("others would refuse its certificate: {0}")]
    Useless(#[source] rustls::Error),
    /// It does what an authority does, and is none; or the other way round.
    #[error("{0}")]
    Kind(&'static str),
}

impl KeyError {
    /// The error with the name of the file that it is about.
    #[must_use]
    pub fn in_file(&self, path: &Path) -> String {
        if matches!(self, Self::File { .. } | Self::Open(_)) {
            self.to_string()
        } else {
            format!("{}: {self}", path.display())
        }
    }
}

/// Reads a file that only its owner can read.
pub(crate) fn read(path: &Path) -> Result<String, KeyError> {
    let about = path.metadata().map_err(|source| KeyError::File {
        path: path.to_owned(),
        source,
    })?;
    if about.mode() & 0o077 != 0 {
        return Err(KeyError::Open(path.to_owned()));
    }
    read_any(path)
}

/// Reads a file that may be for everybody.
pub(crate) fn read_any(path: &Path) -> Result<String, KeyError> {
    let failed = |source| KeyError::File {
        path: path.to_owned(),
        source,
    };
    let file = File::open(path).map_err(failed)?;
    let mut text = String::new();
    let mut file = file.take(BYTES_MAX);
    file.read_to_string(&mut text).map_err(failed)?;
    Ok(text)
}

/// Makes a file that only its owner can read. One that exists is not changed.
pub(crate) fn write(path: &Path, text: &(impl AsRef<[u8]> + ?Sized)) -> Result<(), KeyError> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let written = options.open(path).and_then(|mut file| {
        let written = file.write_all(text.as_ref());
        // Half a key would stand in the way of the next attempt.
        let written = written.and_then(|()| file.sync_all());
        written.inspect_err(|_| drop(fs::remove_file(path)))
    });
    written.map_err(|source| KeyError::File {
        path: path.to_owned(),
        source,
    })
}

/// Replaces a file that only its owner can read. A reader finds the old text or the new one.
pub(crate) fn replace(path: &Path, text: &str) -> Result<(), KeyError> {
    let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let new = path.with_added_extension(std::process::id().to_string());
    write(&new, text)?;
    let owner = path.metadata().map(|old| (old.uid(), old.gid()));
    let owned = owner.and_then(|(user, group)| chown(&new, Some(user), Some(group)));
    let replaced = owned.and_then(|()| fs::rename(&new, path));
    replaced.map_err(|source| {
        drop(fs::remove_file(&new));
        let path = path.to_owned();
        KeyError::File { path, source }
    })
}

/// Returns a serial number as [`Issued`] has it, from any usual spelling: with colons, leading
/// zeros or capitals. Returns `None` unless it has 1 to 20 bytes (RFC 5280, section 4.1.2.2).
pub fn parse_serial(text: &str) -> Option<String> {
    let digits = text.replace(':', "").to_ascii_lowercase();
    let digits = digits.trim_start_matches('0');
    let is_hexadecimal = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    (is_hexadecimal && (1..=40).contains(&digits.len())).then(|| digits.to_owned())
}

/// What a certificate says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// Whose it is; `None`: an authority's.
    pub identity: Option<Identity>,
    /// Its number, in hexadecimal.
    pub serial: String,
    /// From when on it is valid.
    pub not_before: SystemTime,
    /// Until when.
    pub not_after: SystemTime,
}

impl Issued {
    /// Of every certificate in a file.
    pub fn all_in(path: &Path) -> Result<Vec<Self>, KeyError> {
        let text = read_any(path)?;
        let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
        let issued: Result<Vec<_>, KeyError> = certificates
            .map(|certificate| Self::of(&certificate?))
            .collect();
        let issued = issued?;
        if issued.is_empty() {
            return Err(KeyError::Lacks("certificate"));
        }
        Ok(issued)
    }

    /// Says why the certificate is not valid at `now`, in words that follow "the key".
    pub fn invalid_at(&self, now: SystemTime) -> Option<String> {
        let [from, until] = [self.not_before, self.not_after].map(format_rfc3339_seconds);
        if now < self.not_before {
            return Some(format!("is not valid before {from}: check the clocks"));
        }
        (now > self.not_after).then(|| format!("expired at {until}: run `atmctl pki renew`"))
    }

    /// Like [`invalid_at`](Self::invalid_at), and also warns of an end that is near.
    pub fn warning_at(&self, now: SystemTime) -> Option<String> {
        let life = self.not_after.duration_since(self.not_before);
        let is_near = now + (life.unwrap_or_default() / 3).min(WARNING) > self.not_after;
        let until = format_rfc3339_seconds(self.not_after);
        let near = is_near.then(|| format!("expires at {until}: run `atmctl pki renew`"));
        self.invalid_at(now).or(near)
    }

    /// Of a certificate that nobody has verified yet.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, KeyError> {
        let parsed = X509Certificate::from_der(certificate);
        let (_, parsed) = parsed.map_err(|error| KeyError::Certificate(error.to_string()))?;
        let names = parsed
            .subject_alternative_name()
            .map_err(|error| KeyError::Certificate(error.to_string()))?;
        let names = names.map_or(&[][..], |names| &names.value.general_names);
        let mut uris = names.iter().filter_map(|name| {
            let GeneralName::URI(uri) = name else {
                return None;
            };
            uri.starts_with(SCHEME).then_some(*uri)
        });
        let identity = match uris.next() {
            _ if parsed.is_ca() => None,
            Some(uri) => Some(Identity::of_uri(uri)?),
            None => return Err(KeyError::Lacks("URI name like atm://ROLE/NAME")),
        };
        let time = |time: x509_parser::time::ASN1Time| {
            let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
            SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
        };
        let serial = parse_serial(&parsed.raw_serial_as_string());
        Ok(Self {
            identity,
            serial: serial.ok_or(KeyError::Lacks("serial number of 1 to 20 bytes"))?,
            not_before: time(parsed.validity().not_before),
            not_after: time(parsed.validity().not_after),
        })
    }
}
