//! Reads and writes PEM key files, and parses the certificates in them.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::ops::RangeBounds;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{self, RootCertStore, pki_types};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::authority::BACKDATE;
use crate::identity::{BadIdentity, Identity, SCHEME};

/// The read limit for a key file, far above the size of any real certificate chain.
const BYTES_MAX: u64 = 256 * 1024;

/// How long before a certificate expires to start warning. For a short-lived certificate, warnings
/// cover only the last third of its lifetime.
const WARNING: Duration = Duration::from_hours(30 * 24);

/// An error from loading, creating or using certificates.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file could not be read or written.
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// The file is accessible to its group or to other users.
    #[error("others can read {file}: chmod 600 {file}", file = .0.display())]
    Open(PathBuf),
    /// The file lacks a required item, such as the certificate or the private key.
    #[error("it has no {0}")]
    Missing(&'static str),
    /// The file is not valid PEM.
    #[error("it has no certificate or no unencrypted private key as PEM text")]
    Pem(#[from] pki_types::pem::Error),
    /// A certificate could not be parsed.
    #[error("a certificate in it cannot be read: {0}")]
    Certificate(String),
    /// The certificate does not contain a valid identity.
    #[error("its certificate has no valid cluster identity: {0}")]
    Identity(#[from] BadIdentity),
    /// Generating a key or signing a certificate failed.
    #[error("{0}")]
    Issue(#[from] rcgen::Error),
    /// The TLS library rejected the certificates.
    #[error("{0}")]
    Tls(#[from] rustls::Error),
    /// The certificate would fail verification on other hosts.
    #[error("other hosts would reject its certificate: {0}")]
    Unverifiable(#[source] rustls::Error),
    /// The key is of the wrong kind, such as a CA where a host's certificate is needed.
    #[error("{0}")]
    Kind(&'static str),
}

impl KeyError {
    /// Formats the error so that it names the file `path`.
    #[must_use]
    pub fn in_file(&self, path: &Path) -> String {
        if matches!(self, Self::File { .. } | Self::Open(_)) {
            self.to_string()
        } else {
            format!("{}: {self}", path.display())
        }
    }
}

/// Reads a private file. Fails if the file is accessible to other users.
pub(crate) fn read(path: &Path) -> Result<String, KeyError> {
    read_opened(File::open(path), path)
}

/// Like [`read`], but takes the result of opening the file.
pub(crate) fn read_opened(file: io::Result<File>, path: &Path) -> Result<String, KeyError> {
    let file = file.map_err(failed_on(path))?;
    if file.metadata().map_err(failed_on(path))?.mode() & 0o077 != 0 {
        return Err(KeyError::Open(path.to_owned()));
    }
    io::read_to_string(file.take(BYTES_MAX)).map_err(failed_on(path))
}

/// Reads a file without checking its permissions.
pub(crate) fn read_any(path: &Path) -> Result<String, KeyError> {
    let text = File::open(path).and_then(|file| io::read_to_string(file.take(BYTES_MAX)));
    text.map_err(failed_on(path))
}

fn failed_on(path: &Path) -> impl Fn(io::Error) -> KeyError {
    move |source| KeyError::File {
        path: path.to_owned(),
        source,
    }
}

/// Splits concatenated key files. Returns the owner and the PEM text of each issued certificate.
pub(crate) fn split_keys(text: &str) -> Vec<(Identity, &str)> {
    let certificates = text.match_indices("-----BEGIN CERTIFICATE-----");
    let owned = certificates.filter_map(|(at, _)| {
        let certificate = CertificateDer::from_pem_slice(&text.as_bytes()[at..]).ok()?;
        Some((Issued::parse(&certificate).ok()?.identity?, at))
    });
    let (owners, starts): (Vec<Identity>, Vec<usize>) = owned.unzip();
    // Include any leading text in the first entry, because it may hold that entry's private key.
    let cuts = starts.into_iter().skip(1);
    let cuts: Vec<usize> = [0].into_iter().chain(cuts).chain([text.len()]).collect();
    let keys = cuts.windows(2).map(|cut| &text[cut[0]..cut[1]]);
    owners.into_iter().zip(keys).collect()
}

/// Creates a file with mode 0600. Fails if the file exists.
pub(crate) fn write(path: &Path, text: &(impl AsRef<[u8]> + ?Sized)) -> Result<(), KeyError> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let written = options.open(path).and_then(|mut file| {
        let written = file.write_all(text.as_ref());
        // Remove a partly written file, which would make the next attempt fail.
        let written = written.and_then(|()| file.sync_all());
        written.inspect_err(|_| drop(fs::remove_file(path)))
    });
    written.map_err(failed_on(path))
}

/// Atomically replaces a file. The new file has mode 0600 and keeps the old file's owner.
pub(crate) fn replace(path: &Path, text: &str) -> Result<(), KeyError> {
    let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let replaced = atomic_file::write_with(path, 0o600, |file| {
        let old = path.metadata()?;
        fchown(&*file, Some(old.uid()), Some(old.gid()))?;
        file.write_all(text.as_bytes())
    });
    replaced.map_err(failed_on(path))
}

/// Normalizes a serial number to the form used in [`Issued`]: lower case, without colons or leading
/// zeros. Returns `None` unless it has 1 to 20 bytes (RFC 5280, section 4.1.2.2).
pub fn parse_serial(text: &str) -> Option<String> {
    let digits = text.replace(':', "").to_ascii_lowercase();
    let digits = digits.trim_start_matches('0');
    let is_hexadecimal = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    (is_hexadecimal && (1..=40).contains(&digits.len())).then(|| digits.to_owned())
}

/// The identity, serial number and validity period of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// The certificate's owner, or `None` for a CA certificate.
    pub identity: Option<Identity>,
    /// The serial number in hexadecimal.
    pub serial: String,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl Issued {
    /// Parses every certificate in a file.
    pub fn all_in(path: &Path) -> Result<Vec<Self>, KeyError> {
        let text = read_any(path)?;
        let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
        let issued: Result<Vec<_>, KeyError> = certificates
            .map(|certificate| Self::parse(&certificate?))
            .collect();
        let issued = issued?;
        if issued.is_empty() {
            return Err(KeyError::Missing("certificate"));
        }
        Ok(issued)
    }

    /// Returns the reason that the certificate is invalid at `now`, or `None` if it is valid. The
    /// text completes a sentence that starts with "the certificate".
    pub fn invalid_at(&self, now: SystemTime) -> Option<String> {
        let [from, until] = [self.not_before, self.not_after].map(format_rfc3339_seconds);
        if now < self.not_before {
            return Some(format!("is not valid before {from}: check the clocks"));
        }
        (now > self.not_after).then(|| format!("expired at {until}: run `atmctl pki renew`"))
    }

    /// Like [`invalid_at`](Self::invalid_at), but also warns if the certificate expires soon.
    pub fn warning_at(&self, now: SystemTime) -> Option<String> {
        let life = self.not_after.duration_since(self.not_before);
        let is_near = now + (life.unwrap_or_default() / 3).min(WARNING) > self.not_after;
        let until = format_rfc3339_seconds(self.not_after);
        let near = is_near.then(|| format!("expires at {until}: run `atmctl pki renew`"));
        self.invalid_at(now).or(near)
    }

    /// Returns true if the certificate has less than half of its lifetime left.
    pub fn is_past_half(&self, now: SystemTime) -> bool {
        now + self.lifetime() / 2 > self.not_after
    }

    /// Returns the time from the certificate's creation to its expiry.
    pub(crate) fn lifetime(&self) -> Duration {
        let life = self.not_after.duration_since(self.not_before);
        life.unwrap_or_default().saturating_sub(BACKDATE)
    }

    /// Parses a certificate without verifying it.
    pub fn parse(certificate: &CertificateDer<'_>) -> Result<Self, KeyError> {
        let parsed = parse_x509(certificate)?;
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
            Some(uri) => Some(Identity::from_uri(uri)?),
            None => return Err(KeyError::Missing("URI name like atm://ROLE/NAME")),
        };
        let serial = parse_serial(&parsed.raw_serial_as_string());
        Ok(Self {
            identity,
            serial: serial.ok_or(KeyError::Missing("serial number of 1 to 20 bytes"))?,
            not_before: time(parsed.validity().not_before),
            not_after: time(parsed.validity().not_after),
        })
    }
}

pub(crate) fn parse_x509(der: &[u8]) -> Result<X509Certificate<'_>, KeyError> {
    match X509Certificate::from_der(der) {
        Ok((_, parsed)) => Ok(parsed),
        Err(error) => Err(KeyError::Certificate(error.to_string())),
    }
}

/// Returns the certificates in PEM text. Fails unless there is at least one.
pub(crate) fn chain(text: &str) -> Result<Vec<CertificateDer<'static>>, KeyError> {
    let chain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    if chain.is_empty() {
        return Err(KeyError::Missing("certificate"));
    }
    Ok(chain)
}

/// Returns the certificates at the positions `at` in PEM text, as trusted CAs.
pub(crate) fn roots(text: &str, at: impl RangeBounds<usize>) -> Result<RootCertStore, KeyError> {
    let mut roots = RootCertStore::empty();
    for (position, root) in CertificateDer::pem_slice_iter(text.as_bytes()).enumerate() {
        if at.contains(&position) {
            roots.add(root?)?;
        }
    }
    Ok(roots)
}

pub(crate) fn time(time: x509_parser::time::ASN1Time) -> SystemTime {
    let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}
