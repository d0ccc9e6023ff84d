//! The lease of an ATM without a quorum, and its mutual exclusion with cluster leases (ADR-0031).
//! [`crate::tie_breaker`] decides when such a lease begins and ends.
//!
//! Invariant: while this process holds a tie-breaker lease, it reports that lease in its
//! acknowledgements. These acknowledgements do not extend any other lease.

use std::collections::BTreeMap;
use std::time::Duration;

use model::ids::{Epoch, NodeId};
use model::planted::Bug;
use model::{Instant, planted};

use super::{Lease, LeaseRules, Round, lease_wait};

/// Limit on the ATMs whose renewals or acknowledgements are tracked. A cluster has at most seven.
const ATMS_MAX: usize = 16;

/// Maximum amount by which one beacon can raise the highest used epoch. Beacons are
/// unauthenticated, and an attacker must not be able to exhaust the epochs.
const EPOCH_STEP_MAX: u64 = 1 << 16;

/// The part of an acknowledgement that describes the sender's use of the tie-breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StandaloneReport {
    /// The epoch in which the sender holds a lease from the tie-breaker.
    pub serving: Option<Epoch>,
    /// The highest epoch that the sender has begun without a quorum, or 0.
    pub begun: Epoch,
}

/// The latest evidence that another ATM is serving without a quorum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    pub(crate) at: Instant,
    pub(crate) epoch: Epoch,
    /// The other ATM's lease duration, or zero if unknown.
    length: Duration,
    /// The last time that the other ATM reported serving alone in an acknowledgement.
    reported: Option<Instant>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Standalone {
    /// The lease that the tie-breaker renews. It may have expired.
    pub(super) lease: Option<Lease>,
    /// The latest lease given to the dataplane, whether from the quorum or the tie-breaker.
    pub(super) held: Option<Lease>,
    /// True if a sole voter needs a second member's acknowledgements for its lease.
    pub(super) needs_second: bool,
    /// The arrival time of the latest append that indicated that another ATM may be serving.
    pub(super) successor_heard: Option<Instant>,
    begun: Epoch,
    /// No cluster lease is valid in this epoch or an earlier one.
    used: Epoch,
    /// The highest epochs that this process has set out to begin with a quorum, and without one.
    reserved: [Epoch; 2],
    is_revoked: bool,
    /// The send time of each ATM's latest acknowledged round, regardless of term and age.
    acknowledged: BTreeMap<NodeId, Instant>,
    renewals: BTreeMap<NodeId, Renewal>,
}

impl LeaseRules {
    /// Returns the report for an acknowledgement. Call this after [`Self::append_received`].
    pub fn standalone_report(&self, now: Instant) -> StandaloneReport {
        let serving = self.standalone.lease.filter(|lease| now < lease.until);
        StandaloneReport {
            serving: serving.map(|lease| lease.epoch),
            begun: self.standalone.begun,
        }
    }

    /// Records that `from` acknowledged `round` with `report`. The acknowledgement counts towards
    /// the lease only if `from` is not serving alone.
    pub fn response_received(
        &mut self,
        round: Round,
        from: NodeId,
        report: StandaloneReport,
        now: Instant,
    ) {
        let standalone = &mut self.standalone;
        let sent = standalone.acknowledged.entry(from).or_default();
        *sent = round.sent.max(*sent);
        evict(&mut standalone.acknowledged, |sent| *sent);
        if !planted::is(Bug::EpochReused) {
            standalone.used = standalone.used.max(report.begun);
        }
        let heard = standalone.renewals.get(&from).copied();
        match report.serving {
            Some(epoch) if !planted::is(Bug::LoneVoterIgnored) => {
                let renewal = Renewal {
                    at: now,
                    epoch,
                    length: heard.map_or(Duration::ZERO, |heard| heard.length),
                    reported: Some(now),
                };
                standalone.renewals.insert(from, renewal);
                evict(&mut standalone.renewals, |renewal| renewal.at);
                self.lone_epoch_heard(epoch, now);
            }
            Some(_) | None => {
                if heard.is_some_and(|heard| heard.at < round.sent) {
                    standalone.renewals.remove(&from);
                }
                self.round_acknowledged(round, from);
            }
        }
    }

    /// Returns the ATM that reported serving alone in an acknowledgement no older than `within`. A
    /// leader transfers leadership to that ATM instead of claiming the VIPs.
    pub fn standalone_member(&self, within: Duration, now: Instant) -> Option<NodeId> {
        let mut renewals = self.standalone.renewals.iter();
        let found = renewals.find(|(_, it)| it.reported.is_some_and(|at| now < at + within));
        found.map(|(id, _)| *id)
    }

    /// Returns the highest epoch that an ATM may have used without a quorum. The next `BeginEpoch`
    /// must exceed it.
    pub const fn used_epoch(&self) -> Epoch {
        self.standalone.used
    }

    /// Reserves the epoch that `choose` returns for an exclusive lower bound, and returns it.
    ///
    /// A proposal and a takeover without a quorum can be in flight together, and neither finds the
    /// other's epoch in its own state (rule 9). Each may repeat its own choice when it retries.
    pub fn reserve_epoch(&mut self, is_alone: bool, choose: impl FnOnce(Epoch) -> Epoch) -> Epoch {
        let Standalone { reserved, used, .. } = &mut self.standalone;
        let epoch = choose(reserved[usize::from(!is_alone)].max(*used));
        let own = &mut reserved[usize::from(is_alone)];
        *own = epoch.max(*own);
        epoch
    }

    /// Records that this ATM has persisted `epoch` for use without a quorum.
    pub fn epoch_saved(&mut self, epoch: Epoch) {
        self.standalone.begun = self.standalone.begun.max(epoch);
        self.standalone.used = self.standalone.used.max(epoch);
    }

    /// Records that the engine rejects further leases of `epoch`, so the cluster needs a new epoch.
    pub fn epoch_spent(&mut self, epoch: Epoch) {
        self.standalone.used = self.standalone.used.max(epoch);
    }

    /// Sets whether a sole voter needs another member's acknowledgements for its lease.
    pub const fn set_needs_second(&mut self, needs_second: bool) {
        self.standalone.needs_second = needs_second;
    }

    /// Returns and clears the flag that is set when this ATM yields. If true, the caller must
    /// revoke the dataplane's lease.
    pub const fn take_revocation(&mut self) -> bool {
        std::mem::replace(&mut self.standalone.is_revoked, false)
    }

    /// Returns the send time of the latest round that a Raft quorum acknowledged, whether or not
    /// it extended a lease. For a sole voter, that is `now`.
    pub fn quorum_contact(&self, now: Instant) -> Option<Instant> {
        self.latest_of_quorum(&self.standalone.acknowledged, now)
    }

    /// Returns the send time of the latest round that `from` has acknowledged.
    pub(crate) fn last_acknowledged(&self, from: NodeId) -> Option<Instant> {
        self.standalone.acknowledged.get(&from).copied()
    }

    /// Returns the time of the last known contact with any other member.
    pub(crate) fn member_contact(&self) -> Option<Instant> {
        let acknowledged = self.standalone.acknowledged.values().copied().max();
        acknowledged.max(self.last_append)
    }

    /// Returns the time of a step that only a late heartbeat needs, because each causes one. The
    /// margin keeps the timer from waking the process, which tokio does up to 64 ms early.
    pub(crate) fn contact_overdue_at(&self, heartbeat: Duration) -> Instant {
        self.member_contact().unwrap_or_default() + heartbeat * 5 / 4
    }

    /// Returns the last time at which this process may have helped the cluster support a lease. The
    /// result is in the future while this process holds a lease.
    pub(crate) fn group_contact(&self, now: Instant) -> Instant {
        let acknowledged = if self.standalone.needs_second && self.is_sole_voter() {
            self.member_contact()
        } else {
            self.quorum_contact(now)
        };
        // Between two voters, only the rounds of a leader that claims the VIPs support a lease.
        let is_needed = !self.is_sole_voter() && !self.is_quorum(|id| id != self.me);
        let acknowledged = acknowledged.filter(|_| self.leading.is_some() || !is_needed);
        let latest = acknowledged
            .max(self.standalone.successor_heard)
            .unwrap_or_default();
        latest.max(self.held_until())
    }

    /// Returns true if this process intends to be active and a quorum has acknowledged a round no
    /// older than `within`. The quorum must have at least two ATMs, not counting any that serve
    /// alone.
    pub(crate) fn has_majority(&self, within: Duration, now: Instant) -> bool {
        let leading = self.leading.as_ref().filter(|it| it.term >= self.fence);
        let sent = leading.and_then(|leading| self.quorum_sent(leading, now));
        (self.standalone.needs_second || !self.is_sole_voter())
            && sent.is_some_and(|sent| now < sent + within)
    }

    /// Returns the valid quorum or tie-breaker lease, if any.
    pub(crate) fn held(&self, now: Instant) -> Option<Lease> {
        self.standalone.held.filter(|lease| now < lease.until)
    }

    pub(crate) fn held_until(&self) -> Instant {
        self.standalone
            .held
            .map_or(Instant::BOOT, |lease| lease.until)
    }

    pub(crate) const fn successor_heard(&self) -> Option<Instant> {
        self.standalone.successor_heard
    }

    pub(crate) const fn standalone_lease(&self) -> Option<Lease> {
        self.standalone.lease
    }

    pub(crate) fn renewals(&self) -> impl Iterator<Item = (NodeId, Renewal)> {
        self.standalone.renewals.iter().map(|(id, it)| (*id, *it))
    }

    /// Records a beacon from an ATM that is serving in `epoch` without a quorum. `length` is that
    /// ATM's lease duration.
    pub(crate) fn renewal_heard(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        length: Duration,
        now: Instant,
    ) {
        let before = self.standalone.renewals.get(&from);
        let renewal = Renewal {
            at: now,
            epoch,
            length,
            reported: before.and_then(|before| before.reported),
        };
        self.standalone.renewals.insert(from, renewal);
        evict(&mut self.standalone.renewals, |renewal| renewal.at);
    }

    /// Records a beacon's epoch. An active ATM ignores it, so that forged beacons cannot depose it.
    pub(crate) fn epoch_heard(&mut self, epoch: Epoch, now: Instant) {
        if self.held(now).is_none() && !planted::is(Bug::EpochReused) {
            let most = Epoch(self.standalone.used.0.saturating_add(EPOCH_STEP_MAX));
            self.standalone.used = self.standalone.used.max(epoch.min(most));
        }
    }

    /// Lets the tie-breaker renew the current cluster lease. Returns false if that lease has
    /// expired, or if this process may already have acknowledged a later leader.
    pub(crate) fn continue_alone(&mut self, now: Instant) -> bool {
        let leading = self.leading.as_ref();
        let leading =
            leading.filter(|it| it.term >= self.fence && self.last_append <= Some(it.since));
        let owned = leading.and_then(|leading| leading.leader_epoch);
        let held = self.held(now);
        self.standalone.lease = held.filter(|held| owned.is_some_and(|it| it.epoch == held.epoch));
        self.standalone.lease.is_some()
    }

    /// Begins or extends the lease of `epoch` after a reply to the renewal sent at `sent`.
    pub(crate) fn renewed(&mut self, epoch: Epoch, sent: Instant, length: Duration) {
        let before = self
            .standalone
            .lease
            .map_or(Instant::BOOT, |lease| lease.until);
        let until = before.max(sent + length);
        self.standalone.lease = Some(Lease { epoch, until });
        self.standalone.held = self.standalone.lease;
        self.support(sent);
    }

    /// Stops tie-breaker renewals. The lease stays valid until it expires.
    pub(crate) const fn stop_renewing(&mut self) {
        self.standalone.lease = None;
    }

    /// Ends the lease at once, and never lets its epoch resume.
    pub(crate) fn give_up(&mut self, now: Instant) {
        if let Some(held) = &mut self.standalone.held {
            held.until = held.until.min(now);
            self.standalone.used = self.standalone.used.max(held.epoch);
        }
        self.standalone.lease = None;
        self.standalone.is_revoked = true;
    }

    /// Returns the tie-breaker lease. If the cluster has since given this process a later epoch,
    /// the lease uses that epoch.
    pub(super) fn standalone_lease_in_latest_epoch(&self) -> Option<Lease> {
        let lease = self.standalone.lease?;
        let owned = self
            .leading
            .as_ref()
            .and_then(|leading| leading.leader_epoch);
        let epoch = owned.map_or(lease.epoch, |owned| owned.epoch.max(lease.epoch));
        Some(Lease { epoch, ..lease })
    }

    /// Returns false if this process must not hold a cluster lease of `epoch` now: either the epoch
    /// was already used, or the lease would begin before another ATM's tie-breaker lease expires.
    pub(super) fn may_hold(&self, epoch: Epoch, length: Duration, now: Instant) -> bool {
        let has_expired = |it: &Renewal| it.at + lease_wait(length.max(it.length)) <= now;
        epoch > self.standalone.used
            && (self.held(now).is_some()
                || self.standalone.renewals.values().all(has_expired)
                || planted::is(Bug::LoneVoterIgnored))
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.is_quorum(|id| id == self.me)
    }
}

/// Removes the oldest entry of a map that has grown beyond [`ATMS_MAX`].
fn evict<T>(map: &mut BTreeMap<NodeId, T>, time: impl Fn(&T) -> Instant) {
    if map.len() > ATMS_MAX
        && let Some((&oldest, _)) = map.iter().min_by_key(|(_, it)| time(it))
    {
        map.remove(&oldest);
    }
}
