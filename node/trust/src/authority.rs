//! The cluster's certificate authority (CA).

use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use ring::digest::{SHA256, digest};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use x509_parser::extensions::GeneralName;

use crate::file::{self, Issued, KeyError};
use crate::identity::{Identity, Role};
use crate::rotation::{GENERATION, Stage};
use crate::token::{JoinSerial, Token};
use crate::verifier::Verifier;

/// The validity period of a new CA. A CA cannot be renewed, only replaced, so it should outlive the
/// hosts.
const CA_LIFETIME: Duration = Duration::from_hours(20 * 365 * 24);

const NAME: &str = "authority of a cluster of ATMs";

/// The DNS name in every ATM's certificate.
const ATM: &str = "atm";

/// New certificates are backdated by this much to tolerate clock skew.
pub(crate) const BACKDATE: Duration = Duration::from_hours(24);

/// The cluster's certificate authority, which can issue a certificate for any role.
pub struct Authority {
    pub(crate) issuer: Issuer<'static, KeyPair>,
    own: CertificateDer<'static>,
    /// The CA's own certificate, followed by those of any other trusted CAs, as PEM.
    pub(crate) certificates: String,
    /// The CA's private key, followed by the new CA's in the first step of a rotation, as PEM.
    pub(crate) key: String,
}

impl Authority {
    /// Creates a CA that is valid for 20 years.
    pub fn create() -> Result<Self, KeyError> {
        Self::create_named(NAME)
    }

    /// Creates the CA that a cluster has after `generation` rotations.
    pub(crate) fn create_generation(generation: u64) -> Result<Self, KeyError> {
        Self::create_named(&format!("{NAME}{GENERATION}{generation}"))
    }

    fn create_named(name: &str) -> Result<Self, KeyError> {
        let key = KeyPair::generate()?;
        let mut params = params(name, CA_LIFETIME);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let own = params.self_signed(&key)?;
        let pem = key.serialize_pem();
        Ok(Self {
            issuer: Issuer::new(params, key),
            certificates: own.pem(),
            own: own.der().clone(),
            key: pem,
        })
    }

    /// Loads a CA from a file. Fails if the file is accessible to other users.
    pub fn read(path: &Path) -> Result<Self, KeyError> {
        Self::from_pem(&file::read(path)?)
    }

    /// Like [`read`](Self::read), but takes the result of opening `path`.
    pub fn read_opened(opened: io::Result<File>, path: &Path) -> Result<Self, KeyError> {
        Self::from_pem(&file::read_opened(opened, path)?)
    }

    /// Parses a CA from PEM text that holds its private key and certificates. The CA's own
    /// certificate must come first.
    pub fn from_pem(text: &str) -> Result<Self, KeyError> {
        let own = file::chain(text)?.remove(0);
        if Issued::parse(&own)?.identity.is_some() {
            return Err(KeyError::Kind(
                "not a certificate authority: use the file created by `atmctl pki init`",
            ));
        }
        let key = private_key(text)?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(&own, KeyPair::from_pem(&key)?)?,
            own,
            certificates: blocks(text, "CERTIFICATE"),
            key,
        })
    }

    /// Writes the CA to a new file. Fails if the file exists.
    pub fn write(&self, path: &Path) -> Result<(), KeyError> {
        file::write(path, &self.to_pem())
    }

    /// Atomically replaces the CA in a file, and keeps the file's owner. Fails unless the file
    /// holds a CA.
    pub fn replace(&self, path: &Path) -> Result<(), KeyError> {
        Self::read(path)?;
        file::replace(path, &self.to_pem())
    }

    /// Returns the content of the CA's file, including its private key.
    pub fn to_pem(&self) -> String {
        format!("{}{}", self.certificates, self.key)
    }

    /// Returns the join token with this role and ID.
    pub fn token(&self, role: &str, id: &str) -> Token {
        Token::new(role, id, self.issuer.key().serialized_der(), &self.own)
    }

    /// Returns true if this CA issued `token` and the token is unmodified. Does not check for
    /// expiry.
    pub fn has_made(&self, token: &Token) -> bool {
        self.token(token.role(), token.id()).is_same(token)
    }

    /// Adds `other` to the trusted CAs that are included in every key file issued from now on.
    #[must_use]
    pub fn also_trust(mut self, other: &Self) -> Self {
        self.certificates.push_str(&other.certificates);
        self
    }

    /// Issues a certificate for `identity`. Returns PEM text with the certificate, its new private
    /// key and the CA certificates.
    pub fn issue(&self, identity: &Identity, valid: Duration) -> Result<String, KeyError> {
        self.issue_with(&leaf_params(identity, valid)?)
    }

    /// Like [`issue`](Self::issue), but with the given serial number.
    pub fn issue_to_joiner(
        &self,
        identity: &Identity,
        valid: Duration,
        serial: JoinSerial,
    ) -> Result<String, KeyError> {
        let mut params = leaf_params(identity, valid)?;
        params.serial_number = Some(SerialNumber::from_slice(&serial.0.to_be_bytes()));
        self.issue_with(&params)
    }

    fn issue_with(&self, params: &CertificateParams) -> Result<String, KeyError> {
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok([&certificate, &key.serialize_pem(), &self.certificates]
            .map(String::as_str)
            .concat())
    }

    /// Signs a certificate. Returns it as PEM, followed by the CA certificates.
    pub(crate) fn sign(
        &self,
        params: &CertificateParams,
        key: &KeyPair,
    ) -> Result<String, KeyError> {
        Ok(params.signed_by(key, &self.issuer)?.pem() + &self.certificates)
    }

    /// Issues a certificate and writes it to a new file. Fails if the file exists.
    pub fn issue_to(
        &self,
        path: &Path,
        identity: &Identity,
        valid: Duration,
    ) -> Result<(), KeyError> {
        file::write(path, &self.issue(identity, valid)?)
    }

    /// Returns a certificate, as PEM, that differs from `certificate` only in its dates. It is valid
    /// for as long as the old one was. The serial number stays, so one revocation covers both.
    ///
    /// From the first rotation on, the certificates of the trusted CAs follow. The new certificate
    /// has their digest, so that a host can tell that they come from a holder of the CA.
    ///
    /// # Errors
    /// Fails unless this CA issued `certificate`, or the other CA of a rotation did.
    pub fn extend(&self, certificate: &[u8]) -> Result<String, KeyError> {
        let certificate = CertificateDer::from(certificate);
        let issuers = if self.stage().is_rotating() { 2 } else { 1 };
        let verifier = Verifier::new(file::roots(&self.certificates, ..issuers)?)?;
        let verified = verifier.verify_own(&certificate);
        verified.map_err(|_| KeyError::Kind("another authority issued it"))?;
        let old = Issued::parse(&certificate)?;
        let owner = old.identity.as_ref().ok_or(KeyError::Missing("owner"))?;
        let parsed = file::parse_x509(&certificate)?;
        let mut params = leaf_params(owner, old.lifetime())?;
        params.serial_number = Some(SerialNumber::from_slice(parsed.raw_serial()));
        let key = SubjectPublicKeyInfo::from_der(parsed.public_key().raw)?;
        if self.stage() == Stage(0) {
            return Ok(params.signed_by(&key, &self.issuer)?.pem());
        }
        let vouched = SanType::URI(digest_uri(&self.certificates).try_into()?);
        params.subject_alt_names.push(vouched);
        Ok(params.signed_by(&key, &self.issuer)?.pem() + &self.certificates)
    }

    /// Replaces the certificate in a file with a new one for the same owner. Returns the old
    /// certificate, which stays valid until it expires or is revoked.
    ///
    /// # Errors
    /// Fails without changing the file unless a trusted CA issued the old certificate. Without this
    /// check, renewal could turn a self-signed `admin` certificate into a valid one.
    pub fn renew(&self, path: &Path, valid: Duration) -> Result<Issued, KeyError> {
        let text = file::read_any(path)?;
        if file::split_keys(&text).len() > 1 {
            return Err(KeyError::Kind(
                "it holds several certificates: renew each one in a file of its own",
            ));
        }
        let certificate = CertificateDer::from_pem_slice(text.as_bytes())?;
        let old = Issued::parse(&certificate)?;
        let owner = old.identity.as_ref().ok_or(KeyError::Kind(
            "it is an authority, and ATMs renew their certificates themselves",
        ))?;
        let verifier = Verifier::new(file::roots(&self.certificates, ..)?)?;
        let verified = verifier.verify_own(&certificate);
        verified.map_err(|_| KeyError::Kind("another authority issued it: see --authority"))?;
        file::replace(path, &self.issue(owner, valid)?)?;
        Ok(old)
    }
}

/// Returns true if the PEM certificate `leaf` has the digest of the PEM text `authorities`.
pub(crate) fn vouches_for(leaf: &str, authorities: &str) -> bool {
    let find = || {
        let leaf = CertificateDer::from_pem_slice(leaf.as_bytes()).ok()?;
        let parsed = file::parse_x509(&leaf).ok()?;
        let names = &parsed.subject_alternative_name().ok()??.value.general_names;
        Some(names.contains(&GeneralName::URI(&digest_uri(authorities))))
    };
    find().unwrap_or(false)
}

/// Names text by its digest (RFC 6920, section 7).
fn digest_uri(text: &str) -> String {
    let mut uri = "nih:sha-256;".to_owned();
    for byte in digest(&SHA256, text.as_bytes()).as_ref() {
        let _infallible = write!(uri, "{byte:02x}");
    }
    uri
}

fn leaf_params(identity: &Identity, valid: Duration) -> Result<CertificateParams, KeyError> {
    let mut params = params(identity.name(), valid);
    params.subject_alt_names = vec![SanType::URI(identity.uri().try_into()?)];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    // Allow only ATM certificates to authenticate a TLS server. Omitting the DNS name is not
    // enough: curl then falls back to the common name, which a joining server can choose freely.
    if identity.role == Role::Peer {
        let usages = &mut params.extended_key_usages;
        usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        // TLS libraries require a server certificate to have a DNS name.
        params
            .subject_alt_names
            .push(SanType::DnsName(ATM.try_into()?));
    }
    Ok(params)
}

pub(crate) fn params(name: &str, valid: Duration) -> CertificateParams {
    let now = SystemTime::now();
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    // A common name has at most 64 characters (RFC 5280, appendix A.1).
    let name = name.get(..64).unwrap_or(name);
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + valid).into();
    params
}

/// Extracts the private key from PEM text.
fn private_key(text: &str) -> Result<String, KeyError> {
    let key = blocks(text, "PRIVATE KEY");
    if key.is_empty() {
        return Err(KeyError::Missing("private key"));
    }
    Ok(key)
}

/// Like [`blocks`], but returns each block separately.
pub(crate) fn each_block(text: &str, label: &str) -> Vec<String> {
    let end = format!("-----END {label}-----");
    let all = text.split_inclusive(&end).map(|part| blocks(part, label));
    all.filter(|block| !block.is_empty()).collect()
}

/// Extracts the PEM blocks that have the given label.
pub(crate) fn blocks(text: &str, label: &str) -> String {
    let (begin, end) = (
        format!("-----BEGIN {label}-----"),
        format!("-----END {label}-----"),
    );
    let mut inside = false;
    let lines = text.lines().filter(|line| {
        inside |= line.trim() == begin;
        let taken = inside;
        inside &= line.trim() != end;
        taken
    });
    lines.map(|line| format!("{line}\n")).collect()
}
