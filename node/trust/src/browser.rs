//! Exports keys in the format that browsers import.

use std::path::Path;

use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::file::{self, Issued, KeyError};

/// Writes a key from [`Authority::issue`](crate::Authority::issue) to a new PKCS #12 file (RFC
/// 7292) with mode 0600. Returns the details of its certificate.
pub fn write_p12(path: &Path, pem: &str, password: &str) -> Result<Issued, KeyError> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes())?;
    let key = PrivateKey::from_der(PrivateKeyDer::from_pem_slice(pem.as_bytes())?.secret_der())?;
    let issued = Issued::parse(&certificate)?;
    let chain = PrivateKeyChain::new(
        issued.serial.as_bytes(),
        key,
        [Certificate::from_der(&certificate)?],
    );
    let name = issued
        .identity
        .as_ref()
        .map_or_else(String::new, ToString::to_string);
    let mut store = KeyStore::new();
    store.add_entry(&name, KeyStoreEntry::PrivateKeyChain(chain));
    file::write(path, &store.writer(password).write()?)?;
    Ok(issued)
}
