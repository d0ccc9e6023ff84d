//! The safety properties that must hold at every instant of true time, and the test for recovery.
//!
//! A process acquires a lease or role only while handling an event, so checking after each event
//! finds every overlap.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use model::command::{Command, Control, Response};
use model::ha::node_leases::LeaseChange;
use model::ha::ownership::AddressRole;
use model::ids::{Epoch, NodeId};
use model::lease::Lease;
use model::state::{Ineligibility, State};
use model::testing::ADDRESSES;

use super::clock::TrueTime;
use super::process::{Host, Process, name};
use super::raft::{Entry, PROCESSES_MAX, Payload, node_id};
use super::world::Stats;
use crate::serving::Status;

/// A violated promise.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("P1: the ATMs {0} and {1} are both active")]
    SplitBrain(NodeId, NodeId),
    #[error("P1: ATM {0} is active in epoch {1}, which is over")]
    OldEpoch(NodeId, Epoch),
    #[error("P1: ATM {0} holds {1}, and another forwards it too")]
    TwoAddressOwners(NodeId, IpAddr),
    #[error("P1: the `Serving` of ATM {0} says that it owns {1}, and so does another")]
    TwoOwners(NodeId, IpAddr),
    #[error("P1: ATM {0} forwards under lease {1}, which is closed")]
    ClosedLease(NodeId, Epoch),
    #[error("P1: the fencing token of {0} has fallen")]
    OldToken(IpAddr),
    #[error("P3: ATM {0} is active in epoch {1} before its engine has the start of that epoch")]
    OldTable(NodeId, Epoch),
    #[error("P3: ATM {0} forwards a shared address without the known version of the hash table")]
    OldHashing(NodeId),
    #[error("P4: entry {0} or its response differs between two ATMs")]
    Diverged(usize),
    #[error("ATM {0} has lost its lease without a fault of its own")]
    Interrupted(NodeId),
    #[error("a successor has ended the valid lease of ATM {0}, although no clock stood still")]
    Superseded(NodeId),
    #[error("the cluster has not recovered after the faults")]
    NotRecovered,
    #[error("events follow each other without end, and no time passes")]
    Livelock,
    #[error("P15: {0}")]
    Harm(&'static str),
    #[error("the witness is active")]
    ActiveWitness,
}

/// The state of an observer that sees all processes.
#[derive(Default)]
pub(crate) struct Checker {
    /// The committed log with its responses, from the first process that applied each entry.
    pub(crate) committed: Vec<(Entry, Response)>,
    /// The state after applying the committed log.
    pub(crate) truth: State,
    /// The lease duration of each committed leader epoch.
    pub(crate) lengths: BTreeMap<Epoch, Duration>,
    /// The process that was active in each epoch, with its start count.
    epochs: BTreeMap<Epoch, (usize, u64)>,
    /// The epochs that were begun alone and are not on disk. A restart may lead to their reuse.
    pub(crate) unsaved: std::collections::BTreeSet<Epoch>,
    tokens: [Epoch; ADDRESSES.len()],
    /// The start count of each process that forwarded at the last check. An ATM can crash and
    /// restart between two checks.
    was_forwarding: [Option<u64>; PROCESSES_MAX],
    pub(crate) stats: Stats,

    /// A violation that the next check returns.
    pub(crate) found: Option<Violation>,
}

impl Checker {
    pub(crate) fn count(&mut self, what: &'static str) {
        *self.stats.entry(what).or_default() += 1;
    }

    pub(crate) fn needs_node_leases(&self) -> bool {
        self.truth
            .current()
            .is_some_and(|it| it.config.needs_node_leases())
    }

    pub(crate) fn is_disabled(&self, process: usize) -> bool {
        matches!(
            self.truth.ineligibility(&name(process)),
            Some(Ineligibility::Disabled(_))
        )
    }

    /// Checks an entry that a process has just applied.
    pub(crate) fn record_commit(&mut self, index: usize, entry: Entry, response: Response) {
        if let Some(first) = self.committed.get(index - 1) {
            if *first != (entry, response) {
                self.found = Some(Violation::Diverged(index));
            }
            return;
        }
        let truth = &mut self.truth;
        entry.apply_to(truth);
        let length = truth.leader_epoch().map(|it| (it.epoch, it.lease));
        self.lengths.extend(length);
        for (address, last) in ADDRESSES.map(IpAddr::V4).iter().zip(&mut self.tokens) {
            let token = match truth.ownership(*address) {
                Some(ownership) => ownership.owner.map(|_| ownership.epoch),
                None => (truth.node_leases().count() == 0).then(|| truth.last_epoch()),
            };
            if token.is_some_and(|token| token < std::mem::replace(last, token)) {
                self.found = Some(Violation::OldToken(*address));
            }
        }
        if let (Payload::Command(command), Response::Changed(true)) = (&entry.payload, &response) {
            if let Command::Control(Control::Move { .. }) = **command {
                self.count("moves");
            } else if let Command::Control(Control::Lease { change, .. }) = &**command {
                if let LeaseChange::Close(_) = change {
                    self.count("closes");
                } else if let LeaseChange::End { .. } = change {
                    self.count("ends");
                }
            }
        }
        self.committed.push((entry, response));
    }

    pub(crate) fn check(&mut self, atms: Atms<'_>) -> Result<(), Violation> {
        self.found.take().map_or(Ok(()), Err)?;
        (0..atms.hosts.len()).try_for_each(|me| self.check_leases(atms, me))?;
        (0..atms.hosts.len()).try_for_each(|me| self.check_addresses(atms, me))
    }

    /// Checks that no lease has ended since the last call, unless its ATM has stopped.
    pub(crate) fn check_continuity(&mut self, atms: Atms<'_>) -> Result<(), Violation> {
        for (me, process) in atms.processes.iter().enumerate() {
            let forwards = atms.valid(me, process.cell).is_some();
            let starts = atms.hosts[me].starts;
            let did = self.was_forwarding[me] == Some(starts);
            self.was_forwarding[me] = forwards.then_some(starts);
            let is_needed = atms.active(me).is_some() || self.needs_node_leases();
            if did && !forwards && is_needed && atms.hosts[me].is_up && !process.is_stopping {
                return Err(Violation::Interrupted(node_id(me)));
            }
        }
        Ok(())
    }

    /// Returns true if every address is served, and every ATM is running and holds any lease it
    /// needs.
    pub(crate) fn is_whole(&self, atms: Atms<'_>) -> bool {
        let (truth, all) = (&self.truth, || 0..atms.hosts.len());
        let is_needed = self.needs_node_leases();
        let is_back = |(me, it): (usize, &Process)| {
            let runs = atms.hosts[me].is_up && it.is_registered && !it.is_stopping;
            runs && it.fork.is_none()
                && (!is_needed || atms.hosts[me].is_witness || atms.valid(me, it.cell).is_some())
        };
        let serves =
            |me, at| atms.status(me, at).is_announced() && atms.roles(me)[at] != AddressRole::None;
        all().any(|me| atms.active(me).is_some())
            && truth.node_leases().count()
                == atms
                    .hosts
                    .iter()
                    .filter(|it| is_needed && !it.is_witness)
                    .count()
            && atms.processes.iter().enumerate().all(is_back)
            && (0..ADDRESSES.len()).all(|at| all().any(|me| serves(me, at)))
    }

    fn check_leases(&mut self, atms: Atms<'_>, me: usize) -> Result<(), Violation> {
        let (id, process) = (node_id(me), &atms.processes[me]);
        let Some(epoch) = atms.active(me) else {
            let lease = atms.valid(me, process.cell);
            let closed = lease.filter(|it| self.truth.leases().node_lease(*it).is_none());
            return closed.map_or(Ok(()), |it| Err(Violation::ClosedLease(id, it)));
        };
        // A forked ATM's lease enters a new cluster epoch before the fork does.
        let is_behind = process.table.epoch < epoch && !process.table.is_of_fork;
        if atms.hosts[me].is_witness {
            return Err(Violation::ActiveWitness);
        } else if is_behind && !self.epochs.contains_key(&epoch) {
            return Err(Violation::OldTable(id, epoch));
        } else if let Some(other) = atms.others(me).find(|it| atms.active(*it).is_some()) {
            return Err(Violation::SplitBrain(id, node_id(other)));
        }
        // A pair's epochs never repeat, but may decrease until the ATMs are back in contact.
        let (run, may_fall) = ((me, atms.hosts[me].starts), atms.hosts.len() == 2);
        if self.unsaved.contains(&epoch) {
            return Ok(());
        }
        let epochs = &mut self.epochs;
        let is_reused = *epochs.entry(epoch).or_insert(run) != run;
        match is_reused || (!may_fall && epochs.keys().next_back() > Some(&epoch)) {
            true => Err(Violation::OldEpoch(id, epoch)),
            false => Ok(()),
        }
    }

    fn check_addresses(&self, atms: Atms<'_>, me: usize) -> Result<(), Violation> {
        let table = &atms.processes[me].table;
        let version = table.sent.map(|it| it.progress.version);

        for (at, role) in atms.roles(me).into_iter().enumerate() {
            let forwards = |it| atms.roles(it)[at] != AddressRole::None;
            let owns = |it| atms.status(it, at).token().is_some();
            if matches!(role, AddressRole::Owner { .. }) && atms.others(me).any(forwards) {
                return Err(Violation::TwoAddressOwners(
                    node_id(me),
                    ADDRESSES[at].into(),
                ));
            } else if owns(me) && atms.others(me).any(owns) {
                return Err(Violation::TwoOwners(node_id(me), ADDRESSES[at].into()));
            } else if matches!(role, AddressRole::Ecmp { .. })
                && version < Some(self.truth.leases().known_version())
            {
                return Err(Violation::OldHashing(node_id(me)));
            }
        }
        Ok(())
    }
}

/// All ATMs at one instant of true time.
#[derive(Clone, Copy)]
pub(crate) struct Atms<'a> {
    hosts: &'a [Host],
    processes: &'a [Process],
    now: TrueTime,
}

impl<'a> Atms<'a> {
    pub(crate) fn new(hosts: &'a [Host], processes: &'a [Process], now: TrueTime) -> Self {
        Self {
            hosts,
            processes,
            now,
        }
    }

    fn others(&self, me: usize) -> impl Iterator<Item = usize> {
        (0..self.hosts.len()).filter(move |it| *it != me)
    }

    /// Returns an engine's current forwarding roles. The kernel keeps forwarding during a pause.
    pub(crate) fn roles(&self, me: usize) -> [AddressRole; ADDRESSES.len()] {
        let Process { cell, table, .. } = &self.processes[me];
        let lease = self.valid(me, *cell);
        lease.map_or([AddressRole::None; ADDRESSES.len()], |_| table.roles)
    }

    /// Returns an address's status in `Serving`, taking lease expiry into account.
    fn status(&self, me: usize, at: usize) -> Status {
        let serving = self.processes[me].controller.serving();
        match serving.lease.is_some() && serving.lease == self.valid(me, self.processes[me].cell) {
            true => serving.status(ADDRESSES[at].into()),
            false => Status::NoLease,
        }
    }

    pub(crate) fn active(&self, me: usize) -> Option<Epoch> {
        self.valid(me, self.processes[me].active)
    }

    fn valid(&self, me: usize, lease: Option<Lease>) -> Option<Epoch> {
        let (host, lease) = (&self.hosts[me], lease?);
        (host.is_up && host.clock.read(self.now) < lease.until).then_some(lease.epoch)
    }
}
