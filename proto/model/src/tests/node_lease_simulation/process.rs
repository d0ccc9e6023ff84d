//! A simulated ATM: its copy of the state, its rules, and an engine that lags behind them.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use super::Omitted;
use crate::Instant;
use crate::command::{Command, Control, Response};
use crate::ha::lease::{Lease, Voters};
use crate::ha::node_leases::rules::{ForwardingRules, Grantor, Progress, Renewal, Reply};
use crate::ha::node_leases::supervisor::Supervisor;
use crate::ha::ownership::AddressRole;
use crate::ids::{Epoch, NodeId};
use crate::state::State;
use crate::tests::lease_simulation::clock::{Clock, TrueTime};
use crate::tests::node_leases::ADDRESSES;

pub(super) const LENGTH: Duration = Duration::from_millis(100);
const DETECTION: Duration = Duration::from_millis(115);

#[derive(Clone, Debug)]
pub(super) enum Entry {
    Command(Control),
    Voters(Voters),
}

/// The part of a forwarding table that matters here.
#[derive(Clone, Copy, Debug)]
pub(super) struct Table {
    pub(super) roles: [AddressRole; ADDRESSES.len()],
    pub(super) progress: Progress,
    lease: Option<Epoch>,
}

/// The things that outlast a run of atmd.
pub(super) struct Host {
    pub(super) clock: Clock,
    /// The number of entries in its log.
    pub(super) stored: usize,
    pub(super) starts: u64,
    pub(super) paused_until: TrueTime,
    pub(super) disk_hangs_until: TrueTime,
    pub(super) apply_hangs_until: TrueTime,
    pub(super) engine_hangs_until: TrueTime,
    pub(super) down_until: TrueTime,
}

/// One run of atmd.
pub(super) struct Process {
    pub(super) me: NodeId,
    pub(super) start: String,
    pub(super) state: State,
    /// The number of entries that it knows as committed, and that it has applied.
    pub(super) committed: usize,
    pub(super) applied: usize,
    pub(super) forwarding: ForwardingRules,
    pub(super) supervisor: Supervisor,
    grantor: Grantor,
    pub(super) active: Option<Lease>,
    pub(super) cell: Option<Lease>,
    /// The engine's table, and those that it has been sent since.
    pub(super) table: Table,
    sent: VecDeque<Table>,
    omitted: Omitted,
}

pub(super) fn node_id(index: usize) -> NodeId {
    NodeId(index as u64 + 1)
}

/// Returns the voters of the last membership in `log`.
pub(super) fn voters(log: &[Entry]) -> Voters {
    let last = log.iter().rev().find_map(Entry::voters);
    last.cloned().unwrap_or_default()
}

pub(super) fn is_quorum(voters: &Voters, has: impl Fn(NodeId) -> bool) -> bool {
    let has_majority =
        |set: &BTreeSet<NodeId>| set.iter().filter(|it| has(**it)).count() > set.len() / 2;
    !voters.is_empty() && voters.iter().all(has_majority)
}

impl Entry {
    const fn voters(&self) -> Option<&Voters> {
        match self {
            Self::Voters(voters) => Some(voters),
            Self::Command(_) => None,
        }
    }

    pub(super) fn apply_to(&self, state: &mut State) -> Response {
        match self {
            Self::Command(control) => state.apply(Command::Control(control.clone())),
            Self::Voters(_) => Response::None,
        }
    }
}

impl Process {
    /// Starts a process that knows the first `committed` entries from its snapshot.
    pub(super) fn new(
        me: NodeId,
        starts: u64,
        committed: usize,
        omitted: Omitted,
        now: Instant,
    ) -> Self {
        let forgets = omitted == Omitted::AgeSinceStart;
        Self {
            me,
            start: starts.to_string(),
            state: State::default(),
            committed,
            applied: 0,
            forwarding: ForwardingRules::new(me, starts.to_string()),
            supervisor: Supervisor::new(me, DETECTION, now),
            grantor: Grantor::new(if forgets { Instant::BOOT } else { now }),
            active: None,
            cell: None,
            table: Table {
                roles: [AddressRole::None; ADDRESSES.len()],
                progress: Progress::default(),
                lease: None,
            },
            sent: VecDeque::new(),
            omitted,
        }
    }

    pub(super) fn is_registered(&self) -> bool {
        let member = self.state.members().get(&self.me);
        member.is_some_and(|member| member.start == self.start)
    }

    /// Returns true if the engine has every table.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
    }

    /// Applies the committed entries of `log`, and sends their tables to the engine.
    pub(super) fn apply(&mut self, log: &[Entry], now: Instant) {
        for entry in &log[self.applied..self.committed] {
            entry.apply_to(&mut self.state);
            self.forwarding.state_changed(&self.state);
            self.write_cell(now);
            let lease = self.forwarding.own_lease(&self.state);
            self.sent.push_back(Table {
                roles: ADDRESSES.map(|it| self.state.leases().address_role(IpAddr::V4(it), lease)),
                progress: Progress::from_state(&self.state),
                lease,
            });
        }
        self.applied = self.committed;
    }

    /// Lets the engine take up to `most` tables. Returns true if it took one.
    pub(super) fn install(&mut self, most: usize) -> bool {
        let taken = self.sent.drain(..most.min(self.sent.len())).next_back();
        if let Some(table) = taken {
            self.table = table;
            self.forwarding.table_installed(table.lease);
        }
        taken.is_some()
    }

    pub(super) fn write_cell(&mut self, now: Instant) {
        self.cell = self.forwarding.lease(self.active, now);
    }

    pub(super) fn renewal(&self) -> Renewal {
        let (mut progress, applied) = (self.table.progress, Progress::from_state(&self.state));
        if self.omitted == Omitted::MoveBarrier {
            progress.last_epoch = applied.last_epoch;
        } else if self.omitted == Omitted::VersionBarrier {
            progress.version = applied.version;
        }
        Renewal {
            node: self.me,
            start: self.start.clone(),
            lease: self.forwarding.renewable(),
            length: LENGTH,
            progress,
            applied: self.applied as u64,
            released: self.forwarding.released(),
            is_leaving: self.forwarding.is_leaving(),
        }
    }

    /// Replies to a renewal. `log` is this process's.
    pub(super) fn reply(&mut self, renewal: Renewal, log: &[Entry], now: Instant) -> Reply {
        let (applied, rest) = log.split_at(self.applied);
        let mut sets = voters(applied);
        sets.extend(rest.iter().filter_map(Entry::voters).flatten().cloned());
        if !self.is_registered() && self.omitted != Omitted::CatchUpFirst {
            sets.clear();
        }
        let mut reply = self.grantor.reply(&self.state, &renewal, sets.clone(), now);
        if self.omitted == Omitted::Refusal {
            reply.voters = sets;
        }
        for (_, age) in &mut reply.ages {
            if self.omitted == Omitted::Wait {
                *age += 2 * LENGTH;
            } else if self.omitted == Omitted::ClockFactor {
                *age += crate::ha::lease::lease_wait(LENGTH) - LENGTH;
            }
        }
        self.supervisor.renewal_received(renewal, now);
        reply
    }
}
