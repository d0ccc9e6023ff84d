//! What happens next: a queue of events in true time.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::time::Duration;

use crate::Instant;
use crate::failover::ActionResult;
use crate::lease::Term;

use super::clock::TrueTime;
use super::raft::{Append, Payload, Set, VoteRequest};

/// Between two processes.
#[derive(Clone, Debug)]
pub(crate) enum Message {
    Vote(VoteRequest),
    Granted {
        term: Term,
        age: Duration,
    },
    /// `sent` is the leader's, and comes back with the acknowledgement.
    Append {
        append: Append,
        sent: Instant,
    },
    Acknowledged {
        term: Term,
        sent: Instant,
        matched: usize,
    },
    /// Leadership transfer: stand for election at once.
    TimeoutNow,
    /// Asks the leader to append an entry.
    Propose(Payload),
}

/// Something a process comes to only after a while, whatever else happens in between.
#[derive(Clone, Debug)]
pub(crate) enum Deferred {
    /// Raft gets the append, which was stamped when it arrived.
    Append {
        from: usize,
        incarnation: u32,
        append: Append,
        sent: Instant,
    },
    /// The planted late stamp.
    Stamp(Instant),
    /// Raft has granted the vote; the reply leaves.
    Grant {
        to: usize,
        incarnation: u32,
        term: Term,
    },
    /// The lease rules learn of an acknowledged round.
    Acknowledged {
        from: usize,
        term: Term,
        sent: Instant,
    },
    /// The tasks see what Raft's role is by now.
    ObserveRole,
    /// What the rules of the ownership asked for is done.
    Done(ActionResult),
    /// What they wait for may be over.
    Wake,
    /// Heartbeat or election timer.
    Tick,
    /// The engine takes what was applied for this virtual host.
    Engine(usize),
}

#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// `of` is the incarnation of the receiver that a reply belongs to; requests reach any.
    Arrive {
        from: usize,
        from_incarnation: u32,
        to: usize,
        to_incarnation: Option<u32>,
        message: Message,
    },
    Deferred {
        process: usize,
        incarnation: u32,
        deferred: Deferred,
    },
    Start(usize),
    SplitAndCampaign {
        half: Set,
        successor: usize,
    },
    Chaos,
}

struct Scheduled {
    at: TrueTime,
    /// Events of one instant come in the order they were put in.
    order: u64,
    event: Event,
}

#[derive(Default)]
pub(crate) struct Queue {
    heap: BinaryHeap<Scheduled>,
    pushed: u64,
}

impl Queue {
    pub(crate) fn push(&mut self, at: TrueTime, event: Event) {
        self.pushed += 1;
        self.heap.push(Scheduled {
            at,
            order: self.pushed,
            event,
        });
    }

    pub(crate) fn pop(&mut self) -> Option<(TrueTime, Event)> {
        self.heap
            .pop()
            .map(|scheduled| (scheduled.at, scheduled.event))
    }
}

impl Ord for Scheduled {
    /// Reversed: the heap's greatest is the earliest.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Scheduled {}
