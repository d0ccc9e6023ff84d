//! Matches the tie-breaker's replies to requests, and detects its failure.
//!
//! Invariant: ARP and neighbour discovery have no sequence numbers, so each reply is attributed to
//! the oldest request that it could answer.

use std::time::Duration;

use model::Instant;

use super::Role;

/// The tie-breaker counts as silent after this many requests in a row without a reply.
const MISSES_MAX: u8 = 3;

/// The tie-breaker is considered dead after this many unanswered requests, if another member was
/// reachable before and after each one. That rules out a fault in this ATM's link.
const MISSES_IN_TOUCH_MAX: u8 = 2;

/// The link counts as lossy until this many requests in a row have been answered.
const REPLIES_AFTER_MISS: u8 = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    /// The send time of the last request, and whether another member was reachable then.
    last: Option<(Instant, bool)>,
    /// The send time and the role of the oldest request that awaits a reply.
    open: Option<(Instant, Role)>,
    is_hurried: bool,
    has_replied: bool,
    misses: u8,
    misses_in_touch: u8,
    /// The number of replies that are still needed before the link counts as lossless.
    replies_owed: u8,
}

impl Requests {
    /// Counts the last request as missed if it is unanswered. Call this before sending the next
    /// one. `contact` is the time of the last contact with another member.
    pub(super) fn count_miss(&mut self, contact: Option<Instant>) {
        if let Some((sent, was_in_touch)) = self.last
            && self.is_open()
        {
            self.misses = self.misses.saturating_add(1);
            self.replies_owed = REPLIES_AFTER_MISS;
            if was_in_touch && contact > Some(sent) {
                self.misses_in_touch = self.misses_in_touch.saturating_add(1);
            }
        }
    }

    /// Records a request. An earlier request times out once it has been pending for `patience`.
    pub(super) fn sent(&mut self, role: Role, is_in_touch: bool, patience: Duration, now: Instant) {
        let older = self.open;
        let older = older.filter(|(sent, was)| *was == role && now < *sent + patience);
        self.open = older.or(Some((now, role)));
        self.last = Some((now, is_in_touch));
        self.is_hurried = false;
    }

    /// Records a reply, and returns the send time and role of its request. A reply that arrived
    /// before the request was sent is a stale queued frame, and is ignored.
    pub(super) fn reply_received(&mut self, arrived: Instant) -> Option<(Instant, Role)> {
        let request = self.open.take_if(|(sent, _)| *sent <= arrived)?;
        (self.has_replied, self.misses, self.misses_in_touch) = (true, 0, 0);
        self.replies_owed = self.replies_owed.saturating_sub(1);
        Some(request)
    }

    /// Makes the next request due at once.
    pub(super) const fn hurry(&mut self) {
        self.is_hurried = true;
    }

    /// Discards the pending request, so that its reply is ignored. The next request is due
    /// immediately.
    pub(super) const fn forget_open(&mut self) {
        self.open = None;
        self.hurry();
    }

    pub(super) fn due(&self, interval: Duration) -> Instant {
        let last = self.last.filter(|_| !self.is_hurried);
        last.map_or(Instant::BOOT, |(sent, _)| sent + interval)
    }

    pub(super) fn last_sent(&self) -> Instant {
        self.last.map_or(Instant::BOOT, |(sent, _)| sent)
    }

    pub(super) const fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns true if neither of the last two requests has had a reply.
    pub(super) const fn is_retry_open(&self) -> bool {
        self.is_open() && self.misses > 0
    }

    /// Returns true if the last request was sent at `since` or later, and has had no reply.
    pub(super) fn is_open_since(&self, since: Instant) -> bool {
        self.is_open() && self.last_sent() >= since
    }

    /// Returns true if a reply is missing and the cause is not yet known.
    pub(super) const fn is_in_doubt(&self) -> bool {
        let is_in_touch = matches!(self.last, Some((_, true)));
        self.is_open() && (self.misses < MISSES_MAX || (is_in_touch && !self.is_dead()))
    }

    /// Returns true if no request is open, and none of the latest ones went unanswered.
    pub(super) const fn is_lossless(&self) -> bool {
        !self.is_open() && self.replies_owed == 0
    }

    pub(super) const fn answers(&self) -> bool {
        self.has_replied && self.misses < MISSES_MAX
    }

    pub(super) const fn is_dead(&self) -> bool {
        self.misses_in_touch >= MISSES_IN_TOUCH_MAX
    }
}
