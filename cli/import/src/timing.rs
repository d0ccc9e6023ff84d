//! Translates how often a server is checked, and how soon it is taken out.

use crate::statement::{Statement, format_millis, inherit, millis, number};

pub(crate) const DAY_MS: u128 = 86_400_000;

/// The timing of a server's check in the original configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Timing {
    every_ms: u128,
    timeout_ms: u128,
    retries: u32,
    /// The delay before a failed check is retried.
    retry_ms: u128,
}

impl Timing {
    /// Reads the timing of a checker. `scopes` are the checker, its server and its service.
    pub(crate) fn read(scopes: [&Statement; 3]) -> Self {
        let every_ms = inherit(&scopes, "delay_loop", millis(100, DAY_MS)).unwrap_or(60_000);
        let timeout_ms = match scopes[0].word(0) {
            "MISC_CHECK" => (scopes[0].get("misc_timeout", millis(10, DAY_MS))).unwrap_or(every_ms),
            _ => inherit(&scopes, "connect_timeout", millis(10, DAY_MS)).unwrap_or(5000),
        };
        let (retries, retry_ms) = match scopes[0].word(0) {
            "MISC_CHECK" => (0, 1000),
            "DNS_CHECK" => (3, every_ms),
            "HTTP_GET" | "SSL_GET" => (1, 3000),
            _ => (1, 1000),
        };
        Self {
            every_ms,
            timeout_ms,
            retries: find_retries(&scopes).unwrap_or(retries),
            retry_ms: inherit(&scopes, "delay_before_retry", millis(0, DAY_MS)).unwrap_or(retry_ms),
        }
    }

    /// Returns the option of a `ServerPool` line, and the lines of its times.
    pub(crate) fn write(self, service: &Statement, has_pings: bool) -> (String, String) {
        let old = self.every_ms + u128::from(self.retries) * self.retry_ms;
        let is_far = |new: u128| old.max(new) > 2 * old.min(new);
        let mut retries = self.retries;
        if is_far(self.detection_ms(retries)) {
            // ATM retries after delays of its own, so keep the time instead of the count.
            let distance = |retries: &u32| self.detection_ms(*retries).abs_diff(old);
            retries = (1..conf::RISE_FALL_MAX).min_by_key(distance).unwrap_or(1);
        }
        let new = self.detection_ms(retries);
        if is_far(new) {
            service.todo(
                "Changed: a server is taken out much sooner. Its ServerPool gives both times; \
                 raise CheckPortFrequency there.",
            );
        }
        let mut lines = String::new();
        if old.abs_diff(new) >= 1000 {
            let (old, new) = (format_millis(old), format_millis(new));
            lines = format!(
                "  # A server that refuses its checks is out within {new} (before: {old}).\n"
            );
        }
        for what in ["Port"].into_iter().chain(has_pings.then_some("Server")) {
            lines += &format!("  Check{what}Frequency {}\n", format_millis(self.every_ms));
            lines += &format!("  Check{what}Timeout {}\n", format_millis(self.timeout_ms));
        }
        (format!(" fall={}", retries + 1), lines)
    }

    /// Returns the longest time from a server's failure to its removal by an ATM, if the checks
    /// fail at once.
    ///
    /// An ATM retries a failed check after a quarter of the interval, or 1 s if that is shorter. It
    /// then doubles the delay on each retry, up to the interval.
    fn detection_ms(self, retries: u32) -> u128 {
        let first = (self.every_ms / 4).min(1000);
        let delays = (0..retries).map(|retry| (first << retry).min(self.every_ms));
        self.every_ms + delays.sum::<u128>()
    }
}

/// Returns the number of retries of the checker that is first in `scopes`.
pub(crate) fn find_retries(scopes: &[&Statement]) -> Option<u32> {
    inherit(scopes, "retry|nb_get_retry", number(0, 99))
}
