//! TLS client sessions, with or without certificate verification.
//!
//! Sessions are never resumed. Each check should test the full handshake, and several servers may
//! share one name.

use std::sync::{Arc, LazyLock};

use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::built_in::Target;
use crate::connection::CheckStream;
use crate::failure::Cause;
use crate::options::{BadOption, Options};
use crate::text::plain;

/// Validates and parses a TLS server name.
pub(crate) fn server_name(name: &str) -> Result<ServerName<'static>, BadOption> {
    ServerName::try_from(name.to_owned()).map_err(|_| BadOption::ServerName(name.to_owned()))
}

/// Performs the client side of the TLS handshake.
pub(crate) async fn client(
    stream: Box<dyn CheckStream>,
    target: &Target,
    options: &Options,
) -> Result<Box<dyn CheckStream>, Cause> {
    // Loading the system's roots takes milliseconds, and hundreds of checks may run per second.
    static VERIFYING: LazyLock<Result<Arc<ClientConfig>, String>> =
        LazyLock::new(|| client_config(true));
    static TRUSTING: LazyLock<Result<Arc<ClientConfig>, String>> =
        LazyLock::new(|| client_config(false));
    let name = match &options.server_name {
        Some(name) => server_name(name).map_err(|error| Cause::Local(error.to_string()))?,
        None => ServerName::from(target.address),
    };
    let config = if options.verify {
        &*VERIFYING
    } else {
        &*TRUSTING
    };
    let config = config.clone().map_err(Cause::Local)?;
    let handshake = TlsConnector::from(config).connect(name, stream).await;
    match handshake {
        Ok(session) => Ok(Box::new(session)),
        // TLS errors arrive wrapped in an `io::Error`. An error without an inner one comes from the
        // socket.
        Err(error) if error.get_ref().is_some() => Err(Cause::Tls(plain(&error.to_string()))),
        Err(error) => Err(Cause::Io(error)),
    }
}

fn client_config(verify: bool) -> Result<Arc<ClientConfig>, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match verify {
        true => builder.with_root_certificates(system_roots()?),
        false => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate)),
    };
    let mut config = builder.with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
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
            "this host has no roots to check certificates against{why}: install ca-certificates, or leave --verify out"
        ));
    }
    Ok(roots)
}

/// Accepts any certificate and any signature, so that a check does not depend on the certificate's
/// age, encoding or owner.
#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    /// Offers every signature scheme, because a server aborts the handshake if no scheme matches
    /// its key.
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![
            SignatureScheme::ECDSA_NISTP256_SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384,
            SignatureScheme::ECDSA_NISTP521_SHA512,
            SignatureScheme::ED25519,
            SignatureScheme::ED448,
            SignatureScheme::RSA_PSS_SHA256,
            SignatureScheme::RSA_PSS_SHA384,
            SignatureScheme::RSA_PSS_SHA512,
            SignatureScheme::RSA_PKCS1_SHA256,
            SignatureScheme::RSA_PKCS1_SHA384,
            SignatureScheme::RSA_PKCS1_SHA512,
            SignatureScheme::ECDSA_SHA1_Legacy,
            SignatureScheme::RSA_PKCS1_SHA1,
        ]
    }
}
