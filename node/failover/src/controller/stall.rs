//! Decides whether the log is stalled: the ATMs hear each other, but commit nothing (ADR-0051).
//!
//! Invariant: silence is never a stall. An ATM that is being cut off must not accept connections
//! that its successor will not know (P2).

use std::time::Duration;

use model::Instant;
use model::planted::{self, Bug};

use super::Context;

/// The time for which entries may wait for a disk. A first packet is held for twice as long.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);

/// The time for which entries may wait for any reason, with a tie-breaker or a node lease. A stall
/// is also remembered for this long, so that a slow disk causes one fork and not many.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stall {
    /// The applied index, and the time since which later entries have been waiting.
    waiting: Option<(u64, Instant)>,
    last_at: Option<Instant>,
}

impl Stall {
    pub(super) fn step(&mut self, cx: &mut Context<'_>) {
        let (seen, now, lease) = (cx.seen, cx.now, &cx.leases.leader);
        let contact = lease
            .quorum_contact(now)
            .max(lease.last_append())
            .unwrap_or_default();
        let waits = seen.applied < seen.last_index && now < contact + cx.settings.lease;
        let known = self.waiting.filter(|(applied, _)| *applied == seen.applied);
        let since = known.map_or(now, |(_, since)| since);
        self.waiting = waits.then_some((seen.applied, since));

        let mut voters = seen.members.iter().filter(|it| it.is_voter);
        let is_syncing = seen.is_disk_stalled
            || voters.any(|it| cx.leases.is_syncing(it.id, since, DISK_TIMEOUT / 2));
        let is_disk = is_syncing && contact >= since + DISK_TIMEOUT / 2;
        // A fork takes all addresses, and only in a pair can it tell when the other leases end.
        let is_plain = !cx.leases.uses_node_leases() || planted::is(Bug::ForkWithNodeLeases);
        let has_waited = |timeout| waits && now >= since + timeout;
        let is_lasting = cx.has_tie_breaker && has_waited(TIMEOUT);
        // A follower cannot see the other disks, but its node lease shows that a quorum hears it.
        let is_heard = !is_plain && cx.leases.refresh(now).is_some_and(|it| now < it.until);
        if seen.is_log_full
            || (is_disk && has_waited(DISK_TIMEOUT))
            || is_lasting
            || (is_heard && has_waited(TIMEOUT))
        {
            self.last_at = Some(now);
        } else if waits {
            cx.wake_at(since + DISK_TIMEOUT);
        }
        cx.is_stalled = self.last_at == Some(now) && (is_plain || is_lasting);
        cx.was_stalled = self.last_at.is_some_and(|at| now < at + TIMEOUT);
    }
}
