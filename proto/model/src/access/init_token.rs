//! The limits of the tokens that `atmctl init` prints, which end up in terminals and tickets: each
//! admits only listed hosts, and each of those once (ADR-0038).
//!
//! The event log is the record of their uses, so they stop working if it has lost their creation.

use crate::access::joining::{JoinToken, Place};
use crate::events::{EventKind, Events};

/// The comment with which `atmctl init` creates its tokens.
pub const COMMENT: &str = "atmctl init";

impl JoinToken {
    /// Returns true if `atmctl init` has created this token.
    #[must_use]
    pub fn is_of_init(&self) -> bool {
        self.by.ends_with(&format!(" ({COMMENT})"))
    }
}

/// Checks that the token `id` may admit a host at `place`. `attempt` is the mark that a
/// `token-used` event has, after the address, if it is this host's. `is_member` says that the
/// cluster has or had the host.
///
/// # Errors
/// Returns the reason for a refusal.
pub fn check_use(
    events: &Events,
    id: &str,
    place: &Place,
    attempt: &str,
    is_member: bool,
) -> Result<(), String> {
    let of_token = |kind| {
        let all = events.since(0);
        all.filter(move |it| it.kind == kind && it.text.starts_with(id))
    };
    let Place { name, address, .. } = place;
    let at = format!(" at {address}");
    let earlier = of_token(EventKind::TokenUsed).find_map(|it| {
        let (_, rest) = it.text.split_once(&at)?;
        rest.starts_with([' ', ',']).then_some(rest)
    });
    if place.added.is_some() {
        Err(format!(
            "admits only hosts that the configuration lists, and {address} is none"
        ))
    } else if of_token(EventKind::TokenCreated).next().is_none() {
        Err("is older than the event log, which records its uses".to_owned())
    } else if earlier.map_or(is_member, |rest| !rest.starts_with(attempt)) {
        Err(format!(
            "admits each host once, and {name} has already joined"
        ))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::EVENTS_MAX;

    #[test]
    fn each_listed_host_is_admitted_once_but_may_retry() {
        let mut events = Events::default();
        events.add(
            1,
            EventKind::TokenCreated,
            ("", ""),
            "0000000a for the role atm",
        );
        let used = "0000000a, by the atm x at 10.0.0.20 (attempt 1), for the CA's key";
        events.add(2, EventKind::TokenUsed, ("", ""), used);
        let admits = |events: &Events, byte, attempt, is_listed: bool, is_member| {
            let place = Place {
                name: "x".to_owned(),
                address: [10, 0, 0, byte].into(),
                added: (!is_listed).then(String::new),
            };
            let attempt = format!(" (attempt {attempt})");
            check_use(events, "0000000a", &place, &attempt, is_member).is_ok()
        };
        assert!(admits(&events, 2, 2, true, false));
        assert!(!admits(&events, 2, 2, false, false), "not listed");
        assert!(!admits(&events, 2, 2, true, true), "the first ATM");
        assert!(admits(&events, 20, 1, true, true), "a retry");
        assert!(!admits(&events, 20, 2, true, false), "another machine");
        for _ in 0..EVENTS_MAX {
            events.add(3, EventKind::Status, ("", ""), "");
        }
        assert!(!admits(&events, 20, 2, true, false), "forgotten uses");
    }
}
