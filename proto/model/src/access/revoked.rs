//! Certificates that were revoked with `atmctl pki revoke`.

use crate::access::Access;
use crate::events::{EventKind, Events};
use crate::response::{Refusal, Response};

/// Maximum number of revoked certificates that have not expired yet. A cluster that needs more
/// should replace its certificate authority.
pub const REVOKED_MAX: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevokedKey {
    /// A human-readable description of the certificate's holder.
    pub holder: String,
    /// The certificate's expiry time, in Unix milliseconds.
    pub until_ms: u64,
    /// The administrator who revoked the certificate.
    pub by: String,
    /// Time of the revocation, in Unix milliseconds on the proposing ATM's wall clock.
    pub at_ms: u64,
}

impl Access {
    /// Revokes a certificate permanently. Expired entries are dropped only when the list is full,
    /// so that a fast clock cannot lift a revocation early.
    pub(crate) fn revoke(
        &mut self,
        events: &mut Events,
        serial: String,
        key: RevokedKey,
    ) -> Result<Response, Refusal> {
        if self.revoked.contains_key(&serial) {
            return Ok(Response::Changed(false));
        }
        if self.revoked.len() >= REVOKED_MAX {
            self.revoked.retain(|_, old| old.until_ms > key.at_ms);
        }
        if self.revoked.len() >= REVOKED_MAX {
            return Err(Refusal::TooManyRevoked(REVOKED_MAX));
        }
        let text = format!("{serial} of {}, by {}", key.holder, key.by);
        events.add(key.at_ms, EventKind::KeyRevoked, ("", ""), text);
        self.revoked.insert(serial, key);
        Ok(Response::Changed(true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_stays_revoked_until_it_has_expired_and_room_is_needed() {
        let (mut access, events) = (Access::default(), &mut Events::default());
        let mut revoke = |serial: &str, at_ms, until_ms| {
            let key = RevokedKey {
                holder: "eve (admin)".to_owned(),
                until_ms,
                by: "root at atm1".to_owned(),
                at_ms,
            };
            access.revoke(events, serial.to_owned(), key)
        };
        assert_eq!(revoke("a", 1, 10), Ok(Response::Changed(true)));
        assert_eq!(revoke("a", 99, 100), Ok(Response::Changed(false)));
        for serial in 1..REVOKED_MAX {
            revoke(&serial.to_string(), 1, 20).unwrap();
        }
        assert_eq!(
            revoke("b", 9, 20),
            Err(Refusal::TooManyRevoked(REVOKED_MAX))
        );
        assert_eq!(revoke("b", 10, 20), Ok(Response::Changed(true)));
        assert!(!access.revoked.contains_key("a"));
    }
}
