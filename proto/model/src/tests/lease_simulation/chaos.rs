//! Random faults and operator actions.

use rand::prelude::*;

use crate::Instant;

use super::checker::Violation;
use super::clock::{MS, TrueTime};
use super::event::{Event, Message};
use super::fault::Planted;
use super::pick;
use super::process::{Process, failover};
use super::raft::{Members, Payload, Set, node_id};
use super::world::{Group, World};

impl World {
    /// Injects one fault and schedules the next. After the fault phase, restores all links instead.
    pub(crate) fn chaos(&mut self) -> Result<(), Violation> {
        if self.is_healed() {
            self.cut = [0; 5];
            return Ok(());
        }
        let next = self.now + self.rng.random_range(0..50 * MS);
        self.queue.push(next, Event::Chaos);
        let target = self.rng.random_range(0..self.processes.len());
        match self.rng.random_range(0..112) {
            0..20 => self.if_running(target, Self::campaign),
            20..30 => self.switchover(),
            30..36 => self.on_leader(|world, me| {
                world.transfer(me);
                Ok(())
            }),
            36..44 => {
                self.kill(target, 40 * MS);
                Ok(())
            }
            44..54 => {
                self.pause(target);
                Ok(())
            }
            54..66 => {
                self.cut_links(target);
                Ok(())
            }
            66..72 => {
                self.split();
                Ok(())
            }
            72..78 => {
                self.force_risky_election();
                Ok(())
            }
            78..86 => {
                self.cut = [0; 5];
                Ok(())
            }
            86..89 => {
                // Only the rate changes; the clock does not jump.
                let now = self.now;
                self.processes[target].clock.drift(&mut self.rng, now);
                Ok(())
            }
            89..93 => self.on_leader(|world, me| {
                world.processes[me].raft.propose(Payload::Noise { by: me });
                world.send_round(me);
                world.after_raft(me)
            }),
            93..100 => self.on_leader(Self::change_members),
            100..106 => {
                self.hang_disks();
                Ok(())
            }
            _ => {
                self.processes[target].barred_until = self.fault_end();
                self.if_running(target, Self::campaign)
            }
        }
    }

    /// Asks the active process for a switchover.
    fn switchover(&mut self) -> Result<(), Violation> {
        if self.planted == Planted::EndsUnbegunOwnership {
            return self.end_unbegun();
        }
        let Some(me) = self.find_running(|process| process.failover.active().is_some()) else {
            return Ok(());
        };
        self.begin_switchover(me);
        self.drive_failover(me)
    }

    /// Starts a switchover to a random process.
    pub(crate) fn begin_switchover(&mut self, me: usize) {
        let to = self.rng.random_range(0..self.processes.len());
        let process = &mut self.processes[me];
        let local = process.now(self.now);
        if to != me
            && process
                .failover
                .switchover(node_id(to), to.to_string(), local)
                .is_ok()
        {
            self.stats.switchovers += 1;
            self.trace(|_| format!("{me} begins a switchover"));
        }
    }

    /// Lets the disks of a random set of processes hang, for up to several lease lengths.
    fn hang_disks(&mut self) {
        let (set, until) = (self.rng.random::<Set>(), self.fault_end());
        self.trace(|_| format!("the disks of {set:#b} hang until {} ms", until / MS));
        for process in &mut self.processes {
            if set & (1 << process.me) != 0 {
                process.disk_hangs_until = until;
            }
        }
    }

    fn fault_end(&mut self) -> TrueTime {
        (self.now + self.rng.random_range(0..400 * MS)).min(self.heal_at)
    }

    /// Planted bug: ends an ownership during its lease wait, and transfers leadership.
    fn end_unbegun(&mut self) -> Result<(), Violation> {
        let waits = |process: &Process| {
            let timeline = process.failover.timeline();
            timeline.begun > Instant::BOOT && timeline.claimed == Instant::BOOT
        };
        let Some(me) = self.find_running(waits) else {
            return Ok(());
        };
        let process = &mut self.processes[me];
        let epoch = process.failover.timeline().epoch;
        let local = process.now(self.now);
        process.driver.ownership_ended(local);
        process.failover = failover(me, process.lease);
        process.raft.propose(Payload::End { epoch });
        self.send_round(me);
        self.transfer(me);
        self.after_raft(me)
    }

    fn find_running(&self, predicate: impl Fn(&Process) -> bool) -> Option<usize> {
        let runs = |process: &Process| process.is_up && process.paused_until <= self.now;
        let mut processes = self.processes.iter();
        processes.position(|process| runs(process) && predicate(process))
    }

    fn kill(&mut self, target: usize, longest: TrueTime) {
        if self.processes[target].is_up {
            self.trace(|_| format!("{target} dies"));
            self.processes[target].kill();
            self.stats.restarts += 1;
            let at = self.now + self.rng.random_range(0..longest);
            self.queue.push(at, Event::Start(target));
        }
    }

    pub(crate) fn start(&mut self, target: usize) {
        let now = self.now;
        self.trace(|_| format!("{target} starts again"));
        self.processes[target].start(&mut self.rng, now);
        self.tick(target);
    }

    /// Pauses a process as SIGSTOP does. Its messages queue up, and its published lease stays
    /// valid.
    fn pause(&mut self, target: usize) {
        let until = self.now + self.rng.random_range(0..250 * MS);
        self.trace(|_| format!("{target} is stopped until {} ms", until / MS));
        self.processes[target].paused_until = until;
    }

    /// Partitions the processes into two random sides, and starts an election.
    fn split(&mut self) {
        let half = pick(
            &mut self.rng,
            &[
                0b1, 0b10, 0b100, 0b11, 0b101, 0b110, 0b1001, 0b1_0001, 0b1_1000,
            ],
        );
        let target = self.rng.random_range(0..self.processes.len());
        self.split_and_campaign(half, target);
    }

    fn split_off(&mut self, half: Set) {
        for (from, cut) in self.cut.iter_mut().enumerate() {
            *cut = if half & (1 << from) != 0 { !half } else { half };
        }
    }

    /// Forces an election in one of two worst cases. Either the voters have just restarted and
    /// cannot reach the leader, or the leader votes for a successor that has not heard from it for
    /// a while.
    fn force_risky_election(&mut self) {
        let Some(leader) = self.find_leader() else {
            return;
        };
        let others: Vec<usize> = (0..self.processes.len())
            .filter(|target| *target != leader)
            .collect();
        if others.is_empty() {
            return;
        }
        let successor = pick(&mut self.rng, &others);
        if self.rng.random_ratio(50, 100) {
            for target in others {
                if self.rng.random_ratio(70, 100) {
                    self.kill(target, MS);
                }
            }
            self.split_and_campaign(1 << leader, successor);
        } else {
            let mut half = 1 << leader | 1 << successor;
            if self.processes.len() > 3 {
                half |= 1 << pick(&mut self.rng, &others);
            }
            self.cut[leader] |= 1 << successor;
            let at = self.now + 20 * MS + self.rng.random_range(0..80 * MS);
            self.queue
                .push(at, Event::SplitAndCampaign { half, successor });
        }
    }

    /// Partitions `half` from the other processes, and makes `successor` start an election.
    pub(crate) fn split_and_campaign(&mut self, half: Set, successor: usize) {
        if self.is_healed() {
            return;
        }
        self.split_off(half);
        self.schedule_campaign(successor);
    }

    fn schedule_campaign(&mut self, target: usize) {
        let at = self.now + self.rng.random_range(0..20 * MS);
        let message = Message::TimeoutNow;
        self.queue.push(
            at,
            Event::Arrive {
                from: target,
                from_incarnation: 0,
                to: target,
                to_incarnation: None,
                message,
            },
        );
    }

    /// Cuts one link of `target` or all of them, in one direction or in both.
    fn cut_links(&mut self, target: usize) {
        let other = self.rng.random_range(0..self.processes.len());
        match self.rng.random_range(0..4) {
            0 => self.cut[target] |= 1 << other,
            1 => {
                self.cut[target] |= 1 << other;
                self.cut[other] |= 1 << target;
            }
            2 => self.cut[target] = u8::MAX,
            _ => {
                self.cut[target] = u8::MAX;
                for from in &mut self.cut {
                    *from |= 1 << target;
                }
            }
        }
    }

    /// Advances a membership change. Leaves a joint configuration once it is committed, and
    /// otherwise enters one at random.
    pub(crate) fn change_members(&mut self, me: usize) -> Result<(), Violation> {
        let raft = &mut self.processes[me].raft;
        if self.group != Group::Changing || raft.leads().is_none() || !raft.is_settled() {
            return Ok(());
        }
        let members = raft.members;
        let next = if members.is_joint() {
            Members::fixed(members.new)
        } else if self.now >= self.heal_at || self.rng.random_ratio(50, 100) {
            return Ok(());
        } else {
            let new = pick(
                &mut self.rng,
                &[0b1, 0b111, 0b1_1100, 0b1_1001, 0b1_1111, 0b0_0110, 0b1_0000],
            );
            Members {
                old: members.new,
                new,
            }
        };
        if next == members {
            return Ok(());
        }
        self.stats.changes += 1;
        self.trace(|_| format!("{me} changes the members to {next:?}"));
        self.processes[me].raft.propose(Payload::Members(next));
        self.processes[me].follow_members();
        self.send_round(me);
        if members.is_joint() && self.rng.random_ratio(30, 100) {
            // Cut the departing voters off from the remaining ones.
            let target = self.rng.random_range(0..self.processes.len());
            self.split_and_campaign(members.old & !members.new | 1 << me, target);
        }
        self.after_raft(me)
    }

    fn find_leader(&self) -> Option<usize> {
        self.processes
            .iter()
            .position(|process| process.raft.leads().is_some())
    }

    fn on_leader(
        &mut self,
        act: impl Fn(&mut Self, usize) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        match self.find_leader() {
            Some(me) => self.if_running(me, act),
            None => Ok(()),
        }
    }

    fn if_running(
        &mut self,
        me: usize,
        act: impl Fn(&mut Self, usize) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        let process = &self.processes[me];
        if process.is_up && process.paused_until <= self.now {
            act(self, me)
        } else {
            Ok(())
        }
    }
}
