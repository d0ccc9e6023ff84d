//! Drives the failover state machine of [`crate::ha::failover`], as the daemon's tasks do.

use std::time::Duration;

use rand::prelude::*;

use crate::Instant;
use crate::command::{Control, Response};
use crate::ha::failover::{Action, ActionResult};
use crate::ha::lease::Term;
use crate::ids::Epoch;

use super::checker::Violation;
use super::clock::{MS, TrueTime};
use super::event::{Deferred, Event, Message};
use super::fault::Planted;
use super::process::Process;
use super::raft::{Payload, node_id};
use super::world::World;

/// A lease proves recovery only this long after the last fault, when older messages are gone.
const HEALED_AFTER: TrueTime = 200 * MS;

/// The event that must occur before the failover state machine takes its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
    Nothing,
    /// The completion of an action that cannot fail.
    Time,
    /// The response to a proposed log entry.
    Entry {
        term: Term,
        index: usize,
    },
    /// The start of a later epoch, or else the deadline.
    Successor(Epoch, Instant),
}

impl World {
    /// Updates the failover task's view of the Raft role.
    pub(crate) fn observe_role(&mut self, me: usize) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        process.observed_term = process.raft.leads();
        match process.awaited {
            // Raft fails pending proposals when it loses leadership.
            Awaited::Entry { term, .. } if process.observed_term != Some(term) => {
                self.not_committed(me)
            }
            Awaited::Nothing | Awaited::Time | Awaited::Entry { .. } | Awaited::Successor(..) => {
                self.drive_failover(me)
            }
        }
    }

    /// Runs the actions of the failover state machine until one has to wait.
    pub(crate) fn drive_failover(&mut self, me: usize) -> Result<(), Violation> {
        while self.processes[me].awaited == Awaited::Nothing {
            let process = &mut self.processes[me];
            let local = process.now(self.now);
            match process.failover.step(process.seen(self.now), local) {
                Action::Idle => return Ok(()),
                Action::Wait(until) => {
                    self.wake_at(me, until);
                    return Ok(());
                }
                Action::Elected(term) => process.driver.elected(term, local),
                Action::Deposed(_) => process.driver.deposed(),
                Action::Propose(control) => return self.propose(me, &control),
                Action::Barrier => {
                    return self.complete_later(me, ActionResult::BarrierPassed(true));
                }
                Action::QueryLeaseWait { term, longest } => {
                    let until = process.driver.wait_until(term, longest, local);
                    process
                        .failover
                        .complete(ActionResult::LeaseWait(until), local);
                }
                Action::Begin {
                    term,
                    epoch,
                    length,
                } => {
                    process.driver.ownership_begun(term, epoch, length, local);
                    // The task may not have seen yet that its process has won a later term.
                    if !process.driver.is_fenced(term) {
                        self.checker.check_barrier(me, term, process.applied)?;
                    }
                    self.trace(|_| format!("{me} may forward in epoch {epoch}, term {term}"));
                    self.check_lease(me)?;
                }
                Action::StopForwarding(_) => {
                    process.driver.ownership_ended(local);
                    return self.complete_later(me, ActionResult::Stopped);
                }
                Action::FindSuccessor => self.begin_switchover(me),
                Action::TestCommit => {
                    let can_write = |it: &&Process| it.disk_hangs_until <= self.now;
                    let writing = self.processes.iter().filter(can_write).count();
                    let committed = 2 * writing > self.processes.len();
                    return self.complete_later(me, ActionResult::Committed(committed));
                }
                Action::CatchUp(..) => {
                    return self.complete_later(me, ActionResult::CaughtUp(true));
                }
                Action::Transfer(to) => {
                    process
                        .failover
                        .complete(ActionResult::Transferred(Ok(())), local);
                    let to = (0..self.processes.len()).find(|it| node_id(*it) == to);
                    if let Some(to) = to {
                        self.send(me, to, None, Message::TimeoutNow);
                    }
                }
                Action::AwaitSuccessor(epoch, deadline) => {
                    process.awaited = Awaited::Successor(epoch, deadline);
                    self.wake_at(me, deadline);
                    return self.check_successor(me);
                }
                Action::Respond(outcome) => {
                    self.trace(|_| format!("{me} has switched over: {outcome:?}"));
                }
                Action::ProposeConfig => unreachable!("there is a configuration"),
            }
        }
        Ok(())
    }

    /// Reports the result of an action, and resumes the state machine.
    pub(crate) fn done(&mut self, me: usize, done: ActionResult) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        process.awaited = Awaited::Nothing;
        process.failover.complete(done, process.now(self.now));
        self.drive_failover(me)
    }

    /// Reports a proposal as failed. The entry may still be committed later.
    pub(crate) fn not_committed(&mut self, me: usize) -> Result<(), Violation> {
        self.done(
            me,
            ActionResult::Proposed(Err("outcome unknown".to_owned())),
        )
    }

    fn complete_later(&mut self, me: usize, done: ActionResult) -> Result<(), Violation> {
        self.processes[me].awaited = Awaited::Time;
        self.run_or_defer(me, Deferred::Done(done))
    }

    fn propose(&mut self, me: usize, control: &Control) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        let payload = if let Control::BeginEpoch { lease, .. } = control {
            if self.planted == Planted::NoCatchUpBarrier {
                let begun = Response::EpochBegun {
                    epoch: Epoch(process.latest().0 + 1),
                    longest_older_lease: Duration::from_millis(140),
                };
                return self.done(me, ActionResult::Proposed(Ok(begun)));
            }
            Payload::Begin {
                by: me,
                lease: *lease,
            }
        } else if let Control::EndEpoch { epoch, .. } = control {
            Payload::End { epoch: *epoch }
        } else {
            unreachable!("an ownership does not need {control:?}")
        };
        let term = process.raft.term;
        let Some(index) = process.raft.propose(payload) else {
            return self.not_committed(me);
        };
        process.awaited = Awaited::Entry { term, index };
        self.send_round(me);
        self.after_raft(me)
    }

    /// Handles a timer of the state machine, which may fire early.
    pub(crate) fn wake(&mut self, me: usize) -> Result<(), Violation> {
        let process = &self.processes[me];
        match process.awaited {
            Awaited::Successor(_, deadline) if process.now(self.now) >= deadline => {
                self.done(me, ActionResult::Successor(None))
            }
            Awaited::Successor(_, deadline) => {
                // The clock's rate has changed since the timer was set.
                self.wake_at(me, deadline);
                Ok(())
            }
            Awaited::Nothing | Awaited::Time | Awaited::Entry { .. } => self.drive_failover(me),
        }
    }

    fn wake_at(&mut self, me: usize, until: Instant) {
        let process = &self.processes[me];
        let at = process.clock.when(until, self.now + 1);
        let (incarnation, deferred) = (process.incarnation, Deferred::Wake);
        let event = Event::Deferred {
            process: me,
            incarnation,
            deferred,
        };
        self.queue.push(at, event);
    }

    fn check_successor(&mut self, me: usize) -> Result<(), Violation> {
        let latest = self.processes[me].latest();
        match self.processes[me].awaited {
            Awaited::Successor(epoch, _) if latest > epoch => {
                self.done(me, ActionResult::Successor(Some((latest, String::new()))))
            }
            Awaited::Nothing | Awaited::Time | Awaited::Entry { .. } | Awaited::Successor(..) => {
                Ok(())
            }
        }
    }

    /// Checks for split brain after process `me` may have published a lease.
    pub(crate) fn check_lease(&mut self, me: usize) -> Result<(), Violation> {
        let now = self.now;
        let Some(lease) = self.processes[me]
            .driver
            .valid_lease(self.processes[me].now(now))
        else {
            return Ok(());
        };
        let holders = self.processes.iter().filter(|process| process.is_up);
        let holders = holders.filter_map(|process| {
            Some((process.me, process.driver.valid_lease(process.now(now))?))
        });
        let before = self.checker.latest_epoch;
        self.checker.check_lease(me, lease, holders)?;
        if lease.epoch != before {
            self.trace(|_| format!("{me} is active in epoch {}", lease.epoch));
            self.stats.ownerships += 1;
            let won = self.processes[me].won.map_or(now, |(_, at)| at);
            self.stats.waited += now - won;
        }
        if now >= self.heal_at + HEALED_AFTER {
            self.recovered_at = Some(now);
        }
        Ok(())
    }

    pub(crate) fn apply(&mut self, me: usize) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        let index = process.applied;
        let entry = process.raft.entry(index);
        let last = process
            .state
            .leader_epoch()
            .filter(|leader_epoch| !leader_epoch.ended);
        let last = last.map_or(Duration::ZERO, |leader_epoch| leader_epoch.lease);
        let mut response = process.apply_next();
        self.checker.check_commit(index, entry)?;
        self.checker.check_response(index, response.clone())?;
        if let (
            Planted::ForgetsOlderLease,
            Response::EpochBegun {
                longest_older_lease,
                ..
            },
        ) = (self.planted, &mut response)
        {
            *longest_older_lease = last;
        }
        let term = entry.term;
        if self.processes[me].awaited == (Awaited::Entry { term, index }) {
            self.done(me, ActionResult::Proposed(Ok(response)))?;
        }
        self.check_successor(me)?;
        if matches!(entry.payload, Payload::Members(members) if !members.is_joint() && !members.contains(me))
        {
            // The change that removes this process from the voters is committed.
            self.processes[me].raft.retire();
        }
        Ok(())
    }

    /// Transfers leadership to a random process.
    pub(crate) fn transfer(&mut self, me: usize) {
        let to = self.rng.random_range(0..self.processes.len());
        if to != me {
            self.send(me, to, None, Message::TimeoutNow);
        }
    }
}
