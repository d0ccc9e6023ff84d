//! The rules of `Preempt`: when the active ATM switches over to one that comes earlier in `AtmPool`
//! (ADR-0030).
//!
//! Invariant: preemption only ever starts a switchover. It has no part in elections, so its delay
//! never prolongs an outage.

use std::collections::BTreeMap;
use std::time::Duration;

use model::Instant;

/// A preemption counts as failed if the ATM loses the active role again within this time.
const PROBATION: Duration = Duration::from_mins(1);

/// The extra delay after two consecutive failed preemptions. Each further failure doubles it.
const BACKOFF_MIN: Duration = Duration::from_secs(10);

/// Maximum extra delay, so that a repaired ATM regains the role without operator action.
const BACKOFF_MAX: Duration = Duration::from_mins(10);

/// One ATM's record of the ATMs that may preempt it.
#[derive(Debug, Default)]
pub struct Preemption {
    /// The time since which each preferred ATM has been continuously fit. This is tracked only
    /// while this ATM is active.
    fit_since: BTreeMap<String, Instant>,
    /// The ATM that last preempted this one, and when. Cleared when this ATM becomes active again.
    latest: Option<(String, Instant)>,
    /// For each ATM, the number of consecutive preemptions that failed within [`PROBATION`].
    losses: BTreeMap<String, u32>,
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
        match self.latest.take() {
            Some((name, at)) if now < at + PROBATION => {
                let losses = self.losses.entry(name).or_default();
                *losses = losses.saturating_add(1);
            }
            Some((name, _)) => drop(self.losses.remove(&name)),
            None => {}
        }
        self.losses.retain(|name, _| preferred.contains(name));
        let candidates = || preferred.iter().filter(|name| fit.contains(name));
        let since = |name: &String| self.fit_since.get(name).copied().unwrap_or(now);
        self.fit_since = candidates().map(|it| (it.clone(), since(it))).collect();
        let is_due = |name: &&String| {
            let since = self.fit_since.get(*name);
            since.is_some_and(|since| now >= *since + delay + self.backoff(name))
        };
        candidates().find(is_due).cloned()
    }

    /// Records that the ATM `to` has preempted this one.
    pub fn record_switchover(&mut self, to: String, now: Instant) {
        self.latest = Some((to, now));
        self.restart_delays();
    }

    /// Resets the fitness timers. Call this while fitness is not monitored, such as on a backup.
    pub fn restart_delays(&mut self) {
        self.fit_since.clear();
    }

    fn backoff(&self, name: &str) -> Duration {
        let doublings = self.losses.get(name).and_then(|count| count.checked_sub(2));
        doublings.map_or(Duration::ZERO, |doublings| {
            let factor = 2_u32.saturating_pow(doublings);
            BACKOFF_MIN.saturating_mul(factor).min(BACKOFF_MAX)
        })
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
        rules.record_switchover("a".to_owned(), at(due.unwrap()));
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

    #[test]
    fn an_atm_that_keeps_losing_the_role_waits_longer_each_time() {
        let (mut rules, mut now) = (Preemption::default(), 0);
        for backoff in [0, 0, 10, 20, 40, 80, 160, 320, 600, 600] {
            let due = preempt(&mut rules, now);
            assert_eq!(due - now, 5 + backoff);
            now = due + 2;
        }
        now += PROBATION.as_secs();
        assert_eq!(preempt(&mut rules, now), now + 5);
    }
}
