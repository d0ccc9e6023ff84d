//! Decides which node leases a voter renews, and how long this process may forward (ADR-0036).
//!
//! Invariant: a grant is noted before it is sent, and none follows once the state has the lease as
//! revoked. The age that a voter reports for a revoked lease therefore covers all of its grants.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::is_at_least;
use crate::Instant;
use crate::ha::lease::{Lease, Voters, lease_wait};
use crate::ids::{Epoch, NodeId};
use crate::planted::{self, Bug};
use crate::state::State;

/// The most ATMs whose renewals or grants are remembered. A group has at most seven.
pub(super) const ATMS_MAX: usize = 16;

/// A deadline that has always passed. The lease cell takes zero for "no lease".
const EXPIRED: Instant = Instant::from_nanos(1);

/// The position in the log up to which an ATM's engine and kernel have followed the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub last_epoch: Epoch,
    /// The last version of the homes.
    pub version: u32,
}

impl Progress {
    /// Returns the position of `state`.
    #[must_use]
    pub fn from_state(state: &State) -> Self {
        Self {
            last_epoch: state.last_epoch(),
            version: state.homes.last_version,
        }
    }

    /// Returns true if this position is `other` or a later one.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.last_epoch >= other.last_epoch && is_at_least(self.version, other.version)
    }
}

/// A request to renew a lease, or to open one. It is also the sender's report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewal {
    pub node: NodeId,
    /// The token of the sender's run.
    pub start: String,
    /// The lease that the sender's engine has the table for.
    pub lease: Option<Epoch>,
    /// The length of the sender's leases.
    pub length: Duration,
    pub progress: Progress,
    /// The index of the last entry that the sender has applied. Its new connections wait for that.
    pub applied: u64,
    /// The sender will never again forward in this epoch or an earlier one.
    pub released: Epoch,
    /// True if the sender is shutting down, and wants no further lease.
    pub is_leaving: bool,
}

/// A member's reply to a [`Renewal`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// Empty if the renewal is refused. Otherwise the voter sets of every membership from the one
    /// that the member has applied to the latest in its log.
    pub voters: Voters,
    /// For each lease that the member knows as revoked, the time since it may last have granted it.
    pub ages: Vec<(Epoch, Duration)>,
}

/// The grants that this process has given.
#[derive(Clone, Debug)]
pub struct Grantor {
    /// No grant that is missing from `grants` was given after this instant.
    forgotten: Instant,
    grants: BTreeMap<NodeId, Instant>,
    /// The longest lease that was asked for.
    longest: Duration,
}

impl Grantor {
    /// Creates the state for a process that started at `started`.
    #[must_use]
    pub const fn new(started: Instant) -> Self {
        Self {
            forgotten: started,
            grants: BTreeMap::new(),
            longest: Duration::ZERO,
        }
    }

    /// Replies to a renewal by the applied `state`, which must not change during the call.
    ///
    /// `voters` is as in [`Reply::voters`]. Pass an empty list while this process has a fork, and
    /// until it has applied its own registration: before a restart, it may have applied more.
    pub fn reply(
        &mut self,
        state: &State,
        renewal: &Renewal,
        mut voters: Voters,
        now: Instant,
    ) -> Reply {
        let is_wanted = renewal.lease.is_some_and(|epoch| {
            let is_unapplied = state.has_node_leases() && epoch > state.last_epoch();
            let lease = state.leases().node_lease(epoch);
            lease.map_or(is_unapplied, |lease| {
                lease.node == renewal.node && !lease.is_revoked
            })
        });
        let revoked = state.node_leases().filter(|lease| lease.is_revoked);
        let ages = revoked.map(|lease| {
            let granted = self.grants.get(&lease.node).copied().unwrap_or_default();
            (
                lease.epoch,
                now.saturating_since(granted.max(self.forgotten)),
            )
        });
        let ages = ages.collect();
        if is_wanted && !voters.is_empty() {
            self.note_grant(renewal, now);
        } else if !(planted::is(Bug::GrantAfterRevoke) && renewal.lease.is_some()) {
            voters.clear();
        }
        Reply { voters, ages }
    }

    /// Returns the time by which every lease that this process has granted to another ATM than
    /// `me` has expired. `state` gives the lengths of those from before the start.
    #[must_use]
    pub fn expiry(&self, me: NodeId, state: &State) -> Instant {
        let others = self.grants.iter().filter(|(node, _)| **node != me);
        let last = others.map(|(_, at)| *at).fold(self.forgotten, Ord::max);
        let lengths = state.node_leases().map(|lease| lease.length);
        if planted::is(Bug::NodeLeaseNoWait) {
            return last;
        }
        last + lease_wait(lengths.fold(self.longest, Ord::max))
    }

    fn note_grant(&mut self, renewal: &Renewal, now: Instant) {
        if self.grants.len() >= ATMS_MAX && !self.grants.contains_key(&renewal.node) {
            self.grants.clear();
            self.forgotten = now;
        }
        self.grants.insert(renewal.node, now);
        self.longest = self.longest.max(renewal.length);
    }
}

/// The forwarding lease of this process: the active ATM's lease in a plain cluster, and otherwise
/// its node lease.
#[derive(Clone, Debug)]
pub struct ForwardingRules {
    me: NodeId,
    start: String,
    has_node_leases: bool,
    own: Option<OwnLease>,
    /// The current ownership, and the one in which this process is about to end the leases.
    leader_epoch: Epoch,
    ending_in: Option<Epoch>,
    /// The highest epoch that the engine has been given, and the highest that it never gets again.
    given: Epoch,
    released: Epoch,
    is_leaving: bool,
}

#[derive(Clone, Debug)]
struct OwnLease {
    epoch: Epoch,
    length: Duration,
    /// True once the engine has a table with this lease.
    is_installed: bool,
    /// For each member, the send time of the latest renewal that it granted, and its voters.
    grants: BTreeMap<NodeId, (Instant, Voters)>,
    until: Instant,
}

impl ForwardingRules {
    /// Creates the state for the run of `me` that has the token `start`.
    #[must_use]
    pub const fn new(me: NodeId, start: String) -> Self {
        Self {
            me,
            start,
            has_node_leases: false,
            own: None,
            leader_epoch: Epoch(0),
            ending_in: None,
            given: Epoch(0),
            released: Epoch(0),
            is_leaving: false,
        }
    }

    /// Returns the epoch of this process's unrevoked lease in `state`.
    #[must_use]
    pub fn own_lease(&self, state: &State) -> Option<Epoch> {
        let lease = state.leases().lease_of(self.me)?;
        (lease.start == self.start && !lease.is_revoked).then_some(lease.epoch)
    }

    /// Follows the state in use. Call this before the engine gets the table of that state.
    pub fn state_changed(&mut self, state: &State) {
        self.has_node_leases = state.has_node_leases();
        self.leader_epoch = state.leader_epoch().map(|it| it.epoch).unwrap_or_default();
        self.ending_in
            .take_if(|epoch| *epoch != self.leader_epoch || !state.has_node_leases());
        let own = self
            .own_lease(state)
            .and_then(|it| state.leases().node_lease(it));
        if own.map(|it| it.epoch) != self.own.as_ref().map(|it| it.epoch) {
            self.own = own.map(|lease| OwnLease {
                epoch: lease.epoch,
                length: lease.length,
                is_installed: false,
                grants: BTreeMap::new(),
                until: EXPIRED,
            });
        }
    }

    /// Records that the engine has acknowledged a table with `lease` (P3).
    pub fn table_installed(&mut self, lease: Option<Epoch>) {
        if let Some(own) = self.own.as_mut().filter(|own| Some(own.epoch) == lease) {
            own.is_installed = true;
        }
    }

    /// Returns the lease to renew, which the engine has the table for.
    #[must_use]
    pub fn renewable(&self) -> Option<Epoch> {
        let own = self.own.as_ref().filter(|own| own.is_installed)?;
        (own.epoch > self.released).then_some(own.epoch)
    }

    /// Records the reply of `from` to the renewal of `lease` that was sent at `sent`.
    pub fn reply_received(&mut self, lease: Epoch, sent: Instant, from: NodeId, voters: Voters) {
        // After a fork is dropped, the same lease is back while the engine may still have the
        // fork's table, with all addresses. A renewal from before the fork must not count then.
        let own = self.own.as_mut().filter(|own| own.is_installed);
        let Some(own) = own.filter(|own| own.epoch == lease) else {
            return;
        };
        own.grants.retain(|_, (at, _)| sent < *at + own.length);
        if voters.is_empty() || own.grants.get(&from).is_some_and(|(at, _)| *at > sent) {
            return;
        }
        own.grants.insert(from, (sent, voters));
        let times = own.grants.values().map(|(at, _)| *at);
        let times = times.filter(|at| *at <= sent && own.until < *at + own.length);
        if let Some(at) = times.filter(|at| has_quorum(&own.grants, *at)).max() {
            own.until = own.until.max(at + own.length);
        }
    }

    /// Stops using grants for as long as `ownership` lasts. Call this before proposing the end of
    /// the leases: a successor that finds a plain cluster waits only for the active ATM's lease.
    pub const fn begin_ending(&mut self, leader_epoch: Epoch) {
        self.ending_in = Some(leader_epoch);
    }

    /// Returns true from [`Self::begin_ending`] until the leases or that ownership have ended.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.ending_in == Some(self.leader_epoch)
    }

    /// Gives up the forwarding lease for good, because the process is shutting down.
    pub fn leave(&mut self) {
        self.is_leaving = true;
        let own = self.own.as_ref().map(|own| own.epoch).unwrap_or_default();
        self.released = self.released.max(own);
    }

    #[must_use]
    pub const fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Returns true if the state in use has node leases.
    #[must_use]
    pub(in crate::ha) const fn has_node_leases(&self) -> bool {
        self.has_node_leases
    }

    /// Returns the highest epoch in which [`Self::lease`] will never return a lease again.
    #[must_use]
    pub const fn released(&self) -> Epoch {
        self.released
    }

    /// Returns the lease that the engine must have, given the `active` ATM's lease of this process.
    ///
    /// The deadline may have passed, and may be earlier than before. Epochs never fall, and after
    /// `None` the next lease has a higher one.
    pub fn lease(&mut self, active: Option<Lease>, now: Instant) -> Option<Lease> {
        let wanted = if self.has_node_leases {
            self.node_lease(active)
        } else {
            active
        };
        let wanted = wanted.filter(|lease| {
            let is_next = lease.epoch > self.given && now < lease.until;
            !self.is_leaving
                && lease.epoch > self.released
                && (lease.epoch == self.given || is_next)
        });
        match wanted {
            Some(lease) => self.given = lease.epoch,
            None => self.released = self.released.max(self.given),
        }
        wanted
    }

    fn node_lease(&self, active: Option<Lease>) -> Option<Lease> {
        // The first lease continues the epoch in which the engine serves all addresses already.
        let own = self.own.as_ref();
        let own = own.filter(|own| own.is_installed || own.epoch == self.given)?;
        let granted = if self.is_ending() { EXPIRED } else { own.until };
        Some(Lease {
            epoch: own.epoch,
            until: active.map_or(granted, |active| active.until.max(granted)),
        })
    }
}

/// Returns true if some of the members that granted a renewal sent at `since` or later are a
/// majority of every voter set that one of them reports.
///
/// One member is never enough: the learner of a sole voter may serve alone (ADR-0031).
fn has_quorum(grants: &BTreeMap<NodeId, (Instant, Voters)>, since: Instant) -> bool {
    let recent = grants.iter().filter(|(_, (at, _))| *at >= since);
    let mut nodes: Vec<NodeId> = recent.map(|(node, _)| *node).collect();
    while nodes.len() > 1 {
        let is_unmet = |node: &NodeId| grants.get(node).is_none_or(|it| !is_quorum(&it.1, &nodes));
        match nodes.iter().position(is_unmet) {
            Some(at) => nodes.swap_remove(at),
            None => return true,
        };
    }
    false
}

/// Returns true if the distinct `nodes` are a majority of every voter set, and there is such a set.
pub(super) fn is_quorum(voters: &Voters, nodes: &[NodeId]) -> bool {
    let has_majority = |set: &BTreeSet<NodeId>| {
        nodes.iter().filter(|it| set.contains(*it)).count() > set.len() / 2
    };
    !voters.is_empty() && voters.iter().all(has_majority)
}
