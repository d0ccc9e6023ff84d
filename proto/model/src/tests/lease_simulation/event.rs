//! The event queue, ordered by true time.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::time::Duration;

use crate::Instant;
use crate::ha::failover::ActionResult;
use crate::ha::lease::{Round, Term};

use super::clock::TrueTime;
use super::raft::{Append, Set, VoteRequest};

/// A message between two processes.
#[derive(Clone, Debug)]
pub(crate) enum Message {
    Vote(VoteRequest),
    Granted {
        term: Term,
        age: Duration,
    },
    /// The acknowledgement echoes `round`.
    Append {
        append: Append,
        round: Round,
    },
    Acknowledged {
        round: Round,
        matched: usize,
    },
    /// Tells the receiver to start an election at once, as in a leadership transfer.
    TimeoutNow,
}

/// Work that a process does after a delay, during which other events can occur.
#[derive(Clone, Debug)]
pub(crate) enum Deferred {
    /// Passes an append to Raft. Its arrival time has been recorded already.
    Append {
        from: usize,
        incarnation: u32,
        append: Append,
        round: Round,
    },
    /// Passes a vote request to Raft.
    Vote {
        from: usize,
        incarnation: u32,
        request: VoteRequest,
    },
    /// Planted bug: records an append's arrival time too late.
    Stamp(Duration, Instant),
    /// Sends the response for a vote that Raft has granted.
    Grant {
        to: usize,
        incarnation: u32,
        term: Term,
    },
    /// Reports an acknowledged round of appends to the lease rules.
    Acknowledged { from: usize, round: Round },
    /// Lets the failover task see Raft's current role.
    ObserveRole,
    /// Completes an action of the failover state machine.
    Done(ActionResult),
    /// Wakes the failover state machine, whose wait may be over.
    Wake,
    /// Fires the heartbeat or election timer.
    Tick,
}

#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A message arrives. A response reaches only the incarnation that sent the request; a request
    /// has no `to_incarnation` and reaches any.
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
    /// Orders events with the same time by insertion.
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
    /// Reverses the order, so that the max-heap yields the earliest event.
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
