//! Judges a server's certificate after the handshake.
//!
//! Verifying it during the handshake would hide the date of an expired one. MariaDB would also
//! count each aborted handshake against this host.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use rustix::fs::{Mode, OFlags};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::failure::Cause;
use crate::text::plain;

/// The limit on a file of roots. The bundle of all public ones has about 220 kB.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The certificates that a check trusts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Roots {
    /// Those of this host, or of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    System,
    /// Those of one file.
    Own(Vec<CertificateDer<'static>>),
}

/// An unusable file of roots. It has no details, because the messages of a daemon must not tell
/// which other files its host has.
#[derive(Debug, thiserror::Error)]
#[error("it is not a readable file with certificates in PEM format")]
pub struct BadRoots;

impl Roots {
    /// Reads a file of PEM certificates. This blocks.
    ///
    /// # Errors
    ///
    /// Fails unless `path` is a readable regular file with at least one certificate.
    pub fn read(path: &Path) -> Result<Self, BadRoots> {
        // Opening a FIFO would wait for a writer, and opening a device may have an effect.
        if !path.is_file() {
            return Err(BadRoots);
        }
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let file = rustix::fs::open(path, flags, Mode::empty()).map_err(|_| BadRoots)?;
        let mut text = Vec::new();
        let read = File::from(file).take(FILE_BYTES_MAX).read_to_end(&mut text);
        read.map_err(|_| BadRoots)?;
        let found = Vec::from_iter(CertificateDer::pem_slice_iter(&text).map_while(Result::ok));
        match found.is_empty() {
            true => Err(BadRoots),
            false => Ok(Self::Own(found)),
        }
    }

    /// Verifies the certificates that a server has sent, of which its own is the first.
    pub(crate) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
    ) -> Result<(), Cause> {
        // Loading the system's roots takes milliseconds, and hundreds of checks may run per second.
        static SYSTEM: LazyLock<Result<RootCertStore, String>> = LazyLock::new(system_roots);
        let verified = match self {
            Self::System => {
                let roots = SYSTEM.as_ref().map_err(|why| Cause::Local(why.clone()))?;
                verify_chain(chain, Some(roots), name)
            }
            // A self-signed certificate usually claims to be an authority, which webpki refuses.
            Self::Own(roots) if chain.first().is_some_and(|own| roots.contains(own)) => {
                verify_chain(chain, None, name)
            }
            Self::Own(roots) => {
                let mut store = RootCertStore::empty();
                store.add_parsable_certificates(roots.iter().cloned());
                verify_chain(chain, Some(&store), name)
            }
        };
        verified.map_err(|error| Cause::Tls(plain(&without_time(error).to_string())))
    }
}

/// Returns the time at which a certificate expires, if it can be parsed.
pub(crate) fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let seconds = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}

/// Without `roots`, the server's own certificate is trusted, and only its expiry and name count.
fn verify_chain(
    chain: &[CertificateDer<'_>],
    roots: Option<&RootCertStore>,
    name: &ServerName<'_>,
) -> Result<(), Error> {
    let (own, others) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let parsed = ParsedCertificate::try_from(own)?;
    if let Some(roots) = roots {
        let known = ring::default_provider().signature_verification_algorithms;
        let now = UnixTime::now();
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, others, now, known.all)?;
    } else if expiry(own).is_none_or(|at| at < SystemTime::now()) {
        return Err(CertificateError::Expired.into());
    }
    verify_server_name(&parsed, name)
}

/// Removes the present time from an error, so that its text is the same for each check.
fn without_time(error: Error) -> Error {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    if matches!(error, Error::InvalidCertificate(ExpiredContext { .. })) {
        Expired.into()
    } else if matches!(error, Error::InvalidCertificate(NotValidYetContext { .. })) {
        NotValidYet.into()
    } else {
        error
    }
}

fn system_roots() -> Result<RootCertStore, String> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    // Skip unparsable roots. Certificates that depend on them will fail verification.
    let (usable, _damaged) = roots.add_parsable_certificates(found.certs);
    if usable == 0 {
        let why = found.errors.first();
        let why = why.map_or_else(String::new, |error| format!(" ({error})"));
        return Err(format!(
            "this host has no roots to check certificates against{why}: install ca-certificates, or name a file of roots"
        ));
    }
    Ok(roots)
}
