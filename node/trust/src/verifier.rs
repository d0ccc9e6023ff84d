//! Verifies that a certificate belongs to this cluster.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{self, CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use tracing::warn;

use crate::file::Issued;
use crate::identity::{Identity, Role};
use crate::token::pin;

/// Implements the methods of a verifier that check the handshake's signature, with `self.provider`.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            crypto::verify_tls12_signature(message, certificate, signed, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            crypto::verify_tls13_signature(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            let algorithms = &self.provider.signature_verification_algorithms;
            algorithms.supported_schemes()
        }
    };
}

/// Accepts certificates issued by the cluster's CA. On outgoing connections the peer must be an
/// ATM. Its name is not checked, because all ATMs are equally trusted.
#[derive(Debug)]
pub(crate) struct Verifier {
    clients: Arc<dyn ClientCertVerifier>,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    pub(crate) fn new(roots: RootCertStore) -> Result<Self, Error> {
        let (roots, provider) = (Arc::new(roots), Arc::new(ring::default_provider()));
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let clients = clients
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        Ok(Self {
            clients,
            roots,
            provider,
        })
    }

    /// Verifies this process's own certificate in the same way that its peers will.
    pub(crate) fn verify_own(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let now = UnixTime::now();
        self.verify_client_cert(certificate, &[], now)?;
        if owner(certificate)?.0.role == Role::Peer {
            let any_name = ServerName::from(std::net::Ipv4Addr::UNSPECIFIED);
            self.verify_server_cert(certificate, &[], &any_name, &[], now)?;
        }
        Ok(())
    }
}

/// Runs `verify`, but tolerates a certificate outside its validity period. For an ATM this only
/// logs a warning, because a wrong clock must not break consensus. Other clients are rejected
/// later, on each request, with an explanation.
fn verify_ignoring_dates<T>(
    (who, issued): &(Identity, Issued),
    now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<T, Error>,
) -> Result<T, Error> {
    let verified = verify(now);
    let then = match &verified {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            *not_after
        }
        Err(Error::InvalidCertificate(CertificateError::NotValidYetContext {
            not_before, ..
        })) => *not_before,
        Ok(_) | Err(_) => return verified,
    };
    // If the leaf certificate is within its validity period, the error concerns an intermediate CA.
    // No later check covers intermediates, so fail now.
    let at = |time: UnixTime| SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs());
    if who.role != Role::Peer && issued.invalid_at(at(now)).is_none() {
        return verified;
    }
    let verified = verify(then)?;
    if who.role == Role::Peer {
        warn!(%who, "certificate expired or not yet valid: check the clocks, or issue a new one");
    }
    Ok(verified)
}

/// Returns the identity that a certificate claims, without verifying it.
fn owner(certificate: &CertificateDer<'_>) -> Result<(Identity, Issued), Error> {
    let issued = Issued::parse(certificate).map_err(|error| Error::General(error.to_string()))?;
    let identity = issued.identity.clone();
    Ok((
        identity.ok_or(CertificateError::ApplicationVerificationFailure)?,
        issued,
    ))
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        verify_ignoring_dates(&owner(certificate)?, now, |now| {
            self.clients
                .verify_client_cert(certificate, intermediates, now)
        })
    }

    signature_methods!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let who = owner(certificate)?;
        if who.0.role != Role::Peer {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_ignoring_dates(&who, now, |now| {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                algorithms,
            )
        })?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

/// Finds the pinned CA in the chain that the peer sends, and verifies the peer with that CA alone.
#[derive(Debug)]
pub(crate) struct PinnedVerifier {
    pub(crate) pin: String,
    pub(crate) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = chain.iter().find(|shown| pin(shown) == self.pin);
        let mut roots = RootCertStore::empty();
        roots.add(authority.ok_or(CertificateError::UnknownIssuer)?.clone())?;
        Verifier::new(roots)?.verify_server_cert(certificate, &[], name, ocsp, now)
    }

    signature_methods!();
}
