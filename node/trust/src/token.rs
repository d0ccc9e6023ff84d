//! Join tokens, and the TLS handshake of a host that has nothing but a token (ADR-0038).

use std::fmt::{self, Write as _};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use ring::hmac;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, crypto};

use crate::file::{self, Issued};
use crate::identity::Role;
use crate::keys::ALPN;
use crate::verifier::PinnedVerifier;

/// The server name with which a client announces that it has no certificate yet. The domain is
/// reserved (RFC 2606, section 2).
pub(crate) const JOIN_NAME: &str = "join.atm.invalid";

const PREFIX: &str = "ATM1";

/// The length of the secret and of the pin. Both are SHA-256 values cut to 128 bits.
const PART_BYTES: usize = 16;

const ID_DIGITS: usize = 8;

/// A token of the form `ATM1-ROLE-ID-SECRET-PIN`. The secret is a MAC of the role and the ID under
/// the CA's key, and the pin is a hash of the CA's certificate.
#[derive(Clone)]
pub struct Token {
    role: String,
    id: String,
    secret: String,
    pin: String,
}

/// An error from parsing a token. It omits the input, which may contain most of a real token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not a whole token: copy it as `atmctl token create` prints it, from {PREFIX}- on")]
pub struct BadToken;

impl Token {
    /// Creates the token for a CA's private key and certificate, both in DER form.
    pub(crate) fn new(role: &str, id: &str, key: &[u8], certificate: &[u8]) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        let mac = hmac::sign(&key, format!("{PREFIX}-{role}-{id}").as_bytes());
        Self {
            role: role.to_owned(),
            id: id.to_owned(),
            secret: shorten(mac.as_ref()),
            pin: pin(certificate),
        }
    }

    /// Returns the role that the token claims to grant.
    pub fn role(&self) -> &str {
        &self.role
    }

    /// Returns the public part, by which the token is listed and revoked.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the whole token, including its secret.
    pub fn reveal(&self) -> String {
        let (role, id) = (&self.role, &self.id);
        format!("{PREFIX}-{role}-{id}-{}-{}", self.secret, self.pin)
    }

    /// Returns true if the key file at `path` is one that a host gets with a token of this role and
    /// this cluster. After a rotation, only the files `saved` in the key state may have the CA.
    /// Nothing is verified, since the files are the host's own.
    pub fn fits(&self, path: &Path, saved: &[PathBuf]) -> bool {
        let Ok(mut text) = file::read_any(path) else {
            return false;
        };
        text.extend(saved.iter().flat_map(|path| file::read_any(path)));
        let certificates =
            Vec::from_iter(CertificateDer::pem_slice_iter(text.as_bytes()).flatten());
        let first = certificates.first().and_then(|it| Issued::parse(it).ok());
        let role = match first.and_then(|it| it.identity).map(|who| who.role) {
            None => "atm",
            Some(Role::Peer) => "witness",
            Some(_) => "server",
        };
        role == self.role && certificates.iter().any(|it| pin(it) == self.pin)
    }

    /// Compares two tokens by their digests, so that timing does not leak the secret.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|token| digest(&SHA256, token.reveal().as_bytes()));
        own.as_ref() == other.as_ref()
    }

    /// Performs the client handshake without a certificate. Sends nothing of the token.
    ///
    /// # Errors
    ///
    /// Fails with [`io::ErrorKind::InvalidData`] unless the peer is an ATM of the pinned CA.
    pub async fn connect<S>(&self, stream: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let provider = Arc::new(crypto::ring::default_provider());
        let verifier = PinnedVerifier {
            pin: self.pin.clone(),
            provider: Arc::clone(&provider),
        };
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        client.alpn_protocols = vec![ALPN.to_vec()];
        let name = ServerName::try_from(JOIN_NAME).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(client));
        connector.connect(name, stream).await
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        let parts: Vec<&str> = text.trim().splitn(5, '-').collect();
        let [PREFIX, role, id, secret, pin] = parts[..] else {
            return Err(BadToken);
        };
        let is_hex = |part: &str, digits: usize| {
            let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            part.len() == digits && part.bytes().all(is_digit)
        };
        let is_valid = (1..=16).contains(&role.len())
            && role.bytes().all(|byte| byte.is_ascii_lowercase())
            && is_hex(id, ID_DIGITS)
            && is_hex(secret, 2 * PART_BYTES)
            && is_hex(pin, 2 * PART_BYTES);
        let [role, id, secret, pin] = [role, id, secret, pin].map(str::to_owned);
        let token = Self {
            role,
            id,
            secret,
            pin,
        };
        is_valid.then_some(token).ok_or(BadToken)
    }
}

impl fmt::Debug for Token {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{}-{}-...", self.role, self.id)
    }
}

/// The serial number shared by all certificates issued for the same token and address. Because it
/// is shared, the leader can record it, and one revocation covers any number of repeated joins.
#[derive(Clone, Copy, Debug)]
pub struct JoinSerial(pub(crate) u128);

impl JoinSerial {
    pub fn new(token_id: &str, address: IpAddr) -> Self {
        let hash = digest(&SHA256, format!("{token_id} {address}").as_bytes());
        let bytes = hash.as_ref().iter().take(PART_BYTES);
        Self(bytes.fold(0, |number, byte| (number << 8) | u128::from(*byte)))
    }
}

impl fmt::Display for JoinSerial {
    /// Uses the same format as [`Issued::serial`](crate::Issued::serial).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

pub(crate) fn pin(certificate: &[u8]) -> String {
    shorten(digest(&SHA256, certificate).as_ref())
}

fn shorten(hash: &[u8]) -> String {
    let bytes = hash.iter().take(PART_BYTES);
    bytes.fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use tokio_rustls::rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::authority::blocks;
    use crate::{Authority, Identity, Issued, Keys, Role};

    fn key_text(authority: &Authority, role: Role) -> String {
        let who = Identity::new(role, "host").unwrap();
        authority.issue(&who, Duration::from_hours(1)).unwrap()
    }

    async fn is_trusted(token: &Token, key: &str) -> bool {
        let (keys, (near, far)) = (Keys::from_pem(key).unwrap(), tokio::io::duplex(1 << 16));
        let (connected, accepted) = tokio::join!(token.connect(near), keys.accept(far));
        assert!(!accepted.is_ok_and(|(issued, _)| issued.is_some()));
        connected.is_ok()
    }

    #[test]
    fn no_part_of_a_token_can_be_changed() {
        let authority = Authority::create().unwrap();
        let text = authority.token("server", "0123abcd").reveal();
        let is_valid = |text: &str| text.parse().is_ok_and(|it| authority.has_made(&it));
        assert!(is_valid(&format!(" {text}\n")));
        assert!(!is_valid(&text.replace("server", "atm")));
        for at in 0..text.len() {
            let mut changed = text.clone();
            changed.replace_range(at..=at, if &text[at..=at] == "a" { "b" } else { "a" });
            assert!(!is_valid(&changed), "{changed}");
            assert_eq!(text[..at].parse::<Token>().err(), Some(BadToken));
        }
        let token: Token = text.parse().unwrap();
        assert!(!Authority::create().unwrap().has_made(&token));
        assert_eq!(format!("{token:?}"), "ATM1-server-0123abcd-...");
    }

    #[test]
    fn the_recorded_serial_number_is_that_of_the_key_and_of_its_renewals() {
        let authority = Authority::create().unwrap();
        let who = Identity::new(Role::Server, "host").unwrap();
        let mut seen = BTreeSet::new();
        for (id, host) in ["0123abcd", "0123abce"].repeat(32).into_iter().zip(0..) {
            let serial = JoinSerial::new(id, [10, 0, 0, host / 2].into());
            let text = authority.issue_to_joiner(&who, Duration::from_hours(1), serial);
            let keys = Keys::from_pem(&text.unwrap()).unwrap();
            let renewed = authority.extend(&keys.certificate()).unwrap();
            let renewed = CertificateDer::from_pem_slice(renewed.as_bytes()).unwrap();
            assert_eq!(keys.own.serial, serial.to_string());
            assert_eq!(keys.own.serial, Issued::parse(&renewed).unwrap().serial);
            assert!(seen.insert(keys.own.serial));
        }
    }

    #[tokio::test]
    async fn only_an_atm_of_the_pinned_authority_is_trusted() {
        let [own, other] = [(); 2].map(|()| Authority::create().unwrap());
        let token = own.token("atm", "0123abcd");
        let (atm, stranger) = (key_text(&own, Role::Peer), key_text(&other, Role::Peer));
        assert!(is_trusted(&token, &atm).await);
        assert!(!is_trusted(&token, &stranger).await);
        assert!(!is_trusted(&token, &key_text(&own, Role::Server)).await);
        // An ATM's certificates are public, so a man in the middle can append them to its own
        // chain.
        let in_the_middle = stranger + &blocks(&atm, "CERTIFICATE");
        assert!(!is_trusted(&token, &in_the_middle).await);
    }
}
