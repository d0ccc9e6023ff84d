//! Certificates and mutual TLS for a cluster.
//!
//! `cluster.key` holds the cluster's certificate authority (CA). Every ATM has a copy and issues
//! its own certificate. Each server and each user gets one file with a certificate, its private key
//! and the CA certificate. Permissions depend on the [`Role`] in the certificate, not on host names
//! or addresses.

mod authority;
mod file;
mod https;
mod identity;
mod keys;
mod rotation;
#[cfg(test)]
mod tests;
mod token;
mod verifier;

pub use authority::Authority;
pub use file::{Issued, KeyError, parse_serial};
pub use https::Https;
pub use identity::{BadIdentity, Identity, Role};
pub use keys::Keys;
pub use rotation::Stage;
pub use token::{BadToken, JoinSerial, Token};
