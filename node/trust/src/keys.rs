//! What one process shows to others, and whom it believes.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, CommonState, Error, RootCertStore,
    ServerConfig,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, server};

use crate::authority::Authority;
use crate::file::{self, Issued, KeyError};
use crate::identity::{Identity, Role};
use crate::verifier::Verifier;

/// A host that has the authority issues itself certificates for this long, and a new one after half
/// of it.
const OWN_VALID: Duration = Duration::from_hours(90 * 24);

/// HTTP/2, as RFC 7301 names it.
const ALPN: &[u8] = b"h2";

/// What one process shows to others, and whom it believes.
#[derive(Clone)]
pub struct Keys {
    /// What its certificate says.
    pub own: Issued,
    /// Whether this process has issued it to itself.
    renews: bool,
    /// Its certificate, as DER.
    pub certificate: Vec<u8>,
    acceptor: TlsAcceptor,
    browsers: TlsAcceptor,
    connector: TlsConnector,
}

impl Keys {
    /// Those in a file that only its owner can read. If that is the cluster's authority, `role` and
    /// `name` get a new certificate of it.
    pub fn read(path: &Path, role: Role, name: &str) -> Result<Self, KeyError> {
        let text = file::read(path)?;
        let first = CertificateDer::from_pem_slice(text.as_bytes())?;
        if Issued::of(&first)?.identity.is_some() {
            return Self::of_pem(&text);
        }
        let authority = Authority::of_pem(&text)?;
        let keys = Self::of_pem(&authority.issue(&Identity::new(role, name)?, OWN_VALID)?)?;
        Ok(Self {
            renews: true,
            ..keys
        })
    }

    /// Those in a text: a certificate, perhaps intermediate ones, its private key, and the certificates
    /// of authorities.
    pub fn of_pem(text: &str) -> Result<Self, KeyError> {
        let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
        let certificates = certificates.collect::<Result<Vec<_>, _>>()?;
        let own = certificates.first().ok_or(KeyError::Lacks("certificate"))?;
        let own = Issued::of(own)?;
        if own.identity.is_none() {
            return Err(KeyError::Kind(
                "it is an authority's: issue a certificate with it first",
            ));
        }
        let mut roots = RootCertStore::empty();
        for certificate in &certificates[1..] {
            roots.add(certificate.clone())?;
        }
        if roots.is_empty() {
            return Err(KeyError::Lacks("certificate of an authority"));
        }
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())?;
        let provider = Arc::new(ring::default_provider());
        let verifier = Arc::new(Verifier::new(roots.clone(), &provider)?);
        verifier
            .verify_own(&certificates[0])
            .map_err(KeyError::Useless)?;
        let acceptor = |verifier: Arc<dyn ClientCertVerifier>, protocol: &[u8]| {
            let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(verifier)
                .with_single_cert(certificates.clone(), key.clone_key())?;
            server.alpn_protocols = vec![protocol.to_vec()];
            // Whoever comes again shows the certificate again, so that a revocation counts.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Ok::<_, Error>(TlsAcceptor::from(Arc::new(server)))
        };
        let optional =
            WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
        let optional = optional.allow_unauthenticated().build();
        let browsers = acceptor(
            optional.map_err(|error| Error::General(error.to_string()))?,
            b"http/1.1",
        )?;
        let acceptor = acceptor(Arc::<Verifier>::clone(&verifier), ALPN)?;
        let certificate = certificates[0].to_vec();
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_auth_cert(certificates, key)?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        client.resumption = Resumption::disabled();
        Ok(Self {
            own,
            renews: false,
            certificate,
            acceptor,
            browsers,
            connector: Arc::new(client).into(),
        })
    }

    /// Speaks TLS with an ATM at the other end of `stream`, and returns what its certificate says.
    ///
    /// # Errors
    /// It is no ATM of this cluster, or does not believe that this is one of its hosts.
    pub async fn connect<S>(&self, stream: S) -> io::Result<(Issued, TlsStream<S>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        // An address is not sent, and no name matters.
        let nobody = ServerName::from(IpAddr::from([0, 0, 0, 0]));
        let stream = self
            .connector
            .connect(nobody, stream)
            .await
            .map_err(explain)?;
        Ok((certificate(stream.get_ref().1)?, stream))
    }

    /// Speaks TLS with whoever has connected, and returns what their certificate says. The caller
    /// has to check its dates.
    ///
    /// # Errors
    /// They have no certificate of this cluster.
    pub async fn accept<S>(&self, stream: S) -> io::Result<(Identity, Issued, server::TlsStream<S>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.acceptor.accept(stream).await.map_err(explain)?;
        let issued = certificate(stream.get_ref().1)?;
        let who = issued.identity.clone().ok_or(io::ErrorKind::InvalidData)?;
        Ok((who, issued, stream))
    }

    /// Speaks TLS with a browser, and returns its certificate if it shows one.
    ///
    /// # Errors
    /// Its certificate is not a valid one of this cluster.
    pub async fn accept_browser<S>(
        &self,
        stream: S,
    ) -> io::Result<(Option<Issued>, server::TlsStream<S>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.browsers.accept(stream).await?;
        Ok((certificate(stream.get_ref().1).ok(), stream))
    }

    /// Makes keys whose authority is gone at once, for a host that has none.
    pub fn throwaway() -> Result<Self, KeyError> {
        let who = Identity::new(Role::Peer, "atm")?;
        Self::of_pem(&Authority::create()?.issue(&who, 4 * OWN_VALID)?)
    }

    /// Whether this process can renew its certificate, and more than half of the time has gone.
    pub fn is_due(&self, now: SystemTime) -> bool {
        if !self.renews {
            return false;
        }
        let left = self.own.not_after.duration_since(now).unwrap_or_default();
        let whole = self.own.not_after.duration_since(self.own.not_before);
        // The clock may have been ahead when the certificate was issued.
        left < whole.unwrap_or_default() / 2 || now < self.own.not_before
    }
}

/// Returns the certificate that the other end has shown.
fn certificate(connection: &CommonState) -> io::Result<Issued> {
    let shown = connection.peer_certificates().unwrap_or_default().first();
    Issued::of(shown.ok_or(io::ErrorKind::InvalidData)?).map_err(io::Error::other)
}

/// Puts the commonest failure of a handshake into words that an operator can act on.
fn explain(error: io::Error) -> io::Error {
    use AlertDescription::{DecryptError, UnknownCA};
    use CertificateError::{BadSignature, UnknownIssuer};
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(
            Error::InvalidCertificate(BadSignature | UnknownIssuer)
            | Error::AlertReceived(DecryptError | UnknownCA),
        ) => io::Error::other(
            "the two ends have keys of different authorities: compare them with `atmctl pki show`",
        ),
        Some(_) | None => error,
    }
}

impl fmt::Debug for Keys {
    /// Without the keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys")
            .field("own", &self.own)
            .finish_non_exhaustive()
    }
}
