//! Finds the server for a datagram whose first fragment went to another ATM (ADR-0037). This
//! happens because some routers include the ports when they hash the first fragment, but hash later
//! fragments only by address.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Instant;
use model::ha::ownership::AddressRole;

use crate::limiter::Limiter;
use crate::tracker::context::Context;
use crate::{DatagramKey, Sink};

/// The delay before each query. The first delay allows for packet reordering. The later delays
/// allow for a first fragment that is waiting for its record.
const WAITS: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_millis(100),
    Duration::from_millis(400),
];
/// Queries to the other ATMs are limited to 2,000 datagrams a second, after a burst of 256. This
/// also bounds the number of pending queries.
const QUESTION_INTERVAL: Duration = Duration::from_micros(500);
const QUESTION_BURST: u32 = 256;

/// The datagrams to query the other ATMs about.
#[derive(Debug)]
pub(crate) struct UnmatchedFragments {
    /// The due time of each query, with its index in [`WAITS`].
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
            AddressRole::Ecmp { .. }
        ) && cx.flows.fragments.unmatched(key) == 1
            && self.limit.take(now)
        {
            self.due.insert((now + WAITS[0], key, 0));
        }
    }

    /// Sends the due queries for datagrams that still lack their first fragment.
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
