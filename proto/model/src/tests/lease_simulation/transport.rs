//! The network between processes, and the delays inside one.

use rand::prelude::*;

use super::checker::Violation;
use super::clock::{MS, TrueTime};
use super::event::{Deferred, Event, Message};
use super::pick;
use super::world::World;

impl World {
    /// Sends; `of` binds a reply to the incarnation that asked. Losses, doubles and long delays end with the faults.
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

    /// One round of appends to everybody, stamped with its send time.
    pub(crate) fn send_round(&mut self, me: usize) {
        let process = &self.processes[me];
        if process.raft.leads().is_none() {
            return;
        }
        let sent = process.now(self.now);
        let append = process.raft.round();
        for to in 0..self.processes.len() {
            if to != me {
                self.send(
                    me,
                    to,
                    None,
                    Message::Append {
                        append: append.clone(),
                        sent,
                    },
                );
            }
        }
    }

    /// Most often at once, else in a while.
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

    /// After one of the delays that a task, a queue or a channel may have.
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
