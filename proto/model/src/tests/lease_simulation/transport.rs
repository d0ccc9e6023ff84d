//! Simulated network delays and losses, and scheduling delays inside a process.

use rand::prelude::*;

use super::checker::Violation;
use super::clock::{MS, TrueTime};
use super::event::{Deferred, Event, Message};
use super::pick;
use super::world::World;

impl World {
    /// Sends a message. A response sets `to_incarnation` to the incarnation that sent the request.
    /// Messages are lost, duplicated or slow only during the fault phase.
    pub(crate) fn send(
        &mut self,
        from: usize,
        to: usize,
        to_incarnation: Option<u32>,
        message: Message,
    ) {
        let healed = self.is_healed();
        if !healed && (self.cut[from] & (1 << to) != 0 || self.rng.random_ratio(8, 100)) {
            return;
        }
        let from_incarnation = self.processes[from].incarnation;
        let copies = if !healed && self.rng.random_ratio(4, 100) {
            2
        } else {
            1
        };
        for _ in 0..copies {
            let at = self.now + self.network_delay(healed);
            let message = message.clone();
            self.queue.push(
                at,
                Event::Arrive {
                    from,
                    from_incarnation,
                    to,
                    to_incarnation,
                    message,
                },
            );
        }
    }

    /// Sends an append to every other process, stamped with the current local time.
    pub(crate) fn send_round(&mut self, me: usize) {
        let process = &self.processes[me];
        if process.raft.leads().is_none() {
            return;
        }
        let local = process.now(self.now);
        let round = process.driver.start_round(process.raft.term, local);
        let append = process.raft.round();
        for to in 0..self.processes.len() {
            if to != me {
                self.send(
                    me,
                    to,
                    None,
                    Message::Append {
                        append: append.clone(),
                        round,
                    },
                );
            }
        }
    }

    /// Runs `deferred` at once, or occasionally after a delay.
    pub(crate) fn run_or_defer(
        &mut self,
        process: usize,
        deferred: Deferred,
    ) -> Result<(), Violation> {
        if self.is_healed() || self.rng.random_ratio(70, 100) {
            self.run_deferred(process, deferred)
        } else {
            self.defer(process, deferred);
            Ok(())
        }
    }

    /// Runs `deferred` after a random delay, such as a task or a queue would add.
    pub(crate) fn defer(&mut self, process: usize, deferred: Deferred) {
        let incarnation = self.processes[process].incarnation;
        let longest = if self.is_healed() {
            MS
        } else {
            pick(&mut self.rng, &[MS, 3 * MS, 30 * MS, 120 * MS])
        };
        let at = self.now + self.rng.random_range(0..longest);
        self.queue.push(
            at,
            Event::Deferred {
                process,
                incarnation,
                deferred,
            },
        );
    }

    /// Runs `deferred` when the process's disk has recovered, unless the process dies first.
    pub(crate) fn defer_to_disk(&mut self, process: usize, deferred: Deferred) {
        let owner = &self.processes[process];
        let event = Event::Deferred {
            process,
            incarnation: owner.incarnation,
            deferred,
        };
        self.queue.push(owner.disk_hangs_until, event);
    }

    fn network_delay(&mut self, healed: bool) -> TrueTime {
        let longest = if healed {
            2 * MS
        } else {
            pick(
                &mut self.rng,
                &[MS / 2, MS / 2, MS, 2 * MS, 5 * MS, 20 * MS, 60 * MS],
            )
        };
        self.rng.random_range(0..longest)
    }
}
