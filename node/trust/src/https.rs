//! The certificate and the TLS handshake of an ATM's HTTPS port (ADR-0039).

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::rustls::Error;
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::{TlsAcceptor, server};

use crate::authority::{self, blocks};
use crate::file::{self, Issued, KeyError};
use crate::keys::{self, Keys};

/// The lifetime of a generated certificate. Apple's systems refuse more than 825 days.
const LIFETIME: Duration = Duration::from_hours(800 * 24);

/// Expiry warnings start at most this long before a certificate expires.
const EXPIRING_MAX: Duration = Duration::from_hours(14 * 24);

/// A TLS server for browsers and curl. It asks for a client certificate, but does not require one.
pub struct Https {
    /// The server's certificate in DER form.
    pub certificate: CertificateDer<'static>,
    /// The server's certificate, followed by those of its issuers, as PEM.
    pub chain: String,
    not_before: SystemTime,
    not_after: SystemTime,
    acceptor: TlsAcceptor,
}

impl Https {
    /// Parses PEM text that holds a certificate, those of its issuers, and its private key. Clients
    /// may present a certificate from a CA that `keys` trust.
    ///
    /// # Errors
    ///
    /// Fails if the certificate or the key is missing or malformed, or if they do not match.
    pub fn from_pem(text: &str, keys: Option<&Keys>) -> Result<Self, KeyError> {
        let chain = file::chain(text)?;
        let certificate = chain[0].clone();
        let parsed = file::parse_x509(&certificate)?;
        let validity = parsed.validity();
        let [not_before, not_after] = [validity.not_before, validity.not_after].map(file::time);

        let provider = Arc::new(ring::default_provider());
        let clients = match keys {
            Some(keys) => {
                let roots = file::roots(keys.certificates(), 1..)?.into();
                WebPkiClientVerifier::builder_with_provider(roots, provider)
                    .allow_unauthenticated()
                    .build()
                    .map_err(|error| Error::General(error.to_string()))?
            }
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())?;
        let server = keys::server_config(clients, chain, key, b"http/1.1");
        if matches!(server, Err(Error::InconsistentKeys(_))) {
            return Err(KeyError::Kind(
                "the private key does not belong to the first certificate",
            ));
        }
        Ok(Self {
            certificate,
            chain: blocks(text, "CERTIFICATE"),
            not_before,
            not_after,
            acceptor: server?.into(),
        })
    }

    /// Returns the TLS server for an ATM that does not hold the CA key. Such an ATM cannot sign a
    /// new certificate, so it presents the one that was issued to it. Returns `None` if `keys` were
    /// loaded from the CA's file.
    pub fn from_issued(keys: &Keys) -> Option<Result<Self, KeyError>> {
        let is_issued = keys.authority.is_none();
        is_issued.then(|| Self::from_pem(&keys.pem, Some(keys)))
    }

    /// Generates a certificate and its private key for `names`, which are host names or addresses.
    /// The CA of `keys` signs it. Without a CA, it is self-signed.
    pub fn generate(names: &[String], keys: Option<&Keys>) -> Result<String, KeyError> {
        let key = KeyPair::generate()?;
        let mut params = authority::params("console of an ATM", LIFETIME);
        let names: Vec<String> = valid(names).cloned().collect();
        params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let chain = match keys.and_then(|keys| keys.authority.as_ref()) {
            Some(authority) => authority.sign(&params, &key)?,
            None => params.self_signed(&key)?.pem(),
        };
        Ok(chain + &key.serialize_pem())
    }

    /// Returns true if a generated certificate is still valid for `names` and `keys`.
    pub fn is_current(&self, names: &[String], keys: Option<&Keys>, now: SystemTime) -> bool {
        self.warning_at(now).is_none()
            && valid(names).all(|name| self.covers(name))
            && keys.is_none_or(|keys| self.verify_issuer(keys, now).is_ok())
    }

    /// Returns true if the certificate is valid for this host name or address.
    pub fn covers(&self, name: &str) -> bool {
        let parsed = ParsedCertificate::try_from(&self.certificate).ok();
        let both = parsed.zip(ServerName::try_from(name).ok());
        both.is_some_and(|(parsed, name)| verify_server_name(&parsed, &name).is_ok())
    }

    /// Returns a warning if the certificate is invalid at `now`, or expires soon. The text
    /// completes a sentence that starts with "the certificate".
    pub fn warning_at(&self, now: SystemTime) -> Option<String> {
        let [from, until] = [self.not_before, self.not_after].map(format_rfc3339_seconds);
        let life = self.not_after.duration_since(self.not_before);
        // Warn only in the last sixth of the lifetime: ACME clients renew when a third is left.
        let margin = (life.unwrap_or_default() / 6).min(EXPIRING_MAX);
        if now < self.not_before {
            Some(format!("is not valid before {from}: check the clock"))
        } else if now > self.not_after {
            Some(format!("expired at {until}: renew it"))
        } else {
            (now + margin > self.not_after).then(|| format!("expires at {until}: renew it"))
        }
    }

    /// Performs the handshake. Returns the client's certificate if it presents one.
    ///
    /// # Errors
    ///
    /// Fails if the client presents a certificate that is not valid for this cluster.
    pub async fn accept<S>(&self, stream: S) -> io::Result<(Option<Issued>, server::TlsStream<S>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.acceptor.accept(stream).await?;
        Ok((keys::certificate(stream.get_ref().1).ok(), stream))
    }

    fn verify_issuer(&self, keys: &Keys, now: SystemTime) -> Result<(), KeyError> {
        let now = now.duration_since(SystemTime::UNIX_EPOCH);
        Ok(verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(&self.certificate)?,
            &file::roots(keys.certificates(), 1..)?,
            &[],
            UnixTime::since_unix_epoch(now.unwrap_or_default()),
            ring::default_provider()
                .signature_verification_algorithms
                .all,
        )?)
    }
}

/// Filters out names that are not allowed in a certificate. A host name is not always a valid DNS
/// name.
fn valid(names: &[String]) -> impl Iterator<Item = &String> {
    let is_valid = |name: &&String| !name.ends_with('.') && ServerName::try_from(&***name).is_ok();
    names.iter().filter(is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Identity, Role};

    fn keys() -> Keys {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.key");
        Authority::create().unwrap().write(&path).unwrap();
        Keys::read(&path, Role::Peer, "atm1").unwrap()
    }

    #[test]
    fn a_generated_certificate_lasts_until_its_names_its_authority_or_its_time_change() {
        let names = ["atm1", "10.0.0.1", "fd00::1", "no name"].map(String::from);
        let (keys, other, now) = (keys(), keys(), SystemTime::now());
        let text = Https::generate(&names, Some(&keys)).unwrap();
        let https = Https::from_pem(&text, Some(&keys)).unwrap();
        assert!(https.is_current(&names, Some(&keys), now));
        assert!(!https.is_current(&["10.0.0.2".into()], Some(&keys), now));
        assert!(!https.is_current(&names, Some(&other), now));
        assert!(!https.is_current(&names, Some(&keys), now + LIFETIME - EXPIRING_MAX / 2));
        assert!(Keys::from_pem(&text).is_err(), "it must not have a role");
        assert!(!https.chain.contains("PRIVATE"));

        let alone = Https::from_pem(&Https::generate(&names, None).unwrap(), None).unwrap();
        assert!(alone.is_current(&names, None, now));
        assert!(!alone.is_current(&names, Some(&keys), now));
    }

    #[test]
    fn no_key_but_an_atms_can_pose_as_the_https_port() {
        let authority = Authority::create().unwrap();
        for role in Role::ALL {
            let who = Identity::new(role, "atm1.my.org").unwrap();
            let text = authority.issue(&who, LIFETIME).unwrap();
            let keys = Keys::from_pem(&text).unwrap();
            let https = Https::from_pem(&text, None).unwrap();
            let verified = https.verify_issuer(&keys, SystemTime::now());
            assert_eq!(verified.is_ok(), role == Role::Peer, "{role}");
        }
    }

    #[test]
    fn a_key_of_another_certificate_is_refused() {
        let [one, other] = [(); 2].map(|()| Https::generate(&["a".into()], None).unwrap());
        let mixed = blocks(&one, "CERTIFICATE") + &blocks(&other, "PRIVATE KEY");
        let error = Https::from_pem(&mixed, None).err().unwrap();
        assert!(error.to_string().contains("does not belong"), "{error}");
    }
}
