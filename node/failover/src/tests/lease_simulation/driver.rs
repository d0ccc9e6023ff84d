//! Gives the controller its inputs and performs its actions, in place of the daemon's driver.

use std::rc::Rc;
use std::time::Duration;

use model::command::{Command, Control, Response};
use model::ha::node_leases::LeaseChange;
use model::ids::Epoch;
use model::state::fork::Fork;
use model::state::merge::Merger;
use rand::prelude::*;

use super::clock::{MS, TrueTime};
use super::fault::Planted;
use super::process::{Host, Process};
use super::raft::{Payload, process_of};
use super::world::World;
use crate::condition::Kind;
use crate::controller::{Action, Event, Link, Observation, Outcome, Report, Task};
use crate::fitness::Fitness;
use crate::tie_breaker::{Change, YieldReason};

const COMMIT_TIMEOUT: TrueTime = 1_000 * MS;

/// An action's continuation. It receives the previous step's outcome, or `None` on failure.
type Then = Box<dyn FnOnce(&mut World, Option<Outcome>)>;

type Condition = Box<dyn Fn(&Process, &Host) -> bool>;

/// An action that waits for a condition, and fails at a deadline.
pub(crate) struct Wait(Condition, TrueTime, Then);

impl World {
    /// Resumes the actions that are ready, and steps the controller if a step is due.
    pub(crate) fn drive(&mut self, me: usize) {
        for Wait(condition, deadline, then) in std::mem::take(&mut self.processes[me].waits) {
            let process = &mut self.processes[me];
            let is_met = condition(process, &self.hosts[me]);
            match is_met || self.now >= deadline {
                true => then(self, is_met.then_some(Outcome::Done)),
                false => process.waits.push(Wait(condition, deadline, then)),
            }
        }
        let process = &self.processes[me];
        let has_news = process.has_news || !process.events.is_empty();
        if self.now >= process.wake || (has_news && !self.jitters(30)) {
            self.step(me);
        }
    }

    pub(crate) fn refresh_peer_table(&mut self, me: usize) {
        if self.processes[me]
            .controller
            .serving()
            .leader_token
            .is_some()
        {
            // Loss is measured over a while, so it outlasts the load.
            self.hosts[me].loaded_until = self.now + 400 * MS;
        }
        for (peer, host) in self.hosts.iter().enumerate() {
            let answers = host.is_up && self.net.is_connected(peer, me, self.now);
            let mut fitness = Fitness::default();
            let fault = (self.now < host.unfit_until).then(|| (Kind::TrackedDown, String::new()));
            fitness.faults.extend(fault);
            let process = &self.processes[me];
            let owner = process.state.leader_epoch().map(|it| process_of(it.node));
            // The state of an ATM that is cut off does not name the owner.
            let is_owner = match self
                .net
                .others(me)
                .any(|it| self.net.is_connected(it, me, self.now))
            {
                true => owner == Some(peer),
                false => peer == me && self.now < host.loaded_until,
            };
            let is_loaded = self.overloaded.contains(&self.now) && is_owner;
            if is_loaded && (peer == me || self.planted != Planted::NoDamping) {
                // Loss is suspected for a while before it is confirmed.
                fitness.unproven.insert(Kind::Loss);
                let is_confirmed = self.now >= self.overloaded.start + 100 * MS;
                fitness
                    .faults
                    .extend(is_confirmed.then(|| (Kind::Loss, String::new())));
            }
            let is_stopping = answers && self.processes[peer].is_stopping;
            let member = &mut self.processes[me].members[peer];
            (member.fitness, member.is_stopping) = (answers.then_some(fitness), is_stopping);
        }
    }

    fn step(&mut self, me: usize) {
        let (true_now, is_pair, planted) = (self.now, self.net.is_pair(), self.planted);
        let (process, host, now) = self.atm(me);
        for (peer, member) in process.members.iter_mut().enumerate() {
            member.is_voter = host.raft.members().contains(peer);
            member.matched = host.raft.matched(peer).map(|it| it as u64);
        }
        let seen = Observation {
            replicated: &process.state,
            applied: process.applied as u64,
            fork: process.fork.as_ref().map(Fork::state),
            last_index: if planted == Planted::WaitsForLog {
                0
            } else {
                host.raft.log.len() as u64
            },
            leading: process.leading,
            members: &process.members,
            fitness: process.members[me].fitness.as_ref().unwrap(),
            is_registered: process.is_registered,
            is_stopping: process.is_stopping,
            is_enabling: false,
            is_migrating: false,
            is_disk_stalled: true_now < host.disk_hangs_until,
            is_log_full: false,
            link: (!host.is_witness).then_some(Link {
                is_configured: is_pair,
                tie_breaker: is_pair.then_some([10, 0, 0, 254].into()),
                has_peer: is_pair,
                // Keep the carrier up, because a link failure beyond the switch is the harder case.
                has_carrier: is_pair,
                is_deaf: false,
            }),
        };
        for event in &mut process.events {
            if let Event::Beacon(beacon) = event {
                beacon.is_ready &= planted != Planted::NeverYields;
            }
        }
        let (events, leases) = (std::mem::take(&mut process.events), &mut process.leases);
        let step = process.controller.step(events, leases, seen, now);
        if planted == Planted::NoStopBeforeEnd {
            leases.forwarding.begin_ending(Epoch(0));
        }
        let serving = process.controller.serving();
        let forks = planted == Planted::ForksWithNodeLeases
            && serving.is_log_stalled
            && serving.leader_token.is_some()
            && process.fork.is_none();
        let wake = host.clock.when(step.wake, true_now + 1);
        (process.has_news, process.wake) = (false, wake);
        self.run_at(wake, me, |_| {});
        self.publish(me);
        self.update_renewal(me);
        if let Some(request) = step.request {
            self.broadcast(me, request);
        }
        if forks {
            self.perform(me, Action::Fork, Box::new(|_, _| {}));
        }
        if step.renews_now {
            self.renew(me, 0..self.hosts.len());
        }
        for report in step.reports {
            self.handle_report(me, &report);
        }
        for (task, action) in step.actions {
            self.trace(me, &action);
            self.perform(me, action, finish(me, task));
        }
    }

    fn handle_report(&mut self, me: usize, report: &Report) {
        self.trace(me, report);
        let (process, length) = (&mut self.processes[me], self.hosts[me].settings.lease);
        let rules = &mut process.leases.leader;
        if let Report::Response(_) = report {
            process.is_switching_over = false;
        } else if let Report::Releasing = report {
            self.checker.count("switchovers");
        } else if let Report::Forking { is_stalled: true } = report {
            self.checker.count("stalls");
        } else if let Report::Standalone(Change::Yielded(_, YieldReason::Stalled)) = report {
            self.checker.count("yields");
        } else if let Report::Standalone(Change::TookOver(_)) = report {
            self.checker.count("takeovers");
        } else if let (Report::Elected(term), Some(held)) = (report, process.active)
            && self.planted == Planted::OneDeadline
        {
            rules.ownership_begun(*term, held.epoch, length);
        }
    }

    fn perform(&mut self, me: usize, action: Action, then: Then) {
        let (process, host) = (&self.processes[me], &self.hosts[me]);
        let (last, timeout) = (host.raft.log.len(), self.now + COMMIT_TIMEOUT);
        match action {
            Action::ProposeConfig => {
                let first = self.configuration(self.scenario.has_node_leases);
                self.commit(me, first.into(), then);
            }
            Action::Propose(control @ Control::BeginEpoch { .. }) => self.claim(me, control, then),
            Action::Propose(control) => {
                if let Control::Lease { change, .. } = &control
                    && matches!(change, LeaseChange::End { .. })
                {
                    self.disturb_end(me);
                }
                self.commit(me, control.into(), then);
            }
            Action::AwaitCommit => self.wait(me, timeout, then, move |it, _| it.applied >= last),
            Action::TestCommit | Action::CatchUp(..)
                if self.planted == Planted::BreaksBeforeMake =>
            {
                then(self, Some(Outcome::Done))
            }
            Action::TestCommit => {
                let then = and_then(then, move |it, then| it.commit(me, Payload::Blank, then));
                self.perform(me, Action::AwaitCommit, then);
            }
            Action::Barrier | Action::Flush | Action::Quiesce | Action::Relinquish => {
                let (sent, never) = (process.last_table(), TrueTime::MAX);
                self.wait(me, never, then, move |it, _| it.table.number >= sent);
            }
            Action::CatchUp(to, deadline) => {
                let deadline = host.clock.when(deadline, self.now);
                self.wait(me, deadline, then, move |_, host| {
                    host.raft.matched(process_of(to)) >= Some(last)
                });
            }
            Action::Transfer(to) => {
                self.transfer(me, process_of(to));
                then(self, Some(Outcome::Done));
            }
            Action::SaveEpoch(epoch) => {
                let saved_at = host.disk_hangs_until;
                self.checker.unsaved.insert(epoch);
                self.run_at(saved_at, me, move |world| {
                    world.checker.unsaved.remove(&epoch);
                    world.hosts[me].saved_epoch = epoch.max(world.hosts[me].saved_epoch);
                });
                let done = move |world: &mut Self| then(world, Some(Outcome::Done));
                self.run_at(saved_at.min(self.now + 30 * MS), me, done);
            }
            Action::Fork => self.change_fork(me, then, |process, host| {
                let mut state = process.state.clone();
                for entry in &host.raft.log[process.applied..] {
                    entry.apply_to(&mut state);
                }
                process.fork.get_or_insert(Fork::new(state));
                None
            }),
            Action::ApplyToFork(Control::Lease { .. })
                if self.planted == Planted::KeepsOldRoles
                    && process.controller.serving().leader_token.is_none() =>
            {
                then(self, Some(Outcome::Done))
            }
            Action::ApplyToFork(control) => self.change_fork(me, then, |process, _| {
                let fork = process.fork.as_mut()?;
                Some(fork.apply(Command::Control(control), &process.state))
            }),
            Action::DiscardFork => self.change_fork(me, then, |it, _| it.fork.take().and(None)),
            Action::ProbeAddresses(_) | Action::EndMigration => {
                unreachable!("no ATM is in migration mode")
            }
            Action::Merge(epoch, None) => self.merge(me, epoch, then),
            Action::Merge(epoch, Some(first)) => {
                let then = and_then(then, move |world, then| world.merge(me, epoch, then));
                self.commit(me, first.into(), then);
            }
        }
    }

    /// Commits a `BeginEpoch`. Several planted bugs falsify its response.
    fn claim(&mut self, me: usize, control: Control, then: Then) {
        if self.planted == Planted::NoCatchUpBarrier {
            let guess = Response::EpochBegun {
                epoch: Epoch(self.processes[me].state.last_epoch().0 + 1),
                longest_older_lease: Duration::from_millis(140),
            };
            return then(self, Some(Outcome::Response(guess)));
        }
        let falsify = move |world: &mut Self, mut outcome| {
            if let Some(Outcome::Response(Response::EpochBegun {
                epoch,
                longest_older_lease: longest,
            })) = &mut outcome
            {
                if world.planted == Planted::NoLeaseWait {
                    *longest = Duration::ZERO;
                } else if world.planted == Planted::NoClockFactor {
                    *longest = *longest * 95 / 105;
                } else if world.planted == Planted::ForgetsOlderLease {
                    let last = world.checker.lengths.range(..*epoch).next_back();
                    *longest = last.map_or(*longest, |(_, length)| *length.min(longest));
                } else if world.planted == Planted::EndsUnbegunOwnership && world.rng.random() {
                    let (epoch, handover) = (*epoch, Default::default());
                    world.submit(me, Control::EndEpoch { epoch, handover });
                    outcome = None;
                }
            }
            then(world, outcome);
        };
        self.commit(me, control.into(), Box::new(falsify));
    }

    /// Proposes an entry and waits for its response. The entry may be committed even if this fails.
    fn commit(&mut self, me: usize, payload: Payload, then: Then) {
        let Some(index) = self.propose(me, payload) else {
            return then(self, None);
        };
        let term = self.hosts[me].raft.term;
        let respond = Box::new(move |world: &mut Self, _| {
            let applied = &world.checker.committed[..world.processes[me].applied];
            let own = applied.get(index - 1).filter(|it| it.0.term == term);
            let outcome = own.map(|(_, response)| Outcome::Response(response.clone()));
            then(world, outcome);
        });
        let deadline = self.now + COMMIT_TIMEOUT / if self.jitters(15) { 50 } else { 1 };
        self.wait(me, deadline, respond, move |it, _| {
            it.applied >= index || it.leading != Some(term)
        });
    }

    fn merge(&mut self, me: usize, epoch: Epoch, then: Then) {
        let Process { fork, state, .. } = &self.processes[me];
        let Some(fork) = fork else {
            return then(self, Some(Outcome::Done));
        };
        let command = Merger::new(fork.state(), state).command(fork, state, epoch);
        let then = and_then(then, move |world, then| {
            world.checker.count("merges");
            world.perform(me, Action::DiscardFork, then);
        });
        self.commit(me, Payload::Command(Rc::new(command)), then);
    }

    fn change_fork(
        &mut self,
        me: usize,
        then: Then,
        change: impl FnOnce(&mut Process, &Host) -> Option<Response> + 'static,
    ) {
        self.spawn(me, move |world| {
            let response = change(&mut world.processes[me], &world.hosts[me]);
            world.trace(me, ("has a fork", world.processes[me].fork.is_some()));
            world.send_table(me);
            then(
                world,
                Some(response.map_or(Outcome::Done, Outcome::Response)),
            );
        });
    }

    fn wait(
        &mut self,
        me: usize,
        deadline: TrueTime,
        then: Then,
        condition: impl Fn(&Process, &Host) -> bool + 'static,
    ) {
        let process = &mut self.processes[me];
        if condition(process, &self.hosts[me]) {
            return then(self, Some(Outcome::Done));
        }
        process
            .waits
            .push(Wait(Box::new(condition), deadline, then));
    }
}

/// Reports the end of an action to the controller.
fn finish(me: usize, task: Task) -> Then {
    Box::new(move |world, outcome| {
        let done = Event::Done(task, outcome.ok_or_else(String::new));
        world.spawn(me, move |world| world.processes[me].events.push(done));
    })
}

/// Continues an action with `next`, unless it has failed or was refused.
fn and_then(then: Then, next: impl FnOnce(&mut World, Then) + 'static) -> Then {
    Box::new(move |world, outcome| match outcome {
        None | Some(Outcome::Response(Response::Refused(_))) => then(world, None),
        Some(_) => next(world, then),
    })
}
