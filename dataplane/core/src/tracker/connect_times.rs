//! Measures the time from a client's SYN to the SYN-ACK of a `nat` server.
//!
//! A SYN is timed if its slot is free. That does not depend on how long it will take, so the mean
//! of the samples is unbiased.

use std::time::Duration;

use model::Instant;

use crate::transport::Segment;

/// The number of handshakes that are timed at once.
const SLOTS: usize = 1024;
/// An unanswered SYN gives up its slot after this time, in which Linux has repeated it four times.
const WAIT_MAX: Duration = Duration::from_secs(16);

/// The sequence number and the time of each SYN that is being timed.
#[derive(Debug)]
pub(crate) struct ConnectTimes(Box<[Option<(u32, Instant)>; SLOTS]>);

impl Default for ConnectTimes {
    fn default() -> Self {
        Self(Box::new([None; SLOTS]))
    }
}

impl ConnectTimes {
    /// A retransmission keeps the time of the first SYN, because the client has waited since then.
    pub(crate) fn begin(&mut self, syn: &Segment, at: Instant) {
        let slot = &mut self.0[syn.sequence as usize % SLOTS];
        if slot.is_none_or(|(_, since)| at.saturating_since(since) > WAIT_MAX) {
            *slot = Some((syn.sequence, at));
        }
    }

    /// Returns the time to connect if `reply` accepts a SYN that is being timed.
    #[inline]
    pub(crate) fn end(&mut self, reply: &Segment, at: Instant) -> Option<Duration> {
        (reply.accepts || reply.resets()).then_some(())?;
        let sequence = reply.acknowledgement.wrapping_sub(1);
        let (_, since) = self.0[sequence as usize % SLOTS].take_if(|it| it.0 == sequence)?;
        reply.accepts.then(|| at.saturating_since(since))
    }
}
