//! Finds the server of fragments whose first fragment went to another ATM (ADR-0037). Some routers
//! hash the first fragment by its ports, and the others by their addresses alone.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Instant;
use model::ha::ownership::AddressRole;

use crate::limiter::Limiter;
use crate::pipeline::track::Context;
use crate::{DatagramKey, Sink};

/// The wait before each question. The first outlasts reordering, and the others a first fragment
/// that waits for its record.
const WAITS: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_millis(100),
    Duration::from_millis(400),
];
/// The other ATMs are asked about at most 2,000 datagrams a second, after a burst of 256. This also
/// bounds the questions that are waiting.
const QUESTION_INTERVAL: Duration = Duration::from_micros(500);
const QUESTION_BURST: u32 = 256;

/// The datagrams about which the other ATMs will be asked.
#[derive(Debug)]
pub(crate) struct UnmatchedFragments {
    /// The time of each question, with its index in [`WAITS`].
    due: BTreeSet<(Instant, DatagramKey, usize)>,
    limit: Limiter,
}

impl UnmatchedFragments {
    pub(crate) const fn new() -> Self {
        Self {
            due: BTreeSet::new(),
            limit: Limiter::new(QUESTION_INTERVAL, QUESTION_BURST),
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due.first().map(|(due, ..)| *due)
    }

    /// Notes that a fragment other than the first has been held.
    pub(crate) fn note(&mut self, cx: &Context<'_>, key: DatagramKey, now: Instant) {
        if matches!(
            cx.routing.table.role(key.destination),
            AddressRole::Shared { .. }
        ) && cx.flows.fragments.unmatched(key) == 1
            && self.limit.take(now)
        {
            self.due.insert((now + WAITS[0], key, 0));
        }
    }

    /// Asks about the datagrams that are due and still lack their first fragment.
    pub(crate) fn ask(&mut self, cx: &Context<'_>, now: Instant, out: &mut impl Sink) {
        while self.poll_timeout().is_some_and(|due| due <= now)
            && let Some((_, key, attempt)) = self.due.pop_first()
        {
            if cx.flows.fragments.unmatched(key) > 0
                && let Ok(mut permit) = cx.gate.permit(now, out)
            {
                let _asked_again = permit.find_datagram(key);
                if let Some(wait) = WAITS.get(attempt + 1) {
                    self.due.insert((now + *wait, key, attempt + 1));
                }
            }
        }
    }
}
