//! Token bucket rate limiters.

use std::net::IpAddr;
use std::time::Duration;

use model::Instant;

/// Allows up to `burst` events at once, and one more every `interval`.
#[derive(Clone, Debug)]
pub(crate) struct Limiter {
    interval: Duration,
    burst: u32,
    tokens: u32,
    /// The time up to which tokens have been credited.
    credited: Instant,
}

impl Limiter {
    /// Creates a full bucket.
    pub(crate) const fn new(interval: Duration, burst: u32) -> Self {
        Self {
            interval,
            burst,
            tokens: burst,
            credited: Instant::BOOT,
        }
    }

    /// Returns whether the bucket has all of its tokens.
    pub(crate) fn is_full(&self, now: Instant) -> bool {
        now >= self.credited + self.interval * (self.burst - self.tokens)
    }

    /// Takes a token if there is one.
    pub(crate) fn take(&mut self, now: Instant) -> bool {
        let due = now.saturating_since(self.credited).as_nanos() / self.interval.as_nanos().max(1);
        let room = self.burst - self.tokens;
        match u32::try_from(due) {
            Ok(due) if due < room => {
                self.tokens += due;
                self.credited = self.credited + self.interval * due;
            }
            _ => {
                self.tokens = self.burst;
                self.credited = now;
            }
        }
        let allowed = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        allowed
    }
}

/// The base-2 logarithm of the number of senders that a [`SenderLimiter`] tracks.
const SENDER_BITS: u32 = 8;

/// A [`Limiter`] for each sender, so that no sender can use up the tokens of another.
///
/// A sender that takes over another sender's slot starts with a full bucket. A hash collision
/// therefore never blocks a sender, and the hash needs no secret. The drawback is that a flood from
/// many addresses is not limited, so use this only for replies that do not amplify traffic.
#[derive(Debug)]
pub(crate) struct SenderLimiter {
    interval: Duration,
    burst: u32,
    slots: Box<[Option<(IpAddr, Limiter)>]>,
}

impl SenderLimiter {
    pub(crate) fn new(interval: Duration, burst: u32) -> Self {
        Self {
            interval,
            burst,
            slots: (0..1 << SENDER_BITS).map(|_| None).collect(),
        }
    }

    /// Takes one of the sender's tokens if there is one.
    pub(crate) fn take(&mut self, sender: IpAddr, now: Instant) -> bool {
        let bits = match sender {
            IpAddr::V4(v4) => v4.to_bits().into(),
            IpAddr::V6(v6) => v6.to_bits(),
        };
        // Fibonacci hashing (Knuth 6.4).
        let hash = bits.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        let at = usize::try_from(hash >> (u128::BITS - SENDER_BITS)).unwrap_or(0);
        let slot = &mut self.slots[at];
        slot.take_if(|(known, _)| *known != sender);
        let fresh = || (sender, Limiter::new(self.interval, self.burst));
        slot.get_or_insert_with(fresh).1.take(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_and_then_the_rate() {
        let mut limiter = Limiter::new(Duration::from_millis(10), 3);
        let at = |ms: u64| Instant::BOOT + Duration::from_millis(1000 + ms);
        let allowed: Vec<bool> = [0, 0, 0, 0, 9, 10, 11, 20, 1000, 1000, 1000, 1000]
            .map(|ms| limiter.take(at(ms)))
            .into();
        let expected = [
            true, true, true, false, false, true, false, true, true, true, true, false,
        ];
        assert_eq!(allowed, expected);
    }
}
