//! Makes all failover decisions, and performs no IO (docs/design/failover.md). The daemon's driver
//! and the lease simulation both run this code.
//!
//! The caller passes events to [`Controller::step`], gives the engine the resulting lease, and only
//! then runs the actions. It holds the locks on the state and on the [`Leases`] during a step.
//! Appends, votes and renewals go directly to the leases on arrival.
//!
//! Invariant: each [`Task`] has at most one action in flight, and tasks never wait for each other.
//! A hung disk therefore cannot delay a tie-breaker renewal.

mod context;
mod leadership;
mod migration;
mod moves;
mod stall;
mod standalone;
mod successor;
mod supervision;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub(super) use context::Context;
use model::Instant;
use model::command::{Control, Response};
use model::connections::handover::Handover;
use model::ha::beacon::{Beacon, Request};
use model::ids::{Epoch, NodeId};
use model::state::State;

use super::fitness::Fitness;
use super::leases::Leases;
use super::serving::Serving;
use crate::lease::Term;
use crate::takeover::{SwitchedOver, SwitchoverError, Timeline};
use crate::tie_breaker::{Change, TieBreakerRules};

/// Cache lifetime of the address groups, which are slow to derive. Within a configuration version,
/// they change only when the last connections from an earlier version end.
const GROUPS_FOR: Duration = Duration::from_secs(1);

/// The failover state of one atmd process.
#[derive(Debug)]
pub struct Controller {
    settings: Settings,
    leadership: leadership::Leadership,
    stall: stall::Stall,
    standalone: standalone::Standalone,
    migration: migration::Migration,
    supervision: supervision::Supervision,
    moves: moves::Moves,
    serving: Arc<Serving>,
    groups_until: Instant,
}

/// The identity and the timeouts of this process.
#[derive(Clone, Debug)]
pub struct Settings {
    pub me: NodeId,
    /// This ATM's name in `AtmPool`.
    pub name: String,
    pub heartbeat: Duration,
    /// The duration of this ATM's leases.
    pub lease: Duration,
    /// The timeout after which a silent ATM is considered failed.
    pub detection: Duration,
}

/// The conditions at the time of a step.
#[derive(Clone, Copy)]
pub struct Observation<'a> {
    /// The replicated state, and the index of the last entry applied to it.
    pub replicated: &'a State,
    pub applied: u64,
    /// The forked state that this ATM uses while it has no quorum.
    pub fork: Option<&'a State>,
    /// The index of the last entry in the local log.
    pub last_index: u64,
    /// The term in which this process is the Raft leader with a committed vote.
    pub leading: Option<Term>,
    /// The latest membership in the log, sorted by node ID.
    pub members: &'a [Member],
    /// This ATM's own fitness.
    pub fitness: &'a Fitness,
    /// True once this process is registered in the replicated state.
    pub is_registered: bool,
    /// True while another program has the addresses (ADR-0047).
    pub is_migrating: bool,
    pub is_stopping: bool,
    /// True while an operator asks this ATM to enable itself without a quorum. It may then take
    /// over although it is disabled.
    pub is_enabling: bool,
    /// True if the current write of the Raft log is slow.
    pub is_disk_stalled: bool,
    /// True if so many entries wait for this ATM's disk that it must stop adding to them.
    pub is_log_full: bool,
    /// `None` on a witness, which has no packet port.
    pub link: Option<Link>,
}

/// This ATM's view of a cluster member.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: NodeId,
    pub name: String,
    pub is_voter: bool,
    pub is_stopping: bool,
    /// The index of the last log entry that the member has acknowledged to this leader.
    pub matched: Option<u64>,
    /// `None` if the member has not replied to the latest query.
    pub fitness: Option<Fitness>,
    /// `None` unless the member has replied that it is in migration mode.
    pub migration: Option<MigrationHost>,
}

/// The host of an ATM that is in migration mode (ADR-0047).
#[derive(Clone, Debug, Default)]
pub struct MigrationHost {
    /// An address of the cluster that another program has there.
    pub address: Option<IpAddr>,
    pub runs_keepalived: bool,
    /// The MAC addresses of the ATM's interfaces, as in [`Outcome::Answers`].
    pub macs: Vec<String>,
}

/// The conditions for serving without a quorum (ADR-0031).
#[derive(Clone, Copy, Debug, Default)]
pub struct Link {
    /// True if the cluster has a tie-breaker. Otherwise the other fields have their defaults.
    pub is_configured: bool,
    /// The tie-breaker's address, if known and usable.
    pub tie_breaker: Option<IpAddr>,
    /// True if another member could take over using the tie-breaker.
    pub has_peer: bool,
    /// True if all interfaces have a carrier.
    pub has_carrier: bool,
    /// True if this ATM has detected that it cannot receive another member's beacons.
    pub is_deaf: bool,
}

/// Something that has happened since the last step.
#[derive(Clone, Debug)]
pub enum Event {
    /// A task's action has completed.
    Done(Task, Result<Outcome, String>),
    /// A switchover was requested. Wait for [`Report::Response`] before passing another request.
    Switchover(SwitchoverRequest),
    Beacon(Beacon),
    /// Another host has answered for a VIP.
    VipClaimed,
    /// A tie-breaker reply arrived at this time. Deliver earlier beacons and VIP claims first.
    TieBreakerReply(Instant),
}

/// A request to transfer the active role.
#[derive(Clone, Debug)]
pub struct SwitchoverRequest {
    /// The name of the successor, or `None` for the best one.
    pub to: Option<String>,
    /// The reason, for the event log.
    pub why: String,
}

/// A sequence of actions that runs concurrently with other tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Acquires the leader lease after an election, and performs switchovers.
    Leadership,
    /// Forks the state, and prepares a takeover without a quorum.
    Standalone,
    /// Opens, revokes and closes the node leases.
    Supervision,
    /// Moves the address group with this index.
    Move(usize),
    /// Waits for another program to give up the addresses.
    Migration,
}

/// Work for the caller, which reports completion with [`Event::Done`]. Raft calls need a timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Commit the first configuration. Returns [`Outcome::Response`].
    ProposeConfig,
    /// Commit a command through Raft, even if there is a fork. Returns [`Outcome::Response`].
    Propose(Control),
    /// Wait until all entries currently in the log are applied.
    AwaitCommit,
    /// Like `AwaitCommit`, but then commit a blank entry to prove that a majority can write.
    TestCommit,
    /// Wait until the engine has all applied entries and the initial firewall rules are installed.
    Barrier,
    /// Wait until the engine has seen the current lease. May fail only after a lease wait, or if
    /// the engine has ended.
    Flush,
    /// Let the engine stop while the lease is valid, because a revocation discards the frames that
    /// it is about to send. Nothing relies on the result.
    Quiesce,
    /// Wait until the engine has stopped forwarding. Returns [`Outcome::Recorded`]. May fail as
    /// `Flush` does.
    Relinquish,
    /// Wait until this member has the whole log. Fails at the deadline.
    CatchUp(NodeId, Instant),
    /// Start to transfer Raft's leadership to this member.
    Transfer(NodeId),
    /// Fork the state, including all log entries, unless a fork already exists.
    Fork,
    /// Apply a command to the fork. Returns [`Outcome::Response`] unless the fork is gone.
    ApplyToFork(Control),
    /// Persist this epoch, so that it is not reused after a restart. With a bad disk, this
    /// completes early, and the write goes on.
    SaveEpoch(Epoch),
    /// Commit the command, if there is one. Then commit the fork's changes, and drop the fork.
    Merge(Epoch, Option<Control>),
    DiscardFork,
    /// Ask by ARP or NDP for this address, or for all. Returns [`Outcome::Answers`].
    ProbeAddresses(Option<IpAddr>),
    /// Install the roles and the firewall rules for the addresses.
    EndMigration,
}

/// The result of an [`Action`] that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Response(Response),
    /// The services that had no live unrecorded connection when forwarding stopped.
    Recorded(Handover),
    /// The addresses for which a host has answered, each with its MAC address.
    Answers(Vec<(IpAddr, String)>),
}

/// A decision to publish in the log, as an event, or through the API.
#[derive(Clone, Debug)]
pub enum Report {
    Elected(Term),
    /// This leader is transferring leadership instead of becoming active.
    SteppingDown {
        to: String,
        why: String,
    },
    /// The successor has not taken the leadership in time.
    StepDownTimedOut,
    /// The leader lease of this term has begun.
    Acquired(Term, Timeline),
    /// The timeline of a takeover without a quorum, reported when its lease begins.
    TookOverAlone(Timeline),
    Deposed(Epoch),
    /// The successor has caught up, so the switchover goes ahead.
    SwitchingOver {
        to: String,
        why: String,
    },
    Releasing,
    /// The result of the latest [`Event::Switchover`].
    Response(Result<SwitchedOver, SwitchoverError>),
    /// The result of an automatic switchover.
    SwitchedOver(Result<SwitchedOver, SwitchoverError>),
    /// The active ATM continues on a fork. Unless its log is stalled, it has lost its quorum.
    Forking {
        is_stalled: bool,
    },
    /// The fork is ready for a takeover.
    Prepared(Timeline),
    Standalone(Change),
    /// A description of a change to the node leases.
    NodeLeases {
        text: String,
        is_failure: bool,
    },
    /// A description of an address group's move.
    Moved(String),
    /// The reason why the active ATM is in migration mode has changed.
    Migrating(Option<String>),
}

/// The result of [`Controller::step`].
#[derive(Debug, Default)]
pub struct Step {
    pub actions: Vec<(Task, Action)>,
    /// The time by which the timeout of each commit in these actions is extended.
    pub patience: Duration,
    /// A beacon and a request for the tie-breaker, to be sent now.
    pub request: Option<Request>,
    /// True to send a renewal now. The replies show when a revoked lease expires.
    pub renews_now: bool,
    pub reports: Vec<Report>,
    /// The deadline for the next step. Call `step` earlier if an event occurs, the observation
    /// changes, a heartbeat or its reply arrives, or a lease becomes valid or invalid.
    pub wake: Instant,
}

impl Controller {
    /// Creates the controller of a backup that starts `now`.
    pub fn new(settings: Settings, now: Instant) -> Self {
        Self {
            leadership: leadership::Leadership::new(&settings),
            standalone: standalone::Standalone::new(&settings, now),
            stall: Default::default(),
            migration: Default::default(),
            supervision: Default::default(),
            moves: Default::default(),
            serving: Arc::default(),
            groups_until: now,
            settings,
        }
    }

    /// Handles `events` in order, and decides what to do next.
    pub fn step(
        &mut self,
        events: Vec<Event>,
        leases: &mut Leases,
        seen: Observation<'_>,
        now: Instant,
    ) -> Step {
        let mut cx = Context::new(&self.settings, leases, seen, now);
        let state = cx.state();
        if state.has_node_leases() || state.needs_node_leases() {
            cx.groups = Arc::clone(&self.serving.groups);
            let is_stale =
                now >= self.groups_until || state.generation() != self.serving.generation;
            if is_stale || cx.groups.is_empty() {
                (cx.groups, self.groups_until) = (state.address_groups().into(), now + GROUPS_FOR);
            }
        }
        cx.has_tie_breaker = self.standalone.rules.answers();
        self.stall.step(&mut cx);
        for event in events {
            match event {
                Event::Done(Task::Leadership, result) => self.leadership.complete(&mut cx, result),
                Event::Done(Task::Standalone, result) => self.standalone.complete(&mut cx, result),
                Event::Done(Task::Supervision, result) => {
                    self.supervision.complete(&mut cx, &result)
                }
                Event::Done(Task::Move(at), result) => self.moves.complete(&mut cx, at, &result),
                Event::Done(Task::Migration, result) => self.migration.complete(&cx, result),
                Event::Switchover(request) => self.leadership.successors.request(request),
                Event::Beacon(beacon) => self.standalone.beacon_received(&mut cx, beacon),
                Event::VipClaimed => self.standalone.rules.vip_claimed(),
                Event::TieBreakerReply(at) => {
                    self.standalone
                        .rules
                        .reply_received(&mut cx.leases.leader, at, now);
                }
            }
        }
        cx.is_damped = self.leadership.successors.observe_owner(&cx);
        self.standalone.step(&mut cx);
        cx.ready_peer = self.standalone.rules.ready_peer(now);
        cx.leases.refresh(now);
        self.leadership.step(&mut cx, &mut self.standalone.rules);
        // A lease that is opened now could get into a fork that must not have one.
        if !self.standalone.is_forking() {
            self.supervision.step(&mut cx);
        }
        self.moves.step(&mut cx);
        self.migration.step(&mut cx);
        let lease = cx.leases.refresh(now).filter(|lease| now < lease.until);
        for lease in lease.into_iter().chain(cx.leases.leader_lease()) {
            cx.wake_at(lease.until);
        }
        let mut serving = self.serving.next(&mut cx, lease.map(|lease| lease.epoch));
        serving.is_survivor = seen.members.len() == 2
            && !cx.groups.is_empty()
            && self.standalone.rules.is_taking_over(&cx.leases.leader, now);
        if serving != *self.serving {
            self.serving = Arc::new(serving);
        }
        cx.step.patience = self.leadership.failover.patience();
        cx.step
    }

    /// Returns the serving state as of the last step. The `Arc` is replaced only if the value
    /// changes.
    pub const fn serving(&self) -> &Arc<Serving> {
        &self.serving
    }

    /// Returns the epoch that the cluster has given to this ATM, unless a switchover has begun.
    /// Its lease may have expired.
    pub fn active(&self) -> Option<Epoch> {
        self.leadership.failover.active()
    }

    pub const fn tie_breaker(&self) -> &TieBreakerRules {
        &self.standalone.rules
    }
}
