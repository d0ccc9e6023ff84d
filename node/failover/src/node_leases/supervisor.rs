//! Decides when the active ATM opens, revokes and closes node leases, and ends barriers (ADR-0036).
//!
//! Every ATM keeps its own [`Supervisor`] up to date, so that it can act as soon as it becomes
//! active.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use model::command::Control;
use model::ha::node_leases::{LAG_MAX, LeaseChange, NodeLease, SLOTS};
use model::ids::{Epoch, NodeId};
use model::planted::Bug;
use model::state::State;
use model::{Instant, planted};

use super::rules::{ATMS_MAX, Progress, Renewal, is_quorum};
use crate::lease::{Voters, lease_wait};

/// The longest time for which the active ATM revokes no lease because it suspects itself. Its
/// self-check needs about 6 s to confirm that the others cannot reach it, and it then steps down.
pub const SELF_SUSPICION_MAX: Duration = Duration::from_secs(10);

/// The reason why a lease is revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    #[error("it no longer renews the lease")]
    Silent,
    #[error("it has not followed the log for {} s", LAG_MAX.as_secs())]
    Lagging,
    #[error("its atmd has restarted")]
    Restarted,
    #[error("it has left the cluster")]
    Removed,
    #[error("the configuration needs no node leases")]
    Unneeded,
}

/// Tracks the reports that this ATM receives from the others.
#[derive(Clone, Debug)]
pub struct Supervisor {
    me: NodeId,
    /// The timeout after which a silent ATM's lease is revoked.
    detection: Duration,
    reports: BTreeMap<NodeId, Report>,
    /// For each revoked lease, the latest time at which each member may have granted it.
    last_grants: BTreeMap<Epoch, BTreeMap<NodeId, Instant>>,
    voters: Voters,
    voters_since: Instant,
    /// The time of the last observation. `awake_since` is the time of the first observation after
    /// this process was last paused.
    observed: Instant,
    awake_since: Instant,
}

#[derive(Clone, Debug)]
struct Report {
    renewal: Renewal,
    at: Instant,
    /// The position and log index that the ATM must reach, and when the wait began.
    due: Option<(Progress, u64, Instant)>,
}

impl Supervisor {
    /// Creates the state for a process that starts `now`.
    #[must_use]
    pub const fn new(me: NodeId, detection: Duration, now: Instant) -> Self {
        Self {
            me,
            detection,
            reports: BTreeMap::new(),
            last_grants: BTreeMap::new(),
            voters: Voters::new(),
            voters_since: now,
            observed: now,
            awake_since: now,
        }
    }

    /// Records a renewal from any ATM, including this one. Returns true if it contains new
    /// information.
    pub fn renewal_received(&mut self, renewal: Renewal, now: Instant) -> bool {
        let before = self.reports.remove(&renewal.node);
        if self.reports.len() >= ATMS_MAX {
            self.reports.pop_first();
        }
        let before = before.filter(|it| it.renewal.start == renewal.start);
        let news = |it: &Renewal| {
            let progress = (it.progress, it.recorded);
            (it.lease, progress, it.released, it.is_leaving)
        };
        let is_new = before
            .as_ref()
            .is_none_or(|it| news(&it.renewal) != news(&renewal));
        let report = Report {
            renewal,
            at: now,
            due: before.and_then(|it| it.due),
        };
        self.reports.insert(report.renewal.node, report);
        is_new
    }

    /// Records the ages from a reply that `from` sent and that arrived at `now`.
    pub fn ages_received(&mut self, from: NodeId, ages: &[(Epoch, Duration)], now: Instant) {
        for (lease, age) in ages.iter().take(SLOTS.into()) {
            let at = now.saturating_sub(*age);
            let known = self.last_grants.entry(*lease).or_default();
            let known = known.entry(from).or_insert(at);
            *known = at.min(*known);
        }
    }

    /// Updates the supervisor's voters to match the latest membership entry in the Raft log.
    pub fn set_voters(&mut self, voters: &Voters, now: Instant) {
        if self.voters != *voters {
            (self.voters, self.voters_since) = (voters.clone(), now);
        }
    }

    /// Observes the replicated state at index `applied`. Call this at least three times per failure
    /// detection timeout.
    pub fn observe(&mut self, state: &State, applied: u64, now: Instant) {
        // Detect a pause of this process, which would make the other ATMs appear silent.
        if now >= self.observed + self.detection / 2 {
            self.awake_since = now;
        }
        self.observed = now;
        self.last_grants
            .retain(|lease, _| state.leases().node_lease(*lease).is_some());
        let current = Progress::from_state(state);
        for report in self.reports.values_mut() {
            let renewal = &report.renewal;
            let has =
                |progress, index| renewal.progress.covers(progress) && renewal.applied >= index;
            report
                .due
                .take_if(|(progress, index, _)| has(*progress, *index));
            if !has(current, applied) {
                report.due.get_or_insert((current, applied, now));
            }
        }
    }

    /// Returns the next command for the active ATM of `epoch`, if any. `state` must be the
    /// replicated state that was just [observed](Self::observe).
    #[must_use]
    pub fn next(&self, state: &State, epoch: Epoch, now: Instant) -> Option<Control> {
        let ending = |lease: &NodeLease| {
            if self.has_ended(lease, now) {
                return Some(LeaseChange::Close(lease.epoch));
            }
            self.cause(state, lease, now)?;
            Some(LeaseChange::Revoke(lease.epoch))
        };
        let change = (self.opening(state, self.me, now))
            .or_else(|| state.node_leases().find_map(ending))
            .or_else(|| self.passed_barrier(state))
            .or_else(|| {
                let mut others = self.reports.keys();
                others.find_map(|node| self.opening(state, *node, now))
            });
        change
            .map(|change| Control::Lease { epoch, change })
            .or_else(|| self.known(state, epoch))
            .or_else(|| self.way_back(state, epoch))
    }

    /// Returns the reason to revoke `lease`, if there is one.
    #[must_use]
    pub fn cause(&self, state: &State, lease: &NodeLease, now: Instant) -> Option<Cause> {
        if lease.is_revoked {
            return None;
        }
        let Some(member) = state.members().get(&lease.node) else {
            return (lease.node != self.me).then_some(Cause::Removed);
        };
        if member.start != lease.start {
            return Some(Cause::Restarted);
        }
        if lease.node == self.me {
            return None;
        }
        if self.suspects_itself(state, now) {
            return None;
        }
        let due = self.report(lease).and_then(|report| report.due);
        if self.silence(lease, now) >= self.detection.max(lease_wait(lease.length)) {
            Some(Cause::Silent)
        } else if due.is_some_and(|(.., since)| now >= since.max(self.awake_since) + LAG_MAX) {
            Some(Cause::Lagging)
        } else {
            let has_role = state
                .leases()
                .ownerships()
                .any(|(_, it)| it.is_ecmp || it.moving.is_some() || it.owner == Some(lease.epoch));
            (!state.needs_node_leases() && !has_role).then_some(Cause::Unneeded)
        }
    }

    /// Returns true if the renewals of a quorum have recently stopped. Only an ATM whose heartbeats
    /// a quorum acknowledges revokes leases, so the fault is then probably its own. The others can
    /// renew their leases without it.
    fn suspects_itself(&self, state: &State, now: Instant) -> bool {
        let recently = self.detection / 2..self.detection + SELF_SUSPICION_MAX;
        let silent = state.node_leases().filter(|lease| {
            !lease.is_revoked
                && lease.node != self.me
                && recently.contains(&self.silence(lease, now))
        });
        is_quorum(&self.voters, &Vec::from_iter(silent.map(|it| it.node)))
    }

    /// Returns for how long this process has been running without a renewal of `lease`.
    fn silence(&self, lease: &NodeLease, now: Instant) -> Duration {
        let heard = self.report(lease).map_or(Instant::BOOT, |it| it.at);
        now.saturating_since(heard.max(self.awake_since))
    }

    /// Returns the change that releases addresses removed from the cluster. This is slower than
    /// [`Self::next`], and is not urgent.
    #[must_use]
    pub fn leftovers(state: &State) -> Option<LeaseChange> {
        if !state.has_node_leases() {
            return None;
        }
        let wanted = state.all_addresses();
        let unwanted = state.leases().ownerships().filter(|(address, ownership)| {
            !wanted.contains(address) && ownership.target() != (None, false)
        });
        let addresses: Vec<IpAddr> = unwanted.map(|(address, _)| address).collect();
        (!addresses.is_empty()).then_some(LeaseChange::Release(addresses))
    }

    /// Returns the latest report from the process that holds `lease`.
    fn report(&self, lease: &NodeLease) -> Option<&Report> {
        let report = self.reports.get(&lease.node);
        report.filter(|report| report.renewal.start == lease.start)
    }

    /// Returns the change that opens a lease for `node`, if it needs one and is ready for it.
    fn opening(&self, state: &State, node: NodeId, now: Instant) -> Option<LeaseChange> {
        let Report { renewal, at, .. } = self.reports.get(&node)?;
        let is_needed = if node == self.me {
            state.needs_node_leases() || state.has_node_leases()
        } else {
            // Other ATMs must wait: the active ATM serves every address until its first lease is
            // installed.
            let own = state.leases().lease_of(self.me)?;
            state.needs_node_leases() && self.report(own)?.renewal.lease == Some(own.epoch)
        };
        let is_ready = !renewal.is_leaving
            && renewal.lease.is_none()
            && now < *at + self.detection
            && renewal.progress.covers(Progress::from_state(state))
            && state.members().get(&node)?.start == renewal.start;
        let has_room =
            state.leases().lease_of(node).is_none() && state.node_leases().count() < SLOTS.into();
        (is_needed && is_ready && has_room).then(|| LeaseChange::Open {
            node,
            start: renewal.start.clone(),
            length: renewal.length,
        })
    }

    /// Returns true if `lease` can never be valid again.
    fn has_ended(&self, lease: &NodeLease, now: Instant) -> bool {
        let report = self.report(lease);
        if report.is_some_and(|it| it.renewal.released >= lease.epoch) {
            return true;
        }
        let is_over = |at: Instant| now >= at + lease_wait(lease.length);
        let members = self.last_grants.get(&lease.epoch).into_iter().flatten();
        let members = members.filter(|(_, at)| is_over(**at));
        let members: Vec<NodeId> = members.map(|(node, _)| *node).collect();
        // Also wait after a voter change, because the old and new quorums may not overlap.
        let has_expired = is_quorum(&self.voters, &members) && is_over(self.voters_since);
        lease.is_revoked && (has_expired || planted::is(Bug::NodeLeaseNoWait))
    }

    fn passed_barrier(&self, state: &State) -> Option<LeaseChange> {
        let ownerships = state.leases().ownerships();
        let mut moves = ownerships.filter_map(|(_, it)| it.moving.as_ref());
        moves.find_map(|moving| {
            moving.waits_for.iter().find_map(|lease| {
                let report = self.report(state.leases().node_lease(*lease)?)?;
                let (lease, last_epoch) = (*lease, report.renewal.progress.last_epoch);
                (last_epoch >= moving.since).then_some(LeaseChange::Reached { lease, last_epoch })
            })
        })
    }

    /// Returns a `HashingRecorded` command for the latest version of the hash table that every ATM
    /// with an open lease has reported as recorded, unless the state already has that version.
    fn known(&self, state: &State, epoch: Epoch) -> Option<Control> {
        let has_ecmp = state.leases().ownerships().any(|(_, it)| it.is_ecmp);
        let may_get_ecmp = || state.has_node_leases() && state.shared_hosts().next().is_some();
        (has_ecmp || may_get_ecmp()).then_some(())?;
        let last = state.hashing_version();
        let mut behind = 0;
        for lease in state.node_leases() {
            if !planted::is(Bug::KnownAtOnce) {
                let version = self.report(lease)?.renewal.recorded?;
                behind = last.wrapping_sub(version).cast_signed().max(behind);
            }
        }
        let version = last.wrapping_sub(behind.cast_unsigned());
        (!state.leases().is_hashing_recorded(version))
            .then_some(Control::HashingRecorded { epoch, version })
    }

    /// Returns the next command for reverting to a plain cluster, if the configuration does not
    /// need node leases.
    fn way_back(&self, state: &State, epoch: Epoch) -> Option<Control> {
        let own = state.leases().lease_of(self.me);
        let to = own
            .filter(|it| !it.is_revoked && !state.needs_node_leases())?
            .epoch;
        let elsewhere = state.leases().ownerships().filter(|(_, ownership)| {
            let (owner, is_ecmp) = ownership.target();
            is_ecmp || owner.is_some_and(|owner| owner != to)
        });
        let addresses: Vec<IpAddr> = elsewhere.map(|(address, _)| address).collect();
        if !addresses.is_empty() {
            return Some(Control::Move {
                epoch,
                addresses,
                to,
                is_ecmp: false,
            });
        }
        let change = LeaseChange::End { above: Epoch(0) };
        (state.node_leases().count() == 1).then_some(Control::Lease { epoch, change })
    }
}
