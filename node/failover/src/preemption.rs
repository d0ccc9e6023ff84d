//! The rules of `Preempt`: when the active ATM switches over to one that comes earlier in `AtmPool`
//! (ADR-0030).
//!
//! Invariant: preemption only ever starts a switchover. It has no part in elections, so its delay
//! never prolongs an outage.

use std::collections::BTreeMap;
use std::time::Duration;

use model::Instant;

/// One ATM's record of the ATMs that may preempt it.
#[derive(Debug, Default)]
pub struct Preemption {
    /// The time since which each preferred ATM has been continuously fit. This is tracked only
    /// while this ATM is active.
    fit_since: BTreeMap<String, Instant>,
}

/// Returns the ATMs of `order` that may preempt the ATM `active`, the most preferred first.
pub fn preferred<'a>(order: &'a [String], active: &str) -> &'a [String] {
    let position = order.iter().position(|name| name == active);
    &order[..position.unwrap_or(0)]
}

impl Preemption {
    /// Records which ATMs are `fit` now, and returns the first of the `preferred` ones that has
    /// been fit for `delay`. Call this periodically while this ATM is active.
    pub fn observe(
        &mut self,
        preferred: &[String],
        fit: &[String],
        delay: Duration,
        now: Instant,
    ) -> Option<String> {
        let candidates = || preferred.iter().filter(|name| fit.contains(name));
        let since = |name: &String| self.fit_since.get(name).copied().unwrap_or(now);
        self.fit_since = candidates().map(|it| (it.clone(), since(it))).collect();
        let is_due = |name: &&String| {
            let since = self.fit_since.get(*name);
            since.is_some_and(|since| now >= *since + delay)
        };
        candidates().find(is_due).cloned()
    }

    /// Resets the fitness timers. Call this while fitness is not monitored, such as on a backup.
    pub fn restart_delays(&mut self) {
        self.fit_since.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(5);

    fn names(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    fn at(second: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(second)
    }

    /// Runs one observation for the pool `a`, `b`, `c`, `d`, with `c` active.
    fn observe(rules: &mut Preemption, fit: &str, second: u64) -> Option<String> {
        let order = names("abcd");
        rules.observe(preferred(&order, "c"), &names(fit), DELAY, at(second))
    }

    /// Returns the time in seconds at which `a` preempts, if it becomes fit at `from`.
    fn preempt(rules: &mut Preemption, from: u64) -> u64 {
        let due = (from..from + 1000).find(|second| observe(rules, "a", *second).is_some());

        due.unwrap()
    }

    #[test]
    fn only_earlier_atms_are_preferred() {
        let order = names("abc");
        assert_eq!(preferred(&order, "c"), names("ab"));
        assert!(preferred(&order, "a").is_empty());
        assert!(preferred(&order, "removed").is_empty());
        let mut rules = Preemption::default();
        assert!((0..100).all(|second| observe(&mut rules, "d", second).is_none()));
    }

    #[test]
    fn the_first_atm_that_has_been_fit_for_the_delay_preempts() {
        let mut rules = Preemption::default();
        assert_eq!(observe(&mut rules, "b", 0), None);
        assert_eq!(observe(&mut rules, "ba", 4), None);
        assert_eq!(observe(&mut rules, "ba", 5).as_deref(), Some("b"));
        assert_eq!(observe(&mut rules, "ba", 9).as_deref(), Some("a"));
    }

    #[test]
    fn without_a_delay_a_fit_atm_preempts_at_once() {
        let (order, mut rules) = (names("a"), Preemption::default());
        let to = rules.observe(&order, &order, Duration::ZERO, at(0));
        assert_eq!(to.as_deref(), Some("a"));
    }

    /// keepalived skipped the delay after a fault:
    /// <https://github.com/acassen/keepalived/issues/296>
    #[test]
    fn an_atm_that_flaps_never_preempts() {
        let mut rules = Preemption::default();
        for second in 0..100 {
            let fit = if second % 5 == 4 { "" } else { "a" };
            assert_eq!(observe(&mut rules, fit, second), None, "at {second}");
        }
    }

    #[test]
    fn the_time_as_a_backup_does_not_count() {
        let mut rules = Preemption::default();
        observe(&mut rules, "a", 0);
        rules.restart_delays();
        assert_eq!(preempt(&mut rules, 100), 105);
    }
}
