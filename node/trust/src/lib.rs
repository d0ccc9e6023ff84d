//! Who everybody is in a cluster with keys.
//!
//! `cluster.key` is the authority of a cluster. Each ATM has it, and issues itself a certificate.
//! Servers and people get one file each, with a certificate, its private key and the authority's
//! certificate. What a certificate lets its owner do is the [`Role`] in it; names of hosts and
//! addresses do not matter.

mod authority;
mod browser;
mod file;
mod identity;
mod keys;
#[cfg(test)]
mod tests;
mod verifier;

pub use authority::Authority;
pub use browser::write_p12;
pub use file::{Issued, KeyError, parse_serial};
pub use identity::{BadIdentity, Identity, Role};
pub use keys::Keys;
