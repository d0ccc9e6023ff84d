//! From winning to speaking, and from speaking to silence: the hands of [`crate::failover`], as the daemon's tasks are.

use std::time::Duration;

use rand::prelude::*;

use crate::Instant;
use crate::command::{Control, Response};
use crate::failover::{Action, ActionResult};
use crate::ids::Epoch;
use crate::lease::Term;

use super::clock::{MS, True};
use super::event::{Event, Later, Message};
use super::fault::Planted;
use super::judge::Violation;
use super::raft::{What, node_id};
use super::world::World;

/// A lease published this long after the last fault owes nothing to what was under way.
const HEALED_AFTER: True = 200 * MS;

/// What the rules must be told before they are asked for the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
    Nothing,
    /// Something that only takes its time.
    Time,
    /// What this entry came to.
    Entry {
        term: Term,
        index: usize,
    },
    /// An ownership later than this one, until the deadline.
    Successor(Epoch, Instant),
}

impl World {
    /// The tasks learn what Raft's role is.
    pub(crate) fn notice(&mut self, me: usize) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        process.told = process.raft.leads();
        match process.awaited {
            // Raft answers whoever waits when it leads no more.
            Awaited::Entry { term, .. } if process.told != Some(term) => self.not_committed(me),
            Awaited::Nothing | Awaited::Time | Awaited::Entry { .. } | Awaited::Successor(..) => {
                self.go_on(me)
            }
        }
    }

    /// Does what the rules say next, until there is something to wait for.
    pub(crate) fn go_on(&mut self, me: usize) -> Result<(), Violation> {
        while self.processes[me].awaited == Awaited::Nothing {
            let process = &mut self.processes[me];
            let local = process.now(self.now);
            match process.failover.step(process.seen(), local) {
                Action::Idle => return Ok(()),
                Action::Wait(until) => {
                    self.wake_at(me, until);
                    return Ok(());
                }
                Action::Elected(term) => process.keeper.elected(term, local),
                Action::Deposed(_) => process.keeper.deposed(),
                Action::Propose(control) => return self.propose(me, &control),
                Action::Barrier => return self.in_a_while(me, ActionResult::BarrierPassed(true)),
                Action::QueryLeaseWait { term, longest } => {
                    let until = process.keeper.wait_until(term, longest, local);
                    process
                        .failover
                        .complete(ActionResult::LeaseWait(until), local);
                }
                Action::Begin {
                    term,
                    epoch,
                    length,
                } => {
                    process.keeper.ownership_begun(term, epoch, length, local);
                    self.judge.claims(me, term, process.applied)?;
                    self.tell(|_| format!("{me} may speak in epoch {epoch}, term {term}"));
                    self.check_voice(me)?;
                }
                Action::StopForwarding(_) => {
                    process.keeper.ownership_ended();
                    return self.in_a_while(me, ActionResult::Stopped);
                }
                Action::CatchUp(..) => return self.in_a_while(me, ActionResult::CaughtUp(true)),
                Action::Transfer(to) => {
                    process
                        .failover
                        .complete(ActionResult::Transferred(Ok(())), local);
                    let to = (0..self.processes.len()).find(|it| node_id(*it) == to);
                    if let Some(to) = to {
                        self.send(me, to, None, Message::Stand);
                    }
                }
                Action::AwaitSuccessor(epoch, deadline) => {
                    process.awaited = Awaited::Successor(epoch, deadline);
                    self.wake_at(me, deadline);
                    return self.look_for_successor(me);
                }
                Action::Respond(outcome) => {
                    self.tell(|_| format!("{me} has handed over: {outcome:?}"));
                }
                Action::ProposeConfig | Action::FindSuccessor => {
                    unreachable!("there is a configuration, and no disk stalls")
                }
            }
        }
        Ok(())
    }

    /// What was awaited has come.
    pub(crate) fn done(&mut self, me: usize, done: ActionResult) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        process.awaited = Awaited::Nothing;
        process.failover.complete(done, process.now(self.now));
        self.go_on(me)
    }

    /// What was proposed may be committed later all the same.
    pub(crate) fn not_committed(&mut self, me: usize) -> Result<(), Violation> {
        self.done(me, ActionResult::Proposed(Err("nobody knows".to_owned())))
    }

    fn in_a_while(&mut self, me: usize, done: ActionResult) -> Result<(), Violation> {
        self.processes[me].awaited = Awaited::Time;
        self.soon(me, Later::Done(done))
    }

    fn propose(&mut self, me: usize, control: &Control) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        let what = if let Control::BeginEpoch { lease, .. } = control {
            if self.planted == Planted::NoCatchUpBarrier {
                let begun = Response::EpochBegun {
                    epoch: Epoch(process.latest().0 + 1),
                    longest_older_lease: Duration::from_millis(140),
                };
                return self.done(me, ActionResult::Proposed(Ok(begun)));
            }
            What::Begin {
                by: me,
                lease: *lease,
            }
        } else if let Control::EndEpoch { epoch } = control {
            What::End { epoch: *epoch }
        } else {
            unreachable!("an ownership does not need {control:?}")
        };
        let term = process.raft.term;
        let Some(index) = process.raft.propose(what) else {
            return self.not_committed(me);
        };
        process.awaited = Awaited::Entry { term, index };
        self.send_round(me);
        self.after_raft(me)
    }

    /// The rules wanted to wait until now, or longer.
    pub(crate) fn wake(&mut self, me: usize) -> Result<(), Violation> {
        let process = &self.processes[me];
        match process.awaited {
            Awaited::Successor(_, deadline) if process.now(self.now) >= deadline => {
                self.done(me, ActionResult::Successor(None))
            }
            Awaited::Successor(_, deadline) => {
                // The clock has changed its rate since.
                self.wake_at(me, deadline);
                Ok(())
            }
            Awaited::Nothing | Awaited::Time | Awaited::Entry { .. } => self.go_on(me),
        }
    }

    fn wake_at(&mut self, me: usize, until: Instant) {
        let process = &self.processes[me];
        let at = process.clock.when(until, self.now + 1);
        let (of, later) = (process.incarnation, Later::Wake);
        let event = Event::Later {
            process: me,
            of,
            later,
        };
        self.queue.put(at, event);
    }

    fn look_for_successor(&mut self, me: usize) -> Result<(), Violation> {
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

    /// The packet path of `me` may have got a new lease.
    pub(crate) fn check_voice(&mut self, me: usize) -> Result<(), Violation> {
        let now = self.now;
        let Some(lease) = self.processes[me]
            .keeper
            .speaks(self.processes[me].now(now))
        else {
            return Ok(());
        };
        let voices = self.processes.iter().filter(|process| process.is_up);
        let voices = voices
            .filter_map(|process| Some((process.me, process.keeper.speaks(process.now(now))?)));
        let before = self.judge.spoken;
        self.judge.speaks(me, lease, voices)?;
        if lease.epoch != before {
            self.tell(|_| format!("{me} speaks in epoch {}", lease.epoch));
            self.tally.claims += 1;
            let won = self.processes[me].won.map_or(now, |(_, at)| at);
            self.tally.waited += now - won;
        }
        if now >= self.heal_at + HEALED_AFTER && (!self.spreads || self.serves_all_hosts()) {
            self.spoke_after_healing = Some(now);
        }
        Ok(())
    }

    pub(crate) fn apply(&mut self, me: usize) -> Result<(), Violation> {
        let process = &mut self.processes[me];
        let index = process.applied;
        let entry = process.raft.entry(index);
        let last = process
            .state
            .ownership()
            .filter(|ownership| !ownership.ended);
        let last = last.map_or(Duration::ZERO, |ownership| ownership.lease);
        let mut response = process.apply_next();
        self.judge.committed(index, entry)?;
        self.judge.applied(index, response.clone())?;
        if let What::Spread(proposal) = entry.what {
            self.apply_proposal(me, proposal)?;
        }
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
        self.look_for_successor(me)?;
        if matches!(entry.what, What::Members(members) if !members.is_joint() && !members.contains(me))
        {
            // The change that removes this leader is committed.
            self.processes[me].raft.retire();
        }
        Ok(())
    }

    /// Hands leadership to some other voter, as Raft's transfer does.
    pub(crate) fn transfer(&mut self, me: usize) {
        let to = self.rng.random_range(0..self.processes.len());
        if to != me {
            self.send(me, to, None, Message::Stand);
        }
    }
}
