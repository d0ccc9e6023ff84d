//! Connects the rules for node leases to a clock and to the lease cell that the data plane reads.
//!
//! Invariant: only this module writes that cell, and only under its lock. The lock is taken last:
//! after that of the state machine, and after that of the active ATM's lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dataplane::{Clock, LeaseCell};
use model::Instant;
use model::ids::{Epoch, NodeId};
use model::lease::{Lease, Voters};
use model::node_leases::rules::{ForwardingRules, Grantor, Progress, Renewal, Reply};
use model::node_leases::supervisor::Supervisor;
use model::state::State;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use crate::timing::Timing;

/// The most membership entries that are remembered. Each change of the voters takes two, and the
/// next begins only after the new voter has applied the log.
const MEMBERSHIPS_MAX: usize = 64;

/// The node lease state of this process, shared by all clones.
#[derive(Clone)]
pub(crate) struct NodeLeaseKeeper(Arc<Shared>);

struct Shared {
    me: NodeId,
    /// The token of this run.
    start: String,
    length: Duration,
    /// The engine's cell, and that of the active ATM's lease.
    cell: Arc<LeaseCell>,
    active: Arc<LeaseCell>,
    clock: Arc<dyn Clock>,
    rules: Mutex<Rules>,
    sent_table: watch::Sender<Option<SentTable>>,
    /// The renewal to send, or `None` while there is nothing to renew or to ask for.
    renewal: watch::Sender<Option<Renewal>>,
    /// Wakes the supervision when a report or an age has arrived.
    news: Notify,
}

struct Rules {
    forwarding: ForwardingRules,
    grantor: Grantor,
    supervisor: Supervisor,
    /// The voters of each membership entry of the log that may not be applied yet, by index.
    memberships: BTreeMap<u64, Voters>,
    /// The deadline of the forwarding lease, if that was valid when it was last written.
    valid_until: Option<Instant>,
    /// False if the configuration is plain, so that a revocation is no failure.
    is_needed: bool,
    lapses: u64,
}

/// The last table that the engine was sent in a cluster that has or needs node leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SentTable {
    pub(super) progress: Progress,
    lease: Option<Epoch>,
}

impl NodeLeaseKeeper {
    /// Creates the state for the run of `me` with the token `start`, which begins now.
    pub(crate) fn new(
        (me, start): (NodeId, String),
        timing: Timing,
        cell: Arc<LeaseCell>,
        active: Arc<LeaseCell>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let now = clock.now();
        let rules = Rules {
            forwarding: ForwardingRules::new(me, start.clone()),
            grantor: Grantor::new(now),
            supervisor: Supervisor::new(me, timing.detection, now),
            memberships: BTreeMap::new(),
            valid_until: None,
            is_needed: false,
            lapses: 0,
        };
        Self(Arc::new(Shared {
            me,
            start,
            length: timing.lease,
            cell,
            active,
            clock,
            rules: Mutex::new(rules),
            sent_table: watch::Sender::default(),
            renewal: watch::Sender::default(),
            news: Notify::new(),
        }))
    }

    /// Returns the epoch of this process's unrevoked lease in `state`.
    pub(crate) fn own_lease(&self, state: &State) -> Option<Epoch> {
        self.rules().forwarding.own_lease(state)
    }

    /// Follows the state in use. Must be called before the engine is sent the table of that state.
    pub(crate) fn state_changed(&self, state: &State) {
        self.rules().is_needed = state.needs_node_leases();
        self.update(|forwarding| forwarding.state_changed(state));
    }

    /// Records that the engine has been sent everything of `state`.
    pub(crate) fn table_sent(&self, state: &State) {
        let is_used = state.has_node_leases() || state.needs_node_leases();
        let table = is_used.then(|| SentTable {
            progress: Progress::from_state(state),
            lease: self.own_lease(state),
        });
        self.0.sent_table.send_replace(table);
    }

    /// Gives the engine the lease that follows from a change of the active ATM's lease. Returns
    /// false if that lease is all that counts, but the engine is past its epoch.
    pub(crate) fn active_lease_changed(&self) -> bool {
        self.update(|forwarding| {
            let is_plain = !forwarding.has_node_leases() && !forwarding.is_leaving();
            let active = self.0.active.read();
            !(is_plain && active.is_some_and(|lease| lease.epoch <= forwarding.released()))
        })
    }

    /// Returns true if the engine has no lease, and the cluster is plain.
    pub(crate) fn is_relinquished(&self) -> bool {
        let rules = self.rules();
        !rules.forwarding.has_node_leases() && self.0.cell.read().is_none()
    }

    /// Records the latest membership of the log. Must be called before its entry is acknowledged.
    pub(crate) fn set_voters(&self, at: u64, voters: &Voters) {
        let mut rules = self.rules();
        rules.supervisor.set_voters(voters, self.0.clock.now());
        rules.memberships.insert(at, voters.clone());
        if rules.memberships.len() > MEMBERSHIPS_MAX {
            rules.memberships.pop_first();
        }
    }

    /// Forgets the membership entries from index `from` on.
    pub(crate) fn log_truncated(&self, from: u64) {
        self.rules().memberships.split_off(&from);
    }

    /// Returns how often this ATM has lost a node lease that it wanted to keep.
    pub(crate) fn lapses(&self) -> u64 {
        self.rules().lapses
    }

    /// Returns true once every lease that this ATM has granted to another has expired.
    pub(crate) fn have_grants_expired(&self, state: &State) -> bool {
        let expiry = self.rules().grantor.expiry(self.0.me, state);
        self.0.clock.now() >= expiry
    }

    pub(super) fn cell(&self) -> &LeaseCell {
        &self.0.cell
    }

    /// Replies to a renewal by Raft's own `state`, which is at index `applied`. `voters` are those
    /// of that state, or `None` while there is a fork.
    pub(super) fn reply(
        &self,
        renewal: Renewal,
        (state, applied): (&State, u64),
        voters: Option<Voters>,
    ) -> Reply {
        let mut rules = self.rules();
        let now = self.0.clock.now();
        rules.memberships.retain(|at, _| *at > applied);
        let registered = state.members().get(&self.0.me);
        let has_caught_up = registered.is_some_and(|member| member.start == self.0.start);
        let voters = voters.filter(|_| has_caught_up).map(|mut voters| {
            voters.extend(rules.memberships.values().flatten().cloned());
            voters
        });
        let voters = voters.unwrap_or_default();
        let reply = rules.grantor.reply(state, &renewal, voters, now);
        if rules.supervisor.renewal_received(renewal, now) {
            self.0.news.notify_one();
        }
        reply
    }

    /// Records the reply of `from` to the renewal of `lease` that was sent at `sent`.
    pub(super) fn reply_received(
        &self,
        (lease, sent): (Option<Epoch>, Instant),
        from: NodeId,
        Reply { voters, ages }: Reply,
    ) {
        if let Some(lease) = lease {
            self.update(|forwarding| forwarding.reply_received(lease, sent, from, voters));
        }
        if !ages.is_empty() {
            self.supervise(|supervisor, now| supervisor.ages_received(from, &ages, now));
            self.0.news.notify_one();
        }
    }

    pub(super) fn sent_tables(&self) -> watch::Receiver<Option<SentTable>> {
        self.0.sent_table.subscribe()
    }

    pub(super) fn renewals(&self) -> watch::Receiver<Option<Renewal>> {
        self.0.renewal.subscribe()
    }

    /// Returns the highest epoch that the engine's cell will never have again.
    pub(super) fn released(&self) -> Epoch {
        self.rules().forwarding.released()
    }

    /// Reports from now on that the engine has `table`, and sends no frame of an epoch up to
    /// `released`.
    pub(super) fn report(&self, table: SentTable, released: Epoch) {
        let renewal = self.update(|forwarding| {
            forwarding.table_installed(table.lease);
            Some(Renewal {
                node: self.0.me,
                start: self.0.start.clone(),
                lease: forwarding.renewable(),
                length: self.0.length,
                progress: table.progress,
                // This field changes too often to report, so it is set at send time.
                applied: 0,
                released,
                is_leaving: forwarding.is_leaving(),
            })
        });
        self.set_renewal(renewal);
    }

    /// Stops the renewals until the next [`Self::report`].
    pub(super) fn stop_reporting(&self) {
        self.set_renewal(None);
    }

    /// Sends the renewal at once, although it has not changed.
    pub(super) fn renew_now(&self) {
        self.0.renewal.send_if_modified(|renewal| renewal.is_some());
    }

    /// Gives up the forwarding lease for good.
    pub(super) fn leave(&self) {
        self.update(ForwardingRules::leave);
        self.0.sent_table.send_modify(|_| {});
    }

    /// Runs `change` on the rules for the forwarding lease, and updates the engine's cell.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut ForwardingRules) -> T) -> T {
        let mut rules = self.rules();
        let result = change(&mut rules.forwarding);
        let now = self.0.clock.now();
        let lease = rules.forwarding.lease(self.0.active.read(), now);
        self.write_cell(lease);
        let until = lease.map(|lease| lease.until).filter(|until| now < *until);
        let before = std::mem::replace(&mut rules.valid_until, until);
        let is_wanted = rules.forwarding.has_node_leases() && !rules.forwarding.is_leaving();
        let is_taken = until.is_none() && rules.is_needed;
        if is_wanted && before.is_some_and(|before| before <= now || is_taken) {
            rules.lapses += 1;
        }
        result
    }

    /// Runs `act` on the supervisor with the current time.
    pub(super) fn supervise<T>(&self, act: impl FnOnce(&mut Supervisor, Instant) -> T) -> T {
        let mut rules = self.rules();
        act(&mut rules.supervisor, self.0.clock.now())
    }

    /// Waits until a new report or an age has arrived.
    pub(super) async fn news(&self) {
        self.0.news.notified().await;
    }

    fn set_renewal(&self, renewal: Option<Renewal>) {
        self.0.renewal.send_if_modified(|known| {
            let is_new = *known != renewal;
            *known = renewal;
            is_new
        });
    }

    fn write_cell(&self, lease: Option<Lease>) {
        let cell = &self.0.cell;
        match (cell.read(), lease) {
            (known, lease) if known == lease => {}
            (_, None) => cell.revoke(),
            (Some(known), Some(lease)) if known.epoch == lease.epoch => {
                if !cell.extend(lease.epoch, lease.until) {
                    cell.shorten(lease.until);
                }
            }
            (_, Some(lease)) => {
                cell.grant(lease.epoch, lease.until);
            }
        }
    }

    fn rules(&self) -> MutexGuard<'_, Rules> {
        self.0.rules.lock()
    }
}
