//! Keys that do not count any more before they end: `atmctl pki revoke`.

use std::collections::BTreeMap;

use crate::command::{Refusal, Response};
use crate::health::EventKind;
use crate::state::State;

/// Revoked keys that have not ended yet. A cluster that needs more has lost its authority, and needs a
/// new one.
pub const REVOKED_MAX: usize = 4096;

/// A revoked key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevokedKey {
    /// Whose it was, for people.
    pub holder: String,
    /// When it ends in any case: milliseconds since 1970.
    pub until_ms: u64,
    /// Who revoked it.
    pub by: String,
    /// When: milliseconds since 1970 by the ATM's wall clock.
    pub at_ms: u64,
}

impl State {
    /// Revoked keys by their serial numbers, in hexadecimal.
    pub fn revoked(&self) -> &BTreeMap<String, RevokedKey> {
        &self.revoked
    }

    /// Revokes a key for good. Expired keys are forgotten only to make room: a clock that is
    /// ahead must not bring them back.
    pub(crate) fn revoke(&mut self, serial: String, key: RevokedKey) -> Result<Response, Refusal> {
        if self.revoked.contains_key(&serial) {
            return Ok(Response::Health(false));
        }
        if self.revoked.len() >= REVOKED_MAX {
            self.revoked.retain(|_, old| old.until_ms > key.at_ms);
        }
        if self.revoked.len() >= REVOKED_MAX {
            return Err(Refusal::TooManyRevoked);
        }
        let text = format!("{serial} of {}, by {}", key.holder, key.by);
        let events = &mut self.health.events;
        events.add(key.at_ms, EventKind::KeyRevoked, ("", ""), text);
        self.revoked.insert(serial, key);
        Ok(Response::Health(true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_stays_revoked_until_it_has_expired_and_room_is_needed() {
        let mut state = State::default();
        let mut revoke = |serial: &str, at_ms, until_ms| {
            let key = RevokedKey {
                holder: "eve (admin)".to_owned(),
                until_ms,
                by: "root at atm1".to_owned(),
                at_ms,
            };
            state.revoke(serial.to_owned(), key)
        };
        assert_eq!(revoke("a", 1, 10), Ok(Response::Health(true)));
        assert_eq!(revoke("a", 99, 100), Ok(Response::Health(false)));
        for serial in 1..REVOKED_MAX {
            revoke(&serial.to_string(), 1, 20).unwrap();
        }
        assert_eq!(revoke("b", 9, 20), Err(Refusal::TooManyRevoked));
        assert_eq!(revoke("b", 10, 20), Ok(Response::Health(true)));
        assert!(!state.revoked.contains_key("a"));
    }
}
