//! Decides which node leases a voter renews, and how long this process may forward (ADR-0036).
//!
//! Invariant: a voter records each grant before sending it, and stops granting a lease once it has
//! applied the revocation. The age reported for a revoked lease therefore accounts for all of that
//! voter's grants.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::ha::node_leases::is_at_least;
use model::ids::{Epoch, NodeId};
use model::lease::Lease;
use model::planted::Bug;
use model::state::State;
use model::{Instant, planted};

use crate::lease::{Voters, lease_wait};

/// Limit on the ATMs whose renewals or grants are tracked. A cluster has at most seven.
pub(super) const ATMS_MAX: usize = 16;

/// A deadline that is always in the past. Not zero, which the lease cell treats as "no lease".
const EXPIRED: Instant = Instant::from_nanos(1);

/// The log position that an ATM's engine and kernel have caught up to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub last_epoch: Epoch,
    /// The last version of the hash table.
    pub version: u32,
}

impl Progress {
    /// Returns the position of `state`.
    #[must_use]
    pub fn from_state(state: &State) -> Self {
        Self {
            last_epoch: state.last_epoch(),
            version: state.hashing_version(),
        }
    }

    /// Returns true if this position is `other` or a later one.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.last_epoch >= other.last_epoch && is_at_least(self.version, other.version)
    }
}

/// A request to renew or open a lease. It also reports the sender's progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewal {
    pub node: NodeId,
    /// The start token of the sender's atmd process.
    pub start: String,
    /// The lease in the forwarding table that the sender's engine has installed.
    pub lease: Option<Epoch>,
    /// The duration of the sender's leases.
    pub length: Duration,
    pub progress: Progress,
    /// The last version of the hash table for which the sender has recorded the connections that it
    /// knows in the remapped slots (ADR-0037).
    pub recorded: Option<u32>,
    /// The sender's last applied log index. Its new connections stall if this index lags.
    pub applied: u64,
    /// The sender will never again forward in this epoch or an earlier one.
    pub released: Epoch,
    /// True if the sender is shutting down, and wants no further lease.
    pub is_leaving: bool,
}

/// A member's reply to a [`Renewal`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// The voter sets of all memberships, from the last one that the member applied to the latest
    /// in its log. An empty list means that the renewal is refused.
    pub voters: Voters,
    /// For each revoked lease, the time since the member may last have renewed it.
    pub ages: Vec<(Epoch, Duration)>,
    /// True if the lease is over, and other ATMs may have its addresses (ADR-0057).
    pub is_closed: bool,
}

/// Tracks the lease renewals that this process has granted.
#[derive(Clone, Debug)]
pub struct Grantor {
    /// An upper bound on the time of any grant that is missing from `grants`.
    forgotten: Instant,
    grants: BTreeMap<NodeId, Instant>,
    /// The longest lease duration requested so far.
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

    /// Replies to a renewal based on the applied `state`, which must not change during the call.
    ///
    /// `voters` is as in [`Reply::voters`]. Pass an empty list while this process has a fork. Also
    /// pass an empty list until the process has applied its own registration, because until then
    /// its state may be older than it was before the restart.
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
        Reply {
            voters,
            ages,
            is_closed: false,
        }
    }

    /// Returns the time by which all leases granted to ATMs other than `me` will have expired.
    /// `state` provides the durations of leases granted before this process started.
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

/// Computes this process's forwarding lease, which is the leader lease in a plain cluster and the
/// node lease otherwise.
#[derive(Clone, Debug)]
pub struct ForwardingRules {
    me: NodeId,
    start: String,
    has_node_leases: bool,
    own: Option<OwnLease>,
    /// The current leader epoch. `ending_in` is the epoch in which this process began to end the
    /// node leases.
    leader_epoch: Epoch,
    ending_in: Option<Epoch>,
    /// The highest epoch given to the engine, and the highest epoch released permanently.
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
    /// For each member, the send time of the latest renewal it granted, and the voters it reported.
    grants: BTreeMap<NodeId, (Instant, Voters)>,
    until: Instant,
    /// Grants of renewals that were sent before this time do not count.
    discarded_at: Instant,
}

impl ForwardingRules {
    /// Creates the state for member `me`, whose atmd process has the start token `start`.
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

    /// Updates the lease from `state`. Call this before sending that state's table to the engine.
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
                discarded_at: Instant::BOOT,
            });
        }
    }

    /// Records that the engine has acknowledged a table with `lease` (P3).
    pub fn table_installed(&mut self, lease: Option<Epoch>) {
        if let Some(own) = self.own.as_mut().filter(|own| Some(own.epoch) == lease) {
            own.is_installed = true;
        }
    }

    /// Returns the lease to renew, once the engine has installed its forwarding table.
    #[must_use]
    pub fn renewable(&self) -> Option<Epoch> {
        let own = self.own.as_ref().filter(|own| own.is_installed)?;
        (own.epoch > self.released).then_some(own.epoch)
    }

    /// Records the reply of `from` to the renewal of `lease` that was sent at `sent`.
    pub fn reply_received(&mut self, lease: Epoch, sent: Instant, from: NodeId, voters: Voters) {
        // Ignore grants until the table is installed. Dropping a fork restores the same lease while
        // the engine may still serve all addresses, so a renewal from before the fork must not
        // count.
        let own = self.own.as_mut().filter(|own| own.is_installed);
        let Some(own) = own.filter(|own| own.epoch == lease && sent >= own.discarded_at) else {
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

    /// Lets the node lease expire now. Only a quorum's grants of a later renewal restore it.
    pub(crate) fn discard_grants(&mut self, now: Instant) {
        if let Some(own) = &mut self.own {
            own.grants.clear();
            (own.until, own.discarded_at) = (EXPIRED, now);
        }
    }

    /// Stops using grants for the rest of `leader_epoch`. Call this before proposing to end the
    /// node leases: a successor that finds a plain cluster waits only for the active ATM's lease.
    pub const fn begin_ending(&mut self, leader_epoch: Epoch) {
        self.ending_in = Some(leader_epoch);
    }

    /// Returns true from [`Self::begin_ending`] until the node leases or the leader epoch end.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.ending_in == Some(self.leader_epoch)
    }

    /// Releases the forwarding lease permanently, because the process is shutting down.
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
    pub(crate) const fn has_node_leases(&self) -> bool {
        self.has_node_leases
    }

    /// Returns the highest epoch in which [`Self::lease`] will never return a lease again.
    #[must_use]
    pub const fn released(&self) -> Epoch {
        self.released
    }

    /// Returns the lease for the engine. `active` is this process's leader lease.
    ///
    /// The deadline may have passed, and may move backwards. Epochs never decrease, and the first
    /// lease after `None` has a higher epoch.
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
        // The first node lease needs no new forwarding table, because the engine is already serving
        // all addresses in the same epoch.
        let own = self.own.as_ref();
        let own = own.filter(|own| own.is_installed || own.epoch == self.given)?;
        let granted = if self.is_ending() { EXPIRED } else { own.until };
        Some(Lease {
            epoch: own.epoch,
            until: active.map_or(granted, |active| active.until.max(granted)),
        })
    }
}

/// Returns true if a quorum has granted renewals that were sent at or after `since`. The granting
/// members must form a majority of every voter set that they report.
///
/// One member is never enough, because the learner in a cluster with a sole voter may serve alone
/// (ADR-0031).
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

/// Returns true if `voters` is not empty and the distinct `nodes` are a majority of each set.
pub(super) fn is_quorum(voters: &Voters, nodes: &[NodeId]) -> bool {
    let has_majority = |set: &BTreeSet<NodeId>| {
        nodes.iter().filter(|it| set.contains(*it)).count() > set.len() / 2
    };
    !voters.is_empty() && voters.iter().all(has_majority)
}
