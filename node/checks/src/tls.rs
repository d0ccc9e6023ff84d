//! TLS client sessions. `certificate.rs` judges the certificate afterwards.
//!
//! Sessions are never resumed. Each check should test the full handshake, and several servers may
//! share one name.

use std::sync::{Arc, LazyLock};

use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms, ring};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use crate::built_in::Target;
use crate::connection::CheckStream;
use crate::failure::Cause;
use crate::options::{BadOption, Options};
use crate::text::plain;

/// Validates and parses a TLS server name.
pub(crate) fn server_name(name: &str) -> Result<ServerName<'static>, BadOption> {
    ServerName::try_from(name.to_owned()).map_err(|_| BadOption::ServerName(name.to_owned()))
}

/// Returns the name that the server's certificate should have.
pub(crate) fn name_of(target: &Target, options: &Options) -> Result<ServerName<'static>, Cause> {
    match &options.server_name {
        Some(name) => server_name(name).map_err(|error| Cause::Local(error.to_string())),
        None => Ok(options.known_as.unwrap_or(target.address).into()),
    }
}

/// Performs the client side of the TLS handshake, and offers `protocol` by ALPN (RFC 7301).
pub(crate) async fn client(
    stream: Box<dyn CheckStream>,
    name: ServerName<'static>,
    options: &Options,
    protocol: Option<&[u8]>,
) -> Result<TlsStream<Box<dyn CheckStream>>, Cause> {
    static VERIFYING: LazyLock<Result<Arc<ClientConfig>, String>> =
        LazyLock::new(|| client_config(true));
    static TRUSTING: LazyLock<Result<Arc<ClientConfig>, String>> =
        LazyLock::new(|| client_config(false));
    let config = match options.verify {
        Some(_) => &*VERIFYING,
        None => &*TRUSTING,
    };
    let mut config = config.clone().map_err(Cause::Local)?;
    if let Some(protocol) = protocol {
        Arc::make_mut(&mut config).alpn_protocols = vec![protocol.to_vec()];
    }
    let handshake = TlsConnector::from(config).connect(name, stream).await;
    // TLS errors arrive wrapped in an `io::Error`. An error without an inner one comes from the
    // socket.
    handshake.map_err(|error| match error.get_ref() {
        Some(_) => Cause::Tls(plain(&error.to_string())),
        None => Cause::Io(error),
    })
}

fn client_config(verify: bool) -> Result<Arc<ClientConfig>, String> {
    let provider = ring::default_provider();
    let signatures = verify.then_some(provider.signature_verification_algorithms);
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate { signatures }))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Accepts any certificate, so that a handshake does not depend on its age, encoding or owner.
#[derive(Debug)]
struct AcceptAnyCertificate {
    /// The algorithms by which the server must prove that it has the certificate's key. Without
    /// them, any signature is accepted too.
    signatures: Option<WebPkiSupportedAlgorithms>,
}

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
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match &self.signatures {
            Some(known) => crypto::verify_tls12_signature(message, cert, dss, known),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match &self.signatures {
            Some(known) => crypto::verify_tls13_signature(message, cert, dss, known),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    /// Offers every signature scheme, because a server aborts the handshake if no scheme matches
    /// its key.
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        if let Some(known) = &self.signatures {
            return known.supported_schemes();
        }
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
