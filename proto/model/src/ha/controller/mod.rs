//! Makes every decision about failover, and performs no IO (ADR-0045). The daemon's driver and the
//! lease simulation both run this code.
//!
//! The caller passes what has happened to [`Controller::step`], gives the engine the resulting
//! lease, and only then runs the actions. It holds the locks on the state and on the [`Leases`]
//! during a step. Appends, votes and renewals go to the leases directly, when they arrive.
//!
//! Invariant: each [`Task`] has at most one action in flight, and none waits for another's. So a
//! hung disk delays no renewal by the tie-breaker.

mod context;
mod leadership;
mod moves;
mod standalone;
mod successor;
mod supervision;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::fitness::Fitness;
use super::leases::Leases;
use super::serving::Serving;
use crate::Instant;
use crate::command::{Control, Response};
use crate::ha::failover::{StopReason, SwitchedOver, SwitchoverError, Timeline};
use crate::ha::lease::Term;
use crate::ha::tie_breaker::{Beacon, Change, Request, TieBreakerRules};
use crate::ids::{Epoch, NodeId, VirtualServiceId};
use crate::state::State;
pub(super) use context::Context;

/// The time for which the address groups of one version are reused. Deriving them is slow, and
/// they change without a version only when the last connections of an earlier one end.
const GROUPS_FOR: Duration = Duration::from_secs(1);

/// The failover state of one run of atmd.
#[derive(Debug)]
pub struct Controller {
    settings: Settings,
    leadership: leadership::Leadership,
    standalone: standalone::Standalone,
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
    /// The length of its leases.
    pub lease: Duration,
    /// The silence after which another ATM counts as failed.
    pub detection: Duration,
}

/// The conditions at the time of a step.
#[derive(Clone, Copy)]
pub struct Observation<'a> {
    /// Raft's own state, and the index of the last entry in it.
    pub replicated: &'a State,
    pub applied: u64,
    /// The state on which this ATM works while it has no quorum.
    pub fork: Option<&'a State>,
    /// The index of the last entry in the local log.
    pub last_index: u64,
    /// The term in which this process is the Raft leader with a committed vote.
    pub leading: Option<Term>,
    /// The latest membership in the log, sorted by node ID.
    pub members: &'a [Member],
    /// This ATM's own fitness.
    pub fitness: &'a Fitness,
    /// True once the replicated state has the registration of this run.
    pub is_registered: bool,
    pub is_stopping: bool,
    /// True if flushing the Raft log is taking too long.
    pub is_disk_stalled: bool,
    /// `None` on a witness, which has no packet port.
    pub link: Option<Link>,
}

/// A member of the cluster, as this ATM knows it.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: NodeId,
    pub name: String,
    pub is_voter: bool,
    pub is_stopping: bool,
    /// The index of the last log entry that it has acknowledged to this leader.
    pub matched: Option<u64>,
    /// `None` if it has not replied to the latest query.
    pub fitness: Option<Fitness>,
}

/// The conditions for serving without a quorum (ADR-0031).
#[derive(Clone, Copy, Debug, Default)]
pub struct Link {
    /// True if the cluster has a tie-breaker. Otherwise the other fields have their defaults.
    pub is_configured: bool,
    /// The address of the tie-breaker, if that is known and usable.
    pub tie_breaker: Option<IpAddr>,
    /// True if another member could take over by the tie-breaker.
    pub has_peer: bool,
    /// True if all interfaces have a carrier.
    pub has_carrier: bool,
    /// True if another member's beacons are known not to arrive.
    pub is_deaf: bool,
}

/// Something that has happened since the last step.
#[derive(Clone, Debug)]
pub enum Event {
    /// The action of a task has ended.
    Done(Task, Result<Outcome, String>),
    /// A switchover is requested. Pass the next one only after [`Report::Response`].
    Switchover(SwitchoverRequest),
    Beacon(Beacon),
    /// Another host has answered for a VIP.
    VipClaimed,
    /// A reply of the tie-breaker arrived at this time. Pass earlier beacons and claims first.
    TieBreakerReply(Instant),
}

/// A request to pass on the active role.
#[derive(Clone, Debug)]
pub struct SwitchoverRequest {
    /// The name of the successor, or `None` for the best one.
    pub to: Option<String>,
    /// The reason, for the event log.
    pub why: String,
}

/// A sequence of actions that runs beside the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Takes the leader lease after an election, and passes it on.
    Leadership,
    /// Forks the state, and prepares a takeover without a quorum.
    Standalone,
    /// Opens, revokes and closes the node leases.
    Supervision,
    /// Moves the address group with this index.
    Move(usize),
}

/// Work for the caller, which reports its end as [`Event::Done`]. Raft's work needs a timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Commit the first configuration. Returns [`Outcome::Response`].
    ProposeConfig,
    /// Commit a command through Raft, even if there is a fork. Returns [`Outcome::Response`].
    Propose(Control),
    /// Wait until the entries that are in the log now are applied.
    AwaitCommit,
    /// The same, and then commit a blank entry, which proves that a majority can write.
    TestCommit,
    /// Wait until the engine has all applied entries, and the host its first firewall rules.
    Barrier,
    /// Wait until the engine has seen the current lease.
    Flush,
    /// Wait until the engine has stopped forwarding. Returns [`Outcome::Recorded`].
    Relinquish,
    /// Wait until this member has the whole log. Fails at the deadline.
    CatchUp(NodeId, Instant),
    /// Start to transfer Raft's leadership to this member.
    Transfer(NodeId),
    /// Fork the state with all entries of the log, unless there is a fork.
    Fork,
    /// Apply a command to the fork. Returns [`Outcome::Response`] unless the fork is gone.
    ApplyToFork(Control),
    /// Write this epoch to the disk, so that no later run uses it again.
    SaveEpoch(Epoch),
    /// Commit the command, if there is one. Then commit the fork's changes, and drop the fork.
    Merge(Epoch, Option<Control>),
    DiscardFork,
}

/// The result of an [`Action`] that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Response(Response),
    /// The services that had no unrecorded connection when forwarding stopped.
    Recorded(Vec<VirtualServiceId>),
}

/// A decision for the log, the events or the API.
#[derive(Clone, Debug)]
pub enum Report {
    Elected(Term),
    /// This leader passes on the leadership instead of becoming active.
    SteppingDown {
        to: String,
        why: String,
    },
    /// The successor has not taken the leadership in time.
    StepDownTimedOut,
    /// The leader lease of this term has begun.
    Acquired(Term, Timeline),
    /// A takeover has reached the lease wait or, without a quorum, its lease.
    Timeline(Timeline),
    Deposed(Epoch),
    /// The successor has caught up, so the switchover goes ahead.
    SwitchingOver {
        to: String,
        why: String,
    },
    Releasing(StopReason),
    /// The result of the latest [`Event::Switchover`].
    Response(Result<SwitchedOver, SwitchoverError>),
    /// The result of a switchover that this ATM began by itself.
    SwitchedOver(Result<SwitchedOver, SwitchoverError>),
    /// The disk has stalled, and no switchover is possible. This is reported once for each stall.
    Stuck(SwitchoverError),
    /// The active ATM has lost its quorum, and continues on a fork.
    Forking,
    /// The fork is ready for a takeover.
    Prepared(Timeline),
    Standalone(Change),
    /// The node leases have changed as described.
    NodeLeases {
        text: String,
        is_failure: bool,
    },
    /// A group of addresses moves as described.
    Moved(String),
}

/// The result of [`Controller::step`].
#[derive(Debug, Default)]
pub struct Step {
    pub actions: Vec<(Task, Action)>,
    /// A beacon and a request for the tie-breaker, to be sent now.
    pub request: Option<Request>,
    /// True if the renewal is to be sent now, because the replies say when a lease has ended.
    pub renews_now: bool,
    pub reports: Vec<Report>,
    /// The latest time for the next step. Take it sooner after an event, or if the observation or
    /// the validity of a lease changes.
    pub wake: Instant,
}

impl Controller {
    /// Creates the controller of a backup that starts `now`.
    pub fn new(settings: Settings, now: Instant) -> Self {
        Self {
            leadership: leadership::Leadership::new(&settings),
            standalone: standalone::Standalone::new(&settings, now),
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
        for event in events {
            match event {
                Event::Done(Task::Leadership, result) => self.leadership.complete(&mut cx, result),
                Event::Done(Task::Standalone, result) => self.standalone.complete(&mut cx, result),
                Event::Done(Task::Supervision, result) => {
                    self.supervision.complete(&mut cx, &result)
                }
                Event::Done(Task::Move(at), result) => self.moves.complete(&mut cx, at, &result),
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
        self.standalone.step(&mut cx);
        cx.leases.refresh(now);
        self.leadership.step(&mut cx);
        self.supervision.step(&mut cx);
        self.moves.step(&mut cx);
        let lease = cx.leases.refresh(now).filter(|lease| now < lease.until);
        for lease in lease.into_iter().chain(cx.leases.leader_lease()) {
            cx.wake_at(lease.until);
        }
        let serving = self.serving.next(&mut cx, lease.map(|lease| lease.epoch));
        if serving != *self.serving {
            self.serving = Arc::new(serving);
        }
        cx.step
    }

    /// Returns what this ATM served at the last step. The pointer changes only with the value.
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
