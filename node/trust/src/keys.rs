//! Mutual TLS between the hosts and clients of a cluster.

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
use tokio_rustls::rustls::server::{Acceptor, NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, CommonState, Error, ServerConfig,
};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, server};

use crate::authority::{Authority, blocks, each_block, vouches_for};
use crate::file::{self, Issued, KeyError};
use crate::identity::{Identity, Role};
use crate::rotation::Stage;
use crate::token::JOIN_NAME;
use crate::verifier::Verifier;

/// The lifetime of a certificate that a host issues to itself. The host renews the certificate when
/// half of this time has passed.
const SELF_ISSUED_LIFETIME: Duration = Duration::from_hours(90 * 24);

/// The ALPN identifier of HTTP/2 (RFC 7301).
pub(crate) const ALPN: &[u8] = b"h2";

/// A process's TLS credentials: its certificate, its private key and the CAs that it trusts.
#[derive(Clone)]
pub struct Keys {
    /// The details of this process's certificate.
    pub own: Issued,
    /// The CA, if this process issued its own certificate and can therefore renew it.
    pub(crate) authority: Option<Arc<Authority>>,
    /// The text that these keys were parsed from. It holds the private key.
    pub(crate) pem: String,
    /// This process's certificate, followed by those of the CAs that it trusts, as PEM.
    certificates: String,
    server: Arc<ServerConfig>,
    /// The TLS server for joining hosts, which have a token but no certificate yet.
    joiners: Arc<ServerConfig>,
    connector: TlsConnector,
}

impl Keys {
    /// Loads keys from a private file. If the file holds the cluster's CA, issues a new certificate
    /// for `role` and `name`. If it holds several issued keys, takes the one for `role`.
    pub fn read(path: &Path, role: Role, name: &str) -> Result<Self, KeyError> {
        Self::read_opened(std::fs::File::open(path), path, role, name)
    }

    /// Like [`Keys::read`], but takes the result of opening `path`, so that another process can
    /// open the file.
    pub fn read_opened(
        opened: io::Result<std::fs::File>,
        path: &Path,
        role: Role,
        name: &str,
    ) -> Result<Self, KeyError> {
        let text = file::read_opened(opened, path)?;
        let first = CertificateDer::from_pem_slice(text.as_bytes())?;
        if Issued::parse(&first)?.identity.is_some() {
            let keys = file::split_keys(&text);
            let own = keys.iter().find(|(owner, _)| owner.role == role);
            return Self::from_pem(own.map_or(text.as_str(), |(_, key)| key));
        }
        let authority = Authority::from_pem(&text)?;
        let keys =
            Self::from_pem(&authority.issue(&Identity::new(role, name)?, SELF_ISSUED_LIFETIME)?)?;
        Ok(Self {
            authority: Some(Arc::new(authority)),
            ..keys
        })
    }

    /// Parses PEM text that holds a certificate, any intermediate certificates, the private key and
    /// the CA certificates.
    pub fn from_pem(text: &str) -> Result<Self, KeyError> {
        let certificates = file::chain(text)?;
        let own = Issued::parse(&certificates[0])?;
        if own.identity.is_none() {
            return Err(KeyError::Kind(
                "this is the certificate authority: issue a certificate with it first",
            ));
        }
        let roots = file::roots(text, 1..)?;
        if roots.is_empty() {
            return Err(KeyError::Missing("certificate of an authority"));
        }
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())?;
        let verifier = Arc::new(Verifier::new(roots)?);
        verifier
            .verify_own(&certificates[0])
            .map_err(KeyError::Unverifiable)?;
        let serve = |clients: Arc<dyn ClientCertVerifier>| {
            server_config(clients, certificates.clone(), key.clone_key(), ALPN)
        };
        let joiners = serve(WebPkiClientVerifier::no_client_auth())?;
        let server = serve(Arc::<Verifier>::clone(&verifier))?;
        let provider = Arc::new(ring::default_provider());
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_auth_cert(certificates, key)?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        client.resumption = Resumption::disabled();
        Ok(Self {
            own,
            authority: None,
            pem: text.to_owned(),
            certificates: blocks(text, "CERTIFICATE"),
            server,
            joiners,
            connector: Arc::new(client).into(),
        })
    }

    /// Returns this process's certificate in DER form.
    pub fn certificate(&self) -> Vec<u8> {
        let first = CertificateDer::from_pem_slice(self.certificates.as_bytes());
        first.map(|it| it.to_vec()).unwrap_or_default()
    }

    /// Returns the cluster's CA, if these keys were loaded from it.
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_deref()
    }

    /// Returns a copy of these keys with the certificates in `saved`, the output of
    /// [`Authority::extend`]. Returns `None` unless the first one is newer and has the same key and
    /// owner. It may come from a CA that these keys do not trust, so see [`Keys::renewed`].
    pub fn extended(&self, saved: &str) -> Option<Self> {
        let saved = each_block(saved, "CERTIFICATE");
        let (leaf, offered) = saved.split_first()?;
        let authorities = Some(offered.concat()).filter(|it| vouches_for(leaf, it));
        let authorities = authorities.unwrap_or_else(|| self.authorities().concat());
        let key = blocks(&self.pem, "PRIVATE KEY");
        let keys = Self::from_pem(&format!("{leaf}{authorities}{key}")).ok()?;
        let (old, new) = (&self.own, &keys.own);
        let is_same = new.identity == old.identity && new.serial == old.serial;
        let is_newer = (keys.stage(), new.not_after) > (self.stage(), old.not_after);
        (is_same && is_newer && self.authority.is_none()).then_some(keys)
    }

    /// Like [`Keys::extended`], but for text from the network: a trusted CA must have issued it.
    pub fn renewed(&self, renewal: &str) -> Option<Self> {
        accepts(&self.certificates, renewal).ok()?;
        self.extended(renewal)
    }

    pub fn stage(&self) -> Stage {
        Stage::of_authorities(&self.authorities().concat())
    }

    /// Returns true if these keys trust every CA that `other` trusts.
    pub fn trusts_all_of(&self, other: &Self) -> bool {
        let own = self.authorities();
        other.authorities().iter().all(|it| own.contains(it))
    }

    /// Returns the certificates of the trusted CAs, as PEM.
    fn authorities(&self) -> Vec<String> {
        let all = each_block(&self.certificates, "CERTIFICATE");
        all.into_iter().skip(1).collect()
    }

    /// Returns this process's certificate and those of the CAs that it trusts, as PEM. The text
    /// holds no secret.
    pub fn certificates(&self) -> &str {
        &self.certificates
    }

    /// Returns true if these keys and those with the given [`certificates`](Self::certificates)
    /// accept each other, regardless of their validity periods.
    pub fn is_compatible_with(&self, certificates: &str) -> bool {
        accepts(&self.certificates, certificates).is_ok()
            && accepts(certificates, &self.certificates).is_ok()
    }

    /// Performs the client handshake with an ATM. Returns the ATM's certificate details and the
    /// encrypted stream.
    ///
    /// # Errors
    ///
    /// Fails if the peer is not an ATM of this cluster, or rejects this process's certificate.
    pub async fn connect<S>(&self, stream: S) -> io::Result<(Issued, TlsStream<S>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        // The verifier ignores the server name, and an IP address is not sent as SNI.
        let any_name = ServerName::from(IpAddr::from([0, 0, 0, 0]));
        let stream = self
            .connector
            .connect(any_name, stream)
            .await
            .map_err(explain)?;
        Ok((certificate(stream.get_ref().1)?, stream))
    }

    /// Performs the server handshake and returns the client's certificate details, or `None` for a
    /// client that wants to join. The caller must check the validity period.
    ///
    /// # Errors
    ///
    /// Fails if any other client has no certificate from this cluster's CA.
    pub async fn accept<S>(&self, stream: S) -> io::Result<(Option<Issued>, server::TlsStream<S>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        if start.client_hello().server_name() == Some(JOIN_NAME) {
            let stream = start.into_stream(Arc::clone(&self.joiners)).await?;
            return Ok((None, stream));
        }
        let accepted = start.into_stream(Arc::clone(&self.server));
        let stream = accepted.await.map_err(explain)?;
        Ok((Some(certificate(stream.get_ref().1)?), stream))
    }

    /// Returns true if this process can renew its certificate and the certificate is past half of
    /// its lifetime.
    pub fn is_renewal_due(&self, now: SystemTime) -> bool {
        if self.authority.is_none() {
            return false;
        }
        let left = self.own.not_after.duration_since(now).unwrap_or_default();
        let whole = self.own.not_after.duration_since(self.own.not_before);
        // Also renew a certificate that is not valid yet: the clock may have been ahead when it was
        // issued.
        left < whole.unwrap_or_default() / 2 || now < self.own.not_before
    }
}

/// Configures a TLS 1.3 server. It resumes no sessions, so that every connection is checked for
/// revocation, and against the current CAs.
pub(crate) fn server_config(
    clients: Arc<dyn ClientCertVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    alpn: &[u8],
) -> Result<Arc<ServerConfig>, Error> {
    let mut server = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)?;
    server.alpn_protocols = vec![alpn.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok(Arc::new(server))
}

/// Verifies the first certificate of `shown` with the CAs of `own`. Both are PEM text.
fn accepts(own: &str, shown: &str) -> Result<(), KeyError> {
    let verifier = Verifier::new(file::roots(own, 1..)?)?;
    Ok(verifier.verify_own(&CertificateDer::from_pem_slice(shown.as_bytes())?)?)
}

/// Returns the details of the peer's certificate.
pub(crate) fn certificate(connection: &CommonState) -> io::Result<Issued> {
    let shown = connection.peer_certificates().unwrap_or_default().first();
    Issued::parse(shown.ok_or(io::ErrorKind::InvalidData)?).map_err(io::Error::other)
}

/// Replaces the most common handshake error, a CA mismatch, with a message that an operator can act
/// on.
fn explain(error: io::Error) -> io::Error {
    use AlertDescription::{DecryptError, UnknownCA};
    use CertificateError::{BadSignature, UnknownIssuer};
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(
            Error::InvalidCertificate(BadSignature | UnknownIssuer)
            | Error::AlertReceived(DecryptError | UnknownCA),
        ) => io::Error::other(
            "the two ends have certificates of different authorities: compare them with `atmctl pki show`",
        ),
        Some(_) | None => error,
    }
}

impl fmt::Debug for Keys {
    /// Omits the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys")
            .field("own", &self.own)
            .finish_non_exhaustive()
    }
}
