//! A model of ADR-0023, in which each virtual host has its own lease and its own active ATM.
//!
//! The product does not implement this yet. The leader's ordinary ownership runs alongside, in the
//! same log.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::prelude::*;

use crate::Instant;
use crate::lease::lease_wait;

use super::checker::Violation;
use super::clock::MS;
use super::event::{Deferred, Event, Message};
use super::fault::{Planted, Rule};
use super::raft::{Payload, Set};
use super::world::World;

pub(crate) const HOSTS: usize = 3;
/// The probability per heartbeat that an ATM is asked to claim or release each virtual host.
const MOVE_PERCENT: [u32; HOSTS] = [2, 10, 40];
/// Any ATM may claim a virtual host whose holder has committed nothing for this long.
const ABANDONED_AFTER: Duration = Duration::from_millis(200);

/// Maps each client to its server.
pub(crate) type Table = BTreeMap<u64, u64>;

/// A log entry about one virtual host. An epoch is the log position of its claim, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Proposal {
    host: usize,
    epoch: usize,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Claim {
        by: usize,
        incarnation: u32,
    },
    Renew {
        sent: Instant,
        length: Duration,
    },
    /// Opens a connection for a client, replacing any earlier one.
    Open(Record),
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record {
    number: u64,
    client: u64,
    server: u64,
}

/// One process's view of one virtual host. A crash loses all of it.
#[derive(Default)]
pub(crate) struct VirtualHost {
    // Replicated state.
    epoch: usize,
    last_number: u64,
    // Local state.
    free_at: Instant,
    abandoned_at: Instant,
    ownership: Option<Ownership>,
    /// Applied entries that the engine has not processed yet.
    backlog: Vec<Proposal>,
    table: Table,
    /// The packet path forwards until this time, even if the process knows of a successor.
    deadline: Instant,
}

#[derive(Default)]
struct Ownership {
    epoch: usize,
    wait_until: Instant,
    barrier_passed: bool,
    last_number: u64,
    /// The record that each held packet waits for, by client.
    held: BTreeMap<u64, Record>,
}

impl World {
    fn obeys(&self, rule: Rule) -> bool {
        self.planted != Planted::Without(rule)
    }

    fn owners(&self, host: usize) -> Set {
        let running = self.processes.iter().filter(|it| it.is_up);
        running
            .filter(|it| it.now(self.now) < it.hosts[host].deadline)
            .fold(0, |set, it| set | 1 << it.me)
    }

    pub(crate) fn serves_all_hosts(&self) -> bool {
        (0..HOSTS).all(|host| self.owners(host) != 0)
    }

    /// Sends a proposal to every process that considers itself leader. The network may drop,
    /// duplicate or reorder it.
    fn submit(&mut self, me: usize, host: usize, epoch: usize, step: Step) {
        for to in 0..self.processes.len() {
            if self.processes[to].raft.leads().is_some() {
                let payload = Payload::Spread(Proposal { host, epoch, step });
                self.send(me, to, None, Message::Propose(payload));
                if step == Step::Release {
                    // Add a duplicate that may arrive after the whole move has finished.
                    let (at, message) = (
                        self.now + self.rng.random_range(0..400 * MS),
                        Message::Propose(payload),
                    );
                    self.queue.push(
                        at,
                        Event::Arrive {
                            from: me,
                            from_incarnation: 0,
                            to,
                            to_incarnation: None,
                            message,
                        },
                    );
                }
            }
        }
    }

    /// Claims, renews or releases a virtual host. Runs once per heartbeat.
    pub(crate) fn drive_host(&mut self, me: usize, host: usize) {
        let moves = !self.is_healed() && self.rng.random_ratio(MOVE_PERCENT[host], 100);
        let skips_wait = !self.obeys(if moves {
            Rule::WaitBeforeRelease
        } else {
            Rule::Wait
        });
        let skips_barrier = !self.obeys(Rule::CatchUpBarrier);
        let fences = self.obeys(Rule::SilenceBeforeRelease);
        let process = &mut self.processes[me];
        // Double the length, so that some leases outlast an election.
        let (now, length) = (process.now(self.now), process.lease * 2);
        let view = &mut process.hosts[host];
        let epoch = view.epoch;
        let step = match view.ownership.as_ref().filter(|it| it.epoch == epoch) {
            None if (moves || now >= view.abandoned_at) && self.rng.random_ratio(40, 100) => {
                Step::Claim {
                    by: me,
                    incarnation: process.incarnation,
                }
            }
            None => return,
            Some(ownership) if now < ownership.wait_until && !skips_wait => return,
            Some(ownership) if !ownership.barrier_passed && !skips_barrier => return,
            Some(_) if moves => {
                view.ownership = None;
                if fences {
                    view.deadline = Instant::BOOT;
                }
                Step::Release
            }
            Some(_) => Step::Renew { sent: now, length },
        };
        self.submit(me, host, epoch, step);
    }

    /// Simulates a packet from every connected client, and a SYN from one more client.
    pub(crate) fn serve_clients(&mut self, me: usize, host: usize) -> Result<(), Violation> {
        if self.owners(host) & 1 << me == 0 {
            return Ok(());
        }
        let holds = self.obeys(Rule::HoldFirstPacket);
        let (view, checker) = (
            &mut self.processes[me].hosts[host],
            &mut self.checker.hosts[host],
        );
        checker.check_connections(me, &view.table)?;
        let client = self.now / (200 * MS) + self.rng.random_range(0..2);
        let Some(ownership) = &mut view.ownership else {
            return Ok(());
        };
        if view.table.contains_key(&client) && !ownership.held.contains_key(&client) {
            return Ok(());
        }
        // A SYN that is still held has timed out, so a server is chosen again.
        ownership.last_number += 1;
        let (epoch, number, server) = (
            ownership.epoch,
            ownership.last_number,
            self.rng.random_range(0..8),
        );
        let record = Record {
            number,
            client,
            server,
        };
        if holds {
            ownership.held.insert(client, record);
        } else {
            view.table.insert(client, server);
            checker.connected.insert(client, server);
        }
        self.submit(me, host, epoch, Step::Open(record));
        Ok(())
    }

    fn accepts(&self, me: usize, Proposal { host, epoch, step }: Proposal) -> bool {
        let view = &self.processes[me].hosts[host];
        let current = epoch == view.epoch;
        match step {
            Step::Claim { .. } => current,
            Step::Renew { .. } => current || !self.obeys(Rule::FenceRenewals),
            Step::Release => current || !self.obeys(Rule::FenceReleases),
            Step::Open(_) if !current => !self.obeys(Rule::FenceRecords),
            Step::Open(it) => it.number > view.last_number || !self.obeys(Rule::RecordOrder),
        }
    }

    pub(crate) fn apply_proposal(
        &mut self,
        me: usize,
        mut proposal: Proposal,
    ) -> Result<(), Violation> {
        if !self.accepts(me, proposal) {
            return Ok(());
        }
        let inherits = !self.obeys(Rule::OneProcess);
        let allows_drift = self.obeys(Rule::ClockFactor);
        let from_sending = self.obeys(Rule::CountFromSending);
        let Proposal { host, epoch, step } = proposal;
        let process = &mut self.processes[me];
        let (now, position) = (process.now(self.now), process.applied);
        let view = &mut process.hosts[host];
        view.abandoned_at = now + ABANDONED_AFTER;
        match step {
            Step::Claim { by, incarnation } => {
                (view.epoch, view.last_number, proposal.epoch) = (position, 0, position);
                view.abandoned_at = now.max(view.free_at) + ABANDONED_AFTER;
                if by == me && (incarnation == process.incarnation || inherits) {
                    view.ownership = Some(Ownership {
                        epoch: position,
                        wait_until: view.free_at,
                        ..Ownership::default()
                    });
                }
            }
            Step::Renew { sent, length } => {
                view.free_at = now
                    + if allows_drift {
                        lease_wait(length)
                    } else {
                        length
                    };
                if view.ownership.as_ref().is_none_or(|it| it.epoch != epoch) {
                    return Ok(());
                }
                let from = if from_sending { sent } else { now };
                view.deadline = view.deadline.max(from + length);
                return self.check_holder(me, host, epoch);
            }
            Step::Open(record) => {
                view.last_number = record.number;
                self.checker.hosts[host]
                    .recorded
                    .insert(position, record.client);
            }
            // This epoch has no holder.
            Step::Release => (view.epoch, view.free_at, view.abandoned_at) = (position, now, now),
        }
        view.backlog.push(proposal);
        if view.backlog.len() == 1 {
            self.defer(me, Deferred::Engine(host));
        }
        self.trace(|_| format!("{me} applies {proposal:?}"));
        Ok(())
    }

    /// Updates the forwarding table from the backlog, and releases the held packets whose records
    /// are committed.
    pub(crate) fn run_engine(&mut self, me: usize, host: usize) {
        let is_owner = self.owners(host) & 1 << me != 0;
        let view = &mut self.processes[me].hosts[host];
        for Proposal { epoch, step, .. } in view.backlog.drain(..) {
            let ownership = view.ownership.as_mut().filter(|it| it.epoch == epoch);
            if let Step::Open(record @ Record { client, server, .. }) = step {
                view.table.insert(client, server);
                if let Some(ownership) =
                    ownership.filter(|it| it.held.get(&client) == Some(&record))
                {
                    ownership.held.remove(&client);
                    if is_owner {
                        self.checker.hosts[host]
                            .connected
                            .entry(client)
                            .or_insert(server);
                    }
                }
            } else if let (Step::Claim { .. }, Some(ownership)) = (step, ownership) {
                ownership.barrier_passed = true;
            }
        }
    }

    /// Checks a renewed lease. A renewal is the only way for an ATM to start forwarding.
    fn check_holder(&mut self, me: usize, host: usize, epoch: usize) -> Result<(), Violation> {
        let owners = self.owners(host);
        if owners & 1 << me == 0 {
            return Ok(());
        }
        self.trace(|_| format!("{me} owns virtual host {host} in epoch {epoch}"));
        let checker = &mut self.checker.hosts[host];
        checker.check_owner(me, owners, epoch, &self.processes[me].hosts[host].table)?;
        if checker
            .last_owner
            .replace(me)
            .is_some_and(|last| last != me)
        {
            self.stats.moves += 1;
            self.stats.inherited += checker.connected.len();
        }
        let active = (0..HOSTS).fold(0, |set, host| set | self.owners(host));
        if !self.is_healed() {
            self.stats.most_active = self.stats.most_active.max(active.count_ones());
        }
        Ok(())
    }
}
