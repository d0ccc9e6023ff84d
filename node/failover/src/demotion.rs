//! Orders `Notify` programs across ATMs: a newly active ATM runs its promotion only after every
//! other ATM has finished its demotion (ADR-0030).
//!
//! Invariant: this wait delays only the programs, never the lease, the addresses or the traffic.

use std::time::Duration;

use model::planted::Bug;
use model::{Instant, planted};

/// The time limit of one run of a `Notify` program.
pub const RUN_MAX: Duration = Duration::from_mins(1);

/// Maximum wait for a demotion. It allows a running promotion and the subsequent demotion to each
/// reach their time limit.
pub const WAIT_MAX: Duration = Duration::from_secs(2 * RUN_MAX.as_secs() + 5);

/// The timeout after which a demoting ATM that stops replying is considered crashed.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Reply timeout for an ATM not known to be demoting. After a crash, promotion waits this long.
const REPLY_MAX: Duration = Duration::from_millis(100);

/// The result of asking another ATM about its `Notify` programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The ATM was promoted, and has not finished demoting.
    Promoted,
    /// The ATM has no promotion to undo.
    Demoted,
    /// The ATM's daemon is not running.
    Exited,
    /// The ATM did not reply in time.
    Silent,
}

/// The next step of a [`DemotionWait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    AskAgain,
    Promote,
    /// Promote without confirmation that the other ATM has finished demoting.
    GiveUp,
}

/// Tracks a newly active ATM's wait for another ATM to finish its demotion.
#[derive(Debug)]
pub struct DemotionWait {
    deadline: Instant,
    /// The last time at which the other ATM was known to be alive and promoted.
    promoted_at: Option<Instant>,
}

impl DemotionWait {
    /// Begins the wait. `has_switched_over` is true right after a switchover from the other ATM.
    pub fn new(has_switched_over: bool, now: Instant) -> Self {
        Self {
            deadline: now + WAIT_MAX,
            promoted_at: has_switched_over.then_some(now),
        }
    }

    /// Returns how long to wait for the next reply.
    pub const fn reply_timeout(&self) -> Duration {
        match self.promoted_at {
            Some(_) => SILENCE_MAX,
            None => REPLY_MAX,
        }
    }

    /// Records a reply, and decides whether the wait is over.
    pub fn record(&mut self, reply: Reply, now: Instant) -> Decision {
        if planted::is(Bug::PromotedBeforeDemotion) {
            return Decision::Promote;
        }
        match (reply, self.promoted_at) {
            (Reply::Demoted | Reply::Exited, _) | (Reply::Silent, None) => Decision::Promote,
            (Reply::Promoted | Reply::Silent, _) if now >= self.deadline => Decision::GiveUp,
            (Reply::Silent, Some(at)) if now >= at + SILENCE_MAX => Decision::GiveUp,
            (Reply::Silent, Some(_)) => Decision::AskAgain,
            (Reply::Promoted, _) => {
                self.promoted_at = Some(now);
                Decision::AskAgain
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls once a second, and returns the elapsed seconds and the final decision.
    fn wait(has_switched_over: bool, reply_at: impl Fn(u64) -> Reply) -> (u64, Decision) {
        let mut wait = DemotionWait::new(has_switched_over, Instant::BOOT);
        let decide = |second| {
            let now = Instant::BOOT + Duration::from_secs(second);
            (second, wait.record(reply_at(second), now))
        };
        let mut decisions = (0..1000).map(decide);
        decisions.find(|(_, it)| *it != Decision::AskAgain).unwrap()
    }

    #[test]
    fn the_promotion_follows_the_demotion_even_if_replies_are_lost() {
        for end in [Reply::Demoted, Reply::Exited] {
            let ended = wait(true, |second| match second {
                50.. => end,
                _ if second % 4 == 3 => Reply::Promoted,
                _ => Reply::Silent,
            });
            assert_eq!(ended, (50, Decision::Promote), "out of order");
        }
    }

    #[cfg(feature = "planted")]
    #[test]
    #[should_panic(expected = "out of order")]
    fn the_planted_bug_promoted_before_demotion_is_found() {
        let _planted = planted::on_this_thread(Bug::PromotedBeforeDemotion);
        the_promotion_follows_the_demotion_even_if_replies_are_lost();
    }

    #[test]
    fn a_crashed_atm_is_not_waited_for() {
        assert_eq!(wait(false, |_| Reply::Silent), (0, Decision::Promote));
        assert_eq!(wait(true, |_| Reply::Silent), (5, Decision::GiveUp));
    }

    #[test]
    fn an_atm_that_lost_its_lease_is_waited_for_while_it_replies() {
        let ended = wait(false, |second| match second {
            ..10 => Reply::Promoted,
            _ => Reply::Silent,
        });
        assert_eq!(ended, (14, Decision::GiveUp));
    }

    #[test]
    fn a_demotion_that_never_ends_times_out() {
        let ended = wait(true, |_| Reply::Promoted);
        assert_eq!(ended, (WAIT_MAX.as_secs(), Decision::GiveUp));
    }
}
